//! Synchronous, asynchronous and automatic offset commits.
//!
//! A synchronous or automatic commit waits for earlier commits, sends the changed positions and blocks until they are
//! durable. An asynchronous commit only sends them, and a later call on the consumer invokes its callback.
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
//! delayed until then.

use std::collections::VecDeque;
use std::time::Duration;

use super::core::ConsumerCore;
use super::position::Position;
use super::transaction_offsets::PendingTxnOffsets;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group;
use crate::group::MemberIdentity;
use crate::node::PendingOffsetCommit;
use crate::types::{LeaderEpoch, Offset, TopicId, TopicPartition};

/// A consumer group's committed offset for one partition. Equivalent to Kafka's `OffsetAndMetadata`.
///
/// ```
/// use taffrail::consumer::CommittedOffset;
/// use taffrail::Offset;
/// let plain = CommittedOffset::from(Offset(40));
/// let annotated = CommittedOffset::from(Offset(40)).metadata("May invoices processed");
/// assert_eq!(plain.offset, annotated.offset);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[doc(alias = "OffsetAndMetadata")]
pub struct CommittedOffset {
    /// The offset of the next record to read, which is one past the last processed record.
    pub offset: Offset,
    /// The leader epoch of the preceding record, as in [`Position`]. `None` disables truncation detection.
    pub leader_epoch: Option<LeaderEpoch>,
    /// Application-defined metadata of at most 4,096 bytes. Kafka: `offset.metadata.max.bytes`.
    pub metadata: String,
}

impl CommittedOffset {
    /// Sets the application-defined metadata.
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<String>) -> Self {
        self.metadata = metadata.into();
        self
    }

    /// Returns the offset and leader epoch as a position to seek to.
    #[must_use]
    pub fn position(&self) -> Position {
        Position { offset: self.offset, leader_epoch: self.leader_epoch }
    }
}

impl From<Offset> for CommittedOffset {
    fn from(offset: Offset) -> Self {
        Position::from(offset).into()
    }
}

impl From<Position> for CommittedOffset {
    fn from(Position { offset, leader_epoch }: Position) -> Self {
        Self { offset, leader_epoch, metadata: String::new() }
    }
}

impl From<group::OffsetAndMetadata> for CommittedOffset {
    fn from(group::OffsetAndMetadata { offset, leader_epoch, metadata }: group::OffsetAndMetadata) -> Self {
        Self { offset, leader_epoch, metadata }
    }
}

impl From<CommittedOffset> for group::OffsetAndMetadata {
    fn from(CommittedOffset { offset, leader_epoch, metadata }: CommittedOffset) -> Self {
        Self { offset, leader_epoch, metadata }
    }
}

pub(super) type PartitionOffsets = Vec<(TopicPartition, group::OffsetAndMetadata)>;

/// Offsets to commit, and the topic id of each in the same order.
pub(super) type OffsetsWithTopicIds = (PartitionOffsets, Vec<TopicId>);

pub(super) type CommitCallback = Box<dyn FnOnce(Result<()>) + Send>;

/// Maximum encoded size of the offsets in one request: half the coordinator's limit.
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// Upper bound on the bytes in an offset commit record, excluding its strings.
const MAX_RECORD_OVERHEAD: usize = 64;

/// Maximum number of times a request is retried with a newer member epoch.
const MAX_STALE_EPOCH_RETRIES: u32 = 8;

/// Tracks the auto-commit timer and the commits in flight.
#[derive(Default)]
pub(super) struct CommitManager {
    /// `None` if auto-commit is disabled.
    pub(super) auto_commit_interval: Option<Duration>,
    next_auto_commit: MonotonicTime,
    pending: VecDeque<AsyncCommit>,
    /// The offsets most recently returned by `Consumer::transaction_offsets`.
    pub(super) txn_offsets: Option<PendingTxnOffsets>,
    /// A partition that was revoked or lost while it had consumed but uncommitted records.
    pub(super) revoked_before_commit: Option<TopicPartition>,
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
}

/// A part of a commit that fits within the coordinator's size limit.
struct CommitRequest {
    offsets: PartitionOffsets,
    topic_ids: Vec<TopicId>,
    member: Option<MemberIdentity>,
    /// `None` while the request is waiting to be sent or resent.
    response: Option<PendingOffsetCommit>,
    retries_left: u32,
    /// Set once any of its partitions is unassigned. A cancelled request is not resent.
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
}

impl CommitManager {
    pub(super) fn new(auto_commit_interval: Option<Duration>, now: MonotonicTime) -> Self {
        let next_auto_commit = now.after(auto_commit_interval.unwrap_or_default());
        Self {
            auto_commit_interval,
            next_auto_commit,
            pending: VecDeque::new(),
            txn_offsets: None,
            revoked_before_commit: None,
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
}

impl ConsumerCore {
    /// Commits the changed fetch positions and waits for the result.
    pub(super) fn commit(&mut self) -> Result<()> {
        // Wait first, so that this commit includes the offsets of any that fail.
        self.wait_for_pending_commits();
        self.fetcher.refresh_metadata()?;
        let offsets = self.uncommitted_offsets();
        self.send_commit_and_wait(offsets)?;
        self.commits.revoked_before_commit = None;
        Ok(())
    }

    pub(super) fn commit_offsets(&mut self, offsets: PartitionOffsets) -> Result<()> {
        self.wait_for_pending_commits();
        self.apply_txn_outcome();
        self.fetcher.refresh_metadata()?;
        let topics = self.fetcher.node().topics();
        let topic_id_of = |(partition, _): &(TopicPartition, group::OffsetAndMetadata)| {
            let topic =
                topics.get(&*partition.topic).ok_or_else(|| Error::UnknownTopic { name: partition.topic.clone() })?;
            topic.partition(partition.partition).map(|_| topic.id)
        };
        let topic_ids = offsets.iter().map(topic_id_of).collect::<Result<_>>()?;
        self.send_commit_and_wait((offsets, topic_ids))
    }

    /// Invokes the callbacks of completed commits, then starts a new one.
    pub(super) fn commit_async(&mut self, callback: CommitCallback) {
        self.poll_pending_commits();
        self.begin_commit(callback);
    }

    /// Starts an asynchronous commit without polling the earlier ones.
    pub(super) fn begin_commit(&mut self, callback: CommitCallback) {
        let commit = match self.fetcher.refresh_metadata() {
            Ok(()) => {
                let offsets = self.uncommitted_offsets();
                self.send_commit(offsets)
            }
            Err(error) => InFlightCommit { requests: VecDeque::new(), result: Err(error) },
        };
        self.commits.pending.push_back(AsyncCommit { commit, callback });
    }

    /// Commits if auto-commit is enabled and its interval has elapsed.
    pub(super) fn maybe_auto_commit(&mut self) -> Result<()> {
        let Some(interval) = self.commits.auto_commit_interval else { return Ok(()) };
        let now = self.now();
        if now < self.commits.next_auto_commit {
            return Ok(());
        }
        self.commits.next_auto_commit = now.after(interval);
        self.commit()
    }

    pub(super) fn has_uncommitted_offsets(&self) -> bool {
        self.fetcher.assignment().states().iter().any(|state| state.uncommitted_position().is_some())
    }

    /// Invokes the callbacks of completed commits without blocking.
    pub(super) fn poll_pending_commits(&mut self) {
        self.complete_pending_commits(false);
    }

    /// Waits for all asynchronous commits and invokes their callbacks.
    pub(super) fn wait_for_pending_commits(&mut self) {
        self.complete_pending_commits(true);
    }

    fn complete_pending_commits(&mut self, blocking: bool) {
        while let Some(mut pending) = self.commits.pending.pop_front() {
            match self.poll_commit(&mut pending.commit, blocking) {
                Some(result) => (pending.callback)(result),
                None => return self.commits.pending.push_front(pending),
            }
        }
    }

    fn send_commit_and_wait(&mut self, offsets: OffsetsWithTopicIds) -> Result<()> {
        let mut commit = self.send_commit(offsets);
        self.poll_commit(&mut commit, true).unwrap_or(Ok(()))
    }

    fn send_commit(&mut self, offsets: OffsetsWithTopicIds) -> InFlightCommit {
        let mut commit = InFlightCommit { requests: VecDeque::new(), result: Ok(()) };
        for mut request in split_into_requests(&self.group, offsets) {
            self.update_committed(&request.offsets, true);
            let result = if self.commits.has_unsent_requests() { Ok(()) } else { self.send_request(&mut request) };
            match result {
                Ok(()) => commit.requests.push_back(request),
                Err(error) => self.fail_request(&mut commit, &request, error),
            }
        }
        commit
    }

    fn send_request(&self, request: &mut CommitRequest) -> Result<()> {
        request.member = self.member_identity()?;
        let offsets = (request.offsets.clone(), &*request.topic_ids);
        request.response =
            Some(self.fetcher.node().commit_offsets_async(&self.group, request.member.clone(), offsets)?);
        Ok(())
    }

    fn fail_request(&mut self, commit: &mut InFlightCommit, request: &CommitRequest, error: Error) {
        self.update_committed(&request.offsets, false);
        if commit.result.is_ok() {
            commit.result = Err(error);
        }
    }

    /// Returns the commit's result, or `None` if a request is still outstanding.
    fn poll_commit(&mut self, commit: &mut InFlightCommit, blocking: bool) -> Option<Result<()>> {
        while let Some(mut request) = commit.requests.pop_front() {
            let retries_before = request.retries_left;
            let result = self.poll_request(&mut request, blocking);
            if request.retries_left < retries_before {
                commit.mark_for_resend();
                self.commits.mark_for_resend();
            }
            match result {
                Some(Ok(())) => {}
                Some(Err(error)) => self.fail_request(commit, &request, error),
                None => {
                    commit.requests.push_front(request);
                    return None;
                }
            }
        }
        Some(std::mem::replace(&mut commit.result, Ok(())))
    }

    fn poll_request(&self, request: &mut CommitRequest, blocking: bool) -> Option<Result<()>> {
        loop {
            if request.response.is_none() {
                match self.try_resend(request, blocking) {
                    Ok(true) => {}
                    Ok(false) => return None,
                    Err(error) => return Some(Err(error)),
                }
            }
            let result =
                if blocking { request.response.take()?.wait() } else { request.response.as_ref()?.try_take()? };
            request.response = None;
            match result {
                Err(Error::StaleMemberEpoch { .. }) if request.retries_left > 0 => request.retries_left -= 1,
                result => return Some(result),
            }
        }
    }

    /// Resends `request` with the current member epoch. Unless `blocking`, returns `false` if the new epoch is not
    /// known yet.
    fn try_resend(&self, request: &mut CommitRequest, blocking: bool) -> Result<bool> {
        if request.is_cancelled {
            return Err(self.not_a_member_error());
        }
        if let Some(membership) =
            self.subscription.as_ref().and_then(|subscription| subscription.membership()).filter(|_| blocking)
        {
            membership.wait_for_responses();
        }
        if !blocking && self.member_identity()? == request.member {
            return Ok(false);
        }
        self.send_request(request).map(|()| true)
    }

    /// Caches `offsets` as committed, or clears the cached values if `is_committed` is false.
    pub(super) fn update_committed(&mut self, offsets: &PartitionOffsets, is_committed: bool) {
        for (partition, position) in offsets {
            if let Some(index) = self.fetcher.assignment().index_of(&partition.topic, partition.partition) {
                let position = Position { offset: position.offset, leader_epoch: position.leader_epoch };
                self.fetcher.assignment_mut().state_mut(index).committed = is_committed.then_some(position);
            }
        }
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
