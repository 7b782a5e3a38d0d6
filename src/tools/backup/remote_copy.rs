//! Adds the records that a partition has only in the object store to a backup, as ordinary segments.
//!
//! The download comes after the cut is chosen, because it can take days and those records no longer change. Copies of
//! segments that have since left the log's disk are kept if they match the checksums in the store, so only the offsets
//! between them are downloaded.

use std::ops::{ControlFlow, Range};

use super::segment_copy::{CopyReader, empty_segment, ending_with};
use super::staging::Staging;
use crate::directory::backup_dir::FileCopy;
use crate::error::{Error, Result};
use crate::partition::RemoteRecords;
use crate::record::header::crc32c;
use crate::types::{Offset, TopicPartition};
use crate::util::collections::SortedMap;

/// Completes the segments of one partition below its local log start offset.
pub(super) struct RemoteCopy<'a, 'b> {
    pub(super) name: &'a TopicPartition,
    pub(super) remote: &'a RemoteRecords,
    pub(super) segment_bytes: u32,
    /// All segments of the copy, by base offset.
    pub(super) segments: &'a mut SortedMap<Offset, FileCopy>,
    pub(super) staging: &'a mut Staging<'b>,
}

impl RemoteCopy<'_, '_> {
    /// Returns the copy's log start offset, which is higher than expected if retention has overtaken the download.
    pub(super) fn run(mut self) -> Result<Offset> {
        let Range { mut start, end } = self.remote.offsets;
        self.remove_outdated()?;
        while let Err(error) = self.fill_gaps(start..end) {
            let Error::LogChanged { offset: new_log_start } = error else { return Err(error) };
            // Retention has deleted the next records from the store.
            start = new_log_start.min(end);
        }
        let first_local = self.first_local_base();
        self.segments.retain(|base, copy| *base >= first_local || copy.end_offset > start);
        Ok(start)
    }

    /// Returns the base offset of the segment that contains the local log start offset. The segments before it are
    /// *evicted*: the log has their records only in the store.
    fn first_local_base(&self) -> Offset {
        let last_below = self.segments.range(..=self.remote.offsets.end).next_back();
        last_below.map_or(Offset::ZERO, |(base, _)| *base)
    }

    /// Removes the segments that are damaged, or whose records the log has replaced since they were copied.
    fn remove_outdated(&mut self) -> Result<()> {
        self.staging.flush()?;
        let evicted: Vec<_> =
            self.segments.range(..self.first_local_base()).map(|(base, copy)| (*base, *copy)).collect();
        for (base, copy) in evicted {
            match self.matches_store(base, &copy) {
                Ok(true) => {}
                Ok(false) | Err(Error::LogChanged { .. }) => {
                    self.segments.remove(&base);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns whether `copy` is readable, and has exactly the batches that the store has for its offsets.
    fn matches_store(&self, base: Offset, copy: &FileCopy) -> Result<bool> {
        let Ok(reader) = CopyReader::open(self.staging.dir, self.name, base, copy) else { return Ok(false) };
        let mut offset = base;
        let mut position = 0;
        while offset < copy.end_offset {
            let uploaded = self.remote.first_checksum(offset..copy.end_offset)?;
            let Ok(bytes) = reader.read(position..position + uploaded.len) else { return Ok(false) };
            if crc32c(&bytes) != uploaded.checksum {
                return Ok(false);
            }
            position += uploaded.len;
            offset = uploaded.end_offset;
        }
        Ok(position == copy.len)
    }

    /// Downloads the parts of `offsets` that no segment of the copy covers.
    fn fill_gaps(&mut self, offsets: Range<Offset>) -> Result<()> {
        let mut gaps = Vec::new();
        let mut position = offsets.start;
        for (&base, copy) in self.segments.range(..=offsets.end) {
            if position < base {
                gaps.push(position..base);
            }
            position = position.max(copy.end_offset);
        }
        for gap in gaps {
            self.remote.scan_as_segments(gap, self.segment_bytes, &mut |batch, bytes| {
                let mut copy = match self.segments.get(&batch.segment) {
                    Some(copy) if batch.position > 0 => *copy,
                    _ => empty_segment(batch.segment, self.staging),
                };
                self.staging.append(&mut copy, bytes)?;
                self.segments.insert(batch.segment, ending_with(copy, batch));
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(())
    }
}
