//! Log compaction, which retains the latest record of each key, like Kafka's `LogCleaner`.
//!
//! Records that have not been compacted yet are *dirty*. A round of compaction selects the cleanable range (`select`),
//! captures its inputs (`plan`) and makes two passes. `map_pass` finds the latest offset of each dirty key. `copy_pass`
//! rewrites the log up to the end of that map, applying `record_filter` and `gap_fillers`, and replaces the old
//! segments (`segment_swap`).
//!
//! The work is split into bounded steps, and the caller can stop after any of them. Appends are only blocked during a
//! swap: the writer lock is not held while segment data is read, written or synced. Readers see either the old segments
//! or the new ones.
//!
//! # Invariants
//!
//! - Record offsets never change, nor do a batch's offset range, sequence numbers and leader epoch.
//! - Only sealed, synced segments below the last stable offset are compacted. A record is never removed because of a
//!   newer record that a power loss, truncation or abort could undo.
//! - Truncation, reopening, retention pins and config changes take priority over compaction. If one of them
//!   invalidates the plan ([`CompactionPlan::is_valid`]), the round is abandoned and output that has not been swapped
//!   in is deleted. Closing does the same, but can first spend a [`CloseBudget`] on finishing the round.
//! - Retriable failures are retried a limited number of times with increasing backoff. Other failures make the
//!   partition uncleanable until it is reopened. [`crate::Partition::compaction_error`] reports both.

mod close_budget;
mod copy_pass;
mod deferred;
mod gap_fillers;
mod grouping;
mod live_counts;
mod map_pass;
mod offset_map;
mod plan;
mod record_filter;
mod report;
mod segment_writer;
mod select;
mod stall;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::handles::Handles;
use super::health::{Health, Status};
use super::metadata::partition_dir::PartitionDir;
use super::producers::state::ProducerState;
use super::published::{LogSegments, PublishedState};
use super::replica::high_watermark::HighWatermark;
use super::retention::append_times::{AppendTimes, RecordAges};
use super::retention::pins::PinRegistry;
use super::retention::rules::{GroupHold, GroupProgress};
use super::settings::AtomicSettings;
use super::write::flusher::Flusher;
use super::write::writer::Writer;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::CleanerConfig;
use crate::error::{Error, Result};
use crate::partition::kind::PartitionKind;
use crate::record::batches::Batches;
use crate::types::Offset;
use crate::util::random::Random;
use crate::util::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::util::sync::{Mutex, MutexGuard};
use crate::util::trace;

use copy_pass::{CleanedGroup, CopyPass, CopyStatus};
use deferred::{DeferredBytes, ExpiredBytes};
use map_pass::{MapPass, MapStatus};
use plan::{CompactionPlan, Planner};
use select::CleanableRange;

pub(crate) use close_budget::CloseBudget;
pub(crate) use deferred::EarlyRemoval;
pub use report::{CompactionReport, CompactionStatus, CompactionStopReason};
pub(super) use segment_writer::CleanedSegmentWriter;
pub use stall::CleanupStall;

/// `compact_all` gives up after this many interrupted rounds.
const MAX_INTERRUPTIONS: usize = 16;
/// I/O budget per step for `compact_all`, `force_step` and `compact_unmanaged`.
const STEP_BYTES: u64 = 8 << 20;
/// The most bytes that compaction decompresses for each byte of its budget. Ordinary records compress less than this.
const MAX_DECOMPRESSION_RATIO: usize = 16;
/// The partition becomes uncleanable after this many retriable failures in a row.
const MAX_CONSECUTIVE_FAILURES: u32 = 10;

/// Compacts one partition.
pub(crate) struct Cleaner {
    /// The cleaner lock, held for the duration of each compaction step.
    state: Mutex<CleanerState>,
    /// Held while waiting for `state`. Mutexes are unfair, so a thread that runs one step after another could otherwise
    /// take `state` again before a waiter has woken up, until the round ends.
    turnstile: Mutex<()>,
    /// The most recent failure. It has its own lock, so that it can be read during a step.
    failure: Mutex<Option<CleanerFailure>>,
    /// Whether the last round ran out of disk space.
    is_disk_full: AtomicBool,
    /// The number of segment swaps by rounds that may remove transaction markers or tombstones before
    /// `delete.retention.ms` has passed. Accessed under `removal_lock`.
    early_removal_count: AtomicU64,
    append_times: Arc<AppendTimes>,
    removal_lock: Arc<Mutex<()>>,
    writer: Arc<Mutex<Writer>>,
    flusher: Arc<Flusher>,
    dir: Arc<PartitionDir>,
    settings: Arc<AtomicSettings>,
    published: Arc<PublishedState>,
    health: Arc<Health>,
    high_watermark: Arc<HighWatermark>,
    producers: Arc<Mutex<ProducerState>>,
    pins: Arc<PinRegistry>,
}

/// The state guarded by the cleaner lock.
#[derive(Debug)]
pub(super) struct CleanerState {
    config: CleanerConfig,
    random: Random,
    round: Option<Round>,
    /// The unfinished output of a download from the object store, which uses the same file names as a round.
    pub(super) download: Option<Box<CleanedSegmentWriter>>,
    /// End of the backoff after a retriable failure.
    retry_at: Option<MonotonicTime>,
    /// Id of the most recent round. Ids count up from 1.
    last_started_round: u64,
    /// Id of the last round that compacted its whole cleanable range.
    last_completed_round: u64,
    /// Whether the last finished round stopped before the end of its range. The next one then ignores the dirty ratio,
    /// which that round has lowered.
    has_unfinished_range: bool,
    /// The bytes in the clean segments that a later round can remove, as counted by the last finished round. `None`
    /// until a round has covered all clean segments.
    deferred: Option<DeferredBytes>,
}

/// The most recent compaction failure.
#[derive(Clone, Debug)]
struct CleanerFailure {
    error: Error,
    /// Number of consecutive failed attempts.
    attempts: u32,
    /// Whether compaction is disabled until the partition is reopened.
    is_permanent: bool,
}

/// The condition for starting a new round.
#[derive(Clone, Copy, Debug)]
enum RoundTrigger {
    /// Start if the dirty ratio or the maximum compaction lag requires it.
    IfNeeded,
    /// Start regardless of the dirty ratio, unless a round with a higher id than this one has already completed.
    ForceAfter(u64),
    /// Start regardless of the dirty ratio, to free space.
    Force(EarlyRemoval),
}

/// One execution of a [`CompactionPlan`].
#[derive(Debug)]
struct Round {
    id: u64,
    plan: CompactionPlan,
    phase: Phase,
    report: CompactionReport,
}

impl Round {
    /// Returns the bytes that the finished round has left for a later one to remove, or `None` if it has not seen all
    /// clean segments.
    fn deferred_bytes(&self) -> Option<DeferredBytes> {
        match &self.phase {
            Phase::Copy(copy_pass) if self.plan.selection.includes_clean_segments() => Some(copy_pass.deferred),
            _ => None,
        }
    }
}

#[derive(Debug)]
enum Phase {
    Map(Box<MapPass>),
    Copy(Box<CopyPass>),
}

/// Result of one step of a round.
enum StepResult {
    InProgress { bytes: u64 },
    Finished(CompactionStopReason),
}

/// What has become of a group's source segments while compaction was rewriting them.
enum GroupPresence {
    /// They are all still in the log, next to each other.
    Unchanged,
    /// The log start offset has moved past the whole group, so there is nothing to replace.
    Deleted,
    /// Some were deleted or replaced, so the output no longer fits the log.
    Changed,
}

impl GroupPresence {
    fn of(group: &CleanedGroup<'_>, view: &LogSegments) -> Self {
        let Some(first_index) = group.old.first().and_then(|first| view.segments.index_of(first)) else {
            let log_starts_after_group = view.segments.first().is_some_and(|first| first.base_offset() >= group.end);
            return if log_starts_after_group { Self::Deleted } else { Self::Changed };
        };
        for (position, segment) in group.old.iter().enumerate() {
            if view.segments.index_of(segment) != Some(first_index + position) {
                return Self::Changed;
            }
        }
        Self::Unchanged
    }
}

impl CleanerState {
    fn new(config: CleanerConfig) -> Self {
        Self {
            config,
            random: Random::from_system(),
            round: None,
            download: None,
            retry_at: None,
            last_started_round: 0,
            last_completed_round: 0,
            has_unfinished_range: false,
            deferred: None,
        }
    }

    /// Returns the cleanable range, or `None` if the cleanup policy does not compact.
    fn select(&self, planner: &Planner, ages: RecordAges<'_>) -> Option<CleanableRange> {
        let mut selection = planner.select(ages, self.deferred.as_ref())?;
        selection.needs_compaction |= self.has_unfinished_range && selection.dirty_bytes > 0;
        Some(selection)
    }

    fn may_start_round(&self, trigger: RoundTrigger, now: ClockReading) -> bool {
        match trigger {
            RoundTrigger::IfNeeded => !self.is_backing_off(now),
            RoundTrigger::ForceAfter(previous_round) => self.last_completed_round <= previous_round,
            RoundTrigger::Force(_) => true,
        }
    }

    /// Returns whether the backoff after a failure is still running.
    fn is_backing_off(&self, now: ClockReading) -> bool {
        self.retry_at.is_some_and(|retry_at| now.monotonic < retry_at)
    }

    /// Abandons the current round and clears the backoff.
    pub(super) fn reset(&mut self) {
        self.round = None;
        self.download = None;
        self.retry_at = None;
    }
}

/// The fraction of a partition that needs compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DirtyRatio {
    /// Cleanable bytes that have not been compacted yet.
    pub(crate) dirty_bytes: u64,
    /// Dirty bytes plus bytes that are already compacted.
    pub(crate) total_bytes: u64,
}

impl DirtyRatio {
    /// Returns whether this ratio is greater than `other`.
    pub(crate) fn exceeds(self, other: Self) -> bool {
        u128::from(self.dirty_bytes) * u128::from(other.total_bytes)
            > u128::from(other.dirty_bytes) * u128::from(self.total_bytes)
    }
}

/// The size of a compacted partition, divided by what compaction can do with each part.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_field_names, reason = "the suffix is the unit")]
pub(crate) struct CompactionBacklog {
    /// Bytes that are already compacted, except for `expired_bytes`.
    pub(crate) clean_bytes: u64,
    /// Compacted bytes that another round would remove now, such as transaction markers and tombstones. Until a round
    /// has examined the compacted segments since the partition was opened, all their bytes count as expired.
    pub(crate) expired_bytes: u64,
    /// The part of `clean_bytes` that another round can remove as soon as every replica has synced it.
    pub(crate) unreplicated_bytes: u64,
    /// Dirty bytes that can be compacted now.
    pub(crate) sealed_bytes: u64,
    /// The size of the active segment, which can be compacted after a roll. It is zero if an earlier segment cannot be
    /// compacted yet, because a roll would then not help.
    pub(crate) active_bytes: u64,
    /// The remaining bytes, which wait for a transaction, a retention pin or `min.compaction.lag.ms`.
    pub(crate) blocked_bytes: u64,
}

impl Cleaner {
    pub(super) fn new(
        handles: &Handles,
        writer: &Arc<Mutex<Writer>>,
        flusher: &Arc<Flusher>,
        config: CleanerConfig,
    ) -> Self {
        Self {
            state: Mutex::new(CleanerState::new(config)),
            turnstile: Mutex::new(()),
            failure: Mutex::new(None),
            is_disk_full: AtomicBool::new(false),
            early_removal_count: AtomicU64::new(0),
            append_times: Arc::clone(&handles.append_times),
            removal_lock: Arc::clone(&handles.removal_lock),
            writer: Arc::clone(writer),
            flusher: Arc::clone(flusher),
            dir: Arc::clone(&handles.dir),
            settings: Arc::clone(&handles.settings),
            published: Arc::clone(&handles.published),
            health: Arc::clone(&handles.health),
            high_watermark: Arc::clone(&handles.high_watermark),
            producers: Arc::clone(&handles.producers),
            pins: Arc::clone(&handles.pins),
        }
    }

    /// Waits for the current step, and keeps other threads from compacting until the guard is dropped.
    pub(super) fn pause(&self) -> MutexGuard<'_, CleanerState> {
        let _turnstile = self.turnstile.lock();
        self.state.lock()
    }

    pub(super) fn clear_failure(&self) {
        *self.failure.lock() = None;
    }

    /// Implements [`crate::Partition::compact`].
    pub(super) fn compact(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus> {
        self.compact_with(now, budget_bytes, RoundTrigger::IfNeeded)
    }

    /// Implements [`crate::Partition::compact_all`].
    pub(super) fn compact_all(&self, now: ClockReading) -> Result<CompactionReport> {
        self.health.check_writable()?;
        if !self.settings.is_compacted() {
            return Err(Error::CleanupPolicyMismatch {
                reason: "cannot compact: cleanup.policy does not include compact",
            });
        }
        let mut total = self.empty_report();
        // A round that is already running may not cover segments sealed since it started.
        let previous_round = self.pause().last_started_round;
        let mut interruptions = 0;
        loop {
            let report = match self.compact_with(now, STEP_BYTES, RoundTrigger::ForceAfter(previous_round))? {
                CompactionStatus::Idle => break,
                CompactionStatus::InProgress { .. } => continue,
                CompactionStatus::Finished(report) => *report,
            };
            if report.stop_reason == CompactionStopReason::Interrupted {
                interruptions += 1;
            }
            let should_continue = match report.stop_reason {
                CompactionStopReason::MapFull | CompactionStopReason::Complete => true,
                CompactionStopReason::Interrupted => interruptions < MAX_INTERRUPTIONS,
                CompactionStopReason::DiskFull { .. } => false,
            };
            total = total.merge(report);
            if !should_continue {
                return Ok(total);
            }
        }
        let stop_reason = if self.settings.is_compacted() {
            CompactionStopReason::Complete
        } else {
            CompactionStopReason::Interrupted
        };
        Ok(CompactionReport { stop_reason, ..total })
    }

    /// Implements [`crate::Partition::compaction_error`].
    pub(super) fn compaction_error(&self) -> Option<Error> {
        self.failure.lock().as_ref().map(|failure| failure.error.clone())
    }

    /// Runs one step like [`Self::compact`], but starts a round regardless of the dirty ratio.
    pub(crate) fn force_step(&self, now: ClockReading, early_removal: EarlyRemoval) -> Result<CompactionStatus> {
        self.compact_with(now, STEP_BYTES, RoundTrigger::Force(early_removal))
    }

    /// Continues or starts a round regardless of the dirty ratio, and finishes it if `budget` allows. Errors are
    /// recorded rather than returned.
    pub(crate) fn compact_before_close(&self, budget: &CloseBudget<'_>, early_removal: EarlyRemoval) {
        // A budget of one byte runs a single step, which starts the round if none is in progress.
        let first_step = self.compact_with(budget.now(), /* budget_bytes */ 1, RoundTrigger::Force(early_removal));
        if first_step.is_ok() {
            self.finish_round(&mut self.pause(), budget);
        }
    }

    /// Finishes the round in progress, if there is one and `budget` allows. Errors are recorded rather than returned.
    pub(super) fn finish_round(&self, state: &mut CleanerState, budget: &CloseBudget<'_>) {
        while self.can_compact() {
            let Some(round) = &mut state.round else { return };
            if budget.is_spent() {
                trace::warn!(
                    self.dir,
                    "compaction did not finish while closing; if every run is short, call `Log::compact` or \
                     `Partition::compact_all`"
                );
                return;
            }
            if let Phase::Map(map_pass) = &mut round.phase {
                map_pass.stops_after_segment = !budget.allows_new_work();
            }
            let now = budget.now();
            if let Err(error) = self.run_compaction(state, now, /* budget_bytes */ 1, RoundTrigger::IfNeeded) {
                // This logs the error, and ends the round.
                let _ = self.handle_error(state, now, error);
            }
        }
    }

    /// Returns a number that changes whenever compaction may have removed transaction markers or tombstones before
    /// `delete.retention.ms` had passed. If the number changes while a caller reads through the log, that caller may
    /// have missed some of them.
    pub(crate) fn early_removal_count(&self) -> u64 {
        let _removal = self.removal_lock.lock();
        self.early_removal_count.load(Ordering::Relaxed)
    }

    /// Returns the dirty ratio, or `None` if the partition should not be compacted at `now`.
    pub(crate) fn dirty_ratio(&self, now: ClockReading) -> Option<DirtyRatio> {
        if !self.can_compact() {
            return None;
        }
        let state = self.state.try_lock()?;
        let selection = self.select_unless_backing_off(&state, now)?;
        // A round that was forced and left unfinished must continue, because it holds on to its files.
        if !selection.needs_compaction && state.round.is_none() {
            return None;
        }
        let (dirty_bytes, total_bytes) = selection.dirty_ratio();
        Some(DirtyRatio { dirty_bytes, total_bytes })
    }

    /// Returns how much is left to compact, or `None` if the partition cannot be compacted at `now`. Waits for a
    /// running compaction step.
    pub(crate) fn backlog(&self, now: ClockReading, early_removal: EarlyRemoval) -> Option<CompactionBacklog> {
        if !self.can_compact() {
            return None;
        }
        let state = self.pause();
        // Load the view first. If a segment rolls before the selection, the view's active segment counts as sealed.
        let view = self.published.view();
        let selection = self.select_unless_backing_off(&state, now)?;
        let active = view.segments.last()?;
        let active_bytes = if selection.first_uncleanable == active.base_offset() { active.size() } else { 0 };
        let counted_bytes = selection.clean_bytes + selection.dirty_bytes + active_bytes;
        let expired = self.expired_bytes(&state, selection, now, early_removal);
        // Retention may have deleted segments since the last round.
        let expired_bytes = expired.removable.min(selection.clean_bytes);
        let clean_bytes = selection.clean_bytes - expired_bytes;
        Some(CompactionBacklog {
            clean_bytes,
            expired_bytes,
            unreplicated_bytes: expired.unreplicated.min(clean_bytes),
            sealed_bytes: selection.dirty_bytes,
            active_bytes,
            blocked_bytes: view.size_bytes().saturating_sub(counted_bytes),
        })
    }

    /// Estimates how much of the already compacted segments has expired for a round that starts at `now`.
    fn expired_bytes(
        &self,
        state: &CleanerState,
        selection: CleanableRange,
        now: ClockReading,
        early_removal: EarlyRemoval,
    ) -> ExpiredBytes {
        if !selection.includes_clean_segments() {
            return ExpiredBytes::default();
        }
        let Some(deferred) = &state.deferred else {
            // No round has examined all of these segments, so any of their bytes may have expired.
            return ExpiredBytes { removable: selection.clean_bytes, unreplicated: 0 };
        };
        let first_held = self.writer.lock().first_held_offset();
        deferred.expired(
            self.ages(now).wall().earliest,
            early_removal,
            self.settings.fully_replicated_offset(),
            first_held,
        )
    }

    fn can_compact(&self) -> bool {
        self.settings.is_compacted() && !self.is_uncleanable() && self.health.status() == Status::Open
    }

    /// Selects the cleanable range, or returns `None` during the backoff after a failure.
    fn select_unless_backing_off(&self, state: &CleanerState, now: ClockReading) -> Option<CleanableRange> {
        if state.is_backing_off(now) {
            return None;
        }
        state.select(&self.planner(), self.ages(now))
    }

    fn ages(&self, now: ClockReading) -> RecordAges<'_> {
        self.append_times.load(now);
        self.append_times.ages(now)
    }

    /// Keeps the tombstones that the groups of a hold have not read, as far as the hold's size limit allows.
    pub(super) fn hold_tombstones(&self, progress: Option<GroupProgress<'_>>) -> Result<()> {
        if !self.settings.is_compacted() {
            return Ok(());
        }
        let mut writer = self.writer.lock();
        self.health.check_writable()?;
        let (view, offsets) = self.published.load();
        let hold = GroupHold::from_config(writer.config(), progress, offsets.high_watermark);
        writer.set_first_held_offset(hold.map_or(Offset::MAX, |hold| hold.first_held_offset(&view)));
        Ok(())
    }

    /// Runs one compaction step for an unmanaged partition (one that is not part of a `Log`), and returns the report if
    /// a round finished. Errors are recorded rather than returned.
    pub(super) fn compact_unmanaged(&self, now: ClockReading) -> Option<CompactionReport> {
        if self.dir.kind != PartitionKind::Unmanaged || self.is_uncleanable() {
            return None;
        }
        // If compaction was disabled mid-round, run once more to abandon that round.
        let is_in_progress = || self.state.try_lock().is_some_and(|state| state.round.is_some());
        if !self.settings.is_compacted() && !is_in_progress() {
            return None;
        }
        match self.compact_with(now, STEP_BYTES, RoundTrigger::IfNeeded) {
            Ok(CompactionStatus::Finished(report)) => Some(*report),
            Ok(CompactionStatus::Idle | CompactionStatus::InProgress { .. }) | Err(_) => None,
        }
    }

    /// Returns the reason that compaction cannot make progress, if any.
    pub(super) fn stall(&self) -> Option<CleanupStall> {
        if !self.settings.is_compacted() {
            return None;
        }
        if self.failure.lock().is_some() {
            return Some(CleanupStall::CompactionFailed);
        }
        self.is_disk_full.load(Ordering::Relaxed).then_some(CleanupStall::DiskFull)
    }

    /// Returns whether compaction is disabled, because of known corruption or a permanent failure.
    fn is_uncleanable(&self) -> bool {
        self.dir.corruption.needs_repair() || self.failure.lock().as_ref().is_some_and(|failure| failure.is_permanent)
    }

    fn planner(&self) -> Planner {
        Planner::new(&self.writer.lock(), &self.published, &self.pins)
    }

    fn empty_report(&self) -> CompactionReport {
        let cleaned_offset =
            self.writer.lock().metadata().cleaned_offset.unwrap_or(self.published.view().local_log_start);
        CompactionReport { cleaned_offset, ..CompactionReport::default() }
    }

    /// Compacts under the cleaner lock, with `trigger` deciding whether to start a round.
    fn compact_with(&self, now: ClockReading, budget_bytes: u64, trigger: RoundTrigger) -> Result<CompactionStatus> {
        self.health.check_writable()?;
        let mut state = self.pause();
        self.health.check_writable()?;
        if let Some(failure) = self.failure.lock().as_ref()
            && failure.is_permanent
        {
            return Err(failure.error.clone());
        }
        // Do not compact a corrupt log. Its missing records would then look like records that compaction removed.
        if self.dir.corruption.needs_repair() {
            let first = self.dir.corruption.findings().ranges.into_iter().next();
            return match first {
                Some(range) => Err(range.to_error()),
                None => Ok(CompactionStatus::Idle),
            };
        }
        match self.run_compaction(&mut state, now, budget_bytes, trigger) {
            Ok(status) => Ok(status),
            Err(error) => self.handle_error(&mut state, now, error),
        }
    }

    fn run_compaction(
        &self,
        state: &mut CleanerState,
        now: ClockReading,
        budget_bytes: u64,
        trigger: RoundTrigger,
    ) -> Result<CompactionStatus> {
        if state.round.is_none() {
            state.round = self.begin_round(state, now, trigger)?;
        }
        let Some(round) = &mut state.round else { return Ok(CompactionStatus::Idle) };
        if let Phase::Map(map_pass) = &mut round.phase
            && map_pass.is_long_enough(&round.plan, now.monotonic)
        {
            map_pass.stops_after_segment = true;
        }
        let mut processed_bytes = 0;
        while processed_bytes < budget_bytes.max(1) {
            if !self.is_round_valid(round) {
                return Ok(self.end_round(state, CompactionStopReason::Interrupted));
            }
            let step = self.step_round(round, &state.config);
            // A concurrent truncation can remove or replace the bytes being read. That is not corruption.
            if step.is_err() && !self.is_round_valid(round) {
                return Ok(self.end_round(state, CompactionStopReason::Interrupted));
            }
            match step? {
                StepResult::InProgress { bytes } => processed_bytes += bytes.max(1),
                StepResult::Finished(stop_reason) => return Ok(self.end_round(state, stop_reason)),
            }
        }
        Ok(CompactionStatus::InProgress { bytes: processed_bytes })
    }

    /// Returns whether the plan is still valid up to the end of the segment group being written.
    fn is_round_valid(&self, round: &Round) -> bool {
        let end = match &round.phase {
            Phase::Copy(copy_pass) => copy_pass.group_end_offset(&round.plan),
            Phase::Map(_) => Offset::ZERO,
        };
        round.plan.is_valid(&self.writer.lock(), &self.pins, end)
    }

    fn begin_round(&self, state: &mut CleanerState, now: ClockReading, trigger: RoundTrigger) -> Result<Option<Round>> {
        let Some(plan) = self.plan_round(state, now, trigger)? else { return Ok(None) };
        if plan.is_replicated {
            self.store_tombstone_horizon(&plan)?;
        }
        let phase = Phase::Map(Box::new(MapPass::new(&plan, &state.config, &mut state.random, now.monotonic)?));
        state.last_started_round += 1;
        let report = CompactionReport { rounds: 1, ..self.empty_report() };
        Ok(Some(Round { id: state.last_started_round, plan, phase, report }))
    }

    /// Returns the plan for a new round, if one is due. The log can change meanwhile.
    fn plan_round(
        &self,
        state: &mut CleanerState,
        now: ClockReading,
        trigger: RoundTrigger,
    ) -> Result<Option<CompactionPlan>> {
        if !state.may_start_round(trigger, now) {
            return Ok(None);
        }
        let planner = self.planner();
        let ages = self.ages(now);
        let Some(selection) = state.select(&planner, ages) else { return Ok(None) };
        let is_forced = !matches!(trigger, RoundTrigger::IfNeeded);
        if !selection.needs_compaction && !is_forced {
            return Ok(None);
        }
        let early_removal = match trigger {
            RoundTrigger::Force(early_removal) => early_removal,
            RoundTrigger::IfNeeded | RoundTrigger::ForceAfter(_) => EarlyRemoval::Nothing,
        };
        planner.plan(&self.producers, selection, ages.wall(), early_removal)
    }

    /// Stores the offset below which the round may remove tombstones. A replica that is later restored from an old copy
    /// of its directory learns from that offset that it may have missed some.
    fn store_tombstone_horizon(&self, plan: &CompactionPlan) -> Result<()> {
        let mut writer = self.writer.lock();
        self.health.check_writable()?;
        // If the log was discarded during the planning, the horizon would mark its new copy as complete. The round
        // removes nothing then, because its plan is invalid.
        if plan.is_log_rewound(&writer) {
            return Ok(());
        }
        writer.raise_tombstone_horizon(plan.tombstone_horizon)
    }

    fn end_round(&self, state: &mut CleanerState, stop_reason: CompactionStopReason) -> CompactionStatus {
        let Some(round) = state.round.take() else { return CompactionStatus::Idle };
        state.reset();
        self.is_disk_full.store(false, Ordering::Relaxed);
        if stop_reason == CompactionStopReason::Complete {
            state.last_completed_round = round.id;
        }
        if matches!(stop_reason, CompactionStopReason::Complete | CompactionStopReason::MapFull) {
            *self.failure.lock() = None;
            state.deferred = round.deferred_bytes();
            state.has_unfinished_range = stop_reason == CompactionStopReason::MapFull;
        }
        self.report_finished(CompactionReport { stop_reason, ..round.report })
    }

    fn step_round(&self, round: &mut Round, config: &CleanerConfig) -> Result<StepResult> {
        let Round { plan, phase, report, .. } = round;
        let io_buffer_size = config.io_buffer_size as u64;
        match phase {
            Phase::Map(map_pass) => match map_pass.step(plan, io_buffer_size)? {
                MapStatus::InProgress { bytes } => Ok(StepResult::InProgress { bytes }),
                MapStatus::Complete | MapStatus::EndedEarly => {
                    // The mapped records must be durable before the records they supersede are removed. The markers
                    // that commit the mapped records must be durable too, and may be in the active segment.
                    self.flusher.sync_sealed()?;
                    if self.high_watermark.has_transactions() {
                        self.flusher.flush()?;
                    }
                    report.keys = map_pass.map.key_count();
                    report.map_bytes = map_pass.map.size_bytes();
                    let end = map_pass.end;
                    let (map, live_counts) = map_pass.take_map();
                    *phase = Phase::Copy(Box::new(CopyPass::new(map, live_counts, end, plan)));
                    Ok(StepResult::InProgress { bytes: 0 })
                }
            },
            Phase::Copy(copy_pass) => match copy_pass.step(&self.dir, plan, io_buffer_size)? {
                CopyStatus::InProgress { bytes } => Ok(StepResult::InProgress { bytes }),
                CopyStatus::GroupReady(group) => self.swap_group(plan, &group, copy_pass.map_end, report),
                CopyStatus::Complete => self.checkpoint_cleaned_offset(plan, copy_pass.map_end, report),
            },
        }
    }

    /// Replaces a group of consecutive segments with their compacted version, unless the log has changed.
    fn swap_group(
        &self,
        plan: &CompactionPlan,
        group: &CleanedGroup<'_>,
        map_end: Offset,
        report: &mut CompactionReport,
    ) -> Result<StepResult> {
        let CleanedGroup { old, end, .. } = *group;
        let _removal = self.removal_lock.lock();
        let mut writer = self.writer.lock();
        self.health.check_writable()?;
        if !plan.is_valid(&writer, &self.pins, end) {
            return Ok(StepResult::Finished(CompactionStopReason::Interrupted));
        }
        let view = self.published.view();
        match GroupPresence::of(group, &view) {
            GroupPresence::Unchanged => {}
            GroupPresence::Deleted => return Ok(StepResult::InProgress { bytes: 0 }),
            GroupPresence::Changed => return Ok(StepResult::Finished(CompactionStopReason::Interrupted)),
        }
        if plan.early_removal != EarlyRemoval::Nothing {
            self.early_removal_count.fetch_add(1, Ordering::Relaxed);
        }
        writer.raise_compacted_end(map_end);
        writer.swap_segments(old, &group.new, &group.removed_markers)?;
        drop(writer);
        group.add_to(report);
        Ok(StepResult::InProgress { bytes: 0 })
    }

    /// Records that everything below `end` has been compacted.
    fn checkpoint_cleaned_offset(
        &self,
        plan: &CompactionPlan,
        end: Offset,
        report: &mut CompactionReport,
    ) -> Result<StepResult> {
        let mut writer = self.writer.lock();
        self.health.check_writable()?;
        if !plan.is_valid(&writer, &self.pins, Offset::ZERO) {
            return Ok(StepResult::Finished(CompactionStopReason::Interrupted));
        }
        // A retention pin can end a round inside the clean range. That must not move the checkpoint back.
        let cleaned = end.max(plan.selection.first_dirty);
        writer.metadata.set_cleaned_offset(cleaned)?;
        report.cleaned_offset = cleaned;
        // `MapFull` also stands for a map pass that ended early because it was taking long.
        let is_complete = end >= plan.selection.first_uncleanable;
        let stop_reason = if is_complete { CompactionStopReason::Complete } else { CompactionStopReason::MapFull };
        Ok(StepResult::Finished(stop_reason))
    }

    /// Logs the report of a finished round, and returns it as a status.
    fn report_finished(&self, report: CompactionReport) -> CompactionStatus {
        trace::debug!(self.dir, "compaction finished: {report}");
        CompactionStatus::Finished(Box::new(report))
    }

    /// Abandons the round. A full disk is returned as a report with stop reason `DiskFull`. Other errors are recorded
    /// and returned.
    fn handle_error(&self, state: &mut CleanerState, now: ClockReading, error: Error) -> Result<CompactionStatus> {
        // The rest of the round is dropped at the end of this statement, which deletes its unfinished output.
        let report = match state.round.take() {
            Some(round) => round.report,
            None => self.empty_report(),
        };
        state.reset();
        if let Some(path) = disk_full_path(&error) {
            self.is_disk_full.store(true, Ordering::Relaxed);
            state.retry_at = Some(now.monotonic.after(state.config.backoff));
            let report = CompactionReport { stop_reason: CompactionStopReason::DiskFull { path }, ..report };
            return Ok(self.report_finished(report));
        }
        self.record_failure(state, now, &error);
        Err(error)
    }

    /// Schedules a retry, or marks the partition as uncleanable.
    fn record_failure(&self, state: &mut CleanerState, now: ClockReading, error: &Error) {
        // These errors concern the whole partition, which reports them itself.
        if matches!(error, Error::Poisoned { .. } | Error::Closed { .. } | Error::Forked) {
            return;
        }
        // A replica repairs corruption from other replicas, so such an error does not count as a failure.
        if let Some(range) = self.dir.corruption.repairable_range(error) {
            self.dir.corruption.add(&range);
            self.published.notify();
            return;
        }
        // A tiered partition may be able to download the damaged records.
        self.dir.suspect_cause_of(error);
        let mut failure = self.failure.lock();
        let earlier_attempts = failure.as_ref().map_or(0, |failure| failure.attempts);
        // A lack of descriptors or memory says nothing about the partition, so repeating it does not raise the count.
        let attempts = if error.is_shortage() { earlier_attempts.max(1) } else { earlier_attempts + 1 };
        let is_permanent = !error.is_transient() || attempts >= MAX_CONSECUTIVE_FAILURES;
        if is_permanent {
            trace::warn!(self.dir, error = &error, "compaction disabled until the partition is reopened");
        } else {
            let backoff = state.config.backoff.saturating_mul(attempts);
            state.retry_at = Some(now.monotonic.after(backoff));
            trace::warn!(self.dir, error = &error, "compaction failed, retrying in {backoff:?}");
        }
        *failure = Some(CleanerFailure { error: error.clone(), attempts, is_permanent });
    }
}

/// Returns the bytes that reading `batches` takes from the budget. Their stored size alone does not bound the work,
/// because a batch of 2 KiB can hold 60 MiB of records.
fn read_cost(batches: &Batches) -> u64 {
    batches.size_bytes().max(batches.decompressed_bytes() / MAX_DECOMPRESSION_RATIO) as u64
}

/// Returns the affected file if `error` was caused by a full disk or an exceeded quota.
fn disk_full_path(error: &Error) -> Option<PathBuf> {
    let disk_full_kinds = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
    match error {
        Error::Io { source, path, .. } if disk_full_kinds.contains(&source.kind()) => Some(path.clone()),
        _ => None,
    }
}
