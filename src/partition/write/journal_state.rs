//! Tracks a partition's entries in the log's journal, which makes the appends of many partitions durable with one
//! fsync. Each entry is a copy of the *tail*, the unsynced end of the active segment. It carries the id of the
//! partition's *stamp*, an empty file in the partition's directory. After a crash, an entry is replayed only if its
//! stamp still exists, so removing the stamp invalidates all entries. See [`crate::partition::journal`] for the
//! invariants.

use std::ops::Range;

use bytes::Bytes;

use crate::error::Result;
use crate::partition::journal::{Entry, Journal, JournalStamp};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::record::header::{BatchHeader, verify_checksum};
use crate::segment::SegmentReader;
use crate::types::Offset;

/// The part of a partition that depends on the journal. Guarded by the writer lock.
#[derive(Default)]
pub(crate) struct JournalState {
    /// The stamp, which exists from the first entry until the log is rewritten, reopened or closed.
    stamp: Option<JournalStamp>,
    /// The byte position in the active segment at which the next entry starts. Earlier bytes are durable, or are part
    /// of a segment sync or journal commit in progress. A lower position only copies more bytes.
    tail_start: u64,
    /// The offsets that have been copied to the journal but are not synced in the segment. All of them are in the
    /// active segment, except just after a roll, when they can be in the previous segment until that one is synced.
    journal_only: Option<Range<Offset>>,
}

impl JournalState {
    pub(crate) const fn has_stamp(&self) -> bool {
        self.stamp.is_some()
    }

    /// Returns the first offset that may be durable only in the journal.
    pub(crate) fn journal_only_start(&self) -> Option<Offset> {
        self.journal_only.as_ref().map(|offsets| offsets.start)
    }

    /// Returns the number of bytes in `active` that no segment sync or journal commit has covered.
    pub(crate) fn tail_bytes(&self, active: &SegmentReader) -> u64 {
        active.size().saturating_sub(self.tail_start)
    }

    pub(crate) const fn set_tail_start(&mut self, position: u64) {
        self.tail_start = position;
    }

    /// Returns an entry for the tail of `active`, and creates the stamp if there is none. `unsynced` is the range from
    /// the synced offset to the log end offset.
    ///
    /// Returns `None` if the tail is empty, unreadable or corrupt, if no entry can hold it, or if the stamp cannot be
    /// created. A new stamp is not durable until the directory is synced.
    pub(crate) fn take_tail(
        &mut self,
        journal: &Journal,
        dir: &PartitionDir,
        active: &SegmentReader,
        unsynced: Range<Offset>,
    ) -> Option<Entry> {
        // The first tail can include old batches. In a corrupt segment, one of them may have a damaged base offset,
        // which no checksum would reveal. If the batch were then repaired, a replay of the entry would damage it again.
        if active.is_corrupt() {
            return None;
        }
        let len = self.tail_bytes(active);
        let data = self.read_tail(active, len)?;
        if !Entry::can_hold(&data) {
            return None;
        }
        let position = u32::try_from(self.tail_start).ok()?;
        let stamp_id = if let Some(stamp) = &self.stamp {
            stamp.id
        } else {
            let stamp = journal.new_stamp(&dir.path);
            let is_created = dir.storage.create(&stamp.path(), 0).is_ok();
            if !is_created {
                return None;
            }
            let id = stamp.id;
            self.stamp = Some(stamp);
            id
        };
        self.tail_start += len;
        let journal_only_start = self.journal_only_start().unwrap_or(unsynced.start);
        self.journal_only = Some(journal_only_start..unsynced.end);
        Some(Entry { stamp_id, base_offset: active.base_offset(), position, data })
    }

    /// Reads the tail of `active`, which should have `len` bytes. Returns `None` if it is empty, unreadable or corrupt.
    fn read_tail(&self, active: &SegmentReader, len: u64) -> Option<Bytes> {
        let data = active.log_file().read(self.tail_start..active.size()).ok()?;
        // If writing back the tail has failed, the operating system may have discarded it. The segment's own sync then
        // reports the error.
        let is_intact = len > 0 && data.len() as u64 == len && has_only_valid_batches(&data);
        if is_intact { Some(data) } else { None }
    }

    /// Records that the segments are synced below `end`.
    pub(crate) fn mark_synced(&mut self, end: Offset) {
        let Some(offsets) = &self.journal_only else { return };
        let remaining = offsets.start.max(end)..offsets.end;
        self.journal_only = if remaining.is_empty() { None } else { Some(remaining) };
    }

    /// Removes the stamp and syncs the directory, so that the existing entries are never replayed. The segments must
    /// already be synced.
    pub(crate) fn remove_stamp(&mut self, dir: &PartitionDir) -> Result<()> {
        let Some(stamp) = self.stamp.take() else { return Ok(()) };
        stamp.remove(&*dir.storage)
    }
}

fn has_only_valid_batches(mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        let Ok(header) = BatchHeader::parse(bytes) else { return false };
        let Ok(size) = usize::try_from(header.size()) else { return false };
        let Some((batch, rest)) = bytes.split_at_checked(size) else { return false };
        if verify_checksum(batch, &header).is_err() {
            return false;
        }
        bytes = rest;
    }
    true
}
