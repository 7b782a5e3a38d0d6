//! Iterates over the records of a segment.

use std::collections::VecDeque;
use std::fmt;
use std::iter::FusedIterator;
use std::sync::Arc;

use super::bounds::ReadBounds;
use super::reader::SegmentReader;
use crate::error::Result;
use crate::record::owned::OwnedRecord;
use crate::types::Offset;

/// The size of one read from the segment.
const READ_BYTES: usize = 64 << 10;

/// An iterator over the records of a segment, returned by [`Segment::read`](super::Segment::read).
///
/// It ends at the end of the segment, or after it has returned one of the errors of [`SegmentReader::read`].
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct SegmentRecords {
    reader: Arc<SegmentReader>,
    /// The offset of the next read, or `None` after the last one.
    next_offset: Option<Offset>,
    buffered: VecDeque<OwnedRecord>,
}

impl fmt::Debug for SegmentRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentRecords").field("path", &self.reader.path()).finish_non_exhaustive()
    }
}

impl SegmentRecords {
    pub(super) fn new(reader: Arc<SegmentReader>, from: Offset) -> Self {
        let next_offset = Some(from.max(reader.base_offset()));
        Self { reader, next_offset, buffered: VecDeque::new() }
    }

    /// Buffers the records of one read. Returns the offset of the next read, or `None` at the end of the segment.
    fn fill_buffer(&mut self, from: Offset) -> Result<Option<Offset>> {
        let read = self.reader.read(from, READ_BYTES, &ReadBounds::default())?;
        for batch in &read.batches {
            if !batch.header().is_control() {
                self.buffered.extend(batch.owned_records().filter(|record| record.offset() >= from));
            }
        }
        if read.end_of_segment || read.batches.is_empty() { Ok(None) } else { Ok(Some(read.next_offset)) }
    }
}

impl Iterator for SegmentRecords {
    type Item = Result<OwnedRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.buffered.is_empty() {
            let from = self.next_offset.take()?;
            match self.fill_buffer(from) {
                Ok(next_offset) => self.next_offset = next_offset,
                Err(error) => return Some(Err(error)),
            }
        }
        self.buffered.pop_front().map(Ok)
    }
}

impl FusedIterator for SegmentRecords {}
