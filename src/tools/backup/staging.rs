//! Writes the staged files of a backup, and reports progress. A staged file holds new data until the backup commits.
//!
//! Each file of the new backup is described by a [`FileCopy`]. Its first `reused` bytes are those of the previous
//! backup's file, and the rest are in the staged file with the number `staged`.

use std::io::IoSlice;

use super::options::BackupOptions;
use crate::directory::backup_dir::{BackupDir, BackupFile, COPY_BYTES, FileCopy};
use crate::error::{Error, Result};
use crate::storage::checkpoint::read_all;
use crate::tools::progress::Progress;
use crate::util::collections::SortedMap;

/// Combines consecutive appends to a staged file into large writes.
pub(super) struct Staging<'a> {
    pub(super) dir: &'a BackupDir,
    pub(super) options: &'a BackupOptions,
    progress: Progress,
    file_count: u64,
    /// The bytes written to each staged file, by its number.
    written_bytes: SortedMap<u64, u64>,
    buffer: Vec<u8>,
    /// The number of the staged file that `buffer` belongs to, and its byte position there.
    destination: Destination,
    /// The error of the first failed write. The buffered bytes were discarded, so every later flush fails too.
    failure: Option<Error>,
}

/// A position in a staged file.
#[derive(Clone, Copy, Default)]
struct Destination {
    file_number: u64,
    position: u64,
}

impl<'a> Staging<'a> {
    pub(super) fn new(dir: &'a BackupDir, options: &'a BackupOptions) -> Self {
        let progress = Progress::default();
        Self {
            dir,
            options,
            progress,
            file_count: 0,
            written_bytes: SortedMap::new(),
            buffer: Vec::new(),
            destination: Destination::default(),
            failure: None,
        }
    }

    /// Returns how many bytes of `copy` were written, rather than reused or linked. Its staged file can be longer,
    /// because it also has the batches after the cut.
    pub(super) fn copied_bytes(&self, copy: FileCopy) -> u64 {
        let written = self.written_bytes.get(&copy.staged).copied().unwrap_or(0);
        written.min(copy.len.saturating_sub(copy.reused))
    }

    /// Returns a copy that reuses the bytes of `existing`, and has a new staged file for the bytes that are appended.
    pub(super) const fn continue_file(&mut self, existing: FileCopy) -> FileCopy {
        self.file_count += 1;
        FileCopy { reused: existing.len, staged: self.file_count, ..existing }
    }

    pub(super) fn append(&mut self, copy: &mut FileCopy, bytes: &[u8]) -> Result<()> {
        let destination = Destination { file_number: copy.staged, position: copy.len - copy.reused };
        let buffered = self.buffer.len() as u64;
        let continues_buffer = destination.file_number == self.destination.file_number
            && destination.position == self.destination.position + buffered;
        if buffered >= COPY_BYTES || !continues_buffer {
            self.flush()?;
            self.destination = destination;
        }
        self.buffer.extend_from_slice(bytes);
        copy.len += bytes.len() as u64;
        Ok(())
    }

    /// Adds a small file to the backup. Its bytes are staged, unless the previous backup has the same content.
    pub(super) fn add_file(&mut self, directory: &str, name: &str, bytes: &[u8]) -> Result<BackupFile> {
        let mut copy = self.continue_file(FileCopy::default());
        let len = bytes.len() as u64;
        match read_all(&*self.dir.storage, &self.dir.path(directory, name), len) {
            Ok(Some(existing)) if existing == bytes => {
                copy.reused = len;
                copy.len = len;
            }
            _ => self.append(&mut copy, bytes)?,
        }
        Ok(BackupFile { directory: directory.to_owned(), name: name.to_owned(), copy })
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        if self.buffer.is_empty() {
            return Ok(());
        }
        let Destination { file_number, position } = self.destination;
        let written = self.dir.modify(&self.dir.staged_path(file_number), &|file| {
            // The staged file may be a hard link to a segment of the log, which must not be changed.
            file.unshare()?;
            file.write(position, &[IoSlice::new(&self.buffer)])
        });
        self.failure = written.clone().err();
        self.progress.copied_bytes += self.buffer.len() as u64;
        *self.written_bytes.entry(file_number).or_default() += self.buffer.len() as u64;
        self.buffer.clear();
        self.notify();
        written
    }

    /// Calls the progress callback. Repeated passes over the partitions do not reset the reported `partitions_done`.
    pub(super) fn report(&mut self, partitions_done: usize, partitions: usize) {
        self.progress.total = partitions as u64;
        self.progress.done = self.progress.done.max(partitions_done as u64).min(self.progress.total);
        self.notify();
    }

    fn notify(&self) {
        if let Some(callback) = &self.options.on_progress {
            callback(self.progress);
        }
    }
}
