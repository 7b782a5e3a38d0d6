//! [`FollowerSide`], which passes fetch responses to a replica's [`Follower`] state, and runs the jobs that write them.
//!
//! After a change, the replica must be *polled*, which lets the follower report its new position and set its timers.
//! `ReplicaCore::poll` does that on this thread, and `ReplicaCore::wake` leaves it to the replica's task. A change to
//! the partition normally wakes that task. Code that leads to a `poll` anyway suppresses this wake-up.

use std::ops::Range;
use std::sync::Arc;

use super::replica_core::ReplicaCore;
use super::state::{ReplicaState, Role};
use crate::clock::MonotonicTime;
use crate::cluster::replica::follower::{FetchPlan, Follower, NeedsWorker};
use crate::cluster::replica::replicated_log::{Divergence, PartitionFetch, PartitionResponse, ReplicatedLog};
use crate::cluster::replica::work_queue::WorkQueue;
use crate::error::{Error, Result};
use crate::runtime::job_queue::Job;
use crate::types::{LeaderEpoch, Offset};

/// What a replica does as a follower. Having this value does not prove that the replica follows, because the role can
/// change between any two calls.
#[derive(Clone, Copy)]
pub(crate) struct FollowerSide<'a> {
    pub(super) core: &'a Arc<ReplicaCore>,
}

/// What a fetcher does with a partition in its next request.
pub(crate) enum FetchStep {
    Fetch(PartitionFetch),
    /// The partition must not be in the session.
    Forget,
    /// Like `Forget`, until the job has truncated the log. The fetcher must keep the job.
    Truncate(Job<()>),
}

/// The work of a follower that needs the disk.
#[derive(Clone, Copy)]
enum FollowerJob {
    WriteQueuedChange,
    AdvanceLogStart,
}

impl FollowerSide<'_> {
    /// Returns what `fetcher` should do with this partition. Also starts to advance the log start offset, if it can.
    pub(crate) fn next_fetch(self, fetcher: &Arc<WorkQueue>, now: MonotonicTime) -> FetchStep {
        let next = self.with_follower(|follower, log| {
            follower.start_deletion(log, || self.submit(FollowerJob::AdvanceLogStart));
            follower.next_fetch(log, fetcher, now)
        });
        match next {
            Some(FetchPlan::Fetch(fetch)) => FetchStep::Fetch(fetch),
            Some(FetchPlan::Forget) | None => FetchStep::Forget,
            Some(FetchPlan::Truncate) => FetchStep::Truncate(self.submit(FollowerJob::WriteQueuedChange)),
        }
    }

    /// Applies a response. If that needs the disk, returns the job that does it, which the caller must keep.
    pub(crate) fn on_fetch_response(
        self,
        fetch: &PartitionFetch,
        response: Result<PartitionResponse>,
        now: MonotonicTime,
    ) -> Option<Job<()>> {
        let mut state = self.core.state.lock();
        let (follower, log) = state.follower()?;
        let suppressed = self.core.suppress_task_wakeups();
        let needs_worker = follower.on_response(log, fetch, response, now);
        drop(suppressed);
        let Some(NeedsWorker) = needs_worker else {
            self.core.poll(state, now);
            return None;
        };
        drop(state);
        Some(self.submit(FollowerJob::WriteQueuedChange))
    }

    /// Queues `job`. It does not keep the replica open while it waits.
    fn submit(self, job: FollowerJob) -> Job<()> {
        let queue = match job {
            FollowerJob::WriteQueuedChange => &self.core.io.writes,
            FollowerJob::AdvanceLogStart => &self.core.io.deletions,
        };
        let core = Arc::downgrade(self.core);
        queue.submit(move || {
            if let Some(core) = core.upgrade() {
                FollowerSide { core: &core }.run(job);
            }
        })
    }

    /// Runs `job` while it shares the write gate, which keeps out role changes and recoveries.
    fn run(self, job: FollowerJob) {
        let _gate = self.core.write_gate.read();
        match job {
            FollowerJob::WriteQueuedChange => self.write_queued_change(),
            FollowerJob::AdvanceLogStart => self.advance_log_start(),
        }
    }

    fn write_queued_change(self) {
        let Some(mut write) = self.with_follower(Follower::begin_write).flatten() else {
            self.core.wake();
            return;
        };
        let suppressed = self.core.suppress_task_wakeups();
        let result = write.run();
        drop(suppressed);

        let mut state = self.core.state.lock();
        let now = self.core.executor.running_time();
        let ReplicaState { role, log, .. } = &mut *state;
        // The state from before the write can hold the last reference to truncated segments. Dropping it removes their
        // files, so keep it until `poll` has released the lock.
        let _snapshot = if let Role::Follower(follower) = role {
            follower.end_write(log, write, result, now)
        } else {
            // The replica has failed meanwhile.
            log.last_truncation = write.log.last_truncation;
            write.before
        };
        self.core.poll(state, now);
    }

    fn advance_log_start(self) {
        let Some(target) = self.with_follower(|follower, log| follower.deletion_target(log)) else { return };
        let result = self.core.partition.retention().follow_log_start_offset(target);
        self.with_follower(|follower, log| {
            follower.end_deletion(log, target, result, self.core.executor.running_time());
        });
        self.core.wake();
    }

    /// Returns the committed records that this follower refuses to truncate, unless an earlier call returned them.
    pub(crate) fn take_divergence(self) -> Option<Divergence> {
        self.with_follower(|follower, _| follower.take_divergence())?
    }

    /// Returns the offsets that this replica stored before the election that began `epoch`, and later truncated to
    /// match the new leader.
    pub(crate) fn offsets_lost_to(self, epoch: LeaderEpoch) -> Option<Range<Offset>> {
        let state = self.core.state.lock();
        let truncation = state.log.last_truncation.as_ref()?;
        let was_stored_before_election = truncation.last_record_epoch < Some(epoch);
        let was_truncated_after_election = epoch <= truncation.leader_epoch;
        if was_stored_before_election && was_truncated_after_election { Some(truncation.offsets.clone()) } else { None }
    }

    /// Returns `true` if this follower could take over as the leader: its writes succeed, its log needs no repair, and
    /// its high watermark is not stuck.
    pub(crate) fn is_fit_to_lead(self) -> bool {
        let has_failed_write = self.core.state.lock().log.writes.probe_bytes().is_some();
        !has_failed_write && self.check_readable_follower(None).is_ok()
    }

    /// Implements [`ReplicaRole::check_readable_follower`](crate::directory::replica::ReplicaRole).
    pub(super) fn check_readable_follower(self, expected: Option<LeaderEpoch>) -> Result<()> {
        let state = self.core.state.lock();
        state.check_epoch(expected)?;
        if let Role::Follower(follower) = &state.role
            && self.core.partition.health().is_writable()
            && !self.core.partition.corruption().needs_repair()
            && !follower.is_stalled(self.core.executor.running_time())
        {
            return Ok(());
        }
        Err(Error::NotLeader { partition: self.core.partition.name().clone() })
    }

    /// Runs `operation` under the lock. Returns `None` unless this replica is a follower that can append now.
    fn with_follower<T>(self, operation: impl FnOnce(&mut Follower, &mut ReplicatedLog) -> T) -> Option<T> {
        let mut state = self.core.state.lock();
        let (follower, log) = state.follower()?;
        let output = operation(follower, log);
        if follower.has_deadline() {
            self.core.wake();
        }
        Some(output)
    }
}
