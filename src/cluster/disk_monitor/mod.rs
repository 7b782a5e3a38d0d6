//! Decides whether the disk of a node in a cluster has failed as a whole. Such a node asks to be fenced.
//!
//! All file operations of the node pass through [`DiskMonitor::storage`], so it does not matter which thread or
//! component runs into the failure.
//!
//! - The disk is *broken* if an operation has failed, and a test write in the log directory then fails too. If that
//!   write succeeds, or the disk is only full, the affected replicas handle the failure (`replica/write_health.rs`).
//! - The node is *stalled* if an operation does not return, or if the executor's ordinary tasks have stopped running.
//!   Heartbeats are [control tasks](Executor::spawn_control), which continue meanwhile.

mod storage;

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use self::storage::{Activity, MonitoredStorage};
use super::rejoin_backoff::{PROBE_INTERVAL, RejoinBackoff};
use crate::error::{is_out_of_descriptors, is_out_of_space};
use crate::log::runtime::executor::{Executor, Task, race};
use crate::storage::Storage;
use crate::storage::directory::probe_directory;
use crate::util::sync::{Mutex, Notify};
use crate::util::trace;

/// The number of times per `max_replica_lag` that the monitor checks for a stall.
const SAMPLES_PER_MAX_LAG: u32 = 12;
/// The number of consecutive samples without progress that make a stall. The rest of `max_replica_lag` is left for
/// fencing the node, which may need a new controller.
const STALL_SAMPLES: u32 = 8;
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
/// The pause after an error that turned out to be harmless. It limits the rate of test writes.
const PAUSE_AFTER_PROBE: Duration = Duration::from_millis(250);

pub(crate) struct DiskMonitor {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    activity: Arc<Activity>,
    /// Held during a test write.
    probe_lock: Mutex<()>,
    is_broken: AtomicBool,
    is_stalled: AtomicBool,
    changed: Notify,
}

impl DiskMonitor {
    pub(crate) fn new(inner: Arc<dyn Storage>, directory: &Path) -> Arc<Self> {
        let activity = Arc::new(Activity::default());
        Arc::new(Self {
            storage: Arc::new(MonitoredStorage { inner, activity: Arc::clone(&activity) }),
            directory: directory.to_owned(),
            activity,
            probe_lock: Mutex::new(()),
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
        let detector = StallDetector {
            executor: Arc::clone(executor),
            activity: Arc::clone(&self.activity),
            interval: (max_replica_lag / SAMPLES_PER_MAX_LAG).max(MIN_SAMPLE_INTERVAL),
            task: executor.spawn(async {}),
            samples_without_io: 0,
            samples_without_tasks: 0,
        };
        executor.spawn_control(Arc::clone(self).watch_stalls(detector)).detach();
        executor.spawn(Arc::clone(self).watch_errors(Arc::clone(executor))).detach();
    }

    /// Returns `true` while the disk is broken or the node is stalled.
    pub(crate) fn has_failed(&self) -> bool {
        self.is_broken() || self.is_stalled()
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Acquire)
    }

    fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Acquire)
    }

    /// Fires when the result of [`Self::has_failed`] may have changed.
    pub(crate) const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// If an operation has failed since the previous call, tests whether the disk is broken. The test can block.
    pub(crate) fn check_errors(&self) {
        let _guard = self.probe_lock.lock();
        if self.has_failed() {
            return;
        }
        let has_new_error = self.activity.take_error();
        if !has_new_error {
            return;
        }
        if let Err(error) = self.probe() {
            trace::error(&self.directory, || {
                format!("the disk has failed, so this node leads and follows no partitions until it works: {error}")
            });
            self.set(&self.is_broken, true);
        }
    }

    /// Fails if the disk is broken. A lack of space or of file descriptors does not count.
    fn probe(&self) -> io::Result<()> {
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
                executor.sleep(PAUSE_AFTER_PROBE).await;
                continue;
            }
            executor.sleep_until(backoff.on_failure(executor.now())).await;
            loop {
                let monitor = Arc::clone(&self);
                let result = executor.run_scan(move || monitor.probe()).await;
                if result.is_ok() {
                    break;
                }
                executor.sleep(PROBE_INTERVAL).await;
            }
            trace::info(&self.directory, || "the disk works again");
            backoff.on_recovery(executor.now());
            self.set(&self.is_broken, false);
        }
    }

    /// Sets `is_stalled` when a stall begins, and clears it after the stall has ended and a backoff has passed.
    async fn watch_stalls(self: Arc<Self>, mut detector: StallDetector) {
        let executor = Arc::clone(&detector.executor);
        let mut backoff = RejoinBackoff::default();
        loop {
            // Wait for a stall to begin.
            while detector.next_sample().await < STALL_SAMPLES {}
            trace::error(&self.directory, || {
                let duration = detector.interval * STALL_SAMPLES;
                format!("asking to be fenced because a thread has been blocked for {duration:?}; check the disk")
            });
            self.set(&self.is_stalled, true);
            // Wait for the stall to end.
            while detector.next_sample().await >= STALL_SAMPLES {}
            executor.sleep_until(backoff.on_failure(executor.now())).await;
            trace::info(&self.directory, || "the node is no longer blocked");
            backoff.on_recovery(executor.now());
            self.set(&self.is_stalled, false);
        }
    }
}

/// Measures for how long a file operation or the executor's ordinary tasks have been blocked. It counts samples rather
/// than time, so that a pause of the whole process does not look like a stall.
struct StallDetector {
    executor: Arc<Executor>,
    activity: Arc<Activity>,
    interval: Duration,
    /// An empty task. If it has not finished by the next sample, the executor's ordinary tasks are blocked.
    task: Task<()>,
    samples_without_io: u32,
    samples_without_tasks: u32,
}

impl StallDetector {
    /// Waits for one interval. Returns the number of consecutive samples in which the same work was blocked.
    async fn next_sample(&mut self) -> u32 {
        self.executor.sleep(self.interval).await;
        let is_io_blocked = self.activity.sample();
        if is_io_blocked {
            self.samples_without_io = self.samples_without_io.saturating_add(1);
        } else {
            self.samples_without_io = 0;
        }
        let are_tasks_blocked = self.task.try_take().is_none();
        if are_tasks_blocked {
            self.samples_without_tasks = self.samples_without_tasks.saturating_add(1);
        } else {
            self.samples_without_tasks = 0;
            self.task = self.executor.spawn(async {});
        }
        self.samples_without_io.max(self.samples_without_tasks)
    }
}
