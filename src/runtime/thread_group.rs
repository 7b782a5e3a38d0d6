//! Keeps a few hung partitions from occupying all flush threads, or the maintenance thread.
//!
//! The threads of a [`ThreadGroup`] record when each of their jobs starts. The scheduler's threads that wake at
//! intervals call [`ThreadGroup::fill`], which starts a spare thread for each job that has run for [`BLOCKED_AFTER`].
//! Once that job has ended, one thread of the group exits. This is slower to react than a `WorkerPool`, but needs no
//! idle thread to watch the jobs.

use std::time::Duration;

use crate::clock::{Clock, MonotonicTime, SystemClock};
use crate::error::Result;
use crate::ids::PartitionId;
use crate::util::sync::Mutex;

/// The real time after which a job counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// The number of blocked threads that are replaced. Beyond that, the whole disk has probably stalled.
const MAX_SPARE_THREADS: usize = 64;

/// Work that can wait for the files of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskJob {
    Flush,
    Maintain(PartitionId),
    FreeSpace,
    Scrub,
}

/// Counts the threads that run the same loop, so that `size` of them are not blocked.
#[derive(Debug)]
pub(crate) struct ThreadGroup {
    size: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    threads: usize,
    /// The running jobs, with their start times.
    jobs: Vec<(DiskJob, MonotonicTime)>,
}

impl ThreadGroup {
    pub(crate) fn new(size: usize) -> Self {
        Self { size, state: Mutex::default() }
    }

    /// Calls `spawn` for each thread that the group lacks.
    pub(super) fn fill(&self, spawn: &dyn Fn() -> Result<()>) -> Result<()> {
        let mut state = self.state.lock();
        while state.threads < self.needed_threads(&state) {
            spawn()?;
            state.threads += 1;
        }
        Ok(())
    }

    /// Removes the calling thread if the group has too many. Returns `true` if the thread must exit.
    pub(crate) fn leave_if_surplus(&self) -> bool {
        let mut state = self.state.lock();
        let is_surplus = state.threads > self.size && state.threads > self.needed_threads(&state);
        if is_surplus {
            state.threads -= 1;
        }
        is_surplus
    }

    /// Counts `job` as running until the guard is dropped.
    pub(crate) fn begin(&self, job: DiskJob) -> RunningJob<'_> {
        let entry = (job, SystemClock.monotonic());
        self.state.lock().jobs.push(entry);
        RunningJob { group: self, entry }
    }

    /// Like [`Self::begin`], but returns `None` if another thread is blocked in the same job.
    pub(crate) fn begin_unless_blocked(&self, job: DiskJob) -> Option<RunningJob<'_>> {
        let is_blocked = self.state.lock().blocked_jobs().any(|blocked| blocked == job);
        if is_blocked { None } else { Some(self.begin(job)) }
    }

    fn needed_threads(&self, state: &State) -> usize {
        self.size + state.blocked_jobs().count().min(MAX_SPARE_THREADS)
    }
}

impl State {
    fn blocked_jobs(&self) -> impl Iterator<Item = DiskJob> {
        let blocked = self.jobs.iter().filter(|(_, start)| SystemClock.monotonic().since(*start) >= BLOCKED_AFTER);
        blocked.map(|(job, _)| *job)
    }
}

pub(crate) struct RunningJob<'a> {
    group: &'a ThreadGroup,
    entry: (DiskJob, MonotonicTime),
}

impl Drop for RunningJob<'_> {
    fn drop(&mut self) {
        let jobs = &mut self.group.state.lock().jobs;
        if let Some(index) = jobs.iter().position(|entry| *entry == self.entry) {
            jobs.swap_remove(index);
        }
    }
}
