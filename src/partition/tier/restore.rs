//! Fills a partition from a manifest: in a restored log, in a read replica, or on a replica that is too far behind.
//!
//! The *manifest* is the object in the bucket that lists a partition's uploaded records, and the *tiered offset* is
//! their end. A [`RestartPoint`] has what a log needs to continue at that offset: the manifest, the producer state, and
//! the aborted transactions of the last object.
//!
//! Only records below the last stable offset are uploaded, so every uploaded transaction is decided, even if its marker
//! follows the object. A transaction that the object does not list as aborted has therefore committed.

use std::ops::Range;
use std::sync::Arc;

use super::faults::Faults;
use crate::error::{Error, Result, TierProblem};
use crate::partition::producers::snapshot_codec;
use crate::partition::producers::state::ProducerStateEntry;
use crate::partition::producers::state_manager::ProducerCheck;
use crate::partition::write::append::{AppendOutcome, AppendPreconditions};
use crate::partition::{Partition, ProducerState};
use crate::record::control::{EndTxnMarker, TransactionResult, marker_batch};
use crate::record::header::{BatchHeader, set_base_offset, set_leader_epoch};
use crate::segment::AbortedRange;
use crate::tiering::UnreadableObject;
use crate::tiering::bucket::{Bucket, RestartPoint};
use crate::tiering::format::{Manifest, ObjectIndex, PartitionPrefix, ProducerSnapshot};
use crate::tiering::manifest_reader::{ManifestReader, VerifiedChunk};
use crate::types::{LeaderEpoch, Offset, ProducerId, TierId, Timestamp};

/// What the bucket has at an offset.
enum Download {
    Chunk(Arc<VerifiedChunk>, Arc<ObjectIndex>),
    Unreadable { object: UnreadableObject, end: Offset },
}

/// Replaces the log of a partition, or what it knows about its tier, with the state in a manifest.
pub(crate) struct TierRestore<'a> {
    pub(in crate::partition) partition: &'a Partition,
}

impl TierRestore<'_> {
    /// Replaces the log with the batches that `manifest` lists, one chunk at a time. Skips the objects that are missing
    /// or corrupt, and adds them to `unreadable`. After an error or a crash, the log must not be used.
    pub(crate) fn download_from_tier(
        &self,
        bucket: &Bucket,
        prefix: PartitionPrefix,
        manifest: Arc<Manifest>,
        unreadable: &mut Vec<UnreadableObject>,
    ) -> Result<RestartPoint> {
        let mut offset = manifest.log_start;
        let empty = Manifest { log_start: offset, end: offset, ..Manifest::default() };
        self.restart_without_producers(prefix, Arc::new(empty))?;

        let mut reader = ManifestReader::new(bucket.clone(), prefix, Arc::clone(&manifest));
        let mut copied_end = offset;
        // The aborted transactions that are open at `copied_end`.
        let mut aborted = Vec::new();
        while offset < manifest.end {
            let (chunk, index) = match self.download_at(&mut reader, offset)? {
                Download::Chunk(chunk, index) => (chunk, index),
                Download::Unreadable { object, end } => {
                    unreadable.push(object);
                    offset = end;
                    continue;
                }
            };
            let mut batches = self.markers_for_gap(copied_end..offset, &mut reader, &aborted)?;
            for (_, batch) in chunk.batches_from(offset) {
                batches.extend_from_slice(batch);
            }
            let any_epoch = LeaderEpoch(i32::MAX);
            let _unsynced = self.partition.append_from_leader(&batches, any_epoch)?;
            offset = chunk.offsets.end;
            copied_end = offset;
            aborted.clone_from(&index.aborted);
            aborted.retain(|transaction| transaction.first_offset < offset && offset <= transaction.last_offset);
        }
        self.partition.inner.lock_writer()?.tier().complete_download(&manifest)?;
        self.partition.tiered_log().set_manifest(prefix.tier, Arc::clone(&manifest), None);

        // If the last objects were unreadable, the abort markers in them are lost. Move those markers to the manifest's
        // end, so that `end_uploaded_transactions` appends them again.
        for transaction in &mut aborted {
            transaction.last_offset = transaction.last_offset.max(manifest.end);
        }
        let producers = ProducerSnapshot(snapshot_codec::encode(&self.partition.inner.producers.lock()));
        Ok(RestartPoint { prefix, manifest, producers: Some(producers), aborted })
    }

    fn download_at(&self, reader: &mut ManifestReader, offset: Offset) -> Result<Download> {
        let prefix = reader.prefix;
        let unreadable = |error, key, end| {
            let object = UnreadableObject::from_error(error, self.partition.name(), key, Some(offset..end))?;
            Ok(Download::Unreadable { object, end })
        };
        let object = match reader.object_at(offset) {
            Ok(object) => object,
            Err(error) => {
                let Some(page) = reader.manifest.pages.iter().find(|page| offset < page.end) else { return Err(error) };
                return unreadable(error, prefix.page_key(page.id), page.end);
            }
        };
        let index = match reader.index(&object) {
            Ok(index) => index,
            Err(error) => return unreadable(error, prefix.data_key(object.id), object.end),
        };
        let (_, entry) = reader.locate(offset)?;
        match reader.chunk_at(offset) {
            Ok(chunk) => Ok(Download::Chunk(chunk, index)),
            Err(error) => unreadable(error, prefix.data_key(object.id), entry.offsets.end),
        }
    }

    /// Returns batches in place of the transaction markers that may have been in `gap`, an unreadable range. Without
    /// its marker, an open transaction would get the outcome of its producer's next transaction.
    ///
    /// `aborted` lists the transactions that are open at the start of the gap and abort later. All other open
    /// transactions commit, but it is unknown at which offsets.
    fn markers_for_gap(
        &self,
        gap: Range<Offset>,
        reader: &mut ManifestReader,
        aborted: &[AbortedRange],
    ) -> Result<Vec<u8>> {
        if gap.is_empty() {
            return Ok(Vec::new());
        }
        let mut aborts = Vec::new();
        let mut commits = Vec::new();
        let producers = self.partition.inner.producers.lock();
        for (producer_id, producer) in producers.iter().filter(|(_, producer)| producer.txn_first_offset.is_some()) {
            let marker = |result| end_marker(producer_id, producer, result, self.partition.inner.clock.wall());
            match aborted.iter().find(|transaction| transaction.producer_id == producer_id) {
                // This abort marker follows the gap.
                Some(transaction) if transaction.last_offset >= gap.end => {}
                Some(_) => aborts.push(marker(TransactionResult::Aborted)),
                None => commits.push(marker(TransactionResult::Committed)),
            }
        }
        drop(producers);
        // Each marker takes one offset of the gap.
        let do_all_fit = gap.start.plus((aborts.len() + commits.len()) as u64) <= gap.end;
        if !do_all_fit {
            commits = self.needed_commits(commits, &gap, reader)?;
        }
        let mut batches = Vec::new();
        // The aborts were all in the gap, so they fit.
        for (marker, offset) in aborts.iter().chain(&commits).zip((gap.start.0..gap.end.0).map(Offset)) {
            let epoch = reader.manifest.epochs.iter().rfind(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch);
            let mut batch = marker_batch(marker);
            set_base_offset(&mut batch, offset);
            set_leader_epoch(&mut batch, epoch.unwrap_or_default());
            batches.extend_from_slice(&batch);
        }
        Ok(batches)
    }

    /// Selects the commit markers that cannot be left out, for a gap that has no room for all of them.
    ///
    /// A marker is needed if its producer continues with an aborted transaction after `gap`, because that abort would
    /// otherwise cover the committed records too. The original of such a marker was in the gap, so there is room for
    /// it. The other transactions are committed by a later marker. The result is in the order of the aborted
    /// transactions.
    ///
    /// Suppose that the gap is `100..101`, and that the producers A and B each have an open transaction that commits.
    /// The next batch of A starts an aborted transaction, so the commit of A was at offset 100. B needs no marker here.
    fn needed_commits(
        &self,
        mut commits: Vec<EndTxnMarker>,
        gap: &Range<Offset>,
        reader: &mut ManifestReader,
    ) -> Result<Vec<EndTxnMarker>> {
        let mut needed = Vec::new();
        let mut offset = gap.end;
        while offset < reader.manifest.end && !commits.is_empty() {
            let (chunk, index) = match self.download_at(reader, offset)? {
                Download::Chunk(chunk, index) => (chunk, index),
                Download::Unreadable { end, .. } => {
                    offset = end;
                    continue;
                }
            };
            for (header, _) in chunk.batches_from(offset) {
                // The aborted transaction may have begun inside the gap, after its producer's commit. No batch that is
                // read here starts such a transaction, so look at those of all producers.
                let since_gap = gap.start..header.next_offset();
                for aborted in index.aborted.iter().filter(|aborted| since_gap.contains(&aborted.first_offset)) {
                    needed.extend(commits.extract_if(.., |commit| commit.producer_id == aborted.producer_id));
                }
                // If this batch's producer is still in `commits`, it continues without an abort, and needs no marker.
                commits.retain(|commit| Some(commit.producer_id) != header.producer_id());
            }
            offset = chunk.offsets.end;
        }
        Ok(needed)
    }

    /// Makes the partition of a read replica an empty log at the end of `manifest`. It has no producer state, so no
    /// transaction is open in it. Writes to the disk only if an offset or an epoch has changed.
    pub(crate) fn follow_manifest(&self, prefix: PartitionPrefix, manifest: &Arc<Manifest>) -> Result<()> {
        let (view, offsets) = self.partition.inner.published.load();
        let last_epoch = manifest.epochs.last().map(|(epoch, _)| *epoch);
        let has_same_epoch = manifest.objects.is_empty() || view.epoch_before(manifest.end) == last_epoch;
        let has_all_records =
            has_same_epoch && offsets.log_end == manifest.end && view.log_start() <= manifest.log_start;
        drop(view);
        if !has_all_records {
            return self.restart_without_producers(prefix, Arc::clone(manifest));
        }
        self.partition.retention().adopt_log_start(prefix.tier, manifest.log_start)?;
        self.partition.tiered_log().set_manifest(prefix.tier, Arc::clone(manifest), None);
        Ok(())
    }

    fn restart_without_producers(&self, prefix: PartitionPrefix, manifest: Arc<Manifest>) -> Result<()> {
        self.restart_from_tier(&RestartPoint { prefix, manifest, producers: None, aborted: Vec::new() })
    }

    /// Durably replaces the log with an empty one at the tiered offset, which has the manifest's log start offset and
    /// leader epochs, and the stored producer state. A replica must be a follower. A crash leaves either that log, or
    /// one that is a valid prefix of the old log.
    pub(crate) fn restart_from_tier(&self, point: &RestartPoint) -> Result<()> {
        let inner = &*self.partition.inner;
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
        self.partition.tiered_log().set_manifest(point.prefix.tier, Arc::clone(&point.manifest), None);
        inner.published.notify();
        Ok(())
    }

    /// Appends a marker with the recorded outcome for each transaction that starts below the end of `point` and is
    /// still open, and syncs. A replica must be a follower, and starts `epoch` first. Repeating the call is harmless.
    pub(crate) fn end_uploaded_transactions(&self, point: &RestartPoint, epoch: LeaderEpoch) -> Result<()> {
        let inner = &*self.partition.inner;
        if inner.dir.tier.id() != Some(point.prefix.tier) {
            return Ok(());
        }
        let mut writer = inner.lock_writer()?;
        writer.check_follower()?;
        // Until a repair ends, the producer state may show transactions as open that are not.
        if self.partition.is_replicated() {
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
                let outcome =
                    self.partition.append_locked(&mut writer, ProducerCheck::Skip, expected, &header, &mut bytes)?;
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
            // There is no last object that records the outcomes, for example because retention has deleted all objects.
            return markers;
        }
        let end = point.manifest.end;
        let timestamp = self.partition.inner.clock.wall();
        for (producer_id, producer) in self.partition.inner.producers.lock().iter() {
            let Some(first_offset) = producer.txn_first_offset else { continue };
            if first_offset >= end {
                continue;
            }
            let is_aborted =
                point.aborted.iter().any(|aborted| aborted.producer_id == producer_id && aborted.last_offset >= end);
            let result = if is_aborted { TransactionResult::Aborted } else { TransactionResult::Committed };
            markers.push(end_marker(producer_id, producer, result, timestamp));
        }
        markers
    }

    /// Forgets what was known about the bucket, after `Log::attach_store` has replaced the manifest with `manifest`.
    /// The leader has yet to *claim* the new manifest, that is, to check it against the log and become its only writer.
    /// Writes to the disk.
    pub(crate) fn adopt_rebuilt_manifest(&self, tier: TierId, manifest: &Manifest) -> Result<()> {
        self.partition.tiered_log().update_tier(tier, |state| {
            state.tiered_offset = state.tiered_offset.min(manifest.end);
            // The inherited end bounds what earlier leaders can have uploaded. Raise it to cover this manifest, so that
            // the next claim does not take the manifest for the work of another copy of the log.
            state.inherited_end = state.inherited_end.max(manifest.end.min(self.partition.log_end_offset()));
            // No segment may leave the disk until the leader has found its records in the bucket again.
            state.confirmed_end = Offset::ZERO;
            state.manifest = None;
            state.faults = Faults::default();
        });
        self.partition.retention().adopt_log_start(tier, manifest.log_start)?;
        let _removal = self.partition.inner.lock_removals()?;
        self.partition.tier().save_tiered_offset()
    }
}

/// Returns a marker that ends the open transaction of a producer.
fn end_marker(id: ProducerId, state: &ProducerStateEntry, result: TransactionResult, now: Timestamp) -> EndTxnMarker {
    let coordinator_epoch = state.coordinator_epoch.unwrap_or(0);
    EndTxnMarker { result, producer_id: id, producer_epoch: state.epoch, coordinator_epoch, timestamp: now }
}
