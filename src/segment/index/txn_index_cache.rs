//! Loads a segment's transaction index on first use, and keeps it in memory.
//!
//! The file has no checksum of its own. Recovery loads it, and compares it with a checksum that the partition stores. A
//! later load would lack that comparison and could accept damaged entries, so the index is never unloaded.

use std::sync::Arc;

use super::txn_index::{AbortedTransaction, ENTRY_BYTES, TxnIndex};
use crate::error::{Corruption, Error, Result};
use crate::segment::files::FileKind;
use crate::segment::log_file::LogFile;
use crate::storage::unreadable::try_read;
use crate::util::sync::{self, ArcCell, Mutex};

/// The size limit of a transaction index depends on the size of its `.log`, but is never below this many bytes. A file
/// above the limit is rejected as corrupt.
const MIN_TXN_INDEX_SIZE_LIMIT: u64 = 1 << 20;

/// The transaction index, shared by the writer and the readers of a segment.
#[derive(Debug)]
pub(crate) struct TxnIndexCache {
    loaded: ArcCell<LoadedTxnIndex>,
    /// Serializes loading the index.
    load_lock: Mutex<()>,
}

/// The loaded transaction index, and the last snapshot of its entries returned to readers.
#[derive(Debug, Default)]
struct LoadedTxnIndex {
    index: Option<Arc<TxnIndex>>,
    /// The lock is held while the entries are copied in memory, never during I/O.
    snapshot: Mutex<Arc<Vec<AbortedTransaction>>>,
}

impl TxnIndexCache {
    pub(crate) fn new() -> Self {
        Self { loaded: ArcCell::new(sync::Arc::new(LoadedTxnIndex::default())), load_lock: Mutex::new(()) }
    }

    /// Returns all entries. The same vector is returned until the index changes.
    pub(crate) fn entries(&self, log: &LogFile) -> Result<Arc<Vec<AbortedTransaction>>> {
        let index = self.get(log)?;
        let loaded = self.loaded.load();
        let is_current = loaded.index.as_ref().is_some_and(|current| Arc::ptr_eq(current, &index));
        if !is_current {
            // The writer has just replaced the index. Do not cache the old entries for the new one.
            return Ok(Arc::new(index.entries()));
        }
        let mut snapshot = loaded.snapshot.lock();
        if snapshot.len() != index.len() {
            *snapshot = Arc::new(index.entries());
        }
        Ok(Arc::clone(&snapshot))
    }

    /// Returns the transaction index, loading it on first use.
    pub(crate) fn get(&self, log: &LogFile) -> Result<Arc<TxnIndex>> {
        if let Some(index) = &self.loaded.load().index {
            return Ok(Arc::clone(index));
        }
        let _guard = self.load_lock.lock();
        if let Some(index) = &self.loaded.load().index {
            return Ok(Arc::clone(index));
        }
        let index = Arc::new(load_txn_index(log)?);
        self.replace(Arc::clone(&index));
        Ok(index)
    }

    pub(crate) fn replace(&self, index: Arc<TxnIndex>) {
        self.loaded.store(sync::Arc::new(LoadedTxnIndex { index: Some(index), snapshot: Mutex::default() }));
    }
}

/// Reads and parses the `.txnindex` file. A missing file is an empty index.
fn load_txn_index(log: &LogFile) -> Result<TxnIndex> {
    let read_error = |error| log.files.io_error("read", FileKind::TxnIndex, error);
    let corrupt_error = |reason| Error::CorruptFile { path: log.files.path(FileKind::TxnIndex), reason };

    let Some(file) = log.files.open_index(FileKind::TxnIndex).map_err(read_error)? else {
        return Ok(TxnIndex::new(log.base_offset));
    };
    let max_entries = log.files.max_index_entries().map_err(read_error)?;
    let max_len = max_entries.saturating_mul(ENTRY_BYTES as u64).max(MIN_TXN_INDEX_SIZE_LIMIT);
    let len = file.len().map_err(read_error)?;
    if len > max_len {
        let message = format!("file size {len} exceeds the limit of {max_len} bytes for this segment");
        return Err(corrupt_error(Corruption::Malformed { reason: message }));
    }
    let Some(bytes) = try_read(&*file, 0..len).map_err(read_error)? else {
        return Err(corrupt_error(Corruption::Unreadable));
    };
    TxnIndex::from_bytes(log.base_offset, &bytes).map_err(corrupt_error)
}
