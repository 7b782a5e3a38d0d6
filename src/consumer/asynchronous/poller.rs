//! Polls a consumer or reader on its own thread, on behalf of futures that can be dropped at any time.
//!
//! A poll advances the fetch position before the application has received the records. The [`AsyncPoller`] owns the
//! poll in progress and the *unread* records: those that were fetched but not yet returned to the application. Both
//! therefore outlive any future.
//!
//! Invariant: whenever the thread calls a method of the consumer or reader, each partition's fetch position is at or
//! before its first unread record. Therefore no commit, whether explicit, automatic or made by a rebalance listener,
//! can cover an unread record.

use std::future::poll_fn;
use std::iter::Peekable;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::consumer::consumer_record::ConsumerRecord;
use crate::consumer::consumer_records::{ConsumerRecords, IntoConsumerRecords};
use crate::consumer::fetcher::{FetchBound, Fetcher, PollScope};
use crate::consumer::membership::MembershipManager;
use crate::consumer::poll_waiter;
use crate::consumer::position::{FetchPosition, Position};
use crate::consumer::waker::PollWaker;
use crate::error::{Error, ErrorKind, OtherError, Result};
use crate::log::node::Node;
use crate::log::runtime::client_thread::{ClientThread, Reply};
use crate::types::{Offset, TopicId};

/// The longest time for which a consumer returns single records from one poll before it polls again. The limit is
/// needed because only a poll commits automatically, revokes partitions and shows the group that the application is
/// making progress.
const MAX_UNREAD_AGE: Duration = Duration::from_millis(100);

/// A consumer or a reader.
pub(super) trait BlockingClient: 'static {
    /// `true` for a consumer, which must poll regularly for its group's sake. See `MAX_UNREAD_AGE`.
    const HAS_GROUP: bool;

    fn fetcher(&mut self) -> &mut Fetcher;

    /// Polls without a timeout. The result is empty only if the waker interrupts the poll.
    fn poll_until_woken(&mut self) -> Result<ConsumerRecords>;
}

/// Owns the thread on which a consumer or reader runs, and the result of its latest poll.
pub(super) struct AsyncPoller<C> {
    node: Arc<Node>,
    thread: ClientThread<C>,
    waker: PollWaker,
    state: State,
    /// Set once the stream has returned the error of a closed log.
    has_stream_ended: bool,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Polling(Reply<Option<Box<Unread>>>),
    Fetched(Box<Unread>),
    /// The error of a poll, which the application has not received yet.
    Failed(Error),
}

impl State {
    /// Returns the fetched records if `poll_record` has already returned some of them.
    fn partly_returned(&self) -> Option<&Unread> {
        let Self::Fetched(unread) = self else { return None };
        if unread.cursor.is_some() { Some(unread) } else { None }
    }

    /// Takes the result of the latest poll, which must have finished.
    fn take_result(&mut self) -> Result<Option<Box<Unread>>> {
        match std::mem::take(self) {
            Self::Fetched(unread) => Ok(Some(unread)),
            Self::Failed(error) => Err(error),
            Self::Idle | Self::Polling(_) => Ok(None),
        }
    }
}

impl<C: BlockingClient> AsyncPoller<C> {
    pub(super) async fn open(node: Arc<Node>, open: impl FnOnce() -> Result<C> + Send + 'static) -> Result<Self> {
        let thread = ClientThread::open(node.scheduler(), "taffrail-poll", open).await?;
        let waker = thread.call(|client| Ok(client.fetcher().waker().clone())).await?;
        Ok(Self { node, thread, waker, state: State::Idle, has_stream_ended: false })
    }

    /// Returns the records of one poll.
    pub(super) async fn poll(&mut self) -> Result<ConsumerRecords> {
        if self.state.partly_returned().is_some() {
            // Rewind, and fetch only the other records.
            self.start_poll(PollScope::ReadyPartitions);
        }
        let unread = poll_fn(|context| self.poll_unread(context, PollScope::ReadyPartitions)).await?;
        Ok(unread.records)
    }

    /// Returns the next records within `bound`, or `None` once the position has reached its end. Only for a reader.
    pub(super) async fn poll_to(&mut self, bound: FetchBound) -> Result<Option<ConsumerRecords>> {
        loop {
            let checked = bound.clone();
            let check = move |client: &mut C| {
                client.fetcher().refresh_metadata()?;
                client.fetcher().has_reached(&checked)
            };
            // This also rewinds to any unread records, which may be outside the bound.
            let has_reached = self.call(check).await?;
            // Only the error of an earlier poll can be left.
            self.state.take_result()?;
            if has_reached {
                return Ok(None);
            }
            let bound = bound.clone();
            self.start_poll_with(move |client| {
                poll_waiter::poll_to(client.fetcher(), &bound, Duration::MAX).map(Option::unwrap_or_default)
            });
            // If this future is dropped, the bounded poll must not keep later ones from reading other partitions.
            // If it completes, the needless wake-up only ends one later poll early, and that poll is repeated.
            let _interrupt = WakeOnDrop(self.waker.clone());
            poll_fn(|context| self.poll_reply(context)).await;
            let Some(unread) = self.state.take_result()? else { continue };
            return Ok(Some(unread.records));
        }
    }

    /// Returns the next record.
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
            let Some(record) = unread.next_record() else { continue };
            if unread.has_next_record() {
                self.state = State::Fetched(unread);
            }
            return Poll::Ready(Ok(record));
        }
    }

    /// Like [`Self::poll_record`], but ends after it has reported that the log is closed.
    pub(super) fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<ConsumerRecord>>> {
        if self.has_stream_ended {
            return Poll::Ready(None);
        }
        let result = ready!(self.poll_record(context));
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
        if matches!(&self.state, State::Failed(error) if recurs_until_resolved(error)) {
            self.state = State::Idle;
        }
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
        let rewinds = match &self.state {
            State::Fetched(unread) => unread.rewinds(),
            _ => Vec::new(),
        };
        let job = move |client: &mut C| {
            // Move the positions back to the first unread records only for the duration of `operation`.
            for rewind in &rewinds {
                rewind.replace_position(client.fetcher(), rewind.from, rewind.to);
            }
            let result = operation(client);
            for rewind in &rewinds {
                rewind.replace_position(client.fetcher(), rewind.to, rewind.from);
            }
            result
        };
        self.thread.call(job).await
    }

    /// Takes the unread records, polling until there are some.
    fn poll_unread(&mut self, context: &mut Context<'_>, scope: PollScope) -> Poll<Result<Box<Unread>>> {
        loop {
            ready!(self.poll_reply(context));
            match self.state.take_result()? {
                Some(unread) if unread.has_valid_lease() => return Poll::Ready(Ok(unread)),
                // The partitions may have been reassigned. Put the records back, so that the next poll rewinds to them.
                Some(unread) => self.state = State::Fetched(unread),
                None => {}
            }
            self.start_poll(scope);
        }
    }

    fn start_poll(&mut self, scope: PollScope) {
        self.start_poll_with(move |client| {
            client.fetcher().set_scope(scope);
            let result = client.poll_until_woken();
            client.fetcher().set_scope(PollScope::ReadyPartitions);
            result
        });
    }

    fn start_poll_with(&mut self, poll: impl FnOnce(&mut C) -> Result<ConsumerRecords> + Send + 'static) {
        let reply = self.rewind_and_run(|client| {
            let records = poll(client)?;
            let unread = Unread::new(records, client.fetcher());
            Ok(unread.map(Box::new))
        });
        self.state = State::Polling(reply);
    }

    /// Waits for the poll in progress, if there is one, and stores its result.
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // Polling the reply resumes any panic of the rebalance listener. Take the state first, so that such a panic
        // leaves it `Idle`.
        self.state = match std::mem::take(&mut self.state) {
            State::Polling(mut reply) => match Pin::new(&mut reply).poll(context) {
                Poll::Pending => State::Polling(reply),
                Poll::Ready(Ok(Some(unread))) => State::Fetched(unread),
                Poll::Ready(Ok(None)) => State::Idle,
                Poll::Ready(Err(error)) => State::Failed(error),
            },
            state => state,
        };
        if matches!(self.state, State::Polling(_)) { Poll::Pending } else { Poll::Ready(()) }
    }

    async fn interrupt_poll(&mut self) {
        if matches!(self.state, State::Polling(_)) {
            self.waker.wake();
            poll_fn(|context| self.poll_reply(context)).await;
        }
    }

    /// Discards the unread records. Queues `job` to run after the positions have moved back to them.
    fn rewind_and_run<R: Send + 'static>(
        &mut self,
        job: impl FnOnce(&mut C) -> Result<R> + Send + 'static,
    ) -> Reply<R> {
        if let State::Fetched(unread) = &self.state {
            let rewinds = unread.rewinds();
            self.thread.submit(move |client| {
                for rewind in rewinds {
                    rewind.apply(client.fetcher());
                }
            });
            self.state = State::Idle;
        }
        self.thread.call(job)
    }
}

impl<C> Drop for AsyncPoller<C> {
    fn drop(&mut self) {
        // `is_inherited` is true in a forked child process, where the thread does not exist.
        if !self.thread.is_inherited() {
            // End any poll in progress, so that the thread drops the client.
            self.waker.wake();
        }
    }
}

struct WakeOnDrop(PollWaker);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.wake();
    }
}

/// Returns `true` if polls keep returning `error` until the application seeks, pauses or unassigns the partition.
fn recurs_until_resolved(error: &Error) -> bool {
    error.kind() == ErrorKind::Corruption
        || matches!(
            error,
            Error::OffsetOutOfRange { .. }
                | Error::LogTruncation { .. }
                | Error::Other(OtherError::NoCommittedOffset { .. } | OtherError::InputNotCommitted { .. })
                | Error::DecompressedSizeExceeded { .. }
        )
}

/// The result of a poll, of which at least one record has not been returned to the application.
struct Unread {
    records: ConsumerRecords,
    /// The topic id of each partition of `records`, in the same order.
    topic_ids: Vec<TopicId>,
    /// `None` until a single record has been returned.
    cursor: Option<Cursor>,
    membership: Option<Weak<MembershipManager>>,
    fetched_at: MonotonicTime,
}

/// How far the records of a poll have been returned one at a time.
struct Cursor {
    /// The place of the current partition in the poll's result. All records of the partitions before it were returned.
    slot: usize,
    /// The offset of the last record that was returned. It is in the current partition.
    last_returned: Offset,
    /// The current partition's other records.
    remaining: Peekable<IntoConsumerRecords>,
}

impl Unread {
    /// Returns `None` if `records` is empty.
    fn new(records: ConsumerRecords, fetcher: &Fetcher) -> Option<Self> {
        if records.is_empty() {
            return None;
        }
        let mut topic_ids = Vec::with_capacity(records.partitions().len());
        for partition in records.partitions() {
            let index = fetcher.assignment().index_of(partition.topic(), partition.partition())?;
            topic_ids.push(fetcher.assignment().states()[index].topic_id());
        }
        let membership = fetcher.membership().map(Arc::downgrade);
        Some(Self { records, topic_ids, cursor: None, membership, fetched_at: fetcher.now() })
    }

    fn next_record(&mut self) -> Option<ConsumerRecord> {
        if let Some(cursor) = &mut self.cursor
            && let Some(record) = cursor.remaining.next()
        {
            cursor.last_returned = record.offset();
            return Some(record);
        }
        let slot = self.cursor.as_ref().map_or(0, |cursor| cursor.slot + 1);
        let partition = self.records.partitions().get(slot)?;
        let mut remaining = partition.clone().into_iter().peekable();
        let record = remaining.next()?;
        self.cursor = Some(Cursor { slot, last_returned: record.offset(), remaining });
        Some(record)
    }

    fn has_next_record(&mut self) -> bool {
        let Some(cursor) = &mut self.cursor else { return true };
        cursor.remaining.peek().is_some() || cursor.slot + 1 < self.records.partitions().len()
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
        for (slot, (partition, &topic_id)) in self.records.partitions().iter().zip(&self.topic_ids).enumerate() {
            let first_unread = match &self.cursor {
                Some(cursor) if slot < cursor.slot => continue,
                Some(cursor) if slot == cursor.slot => partition.position_after(cursor.last_returned),
                _ => partition.start(),
            };
            rewinds.push(Rewind {
                topic: partition.topic().to_owned(),
                topic_id,
                partition: partition.partition(),
                from: partition.end(),
                to: first_unread,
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
}

impl Rewind {
    /// Rewinds, and discards what was prefetched for the old position.
    fn apply(&self, fetcher: &mut Fetcher) {
        if let Some(index) = self.index_if_at(fetcher, self.from) {
            fetcher.assignment_mut().set_position(index, FetchPosition::At(self.to));
        }
    }

    /// Moves the position from `old` to `new`, and keeps what was prefetched. The caller must restore the position
    /// before the next fetch.
    fn replace_position(&self, fetcher: &mut Fetcher, old: Position, new: Position) {
        if let Some(index) = self.index_if_at(fetcher, old) {
            fetcher.assignment_mut().replace_position(index, new);
            fetcher.update_prefetcher(index);
        }
    }

    /// Returns the partition's index in the assignment, unless its topic was recreated or it is not at `position`.
    fn index_if_at(&self, fetcher: &Fetcher, position: Position) -> Option<usize> {
        let index = fetcher.assignment().index_of(&self.topic, self.partition)?;
        let state = &fetcher.assignment().states()[index];
        if state.topic_id() != self.topic_id || state.fetch_position != FetchPosition::At(position) {
            return None;
        }
        Some(index)
    }
}
