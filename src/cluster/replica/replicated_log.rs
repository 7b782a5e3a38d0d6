//! The state that a replica keeps whether it leads or follows, and the per-partition contents of follower fetches.

use std::ops::Range;

use bytes::Bytes;

use super::tier::{LeaderTier, TierAccess};
use super::verification::Verification;
use super::write_health::WriteHealth;
use crate::cluster::replication::{FetchDecision, FetchPosition, FetchResponse, LogView, Replication};
use crate::error::Result;
use crate::ids::PartitionId;
use crate::partition::{CatchUpPoint, LogState, Partition, ReadLimit, ReadOptions};
use crate::types::{Fault, IsolationLevel, LeaderEpoch, Offset};
use crate::util::trace;

/// A partition and the protocol that replicates it.
#[derive(Debug)]
pub(super) struct ReplicatedLog {
    pub(super) id: PartitionId,
    pub(super) partition: Partition,
    pub(super) replication: Box<dyn Replication>,
    pub(super) last_truncation: Option<Truncation>,
    /// The leader epoch of the latest unclean election or acknowledged data loss. See
    /// [`Assignment::accepted_loss_epoch`](super::Assignment::accepted_loss_epoch).
    pub(super) accepted_loss_epoch: Option<LeaderEpoch>,
    pub(super) writes: WriteHealth,
    pub(super) verification: Verification,
    pub(super) tier: TierAccess,
}

impl ReplicatedLog {
    /// Returns the offset below which this replica has synced all records. Returns zero while it is known to be
    /// corrupt, or is being scrubbed for a reassignment, so that no other copy is deleted in reliance on this one.
    pub(super) fn intact_offset(&self) -> Offset {
        if self.verification.is_unfinished() || self.partition.corruption().needs_repair() {
            return Offset::ZERO;
        }
        self.partition.synced_offset()
    }

    pub(super) fn detach(&self) -> DetachedLog {
        DetachedLog {
            id: self.id,
            partition: self.partition.clone(),
            last_truncation: self.last_truncation.clone(),
            accepted_loss_epoch: self.accepted_loss_epoch,
            stays_out_of_isr: self.writes.stays_out_of_isr(),
            leader_log_start: None,
            tier: self.tier.clone(),
        }
    }
}

/// A copy of the parts of a [`ReplicatedLog`] that a follower needs while it writes without the replica's lock.
pub(super) struct DetachedLog {
    pub(super) id: PartitionId,
    pub(super) partition: Partition,
    pub(super) last_truncation: Option<Truncation>,
    pub(super) accepted_loss_epoch: Option<LeaderEpoch>,
    pub(super) stays_out_of_isr: bool,
    /// The log start offset to adopt, if the write has learned one.
    pub(super) leader_log_start: Option<Offset>,
    pub(super) tier: TierAccess,
}

impl DetachedLog {
    /// Records that the log was truncated from the state `before` to `end`, to match the leader of `leader_epoch`.
    pub(super) fn record_truncation(&mut self, before: &LogState, end: Offset, leader_epoch: LeaderEpoch) {
        let offsets = end..before.log_end;
        if offsets.is_empty() {
            return;
        }
        if let Some(last) = &mut self.last_truncation
            && last.leader_epoch == leader_epoch
        {
            // Merge truncations for the same leader epoch, because finding the point of divergence can take several
            // fetches.
            last.offsets.start = offsets.start;
        } else {
            let last_record_epoch = before.last_record_epoch();
            self.last_truncation = Some(Truncation { leader_epoch, last_record_epoch, offsets });
        }
    }
}

/// The records that a follower removed because the leader of `leader_epoch` did not have them.
#[derive(Clone, Debug)]
pub(super) struct Truncation {
    pub(super) leader_epoch: LeaderEpoch,
    pub(super) last_record_epoch: Option<LeaderEpoch>,
    pub(super) offsets: Range<Offset>,
}

/// Committed records that a follower has, and that the leader of `leader_epoch` lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Divergence {
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) offsets: Range<Offset>,
}

/// One partition of a follower's fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionFetch {
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) position: FetchPosition,
    /// The follower's log start offset. In a tiered partition, `position` has the start of its local segments.
    pub(crate) log_start: Offset,
    /// The follower's [`ReplicatedLog::intact_offset`]. `position.durable_offset` can be higher, because
    /// records count as durable once they are written if the topic requires no syncs.
    pub(crate) intact_offset: Offset,
    /// The latest leader epoch in which the follower has *caught up*: the durable part of its log has every record that
    /// was committed before that epoch.
    pub(crate) caught_up_epoch: Option<LeaderEpoch>,
    pub(crate) max_bytes: u32,
    /// Set if the follower's writes are failing. The leader must then neither wait for it nor add it to the ISR.
    pub(crate) stays_out_of_isr: bool,
    /// The missing or invalid object, if any, that the follower has seen in the object store.
    pub(crate) tier_fault: Option<Fault>,
}

impl PartitionFetch {
    /// Returns the options of the leader's read, for a response that has room for `max_bytes`.
    pub(crate) fn read_options(&self, max_bytes: usize) -> ReadOptions {
        ReadOptions::new()
            .up_to(ReadLimit::LogEnd)
            .isolation_level(IsolationLevel::ReadUncommitted)
            .max_bytes(max_bytes.min(self.max_bytes as usize))
    }
}

/// One partition of the leader's response.
#[derive(Debug)]
pub(crate) struct PartitionResponse {
    pub(crate) summary: FetchResponse,
    /// Every replica that keeps its log has synced the records below this offset, so compaction may remove the
    /// tombstones there.
    pub(crate) fully_replicated_offset: Offset,
    /// A leader epoch, and the offset that a log must reach to have every record committed before that epoch. The
    /// follower counts towards a commit only once it has caught up in that epoch (see `caught_up_epoch`).
    pub(crate) required: Option<CatchUpPoint>,
    /// Compaction may have removed the tombstones and transaction markers below this offset.
    pub(crate) tombstone_horizon: Offset,
    pub(crate) records: Bytes,
    /// The producer state at the leader's log start offset, if the follower must restart there.
    pub(crate) producer_snapshot: Option<Bytes>,
    pub(crate) tier: Option<LeaderTier>,
}

impl PartitionResponse {
    /// Returns `true` if the follower must change its log. The leader then sends nothing more until it has the
    /// follower's new position.
    pub(crate) fn changes_position(&self) -> bool {
        self.summary.decision != FetchDecision::Serve || !self.records.is_empty()
    }

    /// Returns the producer state for a follower that restarts at `offset`, if the response has it.
    pub(super) fn producer_snapshot_at(&self, offset: Offset) -> Option<&Bytes> {
        if offset == self.summary.log_start_offset { self.producer_snapshot.as_ref() } else { None }
    }
}

/// Saves the segments that have records at or after `offset`, before the leader of `epoch` replaces those records.
pub(super) fn keep_records(partition: &Partition, offset: Offset, epoch: LeaderEpoch) -> Result<()> {
    partition.replication().keep_segments_from(offset, epoch)?;
    trace::warn!(
        partition,
        "removing the offsets {offset}..{}, which may have been committed, to match the leader's log; their \
         segments are kept as *.epoch-{epoch}.kept",
        partition.log_end_offset()
    );
    Ok(())
}

/// Converts the offsets of a partition to the form that the [`Replication`] protocol takes.
pub(super) fn view(log: &LogState) -> LogView<'_> {
    LogView {
        log_start_offset: log.local_log_start,
        log_end_offset: log.log_end,
        durable_offset: log.durable,
        high_watermark: log.high_watermark,
        leader_epochs: log.epochs(),
    }
}
