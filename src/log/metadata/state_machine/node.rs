//! Registered nodes and their heartbeat sessions.

use super::Registration;
use crate::clock::MonotonicTime;
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};

/// The metadata of a registered node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeImage {
    pub(crate) registration: Registration,
    /// The version of the first image that contains this registration (Kafka's broker epoch).
    pub(crate) epoch: u64,
    /// The epoch of the latest registration that the node has stored in its directory, or 0 if there is none.
    pub(super) stored_epoch: u64,
    pub(crate) status: NodeStatus,
}

impl NodeImage {
    /// Returns `true` if the node may lead partitions and be a member of ISRs.
    pub(crate) fn is_active(&self) -> bool {
        self.status == NodeStatus::Active
    }
}

/// The status of a registration. The discriminants are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeStatus {
    /// The node has not yet applied the metadata that contains its registration, or its session expired.
    Fenced = 0,
    Active = 1,
    /// The node announced its shutdown. This is final, so that a delayed heartbeat cannot unfence it.
    ShutDown = 2,
}

/// The time at which each node's session expires. Sessions exist only in the memory of the active controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Sessions {
    deadlines: SortedMap<NodeId, MonotonicTime>,
    /// The nodes that are only presumed to be running, because they have not contacted this controller yet.
    presumed: SortedSet<NodeId>,
}

impl Sessions {
    pub(super) fn renew(&mut self, registration: &Registration, now: MonotonicTime) {
        self.deadlines.insert(registration.id, now.after(registration.session_timeout));
        self.presumed.remove(&registration.id);
    }

    /// Starts a session for a node that is presumed to be running, although it has not contacted this controller yet.
    pub(super) fn presume(&mut self, registration: &Registration, now: MonotonicTime) {
        self.renew(registration, now);
        self.presumed.insert(registration.id);
    }

    /// Makes the node's session, if it has one, expire no later than `latest`.
    pub(super) fn expire_by(&mut self, node: NodeId, latest: MonotonicTime) {
        if let Some(deadline) = self.deadlines.get_mut(&node) {
            *deadline = latest.min(*deadline);
        }
    }

    pub(super) fn is_presumed(&self, node: NodeId) -> bool {
        self.presumed.contains(&node)
    }

    pub(super) fn end(&mut self, node: NodeId) {
        self.deadlines.remove(&node);
    }

    pub(super) fn end_expired(&mut self, now: MonotonicTime) {
        self.deadlines.retain(|_, deadline| now < *deadline);
    }

    pub(super) fn is_live(&self, node: NodeId, now: MonotonicTime) -> bool {
        self.deadlines.get(&node).is_some_and(|deadline| now < *deadline)
    }

    pub(super) fn next_deadline(&self) -> Option<MonotonicTime> {
        self.deadlines.values().min().copied()
    }
}
