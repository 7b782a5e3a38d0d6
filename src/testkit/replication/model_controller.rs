//! A simplified controller for the replication conformance suite. It fences nodes, runs clean leader elections and
//! applies ISR changes for a single partition.

use crate::cluster::replication::{ActiveNodes, IsrChange, IsrOutcome, PartitionMetadata};
use crate::types::{NodeId, PartitionState};

/// The controller's state, or a node's copy of it.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct ModelController {
    state: PartitionState,
    min_isr: usize,
    /// The node epoch (Kafka: broker epoch) of each node that is not fenced.
    active_nodes: ActiveNodes,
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
        self.active_nodes.epochs.remove(&id);
        if self.state.isr.contains(&id) {
            let remaining = self.state.isr.iter().copied().filter(|member| *member != id).collect();
            self.set_isr(remaining);
        }
        if self.state.leader == Some(id) {
            self.elect();
        }
    }

    pub(super) fn unfence(&mut self, id: NodeId, node_epoch: u64) {
        self.active_nodes.epochs.insert(id, node_epoch);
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
        let leader = self.next_leader();
        let mut isr = self.state.isr.clone();
        if isr.is_empty()
            && let Some(leader) = leader
        {
            isr.push(leader);
        }
        self.set_isr(isr);
        self.state.leader = leader;
        self.state.leader_epoch.0 += 1;
    }

    /// Returns the active candidate with the next node id after the current leader's, wrapping around.
    fn next_leader(&self) -> Option<NodeId> {
        let state = &self.state;
        let candidates = if state.isr.is_empty() { &state.eligible_leaders } else { &state.isr };
        let active = candidates.iter().copied().filter(|id| self.active_nodes.contains(*id));
        if let Some(current) = state.leader
            && let Some(next) = active.clone().filter(|id| *id > current).min()
        {
            return Some(next);
        }
        active.min()
    }

    /// Returns the outcome that `change` would have now.
    pub(super) fn check(&self, change: &IsrChange) -> IsrOutcome {
        // The members are deliberately checked before the epochs. A retry can then be `Rejected` even though an earlier
        // attempt succeeded, which the protocol under test must tolerate.
        let all_active = change.isr.iter().all(|(id, node_epoch)| self.active_nodes.epoch(*id) == Some(*node_epoch));
        if !all_active {
            return IsrOutcome::Rejected;
        }
        let is_current =
            change.leader_epoch == self.state.leader_epoch && change.partition_epoch == self.state.partition_epoch;
        if is_current { IsrOutcome::Accepted } else { IsrOutcome::Stale }
    }

    pub(super) fn alter_partition(&mut self, change: &IsrChange) -> IsrOutcome {
        let outcome = self.check(change);
        if outcome == IsrOutcome::Accepted {
            self.set_isr(change.isr.iter().map(|(id, _)| *id).collect());
        }
        outcome
    }

    fn set_isr(&mut self, isr: Vec<NodeId>) {
        if isr.len() < self.min_isr {
            self.state.eligible_leaders = self.electable().filter(|id| !isr.contains(id)).collect();
        } else {
            self.state.eligible_leaders.clear();
        }
        self.state.isr = isr;
        self.state.partition_epoch += 1;
    }
}
