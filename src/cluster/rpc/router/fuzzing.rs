//! Exposes the envelope decoder and the session state to the fuzz target.

use bytes::Bytes;

use super::envelope::{Body, Decoded, decode, seal};
use super::inbound::{Action, Inbound};
use super::outbound::Outbound;
use crate::clock::MonotonicTime;
use crate::cluster::transport::{ClusterIdentity, Frame};
use crate::ids::MetadataLogId;
use crate::types::NodeId;

/// Processes `bytes` as a sequence of length-prefixed frames, each with and without a valid checksum added. Checks
/// that accepted frames round-trip, and that no call runs twice.
pub(crate) fn fuzz_frames(mut bytes: &[u8]) {
    let from = NodeId(1);
    let cluster = ClusterIdentity { cluster_id: String::new(), log_id: Some(MetadataLogId([0; 16])) };
    let now = MonotonicTime::default();
    let mut inbound = Inbound::new(0);
    let mut outbound = Outbound::new(0, 0);
    let mut started = Vec::new();
    while let Some((len, rest)) = bytes.split_first() {
        let (contents, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        bytes = rest;
        // Arbitrary bytes are rarely a valid frame. This only checks that decoding them does not panic.
        let _ = decode(Frame::from(contents.to_vec()), &cluster);
        // Use small chunks of an odd size, so that fields span chunk boundaries.
        let frame = seal(vec![0; 4], contents.chunks(7).map(Bytes::copy_from_slice).collect());
        let Some(Decoded::Envelope(envelope, _)) = decode(frame.clone(), &cluster) else { continue };
        let senders = [&cluster, &ClusterIdentity::default()];
        assert!(senders.iter().any(|sender| envelope.clone().encode(sender).to_bytes() == frame.to_bytes()));
        let call = envelope.call;
        match envelope.body {
            Body::Reply(reply) => {
                // There is no peer to send to, and no task to wake.
                let _ = outbound.on_reply(call, reply, now);
            }
            Body::Query(query) => {
                if let Some(Action::Run { request, permit, .. }) = inbound.on_query(from, call, query, now) {
                    assert!(!started.contains(&call), "{call:?} ran twice");
                    started.push(call);
                    // Give later replies a call to refer to.
                    outbound.start(&request, now, now);
                    inbound.complete(from, call, permit, Ok(request.payload), now);
                }
            }
        }
    }
}
