//! [`LeaderSide`], which passes appends, followers' fetches and ISR changes to a replica's [`LeaderReplica`] state.
//!
//! The methods that are visible only in this folder implement those of
//! [`ReplicaRole`](crate::directory::replica::ReplicaRole), and are documented there.

use std::sync::Arc;

use bytes::Bytes;

use super::replica_core::ReplicaCore;
use super::state::{ReplicaState, Role};
use crate::clock::MonotonicTime;
use crate::cluster::replica::leader::{LeaderReplica, Response, ResponseLimits};
use crate::cluster::replica::remote_replica::SessionLink;
use crate::cluster::replica::replicated_log::{PartitionFetch, PartitionResponse, ReplicatedLog};
use crate::cluster::replica::tail_cache::CachedBatch;
use crate::cluster::replication::{IsrChange, IsrOutcome};
use crate::error::{Error, Result};
use crate::partition::{
    AppendInfo, AppendOrigin, AppendPreconditions, AppendTicket, RawFetch, ReadOptions, ValidatedBatch,
};
use crate::record::builder::BatchBuilder;
use crate::record::control::{EndTxnMarker, TransactionVersion};
use crate::record::header::BatchHeader;
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::mutants;

/// What a replica does as the leader. Having this value does not prove that the replica leads, because the role can
/// change between any two calls.
#[derive(Clone, Copy)]
pub(crate) struct LeaderSide<'a> {
    pub(super) core: &'a ReplicaCore,
}

impl<'a> LeaderSide<'a> {
    /// Decides whether this leader is *stranded*: it hears from no controller, and a follower that could replace it has
    /// not fetched either since `no_controller_since`. Such a leader may have been replaced without knowing.
    ///
    /// `no_controller_since` is `None` if there is a controller.
    pub(crate) fn update_stranded(self, no_controller_since: Option<MonotonicTime>) {
        let mut state = self.core.state.lock();
        let Role::Leader(leader) = &mut state.role else { return };
        let successors = no_controller_since.map_or_default(|time| leader.followers_lost_since(time));
        if leader.successors != successors {
            leader.successors = successors;
            drop(state);
            self.core.changed.notify();
        }
    }

    /// Returns the replicas that may have replaced this one if it is a stranded leader, and otherwise none.
    pub(crate) fn successors(self) -> Vec<NodeId> {
        let Role::Leader(leader) = &self.core.state.lock().role else { return Vec::new() };
        leader.successors.clone()
    }

    /// Returns the latest partition epoch in which this leader has confirmed that the controller may remove replicas,
    /// either from those that it may elect, or at the end of a reassignment.
    pub(crate) fn removal_confirmed_in(self) -> Option<u32> {
        self.with_leader(|leader, _| Ok(leader.removal_confirmed_in())).ok().flatten()
    }

    pub(crate) fn take_isr_change(self) -> Option<IsrChange> {
        self.with_leader(|leader, _| Ok(leader.take_isr_change())).ok().flatten()
    }

    pub(crate) fn on_isr_outcome(self, change: &IsrChange, outcome: IsrOutcome) {
        let mut state = self.core.state.lock();
        if matches!(state.role, Role::Leader(_)) {
            state.log.replication.on_isr_outcome(change, outcome, self.core.executor.running_time());
            self.core.wake();
        }
    }

    /// Records a follower's position. After an error, the partition is not in the follower's fetch session.
    pub(crate) fn on_fetch(self, session: &Arc<SessionLink>, fetch: PartitionFetch) -> Result<()> {
        let mut state = self.core.state.lock();
        let now = self.core.executor.running_time();
        let result =
            state.leader(Some(fetch.leader_epoch)).and_then(|(leader, log)| leader.on_fetch(log, session, fetch, now));
        if result.is_err() {
            state.forget(session.follower);
        }
        self.core.poll(state, now);
        result
    }

    /// Waits until every in-sync replica has deleted the records below `offset`. Fails if this one stops leading.
    pub(crate) async fn until_deleted(self, offset: Offset) -> Result<()> {
        let check = || match self.with_leader(|leader, _| Ok(leader.low_watermark(offset))) {
            Ok(low_watermark) if low_watermark < offset => None,
            Ok(_) => Some(Ok(())),
            Err(error) => Some(Err(error)),
        };
        self.core.changed.until(check).await
    }

    /// Removes the partition from a follower's fetch session.
    pub(crate) fn forget(self, follower: NodeId) {
        self.core.state.lock().forget(follower);
    }

    /// Returns the response to the fetch of `follower`, if there is anything new to send. It has the records if they
    /// are in memory and the response has room for them.
    pub(crate) fn respond(self, follower: NodeId, limits: ResponseLimits) -> Result<Option<Response>> {
        self.with_leader(|leader, log| Ok(leader.respond(log, follower, limits, self.core.executor.running_time())))
    }

    /// Appends a client's batch as the leader, and offers it to the followers.
    pub(crate) fn append(self, batch: ValidatedBatch, expected: AppendPreconditions) -> Result<AppendInfo<'a>> {
        self.append_and_offer(|| self.core.partition.append_validated(batch, AppendOrigin::VerifiedClient, expected))
    }

    /// Calls `append`, and then *polls* the replica: updates its high watermark, and wakes the followers' fetches. If
    /// `append` has written a batch, it also returns the stored bytes, which are then cached.
    fn append_and_offer(
        self,
        append: impl FnOnce() -> Result<(AppendInfo<'a>, Option<Vec<u8>>)>,
    ) -> Result<AppendInfo<'a>> {
        // This thread polls the replica below, so the append need not wake the replica's task to do that.
        let suppressed = self.core.suppress_task_wakeups();
        let mut result = append();
        drop(suppressed);

        let mut state = self.core.state.lock();
        let now = self.core.executor.running_time();
        if let Ok((appended, stored)) = &mut result
            && let Some(stored) = stored.take()
        {
            self.cache_batch(&mut state, appended.ticket(), stored.into(), now);
        }
        let result = result.map(|(appended, _)| appended);
        mutants::inject!(CLUSTER_APPEND_WITHOUT_POLL, return result);
        self.core.poll(state, now);
        result
    }

    /// Keeps a batch that was just written in memory, if there is room.
    fn cache_batch(self, state: &mut ReplicaState, ticket: AppendTicket, batch: Bytes, now: MonotonicTime) {
        let Ok(header) = BatchHeader::parse(&batch) else { return };
        let Some(reservation) = self.core.cache_budget.reserve(batch.len()) else { return };
        // The append ran without the lock, so the role may have changed since. If the append is still waiting for its
        // commit, this replica has been the leader throughout, and the batch is still in the log.
        if let Role::Leader(leader) = &mut state.role
            && header.leader_epoch() == Some(leader.epoch())
            && self.core.partition.replication().poll_committed(ticket).is_none()
        {
            let batch = CachedBatch::new(&header, batch, reservation);
            leader.tail.push(batch, leader.high_watermark(), now);
        }
    }

    /// Returns the result of [`PartitionHandle::read_raw`](crate::partition::PartitionHandle::read_raw) if this replica
    /// leads, and has all of the records in memory.
    pub(crate) fn read_cached(
        self,
        offset: Offset,
        last_epoch: Option<LeaderEpoch>,
        options: ReadOptions,
    ) -> Option<RawFetch> {
        let state = self.core.state.lock();
        let Role::Leader(leader) = &state.role else { return None };
        // The read from the log reports any error.
        let mut fetched = self.core.partition.plan_raw_read(offset, last_epoch, options).ok()?;
        fetched.records = leader.tail.read(offset..fetched.next_offset, options.isolation_level, options.max_bytes)?;
        fetched.leader_epoch = Some(leader.epoch());
        Some(fetched)
    }

    /// Reads the records for a follower. The first batch may exceed `max_bytes`. Blocks on the disk.
    pub(crate) fn read_for(self, fetch: &PartitionFetch, max_bytes: usize) -> Result<RawFetch> {
        let offset = fetch.position.offset;
        let mut fetched = self.core.partition.read_local_raw(offset, None, fetch.read_options(max_bytes))?;
        // If the read has found only an offset gap, add an empty batch that moves the follower past the gap.
        fetched.fill_gap(offset..Offset::MAX);
        Ok(fetched)
    }

    /// Completes a response whose records have been read. `fetch` must still be the follower's latest.
    pub(crate) fn complete_response(
        self,
        follower: NodeId,
        fetch: &PartitionFetch,
        response: PartitionResponse,
    ) -> Result<PartitionResponse> {
        // Check the leader epoch again. If it has ended, the log may have been truncated and refilled before the read.
        let mut state = self.core.state.lock();
        let (leader, log) = state.leader(Some(fetch.leader_epoch))?;
        Ok(leader.complete_response(&log.partition, follower, response))
    }

    pub(super) fn append_events(
        self,
        batch: &mut BatchBuilder,
        expected: AppendPreconditions,
    ) -> Result<AppendInfo<'a>> {
        self.append_and_offer(|| {
            let appended = self.core.partition.seal_and_append(batch, AppendOrigin::Coordinator, expected)?;
            let stored = if appended.duplicate { None } else { Some(batch.sealed_bytes_mut().to_vec()) };
            Ok((appended, stored))
        })
    }

    pub(super) fn append_marker(
        self,
        marker: &EndTxnMarker,
        version: TransactionVersion,
        leader_epoch: Option<LeaderEpoch>,
    ) -> Result<AppendInfo<'a>> {
        self.append_and_offer(|| self.core.partition.append_marker_in_epoch(marker, version, leader_epoch))
    }

    pub(super) fn check_leader(self, expected: Option<LeaderEpoch>) -> Result<()> {
        // Callers rely on this check to reflect all metadata that the node has applied.
        let mut state = self.core.state.lock();
        if state.is_role_outdated() {
            return Err(Error::NotLeader { partition: self.core.partition.name().clone() });
        }
        state.leader(expected)?;
        Ok(())
    }

    pub(super) fn check_min_isr(self) -> Result<()> {
        self.with_leader(|leader, log| {
            leader.check_not_stranded(&log.partition)?;
            leader.check_min_isr(&log.partition)
        })
    }

    pub(super) fn check_offsets_available(self) -> Result<()> {
        self.with_leader(|leader, log| leader.check_offsets_available(&log.partition))
    }

    pub(super) fn poll_committed(self, ticket: AppendTicket) -> Option<Result<()>> {
        if let Some(result) = self.core.partition.replication().poll_committed(ticket) {
            return Some(result);
        }
        match self.with_leader(|leader, log| Ok(leader.commit_error(&log.partition))) {
            Ok(Some(error)) => Some(Err(error)),
            Ok(None) | Err(_) => None,
        }
    }

    pub(super) fn leadership_confirmed_at(self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.with_leader(|leader, _| Ok(leader.followed_by_all_at(now))).ok().flatten()
    }

    pub(super) fn earliest_follower_start(self) -> Option<(Offset, NodeId)> {
        let state = self.core.state.lock();
        let Role::Leader(leader) = &state.role else { return None };
        leader.earliest_follower_start()
    }

    pub(super) fn copied_offset(self) -> Option<Offset> {
        let state = self.core.state.lock();
        let Role::Leader(leader) = &state.role else { return None };
        let assignment = state.assignment.as_ref()?;
        let reassignment = assignment.reassignment.as_ref()?;
        let mut slowest = self.core.partition.log_end_offset();
        for &node in &reassignment.target {
            if let Some(fetch_offset) = leader.fetch_offset(node) {
                slowest = slowest.min(fetch_offset);
            }
        }
        Some(slowest.max(self.core.partition.log_state().local_log_start))
    }

    /// Runs `operation` under the lock. Fails unless the replica is a working leader, in any epoch.
    fn with_leader<T>(self, operation: impl FnOnce(&mut LeaderReplica, &mut ReplicatedLog) -> Result<T>) -> Result<T> {
        let mut state = self.core.state.lock();
        let (leader, log) = state.leader(None)?;
        operation(leader, log)
    }
}
