//! A replica's state as the leader. It applies the high watermarks and ISR changes that the `Replication` protocol
//! computes, answers the followers' fetches, and tells compaction how far the followers have come.
//!
//! `ClusterReplica` owns this state. The application can supply the protocol, so its output is checked first. Invalid
//! output is called a *violation*.
//!
//! # Terms
//!
//! - The *candidates* are the replicas that the controller may elect: the ISR, the eligible leader replicas (KIP-966),
//!   and former members of either that may have lost records. A replica that this leader has proposed for the ISR may
//!   have become a candidate already, so the *electable* followers include both kinds.
//! - A *pending removal* is a change that the controller makes only once the leader has *confirmed* that it is safe.
//!   The controller then either drops the replicas outside the ISR from the candidates, or deletes the old replicas of
//!   a reassignment.
//! - A leader is *stranded* while it hears from no controller, and has lost contact with a follower that could replace
//!   it. It may have been replaced without knowing, so it rejects whatever waits for a commit.
//! - A replica's *intact offset* is the offset below which it has synced all records. It is zero while the log is
//!   corrupt, or is being scrubbed for a reassignment.
//! - The *tombstone horizon* is the offset below which compaction may have removed tombstones and transaction markers.
//! - The *fully replicated offset* is the offset below which the replicas have synced all records, so that compaction
//!   may remove the tombstones there. [`Presence`] says which followers count.
//!
//! # Catching up
//!
//! A replica has *caught up in an epoch* once it has every record that was committed before that leader epoch. If the
//! controller has to compare logs to elect a leader, it ranks them by the latest epoch in which each has caught up.
//! That is usually the epoch of the log's last record. A replica that has caught up in a later epoch stores a
//! [`CatchUpPoint`] on disk, which holds that epoch and the offset that the log must reach.
//!
//! Suppose that the leader of epoch 2 appends one record, which is never committed. The leader of epoch 3 appends
//! nothing, but commits records of epoch 1 that the previous leader lacked. Its log ends in epoch 1, so without a
//! catch-up point for epoch 3, it would rank below the incomplete log that ends in epoch 2.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::assignment::Assignment;
use super::remote_replica::{Announcement, FetchState, RemoteReplica, SessionEntry, SessionLink};
use super::replicated_log::{PartitionFetch, PartitionResponse, ReplicatedLog, view};
use super::tail_cache::TailCache;
use super::tier::LeaderTier;
use super::tier_announcements::receive_fault;
use super::work_queue::WorkQueue;
use crate::clock::MonotonicTime;
use crate::cluster::replication::{Fetch, FetchDecision, FetchResponse, IsrChange, IsrOutcome, LeaderOutput};
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::{PendingRemoval, is_internal};
use crate::partition::{CatchUpPoint, LogState, Partition};
use crate::runtime::job_queue::{Job, JobQueue};
use crate::runtime::next_deadline::earlier;
use crate::storage::checkpoint::lacked_space;
use crate::types::{LeaderEpoch, NodeId, Offset, PartitionState};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::invariant::debug_invariant;
use crate::util::trace;

/// The pause between attempts to store the leader's epoch on a full disk.
const CATCH_UP_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which the high watermark may stay below the log end offset before that is logged.
const SLOW_COMMIT: Duration = Duration::from_secs(1);

/// The leader's state within one leader epoch.
#[derive(Debug, Default)]
pub(super) struct LeaderReplica {
    state: PartitionState,
    /// The replicas that the controller may elect.
    candidates: Vec<NodeId>,
    min_isr: u32,
    epoch_start_offset: Offset,
    /// The latest epoch in which this replica had caught up when it began to lead.
    caught_up_epoch: Option<LeaderEpoch>,
    /// Set while a lack of disk space, file descriptors or memory prevents storing `caught_up_epoch`. Nothing is
    /// committed meanwhile.
    catch_up_retry: Option<CatchUpRetry>,
    /// The latest high watermark passed to the partition, which publishes it once the records below it are durable.
    high_watermark: Offset,
    /// Every replica has synced the records below this offset, apart from any follower that is [`Presence::GivenUp`].
    /// Compaction keeps the tombstones and transaction markers at and after it.
    fully_replicated_offset: Offset,
    /// The tombstone horizon when this epoch began. Any follower may have received it from an earlier leader.
    horizon_at_epoch_start: Offset,
    followers: SortedMap<NodeId, RemoteReplica>,
    /// The members of all ISRs proposed in this partition epoch. The controller may have accepted any of those ISRs.
    proposed_members: SortedSet<NodeId>,
    /// The ISR change that waits to be sent to the controller.
    unsent_change: Option<IsrChange>,
    pending_removal: Option<PendingRemoval>,
    /// The followers outside the ISR that a reassignment adds, each with its throttle in bytes per second, if any.
    added_followers: SortedMap<NodeId, Option<NonZeroU64>>,
    /// The members of the ISR that remain once any running reassignment is complete.
    remaining_isr: Vec<NodeId>,
    /// The latest partition epoch whose pending removal this leader has confirmed.
    removal_confirmed_in: Option<u32>,
    /// The reason why the latest output of the replication protocol was rejected, if it was.
    violation: Option<&'static str>,
    /// The followers that may have replaced this leader. Empty unless it is stranded.
    pub(super) successors: Vec<NodeId>,
    pub(super) tail: TailCache,
    pending_commit: Option<PendingCommit>,
}

/// The oldest record that is not committed.
#[derive(Clone, Copy, Debug)]
struct PendingCommit {
    offset: Offset,
    /// `None` once the wait has been logged.
    log_at: Option<MonotonicTime>,
}

impl LeaderReplica {
    /// Starts the leader epoch of `assignment` in the partition. Blocks on the disk.
    pub(super) fn begin_epoch(partition: &Partition, assignment: &Assignment) -> Result<Self> {
        let epoch = assignment.state.leader_epoch;
        partition.replication().set_accepted_loss_epoch(assignment.accepted_loss_epoch);
        let start = partition.replication().become_leader(epoch)?;
        let log = partition.log_state();
        let caught_up_epoch = partition.replication().caught_up_epoch(&log, start);
        let has_uncommitted_records = log.high_watermark < start;
        // `accepted_loss_epoch` is the epoch of the latest unclean election, or of a loss that an operator
        // acknowledged.
        let predates_accepted_loss =
            assignment.accepted_loss_epoch.is_some_and(|loss_epoch| !has_caught_up_in(loss_epoch, caught_up_epoch));
        let changes_what_is_committed = has_uncommitted_records || predates_accepted_loss;
        // No election compares the log of the only replica with another.
        let is_only_replica = assignment.state.replicas.len() == 1;
        if is_only_replica || !changes_what_is_committed {
            return Ok(Self::new(partition, start, caught_up_epoch));
        }
        // This leader will either commit records of earlier epochs or continue after a data loss. Both change which
        // records count as committed, even if it never appends a record. Store a catch-up point, so that an election
        // prefers this log to an outdated copy of another replica.
        let mut leader = Self::new(partition, start, Some(epoch));
        match partition.replication().record_catch_up_as_leader(CatchUpPoint { epoch, offset: start }) {
            Ok(()) => {}
            Err(error) if lacked_space(&error) || error.is_shortage() => {
                leader.catch_up_retry = Some(CatchUpRetry { due_at: MonotonicTime::default(), job: None });
            }
            Err(error) => return Err(error),
        }
        Ok(leader)
    }

    /// Tries again to store the catch-up point that [`Self::begin_epoch`] could not store, if a retry is due.
    /// The retry stays due until its job has finished, so the replica keeps polling.
    pub(super) fn retry_catch_up(&mut self, log: &mut ReplicatedLog, writes: &Arc<JobQueue>, now: MonotonicTime) {
        let point = CatchUpPoint { epoch: self.epoch(), offset: self.epoch_start_offset };
        let Some(retry) = &mut self.catch_up_retry else { return };
        if now < retry.due_at {
            return;
        }
        let partition = log.partition.clone();
        let job = match retry.job.take() {
            Some(job) => job,
            None => writes.submit_or_run(move || partition.replication().record_catch_up_as_leader(point)),
        };
        match job.try_take() {
            None => retry.job = Some(job),
            Some(Ok(())) => self.catch_up_retry = None,
            // This state is about to be replaced.
            Some(Err(Error::NotLeader { .. })) => {}
            Some(Err(error)) => {
                log.writes.on_failure(&log.partition, /* bytes */ 0, &error, now);
                retry.due_at = now.after(CATCH_UP_RETRY_INTERVAL);
            }
        }
    }

    fn new(partition: &Partition, epoch_start_offset: Offset, caught_up_epoch: Option<LeaderEpoch>) -> Self {
        let horizon_at_epoch_start = partition.replication().tombstone_horizon();
        Self { min_isr: 1, epoch_start_offset, caught_up_epoch, horizon_at_epoch_start, ..Self::default() }
    }

    pub(super) const fn epoch(&self) -> LeaderEpoch {
        self.state.leader_epoch
    }

    pub(super) fn set_assignment(&mut self, assignment: &Assignment) {
        let state = &assignment.state;
        if state.partition_epoch != self.state.partition_epoch {
            self.proposed_members.clear();
        }
        self.followers.retain(|node, _| state.replicas.contains(node));
        for &node in state.replicas.iter().filter(|node| Some(**node) != state.leader) {
            self.followers.entry(node).or_default();
        }
        self.state = state.clone();
        self.candidates.clone_from(&assignment.candidates);
        self.min_isr = assignment.min_isr;
        self.pending_removal = assignment.pending_removal;
        self.added_followers.clear();
        if let Some(reassignment) = &assignment.reassignment {
            for &node in reassignment.added.keys().filter(|node| !state.isr.contains(node)) {
                self.added_followers.insert(node, reassignment.throttle);
            }
        }
        self.remaining_isr.clone_from(&state.isr);
        self.remaining_isr.retain(|node| assignment.target_replicas().contains(node));
        self.check_invariants();
    }

    fn check_invariants(&self) {
        let state = &self.state;
        debug_invariant!(
            state.isr.iter().chain(&self.candidates).all(|node| state.replicas.contains(node)),
            "the ISR and the candidates {:?} are replicas: {state:?}",
            self.candidates
        );
        debug_invariant!(
            state.leader.is_some_and(|leader| state.isr.contains(&leader)),
            "the leader is in the ISR: {state:?}"
        );
        debug_invariant!(
            state.replicas.iter().all(|node| self.followers.contains_key(node) != (state.leader == Some(*node))),
            "every replica is either the leader or a follower: {state:?}"
        );
    }

    /// Queues the confirmation of the pending removal, once that is safe. Confirms only once in each partition epoch.
    pub(super) fn confirm_removal(&mut self, log: &ReplicatedLog, confirmations: &WorkQueue) {
        let is_safe = match self.pending_removal {
            None => return,
            // The replicas that stop being candidates may be the only others that have the committed records, so those
            // must be durable here. An earlier leader may have committed any record below the start of this epoch.
            Some(PendingRemoval::Candidates) => {
                log.partition.flusher().state().durable_offset() >= self.high_watermark.max(self.epoch_start_offset)
            }
            // The replicas that remain must have intact copies before the old ones are deleted. The pending removal
            // began this epoch, in which they sync every record, so only the earlier records need a check.
            Some(PendingRemoval::Replicas) => {
                self.remaining_isr.iter().all(|node| self.intact_offset_of(*node, log) >= self.epoch_start_offset)
            }
        };
        if is_safe && self.removal_confirmed_in != Some(self.state.partition_epoch) {
            self.removal_confirmed_in = Some(self.state.partition_epoch);
            confirmations.push(log.id);
        }
    }

    /// Returns the intact offset of `node`, which is this replica or a follower. For a follower, it is the offset that
    /// the follower has last reported in this epoch.
    fn intact_offset_of(&self, node: NodeId, log: &ReplicatedLog) -> Offset {
        match self.followers.get(&node) {
            Some(follower) => follower.intact_offset,
            None => log.intact_offset(),
        }
    }

    pub(super) const fn removal_confirmed_in(&self) -> Option<u32> {
        self.removal_confirmed_in
    }

    /// Returns `false` until the catch-up point is stored, and while a replica outside the ISR awaits its removal from
    /// the candidates. That replica could still be elected, and would lack any record that was committed without it.
    fn may_commit(&self) -> bool {
        self.catch_up_retry.is_none() && self.pending_removal != Some(PendingRemoval::Candidates)
    }

    /// Returns the offset of a follower's latest valid fetch, or `None` if `node` is not a follower.
    pub(super) fn fetch_offset(&self, node: NodeId) -> Option<Offset> {
        self.followers.get(&node).map(|follower| follower.fetch_offset)
    }

    /// Returns the lowest local log start offset that an in-sync follower in a fetch session has reported, and that
    /// follower.
    pub(super) fn earliest_follower_start(&self) -> Option<(Offset, NodeId)> {
        let local_start = |node: &NodeId| {
            let entry = self.followers.get(node)?.entry.as_ref()?;
            Some((entry.fetch.position.log_start_offset, *node))
        };
        self.state.isr.iter().filter_map(local_start).min()
    }

    /// Returns the lowest log start offset in the ISR. `log_start` is the leader's.
    pub(super) fn low_watermark(&self, log_start: Offset) -> Offset {
        let mut lowest = log_start;
        for (node, follower) in &self.followers {
            if follower.log_start < lowest && (self.state.isr.contains(node) || self.proposed_members.contains(node)) {
                lowest = follower.log_start;
            }
        }
        lowest
    }

    pub(super) const fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns the point that a follower must have reached before it counts towards a commit or joins the ISR. Every
    /// replica that can be elected then ranks above each log that lacks committed records.
    ///
    /// The point has the epoch that ranks this leader's committed records. Once a record of this epoch is committed,
    /// that is this epoch. Until then, it is the epoch in which the leader had caught up when it began to lead.
    ///
    /// Suppose that epoch 7 begins at offset 100, and that the leader had caught up in epoch 5. The point is epoch 5 at
    /// offset 100 until the record at offset 100 is committed, and epoch 7 at offset 100 afterwards.
    fn required_catch_up(&self) -> Option<CatchUpPoint> {
        let has_committed_own_records = self.high_watermark > self.epoch_start_offset;
        let epoch = if has_committed_own_records { self.epoch() } else { self.caught_up_epoch? };
        Some(CatchUpPoint { epoch, offset: self.epoch_start_offset })
    }

    fn isr_size(&self) -> u32 {
        u32::try_from(self.state.isr.len()).unwrap_or(u32::MAX)
    }

    const fn is_stranded(&self) -> bool {
        !self.successors.is_empty()
    }

    pub(super) fn check_not_stranded(&self, partition: &Partition) -> Result<()> {
        if self.is_stranded() {
            return Err(Error::NotLeader { partition: partition.name().clone() });
        }
        Ok(())
    }

    pub(super) fn check_min_isr(&self, partition: &Partition) -> Result<()> {
        let in_sync = self.isr_size();
        let required = self.min_isr;
        if in_sync < required {
            return Err(Error::NotEnoughReplicas { partition: partition.name().clone(), in_sync, required });
        }
        Ok(())
    }

    /// Fails until the high watermark has reached the start of this epoch. Before that, it may be lower than one that
    /// the previous leader reported to clients (KIP-207).
    pub(super) fn check_offsets_available(&self, partition: &Partition) -> Result<()> {
        if partition.high_watermark() < self.epoch_start_offset {
            return Err(Error::Other(OtherError::OffsetNotAvailable { partition: partition.name().clone() }));
        }
        Ok(())
    }

    /// If the high watermark cannot advance, returns the error for the appends that are waiting to be committed.
    pub(super) fn commit_error(&self, partition: &Partition) -> Option<Error> {
        // `NotLeader` and `NotEnoughReplicas` would promise that nothing was written, so other errors replace them.
        if self.is_stranded() {
            return Some(Error::Other(OtherError::LeadershipLost { partition: partition.name().clone() }));
        }
        if let Err(Error::NotEnoughReplicas { partition, in_sync, required }) = self.check_min_isr(partition) {
            return Some(Error::NotEnoughReplicasAfterAppend { partition, in_sync, required });
        }
        self.violation.map(|reason| Error::Other(OtherError::ReplicationViolation { reason }))
    }

    pub(super) const fn has_violation(&self) -> bool {
        self.violation.is_some()
    }

    /// Returns the latest time at which every electable follower was still following this leader, so that none of them
    /// had replaced it. Returns `None` if one of them is not known to have followed it at all.
    pub(super) fn followed_by_all_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let mut earliest = now;
        for (_, follower) in self.electable_followers() {
            earliest = earliest.min(follower.followed_at()?);
        }
        Some(earliest)
    }

    /// Returns the electable followers that are not known to have followed this leader since `time`. A follower that
    /// was only proposed for the ISR is included only if all electable followers are lost.
    pub(super) fn followers_lost_since(&self, time: MonotonicTime) -> Vec<NodeId> {
        let is_lost = |follower: &RemoteReplica| follower.followed_at().is_none_or(|followed_at| followed_at < time);
        let lost = self.electable_followers().filter(|(_, follower)| is_lost(follower));
        let mut lost: Vec<_> = lost.map(|(node, _)| node).collect();
        let are_all_lost = lost.len() == self.electable_followers().count();
        if are_all_lost {
            // This leader may be the one that is cut off, and the controller may have accepted any proposed ISR.
            return lost;
        }
        // Commits may continue without a replica that was only proposed for the ISR.
        lost.retain(|node| self.candidates.contains(node));
        lost
    }

    /// A follower that is both a candidate and a proposed member appears twice.
    fn electable_followers(&self) -> impl Iterator<Item = (NodeId, &RemoteReplica)> {
        let electable = self.candidates.iter().chain(&self.proposed_members);
        electable.filter_map(|node| Some((*node, self.followers.get(node)?)))
    }

    /// Polls the protocol and wakes the sessions that have something to send. Returns the next time to poll.
    pub(super) fn poll(
        &mut self,
        log: &mut ReplicatedLog,
        isr_changes: &WorkQueue,
        now: MonotonicTime,
    ) -> Option<MonotonicTime> {
        let mut offsets = log.partition.log_state();
        if !self.may_commit() {
            // Keep the protocol from advancing its own high watermark.
            offsets.durable = offsets.high_watermark;
        }
        let output = log.replication.poll(&view(&offsets), now);
        let protocol_deadline = output.deadline;
        let rejected_change = self.apply_output(log, output, &mut offsets, isr_changes);
        self.update_fully_replicated_offset(&log.partition, offsets.high_watermark, now);
        self.wake_outdated_sessions(log, &offsets);
        if let Some(rejected) = rejected_change {
            // The outcome changes the protocol's state, so ask to be polled again at once.
            log.replication.on_isr_outcome(&rejected, IsrOutcome::Rejected, now);
            return Some(now);
        }
        let deadline = earlier(protocol_deadline, self.catch_up_retry.as_ref().map(|retry| retry.due_at));
        let log_at = self.log_slow_commit(&log.partition, &offsets, now);
        earlier(deadline, log_at)
    }

    /// Adopts the high watermark and queues the ISR change in the protocol's `output`, unless that is a violation.
    /// Updates the high watermark in `offsets`. Returns the ISR change, if any, that will never be sent to the
    /// controller: either an invalid one, or an earlier one that the new change replaces.
    fn apply_output(
        &mut self,
        log: &ReplicatedLog,
        output: LeaderOutput,
        offsets: &mut LogState,
        isr_changes: &WorkQueue,
    ) -> Option<IsrChange> {
        if let Some(violation) = self.find_violation(&output, offsets) {
            if self.violation.is_none() {
                trace::warn!(log.partition, error = &violation, "the replication protocol returned an invalid result");
            }
            self.violation = Some(violation);
            return output.isr_change;
        }
        self.violation = None;
        if self.may_commit() && output.high_watermark > self.high_watermark {
            self.high_watermark = output.high_watermark;
            log.partition.replication().update_high_watermark(output.high_watermark);
            offsets.high_watermark = log.partition.high_watermark();
        }
        let change = output.isr_change?;
        self.replace_isr_change(change, log.id, isr_changes)
    }

    /// Logs the replicas that a record has waited for, once per record. Returns the next time at which to call this.
    fn log_slow_commit(
        &mut self,
        partition: &Partition,
        offsets: &LogState,
        now: MonotonicTime,
    ) -> Option<MonotonicTime> {
        let offset = offsets.high_watermark;
        if offset >= offsets.log_end || self.followers.is_empty() {
            return None;
        }
        let pending = match self.pending_commit {
            Some(pending) if pending.offset == offset => pending,
            _ => PendingCommit { offset, log_at: Some(now.after(SLOW_COMMIT)) },
        };
        self.pending_commit = Some(pending);
        let log_at = pending.log_at?;
        if now < log_at {
            return Some(log_at);
        }
        self.pending_commit = Some(PendingCommit { offset, log_at: None });
        trace::debug!(
            partition,
            "offset {offset} of {} has waited {SLOW_COMMIT:?} for its commit; the replicas {:?} have not confirmed it, \
             and the ISR has {} members and needs {}",
            partition.name(),
            self.replicas_delaying_commit(offsets),
            self.isr_size(),
            self.min_isr
        );
        None
    }

    /// Returns the ids of the ISR's members on which the record at the high watermark is not known to be durable.
    fn replicas_delaying_commit(&self, offsets: &LogState) -> Vec<u32> {
        let durable_offset = |node: &NodeId| match self.followers.get(node) {
            Some(follower) => follower.entry.as_ref().map_or(Offset::ZERO, |entry| entry.fetch.position.durable_offset),
            None => offsets.durable,
        };
        let delaying = self.state.isr.iter().filter(|node| durable_offset(node) <= offsets.high_watermark);
        delaying.map(|node| node.0).collect()
    }

    /// Queues `change` for the controller. Returns the previous change if that was never sent, and so counts as
    /// rejected.
    fn replace_isr_change(&mut self, change: IsrChange, id: PartitionId, isr_changes: &WorkQueue) -> Option<IsrChange> {
        for &(node, _node_epoch) in &change.isr {
            self.proposed_members.insert(node);
        }
        isr_changes.push(id);
        self.unsent_change.replace(change)
    }

    /// Returns the reason why the protocol's `output` is invalid, if it is.
    fn find_violation(&self, output: &LeaderOutput, offsets: &LogState) -> Option<&'static str> {
        if output.high_watermark > offsets.log_end {
            return Some("the `Replication` implementation returned a high watermark beyond the log end offset");
        }
        let isr = &output.isr_change.as_ref()?.isr;
        let is_member = |node: &NodeId| isr.iter().any(|(member, _)| member == node);
        let omits_leader = self.state.leader.is_some_and(|leader| !is_member(&leader));
        let distinct_replicas = self.state.replicas.iter().filter(|node| is_member(node)).count();
        if omits_leader || distinct_replicas != isr.len() {
            return Some("the `Replication` implementation must propose the leader and distinct replicas as the ISR");
        }
        None
    }

    /// Tells compaction which tombstones it may remove, and how far it may raise the tombstone horizon.
    fn update_fully_replicated_offset(&mut self, partition: &Partition, high_watermark: Offset, now: MonotonicTime) {
        // Compaction may remove tombstones below the fully replicated offset, so only synced records count towards it.
        // A replica that loses an unsynced tombstone in a power failure must be able to fetch it again.
        let mut fully_replicated = high_watermark.min(partition.synced_offset());
        let mut horizon_limit = fully_replicated;
        for (&node, follower) in &self.followers {
            match self.presence(node, follower, partition, now) {
                Presence::Present => {
                    horizon_limit = horizon_limit.min(follower.intact_offset);
                    fully_replicated = fully_replicated.min(follower.intact_offset);
                }
                Presence::Absent => fully_replicated = fully_replicated.min(follower.intact_offset),
                Presence::GivenUp => {}
            }
        }
        self.fully_replicated_offset = fully_replicated;
        partition.replication().set_horizon_limit(horizon_limit);
        partition.replication().set_fully_replicated_offset(fully_replicated);
    }

    fn presence(&self, node: NodeId, follower: &RemoteReplica, partition: &Partition, now: MonotonicTime) -> Presence {
        if self.is_electable(node) || !follower.has_stopped_fetching(now) || !is_internal(&partition.name().topic) {
            return Presence::Present;
        }
        let received_horizon = follower.sent_horizon.max(self.horizon_at_epoch_start);
        if received_horizon < partition.replication().tombstone_horizon() {
            Presence::GivenUp
        } else {
            Presence::Absent
        }
    }

    fn is_electable(&self, node: NodeId) -> bool {
        self.candidates.contains(&node) || self.proposed_members.contains(&node)
    }

    /// Wakes the fetch sessions whose followers lack records or the latest offsets.
    fn wake_outdated_sessions(&self, log: &ReplicatedLog, offsets: &LogState) {
        let announcement = self.announcement(&log.partition, offsets);
        let required = self.required_catch_up();
        for entry in self.session_entries() {
            if !entry.needs_response(offsets.log_end, announcement) {
                continue;
            }
            // Records cannot wait. Neither can the catch-up point, because commits wait until the follower has stored
            // it.
            let must_catch_up = unreached_point(required, &entry.fetch).is_some();
            let is_urgent = entry.changes_position(offsets.log_end) || must_catch_up;
            let queue = if is_urgent { &entry.session.changed } else { &entry.session.offset_updates };
            queue.push(log.id);
        }
    }

    pub(super) const fn take_isr_change(&mut self) -> Option<IsrChange> {
        self.unsent_change.take()
    }

    /// Adds the partition to a follower's session, or updates its position there. The next poll wakes the session.
    pub(super) fn on_fetch(
        &mut self,
        log: &mut ReplicatedLog,
        session: &Arc<SessionLink>,
        fetch: PartitionFetch,
        now: MonotonicTime,
    ) -> Result<()> {
        let node = session.follower;
        let mut position = fetch.position;
        let must_catch_up = unreached_point(self.required_catch_up(), &fetch).is_some();
        if must_catch_up {
            // The follower must not count towards a commit yet, so treat none of its records as durable.
            position.durable_offset = Offset::ZERO;
        }
        let follower = self.followers.get_mut(&node).ok_or_else(|| {
            Error::invalid_request(format!("node {node} is not a follower of {}", log.partition.name()))
        })?;
        let input = Fetch { follower: node, node_epoch: session.node_epoch.0, position };
        let offsets = log.partition.log_state();
        let decision = if fetch.stays_out_of_isr {
            // Hide the fetch from the protocol, which would otherwise wait for this follower and add it to the ISR.
            view(&offsets).check_fetch(&position)
        } else {
            log.replication.on_fetch(&input, &view(&offsets), now)
        };
        if decision == FetchDecision::Serve {
            follower.intact_offset = fetch.intact_offset;
            follower.fetch_offset = position.offset;
        } else {
            follower.intact_offset = Offset::ZERO;
            follower.fetch_offset = Offset::ZERO;
        }
        follower.fetched_at = Some(now);
        follower.log_start = fetch.log_start;
        receive_fault(&log.partition, follower.tier_fault, fetch.tier_fault);
        follower.tier_fault = fetch.tier_fault;
        let state = FetchState::Open { decision, announced: None };
        follower.followed_at_before_entry = follower.followed_at();
        follower.entry = Some(SessionEntry { session: Arc::clone(session), fetch, state });
        Ok(())
    }

    /// Removes the partition from a follower's session.
    pub(super) fn forget(&mut self, follower: NodeId) {
        if let Some(follower) = self.followers.get_mut(&follower) {
            follower.followed_at_before_entry = follower.followed_at();
            follower.entry = None;
        }
    }

    /// Returns the response to the fetch of `follower`, if there is anything new to send. The response is complete if
    /// it needs no records, or if they are in memory.
    pub(super) fn respond(
        &mut self,
        log: &ReplicatedLog,
        follower: NodeId,
        limits: ResponseLimits,
        now: MonotonicTime,
    ) -> Option<Response> {
        let (fetch, mut response) = self.prepare_response(&log.partition, follower)?;
        let FetchResponse { decision, log_start_offset, log_end_offset, high_watermark } = response.summary;
        let offset = fetch.position.offset;
        let needs_records = decision == FetchDecision::Serve && offset != log_end_offset;
        // The follower may have to restart at the leader's log start offset, for which it needs the producer state
        // there.
        let needs_snapshot = decision == FetchDecision::OutOfRange && offset <= log_start_offset;
        let priority = self.priority(log, follower, limits.default_throttle, now);
        // Only a follower that has all committed records, and is not throttled, is served from memory.
        let is_at_tail = priority.throttle.is_none() && offset >= high_watermark;
        if needs_records && is_at_tail && limits.max_cached_bytes > 0 {
            let options = fetch.read_options(limits.max_cached_bytes);
            let cached = self.tail.read(offset..log_end_offset, options.isolation_level, options.max_bytes);
            response.records = cached.unwrap_or_default();
        }
        if needs_snapshot || (needs_records && response.records.is_empty()) {
            return Some(Response::NeedsRead { fetch, response, priority });
        }
        Some(Response::Complete(self.complete_response(&log.partition, follower, response)))
    }

    fn priority(
        &self,
        log: &ReplicatedLog,
        follower: NodeId,
        default_throttle: Option<NonZeroU64>,
        now: MonotonicTime,
    ) -> ReadPriority {
        if log.replication.waits_for(follower, now) {
            return ReadPriority { throttle: None, is_catching_up: false };
        }
        ReadPriority {
            throttle: self.added_followers.get(&follower).and_then(|throttle| throttle.or(default_throttle)),
            is_catching_up: self.fetch_offset(follower).is_none_or(|offset| offset < self.high_watermark),
        }
    }

    /// Returns the follower's fetch and a response without records, if there is anything new to send.
    fn prepare_response(
        &mut self,
        partition: &Partition,
        follower: NodeId,
    ) -> Option<(PartitionFetch, PartitionResponse)> {
        let offsets = partition.log_state();
        let announcement = self.announcement(partition, &offsets);
        let required = self.required_catch_up();
        let entry = self.followers.get_mut(&follower)?.entry.as_mut()?;
        if !entry.needs_response(offsets.log_end, announcement) {
            return None;
        }
        let FetchState::Open { decision, announced } = &mut entry.state else { return None };
        // Since the fetch arrived, the leader may have removed the records from its disk, because the object store has
        // them. It does not download them for a follower.
        if announcement.tier.is_some() && entry.fetch.position.offset < offsets.local_log_start {
            *decision = FetchDecision::OutOfRange;
        }
        let summary = FetchResponse {
            decision: *decision,
            log_start_offset: offsets.local_log_start,
            log_end_offset: offsets.log_end,
            high_watermark: offsets.high_watermark,
        };
        *announced = Some(announcement);
        let response = PartitionResponse {
            summary,
            fully_replicated_offset: self.fully_replicated_offset,
            required: unreached_point(required, &entry.fetch),
            tombstone_horizon: Offset::ZERO,
            records: Bytes::new(),
            producer_snapshot: None,
            tier: announcement.tier,
        };
        Some((entry.fetch, response))
    }

    /// Completes a response that has its records. If it changes the follower's position, the follower receives nothing
    /// more until it reports the new one.
    pub(super) fn complete_response(
        &mut self,
        partition: &Partition,
        follower: NodeId,
        mut response: PartitionResponse,
    ) -> PartitionResponse {
        // The horizon is the offset below which compaction may have removed tombstones. Read it after the records, so
        // that it covers every tombstone that is missing from them.
        response.tombstone_horizon = partition.replication().tombstone_horizon();
        let Some(follower) = self.followers.get_mut(&follower) else { return response };
        follower.sent_horizon = response.tombstone_horizon;
        if response.changes_position()
            && let Some(entry) = &mut follower.entry
        {
            entry.state = FetchState::Served;
        }
        response
    }

    /// Wakes the fetch sessions, so that they return an error to the followers if this replica no longer leads.
    pub(super) fn resign(self, id: PartitionId) {
        for entry in self.session_entries() {
            entry.session.changed.push(id);
        }
    }

    fn session_entries(&self) -> impl Iterator<Item = &SessionEntry> {
        self.followers.values().filter_map(|follower| follower.entry.as_ref())
    }

    fn announcement(&self, partition: &Partition, offsets: &LogState) -> Announcement {
        Announcement {
            log_start: offsets.log_start,
            high_watermark: offsets.high_watermark,
            fully_replicated: self.fully_replicated_offset,
            tier: LeaderTier::of(partition, offsets),
        }
    }
}

/// How far compaction waits for a follower.
///
/// Compaction keeps tombstones and transaction markers until every replica has synced them. An internal topic gains a
/// marker with each transaction, and is small enough to copy again, so it stops waiting for a follower that is away.
///
/// The leader gives compaction two offsets: a *horizon limit*, up to which it may raise the tombstone horizon, and the
/// fully replicated offset, below which it may remove tombstones. A follower that is away first stops holding back the
/// horizon limit. Only once the horizon has risen does it stop holding back the fully replicated offset. The order
/// matters, because a follower discards its log only when it receives a new, higher horizon beyond the end of that log.
///
/// Suppose that the horizon is 40, that a follower stops at offset 50, and that the other replicas have synced up to
/// 90. The follower becomes `Absent`, so compaction may raise the horizon to 90. Once it has, the follower is
/// `GivenUp`, and compaction may remove the markers below 90. When the follower returns, it receives the horizon 90 and
/// discards its log. It is `Present` from its first fetch, so the horizon stands still while it copies the log.
enum Presence {
    /// Holds back both the horizon limit and the fully replicated offset.
    Present,
    /// A follower of an internal topic that is not electable, and has stopped fetching. It holds back only the fully
    /// replicated offset, so its tombstones are still kept.
    Absent,
    /// An absent follower that has yet to receive the current tombstone horizon. It holds back neither offset.
    GivenUp,
}

/// Returns `true` if a replica has caught up in `epoch` or a later one. `latest` is the latest epoch in which it has
/// caught up, or `None` if it never has.
fn has_caught_up_in(epoch: LeaderEpoch, latest: Option<LeaderEpoch>) -> bool {
    latest.is_some_and(|latest| latest >= epoch)
}

/// Returns the `required` catch-up point, if there is one and the follower that sent `fetch` has yet to reach it.
fn unreached_point(required: Option<CatchUpPoint>, fetch: &PartitionFetch) -> Option<CatchUpPoint> {
    required.filter(|point| !has_caught_up_in(point.epoch, fetch.caught_up_epoch))
}

/// What a fetch session allows in the response for one partition.
#[derive(Clone, Copy)]
pub(crate) struct ResponseLimits {
    /// The room for records from the leader's memory.
    pub(crate) max_cached_bytes: usize,
    /// The limit in bytes per second for a reassignment that has no throttle of its own.
    pub(crate) default_throttle: Option<NonZeroU64>,
}

/// The response for one partition of a follower's fetch.
pub(crate) enum Response {
    Complete(PartitionResponse),
    /// A worker must read the records or the producer snapshot.
    NeedsRead {
        fetch: PartitionFetch,
        response: PartitionResponse,
        priority: ReadPriority,
    },
}

/// The limits on a read for a follower. There are none if commits wait for that follower.
#[derive(Clone, Copy)]
pub(crate) struct ReadPriority {
    /// The limit in bytes per second, if a reassignment adds the follower.
    pub(crate) throttle: Option<NonZeroU64>,
    /// Whether the follower lacks committed records.
    pub(crate) is_catching_up: bool,
}

/// The next attempt to store the leader's [`CatchUpPoint`].
#[derive(Debug)]
struct CatchUpRetry {
    due_at: MonotonicTime,
    /// Set once the attempt has started.
    job: Option<Job<Result<()>>>,
}
