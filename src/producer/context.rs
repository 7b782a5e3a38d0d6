//! State shared by a producer's partition queues: configuration, identity, buffer pool and failures.
//!
//! The producer counts its failed batches, and keeps only the latest error. A *position* is a value of that count.
//! Suppose that a handle sends a record at position 3, and that the count is 4 at the end of its flush. A batch has
//! failed in between, so the flush returns the latest error.
//!
//! A failure is *reported* once a flush of any handle has ended after it. It is *seen* once the application has
//! received an error from this producer in any way, including from a delivery. Closing the log returns a failure that
//! was never seen, with the exceptions in [`ProducerContext::record_failure`] and [`ProducerContext::report_to_log`].

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::buffer_pool::BufferPool;
use super::builder::ProducerConfig;
use super::callers::{Caller, UnflushedCallers};
use super::linger_queue::Pacing;
use super::sync_backlog::SyncBacklog;
use super::sync_thread::{SyncJob, SyncThread};
use super::transaction_manager::TransactionManager;
use crate::error::{CloseReason, Error, OtherError, Result};
use crate::node::Node;
use crate::node::produce::{BatchSender, FailureKey, ProducerTransaction, SenderOptions};
use crate::runtime::clients::client_thread::ClientThread;
use crate::runtime::executor::Task;
use crate::state_machine::ProducerIdentity;
use crate::types::{Acks, ProducerId};
use crate::util::sync::Mutex;

pub(super) struct ProducerContext {
    pub(super) node: Arc<Node>,
    pub(super) config: ProducerConfig,
    /// Set if the producer is idempotent but not transactional.
    pub(super) producer_id: Option<ProducerId>,
    pub(super) buffer_pool: Arc<BufferPool>,
    pub(super) sync_backlog: SyncBacklog,
    /// Set if the producer is transactional.
    pub(super) txn_manager: Option<Arc<TransactionManager>>,
    pub(super) mode: SendMode,
    /// Counted only in a cluster. A close watches this number to tell whether the producer is making progress.
    pub(super) acknowledged_batches: AtomicU64,
    /// Set by the first send with a callback, or when an async producer is opened.
    pub(super) thread: OnceLock<ProducerThread>,
    /// The memory of the callbacks that have not returned yet.
    pub(super) callback_bytes: AtomicUsize,
    /// In a standalone log, the thread that blocks on the disk for `run_with_timeout`, so that the caller can time out.
    /// It is started on first use.
    sync_thread: OnceLock<SyncThread>,
    /// The number of failed batches. It changes only under the lock of `failures`.
    failure_count: AtomicU64,
    failures: Mutex<Failures>,
    unflushed_callers: UnflushedCallers,
    waiting_callers: AtomicUsize,
}

/// How a producer's batches reach their partitions.
pub(super) enum SendMode {
    /// The thread that flushes a batch also appends it. Whoever waits for the batch then syncs it.
    Standalone,
    /// Flushing a batch only queues it for a background task, which sends it until it is acknowledged or has failed.
    Cluster(Arc<dyn BatchSender>),
}

impl SendMode {
    pub(super) fn pacing(&self, delivery_timeout: Duration) -> Pacing {
        match self {
            Self::Standalone => Pacing::Individual,
            // Batches leave together, in periodic rounds. A batch's wait for the next round counts towards its delivery
            // timeout, and must leave most of that time for the request.
            Self::Cluster(_) => Pacing::Rounds { max_interval: delivery_timeout / 10 },
        }
    }

    /// Calls `send`. In a cluster, the batches that it sends share requests.
    pub(super) fn send_together(&self, mut send: impl FnMut()) {
        match self {
            Self::Standalone => send(),
            Self::Cluster(sender) => sender.send_together(&mut send),
        }
    }
}

/// Counts a thread in [`ProducerContext::waiting_callers`] until it is dropped.
pub(super) struct WaitingCaller<'a>(&'a AtomicUsize);

impl Drop for WaitingCaller<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The thread that waits for syncs on behalf of delivery callbacks and futures, and then runs the callbacks and wakes
/// the futures.
pub(super) struct ProducerThread {
    pub(super) jobs: ClientThread<()>,
    pub(super) role: ThreadRole,
    /// Fails the unacknowledged batches if the node fails, so that their callbacks run.
    pub(super) _failure_watch: Task<()>,
}

#[derive(PartialEq, Eq)]
pub(super) enum ThreadRole {
    Callbacks,
    /// The thread also does the blocking work of a send, because the caller is an async task.
    CallbacksAndAppends,
}

/// Tracks failed batches so that `flush` can report them.
#[derive(Debug, Default)]
struct Failures {
    /// The failure count when a flush of any handle last reported failures.
    reported: u64,
    last: Option<Error>,
    /// The first failure since the application last received one from this producer.
    unseen: Option<FailureKey>,
}

impl Failures {
    fn mark_seen(&mut self, node: &Node) {
        if let Some(key) = self.unseen.take() {
            node.unseen_failures().remove(key);
        }
    }
}

/// The failures that one handle of a producer has yet to report, like a file's copy of `errseq_t` in Linux.
///
/// The handles share their batches, so a failure is not attributed to any of them. A handle instead reports all
/// failures after a position, which is a value of the producer's failure count.
///
/// Suppose that callers A and B send through one shared handle, and that their batch fails. A flushes, and gets the
/// error. If B flushes on the thread or task that sent, [`UnflushedCallers`] makes that flush fail too. B may also
/// flush from elsewhere, so the handle keeps failing until it sends again, with an error that names the remedy.
///
/// Each row shows what an event makes of a [`CursorState`]. The last column is the state in which a clone starts.
///
/// | State        | Send   | Successful flush | Failed flush | New clone    |
/// |--------------|--------|------------------|--------------|--------------|
/// | `Flushed`    | `Sent` | `Flushed`        | `Flushed`    | `Flushed`    |
/// | `Sent`       | `Sent` | `Flushed`        | `Unresolved` | `Unresolved` |
/// | `Unresolved` | `Sent` | `Flushed`        | `Unresolved` | `Unresolved` |
///
/// As an exception, a transactional producer is `Flushed` after a failed flush too.
pub(super) struct FailureCursor {
    /// The state until the handle sends a record. It is never `Sent`.
    initial: CursorState,
    /// The position of [`CursorState::Sent`]. It has its own field because a send has only a shared reference.
    first_send: OnceLock<u64>,
}

/// Which records a handle's next flush must answer for. Each state has the position after which failures count.
#[derive(Clone, Copy)]
enum CursorState {
    /// There are no such records. The position is the failure count when the handle was created or last flushed.
    Flushed(u64),
    /// The handle has sent records since its last flush. The position is the failure count before the first of them.
    Sent(u64),
    /// The handle has sent nothing since it was cloned or flushed, but its flush may be meant to cover earlier records,
    /// whose position this is. Either the handle from which it was cloned had not flushed them successfully, or its own
    /// flush of them has failed.
    ///
    /// Suppose that a handle sends a record at position 3, and that the batch fails, which makes the count 4. The
    /// handle's flush returns the error, and its state becomes `Unresolved(3)`. A second flush sees that the count is
    /// above 3, and fails too. Once the handle sends again, its state is `Sent(4)`, and its flush can succeed.
    Unresolved(u64),
}

/// The failures that one flush reports.
#[derive(Clone, Copy)]
pub(super) struct FlushPosition {
    caller: Caller,
    /// The flush reports the failures after this position as its own.
    own: u64,
    /// If there are none, a failure after this position still fails the flush, with
    /// [`OtherError::FlushOfOtherHandle`]. Despite its name, that error also serves a handle that repeats its own
    /// failed flush. See [`CursorState::Unresolved`].
    unresolved: Option<u64>,
}

impl FailureCursor {
    /// Returns a cursor that is past all failures so far.
    pub(super) fn new(context: &ProducerContext) -> Self {
        Self::starting_at(CursorState::Flushed(context.failure_count()))
    }

    const fn starting_at(initial: CursorState) -> Self {
        Self { initial, first_send: OnceLock::new() }
    }

    fn state(&self) -> CursorState {
        match self.first_send.get() {
            Some(&position) => CursorState::Sent(position),
            None => self.initial,
        }
    }

    /// Returns the cursor for a clone of the handle. The clone may have been made only to flush the handle's records.
    pub(super) fn for_clone(&self, context: &ProducerContext) -> Self {
        self.successor(context.failure_count())
    }

    /// Returns the cursor for a clone, or for this handle after a failed flush. `failure_count` is the current count.
    fn successor(&self, failure_count: u64) -> Self {
        let state = match self.state() {
            CursorState::Flushed(_) => CursorState::Flushed(failure_count),
            CursorState::Sent(position) | CursorState::Unresolved(position) => CursorState::Unresolved(position),
        };
        Self::starting_at(state)
    }

    /// Notes that the handle has added a record to a batch. `position` is the failure count from before it did so.
    #[inline]
    pub(super) fn record_send(&self, context: &ProducerContext, caller: Caller, position: u64) {
        self.first_send.get_or_init(|| position);
        // A transaction answers for all of its records, whoever has sent them.
        if context.txn_manager.is_none() {
            context.unflushed_callers.insert(caller, position);
        }
    }

    /// Returns the positions for a flush that starts now. [`FlushPosition::own`] is the earliest of these:
    ///
    /// - the position of this handle, unless it is `Unresolved`
    /// - the position of the caller's first unflushed record, through whichever handle the caller has sent it
    /// - the position up to which any flush has reported, because the handles of later failures may have been dropped
    pub(super) fn flush_position(&self, context: &ProducerContext, caller: Caller) -> FlushPosition {
        let mut earliest = context.failures.lock().reported;
        if let Some(caller_position) = context.unflushed_callers.position(caller) {
            earliest = earliest.min(caller_position);
        }
        match self.state() {
            CursorState::Flushed(position) | CursorState::Sent(position) => {
                FlushPosition { caller, own: position.min(earliest), unresolved: None }
            }
            CursorState::Unresolved(position) => FlushPosition { caller, own: earliest, unresolved: Some(position) },
        }
    }
}

impl ProducerContext {
    pub(super) fn new(
        node: Arc<Node>,
        config: ProducerConfig,
        producer_id: Option<ProducerId>,
        txn_manager: Option<Arc<TransactionManager>>,
    ) -> Arc<Self> {
        let transaction = txn_manager.clone().map(|manager| manager as _);
        let options = SenderOptions { acks: config.acks, producer_id, transaction };
        let mode = match node.batch_sender(options) {
            Some(batch_sender) => SendMode::Cluster(batch_sender),
            None => SendMode::Standalone,
        };
        Arc::new(Self {
            mode,
            node,
            txn_manager,
            buffer_pool: BufferPool::new(config.buffer_memory),
            sync_backlog: SyncBacklog::default(),
            acknowledged_batches: AtomicU64::new(0),
            thread: OnceLock::new(),
            callback_bytes: AtomicUsize::new(0),
            sync_thread: OnceLock::new(),
            failure_count: AtomicU64::new(0),
            failures: Mutex::default(),
            unflushed_callers: UnflushedCallers::new(),
            waiting_callers: AtomicUsize::new(0),
            producer_id,
            config,
        })
    }

    /// Returns the thread that appends an async producer's batches, or `None` if the producer is not async.
    #[inline]
    pub(super) fn append_thread(&self) -> Option<&ClientThread<()>> {
        let thread = self.thread.get()?;
        if thread.role == ThreadRole::CallbacksAndAppends { Some(&thread.jobs) } else { None }
    }

    /// Returns `true` if the producer's own thread appends its batches, because the callers are async tasks.
    #[inline]
    pub(super) fn is_async(&self) -> bool {
        self.append_thread().is_some()
    }

    /// Runs `job`, which may block on the disk, and returns its result. Returns `None` after `timeout`, in which case
    /// the job may or may not run. If no thread can be started, the caller runs the job without a timeout.
    pub(super) fn run_with_timeout(&self, timeout: Duration, job: SyncJob) -> Option<Result<()>> {
        if let Some(thread) = self.sync_thread.get() {
            return thread.run(timeout, job);
        }
        match SyncThread::start(self.node.scheduler()) {
            Ok(thread) => self.sync_thread.get_or_init(|| thread).run(timeout, job),
            // Usually, the log is closed or has no background threads. The caller still needs the job's result.
            Err(_) => Some(job()),
        }
    }

    /// Waits until the unsynced batches are within their limit. Returns [`Error::BufferExhausted`] after `timeout`.
    /// Does nothing in a cluster, where a batch keeps its buffer until it is acknowledged.
    pub(super) fn wait_for_sync_backlog(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let SendMode::Standalone = self.mode else { return Ok(()) };
        let limit = self.config.max_unsynced_bytes;
        if !self.sync_backlog.exceeds(limit) {
            return Ok(());
        }
        let context = Arc::clone(self);
        let sync = move || {
            context.sync_backlog.sync_excess(limit);
            Ok(())
        };
        self.run_with_timeout(timeout, Box::new(sync)).unwrap_or(Err(Error::BufferExhausted { limit }))
    }

    /// Runs `work` on the calling thread, or queues it for the producer's thread if the producer is async.
    pub(super) fn run_blocking(&self, work: impl FnOnce() + Send + 'static) {
        match self.append_thread() {
            Some(thread) => thread.submit(|()| work()),
            None => work(),
        }
    }

    /// In a cluster, returns the number of threads that are blocked until records are acknowledged.
    pub(super) fn waiting_callers(&self) -> usize {
        self.waiting_callers.load(Ordering::Relaxed)
    }

    pub(super) fn register_waiting_caller(&self) -> WaitingCaller<'_> {
        self.waiting_callers.fetch_add(1, Ordering::Relaxed);
        WaitingCaller(&self.waiting_callers)
    }

    #[cold]
    pub(super) fn closed_error(&self) -> Error {
        let reason = self.node.closing_reason().unwrap_or(CloseReason::ProducerClosed);
        self.node.env().client_closed_error(reason)
    }

    /// Records a failed batch. This also fails the open transaction, if any.
    pub(super) fn record_failure(&self, error: &Error) {
        if let Some(txn_manager) = &self.txn_manager {
            txn_manager.record_failure(error);
        }
        let mut failures = self.failures.lock();
        self.failure_count.fetch_add(1, Ordering::AcqRel);
        failures.last = Some(error.clone());
        // The records of a deleted topic would be gone anyway.
        if failures.unseen.is_none() && !matches!(error, Error::UnknownTopic { .. }) {
            failures.unseen = self.report_to_log(error);
        }
    }

    /// Makes closing the log return `error`. Does nothing with [`Acks::None`], which turns such reports off, or for a
    /// transactional producer, whose commit returns the failure.
    pub(super) fn report_to_log(&self, error: &Error) -> Option<FailureKey> {
        if self.config.acks == Acks::None || self.txn_manager.is_some() {
            return None;
        }
        self.node.unseen_failures().add(error.clone())
    }

    /// Records that the application receives a failure, so that closing the log need not report those so far.
    pub(super) fn mark_failures_seen(&self) {
        self.failures.lock().mark_seen(&self.node);
    }

    pub(super) fn last_failure(&self) -> Option<Error> {
        self.failures.lock().last.clone()
    }

    #[inline]
    pub(super) fn failure_count(&self) -> u64 {
        self.failure_count.load(Ordering::Acquire)
    }

    pub(super) fn has_unreported_failures(&self) -> bool {
        let failures = self.failures.lock();
        self.failure_count() > failures.reported
    }

    /// Moves `cursor` past all failures so far, and marks them as reported.
    pub(super) fn discard_failures(&self, cursor: &mut FailureCursor) {
        let mut failures = self.failures.lock();
        failures.reported = self.failure_count();
        *cursor = FailureCursor::starting_at(CursorState::Flushed(failures.reported));
    }

    /// Ends a flush, and marks all failures so far as reported. Returns the latest failure if it came after `position`,
    /// which is from [`FailureCursor::flush_position`]. Always succeeds with [`Acks::None`].
    pub(super) fn report_failures(&self, cursor: &mut FailureCursor, position: FlushPosition) -> Result<()> {
        self.unflushed_callers.remove(position.caller);
        let mut failures = self.failures.lock();
        let failure_count = self.failure_count();
        failures.reported = failure_count;
        failures.mark_seen(&self.node);
        let result = self.check_failures(failures.last.as_ref(), failure_count, position);
        // Flushing again does not store the failed records, so the handle that sent them keeps failing until its next
        // send. A transactional producer instead aborts, and starts afresh.
        *cursor = if result.is_err() && self.txn_manager.is_none() {
            cursor.successor(failure_count)
        } else {
            FailureCursor::starting_at(CursorState::Flushed(failure_count))
        };
        result
    }

    fn check_failures(&self, last: Option<&Error>, failure_count: u64, position: FlushPosition) -> Result<()> {
        let Some(last) = last else { return Ok(()) };
        if self.config.acks == Acks::None {
            return Ok(());
        }
        let has_failed_since = |position: u64| failure_count > position;
        if has_failed_since(position.own) {
            if self.txn_manager.is_some() {
                // The transaction will be aborted, so none of its records are in doubt.
                return Err(last.clone());
            }
            return Err(last.clone().during_flush());
        }
        if position.unresolved.is_some_and(has_failed_since) {
            return Err(Error::Other(OtherError::FlushOfOtherHandle { cause: Arc::new(last.clone()) }));
        }
        Ok(())
    }
}

impl ProducerTransaction for TransactionManager {
    fn transactional_id(&self) -> &str {
        &self.id
    }

    fn prepare_send(&self) -> Result<ProducerIdentity> {
        self.mark_registered()
    }
}
