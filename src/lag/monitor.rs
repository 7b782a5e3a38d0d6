//! Checks consumer lag periodically and alerts the application before unread records are deleted.
//!
//! Checks run on the monitor's own thread, or in `Log::tick` if there are no background threads. They never overlap or
//! nest. A check that needs other nodes does not block: it continues in a later run when their responses arrive. The
//! callback runs at the end of a check, and the only lock held then is the mutex around the callback.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::check::{CheckCache, LagCheck, MonitorState};
use super::sampler::{RateSampler, Throughput};
use super::settings::MonitorSettings;
use super::{LagAlert, Rate, RetentionMargin};
use crate::clock::{ClockReading, MonotonicTime};
use crate::directory::retention_loss::RetentionLossQueue;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::runtime::background_errors::report_error;
use crate::runtime::executor::BoxFuture;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::runtime::scheduler::Scheduler;
use crate::types::TopicPartition;
use crate::util::sync::{self, Mutex, ProcessLocal, Signal};
use crate::util::{metrics, trace};

/// The value of `MonitorTask::next_check` that marks the monitor as stopped.
const NEVER: u64 = u64::MAX;
/// A deadline that has always passed.
const AT_ONCE: MonotonicTime = MonotonicTime(0);

type AlertCallback = Box<dyn FnMut(&LagAlert) + Send>;
/// A future that collects the inputs of one check.
type PendingCheck = BoxFuture<'static, (LagCheck, CheckCache)>;

/// Builder for a [`LagMonitor`].
#[must_use]
pub struct LagMonitorBuilder {
    node: Arc<Node>,
    monitors: Arc<MonitorRegistry>,
    settings: MonitorSettings,
    callback: Option<AlertCallback>,
}

impl fmt::Debug for LagMonitorBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LagMonitorBuilder").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl LagMonitorBuilder {
    pub(crate) fn new(node: Arc<Node>, monitors: Arc<MonitorRegistry>) -> Self {
        let settings = MonitorSettings {
            groups: None,
            interval: Duration::from_secs(1),
            window: Duration::from_secs(60),
            margin: RetentionMargin::default(),
            hot_partition_threshold: None,
        };
        Self { node, monitors, settings, callback: None }
    }

    /// Sets the groups to monitor. Default: all groups.
    pub fn groups<G: Into<String>>(mut self, groups: impl IntoIterator<Item = G>) -> Self {
        self.settings.groups = Some(groups.into_iter().map(Into::into).collect());
        self
    }

    /// Sets the time between checks. If the margin is shorter than this, records can be deleted before any check has
    /// raised a warning. Default: 1 second.
    pub const fn interval(mut self, interval: Duration) -> Self {
        self.settings.interval = interval;
        self
    }

    /// Sets the sliding window over which rates are averaged. Default: 1 minute.
    pub const fn window(mut self, window: Duration) -> Self {
        self.settings.window = window;
        self
    }

    /// Sets the remaining retention at which [`LagAlert::NearRetentionLimit`] is raised.
    ///
    /// The alert is not repeated until the remaining retention has risen above 1.25 times the margin.
    ///
    /// Default: 25% of the retention limit.
    pub const fn margin(mut self, margin: RetentionMargin) -> Self {
        self.settings.margin = margin;
        self
    }

    /// Raises [`LagAlert::HotPartition`] when a partition's record rate exceeds `multiple` times its topic's mean for a
    /// full [`window`](Self::window).
    ///
    /// In a topic with n partitions, no partition can exceed n times the mean, so `multiple` must be less than n to
    /// have an effect. Topics with fewer than 10 records per second are ignored.
    ///
    /// Default: disabled.
    pub const fn hot_partition_threshold(mut self, multiple: f64) -> Self {
        self.settings.hot_partition_threshold = Some(multiple);
        self
    }

    /// Sets the callback for alerts.
    ///
    /// The callback runs on a thread that belongs to this monitor, so a slow callback delays only the monitor's next
    /// check. Without background threads, it runs in [`Log::tick`](crate::Log::tick). The callback may use or close the
    /// log. If it panics, it is not called again.
    ///
    /// Default: none. With the `tracing` and `metrics` features, alerts are logged and counted even without a callback.
    pub fn on_alert(mut self, callback: impl FnMut(&LagAlert) + Send + 'static) -> Self {
        self.callback = Some(Box::new(callback));
        self
    }

    /// Starts the monitor. The first check runs immediately, or on the next [`Log::tick`](crate::Log::tick) if
    /// background threads are disabled.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if the interval is zero, the window is shorter than the interval, the hot partition
    ///   threshold is not at least 1, or a fractional margin is not between 0 and 1.
    /// - [`Error::Closed`] if the log is closed.
    /// - [`Error::Io`] if the thread cannot be started.
    pub fn start(self) -> Result<LagMonitor> {
        self.settings.validate()?;
        self.node.check_open()?;
        let signal = sync::Arc::new(Signal::default());
        let scheduler = Arc::downgrade(self.node.scheduler());
        let started_at = self.node.clock().monotonic();
        let task = Arc::new(MonitorTask {
            losses: self.node.retention().subscribe_to_losses(),
            samples: Mutex::new(RateSampler::new(self.settings.window)),
            state: Mutex::new(MonitorState::default()),
            callback: Mutex::new(self.callback),
            next_check: AtomicU64::new(started_at.0),
            started_at,
            pending_check: Mutex::new(None),
            waker: Arc::new(CheckWaker {
                is_woken: AtomicBool::new(false),
                signal: sync::Arc::clone(&signal),
                scheduler,
            }),
            running: AtomicBool::new(false),
            settings: Arc::new(self.settings),
            node: self.node,
        });
        self.monitors.register(&task);
        let weak_task: Weak<MonitorTask> = Arc::downgrade(&task);
        task.node.scheduler().register_slow("taffrail-lag", weak_task, signal)?;
        Ok(LagMonitor { task: ProcessLocal::new(task) })
    }
}

/// Monitors the lag of consumer groups until it is dropped.
///
/// In a cluster, a monitor on any node covers all groups and partitions. A check skips each group whose coordinator,
/// and each partition whose leader, does not respond within two seconds. A partition's rates start over when its leader
/// changes.
///
/// A group that has no members and commits nothing adds almost no work to a check. Its alerts are still raised on time,
/// although it can take a few checks to raise them if they concern many such groups at once. Its gauges are updated
/// [less often][crate::guide::monitoring#metrics].
///
/// ```
/// use taffrail::lag::LagAlert;
/// use taffrail::Log;
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// let monitor = log.lag_monitor().on_alert(|alert: &LagAlert| eprintln!("{alert}")).start()?;
/// // Dropping the monitor stops it.
/// drop(monitor);
/// # log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[cfg_attr(not(feature = "cluster"), doc = "", doc = "[crate::guide::monitoring#metrics]: crate#cargo-features")]
#[derive(Debug)]
#[must_use = "the monitor stops when it is dropped"]
pub struct LagMonitor {
    task: ProcessLocal<Arc<MonitorTask>>,
}

impl Drop for LagMonitor {
    fn drop(&mut self) {
        // In a forked child process, the monitor belongs to the parent.
        if self.task.is_inherited() {
            return;
        }
        self.task.next_check.store(NEVER, Ordering::Release);
        // Drop the callback and the values that it captured now. Use `try_lock`, because the callback itself may be
        // dropping the monitor.
        if let Some(mut callback) = self.task.callback.try_lock() {
            *callback = None;
        }
    }
}

/// The scheduled task that runs a monitor's checks.
pub(super) struct MonitorTask {
    node: Arc<Node>,
    settings: Arc<MonitorSettings>,
    started_at: MonotonicTime,
    /// The check that is waiting for other nodes.
    pending_check: Mutex<Option<PendingCheck>>,
    waker: Arc<CheckWaker>,
    losses: Arc<RetentionLossQueue>,
    samples: Mutex<RateSampler>,
    state: Mutex<MonitorState>,
    callback: Mutex<Option<AlertCallback>>,
    /// The `MonotonicTime` of the next check, or `NEVER` once the monitor is stopped.
    next_check: AtomicU64,
    /// Set during `run`, so that checks never overlap or nest.
    running: AtomicBool,
}

/// Schedules a monitor's next run when a response arrives.
struct CheckWaker {
    is_woken: AtomicBool,
    signal: sync::Arc<Signal>,
    scheduler: Weak<Scheduler>,
}

impl Wake for CheckWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.signal.raise();
        if let Some(scheduler) = self.scheduler.upgrade() {
            scheduler.wake();
        }
    }
}

impl Drop for MonitorTask {
    fn drop(&mut self) {
        // Wake the monitor's thread, so that it sees that the task is gone and exits.
        self.waker.signal.raise();
    }
}

impl fmt::Debug for MonitorTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MonitorTask").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl MonitorTask {
    /// Starts a check and schedules the one after it. Returns `None` if no check is due.
    fn start_check_if_due(&self, now: MonotonicTime) -> Option<PendingCheck> {
        let deadline = self.next_check.load(Ordering::Acquire);
        if deadline > now.0 {
            return None;
        }
        // A very long interval must not saturate to `NEVER`, which marks the monitor as stopped.
        let next = now.after(self.settings.interval).0.min(NEVER - 1);
        let exchange = self.next_check.compare_exchange(deadline, next, Ordering::AcqRel, Ordering::Acquire);
        if exchange.is_err() {
            // The monitor was stopped concurrently.
            return None;
        }
        let cache = std::mem::take(&mut self.state.lock().cache);
        Some(Box::pin(LagCheck::collect(Arc::clone(&self.node), Arc::clone(&self.settings), cache)))
    }

    /// Finishes the check if its inputs have arrived, and otherwise keeps it for a later run.
    fn poll_check(&self, mut pending_check: PendingCheck, now: MonotonicTime) {
        // Clear the flag before polling, so that a response that arrives during the poll schedules another run.
        self.waker.is_woken.swap(false, Ordering::AcqRel);
        let waker = Waker::from(Arc::clone(&self.waker));
        let mut context = Context::from_waker(&waker);
        match pending_check.as_mut().poll(&mut context) {
            Poll::Ready((check, cache)) => self.finish_check(check, cache, now),
            Poll::Pending => *self.pending_check.lock() = Some(pending_check),
        }
    }

    /// Samples rates, computes lag, updates gauges and delivers alerts.
    fn finish_check(&self, mut check: LagCheck, cache: CheckCache, now: MonotonicTime) {
        let alerts = {
            let mut state = self.state.lock();
            state.cache = cache;
            check.queue_losses(&mut state, now.since(self.started_at), &self.losses);
            check.sample(&mut self.samples.lock());
            check.evaluate_alerts(&mut state, self.losses.take())
        };
        check.publish_metrics();
        for alert in &alerts {
            trace::warn!(self.node.env(), group = alert.group(), partition = alert.partition(), "{alert}");
            metrics::ALERTS.increment(&[alert.kind()], 1);
            self.invoke_callback(alert);
        }
    }

    fn invoke_callback(&self, alert: &LagAlert) {
        if self.next_check.load(Ordering::Acquire) == NEVER || self.node.check_open().is_err() {
            return; // The monitor was stopped during this check.
        }
        let mut guard = self.callback.lock();
        let Some(callback) = guard.as_mut() else { return };
        let has_panicked = catch_unwind(AssertUnwindSafe(|| callback(alert))).is_err();
        if has_panicked {
            let error = Error::Internal { reason: "lag monitor callback panicked and will not be called again" };
            report_error!(self.node.env(), &error, "failed to deliver an alert");
            *guard = None;
        }
    }
}

impl ScheduledTask for MonitorTask {
    fn deadline(&self) -> Option<MonotonicTime> {
        let deadline = self.next_check.load(Ordering::Acquire);
        if deadline == NEVER || self.running.load(Ordering::Acquire) {
            return None;
        }
        let has_pending_check = self.pending_check.lock().is_some();
        if !has_pending_check {
            return Some(MonotonicTime(deadline));
        }
        // A pending check has no deadline while it waits, and is due as soon as a response has arrived.
        let is_woken = self.waker.is_woken.load(Ordering::Acquire);
        if is_woken { Some(AT_ONCE) } else { None }
    }

    fn run(&self, now: ClockReading) {
        let was_running = self.running.swap(true, Ordering::AcqRel);
        if was_running {
            return;
        }
        let unfinished = self.pending_check.lock().take();
        if self.node.check_open().is_ok() {
            if let Some(unfinished) = unfinished {
                self.poll_check(unfinished, now.monotonic);
            } else if let Some(started) = self.start_check_if_due(now.monotonic) {
                self.poll_check(started, now.monotonic);
            }
        }
        self.running.store(false, Ordering::Release);
    }

    fn close(&self) {
        self.next_check.store(NEVER, Ordering::Release);
    }
}

/// The running monitors of a log, which supply rates for lag queries and statistics.
#[derive(Debug, Default)]
pub(crate) struct MonitorRegistry(Mutex<Vec<Weak<MonitorTask>>>);

impl MonitorRegistry {
    fn register(&self, task: &Arc<MonitorTask>) {
        let mut tasks = self.0.lock();
        tasks.retain(|task| task.strong_count() > 0);
        tasks.push(Arc::downgrade(task));
    }

    fn active(&self) -> Vec<Arc<MonitorTask>> {
        let mut tasks = Vec::new();
        for registered in self.0.lock().iter() {
            if let Some(task) = registered.upgrade() {
                tasks.push(task);
            }
        }
        tasks
    }

    /// Returns the produce and consume rates, each from the first monitor that has sampled it.
    pub(super) fn throughput(&self, group: &str, partition: &TopicPartition, now: MonotonicTime) -> Throughput {
        let mut throughput = Throughput::default();
        for task in self.active() {
            throughput = throughput.or(task.samples.lock().throughput(group, partition, now));
        }
        throughput
    }

    /// Returns the combined produce rate of all partitions, if a monitor has sampled it.
    pub(crate) fn total_produce_rate(&self, now: MonotonicTime) -> Option<Rate> {
        self.active().iter().find_map(|task| task.samples.lock().total_produce_rate(now))
    }
}
