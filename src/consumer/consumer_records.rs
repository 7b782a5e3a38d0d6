//! The records returned by one poll.
//!
//! A non-empty [`ConsumerRecords`] always contains at least one *visible* record: one that iteration returns, unlike a
//! transaction marker or a record that the isolation level hides.

use std::iter::FusedIterator;
use std::sync::Arc;

use super::consumer_record::{ConsumerRecord, ConsumerRecordView};
use super::position::Position;
use crate::partition::{FetchData, FetchedRecords, IntoFetchedRecords};
use crate::types::Offset;

/// Records from one partition, returned by a poll.
///
/// This value keeps the underlying bytes and segment files alive, so later changes to the log do not affect it. The
/// records are already validated, so iteration cannot fail.
///
/// Iterating by reference returns [`ConsumerRecordView`]s, which borrow from this value. Iterating by value returns
/// [`ConsumerRecord`]s, which can be stored or sent to other threads. Both know their topic and partition, and neither
/// copies any data.
///
/// The value is [empty](Self::is_empty) if the poll found no records.
#[derive(Clone, Debug, Default)]
#[doc(alias = "poll")]
pub struct ConsumerRecords {
    topic: Arc<str>,
    partition: u32,
    /// The fetch position before the poll.
    start: Position,
    fetched: FetchData,
}

impl ConsumerRecords {
    /// Wraps `fetched`, which must contain at least one visible record.
    pub(super) fn new(topic: Arc<str>, partition: u32, start: Position, fetched: FetchData) -> Self {
        Self { topic, partition, start, fetched }
    }

    /// Returns the fetch position after the record at `last_read`, or before all records if it is `None`.
    pub(super) fn position_after(&self, last_read: Option<Offset>) -> Position {
        let Some(offset) = last_read else { return self.start };
        let batch = self.fetched.batches().iter().find(|batch| batch.header().last_offset() >= offset);
        Position::new(offset.plus(1), batch.and_then(|batch| batch.header().leader_epoch()))
    }

    /// Returns the topic name, or an empty string if there are no records.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the partition index. The value is unspecified if there are no records.
    #[must_use]
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// Returns the offset at which the next fetch starts. The value is unspecified if there are no records.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.fetched.next_offset()
    }

    /// Returns the partition's high watermark at the time of the fetch. The value is unspecified if there are no
    /// records.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.fetched.high_watermark()
    }

    /// Returns the number of records. This counts them, so it takes linear time.
    #[must_use]
    #[doc(alias = "count")]
    pub fn len(&self) -> usize {
        self.fetched.records().count()
    }

    /// Returns `true` if there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fetched.is_empty()
    }

    /// Returns an iterator over the records visible at the configured isolation level, in offset order.
    pub fn iter(&self) -> ConsumerRecordsIter<'_> {
        ConsumerRecordsIter { topic: &self.topic, partition: self.partition, records: self.fetched.records() }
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
        IntoConsumerRecords { topic: self.topic, partition: self.partition, records: self.fetched.into_iter() }
    }
}

/// A borrowing iterator over [`ConsumerRecords`].
#[derive(Clone, Debug)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct ConsumerRecordsIter<'a> {
    topic: &'a str,
    partition: u32,
    records: FetchedRecords<'a>,
}

impl<'a> Iterator for ConsumerRecordsIter<'a> {
    type Item = ConsumerRecordView<'a>;

    #[expect(clippy::inline_always, reason = "a function call per record doubles the iteration time")]
    #[inline(always)]
    fn next(&mut self) -> Option<ConsumerRecordView<'a>> {
        let record = self.records.next()?;
        Some(ConsumerRecordView { topic: self.topic, partition: self.partition, record })
    }

    // The inner iterator's `fold` is faster than repeated calls of `next`.
    #[inline]
    fn fold<B, F: FnMut(B, ConsumerRecordView<'a>) -> B>(self, initial: B, mut visit: F) -> B {
        let Self { topic, partition, records } = self;
        records.fold(initial, move |folded, record| visit(folded, ConsumerRecordView { topic, partition, record }))
    }
}

impl FusedIterator for ConsumerRecordsIter<'_> {}

/// An owning iterator over [`ConsumerRecords`].
#[derive(Clone, Debug)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct IntoConsumerRecords {
    topic: Arc<str>,
    partition: u32,
    records: IntoFetchedRecords,
}

impl Iterator for IntoConsumerRecords {
    type Item = ConsumerRecord;

    fn next(&mut self) -> Option<ConsumerRecord> {
        let record = self.records.next()?;
        Some(ConsumerRecord { topic: Arc::clone(&self.topic), partition: self.partition, record })
    }
}

impl FusedIterator for IntoConsumerRecords {}
