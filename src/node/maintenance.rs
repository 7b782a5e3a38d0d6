//! Runs a node's periodic jobs. They update the local partitions to match the metadata, apply retention, refill the
//! disk reserve (a file that sets space aside for recovering from a full disk), report metrics, save checkpoints, erase
//! the journal's copies of records, and scrub (verify stored records). They also store the current time, against which
//! the next run checks its clock.
//!
//! A process can end before retention is first due. Retention therefore *catches up*, which means that it runs outside
//! its schedule. It does so when a log closes after a *short run* of less than [`SHORT_RUN`], and soon after opening if
//! the previous process did not close the log. Compaction also catches up at the close of a short run.
//!
//! Retention never runs while the log opens. Until the open has returned, the application can neither change its
//! retention settings nor set its pins, which protect records from deletion.

use std::sync::Arc;
use std::time::Duration;

use super::retention::{MAX_INITIAL_DELAY, RetentionManager};
use super::retention_holds::HeldGroupOffsets;
use crate::clock::{Clock, ClockReading, MonotonicTime};
use crate::controller::client::ControllerClient;
use crate::directory::base_components::BaseComponents;
use crate::directory::local_topics::{Topic, Topics};
use crate::directory::log_manager::LogManager;
use crate::directory::scrubber::{ScrubOptions, Scrubber};
use crate::error::{Error, Result};
use crate::metadata::cache::MetadataCache;
use crate::metadata::internal_topics;
use crate::metadata::state_machine::{check_default_factor, is_internal};
use crate::partition::MIN_CHECKPOINT_INTERVAL;
use crate::partition::journal::ERASURE_INTERVAL;
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::Worker;
use crate::runtime::thread_group::{DiskJob, ThreadGroup};
use crate::util::sync::Mutex;
use crate::util::{metrics, trace};

pub(crate) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(MAINTENANCE_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");
pub(crate) const CHECKPOINT_INTERVAL: Duration = MIN_CHECKPOINT_INTERVAL;
const _: () = assert!(CHECKPOINT_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");
const METRICS_INTERVAL: Duration = Duration::from_secs(10);
/// The time after opening at which retention catches up, if the log was not closed.
const CATCH_UP_DELAY: Duration = Duration::from_millis(250);
/// A log that closes sooner than this after opening may not have applied retention yet. A longer run has had time to
/// join its cluster and to apply retention, whatever the check interval is.
const SHORT_RUN: Duration = Duration::from_secs(60);
const _: () =
    assert!(SHORT_RUN.as_millis() > MAX_INITIAL_DELAY.as_millis(), "a run could end without applying retention");

/// Runs each periodic job at its own interval.
pub(crate) struct Maintenance {
    env: Arc<Environment>,
    metadata: Arc<MetadataCache>,
    controller: Arc<ControllerClient>,
    log_manager: Arc<LogManager>,
    retention: RetentionManager,
    scrubber: Scrubber,
    timers: Mutex<Timers>,
    opened_at: MonotonicTime,
    /// When retention must catch up, or `None` if no catch-up is pending.
    catch_up_at: Mutex<Option<MonotonicTime>>,
}

struct Timers {
    maintenance: Timer,
    checkpoint: Timer,
    metrics: Timer,
    journal_erasure: Timer,
}

struct Timer {
    interval: Duration,
    due: MonotonicTime,
}

impl Timer {
    fn start(interval: Duration, now: MonotonicTime) -> Self {
        Self { interval, due: now.after(interval) }
    }

    fn restart_if_due(&mut self, now: MonotonicTime) -> bool {
        let is_due = now >= self.due;
        if is_due {
            self.due = now.after(self.interval);
        }
        is_due
    }
}

impl Maintenance {
    pub(crate) fn new(
        base: &BaseComponents,
        controller: Arc<ControllerClient>,
        retention: RetentionManager,
        scrub: ScrubOptions,
    ) -> Self {
        let now = base.env.clock().monotonic();
        let timers = Mutex::new(Timers {
            maintenance: Timer::start(MAINTENANCE_INTERVAL, now),
            checkpoint: Timer::start(CHECKPOINT_INTERVAL, now),
            metrics: Timer::start(METRICS_INTERVAL, now),
            journal_erasure: Timer::start(ERASURE_INTERVAL, now),
        });
        let scrubber = Scrubber::new(Arc::clone(&base.env), Arc::clone(base.log_manager.topics()), scrub);
        Self {
            env: Arc::clone(&base.env),
            metadata: Arc::clone(&base.metadata),
            controller,
            log_manager: Arc::clone(&base.log_manager),
            retention,
            scrubber,
            timers,
            opened_at: now,
            catch_up_at: Mutex::new(None),
        }
    }

    pub(crate) const fn scrubber(&self) -> &Scrubber {
        &self.scrubber
    }

    pub(crate) const fn retention(&self) -> &RetentionManager {
        &self.retention
    }

    /// Makes retention catch up soon, because the previous process did not close the log.
    pub(crate) fn schedule_catch_up(&self) {
        *self.catch_up_at.lock() = Some(self.env.clock().monotonic().after(CATCH_UP_DELAY));
    }

    /// Prepares retention to catch up at the close. Returns the committed offsets of the groups for which a hold
    /// retains records, which [`Self::finish_short_run`] needs. Returns `None` if the run was not short, or if the log
    /// has already closed or failed.
    pub(crate) fn prepare_close(&self) -> Option<HeldGroupOffsets> {
        let is_short = self.env.clock().monotonic() < self.opened_at.after(SHORT_RUN);
        if !is_short || self.env.check_open().is_err() {
            return None;
        }
        Some(self.prepare_catch_up())
    }

    /// Makes retention catch up, unless the run has only read or administered the log.
    pub(crate) fn finish_short_run(&self, group_offsets: &HeldGroupOffsets) {
        if has_new_user_records(&self.log_manager.topics().snapshot()) {
            self.retention.catch_up(group_offsets, self.log_manager.reclaimer());
        }
    }

    /// Makes compaction catch up. A run that has only read or administered the log compacts only the internal topics
    /// that it has written to.
    pub(crate) fn compact_after_short_run(&self) {
        let mut topics = Topics::clone(&self.log_manager.topics().snapshot());
        if !has_new_user_records(&topics) {
            topics.retain(|_, topic| has_new_records(topic));
        }
        if !topics.is_empty() {
            self.log_manager.cleaner().catch_up(&topics);
        }
    }

    fn prepare_catch_up(&self) -> HeldGroupOffsets {
        // Apply pending configuration changes before retention deletes anything.
        self.controller.reconcile();
        self.retention.group_offsets()
    }

    /// Runs the work that is repeated at every [`MAINTENANCE_INTERVAL`].
    fn maintain(&self, now: ClockReading) {
        // Apply pending configuration changes before retention deletes anything.
        self.controller.reconcile();
        let reserve = self.log_manager.reserve();
        self.retention.maintain_partitions(now, self.log_manager.reclaimer());
        if let Some(tier) = self.log_manager.tier() {
            tier.request_inspections();
        }
        if !reserve.is_complete()
            && let Err(error) = self.run_if_open(|| reserve.refill())
        {
            report_error!(self.env, &error, "failed to refill the disk reserve");
        }
        if let Some(partition) = self.log_manager.metadata_partition()
            && let Err(error) = partition.maintenance().run_at(now)
        {
            report_error!(self.env, &error, "failed to maintain the metadata log");
        }
        self.store_time_if_due(now);
        self.log_manager.report_journal_errors();
        self.report_topic_settings();
        self.scrub(now);
    }

    /// Reports the topics that have too few replicas by accident, or that lack a setting of the cluster.
    fn report_topic_settings(&self) {
        let image = self.metadata.image();
        for topic in image.topics() {
            if let Err(error) = check_default_factor(&image, topic) {
                report_error!(self.env, &error, topic = &topic.name, "failed to replicate a topic to three nodes");
            }
            if let Some(cluster) = self.env.cluster()
                && is_internal(&topic.name)
                && let Err(error) = internal_topics::check_durability(&topic.name, &topic.config, cluster)
            {
                report_error!(self.env, &error, topic = &topic.name, "failed to apply a setting of the cluster");
            }
        }
    }

    fn scrub(&self, now: ClockReading) {
        let job = self.retention.threads().begin(DiskJob::Scrub);
        let progress = self.scrubber.run(now.wall);
        drop(job);
        if let Some(progress) = progress
            && let Err(error) = self.run_if_open(|| self.scrubber.save(&progress))
        {
            report_error!(self.env, &error, "failed to save the progress of scrubbing");
        }
    }

    fn store_time_if_due(&self, now: ClockReading) {
        let monitor = self.env.clock_monitor();
        if monitor.is_store_due(now)
            && let Err(error) = self.run_if_open(|| monitor.store(self.env.storage(), now))
        {
            report_error!(self.env, &error, "failed to store the time");
        }
    }

    /// Stores the current time, against which the next run checks its clock. A failure is only logged, because it loses
    /// no data.
    pub(crate) fn store_before_close(&self) {
        if let Err(error) = self.run_if_open(|| self.env.clock_monitor().store(self.env.storage(), self.env.now())) {
            trace::warn!(self.env, error = &error, "failed to store the time");
        }
    }

    /// Runs `operation` unless the node has closed or failed. Holds the admin lock, which serializes changes to the log
    /// directory, so that a concurrent shutdown cannot release the directory's file lock meanwhile.
    fn run_if_open(&self, operation: impl Fn() -> Result<()>) -> Result<()> {
        self.controller.exclusively(&|| {
            if self.env.check_open().is_err() {
                return Ok(());
            }
            operation()
        })
    }

    fn report_error_count(&self) {
        let count = self.env.current_errors().len();
        metrics::BACKGROUND_ERRORS.set(&[], metrics::to_f64(count as u64));
    }
}

/// Returns whether records were appended to `topic` since the log was opened.
fn has_new_records(topic: &Topic) -> bool {
    topic.local_partitions().any(|partition| partition.maintenance().append_totals().records > 0)
}

fn has_new_user_records(topics: &Topics) -> bool {
    topics.values().any(|topic| !is_internal(&topic.name) && has_new_records(topic))
}

impl Worker for Maintenance {
    fn thread_name(&self) -> &'static str {
        "taffrail-maint"
    }

    fn threads(&self) -> Option<&ThreadGroup> {
        Some(self.retention.threads())
    }

    fn next_run(&self) -> MonotonicTime {
        let scheduled = self.timers.lock().maintenance.due;
        self.catch_up_at.lock().map_or(scheduled, |time| time.min(scheduled))
    }

    /// Always returns a full interval, so that the thread pauses even after a run that took longer than the interval.
    fn sleep_duration(&self, _clock: &dyn Clock) -> Duration {
        if self.catch_up_at.lock().is_some() { CATCH_UP_DELAY } else { MAINTENANCE_INTERVAL }
    }

    fn run(&self, now: ClockReading) {
        let catch_up = self.catch_up_at.lock().take_if(|time| *time <= now.monotonic);
        if catch_up.is_some() {
            let group_offsets = self.prepare_catch_up();
            self.retention.catch_up(&group_offsets, self.log_manager.reclaimer());
            // The previous run did not close the log. If every run ended in a power loss, an unsynced time might never
            // reach the disk, so sync this one.
            if let Err(error) = self.run_if_open(|| self.env.clock_monitor().store_durably(self.env.storage(), now)) {
                report_error!(self.env, &error, "failed to store the time");
            }
        }
        let mut timers = self.timers.lock();
        let is_maintenance_due = timers.maintenance.restart_if_due(now.monotonic);
        let is_checkpoint_due = timers.checkpoint.restart_if_due(now.monotonic);
        let are_metrics_due = timers.metrics.restart_if_due(now.monotonic);
        let is_erasure_due = timers.journal_erasure.restart_if_due(now.monotonic);
        drop(timers);
        if is_erasure_due {
            self.log_manager.erase_journal();
        }
        if is_maintenance_due {
            self.maintain(now);
        }
        if are_metrics_due {
            self.log_manager.metrics().report_topics();
            self.env.client_gauges().report();
        }
        if is_checkpoint_due && let Err(error) = self.run_if_open(|| self.log_manager.save_checkpoints()) {
            report_error!(self.env, &error, "failed to write checkpoints");
        }
        if is_maintenance_due {
            self.env.background_errors().remove_expired(now.monotonic);
            self.report_error_count();
        }
    }

    /// Handles a failure of the node. A standalone log poisons its partitions, so that they reject writes and wake the
    /// threads that wait for them. In a cluster, the replicas give up their leadership instead.
    fn fail(&self, error: &Error) {
        if !self.env.has_failover() {
            self.log_manager.fail_partitions(error);
        }
        self.report_error_count();
    }
}
