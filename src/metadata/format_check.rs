//! Refuses a log that another release has written in a format that this one does not support.
//!
//! Opening a log recovers its files before it decodes the metadata, so this check first reads them without changing
//! anything. The next start of the other release then finds the directory exactly as that release left it.

use std::path::Path;

use bytes::Bytes;

use super::feed::{decode_entry, parse_snapshot};
use crate::error::{Error, Result};
use crate::metadata::quorum::RaftLogLoader;
use crate::metadata::state_machine::{MAX_SNAPSHOT_BYTES, MetadataImage};
use crate::record::batches::Batches;
use crate::segment::{FileScan, ReadBounds, SegmentFileName};
use crate::storage::checkpoint::read_framed;
use crate::storage::directory::{METADATA_DIR, list};
use crate::storage::formats::{self, FramedFile, only_unsupported};
use crate::storage::{DirEntry, Storage};
use crate::types::Offset;

/// Fails with [`Error::UnsupportedVersion`] if the log or backup in `directory` has a file, a metadata record or an
/// event that this release does not know. Ignores every other problem.
pub(crate) fn check_formats(storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Result<()> {
    formats::check_tree(storage, directory, entries)?;
    if !entries.iter().any(|entry| entry.name == METADATA_DIR) {
        return Ok(());
    }
    let metadata_dir = directory.join(METADATA_DIR);
    for file in [formats::SNAPSHOT, formats::RECEIVED_SNAPSHOT] {
        only_unsupported(decode_snapshot(storage, &metadata_dir, file))?;
    }
    only_unsupported(decode_log(storage, &metadata_dir))
}

fn decode_snapshot(storage: &dyn Storage, directory: &Path, file: FramedFile) -> Result<()> {
    let path = directory.join(file.name);
    let Some(content) = read_framed(storage, &path, file.version, MAX_SNAPSHOT_BYTES)? else { return Ok(()) };
    let (_, bytes) = parse_snapshot(&content).map_err(|reason| Error::malformed_file(&path, reason))?;
    MetadataImage::restore(&bytes).map_err(|reason| reason.in_file(&path))?;
    Ok(())
}

/// Decodes the Raft records, and then the entries that no later record has replaced.
fn decode_log(storage: &dyn Storage, directory: &Path) -> Result<()> {
    let mut base_offsets = Vec::new();
    for entry in list(storage, directory)? {
        base_offsets.extend(SegmentFileName::parse_offset(&entry.name, ".log"));
    }
    base_offsets.sort_unstable();
    let mut loader = RaftLogLoader::default();
    for base_offset in base_offsets {
        replay_segment(storage, directory, base_offset, &mut loader)?;
    }
    let raft_log = loader.finish().map_err(|reason| Error::malformed_file(directory, reason))?;
    for entry in raft_log.entries() {
        decode_entry(entry).map_err(|reason| reason.in_file(directory))?;
    }
    Ok(())
}

/// Applies the records of a segment up to its first invalid batch, which may be an unsynced tail.
fn replay_segment(
    storage: &dyn Storage,
    directory: &Path,
    base_offset: Offset,
    loader: &mut RaftLogLoader,
) -> Result<()> {
    let path = directory.join(SegmentFileName::log(base_offset).to_string());
    let read_error = |error| Error::io("read", &path, error);
    let file = storage.open_read_only(&path).map_err(read_error)?;
    let mut scan = FileScan::new(&*file, base_offset, &ReadBounds::default()).map_err(read_error)?;
    while let Ok((header, bytes)) = scan.peek().map_err(read_error)? {
        let batches = Batches::parse(Bytes::copy_from_slice(bytes), bytes.len())?;
        for record in batches.iter().flat_map(|batch| batch.records()) {
            loader.replay(record.value().unwrap_or_default()).map_err(|reason| reason.in_file(&path))?;
        }
        scan.advance(&header);
    }
    Ok(())
}
