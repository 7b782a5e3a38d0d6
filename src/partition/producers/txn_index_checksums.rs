//! Checksums of the segments' transaction indexes, stored in `aborted.taffrail` (version 2).
//!
//! The file has one big-endian entry per segment:
//!
//! ```text
//! position  size  field
//!        0     8  base offset of the segment
//!        8     4  minimum number of entries in its transaction index
//!       12     4  CRC-32 (IEEE) of those entries, as encoded in the index
//! ```
//!
//! Kafka's transaction index has no checksum, and a lost index looks like a segment without aborts. Either problem
//! would expose aborted records, because opening a partition does not scan every batch. The checksums are therefore
//! recorded with each producer snapshot: on a roll, on close and with an index checkpoint. If an index does not match
//! on open, or has entries that its checksum does not cover, it is derived from the batches again. The index then stays
//! in memory, and every later checksum is computed from that copy.
//!
//! The file is only created once a transaction has aborted, so a missing file is normal. If the file were lost, a lost
//! index would therefore go unnoticed. The file is replaced atomically, so that a power loss cannot remove it.

use std::path::Path;
use std::sync::Arc;

use bytes::Buf as _;

use crate::error::{Error, Result};
use crate::partition::metadata::file_names::TXN_CHECKSUMS_FILE;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::segment_list::SegmentList;
use crate::segment::{AbortedTransaction, SegmentReader};
use crate::storage::checkpoint::framed;
use crate::storage::formats;
use crate::storage::{Storage, checkpoint};
use crate::types::Offset;
use crate::util::collections::SortedMap;
use crate::util::trace;

const VERSION: u16 = formats::ABORTED.version;
const ENTRY_BYTES: usize = 16;
/// Enough for a million segments.
const MAX_FILE_BYTES: u64 = ENTRY_BYTES as u64 * 1_000_000;

/// Transaction index checksums, keyed by segment base offset.
#[derive(Debug, Default)]
pub(crate) struct TxnIndexChecksums {
    by_segment: SortedMap<Offset, IndexChecksum>,
    /// Whether there are changes that have not been written to the file.
    is_dirty: bool,
    /// Whether the file was corrupt, so that a segment without a checksum may have lost its index.
    was_corrupt: bool,
}

/// The result of comparing a transaction index with its recorded checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChecksumStatus {
    Match,
    Mismatch,
    NotRecorded,
}

/// Checksum of the first `count` entries of a transaction index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IndexChecksum {
    count: u32,
    checksum: u32,
}

impl IndexChecksum {
    fn compute(entries: &[AbortedTransaction]) -> Self {
        let count = u32::try_from(entries.len()).unwrap_or(u32::MAX);
        Self { count, checksum: AbortedTransaction::checksum(entries) }
    }
}

/// Parses one entry of the file into a segment's base offset and its checksum.
fn parse_entry(entry: &[u8; ENTRY_BYTES]) -> (Offset, IndexChecksum) {
    let mut fields = entry.as_slice();
    let base = Offset(fields.get_u64());
    let count = fields.get_u32();
    let checksum = fields.get_u32();
    (base, IndexChecksum { count, checksum })
}

impl TxnIndexChecksums {
    /// Reads the file, treating a missing or corrupt one as empty.
    pub(crate) fn read(dir: &PartitionDir) -> Result<Self> {
        match Self::read_file(&*dir.storage, &dir.path) {
            Err(Error::CorruptFile { path, reason }) => {
                trace::warn!(dir, path = &path, error = &reason, "ignoring corrupt transaction index checksums");
                Ok(Self { is_dirty: true, was_corrupt: true, ..Self::default() })
            }
            result => result,
        }
    }

    /// Like [`Self::read`], but fails if the file is corrupt.
    pub(crate) fn read_file(storage: &dyn Storage, directory: &Path) -> Result<Self> {
        let bytes = checkpoint::read_framed(storage, &directory.join(TXN_CHECKSUMS_FILE), VERSION, MAX_FILE_BYTES)?;
        Ok(Self::parse(&bytes.unwrap_or_default()))
    }

    fn parse(bytes: &[u8]) -> Self {
        let (entries, _) = bytes.as_chunks::<ENTRY_BYTES>();
        Self { by_segment: entries.iter().map(parse_entry).collect(), ..Self::default() }
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.by_segment.len() * ENTRY_BYTES);
        for (base, entry) in &self.by_segment {
            bytes.extend_from_slice(&base.0.to_be_bytes());
            bytes.extend_from_slice(&entry.count.to_be_bytes());
            bytes.extend_from_slice(&entry.checksum.to_be_bytes());
        }
        bytes
    }

    /// Compares `entries` with the checksum of the segment at `base`.
    pub(crate) fn check(&self, base: Offset, entries: &[AbortedTransaction]) -> ChecksumStatus {
        let Some(checksum) = self.by_segment.get(&base) else { return ChecksumStatus::NotRecorded };
        match entries.get(..checksum.count as usize) {
            Some(prefix) if IndexChecksum::compute(prefix) == *checksum => ChecksumStatus::Match,
            _ => ChecksumStatus::Mismatch,
        }
    }

    /// Returns whether the segment's transaction index is corrupt or does not match its checksum.
    pub(crate) fn needs_rebuild(&self, reader: &SegmentReader) -> Result<bool> {
        match reader.aborted_transactions() {
            Ok(entries) => Ok(self.check(reader.base_offset(), &entries) == ChecksumStatus::Mismatch),
            Err(Error::CorruptFile { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the segment's transaction index matches its checksum, and has no further entries.
    pub(crate) fn covers(&self, reader: &SegmentReader) -> Result<bool> {
        let entries = match reader.aborted_transactions() {
            Err(Error::CorruptFile { .. }) => return Ok(false),
            result => result?,
        };
        match self.by_segment.get(&reader.base_offset()) {
            Some(checksum) => Ok(*checksum == IndexChecksum::compute(&entries)),
            // An empty index gets no checksum. But if the file was corrupt, both may have been lost.
            None => Ok(entries.is_empty() && !self.was_corrupt),
        }
    }

    /// Removes the checksums of segments that compaction is about to replace, since compaction drops index entries
    /// along with the aborted records.
    pub(crate) fn remove(&mut self, dir: &PartitionDir, segments: &[Arc<SegmentReader>]) {
        for segment in segments {
            self.set(segment.base_offset(), &[]);
        }
        self.write_if_dirty(dir);
    }

    pub(crate) fn contains(&self, base: Offset) -> bool {
        self.by_segment.contains_key(&base)
    }

    /// Removes the checksum of the segment at `base`.
    pub(crate) fn forget(&mut self, dir: &PartitionDir, base: Offset) {
        self.set(base, &[]);
        self.write_if_dirty(dir);
    }

    /// Records the checksums of segments whose indexes were just written, or were found to be correct.
    pub(crate) fn record<'a>(
        &mut self,
        dir: &PartitionDir,
        segments: impl IntoIterator<Item = &'a Arc<SegmentReader>>,
    ) {
        for segment in segments {
            if let Ok(entries) = segment.aborted_transactions() {
                self.set(segment.base_offset(), &entries);
            }
        }
        self.write_if_dirty(dir);
    }

    /// Sets the checksum of one segment. An empty index gets no entry.
    fn set(&mut self, base: Offset, entries: &[AbortedTransaction]) {
        if entries.is_empty() {
            let previous = self.by_segment.remove(&base);
            self.is_dirty |= previous.is_some();
        } else {
            let checksum = IndexChecksum::compute(entries);
            let previous = self.by_segment.insert(base, checksum);
            self.is_dirty |= previous != Some(checksum);
        }
    }

    /// Records the checksum of the active segment, and drops those of segments deleted from either end of the log.
    pub(crate) fn record_active(&mut self, dir: &PartitionDir, segments: &SegmentList) {
        let Some(first) = segments.first() else { return };
        let Some(active) = segments.last() else { return };
        let Ok(entries) = active.aborted_transactions() else { return };
        let count = self.by_segment.len();
        while self.by_segment.first_key_value().is_some_and(|(base, _)| *base < first.base_offset()) {
            self.by_segment.pop_first();
        }
        while self.by_segment.last_key_value().is_some_and(|(base, _)| *base > active.base_offset()) {
            self.by_segment.pop_last();
        }
        self.is_dirty |= self.by_segment.len() < count;
        self.set(active.base_offset(), &entries);
        self.write_if_dirty(dir);
    }

    /// Makes the checksum of `segment` cover at least the transactions that were aborted below `end`. The segment may
    /// grow meanwhile.
    pub(crate) fn record_below(&mut self, dir: &PartitionDir, segment: &SegmentReader, end: Offset) -> Result<()> {
        let entries = segment.aborted_transactions()?;
        let count = entries.partition_point(|entry| entry.last_offset < end);
        let recorded_count = self.by_segment.get(&segment.base_offset()).map_or(0, |checksum| checksum.count);
        if count > recorded_count as usize {
            self.set(segment.base_offset(), &entries[..count]);
        }
        self.try_write_if_dirty(dir)
    }

    /// Records a checksum for each segment that has none, covering the transactions that were aborted below `end`.
    pub(crate) fn record_missing(&mut self, dir: &PartitionDir, segments: &SegmentList, end: Offset) {
        for segment in segments.iter() {
            if !self.by_segment.contains_key(&segment.base_offset())
                && let Ok(entries) = segment.aborted_transactions()
            {
                let count = entries.partition_point(|entry| entry.last_offset < end);
                self.set(segment.base_offset(), &entries[..count]);
            }
        }
        self.write_if_dirty(dir);
    }

    /// Recomputes the existing checksums after indexes have been rebuilt.
    pub(crate) fn record_rebuilt(&mut self, dir: &PartitionDir, segments: &[Arc<SegmentReader>]) {
        for segment in segments {
            if let Some(checksum) = self.by_segment.get_mut(&segment.base_offset())
                && let Ok(entries) = segment.aborted_transactions()
            {
                let rebuilt = IndexChecksum::compute(&entries);
                self.is_dirty |= rebuilt != *checksum;
                *checksum = rebuilt;
            }
        }
        self.write_if_dirty(dir);
    }

    /// Writes the file if there are unwritten changes. On failure, logs a warning and leaves the write to the next
    /// call.
    fn write_if_dirty(&mut self, dir: &PartitionDir) {
        if let Err(error) = self.try_write_if_dirty(dir) {
            let path = dir.join(TXN_CHECKSUMS_FILE);
            trace::warn!(dir, path = &path, error = &error, "failed to write transaction index checksums");
        }
    }

    fn try_write_if_dirty(&mut self, dir: &PartitionDir) -> Result<()> {
        if self.is_dirty {
            let bytes = framed::frame(VERSION, &self.encode());
            checkpoint::write_and_rename(&*dir.storage, &dir.join(TXN_CHECKSUMS_FILE), &bytes)?;
            self.is_dirty = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::hex;

    #[test]
    fn transaction_index_checksums_are_pinned() {
        let content = hex("0000000000000001 00000002 00000003");
        let checksums = TxnIndexChecksums::parse(&content);
        assert_eq!(checksums.by_segment.get(&Offset(1)), Some(&IndexChecksum { count: 2, checksum: 3 }));
        assert_eq!(checksums.encode(), content);
    }
}
