//! Records what a partition's tier holds, and relates that to the local log.
//!
//! The *manifest* is the object in the bucket that lists the partition's uploaded records, and the *tiered offset* is
//! their end. An *eviction* removes uploaded segments from the disk.
//!
//! The tiered offset is stored on the disk, and says only that the records were uploaded at some time. An eviction also
//! needs the *confirmed end*, below which the leader has found the records in the bucket. The confirmed end is 0 after
//! a restart. A leader then takes it from the manifest, and a follower from its leader.
//!
//! A topic can get a new tier while an upload to the old one is running. A method that takes a tier id therefore does
//! nothing unless the partition still has that id.

use std::sync::Arc;

use super::evidence::Destruction;
use super::faults::Faults;
use super::remote_spans::remote_spans;
use super::state::TierState;
use crate::error::Result;
use crate::partition::Components;
use crate::partition::health::Health;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::{LogSegments, PublishedState};
use crate::partition::settings::AtomicSettings;
use crate::tiering::format::{Manifest, Page};
use crate::types::{LeaderEpoch, Offset, OffsetLocation, TierId, Timestamp};
use crate::util::trace;

/// Relates the state of a partition's tier to the offsets of its log. It cannot take the writer lock.
pub(crate) struct TieredLog<'a> {
    dir: &'a PartitionDir,
    published: &'a PublishedState,
    settings: &'a AtomicSettings,
    health: &'a Health,
}

impl<'a> TieredLog<'a> {
    pub(in crate::partition) fn new(inner: &'a Components) -> Self {
        Self { dir: &inner.dir, published: &inner.published, settings: &inner.settings, health: &inner.health }
    }

    /// Records a manifest that is stored in the bucket and matches the log. Its end becomes the tiered offset and the
    /// confirmed end. Retention uses its entries and those of `first_page`, its oldest list of objects. Does not block.
    pub(crate) fn set_manifest(&self, tier: TierId, manifest: Arc<Manifest>, first_page: Option<Arc<Page>>) {
        self.update_tier(tier, |state| {
            state.tiered_offset = manifest.end.min(self.published.log_end());
            state.manifest = Some(manifest);
            state.first_page = first_page;
            state.awaits_manifest = false;
            state.confirmed_end = state.tiered_offset;
        });
    }

    /// Sets a follower's confirmed end to the offset below which its leader permits evictions. Does not block.
    pub(crate) fn follow_evictable_end(&self, tier: TierId, offset: Offset) {
        self.update_tier(tier, |state| state.confirmed_end = offset);
    }

    /// Records that this leader has finished comparing its log with the manifest, whatever the result.
    pub(crate) fn mark_manifest_seen(&self, tier: TierId) {
        self.update_tier(tier, |state| state.awaits_manifest = false);
    }

    /// Changes the faults in memory. The next maintenance stores them.
    pub(crate) fn update_faults(&self, tier: TierId, change: impl FnOnce(&mut Faults)) {
        self.update_tier(tier, |state| change(&mut state.faults));
    }

    /// Stores the faults ahead of the next maintenance, which tries again if this fails.
    pub(crate) fn save_faults(&self) {
        if self.health.check_writable().is_err() {
            return;
        }
        if let Err(error) = self.dir.tier.save_faults() {
            trace::warn!(self.dir, error = &error, "failed to record a damaged object");
        }
    }

    /// Fails if the bucket is known to contradict this log, with the error that an append would get.
    pub(crate) fn check_no_conflict(&self) -> Result<()> {
        self.dir.tier.check_no_conflict(self.published.log_end())
    }

    /// Advances a follower's tiered offset to that of its leader, as far as its high watermark allows. Does not block.
    pub(crate) fn follow_tiered_offset(&self, tier: TierId, offset: Offset) {
        self.update_tier(tier, |state| {
            let reached = offset.min(self.published.high_watermark());
            state.tiered_offset = state.tiered_offset.max(reached);
        });
    }

    /// Changes the state of `tier`, and tells the replica's observer if the other replicas should hear about it.
    pub(super) fn update_tier(&self, tier: TierId, change: impl FnOnce(&mut TierState)) {
        // The other replicas hear how far the log is uploaded, how far it may be evicted, and of damage in the bucket.
        let announcement = |state: &TierState| {
            (state.tiered_offset, state.permitted_end(Destruction::Evict), state.faults.announced())
        };
        let has_changed = self.dir.tier.with_state(|state| {
            let previous = announcement(state);
            if state.config.id == tier {
                change(state);
            }
            announcement(state) != previous
        });
        if has_changed == Some(true) {
            self.published.notify_observer();
        }
    }

    /// Returns the end of the segments that will be evicted once their uploads are verified. Does not block.
    pub(crate) fn requested_eviction(&self) -> Option<Offset> {
        let end = self.dir.tier.with_state(|state| state.requests.eviction)?;
        if end > self.published.view().local_log_start { Some(end) } else { None }
    }

    /// Returns the start of each leader epoch, or `None` if the log does not reach `end`.
    pub(crate) fn epochs_up_to(&self, end: Offset) -> Option<Vec<(LeaderEpoch, Offset)>> {
        let (view, offsets) = self.published.load();
        if end <= offsets.log_end { Some(view.epochs.clone()) } else { None }
    }

    /// Returns `true` if one of these waits for records to be uploaded. Does not block.
    ///
    /// - The latest maintenance, which had to keep a sealed segment beyond the local retention, or could not free space
    ///   that the log needs.
    /// - Compaction, which waits for the upload of each sealed segment below the last stable offset.
    pub(crate) fn is_waiting_for_upload(&self) -> bool {
        let tier = &self.dir.tier;
        let Some(for_space) = tier.with_state(|state| state.requests.upload_for_space) else { return false };
        let (view, offsets) = self.published.load();
        let for_compaction = if self.settings.is_compacted() {
            view.segments.get(view.segment_index(offsets.last_stable)).map(|segment| segment.base_offset())
        } else {
            None
        };
        let tiered_offset = tier.with_state(|state| state.tiered_offset).unwrap_or_default();
        let pending_start = view.log_start().max(tiered_offset);
        for_space > pending_start || for_compaction.is_some_and(|end| end > pending_start)
    }

    /// Returns the first retained offset that is not known to be uploaded. Does not block.
    pub(crate) fn pending_upload_offset(&self) -> Offset {
        self.published.view().log_start().max(self.dir.tier.with_state(|state| state.tiered_offset).unwrap_or_default())
    }

    /// Records that the log needs the space of this partition's stable records, until the next maintenance.
    pub(crate) fn request_upload(&self) {
        if !self.settings.is_compacted() {
            self.dir.tier.with_state(|state| state.requests.upload_for_space = self.published.last_stable());
        }
    }

    /// Returns whether the log lacks the last offsets or leader epochs of `manifest`. Does not block.
    pub(crate) fn is_behind(&self, manifest: &Manifest) -> bool {
        let (view, offsets) = self.published.load();
        let lacks_epoch = match (view.epochs.last(), manifest.epochs.last()) {
            (Some((local, _)), Some((uploaded, _))) => local < uploaded,
            (None, Some(_)) => true,
            (_, None) => false,
        };
        offsets.log_end < manifest.end || lacks_epoch
    }

    /// Returns `false` if reads report every missing offset, so that the log needs no comparison.
    pub(crate) fn may_have_gaps(&self) -> bool {
        !self.published.view().contiguous
    }

    /// Extends `local`, the location of the local log start offset, back to the remote `offset`.
    ///
    /// Sizes and times are interpolated within the manifest's entry, and the result describes an empty segment at
    /// `offset`. Without a manifest, only the local bytes count.
    ///
    /// Each remote entry of the manifest is called a *span*. Suppose that a span has 1,000 bytes at the offsets
    /// `100..200`. For `offset` 175, a quarter of it is unread, so it adds 250 bytes. Later spans count in full.
    ///
    /// Suppose also that the largest timestamp is 1,000 in the previous span, and 2,000 in this one. Each offset then
    /// takes 10 ms. The span has 24 offsets after 175, so that offset gets the timestamp 1,760.
    pub(crate) fn locate_remote(
        &self,
        view: &LogSegments,
        offset: Offset,
        local: OffsetLocation,
    ) -> Result<OffsetLocation> {
        let Some(tier) = self.dir.tier.state() else { return Ok(local) };
        let mut bytes = 0_u64;
        let mut timestamp = None;
        let mut previous_max_timestamp = None;
        for span in remote_spans(&tier, view, local.log_end_offset)?.unwrap_or_default() {
            let summary = span.summary;
            let count = summary.end_offset.0 - summary.base_offset.0;
            let unread_count = summary.end_offset.0.saturating_sub(offset.0).min(count);
            bytes = bytes.saturating_add(scale(summary.bytes, unread_count, count));
            if summary.base_offset <= offset {
                let newest = span.max_timestamp;
                // A span records no oldest timestamp, so assume that it starts when the previous one ends.
                let oldest = previous_max_timestamp.unwrap_or(newest).min(newest);
                let later_millis = scale(newest.0.abs_diff(oldest.0), unread_count.saturating_sub(1), count);
                timestamp = Some(Timestamp(newest.0.saturating_sub_unsigned(later_millis)));
                previous_max_timestamp = Some(newest);
            }
        }
        Ok(OffsetLocation {
            lag_bytes: local.lag_bytes.saturating_add(bytes),
            bytes_after_segment: view.size_bytes().saturating_add(bytes),
            segment_bytes: 0,
            segment_max_timestamp: timestamp,
            ..local
        })
    }
}

/// Returns `value * part / whole`, for a `part` of at most `whole`.
fn scale(value: u64, part: u64, whole: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(part) / u128::from(whole)).unwrap_or(value)
}
