//! Names, describes and reads the copy of one segment in a backup.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::staging::Staging;
use crate::directory::backup_dir::{BackupDir, FileCopy};
use crate::partition::BatchLocation;
use crate::segment::SegmentFileName;
use crate::storage::StorageFile;
use crate::types::{Offset, TopicPartition};

pub(super) fn empty_segment(base: Offset, staging: &mut Staging<'_>) -> FileCopy {
    staging.continue_file(FileCopy { end_offset: base, ..FileCopy::default() })
}

/// Returns `copy`, updated so that `batch` is its last batch.
pub(super) const fn ending_with(copy: FileCopy, batch: &BatchLocation) -> FileCopy {
    let len = batch.position + batch.header.size();
    let end_offset = batch.header.next_offset();
    FileCopy { len, last_batch_position: batch.position, end_offset, ..copy }
}

pub(super) fn segment_name(base: Offset) -> String {
    SegmentFileName::log(base).to_string()
}

/// Returns the base offset in the name of a segment file, or `None` for any other file.
pub(super) fn parse_segment_name(name: &str) -> Option<Offset> {
    let digits = name.strip_suffix(".log")?;
    digits.parse().ok().map(Offset)
}

/// Reads the copy of a segment as it will be once the backup commits.
pub(super) struct CopyReader {
    /// The reused and the staged file, each with the byte positions that it has in the segment.
    parts: Vec<(Arc<dyn StorageFile>, Range<u64>)>,
}

impl CopyReader {
    /// Fails if the size of the reused file has changed since the previous backup.
    pub(super) fn open(dir: &BackupDir, name: &TopicPartition, base: Offset, copy: &FileCopy) -> io::Result<Self> {
        let mut parts = Vec::new();
        if copy.reused > 0 {
            let file = dir.storage.open_read_only(&dir.path(&name.to_string(), &segment_name(base)))?;
            if file.len()? != copy.reused {
                return Err(io::ErrorKind::InvalidData.into());
            }
            parts.push((file, 0..copy.reused));
        }
        if copy.is_staged() {
            let file = dir.storage.open_read_only(&dir.staged_path(copy.staged))?;
            parts.push((file, copy.reused..copy.len));
        }
        Ok(Self { parts })
    }

    /// Returns fewer bytes if the copy ends within `range`.
    pub(super) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for (file, part) in &self.parts {
            let start = range.start.max(part.start);
            let end = range.end.min(part.end);
            if start < end {
                bytes.extend_from_slice(&file.read(start - part.start..end - part.start)?);
            }
        }
        Ok(bytes)
    }
}
