//! The crate's error type. Each variant describes what failed, and [`Error::kind`] classifies how to handle it.
//!
//! A call that returns an error has changed nothing, unless the variant documents otherwise. Data that fails validation
//! is reported as a [`Corruption`] and is never returned to a reader.

mod membership;
pub(crate) mod other;
mod tier;
mod timeout;
#[cfg(feature = "log")]
mod unreadable;
mod unsupported;

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::types::{
    LeaderEpoch, NodeId, Offset, ParseError, ProducerEpoch, ProducerId, Sequence, Timestamp, TopicId, TopicPartition,
};

pub use membership::MembershipProblem;
pub(crate) use other::OtherError;
pub use tier::TierProblem;
pub use timeout::TimeoutReason;
#[cfg(feature = "log")]
pub(crate) use unreadable::Unreadable;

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
    /// change, [may already have taken effect][crate::guide::clusters#unknown-outcomes].
    #[cfg_attr(
        not(feature = "cluster"),
        doc = "",
        doc = "[crate::guide::clusters#unknown-outcomes]: crate#cargo-features"
    )]
    Retriable,
    /// The write may or may not have taken effect, so sending its records again can duplicate them. See
    /// [Unknown outcomes][crate::guide::clusters#unknown-outcomes] for how to continue.
    #[cfg_attr(
        not(feature = "cluster"),
        doc = "",
        doc = "[crate::guide::clusters#unknown-outcomes]: crate#cargo-features"
    )]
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
    #[error("batch length of {length} bytes is too small for a batch header")]
    #[non_exhaustive]
    Length {
        /// The value of the length field, in bytes.
        length: i32,
    },
    /// The magic byte is not 2, the only supported version of Kafka's message format.
    #[error("invalid magic byte {magic}, expected 2")]
    #[non_exhaustive]
    Magic {
        /// The magic byte.
        magic: i8,
    },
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
    #[error("{}", describe_base_offset(*found, *expected))]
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
    #[error("{reason}")]
    #[non_exhaustive]
    Malformed {
        /// A description of the problem.
        reason: String,
    },
    /// Reading the bytes fails repeatedly with an I/O error, as it does on a bad sector.
    #[error("the disk cannot read the data")]
    Unreadable,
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
    /// The log directory has a subdirectory that is not a partition.
    #[error("{reason}; move it out of the log directory")]
    #[non_exhaustive]
    NotAPartition {
        /// The rule that it violates.
        reason: &'static str,
    },
    /// A repair of the metadata log was interrupted.
    #[error("its repair was interrupted; call `Verifier::repair` (Cargo feature `tools`) again")]
    UnfinishedRepair,
    /// A directory without partitions was verified or repaired.
    #[error("it contains neither a log nor a partition; check the path")]
    NoPartitions,
    /// The directory of the only voter has no metadata log.
    #[error(
        "this node is the only voter, but the directory is not formatted; to create a new cluster, set \
         `LogBuilder::format_if_empty`; to rejoin an existing one, list its current voters in `ClusterConfig`"
    )]
    NotFormatted,
    /// A directory that already belongs to a cluster was formatted.
    #[error("it already belongs to a cluster; open it without formatting it again")]
    AlreadyFormatted,
    /// The directory of a node in a cluster was opened as a standalone log.
    #[error("it belongs to a cluster; open it with `LogBuilder::cluster` (Cargo feature `cluster`)")]
    InCluster,
    /// The directory of a standalone log was used for a node in a cluster, or the node has lost `node.taffrail`.
    #[error(
        "it contains a standalone log, which cannot join a cluster; give the node another directory, or make the log \
         the first node of a new cluster with `LogBuilder::convert_to_cluster`; if it was this node's directory \
         before, then `node.taffrail` is missing, so keep the directory and start the node on a new one"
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
    /// `LogBuilder::convert_to_cluster` was interrupted.
    #[error("its conversion to a cluster was interrupted; call `LogBuilder::convert_to_cluster` again")]
    UnfinishedConversion,
    /// `LogBuilder::convert_to_cluster` found partitions, but no standalone log.
    #[error("it contains partitions, but no standalone log to convert; check the path, or call `Log::open` first")]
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
    #[error(
        "this node is not a voter, was cut off, or was not closed cleanly; export the voter that was closed last, or \
         first recover the cluster if its other nodes are lost"
    )]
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
    /// The target of a backup has other contents. A backup that was restored in place is no longer a backup.
    #[error("it is neither empty nor a backup, or it is a backup that was restored in place; choose another directory")]
    NotABackup,
    /// An update would have removed topics, records or settings from a backup that the log has not deleted. The path
    /// is the first directory of the backup in which this was found.
    #[error(
        "the backup has data that the log neither has nor has deleted, so the log was created again, returned to an \
         older state, or is a node that lags or lacks the replica; restore this backup, or back up to another directory"
    )]
    OtherHistory,
    /// The source of a backup may lack acknowledged records, and `BackupOptions::allow_partial` was not set. The path
    /// is that of the source, or of the first partition that is affected.
    #[error(
        "the backup would be partial, because {reason}; back up a healthy node that has every partition, or set \
         `BackupOptions::allow_partial`"
    )]
    #[non_exhaustive]
    PartialBackup {
        /// What is wrong with the source.
        reason: &'static str,
    },
    /// The first backup to the directory was interrupted, or is still running.
    #[error("it contains an unfinished backup and no earlier one; run the backup again")]
    UnfinishedBackup,
    /// A backup has all its data, but some of its files have not been moved into place yet. Moving them needs write
    /// access.
    #[error(
        "its backup is complete, but some files are not in place yet; run the backup again, or restore a copy in \
         place"
    )]
    PendingBackup,
    /// A partition was read without recovery, but after a power loss some of its records are only in the log's
    /// [journal][crate::guide::durability#the-journal].
    #[cfg_attr(
        not(feature = "cluster"),
        doc = "",
        doc = "[crate::guide::durability#the-journal]: crate#cargo-features"
    )]
    #[error(
        "some of its records are only in the log's journal; to restore them, open the log for writing or repair it"
    )]
    UnreplayedJournal,
    /// A partition's directory is a symbolic link whose target is missing, for example because a disk is not mounted.
    #[error("it is a link whose target is missing; mount or restore the target, and then open the log again")]
    DanglingLink,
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
    /// Opening or repairing the directory would have modified a backup.
    #[error("it is a backup, which must not be changed; restore it, and then open or repair the restored log")]
    IsBackup,
    /// The directory to repair has partitions but no metadata log, like that of a Kafka broker.
    #[error("a repair needs a metadata log; import the directory first, or repair each unmanaged partition")]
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
    /// A restore from an object store is running or has failed, so records are missing.
    #[error("it contains an unfinished restore; wait for the restore, or run it again if it has failed")]
    UnfinishedRestore,
    /// `LogBuilder::plan_recovery` found no directory that has joined a cluster.
    #[error("it is not the directory of a node that has joined a cluster; check the path")]
    NothingToRecover,
    /// The recovery from a lost majority was interrupted.
    #[error("its recovery into a new cluster was interrupted; run the recovery again")]
    UnfinishedRecovery,
    /// The node's cluster has stopped for good, in favour of another one. Either the two had the same cluster id, or
    /// the other one was recovered from this cluster without this directory.
    #[error(
        "its cluster has stopped, because it is a second cluster with the same id, or was recovered into a new one \
         without this node; start the node on a new directory with the id and the voters of the other cluster, and \
         keep this directory, which may hold the last copy of its records"
    )]
    Superseded,
}

/// The reason for an [`Error::Closed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum CloseReason {
    /// `Log::close` was called.
    #[error("the log was closed by `Log::close`")]
    LogClosed,
    /// The last clone of the `Log` was dropped. Clients and partition handles do not keep a log open.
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

/// The error type for all operations in this crate.
///
/// Most applications need only [`Error::kind`] and the message. A failure has its own variant if an application may
/// need to handle it or test for it. The rest are [`Error::Other`].
///
/// In a cluster, an error keeps its variant and its fields when it comes from another node. The exceptions are
/// [`Error::Closed`], [`Error::Forked`], [`Error::Locked`] and [`Error::MetadataNotLoaded`], which always describe the
/// caller's own node.
///
/// ```
/// use taffrail::{Error, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = taffrail::Log::open(directory.path())?;
/// match log.describe_topic("orders") {
///     Ok(topic) => println!("{} partitions", topic.config.get_partitions()),
///     Err(Error::UnknownTopic { name, .. }) => {
///         log.create_topic(&name, TopicConfig::new())?;
///     }
///     Err(error) => return Err(error.into()),
/// }
/// assert_eq!(log.list_topics()?, ["orders"]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, thiserror::Error)]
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
        "{} is corrupt at byte {position} (offsets {}..{}): {reason}; run `taffrail verify` for details",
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
    /// [`PartitionHandle::recovery`](crate::partition::PartitionHandle::recovery) has the details.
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
    /// A record in the metadata log cannot be read. Nothing was changed.
    #[error(
        "metadata log in {} is corrupt at offset {offset}: {reason}; restore its files, or repair it with \
         `Verifier::repair` (Cargo feature `tools`)",
        path.display()
    )]
    #[non_exhaustive]
    CorruptMetadataLog {
        /// The directory of the metadata log.
        path: PathBuf,
        /// The offset of the record.
        offset: Offset,
        /// A description of the problem.
        reason: String,
    },
    /// The requested offset is outside the range of the log.
    #[error(
        "offset {requested} is out of range for {partition} (log start offset {log_start_offset}, log end offset \
         {log_end_offset}); use an offset in that range (a consumer or reader can `seek`, or set `offset_reset_policy`)"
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
    /// An appender's batch was not written and never will be, because the partition does not end with the record that
    /// the batch must follow. Usually, someone else has written to it.
    #[error(
        "the batch was not written, because {partition} {}; open a new appender, and read up to its next offset",
        describe_conflict(*expected, *log_end_offset)
    )]
    #[non_exhaustive]
    AppendConflict {
        /// The affected partition.
        partition: TopicPartition,
        /// The offset at which the appender's first rejected batch had to start.
        expected: Offset,
        /// The log end offset at that time. It equals `expected` if the preceding record was replaced, or if the
        /// partition has forgotten the appender, as it does after `producer_id_expiration` without a write.
        log_end_offset: Offset,
    },
    /// The log was truncated or reopened during a sync or the iteration of a range. It is unknown whether
    /// the records are durable, or still in the log.
    #[error("the log was truncated or reopened while being synced or read up to offset {offset}")]
    #[non_exhaustive]
    LogChanged {
        /// The offset up to which the log was being synced or read.
        offset: Offset,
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
    /// A record exceeds the limits of the record format or the producer's buffer memory. Also returned if an offset
    /// commit or a partition's user metadata is too large.
    ///
    /// The format limits the size of a key, value or header, and the number of headers, to 2^31 − 1. In a producer, a
    /// batch containing only this record must fit in `ProducerBuilder::buffer_memory`.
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
    /// A batch is not valid for this call. For example, it is empty, is a control batch, or is followed by a second
    /// batch.
    #[error("write rejected: {reason}")]
    #[non_exhaustive]
    InvalidRecord {
        /// A description of the problem.
        reason: &'static str,
    },
    /// A setting is malformed, out of range or not supported, or conflicts with another setting.
    #[error("invalid setting {setting}: {reason}")]
    #[non_exhaustive]
    InvalidConfig {
        /// The name of the setting.
        setting: &'static str,
        /// A description of the problem.
        reason: String,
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
    ///
    /// A node of a cluster returns a [retriable](ErrorKind::Retriable) error instead if it cannot confirm that with the
    /// controller. Calls that never wait rely on the node's own metadata, once it has any.
    #[error("unknown topic {}", Abbreviated(name))]
    #[non_exhaustive]
    UnknownTopic {
        /// The topic name.
        name: String,
    },
    /// A saved position belongs to a different topic than the one that now has this name, so its offset is meaningless.
    #[error(
        "the position belongs to another topic than {name:?}, so the topic or the log may have been created again; \
         discard the position and the state that was saved with it"
    )]
    #[non_exhaustive]
    TopicIdMismatch {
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
    /// The requested partition count conflicts with the topic's current count, which can only increase.
    #[error(
        "cannot set the partition count of topic {topic:?} to {requested}: it is {partitions}, and can only grow, \
         through `Log::increase_partitions_to`; a compacted topic must be copied to a new one instead; to keep the \
         count, name the current one"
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
    /// The node does not lead the partition. Nothing was written.
    #[error(
        "the node is not the leader of {partition}; a producer or consumer finds the leader, provided that enough \
         nodes are running"
    )]
    #[doc(alias = "NOT_LEADER_OR_FOLLOWER")]
    #[non_exhaustive]
    NotLeader {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// A send in this transaction failed, so it cannot be committed. Abort it and retry in a new transaction.
    #[error(
        "cannot commit the transaction because a send failed ({cause}){}",
        if ends_producer(cause) { "" } else { "; abort it and begin a new one" }
    )]
    #[non_exhaustive]
    TransactionAbortable {
        /// The first error in the transaction.
        cause: Arc<Error>,
    },
    /// The transaction may or may not have been committed, so repeating it could duplicate its records.
    /// `TransactionalProducer::begin` retries the commit, unless the producer was fenced or closed.
    #[error(
        "the transaction may or may not have been committed ({cause}){}",
        if ends_producer(cause) { "" } else { "; call `begin` to retry the commit" }
    )]
    #[non_exhaustive]
    CommitOutcomeUnknown {
        /// The error of the last attempt.
        cause: Arc<Error>,
    },
    /// The transaction was aborted, because it exceeded its timeout (Kafka: `transaction.timeout.ms`), or because the
    /// coordinator did not hear from its process for the period of its lease.
    #[error("the transaction of {id:?} timed out after {timeout:?} and was aborted: {reason}")]
    #[non_exhaustive]
    TransactionTimedOut {
        /// The transactional id.
        id: String,
        /// The transaction timeout, or the period of the lease.
        timeout: Duration,
        /// Which of the two has expired, and what to do.
        reason: &'static str,
    },
    /// The transaction was aborted or had already ended. Its unwritten records are discarded.
    #[error("the transaction was aborted or has already ended; begin a new one")]
    TransactionAborted,
    /// The operation is not allowed in the current transaction state. Nothing was written.
    #[error("invalid transaction state: {reason}")]
    #[non_exhaustive]
    InvalidTransactionState {
        /// A description of the problem.
        reason: &'static str,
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
    #[error(
        "group {group:?} is not empty; close its consumers first, and wait for the session timeout of any that are \
         static or could not leave"
    )]
    #[doc(alias = "NON_EMPTY_GROUP")]
    #[non_exhaustive]
    GroupNotEmpty {
        /// The group id.
        group: String,
    },
    /// The consumer is not a member of the group, usually because it exceeded a timeout.
    #[error("group {} rejected a request from {}: {reason}", Abbreviated(group), membership::describe_member(member))]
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
    /// A pending record has not been marked as done, so no commit can pass it.
    ///
    /// Polls never return this error. A record that stays unfinished is reported as a background error of the log.
    #[error("the record at offset {offset} of {partition} is unfinished: {reason}")]
    #[non_exhaustive]
    UnfinishedRecord {
        /// The record's partition.
        partition: TopicPartition,
        /// The record's offset.
        offset: Offset,
        /// Why this is an error.
        reason: &'static str,
    },
    /// A topic with this name already exists.
    #[error("topic {name:?} already exists")]
    #[non_exhaustive]
    TopicExists {
        /// The topic name.
        name: String,
    },
    /// The producer's buffer memory is exhausted (Kafka: `buffer.memory`), or too many of its bytes are not synced.
    #[error(
        "the producer's `buffer_memory` or `max_unsynced_bytes` of {limit} is exhausted; flush and retry, or raise it"
    )]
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
    /// A directory, or an entry in it, does not fit the layout of a log. It was not modified.
    #[error("cannot use {}: {reason}", path.display())]
    #[non_exhaustive]
    InvalidLogDir {
        /// The offending file or directory.
        path: PathBuf,
        /// The reason why it cannot be used.
        reason: LogDirProblem,
    },
    /// The directory is locked by another handle.
    #[error(
        "{} is in use{}; close the log or partition that holds this lock first",
        path.display(),
        owner.map_or_default(|id| format!(" by process {id}"))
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
    ///
    /// If the cause is only a lack of descriptors or memory, the error is retriable, and the partition reopens itself.
    #[error("{} is poisoned by an earlier failure ({cause}) and rejects writes; reopen it", path.display())]
    #[non_exhaustive]
    Poisoned {
        /// The partition directory.
        path: PathBuf,
        /// The error that poisoned the partition.
        cause: Arc<Error>,
    },
    /// The call's deadline has passed. [`TimeoutReason::may_have_taken_effect`] tells whether its work may have been
    /// done regardless.
    ///
    /// A flush, a transaction or an appender can report a timeout as the cause of another error. [`Error::is_timeout`]
    /// recognizes those too.
    #[error("{reason}")]
    #[doc(alias = "REQUEST_TIMED_OUT", alias = "TimeoutException")]
    #[non_exhaustive]
    TimedOut {
        /// What the call was waiting for.
        reason: TimeoutReason,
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
    /// The transactional id maps to a different producer id, or has expired because the producer's node did not reach
    /// the coordinator for about a week. Open a new producer.
    #[error("transactional id {id:?} has expired or belongs to another producer id; open a new producer")]
    #[doc(alias = "INVALID_PRODUCER_ID_MAPPING")]
    #[non_exhaustive]
    InvalidProducerIdMapping {
        /// The transactional id.
        id: String,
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
    /// A flush or sync failed for a transient reason, or the log was closed with undelivered records. Some or all of
    /// the records may be in the log, so writing them again can duplicate them.
    #[error("not all records were flushed, and writing them again may duplicate some; last error: {cause}")]
    #[non_exhaustive]
    FlushIncomplete {
        /// The error of the sync, or of one batch.
        cause: Arc<Error>,
    },
    /// A record in a coordinator's state partition cannot be read. Nothing was changed.
    #[error("coordinator state in {} is corrupt at offset {offset}: {reason}", path.display())]
    #[non_exhaustive]
    CorruptCoordinatorState {
        /// The directory of the partition.
        path: PathBuf,
        /// The offset of the record.
        offset: Offset,
        /// A description of the problem.
        reason: String,
    },
    /// A file was written by a newer release, or by a build from before the first release. The file is not corrupt, and
    /// was not changed.
    #[error("{} {reason}", path.display())]
    #[non_exhaustive]
    UnsupportedVersion {
        /// The path of the file.
        path: PathBuf,
        /// The format version of the file. This is 0 if the problem is not the version, but the file's name or a part
        /// of its content that this release does not know.
        found: i64,
        /// The format version that this release supports, or 0 if the problem is not the version.
        supported: i64,
        /// What this release does not know, and what to do.
        reason: String,
    },
    /// A message has a valid checksum but uses Kafka's legacy format (magic 0 or 1), which is not supported.
    #[error(
        "{} has the unsupported message format of Kafka before 0.11 (magic {magic}) at byte {position}; read those \
         records through a Kafka broker, and write them to a new topic",
        path.display()
    )]
    #[doc(alias = "UNSUPPORTED_FOR_MESSAGE_FORMAT")]
    #[non_exhaustive]
    LegacyFormat {
        /// The path of the file.
        path: PathBuf,
        /// The byte position of the message in the file.
        position: u64,
        /// The magic byte of the message.
        magic: i8,
    },
    /// A batch requires a compression codec whose Cargo feature is disabled.
    #[error("{codec} compression is not available; enable the `{codec}` crate feature")]
    #[doc(alias = "UNSUPPORTED_COMPRESSION_TYPE")]
    #[non_exhaustive]
    CodecDisabled {
        /// The name of the codec, which is also the name of its feature.
        codec: &'static str,
    },
    /// The directory belongs to a different cluster than expected.
    #[error("{} belongs to {found}, not to {expected}", path.display())]
    #[doc(alias = "INCONSISTENT_CLUSTER_ID")]
    #[non_exhaustive]
    InconsistentClusterId {
        /// The directory, or the file that contains its cluster id.
        path: PathBuf,
        /// A description of the cluster that the directory belongs to.
        found: String,
        /// A description of the expected cluster.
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
        /// The partition directory, or its `partition.metadata`.
        path: PathBuf,
        /// The topic id of the partition, if it has one.
        found: Option<TopicId>,
        /// The id of the topic.
        expected: TopicId,
    },
    /// A truncation would remove committed records and was not forced.
    #[error(
        "truncation would remove committed records: the log would end at offset {requested}, below the high \
         watermark {high_watermark}"
    )]
    #[non_exhaustive]
    BelowHighWatermark {
        /// The offset at which the log would end.
        requested: Offset,
        /// The high watermark of the partition.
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
        /// The high watermark of the partition.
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
    /// A record without a key was written to a compacted log.
    #[error("record {index} of the batch has no key, which a compacted log requires")]
    #[non_exhaustive]
    NullKey {
        /// The zero-based index of the record in the batch.
        index: u32,
    },
    /// A timestamp is negative or outside the range that the partition accepts.
    #[error("invalid timestamp {timestamp} (milliseconds since the Unix epoch): {reason}")]
    #[doc(alias = "INVALID_TIMESTAMP")]
    #[non_exhaustive]
    InvalidTimestamp {
        /// The rejected timestamp.
        timestamp: Timestamp,
        /// The rule that it violates.
        reason: &'static str,
    },
    /// The key passed to a method such as `TopicConfig::set` is unknown.
    #[error("unknown {kind} setting {}; the closest valid key is {closest}", Abbreviated(name))]
    #[non_exhaustive]
    UnknownSetting {
        /// What was being configured, such as `"topic"`.
        kind: &'static str,
        /// The unknown key.
        name: String,
        /// The valid key that is most similar to it.
        closest: &'static str,
    },
    /// The name differs from an existing topic's only in dots and underscores, which collide in metric names, or in
    /// case, which some file systems ignore.
    #[error("topic name {name:?} collides with topic {existing:?}: names must differ in more than case, '.' and '_'")]
    #[non_exhaustive]
    TopicNameCollision {
        /// The rejected name.
        name: String,
        /// The name of the existing topic.
        existing: String,
    },
    /// The operation needs compaction or deletion, which the partition's `cleanup.policy` does not include.
    #[error("{reason}")]
    #[non_exhaustive]
    CleanupPolicyMismatch {
        /// A description of the problem.
        reason: &'static str,
    },
    /// The operation is reserved for the log or cluster that manages the partition.
    #[error("{reason}")]
    #[non_exhaustive]
    ManagedPartition {
        /// A description of the problem.
        reason: &'static str,
    },
    /// The partition cannot begin a leader epoch, because it has already reached or passed that epoch.
    #[error("{reason}")]
    #[non_exhaustive]
    InvalidLeaderEpoch {
        /// A description of the problem.
        reason: &'static str,
    },
    /// The topic or partition exists, but is not assigned to this consumer or reader.
    #[error(
        "{}topic {topic:?} is not assigned to this consumer or reader",
        partition.map_or_default(|index| format!("partition {index} of "))
    )]
    #[non_exhaustive]
    NotAssigned {
        /// The topic name.
        topic: String,
        /// The partition index, or `None` if the call named the whole topic.
        partition: Option<u32>,
    },
    /// A seek has selected all partitions of a consumer that has none.
    #[error("this consumer has no partitions to seek in; poll until it has some, or call `Log::reset_running_group`")]
    NothingAssigned,
    /// A consumer's transaction would commit records that it has not polled.
    #[error(
        "records of {partition} were polled outside a transaction, and are not committed; begin the transaction \
         first and call its `poll`, or end that input with `commit` or `seek_to_committed`"
    )]
    #[non_exhaustive]
    InputNotCommitted {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// An appender accepts no more batches, because one of them has failed.
    #[error("the appender has ended, so open a new one; an earlier batch failed: {cause}")]
    #[non_exhaustive]
    AppenderFailed {
        /// The error of the failed batch.
        cause: Arc<Error>,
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
    /// The group has no static member with this instance id.
    #[error("group {} has no member with instance id {}", Abbreviated(group), Abbreviated(instance))]
    #[non_exhaustive]
    UnknownInstanceId {
        /// The group id.
        group: String,
        /// The instance id.
        instance: String,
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
    /// A `Consumer` cannot join a group while Kafka clients use it with `group.protocol=classic`.
    #[error("group {} rejected a member: {reason}", Abbreviated(group))]
    #[doc(alias = "INCONSISTENT_GROUP_PROTOCOL")]
    #[non_exhaustive]
    InconsistentGroupProtocol {
        /// The group id.
        group: String,
        /// A description of the problem.
        reason: String,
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
    #[doc(alias = "NoOffsetForPartitionException")]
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
    /// The group's offsets were reset, and a commit had progress from before that. Nothing was committed, and a
    /// transaction is aborted.
    ///
    /// A consumer continues these partitions at their new offsets, and its next commit covers the other partitions.
    #[error(
        "the offset of group {} was reset in {}, so nothing was committed; poll to continue at the new offset",
        Abbreviated(group),
        list_partitions(partitions.iter())
    )]
    #[non_exhaustive]
    OffsetsReset {
        /// The group id.
        group: String,
        /// The partitions whose offsets were reset.
        partitions: Vec<TopicPartition>,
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
    /// The markers of the previous transaction with this transactional id are still being written.
    ///
    /// If the error persists, one of that transaction's partitions is poisoned. Find it with
    /// [`poison_cause`](crate::partition::PartitionHandle::poison_cause) and recover it with `Log::reopen_partition`.
    #[error(
        "the previous transaction is still completing; retry, and if that keeps failing, look in \
         `Log::background_errors` for a corrupt or poisoned partition"
    )]
    #[doc(alias = "CONCURRENT_TRANSACTIONS")]
    ConcurrentTransactions,
    /// A newer transaction coordinator has already written a marker for the producer. Nothing was written.
    #[error("coordinator epoch {epoch} is fenced by coordinator epoch {current}, for producer {}", producer_id.0)]
    #[doc(alias = "TRANSACTION_COORDINATOR_FENCED")]
    #[non_exhaustive]
    CoordinatorFenced {
        /// The producer id.
        producer_id: ProducerId,
        /// The coordinator epoch of the rejected marker.
        epoch: i32,
        /// The current coordinator epoch.
        current: i32,
    },
    /// The partition has no leader, because none of the replicas that can be elected is running.
    ///
    /// A call that waits for a leader returns this error at its deadline. An earlier attempt of that call may have
    /// taken effect.
    #[error("{partition} has no leader; retry, and restart its replicas if they are down")]
    #[doc(alias = "LEADER_NOT_AVAILABLE")]
    #[non_exhaustive]
    LeaderNotAvailable {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The ISR is smaller than `min_insync_replicas`, so the leader has rejected the write.
    ///
    /// A producer retries until its `delivery_timeout`, and then reports this error as the cause of a
    /// [`TimeoutReason::Delivery`].
    #[error("{partition} has {in_sync} in-sync replicas but needs {required}; restart the missing nodes")]
    #[doc(alias = "NOT_ENOUGH_REPLICAS")]
    #[non_exhaustive]
    NotEnoughReplicas {
        /// The affected partition.
        partition: TopicPartition,
        /// The number of in-sync replicas.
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
        /// The number of in-sync replicas.
        in_sync: u32,
        /// The topic's `min_insync_replicas`.
        required: u32,
    },
    /// The replica is restoring corrupt or missing data from another replica, or from the object store.
    #[error("a replica of {partition} is restoring corrupt data from another copy; retry")]
    #[doc(alias = "REPLICA_NOT_AVAILABLE")]
    #[non_exhaustive]
    ReplicaUnderRepair {
        /// The affected partition.
        partition: TopicPartition,
    },
    /// The controller refused to add or remove a voter.
    #[error("cannot add or remove voter {node}: {reason}")]
    #[non_exhaustive]
    InvalidVoterChange {
        /// The node that was to be added or removed.
        node: NodeId,
        /// Why the change was refused.
        reason: String,
    },
    /// A request to move replicas, to cordon a node (exclude it from new replicas) or to unregister a node was
    /// rejected.
    #[error("{reason}")]
    #[doc(alias = "INVALID_REPLICA_ASSIGNMENT")]
    #[non_exhaustive]
    InvalidReassignment {
        /// Why the request was rejected.
        reason: String,
    },
    /// A topic needs more replicas than the cluster has nodes.
    #[error(
        "cannot place {requested} replicas on {nodes} nodes; start or uncordon nodes, or lower `replication_factor`"
    )]
    #[doc(alias = "INVALID_REPLICATION_FACTOR")]
    #[non_exhaustive]
    InvalidReplicationFactor {
        /// The requested number of replicas.
        requested: u32,
        /// The number of nodes that can receive a replica.
        nodes: u32,
    },
    /// The node id is already in use by a running node that has a different log directory, or a copy of this one.
    #[error("another running node has the id {node}; give each node its own id, and never run a copy of its directory")]
    #[doc(alias = "DUPLICATE_BROKER_REGISTRATION")]
    #[non_exhaustive]
    DuplicateNodeId {
        /// The node id.
        node: NodeId,
    },
    /// Another node runs an incompatible version of this library.
    #[error("node {node} does not support {feature}; run compatible versions on all nodes")]
    #[doc(alias = "UNSUPPORTED_VERSION")]
    #[non_exhaustive]
    UnsupportedProtocol {
        /// The other node.
        node: NodeId,
        /// A description of what that node does not support.
        feature: String,
    },
    /// This node is starting, and cannot tell yet which topics exist.
    #[error(
        "this node has not loaded the cluster's topics yet; retry, and check that the voters are reachable, and that \
         those of a new cluster were formatted"
    )]
    MetadataNotLoaded,
    /// Tiered storage failed or is misconfigured. The message ends with the remedy.
    #[error("{location}: {detail}; {}", problem.remedy())]
    #[non_exhaustive]
    Tier {
        /// The store and the key, such as `s3://bucket/prefix/metadata`, or else the affected directory or topic.
        location: String,
        /// The kind of problem.
        problem: TierProblem,
        /// A description of what happened.
        detail: String,
    },
    /// A callback of a consumer's rebalance listener returned the application's own error. The assignment has changed
    /// regardless.
    #[error("the rebalance listener failed: {cause}")]
    #[non_exhaustive]
    RebalanceListener {
        /// The listener's error. Use `downcast_ref` to get its type.
        cause: Arc<dyn std::error::Error + Send + Sync>,
    },
    /// A thread panicked during the operation, or an internal invariant does not hold. The outcome is unknown.
    #[error("internal error: {reason}")]
    #[non_exhaustive]
    Internal {
        /// A description of the problem.
        reason: &'static str,
    },
    /// Any other failure. Handle it by its [kind](Self::kind), and report its message.
    ///
    /// Match it with `_`, because a later release may give some of these failures their own variants.
    #[error(transparent)]
    Other(#[doc(hidden)] OtherError),
}

// A derived `clone` is `#[inline]`, so every codegen unit that clones an error would compile its own copy.
impl Clone for Error {
    #[expect(clippy::too_many_lines, reason = "one arm per variant")]
    fn clone(&self) -> Self {
        match self {
            Self::Io { operation, path, source } => {
                Self::Io { operation, path: path.clone(), source: Arc::clone(source) }
            }
            Self::Corrupt { path, position, offsets, reason } => Self::Corrupt {
                path: path.clone(),
                position: *position,
                offsets: offsets.clone(),
                reason: reason.clone(),
            },
            Self::PartitionOffline { partition, cause } => {
                Self::PartitionOffline { partition: partition.clone(), cause: Arc::clone(cause) }
            }
            Self::UnacknowledgedLoss { partition, reason } => {
                Self::UnacknowledgedLoss { partition: partition.clone(), reason: reason.clone() }
            }
            Self::InvalidBatch { position, reason } => {
                Self::InvalidBatch { position: *position, reason: reason.clone() }
            }
            Self::CorruptFile { path, reason } => Self::CorruptFile { path: path.clone(), reason: reason.clone() },
            Self::CorruptMetadataLog { path, offset, reason } => {
                Self::CorruptMetadataLog { path: path.clone(), offset: *offset, reason: reason.clone() }
            }
            Self::OffsetOutOfRange { partition, requested, log_start_offset, log_end_offset } => {
                Self::OffsetOutOfRange {
                    partition: partition.clone(),
                    requested: *requested,
                    log_start_offset: *log_start_offset,
                    log_end_offset: *log_end_offset,
                }
            }
            Self::LogEndOffsetMismatch { expected, actual } => {
                Self::LogEndOffsetMismatch { expected: *expected, actual: *actual }
            }
            Self::AppendConflict { partition, expected, log_end_offset } => Self::AppendConflict {
                partition: partition.clone(),
                expected: *expected,
                log_end_offset: *log_end_offset,
            },
            Self::LogChanged { offset } => Self::LogChanged { offset: *offset },
            Self::BatchTooLarge { size, limit } => Self::BatchTooLarge { size: *size, limit: *limit },
            Self::DecompressedSizeExceeded { codec, limit } => Self::DecompressedSizeExceeded { codec, limit: *limit },
            Self::RecordTooLarge { size, limit, container } => {
                Self::RecordTooLarge { size: *size, limit: *limit, container }
            }
            Self::InvalidRecord { reason } => Self::InvalidRecord { reason },
            Self::InvalidConfig { setting, reason } => Self::InvalidConfig { setting, reason: reason.clone() },
            Self::InvalidName { name, reason } => Self::InvalidName { name: name.clone(), reason },
            Self::TopicIdMismatch { name } => Self::TopicIdMismatch { name: name.clone() },
            Self::UnknownTopic { name } => Self::UnknownTopic { name: name.clone() },
            Self::UnknownPartition { topic, partition, partitions } => {
                Self::UnknownPartition { topic: topic.clone(), partition: *partition, partitions: *partitions }
            }
            Self::InvalidPartitions { topic, partitions, requested } => {
                Self::InvalidPartitions { topic: topic.clone(), partitions: *partitions, requested: *requested }
            }
            Self::NotLeader { partition } => Self::NotLeader { partition: partition.clone() },
            Self::TransactionAbortable { cause } => Self::TransactionAbortable { cause: Arc::clone(cause) },
            Self::CommitOutcomeUnknown { cause } => Self::CommitOutcomeUnknown { cause: Arc::clone(cause) },
            Self::TransactionTimedOut { id, timeout, reason } => {
                Self::TransactionTimedOut { id: id.clone(), timeout: *timeout, reason }
            }
            Self::TransactionAborted => Self::TransactionAborted,
            Self::InvalidTransactionState { reason } => Self::InvalidTransactionState { reason },
            Self::UnknownGroup { group } => Self::UnknownGroup { group: group.clone() },
            Self::GroupNotEmpty { group } => Self::GroupNotEmpty { group: group.clone() },
            Self::UnknownMemberId { group, member, reason } => {
                Self::UnknownMemberId { group: group.clone(), member: member.clone(), reason: *reason }
            }
            Self::FencedMemberEpoch { group, member, epoch } => {
                Self::FencedMemberEpoch { group: group.clone(), member: member.clone(), epoch: *epoch }
            }
            Self::StaleMemberEpoch { group, member, epoch } => {
                Self::StaleMemberEpoch { group: group.clone(), member: member.clone(), epoch: *epoch }
            }
            Self::FencedInstanceId { group, instance } => {
                Self::FencedInstanceId { group: group.clone(), instance: instance.clone() }
            }
            Self::UnfinishedRecord { partition, offset, reason } => {
                Self::UnfinishedRecord { partition: partition.clone(), offset: *offset, reason }
            }
            Self::TopicExists { name } => Self::TopicExists { name: name.clone() },
            Self::BufferExhausted { limit } => Self::BufferExhausted { limit: *limit },
            Self::LogTruncation { partition, epoch, position, divergent_offset } => Self::LogTruncation {
                partition: partition.clone(),
                epoch: *epoch,
                position: *position,
                divergent_offset: *divergent_offset,
            },
            Self::InvalidLogDir { path, reason } => Self::InvalidLogDir { path: path.clone(), reason: *reason },
            Self::Locked { path, owner } => Self::Locked { path: path.clone(), owner: *owner },
            Self::Forked => Self::Forked,
            Self::Closed { path, reason } => Self::Closed { path: path.clone(), reason: *reason },
            Self::Poisoned { path, cause } => Self::Poisoned { path: path.clone(), cause: Arc::clone(cause) },
            Self::TimedOut { reason } => Self::TimedOut { reason: reason.clone() },
            Self::ProducerFenced { producer_id, epoch, current } => {
                Self::ProducerFenced { producer_id: *producer_id, epoch: *epoch, current: *current }
            }
            Self::InvalidProducerIdMapping { id } => Self::InvalidProducerIdMapping { id: id.clone() },
            Self::OutOfOrderSequence { producer_id, expected, found } => {
                Self::OutOfOrderSequence { producer_id: *producer_id, expected: *expected, found: *found }
            }
            Self::DeliveryUnknown { partition, cause } => {
                Self::DeliveryUnknown { partition: partition.clone(), cause: Arc::clone(cause) }
            }
            Self::RebalanceListener { cause } => Self::RebalanceListener { cause: Arc::clone(cause) },
            Self::Internal { reason } => Self::Internal { reason },
            Self::FlushIncomplete { cause } => Self::FlushIncomplete { cause: Arc::clone(cause) },
            Self::Tier { location, problem, detail } => {
                Self::Tier { location: location.clone(), problem: *problem, detail: detail.clone() }
            }
            Self::CorruptCoordinatorState { path, offset, reason } => {
                Self::CorruptCoordinatorState { path: path.clone(), offset: *offset, reason: reason.clone() }
            }
            Self::UnsupportedVersion { path, found, supported, reason } => Self::UnsupportedVersion {
                path: path.clone(),
                found: *found,
                supported: *supported,
                reason: reason.clone(),
            },
            Self::LegacyFormat { path, position, magic } => {
                Self::LegacyFormat { path: path.clone(), position: *position, magic: *magic }
            }
            Self::CodecDisabled { codec } => Self::CodecDisabled { codec },
            Self::InconsistentClusterId { path, found, expected } => {
                Self::InconsistentClusterId { path: path.clone(), found: found.clone(), expected: expected.clone() }
            }
            Self::InconsistentTopicId { path, found, expected } => {
                Self::InconsistentTopicId { path: path.clone(), found: *found, expected: *expected }
            }
            Self::BelowHighWatermark { requested, high_watermark } => {
                Self::BelowHighWatermark { requested: *requested, high_watermark: *high_watermark }
            }
            Self::AboveHighWatermark { partition, requested, high_watermark } => Self::AboveHighWatermark {
                partition: partition.clone(),
                requested: *requested,
                high_watermark: *high_watermark,
            },
            Self::OffsetPinned { pinned, requested } => Self::OffsetPinned { pinned: *pinned, requested: *requested },
            Self::NullKey { index } => Self::NullKey { index: *index },
            Self::InvalidTimestamp { timestamp, reason } => Self::InvalidTimestamp { timestamp: *timestamp, reason },
            Self::UnknownSetting { kind, name, closest } => Self::UnknownSetting { kind, name: name.clone(), closest },
            Self::TopicNameCollision { name, existing } => {
                Self::TopicNameCollision { name: name.clone(), existing: existing.clone() }
            }
            Self::CleanupPolicyMismatch { reason } => Self::CleanupPolicyMismatch { reason },
            Self::ManagedPartition { reason } => Self::ManagedPartition { reason },
            Self::InvalidLeaderEpoch { reason } => Self::InvalidLeaderEpoch { reason },
            Self::NotAssigned { topic, partition } => Self::NotAssigned { topic: topic.clone(), partition: *partition },
            Self::NothingAssigned => Self::NothingAssigned,
            Self::InputNotCommitted { partition } => Self::InputNotCommitted { partition: partition.clone() },
            Self::AppenderFailed { cause } => Self::AppenderFailed { cause: Arc::clone(cause) },
            Self::InvalidPattern { pattern, reason } => {
                Self::InvalidPattern { pattern: pattern.clone(), reason: reason.clone() }
            }
            Self::UnknownInstanceId { group, instance } => {
                Self::UnknownInstanceId { group: group.clone(), instance: instance.clone() }
            }
            Self::GroupMaxSizeReached { group, limit } => {
                Self::GroupMaxSizeReached { group: group.clone(), limit: *limit }
            }
            Self::InconsistentGroupProtocol { group, reason } => {
                Self::InconsistentGroupProtocol { group: group.clone(), reason: reason.clone() }
            }
            Self::GroupSubscribedToTopic { group, topic } => {
                Self::GroupSubscribedToTopic { group: group.clone(), topic: topic.clone() }
            }
            Self::NoCommittedOffset { group, partition } => {
                Self::NoCommittedOffset { group: group.clone(), partition: partition.clone() }
            }
            Self::UnstableOffsetCommit { group, partition } => {
                Self::UnstableOffsetCommit { group: group.clone(), partition: partition.clone() }
            }
            Self::OffsetsReset { group, partitions } => {
                Self::OffsetsReset { group: group.clone(), partitions: partitions.clone() }
            }
            Self::OffsetMetadataTooLarge { partition, size, limit } => {
                Self::OffsetMetadataTooLarge { partition: partition.clone(), size: *size, limit: *limit }
            }
            Self::ConcurrentTransactions => Self::ConcurrentTransactions,
            Self::CoordinatorFenced { producer_id, epoch, current } => {
                Self::CoordinatorFenced { producer_id: *producer_id, epoch: *epoch, current: *current }
            }
            Self::LeaderNotAvailable { partition } => Self::LeaderNotAvailable { partition: partition.clone() },
            Self::NotEnoughReplicas { partition, in_sync, required } => {
                Self::NotEnoughReplicas { partition: partition.clone(), in_sync: *in_sync, required: *required }
            }
            Self::NotEnoughReplicasAfterAppend { partition, in_sync, required } => Self::NotEnoughReplicasAfterAppend {
                partition: partition.clone(),
                in_sync: *in_sync,
                required: *required,
            },
            Self::ReplicaUnderRepair { partition } => Self::ReplicaUnderRepair { partition: partition.clone() },
            Self::InvalidVoterChange { node, reason } => {
                Self::InvalidVoterChange { node: *node, reason: reason.clone() }
            }
            Self::InvalidReassignment { reason } => Self::InvalidReassignment { reason: reason.clone() },
            Self::InvalidReplicationFactor { requested, nodes } => {
                Self::InvalidReplicationFactor { requested: *requested, nodes: *nodes }
            }
            Self::DuplicateNodeId { node } => Self::DuplicateNodeId { node: *node },
            Self::UnsupportedProtocol { node, feature } => {
                Self::UnsupportedProtocol { node: *node, feature: feature.clone() }
            }
            Self::MetadataNotLoaded => Self::MetadataNotLoaded,
            Self::Other(error) => Self::Other(error.clone()),
        }
    }
}

impl From<ParseError> for Error {
    fn from(error: ParseError) -> Self {
        Self::InvalidName { name: error.input, reason: error.reason }
    }
}

/// Wraps the error, which `io::Error::downcast` can recover.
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
            | Error::InvalidPattern { .. }
            | Error::InvalidTimestamp { .. }
            | Error::NullKey { .. }
            | Error::InvalidName { .. }
            | Error::InvalidRecord { .. }
            | Error::BatchTooLarge { .. }
            | Error::RecordTooLarge { .. }
            | Error::OffsetOutOfRange { .. } => io::ErrorKind::InvalidInput,
            Error::TimedOut { .. } | Error::TransactionTimedOut { .. } => io::ErrorKind::TimedOut,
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

/// Returns `true` if `cause` means that a transactional producer must be replaced. The message of the outer error then
/// omits its advice to retry with the same producer.
fn ends_producer(cause: &Error) -> bool {
    match cause {
        Error::DeliveryUnknown { cause, .. } | Error::TimedOut { reason: TimeoutReason::Delivery { cause, .. } } => {
            ends_producer(cause)
        }
        Error::ProducerFenced { .. } | Error::Closed { .. } | Error::InvalidProducerIdMapping { .. } => true,
        _ => false,
    }
}

/// Describes why a batch was not acknowledged. After a timeout, the text names both possible causes, because a producer
/// cannot distinguish a leader that is down from one that is waiting for its followers.
fn describe_write_failure(cause: &Error) -> String {
    match cause {
        Error::TimedOut { reason: TimeoutReason::Request { node } } => format!(
            "the write timed out; check that both the in-sync followers and the leader (node {node}) are running and \
             reachable"
        ),
        Error::TimedOut { reason: TimeoutReason::Operation } => {
            "the write timed out; check this node's disk and any in-sync followers".to_owned()
        }
        _ => cause.to_string(),
    }
}

impl Error {
    /// The `operation` of an [`Error::Io`] from a failed sync. [`Self::is_shortage`] matches on this value and on
    /// [`Self::WRITE`]. Other operations only appear in messages.
    pub(crate) const SYNC: &'static str = "sync";
    /// The `operation` of an [`Error::Io`] from a failed write.
    pub(crate) const WRITE: &'static str = "write";

    /// Creates an [`Error::Io`]. `operation` is a verb, such as "read" or "sync".
    #[must_use]
    pub fn io(operation: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { operation, path: path.into(), source: Arc::new(source) }
    }

    /// Creates an [`Error::InvalidRecord`].
    #[must_use]
    pub const fn invalid_record(reason: &'static str) -> Self {
        Self::InvalidRecord { reason }
    }

    /// Creates an [`Error::TimedOut`] with the reason [`TimeoutReason::Operation`].
    #[must_use]
    pub const fn timed_out() -> Self {
        Self::TimedOut { reason: TimeoutReason::Operation }
    }

    /// `condition` completes the message "timed out waiting for".
    #[cfg(feature = "log")]
    pub(crate) const fn wait_timed_out(condition: String) -> Self {
        Self::TimedOut { reason: TimeoutReason::Wait { condition } }
    }

    #[cfg(feature = "log")]
    pub(crate) const fn request_timed_out(node: NodeId) -> Self {
        Self::TimedOut { reason: TimeoutReason::Request { node } }
    }

    /// Returns the error of a call that has retried until its deadline, and whose last attempt failed with this error.
    #[cfg(feature = "log")]
    pub(crate) fn at_deadline(self) -> Self {
        match self {
            Self::TimedOut { .. } => self,
            _ => Self::TimedOut { reason: TimeoutReason::Retries { cause: Arc::new(self), lacks_controller: false } },
        }
    }

    /// Makes the timeout of a call that has retried say first that there is no controller. Keeps any other error.
    #[cfg(feature = "log")]
    pub(crate) fn without_controller(self) -> Self {
        let cause = match self {
            Self::TimedOut { reason: TimeoutReason::Retries { cause, .. } } => cause,
            Self::TimedOut { reason: TimeoutReason::Request { .. } } => Arc::new(self),
            _ => return self,
        };
        Self::TimedOut { reason: TimeoutReason::Retries { cause, lacks_controller: true } }
    }

    /// Undoes [`Self::at_deadline`], and so returns the error of the last attempt. Other nodes and Kafka clients retry
    /// by themselves, and need that error to decide how.
    #[cfg(feature = "log")]
    pub(crate) fn last_attempt(&self) -> &Self {
        match self {
            Self::TimedOut { reason: TimeoutReason::Retries { cause, .. } } => cause,
            _ => self,
        }
    }

    #[cold]
    pub(crate) fn closed(path: impl Into<PathBuf>, reason: CloseReason) -> Self {
        Self::Closed { path: path.into(), reason }
    }

    pub(crate) fn invalid_request(reason: impl Into<String>) -> Self {
        Self::Other(OtherError::InvalidRequest { reason: reason.into() })
    }

    pub(crate) fn malformed_file(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        Self::CorruptFile { path: path.into(), reason: Corruption::Malformed { reason: reason.into() } }
    }

    /// Returns an [`Error::Tier`] about a local directory, not about an object.
    pub(crate) fn local_tier(directory: &Path, problem: TierProblem, detail: impl Into<String>) -> Self {
        Self::Tier { location: directory.display().to_string(), problem, detail: detail.into() }
    }

    /// Returns `true` if the operation failed because the disk is full, or because it would exceed the log's
    /// [`DiskQuota`](crate::config::DiskQuota) or a quota of the file system.
    /// For a failed delivery, flush or transaction, this examines the cause.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.with_causes().any(|error| matches!(error, Self::Io { source, .. } if is_out_of_space(source)))
    }

    /// Returns `true` if this is an [`Error::TimedOut`], or a failed delivery, flush, transaction or appender whose
    /// cause is one. Use it to test for a timeout after any call.
    ///
    /// [`Self::kind`] still tells how to recover. For an [`Error::TimedOut`], [`TimeoutReason::may_have_taken_effect`]
    /// tells whether the work may have been done. For the other errors, their own variant does.
    ///
    /// A call that has retried until its deadline keeps its last error in [`TimeoutReason::Retries`].
    ///
    /// Two other errors count too, and both mean that the work was not done. As in Kafka, [`Error::BufferExhausted`] is
    /// the timeout of a send that has found no room, even if it was not allowed to wait.
    /// [`Error::TransactionTimedOut`] reports an aborted transaction. [`TierProblem::Unavailable`] does not count.
    ///
    /// ```
    /// use taffrail::Error;
    /// assert!(Error::timed_out().is_timeout());
    /// assert!(!Error::TransactionAborted.is_timeout());
    /// ```
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        self.with_causes().any(|error| {
            matches!(error, Self::TimedOut { .. } | Self::BufferExhausted { .. } | Self::TransactionTimedOut { .. })
        })
    }

    /// Returns this error, followed by the errors that made its delivery, flush or transaction fail.
    fn with_causes(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |error| match error {
            Self::TimedOut { reason: TimeoutReason::Delivery { cause, .. } | TimeoutReason::Retries { cause, .. } }
            | Self::DeliveryUnknown { cause, .. }
            | Self::FlushIncomplete { cause }
            | Self::Other(OtherError::FlushOfOtherHandle { cause })
            | Self::CommitOutcomeUnknown { cause }
            | Self::AppenderFailed { cause }
            | Self::TransactionAbortable { cause } => Some(cause.as_ref()),
            _ => None,
        })
    }

    /// Returns `true` for a *shortage*: the process lacked file descriptors or memory. Unlike other I/O errors, a
    /// shortage casts no doubt on the data on the disk.
    ///
    /// A write or sync that runs out of memory does not count, because it has already begun, and its effect is unknown.
    pub(crate) fn is_shortage(&self) -> bool {
        match self {
            Self::Io { operation: Self::SYNC | Self::WRITE, source, .. } => is_out_of_descriptors(source),
            Self::Io { source, .. } => is_out_of_descriptors(source) || source.kind() == io::ErrorKind::OutOfMemory,
            Self::Poisoned { cause, .. } => cause.is_shortage(),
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

    /// Returns the error to report to the application for a failed flush or sync. The result is never retriable,
    /// because a loop that writes and then flushes would write its records a second time.
    #[cold]
    pub(crate) fn during_flush(self) -> Self {
        match self.kind() {
            ErrorKind::Retriable => Self::FlushIncomplete { cause: Arc::new(self) },
            _ => self,
        }
    }

    /// Returns `true` if newer metadata could resolve the error.
    #[cfg(feature = "log")]
    pub(crate) const fn is_missing_metadata(&self) -> bool {
        matches!(self, Self::UnknownTopic { .. } | Self::UnknownPartition { .. } | Self::MetadataNotLoaded)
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
            | Self::Locked { .. }
            | Self::BufferExhausted { .. }
            | Self::StaleMemberEpoch { .. }
            | Self::NotLeader { .. }
            | Self::OffsetPinned { .. }
            | Self::NothingAssigned
            | Self::UnstableOffsetCommit { .. }
            | Self::ConcurrentTransactions
            | Self::LeaderNotAvailable { .. }
            | Self::NotEnoughReplicas { .. }
            | Self::ReplicaUnderRepair { .. }
            | Self::MetadataNotLoaded => ErrorKind::Retriable,
            Self::DeliveryUnknown { .. }
            | Self::NotEnoughReplicasAfterAppend { .. }
            | Self::FlushIncomplete { .. }
            | Self::CommitOutcomeUnknown { .. } => ErrorKind::OutcomeUnknown,
            Self::Poisoned { cause, .. } if cause.is_shortage() => ErrorKind::Retriable,
            Self::Poisoned { .. } => ErrorKind::Poisoned,
            Self::InvalidBatch { .. }
            | Self::AppendConflict { .. }
            | Self::OffsetOutOfRange { .. }
            | Self::BatchTooLarge { .. }
            | Self::RecordTooLarge { .. }
            | Self::InvalidRecord { .. }
            | Self::InvalidConfig { .. }
            | Self::InvalidName { .. }
            | Self::UnknownTopic { .. }
            | Self::UnknownPartition { .. }
            | Self::TransactionAbortable { .. }
            | Self::UnknownGroup { .. }
            | Self::TopicExists { .. }
            | Self::TopicIdMismatch { .. }
            | Self::LogTruncation { .. }
            | Self::InvalidLogDir { .. }
            | Self::Forked
            | Self::Closed { .. }
            | Self::ProducerFenced { .. }
            | Self::DecompressedSizeExceeded { .. }
            | Self::OutOfOrderSequence { .. }
            | Self::InvalidPartitions { .. }
            | Self::UnknownMemberId { .. }
            | Self::FencedMemberEpoch { .. }
            | Self::UnfinishedRecord { .. }
            | Self::OffsetsReset { .. }
            | Self::FencedInstanceId { .. }
            | Self::GroupNotEmpty { .. }
            | Self::InvalidProducerIdMapping { .. }
            | Self::TransactionTimedOut { .. }
            | Self::TransactionAborted
            | Self::InvalidTransactionState { .. }
            | Self::RebalanceListener { .. }
            | Self::UnsupportedVersion { .. }
            | Self::LegacyFormat { .. }
            | Self::CodecDisabled { .. }
            | Self::InconsistentClusterId { .. }
            | Self::InconsistentTopicId { .. }
            | Self::BelowHighWatermark { .. }
            | Self::AboveHighWatermark { .. }
            | Self::NullKey { .. }
            | Self::InvalidTimestamp { .. }
            | Self::UnknownSetting { .. }
            | Self::TopicNameCollision { .. }
            | Self::CleanupPolicyMismatch { .. }
            | Self::ManagedPartition { .. }
            | Self::InvalidLeaderEpoch { .. }
            | Self::NotAssigned { .. }
            | Self::InputNotCommitted { .. }
            | Self::AppenderFailed { .. }
            | Self::InvalidPattern { .. }
            | Self::UnknownInstanceId { .. }
            | Self::GroupMaxSizeReached { .. }
            | Self::InconsistentGroupProtocol { .. }
            | Self::GroupSubscribedToTopic { .. }
            | Self::NoCommittedOffset { .. }
            | Self::OffsetMetadataTooLarge { .. }
            | Self::CoordinatorFenced { .. }
            | Self::InvalidVoterChange { .. }
            | Self::InvalidReassignment { .. }
            | Self::InvalidReplicationFactor { .. }
            | Self::DuplicateNodeId { .. }
            | Self::UnsupportedProtocol { .. }
            | Self::Internal { .. } => ErrorKind::NonRetriable,
            Self::TimedOut { reason } => reason.kind(),
            Self::Tier { problem, .. } => problem.kind(),
            Self::Other(error) => error.kind(),
        }
    }
}

pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether the process or the system has too many open files, for which `io::ErrorKind` has no variant.
pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    #[cfg(unix)]
    const CODES: &[i32] = &[rustix::io::Errno::NFILE.raw_os_error(), rustix::io::Errno::MFILE.raw_os_error()];
    #[cfg(windows)]
    const CODES: &[i32] = &[windows_sys::Win32::Foundation::ERROR_TOO_MANY_OPEN_FILES.cast_signed()];
    error.raw_os_error().is_some_and(|code| CODES.contains(&code))
}

/// Classifies path and permission errors as permanent, and all other I/O errors as transient.
pub(crate) fn classify_io_error(error: &io::Error) -> ErrorKind {
    /// A symbolic link loop, for which `io::ErrorKind` has no stable variant.
    #[cfg(unix)]
    const LINK_LOOP: i32 = rustix::io::Errno::LOOP.raw_os_error();
    #[cfg(windows)]
    const LINK_LOOP: i32 = windows_sys::Win32::Foundation::ERROR_CANT_RESOLVE_FILENAME.cast_signed();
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
        _ if error.raw_os_error() == Some(LINK_LOOP) => ErrorKind::NonRetriable,
        _ => ErrorKind::Retriable,
    }
}

/// Names the first few of `partitions`, and counts the others.
pub(crate) fn list_partitions<'a>(mut partitions: impl Iterator<Item = &'a TopicPartition>) -> String {
    let names: Vec<_> = partitions.by_ref().take(8).map(ToString::to_string).collect();
    match partitions.count() {
        0 => names.join(", "),
        others => format!("{} and {others} more", names.join(", ")),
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

fn describe_conflict(expected: Offset, log_end_offset: Offset) -> String {
    if expected == log_end_offset {
        format!("may not have the expected record before offset {expected}")
    } else {
        format!("ends at offset {log_end_offset} instead of {expected}")
    }
}

fn describe_base_offset(found: i64, expected: Offset) -> String {
    if found == expected.to_i64() {
        format!("the batch at offset {found} has offsets beyond the end of its segment")
    } else {
        format!("unexpected base offset {found}, expected {expected}")
    }
}

fn describe_topic_id(id: Option<TopicId>) -> String {
    match id {
        Some(id) => format!("topic id {id}"),
        None => "no topic id".to_owned(),
    }
}

fn describe_epoch(epoch: Option<LeaderEpoch>) -> String {
    match epoch {
        Some(epoch) => format!("epoch {epoch}"),
        None => "no such epoch".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)] // a path is larger on Windows
    const _: () = assert!(size_of::<Error>() <= 88, "every `Result` in the crate grows with `Error`");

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
        let cause = || Arc::new(Error::timed_out());
        let timeout = |is_outcome_unknown| Error::TimedOut {
            reason: TimeoutReason::Delivery { partition: partition(), is_outcome_unknown, cause: cause() },
        };
        let errors = [
            timeout(true),
            timeout(false).during_flush(),
            Error::timed_out().after_append(partition()),
            Error::CommitOutcomeUnknown { cause: cause() },
            Error::Other(OtherError::LeadershipLost { partition: partition() }),
            Error::NotEnoughReplicasAfterAppend { partition: partition(), in_sync: 1, required: 2 },
        ];
        for error in errors {
            assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        }
        assert_eq!(timeout(false).kind(), ErrorKind::Retriable);
    }

    #[test]
    fn timeouts_and_full_disks_are_found_among_the_causes() {
        let wrap = |error: Error| {
            let flush = Error::FlushIncomplete { cause: Arc::new(error.after_append(("t", 0).into())) };
            Error::TransactionAbortable { cause: Arc::new(flush) }
        };
        let timeout = wrap(Error::timed_out());
        assert!(timeout.is_timeout() && !timeout.is_disk_full());
        let full_disk = wrap(Error::io("write", "a", io::ErrorKind::StorageFull.into()));
        assert!(full_disk.is_disk_full() && !full_disk.is_timeout());
    }
}
