//! Finds the message formats of Kafka before 0.11 in a broker's segments, before anything is done with the files.

use std::path::Path;

use crate::error::{Error, Result};
use crate::segment::{SegmentFileName, find_legacy_message};
use crate::storage::directory::if_exists;
use crate::storage::{DirEntry, Storage, formats};

/// Returns [`Error::LegacyFormat`] if a segment among the `entries` of `directory` has a v0 or v1 message. Reads
/// nothing if the partition has flags, because it has then been opened before.
pub(crate) fn check_foreign_segments(storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Result<()> {
    if entries.iter().any(|entry| entry.name == formats::FLAGS.name) {
        return Ok(());
    }
    for entry in entries {
        if entry.len > 0 && SegmentFileName::parse_offset(&entry.name, ".log").is_some() {
            check_no_legacy_messages(storage, &directory.join(&entry.name))?;
        }
    }
    Ok(())
}

/// Returns [`Error::LegacyFormat`] if the segment at `path` has a v0 or v1 message. A missing file has none.
pub(crate) fn check_no_legacy_messages(storage: &dyn Storage, path: &Path) -> Result<()> {
    let read_error = |error| Error::io("read", path, error);
    let Some(file) = if_exists(storage.open_read_only(path)).map_err(read_error)? else { return Ok(()) };
    match find_legacy_message(&*file).map_err(read_error)? {
        Some((position, magic)) => Err(Error::LegacyFormat { path: path.to_owned(), position, magic }),
        None => Ok(()),
    }
}
