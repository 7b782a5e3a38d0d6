//! Applies retention to both tiers of a partition, and *evicts* segments: removes them from the disk, while their
//! records stay readable from the object store.
//!
//! The *manifest* is the object that lists a partition's uploaded objects. Retention treats each of its entries below
//! the local log start offset as one more segment, called a *remote span*. The *tier file* is the local file that
//! records where the log starts, and how far it is uploaded. The *local retention* is the size and age up to which
//! segments stay on the disk.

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
        let (remote, mut reasons) = self.deletion_plan(ages, progress, age_limit)?;
        if reasons.is_empty() {
            return Ok(Vec::new());
        }
        // Sync the new records before deleting old ones, or a power loss could leave the log with neither.
        if local.flusher.needs_flush() {
            skip_if_disk_full(local.flusher.flush())?;
        }
        // The plan starts with the remote spans, whose reasons stay in `reasons`.
        let mut local_reasons = reasons.split_off(remote.len().min(reasons.len()));
        let mut start = local.published.view().log_start();
        let mut deleted = Vec::new();
        for (span, reason) in remote.iter().zip(reasons) {
            let SegmentSummary { base_offset, end_offset, bytes } = span.summary;
            deleted.push(DeletedSegment { base_offset, end_offset, bytes, reason });
            start = end_offset;
        }
        let writer = local.lock_writer()?;
        if local.published.log_end() != log_end {
            // The plan has not seen the records that were appended since, so keep their segments.
            local_reasons.truncate(local.published.view().segment_index(log_end));
        }
        match local.delete_oldest_segments(writer, &local_reasons, start) {
            Ok(segments) => deleted.extend(segments),
            // The remote records are gone and must be reported. The next call retries the local ones.
            Err(_) if !deleted.is_empty() && local.published.view().log_start() >= start => {}
            Err(error) => return Err(error),
        }
        local.warn_if_unread(&deleted);
        Ok(deleted)
    }

    /// Returns the remote spans, and a plan that covers first those and then the segments.
    fn deletion_plan(
        &self,
        ages: RecordAges<'_>,
        progress: Option<GroupProgress<'_>>,
        age_limit: AgeLimit,
    ) -> Result<(Vec<RemoteSpan>, DeletionPlan)> {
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
        let plan = rules::plan(summaries.into_iter(), total_bytes, policy, limits, |end| ages.below(end));
        if is_estimated && plan.len() <= remote.len() {
            // Without the manifest, the remote span is only an estimate. The plan deletes no local segment, and so
            // frees no disk space. It can therefore wait for the manifest.
            return Ok((remote, DeletionPlan::new()));
        }
        Ok((remote, plan))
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

    /// Returns the limits for evicting the segments below `end`. Eviction reuses the rules for deletion, which keep
    /// everything from `high_watermark` on, so that field holds the offset at which eviction must stop.
    fn eviction_limits(&self, end: Offset) -> Result<DeletionLimits> {
        let is_compacted = self.local.lock_writer()?.settings().is_compacted();
        Ok(DeletionLimits {
            log_start: Offset::ZERO,
            high_watermark: end.min(self.local.published.last_stable()),
            // A compacted partition evicts nothing, which a pin at offset 0 expresses.
            pinned: if is_compacted { Some(Offset::ZERO) } else { None },
            group_hold: None,
        })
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

    /// Stores the state of the tier, with the current log start offset as the tier's start.
    ///
    /// This undoes an unfinished deletion. Suppose that one has raised the tier's start to 500, and has failed while
    /// the segments still start at 300. The log starts at the lower of the two. If the tier's start stayed at 500, an
    /// eviction up to 400 would raise the log start offset to 400, and so delete records.
    fn save_tier(&self) -> Result<()> {
        let tiered_offset = self.local.dir.tier.with_state(|state| state.tiered_offset).unwrap_or_default();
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

    /// Deletes the remote records below `start` and below the end of `planned`, which are about to be deleted too.
    pub(super) fn delete_remote(&self, planned: &[SegmentSummary], start: Offset) -> Result<()> {
        if self.dir.tier.id().is_none() {
            return Ok(());
        }
        self.set_tier_start(start.max(end_of(planned)))
    }

    /// Durably makes the log start at `start`, or at the local log start offset while that is lower.
    fn set_tier_start(&self, start: Offset) -> Result<()> {
        self.dir.tier.save(start)?;
        let mut writer = self.lock_writer()?;
        writer.publish_tier_start();
        save_tier_flag(&self.dir)
    }
}

fn end_of(segments: &[SegmentSummary]) -> Offset {
    segments.last().map_or(Offset::ZERO, |last| last.end_offset)
}
