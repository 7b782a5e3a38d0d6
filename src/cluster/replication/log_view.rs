//! A read-only view of a replica's log, and Kafka's rules for reconciling two logs by leader epoch (KIP-101, KIP-279).

use super::fetch::{FetchDecision, FetchPosition, FetchResponse, FollowerAction};
use crate::partition::metadata::leader_epochs;
use crate::types::{LeaderEpoch, Offset};

/// The offsets and leader epochs of the local log. The default value describes a new, empty log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogView<'a> {
    /// The first offset in the log. With tiered storage, it is the first offset on this node's disk, and the leader
    /// epochs can start earlier. The node takes care of the records in the object store.
    pub log_start_offset: Offset,
    /// The offset of the next record to be appended.
    pub log_end_offset: Offset,
    /// The offset below which records are durable, as defined by the topic's [`Durability`](crate::config::Durability).
    pub durable_offset: Offset,
    /// The offset below which this replica knows that records are committed.
    pub high_watermark: Offset,
    /// Each leader epoch and its start offset, in ascending order.
    pub leader_epochs: &'a [(LeaderEpoch, Offset)],
}

impl LogView<'_> {
    /// Returns the position at the end of this log.
    #[must_use]
    pub fn fetch_position(&self) -> FetchPosition {
        FetchPosition {
            offset: self.log_end_offset,
            last_fetched_epoch: self.leader_epochs.last().map(|(epoch, _)| *epoch),
            durable_offset: self.durable_offset,
            log_start_offset: self.log_start_offset,
        }
    }

    /// Compares a follower's position with this log, which is the leader's. Returns [`FetchDecision::Serve`] if the
    /// follower's log is a prefix of it.
    #[must_use]
    pub fn check_fetch(&self, position: &FetchPosition) -> FetchDecision {
        if position.offset < self.log_start_offset || self.is_unverifiable(position) {
            return FetchDecision::OutOfRange;
        }
        if let Some(last_fetched) = position.last_fetched_epoch {
            let Some((epoch, end_offset)) = self.end_offset_for(last_fetched) else { return FetchDecision::OutOfRange };
            if epoch < last_fetched || end_offset < position.offset {
                return FetchDecision::Diverging { epoch, end_offset };
            }
        }
        if position.offset > self.log_end_offset { FetchDecision::OutOfRange } else { FetchDecision::Serve }
    }

    /// Returns the action that brings this log, which is a follower's, closer to the leader's.
    ///
    /// Logs that diverge over several epochs may need several rounds of truncation.
    #[must_use]
    pub fn follow(&self, response: &FetchResponse) -> FollowerAction {
        let FetchResponse { decision, log_start_offset, log_end_offset, high_watermark } = *response;
        match decision {
            FetchDecision::Serve => FollowerAction::Append { high_watermark, log_start_offset },
            FetchDecision::Diverging { epoch, end_offset } => match self.end_offset_for(epoch) {
                Some((_, own_end_offset)) => self.truncate_to(end_offset.min(own_end_offset)),
                None => FollowerAction::Retry,
            },
            FetchDecision::OutOfRange if log_end_offset < self.log_end_offset => self.truncate_to(log_end_offset),
            FetchDecision::OutOfRange if log_start_offset >= self.log_end_offset => {
                FollowerAction::Restart { offset: log_start_offset }
            }
            FetchDecision::OutOfRange => FollowerAction::Retry,
        }
    }

    /// Returns `true` if the follower's records cannot be compared with this log: they end where this log starts, and
    /// this log no longer has their last leader epoch. The follower must discard such records, because they may have
    /// diverged and would become visible if the follower were elected.
    fn is_unverifiable(&self, position: &FetchPosition) -> bool {
        let Some(last_fetched_epoch) = position.last_fetched_epoch else { return false };
        let Some(&(first_epoch, _)) = self.leader_epochs.first() else { return false };
        let has_records = position.log_start_offset < position.offset;
        has_records && position.offset == self.log_start_offset && last_fetched_epoch < first_epoch
    }

    fn end_offset_for(&self, epoch: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
        leader_epochs::end_offset_for(self.leader_epochs, epoch, self.log_end_offset)
    }

    fn truncate_to(&self, offset: Offset) -> FollowerAction {
        if offset < self.log_start_offset {
            FollowerAction::Restart { offset }
        } else {
            FollowerAction::Truncate { offset }
        }
    }
}
