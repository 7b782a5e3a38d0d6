//! Reads an index file without opening its segment.

use std::io;
use std::path::Path;

use crate::error::{Corruption, Error};
use crate::segment::files::FileKind;
use crate::storage::FileStorage;
use crate::storage::checkpoint::read_all;
use crate::types::Offset;

/// No index is larger than the largest segment.
const MAX_FILE_BYTES: u64 = 1 << 31;
/// The most bytes to read from an index file that serves only as a hint.
pub(super) const MAX_INDEX_BYTES: u64 = 64 << 20;

/// Passes the base offset and the contents of the file at `path` to `parse`.
pub(super) fn read_index<T>(
    path: &Path,
    kind: FileKind,
    parse: fn(Offset, &[u8]) -> Result<T, Corruption>,
) -> Result<T, Error> {
    let base_offset = kind.parse_base_offset(path)?;
    // Reading a mapped file would crash the process if its writer truncated it.
    let storage = FileStorage::new();
    let Some(bytes) = read_all(&storage, path, MAX_FILE_BYTES)? else {
        return Err(Error::io("open", path, io::ErrorKind::NotFound.into()));
    };
    parse(base_offset, &bytes).map_err(|reason| Error::CorruptFile { path: path.to_owned(), reason })
}

/// Removes the entries of zeros with which a Kafka broker preallocates an index.
pub(super) fn trim_padding(bytes: &[u8], entry_bytes: usize) -> &[u8] {
    // A single entry can be all zeros, and an incomplete one is for the parser to report.
    if bytes.len() == entry_bytes || !bytes.len().is_multiple_of(entry_bytes) {
        return bytes;
    }
    match bytes.iter().rposition(|byte| *byte != 0) {
        Some(last_nonzero) => &bytes[..(last_nonzero + 1).next_multiple_of(entry_bytes)],
        None => &[],
    }
}
