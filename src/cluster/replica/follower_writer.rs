//! Changes a follower's log to match the leader's.
//!
//! A follower does not truncate below its high watermark. A leader that asks for this has lost committed records, and
//! the follower may have their last copy. The follower stops replicating instead, and reports the divergence. It
//! continues only after an unclean election or an operator's acknowledgement of the loss, and then saves the affected
//! segments as `.kept` files before it truncates.
//!
//! # Terms
//!
//! - A replica has *caught up in an epoch* once it has every record that was committed before that leader epoch. The
//!   latest such epoch is its *rank* when an election compares logs. If the leader epochs of the records do not show
//!   the rank, the replica stores it in a [`CatchUpPoint`].
//! - The *tombstone horizon* is the offset below which compaction may have removed tombstones and transaction markers.
//! - To *restart* is to empty the log and continue at another offset. A follower of a tiered partition can restart at
//!   the end of the uploaded records, with a *restart point* that it downloads from the object store.
//! - In a restart, the *matching end* is the offset below which this log is not known to differ from the partition's.
//!   A restart drops the records below it too, but the leader or the object store has those. Only the records from the
//!   matching end on can be lost, so only their removal is checked.

use std::ops::Range;
use std::sync::Arc;

use super::replicated_log::{DetachedLog, Divergence, PartitionResponse, keep_records, view};
use super::tier::LeaderTier;
use super::tier_follower::TierFollower;
#[cfg(feature = "tiering")]
use super::tier_follower::{RestartPointStatus, TierStep};
use super::work_queue::WorkQueue;
use crate::cluster::replication::{FetchDecision, FollowerAction};
use crate::error::{Error, OtherError, Result};
use crate::partition::{CatchUpPoint, LogState, Partition, TruncateMode};
#[cfg(feature = "tiering")]
use crate::tiering::bucket::RestartPoint;
use crate::types::{LeaderEpoch, Offset};
use crate::util::{mutants, trace};

pub(super) const POSITION_VIOLATION: Error = Error::Other(OtherError::ReplicationViolation {
    reason: "the `Replication` implementation returned a fetch position that does not match the log",
});

/// One change to a follower's log, with everything that it needs.
pub(super) struct Write {
    pub(super) writer: Box<FollowerWriter>,
    pub(super) log: DetachedLog,
    pub(super) before: LogState,
    pub(super) change: Change,
}

#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for every batch")]
pub(super) enum Change {
    /// Takes the action that the replication protocol has chosen for a response.
    Response {
        response: PartitionResponse,
        action: FollowerAction,
    },
    Rewind(Offset),
}

impl Write {
    /// Changes the log. Blocks on the disk.
    pub(super) fn run(&mut self) -> Result<NextFetch> {
        match &self.change {
            Change::Response { response, action } => self.writer.apply(&mut self.log, &self.before, response, *action),
            Change::Rewind(offset) => {
                let Removal::Allowed = self.writer.prepare_removal(&self.log, *offset)? else {
                    return Err(POSITION_VIOLATION);
                };
                truncate(&self.log.partition, *offset)?;
                Ok(NextFetch::Immediately)
            }
        }
    }

    pub(super) fn record_bytes(&self) -> u64 {
        match &self.change {
            Change::Response { response, .. } => response.records.len() as u64,
            Change::Rewind(_) => 0,
        }
    }
}

/// The part of a follower's state that its writes use.
#[derive(Debug)]
pub(super) struct FollowerWriter {
    epoch: LeaderEpoch,
    refusal: Refusal,
    /// The leader's tombstone horizon when this follower last began to copy the log, or zero if it has begun no copy
    /// from this leader. See [`Self::begin_copy`].
    pub(super) horizon_of_copy: Offset,
    fetcher: Arc<WorkQueue>,
    pub(super) tier: TierFollower,
}

/// Whether a follower has refused to truncate committed records in its epoch.
#[derive(Debug)]
enum Refusal {
    None,
    Unreported(Divergence),
    Reported,
}

#[must_use]
enum Removal {
    Allowed,
    /// The follower must keep the records, because they are committed.
    Refused,
}

/// When to fetch again after a response.
pub(super) enum NextFetch {
    Immediately,
    /// Immediately, because the fetch has news other than its position.
    EvenIfUnchanged,
    /// The follower has made no progress, so an immediate fetch would only get the same response.
    AfterBackoff,
    /// Once the restart point has arrived from the object store.
    AfterDownload,
}

impl FollowerWriter {
    pub(super) fn new(epoch: LeaderEpoch, fetcher: Arc<WorkQueue>) -> Self {
        Self { epoch, refusal: Refusal::None, horizon_of_copy: Offset::ZERO, fetcher, tier: TierFollower::default() }
    }

    pub(super) const fn has_unreported_divergence(&self) -> bool {
        matches!(self.refusal, Refusal::Unreported(_))
    }

    pub(super) fn take_divergence(&mut self) -> Option<Divergence> {
        let Refusal::Unreported(divergence) = &self.refusal else { return None };
        let divergence = divergence.clone();
        self.refusal = Refusal::Reported;
        Some(divergence)
    }

    /// Takes the action that the replication protocol chooses for a response. The application can supply the protocol,
    /// so the match guards check that the action agrees with the response.
    fn apply(
        &mut self,
        log: &mut DetachedLog,
        before: &LogState,
        response: &PartitionResponse,
        action: FollowerAction,
    ) -> Result<NextFetch> {
        let summary = &response.summary;
        #[cfg(feature = "tiering")]
        if let Some(next) = self.apply_tiered(log, response, action)? {
            return Ok(next);
        }
        let partition = &log.partition;
        let mut next = NextFetch::Immediately;
        match action {
            FollowerAction::Append { high_watermark, log_start_offset }
                if summary.decision == FetchDecision::Serve
                    && high_watermark <= summary.high_watermark
                    && log_start_offset <= summary.log_start_offset =>
            {
                let stored = self.store(log, response);
                // Update the offsets even if a write failed. A follower with a full disk frees space by advancing
                // its log start offset.
                partition.replication().update_high_watermark(high_watermark);
                partition.replication().set_fully_replicated_offset(response.fully_replicated_offset);
                log.leader_log_start = Some(log_start_offset);
                #[cfg(feature = "tiering")]
                self.follow_tier(log, response.tier);
                next = stored?;
            }
            FollowerAction::Truncate { offset } => {
                let Removal::Allowed = self.prepare_removal(log, offset)? else { return Ok(NextFetch::AfterBackoff) };
                truncate(partition, offset)?;
                // After an unclean election, this log can end below its own horizon. New records will take the offsets
                // in between, and must not make other replicas discard their logs if this one leads again.
                let highest_horizon = partition.log_end_offset().max(response.tombstone_horizon);
                partition.replication().lower_tombstone_horizon(highest_horizon)?;
                log.record_truncation(before, partition.log_end_offset(), self.epoch);
            }
            FollowerAction::Restart { offset } if offset <= summary.log_end_offset => {
                let Removal::Allowed = self.prepare_removal(log, offset)? else { return Ok(NextFetch::AfterBackoff) };
                keep_caught_up_epoch(partition, offset)?;
                partition.replication().restart_at_leader_start(offset, response.producer_snapshot_at(offset))?;
                self.begin_copy(partition, response)?;
                log.record_truncation(before, partition.log_end_offset(), self.epoch);
            }
            FollowerAction::Retry => return Ok(NextFetch::AfterBackoff),
            FollowerAction::Append { .. } | FollowerAction::Restart { .. } => {
                return Err(Error::Other(OtherError::ReplicationViolation {
                    reason: "the `Replication` implementation returned an action that contradicts the leader's \
                             response",
                }));
            }
        }
        if !response.changes_position() {
            return Ok(next);
        }
        // The response was meant to change the position. If it has not, an immediate fetch would get the same response.
        let after = log.partition.log_state();
        let has_moved = view(&after).fetch_position() != view(before).fetch_position();
        if has_moved { Ok(next) } else { Ok(NextFetch::AfterBackoff) }
    }

    /// Stores the tombstone horizon, the records and the catch-up point of a response.
    fn store(&mut self, log: &DetachedLog, response: &PartitionResponse) -> Result<NextFetch> {
        let partition = &log.partition;
        let end = partition.log_end_offset();
        let horizon = response.tombstone_horizon;
        let known_horizon = partition.replication().tombstone_horizon().max(self.horizon_of_copy);
        // Suppose that this log ends at 50, and the leader's horizon is 90. The leader may have removed a tombstone at
        // 70 for a key that this log still has. A log that ends at zero has no keys, and so is not affected.
        if horizon > known_horizon && Offset::ZERO < end && end < horizon {
            discard_outdated_log(partition, end, horizon)?;
            return Ok(NextFetch::Immediately);
        }
        if !response.records.is_empty() {
            let is_empty = partition.log_state().local_log_start == end;
            if is_empty {
                self.begin_copy(partition, response)?;
            }
            let leader = &response.summary;
            if end < leader.high_watermark {
                // The leader may have compacted these committed records already.
                partition.replication().record_copied_history(leader.log_end_offset)?;
            }
            match partition.append_from_leader(&response.records, self.epoch) {
                Ok(_) => {}
                // Recovery cannot count the records in an unreadable tail, so the log can end inside a batch.
                Err(Error::LogEndOffsetMismatch { expected, .. })
                    if partition.repair().is_unreadable_from(expected) =>
                {
                    remove_unreadable_tail(partition, expected)?;
                    return Ok(NextFetch::Immediately);
                }
                Err(error) => return Err(error),
            }
        }
        store_horizon_if_reached(partition, response)?;
        match response.required {
            Some(point) => store_catch_up_if_reached(log, point),
            None => Ok(NextFetch::Immediately),
        }
    }

    /// Prepares an empty log for a copy of the leader's. Until the copy has reached the leader's tombstone horizon, that
    /// horizon is kept only in memory, so that a copy which continues from another leader is discarded.
    ///
    /// Replicas with the same horizon can have removed different tombstones. Suppose that the horizon is 90, and that
    /// the first leader still has a record at 10 and its tombstone at 70, while the second has removed both. A follower
    /// that copied 0..50 from the first, and the rest from the second, would keep the deleted record.
    fn begin_copy(&mut self, partition: &Partition, response: &PartitionResponse) -> Result<()> {
        partition.replication().lower_tombstone_horizon(partition.log_end_offset())?;
        self.horizon_of_copy = response.tombstone_horizon;
        store_horizon_if_reached(partition, response)
    }

    /// Decides whether the records at and after `offset` may be removed. Saves them first if they may be committed.
    fn prepare_removal(&mut self, log: &DetachedLog, offset: Offset) -> Result<Removal> {
        let partition = &log.partition;
        let offsets = partition.log_state();
        if offset >= offsets.log_end {
            return Ok(Removal::Allowed);
        }
        let caught_up_epoch = partition.replication().caught_up_epoch(&offsets, offsets.log_end);
        // An unclean election or an operator may have accepted a loss since this replica last caught up. If that
        // happened in epoch 5, a replica that has caught up only in epoch 4 may remove committed records. One that has
        // caught up in epoch 5 has only records that survived the loss, and must keep the committed ones.
        let is_loss_accepted = ranks_below(caught_up_epoch, log.accepted_loss_epoch);
        if is_loss_accepted {
            // Records above the high watermark are kept too, because they may have been committed elsewhere.
            keep_records(partition, offset, self.epoch)?;
        } else if offset < offsets.high_watermark {
            mutants::inject!(CLUSTER_TRUNCATES_COMMITTED, return Ok(Removal::Allowed));
            self.refuse_truncation(partition, offset..offsets.high_watermark);
            return Ok(Removal::Refused);
        }
        Ok(Removal::Allowed)
    }

    fn refuse_truncation(&mut self, partition: &Partition, offsets: Range<Offset>) {
        if !matches!(self.refusal, Refusal::None) {
            return;
        }
        trace::error!(
            partition,
            "stopping this replica, because the leader of epoch {} lacks the committed offsets {offsets:?}; this \
             may be their last copy, so elect this replica or acknowledge the loss",
            self.epoch
        );
        self.refusal = Refusal::Unreported(Divergence { leader_epoch: self.epoch, offsets });
    }
}

#[cfg(feature = "tiering")]
impl FollowerWriter {
    /// Records the tier's offsets in a response that has shown this log to match the leader's. The follower adopts the
    /// leader's log start offset over both tiers, and not the start of the leader's local segments.
    fn follow_tier(&mut self, log: &mut DetachedLog, leader: Option<LeaderTier>) {
        self.tier.set_matching_leader(leader);
        if let Some(leader) = leader {
            log.leader_log_start = log.leader_log_start.map(|local_start| local_start.min(leader.log_start));
        }
    }

    /// Replaces an action that ignores the tier, because the replication protocol sees only the local logs. Returns
    /// `None` if the action applies as it is.
    fn apply_tiered(
        &mut self,
        log: &mut DetachedLog,
        response: &PartitionResponse,
        action: FollowerAction,
    ) -> Result<Option<NextFetch>> {
        self.tier.set_matching_leader(None);
        let Some(leader) = response.tier else {
            self.tier.cancel_restart();
            return Ok(None);
        };
        let summary = &response.summary;
        self.tier.follow_bucket_state(&log.partition, leader);
        let step = self.tier.plan(log, action, leader, summary);
        match step {
            TierStep::ApplyAction => {
                self.tier.cancel_restart();
                return Ok(None);
            }
            TierStep::Wait => return Ok(Some(NextFetch::AfterBackoff)),
            TierStep::ResetToLogStart { matching_end } => {
                self.reset_to_log_start(log, response, matching_end, leader)?;
                return Ok(Some(NextFetch::AfterBackoff));
            }
            TierStep::MustRestartFromTier | TierStep::MayRestartFromTier => {}
        }
        match self.tier.prepare_restart(log, &self.fetcher, self.epoch, leader, summary)? {
            RestartPointStatus::Requested => Ok(Some(NextFetch::AfterDownload)),
            RestartPointStatus::NotReady if step == TierStep::MayRestartFromTier => Ok(None),
            RestartPointStatus::NotReady => Ok(Some(NextFetch::AfterBackoff)),
            RestartPointStatus::Ready(point) => self.restart_from_tier(log, response, &point, leader).map(Some),
        }
    }

    /// Continues with an empty log at the leader's log start offset. Keeps the log instead if it has committed records
    /// from `matching_end` on, whose loss has not been accepted.
    fn reset_to_log_start(
        &mut self,
        log: &mut DetachedLog,
        response: &PartitionResponse,
        matching_end: Offset,
        leader: LeaderTier,
    ) -> Result<()> {
        let before = log.partition.log_state();
        let Removal::Allowed = self.prepare_removal(log, matching_end)? else { return Ok(()) };
        keep_caught_up_epoch(&log.partition, matching_end)?;
        let snapshot = response.producer_snapshot_at(leader.log_start);
        log.partition.replication().restart_at_leader_start(leader.log_start, snapshot)?;
        log.record_truncation(&before, matching_end, self.epoch);
        self.begin_copy(&log.partition, response)
    }

    /// Continues with an empty log at the end of the uploaded records, unless this log has committed records that
    /// differ from them.
    fn restart_from_tier(
        &mut self,
        log: &mut DetachedLog,
        response: &PartitionResponse,
        point: &RestartPoint,
        leader: LeaderTier,
    ) -> Result<NextFetch> {
        let before = log.partition.log_state();
        let matching_end = before.matching_end(&point.manifest);
        let Removal::Allowed = self.prepare_removal(log, matching_end)? else { return Ok(NextFetch::AfterBackoff) };
        keep_caught_up_epoch(&log.partition, matching_end)?;
        log.partition.restore().restart_from_tier(point)?;
        log.record_truncation(&before, matching_end, self.epoch);
        self.begin_copy(&log.partition, response)?;
        log.leader_log_start = Some(leader.log_start);
        Ok(NextFetch::EvenIfUnchanged)
    }
}

/// Compares two ranks. `None` means that a replica has not caught up in any epoch, which is the lowest rank.
fn ranks_below(rank: Option<LeaderEpoch>, other: Option<LeaderEpoch>) -> bool {
    match (rank, other) {
        (Some(epoch), Some(other_epoch)) => epoch < other_epoch,
        (None, Some(_)) => true,
        (_, None) => false,
    }
}

/// Stores the leader's tombstone horizon, once this log has every committed record below it.
fn store_horizon_if_reached(partition: &Partition, response: &PartitionResponse) -> Result<()> {
    let horizon = response.tombstone_horizon;
    // A leader that has just restarted can have an outdated high watermark. Its catch-up point is then at the end of
    // the log with which it began to lead.
    let catch_up_end = response.required.map_or(Offset::ZERO, |point| point.offset);
    let committed_end = response.summary.high_watermark.max(catch_up_end);
    // The horizon can be above the committed records if the leader has lost some.
    let required_end = horizon.min(committed_end);
    if horizon <= partition.replication().tombstone_horizon() || partition.log_end_offset() < required_end {
        return Ok(());
    }
    // A power loss must not leave an unfinished copy that has the horizon.
    if partition.synced_offset() < required_end {
        partition.sync_log()?;
    }
    partition.replication().raise_tombstone_horizon(horizon)
}

/// Stores the `point` that the leader requires this follower to reach, once the records below it are durable. The
/// leader repeats the point in each response until the follower reports that it has caught up.
fn store_catch_up_if_reached(log: &DetachedLog, point: CatchUpPoint) -> Result<NextFetch> {
    let partition = &log.partition;
    let offsets = partition.log_state();
    if offsets.durable < point.offset || log.stays_out_of_isr {
        return Ok(NextFetch::Immediately);
    }
    let rank = partition.replication().caught_up_epoch(&offsets, offsets.durable);
    if ranks_below(rank, Some(point.epoch)) {
        partition.replication().record_catch_up(point)?;
        return Ok(NextFetch::EvenIfUnchanged);
    }
    Ok(NextFetch::Immediately)
}

/// Removes the records at and after `offset`, which the leader lacks.
fn truncate(partition: &Partition, offset: Offset) -> Result<()> {
    let offsets = partition.log_state();
    let rank = partition.replication().caught_up_epoch(&offsets, offsets.log_end);
    let removes_all_epochs = offset <= offsets.local_log_start;
    // Store the rank first if the remaining records might not show it.
    if removes_all_epochs || ranks_below(partition.replication().caught_up_epoch(&offsets, offset), rank) {
        keep_caught_up_epoch(partition, offset)?;
    }
    // The records between `log_start` and `local_log_start` are only in the object store. A truncation among them
    // leaves an empty log, whose log start offset must not pass them. Suppose that the two offsets are 0 and 500, and
    // that `offset` is 300. An empty log at 300 would no longer include the uploaded 0..300, so truncate to 0.
    let offset = if offset < offsets.local_log_start { offset.min(offsets.log_start) } else { offset };
    partition.truncate_whole_batches(offset, TruncateMode::Force)?;
    Ok(())
}

/// Stores the replica's rank before the records from `offset` on are removed, because the remaining records may not
/// show it. The shorter log deserves the same rank: a leader never makes a follower remove the records with which it
/// had caught up.
fn keep_caught_up_epoch(partition: &Partition, offset: Offset) -> Result<()> {
    let offsets = partition.log_state();
    let Some(epoch) = partition.replication().caught_up_epoch(&offsets, offsets.log_end) else { return Ok(()) };
    partition.replication().record_catch_up(CatchUpPoint { epoch, offset: offset.min(offsets.log_end) })
}

/// Removes the offsets from `start` on, so that they are fetched again. A compacted log is discarded, because the
/// leader may have removed tombstones among them.
fn remove_unreadable_tail(partition: &Partition, start: Offset) -> Result<()> {
    if partition.config().cleanup_policy.compacts() {
        partition.discard_log()
    } else {
        partition.truncate_at_corruption(start)
    }
}

/// Discards a log that ends below the leader's tombstone horizon, so that it is copied again.
///
/// Such a log has lost data, for example because it was restored from an old copy. Or it is an unfinished copy from an
/// earlier leader or process, or it belongs to an internal topic whose leader did not wait for this follower. It cannot
/// be kept, because it may have records whose tombstones or transaction markers the leader no longer has.
fn discard_outdated_log(partition: &Partition, end: Offset, horizon: Offset) -> Result<()> {
    trace::warn!(
        partition,
        "copying the log again, because the leader may have removed tombstones at offsets {end}..{horizon}"
    );
    partition.discard_log()
}
