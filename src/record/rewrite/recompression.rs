//! Converts a Kafka client's batch to the codec of its topic.

use crate::error::{Error, Result};
use crate::record::BatchError;
use crate::record::batches::Batch;
use crate::record::compression::Compressor;
use crate::record::encode::write_header;
use crate::record::header::HEADER_BYTES;
use crate::types::Compression;

/// A batch with more bytes of records is compressed at the codec's default level, whichever level the topic sets. At
/// the highest levels, such a batch would take up to a minute. Only a few batches are validated with a codec at the
/// same time, so the batches of other clients would have to wait.
const MAX_BYTES_WITH_LEVEL: usize = 2 << 20;

/// The codec in which a topic stores the batches of Kafka clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recompression {
    pub(crate) codec: Compression,
    /// `None` for the codec's default. Only gzip and zstd have levels.
    pub(crate) level: Option<i32>,
}

impl Recompression {
    /// Returns `batch` in this codec. Fails if its records exceed `limit` bytes, the most that a reader decompresses.
    /// The buffer starts with at least `capacity` bytes.
    pub(crate) fn apply(self, batch: Batch<'_>, limit: usize, capacity: usize) -> Result<Vec<u8>> {
        let converted = self.convert(batch, limit, capacity);
        converted.map_err(|rejection| rejection.into_error(|reason| Error::InvalidBatch { position: 0, reason }))
    }

    fn convert(self, batch: Batch<'_>, limit: usize, capacity: usize) -> std::result::Result<Vec<u8>, BatchError> {
        let mut header = *batch.header();
        let records = batch.record_bytes();
        if records.len() > limit {
            return Err(header.compression().limit_error(limit));
        }
        let mut out = Vec::with_capacity(capacity);
        let level = if records.len() <= MAX_BYTES_WITH_LEVEL { self.level } else { None };
        let mut compressor = Compressor::with_level(self.codec, level)?;
        let end = compressor.compress(self.codec, records, &mut out, HEADER_BYTES)?;
        out.truncate(end);
        header.set_uncompressed();
        header.attributes |= self.codec.attribute();
        write_header(&mut out, header);
        Ok(out)
    }
}
