//! Removes the transaction indexes that remain when a directory is copied over an older copy of itself.
//!
//! A segment without aborts has no transaction index, so copying it leaves the older one in place. That *stale* index
//! would hide committed records. If the partition has never had an abort, the index's checksum remains too.

use std::path::PathBuf;

use super::leftover_files::DirectoryContents;
use super::merged_segments::{ScannedFile, StoredBatch};
use crate::error::{Error, Result};
use crate::partition::corruption::findings_store::read_findings;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::state::{ProducerState, parse_control_record};
use crate::partition::producers::txn_index_checksums::TxnIndexChecksums;
use crate::record::ControlRecord;
use crate::segment::{AbortedTransaction, SegmentFileName, TxnIndex};
use crate::storage::checkpoint::read_all;
use crate::types::{Offset, Timestamp};
use crate::util::trace;

/// Enough for an entry for every batch of the largest segment.
const MAX_INDEX_BYTES: u64 = 1 << 30;

/// What the batches of a segment say about its transaction index.
enum Verdict {
    /// An entry has its abort marker.
    Confirmed,
    /// The segment is intact and aborts no transaction, and no lost marker explains an entry.
    Stale,
    /// A file is damaged, or a repair may have dropped the markers.
    Unknown,
}

/// Removes the stale transaction indexes and their checksums, and returns their paths.
pub(super) fn remove_stale_txn_indexes(dir: &PartitionDir, contents: &DirectoryContents) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    if contents.txn_index_files.is_empty() {
        return Ok(removed);
    }
    let mut checksums = TxnIndexChecksums::read(dir)?;
    // The checksums are in one file, so one confirmed index vouches for all that have a checksum.
    let mut are_checksums_current = false;
    for &(base, _) in contents.txn_index_files.iter().rev() {
        if are_checksums_current && checksums.contains(base) {
            continue;
        }
        let Ok(index) = contents.segment_files.binary_search_by_key(&base, |(other, _)| *other) else { continue };
        let end = contents.segment_files.get(index + 1).map_or(Offset::MAX, |(next, _)| *next);
        let name = SegmentFileName::new(base, ".txnindex").to_string();
        match compare(dir, base, end, &read_entries(dir, &name, base)?)? {
            Verdict::Confirmed => are_checksums_current |= checksums.contains(base),
            Verdict::Unknown => {}
            Verdict::Stale => {
                trace::warn!(dir, "removing {name}, because its segment has no aborted transaction");
                checksums.forget(dir, base);
                dir.remove(&name)?;
                dir.sync_directory()?;
                removed.push(dir.join(&name));
            }
        }
    }
    Ok(removed)
}

/// Returns no entries for a corrupt index, which recovery rebuilds later.
fn read_entries(dir: &PartitionDir, name: &str, base: Offset) -> Result<Vec<AbortedTransaction>> {
    let bytes = match read_all(&*dir.storage, &dir.join(name), MAX_INDEX_BYTES) {
        Err(Error::CorruptFile { .. }) => return Ok(Vec::new()),
        result => result?.unwrap_or_default(),
    };
    let Ok(index) = TxnIndex::from_bytes(base, &bytes) else { return Ok(Vec::new()) };
    Ok(index.entries())
}

/// Compares the entries of an index with the segment that covers `base..end`.
///
/// If a marker was lost, a valid entry ends in an offset gap, or at the producer's next batch.
fn compare(dir: &PartitionDir, base: Offset, end: Offset, entries: &[AbortedTransaction]) -> Result<Verdict> {
    let Some(first) = entries.first() else { return Ok(Verdict::Unknown) };
    let file = ScannedFile::open(&*dir.storage, &dir.path, base, "")?;
    let mut batches = file.batches_from(first.last_offset)?;
    let mut is_contradicted = false;
    for entry in entries {
        batches.skip_below(entry.last_offset)?;
        let may_be_valid = match &batches.current {
            // The entry ends in an offset gap.
            Some(batch) if batch.header.base_offset() > entry.last_offset => true,
            Some(batch) if is_abort_marker(batch) => return Ok(Verdict::Confirmed),
            // The transaction has started in an earlier segment, and this may be its producer's next batch.
            Some(batch) => entry.first_offset < base && batch.header.producer_id() == Some(entry.producer_id),
            // Recovery itself drops the entries beyond the end of the log.
            None if end == Offset::MAX => break,
            // The entry may end in a gap between the last batch and the next segment.
            None => entry.last_offset < end,
        };
        if may_be_valid {
            return Ok(Verdict::Unknown);
        }
        is_contradicted = true;
    }
    let is_stale = is_contradicted && !has_known_damage(dir)? && !may_have_aborts(&file)?;
    Ok(if is_stale { Verdict::Stale } else { Verdict::Unknown })
}

/// Returns whether the indexes may have been derived from damaged batches. Recovery itself derives those again.
fn has_known_damage(dir: &PartitionDir) -> Result<bool> {
    match read_findings(&*dir.storage, &dir.path) {
        Ok(findings) => Ok(!findings.ranges.is_empty() || findings.replay_from.is_some()),
        Err(Error::CorruptFile { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}

fn may_have_aborts(file: &ScannedFile<'_>) -> Result<bool> {
    let mut producers = ProducerState::default();
    let mut batches = file.batches()?;
    while let Some(batch) = &batches.current {
        let aborted = producers.apply(&batch.header, parse_control_record(&batch.header, &batch.bytes), Timestamp(0));
        if aborted.is_some() || is_abort_marker(batch) {
            return Ok(true);
        }
        batches.advance()?;
    }
    Ok(batches.has_corruption)
}

fn is_abort_marker(batch: &StoredBatch) -> bool {
    matches!(parse_control_record(&batch.header, &batch.bytes), Some(ControlRecord::Abort { .. }))
}
