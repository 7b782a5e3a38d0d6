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
//! recorded on each roll and on close. If an index does not match on open, it is rebuilt from the batches.
//!
//! The file is a hint and is not synced. It is only created once a transaction has aborted. If it is missing or has an
//! older version, the indexes are trusted, as in Kafka.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::partition_dir::PartitionDir;
use crate::error::{Error, Result};
use crate::segment::{AbortedTransaction, Segment, SegmentReader};
use crate::storage::checkpoint::framed;
use crate::storage::{Storage, checkpoint};
use crate::trace;
use crate::types::Offset;

const FILE_NAME: &str = "aborted.taffrail";
const VERSION: u16 = 2;
const ENTRY_BYTES: usize = 16;
/// Enough for a million segments.
const MAX_FILE_BYTES: u64 = ENTRY_BYTES as u64 * 1_000_000;

/// Transaction index checksums, keyed by segment base offset.
#[derive(Debug, Default)]
pub(super) struct TxnIndexChecksums(BTreeMap<Offset, IndexChecksum>);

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

impl TxnIndexChecksums {
    /// Reads the file, treating a missing or corrupt one as empty.
    pub(super) fn read(dir: &PartitionDir) -> Result<Self> {
        match Self::read_file(&*dir.storage, &dir.path) {
            Err(Error::CorruptFile { path, reason }) => {
                trace::warn(&path, || format!("ignoring corrupt transaction index checksums: {reason}"));
                Ok(Self::default())
            }
            result => result,
        }
    }

    /// Like [`Self::read`], but fails if the file is corrupt.
    pub(super) fn read_file(storage: &dyn Storage, directory: &Path) -> Result<Self> {
        match checkpoint::read_framed(storage, &directory.join(FILE_NAME), VERSION, MAX_FILE_BYTES) {
            Ok(bytes) => Ok(Self::parse(&bytes.unwrap_or_default())),
            // Version 1 has entry counts but no checksums.
            Err(Error::UnsupportedVersion { found, .. }) if found < VERSION.into() => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    fn parse(bytes: &[u8]) -> Self {
        let (entries, _) = bytes.as_chunks::<ENTRY_BYTES>();
        let parse_entry = |[o0, o1, o2, o3, o4, o5, o6, o7, c0, c1, c2, c3, s0, s1, s2, s3]: &[u8; ENTRY_BYTES]| {
            let base = u64::from_be_bytes([*o0, *o1, *o2, *o3, *o4, *o5, *o6, *o7]);
            let count = u32::from_be_bytes([*c0, *c1, *c2, *c3]);
            (Offset(base), IndexChecksum { count, checksum: u32::from_be_bytes([*s0, *s1, *s2, *s3]) })
        };
        Self(entries.iter().map(parse_entry).collect())
    }

    fn encode(&self) -> Vec<u8> {
        let encode_entry = |(base, checksum): (&Offset, &IndexChecksum)| {
            [&base.0.to_be_bytes()[..], &checksum.count.to_be_bytes(), &checksum.checksum.to_be_bytes()].concat()
        };
        self.0.iter().flat_map(encode_entry).collect()
    }

    /// Returns whether `entries` match the checksum of the segment at `base`, or `None` if it has none.
    pub(super) fn matches(&self, base: Offset, entries: &[AbortedTransaction]) -> Option<bool> {
        let checksum = self.0.get(&base)?;
        Some(entries.get(..checksum.count as usize).is_some_and(|prefix| IndexChecksum::compute(prefix) == *checksum))
    }

    /// Returns whether the segment's transaction index is corrupt or does not match its checksum.
    pub(super) fn needs_rebuild(&self, reader: &SegmentReader) -> Result<bool> {
        match reader.aborted_transactions() {
            Ok(entries) => Ok(self.matches(reader.base_offset(), &entries) == Some(false)),
            Err(Error::CorruptFile { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Removes the checksums of segments that compaction is about to replace, since compaction drops index entries
    /// along with the aborted records.
    pub(super) fn remove(&mut self, dir: &PartitionDir, segments: &[Arc<SegmentReader>]) {
        let previous = self.0.clone();
        for segment in segments {
            self.0.remove(&segment.base_offset());
        }
        self.write_if_changed(dir, previous);
    }

    /// Records the checksums of segments written by compaction.
    pub(super) fn record_cleaned(&mut self, dir: &PartitionDir, cleaned: &[Segment]) {
        let previous = self.0.clone();
        for reader in cleaned.iter().map(Segment::reader) {
            if let Ok(entries) = reader.aborted_transactions() {
                self.set(reader.base_offset(), &entries);
            }
        }
        self.write_if_changed(dir, previous);
    }

    /// Sets the checksum of one segment. An empty index gets no entry.
    fn set(&mut self, base: Offset, entries: &[AbortedTransaction]) {
        if entries.is_empty() {
            self.0.remove(&base);
        } else {
            self.0.insert(base, IndexChecksum::compute(entries));
        }
    }

    /// Records the checksum of the active segment and drops those of deleted segments.
    pub(super) fn record_active(&mut self, dir: &PartitionDir, segments: &[Arc<SegmentReader>]) {
        let Some(active) = segments.last() else { return };
        let Ok(entries) = active.aborted_transactions() else { return };
        let previous = self.0.clone();
        let segment_exists =
            |base: &Offset| segments.binary_search_by_key(base, |segment| segment.base_offset()).is_ok();
        self.0.retain(|base, _| segment_exists(base));
        self.set(active.base_offset(), &entries);
        self.write_if_changed(dir, previous);
    }

    /// Recomputes the existing checksums after indexes have been rebuilt.
    pub(super) fn record_rebuilt(&mut self, dir: &PartitionDir, segments: &[Arc<SegmentReader>]) {
        let previous = self.0.clone();
        for segment in segments {
            if let (Some(checksum), Ok(entries)) =
                (self.0.get_mut(&segment.base_offset()), segment.aborted_transactions())
            {
                *checksum = IndexChecksum::compute(&entries);
            }
        }
        self.write_if_changed(dir, previous);
    }

    /// Writes the file if the checksums differ from `previous`. On failure, logs a warning and reverts to `previous`.
    fn write_if_changed(&mut self, dir: &PartitionDir, previous: BTreeMap<Offset, IndexChecksum>) {
        if self.0 != previous
            && let Err(error) = dir.write_unsynced(FILE_NAME, &framed::frame(VERSION, &self.encode()))
        {
            trace::warn(&dir.join(FILE_NAME), || format!("failed to write transaction index checksums: {error}"));
            self.0 = previous;
        }
    }
}
