//! Runs a node's periodic jobs. They update the local partitions to match the metadata, apply retention, refill the
//! disk reserve, report metrics and save checkpoints.

use std::sync::Arc;
use std::time::Duration;

use super::controller_client::ControllerClient;
use super::environment::Environment;
use super::log_manager::LogManager;
use super::retention::RetentionManager;
use super::scheduler::Worker;
use crate::clock::{Clock, ClockReading, MonotonicTime};
use crate::error::Error;
use crate::metrics;
use crate::sync::Mutex;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
const METRICS_INTERVAL: Duration = Duration::from_secs(10);

/// Runs each periodic job at its own interval.
pub(super) struct Maintenance {
    env: Arc<Environment>,
    controller: Arc<ControllerClient>,
    log_manager: Arc<LogManager>,
    retention: RetentionManager,
    last_runs: Mutex<LastRuns>,
}

/// The time at which each job last ran.
struct LastRuns {
    maintenance: MonotonicTime,
    checkpoint: MonotonicTime,
    metrics: MonotonicTime,
}

impl Maintenance {
    pub(super) fn new(
        env: Arc<Environment>,
        controller: Arc<ControllerClient>,
        log_manager: Arc<LogManager>,
        retention: RetentionManager,
    ) -> Self {
        let now = env.clock().monotonic();
        let last_runs = Mutex::new(LastRuns { maintenance: now, checkpoint: now, metrics: now });
        Self { env, controller, log_manager, retention, last_runs }
    }

    pub(super) const fn retention(&self) -> &RetentionManager {
        &self.retention
    }

    fn report_error_count(&self) {
        let count = self.env.current_errors().len();
        metrics::BACKGROUND_ERRORS.set(&[], metrics::to_f64(count as u64));
    }
}

impl Worker for Maintenance {
    fn thread_name(&self) -> &'static str {
        "taffrail-maint"
    }

    fn next_run(&self) -> MonotonicTime {
        self.last_runs.lock().maintenance.after(MAINTENANCE_INTERVAL)
    }

    /// Always returns a full interval, so that the thread pauses even after a run that took longer than the interval.
    fn sleep_duration(&self, _clock: &dyn Clock) -> Duration {
        MAINTENANCE_INTERVAL
    }

    fn run(&self, now: ClockReading) {
        let (should_maintain, should_checkpoint, should_report) = {
            let mut last_runs = self.last_runs.lock();
            let restart_if_elapsed = |last: &mut MonotonicTime, interval| {
                let elapsed = now.monotonic >= last.after(interval);
                *last = if elapsed { now.monotonic } else { *last };
                elapsed
            };
            let should_maintain = restart_if_elapsed(&mut last_runs.maintenance, MAINTENANCE_INTERVAL);
            let should_checkpoint = restart_if_elapsed(&mut last_runs.checkpoint, CHECKPOINT_INTERVAL);
            (should_maintain, should_checkpoint, restart_if_elapsed(&mut last_runs.metrics, METRICS_INTERVAL))
        };
        let errors = self.env.background_errors();
        if should_maintain {
            // Apply pending configuration changes before retention deletes anything.
            self.controller.reconcile();
            self.retention.maintain_partitions(now, self.log_manager.reclaimer());
            let reserve = self.log_manager.reserve();
            // Refill inside `exclusively`, so that a concurrent shutdown cannot unlock the directory meanwhile.
            let refill = || self.env.check_open().map_or(Ok(()), |()| reserve.refill());
            if !reserve.is_complete()
                && let Err(error) = self.controller.exclusively(refill)
            {
                errors.report("refill the disk reserve", &error);
            }
            if let Some(Err(error)) = self.log_manager.metadata_partition().map(|partition| partition.maintain(now)) {
                errors.report("maintain the metadata log", &error);
            }
            self.log_manager.report_journal_errors();
        }
        if should_report {
            self.log_manager.metrics().report_topics();
        }
        let save = || self.env.check_open().map_or(Ok(()), |()| self.log_manager.save_checkpoints());
        if should_checkpoint && let Err(error) = self.controller.exclusively(save) {
            errors.report("write checkpoints", &error);
        }
        if should_maintain {
            errors.remove_expired(now.monotonic);
            self.report_error_count();
        }
    }

    /// Poisons the partitions of a standalone log, which wakes the threads that wait for them. In a cluster, the
    /// replicas resign instead.
    fn fail(&self, error: &Error) {
        if self.env.cluster().is_none() {
            self.log_manager.fail_partitions(error);
        }
        self.report_error_count();
    }
}
