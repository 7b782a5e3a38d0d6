//! Finds the journal's files and the stamps that refer to them.
//!
//! A *stamp* is an empty file in a partition's directory. It shows that the journal may have entries for the partition.
//! Both journal files are created before any stamp, so a stamp without them shows that entries may have been lost.

use std::io;
use std::path::{Path, PathBuf};

use super::format::{FILE_NAMES, JournalStamp};
use crate::error::{Error, Result};
use crate::storage::directory::{list, list_partition, remove_if_exists, sync_directory};
use crate::storage::{DirEntry, Storage};
use crate::types::TopicPartition;

/// The stamps of all partitions in a log directory.
pub(crate) struct LogStamps {
    pub(crate) stamps: Vec<JournalStamp>,
    /// The directories of the partitions that have no stamp.
    pub(crate) without_stamp: Vec<PathBuf>,
    /// The error from a partition directory that could not be listed, and so may have another stamp.
    pub(crate) error: Option<Error>,
}

impl LogStamps {
    /// Returns `None` if the directory has no journal.
    pub(crate) fn find(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>> {
        let entries = list(storage, directory)?;
        if !entries.iter().any(|entry| FILE_NAMES.contains(&entry.name.as_str())) {
            return Ok(None);
        }
        let mut found = Self { stamps: Vec::new(), without_stamp: Vec::new(), error: None };
        for entry in entries {
            if TopicPartition::from_directory_name(&entry.name).is_err() {
                continue;
            }
            let path = directory.join(&entry.name);
            // Skip ordinary files. A symbolic link to an unmounted disk is also listed as a file, but `modified` fails
            // for it. Such a link is not skipped, because it may lead to a partition once the disk is mounted.
            let is_file = !entry.is_directory && storage.modified(&path).is_ok();
            if is_file {
                continue;
            }
            match list_partition(storage, &path) {
                Ok(files) => found.add_directory(path, &files),
                // Ignore an unreadable hidden directory. For example, `.Trash-1000` is named like a partition, and is
                // readable only by its owner.
                Err(Error::Io { source, .. })
                    if source.kind() == io::ErrorKind::PermissionDenied && entry.name.starts_with('.') => {}
                Err(error) => found.error = Some(error),
            }
        }
        Ok(Some(found))
    }

    fn add_directory(&mut self, path: PathBuf, files: &[DirEntry]) {
        let stamps = JournalStamp::find(&path, files);
        // The directory of another program can be named like a partition.
        let is_partition = files.iter().any(|file| file.name.ends_with(".taffrail"));
        if stamps.is_empty() && is_partition {
            self.without_stamp.push(path);
        }
        self.stamps.extend(stamps);
    }
}

/// Fails if `stamps` refer to a journal that has lost a file. This check is for code that reads a log without
/// recovering it. The loss matters only after a reboot, because until then the segments have all data of the journal.
pub(crate) fn check_exists(storage: &dyn Storage, log_directory: &Path, stamps: &[JournalStamp]) -> Result<()> {
    let Some(stamp) = stamps.first() else { return Ok(()) };
    let entries = list(storage, log_directory)?;
    let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
    let Some(missing) = FILE_NAMES.into_iter().find(|name| !exists(name)) else { return Ok(()) };
    // Another process may have opened the log since the stamps were listed. That process removes the stamps before the
    // journal's files, so nothing was lost if the stamp is gone too.
    if stamp.is_removed(storage) {
        return Ok(());
    }
    let reason = "the journal is missing, and may have held acknowledged records; restore it, or open the log for \
                  writing and acknowledge the loss";
    Err(Error::malformed_file(log_directory.join(missing), reason))
}

/// Durably removes the journal's files. The entries of all stamps must have been replayed.
pub(crate) fn remove_files(storage: &dyn Storage, directory: &Path) -> Result<()> {
    for name in FILE_NAMES {
        remove_if_exists(storage, &directory.join(name))?;
    }
    sync_directory(storage, directory)
}
