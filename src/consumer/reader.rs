//! A client that reads without a consumer group and commits no offsets.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::builder::read_config::{ReadConfig, read_setters};
use super::consumer_records::ConsumerRecords;
use super::fetcher::{FetchBound, FetchOptions, Fetcher};
use super::poll_waiter;
use super::position::{OffsetResetPolicy, Position, StartOffset};
use super::subscription_state::PartitionSelector;
use super::waker::PollWaker;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::types::{IsolationLevel, Offset, Timestamp, TopicPartition};
use crate::util::sync::ProcessLocal;

/// Builder for a [`Reader`], created by [`Log::reader`](crate::Log::reader).
///
/// ```
/// use taffrail::{IsolationLevel, Log, Offset, StartOffset, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
/// let reader = log.reader().topics(["orders"]).start_offset(StartOffset::Latest).open()?;
/// assert_eq!(reader.assignment().len(), 4);
///
/// let reader = log
///     .reader()
///     .partitions([("orders", 2)])
///     .start_offset(StartOffset::Offset(Offset(40)))
///     .isolation_level(IsolationLevel::ReadUncommitted)
///     .open()?;
/// assert_eq!(reader.assignment().len(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use]
pub struct ReaderBuilder {
    pub(super) node: Arc<Node>,
    topics: Vec<String>,
    partitions: Vec<(String, u32)>,
    pub(super) read: ReadConfig,
}

impl ReaderBuilder {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        let read = ReadConfig::new(FetchOptions::for_reader());
        Self { node, topics: Vec::new(), partitions: Vec::new(), read }
    }

    /// Adds all partitions of the named topics to the assignment.
    ///
    /// Partitions created later are assigned too. They are read from the beginning, regardless of the start offset.
    #[doc(alias = "subscribe")]
    pub fn topics(mut self, names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.topics.extend(names.into_iter().map(|name| name.as_ref().to_owned()));
        self
    }

    /// Adds `(topic, partition)` pairs to the assignment.
    #[doc(alias = "assign")]
    pub fn partitions(mut self, partitions: impl IntoIterator<Item = impl Into<TopicPartition>>) -> Self {
        for partition in partitions {
            let TopicPartition { topic, partition } = partition.into();
            self.partitions.push((topic, partition));
        }
        self
    }

    read_setters! {
        /// Sets the initial position in each partition.
        ///
        /// Default: [`StartOffset::Earliest`]. Kafka: `auto.offset.reset` (default: `latest`).
        start_offset;

        /// Sets the maximum total size in bytes of the batches returned by one poll. The first batch is returned even
        /// if it is larger.
        ///
        /// Default: 256 KiB, so that the records are still in the CPU cache when you read them. Kafka:
        /// `fetch.max.bytes` (default: 50 MiB).
        max_bytes;

        /// Sets the maximum number of records that one poll returns. Must be at least 1.
        ///
        /// The position advances only past the returned records, even in the middle of a batch. The rest of the fetch
        /// stays in memory until the partition's next turn. Until those records are returned or a seek discards them,
        /// they keep their segment's files from being removed, like [`ConsumerRecords`].
        ///
        /// Default: unlimited, so that only [`max_bytes`](Self::max_bytes) applies. Kafka: `max.poll.records` (default:
        /// 500).
        max_poll_records;
    }

    /// Opens the reader.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if no topics or partitions were specified, or `max_poll_records` is 0.
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if one of them does not exist.
    /// - [`Error::Closed`] if the log is closed.
    /// - With [`StartOffset::Time`], any error of
    ///   [`PartitionHandle::offset_for_timestamp`](crate::partition::PartitionHandle::offset_for_timestamp).
    /// - In a cluster, the errors of [`Reader::seek_to_end`], if the start offset must be looked up.
    /// - [`Error::TimedOut`] if this node does not know a topic, and the controller does not respond within
    ///   [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    pub fn open(self) -> Result<Reader> {
        self.node.check_open()?;
        self.read.options.validate()?;
        self.read.start_offset.validate()?;
        if self.topics.is_empty() && self.partitions.is_empty() {
            let reason = "specify at least one topic or partition to read".to_owned();
            return Err(Error::InvalidConfig { setting: "topics", reason });
        }
        let deadline = self.node.env().api_deadline();
        let mut fetcher = Fetcher::new(Arc::clone(&self.node), self.read.options);
        for name in &self.topics {
            let topic = self.node.find_topic(name, None, deadline)?;
            fetcher.assignment_mut().assign_topic(&topic);
        }
        for (name, partition) in &self.partitions {
            let topic = self.node.find_topic(name, Some(*partition), deadline)?;
            fetcher.assignment_mut().assign_partition(&topic, *partition)?;
        }
        fetcher.partitions.seek_with_deadline(PartitionSelector::All, self.read.start_offset, deadline)?;
        Ok(Reader { fetcher: ProcessLocal::new(fetcher) })
    }
}

impl fmt::Debug for ReaderBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReaderBuilder")
            .field("topics", &self.topics)
            .field("partitions", &self.partitions)
            .field("start_offset", &self.read.start_offset)
            .field("options", &self.read.options)
            .finish_non_exhaustive()
    }
}

/// Reads partitions without joining a consumer group.
///
/// Each poll returns records from all partitions that have some, up to [`max_bytes`](ReaderBuilder::max_bytes), and
/// advances the positions past them. The partitions take turns, so a busy or failing one cannot starve the others.
///
/// Positions are not persisted. To resume after a restart, store [`Reader::position`] together with your output and
/// pass it to [`Reader::seek`].
///
/// ```
/// use std::time::Duration;
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
/// # let _ = log.producer().open()?.send("orders", Record::new("placed").key("customer-7"))?;
/// let mut reader = log.reader().topics(["orders"]).open()?;
/// loop {
///     let records = reader.poll(Duration::from_secs(1))?;
///     for record in &records {
///         println!("{}-{} {} {:?}", record.topic(), record.partition(), record.offset(), record.value_str());
///     }
///     # break;
/// }
///
/// // Read all partitions again, up to their current ends.
/// reader.seek_to_beginning("orders")?;
/// let mut count = 0;
/// while let Some(records) = reader.poll_to_end(Duration::from_secs(30))? {
///     count += records.len();
/// }
/// assert_eq!(count, 1);
///
/// // Save a position and resume from it later.
/// let saved = reader.position(("orders", 3))?;
/// reader.seek(("orders", 3), saved)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "KafkaConsumer")]
pub struct Reader {
    pub(super) fetcher: ProcessLocal<Fetcher>,
}

impl Reader {
    /// Returns the available records of all partitions, waiting up to `timeout` for some to become available.
    ///
    /// `Duration::MAX` waits indefinitely. A blocked poll wakes up when records become visible, topics change or the
    /// log is closed.
    ///
    /// An empty result means that the timeout expired or the [waker](Self::waker) interrupted the wait. The timeout
    /// limits only waiting: even `Duration::ZERO` skips aborted transactions to reach the available records after them.
    ///
    /// In a cluster, an unreachable leader or an election is not an error: the poll keeps waiting for records, as in
    /// Kafka. To tell an idle partition from an unavailable one, call
    /// [`Log::high_watermark`](crate::Log::high_watermark). A zero timeout does not wait for records from other nodes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed.
    ///
    /// All other errors concern one partition, identified by [`Reader::last_error_partition`]. No records are skipped:
    /// the error repeats until you seek or pause that partition. A poll that has already found records returns them,
    /// and the next poll returns the error.
    ///
    /// Before it repeats such an error, a poll waits until a second has passed since the last one, or `timeout`
    /// expires. The records of other partitions end that wait.
    ///
    /// - [`Error::OffsetOutOfRange`] if the position is outside the log, unless [`ReaderBuilder::offset_reset_policy`]
    ///   resets it.
    /// - [`Error::LogTruncation`] if the log was truncated below the position, even if it has grown since. The reset
    ///   policy does not apply, because records that were already returned are no longer in the log.
    /// - [`Error::Corrupt`] if a batch is corrupt. Seek to the end of the reported offset range to skip it.
    /// - [`Error::UnknownTopic`] if the topic was deleted. Once this is reported, a recreated topic is read from the
    ///   beginning. Partitions that the recreated topic lacks are unassigned if they came from
    ///   [`ReaderBuilder::topics`].
    /// - [`Error::UnknownPartition`] if a recreated topic lacks a partition passed to [`ReaderBuilder::partitions`].
    /// - [`Error::Io`], [`Error::DecompressedSizeExceeded`], [`Error::CodecDisabled`] or [`Error::LegacyFormat`] if a
    ///   batch cannot be read or decoded.
    pub fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords> {
        poll_waiter::poll(&mut *self.fetcher, timeout)
    }

    /// Returns the next records of `partition` that are below the offset `end`, or `None` once the position has reached
    /// it. Other partitions are not read.
    ///
    /// Unlike a loop that waits for the record at `end - 1`, this also finishes if that offset has no visible record,
    /// such as a transaction marker. The records are empty only if the [waker](Self::waker) interrupted the wait.
    ///
    /// In a compacted topic, a key's only record can be beyond `end`. To load a table, use [`Reader::poll_to_end`].
    ///
    /// ```
    /// use std::time::Duration;
    /// # let directory = tempfile::tempdir()?;
    /// # let log = taffrail::Log::open(directory.path())?;
    /// # log.ensure_topic("wal", taffrail::TopicConfig::new())?;
    /// let mut reader = log.reader().partitions([("wal", 0)]).open()?;
    /// let end = log.high_watermark(("wal", 0))?;
    /// while let Some(records) = reader.poll_to(("wal", 0), end, Duration::from_secs(10))? {
    ///     for record in &records {
    ///         println!("{:?}", record.value_str());
    ///     }
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::TimedOut`] if no record arrives within `timeout`, for example because the leader is unreachable, the
    ///   partition is paused, or a transaction below `end` is still open. The call can be repeated.
    /// - [`Error::NotAssigned`] if the partition is not assigned to this reader.
    /// - Any error of [`Reader::poll`]. [`Error::LogTruncation`] and a position beyond the log are reported even if the
    ///   position has reached `end`. After an election or a seek, that check needs the leader, and can fail like
    ///   [`Log::high_watermark`](crate::Log::high_watermark).
    pub fn poll_to(
        &mut self,
        partition: impl Into<TopicPartition>,
        end: Offset,
        timeout: Duration,
    ) -> Result<Option<ConsumerRecords>> {
        poll_waiter::poll_to(
            &mut *self.fetcher,
            &FetchBound::OnePartition { partition: partition.into(), end },
            timeout,
        )
    }

    /// Returns the next records of all partitions, or `None` once each one has been read up to the end that it had at
    /// the first call. Use this to load a compacted topic before a service starts.
    ///
    /// The first call looks up the ends, like [`Log::high_watermark`](crate::Log::high_watermark), so the loop returns
    /// every record that was acknowledged before it began. It waits for the outcome of transactions that were open
    /// then. Later records are left to later polls, so the loop finishes even while producers keep writing.
    ///
    /// If compaction replaces a record before the loop has read it, the loop continues to the end of the compacted part
    /// of that partition, which has the key's newer record. The loop therefore returns every key of a compacted topic.
    ///
    /// Paused partitions are left out. After `None`, or after an ordinary poll, the next call looks up new ends. The
    /// records are empty only if the [waker](Self::waker) interrupted the wait.
    ///
    /// ```
    /// use std::collections::HashMap;
    /// use std::time::Duration;
    /// # let directory = tempfile::tempdir()?;
    /// # let log = taffrail::Log::open(directory.path())?;
    /// # log.ensure_topic("prices", taffrail::TopicConfig::new().partitions(4))?;
    /// # log.producer().open()?.send("prices", taffrail::Record::new("12.50").key("tea"))?.wait()?;
    /// let mut reader = log.reader().topics(["prices"]).open()?;
    /// let mut prices = HashMap::new();
    /// while let Some(records) = reader.poll_to_end(Duration::from_secs(30))? {
    ///     for record in &records {
    ///         prices.insert(record.key().map(<[u8]>::to_vec), record.value().map(<[u8]>::to_vec));
    ///     }
    /// }
    /// // `prices` is now complete, and `reader.poll` returns the changes.
    /// # assert_eq!(prices.len(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The call can be repeated after an error, and keeps its ends.
    ///
    /// - [`Error::TimedOut`] if no record arrives within `timeout`, for example because a leader is unreachable or a
    ///   transaction is still open.
    /// - Any error of [`Reader::poll`] or [`Reader::seek_to_end`].
    pub fn poll_to_end(&mut self, timeout: Duration) -> Result<Option<ConsumerRecords>> {
        poll_waiter::poll_to(&mut *self.fetcher, &FetchBound::EndOffsets, timeout)
    }

    /// Returns the available records without waiting. The result is empty if no unpaused partition has visible records
    /// left.
    ///
    /// In a cluster, this never waits for another node. It returns records that have already arrived and requests more,
    /// as it does for records in an object store. To find out when all records have been read, use
    /// [`Reader::poll_to_end`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::poll`].
    pub fn try_poll(&mut self) -> Result<ConsumerRecords> {
        poll_waiter::try_poll(&mut *self.fetcher)
    }

    /// Returns a handle that interrupts a blocked poll from another thread.
    #[must_use]
    pub fn waker(&self) -> PollWaker {
        self.fetcher.waker().clone()
    }

    /// Sets a partition's fetch position to an [`Offset`] or a saved [`Position`]. The next fetch checks
    /// that it is in range.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::NotAssigned`] if it is not assigned to this reader.
    /// - [`Error::OffsetOutOfRange`] if the offset is 2^63 or greater.
    /// - [`Error::TopicIdMismatch`] if the position is from another topic, such as an earlier one with this name.
    /// - [`Error::Closed`] if the log is closed.
    pub fn seek(&mut self, partition: impl Into<TopicPartition>, position: impl Into<Position>) -> Result<()> {
        let TopicPartition { topic, partition } = partition.into();
        self.fetcher.partitions.seek(&topic, partition, position.into())
    }

    /// Seeks to the log start offset, which is evaluated lazily by the next fetch.
    ///
    /// `partitions` is [`PartitionSelector::All`], a topic name, or a pair such as `("topic", 2)`. Deleted partitions
    /// among those selected are skipped here and reported by a poll.
    ///
    /// # Errors
    ///
    /// No position changes if an error is returned.
    ///
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the named topic or partition does not exist.
    /// - [`Error::NotAssigned`] if it is not assigned.
    /// - [`Error::Closed`] if the log is closed.
    #[doc(alias = "seekToBeginning")]
    pub fn seek_to_beginning<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.fetcher.partitions.seek_to(partitions.into(), StartOffset::Earliest)
    }

    /// Seeks past the last visible record of each selected partition, so that only new records are read.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::seek_to_beginning`]. In a cluster, this call waits for the leaders, and
    /// returns [`Error::TimedOut`] after [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    #[doc(alias = "seekToEnd")]
    pub fn seek_to_end<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.fetcher.partitions.seek_to(partitions.into(), StartOffset::Latest)
    }

    /// Seeks to the first record whose timestamp is at or after `timestamp` (milliseconds since the Unix epoch), like
    /// [`StartOffset::Time`].
    ///
    /// Subsequent records may have earlier timestamps.
    ///
    /// # Errors
    ///
    /// Returns any error of [`Reader::seek_to_end`] or
    /// [`PartitionHandle::offset_for_timestamp`](crate::partition::PartitionHandle::offset_for_timestamp).
    #[doc(alias = "offsetsForTimes")]
    pub fn seek_to_time<'a>(
        &mut self,
        partitions: impl Into<PartitionSelector<'a>>,
        timestamp: Timestamp,
    ) -> Result<()> {
        self.fetcher.partitions.seek_to(partitions.into(), StartOffset::Time(timestamp))
    }

    /// Returns the position of the next fetch from a partition. This also works after the log is closed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist, or
    /// [`Error::NotAssigned`] if it is not assigned.
    ///
    /// In a cluster, a position that no poll has resolved to an offset yet is looked up on the leader, which can fail
    /// like [`Reader::seek_to_end`].
    pub fn position(&self, partition: impl Into<TopicPartition>) -> Result<Position> {
        let TopicPartition { topic, partition } = partition.into();
        let position = self.fetcher.partitions.position(&topic, partition, self.fetcher.node().env().api_deadline())?;
        // A reader's positions are always initialized, because they do not depend on committed offsets.
        self.fetcher.partitions.with_topic_id_and_epoch(&topic, partition, position.unwrap_or_default())
    }

    /// Stops fetching from the selected partitions until [`Reader::resume`] is called.
    ///
    /// Paused partitions keep their positions and report no errors. Partitions that are assigned later are not paused.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::seek_to_beginning`], except that assigned partitions of a deleted topic can
    /// be paused.
    pub fn pause<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.fetcher.partitions.pause(partitions.into())
    }

    /// Resumes fetching from the selected partitions.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::pause`].
    pub fn resume<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.fetcher.partitions.resume(partitions.into())
    }

    /// Returns the paused partitions, sorted by topic and partition.
    #[must_use]
    pub fn paused(&self) -> Vec<TopicPartition> {
        self.fetcher.partitions.paused()
    }

    /// Returns the partitions assigned as of the last poll or seek, sorted by topic and partition.
    #[must_use]
    pub fn assignment(&self) -> Vec<TopicPartition> {
        self.fetcher.assignment().partitions()
    }

    /// Returns the partition that caused the last poll's error, so that you can seek or pause it.
    ///
    /// Returns `None` if the poll succeeded or the error was not specific to a partition, such as [`Error::Closed`].
    ///
    /// ```
    /// use taffrail::{Error, Log, Offset, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
    /// let mut reader = log.reader().topics(["orders"]).open()?;
    /// reader.seek(("orders", 2), Offset(1000))?;
    /// assert!(matches!(reader.try_poll(), Err(Error::OffsetOutOfRange { .. })));
    /// if let Some(partition) = reader.last_error_partition().cloned() {
    ///     assert_eq!(partition.to_string(), "orders-2");
    ///     reader.seek_to_beginning(&partition)?;
    /// }
    /// assert!(reader.try_poll()?.is_empty());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn last_error_partition(&self) -> Option<&TopicPartition> {
        self.fetcher.errors.partition()
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("assigned_partitions", &self.fetcher.assignment().len()).finish_non_exhaustive()
    }
}

#[cfg(all(test, not(loom)))]
impl Reader {
    pub(crate) fn visit_count(&self) -> usize {
        self.fetcher.round_robin.visit_count
    }

    pub(super) fn listener_count(&self) -> usize {
        self.fetcher.listener_count()
    }
}
