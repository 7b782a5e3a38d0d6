//! Syncs the appends that no caller waits for. Each partition has a [`PartitionFlusher`], which asks the flush threads
//! for a sync in one of three ways:
//!
//! - At the partition's *flush deadline*, the time by which its unsynced appends must be synced.
//! - Immediately, by a *request*.
//! - In the next *round*, if a reader is waiting for records that become visible only once they are synced.
//!
//! The threads also run the checkpoints of the journal. A checkpoint syncs the segments that have data in a full
//! journal file, so that the file can be reused.
//!
//! A round syncs all partitions that readers wait for, and is followed by a pause. Without the pause, a reader that
//! keeps up with even a slow producer would cause constant syncs. That is costly on virtual disks, which allow a
//! limited number of operations per period, and stall every sync for the rest of the period once that limit is reached.
//!
//! A round can be a long series of syncs, and so can the flushes whose deadlines have passed. Before each sync of a
//! series, the thread therefore serves one waiting request to sync a partition whose latest write was small
//! ([`SizeClass::Small`]). An offset commit thus does not wait for the whole series.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::clock::{Clock, MonotonicTime};
use crate::error::Result;
use crate::partition::journal::Journal;
use crate::partition::{AppendTicket, FlushListener, Partition, WeakPartition};
use crate::runtime::parallelism::Parallelism;
use crate::runtime::thread_group::{DiskJob, ThreadGroup};
use crate::util::collections::SortedMap;
use crate::util::size_class::{AtomicSizeClass, FairQueue, SizeClass};
use crate::util::sync::{Condvar, Mutex, Signal, wait_for};

const FLUSH_THREADS: usize = 2;
/// The pause after a round for readers is as long as the round, but at most this long.
const MAX_ROUND_PAUSE: Duration = Duration::from_millis(1);
/// After a flush thread has scheduled or run flushes, it waits this long for more of them to accumulate. Otherwise,
/// each partition would wake the thread twice per flush interval, which costs more than an append.
const COALESCE_DELAY: Duration = Duration::from_millis(1);

/// The queue of partitions with unsynced data. A thread takes only one sync at a time from the shared state. If that
/// sync hangs, the remaining work is thus still available to the thread that replaces it.
#[derive(Debug)]
pub(crate) struct FlushQueue {
    channel: Arc<FlushChannel>,
    /// Tracks how long each sync has run, from `begin` until its guard is dropped. A spare thread replaces one that is
    /// blocked. Once the blocked sync has ended, the group has a *surplus* thread, which exits.
    threads: ThreadGroup,
    /// The flushes that wait for their deadline.
    pending: Mutex<PendingFlushes>,
    /// The syncs of the current round that have yet to start.
    round_syncs: Mutex<VecDeque<(Arc<PartitionFlusher>, AppendTicket)>>,
    next_round: Arc<Mutex<Round>>,
}

/// The partitions that readers wait for.
#[derive(Debug, Default)]
struct Round {
    flushers: Vec<Weak<PartitionFlusher>>,
    /// Whether a [`FlushMessage::Round`] is queued or being handled.
    is_requested: bool,
    /// The number of the latest round that has started. If a round hangs, a replacement thread starts a later one. Only
    /// the latest round may queue the next, or two series of rounds would run side by side.
    number: u64,
}

impl FlushQueue {
    pub(crate) fn new() -> Self {
        Self {
            channel: Arc::new(FlushChannel::default()),
            threads: ThreadGroup::new(FLUSH_THREADS),
            pending: Mutex::new(PendingFlushes::default()),
            round_syncs: Mutex::default(),
            next_round: Arc::default(),
        }
    }

    pub(crate) const fn threads(&self) -> &ThreadGroup {
        &self.threads
    }

    /// Returns a function that queues a checkpoint of `journal`.
    pub(crate) fn checkpoint_requester(&self, journal: Weak<Journal>) -> Box<dyn Fn() + Send + Sync> {
        let channel = Arc::clone(&self.channel);
        Box::new(move || {
            channel.send(FlushMessage::Checkpoint(Weak::clone(&journal)));
        })
    }

    /// Runs the steps of the journal's checkpoint that are due.
    fn continue_checkpoint(&self, journal: &Weak<Journal>) {
        let Some(journal) = journal.upgrade() else { return };
        let mut has_more_steps = true;
        while has_more_steps {
            let _job = self.threads.begin(DiskJob::Flush);
            has_more_steps = journal.checkpoint_step();
        }
    }

    /// Syncs the records that readers are waiting for. Later appends are left to the next round, so that a single sync
    /// of the journal can cover the whole round. Returns the round's number.
    fn sync_round(&self, parallelism: Parallelism) -> u64 {
        let mut round = self.next_round.lock();
        round.number += 1;
        let number = round.number;
        let flushers = std::mem::take(&mut round.flushers);
        drop(round);
        for flusher in flushers {
            let Some(flusher) = flusher.upgrade() else { continue };
            // Clear the flag first, so that a reader can request the records that this round misses.
            flusher.is_in_next_round.swap(false, Ordering::AcqRel);
            if let Some(partition) = flusher.partition() {
                let ticket = partition.log_end_ticket();
                self.round_syncs.lock().push_back((flusher, ticket));
            }
        }
        let classes: Vec<_> = self.round_syncs.lock().iter().map(|(flusher, _)| flusher.size_class()).collect();
        self.run_series(parallelism, &classes, &|| self.run_next_round_sync());
        number
    }

    /// Runs a series of syncs. `classes` has the size class of each partition to sync, and `sync_next` is called once
    /// for each. One waiting small request is served before each call.
    fn run_series(&self, parallelism: Parallelism, classes: &[SizeClass], sync_next: &(dyn Fn() + Sync)) {
        // The series is bulk work if any of its syncs is. Fewer of its syncs may then overlap.
        let size_class = classes.iter().copied().max().unwrap_or_default();
        parallelism.sync_each_in(size_class, classes.len(), &|_| {
            self.run_small_request();
            sync_next();
        });
    }

    fn run_small_request(&self) {
        let Some(flusher) = self.channel.try_receive_small_request() else { return };
        let _job = self.threads.begin(DiskJob::Flush);
        flusher.run_request();
    }

    fn run_next_round_sync(&self) {
        let Some((flusher, ticket)) = self.round_syncs.lock().pop_front() else { return };
        let Some(partition) = flusher.partition() else { return };
        let _job = self.threads.begin(DiskJob::Flush);
        flusher.sync_or_defer(&|| partition.flusher().wait_durable(ticket));
    }

    /// Syncs a round, and calls `sleep` with the pause before the next round can start.
    fn run_round(&self, clock: &dyn Clock, sleep: impl FnOnce(Duration)) {
        let started = clock.monotonic();
        let number = self.sync_round(Parallelism::Threads);
        let elapsed = clock.monotonic().since(started);
        sleep(elapsed.min(MAX_ROUND_PAUSE));
        self.finish_round(number);
    }

    /// Queues the next round if a reader is waiting for it.
    fn finish_round(&self, number: u64) {
        let mut round = self.next_round.lock();
        if round.number != number {
            return;
        }
        round.is_requested = !round.flushers.is_empty();
        if round.is_requested {
            self.channel.send(FlushMessage::Round);
        }
    }

    /// Runs the flushes whose deadline has passed. Must not be used with flush threads: it would take their messages.
    pub(crate) fn tick(&self, now: MonotonicTime) {
        loop {
            while let Some(message) = self.channel.try_receive() {
                match message {
                    FlushMessage::Deadline(flusher) => self.pending.lock().schedule(flusher, now),
                    FlushMessage::Request(flusher) => flusher.run_request(),
                    FlushMessage::Round => {
                        let number = self.sync_round(Parallelism::Serial);
                        self.finish_round(number);
                    }
                    FlushMessage::Checkpoint(journal) => self.continue_checkpoint(&journal),
                    FlushMessage::Stop => break,
                }
            }
            let has_run = self.run_next_expired(now);
            if !has_run {
                return;
            }
        }
    }

    /// Runs the earliest flush if its deadline has passed. Returns `false` if there is none.
    fn run_next_expired(&self, now: MonotonicTime) -> bool {
        let Some(flusher) = self.pending.lock().pop_expired(now) else { return false };
        let _job = self.threads.begin(DiskJob::Flush);
        if let Some(deadline) = flusher.run(now) {
            self.pending.lock().schedule_at(flusher, deadline);
        }
        true
    }

    /// Makes another thread wait for the deadlines of the scheduled flushes, before this thread exits or starts long
    /// work. The earliest flush is sent through the channel again, and the thread that receives it schedules it anew.
    fn hand_over_deadlines(&self) {
        let earliest = self.pending.lock().by_deadline.pop_first();
        if let Some((_, flusher)) = earliest {
            self.channel.send(FlushMessage::Deadline(flusher));
        }
    }

    /// Returns the earliest deadline of the flushes that [`Self::tick`] has postponed, or a past time if it has
    /// messages to receive.
    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        if !self.channel.is_empty() {
            return Some(MonotonicTime(0));
        }
        self.pending.lock().next_deadline()
    }

    /// Makes all threads return from [`Self::run`].
    pub(crate) fn stop_threads(&self) {
        self.channel.send(FlushMessage::Stop);
    }

    /// Runs a flush thread until it is stopped, or no longer needed.
    pub(crate) fn run(&self, clock: &dyn Clock) {
        // This thread may replace one that hangs in a round, and that would therefore never queue the next round.
        if self.next_round.lock().is_requested {
            self.channel.send(FlushMessage::Round);
        }
        let mut has_scheduled_flushes = false;
        loop {
            let has_run_flushes = self.run_all_expired(clock.monotonic());
            let has_left = self.threads.leave_if_surplus();
            if has_left {
                return self.hand_over_deadlines();
            }
            if has_scheduled_flushes || has_run_flushes {
                self.channel.wait_for_urgent(COALESCE_DELAY);
            } else {
                self.wait_for_message_or_deadline(clock);
            }

            has_scheduled_flushes = false;
            let mut message = self.channel.try_receive();
            // Schedule all `Deadline` messages before syncing anything. If the requests pile up, their partitions then
            // reach their deadlines together, and those syncs overlap.
            while let Some(FlushMessage::Deadline(flusher)) = message {
                has_scheduled_flushes = true;
                self.pending.lock().schedule(flusher, clock.monotonic());
                message = self.channel.try_receive();
            }
            match message {
                Some(FlushMessage::Request(flusher)) => {
                    let _job = self.threads.begin(DiskJob::Flush);
                    flusher.run_request();
                }
                Some(FlushMessage::Round) => {
                    self.run_round(clock, |pause| {
                        Signal::default().wait(pause);
                    });
                }
                Some(FlushMessage::Checkpoint(journal)) => {
                    // If this thread alternated between flushes and the checkpoint, the journal could fill up before
                    // the checkpoint ends, and every partition would have to sync its own segment.
                    self.hand_over_deadlines();
                    self.continue_checkpoint(&journal);
                }
                // Pass the message on to the next thread.
                Some(FlushMessage::Stop) => return self.stop_threads(),
                Some(FlushMessage::Deadline(_)) | None => {}
            }
        }
    }

    /// Runs the flushes whose deadline has passed, as one series. Returns `false` if there are none.
    fn run_all_expired(&self, now: MonotonicTime) -> bool {
        let expired = self.pending.lock().expired_classes(now);
        if expired.is_empty() {
            return false;
        }
        self.run_series(Parallelism::Threads, &expired, &|| {
            self.run_next_expired(now);
        });
        true
    }

    fn wait_for_message_or_deadline(&self, clock: &dyn Clock) {
        let deadline = self.pending.lock().next_deadline();
        let timeout = deadline.map(|deadline| deadline.since(clock.monotonic()));
        self.channel.wait(timeout);
    }
}

#[derive(Debug)]
enum FlushMessage {
    /// The partition has unsynced data, and must be synced at its flush deadline.
    Deadline(Arc<PartitionFlusher>),
    /// A request to sync the partition immediately. At most one request per partition is queued.
    Request(Arc<PartitionFlusher>),
    /// A request to sync the partitions that readers wait for.
    Round,
    /// A request to continue the journal's checkpoint. At most one is queued.
    Checkpoint(Weak<Journal>),
    Stop,
}

impl FlushMessage {
    const fn is_urgent(&self) -> bool {
        !matches!(self, Self::Deadline(_))
    }
}

/// Passes messages to the flush threads. Unlike a general channel, it does not wake a thread for each message.
#[derive(Debug, Default)]
struct FlushChannel {
    state: Mutex<ChannelState>,
    has_messages: Condvar,
}

#[derive(Debug, Default)]
struct ChannelState {
    /// The messages that only announce a deadline. They are received first, because handling them takes no I/O.
    deadlines: VecDeque<FlushMessage>,
    urgent: FairQueue<FlushMessage>,
    /// The number of threads in [`FlushChannel::wait_for_urgent`]. They soon look for messages without being woken.
    coalescing_threads: usize,
}

impl ChannelState {
    fn is_empty(&self) -> bool {
        self.deadlines.is_empty() && self.urgent.is_empty()
    }
}

impl FlushChannel {
    fn send(&self, message: FlushMessage) {
        let mut state = self.state.lock();
        let must_wake = message.is_urgent() || state.coalescing_threads == 0;
        let queue = match &message {
            FlushMessage::Deadline(_) => &mut state.deadlines,
            FlushMessage::Request(flusher) => state.urgent.class_mut(flusher.size_class()),
            FlushMessage::Round | FlushMessage::Checkpoint(_) | FlushMessage::Stop => {
                state.urgent.class_mut(SizeClass::Small)
            }
        };
        queue.push_back(message);
        drop(state);
        if must_wake {
            self.has_messages.notify_one();
        }
    }

    fn is_empty(&self) -> bool {
        self.state.lock().is_empty()
    }

    fn try_receive(&self) -> Option<FlushMessage> {
        let mut state = self.state.lock();
        if !state.deadlines.is_empty() {
            return state.deadlines.pop_front();
        }
        let message = state.urgent.pop()?;
        if !state.is_empty() {
            // This thread is about to wait for the disk, and no other may have been woken for the remaining messages.
            self.has_messages.notify_one();
        }
        Some(message)
    }

    fn try_receive_small_request(&self) -> Option<Arc<PartitionFlusher>> {
        let mut state = self.state.lock();
        let small = state.urgent.class_mut(SizeClass::Small);
        let index = small.iter().position(|message| matches!(message, FlushMessage::Request(_)))?;
        let FlushMessage::Request(flusher) = small.remove(index)? else { return None };
        Some(flusher)
    }

    /// If the channel is empty, waits for a message or the timeout.
    fn wait(&self, timeout: Option<Duration>) {
        let mut state = self.state.lock();
        if !state.is_empty() {
            return;
        }
        if let Some(timeout) = timeout {
            wait_for(&self.has_messages, &mut state, timeout);
        } else {
            self.has_messages.wait(&mut state);
        }
    }

    /// If the channel is empty, waits for an urgent message or the timeout. Other messages wake no thread meanwhile.
    fn wait_for_urgent(&self, timeout: Duration) {
        let mut state = self.state.lock();
        if !state.is_empty() {
            return;
        }
        state.coalescing_threads += 1;
        wait_for(&self.has_messages, &mut state, timeout);
        state.coalescing_threads -= 1;
    }
}

/// Queues a partition for the flush threads when it has unsynced data. It is the listener of `partition.flusher()`,
/// the partition's own component, which knows the flush deadline and does the sync.
///
/// A partition is queued at most once, from its first unsynced append until its flush deadline. If callers sync all
/// appends themselves, the partition therefore wakes a flush thread only once per flush interval.
#[derive(Debug, Default)]
pub(crate) struct PartitionFlusher {
    weak_self: Weak<Self>,
    partition: OnceLock<WeakPartition>,
    /// Shared with the partition, so that it can be read under a lock without upgrading `partition`. The upgraded
    /// reference could become the last one, and dropping it would close the partition under that lock.
    size_class: OnceLock<Arc<AtomicSizeClass>>,
    /// Whether the partition waits for its flush deadline, in the channel or in [`PendingFlushes`].
    is_queued: AtomicBool,
    /// Whether a [`FlushMessage::Request`] for the partition has yet to be served.
    is_requested: AtomicBool,
    is_in_next_round: AtomicBool,
    sync_state: Mutex<SyncState>,
    next_round: Arc<Mutex<Round>>,
    /// Weak, because the messages in the channel own their flushers.
    channel: Weak<FlushChannel>,
}

/// Whether a flush thread is syncing a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SyncState {
    #[default]
    Idle,
    Running,
    /// Another sync must follow the running one.
    RunningWithDeferred,
}

impl PartitionFlusher {
    pub(crate) fn new(queue: &FlushQueue) -> Arc<Self> {
        Arc::new_cyclic(|weak_self| Self {
            weak_self: Weak::clone(weak_self),
            next_round: Arc::clone(&queue.next_round),
            channel: Arc::downgrade(&queue.channel),
            ..Self::default()
        })
    }

    pub(crate) fn attach(&self, partition: &Partition) {
        self.partition.get_or_init(|| partition.downgrade());
        self.size_class.get_or_init(|| Arc::clone(partition.flusher().size_class()));
    }

    fn size_class(&self) -> SizeClass {
        self.size_class.get().map_or(SizeClass::Small, |size_class| size_class.get())
    }

    fn partition(&self) -> Option<Partition> {
        self.partition.get()?.upgrade()
    }

    fn send(&self, message: FlushMessage) {
        if let Some(channel) = self.channel.upgrade() {
            channel.send(message);
        }
    }

    fn run_request(&self) {
        // Clear the flag first, so that a request for records that this sync misses is queued again.
        self.is_requested.swap(false, Ordering::AcqRel);
        if let Some(partition) = self.partition() {
            self.sync_or_defer(&|| partition.sync());
        }
    }

    /// Calls `sync`, unless another flush thread is syncing the partition. That thread then requests another sync
    /// when it is done. If this thread waited for it instead, one sync that hangs could block every flush thread.
    fn sync_or_defer(&self, sync: &dyn Fn() -> Result<()>) {
        let mut state = self.sync_state.lock();
        if *state != SyncState::Idle {
            *state = SyncState::RunningWithDeferred;
            return;
        }
        *state = SyncState::Running;
        drop(state);
        // A failed sync poisons the partition or is retried at the flush deadline.
        let _ = sync();
        let previous = std::mem::replace(&mut *self.sync_state.lock(), SyncState::Idle);
        if previous == SyncState::RunningWithDeferred {
            self.on_flush_requested();
        }
    }

    /// Syncs the partition if its flush deadline has passed. Returns the next deadline if the caller must schedule this
    /// flusher again.
    fn run(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let partition = self.partition()?;
        if partition.flusher().deadline().is_some_and(|deadline| deadline <= now) {
            self.sync_or_defer(&|| partition.sync());
        }
        // Clear the flag before reading the deadline, so that a concurrent append queues the partition again.
        self.is_queued.swap(false, Ordering::AcqRel);
        let deadline = partition.flusher().deadline()?;
        if !partition.health().is_writable() {
            return None;
        }
        let was_queued = self.is_queued.swap(true, Ordering::AcqRel);
        if was_queued {
            // A concurrent append has queued the partition already.
            return None;
        }
        // The deadline may be in the past, for example because the sync was deferred. Do not retry in a busy loop.
        let earliest = now.after(Duration::from_millis(1));
        Some(deadline.max(earliest))
    }
}

impl FlushListener for PartitionFlusher {
    fn on_flush_needed(&self) {
        let was_queued = self.is_queued.swap(true, Ordering::AcqRel);
        if !was_queued && let Some(flusher) = self.weak_self.upgrade() {
            self.send(FlushMessage::Deadline(flusher));
        }
    }

    fn on_flush_requested(&self) {
        let was_requested = self.is_requested.swap(true, Ordering::AcqRel);
        if !was_requested && let Some(flusher) = self.weak_self.upgrade() {
            self.send(FlushMessage::Request(flusher));
        }
    }

    fn on_reader_waiting(&self) {
        let was_added = self.is_in_next_round.swap(true, Ordering::AcqRel);
        if was_added {
            return;
        }
        let mut round = self.next_round.lock();
        round.flushers.push(Weak::clone(&self.weak_self));
        if !round.is_requested {
            round.is_requested = true;
            drop(round);
            self.send(FlushMessage::Round);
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
        let deadline = flusher.partition().and_then(|partition| partition.flusher().deadline());
        self.schedule_at(flusher, deadline.unwrap_or(now));
    }

    fn schedule_at(&mut self, flusher: Arc<PartitionFlusher>, deadline: MonotonicTime) {
        self.sequence += 1;
        self.by_deadline.insert((deadline, self.sequence), flusher);
    }

    fn next_deadline(&self) -> Option<MonotonicTime> {
        self.by_deadline.keys().next().map(|(deadline, _)| *deadline)
    }

    /// Returns the size class of each flusher whose deadline has passed.
    fn expired_classes(&self, now: MonotonicTime) -> Vec<SizeClass> {
        let expired = self.by_deadline.iter().take_while(|((deadline, _), _)| *deadline <= now);
        expired.map(|(_, flusher)| flusher.size_class()).collect()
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

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock::ManualClock;
    use crate::types::Timestamp;

    /// A clock that advances by `step` whenever it is read.
    #[derive(Debug)]
    struct SteppingClock {
        time: ManualClock,
        step: Duration,
    }

    impl Clock for SteppingClock {
        fn wall(&self) -> Timestamp {
            self.time.wall()
        }

        fn monotonic(&self) -> MonotonicTime {
            self.time.advance(self.step);
            self.time.monotonic()
        }
    }

    #[test]
    fn next_round_starts_after_a_pause_as_long_as_the_last_up_to_a_limit() {
        let queue = FlushQueue::new();
        let flusher = PartitionFlusher::new(&queue);
        flusher.on_reader_waiting();
        let short = MAX_ROUND_PAUSE / 4;
        for (step, expected_pause) in [(short, short), (MAX_ROUND_PAUSE * 4, MAX_ROUND_PAUSE)] {
            assert!(matches!(queue.channel.try_receive(), Some(FlushMessage::Round)));
            queue.run_round(&SteppingClock { time: ManualClock::at(Timestamp(0)), step }, |pause| {
                assert_eq!(pause, expected_pause);
                flusher.on_reader_waiting();
                assert!(queue.channel.try_receive().is_none(), "another thread could start a round during the pause");
            });
        }
    }

    #[test]
    fn newly_queued_partition_needs_a_tick() {
        let queue = FlushQueue::new();
        PartitionFlusher::new(&queue).on_flush_needed();
        assert_eq!(queue.next_deadline(), Some(MonotonicTime(0)));
        queue.tick(MonotonicTime(1));
        assert_eq!(queue.next_deadline(), None);
    }

    #[test]
    fn series_of_syncs_serves_small_requests_and_leaves_bulk_requests() {
        let queue = FlushQueue::new();
        let [bulk, small] = [SizeClass::Bulk, SizeClass::Small].map(|size_class| {
            let flusher = PartitionFlusher::new(&queue);
            flusher.size_class.get_or_init(Arc::default).set(size_class);
            flusher.on_flush_requested();
            flusher
        });
        let is_waiting = |flusher: &PartitionFlusher| flusher.is_requested.load(Ordering::Acquire);
        queue.run_series(Parallelism::Serial, &[SizeClass::Bulk; 2], &|| assert!(!is_waiting(&small)));
        assert!(is_waiting(&bulk));
    }

    #[test]
    fn only_urgent_messages_wake_a_coalescing_thread() {
        let queue = FlushQueue::new();
        let channel = &queue.channel;
        let deadline_message = FlushMessage::Deadline(PartitionFlusher::new(&queue));
        for (message, should_wake) in [(deadline_message, false), (FlushMessage::Round, true)] {
            std::thread::scope(|scope| {
                scope.spawn(|| channel.wait_for_urgent(Duration::from_secs(3600)));
                while channel.state.lock().coalescing_threads == 0 {
                    std::thread::yield_now();
                }
                channel.send(message);
                let was_still_waiting = channel.has_messages.notify_one();
                assert_eq!(was_still_waiting, !should_wake);
            });
            assert!(channel.try_receive().is_some());
        }
    }
}
