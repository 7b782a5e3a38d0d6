//! Lets tests count frames by their purpose.

use super::envelope::{Body, Decoded, Query, Reply, decode};
use crate::cluster::transport::{ClusterIdentity, Frame};

/// Returns the name of the request that a frame of the cluster `test` contains, or else the kind of the frame.
#[must_use]
pub fn frame_kind(frame: Frame) -> &'static str {
    let cluster = ClusterIdentity { cluster_id: "test".to_owned(), log_id: None };
    let envelope = match decode(frame, &cluster) {
        Some(Decoded::Envelope(envelope, _)) => envelope,
        Some(Decoded::Bundle(_)) => return "status",
        _ => return "other",
    };
    match envelope.body {
        Body::Query(Query::Request { request, .. }) => request.name(),
        Body::Reply(Reply::Response(_)) => "response",
        Body::Query(_) | Body::Reply(_) => "status",
    }
}
