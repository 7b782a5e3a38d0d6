//! Applies retention to both tiers of a partition, and *evicts* segments: removes them from the disk, while their
//! records stay readable from the object store.
//!
//! The *manifest* is the object that lists a partition's uploaded objects. Retention treats each of its entries below
//! the local log start offset as one more segment, called a *remote span*. The *tier file* is the local file that
//! records where the log starts, and how far it is uploaded. The *local retention* is the size and age up to which
//! segments stay on the disk.
//!
//! The *tier's start* is the start offset in the tier file. The log starts at the lower of the tier's start and the
//! local log start offset. With a tier's start of 100 and a local log start offset of 300, the log starts at 100, and
//! the offsets 100..300 are only in the object store. Eviction raises only the local offset. Deletion raises the tier's
//! start first, and then the local offset if that is lower.

use std::time::Duration;

use super::append_times::RecordAges;
use super::manager::{PartitionRetention, summaries_of};
use super::rules::{
    self, AgeLimit, DeletedSegment, DeletionLimits, DeletionPlan, GroupHold, GroupProgress, RetentionPolicy,
    SegmentSummary,
};
use crate::clock::ClockReading;
use crate::config::BucketAccess;
use crate::error::Result;
use crate::partition::tier::evidence::Destruction;
use crate::partition::tier::recovery::save_tier_flag;
use crate::partition::tier::remote_spans::{RemoteSpan, remote_spans};
use crate::partition::tier::state::TierState;
use crate::storage::checkpoint::skip_if_disk_full;
use crate::types::{Offset, TierId};

/// The retention of a tiered partition. Its user holds the removal lock.
struct TieredRetention<'a> {
    local: &'a PartitionRetention,
    tier: TierState,
}

/// What the topic's retention is about to delete, oldest first.
#[derive(Default)]
struct TieredPlan {
    /// The remote spans.
    remote: Vec<DeletedSegment>,
    /// The reason for each of the segments on the disk, which follow the remote spans.
    local: DeletionPlan,
}

impl<'a> TieredRetention<'a> {
    /// Returns `None` unless the partition is tiered.
    fn new(local: &'a PartitionRetention) -> Option<Self> {
        let tier = local.dir.tier.state()?;
        Some(Self { local, tier })
    }

    fn delete_expired(
        &self,
        ages: RecordAges<'_>,
        progress: Option<GroupProgress<'_>>,
        age_limit: AgeLimit,
    ) -> Result<Vec<DeletedSegment>> {
        let local = self.local;
        let log_end = local.published.log_end();
        let mut plan = self.deletion_plan(ages, progress, age_limit)?;
        if plan.remote.is_empty() && plan.local.is_empty() {
            return Ok(Vec::new());
        }
        // Sync the new records before deleting old ones, or a power loss could leave the log with neither.
        if local.flusher.needs_flush() {
            skip_if_disk_full(local.flusher.flush())?;
        }
        let log_start = local.published.view().log_start();
        let start = plan.remote.last().map_or(log_start, |span| span.end_offset);
        let mut deleted = plan.remote;
        let writer = local.lock_writer()?;
        if local.published.log_end() != log_end {
            // The plan has not seen the records that were appended since, so keep their segments.
            plan.local.truncate(local.published.view().segment_index(log_end));
        }
        match local.delete_oldest_segments(writer, &plan.local, start) {
            Ok(segments) => deleted.extend(segments),
            // The remote records are gone and must be reported. The next call retries the local ones.
            Err(_) if !deleted.is_empty() && local.published.view().log_start() >= start => {}
            Err(error) => return Err(error),
        }
        local.warn_if_unread(&deleted);
        Ok(deleted)
    }

    /// Applies the rules of retention to the remote spans and the segments, as one list.
    fn deletion_plan(
        &self,
        ages: RecordAges<'_>,
        progress: Option<GroupProgress<'_>>,
        age_limit: AgeLimit,
    ) -> Result<TieredPlan> {
        let writer = self.local.lock_writer()?;
        let is_following = writer.is_follower() || self.tier.config.access == BucketAccess::ReadReplica;
        let mut policy = if is_following { RetentionPolicy::default() } else { RetentionPolicy::from(writer.config()) };
        if age_limit == AgeLimit::Ignore {
            policy.max_age = None;
        }
        let mut limits = self.local.deletion_limits();
        limits.group_hold = GroupHold::from_config(writer.config(), progress, limits.high_watermark);
        let (view, offsets) = self.local.published.load();
        drop(writer);

        let listed = remote_spans(&self.tier, &view, offsets.log_end)?;
        let is_estimated = listed.is_none();
        let remote = listed.unwrap_or_else(|| vec![RemoteSpan::estimate(&view)]);
        let mut summaries: Vec<_> = remote.iter().map(|span| span.summary).collect();
        summaries.extend(summaries_of(&view, offsets.log_end));
        let total_bytes = summaries.iter().map(|summary| summary.bytes).sum();
        let reasons = rules::plan(summaries.into_iter(), total_bytes, policy, limits, |end| ages.below(end));
        if is_estimated && reasons.len() <= remote.len() {
            // Without the manifest, the remote span is only an estimate. The plan deletes no local segment, and so
            // frees no disk space. It can therefore wait for the manifest.
            return Ok(TieredPlan::default());
        }
        let mut plan = TieredPlan::default();
        for (index, reason) in reasons.into_iter().enumerate() {
            match remote.get(index) {
                Some(span) => {
                    let SegmentSummary { base_offset, end_offset, bytes } = span.summary;
                    plan.remote.push(DeletedSegment { base_offset, end_offset, bytes, reason });
                }
                None => plan.local.push(reason),
            }
        }
        Ok(plan)
    }

    /// Requests the uploads and evictions that the local retention calls for.
    fn apply_local_retention(&self, ages: RecordAges<'_>) -> Result<()> {
        let settings = self.tier.config.settings;
        let policy = RetentionPolicy { max_bytes: settings.local_bytes, max_age: settings.local_age };
        let (view, offsets) = self.local.published.load();
        let summaries: Vec<_> = summaries_of(&view, offsets.log_end).collect();
        let total_bytes = summaries.iter().map(|summary| summary.bytes).sum();
        let limits = self.eviction_limits(offsets.last_stable)?;
        let count = rules::plan(summaries.iter().copied(), total_bytes, policy, limits, |end| ages.below(end)).len();
        drop(view); // lets each eviction free its space at once

        // Request an early upload only for sealed segments. Including the active one would make every object small.
        let sealed_count = count.min(summaries.len().saturating_sub(1));
        let upload_end = end_of(&summaries[..sealed_count]);
        self.local.dir.tier.with_state(|state| state.requests.upload_for_space = upload_end);

        // Of the segments that exceed the local retention, only the uploaded ones can be evicted now.
        let excess_end = end_of(&summaries[..count]);
        let end = end_of(&self.evictable_segments(excess_end)?);
        self.local.dir.tier.with_state(|state| state.requests.eviction = state.requests.eviction.max(end));
        self.save_tier()
    }

    /// Returns the limits for evicting the segments below `end`. Eviction selects them with the rules for deletion.
    fn eviction_limits(&self, end: Offset) -> Result<DeletionLimits> {
        let is_compacted = self.local.lock_writer()?.settings().is_compacted();
        let stable_end = end.min(self.local.published.last_stable());
        // A compacted partition evicts nothing.
        Ok(limits_up_to(if is_compacted { Offset::ZERO } else { stable_end }))
    }

    /// Returns the leading segments that are uploaded, end at or below `end`, and may leave the disk.
    fn evictable_segments(&self, end: Offset) -> Result<Vec<SegmentSummary>> {
        let limits = self.eviction_limits(end.min(self.tier.permitted_end(Destruction::Evict)))?;
        // The lock keeps the size of the active segment consistent with its end offset.
        let _writer = self.local.lock_writer()?;
        let (view, offsets) = self.local.published.load();
        Ok(rules::deletable(summaries_of(&view, offsets.log_end), limits).collect())
    }

    fn evict(&self, end: Offset) -> Result<()> {
        let local = self.local;
        local.dir.tier.end_eviction_request(end);
        let segments = self.evictable_segments(end)?;
        if segments.is_empty() {
            return Ok(());
        }
        self.save_tier()?;
        // Evict only once the flags record that the tier file must exist. Otherwise, a loss of that file would go
        // unnoticed, and the remaining segments would look like the whole log.
        if !local.dir.tier.requires_file() {
            return Ok(());
        }
        let local_start = local.published.view().local_log_start;
        local.delete_segments(&segments, local_start)?;
        // A power loss must not bring the files back, because recovery would delete them without asking the bucket.
        local.dir.sync_directory()
    }

    /// Saves the tier file, with the current log start offset as the tier's start.
    ///
    /// This undoes an unfinished deletion. Suppose that one has raised the tier's start to 500, and has failed while
    /// the segments still start at 300. The log then starts at 300. If the tier's start stayed at 500, an eviction up
    /// to 400 would raise the log start offset to 400, and so delete records.
    fn save_tier(&self) -> Result<()> {
        let tiered_offset = self.local.dir.tier.with_state(|state| state.tiered_offset).unwrap_or_default();
        // The file also records that the uploaded records are synced on this disk. Otherwise, after a power loss,
        // recovery could mistake a corrupt uploaded batch for the start of an unsynced tail, and cut the newer records.
        self.local.lock_writer()?.tier().record_sync(tiered_offset);
        let log_start = self.local.published.view().log_start();
        self.local.set_tier_start(log_start)
    }
}

impl PartitionRetention {
    /// Applies the local retention, and then the topic's. Returns what the latter has deleted, or `None` unless the
    /// partition is tiered. The caller holds the removal lock.
    pub(super) fn apply_tiered_retention(
        &self,
        ages: RecordAges<'_>,
        progress: Option<GroupProgress<'_>>,
        age_limit: AgeLimit,
    ) -> Result<Option<Vec<DeletedSegment>>> {
        self.health.check_writable()?;
        let Some(tiered) = TieredRetention::new(self) else { return Ok(None) };
        self.pending_deletes().prune();
        // A failure of the local retention must not keep the topic's retention from freeing space.
        let local_result = tiered.apply_local_retention(ages);
        let deleted = tiered.delete_expired(ages, progress, age_limit)?;
        // The caller must learn of any deleted segments. If there are some, the failure is left to the next attempt.
        if deleted.is_empty() {
            local_result?;
        }
        Ok(Some(deleted))
    }

    /// Advances the log start offset to that of a manifest, in any role, as far as the high watermark allows. A pin
    /// protects only local records from this, because the others are gone already. Writes to the disk.
    pub(crate) fn adopt_log_start(&self, tier: TierId, offset: Offset) -> Result<()> {
        self.health.check_writable()?;
        let _removal = self.removal_lock.lock();
        if self.dir.tier.id() != Some(tier) {
            return Ok(());
        }
        let writer = self.lock_writer()?;
        let pinned = self.pins.min_offset().unwrap_or(Offset::MAX);
        let protected = pinned.max(self.published.view().local_log_start);
        self.advance_log_start(writer, offset.min(self.published.high_watermark()).min(protected))
    }

    /// Returns the uploaded segments that may leave the disk, each with an age that never increases along the log.
    pub(crate) fn eviction_candidates(&self, now: ClockReading) -> Result<Vec<(Duration, SegmentSummary)>> {
        let _removal = self.removal_lock.lock();
        let mut candidates = Vec::new();
        let Some(tiered) = TieredRetention::new(self) else { return Ok(candidates) };
        self.dir.check_online()?;
        let segments = tiered.evictable_segments(Offset::MAX)?;
        let ages = self.append_times.ages(now);
        let mut age = Duration::MAX;
        for summary in segments {
            age = age.min(ages.below(summary.end_offset));
            candidates.push((age, summary));
        }
        Ok(candidates)
    }

    /// Removes the [`Self::eviction_candidates`] that end at or below `end` from the disk. The caller must have
    /// verified their objects.
    pub(crate) fn evict(&self, end: Offset) -> Result<()> {
        let _removal = self.removal_lock.lock();
        self.health.check_writable()?;
        let Some(tiered) = TieredRetention::new(self) else { return Ok(()) };
        tiered.evict(end)
    }

    /// Waits for any eviction in progress, and returns the end of the one that is still requested.
    pub(crate) fn unserved_eviction(&self) -> Option<Offset> {
        let _removal = self.removal_lock.lock();
        let end = self.dir.tier.with_state(|state| state.requests.eviction)?;
        (end > self.published.view().local_log_start).then_some(end)
    }

    /// Raises the tier's start to `start` or to the end of `planned`, whichever is higher. `planned` holds the local
    /// segments that are about to be deleted. This takes the remote records out of the log, but removes no object.
    pub(super) fn advance_tier_start(&self, planned: &[SegmentSummary], start: Offset) -> Result<()> {
        if self.dir.tier.id().is_none() {
            return Ok(());
        }
        self.set_tier_start(start.max(end_of(planned)))
    }

    /// Durably sets the tier's start, and publishes it to readers.
    fn set_tier_start(&self, start: Offset) -> Result<()> {
        self.dir.tier.save(start)?;
        let mut writer = self.lock_writer()?;
        writer.publish_tier_start();
        save_tier_flag(&self.dir)
    }
}

/// Returns limits whose only constraint is that a segment must end at or below `end`.
const fn limits_up_to(end: Offset) -> DeletionLimits {
    DeletionLimits { log_start: Offset::ZERO, high_watermark: end, pinned: None, group_hold: None }
}

/// Returns the offset below which `segments` lie. For an empty list it is 0, below which there is nothing to upload,
/// evict or delete.
fn end_of(segments: &[SegmentSummary]) -> Offset {
    segments.last().map_or(Offset::ZERO, |last| last.end_offset)
}
