//! Replays the journal that an unclean shutdown left in a log directory.
//!
//! After a power loss, the journal can hold records that the segments lack. A *stamp* is a file in a partition's
//! directory which shows that the partition needs the journal.

use std::path::Path;

use super::log_dir::LogDir;
use super::space::disk_reserve::DiskReserve;
use crate::error::{Error, Result};
use crate::partition::journal::{LogStamps, remove_files};
use crate::partition::{FINDINGS_FILE, JournalContents, SYNC_FAILED_FILE};
use crate::runtime::scheduler::Scheduler;
use crate::segment::SegmentFileName;
use crate::storage::Storage;
use crate::storage::directory::{list_partition, sync_directory};
use crate::types::TopicPartition;
use crate::util::trace;

/// Restores the segments of all partitions from the journal, and removes it. No partition with a stamp may be open.
/// With a `scheduler`, the partitions are restored in parallel.
///
/// After an error the journal is kept, and each partition that still has a stamp repeats the replay when it is opened.
///
/// It is an error if the directory of an `expected` partition is missing or empty. The directory may be on a disk that
/// is not mounted yet, and may have a stamp. Removing the journal would then destroy the only copy of its last records.
pub(crate) fn replay_journal(
    log_dir: &LogDir,
    expected: &[TopicPartition],
    reserve: Option<&DiskReserve>,
    scheduler: Option<&Scheduler>,
) -> Result<()> {
    let storage = &*log_dir.storage;
    let directory = &log_dir.directory;
    let Some(LogStamps { stamps, without_stamp, error: search_error }) = LogStamps::find(storage, directory)? else {
        return Ok(());
    };
    let contents = JournalContents::read(storage, directory, &stamps)?;
    for_each(scheduler, &stamps, |stamp| {
        let replay = |storage: &dyn Storage| contents.replay(storage, stamp, &|_| None);
        let result = match reserve {
            Some(reserve) => reserve.run_recovery(replay),
            None => replay(storage),
        };
        if result.as_ref().is_err_and(|error| !error.is_shortage()) {
            mark_failed_sync(storage, &stamp.directory);
        }
        result
    })?;
    // The search for stamps was incomplete, so another partition may still need the journal.
    if let Some(error) = search_error {
        return Err(error);
    }
    for name in expected {
        check_not_lost(storage, &log_dir.path(&name.to_string()))?;
    }
    // The previous process may have removed a stamp without syncing its directory. If a power loss brought that stamp
    // back, the journal would look lost.
    for_each(scheduler, &without_stamp, |partition| {
        let result = sync_directory(storage, partition);
        if result.as_ref().is_err_and(|error| !error.is_shortage()) {
            mark_failed_sync(storage, partition);
        }
        result
    })?;
    trace::info!(directory, "replayed the journal into {} partitions", stamps.len());
    remove_files(storage, directory)
}

/// Fails if a partition's directory is missing or empty, or if an earlier recovery has recreated it and the loss is not
/// acknowledged yet.
fn check_not_lost(storage: &dyn Storage, partition: &Path) -> Result<()> {
    let entries = list_partition(storage, partition)?;
    let has_records =
        entries.iter().any(|entry| entry.len > 0 && SegmentFileName::parse_offset(&entry.name, ".log").is_some());
    let has_findings = entries.iter().any(|entry| entry.name == FINDINGS_FILE);
    if entries.is_empty() || (has_findings && !has_records) {
        let reason =
            "its files are missing, and the journal may have its last records; restore them or accept the loss";
        return Err(Error::malformed_file(partition, reason));
    }
    Ok(())
}

/// Runs `operation` on every item, even after a failure, and returns the first error.
fn for_each<T: Sync>(
    scheduler: Option<&Scheduler>,
    items: &[T],
    operation: impl Fn(&T) -> Result<()> + Sync,
) -> Result<()> {
    let results = match scheduler {
        Some(scheduler) => scheduler.parallel_map(items, operation),
        None => items.iter().map(operation).collect(),
    };
    for result in results {
        result?;
    }
    Ok(())
}

/// Creates the file that tells a partition's next recovery that a sync has failed.
///
/// The callers cannot tell which step has failed, so they assume that it was an fsync. In that case, bytes that are not
/// in the journal may be lost too, and repeating the replay cannot restore those. The exception is a *shortage* of file
/// descriptors or memory, which casts no doubt on the disk.
fn mark_failed_sync(storage: &dyn Storage, partition: &Path) {
    // The file may exist already, and the caller reports the failure in any case.
    let _ = storage.create(&partition.join(SYNC_FAILED_FILE), 0);
}
