//! [`Assignment`], the part of the cluster metadata that concerns one replica.

use std::sync::Arc;

use super::work_queue::WorkQueue;
use crate::cluster::disk_monitor::ReplicaDisk;
use crate::cluster::replication::ActiveNodes;
use crate::metadata::state_machine::{PendingRemoval, Reassignment};
use crate::types::{LeaderEpoch, NodeId, PartitionState, TierId};

/// The metadata that determines a replica's role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// The id of this node.
    pub(crate) node_id: NodeId,
    pub(crate) state: PartitionState,
    /// The replicas that the controller may elect: the ISR, the eligible leader replicas (ELR, KIP-966), and former
    /// members of either that may have lost records.
    pub(crate) candidates: Vec<NodeId>,
    pub(crate) min_isr: u32,
    /// The leader epoch of the latest unclean election or acknowledged loss. A follower that has not caught up with a
    /// leader of that epoch or a later one may truncate committed records.
    pub(crate) accepted_loss_epoch: Option<LeaderEpoch>,
    pub(crate) reassignment: Option<Arc<Reassignment>>,
    /// The removal of replicas, from the candidates or by a reassignment, that the controller makes once the leader has
    /// confirmed that it is safe.
    pub(crate) pending_removal: Option<PendingRemoval>,
    /// Whether the controller lists this replica as offline, which keeps it out of the ISR.
    pub(crate) is_offline: bool,
    pub(crate) disk: ReplicaDisk,
    /// The node epochs of the nodes that are neither fenced nor shutting down.
    pub(crate) active_nodes: Arc<ActiveNodes>,
    /// The active nodes, without the followers that have stopped answering this node.
    pub(crate) reachable_nodes: Arc<ActiveNodes>,
    /// Set if this cluster uploads the partition to the object store.
    pub(crate) owned_tier: Option<TierId>,
}

/// An assignment, and what the replica needs to act on it.
#[derive(Debug)]
pub(crate) struct RoleChange {
    pub(crate) assignment: Assignment,
    /// The work queue of the task that fetches from the leader, if another node leads.
    pub(crate) fetcher: Option<Arc<WorkQueue>>,
}

impl Assignment {
    pub(super) fn is_leader(&self) -> bool {
        self.state.leader == Some(self.node_id)
    }

    pub(super) fn reassignment_id(&self) -> Option<u64> {
        self.reassignment.as_ref().map(|reassignment| reassignment.id.0)
    }

    /// Returns `true` if a reassignment is ready to delete other replicas, and keeps this one.
    pub(super) fn outlasts_pending_deletion(&self) -> bool {
        self.pending_removal == Some(PendingRemoval::Replicas) && self.target_replicas().contains(&self.node_id)
    }

    /// Returns the replicas that remain once any running reassignment is complete.
    pub(super) fn target_replicas(&self) -> &[NodeId] {
        match &self.reassignment {
            Some(reassignment) => &reassignment.target,
            None => &self.state.replicas,
        }
    }
}
