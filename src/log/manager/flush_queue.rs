//! Syncs the appends that no caller waits for, at each partition's flush deadline or on request. Also runs the
//! journal's checkpoints.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};

use crate::clock::{Clock, MonotonicTime};
use crate::partition::journal::Journal;
use crate::partition::{FlushListener, Partition, WeakPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The queue of partitions with unsynced data.
#[derive(Debug)]
pub(crate) struct FlushQueue {
    sender: Sender<FlushMessage>,
    receiver: Receiver<FlushMessage>,
    /// Flushes that [`Self::tick`] received before their deadline.
    pending: Mutex<PendingFlushes>,
    /// The number of [`FlushMessage::Request`]s in the channel, plus one during a checkpoint.
    request_count: Arc<AtomicUsize>,
}

impl FlushQueue {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = unbounded();
        Self { sender, receiver, pending: Mutex::new(PendingFlushes::default()), request_count: Arc::default() }
    }

    /// Returns a function that queues a checkpoint of `journal`.
    pub(crate) fn checkpoint_requester(&self, journal: Weak<Journal>) -> Box<dyn Fn() + Send + Sync> {
        let sender = self.sender.clone();
        let request_count = Arc::clone(&self.request_count);
        Box::new(move || {
            request_count.fetch_add(1, Ordering::AcqRel);
            // The receiver lives as long as the node.
            let _ = sender.send(FlushMessage::Checkpoint(Weak::clone(&journal)));
        })
    }

    /// Syncs one partition for the journal's checkpoint. Returns `false` if the checkpoint is complete.
    fn continue_checkpoint(&self, journal: &Weak<Journal>) -> bool {
        let has_more = match journal.upgrade() {
            Some(journal) => journal.checkpoint_one(),
            None => false,
        };
        if !has_more {
            self.request_count.fetch_sub(1, Ordering::AcqRel);
        }
        has_more
    }

    /// Runs the flushes whose deadline has passed. Must not be used with flush threads: it would take their messages.
    pub(crate) fn tick(&self, now: MonotonicTime) {
        loop {
            while let Ok(message) = self.receiver.try_recv() {
                match message {
                    FlushMessage::Partition(flusher) => self.pending.lock().schedule(flusher, now),
                    FlushMessage::Request(flusher) => flusher.run_request(),
                    FlushMessage::Checkpoint(journal) => {
                        let has_more = self.continue_checkpoint(&journal);
                        if has_more {
                            self.send(FlushMessage::Checkpoint(journal));
                        }
                    }
                    FlushMessage::Stop => break,
                }
            }
            let Some(flusher) = self.pending.lock().pop_expired(now) else { return };
            if let Some(deadline) = flusher.run(now) {
                self.pending.lock().schedule_at(flusher, deadline);
            }
        }
    }

    /// Returns the earliest deadline of the flushes that [`Self::tick`] has postponed, or a past time if a flush has
    /// been requested.
    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        if self.request_count.load(Ordering::Acquire) > 0 {
            return Some(MonotonicTime(0));
        }
        self.pending.lock().next_deadline()
    }

    /// Makes one thread return from [`Self::run`].
    pub(crate) fn stop_one_thread(&self) {
        self.send(FlushMessage::Stop);
    }

    fn send(&self, message: FlushMessage) {
        // The send cannot fail, because `self` owns the receiver.
        let _ = self.sender.send(message);
    }

    /// Runs a flush thread until it is stopped.
    pub(crate) fn run(&self, clock: &dyn Clock) {
        let mut pending = PendingFlushes::default();
        let mut checkpoint = None;
        loop {
            let now = clock.monotonic();
            while let Some(flusher) = pending.pop_expired(now) {
                if let Some(deadline) = flusher.run(now) {
                    pending.schedule_at(flusher, deadline);
                }
            }
            // Leave new messages to the other thread until the checkpoint is complete. If it took turns with them, the
            // journal could fill up first, and every partition would have to sync its own segment.
            if let Some(journal) = checkpoint.take() {
                let has_more = self.continue_checkpoint(&journal);
                if has_more {
                    checkpoint = Some(journal);
                }
                continue;
            }
            let message = match pending.next_deadline() {
                Some(deadline) => self.receiver.recv_timeout(deadline.since(clock.monotonic())).ok(),
                None => self.receiver.recv().ok(),
            };
            match message {
                Some(FlushMessage::Partition(flusher)) => pending.schedule(flusher, clock.monotonic()),
                Some(FlushMessage::Request(flusher)) => flusher.run_request(),
                Some(FlushMessage::Checkpoint(journal)) => checkpoint = Some(journal),
                Some(FlushMessage::Stop) => return,
                None => {}
            }
        }
    }
}

#[derive(Debug)]
enum FlushMessage {
    /// The partition has unsynced data, and must be synced at its flush deadline.
    Partition(Arc<PartitionFlusher>),
    /// A request to sync the partition immediately. At most one request per partition is queued.
    Request(Arc<PartitionFlusher>),
    /// A request to continue the journal's checkpoint. At most one is queued.
    Checkpoint(Weak<Journal>),
    Stop,
}

/// Queues a partition for the flush threads when it has unsynced data.
///
/// A partition is queued at most once, from its first unsynced append until its flush deadline. If callers sync all
/// appends themselves, the partition therefore wakes a flush thread only once per flush interval.
#[derive(Debug)]
pub(crate) struct PartitionFlusher {
    weak_self: Weak<Self>,
    partition: OnceLock<WeakPartition>,
    is_queued: AtomicBool,
    is_requested: AtomicBool,
    queue: Sender<FlushMessage>,
    request_count: Arc<AtomicUsize>,
}

impl PartitionFlusher {
    pub(crate) fn new(queue: &FlushQueue) -> Arc<Self> {
        Arc::new_cyclic(|weak_self| Self {
            weak_self: Weak::clone(weak_self),
            partition: OnceLock::new(),
            is_queued: AtomicBool::new(false),
            is_requested: AtomicBool::new(false),
            queue: queue.sender.clone(),
            request_count: Arc::clone(&queue.request_count),
        })
    }

    pub(crate) fn attach(&self, partition: &Partition) {
        self.partition.get_or_init(|| partition.downgrade());
    }

    fn partition(&self) -> Option<Partition> {
        self.partition.get()?.upgrade()
    }

    fn run_request(&self) {
        self.request_count.fetch_sub(1, Ordering::AcqRel);
        // Clear the flag first, so that a request for records that this sync misses is queued again.
        self.is_requested.swap(false, Ordering::AcqRel);
        if let Some(partition) = self.partition() {
            // A failed sync poisons the partition or is retried at the flush deadline.
            let _ = partition.sync();
        }
    }

    /// Syncs the partition if its flush deadline has passed. Returns the next deadline if the caller must schedule this
    /// flusher again.
    fn run(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let partition = self.partition()?;
        if partition.flush_deadline().is_some_and(|deadline| deadline <= now) {
            // A failed sync poisons the partition, which logs the error and returns it to later callers.
            let _ = partition.sync();
        }
        // Clear the flag before reading the deadline, so that a concurrent append queues the partition again.
        self.is_queued.swap(false, Ordering::AcqRel);
        let deadline = partition.flush_deadline()?;
        if !partition.is_writable() {
            return None;
        }
        let was_queued = self.is_queued.swap(true, Ordering::AcqRel);
        if was_queued {
            // A concurrent append has queued the partition already.
            return None;
        }
        let earliest = now.after(Duration::from_millis(1));
        Some(deadline.max(earliest))
    }
}

impl FlushListener for PartitionFlusher {
    fn on_flush_needed(&self) {
        let was_queued = self.is_queued.swap(true, Ordering::AcqRel);
        if !was_queued && let Some(flusher) = self.weak_self.upgrade() {
            // The receiver lives as long as the node.
            let _ = self.queue.send(FlushMessage::Partition(flusher));
        }
    }

    fn on_flush_requested(&self) {
        let was_requested = self.is_requested.swap(true, Ordering::AcqRel);
        if !was_requested && let Some(flusher) = self.weak_self.upgrade() {
            self.request_count.fetch_add(1, Ordering::AcqRel);
            // The receiver lives as long as the node.
            let _ = self.queue.send(FlushMessage::Request(flusher));
        }
    }
}

/// Flushes ordered by deadline. A sequence number breaks ties.
#[derive(Debug, Default)]
struct PendingFlushes {
    by_deadline: SortedMap<(MonotonicTime, u64), Arc<PartitionFlusher>>,
    sequence: u64,
}

impl PendingFlushes {
    /// Schedules a flusher at its partition's deadline. If the partition is already synced, schedules it for `now`,
    /// because the flusher must still run to clear its `is_queued` flag.
    fn schedule(&mut self, flusher: Arc<PartitionFlusher>, now: MonotonicTime) {
        let deadline = flusher.partition().and_then(|partition| partition.flush_deadline());
        self.schedule_at(flusher, deadline.unwrap_or(now));
    }

    fn schedule_at(&mut self, flusher: Arc<PartitionFlusher>, deadline: MonotonicTime) {
        self.sequence += 1;
        self.by_deadline.insert((deadline, self.sequence), flusher);
    }

    fn next_deadline(&self) -> Option<MonotonicTime> {
        self.by_deadline.keys().next().map(|(deadline, _)| *deadline)
    }

    /// Removes the earliest flusher if its deadline has passed.
    fn pop_expired(&mut self, now: MonotonicTime) -> Option<Arc<PartitionFlusher>> {
        let entry = self.by_deadline.first_entry()?;
        let (deadline, _) = *entry.key();
        if deadline > now {
            return None;
        }
        Some(entry.remove())
    }
}
