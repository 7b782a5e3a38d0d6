//! The API through which a node tells a partition what its tier holds.
//!
//! A method that takes a tier id does nothing if the partition has another one by then.

use std::sync::Arc;

use super::contradiction;
use super::evidence::Destruction;
use super::faults::Faults;
use super::state::{CompactionSuspension, TierState, UploadStatus};
use crate::config::PartitionTiering;
use crate::error::{Error, Result, TierProblem};
use crate::partition::producers::snapshot_codec;
use crate::partition::producers::state_manager::ProducerCheck;
use crate::partition::write::append::{AppendOutcome, AppendPreconditions};
use crate::partition::{Partition, ProducerState, SegmentSummary};
use crate::record::control::{EndTxnMarker, TransactionResult, marker_batch};
use crate::record::header::BatchHeader;
use crate::tiering::bucket::RestartPoint;
use crate::tiering::format::{Manifest, Page};
use crate::types::{LeaderEpoch, Offset, TierId, Timestamp};
use crate::util::trace;

impl Partition {
    /// Returns the first offset that is on this node's disk. Earlier records are read from the object store.
    ///
    /// Equivalent to Kafka's `EARLIEST_LOCAL_TIMESTAMP` (KIP-405).
    #[must_use]
    pub fn local_log_start_offset(&self) -> Offset {
        self.inner.published.view().local_log_start
    }

    /// Returns the offset below which all retained records are known to be in the object store, or `None` if the
    /// partition is not tiered. It is 0 until the first upload.
    #[must_use]
    pub fn tiered_offset(&self) -> Option<Offset> {
        self.inner.dir.tier.with_state(|state| state.tiered_offset)
    }

    /// Returns the partition's tier and its settings. Does not block.
    pub(crate) fn tiering(&self) -> Option<PartitionTiering> {
        self.inner.dir.tier.with_state(|state| state.config)
    }

    /// Returns the offset below which the evidence permits `destruction`. It is 0 without a tier. Does not block.
    pub(crate) fn permitted_end(&self, destruction: Destruction) -> Offset {
        self.inner.dir.tier.with_state(|state| state.permitted_end(destruction)).unwrap_or_default()
    }

    /// Returns whether the evidence permits `destruction` at every offset. Does not block.
    pub(crate) fn permits(&self, destruction: Destruction) -> bool {
        self.permitted_end(destruction) == Offset::MAX
    }

    /// Returns the manifest last passed to [`Self::set_manifest`], which may be out of date. Does not block.
    pub(crate) fn manifest(&self) -> Option<Arc<Manifest>> {
        self.inner.dir.tier.with_state(|state| state.manifest.clone())?
    }

    /// Records a committed manifest that matches the log, and makes its end the tiered offset. Retention uses its
    /// entries and those of `first_page`. Does not block.
    pub(crate) fn set_manifest(&self, tier: TierId, manifest: Arc<Manifest>, first_page: Option<Arc<Page>>) {
        self.update_tier(tier, |state| {
            state.tiered_offset = manifest.end.min(self.log_end_offset());
            state.manifest = Some(manifest);
            state.first_page = first_page;
            state.awaits_manifest = false;
            state.confirmed_end = state.tiered_offset;
        });
    }

    /// Forgets the uploads and the faults that precede a rebuilt manifest, which the leader has yet to claim. Writes to
    /// the disk.
    pub(crate) fn adopt_rebuilt_manifest(&self, tier: TierId, manifest: &Manifest) -> Result<()> {
        self.update_tier(tier, |state| {
            state.tiered_offset = state.tiered_offset.min(manifest.end);
            // The next claim must not take this manifest for the work of another copy of the log.
            state.inherited_end = state.inherited_end.max(manifest.end.min(self.log_end_offset()));
            state.confirmed_end = Offset::ZERO;
            state.manifest = None;
            state.faults = Faults::default();
        });
        self.adopt_log_start(tier, manifest.log_start)?;
        let _removal = self.inner.lock_removals()?;
        self.inner.dir.tier.save_tiered_offset()
    }

    /// See [`TierState::confirmed_end`].
    pub(crate) fn confirmed_end(&self) -> Offset {
        self.inner.dir.tier.with_state(|state| state.confirmed_end).unwrap_or_default()
    }

    /// Sets the offset below which a follower's leader permits evictions. Does not block.
    pub(crate) fn follow_confirmed_end(&self, tier: TierId, offset: Offset) {
        self.update_tier(tier, |state| state.confirmed_end = offset);
    }

    /// See [`TierState::inherited_end`].
    pub(crate) fn inherited_end(&self) -> Offset {
        self.inner.dir.tier.with_state(|state| state.inherited_end).unwrap_or_default()
    }

    /// See [`TierState::awaits_manifest`].
    pub(crate) fn awaits_manifest(&self) -> bool {
        self.inner.dir.tier.with_state(|state| state.awaits_manifest).unwrap_or_default()
    }

    pub(crate) fn mark_manifest_seen(&self, tier: TierId) {
        self.update_tier(tier, |state| state.awaits_manifest = false);
    }

    pub(crate) fn faults(&self) -> Faults {
        self.inner.dir.tier.with_state(|state| state.faults.clone()).unwrap_or_default()
    }

    /// Changes the faults in memory. The next maintenance stores them.
    pub(crate) fn update_faults(&self, tier: TierId, change: impl FnOnce(&mut Faults)) {
        self.update_tier(tier, |state| change(&mut state.faults));
    }

    /// Stores the faults ahead of the next maintenance, which tries again if this fails.
    pub(crate) fn save_faults(&self) {
        let inner = &*self.inner;
        if inner.health.check_writable().is_err() {
            return;
        }
        if let Err(error) = inner.dir.tier.save_faults() {
            trace::warn(&inner.dir.path, || format!("failed to record a damaged object: {error}"));
        }
    }

    /// See [`TierState::conflict`].
    pub(crate) fn set_conflict(&self, location: Option<String>) {
        self.inner.dir.tier.set_conflict(location);
    }

    /// Fails with the error that appends get during a conflict.
    pub(crate) fn check_no_conflict(&self) -> Result<()> {
        self.inner.dir.tier.check_no_conflict(self.log_end_offset())
    }

    /// Advances a follower's tiered offset to that of its leader, as far as its high watermark allows. Does not block.
    pub(crate) fn follow_tiered_offset(&self, tier: TierId, offset: Offset) {
        self.update_tier(tier, |state| {
            let reached = offset.min(self.high_watermark());
            state.tiered_offset = state.tiered_offset.max(reached);
        });
    }

    /// Changes the state of `tier`, and tells the replica's observer if the other replicas should hear about it.
    fn update_tier(&self, tier: TierId, change: impl FnOnce(&mut TierState)) {
        let announcement = |state: &TierState| {
            (state.tiered_offset, state.permitted_end(Destruction::Evict), state.faults.announced())
        };
        let has_changed = self.inner.dir.tier.with_state(|state| {
            let previous = announcement(state);
            if state.config.id == tier {
                change(state);
            }
            announcement(state) != previous
        });
        if has_changed == Some(true) {
            self.inner.published.notify_observer();
        }
    }

    /// Returns the status last passed to [`Self::set_upload_status`]. Does not block.
    pub(crate) fn upload_status(&self) -> UploadStatus {
        self.inner.dir.tier.with_state(|state| state.upload_status.clone()).unwrap_or_default()
    }

    /// See [`UploadStatus::last_error`].
    pub(crate) fn upload_error(&self) -> Option<Error> {
        self.upload_status().last_error
    }

    /// Records the progress of the uploader, for statistics and alerts. Does not block.
    pub(crate) fn set_upload_status(&self, status: UploadStatus) {
        self.inner.dir.tier.with_state(|state| state.upload_status = status);
    }

    /// Keeps compaction from changing the log until the result is dropped. Unlike a pin, this allows deletions.
    pub(crate) fn suspend_compaction(&self) -> CompactionSuspension {
        self.inner.dir.tier.suspend_compaction()
    }

    /// Returns the uploaded segments that may leave the disk, each with a time that never decreases along the log.
    pub(crate) fn eviction_candidates(&self, now: Timestamp) -> Result<Vec<(Timestamp, SegmentSummary)>> {
        self.inner.retention.eviction_candidates(now)
    }

    /// Asks the node to inspect the bucket, and then to call [`Self::evict`]. Does not block.
    pub(crate) fn request_eviction(&self, end: Offset) {
        self.inner.dir.tier.with_state(|state| state.requests.eviction = state.requests.eviction.max(end));
    }

    /// Returns the end of the segments that wait for an inspection of the bucket. Does not block.
    pub(crate) fn requested_eviction(&self) -> Option<Offset> {
        let end = self.inner.dir.tier.with_state(|state| state.requests.eviction)?;
        if end > self.local_log_start_offset() { Some(end) } else { None }
    }

    /// Removes the [`Self::eviction_candidates`] that end at or below `end` from the disk.
    pub(crate) fn evict(&self, end: Offset) -> Result<()> {
        self.inner.retention.evict(end)
    }

    /// Serves the [request](Self::request_eviction) without an inspection, or waits for the thread that serves it.
    pub(crate) fn evict_requested(&self) -> Result<()> {
        self.inner.retention.evict_requested()
    }

    /// Advances the log start offset to that of a manifest, in any role, as far as the high watermark allows. A pin
    /// protects only local records from this, because the others are gone already. Writes to the disk.
    pub(crate) fn adopt_log_start(&self, tier: TierId, offset: Offset) -> Result<()> {
        self.inner.retention.adopt_log_start(tier, offset)
    }

    /// Returns how the log contradicts `manifest`, or `None` if it can be uploaded from the manifest's end. Compares
    /// the offsets, the leader epochs and the checksum of the last batch. Reads from the disk.
    pub(crate) fn contradiction_with(&self, manifest: &Manifest) -> Result<Option<String>> {
        self.with_view(|view, offsets| contradiction::find(view, offsets.log_end, manifest))
    }

    /// Durably replaces the log with an empty one at the tiered offset, which has the manifest's log start offset and
    /// leader epochs, and the stored producer state. A replica must be a follower. A crash leaves either that log, or
    /// one that is a valid prefix of the old log.
    pub(crate) fn restart_from_tier(&self, point: &RestartPoint) -> Result<()> {
        let inner = &*self.inner;
        let producers = match &point.producers {
            Some(snapshot) => snapshot_codec::parse(&snapshot.0, point.manifest.end).map_err(|reason| Error::Tier {
                location: point.prefix.to_string(),
                problem: TierProblem::Corrupt,
                detail: format!("the last object is corrupt: {reason}"),
            })?,
            None => ProducerState::default(),
        };
        let _removal = inner.lock_removals()?;
        if inner.dir.tier.id() != Some(point.prefix.tier) {
            return Ok(());
        }
        let mut writer = inner.lock_writer()?;
        writer.check_follower()?;
        inner.retention.check_unpinned(point.manifest.log_start)?;
        writer.tier().restart(&point.manifest, producers).map_err(|error| inner.health.poison(error))?;
        drop(writer);
        self.set_manifest(point.prefix.tier, Arc::clone(&point.manifest), None);
        inner.published.notify();
        Ok(())
    }

    /// Appends a marker with the recorded outcome for each transaction that starts below the end of `point` and is
    /// still open, and syncs. A replica must be a follower, and starts `epoch` first. Repeating the call is harmless.
    pub(crate) fn end_uploaded_transactions(&self, point: &RestartPoint, epoch: LeaderEpoch) -> Result<()> {
        let inner = &*self.inner;
        if inner.dir.tier.id() != Some(point.prefix.tier) {
            return Ok(());
        }
        let mut writer = inner.lock_writer()?;
        writer.check_follower()?;
        // Until a repair ends, the producer state may show transactions as open that are not.
        if self.is_replicated() {
            inner.dir.check_online()?;
        }
        if epoch > writer.metadata().epoch {
            writer.metadata.begin_epoch(epoch)?;
        }
        for marker in self.missing_markers(point) {
            let mut bytes = marker_batch(&marker);
            let header = BatchHeader::parse(&bytes).map_err(|reason| Error::InvalidBatch { position: 0, reason })?;
            loop {
                let expected = AppendPreconditions::default();
                let outcome = self.append_locked(&mut writer, ProducerCheck::Skip, expected, &header, &mut bytes)?;
                if !matches!(outcome, AppendOutcome::RollNeedsSync) {
                    break;
                }
                drop(writer);
                inner.flusher.sync_for_roll()?;
                writer = inner.lock_writer()?;
            }
        }
        drop(writer);
        inner.published.notify();
        inner.flusher.flush()
    }

    /// Returns the markers that end the open transactions whose outcome `point` records.
    fn missing_markers(&self, point: &RestartPoint) -> Vec<EndTxnMarker> {
        let mut markers = Vec::new();
        if point.producers.is_none() {
            // Retention has moved the manifest's end, which says nothing about the transactions before it.
            return markers;
        }
        let end = point.manifest.end;
        let timestamp = self.inner.clock.wall();
        for (producer_id, producer) in self.inner.producers.lock().iter() {
            let Some(first_offset) = producer.txn_first_offset else { continue };
            if first_offset >= end {
                continue;
            }
            let is_aborted =
                point.aborted.iter().any(|aborted| aborted.producer_id == producer_id && aborted.last_offset >= end);
            markers.push(EndTxnMarker {
                result: if is_aborted { TransactionResult::Aborted } else { TransactionResult::Committed },
                producer_id,
                producer_epoch: producer.epoch,
                coordinator_epoch: producer.coordinator_epoch.unwrap_or(0),
                timestamp,
            });
        }
        markers
    }
}
