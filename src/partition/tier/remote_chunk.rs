//! Reads and searches a downloaded *chunk*: consecutive batches of a data object that share one checksum, and are
//! therefore downloaded together.

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;

use crate::error::{Corruption, Error, Result};
use crate::partition::OffsetAndTimestamp;
use crate::partition::read::raw_fetch::RawFetch;
use crate::record::batches::Batches;
use crate::record::header::BatchHeader;
use crate::segment::AbortedRange;
use crate::tiering::format::Chunk;
use crate::types::{Offset, Timestamp};

const INDEX_INTERVAL_BYTES: usize = 8 << 10;

/// Consecutive batches whose framing and offsets are valid.
pub(crate) struct RemoteChunk {
    /// The store and the key of the object.
    location: PathBuf,
    /// The position of `bytes` in the object.
    position: u64,
    offsets: Range<Offset>,
    bytes: Bytes,
    /// A sparse index, which omits the first batch.
    index: Vec<IndexEntry>,
    aborted: Vec<AbortedRange>,
}

#[derive(Clone, Copy, Default)]
struct IndexEntry {
    base_offset: Offset,
    position: usize,
}

impl RemoteChunk {
    /// Indexes `bytes`, which must match the checksum of `chunk`. `aborted` lists the transactions of its object.
    pub(crate) fn parse(
        location: String,
        chunk: &Chunk,
        bytes: Bytes,
        aborted: &[AbortedRange],
    ) -> std::result::Result<Self, Corruption> {
        let offsets = chunk.offsets.clone();
        let mut index = Vec::with_capacity(bytes.len() / INDEX_INTERVAL_BYTES);
        let mut indexed_position = 0;
        chunk.for_each_batch(&bytes, |header, range| {
            if range.start - indexed_position >= INDEX_INTERVAL_BYTES {
                index.push(IndexEntry { base_offset: header.base_offset(), position: range.start });
                indexed_position = range.start;
            }
            Ok(())
        })?;
        let mut overlapping = Vec::new();
        for &range in aborted {
            if range.first_offset < offsets.end && range.last_offset >= offsets.start {
                overlapping.push(range);
            }
        }
        Ok(Self { location: location.into(), position: chunk.bytes.start, offsets, bytes, index, aborted: overlapping })
    }

    /// Returns the memory that a chunk with `bytes` of batches needs, without its transactions.
    pub(crate) const fn memory_for(bytes: u64) -> u64 {
        bytes.saturating_add(bytes / INDEX_INTERVAL_BYTES as u64 * size_of::<IndexEntry>() as u64)
    }

    pub(super) const fn end(&self) -> Offset {
        self.offsets.end
    }

    /// Returns the first batches that overlap `range`, and their aborted transactions. The first batch may exceed
    /// `max_bytes`. The offsets that describe the log are left unset.
    ///
    /// The batches are copied. Otherwise, each record that an application keeps would keep a whole chunk in memory.
    pub(super) fn read(&self, range: Range<Offset>, max_bytes: usize) -> RawFetch {
        let mut fetched = RawFetch { next_offset: range.end.min(self.offsets.end), ..RawFetch::default() };
        let start = self.position_of(range.start);
        let mut end = start;
        while let Some(header) = self.header_at(end) {
            let is_full = end > start && end - start + size_of_batch(&header) > max_bytes;
            if is_full || header.base_offset() >= range.end {
                break;
            }
            end += size_of_batch(&header);
            fetched.next_offset = header.next_offset();
            fetched.leader_epoch = header.leader_epoch();
        }
        fetched.records = Bytes::copy_from_slice(&self.bytes[start..end]);
        for transaction in &self.aborted {
            if transaction.first_offset < fetched.next_offset && transaction.last_offset >= range.start {
                fetched.aborted.push(*transaction);
            }
        }
        fetched
    }

    /// Returns an offset in this chunk that is about `bytes` before `offset`.
    pub(super) fn offset_before(&self, offset: Offset, bytes: usize) -> Offset {
        let position = self.position_of(offset).saturating_sub(bytes);
        let count = self.index.partition_point(|entry| entry.position <= position);
        match self.index[..count].last() {
            Some(entry) => entry.base_offset.min(offset),
            None => self.offsets.start,
        }
    }

    /// Returns the first record in `range` whose timestamp is at or after `target`.
    pub(super) fn search(
        &self,
        range: &Range<Offset>,
        target: Timestamp,
        max_decompressed_bytes: usize,
    ) -> Result<Option<OffsetAndTimestamp>> {
        let mut position = self.position_of(range.start);
        while let Some(header) = self.header_at(position)
            && header.base_offset() < range.end
        {
            if header.max_timestamp() >= Some(target) {
                let mut batches = Batches::new(self.bytes.clone());
                if let Err(error) = batches.push_short_lived(position, header, max_decompressed_bytes) {
                    return Err(error.into_error(|reason| self.corrupt_batch(header.base_offset(), reason)));
                }
                for record in batches.iter().flat_map(|batch| batch.records()) {
                    let offset = record.offset();
                    if let Some(timestamp) = record.timestamp()
                        && timestamp >= target
                        && range.contains(&offset)
                    {
                        return Ok(Some(OffsetAndTimestamp { timestamp, offset, leader_epoch: header.leader_epoch() }));
                    }
                }
            }
            position += size_of_batch(&header);
        }
        Ok(None)
    }

    /// Returns the error for the batch that a read at `offset` could not decode.
    pub(super) fn corrupt_batch(&self, offset: Offset, reason: Corruption) -> Error {
        let position = self.position_of(offset);
        let offsets = match self.header_at(position) {
            Some(header) => header.base_offset()..header.next_offset(),
            None => offset..self.offsets.end,
        };
        Error::Corrupt { path: self.location.clone(), position: self.position + position as u64, offsets, reason }
    }

    /// Returns the position of the first batch that ends after `offset`, or else the size of the chunk.
    fn position_of(&self, offset: Offset) -> usize {
        let count = self.index.partition_point(|entry| entry.base_offset <= offset);
        let mut position = self.index[..count].last().copied().unwrap_or_default().position;
        while let Some(header) = self.header_at(position)
            && header.next_offset() <= offset
        {
            position += size_of_batch(&header);
        }
        position
    }

    fn header_at(&self, position: usize) -> Option<BatchHeader> {
        BatchHeader::parse_if_valid(self.bytes.get(position..)?)
    }
}

fn size_of_batch(header: &BatchHeader) -> usize {
    usize::try_from(header.size()).unwrap_or(usize::MAX)
}
