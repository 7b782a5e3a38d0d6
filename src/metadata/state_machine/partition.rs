//! The metadata of a replicated partition, and the rules for changing its ISR and electing its leader.
//!
//! Every member of the ISR and of the eligible leader replicas (ELR, KIP-966) has all committed records. A replica that
//! leaves the ISR enters the ELR. No record is committed while a replica in the ELR lacks it. Until the leader learns
//! of the ISR change, the leader still waits for that replica. Afterwards, the leader does not advance the high
//! watermark while that replica is in the ELR.
//!
//! The *candidates* are the replicas that may be elected: the ISR, the ELR and the untrusted replicas (see below). The
//! controller notices failures late and one at a time. Suppose that all three replicas are killed together. When the
//! controller fences the first, it still counts on the other two, but the next election may need the first. A replica
//! that has left the ISR therefore stays a candidate until the leader has confirmed its removal (see
//! [`PendingRemoval`]).
//!
//! No confirmation is needed after a controlled shutdown, an unclean election, or a follower's report that the leader
//! lacks committed records. An ISR change that the leader requests counts as its confirmation, if the new ISR includes
//! a follower.
//!
//! The members of the ISR and the ELR are *trusted*. One that may have lost data, as in a crash, becomes an *untrusted*
//! replica. It is also *suspect* if there are signs of an actual loss, such as a new directory. If no member of the ISR
//! or the ELR is running, the untrusted replicas' logs are compared (see the `election` module).
//!
//! Invariants:
//!
//! - The ISR, the ELR and the offline replicas are disjoint subsets of the replicas, in assignment order.
//! - The leader is in the ISR. There is no leader only if the ISR is empty.
//! - The untrusted replicas are in neither the ISR nor the ELR. The suspect replicas are a subset of them.
//! - There are no eligible or untrusted replicas unless the ISR is smaller than the minimum, or their removal is
//!   pending.
//!
//! `src/guide/design/replica_trust.md` explains the design.

use std::num::NonZeroU64;
use std::sync::Arc;

use crate::protocol::stored_struct;
use crate::types::{LeaderEpoch, NodeId, PartitionState};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::invariant::debug_invariant;
use crate::util::mutants;

stored_struct! {
    /// The metadata of a partition in a cluster.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct PartitionImage {
        pub(crate) state: PartitionState,
        /// The latest leader, or another replica if a reassignment has removed that one.
        pub(crate) last_known_leader: NodeId,
        /// The replicas that were in the ISR or the ELR since the ISR last had its minimum size, and that may have lost
        /// data since. Kafka calls them the last known ELR.
        pub(crate) untrusted_replicas: Vec<NodeId>,
        /// The untrusted replicas that show signs of a loss. The others merely did not shut down cleanly.
        pub(crate) suspect_replicas: Vec<NodeId>,
        /// The replicas that their nodes reported as unusable.
        pub(crate) offline_replicas: Vec<NodeId>,
        /// The epoch of the latest leader that may have lacked committed records when it was elected.
        pub(crate) unclean_leader_epoch: Option<LeaderEpoch>,
        pub(crate) reassignment: Option<Arc<Reassignment>>,
    }
}

stored_struct! {
    /// A running reassignment. The partition's replicas are the original ones, followed by those in `added`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct Reassignment {
        pub(crate) id: ReassignmentId,
        pub(crate) target: Vec<NodeId>,
        /// The new replicas, each with the version of the first metadata image that lists it.
        pub(crate) added: SortedMap<NodeId, u64>,
        /// The limit on the bytes per second that the leader's node sends to new replicas, if any.
        pub(crate) throttle: Option<NonZeroU64>,
    }
}

/// The version of the first metadata image that lists a reassignment with its current target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReassignmentId(pub(crate) u64);

/// A removal that waits for the confirmation of the partition's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PendingRemoval {
    /// The ISR has its minimum size without the eligible and untrusted replicas. The leader confirms once the committed
    /// records are durable in its own log. Those replicas can still be elected, and must not fall behind. The leader
    /// therefore commits no further records until they have stopped being candidates.
    Candidates,
    /// A reassignment is ready to delete the replicas outside its target. This starts a leader epoch, in which the
    /// target replicas sync every record. The leader confirms once those in the ISR have synced the earlier epochs, and
    /// have verified and repaired their logs.
    Replicas,
}

/// How a partition came to be in a *recovered* cluster, which was built from one surviving voter's metadata after the
/// majority of the voters was lost. The origin is not stored, but derived from the partition's leader epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartitionOrigin {
    /// It was created after the recovery, so its leader epochs started at zero.
    Created,
    /// The recovery took it over from the former cluster, and skipped [`Self::SKIPPED_LEADER_EPOCHS`].
    Recovered,
}

impl PartitionOrigin {
    /// The number of leader epochs that a recovery skips in each partition. The former cluster may have held elections
    /// that the surviving voter has not seen, and their epochs must not be used again.
    pub(super) const SKIPPED_LEADER_EPOCHS: i32 = 1_000_000;

    pub(crate) const fn of(partition: &PartitionImage) -> Self {
        if partition.state.leader_epoch.0 >= Self::SKIPPED_LEADER_EPOCHS { Self::Recovered } else { Self::Created }
    }
}

impl PartitionImage {
    /// Creates a partition whose replicas are all in sync.
    pub(super) fn new(leader: NodeId, followers: &[NodeId], leader_epoch: LeaderEpoch) -> Self {
        let mut replicas = vec![leader];
        replicas.extend_from_slice(followers);
        let state = PartitionState { leader_epoch, ..PartitionState::new(replicas) };
        Self {
            state,
            last_known_leader: leader,
            untrusted_replicas: Vec::new(),
            suspect_replicas: Vec::new(),
            offline_replicas: Vec::new(),
            unclean_leader_epoch: None,
            reassignment: None,
        }
    }

    /// Returns the state in which the replicas outside `active_nodes` have left the ISR and given up the leadership.
    pub(super) fn with_active_nodes(&self, active_nodes: &[NodeId], min_isr: u32) -> Self {
        PartitionChange::new(self, min_isr, active_nodes).finish()
    }

    /// Returns the replicas, except for those that a running reassignment has added.
    pub(crate) fn assigned_replicas(&self) -> &[NodeId] {
        let replicas = &self.state.replicas;
        let Some(reassignment) = &self.reassignment else { return replicas };
        let original_count = replicas.len().saturating_sub(reassignment.added.len());
        &replicas[..original_count]
    }

    /// Returns the replicas that the partition has once any running reassignment is complete.
    pub(crate) fn target_replicas(&self) -> &[NodeId] {
        match &self.reassignment {
            Some(reassignment) => &reassignment.target,
            None => &self.state.replicas,
        }
    }

    /// Returns `true` if a running reassignment added the replica on `node` after the image with `version`.
    pub(crate) fn was_added_after(&self, node: NodeId, version: u64) -> bool {
        let Some(reassignment) = &self.reassignment else { return false };
        reassignment.added.get(&node).is_some_and(|added_version| *added_version > version)
    }

    /// Returns `true` if `node` is in the ISR or the ELR, or is an untrusted replica.
    fn is_candidate(&self, node: NodeId) -> bool {
        self.state.is_trusted(node) || self.untrusted_replicas.contains(&node)
    }

    pub(super) fn is_suspect(&self, node: NodeId) -> bool {
        self.suspect_replicas.contains(&node)
    }

    /// Returns the replicas that may be elected: the ISR, the ELR and the untrusted replicas.
    pub(crate) fn candidates(&self) -> Vec<NodeId> {
        self.filter_replicas(&|node| self.is_candidate(*node))
    }

    /// Returns `true` if the ISR is smaller than the replica count, not counting replicas that are being added.
    pub(crate) fn is_under_replicated(&self) -> bool {
        self.state.isr.len() < self.assigned_replicas().len()
    }

    /// Returns the removal that the leader has to confirm next, if any.
    pub(crate) fn pending_removal(&self, min_isr: usize) -> Option<PendingRemoval> {
        let has_other_candidates = !self.state.eligible_leaders.is_empty() || !self.untrusted_replicas.is_empty();
        if self.state.leader.is_none() {
            None
        } else if has_other_candidates && self.state.isr.len() >= min_isr {
            Some(PendingRemoval::Candidates)
        } else if self.is_reassignment_ready(min_isr) {
            Some(PendingRemoval::Replicas)
        } else {
            None
        }
    }

    /// Returns `true` if the new replicas of a reassignment are in sync, and enough others would remain.
    fn is_reassignment_ready(&self, min_isr: usize) -> bool {
        let Some(reassignment) = &self.reassignment else { return false };
        let target = &reassignment.target;
        let mut new_replicas = target.iter().filter(|node| reassignment.added.contains_key(node));
        if !new_replicas.all(|node| self.state.isr.contains(node)) {
            return false;
        }
        // As in Kafka, a lower replication factor must not remove an in-sync replica and keep one that lags. Suppose
        // that the replicas are 1, 2 and 3, the ISR is 1 and 3, and the target is 1 and 2. Two replicas are in sync,
        // but only one of the target, so the reassignment waits for replica 2.
        let originals_in_sync = self.count_in_sync(self.assigned_replicas());
        let required_in_sync = originals_in_sync.min(target.len());
        if self.count_in_sync(target) < required_in_sync {
            return false;
        }
        self.can_keep_only(target, min_isr)
    }

    /// Returns `true` if it is safe to remove the replicas outside `kept`: either `min_isr` in-sync replicas remain, or
    /// none of the removed replicas is a candidate.
    fn can_keep_only(&self, kept: &[NodeId], min_isr: usize) -> bool {
        if self.count_in_sync(kept) >= min_isr {
            return true;
        }
        let mut removed = self.state.replicas.iter().filter(|node| !kept.contains(node));
        !removed.any(|node| self.is_candidate(*node))
    }

    /// Returns the replicas that satisfy `predicate`, in assignment order.
    fn filter_replicas(&self, predicate: &dyn Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let mut replicas = Vec::new();
        for node in &self.state.replicas {
            if predicate(node) {
                replicas.push(*node);
            }
        }
        replicas
    }

    /// Returns the replicas that are in `subset` or equal to `added`, in assignment order.
    fn subset_with(&self, subset: &[NodeId], added: NodeId) -> Vec<NodeId> {
        self.filter_replicas(&|node| *node == added || subset.contains(node))
    }

    /// Returns the replicas that are in `subset`, except for `removed`, in assignment order.
    fn subset_without(&self, subset: &[NodeId], removed: NodeId) -> Vec<NodeId> {
        self.filter_replicas(&|node| *node != removed && subset.contains(node))
    }

    /// Returns the number of `nodes` that are in the ISR.
    fn count_in_sync(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| self.state.isr.contains(node)).count()
    }
}

/// Computes the next state of a partition, like Kafka's `PartitionChangeBuilder`. The caller makes any number of edits,
/// and then calls [`Self::finish`], which restores the invariants and bumps the epochs.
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

    pub(super) const fn current(&self) -> &PartitionImage {
        self.current
    }

    /// Replaces the ISR, and updates the ELR and the untrusted replicas to match.
    pub(super) fn set_isr(&mut self, is_member: &dyn Fn(&NodeId) -> bool) {
        let isr = self.next.filter_replicas(is_member);

        self.next.state.eligible_leaders =
            self.next.filter_replicas(&|node| self.next.state.is_trusted(*node) && !isr.contains(node));
        self.next.untrusted_replicas.retain(|node| !isr.contains(node));
        self.next.suspect_replicas.retain(|node| !isr.contains(node));
        self.next.state.isr = isr;
    }

    /// Stops treating the replicas outside the ISR as candidates. Does nothing while the ISR is below its minimum size.
    pub(super) fn remove_candidates_outside_isr(&mut self) {
        if self.next.state.isr.len() >= self.min_isr {
            self.next.state.eligible_leaders.clear();
            self.next.untrusted_replicas.clear();
            self.next.suspect_replicas.clear();
        }
    }

    /// Removes a node that is shutting down from the ISR, and then removes the candidates outside the ISR. `node` must
    /// not be in `active_nodes`.
    ///
    /// This does not wait for the leader's confirmation, because the metadata quorum may lose its majority when the
    /// node stops, and could then not record one. During a reassignment, the confirmation is still required, because a
    /// reassignment can delete a replica once it is no longer a candidate.
    pub(super) fn shut_down(&mut self, node: NodeId) {
        if self.current.state.isr.contains(&node) && self.current.reassignment.is_none() {
            self.update_isr_and_leader();
            self.remove_candidates_outside_isr();
        }
    }

    /// Carries out the pending removal, unless the partition has changed since `leader` confirmed it.
    pub(super) fn confirm_removal(&mut self, leader: NodeId, partition_epoch: u32) {
        let state = &self.current.state;
        if state.leader != Some(leader) || state.partition_epoch != partition_epoch {
            return;
        }
        match self.current.pending_removal(self.min_isr) {
            Some(PendingRemoval::Candidates) => self.remove_candidates_outside_isr(),
            Some(PendingRemoval::Replicas) => self.complete_reassignment(),
            None => {}
        }
    }

    /// Starts a reassignment, or changes the running one. `version` is that of the next metadata image.
    pub(super) fn reassign(&mut self, target: &[NodeId], throttle: Option<NonZeroU64>, version: u64) {
        let mut added = match &self.next.reassignment {
            Some(running) => running.added.clone(),
            None => SortedMap::new(),
        };
        // Drop the added replicas that only the previous target needed. As an exception, candidates stay until the
        // reassignment is complete, because they may have to become the leader.
        added.retain(|node, _| target.contains(node) || self.current.is_candidate(*node));
        for &node in target {
            if !self.current.state.replicas.contains(&node) {
                added.insert(node, version);
            }
        }
        let mut replicas = self.current.assigned_replicas().to_vec();
        replicas.extend(added.keys());
        self.set_replicas(replicas);
        let id = match &self.next.reassignment {
            Some(running) if running.target == target => running.id,
            _ => ReassignmentId(version),
        };
        self.next.reassignment = Some(Arc::new(Reassignment { id, target: target.to_vec(), added, throttle }));
    }

    /// Restores the original replicas. Returns `false` and changes nothing if removing the added replicas is unsafe.
    pub(super) fn cancel_reassignment(&mut self, version: u64) -> bool {
        let original = self.current.assigned_replicas();
        if !self.current.can_keep_only(original, self.min_isr) {
            return false;
        }
        if self.current.candidates().iter().all(|node| original.contains(node)) {
            self.next.reassignment = None;
            self.set_replicas(original.to_vec());
        } else {
            // An added replica is a candidate, and may have the only intact copy of the log. Instead of deleting it at
            // once, start an ordinary reassignment back to the original replicas.
            self.reassign(original, /* throttle */ None, version);
        }
        true
    }

    /// Completes a reassignment that is ready and deletes no replica. One that deletes replicas must wait for
    /// [`Self::confirm_removal`].
    fn try_complete_reassignment(&mut self) {
        let keeps_all = self.next.target_replicas().len() == self.next.state.replicas.len();
        let mut is_ready = keeps_all && self.next.is_reassignment_ready(self.min_isr);
        mutants::inject!(CLUSTER_REPLICA_DROPPED_EARLY, is_ready = true);
        if is_ready {
            self.complete_reassignment();
        }
    }

    /// Switches to the target replicas and their preferred leader.
    fn complete_reassignment(&mut self) {
        let Some(reassignment) = self.next.reassignment.take() else { return };
        self.set_replicas(reassignment.target.clone());
        self.elect_preferred();
        self.update_isr_and_leader();
    }

    /// Replaces the replicas. Any change bumps the leader epoch, so each leader epoch has a fixed set of replicas.
    fn set_replicas(&mut self, replicas: Vec<NodeId>) {
        if replicas == self.next.state.replicas {
            return;
        }
        let next = &mut self.next;
        next.state.replicas = replicas;
        // Each subset loses the removed replicas, and takes on the new assignment order.
        next.state.isr = next.filter_replicas(&|node| next.state.isr.contains(node));
        next.state.eligible_leaders = next.filter_replicas(&|node| next.state.eligible_leaders.contains(node));
        next.untrusted_replicas = next.filter_replicas(&|node| next.untrusted_replicas.contains(node));
        next.suspect_replicas = next.filter_replicas(&|node| next.suspect_replicas.contains(node));
        next.offline_replicas = next.filter_replicas(&|node| next.offline_replicas.contains(node));

        if !next.state.replicas.contains(&next.last_known_leader) {
            if let Some(&in_sync) = next.state.isr.first() {
                next.last_known_leader = in_sync;
            } else if let Some(&replica) = next.state.replicas.first() {
                next.last_known_leader = replica;
            }
        }
        self.bump_leader_epoch();
    }

    /// Makes a member of the ISR or the ELR an untrusted replica. Does nothing to any other replica.
    pub(super) fn distrust(&mut self, node: NodeId) {
        if !self.next.state.is_trusted(node) {
            return;
        }
        self.next.state.isr.retain(|member| *member != node);
        self.next.state.eligible_leaders.retain(|member| *member != node);
        self.next.untrusted_replicas = self.next.subset_with(&self.next.untrusted_replicas, node);
    }

    /// Like [`Self::distrust`], for a replica that shows signs of a loss.
    pub(super) fn mark_suspect(&mut self, node: NodeId) {
        self.distrust(node);
        if self.next.untrusted_replicas.contains(&node) {
            self.next.suspect_replicas = self.next.subset_with(&self.next.suspect_replicas, node);
        }
    }

    /// Applies a node's report that its replica has reopened without a loss. The replica is then treated as after a
    /// crash: it is untrusted, but the reopening does not make it suspect.
    ///
    /// A replica that is marked as offline became suspect when it went offline, and the report withdraws that
    /// suspicion. A suspect replica that is not marked as offline stays suspect, because the sign of a loss may be
    /// newer than the report.
    pub(super) fn mark_intact(&mut self, node: NodeId) {
        self.distrust(node);
        if self.next.offline_replicas.contains(&node) {
            self.next.suspect_replicas.retain(|other| *other != node);
        }
    }

    /// Makes a replica an eligible leader, because its log is known to have all committed records.
    pub(super) fn trust(&mut self, node: NodeId) {
        self.next.untrusted_replicas.retain(|other| *other != node);
        self.next.suspect_replicas.retain(|other| *other != node);
        self.next.state.eligible_leaders = self.next.subset_with(&self.next.state.eligible_leaders, node);
    }

    /// Moves the leadership from `node` to an available member of the ISR or the ELR. Does nothing if `node` is not the
    /// leader or has no such successor.
    pub(super) fn hand_over_leadership(&mut self, node: NodeId) {
        let state = &self.next.state;
        if state.leader != Some(node) {
            return;
        }
        let mut trusted = state.isr.iter().chain(&state.eligible_leaders).copied();
        let successor = trusted.find(|other| *other != node && self.is_available(*other));
        let Some(successor) = successor else { return };
        if !state.isr.contains(&successor) {
            self.set_isr(&|replica| *replica == successor);
        }
        self.next.state.leader = Some(successor);
    }

    /// Removes `node`, whose writes are failing, from the ISR if the other members can commit records without it.
    ///
    /// Otherwise the replica stays. Removing it would not let any write succeed, and could hide committed records: a
    /// new leader cannot advance its high watermark while the ISR is too small. Keeping it also stops the leadership
    /// from moving endlessly between the replicas when every replica's disk is full.
    pub(super) fn remove_unwritable(&mut self, node: NodeId) {
        let others = self.next.subset_without(&self.next.state.isr, node);
        if others.len() >= self.min_isr.max(1) {
            self.set_isr(&|replica| others.contains(replica));
            // The leader must forget the replica's earlier fetches, or it would keep waiting for the replica.
            self.bump_leader_epoch();
        }
    }

    pub(super) fn mark_offline(&mut self, node: NodeId) {
        self.next.offline_replicas = self.next.subset_with(&self.next.offline_replicas, node);
    }

    pub(super) fn mark_online(&mut self, node: NodeId) {
        self.next.offline_replicas = self.next.subset_without(&self.next.offline_replicas, node);
    }

    /// Makes the first replica the leader if it is in sync.
    pub(super) fn elect_preferred(&mut self) {
        let state = &mut self.next.state;
        if let Some(&preferred) = state.replicas.first()
            && state.isr.contains(&preferred)
        {
            state.leader = Some(preferred);
        }
    }

    /// Makes [`Self::finish`] elect `node` in a partition without a leader, although it may lack committed records. The
    /// other replicas stop being candidates, because its log now defines what is committed.
    pub(super) fn elect_unclean(&mut self, node: NodeId) {
        self.next.state.eligible_leaders = vec![node];
        self.next.untrusted_replicas.clear();
        self.next.suspect_replicas.clear();
        self.bump_leader_epoch();
        self.next.unclean_leader_epoch = Some(self.next.state.leader_epoch);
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
        self.update_isr_and_leader();
        self.try_complete_reassignment();
        // Before a reassignment deletes replicas, the target replicas must sync their logs, which they do in a new
        // leader epoch. Any change that leaves the reassignment ready for the deletion therefore starts such an epoch.
        let is_ready_to_delete = self.next.pending_removal(self.min_isr) == Some(PendingRemoval::Replicas);
        let starts_deletion = is_ready_to_delete && self.next != *self.current;
        if starts_deletion || self.next.state.leader != self.current.state.leader {
            self.bump_leader_epoch();
        }
        if self.next != *self.current {
            self.bump_partition_epoch();
            self.check_invariants();
        }
        self.next
    }

    /// Checks a finished change. The current state is valid, because decoding rejects any other.
    fn check_invariants(&self) {
        let (old, new) = (&self.current.state, &self.next.state);
        debug_invariant!(validate_partition(&self.next).is_ok(), "a change leaves a valid partition: {:?}", self.next);
        debug_invariant!(new.isr.iter().all(|node| self.is_available(*node)), "the ISR is available: {new:?}");
        debug_invariant!(
            new.leader_epoch >= old.leader_epoch && new.partition_epoch >= old.partition_epoch,
            "epochs never decrease: {old:?} became {new:?}"
        );
        debug_invariant!(
            (new.leader == old.leader && new.replicas == old.replicas)
                || new.leader_epoch.0 == old.leader_epoch.0.saturating_add(1),
            "a leader epoch has one leader and one set of replicas: {old:?} became {new:?}"
        );
    }

    /// Removes unavailable replicas from the ISR, and elects a leader if one is needed.
    fn update_isr_and_leader(&mut self) {
        let isr = self.next.filter_replicas(&|node| self.next.state.isr.contains(node) && self.is_available(*node));
        self.set_isr(&|node| isr.contains(node));
        self.restore_sole_replica();
        let has_leader_in_isr = self.next.state.leader.is_some_and(|leader| isr.contains(&leader));
        if !has_leader_in_isr {
            self.next.state.leader = self.elect();
        }
        if let Some(leader) = self.next.state.leader {
            self.next.last_known_leader = leader;
        }
    }

    /// Makes an untrusted replica eligible again if it is the only replica, because there is no log to compare it with.
    /// If it is suspect, its election counts as unclean.
    fn restore_sole_replica(&mut self) {
        let [node] = self.next.state.replicas[..] else { return };
        if self.next.state.is_trusted(node) || !self.is_available(node) {
            return;
        }
        if self.next.is_suspect(node) {
            self.elect_unclean(node);
        } else {
            self.trust(node);
        }
    }

    /// Chooses a leader from the ISR, or else from the ELR.
    fn elect(&mut self) -> Option<NodeId> {
        let state = &self.next.state;
        let mut choices = if state.isr.is_empty() { &state.eligible_leaders } else { &state.isr };
        mutants::inject!(CLUSTER_INELIGIBLE_LEADER, choices = &state.replicas);
        let leader = choices.iter().copied().find(|node| self.is_available(*node))?;
        if !state.isr.contains(&leader) {
            self.set_isr(&|node| *node == leader);
        }
        self.bump_leader_epoch();
        Some(leader)
    }

    /// Returns `true` if the node is active, and its replica is not offline.
    fn is_available(&self, node: NodeId) -> bool {
        self.active_nodes.binary_search(&node).is_ok() && !self.next.offline_replicas.contains(&node)
    }
}

/// Checks that the lists of replicas agree with each other and with the leader.
pub(super) fn validate_partition(partition: &PartitionImage) -> Result<(), &'static str> {
    let PartitionImage { state, last_known_leader, untrusted_replicas, .. } = partition;
    let replicas = &state.replicas;
    if !is_distinct_subset(replicas, replicas) {
        return Err("a replica is listed twice");
    }
    let candidates = [state.isr.as_slice(), &state.eligible_leaders, untrusted_replicas].concat();
    if !is_distinct_subset(&candidates, replicas) {
        return Err("the in-sync, eligible and untrusted replicas must be disjoint subsets of the replicas");
    }
    if !is_distinct_subset(&[state.isr.as_slice(), &partition.offline_replicas].concat(), replicas) {
        return Err("an offline replica must be a replica outside the ISR");
    }
    if !is_distinct_subset(&partition.suspect_replicas, untrusted_replicas) {
        return Err("a suspect replica must be untrusted");
    }
    let has_valid_leader = match state.leader {
        Some(leader) => leader == *last_known_leader && state.isr.contains(&leader),
        None => state.isr.is_empty() && replicas.contains(last_known_leader),
    };
    if !has_valid_leader {
        return Err("the leader or the last known leader is invalid");
    }
    let Some(reassignment) = &partition.reassignment else { return Ok(()) };
    validate_reassignment(reassignment, replicas)
}

fn validate_reassignment(reassignment: &Reassignment, replicas: &[NodeId]) -> Result<(), &'static str> {
    let Reassignment { target, added, .. } = reassignment;
    if target.is_empty() || !is_distinct_subset(target, replicas) {
        return Err("the target of a reassignment must be a non-empty subset of the replicas");
    }
    let original_count = replicas.len().saturating_sub(added.len());
    let after_originals = replicas.iter().skip(original_count);
    if original_count == 0 || !added.keys().eq(after_originals) {
        return Err("the added replicas must follow the original ones");
    }
    Ok(())
}

/// Returns `true` if `nodes` lists only members of `superset`, and none of them twice.
fn is_distinct_subset(nodes: &[NodeId], superset: &[NodeId]) -> bool {
    let distinct: SortedSet<_> = nodes.iter().copied().collect();
    distinct.len() == nodes.len() && distinct.is_subset(&superset.iter().copied().collect())
}
