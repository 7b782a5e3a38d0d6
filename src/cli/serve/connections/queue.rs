//! The jobs that wait for a worker. Users take turns, and each may occupy seven eighths of the workers that the others
//! leave, so a user with many slow requests does not delay another.
//!
//! Workers start on demand. One more than are busy is kept ready, so that whoever adds a job never starts a thread.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// The time without a job after which a surplus thread exits.
const MAX_IDLE_TIME: Duration = Duration::from_secs(2);

pub(super) struct Queue<T> {
    state: Mutex<State<T>>,
    has_job: Condvar,
    has_backlog: AtomicBool,
}

struct State<T> {
    /// The number of further jobs that may run.
    free_workers: usize,
    /// The number of threads that are starting, or waiting for a job.
    idle_threads: usize,
    /// The users who have waiting or running jobs.
    users: BTreeMap<Arc<str>, Jobs<T>>,
    /// The users who have waiting jobs, in the order of their turns.
    turns: VecDeque<Arc<str>>,
}

struct Jobs<T> {
    waiting: VecDeque<T>,
    running: usize,
}

impl<T> Queue<T> {
    /// The caller must start the first thread that calls [`Self::work`].
    pub(super) const fn new(workers: usize) -> Self {
        let state = State { free_workers: workers, idle_threads: 1, users: BTreeMap::new(), turns: VecDeque::new() };
        Self { state: Mutex::new(state), has_job: Condvar::new(), has_backlog: AtomicBool::new(false) }
    }

    /// Returns `true` if the waiting jobs cannot start before another has finished.
    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog.load(Ordering::Relaxed)
    }

    pub(super) fn push(&self, user: Arc<str>, job: T) {
        let mut state = self.state.lock();
        let jobs = state.users.entry(Arc::clone(&user)).or_insert(Jobs { waiting: VecDeque::new(), running: 0 });
        jobs.waiting.push_back(job);
        if jobs.waiting.len() == 1 {
            state.turns.push_back(user);
        }
        self.publish(state);
    }

    /// Makes the calling thread one of the workers, until it is no longer needed. `add_worker` starts another.
    pub(super) fn work(&self, add_worker: impl Fn() -> io::Result<()>, mut run: impl FnMut(T)) {
        let mut state = self.state.lock();
        loop {
            let Some((user, job)) = state.start_job() else {
                let has_timed_out = self.has_job.wait_for(&mut state, MAX_IDLE_TIME).timed_out();
                if has_timed_out && state.idle_threads > 1 && state.turns.is_empty() {
                    state.idle_threads -= 1;
                    return;
                }
                continue;
            };
            state.idle_threads -= 1;
            if state.idle_threads == 0 && state.free_workers > 0 {
                match add_worker() {
                    Ok(()) => state.idle_threads += 1,
                    // A warning could be repeated for every request.
                    Err(error) => tracing::debug!("cannot start another worker for the clients: {error}"),
                }
            }
            self.publish(state);
            run(job);
            state = self.state.lock();
            state.finish_job(&user);
            state.idle_threads += 1;
        }
    }

    /// Wakes a worker if a job can start.
    fn publish(&self, state: MutexGuard<'_, State<T>>) {
        let can_start = state.next_turn().is_some();
        let must_wait = !can_start || state.idle_threads == 0;
        self.has_backlog.store(must_wait && !state.turns.is_empty(), Ordering::Relaxed);
        drop(state);
        if can_start {
            self.has_job.notify_one();
        }
    }
}

impl<T> State<T> {
    /// Returns the position of the first user in `turns` who may have another worker.
    fn next_turn(&self) -> Option<usize> {
        if self.free_workers == 0 {
            return None;
        }
        self.turns.iter().position(|user| {
            let left_by_others = self.free_workers + self.users[user].running;
            self.free_workers > left_by_others / 8
        })
    }

    fn start_job(&mut self) -> Option<(Arc<str>, T)> {
        let user = self.turns.remove(self.next_turn()?)?;
        let jobs = self.users.get_mut(&user)?;
        let job = jobs.waiting.pop_front()?;
        jobs.running += 1;
        self.free_workers -= 1;
        if !jobs.waiting.is_empty() {
            self.turns.push_back(Arc::clone(&user));
        }
        Some((user, job))
    }

    fn finish_job(&mut self, user: &str) {
        let jobs = self.users.get_mut(user).expect("the user should have a running job");
        jobs.running -= 1;
        self.free_workers += 1;
        if jobs.running == 0 && jobs.waiting.is_empty() {
            self.users.remove(user);
        }
    }
}
