//! Records that share ownership of the fetched bytes instead of borrowing them.

use std::fmt;
use std::iter::FusedIterator;
use std::num::NonZeroU32;

use bytes::{Buf, Bytes};

use crate::record::decode::{Headers, RecordView, Records, ResolvedFields};
use crate::record::header::BatchHeader;
use crate::types::{Offset, Timestamp};

/// A record without a lifetime, which can be stored or sent to another thread.
///
/// Creating or cloning one increments a reference count, and neither copies nor allocates. However, the record keeps
/// alive the whole buffer or memory map that it was read from. While a memory map is alive, deleting its segment frees
/// no disk space. Copy the key and value of a record that is kept for a long time.
///
/// ```
/// use bytes::Bytes;
/// use taffrail::record::{Batches, OwnedRecord};
/// use taffrail::{BatchBuilder, Record};
/// let mut builder = BatchBuilder::new();
/// builder.push(&Record::new("placed").key("customer-7"))?;
/// let batches = Batches::parse(Bytes::copy_from_slice(builder.encode()?), 1 << 20)?;
///
/// let records: Vec<OwnedRecord> = batches.iter().flat_map(|batch| batch.owned_records()).collect();
/// drop(batches);
/// assert_eq!(records[0].value_str(), Some("placed"));
/// # Ok::<(), taffrail::Error>(())
/// ```
#[derive(Clone)]
pub struct OwnedRecord {
    /// Starts with the encoded record, which has been validated. Its key and headers are parsed on access.
    encoded: Bytes,
    resolved: ResolvedFields,
    /// The position of the value in `encoded`, or `None` for a tombstone. Other fields precede the value, so its
    /// position is never 0.
    value_start: Option<NonZeroU32>,
    value_len: u32,
}

impl OwnedRecord {
    /// Creates an owned handle for `record`, which must have been parsed from `encoded` itself and not from a copy.
    #[expect(clippy::cast_possible_truncation, reason = "the length of a record is an i32")]
    #[inline]
    pub(crate) fn new(encoded: Bytes, record: &RecordView<'_>) -> Self {
        let mut value_start = None;
        let mut value_len = 0;
        if let Some(value) = record.value() {
            let position = value.as_ptr().addr() - encoded.as_ptr().addr();
            value_start = NonZeroU32::new(position as u32);
            value_len = value.len() as u32;
        }
        Self { encoded, resolved: record.resolved(), value_start, value_len }
    }

    /// Returns the record in a buffer of its own, so that it no longer keeps the buffer of its batch alive.
    pub(crate) fn into_copy(self) -> Self {
        Self { encoded: Bytes::copy_from_slice(&self.encoded), ..self }
    }

    /// Borrows the record as a [`RecordView`], so that the same code can process owned and borrowed records.
    #[inline]
    #[must_use]
    pub fn view(&self) -> RecordView<'_> {
        RecordView::parse(&self.encoded, self.resolved)
    }

    /// Returns the record's offset in the partition.
    #[inline]
    #[must_use]
    pub const fn offset(&self) -> Offset {
        self.resolved.offset
    }

    /// Returns the create time or the log append time, or `None` if the record has no timestamp.
    #[inline]
    #[must_use]
    pub const fn timestamp(&self) -> Option<Timestamp> {
        Timestamp::from_i64(self.resolved.timestamp)
    }

    /// Returns the key, or `None` if it is null. An empty key is distinct from a null key.
    #[inline]
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.view().key()
    }

    /// Returns the value, or `None` for a tombstone.
    #[inline]
    #[must_use]
    pub fn value(&self) -> Option<&[u8]> {
        let start = self.value_start?.get() as usize;
        self.encoded.get(start..start + self.value_len as usize)
    }

    /// Returns the key as a string, or `None` if it is null or not valid UTF-8.
    #[must_use]
    pub fn key_str(&self) -> Option<&str> {
        self.view().key_str()
    }

    /// Returns the value as a string, or `None` if it is null or not valid UTF-8.
    #[must_use]
    pub fn value_str(&self) -> Option<&str> {
        self.view().value_str()
    }

    /// Returns the same data as [`key`](Self::key) in an owned handle, without copying it.
    #[must_use]
    pub fn key_bytes(&self) -> Option<Bytes> {
        self.key().map(|key| self.encoded.slice_ref(key))
    }

    /// Returns the same data as [`value`](Self::value) in an owned handle, without copying it.
    #[must_use]
    pub fn value_bytes(&self) -> Option<Bytes> {
        self.value().map(|value| self.encoded.slice_ref(value))
    }

    /// Returns the headers in insertion order, including duplicates.
    pub fn headers(&self) -> Headers<'_> {
        self.view().headers()
    }
}

/// Compares the offsets, timestamps, keys, values and headers.
impl PartialEq for OwnedRecord {
    fn eq(&self, other: &Self) -> bool {
        let this = self.view();
        let other = other.view();
        this.offset() == other.offset()
            && this.timestamp() == other.timestamp()
            && this.key() == other.key()
            && this.value() == other.value()
            && this.headers().eq(other.headers())
    }
}

impl Eq for OwnedRecord {}

impl fmt::Debug for OwnedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OwnedRecord").field(&self.view()).finish()
    }
}

/// An iterator over the records of a batch, returned by [`Batch::owned_records`](super::Batch::owned_records).
#[derive(Clone)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct OwnedRecords {
    header: BatchHeader,
    rest: Bytes,
    remaining: u32,
}

impl OwnedRecords {
    /// Creates an iterator over `records`, which must be decompressed and validated.
    pub(super) fn new(header: &BatchHeader, records: Bytes) -> Self {
        Self { header: *header, rest: records, remaining: header.record_count }
    }

    /// Returns the next record whose offset is at least `offset`. The records before it are skipped without touching
    /// the reference count.
    pub(crate) fn next_from(&mut self, offset: Offset) -> Option<OwnedRecord> {
        let mut records = Records::new(&self.header, &self.rest);
        while self.remaining > 0 {
            self.remaining -= 1;
            let start = self.rest.len() - records.remaining_bytes();
            let record = records.next()?;
            if record.offset() >= offset {
                let end = self.rest.len() - records.remaining_bytes();
                let owned = OwnedRecord::new(self.rest.slice(start..end), &record);
                self.rest.advance(end);
                return Some(owned);
            }
        }
        None
    }
}

impl Iterator for OwnedRecords {
    type Item = OwnedRecord;

    fn next(&mut self) -> Option<OwnedRecord> {
        self.next_from(Offset(0))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let remaining = self.remaining as usize;
        (remaining, Some(remaining))
    }
}

impl ExactSizeIterator for OwnedRecords {}
impl FusedIterator for OwnedRecords {}

impl fmt::Debug for OwnedRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnedRecords").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}
