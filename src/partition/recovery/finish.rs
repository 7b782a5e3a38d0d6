//! The first step of recovery: completes the operations that were decided, but interrupted.
//!
//! Every recovery removes leftover files, completes swaps and replays the journal. A first open also undoes what other
//! programs can have left while the partition was closed: the remains of an older copy, and a Kafka broker's merged or
//! overflowed segments. Afterwards, the `.log` files are the segments of one log. Nothing here judges a loss.
//!
//! A file is *stale* if it remains of an older copy of the directory, over which the current one was copied. A segment
//! has *overflowed* if its offsets are too far apart for an index. A journal *stamp* is an empty file whose name says
//! which entries of the journal apply to this partition.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::journal_replay::JournalContents;
use super::leftover_files::{DirectoryContents, clean_up_directory};
use super::merged_segments::{Merge, find_merges, replace_sources};
use super::segment_opener::SegmentOpener;
use super::segment_removal::quarantine;
use super::segment_split::SegmentSplit;
use super::stale_segments::find_stale_segments;
use super::stale_txn_indexes::remove_stale_txn_indexes;
use crate::error::Result;
use crate::partition::journal::JournalStamp;
use crate::partition::metadata::inventory::Inventory;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::segment::{SegmentFileName, SegmentReader};
use crate::storage::directory::parent_of;
use crate::types::Offset;
use crate::util::collections::SortedSet;
use crate::util::trace;

/// The files that remained of an older copy of the directory.
#[derive(Debug, Default)]
pub(super) struct StaleFiles {
    /// The new paths of the segments that were set aside.
    pub(super) segments: Vec<PathBuf>,
    /// The paths of the transaction indexes that were removed.
    pub(super) txn_indexes: Vec<PathBuf>,
}

/// Returns the files that remain, and those that were stale.
///
/// Journal stamps remain only if the active segment or a file of the journal is missing.
pub(super) fn finish_interrupted_operations(opener: &mut SegmentOpener<'_>) -> Result<(DirectoryContents, StaleFiles)> {
    let mut contents = clean_up_and_list(opener)?;
    if !contents.journal_stamps.is_empty() {
        replay_journal(opener, &contents.journal_stamps)?;
        contents = clean_up_and_list(opener)?;
    }
    let mut stale = StaleFiles::default();
    if !opener.is_reopen() {
        loop {
            let has_changed = repair_foreign_files(opener, &mut contents, &mut stale)?;
            if !has_changed {
                break;
            }
            contents = clean_up_and_list(opener)?;
        }
    }
    Ok((contents, stale))
}

fn clean_up_and_list(opener: &mut SegmentOpener<'_>) -> Result<DirectoryContents> {
    let mut replaced = SortedSet::new();
    let result = clean_up_directory(opener.dir, &mut replaced, &|base, len| opener.open(base, len));
    opener.replaced.extend(replaced);
    result
}

/// Replays this partition's journal entries. A log replays the entries of all its partitions when it starts. This
/// is therefore needed only if that replay failed, on a reopen, or if the partition is opened without its log.
fn replay_journal(opener: &SegmentOpener<'_>, stamps: &[JournalStamp]) -> Result<()> {
    let storage = &*opener.dir.storage;
    let log_directory = parent_of(&opener.dir.path).unwrap_or(Path::new("."));
    let contents = JournalContents::read(storage, log_directory, stamps)?;
    let open_file = |base| {
        let is_current = |reader: &&Arc<SegmentReader>| reader.base_offset() == base && !reader.is_deleted();
        opener.open_segments.iter().find(is_current).map(|reader| Arc::clone(reader.log_file()))
    };
    for stamp in stamps {
        contents.replay(storage, stamp, &open_file)?;
    }
    Ok(())
}

/// Makes the first repair that a copied directory or a broker's directory needs. Returns `false` if it needs none.
/// Otherwise `contents` is outdated.
fn repair_foreign_files(
    opener: &SegmentOpener<'_>,
    contents: &mut DirectoryContents,
    stale: &mut StaleFiles,
) -> Result<bool> {
    let dir = opener.dir;
    let (stale_segments, merges) = find_overlaps(dir, contents)?;
    if !stale_segments.is_empty() {
        set_aside_stale_segments(dir, &stale_segments, &mut stale.segments)?;
        return Ok(true);
    }
    if !merges.is_empty() {
        let set_aside = |base| quarantine(dir, base, &mut Vec::new());
        for merge in &merges {
            replace_sources(dir, &mut contents.snapshots, merge, opener.config, &set_aside)?;
        }
        return Ok(true);
    }
    let is_import = !contents.has_flags;
    if is_import && let Some(split) = SegmentSplit::find(dir, &contents.segment_files, opener.config)? {
        split.commit(dir, &mut contents.snapshots)?;
        return Ok(true);
    }
    let removed = remove_stale_txn_indexes(dir, contents)?;
    let has_removed_any = !removed.is_empty();
    stale.txn_indexes.extend(removed);
    Ok(has_removed_any)
}

/// Returns the base offsets of the stale segments, and the merged segments.
fn find_overlaps(dir: &PartitionDir, contents: &DirectoryContents) -> Result<(Vec<Offset>, Vec<Merge>)> {
    let files = &contents.segment_files;
    if files.len() < 2 {
        return Ok((Vec::new(), Vec::new()));
    }
    let storage = &*dir.storage;
    let inventory = Inventory::read(storage, &dir.path)?;
    let stale = find_stale_segments(storage, &dir.path, files, &inventory)?;
    let merges = find_merges(storage, &dir.path, files, contents.has_flags, &inventory)?;
    Ok((stale, merges))
}

fn set_aside_stale_segments(dir: &PartitionDir, stale: &[Offset], new_paths: &mut Vec<PathBuf>) -> Result<()> {
    // The first segment can be the only evidence that the later ones are stale, so it goes last.
    for &base in stale.iter().rev() {
        trace::warn!(dir, "setting aside segment {base}, which remains of an older copy");
        dir.remove(&SegmentFileName::new(base, ".snapshot").to_string())?;
        quarantine(dir, base, new_paths)?;
        dir.sync_directory()?;
    }
    Ok(())
}
