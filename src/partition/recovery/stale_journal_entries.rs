//! Recognizes the journal entries that remain when a log directory is copied over an older copy of itself.
//!
//! The file that ties those *stale* entries to their partition remains too, so they would be replayed, although the
//! segment may have been compacted or truncated since. A clean-shutdown file does not prove that the entries are stale,
//! because that file could itself remain of the older copy. Only a segment that contradicts the entries proves it.

use std::io;
use std::path::Path;

use crate::error::{Error, Result};
use crate::partition::journal::Entry;
use crate::partition::metadata::inventory::Inventory;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::segment::{FileScan, ReadBounds, Region};
use crate::storage::checkpoint::parent_directory;
use crate::storage::unreadable::read_or_zeros;
use crate::storage::{Storage, StorageFile};
use crate::types::{Offset, TopicPartition};

/// The position of a batch's checksum. The earlier fields can be torn even if the checksum is valid.
const CHECKSUM_POSITION: u64 = 17;

/// Returns whether `entries`, which are sorted by position, describe another version of the segment at `path`.
pub(super) fn are_stale(storage: &dyn Storage, path: &Path, file: &dyn StorageFile, entries: &[Entry]) -> Result<bool> {
    let Some(last) = entries.last() else { return Ok(false) };
    let directory = parent_directory(path);
    let read_error = |error| Error::io("read", path, error);
    let len = file.len().map_err(read_error)?;
    // The entries reach beyond the end of a segment that is known to be sealed and complete.
    if end_of(last) > len && Inventory::read(storage, directory)?.is_sealed_with_size(last.base_offset, len) {
        return Ok(true);
    }
    if !would_overwrite_data(file, entries).map_err(read_error)? {
        return Ok(false);
    }
    match first_contradicting_batch(file, last.base_offset, entries).map_err(read_error)? {
        // A contradiction above the recovery point proves nothing. There, a power loss can bring back the batch of a
        // failed write, which the entry must then overwrite.
        Some(offset) => Ok(offset < recovery_point(storage, directory)?),
        None => Ok(false),
    }
}

fn end_of(entry: &Entry) -> u64 {
    u64::from(entry.position) + entry.data.len() as u64
}

/// Returns whether an entry would change a byte that is not zero. Lost writes usually leave zeros or a short file, so
/// this check spares most replays a scan.
fn would_overwrite_data(file: &dyn StorageFile, entries: &[Entry]) -> io::Result<bool> {
    let len = file.len()?;
    for entry in entries.iter().filter(|entry| u64::from(entry.position) < len) {
        let stored = read_or_zeros(file, u64::from(entry.position)..end_of(entry).min(len))?;
        if stored.iter().zip(&entry.data).any(|(old, new)| *old != 0 && old != new) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the base offset of the first valid batch whose contents an entry would change.
fn first_contradicting_batch(
    file: &dyn StorageFile,
    base: Offset,
    mut entries: &[Entry],
) -> io::Result<Option<Offset>> {
    let mut scan = FileScan::new(file, base, &ReadBounds::default())?;
    while let Some((positions, region)) = scan.next_region()? {
        let Region::Batch(header, batch) = region else { continue };
        let passed = entries.iter().take_while(|entry| end_of(entry) <= positions.start).count();
        entries = &entries[passed..];
        for entry in entries.iter().take_while(|entry| u64::from(entry.position) < positions.end) {
            let entry_start = u64::from(entry.position);
            let start = entry_start.max(positions.start + CHECKSUM_POSITION);
            let stored = bytes_from(batch, start - positions.start);
            let journaled = bytes_from(&entry.data, start - entry_start);
            if stored.iter().zip(journaled).any(|(old, new)| old != new) {
                return Ok(Some(header.base_offset()));
            }
        }
    }
    Ok(None)
}

fn bytes_from(bytes: &[u8], position: u64) -> &[u8] {
    bytes.get(usize::try_from(position).unwrap_or(usize::MAX)..).unwrap_or_default()
}

/// Returns the offset below which the partition in `directory` needs no journal, according to its log's checkpoint.
fn recovery_point(storage: &dyn Storage, directory: &Path) -> Result<Offset> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let Ok(partition) = TopicPartition::from_directory_name(&name) else { return Ok(Offset::ZERO) };
    let kind = CheckpointKind::RecoveryPoint;
    let offsets = kind.read(storage, &parent_directory(directory).join(kind.file_name()))?;
    Ok(offsets.and_then(|offsets| offsets.get(&partition).copied()).unwrap_or_default())
}
