//! Creates a log from a backup.

use std::path::Path;

use super::backup::{BackupOptions, BackupReport, Gaps, backup};
use super::read_only::stored_log::StoredLog;
use crate::clock::Clock;
use crate::directory::backup_dir;
use crate::directory::new_log::TargetListing;
use crate::error::{Error, ErrorKind, LogDirProblem, Result};
use crate::log::{Log, LogBuilder};
use crate::storage::DirEntry;
use crate::storage::directory::{LOCK_FILE_NAME, list};
use crate::util::trace;

impl LogBuilder {
    /// Turns the backup in the builder's directory into a log, and opens it. Retention then applies to its records, and
    /// it is no longer a backup.
    ///
    /// Use this on a copy of a backup. Unlike [`ReadOnlyLog::restore_backup`](super::ReadOnlyLog::restore_backup), it
    /// needs no further space, and accepts a backup that is corrupt or whose files are not all in place.
    ///
    /// If the backup is partial, a warning is logged. To learn what it lacks, call
    /// [`ReadOnlyLog::backup_report`](super::ReadOnlyLog::backup_report) first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidLogDir`] if the directory has no complete backup. Also fails like [`Self::open`], after
    /// the directory has become a log.
    pub fn restore_backup_in_place(self) -> Result<Log> {
        self.open_after(&mut |options| {
            let directory = &options.directory;
            if !backup_dir::is_backup(&list(&*options.storage, directory)?) {
                return Err(Error::InvalidLogDir { path: directory.clone(), reason: LogDirProblem::NothingToRestore });
            }
            match Gaps::read(&*options.storage, directory) {
                Ok(gaps) if gaps.is_empty() => {}
                Ok(gaps) => trace::warn!(directory, "restoring a partial backup, which lacks records of {gaps}"),
                Err(error) => trace::warn!(directory, error = &error, "restoring a backup that may be partial"),
            }
            backup_dir::restore(&options.storage, directory)
        })
    }
}

/// Copies the backup `log` to `target`, and turns the copy into a log.
pub(super) fn restore(
    log: &StoredLog,
    target: &Path,
    options: &BackupOptions,
    clock: &dyn Clock,
) -> Result<BackupReport> {
    let storage = &log.source.storage;
    let source = &log.source.directory;
    if backup_dir::backup_info(&**storage, source)?.is_none() {
        return Err(Error::InvalidLogDir { path: source.clone(), reason: LogDirProblem::NothingToRestore });
    }
    let before = TargetListing::read(&**storage, target)?;
    check_unused(target, before.entries())?;
    // The copy is made as another backup, so that a partial one cannot be mistaken for a log.
    let copied = backup(log, None, target, &options.clone().allow_partial(true), clock);
    if copied.as_ref().is_err_and(|error| error.kind() == ErrorKind::Corruption) {
        before.undo_restore(backup_dir::UNFINISHED_FILE);
    }
    let report = copied?;
    backup_dir::restore(storage, target)?;
    Ok(report)
}

/// Fails unless `target` is missing, is empty, or holds only a partial copy.
fn check_unused(target: &Path, entries: &[DirEntry]) -> Result<()> {
    let is_empty = entries.iter().all(|entry| entry.name == LOCK_FILE_NAME || entry.name == "lost+found");
    if is_empty || backup_dir::is_unfinished(entries) {
        return Ok(());
    }
    Err(Error::InvalidLogDir { path: target.to_owned(), reason: LogDirProblem::InvalidRestoreTarget })
}
