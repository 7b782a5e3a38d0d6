//! Reads the journal, and writes its entries back into the segments or compares them with the segments.
//!
//! Each entry of the journal is a copy of bytes that were appended to a segment. It carries the id of a *stamp*: an
//! empty file in the partition's directory, with that id in its name. The entry applies only while the stamp exists.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::leftover_files::files_with_suffix;
use super::stale_journal_entries::are_stale;
use crate::error::{Corruption, Error, LogDirProblem, Result};
use crate::partition::journal::{Entry, FILE_NAMES, JournalStamp, LogStamps, VERSION, check_exists};
use crate::partition::metadata::inventory::Inventory;
use crate::segment::SegmentFileName;
use crate::storage::checkpoint::{framed, read_all, write_and_rename};
use crate::storage::directory::{list, sync_directory};
use crate::storage::rewriter::Rewriter;
use crate::storage::unreadable::read_or_zeros;
use crate::storage::{Storage, StorageFile};
use crate::types::Offset;
use crate::util::collections::SortedMap;
use crate::util::trace;

/// The maximum size of one of the two files: half of the largest configurable journal.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// The journal entries that belong to a given set of stamps.
pub(crate) struct JournalContents {
    /// The entries by stamp id, sorted by segment and position.
    entries: SortedMap<u64, Vec<Entry>>,
    /// Whether entries may be lost, because one of the journal's files is missing or partly unreadable.
    is_incomplete: bool,
}

/// The entries of one stamp for one segment.
struct SegmentEntries<'a> {
    base_offset: Offset,
    /// The path of the segment's `.log` file.
    path: PathBuf,
    entries: &'a [Entry],
}

impl JournalContents {
    /// Reads the entries of `stamps` from the journal in a log directory. A missing file counts as empty.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path, stamps: &[JournalStamp]) -> Result<Self> {
        let mut entries: SortedMap<_, _> = stamps.iter().map(|stamp| (stamp.id, Vec::new())).collect();
        let mut is_incomplete = false;
        if stamps.is_empty() {
            return Ok(Self { entries, is_incomplete });
        }
        for name in FILE_NAMES {
            let path = directory.join(name);
            let file = match read_all(storage, &path, MAX_FILE_BYTES) {
                Ok(Some(file)) => file,
                Ok(None) => {
                    is_incomplete = true;
                    continue;
                }
                Err(Error::CorruptFile { reason: Corruption::Unreadable, .. }) => {
                    is_incomplete = true;
                    salvage(storage, &path).map_err(|error| Error::io("read", &path, error))?
                }
                Err(error) => return Err(error),
            };
            let header_bytes = file.slice(..framed::HEADER_BYTES.min(file.len()));
            let header = framed::unframe(&header_bytes, VERSION).map_err(|error| error.with_path(&path));
            // The entries have their own checksums, so a torn or corrupt header does not matter.
            if let Err(error @ Error::UnsupportedVersion { .. }) = header {
                return Err(error);
            }
            for entry in Entry::decode_all(&file, |id| entries.contains_key(&id)) {
                entries.entry(entry.stamp_id).or_default().push(entry);
            }
        }
        for entries in entries.values_mut() {
            entries.sort_by_key(|entry| (entry.base_offset, entry.position));
        }
        Ok(Self { entries, is_incomplete })
    }

    /// Writes a stamp's entries into the segments, syncs them, and removes the stamp. An interrupted call can be
    /// repeated. Entries whose segment is lost, or that describe another version of it, are set aside instead.
    ///
    /// If a file of the journal or the active segment was lost, the stamp can be the only evidence of that. The stamp
    /// is then kept, and the partition's recovery removes it after recording the loss.
    ///
    /// `open_file` returns a segment's `.log` file if this process already has it open.
    pub(crate) fn replay(
        &self,
        storage: &dyn Storage,
        stamp: &JournalStamp,
        open_file: &dyn Fn(Offset) -> Option<Arc<dyn StorageFile>>,
    ) -> Result<()> {
        let mut keeps_stamp = self.is_incomplete;
        for SegmentEntries { base_offset, path, entries } in self.segments(stamp) {
            let opened = match open_file(base_offset) {
                Some(file) => Ok(file),
                None => storage.open(&path, 0),
            };
            let file = match opened {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    if is_lost_active_segment(storage, &stamp.directory, base_offset)? {
                        set_aside(storage, stamp, &path, entries)?;
                        keeps_stamp = true;
                    }
                    continue;
                }
                Err(error) => return Err(Error::io("open", &path, error)),
            };
            if are_stale(storage, &path, &*file, entries)? {
                set_aside(storage, stamp, &path, entries)?;
                continue;
            }
            write_and_sync(storage, &path, &*file, entries)
                .map_err(|error| Error::io("replay the journal into", &path, error))?;
        }
        if keeps_stamp {
            return Ok(());
        }
        stamp.remove(storage)
    }

    /// Returns whether a replay of the stamp's entries would leave the segments unchanged.
    fn matches_segments(&self, storage: &dyn Storage, stamp: &JournalStamp) -> Result<bool> {
        for SegmentEntries { base_offset, path, entries } in self.segments(stamp) {
            let file = match storage.open_read_only(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    if is_lost_active_segment(storage, &stamp.directory, base_offset)? {
                        return Ok(false);
                    }
                    continue;
                }
                result => result.map_err(|error| Error::io("open", &path, error))?,
            };
            // A replay skips stale entries, which describe another version of the segment.
            if are_stale(storage, &path, &*file, entries)? {
                continue;
            }
            for Entry { position, data, .. } in entries {
                let start = u64::from(*position);
                let stored = file.read(start..start + data.len() as u64);
                if stored.map_err(|error| Error::io("read", &path, error))? != data {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Returns the entries of `stamp`, grouped by segment.
    fn segments<'a>(&'a self, stamp: &'a JournalStamp) -> impl Iterator<Item = SegmentEntries<'a>> {
        let entries: &[Entry] = match self.entries.get(&stamp.id) {
            Some(entries) => entries,
            None => &[],
        };
        entries.chunk_by(|a, b| a.base_offset == b.base_offset).map(|entries| {
            let base_offset = entries[0].base_offset;
            let path = SegmentFileName::log(base_offset).path_in(&stamp.directory);
            SegmentEntries { base_offset, path, entries }
        })
    }
}

/// Reads a file, with zeros in place of its unreadable blocks.
fn salvage(storage: &dyn Storage, path: &Path) -> io::Result<Bytes> {
    let file = storage.open_read_only(path)?;
    read_or_zeros(&*file, 0..file.len()?.min(MAX_FILE_BYTES))
}

/// Returns whether the missing segment at `base` was the active one, and a reboot has left its last records only in the
/// journal.
///
/// A missing segment that has a successor needs no journal entries. It was synced, and recovery finds out by itself
/// whether it was lost or deleted by retention.
fn is_lost_active_segment(storage: &dyn Storage, directory: &Path, base: Offset) -> Result<bool> {
    let segments = files_with_suffix(&list(storage, directory)?, ".log");
    if segments.iter().any(|(other, _)| *other > base) {
        return Ok(false);
    }
    Ok(!Inventory::read(storage, directory)?.is_from_current_boot(storage))
}

/// Durably saves the batches of `entries` in a `.kept` file beside their segment.
fn set_aside(storage: &dyn Storage, stamp: &JournalStamp, segment: &Path, entries: &[Entry]) -> Result<()> {
    let path = segment.with_extension(format!("journal-{:016x}.kept", stamp.id));
    trace::warn!(
        trace::Fields::of_partition_file(&path),
        "setting aside journal entries whose segment is missing, or is another copy"
    );
    let batches: Vec<&[u8]> = entries.iter().map(|entry| entry.data.as_ref()).collect();
    write_and_rename(storage, &path, &batches.concat())?;
    sync_directory(storage, &stamp.directory)
}

/// Writes `entries` into a segment's `.log` file, and syncs it.
fn write_and_sync(storage: &dyn Storage, path: &Path, file: &dyn StorageFile, entries: &[Entry]) -> io::Result<()> {
    let mut rewriter = Rewriter::new(storage, path, file);
    // A gap before an entry means that synced bytes were lost, which recovery reports when it finds the zeros.
    for entry in entries {
        let position = u64::from(entry.position);
        file.extend(position)?;
        rewriter.write(position, &entry.data)?;
    }
    file.sync()
}

/// The partitions whose segments lack data that is in the journal, as after a power loss. Code that reads a log without
/// recovering it must reject these partitions, to avoid missing acknowledged records.
#[derive(Debug, Default)]
pub(crate) struct PendingReplays(OnceLock<Vec<JournalStamp>>);

impl PendingReplays {
    /// Fails if the partition in `directory` needs a replay of the journal in `log_directory`. Another process may have
    /// the log open.
    ///
    /// The journal is read only once, when the first partition with a stamp is checked.
    pub(crate) fn check(&self, storage: &dyn Storage, log_directory: &Path, directory: &Path) -> Result<()> {
        // If the partition cannot be listed, the caller cannot read it either.
        let stamps = JournalStamp::find(directory, &storage.list(directory).unwrap_or_default());
        if stamps.is_empty() {
            return Ok(());
        }
        let pending = self.get_or_find(storage, log_directory)?;
        // A stamp that has since been removed needs no replay. The process that has the log open removes it after a
        // replay, and also before any change that makes the segments differ from the journal.
        let is_pending =
            |stamp: &JournalStamp| pending.iter().any(|other| other.id == stamp.id) && !stamp.is_removed(storage);
        if stamps.iter().any(is_pending) {
            return Err(Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::UnreplayedJournal });
        }
        Ok(())
    }

    /// Returns the result of [`Self::find`], which is cached once it has succeeded.
    fn get_or_find(&self, storage: &dyn Storage, log_directory: &Path) -> Result<&[JournalStamp]> {
        if let Some(pending) = self.0.get() {
            return Ok(pending);
        }
        let found = Self::find(storage, log_directory)?;
        Ok(self.0.get_or_init(|| found))
    }

    /// Returns the stamps whose entries differ from the segments, or may do so.
    fn find(storage: &dyn Storage, log_directory: &Path) -> Result<Vec<JournalStamp>> {
        let Some(LogStamps { mut stamps, .. }) = LogStamps::find(storage, log_directory)? else {
            return Ok(Vec::new());
        };
        let contents = JournalContents::read(storage, log_directory, &stamps)?;
        // An incomplete journal has a missing file or unreadable blocks. In the first case `check_exists` fails, and
        // the read-only log and the verifier call it themselves to report that. Unreadable blocks may hold entries of
        // any stamp, so all stamps then count as pending.
        let is_unreadable = contents.is_incomplete && check_exists(storage, log_directory, &stamps).is_ok();
        if is_unreadable {
            return Ok(stamps);
        }
        stamps.retain(|stamp| match contents.matches_segments(storage, stamp) {
            Ok(matches) => !matches,
            // A segment that cannot be read may lack data too.
            Err(_) => true,
        });
        Ok(stamps)
    }
}
