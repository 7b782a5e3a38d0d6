//! Errors about stored data that cannot be used.

use std::path::PathBuf;

use super::ErrorKind;
use crate::types::{Offset, TopicId, TopicPartition};

/// The reason for an [`Error::Data`](super::Error::Data).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataError {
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
    /// A record in the metadata log cannot be read. Nothing was changed.
    #[error(
        "metadata log in {} is corrupt at offset {offset}: {reason}; repair it with `Verifier::repair`",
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
}

impl DataError {
    pub(super) fn kind(&self) -> ErrorKind {
        match self {
            Self::UnacknowledgedLoss { .. }
            | Self::CorruptMetadataLog { .. }
            | Self::CorruptCoordinatorState { .. } => ErrorKind::Corruption,
            Self::UnsupportedVersion { .. }
            | Self::LegacyFormat { .. }
            | Self::CodecDisabled { .. }
            | Self::DecompressedSizeExceeded { .. }
            | Self::DuplicateTopicId { .. }
            | Self::InconsistentClusterId { .. }
            | Self::InconsistentTopicId { .. } => ErrorKind::NonRetriable,
        }
    }
}

fn describe_topic_id(id: Option<TopicId>) -> String {
    match id {
        Some(id) => format!("topic id {id}"),
        None => "no topic id".to_owned(),
    }
}
