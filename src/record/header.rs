//! The record batch header: 61 bytes of fixed-size fields that precede the records.
//!
//! ```text
//!  0        8      12     16 17    21   23     27              35             43         51   53    57    61
//!  ┌────────┬──────┬──────┬─┬──────┬────┬──────┬───────────────┬──────────────┬──────────┬────┬─────┬─────┬────────
//!  │ base   │length│leader│2│ CRC  │attr│ last │ base timestamp│ max timestamp│ producer │prod│base │count│ records
//!  │ offset │      │epoch │ │      │    │delta │ or horizon    │              │ id       │ep. │seq  │     │ …
//!  └────────┴──────┴──────┴─┴──────┴────┴──────┴───────────────┴──────────────┴──────────┴────┴─────┴─────┴────────
//!   i64      i32    i32    i8 u32   i16  i32    i64             i64            i64        i16  i32   i32
//! ```
//!
//! All fields are big-endian. `length` counts the bytes that follow it, so a batch occupies `12 + length` bytes. The
//! CRC-32C covers the bytes from the attributes to the end of the batch. A partition can therefore assign the base
//! offset and leader epoch in place without recomputing the CRC. The CRC also cannot detect corruption in those two
//! fields, so readers must validate them against the neighbouring batches.
//!
//! The base timestamp field holds the [delete horizon](BatchHeader::delete_horizon) if the batch has one.
//!
//! Attribute bits: 0–2 codec, 3 log append time, 4 transactional, 5 control batch, 6 delete horizon.
//!
//! A parsed [`BatchHeader`] has passed every check that needs only the header: its offsets fit in an `i64`, it has no
//! more records than offsets, and its producer fields are consistent.

use std::fmt;

use crate::config::TimestampType;
use crate::error::Corruption;
use crate::types::{Compression, LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// Size of a record batch header in bytes.
pub const HEADER_BYTES: usize = 61;
/// Size of the base offset and length fields, which `length` does not count.
pub(super) const LOG_OVERHEAD: usize = 12;
/// The version of the batch format.
const MAGIC: u8 = 2;
const MAGIC_POSITION: usize = 16;
pub(super) const CRC_POSITION: usize = 17;
/// Position of the first byte covered by the checksum.
pub(crate) const CRC_DATA_START: usize = 21;
/// The `length` of a batch without records.
const MIN_LENGTH: i32 = 49;
/// The smallest valid `length` in any Kafka message format.
const MIN_LEGACY_LENGTH: i32 = 14;
/// The maximum size of a batch. It must fit in a segment, where byte positions are 31 bits wide.
pub(super) const MAX_BATCH_BYTES: u64 = i32::MAX.unsigned_abs() as u64;

const CODEC_MASK: i16 = 0b111;
const MAX_CODEC_ID: i16 = Compression::Zstd.attribute();
const LOG_APPEND_TIME: i16 = 1 << 3;
const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;
const DELETE_HORIZON: i16 = 1 << 6;

/// The parsed header of a record batch (Kafka: `DefaultRecordBatch`).
///
/// ```
/// use taffrail::record::BatchHeader;
/// use taffrail::{BatchBuilder, Offset, Record};
/// let mut builder = BatchBuilder::new();
/// builder.set_base_offset(Offset(7));
/// builder.push(&Record::new("placed"))?;
/// builder.push(&Record::new("paid"))?;
/// let header = BatchHeader::parse(builder.encode()?)?;
/// assert_eq!((header.base_offset(), header.last_offset()), (Offset(7), Offset(8)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    pub(super) base_offset: u64,
    pub(super) base_timestamp: i64,
    pub(super) max_timestamp: i64,
    pub(super) producer_id: i64,
    /// Number of bytes after the length field.
    pub(super) length: u32,
    pub(super) leader_epoch: i32,
    pub(super) checksum: u32,
    pub(super) last_offset_delta: u32,
    pub(super) base_sequence: i32,
    pub(super) record_count: u32,
    pub(super) attributes: i16,
    pub(super) producer_epoch: i16,
}

impl BatchHeader {
    /// A header with no leader epoch, producer or records. Sealing the batch fills in the length and checksum.
    pub(super) const EMPTY: Self = Self {
        base_offset: 0,
        base_timestamp: -1,
        max_timestamp: -1,
        producer_id: -1,
        length: MIN_LENGTH.cast_unsigned(),
        leader_epoch: -1,
        checksum: 0,
        last_offset_delta: 0,
        base_sequence: -1,
        record_count: 0,
        attributes: 0,
        producer_epoch: -1,
    };

    /// Parses the header from the first 61 bytes of `bytes`. The rest of the batch does not have to be present.
    ///
    /// This does not verify the checksum; see [`verify_checksum`].
    ///
    /// # Errors
    ///
    /// - [`Corruption::Truncated`] if `bytes` is shorter than a header.
    /// - [`Corruption::Length`] if the length field is too small.
    /// - [`Corruption::Magic`] if the magic byte is not 2. The legacy formats use 0 and 1.
    /// - [`Corruption::Header`] if any other field is invalid.
    #[inline]
    pub fn parse(bytes: &[u8]) -> Result<Self, Corruption> {
        check_framing(bytes)?;
        let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else {
            return Err(Corruption::Truncated { needed: HEADER_BYTES as u64, available: bytes.len() as u64 });
        };
        let parsed = Self::read_fields(header);
        if parsed.is_valid() { Ok(parsed) } else { Err(parsed.invalid_field_error()) }
    }

    /// Parses like [`Self::parse`], but returns `None` instead of an error. This is faster, because the compiler can
    /// keep the header in registers.
    #[expect(clippy::inline_always, reason = "part of the per-batch hot path")]
    #[inline(always)]
    pub(crate) fn parse_if_valid(bytes: &[u8]) -> Option<Self> {
        let header = bytes.first_chunk::<HEADER_BYTES>()?;
        let parsed = Self::read_fields(header);
        let is_framed = header[MAGIC_POSITION] == MAGIC && parsed.length.cast_signed() >= MIN_LENGTH;
        if is_framed && parsed.is_valid() { Some(parsed) } else { None }
    }

    #[expect(clippy::inline_always, reason = "part of the per-batch hot path")]
    #[inline(always)]
    fn read_fields(header: &[u8; HEADER_BYTES]) -> Self {
        let base_offset = i64::from_be_bytes(read_field(header, 0));
        let last_offset_delta = i32::from_be_bytes(read_field(header, 23));
        let record_count = i32::from_be_bytes(read_field(header, 57));
        Self {
            base_offset: base_offset.cast_unsigned(),
            base_timestamp: i64::from_be_bytes(read_field(header, 27)),
            max_timestamp: i64::from_be_bytes(read_field(header, 35)),
            producer_id: i64::from_be_bytes(read_field(header, 43)),
            length: u32::from_be_bytes(read_field(header, 8)),
            leader_epoch: i32::from_be_bytes(read_field(header, 12)),
            checksum: u32::from_be_bytes(read_field(header, 17)),
            last_offset_delta: last_offset_delta.cast_unsigned(),
            base_sequence: i32::from_be_bytes(read_field(header, 53)),
            record_count: record_count.cast_unsigned(),
            attributes: i16::from_be_bytes(read_field(header, 21)),
            producer_epoch: i16::from_be_bytes(read_field(header, 51)),
        }
    }

    /// Returns the first offset of the batch. Compaction preserves it even if it removes the first record.
    #[inline]
    #[must_use]
    pub const fn base_offset(&self) -> Offset {
        Offset(self.base_offset)
    }

    /// Returns the last offset of the batch. Compaction preserves it even if it removes the last record.
    #[inline]
    #[must_use]
    pub const fn last_offset(&self) -> Offset {
        Offset(self.base_offset + self.last_offset_delta as u64)
    }

    /// Returns the first offset after the batch.
    #[inline]
    #[must_use]
    pub const fn next_offset(&self) -> Offset {
        Offset(self.base_offset + self.last_offset_delta as u64 + 1)
    }

    /// Returns the size of the batch in bytes, including the header.
    #[inline]
    #[must_use]
    pub const fn size(&self) -> u64 {
        LOG_OVERHEAD as u64 + self.length as u64
    }

    /// Returns the epoch of the leader that appended the batch, if set.
    #[inline]
    #[must_use]
    pub const fn leader_epoch(&self) -> Option<LeaderEpoch> {
        LeaderEpoch::from_i32(self.leader_epoch)
    }

    /// Returns the stored CRC-32C, which covers the batch from byte 21 to its end.
    #[inline]
    #[must_use]
    pub const fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Returns the compression codec of the records.
    #[inline]
    #[must_use]
    pub fn compression(&self) -> Compression {
        Compression::from_attribute(self.attributes & CODEC_MASK).unwrap_or_default()
    }

    /// Returns whether the producer or the log assigned the timestamps.
    #[inline]
    #[must_use]
    pub const fn timestamp_type(&self) -> TimestampType {
        if self.attributes & LOG_APPEND_TIME == 0 { TimestampType::CreateTime } else { TimestampType::LogAppendTime }
    }

    /// Returns `true` if the batch is part of a transaction.
    #[inline]
    #[must_use]
    pub const fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0
    }

    /// Returns `true` if the batch holds control records, such as a transaction marker. Consumers skip these batches.
    #[inline]
    #[must_use]
    pub const fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// Returns the base for the records' timestamp deltas, in milliseconds since the Unix epoch.
    ///
    /// This is the delete horizon if there is one, and otherwise the timestamp of the first record. It is −1 if
    /// compaction removed every record.
    #[inline]
    #[must_use]
    pub const fn base_timestamp(&self) -> i64 {
        self.base_timestamp
    }

    /// Returns the largest record timestamp, or the append time under [`TimestampType::LogAppendTime`].
    #[inline]
    #[must_use]
    pub const fn max_timestamp(&self) -> Option<Timestamp> {
        Timestamp::from_i64(self.max_timestamp)
    }

    /// Returns the time from which compaction may remove the batch's tombstones and transaction markers (KIP-534).
    ///
    /// The horizon is set by the first compaction that encounters such a record.
    #[must_use]
    pub const fn delete_horizon(&self) -> Option<Timestamp> {
        if self.attributes & DELETE_HORIZON == 0 { None } else { Timestamp::from_i64(self.base_timestamp) }
    }

    /// Like [`Self::delete_horizon`], but treats the horizon `i64::MAX` as missing.
    ///
    /// Release `c2674e2a` wrote `i64::MAX` as the horizon if the topic kept its tombstones for ever. Suppose that the
    /// topic later limits `delete_retention` to one day. With that horizon, the tombstones would still never expire.
    /// Because the horizon counts as missing, compaction replaces it with one that is a day ahead.
    pub(crate) fn limited_delete_horizon(&self) -> Option<Timestamp> {
        self.delete_horizon().filter(|horizon| horizon.0 < i64::MAX)
    }

    /// Returns the producer id, if an idempotent or transactional producer wrote the batch.
    #[inline]
    #[must_use]
    pub const fn producer_id(&self) -> Option<ProducerId> {
        if self.producer_id < 0 { None } else { Some(ProducerId(self.producer_id)) }
    }

    /// Returns the producer epoch, if the batch has a producer id.
    #[inline]
    #[must_use]
    pub const fn producer_epoch(&self) -> Option<ProducerEpoch> {
        if self.producer_id < 0 { None } else { Some(ProducerEpoch(self.producer_epoch)) }
    }

    /// Returns the sequence number of the first record, if any. Transaction markers have a producer id but no sequence
    /// number.
    #[inline]
    #[must_use]
    pub const fn base_sequence(&self) -> Option<Sequence> {
        if self.producer_id < 0 || self.base_sequence < 0 { None } else { Some(Sequence(self.base_sequence)) }
    }

    /// Returns the sequence number of the last record, if any. Sequence numbers wrap from `i32::MAX` to 0.
    #[inline]
    #[must_use]
    pub const fn last_sequence(&self) -> Option<Sequence> {
        match self.base_sequence() {
            Some(first) => Some(first.plus(self.last_offset_delta)),
            None => None,
        }
    }

    /// Returns the number of records. After compaction this can be smaller than the offset range, or zero.
    #[inline]
    #[must_use]
    pub const fn record_count(&self) -> u32 {
        self.record_count
    }

    /// Returns whether this is a *gap filler*: a batch without records or a producer, which only covers offsets that
    /// compaction has removed.
    pub(crate) const fn is_gap_filler(&self) -> bool {
        self.record_count == 0 && self.producer_id < 0
    }

    /// Returns whether the batch has a log append time or a delete horizon, which only the log may set.
    pub(crate) const fn has_log_attributes(&self) -> bool {
        self.attributes & (LOG_APPEND_TIME | DELETE_HORIZON) != 0
    }

    /// Returns the header with `end - 1` as its last offset, which must not be below its base offset.
    pub(crate) fn with_next_offset(mut self, end: Offset) -> Self {
        self.last_offset_delta = u32::try_from(end.0 - 1 - self.base_offset).unwrap_or(self.last_offset_delta);
        self
    }

    /// Returns the header that results from applying [`set_base_offset`] and [`set_leader_epoch`] to the encoded batch.
    #[inline]
    pub(crate) const fn with_offset_and_epoch(
        mut self,
        base_offset: Offset,
        leader_epoch: Option<LeaderEpoch>,
    ) -> Self {
        self.base_offset = base_offset.0;
        self.leader_epoch = match leader_epoch {
            Some(epoch) => epoch.0,
            None => -1,
        };
        self
    }

    /// Sets the fields that a leader assigns, without copying the header.
    pub(crate) const fn assign(&mut self, base_offset: Offset, leader_epoch: LeaderEpoch) {
        self.base_offset = base_offset.0;
        self.leader_epoch = leader_epoch.0;
    }

    /// Sets the delete horizon, which is stored in the base timestamp field.
    pub(super) const fn set_delete_horizon(&mut self, horizon: Timestamp) {
        self.attributes |= DELETE_HORIZON;
        self.base_timestamp = horizon.0;
    }

    pub(super) const fn set_uncompressed(&mut self) {
        self.attributes &= !CODEC_MASK;
    }

    /// Marks the batch as emptied by compaction, clearing its codec and delete horizon.
    pub(super) const fn set_empty(&mut self) {
        self.attributes &= !(CODEC_MASK | DELETE_HORIZON);
        self.base_timestamp = -1;
        self.record_count = 0;
    }

    #[inline]
    const fn is_valid(&self) -> bool {
        // These fields are signed on disk. A negative one was cast to a huge number, which fails its upper bound here.
        let Some(last_offset) = self.base_offset.checked_add(self.last_offset_delta as u64) else { return false };
        let offsets_valid = self.last_offset_delta <= i32::MAX.cast_unsigned() && last_offset <= Offset::MAX.0;
        let count_valid = self.record_count as u64 <= self.last_offset_delta as u64 + 1;
        let codec_valid = self.attributes & CODEC_MASK <= MAX_CODEC_ID;
        offsets_valid && count_valid && codec_valid && self.has_valid_producer_fields()
    }

    #[inline]
    const fn has_valid_producer_fields(&self) -> bool {
        match self.producer_id {
            // -1 means no producer id. A transactional batch must have one.
            -1 => !self.is_transactional(),
            ..0 => false,
            _ => self.producer_epoch >= 0 && self.base_sequence >= -1,
        }
    }

    /// Identifies the field that made [`Self::is_valid`] fail.
    #[cold]
    fn invalid_field_error(&self) -> Corruption {
        let last_delta = i64::from(self.last_offset_delta.cast_signed());
        let count = i64::from(self.record_count.cast_signed());
        let base = self.base_offset.cast_signed();
        if base < 0 {
            Corruption::Header { field: "baseOffset", value: base }
        } else if last_delta < 0 || base.checked_add(last_delta).is_none() {
            Corruption::Header { field: "lastOffsetDelta", value: last_delta }
        } else if count < 0 || count > last_delta + 1 {
            Corruption::Header { field: "recordCount", value: count }
        } else if self.attributes & CODEC_MASK > MAX_CODEC_ID {
            Corruption::Header { field: "attributes", value: i64::from(self.attributes) }
        } else if self.producer_id < 0 {
            Corruption::Header { field: "producerId", value: self.producer_id }
        } else if self.producer_epoch < 0 {
            Corruption::Header { field: "producerEpoch", value: i64::from(self.producer_epoch) }
        } else {
            Corruption::Header { field: "baseSequence", value: i64::from(self.base_sequence) }
        }
    }

    #[inline]
    pub(super) fn write(&self, out: &mut [u8; HEADER_BYTES]) {
        out[0..8].copy_from_slice(&self.base_offset.to_be_bytes());
        out[8..12].copy_from_slice(&self.length.to_be_bytes());
        out[12..16].copy_from_slice(&self.leader_epoch.to_be_bytes());
        out[MAGIC_POSITION] = MAGIC;
        out[17..21].copy_from_slice(&self.checksum.to_be_bytes());
        out[21..23].copy_from_slice(&self.attributes.to_be_bytes());
        out[23..27].copy_from_slice(&self.last_offset_delta.to_be_bytes());
        out[27..35].copy_from_slice(&self.base_timestamp.to_be_bytes());
        out[35..43].copy_from_slice(&self.max_timestamp.to_be_bytes());
        out[43..51].copy_from_slice(&self.producer_id.to_be_bytes());
        out[51..53].copy_from_slice(&self.producer_epoch.to_be_bytes());
        out[53..57].copy_from_slice(&self.base_sequence.to_be_bytes());
        out[57..61].copy_from_slice(&self.record_count.to_be_bytes());
    }
}

impl fmt::Debug for BatchHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchHeader")
            .field("offsets", &(self.base_offset..=self.last_offset().0))
            .field("record_count", &self.record_count)
            .field("size", &self.size())
            .field("leader_epoch", &self.leader_epoch)
            .field("checksum", &format_args!("{:08x}", self.checksum))
            .field("attributes", &format_args!("{:#b}", self.attributes))
            .field("base_timestamp", &self.base_timestamp)
            .field("max_timestamp", &self.max_timestamp)
            .field("producer_id", &self.producer_id)
            .field("producer_epoch", &self.producer_epoch)
            .field("base_sequence", &self.base_sequence)
            .finish_non_exhaustive()
    }
}

/// The unpacked attributes field of a batch header.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "mirrors the flag bits of the attributes field")]
pub(super) struct Attributes {
    pub(super) compression: Compression,
    pub(super) log_append_time: bool,
    pub(super) transactional: bool,
    pub(super) control: bool,
    pub(super) delete_horizon: bool,
}

impl Attributes {
    #[inline]
    pub(super) const fn bits(self) -> i16 {
        self.compression.attribute()
            | flag(self.log_append_time, LOG_APPEND_TIME)
            | flag(self.transactional, TRANSACTIONAL)
            | flag(self.control, CONTROL)
            | flag(self.delete_horizon, DELETE_HORIZON)
    }
}

#[inline]
const fn flag(set: bool, bit: i16) -> i16 {
    if set { bit } else { 0 }
}

/// Checks the length and magic fields, which determine whether the rest can be parsed as a v2 header.
#[inline]
fn check_framing(bytes: &[u8]) -> Result<(), Corruption> {
    let Some(prefix) = bytes.first_chunk::<17>() else {
        return Err(Corruption::Truncated { needed: HEADER_BYTES as u64, available: bytes.len() as u64 });
    };
    let length = i32::from_be_bytes([prefix[8], prefix[9], prefix[10], prefix[11]]);
    let magic = prefix[MAGIC_POSITION].cast_signed();
    // A message in a legacy format can be shorter than `MIN_LENGTH`. Check that limit last, so that such a message is
    // reported by its magic byte.
    if length < MIN_LEGACY_LENGTH {
        return Err(Corruption::Length { length });
    }
    if magic != MAGIC.cast_signed() {
        return Err(Corruption::Magic { magic });
    }
    if length < MIN_LENGTH { Err(Corruption::Length { length }) } else { Ok(()) }
}

#[inline]
fn read_field<const N: usize>(header: &[u8; HEADER_BYTES], position: usize) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&header[position..position + N]);
    bytes
}

/// Verifies the CRC-32C of `batch`, which must be exactly the batch that `header` was parsed from.
///
/// # Errors
///
/// Returns [`Corruption::Checksum`] on a mismatch, or [`Corruption::Truncated`] if `batch` is not [`BatchHeader::size`]
/// bytes long.
#[inline]
pub fn verify_checksum(batch: &[u8], header: &BatchHeader) -> Result<(), Corruption> {
    if batch.len() as u64 != header.size() {
        return Err(Corruption::Truncated { needed: header.size(), available: batch.len() as u64 });
    }
    // The size of a batch includes its whole header, so this range is in bounds.
    let computed = crc32c(&batch[CRC_DATA_START..]);
    if computed == header.checksum { Ok(()) } else { Err(Corruption::Checksum { stored: header.checksum, computed }) }
}

/// Checks that a negative leader epoch is −1, which means no epoch. Any other negative value is corrupt.
#[cold]
pub(crate) fn validate_absent_epoch(bytes: &[u8]) -> Result<(), Corruption> {
    // The leader epoch is at bytes 12..16 of the batch header.
    let raw = i32::from_be_bytes(std::array::from_fn(|i| bytes.get(12 + i).copied().unwrap_or(u8::MAX)));
    if raw == -1 { Ok(()) } else { Err(Corruption::Epoch { found: raw, expected: None }) }
}

/// Skips the batches at the start of `bytes` that end at or before `target`, reading only their offsets and lengths.
/// The first batch must start at `offset`. Returns the number of bytes skipped and the base offset of the next batch.
///
/// No checksum is verified. Instead, a batch is skipped only if the next one starts exactly where it ends, which
/// confirms the fields that were read. For example, a header gives offsets 10 to 14 and a size of 200 bytes. That batch
/// is skipped if `target` is at least 15, and the base offset 200 bytes further on is 15.
#[inline]
pub(crate) fn skip_consecutive_batches(bytes: &[u8], mut offset: Offset, target: Offset) -> (usize, Offset) {
    let mut rest = bytes;
    while let Some(header) = rest.first_chunk::<HEADER_BYTES>() {
        let length = u32::from_be_bytes(read_field(header, 8));
        let last_offset_delta = u32::from_be_bytes(read_field(header, 23));
        let size = LOG_OVERHEAD.saturating_add(length as usize);
        let end = offset.0.saturating_add(u64::from(last_offset_delta) + 1);
        let is_plausible =
            header.starts_with(&offset.0.to_be_bytes()) && header[MAGIC_POSITION] == MAGIC && size >= HEADER_BYTES;
        let Some(next) = rest.get(size..) else { break };
        let can_skip = is_plausible && end <= target.0 && next.starts_with(&end.to_be_bytes());
        if !can_skip {
            break;
        }
        rest = next;
        offset = Offset(end);
    }
    (bytes.len() - rest.len(), offset)
}

/// Computes the CRC-32C (Castagnoli) of `bytes`.
#[inline]
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Overwrites the base offset of an encoded batch. The checksum does not cover this field and stays valid.
///
/// # Panics
///
/// Panics if `batch` is shorter than 8 bytes.
#[inline]
pub fn set_base_offset(batch: &mut [u8], offset: Offset) {
    batch[..8].copy_from_slice(&offset.0.to_be_bytes());
}

/// Overwrites the leader epoch of an encoded batch. The checksum does not cover this field and stays valid.
///
/// # Panics
///
/// Panics if `batch` is shorter than 16 bytes.
#[inline]
pub fn set_leader_epoch(batch: &mut [u8], epoch: LeaderEpoch) {
    batch[LOG_OVERHEAD..16].copy_from_slice(&epoch.0.to_be_bytes());
}

/// Gives all records of an encoded batch the timestamp `time`, and updates `header` and the checksum to match.
pub(crate) fn set_log_append_time(batch: &mut [u8], header: &mut BatchHeader, time: Timestamp) {
    header.attributes |= LOG_APPEND_TIME;
    set_max_timestamp(batch, header, Some(time));
}

/// Overwrites the max timestamp of an encoded batch, and updates `header` and the checksum to match.
pub(crate) fn set_max_timestamp(batch: &mut [u8], header: &mut BatchHeader, time: Option<Timestamp>) {
    let Some(header_bytes) = batch.first_chunk_mut() else { return };
    header.max_timestamp = Timestamp::to_i64(time);
    header.write(header_bytes);
    header.checksum = crc32c(&batch[CRC_DATA_START..]);
    batch[CRC_POSITION..CRC_DATA_START].copy_from_slice(&header.checksum.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{BatchBuilder, Record};

    #[test]
    fn both_parsers_accept_the_same_headers() {
        let mut builder = BatchBuilder::new();
        builder.push(&Record::new("a")).unwrap();
        let valid = builder.encode().unwrap().to_vec();
        for bit in 0..HEADER_BYTES * 8 {
            let mut bytes = valid.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(BatchHeader::parse_if_valid(&bytes), BatchHeader::parse(&bytes).ok(), "bit {bit}");
        }
    }

    #[test]
    fn skipping_stops_at_the_target_and_before_any_unconfirmed_batch() {
        let encode = |offset| {
            let mut builder = BatchBuilder::new();
            builder.set_base_offset(Offset(offset));
            builder.push(&Record::new("a")).unwrap();
            builder.push(&Record::new("b")).unwrap();
            builder.encode().unwrap().to_vec()
        };
        let bytes = [10, 12, 14, 16].map(encode).concat();
        let size = encode(0).len();
        let skip = |bytes: &[u8], target| skip_consecutive_batches(bytes, Offset(10), Offset(target));
        // No batch follows the last one, so it is never skipped.
        for (target, count) in [(10, 0), (11, 0), (12, 1), (15, 2), (16, 3), (99, 3)] {
            assert_eq!(skip(&bytes, target), (count * size, Offset(10 + 2 * count as u64)), "target {target}");
        }
        // The length, the magic byte and the last offset delta of the second batch, and the base offset of the third.
        for position in [8, 11, 16, 23, 26, size + 7] {
            let mut corrupt = bytes.clone();
            corrupt[size + position] ^= 1;
            assert_eq!(skip(&corrupt, 16), (size, Offset(12)), "position {position}");
        }
    }
}
