//! Manages the producer snapshot files in a partition directory.
//!
//! - A snapshot is **written** when a segment rolls and when the partition closes. If the log already has records when
//!   the first batch with a producer id arrives, an empty snapshot is written so that those records are never replayed.
//!   Recovery and retention write missing snapshots at segment boundaries. If a snapshot cannot be written or synced,
//!   the partition's periodic maintenance writes one at the log end offset instead.
//! - A snapshot is also written with each [`IndexCheckpoint`], which is a checksum of a segment's indexes up to an
//!   offset. Recovery needs both to skip the batches below that offset, so the checkpoints are tracked and deleted
//!   here too.
//! - To rebuild the producer state at an offset, the newest valid snapshot at or below that offset is **read**, and the
//!   log is replayed from there.
//! - A snapshot that lists a transaction as open is **rewritten** before compaction removes that transaction's marker.
//!   Otherwise replay would never end the transaction.
//! - A snapshot is **deleted** when the log is truncated below it or its segment is deleted. One that is not at a
//!   segment boundary or at a checkpoint is deleted once a newer one is synced.
//!
//! A missing or corrupt snapshot only causes a longer replay. Snapshots are therefore synced lazily: with sealed
//! segments, on close, and before the segments they summarize are deleted.
//!
//! A snapshot is only valid while the log below it is unchanged. After an unclean shutdown, recovery applies the
//! batches from an offset at or before the recovery point. It trusts only the snapshots at or below that offset,
//! because the log is synced up to there. It deletes the rest, and the deletion is durable before new appends count as
//! synced.

use std::io;
use std::path::PathBuf;

use super::snapshot_codec;
use super::state::ProducerState;
use crate::error::{Error, Result, is_out_of_descriptors};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::segment_list::SegmentList;
use crate::segment::{IndexCheckpoint, SegmentFileName};
use crate::storage::{DirEntry, checkpoint};
use crate::types::{Offset, ProducerId};
use crate::util::collections::SortedSet;
use crate::util::trace;

/// The maximum size of a snapshot file that can be read. It is enough for about 46 million producers.
pub(crate) const MAX_SNAPSHOT_BYTES: u64 = i32::MAX.unsigned_abs() as u64;
/// The previous index checkpoint is needed until the stored recovery point and high watermark have passed the newest.
const KEPT_CHECKPOINTS: usize = 2;

/// The offsets of the snapshot files on disk, and the index checkpoints.
#[derive(Debug, Default)]
pub(crate) struct SnapshotFiles {
    offsets: SortedSet<Offset>,
    /// The subset of `offsets` that may not be synced.
    unsynced: SortedSet<Offset>,
    /// The subset of `offsets` that `prune` must examine. The others are known to be at the base offset of a sealed
    /// segment, and so are kept.
    unchecked: SortedSet<Offset>,
    checkpoints: SortedSet<IndexCheckpoint>,
}

/// A transaction marker that is removed, usually by compaction. Its transaction has no records left.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemovedMarker {
    pub(crate) producer: ProducerId,
    /// Offset of the producer's previous retained marker.
    pub(crate) previous_marker: Option<Offset>,
    pub(crate) offset: Offset,
}

impl RemovedMarker {
    /// Returns whether this marker ends the transaction, if any, that its producer had open at `offset`. That is so if
    /// no retained marker of the producer lies between `offset` and this one.
    ///
    /// Suppose that the retained marker is at offset 40, and this one at 90. This marker ends a transaction that a
    /// snapshot at 41 to 90 lists as open. If a snapshot at 40 or below lists one, the replay reaches the marker at 40,
    /// and ends the transaction there.
    fn ends_txn_open_at(&self, offset: Offset) -> bool {
        match self.previous_marker {
            Some(previous) => previous < offset && offset <= self.offset,
            None => offset <= self.offset,
        }
    }
}

impl SnapshotFiles {
    /// Collects the snapshots and the index checkpoints in a directory listing.
    pub(crate) fn from_entries(entries: &[DirEntry]) -> Self {
        let mut offsets = SortedSet::new();
        let mut checkpoints = SortedSet::new();
        for entry in entries.iter().filter(|entry| !entry.is_directory) {
            offsets.extend(SegmentFileName::parse_offset(&entry.name, ".snapshot"));
            checkpoints.extend(IndexCheckpoint::parse(&entry.name));
        }
        Self { unchecked: offsets.clone(), offsets, unsynced: SortedSet::new(), checkpoints }
    }

    pub(crate) const fn checkpoints(&self) -> &SortedSet<IndexCheckpoint> {
        &self.checkpoints
    }

    /// Tracks a checkpoint whose file the caller has created.
    pub(crate) fn add_checkpoint(&mut self, checkpoint: IndexCheckpoint) {
        self.checkpoints.insert(checkpoint);
    }

    /// Tracks a snapshot that the caller has written and synced.
    pub(crate) fn add_synced(&mut self, offset: Offset) {
        self.offsets.insert(offset);
        self.unsynced.remove(&offset);
        self.unchecked.insert(offset);
    }

    pub(crate) fn newest(&self) -> Option<Offset> {
        self.offsets.last().copied()
    }

    pub(crate) fn contains(&self, offset: Offset) -> bool {
        self.offsets.contains(&offset)
    }

    pub(crate) fn unsynced(&self) -> Vec<Offset> {
        self.unsynced.iter().copied().collect()
    }

    pub(crate) fn mark_synced(&mut self, offsets: &[Offset]) {
        for offset in offsets {
            self.unsynced.remove(offset);
        }
    }

    /// Returns the newest valid snapshot at or below `end`, with its offset. Deletes any corrupt ones it encounters.
    pub(crate) fn read_newest(&mut self, dir: &PartitionDir, end: Offset) -> Result<Option<(Offset, ProducerState)>> {
        // `read` forgets a missing or corrupt snapshot, so each iteration tries an older one.
        while let Some(offset) = self.offsets.floor(&end).copied() {
            if let Some(producers) = self.read(dir, offset)? {
                return Ok(Some((offset, producers)));
            }
        }
        Ok(None)
    }

    /// Like [`Self::read_newest`], for the replay of a log whose first segment starts at `first_base`.
    ///
    /// Suppose that the snapshot is at offset 100, and that the first segment starts at 150. A transaction that the
    /// snapshot lists as open may have had its marker in between, and would then stay open for ever. The open
    /// transactions of such a snapshot are therefore left out. The replay opens a transaction again if the log has its
    /// records.
    pub(crate) fn read_for_replay(
        &mut self,
        dir: &PartitionDir,
        first_base: Offset,
        end: Offset,
    ) -> Result<Option<(Offset, ProducerState)>> {
        let Some((offset, mut producers)) = self.read_newest(dir, end)? else { return Ok(None) };
        if offset < first_base.min(end) {
            for transaction in producers.open_transactions() {
                producers.forget_transaction(transaction.producer_id);
            }
        }
        Ok(Some((offset, producers)))
    }

    /// Reads one snapshot. If it is missing or corrupt, discards it and returns `None`.
    fn read(&mut self, dir: &PartitionDir, offset: Offset) -> Result<Option<ProducerState>> {
        let (path, corruption) = match read_file(dir, offset) {
            Ok(Some(producers)) => return Ok(Some(producers)),
            Ok(None) => {
                self.untrack(offset);
                return Ok(None);
            }
            Err(Error::CorruptFile { path, reason }) => (path, reason),
            Err(error) => return Err(error),
        };
        trace::warn!(
            dir,
            path = &path,
            error = &corruption,
            "discarding corrupt producer snapshot and replaying the log"
        );
        dir.remove(&file_name(offset))?;
        self.untrack(offset);
        Ok(None)
    }

    /// Durably rewrites each snapshot that lists a transaction as open, if one of `markers` ends that transaction. The
    /// new snapshot no longer lists it as open. Must run before the markers are removed. The transactions have no
    /// records left at that point.
    pub(crate) fn close_transactions(&mut self, dir: &PartitionDir, markers: &[RemovedMarker]) -> Result<()> {
        let Some(last) = markers.iter().map(|marker| marker.offset).max() else { return Ok(()) };
        let offsets: Vec<_> = self.offsets.range(..=last).copied().collect();
        let mut changed = false;
        for offset in offsets {
            let ending = markers.iter().filter(|marker| marker.ends_txn_open_at(offset));
            let ended: SortedSet<_> = ending.map(|marker| marker.producer).collect();
            if ended.is_empty() {
                continue;
            }
            let Some(mut stored) = self.read(dir, offset)? else { continue };
            if ended.iter().any(|id| stored.open_transaction_epoch(*id).is_some()) {
                for id in &ended {
                    stored.forget_transaction(*id);
                }
                write_synced(dir, offset, &stored)?;
                self.unsynced.remove(&offset);
                changed = true;
            }
        }
        if changed {
            dir.sync_directory()?;
        }
        Ok(())
    }

    /// Writes a snapshot at `offset` unless one exists. A failure is only [recorded](record_failure).
    pub(crate) fn write(&mut self, dir: &PartitionDir, offset: Offset, producers: &ProducerState) {
        // `try_write` has recorded the error, and maintenance writes another snapshot.
        let _ = self.try_write(dir, offset, producers);
    }

    /// Writes a snapshot like [`Self::write`], but also returns the error.
    pub(crate) fn try_write(&mut self, dir: &PartitionDir, offset: Offset, producers: &ProducerState) -> Result<()> {
        if self.offsets.contains(&offset) {
            return Ok(());
        }
        if let Err(error) = dir.write_unsynced(&file_name(offset), &snapshot_codec::encode(producers)) {
            record_failure(dir, &error);
            return Err(error);
        }
        self.offsets.insert(offset);
        self.unsynced.insert(offset);
        self.unchecked.insert(offset);
        Ok(())
    }

    /// Atomically and durably writes a snapshot at `offset`, even if one exists.
    pub(crate) fn replace(&mut self, dir: &PartitionDir, offset: Offset, producers: &ProducerState) -> Result<()> {
        dir.write_file(&file_name(offset), &snapshot_codec::encode(producers))?;
        self.add_synced(offset);
        Ok(())
    }

    pub(crate) fn remove_checkpoints_above(&mut self, dir: &PartitionDir, end: Offset) -> Result<()> {
        while let Some(checkpoint) = self.checkpoints.last().copied()
            && checkpoint.end > end
        {
            dir.remove(&checkpoint.file_name())?;
            self.checkpoints.remove(&checkpoint);
        }
        Ok(())
    }

    /// Deletes the snapshots and the checkpoints above `end`, which would not match future appends.
    pub(crate) fn remove_above(&mut self, dir: &PartitionDir, end: Offset) -> Result<()> {
        self.remove_checkpoints_above(dir, end)?;
        while let Some(offset) = self.newest()
            && offset > end
        {
            dir.remove(&file_name(offset))?;
            self.untrack(offset);
        }
        Ok(())
    }

    pub(crate) fn remove_all(&mut self, dir: &PartitionDir) -> Result<()> {
        self.remove_checkpoints_above(dir, Offset::ZERO)?;
        while let Some(offset) = self.newest() {
            dir.remove(&file_name(offset))?;
            self.untrack(offset);
        }
        Ok(())
    }

    /// Deletes old checkpoints, and snapshots that are neither at a segment's base offset nor at a checkpoint. Keeps
    /// the newest snapshot, and also the newest synced one in case of a power loss. The next call retries failed
    /// deletions.
    pub(crate) fn prune(&mut self, dir: &PartitionDir, segments: &SegmentList) {
        for offset in self.obsolete_snapshots(segments) {
            match dir.remove(&file_name(offset)) {
                Ok(()) => self.untrack(offset),
                Err(error) => trace::warn!(dir, error = &error, "failed to delete producer snapshot"),
            }
        }
        for checkpoint in self.obsolete_checkpoints(segments) {
            match dir.remove(&checkpoint.file_name()) {
                Ok(()) => _ = self.checkpoints.remove(&checkpoint),
                Err(error) => trace::warn!(dir, error = &error, "failed to delete index checkpoint"),
            }
        }
    }

    /// Returns the names of the files that [`Self::prune`] would delete.
    pub(crate) fn obsolete_files(&mut self, segments: &SegmentList) -> Vec<String> {
        let mut names: Vec<_> = self.obsolete_snapshots(segments).into_iter().map(file_name).collect();
        names.extend(self.obsolete_checkpoints(segments).iter().map(IndexCheckpoint::file_name));
        names
    }

    fn obsolete_checkpoints(&self, segments: &SegmentList) -> Vec<IndexCheckpoint> {
        let is_obsolete = |checkpoint: &IndexCheckpoint| self.kept_checkpoints(segments).all(|kept| kept != checkpoint);
        self.checkpoints.iter().copied().filter(is_obsolete).collect()
    }

    /// Returns the newest checkpoints, without those whose records have all been deleted.
    fn kept_checkpoints(&self, segments: &SegmentList) -> impl Iterator<Item = &IndexCheckpoint> {
        let first = segments.first().map_or(Offset::MAX, |segment| segment.base_offset());
        self.checkpoints.iter().rev().take(KEPT_CHECKPOINTS).filter(move |checkpoint| checkpoint.end > first)
    }

    fn obsolete_snapshots(&mut self, segments: &SegmentList) -> Vec<Offset> {
        let first = segments.first().map_or(Offset::MAX, |segment| segment.base_offset());
        // The snapshots below the first segment must be examined again, because their segments have been deleted.
        self.unchecked.extend(self.offsets.range(..first));
        self.unchecked.retain(|offset| !is_sealed_base_offset(segments, *offset));
        let mut obsolete = Vec::new();
        for &offset in &self.unchecked {
            if !self.must_keep(offset, segments) {
                obsolete.push(offset);
            }
        }
        obsolete
    }

    /// Returns whether [`Self::prune`] keeps the snapshot at `offset`.
    fn must_keep(&self, offset: Offset, segments: &SegmentList) -> bool {
        let is_at_checkpoint = self.kept_checkpoints(segments).any(|checkpoint| checkpoint.end == offset);
        let is_at_segment_base = segments.find(offset).is_some();
        if is_at_checkpoint || is_at_segment_base || self.newest() == Some(offset) {
            return true;
        }
        let is_synced = !self.unsynced.contains(&offset);
        is_synced && self.newest_synced() == Some(offset)
    }

    fn newest_synced(&self) -> Option<Offset> {
        self.offsets.iter().copied().rfind(|offset| !self.unsynced.contains(offset))
    }

    /// Makes [`Self::prune`] check the snapshot at `offset`, whose segment is being replaced.
    pub(crate) fn recheck(&mut self, offset: Offset) {
        if self.offsets.contains(&offset) {
            self.unchecked.insert(offset);
        }
    }

    /// Forgets a snapshot whose file no longer exists.
    pub(crate) fn untrack(&mut self, offset: Offset) {
        self.offsets.remove(&offset);
        self.unchecked.remove(&offset);
        self.unsynced.remove(&offset);
    }
}

/// Returns whether a sealed segment starts at `offset`.
fn is_sealed_base_offset(segments: &SegmentList, offset: Offset) -> bool {
    segments.find(offset).is_some_and(|index| index + 1 < segments.len())
}

/// Atomically writes a snapshot and syncs its contents. Pass `offset` to [`SnapshotFiles::add_synced`] afterwards.
pub(crate) fn write_synced(dir: &PartitionDir, offset: Offset, producers: &ProducerState) -> Result<()> {
    checkpoint::write_and_rename(&*dir.storage, &file_path(dir, offset), &snapshot_codec::encode(producers))
}

/// Logs a failure to write or sync a snapshot, and keeps it for maintenance, which reports it and writes another one.
pub(crate) fn record_failure(dir: &PartitionDir, error: &Error) {
    trace::warn!(dir, error = &error, "failed to store a producer snapshot");
    *dir.snapshot_error.lock() = Some(Box::new(error.clone()));
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotSync {
    Synced,
    Missing,
}

/// Like [`sync`], for a snapshot that is about to stand in for deleted batches. A corrupt one counts as missing.
pub(crate) fn sync_if_intact(dir: &PartitionDir, offset: Offset) -> Result<SnapshotSync> {
    match read_file(dir, offset) {
        Ok(Some(_)) => sync(dir, offset),
        Ok(None) | Err(Error::CorruptFile { .. }) => Ok(SnapshotSync::Missing),
        Err(error) => Err(error),
    }
}

/// Reads and verifies a snapshot. Returns `None` if it does not exist.
fn read_file(dir: &PartitionDir, offset: Offset) -> Result<Option<ProducerState>> {
    let path = file_path(dir, offset);
    let Some(bytes) = checkpoint::read_all(&*dir.storage, &path, MAX_SNAPSHOT_BYTES)? else { return Ok(None) };
    let producers = snapshot_codec::parse(&bytes, offset).map_err(|reason| Error::CorruptFile { path, reason })?;
    Ok(Some(producers))
}

/// Syncs a snapshot. If the sync itself fails, the file is deleted, because no later fsync could be trusted.
pub(crate) fn sync(dir: &PartitionDir, offset: Offset) -> Result<SnapshotSync> {
    let path = file_path(dir, offset);
    match dir.storage.open(&path, 0).and_then(|file| file.sync()) {
        Ok(()) => Ok(SnapshotSync::Synced),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SnapshotSync::Missing),
        Err(error) if is_out_of_descriptors(&error) => Err(Error::io("open", path, error)),
        Err(error) => {
            dir.remove(&file_name(offset))?;
            Err(Error::io(Error::SYNC, path, error))
        }
    }
}

pub(crate) fn file_name(offset: Offset) -> String {
    SegmentFileName::new(offset, ".snapshot").to_string()
}

fn file_path(dir: &PartitionDir, offset: Offset) -> PathBuf {
    dir.join(&file_name(offset))
}
