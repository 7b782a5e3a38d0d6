//! Fills a partition of a restored log or of a read replica from a manifest.

use std::sync::Arc;

use crate::error::Result;
use crate::partition::Partition;
use crate::tiering::bucket::{Bucket, RestartPoint};
use crate::tiering::format::{Manifest, PartitionPrefix};
use crate::tiering::manifest_reader::ManifestReader;
use crate::types::LeaderEpoch;

impl Partition {
    /// Replaces the log with the batches that `point` lists, one chunk at a time. After an error or a crash, the log
    /// must not be used.
    pub(crate) fn download_from_tier(&self, bucket: &Bucket, point: &RestartPoint) -> Result<()> {
        let manifest = &point.manifest;
        let mut offset = manifest.log_start;
        let empty = Manifest { log_start: offset, end: offset, ..Manifest::default() };
        self.restart_without_producers(point.prefix, Arc::new(empty))?;

        let mut reader = ManifestReader::new(bucket.clone(), point.prefix, Arc::clone(manifest));
        let mut batches = Vec::new();
        while offset < manifest.end {
            let chunk = reader.chunk_at(offset)?;
            batches.clear();
            for (_, batch) in chunk.batches_from(offset) {
                batches.extend_from_slice(batch);
            }
            let _unsynced = self.append_from_leader(&batches, LeaderEpoch(i32::MAX))?;
            offset = chunk.offsets.end;
        }
        self.inner.lock_writer()?.complete_download(manifest)?;
        self.set_manifest(point.prefix.tier, Arc::clone(manifest), None);
        Ok(())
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
