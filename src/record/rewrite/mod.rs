//! Rewrites a batch with a subset of its records, for compaction.
//!
//! The base and last offsets are preserved, so consumer positions stay valid. The producer id, epoch and sequence
//! numbers, leader epoch, flags and codec are also preserved. The record count, base timestamp and timestamp deltas are
//! recomputed, as is the max timestamp unless the batch uses log append time.
//!
//! The first compaction that encounters a tombstone or transaction marker sets the delete horizon (KIP-534). The
//! horizon replaces the base timestamp. Later rewrites keep the horizon, unless the caller passes a new one.
//!
//! A batch with no remaining records is just a 61-byte header, with no codec or delete horizon, base timestamp −1, and
//! its original max timestamp. Compaction retains such a batch if its sequence number or last offset is still needed.

pub(crate) mod recompression;

#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::record::decode::RecordView;
use crate::record::encode::{BatchEncoder, RecordParts};
use crate::record::header::{BatchHeader, HEADER_BYTES};
use crate::types::Timestamp;

/// Re-encodes batches with fewer records, reusing its buffers.
#[derive(Debug, Default)]
pub(crate) struct BatchRewriter {
    encoder: BatchEncoder,
}

/// A batch that is being rewritten.
pub(crate) struct RewrittenBatch<'a> {
    encoder: &'a mut BatchEncoder,
    header: BatchHeader,
    /// The largest timestamp of the records retained so far.
    max_timestamp: i64,
}

impl BatchRewriter {
    /// Starts an empty batch based on `original`. Without a new `delete_horizon`, the batch keeps its own.
    pub(crate) fn begin(&mut self, original: &BatchHeader, delete_horizon: Option<Timestamp>) -> RewrittenBatch<'_> {
        let mut header = *original;
        header.record_count = 0;
        match delete_horizon.or(original.delete_horizon()) {
            Some(horizon) => header.set_delete_horizon(horizon),
            None => header.base_timestamp = -1,
        }
        self.encoder.clear();
        RewrittenBatch { encoder: &mut self.encoder, header, max_timestamp: -1 }
    }
}

impl<'a> RewrittenBatch<'a> {
    /// Retains a record of the original batch. Records must be pushed in offset order.
    ///
    /// # Errors
    ///
    /// Returns [`Error::RecordTooLarge`] if the new timestamp deltas make the
    /// batch exceed 2^31 − 1 bytes.
    pub(crate) fn push(&mut self, record: &RecordView<'_>) -> Result<()> {
        let header = &mut self.header;
        let timestamp = Timestamp::to_i64(record.timestamp());
        if header.record_count == 0 && header.delete_horizon().is_none() {
            header.base_timestamp = timestamp;
        }
        let parts = RecordParts {
            timestamp_delta: timestamp.wrapping_sub(header.base_timestamp),
            offset_delta: record.offset_delta(),
            key: record.key(),
            value: record.value(),
        };
        self.encoder.push(parts, record.headers())?;
        header.record_count += 1;
        self.max_timestamp = self.max_timestamp.max(timestamp);
        Ok(())
    }

    /// Leaves the batch uncompressed if its records exceed `max_decompressed_bytes`, since reads would refuse to
    /// decompress it. A batch that was within the limit can exceed it after rewriting, if the new timestamp deltas take
    /// more bytes.
    pub(crate) fn skip_compression_above(&mut self, max_decompressed_bytes: usize) {
        if self.encoder.size_bytes().saturating_sub(HEADER_BYTES) > max_decompressed_bytes {
            self.header.set_uncompressed();
        }
    }

    /// Seals the batch and returns its bytes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::CodecDisabled`] if the codec's Cargo feature is disabled.
    pub(crate) fn finish(self) -> Result<&'a [u8]> {
        let mut header = self.header;
        if header.record_count == 0 {
            header.set_empty();
        } else if header.timestamp_type() == crate::config::TimestampType::CreateTime {
            header.max_timestamp = self.max_timestamp;
        }
        self.encoder.seal(header)?;
        Ok(self.encoder.sealed_bytes_mut())
    }
}

#[cfg(test)]
mod tests;
