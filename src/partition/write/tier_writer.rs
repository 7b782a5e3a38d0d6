//! Changes a partition's log to match its *manifest*, the object in the bucket that lists the uploaded records and
//! their leader epochs.
//!
//! The *tier file* is a local file of the partition. It stores the log start offset, which can be below the first local
//! record, the tiered offset, and how far the log is synced.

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
        let tiered_offset = manifest.end;
        if tiered_offset < self.writer.published.view().local_log_start {
            // The new producer snapshot will be below the old log's start. Empty that log and move it to offset 0
            // first. Otherwise, after a crash, recovery would apply the new snapshot to the old log.
            Truncation::new(self.writer).restart(Offset::ZERO, ProducerState::default())?;
        }
        let local_start = self.writer.published.view().local_log_start;
        let mut truncation = Truncation::new(self.writer);
        truncation.delete_all_segments(tiered_offset)?;
        let writer = &mut *truncation.writer;
        // A crash from here on leaves an empty log at the old local start, so keep the snapshot at that offset.
        if writer.producers.has_snapshot(local_start) {
            writer.producers.remove_snapshots_above(local_start)?;
        } else {
            writer.producers.clear()?;
        }
        truncation.install_producers(tiered_offset, producers)?;
        let writer = &mut *truncation.writer;
        writer.metadata.set_truncated_epochs(epochs_of(manifest))?;
        writer.dir.tier.with_state(|state| state.tiered_offset = tiered_offset);
        writer.dir.tier.save(manifest.log_start)?;
        // On a full disk, `save` succeeds without creating the tier file. Only that file records that the log starts
        // below its first local offset, so the restart cannot do without it.
        let has_tier_file = writer.dir.tier.requires_file();
        if !has_tier_file {
            return Err(Error::io("create a file in", &writer.dir.path, std::io::ErrorKind::StorageFull.into()));
        }
        truncation.start_empty_log(tiered_offset)?;
        truncation.writer.producers.prune_snapshots();
        trace::info!(truncation.writer.dir, "restarted at the tiered offset {tiered_offset}");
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

    /// Reloads the log, so that recovery reports the offsets from its end to the end of `manifest` as lost. Called when
    /// the disk lacks records that were uploaded, for example if the log ends at 80 and the manifest at 100.
    ///
    /// The log must end no later than `manifest`. The caller must poison the partition if this fails.
    pub(crate) fn report_lost_end(&mut self, manifest: &Manifest) -> Result<RecoveryReport> {
        self.writer.sync_for_reload()?;
        self.adopt_epochs(manifest, manifest.end)?;
        // Recovery reports the offsets between the log's end and the recovery point as lost. If the log already ends
        // where the manifest does, one more offset stands for an unknown number of records that were never uploaded.
        let end = manifest.end.max(self.writer.published.log_end().plus(1));
        self.writer.dir.checkpoints.write(CheckpointKind::RecoveryPoint, end)?;
        // State that was built by reading this log, such as a coordinator's, lacks the lost records. Mark it outdated.
        self.writer.dir.corruption.advance_version();
        self.writer.reload()
    }

    /// Takes the leader epochs that start below the offset `end` from `manifest`. Of the local epochs, keeps those that
    /// are newer than all of these, and makes them start no earlier than `end`.
    ///
    /// Suppose that `end` is 100, and that the manifest has epoch 3 from offset 0. The local log has epoch 2 from 0 and
    /// epoch 5 from 80. The result is epoch 3 from 0 and epoch 5 from 100.
    ///
    /// If the epochs change, this notes that the producer state and the transaction indexes must be rebuilt by
    /// replaying the log, starting no later than `end`.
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
