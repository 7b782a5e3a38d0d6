//! The undecoded result of a read, as it is sent between nodes, and its validation by the receiver.

use std::ops::Range;

use bytes::Bytes;

use crate::error::{Corruption, Error, Result};
use crate::record::BatchError;
use crate::record::batches::Batches;
use crate::record::encode::gap_filler;
use crate::record::header::BatchHeader;
use crate::segment::AbortedRange;
use crate::types::{IsolationLevel, LeaderEpoch, Offset};

/// Batches as they are stored, and the state of the log when they were read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RawFetch {
    pub(crate) records: Bytes,
    /// The offset for the next read. It can be after the last batch if compaction left a gap.
    pub(crate) next_offset: Offset,
    /// Leader epoch of the offset just before `next_offset`, if it is known and the read made progress.
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    pub(crate) high_watermark: Offset,
    pub(crate) last_stable_offset: Offset,
    pub(crate) log_start_offset: Offset,
    /// An offset below which the log has a newer record for every key that compaction has removed from `records`.
    pub(crate) compacted_end: Offset,
    /// The aborted transactions that overlap the batches. Empty under `ReadUncommitted`.
    pub(crate) aborted: Vec<AbortedRange>,
}

impl RawFetch {
    /// Returns the end of the offsets that were readable at `isolation_level`.
    pub(crate) const fn max_offset(&self, isolation_level: IsolationLevel) -> Offset {
        match isolation_level {
            IsolationLevel::ReadCommitted => self.last_stable_offset,
            IsolationLevel::ReadUncommitted => self.high_watermark,
        }
    }

    /// Adds an empty batch if a read of `offsets` has found only a gap. Only a batch moves a follower or a Kafka client
    /// forward, so neither could otherwise reach the end of a log that ends in a gap.
    pub(crate) fn fill_gap(&mut self, offsets: Range<Offset>) {
        let gap_end = self.next_offset.min(offsets.end);
        if self.records.is_empty() && gap_end > offsets.start {
            let (_, filler) = gap_filler(Offset(gap_end.0 - 1)..gap_end, self.leader_epoch);
            self.records = filler.into();
        }
    }

    /// Keeps the leading batches that fit in `max_bytes`, and at least one. Returns the others, if there are any.
    pub(crate) fn split_off(&mut self, max_bytes: usize) -> Option<Self> {
        if self.records.len() <= max_bytes {
            return None;
        }
        let mut last = BatchHeader::parse(&self.records).ok()?;
        let mut size = usize::try_from(last.size()).ok()?;
        loop {
            // If a header is invalid, decoding stops there too.
            let next = BatchHeader::parse(self.records.get(size..)?).ok()?;
            let end = size + usize::try_from(next.size()).ok()?;
            if end > max_bytes {
                break;
            }
            size = end;
            last = next;
        }
        let rest = Self { records: self.records.slice(size..), ..self.clone() };
        self.records.truncate(size);
        self.next_offset = last.next_offset();
        self.leader_epoch = last.leader_epoch();
        Some(rest)
    }

    /// Validates and decompresses the leading batches. Returns them and the offset for the next read.
    ///
    /// Like a local read, this stops once it holds `max_decompressed_bytes` or reaches an unreadable batch, and fails
    /// only if the first batch is unreadable.
    pub(crate) fn decode(
        &self,
        fetch_offset: Offset,
        isolation_level: IsolationLevel,
        max_decompressed_bytes: usize,
    ) -> Result<(Batches, Offset)> {
        let max_offset = self.max_offset(isolation_level);
        let mut batches = Batches::new(self.records.clone());
        let mut next_offset = fetch_offset;
        while let Some(rest) = self.records.get(batches.size_bytes()..)
            && !rest.is_empty()
        {
            let is_first = batches.is_empty();
            if !is_first && batches.decompressed_bytes() >= max_decompressed_bytes {
                return Ok((batches, next_offset));
            }
            match push_batch(&mut batches, rest, next_offset..max_offset, max_decompressed_bytes) {
                Ok(end) => next_offset = end,
                Err(error) if is_first => {
                    return Err(error.into_error(|reason| Error::InvalidBatch { position: 0, reason }));
                }
                Err(_) => return Ok((batches, next_offset)),
            }
        }
        // The sender's next offset also skips any gap after the last batch.
        let end_of_gap = self.next_offset.min(max_offset);
        Ok((batches, next_offset.max(end_of_gap)))
    }
}

/// Validates the batch at the start of `bytes`, which must be within `expected`, and adds it to `batches`. Returns the
/// offset after the batch.
fn push_batch(
    batches: &mut Batches,
    bytes: &[u8],
    expected: Range<Offset>,
    max_decompressed_bytes: usize,
) -> std::result::Result<Offset, BatchError> {
    let header = BatchHeader::parse(bytes)?;
    // Only the first batch can start below the requested offset.
    let lowest = if batches.is_empty() { header.last_offset() } else { header.base_offset() };
    if lowest < expected.start || header.next_offset() > expected.end {
        let found = header.base_offset().to_i64();
        return Err(Corruption::UnexpectedBaseOffset { found, expected: expected.start }.into());
    }
    batches.push(batches.size_bytes(), header, max_decompressed_bytes)?;
    Ok(header.next_offset())
}
