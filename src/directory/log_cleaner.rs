//! Selects partitions for compaction and throttles the work.
//!
//! The cleaner compacts the dirtiest partition in steps, and finishes it before selecting another. With an I/O limit,
//! it pauses after each step. If no partition needs compaction, it waits for the configured backoff. If compaction
//! fails, the partition stores the error. Depending on the error, the partition is then skipped for a while or until it
//! is reopened.
//!
//! The internal topics are replayed whenever their coordinators load, so they must stay small. The cleaner rolls their
//! segments long before they are full, and the coordinators' appends end its backoff.

use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::local_topics::{LocalTopics, Topic, Topics};
use super::metrics::report_compaction_metrics;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::CleanerConfig;
use crate::error::{Error, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::is_internal;
use crate::partition::{CloseBudget, CompactionReport, CompactionStatus, DirtyRatio, EarlyRemoval, Partition};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::Worker;
use crate::runtime::throttle::transfer_time;
use crate::util::sync::{Mutex, Signal};
use crate::util::trace;

/// The maximum number of bytes of I/O in one compaction step.
const MAX_STEP_BYTES: u64 = 4 << 20;
/// With an I/O limit, each second's budget is divided into this many steps.
const STEPS_PER_SECOND: u64 = 20;
/// The smallest I/O budget of a step, however low the I/O limit is.
const MIN_STEP_BYTES: u64 = 64 << 10;
/// The first backoff of a node in a cluster.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// How long after rolling an internal topic the cleaner looks for work again. The sealed segment often ends with an
/// open transaction, which finishes in a moment.
const RECHECK_DELAY: Duration = Duration::from_millis(100);
/// The minimum of [`internal_roll_bytes`].
const MIN_INTERNAL_ROLL_BYTES: u64 = 128 << 10;
/// What each local partition adds to [`internal_roll_bytes`].
const INTERNAL_ROLL_BYTES_PER_PARTITION: u64 = 16 << 10;

/// Schedules compaction across all partitions, like Kafka's `LogCleaner`.
pub(crate) struct LogCleaner {
    env: Arc<Environment>,
    topics: Arc<LocalTopics>,
    config: CleanerConfig,
    started_at: MonotonicTime,
    /// The topic id and index of the partition being compacted. Locked for the duration of a step.
    in_progress: Mutex<Option<PartitionId>>,
    /// Has a lock of its own, so that `Log::next_tick` does not wait for a step.
    next_run: Mutex<NextRun>,
    /// [`RECHECK_DELAY`] after the last roll of an internal topic. A backoff that starts before this time ends no
    /// later.
    recheck_at: Mutex<MonotonicTime>,
    /// The bytes that the coordinators have appended since the cleaner last looked for work.
    internal_bytes: AtomicU64,
    signal: Arc<Signal>,
}

#[derive(Clone, Copy)]
enum NextRun {
    At(MonotonicTime),
    /// At `end`, or as soon as the coordinators have appended `max_internal_bytes`.
    AfterBackoff {
        end: MonotonicTime,
        max_internal_bytes: u64,
    },
}

impl LogCleaner {
    pub(crate) fn new(env: Arc<Environment>, topics: Arc<LocalTopics>, config: CleanerConfig) -> Self {
        let now = env.clock().monotonic();
        Self {
            env,
            topics,
            config,
            started_at: now,
            in_progress: Mutex::new(None),
            next_run: Mutex::new(NextRun::At(now)),
            recheck_at: Mutex::new(now),
            internal_bytes: AtomicU64::new(0),
            signal: Arc::new(Signal::default()),
        }
    }

    /// Records that a coordinator has appended `bytes` to an internal topic.
    pub(crate) fn on_internal_append(&self, bytes: u64) {
        self.internal_bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.is_backoff_interrupted() {
            self.signal.raise();
        }
    }

    fn is_backoff_interrupted(&self) -> bool {
        let NextRun::AfterBackoff { max_internal_bytes, .. } = *self.next_run.lock() else { return false };
        self.internal_bytes.load(Ordering::Relaxed) >= max_internal_bytes
    }

    /// Rolls each partition of an internal topic whose active segment is worth compacting. The segment must have
    /// reached [`internal_roll_bytes`], and be larger than the compacted part, so that a compaction can halve the
    /// partition.
    fn roll_internal_partitions(&self, topics: &Topics, now: ClockReading) {
        let min_bytes = internal_roll_bytes(topics);
        let internal_topics = topics.values().filter(|topic| is_internal(&topic.name));
        for partition in internal_topics.flat_map(|topic| topic.local_partitions()) {
            let Some(backlog) = partition.cleaner().backlog(now, EarlyRemoval::Nothing) else { continue };
            if backlog.active_bytes < min_bytes || backlog.active_bytes <= backlog.clean_bytes {
                continue;
            }
            match partition.roll() {
                Ok(()) => *self.recheck_at.lock() = now.monotonic.after(RECHECK_DELAY),
                Err(Error::Closed { .. }) => {}
                Err(error) => report_error!(
                    self.env,
                    &error,
                    partition = partition.name(),
                    "failed to roll a segment for compaction"
                ),
            }
        }
    }

    pub(crate) const fn config(&self) -> CleanerConfig {
        self.config
    }

    /// Compacts a partition immediately, regardless of its dirty ratio.
    pub(crate) fn compact(&self, topic: &str, partition: u32) -> Result<CompactionReport> {
        let local_topic = self.topics.get(topic)?;
        let report = local_topic.partition(partition)?.maintenance().compact_all_at(self.env.now())?;
        report_compaction_metrics(topic, &report);
        Ok(report)
    }

    /// Compacts the partitions of `topics` that need it while the log closes, until the time for that is used up. The
    /// cleaner's thread has already stopped.
    pub(crate) fn catch_up(&self, topics: &Topics) {
        let budget = CloseBudget::start(&**self.env.clock());
        let now = self.env.now();
        self.roll_internal_partitions(&self.topics.snapshot(), now);
        let compacted = topics.values().filter(|topic| topic.config.partition.cleanup_policy.compacts());
        let mut partitions: Vec<_> = compacted.flat_map(|topic| topic.local_partitions()).collect();
        // The smallest come first, so that a partition that is too large for any close cannot starve the others.
        partitions.sort_by_key(|partition| partition.stats().bytes);
        for partition in partitions {
            if !budget.allows_new_work() {
                break;
            }
            // A pin protects records until the application drops it. An application that exits drops all its pins, even
            // if its next run needs the records, so put the dropped pins back for this compaction.
            let _pin = partition.retention().pins.renew_released();
            let needs_compaction = partition.cleaner().dirty_ratio(now).is_some();
            if !needs_compaction {
                continue;
            }
            let early_removal =
                if is_internal(&partition.name().topic) { EarlyRemoval::Markers } else { EarlyRemoval::Nothing };
            partition.cleaner().compact_before_close(&budget, early_removal);
        }
    }

    /// Returns the `unfinished` partition of the previous step, if this node still has it. Otherwise rolls the internal
    /// topics that need it, and returns the dirtiest partition.
    fn select_partition<'t>(
        &self,
        topics: &'t Topics,
        unfinished: Option<PartitionId>,
        now: ClockReading,
    ) -> Option<SelectedPartition<'t>> {
        if let Some(id) = unfinished
            && let Some(selected) = find_partition(topics, id)
        {
            return Some(selected);
        }
        self.internal_bytes.store(0, Ordering::Relaxed);
        self.roll_internal_partitions(topics, now);
        dirtiest_partition(topics, now)
    }

    /// Returns how long to wait after finding no work.
    ///
    /// A node of a cluster opens its partitions after the cleaner has started, so the first searches find nothing. Its
    /// backoff therefore equals its uptime, until that reaches the configured backoff. A node that finds no work two
    /// seconds after its start thus looks again at four seconds, and then at eight.
    fn backoff(&self, now: MonotonicTime) -> Duration {
        let recheck_at = *self.recheck_at.lock();
        if now < recheck_at {
            return recheck_at.since(now).min(self.config.backoff);
        }
        let is_in_cluster = self.env.has_failover();
        if !is_in_cluster {
            return self.config.backoff;
        }
        let uptime = now.since(self.started_at);
        uptime.max(INITIAL_BACKOFF).min(self.config.backoff)
    }

    fn step_bytes(&self) -> u64 {
        match self.config.max_io_bytes_per_second {
            Some(rate) => (rate / STEPS_PER_SECOND).clamp(MIN_STEP_BYTES, MAX_STEP_BYTES),
            None => MAX_STEP_BYTES,
        }
    }

    /// Returns the earliest time for the next step after `bytes` of I/O.
    fn throttled_until(&self, now: MonotonicTime, bytes: u64) -> MonotonicTime {
        let Some(rate) = self.config.max_io_bytes_per_second.and_then(NonZeroU64::new) else { return now };
        now.after(transfer_time(bytes, rate))
    }
}

impl Worker for LogCleaner {
    fn thread_name(&self) -> &'static str {
        "taffrail-cleaner"
    }

    fn next_run(&self) -> MonotonicTime {
        if self.is_backoff_interrupted() {
            // Any time in the past makes the cleaner run at once.
            return self.started_at;
        }
        match *self.next_run.lock() {
            NextRun::At(time) | NextRun::AfterBackoff { end: time, .. } => time,
        }
    }

    fn signal(&self) -> Arc<Signal> {
        Arc::clone(&self.signal)
    }

    /// Runs one compaction step, unless the cleaner is throttled or backing off.
    fn run(&self, now: ClockReading) {
        // Skip the step if another thread is already compacting.
        let Some(mut in_progress) = self.in_progress.try_lock() else { return };
        if now.monotonic < self.next_run() {
            return;
        }
        let topics = self.topics.snapshot();
        let unfinished = in_progress.take();
        let selected = self.select_partition(&topics, unfinished, now);
        let Some(SelectedPartition { topic, index, partition }) = selected else {
            let end = now.monotonic.after(self.backoff(now.monotonic));
            *self.next_run.lock() = NextRun::AfterBackoff { end, max_internal_bytes: internal_roll_bytes(&topics) };
            return;
        };
        *self.next_run.lock() = NextRun::At(now.monotonic);
        let status = if is_internal(&topic.name) {
            // Remove a transaction's marker as soon as its records are gone. Each transactional offset commit would
            // otherwise leave a marker for `delete.retention.ms`.
            partition.cleaner().force_step(now, EarlyRemoval::Markers)
        } else {
            partition.maintenance().compact_at(now, self.step_bytes())
        };
        match status {
            Ok(CompactionStatus::InProgress { bytes }) => {
                *in_progress = Some(PartitionId::new(topic.id, index));
                *self.next_run.lock() = NextRun::At(self.throttled_until(now.monotonic, bytes));
            }
            // The next partition is selected without delay.
            Ok(CompactionStatus::Finished(report)) => report_compaction_metrics(&topic.name, &report),
            Ok(CompactionStatus::Idle) | Err(Error::Poisoned { .. } | Error::Closed { .. }) => {}
            Err(error) => trace::warn!(
                self.env,
                topic = &topic.name,
                index = index,
                error = &error,
                "failed to compact partition {index} of topic {}",
                topic.name
            ),
        }
    }
}

impl fmt::Debug for LogCleaner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogCleaner").field("config", &self.config).finish_non_exhaustive()
    }
}

/// Returns the size from which the active segment of an internal topic is rolled.
///
/// The size grows with the number of partitions, because so does the cost of each compaction. The cleaner searches all
/// partitions before it compacts, and a running backup has to go over them again afterwards.
fn internal_roll_bytes(topics: &Topics) -> u64 {
    let count = topics.values().flat_map(|topic| topic.local_partitions()).count();
    MIN_INTERNAL_ROLL_BYTES.max(count as u64 * INTERNAL_ROLL_BYTES_PER_PARTITION)
}

/// The partition that the next compaction step works on.
struct SelectedPartition<'t> {
    topic: &'t Topic,
    index: u32,
    partition: &'t Partition,
}

/// Returns a partition if this node still has it.
fn find_partition(topics: &Topics, PartitionId { topic_id, index }: PartitionId) -> Option<SelectedPartition<'_>> {
    let topic = topics.values().find(|topic| topic.id == topic_id)?;
    let partition = topic.partition(index).ok()?;
    Some(SelectedPartition { topic, index, partition })
}

/// Returns the partition with the highest dirty ratio among those that need compaction. The first one wins a tie.
fn dirtiest_partition(topics: &Topics, now: ClockReading) -> Option<SelectedPartition<'_>> {
    let mut dirtiest = None;
    let mut highest_ratio: Option<DirtyRatio> = None;
    for topic in topics.values().filter(|topic| topic.config.partition.cleanup_policy.compacts()) {
        for partition in topic.local_partitions() {
            let Some(ratio) = partition.cleaner().dirty_ratio(now) else { continue };
            let is_dirtiest = highest_ratio.is_none_or(|highest| ratio.exceeds(highest));
            if is_dirtiest {
                highest_ratio = Some(ratio);
                dirtiest = Some(SelectedPartition { topic, index: partition.name().partition, partition });
            }
        }
    }
    dirtiest
}
