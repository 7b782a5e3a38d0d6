//! Threads that start on demand, and run the jobs of one [`Speed`]. [`state`] decides what each thread does next.
//!
//! Waking a thread costs more than a small append. One worker therefore takes all jobs for as long as it keeps up, and
//! then polls the *tasks*, the node's futures, that those jobs have woken. Meanwhile one idle thread *watches*: it
//! wakes every millisecond, and starts to take jobs too if work has waited too long.
//!
//! The pool's *size* is the number of jobs that it normally runs at once. A job can block without warning, so the pool
//! exceeds its size if all running jobs have blocked, or to replace a job that has run for 100 ms.
//!
//! Also to save wake-ups, the workers of the fast pool take turns as the *network thread*, which receives the frames of
//! other nodes (the leader/followers pattern). The network thread may give up that role to run the jobs that the frames
//! have caused, but only while another thread watches. If the role stays vacant for 0.5 ms, the watching thread takes
//! it over. A fixed network thread is simpler, but wakes another thread at every hop of a batch, which costs latency
//! and processor time.
//!
//! `src/guide/design/replication_and_threads.md` explains the design.

mod state;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use self::state::{JobResult, PoolState, Recruit, Role, Step, WATCH_INTERVAL};
use super::executor::defer_polling;
use crate::clock::{Clock, MonotonicTime, SystemClock};
use crate::error::{Error, Result};
use crate::util::size_class::SizeClass;
use crate::util::sync::{Mutex, MutexGuard, Signal};

/// The time without work after which a surplus thread exits.
const MAX_IDLE_TIME: Duration = Duration::from_secs(2);

pub(super) type WorkerLoop = Box<dyn FnOnce(&dyn WorkerHost) + Send>;
type Queue = Arc<dyn SerialJobs>;

/// Whether jobs wait for the disk, from slowest to fastest. Each speed has its own pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Speed {
    /// Reads of old records, and opening and closing replicas. Clients can cause any number of these jobs, so they have
    /// their own pool, in which they cannot delay a write.
    Cold,
    /// Jobs that are expected to wait for the disk, because of their kind or because their queue's last job did.
    Slow,
    /// Appends, and reads of recent records, which the page cache normally serves.
    Fast,
}

/// A queue whose jobs run one at a time.
pub(super) trait SerialJobs: Send + Sync {
    /// Runs the oldest job. If there are more jobs, returns the speed with which the caller must schedule the queue
    /// again.
    ///
    /// `elapsed` returns the duration of the job. Only its first call reads the clock, so call it after the job.
    fn run_next(&self, elapsed: &dyn Fn() -> Duration) -> Option<Speed>;

    fn size_class(&self) -> SizeClass {
        SizeClass::Small
    }

    /// Passes the queue to the pool for `speed`.
    fn schedule(self: Arc<Self>, speed: Speed);
}

/// What the workers need from their node.
pub(super) trait WorkerHost: Send + Sync {
    /// Starts a thread, which is joined when the node closes.
    fn spawn_worker(self: Arc<Self>, name: &str, run: WorkerLoop) -> Result<()>;

    fn report_failed_spawn(&self, error: &Error);

    /// Runs `job`. If that panics, fails the node.
    fn run_job(&self, job: &mut dyn FnMut());

    fn poll_tasks(&self);

    /// Waits a limited time for frames, and polls the tasks that they wake.
    fn receive_frames(&self, on_first_frame: &mut dyn FnMut());
}

pub(super) struct WorkerPool {
    host: Weak<dyn WorkerHost>,
    thread_name: &'static str,
    speed: Speed,
    /// Returns the real time, whatever the clock of the node.
    now: fn() -> MonotonicTime,
    state: Mutex<PoolState<Queue>>,
}

impl WorkerPool {
    /// Creates a pool that runs up to `size` jobs at once, apart from those that have blocked.
    pub(super) fn new(host: &Arc<dyn WorkerHost>, thread_name: &'static str, speed: Speed, size: usize) -> Arc<Self> {
        let state = Mutex::new(PoolState::new(speed, size));
        Arc::new(Self { host: Arc::downgrade(host), thread_name, speed, now: || SystemClock.monotonic(), state })
    }

    /// Starts the threads that never exit.
    pub(super) fn start(self: &Arc<Self>, host: &Arc<dyn WorkerHost>) -> Result<()> {
        let mut state = self.state.lock();
        while state.lacks_threads() {
            self.spawn(host, &mut state)?;
        }
        Ok(())
    }

    pub(super) fn push(self: &Arc<Self>, queue: Queue) {
        let now = (self.now)();
        let mut state = self.state.lock();
        if state.is_closed() {
            return;
        }
        let size_class = queue.size_class();
        state.push(queue, size_class, now);
        self.recruit_and_unlock(state, now);
    }

    /// Makes the threads exit after their current jobs, and drops the other jobs.
    pub(super) fn close(&self) {
        let (idle, _dropped_after_unlock) = self.state.lock().close();
        for signal in idle {
            signal.raise();
        }
    }

    /// Finds a thread to take or watch the waiting work, if one is needed.
    fn recruit_and_unlock(self: &Arc<Self>, mut state: MutexGuard<'_, PoolState<Queue>>, now: MonotonicTime) {
        match state.recruit(now) {
            Recruit::Nobody => {}
            Recruit::Idle(signal) => {
                drop(state);
                signal.raise();
            }
            Recruit::NewThread => {
                let Some(host) = self.host.upgrade() else { return };
                if let Err(error) = self.spawn(&host, &mut state) {
                    state.on_failed_spawn(now);
                    host.report_failed_spawn(&error);
                }
            }
        }
    }

    fn spawn(self: &Arc<Self>, host: &Arc<dyn WorkerHost>, state: &mut PoolState<Queue>) -> Result<()> {
        let pool = Arc::clone(self);
        Arc::clone(host).spawn_worker(self.thread_name, Box::new(move |host| pool.run_thread(host)))?;
        state.on_spawn();
        Ok(())
    }

    /// The loop of one thread. The lock is held from the end of one step until the next is chosen. If a job causes
    /// further work, this thread can thus take that work before another thread is woken for it.
    fn run_thread(self: &Arc<Self>, host: &dyn WorkerHost) {
        let signal = Arc::new(Signal::default());
        let mut state = self.state.lock();
        state.on_thread_start();
        let mut role = Role::Idle;
        loop {
            let now = (self.now)();
            let Some(step) = state.next_step(role, &signal, now) else { return };
            self.recruit_and_unlock(state, now);
            match step {
                Step::Run(queue) => {
                    let result = self.run_job(host, queue, now);
                    state = self.state.lock();
                    state.end_job(now, result);
                    role = Role::Worker;
                }
                Step::PollTasks => {
                    host.poll_tasks();
                    state = self.state.lock();
                    state.end_work(now);
                    role = Role::Worker;
                }
                Step::ReceiveFrames => {
                    state = self.receive_frames(host);
                    role = Role::Network;
                }
                Step::Watch => {
                    signal.wait(WATCH_INTERVAL);
                    state = self.state.lock();
                    state.end_watch(&signal);
                    role = Role::Idle;
                }
                Step::Sleep => {
                    let was_woken = signal.wait(MAX_IDLE_TIME);
                    state = self.state.lock();
                    state.end_sleep(&signal);
                    role = if was_woken { Role::Idle } else { Role::Surplus };
                }
            }
        }
    }

    /// Handles the next frames. Returns with the lock held.
    fn receive_frames(&self, host: &dyn WorkerHost) -> MutexGuard<'_, PoolState<Queue>> {
        // Only the handling of frames counts as a running job, not the wait for them. `start` stays `None` if no frame
        // arrives.
        let mut start = None;
        host.receive_frames(&mut || {
            let now = (self.now)();
            self.state.lock().begin_frames(now);
            start = Some(now);
        });
        let mut state = self.state.lock();
        if let Some(start) = start {
            state.end_work(start);
        }
        state
    }

    /// Runs the next job of `queue`. Passes the queue to another pool if its speed has changed.
    fn run_job(&self, host: &dyn WorkerHost, queue: Queue, start: MonotonicTime) -> JobResult<Queue> {
        let duration = OnceCell::new();
        let elapsed = || *duration.get_or_init(|| (self.now)().since(start));
        let mut next_speed = None;
        let has_woken_tasks = defer_polling(|| host.run_job(&mut || next_speed = queue.run_next(&elapsed)));
        let size_class = queue.size_class();
        let next = match next_speed {
            Some(speed) if speed == self.speed => Some(queue),
            Some(speed) => {
                queue.schedule(speed);
                None
            }
            None => None,
        };
        JobResult { duration: elapsed(), has_woken_tasks, size_class, next }
    }
}
