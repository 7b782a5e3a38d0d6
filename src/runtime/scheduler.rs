//! Schedules background tasks: flushing, timers, retention and compaction.
//!
//! | Thread | Woken by | Work |
//! |---|---|---|
//! | flush (2) | a partition with unsynced data | syncs appends that no caller waits for |
//! | writeback | a fixed interval | starts to write unsynced segments to the disk |
//! | timer | a deadline or [`Scheduler::wake`] | runs scheduled tasks, the coordinators and the [`Executor`] |
//! | cleaner | its backoff or throttle expiring, or the coordinators | compaction |
//! | maintenance | a fixed interval | reconciliation, retention, checkpoints, metrics |
//! | removal (on demand) | the deletion of a topic or a replica | removes its files |
//! | helper (on demand) | a call that syncs many partitions | shares those syncs; see [`Parallelism`] |
//! | lag (one per lag monitor) | its interval or a response | checks and alert callbacks |
//! | network (one of io) | a frame | dispatches it, then runs the [`Executor`] |
//! | standby (in a cluster) | a fixed interval | runs control tasks if the timer or network thread waits for the disk |
//! | block (in a cluster) | [`Executor::run_blocking`] | slow disk operations |
//! | io, slow, cold (in a cluster) | a job | the appends and reads of the [`PartitionWorkers`], then the [`Executor`] |
//!
//! There are three kinds of work. A [`ScheduledTask`], such as a coordinator or a client's timer, reports a deadline,
//! at which the timer thread runs it. A [`Worker`] blocks on I/O, and has its own thread. The [`Executor`] runs
//! futures. Its *control tasks* handle heartbeats and the metadata quorum, so they must keep running while the disk
//! stalls.
//!
//! *Reconciliation* updates the local partitions to match the metadata. A *frame* is a message from another node. The
//! workers of the io pool take turns as the *network thread*, which receives the frames.
//!
//! Without background threads, [`Scheduler::tick`] does all of this work. Blocking calls therefore wait through
//! [`Scheduler::wait`] or [`Scheduler::block_on`], which then tick while they wait.
//!
//! A panic in a task or a background thread fails the node, and releases everything that waits for it. In a cluster,
//! other nodes then take over its partitions. A panic that the [`PanicGuard`] sees has the same effect, on any thread.
//!
//! Tasks hold a strong reference to the scheduler in order to wake it. To avoid a cycle, the scheduler holds only weak
//! references to tasks. It holds no lock while a task runs.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;

use super::background_errors::report_error;
use super::clients::client_tasks::ClientTasks;
use super::clock_driver::ClockDriver;
use super::completion::Completion;
use super::environment::Environment;
use super::executor::{Executor, join_all};
use super::next_deadline::earlier;
use super::parallelism::Parallelism;
use super::partition_workers::PartitionWorkers;
use super::scheduled_task::ScheduledTask;
use super::thread_group::ThreadGroup;
use super::thread_wait::ThreadWait;
use super::worker_pool::{WorkerHost, WorkerLoop};
use crate::clock::{Clock, ClockReading, MonotonicTime, Tick};
use crate::error::{Error, Result};
use crate::panic_guard::PanicGuard;
use crate::runtime::flush_queue::FlushQueue;
use crate::util::sync::{self, Event, Mutex, Signal, disk_waits, signal_waker};
use crate::util::trace;

/// The interval at which a task checks on a write or a response that no thread waits for.
pub(crate) const COMPLETION_POLL_INTERVAL: Duration = Duration::from_millis(5);
const PANICKED: &str = "the node stopped because a background task panicked; close the log and open it again";
/// The longest that the network thread waits for a frame before it checks for shutdown.
const NETWORK_THREAD_WAIT: Duration = Duration::from_millis(100);
/// The interval at which the standby thread runs. A stalled task delays control tasks by up to two intervals.
pub(crate) const STANDBY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest that the standby thread waits for a frame while it replaces the network thread.
const STANDBY_NETWORK_WAIT: Duration = Duration::from_millis(2);
/// The longest that a blocking call waits for a frame if there is no network thread. The limit is short because raising
/// the caller's `Signal` does not interrupt this wait.
const CALLER_NETWORK_WAIT: Duration = Duration::from_millis(20);
/// The interval at which a standalone log updates its running time, in order to detect pauses of the process.
const STANDALONE_PAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the duration of [`Scheduler::tick`] under continuous traffic.
const MAX_FRAMES_PER_TICK: usize = 1024;
/// The timer thread's pause between runs while it is busy. The thread counts as awake during the pause, so producers
/// need not wake it. This matters because a wake-up costs more than appending a record.
const COALESCE_DELAY: Duration = Duration::from_micros(200);

type ThreadBody = Box<dyn FnOnce(&Arc<Scheduler>) + Send>;

/// Recurring work that blocks on I/O, and therefore has its own thread.
pub(crate) trait Worker: Send + Sync {
    fn thread_name(&self) -> &'static str;

    /// Returns the next time at which there is work.
    fn next_run(&self) -> MonotonicTime;

    /// Returns how long the worker's thread sleeps before the next run.
    fn sleep_duration(&self, clock: &dyn Clock) -> Duration {
        self.next_run().since(clock.monotonic())
    }

    /// Returns the signal on which the worker's thread sleeps. The worker raises it if its next run becomes earlier.
    fn signal(&self) -> Arc<Signal> {
        Arc::new(Signal::default())
    }

    /// Returns the worker's threads, if a blocked one can be replaced.
    fn threads(&self) -> Option<&ThreadGroup> {
        None
    }

    /// Does the work whose deadline has passed, if there is any.
    fn run(&self, now: ClockReading);

    /// Releases everything that waits for this worker after the node has failed, like [`ScheduledTask::fail`].
    fn fail(&self, _error: &Error) {}
}

/// Receives frames from other nodes.
pub(crate) trait NetworkPoller: Send + Sync {
    /// Waits up to `timeout` for one frame and dispatches it. Returns `false` if none arrived.
    fn poll(&self, timeout: Duration) -> bool;

    /// Like [`Self::poll`], but continues until no frames or tasks are left. Frames that have queued up are dispatched
    /// together, so that one request or response can carry the changes that all of them cause.
    fn poll_until_idle(&self, timeout: Duration, on_first_frame: &mut dyn FnMut());

    /// Like [`Self::poll`], but does not run the tasks that the frame wakes.
    fn receive(&self, timeout: Duration);

    /// While [`Self::poll_until_idle`] runs tasks, returns a number that changes whenever that method receives frames.
    /// If the number stays the same, the standby thread concludes that the network thread is stuck in a task. The
    /// number is meaningful only if one thread at a time calls `poll_until_idle`.
    fn current_dispatch(&self) -> Option<u64>;

    /// Interrupts [`Self::poll`] at shutdown.
    fn close(&self);
}

/// Looks for calls that have not returned. Any thread may be in such a call, so the standby thread and the thread of
/// each [`Worker`] all run the check whenever they wake up.
pub(crate) trait Watchdog: Send + Sync {
    fn check(&self);
}

/// The background work of the node's own components. Each list is in the order in which it runs.
pub(crate) struct NodeTasks {
    pub(crate) coordinators: Vec<Weak<dyn ScheduledTask>>,
    pub(crate) flush_queue: Arc<FlushQueue>,
    pub(crate) network: Option<Weak<dyn NetworkPoller>>,
    pub(crate) workers: Vec<Weak<dyn Worker>>,
}

/// Runs tasks at their deadlines, on its own threads or on the threads that call [`Self::tick`] and [`Self::wait`].
pub(crate) struct Scheduler {
    env: Arc<Environment>,
    background_threads: bool,
    client_tasks: ClientTasks,
    node_tasks: OnceLock<NodeTasks>,
    watchdog: OnceLock<Weak<dyn Watchdog>>,
    executor: Arc<Executor>,
    partition_workers: Arc<PartitionWorkers>,
    /// Raises the signals passed to `listen`.
    listeners: Arc<Event>,
    timer_waker: Arc<TimerWaker>,
    threads: Mutex<Threads>,
    stopping: AtomicBool,
}

#[derive(Default)]
struct Threads {
    handles: Vec<JoinHandle<()>>,
    /// Unlike the handles, the ids remain available while the threads are being joined.
    ids: Vec<ThreadId>,
    /// Each signal stops one thread that runs at intervals.
    stop_signals: Vec<Arc<Signal>>,
}

impl Scheduler {
    pub(crate) fn new(env: Arc<Environment>, background_threads: bool) -> Self {
        let listeners = Arc::new(Event::new());
        let timer_waker = Arc::new(TimerWaker::new());
        let executor = Executor::new(Arc::clone(env.clock()), {
            let listeners = Arc::clone(&listeners);
            let timer_waker = Arc::clone(&timer_waker);
            move || {
                if background_threads {
                    timer_waker.force_wake();
                } else {
                    listeners.notify();
                }
            }
        });
        if env.cluster().is_some() && background_threads {
            executor.enable_control_queue();
        }
        Self {
            env,
            background_threads,
            client_tasks: ClientTasks::default(),
            node_tasks: OnceLock::new(),
            watchdog: OnceLock::new(),
            partition_workers: PartitionWorkers::new(&executor),
            executor,
            listeners,
            timer_waker,
            threads: Mutex::new(Threads::default()),
            stopping: AtomicBool::new(false),
        }
    }

    /// Sets the watchdog. Only the first call has an effect.
    pub(crate) fn set_watchdog(&self, watchdog: Weak<dyn Watchdog>) {
        self.watchdog.get_or_init(|| watchdog);
    }

    /// Schedules the node's own tasks, and starts the background threads if they are enabled.
    pub(crate) fn start(self: &Arc<Self>, tasks: NodeTasks) -> Result<()> {
        let tasks = self.node_tasks.get_or_init(|| tasks);
        let scheduler = Arc::downgrade(self);
        let background_threads = self.background_threads;
        self.executor.set_panic_handler(Box::new(move |panic| {
            if let Some(scheduler) = scheduler.upgrade() {
                scheduler.fail_after_panic();
            }
            if !background_threads {
                resume_unwind(panic);
            }
        }));
        if !self.background_threads {
            // The nodes of a test's cluster can share a manual clock. A blocked call that advances the clock must tick
            // all of them, or its requests would get no response.
            if tasks.network.is_some()
                && let Some(clock) = self.env.clock().as_manual()
            {
                clock.add_node(Arc::<Self>::downgrade(self));
            }
            return Ok(());
        }
        // Exclude pauses of the process from timeouts. A node of a cluster does that elsewhere, with its own interval.
        // With a manual clock, a large step must not count as a pause, because a test takes that step in order to make
        // transactions time out.
        if self.env.cluster().is_none() && self.env.clock().as_manual().is_none() {
            self.executor.discount_pauses(STANDALONE_PAUSE_CHECK_INTERVAL);
        }
        let result = self.start_threads(tasks);
        if result.is_err() {
            self.stop_threads();
        }
        result
    }

    /// Runs background work on a client's thread. A panic fails the node, and is returned as an error. The caller must
    /// hold no locks.
    pub(crate) fn fail_on_panic<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.executor.catch_panic(work).unwrap_or(Err(Error::Internal { reason: PANICKED }))
    }

    /// Makes the node fail as soon as `panics` learns of a panic, on any thread.
    pub(crate) fn fail_on_application_panic(self: &Arc<Self>, panics: &PanicGuard) {
        let weak = Arc::downgrade(self);
        panics.on_panic(move |error| {
            let Some(scheduler) = weak.upgrade() else { return };
            scheduler.fail(&error);
            // The thread that has panicked may hold any lock, so another thread must release the waiters. Without
            // background threads, callers do the work that they wait for, and so find the failure themselves.
            if !scheduler.background_threads {
                return;
            }
            let release = async move {
                let Some(scheduler) = weak.upgrade() else { return };
                let executor = Arc::clone(&scheduler.executor);
                executor.run_blocking(move || scheduler.release_waiters(&error)).await;
            };
            scheduler.executor.spawn_detached(Box::pin(release));
        });
    }

    /// Fails the node, and releases everything that waits for its background work. The caller must hold no locks.
    fn fail_after_panic(&self) {
        let error = Error::Internal { reason: PANICKED };
        self.fail(&error);
        self.release_waiters(&error);
    }

    fn fail(&self, error: &Error) {
        trace::error!(self.env, error = error, "the node has failed");
        self.env.fail(error.clone());
        self.notify_listeners();
    }

    fn release_waiters(&self, error: &Error) {
        // The cause of the panic may persist. Ignore a further panic, which the panic hook has already reported, so
        // that the remaining waiters are still released.
        if let Some(tasks) = self.node_tasks.get() {
            for worker in tasks.workers.iter().filter_map(Weak::upgrade) {
                let _ = catch_unwind(AssertUnwindSafe(|| worker.fail(error)));
            }
        }
        // The coordinators come first, because a producer may hold a lock while it waits for a coordinator.
        for task in self.coordinators().chain(self.client_tasks.all()) {
            let _ = catch_unwind(AssertUnwindSafe(|| task.fail(error)));
        }
    }

    pub(crate) const fn env(&self) -> &Arc<Environment> {
        &self.env
    }

    pub(crate) const fn has_background_threads(&self) -> bool {
        self.background_threads
    }

    pub(crate) const fn parallelism(&self) -> Parallelism {
        if self.background_threads { Parallelism::Threads } else { Parallelism::Serial }
    }

    pub(crate) const fn executor(&self) -> &Arc<Executor> {
        &self.executor
    }

    pub(crate) const fn partition_workers(&self) -> &Arc<PartitionWorkers> {
        &self.partition_workers
    }

    /// Lets all clients finish their commits and end their open transactions, concurrently.
    pub(crate) fn finish_commits(self: &Arc<Self>) {
        if self.env.check_open().is_err() {
            return;
        }
        let clients = self.client_tasks.all();
        let ends = clients.iter().map(|client| client.finish_commits()).collect();
        // The shutdown continues even if the node fails meanwhile.
        let _ = self.block_on(join_all(ends));
    }

    /// Lets all tasks finish the work that needs other nodes, concurrently. The coordinators get `timeout`, because
    /// their work is optional. The clients decide for themselves when to give up.
    pub(crate) fn drain(self: &Arc<Self>, timeout: Duration) {
        if self.env.check_open().is_err() {
            return;
        }
        let deadline = self.executor.now().after(timeout);
        let clients = self.client_tasks.all();
        let mut drains: Vec<_> = clients.iter().map(|client| client.drain()).collect();
        for coordinator in self.coordinators() {
            drains.push(Box::pin(async move {
                self.executor.timeout_at(deadline, coordinator.drain()).await;
            }));
        }
        // The shutdown continues even if the node fails meanwhile.
        let _ = self.block_on(join_all(drains));
    }

    /// Closes the coordinators and the client tasks, then stops the threads. The caller must not hold the
    /// `ControllerClient`'s admin lock, because the threads may be waiting for it.
    pub(crate) fn close(&self) {
        for coordinator in self.coordinators() {
            coordinator.close();
        }
        for task in &self.client_tasks.all() {
            task.close();
        }
        self.notify_listeners();
        self.stop_threads();
    }

    pub(crate) fn is_background_thread(&self) -> bool {
        self.threads.lock().ids.contains(&std::thread::current().id())
    }

    /// Runs `task` at each of its deadlines until it is dropped.
    pub(crate) fn register(&self, task: Weak<dyn ScheduledTask>) {
        self.client_tasks.register(task);
        self.wake();
    }

    /// Reports the new deadline of a task that [activates itself](ScheduledTask::activates_itself). The scheduler
    /// checks the deadlines of active tasks only.
    pub(crate) fn activate(&self, task: &Weak<dyn ScheduledTask>) {
        self.client_tasks.activate(task);
        self.wake();
    }

    /// Makes the scheduler check the deadlines of all tasks.
    pub(crate) fn activate_all(&self) {
        self.client_tasks.activate_all();
        self.wake();
    }

    /// Like [`Self::register`], for a task that may be slow. With background threads, the task gets a thread of its
    /// own, and must raise `signal` when its deadline becomes earlier and when it is dropped.
    pub(crate) fn register_slow(
        self: &Arc<Self>,
        thread_name: &str,
        task: Weak<dyn ScheduledTask>,
        signal: sync::Arc<Signal>,
    ) -> Result<()> {
        if !self.background_threads {
            self.register(task);
            return Ok(());
        }
        let shutdown_listener = self.listen(&signal);
        self.spawn(thread_name, move |scheduler| {
            while let Some(task) = task.upgrade() {
                if scheduler.env.check_open().is_err() {
                    break;
                }
                let now = scheduler.env.now();
                let deadline = task.deadline().unwrap_or(MonotonicTime(u64::MAX));
                if deadline <= now.monotonic {
                    task.run(now);
                } else {
                    drop(task);
                    scheduler.wait(&signal, deadline);
                }
            }
            drop(shutdown_listener);
        })
    }

    /// Notifies the scheduler that a deadline has become earlier. This is cheap if the timer thread is awake.
    ///
    /// Without background threads, it raises the signals passed to [`Self::listen`], so that a thread blocked in
    /// [`Self::wait`] runs the tasks.
    pub(crate) fn wake(&self) {
        if self.background_threads {
            self.timer_waker.wake();
        } else {
            self.listeners.notify();
        }
    }

    /// Raises `signal` on every topic change and at shutdown, until the guard is dropped. Check the state after this
    /// call, because earlier changes are not signalled.
    pub(crate) fn listen(self: &Arc<Self>, signal: &sync::Arc<Signal>) -> NodeListenerGuard {
        self.listeners.listen(signal);
        NodeListenerGuard { scheduler: Arc::clone(self), signal: sync::Arc::clone(signal) }
    }

    /// Raises the signals passed to [`Self::listen`].
    pub(crate) fn notify_listeners(&self) {
        self.listeners.notify();
    }

    /// Blocks until `signal` is raised or `deadline` passes, and returns `true` if it was raised. Without background
    /// threads, runs scheduled tasks while waiting, and advances a manual clock.
    pub(crate) fn wait(&self, signal: &Signal, deadline: MonotonicTime) -> bool {
        self.wait_with(signal, deadline, &mut ClockDriver::until(deadline))
    }

    /// Like [`Self::wait`], for a call that waits many times, and passes the same `driver` each time. If the clock is a
    /// test's manual clock, the driver sleeps and then advances that clock by one step.
    pub(crate) fn wait_with(&self, signal: &Signal, deadline: MonotonicTime, driver: &mut ClockDriver) -> bool {
        if self.background_threads {
            return signal.wait(deadline.since(self.env.clock().monotonic()));
        }
        loop {
            self.tick();
            let now = self.env.clock().monotonic();
            let wake_at = match self.next_tick() {
                Some(next_tick) => next_tick.min(deadline),
                None => deadline,
            };
            let sleep = |timeout| self.wait_or_receive(signal, timeout);
            let was_raised = match self.env.clock().as_manual() {
                Some(clock) => driver.step(clock, now, wake_at, &sleep),
                // A simulator's clock advances only while its node receives frames. A closed node receives none, so
                // that clock would never reach the deadline, and this loop would not end. Sleep once instead.
                None if self.env.check_open().is_err() => return sleep(deadline.since(now)),
                None => sleep(wake_at.since(now)),
            };
            if was_raised {
                return true;
            }
            if self.env.clock().monotonic() >= deadline {
                return false;
            }
        }
    }

    /// Waits for `signal` or, in a cluster, for a frame. Returns `true` if the signal was raised.
    fn wait_or_receive(&self, signal: &Signal, timeout: Duration) -> bool {
        if let Some(network) = self.network()
            && self.env.check_open().is_ok()
        {
            if signal.wait(Duration::ZERO) {
                return true;
            }
            network.poll(timeout.min(CALLER_NETWORK_WAIT));
            return signal.wait(Duration::ZERO);
        }
        signal.wait(timeout)
    }

    /// Runs `future` on the calling thread, which must belong to the application and hold no locks. Fails if the node
    /// closes first.
    pub(crate) fn block_on<T>(self: &Arc<Self>, future: impl Future<Output = T>) -> Result<T> {
        self.block_on_pinned(pin!(future))
    }

    /// The body of [`Self::block_on`]. It takes a trait object, so that it is not compiled again for each future.
    fn block_on_pinned<T>(self: &Arc<Self>, mut future: Pin<&mut (dyn Future<Output = T> + '_)>) -> Result<T> {
        let mut output = None;
        self.poll_until_ready(&mut |context| {
            output = Some(ready!(future.as_mut().poll(context)));
            Poll::Ready(())
        })?;
        Ok(output.expect("the future has finished"))
    }

    fn poll_until_ready(self: &Arc<Self>, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) -> Result<()> {
        // Local requests usually finish without waiting.
        if poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            return Ok(());
        }
        let signal = sync::Arc::new(Signal::default());
        let waker = signal_waker(&signal);
        let _listener = self.listen(&signal);
        let mut driver = ClockDriver::new();
        loop {
            if poll(&mut Context::from_waker(&waker)).is_ready() {
                return Ok(());
            }
            self.env.check_open()?;
            self.wait_with(&signal, MonotonicTime(u64::MAX), &mut driver);
        }
    }

    /// Runs all background work whose deadline has passed, on the calling thread.
    pub(crate) fn tick(&self) {
        if self.env.check_open().is_err() {
            return;
        }
        let Some(tasks) = self.node_tasks.get() else { return };
        if !self.background_threads
            && let Some(network) = self.network()
        {
            for _ in 0..MAX_FRAMES_PER_TICK {
                let has_received = network.poll(Duration::ZERO);
                if !has_received {
                    break;
                }
            }
        }
        let now = self.env.now();
        disk_waits::forbid(|| self.run_expired_timers(now));
        if !self.background_threads {
            tasks.flush_queue.tick(now.monotonic);
            self.executor.run(now.monotonic);
        }
        for worker in tasks.workers.iter().filter_map(Weak::upgrade) {
            worker.run(now);
        }
    }

    /// Returns the next time at which [`Self::tick`] has work.
    pub(crate) fn next_tick(&self) -> Option<MonotonicTime> {
        let tasks = self.node_tasks.get()?;
        if self.env.check_open().is_err() {
            return None;
        }
        let mut next = earlier(tasks.flush_queue.next_deadline(), self.next_timer_deadline());
        for worker in &tasks.workers {
            if let Some(worker) = worker.upgrade() {
                next = earlier(next, Some(worker.next_run()));
            }
        }
        next
    }

    /// Applies `operation` to each item and returns the results in order. Runs in parallel only if background threads
    /// are enabled. The calling thread does the work of any thread that cannot be started.
    pub(crate) fn parallel_map<T: Sync, R: Send>(&self, items: &[T], operation: impl Fn(&T) -> R + Sync) -> Vec<R> {
        self.map_indexes(items.len(), &|index| operation(&items[index]))
    }

    /// The body of [`Self::parallel_map`]. It takes a trait object, so that it is not compiled again for each closure.
    fn map_indexes<R: Send>(&self, count: usize, operation: &(dyn Fn(usize) -> R + Sync)) -> Vec<R> {
        let mut outputs = Vec::with_capacity(count);
        for _ in 0..count {
            outputs.push(Completion::new());
        }
        self.parallelism().for_each(count, &|index| outputs[index].complete(operation(index)));
        let mut results = Vec::with_capacity(count);
        for output in &outputs {
            results.push(output.wait());
        }
        results
    }

    fn coordinators(&self) -> impl Iterator<Item = Arc<dyn ScheduledTask>> {
        self.node_tasks.get().into_iter().flat_map(|tasks| &tasks.coordinators).filter_map(Weak::upgrade)
    }

    /// Returns the coordinators unless the node has failed. A failed node's coordinators do no work, so their expired
    /// deadlines would keep the timer thread spinning.
    fn running_coordinators(&self) -> impl Iterator<Item = Arc<dyn ScheduledTask>> {
        self.coordinators().filter(|_| self.env.failure().is_none())
    }

    fn network(&self) -> Option<Arc<dyn NetworkPoller>> {
        self.node_tasks.get()?.network.as_ref()?.upgrade()
    }

    pub(crate) fn next_timer_deadline(&self) -> Option<MonotonicTime> {
        let mut next = None;
        for task in &self.client_tasks.active() {
            next = earlier(next, task.deadline());
        }
        for coordinator in self.running_coordinators() {
            next = earlier(next, coordinator.deadline());
        }
        earlier(next, self.executor.deadline())
    }

    /// Runs the tasks and coordinators whose deadline has passed. Returns `true` if any ran. Also runs the executor.
    pub(crate) fn run_expired_timers(&self, now: ClockReading) -> bool {
        let is_expired =
            |task: &Arc<dyn ScheduledTask>| task.deadline().is_some_and(|deadline| deadline <= now.monotonic);
        let mut expired = self.client_tasks.active();
        expired.retain(is_expired);
        for task in &expired {
            task.run(now);
        }
        let mut any_ran = !expired.is_empty();
        // Check each coordinator's deadline just before running it, because the tasks and coordinators that ran earlier
        // may have given it work.
        for coordinator in self.running_coordinators() {
            if is_expired(&coordinator) {
                coordinator.run(now);
                any_ran = true;
            }
        }
        self.executor.run(now.monotonic);
        any_ran
    }

    fn timer_loop(&self) {
        while !self.stopping.load(Ordering::Acquire) {
            let any_ran = self.run_expired_timers(self.env.now());
            if any_ran {
                self.timer_waker.signal.wait(COALESCE_DELAY);
            } else {
                self.sleep_until_next_timer();
            }
        }
    }

    /// Blocks the timer thread until the next deadline, or until it is woken.
    fn sleep_until_next_timer(&self) {
        // Use a swap, not a store, so that this thread sees the deadlines that were set before any earlier `wake` call.
        // A later `wake` call finds `awake` cleared and raises the signal.
        self.timer_waker.awake.swap(false, Ordering::AcqRel);
        let next_deadline = self.next_timer_deadline();
        let now = self.env.clock().monotonic();
        let is_due = next_deadline.is_some_and(|deadline| deadline <= now);
        if !is_due && !self.stopping.load(Ordering::Acquire) {
            let timeout = match next_deadline {
                Some(deadline) => deadline.since(now),
                None => Duration::MAX,
            };
            self.timer_waker.signal.wait(timeout);
        }
        self.timer_waker.awake.store(true, Ordering::Release);
    }

    /// Runs the control tasks that other threads have left waiting, and receives frames while the network thread is
    /// stuck in a task.
    fn standby_loop(self: &Arc<Self>, network: &dyn NetworkPoller, stop: &Signal) {
        let mut previous_dispatch = None;
        while !stop.wait(STANDBY_INTERVAL) {
            self.run_watchdog();
            self.executor.run_control_tasks();
            if let Some(dispatch) = previous_dispatch {
                // The network thread is stuck if it is still in the same dispatch as one interval ago.
                while network.current_dispatch() == Some(dispatch) && !self.stopping.load(Ordering::Acquire) {
                    self.run_watchdog();
                    network.receive(STANDBY_NETWORK_WAIT);
                    self.executor.run_control_tasks();
                }
            }
            self.replace_blocked_threads();
            previous_dispatch = network.current_dispatch();
        }
    }

    fn start_threads(self: &Arc<Self>, tasks: &NodeTasks) -> Result<()> {
        self.fill_thread_groups(tasks)?;
        if self.network().is_some() {
            let cores = || std::thread::available_parallelism().map_or(1, usize::from);
            let count = self.env.cluster().and_then(|cluster| cluster.io_threads).unwrap_or_else(cores);
            let host: Arc<dyn WorkerHost> = Arc::clone(self) as _;
            self.partition_workers.start_threads(&host, count)?;
        }
        self.spawn("taffrail-timer", |scheduler| scheduler.timer_loop())?;
        if let Some(network) = self.network() {
            let stop = Arc::new(Signal::default());
            self.threads.lock().stop_signals.push(Arc::clone(&stop));
            self.spawn("taffrail-standby", move |scheduler| scheduler.standby_loop(&*network, &stop))?;
        }
        for worker in tasks.workers.iter().filter_map(Weak::upgrade) {
            // `fill_thread_groups` has already started the workers that have a thread group.
            if worker.threads().is_none() {
                self.start_worker(worker)?;
            }
        }
        Ok(())
    }

    fn start_worker(self: &Arc<Self>, worker: Arc<dyn Worker>) -> Result<()> {
        let signal = worker.signal();
        let mut threads = self.threads.lock();
        // Forget the signals of the threads that have exited.
        threads.stop_signals.retain(|signal| Arc::strong_count(signal) > 1);
        threads.stop_signals.push(Arc::clone(&signal));
        drop(threads);
        self.spawn(worker.thread_name(), move |scheduler| {
            let clock = &**scheduler.env.clock();
            loop {
                signal.wait(worker.sleep_duration(clock));
                let has_left = worker.threads().is_some_and(ThreadGroup::leave_if_surplus);
                if has_left || scheduler.stopping.load(Ordering::Acquire) {
                    break;
                }
                scheduler.run_watchdog();
                scheduler.replace_blocked_threads();
                worker.run(clock.now());
            }
        })
    }

    /// Starts the threads that each [`ThreadGroup`] lacks: its initial ones, or a spare one for each that is blocked.
    fn fill_thread_groups(self: &Arc<Self>, tasks: &NodeTasks) -> Result<()> {
        tasks.flush_queue.threads().fill(&|| {
            let queue = Arc::clone(&tasks.flush_queue);
            self.spawn("taffrail-flush", move |scheduler| {
                // A thread that starts during the shutdown may be too late for `stop_threads` to join it, so it must
                // not start any work.
                if !scheduler.stopping.load(Ordering::Acquire) {
                    queue.run(&**scheduler.env.clock());
                }
            })
        })?;
        for worker in tasks.workers.iter().filter_map(Weak::upgrade) {
            if let Some(threads) = worker.threads() {
                threads.fill(&|| self.start_worker(Arc::clone(&worker)))?;
            }
        }
        Ok(())
    }

    fn run_watchdog(&self) {
        if let Some(watchdog) = self.watchdog.get().and_then(Weak::upgrade) {
            watchdog.check();
        }
    }

    fn replace_blocked_threads(self: &Arc<Self>) {
        let Some(tasks) = self.node_tasks.get() else { return };
        if let Err(error) = self.fill_thread_groups(tasks) {
            self.report_failed_spawn(&error);
        }
    }

    pub(crate) fn spawn(self: &Arc<Self>, name: &str, run: impl FnOnce(&Arc<Self>) + Send + 'static) -> Result<()> {
        self.spawn_boxed(name, Box::new(run))
    }

    fn spawn_boxed(self: &Arc<Self>, name: &str, run: ThreadBody) -> Result<()> {
        let scheduler = Arc::clone(self);
        // Lock first, so that the new thread is known as a background thread from its start.
        let threads = &mut *self.threads.lock();
        let handle = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            scheduler.executor.catch_panic(|| run(&scheduler));
        });
        let handle = handle.map_err(|error| Error::io("start a thread for", self.env.directory(), error))?;
        // Forget the threads that have exited, such as those of dropped lag monitors.
        for finished in threads.handles.extract_if(.., |handle| handle.is_finished()) {
            threads.ids.retain(|id| *id != finished.thread().id());
        }
        threads.ids.push(handle.thread().id());
        threads.handles.push(handle);
        Ok(())
    }

    /// Stops the executor, the network and the threads, and joins the threads.
    fn stop_threads(&self) {
        self.stopping.store(true, Ordering::Release);
        self.partition_workers.stop_threads();
        self.executor.shut_down();
        if let Some(network) = self.network() {
            network.close();
        }
        if !self.background_threads {
            return;
        }
        let Some(tasks) = self.node_tasks.get() else { return };
        let handles = {
            let mut threads = self.threads.lock();
            for signal in &threads.stop_signals {
                signal.raise();
            }
            std::mem::take(&mut threads.handles)
        };
        tasks.flush_queue.stop_threads();
        self.timer_waker.force_wake();
        for handle in handles {
            // A lag monitor's callback can close the log, or wait for the thread that is closing it. Joining that
            // monitor's thread would then deadlock, so skip it. The thread exits after the callback returns.
            let Some(_wait) = ThreadWait::begin(handle.thread().id()) else { continue };
            if handle.join().is_err() {
                trace::error!(self.env, "a background thread panicked");
            }
        }
    }
}

impl WorkerHost for Scheduler {
    fn spawn_worker(self: Arc<Self>, name: &str, run: WorkerLoop) -> Result<()> {
        self.spawn(name, |scheduler| run(&**scheduler))
    }

    fn run_job(&self, job: &mut dyn FnMut()) {
        self.executor.catch_panic(job);
    }

    fn poll_tasks(&self) {
        self.executor.call_then_poll_tasks(|| ());
    }

    fn receive_frames(&self, on_first_frame: &mut dyn FnMut()) {
        if let Some(network) = self.network() {
            network.poll_until_idle(NETWORK_THREAD_WAIT, on_first_frame);
        }
    }

    fn report_failed_spawn(&self, error: &Error) {
        report_error!(self.env, error, "failed to add a worker thread");
    }
}

impl Tick for Scheduler {
    fn tick(&self) {
        Self::tick(self);
    }
}

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scheduler").finish_non_exhaustive()
    }
}

/// Unregisters a signal passed to [`Scheduler::listen`] when dropped.
#[derive(Debug)]
pub(crate) struct NodeListenerGuard {
    scheduler: Arc<Scheduler>,
    signal: sync::Arc<Signal>,
}

impl Drop for NodeListenerGuard {
    fn drop(&mut self) {
        self.scheduler.listeners.unlisten(&self.signal);
    }
}

/// Wakes the timer thread, without taking a lock if it is already awake.
#[derive(Debug)]
struct TimerWaker {
    awake: AtomicBool,
    signal: Signal,
}

impl TimerWaker {
    fn new() -> Self {
        Self { awake: AtomicBool::new(true), signal: Signal::default() }
    }

    /// Wakes the thread if it is asleep. Call this after publishing the new deadline.
    fn wake(&self) {
        let was_awake = self.awake.swap(true, Ordering::AcqRel);
        if !was_awake {
            self.signal.raise();
        }
    }

    /// Like [`Self::wake`], but also ends the pause of [`COALESCE_DELAY`], during which the thread counts as awake.
    fn force_wake(&self) {
        self.awake.store(true, Ordering::Release);
        self.signal.raise();
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::SystemClock;
    use crate::partition::FlushListener;
    use crate::runtime::flush_queue::PartitionFlusher;
    use crate::storage::MemoryStorage;

    /// If `tick` consumed the flush threads' messages, it would delay a flush or hang shutdown.
    #[test]
    fn tick_drains_the_flush_queue_only_without_background_threads() {
        for background_threads in [false, true] {
            let env = Environment::new(
                crate::types::NodeId(0),
                None,
                "/log".into(),
                MemoryStorage::new(1).shared(),
                Arc::new(SystemClock),
                0,
            );
            let scheduler = Scheduler::new(Arc::new(env), background_threads);
            let flush_queue = Arc::new(FlushQueue::new());
            let flusher = PartitionFlusher::new(&flush_queue);
            scheduler.node_tasks.get_or_init(|| NodeTasks {
                network: None,
                coordinators: vec![],
                flush_queue,
                workers: vec![],
            });

            flusher.on_flush_needed();
            scheduler.tick();
            let is_queued = Arc::strong_count(&flusher) > 1;
            assert_eq!(is_queued, background_threads);
        }
    }
}
