//! Supplies the offset index entries at which a scan can resume after corruption.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::file::MAX_INDEX_BYTES;
use super::offset_index::{IndexEntry, OffsetIndex, RawEntry};
use super::sparse_index::RelativeEntry as _;
use super::table::TableEntry as _;
use crate::segment::files::{FileKind, SegmentFiles};
use crate::storage::directory::if_exists;
use crate::storage::unreadable::read_or_zeros;
use crate::storage::{Storage, StorageFile};
use crate::types::Offset;

/// Where a scan finds the offset index, which it reads only after an invalid batch.
#[derive(Clone, Debug)]
pub(crate) enum IndexSource<'a> {
    None,
    Borrowed(&'a OffsetIndex),
    Shared(Arc<OffsetIndex>),
    /// The index file of an open segment.
    Files(&'a SegmentFiles),
    /// The index file next to the `.log` or `.log.swap` file at this path.
    NextTo(&'a dyn Storage, &'a Path),
}

impl IndexSource<'_> {
    /// Returns the entries without checking them, because those of a partly damaged file are still of use.
    pub(crate) fn entries(&self, base_offset: Offset) -> io::Result<Vec<IndexEntry>> {
        match self {
            Self::None => Ok(Vec::new()),
            Self::Borrowed(index) => Ok(index.entries()),
            Self::Shared(index) => Ok(index.entries()),
            Self::Files(files) => match files.open_index(FileKind::OffsetIndex)? {
                Some(file) => read_entries(&*file, base_offset),
                None => Ok(Vec::new()),
            },
            Self::NextTo(storage, log) => {
                let name = log.file_name().unwrap_or_default().to_string_lossy().replace(".log", ".index");
                let Some(file) = if_exists(storage.open_read_only(&log.with_file_name(name)))? else {
                    return Ok(Vec::new());
                };
                read_entries(&*file, base_offset)
            }
        }
    }
}

fn read_entries(file: &dyn StorageFile, base_offset: Offset) -> io::Result<Vec<IndexEntry>> {
    let bytes = read_or_zeros(file, 0..file.len()?.min(MAX_INDEX_BYTES))?;
    let (entries, _) = bytes.as_chunks::<{ RawEntry::BYTES }>();
    Ok(entries.iter().map(|entry| RawEntry::parse(entry).to_absolute(base_offset)).collect())
}
