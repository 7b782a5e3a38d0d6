//! Synchronous, asynchronous and automatic offset commits.
//!
//! A synchronous or automatic commit waits for earlier commits, sends the changed positions and blocks until they are
//! durable. An asynchronous commit only sends the positions, and a later call on the consumer invokes the commit's
//! callback.
//!
//! Invariants:
//!
//! - A consumer's commits take effect in the order they were made.
//! - A new commit omits offsets that are in flight, and includes those whose commit failed.
//! - Offsets are committed only under the member id that their partitions were assigned to.
//! - All commits complete before partitions are revoked. Commits for lost partitions are never retried.
//!
//! A request with a stale member epoch is retried. The coordinator may already have accepted later requests, which the
//! retry would overwrite. All later requests are therefore resent as well, one at a time, and their callbacks are
//! delayed until the resent requests complete.

use std::collections::VecDeque;
use std::time::Duration;

use super::committed_offset::{CommittedOffset, PartitionOffsets};
use super::fetcher::Fetcher;
use super::group_session::GroupSession;
use super::subscription_state::{SubscriptionState, TopicPartitionState};
use super::txn_offset_tracker::TxnOffsetTracker;
use crate::clock::MonotonicTime;
use crate::error::{Error, MembershipProblem, Result};
use crate::group::{MemberIdentity, OffsetAndMetadata, TransactionOffsets};
use crate::node::PendingOffsetCommit;
use crate::types::{TopicId, TopicPartition};

/// Offsets to commit, and the topic id of each in the same order.
type OffsetsWithTopicIds = (PartitionOffsets, Vec<TopicId>);

pub(super) type CommitCallback = Box<dyn FnOnce(Result<()>) + Send>;

/// Maximum encoded size of the offsets in one request: half the coordinator's limit.
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// Upper bound on the bytes in an offset commit record, excluding its strings.
const MAX_RECORD_OVERHEAD: usize = 64;

/// Maximum number of times a request is retried with a newer member epoch.
const MAX_STALE_EPOCH_RETRIES: u32 = 8;

/// Tracks the auto-commit timer and the commits in flight.
pub(super) struct CommitManager {
    /// `None` if auto-commit is disabled.
    auto_commit_interval: Option<Duration>,
    next_auto_commit: MonotonicTime,
    pending: VecDeque<AsyncCommit>,
    pub(super) txn_offsets: TxnOffsetTracker,
}

impl CommitManager {
    pub(super) fn new(auto_commit_interval: Option<Duration>, now: MonotonicTime) -> Self {
        let next_auto_commit = now.after(auto_commit_interval.unwrap_or_default());
        Self {
            auto_commit_interval,
            next_auto_commit,
            pending: VecDeque::new(),
            txn_offsets: TxnOffsetTracker::default(),
        }
    }

    pub(super) fn next_auto_commit(&self) -> Option<MonotonicTime> {
        self.auto_commit_interval.map(|_| self.next_auto_commit)
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    fn has_unsent_requests(&self) -> bool {
        let mut requests = self.pending.iter().flat_map(|pending| &pending.commit.requests);
        requests.any(|request| request.response.is_none())
    }

    /// Cancels retries for `partitions`, because a new owner may have committed later offsets. `partitions` must be
    /// sorted.
    pub(super) fn cancel_retries(&mut self, partitions: &[TopicPartition]) {
        for request in self.pending.iter_mut().flat_map(|pending| &mut pending.commit.requests) {
            request.is_cancelled |=
                request.offsets.iter().any(|(partition, _)| partitions.binary_search(partition).is_ok());
        }
    }

    /// Marks all pending requests for resending, so that they take effect after the one being retried.
    fn mark_for_resend(&mut self) {
        self.pending.iter_mut().for_each(|pending| pending.commit.mark_for_resend());
    }

    /// Commits the changed fetch positions and waits for the result.
    pub(super) fn commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        // Wait first, so that this commit includes the offsets of any earlier commits that fail.
        self.wait_for_pending(fetcher, session);
        fetcher.refresh_metadata()?;
        let offsets = self.uncommitted_offsets(fetcher.assignment_mut());
        self.send_commit_and_wait(fetcher, session, offsets)?;
        self.txn_offsets.clear_revoked();
        Ok(())
    }

    pub(super) fn commit_offsets(
        &mut self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        offsets: PartitionOffsets,
    ) -> Result<()> {
        self.wait_for_pending(fetcher, session);
        self.txn_offsets.apply_outcome(fetcher.assignment_mut());
        fetcher.refresh_metadata()?;
        let topics = fetcher.node().local_topics().snapshot();
        let topic_id_of = |(partition, _): &(TopicPartition, OffsetAndMetadata)| {
            let topic =
                topics.get(&*partition.topic).ok_or_else(|| Error::UnknownTopic { name: partition.topic.clone() })?;
            topic.partition(partition.partition).map(|_| topic.id)
        };
        let topic_ids = offsets.iter().map(topic_id_of).collect::<Result<_>>()?;
        self.send_commit_and_wait(fetcher, session, (offsets, topic_ids))
    }

    /// Invokes the callbacks of completed commits, then starts a new one.
    pub(super) fn commit_async(&mut self, fetcher: &mut Fetcher, session: &GroupSession, callback: CommitCallback) {
        self.poll_pending(fetcher, session);
        self.begin_commit(fetcher, session, callback);
    }

    /// Starts an asynchronous commit without polling the earlier ones.
    pub(super) fn begin_commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession, callback: CommitCallback) {
        let commit = match fetcher.refresh_metadata() {
            Ok(()) => {
                let offsets = self.uncommitted_offsets(fetcher.assignment_mut());
                self.send_commit(fetcher, session, offsets)
            }
            Err(error) => InFlightCommit { requests: VecDeque::new(), result: Err(error) },
        };
        self.pending.push_back(AsyncCommit { commit, callback });
    }

    /// Commits if auto-commit is enabled and its interval has elapsed.
    pub(super) fn maybe_auto_commit(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        let Some(interval) = self.auto_commit_interval else { return Ok(()) };
        let now = fetcher.now();
        if now < self.next_auto_commit {
            return Ok(());
        }
        self.next_auto_commit = now.after(interval);
        self.commit(fetcher, session)
    }

    /// Commits if auto-commit is enabled, regardless of the interval.
    pub(super) fn auto_commit_now(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> Result<()> {
        if self.auto_commit_interval.is_some() { self.commit(fetcher, session) } else { Ok(()) }
    }

    /// Returns the changed fetch positions for a transaction to commit, and tracks their outcome.
    pub(super) fn transaction_offsets(&mut self, fetcher: &mut Fetcher, session: &GroupSession) -> TransactionOffsets {
        // Wait first, because a retried commit could overwrite the transaction's offsets. The refresh fails only if the
        // log is closed, and then nothing can be committed anyway.
        self.wait_for_pending(fetcher, session);
        drop(fetcher.refresh_metadata());
        let member = session.identity_for_transaction();
        let (offsets, topic_ids) = self.uncommitted_offsets(fetcher.assignment_mut());
        TransactionOffsets {
            group: session.group().to_owned(),
            member,
            membership_error: session.member_identity().err(),
            status: self.txn_offsets.track(offsets.clone()),
            offsets,
            topic_ids,
            auto_commit: self.auto_commit_interval.is_some(),
            revoked_before_commit: self.txn_offsets.revoked_before_commit().cloned(),
        }
    }

    /// Returns the positions that differ from the committed offsets, with their topic ids.
    fn uncommitted_offsets(&mut self, assignment: &mut SubscriptionState) -> OffsetsWithTopicIds {
        self.txn_offsets.apply_outcome(assignment);
        let states = assignment.states().iter();
        let to_entry = |state: &TopicPartitionState| {
            let position = CommittedOffset::from(state.uncommitted_position()?).into();
            Some(((state.topic_partition(), position), state.topic_id()))
        };
        states.filter_map(to_entry).unzip()
    }

    /// Invokes the callbacks of completed commits without blocking.
    pub(super) fn poll_pending(&mut self, fetcher: &mut Fetcher, session: &GroupSession) {
        self.complete_pending(fetcher, session, false);
    }

    /// Waits for all asynchronous commits and invokes their callbacks.
    pub(super) fn wait_for_pending(&mut self, fetcher: &mut Fetcher, session: &GroupSession) {
        self.complete_pending(fetcher, session, true);
    }

    fn complete_pending(&mut self, fetcher: &mut Fetcher, session: &GroupSession, blocking: bool) {
        while let Some(mut pending) = self.pending.pop_front() {
            match self.poll_commit(fetcher, session, &mut pending.commit, blocking) {
                Some(result) => (pending.callback)(result),
                None => return self.pending.push_front(pending),
            }
        }
    }

    fn send_commit_and_wait(
        &mut self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        offsets: OffsetsWithTopicIds,
    ) -> Result<()> {
        let mut commit = self.send_commit(fetcher, session, offsets);
        self.poll_commit(fetcher, session, &mut commit, true).unwrap_or(Ok(()))
    }

    fn send_commit(
        &self,
        fetcher: &mut Fetcher,
        session: &GroupSession,
        offsets: OffsetsWithTopicIds,
    ) -> InFlightCommit {
        let mut commit = InFlightCommit { requests: VecDeque::new(), result: Ok(()) };
        for mut request in split_into_requests(session.group(), offsets) {
            fetcher.assignment_mut().update_committed(&request.offsets, true);
            let result = if self.has_unsent_requests() { Ok(()) } else { request.send(fetcher, session) };
            match result {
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
        blocking: bool,
    ) -> Option<Result<()>> {
        while let Some(mut request) = commit.requests.pop_front() {
            let retries_before = request.retries_left;
            let result = request.poll(fetcher, session, blocking);
            if request.retries_left < retries_before {
                commit.mark_for_resend();
                self.mark_for_resend();
            }
            match result {
                Some(Ok(())) => {}
                Some(Err(error)) => commit.fail_request(fetcher.assignment_mut(), &request, error),
                None => {
                    commit.requests.push_front(request);
                    return None;
                }
            }
        }
        Some(std::mem::replace(&mut commit.result, Ok(())))
    }
}

/// An asynchronous commit whose callback has not run yet.
struct AsyncCommit {
    commit: InFlightCommit,
    callback: CommitCallback,
}

/// The outstanding requests of one commit, and its first error.
struct InFlightCommit {
    requests: VecDeque<CommitRequest>,
    result: Result<()>,
}

impl InFlightCommit {
    fn mark_for_resend(&mut self) {
        for request in &mut self.requests {
            (request.response, request.member) = (None, None);
        }
    }

    fn fail_request(&mut self, assignment: &mut SubscriptionState, request: &CommitRequest, error: Error) {
        assignment.update_committed(&request.offsets, false);
        if self.result.is_ok() {
            self.result = Err(error);
        }
    }
}

/// A part of a commit that fits within the coordinator's size limit.
struct CommitRequest {
    offsets: PartitionOffsets,
    topic_ids: Vec<TopicId>,
    member: Option<MemberIdentity>,
    /// `None` while the request is waiting to be sent or resent.
    response: Option<PendingOffsetCommit>,
    retries_left: u32,
    /// Set once any of the request's partitions is unassigned. A cancelled request is not resent.
    is_cancelled: bool,
}

impl CommitRequest {
    fn new((offsets, topic_ids): OffsetsWithTopicIds) -> Self {
        Self {
            offsets,
            topic_ids,
            member: None,
            response: None,
            retries_left: MAX_STALE_EPOCH_RETRIES,
            is_cancelled: false,
        }
    }

    fn send(&mut self, fetcher: &Fetcher, session: &GroupSession) -> Result<()> {
        self.member = session.member_identity()?;
        let offsets = (self.offsets.clone(), &*self.topic_ids);
        self.response =
            Some(fetcher.node().groups().commit_offsets_async(session.group(), self.member.clone(), offsets)?);
        Ok(())
    }

    /// Returns the request's result, or `None` if it is still outstanding. Retries if the member epoch was stale.
    fn poll(&mut self, fetcher: &Fetcher, session: &GroupSession, blocking: bool) -> Option<Result<()>> {
        loop {
            if self.response.is_none() {
                match self.try_resend(fetcher, session, blocking) {
                    Ok(true) => {}
                    Ok(false) => return None,
                    Err(error) => return Some(Err(error)),
                }
            }
            let result = if blocking { self.response.take()?.wait() } else { self.response.as_ref()?.try_take()? };
            self.response = None;
            match result {
                Err(Error::StaleMemberEpoch { .. }) if self.retries_left > 0 => self.retries_left -= 1,
                Err(Error::UnknownMemberId { member, .. }) => return Some(Err(session.unknown_member_error(member))),
                result => return Some(result),
            }
        }
    }

    /// Resends the request with the current member epoch. Returns `false` without sending if `blocking` is not set and
    /// the new epoch is not known yet.
    fn try_resend(&mut self, fetcher: &Fetcher, session: &GroupSession, blocking: bool) -> Result<bool> {
        if self.is_cancelled {
            let mut error = session.not_a_member_error();
            if let Error::UnknownMemberId { reason: reason @ MembershipProblem::Removed, .. } = &mut error {
                *reason = MembershipProblem::PartitionReassigned;
            }
            return Err(error);
        }
        if let Some(membership) = session.membership().filter(|_| blocking) {
            membership.wait_for_responses();
        }
        if !blocking && session.member_identity()? == self.member {
            return Ok(false);
        }
        self.send(fetcher, session).map(|()| true)
    }
}

/// Splits a commit into requests that fit within `MAX_REQUEST_BYTES`.
fn split_into_requests(group: &str, (offsets, topic_ids): OffsetsWithTopicIds) -> Vec<CommitRequest> {
    let mut requests: Vec<CommitRequest> = Vec::new();
    let mut remaining_bytes = 0;
    for ((partition, position), topic_id) in offsets.into_iter().zip(topic_ids) {
        let size = group.len() + partition.topic.len() + position.metadata.len() + MAX_RECORD_OVERHEAD;
        match requests.last_mut() {
            Some(request) if size <= remaining_bytes => {
                request.offsets.push((partition, position));
                request.topic_ids.push(topic_id);
            }
            _ => {
                requests.push(CommitRequest::new((vec![(partition, position)], vec![topic_id])));
                remaining_bytes = MAX_REQUEST_BYTES;
            }
        }
        remaining_bytes = remaining_bytes.saturating_sub(size);
    }
    requests
}
