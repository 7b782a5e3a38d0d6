//! Replays the journal that an unclean shutdown left in a log directory.
//!
//! A *marker* here is a file in a partition's directory, which shows that the journal may hold data of that partition.
//! It is unrelated to transaction markers.

use super::disk_reserve::DiskReserve;
use super::log_dir::LogDir;
use crate::error::Result;
use crate::journal::{JournalContents, LogMarkers, Marker, remove_files};
use crate::partition::SYNC_FAILED_FILE;
use crate::storage::Storage;
use crate::trace;

/// Calls a function for each marker, possibly in parallel, and returns the results.
type ForEachMarker<'a> = &'a dyn Fn(&[Marker], &(dyn Fn(&Marker) -> Result<()> + Sync)) -> Vec<Result<()>>;

/// Restores the segments of all partitions from the journal, and removes it. No partition with a marker may be open.
///
/// After an error the journal is kept, and each partition that still has a marker repeats the replay when it is opened.
pub(super) fn replay_journal(
    log_dir: &LogDir,
    reserve: Option<&DiskReserve>,
    for_each: ForEachMarker<'_>,
) -> Result<()> {
    let (storage, directory) = (&*log_dir.storage, &log_dir.directory);
    let Some(LogMarkers { markers, error }) = LogMarkers::find(storage, directory)? else { return Ok(()) };
    let contents = JournalContents::read(storage, directory, &markers)?;
    let results = for_each(&markers, &|marker| {
        let replay = |storage: &dyn Storage| contents.replay(storage, marker, &|_| None);
        let result = reserve.map_or_else(|| replay(storage), |reserve| reserve.run_recovery(replay));
        // Record the failure as a failed sync. If it was an fsync that failed, bytes that are not in the journal may be
        // lost too, and repeating the replay cannot restore those.
        result.inspect_err(|_| drop(storage.create(&marker.directory.join(SYNC_FAILED_FILE), 0)))
    });
    results.into_iter().chain(error.map(Err)).collect::<Result<()>>()?;
    trace::info(directory, || format!("replayed the journal into {} partitions", markers.len()));
    remove_files(storage, directory)
}
