//! Reads the batches of a file that does not belong to an open partition.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Corruption, Error, Result};
use crate::record::{BatchHeader, Batches, HEADER_BYTES, verify_checksum};
use crate::storage::{Storage, StorageFile};
use crate::types::Offset;

/// The size limit of a batch, before and after decompression. No internal topic has larger batches.
const MAX_BATCH_BYTES: usize = 64 << 20;

/// A segment or metadata snapshot that is read from start to end, and never modified.
pub(super) struct BatchFile {
    path: PathBuf,
    file: Arc<dyn StorageFile>,
    position: u64,
    len: u64,
}

impl BatchFile {
    pub(super) fn open(storage: &dyn Storage, path: &Path) -> Result<Self> {
        let file = storage.open_read_only(path).map_err(|error| Error::io("open", path, error))?;
        let len = file.len().map_err(|error| Error::io("read", path, error))?;
        Ok(Self { path: path.to_owned(), file, position: 0, len })
    }

    /// Returns the next batch, or `None` at the end of the file, at preallocated zeros or at an incomplete batch.
    pub(super) fn next_batch(&mut self) -> Result<Option<Batches>> {
        let corrupt = |reason| Error::CorruptFile { path: self.path.clone(), reason };
        let prefix = self.read(HEADER_BYTES as u64)?;
        if prefix.len() < HEADER_BYTES || prefix.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let header = BatchHeader::parse(&prefix).map_err(corrupt)?;
        if header.size() > MAX_BATCH_BYTES as u64 {
            return Err(corrupt(Corruption::Malformed(format!("a batch of {} bytes is too large", header.size()))));
        }
        let bytes = self.read(header.size())?;
        if (bytes.len() as u64) < header.size() {
            return Ok(None);
        }
        verify_checksum(&bytes, &header).map_err(corrupt)?;
        self.position += header.size();
        Batches::parse(bytes, MAX_BATCH_BYTES).map(Some)
    }

    /// Returns `true` if the batches read so far fill the whole file.
    pub(super) const fn is_at_end(&self) -> bool {
        self.position >= self.len
    }

    fn read(&self, len: u64) -> Result<Bytes> {
        self.file.read(self.position..self.position + len).map_err(|error| Error::io("read", &self.path, error))
    }
}

/// Returns the base offset in a file name such as `00000000000000000042.log`, if the name ends in `suffix`.
pub(super) fn base_offset(name: &str, suffix: &str) -> Option<Offset> {
    name.strip_suffix(suffix)?.get(..20)?.parse().ok().map(Offset)
}
