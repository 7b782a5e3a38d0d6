//! The records returned by one poll.
//!
//! A [`PartitionRecords`] always contains at least one *visible* record: one that iteration returns, unlike a
//! transaction marker or a record that the isolation level hides.

use std::iter::FusedIterator;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, slice, vec};

use super::consumer_record::{ConsumerRecord, ConsumerRecordView};
use super::membership::PollLease;
use super::position::Position;
use crate::partition::{FetchData, FetchedRecords, IntoFetchedRecords};
use crate::types::Offset;

/// The records that a poll has returned, from all partitions that had some.
///
/// This value keeps the underlying bytes and segment files alive, so later changes to the log do not affect it. The
/// records are already validated, so iteration cannot fail.
///
/// Iterating by reference returns [`ConsumerRecordView`]s, which borrow from this value. Iterating by value returns
/// [`ConsumerRecord`]s, which can be stored or sent to other threads. Both know their topic and partition, and neither
/// copies any data. Each partition's records are adjacent and in offset order. The order of the partitions is
/// unspecified.
///
/// The value is [empty](Self::is_empty) if the poll found no records.
///
/// If a group's member may have lost its partitions while it is still processing these records, iteration **ends
/// early**. That happens if the member exceeds [`max_poll_interval`](super::ConsumerBuilder::max_poll_interval), or is
/// cut off from its group for a session timeout. No commit covers the other records, and the partitions' owner receives
/// them later. Once the member has polled again, committed or closed in time, the records can be read without this
/// limit.
///
/// ```
/// # use std::time::Duration;
/// # use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// # log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
/// let records = consumer.poll(Duration::from_secs(1))?;
/// for partition in records.partitions() {
///     println!("partition {} continues at {}", partition.partition(), partition.next_offset());
///     for record in partition {
///         println!("{:?}", record.value_str());
///     }
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Default)]
#[doc(alias = "poll")]
pub struct ConsumerRecords {
    partitions: Vec<PartitionRecords>,
    pub(super) time_since_first_failure: Option<Duration>,
}

impl ConsumerRecords {
    /// Wraps `partitions`, which must have at most one entry for each partition.
    pub(super) const fn new(partitions: Vec<PartitionRecords>) -> Self {
        Self { partitions, time_since_first_failure: None }
    }

    /// Returns an upper bound on the number of records, without iterating over them.
    pub(super) fn max_count(&self) -> usize {
        self.partitions.iter().flat_map(PartitionRecords::fetches).map(FetchData::max_record_count).sum()
    }

    /// Makes the iterators withhold the records once `lease` has ended.
    pub(super) fn limit_to(&mut self, lease: &Arc<PollLease>) {
        for partition in &mut self.partitions {
            partition.lease = Some(Arc::clone(lease));
        }
    }

    /// Returns for how long the only record of this poll has been failing, or `None` unless the poll is the retry of a
    /// record that has failed on its own.
    ///
    /// After a [failed transaction](super::ConsumerTransaction#failures) or a
    /// [seek back](crate::Consumer::seek_to_committed), the polls get smaller until they have found the failing record.
    /// Use this time to give up on that record. Choose a limit that is longer than any outage that you expect, because
    /// good records fail during an outage too.
    ///
    /// The time is not stored. It starts again after a restart, and when the partition moves to another member.
    #[must_use]
    pub const fn time_since_first_failure(&self) -> Option<Duration> {
        self.time_since_first_failure
    }

    /// Returns the records by partition, with one entry for each partition that has records.
    ///
    /// Equivalent to Kafka's `partitions` and `records`.
    #[must_use]
    pub fn partitions(&self) -> &[PartitionRecords] {
        &self.partitions
    }

    /// Like [`Self::partitions`], but returns entries that can be sent to other threads.
    #[must_use]
    pub fn into_partitions(self) -> Vec<PartitionRecords> {
        self.partitions
    }

    /// Returns the number of records. This counts them, so it takes linear time.
    #[must_use]
    #[doc(alias = "count")]
    pub fn len(&self) -> usize {
        self.partitions.iter().flat_map(PartitionRecords::fetches).map(|fetched| fetched.records().count()).sum()
    }

    /// Returns `true` if there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns an iterator over the records visible at the configured isolation level.
    pub fn iter(&self) -> ConsumerRecordsIter<'_> {
        ConsumerRecordsIter::new(&self.partitions)
    }
}

impl fmt::Debug for ConsumerRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerRecords").field("partitions", &self.partitions.len()).finish_non_exhaustive()
    }
}

impl<'a> IntoIterator for &'a ConsumerRecords {
    type Item = ConsumerRecordView<'a>;
    type IntoIter = ConsumerRecordsIter<'a>;

    fn into_iter(self) -> ConsumerRecordsIter<'a> {
        self.iter()
    }
}

impl IntoIterator for ConsumerRecords {
    type Item = ConsumerRecord;
    type IntoIter = IntoConsumerRecords;

    fn into_iter(self) -> IntoConsumerRecords {
        IntoConsumerRecords::new(self.partitions)
    }
}

/// The part of [`ConsumerRecords`] that is from one partition. It has at least one record.
#[derive(Clone)]
pub struct PartitionRecords {
    topic: Arc<str>,
    partition: u32,
    /// The fetch position before the poll.
    start: Position,
    first_fetch: FetchData,
    later_fetches: Vec<FetchData>,
    /// Set if a member of a group has polled the records.
    lease: Option<Arc<PollLease>>,
}

impl PartitionRecords {
    /// Wraps `fetched`, which must contain a visible record unless the result is appended to other records.
    pub(super) const fn new(topic: Arc<str>, partition: u32, start: Position, fetched: FetchData) -> Self {
        Self { topic, partition, start, first_fetch: fetched, later_fetches: Vec::new(), lease: None }
    }

    fn fetches(&self) -> impl Iterator<Item = &FetchData> {
        std::iter::once(&self.first_fetch).chain(&self.later_fetches)
    }

    /// Adds the records that follow these in the same partition.
    pub(super) fn append(&mut self, later: Self) {
        self.later_fetches.push(later.first_fetch);
        self.later_fetches.extend(later.later_fetches);
    }

    pub(super) fn last_fetch(&self) -> &FetchData {
        self.later_fetches.last().unwrap_or(&self.first_fetch)
    }

    /// Returns the fetch position before the first record.
    pub(super) const fn start(&self) -> Position {
        self.start
    }

    /// Returns the fetch position after the poll.
    #[cfg(feature = "async")]
    pub(super) fn end(&self) -> Position {
        Position::new(self.next_offset(), self.last_fetch().leader_epoch())
    }

    /// Returns the records, each with the positions around it.
    pub(super) fn into_positioned(self) -> PositionedRecords {
        // The callers check the member's lease themselves, whenever they hand out one of the records.
        PositionedRecords { position: self.start, records: Self { lease: None, ..self }.into_iter() }
    }

    /// Returns the topic name.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the partition index.
    #[must_use]
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// Returns the offset at which the partition's next fetch starts. If iteration has
    /// [ended early](ConsumerRecords), this is the first offset that it has left out.
    ///
    /// To resume from there later, store [`Reader::position`](crate::Reader::position), which also identifies the
    /// topic.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        let end = self.last_fetch().next_offset();
        let withheld = self.lease.as_ref().and_then(|lease| lease.first_withheld(&self.topic, self.partition));
        withheld.map_or(end, |offset| offset.min(end))
    }

    /// Returns the partition's high watermark at the time of the fetch.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.last_fetch().high_watermark()
    }

    /// Returns an iterator over the records, in offset order.
    pub fn iter(&self) -> ConsumerRecordsIter<'_> {
        ConsumerRecordsIter::new(slice::from_ref(self))
    }
}

impl fmt::Debug for PartitionRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartitionRecords")
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .field("offsets", &(self.start.offset..self.next_offset()))
            .finish_non_exhaustive()
    }
}

impl<'a> IntoIterator for &'a PartitionRecords {
    type Item = ConsumerRecordView<'a>;
    type IntoIter = ConsumerRecordsIter<'a>;

    fn into_iter(self) -> ConsumerRecordsIter<'a> {
        self.iter()
    }
}

impl IntoIterator for PartitionRecords {
    type Item = ConsumerRecord;
    type IntoIter = IntoConsumerRecords;

    fn into_iter(self) -> IntoConsumerRecords {
        IntoConsumerRecords::new(vec![self])
    }
}

/// A borrowing iterator over [`ConsumerRecords`] or [`PartitionRecords`].
#[derive(Clone)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct ConsumerRecordsIter<'a> {
    topic: &'a str,
    partition: u32,
    /// The unread records of the current fetch.
    records: FetchedRecords<'a>,
    lease: Option<&'a PollLease>,
    /// The current partition's other fetches.
    later_fetches: slice::Iter<'a, FetchData>,
    later_partitions: slice::Iter<'a, PartitionRecords>,
}

impl<'a> ConsumerRecordsIter<'a> {
    fn new(partitions: &'a [PartitionRecords]) -> Self {
        Self {
            topic: "",
            partition: 0,
            records: FetchedRecords::empty(),
            lease: None,
            later_fetches: [].iter(),
            later_partitions: partitions.iter(),
        }
    }

    /// Moves to the next fetch. Returns `None` if there is none.
    #[inline(never)]
    fn advance(&mut self) -> Option<()> {
        if let Some(fetched) = self.later_fetches.next() {
            self.records = fetched.records();
            return Some(());
        }
        let next = self.later_partitions.next()?;
        self.topic = &next.topic;
        self.partition = next.partition;
        self.records = next.first_fetch.records();
        self.lease = next.lease.as_deref();
        self.later_fetches = next.later_fetches.iter();
        Some(())
    }
}

impl<'a> Iterator for ConsumerRecordsIter<'a> {
    type Item = ConsumerRecordView<'a>;

    #[expect(clippy::inline_always, reason = "a function call per record doubles the iteration time")]
    #[inline(always)]
    fn next(&mut self) -> Option<ConsumerRecordView<'a>> {
        loop {
            if let Some(record) = self.records.next() {
                if admit(self.lease, self.topic, self.partition, record.offset()) {
                    return Some(ConsumerRecordView { topic: self.topic, partition: self.partition, record });
                }
            } else {
                self.advance()?;
            }
        }
    }

    // The inner iterator's `fold` is faster than repeated calls of `next`.
    #[inline]
    fn fold<B, F: FnMut(B, ConsumerRecordView<'a>) -> B>(mut self, initial: B, mut visit: F) -> B {
        let mut folded = initial;
        loop {
            let Self { topic, partition, lease, .. } = self;
            let records = std::mem::replace(&mut self.records, FetchedRecords::empty());
            folded = records.fold(folded, |folded, record| {
                if !admit(lease, topic, partition, record.offset()) {
                    return folded;
                }
                visit(folded, ConsumerRecordView { topic, partition, record })
            });
            if self.advance().is_none() {
                return folded;
            }
        }
    }
}

impl FusedIterator for ConsumerRecordsIter<'_> {}

impl fmt::Debug for ConsumerRecordsIter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerRecordsIter").finish_non_exhaustive()
    }
}

/// An owning iterator over [`ConsumerRecords`] or [`PartitionRecords`].
#[derive(Clone)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct IntoConsumerRecords {
    topic: Arc<str>,
    partition: u32,
    /// The unread records of the current fetch.
    records: IntoFetchedRecords,
    lease: Option<Arc<PollLease>>,
    /// The current partition's other fetches.
    later_fetches: vec::IntoIter<FetchData>,
    later_partitions: vec::IntoIter<PartitionRecords>,
}

impl IntoConsumerRecords {
    fn new(partitions: Vec<PartitionRecords>) -> Self {
        Self {
            topic: Arc::default(),
            partition: 0,
            records: FetchData::default().into_iter(),
            lease: None,
            later_fetches: vec::IntoIter::default(),
            later_partitions: partitions.into_iter(),
        }
    }

    /// Moves to the next fetch. Returns `None` if there is none.
    fn advance(&mut self) -> Option<()> {
        if let Some(fetched) = self.later_fetches.next() {
            self.records = fetched.into_iter();
            return Some(());
        }
        let next = self.later_partitions.next()?;
        self.topic = next.topic;
        self.partition = next.partition;
        self.records = next.first_fetch.into_iter();
        self.lease = next.lease;
        self.later_fetches = next.later_fetches.into_iter();
        Some(())
    }
}

impl Iterator for IntoConsumerRecords {
    type Item = ConsumerRecord;

    fn next(&mut self) -> Option<ConsumerRecord> {
        loop {
            if let Some(record) = self.records.next() {
                if admit(self.lease.as_deref(), &self.topic, self.partition, record.offset()) {
                    return Some(ConsumerRecord { topic: Arc::clone(&self.topic), partition: self.partition, record });
                }
            } else {
                self.advance()?;
            }
        }
    }
}

impl FusedIterator for IntoConsumerRecords {}

impl fmt::Debug for IntoConsumerRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IntoConsumerRecords").finish_non_exhaustive()
    }
}

/// A record, and the fetch positions before and after it.
pub(super) struct PositionedRecord {
    pub(super) record: ConsumerRecord,
    pub(super) start: Position,
    pub(super) end: Position,
}

/// An owning iterator over the [`PositionedRecord`]s of one partition.
pub(super) struct PositionedRecords {
    records: IntoConsumerRecords,
    position: Position,
}

impl Iterator for PositionedRecords {
    type Item = PositionedRecord;

    fn next(&mut self) -> Option<PositionedRecord> {
        let record = self.records.next()?;
        let start = self.position;
        self.position = Position::new(record.offset().plus(1), self.records.records.leader_epoch());
        Some(PositionedRecord { record, start, end: self.position })
    }
}

/// Returns `true` if an iterator may return the record at `offset`. An iterator also asks for the records after one
/// that is withheld, so that the lease learns where each partition must continue.
#[inline]
fn admit(lease: Option<&PollLease>, topic: &str, partition: u32, offset: Offset) -> bool {
    lease.is_none_or(|lease| lease.admit(topic, partition, offset))
}
