//! Segment state shared by all readers.
//!
//! Readers and appends share no lock. The writer publishes the size with a `Release` store after writing the data. The
//! indexes of the active segment are append-only and can be read while they grow, and whole indexes are replaced by a
//! pointer swap. `load_lock` serializes loading, rebuilding and replacing indexes; only the first append takes it.
//!
//! Indexes are loaded on first use and checked against the batch headers (see `index_check.rs`). Missing or invalid
//! ones are rebuilt from the log. An index that cannot be written stays in memory.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::files::{FileKind, SegmentFiles};
use super::index::SparseIndex;
use super::index_check;
use super::indexer::{build_from_headers, build_skipping_corruption};
use super::offset_index::OffsetIndex;
use super::time_index::TimeIndex;
use super::txn_index::{AbortedTransaction, ENTRY_BYTES, TxnIndex};
use super::validator::BatchValidator;
use super::{SegmentConfig, scan};
use crate::error::{Corruption, Error, Result};
use crate::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use crate::sync::{self, ArcCell, Mutex};
use crate::types::{Offset, Timestamp};

/// A transaction index up to this many bytes is always loaded, even if it is implausibly large for its `.log`.
const MIN_TXN_INDEX_SIZE_LIMIT: u64 = 1 << 20;

/// The current indexes of a segment. Each is `None` until it is loaded.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadedIndexes {
    pub(super) offset_index: Option<Arc<OffsetIndex>>,
    pub(super) time_index: Option<Arc<TimeIndex>>,
    /// Whether the indexes were rebuilt from the log. If so, a mismatch means that the log is corrupt.
    pub(super) rebuilt: bool,
}

/// The loaded transaction index, and the last snapshot of its entries returned to readers.
#[derive(Clone, Debug, Default)]
struct TxnIndexCache {
    index: Option<Arc<TxnIndex>>,
    snapshot: Arc<Vec<AbortedTransaction>>,
}

/// The read side of a [`Segment`](super::Segment), shared through an `Arc`.
///
/// A reader stays usable after the segment is marked as deleted. It keeps its old size if the segment is truncated.
#[derive(Debug)]
pub struct SegmentReader {
    pub(super) files: Arc<SegmentFiles>,
    pub(super) base_offset: Offset,
    pub(super) config: SegmentConfig,
    /// Overrides the value in `config`, because it can change while the segment is open.
    max_decompressed_bytes: AtomicUsize,
    size: AtomicU64,
    indexes: ArcCell<LoadedIndexes>,
    load_lock: Mutex<()>,
    txn_cache: ArcCell<TxnIndexCache>,
    /// Set while the writer appends to the indexes. Readers must not rebuild them during that time.
    is_active: AtomicBool,
}

impl SegmentReader {
    pub(super) fn new(
        files: Arc<SegmentFiles>,
        base_offset: Offset,
        config: SegmentConfig,
        size: u64,
        indexes: LoadedIndexes,
    ) -> Self {
        Self {
            files,
            base_offset,
            config,
            max_decompressed_bytes: AtomicUsize::new(config.max_decompressed_bytes),
            size: AtomicU64::new(size),
            indexes: ArcCell::new(sync::Arc::new(indexes)),
            load_lock: Mutex::new(()),
            txn_cache: ArcCell::new(sync::Arc::new(TxnIndexCache::default())),
            is_active: AtomicBool::new(false),
        }
    }

    /// Returns the base offset, which names the segment's files and is a lower bound on its offsets.
    #[must_use]
    pub fn base_offset(&self) -> Offset {
        self.base_offset
    }

    /// Returns the size in bytes of the data visible to readers. The file may be longer.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size.load(Ordering::Acquire)
    }

    pub(super) fn max_decompressed_bytes(&self) -> usize {
        self.max_decompressed_bytes.load(Ordering::Acquire)
    }

    pub(crate) fn set_max_decompressed_bytes(&self, bytes: usize) {
        self.max_decompressed_bytes.store(bytes, Ordering::Release);
    }

    /// Makes the first `size` bytes visible to readers.
    pub(super) fn publish_size(&self, size: u64) {
        self.size.store(size, Ordering::Release);
    }

    /// Returns the current path of the `.log` file.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.files.path(FileKind::Log)
    }

    /// Returns the modification time of the `.log` file. Retention uses it if no record has a timestamp.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the file's metadata cannot be read.
    pub fn modified(&self) -> Result<Timestamp> {
        let path = self.path();
        self.files.storage().modified(&path).map_err(|e| Error::io("read the modification time of", path, e))
    }

    /// Syncs the `.log` file and the transaction index to disk. This can run concurrently with appends.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if either sync fails.
    pub fn sync(&self) -> Result<()> {
        self.files.sync_txn_index().map_err(|e| self.files.io_error("sync", FileKind::TxnIndex, e))?;
        self.files.log().sync().map_err(|e| self.files.io_error("sync", FileKind::Log, e))
    }

    /// Renames the segment's files to `<name>.<serial>.deleted`. They remain readable, and are removed when the last
    /// reference to the segment is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if a file cannot be renamed.
    pub fn mark_deleted(&self, serial: u64) -> Result<()> {
        self.files.mark_deleted(serial)
    }

    /// Returns `true` if the segment is marked as deleted. Another segment may then be using its original file names.
    pub(crate) fn is_deleted(&self) -> bool {
        self.files.is_deleted()
    }

    /// Returns the transactions whose abort marker is in this segment, ordered by marker offset.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the transaction index cannot be read, or [`Error::CorruptFile`] if it is corrupt. It
    /// cannot be rebuilt from this segment alone.
    pub fn aborted_transactions(&self) -> Result<Arc<Vec<AbortedTransaction>>> {
        let index = self.txn_index()?;
        let cached = self.txn_cache.load();
        if cached.snapshot.len() == index.len() {
            return Ok(Arc::clone(&cached.snapshot));
        }
        let snapshot = Arc::new(index.entries());
        self.txn_cache.store(sync::Arc::new(TxnIndexCache { index: Some(index), snapshot: Arc::clone(&snapshot) }));
        Ok(snapshot)
    }

    /// Returns the transaction index, loading it on first use.
    pub(super) fn txn_index(&self) -> Result<Arc<TxnIndex>> {
        if let Some(index) = &self.txn_cache.load().index {
            return Ok(Arc::clone(index));
        }
        let _guard = self.load_lock.lock();
        if let Some(index) = &self.txn_cache.load().index {
            return Ok(Arc::clone(index));
        }
        let corrupt_error = |reason| Error::CorruptFile { path: self.files.path(FileKind::TxnIndex), reason };
        let bytes = self.files.open_index(FileKind::TxnIndex).and_then(|file| {
            let Some(file) = file else { return Ok(Ok(bytes::Bytes::new())) };
            let max_len =
                self.files.max_index_entries()?.saturating_mul(ENTRY_BYTES as u64).max(MIN_TXN_INDEX_SIZE_LIMIT);
            let len = file.len()?;
            if len > max_len {
                return Ok(Err(Corruption::Malformed(format!(
                    "file size {len} exceeds the limit of {max_len} bytes for this segment"
                ))));
            }
            file.read(0..len).map(Ok)
        });
        let bytes = bytes.map_err(|e| self.files.io_error("read", FileKind::TxnIndex, e))?.map_err(corrupt_error)?;
        let index = TxnIndex::from_bytes(self.base_offset, &bytes).map_err(corrupt_error)?;
        let index = Arc::new(index);
        self.set_txn_index(Some(Arc::clone(&index)));
        Ok(index)
    }

    /// Replaces the transaction index. With `None`, it is reloaded on next use.
    pub(super) fn set_txn_index(&self, index: Option<Arc<TxnIndex>>) {
        self.txn_cache.store(sync::Arc::new(TxnIndexCache { index, snapshot: Arc::default() }));
    }

    /// Returns the offset index, loading or rebuilding it on first use.
    pub(super) fn offset_index(&self, validator: &BatchValidator<'_>) -> Result<Arc<OffsetIndex>> {
        if let Some(offset_index) = &self.indexes.load().offset_index {
            return Ok(Arc::clone(offset_index));
        }
        let loaded = self.load_or_build_indexes(validator, |indexes| {
            if indexes.offset_index.is_none() {
                let index = SparseIndex::load(self.base_offset, &self.files)?.map(OffsetIndex);
                indexes.offset_index = match index {
                    Some(index) if index_check::offset_index_matches_log(self, &index)? => Some(Arc::new(index)),
                    _ => None,
                };
            }
            Ok(indexes.offset_index.is_some())
        })?;
        loaded.offset_index.clone().map_or_else(|| Ok(Arc::new(OffsetIndex::new(self.base_offset))), Ok)
    }

    /// Returns the time index, loading or rebuilding it on first use.
    pub(super) fn time_index(&self, validator: &BatchValidator<'_>) -> Result<Arc<TimeIndex>> {
        if let Some(time_index) = &self.indexes.load().time_index {
            return Ok(Arc::clone(time_index));
        }
        let offset_index = self.offset_index(validator)?;
        let loaded = self.load_or_build_indexes(validator, |indexes| {
            if indexes.time_index.is_none() {
                let index = SparseIndex::load(self.base_offset, &self.files)?.map(TimeIndex);
                indexes.time_index = match index {
                    Some(index) if index_check::time_index_matches_log(self, &index, &offset_index)? => {
                        Some(Arc::new(index))
                    }
                    _ => None,
                };
            }
            Ok(indexes.time_index.is_some())
        })?;
        loaded.time_index.clone().map_or_else(|| Ok(Arc::new(TimeIndex::new(self.base_offset))), Ok)
    }

    /// Runs `load` and publishes the result. Rebuilds both indexes if `load` fails or returns `false`.
    fn load_or_build_indexes(
        &self,
        validator: &BatchValidator<'_>,
        load: impl Fn(&mut LoadedIndexes) -> io::Result<bool>,
    ) -> Result<sync::Arc<LoadedIndexes>> {
        let _guard = self.load_lock.lock();
        let mut indexes = LoadedIndexes::clone(&self.indexes.load());
        match load(&mut indexes) {
            Ok(true) => {}
            Ok(false) | Err(_) => indexes = self.build_indexes(validator)?,
        }
        self.indexes.store(sync::Arc::new(indexes));
        Ok(self.indexes.load())
    }

    /// Rebuilds the indexes after an entry turned out to be wrong. Does nothing and returns `false` if they have
    /// already been rebuilt or the writer is appending to them.
    pub(super) fn try_rebuild_indexes(&self, validator: &BatchValidator<'_>) -> Result<bool> {
        let _guard = self.load_lock.lock();
        if self.indexes.load().rebuilt || self.is_active.load(Ordering::Acquire) {
            return Ok(false);
        }
        let indexes = self.build_indexes(validator)?;
        self.indexes.store(sync::Arc::new(indexes));
        Ok(true)
    }

    /// Builds both indexes from the log, and writes them to disk if possible.
    fn build_indexes(&self, validator: &BatchValidator<'_>) -> Result<LoadedIndexes> {
        let (log, end, interval) = (self.files.log(), self.size(), self.config.index_interval_bytes);
        let read_error = |e| self.files.io_error("read", FileKind::Log, e);
        let empty_indexes = || {
            let (offset_index, time_index) = (
                SparseIndex::file_backed(self.base_offset, &self.files),
                SparseIndex::file_backed(self.base_offset, &self.files),
            );
            (OffsetIndex(offset_index), TimeIndex(time_index))
        };
        let (mut offset_index, mut time_index) = empty_indexes();
        if !build_from_headers(log.as_ref(), end, interval, validator, &offset_index, &time_index)
            .map_err(read_error)?
        {
            (offset_index, time_index) = empty_indexes();
            build_skipping_corruption(log.as_ref(), end, interval, validator, &offset_index, &time_index)
                .map_err(read_error)?;
        }
        Ok(spill_indexes(Arc::new(offset_index), Arc::new(time_index), true))
    }

    /// Publishes the writer's indexes. `is_active` must be set if the writer will append to them.
    pub(super) fn set_indexes(&self, indexes: LoadedIndexes, is_active: bool) {
        let _guard = self.load_lock.lock();
        self.is_active.store(is_active, Ordering::Release);
        self.indexes.store(sync::Arc::new(indexes));
    }

    /// Returns a cursor for scanning batch headers up to byte `end`.
    pub(super) fn header_cursor(&self, end: u64) -> scan::BatchCursor<'_> {
        scan::BatchCursor::new(self.files.log().as_ref(), end, scan::HEADER_CHUNK_BYTES)
    }
}

/// Writes the indexes to disk and releases their memory. An index that cannot be written stays in memory.
pub(super) fn spill_indexes(
    offset_index: Arc<OffsetIndex>,
    time_index: Arc<TimeIndex>,
    rebuilt: bool,
) -> LoadedIndexes {
    let offset_index = offset_index.0.spill().map_or(offset_index, |index| Arc::new(OffsetIndex(index)));
    let time_index = time_index.0.spill().map_or(time_index, |index| Arc::new(TimeIndex(index)));
    LoadedIndexes { offset_index: Some(offset_index), time_index: Some(time_index), rebuilt }
}
