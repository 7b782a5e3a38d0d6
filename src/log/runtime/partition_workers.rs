//! The threads that read and write the partitions of a node in a cluster.
//!
//! Any free worker takes the next job of any `JobQueue`. There is a pool for each [`Speed`], so that the queues whose
//! jobs wait for the disk do not hold up those that the page cache serves. A job can also block without warning. If all
//! running jobs have blocked, or one has for long, a spare thread joins the pool.
//!
//! Waking a thread costs more than a small append. One worker therefore takes all jobs for as long as it keeps up, and
//! then polls the tasks that they have woken.
//!
//! For the same reason, the workers of the fast pool take turns as the *network thread*, which receives the frames of
//! other nodes (the leader/followers pattern). It may give up that role to run the jobs that the frames have caused, but
//! only while an idle thread watches. That one takes over unless the first is back in time.
//!
//! Without background threads, each job runs as a task of the executor.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use super::executor::{Executor, defer_polling, yield_now};
use crate::clock::{Clock, MonotonicTime, SystemClock};
use crate::error::{Error, Result};
use crate::util::random::Random;
use crate::util::sync::{Mutex, MutexGuard, Signal};

const SLOW_POOL_SIZE: usize = 16;
/// The number of blocked threads that a pool replaces. Beyond that, the whole disk has probably stalled.
const MAX_SPARE_THREADS: usize = 64;
/// The time that work waits for a busy worker before another one joins in.
const RAMP_UP_DELAY: Duration = Duration::from_micros(500);
/// The interval at which an idle thread checks on work that waits.
const WATCH_INTERVAL: Duration = Duration::from_millis(1);
/// The time after which a job no longer counts towards the size of its pool.
const STALLED_AFTER: Duration = Duration::from_millis(100);
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);
const SPAWN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether jobs wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Speed {
    /// Reads of old records, and opening and closing replicas. Clients decide how many there are, so no write may
    /// queue behind them.
    Cold,
    Slow,
    Fast,
}

/// A queue whose jobs run one at a time.
pub(super) trait SerialJobs: Send + Sync {
    /// Runs the oldest job. `elapsed` returns the time since this call. If there are more jobs, returns the speed with
    /// which the caller must schedule the queue again.
    fn run_next(&self, elapsed: &dyn Fn() -> Duration) -> Option<Speed>;

    /// Passes the queue to [`PartitionWorkers::schedule`].
    fn schedule(self: Arc<Self>, speed: Speed);
}

pub(super) type WorkerLoop = Box<dyn FnOnce(&dyn WorkerHost) + Send>;

/// What the workers need from their node.
pub(super) trait WorkerHost: Send + Sync {
    /// Starts a thread, which is joined when the node closes.
    fn spawn_worker(self: Arc<Self>, name: &str, run: WorkerLoop) -> Result<()>;

    fn executor(&self) -> &Executor;

    /// Waits a limited time for frames, and polls the tasks that they wake.
    fn receive_frames(&self, on_first_frame: &mut dyn FnMut());

    fn report_failed_spawn(&self, error: &Error);
}

/// Runs the jobs of all `JobQueue`s of a node.
pub(crate) struct PartitionWorkers {
    executor: Arc<Executor>,
    /// Unset without background threads.
    pools: OnceLock<Pools>,
    /// The source of a simulation's delays.
    delays: Mutex<Option<Random>>,
}

struct Pools {
    fast: Arc<Pool>,
    slow: Arc<Pool>,
    cold: Arc<Pool>,
}

impl PartitionWorkers {
    pub(crate) fn new(executor: &Arc<Executor>) -> Arc<Self> {
        Arc::new(Self { executor: Arc::clone(executor), pools: OnceLock::new(), delays: Mutex::new(None) })
    }

    /// Starts the first threads of each pool. Up to `count` workers will run fast jobs.
    pub(super) fn start_threads(&self, host: &Arc<dyn WorkerHost>, count: usize) -> Result<()> {
        let pools = self.pools.get_or_init(|| Pools {
            fast: Pool::new(host, Speed::Fast, count),
            slow: Pool::new(host, Speed::Slow, SLOW_POOL_SIZE),
            cold: Pool::new(host, Speed::Cold, SLOW_POOL_SIZE),
        });
        for pool in [&pools.fast, &pools.slow, &pools.cold] {
            for _ in 0..pool.min_threads {
                pool.spawn(host, &mut pool.state.lock())?;
            }
        }
        Ok(())
    }

    /// Makes the threads exit after their current jobs.
    pub(super) fn stop_threads(&self) {
        if let Some(pools) = self.pools.get() {
            pools.fast.close();
            pools.slow.close();
            pools.cold.close();
        }
    }

    /// Makes a node without background threads reorder and delay its jobs, as threads and disks would.
    pub(crate) fn interleave(&self, seed: u64) {
        *self.delays.lock() = Some(Random::seeded(seed));
    }

    /// Returns `true` if the workers are threads, or simulate them.
    pub(super) fn are_concurrent(&self) -> bool {
        self.pools.get().is_some() || self.delays.lock().is_some()
    }

    /// Has the next job of `queue` run.
    pub(super) fn schedule(&self, queue: Arc<dyn SerialJobs>, speed: Speed) {
        match (self.pools.get(), speed) {
            (Some(pools), Speed::Fast) => pools.fast.push(queue),
            (Some(pools), Speed::Slow) => pools.slow.push(queue),
            (Some(pools), Speed::Cold) => pools.cold.push(queue),
            (None, _) => self.spawn_task(queue),
        }
    }

    fn spawn_task(&self, queue: Arc<dyn SerialJobs>) {
        let delay = self.delays.lock().as_mut().map(Delay::random).unwrap_or_default();
        let executor = Arc::clone(&self.executor);
        self.executor.spawn_detached(Box::pin(async move {
            executor.sleep(delay.time).await;
            for _ in 0..delay.yields {
                yield_now().await;
            }
            if let Some(speed) = queue.run_next(&|| delay.time) {
                queue.schedule(speed);
            }
        }));
    }
}

/// The wait of a job in a simulation.
#[derive(Default)]
struct Delay {
    time: Duration,
    yields: u64,
}

impl Delay {
    fn random(random: &mut Random) -> Self {
        let max_millis = match random.below(256) {
            0 => 300,
            1..32 => 12,
            _ => 0,
        };
        Self { time: Duration::from_millis(random.below(max_millis)), yields: random.below(3) }
    }
}

/// Threads that start on demand. They measure real time, whatever the clock of the node.
///
/// While work waits, some thread is arriving or watching, unless the limit on threads has been reached.
struct Pool {
    host: Weak<dyn WorkerHost>,
    speed: Speed,
    thread_name: &'static str,
    /// The limit on the running jobs that have not stalled. It is exceeded only while all of them are blocked.
    size: usize,
    min_threads: usize,
    /// The time after which a job counts as blocked.
    blocked_after: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The waiting work, and the time at which each entry was added.
    ready: VecDeque<(Work, MonotonicTime)>,
    /// Whether `ready` contains [`Work::PollTasks`].
    is_poll_queued: bool,
    /// Set while the pool needs a network thread and has none. An idle thread then starts no other work.
    network_unattended_since: Option<MonotonicTime>,
    /// The time at which work was last added to `ready`.
    last_push: MonotonicTime,
    /// The start times of the running jobs. Handling frames and polling tasks count as jobs.
    running: Vec<MonotonicTime>,
    threads: usize,
    /// The number of threads that are about to look for work.
    arriving: usize,
    /// The signals of the sleeping threads. The last is woken first, so that the surplus ones can exit.
    idle: Vec<Arc<Signal>>,
    /// Whether an idle thread will look for work within [`WATCH_INTERVAL`].
    is_watched: bool,
    retry_spawn_at: MonotonicTime,
    is_closed: bool,
}

enum Work {
    NextJob(Arc<dyn SerialJobs>),
    /// Polls the tasks that earlier jobs have woken.
    PollTasks,
}

/// What a thread does next.
enum Step {
    Run(Arc<dyn SerialJobs>),
    PollTasks,
    ReceiveFrames,
    /// Sleeps for at most [`WATCH_INTERVAL`]. One idle thread at a time does this.
    Watch,
    /// Sleeps until it is woken, or for [`MAX_IDLE_TIME`].
    Sleep,
}

/// What a thread did in its previous step.
#[derive(Clone, Copy)]
enum Role {
    Idle,
    Worker,
    Network,
}

impl Pool {
    fn new(host: &Arc<dyn WorkerHost>, speed: Speed, size: usize) -> Arc<Self> {
        let (thread_name, min_threads, blocked_after) = match speed {
            Speed::Fast => ("taffrail-io", 2, Duration::from_millis(1)),
            Speed::Slow => ("taffrail-slow", 1, STALLED_AFTER),
            Speed::Cold => ("taffrail-cold", 1, STALLED_AFTER),
        };
        let host = Arc::downgrade(host);
        let network_unattended_since = (speed == Speed::Fast).then_some(MonotonicTime(0));
        let state = Mutex::new(State { network_unattended_since, ..State::default() });
        Arc::new(Self { host, speed, thread_name, size, min_threads, blocked_after, state })
    }

    fn push(self: &Arc<Self>, queue: Arc<dyn SerialJobs>) {
        let now = SystemClock.monotonic();
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        state.ready.push_back((Work::NextJob(queue), now));
        state.last_push = now;
        let recruit = self.recruit(&mut state, now);
        drop(state);
        if let Some(signal) = recruit {
            signal.raise();
        }
    }

    fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.ready.clear();
        for signal in &state.idle {
            signal.raise();
        }
    }

    /// Returns the number of running jobs that are not blocked.
    fn active_jobs(&self, state: &State, now: MonotonicTime) -> usize {
        state.running.iter().filter(|start| now.since(**start) < self.blocked_after).count()
    }

    /// A job that seems blocked may only have been preempted. More threads would make that worse, so it keeps its place
    /// for [`STALLED_AFTER`], as long as another job is active.
    fn has_room(&self, state: &State, now: MonotonicTime) -> bool {
        state.running.iter().filter(|start| now.since(**start) < STALLED_AFTER).count() < self.size
    }

    fn needs_another_worker(&self, state: &State, now: MonotonicTime) -> bool {
        if let Some(since) = state.network_unattended_since {
            return now.since(since) >= RAMP_UP_DELAY;
        }
        let Some((_, queued_at)) = state.ready.front() else { return false };
        self.active_jobs(state, now) == 0 || (self.has_room(state, now) && now.since(*queued_at) >= RAMP_UP_DELAY)
    }

    /// Finds a thread to take or watch the waiting work, if one is needed. The caller must raise the returned signal.
    fn recruit(self: &Arc<Self>, state: &mut State, now: MonotonicTime) -> Option<Arc<Signal>> {
        if !state.has_waiting_work() || state.arriving > 0 {
            return None;
        }
        if state.is_watched && !self.needs_another_worker(state, now) {
            return None;
        }
        if let Some(signal) = state.idle.pop() {
            state.arriving += 1;
            return Some(signal);
        }
        if state.threads < self.size + MAX_SPARE_THREADS && now >= state.retry_spawn_at {
            let host = self.host.upgrade()?;
            if let Err(error) = self.spawn(&host, state) {
                state.retry_spawn_at = now.after(SPAWN_RETRY_DELAY);
                host.report_failed_spawn(&error);
            }
        }
        None
    }

    fn spawn(self: &Arc<Self>, host: &Arc<dyn WorkerHost>, state: &mut State) -> Result<()> {
        let pool = Arc::clone(self);
        Arc::clone(host).spawn_worker(self.thread_name, Box::new(move |host| pool.run_thread(host)))?;
        state.threads += 1;
        state.arriving += 1;
        Ok(())
    }

    /// Decides what the thread with `signal` does next, and records that in `state`.
    fn next_step(&self, state: &mut State, role: Role, signal: &Arc<Signal>, now: MonotonicTime) -> Step {
        let needs_network_thread = state.network_unattended_since.is_some();
        match role {
            Role::Idle if !self.needs_another_worker(state, now) => state.begin_wait(signal, now),
            Role::Idle if needs_network_thread => state.begin_receiving(),
            Role::Idle | Role::Worker => {
                let may_work = self.active_jobs(state, now) == 0 || self.has_room(state, now);
                let next = if may_work { state.ready.pop_front() } else { None };
                match next {
                    Some((work, _)) => state.begin_work(work, now),
                    None if needs_network_thread => state.begin_receiving(),
                    None => state.begin_wait(signal, now),
                }
            }
            Role::Network => {
                let can_be_replaced = state.is_watched || state.arriving > 0;
                let may_work = self.active_jobs(state, now) == 0 && can_be_replaced;
                let next = if may_work { state.ready.pop_front() } else { None };
                let Some((work, _)) = next else { return state.begin_receiving() };
                state.network_unattended_since = Some(now);
                state.begin_work(work, now)
            }
        }
    }

    fn run_thread(self: &Arc<Self>, host: &dyn WorkerHost) {
        let executor = host.executor();
        let signal = Arc::new(Signal::new());
        let mut state = self.state.lock();
        state.arriving -= 1;
        let mut role = Role::Idle;
        while !state.is_closed {
            let now = SystemClock.monotonic();
            let step = self.next_step(&mut state, role, &signal, now);
            role = match step {
                Step::Run(..) | Step::PollTasks => Role::Worker,
                Step::ReceiveFrames => Role::Network,
                Step::Watch | Step::Sleep => Role::Idle,
            };
            let recruit = self.recruit(&mut state, now);
            drop(state);
            if let Some(signal) = recruit {
                signal.raise();
            }

            match step {
                Step::Run(queue) => state = self.run_job(executor, queue, now),
                Step::PollTasks => {
                    executor.call_then_poll_tasks(|| ());
                    state = self.state.lock();
                    state.end_job(now);
                }
                Step::ReceiveFrames => state = self.receive_frames(host),
                Step::Watch => {
                    signal.wait(WATCH_INTERVAL);
                    state = self.state.lock();
                    state.is_watched = false;
                    state.end_sleep(&signal);
                }
                Step::Sleep => {
                    let was_woken = signal.wait(MAX_IDLE_TIME);
                    state = self.state.lock();
                    state.end_sleep(&signal);
                    if !was_woken && !state.has_waiting_work() && state.threads > self.min_threads {
                        break;
                    }
                }
            }
        }
        state.threads -= 1;
    }

    /// Handles the next frames. Returns with the lock held, like [`Self::run_job`].
    fn receive_frames(&self, host: &dyn WorkerHost) -> MutexGuard<'_, State> {
        let mut start = None;
        host.receive_frames(&mut || {
            let now = SystemClock.monotonic();
            self.state.lock().running.push(now);
            start = Some(now);
        });
        let mut state = self.state.lock();
        if let Some(start) = start {
            state.end_job(start);
        }
        state
    }

    /// Runs the next job of `queue`, and queues the work that follows from it. Returns with the lock held, so that the
    /// calling thread can take that work without another being woken.
    fn run_job(&self, executor: &Executor, queue: Arc<dyn SerialJobs>, start: MonotonicTime) -> MutexGuard<'_, State> {
        let elapsed = || SystemClock.monotonic().since(start);
        let (next, has_woken_tasks) = defer_polling(|| executor.catch_panic(|| queue.run_next(&elapsed)).flatten());
        if let Some(speed) = next.filter(|speed| *speed != self.speed) {
            Arc::clone(&queue).schedule(speed);
        }
        let mut state = self.state.lock();
        state.end_job(start);
        if has_woken_tasks {
            state.queue_poll(start);
        }
        if next == Some(self.speed) && !state.is_closed {
            state.ready.push_back((Work::NextJob(queue), start));
        }
        state
    }
}

impl State {
    fn has_waiting_work(&self) -> bool {
        !self.ready.is_empty() || self.network_unattended_since.is_some()
    }

    fn begin_work(&mut self, work: Work, now: MonotonicTime) -> Step {
        self.running.push(now);
        match work {
            Work::NextJob(queue) => Step::Run(queue),
            Work::PollTasks => {
                self.is_poll_queued = false;
                Step::PollTasks
            }
        }
    }

    /// Makes the calling thread the network thread.
    const fn begin_receiving(&mut self) -> Step {
        self.network_unattended_since = None;
        Step::ReceiveFrames
    }

    /// Makes the thread with `signal` idle. A busy pool stays watched, so that a new job need not wake a thread.
    fn begin_wait(&mut self, signal: &Arc<Signal>, now: MonotonicTime) -> Step {
        self.idle.push(Arc::clone(signal));
        let is_busy = self.has_waiting_work() || now.since(self.last_push) < WATCH_INTERVAL;
        if self.is_watched || !is_busy {
            return Step::Sleep;
        }
        self.is_watched = true;
        Step::Watch
    }

    fn end_job(&mut self, start: MonotonicTime) {
        if let Some(index) = self.running.iter().position(|time| *time == start) {
            self.running.swap_remove(index);
        }
    }

    /// Has the tasks polled after the jobs that already wait, so that one message carries the results of all of them.
    /// After a long job, the tasks come first.
    fn queue_poll(&mut self, job_start: MonotonicTime) {
        let now = SystemClock.monotonic();
        if now.since(job_start) >= WATCH_INTERVAL {
            self.ready.push_front((Work::PollTasks, job_start));
        } else if !self.is_poll_queued {
            self.ready.push_back((Work::PollTasks, now));
        }
        self.is_poll_queued = true;
    }

    fn end_sleep(&mut self, signal: &Arc<Signal>) {
        match self.idle.iter().rposition(|idle| Arc::ptr_eq(idle, signal)) {
            Some(index) => drop(self.idle.remove(index)),
            // The thread was recruited.
            None => self.arriving -= 1,
        }
    }
}
