//! The reasons why a consumer is not a member of its group.

use std::time::Duration;

/// The reason for an [`Error::UnknownMemberId`](super::Error::UnknownMemberId).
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
        "it was removed because it did not poll within `max_poll_interval` ({interval:?}); poll to rejoin, and lower \
         `max_poll_records` or raise the interval"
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
         (`max_poll_interval`, {timeout:?}); poll to rejoin, and lower `max_poll_records` or raise the interval"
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

pub(super) fn describe_member(member: &str) -> String {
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
