//! Crash-safe replacement of segments by their cleaned versions, like Kafka's `replaceSegments`.
//!
//! 1. Rename the new segments from `.cleaned` to `.swap`. The first segment is renamed last, once the other renames are
//!    durable. That rename is the commit point, after which recovery completes the swap.
//! 2. Rename the old segments to `.<n>.deleted`.
//! 3. Remove the `.swap` suffix from the new `.log` files and, once that is durable, from their indexes.
//! 4. Publish the new segments to readers, and delete the producer snapshots that no longer match a segment.
//!
//! A power loss can reorder unsynced renames, so a directory sync separates any two that depend on each other. Appends
//! wait for these syncs, so a swap normally performs at most five syncs, regardless of the number of segments.
//!
//! Recovery discards the new segments while any file of the first one is still named `.cleaned`. Leftovers of earlier
//! attempts are therefore removed before step 1: a stale `.cleaned` file with a lower base offset would make this swap
//! look uncommitted.
//!
//! After a crash in step 3, recovery recognizes a new `.log` file by its index, which is still named `.swap`. If a
//! segment has no index, the `.log` files are instead renamed in ascending order with a sync after each.
//!
//! A failure in step 1 is rolled back. A later failure poisons the partition, which then rejects writes until it is
//! reopened. Reopening completes the swap. The old files are kept until their last reader is dropped.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use crate::error::Result;
use crate::partition::metadata::file_names::file_base_offset;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::segment::{Segment, SegmentConfig, SegmentFileName};
use crate::storage::directory::restrict_access;
use crate::types::Offset;
use crate::util::collections::SortedSet;

/// Creates an empty `.cleaned` segment whose permissions deny access to users who cannot read all the `.log` files in
/// `sources`.
pub(crate) fn create(dir: &PartitionDir, base: Offset, config: &SegmentConfig, sources: &[PathBuf]) -> Result<Segment> {
    dir.cleaned_segments.fetch_add(1, Ordering::Relaxed);
    let segment = Segment::create_cleaned(&dir.storage, &dir.path, base, config)?;
    for source in sources {
        restrict_access(&*dir.storage, &segment.reader().path(), source)?;
    }
    Ok(segment)
}

/// Removes all `.cleaned` and `.swap` files except the `.cleaned` files of `new`.
pub(crate) fn remove_stale_files(dir: &PartitionDir, new: &[Segment]) -> Result<()> {
    // Listing takes time proportional to the number of segments, so skip it if `new` accounts for all `.cleaned`
    // segments created since the last swap.
    if dir.cleaned_segments.load(Ordering::Relaxed) == new.len() {
        return Ok(());
    }
    for entry in dir.list()? {
        let cleaned = entry.name.strip_suffix(".cleaned");
        let swap = entry.name.strip_suffix(".swap");
        let Some(base) = cleaned.or(swap).and_then(file_base_offset) else { continue };
        let belongs_to_new = cleaned.is_some() && new.iter().any(|segment| segment.base_offset() == base);
        if !belongs_to_new {
            dir.remove(&entry.name)?;
        }
    }
    Ok(())
}

/// Renames the new segments to `.swap` (step 1).
pub(crate) fn commit(dir: &PartitionDir, new: &[Segment]) -> Result<()> {
    let Some((first, others)) = new.split_first() else { return Ok(()) };
    if !others.is_empty() {
        for segment in others.iter().rev() {
            segment.files().rename_to_swap()?;
        }
        dir.sync_directory()?;
    }
    first.files().rename_to_swap()?;
    dir.sync_directory()
}

/// Undoes step 1. The first segment is renamed back before anything is removed, so that recovery never mistakes a
/// partial set for a committed swap.
pub(crate) fn roll_back(dir: &PartitionDir, new: &[Segment]) -> Result<()> {
    if let Some(first) = new.first() {
        first.files().revert_to_cleaned()?;
    }
    dir.sync_directory()?;
    for entry in dir.list()? {
        if entry.name.strip_suffix(".swap").and_then(file_base_offset).is_some() {
            dir.remove(&entry.name)?;
        }
    }
    dir.sync_directory()
}

/// Makes step 2 durable, then gives the new segments their final names (step 3).
pub(crate) fn install(dir: &PartitionDir, new: &[Segment]) -> Result<()> {
    dir.sync_directory()?;
    let batch_renames = can_batch_renames(dir, new)?;
    for segment in new {
        segment.files().install_log()?;
        if !batch_renames {
            dir.sync_directory()?;
        }
    }
    dir.sync_directory()?;
    for segment in new {
        segment.files().install_indexes()?;
    }
    dir.cleaned_segments.store(0, Ordering::Relaxed);
    dir.sync_directory()
}

/// Returns whether the `.log` renames can share one directory sync. With several segments, each needs an index file
/// for recovery to recognize it. An index that is empty or could not be written may have no file.
fn can_batch_renames(dir: &PartitionDir, new: &[Segment]) -> Result<bool> {
    if new.len() < 2 {
        return Ok(true);
    }
    let names: SortedSet<_> = dir.list()?.into_iter().map(|entry| entry.name).collect();
    let has_index = |segment: &Segment| {
        let swap_name = |suffix: &str| SegmentFileName::new(segment.base_offset(), suffix).to_string();
        names.contains(&swap_name(".index.swap")) || names.contains(&swap_name(".timeindex.swap"))
    };
    Ok(new.iter().all(has_index))
}
