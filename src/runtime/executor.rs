//! Runs the futures that wait for other nodes.
//!
//! Retries, long polls and requests with several steps are written as `async` functions. The executor has no threads:
//! the timer thread, the network thread, a partition worker or a caller of `Log::tick` polls the tasks that are ready.
//! Only one thread does so at a time, in the order in which the tasks were woken, so a run without background threads
//! is deterministic. An application's thread polls only the tasks that its own call has woken.
//!
//! A task delays all others while it runs. It must pass appends and fetches to a `JobQueue`, and other slow work to
//! [`Executor::run_blocking`]. Nor may it acquire a lock that is held during such work, which `disk_waits` checks in
//! tests. A task can still stall, for example on a page fault. With background threads, the *control tasks* that handle
//! heartbeats and the metadata quorum therefore have a queue of their own, which another thread can run meanwhile.
//!
//! # Terms
//!
//! - A woken task waits in a [`RunQueue`]. A thread must hold the queue's only [`Runner`] to poll its tasks.
//! - The *driver* is the thread that calls [`Executor::run`]. It is woken if tasks are ready and no thread has the
//!   runner, or if the next timer becomes earlier.
//! - The *blocking pool* is a set of threads that the scheduler provides for slow disk operations.

use std::any::Any;
use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::{self, ThreadId};
use std::time::Duration;

use super::completion::Completion;
use super::next_deadline::NextDeadline;
use crate::clock::{Clock, MonotonicTime, SteppedClock};
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, Notify, disk_waits};

/// The number of polls after which a thread returns to its other work, such as receiving messages from other nodes.
const MAX_POLLS_PER_RUN: usize = 128;
/// The number of threads of the blocking pool that [`Executor::run_scan`] may occupy.
pub(crate) const MAX_SCANS: usize = 2;

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
pub(crate) type BlockingJob = Box<dyn FnOnce() + Send>;
/// Passes a job to the blocking pool.
type BlockingPool = Arc<dyn Fn(BlockingJob) + Send + Sync>;
/// A borrowed future. Code that polls it is compiled once for each output type, not for each future.
type PinnedFuture<'a, T> = Pin<&'a mut (dyn Future<Output = T> + Send)>;
type PanicHandler = Box<dyn Fn(Box<dyn Any + Send>) + Send + Sync>;

/// A set of tasks and their timers.
pub(crate) struct Executor {
    clock: Arc<dyn Clock>,
    running_clock: Mutex<SteppedClock>,
    queue: Arc<RunQueue>,
    /// The queue of the control tasks. It is unset without background threads, and control tasks then use `queue`.
    control_queue: OnceLock<Arc<RunQueue>>,
    tasks: Mutex<Tasks>,
    /// The wakers of the sleeping futures, by deadline and timer id.
    timers: Mutex<SortedMap<(MonotonicTime, u64), Waker>>,
    next_timer: NextDeadline,
    next_id: AtomicU64,
    blocking_pool: Mutex<Option<BlockingPool>>,
    panic_handler: OnceLock<PanicHandler>,
    /// The number of jobs that `run_scan` has in the blocking pool.
    running_scans: Arc<Mutex<usize>>,
    scan_finished: Notify,
    /// The number of times that a task has been polled.
    #[cfg(feature = "internals")]
    pub(crate) polls: AtomicU64,
}

#[derive(Default)]
struct Tasks {
    by_id: SortedMap<u64, Arc<TaskCell>>,
    is_shut_down: bool,
}

impl Executor {
    /// Creates an executor. Whenever [`Self::deadline`] becomes earlier, it calls `wake_driver`, which must wake a
    /// thread that calls [`Self::run`].
    pub(crate) fn new(clock: Arc<dyn Clock>, wake_driver: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            clock,
            running_clock: Mutex::new(SteppedClock::default().with_interval(Duration::MAX)),
            queue: Arc::new(RunQueue { state: Mutex::default(), wake_driver: Arc::new(wake_driver) }),
            control_queue: OnceLock::new(),
            tasks: Mutex::default(),
            timers: Mutex::default(),
            next_timer: NextDeadline::never(),
            next_id: AtomicU64::new(0),
            blocking_pool: Mutex::new(None),
            panic_handler: OnceLock::new(),
            running_scans: Arc::default(),
            scan_finished: Notify::default(),
            #[cfg(feature = "internals")]
            polls: AtomicU64::new(0),
        })
    }

    /// Gives the control tasks that are spawned from now on a queue of their own.
    pub(crate) fn enable_control_queue(&self) {
        let wake_driver = Arc::clone(&self.queue.wake_driver);
        self.control_queue.get_or_init(|| Arc::new(RunQueue { state: Mutex::default(), wake_driver }));
    }

    /// Sets the function that receives the panics of tasks and of [`Self::catch_panic`]. Without one, they propagate.
    pub(crate) fn set_panic_handler(&self, handler: PanicHandler) {
        self.panic_handler.get_or_init(|| handler);
    }

    /// Runs `work`. If it panics, calls the panic handler and returns `None`.
    pub(crate) fn catch_panic<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        match catch_unwind(AssertUnwindSafe(work)) {
            Ok(output) => Some(output),
            Err(panic) => {
                let Some(handler) = self.panic_handler.get() else { resume_unwind(panic) };
                handler(panic);
                None
            }
        }
    }

    pub(crate) fn now(&self) -> MonotonicTime {
        self.clock.monotonic()
    }

    /// Returns the node's [running time](SteppedClock), which excludes pauses of the process, and is used for the
    /// timeouts of other parties. Once [`Self::discount_pauses`] has been called, it falls further behind [`Self::now`]
    /// with every pause, so the two must not be compared.
    pub(crate) fn running_time(&self) -> MonotonicTime {
        let now = self.now();
        let mut clock = self.running_clock.lock();
        clock.step(now);
        MonotonicTime::default().after(clock.elapsed())
    }

    /// Returns how far the running time is behind the clock.
    pub(crate) fn paused_time(&self) -> Duration {
        let mut clock = self.running_clock.lock();
        let now = self.now();
        clock.step(now);
        now.since(MonotonicTime::default()).saturating_sub(clock.elapsed())
    }

    /// Returns the time at which the running time reaches `deadline`, unless there is another pause. For example, the
    /// clock shows 100 s and the running time is 40 s. A `deadline` of 45 s is then reached at 105 s.
    pub(crate) fn to_clock_time(&self, deadline: MonotonicTime) -> MonotonicTime {
        let remaining = deadline.since(self.running_time());
        self.now().after(remaining)
    }

    /// Excludes pauses of the process from the running time from now on. A task updates the running time at every
    /// `interval`, so a much longer gap between two updates means that the process was paused.
    pub(crate) fn discount_pauses(self: &Arc<Self>, interval: Duration) {
        let mut clock = self.running_clock.lock();
        clock.step(self.now());
        *clock = clock.with_interval(interval);
        drop(clock);
        let executor = Arc::clone(self);
        let keep_stepping = async move {
            loop {
                executor.running_clock.lock().step(executor.now());
                executor.sleep(interval).await;
            }
        };
        self.spawn_control(keep_stepping).detach();
    }

    /// Queues `future` as a new task. A task that has not finished at shutdown is dropped and never has a result.
    pub(crate) fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        self.spawn_boxed(&self.queue, Box::pin(future))
    }

    /// Queues a task that has no handle. This takes fewer allocations than [`Task::detach`].
    pub(crate) fn spawn_detached(&self, future: BoxFuture<'static, ()>) {
        self.insert(&self.queue, future);
    }

    /// Like [`Self::spawn`], for a control task, which must continue while an ordinary task waits for the disk. It can
    /// run at the same time as an ordinary task. It must not access the disk, or lock a replica, partition or
    /// coordinator.
    pub(crate) fn spawn_control<T: Send + 'static>(
        self: &Arc<Self>,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        let queue = self.control_queue.get().unwrap_or(&self.queue);
        self.spawn_boxed(queue, Box::pin(future))
    }

    fn spawn_boxed<T: Send + 'static>(
        self: &Arc<Self>,
        queue: &Arc<RunQueue>,
        future: BoxFuture<'static, T>,
    ) -> Task<T> {
        let output = Arc::new(Completion::new());
        let sender = Arc::clone(&output);
        let id = self.insert(queue, Box::pin(async move { sender.complete(future.await) }));
        Task { executor: Arc::downgrade(self), id, output }
    }

    fn insert(&self, queue: &Arc<RunQueue>, future: BoxFuture<'static, ()>) -> u64 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mut tasks = self.tasks.lock();
        if !tasks.is_shut_down {
            let state = Mutex::new(TaskState { future: Some(future), is_cancelled: false });
            let task =
                Arc::new(TaskCell { queue: Arc::downgrade(queue), id, is_queued: AtomicBool::new(false), state });
            tasks.by_id.insert(id, Arc::clone(&task));
            drop(tasks);
            task.wake();
        }
        id
    }

    /// Runs `work` on the blocking pool, or on the current thread if there is no pool.
    pub(crate) fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> BlockingCall<'_, T> {
        BlockingCall::new(self, Self::submit_job, Box::new(work))
    }

    fn submit_job(&self, job: BlockingJob) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let pool = self.blocking_pool.lock().clone();
            let Some(pool) = pool else {
                #[cfg(not(feature = "internals"))]
                job();
                #[cfg(feature = "internals")]
                if let Some(spent) = super::disk_time::measure(job) {
                    self.sleep(spent).await;
                }
                return;
            };
            pool(job);
        })
    }

    /// Like [`Self::run_blocking`], for long reads that many tasks may start at once. At most [`MAX_SCANS`] of them are
    /// in the pool at a time, so that they cannot delay metadata updates or heartbeats. Any further scan waits here
    /// before it is queued, so cancelling its task leaves no job in the pool's queue.
    pub(crate) fn run_scan<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> BlockingCall<'_, T> {
        BlockingCall::new(self, Self::submit_scan, Box::new(work))
    }

    fn submit_scan(&self, job: BlockingJob) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.blocking_pool.lock().is_none() {
                return job();
            }
            // The attempt that ends this wait has counted the scan in `running_scans`.
            self.scan_finished.until_true(|| self.try_start_scan()).await;
            let running = Arc::clone(&self.running_scans);
            let finished = self.scan_finished.clone();
            let scan = move || {
                job();
                *running.lock() -= 1;
                finished.notify();
            };
            self.submit_job(Box::new(scan)).await;
        })
    }

    fn try_start_scan(&self) -> bool {
        let mut running = self.running_scans.lock();
        if *running >= MAX_SCANS {
            return false;
        }
        *running += 1;
        true
    }

    pub(crate) fn sleep(&self, duration: Duration) -> Sleep<'_> {
        self.sleep_until(self.now().after(duration))
    }

    pub(crate) const fn sleep_until(&self, deadline: MonotonicTime) -> Sleep<'_> {
        Sleep { executor: self, deadline, id: None }
    }

    /// Returns the output of `future`, or `None` if `deadline` passes first. The future is polled at least once.
    pub(crate) async fn timeout_at<T>(
        &self,
        deadline: MonotonicTime,
        future: impl Future<Output = T> + Send,
    ) -> Option<T> {
        Timeout { future: pin!(future), sleep: self.sleep_until(deadline) }.await
    }

    /// Calls `wake_tasks`, then polls the ready tasks on this thread unless another thread is doing so. This saves
    /// waking the timer thread. The caller must hold no locks.
    pub(crate) fn call_then_poll_tasks<T>(&self, wake_tasks: impl FnOnce() -> T) -> T {
        let runner = self.queue.try_acquire_runner();
        let output = disk_waits::forbid(wake_tasks);
        self.poll_control_tasks();
        self.poll_ready_tasks(runner.as_ref());
        output
    }

    /// Like [`Self::call_then_poll_tasks`], for an application's thread. Polls only the tasks that `wake_tasks` wakes,
    /// so the caller does not serve the requests of other nodes. If other tasks are already waiting, it polls none and
    /// leaves them all to the driver, which keeps their order.
    pub(crate) fn call_then_poll_own_tasks<T>(&self, wake_tasks: impl FnOnce() -> T) -> T {
        let Some(_runner) = self.queue.try_acquire_runner() else { return disk_waits::forbid(wake_tasks) };
        // While `caller` is set, `RunQueue::push` collects the tasks that this thread wakes there, instead of in
        // `ready`. Dropping the runner wakes the driver for any tasks in `ready`.
        let mut state = self.queue.state.lock();
        if state.ready.is_empty() {
            state.caller = Some(Caller { thread: thread::current().id(), woken: Vec::new() });
        }
        drop(state);
        let output = disk_waits::forbid(wake_tasks);
        let caller = self.queue.state.lock().caller.take();
        for task in caller.iter().flat_map(|caller| &caller.woken) {
            disk_waits::forbid(|| self.poll_task(task));
        }
        output
    }

    /// Repeats [`Self::call_then_poll_tasks`] until no task is ready, so that the work stays on this thread.
    pub(crate) fn poll_tasks_until_idle(&self, wake_tasks: &mut dyn FnMut()) {
        let runner = self.queue.try_acquire_runner();
        loop {
            wake_tasks();
            self.poll_control_tasks();
            self.poll_ready_tasks(runner.as_ref());
            if runner.is_none() || self.queue.state.lock().ready.is_empty() {
                return;
            }
        }
    }

    fn poll_control_tasks(&self) {
        if let Some(queue) = self.control_queue.get()
            && queue.needs_runner()
        {
            self.poll_ready_tasks(queue.try_acquire_runner().as_ref());
        }
    }

    /// Polls the ready tasks of the runner's queue. Does nothing without a runner, because another thread then has it.
    fn poll_ready_tasks(&self, runner: Option<&Runner<'_>>) {
        let Some(runner) = runner else { return };
        for _ in 0..MAX_POLLS_PER_RUN {
            let Some(task) = runner.pop() else { break };
            disk_waits::forbid(|| self.poll_task(&task));
        }
    }

    /// Like [`Self::run`], but polls only control tasks, and therefore never waits for the disk.
    pub(crate) fn run_control_tasks(&self) {
        self.fire_timers(self.now());
        self.poll_control_tasks();
    }

    /// Fires the expired timers and polls the ready tasks.
    pub(crate) fn run(&self, now: MonotonicTime) {
        self.call_then_poll_tasks(|| self.fire_timers(now));
    }

    /// Returns the time at which [`Self::run`] must next be called. If tasks are ready, that is a time in the past.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        let has_ready_control_tasks = self.control_queue.get().is_some_and(|queue| queue.needs_runner());
        let has_ready_tasks = has_ready_control_tasks || self.queue.needs_runner();
        if has_ready_tasks { Some(MonotonicTime::default()) } else { self.next_timer.get() }
    }

    /// Passes the blocking jobs to `pool` until shutdown.
    pub(crate) fn enable_blocking_pool(&self, pool: impl Fn(BlockingJob) + Send + Sync + 'static) {
        *self.blocking_pool.lock() = Some(Arc::new(pool));
    }

    /// Drops all tasks, which releases the components that they hold.
    pub(crate) fn shut_down(&self) {
        let no_tasks = Tasks { by_id: SortedMap::new(), is_shut_down: true };
        let tasks = std::mem::replace(&mut *self.tasks.lock(), no_tasks);
        for task in tasks.by_id.values() {
            task.cancel();
        }
        *self.blocking_pool.lock() = None;
    }

    fn fire_timers(&self, now: MonotonicTime) {
        let has_expired = self.next_timer.clear_if_expired(now);
        if !has_expired {
            return;
        }
        let mut timers = self.timers.lock();
        while let Some(timer) = timers.first_entry() {
            let (deadline, _) = *timer.key();
            if deadline > now {
                self.schedule_timer(deadline);
                return;
            }
            timer.remove().wake();
        }
    }

    fn schedule_timer(&self, deadline: MonotonicTime) {
        let is_earliest = self.next_timer.schedule(deadline);
        if is_earliest {
            (self.queue.wake_driver)();
        }
    }

    fn poll_task(&self, task: &Arc<TaskCell>) {
        // A thread that wakes an already queued task writes this flag, but does not lock the queue. A swap, unlike a
        // store, synchronizes with that write, so this poll sees the changes that the thread made before the wake.
        task.is_queued.swap(false, Ordering::AcqRel);
        let future = task.state.lock().future.take();
        let Some(mut future) = future else { return };
        #[cfg(feature = "internals")]
        self.polls.fetch_add(1, Ordering::Relaxed);
        let poll = self.catch_panic(|| {
            let waker = Waker::from(Arc::clone(task));
            future.as_mut().poll(&mut Context::from_waker(&waker))
        });
        if poll != Some(Poll::Pending) {
            // The task has finished or panicked.
            self.tasks.lock().by_id.remove(&task.id);
            return;
        }
        // `state` is dropped before `future`, whose destructor can cancel tasks.
        let mut state = task.state.lock();
        if !state.is_cancelled {
            state.future = Some(future);
        }
    }

    fn cancel(&self, id: u64) {
        let task = self.tasks.lock().by_id.remove(&id);
        if let Some(task) = task {
            task.cancel();
        }
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        // A future that holds its own waker would otherwise never be freed.
        self.shut_down();
    }
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Executor").finish_non_exhaustive()
    }
}

/// A handle to a task, which resolves to the task's output. Dropping it cancels the task.
#[must_use = "dropping the handle cancels the task"]
pub(crate) struct Task<T> {
    executor: Weak<Executor>,
    id: u64,
    output: Arc<Completion<T>>,
}

impl<T> Task<T> {
    /// Lets the task continue without a handle.
    pub(crate) fn detach(mut self) {
        self.executor = Weak::new();
    }

    /// Takes the output if the task has finished.
    pub(crate) fn try_take(&self) -> Option<T> {
        self.output.try_take()
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.output.poll(context)
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if let Some(executor) = self.executor.upgrade() {
            executor.cancel(self.id);
        }
    }
}

impl<T> fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A future that passes a job to the blocking pool when it is first polled, and resolves to the job's output.
#[must_use]
pub(crate) struct BlockingCall<'a, T> {
    /// `None` once the job has been passed on.
    submission: Option<BoxFuture<'a, ()>>,
    output: Arc<Completion<T>>,
}

impl<'a, T: Send + 'static> BlockingCall<'a, T> {
    fn new(
        executor: &'a Executor,
        submit: fn(&Executor, BlockingJob) -> BoxFuture<'_, ()>,
        work: Box<dyn FnOnce() -> T + Send>,
    ) -> Self {
        let output = Arc::new(Completion::new());
        let sender = Arc::clone(&output);
        let job = Box::new(move || sender.complete(disk_waits::allow(work)));
        Self { submission: Some(submit(executor, job)), output }
    }
}

impl<T> Future for BlockingCall<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        if let Some(submission) = &mut self.submission {
            ready!(submission.as_mut().poll(context));
            self.submission = None;
        }
        self.output.poll(context)
    }
}

/// The body of [`Executor::timeout_at`].
struct Timeout<'a, T> {
    future: PinnedFuture<'a, T>,
    sleep: Sleep<'a>,
}

impl<T> Future for Timeout<'_, T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        ready!(Pin::new(&mut self.sleep).poll(context));
        Poll::Ready(None)
    }
}

/// A future that completes at a deadline.
#[must_use]
pub(crate) struct Sleep<'a> {
    executor: &'a Executor,
    deadline: MonotonicTime,
    /// Set once the timer is registered.
    id: Option<u64>,
}

impl Future for Sleep<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let executor = self.executor;
        let deadline = self.deadline;
        if executor.now() >= deadline {
            return Poll::Ready(());
        }
        let id = *self.id.get_or_insert_with(|| executor.next_id.fetch_add(1, Ordering::Relaxed));
        executor.timers.lock().insert((deadline, id), context.waker().clone());
        executor.schedule_timer(deadline);
        Poll::Pending
    }
}

impl Drop for Sleep<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.executor.timers.lock().remove(&(self.deadline, id));
        }
    }
}

/// A timer for a task whose deadline changes with almost every poll. To save work, the timer is kept when the deadline
/// moves later, so the task may be woken early.
pub(crate) struct LazyTimer<'a> {
    sleep: Sleep<'a>,
}

impl<'a> LazyTimer<'a> {
    pub(crate) const fn new(executor: &'a Executor) -> Self {
        Self { sleep: executor.sleep_until(MonotonicTime(0)) }
    }

    /// Returns the time at which the task will be woken, or `None` if the timer has expired.
    pub(crate) fn deadline(&self) -> Option<MonotonicTime> {
        if self.sleep.executor.now() < self.sleep.deadline { Some(self.sleep.deadline) } else { None }
    }

    /// Wakes the task of `context` no later than `deadline`. All calls must come from the same task.
    pub(crate) fn wake_by(&mut self, deadline: MonotonicTime, context: &mut Context<'_>) {
        let executor = self.sleep.executor;
        if self.deadline().is_some_and(|current| current <= deadline) {
            return;
        }
        self.sleep = executor.sleep_until(deadline);
        let poll = Pin::new(&mut self.sleep).poll(context);
        if poll.is_ready() {
            context.waker().wake_by_ref();
        }
    }
}

/// Returns the waker of the current task. A task keeps the same waker until it ends.
pub(crate) async fn current_waker() -> Waker {
    poll_fn(|context| Poll::Ready(context.waker().clone())).await
}

/// Lets the other ready tasks run before the current one continues.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Returns the output of the future that finishes first, preferring `first`, and drops the other.
pub(crate) async fn race<T>(first: impl Future<Output = T> + Send, second: impl Future<Output = T> + Send) -> T {
    Race { first: pin!(first), second: pin!(second) }.await
}

struct Race<'a, T> {
    first: PinnedFuture<'a, T>,
    second: PinnedFuture<'a, T>,
}

impl<T> Future for Race<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        match self.first.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(output),
            Poll::Pending => self.second.as_mut().poll(context),
        }
    }
}

/// Runs the futures concurrently and returns their outputs in order.
pub(crate) fn join_all<T>(futures: Vec<BoxFuture<'_, T>>) -> JoinAll<'_, T> {
    let mut outputs = Vec::with_capacity(futures.len());
    for _ in 0..futures.len() {
        outputs.push(None);
    }
    JoinAll { futures, outputs }
}

/// The future of [`join_all`].
#[must_use]
pub(crate) struct JoinAll<'a, T> {
    futures: Vec<BoxFuture<'a, T>>,
    /// The output of each future that has finished.
    outputs: Vec<Option<T>>,
}

impl<T> Unpin for JoinAll<'_, T> {}

impl<T> Future for JoinAll<'_, T> {
    type Output = Vec<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Vec<T>> {
        let this = self.get_mut();
        let mut is_pending = false;
        for index in 0..this.futures.len() {
            if this.outputs[index].is_some() {
                continue;
            }
            match this.futures[index].as_mut().poll(context) {
                Poll::Ready(output) => this.outputs[index] = Some(output),
                Poll::Pending => is_pending = true,
            }
        }
        if is_pending {
            return Poll::Pending;
        }
        let mut outputs = Vec::with_capacity(this.outputs.len());
        for output in &mut this.outputs {
            if let Some(output) = output.take() {
                outputs.push(output);
            }
        }
        Poll::Ready(outputs)
    }
}

/// Who polls the tasks that the current thread wakes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Polling {
    ByDriver,
    /// The thread is in [`defer_polling`].
    Deferred {
        needs_poll: bool,
    },
}

thread_local! {
    static POLLING: Cell<Polling> = const { Cell::new(Polling::ByDriver) };
}

/// Runs `work` without waking the driver for the tasks that it wakes. A worker uses this to poll those tasks itself
/// after its job, which saves waking another thread. Returns `true` if the caller must poll them.
pub(super) fn defer_polling(work: impl FnOnce()) -> bool {
    POLLING.set(Polling::Deferred { needs_poll: false });
    work();
    let polling = POLLING.replace(Polling::ByDriver);
    polling == Polling::Deferred { needs_poll: true }
}

/// Makes the rest of the work in [`defer_polling`] wake the driver as usual.
pub(super) fn stop_deferring() {
    POLLING.set(Polling::ByDriver);
}

/// The tasks that have been woken.
struct RunQueue {
    state: Mutex<RunQueueState>,
    wake_driver: Arc<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct RunQueueState {
    ready: VecDeque<Arc<TaskCell>>,
    /// Whether a thread holds the `Runner` of this queue.
    has_runner: bool,
    /// Whether the driver has been woken since the runner was last released.
    is_driver_woken: bool,
    /// Set while the runner belongs to [`Executor::call_then_poll_own_tasks`].
    caller: Option<Caller>,
}

/// An application's thread, and the tasks that it has woken.
struct Caller {
    thread: ThreadId,
    woken: Vec<Arc<TaskCell>>,
}

impl RunQueue {
    fn push(&self, task: Arc<TaskCell>) {
        let mut state = self.state.lock();
        if let Some(caller) = &mut state.caller
            && caller.thread == thread::current().id()
        {
            caller.woken.push(task);
            return;
        }
        state.ready.push_back(task);
        // The thread with the runner polls the task, or wakes the driver when it releases the runner.
        if state.has_runner {
            return;
        }
        // A thread in `defer_polling` polls the task itself when its work is done.
        if POLLING.get() != Polling::ByDriver {
            POLLING.set(Polling::Deferred { needs_poll: true });
            return;
        }
        let was_driver_woken = std::mem::replace(&mut state.is_driver_woken, true);
        drop(state);
        if !was_driver_woken {
            (self.wake_driver)();
        }
    }

    /// Returns `true` if tasks are ready and no thread is polling them.
    fn needs_runner(&self) -> bool {
        let state = self.state.lock();
        !state.ready.is_empty() && !state.has_runner
    }

    fn try_acquire_runner(&self) -> Option<Runner<'_>> {
        let had_runner = std::mem::replace(&mut self.state.lock().has_runner, true);
        if had_runner { None } else { Some(Runner(self)) }
    }
}

/// The exclusive right to poll tasks.
struct Runner<'a>(&'a RunQueue);

impl Runner<'_> {
    fn pop(&self) -> Option<Arc<TaskCell>> {
        self.0.state.lock().ready.pop_front()
    }
}

impl Drop for Runner<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        // `call_then_poll_own_tasks` clears `caller` itself unless it panics. Queue the tasks that it has left.
        if let Some(caller) = state.caller.take() {
            state.ready.extend(caller.woken);
        }
        let has_ready_tasks = !state.ready.is_empty();
        state.has_runner = false;
        state.is_driver_woken = has_ready_tasks;
        drop(state);
        if has_ready_tasks {
            (self.0.wake_driver)();
        }
    }
}

/// A task, which is also its own waker.
struct TaskCell {
    queue: Weak<RunQueue>,
    id: u64,
    is_queued: AtomicBool,
    state: Mutex<TaskState>,
}

struct TaskState {
    /// `None` while the task is being polled, and after it has ended.
    future: Option<BoxFuture<'static, ()>>,
    is_cancelled: bool,
}

impl TaskCell {
    /// Drops the future now or, if it is being polled, after that poll.
    fn cancel(&self) {
        let mut state = self.state.lock();
        state.is_cancelled = true;
        let future = state.future.take();
        drop(state);
        drop(future);
    }
}

impl Wake for TaskCell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let was_queued = self.is_queued.swap(true, Ordering::AcqRel);
        if !was_queued && let Some(queue) = self.queue.upgrade() {
            queue.push(Arc::clone(self));
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::ManualClock;
    use crate::types::Timestamp;
    use crate::util::sync::Notify;

    fn executor() -> (Arc<Executor>, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        (Executor::new(Arc::clone(&clock) as _, || {}), clock)
    }

    #[test]
    fn scans_cannot_fill_the_blocking_pool() {
        let executor = Executor::new(Arc::new(ManualClock::default()), || {});
        let (sender, jobs) = crossbeam_channel::unbounded();
        executor.enable_blocking_pool(move |job| sender.send(job).unwrap());
        for scanner in std::iter::repeat_n(Arc::clone(&executor), 10) {
            executor.spawn(async move { scanner.run_scan(|| ()).await }).detach();
        }
        for remaining in (1..=10).rev() {
            executor.run(executor.now());
            assert_eq!(jobs.len(), MAX_SCANS.min(remaining));
            jobs.recv().unwrap()();
        }
        executor.shut_down();
    }

    #[test]
    fn application_thread_polls_only_the_tasks_that_it_wakes() {
        let (executor, _) = executor();
        let (own, concurrent) = executor.call_then_poll_own_tasks(|| {
            let concurrent = thread::scope(|scope| scope.spawn(|| executor.spawn(async {})).join().unwrap());
            (executor.spawn(async {}), concurrent)
        });
        assert_eq!([own.try_take(), concurrent.try_take()], [Some(()), None]);
        let later = executor.call_then_poll_own_tasks(|| executor.spawn(async {}));
        assert_eq!([later.try_take(), concurrent.try_take()], [None, None]);
        assert_eq!(executor.deadline(), Some(MonotonicTime::default()));
    }

    #[test]
    fn timeout_fires_at_its_deadline() {
        let (executor, clock) = executor();
        let timers = Arc::clone(&executor);
        let deadline = executor.now().after(Duration::from_secs(1));
        let task = executor.spawn(async move { timers.timeout_at(deadline, std::future::pending::<()>()).await });
        executor.run(executor.now());
        assert_eq!((task.try_take(), executor.deadline()), (None, Some(deadline)));
        clock.advance(Duration::from_secs(1));
        executor.run(executor.now());
        assert_eq!((task.try_take(), executor.deadline()), (Some(None), None));
    }

    #[test]
    fn lazy_timer_is_never_late() {
        let (executor, clock) = executor();
        let start = executor.now();
        let at = |seconds| start.after(Duration::from_secs(seconds));
        let context = &mut Context::from_waker(Waker::noop());
        let mut timer = LazyTimer::new(&executor);
        for (deadline, wakes_at) in [(5, 5), (9, 5), (3, 3), (9, 3)] {
            timer.wake_by(at(deadline), context);
            assert_eq!(executor.deadline(), Some(at(wakes_at)));
        }
        clock.advance(Duration::from_secs(3));
        executor.run(executor.now());
        timer.wake_by(at(9), context);
        assert_eq!(executor.deadline(), Some(at(9)));
    }

    #[test]
    fn task_that_is_cancelled_during_its_poll_is_dropped_afterwards() {
        let (executor, _) = executor();
        let handle = Arc::new(Mutex::new(None));
        let own_handle = Arc::clone(&handle);
        let task = executor.spawn(async move {
            *own_handle.lock() = None;
            std::future::pending::<()>().await;
        });
        *handle.lock() = Some(task);
        executor.run(executor.now());
        assert_eq!(Arc::strong_count(&handle), 1);
    }

    #[test]
    fn notification_wakes_a_waiting_task() {
        let (executor, _) = executor();
        let shared = Arc::new((Notify::default(), Mutex::new(None)));
        let waiter = Arc::clone(&shared);
        let task = executor.spawn(async move { waiter.0.until(|| *waiter.1.lock()).await });
        executor.run(executor.now());
        *shared.1.lock() = Some(7);
        executor.call_then_poll_tasks(|| shared.0.notify());
        assert_eq!(task.try_take(), Some(7));
    }

    #[test]
    fn cancellation_and_shutdown_release_what_tasks_hold() {
        let ((executor, _), held) = (executor(), Arc::new(()));
        let [cancelled, detached] = [Arc::clone(&held), Arc::clone(&held)].map(|held| {
            executor.spawn(async move {
                while Arc::strong_count(&held) > 0 {
                    yield_now().await;
                }
            })
        });
        executor.run(executor.now());
        drop(cancelled);
        detached.detach();
        assert_eq!(Arc::strong_count(&held), 2);
        executor.shut_down();
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
