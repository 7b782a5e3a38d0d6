//! A member's concurrent handlers, and the model of the records that its consumer keeps for them. Both simulators use
//! this file.
//!
//! The simulator reads from the log which records a poll has fetched. This model then decides, from the documented
//! rules alone, which of them a poll may return, and where a commit must stop.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::consumer::{ConsumerBuilder, PendingRecord, ProcessingOrder};

use super::rng::Rng;

/// The default of `max_poll_records`.
const MAX_POLL_RECORDS: usize = 500;

/// No simulated record has more bytes of headers.
const MAX_HEADER_BYTES: usize = 32;

/// A consumer's settings for concurrent handlers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandlerSettings {
    order: ProcessingOrder,
    max_records: usize,
    max_bytes: usize,
}

impl HandlerSettings {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        Self {
            order: if rng.one_in(5) { ProcessingOrder::Unordered } else { ProcessingOrder::Key },
            max_records: rng.pick(&[1, 4, 12, 40, 1_000, 1_000]),
            max_bytes: rng.pick(&[1, 300, 64 << 20, 64 << 20, 64 << 20, 64 << 20]),
        }
    }

    pub(crate) fn apply(self, builder: ConsumerBuilder) -> ConsumerBuilder {
        let builder = builder.retry_backoff(Duration::from_millis(100), Duration::from_secs(1));
        builder.processing_order(self.order).max_pending_records(self.max_records).max_pending_bytes(self.max_bytes)
    }

    fn check_limits(self, kind: &str, sizes: &[usize]) {
        // The last record may exceed the limit on bytes.
        let bytes = sizes.iter().sum::<usize>() - sizes.iter().max().unwrap_or(&0);
        assert!(
            sizes.len() <= self.max_records && bytes < self.max_bytes,
            "limits: {kind} records of the sizes {sizes:?} exceed {self:?}"
        );
    }
}

/// What the rules need to know about a record.
#[derive(Clone, Debug)]
pub(crate) struct Content {
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value_len: usize,
}

impl Content {
    fn of(record: &PendingRecord) -> Self {
        Self { key: record.key().map(<[u8]>::to_vec), value_len: record.value().map_or(0, <[u8]>::len) }
    }

    /// Returns the size without the headers.
    fn bytes(&self) -> usize {
        self.key.as_ref().map_or(0, Vec::len) + self.value_len
    }
}

/// A record that the consumer has fetched, and that is not done.
#[derive(Debug)]
struct Unfinished {
    /// The lowest position that stands for the start of this record.
    start: u64,
    /// `None` if the consumer may not have the record, for example because its transaction is in doubt.
    content: Option<Content>,
    attempts: u32,
    /// When a poll may return the record, as far as backoffs are concerned. `None` while it is pending.
    due: Option<MonotonicTime>,
}

/// The model of one assigned partition.
#[derive(Debug, Default)]
struct Queue {
    /// By offset.
    unfinished: BTreeMap<u64, Unfinished>,
    /// The offsets of the records that are done, and that the consumer will not fetch again.
    done: BTreeSet<u64>,
    /// The offset of each key's last returned record.
    last_returned: BTreeMap<Vec<u8>, u64>,
    seek_target: u64,
    has_returned_records: bool,
}

impl Queue {
    /// Returns the unfinished records that the consumer certainly has.
    fn certain(&self) -> impl Iterator<Item = (u64, &Unfinished, &Content)> {
        self.unfinished.iter().filter_map(|(offset, record)| Some((*offset, record, record.content.as_ref()?)))
    }
}

/// A record that a handler has.
#[derive(Debug)]
struct Running<P> {
    partition: P,
    record: PendingRecord,
    /// Whether a seek or the end of the assignment has discarded the record.
    is_lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    Dropped,
}

/// A record whose handler has ended.
pub(crate) struct Ended<P> {
    pub(crate) partition: P,
    pub(crate) offset: u64,
    /// The name of the counter for this kind of end.
    pub(crate) event: &'static str,
}

/// The handlers of one consumer. `P` identifies a partition.
#[derive(Debug)]
pub(crate) struct Handlers<P> {
    settings: HandlerSettings,
    queues: BTreeMap<P, Queue>,
    running: Vec<Running<P>>,
    /// Whether the consumer has gained a partition since it last had no records. It may then hold back more records
    /// than its limits allow.
    has_gained_partitions: bool,
}

/// Events that change the model.
impl<P: Copy + Debug + Ord> Handlers<P> {
    pub(crate) const fn new(settings: HandlerSettings) -> Self {
        Self { settings, queues: BTreeMap::new(), running: Vec::new(), has_gained_partitions: false }
    }

    pub(crate) const fn gain_partition(&mut self) {
        self.has_gained_partitions = true;
    }

    /// Adds a record that the consumer has fetched. If `content` is `None`, it may or may not have done so.
    pub(crate) fn add_fetched(&mut self, partition: P, start: u64, offset: u64, content: Option<Content>) {
        if self.running.is_empty() && self.queues.values().all(|queue| queue.unfinished.is_empty()) {
            self.has_gained_partitions = false;
        }
        let record = Unfinished { start, content, attempts: 0, due: Some(MonotonicTime(0)) };
        let previous = self.queues.entry(partition).or_default().unfinished.insert(offset, record);
        assert!(previous.is_none(), "the unfinished record {offset} of {partition:?} was fetched again");
    }

    /// Checks a record that a poll has returned, and starts its handler. Returns the name of a counter.
    pub(crate) fn start(&mut self, partition: P, record: PendingRecord, now: MonotonicTime) -> &'static str {
        let offset = record.offset().0;
        let content = Content::of(&record);
        let blocker = self.blocker(partition, offset, &content);
        assert!(blocker.is_none(), "key order: {offset} of {partition:?} is returned before {blocker:?} has ended");
        let queue = self.queues.entry(partition).or_default();
        if self.settings.order == ProcessingOrder::Key
            && let Some(key) = &content.key
        {
            let previous = queue.last_returned.insert(key.clone(), offset);
            assert!(previous <= Some(offset), "key order: {offset} of {partition:?} is returned after {previous:?}");
        }
        let Some(unfinished) = queue.unfinished.get_mut(&offset) else {
            panic!("repeated record: {offset} of {partition:?} is returned, but is done or was not fetched");
        };
        assert!(
            unfinished.due.is_some_and(|due| due <= now),
            "repeated record: {offset} of {partition:?} is returned at {now:?}, but is {unfinished:?}"
        );
        unfinished.attempts += 1;
        assert_eq!(record.attempt(), unfinished.attempts, "{offset} of {partition:?} has the wrong attempt number");
        unfinished.due = None;
        unfinished.content = Some(content);
        queue.has_returned_records = true;
        let event = if record.attempt() > 1 {
            "dropped records returned again"
        } else if queue.done.last() > Some(&offset) {
            "records held back for their keys"
        } else {
            "records returned in offset order"
        };
        self.running.push(Running { partition, record, is_lost: false });
        self.settings.check_limits("pending", &self.running_sizes());
        event
    }

    /// Ends the handler with the given index, which must be below [`Self::running_count`].
    pub(crate) fn end(&mut self, index: usize, outcome: Outcome, now: MonotonicTime) -> Ended<P> {
        let Running { partition, record, is_lost } = self.running.swap_remove(index);
        let offset = record.offset().0;
        assert!(record.is_lost() || !is_lost, "{offset} of {partition:?} was discarded, but is not reported as lost");
        match outcome {
            Outcome::Done => record.done(),
            Outcome::Dropped => drop(record),
        }
        if is_lost {
            return Ended { partition, offset, event: "records finished after a seek or rebalance" };
        }
        let queue = self.queues.get_mut(&partition).unwrap();
        if outcome == Outcome::Dropped {
            let unfinished = queue.unfinished.get_mut(&offset).unwrap();
            let backoff_ms = [100, 200, 400, 800].get(unfinished.attempts as usize - 1).unwrap_or(&1_000);
            unfinished.due = Some(now.after(Duration::from_millis(*backoff_ms)));
            return Ended { partition, offset, event: "records dropped" };
        }
        queue.unfinished.remove(&offset);
        queue.done.insert(offset);
        let event = if self.first_unfinished(partition).is_some_and(|first| first < offset) {
            "records finished out of order"
        } else {
            "records finished in order"
        };
        Ended { partition, offset, event }
    }

    /// Drops the lost records of a partition, as their handlers should.
    pub(crate) fn drop_lost(&mut self, partition: P) {
        self.running.retain(|running| running.partition != partition || !running.is_lost);
    }

    pub(crate) fn seek(&mut self, partition: P, target: u64) {
        self.discard_from(partition, target);
        self.queues.entry(partition).or_default().seek_target = target;
    }

    /// Discards the records at and after `target`, which the consumer will fetch again.
    pub(crate) fn discard_from(&mut self, partition: P, target: u64) {
        let queue = self.queues.entry(partition).or_default();
        queue.unfinished.retain(|offset, _| *offset < target);
        queue.done.retain(|offset| *offset < target);
        queue.last_returned.retain(|_, offset| *offset < target);
        queue.seek_target = queue.seek_target.min(target);
        for running in &mut self.running {
            if running.partition == partition && running.record.offset().0 >= target {
                running.is_lost = true;
            }
        }
    }

    /// Discards all records of a partition, because the consumer has moved back to `position`.
    pub(crate) fn discard_all(&mut self, partition: P, position: u64) {
        self.discard_from(partition, position);
        self.queues.entry(partition).or_default().unfinished.clear();
    }

    pub(crate) fn unassign(&mut self, partition: P) {
        self.discard_from(partition, 0);
        self.queues.remove(&partition);
    }
}

/// Queries and checks.
impl<P: Copy + Debug + Ord> Handlers<P> {
    pub(crate) const fn running_count(&self) -> usize {
        self.running.len()
    }

    /// Returns `true` if a record of the partition is pending and not lost.
    pub(crate) fn has_pending(&self, partition: P) -> bool {
        self.running.iter().any(|running| running.partition == partition && !running.is_lost)
    }

    /// Returns `true` if a handler has a record of the partition, even a lost one.
    pub(crate) fn has_running(&self, partition: P) -> bool {
        self.running.iter().any(|running| running.partition == partition)
    }

    /// Returns `true` if a poll has returned a pending record since the partition was assigned.
    pub(crate) fn has_returned_records(&self, partition: P) -> bool {
        self.queues.get(&partition).is_some_and(|queue| queue.has_returned_records)
    }

    /// Returns the offset of the first record that is certainly unfinished.
    pub(crate) fn first_unfinished(&self, partition: P) -> Option<u64> {
        let (offset, ..) = self.queues.get(&partition)?.certain().next()?;
        Some(offset)
    }

    /// Returns the lowest offset that a commit may store, unless all fetched records are certainly done.
    pub(crate) fn lowest_commit(&self, partition: P) -> Option<u64> {
        let (_, first) = self.queues.get(&partition)?.unfinished.first_key_value()?;
        Some(first.start)
    }

    /// Returns the offset of a record that is done although an earlier one is not. A new owner would repeat it.
    pub(crate) fn done_after_gap(&self, partition: P) -> Option<u64> {
        let first = self.first_unfinished(partition)?;
        self.queues[&partition].done.range(first..).next().copied()
    }

    /// Returns `true` if a partition that leaves must finish the record at `offset`, because the record precedes one
    /// that is pending, done or skipped by a seek.
    pub(crate) fn is_in_gap(&self, partition: P, offset: u64) -> bool {
        let Some(queue) = self.queues.get(&partition) else { return false };
        let precedes_pending = queue.unfinished.range(offset..).any(|(_, later)| later.due.is_none());
        precedes_pending || queue.done.last() > Some(&offset) || offset < queue.seek_target
    }

    /// Returns the offset of a record that must end before a poll may return the one at `offset`.
    fn blocker(&self, partition: P, offset: u64, content: &Content) -> Option<u64> {
        if self.settings.order == ProcessingOrder::Unordered || content.key.is_none() {
            return None;
        }
        let has_key = |running: &&Running<P>| running.record.key() == content.key.as_deref();
        if let Some(running) = self.running.iter().filter(has_key).find(|running| running.partition == partition) {
            return Some(running.record.offset().0);
        }
        let mut earlier = self.queues.get(&partition)?.certain().take_while(|(earlier, ..)| *earlier < offset);
        earlier.find(|(.., other)| other.key == content.key).map(|(earlier, ..)| earlier)
    }

    /// Checks that a poll that has returned `count` records has left none of the partition's that were ready.
    pub(crate) fn check_none_is_ready(&self, partition: P, count: usize, now: MonotonicTime) {
        let running_bytes: usize = self.running_sizes().iter().map(|bytes| bytes + MAX_HEADER_BYTES).sum();
        let has_room = count < MAX_POLL_RECORDS
            && self.running.len() < self.settings.max_records
            && running_bytes < self.settings.max_bytes;
        let Some(queue) = self.queues.get(&partition).filter(|_| has_room) else { return };
        for (offset, record, content) in queue.certain() {
            let is_due = record.due.is_some_and(|due| due <= now);
            assert!(
                !is_due || self.blocker(partition, offset, content).is_some(),
                "liveness: a poll has left out {offset} of {partition:?}, which is ready: {record:?}"
            );
        }
    }

    fn running_sizes(&self) -> Vec<usize> {
        self.running.iter().map(|running| Content::of(&running.record).bytes()).collect()
    }

    /// Checks the limits on all records that the consumer keeps, whether or not they are pending.
    pub(crate) fn check_limits(&self) {
        if self.has_gained_partitions {
            return;
        }
        let unfinished = self.queues.values().flat_map(Queue::certain).map(|(.., content)| content.bytes());
        let lost = self.running.iter().filter(|running| running.is_lost);
        let sizes: Vec<_> = unfinished.chain(lost.map(|running| Content::of(&running.record).bytes())).collect();
        self.settings.check_limits("unfinished", &sizes);
    }

    /// Checks that the handlers can tell that their records of a partition are lost.
    pub(crate) fn check_all_are_lost(&self, partition: P) {
        for Running { record, .. } in self.running.iter().filter(|running| running.partition == partition) {
            assert!(record.is_lost(), "handover: {record:?} is not lost, but its member has given up the partition");
        }
    }
}
