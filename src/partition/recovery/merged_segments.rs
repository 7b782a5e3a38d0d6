//! Decides which segments a merged segment replaces.
//!
//! Compaction merges consecutive segments, the *sources*, into one that has the base offset of the first. An
//! interruption can leave the merged segment beside some of its sources: as a `.log.swap` file or, in a Kafka broker's
//! directory, under its final name. Only the merged segment's offsets show which segments are its sources, but those
//! offsets may be corrupt, because the checksum does not cover a batch's base offset. So before a segment counts as
//! replaced, its batches are compared with the merged ones.
//!
//! ```text
//!  0.log    | 0 ........................ 199 |                 merged
//!  50.log            | 50 .. 99 |                              replaced
//!  100.log                      | 100 .............. 249 |     kept, because it ends later; 0.log is cut at offset 100
//! ```
//!
//! Recovery and the read-only tools call [`swap_end_offset`] for a `.log.swap` file, and [`find_merges`] for files with
//! their final name. Only recovery then changes the directory, with [`replace_sources`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::partition::metadata::file_names::file_base_offset;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::inventory::Inventory;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::snapshot_files::SnapshotFiles;
use crate::record::batches::Batches;
use crate::record::header::BatchHeader;
use crate::segment::{FileScan, IndexSource, OffsetIndex, ReadBounds, Region, Segment, SegmentConfig, SegmentFileName};
use crate::storage::checkpoint::read_all;
use crate::storage::{DirEntry, Storage, StorageFile};
use crate::types::Offset;
use crate::util::trace;

/// An index file larger than this is ignored.
const MAX_INDEX_BYTES: u64 = 64 << 20;
/// The records of a batch that is larger than this after decompression are not compared.
const MAX_DECOMPRESSED_BYTES: usize = 64 << 20;

/// A segment that overlaps the following ones, because it was merged from them.
#[derive(Clone, Debug)]
pub(crate) struct Merge {
    pub(crate) base_offset: Offset,
    /// The size in bytes of the part that belongs to the log. The rest is also in a source that is kept.
    pub(crate) len: u64,
    file_len: u64,
    /// The base offset of each later segment that it overlaps, and what becomes of that segment.
    sources: Vec<(Offset, SourceAction)>,
}

/// What recovery does with a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceAction {
    /// The merged segment has all of its records.
    Delete,
    /// The merged segment replaces it, but lacks some of its records, or may do so.
    SetAside,
    /// It has all of the overlapping batches and more, so the merged segment is cut before them.
    Keep,
}

impl Merge {
    pub(crate) fn replaces(&self, base: Offset) -> bool {
        self.sources.iter().any(|&(source, action)| source == base && action != SourceAction::Keep)
    }
}

/// Returns the merged segments among `files`, which holds the base offset and size of each segment in ascending order.
///
/// taffrail itself never leaves such a segment. `has_flags` is set if `flags.taffrail` exists, which shows that
/// taffrail has opened the directory before. In that case, a segment is examined only if it has outgrown the size that
/// taffrail recorded in `inventory`.
pub(crate) fn find_merges(
    storage: &dyn Storage,
    directory: &Path,
    files: &[(Offset, u64)],
    has_flags: bool,
    inventory: &Inventory,
) -> Result<Vec<Merge>> {
    let mut merges: Vec<Merge> = Vec::new();
    for (index, &(base, len)) in files.iter().enumerate() {
        let is_replaced = merges.last().is_some_and(|merge| merge.replaces(base));
        let may_be_merged = !has_flags || inventory.has_grown(base, len);
        if is_replaced || !may_be_merged {
            continue;
        }
        if let Some(merge) = find_merge(storage, directory, base, len, &files[index + 1..])? {
            merges.push(merge);
        }
    }
    Ok(merges)
}

/// Compares a segment with those of the `later` ones that it overlaps. Returns `None` if there are none, or if the
/// overlap may be corruption.
///
/// Suppose that `0.log` ends with a batch that claims offset 50, and that `50.log` starts with an equal batch. A merge
/// explains that. So does a corrupt base offset, if the producer has sent the same records repeatedly. The overlap
/// counts as a merge if it has a second batch, or if `50.log` has no other batch with the same checksum. In either
/// case, invalid bytes must not directly follow the overlap, because it is then unknown where the overlap ends.
fn find_merge(
    storage: &dyn Storage,
    directory: &Path,
    base_offset: Offset,
    file_len: u64,
    later: &[(Offset, u64)],
) -> Result<Option<Merge>> {
    let Some(&(next_base, _)) = later.first() else { return Ok(None) };
    let file = ScannedFile::open(storage, directory, base_offset, "")?;
    let mut merged = file.batches_from(next_base)?;
    merged.skip_below(next_base)?;
    let mut merge = Merge { base_offset, len: file_len, file_len, sources: Vec::new() };
    let mut overlapping_batches = 0;
    let mut is_first_original_unique = false;
    for (index, &(source_base, _)) in later.iter().enumerate() {
        let Some(first_batch) = &merged.current else { break };
        let overlap_position = first_batch.position;
        let end = match later.get(index + 1) {
            Some((base, _)) => *base,
            None => Offset::MAX,
        };
        let source = ScannedFile::open(storage, directory, source_base, "")?;
        let Some(overlap) = compare(&mut merged, &source, end)? else { return Ok(None) };
        overlapping_batches += overlap.batches;
        if overlapping_batches == 1
            && let Some(checksum) = overlap.original_checksum
        {
            is_first_original_unique = source.count_batches_with(checksum)? == 1;
        }
        if overlap.action == SourceAction::Keep {
            merge.len = overlap_position;
        }
        merge.sources.push((source_base, overlap.action));
    }
    let is_proven = match overlapping_batches {
        0 => false,
        1 => is_first_original_unique,
        _ => true,
    };
    Ok(if is_proven && !merged.follows_corruption { Some(merge) } else { None })
}

/// The result of comparing a merged segment with one source.
struct Overlap {
    /// The number of merged batches in the offset range of the source.
    batches: u64,
    /// The checksum of the last source batch that was copied.
    original_checksum: Option<u32>,
    action: SourceAction,
}

/// Compares the batches of `merged` below `end` with those of `source`, and moves past them. Returns `None` if one of
/// them is corrupt or contradicts the source.
fn compare(merged: &mut BatchReader<'_>, source: &ScannedFile<'_>, end: Offset) -> Result<Option<Overlap>> {
    let mut originals = source.batches()?;
    let mut original_checksum = None;
    let mut copied_batches = 0;
    let mut unmatched_batches = 0;
    let mut copied_records = 0;
    while let Some(batch) = merged.current.take_if(|batch| batch.header.base_offset() < end) {
        let header = &batch.header;
        let is_within_source = source.base_offset <= header.base_offset() && header.next_offset() <= end;
        if merged.follows_corruption || !is_within_source {
            return Ok(None);
        }
        originals.skip_below(header.base_offset())?;
        match &originals.current {
            Some(original) if original.header.base_offset() < header.next_offset() => {
                if !batch.is_copy_of(original) {
                    return Ok(None);
                }
                copied_batches += 1;
                original_checksum = Some(original.header.checksum());
                copied_records += u64::from(header.record_count());
                originals.advance()?;
            }
            // The source has no valid batch at these offsets.
            _ => unmatched_batches += 1,
        }
        merged.advance()?;
    }
    let comparison = Comparison {
        merged_ends_here: merged.current.is_none(),
        source_may_continue: originals.current.is_some() || originals.follows_corruption,
        has_unmatched_batches: unmatched_batches > 0,
        has_copied_all_records: !originals.has_corruption && originals.records == copied_records,
    };
    let Some(action) = comparison.action() else { return Ok(None) };
    Ok(Some(Overlap { batches: copied_batches + unmatched_batches, original_checksum, action }))
}

/// What is known once the merged batches in the offset range of a source have been compared with that source.
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent of each other")]
struct Comparison {
    /// The merged segment has no valid batch after those that were compared.
    merged_ends_here: bool,
    /// In the source, a batch or invalid bytes follow the batches that were compared.
    source_may_continue: bool,
    /// The merged segment has a batch for which the source has no valid original.
    has_unmatched_batches: bool,
    /// The part of the source that was read has no corruption, and the merged segment has all of its records.
    has_copied_all_records: bool,
}

impl Comparison {
    /// Returns `None` if neither file can replace the other.
    const fn action(&self) -> Option<SourceAction> {
        match (self.source_may_continue, self.merged_ends_here) {
            // Each file has batches that the other lacks.
            (true, true) if self.has_unmatched_batches => None,
            // The source has all of the overlapping batches, and ends later.
            (true, true) => Some(SourceAction::Keep),
            // The merged segment continues beyond the source, but lacks the source's last batches.
            (true, false) => Some(SourceAction::SetAside),
            // The whole source was compared. Its file is needed only if it has, or may have, further records.
            (false, _) => Some(if self.has_copied_all_records { SourceAction::Delete } else { SourceAction::SetAside }),
        }
    }
}

/// Removes the sources of `merge` from the directory. A source with records that the merged segment lacks is passed to
/// `set_aside` instead. An interrupted call leaves a merged segment that the next recovery finds again.
pub(crate) fn replace_sources(
    dir: &PartitionDir,
    snapshots: &mut SnapshotFiles,
    merge: &Merge,
    config: &SegmentConfig,
    set_aside: &dyn Fn(Offset) -> Result<()>,
) -> Result<()> {
    let base = merge.base_offset;
    let flags = match dir.flags().read() {
        Err(Error::CorruptFile { .. }) => Some(PartitionFlags::UNKNOWN),
        result => result?,
    };
    // If taffrail has opened the directory before, its metadata must not make the removed records look lost.
    if let Some(flags) = flags {
        dir.flags().write(PartitionFlags { has_gaps: true, ..flags })?;
        if let Some(inventory) = &dir.inventory {
            inventory.expect_merge(base, merge.len, |source| merge.replaces(source))?;
        }
    }
    // Remove the indexes, which may still be those of the first source. Also remove the later producer snapshots, so
    // that recovery replays the merged segment and rebuilds its transaction index.
    snapshots.remove_above(dir, base)?;
    dir.remove(&SegmentFileName::new(base, ".index").to_string())?;
    dir.remove(&SegmentFileName::new(base, ".timeindex").to_string())?;
    dir.sync_directory()?;
    for &(source, action) in &merge.sources {
        let name = SegmentFileName::log(source).to_string();
        let path = dir.join(&name);
        match action {
            SourceAction::Delete => {
                trace::info!(dir, path = &path, "deleting a segment that was merged into segment {base}");
                dir.remove(&name)?;
            }
            SourceAction::SetAside => {
                trace::warn!(dir, path = &path, "setting aside a segment that was compacted into segment {base}");
                set_aside(source)?;
            }
            SourceAction::Keep => continue,
        }
        dir.sync_directory()?;
    }
    if merge.len < merge.file_len {
        shorten_merged_segment(dir, merge, config)?;
    }
    Ok(())
}

/// Cuts the merged segment to `merge.len` bytes. A power loss can tear a truncation, so the file is replaced instead.
fn shorten_merged_segment(dir: &PartitionDir, merge: &Merge, config: &SegmentConfig) -> Result<()> {
    let base = merge.base_offset;
    let segment = Segment::load(&dir.storage, &dir.path, base, merge.file_len, config)?;
    let path = segment.reader().path();
    let copy = path.with_extension("log.cleaned");
    segment.reader().copy_range(0..merge.len, &copy, &dir.storage)?;
    drop(segment);
    dir.remove(&SegmentFileName::new(base, ".txnindex").to_string())?;
    dir.sync_directory()?;
    dir.storage.rename(&copy, &path).map_err(|error| Error::io("rename", copy, error))?;
    dir.sync_directory()
}

/// Returns the segments by base offset, with each committed `.log.swap` file in place of the segments that it replaces.
/// A swap file is committed if no `.cleaned` file has the same or a lower base offset.
pub(crate) fn current_segments<'a>(
    storage: &dyn Storage,
    directory: &Path,
    entries: &'a [DirEntry],
) -> Vec<(Offset, &'a DirEntry)> {
    let files = |suffix| {
        let all = entries.iter().filter(|entry| !entry.is_directory);
        all.filter_map(move |entry| Some((SegmentFileName::parse_offset(&entry.name, suffix)?, entry)))
    };
    let mut segments: Vec<_> = files(".log").collect();
    let bases: Vec<_> = segments.iter().map(|(base, _)| *base).collect();
    let min_cleaned = entries.iter().filter_map(|entry| file_base_offset(entry.name.strip_suffix(".cleaned")?)).min();
    for (base, swap) in files(".log.swap") {
        let is_uncommitted = min_cleaned.is_some_and(|cleaned| cleaned <= base);
        if is_uncommitted {
            continue;
        }
        // Errors can be ignored here. If the file was renamed, the next listing differs and the operation is repeated.
        // Any other error recurs when the file is scanned.
        let end = swap_end_offset(storage, directory, base, &bases).unwrap_or_default();
        // Even an empty swap file replaces the segment that has its base offset.
        let replaced = base..end.max(base.plus(1));
        segments.retain(|(old, _)| !replaced.contains(old));
        segments.push((base, swap));
    }
    segments.sort_by_key(|(base, _)| *base);
    segments
}

/// Returns the offset up to which the `.log.swap` file at `base` replaces segments. `segments` holds the base offsets
/// of the `.log` files in ascending order.
pub(crate) fn swap_end_offset(
    storage: &dyn Storage,
    directory: &Path,
    base: Offset,
    segments: &[Offset],
) -> Result<Offset> {
    let file = ScannedFile::open(storage, directory, base, ".swap")?;
    // Find the last batch, and the end offset of the one before it.
    let mut batches = file.batches_from(Offset::MAX)?;
    let Some(mut last) = batches.current.take() else { return Ok(base) };
    let mut previous_end = base;
    batches.advance()?;
    while let Some(next) = batches.current.take() {
        previous_end = last.header.next_offset();
        last = next;
        batches.advance()?;
    }
    // A corrupt base offset that is too high is normally detected by a conflict with the next batch, but the last batch
    // has no next batch. Suppose that its base offset has changed from 90 to 290. The swap would then seem to replace
    // the segments 100 and 200 too. So if the batch reaches into a later segment, look for its original there. If that
    // fails, the swap ends with the batch before.
    let Some(index) = segments.iter().rposition(|source| base < *source && *source <= last.header.last_offset()) else {
        return Ok(last.header.next_offset());
    };
    let source = ScannedFile::open(storage, directory, segments[index], "")?;
    let mut originals = source.batches_from(last.header.base_offset())?;
    originals.skip_below(last.header.base_offset())?;
    let is_confirmed = match &originals.current {
        Some(original) => last.is_copy_of(original),
        // The batch comes from a source that is already deleted. The active segment is never a source.
        None => index + 1 < segments.len(),
    };
    Ok(if is_confirmed { last.header.next_offset() } else { previous_end })
}

/// Returns whether the segment at `base` has a valid batch with an offset at or after `offset`.
pub(super) fn has_batch_from(storage: &dyn Storage, directory: &Path, base: Offset, offset: Offset) -> Result<bool> {
    let file = ScannedFile::open(storage, directory, base, "")?;
    let mut batches = file.batches_from(offset)?;
    batches.skip_below(offset)?;
    Ok(batches.current.is_some())
}

/// Verifies every batch of the `.log.swap` file at `base`.
pub(super) fn is_swap_corrupt(storage: &dyn Storage, directory: &Path, base: Offset) -> Result<bool> {
    let file = ScannedFile::open(storage, directory, base, ".swap")?;
    let mut batches = file.batches()?;
    batches.skip_below(Offset::MAX)?;
    Ok(batches.has_corruption)
}

/// A `.log` or `.log.swap` file that is open for reading.
pub(super) struct ScannedFile<'a> {
    storage: &'a dyn Storage,
    base_offset: Offset,
    path: PathBuf,
    index_path: PathBuf,
    file: Arc<dyn StorageFile>,
}

impl<'a> ScannedFile<'a> {
    pub(super) fn open(storage: &'a dyn Storage, directory: &Path, base_offset: Offset, suffix: &str) -> Result<Self> {
        let path = SegmentFileName::new(base_offset, &format!(".log{suffix}")).path_in(directory);
        let index_path = SegmentFileName::new(base_offset, &format!(".index{suffix}")).path_in(directory);
        let file = storage.open_read_only(&path).map_err(|error| Error::io("open", &path, error))?;
        Ok(Self { storage, base_offset, path, index_path, file })
    }

    pub(super) fn batches(&self) -> Result<BatchReader<'_>> {
        BatchReader::new(self.scan()?, &self.path)
    }

    /// Returns a reader that starts at the last index entry below `offset`, or earlier. It can thus return batches
    /// below `offset` too.
    pub(super) fn batches_from(&self, offset: Offset) -> Result<BatchReader<'_>> {
        let mut scan = self.scan()?;
        // The index is only a hint, so an unreadable one counts as empty.
        let bytes = match read_all(self.storage, &self.index_path, MAX_INDEX_BYTES) {
            Ok(Some(bytes)) => bytes,
            Ok(None) | Err(_) => Bytes::new(),
        };
        let index = OffsetIndex::from_valid_start(self.base_offset, &bytes);
        let entry = index.lookup(Offset(offset.0.saturating_sub(1)));
        let read_error = |error| Error::io("read", &self.path, error);
        let is_confirmed = scan.seek(entry).map_err(read_error)?;
        if !is_confirmed {
            // No batch matches the entry. A power loss can tear an entry without breaking the order of the index, so
            // try the entry before it.
            let previous = index.lookup(Offset(entry.offset.0.saturating_sub(1)));
            scan.seek(previous).map_err(read_error)?;
        }
        BatchReader::new(scan, &self.path)
    }

    fn scan(&self) -> Result<FileScan<'_>> {
        let scan = FileScan::new(&*self.file, self.base_offset, &ReadBounds::default());
        let mut scan = scan.map_err(|error| Error::io("read", &self.path, error))?;
        scan.set_index_source(IndexSource::NextTo(self.storage, &self.path));
        Ok(scan)
    }

    fn count_batches_with(&self, checksum: u32) -> Result<u64> {
        let mut batches = self.batches()?;
        let mut count = 0;
        while let Some(batch) = &batches.current {
            if batch.header.checksum() == checksum {
                count += 1;
            }
            batches.advance()?;
        }
        Ok(count)
    }
}

/// Steps through the valid batches of a file, and skips any invalid bytes.
pub(super) struct BatchReader<'a> {
    scan: FileScan<'a>,
    path: &'a Path,
    /// `None` at the end of the file.
    pub(super) current: Option<StoredBatch>,
    /// Whether invalid bytes directly precede the current batch or the end of the file.
    follows_corruption: bool,
    /// Whether any invalid bytes have been skipped.
    pub(super) has_corruption: bool,
    /// The number of records up to and including the current batch.
    records: u64,
}

impl<'a> BatchReader<'a> {
    fn new(scan: FileScan<'a>, path: &'a Path) -> Result<Self> {
        let mut batches =
            Self { scan, path, current: None, follows_corruption: false, has_corruption: false, records: 0 };
        batches.advance()?;
        Ok(batches)
    }

    pub(super) fn advance(&mut self) -> Result<()> {
        self.current = None;
        self.follows_corruption = false;
        while let Some((bytes, region)) =
            self.scan.next_region().map_err(|error| Error::io("read", self.path, error))?
        {
            match region {
                Region::Batch(header, batch) => {
                    self.records += u64::from(header.record_count());
                    let batch = Bytes::copy_from_slice(batch);
                    self.current = Some(StoredBatch { position: bytes.start, header, bytes: batch });
                    break;
                }
                Region::Corrupt { .. } | Region::Legacy => {
                    self.follows_corruption = true;
                    self.has_corruption = true;
                }
                Region::Zeros => {}
            }
        }
        Ok(())
    }

    /// Moves to the first batch that has an offset at or after `offset`.
    pub(super) fn skip_below(&mut self, offset: Offset) -> Result<()> {
        while self.current.as_ref().is_some_and(|batch| batch.header.next_offset() <= offset) {
            self.advance()?;
        }
        Ok(())
    }
}

pub(super) struct StoredBatch {
    position: u64,
    pub(super) header: BatchHeader,
    pub(super) bytes: Bytes,
}

impl StoredBatch {
    /// Returns whether compaction can have made this batch from `original`. Compaction keeps the offset range and the
    /// producer of a batch, and only removes records.
    fn is_copy_of(&self, original: &Self) -> bool {
        let identity = |header: &BatchHeader| {
            (header.base_offset(), header.last_offset(), header.producer_id(), header.base_sequence())
        };
        if identity(&self.header) != identity(&original.header) {
            return false;
        }
        if self.header.checksum() == original.header.checksum() {
            return true;
        }
        if self.header.record_count() == 0 {
            return self.header.max_timestamp() == original.header.max_timestamp();
        }
        let copies = Batches::parse(self.bytes.clone(), MAX_DECOMPRESSED_BYTES);
        let originals = Batches::parse(original.bytes.clone(), MAX_DECOMPRESSED_BYTES);
        let (Ok(copies), Ok(originals)) = (copies, originals) else {
            // This build cannot decode the records, so the headers have to suffice.
            return self.header.record_count() <= original.header.record_count();
        };
        let mut candidates = originals.iter().flat_map(|batch| batch.records());
        for record in copies.iter().flat_map(|batch| batch.records()) {
            let Some(candidate) = candidates.find(|candidate| candidate.offset() == record.offset()) else {
                return false;
            };
            if candidate.key() != record.key() || candidate.value() != record.value() {
                return false;
            }
        }
        true
    }
}
