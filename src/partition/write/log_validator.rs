//! Validates an encoded batch from an untrusted client, like Kafka's `LogValidator`.
//!
//! This runs the checks of a local append, and also checks the properties that a `BatchBuilder` guarantees by
//! construction. The batch's base offset and leader epoch are ignored, because the append overwrites them.
//!
//! A small batch can decompress to a large one. A validation that uses a codec therefore runs in a *slot* of
//! [`DecompressionSlots`], which bounds the memory of all concurrent validations.

use bytes::Bytes;

use super::decompression_slots::DecompressionSlots;
use crate::clock::Clock;
use crate::error::{Error, Result};
use crate::partition::settings::AtomicSettings;
use crate::record::batches::{Batch, Batches};
use crate::record::builder::BatchBuilder;
use crate::record::compression::buffer_capacity;
use crate::record::header::{self, BatchHeader};
use crate::record::rewrite::recompression::Recompression;
use crate::types::{Compression, Timestamp};

/// Checks client batches against the record format and a partition's settings.
pub(crate) struct LogValidator<'a> {
    pub(super) settings: &'a AtomicSettings,
    pub(super) clock: &'a dyn Clock,
}

/// Those of a batch's timestamps that an application has chosen. A partition's limits apply only to them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GivenTimestamps {
    /// The sender does not say, so all of them count.
    All,
    /// The smallest and the largest, or `None` if the library has chosen every timestamp.
    Range(Option<(Timestamp, Timestamp)>),
}

/// A copy of a client's batch that is ready to be appended.
pub(crate) struct ValidatedBatch {
    pub(crate) header: BatchHeader,
    pub(crate) bytes: Vec<u8>,
    /// The timestamp of all records, if the partition uses `LogAppendTime`.
    pub(crate) append_time: Option<Timestamp>,
}

/// What a partition's settings can reject about the records of a well-formed batch.
#[derive(Clone, Copy, Debug)]
struct RecordSummary {
    first_null_key: Option<u32>,
    /// `None` if no record has a timestamp.
    max_timestamp: Option<Timestamp>,
    /// The smallest and the largest of the [`GivenTimestamps`].
    given_timestamps: Option<(Timestamp, Timestamp)>,
}

/// What the builder of a batch knows about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalBatch {
    uncompressed_bytes: usize,
    records: RecordSummary,
}

impl LocalBatch {
    pub(crate) fn of(builder: &BatchBuilder) -> Self {
        let records = RecordSummary {
            first_null_key: builder.first_null_key(),
            max_timestamp: builder.max_timestamp(),
            given_timestamps: builder.given_timestamps(),
        };
        Self { uncompressed_bytes: builder.size_bytes(), records }
    }
}

impl RecordSummary {
    fn of_batch(batch: Batch<'_>, given: GivenTimestamps) -> Self {
        let mut first_null_key = None;
        let mut timestamps: Option<(Timestamp, Timestamp)> = None;
        for (index, record) in (0..).zip(batch.records()) {
            if record.key().is_none() {
                first_null_key.get_or_insert(index);
            }
            if let Some(time) = record.timestamp() {
                let (min, max) = timestamps.unwrap_or((time, time));
                timestamps = Some((min.min(time), max.max(time)));
            }
        }
        let given_timestamps = match given {
            GivenTimestamps::All => timestamps,
            GivenTimestamps::Range(range) => range,
        };
        Self { first_null_key, max_timestamp: timestamps.map(|(_, max)| max), given_timestamps }
    }
}

impl LogValidator<'_> {
    /// Validates a batch, and converts it to the codec of `recompression`, if one is given. As in Kafka, the batch must
    /// be within the size limit before and after the conversion.
    pub(crate) fn validate(
        &self,
        bytes: &[u8],
        recompression: Option<Recompression>,
        given: GivenTimestamps,
        slots: &DecompressionSlots,
    ) -> Result<ValidatedBatch> {
        let max_bytes = self.max_decompressed_bytes();
        let validate = |limit| self.validate_within(limit, bytes, recompression, given);
        if self.needs_slot(bytes, recompression)? {
            slots.run(bytes.len(), max_bytes, validate)
        } else {
            validate(max_bytes)
        }
    }

    pub(crate) fn max_decompressed_bytes(&self) -> usize {
        self.settings.max_decompressed_bytes()
    }

    /// Returns whether the validation of the batch uses a codec. Fails if its header is invalid.
    pub(crate) fn needs_slot(&self, bytes: &[u8], recompression: Option<Recompression>) -> Result<bool> {
        let header = self.parse_header(bytes)?;
        Ok(header.compression() != Compression::None || recompression.is_some())
    }

    /// Implements [`Self::validate`] for records that decompress to at most `limit` bytes. The header must have
    /// passed [`Self::needs_slot`].
    pub(crate) fn validate_within(
        &self,
        limit: usize,
        bytes: &[u8],
        recompression: Option<Recompression>,
        given: GivenTimestamps,
    ) -> Result<ValidatedBatch> {
        #[cfg(feature = "zstd")]
        if let Some(records) = bytes.get(header::HEADER_BYTES..) {
            crate::record::compression::check_readable_by_java(self.parse_header(bytes)?.compression(), records)?;
        }
        let capacity = buffer_capacity(limit);
        let batches = Batches::parse_first(Bytes::copy_from_slice(bytes), limit, capacity)?;
        let batch = batches.get(0).ok_or(Error::Internal { reason: "a parsed batch is missing" })?;
        let summary = RecordSummary::of_batch(batch, given);

        let mut header = *batch.header();
        let bytes = if let Some(target) = recompression {
            let mut converted = target.apply(batch, limit, capacity)?;
            header = self.parse_header(&converted)?;
            // The slot bounds the memory only until this function returns.
            converted.shrink_to_fit();
            converted
        } else {
            // Nothing else refers to the copy, so this reuses its buffer.
            Vec::from(batches.into_bytes())
        };
        self.apply_settings(header, bytes, summary)
    }

    /// Validates a batch that a `BatchBuilder` on this node has encoded, so that its records need not be decoded again.
    pub(crate) fn validate_local(&self, bytes: &[u8], batch: LocalBatch) -> Result<ValidatedBatch> {
        let header = self.parse_header(bytes)?;
        self.settings.check_decompressed_size(&header, batch.uncompressed_bytes)?;
        self.apply_settings(header, bytes.to_vec(), batch.records)
    }

    /// Checks the keys and the timestamps, or sets the append time.
    fn apply_settings(
        &self,
        mut header: BatchHeader,
        mut bytes: Vec<u8>,
        records: RecordSummary,
    ) -> Result<ValidatedBatch> {
        if let Some(index) = records.first_null_key
            && self.settings.is_compacted()
        {
            return Err(Error::NullKey { index });
        }
        let append_time = if self.settings.uses_log_append_time() { Some(self.clock.wall()) } else { None };
        if let Some(time) = append_time {
            header::set_log_append_time(&mut bytes, &mut header, time);
        } else {
            if let Some((min, max)) = records.given_timestamps {
                self.settings.check_timestamps(min, max, self.clock)?;
            }
            // Retention and the time index rely on this field. Some clients leave it for the server to fill in.
            if header.max_timestamp() != records.max_timestamp {
                header::set_max_timestamp(&mut bytes, &mut header, records.max_timestamp);
            }
        }
        Ok(ValidatedBatch { header, bytes, append_time })
    }

    fn parse_header(&self, bytes: &[u8]) -> Result<BatchHeader> {
        let header = BatchHeader::parse(bytes).map_err(|reason| Error::InvalidBatch { position: 0, reason })?;
        self.settings.check_batch_size(&header)?;
        check_header(&header, bytes.len())?;
        Ok(header)
    }
}

fn check_header(header: &BatchHeader, len: usize) -> Result<()> {
    let offset_count = header.next_offset().0 - header.base_offset().0;
    if header.size() < len as u64 {
        return Err(Error::invalid_record("expected exactly one batch"));
    }
    if header.is_control() {
        return Err(Error::invalid_record("clients cannot append control batches"));
    }
    if header.has_log_attributes() {
        return Err(Error::invalid_record("clients cannot set the log append time or the delete horizon"));
    }
    // Decoding checks that the offset deltas increase, so a matching count means that they are consecutive.
    if u64::from(header.record_count()) != offset_count {
        return Err(Error::invalid_record("the batch must have one record for each offset"));
    }
    if header.producer_id().is_some() && header.base_sequence().is_none() {
        return Err(Error::invalid_record("a batch with a producer id requires a sequence number"));
    }
    Ok(())
}
