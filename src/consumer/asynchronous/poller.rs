//! Polls a consumer or reader on its own thread, on behalf of futures that can be dropped at any time.
//!
//! A poll advances the fetch position before the application has received the records. The [`AsyncPoller`] owns the
//! poll in progress and the *unread* records: those that were fetched but not yet returned to the application. Both
//! therefore outlive any future.
//!
//! A consumer's [`ProcessingTracker`]s know where the unread records begin, so no commit can cover them. Before a call
//! that may poll or seek, the unread records are discarded, and the fetch positions move back to them.
//!
//! For example, a poll fetches offsets 10 to 19, so the fetch position is 20. The application receives 10, 11 and 12.
//! Records 13 to 19 are unread, and record 12 is *unconfirmed*: it counts as processed only once the application asks
//! for the next record or commits. A commit now stores offset 13, and a *rewind* moves the fetch position back to 13.
//!
//! The records for concurrent handlers stay in the consumer's [`Dispatcher`] until a future returns them.

use std::future::poll_fn;
use std::iter::Peekable;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::consumer::consumer_record::ConsumerRecord;
use crate::consumer::consumer_records::{ConsumerRecords, PartitionRecords, PositionedRecord, PositionedRecords};
use crate::consumer::fetcher::{FetchBound, Fetcher, PollScope};
use crate::consumer::handle::Consumer;
use crate::consumer::membership::MembershipManager;
use crate::consumer::position::{FetchPosition, Position};
use crate::consumer::processing::{Dispatcher, PendingRecord, ProcessingTracker};
use crate::consumer::waker::PollWaker;
use crate::error::{Error, ErrorKind, Result};
use crate::node::Node;
use crate::runtime::clients::call_order::Subject;
use crate::runtime::clients::client_thread::{ClientThread, Reply};
use crate::runtime::clients::turn::Turn;
use crate::runtime::clients::yield_point::{YieldPoint, yield_if_due};
use crate::types::TopicId;

/// The longest time for which a consumer returns single records from one poll before it polls again. The limit is
/// needed because only a poll commits automatically, revokes partitions and shows the group that the application is
/// making progress.
const MAX_UNREAD_AGE: Duration = Duration::from_millis(100);

/// A consumer or a reader.
pub(super) trait BlockingClient: 'static {
    /// `true` for a consumer, which must poll regularly for its group's sake. See `MAX_UNREAD_AGE`.
    const HAS_GROUP: bool;

    fn fetcher(&mut self) -> &mut Fetcher;

    /// Polls without a timeout. The result is empty only if the waker interrupts the poll, and `None` only at the end
    /// of `bound`.
    fn poll_until_woken(&mut self, bound: Option<&FetchBound>) -> Result<Option<ConsumerRecords>>;

    /// Returns the tracker that must be told when the application receives some of `records`. A reader has none.
    fn tracker(&mut self, records: &PartitionRecords) -> Result<Option<ProcessingTracker>>;
}

/// Owns the thread on which a consumer or reader runs, and the result of its latest poll.
pub(super) struct AsyncPoller<C> {
    node: Arc<Node>,
    thread: ClientThread<C>,
    /// The consumer's group, if jobs that still run after this poller is dropped could disturb a later consumer of that
    /// group. Opening the later consumer then waits for this poller's thread.
    subject: Option<Subject>,
    /// Makes the thread skip a poll that is still queued. That poll could join the group, and replace a static member.
    is_dropped: Arc<AtomicBool>,
    waker: PollWaker,
    state: State,
    /// The kind of the latest call. A call of the same kind continues the poll in `state`.
    ///
    /// A call of another kind ends that poll, which may leave unread records. An unbounded call returns those records.
    /// A bounded or concurrent call rewinds instead, and fetches them again.
    kind: PollKind,
    /// Set once the stream has returned the error of a closed log.
    has_stream_ended: bool,
    stream_yield_point: YieldPoint,
}

#[derive(PartialEq, Eq)]
enum PollKind {
    /// For `poll`, `recv` and the stream of records.
    Unbounded,
    /// For `poll_to` and `poll_to_end`.
    Bounded(FetchBound),
    /// For concurrent handlers: `recv_pending` and its stream.
    Concurrent,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    /// The thread runs a poll, or has one queued. Its reply is the next state.
    Polling(Reply<Self>),
    Fetched(Box<Unread>),
    /// A poll for concurrent handlers has left its records in the dispatcher.
    Dispatching(Dispatching),
    BoundReached,
    /// The error of a poll, which the application has not received yet.
    Failed(Error),
}

struct Dispatching {
    dispatcher: Dispatcher,
    polled_at: MonotonicTime,
    has_returned_record: bool,
}

impl State {
    const fn is_polling(&self) -> bool {
        matches!(self, Self::Polling(_))
    }

    /// Returns the fetched records if `poll_record` has already returned some of them.
    fn partly_returned(&self) -> Option<&Unread> {
        let Self::Fetched(unread) = self else { return None };
        if unread.cursor.is_some() { Some(unread) } else { None }
    }

    /// Returns the error of a failed poll, and becomes `Idle`. Any other state stays as it is.
    fn take_error(&mut self) -> Result<()> {
        match std::mem::take(self) {
            Self::Failed(error) => return Err(error),
            state => *self = state,
        }
        Ok(())
    }
}

impl<C: BlockingClient> AsyncPoller<C> {
    pub(super) async fn open(
        node: Arc<Node>,
        subject: Option<Subject>,
        open: impl FnOnce() -> Result<C> + Send + 'static,
    ) -> Result<Self> {
        let thread = ClientThread::open(node.scheduler(), "taffrail-poll", open).await?;
        let waker = thread.call(|client| Ok(client.fetcher().waker().clone())).await?;
        Ok(Self {
            node,
            thread,
            subject,
            is_dropped: Arc::default(),
            waker,
            state: State::Idle,
            kind: PollKind::Unbounded,
            has_stream_ended: false,
            stream_yield_point: YieldPoint::default(),
        })
    }

    /// Returns the records of one poll.
    pub(super) async fn poll(&mut self) -> Result<ConsumerRecords> {
        if self.state.partly_returned().is_some() {
            // The stored result includes records that `poll_record` has returned. Rewind, and fetch only the others.
            self.start_poll(PollScope::ReadyPartitions);
        }
        let unread = poll_fn(|context| self.poll_unread(context, PollScope::ReadyPartitions)).await?;
        Ok(unread.into_records())
    }

    /// Returns the next records within `bound`, or `None` once its end is reached.
    pub(super) async fn poll_to(&mut self, bound: FetchBound) -> Result<Option<ConsumerRecords>> {
        let kind = PollKind::Bounded(bound.clone());
        if self.kind != kind {
            self.interrupt_poll().await;
            // The unread records may be outside the bound.
            self.discard_result();
            self.kind = kind;
        }
        loop {
            poll_fn(|context| self.poll_reply(context)).await;
            match std::mem::take(&mut self.state) {
                State::BoundReached => return Ok(None),
                State::Fetched(unread) if unread.has_valid_lease() => return Ok(Some(unread.into_records())),
                State::Failed(error) => return Err(error),
                // There is no result to return. If the lease has expired, the next poll first rewinds to the records.
                state => self.state = state,
            }
            let bound = bound.clone();
            self.start_poll_with(move |client| client.poll_until_woken(Some(&bound)));
        }
    }

    pub(super) async fn recv(&mut self) -> Result<ConsumerRecord> {
        yield_if_due().await;
        poll_fn(|context| self.poll_record(context)).await
    }

    /// Returns the next record, which counts as processed once the application asks for another one.
    pub(super) fn poll_record(&mut self, context: &mut Context<'_>) -> Poll<Result<ConsumerRecord>> {
        // A consumer must keep polling while the application works through the records. See `MAX_UNREAD_AGE`.
        if C::HAS_GROUP
            && let Some(unread) = self.state.partly_returned()
            && self.node.clock().monotonic().since(unread.fetched_at) >= MAX_UNREAD_AGE
        {
            self.start_poll(PollScope::OneFetch);
        }
        loop {
            let mut unread = ready!(self.poll_unread(context, PollScope::OneFetch))?;
            unread.confirm_received();
            let Some((next, tracker)) = unread.next_record() else { continue };
            if let Some(tracker) = tracker {
                tracker.add_unconfirmed(next.start, next.end.offset);
            }
            unread.update_first_unread();
            if unread.has_next_record() {
                self.state = State::Fetched(unread);
            }
            return Poll::Ready(Ok(next.record));
        }
    }

    /// Returns the results of `poll_item`, and ends after it has reported that the log is closed.
    pub(super) fn poll_stream<T>(
        &mut self,
        context: &mut Context<'_>,
        poll_item: fn(&mut Self, &mut Context<'_>) -> Poll<Result<T>>,
    ) -> Poll<Option<Result<T>>> {
        ready!(self.stream_yield_point.poll(context));
        if self.has_stream_ended {
            return Poll::Ready(None);
        }
        let result = ready!(poll_item(self, context));
        self.has_stream_ended = result.is_err() && self.node.check_open().is_err();
        Poll::Ready(Some(result))
    }

    /// Runs `operation` with the fetch position at the first unread record. The unread records are discarded. An
    /// unreported error is discarded too if `operation` might resolve it, for example by seeking. If the problem
    /// persists, the next poll returns that error again.
    pub(super) async fn call<R: Send + 'static>(
        &mut self,
        operation: impl FnOnce(&mut C) -> Result<R> + Send + 'static,
    ) -> Result<R> {
        self.interrupt_poll().await;
        self.discard_result();
        let job = move |client: &mut C| {
            // Clear any wake-up left by `interrupt_poll`, so that it does not interrupt `operation`.
            client.fetcher().waker().take_wakeup();
            operation(client)
        };
        self.rewind_and_run(job).await
    }

    /// Like [`Self::call`], but keeps the unread records. `operation` must not poll or seek.
    pub(super) async fn call_keeping_records<R: Send + 'static>(
        &mut self,
        operation: impl FnOnce(&mut C) -> Result<R> + Send + 'static,
    ) -> Result<R> {
        self.interrupt_poll().await;
        self.thread.call(operation).await
    }

    /// Discards the result of the latest poll, unless it is an error that no later poll would return again.
    fn discard_result(&mut self) {
        self.rewind();
        let has_one_time_error = matches!(&self.state, State::Failed(error) if !recurs_until_resolved(error));
        if !has_one_time_error {
            self.state = State::Idle;
        }
    }

    /// Takes the unread records, polling until there are some.
    fn poll_unread(&mut self, context: &mut Context<'_>, scope: PollScope) -> Poll<Result<Box<Unread>>> {
        self.switch_to(PollKind::Unbounded);
        loop {
            ready!(self.poll_reply(context));
            match std::mem::take(&mut self.state) {
                State::Fetched(unread) if unread.has_valid_lease() => return Poll::Ready(Ok(unread)),
                // The partitions may have been reassigned. Put the records back, so that the next poll rewinds to them.
                State::Fetched(unread) => self.state = State::Fetched(unread),
                State::Failed(error) => return Poll::Ready(Err(error)),
                State::Idle | State::Polling(_) | State::Dispatching(_) | State::BoundReached => {}
            }
            self.start_poll(scope);
        }
    }

    /// Ends a poll of another kind that is in progress, because it may not return the records that `kind` waits for.
    /// Does not wait for that poll, whose result still arrives in `state`.
    fn switch_to(&mut self, kind: PollKind) {
        if self.kind != kind && self.state.is_polling() {
            self.waker.wake();
        }
        self.kind = kind;
    }

    /// Rewinds to any unread records, and queues an unbounded poll. `scope` says whether that poll ends after the first
    /// partition that has records, or reads all of them. It applies only to this poll.
    fn start_poll(&mut self, scope: PollScope) {
        self.start_poll_with(move |client| {
            client.fetcher().settings.scope = scope;
            let result = client.poll_until_woken(None);
            client.fetcher().settings.scope = PollScope::ReadyPartitions;
            result
        });
    }

    fn start_poll_with(&mut self, poll: impl FnOnce(&mut C) -> Result<Option<ConsumerRecords>> + Send + 'static) {
        self.queue_poll(|client| match poll(client)? {
            None => Ok(State::BoundReached),
            Some(records) if records.is_empty() => Ok(State::Idle),
            Some(records) => Ok(State::Fetched(Box::new(Unread::new(records, client)?))),
        });
    }

    /// Rewinds to any unread records, and queues `poll`, which returns the next state.
    fn queue_poll(&mut self, poll: impl FnOnce(&mut C) -> Result<State> + Send + 'static) {
        let is_dropped = Arc::clone(&self.is_dropped);
        let job = move |client: &mut C| if is_dropped.load(Ordering::Acquire) { Ok(State::Idle) } else { poll(client) };
        self.state = State::Polling(self.rewind_and_run(job));
    }

    /// Waits for the poll in progress, if there is one, and stores its result.
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // Polling the reply resumes any panic of the rebalance listener. Take the state first, so that such a panic
        // leaves it `Idle`.
        self.state = match std::mem::take(&mut self.state) {
            State::Polling(mut reply) => match Pin::new(&mut reply).poll(context) {
                Poll::Pending => State::Polling(reply),
                Poll::Ready(Ok(state)) => state,
                Poll::Ready(Err(error)) => State::Failed(error),
            },
            state => state,
        };
        if self.state.is_polling() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Ends the poll in progress, if there is one, and stores its result.
    pub(super) async fn interrupt_poll(&mut self) {
        if self.state.is_polling() {
            self.waker.wake();
            poll_fn(|context| self.poll_reply(context)).await;
        }
    }

    /// Ends the poll in progress without waiting for its result, and queues `job`. The job must move the positions back
    /// to any records that this poll has fetched.
    pub(super) fn discard_poll_and_run(&mut self, job: impl FnOnce(&mut C) + Send + 'static) {
        // `is_inherited` is true in a forked child process, where the thread does not exist.
        if self.thread.is_inherited() {
            return;
        }
        if self.state.is_polling() {
            self.waker.wake();
            self.state = State::Idle;
        }
        self.rewind();
        self.thread.submit(job);
    }

    /// Queues `job` to run after the positions have moved back to the unread records. No poll may be in progress.
    pub(super) fn rewind_and_run<R: Send + 'static>(
        &mut self,
        job: impl FnOnce(&mut C) -> Result<R> + Send + 'static,
    ) -> Reply<R> {
        self.rewind();
        self.thread.call(job)
    }

    /// Discards the unread records, and queues a job that moves the positions back to them.
    fn rewind(&mut self) {
        if let State::Fetched(unread) = &self.state {
            let rewinds = unread.rewinds();
            self.thread.submit(move |client| {
                for rewind in rewinds {
                    rewind.apply(client.fetcher());
                }
            });
            self.state = State::Idle;
        }
    }
}

impl AsyncPoller<Consumer> {
    /// Returns the next record, which counts as processed once the application marks it as done.
    pub(super) fn poll_pending_record(&mut self, context: &mut Context<'_>) -> Poll<Result<PendingRecord>> {
        if let Err(error) = self.thread.check_running() {
            return Poll::Ready(Err(error));
        }
        self.switch_to(PollKind::Concurrent);
        loop {
            ready!(self.poll_reply(context));
            self.state.take_error()?;
            if let Some(record) = self.take_ready_record() {
                return Poll::Ready(Ok(record));
            }
            self.queue_poll(|consumer| {
                consumer.wait_for_ready_records(Duration::MAX)?;
                let dispatcher = consumer.core.processing.dispatcher().clone();
                let polled_at = consumer.core.now();
                Ok(State::Dispatching(Dispatching { dispatcher, polled_at, has_returned_record: false }))
            });
        }
    }

    /// Takes a record from the dispatcher, unless it is time to poll again (see `MAX_UNREAD_AGE`). The first record
    /// after a poll is always taken, so that a slow caller still makes progress.
    fn take_ready_record(&mut self) -> Option<PendingRecord> {
        let State::Dispatching(dispatching) = &mut self.state else { return None };
        let age = self.node.clock().monotonic().since(dispatching.polled_at);
        if dispatching.has_returned_record && age >= MAX_UNREAD_AGE {
            return None;
        }
        dispatching.has_returned_record = true;
        PendingRecord::take_from(&dispatching.dispatcher, 1).pop()
    }

    /// Implements [`Consumer::close_gracefully`], and runs `dispatch` in the caller's task.
    pub(super) async fn close_gracefully(
        &mut self,
        timeout: Duration,
        mut dispatch: impl FnMut(PendingRecord),
    ) -> Result<()> {
        let deadline = self.node.clock().monotonic().after(timeout);
        let begin = move |consumer: &mut Consumer| {
            consumer.begin_stop(deadline);
            Ok(())
        };
        self.call(begin).await?;
        while let Some(records) = self.call(|consumer| Ok(consumer.poll_stop())).await? {
            records.into_iter().for_each(&mut dispatch);
        }
        self.call(Consumer::finish_stop).await
    }

    /// Commits the records that the application has received so far.
    pub(super) async fn commit(&mut self) -> Result<()> {
        self.interrupt_poll().await;
        let State::Fetched(unread) = &self.state else { return self.thread.call(Consumer::commit).await };
        // `Consumer::commit` counts all received records as processed at the time when the thread runs it. If this
        // future is dropped, the application can receive another record before then. So count the received records as
        // processed now, and let the thread only commit.
        unread.confirm_received();
        let result = self.thread.call(|consumer| consumer.core.commit()).await;
        if matches!(result, Err(Error::OffsetsReset { .. })) {
            // Some unread records are from before the reset. The other partitions fetch theirs again.
            self.discard_result();
        }
        result
    }
}

impl<C> Drop for AsyncPoller<C> {
    fn drop(&mut self) {
        // `is_inherited` is true in a forked child process, where the thread does not exist.
        if self.thread.is_inherited() {
            return;
        }
        self.is_dropped.store(true, Ordering::Release);
        // End any poll in progress, so that the thread drops the client.
        self.waker.wake();
        // Make later opens of the group wait until the thread has dropped the client. `Turn::take` fails only if the
        // log is closed, and then nothing can be opened.
        if let Some(subject) = self.subject.take()
            && let Ok(turn) = Turn::take(self.node.scheduler(), subject)
        {
            self.thread.block_later_calls(turn);
        }
    }
}

/// Returns `true` if polls keep returning `error` until the application seeks, pauses or unassigns the partition.
fn recurs_until_resolved(error: &Error) -> bool {
    error.kind() == ErrorKind::Corruption
        || matches!(
            error,
            Error::OffsetOutOfRange { .. }
                | Error::LogTruncation { .. }
                | Error::NoCommittedOffset { .. }
                | Error::DecompressedSizeExceeded { .. }
        )
}

/// The result of a poll, of which at least one record has not been returned to the application.
struct Unread {
    records: ConsumerRecords,
    /// One entry for each partition of `records`, in the same order.
    sources: Vec<Source>,
    /// `None` until a single record has been returned.
    cursor: Option<Cursor>,
    membership: Option<Weak<MembershipManager>>,
    fetched_at: MonotonicTime,
}

/// The partition from which some unread records were fetched.
struct Source {
    topic_id: TopicId,
    tracker: Option<ProcessingTracker>,
}

impl Source {
    fn set_first_unread(&self, position: Option<Position>) {
        if let Some(tracker) = &self.tracker {
            tracker.set_first_unread(position);
        }
    }
}

/// A record, and the tracker of its partition if it belongs to a consumer.
type TrackedRecord = (PositionedRecord, Option<ProcessingTracker>);

/// How far the records of a poll have been returned one at a time.
struct Cursor {
    /// The place of the current partition in the poll's result. All records of the partitions before it were returned.
    place: usize,
    /// The position after the last record that was returned. It is in the current partition.
    position: Position,
    /// The current partition's other records.
    remaining: Peekable<PositionedRecords>,
}

impl Unread {
    fn new(records: ConsumerRecords, client: &mut impl BlockingClient) -> Result<Self> {
        let mut sources = Vec::with_capacity(records.partitions().len());
        for partition in records.partitions() {
            let topic_id = client.fetcher().partitions.topic_id(partition.topic(), partition.partition())?;
            let source = Source { topic_id, tracker: client.tracker(partition)? };
            source.set_first_unread(Some(partition.start()));
            sources.push(source);
        }
        let fetcher = client.fetcher();
        let membership = fetcher.membership().map(Arc::downgrade);
        Ok(Self { records, sources, cursor: None, membership, fetched_at: fetcher.now() })
    }

    /// Returns all records at once.
    fn into_records(self) -> ConsumerRecords {
        for (partition, source) in self.records.partitions().iter().zip(&self.sources) {
            if let Some(tracker) = &source.tracker {
                tracker.add_unconfirmed(partition.start(), partition.next_offset());
                tracker.set_first_unread(None);
            }
        }
        self.records
    }

    /// Records that the application has processed the record that it received last.
    fn confirm_received(&self) {
        if let Some(cursor) = &self.cursor
            && let Some(tracker) = &self.sources[cursor.place].tracker
        {
            tracker.confirm();
        }
    }

    /// Tells the current partition's tracker where its unread records now begin, or that none are left.
    fn update_first_unread(&mut self) {
        let Some(cursor) = &mut self.cursor else { return };
        let first_unread = cursor.remaining.peek().map(|next| next.start);
        self.sources[cursor.place].set_first_unread(first_unread);
    }

    /// Returns the current partition's next record, or else moves the cursor to the first record of the next partition.
    fn next_record(&mut self) -> Option<TrackedRecord> {
        if let Some(cursor) = &mut self.cursor
            && let Some(record) = cursor.remaining.next()
        {
            cursor.position = record.end;
            return Some((record, self.sources[cursor.place].tracker.clone()));
        }
        let place = self.cursor.as_ref().map_or(0, |cursor| cursor.place + 1);
        let partition = self.records.partitions().get(place)?;
        let mut remaining = partition.clone().into_positioned().peekable();
        let record = remaining.next()?;
        self.cursor = Some(Cursor { place, position: record.end, remaining });
        Some((record, self.sources[place].tracker.clone()))
    }

    fn has_next_record(&mut self) -> bool {
        let Some(cursor) = &mut self.cursor else { return true };
        cursor.remaining.peek().is_some() || cursor.place + 1 < self.records.partitions().len()
    }

    /// Returns `false` if the group could have reassigned the partitions to another member by now.
    fn has_valid_lease(&self) -> bool {
        // Without a group, partitions are never reassigned.
        let Some(membership) = &self.membership else { return true };
        membership.upgrade().is_some_and(|membership| membership.can_fetch())
    }

    /// Returns the changes that move the positions back to the unread records.
    fn rewinds(&self) -> Vec<Rewind> {
        let mut rewinds = Vec::new();
        for (place, (partition, source)) in self.records.partitions().iter().zip(&self.sources).enumerate() {
            let first_unread = match &self.cursor {
                Some(cursor) if place < cursor.place => continue,
                Some(cursor) if place == cursor.place => cursor.position,
                _ => partition.start(),
            };
            rewinds.push(Rewind {
                topic: partition.topic().to_owned(),
                topic_id: source.topic_id,
                partition: partition.partition(),
                from: partition.end(),
                to: first_unread,
                tracker: source.tracker.clone(),
            });
        }
        rewinds
    }
}

/// Moves a fetch position back to the first unread record.
struct Rewind {
    topic: String,
    topic_id: TopicId,
    partition: u32,
    from: Position,
    to: Position,
    tracker: Option<ProcessingTracker>,
}

impl Rewind {
    /// Rewinds, and discards what was prefetched for the old position.
    fn apply(&self, fetcher: &mut Fetcher) {
        if let Some(index) = self.index_if_unmoved(fetcher) {
            fetcher.assignment_mut().set_position(index, FetchPosition::At(self.to));
        }
        if let Some(tracker) = &self.tracker {
            tracker.set_first_unread(None);
        }
    }

    /// Returns the partition's index in the assignment, unless its topic was recreated or its position has moved.
    fn index_if_unmoved(&self, fetcher: &Fetcher) -> Option<usize> {
        let index = fetcher.assignment().index_of(&self.topic, self.partition)?;
        let state = &fetcher.assignment().states()[index];
        if state.topic_id() != self.topic_id || state.fetch_position != FetchPosition::At(self.from) {
            return None;
        }
        Some(index)
    }
}
