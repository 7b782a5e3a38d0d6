//! An *index checkpoint* lets recovery keep the first entries of a segment's indexes, instead of rebuilding them from
//! the batches. It is an empty file with this name, in which all numbers are decimal:
//!
//! ```text
//! indexed-<end offset>-<.log bytes>-<.index bytes>-<.timeindex bytes>-<.txnindex bytes>-<checksum>.taffrail
//! ```
//!
//! The sizes are those that the four files had when the log ended at that offset. The checksum is a CRC-32 (IEEE) of
//! those bytes of the indexes, and of the headers of the batches from the last offset index entry to the end offset.
//! The headers tie the indexes to one version of the `.log` file.
//!
//! A checkpoint is only a claim, and recovery [confirms](IndexCheckpoint::confirm) it before using it. A checkpoint
//! that is missing, outdated or ahead of the files therefore costs only time. It says nothing about what is synced.
//!
//! Entries that are only in a file may have been damaged there. Before a new checksum covers them, the previous
//! checkpoint or the batch headers must confirm them.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::cache::{IndexCache, LoadedIndexes};
use super::check::all_entries_match_log;
use super::indexer::{IndexBuilder, Indexer};
use super::offset_index::{self, IndexEntry, OffsetIndex};
use super::sparse_index::{RelativeEntry, SparseIndex, decode_entries};
use super::table::TableEntry as _;
use super::time_index::{self, TimeIndex, TimeIndexEntry};
use super::txn_index::{self, AbortedTransaction, TxnIndex};
use crate::error::{Error, Result};
use crate::record::header::HEADER_BYTES;
use crate::segment::file_scan::FileScan;
use crate::segment::files::FileKind;
use crate::segment::log_file::LogFile;
use crate::segment::validator::{BatchValidator, ExpectedOffset};
use crate::types::Offset;

/// Describes a segment as it was when the log ended at `end`. Checkpoints are ordered by that offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IndexCheckpoint {
    pub(crate) end: Offset,
    pub(crate) log_bytes: u64,
    offset_index_bytes: u64,
    time_index_bytes: u64,
    txn_index_bytes: u64,
    checksum: u32,
}

impl IndexCheckpoint {
    /// Describes the first `log_bytes` of `log`, which end at offset `end`. Returns `None` if they have no offset index
    /// entry, if an index entry is invalid, or if a batch from the last offset index entry onwards is invalid.
    pub(in crate::segment) fn compute(
        log: &LogFile,
        cache: &IndexCache,
        txn_index: &TxnIndex,
        previous: Option<&Self>,
        end: Offset,
        log_bytes: u64,
    ) -> Result<Option<Self>> {
        let validator = BatchValidator::new(log.base_offset);
        let time_index = cache.time_index(log, &validator)?;
        let offset_index = cache.offset_index(log, &validator)?;
        let checked = EncodedIndexes::checked(log, &offset_index, &time_index, &txn_index.truncated(end), previous);
        let Some(mut indexes) = checked.map_err(|e| log.read_error(e))? else {
            // An index file is damaged. Have it rebuilt, so that a later checkpoint can succeed.
            cache.try_rebuild(log, &validator)?;
            return Ok(None);
        };
        indexes.truncate_sparse_indexes(end, log.base_offset);
        let Some(last_batches) = LastBatches::read(log, &indexes, log_bytes).map_err(|e| log.read_error(e))? else {
            return Ok(None);
        };
        if last_batches.end != end {
            return Ok(None);
        }
        Ok(Some(Self {
            end,
            log_bytes,
            offset_index_bytes: indexes.offsets.len() as u64,
            time_index_bytes: indexes.times.len() as u64,
            txn_index_bytes: indexes.aborts.len() as u64,
            checksum: checksum(&indexes, &last_batches),
        }))
    }

    /// Compares the checkpoint with the files of a segment. Returns `None` if they differ.
    pub(in crate::segment) fn confirm(&self, log: &LogFile) -> Result<Option<IndexedPrefix>> {
        if self.log_bytes > log.size() {
            return Ok(None);
        }
        // Like an invalid index, one that cannot be read is rebuilt.
        let Ok(indexes) = EncodedIndexes::read(log, self) else { return Ok(None) };
        self.confirm_entries(log, &indexes).map_err(|e| log.read_error(e))
    }

    /// Like [`Self::confirm`], for entries that are already in memory.
    fn confirm_entries(&self, log: &LogFile, indexes: &EncodedIndexes) -> io::Result<Option<IndexedPrefix>> {
        let Some(last_batches) = LastBatches::read(log, indexes, self.log_bytes)? else { return Ok(None) };
        if last_batches.end != self.end || checksum(indexes, &last_batches) != self.checksum {
            return Ok(None);
        }
        let Ok(txn_index) = TxnIndex::from_bytes(log.base_offset, &indexes.aborts) else { return Ok(None) };
        Ok(Some(IndexedPrefix {
            base_offset: log.base_offset,
            end: self.end,
            last_indexed_position: last_batches.position,
            last_indexed_base: last_batches.base_offset,
            offset_index_bytes: indexes.offsets.len(),
            time_index_bytes: indexes.times.len(),
            last_time_entry: decode_entries::<time_index::RawEntry>(&indexes.times, log.base_offset).next_back(),
            aborted: txn_index.entries(),
        }))
    }

    pub(crate) fn file_name(&self) -> String {
        let Self { end, log_bytes, offset_index_bytes, time_index_bytes, txn_index_bytes, checksum } = self;
        let sizes = format!("{log_bytes}-{offset_index_bytes}-{time_index_bytes}-{txn_index_bytes}");
        format!("indexed-{end}-{sizes}-{checksum}.taffrail")
    }

    pub(crate) fn parse(file_name: &str) -> Option<Self> {
        let mut fields = file_name.strip_prefix("indexed-")?.strip_suffix(".taffrail")?.split('-');
        let checkpoint = Self {
            end: Offset(fields.next()?.parse().ok()?),
            log_bytes: fields.next()?.parse().ok()?,
            offset_index_bytes: fields.next()?.parse().ok()?,
            time_index_bytes: fields.next()?.parse().ok()?,
            txn_index_bytes: fields.next()?.parse().ok()?,
            checksum: fields.next()?.parse().ok()?,
        };
        // Reject other spellings, such as leading zeros. The file could not be removed later, because its name is
        // derived from the fields.
        (checkpoint.file_name() == file_name).then_some(checkpoint)
    }
}

/// The start of a segment, up to offset `end`, whose index entries a checkpoint has confirmed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexedPrefix {
    pub(crate) base_offset: Offset,
    pub(crate) end: Offset,
    /// The byte position of the last batch in the offset index. A scan continues there, because the time index lacks
    /// the timestamps of the later batches.
    pub(crate) last_indexed_position: u64,
    /// The base offset of that batch.
    last_indexed_base: Offset,
    offset_index_bytes: usize,
    time_index_bytes: usize,
    last_time_entry: Option<TimeIndexEntry>,
    pub(crate) aborted: Vec<AbortedTransaction>,
}

impl IndexedPrefix {
    /// Moves a new `scan` of the segment to the last indexed batch of the prefix.
    pub(crate) const fn skip(&self, scan: &mut FileScan<'_>) {
        scan.move_to(self.last_indexed_position, ExpectedOffset::exactly(self.last_indexed_base));
    }

    /// Returns a builder in the state that it would have after the last indexed batch.
    pub(in crate::segment) fn index_builder(&self, log: &LogFile) -> IndexBuilder {
        let mut indexer = Indexer::new(log.config.index_interval_bytes);
        indexer.last_position = self.last_indexed_position;
        indexer.max_time_entry = self.last_time_entry;
        IndexBuilder::continuing(self.offset_index(log), self.time_index(log), indexer)
    }

    pub(in crate::segment) fn loaded_indexes(&self, log: &LogFile) -> LoadedIndexes {
        LoadedIndexes::new(Arc::new(self.offset_index(log)), Arc::new(self.time_index(log)))
    }

    pub(in crate::segment) fn txn_index(&self) -> TxnIndex {
        let index = TxnIndex::new(self.base_offset);
        for entry in &self.aborted {
            index.push(*entry);
        }
        index
    }

    fn offset_index(&self, log: &LogFile) -> OffsetIndex {
        OffsetIndex(SparseIndex::from_checked_file(log.base_offset, &log.files, self.offset_index_bytes))
    }

    fn time_index(&self, log: &LogFile) -> TimeIndex {
        TimeIndex(SparseIndex::from_checked_file(log.base_offset, &log.files, self.time_index_bytes))
    }
}

/// The first entries of the three indexes, as their files store them.
struct EncodedIndexes {
    offsets: Bytes,
    times: Bytes,
    aborts: Bytes,
}

impl EncodedIndexes {
    /// Encodes all entries. Returns `None` if those in a file are unreadable or do not match the log.
    fn checked(
        log: &LogFile,
        offset_index: &OffsetIndex,
        time_index: &TimeIndex,
        txn_index: &TxnIndex,
        previous: Option<&IndexCheckpoint>,
    ) -> io::Result<Option<Self>> {
        let Some(offsets) = offset_index.0.to_checked_bytes() else { return Ok(None) };
        let Some(times) = time_index.0.to_checked_bytes() else { return Ok(None) };
        let indexes = Self { offsets, times, aborts: txn_index.to_bytes().into() };
        let file_only_offset_bytes = offset_index.0.file_only_len() * offset_index::RawEntry::BYTES;
        let file_only_time_bytes = time_index.0.file_only_len() * time_index::RawEntry::BYTES;
        if file_only_offset_bytes == 0 && file_only_time_bytes == 0 {
            return Ok(Some(indexes));
        }

        // The entries that are only in the files may be damaged. Those that still match the checksum of `previous` are
        // intact. Compare the others with the batch headers.
        //
        // Suppose that an index has 900 entries, of which the first 800 are only in the file, and that `previous`
        // confirms the first 500. The scan then compares the 300 entries in between.
        let mut scan = log.scan(0..log.size(), &BatchValidator::new(log.base_offset));
        let mut confirmed = IndexedPrefix::default();
        if let Some(previous) = previous
            && let Some(prefix) = previous.confirm_entries(log, &indexes.covered_by(previous))?
        {
            prefix.skip(&mut scan);
            confirmed = prefix;
        }
        let offsets = indexes.offsets.get(confirmed.offset_index_bytes..file_only_offset_bytes).unwrap_or_default();
        let times = indexes.times.get(confirmed.time_index_bytes..file_only_time_bytes).unwrap_or_default();
        let offsets: Vec<_> = decode_entries::<offset_index::RawEntry>(offsets, log.base_offset).collect();
        let times: Vec<_> = decode_entries::<time_index::RawEntry>(times, log.base_offset).collect();
        let largest = confirmed.last_time_entry.map(|entry| entry.timestamp);
        let is_intact = all_entries_match_log(&mut scan, &offsets, &times, largest)?;
        Ok(is_intact.then_some(indexes))
    }

    /// Returns the start of each index, up to the size that `checkpoint` gives it.
    fn covered_by(&self, checkpoint: &IndexCheckpoint) -> Self {
        let start =
            |bytes: &Bytes, len: u64| bytes.slice(..bytes.len().min(usize::try_from(len).unwrap_or(usize::MAX)));
        Self {
            offsets: start(&self.offsets, checkpoint.offset_index_bytes),
            times: start(&self.times, checkpoint.time_index_bytes),
            aborts: start(&self.aborts, checkpoint.txn_index_bytes),
        }
    }

    /// Keeps the entries that the offset index and the time index had when the log ended at `end`.
    fn truncate_sparse_indexes(&mut self, end: Offset, base_offset: Offset) {
        keep_while::<offset_index::RawEntry>(&mut self.offsets, base_offset, |entry| entry.offset < end);
        let last_indexed = self.last_offset_entry(base_offset).map(|entry| entry.offset);
        // Sealing can add a time index entry beyond the last entry of the offset index. Leave that entry out, because
        // the next append removes it again.
        let is_indexed = |entry: &TimeIndexEntry| last_indexed.is_some_and(|last| entry.offset <= last);
        keep_while::<time_index::RawEntry>(&mut self.times, base_offset, is_indexed);
    }

    fn last_offset_entry(&self, base_offset: Offset) -> Option<IndexEntry> {
        decode_entries::<offset_index::RawEntry>(&self.offsets, base_offset).next_back()
    }

    fn read(log: &LogFile, checkpoint: &IndexCheckpoint) -> io::Result<Self> {
        Ok(Self {
            offsets: read_start(log, FileKind::OffsetIndex, checkpoint.offset_index_bytes)?,
            times: read_start(log, FileKind::TimeIndex, checkpoint.time_index_bytes)?,
            aborts: read_start(log, FileKind::TxnIndex, checkpoint.txn_index_bytes)?,
        })
    }
}

/// Shortens the `bytes` of an index to the leading entries that satisfy `keep`.
fn keep_while<E: RelativeEntry>(bytes: &mut Bytes, base_offset: Offset, keep: impl Fn(&E::Absolute) -> bool) {
    let count = decode_entries::<E>(bytes, base_offset).take_while(keep).count();
    bytes.truncate(count * E::BYTES);
}

/// Reads the first `len` bytes of an index file. Fails if it has fewer.
fn read_start(log: &LogFile, kind: FileKind, len: u64) -> io::Result<Bytes> {
    if len == 0 {
        return Ok(Bytes::new());
    }
    // The length comes from a file name, so check it before allocating. The transaction index has the largest entries,
    // so its limit is enough for all three indexes.
    if len > log.files.max_index_entries()? * txn_index::ENTRY_BYTES as u64 {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let Some(file) = log.files.open_index(kind)? else { return Err(io::ErrorKind::NotFound.into()) };
    let bytes = file.read(0..len)?;
    if bytes.len() as u64 == len { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// The batches from the last offset index entry onwards.
struct LastBatches {
    /// The byte position of the first one.
    position: u64,
    base_offset: Offset,
    end: Offset,
    /// The CRC-32 of their headers.
    checksum: u32,
}

impl LastBatches {
    /// Verifies the batches up to byte `log_bytes`. Returns `None` if there are none, or if one is invalid.
    fn read(log: &LogFile, indexes: &EncodedIndexes, log_bytes: u64) -> io::Result<Option<Self>> {
        let last = indexes.last_offset_entry(log.base_offset);
        let Some(position) = last.map(|entry| entry.position) else { return Ok(None) };
        let mut scan = log.scan(position..log_bytes, &BatchValidator::new(log.base_offset));
        let Ok(first) = scan.verify()? else { return Ok(None) };
        let mut hasher = crc32fast::Hasher::new();
        while !scan.is_at_end() {
            let Ok(header) = scan.verify()? else { return Ok(None) };
            hasher.update(scan.peek_bytes(HEADER_BYTES as u64)?);
            scan.advance(&header);
        }
        let checksum = hasher.finalize();
        Ok(Some(Self { position, base_offset: first.base_offset(), end: scan.next_offset(), checksum }))
    }
}

fn checksum(indexes: &EncodedIndexes, last_batches: &LastBatches) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&indexes.offsets);
    hasher.update(&indexes.times);
    hasher.update(&indexes.aborts);
    hasher.update(&last_batches.checksum.to_be_bytes());
    hasher.finalize()
}

/// Syncs the offset index and the time index. A failure does not affect the syncs of the `.log` file.
pub(in crate::segment) fn sync_sparse_indexes(log: &LogFile) -> Result<()> {
    for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
        let file = log.files.open_index(kind).map_err(|error| log.files.io_error("open", kind, error))?;
        if let Some(file) = file {
            file.sync().map_err(|error| log.files.io_error(Error::SYNC, kind, error))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_checkpoint_is_pinned() {
        let checkpoint = IndexCheckpoint {
            end: Offset(1),
            log_bytes: 2,
            offset_index_bytes: 3,
            time_index_bytes: 4,
            txn_index_bytes: 5,
            checksum: 6,
        };
        assert_eq!(IndexCheckpoint::parse("indexed-1-2-3-4-5-6.taffrail"), Some(checkpoint));
    }
}
