//! Changes a partition's log to match its *manifest*, the object in the bucket that lists the uploaded records and
//! their leader epochs.

use super::roll::Roll;
use super::truncate::Truncation;
use super::writer::Writer;
use crate::error::{Error, Result};
use crate::partition::ProducerState;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::recovery::report::RecoveryReport;
use crate::tiering::format::Manifest;
use crate::types::Offset;
use crate::util::trace;

/// The steps of uploads, downloads and restores that need the writer lock.
pub(crate) struct TierWriter<'a> {
    writer: &'a mut Writer,
}

impl Writer {
    pub(crate) const fn tier(&mut self) -> TierWriter<'_> {
        TierWriter { writer: self }
    }
}

impl TierWriter<'_> {
    /// Durably replaces the log with an empty one at the end of `manifest`, where it has the state `producers`. The
    /// caller must poison the partition if this fails.
    pub(crate) fn restart(&mut self, manifest: &Manifest, producers: ProducerState) -> Result<()> {
        let start = manifest.end;
        if start < self.writer.published.view().local_log_start {
            // The new producer snapshot will be below the old log's start. Empty that log and move it to offset 0
            // first. Otherwise, after a crash, recovery would apply the new snapshot to the old log.
            Truncation::new(self.writer).restart(Offset::ZERO, ProducerState::default())?;
        }
        let local_start = self.writer.published.view().local_log_start;
        let mut truncation = Truncation::new(self.writer);
        truncation.delete_all_segments(start)?;
        let writer = &mut *truncation.writer;
        // A crash from here on leaves an empty log at the old local start, so keep the snapshot at that offset.
        if writer.producers.has_snapshot(local_start) {
            writer.producers.remove_snapshots_above(local_start)?;
        } else {
            writer.producers.clear()?;
        }
        truncation.install_producers(start, producers)?;
        let writer = &mut *truncation.writer;
        writer.metadata.set_truncated_epochs(epochs_of(manifest))?;
        writer.dir.tier.with_state(|state| state.tiered_offset = start);
        writer.dir.tier.save(manifest.log_start)?;
        // On a full disk, `save` succeeds without creating the tier file. Only that file records that the log starts
        // below its first local offset, so the restart cannot do without it.
        if !writer.dir.tier.requires_file() {
            return Err(Error::io("create a file in", &writer.dir.path, std::io::ErrorKind::StorageFull.into()));
        }
        truncation.start_empty_log(start)?;
        truncation.writer.producers.prune_snapshots();
        trace::info!(truncation.writer.dir, "restarted at the tiered offset {start}");
        Ok(())
    }

    /// Gives a downloaded log the end offset and the leader epochs of `manifest`. The batches alone do not show them,
    /// because compaction may have removed the last ones, or those that started an epoch.
    pub(crate) fn complete_download(&mut self, manifest: &Manifest) -> Result<()> {
        if self.writer.published.log_end() < manifest.end {
            self.writer.record_gaps()?;
            self.writer.sync_all()?;
            Roll::new(self.writer, manifest.end).finish()?;
            self.writer.published.advance_log_end(manifest.end);
        }
        self.writer.metadata.set_truncated_epochs(epochs_of(manifest))?;
        self.writer.published.update_view(|view| view.epochs = self.writer.metadata().epochs.entries().to_vec());
        Ok(())
    }

    /// Reloads a log that ends no later than `manifest`, so that recovery reports the remaining offsets as lost. The
    /// caller must poison the partition if this fails.
    pub(crate) fn extend_to(&mut self, manifest: &Manifest) -> Result<RecoveryReport> {
        self.writer.sync_for_reload()?;
        self.adopt_epochs(manifest, manifest.end)?;
        // Recovery reports the offsets between the log's end and the recovery point as lost. If the log already ends
        // where the manifest does, one more offset stands for an unknown number of records that were never uploaded.
        let end = manifest.end.max(self.writer.published.log_end().plus(1));
        self.writer.dir.checkpoints.write(CheckpointKind::RecoveryPoint, end)?;
        self.writer.dir.corruption.advance_version();
        self.writer.reload()
    }

    /// Takes the leader epochs below `end` from `manifest`, and keeps the later ones. A change requires a replay.
    pub(crate) fn adopt_epochs(&mut self, manifest: &Manifest, end: Offset) -> Result<()> {
        let mut epochs = LeaderEpochCache::new();
        for &(epoch, start) in manifest.epochs.iter().filter(|(_, start)| *start < end) {
            epochs.assign(epoch, start);
        }
        let Some(last_uploaded) = epochs.latest() else { return Ok(()) };
        for &(epoch, start) in
            self.writer.metadata().epochs.entries().iter().filter(|(epoch, _)| *epoch > last_uploaded)
        {
            epochs.assign(epoch, start.max(end));
        }
        epochs.truncate_from_start(self.writer.published.view().log_start());
        if epochs.entries() == self.writer.metadata().epochs.entries() {
            return Ok(());
        }
        self.writer.metadata.set_truncated_epochs(epochs)?;
        self.writer.dir.corruption.with_state(|state| state.findings.require_replay(end));
        Ok(())
    }

    /// Durably records that the log has transactional batches.
    pub(crate) fn record_transactions(&mut self) -> Result<()> {
        let flags = PartitionFlags { has_producers: true, has_transactions: true, ..self.writer.metadata.flags() };
        self.writer.metadata.update_flags(flags)
    }

    /// Durably stores the producer state, which may include batches that a replay of the log would not find.
    pub(crate) fn save_producers(&mut self) -> Result<()> {
        let flags = PartitionFlags { has_producers: true, ..self.writer.metadata.flags() };
        self.writer.metadata.update_flags(flags)?;
        self.writer.producers.replace_last_snapshot()
    }

    /// Makes the next version of the tier file show how far the records below `uploaded_end` are synced.
    pub(crate) fn record_sync(&self, uploaded_end: Offset) {
        self.writer.dir.tier.record_sync(self.writer.flush.synced_offset(), uploaded_end);
    }
}

fn epochs_of(manifest: &Manifest) -> LeaderEpochCache {
    let mut epochs = LeaderEpochCache::new();
    for &(epoch, start) in &manifest.epochs {
        epochs.assign(epoch, start);
    }
    epochs.truncate_from_start(manifest.log_start);
    epochs
}
