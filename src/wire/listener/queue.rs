//! A queue of jobs that shares a limited number of worker threads fairly among users.
//!
//! Each job belongs to a *user*: the name with which its client has authenticated, or the client's host until then. The
//! users who have waiting jobs take turns, and start one job in each turn.
//!
//! Taking turns is not enough, because one user's slow requests could occupy every worker before a second user arrives.
//! A user may therefore occupy only seven eighths, rounded up, of the workers that other users are not occupying. With
//! 64 workers, for example, the first user can occupy 56. A second user can occupy 7 of the remaining 8, which leaves
//! one for a third.
//!
//! Threads start on demand. When the last idle thread takes a job, it first starts another thread, unless the limit is
//! reached. The caller of [`Queue::push`] thus never has to start a thread.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::util::sync::{Condvar, Mutex, MutexGuard, wait_for};
use crate::util::trace::{self, Fields};

/// A thread exits after it has had no job for this long, unless it is the only idle thread.
const MAX_IDLE_TIME: Duration = Duration::from_secs(2);

pub(super) struct Queue<T> {
    state: Mutex<State<T>>,
    has_job: Condvar,
    has_backlog: AtomicBool,
}

struct State<T> {
    /// The limit on the number of workers, minus the running jobs. A free worker need not have a thread yet.
    free_workers: usize,
    /// The number of threads that are starting, or waiting for a job.
    idle_threads: usize,
    /// The users who have waiting or running jobs.
    users: BTreeMap<Arc<str>, Jobs<T>>,
    /// The users who have waiting jobs, in the order of their turns.
    turns: VecDeque<Arc<str>>,
    is_closed: bool,
}

struct Jobs<T> {
    waiting: VecDeque<T>,
    running: usize,
}

impl<T> Queue<T> {
    /// Creates a queue that runs up to `workers` jobs at once. The caller must start the first thread that calls
    /// [`Self::work`], which the queue already counts as idle.
    pub(super) fn new(workers: usize) -> Self {
        let state = State {
            free_workers: workers,
            idle_threads: 1,
            users: BTreeMap::new(),
            turns: VecDeque::new(),
            is_closed: false,
        };
        Self { state: Mutex::new(state), has_job: Condvar::new(), has_backlog: AtomicBool::new(false) }
    }

    /// Returns `true` if jobs are waiting, and none of them can start until a running job has finished.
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

    /// Makes the workers exit once they find no job.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.has_job.notify_all();
    }

    /// Makes the calling thread a worker, which passes each job that it takes to `run`. Returns once the thread is no
    /// longer needed. `add_worker` must start another thread that calls this method.
    pub(super) fn work(&self, add_worker: impl Fn() -> io::Result<()>, mut run: impl FnMut(T)) {
        let mut state = self.state.lock();
        loop {
            let Some((user, job)) = state.start_job() else {
                if state.is_closed {
                    return;
                }
                if state.idle_threads == 1 {
                    self.has_job.wait(&mut state);
                    continue;
                }
                let was_notified = wait_for(&self.has_job, &mut state, MAX_IDLE_TIME);
                if !was_notified && state.idle_threads > 1 && state.turns.is_empty() {
                    state.idle_threads -= 1;
                    return;
                }
                continue;
            };
            state.idle_threads -= 1;
            if state.idle_threads == 0 && state.free_workers > 0 {
                match add_worker() {
                    Ok(()) => state.idle_threads += 1,
                    // This can fail again for every request, so a warning would flood the server's log.
                    Err(error) => {
                        trace::debug!(Fields::default(), error = &error, "cannot start another worker for the clients");
                    }
                }
            }
            self.publish(state);
            run(job);
            state = self.state.lock();
            state.finish_job(&user);
            state.idle_threads += 1;
        }
    }

    /// Updates `has_backlog`, releases the lock, and wakes a worker if a job can start.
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
    /// Returns the position in `turns` of the first user who may start another job. Each user must leave free an
    /// eighth, rounded down, of the workers that other users are not occupying.
    fn next_turn(&self) -> Option<usize> {
        if self.free_workers == 0 {
            return None;
        }
        self.turns.iter().position(|user| {
            let left_by_others = self.free_workers + self.users[user].running;
            self.free_workers > left_by_others / 8
        })
    }

    /// Takes the oldest job of the user whose turn it is. If that user has more jobs, the user goes to the back of
    /// `turns`.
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

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::thread;
    use std::time::Duration;

    use super::Queue;

    const WATCHDOG: Duration = Duration::from_secs(60);

    /// Starts a worker that reports its first job, and never finishes it.
    fn add_blocking_worker(queue: &Arc<Queue<&'static str>>, started: &mpsc::Sender<&'static str>) {
        let queue = Arc::clone(queue);
        let started = started.clone();
        thread::spawn(move || {
            let add_worker = || {
                add_blocking_worker(&queue, &started);
                Ok(())
            };
            queue.work(add_worker, |user| {
                started.send(user).unwrap();
                thread::sleep(Duration::MAX);
            });
        });
    }

    #[test]
    fn user_with_blocked_requests_cannot_hold_all_workers() {
        let queue = Arc::new(Queue::new(8));
        for _ in 0..100 {
            queue.push("eve".into(), "eve");
        }
        let (sender, started) = mpsc::channel();
        add_blocking_worker(&queue, &sender);
        for _ in 0..7 {
            assert_eq!(started.recv_timeout(WATCHDOG), Ok("eve"));
        }
        assert!(queue.has_backlog());
        queue.push("ann".into(), "ann");
        assert_eq!(started.recv_timeout(WATCHDOG), Ok("ann"));
    }
}
