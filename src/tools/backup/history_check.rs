//! Checks that an update removes from a backup only what the log has deleted.
//!
//! The cluster id does not show this. A log that was created again can have the same one, and a log that was restored
//! or copied always has. Each restore starts a new *history*, which can diverge from that of the original log. Suppose
//! that a log is restored from Monday's backup, and then updates Friday's. The records since Monday would be lost.
//!
//! The log must therefore account for the contents of the previous backup:
//!
//! - If the backup is from another history, the log was restored from that backup or from a later one.
//! - The log's metadata is not older than the backup's. The log has each of the backup's topic ids, or has deleted that
//!   topic.
//! - Each partition reaches the previous end, in the same leader epoch. A restore starts a leader epoch of its own, so
//!   this finds a restored log even after compaction has removed the records in which it differs.
//! - The records that both have are equal. This finds a copy of the log's files, whose leader epochs are the same.

use std::path::PathBuf;
use std::{io, iter};

use bytes::Bytes;

use super::cut::Cut;
use super::partition_copy::PartitionCopy;
use super::segment_copy::{CopyReader, parse_segment_name, segment_name};
use crate::config::UNKNOWN_TOPIC_DECOMPRESSED_BYTES;
use crate::directory::backup_dir::{BackupDir, BackupFile, FileCopy, FileList, PartitionEnd};
use crate::directory::log_dir::METADATA_DIR;
use crate::error::{Error, LogDirProblem, Result};
use crate::metadata::state_machine::{BackupPoint, MetadataImage};
use crate::record::batches::Batches;
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::record::owned::{OwnedRecord, OwnedRecords};
use crate::types::{LeaderEpoch, Offset, TopicPartition};
use crate::util::collections::SortedMap;

/// The backup that an update replaces. It is empty before the first backup.
#[derive(Default)]
pub(super) struct PreviousBackup {
    metadata_version: u64,
    /// The first leader epoch after the log's last restore, or `None` if it was never restored. Each restore chooses
    /// another one, so it identifies the history.
    restore_epoch: Option<LeaderEpoch>,
    partitions: Vec<PartitionEnd>,
    /// The files by directory.
    files: SortedMap<String, Vec<BackupFile>>,
}

impl PreviousBackup {
    pub(super) fn new(list: FileList) -> Self {
        let mut files: SortedMap<_, Vec<_>> = SortedMap::new();
        for file in list.files {
            files.entry(file.directory.clone()).or_default().push(file);
        }
        Self {
            metadata_version: list.metadata_version,
            restore_epoch: list.restore_epoch,
            partitions: list.partitions,
            files,
        }
    }

    pub(super) fn files_of(&self, name: &TopicPartition) -> &[BackupFile] {
        self.files.get(&name.to_string()).map_or_default(Vec::as_slice)
    }

    /// Fails if the log's metadata does not follow from that of this backup.
    pub(super) fn check_topics(&self, dir: &BackupDir, image: &MetadataImage) -> Result<()> {
        let is_known = |previous: &PartitionEnd| {
            has_topic(image, previous) || image.recently_deleted().contains(&previous.topic_id)
        };
        // The metadata remembers only a limited number of deleted topics, so an unknown topic may be a forgotten one.
        // An unrelated log can reach that limit too, so require that the log knows at least one topic of this backup.
        let may_have_forgotten =
            image.may_have_forgotten_deletions(self.metadata_version) && self.partitions.iter().any(is_known);
        for previous in &self.partitions {
            if !is_known(previous) && !may_have_forgotten {
                return Err(other_history(dir, &previous.name.to_string()));
            }
        }
        if self.has_diverged_from(image) || image.version() < self.metadata_version {
            return Err(other_history(dir, METADATA_DIR));
        }
        Ok(())
    }

    /// Returns whether the log is in another history, and was restored from an older backup than this one.
    fn has_diverged_from(&self, image: &MetadataImage) -> bool {
        let is_other_history = self.restore_epoch != image.first_leader_epoch();
        let own_point = backup_point(self.metadata_version, self.partitions.iter().map(|partition| partition.offset));
        let restored_from = image.backup_point();
        is_other_history && own_point > restored_from
    }

    /// Fails unless the new `copies`, which must be flushed, continue the partitions whose topics still exist.
    pub(super) fn check_partitions(
        &self,
        dir: &BackupDir,
        image: &MetadataImage,
        copies: &SortedMap<TopicPartition, PartitionCopy>,
        cut: &Cut,
    ) -> Result<()> {
        for previous in self.partitions.iter().filter(|previous| has_topic(image, previous)) {
            let is_continued = match (copies.get(&previous.name), cut.get(&previous.name)) {
                (Some(copy), Some(end)) => {
                    end.offset >= previous.offset
                        && has_same_epoch(previous, copy)
                        && self.has_same_records(dir, copy)?
                }
                // The update would drop the partition, which is harmless only if it never had records.
                _ => previous.offset == Offset::ZERO,
            };
            if !is_continued {
                return Err(other_history(dir, &previous.name.to_string()));
            }
        }
        Ok(())
    }

    /// Compares the segments that the update replaces with the new ones. The others were compared byte by byte.
    fn has_same_records(&self, dir: &BackupDir, copy: &PartitionCopy) -> Result<bool> {
        let name = &copy.source.name;
        let mut replaced = Vec::new();
        for file in self.files_of(name) {
            let Some(base) = parse_segment_name(&file.name) else { continue };
            // The new copy of a segment reuses this backup's file only if the log's segment starts with those bytes.
            let reused_bytes = copy.segments.get(&base).map_or(0, |segment| segment.reused);
            let is_replaced = reused_bytes < file.copy.len;
            let has_retained_offsets = file.copy.end_offset > copy.log_start;
            if is_replaced && has_retained_offsets {
                // Count all bytes as reused, so that they are read from this backup's file.
                replaced.push((base, FileCopy { reused: file.copy.len, ..file.copy }));
            }
        }
        let Some(&(start, _)) = replaced.first() else { return Ok(true) };
        let new_segments = copy.segments.iter().filter(|(_, segment)| segment.end_offset > start);
        let mut new_records =
            new_segments.flat_map(|(base, segment)| SegmentRecords::new(dir, name, *base, *segment)).peekable();
        for (base, segment) in replaced {
            if contradicts(SegmentRecords::new(dir, name, base, segment), &mut new_records)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns how far a log has come. Within one history, a later backup never has a lower point.
pub(super) fn backup_point(metadata_version: u64, end_offsets: impl Iterator<Item = Offset>) -> BackupPoint {
    let total = end_offsets.map(|offset| offset.0).fold(0, u64::saturating_add);
    BackupPoint { metadata_version, total_offsets: total.min(Offset::MAX.0) }
}

fn other_history(dir: &BackupDir, directory: &str) -> Error {
    Error::InvalidLogDir { path: dir.path("", directory), reason: LogDirProblem::OtherHistory }
}

fn has_topic(image: &MetadataImage, previous: &PartitionEnd) -> bool {
    image.topic(&previous.name.topic).is_some_and(|topic| topic.id == previous.topic_id)
}

/// Returns whether the last offset of the previous backup has the same leader epoch in `copy`. Also returns `true` if
/// either epoch is unknown, because it was deleted with its records.
fn has_same_epoch(previous: &PartitionEnd, copy: &PartitionCopy) -> bool {
    match (previous.last_epoch, copy.epoch_before(previous.offset)) {
        (Some(old), Some(new)) => old == new,
        _ => true,
    }
}

/// Returns whether `old` is intact, and has another record than `new` at some offset. A damaged segment shows nothing
/// about the history, and replacing it is the purpose of the update.
fn contradicts(
    old: SegmentRecords<'_>,
    new: &mut iter::Peekable<impl Iterator<Item = Result<OwnedRecord>>>,
) -> Result<bool> {
    // Keep reading after a difference, because the rest of `old` may turn out to be damaged.
    let mut differs = false;
    for old_record in old {
        let Ok(old_record) = old_record else { return Ok(false) };
        let is_later = |record: &OwnedRecord| record.offset() > old_record.offset();
        // Consume the new records up to the old one's offset, and any error. Compaction may have left gaps in both.
        while let Some(new_record) = new.next_if(|next| !next.as_ref().is_ok_and(is_later)) {
            let new_record = new_record?;
            differs |= new_record.offset() == old_record.offset() && new_record != old_record;
        }
    }
    Ok(differs)
}

/// Iterates over the records in the copy of a segment. It must not be used after an error.
struct SegmentRecords<'a> {
    dir: &'a BackupDir,
    name: &'a TopicPartition,
    base: Offset,
    copy: FileCopy,
    /// Opened for the first batch.
    reader: Option<CopyReader>,
    /// The byte position of the next batch.
    position: u64,
    /// The lowest offset that the next batch may have.
    next_offset: Offset,
    /// The remaining records of the current batch.
    records: Option<OwnedRecords>,
}

impl<'a> SegmentRecords<'a> {
    const fn new(dir: &'a BackupDir, name: &'a TopicPartition, base: Offset, copy: FileCopy) -> Self {
        Self { dir, name, base, copy, reader: None, position: 0, next_offset: base, records: None }
    }

    fn read_batch(&mut self) -> Result<()> {
        let bytes = self.read_batch_bytes().map_err(|error| Error::io("read", self.path(), error))?;
        let batches = Batches::parse(Bytes::from(bytes), UNKNOWN_TOPIC_DECOMPRESSED_BYTES)?;
        self.records = batches.get(0).map(|batch| batch.owned_records());
        Ok(())
    }

    fn read_batch_bytes(&mut self) -> io::Result<Vec<u8>> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            unopened => unopened.insert(CopyReader::open(self.dir, self.name, self.base, &self.copy)?),
        };
        let start = self.position;
        let header_bytes = reader.read(start..start + HEADER_BYTES as u64)?;
        let header = BatchHeader::parse_if_valid(&header_bytes).ok_or(io::ErrorKind::InvalidData)?;
        // The checksum does not cover the base offset.
        if header.base_offset() < self.next_offset || header.next_offset() > self.copy.end_offset {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.position += header.size();
        self.next_offset = header.next_offset();
        reader.read(start..self.position)
    }

    fn path(&self) -> PathBuf {
        self.dir.path(&self.name.to_string(), &segment_name(self.base))
    }
}

impl Iterator for SegmentRecords<'_> {
    type Item = Result<OwnedRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(record) = self.records.as_mut().and_then(Iterator::next) {
                return Some(Ok(record));
            }
            if self.position >= self.copy.len {
                return None;
            }
            if let Err(error) = self.read_batch() {
                return Some(Err(error));
            }
        }
    }
}
