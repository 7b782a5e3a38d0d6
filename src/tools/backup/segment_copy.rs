//! Names and describes the copy of one segment in a backup.

use std::path::PathBuf;

use super::staging::Staging;
use crate::log::manager::backup_dir::{BackupDir, FileCopy};
use crate::partition::BatchLocation;
use crate::segment::SegmentFileName;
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

/// Returns the file that has the end of `copy`, and the position in the segment of that file's first byte.
pub(super) fn locate_copy(dir: &BackupDir, name: &TopicPartition, base: Offset, copy: &FileCopy) -> (PathBuf, u64) {
    if copy.is_staged() {
        (dir.staged_path(copy.staged), copy.reused)
    } else {
        (dir.path(&name.to_string(), &segment_name(base)), 0)
    }
}
