//! Updates the directory of a backup atomically.
//!
//! ```text
//!   backup.taffrail             lists the files of the last complete backup
//!   backup-gaps.taffrail        lists what a partial backup lacks; counts only if backup.taffrail lists it
//!   backup-unfinished.taffrail  present from the start of an update until its end
//!   backup-<n>.staged           a new file, or bytes to append to a segment
//!   backup-pending.taffrail     lists the files of the new backup while they are moved into place
//! ```
//!
//! Creating `backup-pending.taffrail` is the commit point. Until then, the previous backup stays valid: its segments
//! are only extended with zeros, which reserves the space for their new bytes. If an update is interrupted after the
//! commit point, the next backup or restore completes it.
//!
//! Version 1 of `backup.taffrail` has the cluster id (string), the start time (8) and a file count (8), followed by
//! these fields for each file:
//!
//! ```text
//! size  field
//!   ..  partition directory (string), empty for a file in the log directory
//!   ..  file name (string)
//!    8  number of leading bytes that were kept from the previous backup
//!    8  number of the file backup-<n>.staged that held the remaining bytes
//!    8  file size
//!    8  for a segment: byte position of its last batch
//!    8  for a segment: offset after its last batch
//! ```
//!
//! Then come the version of the log's metadata (8), the leader epoch with which the log was last restored or -1 (4),
//! and a partition count (8), followed by these for each partition:
//!
//! ```text
//! size  field
//!   ..  partition directory (string)
//!   16  topic id
//!    8  log end offset
//!    4  leader epoch of the last record, or -1
//! ```

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Error, LogDirProblem, Result};
use crate::metadata::format_check::check_formats;
use crate::partition::is_own_file;
use crate::storage::checkpoint::{check_readable_size, read_framed, write_framed};
use crate::storage::directory::{
    LOCK_FILE_NAME, acquire_lock, ignore_not_found, list, list_or_create, make_private, remove_if_exists,
    remove_if_unused, restrict_access, sync_ancestors, sync_directory,
};
use crate::storage::directory_names::DirectoryNames;
use crate::storage::formats;
use crate::storage::untrusted::{check_no_links, is_plain_name};
use crate::storage::{DirEntry, LockMode, Storage, StorageFile, StorageLock};
use crate::types::{LeaderEpoch, Offset, Timestamp, TopicId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::field_reader::{FieldReader, put_string};

const COMPLETE_FILE: &str = formats::BACKUP.name;
const PENDING_FILE: &str = formats::PENDING_BACKUP.name;
pub(crate) const GAPS_FILE: &str = formats::BACKUP_GAPS.name;
pub(crate) const UNFINISHED_FILE: &str = "backup-unfinished.taffrail";
/// The format version of a file that holds a `FileList`.
const VERSION: u16 = formats::BACKUP.version;
/// The size limit for a file that holds a `FileList`.
const MAX_LIST_BYTES: u64 = 1 << 30;
/// The size of the chunks in which files are copied and compared.
pub(crate) const COPY_BYTES: u64 = 1 << 20;

/// Describes a backup. Returned by [`ReadOnlyLog::backup_info`](crate::tools::ReadOnlyLog::backup_info).
#[cfg(feature = "tools")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The time at which the backup was started, in milliseconds since the Unix epoch.
    pub created: Timestamp,
    /// Whether a later backup to the same directory was interrupted or is still running.
    pub was_interrupted: bool,
}

/// Describes how a file of the new backup is assembled from the previous backup and a staged file.
///
/// If a segment has grown from 700 to 1000 bytes since the previous backup, `reused` is 700, `len` is 1000, and the
/// staged file holds the last 300 bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileCopy {
    /// The number of leading bytes that the previous backup already has.
    pub(crate) reused: u64,
    /// The `<n>` of the file `backup-<n>.staged` that holds the remaining bytes.
    pub(crate) staged: u64,
    /// The size of the assembled file in bytes.
    pub(crate) len: u64,
    /// For a segment, the byte position of its last batch.
    pub(crate) last_batch_position: u64,
    /// For a segment, the offset after its last batch. The next backup continues from there.
    pub(crate) end_offset: Offset,
}

impl FileCopy {
    /// Returns whether this copy needs a staged file, which is the case if it has new bytes. An empty file needs one
    /// too, because it may not exist in the previous backup.
    pub(crate) const fn is_staged(&self) -> bool {
        self.len > self.reused || self.len == 0
    }
}

#[derive(Clone, Debug)]
pub(crate) struct BackupFile {
    /// The name of a partition directory, or empty for a file in the log directory.
    pub(crate) directory: String,
    pub(crate) name: String,
    pub(crate) copy: FileCopy,
}

impl BackupFile {
    fn decode(reader: &mut FieldReader<'_>) -> std::result::Result<Self, String> {
        let directory = reader.string("a directory")?.to_owned();
        let name = reader.string("a file name")?.to_owned();
        if !is_plain_name(&directory) || !is_plain_name(&name) {
            return Err(format!("invalid path {directory}/{name}"));
        }
        let reused = read_non_negative(reader)?;
        let staged = read_non_negative(reader)?;
        let len = read_non_negative(reader)?;
        let last_batch_position = read_non_negative(reader)?;
        let end_offset = Offset(read_non_negative(reader)?);
        let copy = FileCopy { reused, staged, len, last_batch_position, end_offset };
        Ok(Self { directory, name, copy })
    }

    fn encode(&self, bytes: &mut Vec<u8>) {
        put_string(&self.directory, bytes);
        put_string(&self.name, bytes);
        bytes.extend(self.copy.reused.to_be_bytes());
        bytes.extend(self.copy.staged.to_be_bytes());
        bytes.extend(self.copy.len.to_be_bytes());
        bytes.extend(self.copy.last_batch_position.to_be_bytes());
        bytes.extend(self.copy.end_offset.0.to_be_bytes());
    }
}

/// The point in a partition's history at which its backup ends.
#[derive(Debug)]
pub(crate) struct PartitionEnd {
    pub(crate) name: TopicPartition,
    pub(crate) topic_id: TopicId,
    pub(crate) offset: Offset,
    /// The leader epoch of the record before `offset`, if it is known.
    pub(crate) last_epoch: Option<LeaderEpoch>,
}

impl PartitionEnd {
    fn decode(reader: &mut FieldReader<'_>) -> std::result::Result<Self, String> {
        let directory = reader.string("a partition")?;
        let name = TopicPartition::from_directory_name(directory).map_err(|error| error.to_string())?;
        let topic_id = TopicId(reader.array("a topic id")?);
        let offset = Offset(read_non_negative(reader)?);
        let last_epoch = LeaderEpoch::from_i32(reader.i32("a leader epoch")?);
        Ok(Self { name, topic_id, offset, last_epoch })
    }

    fn encode(&self, bytes: &mut Vec<u8>) {
        put_string(&self.name.to_string(), bytes);
        bytes.extend(self.topic_id.0);
        bytes.extend(self.offset.0.to_be_bytes());
        bytes.extend(self.last_epoch.map_or(-1, |epoch| epoch.0).to_be_bytes());
    }
}

/// The content of `backup.taffrail` and `backup-pending.taffrail`.
#[derive(Debug)]
pub(crate) struct FileList {
    pub(crate) cluster_id: String,
    pub(crate) created: Timestamp,
    pub(crate) files: Vec<BackupFile>,
    pub(crate) metadata_version: u64,
    /// The leader epoch with which the log continued after its last restore, or `None` if it was never restored. Each
    /// restore chooses a different epoch, so this tells apart two logs that were restored from the same backup.
    pub(crate) restore_epoch: Option<LeaderEpoch>,
    pub(crate) partitions: Vec<PartitionEnd>,
}

impl FileList {
    /// Reads the list of the backup in `root`, if there is one.
    #[cfg(feature = "tools")]
    pub(crate) fn of_backup(storage: &dyn Storage, root: &Path) -> Result<Option<Self>> {
        Self::read(storage, root.join(COMPLETE_FILE))
    }

    pub(crate) fn has_gaps(&self) -> bool {
        self.files.iter().any(|file| file.directory.is_empty() && file.name == GAPS_FILE)
    }

    fn read(storage: &dyn Storage, path: PathBuf) -> Result<Option<Self>> {
        let Some(bytes) = read_framed(storage, &path, VERSION, MAX_LIST_BYTES)? else { return Ok(None) };
        let file_list = Self::decode(&bytes).map_err(|reason| Error::malformed_file(path, reason))?;
        Ok(Some(file_list))
    }

    fn decode(bytes: &[u8]) -> std::result::Result<Self, String> {
        let mut reader = FieldReader::new(bytes);
        let cluster_id = reader.string("the cluster id")?.to_owned();
        let created = Timestamp(reader.i64("the time")?);
        let file_count = reader.u64("the file count")?;
        let mut files = Vec::new();
        for _ in 0..file_count {
            files.push(BackupFile::decode(&mut reader)?);
        }
        // In releases up to `dd756976`, the list ended here. Such a backup does not say which metadata version and
        // offsets it had reached, so the next update cannot compare them with the log's.
        if reader.remaining().is_empty() {
            return Ok(Self {
                cluster_id,
                created,
                files,
                metadata_version: 0,
                restore_epoch: None,
                partitions: Vec::new(),
            });
        }
        let metadata_version = reader.u64("the metadata version")?;
        let restore_epoch = LeaderEpoch::from_i32(reader.i32("a leader epoch")?);
        let partition_count = reader.u64("the partition count")?;
        let mut partitions = Vec::new();
        for _ in 0..partition_count {
            partitions.push(PartitionEnd::decode(&mut reader)?);
        }
        reader.finish()?;
        Ok(Self { cluster_id, created, files, metadata_version, restore_epoch, partitions })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_string(&self.cluster_id, &mut bytes);
        bytes.extend(self.created.0.to_be_bytes());
        bytes.extend((self.files.len() as u64).to_be_bytes());
        for file in &self.files {
            file.encode(&mut bytes);
        }
        bytes.extend(self.metadata_version.to_be_bytes());
        bytes.extend(self.restore_epoch.map_or(-1, |epoch| epoch.0).to_be_bytes());
        bytes.extend((self.partitions.len() as u64).to_be_bytes());
        for partition in &self.partitions {
            partition.encode(&mut bytes);
        }
        bytes
    }

    fn staged_files(&self) -> impl Iterator<Item = &BackupFile> {
        self.files.iter().filter(|file| file.copy.is_staged())
    }

    fn partition_directories(&self) -> SortedSet<&str> {
        let mut directories = SortedSet::new();
        for file in &self.files {
            if !file.directory.is_empty() {
                directories.insert(file.directory.as_str());
            }
        }
        directories
    }
}

/// The locked directory of a backup.
pub(crate) struct BackupDir {
    pub(crate) storage: Arc<dyn Storage>,
    root: PathBuf,
    _lock: Box<dyn StorageLock>,
}

impl BackupDir {
    /// Starts an update, and returns the previous backup. Creates the directory if necessary.
    pub(crate) fn begin(storage: &Arc<dyn Storage>, root: &Path, cluster_id: &str) -> Result<(Self, Option<FileList>)> {
        // Check before locking, to avoid creating a lock file in an unrelated directory. Check again afterwards,
        // because the directory can change until it is locked.
        check_empty_or_backup(&**storage, root)?;
        let dir = Self::lock(storage, root)?;
        check_empty_or_backup(&**storage, root)?;
        let previous = dir.recover()?;
        if let Some(previous) = &previous
            && previous.cluster_id != cluster_id
        {
            let found = format!("cluster {}", previous.cluster_id);
            let expected = format!("cluster {cluster_id}");
            return Err(Error::InconsistentClusterId { path: root.to_owned(), found, expected });
        }
        sync_ancestors(&**storage, root)?;
        dir.modify(&root.join(UNFINISHED_FILE), &|file| file.sync())?;
        dir.sync()?;
        Ok((dir, previous))
    }

    /// Restricts access to the backup, so that a user who cannot read `source` cannot read the copies of its files.
    pub(crate) fn restrict_access(&self, source: &Path) -> Result<()> {
        restrict_access(&*self.storage, &self.root, source)
    }

    /// Lets only the owner read the backup, because secrets are about to be written.
    pub(crate) fn make_private(&self) -> Result<()> {
        make_private(&*self.storage, &self.root)?;
        Ok(())
    }

    pub(crate) fn path(&self, directory: &str, name: &str) -> PathBuf {
        self.root.join(directory).join(name)
    }

    pub(crate) fn staged_path(&self, number: u64) -> PathBuf {
        self.root.join(format!("backup-{number}.staged"))
    }

    /// Opens or creates a file, and calls `change` on it.
    pub(crate) fn modify(&self, path: &Path, change: &dyn Fn(&dyn StorageFile) -> io::Result<()>) -> Result<()> {
        let file = match self.storage.open(path, 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.storage.create(path, 0),
            other => other,
        };
        file.and_then(|file| change(&*file)).map_err(|error| Error::io("write", path, error))
    }

    /// Replaces the previous backup with the files in `new`.
    pub(crate) fn commit(&self, new: &FileList) -> Result<()> {
        let pending = self.root.join(PENDING_FILE);
        let content = new.encode();
        check_readable_size(&pending, &content, MAX_LIST_BYTES)?;
        let mut names = DirectoryNames::read(&*self.storage, &self.root)?;
        // On a file system that ignores case, fail before the commit point if two directory names differ only in case.
        for name in &new.partition_directories() {
            names.insert(name)?;
        }
        for BackupFile { directory, name, copy } in new.staged_files() {
            let staged = self.staged_path(copy.staged);
            self.modify(&staged, &|file| {
                file.truncate(copy.len - copy.reused)?;
                file.sync()
            })?;
            if copy.reused > 0 {
                // Reserve the space for the new bytes before the commit point.
                self.modify(&self.path(directory, name), &|file| {
                    file.unshare()?;
                    file.extend(copy.len)
                })?;
            }
        }
        self.sync()?;
        // This write is the commit point. `recover` then moves the files into place, as it would after a crash.
        write_framed(&*self.storage, &pending, VERSION, &content)?;
        self.recover()?;
        self.remove_durably(UNFINISHED_FILE)
    }

    /// Undoes an update that was not committed, so that the previous backup does not count as interrupted.
    pub(crate) fn cancel(&self) -> Result<()> {
        self.recover()?;
        self.remove_durably(UNFINISHED_FILE)
    }

    /// Completes an update that was committed, or undoes one that was not. Returns the resulting backup.
    pub(crate) fn recover(&self) -> Result<Option<FileList>> {
        let mut current = FileList::read(&*self.storage, self.root.join(COMPLETE_FILE))?;
        if let Some(pending) = FileList::read(&*self.storage, self.root.join(PENDING_FILE))? {
            // The process that committed the update may have been killed before syncing the directory.
            self.sync()?;
            self.install(&pending, current.as_ref())?;
            current = Some(pending);
        } else if contains(&list(&*self.storage, &self.root)?, UNFINISHED_FILE) {
            // An update has not finished. If it stopped before its commit point, it may have extended segments.
            self.sync()?;
            if let Some(current) = &current {
                for file in &current.files {
                    self.trim(file)?;
                }
            }
        }
        for DirEntry { name, .. } in list(&*self.storage, &self.root)? {
            let is_temporary = name.ends_with(".staged") || name.ends_with(".tmp");
            if name.starts_with("backup-") && is_temporary {
                remove_if_exists(&*self.storage, &self.root.join(name))?;
            }
        }
        Ok(current)
    }

    fn lock(storage: &Arc<dyn Storage>, root: &Path) -> Result<Self> {
        check_no_links(&**storage, root)?;
        check_formats(&**storage, root, &list(&**storage, root)?)?;
        let lock = acquire_lock(&**storage, &root.join(LOCK_FILE_NAME), LockMode::Exclusive)?;
        Ok(Self { storage: Arc::clone(storage), root: root.to_owned(), _lock: lock })
    }

    /// Removes any zeros that an interrupted update has added to a file.
    fn trim(&self, file: &BackupFile) -> Result<()> {
        let path = self.path(&file.directory, &file.name);
        let trimmed = truncate_if_longer(&*self.storage, &path, file.copy.len);
        ignore_not_found(trimmed).map_err(|error| Error::io("truncate", path, error))
    }

    /// Moves the staged files into place and removes the obsolete ones. It can be repeated after an interruption.
    fn install(&self, new: &FileList, old: Option<&FileList>) -> Result<()> {
        let storage = &*self.storage;
        for name in &new.partition_directories() {
            let path = self.root.join(name);
            storage.create_directory(&path).map_err(|error| Error::io("create", path, error))?;
        }
        self.sync()?;

        let changed_directories = self.move_staged_files(new)?;
        self.clean_up_directories(new, old, changed_directories)?;
        if old.is_some_and(FileList::has_gaps) && !new.has_gaps() {
            remove_if_exists(storage, &self.root.join(GAPS_FILE))?;
        }
        self.sync()?;

        let pending = self.root.join(PENDING_FILE);
        storage
            .rename(&pending, &self.root.join(COMPLETE_FILE))
            .map_err(|error| Error::io("rename", pending, error))?;
        self.sync()
    }

    /// Renames each staged file into place, or appends it to the segment that it extends. Returns the directories of
    /// those files, which the caller must sync.
    ///
    /// An append normally changes no directory entry. But a segment that has hard links is replaced with a copy before
    /// it is extended, and an earlier attempt may have failed to sync that replacement.
    fn move_staged_files<'a>(&self, new: &'a FileList) -> Result<SortedSet<&'a str>> {
        let storage = &*self.storage;
        let mut changed_directories = SortedSet::new();
        for BackupFile { directory, name, copy } in new.staged_files() {
            let staged = self.staged_path(copy.staged);
            let path = self.path(directory, name);
            changed_directories.insert(directory.as_str());
            if copy.reused == 0 {
                // An interrupted attempt may have renamed the file already.
                ignore_not_found(storage.rename(&staged, &path)).map_err(|error| Error::io("rename", staged, error))?;
            } else {
                self.modify(&path, &|target| {
                    let staged_file = storage.open_read_only(&staged)?;
                    append(&*staged_file, target, copy)
                })?;
            }
        }
        Ok(changed_directories)
    }

    /// Removes the files and partition directories that `new` no longer lists, and syncs every partition directory that
    /// has changed. `changed_directories` holds those that have received a file.
    fn clean_up_directories<'a>(
        &self,
        new: &'a FileList,
        old: Option<&'a FileList>,
        mut changed_directories: SortedSet<&'a str>,
    ) -> Result<()> {
        let directories = new.partition_directories();
        let wanted: SortedSet<_> = new.files.iter().map(|file| self.path(&file.directory, &file.name)).collect();
        changed_directories.extend(self.directories_to_clean(&directories, old, &wanted)?);
        let mut names = DirectoryNames::read(&*self.storage, &self.root)?;
        for name in changed_directories {
            if name.is_empty() {
                // This is the root, which the caller syncs.
                continue;
            }
            let has_case_conflict = names.insert(name).is_err();
            if has_case_conflict {
                // The file system ignores case, and a directory such as `Orders-0` has replaced `orders-0`. The old
                // path now leads to the new directory, whose files must stay.
                continue;
            }
            let directory = self.root.join(name);
            self.remove_obsolete_files(&directory, &wanted)?;
            if !directories.contains(name) {
                remove_if_unused(&*self.storage, &directory)?;
            }
        }
        Ok(())
    }

    /// Returns the directories that may have a file outside `wanted`. `directories` are those of the new backup.
    fn directories_to_clean<'a>(
        &self,
        directories: &SortedSet<&'a str>,
        old: Option<&'a FileList>,
        wanted: &SortedSet<PathBuf>,
    ) -> Result<Vec<&'a str>> {
        let mut names = Vec::new();
        if let Some(old) = old {
            for file in &old.files {
                if !wanted.contains(&self.path(&file.directory, &file.name)) {
                    names.push(file.directory.as_str());
                }
            }
        }
        // Also look for files that neither backup lists, because they would become part of the restored log.
        for &name in directories {
            let entries = list(&*self.storage, &self.root.join(name))?;
            if entries.iter().any(|entry| is_own_file(entry) && !wanted.contains(&self.path(name, &entry.name))) {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Durably removes the partition files in `directory` that are not in `wanted`.
    fn remove_obsolete_files(&self, directory: &Path, wanted: &SortedSet<PathBuf>) -> Result<()> {
        let entries = list_or_create(&*self.storage, directory)?;
        for entry in entries.into_iter().filter(is_own_file) {
            let path = directory.join(entry.name);
            if !wanted.contains(&path) {
                remove_if_exists(&*self.storage, &path)?;
            }
        }
        sync_directory(&*self.storage, directory)
    }

    fn remove_durably(&self, name: &str) -> Result<()> {
        remove_if_exists(&*self.storage, &self.root.join(name))?;
        self.sync()
    }

    fn sync(&self) -> Result<()> {
        sync_directory(&*self.storage, &self.root)
    }
}

/// Returns `true` if a directory with these `entries` holds a backup, complete or not.
pub(crate) fn is_backup(entries: &[DirEntry]) -> bool {
    [COMPLETE_FILE, PENDING_FILE, UNFINISHED_FILE].iter().any(|name| contains(entries, name))
}

/// Returns `true` if the first backup to a directory with these `entries` has not reached its commit point.
pub(crate) fn is_unfinished(entries: &[DirEntry]) -> bool {
    contains(entries, UNFINISHED_FILE) && !contains(entries, PENDING_FILE) && !contains(entries, COMPLETE_FILE)
}

/// Turns a backup into an ordinary log, which no later backup overwrites.
pub(crate) fn restore(storage: &Arc<dyn Storage>, root: &Path) -> Result<()> {
    let dir = BackupDir::lock(storage, root)?;
    let Some(complete) = dir.recover()? else { return Err(invalid(root, LogDirProblem::UnfinishedBackup)) };
    dir.remove_durably(UNFINISHED_FILE)?;
    dir.remove_durably(COMPLETE_FILE)?;
    if complete.has_gaps() {
        dir.remove_durably(GAPS_FILE)?;
    }
    Ok(())
}

/// Rejects a backup whose files are not all in place, or that contains a symbolic link or a special file.
pub(crate) fn check_readable(storage: &dyn Storage, root: &Path, entries: &[DirEntry]) -> Result<()> {
    if is_backup(entries) {
        check_no_links(storage, root)?;
    }
    if contains(entries, PENDING_FILE) {
        Err(invalid(root, LogDirProblem::PendingBackup))
    } else if is_unfinished(entries) {
        Err(invalid(root, LogDirProblem::UnfinishedBackup))
    } else {
        Ok(())
    }
}

/// Describes the backup in `root`, if there is one.
#[cfg(feature = "tools")]
pub(crate) fn backup_info(storage: &dyn Storage, root: &Path) -> Result<Option<BackupInfo>> {
    let was_interrupted = contains(&list(storage, root)?, UNFINISHED_FILE);
    let complete = FileList::of_backup(storage, root)?;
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

/// Durably truncates a file to `len` bytes if it is longer than that.
fn truncate_if_longer(storage: &dyn Storage, path: &Path, len: u64) -> io::Result<()> {
    let file = storage.open(path, 0)?;
    if file.len()? > len {
        file.truncate(len)?;
        file.sync()?;
    }
    Ok(())
}

/// Fails unless `root` is empty or holds a backup. Creates the directory if necessary.
fn check_empty_or_backup(storage: &dyn Storage, root: &Path) -> Result<()> {
    let entries = list_or_create(storage, root)?;
    let is_empty = entries.iter().all(|entry| entry.name == LOCK_FILE_NAME || entry.name == "lost+found");
    if is_empty || is_backup(&entries) { Ok(()) } else { Err(invalid(root, LogDirProblem::NotABackup)) }
}

fn read_non_negative(reader: &mut FieldReader<'_>) -> std::result::Result<u64, String> {
    let size = reader.i64("a size")?;
    u64::try_from(size).map_err(|_| "a size is negative".to_owned())
}

fn contains(entries: &[DirEntry], name: &str) -> bool {
    entries.iter().any(|entry| entry.name == name)
}

fn invalid(root: &Path, reason: LogDirProblem) -> Error {
    Error::InvalidLogDir { path: root.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::hex;

    #[test]
    fn file_list_is_pinned() {
        let content =
            hex("000163 0000000000000001 0000000000000001 0003742d30 000166 0000000000000002 0000000000000003 \
             0000000000000004 0000000000000005 0000000000000006 0000000000000007 00000008 0000000000000001 \
             0003742d30 09090909090909090909090909090909 000000000000000a 0000000b");
        let copy = FileCopy { reused: 2, staged: 3, len: 4, last_batch_position: 5, end_offset: Offset(6) };
        let name = TopicPartition::from_directory_name("t-0").unwrap();
        let end =
            PartitionEnd { name, topic_id: TopicId([9; 16]), offset: Offset(10), last_epoch: Some(LeaderEpoch(11)) };
        let list = FileList {
            cluster_id: "c".to_owned(),
            created: Timestamp(1),
            files: vec![BackupFile { directory: "t-0".to_owned(), name: "f".to_owned(), copy }],
            metadata_version: 7,
            restore_epoch: Some(LeaderEpoch(8)),
            partitions: vec![end],
        };
        assert_eq!(list.encode(), content);
        assert_eq!(FileList::decode(&content).unwrap().encode(), content);
    }

    #[test]
    fn file_list_may_end_after_its_files() {
        let list = FileList::decode(&hex("000163 0000000000000001 0000000000000000")).unwrap();
        assert_eq!((list.cluster_id.as_str(), list.created, list.metadata_version), ("c", Timestamp(1), 0));
    }
}
