//! Loads, rebuilds and replaces the offset index and the time index of a segment.
//!
//! Indexes are loaded on first use and checked against the batch headers (see `check.rs`). Missing or invalid
//! ones are rebuilt from the log. An index stays in memory if it cannot be written, or its segment is read-only. So
//! does the time index of a segment with corrupt batches.
//!
//! As long as all lookups are for recent records, only the last 8 KiB of a large index are read and checked. The first
//! lookup of an older record loads the index again, and checks all of it.
//!
//! An index can have entries in memory and *file-only* entries, which lookups read from its file. Damage to the file
//! can change a file-only entry at any time. *Spilling* an index writes all of its entries, and makes them file-only.
//!
//! The indexes of the active segment are append-only and can be read while they grow. Whole indexes are replaced by a
//! pointer swap. A reader that finds a wrong entry in the active segment uses an earlier one, and leaves the rebuild to
//! the writer.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::check::{ConfirmedEntry, find_confirmed_entry, offset_index_matches_log, time_index_matches_log};
use super::indexer::{Readability, index_log};
use super::offset_index::{IndexEntry, OffsetIndex};
use super::sparse_index::SparseIndex;
use super::time_index::TimeIndex;
use crate::error::{Corruption, Error, Result};
use crate::segment::log_file::LogFile;
use crate::segment::validator::BatchValidator;
use crate::types::{Offset, Timestamp};
use crate::util::sync::{self, ArcCell, Mutex};

/// The offset index and the time index, shared by the writer and the readers of a segment.
#[derive(Debug)]
pub(crate) struct IndexCache {
    indexes: ArcCell<LoadedIndexes>,
    /// This lock also serializes loading, rebuilding and replacing the indexes. It is held during I/O, but not needed
    /// to use or append to indexes that are already loaded.
    state: Mutex<IndexState>,
    /// Whether a reader has found a wrong entry in the files, and was not allowed to rebuild them.
    is_damaged: AtomicBool,
}

/// Decides whether a reader rebuilds the indexes when an entry does not match the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexState {
    /// The indexes are those in the files, which may be corrupt. A reader rebuilds them.
    Stored,
    /// They were rebuilt from the log. A wrong entry means that the log is corrupt, so another rebuild would not help.
    Rebuilt,
    /// Like `Rebuilt`, but they lack the entries of batches that the disk could not read.
    PartlyRebuilt,
    /// The writer appends to them, so a reader must not replace them.
    Active,
}

/// The current indexes of a segment. Each is `None` until it is loaded.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadedIndexes {
    pub(crate) offset_index: Option<Arc<OffsetIndex>>,
    pub(crate) time_index: Option<Arc<TimeIndex>>,
    /// The largest timestamp, if this process has written the whole segment and sealed it.
    pub(crate) sealed_timestamp: Option<Timestamp>,
}

impl LoadedIndexes {
    pub(crate) const fn new(offset_index: Arc<OffsetIndex>, time_index: Arc<TimeIndex>) -> Self {
        Self { offset_index: Some(offset_index), time_index: Some(time_index), sealed_timestamp: None }
    }

    fn has_entries_in_memory(&self) -> bool {
        self.offset_index.as_ref().is_some_and(|index| index.0.has_entries_in_memory())
            || self.time_index.as_ref().is_some_and(|index| index.0.has_entries_in_memory())
    }

    fn has_file_only_entries(&self) -> bool {
        self.offset_index.as_ref().is_some_and(|index| index.0.file_only_len() > 0)
            || self.time_index.as_ref().is_some_and(|index| index.0.file_only_len() > 0)
    }

    /// Returns the offset index if it is loaded, and the part of it that lookups from `from` onwards read is checked.
    fn offset_index_checked_from(&self, from: Offset) -> Option<&Arc<OffsetIndex>> {
        let index = self.offset_index.as_ref()?;
        if index.0.is_checked_from(from) { Some(index) } else { None }
    }

    /// Like [`Self::offset_index_checked_from`], for the time index.
    fn time_index_checked_from(&self, from: Timestamp) -> Option<&Arc<TimeIndex>> {
        let index = self.time_index.as_ref()?;
        if index.0.is_checked_from(from) { Some(index) } else { None }
    }
}

impl IndexCache {
    pub(crate) fn new(indexes: LoadedIndexes) -> Self {
        Self {
            indexes: ArcCell::new(sync::Arc::new(indexes)),
            state: Mutex::new(IndexState::Stored),
            is_damaged: AtomicBool::new(false),
        }
    }

    /// Returns the offset index, loading or rebuilding it on first use.
    pub(crate) fn offset_index(&self, log: &LogFile, validator: &BatchValidator<'_>) -> Result<Arc<OffsetIndex>> {
        self.offset_index_from(log, validator, Offset::ZERO)
    }

    /// Like [`Self::offset_index`], for looking up only `from` and later offsets. If `from` is recent, only the end of
    /// a large index is checked. `Offset::MAX` thus gives the cheapest load.
    pub(crate) fn offset_index_from(
        &self,
        log: &LogFile,
        validator: &BatchValidator<'_>,
        from: Offset,
    ) -> Result<Arc<OffsetIndex>> {
        if let Some(offset_index) = self.indexes.load().offset_index_checked_from(from) {
            return Ok(Arc::clone(offset_index));
        }
        let mut state = self.state.lock();
        let mut indexes = LoadedIndexes::clone(&self.indexes.load());
        // Another thread may have loaded the index meanwhile.
        if let Some(offset_index) = indexes.offset_index_checked_from(from) {
            return Ok(Arc::clone(offset_index));
        }
        let Ok(Some(offset_index)) = load_offset_index(log, from) else {
            let (offset_index, _) = self.rebuild(log, validator, &mut state)?;
            return Ok(offset_index);
        };
        indexes.offset_index = Some(Arc::clone(&offset_index));
        self.indexes.store(sync::Arc::new(indexes));
        Ok(offset_index)
    }

    /// Returns the offset index entry from which to scan for `offset`. The caller must compare it with the log.
    pub(crate) fn lookup(&self, log: &LogFile, validator: &BatchValidator<'_>, offset: Offset) -> Result<IndexEntry> {
        if let Some(offset_index) = self.indexes.load().offset_index_checked_from(offset)
            && let Ok(entry) = offset_index.try_lookup(offset)
        {
            return Ok(entry);
        }
        match self.offset_index_from(log, validator, offset)?.try_lookup(offset) {
            Ok(entry) => Ok(entry),
            Err(_) => self.confirmed_entry(log, validator, |entry| entry.offset <= offset),
        }
    }

    /// Returns the last offset index entry that satisfies `predicate` and matches the log, or else the start of the
    /// segment. `predicate` must hold for a prefix of the entries. A wrong entry causes a rebuild.
    pub(crate) fn confirmed_entry(
        &self,
        log: &LogFile,
        validator: &BatchValidator<'_>,
        predicate: impl Fn(IndexEntry) -> bool,
    ) -> Result<IndexEntry> {
        // The loop repeats only after a rebuild, and `try_rebuild` does not rebuild the result again.
        loop {
            let offset_index = self.offset_index_from(log, validator, Offset::MAX)?;
            let earlier = match find_confirmed_entry(log, &offset_index, &predicate).map_err(|e| log.read_error(e))? {
                ConfirmedEntry::Exact(entry) => return Ok(entry),
                ConfirmedEntry::BeforeDamage(entry) => entry,
            };
            let was_rebuilt = self.try_rebuild(log, validator)?;
            if !was_rebuilt {
                return Ok(earlier);
            }
        }
    }

    /// Returns the time index, loading or rebuilding it on first use.
    pub(crate) fn time_index(&self, log: &LogFile, validator: &BatchValidator<'_>) -> Result<Arc<TimeIndex>> {
        // Check the whole offset index first. A later check could rebuild both indexes, and leave the caller with an
        // outdated time index.
        self.offset_index(log, validator)?;
        self.time_index_from(log, validator, Timestamp(i64::MIN))
    }

    /// Like [`Self::time_index`], for looking up only `from` and later timestamps.
    pub(crate) fn time_index_from(
        &self,
        log: &LogFile,
        validator: &BatchValidator<'_>,
        from: Timestamp,
    ) -> Result<Arc<TimeIndex>> {
        if let Some(time_index) = self.indexes.load().time_index_checked_from(from) {
            return Ok(Arc::clone(time_index));
        }
        let offset_index = self.offset_index_from(log, validator, Offset::MAX)?;
        let mut state = self.state.lock();
        let mut indexes = LoadedIndexes::clone(&self.indexes.load());
        // Another thread may have loaded the index meanwhile.
        if let Some(time_index) = indexes.time_index_checked_from(from) {
            return Ok(Arc::clone(time_index));
        }
        let Ok(Some(time_index)) = load_time_index(log, &offset_index, from) else {
            let (_, time_index) = self.rebuild(log, validator, &mut state)?;
            return Ok(time_index);
        };
        indexes.time_index = Some(Arc::clone(&time_index));
        self.indexes.store(sync::Arc::new(indexes));
        Ok(time_index)
    }

    /// Fails if the loaded indexes lack entries, because part of the log was unreadable.
    pub(crate) fn check_complete(&self, log: &LogFile) -> Result<()> {
        if *self.state.lock() == IndexState::PartlyRebuilt {
            return Err(Error::CorruptFile { path: log.path(), reason: Corruption::Unreadable });
        }
        Ok(())
    }

    pub(crate) fn loaded_offset_index(&self) -> Option<Arc<OffsetIndex>> {
        self.indexes.load().offset_index.clone()
    }

    pub(crate) fn sealed_timestamp(&self) -> Option<Timestamp> {
        self.indexes.load().sealed_timestamp
    }

    /// Builds both indexes from the log, writes them to disk if possible, and publishes them.
    fn rebuild(
        &self,
        log: &LogFile,
        validator: &BatchValidator<'_>,
        state: &mut IndexState,
    ) -> Result<(Arc<OffsetIndex>, Arc<TimeIndex>)> {
        let (builder, readability) = index_log(log, validator).map_err(|e| log.read_error(e))?;
        let (offset_index, time_index) = builder.finish();
        let (offset_index, time_index) = match readability {
            // Do not store the time index. It lacks the timestamps of the corrupt batches, and would be wrong once
            // those batches are repaired.
            Readability::Complete if log.is_corrupt() => (spill_offset_index(offset_index), time_index),
            Readability::Complete => spill_indexes(offset_index, time_index),
            // Keep the files, which may describe batches that become readable again.
            Readability::Partial => (offset_index, time_index),
        };
        self.indexes.store(sync::Arc::new(LoadedIndexes::new(Arc::clone(&offset_index), Arc::clone(&time_index))));
        self.is_damaged.store(false, Ordering::Relaxed);
        *state = match readability {
            Readability::Complete => IndexState::Rebuilt,
            Readability::Partial => IndexState::PartlyRebuilt,
        };
        Ok((offset_index, time_index))
    }

    /// Rebuilds the indexes after an entry turned out to be wrong. Returns whether it did.
    ///
    /// A reader does not rebuild indexes that have already been rebuilt, or that the writer is appending to. It only
    /// sets [`Self::is_damaged`], which makes the writer rebuild the indexes of the active segment later. The flag is
    /// not set if all entries are in memory, because damage to a file then cannot be the cause.
    pub(crate) fn try_rebuild(&self, log: &LogFile, validator: &BatchValidator<'_>) -> Result<bool> {
        let mut state = self.state.lock();
        if *state != IndexState::Stored {
            self.is_damaged.fetch_or(self.has_file_only_entries(), Ordering::Relaxed);
            return Ok(false);
        }
        self.rebuild(log, validator, &mut state)?;
        Ok(true)
    }

    /// Rebuilds the indexes in any state. The caller is the writer, and must not append to the previous ones.
    pub(crate) fn rebuild_for_writer(&self, log: &LogFile) -> Result<()> {
        self.rebuild(log, &BatchValidator::new(log.base_offset), &mut self.state.lock())?;
        Ok(())
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub(crate) fn has_file_only_entries(&self) -> bool {
        self.indexes.load().has_file_only_entries()
    }

    /// Keeps the readers of this cache from rebuilding the index files. A writer calls this when it gives the segment a
    /// new reader with a cache of its own, and is about to change the files through that one.
    pub(crate) fn leave_to_writer(&self) {
        *self.state.lock() = IndexState::Active;
    }

    /// Drops the indexes of a sealed segment until they are next used. Keeps them if their files are incomplete,
    /// because the next use would then have to rebuild them from the whole log.
    pub(crate) fn unload(&self, log: &LogFile) {
        // Whoever holds the lock is using the indexes, and may be waiting for the disk.
        let Some(mut state) = self.state.try_lock() else { return };
        let indexes = LoadedIndexes::clone(&self.indexes.load());
        let is_complete = matches!(*state, IndexState::Stored | IndexState::Rebuilt) && !log.is_corrupt();
        if !is_complete || indexes.has_entries_in_memory() {
            return;
        }
        *state = IndexState::Stored;
        self.indexes.store(sync::Arc::new(LoadedIndexes { offset_index: None, time_index: None, ..indexes }));
    }

    /// Publishes the writer's indexes.
    pub(crate) fn replace(&self, indexes: LoadedIndexes, new_state: IndexState) {
        let mut state = self.state.lock();
        *state = new_state;
        self.indexes.store(sync::Arc::new(indexes));
    }
}

/// Loads the offset index, or returns `None` if its file is missing, malformed or does not match the log.
fn load_offset_index(log: &LogFile, from: Offset) -> io::Result<Option<Arc<OffsetIndex>>> {
    let Some(entries) = SparseIndex::load(log.base_offset, &log.files, from)? else { return Ok(None) };
    let index = OffsetIndex(entries);
    if !offset_index_matches_log(log, &index)? {
        return Ok(None);
    }
    Ok(Some(Arc::new(index)))
}

/// Loads the time index, or returns `None` if its file is missing, malformed or does not match the log.
fn load_time_index(log: &LogFile, offset_index: &OffsetIndex, from: Timestamp) -> io::Result<Option<Arc<TimeIndex>>> {
    let Some(entries) = SparseIndex::load(log.base_offset, &log.files, from)? else { return Ok(None) };
    let index = TimeIndex(entries);
    if !time_index_matches_log(log, &index, offset_index)? {
        return Ok(None);
    }
    Ok(Some(Arc::new(index)))
}

/// Writes the indexes to disk and releases their memory. An index that cannot be written stays in memory.
pub(crate) fn spill_indexes(
    offset_index: Arc<OffsetIndex>,
    mut time_index: Arc<TimeIndex>,
) -> (Arc<OffsetIndex>, Arc<TimeIndex>) {
    let offset_index = spill_offset_index(offset_index);
    if let Some(spilled) = time_index.0.spill() {
        time_index = Arc::new(TimeIndex(spilled));
    }
    (offset_index, time_index)
}

fn spill_offset_index(index: Arc<OffsetIndex>) -> Arc<OffsetIndex> {
    match index.0.spill() {
        Some(spilled) => Arc::new(OffsetIndex(spilled)),
        None => index,
    }
}
