//! Errors about consumer groups.

use std::time::Duration;

use super::{Abbreviated, ErrorKind};
use crate::types::TopicPartition;

/// The reason for an [`Error::Group`](super::Error::Group).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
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
    /// `Consumer::seek_to_committed`.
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
    /// A `Consumer` cannot join a group while Kafka clients use it with `group.protocol=classic`.
    #[error("group {} rejected a member: {reason}", Abbreviated(group))]
    #[doc(alias = "INCONSISTENT_GROUP_PROTOCOL")]
    #[non_exhaustive]
    InconsistentGroupProtocol {
        /// The group id.
        group: String,
        /// A description of the mismatch.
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
    /// The group coordinator is loading and does not have topic metadata yet.
    #[error("the coordinator for group {group:?} is loading; retry")]
    #[doc(alias = "COORDINATOR_LOAD_IN_PROGRESS")]
    #[non_exhaustive]
    CoordinatorLoading {
        /// The group id.
        group: String,
    },
}

impl GroupError {
    pub(super) fn kind(&self) -> ErrorKind {
        match self {
            Self::StaleMemberEpoch { .. } | Self::UnstableOffsetCommit { .. } | Self::CoordinatorLoading { .. } => {
                ErrorKind::Retriable
            }
            Self::UnknownMemberId { .. }
            | Self::UnknownInstanceId { .. }
            | Self::FencedMemberEpoch { .. }
            | Self::RevokedBeforeCommit { .. }
            | Self::FencedInstanceId { .. }
            | Self::GroupNotEmpty { .. }
            | Self::GroupMaxSizeReached { .. }
            | Self::InconsistentGroupProtocol { .. }
            | Self::GroupSubscribedToTopic { .. }
            | Self::NoCommittedOffset { .. }
            | Self::OffsetMetadataTooLarge { .. } => ErrorKind::NonRetriable,
        }
    }
}

/// The reason for a [`GroupError::UnknownMemberId`].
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
        "it was removed because it did not poll within `max_poll_interval` ({interval:?}); poll to rejoin, and poll \
         more often or raise the interval"
    )]
    #[non_exhaustive]
    MaxPollInterval {
        /// The configured interval.
        interval: Duration,
    },
    /// No heartbeat succeeded within this timeout (Kafka: `session.timeout.ms`).
    #[error("it was removed because no heartbeat succeeded within `session_timeout` ({timeout:?}); poll to rejoin")]
    #[non_exhaustive]
    SessionTimeout {
        /// The configured timeout.
        timeout: Duration,
    },
    /// The consumer did not release its revoked partitions within this timeout.
    #[error(
        "it was removed because it did not release revoked partitions within the rebalance timeout \
         (`max_poll_interval`, {timeout:?}); poll to rejoin"
    )]
    #[non_exhaustive]
    RebalanceTimeout {
        /// The configured timeout.
        timeout: Duration,
    },
    /// A commit had to be retried, but one of its partitions is no longer assigned to the consumer.
    #[error("a partition was reassigned before its offset commit could be retried")]
    PartitionReassigned,
    /// The coordinator does not know the member, and the cause is not known.
    #[error("it has left or was removed from the group; poll to rejoin")]
    Removed,
}

fn describe_member(member: &str) -> String {
    if member.is_empty() { "this consumer".to_owned() } else { format!("member {member}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_member_id_is_explained() {
        assert_eq!(describe_member("a-1"), "member a-1");
        assert_eq!(describe_member(""), "this consumer");
    }
}
