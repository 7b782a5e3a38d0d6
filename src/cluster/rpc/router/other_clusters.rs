//! [`OtherClusters`], what a node exchanges with the nodes whose calls it rejects.
//!
//! A cluster is identified by its cluster id and its metadata log. It is *superseded* once a cluster with another
//! metadata log has taken its place. Rejections spread that news to the nodes that still follow the former log.
//!
//! A *rival* is a node of another cluster with the same cluster id. This node answers a rival's call with a rejection
//! and with its own [`Membership`], from which the rival can tell whether its cluster must stop.

use std::sync::Arc;

use super::endpoint::Endpoint;
use super::envelope::{self, CallId};
use super::rivals::{Membership, Rivals};
use crate::cluster::transport::ClusterIdentity;
use crate::ids::MetadataLogId;
use crate::types::NodeId;
use crate::util::sync::{Mutex, MutexGuard, Notify};

/// Sends rejections, and keeps track of superseded clusters and of [`Rivals`].
pub(crate) struct OtherClusters {
    endpoint: Arc<Endpoint>,
    /// The superseded metadata logs that this node announces to others in its rejections.
    former_log_ids: Mutex<Vec<MetadataLogId>>,
    /// The metadata logs that this node has most recently learned to be superseded, usually from another node's
    /// rejection.
    superseded_log_ids: Mutex<Vec<MetadataLogId>>,
    superseded: Notify,
    rivals: Mutex<Rivals>,
}

impl OtherClusters {
    pub(super) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self {
            endpoint,
            former_log_ids: Mutex::default(),
            superseded_log_ids: Mutex::default(),
            superseded: Notify::default(),
            rivals: Mutex::default(),
        }
    }

    /// Makes rejections tell the nodes that still follow one of these logs that their cluster was superseded.
    pub(crate) fn set_former_log_ids(&self, former_log_ids: Vec<MetadataLogId>) {
        *self.former_log_ids.lock() = former_log_ids;
    }

    /// Sends a rejection that belongs to no call, so that `to` learns of the superseded logs.
    pub(crate) fn announce_superseded(&self, to: NodeId) {
        if to != self.endpoint.env.node_id() {
            self.reject(to, CallId::default());
        }
    }

    fn reject(&self, to: NodeId, call: CallId) {
        let rejection = envelope::encode_rejection(call, self.endpoint.cluster(), &self.former_log_ids.lock());
        self.endpoint.transport.send(to, rejection);
    }

    /// Records that the clusters of these metadata logs are superseded.
    pub(crate) fn set_superseded(&self, log_ids: Vec<MetadataLogId>) {
        *self.superseded_log_ids.lock() = log_ids;
        self.superseded.notify();
    }

    /// Returns `true` if this metadata log was reported to be [superseded](Self::set_superseded).
    pub(crate) fn is_superseded(&self, log_id: MetadataLogId) -> bool {
        self.superseded_log_ids.lock().contains(&log_id)
    }

    /// Returns the notification that fires after each such report.
    pub(crate) const fn superseded_logs_changed(&self) -> &Notify {
        &self.superseded
    }

    pub(crate) fn rivals(&self) -> MutexGuard<'_, Rivals> {
        self.rivals.lock()
    }

    /// Answers a frame that this node does not run, because its sender has another cluster or protocol version.
    pub(super) fn on_incompatible(&self, from: NodeId, call: CallId, cluster: &ClusterIdentity) {
        self.endpoint.count_rejected();
        self.reject(from, call);
        if self.endpoint.cluster().is_rival(cluster) {
            self.answer_rival(from, call);
        }
    }

    fn answer_rival(&self, rival: NodeId, call: CallId) {
        self.rivals().on_contact(rival, self.endpoint.executor.now());
        let Some(membership) = self.rivals().own_membership.clone() else { return };
        // The answer can make the rival's cluster stop. That is unnecessary if this node has stopped, because it no
        // longer acknowledges any writes.
        if self.endpoint.env.check_open().is_ok() {
            let answer = envelope::encode_membership(call, self.endpoint.cluster(), &membership);
            self.endpoint.transport.send(rival, answer);
        }
    }

    pub(super) fn on_membership(&self, from: NodeId, call: CallId, membership: Membership) {
        // Only the answer to a call of this process shows that the two nodes reach each other.
        if call.incarnation == self.endpoint.incarnation {
            self.rivals().on_answer(from, membership);
        }
    }

    /// Records what a rejection from a node of `cluster` shows about that cluster, and about superseded ones.
    pub(super) fn on_rejection(&self, from: NodeId, cluster: &ClusterIdentity, former_log_ids: Vec<MetadataLogId>) {
        if !former_log_ids.is_empty() {
            self.set_superseded(former_log_ids);
        }
        if self.endpoint.cluster().is_rival(cluster) {
            self.rivals().on_contact(from, self.endpoint.executor.now());
        }
    }
}
