//! The reads and writes that tasks pass to the [`PartitionWorkers`].
//!
//! A task must not wait for the disk, so it submits a *job* to one of a replica's [`JobQueue`]s, and awaits the
//! [`Job`]. There is a pool of workers for each [`Speed`]. A queue whose latest job was slow moves to a slower pool, so
//! that it does not hold up the queues that the page cache serves.
//!
//! One fetch request or response covers many partitions, and so depends on many jobs. [`wait_for_fast_jobs`] waits
//! briefly for them. The *stragglers*, which have not finished by then, are left to a later message.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use super::executor::Executor;
use super::partition_workers::PartitionWorkers;
use super::worker_pool::{SerialJobs, Speed};
use crate::util::size_class::{AtomicSizeClass, SizeClass};
use crate::util::sync::{Mutex, disk_waits};

/// The longest that a message for many partitions waits for their jobs.
pub(crate) const MAX_STRAGGLER_WAIT: Duration = Duration::from_millis(5);
/// The longest that a message waits for the jobs of partitions with large writes ([`SizeClass::Bulk`]). This is
/// shorter, because their results are worth a message of their own, and the results of small jobs may be waiting to be
/// sent.
const MAX_BULK_STRAGGLER_WAIT: Duration = Duration::from_millis(1);
const _: () = assert!(
    MAX_BULK_STRAGGLER_WAIT.as_millis() <= MAX_STRAGGLER_WAIT.as_millis(),
    "bulk jobs would prolong the whole wait"
);
/// The duration from which a job counts as slow.
pub(crate) const SLOW_JOB: Duration = Duration::from_millis(3);

/// Runs jobs one at a time, in the order of their submission. A job that blocks delays no other queue.
pub(crate) struct JobQueue {
    workers: Arc<PartitionWorkers>,
    /// The fastest pool that the queue may use, however quickly its latest job has finished.
    max_speed: Speed,
    size_class: Arc<AtomicSizeClass>,
    state: Mutex<QueueState>,
}

struct QueueState {
    jobs: VecDeque<Weak<dyn Run>>,
    /// Whether the queue has a worker, or waits for one.
    is_scheduled: bool,
    /// The speed of the latest job.
    speed: Speed,
}

impl JobQueue {
    pub(crate) fn new(workers: &Arc<PartitionWorkers>, max_speed: Speed) -> Arc<Self> {
        Self::with_size_class(workers, max_speed, &Arc::default())
    }

    /// Creates a queue that waits for a worker in the class that `size_class` has at the time. Small and bulk queues
    /// take turns, so that small work does not wait behind all the bulk work.
    pub(crate) fn with_size_class(
        workers: &Arc<PartitionWorkers>,
        max_speed: Speed,
        size_class: &Arc<AtomicSizeClass>,
    ) -> Arc<Self> {
        let state = Mutex::new(QueueState { jobs: VecDeque::new(), is_scheduled: false, speed: Speed::Fast });
        Arc::new(Self { workers: Arc::clone(workers), max_speed, size_class: Arc::clone(size_class), state })
    }

    /// Returns `true` if a new job would have to wait for a worker to run earlier ones.
    pub(crate) fn is_busy(&self) -> bool {
        self.workers.are_concurrent() && self.state.lock().is_scheduled
    }

    /// Queues `work`, and never runs it during this call. It does not finish if the node closes first.
    pub(crate) fn submit<T: Send + 'static>(self: &Arc<Self>, work: impl FnOnce() -> T + Send + 'static) -> Job<T> {
        self.submit_with(work, |_| true)
    }

    /// Like [`Self::submit`], but a node without background threads runs `work` at once instead of in the next tick.
    pub(crate) fn submit_or_run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Job<T> {
        if self.workers.are_concurrent() {
            return self.submit(work);
        }
        let job = Job { cell: JobCell::new(work, |_| true), size_class: self.size_class(), is_expected_soon: true };
        job.cell.run();
        job
    }

    /// Like [`Self::submit`], for work that may skip its I/O. `has_done_io` tells that from the output. A job without
    /// I/O leaves the queue's speed unchanged, because its duration says nothing about the disk.
    pub(crate) fn submit_with<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
        has_done_io: fn(&T) -> bool,
    ) -> Job<T> {
        let cell = JobCell::new(work, has_done_io);
        let speed = self.push(Arc::downgrade(&cell) as _);
        Job { cell, size_class: self.size_class(), is_expected_soon: speed == Speed::Fast }
    }

    /// Adds a job, and returns the speed to expect of it.
    fn push(self: &Arc<Self>, job: Weak<dyn Run>) -> Speed {
        let mut state = self.state.lock();
        if state.jobs.len() == state.jobs.capacity() {
            // Remove the jobs whose handles were dropped before the queue grows, so that they do not pile up behind a
            // job that is blocked.
            state.jobs.retain(|job| job.strong_count() > 0);
        }
        state.jobs.push_back(job);
        let was_scheduled = mem::replace(&mut state.is_scheduled, true);
        let speed = state.speed;
        drop(state);
        if !was_scheduled {
            self.workers.schedule(Arc::clone(self) as _, self.pool_for(speed));
        }
        speed
    }

    /// Returns the pool for the next job, if the latest one had `speed`. Speeds are ordered from slowest to fastest.
    fn pool_for(&self, speed: Speed) -> Speed {
        speed.min(self.max_speed)
    }
}

impl SerialJobs for JobQueue {
    fn run_next(&self, elapsed: &dyn Fn() -> Duration) -> Option<Speed> {
        let job = self.state.lock().jobs.pop_front();
        let has_done_io = match job.as_ref().and_then(Weak::upgrade) {
            Some(job) => job.run(),
            None => false,
        };
        let mut state = self.state.lock();
        if has_done_io {
            state.speed = if elapsed() < SLOW_JOB { Speed::Fast } else { Speed::Slow };
        }
        if state.jobs.is_empty() {
            state.is_scheduled = false;
            return None;
        }
        Some(self.pool_for(state.speed))
    }

    fn size_class(&self) -> SizeClass {
        self.size_class.get()
    }

    fn schedule(self: Arc<Self>, speed: Speed) {
        self.workers.schedule(Arc::clone(&self) as _, speed);
    }
}

impl fmt::Debug for JobQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JobQueue").finish_non_exhaustive()
    }
}

/// A handle to a job, which resolves to its output. Dropping it frees the job at once, unless it is running.
#[must_use = "dropping the handle cancels the job"]
pub(crate) struct Job<T> {
    cell: Arc<JobCell<T, dyn Work<T>>>,
    size_class: SizeClass,
    /// Whether [`wait_for_fast_jobs`] delays a message for this job.
    is_expected_soon: bool,
}

impl<T> Job<T> {
    pub(crate) const fn size_class(&self) -> SizeClass {
        self.size_class
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.cell.state.lock().stage.is_finished()
    }

    /// Waits for the output without taking it.
    pub(crate) fn poll_finished(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.cell.state.lock();
        if state.stage.is_finished() {
            return Poll::Ready(());
        }
        if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            state.waker = Some(context.waker().clone());
        }
        Poll::Pending
    }

    /// Takes the output if the job has finished.
    pub(crate) fn try_take(&self) -> Option<T> {
        match &mut self.cell.state.lock().stage {
            Stage::Finished(output) => output.take(),
            Stage::Unfinished => None,
        }
    }
}

impl<T> Future for Job<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        ready!(self.poll_finished(context));
        self.try_take().map_or(Poll::Pending, Poll::Ready)
    }
}

impl<T> fmt::Debug for Job<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").finish_non_exhaustive()
    }
}

impl<T: Send> Job<T> {
    /// Runs the job on this thread unless it has finished. The workers must have stopped.
    pub(crate) fn run_now(&self) {
        self.cell.run();
    }
}

/// Waits up to [`MAX_STRAGGLER_WAIT`] for the jobs that are expected to be fast. A job that misses its limit is no
/// longer expected to be fast, so it cannot delay the next message too.
///
/// For example, a bulk job takes 4 ms and a small one 2 ms. The wait gives up on the bulk job after 1 ms, and ends when
/// the small job finishes, after 2 ms in total.
pub(crate) async fn wait_for_fast_jobs<T: Send>(executor: &Executor, mut jobs: Vec<&mut Job<T>>) {
    jobs.retain(|job| job.is_expected_soon);
    if jobs.is_empty() {
        return;
    }
    let start = executor.now();
    if jobs.iter().any(|job| job.size_class == SizeClass::Bulk) {
        executor.timeout_at(start.after(MAX_BULK_STRAGGLER_WAIT), remove_as_they_finish(&mut jobs)).await;
        for job in jobs.extract_if(.., |job| job.size_class == SizeClass::Bulk) {
            job.is_expected_soon = false;
        }
    }
    executor.timeout_at(start.after(MAX_STRAGGLER_WAIT), remove_as_they_finish(&mut jobs)).await;
    for job in jobs {
        job.is_expected_soon = false;
    }
}

async fn remove_as_they_finish<T>(jobs: &mut Vec<&mut Job<T>>) {
    // The newest job usually finishes last, so the task is woken only once.
    poll_fn(|context| {
        while let Some(job) = jobs.last() {
            ready!(job.poll_finished(context));
            jobs.pop();
        }
        Poll::Ready(())
    })
    .await;
}

/// A job and its output, in one allocation.
struct JobCell<T, W: ?Sized> {
    state: Mutex<JobState<T>>,
    has_done_io: fn(&T) -> bool,
    work: W,
}

impl<T, F: FnOnce() -> T> JobCell<T, Mutex<Option<F>>> {
    fn new(work: F, has_done_io: fn(&T) -> bool) -> Arc<Self> {
        let state = Mutex::new(JobState { stage: Stage::Unfinished, waker: None });
        Arc::new(Self { state, has_done_io, work: Mutex::new(Some(work)) })
    }
}

/// A closure that can be called through a shared reference.
trait Work<T>: Send + Sync {
    /// Returns `None` if it has been called before.
    fn call(&self) -> Option<T>;
}

impl<T, F: FnOnce() -> T + Send> Work<T> for Mutex<Option<F>> {
    fn call(&self) -> Option<T> {
        let work = self.lock().take()?;
        Some(disk_waits::allow(work))
    }
}

struct JobState<T> {
    stage: Stage<T>,
    waker: Option<Waker>,
}

enum Stage<T> {
    Unfinished,
    /// The output, until it is taken.
    Finished(Option<T>),
}

impl<T> Stage<T> {
    const fn is_finished(&self) -> bool {
        matches!(self, Self::Finished(_))
    }
}

trait Run: Send + Sync {
    /// Runs the job, and returns `false` if it has skipped its I/O.
    fn run(&self) -> bool;
}

impl<T: Send, W: Work<T> + ?Sized> Run for JobCell<T, W> {
    fn run(&self) -> bool {
        let Some(output) = self.work.call() else { return false };
        let has_done_io = (self.has_done_io)(&output);
        let mut state = self.state.lock();
        state.stage = Stage::Finished(Some(output));
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        has_done_io
    }
}
