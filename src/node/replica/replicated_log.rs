//! The state and the messages that leaders and followers have in common.

use bytes::Bytes;

use super::work_queue::PartitionId;
use crate::partition::{LogState, Partition};
use crate::replication::{FetchDecision, FetchPosition, FetchResponse, LogView, Replication};
use crate::types::{LeaderEpoch, Offset};

/// A partition and the protocol that replicates it.
#[derive(Debug)]
pub(super) struct ReplicatedLog {
    pub(super) id: PartitionId,
    pub(super) partition: Partition,
    pub(super) replication: Box<dyn Replication>,
}

/// One partition of a follower's fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionFetch {
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) position: FetchPosition,
    pub(crate) synced_offset: Offset,
    pub(crate) max_bytes: u32,
}

/// One partition of the leader's response.
#[derive(Debug)]
pub(crate) struct PartitionResponse {
    pub(crate) summary: FetchResponse,
    /// Every assigned replica has synced the records below this offset.
    pub(crate) fully_replicated_offset: Offset,
    pub(crate) records: Bytes,
}

impl PartitionResponse {
    /// Returns `true` if the follower must change its log. The leader then sends nothing more until it has the
    /// follower's new position.
    pub(crate) fn changes_position(&self) -> bool {
        self.summary.decision != FetchDecision::Serve || !self.records.is_empty()
    }
}

pub(super) fn view(log: &LogState) -> LogView<'_> {
    LogView {
        log_start_offset: log.log_start,
        log_end_offset: log.log_end,
        durable_offset: log.durable,
        high_watermark: log.high_watermark,
        leader_epochs: log.epochs(),
    }
}
