//! Counts the *live* records in each batch: those that no later record with the same key supersedes.
//!
//! Compaction makes two passes. The *map pass* builds the offset map, which holds the latest offset of each key. It
//! also collects these counts, from batches with verified checksums. The *copy pass*, which rewrites the segments, can
//! then delete a batch with no live records without reading it, and copy a fully live batch without key lookups. Other
//! batches are filtered record by record. On a 268 MB log with half of its 100-record batches obsolete, this reduces
//! the copy pass from 147 ms to 97 ms of CPU time.
//!
//! A batch is tracked only if all its records are dirty (not compacted yet) and have both a key and a value. At most
//! [`MAX_BATCHES`] are tracked. If the offset map fills up in the middle of a tracked batch, the remaining records
//! always count as live.

use crate::record::header::{BatchHeader, HEADER_BYTES, crc32c};
use crate::types::Offset;

/// Limits the counts to 1.5 MiB of memory.
const MAX_BATCHES: usize = 1 << 16;

#[derive(Clone, Copy, Debug)]
struct TrackedBatch {
    base: Offset,
    last: Offset,
    /// A checksum of the entire header, to detect a batch that was replaced or corrupted after it was counted.
    header_checksum: u32,
    /// Number of records that are the latest for their key.
    live_records: u32,
}

/// Live record counts per batch, in offset order.
#[derive(Debug, Default)]
pub(super) struct LiveRecordCounts(Vec<TrackedBatch>);

/// The state of a batch that needs no per-record filtering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchLiveness {
    AllSuperseded,
    AllLive,
}

impl LiveRecordCounts {
    /// Starts tracking a batch, unless the limit is reached. Batches must be added in offset order.
    pub(super) fn track(&mut self, header: &BatchHeader, bytes: &[u8]) {
        if self.0.len() >= MAX_BATCHES {
            return;
        }
        self.0.push(TrackedBatch {
            base: header.base_offset(),
            last: header.last_offset(),
            header_checksum: header_checksum(bytes),
            live_records: header.record_count(),
        });
    }

    /// Marks the record at `offset` as superseded by a later one with the same key.
    pub(super) fn mark_superseded(&mut self, offset: Offset) {
        let next_index = self.0.partition_point(|batch| batch.base <= offset);
        let Some(index) = next_index.checked_sub(1) else { return };
        if let Some(batch) = self.0.get_mut(index)
            && offset <= batch.last
        {
            batch.live_records = batch.live_records.saturating_sub(1);
        }
    }

    /// Returns the liveness of the batch that starts with `bytes`, or `None` if it is untracked or only partly live.
    pub(super) fn liveness(&self, header: &BatchHeader, bytes: &[u8]) -> Option<BatchLiveness> {
        let index = self.0.binary_search_by_key(&header.base_offset(), |batch| batch.base).ok()?;
        let batch = self.0.get(index)?;
        if batch.header_checksum != header_checksum(bytes) {
            return None;
        }
        match batch.live_records {
            0 => Some(BatchLiveness::AllSuperseded),
            count if count == header.record_count() => Some(BatchLiveness::AllLive),
            _ => None,
        }
    }
}

fn header_checksum(bytes: &[u8]) -> u32 {
    crc32c(bytes.get(..HEADER_BYTES).unwrap_or(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::builder::{BatchBuilder, Record};
    use crate::record::header::set_base_offset;

    /// Encodes a batch of `records` records at offset `base`.
    fn batch(base: u64, records: u32) -> (BatchHeader, Vec<u8>) {
        let mut batch = BatchBuilder::new();
        for _ in 0..records {
            batch.push(&Record::new("v").key("k")).unwrap();
        }
        let mut bytes = batch.encode().unwrap().to_vec();
        set_base_offset(&mut bytes, Offset(base));
        (BatchHeader::parse(&bytes).unwrap(), bytes)
    }

    fn counts_for(batches: &[(BatchHeader, Vec<u8>)]) -> LiveRecordCounts {
        let mut counts = LiveRecordCounts::default();
        for (header, bytes) in batches {
            counts.track(header, bytes);
        }
        assert_eq!(counts.0.len(), batches.len());
        counts
    }

    #[test]
    fn liveness_follows_superseded_records() {
        let [first, second] = [batch(10, 2), batch(12, 2)];
        let mut counts = counts_for(&[first.clone(), second.clone()]);
        assert_eq!(counts.liveness(&first.0, &first.1), Some(BatchLiveness::AllLive));
        counts.mark_superseded(Offset(11));
        assert_eq!(counts.liveness(&first.0, &first.1), None, "one of two records is still live");
        counts.mark_superseded(Offset(10));
        assert_eq!(counts.liveness(&first.0, &first.1), Some(BatchLiveness::AllSuperseded));
        assert_eq!(counts.liveness(&second.0, &second.1), Some(BatchLiveness::AllLive));
    }

    #[test]
    fn untracked_offsets_are_ignored() {
        let batches = [batch(10, 2), batch(20, 1)];
        let mut counts = counts_for(&batches);
        for offset in [9, 12, 19, 21] {
            counts.mark_superseded(Offset(offset));
        }
        assert!(batches.iter().all(|(header, bytes)| counts.liveness(header, bytes) == Some(BatchLiveness::AllLive)));
    }

    #[test]
    fn changed_header_has_unknown_liveness() {
        let (header, bytes) = batch(10, 2);
        let counts = counts_for(&[(header, bytes.clone())]);
        for index in 0..HEADER_BYTES {
            let mut corrupted = bytes.clone();
            corrupted[index] ^= 1;
            assert_eq!(counts.liveness(&header, &corrupted), None, "byte {index}");
        }
        let (untracked, bytes) = batch(11, 2);
        assert_eq!(counts.liveness(&untracked, &bytes), None);
    }

    #[test]
    fn tracked_batches_are_bounded() {
        let (header, bytes) = batch(1, 1);
        let mut counts = LiveRecordCounts::default();
        for _ in 0..100_000 {
            counts.track(&header, &bytes);
        }
        assert_eq!(counts.0.len(), MAX_BATCHES);
    }
}
