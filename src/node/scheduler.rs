//! Schedules background tasks: flushing, timers, retention and compaction.
//!
//! | Thread | Woken by | Work |
//! |---|---|---|
//! | flush (2) | a partition with unsynced data | syncs appends that no caller waits for |
//! | timer | a deadline or [`Node::wake_scheduler`] | runs scheduled tasks and the coordinators |
//! | cleaner | its backoff or throttle expiring | compaction |
//! | maintenance | a fixed interval | reconciliation, retention, checkpoints, metrics |
//!
//! Without background threads, [`Node::tick`] does all of this. The only other threads are the scoped workers of
//! [`Node::parallel_map`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};

use super::metrics::report_retention_metrics;
use super::retention_holds::HeldGroupOffsets;
use super::{Node, ScheduledTask};
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{Error, Result};
use crate::partition::{FlushListener, Partition, WeakPartition};
use crate::sync::{Mutex, Signal};
use crate::trace;

const FLUSH_THREADS: usize = 2;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
const METRICS_INTERVAL: Duration = Duration::from_secs(10);
/// The timer thread's pause between runs while it is busy. It counts as awake during the pause, which saves producers a
/// wake-up that costs more than appending a record.
const COALESCE_DELAY: Duration = Duration::from_micros(200);

#[derive(Debug)]
pub(super) enum FlushMessage {
    Partition(Arc<PartitionFlusher>),
    Stop,
}

/// Queues a partition for the flush threads when it has unsynced data.
///
/// A partition is queued at most once, from its first unsynced append until its flush deadline. If callers sync all
/// appends themselves, it therefore costs only one wake-up per flush interval.
#[derive(Debug)]
pub(super) struct PartitionFlusher {
    weak_self: Weak<Self>,
    partition: OnceLock<WeakPartition>,
    is_queued: AtomicBool,
    queue: Sender<FlushMessage>,
}

impl PartitionFlusher {
    pub(super) fn new(queue: &FlushQueue) -> Arc<Self> {
        Arc::new_cyclic(|weak_self| Self {
            weak_self: Weak::clone(weak_self),
            partition: OnceLock::new(),
            is_queued: AtomicBool::new(false),
            queue: queue.sender.clone(),
        })
    }

    pub(super) fn attach(&self, partition: &Partition) {
        self.partition.get_or_init(|| partition.downgrade());
    }

    fn partition(&self) -> Option<Partition> {
        self.partition.get()?.upgrade()
    }

    /// Syncs the partition if its flush deadline has passed. Returns the next deadline if the caller must reschedule
    /// it.
    fn run(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let partition = self.partition()?;
        if partition.flush_deadline().is_some_and(|deadline| deadline <= now) {
            // A failed sync poisons the partition, which logs the error and returns it to later callers.
            drop(partition.sync());
        }
        // Clear the flag before reading the deadline, so that a concurrent append queues the partition again.
        self.is_queued.swap(false, Ordering::AcqRel);
        let deadline = partition.flush_deadline().filter(|_| partition.is_writable())?;
        let earliest = now.after(Duration::from_millis(1));
        (!self.is_queued.swap(true, Ordering::AcqRel)).then_some(deadline.max(earliest))
    }
}

impl FlushListener for PartitionFlusher {
    fn on_flush_needed(&self) {
        if !self.is_queued.swap(true, Ordering::AcqRel)
            && let Some(flusher) = self.weak_self.upgrade()
        {
            // The receiver lives as long as the node.
            drop(self.queue.send(FlushMessage::Partition(flusher)));
        }
    }
}

/// The queue of partitions with unsynced data.
#[derive(Debug)]
pub(super) struct FlushQueue {
    sender: Sender<FlushMessage>,
    receiver: Receiver<FlushMessage>,
    /// Flushes that [`Self::tick`] received before their deadline.
    pending: Mutex<PendingFlushes>,
}

/// Flushes ordered by deadline. A sequence number breaks ties.
#[derive(Debug, Default)]
struct PendingFlushes {
    by_deadline: BTreeMap<(MonotonicTime, u64), Arc<PartitionFlusher>>,
    sequence: u64,
}

impl PendingFlushes {
    /// Schedules a flusher at its partition's deadline. If the partition is already synced, uses `now` so that the
    /// queued flag is cleared.
    fn schedule(&mut self, flusher: Arc<PartitionFlusher>, now: MonotonicTime) {
        let deadline = flusher.partition().and_then(|partition| partition.flush_deadline());
        self.schedule_at(flusher, deadline.unwrap_or(now));
    }

    fn schedule_at(&mut self, flusher: Arc<PartitionFlusher>, deadline: MonotonicTime) {
        self.sequence += 1;
        self.by_deadline.insert((deadline, self.sequence), flusher);
    }

    fn next_deadline(&self) -> Option<MonotonicTime> {
        self.by_deadline.keys().next().map(|(deadline, _)| *deadline)
    }

    /// Removes the earliest flusher if its deadline has passed.
    fn pop_expired(&mut self, now: MonotonicTime) -> Option<Arc<PartitionFlusher>> {
        let entry = self.by_deadline.first_entry().filter(|entry| entry.key().0 <= now)?;
        Some(entry.remove())
    }
}

impl FlushQueue {
    pub(super) fn new() -> Self {
        let (sender, receiver) = unbounded();
        Self { sender, receiver, pending: Mutex::new(PendingFlushes::default()) }
    }

    /// Runs the flushes whose deadline has passed, and returns the next deadline.
    fn tick(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        loop {
            let flusher = {
                let mut pending = self.pending.lock();
                while let Ok(FlushMessage::Partition(flusher)) = self.receiver.try_recv() {
                    pending.schedule(flusher, now);
                }
                match pending.pop_expired(now) {
                    Some(flusher) => flusher,
                    None => return pending.next_deadline(),
                }
            };
            if let Some(deadline) = flusher.run(now) {
                self.pending.lock().schedule_at(flusher, deadline);
            }
        }
    }

    /// Runs a flush thread until it receives [`FlushMessage::Stop`].
    fn run(&self, clock: &dyn crate::clock::Clock) {
        let mut pending = PendingFlushes::default();
        loop {
            let now = clock.monotonic();
            while let Some(flusher) = pending.pop_expired(now) {
                if let Some(deadline) = flusher.run(now) {
                    pending.schedule_at(flusher, deadline);
                }
            }
            let message = match pending.next_deadline() {
                Some(deadline) => self.receiver.recv_timeout(deadline.since(clock.monotonic())).ok(),
                None => self.receiver.recv().ok(),
            };
            match message {
                Some(FlushMessage::Partition(flusher)) => pending.schedule(flusher, clock.monotonic()),
                Some(FlushMessage::Stop) => return,
                None => {}
            }
        }
    }
}

/// Wakes the timer thread, without taking a lock if it is already awake.
#[derive(Debug)]
pub(super) struct TimerWaker {
    awake: AtomicBool,
    signal: Signal,
}

impl TimerWaker {
    pub(super) fn new() -> Self {
        Self { awake: AtomicBool::new(true), signal: Signal::new() }
    }

    /// Wakes the thread if it is asleep. Call this after publishing the new deadline.
    pub(super) fn wake(&self) {
        if !self.awake.swap(true, Ordering::AcqRel) {
            self.signal.raise();
        }
    }

    fn force_wake(&self) {
        self.awake.store(true, Ordering::Release);
        self.signal.raise();
    }
}

/// Handles to a node's background threads.
#[derive(Debug)]
pub(super) struct BackgroundThreads {
    handles: Vec<JoinHandle<()>>,
    /// Dropping this stops the maintenance and cleaner threads.
    stop_sender: Option<Sender<()>>,
}

impl BackgroundThreads {
    pub(super) fn start(node: &Arc<Node>) -> Result<Self> {
        let (stop_sender, stop_receiver) = bounded(0);
        let mut threads = Self { handles: Vec::new(), stop_sender: Some(stop_sender) };
        let result = threads.start_all(node, stop_receiver);
        if let Err(error) = result {
            threads.stop(node);
            return Err(error);
        }
        Ok(threads)
    }

    fn start_all(&mut self, node: &Arc<Node>, stop_receiver: Receiver<()>) -> Result<()> {
        for _ in 0..FLUSH_THREADS {
            self.spawn(node, "taffrail-flush", |node| node.flush_queue.run(&*node.clock))?;
        }
        self.spawn(node, "taffrail-timer", Node::timer_loop)?;
        let cleaner_stop = stop_receiver.clone();
        self.spawn(node, "taffrail-cleaner", move |node| node.cleaner_loop(&cleaner_stop))?;
        self.spawn(node, "taffrail-maint", move |node| node.maintenance_loop(&stop_receiver))
    }

    fn spawn(&mut self, node: &Arc<Node>, name: &str, run: impl FnOnce(&Node) + Send + 'static) -> Result<()> {
        let thread_node = Arc::clone(node);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || run(&thread_node));
        let thread = thread.map_err(|error| Error::io("start a thread for", &node.log_dir.directory, error))?;
        self.handles.push(thread);
        Ok(())
    }

    pub(super) fn ids(&self) -> Vec<ThreadId> {
        self.handles.iter().map(|thread| thread.thread().id()).collect()
    }

    /// Stops the threads and joins them.
    pub(super) fn stop(&mut self, node: &Node) {
        self.stop_sender.take();
        node.stopping.store(true, Ordering::Release);
        for _ in 0..FLUSH_THREADS {
            drop(node.flush_queue.sender.send(FlushMessage::Stop));
        }
        node.timer_waker.force_wake();
        let current_id = std::thread::current().id();
        // A lag callback can close the log from a background thread. That thread cannot join itself, and exits
        // afterwards.
        for thread in self.handles.drain(..).filter(|thread| thread.thread().id() != current_id) {
            if thread.join().is_err() {
                trace::warn(&node.log_dir.directory, || "a background thread panicked");
            }
        }
    }
}

/// The time at which each periodic task last ran.
#[derive(Debug, Default)]
pub(super) struct LastRuns {
    maintenance: MonotonicTime,
    checkpoint: MonotonicTime,
    metrics: MonotonicTime,
}

impl LastRuns {
    /// Starts all intervals at `now`.
    pub(super) const fn new(now: MonotonicTime) -> Self {
        Self { maintenance: now, checkpoint: now, metrics: now }
    }
}

impl Node {
    /// Runs all background work whose deadline has passed, on the calling thread.
    pub(crate) fn tick(&self) {
        if self.check_open().is_err() {
            return;
        }
        let now = self.clock.now();
        self.run_expired_timers(now);
        self.flush_queue.tick(now.monotonic);
        self.run_maintenance(now);
        self.run_cleaner_step(now);
    }

    /// Returns the next time at which [`Self::tick`] has work.
    pub(super) fn next_tick(&self) -> MonotonicTime {
        let flush = self.flush_queue.pending.lock().next_deadline();
        let maintenance = self.last_runs.lock().maintenance.after(MAINTENANCE_INTERVAL);
        let controller = self.controller.lock().deadline();
        let cleaner = self.cleaner.next_run();
        self.next_timer_deadline()
            .into_iter()
            .chain([cleaner])
            .chain(flush)
            .chain(controller)
            .fold(maintenance, MonotonicTime::min)
    }

    fn live_tasks(&self) -> Vec<Arc<dyn ScheduledTask>> {
        let mut tasks = self.scheduled_tasks.lock();
        tasks.retain(|task| task.strong_count() > 0);
        tasks.iter().filter_map(Weak::upgrade).collect()
    }

    fn next_timer_deadline(&self) -> Option<MonotonicTime> {
        self.live_tasks()
            .iter()
            .filter_map(|task| task.deadline())
            .chain(self.txn_deadline())
            .chain(self.group_deadline())
            .min()
    }

    /// Runs the tasks and coordinators whose deadline has passed. Returns `true` if any ran.
    fn run_expired_timers(&self, now: ClockReading) -> bool {
        let is_expired =
            |task: &Arc<dyn ScheduledTask>| task.deadline().is_some_and(|deadline| deadline <= now.monotonic);
        let expired: Vec<_> = self.live_tasks().into_iter().filter(is_expired).collect();
        for task in &expired {
            task.run(now);
        }
        let (ran_groups, ran_transactions) = (self.tick_groups(now), self.tick_transactions(now));
        ran_groups || ran_transactions || !expired.is_empty()
    }

    fn timer_loop(&self) {
        while !self.stopping.load(Ordering::Acquire) {
            if self.run_expired_timers(self.clock.now()) {
                self.timer_waker.signal.wait(COALESCE_DELAY);
                continue;
            }
            // Unlike a store, a swap acquires the deadlines published before earlier `wake` calls. Later calls see
            // `false` and raise the signal.
            self.timer_waker.awake.swap(false, Ordering::AcqRel);
            let next_deadline = self.next_timer_deadline();
            let now = self.clock.monotonic();
            if next_deadline.is_none_or(|deadline| deadline > now) && !self.stopping.load(Ordering::Acquire) {
                self.timer_waker.signal.wait(next_deadline.map_or(Duration::MAX, |deadline| deadline.since(now)));
            }
            self.timer_waker.awake.store(true, Ordering::Release);
        }
    }

    fn maintenance_loop(&self, stop_receiver: &Receiver<()>) {
        use crossbeam_channel::RecvTimeoutError::Timeout;
        while stop_receiver.recv_timeout(MAINTENANCE_INTERVAL) == Err(Timeout) {
            self.run_maintenance(self.clock.now());
        }
    }

    fn cleaner_loop(&self, stop_receiver: &Receiver<()>) {
        use crossbeam_channel::RecvTimeoutError::Timeout;
        let pause = || self.cleaner.next_run().since(self.clock.monotonic());
        while stop_receiver.recv_timeout(pause()) == Err(Timeout) {
            self.run_cleaner_step(self.clock.now());
        }
    }

    /// Runs reconciliation, retention, metrics reporting and checkpointing, each at its own interval.
    fn run_maintenance(&self, now: ClockReading) {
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
        if should_maintain {
            // Apply pending configuration changes before retention deletes anything.
            let admin_guard = self.lock_admin();
            let failures = admin_guard.is_ok().then(|| self.reconcile_if_needed());
            drop((admin_guard, failures));
            self.maintain_partitions(now);
        }
        if should_report {
            self.report_topic_metrics();
        }
        let Ok(_admin_guard) = self.lock_admin() else { return };
        if should_checkpoint && let Err(error) = self.checkpoints.save() {
            trace::warn(&self.log_dir.directory, || format!("failed to write checkpoints: {error}"));
        }
    }

    fn maintain_partitions(&self, now: ClockReading) {
        let topics = self.topics.load();
        let mut group_offsets = HeldGroupOffsets::default();
        for topic in topics.values() {
            group_offsets.fetch(self, topic);
            for partition in &topic.partitions {
                match partition.maintain_with_group_progress(now, group_offsets.min_committed(topic, partition)) {
                    Ok(report) => {
                        report_retention_metrics(topic, &report.deleted_segments);
                        self.report_retention_losses(&group_offsets, topic, partition, &report.deleted_segments);
                    }
                    Err(Error::Poisoned { .. } | Error::Closed { .. }) => {}
                    Err(error) => {
                        trace::warn(&self.log_dir.directory, || format!("partition maintenance failed: {error}"))
                    }
                }
                // Sample the appended bytes before compaction or retention removes them.
                partition.append_totals();
            }
        }
        if let Err(error) = self.metadata_partition.maintain(now) {
            trace::warn(&self.log_dir.directory, || format!("metadata log maintenance failed: {error}"));
        }
    }
}
