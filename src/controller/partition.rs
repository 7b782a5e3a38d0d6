//! The metadata of a replicated partition, and the rules for changing its ISR and electing its leader.
//!
//! Every member of the ISR and of the eligible leader replicas (ELR, KIP-966) has all committed records. A replica that
//! leaves the ISR enters the ELR only if the remaining ISR is smaller than `min.insync.replicas`. No record can then be
//! committed without that replica. Until the leader learns of the ISR change, it still waits for the replica.
//! Afterwards, its ISR is too small to advance the high watermark.
//!
//! Invariants:
//!
//! - The ISR, the ELR and the offline replicas are disjoint subsets of the replicas, in assignment order.
//! - The leader is in the ISR. There is no leader only if the ISR is empty.
//! - The ELR is empty unless the ISR is smaller than the minimum.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use crate::mutants;
use crate::types::{LeaderEpoch, NodeId, PartitionState};

/// The metadata of a partition in a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PartitionImage {
    pub(crate) state: PartitionState,
    /// The replica to elect if the ISR and the ELR are empty: normally the latest leader. If that replica loses all of
    /// its records, or is removed by a reassignment, another replica takes its place here.
    pub(crate) last_known_leader: NodeId,
    /// The replicas that their nodes reported as unusable.
    pub(crate) offline_replicas: Vec<NodeId>,
    /// The epoch of the latest leader that was in neither the ISR nor the ELR when it was elected. Records that were
    /// committed in earlier epochs may have been lost.
    pub(crate) unclean_leader_epoch: Option<LeaderEpoch>,
    pub(crate) reassignment: Option<Arc<Reassignment>>,
}

/// A running reassignment. The partition's replicas are the original ones, followed by those in `added`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reassignment {
    pub(crate) target: Vec<NodeId>,
    /// The new replicas, each with the version of the first image that lists it.
    pub(crate) added: BTreeMap<NodeId, u64>,
    /// The limit on the bytes per second that the leader's node sends to new replicas, if any.
    pub(crate) throttle: Option<NonZeroU64>,
}

impl PartitionImage {
    /// Creates a partition whose replicas are all in sync.
    pub(super) fn new(leader: NodeId, followers: &[NodeId], leader_epoch: LeaderEpoch) -> Self {
        let state = PartitionState { leader_epoch, ..PartitionState::new([&[leader], followers].concat()) };
        Self {
            state,
            last_known_leader: leader,
            offline_replicas: Vec::new(),
            unclean_leader_epoch: None,
            reassignment: None,
        }
    }

    /// Returns the replicas, except for those that a running reassignment has added.
    pub(crate) fn assigned_replicas(&self) -> &[NodeId] {
        let added = self.reassignment.as_ref().map_or(0, |reassignment| reassignment.added.len());
        &self.state.replicas[..self.state.replicas.len().saturating_sub(added)]
    }

    /// Returns the replicas that the partition has once any running reassignment is complete.
    pub(crate) fn target_replicas(&self) -> &[NodeId] {
        self.reassignment.as_ref().map_or(&self.state.replicas, |reassignment| &reassignment.target)
    }

    /// Returns `true` if a running reassignment added the replica on `node` after the image with `version`.
    pub(crate) fn was_added_after(&self, node: NodeId, version: u64) -> bool {
        self.reassignment.as_ref().is_some_and(|reassignment| reassignment.added.get(&node) > Some(&version))
    }

    /// Returns `true` if `node` is in the ISR or the ELR, or is the last known leader.
    fn is_electable(&self, node: NodeId) -> bool {
        self.state.isr.contains(&node) || self.state.eligible_leaders.contains(&node) || self.last_known_leader == node
    }

    /// Returns `true` if the ISR is smaller than the replica count, not counting replicas that are being added.
    pub(crate) fn is_under_replicated(&self) -> bool {
        self.state.isr.len() < self.assigned_replicas().len()
    }

    /// Returns the replicas that satisfy `predicate`, in assignment order.
    fn filter_replicas(&self, predicate: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        self.state.replicas.iter().copied().filter(predicate).collect()
    }
}

/// Computes the next state of a partition, like Kafka's `PartitionChangeBuilder`.
pub(super) struct PartitionChange<'a> {
    current: &'a PartitionImage,
    next: PartitionImage,
    min_isr: usize,
    /// The nodes that are active once the command takes effect, in ascending order.
    active_nodes: &'a [NodeId],
}

impl<'a> PartitionChange<'a> {
    pub(super) fn new(current: &'a PartitionImage, min_isr: u32, active_nodes: &'a [NodeId]) -> Self {
        Self { current, next: current.clone(), min_isr: min_isr as usize, active_nodes }
    }

    /// Replaces the ISR and updates the ELR to match.
    pub(super) fn set_isr(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        let isr = self.next.filter_replicas(is_member);
        let state = &self.next.state;
        let has_committed_records = |node: &NodeId| state.isr.contains(node) || state.eligible_leaders.contains(node);
        self.next.state.eligible_leaders = self
            .next
            .filter_replicas(|node| isr.len() < self.min_isr && has_committed_records(node) && !isr.contains(node));
        self.next.state.isr = isr;
    }

    /// Starts a reassignment, or changes the running one. `version` is that of the next metadata image.
    pub(super) fn reassign(&mut self, target: &[NodeId], throttle: Option<NonZeroU64>, version: u64) {
        let (original, state) = (self.current.assigned_replicas(), &self.current.state);
        let mut added = self.next.reassignment.take().map_or_else(BTreeMap::new, |running| running.added.clone());
        // Drop the added replicas that only the previous target needed. As an exception, electable replicas stay until
        // the reassignment is complete, because they may have to become the leader.
        added.retain(|node, _| target.contains(node) || self.current.is_electable(*node));
        added.extend(target.iter().filter(|node| !state.replicas.contains(node)).map(|node| (*node, version)));
        self.set_replicas(original.iter().chain(added.keys()).copied().collect());
        self.next.reassignment = Some(Arc::new(Reassignment { target: target.to_vec(), added, throttle }));
    }

    /// Restores the original replicas. Returns `false` and changes nothing if removing the added replicas is unsafe.
    pub(super) fn cancel_reassignment(&mut self) -> bool {
        let original = self.current.assigned_replicas();
        let is_safe = self.can_keep_only(original);
        if is_safe {
            self.next.reassignment = None;
            self.set_replicas(original.to_vec());
        }
        is_safe
    }

    /// Switches to the target replicas and their preferred leader, once the added replicas in the target are in sync
    /// and the other replicas can be removed safely.
    fn try_complete_reassignment(&mut self) {
        let Some(reassignment) = self.next.reassignment.clone() else { return };
        let (Reassignment { target, added, .. }, isr) = (&*reassignment, &self.next.state.isr);
        let count_in_sync = |nodes: &[NodeId]| nodes.iter().filter(|node| isr.contains(node)).count();
        let is_ready = target.iter().all(|node| isr.contains(node) || !added.contains_key(node))
            // As in Kafka, a lower replication factor must not remove an in-sync replica and keep one that lags.
            && count_in_sync(target) >= count_in_sync(self.next.assigned_replicas()).min(target.len())
            && self.can_keep_only(target);
        if is_ready || mutants::is_enabled(mutants::CLUSTER_REPLICA_DROPPED_EARLY) {
            self.next.reassignment = None;
            self.set_replicas(target.clone());
            self.elect_preferred();
            self.update_leader();
        }
    }

    /// Returns `true` if it is safe to remove the replicas outside `kept`: either `min_isr` in-sync replicas remain, or
    /// none of the removed replicas is electable.
    fn can_keep_only(&self, kept: &[NodeId]) -> bool {
        let state = &self.next.state;
        state.isr.iter().filter(|node| kept.contains(node)).count() >= self.min_isr
            || state.replicas.iter().all(|node| kept.contains(node) || !self.next.is_electable(*node))
    }

    /// Replaces the replicas. Any change bumps the leader epoch, so each leader epoch has a fixed set of replicas.
    fn set_replicas(&mut self, replicas: Vec<NodeId>) {
        if replicas == self.next.state.replicas {
            return;
        }
        let PartitionImage { state, offline_replicas, last_known_leader, .. } = &mut self.next;
        for subset in [&mut state.isr, &mut state.eligible_leaders, offline_replicas] {
            *subset = replicas.iter().copied().filter(|node| subset.contains(node)).collect();
        }
        if !replicas.contains(last_known_leader) {
            *last_known_leader = *state.isr.first().or(replicas.first()).unwrap_or(last_known_leader);
        }
        state.replicas = replicas;
        self.bump_leader_epoch();
    }

    /// Removes a replica that may lack committed records from the ISR and the ELR.
    pub(super) fn disqualify(&mut self, node: NodeId) {
        self.next.state.isr.retain(|member| *member != node);
        self.next.state.eligible_leaders.retain(|member| *member != node);
    }

    /// Disqualifies a replica that lost all of its records. If it was the last known leader, another replica takes that
    /// place, because electing the empty one would truncate the others.
    pub(super) fn disqualify_empty(&mut self, node: NodeId) {
        self.disqualify(node);
        if self.next.last_known_leader == node {
            let state = &self.next.state;
            // Prefer eligible leader replicas, then available replicas.
            let rank = |other: &NodeId| (!state.eligible_leaders.contains(other), !self.is_available(*other));
            let successor = state.replicas.iter().copied().filter(|other| *other != node).min_by_key(rank);
            self.next.last_known_leader = successor.unwrap_or(node);
        }
    }

    /// Moves the leadership from `node` to an available member of the ISR or the ELR. Does nothing if `node` is not the
    /// leader or has no such successor.
    pub(super) fn hand_over_leadership(&mut self, node: NodeId) {
        let state = &self.next.state;
        let mut candidates = state.isr.iter().chain(&state.eligible_leaders).copied();
        let successor = candidates.find(|other| *other != node && self.is_available(*other));
        let Some(successor) = successor.filter(|_| state.leader == Some(node)) else { return };
        if !state.isr.contains(&successor) {
            self.set_isr(|replica| *replica == successor);
        }
        self.next.state.leader = Some(successor);
    }

    pub(super) fn set_offline(&mut self, node: NodeId, is_offline: bool) {
        let offline = &self.next.offline_replicas;
        self.next.offline_replicas =
            self.next.filter_replicas(|replica| if *replica == node { is_offline } else { offline.contains(replica) });
    }

    /// Makes the first replica the leader if it is in sync.
    pub(super) fn elect_preferred(&mut self) {
        let state = &mut self.next.state;
        state.leader = state.replicas.first().copied().filter(|node| state.isr.contains(node)).or(state.leader);
    }

    /// Makes [`Self::finish`] elect `node` in a partition without a leader. The ELR is cleared, because its members
    /// will lack the records that `node` commits.
    pub(super) fn elect_unclean(&mut self, node: NodeId) {
        self.next.state.eligible_leaders.clear();
        self.next.last_known_leader = node;
    }

    /// Invalidates the fetches and ISR changes that are based on the current state. Repeated calls increment the epoch
    /// only once.
    pub(super) fn bump_leader_epoch(&mut self) {
        self.next.state.leader_epoch = LeaderEpoch(self.current.state.leader_epoch.0.saturating_add(1));
    }

    /// Invalidates the ISR changes that are based on the current state.
    pub(super) fn bump_partition_epoch(&mut self) {
        self.next.state.partition_epoch = self.current.state.partition_epoch.saturating_add(1);
    }

    /// Updates the ISR and the leader, completes a reassignment that is ready, and returns the resulting state.
    pub(super) fn finish(mut self) -> PartitionImage {
        self.update_leader();
        self.try_complete_reassignment();
        if self.next.state.leader != self.current.state.leader {
            self.bump_leader_epoch();
        }
        if self.next != *self.current {
            self.bump_partition_epoch();
        }
        self.next
    }

    /// Removes unavailable replicas from the ISR, and elects a leader if one is needed.
    fn update_leader(&mut self) {
        let isr = self.next.filter_replicas(|node| self.next.state.isr.contains(node) && self.is_available(*node));
        self.set_isr(|node| isr.contains(node));
        let leader = self.next.state.leader.filter(|leader| isr.contains(leader)).or_else(|| self.elect());
        self.next.state.leader = leader;
        self.next.last_known_leader = leader.unwrap_or(self.next.last_known_leader);
    }

    /// Chooses a leader from the ISR, or else from the ELR. If both are empty, chooses the last known leader.
    fn elect(&mut self) -> Option<NodeId> {
        let state = &self.next.state;
        let is_unclean = state.isr.is_empty() && state.eligible_leaders.is_empty();
        let candidates = match () {
            () if mutants::is_enabled(mutants::CLUSTER_INELIGIBLE_LEADER) => &state.replicas[..],
            () if is_unclean => std::slice::from_ref(&self.next.last_known_leader),
            () if state.isr.is_empty() => &state.eligible_leaders[..],
            () => &state.isr[..],
        };
        let leader = candidates.iter().copied().find(|node| self.is_available(*node))?;
        if !state.isr.contains(&leader) {
            self.set_isr(|node| *node == leader);
        }
        self.bump_leader_epoch();
        if is_unclean {
            self.next.unclean_leader_epoch = Some(self.next.state.leader_epoch);
        }
        Some(leader)
    }

    fn is_available(&self, node: NodeId) -> bool {
        self.active_nodes.binary_search(&node).is_ok() && !self.next.offline_replicas.contains(&node)
    }
}
