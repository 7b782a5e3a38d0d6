//! Validates an encoded batch from an untrusted client, like Kafka's `LogValidator`.
//!
//! This runs the checks of a local append, and also checks the properties that a `BatchBuilder` guarantees by
//! construction. The batch's base offset and leader epoch are ignored, because the append overwrites them.

use bytes::Bytes;

use super::decompression_slots::DecompressionSlots;
use crate::clock::Clock;
use crate::error::{Error, OtherError, Result};
use crate::partition::settings::AtomicSettings;
use crate::record::batches::{Batch, Batches};
use crate::record::compression::buffer_capacity;
use crate::record::header::{self, BatchHeader};
use crate::record::rewrite::recompression::Recompression;
use crate::types::{Compression, Timestamp};

/// Checks client batches against the record format and a partition's settings.
pub(crate) struct LogValidator<'a> {
    pub(super) settings: &'a AtomicSettings,
    pub(super) clock: &'a dyn Clock,
}

/// A copy of a client's batch that is ready to be appended.
pub(crate) struct ValidatedBatch {
    pub(crate) header: BatchHeader,
    pub(crate) bytes: Vec<u8>,
    /// The timestamp of all records, if the partition uses `LogAppendTime`.
    pub(crate) append_time: Option<Timestamp>,
}

/// The smallest and the largest timestamp of a batch's records.
#[derive(Clone, Copy)]
struct TimestampRange {
    min: Timestamp,
    max: Timestamp,
}

impl LogValidator<'_> {
    /// Validates a batch, and converts it to the codec of `recompression`, if one is given. As in Kafka, the batch must
    /// be within the size limit before and after the conversion.
    pub(crate) fn validate(
        &self,
        bytes: &[u8],
        recompression: Option<Recompression>,
        slots: &DecompressionSlots,
    ) -> Result<ValidatedBatch> {
        let max_bytes = self.max_decompressed_bytes();
        let validate = |limit| self.validate_within(limit, bytes, recompression);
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
    ) -> Result<ValidatedBatch> {
        let capacity = buffer_capacity(limit);
        let batches = Batches::parse_first(Bytes::copy_from_slice(bytes), limit, capacity)?;
        let batch = batches.get(0).ok_or(Error::Internal { reason: "a parsed batch is missing" })?;
        let timestamps = self.check_records(batch)?;

        let mut header = *batch.header();
        let mut bytes = if let Some(target) = recompression {
            let mut converted = target.apply(batch, limit, capacity)?;
            header = self.parse_header(&converted)?;
            // The slot bounds the memory only until this function returns.
            converted.shrink_to_fit();
            converted
        } else {
            // Nothing else refers to the copy, so this reuses its buffer.
            Vec::from(batches.into_bytes())
        };

        let append_time = if self.settings.uses_log_append_time() { Some(self.clock.wall()) } else { None };
        if let Some(time) = append_time {
            header::set_log_append_time(&mut bytes, &mut header, time);
        } else {
            if let Some(range) = timestamps {
                self.settings.check_timestamps(range.min, range.max, self.clock)?;
            }
            // Retention and the time index rely on this field. Some clients leave it for the server to fill in.
            let max_timestamp = timestamps.map(|range| range.max);
            if header.max_timestamp() != max_timestamp {
                header::set_max_timestamp(&mut bytes, &mut header, max_timestamp);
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

    /// Checks the keys. Returns the smallest and the largest timestamp, or `None` if no record has one.
    fn check_records(&self, batch: Batch<'_>) -> Result<Option<TimestampRange>> {
        let requires_keys = self.settings.is_compacted();
        let mut range: Option<TimestampRange> = None;
        for (index, record) in (0..).zip(batch.records()) {
            if requires_keys && record.key().is_none() {
                return Err(Error::Other(OtherError::NullKey { index }));
            }
            if let Some(time) = record.timestamp() {
                range = match range {
                    Some(range) => Some(TimestampRange { min: range.min.min(time), max: range.max.max(time) }),
                    None => Some(TimestampRange { min: time, max: time }),
                };
            }
        }
        Ok(range)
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
