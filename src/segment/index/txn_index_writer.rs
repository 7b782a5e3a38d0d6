//! Updates a segment's transaction index. Unlike the other indexes, it is written to disk as each entry is added.

use std::io::{self, IoSlice};
use std::sync::Arc;

use super::txn_index::{AbortedTransaction, ENTRY_BYTES, TxnIndex};
use super::txn_index_cache::TxnIndexCache;
use crate::error::{Error, Result};
use crate::segment::files::{FileKind, SegmentFiles};
use crate::segment::log_file::LogFile;
use crate::storage::rewriter::Rewriter;
use crate::storage::unreadable::try_read;

/// Keeps the `.txnindex` file consistent with the index in memory.
#[derive(Debug, Default)]
pub(crate) struct TxnIndexWriter {
    /// Set if the file may have stale bytes after its last entry. It is set before each write or truncation, and
    /// stays set if that fails.
    may_have_stale_tail: bool,
}

impl TxnIndexWriter {
    /// Writes an entry to the file, and then adds it to the index in memory.
    pub(crate) fn append(&mut self, log: &LogFile, cache: &TxnIndexCache, aborted: AbortedTransaction) -> Result<()> {
        let index = cache.get(log)?;
        if !index.accepts(&aborted) {
            return Err(Error::invalid_record(
                "aborted transaction is out of order or out of range for the transaction index",
            ));
        }
        self.write_entry(log, &index, &aborted).map_err(|e| log.files.io_error("write", FileKind::TxnIndex, e))?;
        log.files.mark_txn_index_dirty();
        index.push(aborted);
        Ok(())
    }

    fn write_entry(&mut self, log: &LogFile, index: &TxnIndex, aborted: &AbortedTransaction) -> io::Result<()> {
        let position = (index.len() * ENTRY_BYTES) as u64;
        log.files.forget_txn_index_if_deleted()?;
        let file = log.files.open_or_create_index(FileKind::TxnIndex)?;
        if file.len()? < position {
            // Another program has shortened or deleted the file.
            file.write(0, &[IoSlice::new(&index.to_bytes())])?;
        }
        if self.may_have_stale_tail {
            file.truncate(position)?;
        }
        self.may_have_stale_tail = true;
        file.write(position, &[IoSlice::new(&aborted.to_bytes())])?;
        self.may_have_stale_tail = false;
        Ok(())
    }

    /// Replaces the entries with `aborted`.
    ///
    /// The changes are synced immediately, because entries lost in a crash might never be recreated: recovery skips
    /// batches that are known to be durable.
    pub(crate) fn rebuild(
        &mut self,
        log: &LogFile,
        cache: &TxnIndexCache,
        aborted: &[AbortedTransaction],
    ) -> Result<()> {
        let index = TxnIndex::new(log.base_offset);
        let mut bytes = Vec::new();
        for entry in aborted {
            let is_accepted = index.push(*entry);
            if !is_accepted {
                // Without the entry, readers would see the records of an aborted transaction.
                return Err(Error::Internal { reason: "a replay has produced an invalid transaction index entry" });
            }
            bytes.extend_from_slice(&entry.to_bytes());
        }
        replace_entries(&log.files, &bytes)?;
        cache.replace(Arc::new(index));
        self.may_have_stale_tail = false;
        Ok(())
    }

    /// Removes the last entry, if any, from memory and from the file.
    pub(crate) fn remove_last(&mut self, log: &LogFile, cache: &TxnIndexCache) -> Result<()> {
        let index = cache.get(log)?;
        let Some(last) = index.last() else { return Ok(()) };
        cache.replace(Arc::new(index.truncated(last.last_offset)));
        self.trim_file(log, cache)
    }

    /// Truncates the file to the entries in memory, after a failed write or after removing entries.
    pub(crate) fn trim_file(&mut self, log: &LogFile, cache: &TxnIndexCache) -> Result<()> {
        self.may_have_stale_tail = true;
        let length = (cache.get(log)?.len() * ENTRY_BYTES) as u64;
        truncate_if_longer(&log.files, length)?;
        self.may_have_stale_tail = false;
        Ok(())
    }
}

/// Durably truncates the transaction index to `length` bytes, if the file exists and is longer.
fn truncate_if_longer(files: &SegmentFiles, length: u64) -> Result<()> {
    let truncate_error = |error| files.io_error("truncate", FileKind::TxnIndex, error);
    let Some(file) = files.open_index(FileKind::TxnIndex).map_err(truncate_error)? else { return Ok(()) };
    if file.len().map_err(truncate_error)? <= length {
        return Ok(());
    }
    file.truncate(length).map_err(truncate_error)?;
    // A removed entry may be on disk, even if its write failed. If a power loss restored it, it would hide the records
    // of a transaction that went on to commit.
    files.mark_txn_index_dirty();
    files.sync_txn_index()
}

/// Makes `bytes` the content of the transaction index, and syncs it. The bytes are written even if
/// the file already contains them, because an earlier sync may have failed.
fn replace_entries(files: &SegmentFiles, bytes: &[u8]) -> Result<()> {
    let write_error = |error| files.io_error("write", FileKind::TxnIndex, error);
    let file = match files.open_index(FileKind::TxnIndex).map_err(write_error)? {
        None if bytes.is_empty() => return Ok(()),
        None => files.open_or_create_index(FileKind::TxnIndex).map_err(write_error)?,
        Some(file) if bytes.is_empty() && file.len().map_err(write_error)? == 0 => return Ok(()),
        Some(file) => file,
    };
    // Truncate only from the first byte that differs. Suppose that the whole file were truncated, and a crash or a full
    // disk then prevented the write. The next recovery would find a valid index that lacks entries. An unreadable file
    // is written anew.
    let stored = try_read(&*file, 0..bytes.len() as u64).map_err(write_error)?.unwrap_or_default();
    let correct_bytes = stored.iter().zip(bytes).take_while(|(stored, new)| stored == new).count();
    let correct_end = correct_bytes as u64;
    drop(stored); // it may map the bytes that are truncated
    if file.len().map_err(write_error)? > correct_end {
        file.truncate(correct_end).map_err(write_error)?;
    }
    if !bytes.is_empty() {
        let path = files.path(FileKind::TxnIndex);
        Rewriter::new(&**files.storage(), &path, &*file).write(0, bytes).map_err(write_error)?;
    }
    files.mark_txn_index_dirty();
    files.sync_txn_index()?;
    files.sync_directory().map_err(write_error)
}
