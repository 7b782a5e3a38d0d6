//! Threads for requests to an object store, and for the blocking calls of a server.
//!
//! A request can hang for a long time, so these threads are never joined: closing the log does not wait for them. They
//! start on demand, and exit when they are idle. Without background threads, each tick runs the jobs that were queued
//! before it.
//!
//! A pool's *regular* threads start as soon as a job needs them. Some pools can add *spare* threads beyond those. A
//! spare thread starts only if jobs are queued, and no job or thread has started for [`SPARE_THREAD_DELAY`].

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::background_errors::{ERROR_LIFETIME, report_error};
use super::completion::Completion;
use super::executor::BlockingJob;
use super::scheduled_task::ScheduledTask;
use super::scheduler::Scheduler;
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::Error;
use crate::util::sync::{Condvar, Mutex, wait_for};

const MAX_IDLE_TIME: Duration = Duration::from_secs(30);
const SPAWN_RETRY_DELAY: Duration = Duration::from_secs(1);
const _: () = assert!(SPAWN_RETRY_DELAY.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");
/// The time without a free thread after which a pool starts a spare one.
const SPARE_THREAD_DELAY: Duration = Duration::from_millis(250);

/// Runs blocking jobs in the order of their submission, on a bounded number of threads.
pub(crate) struct RequestPool {
    this: Weak<Self>,
    scheduler: Arc<Scheduler>,
    thread_name: &'static str,
    /// The number of threads that start without a delay.
    regular_threads: usize,
    max_threads: usize,
    state: Mutex<State>,
    job_queued: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<BlockingJob>,
    threads: usize,
    idle_threads: usize,
    /// The time at which a job or a thread last started.
    last_start: MonotonicTime,
    /// Set if a thread has failed to start.
    retry_spawn_at: Option<MonotonicTime>,
    is_closed: bool,
}

impl RequestPool {
    pub(crate) fn new(scheduler: &Arc<Scheduler>, thread_name: &'static str, max_threads: usize) -> Arc<Self> {
        Self::with_limits(scheduler, thread_name, max_threads, max_threads)
    }

    /// Creates a pool that slowly grows beyond `threads` while all of them are stuck, so that the requests which hang
    /// do not stop the others.
    #[cfg(feature = "tiering")]
    pub(crate) fn with_spare_threads(
        scheduler: &Arc<Scheduler>,
        thread_name: &'static str,
        threads: usize,
    ) -> Arc<Self> {
        const MAX_SPARE_THREADS: usize = 128;
        Self::with_limits(scheduler, thread_name, threads, threads + MAX_SPARE_THREADS)
    }

    fn with_limits(
        scheduler: &Arc<Scheduler>,
        thread_name: &'static str,
        regular_threads: usize,
        max_threads: usize,
    ) -> Arc<Self> {
        let pool = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            scheduler: Arc::clone(scheduler),
            thread_name,
            regular_threads,
            max_threads,
            state: Mutex::default(),
            job_queued: Condvar::new(),
        });
        scheduler.register(Arc::downgrade(&pool) as _);
        pool
    }

    /// Runs `work`, unless the future is dropped before its turn. The future never finishes if the log closes first.
    pub(crate) async fn call<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let output = Arc::new(Completion::new());
        let receiver = Arc::downgrade(&output);
        self.submit(Box::new(move || {
            if let Some(receiver) = receiver.upgrade() {
                receiver.complete(work());
            }
        }));
        output.wait_async().await
    }

    /// Queues a job. It is dropped if the log closes first.
    pub(crate) fn submit(&self, job: BlockingJob) {
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        state.jobs.push_back(job);
        drop(state);
        if self.scheduler.has_background_threads() {
            self.job_queued.notify_one();
            self.start_thread_if_needed();
        }
        // The scheduler has work if a thread must start later, or if a tick must run the job.
        if self.deadline().is_some() {
            self.scheduler.wake();
        }
    }

    /// Runs the queued jobs on the calling thread, which must hold no locks.
    pub(crate) fn run_queued_jobs(&self) {
        let jobs = std::mem::take(&mut self.state.lock().jobs);
        for job in jobs {
            job();
        }
    }

    /// Returns the time at which another thread should start, which is in the past for a regular thread. Returns `None`
    /// if the pool needs no further thread, or may not have one.
    fn next_spawn(&self, state: &State) -> Option<MonotonicTime> {
        let has_idle_thread_for_each_job = state.jobs.len() <= state.idle_threads;
        if has_idle_thread_for_each_job || state.threads == self.max_threads {
            None
        } else if state.threads < self.regular_threads {
            Some(MonotonicTime::default())
        } else {
            Some(state.last_start.after(SPARE_THREAD_DELAY))
        }
    }

    fn start_thread_if_needed(&self) {
        let Some(pool) = self.this.upgrade() else { return };
        let mut state = self.state.lock();
        state.retry_spawn_at = None;
        let now = self.scheduler.executor().now();
        let Some(spawn_at) = self.next_spawn(&state) else { return };
        if now < spawn_at {
            return;
        }
        state.last_start = now;
        let spawned = std::thread::Builder::new().name(self.thread_name.to_owned()).spawn(move || {
            while let Some(job) = pool.next_job() {
                pool.scheduler.executor().catch_panic(job);
            }
        });
        if let Err(error) = spawned {
            let env = self.scheduler.env();
            state.retry_spawn_at = Some(now.after(SPAWN_RETRY_DELAY));
            drop(state);
            let error = Error::io("start a thread for", env.directory(), error);
            report_error!(env, &error, "failed to start a thread for a request");
            self.scheduler.wake();
            return;
        }
        state.threads += 1;
    }

    /// Waits for a job. Returns `None` if the calling thread must exit.
    fn next_job(&self) -> Option<BlockingJob> {
        let mut state = self.state.lock();
        if state.jobs.is_empty() && !state.is_closed {
            state.idle_threads += 1;
            wait_for(&self.job_queued, &mut state, MAX_IDLE_TIME);
            state.idle_threads -= 1;
        }
        let job = state.jobs.pop_front();
        if job.is_none() {
            state.threads -= 1;
        } else {
            state.last_start = self.scheduler.executor().now();
        }
        job
    }
}

impl ScheduledTask for RequestPool {
    fn deadline(&self) -> Option<MonotonicTime> {
        let state = self.state.lock();
        if state.jobs.is_empty() {
            None
        } else if !self.scheduler.has_background_threads() {
            Some(MonotonicTime::default())
        } else if state.threads < self.regular_threads {
            // `submit` starts the regular threads itself.
            state.retry_spawn_at
        } else {
            state.retry_spawn_at.or(self.next_spawn(&state))
        }
    }

    fn run(&self, _now: ClockReading) {
        if self.scheduler.has_background_threads() {
            self.start_thread_if_needed();
        } else {
            self.run_queued_jobs();
        }
    }

    fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let jobs = std::mem::take(&mut state.jobs);
        drop(state);
        drop(jobs);
        self.job_queued.notify_all();
    }
}
