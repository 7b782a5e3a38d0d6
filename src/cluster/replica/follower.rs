//! A replica's state as a follower: reports its position, and applies the leader's responses to its log.
//!
//! `ClusterReplica` owns this state. The *fetcher*, the task that fetches from the leader's node, calls
//! [`Follower::next_fetch`] and [`Follower::on_response`] through it.
//!
//! The replica's lock guards this state, and is never held while the follower waits for the disk. A change to the log
//! is therefore queued first. A worker then borrows the [`FollowerWriter`] with [`Follower::begin_write`], and returns
//! it with [`Follower::end_write`]. The follower reports no position in between, so it holds at most one response.
//!
//! # Terms
//!
//! - A replica has *caught up in an epoch* once it has every record that was committed before that leader epoch. An
//!   election that compares logs ranks them by the latest such epoch. If the leader epochs of the records do not show
//!   it, the replica stores it in a `CatchUpPoint`.
//! - The *intact offset* is the offset below which the replica has synced all records. It is zero while the log is
//!   corrupt, or is being scrubbed for a reassignment.
//! - A *restart point* is the state that a follower of a tiered partition downloads in order to skip the uploaded
//!   records.
//! - The *tombstone horizon* is the offset below which compaction may have removed tombstones and transaction markers.

use std::sync::Arc;
use std::time::Duration;

use super::follower_writer::{Change, FollowerWriter, NextFetch, POSITION_VIOLATION, Write};
use super::replicated_log::{Divergence, PartitionFetch, PartitionResponse, ReplicatedLog, view};
use super::tier_announcements::announced_fault;
use super::work_queue::WorkQueue;
use crate::clock::MonotonicTime;
use crate::cluster::replication::FetchPosition;
use crate::directory::leader::is_leader_starting;
use crate::error::{Error, Result};
use crate::ids::PartitionId;
use crate::partition::LogState;
use crate::runtime::job_queue::Job;
use crate::types::{Fault, LeaderEpoch, Offset};
use crate::util::backoff::Backoff;
use crate::util::trace;

/// The maximum number of bytes to fetch per partition and request. Kafka: `replica.fetch.max.bytes`.
const MAX_FETCH_BYTES: u32 = 4 << 20;
const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// The time for which a follower serves consumers while its high watermark is stuck below its log end offset.
const MAX_HIGH_WATERMARK_DELAY: Duration = Duration::from_secs(1);
/// The longest pause in fetching after a follower has requested a restart point from the object store.
const MAX_RESTART_PAUSE: Duration = Duration::from_secs(2);

/// A follower's state within one leader epoch.
#[derive(Debug)]
pub(super) struct Follower {
    epoch: LeaderEpoch,
    /// The queue of the task that fetches from the leader.
    fetcher: Arc<WorkQueue>,
    /// What the latest fetch has told the leader. The follower fetches again as soon as that is out of date. `None`
    /// forces another fetch even if nothing has changed.
    reported: Option<Report>,
    /// Whether the leader's high watermark may wait for this replica, because it has offered to be in the ISR.
    may_be_awaited: bool,
    /// The log start offset to adopt as soon as the local high watermark allows it.
    target_log_start: Offset,
    /// The time of the next attempt to advance the log start offset. Set only if the previous attempt was blocked by a
    /// *retention pin*, which a reader holds to protect records from deletion.
    recheck_pins_at: Option<MonotonicTime>,
    /// The job that advances the log start offset. It runs beside the appends, because it needs several syncs.
    deletion: Option<Job<()>>,
    /// The change that waits for a worker.
    queued: Option<QueuedChange>,
    /// `None` while a worker changes the log.
    writer: Option<Box<FollowerWriter>>,
    /// The partition stays out of the fetch session until this time. The follower pauses to back off after an error or
    /// a response without progress, and to wait for a restart point. The end of that download ends the pause early.
    paused_until: Option<MonotonicTime>,
    backoff: Backoff,
    /// Supplies the delays instead of `backoff` while the leader has yet to learn of its own election.
    election_backoff: Backoff,
    has_logged_error: bool,
    /// Set while the high watermark is below the log end offset, or records are being written.
    awaiting_commit: Option<AwaitingCommit>,
}

/// What the latest fetch has told the leader.
#[derive(Clone, Copy, Debug)]
struct Report {
    /// The log's own position at that time. The replication protocol derives the position that is sent from it, and
    /// may send a different one. [`Self::is_current`] compares this one with the log.
    log_position: FetchPosition,
    intact_offset: Offset,
    /// Whether the follower has asked the leader not to wait for it, because its writes fail or its disk is slow.
    stays_out_of_isr: bool,
    /// The missing or invalid object, if any, that the follower has seen in the object store.
    tier_fault: Option<Fault>,
}

impl Report {
    fn is_current(&self, log: &ReplicatedLog, offsets: &LogState) -> bool {
        self.log_position == view(offsets).fetch_position()
            && self.intact_offset == log.intact_offset()
            && self.stays_out_of_isr == log.writes.stays_out_of_isr()
            && self.tier_fault == announced_fault(&log.partition)
    }
}

#[derive(Debug)]
enum QueuedChange {
    /// Applies the response to a fetch from `offset`.
    Response { offset: Offset, response: PartitionResponse },
    /// Truncates the log, because the replication protocol wants to fetch from an earlier offset.
    Rewind(Offset),
}

pub(super) enum FetchPlan {
    Fetch(PartitionFetch),
    /// The partition must not be in the fetch session.
    Forget,
    /// A truncation was queued, which a worker must perform first.
    Truncate,
}

/// A change was queued, so the caller must have a worker perform it.
pub(super) struct NeedsWorker;

/// A high watermark below the log end offset, and the time since which it has not changed.
#[derive(Clone, Copy, Debug)]
struct AwaitingCommit {
    high_watermark: Offset,
    since: MonotonicTime,
}

impl Follower {
    pub(super) fn new(epoch: LeaderEpoch, fetcher: Arc<WorkQueue>) -> Self {
        Self {
            epoch,
            writer: Some(Box::new(FollowerWriter::new(epoch, Arc::clone(&fetcher)))),
            fetcher,
            reported: None,
            may_be_awaited: false,
            target_log_start: Offset::ZERO,
            recheck_pins_at: None,
            deletion: None,
            queued: None,
            paused_until: None,
            backoff: Backoff::between(MIN_BACKOFF, MAX_BACKOFF),
            election_backoff: Backoff::after_election(),
            has_logged_error: false,
            awaiting_commit: None,
        }
    }

    /// Takes over the unfinished copy of `previous`, which has followed the same leader without an interruption.
    pub(super) fn continue_copy_of(&mut self, previous: &Self) {
        if let (Some(writer), Some(previous_writer)) = (&mut self.writer, &previous.writer) {
            writer.horizon_of_copy = previous_writer.horizon_of_copy;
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

    pub(super) fn has_unreported_divergence(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.has_unreported_divergence())
    }

    pub(super) fn take_divergence(&mut self) -> Option<Divergence> {
        self.writer.as_mut()?.take_divergence()
    }

    /// Returns `true` if [`Self::poll`] must be called even though the partition does not change.
    pub(super) const fn has_deadline(&self) -> bool {
        self.paused_until.is_some() || self.recheck_pins_at.is_some()
    }

    /// Returns `true` while a change to the log is queued or running.
    const fn is_writing(&self) -> bool {
        self.queued.is_some() || self.writer.is_none()
    }

    /// Wakes the fetcher if the leader needs a new position. Returns the next time to poll.
    pub(super) fn poll(&mut self, log: &ReplicatedLog, now: MonotonicTime) -> Option<MonotonicTime> {
        if self.paused_until.is_some_and(|time| time <= now) {
            self.paused_until = None;
        }
        if self.recheck_pins_at.is_some_and(|time| time <= now) {
            self.recheck_pins_at = None;
        }
        let offsets = log.partition.log_state();
        self.track_high_watermark(&offsets, now);
        if self.is_writing() {
            return None;
        }
        if let Some(writer) = &self.writer {
            writer.tier.follow_tiered_offset(&log.partition, &offsets);
        }
        let is_reported = self.reported.is_some_and(|report| report.is_current(log, &offsets));
        let needs_fetcher = !is_reported || self.can_advance_log_start(&offsets);
        if needs_fetcher && self.paused_until.is_none() {
            self.fetcher.push(log.id);
        }
        self.paused_until.or(self.recheck_pins_at)
    }

    /// Updates the state on which [`Self::is_stalled`] is based.
    fn track_high_watermark(&mut self, offsets: &LogState, now: MonotonicTime) {
        let high_watermark = offsets.high_watermark;
        if high_watermark >= offsets.log_end && !self.is_writing() {
            self.awaiting_commit = None;
            return;
        }
        let is_unchanged = self.awaiting_commit.is_some_and(|awaiting| awaiting.high_watermark == high_watermark);
        if !is_unchanged {
            self.awaiting_commit = Some(AwaitingCommit { high_watermark, since: now });
        }
    }

    /// Decides what `fetcher` should do with the partition in its next request.
    pub(super) fn next_fetch(
        &mut self,
        log: &mut ReplicatedLog,
        fetcher: &Arc<WorkQueue>,
        now: MonotonicTime,
    ) -> FetchPlan {
        self.resume_after_download();
        // A different fetcher is asking if the partition has moved to another leader's node.
        if self.paused_until.is_some() || !Arc::ptr_eq(&self.fetcher, fetcher) {
            return FetchPlan::Forget;
        }
        self.reported = None;
        if self.is_writing() {
            return FetchPlan::Forget;
        }
        let offsets = log.partition.log_state();
        let position = log.replication.fetch_position(&view(&offsets));
        if position.offset < offsets.log_end {
            self.queued = Some(QueuedChange::Rewind(position.offset));
            return FetchPlan::Truncate;
        }
        // The application can supply the protocol, which must not claim records that the log lacks or that are not
        // durable.
        if position.offset != offsets.log_end || position.durable_offset > offsets.durable {
            self.on_error(log, &POSITION_VIOLATION, now);
            return FetchPlan::Forget;
        }
        log.partition.flusher().request_flush();
        let intact_offset = log.intact_offset();
        let caught_up_epoch = log.partition.replication().caught_up_epoch(&offsets, position.durable_offset);
        let stays_out_of_isr = log.writes.stays_out_of_isr();
        if !stays_out_of_isr {
            self.may_be_awaited = true;
        }
        let tier_fault = announced_fault(&log.partition);
        self.reported =
            Some(Report { log_position: view(&offsets).fetch_position(), intact_offset, stays_out_of_isr, tier_fault });
        FetchPlan::Fetch(PartitionFetch {
            leader_epoch: self.epoch,
            position,
            log_start: offsets.log_start,
            intact_offset,
            caught_up_epoch,
            max_bytes: MAX_FETCH_BYTES,
            stays_out_of_isr,
            tier_fault,
        })
    }

    /// Pauses fetching for up to [`MAX_RESTART_PAUSE`], while a restart point is downloaded.
    fn pause_for_download(&mut self, id: PartitionId, now: MonotonicTime) {
        self.backoff.set_next_delay(MAX_RESTART_PAUSE);
        self.back_off(id, now);
    }

    /// Ends the pause in fetching once the restart point has arrived.
    fn resume_after_download(&mut self) {
        let Some(writer) = &mut self.writer else { return };
        let has_finished = writer.tier.poll_download();
        if has_finished {
            self.paused_until = None;
        }
    }

    fn can_advance_log_start(&self, offsets: &LogState) -> bool {
        let is_waiting = self.deletion.is_some() || self.recheck_pins_at.is_some();
        !is_waiting && self.target_log_start.min(offsets.high_watermark) > offsets.log_start
    }

    /// Calls `submit` if the log start offset can advance. The job must call [`Self::end_deletion`].
    pub(super) fn start_deletion(&mut self, log: &ReplicatedLog, submit: impl FnOnce() -> Job<()>) {
        // These cheap checks avoid reading the partition's offsets.
        let may_be_due = self.paused_until.is_none() && self.target_log_start > Offset::ZERO;
        if may_be_due && self.can_advance_log_start(&log.partition.log_state()) {
            self.deletion = Some(submit());
        }
    }

    /// Returns the offset to which the log start offset should advance now.
    pub(super) fn deletion_target(&self, log: &ReplicatedLog) -> Offset {
        self.target_log_start.min(log.partition.high_watermark())
    }

    pub(super) fn end_deletion(
        &mut self,
        log: &mut ReplicatedLog,
        target: Offset,
        result: Result<()>,
        now: MonotonicTime,
    ) {
        self.deletion = None;
        self.reported = None;
        if let Err(error) = result {
            self.on_local_error(log, /* bytes */ 0, &error, now);
        } else if log.partition.log_state().log_start < target {
            // A retention pin has held the log start offset back.
            self.recheck_pins_at = Some(now.after(MAX_BACKOFF));
        }
    }

    /// Handles the response to `fetch`, unless the epoch or the log has changed since.
    pub(super) fn on_response(
        &mut self,
        log: &mut ReplicatedLog,
        fetch: &PartitionFetch,
        response: Result<PartitionResponse>,
        now: MonotonicTime,
    ) -> Option<NeedsWorker> {
        if self.is_writing() {
            // The leader repeats whatever still matters once it has the next position.
            self.reported = None;
            return None;
        }
        let offset = fetch.position.offset;
        if fetch.leader_epoch != self.epoch || offset != log.partition.log_end_offset() {
            return None;
        }
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                self.on_error(log, &error, now);
                return None;
            }
        };
        let requires_catch_up_point = response.required.is_some();
        let needs_disk = response.changes_position()
            || requires_catch_up_point
            || response.tombstone_horizon > log.partition.replication().tombstone_horizon();
        self.queued = Some(QueuedChange::Response { offset, response });
        if needs_disk {
            let high_watermark = log.partition.high_watermark();
            self.awaiting_commit.get_or_insert(AwaitingCommit { high_watermark, since: now });
            return Some(NeedsWorker);
        }
        // The response changes only offsets in memory, so it needs no worker.
        if let Some(mut write) = self.begin_write(log) {
            let result = write.run();
            self.end_write(log, write, result, now);
        }
        None
    }

    /// Takes the queued change, unless the log has changed since.
    pub(super) fn begin_write(&mut self, log: &mut ReplicatedLog) -> Option<Write> {
        let before = log.partition.log_state();
        let change = match self.queued.take()? {
            QueuedChange::Response { offset, .. } if offset != before.log_end => return None,
            QueuedChange::Response { response, .. } => {
                let action = log.replication.on_fetch_response(&response.summary, &view(&before));
                Change::Response { response, action }
            }
            QueuedChange::Rewind(offset) => Change::Rewind(offset),
        };
        Some(Write { writer: self.writer.take()?, log: log.detach(), before, change })
    }

    /// Returns the state of the log before the write. The caller must poll the follower, so that the new position is
    /// part of the very next request.
    pub(super) fn end_write(
        &mut self,
        log: &mut ReplicatedLog,
        write: Write,
        result: Result<NextFetch>,
        now: MonotonicTime,
    ) -> LogState {
        let bytes = write.record_bytes();
        self.writer = Some(write.writer);
        log.last_truncation = write.log.last_truncation;
        if let Some(log_start) = write.log.leader_log_start {
            self.target_log_start = log_start;
        }
        match result {
            Ok(NextFetch::Immediately) => self.on_progress(log, bytes),
            Ok(NextFetch::EvenIfUnchanged) => {
                self.reported = None;
                self.on_progress(log, bytes);
            }
            Ok(NextFetch::AfterBackoff) => self.back_off(write.log.id, now),
            Ok(NextFetch::AfterDownload) => self.pause_for_download(log.id, now),
            Err(error) => self.on_local_error(log, bytes, &error, now),
        }
        write.before
    }

    /// Forgets the jobs that did nothing while the replica was rebuilding its state after a repair, and fetches again.
    pub(super) fn retry_after_pause(&mut self, id: PartitionId, now: MonotonicTime) {
        self.queued = None;
        self.deletion = None;
        self.back_off(id, now);
    }

    const fn on_progress(&mut self, log: &mut ReplicatedLog, bytes: u64) {
        self.backoff.reset();
        self.has_logged_error = false;
        log.writes.on_append(bytes);
    }

    /// Handles an error of this replica, rather than of the leader. `bytes` is the size of the records to append.
    fn on_local_error(&mut self, log: &mut ReplicatedLog, bytes: u64, error: &Error, now: MonotonicTime) {
        if matches!(error, Error::Io { .. }) {
            log.writes.on_failure(&log.partition, bytes, error, now);
            self.back_off(log.id, now);
        } else {
            self.on_error(log, error, now);
        }
    }

    fn on_error(&mut self, log: &ReplicatedLog, error: &Error, now: MonotonicTime) {
        if is_leader_starting(error) {
            self.backoff.set_next_delay(self.election_backoff.next_delay());
        }
        let needs_attention = matches!(error, Error::Io { .. } | Error::OffsetPinned { .. });
        let is_routine = error.is_transient() && !needs_attention;
        if !is_routine && !self.has_logged_error {
            self.has_logged_error = true;
            trace::warn!(log.partition, error = &error, "failed to replicate from the leader, retrying");
        } else {
            trace::debug!(log.partition, error = &error, "failed to replicate from the leader, retrying");
        }
        self.back_off(log.id, now);
    }

    /// Takes the partition out of the fetch session for a while.
    fn back_off(&mut self, id: PartitionId, now: MonotonicTime) {
        self.paused_until = Some(now.after(self.backoff.next_delay()));
        self.reported = None;
        self.fetcher.push(id);
    }

    /// Queues the partition for the fetcher, which then removes it from the fetch session. Otherwise, the old leader
    /// would treat the next fetch as proof that it still leads the partition.
    pub(super) fn resign(self, id: PartitionId) {
        self.fetcher.push(id);
    }
}
