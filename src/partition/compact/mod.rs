//! Log compaction, which retains the latest record of each key, like Kafka's `LogCleaner`.
//!
//! A round selects the cleanable range (`select`), captures its inputs (`plan`) and makes two passes. `map_pass` finds
//! the latest offset of each dirty key. `copy_pass` rewrites the log up to the end of that map, applying
//! `record_filter`, and replaces the old segments (`swap`).
//!
//! The work is split into bounded steps, and the caller can stop after any of them. Appends are only blocked during a
//! swap: the writer lock is not held while segment data is read, written or synced. Readers see either the old segments
//! or the new ones.
//!
//! # Invariants
//!
//! - Record offsets never change, nor do a batch's offset range, sequence numbers and leader epoch.
//! - Only sealed, synced segments below the last stable offset are compacted. A record is never removed in favour of
//!   one that a power loss, truncation or abort could undo.
//! - Truncation, reopening, closing, retention pins and config changes take priority. If they invalidate the plan
//!   ([`CompactionPlan::is_valid`]), the round is abandoned and output that has not been swapped in is deleted.
//! - Retriable failures are retried a limited number of times with increasing backoff. Other failures make the
//!   partition uncleanable until it is reopened. [`Partition::compaction_error`] reports both.

mod copy_pass;
mod grouping;
mod live_counts;
mod map_pass;
mod offset_map;
mod plan;
mod record_filter;
mod report;
mod segment_writer;
mod select;
mod swap;

use std::cell::RefCell;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

pub use report::{CompactionReport, CompactionStatus, CompactionStopReason};

use super::offset_checkpoints::CheckpointKind;
use super::{Inner, Partition};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::CleanerConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::random::Random;
use crate::trace;
use crate::types::Offset;

use copy_pass::{CopyPass, CopyStatus};
use map_pass::{MapPass, MapStatus, RecordCounter};
use plan::{CompactionPlan, Planner, TimestampCache};

/// `compact_all` gives up after this many interrupted rounds.
const MAX_INTERRUPTIONS: usize = 16;
/// I/O budget per step for `compact_all` and standalone maintenance.
const STEP_BYTES: u64 = 8 << 20;
/// The partition becomes uncleanable after this many retriable failures in a row.
const MAX_CONSECUTIVE_FAILURES: u32 = 10;

/// Compaction state of one partition.
#[derive(Debug)]
pub(super) struct Cleaner {
    config: CleanerConfig,
    random: Random,
    round: Option<Round>,
    /// End of the backoff after a retriable failure.
    retry_at: Option<MonotonicTime>,
    /// Id of the most recent round. Ids count up from 1.
    last_started_round: u64,
    /// Id of the last round that compacted its whole cleanable range.
    last_completed_round: u64,
    timestamp_cache: RefCell<TimestampCache>,
}

/// The most recent compaction failure.
#[derive(Clone, Debug)]
pub(super) struct CleanerFailure {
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
    /// Start unless a round with a higher id than this has completed.
    ForceAfter(u64),
}

/// One execution of a [`CompactionPlan`].
#[derive(Debug)]
struct Round {
    id: u64,
    plan: CompactionPlan,
    phase: Phase,
    report: CompactionReport,
}

#[derive(Debug)]
enum Phase {
    Count(RecordCounter),
    Map(MapPass),
    Copy(Box<CopyPass>),
}

/// Result of one step of a round.
enum StepResult {
    InProgress { bytes: u64 },
    Finished(CompactionStopReason),
}

impl Round {
    /// Returns whether the plan is still valid up to the end of the group being written.
    fn is_valid(&self, inner: &Inner) -> bool {
        let end = match &self.phase {
            Phase::Copy(copy_pass) => copy_pass.group_end_offset(&self.plan),
            Phase::Count(_) | Phase::Map(_) => Offset::ZERO,
        };
        self.plan.is_valid(inner, &inner.writer.lock(), end)
    }
}

impl Cleaner {
    pub(super) fn new(config: CleanerConfig) -> Self {
        let (random, timestamp_cache) = (Random::from_system(), RefCell::default());
        Self {
            config,
            random,
            round: None,
            retry_at: None,
            last_started_round: 0,
            last_completed_round: 0,
            timestamp_cache,
        }
    }

    /// Abandons the current round and clears the backoff.
    pub(super) fn reset(&mut self) {
        self.round = None;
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

impl Partition {
    /// Runs compaction for roughly `budget_bytes` of reads and writes.
    ///
    /// Continues the round in progress, or starts one if `min.cleanable.dirty.ratio` or `max.compaction.lag.ms` is
    /// exceeded. Concurrent calls are serialized.
    ///
    /// The active segment is never compacted; use [`Partition::roll`] to seal it. Compaction also stops at the first
    /// segment protected by an open transaction, a [`RetentionPin`](crate::partition::RetentionPin) or `min.compaction.lag.ms`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Poisoned`], [`Error::Closed`] or [`Error::Forked`] if the partition is not writable.
    ///
    /// Other errors, such as [`Error::Io`] and [`Error::Corrupt`], are also reported by
    /// [`Partition::compaction_error`]. After a retriable error, compaction pauses for an increasing multiple of
    /// [`backoff`](crate::config::CleanerConfig::backoff). After any other error, or ten failures in a row, it is disabled
    /// until the partition is reopened.
    pub fn compact(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus> {
        self.inner.compact(now, budget_bytes, RoundTrigger::IfNeeded)
    }

    /// Compacts everything that is currently cleanable, regardless of the dirty ratio.
    ///
    /// Finishes any round in progress first. Segments that are already clean are rewritten too, which removes expired
    /// tombstones.
    ///
    /// ```
    /// use taffrail::clock::{Clock, SystemClock};
    /// use taffrail::config::CleanupPolicy;
    /// use taffrail::{BatchBuilder, Partition, PartitionConfig, ReadOptions, Record};
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path().join("themes-0");
    /// let partition = Partition::open(&path, PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact))?;
    /// for (user, theme) in [("ana", "dark"), ("bo", "light"), ("ana", "light")] {
    ///     let mut batch = BatchBuilder::new();
    ///     batch.push(&Record::new(theme).key(user))?;
    ///     partition.append(&mut batch)?.wait()?;
    /// }
    /// partition.roll()?;
    /// let report = partition.compact_all(SystemClock.now())?;
    /// assert_eq!((report.records_kept, report.records_dropped), (2, 1));
    /// let data = partition.read(partition.log_start_offset(), ReadOptions::default())?;
    /// assert_eq!(data.records().next().and_then(|record| record.value_str()), Some("light"));
    /// # partition.close()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::PolicyViolation`] if the cleanup policy does not include compaction. Otherwise fails like
    /// [`Partition::compact`]. A full disk is reported as [`CompactionStopReason::DiskFull`] rather than as an error.
    pub fn compact_all(&self, now: ClockReading) -> Result<CompactionReport> {
        let inner = &*self.inner;
        inner.check_writable()?;
        if !inner.settings.is_compacted() {
            return Err(Error::PolicyViolation("compact_all requires a cleanup policy that includes compact"));
        }
        let mut total = inner.empty_compaction_report();
        // A round that is already running may not cover segments sealed since it started.
        let previous_round = inner.cleaner.lock().last_started_round;
        let mut interruptions = 0;
        loop {
            let report = match inner.compact(now, STEP_BYTES, RoundTrigger::ForceAfter(previous_round))? {
                CompactionStatus::Idle => break,
                CompactionStatus::InProgress { .. } => continue,
                CompactionStatus::Finished(report) => *report,
            };
            interruptions += usize::from(matches!(report.stop_reason, CompactionStopReason::Interrupted));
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
        let stop_reason = if inner.settings.is_compacted() {
            CompactionStopReason::Complete
        } else {
            CompactionStopReason::Interrupted
        };
        Ok(CompactionReport { stop_reason, ..total })
    }

    /// Returns the most recent compaction error, if any.
    ///
    /// If its [kind](Error::kind) is [`ErrorKind::Retriable`], compaction is attempted up to ten times, and a
    /// successful round clears the error. Otherwise compaction is disabled. [`Partition::reopen`] clears the error in
    /// either case.
    #[must_use]
    pub fn compaction_error(&self) -> Option<Error> {
        self.inner.cleaner_failure.lock().as_ref().map(|failure| failure.error.clone())
    }

    /// Returns the dirty ratio, or `None` if the partition should not be compacted at `now`.
    pub(crate) fn dirty_ratio(&self, now: ClockReading) -> Result<Option<DirtyRatio>> {
        let inner = &*self.inner;
        if !inner.settings.is_compacted() || inner.is_uncleanable() || !self.is_writable() {
            return Ok(None);
        }
        let Some(mut cleaner) = inner.cleaner.try_lock() else { return Ok(None) };
        if cleaner.retry_at.is_some_and(|retry_at| now.monotonic < retry_at) {
            return Ok(None);
        }
        let selected = inner.planner().select(inner, &cleaner.timestamp_cache, now.wall);
        // Compaction would hit the same error, so count it as a failure.
        let selected = selected.inspect_err(|error| inner.record_cleaner_failure(&mut cleaner, now, error))?;
        let selection = selected.filter(|selection| selection.needs_compaction);
        Ok(selection.map(|selection| {
            let (dirty_bytes, total_bytes) = selection.dirty_ratio();
            DirtyRatio { dirty_bytes, total_bytes }
        }))
    }
}

impl Inner {
    /// Runs one compaction step for a standalone partition, and returns the report if a round finished. Errors are
    /// recorded rather than returned.
    pub(super) fn compact_standalone(&self, now: ClockReading) -> Option<CompactionReport> {
        if !self.dir.is_standalone() || self.is_uncleanable() {
            return None;
        }
        // If compaction was disabled mid-round, run once more to abandon that round.
        let is_in_progress = || self.cleaner.try_lock().is_some_and(|cleaner| cleaner.round.is_some());
        if !self.settings.is_compacted() && !is_in_progress() {
            return None;
        }
        match self.compact(now, STEP_BYTES, RoundTrigger::IfNeeded) {
            Ok(CompactionStatus::Finished(report)) => Some(*report),
            Ok(CompactionStatus::Idle | CompactionStatus::InProgress { .. }) | Err(_) => None,
        }
    }

    fn is_uncleanable(&self) -> bool {
        self.cleaner_failure.lock().as_ref().is_some_and(|failure| failure.is_permanent)
    }

    fn min_pinned_offset(&self) -> Option<Offset> {
        self.pins.min_offset()
    }

    fn planner(&self) -> Planner {
        Planner::new(self, &self.writer.lock())
    }

    fn empty_compaction_report(&self) -> CompactionReport {
        let cleaned_offset = self.writer.lock().cleaned_offset.unwrap_or(self.published.view().log_start);
        CompactionReport { cleaned_offset, ..CompactionReport::default() }
    }

    /// Implements [`Partition::compact`], with `trigger` deciding whether to start a round.
    fn compact(&self, now: ClockReading, budget_bytes: u64, trigger: RoundTrigger) -> Result<CompactionStatus> {
        self.check_writable()?;
        let mut cleaner = self.cleaner.lock();
        self.check_writable()?;
        if let Some(failure) = self.cleaner_failure.lock().as_ref().filter(|failure| failure.is_permanent) {
            return Err(failure.error.clone());
        }
        let result = self.run_compaction(&mut cleaner, now, budget_bytes, trigger);
        result.or_else(|error| self.handle_compaction_error(&mut cleaner, now, error))
    }

    fn run_compaction(
        &self,
        cleaner: &mut Cleaner,
        now: ClockReading,
        budget_bytes: u64,
        trigger: RoundTrigger,
    ) -> Result<CompactionStatus> {
        if cleaner.round.is_none() {
            cleaner.round = self.begin_round(cleaner, now, trigger)?;
        }
        let Some(round) = &mut cleaner.round else { return Ok(CompactionStatus::Idle) };
        let mut processed_bytes = 0;
        while processed_bytes < budget_bytes.max(1) {
            if !round.is_valid(self) {
                return Ok(self.end_round(cleaner, CompactionStopReason::Interrupted));
            }
            let step = self.step_round(round, &cleaner.config, &mut cleaner.random);
            // A concurrent truncation can remove or replace the bytes being read. That is not corruption.
            let was_interrupted = step.is_err() && !round.is_valid(self);
            match if was_interrupted { Ok(StepResult::Finished(CompactionStopReason::Interrupted)) } else { step }? {
                StepResult::InProgress { bytes } => processed_bytes += bytes.max(1),
                StepResult::Finished(stop_reason) => return Ok(self.end_round(cleaner, stop_reason)),
            }
        }
        Ok(CompactionStatus::InProgress { bytes: processed_bytes })
    }

    fn end_round(&self, cleaner: &mut Cleaner, stop_reason: CompactionStopReason) -> CompactionStatus {
        let Some(round) = cleaner.round.take() else { return CompactionStatus::Idle };
        cleaner.reset();
        if stop_reason == CompactionStopReason::Complete {
            cleaner.last_completed_round = round.id;
        }
        if matches!(stop_reason, CompactionStopReason::Complete | CompactionStopReason::MapFull) {
            *self.cleaner_failure.lock() = None;
        }
        CompactionStatus::Finished(Box::new(
            self.log_compaction_report(CompactionReport { stop_reason, ..round.report }),
        ))
    }

    fn begin_round(&self, cleaner: &mut Cleaner, now: ClockReading, trigger: RoundTrigger) -> Result<Option<Round>> {
        let is_forced = match trigger {
            RoundTrigger::ForceAfter(previous_round) if cleaner.last_completed_round > previous_round => {
                return Ok(None);
            }
            RoundTrigger::IfNeeded if cleaner.retry_at.is_some_and(|retry_at| now.monotonic < retry_at) => {
                return Ok(None);
            }
            RoundTrigger::ForceAfter(_) => true,
            RoundTrigger::IfNeeded => false,
        };
        let planner = self.planner();
        let selected = planner.select(self, &cleaner.timestamp_cache, now.wall)?;
        let Some(selection) = selected.filter(|selection| selection.needs_compaction || is_forced) else {
            return Ok(None);
        };
        let Some(plan) = planner.plan(self, selection, now.wall)? else { return Ok(None) };
        cleaner.last_started_round += 1;
        let phase = Phase::Count(RecordCounter::new(&plan));
        let report = CompactionReport { rounds: 1, ..self.empty_compaction_report() };
        Ok(Some(Round { id: cleaner.last_started_round, plan, phase, report }))
    }

    fn step_round(&self, round: &mut Round, config: &CleanerConfig, random: &mut Random) -> Result<StepResult> {
        let Round { plan, phase, report, .. } = round;
        let io_buffer_size = config.io_buffer_size as u64;
        match phase {
            Phase::Count(counter) => {
                if let Some(bytes) = counter.step(plan)? {
                    return Ok(StepResult::InProgress { bytes });
                }
                let map_pass = counter.start_map_pass(plan, config, random)?;
                report.map_bytes = map_pass.map.size_bytes();
                *phase = Phase::Map(map_pass);
                Ok(StepResult::InProgress { bytes: 0 })
            }
            Phase::Map(map_pass) => match map_pass.step(plan, io_buffer_size)? {
                MapStatus::InProgress { bytes } => Ok(StepResult::InProgress { bytes }),
                MapStatus::Complete | MapStatus::Full => {
                    // The mapped records must be durable before the records they supersede are removed. So must their
                    // commit markers, which may be in the active segment.
                    self.sync_sealed()?;
                    if self.has_transactions.load(Ordering::Acquire) {
                        self.flush()?;
                    }
                    report.keys = map_pass.map.key_count();
                    let end = map_pass.end;
                    *phase = Phase::Copy(Box::new(CopyPass::new(map_pass.take_map(), end, plan)));
                    Ok(StepResult::InProgress { bytes: 0 })
                }
            },
            Phase::Copy(copy_pass) => match copy_pass.step(self, plan, io_buffer_size, report)? {
                CopyStatus::InProgress { bytes } => Ok(StepResult::InProgress { bytes }),
                CopyStatus::Interrupted => Ok(StepResult::Finished(CompactionStopReason::Interrupted)),
                CopyStatus::Complete => self.checkpoint_cleaned_offset(plan, copy_pass.map_end, report),
            },
        }
    }

    /// Records that everything below `end` has been compacted.
    fn checkpoint_cleaned_offset(
        &self,
        plan: &CompactionPlan,
        end: Offset,
        report: &mut CompactionReport,
    ) -> Result<StepResult> {
        let mut writer = self.writer.lock();
        self.check_writable()?;
        if !plan.is_valid(self, &writer, Offset::ZERO) {
            return Ok(StepResult::Finished(CompactionStopReason::Interrupted));
        }
        let cleaned = end.max(plan.selection.first_dirty);
        self.dir.stage_checkpoint(CheckpointKind::Cleaner, cleaned)?;
        writer.cleaned_offset = Some(cleaned);
        report.cleaned_offset = cleaned;
        let is_complete = end >= plan.selection.first_uncleanable;
        Ok(StepResult::Finished(if is_complete {
            CompactionStopReason::Complete
        } else {
            CompactionStopReason::MapFull
        }))
    }

    fn log_compaction_report(&self, report: CompactionReport) -> CompactionReport {
        trace::info(&self.dir.path, || format!("compaction finished: {report}"));
        report
    }

    /// Abandons the round. A full disk becomes a report; other errors are recorded and returned.
    fn handle_compaction_error(
        &self,
        cleaner: &mut Cleaner,
        now: ClockReading,
        error: Error,
    ) -> Result<CompactionStatus> {
        let report = cleaner.round.take().map_or_else(|| self.empty_compaction_report(), |round| round.report);
        cleaner.reset();
        if let Some(path) = disk_full_path(&error) {
            cleaner.retry_at = Some(now.monotonic.after(cleaner.config.backoff));
            let report = CompactionReport { stop_reason: CompactionStopReason::DiskFull { path }, ..report };
            return Ok(CompactionStatus::Finished(Box::new(self.log_compaction_report(report))));
        }
        self.record_cleaner_failure(cleaner, now, &error);
        Err(error)
    }

    /// Schedules a retry, or marks the partition as uncleanable.
    fn record_cleaner_failure(&self, cleaner: &mut Cleaner, now: ClockReading, error: &Error) {
        // These errors concern the whole partition, which reports them itself.
        if matches!(error, Error::Poisoned { .. } | Error::Closed { .. } | Error::Forked) {
            return;
        }
        let mut failure = self.cleaner_failure.lock();
        let attempts = failure.as_ref().map_or(0, |failure| failure.attempts) + 1;
        let is_permanent = error.kind() != ErrorKind::Retriable || attempts >= MAX_CONSECUTIVE_FAILURES;
        if is_permanent {
            trace::warn(&self.dir.path, || format!("compaction disabled until the partition is reopened: {error}"));
        } else {
            let backoff = cleaner.config.backoff.saturating_mul(attempts);
            cleaner.retry_at = Some(now.monotonic.after(backoff));
            trace::warn(&self.dir.path, || format!("compaction failed, retrying in {backoff:?}: {error}"));
        }
        *failure = Some(CleanerFailure { error: error.clone(), attempts, is_permanent });
    }
}

/// Returns the affected file if `error` was caused by a full disk or an exceeded quota.
fn disk_full_path(error: &Error) -> Option<PathBuf> {
    let disk_full_kinds = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
    match error {
        Error::Io { source, path, .. } if disk_full_kinds.contains(&source.kind()) => Some(path.clone()),
        _ => None,
    }
}
