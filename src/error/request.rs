//! Errors for calls that are rejected because of their arguments, or the state of the partition, topic or consumer.

use std::sync::Arc;

use super::{Abbreviated, Error, ErrorKind};
use crate::types::{Offset, ProducerId, Sequence, Timestamp, TopicPartition};

/// The reason for an [`Error::Request`].
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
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
    /// The key passed to a method such as `TopicConfig::set` is unknown.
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
    /// The name differs from an existing topic's only in dots and underscores, which collide in metric names, or in
    /// case, which some file systems ignore.
    #[error("topic name {name:?} collides with topic {existing:?}: names must differ in more than case, '.' and '_'")]
    #[non_exhaustive]
    TopicNameCollision {
        /// The requested name.
        name: String,
        /// The name of the existing topic.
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
    /// An appender accepts no more batches, because one of them has failed.
    #[error("the appender has ended, so open a new one; an earlier batch failed: {cause}")]
    #[non_exhaustive]
    AppenderFailed {
        /// The error of the earlier batch.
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
}

impl RequestError {
    pub(super) fn kind(&self) -> ErrorKind {
        match self {
            Self::OffsetPinned { .. } => ErrorKind::Retriable,
            Self::BelowHighWatermark { .. }
            | Self::AboveHighWatermark { .. }
            | Self::AppenderFailed { .. }
            | Self::NullKey { .. }
            | Self::InvalidTimestamp { .. }
            | Self::UnknownSetting { .. }
            | Self::InvalidPattern { .. }
            | Self::NotAssigned { .. }
            | Self::TopicNameCollision { .. }
            | Self::InvalidPartitions { .. }
            | Self::CleanupPolicyMismatch { .. }
            | Self::ManagedPartition { .. }
            | Self::InvalidLeaderEpoch { .. }
            | Self::OutOfOrderSequence { .. } => ErrorKind::NonRetriable,
        }
    }
}
