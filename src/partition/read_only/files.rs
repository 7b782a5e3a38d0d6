//! One listing of a partition's files, and scans of its batches.
//!
//! `source.rs` creates a [`PartitionFiles`] for each operation of a read-only tool. Another process may be writing the
//! files, so a scan that finds no further valid batch in a segment must tell the cases of [`SegmentEnd`] apart.

use std::io;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::Visitor;
use super::remote::RemoteRecords;
use crate::error::{Corruption, Error, Result};
use crate::partition::metadata::file_names::{EPOCH_CHECKPOINT_FILE, FLAGS_FILE};
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::recovery::expected_log::ExpectedLog;
use crate::partition::recovery::unsynced_tail::is_end_of_log;
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::segment::{FileScan, IndexEntry, IndexSource, OffsetIndex, ReadBounds, TimeIndex};
use crate::storage::checkpoint::{line_checksum, partition_metadata, read_all, render_epochs};
use crate::storage::{Storage, StorageFile};
use crate::types::{LeaderEpoch, Offset, TopicId};

/// An index file larger than this is ignored.
const MAX_INDEX_BYTES: u64 = 64 << 20;
/// The size of one read. Most scans look only for a few new batches.
const CHUNK_BYTES: u64 = 64 << 10;

/// Why a segment has no valid batch at the position where a scan has stopped.
enum SegmentEnd {
    /// The segment reaches the next segment's base offset or, if it is the active one, the offset that the log is known
    /// to reach. The rest of the file is preallocation or an unfinished write.
    Complete,
    /// The segment ends early, but compaction can explain the offset gap.
    Gap,
    /// Data is corrupt or missing. In the active segment, this can also be an unsynced batch, if neither a write in
    /// progress nor a crash explains its bytes.
    Corrupt,
}

/// A `.log` file, or a `.log.swap` file that is about to replace one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentFile {
    pub(crate) base_offset: Offset,
    pub(crate) path: PathBuf,
    pub(super) extent: Extent,
}

/// The part of a segment's file that belongs to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// Only a scan can tell, because the file includes preallocation and can still grow.
    Active,
    /// The whole file, which was listed with this size.
    Sealed(u64),
    /// This many bytes at the start of a sealed segment into which later segments were merged.
    Merged(u64),
}

impl SegmentFile {
    /// Returns the size in bytes, or 0 for the active segment.
    pub(super) const fn sealed_size(&self) -> u64 {
        match self.extent {
            Extent::Active => 0,
            Extent::Sealed(size) | Extent::Merged(size) => size,
        }
    }

    pub(super) fn is_swap(&self) -> bool {
        self.path.extension().is_some_and(|extension| extension == "swap")
    }
}

/// A batch and the place where it was found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLocation {
    /// The base offset of the segment.
    pub(crate) segment: Offset,
    pub(crate) position: u64,
    pub(crate) header: BatchHeader,
}

/// The segments and metadata of a partition at one time.
#[derive(Debug)]
pub(crate) struct PartitionFiles {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) directory: PathBuf,
    /// In ascending order. Empty while the partition is being created.
    pub(crate) segments: Vec<SegmentFile>,
    /// The first offset that may be read from the segments.
    pub(crate) local_log_start: Offset,
    /// `None` unless the partition is tiered.
    pub(crate) remote: Option<RemoteRecords>,
    pub(super) expected: ExpectedLog,
    /// The offset up to which records may be read, if the files specify one.
    pub(crate) high_watermark: Option<Offset>,
    /// The offset ranges of the segments that are known to be missing or too short.
    pub(super) missing: Vec<Range<Offset>>,
    /// The offsets that an earlier recovery found missing from the end of the log. They may have been used again.
    pub(super) lost_tail: Option<Range<Offset>>,
    /// The error for a loss that the writer has recorded, and that has been neither repaired nor acknowledged.
    pub(super) loss: Option<Error>,
    /// The offsets of the producer snapshots, in ascending order.
    pub(super) snapshots: Vec<Offset>,
    /// Each leader epoch with its start offset, in ascending order.
    pub(crate) epochs: Vec<(LeaderEpoch, Offset)>,
    pub(super) flags: PartitionFlags,
    /// Whether the directory came from a broker, whose leader epoch checkpoint can lag behind the batches.
    pub(super) is_imported: bool,
}

impl PartitionFiles {
    /// Returns the first offset that may be read, from the segments or from the object store.
    pub(crate) const fn log_start(&self) -> Offset {
        if let Some(remote) = &self.remote {
            return remote.offsets.start;
        }
        self.local_log_start
    }

    /// Returns the partition's tier if `offset` is only there.
    pub(crate) fn remote_at(&self, offset: Offset) -> Option<&RemoteRecords> {
        self.remote.as_ref().filter(|remote| remote.offsets.contains(&offset))
    }

    pub(crate) fn latest_epoch(&self) -> Option<LeaderEpoch> {
        self.epochs.last().map(|(epoch, _)| *epoch)
    }

    /// Returns the leader epoch in which `offset` was written.
    pub(crate) fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.epochs.iter().rfind(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch)
    }

    pub(super) fn active_base_offset(&self) -> Offset {
        self.segments.last().map_or(self.local_log_start, |segment| segment.base_offset)
    }

    /// Returns whether only appends, rolls and retention happened between this listing and `later`.
    ///
    /// If this listing has the segments 0, 100 and 200, then `later` may have 100, 200 and 300. Segment 100 must have
    /// kept its size, while segment 200, which was active, may have grown.
    pub(super) fn is_continued_by(&self, later: &Self) -> bool {
        let deleted_count = later.segments.first().map_or(0, |first| self.segment_index(first.base_offset));
        if let Some((active, sealed)) = self.segments[deleted_count..].split_last() {
            // Compare only the path of the active segment, because its size changes when it is sealed.
            let has_active = later.segments.get(sealed.len()).is_some_and(|segment| segment.path == active.path);
            if !later.segments.starts_with(sealed) || !has_active {
                return false;
            }
        }
        self.latest_epoch() == later.latest_epoch() && self.flags == later.flags && self.missing == later.missing
    }

    /// Returns the index of the segment that contains `offset`, or 0 if it precedes all segments.
    pub(super) fn segment_index(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.base_offset <= offset).saturating_sub(1)
    }

    /// Returns whether a batch from an earlier scan is still in the same place.
    pub(super) fn contains(&self, batch: &BatchLocation) -> Result<bool> {
        let Some(segment) = self.segments.get(self.segment_index(batch.segment)) else { return Ok(false) };
        let bytes = self.open(&segment.path)?.read(batch.position..batch.position + HEADER_BYTES as u64);
        let bytes = bytes.map_err(|error| Error::io("read", &segment.path, error))?;
        Ok(BatchHeader::parse(&bytes) == Ok(batch.header))
    }

    /// Fails if the partition has an unacknowledged loss. A scan cannot find every loss, because new records may have
    /// reused the lost offsets. Call this before presenting the partition's contents as complete.
    pub(crate) fn check_no_loss(&self) -> Result<()> {
        match &self.loss {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Returns the ranges in `missing`, except those of segments that are shorter than listed but still reach their
    /// end. Recovery and the verifier accept such a segment too. It may only have lost its preallocated zeros.
    pub(super) fn confirmed_missing(&self) -> Result<Vec<Range<Offset>>> {
        let mut confirmed = Vec::new();
        for offsets in &self.missing {
            if !self.has_segment_spanning(offsets)? {
                confirmed.push(offsets.clone());
            }
        }
        Ok(confirmed)
    }

    /// Returns whether a segment starts at the start of `offsets`, and has a valid batch that reaches their end.
    fn has_segment_spanning(&self, offsets: &Range<Offset>) -> Result<bool> {
        let Ok(index) = self.segments.binary_search_by_key(&offsets.start, |segment| segment.base_offset) else {
            return Ok(false);
        };
        let last_offset = Offset(offsets.end.0.saturating_sub(1));
        match self.scan_segment(index, last_offset, None, &mut |_, _| Ok(ControlFlow::Continue(()))) {
            Ok(end) => Ok(end.is_some_and(|end| end >= offsets.end)),
            Err(Error::Corrupt { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reports missing data if the first segment starts after `from`. If there are no segments, reports the offsets
    /// from `from` to the expected end as missing.
    pub(crate) fn check_first_segment(&self, from: Offset) -> Result<()> {
        let offsets = from..self.segments.first().map_or(self.expected.end, |first| first.base_offset);
        if offsets.is_empty() {
            return Ok(());
        }
        Err(Error::Corrupt { path: self.directory.clone(), position: 0, offsets, reason: Corruption::Missing })
    }

    /// Visits the local batches that end after `from`. Returns the log end offset, or `None` if `visit` ended the scan.
    ///
    /// `last` receives the last batch scanned. Passing it to the next scan can save an index lookup.
    pub(crate) fn scan(
        &self,
        from: Offset,
        last: &mut Option<BatchLocation>,
        visit: Visitor<'_>,
    ) -> Result<Option<Offset>> {
        self.check_first_segment(from)?;
        let mut end = self.expected.end;
        for (index, segment) in self.segments.iter().enumerate().skip(self.segment_index(from)) {
            let hint = match *last {
                Some(last) if last.segment == segment.base_offset && last.header.base_offset() <= from => {
                    Some(IndexEntry { offset: last.header.last_offset(), position: last.position })
                }
                _ => None,
            };
            let scanned = self.scan_segment(index, from, hint, &mut |batch, bytes| {
                *last = Some(*batch);
                if batch.header.next_offset() > from { visit(batch, bytes) } else { Ok(ControlFlow::Continue(())) }
            })?;
            let Some(segment_end) = scanned else { return Ok(None) };
            end = segment_end;
        }
        Ok(Some(end.max(self.local_log_start)))
    }

    /// Visits the batches of one segment, starting at or before `from`. Returns the segment's end offset, or `None` if
    /// `visit` ended the scan.
    ///
    /// `hint` is the position and last offset of a batch at or before `from`. It is ignored if that batch is not there.
    pub(crate) fn scan_segment(
        &self,
        index: usize,
        from: Offset,
        hint: Option<IndexEntry>,
        visit: Visitor<'_>,
    ) -> Result<Option<Offset>> {
        let SegmentFile { base_offset, ref path, .. } = self.segments[index];
        let next_segment = self.segments.get(index + 1);
        let io_error = |error| Error::io("read", path, error);
        let file = self.open(path)?;
        let mut scan = self.start_scan(&*file, index, from, hint).map_err(io_error)?;
        // A sealed segment must reach the next segment, and the active one must reach the expected end.
        let required_end = next_segment.map_or(self.expected.end, |next| next.base_offset);
        let mut previous = None;
        loop {
            let position = scan.position();
            let next_offset = scan.next_offset();
            let reason = match scan.peek().map_err(io_error)? {
                Ok((header, bytes)) => {
                    let batch = BatchLocation { segment: base_offset, position, header };
                    let flow = visit(&batch, bytes)?;
                    if flow.is_break() {
                        return Ok(None);
                    }
                    scan.advance(&header);
                    previous = Some(batch);
                    continue;
                }
                Err(reason) => reason,
            };

            // There is no valid batch at `position`. Decide whether the segment may end here.
            let legacy_magic = match reason {
                Corruption::Magic { .. } => scan.legacy_magic().map_err(io_error)?,
                _ => None,
            };
            let segment_end = if legacy_magic.is_some() {
                // A batch in one of Kafka's old formats is an error even after the required end.
                SegmentEnd::Corrupt
            } else if next_offset < required_end {
                if self.may_end_in_gap(index, next_offset, &reason) { SegmentEnd::Gap } else { SegmentEnd::Corrupt }
            } else if next_segment.is_some() {
                SegmentEnd::Complete
            } else {
                self.classify_unsynced_tail(&mut scan, previous, path)?
            };
            match segment_end {
                SegmentEnd::Complete => return Ok(Some(next_offset)),
                SegmentEnd::Gap => return Ok(Some(required_end)),
                SegmentEnd::Corrupt => {}
            }

            // Report the corruption, unless it lies entirely before the offsets that the caller wants.
            let next_valid_offset = scan.skip_corruption().map_err(io_error)?;
            let corrupt_end =
                next_valid_offset.unwrap_or_else(|| self.end_of_corrupt_tail(next_offset, required_end, &reason));
            let offsets = next_offset..corrupt_end;
            if offsets.end > from {
                let path = path.clone();
                return Err(match legacy_magic {
                    Some(magic) => Error::LegacyFormat { path, position, magic },
                    None => Error::Corrupt { path, position, offsets, reason },
                });
            }
            if next_valid_offset.is_none() {
                return Ok(Some(offsets.end));
            }
        }
    }

    /// Returns the end of the offsets to report as corrupt if a segment has no valid batch from the offset `start` on.
    /// That is normally `required_end`, the offset that the segment must reach, but at least one offset is reported.
    fn end_of_corrupt_tail(&self, start: Offset, required_end: Offset, reason: &Corruption) -> Offset {
        // Unreadable bytes below the log start offset can hide records above it.
        let first_lost = if *reason == Corruption::Unreadable { start.max(self.local_log_start) } else { start };
        required_end.max(first_lost.plus(1))
    }

    /// Returns whether the segment at `index` may end at the offset `end`, although the next segment starts later.
    /// `reason` is why the scan found no further batch.
    fn may_end_in_gap(&self, index: usize, end: Offset, reason: &Corruption) -> bool {
        let Some(next_segment) = self.segments.get(index + 1) else { return false };
        let gap = end..next_segment.base_offset;
        let is_known_missing = self.missing.iter().any(|missing| missing.start < gap.end && gap.start < missing.end);
        if is_known_missing || !self.expected.allows_gap_after(self.segments[index].base_offset) {
            return false;
        }
        match reason {
            // The file ends here.
            Corruption::Missing => true,
            // A truncation inside a batch writes the shortened batch to a new segment. The original remains at the end
            // of this segment until the new one has its final name (see `batch_split.rs`).
            Corruption::UnexpectedBaseOffset { found, .. } => next_segment.is_swap() && *found == gap.end.to_i64(),
            _ => false,
        }
    }

    /// Starts a scan of the segment at `index`, as close before `from` as `hint` or the offset index allows.
    fn start_scan<'a>(
        &'a self,
        file: &'a dyn StorageFile,
        index: usize,
        from: Offset,
        hint: Option<IndexEntry>,
    ) -> io::Result<FileScan<'a>> {
        let segment = &self.segments[index];
        let bounds = ReadBounds {
            next_base_offset: self.segments.get(index + 1).map(|next| next.base_offset),
            leader_epochs: if self.is_imported { None } else { Some(&self.epochs) },
            contiguous: !self.expected.has_had_gaps,
            ..ReadBounds::default()
        };
        let len = if let Extent::Merged(len) = segment.extent { len } else { file.len()? };
        let mut scan = FileScan::with_len(file, len, segment.base_offset, &bounds);
        scan.set_index_source(IndexSource::NextTo(&*self.storage, &segment.path));
        scan.set_chunk_bytes(CHUNK_BYTES);
        let is_active = bounds.next_base_offset.is_none();
        if is_active && self.expected.synced_end > self.local_log_start {
            scan.set_synced_offset(self.expected.synced_end);
        }
        // Seek to the hint first, and read the offset index only if the hint does not reach `from`.
        let mut reached = segment.base_offset;
        if let Some(hint) = hint {
            // The scan already starts at position 0.
            let is_at_hint = if hint.position == 0 { true } else { scan.seek(hint)? };
            if is_at_hint {
                reached = hint.offset.plus(1);
            }
        }
        if reached < from
            && let Ok(offset_index) =
                OffsetIndex::from_bytes(segment.base_offset, &self.read_index(&segment.path, "index"))
        {
            scan.seek(offset_index.lookup(from))?;
        }
        Ok(scan)
    }

    /// Classifies the invalid bytes at which `scan` has stopped in the unsynced part of the active segment. `previous`
    /// is the batch before them, if that was scanned.
    ///
    /// A write in progress or a killed process leaves at most parts of one batch, followed by zeros or the end of the
    /// file. A power loss can leave any readable bytes. Damage beyond what the partition's past explains is corruption.
    fn classify_unsynced_tail(
        &self,
        scan: &mut FileScan<'_>,
        previous: Option<BatchLocation>,
        path: &Path,
    ) -> Result<SegmentEnd> {
        if is_end_of_log(scan, &self.expected).map_err(|error| Error::io("read", path, error))? {
            return Ok(SegmentEnd::Complete);
        }
        // If the previous batch is gone, the writer has truncated the log and written other batches here.
        let was_truncated = match previous {
            Some(previous) => !self.contains(&previous)?,
            None => false,
        };
        Ok(if was_truncated { SegmentEnd::Complete } else { SegmentEnd::Corrupt })
    }

    pub(super) fn time_index(&self, segment: &SegmentFile) -> Option<TimeIndex> {
        TimeIndex::from_bytes(segment.base_offset, &self.read_index(&segment.path, "timeindex")).ok()
    }

    /// Returns the names and contents of the metadata files for a copy of the partition that ends at `end`.
    /// `has_transactions` tells whether the copy has a transactional batch.
    pub(crate) fn metadata_files(
        &self,
        topic_id: TopicId,
        end: Offset,
        has_transactions: bool,
    ) -> [(&'static str, Vec<u8>); 3] {
        // Always set `has_producers`, because the writer stores it only some time after the first producer's batch.
        let highest_epoch = self.flags.highest_epoch.max(self.latest_epoch());
        let mut flags = PartitionFlags { has_producers: true, highest_epoch, ..self.flags };
        flags.has_transactions |= has_transactions;
        if self.log_start() < self.local_log_start {
            // This replica may never have had the remote records, so its flags do not describe them.
            flags.has_gaps = true;
            flags.has_transactions = true;
        }
        [
            (partition_metadata::NAME, partition_metadata::render(topic_id).into_bytes()),
            self.epoch_checkpoint(end),
            (FLAGS_FILE, flags.to_file()),
        ]
    }

    /// Returns the name and contents of the leader epoch checkpoint for a copy that ends at `end`.
    pub(crate) fn epoch_checkpoint(&self, end: Offset) -> (&'static str, Vec<u8>) {
        let epochs = &self.epochs[..self.epochs.partition_point(|(_, start)| *start <= end)];
        (EPOCH_CHECKPOINT_FILE, line_checksum::add(&render_epochs(epochs)))
    }

    /// Reads an index file of a segment. Indexes are only hints, so an unreadable one counts as empty.
    fn read_index(&self, log_path: &Path, extension: &str) -> Bytes {
        match read_all(&*self.storage, &log_path.with_extension(extension), MAX_INDEX_BYTES) {
            Ok(Some(bytes)) => bytes,
            Ok(None) | Err(_) => Bytes::new(),
        }
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn StorageFile>> {
        self.storage.open_read_only(path).map_err(|error| Error::io("open", path, error))
    }
}
