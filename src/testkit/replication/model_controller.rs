//! A simplified controller for the replication conformance suite. It fences nodes, runs clean leader elections and
//! applies ISR changes for a single partition.

use std::collections::BTreeMap;

use crate::replication::{IsrChange, IsrOutcome, PartitionMetadata};
use crate::types::{NodeId, PartitionState};

/// The controller's state, or a node's copy of it.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct ModelController {
    state: PartitionState,
    min_isr: usize,
    /// The node epoch (Kafka: broker epoch) of each node that is not fenced.
    active_nodes: BTreeMap<NodeId, u64>,
}

impl ModelController {
    pub(super) fn new(replicas: Vec<NodeId>, min_isr: usize, node_epoch: u64) -> Self {
        let active_nodes = replicas.iter().map(|id| (*id, node_epoch)).collect();
        Self { state: PartitionState::new(replicas), min_isr, active_nodes }
    }

    pub(super) fn state(&self) -> &PartitionState {
        &self.state
    }

    pub(super) fn metadata(&self) -> PartitionMetadata<'_> {
        PartitionMetadata { state: &self.state, min_insync_replicas: self.min_isr, active_nodes: &self.active_nodes }
    }

    /// Returns the replicas that may become the leader: the ISR and the eligible leader replicas (ELR).
    pub(super) fn electable(&self) -> impl Iterator<Item = NodeId> {
        self.state.isr.iter().chain(&self.state.eligible_leaders).copied()
    }

    pub(super) fn fence(&mut self, id: NodeId) {
        self.active_nodes.remove(&id);
        if self.state.isr.contains(&id) {
            self.set_isr(self.state.isr.iter().copied().filter(|member| *member != id).collect());
        }
        if self.state.leader == Some(id) {
            self.elect();
        }
    }

    pub(super) fn unfence(&mut self, id: NodeId, node_epoch: u64) {
        self.active_nodes.insert(id, node_epoch);
        if self.state.leader.is_none() {
            self.elect();
        }
    }

    pub(super) fn report_data_loss(&mut self, id: NodeId) {
        self.fence(id);
        self.state.eligible_leaders.retain(|other| *other != id);
        self.state.partition_epoch += 1;
    }

    /// Starts a new leader epoch, with another leader if possible.
    pub(super) fn elect(&mut self) {
        let state = &self.state;
        let candidates = if state.isr.is_empty() { &state.eligible_leaders } else { &state.isr };
        let active = candidates.iter().copied().filter(|id| self.active_nodes.contains_key(id));
        // Choose the next node id after the current leader's, wrapping around.
        let leader = active.min_by_key(|id| (Some(*id) <= state.leader, *id));
        self.set_isr(if state.isr.is_empty() { leader.into_iter().collect() } else { state.isr.clone() });
        self.state.leader = leader;
        self.state.leader_epoch.0 += 1;
    }

    /// Returns the outcome that `change` would have now.
    pub(super) fn check(&self, change: &IsrChange) -> IsrOutcome {
        // The members are deliberately checked before the epochs. A retry can then be `Rejected` even though an earlier
        // attempt succeeded, which the protocol under test must tolerate.
        if change.isr.iter().any(|(id, node_epoch)| self.active_nodes.get(id) != Some(node_epoch)) {
            IsrOutcome::Rejected
        } else if (change.leader_epoch, change.partition_epoch) == (self.state.leader_epoch, self.state.partition_epoch)
        {
            IsrOutcome::Accepted
        } else {
            IsrOutcome::Stale
        }
    }

    pub(super) fn alter_partition(&mut self, change: &IsrChange) -> IsrOutcome {
        let outcome = self.check(change);
        if outcome == IsrOutcome::Accepted {
            self.set_isr(change.isr.iter().map(|(id, _)| *id).collect());
        }
        outcome
    }

    fn set_isr(&mut self, isr: Vec<NodeId>) {
        self.state.eligible_leaders =
            self.electable().filter(|id| isr.len() < self.min_isr && !isr.contains(id)).collect();
        self.state.isr = isr;
        self.state.partition_epoch += 1;
    }
}
