//! Fills a partition of a restored log or of a read replica from a manifest.

use std::ops::Range;
use std::sync::Arc;

use crate::error::Result;
use crate::partition::Partition;
use crate::partition::producers::snapshot_codec;
use crate::record::control::{EndTxnMarker, TransactionResult, marker_batch};
use crate::record::header::{set_base_offset, set_leader_epoch};
use crate::tiering::UnreadableObject;
use crate::tiering::bucket::{Bucket, RestartPoint};
use crate::tiering::format::{AbortedTransaction, Manifest, ObjectIndex, PartitionPrefix, ProducerSnapshot};
use crate::tiering::manifest_reader::{ManifestReader, VerifiedChunk};
use crate::types::{LeaderEpoch, Offset};

/// What the bucket has at an offset.
enum Download {
    Chunk(Arc<VerifiedChunk>, Arc<ObjectIndex>),
    Unreadable { object: UnreadableObject, end: Offset },
}

impl Partition {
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
            let _unsynced = self.append_from_leader(&batches, any_epoch)?;
            offset = chunk.offsets.end;
            copied_end = offset;
            aborted.clone_from(&index.aborted);
            aborted.retain(|transaction| transaction.first_offset < offset && offset <= transaction.last_offset);
        }
        self.inner.lock_writer()?.tier().complete_download(&manifest)?;
        self.set_manifest(prefix.tier, Arc::clone(&manifest), None);

        // A marker that was lost with the last objects will follow them instead.
        for transaction in &mut aborted {
            transaction.last_offset = transaction.last_offset.max(manifest.end);
        }
        let producers = ProducerSnapshot(snapshot_codec::encode(&self.inner.producers.lock()));
        Ok(RestartPoint { prefix, manifest, producers: Some(producers), aborted })
    }

    fn download_at(&self, reader: &mut ManifestReader, offset: Offset) -> Result<Download> {
        let prefix = reader.prefix;
        let unreadable = |error, key, end| {
            let object = UnreadableObject::from_error(error, self.name(), key, Some(offset..end))?;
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

    /// Returns batches in place of the markers that may have been in `gap`. Without its marker, an open transaction
    /// would get the outcome of its producer's next one.
    fn markers_for_gap(
        &self,
        gap: Range<Offset>,
        reader: &mut ManifestReader,
        aborted: &[AbortedTransaction],
    ) -> Result<Vec<u8>> {
        if gap.is_empty() {
            return Ok(Vec::new());
        }
        let mut aborts = Vec::new();
        let mut commits = Vec::new();
        let producers = self.inner.producers.lock();
        for (producer_id, producer) in producers.iter().filter(|(_, producer)| producer.txn_first_offset.is_some()) {
            let marker = |result| EndTxnMarker {
                result,
                producer_id,
                producer_epoch: producer.epoch,
                coordinator_epoch: producer.coordinator_epoch.unwrap_or(0),
                timestamp: self.inner.clock.wall(),
            };
            match aborted.iter().find(|transaction| transaction.producer_id == producer_id) {
                Some(transaction) if transaction.last_offset >= gap.end => {}
                Some(_) => aborts.push(marker(TransactionResult::Aborted)),
                None => commits.push(marker(TransactionResult::Committed)),
            }
        }
        drop(producers);
        if gap.start.plus((aborts.len() + commits.len()) as u64) > gap.end {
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

    /// Returns those of `commits` whose producer continues with an aborted transaction after `gap`, earliest first.
    /// Their originals were lost, so there is room for them. The other transactions are committed without them.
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
                let passed = gap.start..header.next_offset();
                for aborted in index.aborted.iter().filter(|aborted| passed.contains(&aborted.first_offset)) {
                    needed.extend(commits.extract_if(.., |commit| commit.producer_id == aborted.producer_id));
                }
                commits.retain(|commit| Some(commit.producer_id) != header.producer_id());
            }
            offset = chunk.offsets.end;
        }
        Ok(needed)
    }

    /// Makes the partition of a read replica an empty log at the end of `manifest`. It has no producer state, so no
    /// transaction is open in it. Writes to the disk only if an offset or an epoch has changed.
    pub(crate) fn follow_manifest(&self, prefix: PartitionPrefix, manifest: &Arc<Manifest>) -> Result<()> {
        let (view, offsets) = self.inner.published.load();
        let last_epoch = manifest.epochs.last().map(|(epoch, _)| *epoch);
        let has_same_epoch = manifest.objects.is_empty() || view.epoch_before(manifest.end) == last_epoch;
        let has_all_records =
            has_same_epoch && offsets.log_end == manifest.end && view.log_start() <= manifest.log_start;
        drop(view);
        if !has_all_records {
            return self.restart_without_producers(prefix, Arc::clone(manifest));
        }
        self.adopt_log_start(prefix.tier, manifest.log_start)?;
        self.set_manifest(prefix.tier, Arc::clone(manifest), None);
        Ok(())
    }

    fn restart_without_producers(&self, prefix: PartitionPrefix, manifest: Arc<Manifest>) -> Result<()> {
        self.restart_from_tier(&RestartPoint { prefix, manifest, producers: None, aborted: Vec::new() })
    }
}
