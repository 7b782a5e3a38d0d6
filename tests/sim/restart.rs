//! Simulated restarts after a power loss, a process kill or a clean shutdown.

use taffrail::Log;
use taffrail::config::CorruptionPolicy;
use taffrail::testkit::LogTestExt as _;

use super::disk_full::RESERVE_BYTES;
use super::faults::ScheduledCrash;
use super::groups::group_config;
use super::plan::random_journal_config;
use super::producers::LogState;
use super::world::{DIRECTORY, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShutdownKind {
    PowerLoss,
    Kill,
    Close,
}

impl World {
    /// Stops the process in a random way and reopens the log.
    pub(super) fn restart(&mut self) {
        let mut kinds = vec![ShutdownKind::Close];
        if self.plan.power_losses {
            kinds.push(ShutdownKind::PowerLoss);
        }
        if self.plan.kills {
            kinds.push(ShutdownKind::Kill);
        }
        match self.rng.pick(&kinds) {
            ShutdownKind::Close => {
                self.close_log();
            }
            ShutdownKind::PowerLoss => self.lose_power(),
            ShutdownKind::Kill => self.kill(),
        }
        self.open_log();
        // The other restarts leave the aborts in progress, so that the next steps can interfere with them.
        if self.trace.step.is_multiple_of(2) {
            self.check_txns_end_with_their_process();
        }
    }

    pub(super) fn restart_if_crashed(&mut self) {
        if !self.has_crashed() {
            return;
        }
        match self.scheduled_crash {
            Some(ScheduledCrash::Kill(_)) => self.kill(),
            _ => self.lose_power(),
        }
        self.open_log();
    }

    pub(super) fn lose_power(&mut self) {
        self.trace.log("power loss");
        self.trace.count("power losses");
        let next_storage = self.storage.crash(self.rng.next_seed());
        self.abandon_log(LogState::PowerLost);
        self.storage = next_storage;
        self.model.on_power_loss();
        self.stop_readers(/* lost power */ true);
        self.stop_groups(/* lost power */ true);
    }

    fn kill(&mut self) {
        self.trace.log("the process is killed");
        self.trace.count("kills");
        // `kill` returns the storage as the next process will see it.
        let next_storage = self.storage.kill();
        self.abandon_log(LogState::Closed);
        self.storage = next_storage;
        self.stop_readers(/* lost power */ false);
        self.stop_groups(/* lost power */ false);
    }

    /// Discards a log whose storage has crashed.
    fn abandon_log(&mut self, log_state: LogState) {
        self.model.group_corruption_reported |= self.log.is_some() && self.reports_group_corruption();
        let result = self.log.take().map(Log::close);
        self.trace.log(format_args!("abandons the log: {result:?}"));
        self.pins.clear();
        self.stop_producers(log_state);
        self.stop_txn_producers(log_state);
    }

    /// Closes the log and returns whether that succeeded. After a successful close, all records are durable.
    pub(super) fn close_log(&mut self) -> bool {
        self.trace.count("closes");
        self.pins.clear();
        self.model.group_corruption_reported |= self.reports_group_corruption();
        let result = match self.log.take().unwrap().close() {
            // The shutdown was clean. Stopping the producers checks each failed delivery.
            Err(taffrail::Error::FlushIncomplete { .. }) => Ok(()),
            result => result,
        };
        self.trace.log(format_args!("closes: {result:?}"));
        if self.storage.has_lost_power() {
            self.stop_producers(LogState::PowerLost);
            self.stop_txn_producers(LogState::PowerLost);
            self.storage = self.storage.crash(self.rng.next_seed());
            self.model.on_power_loss();
            self.stop_readers(/* lost power */ true);
            self.stop_groups(/* lost power */ true);
            return false;
        }
        self.stop_producers(LogState::Closed);
        self.stop_txn_producers(LogState::Closed);
        self.stop_readers(/* lost power */ false);
        self.stop_groups(/* lost power */ false);
        match &result {
            Ok(()) => self.model.mark_durable(&self.model.live_topic_ids()),
            Err(error) => self.assert_error_allowed(error, "failed to close the log"),
        }
        result.is_ok()
    }

    /// Opens the log, retrying after injected faults, and checks the recovered state.
    pub(super) fn open_log(&mut self) {
        if let Some(appenders) = &mut self.appenders {
            appenders.on_restart();
        }
        self.change_clock_before_start();
        let mut attempt = 0;
        // A restart ends all injected faults. The exception is the final phase, which tests restarts on a full disk and
        // therefore keeps the capacity limit.
        if self.trace.step <= self.plan.steps {
            self.storage.set_capacity(None);
        }
        self.storage.clear_faults();
        self.log = loop {
            self.inject_open_fault(attempt);
            let log = self.try_open_log();
            if self.storage.has_lost_power() {
                drop(log);
                self.trace.log("power loss during open");
                self.storage = self.storage.crash(self.rng.next_seed());
                self.model.on_power_loss();
                self.stop_readers(/* lost power */ true);
                self.stop_groups(/* lost power */ true);
            } else if log.is_some() {
                break log;
            } else {
                self.storage = if self.rng.one_in(2) { self.storage.kill() } else { self.storage.clone() };
            }
            attempt += 1;
        };
        self.storage.clear_faults();
        self.faults_active = false;
        self.scheduled_crash = None;
        self.partition_reopened = false;
        self.model.save_earlier_configs();
        for name in self.topic_names() {
            self.resolve_topic(name);
        }
        self.prune_saved_positions(&self.model.live_topic_ids());
        self.scan_all();
        self.expect_offsets_download();
        for index in 0..self.groups.len() {
            self.observe_group(index);
        }
    }

    /// Sometimes injects a fault into the next attempt to open the log. Injects none after four failed attempts, or in
    /// the final phase.
    fn inject_open_fault(&mut self, attempt: u64) {
        self.storage.clear_faults();
        self.faults_active = false;
        self.errors_allowed = false;
        if attempt > 3 || self.trace.step > self.plan.steps {
            return;
        }
        if self.plan.one_fault_in > 0 && self.rng.one_in(4) {
            self.inject_io_errors();
        } else if self.plan.power_losses && self.rng.one_in(6) {
            self.storage.crash_at(self.storage.operation_count() + self.rng.below(150));
            self.faults_active = true;
            self.errors_allowed = true;
        }
    }

    fn try_open_log(&mut self) -> Option<Log> {
        let cleaner = self.random_cleaner_config();
        for (file, event) in [("journal-0.taffrail", "journal replays"), ("journal-1.taffrail", "journal checkpoints")]
        {
            if self.storage.contents(format!("{DIRECTORY}/{file}")).is_some_and(|bytes| !bytes.is_empty()) {
                self.trace.count(event);
            }
        }
        // Without bit flips, nothing is corrupt. `CorruptionPolicy::Offline` then turns any false report of corruption
        // into an offline partition, which fails the run.
        let policy = if self.plan.bit_flips { CorruptionPolicy::Tolerate } else { CorruptionPolicy::Offline };
        let builder = Log::builder(DIRECTORY)
            .corruption_policy(policy)
            .cleaner(cleaner)
            .journal(random_journal_config(&mut self.rng))
            .disk_reserve_bytes(RESERVE_BYTES)
            .storage(self.storage.shared())
            .clock(self.clock.clone());
        let builder = self.with_object_store(builder).groups(group_config(&self.plan));
        let recovery_point = self.stored_group_recovery_point();
        let result = builder.background_threads(false).seed(self.rng.next_seed()).open();
        match result {
            Ok(log) => {
                self.trace.log("opens");
                self.model.group_corruption_reported |= self.reports_cut_at_corrupt_batch(&log, recovery_point);
                self.model.power_lost_since_open = false;
                Some(log)
            }
            Err(error) => {
                self.trace.log(format_args!("fails to open: {error}"));
                // Recovery may have truncated corrupt group state before the open failed. The next open would then find
                // no corruption to report, so count it as reported.
                self.model.group_corruption_reported = true;
                self.trace.count("failed opens");
                self.assert_error_allowed(&error, "failed to open the log");
                None
            }
        }
    }

    /// Returns the offset below which the checkpoint file says that `__consumer_offsets` is synced.
    fn stored_group_recovery_point(&self) -> u64 {
        let bytes = self.storage.contents(format!("{DIRECTORY}/recovery-point-offset-checkpoint")).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let offset = text.lines().find_map(|line| line.strip_prefix("__consumer_offsets 0 "));
        offset.map_or(0, |offset| offset.trim().parse().unwrap())
    }

    /// Returns whether recovery from a power loss reports that it has cut the group state at a batch with a flipped
    /// bit. Above the recovery point, such a batch can look exactly like a torn write.
    fn reports_cut_at_corrupt_batch(&self, log: &Log, recovery_point: u64) -> bool {
        if !self.model.power_lost_since_open || !self.model.has_corrupt_offsets() {
            return false;
        }
        let Ok(partition) = log.raw_partition("__consumer_offsets", 0) else { return false };
        let report = partition.recovery();
        let Some(cut) = &report.truncated_tail else { return false };
        let mut batches = self.model.corrupt_group_batches.iter();
        batches.any(|batch| {
            batch.path == cut.path && batch.position == cut.position && batch.base_offset >= recovery_point
        })
    }
}
