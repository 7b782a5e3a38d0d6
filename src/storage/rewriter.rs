//! Writes bytes that a file probably has already, so that the next sync is certain to cover them.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use super::{Storage, StorageFile};
use crate::error::is_out_of_space;

/// Rewrites parts of a file during recovery. After a failed sync, bytes that read back correctly may exist only in the
/// page cache, where they are no longer marked as dirty.
///
/// Overwriting needs space in a sparse file, and on a copy-on-write file system. Once the disk is full, this therefore
/// syncs the file, and writes only the parts that differ from what the disk itself holds.
pub(crate) struct Rewriter<'a> {
    storage: &'a dyn Storage,
    path: &'a Path,
    file: &'a dyn StorageFile,
    /// A handle that bypasses the page cache. It is opened when the disk turns out to be full.
    on_disk: Option<Arc<dyn StorageFile>>,
}

impl<'a> Rewriter<'a> {
    pub(crate) fn new(storage: &'a dyn Storage, path: &'a Path, file: &'a dyn StorageFile) -> Self {
        Self { storage, path, file, on_disk: None }
    }

    /// Ensures that `bytes` are durable at `position` after the next sync of the file.
    pub(crate) fn write(&mut self, position: u64, bytes: &[u8]) -> io::Result<()> {
        if self.is_on_disk(position, bytes)? {
            return Ok(());
        }
        let error = match self.file.write(position, &[IoSlice::new(bytes)]) {
            Err(error) if is_out_of_space(&error) => error,
            result => return result,
        };
        self.file.sync()?;
        self.on_disk = Some(self.storage.open_uncached(self.path)?);
        if self.is_on_disk(position, bytes)? { Ok(()) } else { Err(error) }
    }

    /// Returns whether the disk is known to hold `bytes`. This is always `false` until a write has found the disk full.
    fn is_on_disk(&self, position: u64, bytes: &[u8]) -> io::Result<bool> {
        let Some(file) = &self.on_disk else { return Ok(false) };
        Ok(file.read(position..position + bytes.len() as u64)? == bytes)
    }
}
