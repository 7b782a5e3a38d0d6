//! Recognizes the directories of builds from before the first release, so that they are refused before anything is
//! written. Their files would otherwise look lost or corrupt, and a recovery or a repair would replace them.

use std::path::Path;

use super::checkpoint::read_framed;
use super::directory::{METADATA_DIR, NODE_STATE_FILE};
use super::{DirEntry, Storage};
use crate::error::{Error, LogDirProblem, Result};
use crate::types::TopicPartition;

/// Every partition of those builds has one of these files, and no release writes them.
const PARTITION_FILES: [&str; 4] =
    ["history.taffrail", "segments.taffrail", "corruption.taffrail", "catalogue.taffrail"];
/// The files of a log that had version 0. A node or a backup may have no partitions.
const LOG_FILES: [&str; 3] = [NODE_STATE_FILE, "backup.taffrail", "backup-pending.taffrail"];
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Fails if a partition with these `entries` has the older format.
pub(crate) fn check_partition(directory: &Path, entries: &[DirEntry]) -> Result<()> {
    if entries.iter().any(|entry| PARTITION_FILES.contains(&entry.name.as_str())) {
        return Err(refusal(directory));
    }
    Ok(())
}

/// Fails if a log or a backup with these `entries` has the older format. Skips whatever cannot be read, because the
/// caller has its own rules for that.
pub(crate) fn check_log(storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Result<()> {
    for entry in entries.iter().filter(|entry| LOG_FILES.contains(&entry.name.as_str())) {
        let content = read_framed(storage, &directory.join(&entry.name), /* version */ 0, MAX_FILE_BYTES);
        if matches!(content, Ok(Some(_))) {
            return Err(refusal(directory));
        }
    }
    // The metadata log shows the format of the whole log. Without it, any partition does.
    let candidates = match entries.iter().find(|entry| entry.name == METADATA_DIR) {
        Some(metadata_log) => std::slice::from_ref(metadata_log),
        None => entries,
    };
    for entry in candidates {
        let is_partition = entry.is_directory && TopicPartition::from_directory_name(&entry.name).is_ok();
        if is_partition && let Ok(files) = storage.list(&directory.join(&entry.name)) {
            check_partition(directory, &files)?;
        }
    }
    Ok(())
}

fn refusal(directory: &Path) -> Error {
    Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::OlderFormat }
}
