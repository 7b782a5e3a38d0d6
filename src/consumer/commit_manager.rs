//! Synchronous, asynchronous and automatic offset commits.
//!
//! A synchronous commit, or an automatic commit in a standalone log, waits for earlier commits, sends the changed
//! positions and blocks until they are durable. An asynchronous commit only sends the positions, and a later call on
//! the consumer invokes the commit's callback.
//!
//! A *commit* is split into one or more *requests*, each of which fits the coordinator's size limit. An asynchronous
//! commit is *pending* until its callback has run.
//!
//! Invariants:
//!
//! - A commit covers only processed records (see `processing`), and only a transaction commits its own input.
//! - A consumer's commits take effect in the order they were made.
//! - A new commit omits offsets that are in flight, and includes those whose commit failed.
//! - Offsets are committed only under the member id that their partitions were assigned to.
//! - All commits complete before partitions are revoked. Commits for lost partitions are never retried.
//!
//! A request with a stale member epoch is retried. The coordinator may already have accepted later requests, which the
//! retry would overwrite. All later requests are therefore resent as well, one at a time, and their callbacks are
//! delayed until the resent requests complete.
//!
//! In a cluster, concurrent requests can be reordered, so only one is in flight. Asynchronous commits that are queued
//! behind that request are merged into one. `Consumer::poll` must not block on a remote coordinator, so in a cluster
//! automatic commits are asynchronous too.

use std::collections::VecDeque;
use std::task::{Poll, ready};
use std::time::Duration;

use super::committed_offset::{CommittedOffset, ExplicitOffsets, PartitionOffsets};
use super::fetcher::Fetcher;
use super::group_session::{GroupSession, Wait};
use super::membership::MembershipManager;
use super::position::Position;
use super::processing::ProcessingTracker;
use super::subscription_state::{SubscriptionState, TopicPartitionState};
use crate::clock::MonotonicTime;
use crate::error::{Error, MembershipProblem, Result};
use crate::log::close_timer::{close_timed_out, list_partitions};
use crate::log::group::client::{PendingReply, RouteProperties};
use crate::log::group::state_machine::{MemberIdentity, OffsetAndMetadata, TransactionOffsets};
use crate::types::{TopicId, TopicPartition};
use crate::util::collections::SortedMap;

pub(super) type CommitCallback = Box<dyn FnOnce(Result<()>) + Send>;

/// Maximum encoded size of the offsets in one request: half the coordinator's limit.
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// Upper bound on the bytes in an offset commit record, excluding its strings.
const MAX_RECORD_OVERHEAD: usize = 64;

/// Maximum number of times a request is retried with a newer member epoch.
const MAX_STALE_EPOCH_RETRIES: u32 = 8;

/// Maximum number of asynchronous commits that are merged into one. Once this many are merged, the next `commit_async`
/// blocks until all pending commits have completed.
const MAX_MERGED_COMMITS: usize = 100_000;

/// Tracks the auto-commit timer and the commits in flight.
pub(super) struct CommitManager {
    /// `None` if auto-commit is disabled.
    auto_commit_interval: Option<Duration>,
    next_auto_commit: MonotonicTime,
    pending: VecDeque<AsyncCommit>,
    /// The error of a failed automatic commit that ran in the background. The next poll returns it.
    auto_commit_error: Option<Error>,
    revocation: Revocation,
    /// Set while a transaction is open. It has the offsets that were last passed to that transaction.
    transaction: Option<PartitionOffsets>,
}

/// The progress of the commits that must finish before partitions are revoked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Revocation {
    /// No revocation is waiting.
    Idle,
    /// Commits from before the revocation are still pending.
    AwaitingEarlierCommits,
    /// The final automatic commit has been started.
    AwaitingAutoCommit,
}

impl CommitManager {
    pub(super) fn new(auto_commit_interval: Option<Duration>, now: MonotonicTime) -> Self {
        let next_auto_commit = now.after(auto_commit_interval.unwrap_or_default());
        Self {
            auto_commit_interval,
            next_auto_commit,
            pending: VecDeque::new(),
            auto_commit_error: None,
            revocation: Revocation::Idle,
            transaction: None,
        }
    }

    pub(super) fn next_auto_commit(&self) -> Option<MonotonicTime> {
        if self.auto_commit_interval.is_some() { Some(self.next_auto_commit) } else { None }
    }

    /// Returns `true` if an automatic commit would store anything now.
    pub(super) fn has_offsets_to_commit(&self, assignment: &SubscriptionState) -> bool {
        !self.is_in_transaction() && assignment.any_uncommitted(|state| state.uncommitted_position().is_some())
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns `true` if another request of `commit` can be sent now without overtaking an earlier request.
    fn can_send(&self, fetcher: &Fetcher, commit: &InFlightCommit) -> bool {
        let pending_requests = self.pending.iter().flat_map(|pending| &pending.commit.requests);
        let mut earlier_requests = pending_requests.chain(&commit.requests);
        if route_properties(fetcher).keeps_order {
            // Requests arrive in order, so it is enough that the earlier ones have been sent.
            earlier_requests.all(CommitRequest::is_sent)
        } else {
            // In a cluster, concurrent requests can be reordered.
            earlier_requests.next().is_none()
        }
    }

    /// Cancels retries for `partitions`, because a new owner may have committed later offsets. `partitions` must be
    /// sorted.
    pub(super) fn cancel_retries(&mut self, partitions: &[TopicPartition]) {
        for request in self.pending.iter_mut().flat_map(|pending| &mut pending.commit.requests) {
            if request.contains_any(partitions) {
                request.is_cancelled = true;
            }
        }
    }

    /// Marks all pending requests for resending, so that they take effect after the one being retried.
    fn mark_for_resend(&mut self) {
        for pending in &mut self.pending {
            pending.commit.mark_for_resend();
        }
    }

    /// Gives the remaining requests a full timeout after an earlier one has succeeded. Only a call on the consumer
    /// sends them, and the application may have been idle since it made the commit.
    fn renew_deadlines(&mut self, fetcher: &Fetcher, commit: &mut InFlightCommit) {
        let deadline = fetcher.node().env().api_deadline();
        let next_commit = self.pending.front_mut().map(|pending| &mut pending.commit);
        for commit in std::iter::once(commit).chain(next_commit) {
            for request in &mut commit.requests {
                request.deadline = deadline;
            }
        }
    }

    /// Commits the changed positions and waits for the result.
    pub(super) fn commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        let deadline = fetcher.node().env().api_deadline();
        // Wait first, so that this commit includes the offsets of any earlier commits that fail.
        self.wait_for_pending(fetcher, session);
        fetcher.refresh_metadata()?;
        fetcher.resolve_start_positions();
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
        fetcher.refresh_metadata()?;
        let mut confirmed = Vec::new();
        for (partition, offset) in &offsets.offsets {
            let Some(tracker) = tracker_of(fetcher.assignment(), partition) else { continue };
            if let Some(unfinished) = tracker.first_unfinished().filter(|unfinished| *unfinished < offset.offset) {
                let reason = "no commit may pass it until it is marked as done";
                return Err(Error::UnfinishedRecord { partition: partition.clone(), offset: unfinished, reason });
            }
            confirmed.push((tracker.clone(), Position::new(offset.offset, offset.leader_epoch)));
        }
        self.send_commit_and_wait(fetcher, session, offsets, deadline)?;
        for (tracker, position) in confirmed {
            tracker.confirm_up_to(position);
        }
        Ok(())
    }

    /// Invokes the callbacks of completed commits, then starts a new one.
    pub(super) fn commit_async(&mut self, fetcher: &mut Fetcher, session: &GroupSession, callback: CommitCallback) {
        let is_full = self.pending.back().is_some_and(|last| last.callbacks.len() >= MAX_MERGED_COMMITS);
        let wait = if is_full { Wait::Block } else { Wait::Never };
        self.complete_pending(fetcher, session, wait);
        self.begin_commit(fetcher, session, callback);
    }

    /// Starts an asynchronous commit without checking whether the earlier commits have completed.
    pub(super) fn begin_commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession, callback: CommitCallback) {
        let mut pending = self.next_async_commit(fetcher, session);
        pending.callbacks.push(callback);
        self.pending.push_back(pending);
    }

    fn begin_auto_commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) {
        let pending = self.next_async_commit(fetcher, session);
        self.pending.push_back(AsyncCommit { is_automatic: true, ..pending });
        self.poll_pending(fetcher, session);
    }

    /// Starts a commit of the changed positions, which the caller must add to `pending`. In a cluster, if the last
    /// pending commit is still unsent, removes that commit and merges it into the result.
    fn next_async_commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> AsyncCommit {
        if let Err(error) = fetcher.refresh_metadata() {
            return AsyncCommit::new(InFlightCommit { requests: VecDeque::new(), result: Err(error) });
        }
        if !route_properties(fetcher).waits_for_peers {
            fetcher.resolve_start_positions();
        }
        let offsets = self.uncommitted_offsets(fetcher.assignment_mut());
        let deadline = fetcher.node().env().api_deadline();
        let Some(mut queued) = self.take_mergeable_commit(fetcher) else {
            return AsyncCommit::new(self.send_commit(fetcher, session, offsets, deadline));
        };
        let merged_offsets = queued.commit.merge(offsets);
        queued.commit = self.send_commit(fetcher, session, merged_offsets, deadline);
        queued
    }

    /// In a cluster, removes and returns the last pending commit if it is unsent and queued behind another commit.
    fn take_mergeable_commit(&mut self, fetcher: &Fetcher) -> Option<AsyncCommit> {
        let last = self.pending.back()?;
        let is_queued = self.pending.len() > 1 && last.commit.is_unsent();
        if is_queued && !route_properties(fetcher).keeps_order { self.pending.pop_back() } else { None }
    }

    /// Commits if auto-commit is enabled and its interval has elapsed.
    pub(super) fn maybe_auto_commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        let Some(interval) = self.auto_commit_interval else { return Ok(()) };
        let now = fetcher.now();
        if now >= self.next_auto_commit {
            self.next_auto_commit = now.after(interval);
            if !route_properties(fetcher).waits_for_peers {
                return self.commit(fetcher, session);
            }
            self.begin_auto_commit(fetcher, session);
        }
        self.take_auto_commit_error()
    }

    /// Returns the error of an automatic commit that failed in the background, and clears it.
    fn take_auto_commit_error(&mut self) -> Result<()> {
        match self.auto_commit_error.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Finishes the pending commits, then commits if auto-commit is enabled. In a cluster, returns `Pending` instead
    /// of blocking, and must be called again.
    pub(super) fn commit_for_revocation(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Poll<Result<()>> {
        if !route_properties(fetcher).waits_for_peers {
            self.wait_for_pending(fetcher, session);
            return Poll::Ready(self.auto_commit_now(fetcher, session));
        }
        if self.revocation != Revocation::AwaitingAutoCommit {
            self.revocation = Revocation::AwaitingEarlierCommits;
            if !self.has_pending() && self.auto_commit_interval.is_some() {
                self.revocation = Revocation::AwaitingAutoCommit;
                self.begin_auto_commit(fetcher, session);
            }
        }
        if self.has_pending() {
            return Poll::Pending;
        }
        self.end_revocation();
        Poll::Ready(self.take_auto_commit_error())
    }

    pub(super) const fn end_revocation(&mut self) {
        self.revocation = Revocation::Idle;
    }

    /// Returns `true` while a revocation waits for commits. The positions must not advance meanwhile.
    pub(super) fn is_revoking(&self) -> bool {
        self.revocation != Revocation::Idle
    }

    /// Commits if auto-commit is enabled, regardless of the interval.
    pub(super) fn auto_commit_now(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        if self.auto_commit_interval.is_none() {
            return Ok(());
        }
        self.commit(fetcher, session)
    }

    pub(super) const fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    pub(super) fn begin_transaction(&mut self) {
        self.transaction = Some(PartitionOffsets::new());
    }

    /// Returns the offsets that were last passed to the transaction, or `None` if no transaction is open.
    pub(super) const fn end_transaction(&mut self) -> Option<PartitionOffsets> {
        self.transaction.take()
    }

    /// Returns the changed fetch positions for the open transaction to commit.
    pub(super) fn transaction_offsets(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> TransactionOffsets {
        // Wait first, because a retried commit could overwrite the transaction's offsets.
        self.wait_for_pending(fetcher, session);
        // The refresh fails only if the log is closed, and then nothing can be committed anyway.
        let _ = fetcher.refresh_metadata();
        let indexes = fetcher.assignment_mut().uncommitted_indexes();
        let OffsetsWithTopicIds { offsets, topic_ids } =
            collect_offsets(fetcher.assignment(), indexes, TopicPartitionState::uncommitted_fetch_position);
        self.transaction = Some(offsets.clone());
        TransactionOffsets {
            group: session.group().to_owned(),
            member: session.identity_for_transaction(),
            // `member` is the current member id and epoch. If a rebalance makes that epoch stale, the transaction gets
            // the new epoch through the `owner` handle.
            owner: session.membership().map(MembershipManager::offsets_owner),
            membership_error: session.member_identity().err(),
            offsets,
            topic_ids,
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

    /// Invokes the callbacks of completed commits without blocking.
    pub(super) fn poll_pending(&mut self, fetcher: &mut Fetcher, session: &GroupSession) {
        self.complete_pending(fetcher, session, Wait::Never);
    }

    /// Waits for all asynchronous commits and invokes their callbacks.
    pub(super) fn wait_for_pending(&mut self, fetcher: &mut Fetcher, session: &GroupSession) {
        self.complete_pending(fetcher, session, Wait::Block);
    }

    /// Invokes the callbacks of completed commits, oldest first. Stops at the first one that is still outstanding.
    fn complete_pending(&mut self, fetcher: &mut Fetcher, session: &GroupSession, wait: Wait) {
        while let Some(mut pending) = self.pending.pop_front() {
            let Some(result) = self.poll_commit(fetcher, session, &mut pending.commit, wait) else {
                self.pending.push_front(pending);
                return;
            };
            for callback in pending.callbacks {
                callback(result.clone());
            }
            if pending.is_automatic
                && let Err(error) = result
            {
                self.auto_commit_error = Some(error);
            }
        }
    }

    fn send_commit_and_wait(
        &mut self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        offsets: OffsetsWithTopicIds,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let mut commit = self.send_commit(fetcher, session, offsets, deadline);
        self.poll_commit(fetcher, session, &mut commit, Wait::Block).unwrap_or(Ok(()))
    }

    /// Splits `offsets` into requests, and sends those that cannot overtake an earlier request. `poll_commit` sends the
    /// others later.
    fn send_commit(
        &self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        offsets: OffsetsWithTopicIds,
        deadline: MonotonicTime,
    ) -> InFlightCommit {
        let mut commit = InFlightCommit { requests: VecDeque::new(), result: Ok(()) };
        for mut request in split_into_requests(session.group(), offsets, deadline) {
            // Cache the offsets as committed now, so that later commits omit them while they are in flight.
            fetcher.assignment_mut().cache_committed(&request.contents.offsets);
            if !self.can_send(fetcher, &commit) {
                commit.requests.push_back(request);
                continue;
            }
            match request.send(fetcher, session) {
                Ok(()) => commit.requests.push_back(request),
                Err(error) => commit.fail_request(fetcher.assignment_mut(), &request, error),
            }
        }
        commit
    }

    /// Returns the commit's result, or `None` if a request is still outstanding.
    fn poll_commit(
        &mut self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        commit: &mut InFlightCommit,
        wait: Wait,
    ) -> Option<Result<()>> {
        while let Some(mut request) = commit.requests.pop_front() {
            let retries_before = request.retries_left;
            let result = request.poll(fetcher, session, wait);
            // If this request was retried, all later requests must be resent, so that they take effect after it.
            if request.retries_left < retries_before {
                commit.mark_for_resend();
                self.mark_for_resend();
            }
            match result {
                Poll::Ready(Ok(())) => self.renew_deadlines(fetcher, commit),
                Poll::Ready(Err(error)) => commit.fail_request(fetcher.assignment_mut(), &request, error),
                Poll::Pending => {
                    commit.requests.push_front(request);
                    return None;
                }
            }
        }
        Some(std::mem::replace(&mut commit.result, Ok(())))
    }
}

/// Offsets to commit, and the topic id of each in the same order.
#[derive(Default)]
struct OffsetsWithTopicIds {
    offsets: PartitionOffsets,
    topic_ids: Vec<TopicId>,
}

impl OffsetsWithTopicIds {
    fn push(&mut self, entry: OffsetEntry) {
        self.offsets.push((entry.partition, entry.offset));
        self.topic_ids.push(entry.topic_id);
    }

    fn into_entries(self) -> impl Iterator<Item = OffsetEntry> {
        let pairs = self.offsets.into_iter().zip(self.topic_ids);
        pairs.map(|((partition, offset), topic_id)| OffsetEntry { partition, offset, topic_id })
    }
}

/// The offset to commit for one partition.
struct OffsetEntry {
    partition: TopicPartition,
    offset: OffsetAndMetadata,
    topic_id: TopicId,
}

/// An asynchronous commit whose callbacks have not run yet.
struct AsyncCommit {
    commit: InFlightCommit,
    callbacks: Vec<CommitCallback>,
    /// Whether this includes an automatic commit, whose error is returned by a poll instead of a callback.
    is_automatic: bool,
}

impl AsyncCommit {
    fn new(commit: InFlightCommit) -> Self {
        Self { commit, callbacks: Vec::new(), is_automatic: false }
    }
}

/// The outstanding requests of one commit, and its first error.
struct InFlightCommit {
    requests: VecDeque<CommitRequest>,
    result: Result<()>,
}

impl InFlightCommit {
    fn is_unsent(&self) -> bool {
        self.result.is_ok() && self.requests.iter().all(|request| !request.is_sent() && !request.is_cancelled)
    }

    /// Returns the offsets of this commit, overwritten by `later`.
    fn merge(self, later: OffsetsWithTopicIds) -> OffsetsWithTopicIds {
        let mut latest = SortedMap::new();
        let mut record = |offsets: OffsetsWithTopicIds| {
            for entry in offsets.into_entries() {
                latest.insert(entry.partition, (entry.offset, entry.topic_id));
            }
        };
        for request in self.requests {
            record(request.contents);
        }
        record(later);
        let mut merged = OffsetsWithTopicIds::default();
        for (partition, (offset, topic_id)) in latest {
            merged.push(OffsetEntry { partition, offset, topic_id });
        }
        merged
    }

    fn mark_for_resend(&mut self) {
        for request in &mut self.requests {
            request.state = RequestState::Unsent;
        }
    }

    fn fail_request(&mut self, assignment: &mut SubscriptionState, request: &CommitRequest, error: Error) {
        // Clear the cached committed offsets, so that the next commit includes these partitions again.
        assignment.forget_committed(&request.contents.offsets);
        if self.result.is_ok() {
            self.result = Err(error);
        }
    }
}

/// A part of a commit that fits within the coordinator's size limit.
struct CommitRequest {
    contents: OffsetsWithTopicIds,
    state: RequestState,
    retries_left: u32,
    deadline: MonotonicTime,
    /// Set once any of the request's partitions is unassigned. A cancelled request is not resent.
    is_cancelled: bool,
}

enum RequestState {
    Unsent,
    /// `member` is `None` if partitions are assigned manually.
    Sent {
        member: Option<MemberIdentity>,
        reply: PendingReply<()>,
    },
    /// The coordinator has rejected this member epoch, so the request waits for a newer one.
    StaleEpoch(MemberIdentity),
}

impl CommitRequest {
    /// Creates a request without any offsets.
    fn new(deadline: MonotonicTime) -> Self {
        Self {
            contents: OffsetsWithTopicIds::default(),
            state: RequestState::Unsent,
            retries_left: MAX_STALE_EPOCH_RETRIES,
            deadline,
            is_cancelled: false,
        }
    }

    const fn is_sent(&self) -> bool {
        matches!(self.state, RequestState::Sent { .. })
    }

    /// Returns `true` if the request has an offset for any of `partitions`, which must be sorted.
    fn contains_any(&self, partitions: &[TopicPartition]) -> bool {
        self.contents.offsets.iter().any(|(partition, _)| partitions.binary_search(partition).is_ok())
    }

    fn send(&mut self, fetcher: &Fetcher, session: &GroupSession) -> Result<()> {
        let member = session.member_identity()?;
        let offsets = (self.contents.offsets.clone(), self.contents.topic_ids.as_slice());
        let groups = fetcher.node().groups();
        let reply = groups.begin_commit(session.group(), member.clone(), offsets, self.deadline, fetcher.signal())?;
        self.state = RequestState::Sent { member, reply };
        Ok(())
    }

    /// Returns the request's result. Retries if the member epoch was stale.
    fn poll(&mut self, fetcher: &Fetcher, session: &GroupSession, wait: Wait) -> Poll<Result<()>> {
        loop {
            if !self.is_sent() {
                ready!(self.poll_send(fetcher, session, wait))?;
            }
            let Some(result) = self.take_response(session, wait) else { return Poll::Pending };
            match result {
                Err(Error::StaleMemberEpoch { .. }) if self.retries_left > 0 => {
                    self.retries_left -= 1;
                    // The rejection may have arrived long ago, while the application was idle.
                    self.deadline = fetcher.node().env().api_deadline();
                }
                Err(Error::UnknownMemberId { member, .. }) => {
                    return Poll::Ready(Err(session.unknown_member_error(member)));
                }
                result => return Poll::Ready(result),
            }
        }
    }

    /// Takes the coordinator's response to a sent request. Returns `None` if it has not arrived yet.
    fn take_response(&mut self, session: &GroupSession, wait: Wait) -> Option<Result<()>> {
        let state = std::mem::replace(&mut self.state, RequestState::Unsent);
        let RequestState::Sent { member, reply } = state else { return None };
        let result = if wait == Wait::Block {
            self.wait_for_reply(reply, session)
        } else if let Some(result) = reply.try_take() {
            result
        } else {
            self.state = RequestState::Sent { member, reply };
            return None;
        };
        if let (Err(Error::StaleMemberEpoch { .. }), Some(member)) = (&result, member) {
            self.state = RequestState::StaleEpoch(member);
        }
        Some(result)
    }

    fn wait_for_reply(&self, reply: PendingReply<()>, session: &GroupSession) -> Result<()> {
        let Some(timer) = &session.close_timer else { return reply.wait() };
        timer.wait_for_reply(reply).unwrap_or_else(|| {
            let partitions = list_partitions(self.contents.offsets.iter().map(|(partition, _)| partition));
            Err(close_timed_out(&format!("commit the offsets of group {:?} for {partitions}", session.group())))
        })
    }

    /// Sends a queued or rejected request with the current member epoch. A request that was rejected for a stale epoch
    /// first waits, at most until its deadline, for the member to learn a newer epoch.
    fn poll_send(&mut self, fetcher: &Fetcher, session: &GroupSession, wait: Wait) -> Poll<Result<()>> {
        if self.is_cancelled {
            return Poll::Ready(Err(cancellation_error(session)));
        }
        let stale = if let RequestState::StaleEpoch(member) = &self.state { Some(member) } else { None };
        if wait == Wait::Block {
            if let Some(membership) = session.membership() {
                membership.wait_for_new_epoch(stale, self.deadline);
            }
        } else if stale.is_some() && fetcher.now() < self.deadline && session.member_identity()?.as_ref() == stale {
            return Poll::Pending;
        }
        Poll::Ready(self.send(fetcher, session))
    }
}

/// Returns the error for a request that cannot be sent, because one of its partitions is no longer assigned.
fn cancellation_error(session: &GroupSession) -> Error {
    let mut error = session.not_a_member_error();
    // `Removed` means that the session knows no specific cause.
    if let Error::UnknownMemberId { reason, .. } = &mut error
        && matches!(reason, MembershipProblem::Removed)
    {
        *reason = MembershipProblem::PartitionReassigned;
    }
    error
}

/// Describes how requests reach the coordinator. `keeps_order` (requests arrive in the order sent) is set only in a
/// standalone log. `waits_for_peers` (a reply can depend on other nodes) is set only in a cluster.
fn route_properties(fetcher: &Fetcher) -> RouteProperties {
    fetcher.node().groups().route_properties()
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
        offset.topic_id = offset.topic_id.or(polled_topic_id(fetcher.assignment(), &partition));
        offset.position().check_topic(&partition.topic, topic.id)?;
        resolved.push(OffsetEntry { partition, offset: offset.into(), topic_id: topic.id });
    }
    Ok(resolved)
}

/// Returns the topic from which polls have returned the records of `partition`, if they have returned any.
fn polled_topic_id(assignment: &SubscriptionState, partition: &TopicPartition) -> Option<TopicId> {
    let state = &assignment.states()[assignment.index_of(&partition.topic, partition.partition)?];
    if state.processing.is_some() { Some(state.topic_id()) } else { None }
}

fn tracker_of<'a>(assignment: &'a SubscriptionState, partition: &TopicPartition) -> Option<&'a ProcessingTracker> {
    let index = assignment.index_of(&partition.topic, partition.partition)?;
    assignment.states()[index].processing.as_ref()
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
                offset: CommittedOffset::from(position).into(),
                topic_id: state.topic_id(),
            });
        }
    }
    offsets
}

/// Splits a commit into requests that fit within `MAX_REQUEST_BYTES`.
fn split_into_requests(group: &str, offsets: OffsetsWithTopicIds, deadline: MonotonicTime) -> Vec<CommitRequest> {
    let mut requests: Vec<CommitRequest> = Vec::new();
    let mut remaining_bytes = 0;
    for entry in offsets.into_entries() {
        let size = group.len() + entry.partition.topic.len() + entry.offset.metadata.len() + MAX_RECORD_OVERHEAD;
        match requests.last_mut() {
            Some(request) if size <= remaining_bytes => request.contents.push(entry),
            _ => {
                let mut request = CommitRequest::new(deadline);
                request.contents.push(entry);
                requests.push(request);
                remaining_bytes = MAX_REQUEST_BYTES;
            }
        }
        remaining_bytes = remaining_bytes.saturating_sub(size);
    }
    requests
}
