//! The records returned by one poll.
//!
//! A non-empty [`ConsumerRecords`] always contains at least one visible record.

use std::sync::Arc;

use crate::partition::{FetchData, FetchedRecords};
use crate::record::decode::RecordView;
use crate::types::Offset;

/// Records from one partition, returned by a poll.
///
/// This value keeps the underlying bytes and segment files alive, so later changes to the log do not affect it. The
/// records are already validated, so iteration cannot fail.
///
/// The value is [empty](Self::is_empty) if the poll found no records.
#[derive(Clone, Debug, Default)]
#[doc(alias = "poll")]
pub struct ConsumerRecords {
    topic: Arc<str>,
    partition: u32,
    fetched: FetchData,
}

impl ConsumerRecords {
    /// Wraps `fetched`, which must contain at least one visible record.
    pub(super) fn new(topic: Arc<str>, partition: u32, fetched: FetchData) -> Self {
        Self { topic, partition, fetched }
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

    /// Returns `true` if there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fetched.is_empty()
    }

    /// Returns an iterator over the records. Same as [`records`](Self::records).
    pub fn iter(&self) -> FetchedRecords<'_> {
        self.records()
    }

    /// Returns an iterator over the records visible at the configured isolation level, in offset order.
    pub fn records(&self) -> FetchedRecords<'_> {
        self.fetched.records()
    }
}

impl<'a> IntoIterator for &'a ConsumerRecords {
    type Item = RecordView<'a>;
    type IntoIter = FetchedRecords<'a>;

    fn into_iter(self) -> FetchedRecords<'a> {
        self.records()
    }
}
