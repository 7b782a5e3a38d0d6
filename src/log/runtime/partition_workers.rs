//! The threads that read and write the partitions of a node in a cluster.
//!
//! Any free worker takes the next job of any `JobQueue`. There are two pools, so that the queues whose jobs wait for
//! the disk do not hold up those that the page cache serves. A job can also block without warning. Its thread then no
//! longer counts towards the size of its pool, and a spare thread takes its place.
//!
//! Waking a thread costs more than a small append. One worker therefore takes all jobs for as long as it keeps up, and
//! then polls the tasks that they have woken.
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
const MAX_IDLE_TIME: Duration = Duration::from_secs(30);
const SPAWN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether jobs wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Speed {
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

/// Starts threads, and joins them when the node closes.
pub(super) trait ThreadSpawner: Send + Sync {
    fn spawn_worker(self: Arc<Self>, name: &str, run: Box<dyn FnOnce(&Executor) + Send>) -> Result<()>;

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
}

impl PartitionWorkers {
    pub(crate) fn new(executor: &Arc<Executor>) -> Arc<Self> {
        Arc::new(Self { executor: Arc::clone(executor), pools: OnceLock::new(), delays: Mutex::new(None) })
    }

    /// Starts the first thread of each pool. Up to `count` workers will run fast jobs.
    pub(super) fn start_threads(&self, spawner: &Arc<dyn ThreadSpawner>, count: usize) -> Result<()> {
        let pools = self.pools.get_or_init(|| Pools {
            fast: Pool::new(spawner, Speed::Fast, count),
            slow: Pool::new(spawner, Speed::Slow, SLOW_POOL_SIZE),
        });
        for pool in [&pools.fast, &pools.slow] {
            pool.spawn(spawner, &mut pool.state.lock())?;
        }
        Ok(())
    }

    /// Makes the threads exit after their current jobs.
    pub(super) fn stop_threads(&self) {
        if let Some(pools) = self.pools.get() {
            pools.fast.close();
            pools.slow.close();
        }
    }

    /// Makes a node without background threads reorder and delay its jobs, as threads and disks would.
    #[cfg(feature = "testkit")]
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
    spawner: Weak<dyn ThreadSpawner>,
    speed: Speed,
    thread_name: &'static str,
    /// The limit on the running jobs that are not blocked.
    size: usize,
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
    /// The start times of the running jobs.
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
    Run(Arc<dyn SerialJobs>, MonotonicTime),
    PollTasks,
    Watch,
    Sleep,
}

impl Pool {
    fn new(spawner: &Arc<dyn ThreadSpawner>, speed: Speed, size: usize) -> Arc<Self> {
        let (thread_name, blocked_after) = match speed {
            Speed::Fast => ("taffrail-io", Duration::from_millis(1)),
            Speed::Slow => ("taffrail-slow", Duration::from_millis(100)),
        };
        let spawner = Arc::downgrade(spawner);
        Arc::new(Self { spawner, speed, thread_name, size, blocked_after, state: Mutex::default() })
    }

    fn push(self: &Arc<Self>, queue: Arc<dyn SerialJobs>) {
        let now = SystemClock.monotonic();
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        state.ready.push_back((Work::NextJob(queue), now));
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

    fn needs_another_worker(&self, state: &State, now: MonotonicTime) -> bool {
        let Some((_, queued_at)) = state.ready.front() else { return false };
        let active = self.active_jobs(state, now);
        active == 0 || (active < self.size && now.since(*queued_at) >= RAMP_UP_DELAY)
    }

    /// Finds a thread to take or watch the waiting work, if one is needed. The caller must raise the returned signal.
    fn recruit(self: &Arc<Self>, state: &mut State, now: MonotonicTime) -> Option<Arc<Signal>> {
        if state.ready.is_empty() || state.arriving > 0 {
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
            let spawner = self.spawner.upgrade()?;
            if let Err(error) = self.spawn(&spawner, state) {
                state.retry_spawn_at = now.after(SPAWN_RETRY_DELAY);
                spawner.report_failed_spawn(&error);
            }
        }
        None
    }

    fn spawn(self: &Arc<Self>, spawner: &Arc<dyn ThreadSpawner>, state: &mut State) -> Result<()> {
        let pool = Arc::clone(self);
        Arc::clone(spawner).spawn_worker(self.thread_name, Box::new(move |executor| pool.run_thread(executor)))?;
        state.threads += 1;
        state.arriving += 1;
        Ok(())
    }

    fn run_thread(self: &Arc<Self>, executor: &Executor) {
        let signal = Arc::new(Signal::new());
        let mut state = self.state.lock();
        state.arriving -= 1;
        let mut was_working = false;
        while !state.is_closed {
            let now = SystemClock.monotonic();
            let may_work = if was_working {
                self.active_jobs(&state, now) < self.size
            } else {
                self.needs_another_worker(&state, now)
            };
            let work = if may_work { state.ready.pop_front() } else { None };
            was_working = work.is_some();
            let step = state.begin_step(work.map(|(work, _)| work), &signal, now);
            let recruit = self.recruit(&mut state, now);
            drop(state);
            if let Some(signal) = recruit {
                signal.raise();
            }

            match step {
                Step::Run(queue, start) => state = self.run_job(executor, queue, start),
                Step::PollTasks => {
                    executor.call_then_poll_tasks(|| ());
                    state = self.state.lock();
                    state.arriving -= 1;
                }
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
                    if !was_woken && state.ready.is_empty() && state.threads > 1 {
                        break;
                    }
                }
            }
        }
        state.threads -= 1;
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
    /// Records that the thread with `signal` does `work`, or else waits.
    fn begin_step(&mut self, work: Option<Work>, signal: &Arc<Signal>, now: MonotonicTime) -> Step {
        match work {
            Some(Work::NextJob(queue)) => {
                self.running.push(now);
                Step::Run(queue, now)
            }
            Some(Work::PollTasks) => {
                self.is_poll_queued = false;
                // This thread can take the jobs that the tasks submit.
                self.arriving += 1;
                Step::PollTasks
            }
            None => {
                self.idle.push(Arc::clone(signal));
                if self.ready.is_empty() || self.is_watched {
                    return Step::Sleep;
                }
                self.is_watched = true;
                Step::Watch
            }
        }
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
