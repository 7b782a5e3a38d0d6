//! A sequence of validated record batches, as returned by a read.
//!
//! The checksum and record framing of each batch are validated when it is added, so iteration cannot fail. The
//! underlying bytes are shared, not copied. A compressed batch is decompressed once into its own buffer.

use std::fmt;
use std::iter::FusedIterator;
use std::ops::Range;
use std::slice;

use bytes::Bytes;

use crate::error::{Corruption, Error, Result};
use crate::record::control::ControlRecord;
use crate::record::decode::{self, Records};
use crate::record::header::{BatchHeader, CRC_DATA_START, HEADER_BYTES, crc32c, verify_checksum};
use crate::record::owned::{OwnedRecord, OwnedRecords};
use crate::record::{BatchError, compression};
use crate::types::{Compression, Offset};

/// Validated record batches in log order.
///
/// ```
/// use bytes::Bytes;
/// use taffrail::record::Batches;
/// use taffrail::{BatchBuilder, Record};
/// let mut builder = BatchBuilder::new();
/// builder.push(&Record::new("placed").key("customer-7"))?;
/// let bytes = Bytes::copy_from_slice(builder.encode()?);
///
/// let batches = Batches::parse(bytes, 1 << 20)?;
/// for batch in &batches {
///     for record in batch.records() {
///         assert_eq!(record.value_str(), Some("placed"));
///     }
/// }
/// # Ok::<(), taffrail::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct Batches {
    bytes: Bytes,
    entries: Vec<BatchEntry>,
    size_bytes: usize,
    decompressed_bytes: usize,
}

/// A validated batch and its position in the shared buffer.
#[derive(Clone, Debug)]
struct BatchEntry {
    header: BatchHeader,
    start: usize,
    /// The records to read instead of the stored ones: the decompressed records of a compressed batch, or this batch's
    /// part of the records after a split by [`Batches::move_records`].
    detached_records: Option<Bytes>,
}

impl Batches {
    /// Creates an empty sequence over unvalidated `bytes`. Call [`push`](Self::push) to add each batch.
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self { bytes, ..Self::default() }
    }

    /// Parses and validates `bytes`, which must consist entirely of complete batches.
    ///
    /// `max_decompressed_bytes` limits the decompressed size of each compressed batch.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidBatch`] with the position of the first corrupt or incomplete batch.
    /// - [`Error::CodecDisabled`] if a batch uses a codec whose Cargo feature is disabled.
    /// - [`Error::DecompressedSizeExceeded`] if a batch exceeds `max_decompressed_bytes`.
    pub fn parse(bytes: Bytes, max_decompressed_bytes: usize) -> Result<Self> {
        let mut batches = Self::new(bytes);
        let mut position = 0;
        while position < batches.bytes.len() {
            let invalid = |reason| Error::InvalidBatch { position: position as u64, reason };
            let header = BatchHeader::parse(&batches.bytes[position..]).map_err(invalid)?;
            batches
                .push(position, header, max_decompressed_bytes)
                .map_err(|rejection| rejection.into_error(invalid))?;
            position = batches.size_bytes;
        }
        Ok(batches)
    }

    /// Like [`parse`](Self::parse), for the first batch only. If that batch is compressed, the buffer for its records
    /// starts with a capacity of at least `capacity` bytes.
    pub(crate) fn parse_first(bytes: Bytes, max_decompressed_bytes: usize, capacity: usize) -> Result<Self> {
        let invalid = |reason| Error::InvalidBatch { position: 0, reason };
        let header = BatchHeader::parse(&bytes).map_err(invalid)?;
        let batch = batch_slice(&bytes, 0, &header).map_err(invalid)?;
        verify_checksum(batch, &header).map_err(invalid)?;
        let decompressed = validate_payload(&header, &batch[HEADER_BYTES..], max_decompressed_bytes, capacity)
            .map_err(|rejection| rejection.into_error(invalid))?;
        Ok(Self {
            size_bytes: batch.len(),
            decompressed_bytes: decompressed.as_ref().map_or(0, Bytes::len),
            entries: vec![BatchEntry { header, start: 0, detached_records: decompressed }],
            bytes,
        })
    }

    /// Validates the checksum and records of the batch at byte `start` and adds it, decompressing it if necessary. Adds
    /// nothing on error.
    #[inline]
    pub(crate) fn push(
        &mut self,
        start: usize,
        header: BatchHeader,
        max_decompressed_bytes: usize,
    ) -> std::result::Result<(), BatchError> {
        self.push_with_capacity(start, header, max_decompressed_bytes, /* capacity */ 0)
    }

    /// Like [`push`](Self::push), but the memory of a large batch returns to the operating system when it is dropped.
    pub(crate) fn push_short_lived(
        &mut self,
        start: usize,
        header: BatchHeader,
        limit: usize,
    ) -> std::result::Result<(), BatchError> {
        // The decompressed size is not known in advance. Try the limit of a small batch first. If the records exceed
        // it, decompress them again, into a buffer that is so large that the allocator maps it separately.
        match self.push(start, header, limit.min(compression::SMALL_BATCH_BYTES)) {
            Err(BatchError::DecompressedSizeExceeded { .. }) if limit > compression::SMALL_BATCH_BYTES => {
                self.push_with_capacity(start, header, limit, compression::buffer_capacity(limit))
            }
            result => result,
        }
    }

    #[inline]
    fn push_with_capacity(
        &mut self,
        start: usize,
        header: BatchHeader,
        max_decompressed_bytes: usize,
        capacity: usize,
    ) -> std::result::Result<(), BatchError> {
        let batch = batch_slice(&self.bytes, start, &header)?;
        verify_checksum(batch, &header)?;
        let decompressed = validate_payload(&header, &batch[HEADER_BYTES..], max_decompressed_bytes, capacity)?;
        self.size_bytes += batch.len();
        self.decompressed_bytes += decompressed.as_ref().map_or(0, Bytes::len);
        self.entries.push(BatchEntry { header, start, detached_records: decompressed });
        Ok(())
    }

    /// Adds a batch like [`push`](Self::push) if it is a valid, uncompressed data batch. Otherwise returns `false`.
    #[inline]
    pub(crate) fn push_uncompressed(&mut self, start: usize, header: BatchHeader) -> bool {
        if header.compression() != Compression::None || header.is_control() {
            return false;
        }
        let Ok(batch) = batch_slice(&self.bytes, start, &header) else { return false };
        // Storing the header before the checks saves a copy of it.
        let entry = self.entries.push_mut(BatchEntry { header, start, detached_records: None });
        let is_valid = crc32c(&batch[CRC_DATA_START..]) == header.checksum
            && decode::validate(&entry.header, &batch[HEADER_BYTES..]).is_ok();
        if is_valid {
            self.size_bytes += batch.len();
        } else {
            self.entries.pop();
        }
        is_valid
    }

    /// Adds a batch like [`push`](Self::push), but verifies only its checksum. Its records must not be read.
    pub(crate) fn push_undecoded(&mut self, start: usize, header: BatchHeader) -> std::result::Result<(), Corruption> {
        let batch = batch_slice(&self.bytes, start, &header)?;
        verify_checksum(batch, &header)?;
        self.size_bytes += batch.len();
        self.entries.push(BatchEntry { header, start, detached_records: None });
        Ok(())
    }

    /// Adds a batch of another sequence, which must share this buffer.
    pub(crate) fn push_shared(&mut self, batch: Batch<'_>) {
        self.size_bytes += batch.bytes().len();
        self.entries.push(batch.entry.clone());
    }

    /// Moves up to `max_records` records from the front of the batch at `index` to a new batch in `target`, which must
    /// share this buffer. Records below offset `from` move too, but are not counted. Returns the number of counted
    /// records and the offset of the last one, or `None` if no record was counted.
    ///
    /// For example, a batch has offsets 10 to 19, `from` is 13 and `max_records` is 4. Offsets 10 to 16 move, 17 to 19
    /// stay, and the result is `(4, 16)`.
    ///
    /// Nothing is copied or decompressed. Afterwards, only the records of the two batches are meaningful, because their
    /// headers no longer match their bytes.
    pub(crate) fn move_records(
        &mut self,
        index: usize,
        from: Offset,
        max_records: usize,
        target: &mut Self,
    ) -> Option<(usize, Offset)> {
        let entry = self.entries.get_mut(index)?;
        let encoded = if let Some(records) = entry.detached_records.take() {
            records
        } else {
            let batch = Batch { bytes: &self.bytes, entry };
            let stored_records = batch.bytes().get(HEADER_BYTES..)?;
            self.bytes.slice_ref(stored_records)
        };

        let mut records = Records::new(&entry.header, &encoded);
        let mut counted = 0;
        let mut last_counted_offset = None;
        while counted < max_records {
            let Some(record) = records.next() else { break };
            if record.offset() >= from {
                counted += 1;
                last_counted_offset = Some(record.offset());
            }
        }
        let split = encoded.len() - records.remaining_bytes();
        let remaining = u32::try_from(records.len()).ok()?;

        // The new batch gets the records before `split`, and this batch keeps the rest.
        let header = BatchHeader { record_count: entry.header.record_count - remaining, ..entry.header };
        target.entries.push(BatchEntry { header, start: entry.start, detached_records: Some(encoded.slice(..split)) });
        target.size_bytes += batch_slice(&self.bytes, entry.start, &entry.header).map_or(0, <[u8]>::len);
        entry.header.record_count = remaining;
        entry.detached_records = Some(encoded.slice(split..));
        last_counted_offset.map(|offset| (counted, offset))
    }

    /// Returns an empty sequence over the same buffer.
    pub(crate) fn empty_clone(&self) -> Self {
        Self::new(self.bytes.clone())
    }

    /// Returns the batches as stored. They must have been added consecutively from the start of the buffer.
    pub(crate) fn into_bytes(mut self) -> Bytes {
        self.bytes.truncate(self.size_bytes);
        self.bytes
    }

    /// Returns the number of batches.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns `true` if there are no batches.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the total on-disk size of the batches in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Returns the total size of the decompressed records held in memory.
    pub(crate) fn decompressed_bytes(&self) -> usize {
        self.decompressed_bytes
    }

    /// Returns the batch at `index`, or `None` if there are not that many.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<Batch<'_>> {
        Some(Batch { bytes: &self.bytes, entry: self.entries.get(index)? })
    }

    /// Returns an iterator over the batches in log order.
    pub fn iter(&self) -> BatchIter<'_> {
        BatchIter { bytes: &self.bytes, entries: self.entries.iter() }
    }
}

impl fmt::Debug for Batches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.entries.iter().map(|entry| &entry.header)).finish()
    }
}

impl<'a> IntoIterator for &'a Batches {
    type Item = Batch<'a>;
    type IntoIter = BatchIter<'a>;

    fn into_iter(self) -> BatchIter<'a> {
        self.iter()
    }
}

/// An iterator over the batches in a [`Batches`].
#[derive(Clone)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct BatchIter<'a> {
    bytes: &'a Bytes,
    entries: slice::Iter<'a, BatchEntry>,
}

impl BatchIter<'_> {
    pub(crate) fn empty() -> Self {
        static NO_BYTES: Bytes = Bytes::new();
        Self { bytes: &NO_BYTES, entries: [].iter() }
    }
}

impl fmt::Debug for BatchIter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchIter").field("remaining", &self.entries.len()).finish_non_exhaustive()
    }
}

impl<'a> Iterator for BatchIter<'a> {
    type Item = Batch<'a>;

    #[inline]
    fn next(&mut self) -> Option<Batch<'a>> {
        let entry = self.entries.next()?;
        Some(Batch { bytes: self.bytes, entry })
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.entries.size_hint()
    }
}

impl DoubleEndedIterator for BatchIter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let entry = self.entries.next_back()?;
        Some(Batch { bytes: self.bytes, entry })
    }
}

impl ExactSizeIterator for BatchIter<'_> {}
impl FusedIterator for BatchIter<'_> {}

/// A validated record batch, borrowed from a [`Batches`].
#[derive(Clone, Copy)]
pub struct Batch<'a> {
    bytes: &'a Bytes,
    entry: &'a BatchEntry,
}

impl<'a> Batch<'a> {
    /// Returns the batch header.
    #[inline]
    #[must_use]
    pub const fn header(&self) -> &'a BatchHeader {
        &self.entry.header
    }

    /// Returns the whole batch as stored on disk, without decompressing it.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        batch_slice(self.bytes, self.entry.start, &self.entry.header).unwrap_or_default()
    }

    /// Returns `size` bytes starting at this batch. The slice may extend over the following batches.
    pub(crate) fn bytes_with_following(&self, size: usize) -> &'a [u8] {
        let start = self.entry.start;
        self.bytes.get(start..start.saturating_add(size)).unwrap_or_default()
    }

    /// Returns the same data as [`bytes`](Self::bytes) in an owned handle, without copying it.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.bytes.slice_ref(self.bytes())
    }

    /// Returns an iterator over the records. Control batches hold no application data; use [`control`](Self::control)
    /// to read them.
    #[inline]
    pub fn records(&self) -> Records<'a> {
        Records::new(&self.entry.header, self.record_bytes())
    }

    /// Returns the encoded records, without compression.
    #[inline]
    pub(super) fn record_bytes(&self) -> &'a [u8] {
        match &self.entry.detached_records {
            Some(records) => records,
            None => self.bytes().get(HEADER_BYTES..).unwrap_or_default(),
        }
    }

    /// Returns the same records as [`records`](Self::records) in owned handles, without copying them.
    pub fn owned_records(&self) -> OwnedRecords {
        let records = match &self.entry.detached_records {
            Some(records) => records.clone(),
            None => self.bytes.slice_ref(self.bytes().get(HEADER_BYTES..).unwrap_or_default()),
        };
        OwnedRecords::new(&self.entry.header, records)
    }

    /// Passes the records whose offsets are in `offsets` to `visit`. This is faster than [`Self::owned_records`],
    /// because no state is kept between records.
    #[inline]
    pub(crate) fn for_each_owned_record(&self, offsets: &Range<Offset>, mut visit: impl FnMut(OwnedRecord)) {
        let (buffer, batch_end) = match &self.entry.detached_records {
            Some(records) => (records, records.len()),
            None => (self.bytes, self.entry.start + self.bytes().len()),
        };
        // The iterator knows only how many bytes it has left, so positions in `buffer` are counted back from the end.
        let mut records = self.records();
        let mut record_start = batch_end - records.remaining_bytes();
        while let Some(record) = records.next() {
            if record.offset() >= offsets.end {
                break;
            }
            let record_end = batch_end - records.remaining_bytes();
            if record.offset() >= offsets.start {
                visit(OwnedRecord::new(buffer.slice(record_start..record_end), &record));
            }
            record_start = record_end;
        }
    }

    /// Returns the first record of a control batch, or `None` for a data batch or a batch emptied by compaction.
    #[must_use]
    pub fn control(&self) -> Option<ControlRecord> {
        if !self.header().is_control() {
            return None;
        }
        let first = self.records().next()?;
        ControlRecord::parse(first.key(), first.value()).ok()
    }
}

impl fmt::Debug for Batch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Batch").field(self.header()).finish()
    }
}

/// Returns the bytes of the batch that starts at byte `start`, or an error if `bytes` ends before the batch does.
#[inline]
fn batch_slice<'a>(bytes: &'a Bytes, start: usize, header: &BatchHeader) -> std::result::Result<&'a [u8], Corruption> {
    let rest = bytes.get(start..).unwrap_or_default();
    let size = usize::try_from(header.size()).unwrap_or(usize::MAX);
    match rest.get(..size) {
        Some(batch) => Ok(batch),
        None => Err(Corruption::Truncated { needed: header.size(), available: rest.len() as u64 }),
    }
}

/// Validates the bytes after the header. Returns the decompressed records if the batch is compressed.
#[inline]
fn validate_payload(
    header: &BatchHeader,
    payload: &[u8],
    max_decompressed_bytes: usize,
    capacity: usize,
) -> std::result::Result<Option<Bytes>, BatchError> {
    if header.record_count == 0 {
        return Ok(None); // Kafka also ignores the payload of an empty batch.
    }
    let codec = header.compression();
    if codec == Compression::None {
        validate_records(header, payload)?;
        return Ok(None);
    }
    let records = compression::decompress(codec, payload, max_decompressed_bytes, capacity)?;
    validate_records(header, &records)?;
    Ok(Some(Bytes::from(records)))
}

#[inline]
fn validate_records(header: &BatchHeader, records: &[u8]) -> std::result::Result<(), Corruption> {
    decode::validate(header, records)?;
    if header.is_control() {
        validate_control_record(header, records)?;
    }
    Ok(())
}

/// Checks that the first record, which determines the type of a control batch, is a valid control record.
fn validate_control_record(header: &BatchHeader, records: &[u8]) -> std::result::Result<(), Corruption> {
    let Some(first) = Records::new(header, records).next() else { return Ok(()) };
    match ControlRecord::parse(first.key(), first.value()) {
        Ok(_) => Ok(()),
        Err(reason) => Err(Corruption::Record { index: 0, reason }),
    }
}
