//! Reads the records of small batches in a single pass, for
//! [`PartitionHandle::range`](crate::partition::PartitionHandle::range).
//!
//! A fetch (`read_batches.rs`) first validates a list of batches, and its caller then parses their records again. With
//! small batches, that takes longer than verifying the checksums.
//!
//! This shortcut makes the same checks, but only in a log without offset gaps, and only for valid *plain* batches. A
//! plain batch is small and uncompressed, and is neither transactional nor a control batch. The shortcut stops at any
//! other batch, which a fetch then reads or reports as corrupt.

use std::ops::Range;

use bytes::{Buf, Bytes};

use super::bounds::ReadBounds;
use super::reader::SegmentReader;
use super::validator::{BatchValidator, ExpectedOffset};
use crate::error::Result;
use crate::record::decode::validate_and_visit;
use crate::record::header::{BatchHeader, CRC_DATA_START, HEADER_BYTES, crc32c};
use crate::record::owned::OwnedRecord;
use crate::storage::unreadable::try_read;
use crate::types::{Compression, Offset};

/// The size limit of a plain batch. For larger batches, this shortcut is no faster than a fetch.
const MAX_PLAIN_BATCH_BYTES: u64 = 16 << 10;
/// The most records for which a read reserves memory in advance.
const MAX_RESERVED_RECORDS: usize = 1536;

/// Consecutive records of a log.
pub(crate) struct RecordRun {
    pub(crate) records: Vec<OwnedRecord>,
    /// The offsets that were read. Some of them may have no visible record.
    pub(crate) offsets: Range<Offset>,
    /// Whether all batches that were read are plain.
    pub(crate) is_plain: bool,
}

/// Returns whether a batch is small and uncompressed, and its records are visible to every reader.
#[inline]
pub(crate) fn is_plain(header: &BatchHeader) -> bool {
    header.size() <= MAX_PLAIN_BATCH_BYTES
        && header.compression() == Compression::None
        && !header.is_transactional()
        && !header.is_control()
}

/// Reads the records of the plain batches from `from` up to `bounds.up_to`, which must be greater than `from`. Reads at
/// most `max_bytes` of the file. Returns `None` if the batch at `from` needs a fetch.
pub(crate) fn read_plain_records(
    segment: &SegmentReader,
    from: Offset,
    max_bytes: usize,
    bounds: &ReadBounds<'_>,
) -> Result<Option<RecordRun>> {
    let log = &segment.log;
    if !bounds.contiguous || from < log.base_offset || log.is_corrupt() {
        return Ok(None);
    }
    let validator = BatchValidator::with_bounds(log.base_offset, bounds);
    let entry = segment.indexes.lookup(log, &validator, from)?;
    let end = log.size().clamp(entry.position, entry.position + max_bytes as u64);
    let chunk = try_read(log.file(), entry.position..end).map_err(|e| log.read_error(e))?;
    let Some(chunk) = chunk else { return Ok(None) };

    // The checksum does not cover base offsets. The segment's name or the index entry confirms the first one.
    let mut next_offset = log.base_offset;
    if entry.position > 0 {
        match BatchHeader::parse(&chunk) {
            Ok(first) if first.last_offset() == entry.offset => next_offset = first.base_offset(),
            _ => return Ok(None),
        }
    }

    let wanted = from..bounds.up_to;
    let wanted_count = usize::try_from(wanted.end.0 - from.0).unwrap_or(usize::MAX);
    let mut records = Vec::with_capacity(wanted_count.min(MAX_RESERVED_RECORDS));
    let mut position = 0;
    while next_offset < wanted.end {
        let rest = &chunk[position..];
        let Some(header) = BatchHeader::parse_if_valid(rest) else { break };
        let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
        let Some(batch) = rest.get(..size) else { break };
        let expected = ExpectedOffset::exactly(next_offset);
        if validator.validate(&header, batch, expected).is_err() || header.next_offset() > bounds.log_end_offset {
            break;
        }
        if header.last_offset() >= from {
            if !is_plain(&header) || crc32c(&batch[CRC_DATA_START..]) != header.checksum() {
                break;
            }
            let payload = position + HEADER_BYTES..position + size;
            let is_valid = push_records(&header, &chunk, payload, &wanted, &mut records);
            if !is_valid {
                break;
            }
        }
        next_offset = header.next_offset();
        position += size;
    }
    if next_offset <= from {
        return Ok(None);
    }
    Ok(Some(RecordRun { records, offsets: from..next_offset.min(wanted.end), is_plain: true }))
}

/// Adds the `wanted` records of a batch, whose records are the bytes `payload` of `chunk`. Adds nothing and returns
/// `false` if any record is malformed.
#[inline]
fn push_records(
    header: &BatchHeader,
    chunk: &Bytes,
    payload: Range<usize>,
    wanted: &Range<Offset>,
    records: &mut Vec<OwnedRecord>,
) -> bool {
    let previous_len = records.len();
    let payload_start = payload.start;
    let result = validate_and_visit(header, &chunk[payload], |record, position| {
        if wanted.contains(&record.offset()) {
            // Unlike `Bytes::slice`, these calls are inlined.
            let mut encoded = chunk.clone();
            encoded.advance(payload_start + position);
            records.push(OwnedRecord::new(encoded, &record));
        }
    });
    if result.is_err() {
        records.truncate(previous_len);
    }
    result.is_ok()
}
