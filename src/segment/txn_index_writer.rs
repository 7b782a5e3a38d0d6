//! Updates a segment's transaction index. Unlike the other indexes, its entries are written to the file immediately.

use std::io::{self, IoSlice};
use std::sync::Arc;

use super::files::{FileKind, SegmentFiles};
use super::offset_index::OffsetIndex;
use super::txn_index::{AbortedTransaction, ENTRY_BYTES, TxnIndex, out_of_order_error};
use super::validator::BatchValidator;
use super::writer::Segment;
use crate::error::Result;

impl Segment {
    /// Appends an entry to the transaction index and writes it to the file, without syncing.
    ///
    /// # Errors
    ///
    /// - [`Error::Io`](crate::Error::Io) if the file cannot be read or written. The entry is not added.
    /// - [`Error::CorruptFile`](crate::Error::CorruptFile) if the existing index is corrupt.
    /// - [`Error::InvalidRecord`](crate::Error::InvalidRecord) if [`TxnIndex::append`] would reject the entry.
    pub fn append_aborted_transaction(&mut self, aborted: AbortedTransaction) -> Result<()> {
        let index = self.reader.txn_index()?;
        let position = (index.len() * ENTRY_BYTES) as u64;
        if index.last().is_some_and(|last| last.last_offset >= aborted.last_offset) {
            return out_of_order_error();
        }
        self.write_txn_entry(position, &aborted)
            .map_err(|e| self.reader.files.io_error("write", FileKind::TxnIndex, e))?;
        self.reader.files.mark_txn_index_dirty();
        if index.push(aborted) { Ok(()) } else { out_of_order_error() }
    }

    fn write_txn_entry(&mut self, position: u64, aborted: &AbortedTransaction) -> io::Result<()> {
        let file = self.reader.files.open_or_create_index(FileKind::TxnIndex)?;
        if self.txn_index_torn {
            file.truncate(position)?;
        }
        self.txn_index_torn = true;
        file.write(position, &[IoSlice::new(&aborted.to_bytes())])?;
        self.txn_index_torn = false;
        Ok(())
    }

    /// Keeps the entries for batches before byte `position`, and replaces the rest with `aborted`.
    ///
    /// Changes are synced immediately: the batches may already be durable, in which case the next recovery will not
    /// replay them.
    pub(crate) fn rebuild_txn_index(&mut self, position: u64, aborted: &[AbortedTransaction]) -> Result<()> {
        let mut index = TxnIndex::new(self.base_offset());
        if position > 0 {
            let validator = BatchValidator::new(self.base_offset());
            let end = self.reader().end_offset_at(position, &OffsetIndex::new(self.base_offset()), &validator)?;
            index = self.reader.txn_index()?.truncated(end);
        }
        let length = (index.len() * ENTRY_BYTES) as u64;
        let bytes: Vec<u8> =
            aborted.iter().filter(|entry| index.push(**entry)).flat_map(|entry| entry.to_bytes()).collect();
        let files = Arc::clone(&self.reader.files);
        replace_entries(&files, length, &bytes).map_err(|error| files.io_error("write", FileKind::TxnIndex, error))?;
        self.reader.set_txn_index(Some(Arc::new(index)));
        self.txn_index_torn = false;
        Ok(())
    }

    pub(crate) fn remove_last_txn_entry(&mut self) -> Result<()> {
        let index = self.reader.txn_index()?;
        let Some(last) = index.last() else { return Ok(()) };
        self.reader.set_txn_index(Some(Arc::new(index.truncated(last.last_offset))));
        self.trim_txn_index_file()
    }

    /// Truncates the file to the entries in memory, after a failed write or after removing entries.
    pub(crate) fn trim_txn_index_file(&mut self) -> Result<()> {
        self.txn_index_torn = true;
        let length = (self.reader.txn_index()?.len() * ENTRY_BYTES) as u64;
        let files = &self.reader.files;
        let trim = || match files.open_index(FileKind::TxnIndex)? {
            Some(file) if file.len()? > length => file.truncate(length),
            _ => Ok(()),
        };
        trim().map_err(|error| files.io_error("truncate", FileKind::TxnIndex, error))?;
        self.txn_index_torn = false;
        Ok(())
    }
}

/// Truncates the transaction index to `length` bytes, appends `bytes` and syncs it. The bytes are written even if the
/// file already contains them, because an earlier sync may have failed.
fn replace_entries(files: &SegmentFiles, length: u64, bytes: &[u8]) -> io::Result<()> {
    let file = match files.open_index(FileKind::TxnIndex)? {
        None if bytes.is_empty() => return Ok(()),
        None => files.open_or_create_index(FileKind::TxnIndex)?,
        Some(file) if bytes.is_empty() && file.len()? == length => return Ok(()),
        Some(file) => file,
    };
    file.truncate(length)?;
    if !bytes.is_empty() {
        file.write(length, &[IoSlice::new(bytes)])?;
    }
    files.mark_txn_index_dirty();
    files.sync_txn_index()?;
    files.sync_directory()
}
