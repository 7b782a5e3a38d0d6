//! Finds where the data ends in a `.log` file that may be preallocated, and that another process may be writing.
//!
//! A batch can end in zeros, so only a scan can tell where the preallocated zeros begin.

use std::io;
use std::time::Duration;

use super::bounds::ReadBounds;
use super::file_scan::{FileScan, Region};
use super::files::{FileKind, SegmentFiles};
use super::index::source::IndexSource;
use super::validator::ExpectedOffset;
use crate::error::Corruption;
use crate::types::Offset;
use crate::util::sync::Signal;

/// The pauses after which an incomplete last batch is read again. Only time distinguishes a write in progress from
/// one that a crash has torn.
const PAUSES_MS: [u64; 4] = [1, 10, 40, 200];

/// Returns the length of the file without its preallocated zeros, and without a batch that is being written. The result
/// includes any corrupt bytes, so that reads report them.
pub(super) fn find_data_end(files: &SegmentFiles, base_offset: Offset) -> io::Result<u64> {
    let mut scan = FileScan::new(&**files.log(), base_offset, &ReadBounds::default())?;
    // The index only shortens the scan, so the segment also opens if the index is inaccessible.
    let index = IndexSource::Files(files);
    if let Ok(entries) = index.entries(base_offset) {
        scan.set_index_source(index);
        if let Some(last) = entries.into_iter().rfind(|entry| entry.position > 0) {
            scan.seek(last)?;
        }
    }
    while let Some((bytes, region)) = scan.next_region()? {
        // Invalid bytes that no valid batch follows may be a write in progress. If the writer completes that batch, the
        // data ends before it. Otherwise the bytes are corrupt, and count as data.
        let is_past_data = match region {
            Region::Zeros => true,
            Region::Corrupt { reason, resume_offset: None } if reason != Corruption::Unreadable => {
                wait_for_batch(files, base_offset, bytes.start, scan.next_offset())?
            }
            Region::Batch(..) | Region::Corrupt { .. } | Region::Legacy => false,
        };
        if is_past_data {
            return Ok(bytes.start);
        }
    }
    Ok(scan.position())
}

/// Returns whether a writer turns the invalid bytes at `position` into a valid batch that starts at or after `offset`.
fn wait_for_batch(files: &SegmentFiles, base_offset: Offset, position: u64, offset: Offset) -> io::Result<bool> {
    for pause in PAUSES_MS {
        Signal::default().wait(Duration::from_millis(pause));
        // Only a new handle sees that the file has grown.
        let file = files.storage().open_read_only(&files.path(FileKind::Log))?;
        let mut scan = FileScan::new(&*file, base_offset, &ReadBounds::default())?;
        scan.move_to(position, ExpectedOffset::at_least(offset));
        // Check for an interrupted write before verifying. In the other order, the writer could complete the batch
        // between the two checks. Both would then fail, and the batch would count as corrupt.
        let is_interrupted = scan.is_interrupted_write()?;
        if scan.verify()?.is_ok() {
            return Ok(true);
        }
        if !is_interrupted {
            break;
        }
    }
    Ok(false)
}
