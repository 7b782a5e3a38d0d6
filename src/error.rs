//! The crate's error type. Each variant describes what failed, and [`Error::kind`] classifies how to handle it.
//!
//! A call that returns an error has changed nothing, unless the variant documents otherwise. Data that fails validation
//! is reported as a [`Corruption`] and is never returned to a reader.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::types::{
    LeaderEpoch, NodeId, Offset, ParseError, ProducerEpoch, ProducerId, Sequence, Timestamp, TopicId, TopicPartition,
};

/// A result whose error type is [`Error`].
///
/// ```
/// use taffrail::TopicConfig;
/// fn compacted() -> taffrail::Result<TopicConfig> {
///     TopicConfig::new().set("cleanup.policy", "compact")
/// }
/// assert!(compacted().is_ok());
/// ```
pub type Result<T> = std::result::Result<T, Error>;

/// Classifies an [`Error`] by the action needed to recover from it.
///
/// ```
/// use taffrail::{ErrorKind, TopicConfig};
/// let error = TopicConfig::new().set("retention.ms", "7d").unwrap_err();
/// assert_eq!(error.kind(), ErrorKind::NonRetriable);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request or configuration is invalid. Retrying it unchanged fails again.
    NonRetriable,
    /// The failure is transient, such as a full disk or a concurrent append. Retry once the condition has cleared.
    ///
    /// Repeating the call cannot duplicate a record. A call that writes no records, such as an offset commit or a topic
    /// change, [may already have taken effect](crate::guide::clusters#unknown-outcomes).
    Retriable,
    /// The write may or may not have taken effect, so sending its records again can duplicate them. See
    /// [Unknown outcomes](crate::guide::clusters#unknown-outcomes) for how to continue.
    OutcomeUnknown,
    /// The partition rejects writes because an I/O error left its on-disk state unknown. Reopen the partition.
    /// A cluster does so automatically. Records that were not yet durable may or may not be in the reopened log.
    Poisoned,
    /// Data is missing or corrupt. Seek past it, or restore it from a replica or backup.
    Corruption,
}

/// The reason why a batch or file failed validation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Corruption {
    /// The segment file was deleted or truncated.
    #[error("the segment was deleted or truncated")]
    Missing,
    /// The data ends in the middle of a batch.
    #[error("truncated batch: needs {needed} bytes, {available} available")]
    #[non_exhaustive]
    Truncated {
        /// The number of bytes that the batch requires.
        needed: u64,
        /// The number of bytes available.
        available: u64,
    },
    /// The batch length field is below the minimum batch size.
    #[error("batch length of {0} bytes is too small for a batch header")]
    Length(i32),
    /// The magic byte is not 2, the only supported version of Kafka's message format.
    #[error("invalid magic byte {0}, expected 2")]
    Magic(i8),
    /// The computed CRC-32C does not match the one stored in the batch.
    #[error("CRC-32C mismatch: computed {computed:08x}, stored {stored:08x}")]
    #[non_exhaustive]
    Checksum {
        /// The checksum in the batch header.
        stored: u32,
        /// The checksum computed from the batch contents.
        computed: u32,
    },
    /// A batch header field has an invalid value.
    #[error("header field {field} has invalid value {value}")]
    #[non_exhaustive]
    Header {
        /// Kafka's name for the field.
        field: &'static str,
        /// The invalid value.
        value: i64,
    },
    /// A record in the batch is malformed.
    #[error("record {index} of the batch is malformed: {reason}")]
    #[non_exhaustive]
    Record {
        /// The zero-based index of the record in the batch.
        index: u32,
        /// A description of the problem.
        reason: &'static str,
    },
    /// The records cannot be decompressed.
    #[error("cannot decompress {codec} data: {reason}")]
    #[non_exhaustive]
    Compression {
        /// The name of the codec.
        codec: &'static str,
        /// The error reported by the codec.
        reason: String,
    },
    /// The base offset of the batch is inconsistent with the surrounding batches.
    #[error("unexpected base offset {found}, expected {expected}")]
    #[non_exhaustive]
    UnexpectedBaseOffset {
        /// The base offset in the batch header.
        found: i64,
        /// The offset implied by the surrounding batches.
        expected: Offset,
    },
    /// The leader epoch of the batch disagrees with the leader epoch checkpoint.
    #[error("batch has leader epoch {found}, but the log has {} at that offset", describe_epoch(*expected))]
    #[non_exhaustive]
    Epoch {
        /// The epoch in the batch header.
        found: i32,
        /// The checkpointed epoch for the batch's offset.
        expected: Option<LeaderEpoch>,
    },
    /// A checkpoint, index or snapshot file is malformed.
    #[error("{0}")]
    Malformed(String),
}

/// The reason for an [`Error::InvalidLogDir`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum LogDirProblem {
    /// A file, or a directory with another partition's files, has the name of a partition that is being created.
    #[error("a new partition needs this path, but it already exists; move it out of the log directory")]
    PathExists,
    /// A partition directory was opened as a log directory.
    #[error("it is a partition directory; open its parent with `Log::open`, or open it with `Partition::open`")]
    IsPartition,
    /// A log directory was opened as a partition directory.
    #[error("it is a log directory; open it with `Log::open` (Cargo feature `log`), or open one of its partitions")]
    IsLog,
    /// The log directory has a subdirectory that is not a partition. The field describes the rule that it violates.
    #[error("{0}; move it out of the log directory")]
    NotAPartition(&'static str),
    /// The directory contains an interrupted export, so records are missing.
    #[error("it contains an unfinished export; remove the directory and export again")]
    UnfinishedExport,
    /// A repair of the metadata log was interrupted.
    #[error("its repair was interrupted; call `Verifier::repair` again")]
    UnfinishedRepair,
    /// A directory without partitions was verified or repaired.
    #[error("it contains neither a log nor a partition; check the path")]
    NoPartitions,
    /// The directory of the only voter has no metadata log.
    #[error(
        "this node is the only voter, but the directory is not formatted; to create a new cluster, call `Log::format`; \
         to rejoin an existing one, list its current voters in `ClusterConfig`"
    )]
    NotFormatted,
    /// A directory that already belongs to a cluster was formatted or converted.
    #[error("it already belongs to a cluster; open it without formatting it again")]
    AlreadyFormatted,
    /// The directory of a node in a cluster was opened as a standalone log.
    #[error("it belongs to a cluster; open it with `LogBuilder::cluster` (Cargo feature `cluster`)")]
    InCluster,
    /// The directory of a standalone log was used for a node in a cluster, or the node has lost `node.taffrail`.
    #[error(
        "it contains a standalone log, which cannot join a cluster; give the node another directory, or make the log \
         the first node of a new cluster with `Log::convert_to_cluster`; if it was this node's directory before, \
         then `node.taffrail` is missing, so keep the directory and start the node on a new one"
    )]
    Standalone,
    /// The directory belongs to another node.
    #[error("it belongs to node {found}, not to node {expected}")]
    #[non_exhaustive]
    WrongNodeId {
        /// The node id in `meta.properties`.
        found: NodeId,
        /// The configured node id.
        expected: NodeId,
    },
    /// The controller lost its metadata or was formatted again, so it does not know the topics in this directory.
    #[error(
        "the cluster's metadata log was replaced, or belongs to another cluster with the same id; restore the voter's \
         directory, and keep this one, which may hold the last copy of its records"
    )]
    MetadataLogReplaced,
    /// The controller lacks metadata that this node has applied, for example because the voter was restored from a
    /// backup. Using the controller's metadata could delete topics and reuse leader epochs and producer ids.
    #[error(
        "the cluster's metadata log lacks changes that this node has applied; restore the voter's latest directory, \
         and keep this one, which may hold the last copy of its records"
    )]
    MetadataLogRolledBack,
    /// The directory is a copy from when the node was the only voter, and other voters have continued the metadata log
    /// since. The node stops, because it would otherwise form a second cluster.
    #[error(
        "it is a copy from when this node was the only voter, and other voters have continued since; put the node's \
         latest directory back, or keep this one and start the node on a new directory"
    )]
    OutdatedVoter,
    /// [`Log::convert_to_cluster`](crate::Log::convert_to_cluster) was interrupted.
    #[error("its conversion to a cluster was interrupted; call `Log::convert_to_cluster` again")]
    UnfinishedConversion,
    /// [`Log::convert_to_cluster`](crate::Log::convert_to_cluster) found no standalone log.
    #[error("it contains no standalone log to convert; check the path, or create an empty cluster with `Log::format`")]
    NothingToConvert,
    /// The log directory of a Kafka broker was opened as a log.
    #[error("it belongs to a Kafka broker; copy it into a new log with `KafkaImport` (Cargo feature `tools`)")]
    KafkaBroker,
    /// An import into the directory is running or was interrupted, so records are missing.
    #[error("it contains an unfinished import; wait for the import, or run it again if it was interrupted")]
    UnfinishedImport,
    /// The source of an import lacks a broker's metadata.
    #[error(
        "it is not the log directory of a Kafka broker in KRaft mode; specify the directory that contains \
         meta.properties and __cluster_metadata-0"
    )]
    NothingToImport,
    /// The target of an import already has data, or is inside a broker's directory.
    #[error("an import needs a new or empty directory outside the broker's directory")]
    InvalidImportTarget,
    /// The source of an import changed while it was being copied.
    #[error("it changed during the import; stop the broker and run the import again")]
    ChangedDuringImport,
    /// The target of an export is not the newly formatted directory of a Kafka cluster's only controller.
    #[error(
        "an export needs the directory of a new Kafka node that is a broker and the only controller; format an empty \
         directory with `kafka-storage.sh format`, and export before the node first starts"
    )]
    InvalidExportTarget,
    /// A node of a cluster was exported, but its metadata is missing or may be outdated.
    #[error("this node is not a voter, or was not closed cleanly; export the voter that was closed last")]
    NodeNotExportable,
    /// A partition was exported, but the directory may lack some of its committed records.
    #[error(
        "the partition is missing or out of sync; in a cluster, give one voter a replica of every partition, and close \
         it last"
    )]
    IncompletePartition,
    /// An operation that needs an existing log found none.
    #[error("it contains no log; check the path")]
    NotALog,
    /// The target of a backup has other contents. A backup that was opened for writing is no longer a backup.
    #[error(
        "it is neither empty nor a backup, or it is a backup that was opened for writing; choose another directory"
    )]
    NotABackup,
    /// The first backup to the directory was interrupted, or is still running.
    #[error("it contains an unfinished backup and no earlier one; run the backup again")]
    UnfinishedBackup,
    /// A backup has all its data, but some of its files have not been moved into place yet. Moving them needs write
    /// access.
    #[error(
        "its backup is complete, but some files are not in place yet; run the backup again, or open a copy for writing"
    )]
    PendingBackup,
    /// A partition was read without recovery, but after a power loss some of its records are only in the log's
    /// [journal](crate::guide::durability#the-journal).
    #[error(
        "some of its records are only in the log's journal; to restore them, open the log for writing or repair it"
    )]
    UnreplayedJournal,
    /// A partition's directory is a symbolic link whose target is missing, for example because a disk is not mounted.
    #[error("it is a link whose target is missing; mount or restore the target, and then open the log again")]
    DanglingLink,
    /// The target of a partition's export already contains files.
    #[error("the export directory must be empty")]
    ExportTargetNotEmpty,
    /// The target of a backup is inside a log directory.
    #[error("a backup cannot be stored inside a log directory; choose another path")]
    BackupInsideLog,
    /// A node of a cluster was backed up, but it does not have the cluster's metadata.
    #[error(
        "the topic configs are not available; back up a voter, or call `Log::backup` on a node that has joined its \
         cluster"
    )]
    NoTopicConfigs,
    /// A log was exported to Kafka, but a producer id or leader epoch is close to its maximum.
    #[error("Kafka cannot continue above its highest producer id or leader epoch, so it cannot be exported")]
    IdsTooHighToExport,
    /// A partition was read from the directory of a node that has no replica of it.
    #[error("this node has no replica of the partition; read it on another node")]
    NoReplica,
    /// A repair would have modified a backup.
    #[error("a backup cannot be repaired; back up to a new directory, or open a copy as a log and repair the copy")]
    IsBackup,
    /// The directory to repair has partitions but no metadata log, like that of a Kafka broker.
    #[error("a repair needs a metadata log; import the directory first, or repair each standalone partition")]
    NoMetadataLog,
    /// The directory to repair is one partition of a log.
    #[error("a single partition of a log cannot be repaired; repair the log's directory")]
    PartitionOfLog,
    /// The source of a restore is an ordinary log.
    #[error("it is a log, not a backup; check the path")]
    NothingToRestore,
    /// The target of a restore already has data.
    #[error("it is not empty; move it aside, or restore to another directory")]
    InvalidRestoreTarget,
}

/// The reason for an [`Error::Closed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum CloseReason {
    /// [`Log::close`](crate::Log::close) was called.
    #[error("the log was closed by `Log::close`")]
    LogClosed,
    /// The last clone of the [`Log`](crate::Log) was dropped. Clients and partition handles do not keep a log open.
    #[error("the log was closed when the `Log` was dropped; keep the `Log` alive while its handles are in use")]
    LogDropped,
    /// [`Partition::close`](crate::Partition::close) was called.
    #[error("the partition was closed by `Partition::close`")]
    PartitionClosed,
    /// The partition's topic was deleted.
    #[error("the partition was closed because its topic was deleted")]
    TopicDeleted,
    /// The replica was reassigned to another node, or its files were removed and the node has replaced it.
    #[error("the partition was closed because its replica was moved off this node, or its files were removed")]
    ReplicaRemoved,
    /// The producer was closed or dropped.
    #[error("the producer is closed")]
    ProducerClosed,
    /// The consumer was closed or dropped.
    #[error("the consumer is closed")]
    ConsumerClosed,
}

/// The reason for an [`Error::UnknownMemberId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipProblem {
    /// The consumer has not joined the group yet.
    #[error("it has not joined yet; poll first")]
    NotJoined,
    /// The consumer is not a member, because its partitions are assigned manually. Such a consumer can commit only
    /// while the group has no members.
    #[error("only members can commit while the group has members; subscribe, or use another group")]
    NotSubscribed,
    /// The consumer did not poll within this interval (Kafka: `max.poll.interval.ms`).
    #[error(
        "it was removed because it did not poll within `max_poll_interval` ({0:?}); poll to rejoin, and poll more \
         often or raise the interval"
    )]
    MaxPollInterval(Duration),
    /// No heartbeat succeeded within this timeout (Kafka: `session.timeout.ms`).
    #[error("it was removed because no heartbeat succeeded within `session_timeout` ({0:?}); poll to rejoin")]
    SessionTimeout(Duration),
    /// The consumer did not release its revoked partitions within this timeout.
    #[error(
        "it was removed because it did not release revoked partitions within the rebalance timeout \
         (`max_poll_interval`, {0:?}); poll to rejoin"
    )]
    RebalanceTimeout(Duration),
    /// A commit had to be retried, but one of its partitions is no longer assigned to the consumer.
    #[error("a partition was reassigned before its offset commit could be retried")]
    PartitionReassigned,
    /// The coordinator does not know the member, and the cause is not known.
    #[error("it has left or was removed from the group; poll to rejoin")]
    Removed,
}

/// The error type for all operations in this crate.
///
/// ```
/// use taffrail::{Error, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = taffrail::Log::open(directory.path())?;
/// match log.describe_topic("orders") {
///     Ok(topic) => println!("{} partitions", topic.config.partitions),
///     Err(Error::UnknownTopic { name, .. }) => {
///         log.create_topic(&name, TopicConfig::new())?;
///     }
///     Err(error) => return Err(error.into()),
/// }
/// assert_eq!(log.list_topics(), ["orders"]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file system operation failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    #[non_exhaustive]
    Io {
        /// The operation that failed, such as `"read"` or `"sync"`.
        operation: &'static str,
        /// The file or directory involved.
        path: PathBuf,
        /// The underlying I/O error.
        source: Arc<io::Error>,
    },
    /// A segment contains corrupt data. Reading can resume at `offsets.end`.
    #[error(
        "{} is corrupt at byte {position} (offsets {}..{}): {reason}",
        path.display(), offsets.start, offsets.end
    )]
    #[non_exhaustive]
    Corrupt {
        /// The path of the file.
        path: PathBuf,
        /// The byte position of the corruption in the file.
        position: u64,
        /// The unreadable offsets. Seek to the end of this range to continue.
        offsets: Range<Offset>,
        /// The validation failure.
        reason: Corruption,
    },
    /// The partition rejects reads and appends, because durable data is corrupt or missing. See
    /// [`CorruptionPolicy`](crate::config::CorruptionPolicy).
    #[error(
        "{partition} is offline because {cause}; restore the file from a backup, or accept the loss with \
         `Partition::acknowledge_corruption`"
    )]
    #[non_exhaustive]
    PartitionOffline {
        /// The affected partition.
        partition: TopicPartition,
        /// The error for the first range of offsets that cannot be read.
        cause: Arc<Error>,
    },
    /// A backup, an export or a read-only listing would hide that a partition has lost data.
    /// [`Partition::recovery`](crate::Partition::recovery) has the details.
    #[error(
        "{partition} has an unacknowledged loss: {reason}; restore the log from a backup, or accept the loss with \
         `Partition::acknowledge_corruption`"
    )]
    #[non_exhaustive]
    UnacknowledgedLoss {
        /// The affected partition.
        partition: TopicPartition,
        /// A description of the loss.
        reason: String,
    },
    /// A batch supplied by the caller is corrupt.
    #[error("invalid batch at byte {position} of the input: {reason}")]
    #[non_exhaustive]
    InvalidBatch {
        /// The byte position of the batch in the input.
        position: u64,
        /// The validation failure.
        reason: Corruption,
    },
    /// An auxiliary file, such as a checkpoint or an index, is corrupt.
    #[error("{} is corrupt: {reason}", path.display())]
    #[non_exhaustive]
    CorruptFile {
        /// The path of the file.
        path: PathBuf,
        /// The validation failure.
        reason: Corruption,
    },
    /// A file has a format version that this release does not support.
    #[error("{} has format version {found}, but this release supports version {supported}", path.display())]
    #[non_exhaustive]
    UnsupportedVersion {
        /// The path of the file.
        path: PathBuf,
        /// The version in the file.
        found: i64,
        /// The version that this release supports.
        supported: i64,
    },
    /// A message has a valid checksum but uses Kafka's legacy format (magic 0 or 1), which is not supported.
    #[error(
        "{} contains a legacy message (magic {magic}) at byte {position}; rewrite the log with a newer broker first",
        path.display()
    )]
    #[non_exhaustive]
    LegacyFormat {
        /// The path of the file.
        path: PathBuf,
        /// The byte position of the message in the file.
        position: u64,
        /// The magic byte: 0 or 1.
        magic: i8,
    },
    /// A batch requires a compression codec whose Cargo feature is disabled.
    #[error("{codec} compression is not available; enable the `{codec}` crate feature")]
    #[non_exhaustive]
    CodecDisabled {
        /// The name of the codec, which is also the name of the feature.
        codec: &'static str,
    },
    /// The decompressed size of a batch exceeds the configured limit, so it cannot be read or appended.
    #[error(
        "{codec} batch decompresses to more than {limit} bytes; raise `max_decompressed_bytes` if this is \
         expected"
    )]
    #[non_exhaustive]
    DecompressedSizeExceeded {
        /// The name of the codec.
        codec: &'static str,
        /// The limit in bytes.
        limit: usize,
    },
    /// The requested offset is outside the range of the log.
    #[error(
        "offset {requested} is out of range for {partition} (log start offset {log_start_offset}, log end offset \
         {log_end_offset})"
    )]
    #[non_exhaustive]
    OffsetOutOfRange {
        /// The affected partition.
        partition: TopicPartition,
        /// The requested offset.
        requested: Offset,
        /// The first offset in the log.
        log_start_offset: Offset,
        /// The offset that the next appended record will receive.
        log_end_offset: Offset,
    },
    /// The log end offset differs from the one passed to [`Partition::append_at`](crate::Partition::append_at), or a
    /// follower append starts below it.
    #[error("log end offset is {actual}, expected {expected}")]
    #[non_exhaustive]
    LogEndOffsetMismatch {
        /// The log end offset that the caller expected.
        expected: Offset,
        /// The actual log end offset.
        actual: Offset,
    },
    /// The log was truncated or reopened during a sync, an export or the iteration of a range. It is unknown whether
    /// the records are durable, or still in the log.
    #[error("the log was truncated or reopened while being synced or read up to offset {offset}")]
    #[non_exhaustive]
    LogChanged {
        /// The offset up to which the log was being synced or read.
        offset: Offset,
    },
    /// A truncation would remove committed records and was not forced.
    #[error(
        "truncation would remove committed records: the log would end at offset {requested}, below the high \
         watermark {high_watermark}"
    )]
    #[non_exhaustive]
    BelowHighWatermark {
        /// The requested offset, rounded down to the start of its batch.
        requested: Offset,
        /// The high watermark.
        high_watermark: Offset,
    },
    /// A deletion would remove records that are not committed yet.
    #[error(
        "cannot delete the records of {partition} before offset {requested}: only records below the high watermark \
         {high_watermark} can be deleted"
    )]
    #[non_exhaustive]
    AboveHighWatermark {
        /// The affected partition.
        partition: TopicPartition,
        /// The requested log start offset.
        requested: Offset,
        /// The high watermark.
        high_watermark: Offset,
    },
    /// A [`RetentionPin`](crate::partition::RetentionPin) protects some of the records to be deleted.
    #[error("cannot delete records before offset {requested}: a `RetentionPin` holds offset {pinned}")]
    #[non_exhaustive]
    OffsetPinned {
        /// The lowest pinned offset.
        pinned: Offset,
        /// The requested log start offset.
        requested: Offset,
    },
    /// A batch exceeds the partition's size limit (Kafka: `max.message.bytes`, `segment.bytes`).
    #[error(
        "batch of {size} bytes exceeds the limit of {limit} bytes (the lower of `max_message_bytes` and \
         `segment_bytes`)"
    )]
    #[non_exhaustive]
    BatchTooLarge {
        /// The size of the batch in bytes, including its header.
        size: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// A record exceeds the limits of the record format or the producer's buffer memory. Also returned if an offset
    /// commit or a partition's user metadata is too large.
    ///
    /// The format limits the size of a key, value or header, and the number of headers, to 2^31 − 1. In a producer, a
    /// batch containing only this record must fit in
    /// [`ProducerBuilder::buffer_memory`](crate::producer::ProducerBuilder::buffer_memory).
    #[error("cannot write {size} bytes: {container} is limited to {limit} bytes")]
    #[non_exhaustive]
    RecordTooLarge {
        /// The size of the record in bytes. For a producer's record or an offset commit, this is the size of the batch.
        size: u64,
        /// The limit in bytes.
        limit: u64,
        /// A description of what the limit applies to.
        container: &'static str,
    },
    /// A record without a key was written to a compacted log.
    #[error("record {index} of the batch has no key, which a compacted log requires")]
    #[non_exhaustive]
    NullKey {
        /// The zero-based index of the record in the batch.
        index: u32,
    },
    /// A timestamp is negative or outside the range that the partition accepts.
    #[error("invalid timestamp {timestamp} (milliseconds since the Unix epoch): {reason}")]
    #[non_exhaustive]
    InvalidTimestamp {
        /// The rejected timestamp.
        timestamp: Timestamp,
        /// The rule that it violates.
        reason: &'static str,
    },
    /// A batch is not valid for this call. For example, it is empty, is a control batch, or is followed by a second
    /// batch.
    #[error("write rejected: {0}")]
    InvalidRecord(&'static str),
    /// A setting is malformed, out of range or not supported, or conflicts with another setting.
    #[error("invalid setting {setting}: {reason}")]
    #[non_exhaustive]
    InvalidConfig {
        /// The name of the setting.
        setting: &'static str,
        /// A description of the problem.
        reason: String,
    },
    /// The key passed to a method such as [`TopicConfig::set`](crate::TopicConfig::set) is unknown.
    #[error("unknown {kind} setting {}; the closest valid key is {closest}", Abbreviated(name))]
    #[non_exhaustive]
    UnknownSetting {
        /// The kind of object being configured: `topic`, `producer`, `consumer` or `reader`.
        kind: &'static str,
        /// The key.
        name: String,
        /// The valid key that is most similar to `name`.
        closest: &'static str,
    },
    /// A name violates Kafka's naming rules, or text cannot be parsed (see [`ParseError`]).
    #[error("invalid name {}: {reason}", Abbreviated(name))]
    #[non_exhaustive]
    InvalidName {
        /// The rejected name.
        name: String,
        /// The rule that it violates.
        reason: &'static str,
    },
    /// The topic does not exist.
    #[error("unknown topic {}", Abbreviated(name))]
    #[non_exhaustive]
    UnknownTopic {
        /// The topic name.
        name: String,
    },
    /// The topic exists, but the partition does not.
    #[error("topic {topic:?} has no partition {partition} (partition count: {partitions})")]
    #[non_exhaustive]
    UnknownPartition {
        /// The topic name.
        topic: String,
        /// The requested partition index.
        partition: u32,
        /// The topic's partition count.
        partitions: u32,
    },
    /// The transactional id has expired (after 7 days without use) or maps to a different producer id. Open a new
    /// producer.
    #[error("transactional id {id:?} has expired or belongs to another producer id; open a new producer")]
    #[doc(alias = "INVALID_PRODUCER_ID_MAPPING")]
    #[non_exhaustive]
    InvalidProducerIdMapping {
        /// The transactional id.
        id: String,
    },
    /// The markers of the previous transaction with this transactional id are still being written.
    ///
    /// If the error persists, one of that transaction's partitions is poisoned. Find it with
    /// [`Partition::poison_cause`](crate::Partition::poison_cause) and recover it with
    /// [`Log::reopen_partition`](crate::Log::reopen_partition).
    #[error("the previous transaction is still completing; retry, and reopen any poisoned partition that it wrote to")]
    #[doc(alias = "CONCURRENT_TRANSACTIONS")]
    ConcurrentTransactions,
    /// The transaction exceeded its timeout and was aborted (Kafka: `transaction.timeout.ms`).
    #[error("the transaction of {id:?} exceeded its `transaction_timeout` of {timeout:?} and was aborted")]
    #[non_exhaustive]
    TransactionTimedOut {
        /// The transactional id.
        id: String,
        /// The transaction timeout.
        timeout: Duration,
    },
    /// A send in this transaction failed, so it cannot be committed. Abort it and retry in a new transaction.
    #[error("cannot commit the transaction because a send failed ({cause}); abort it and begin a new one")]
    #[non_exhaustive]
    TransactionAbortable {
        /// The first error in the transaction.
        cause: Arc<Error>,
    },
    /// The transaction may or may not have been committed, so repeating it could duplicate its records.
    /// [`TransactionalProducer::begin`](crate::producer::TransactionalProducer::begin) retries the commit.
    #[error("the transaction may or may not have been committed ({cause}); call `begin` to retry the commit")]
    #[non_exhaustive]
    CommitOutcomeUnknown {
        /// The error of the last attempt.
        cause: Arc<Error>,
    },
    /// The transaction was aborted or had already ended. Its unwritten records are discarded.
    #[error("the transaction was aborted or has already ended; begin a new one")]
    TransactionAborted,
    /// The consumer is not a member of the group, usually because it exceeded a timeout.
    #[error("group {} rejected a request from {}: {reason}", Abbreviated(group), describe_member(member))]
    #[doc(alias = "UNKNOWN_MEMBER_ID")]
    #[non_exhaustive]
    UnknownMemberId {
        /// The group id.
        group: String,
        /// The member id. Empty if the consumer has none.
        member: String,
        /// Why the group does not accept the consumer.
        reason: MembershipProblem,
    },
    /// The group has no static member with this instance id.
    #[error("group {} has no member with instance id {}", Abbreviated(group), Abbreviated(instance))]
    #[non_exhaustive]
    UnknownInstanceId {
        /// The group id.
        group: String,
        /// The instance id.
        instance: String,
    },
    /// The member's epoch is fenced, so its assignment is no longer valid. It must rejoin the group.
    #[error("member {member} of group {group:?} is fenced at epoch {epoch} and must rejoin")]
    #[doc(alias = "FENCED_MEMBER_EPOCH")]
    #[non_exhaustive]
    FencedMemberEpoch {
        /// The group id.
        group: String,
        /// The member id.
        member: String,
        /// The member epoch in the request.
        epoch: u32,
    },
    /// The member's epoch has advanced since the commit was prepared. Commit again with the current epoch.
    #[error("member {member} of group {group:?} tried to commit with stale epoch {epoch}; retry")]
    #[doc(alias = "STALE_MEMBER_EPOCH")]
    #[non_exhaustive]
    StaleMemberEpoch {
        /// The group id.
        group: String,
        /// The member id.
        member: String,
        /// The member epoch in the request.
        epoch: u32,
    },
    /// A partition was revoked or lost before the offsets consumed from it were committed, so another consumer will
    /// process the same records.
    ///
    /// Abort the transaction that contains the results of processing those records, then call
    /// [`Consumer::seek_to_committed`](crate::Consumer::seek_to_committed).
    #[error(
        "{partition} was revoked or lost before its consumed offsets were committed (group {group:?}); abort \
         the transaction"
    )]
    #[non_exhaustive]
    RevokedBeforeCommit {
        /// The group id.
        group: String,
        /// The affected partition.
        partition: TopicPartition,
    },
    /// Another member has joined with the same instance id (Kafka: `group.instance.id`).
    #[error("another member of group {group:?} has joined with the instance id {instance:?}")]
    #[doc(alias = "FENCED_INSTANCE_ID")]
    #[non_exhaustive]
    FencedInstanceId {
        /// The group id.
        group: String,
        /// The instance id.
        instance: String,
    },
    /// The group does not exist.
    #[error("unknown group {}", Abbreviated(group))]
    #[doc(alias = "GROUP_ID_NOT_FOUND")]
    #[non_exhaustive]
    UnknownGroup {
        /// The group id.
        group: String,
    },
    /// The operation requires an empty group. Close the group's consumers first.
    ///
    /// A static member stays in the group for one session timeout after it is closed, or after the log is reopened.
    #[error("group {group:?} is not empty; close its consumers first")]
    #[doc(alias = "NON_EMPTY_GROUP")]
    #[non_exhaustive]
    GroupNotEmpty {
        /// The group id.
        group: String,
    },
    /// The group has reached its maximum size (Kafka: `group.consumer.max.size`).
    #[error("group {group:?} has reached its limit of {limit} members (`GroupConfig::max_members`)")]
    #[doc(alias = "GROUP_MAX_SIZE_REACHED")]
    #[non_exhaustive]
    GroupMaxSizeReached {
        /// The group id.
        group: String,
        /// The maximum number of members.
        limit: usize,
    },
    /// The member's protocol does not match that of the group's members.
    ///
    /// A [`Consumer`](crate::Consumer) cannot join a group while Kafka clients use it with `group.protocol=classic`.
    #[error("group {} rejected a member: {reason}", Abbreviated(group))]
    #[doc(alias = "INCONSISTENT_GROUP_PROTOCOL")]
    #[non_exhaustive]
    InconsistentGroupProtocol {
        /// The group id.
        group: String,
        /// A description of the mismatch.
        reason: String,
    },
    /// A member of a classic group sent a request for another generation than the current one. It must rejoin.
    #[error("group {} is not at generation {generation}; rejoin", Abbreviated(group))]
    #[non_exhaustive]
    IllegalGeneration {
        /// The group id.
        group: String,
        /// The generation in the request.
        generation: u32,
    },
    /// A classic group is rebalancing. The member must rejoin.
    #[error("group {} is rebalancing; rejoin", Abbreviated(group))]
    #[doc(alias = "REBALANCE_IN_PROGRESS")]
    #[non_exhaustive]
    RebalanceInProgress {
        /// The group id.
        group: String,
    },
    /// A member of a classic group requested a session timeout outside the allowed range.
    #[error("the session timeout of {timeout:?} is not between 6 seconds and 30 minutes")]
    #[doc(alias = "INVALID_SESSION_TIMEOUT")]
    #[non_exhaustive]
    InvalidSessionTimeout {
        /// The requested timeout.
        timeout: Duration,
    },
    /// The committed offsets for the topic are in use, because a member of the group subscribes to it.
    #[error("group {group:?} is still subscribed to topic {topic:?}; close or resubscribe its consumers first")]
    #[doc(alias = "GROUP_SUBSCRIBED_TO_TOPIC")]
    #[non_exhaustive]
    GroupSubscribedToTopic {
        /// The group id.
        group: String,
        /// The topic name.
        topic: String,
    },
    /// The group has no committed offset for the partition.
    #[error("group {group:?} has no committed offset for {partition}")]
    #[non_exhaustive]
    NoCommittedOffset {
        /// The group id.
        group: String,
        /// The affected partition.
        partition: TopicPartition,
    },
    /// An open transaction has a pending offset commit for the partition (KIP-447).
    #[error("group {group:?} has a pending transactional offset commit for {partition}; retry")]
    #[doc(alias = "UNSTABLE_OFFSET_COMMIT")]
    #[non_exhaustive]
    UnstableOffsetCommit {
        /// The group id.
        group: String,
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The metadata attached to an offset commit is too large (Kafka: `offset.metadata.max.bytes`).
    #[error("offset metadata for {partition} is {size} bytes; the limit is {limit} bytes")]
    #[doc(alias = "OFFSET_METADATA_TOO_LARGE")]
    #[non_exhaustive]
    OffsetMetadataTooLarge {
        /// The affected partition.
        partition: TopicPartition,
        /// The size of the metadata in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// A subscription pattern is not a supported regular expression.
    #[error("invalid topic pattern {}: {reason}", Abbreviated(pattern))]
    #[doc(alias = "INVALID_REGULAR_EXPRESSION")]
    #[non_exhaustive]
    InvalidPattern {
        /// The rejected pattern.
        pattern: String,
        /// A description of the problem.
        reason: String,
    },
    /// The group coordinator is loading and does not have topic metadata yet.
    #[error("the coordinator for group {group:?} is loading; retry")]
    #[doc(alias = "COORDINATOR_LOAD_IN_PROGRESS")]
    #[non_exhaustive]
    CoordinatorLoading {
        /// The group id.
        group: String,
    },
    /// A record in a coordinator's state partition cannot be read. Nothing was changed.
    #[error("coordinator state in {} is corrupt at offset {offset}: {reason}", path.display())]
    #[non_exhaustive]
    CorruptCoordinatorState {
        /// The partition directory.
        path: PathBuf,
        /// The offset of the record.
        offset: Offset,
        /// A description of the problem.
        reason: String,
    },
    /// The topic or partition exists, but is not assigned to this consumer or reader.
    #[error(
        "{}topic {topic:?} is not assigned to this consumer or reader",
        partition.map(|index| format!("partition {index} of ")).unwrap_or_default()
    )]
    #[non_exhaustive]
    NotAssigned {
        /// The topic name.
        topic: String,
        /// The requested partition index, or `None` if the whole topic was requested.
        partition: Option<u32>,
    },
    /// A topic with this name already exists.
    #[error("topic {name:?} already exists")]
    #[non_exhaustive]
    TopicExists {
        /// The topic name.
        name: String,
    },
    /// The name differs from an existing topic's only in dots and underscores, which collide in metric names.
    #[error("topic name {name:?} collides with topic {existing:?}: '.' and '_' are treated as equal")]
    #[non_exhaustive]
    TopicNameCollision {
        /// The requested name.
        name: String,
        /// The name of the existing topic.
        existing: String,
    },
    /// Two topics have the same id. Either a directory was copied along with its `partition.metadata`, or the id
    /// belongs to a deleted topic whose files have not been removed yet.
    #[error(
        "topic {name:?} has the same id {id} as topic {existing:?}; remove `partition.metadata` from the copied \
         directories"
    )]
    #[non_exhaustive]
    DuplicateTopicId {
        /// The name of the rejected topic.
        name: String,
        /// The duplicate id.
        id: TopicId,
        /// The topic that already has the id.
        existing: String,
    },
    /// The requested partition count conflicts with the topic's current count, which can only increase.
    #[error(
        "cannot set the partition count of topic {topic:?} to {requested}: it is {partitions}, and only changes when \
         partitions are added"
    )]
    #[non_exhaustive]
    InvalidPartitions {
        /// The topic name.
        topic: String,
        /// The current partition count.
        partitions: u32,
        /// The requested partition count.
        requested: u32,
    },
    /// The producer's buffer memory is exhausted (Kafka: `buffer.memory`).
    #[error("the producer's `buffer_memory` of {limit} bytes is exhausted; flush and retry, or raise it")]
    #[non_exhaustive]
    BufferExhausted {
        /// The limit in bytes.
        limit: usize,
    },
    /// The log was truncated below the fetch position (KIP-320). Records that were already read have been removed, and
    /// their offsets may have been reused.
    #[error(
        "{partition} was truncated at offset {divergent_offset}: records of leader epoch {epoch} from there \
         to offset {position} were removed"
    )]
    #[non_exhaustive]
    LogTruncation {
        /// The affected partition.
        partition: TopicPartition,
        /// The leader epoch of the record before the fetch position.
        epoch: LeaderEpoch,
        /// The fetch position.
        position: Offset,
        /// The offset at which that epoch now ends. Resume reading from here.
        divergent_offset: Offset,
    },
    /// The directory belongs to a different cluster than expected.
    #[error("{} belongs to {found}, not to {expected}", path.display())]
    #[non_exhaustive]
    InconsistentClusterId {
        /// The path of the directory.
        path: PathBuf,
        /// The cluster recorded in the directory.
        found: String,
        /// The expected cluster.
        expected: String,
    },
    /// The topic id in a partition directory's `partition.metadata` is not the id of its topic.
    #[error(
        "{} has {}, but its topic has id {expected}; move it out of the log directory",
        path.display(),
        describe_topic_id(*found)
    )]
    #[doc(alias = "INCONSISTENT_TOPIC_ID")]
    #[non_exhaustive]
    InconsistentTopicId {
        /// The partition directory.
        path: PathBuf,
        /// The id recorded in the directory, if any.
        found: Option<TopicId>,
        /// The id of the topic.
        expected: TopicId,
    },
    /// A directory, or an entry in it, does not fit the layout of a log. It was not modified.
    #[error("cannot use {}: {reason}", path.display())]
    #[non_exhaustive]
    InvalidLogDir {
        /// The offending file or directory.
        path: PathBuf,
        /// The reason why it cannot be used.
        reason: LogDirProblem,
    },
    /// A record in the metadata log cannot be read. Nothing was changed.
    #[error("metadata log in {} is corrupt at offset {offset}: {reason}; repair it with `Verifier::repair`", path.display())]
    #[non_exhaustive]
    CorruptMetadataLog {
        /// The directory of the metadata log.
        path: PathBuf,
        /// The offset of the record.
        offset: Offset,
        /// A description of the problem.
        reason: String,
    },
    /// The operation needs compaction or deletion, which the partition's `cleanup.policy` does not include.
    #[error("{reason}")]
    #[doc(alias = "POLICY_VIOLATION")]
    #[non_exhaustive]
    CleanupPolicyMismatch {
        /// The operation, and the policy that it needs.
        reason: &'static str,
    },
    /// The operation is reserved for the log or cluster that manages the partition.
    #[error("{reason}")]
    #[non_exhaustive]
    ManagedPartition {
        /// A description of the reserved operation.
        reason: &'static str,
    },
    /// The partition cannot begin a leader epoch, because it has already reached or passed that epoch.
    #[error("{reason}")]
    #[non_exhaustive]
    InvalidLeaderEpoch {
        /// The rule that the epoch violates.
        reason: &'static str,
    },
    /// A custom `Replication` implementation broke the trait's contract.
    #[error("{reason}")]
    #[non_exhaustive]
    ReplicationViolation {
        /// The rule that it violates.
        reason: &'static str,
    },
    /// The directory is locked by another handle.
    #[error(
        "{} is in use{}; close the log or partition that holds this lock first",
        path.display(),
        owner.map(|id| format!(" by process {id}")).unwrap_or_default()
    )]
    #[non_exhaustive]
    Locked {
        /// The path of the lock file, or of the locked directory.
        path: PathBuf,
        /// The id of the process that holds the lock, if the lock file records it.
        owner: Option<u32>,
    },
    /// The handle was inherited from the parent process through `fork`.
    #[error("cannot use this handle in a forked process; open a new one after the parent has closed it")]
    Forked,
    /// The log, partition or client is closed.
    #[error("cannot use {}: {reason}", path.display())]
    #[non_exhaustive]
    Closed {
        /// The directory of the log or partition that the call tried to use.
        path: PathBuf,
        /// Identifies the closed object and the cause.
        reason: CloseReason,
    },
    /// An earlier write or sync failed and left the partition's on-disk state unknown.
    #[error("{} is poisoned by an earlier failure ({cause}) and rejects writes; reopen it", path.display())]
    #[non_exhaustive]
    Poisoned {
        /// The partition directory.
        path: PathBuf,
        /// The error that poisoned the partition.
        cause: Arc<Error>,
    },
    /// The operation timed out.
    #[error("the operation timed out")]
    TimedOut,
    /// A cluster did not reach the requested state in time. It may still reach it later.
    #[error("timed out waiting for {condition}")]
    #[non_exhaustive]
    WaitTimedOut {
        /// A description of the requested state, and of the part that was not reached.
        condition: String,
    },
    /// The producer was fenced by a newer instance with a higher epoch. Nothing was written.
    #[error(
        "epoch {} of producer {} is fenced by epoch {}: another instance has taken over, or its transaction timed \
         out; close this producer",
        epoch.0, producer_id.0, current.0
    )]
    #[non_exhaustive]
    ProducerFenced {
        /// The producer id.
        producer_id: ProducerId,
        /// The epoch of the rejected batch, marker or request.
        epoch: ProducerEpoch,
        /// The producer's current epoch.
        current: ProducerEpoch,
    },
    /// A batch from an idempotent producer has an unexpected sequence number. Nothing was written.
    #[error(
        "batch from producer {} starts at sequence {}, expected {}: earlier batches are missing, or it is an \
         old duplicate",
        producer_id.0, found.0, expected.0
    )]
    #[non_exhaustive]
    OutOfOrderSequence {
        /// The producer id.
        producer_id: ProducerId,
        /// The expected sequence number.
        expected: Sequence,
        /// The base sequence of the batch.
        found: Sequence,
    },
    /// The operation is not allowed in the current transaction state. Nothing was written.
    #[error("invalid transaction state: {0}")]
    InvalidTransactionState(&'static str),
    /// A newer transaction coordinator has already written a marker for the producer. Nothing was written.
    #[error("coordinator epoch {epoch} is fenced by coordinator epoch {current}, for producer {}", producer_id.0)]
    #[non_exhaustive]
    CoordinatorFenced {
        /// The producer id.
        producer_id: ProducerId,
        /// The epoch of the fenced coordinator.
        epoch: i32,
        /// The current coordinator epoch.
        current: i32,
    },
    /// All producer ids up to 2^63 - 1 have been allocated.
    #[error("producer ids are exhausted")]
    ProducerIdsExhausted,
    /// The node does not lead the partition. Nothing was written.
    #[error("the node is not the leader of {partition}; use a producer or consumer, which finds the leader")]
    #[doc(alias = "NOT_LEADER_OR_FOLLOWER")]
    #[non_exhaustive]
    NotLeader {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The partition has no leader, because none of the replicas that can be elected is running.
    #[error("{partition} has no leader; retry, and restart its replicas if they are down")]
    #[doc(alias = "LEADER_NOT_AVAILABLE")]
    #[non_exhaustive]
    LeaderNotAvailable {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The leader changed before an append was committed. The records may or may not be in the log.
    #[error("the leader of {partition} changed before the write was committed; its outcome is unknown")]
    #[non_exhaustive]
    LeadershipLost {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The request's leader epoch is older than the receiver's.
    #[error("leader epoch {epoch} of {partition} is older than the current epoch {current}; retry")]
    #[doc(alias = "FENCED_LEADER_EPOCH")]
    #[non_exhaustive]
    FencedLeaderEpoch {
        /// The affected partition.
        partition: TopicPartition,
        /// The leader epoch in the request.
        epoch: LeaderEpoch,
        /// The leader epoch known to the receiver.
        current: LeaderEpoch,
    },
    /// The request's leader epoch is newer than the receiver's.
    #[error("leader epoch {epoch} of {partition} is newer than the receiver's epoch {current}; retry")]
    #[doc(alias = "UNKNOWN_LEADER_EPOCH")]
    #[non_exhaustive]
    UnknownLeaderEpoch {
        /// The affected partition.
        partition: TopicPartition,
        /// The leader epoch in the request.
        epoch: LeaderEpoch,
        /// The leader epoch known to the receiver.
        current: LeaderEpoch,
    },
    /// The ISR is smaller than `min_insync_replicas`. Nothing was written.
    #[error("{partition} has {in_sync} in-sync replicas but needs {required}; restart the missing nodes")]
    #[doc(alias = "NOT_ENOUGH_REPLICAS")]
    #[non_exhaustive]
    NotEnoughReplicas {
        /// The affected partition.
        partition: TopicPartition,
        /// The size of the ISR.
        in_sync: u32,
        /// The topic's `min_insync_replicas`.
        required: u32,
    },
    /// The ISR shrank below `min_insync_replicas` after an append. The records may still be committed later.
    #[error("{partition} has {in_sync} in-sync replicas but needs {required}; the outcome of the write is unknown")]
    #[doc(alias = "NOT_ENOUGH_REPLICAS_AFTER_APPEND")]
    #[non_exhaustive]
    NotEnoughReplicasAfterAppend {
        /// The affected partition.
        partition: TopicPartition,
        /// The size of the ISR.
        in_sync: u32,
        /// The topic's `min_insync_replicas`.
        required: u32,
    },
    /// A batch was not acknowledged within the producer's
    /// [`delivery_timeout`](crate::producer::ProducerBuilder::delivery_timeout).
    #[error(
        "a batch for {partition} was not acknowledged within `delivery_timeout` and {}; last error: {}",
        if *is_outcome_unknown { "its outcome is unknown" } else { "was not written" },
        if *is_outcome_unknown { describe_write_failure(cause) } else { cause.to_string() }
    )]
    #[non_exhaustive]
    DeliveryTimedOut {
        /// The affected partition.
        partition: TopicPartition,
        /// Whether the records may be in the log. If so, sending them again can duplicate them.
        is_outcome_unknown: bool,
        /// The last reason why the batch could not be delivered.
        cause: Arc<Error>,
    },
    /// A batch may or may not be in the log, so it cannot be sent or appended again without risking a duplicate.
    #[error(
        "the outcome of a batch for {partition} is unknown, and sending it again may duplicate it; last error: {}",
        describe_write_failure(cause)
    )]
    #[non_exhaustive]
    DeliveryUnknown {
        /// The affected partition.
        partition: TopicPartition,
        /// The error of the last attempt.
        cause: Arc<Error>,
    },
    /// The replica is restoring corrupt or missing data from another replica.
    #[error("a replica of {partition} is restoring corrupt data from another replica; retry")]
    #[doc(alias = "REPLICA_NOT_AVAILABLE")]
    #[non_exhaustive]
    ReplicaUnderRepair {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// A new leader does not know the latest committed offset yet (KIP-207).
    #[error("the new leader of {partition} does not know its high watermark yet; retry")]
    #[doc(alias = "OFFSET_NOT_AVAILABLE")]
    #[non_exhaustive]
    OffsetNotAvailable {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The topic id is not in the receiver's metadata, which may be out of date.
    #[error("unknown topic id {id}")]
    #[doc(alias = "UNKNOWN_TOPIC_ID")]
    #[non_exhaustive]
    UnknownTopicId {
        /// The topic id.
        id: TopicId,
    },
    /// The node is not the coordinator, or is still loading its state. A request that was in progress may have taken
    /// effect.
    #[error("the node is not the coordinator for {partition}; retry")]
    #[doc(alias = "NOT_COORDINATOR")]
    #[non_exhaustive]
    NotCoordinator {
        /// The partition that stores the coordinator's state.
        partition: TopicPartition,
    },
    /// The metadata quorum on a node stopped because of an internal error.
    #[error("the metadata quorum stopped: {reason}; restart the node if this error persists")]
    #[non_exhaustive]
    QuorumStopped {
        /// A description of the problem.
        reason: String,
    },
    /// The node is not the active controller.
    #[error("node {node} is not the active controller; retry")]
    #[doc(alias = "NOT_CONTROLLER")]
    #[non_exhaustive]
    NotController {
        /// The id of the node.
        node: NodeId,
    },
    /// A call timed out because this node found no active controller among the voters. The call may have taken effect.
    #[error("timed out without an active controller; check that a majority of the voters is running and reachable")]
    QuorumUnavailable,
    /// The controller refused to add or remove a voter.
    #[error("cannot add or remove voter {node}: {reason}")]
    #[non_exhaustive]
    InvalidVoterChange {
        /// The id of the node.
        node: NodeId,
        /// The reason for the refusal.
        reason: String,
    },
    /// Another node is starting, stopping or overloaded. The request may have taken effect.
    #[error("node {node} is unavailable; retry")]
    #[doc(alias = "BROKER_NOT_AVAILABLE")]
    #[non_exhaustive]
    NodeUnavailable {
        /// The id of the node.
        node: NodeId,
    },
    /// Another node did not respond in time. The request may have taken effect.
    #[error("node {node} did not respond in time; check that it is running and reachable")]
    #[doc(alias = "REQUEST_TIMED_OUT")]
    #[non_exhaustive]
    RequestTimedOut {
        /// The id of the node.
        node: NodeId,
    },
    /// A node sent a request with an outdated node epoch (Kafka: broker epoch). It must register with the controller
    /// again.
    #[error("the registration of node {node} is not current; it must register again")]
    #[doc(alias = "STALE_BROKER_EPOCH")]
    #[non_exhaustive]
    StaleNodeEpoch {
        /// The id of the node.
        node: NodeId,
    },
    /// An ISR change is based on an outdated partition state.
    #[error("the ISR change for {partition} is based on an outdated partition epoch")]
    #[doc(alias = "INVALID_UPDATE_VERSION")]
    #[non_exhaustive]
    StalePartitionEpoch {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// An ISR change includes a node that is fenced or has restarted (KIP-903).
    #[error("node {node} cannot be in the ISR of {partition}: it is fenced or has restarted")]
    #[doc(alias = "INELIGIBLE_REPLICA")]
    #[non_exhaustive]
    IneligibleReplica {
        /// The affected partition.
        partition: TopicPartition,
        /// The id of the node.
        node: NodeId,
    },
    /// The leader does not know a follower's fetch session, or expected another session epoch (KIP-227).
    #[error("the fetch session is unknown or out of sequence; start a new one")]
    #[doc(alias = "FETCH_SESSION_ID_NOT_FOUND")]
    InvalidFetchSession,
    /// The node id is already in use by a running node that has a different log directory.
    #[error("another running node has the id {node}; give each node its own id")]
    #[doc(alias = "DUPLICATE_BROKER_REGISTRATION")]
    #[non_exhaustive]
    DuplicateNodeId {
        /// The id of the node.
        node: NodeId,
    },
    /// A request to move replicas, to cordon a node (exclude it from new replicas) or to unregister a node was
    /// rejected.
    #[error("{reason}")]
    #[doc(alias = "INVALID_REPLICA_ASSIGNMENT")]
    #[non_exhaustive]
    InvalidReassignment {
        /// A description of the request and of the reason for rejecting it.
        reason: String,
    },
    /// A topic needs more replicas than the cluster has nodes.
    #[error("cannot place {requested} replicas on {nodes} nodes; start more nodes or lower `replication_factor`")]
    #[doc(alias = "INVALID_REPLICATION_FACTOR")]
    #[non_exhaustive]
    InvalidReplicationFactor {
        /// The replication factor.
        requested: u32,
        /// The number of nodes that can hold replicas.
        nodes: u32,
    },
    /// Another node runs an incompatible version of this library.
    #[error("node {node} does not support {feature}; run compatible versions on all nodes")]
    #[non_exhaustive]
    UnsupportedProtocol {
        /// The id of the node.
        node: NodeId,
        /// The protocol version or the request that the node does not support.
        feature: String,
    },
    /// A request or its response exceeds the size limit for messages between nodes (Kafka: `socket.request.max.bytes`).
    #[error("a message of {size} bytes exceeds the limit of {limit} bytes between nodes")]
    #[non_exhaustive]
    RequestTooLarge {
        /// The size of the message in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// A message between nodes is malformed or violates the protocol.
    #[error("invalid message between nodes: {reason}")]
    #[doc(alias = "INVALID_REQUEST")]
    #[non_exhaustive]
    InvalidRequest {
        /// A description of the problem.
        reason: String,
    },
    /// Another node reported an error that has no more specific variant.
    #[error("another node reported an error (Kafka error code {code}): {message}")]
    #[non_exhaustive]
    Remote {
        /// Kafka's error code.
        code: i16,
        /// The category of the error.
        kind: ErrorKind,
        /// The error message.
        message: String,
    },
    /// A thread panicked during the operation, or an internal invariant does not hold. The outcome is unknown.
    #[error("internal error: {0}")]
    Internal(&'static str),
}

impl From<ParseError> for Error {
    fn from(error: ParseError) -> Self {
        Self::InvalidName { name: error.input, reason: error.reason }
    }
}

/// Wraps the error, which [`io::Error::downcast`] can recover.
///
/// An [`Error::Io`] keeps the kind of its source, unless that is `Interrupted`. Other errors get the closest kind, or
/// [`io::ErrorKind::Other`].
///
/// ```
/// use std::io;
/// fn open(path: &std::path::Path) -> io::Result<taffrail::Log> {
///     let log = taffrail::Log::open(path)?;
///     log.describe_topic("orders")?;
///     Ok(log)
/// }
/// # let directory = tempfile::tempdir()?;
/// assert_eq!(open(directory.path()).unwrap_err().kind(), io::ErrorKind::NotFound);
/// # Ok::<(), io::Error>(())
/// ```
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match &error {
            // Callers such as `Write::write_all` repeat an interrupted call, which is not safe for every operation.
            Error::Io { source, .. } if source.kind() == io::ErrorKind::Interrupted => io::ErrorKind::Other,
            Error::Io { source, .. } => source.kind(),
            _ if error.is_disk_full() => io::ErrorKind::StorageFull,
            _ if error.kind() == ErrorKind::Corruption => io::ErrorKind::InvalidData,
            Error::InvalidBatch { .. } | Error::DecompressedSizeExceeded { .. } => io::ErrorKind::InvalidData,
            Error::UnknownTopic { .. }
            | Error::UnknownPartition { .. }
            | Error::UnknownGroup { .. }
            | Error::UnknownInstanceId { .. } => io::ErrorKind::NotFound,
            Error::TopicExists { .. } | Error::TopicNameCollision { .. } => io::ErrorKind::AlreadyExists,
            Error::InvalidConfig { .. }
            | Error::UnknownSetting { .. }
            | Error::InvalidName { .. }
            | Error::InvalidPattern { .. }
            | Error::InvalidRecord(_)
            | Error::InvalidTimestamp { .. }
            | Error::NullKey { .. }
            | Error::BatchTooLarge { .. }
            | Error::RecordTooLarge { .. }
            | Error::OffsetOutOfRange { .. } => io::ErrorKind::InvalidInput,
            Error::TimedOut
            | Error::WaitTimedOut { .. }
            | Error::RequestTimedOut { .. }
            | Error::DeliveryTimedOut { .. }
            | Error::TransactionTimedOut { .. } => io::ErrorKind::TimedOut,
            Error::CodecDisabled { .. }
            | Error::LegacyFormat { .. }
            | Error::UnsupportedVersion { .. }
            | Error::UnsupportedProtocol { .. } => io::ErrorKind::Unsupported,
            Error::Locked { .. } => io::ErrorKind::ResourceBusy,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

/// Describes why a batch was not acknowledged. After a timeout, the text names both possible causes, because a producer
/// cannot distinguish a leader that is down from one that is waiting for its followers.
fn describe_write_failure(cause: &Error) -> String {
    match cause {
        Error::RequestTimedOut { node } => format!(
            "the write timed out; check that both the in-sync followers and the leader (node {node}) are running and \
             reachable"
        ),
        Error::TimedOut => "the write timed out; check this node's disk and any in-sync followers".to_owned(),
        _ => cause.to_string(),
    }
}

impl Error {
    /// Creates an [`Error::Io`]. `operation` is a verb, such as "read" or "sync".
    #[must_use]
    pub fn io(operation: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { operation, path: path.into(), source: Arc::new(source) }
    }

    /// Creates an [`Error::InvalidLogDir`], with which a custom metadata quorum can stop its node.
    #[must_use]
    pub fn invalid_log_dir(path: impl Into<PathBuf>, reason: LogDirProblem) -> Self {
        Self::InvalidLogDir { path: path.into(), reason }
    }

    /// Creates an [`Error::QuorumStopped`], with which a custom metadata quorum reports an internal error.
    #[must_use]
    pub fn quorum_stopped(reason: impl Into<String>) -> Self {
        Self::QuorumStopped { reason: reason.into() }
    }

    #[cold]
    pub(crate) fn closed(path: impl Into<PathBuf>, reason: CloseReason) -> Self {
        Self::Closed { path: path.into(), reason }
    }

    pub(crate) fn invalid_request(reason: impl Into<String>) -> Self {
        Self::InvalidRequest { reason: reason.into() }
    }

    /// Returns `true` if the operation failed because the disk is full, or because it would exceed the log's
    /// [`DiskQuota`](crate::config::DiskQuota) or a quota of the file system.
    /// For a failed delivery or transaction, this examines the cause.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_out_of_space(source),
            Self::DeliveryTimedOut { cause, .. }
            | Self::DeliveryUnknown { cause, .. }
            | Self::CommitOutcomeUnknown { cause }
            | Self::TransactionAbortable { cause } => cause.is_disk_full(),
            _ => false,
        }
    }

    /// Returns `true` if a later attempt may succeed, whether or not the failed one took effect. The caller must know
    /// that its request is safe to repeat.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.kind(), ErrorKind::Retriable | ErrorKind::OutcomeUnknown)
    }

    /// Returns the error to report for a batch that may already be in `partition`. The result is never retriable,
    /// because the application would then write the batch a second time.
    #[cold]
    pub(crate) fn after_append(self, partition: TopicPartition) -> Self {
        match self.kind() {
            ErrorKind::Retriable => Self::DeliveryUnknown { partition, cause: Arc::new(self) },
            _ => self,
        }
    }

    /// Returns `true` if the cause is a file or directory that does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::NotFound,
            Self::Poisoned { cause, .. } => cause.is_not_found(),
            _ => false,
        }
    }

    /// Returns the category of this error, which indicates how to recover from it.
    ///
    /// ```
    /// use taffrail::{Error, ErrorKind};
    /// let error = Error::io("write", "data/orders-0", std::io::ErrorKind::StorageFull.into());
    /// assert_eq!(error.kind(), ErrorKind::Retriable);
    /// ```
    #[must_use]
    #[expect(clippy::too_many_lines, reason = "one line per variant")]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Io { source, .. } => classify_io_error(source),
            Self::Corrupt { .. }
            | Self::CorruptFile { .. }
            | Self::PartitionOffline { .. }
            | Self::UnacknowledgedLoss { .. }
            | Self::CorruptMetadataLog { .. }
            | Self::CorruptCoordinatorState { .. } => ErrorKind::Corruption,
            Self::LogEndOffsetMismatch { .. }
            | Self::LogChanged { .. }
            | Self::OffsetPinned { .. }
            | Self::Locked { .. }
            | Self::BufferExhausted { .. }
            | Self::ConcurrentTransactions
            | Self::StaleMemberEpoch { .. }
            | Self::UnstableOffsetCommit { .. }
            | Self::CoordinatorLoading { .. }
            | Self::NotLeader { .. }
            | Self::LeaderNotAvailable { .. }
            | Self::FencedLeaderEpoch { .. }
            | Self::UnknownLeaderEpoch { .. }
            | Self::NotEnoughReplicas { .. }
            | Self::DeliveryTimedOut { is_outcome_unknown: false, .. }
            | Self::OffsetNotAvailable { .. }
            | Self::ReplicaUnderRepair { .. }
            | Self::UnknownTopicId { .. }
            | Self::NotCoordinator { .. }
            | Self::NotController { .. }
            | Self::QuorumUnavailable
            | Self::QuorumStopped { .. }
            | Self::NodeUnavailable { .. }
            | Self::RequestTimedOut { .. }
            | Self::StaleNodeEpoch { .. }
            | Self::StalePartitionEpoch { .. }
            | Self::IneligibleReplica { .. }
            | Self::InvalidFetchSession
            | Self::WaitTimedOut { .. }
            | Self::TimedOut => ErrorKind::Retriable,
            Self::DeliveryUnknown { .. }
            | Self::DeliveryTimedOut { is_outcome_unknown: true, .. }
            | Self::CommitOutcomeUnknown { .. }
            | Self::LeadershipLost { .. }
            | Self::NotEnoughReplicasAfterAppend { .. } => ErrorKind::OutcomeUnknown,
            Self::Poisoned { .. } => ErrorKind::Poisoned,
            Self::Remote { kind, .. } => *kind,
            Self::InvalidBatch { .. }
            | Self::UnsupportedVersion { .. }
            | Self::LegacyFormat { .. }
            | Self::CodecDisabled { .. }
            | Self::DecompressedSizeExceeded { .. }
            | Self::OffsetOutOfRange { .. }
            | Self::BelowHighWatermark { .. }
            | Self::AboveHighWatermark { .. }
            | Self::BatchTooLarge { .. }
            | Self::RecordTooLarge { .. }
            | Self::NullKey { .. }
            | Self::InvalidTimestamp { .. }
            | Self::InvalidRecord(_)
            | Self::InvalidConfig { .. }
            | Self::UnknownSetting { .. }
            | Self::InvalidName { .. }
            | Self::UnknownTopic { .. }
            | Self::UnknownPartition { .. }
            | Self::InvalidProducerIdMapping { .. }
            | Self::TransactionTimedOut { .. }
            | Self::TransactionAbortable { .. }
            | Self::TransactionAborted
            | Self::UnknownMemberId { .. }
            | Self::UnknownInstanceId { .. }
            | Self::FencedMemberEpoch { .. }
            | Self::RevokedBeforeCommit { .. }
            | Self::FencedInstanceId { .. }
            | Self::UnknownGroup { .. }
            | Self::GroupNotEmpty { .. }
            | Self::GroupMaxSizeReached { .. }
            | Self::InconsistentGroupProtocol { .. }
            | Self::IllegalGeneration { .. }
            | Self::RebalanceInProgress { .. }
            | Self::InvalidSessionTimeout { .. }
            | Self::GroupSubscribedToTopic { .. }
            | Self::NoCommittedOffset { .. }
            | Self::OffsetMetadataTooLarge { .. }
            | Self::InvalidPattern { .. }
            | Self::NotAssigned { .. }
            | Self::TopicExists { .. }
            | Self::TopicNameCollision { .. }
            | Self::DuplicateTopicId { .. }
            | Self::InvalidPartitions { .. }
            | Self::LogTruncation { .. }
            | Self::InconsistentClusterId { .. }
            | Self::InconsistentTopicId { .. }
            | Self::InvalidLogDir { .. }
            | Self::CleanupPolicyMismatch { .. }
            | Self::ManagedPartition { .. }
            | Self::InvalidLeaderEpoch { .. }
            | Self::ReplicationViolation { .. }
            | Self::Forked
            | Self::Closed { .. }
            | Self::ProducerFenced { .. }
            | Self::OutOfOrderSequence { .. }
            | Self::InvalidTransactionState(_)
            | Self::CoordinatorFenced { .. }
            | Self::ProducerIdsExhausted
            | Self::InvalidVoterChange { .. }
            | Self::DuplicateNodeId { .. }
            | Self::InvalidReassignment { .. }
            | Self::InvalidReplicationFactor { .. }
            | Self::UnsupportedProtocol { .. }
            | Self::RequestTooLarge { .. }
            | Self::InvalidRequest { .. }
            | Self::Internal(_) => ErrorKind::NonRetriable,
        }
    }
}

pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Classifies path and permission errors as permanent, and all other I/O errors as transient.
pub(crate) fn classify_io_error(error: &io::Error) -> ErrorKind {
    /// A symbolic link loop, for which `io::ErrorKind` has no stable variant.
    const ELOOP: i32 = if cfg!(target_os = "linux") { 40 } else { 62 };
    match error.kind() {
        io::ErrorKind::NotFound
        | io::ErrorKind::AlreadyExists
        | io::ErrorKind::PermissionDenied
        | io::ErrorKind::ReadOnlyFilesystem
        | io::ErrorKind::NotADirectory
        | io::ErrorKind::IsADirectory
        | io::ErrorKind::InvalidFilename
        | io::ErrorKind::InvalidInput
        | io::ErrorKind::CrossesDevices => ErrorKind::NonRetriable,
        _ if error.raw_os_error() == Some(ELOOP) => ErrorKind::NonRetriable,
        _ => ErrorKind::Retriable,
    }
}

/// Displays a caller-supplied name in quotes, shortened if it is very long.
struct Abbreviated<'a>(&'a str);

impl Abbreviated<'_> {
    /// Longer names are shortened. This is the maximum length of a topic name (Kafka: `Topic.MAX_NAME_LENGTH`), so
    /// valid topic names are shown in full.
    const MAX_CHARS: usize = 249;
}

impl fmt::Display for Abbreviated<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.char_indices().nth(Self::MAX_CHARS) {
            Some((end, _)) => write!(f, "{:?}... ({} bytes)", &self.0[..end], self.0.len()),
            None => write!(f, "{:?}", self.0),
        }
    }
}

fn describe_epoch(epoch: Option<LeaderEpoch>) -> String {
    match epoch {
        Some(epoch) => format!("epoch {epoch}"),
        None => "no such epoch".to_owned(),
    }
}

fn describe_topic_id(id: Option<TopicId>) -> String {
    match id {
        Some(id) => format!("topic id {id}"),
        None => "no topic id".to_owned(),
    }
}

fn describe_member(member: &str) -> String {
    if member.is_empty() { "this consumer".to_owned() } else { format!("member {member}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_abbreviated() {
        let message = |name: &str| Error::UnknownTopic { name: name.to_owned() }.to_string();
        assert_eq!(message("a\"b"), r#"unknown topic "a\"b""#);
        let longest = "\u{e4}".repeat(249);
        assert_eq!(message(&longest), format!("unknown topic {longest:?}"));
        assert_eq!(message(&format!("{longest}xy")), format!("unknown topic {longest:?}... (500 bytes)"));
    }

    #[test]
    fn writes_in_doubt_are_not_retriable() {
        let partition = || TopicPartition::from(("t", 0));
        let cause = || Arc::new(Error::TimedOut);
        let timeout =
            |is_outcome_unknown| Error::DeliveryTimedOut { partition: partition(), is_outcome_unknown, cause: cause() };
        let errors = [
            timeout(true),
            Error::TimedOut.after_append(partition()),
            Error::CommitOutcomeUnknown { cause: cause() },
            Error::LeadershipLost { partition: partition() },
            Error::NotEnoughReplicasAfterAppend { partition: partition(), in_sync: 1, required: 2 },
        ];
        for error in errors {
            assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        }
        assert_eq!(timeout(false).kind(), ErrorKind::Retriable);
    }

    #[test]
    fn empty_member_id_is_explained() {
        assert_eq!(describe_member("a-1"), "member a-1");
        assert_eq!(describe_member(""), "this consumer");
    }
}
