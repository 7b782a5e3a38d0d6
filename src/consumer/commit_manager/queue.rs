//! Sends a consumer's offset commits to the coordinator, in order, and without further calls on the consumer.
//!
//! A *commit* is split into one or more *requests*, each of which fits the coordinator's size limit. Concurrent
//! requests could be reordered, so only one is in flight. The commits that are made meanwhile are merged into one.
//!
//! The scheduler sends the next request when a reply arrives. A thread that waits for the queue does so instead, and in
//! a standalone log it also syncs the coordinator's writes.
//!
//! A request with a stale member epoch waits until the member has learned its new epoch, and is then sent again. It is
//! never sent under another member id, because the partitions of the old id may have new owners.
//!
//! For example, a request carries epoch 7, and a rebalance advances the member to epoch 8 while the request is in
//! flight. The coordinator rejects it. Once a heartbeat response has brought epoch 8, the queue sends it with that
//! epoch.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};

use crate::clock::{ClockReading, MonotonicTime, SteppedClock};
use crate::consumer::committed_offset::PartitionOffsets;
use crate::consumer::membership::MembershipManager;
use crate::error::{CloseReason, Error, MembershipProblem, Result, list_partitions};
use crate::group::client::PendingReply;
use crate::group::coordinator::LocalMember as _;
use crate::group::state_machine::{MemberIdentity, OffsetAndMetadata};
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::node::Node;
use crate::node::close_timer::{CloseTimer, close_timed_out};
use crate::runtime::executor::{BoxFuture, race};
use crate::runtime::next_deadline::NextDeadline;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::runtime::scheduler::{COMPLETION_POLL_INTERVAL, Scheduler};
use crate::types::{TopicId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Mutex, Notify, Signal};

/// Maximum encoded size of the offsets in one request: half the coordinator's limit.
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// Upper bound on the bytes in an offset commit record, excluding its strings.
const MAX_RECORD_OVERHEAD: usize = 64;

/// Maximum number of times a request is retried with a newer member epoch.
const MAX_STALE_EPOCH_RETRIES: u32 = 8;

/// The commits of one consumer, from the time they are made until the consumer takes their results.
pub(super) struct CommitQueue {
    node: Arc<Node>,
    group: String,
    /// Raised when a commit finishes.
    consumer_signal: sync::Arc<Signal>,
    waker: Arc<QueueWaker>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The id of the newest commit.
    last_id: CommitId,
    /// Only the first of these commits has sent anything.
    unfinished: VecDeque<Commit>,
    finished: VecDeque<FinishedCommit>,
    /// The number of requests that have succeeded, by which a close measures its progress.
    success_count: u64,
    /// Keeps the queue of a dropped consumer alive while it has unfinished commits.
    detached: Option<Arc<CommitQueue>>,
}

/// Identifies a commit in its queue. Commits finish in the order of their ids, and merged commits share one id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CommitId(u64);

/// The outcome of a commit.
pub(super) struct FinishedCommit {
    pub(super) id: CommitId,
    /// The first error of the commit's requests.
    pub(super) result: Result<()>,
    /// The offsets of the requests that have failed.
    pub(super) failed_offsets: PartitionOffsets,
}

/// The member that owned a commit's partitions when the commit was made.
pub(super) struct Owner {
    /// Keeps the member of a dropped consumer in its group until the commit has finished.
    pub(super) membership: Arc<MembershipManager>,
    pub(super) member_id: String,
}

impl CommitQueue {
    pub(super) fn new(node: &Arc<Node>, group: &str, consumer_signal: &sync::Arc<Signal>) -> Arc<Self> {
        let queue = Arc::new_cyclic(|this: &Weak<Self>| Self {
            node: Arc::clone(node),
            group: group.to_owned(),
            consumer_signal: sync::Arc::clone(consumer_signal),
            waker: Arc::new(QueueWaker {
                scheduler: Arc::clone(node.scheduler()),
                task: Weak::clone(this) as _,
                next_run: NextDeadline::never(),
                has_waiter: AtomicBool::new(false),
                changed: Notify::default(),
            }),
            state: Mutex::default(),
        });
        node.scheduler().register(Arc::downgrade(&queue) as _);
        queue
    }

    /// Adds a commit, and sends it unless it must wait for an earlier one. `owner` is `None` if partitions are assigned
    /// manually.
    pub(super) fn push(&self, offsets: OffsetsWithTopicIds, owner: Option<Owner>, deadline: MonotonicTime) -> CommitId {
        if !offsets.is_empty()
            && let Err(error) = self.node.groups().prepare_commit()
        {
            return self.push_failed(offsets, error);
        }
        let mut state = self.state.lock();
        let (id, offsets) = match state.take_mergeable(owner.as_ref()) {
            Some(queued) => (queued.outcome.id, queued.merge(offsets)),
            None => (state.new_id(), offsets),
        };
        let outcome = FinishedCommit { id, result: Ok(()), failed_offsets: PartitionOffsets::new() };
        let requests = split_into_requests(&self.group, offsets);
        state.unfinished.push_back(Commit { owner, requests, deadline, outcome });
        drop(state);
        self.advance();
        id
    }

    /// Adds a commit that cannot be sent. Its error is reported after the results of the earlier commits.
    pub(super) fn push_failed(&self, offsets: OffsetsWithTopicIds, error: Error) -> CommitId {
        let mut state = self.state.lock();
        let id = state.new_id();
        let outcome = FinishedCommit { id, result: Err(error), failed_offsets: offsets.offsets };
        let deadline = self.node.env().api_deadline();
        state.unfinished.push_back(Commit { owner: None, requests: VecDeque::new(), deadline, outcome });
        drop(state);
        self.advance();
        id
    }

    /// Takes the outcome of the oldest commit, if that commit has finished.
    pub(super) fn take_finished(&self) -> Option<FinishedCommit> {
        self.state.lock().finished.pop_front()
    }

    /// Returns `true` if an unfinished commit has yet to store an offset for any of `partitions`, or has failed to.
    /// `partitions` must be sorted.
    pub(super) fn is_committing_any(&self, partitions: &[TopicPartition]) -> bool {
        let state = self.state.lock();
        let mut committing = state.unfinished.iter().flat_map(Commit::uncommitted_partitions);
        committing.any(|partition| partitions.binary_search(partition).is_ok())
    }

    /// Processes the reply that has arrived, if any, and sends the next request. Does not wait for the coordinator.
    pub(super) fn advance(&self) {
        let mut state = self.state.lock();
        let finished_before = state.finished.len();
        while let Some(commit) = state.unfinished.front_mut() {
            let Some(request) = commit.requests.front_mut() else {
                state.finish_oldest();
                continue;
            };
            let Poll::Ready(result) = request.poll(self, commit.owner.as_ref(), &mut commit.deadline) else { break };
            let has_succeeded = result.is_ok();
            commit.finish_request(result);
            if has_succeeded {
                state.record_success(self.node.env().api_deadline());
            }
        }
        let has_finished_commits = state.finished.len() > finished_before;
        // The queue of a dropped consumer stops keeping itself alive once its last commit has finished.
        let _dropped_after_unlock = if state.unfinished.is_empty() { state.detached.take() } else { None };
        drop(state);
        if has_finished_commits {
            self.consumer_signal.raise();
            self.waker.changed.notify();
        }
    }

    /// In a standalone log, finishes the commits made so far on this thread. In a cluster, does not wait.
    pub(super) fn drive(&self) {
        let last_id = self.state.lock().last_id;
        loop {
            self.advance();
            let Some(obstacle) = self.state.lock().obstacle(last_id) else { return };
            obstacle.drive();
            self.advance();
            // `Obstacle::drive` does not wait in a cluster, so the same obstacle may remain. The scheduler continues.
            let is_stuck = self.state.lock().obstacle(last_id).is_some_and(|next| next.is_same(&obstacle));
            if is_stuck {
                return;
            }
        }
    }

    /// Blocks until the commits made so far have finished. They fail if `close_timer` expires or the log closes first.
    pub(super) fn wait(&self, close_timer: Option<&CloseTimer>) {
        let _waiter = Waiter::new(&self.waker);
        let result = self.node.scheduler().block_on(self.finish(close_timer));
        if let Err(error) = result.flatten() {
            self.fail_all(&error);
        }
    }

    /// Waits until the commits made so far have finished. Fails only if `close_timer` expires first.
    async fn finish(&self, close_timer: Option<&CloseTimer>) -> Result<()> {
        let last_id = self.state.lock().last_id;
        let success_count = || self.state.lock().success_count;
        let successes_before = success_count();
        self.drive();
        let finished = async {
            self.waker.changed.until_true(|| self.advance_past(last_id).is_ready()).await;
            Ok(())
        };
        let Some(timer) = close_timer else { return finished.await };
        let timed_out = async {
            timer.expired(&[OFFSETS_TOPIC], &success_count).await;
            Err(self.close_timed_out())
        };
        race(finished, timed_out).await?;
        if success_count() > successes_before {
            timer.restart();
        }
        Ok(())
    }

    /// Advances the queue, and returns whether the commit `id` has finished.
    fn advance_past(&self, id: CommitId) -> Poll<()> {
        self.advance();
        if self.state.lock().oldest_unfinished(id).is_some() { Poll::Pending } else { Poll::Ready(()) }
    }

    fn close_timed_out(&self) -> Error {
        let state = self.state.lock();
        let mut partitions: Vec<_> = state.unfinished.iter().flat_map(Commit::uncommitted_partitions).collect();
        partitions.sort();
        partitions.dedup();
        let partitions = list_partitions(partitions.into_iter());
        close_timed_out(&format!("commit the offsets of group {:?} for {partitions}", self.group))
    }

    /// Fails the unfinished commits, and stops their retries.
    fn fail_all(&self, error: &Error) {
        for commit in &mut self.state.lock().unfinished {
            while !commit.requests.is_empty() {
                commit.finish_request(Err(error.clone()));
            }
        }
        self.advance();
    }

    /// Lets the unfinished commits outlive their consumer.
    pub(super) fn detach(self: &Arc<Self>) {
        // The next member of a standalone log expects to get this consumer's partitions in its first poll, and they are
        // released only after the commits.
        if !std::thread::panicking() {
            self.drive();
        }
        let mut state = self.state.lock();
        if !state.unfinished.is_empty() {
            state.detached = Some(Arc::clone(self));
        }
    }

    /// Closes the member whose commits have timed out, and discards its leave request. That request would wait for the
    /// same coordinator, which would double the time that closing the log takes. The member's session expires instead.
    fn skip_leave(&self) {
        let state = self.state.lock();
        let owner = state.unfinished.iter().find_map(|commit| commit.owner.as_ref());
        let Some(membership) = owner.map(|owner| Arc::clone(&owner.membership)) else { return };
        drop(state);
        let _unsent_request = membership.prepare_leave();
    }
}

impl ScheduledTask for CommitQueue {
    fn deadline(&self) -> Option<MonotonicTime> {
        self.waker.next_run.get()
    }

    fn activates_itself(&self) -> bool {
        true
    }

    fn run(&self, now: ClockReading) {
        self.waker.next_run.clear_if_expired(now.monotonic);
        self.advance();
    }

    fn finish_commits(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let timer = CloseTimer::new(&self.node);
            let Err(error) = self.finish(Some(&timer)).await else { return };
            self.skip_leave();
            self.fail_all(&error);
            self.node.unseen_failures().add(error);
        })
    }

    fn close(&self) {
        self.fail_all(&self.node.env().client_closed_error(CloseReason::LogClosed));
    }

    fn fail(&self, error: &Error) {
        self.fail_all(error);
    }
}

impl State {
    const fn new_id(&mut self) -> CommitId {
        self.last_id.0 += 1;
        self.last_id
    }

    /// Removes and returns the newest commit if a new commit of `owner` can be merged into it. The first commit in the
    /// queue cannot, because it may have sent a request. Nor can a commit that has already failed.
    fn take_mergeable(&mut self, owner: Option<&Owner>) -> Option<Commit> {
        let newest = self.unfinished.back()?;
        let is_first = self.unfinished.len() == 1;
        let has_failed = newest.outcome.result.is_err();
        let has_same_owner = match (&newest.owner, owner) {
            (Some(earlier), Some(later)) => earlier.member_id == later.member_id,
            // Both commits are for manually assigned partitions.
            (None, None) => true,
            _ => false,
        };
        if is_first || has_failed || !has_same_owner {
            return None;
        }
        self.unfinished.pop_back()
    }

    fn finish_oldest(&mut self) {
        if let Some(commit) = self.unfinished.pop_front() {
            self.finished.push_back(commit.outcome);
        }
    }

    /// Gives the remaining requests a full timeout, because the coordinator is making progress.
    fn record_success(&mut self, new_deadline: MonotonicTime) {
        self.success_count += 1;
        for commit in &mut self.unfinished {
            commit.deadline = new_deadline;
        }
    }

    /// Returns the oldest unfinished commit, unless it is newer than `last_id`.
    fn oldest_unfinished(&self, last_id: CommitId) -> Option<&Commit> {
        self.unfinished.front().filter(|commit| commit.outcome.id <= last_id)
    }

    /// Returns what the commits up to `last_id` are waiting for.
    fn obstacle(&self, last_id: CommitId) -> Option<Obstacle> {
        let commit = self.oldest_unfinished(last_id)?;
        match &commit.requests.front()?.state {
            RequestState::Unsent => None,
            RequestState::Sent { reply, .. } => Some(Obstacle::Reply(Arc::clone(reply))),
            RequestState::StaleEpoch { rejected, .. } => {
                let membership = Arc::clone(&commit.owner.as_ref()?.membership);
                Some(Obstacle::NewEpoch { membership, rejected: rejected.clone() })
            }
        }
    }
}

/// What the oldest request is waiting for.
enum Obstacle {
    Reply(Arc<PendingReply<()>>),
    /// A heartbeat response that replaces the identity that the coordinator has rejected.
    NewEpoch {
        membership: Arc<MembershipManager>,
        rejected: MemberIdentity,
    },
}

impl Obstacle {
    /// In a standalone log, syncs the writes that hold back the reply or the heartbeat response.
    fn drive(&self) {
        match self {
            Self::Reply(reply) => reply.drive(),
            Self::NewEpoch { membership, .. } => membership.wait_for_responses(),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Reply(reply), Self::Reply(other)) => Arc::ptr_eq(reply, other),
            (Self::NewEpoch { rejected, .. }, Self::NewEpoch { rejected: other, .. }) => rejected == other,
            _ => false,
        }
    }
}

/// Wakes the scheduler and the threads that wait for a queue. It does not lock the queue, because a reply can arrive
/// while the queue is still sending the request.
struct QueueWaker {
    scheduler: Arc<Scheduler>,
    task: Weak<dyn ScheduledTask>,
    next_run: NextDeadline,
    /// Set while a [`Waiter`] exists.
    has_waiter: AtomicBool,
    /// Fires when a reply arrives or a commit finishes.
    changed: Notify,
}

impl QueueWaker {
    fn on_reply(&self) {
        if !self.has_waiter.load(Ordering::SeqCst) {
            // The default time is in the past, so the scheduler runs the queue at once.
            self.schedule(MonotonicTime::default());
        }
        self.changed.notify();
    }

    fn schedule(&self, time: MonotonicTime) {
        let is_earliest = self.next_run.schedule(time);
        if is_earliest {
            self.scheduler.activate(&self.task);
        }
    }
}

/// Leaves the replies to the consumer's thread while it waits for all commits. Waking the scheduler for each of them
/// would cost a synchronous commit another context switch.
struct Waiter<'a> {
    waker: &'a QueueWaker,
}

impl<'a> Waiter<'a> {
    fn new(waker: &'a QueueWaker) -> Self {
        waker.has_waiter.store(true, Ordering::SeqCst);
        Self { waker }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.waker.has_waiter.store(false, Ordering::SeqCst);
        // Only a panic can end the wait before every reply is processed.
        if std::thread::panicking() {
            self.waker.on_reply();
        }
    }
}

/// A commit that has not finished.
struct Commit {
    /// `None` if partitions are assigned manually, or if the commit has nothing to send.
    owner: Option<Owner>,
    /// The requests that have not finished. Only the first can be in flight.
    requests: VecDeque<CommitRequest>,
    deadline: MonotonicTime,
    /// The outcome of the requests that have finished.
    outcome: FinishedCommit,
}

impl Commit {
    fn uncommitted_partitions(&self) -> impl Iterator<Item = &TopicPartition> {
        let unfinished = self.requests.iter().flat_map(|request| &request.contents.offsets);
        unfinished.chain(&self.outcome.failed_offsets).map(|(partition, _)| partition)
    }

    /// Removes the first request, and records its result.
    fn finish_request(&mut self, result: Result<()>) {
        let Some(request) = self.requests.pop_front() else { return };
        if result.is_err() {
            self.outcome.failed_offsets.extend(request.contents.offsets);
        }
        if self.outcome.result.is_ok() {
            self.outcome.result = result;
        }
    }

    /// Returns the offsets of this commit, overwritten by `later`.
    fn merge(self, later: OffsetsWithTopicIds) -> OffsetsWithTopicIds {
        let earlier = self.requests.into_iter().flat_map(|request| request.contents.into_entries());
        let mut latest = SortedMap::new();
        for entry in earlier.chain(later.into_entries()) {
            latest.insert(entry.partition, (entry.offset, entry.topic_id));
        }
        let mut merged = OffsetsWithTopicIds::default();
        for (partition, (offset, topic_id)) in latest {
            merged.push(OffsetEntry { partition, offset, topic_id });
        }
        merged
    }
}

impl Owner {
    /// Returns the member's current identity. Fails if the member has lost its partitions since the commit was made.
    fn identity(&self, group: &str) -> Result<MemberIdentity> {
        let problem = match self.membership.identity() {
            Some(identity) if identity.member_id == self.member_id => return Ok(identity),
            _ => self.membership.diagnose(&self.member_id),
        };
        if let Some(error) = self.membership.fatal_error() {
            return Err(error);
        }
        // `Removed` means that the member knows no specific cause.
        let reason = if matches!(problem, MembershipProblem::Removed) {
            MembershipProblem::PartitionReassigned
        } else {
            problem
        };
        Err(Error::UnknownMemberId { group: group.to_owned(), member: self.member_id.clone(), reason })
    }
}

/// A part of a commit that fits within the coordinator's size limit.
struct CommitRequest {
    contents: OffsetsWithTopicIds,
    state: RequestState,
    retries_left: u32,
}

enum RequestState {
    Unsent,
    /// `member` is `None` if partitions are assigned manually.
    Sent {
        member: Option<MemberIdentity>,
        reply: Arc<PendingReply<()>>,
    },
    /// The coordinator has rejected this member epoch with `error`. The request waits for a newer epoch, and fails with
    /// `error` once `waited` reaches the member's coordinator timeout.
    StaleEpoch {
        rejected: MemberIdentity,
        error: Error,
        waited: SteppedClock,
    },
}

impl CommitRequest {
    /// Creates a request without any offsets.
    fn new() -> Self {
        let contents = OffsetsWithTopicIds::default();
        Self { contents, state: RequestState::Unsent, retries_left: MAX_STALE_EPOCH_RETRIES }
    }

    /// Sends the request if necessary, and returns its result. Retries if the member epoch was stale.
    fn poll(&mut self, queue: &CommitQueue, owner: Option<&Owner>, deadline: &mut MonotonicTime) -> Poll<Result<()>> {
        loop {
            let RequestState::Sent { member, reply } = &self.state else {
                ready!(self.poll_send(queue, owner, *deadline))?;
                continue;
            };
            let Some(result) = reply.try_take() else { return Poll::Pending };
            // The errors below concern group members. With a manual assignment, every result is final.
            let (Some(sent_as), Some(owner)) = (member.clone(), owner) else { return Poll::Ready(result) };
            match result {
                Err(error @ Error::StaleMemberEpoch { .. }) if self.retries_left > 0 => {
                    self.retries_left -= 1;
                    *deadline = queue.node.env().api_deadline();
                    let waited = SteppedClock::new(queue.node.clock().monotonic());
                    self.state = RequestState::StaleEpoch { rejected: sent_as, error, waited };
                }
                Err(Error::UnknownMemberId { group, member, .. }) => {
                    // Only the member knows why it was removed.
                    let reason = owner.membership.diagnose(&member);
                    return Poll::Ready(Err(Error::UnknownMemberId { group, member, reason }));
                }
                Err(fenced @ Error::FencedInstanceId { .. }) => {
                    // If this consumer was removed and has rejoined under a new member id, it has fenced its own old
                    // id. `identity` then fails with the real cause, instead of blaming another consumer.
                    owner.identity(&queue.group)?;
                    return Poll::Ready(Err(fenced));
                }
                result => return Poll::Ready(result),
            }
        }
    }

    /// Sends the request with the current member epoch, unless the coordinator has already rejected that epoch.
    fn poll_send(&mut self, queue: &CommitQueue, owner: Option<&Owner>, deadline: MonotonicTime) -> Poll<Result<()>> {
        queue.node.check_open()?;
        let member = owner.map(|owner| owner.identity(&queue.group)).transpose()?;
        if let RequestState::StaleEpoch { rejected, error, waited } = &mut self.state
            && let Some(owner) = owner
            && member.as_ref() == Some(rejected)
        {
            let now = queue.node.clock().monotonic();
            waited.step(now);
            if waited.elapsed() >= owner.membership.coordinator_timeout() {
                return Poll::Ready(Err(error.clone()));
            }
            queue.waker.schedule(now.after(COMPLETION_POLL_INTERVAL));
            return Poll::Pending;
        }
        let offsets = (self.contents.offsets.clone(), self.contents.topic_ids.as_slice());
        let waker = Arc::clone(&queue.waker);
        let on_reply = move || waker.on_reply();
        let reply = queue.node.groups().begin_commit(&queue.group, member.clone(), offsets, deadline, on_reply)?;
        self.state = RequestState::Sent { member, reply: Arc::new(reply) };
        Poll::Ready(Ok(()))
    }
}

/// Offsets to commit, and the topic id of each in the same order.
#[derive(Default)]
pub(super) struct OffsetsWithTopicIds {
    pub(super) offsets: PartitionOffsets,
    pub(super) topic_ids: Vec<TopicId>,
}

impl OffsetsWithTopicIds {
    pub(super) const fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    pub(super) fn push(&mut self, entry: OffsetEntry) {
        self.offsets.push((entry.partition, entry.offset));
        self.topic_ids.push(entry.topic_id);
    }

    fn into_entries(self) -> impl Iterator<Item = OffsetEntry> {
        let pairs = self.offsets.into_iter().zip(self.topic_ids);
        pairs.map(|((partition, offset), topic_id)| OffsetEntry { partition, offset, topic_id })
    }
}

/// The offset to commit for one partition.
pub(super) struct OffsetEntry {
    pub(super) partition: TopicPartition,
    pub(super) offset: OffsetAndMetadata,
    pub(super) topic_id: TopicId,
}

/// Splits a commit into requests that fit within `MAX_REQUEST_BYTES`.
fn split_into_requests(group: &str, offsets: OffsetsWithTopicIds) -> VecDeque<CommitRequest> {
    let mut requests: VecDeque<CommitRequest> = VecDeque::new();
    let mut remaining_bytes = 0;
    for entry in offsets.into_entries() {
        let size = group.len() + entry.partition.topic.len() + entry.offset.metadata.len() + MAX_RECORD_OVERHEAD;
        match requests.back_mut() {
            Some(request) if size <= remaining_bytes => request.contents.push(entry),
            _ => {
                let mut request = CommitRequest::new();
                request.contents.push(entry);
                requests.push_back(request);
                remaining_bytes = MAX_REQUEST_BYTES;
            }
        }
        remaining_bytes = remaining_bytes.saturating_sub(size);
    }
    requests
}
