//! The parts of a follower's fetch and of the leader's response that a replication protocol sees.

use crate::types::{LeaderEpoch, NodeId, Offset};

/// A follower's fetch for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Fetch {
    /// The node that sent the fetch.
    pub follower: NodeId,
    /// The follower's node epoch (Kafka's broker epoch) when it sent the fetch.
    pub node_epoch: u64,
    /// The state of the follower's log.
    pub position: FetchPosition,
}

impl Fetch {
    /// Creates a fetch, for example to test an implementation.
    #[must_use]
    pub const fn new(follower: NodeId, node_epoch: u64, position: FetchPosition) -> Self {
        Self { follower, node_epoch, position }
    }
}

/// The state of a follower's log, as reported to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct FetchPosition {
    /// The first offset to fetch.
    pub offset: Offset,
    /// The latest leader epoch in the follower's log, if any (KIP-595).
    pub last_fetched_epoch: Option<LeaderEpoch>,
    /// The offset below which the follower's records are durable.
    pub durable_offset: Offset,
    /// The follower's log start offset.
    pub log_start_offset: Offset,
}

/// The leader's decision on how to respond to a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FetchDecision {
    /// Send the records from the fetch offset onwards, as soon as there are any.
    Serve,
    /// Send no records, because the follower's log is not a prefix of the leader's.
    #[non_exhaustive]
    Diverging {
        /// The leader's latest epoch that is not above the follower's last fetched epoch.
        epoch: LeaderEpoch,
        /// The offset at which that epoch ends in the leader's log.
        end_offset: Offset,
    },
    /// Send no records, because the position is outside the leader's log (Kafka: `OFFSET_OUT_OF_RANGE`).
    OutOfRange,
}

impl FetchDecision {
    /// Creates a [`FetchDecision::Diverging`].
    #[must_use]
    pub fn diverging(epoch: LeaderEpoch, end_offset: Offset) -> Self {
        Self::Diverging { epoch, end_offset }
    }
}

/// The leader's response for one partition, without the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct FetchResponse {
    /// The leader's decision.
    pub decision: FetchDecision,
    /// The leader's log start offset. With tiered storage, it is the first offset on the leader's disk.
    pub log_start_offset: Offset,
    /// The leader's log end offset.
    pub log_end_offset: Offset,
    /// The leader's high watermark.
    pub high_watermark: Offset,
}

impl FetchResponse {
    /// Creates a response, for example to test an implementation.
    #[must_use]
    pub const fn new(
        decision: FetchDecision,
        log_start_offset: Offset,
        log_end_offset: Offset,
        high_watermark: Offset,
    ) -> Self {
        Self { decision, log_start_offset, log_end_offset, high_watermark }
    }
}

/// The action that a follower takes on a response before it fetches again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FollowerAction {
    /// Append the response's records, if any, and then advance the high watermark and the log start offset.
    #[non_exhaustive]
    Append {
        /// The new high watermark. The node limits it to the local log.
        high_watermark: Offset,
        /// The new log start offset. The node limits it to the local high watermark.
        log_start_offset: Offset,
    },
    /// Remove the records and leader epochs at and after this offset.
    #[non_exhaustive]
    Truncate {
        /// The first offset to remove.
        offset: Offset,
    },
    /// Remove all records and leader epochs, and continue with an empty log that starts at this offset.
    ///
    /// If that would skip records of a tiered partition, the node continues at the end of the uploaded ones instead.
    #[non_exhaustive]
    Restart {
        /// The new log start offset.
        offset: Offset,
    },
    /// Discard the response and back off.
    Retry,
}

impl FollowerAction {
    /// Creates a [`FollowerAction::Append`].
    #[must_use]
    pub fn append(high_watermark: Offset, log_start_offset: Offset) -> Self {
        Self::Append { high_watermark, log_start_offset }
    }

    /// Creates a [`FollowerAction::Truncate`].
    #[must_use]
    pub fn truncate(offset: Offset) -> Self {
        Self::Truncate { offset }
    }

    /// Creates a [`FollowerAction::Restart`].
    #[must_use]
    pub fn restart(offset: Offset) -> Self {
        Self::Restart { offset }
    }
}
