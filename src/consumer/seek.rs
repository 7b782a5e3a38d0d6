//! The seek, pause and resume methods of [`Consumer`].

use super::handle::Consumer;
use super::position::{Position, StartOffset};
use super::subscription_state::PartitionSelector;
use crate::error::Result;
use crate::types::{Timestamp, TopicPartition};

impl Consumer {
    /// Returns the position of the next fetch from a partition, looking up the committed offset if necessary.
    ///
    /// # Errors
    ///
    /// - [`Error::UnstableOffsetCommit`](crate::Error::UnstableOffsetCommit) if the position is not known yet because a
    ///   transactional offset commit is pending.
    /// - Any error of [`Reader::position`](crate::Reader::position).
    /// - Any error from looking up the committed offset or resolving the start offset.
    pub fn position(&mut self, topic: &str, partition: u32) -> Result<Position> {
        self.core.position(topic, partition)
    }

    /// Sets a partition's fetch position to an [`Offset`](crate::Offset) or a saved [`Position`].
    ///
    /// The next fetch checks that the position is in range, and the next commit includes it. It is discarded if the
    /// partition is unassigned first.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`](crate::Error::UnknownTopic) or
    ///   [`Error::UnknownPartition`](crate::Error::UnknownPartition) if the partition does not exist.
    /// - [`Error::NotAssigned`](crate::Error::NotAssigned) if it is not currently assigned to this consumer.
    /// - [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) if the offset is 2^63 or greater.
    /// - [`Error::Closed`](crate::Error::Closed) if the log is closed.
    pub fn seek(&mut self, topic: &str, partition: u32, position: impl Into<Position>) -> Result<()> {
        self.core.fetcher.seek(topic, partition, position.into())
    }

    /// Seeks to the log start offset, which is evaluated lazily by the next fetch.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::seek_to_beginning`](crate::Reader::seek_to_beginning).
    #[doc(alias = "seekToBeginning")]
    pub fn seek_to_beginning<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.core.fetcher.seek_to(partitions.into(), StartOffset::Earliest)
    }

    /// Seeks past the last visible record of each selected partition, so that only new records are read.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::seek_to_end`](crate::Reader::seek_to_end).
    #[doc(alias = "seekToEnd")]
    pub fn seek_to_end<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.core.fetcher.seek_to(partitions.into(), StartOffset::Latest)
    }

    /// Seeks to the first record whose timestamp is at or after `timestamp` (milliseconds since the Unix epoch).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::seek_to_time`](crate::Reader::seek_to_time).
    #[doc(alias = "offsetsForTimes")]
    pub fn seek_to_time<'a>(
        &mut self,
        partitions: impl Into<PartitionSelector<'a>>,
        timestamp: Timestamp,
    ) -> Result<()> {
        self.core.fetcher.seek_to(partitions.into(), StartOffset::Time(timestamp))
    }

    /// Seeks to the group's committed offsets, or to the [`start_offset`](crate::consumer::ConsumerBuilder::start_offset) for
    /// partitions that have none.
    ///
    /// Use this to read records again after aborting a transaction. A partition with a pending transactional offset
    /// commit is not read until that transaction ends.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::seek_to_beginning`](crate::Reader::seek_to_beginning).
    pub fn seek_to_committed<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.core.seek_to_committed(partitions.into())
    }

    /// Stops fetching from the selected partitions until [`Consumer::resume`] is called.
    ///
    /// They stay assigned and keep their positions. A partition that is revoked and assigned again is no longer paused.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::pause`](crate::Reader::pause).
    pub fn pause<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.core.fetcher.set_paused(partitions.into(), true)
    }

    /// Resumes fetching from the selected partitions.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::pause`].
    pub fn resume<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.core.fetcher.set_paused(partitions.into(), false)
    }

    /// Returns the paused partitions, sorted by topic and partition.
    #[must_use]
    pub fn paused(&self) -> Vec<TopicPartition> {
        self.core.fetcher.paused()
    }
}
