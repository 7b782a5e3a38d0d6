//! A replica's state as a follower: reports its position, and applies the leader's responses to its log.
//!
//! A follower does not truncate below its high watermark. A leader that asks for this has lost committed records, and
//! the follower may have their last copy. The follower stops replicating instead, and reports the divergence. It
//! continues only after an unclean election or an operator's acknowledgement of the loss, and then saves the affected
//! segments as `.kept` files before it truncates.
//!
//! `ClusterReplica` owns this state. The *fetcher*, the task that fetches from the leader's node, calls
//! [`Follower::next_fetch`] and [`Follower::on_response`] through it.
//!
//! # Terms
//!
//! - A replica has *caught up in* a leader epoch once it has every record that was committed before that epoch. The
//!   latest such epoch is its *rank* when an election compares logs. If that epoch cannot be derived from the leader
//!   epochs of its records, the replica stores it in a [`CatchUpPoint`].
//! - A replica *stands aside* if its writes fail and the ISR is large enough without it. It keeps fetching, but asks to
//!   stay out of the ISR.
//! - The *tombstone horizon* is the offset below which compaction may have removed tombstones and transaction markers.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::replicated_log::{Divergence, PartitionFetch, PartitionResponse, ReplicatedLog, keep_records, view};
use super::work_queue::{PartitionId, WorkQueue};
#[cfg(feature = "tiering")]
use super::{
    tier::{LeaderTier, announced_fault},
    tier_follower::{Restart, TierFollower, endangers_last_copy},
};
use crate::clock::MonotonicTime;
use crate::cluster::replication::{FetchDecision, FetchPosition, FollowerAction};
use crate::error::{ClusterError, Error, RequestError, Result};
use crate::log::leader::is_leader_starting;
use crate::log::runtime::backoff::Backoff;
use crate::partition::{CatchUpPoint, LogState, Partition, TruncateMode};
#[cfg(feature = "tiering")]
use crate::tiering::bucket::RestartPoint;
use crate::types::{LeaderEpoch, Offset};
use crate::util::{mutants, trace};

/// The maximum number of bytes to fetch per partition and request. Kafka: `replica.fetch.max.bytes`.
const MAX_FETCH_BYTES: u32 = 1 << 20;
const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// The time for which a follower serves consumers while its high watermark is stuck below its log end offset.
const MAX_HIGH_WATERMARK_DELAY: Duration = Duration::from_secs(1);
/// The longest pause in fetching after a follower has requested a restart point from the object store.
#[cfg(feature = "tiering")]
const MAX_RESTART_PAUSE: Duration = Duration::from_secs(2);

/// A follower's state within one leader epoch.
#[derive(Debug)]
pub(super) struct Follower {
    epoch: LeaderEpoch,
    /// The queue of the task that fetches from the leader.
    fetcher: Arc<WorkQueue>,
    /// The position sent in the latest fetch. `None` forces another fetch even if the position is unchanged.
    reported: Option<FetchPosition>,
    reported_synced_offset: Offset,
    /// Whether the latest fetch asked the leader to keep this replica out of the ISR.
    reported_standing_aside: bool,
    reported_tier_fault: Option<Offset>,
    /// Whether the leader's high watermark may wait for this replica, because it has fetched without standing aside.
    may_be_awaited: bool,
    /// The log start offset to adopt as soon as the local high watermark allows it.
    target_log_start: Offset,
    /// The time of the next attempt to advance the log start offset. Set only if the previous attempt was blocked by a
    /// *retention pin*, which a reader holds to protect records from deletion.
    recheck_pins_at: Option<MonotonicTime>,
    refusal: Refusal,
    retry_at: Option<MonotonicTime>,
    backoff: Duration,
    election_backoff: Backoff,
    has_logged_error: bool,
    /// Set while the high watermark is below the log end offset.
    awaiting_commit: Option<AwaitingCommit>,
    #[cfg(feature = "tiering")]
    tier: Box<TierFollower>,
}

/// A high watermark below the log end offset, and the time since which it has not changed.
#[derive(Clone, Copy, Debug)]
struct AwaitingCommit {
    high_watermark: Offset,
    since: MonotonicTime,
}

/// Whether a follower has refused to truncate committed records in its epoch.
#[derive(Debug)]
enum Refusal {
    None,
    Unreported(Divergence),
    Reported,
}

/// When to fetch again after a response.
enum NextFetch {
    Immediately,
    /// The follower has made no progress, so an immediate fetch would only get the same response.
    AfterBackoff,
}

impl Follower {
    pub(super) fn new(epoch: LeaderEpoch, fetcher: Arc<WorkQueue>) -> Self {
        Self {
            epoch,
            fetcher,
            reported: None,
            reported_synced_offset: Offset::ZERO,
            reported_standing_aside: false,
            reported_tier_fault: None,
            may_be_awaited: false,
            target_log_start: Offset::ZERO,
            recheck_pins_at: None,
            refusal: Refusal::None,
            retry_at: None,
            backoff: MIN_BACKOFF,
            election_backoff: Backoff::after_election(),
            has_logged_error: false,
            awaiting_commit: None,
            #[cfg(feature = "tiering")]
            tier: Box::default(),
        }
    }

    pub(super) const fn epoch(&self) -> LeaderEpoch {
        self.epoch
    }

    pub(super) const fn may_be_awaited(&self) -> bool {
        self.may_be_awaited
    }

    /// Returns `true` if the high watermark has been stuck below the log end offset for too long, which suggests that
    /// the leader's updates are not arriving. The ISR does not reveal this, because such a follower may have every
    /// record and so stay in sync.
    pub(super) fn is_stalled(&self, now: MonotonicTime) -> bool {
        self.awaiting_commit.is_some_and(|awaiting| now.since(awaiting.since) > MAX_HIGH_WATERMARK_DELAY)
    }

    pub(super) const fn has_unreported_divergence(&self) -> bool {
        matches!(self.refusal, Refusal::Unreported(_))
    }

    pub(super) fn take_divergence(&mut self) -> Option<Divergence> {
        let Refusal::Unreported(divergence) = &self.refusal else { return None };
        let divergence = divergence.clone();
        self.refusal = Refusal::Reported;
        Some(divergence)
    }

    /// Wakes the fetcher if the leader needs a new position. Returns the next time to poll.
    pub(super) fn poll(&mut self, log: &ReplicatedLog, now: MonotonicTime) -> Option<MonotonicTime> {
        if self.retry_at.is_some_and(|time| time <= now) {
            self.retry_at = None;
        }
        if self.recheck_pins_at.is_some_and(|time| time <= now) {
            self.recheck_pins_at = None;
        }
        let offsets = log.partition.log_state();
        self.track_high_watermark(&offsets, now);
        #[cfg(feature = "tiering")]
        self.tier.follow_tiered_offset(&log.partition, &offsets);
        let has_changed = self.reported != Some(view(&offsets).fetch_position())
            || self.reported_synced_offset != log.intact_offset()
            || self.reported_standing_aside != log.writes.stands_aside()
            || self.reported_tier_fault != announced_fault(&log.partition)
            || self.can_advance_log_start(&offsets);
        if has_changed && self.retry_at.is_none() {
            self.fetcher.push(log.id);
        }
        self.retry_at.or(self.recheck_pins_at)
    }

    /// Updates the state on which [`Self::is_stalled`] is based.
    fn track_high_watermark(&mut self, offsets: &LogState, now: MonotonicTime) {
        let high_watermark = offsets.high_watermark;
        if high_watermark >= offsets.log_end {
            self.awaiting_commit = None;
            return;
        }
        let is_unchanged = self.awaiting_commit.is_some_and(|awaiting| awaiting.high_watermark == high_watermark);
        if !is_unchanged {
            self.awaiting_commit = Some(AwaitingCommit { high_watermark, since: now });
        }
    }

    /// Returns the fetch that `fetcher` should send, or `None` if the partition must not be in its session.
    pub(super) fn next_fetch(
        &mut self,
        log: &mut ReplicatedLog,
        fetcher: &Arc<WorkQueue>,
        now: MonotonicTime,
    ) -> Option<PartitionFetch> {
        #[cfg(feature = "tiering")]
        self.resume_after_download();
        if self.retry_at.is_some() || !Arc::ptr_eq(&self.fetcher, fetcher) {
            return None;
        }
        let position = match self.prepare_position(log, now) {
            Ok(position) => position,
            Err(error) => {
                self.on_local_error(log, /* bytes */ 0, &error, now);
                return None;
            }
        };
        let synced_offset = log.intact_offset();
        self.reported_synced_offset = synced_offset;
        let offsets = log.partition.log_state();
        let caught_up_epoch = log.partition.caught_up_epoch(&offsets, position.durable_offset);
        let stays_out_of_isr = log.writes.stands_aside();
        self.reported_standing_aside = stays_out_of_isr;
        if !stays_out_of_isr {
            self.may_be_awaited = true;
        }
        self.reported_tier_fault = announced_fault(&log.partition);
        Some(PartitionFetch {
            leader_epoch: self.epoch,
            position,
            log_start: offsets.log_start,
            synced_offset,
            caught_up_epoch,
            max_bytes: MAX_FETCH_BYTES,
            stays_out_of_isr,
            tier_fault: self.reported_tier_fault,
        })
    }

    /// Returns the position to fetch from. Before that, advances the log start offset if possible, and truncates the
    /// log if the replication protocol asks for an earlier position.
    fn prepare_position(&mut self, log: &mut ReplicatedLog, now: MonotonicTime) -> Result<FetchPosition> {
        if self.can_advance_log_start(&log.partition.log_state()) {
            log.partition.follow_log_start_offset(self.target_log_start)?;
            let is_blocked_by_pin = self.can_advance_log_start(&log.partition.log_state());
            self.recheck_pins_at = if is_blocked_by_pin { Some(now.after(MAX_BACKOFF)) } else { None };
        }
        let mut offsets = log.partition.log_state();
        let mut position = log.replication.fetch_position(&view(&offsets));
        if position.offset < offsets.log_end {
            self.truncate(log, position.offset)?;
            offsets = log.partition.log_state();
            position = log.replication.fetch_position(&view(&offsets));
        }
        if position.offset != offsets.log_end || position.durable_offset > offsets.durable {
            return Err(Error::Cluster(ClusterError::ReplicationViolation {
                reason: "the `Replication` implementation returned a fetch position that does not match the log",
            }));
        }
        log.partition.request_flush();
        self.reported = Some(view(&offsets).fetch_position());
        Ok(position)
    }

    /// Stores the tombstone horizon, the records and the catch-up point of a response.
    fn store(&mut self, log: &ReplicatedLog, response: &PartitionResponse) -> Result<()> {
        let partition = &log.partition;
        let was_log_discarded = adopt_tombstone_horizon(partition, response.tombstone_horizon)?;
        if was_log_discarded {
            return Ok(());
        }
        if !response.records.is_empty() {
            match partition.append_from_leader(&response.records, self.epoch) {
                Ok(_) => {}
                // Recovery cannot count the records in an unreadable tail, so the log can end inside a batch.
                Err(Error::LogEndOffsetMismatch { expected, .. }) if partition.is_unreadable_from(expected) => {
                    return remove_unreadable_tail(partition, expected);
                }
                Err(error) => return Err(error),
            }
        }
        // `required` is the point that this follower must reach to have caught up. The leader repeats it in each
        // response until the follower has reached it.
        let Some(point) = response.required else { return Ok(()) };
        let offsets = partition.log_state();
        if offsets.durable < point.offset || log.writes.stands_aside() {
            return Ok(());
        }
        if partition.caught_up_epoch(&offsets, offsets.durable) < Some(point.epoch) {
            partition.record_catch_up(point)?;
            self.reported = None;
        }
        Ok(())
    }

    /// Removes the records at and after `offset`, which the leader lacks. Returns `false` if the follower must keep
    /// them, because they are committed.
    fn truncate(&mut self, log: &ReplicatedLog, offset: Offset) -> Result<bool> {
        let may_remove = self.prepare_removal(log, offset)?;
        if !may_remove {
            return Ok(false);
        }
        let offsets = log.partition.log_state();
        let rank = log.partition.caught_up_epoch(&offsets, offsets.log_end);
        let removes_all_epochs = offset <= offsets.local_log_start;
        if removes_all_epochs || log.partition.caught_up_epoch(&offsets, offset) < rank {
            keep_rank(&log.partition, offset)?;
        }
        // A truncation below the local log moves the log start offset, which must not pass the uploaded records.
        let offset = if offset < offsets.local_log_start { offset.min(offsets.log_start) } else { offset };
        log.partition.truncate_whole_batches(offset, TruncateMode::Force)?;
        Ok(true)
    }

    /// Continues with an empty log at `offset`. Returns `false` if the follower must keep records from there on.
    fn restart(&mut self, log: &ReplicatedLog, offset: Offset) -> Result<bool> {
        let may_remove = self.prepare_removal(log, offset)?;
        if !may_remove {
            return Ok(false);
        }
        keep_rank(&log.partition, offset)?;
        log.partition.restart_at_leader_start(offset)?;
        Ok(true)
    }

    /// Returns `true` if the records at and after `offset` may be removed. Saves them first if they may be committed.
    fn prepare_removal(&mut self, log: &ReplicatedLog, offset: Offset) -> Result<bool> {
        let partition = &log.partition;
        let offsets = partition.log_state();
        if offset >= offsets.log_end {
            return Ok(true);
        }
        let caught_up_epoch = partition.caught_up_epoch(&offsets, offsets.log_end);
        // An unclean election or an operator may have accepted a loss since this replica last caught up.
        let is_loss_accepted = caught_up_epoch < log.accepted_loss_epoch;
        if is_loss_accepted {
            // Records above the high watermark are kept too, because they may have been committed elsewhere.
            keep_records(partition, offset, self.epoch)?;
        } else if offset < offsets.high_watermark {
            mutants::inject!(CLUSTER_TRUNCATES_COMMITTED, return Ok(true));
            self.refuse_truncation(partition, offset..offsets.high_watermark);
            return Ok(false);
        }
        Ok(true)
    }

    fn refuse_truncation(&mut self, partition: &Partition, offsets: Range<Offset>) {
        if !matches!(self.refusal, Refusal::None) {
            return;
        }
        trace::error(partition.path(), || {
            format!(
                "stopping this replica, because the leader of epoch {} lacks the committed offsets {offsets:?}; this \
                 may be their last copy, so elect this replica or acknowledge the loss",
                self.epoch
            )
        });
        self.refusal = Refusal::Unreported(Divergence { leader_epoch: self.epoch, offsets });
    }

    fn can_advance_log_start(&self, offsets: &LogState) -> bool {
        self.recheck_pins_at.is_none() && self.target_log_start.min(offsets.high_watermark) > offsets.log_start
    }

    /// Applies the response to `fetch`, unless the epoch or the log has changed since.
    pub(super) fn on_response(
        &mut self,
        log: &mut ReplicatedLog,
        fetch: &PartitionFetch,
        response: Result<PartitionResponse>,
        now: MonotonicTime,
    ) {
        if fetch.leader_epoch != self.epoch || fetch.position.offset != log.partition.log_end_offset() {
            return;
        }
        match response {
            Ok(response) => match self.apply(log, &response) {
                Ok(NextFetch::Immediately) => {
                    self.backoff = MIN_BACKOFF;
                    self.has_logged_error = false;
                    log.writes.on_append(response.records.len() as u64);
                }
                Ok(NextFetch::AfterBackoff) => self.back_off(log.id, now),
                Err(error) => self.on_local_error(log, response.records.len() as u64, &error, now),
            },
            Err(error) => self.on_error(log, &error, now),
        }
        // Queue the new position now, so that it is part of the very next request.
        self.poll(log, now);
    }

    /// Takes the action that the replication protocol chooses for a response. The application can supply the protocol,
    /// so the match guards check that the action agrees with the response.
    fn apply(&mut self, log: &mut ReplicatedLog, response: &PartitionResponse) -> Result<NextFetch> {
        let summary = &response.summary;
        let before = log.partition.log_state();
        let action = log.replication.on_fetch_response(summary, &view(&before));
        #[cfg(feature = "tiering")]
        if let Some(next) = self.apply_tiered(log, response, action)? {
            return Ok(next);
        }
        let partition = &log.partition;
        match action {
            FollowerAction::Append { high_watermark, log_start_offset }
                if summary.decision == FetchDecision::Serve
                    && high_watermark <= summary.high_watermark
                    && log_start_offset <= summary.log_start_offset =>
            {
                let stored = self.store(log, response);
                // Update the offsets even if a write failed. A follower with a full disk frees space by advancing
                // its log start offset.
                partition.update_high_watermark(high_watermark);
                partition.set_fully_replicated_offset(response.fully_replicated_offset);
                self.target_log_start = log_start_offset;
                #[cfg(feature = "tiering")]
                self.follow_tier(response.tier);
                stored?;
            }
            FollowerAction::Truncate { offset } => {
                let is_truncated = self.truncate(log, offset)?;
                if !is_truncated {
                    return Ok(NextFetch::AfterBackoff);
                }
                log.record_truncation(&before, partition.log_end_offset(), self.epoch);
            }
            FollowerAction::Restart { offset } if offset <= summary.log_end_offset => {
                let is_restarted = self.restart(log, offset)?;
                if !is_restarted {
                    return Ok(NextFetch::AfterBackoff);
                }
                partition.raise_tombstone_horizon(response.tombstone_horizon)?;
                log.record_truncation(&before, partition.log_end_offset(), self.epoch);
            }
            FollowerAction::Retry => return Ok(NextFetch::AfterBackoff),
            FollowerAction::Append { .. } | FollowerAction::Restart { .. } => {
                return Err(Error::Cluster(ClusterError::ReplicationViolation {
                    reason: "the `Replication` implementation returned an action that contradicts the leader's \
                             response",
                }));
            }
        }
        if !response.changes_position() {
            return Ok(NextFetch::Immediately);
        }
        let after = log.partition.log_state();
        let has_moved = view(&after).fetch_position() != view(&before).fetch_position();
        if has_moved { Ok(NextFetch::Immediately) } else { Ok(NextFetch::AfterBackoff) }
    }

    /// Handles an error of this replica, rather than of the leader. `bytes` is the size of the records to append.
    fn on_local_error(&mut self, log: &mut ReplicatedLog, bytes: u64, error: &Error, now: MonotonicTime) {
        if matches!(error, Error::Io { .. }) {
            log.writes.on_failure(log.partition.path(), bytes, error, now);
            self.back_off(log.id, now);
        } else {
            self.on_error(log, error, now);
        }
    }

    fn on_error(&mut self, log: &ReplicatedLog, error: &Error, now: MonotonicTime) {
        if is_leader_starting(error) {
            self.backoff = self.election_backoff.next_delay();
        }
        let needs_attention = matches!(error, Error::Io { .. } | Error::Request(RequestError::OffsetPinned { .. }));
        let is_routine = error.is_transient() && !needs_attention;
        if !is_routine && !self.has_logged_error {
            self.has_logged_error = true;
            trace::warn(log.partition.path(), || format!("failed to replicate from the leader, retrying: {error}"));
        }
        self.back_off(log.id, now);
    }

    /// Takes the partition out of the fetch session for a while.
    pub(super) fn back_off(&mut self, id: PartitionId, now: MonotonicTime) {
        self.retry_at = Some(now.after(self.backoff));
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        self.reported = None;
        self.fetcher.push(id);
    }

    /// Queues the partition for the fetcher, which then removes it from the fetch session. Otherwise, the old leader
    /// would treat the next fetch as proof that it still leads the partition.
    pub(super) fn resign(self, id: PartitionId) {
        self.fetcher.push(id);
    }
}

#[cfg(feature = "tiering")]
impl Follower {
    /// Records the offsets of a leader whose log this one matches.
    fn follow_tier(&mut self, leader: Option<LeaderTier>) {
        self.tier.set_matching_leader(leader);
        if let Some(leader) = leader {
            self.target_log_start = self.target_log_start.min(leader.log_start);
        }
    }

    fn resume_after_download(&mut self) {
        let has_finished = self.tier.poll_download();
        if has_finished {
            self.retry_at = None;
        }
    }

    /// Replaces an action that ignores the tier, because the replication protocol sees only the local logs. Returns
    /// `None` if the action applies as it is.
    fn apply_tiered(
        &mut self,
        log: &mut ReplicatedLog,
        response: &PartitionResponse,
        action: FollowerAction,
    ) -> Result<Option<NextFetch>> {
        self.tier.set_matching_leader(None);
        let Some(leader) = response.tier else {
            self.tier.cancel_restart();
            return Ok(None);
        };
        let summary = &response.summary;
        self.tier.follow_evidence(&log.partition, leader);
        let is_required = match action {
            FollowerAction::Restart { .. } if endangers_last_copy(&log.partition, leader, summary.log_start_offset) => {
                return Ok(Some(NextFetch::AfterBackoff));
            }
            // An ordinary restart would move the log start offset, and delete history if this replica were elected.
            FollowerAction::Restart { offset } if leader.log_start < offset && offset <= summary.log_end_offset => {
                let has_evicted = leader.log_start < summary.log_start_offset;
                if offset < log.partition.log_end_offset() || !has_evicted {
                    let is_empty = self.start_over(log, offset, leader.log_start)?;
                    if is_empty {
                        log.partition.raise_tombstone_horizon(response.tombstone_horizon)?;
                    }
                    return Ok(Some(NextFetch::AfterBackoff));
                }
                true
            }
            FollowerAction::Append { .. } if self.tier.prefers_restart(log, leader) => false,
            _ => {
                self.tier.cancel_restart();
                return Ok(None);
            }
        };
        match self.tier.prepare_restart(log, &self.fetcher, self.epoch, leader, summary)? {
            Restart::Requested => self.backoff = MAX_RESTART_PAUSE,
            Restart::NotReady if is_required => {}
            Restart::NotReady => return Ok(None),
            Restart::Ready(point) => {
                let is_restarted = self.restart_from_tier(log, &point)?;
                if is_restarted {
                    log.partition.raise_tombstone_horizon(response.tombstone_horizon)?;
                    self.target_log_start = leader.log_start;
                    self.reported = None;
                    return Ok(Some(NextFetch::Immediately));
                }
            }
        }
        Ok(Some(NextFetch::AfterBackoff))
    }

    /// Continues with an empty log at the leader's `log_start`. Returns `false` if the follower must keep the records
    /// from `matching_end` on.
    fn start_over(&mut self, log: &mut ReplicatedLog, matching_end: Offset, log_start: Offset) -> Result<bool> {
        let before = log.partition.log_state();
        let may_remove = self.prepare_removal(log, matching_end)?;
        if !may_remove {
            return Ok(false);
        }
        keep_rank(&log.partition, matching_end)?;
        log.partition.restart_at_leader_start(log_start)?;
        log.record_truncation(&before, matching_end, self.epoch);
        Ok(true)
    }

    /// Continues at the end of the manifest. Returns `false` if the follower must keep records that differ from it.
    fn restart_from_tier(&mut self, log: &mut ReplicatedLog, point: &RestartPoint) -> Result<bool> {
        let before = log.partition.log_state();
        let matching_end = before.matching_end(&point.manifest);
        let may_remove = self.prepare_removal(log, matching_end)?;
        if !may_remove {
            return Ok(false);
        }
        keep_rank(&log.partition, matching_end)?;
        log.partition.restart_from_tier(point)?;
        log.record_truncation(&before, matching_end, self.epoch);
        Ok(true)
    }
}

#[cfg(not(feature = "tiering"))]
const fn announced_fault(_partition: &Partition) -> Option<Offset> {
    None
}

/// Stores the epoch in which the replica has caught up, before the records from `offset` on are removed. A leader never
/// makes a follower remove records that are needed to be caught up, so the shorter log keeps the same rank in an
/// election.
fn keep_rank(partition: &Partition, offset: Offset) -> Result<()> {
    let offsets = partition.log_state();
    let Some(epoch) = partition.caught_up_epoch(&offsets, offsets.log_end) else { return Ok(()) };
    partition.record_catch_up(CatchUpPoint { epoch, offset: offset.min(offsets.log_end) })
}

/// Removes the offsets from `start` on, so that they are fetched again. A compacted log is discarded, because the
/// leader may have removed tombstones among them.
fn remove_unreadable_tail(partition: &Partition, start: Offset) -> Result<()> {
    if partition.config().cleanup_policy.compacts() {
        partition.discard_log()
    } else {
        partition.truncate_at_corruption(start)
    }
}

/// Adopts the leader's tombstone horizon. Returns `true` if the log had to be discarded, so that it is copied again.
///
/// The leader raises the horizon only to an offset up to which every replica has synced its log. A log that ends
/// earlier has therefore lost data, for example because it was restored from an old copy. It cannot be kept, because it
/// may have records whose tombstones or transaction markers the leader no longer has.
fn adopt_tombstone_horizon(partition: &Partition, horizon: Offset) -> Result<bool> {
    if horizon <= partition.tombstone_horizon() {
        return Ok(false);
    }
    let end = partition.log_end_offset();
    let must_discard = Offset::ZERO < end && end < horizon;
    if must_discard {
        trace::warn(partition.path(), || {
            format!("copying the log again, because the leader may have removed tombstones at offsets {end}..{horizon}")
        });
        partition.discard_log()?;
    }
    partition.raise_tombstone_horizon(horizon)?;
    Ok(must_discard)
}
