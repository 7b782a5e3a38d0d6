//! Updates the directory of a backup atomically.
//!
//! ```text
//!   backup.taffrail             lists the files of the last complete backup
//!   backup-unfinished.taffrail  present from the start of an update until its end
//!   backup-<n>.staged           a new file, or bytes to append to a segment
//!   backup-pending.taffrail     lists the files of the new backup while they are moved into place
//! ```
//!
//! Creating `backup-pending.taffrail` is the commit point. Until then, the previous backup stays valid: its segments
//! are only extended with zeros, which reserves the space for their new bytes. If an update is interrupted after the
//! commit point, the next backup or restore completes it.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Corruption, Error, LogDirProblem, Result};
use crate::partition::is_own_file;
use crate::state_machine::field_reader::{FieldReader, put_string};
use crate::storage::checkpoint::{read_framed, write_framed};
use crate::storage::directory::{
    LOCK_FILE_NAME, acquire_lock, list, list_or_create, remove_if_unused, restrict_access, sync_ancestors,
    sync_directory,
};
use crate::storage::{DirEntry, LockMode, Storage, StorageFile, StorageLock};
use crate::types::{Offset, Timestamp};

const COMPLETE_FILE: &str = "backup.taffrail";
const PENDING_FILE: &str = "backup-pending.taffrail";
const UNFINISHED_FILE: &str = "backup-unfinished.taffrail";
/// The format version of a file that holds a `FileList`.
const VERSION: u16 = 0;
/// The size limit for a file that holds a `FileList`.
const MAX_LIST_BYTES: u64 = 1 << 30;
/// The size of the chunks in which files are copied and compared.
pub(super) const COPY_BYTES: u64 = 1 << 20;

/// Describes a backup. Returned by [`ReadOnlyLog::backup_info`](crate::admin::ReadOnlyLog::backup_info).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The time at which the backup was started, in milliseconds since the Unix epoch.
    pub created: Timestamp,
    /// Whether a later backup to the same directory was interrupted or is still running.
    pub was_interrupted: bool,
}

/// Describes how a file of the new backup is assembled from the previous backup and a staged file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FileCopy {
    /// The number of leading bytes that the previous backup already has.
    pub(super) reused: u64,
    /// The `<n>` of the file `backup-<n>.staged` that holds the remaining bytes.
    pub(super) staged: u64,
    /// The size of the assembled file in bytes.
    pub(super) len: u64,
    /// For a segment, the byte position of its last batch.
    pub(super) last_batch_position: u64,
    /// For a segment, the offset after its last batch. The next backup continues from there.
    pub(super) end_offset: Offset,
}

impl FileCopy {
    /// Returns whether this copy needs a staged file, which is the case if it has new bytes. An empty file needs one
    /// too, because it may not exist in the previous backup.
    pub(super) const fn is_staged(&self) -> bool {
        self.len > self.reused || self.len == 0
    }
}

#[derive(Clone, Debug)]
pub(super) struct BackupFile {
    /// The name of a partition directory, or empty for a file in the log directory.
    pub(super) directory: String,
    pub(super) name: String,
    pub(super) copy: FileCopy,
}

/// The content of `backup.taffrail` and `backup-pending.taffrail`.
#[derive(Debug)]
pub(super) struct FileList {
    pub(super) cluster_id: String,
    pub(super) created: Timestamp,
    pub(super) files: Vec<BackupFile>,
}

impl FileList {
    fn read(storage: &dyn Storage, path: PathBuf) -> Result<Option<Self>> {
        let decoded = read_framed(storage, &path, VERSION, MAX_LIST_BYTES)?.map(|bytes| Self::decode(&bytes));
        decoded.transpose().map_err(|text| Error::CorruptFile { path, reason: Corruption::Malformed(text) })
    }

    fn decode(bytes: &[u8]) -> std::result::Result<Self, String> {
        let mut reader = FieldReader::new(bytes);
        let cluster_id = reader.string("the cluster id")?.to_owned();
        let (created, mut files) = (Timestamp(reader.i64("the time")?), Vec::new());
        for _ in 0..reader.u64("the file count")? {
            let (directory, name) =
                (reader.string("a directory")?.to_owned(), reader.string("a file name")?.to_owned());
            if [&directory, &name].iter().any(|part| part.contains('/') || matches!(part.as_str(), "." | "..")) {
                return Err(format!("invalid path {directory}/{name}"));
            }
            let mut next = || u64::try_from(reader.i64("a size")?).map_err(|_| "a size is negative".to_owned());
            let (reused, staged, len, last_batch_position) = (next()?, next()?, next()?, next()?);
            let copy = FileCopy { reused, staged, len, last_batch_position, end_offset: Offset(next()?) };
            files.push(BackupFile { directory, name, copy });
        }
        reader.finish().map(|()| Self { cluster_id, created, files })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_string(&self.cluster_id, &mut bytes);
        bytes.extend(self.created.0.to_be_bytes());
        bytes.extend((self.files.len() as u64).to_be_bytes());
        for BackupFile { directory, name, copy } in &self.files {
            put_string(directory, &mut bytes);
            put_string(name, &mut bytes);
            let numbers = [copy.reused, copy.staged, copy.len, copy.last_batch_position, copy.end_offset.0];
            bytes.extend(numbers.into_iter().flat_map(u64::to_be_bytes));
        }
        bytes
    }

    fn partition_directories(&self) -> BTreeSet<&str> {
        self.files.iter().map(|file| file.directory.as_str()).filter(|name| !name.is_empty()).collect()
    }
}

/// The locked directory of a backup.
pub(super) struct BackupDir {
    pub(super) storage: Arc<dyn Storage>,
    root: PathBuf,
    _lock: Box<dyn StorageLock>,
}

impl BackupDir {
    /// Starts an update, and returns the files of the previous backup. Creates the directory if necessary.
    pub(super) fn begin(storage: &Arc<dyn Storage>, root: &Path, cluster_id: &str) -> Result<(Self, Vec<BackupFile>)> {
        let check_contents = || {
            let entries = list_or_create(&**storage, root)?;
            let is_empty = entries.iter().all(|entry| [LOCK_FILE_NAME, "lost+found"].contains(&entry.name.as_str()));
            if is_empty || is_backup(&entries) { Ok(()) } else { Err(invalid(root, LogDirProblem::NotABackup)) }
        };
        // The first check avoids creating a lock file in an unrelated directory.
        check_contents()?;
        let dir = Self::lock(storage, root)?;
        check_contents()?;
        let previous = dir.recover()?;
        if let Some(other) = previous.as_ref().filter(|previous| previous.cluster_id != cluster_id) {
            let (found, expected) = (format!("cluster {}", other.cluster_id), format!("cluster {cluster_id}"));
            return Err(Error::InconsistentClusterId { path: root.to_owned(), found, expected });
        }
        sync_ancestors(&**storage, root)?;
        dir.modify(&root.join(UNFINISHED_FILE), &|file| file.sync())?;
        dir.sync()?;
        Ok((dir, previous.map(|previous| previous.files).unwrap_or_default()))
    }

    /// Makes the whole backup no more readable than `source`, whose files are about to be copied.
    pub(super) fn restrict_access(&self, source: &Path) -> Result<()> {
        restrict_access(&*self.storage, &self.root, source)
    }

    pub(super) fn path(&self, directory: &str, name: &str) -> PathBuf {
        self.root.join(directory).join(name)
    }

    pub(super) fn staged_path(&self, number: u64) -> PathBuf {
        self.root.join(format!("backup-{number}.staged"))
    }

    /// Opens or creates a file, and calls `change` on it.
    pub(super) fn modify(&self, path: &Path, change: &dyn Fn(&dyn StorageFile) -> io::Result<()>) -> Result<()> {
        let file = match self.storage.open(path, 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.storage.create(path, 0),
            other => other,
        };
        file.and_then(|file| change(&*file)).map_err(|error| Error::io("write", path, error))
    }

    /// Replaces the previous backup with the files in `new`.
    pub(super) fn commit(&self, new: &FileList) -> Result<()> {
        for BackupFile { directory, name, copy } in new.files.iter().filter(|file| file.copy.is_staged()) {
            let staged = self.staged_path(copy.staged);
            self.modify(&staged, &|file| file.truncate(copy.len - copy.reused).and_then(|()| file.sync()))?;
            if copy.reused > 0 {
                self.modify(&self.path(directory, name), &|file| file.unshare().and_then(|()| file.extend(copy.len)))?;
            }
        }
        self.sync()?;
        write_framed(&*self.storage, &self.root.join(PENDING_FILE), VERSION, &new.encode())?;
        self.recover()?;
        self.remove_marker(UNFINISHED_FILE)
    }

    /// Completes an update that was committed, or undoes one that was not. Returns the resulting backup.
    pub(super) fn recover(&self) -> Result<Option<FileList>> {
        let mut current = FileList::read(&*self.storage, self.root.join(COMPLETE_FILE))?;
        if let Some(pending) = FileList::read(&*self.storage, self.root.join(PENDING_FILE))? {
            // The process that committed the update may have been killed before syncing the directory.
            self.sync()?;
            self.install(&pending, current.as_ref())?;
            current = Some(pending);
        } else if contains(&list(&*self.storage, &self.root)?, UNFINISHED_FILE) {
            self.sync()?;
            current.iter().flat_map(|current| &current.files).try_for_each(|file| self.trim(file))?;
        }
        for DirEntry { name, .. } in list(&*self.storage, &self.root)? {
            if name.starts_with("backup-") && matches!(name.rsplit_once('.'), Some((_, "staged" | "tmp"))) {
                self.remove(&self.root.join(name))?;
            }
        }
        Ok(current)
    }

    fn lock(storage: &Arc<dyn Storage>, root: &Path) -> Result<Self> {
        let lock = acquire_lock(&**storage, &root.join(LOCK_FILE_NAME), LockMode::Exclusive)?;
        Ok(Self { storage: Arc::clone(storage), root: root.to_owned(), _lock: lock })
    }

    /// Removes any zeros that an interrupted update has added to a file.
    fn trim(&self, BackupFile { directory, name, copy }: &BackupFile) -> Result<()> {
        let path = self.path(directory, name);
        let trimmed = self.storage.open(&path, 0).and_then(|file| {
            if file.len()? > copy.len { file.truncate(copy.len).and_then(|()| file.sync()) } else { Ok(()) }
        });
        ignore_not_found(trimmed).map_err(|error| Error::io("truncate", path, error))
    }

    /// Moves the staged files into place and removes the obsolete ones. It can be repeated after an interruption.
    fn install(&self, new: &FileList, old: Option<&FileList>) -> Result<()> {
        let (storage, directories) = (&*self.storage, new.partition_directories());
        for path in directories.iter().map(|name| self.root.join(name)) {
            storage.create_directory(&path).map_err(|error| Error::io("create", path, error))?;
        }
        self.sync()?;
        let mut changed = BTreeSet::new();
        for BackupFile { directory, name, copy } in new.files.iter().filter(|file| file.copy.is_staged()) {
            let (staged, path) = (self.staged_path(copy.staged), self.path(directory, name));
            if copy.reused == 0 {
                ignore_not_found(storage.rename(&staged, &path)).map_err(|error| Error::io("rename", staged, error))?;
                changed.insert(directory.as_str());
            } else {
                self.modify(&path, &|file| append(&*storage.open_read_only(&staged)?, file, copy))?;
            }
        }
        let wanted: BTreeSet<_> = new.files.iter().map(|file| self.path(&file.directory, &file.name)).collect();
        let old_files = old.iter().flat_map(|old| &old.files);
        let obsolete = old_files.filter(|file| !wanted.contains(&self.path(&file.directory, &file.name)));
        changed.extend(obsolete.map(|file| file.directory.as_str()));
        for name in changed.into_iter().filter(|name| !name.is_empty()) {
            let directory = self.root.join(name);
            let paths = list_or_create(storage, &directory)?
                .into_iter()
                .filter(is_own_file)
                .map(|entry| directory.join(entry.name));
            paths.filter(|path| !wanted.contains(path)).try_for_each(|path| self.remove(&path))?;
            sync_directory(storage, &directory)?;
            if !directories.contains(name) {
                remove_if_unused(storage, &directory)?;
            }
        }
        self.sync()?;
        let pending = self.root.join(PENDING_FILE);
        storage
            .rename(&pending, &self.root.join(COMPLETE_FILE))
            .map_err(|error| Error::io("rename", pending, error))?;
        self.sync()
    }

    fn remove(&self, path: &Path) -> Result<()> {
        ignore_not_found(self.storage.remove(path)).map_err(|error| Error::io("remove", path, error))
    }

    fn remove_marker(&self, name: &str) -> Result<()> {
        self.remove(&self.root.join(name)).and_then(|()| self.sync())
    }

    fn sync(&self) -> Result<()> {
        sync_directory(&*self.storage, &self.root)
    }
}

/// Returns `true` if a directory with these `entries` holds a backup, complete or not.
pub(super) fn is_backup(entries: &[DirEntry]) -> bool {
    [COMPLETE_FILE, PENDING_FILE, UNFINISHED_FILE].iter().any(|name| contains(entries, name))
}

/// Turns a backup into an ordinary log, which no later backup overwrites.
pub(super) fn restore(storage: &Arc<dyn Storage>, root: &Path) -> Result<()> {
    let dir = BackupDir::lock(storage, root)?;
    dir.recover()?.ok_or_else(|| invalid(root, LogDirProblem::UnfinishedBackup))?;
    dir.remove_marker(UNFINISHED_FILE)?;
    dir.remove_marker(COMPLETE_FILE)
}

/// Rejects a backup whose files are not all in place.
pub(super) fn check_readable(root: &Path, entries: &[DirEntry]) -> Result<()> {
    if contains(entries, PENDING_FILE) {
        Err(invalid(root, LogDirProblem::PendingBackup))
    } else if contains(entries, UNFINISHED_FILE) && !contains(entries, COMPLETE_FILE) {
        Err(invalid(root, LogDirProblem::UnfinishedBackup))
    } else {
        Ok(())
    }
}

/// Describes the backup in `root`, if there is one.
pub(crate) fn backup_info(storage: &dyn Storage, root: &Path) -> Result<Option<BackupInfo>> {
    let was_interrupted = contains(&list(storage, root)?, UNFINISHED_FILE);
    let complete = FileList::read(storage, root.join(COMPLETE_FILE))?;
    Ok(complete.map(|complete| BackupInfo { created: complete.created, was_interrupted }))
}

/// Durably writes the bytes of `staged` after the reused bytes of `target`.
fn append(staged: &dyn StorageFile, target: &dyn StorageFile, copy: &FileCopy) -> io::Result<()> {
    let mut position = 0;
    while copy.reused + position < copy.len {
        let bytes = staged.read(position..position + COPY_BYTES)?;
        if bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        target.write(copy.reused + position, &[IoSlice::new(&bytes)])?;
        position += bytes.len() as u64;
    }
    target.sync()
}

fn contains(entries: &[DirEntry], name: &str) -> bool {
    entries.iter().any(|entry| entry.name == name)
}

fn invalid(root: &Path, reason: LogDirProblem) -> Error {
    Error::InvalidLogDir { path: root.to_owned(), reason }
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
