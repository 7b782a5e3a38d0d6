//! What a node has heard from *rivals*, the nodes of another cluster with the same cluster id.
//!
//! A node runs no call of a rival. It answers each with a rejection and with its own [`Membership`], from which the
//! rival can tell whether its cluster must stop.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::ids::MetadataLogId;
use crate::protocol::stored_struct;
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};

/// The time for which a silent rival is remembered. It is long, because a transport may deliver a rival's frames only
/// at each attempt to reconnect.
const MEMORY: Duration = Duration::from_secs(30);

stored_struct! {
    /// The nodes of a cluster that vote or can hold replicas.
    #[derive(Clone, Debug)]
    pub(crate) struct Roster {
        pub(crate) log_id: MetadataLogId,
        /// The nodes that belong to the cluster, or have left it.
        pub(crate) members: SortedSet<NodeId>,
        /// The members that have just responded as nodes of this cluster.
        pub(crate) running: SortedSet<NodeId>,
        /// Has no meaning. Release `d1b7c0bc` cannot decode a roster without this byte.
        pub(crate) reserved: bool,
    }
}

/// What a cluster tells its rivals about itself.
#[derive(Clone, Debug)]
pub(crate) struct Membership {
    pub(crate) roster: Roster,
    pub(crate) voters: SortedSet<NodeId>,
}

#[derive(Default)]
pub(crate) struct Rivals {
    /// The answer of this node. `None` unless it serves clients and knows of a rival.
    pub(crate) own_membership: Option<Membership>,
    last_contact: SortedMap<NodeId, MonotonicTime>,
    /// The latest answer of each rival to a call of this process.
    answers: SortedMap<NodeId, Membership>,
}

impl Rivals {
    pub(super) fn on_contact(&mut self, rival: NodeId, now: MonotonicTime) {
        self.last_contact.insert(rival, now);
    }

    pub(super) fn on_answer(&mut self, rival: NodeId, membership: Membership) {
        self.answers.insert(rival, membership);
    }

    /// Forgets the rivals that have fallen silent, and returns the others.
    pub(crate) fn recent(&mut self, now: MonotonicTime) -> SortedSet<NodeId> {
        self.last_contact.retain(|_, time| now.since(*time) < MEMORY);
        self.last_contact.keys().copied().collect()
    }

    /// Returns the answers that have arrived since the last call.
    pub(crate) fn take_answers(&mut self) -> SortedMap<NodeId, Membership> {
        std::mem::take(&mut self.answers)
    }
}
