//! Cleans up the files that a crash left in a partition directory, like Kafka's `LogLoader`. A *swap* replaces segments
//! with rewritten ones, which are named `.cleaned` at first and `.swap` once it commits (see `segment_swap.rs`).
//!
//! - `.deleted` and `.tmp` files are removed.
//! - A `.cleaned` file indicates an uncommitted swap. All `.swap` files with the same or a higher base offset are
//!   removed, and then the `.cleaned` file.
//! - Remaining `.log.swap` files belong to a committed swap. They replace the segments that share a base offset with
//!   them or start within their combined offset range.
//! - A `.log.swap` file that follows all segments holds a shortened batch (see `batch_split.rs`). The original batch is
//!   removed from the last segment.
//! - An index loses its `.swap` suffix only after the `.log.swap` file has been renamed. A `.swap` index without a
//!   `.log.swap` file therefore belongs to a new segment that is already in place.
//! - Indexes without a `.log` file are removed.
//! - Unrecognized files are left alone.
//!
//! A power loss can reorder unsynced directory changes, so dependent steps are separated by a sync. The cleanup can be
//! interrupted at any point and repeated with the same result.

use std::collections::BTreeSet;
use std::ops::Range;

use super::batch_split;
use super::merged_segments::swap_end_offset;
use super::partition_dir::{
    FLAGS_FILE, PartitionDir, SYNC_FAILED_FILE, file_base_offset, is_leftover, parse_base_offset,
};
use super::snapshot_files::SnapshotFiles;
use crate::error::{Error, Result};
use crate::journal::Marker;
use crate::segment::Segment;
use crate::storage::DirEntry;
use crate::types::Offset;

/// Opens the segment with the given base offset and file size.
type OpenSegment<'a> = &'a dyn Fn(Offset, u64) -> Result<Segment>;

/// The files that remain after the cleanup.
#[derive(Debug)]
pub(super) struct DirectoryContents {
    /// Base offset and file size of each segment, in ascending order.
    pub(super) segment_files: Vec<(Offset, u64)>,
    pub(super) snapshots: SnapshotFiles,
    /// Whether the flags file exists. A directory that was copied from a Kafka broker has none.
    pub(super) has_flags: bool,
    /// Whether `sync-failed.taffrail` exists.
    pub(super) has_failed_sync: bool,
    pub(super) journal_markers: Vec<Marker>,
}

/// Removes leftover files, completes any interrupted swap, and returns the remaining files.
///
/// Adds the base offsets of the segments that it swaps in to `replaced`, even if it then fails.
pub(super) fn clean_up_directory(
    dir: &PartitionDir,
    replaced: &mut BTreeSet<Offset>,
    open_segment: OpenSegment<'_>,
) -> Result<DirectoryContents> {
    let entries = dir.take_listing()?;
    dir.check_no_unfinished_export(&entries)?;
    let is_compaction_file = |name: &str| {
        let name = name.strip_suffix(".cleaned").or_else(|| name.strip_suffix(".swap"));
        name.and_then(file_base_offset).is_some()
    };
    if entries.iter().any(|entry| is_compaction_file(&entry.name)) {
        // The previous process may not have synced its renames. Make them durable before acting on them.
        dir.sync_directory()?;
    }
    let mut changed = remove_leftovers(dir, &entries)?;
    let entries = if changed { dir.list()? } else { entries };
    let swapped = complete_interrupted_swap(dir, &entries, replaced, open_segment)?;
    changed |= swapped;
    let entries = if swapped { dir.list()? } else { entries };
    let segment_files: Vec<_> = entries.iter().filter_map(as_segment_file).collect();
    let log_bases: BTreeSet<_> = segment_files.iter().map(|(base, _)| *base).collect();
    for entry in &entries {
        let index_base =
            [".index", ".timeindex", ".txnindex"].iter().find_map(|suffix| parse_base_offset(&entry.name, suffix));
        if index_base.is_some_and(|base| !log_bases.contains(&base)) {
            dir.remove(&entry.name)?;
            changed = true;
        }
    }
    if changed {
        dir.sync_directory()?;
    }
    let has_flags = entries.iter().any(|entry| entry.name == FLAGS_FILE);
    let has_failed_sync = entries.iter().any(|entry| entry.name == SYNC_FAILED_FILE);
    Ok(DirectoryContents {
        segment_files,
        has_flags,
        has_failed_sync,
        journal_markers: Marker::find(&dir.path, &entries),
        snapshots: SnapshotFiles::from_entries(&entries),
    })
}

/// Returns the base offset and size of a `.log` file, or `None` for any other entry.
fn as_segment_file(entry: &DirEntry) -> Option<(Offset, u64)> {
    parse_base_offset(&entry.name, ".log").filter(|_| !entry.is_directory).map(|base| (base, entry.len))
}

/// Removes temporary files and uncommitted `.swap` files. Returns whether anything was removed.
fn remove_leftovers(dir: &PartitionDir, entries: &[DirEntry]) -> Result<bool> {
    let files = || entries.iter().filter(|entry| !entry.is_directory).map(|entry| entry.name.as_str());
    let min_cleaned = files().filter_map(|name| file_base_offset(name.strip_suffix(".cleaned")?)).min();
    let is_unfinished = |name: &&str| {
        let swap_base = name.strip_suffix(".swap").and_then(file_base_offset);
        swap_base.is_some_and(|base| min_cleaned.is_some_and(|min_cleaned| base >= min_cleaned))
    };
    let mut changed = false;
    for name in files().filter(is_unfinished) {
        dir.remove(name)?;
        changed = true;
    }
    if changed {
        // A `.swap` file that outlived the `.cleaned` file would look committed.
        dir.sync_directory()?;
    }
    for name in files().filter(|name| is_leftover(name)) {
        dir.remove(name)?;
        changed = true;
    }
    Ok(changed)
}

/// Completes a committed swap, and returns `false` if there was none.
fn complete_interrupted_swap(
    dir: &PartitionDir,
    entries: &[DirEntry],
    replaced: &mut BTreeSet<Offset>,
    open_segment: OpenSegment<'_>,
) -> Result<bool> {
    let files = || entries.iter().filter(|entry| !entry.is_directory).map(|entry| entry.name.as_str());
    let swaps: Vec<(&str, Offset)> =
        files().filter_map(|name| Some((name, file_base_offset(name.strip_suffix(".swap")?)?))).collect();
    if swaps.is_empty() {
        return Ok(false);
    }
    replaced.extend(swaps.iter().map(|(_, base)| *base));
    let log_bases: Vec<Offset> = swaps.iter().filter_map(|(name, _)| parse_base_offset(name, ".log.swap")).collect();
    let last_segment = entries.iter().filter_map(as_segment_file).max();
    if let (&[swap], Some((last, len))) = (log_bases.as_slice(), last_segment)
        && last < swap
    {
        batch_split::remove_original(open_segment(last, len)?, swap)?;
    }
    let segments: Vec<Offset> = entries.iter().filter_map(as_segment_file).map(|(base, _)| base).collect();
    let mut range: Option<Range<Offset>> = None;
    for base in &log_bases {
        let next = swap_end_offset(&*dir.storage, &dir.path, *base, &segments)?;
        let covered = range.unwrap_or(*base..next);
        range = Some(covered.start.min(*base)..covered.end.max(next));
    }
    // Indexes are renamed last, so a `.swap` index without a `.log.swap` means that the new `.log` file is in place.
    let is_installed = |base: &Offset| !log_bases.contains(base) && swaps.iter().any(|(_, swap)| swap == base);
    for name in files() {
        let Some(base) = file_base_offset(name).filter(|base| !is_installed(base)) else { continue };
        let is_old = log_bases.contains(&base) || range.as_ref().is_some_and(|range| range.contains(&base));
        // Producer snapshots remain valid, because they describe the state before their offset.
        let should_remove = is_old && !name.ends_with(".snapshot");
        if should_remove {
            dir.remove(name)?;
        }
    }
    dir.sync_directory()?;
    let swap_files = |is_log: bool| swaps.iter().filter(move |(name, _)| name.ends_with(".log.swap") == is_log);
    // After a crash, a renamed `.log` file is recognized as new only by its `.swap` index. If any new segment has no
    // index, sync after each rename, so that the renames become durable in order.
    let has_index = |base: &Offset| swap_files(false).any(|(_, swap)| swap == base);
    let batch_renames = log_bases.iter().all(has_index);
    for base in log_bases.iter().copied().collect::<BTreeSet<_>>() {
        remove_swap_suffix(dir, &format!("{:020}.log.swap", base.0))?;
        if !batch_renames {
            dir.sync_directory()?;
        }
    }
    dir.sync_directory()?;
    swap_files(false).try_for_each(|(name, _)| remove_swap_suffix(dir, name))?;
    Ok(true)
}

fn remove_swap_suffix(dir: &PartitionDir, name: &str) -> Result<()> {
    let (from, to) = (dir.join(name), dir.join(name.strip_suffix(".swap").unwrap_or(name)));
    // Rename through a handle, because readers may have the file open after a failed truncation.
    dir.storage.open(&from, 0).and_then(|file| file.rename(&to)).map_err(|error| Error::io("rename", from, error))
}
