//! Appends and syncs on behalf of callers that wait with a timeout, because a call to the disk cannot be interrupted.
//!
//! This is not the thread that runs delivery callbacks, so a slow callback cannot delay an acknowledgement, and a
//! callback can itself wait with a timeout.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::error::Result;
use crate::runtime::clients::client_thread::ClientThread;
use crate::runtime::scheduler::Scheduler;

/// Limits the jobs that callers leave behind when they keep timing out on a stalled disk.
const MAX_UNFINISHED_JOBS: usize = 64;

pub(super) type SyncJob = Box<dyn FnOnce() -> Result<()> + Send>;

pub(super) struct SyncThread {
    scheduler: Arc<Scheduler>,
    jobs: ClientThread<()>,
    /// Each unfinished job holds a permit.
    permits: Semaphore,
}

impl SyncThread {
    pub(super) fn start(scheduler: &Arc<Scheduler>) -> Result<Self> {
        let jobs = ClientThread::start(scheduler, "taffrail-sync", || Some(()))?;
        Ok(Self { scheduler: Arc::clone(scheduler), jobs, permits: Semaphore::new(MAX_UNFINISHED_JOBS) })
    }

    /// Runs `job` and returns its result. Returns `None` after `timeout`, in which case the job may or may not run.
    pub(super) fn run(&self, timeout: Duration, job: SyncJob) -> Option<Result<()>> {
        if let Err(error) = self.jobs.check_running() {
            return Some(Err(error));
        }
        let executor = self.scheduler.executor();
        let deadline = executor.now().after(timeout);
        let permit = self.permits.acquire_timeout(timeout)?;

        let (result_sender, result_receiver) = bounded(1);
        let scheduler = Arc::clone(&self.scheduler);
        self.jobs.submit(move |()| {
            let result = scheduler.fail_on_panic(job);
            drop(permit);
            // This fails only if the caller has timed out.
            let _ = result_sender.send(result);
        });
        result_receiver.recv_timeout(deadline.since(executor.now())).ok()
    }
}

/// A counting semaphore, built on a bounded channel that holds one message for each permit in use.
struct Semaphore {
    sender: Sender<()>,
    receiver: Receiver<()>,
}

impl Semaphore {
    fn new(permits: usize) -> Self {
        let (sender, receiver) = bounded(permits);
        Self { sender, receiver }
    }

    fn acquire_timeout(&self, timeout: Duration) -> Option<Permit> {
        self.sender.send_timeout((), timeout).ok()?;
        Some(Permit(self.receiver.clone()))
    }
}

struct Permit(Receiver<()>);

impl Drop for Permit {
    fn drop(&mut self) {
        // This cannot fail, because the channel holds a message for this permit.
        let _ = self.0.recv();
    }
}
