//! [`ShardWriter`], which decides on which thread a loaded shard's batches are appended, and who syncs them.

use std::sync::Arc;

use super::shard_append::{AppendOutcome, ShardAppend};
use super::sync_turns::{AssignedSyncs, SyncTurns, WriteProgress};
use crate::directory::replica::Replica;
use crate::runtime::completion::Completion;
use crate::runtime::job_queue::{Job, JobQueue};
use crate::types::LeaderEpoch;

/// Runs a shard's appends, one at a time.
pub(super) trait ShardWriter: Send {
    /// Starts an append as the leader of `epoch`. Returns its outcome if it has already finished.
    fn start_append(
        &mut self,
        append: ShardAppend,
        replica: &Arc<Replica>,
        epoch: LeaderEpoch,
    ) -> Option<AppendOutcome>;

    /// Returns `true` while the outcome of an append has not been returned.
    fn is_appending(&self) -> bool;

    /// Returns the outcome of the running append once it has finished.
    fn take_outcome(&mut self) -> Option<AppendOutcome>;

    /// Arranges the sync of a batch that was appended.
    fn request_sync(&self, replica: &Replica);

    /// Returns the [`SyncTurns`], which decides which of the callers that wait for replies runs the next sync. Returns
    /// `None` in a cluster, where callers never sync.
    fn sync_turns(&mut self, progress: WriteProgress) -> Option<SyncTurns<'_>>;
}

/// Chooses the writer for a shard that was loaded from `replica`.
pub(super) fn writer_for(replica: &Replica) -> Box<dyn ShardWriter> {
    match replica.write_queue() {
        Some(queue) => Box::new(ClusterWriter { running: None, queue: Arc::clone(queue) }),
        // Only the replicas of a cluster have a write queue.
        None => Box::new(StandaloneWriter::default()),
    }
}

/// Appends on the calling thread. The callers that wait for replies sync the partition themselves.
#[derive(Default)]
struct StandaloneWriter {
    syncs: AssignedSyncs,
}

impl ShardWriter for StandaloneWriter {
    fn start_append(
        &mut self,
        append: ShardAppend,
        replica: &Arc<Replica>,
        epoch: LeaderEpoch,
    ) -> Option<AppendOutcome> {
        Some(append.run(replica, epoch))
    }

    fn is_appending(&self) -> bool {
        false
    }

    fn take_outcome(&mut self) -> Option<AppendOutcome> {
        None
    }

    /// Does nothing, because a caller that waits for its reply syncs the batch itself. If no caller waits, the
    /// partition's periodic flush syncs it.
    fn request_sync(&self, _replica: &Replica) {}

    fn sync_turns(&mut self, progress: WriteProgress) -> Option<SyncTurns<'_>> {
        Some(SyncTurns { assigned: &mut self.syncs, progress })
    }
}

/// Appends on a partition worker. The flush threads sync the partition.
struct ClusterWriter {
    running: Option<RunningAppend>,
    queue: Arc<JobQueue>,
}

/// An append on a partition worker. `Replica::changed` fires once it has an outcome.
struct RunningAppend {
    /// Kept only because dropping the handle would cancel an append that has not started yet.
    _job: Job<()>,
    /// The job stores its outcome here instead of returning it, so that the outcome is available before the job fires
    /// `Replica::changed`.
    outcome: Arc<Completion<AppendOutcome>>,
}

impl ShardWriter for ClusterWriter {
    fn start_append(
        &mut self,
        append: ShardAppend,
        replica: &Arc<Replica>,
        epoch: LeaderEpoch,
    ) -> Option<AppendOutcome> {
        let outcome = Arc::new(Completion::new());
        let sender = Arc::clone(&outcome);
        let replica = Arc::clone(replica);
        let job = self.queue.submit_or_run(move || {
            sender.complete(append.run(&replica, epoch));
            replica.changed().notify();
        });
        self.running = Some(RunningAppend { _job: job, outcome });
        self.take_outcome()
    }

    fn is_appending(&self) -> bool {
        self.running.is_some()
    }

    fn take_outcome(&mut self) -> Option<AppendOutcome> {
        let outcome = self.running.as_ref()?.outcome.try_take()?;
        self.running = None;
        Some(outcome)
    }

    fn request_sync(&self, replica: &Replica) {
        replica.partition().flusher().request_flush();
    }

    fn sync_turns(&mut self, _progress: WriteProgress) -> Option<SyncTurns<'_>> {
        None
    }
}
