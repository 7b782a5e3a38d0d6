//! Records to be produced, and the builder that encodes them into a batch.
//!
//! A [`Record`] borrows or owns its data. [`BatchBuilder::push`] encodes it directly into the batch buffer, and nothing
//! else on the write path copies the data. *Sealing* the batch, which `BatchBuilder::encode` does, compresses it if
//! configured, and writes the header and checksum.
//!
//! A failed push leaves the builder unchanged. Sealing an unchanged builder again yields the same bytes.
//! [`BatchBuilder::clear`] keeps the buffers for reuse.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use crate::clock::{Clock, SystemClock};
use crate::error::{Error, Result};
use crate::record::decode::{Header, RecordView};
pub(crate) use crate::record::encode::CompressionBuffer;
use crate::record::encode::{BatchEncoder, RecordParts, nullable_len, record_size};
use crate::record::header::{Attributes, BatchHeader};
use crate::record::into_bytes::IntoBytes;
use crate::record::owned::OwnedRecord;
use crate::types::{Compression, LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// A record to be produced (Kafka: `ProducerRecord`). Its key and values can be [borrowed or owned](IntoBytes).
///
/// ```
/// use taffrail::{Record, Timestamp};
/// let order = String::from("{\"amount\":7}");
/// let record = Record::new(&order).key("customer-7").header("source", "web").timestamp(Timestamp(1_700_000_000_000));
/// let tombstone = Record::tombstone("customer-7");
/// let owned: Record<'static> = Record::new(vec![1, 2, 3]).key(format!("customer-{}", 7));
/// # let _ = (record, tombstone, owned);
/// ```
///
/// To send a consumed record again, use `Record::from(&consumed)`. That keeps its key, value and headers, and the
/// producer gives it a new partition and timestamp. A copy of a record that was read from a
/// [`Partition`](crate::Partition) or a segment also keeps its timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct Record<'a> {
    pub(crate) key: Option<Cow<'a, [u8]>>,
    pub(crate) value: Option<Cow<'a, [u8]>>,
    headers: Vec<RecordHeader<'a>>,
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) partition: Option<u32>,
}

impl<'a> Record<'a> {
    /// Creates a record with a value and no key.
    #[inline]
    pub fn new(value: impl IntoBytes<'a>) -> Self {
        Self { key: None, value: Some(value.into_cow()), headers: Vec::new(), timestamp: None, partition: None }
    }

    /// Creates a record with a key and a null value. In a compacted topic, it deletes the key.
    #[inline]
    pub fn tombstone(key: impl IntoBytes<'a>) -> Self {
        Self { key: Some(key.into_cow()), value: None, headers: Vec::new(), timestamp: None, partition: None }
    }

    /// Creates a record with a null key and a null value.
    #[inline]
    pub const fn null() -> Self {
        Self { key: None, value: None, headers: Vec::new(), timestamp: None, partition: None }
    }

    /// Sets the key. An empty key is distinct from a null key.
    #[inline]
    pub fn key(mut self, key: impl IntoBytes<'a>) -> Self {
        self.key = Some(key.into_cow());
        self
    }

    /// Adds a header. Headers keep their order, and names may repeat.
    pub fn header(mut self, name: &'a str, value: impl IntoBytes<'a>) -> Self {
        self.headers.push(RecordHeader { name: name.as_bytes(), value: Some(value.into_cow()) });
        self
    }

    /// Adds a header whose value is null.
    pub fn null_header(mut self, name: &'a str) -> Self {
        self.headers.push(RecordHeader { name: name.as_bytes(), value: None });
        self
    }

    /// Sets the timestamp, in milliseconds since the Unix epoch.
    ///
    /// The default is the current time. A [`BatchBuilder`] reads it once per batch, from the system clock unless the
    /// builder comes from [`Partition::batch_builder`](crate::Partition::batch_builder). A topic's limits on timestamps
    /// apply only to one that is set here.
    #[inline]
    pub const fn timestamp(mut self, timestamp: Timestamp) -> Self {
        self.timestamp = Some(timestamp);
        self
    }

    /// Sets the target partition (zero-based), regardless of the key. By default the producer's partitioner chooses
    /// one.
    ///
    /// Only `Producer::send` uses this. Appending directly to a [`Partition`](crate::Partition) ignores it.
    #[inline]
    pub const fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Returns an upper bound on the encoded size of this record at any position in a batch.
    #[inline]
    pub(crate) fn max_encoded_size(&self) -> u64 {
        let payload = nullable_len(self.key.as_deref()) as u64 + nullable_len(self.value.as_deref()) as u64;
        let headers = if self.headers.is_empty() { 0 } else { self.headers.iter().map(max_header_size).sum() };
        payload + headers + MAX_RECORD_OVERHEAD
    }

    /// Returns the uncompressed size of a batch that contains only this record.
    pub(crate) fn batch_size_bytes(&self) -> u64 {
        BatchBuilder::new().size_after_push(self, self.timestamp.unwrap_or_default())
    }
}

impl<'a> From<RecordView<'a>> for Record<'a> {
    fn from(record: RecordView<'a>) -> Self {
        Self {
            key: record.key().map(Cow::Borrowed),
            value: record.value().map(Cow::Borrowed),
            headers: record.headers().map(RecordHeader::borrowed).collect(),
            timestamp: record.timestamp(),
            partition: None,
        }
    }
}

impl<'a> From<&RecordView<'a>> for Record<'a> {
    fn from(record: &RecordView<'a>) -> Self {
        Self::from(*record)
    }
}

impl<'a> From<&'a OwnedRecord> for Record<'a> {
    fn from(record: &'a OwnedRecord) -> Self {
        Self::from(record.view())
    }
}

/// A [`Header`] that may own its value.
#[derive(Clone, PartialEq, Eq, Hash)]
struct RecordHeader<'a> {
    name: &'a [u8],
    value: Option<Cow<'a, [u8]>>,
}

impl<'a> RecordHeader<'a> {
    fn borrowed(header: Header<'a>) -> Self {
        Self { name: header.name(), value: header.value().map(Cow::Borrowed) }
    }

    #[inline]
    fn view(&self) -> Header<'_> {
        Header::new(self.name, self.value.as_deref())
    }
}

impl fmt::Debug for RecordHeader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.view().fmt(f)
    }
}

/// Upper bound on the encoded size of a record, excluding its key, value and headers: one attributes byte, a timestamp
/// delta of up to 10 bytes, and five varints of up to 5 bytes each.
const MAX_RECORD_OVERHEAD: u64 = 36;

fn max_header_size(header: &RecordHeader<'_>) -> u64 {
    // The two length prefixes take at most 5 bytes each.
    header.name.len() as u64 + nullable_len(header.value.as_deref()) as u64 + 10
}

/// Encodes records into a record batch. The builder can be cleared and reused without reallocating.
///
/// A builder holds at most 2^31 − 1 bytes. The partition enforces its own batch size limit on append.
///
/// ```
/// use taffrail::{BatchBuilder, Compression, Record};
/// let mut builder = BatchBuilder::with_capacity(16 << 10).compression(Compression::None);
/// builder.push(&Record::new("placed").key("customer-7"))?;
/// builder.push(&Record::new("paid").key("customer-7"))?;
/// assert_eq!(builder.encode()?.len(), builder.size_bytes());
/// builder.clear();
/// # Ok::<(), taffrail::Error>(())
/// ```
#[derive(Default)]
pub struct BatchBuilder {
    encoder: BatchEncoder,
    compression: Compression,
    /// The clock for records without a timestamp, or `None` for the system clock.
    clock: Option<Arc<dyn Clock>>,
    batch: BatchState,
    /// The log append time in the sealed header. Only meaningful while the encoder is sealed.
    append_time: Option<Timestamp>,
}

impl fmt::Debug for BatchBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchBuilder")
            .field("len", &self.len())
            .field("size_bytes", &self.size_bytes())
            .field("compression", &self.compression)
            .finish_non_exhaustive()
    }
}

/// Per-batch state, reset by [`BatchBuilder::clear`].
#[derive(Debug, Default)]
struct BatchState {
    count: u32,
    base_timestamp: Timestamp,
    max_timestamp: Timestamp,
    /// The smallest and the largest of the timestamps that the records came with.
    given_timestamps: Option<(Timestamp, Timestamp)>,
    /// The index of the first record with a null key.
    first_null_key: Option<u32>,
    /// The timestamp for records that have none. Unless a caller has set it, the first such record reads the clock.
    default_timestamp: Option<Timestamp>,
    producer: Option<ProducerFields>,
    transactional: bool,
    base_offset: Offset,
    leader_epoch: Option<LeaderEpoch>,
}

/// The header fields that an idempotent producer sets.
#[derive(Clone, Copy, Debug)]
struct ProducerFields {
    id: ProducerId,
    epoch: ProducerEpoch,
    base_sequence: Sequence,
}

impl BatchBuilder {
    /// Creates an empty builder. It does not allocate until the first push.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty builder with capacity for a batch of `bytes` bytes.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { encoder: BatchEncoder::with_capacity(bytes), ..Self::default() }
    }

    /// Creates an empty builder that reads `clock` instead of the system clock.
    pub(crate) fn with_clock(clock: Arc<dyn Clock>) -> Self {
        Self { clock: Some(clock), ..Self::default() }
    }

    /// Sets the compression codec (Kafka: `compression.type`). Defaults to no compression.
    #[doc(alias = "compression.type")]
    #[must_use]
    pub fn compression(mut self, compression: Compression) -> Self {
        self.compression = compression;
        self.encoder.unseal();
        self
    }

    /// Sets the timestamp for records that are subsequently pushed to this batch without one. A time before 1970
    /// becomes zero.
    pub(crate) fn default_timestamp(&mut self, timestamp: Timestamp) {
        self.batch.default_timestamp = Some(timestamp.max(Timestamp(0)));
    }

    /// Sets the id and epoch of the idempotent producer, and the sequence number of the batch's first record.
    pub fn set_producer(&mut self, id: ProducerId, epoch: ProducerEpoch, base_sequence: Sequence) {
        self.batch.producer = Some(ProducerFields { id, epoch, base_sequence });
        self.encoder.unseal();
    }

    /// Sets whether the batch is part of its producer's transaction. Defaults to `false`.
    pub fn set_transactional(&mut self, transactional: bool) {
        self.batch.transactional = transactional;
        self.encoder.unseal();
    }

    /// Sets the offset of the first record. Defaults to 0; the partition assigns the actual offset on append.
    pub fn set_base_offset(&mut self, offset: Offset) {
        self.batch.base_offset = offset;
        self.encoder.unseal();
    }

    /// Sets the leader epoch. Unset by default; the partition assigns it on append.
    pub fn set_leader_epoch(&mut self, epoch: LeaderEpoch) {
        self.batch.leader_epoch = Some(epoch);
        self.encoder.unseal();
    }

    /// Returns the time for a record that has no timestamp.
    fn read_clock(&self) -> Timestamp {
        match &self.clock {
            Some(clock) => clock.wall().max(Timestamp(0)),
            None => SystemClock.wall(),
        }
    }

    /// Appends a record to the batch.
    ///
    /// # Errors
    ///
    /// Returns [`Error::RecordTooLarge`] if the batch would exceed 2^31 − 1 bytes, or [`Error::InvalidTimestamp`] if
    /// the timestamp is negative. The builder is unchanged on error.
    #[expect(clippy::inline_always, reason = "the caller knows which fields are null, which saves a tenth of the time")]
    #[inline(always)]
    pub fn push(&mut self, record: &Record<'_>) -> Result<()> {
        let timestamp = match record.timestamp.or(self.batch.default_timestamp) {
            Some(timestamp) if timestamp.0 < 0 => return Err(negative_timestamp_error(timestamp)),
            Some(timestamp) => timestamp,
            None => self.read_clock(),
        };
        let base = if self.batch.count == 0 { timestamp } else { self.batch.base_timestamp };
        let parts = RecordParts {
            timestamp_delta: timestamp.0 - base.0,
            offset_delta: self.batch.count,
            key: record.key.as_deref(),
            value: record.value.as_deref(),
        };
        self.encoder.push(parts, record.headers.iter().map(RecordHeader::view))?;
        self.batch.track_record(record, timestamp);
        Ok(())
    }

    /// Returns the number of records in the batch.
    #[must_use]
    pub fn len(&self) -> usize {
        self.batch.count as usize
    }

    /// Returns `true` if the batch has no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.batch.count == 0
    }

    /// Returns the uncompressed size of the batch in bytes, including the 61-byte header.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.encoder.size_bytes()
    }

    /// Returns the value that [`Self::size_bytes`] would have after pushing `record`.
    pub(crate) fn size_after_push(&self, record: &Record<'_>, default_timestamp: Timestamp) -> u64 {
        let timestamp = record.timestamp.unwrap_or(default_timestamp);
        let base = if self.batch.count == 0 { timestamp } else { self.batch.base_timestamp };
        let parts = RecordParts {
            timestamp_delta: timestamp.0.wrapping_sub(base.0),
            offset_delta: self.batch.count,
            key: record.key.as_deref(),
            value: record.value.as_deref(),
        };
        self.encoder.size_bytes() as u64 + record_size(&parts, record.headers.iter().map(RecordHeader::view))
    }

    /// Resets the builder for the next batch, keeping its buffers and compression codec.
    ///
    /// This clears the records, default timestamp, producer, transactional flag, base offset and leader epoch.
    pub fn clear(&mut self) {
        self.encoder.clear();
        self.batch = BatchState::default();
    }

    /// Moves the records to the buffer of the builder `empty`, which must have no records. `empty` gets the old buffer
    /// in exchange.
    pub(crate) fn swap_memory(&mut self, empty: &mut Self) {
        self.encoder.swap_memory(&mut empty.encoder);
    }

    /// Replaces the compression buffer with one taken from another builder.
    pub(crate) fn set_compression_buffer(&mut self, buffer: CompressionBuffer) {
        self.encoder.replace_compression_buffer(buffer);
    }

    /// Takes the compression buffer, leaving the builder with only the memory for its records.
    pub(crate) fn take_compression_buffer(&mut self) -> CompressionBuffer {
        self.encoder.replace_compression_buffer(CompressionBuffer::default())
    }

    /// Like [`Self::take_compression_buffer`], but keeps a copy of the compressed records, so that sealing the batch
    /// again does not repeat the compression.
    pub(crate) fn detach_compression_buffer(&mut self) -> CompressionBuffer {
        self.encoder.detach_compression_buffer()
    }

    /// Compresses the records if configured, writes the header and checksum, and returns the encoded batch.
    ///
    /// The result is cached until the builder is modified.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidRecord`] if the batch is empty, is transactional without a producer, or has a negative
    ///   producer id, epoch or sequence number, or if compression fails.
    /// - [`Error::CodecDisabled`] if the codec's Cargo feature is disabled.
    /// - [`Error::RecordTooLarge`] if the compressed batch exceeds 2^31 − 1 bytes.
    #[inline]
    pub fn encode(&mut self) -> Result<&[u8]> {
        self.seal(None)?;
        Ok(self.encoder.sealed_bytes_mut())
    }

    /// Encodes the batch and returns its header. If `append_time` is set, it overrides every record's timestamp.
    #[inline]
    pub(crate) fn seal(&mut self, append_time: Option<Timestamp>) -> Result<&BatchHeader> {
        if self.append_time != append_time {
            self.encoder.unseal();
        }
        if self.encoder.sealed_header().is_none() {
            let header = self.batch.header(self.compression, append_time)?;
            self.append_time = append_time;
            return self.encoder.seal(header);
        }
        // The batch is still sealed from an earlier call, so this cannot fail.
        self.encoder.sealed_header().ok_or(Error::invalid_record("the batch is empty"))
    }

    /// Returns the encoded batch, or an empty slice if it is not sealed. Callers may only modify fields that the
    /// checksum does not cover.
    #[inline]
    pub(crate) fn sealed_bytes_mut(&mut self) -> &mut [u8] {
        self.encoder.sealed_bytes_mut()
    }

    /// Returns the buffer that starts with the sealed batch. A caller may take the buffer to share the batch without a
    /// copy, but must put it back before using the builder again.
    pub(crate) fn output_buffer(&mut self) -> &mut Vec<u8> {
        self.encoder.output_buffer(self.compression)
    }

    /// Returns the index of the first record with a null key.
    #[inline]
    pub(crate) fn first_null_key(&self) -> Option<u32> {
        self.batch.first_null_key
    }

    /// Returns the largest timestamp of any record.
    #[inline]
    pub(crate) fn max_timestamp(&self) -> Option<Timestamp> {
        (self.batch.count > 0).then_some(self.batch.max_timestamp)
    }

    /// Returns the smallest and the largest of the timestamps that the records came with. A partition's limits apply
    /// only to those, because the application cannot correct a timestamp that the library has read from a clock.
    #[inline]
    pub(crate) fn given_timestamps(&self) -> Option<(Timestamp, Timestamp)> {
        self.batch.given_timestamps
    }
}

impl BatchState {
    /// Updates the state after `record` has been encoded.
    #[inline]
    fn track_record(&mut self, record: &Record<'_>, timestamp: Timestamp) {
        if self.count == 0 {
            self.base_timestamp = timestamp;
        }
        self.max_timestamp = self.max_timestamp.max(timestamp);
        if record.timestamp.is_some() {
            let (min, max) = self.given_timestamps.unwrap_or((timestamp, timestamp));
            self.given_timestamps = Some((min.min(timestamp), max.max(timestamp)));
        } else {
            // Later records without a timestamp reuse this one, so that the clock is read at most once per batch.
            self.default_timestamp = Some(timestamp);
        }
        if record.key.is_none() && self.first_null_key.is_none() {
            self.first_null_key = Some(self.count);
        }
        self.count += 1;
    }

    /// Builds the header, except for its length and checksum.
    #[inline]
    fn header(&self, compression: Compression, append_time: Option<Timestamp>) -> Result<BatchHeader> {
        self.validate()?;
        let attributes = Attributes {
            compression,
            log_append_time: append_time.is_some(),
            transactional: self.transactional,
            ..Attributes::default()
        };
        let mut header = BatchHeader {
            base_timestamp: self.base_timestamp.0,
            max_timestamp: append_time.unwrap_or(self.max_timestamp).0,
            last_offset_delta: self.count - 1,
            record_count: self.count,
            attributes: attributes.bits(),
            ..BatchHeader::EMPTY
        };
        if let Some(producer) = self.producer {
            header.producer_id = producer.id.0;
            header.producer_epoch = producer.epoch.0;
            header.base_sequence = producer.base_sequence.0;
        }
        Ok(header.with_offset_and_epoch(self.base_offset, self.leader_epoch))
    }

    #[inline]
    fn validate(&self) -> Result<()> {
        if self.count == 0 {
            return Err(Error::invalid_record("the batch is empty"));
        }
        match self.producer {
            Some(ProducerFields { id, epoch, base_sequence }) if id.0 < 0 || epoch.0 < 0 || base_sequence.0 < 0 => {
                Err(Error::invalid_record("producer id, epoch and sequence number must not be negative"))
            }
            None if self.transactional => Err(Error::invalid_record("a transactional batch requires a producer id")),
            _ => Ok(()),
        }
    }
}

#[cold]
pub(crate) fn negative_timestamp_error(timestamp: Timestamp) -> Error {
    Error::InvalidTimestamp { timestamp, reason: "timestamps must not be negative" }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: i64 = 1_700_000_000_000;

    /// The golden batch `K_log_append_time` from `tests/data/batches.json`.
    const LOG_APPEND_TIME: &str = "000000000000000a0000004300000001027f123d680008000000010000018bcfe568000000018bcfe56cd2\
        ffffffffffffffffffffffffffff00000002100000000261023100100012020262023200";

    fn unhex(text: &str) -> Vec<u8> {
        (0..text.len()).step_by(2).map(|i| u8::from_str_radix(&text[i..i + 2], 16).unwrap()).collect()
    }

    fn two_records() -> BatchBuilder {
        let mut builder = BatchBuilder::new();
        builder.set_base_offset(Offset(10));
        builder.set_leader_epoch(LeaderEpoch(1));
        builder.push(&Record::new("1").key("a").timestamp(Timestamp(T0))).unwrap();
        builder.push(&Record::new("2").key("b").timestamp(Timestamp(T0 + 9))).unwrap();
        builder
    }

    #[test]
    fn log_append_time_matches_kafka_and_is_reversible() {
        let mut builder = two_records();
        let create_time_bytes = builder.encode().unwrap().to_vec();
        assert_eq!(builder.seal(Some(Timestamp(T0 + 1234))).unwrap().max_timestamp(), Some(Timestamp(T0 + 1234)));
        assert_eq!(builder.sealed_bytes_mut(), unhex(LOG_APPEND_TIME));
        assert_eq!(builder.encode().unwrap(), create_time_bytes);
    }

    #[test]
    fn tracks_timestamp_range_and_first_null_key() {
        let mut builder = BatchBuilder::new();
        assert_eq!((builder.given_timestamps(), builder.first_null_key()), (None, None));
        assert!(builder.sealed_bytes_mut().is_empty());
        builder.push(&Record::new("1").key("a").timestamp(Timestamp(T0))).unwrap();
        builder.push(&Record::new("2").timestamp(Timestamp(T0 - 5))).unwrap();
        builder.push(&Record::new("3").timestamp(Timestamp(T0 + 5))).unwrap();
        assert_eq!(builder.given_timestamps(), Some((Timestamp(T0 - 5), Timestamp(T0 + 5))));
        assert_eq!(builder.first_null_key(), Some(1));
        builder.clear();
        assert_eq!((builder.given_timestamps(), builder.first_null_key()), (None, None));
    }

    #[test]
    fn predicts_size_before_push() {
        let long = "v".repeat(70_000);
        let records = [
            Record::null(),
            Record::new("1").key("a").timestamp(Timestamp(T0)),
            Record::new(&long).timestamp(Timestamp(T0 - 1_000_000)),
            Record::tombstone(&long).header("h", "v").null_header(&long).timestamp(Timestamp(T0)),
        ];
        let mut builder = BatchBuilder::new();
        for record in &records {
            let mut single = BatchBuilder::new();
            single.push(record).unwrap();
            assert_eq!(record.batch_size_bytes(), single.size_bytes() as u64);
            let before = builder.size_bytes() as u64;
            let expected = builder.size_after_push(record, Timestamp(T0));
            builder.default_timestamp(Timestamp(T0));
            builder.push(record).unwrap();
            assert_eq!(builder.size_bytes() as u64, expected);
            assert!(expected - before <= record.max_encoded_size());
        }
    }

    #[test]
    fn failed_push_leaves_builder_unchanged() {
        let mut builder = two_records();
        let before = builder.encode().unwrap().to_vec();
        let negative = Record::new("3").timestamp(Timestamp(-1));
        assert!(matches!(builder.push(&negative), Err(Error::InvalidTimestamp { .. })));
        assert_eq!(builder.encode().unwrap(), before);
    }

    #[test]
    fn encode_rejects_invalid_batches() {
        assert!(matches!(BatchBuilder::new().encode(), Err(Error::InvalidRecord { .. })));
        let mut builder = two_records();
        builder.set_transactional(true);
        assert!(matches!(builder.encode(), Err(Error::InvalidRecord { .. })));
        builder.set_producer(ProducerId(7), ProducerEpoch(0), Sequence(-1));
        assert!(matches!(builder.encode(), Err(Error::InvalidRecord { .. })));
        builder.set_producer(ProducerId(7), ProducerEpoch(0), Sequence(0));
        assert!(builder.encode().is_ok());
    }

    #[test]
    fn default_timestamp_applies_until_clear() {
        let mut builder = BatchBuilder::new();
        builder.default_timestamp(Timestamp(T0));
        builder.push(&Record::new("1")).unwrap();
        builder.push(&Record::new("2")).unwrap();
        assert_eq!((builder.max_timestamp(), builder.given_timestamps()), (Some(Timestamp(T0)), None));
        builder.clear();
        builder.push(&Record::new("3")).unwrap();
        assert!(builder.max_timestamp().unwrap() > Timestamp(T0), "clear should reset the default timestamp");
    }
}
