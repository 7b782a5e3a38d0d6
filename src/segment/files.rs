//! Names, opens, syncs, renames and removes the four files of a segment.
//!
//! The `.log` is opened immediately and the indexes on first use. The files of an idle segment are closed again. Those
//! of a deleted segment are renamed immediately, and removed when the last reference to the segment is dropped.
//!
//! ```text
//!   Live ──► Deleted               <name> ──► <name>.<serial>.deleted
//!   Pending ──► Live               <base>.log.pending ──► <base>.log
//!   Cleaned ──► Swap ──► Live      <name>.cleaned ──► <name>.swap ──► <name>
//! ```
//!
//! The `state` lock is held while opening or renaming an index. A lazy open therefore uses the segment's current name,
//! and cannot open a file of the segment that replaced it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::config::SegmentConfig;
use super::file_name::SegmentFileName;
use super::usage::Usage;
use crate::error::{Error, Result};
use crate::record::header::HEADER_BYTES;
use crate::storage::directory::{if_exists, ignore_not_found};
use crate::storage::{Storage, StorageFile};
use crate::types::Offset;
use crate::util::sync::Mutex;
use crate::util::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::util::trace;

/// The suffix of a segment that receives appends while the previous one is still being synced.
pub(crate) const PENDING_LOG_SUFFIX: &str = ".log.pending";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    Log,
    OffsetIndex,
    TimeIndex,
    TxnIndex,
}

impl FileKind {
    pub(super) const ALL: [Self; 4] = [Self::Log, Self::OffsetIndex, Self::TimeIndex, Self::TxnIndex];
    const INDEXES: [Self; 3] = [Self::OffsetIndex, Self::TimeIndex, Self::TxnIndex];

    pub(super) const fn suffix(self) -> &'static str {
        match self {
            Self::Log => ".log",
            Self::OffsetIndex => ".index",
            Self::TimeIndex => ".timeindex",
            Self::TxnIndex => ".txnindex",
        }
    }

    /// Parses the base offset from the path of a file of this kind.
    pub(super) fn parse_base_offset(self, path: &Path) -> Result<Offset> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if let Some(base_offset) = SegmentFileName::parse_offset(&name, self.suffix()) {
            return Ok(base_offset);
        }
        let reason = match self {
            Self::Log => "expected a 20-digit base offset followed by .log",
            Self::OffsetIndex => "expected a 20-digit base offset followed by .index",
            Self::TimeIndex => "expected a 20-digit base offset followed by .timeindex",
            Self::TxnIndex => "expected a 20-digit base offset followed by .txnindex",
        };
        Err(Error::InvalidName { name, reason })
    }
}

/// Whether the decision to delete a segment is already stored on disk, so that recovery would complete the deletion
/// after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deletion {
    /// A durable log start offset or a committed swap has made the segment obsolete.
    Recorded,
    /// The segment remains part of the log until its `.log` file is gone.
    Unrecorded,
}

/// The handle of an index file, once it is opened. The lock is never held during I/O.
type IndexSlot = Mutex<Option<Arc<dyn StorageFile>>>;

/// The files of a segment, shared by its writer and readers.
#[derive(Debug)]
pub(crate) struct SegmentFiles {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    base_offset: Offset,
    log: Arc<dyn StorageFile>,
    offset_index: IndexSlot,
    time_index: IndexSlot,
    txn_index: IndexSlot,
    /// Records each use of the files, so that those of an idle segment can be closed.
    pub(super) usage: Usage,
    max_index_bytes: u64,
    /// A counter that is incremented whenever the transaction index needs another sync.
    txn_index_version: AtomicU64,
    /// The latest `txn_index_version` that a completed sync covers.
    synced_txn_index_version: AtomicU64,
    /// Whether the transaction index was created, and its directory has not been synced since.
    is_txn_index_new: AtomicBool,
    /// The error of a failed sync, until recovery takes over. The lock is held during each sync, and is acquired before
    /// the `state` lock.
    sync_failure: Mutex<Option<Box<Error>>>,
    state: Mutex<FileState>,
}

/// The lifecycle state of a segment's files, which determines their name suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileState {
    Live,
    /// Named like `Live`, but another log or a broker may own the files. They are neither changed nor mapped.
    ReadOnly,
    /// Waiting for the previous segment to be synced. The indexes already have their final names.
    Pending,
    /// Compaction output that is still being written.
    Cleaned,
    /// Complete compaction output that is about to replace the original segments.
    Swap,
    /// Removed from the log. The serial number makes the file names unique.
    Deleted(u64),
}

fn file_name_in_state(base_offset: Offset, kind: FileKind, state: FileState) -> String {
    let name = SegmentFileName::new(base_offset, kind.suffix());
    match state {
        FileState::Pending if kind == FileKind::Log => {
            SegmentFileName::new(base_offset, PENDING_LOG_SUFFIX).to_string()
        }
        FileState::Live | FileState::ReadOnly | FileState::Pending => name.to_string(),
        FileState::Cleaned => format!("{name}.cleaned"),
        FileState::Swap => format!("{name}.swap"),
        FileState::Deleted(serial) => format!("{name}.{serial}.deleted"),
    }
}

impl SegmentFiles {
    /// Opens an existing `.log` file of `len` bytes.
    pub(super) fn open(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        len: u64,
        config: &SegmentConfig,
    ) -> Result<Self> {
        let path = SegmentFileName::log(base_offset).path_in(directory);
        let log = storage.open(&path, len.max(config.segment_bytes.into())).map_err(|e| Error::io("open", path, e))?;
        let files = Self::from_log(storage, directory, base_offset, log, config, FileState::Live);
        // The previous process may not have synced an existing transaction index.
        files.mark_txn_index_dirty();
        Ok(files)
    }

    /// Opens an existing `.log` file, which another handle or process may be changing.
    pub(super) fn open_read_only(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
    ) -> Result<Self> {
        let path = SegmentFileName::log(base_offset).path_in(directory);
        let log = storage.open_read_only(&path).map_err(|e| Error::io("open", path, e))?;
        Ok(Self::from_log(storage, directory, base_offset, log, config, FileState::ReadOnly))
    }

    /// Creates the `.log` file under the name that it has in `state`.
    pub(super) fn create(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: &SegmentConfig,
        state: FileState,
    ) -> Result<Self> {
        if state == FileState::Cleaned {
            // An earlier attempt to compact may have left its files.
            for kind in FileKind::ALL {
                let path = directory.join(file_name_in_state(base_offset, kind, state));
                ignore_not_found(storage.remove(&path)).map_err(|e| Error::io("remove", path, e))?;
            }
        }
        let path = directory.join(file_name_in_state(base_offset, FileKind::Log, state));
        let log = storage.create(&path, config.segment_bytes.into()).map_err(|e| Error::io("create", path, e))?;
        Ok(Self::from_log(storage, directory, base_offset, log, config, state))
    }

    fn from_log(
        storage: &Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        log: Arc<dyn StorageFile>,
        config: &SegmentConfig,
        state: FileState,
    ) -> Self {
        Self {
            storage: Arc::clone(storage),
            directory: directory.to_owned(),
            base_offset,
            log,
            offset_index: Mutex::new(None),
            time_index: Mutex::new(None),
            txn_index: Mutex::new(None),
            usage: Usage::new(),
            max_index_bytes: config.segment_index_bytes.into(),
            txn_index_version: AtomicU64::new(0),
            synced_txn_index_version: AtomicU64::new(0),
            is_txn_index_new: AtomicBool::new(false),
            sync_failure: Mutex::new(None),
            state: Mutex::new(state),
        }
    }

    pub(super) fn log(&self) -> &Arc<dyn StorageFile> {
        self.usage.record_use();
        &self.log
    }

    pub(super) fn storage(&self) -> &Arc<dyn Storage> {
        &self.storage
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns an upper bound on the number of entries in an index: one per batch, plus a final entry.
    pub(super) fn max_index_entries(&self) -> io::Result<u64> {
        /// Byte positions in a `.log` fit in an `i32`.
        const MAX_LOG_BYTES: u64 = i32::MAX.unsigned_abs() as u64;
        Ok(self.log.len()?.min(MAX_LOG_BYTES) / HEADER_BYTES as u64 + 1)
    }

    /// Returns the current path of a file.
    pub(super) fn path(&self, kind: FileKind) -> PathBuf {
        self.path_in_state(kind, *self.state.lock())
    }

    /// Calls `operation` with the path of the `.log` file, which is not renamed meanwhile.
    pub(super) fn with_log_path<T>(&self, operation: impl FnOnce(&Path) -> T) -> T {
        let state = self.state.lock();
        operation(&self.path_in_state(FileKind::Log, *state))
    }

    fn path_in_state(&self, kind: FileKind, state: FileState) -> PathBuf {
        self.directory.join(file_name_in_state(self.base_offset, kind, state))
    }

    /// Adds the operation and the file's path to an I/O error.
    pub(super) fn io_error(&self, operation: &'static str, kind: FileKind, error: io::Error) -> Error {
        Error::io(operation, self.path(kind), error)
    }

    /// Returns an index file, opening it on first use, or `None` if it does not exist.
    pub(super) fn open_index(&self, kind: FileKind) -> io::Result<Option<Arc<dyn StorageFile>>> {
        self.usage.record_use();
        let Some(slot) = self.index_slot(kind) else { return Ok(Some(Arc::clone(&self.log))) };
        if let Some(file) = &*slot.lock() {
            return Ok(Some(Arc::clone(file)));
        }
        let state = self.state.lock();
        // Another thread may have opened the file meanwhile.
        if let Some(file) = &*slot.lock() {
            return Ok(Some(Arc::clone(file)));
        }
        let path = self.path_in_state(kind, *state);
        let opened = match *state {
            FileState::ReadOnly => self.storage.open_read_only(&path),
            _ => self.storage.open(&path, self.max_index_bytes),
        };
        let file = if_exists(opened)?;
        slot.lock().clone_from(&file);
        Ok(file)
    }

    pub(super) fn open_or_create_index(&self, kind: FileKind) -> io::Result<Arc<dyn StorageFile>> {
        if let Some(file) = self.open_index(kind)? {
            return Ok(file);
        }
        let state = self.state.lock();
        if matches!(kind, FileKind::TxnIndex) {
            self.is_txn_index_new.store(true, Ordering::Release);
        }
        let created = self.storage.create(&self.path_in_state(kind, *state), self.max_index_bytes)?;
        if let Some(slot) = self.index_slot(kind) {
            *slot.lock() = Some(Arc::clone(&created));
        }
        Ok(created)
    }

    /// Drops the handle of the transaction index if another program has deleted its file.
    pub(super) fn forget_txn_index_if_deleted(&self) -> io::Result<()> {
        let state = self.state.lock();
        let modified = if_exists(self.storage.modified(&self.path_in_state(FileKind::TxnIndex, *state)))?;
        if modified.is_none() {
            *self.txn_index.lock() = None;
        }
        Ok(())
    }

    /// Closes the files until they are next used.
    pub(super) fn release(&self) {
        self.log.release();
        for slot in [&self.offset_index, &self.time_index, &self.txn_index] {
            let handle = slot.lock().clone();
            if let Some(index) = handle {
                index.release();
            }
        }
    }

    /// Drops the handles of the offset index and the time index. A handle that is in use stays, because it must follow
    /// a rename of its file.
    pub(super) fn drop_index_handles(&self) {
        for slot in [&self.offset_index, &self.time_index] {
            let unused = slot.lock().take_if(|handle| Arc::strong_count(handle) == 1);
            drop(unused);
        }
    }

    /// Makes the directory entries of the files durable.
    pub(super) fn sync_directory(&self) -> io::Result<()> {
        self.storage.sync_directory(&self.directory)
    }

    pub(super) fn mark_txn_index_dirty(&self) {
        self.txn_index_version.fetch_add(1, Ordering::AcqRel);
    }

    pub(super) fn is_txn_index_dirty(&self) -> bool {
        self.synced_txn_index_version.load(Ordering::Acquire) < self.txn_index_version.load(Ordering::Acquire)
    }

    /// Syncs `file`, which is the segment's file of the given kind.
    ///
    /// The operating system reports a failed writeback to only one sync, and the others succeed although the data is
    /// lost. The syncs of a segment therefore run one at a time, and all that follow a failure return its error.
    ///
    /// There is one exception. If the process has no file descriptor left to reopen the file, the sync fails before it
    /// begins. The operating system has then reported nothing, so later syncs may still succeed.
    pub(super) fn sync_file(&self, kind: FileKind, file: &dyn StorageFile) -> Result<()> {
        let mut failure = self.sync_failure.lock();
        if let Some(error) = &*failure {
            return Err(Error::clone(error));
        }
        let result = file.sync().map_err(|error| self.io_error(Error::SYNC, kind, error));
        if let Err(error) = &result
            && !error.is_shortage()
        {
            *failure = Some(Box::new(error.clone()));
        }
        result
    }

    /// Waits for a sync in progress, and lets later ones succeed again. The caller must rewrite the unsynced data.
    pub(super) fn clear_sync_failure(&self) {
        *self.sync_failure.lock() = None;
    }

    pub(super) fn sync_log(&self) -> Result<()> {
        self.sync_file(FileKind::Log, &*self.log)
    }

    /// Syncs the transaction index if it is dirty. It stays dirty until a sync completes, so a concurrent caller
    /// cannot return before the entries are durable.
    pub(super) fn sync_txn_index(&self) -> Result<()> {
        let version = self.txn_index_version.load(Ordering::Acquire);
        if self.synced_txn_index_version.load(Ordering::Acquire) >= version {
            return Ok(());
        }
        let sync_error = |error| self.io_error(Error::SYNC, FileKind::TxnIndex, error);
        if let Some(file) = self.open_index(FileKind::TxnIndex).map_err(sync_error)? {
            self.sync_file(FileKind::TxnIndex, &*file)?;
            // Make a new file's directory entry durable too. Recovery does not rescan batches that are below both the
            // recovery point and a producer snapshot, so it would not notice that a crash lost the file.
            if self.is_txn_index_new.load(Ordering::Acquire) {
                self.sync_directory().map_err(sync_error)?;
                self.is_txn_index_new.store(false, Ordering::Release);
            }
        }
        self.synced_txn_index_version.fetch_max(version, Ordering::AcqRel);
        Ok(())
    }

    /// Returns the place of an index's handle, or `None` for the `.log`, whose handle is `self.log`.
    fn index_slot(&self, kind: FileKind) -> Option<&IndexSlot> {
        match kind {
            FileKind::Log => None,
            FileKind::OffsetIndex => Some(&self.offset_index),
            FileKind::TimeIndex => Some(&self.time_index),
            FileKind::TxnIndex => Some(&self.txn_index),
        }
    }

    /// Renames all files to `.deleted`. The indexes normally go first, so that a crash leaves no index without a
    /// `.log`.
    ///
    /// An [unrecorded](Deletion::Unrecorded) deletion renames the transaction index last, once the rename of the `.log`
    /// is durable. Recovery keeps the segment if a crash leaves its `.log`. Without the transaction index, the
    /// segment's aborted records would then look committed.
    pub(super) fn mark_deleted(&self, serial: u64, deletion: Deletion) -> Result<()> {
        let open_error = |error| self.io_error("open", FileKind::TxnIndex, error);
        let renames_txn_index_last = match deletion {
            Deletion::Recorded => false,
            Deletion::Unrecorded => self.open_index(FileKind::TxnIndex).map_err(open_error)?.is_some(),
        };
        let mut state = self.state.lock();
        let to = FileState::Deleted(serial);
        if renames_txn_index_last {
            self.rename_or_remove(&[FileKind::TimeIndex, FileKind::OffsetIndex, FileKind::Log], to)?;
            self.sync_directory().map_err(|error| Error::io(Error::SYNC, &self.directory, error))?;
            self.rename_or_remove(&[FileKind::TxnIndex], to)?;
        } else {
            self.rename_or_remove(
                &[FileKind::TxnIndex, FileKind::TimeIndex, FileKind::OffsetIndex, FileKind::Log],
                to,
            )?;
        }
        *state = to;
        Ok(())
    }

    /// Renames the live files of the given kinds, in that order. On a full disk, may remove them instead.
    fn rename_or_remove(&self, kinds: &[FileKind], to: FileState) -> Result<()> {
        for &kind in kinds {
            // An earlier attempt may already have renamed some files.
            match self.rename_if_exists(kind, FileState::Live, to) {
                // A rename can fail on a full disk, because the longer name needs space. Remove the file instead, even
                // though reads in progress may then fail.
                Err(error) if error.is_disk_full() => {
                    let path = self.path_in_state(kind, FileState::Live);
                    self.storage.remove(&path).map_err(|error| Error::io("remove", path, error))?;
                }
                result => result?,
            }
        }
        Ok(())
    }

    pub(super) fn is_deleted(&self) -> bool {
        matches!(*self.state.lock(), FileState::Deleted(_))
    }

    pub(super) fn is_read_only(&self) -> bool {
        *self.state.lock() == FileState::ReadOnly
    }

    pub(super) fn has_final_names(&self) -> bool {
        matches!(*self.state.lock(), FileState::Live | FileState::ReadOnly)
    }

    pub(super) fn is_pending(&self) -> bool {
        *self.state.lock() == FileState::Pending
    }

    /// Gives the `.log.pending` file its final name, without syncing the directory.
    pub(crate) fn install_pending(&self) -> Result<()> {
        let mut state = self.state.lock();
        let path = self.path_in_state(FileKind::Log, FileState::Live);
        self.log.rename(&path).map_err(|e| Error::io("rename a pending segment to", path, e))?;
        *state = FileState::Live;
        Ok(())
    }

    /// Renames the files from `.cleaned` to `.swap`, starting with the `.log`. The segment must be sealed and synced.
    pub(crate) fn rename_to_swap(&self) -> Result<()> {
        let mut state = self.state.lock();
        for kind in FileKind::ALL {
            self.rename_if_exists(kind, FileState::Cleaned, FileState::Swap)?;
        }
        *state = FileState::Swap;
        Ok(())
    }

    /// Abandons the swap by renaming `.log.swap` back to `.log.cleaned`, so that recovery treats all of the files as
    /// incomplete.
    pub(crate) fn revert_to_cleaned(&self) -> Result<()> {
        let mut state = self.state.lock();
        self.rename_if_exists(FileKind::Log, FileState::Swap, FileState::Cleaned)?;
        *state = FileState::Cleaned;
        Ok(())
    }

    /// Gives the `.log` its final name. This must be durable before [`Self::install_indexes`] runs: if recovery finds a
    /// `.log.swap`, it assumes that indexes without a suffix belong to the replaced segment.
    pub(crate) fn install_log(&self) -> Result<()> {
        self.rename_if_exists(FileKind::Log, FileState::Swap, FileState::Live)
    }

    /// Gives the index files their final names.
    pub(crate) fn install_indexes(&self) -> Result<()> {
        let mut state = self.state.lock();
        for kind in FileKind::INDEXES {
            self.rename_if_exists(kind, FileState::Swap, FileState::Live)?;
        }
        *state = FileState::Live;
        Ok(())
    }

    fn rename_if_exists(&self, kind: FileKind, from: FileState, to: FileState) -> Result<()> {
        let from_path = self.path_in_state(kind, from);
        let to_path = self.path_in_state(kind, to);
        let result = self.rename(kind, &from_path, &to_path);
        ignore_not_found(result).map_err(|e| Error::io("rename", from_path, e))
    }

    fn rename(&self, kind: FileKind, from: &Path, to: &Path) -> io::Result<()> {
        let Some(slot) = self.index_slot(kind) else { return self.log.rename(to) };
        let handle = slot.lock().clone();
        match handle {
            Some(file) => file.rename(to),
            // This segment has not opened the index, but a reader from before the partition was reopened may still have
            // it open. `Storage::rename` is only for closed files, so open a handle and rename through that.
            None => self.storage.open(from, 0)?.rename(to),
        }
    }
}

impl Drop for SegmentFiles {
    fn drop(&mut self) {
        // Only deleted segments and unfinished compaction output are removed.
        if !matches!(*self.state.lock(), FileState::Deleted(_) | FileState::Cleaned) {
            return;
        }
        // A forked child must not remove files that its parent process may still use.
        if self.storage.is_forked() {
            return;
        }
        for kind in FileKind::ALL {
            let path = self.path(kind);
            if let Err(e) = ignore_not_found(self.storage.remove(&path)) {
                trace::warn!(
                    trace::Fields::of_partition_file(&path),
                    error = &e,
                    "cannot remove file, will retry on the next open"
                );
            }
        }
    }
}
