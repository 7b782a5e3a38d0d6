//! Appends and syncs on behalf of callers that wait with a timeout, because a call to the disk cannot be interrupted.
//!
//! This is not the thread that runs delivery callbacks, so a slow callback cannot delay an acknowledgement, and a
//! callback can itself wait with a timeout.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::error::Result;
use crate::log::runtime::client_thread::ClientThread;
use crate::log::runtime::scheduler::Scheduler;

/// Limits the jobs that callers leave behind when they keep timing out on a stalled disk.
const MAX_UNFINISHED_JOBS: usize = 64;

pub(super) type SyncJob = Box<dyn FnOnce() -> Result<()> + Send>;

pub(super) struct SyncThread {
    scheduler: Arc<Scheduler>,
    jobs: ClientThread<()>,
    /// A bounded channel that holds one message for each unfinished job.
    take_slot: Sender<()>,
    free_slot: Receiver<()>,
}

impl SyncThread {
    pub(super) fn start(scheduler: &Arc<Scheduler>) -> Result<Self> {
        let jobs = ClientThread::start(scheduler, "taffrail-sync", || Some(()))?;
        let (take_slot, free_slot) = bounded(MAX_UNFINISHED_JOBS);
        Ok(Self { scheduler: Arc::clone(scheduler), jobs, take_slot, free_slot })
    }

    /// Runs `job` and returns its result. Returns `None` after `timeout`, in which case the job may or may not run.
    pub(super) fn run(&self, timeout: Duration, job: SyncJob) -> Option<Result<()>> {
        if let Err(error) = self.jobs.check_running() {
            return Some(Err(error));
        }
        let executor = self.scheduler.executor();
        let deadline = executor.now().after(timeout);
        self.take_slot.send_timeout((), timeout).ok()?;

        let result = Arc::new(OnceLock::new());
        let (running, finished) = bounded::<()>(0);
        let job_result = Arc::clone(&result);
        let scheduler = Arc::clone(&self.scheduler);
        let free_slot = self.free_slot.clone();
        self.jobs.submit(move |()| {
            // Neither call can fail, because only this job sets its result, and it has taken a slot.
            let _ = job_result.set(scheduler.fail_on_panic(job));
            let _ = free_slot.recv();
            drop(running);
        });
        // Nothing is ever sent, so this returns an error when the job has finished or the time is up.
        let _ = finished.recv_timeout(deadline.since(executor.now()));
        result.get().cloned()
    }
}
