//! Exports an open partition to a self-contained directory.
//!
//! Sealed segments are hard-linked. The active segment is copied without its preallocation. The result is a cleanly
//! closed partition that Kafka's tools can read.
//!
//! An export takes these steps, each durable before the next. If it is interrupted, the file created in step 1 prevents
//! the directory from being opened.
//!
//! 1. Create a marker file that identifies the export as unfinished.
//! 2. Sync the source and capture its state.
//! 3. Link and copy the segments.
//! 4. Write the metadata files, then the clean-shutdown file.
//! 5. Remove the marker file.
//!
//! A concurrent truncation can replace segment files or change the active segment. Each link is therefore created under
//! the writer lock, after checking that no truncation has happened, and the check is repeated after copying. A later
//! truncation makes a private copy of a linked file before modifying it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Partition;
use super::corruption::findings::FINDINGS_FILE;
use super::metadata::inventory::inventory_for_copy;
use super::metadata::offset_checkpoints::CheckpointKind;
use super::metadata::partition_dir::{PartitionDir, PartitionFlags};
use super::metadata::store::LogMetadata;
use super::metadata::user_metadata;
use super::producers::txn_index_checksums::TxnIndexChecksums;
use super::producers::{snapshot_codec, snapshot_files};
use super::published::LogSegments;
use super::retention::pins::RetentionPin;
use super::write::writer::Writer;
use crate::config::CorruptionPolicy;
use crate::error::{Error, LogDirProblem, Result};
use crate::segment::{SegmentFileName, SegmentReader};
use crate::storage::directory::restrict_access;
use crate::types::{LeaderEpoch, Offset};
use crate::util::sync::{self, Mutex};

impl Partition {
    /// Exports the current contents of the partition and returns the export's log end offset.
    ///
    /// Requires the `tools` feature.
    ///
    /// `directory` is created if missing. It must be on the same file system, because sealed segments are hard-linked.
    ///
    /// Do not give the copy to a Kafka broker, which would reuse its producer ids. Use
    /// `tools::KafkaExport` for that.
    ///
    /// A failed export is not cleaned up. Opening it returns [`Error::InvalidLogDir`], and the caller should delete
    /// it.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] if the path does not end in a name, or [`Error::InvalidLogDir`] if it holds a log.
    /// - [`Error::Locked`] if the directory is in use, or [`Error::InvalidLogDir`] if it is not empty.
    /// - [`Error::LogChanged`] if the log is truncated or reopened during the export.
    /// - [`Error::InvalidConfig`] if records are only in the object store. A backup of the log downloads them.
    /// - [`Error::Io`] if a file cannot be linked or written.
    /// - Any error from [`Partition::sync`] or [`Partition::user_metadata`].
    pub fn export(&self, directory: impl AsRef<Path>) -> Result<Offset> {
        let inner = &*self.inner;
        inner.ensure_writable()?;
        self.check_all_local(&inner.published.view())?;
        let target = PartitionDir::open_unmanaged(
            Arc::clone(&inner.dir.storage),
            directory.as_ref(),
            CorruptionPolicy::default(),
        )?;
        if target.list()?.iter().any(|entry| entry.name != ".lock") {
            return Err(Error::InvalidLogDir {
                path: target.path.clone(),
                reason: LogDirProblem::ExportTargetNotEmpty,
            });
        }
        restrict_access(&*target.storage, &target.path, &inner.dir.path)?;
        target.begin_export()?;
        // Copy the user metadata before the log. The metadata may refer to offsets, and this order ensures that the
        // export contains the records at those offsets.
        let value = self.user_metadata()?;
        if let Some(value) = &value {
            user_metadata::write(&target, value)?;
        }
        // Flush before capturing the state, because a flush advances the high watermark, which the export records.
        inner.flusher.flush()?;
        let (mut source, _pin) = self.capture_export_source();
        self.check_all_local(&source.view)?;
        // Flush again to cover the records appended since the first flush. Everything below the export's recovery point
        // must be synced.
        inner.flusher.flush()?;
        source.flags.has_user_metadata = value.is_some();
        source.export_segments(&target, &inner.writer)?;
        source.check_unchanged(&inner.writer.lock())?;
        source.export_metadata(&inner.dir, &target)?;
        target.end_export()?;
        target.unlock();
        Ok(source.end)
    }

    fn check_all_local(&self, view: &LogSegments) -> Result<()> {
        if view.log_start() == view.local_log_start {
            return Ok(());
        }
        let reason = format!(
            "offsets {}..{} of {} are only in the object store; back up the log instead of exporting the partition",
            view.log_start(),
            view.local_log_start,
            self.name()
        );
        Err(Error::InvalidConfig { setting: "remote.storage.enable", reason })
    }

    /// Captures the state to export, with a pin that protects its segments from deletion.
    fn capture_export_source(&self) -> (ExportSource, RetentionPin) {
        let _removal = self.inner.removal_lock.lock();
        let writer = self.inner.writer.lock();
        let LogMetadata { epochs, epoch, flags, .. } = writer.metadata();
        let view = self.inner.published.view();
        let pin = self.inner.retention.pin_log_start();
        let source = ExportSource {
            end: self.inner.published.log_end(),
            high_watermark: self.inner.published.high_watermark(),
            active_bytes: writer.active_size(),
            epochs: epochs.entries().to_vec(),
            producer_snapshot: flags.has_producers.then(|| snapshot_codec::encode(&self.inner.producers.lock())),
            flags: PartitionFlags { highest_epoch: Some(*epoch).max(flags.highest_epoch), ..*flags },
            rewind_count: writer.rewind_count(),
            view,
        };
        (source, pin)
    }
}

/// A snapshot of the partition. Only a truncation can change the bytes it refers to.
struct ExportSource {
    /// The list of segments and the log start offset.
    view: sync::Arc<LogSegments>,
    end: Offset,
    high_watermark: Offset,
    active_bytes: u64,
    epochs: Vec<(LeaderEpoch, Offset)>,
    /// Encoded producer state at `end`, if the partition has ever had a producer.
    producer_snapshot: Option<Vec<u8>>,
    flags: PartitionFlags,
    /// The number of truncations and reopens when the snapshot was taken.
    rewind_count: u64,
}

impl ExportSource {
    fn check_unchanged(&self, writer: &Writer) -> Result<()> {
        if writer.rewind_count() != self.rewind_count {
            return Err(Error::LogChanged { offset: self.end });
        }
        Ok(())
    }

    fn export_segments(&self, target: &PartitionDir, writer: &Mutex<Writer>) -> Result<()> {
        let storage = &target.storage;
        let Some(active) = self.view.segments.last() else { return Ok(()) };
        let sealed_count = self.view.segments.len() - 1;
        for segment in self.view.segments.range(0..sealed_count) {
            let link_path = segment_file_path(target, segment, ".log");
            let writer = writer.lock();
            self.check_unchanged(&writer)?;
            storage.link(&segment.path(), &link_path).map_err(|error| Error::io("link", segment.path(), error))?;
        }
        active.copy_range(0..self.active_bytes, &segment_file_path(target, active, ".log"), storage)?;
        for segment in self.view.segments.iter() {
            segment.copy_txn_index(self.end, &segment_file_path(target, segment, ".txnindex"), storage)?;
        }
        Ok(())
    }

    /// Writes the metadata files. Offset and time indexes are omitted because they are rebuilt on demand.
    fn export_metadata(&self, dir: &PartitionDir, target: &PartitionDir) -> Result<()> {
        if let Some(bytes) = &self.producer_snapshot {
            target.write_file(&snapshot_files::file_name(self.end), bytes)?;
        }
        // The inventory, which lists the segments, and the checksums of the transaction indexes let recovery detect
        // that the copy has lost one of those files.
        let (name, inventory) = inventory_for_copy(self.view.segments.sizes(), self.view.local_log_start, self.end);
        target.write_file(name, &inventory)?;
        if self.flags.has_transactions {
            TxnIndexChecksums::default().record_missing(target, &self.view.segments, self.end);
        }
        target.write_flags(self.flags)?;
        // The copy inherits the source's record of unresolved corruption, called the findings.
        if let Some(bytes) = dir.corruption.findings().encode() {
            target.write_file(FINDINGS_FILE, &bytes)?;
            target.require_findings_file()?;
        }
        target.write_epochs(&self.epochs)?;
        target.write_checkpoint(CheckpointKind::LogStart, self.view.local_log_start)?;
        target.write_checkpoint(CheckpointKind::HighWatermark, self.high_watermark)?;
        target.write_checkpoint(CheckpointKind::RecoveryPoint, self.end)?;
        if let Some(id) = dir.read_topic_id_if_valid()? {
            target.write_topic_id(id)?;
        }
        target.sync_directory()?;
        target.write_clean_shutdown_file()
    }
}

/// Returns the path that one of the files of `segment` has in `dir`.
fn segment_file_path(dir: &PartitionDir, segment: &SegmentReader, suffix: &str) -> PathBuf {
    SegmentFileName::new(segment.base_offset(), suffix).path_in(&dir.path)
}
