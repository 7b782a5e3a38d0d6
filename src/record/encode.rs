//! Low-level batch encoding.
//!
//! ```text
//!   uncompressed   | header | records ............ | slack |
//!   compressed     | header | compressed records |              only used with a codec
//! ```
//!
//! Records are written after the space reserved for the header. Sealing compresses them if needed and fills in the
//! header, whose fields come from [`BatchBuilder`](super::builder::BatchBuilder) or
//! [`BatchRewriter`](super::rewrite::BatchRewriter).
//!
//! The uncompressed buffer has at least [`SLACK_BYTES`] initialized bytes after the last record, called the *slack*. A
//! record's varints can therefore be written with one fixed-size copy, even if it extends past the end of the record.
//! The next push overwrites the excess bytes. Neither buffer shrinks, so each byte is zeroed only once.

use std::fmt;
use std::ops::Range;

use crate::error::{Error, Result};
use crate::record::compression::Compressor;
use crate::record::decode::Header;
use crate::record::header::{
    BatchHeader, CRC_DATA_START, CRC_POSITION, HEADER_BYTES, LOG_OVERHEAD, MAX_BATCH_BYTES, crc32c,
};
use crate::record::{BatchError, varint};
use crate::types::{Compression, LeaderEpoch, Offset};

/// Spare bytes after the records, enough for all fields that precede a record's key: length (5 bytes), attributes (1),
/// timestamp delta (10), offset delta (5) and key length (5).
const SLACK_BYTES: usize = 32;

/// The maximum batch size plus slack.
const MAX_BUFFER_BYTES: usize = i32::MAX as usize + SLACK_BYTES;

/// The fields of a record, excluding its headers.
#[derive(Clone, Copy)]
pub(super) struct RecordParts<'a> {
    pub(super) timestamp_delta: i64,
    pub(super) offset_delta: u32,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
}

/// Returns the encoded size of a record, including its length prefix.
pub(super) fn record_size<'h>(record: &RecordParts<'_>, headers: impl ExactSizeIterator<Item = Header<'h>>) -> u64 {
    RecordLayout::new(record, headers).size()
}

/// Encodes one batch at a time into reusable buffers.
pub(super) struct BatchEncoder {
    uncompressed: Vec<u8>,
    /// End position of the records in `uncompressed`.
    used: usize,
    compression_buffer: CompressionBuffer,
    /// The compressed batch, if it is up to date with `uncompressed`.
    compressed_output: Option<CompressedOutput>,
    /// The header that `seal` wrote, or `None` if the batch is not currently sealed.
    sealed: Option<BatchHeader>,
}

/// Describes the batch in the compression buffer.
#[derive(Clone, Copy)]
struct CompressedOutput {
    codec: Compression,
    /// End position of the batch in the buffer.
    end: usize,
}

/// The output buffer and codec state used for compression. It can be moved between encoders for reuse.
#[derive(Default)]
pub(crate) struct CompressionBuffer {
    compressed: Vec<u8>,
    compressor: Compressor,
}

impl CompressionBuffer {
    /// Returns `true` if the buffer has been used and therefore holds memory.
    pub(crate) fn is_allocated(&self) -> bool {
        !self.compressed.is_empty()
    }
}

impl fmt::Debug for CompressionBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CompressionBuffer").field("compressed", &self.compressed.len()).finish_non_exhaustive()
    }
}

impl Default for BatchEncoder {
    fn default() -> Self {
        Self {
            uncompressed: Vec::new(),
            used: HEADER_BYTES,
            compression_buffer: CompressionBuffer::default(),
            compressed_output: None,
            sealed: None,
        }
    }
}

impl BatchEncoder {
    /// Creates an encoder with a zeroed allocation, so that fresh pages from the OS become resident only when records
    /// are written to them.
    pub(super) fn with_capacity(bytes: usize) -> Self {
        let len = bytes.max(HEADER_BYTES).saturating_add(SLACK_BYTES).min(MAX_BUFFER_BYTES);
        Self { uncompressed: vec![0; len], ..Self::default() }
    }

    /// Copies the records to the buffer of `empty`, and then exchanges the two buffers. This encoder thus keeps its
    /// records, but in other memory. It must hold a record.
    pub(super) fn swap_memory(&mut self, empty: &mut Self) {
        grow(&mut empty.uncompressed, self.used);
        empty.uncompressed[..self.used].copy_from_slice(&self.uncompressed[..self.used]);
        std::mem::swap(&mut self.uncompressed, &mut empty.uncompressed);
    }

    /// Replaces the compression buffer and returns the old one. This unseals the batch.
    pub(super) fn replace_compression_buffer(&mut self, buffer: CompressionBuffer) -> CompressionBuffer {
        self.invalidate();
        std::mem::replace(&mut self.compression_buffer, buffer)
    }

    /// Takes the compression buffer, but keeps a copy of the compressed output.
    pub(super) fn detach_compression_buffer(&mut self) -> CompressionBuffer {
        let end = self.compressed_output.map_or(0, |output| output.end);
        let compressed = self.compression_buffer.compressed[..end].to_vec();
        std::mem::replace(&mut self.compression_buffer, CompressionBuffer { compressed, ..Default::default() })
    }

    /// Removes all records and keeps the buffers.
    #[inline]
    pub(super) fn clear(&mut self) {
        self.used = HEADER_BYTES;
        self.invalidate();
    }

    /// Returns the size of the header and the uncompressed records.
    #[inline]
    pub(super) fn size_bytes(&self) -> usize {
        self.used
    }

    /// Appends a record. The encoder is unchanged on error.
    #[inline]
    pub(super) fn push<'h, H>(&mut self, record: RecordParts<'_>, headers: H) -> Result<()>
    where
        H: ExactSizeIterator<Item = Header<'h>> + Clone,
    {
        let layout = if headers.len() == 0 { SmallRecordLayout::new(&record) } else { None };
        let Some(layout) = layout else { return self.push_slow(record, headers) };
        let available = self.uncompressed.len().saturating_sub(self.used);
        if available < layout.size + SLACK_BYTES {
            self.reserve(layout.size as u64)?;
        }
        self.used += layout.write(&mut self.uncompressed[self.used..], &record);
        self.invalidate();
        Ok(())
    }

    /// Appends any record, including one with headers or long varints. Takes `record` by value so that the fast path
    /// can keep it in registers.
    #[inline(never)]
    fn push_slow<'h, H>(&mut self, record: RecordParts<'_>, headers: H) -> Result<()>
    where
        H: ExactSizeIterator<Item = Header<'h>> + Clone,
    {
        let layout = RecordLayout::new(&record, headers.clone());
        self.reserve(layout.size())?;
        self.used += layout.write(&mut self.uncompressed[self.used..], &record, headers);
        self.invalidate();
        Ok(())
    }

    /// Discards the cached compressed output and sealed header.
    #[inline]
    fn invalidate(&mut self) {
        self.compressed_output = None;
        self.sealed = None;
    }

    /// Reserves `size` more bytes, plus slack.
    #[cold]
    #[inline(never)]
    fn reserve(&mut self, size: u64) -> Result<()> {
        let limit = MAX_BATCH_BYTES - self.used as u64;
        if size > limit {
            return Err(Error::RecordTooLarge { size, limit, container: "the remaining space in the batch" });
        }
        grow(&mut self.uncompressed, self.used + usize::try_from(size).unwrap_or(usize::MAX));
        Ok(())
    }

    /// Compresses the records with the codec in `header`, fills in the length and checksum, and writes the header. The
    /// encoder is unchanged on error.
    #[inline]
    pub(super) fn seal(&mut self, header: BatchHeader) -> Result<&BatchHeader> {
        let codec = header.compression();
        let batch = if codec == Compression::None {
            grow(&mut self.uncompressed, self.used);
            &mut self.uncompressed[..self.used]
        } else {
            let end = self.compress(codec)?;
            &mut self.compression_buffer.compressed[..end]
        };
        if batch.len() as u64 > MAX_BATCH_BYTES {
            return Err(Error::RecordTooLarge {
                size: batch.len() as u64,
                limit: MAX_BATCH_BYTES,
                container: "a record batch",
            });
        }
        let header = write_header(batch, header);
        Ok(self.sealed.insert(header))
    }

    #[inline]
    pub(super) fn sealed_header(&self) -> Option<&BatchHeader> {
        self.sealed.as_ref()
    }

    /// Returns the encoded batch, or an empty slice if it is not sealed. Callers may only modify fields that the
    /// checksum does not cover.
    #[inline]
    pub(super) fn sealed_bytes_mut(&mut self) -> &mut [u8] {
        let Some(header) = &self.sealed else { return &mut [] };
        let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
        self.output_buffer(header.compression()).get_mut(..size).unwrap_or_default()
    }

    /// Returns the buffer in which a batch with `codec` is sealed.
    #[inline]
    pub(super) fn output_buffer(&mut self, codec: Compression) -> &mut Vec<u8> {
        if codec == Compression::None { &mut self.uncompressed } else { &mut self.compression_buffer.compressed }
    }

    /// Discards the sealed header but keeps the compressed output.
    #[inline]
    pub(super) fn unseal(&mut self) {
        self.sealed = None;
    }

    /// Returns the encoded batch, or an empty vector if it is not sealed.
    pub(super) fn into_bytes(mut self) -> Vec<u8> {
        let size = self.sealed_bytes_mut().len();
        let is_compressed = self.compressed_output.is_some();
        let mut bytes = if is_compressed { self.compression_buffer.compressed } else { self.uncompressed };
        bytes.truncate(size);
        bytes
    }

    /// Compresses the records unless the cached output is current. Returns the end position of the compressed batch.
    fn compress(&mut self, codec: Compression) -> Result<usize> {
        if let Some(cached) = self.compressed_output
            && cached.codec == codec
        {
            return Ok(cached.end);
        }
        let records = self.uncompressed.get(HEADER_BYTES..self.used).unwrap_or_default();
        let result = self.compression_buffer.compressor.compress(
            codec,
            records,
            &mut self.compression_buffer.compressed,
            HEADER_BYTES,
        );
        let end = result
            .map_err(|rejection: BatchError| rejection.into_error(|_| Error::invalid_record("compression failed")))?;
        self.compressed_output = Some(CompressedOutput { codec, end });
        Ok(end)
    }
}

impl fmt::Debug for BatchEncoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchEncoder").field("used", &self.used).field("sealed", &self.sealed).finish_non_exhaustive()
    }
}

/// Returns a *gap filler*: a batch without records or a producer, which only covers `offsets`. The range must have
/// between 1 and 2^31 offsets.
pub(crate) fn gap_filler(offsets: Range<Offset>, leader_epoch: Option<LeaderEpoch>) -> (BatchHeader, Vec<u8>) {
    let header = BatchHeader::EMPTY.with_offset_and_epoch(offsets.start, leader_epoch).with_next_offset(offsets.end);
    let mut batch = vec![0; HEADER_BYTES];
    let header = write_header(&mut batch, header);
    (header, batch)
}

/// Fills in the length and checksum, and writes the header at the start of `batch`.
#[inline]
pub(super) fn write_header(batch: &mut [u8], mut header: BatchHeader) -> BatchHeader {
    header.length = u32::try_from(batch.len() - LOG_OVERHEAD).unwrap_or(u32::MAX);
    if let Some(header_bytes) = batch.first_chunk_mut::<HEADER_BYTES>() {
        header.write(header_bytes);
    }
    header.checksum = crc32c(&batch[CRC_DATA_START..]);
    batch[CRC_POSITION..CRC_DATA_START].copy_from_slice(&header.checksum.to_be_bytes());
    header
}

/// Grows `buffer`, at least doubling it, if it cannot hold `size` bytes plus slack. The length is capped at
/// [`MAX_BUFFER_BYTES`], so a record that fits the buffer also fits the batch size limit.
fn grow(buffer: &mut Vec<u8>, size: usize) {
    let min_len = size.saturating_add(SLACK_BYTES).min(MAX_BUFFER_BYTES);
    if buffer.len() < min_len {
        buffer.resize(buffer.len().saturating_mul(2).clamp(min_len, MAX_BUFFER_BYTES), 0);
    }
}

/// Pre-encoded varints for the common case: a record without headers whose varints are at most two bytes each. They are
/// assembled in registers and written with three stores.
///
/// A record is written as `body_length | prefix | key | value_length | value | header count`. Each `u64` here holds
/// encoded bytes in little-endian order, and the `_size` field after it says how many. For example, a timestamp delta
/// of 3, an offset delta of 1 and a key of 10 bytes give the prefix `00 06 02 14`, whose size is 4.
struct SmallRecordLayout {
    /// Attributes, timestamp delta, offset delta and key length.
    prefix: u64,
    prefix_size: usize,
    value_length: u64,
    value_length_size: usize,
    body_length: u64,
    body_length_size: usize,
    /// The size of the whole record.
    size: usize,
}

impl SmallRecordLayout {
    #[inline]
    fn new(record: &RecordParts<'_>) -> Option<Self> {
        let (timestamp, timestamp_bits) = varint::encode_short(varint::zigzag64(record.timestamp_delta))?;
        let (offset, offset_bits) = varint::encode_short(u64::from(record.offset_delta) << 1)?;
        let (key_length, key_bits) = varint::encode_short(zigzag_length(record.key))?;
        let (value_length, value_bits) = varint::encode_short(zigzag_length(record.value))?;
        // The first 8 bits are the attributes, which are always zero.
        let offset_shift = 8 + timestamp_bits;
        let key_shift = offset_shift + offset_bits;
        let prefix = (timestamp << 8) | (offset << offset_shift) | (key_length << key_shift);
        let prefix_size = (key_shift + key_bits) as usize / 8;
        let value_length_size = value_bits as usize / 8;
        let key_and_value = nullable_len(record.key) + nullable_len(record.value);
        // The last byte is the header count.
        let body_size = prefix_size + value_length_size + key_and_value + 1;
        let (body_length, body_bits) = varint::encode_short(zigzag_count(body_size))?;
        let body_length_size = body_bits as usize / 8;
        let size = body_length_size + body_size;
        Some(Self { prefix, prefix_size, value_length, value_length_size, body_length, body_length_size, size })
    }

    /// Writes the record at the start of `out` and returns its size. `out` must fit the record plus slack.
    #[inline]
    fn write(&self, out: &mut [u8], record: &RecordParts<'_>) -> usize {
        put_short(out, 0, self.body_length);
        let mut position = self.body_length_size;
        out[position..position + 8].copy_from_slice(&self.prefix.to_le_bytes());
        position = put_bytes(out, position + self.prefix_size, record.key);
        put_short(out, position, self.value_length);
        position = put_bytes(out, position + self.value_length_size, record.value);
        out[position] = 0; // Header count.
        position + 1
    }
}

/// Pre-encoded varints and sizes for any record, including those that [`SmallRecordLayout`] cannot represent.
struct RecordLayout {
    /// Attributes, timestamp delta, offset delta and key length.
    prefix: [u8; SLACK_BYTES],
    prefix_size: usize,
    /// The value length. This field and `header_count` are zigzag-encoded.
    value_length: u64,
    header_count: u64,
    /// Size of the record without its length prefix.
    body_size: u64,
}

impl RecordLayout {
    fn new<'h>(record: &RecordParts<'_>, headers: impl ExactSizeIterator<Item = Header<'h>>) -> Self {
        let mut prefix = [0; SLACK_BYTES];
        let mut position = varint::put(&mut prefix, 1, varint::zigzag64(record.timestamp_delta));
        position = varint::put(&mut prefix, position, u64::from(record.offset_delta) << 1);
        position = varint::put(&mut prefix, position, zigzag_length(record.key));
        let value_length = zigzag_length(record.value);
        let header_count = zigzag_count(headers.len());
        let key_and_value = nullable_len(record.key) as u64 + nullable_len(record.value) as u64;
        let lengths = position + varint::size(value_length) + varint::size(header_count);
        let headers_size = if header_count == 0 { 0 } else { headers.map(|header| header_size(&header)).sum() };
        let body_size = lengths as u64 + key_and_value + headers_size;
        Self { prefix, prefix_size: position, value_length, header_count, body_size }
    }

    /// Returns the encoded size of the record, including its length prefix.
    #[inline]
    fn size(&self) -> u64 {
        varint::size(self.body_size << 1) as u64 + self.body_size
    }

    /// Writes the record at the start of `out` and returns its size. `out` must fit the record plus slack.
    fn write<'h>(&self, out: &mut [u8], record: &RecordParts<'_>, headers: impl Iterator<Item = Header<'h>>) -> usize {
        let mut position = varint::put(out, 0, self.body_size << 1);
        out[position..position + SLACK_BYTES].copy_from_slice(&self.prefix);
        position = put_bytes(out, position + self.prefix_size, record.key);
        position = varint::put(out, position, self.value_length);
        position = put_bytes(out, position, record.value);
        position = varint::put(out, position, self.header_count);
        for header in headers {
            position = varint::put(out, position, zigzag_count(header.name().len()));
            position = put_bytes(out, position, Some(header.name()));
            position = varint::put(out, position, zigzag_length(header.value()));
            position = put_bytes(out, position, header.value());
        }
        position
    }
}

/// Writes a one- or two-byte varint with a two-byte store. For a one-byte varint, the next field overwrites the second
/// byte.
#[inline]
fn put_short(out: &mut [u8], position: usize, bytes: u64) {
    let [first, second, ..] = bytes.to_le_bytes();
    out[position..position + 2].copy_from_slice(&[first, second]);
}

#[inline]
fn put_bytes(out: &mut [u8], position: usize, bytes: Option<&[u8]>) -> usize {
    let Some(bytes) = bytes else { return position };
    let end = position + bytes.len();
    out[position..end].copy_from_slice(bytes);
    end
}

/// Returns the number of bytes in a nullable field, which is 0 for null.
#[inline]
pub(super) fn nullable_len(bytes: Option<&[u8]>) -> usize {
    match bytes {
        Some(bytes) => bytes.len(),
        None => 0,
    }
}

/// Returns the zigzag-encoded length of a nullable field. Null has length −1, which encodes as 1.
#[inline]
fn zigzag_length(bytes: Option<&[u8]>) -> u64 {
    match bytes {
        Some(bytes) => zigzag_count(bytes.len()),
        None => 1,
    }
}

#[inline]
fn zigzag_count(count: usize) -> u64 {
    (count as u64) << 1
}

fn header_size(header: &Header<'_>) -> u64 {
    let name = header.name().len();
    let value = nullable_len(header.value());
    let lengths = varint::size(zigzag_count(name)) + varint::size(zigzag_length(header.value()));
    (name as u64) + (value as u64) + (lengths as u64)
}
