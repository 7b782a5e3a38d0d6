//! Opens, reconfigures or closes replicas on worker threads, so that one replica's blocked disk operation does not hold
//! up the metadata of all others. A *round* is one application of a metadata image. Each round starts jobs, and takes
//! the results of those that have finished.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::clock::{Clock, SystemClock};
use crate::ids::PartitionId;
use crate::runtime::job_queue::{Job, JobQueue};
use crate::runtime::scheduler::Scheduler;
use crate::runtime::worker_pool::Speed;
use crate::types::TopicPartition;
use crate::util::collections::{SortedMap, SortedSet};

/// The longest that a round waits for the jobs that it has started. A later round takes the results of the others.
const MAX_WAIT: Duration = Duration::from_millis(250);

/// The jobs of one kind, at most one for each replica. Creating a large topic causes thousands of jobs at once, so they
/// run in the `Speed::Cold` pool of the partition workers, where they cannot delay a write or a role change.
pub(super) struct ReplicaJobs<T> {
    scheduler: Arc<Scheduler>,
    /// The jobs whose results have not been taken, with the names of the replicas' directories.
    pending: SortedMap<PartitionId, (String, Job<()>)>,
    /// The jobs that have not been waited for yet.
    new: SortedSet<PartitionId>,
    sender: mpsc::Sender<(PartitionId, T)>,
    results: mpsc::Receiver<(PartitionId, T)>,
}

impl<T: Send + 'static> ReplicaJobs<T> {
    pub(super) fn new(scheduler: &Arc<Scheduler>) -> Self {
        let (sender, results) = mpsc::channel();
        Self { scheduler: Arc::clone(scheduler), pending: SortedMap::new(), new: SortedSet::new(), sender, results }
    }

    pub(super) fn contains(&self, id: PartitionId) -> bool {
        self.pending.contains_key(&id)
    }

    /// Returns the replicas that have a job, and the names of their directories.
    pub(super) fn pending(&self) -> impl ExactSizeIterator<Item = (PartitionId, &String)> {
        self.pending.iter().map(|(id, (directory, _))| (*id, directory))
    }

    pub(super) fn start(&mut self, id: PartitionId, name: &TopicPartition, work: impl FnOnce() -> T + Send + 'static) {
        let sender = self.sender.clone();
        let job = JobQueue::new(self.scheduler.partition_workers(), Speed::Cold).submit_or_run(move || {
            // This fails only if the node has closed.
            let _ = sender.send((id, work()));
        });
        self.pending.insert(id, (name.to_string(), job));
        if self.scheduler.has_background_threads() {
            self.new.insert(id);
        }
    }

    /// Briefly waits for the new jobs, and returns the results of all that have finished.
    pub(super) fn take_finished(&mut self) -> Vec<(PartitionId, T)> {
        let deadline = SystemClock.monotonic().after(MAX_WAIT);
        let mut awaited = std::mem::take(&mut self.new);
        let mut finished = Vec::new();
        loop {
            let timeout = if awaited.is_empty() { Duration::ZERO } else { deadline.since(SystemClock.monotonic()) };
            let Ok((id, result)) = self.results.recv_timeout(timeout) else { return finished };
            awaited.remove(&id);
            self.pending.remove(&id);
            finished.push((id, result));
        }
    }

    /// Runs the remaining jobs on this thread, after the workers have stopped.
    pub(super) fn run_remaining(&self) {
        for (_, job) in self.pending.values() {
            job.run_now();
        }
    }
}
