//! Decides whether the disk of a node in a cluster has failed as a whole. Such a node asks to be fenced.
//!
//! All file operations of the node pass through [`DiskMonitor::storage`], so it does not matter which thread or
//! component runs into the failure. At a fixed interval, 500 ms by default, the monitor takes a *sample*: it checks
//! whether an operation has been running since the previous sample. To find out whether the rest of the disk works, it
//! makes a *test write*, which writes and syncs one byte in the log directory.
//!
//! - The disk is *broken* if an operation has failed, and a test write in the log directory then fails too. If that
//!   write succeeds, or the disk is only full, the affected replicas handle the failure (`replica/write_health.rs`).
//! - The node is *stalled* if an operation does not return, or if the executor's ordinary tasks have stopped running.
//!   Heartbeats are [control tasks](Executor::spawn_control), which continue meanwhile.
//! - A replica *hangs* if only its own operation does not return, while test writes pass. Just that replica gives up
//!   its roles. The same may happen on every node, so fencing could stop all other partitions too.
//!
//! A disk whose operations do return, but are blocked most of the time, is *stalling*. The node only reports that in
//! its heartbeats. The controller compares the nodes, and its *verdict* may declare one disk *slow*
//! (`metadata/state_machine/membership/slow_disks.rs`). Such a node is not fenced, but its replicas leave each ISR that
//! is large enough without them.

mod hangs;
mod history;
mod storage;

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use self::hangs::Hangs;
use self::history::{History, Sample};
use self::storage::{Activity, Blocked, MonitoredStorage};
use super::rejoin_backoff::{PROBE_INTERVAL, RejoinBackoff};
use crate::error::{is_out_of_descriptors, is_out_of_space};
use crate::metadata::state_machine::{DiskSpeed, DiskVerdict};
use crate::runtime::executor::{Executor, Task, race};
use crate::storage::Storage;
use crate::storage::directory::probe_directory;
use crate::types::{NodeId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, Notify};
use crate::util::trace;

pub(crate) use self::hangs::ReplicaDisk;

/// Half of the shortest stall that the monitor must notice.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
/// The pause after an error that turned out to be harmless. It limits the rate of test writes.
const PAUSE_AFTER_TEST_WRITE: Duration = Duration::from_millis(250);
/// If this many test writes pass while only operations of replicas are blocked, the monitor blames those replicas
/// instead of the disk, and passes the operations to [`Hangs`]. That happens before the disk would count as stalling.
const TESTS_TO_BLAME_REPLICAS: u32 = 4;

pub(crate) struct DiskMonitor {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    node_id: NodeId,
    activity: Arc<Activity>,
    /// Held while an error is checked.
    check_lock: Mutex<()>,
    /// Held during a test write.
    test_write_lock: Mutex<()>,
    history: Mutex<History>,
    hangs: Mutex<Hangs>,
    is_broken: AtomicBool,
    is_stalled: AtomicBool,
    changed: Notify,
}

impl DiskMonitor {
    pub(crate) fn new(inner: Arc<dyn Storage>, directory: &Path, node_id: NodeId) -> Arc<Self> {
        let activity = Arc::new(Activity::new(directory));
        Arc::new(Self {
            storage: Arc::new(MonitoredStorage { inner, activity: Arc::clone(&activity) }),
            directory: directory.to_owned(),
            node_id,
            activity,
            check_lock: Mutex::new(()),
            test_write_lock: Mutex::new(()),
            history: Mutex::default(),
            hangs: Mutex::default(),
            is_broken: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            changed: Notify::default(),
        })
    }

    /// Returns the storage whose operations this monitor sees.
    pub(crate) fn storage(&self) -> Arc<dyn Storage> {
        Arc::clone(&self.storage)
    }

    pub(crate) fn start(self: &Arc<Self>, executor: &Arc<Executor>, max_replica_lag: Duration) {
        // With a `max_replica_lag` of 12 s, the monitor takes a sample every 500 ms, and the node is stalled after 8 s.
        let twelfth_of_lag = (max_replica_lag / 12).max(MIN_SAMPLE_INTERVAL);
        let detector = StallDetector {
            executor: Arc::clone(executor),
            monitor: Arc::clone(self),
            interval: twelfth_of_lag.min(MAX_SAMPLE_INTERVAL),
            test_write: None,
            empty_task: executor.spawn(async {}),
            passed_tests: 0,
            samples_with_blocked_io: 0,
            samples_with_blocked_tasks: 0,
        };
        // The node is stalled after two thirds of `max_replica_lag`. The last third is left for fencing the node, which
        // may need a new controller.
        let max_stall = 8 * twelfth_of_lag;
        executor.spawn_control(Arc::clone(self).watch_stalls(detector, max_stall)).detach();
        executor.spawn(Arc::clone(self).watch_errors(Arc::clone(executor))).detach();
    }

    /// Returns `true` while the disk is broken or the node is stalled.
    pub(crate) fn has_failed(&self) -> bool {
        self.is_broken() || self.is_stalled()
    }

    pub(crate) fn speed(&self) -> DiskSpeed {
        self.history.lock().speed()
    }

    /// Returns `true` while the controller's verdict is that this node's disk is slow.
    pub(crate) fn is_slow(&self) -> bool {
        self.history.lock().verdict == DiskVerdict::Slow
    }

    /// Returns how the disk works for each replica.
    pub(crate) fn condition(&self) -> DiskCondition {
        DiskCondition { is_slow: self.is_slow(), hung_replicas: self.hangs.lock().replicas() }
    }

    /// Returns `true` for a moment after a replica was found to hang.
    pub(crate) fn has_new_hang(&self) -> bool {
        self.hangs.lock().has_new_hang()
    }

    /// Returns `true` if, according to the controller's latest answer, the disk of another node keeps stalling.
    pub(crate) fn is_another_disk_stalling(&self) -> bool {
        self.history.lock().verdict == DiskVerdict::NeedsTest
    }

    /// Adopts the controller's answer to a heartbeat.
    pub(crate) fn set_verdict(&self, verdict: DiskVerdict) {
        let previous = std::mem::replace(&mut self.history.lock().verdict, verdict);
        if verdict == previous {
            return;
        }
        if verdict == DiskVerdict::Slow {
            trace::error!(
                self,
                "the disk keeps stalling, so this node leaves each ISR that is large enough without it; check the disk"
            );
        } else if previous == DiskVerdict::Slow {
            trace::info!(self, "the disk no longer counts as slow");
        }
        self.changed.notify();
    }

    /// Returns `true` if other nodes take over this node's partitions while its threads are blocked. Those threads may
    /// be unable to redirect clients to the new leaders, so the clients must be turned away.
    pub(crate) fn must_refuse_clients(&self) -> bool {
        self.is_stalled() || self.history.lock().is_slow_and_blocked()
    }

    fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Acquire)
    }

    fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Acquire)
    }

    /// Fires when the result of [`Self::has_failed`] or [`Self::condition`] may have changed.
    pub(crate) const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// If an operation has failed since the previous call, tests whether the disk is broken. The test can block.
    pub(crate) fn check_errors(&self) {
        let _guard = self.check_lock.lock();
        if self.has_failed() {
            return;
        }
        let has_new_error = self.activity.take_error();
        if !has_new_error {
            return;
        }
        if let Err(error) = self.test_write() {
            trace::error!(
                self,
                error = &error,
                "the disk has failed, so this node leads and follows no partitions until it works"
            );
            self.set(&self.is_broken, true);
        }
    }

    /// Makes a test write, and fails if the disk is broken. A lack of space or of file descriptors does not count.
    fn test_write(&self) -> io::Result<()> {
        let _guard = self.test_write_lock.lock();
        let result = probe_directory(&*self.storage, &self.directory, |file| {
            file.write(0, &[IoSlice::new(&[0])])?;
            file.sync()
        });
        match result {
            Err(error) if is_out_of_space(&error) || is_out_of_descriptors(&error) => Ok(()),
            result => result,
        }
    }

    fn set(&self, flag: &AtomicBool, value: bool) {
        flag.store(value, Ordering::Release);
        self.changed.notify();
    }

    /// Tests the disk after each failed operation. If it is broken, repeats the test until the disk works again.
    async fn watch_errors(self: Arc<Self>, executor: Arc<Executor>) {
        let mut backoff = RejoinBackoff::default();
        loop {
            let error_seen = self.activity.error_seen.until_true(|| self.activity.has_error());
            // `QuorumHost` also calls `check_errors`, and may consume the error first. Wake up in that case too, if it
            // has found the disk to be broken.
            let found_broken = self.changed.until_true(|| self.is_broken());
            race(error_seen, found_broken).await;
            let monitor = Arc::clone(&self);
            executor.run_scan(move || monitor.check_errors()).await;
            if !self.is_broken() {
                executor.sleep(PAUSE_AFTER_TEST_WRITE).await;
                continue;
            }
            executor.sleep_until(backoff.on_failure(executor.now())).await;
            loop {
                let monitor = Arc::clone(&self);
                let result = executor.run_scan(move || monitor.test_write()).await;
                if result.is_ok() {
                    break;
                }
                executor.sleep(PROBE_INTERVAL).await;
            }
            trace::info!(self, "the disk works again");
            backoff.on_recovery(executor.now());
            self.set(&self.is_broken, false);
        }
    }

    /// Sets `is_stalled` when a stall begins, and clears it after the stall has ended and a backoff has passed.
    async fn watch_stalls(self: Arc<Self>, mut detector: StallDetector, max_stall: Duration) {
        let executor = Arc::clone(&detector.executor);
        let mut backoff = RejoinBackoff::default();
        loop {
            let mut blocked_for = Duration::ZERO;
            while blocked_for < max_stall {
                blocked_for = detector.next_sample().await;
            }
            trace::error!(
                self,
                "asking to be fenced because a thread has been blocked for {max_stall:?}; check the disk"
            );
            self.set(&self.is_stalled, true);
            while blocked_for >= max_stall {
                blocked_for = detector.next_sample().await;
            }
            let rejoin_at = backoff.on_failure(executor.now());
            while executor.now() < rejoin_at {
                detector.next_sample().await;
            }
            trace::info!(self, "the node is no longer blocked");
            backoff.on_recovery(executor.now());
            self.set(&self.is_stalled, false);
        }
    }
}

impl trace::Subject for DiskMonitor {
    fn event_fields(&self) -> trace::Fields<'_> {
        self.directory.event_fields().node(self.node_id)
    }
}

/// The result of [`DiskMonitor::condition`].
#[derive(PartialEq, Eq)]
pub(crate) struct DiskCondition {
    is_slow: bool,
    hung_replicas: SortedMap<TopicPartition, ReplicaDisk>,
}

impl DiskCondition {
    pub(crate) fn of(&self, replica: &TopicPartition) -> ReplicaDisk {
        match self.hung_replicas.get(replica) {
            Some(disk) => *disk,
            None if self.is_slow => ReplicaDisk::Slow,
            None => ReplicaDisk::Normal,
        }
    }
}

/// Measures for how long a file operation or the executor's ordinary tasks have been blocked. It counts samples rather
/// than time, so that a pause of the whole process does not look like a stall.
struct StallDetector {
    executor: Arc<Executor>,
    monitor: Arc<DiskMonitor>,
    interval: Duration,
    /// The running test write. It passes if it succeeds within one interval.
    test_write: Option<Task<Sample>>,
    /// If this task has not finished by the next sample, the executor's ordinary tasks are blocked.
    empty_task: Task<()>,
    /// The number of test writes that have passed since a sample last found no blocked operation.
    passed_tests: u32,
    /// The number of consecutive samples that have found a blocked file operation.
    samples_with_blocked_io: u32,
    /// The number of consecutive samples at which `empty_task` had not finished.
    samples_with_blocked_tasks: u32,
}

impl StallDetector {
    /// Waits for one interval. Returns for how long the same work has been blocked.
    async fn next_sample(&mut self) -> Duration {
        self.executor.sleep(self.interval).await;
        let test_result = self.take_test_result();
        self.update_hangs(test_result);
        self.count_blocked_io(test_result);
        self.count_blocked_tasks();
        let blocked_samples = self.samples_with_blocked_io.max(self.samples_with_blocked_tasks);
        self.interval.saturating_mul(blocked_samples)
    }

    /// Returns the result of the test write if one has just finished, and otherwise `Untested`.
    fn take_test_result(&mut self) -> Sample {
        let Some(result) = self.test_write.as_ref().and_then(Task::try_take) else { return Sample::Untested };
        self.test_write = None;
        result
    }

    fn count_blocked_io(&mut self, test_result: Sample) {
        let is_io_blocked = self.sample_io(test_result);
        if is_io_blocked {
            self.update_history(Sample::Blocked);
            self.samples_with_blocked_io = self.samples_with_blocked_io.saturating_add(1);
        } else {
            self.update_history(test_result);
            self.passed_tests = 0;
            self.samples_with_blocked_io = 0;
        }
    }

    fn count_blocked_tasks(&mut self) {
        let are_tasks_blocked = self.empty_task.try_take().is_none();
        if are_tasks_blocked {
            self.samples_with_blocked_tasks = self.samples_with_blocked_tasks.saturating_add(1);
        } else {
            self.samples_with_blocked_tasks = 0;
            self.empty_task = self.executor.spawn(async {});
        }
    }

    /// Returns `true` if an operation is blocked for which the disk may be to blame. Once enough test writes have
    /// passed, hands the blocked operations of replicas over to [`Hangs`], and ignores them from then on.
    fn sample_io(&mut self, test_result: Sample) -> bool {
        if test_result == Sample::PassedTest {
            self.passed_tests = self.passed_tests.saturating_add(1);
        }
        let mut hangs = self.monitor.hangs.lock();
        match self.monitor.activity.sample(|name| hangs.contains(name)) {
            Blocked::Nothing => false,
            Blocked::Replicas(replicas) if self.passed_tests >= TESTS_TO_BLAME_REPLICAS => {
                for (name, operations) in replicas {
                    hangs.insert(name, operations);
                }
                false
            }
            Blocked::Replicas(_) | Blocked::SharedFiles => true,
        }
    }

    fn update_hangs(&self, test_result: Sample) {
        let mut hangs = self.monitor.hangs.lock();
        let before = hangs.replicas();
        hangs.record(test_result);
        let after = hangs.replicas();
        drop(hangs);
        for (name, disk) in &after {
            if *disk == ReplicaDisk::Hung && before.get(name) != Some(disk) {
                trace::error!(
                    self.monitor,
                    partition = name,
                    "a file operation of {name} hangs, so its replica leaves the ISR if it can"
                );
            }
        }
        if before != after {
            self.monitor.changed.notify();
        }
    }

    /// Records a sample, and starts the next test write if an operation is blocked or the controller wants one.
    fn update_history(&mut self, sample: Sample) {
        let mut history = self.monitor.history.lock();
        history.record(sample);
        // The controller compares the disks by their test writes while one of them is stalling. A slow disk is tested
        // too, or it would seem to recover whenever it is idle.
        let is_test_requested = history.verdict != DiskVerdict::Normal;
        drop(history);
        let needs_test = is_test_requested || sample == Sample::Blocked || self.monitor.hangs.lock().needs_test();
        if needs_test && self.test_write.is_none() {
            self.test_write = Some(self.start_test_write());
        }
    }

    fn start_test_write(&self) -> Task<Sample> {
        let executor = Arc::clone(&self.executor);
        let monitor = Arc::clone(&self.monitor);
        let deadline = executor.now().after(self.interval);
        self.executor.spawn_control(async move {
            // Do not use `run_scan`. It runs only a limited number of jobs at once, and a hanging replica may have
            // blocked all of them.
            let result = executor.run_blocking(move || monitor.test_write()).await;
            if result.is_ok() && executor.now() <= deadline { Sample::PassedTest } else { Sample::Untested }
        })
    }
}
