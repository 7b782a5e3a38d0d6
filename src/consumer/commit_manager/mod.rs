//! Synchronous, asynchronous and automatic offset commits.
//!
//! The [`CommitManager`] decides what to commit, and its [`CommitQueue`] sends the commits in the background. A
//! synchronous commit waits for earlier commits, queues the changed positions and blocks until they are durable. An
//! asynchronous commit only queues the positions, and is *pending* until a later call on the consumer has reported its
//! result. `Consumer::poll` must not block on the coordinator, so its automatic commits are asynchronous too.
//!
//! A consumer that commits automatically, or that has concurrent handlers, makes a *final commit* before it releases
//! revoked partitions and when it closes.
//!
//! Invariants:
//!
//! - A commit covers only records that the application has processed. The records that were polled in a transaction are
//!   committed only by that transaction.
//! - A consumer's commits take effect in the order they were made.
//! - A new commit omits offsets that are in flight, and includes those whose commit failed.
//! - A member commits only partitions that it owns, and only under the member id that they were assigned to.
//! - A commit that has progress from before a reset fails. The consumer discards that progress, so that the next commit
//!   covers the other partitions. An automatic commit is repeated without it.
//! - A partition's commits complete before it is revoked. Commits for lost partitions are never retried.
//! - A commit that was made is sent without further calls on the consumer, and before the member leaves its group.

mod queue;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use self::queue::{CommitId, CommitQueue, FinishedCommit, OffsetEntry, OffsetsWithTopicIds, Owner};
use super::committed_offset::{CommittedOffset, ExplicitOffsets, PartitionOffsets};
use super::fetcher::{Fetcher, outage};
use super::group_session::GroupSession;
use super::membership::MembershipManager;
use super::position::Position;
use super::processing::{ProcessingTracker, QueueHandle};
use super::subscription_state::{SubscriptionState, TopicPartitionState};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::state_machine::{OffsetAndMetadata, PartitionSet, TransactionOffsets};
use crate::types::{TopicId, TopicPartition};

pub(super) type CommitCallback = Box<dyn FnOnce(Result<()>) + Send>;

/// Maximum number of pending commits. Once there are this many, the next `commit_with_callback` blocks until all of
/// them have finished.
const MAX_PENDING_COMMITS: usize = 100_000;

/// Tracks the auto-commit timer and the pending commits.
pub(super) struct CommitManager {
    /// `None` if auto-commit is disabled.
    auto_commit_interval: Option<Duration>,
    next_auto_commit: MonotonicTime,
    queue: Arc<CommitQueue>,
    /// Sorted by id.
    pending: VecDeque<PendingCommit>,
    /// The callbacks whose commits have finished, oldest first. If one panics, the others wait here for the next call.
    due_callbacks: VecDeque<(CommitCallback, Result<()>)>,
    /// The error of a failed automatic commit that ran in the background. The next poll returns it.
    auto_commit_error: Option<Error>,
    /// Set during `close_gracefully`, which promises that no record is repeated. Polls then return the error of an
    /// automatic commit even if an outage has caused it.
    is_stopping: bool,
    /// Set from the start of a revocation's final commit until that revocation ends, or the commit must be repeated.
    final_commit: Option<FinalCommit>,
    transaction: Option<OpenTransaction>,
}

/// What the consumer has passed to its open transaction.
#[derive(Default)]
struct OpenTransaction {
    latest_offsets: PartitionOffsets,
    /// Whether any offsets were passed. A partition that has been revoked since is no longer in `latest_offsets`.
    has_offsets: bool,
}

/// An asynchronous commit whose result has not been reported yet.
struct PendingCommit {
    id: CommitId,
    recipient: Recipient,
}

/// Who receives the result of an asynchronous commit.
enum Recipient {
    Callback(CommitCallback),
    /// The commit is automatic, so a poll returns its error.
    Poll,
}

/// The automatic commit that is made before partitions are revoked.
struct FinalCommit {
    /// The partitions that are being revoked.
    partitions: Vec<TopicPartition>,
    /// `None` if there was nothing to commit.
    id: Option<CommitId>,
}

/// The progress of a revocation's final commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FinalCommitStatus {
    /// It has not been started, or must be repeated.
    Due,
    /// It has been started, and its result has not been reported yet.
    InFlight,
    /// It has succeeded or failed for good, or none is needed.
    Done,
}

impl CommitManager {
    pub(super) fn new(fetcher: &Fetcher, group: &str, auto_commit_interval: Option<Duration>) -> Self {
        let next_auto_commit = fetcher.now().after(auto_commit_interval.unwrap_or_default());
        Self {
            auto_commit_interval,
            next_auto_commit,
            queue: CommitQueue::new(fetcher.node(), group, fetcher.signal()),
            pending: VecDeque::new(),
            due_callbacks: VecDeque::new(),
            auto_commit_error: None,
            is_stopping: false,
            final_commit: None,
            transaction: None,
        }
    }

    pub(super) const fn is_auto_commit_enabled(&self) -> bool {
        self.auto_commit_interval.is_some()
    }

    pub(super) fn next_auto_commit(&self) -> Option<MonotonicTime> {
        if self.is_auto_commit_enabled() { Some(self.next_auto_commit) } else { None }
    }

    /// Returns `true` if an automatic commit would store anything now.
    pub(super) fn has_offsets_to_commit(&self, assignment: &SubscriptionState) -> bool {
        !self.is_in_transaction() && assignment.any_uncommitted(|state| state.uncommitted_position().is_some())
    }

    /// Commits the changed positions and waits for the result.
    pub(super) fn commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        let deadline = fetcher.node().env().api_deadline();
        // Wait first, so that this commit includes the offsets of any earlier commits that fail.
        self.wait_for_pending(fetcher, session);
        fetcher.partitions.refresh_metadata()?;
        fetcher.partitions.resolve_start_positions();
        let offsets = self.uncommitted_offsets(fetcher.assignment_mut());
        self.send_commit_and_wait(fetcher, session, offsets, deadline)
    }

    pub(super) fn commit_offsets(
        &mut self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        offsets: ExplicitOffsets,
    ) -> Result<()> {
        let deadline = fetcher.node().env().api_deadline();
        self.wait_for_pending(fetcher, session);
        let offsets = resolve_topic_ids(fetcher, offsets, deadline)?;
        fetcher.partitions.refresh_metadata()?;
        check_ownership(fetcher.assignment(), session, &offsets)?;
        check_not_reset(fetcher.assignment(), session, &offsets)?;
        let to_confirm = positions_to_confirm(fetcher.assignment(), &offsets)?;
        self.send_commit_and_wait(fetcher, session, offsets, deadline)?;
        for (tracker, position) in to_confirm {
            tracker.confirm_up_to(position);
        }
        Ok(())
    }

    /// Invokes the callbacks of completed commits, then starts a new one.
    pub(super) fn commit_with_callback(
        &mut self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        callback: CommitCallback,
    ) {
        if self.pending.len() >= MAX_PENDING_COMMITS {
            self.wait_for_pending(fetcher, session);
        } else {
            self.poll_pending(fetcher);
        }
        let id = match fetcher.partitions.refresh_metadata() {
            Ok(()) => {
                let offsets = self.uncommitted_offsets(fetcher.assignment_mut());
                let deadline = fetcher.node().env().api_deadline();
                self.send_commit(fetcher, session, offsets, deadline)
            }
            Err(error) => self.queue.push_failed(OffsetsWithTopicIds::default(), error),
        };
        self.pending.push_back(PendingCommit { id, recipient: Recipient::Callback(callback) });
    }

    /// Starts an automatic commit, unless there is nothing to commit. The poll has already refreshed the metadata.
    fn begin_auto_commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Option<CommitId> {
        let offsets = self.uncommitted_offsets(fetcher.assignment_mut());
        if offsets.is_empty() {
            return None;
        }
        let deadline = fetcher.node().env().api_deadline();
        let id = self.send_commit(fetcher, session, offsets, deadline);
        self.pending.push_back(PendingCommit { id, recipient: Recipient::Poll });
        Some(id)
    }

    /// Commits if auto-commit is enabled and its interval has elapsed.
    pub(super) fn maybe_auto_commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        let Some(interval) = self.auto_commit_interval else { return Ok(()) };
        let now = fetcher.now();
        if now >= self.next_auto_commit {
            self.next_auto_commit = now.after(interval);
            self.begin_auto_commit(fetcher, session);
            self.poll_pending(fetcher);
        }
        self.take_auto_commit_error()
    }

    /// Starts a commit if auto-commit is enabled, without waiting for its interval.
    pub(super) fn auto_commit_now(&mut self, fetcher: &mut Fetcher, session: &GroupSession) {
        if self.is_auto_commit_enabled() {
            self.begin_auto_commit(fetcher, session);
        }
    }

    /// Returns the error of an automatic commit that failed in the background, and clears it.
    fn take_auto_commit_error(&mut self) -> Result<()> {
        match self.auto_commit_error.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Finishes the commits that contain any of the sorted `partitions`, and then makes their final commit if they need
    /// one. The positions of `partitions` must not advance meanwhile.
    ///
    /// In a cluster, returns `Pending` instead of blocking, and must be called again. A call with other partitions
    /// starts a new revocation.
    pub(super) fn commit_for_revocation(
        &mut self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        partitions: &[TopicPartition],
    ) -> Poll<Result<()>> {
        // Forget a final commit that was made for other partitions. For example, a seek can give a partition new
        // records to finish. It then drops out of `partitions`, and needs another final commit when it returns.
        self.final_commit.take_if(|commit| commit.partitions != partitions);
        if partitions.is_empty() {
            return Poll::Ready(Ok(()));
        }
        // Wait first, so that the final commit includes the offsets of any earlier commits that fail.
        ready!(self.poll_commits_of(fetcher, partitions));
        if self.final_commit_status(fetcher) == FinalCommitStatus::Due {
            let id = self.begin_auto_commit(fetcher, session);
            self.final_commit = Some(FinalCommit { partitions: partitions.to_vec(), id });
            ready!(self.poll_commits_of(fetcher, partitions));
        }
        match self.final_commit_status(fetcher) {
            // Due: the commit above has failed because of a deleted topic or a reset, so the next call repeats it.
            // In flight: the commit may have only offsets of other partitions, which `poll_commits_of` does not await.
            FinalCommitStatus::Due | FinalCommitStatus::InFlight => Poll::Pending,
            FinalCommitStatus::Done => {
                self.end_revocation();
                Poll::Ready(self.take_auto_commit_error())
            }
        }
    }

    /// Returns `true` if the consumer commits by itself before it gives up partitions. Concurrent handlers can finish
    /// at any time, so the application's own last commit cannot cover their work.
    fn needs_final_commit(&self, fetcher: &Fetcher) -> bool {
        // Only the partitions of concurrent handlers have queues.
        self.is_auto_commit_enabled() || fetcher.assignment().has_queues()
    }

    fn final_commit_status(&self, fetcher: &Fetcher) -> FinalCommitStatus {
        match self.final_commit {
            None if self.needs_final_commit(fetcher) => FinalCommitStatus::Due,
            Some(FinalCommit { id: Some(id), .. }) if self.is_pending(id) => FinalCommitStatus::InFlight,
            _ => FinalCommitStatus::Done,
        }
    }

    fn is_pending(&self, id: CommitId) -> bool {
        // Results are reported in the order of the ids.
        self.pending.front().is_some_and(|oldest| oldest.id <= id)
    }

    /// Reports the results of the finished commits. Returns `Pending` if a commit of any of `partitions` is unfinished.
    /// A standalone log first finishes all commits on this thread.
    fn poll_commits_of(&mut self, fetcher: &mut Fetcher, partitions: &[TopicPartition]) -> Poll<()> {
        self.queue.drive();
        // Check before taking the results. Otherwise, a commit could fail in between without being noticed.
        let is_committing = self.queue.is_committing_any(partitions);
        self.poll_pending(fetcher);
        if is_committing { Poll::Pending } else { Poll::Ready(()) }
    }

    pub(super) fn end_revocation(&mut self) {
        self.final_commit = None;
    }

    pub(super) const fn begin_stop(&mut self) {
        self.is_stopping = true;
    }

    /// Makes the final commit of a consumer that closes, if it needs one.
    pub(super) fn commit_for_close(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        if !self.needs_final_commit(fetcher) {
            return Ok(());
        }
        self.commit_current_progress(fetcher, session)
    }

    /// Like [`Self::commit`], but leaves out the partitions whose offsets turn out to have been reset.
    pub(super) fn commit_current_progress(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        match self.commit(fetcher, session) {
            Err(Error::OffsetsReset { .. }) => self.commit(fetcher, session),
            result => result,
        }
    }

    pub(super) const fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    pub(super) fn begin_transaction(&mut self) {
        self.transaction = Some(OpenTransaction::default());
    }

    /// Returns the offsets that were last passed to the transaction, or `None` if no transaction is open.
    pub(super) fn end_transaction(&mut self) -> Option<PartitionOffsets> {
        self.transaction.take().map(|transaction| transaction.latest_offsets)
    }

    /// Returns the changed fetch positions for the open transaction to commit.
    pub(super) fn transaction_offsets(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> TransactionOffsets {
        // Wait first, because a retried commit could overwrite the transaction's offsets.
        self.wait_for_pending(fetcher, session);
        // The refresh fails only if the log is closed, and then nothing can be committed anyway.
        let _ = fetcher.partitions.refresh_metadata();
        let indexes = fetcher.assignment_mut().uncommitted_indexes();
        let OffsetsWithTopicIds { offsets, topic_ids } =
            collect_offsets(fetcher.assignment(), indexes, TopicPartitionState::uncommitted_fetch_position);
        let has_earlier_offsets = self.transaction.as_ref().is_some_and(|transaction| transaction.has_offsets);
        let has_offsets = has_earlier_offsets || !offsets.is_empty();
        self.transaction = Some(OpenTransaction { latest_offsets: offsets.clone(), has_offsets });
        TransactionOffsets {
            group: session.group().to_owned(),
            member: session.identity_for_transaction(),
            // `member` is the current member id and epoch. If a rebalance makes that epoch stale, the transaction gets
            // the new epoch through the `owner` handle.
            owner: session.membership().map(MembershipManager::offsets_owner),
            membership_error: session.member_identity().err(),
            offsets,
            topic_ids,
            has_earlier_offsets,
        }
    }

    /// Returns the processed positions that differ from the committed offsets, unless a transaction will commit them.
    fn uncommitted_offsets(&self, assignment: &mut SubscriptionState) -> OffsetsWithTopicIds {
        if self.is_in_transaction() {
            return OffsetsWithTopicIds::default();
        }
        let indexes = assignment.uncommitted_indexes();
        collect_offsets(assignment, indexes, TopicPartitionState::uncommitted_position)
    }

    /// Reports the results of the commits that have finished, oldest first, without blocking.
    pub(super) fn poll_pending(&mut self, fetcher: &mut Fetcher) {
        self.collect_results(fetcher);
        while let Some((callback, result)) = self.due_callbacks.pop_front() {
            callback(result);
        }
    }

    /// Records the results of the commits that have finished, without calling the application.
    fn collect_results(&mut self, fetcher: &mut Fetcher) {
        if self.pending.is_empty() {
            return;
        }
        self.queue.advance();
        while let Some(FinishedCommit { id, result, .. }) = self.take_finished(fetcher) {
            // Merged commits share one id, so one result can belong to several pending commits.
            let merged_count = self.pending.partition_point(|pending| pending.id <= id);
            for pending in self.pending.drain(..merged_count) {
                match (pending.recipient, &result) {
                    (Recipient::Callback(callback), _) => self.due_callbacks.push_back((callback, result.clone())),
                    // The next commit leaves out the deleted or reset partitions, and covers the others. If a
                    // revocation has started its final commit, forgetting that commit makes it due again.
                    (Recipient::Poll, Err(Error::UnknownTopic { .. } | Error::OffsetsReset { .. })) => {
                        self.final_commit = None;
                    }
                    (Recipient::Poll, Err(error)) if self.is_stopping => self.auto_commit_error = Some(error.clone()),
                    (Recipient::Poll, Err(error)) => {
                        // The error of an outage is only reported in the background. Any other is kept for the poll.
                        if let Err(error) = outage::wait_out_commit(fetcher.node().env(), error) {
                            self.auto_commit_error = Some(error);
                        }
                    }
                    (Recipient::Poll, Ok(())) => {}
                }
            }
        }
    }

    /// Waits for all asynchronous commits and reports their results.
    pub(super) fn wait_for_pending(&mut self, fetcher: &mut Fetcher, session: &GroupSession) {
        if !self.pending.is_empty() {
            self.queue.wait(session.close_timer.as_deref());
        }
        self.poll_pending(fetcher);
    }

    fn take_finished(&self, fetcher: &mut Fetcher) -> Option<FinishedCommit> {
        let finished = self.queue.take_finished()?;
        // Clear the cached committed offsets, so that the next commit includes these partitions again.
        fetcher.assignment_mut().forget_committed(&finished.failed_offsets);
        if let Err(error) = &finished.result {
            restart_reset_partitions(fetcher, error);
        }
        Some(finished)
    }

    /// Commits `offsets` and returns the result. No other commit may be pending.
    fn send_commit_and_wait(
        &self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        offsets: OffsetsWithTopicIds,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let id = self.send_commit(fetcher, session, offsets, deadline);
        self.queue.wait(session.close_timer.as_deref());
        // An earlier result is left over if a synchronous commit has panicked.
        while let Some(finished) = self.take_finished(fetcher) {
            if finished.id == id {
                return finished.result;
            }
        }
        Err(Error::Internal { reason: "an offset commit has no result" })
    }

    /// Adds `offsets` to the queue.
    fn send_commit(
        &self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        offsets: OffsetsWithTopicIds,
        deadline: MonotonicTime,
    ) -> CommitId {
        // Cache the offsets as committed now, so that later commits omit them while they are in flight.
        fetcher.assignment_mut().cache_committed(&offsets.offsets);
        match current_owner(session) {
            Ok(owner) => self.queue.push(offsets, owner, deadline),
            // An empty commit sends nothing, so it needs no membership.
            Err(_) if offsets.is_empty() => self.queue.push(offsets, None, deadline),
            Err(error) => self.queue.push_failed(offsets, error),
        }
    }
}

impl Drop for CommitManager {
    fn drop(&mut self) {
        self.queue.detach();
    }
}

/// If `error` has rejected a commit because of a reset, makes its partitions continue at their new offsets.
pub(super) fn restart_reset_partitions(fetcher: &mut Fetcher, error: &Error) {
    let Error::OffsetsReset { partitions, .. } = error else { return };
    let assignment = fetcher.assignment();
    let indexes = partitions.iter().filter_map(|name| assignment.index_of(&name.topic, name.partition));
    let partitions: PartitionSet = indexes.map(|index| assignment.states()[index].partition_id()).collect();
    fetcher.assignment_mut().restart_after_reset(&partitions);
    if let Some(membership) = fetcher.membership() {
        membership.revoke_after_reset(&partitions);
        // The current poll must not read them before they are revoked, because no commit could store that progress.
        fetcher.assignment_mut().add_leaving(&partitions);
    }
}

/// Fails if any of the application's own `offsets` is from before a reset that the consumer already knows.
fn check_not_reset(
    assignment: &SubscriptionState,
    session: &GroupSession,
    offsets: &OffsetsWithTopicIds,
) -> Result<()> {
    let mut partitions = Vec::new();
    for (partition, commit) in &offsets.offsets {
        let index = assignment.index_of(&partition.topic, partition.partition);
        if index.is_some_and(|index| assignment.predates_reset(index, commit.offset)) {
            partitions.push(partition.clone());
        }
    }
    if partitions.is_empty() {
        Ok(())
    } else {
        Err(Error::OffsetsReset { group: session.group().to_owned(), partitions })
    }
}

/// Returns the member that owns the assigned partitions, or `None` if they are assigned manually.
fn current_owner(session: &GroupSession) -> Result<Option<Owner>> {
    let identity = session.member_identity()?;
    let (Some(identity), Some(membership)) = (identity, session.membership()) else { return Ok(None) };
    Ok(Some(Owner { membership: Arc::clone(membership), member_id: identity.member_id }))
}

/// Fails if a member does not own the partition of each of `offsets`. The coordinator checks only the member's id and
/// epoch, as in Kafka, so it would let the member overwrite the progress of the partition's owner.
fn check_ownership(
    assignment: &SubscriptionState,
    session: &GroupSession,
    offsets: &OffsetsWithTopicIds,
) -> Result<()> {
    // The coordinator accepts a commit of manually assigned partitions only while the group has no members.
    if session.is_manual() {
        return Ok(());
    }
    for ((partition, _), topic_id) in offsets.offsets.iter().zip(&offsets.topic_ids) {
        let index = assignment.index_of(&partition.topic, partition.partition);
        let is_owned = index.is_some_and(|index| assignment.states()[index].topic_id() == *topic_id);
        if !is_owned {
            // If the consumer is not a member, that is the more useful error.
            session.member_identity()?;
            let TopicPartition { topic, partition } = partition.clone();
            return Err(Error::NotAssigned { topic, partition: Some(partition) });
        }
    }
    Ok(())
}

/// Returns the positions up to which the records count as processed once the explicit `offsets` are committed, each
/// with the tracker that must be told. If ordinary polls have returned records 10 to 19, committing offset 15 shows
/// that records 10 to 14 are processed.
///
/// A concurrent handler's record counts as processed only when it is marked as done. This therefore fails if an offset
/// is past such a record that is unfinished.
fn positions_to_confirm(
    assignment: &SubscriptionState,
    offsets: &OffsetsWithTopicIds,
) -> Result<Vec<(ProcessingTracker, Position)>> {
    let mut positions = Vec::new();
    for (partition, offset) in &offsets.offsets {
        let Some(index) = assignment.index_of(&partition.topic, partition.partition) else { continue };
        let state = &assignment.states()[index];
        if let Some(unfinished) = state.queue.as_ref().and_then(QueueHandle::first_offset)
            && unfinished < offset.offset
        {
            let reason = "no commit may pass it until it is marked as done";
            return Err(Error::UnfinishedRecord { partition: partition.clone(), offset: unfinished, reason });
        }
        if let Some(tracker) = &state.processing {
            positions.push((tracker.clone(), Position::new(offset.offset, offset.leader_epoch)));
        }
    }
    Ok(positions)
}

/// Adds the topic id to each of `offsets`. Fails if a partition does not exist, or an offset belongs to an earlier
/// topic with the same name.
fn resolve_topic_ids(
    fetcher: &Fetcher,
    offsets: ExplicitOffsets,
    deadline: MonotonicTime,
) -> Result<OffsetsWithTopicIds> {
    let mut resolved = OffsetsWithTopicIds::default();
    for (partition, mut offset) in offsets {
        let topic = fetcher.node().find_topic(&partition.topic, Some(partition.partition), deadline)?;
        // A plain offset belongs to the topic that the consumer has read, which may have been recreated since.
        offset.topic_id = offset.topic_id.or(polled_topic_id(fetcher.assignment(), &partition));
        offset.position().check_topic(&partition.topic, topic.id)?;
        let index = fetcher.assignment().index_of(&partition.topic, partition.partition);
        let known_reset = index.and_then(|index| fetcher.assignment().states()[index].known_reset);
        let offset = OffsetAndMetadata { known_reset, ..offset.into() };
        resolved.push(OffsetEntry { partition, offset, topic_id: topic.id });
    }
    Ok(resolved)
}

/// Returns the topic from which polls have returned the records of `partition`, if they have returned any.
fn polled_topic_id(assignment: &SubscriptionState, partition: &TopicPartition) -> Option<TopicId> {
    let state = &assignment.states()[assignment.index_of(&partition.topic, partition.partition)?];
    let was_polled = state.processing.is_some() || state.returned_end().is_some();
    if was_polled { Some(state.topic_id()) } else { None }
}

/// Returns the offsets to commit for those of the given partitions for which `position_of` returns a position.
fn collect_offsets(
    assignment: &SubscriptionState,
    indexes: impl IntoIterator<Item = usize>,
    position_of: fn(&TopicPartitionState) -> Option<Position>,
) -> OffsetsWithTopicIds {
    let mut offsets = OffsetsWithTopicIds::default();
    for index in indexes {
        let state = &assignment.states()[index];
        if let Some(position) = position_of(state) {
            offsets.push(OffsetEntry {
                partition: state.topic_partition(),
                offset: OffsetAndMetadata { known_reset: state.known_reset, ..CommittedOffset::from(position).into() },
                topic_id: state.topic_id(),
            });
        }
    }
    offsets
}
