//! Decodes the records of a batch.
//!
//! ```text
//! length          varint    number of bytes that follow
//! attributes      i8        unused
//! timestampDelta  varlong   relative to the base timestamp
//! offsetDelta     varint    relative to the base offset
//! keyLength       varint    negative if null
//! key
//! valueLength     varint    negative if null (a tombstone)
//! value
//! headerCount     varint
//!   nameLength    varint    never null
//!   name
//!   valueLength   varint    negative if null
//!   value
//! ```
//!
//! Records are parsed once by [`validate`] when a batch is read, and again by [`Records`] on each iteration. Both use
//! [`RawRecord::read`], so they agree on record boundaries. `validate` also checks the headers and the offset order.
//!
//! Validated bytes yield exactly the record count in the batch header. If another process modifies a mapped file after
//! validation, iteration ends early instead of panicking.

use std::fmt;
use std::iter::FusedIterator;

use crate::config::TimestampType;
use crate::error::Corruption;
use crate::record::header::BatchHeader;
use crate::record::varint::{self, read_i32, read_i64, read_short};
use crate::types::{Offset, Sequence, Timestamp};

/// An iterator over the records of a batch. It cannot fail, because the batch has already been validated.
#[derive(Clone)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Records<'a> {
    rest: &'a [u8],
    remaining: u32,
    base_sequence: i32,
    base_offset: u64,
    base_timestamp: i64,
    /// A bit mask for each record's timestamp delta. It is all ones for `CreateTime`, which keeps the delta, and zero
    /// for `LogAppendTime`, where all records have the same timestamp.
    timestamp_delta_mask: i64,
}

impl<'a> Records<'a> {
    /// Creates an iterator over `records`, which must be decompressed and validated.
    #[inline]
    pub(super) fn new(header: &BatchHeader, records: &'a [u8]) -> Self {
        let (base_timestamp, timestamp_delta_mask) = match header.timestamp_type() {
            TimestampType::CreateTime => (header.base_timestamp, -1),
            TimestampType::LogAppendTime => (header.max_timestamp, 0),
        };
        Self {
            rest: records,
            remaining: header.record_count,
            base_sequence: header.base_sequence().map_or(-1, |sequence| sequence.0),
            base_offset: header.base_offset,
            base_timestamp,
            timestamp_delta_mask,
        }
    }

    /// Adds the batch's base offset and timestamp to the deltas of a record.
    #[inline]
    fn resolve(&self, raw: RawRecord<'a>) -> RecordView<'a> {
        let delta = raw.timestamp_delta & self.timestamp_delta_mask;
        RecordView {
            offset: Offset(self.base_offset.wrapping_add(u64::from(raw.offset_delta))),
            timestamp: self.base_timestamp.wrapping_add(delta),
            base_sequence: self.base_sequence,
            raw,
        }
    }
}

impl Records<'_> {
    pub(crate) const fn empty() -> Self {
        Self { rest: &[], remaining: 0, base_sequence: -1, base_offset: 0, base_timestamp: 0, timestamp_delta_mask: 0 }
    }

    /// Returns the encoded size of the records that have not been returned yet.
    #[inline]
    pub(super) const fn remaining_bytes(&self) -> usize {
        self.rest.len()
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = RecordView<'a>;

    #[expect(clippy::inline_always, reason = "a call per record would double the decoding time")]
    #[inline(always)]
    fn next(&mut self) -> Option<RecordView<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        let Ok(raw) = RawRecord::read(&mut self.rest) else {
            self.remaining = 0;
            return None;
        };
        Some(self.resolve(raw))
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = self.remaining as usize;
        (remaining, Some(remaining))
    }
}

impl ExactSizeIterator for Records<'_> {}
impl FusedIterator for Records<'_> {}

impl fmt::Debug for Records<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

/// A decoded record that borrows from the fetched batch.
#[derive(Clone, Copy)]
pub struct RecordView<'a> {
    raw: RawRecord<'a>,
    offset: Offset,
    timestamp: i64,
    base_sequence: i32,
}

/// The fields of a record that depend on its batch's header.
#[derive(Clone, Copy)]
pub(super) struct ResolvedFields {
    pub(super) offset: Offset,
    pub(super) timestamp: i64,
    base_sequence: i32,
}

impl<'a> RecordView<'a> {
    /// Parses a single validated record. Parsing fails only if another process has modified the mapped file since
    /// validation. The record then has a null key and a null value.
    #[inline]
    pub(super) fn parse(mut encoded: &'a [u8], resolved: ResolvedFields) -> Self {
        let ResolvedFields { offset, timestamp, base_sequence } = resolved;
        Self { raw: RawRecord::read(&mut encoded).unwrap_or_default(), offset, timestamp, base_sequence }
    }

    #[inline]
    pub(super) const fn resolved(&self) -> ResolvedFields {
        ResolvedFields { offset: self.offset, timestamp: self.timestamp, base_sequence: self.base_sequence }
    }

    /// Returns the record's offset in the partition.
    #[inline]
    #[must_use]
    pub const fn offset(&self) -> Offset {
        self.offset
    }

    #[inline]
    pub(super) const fn offset_delta(&self) -> u32 {
        self.raw.offset_delta
    }

    /// Returns the create time or the log append time, depending on the batch's [`TimestampType`], or `None` if the
    /// record has no timestamp.
    #[inline]
    #[must_use]
    pub const fn timestamp(&self) -> Option<Timestamp> {
        Timestamp::from_i64(self.timestamp)
    }

    /// Returns the per-partition sequence number, if an idempotent producer wrote the record.
    #[inline]
    #[must_use]
    pub const fn sequence(&self) -> Option<Sequence> {
        if self.base_sequence < 0 { None } else { Some(Sequence(self.base_sequence).plus(self.raw.offset_delta)) }
    }

    /// Returns the key, or `None` if it is null. An empty key is distinct from a null key.
    #[inline]
    #[must_use]
    pub const fn key(&self) -> Option<&'a [u8]> {
        self.raw.key
    }

    /// Returns the value, or `None` for a tombstone.
    #[inline]
    #[must_use]
    pub const fn value(&self) -> Option<&'a [u8]> {
        self.raw.value
    }

    /// Returns the key as a string, or `None` if it is null or not valid UTF-8.
    #[must_use]
    pub fn key_str(&self) -> Option<&'a str> {
        self.key().and_then(|key| std::str::from_utf8(key).ok())
    }

    /// Returns the value as a string, or `None` if it is null or not valid UTF-8.
    #[must_use]
    pub fn value_str(&self) -> Option<&'a str> {
        self.raw.value.and_then(|value| std::str::from_utf8(value).ok())
    }

    /// Returns the headers in insertion order, including duplicates.
    #[inline]
    pub const fn headers(&self) -> Headers<'a> {
        Headers { rest: self.raw.headers, remaining: self.raw.header_count }
    }

    /// Returns the total size of the key, the value and the encoded headers.
    pub(crate) fn content_bytes(&self) -> usize {
        self.key().map_or(0, <[u8]>::len) + self.value().map_or(0, <[u8]>::len) + self.headers().rest.len()
    }
}

impl fmt::Debug for RecordView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordView")
            .field("offset", &self.offset)
            .field("timestamp", &self.timestamp)
            .field("key", &self.key().map(<[u8]>::escape_ascii).map(|text| text.to_string()))
            .field("value", &self.value().map(<[u8]>::escape_ascii).map(|text| text.to_string()))
            .field("headers", &self.headers())
            .finish()
    }
}

/// An iterator over the headers of a record.
#[derive(Clone)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Headers<'a> {
    rest: &'a [u8],
    remaining: u32,
}

impl<'a> Iterator for Headers<'a> {
    type Item = Header<'a>;

    #[inline]
    fn next(&mut self) -> Option<Header<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        if let Ok(header) = Header::read(&mut self.rest) {
            return Some(header);
        }
        self.remaining = 0;
        None
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = self.remaining as usize;
        (remaining, Some(remaining))
    }
}

impl ExactSizeIterator for Headers<'_> {}
impl FusedIterator for Headers<'_> {}

impl fmt::Debug for Headers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.clone()).finish()
    }
}

/// A record header: a name and an optional value.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Header<'a> {
    name: &'a [u8],
    value: Option<&'a [u8]>,
}

impl<'a> Header<'a> {
    #[inline]
    pub(super) const fn new(name: &'a [u8], value: Option<&'a [u8]>) -> Self {
        Self { name, value }
    }

    /// Returns the name. Producers write it as UTF-8, but this is not validated.
    #[inline]
    #[must_use]
    pub const fn name(&self) -> &'a [u8] {
        self.name
    }

    /// Returns the name as a string, or `None` if it is not valid UTF-8.
    #[must_use]
    pub const fn name_str(&self) -> Option<&'a str> {
        match std::str::from_utf8(self.name) {
            Ok(name) => Some(name),
            Err(_) => None,
        }
    }

    /// Returns the value, or `None` if it is null.
    #[inline]
    #[must_use]
    pub const fn value(&self) -> Option<&'a [u8]> {
        self.value
    }

    fn read(rest: &mut &'a [u8]) -> Result<Self, &'static str> {
        let name = read_nullable_bytes(rest, "truncated header name")?.ok_or("null header name")?;
        let value = read_nullable_bytes(rest, "truncated header value")?;
        Ok(Self { name, value })
    }
}

impl fmt::Debug for Header<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.value.map(|value| value.escape_ascii().to_string());
        write!(f, "{}: {value:?}", self.name.escape_ascii())
    }
}

/// The encoded fields of one record, with the headers left unparsed.
#[derive(Clone, Copy, Default)]
struct RawRecord<'a> {
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    headers: &'a [u8],
    header_count: u32,
    offset_delta: u32,
    timestamp_delta: i64,
}

impl<'a> RawRecord<'a> {
    /// Reads one record and advances `rest`, or returns the reason that the record is malformed.
    #[expect(clippy::inline_always, reason = "a call per record would double the decoding time")]
    #[inline(always)]
    fn read(rest: &mut &'a [u8]) -> Result<Self, &'static str> {
        if let Some((raw, tail)) = Self::parse_fast(rest) {
            *rest = tail;
            return Ok(raw);
        }
        // Take the result apart and rebuild it instead of returning it whole. The compiler can then keep the result of
        // the fast path above in registers.
        let (Self { key, value, headers, header_count, offset_delta, timestamp_delta }, tail) = Self::parse_slow(rest)?;
        *rest = tail;
        Ok(Self { key, value, headers, header_count, offset_delta, timestamp_delta })
    }

    /// Parses the common case in which every varint is at most two bytes long, and returns `None` otherwise. Also
    /// returns the bytes after the record.
    #[expect(clippy::inline_always, reason = "part of the per-record hot path")]
    #[inline(always)]
    fn parse_fast(mut bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        // `read_short` leaves its result zigzag-encoded: bit 0 is the sign, and `>> 1` decodes a non-negative value.
        // For example, 6 stands for 3, and 1 for −1.
        let length = read_short(&mut bytes)?;
        let (Some(body), tail) = split_nullable(bytes, length)? else { return None };
        // One bounds check covers the attributes byte and the first three varints.
        let prefix: &[u8; 8] = body.first_chunk()?;
        let mut unread = &prefix[1..];
        let timestamp = read_short(&mut unread)?;
        let offset = read_short(&mut unread)?;
        let key_length = read_short(&mut unread)?;
        let key_start = prefix.len() - unread.len();
        let (key, mut rest) = split_nullable(body.get(key_start..)?, key_length)?;
        let value_length = read_short(&mut rest)?;
        let (value, rest) = split_nullable(rest, value_length)?;
        let (&header_count, headers) = rest.split_first()?;
        // Leave these cases to the slow path: a negative offset delta or header count (bit 0 of a zigzag value), a
        // header count of more than one byte (bit 7), and trailing bytes in a record without headers.
        if offset & 1 != 0 || header_count & 0x81 != 0 || (header_count == 0 && !headers.is_empty()) {
            return None;
        }
        let timestamp_delta = i64::from(varint::unzigzag32(timestamp));
        let header_count = u32::from(header_count >> 1);
        Some((Self { key, value, headers, header_count, offset_delta: offset >> 1, timestamp_delta }, tail))
    }

    #[cold]
    #[inline(never)]
    fn parse_slow(mut bytes: &'a [u8]) -> Result<(Self, &'a [u8]), &'static str> {
        let body = read_nullable_bytes(&mut bytes, "truncated record")?.ok_or("negative record length")?;
        let [_attributes, rest @ ..] = body else { return Err("record length is zero") };
        let mut rest = rest;
        let timestamp_delta = read_i64(&mut rest).ok_or("truncated timestamp delta")?;
        let offset_delta = read_i32(&mut rest).ok_or("truncated offset delta")?;
        let key = read_nullable_bytes(&mut rest, "truncated key")?;
        let value = read_nullable_bytes(&mut rest, "truncated value")?;
        let header_count = read_i32(&mut rest).ok_or("truncated header count")?;
        let offset_delta = u32::try_from(offset_delta).map_err(|_| "negative offset delta")?;
        let header_count = u32::try_from(header_count).map_err(|_| "negative header count")?;
        if header_count == 0 && !rest.is_empty() {
            return Err("trailing bytes after the header count");
        }
        Ok((Self { key, value, headers: rest, header_count, offset_delta, timestamp_delta }, bytes))
    }
}

/// Splits off a field with the given zigzag-encoded length. A negative length means null.
#[inline]
fn split_nullable(bytes: &[u8], zigzagged: u32) -> Option<(Option<&[u8]>, &[u8])> {
    if zigzagged & 1 != 0 {
        return Some((None, bytes));
    }
    let (field, rest) = bytes.split_at_checked((zigzagged >> 1) as usize)?;
    Some((Some(field), rest))
}

/// Reads a length-prefixed field and advances `rest`. A negative length means null.
#[inline]
fn read_nullable_bytes<'a>(
    rest: &mut &'a [u8],
    truncated_reason: &'static str,
) -> Result<Option<&'a [u8]>, &'static str> {
    let length = read_i32(rest).ok_or(truncated_reason)?;
    let Ok(length) = usize::try_from(length) else { return Ok(None) };
    let (bytes, tail) = rest.split_at_checked(length).ok_or(truncated_reason)?;
    *rest = tail;
    Ok(Some(bytes))
}

/// Validates the framing of every record in a batch. `records` is the entire decompressed payload.
pub(super) fn validate(header: &BatchHeader, records: &[u8]) -> Result<(), Corruption> {
    validate_and_visit(header, records, |_, _| {})
}

/// Validates like [`validate`], and passes each valid record and its byte position in `records` to `visit`.
#[inline]
pub(crate) fn validate_and_visit(
    header: &BatchHeader,
    records: &[u8],
    mut visit: impl FnMut(RecordView<'_>, usize),
) -> Result<(), Corruption> {
    let batch = Records::new(header, records);
    let mut rest = records;
    let mut min_delta = 0;
    for index in 0..header.record_count {
        let start = records.len() - rest.len();
        let raw = match RawRecord::read(&mut rest) {
            Ok(raw) => raw,
            Err(reason) => return Err(Corruption::Record { index, reason }),
        };
        match validate_record(header, &raw, min_delta) {
            Ok(delta) => min_delta = delta + 1,
            Err(reason) => return Err(Corruption::Record { index, reason }),
        }
        visit(batch.resolve(raw), start);
    }
    if rest.is_empty() {
        return Ok(());
    }
    Err(Corruption::Record { index: header.record_count, reason: "trailing bytes after the last record" })
}

/// Validates the headers and offset delta of a parsed record, and returns the offset delta.
#[inline]
fn validate_record(header: &BatchHeader, raw: &RawRecord<'_>, min_delta: u32) -> Result<u32, &'static str> {
    if raw.header_count != 0 {
        validate_headers(raw.headers, raw.header_count)?;
    }
    match raw.offset_delta {
        delta if delta < min_delta => Err("offset is not greater than the previous record's"),
        delta if delta > header.last_offset_delta => Err("offset exceeds the last offset of the batch"),
        delta => Ok(delta),
    }
}

#[inline(never)]
fn validate_headers(mut rest: &[u8], count: u32) -> Result<(), &'static str> {
    for _ in 0..count {
        Header::read(&mut rest)?;
    }
    if rest.is_empty() { Ok(()) } else { Err("trailing bytes after the last header") }
}
