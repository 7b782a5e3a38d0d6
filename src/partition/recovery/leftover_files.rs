//! Cleans up the files that a crash left in a partition directory, like Kafka's `LogLoader`. The new files of a swap
//! end in `.cleaned` at first, and the swap commits by renaming them to `.swap` (see `segment_swap.rs`).
//!
//! - `.deleted` and `.tmp` files are removed.
//! - A `.cleaned` file indicates an uncommitted swap. All `.swap` files with the same or a higher base offset are
//!   removed, and then the `.cleaned` file.
//! - Remaining `.log.swap` files belong to a committed swap. They replace the segments that share a base offset with
//!   them or start within their combined offset range. If one is corrupt, those segments are set aside as `.kept`.
//! - A `.log.swap` file that follows all segments comes from a truncation in the middle of a batch, and holds the
//!   shortened batch (see `batch_split.rs`). The original batch is removed from the last segment.
//! - An index loses its `.swap` suffix only after the `.log.swap` file has been renamed. A `.swap` index without a
//!   `.log.swap` file therefore belongs to a new segment that is already in place.
//! - Indexes without a `.log` file are removed.
//! - Unrecognized files are left alone.
//!
//! A power loss can reorder unsynced directory changes, so dependent steps are separated by a sync. The cleanup can be
//! interrupted at any point and repeated with the same result.

use std::ops::Range;

use super::merged_segments::{is_swap_corrupt, swap_end_offset};
use super::saved_tails::SavedTails;
use super::segment_removal::quarantine;
use crate::error::{Error, Result};
use crate::partition::journal::JournalStamp;
use crate::partition::metadata::file_names::{FLAGS_FILE, SYNC_FAILED_FILE, file_base_offset, is_leftover};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::metadata::synced_marker;
use crate::partition::producers::snapshot_files::SnapshotFiles;
use crate::partition::write::batch_split;
use crate::segment::{PENDING_LOG_SUFFIX, Segment, SegmentFileName};
use crate::storage::DirEntry;
use crate::types::Offset;
use crate::util::collections::SortedSet;
use crate::util::trace;

/// Opens the segment with the given base offset and file size.
type OpenSegment<'a> = &'a dyn Fn(Offset, u64) -> Result<Segment>;

/// The files that remain after the cleanup.
#[derive(Debug)]
pub(crate) struct DirectoryContents {
    /// Base offset and file size of each segment, in ascending order.
    pub(crate) segment_files: Vec<(Offset, u64)>,
    /// Base offset and file size of each `.log.pending` file: a segment that received appends while the previous one
    /// was still being synced. There can be several, because a power loss can undo the rename to `.log`.
    pub(crate) pending_files: Vec<(Offset, u64)>,
    /// Base offset and file size of each transaction index. This can include removed ones that had no segment.
    pub(crate) txn_index_files: Vec<(Offset, u64)>,
    pub(crate) snapshots: SnapshotFiles,
    pub(crate) saved_tails: SavedTails,
    /// An offset below which the log is synced, from the name of `synced-<offset>.taffrail` or `tier-*.taffrail`.
    pub(crate) synced_marker: Option<Offset>,
    /// Whether the flags file exists. A directory that was copied from a Kafka broker has none.
    pub(crate) has_flags: bool,
    /// Whether `sync-failed.taffrail` exists.
    pub(crate) has_failed_sync: bool,
    /// The empty files whose names say which entries of the log's shared journal apply to this partition.
    pub(crate) journal_stamps: Vec<JournalStamp>,
    /// Whether the last segment has a transaction index.
    pub(crate) has_active_txn_index: bool,
}

/// Removes leftover files, completes any interrupted swap, and returns the remaining files.
///
/// Adds the base offsets of the segments that it swaps in to `replaced`, even if it then fails.
pub(crate) fn clean_up_directory(
    dir: &PartitionDir,
    replaced: &mut SortedSet<Offset>,
    open_segment: OpenSegment<'_>,
) -> Result<DirectoryContents> {
    let entries = dir.take_listing()?;
    if entries.iter().any(|entry| is_compaction_file(&entry.name)) {
        // The previous process may not have synced its renames. Make them durable before acting on them.
        dir.sync_directory()?;
    }
    let removed_leftovers = remove_leftovers(dir, &entries)?;
    let entries = if removed_leftovers { dir.list()? } else { entries };
    let swapped = complete_interrupted_swap(dir, &entries, replaced, open_segment)?;
    let entries = if swapped { dir.list()? } else { entries };
    let segment_files = files_with_suffix(&entries, ".log");
    let removed_indexes = remove_orphaned_indexes(dir, &entries, &segment_files)?;
    if removed_leftovers || swapped || removed_indexes {
        dir.sync_directory()?;
    }
    let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
    let active_txn_index = segment_files.last().map(|&(base, _)| SegmentFileName::new(base, ".txnindex").to_string());
    Ok(DirectoryContents {
        segment_files,
        pending_files: files_with_suffix(&entries, PENDING_LOG_SUFFIX),
        txn_index_files: files_with_suffix(&entries, ".txnindex"),
        has_active_txn_index: active_txn_index.is_some_and(|name| exists(&name)),
        has_flags: exists(FLAGS_FILE),
        has_failed_sync: exists(SYNC_FAILED_FILE),
        journal_stamps: JournalStamp::find(&dir.path, &entries),
        snapshots: SnapshotFiles::from_entries(&entries),
        saved_tails: SavedTails::from_entries(&entries),
        synced_marker: synced_marker::find(&entries),
    })
}

/// Returns the offset and size of each file that is named after an offset and ends in `suffix`.
pub(crate) fn files_with_suffix(entries: &[DirEntry], suffix: &str) -> Vec<(Offset, u64)> {
    let mut files = Vec::new();
    for entry in entries {
        if !entry.is_directory
            && let Some(offset) = SegmentFileName::parse_offset(&entry.name, suffix)
        {
            files.push((offset, entry.len));
        }
    }
    files
}

/// Returns the names of the entries that are not directories.
fn file_names(entries: &[DirEntry]) -> impl Iterator<Item = &str> {
    entries.iter().filter(|entry| !entry.is_directory).map(|entry| entry.name.as_str())
}

/// Returns the base offset of a `.cleaned` file, or `None` for any other name.
fn cleaned_base_offset(name: &str) -> Option<Offset> {
    file_base_offset(name.strip_suffix(".cleaned")?)
}

/// Returns the base offset of a `.swap` file, or `None` for any other name.
fn swap_base_offset(name: &str) -> Option<Offset> {
    file_base_offset(name.strip_suffix(".swap")?)
}

fn is_compaction_file(name: &str) -> bool {
    cleaned_base_offset(name).is_some() || swap_base_offset(name).is_some()
}

/// Removes the indexes that have no `.log` file. Returns whether there were any.
fn remove_orphaned_indexes(dir: &PartitionDir, entries: &[DirEntry], segment_files: &[(Offset, u64)]) -> Result<bool> {
    let log_bases: SortedSet<_> = segment_files.iter().map(|(base, _)| *base).collect();
    let mut changed = false;
    for entry in entries {
        let index_base = [".index", ".timeindex", ".txnindex"]
            .iter()
            .find_map(|suffix| SegmentFileName::parse_offset(&entry.name, suffix));
        if index_base.is_some_and(|base| !log_bases.contains(&base)) {
            dir.remove(&entry.name)?;
            changed = true;
        }
    }
    Ok(changed)
}

/// Removes temporary files and uncommitted `.swap` files. Returns whether anything was removed.
fn remove_leftovers(dir: &PartitionDir, entries: &[DirEntry]) -> Result<bool> {
    let mut changed = false;
    if let Some(min_cleaned) = file_names(entries).filter_map(cleaned_base_offset).min() {
        for name in file_names(entries) {
            let is_uncommitted = swap_base_offset(name).is_some_and(|base| base >= min_cleaned);
            if is_uncommitted {
                dir.remove(name)?;
                changed = true;
            }
        }
    }
    if changed {
        // A `.swap` file that outlived the `.cleaned` file would look committed.
        dir.sync_directory()?;
    }
    for name in file_names(entries) {
        if is_leftover(name) {
            dir.remove(name)?;
            changed = true;
        }
    }
    Ok(changed)
}

/// Completes a committed swap, and returns `false` if there was none.
fn complete_interrupted_swap(
    dir: &PartitionDir,
    entries: &[DirEntry],
    replaced: &mut SortedSet<Offset>,
    open_segment: OpenSegment<'_>,
) -> Result<bool> {
    let swaps = SwapFiles::find(entries);
    if swaps.all.is_empty() {
        return Ok(false);
    }
    replaced.extend(swaps.all.iter().map(|file| file.base));
    remove_original_of_shortened_batch(dir, entries, &swaps, open_segment)?;
    swaps.remove_replaced_files(dir, entries)?;
    dir.sync_directory()?;
    swaps.rename_logs(dir)?;
    dir.sync_directory()?;
    for index in swaps.indexes() {
        // After a failed attempt, a reader of the old segment may have rebuilt its index, and still have it open.
        dir.remove(index.name.trim_end_matches(".swap"))?;
        remove_swap_suffix(dir, index.name)?;
    }
    Ok(true)
}

/// If the swap comes from a truncation in the middle of a batch, removes that batch from the last segment.
///
/// Suppose that the log was truncated to offset 105, inside the batch `100..110`. The swap then consists of one new
/// segment, which follows all others and holds the shortened batch. The last segment may still have the original.
fn remove_original_of_shortened_batch(
    dir: &PartitionDir,
    entries: &[DirEntry],
    swaps: &SwapFiles<'_>,
    open_segment: OpenSegment<'_>,
) -> Result<()> {
    if let &[swap_base] = swaps.log_bases.as_slice()
        && let Some((last_base, last_len)) = files_with_suffix(entries, ".log").into_iter().max()
        && last_base < swap_base
    {
        let last_segment = open_segment(last_base, last_len)?;
        let has_had_gaps =
            dir.flags().read_or_unknown()?.has_gaps || dir.checkpoints.read_all()?.cleaned_offset.is_some();
        batch_split::remove_original(last_segment, swap_base, /* contiguous */ !has_had_gaps)?;
    }
    Ok(())
}

/// The `.swap` files of a committed swap.
struct SwapFiles<'a> {
    all: Vec<SwapFile<'a>>,
    /// The base offsets of the `.log.swap` files.
    log_bases: Vec<Offset>,
}

struct SwapFile<'a> {
    name: &'a str,
    base: Offset,
}

impl<'a> SwapFiles<'a> {
    fn find(entries: &'a [DirEntry]) -> Self {
        let all =
            file_names(entries).filter_map(|name| Some(SwapFile { name, base: swap_base_offset(name)? })).collect();
        let log_bases = files_with_suffix(entries, ".log.swap").iter().map(|(base, _)| *base).collect();
        Self { all, log_bases }
    }

    fn indexes(&self) -> impl Iterator<Item = &SwapFile<'a>> {
        self.all.iter().filter(|file| !file.name.ends_with(".log.swap"))
    }

    fn has_index(&self, base: Offset) -> bool {
        self.indexes().any(|index| index.base == base)
    }

    /// Returns whether the new `.log` file at `base` is already in place. Indexes are renamed last, so a `.swap` index
    /// without a `.log.swap` file shows that it is.
    fn is_installed(&self, base: Offset) -> bool {
        !self.log_bases.contains(&base) && self.all.iter().any(|file| file.base == base)
    }

    /// Returns the combined offset range of the `.log.swap` files, or `None` if there are none.
    fn covered_offsets(&self, dir: &PartitionDir, entries: &[DirEntry]) -> Result<Option<Range<Offset>>> {
        let segments: Vec<_> = files_with_suffix(entries, ".log").iter().map(|(base, _)| *base).collect();
        let mut covered: Option<Range<Offset>> = None;
        for &base in &self.log_bases {
            let end = swap_end_offset(&*dir.storage, &dir.path, base, &segments)?;
            covered = match covered {
                Some(covered) => Some(covered.start.min(base)..covered.end.max(end)),
                None => Some(base..end),
            };
        }
        Ok(covered)
    }

    fn has_corruption(&self, dir: &PartitionDir) -> Result<bool> {
        for &base in &self.log_bases {
            if is_swap_corrupt(&*dir.storage, &dir.path, base)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes the files of the old segments that the `.log.swap` files replace.
    fn remove_replaced_files(&self, dir: &PartitionDir, entries: &[DirEntry]) -> Result<()> {
        let Some(covered) = self.covered_offsets(dir, entries)? else { return Ok(()) };
        let is_old = |base| !self.is_installed(base) && (self.log_bases.contains(&base) || covered.contains(&base));
        if self.has_corruption(dir)? {
            for (base, _) in files_with_suffix(entries, ".log") {
                if is_old(base) {
                    trace::warn!(dir, "setting aside segment {base}, whose replacement is corrupt");
                    quarantine(dir, base, &mut Vec::new())?;
                }
            }
        }
        for name in file_names(entries) {
            // Producer snapshots remain valid, because they describe the state before their offset.
            if file_base_offset(name).is_some_and(is_old) && !name.ends_with(".snapshot") {
                dir.remove(name)?;
            }
        }
        Ok(())
    }

    /// Gives the `.log.swap` files their final names, in ascending order.
    fn rename_logs(&self, dir: &PartitionDir) -> Result<()> {
        // After a crash, a renamed `.log` file is recognized as new only by its `.swap` index. If any new segment has
        // no index, sync after each rename, so that the renames become durable in order.
        let sync_each_rename = self.log_bases.iter().any(|base| !self.has_index(*base));
        let sorted_bases: SortedSet<Offset> = self.log_bases.iter().copied().collect();
        for base in sorted_bases {
            remove_swap_suffix(dir, &SegmentFileName::new(base, ".log.swap").to_string())?;
            if sync_each_rename {
                dir.sync_directory()?;
            }
        }
        Ok(())
    }
}

fn remove_swap_suffix(dir: &PartitionDir, name: &str) -> Result<()> {
    let from = dir.join(name);
    let to = dir.join(name.strip_suffix(".swap").unwrap_or(name));
    // Rename through a handle, because readers may have the file open after a failed truncation.
    dir.storage.open(&from, 0).and_then(|file| file.rename(&to)).map_err(|error| Error::io("rename", from, error))
}
