//! Compares the indexes of a segment with its batches, in one pass.
//!
//! The verifier loads all entries with [`IndexVerifier::read`], and passes each batch of the segment to
//! [`IndexVerifier::check_batch`], which checks and removes the entries up to that batch. [`IndexVerifier::finish`]
//! then reports the entries that are left.
//!
//! A transaction index entry normally ends at its abort marker. Corruption can destroy the marker, and a repair then
//! keeps the entry. An entry with such a *lost marker* ends in an offset gap, or at a later batch.

use std::collections::VecDeque;
use std::path::Path;

use super::producer_verifier::ExpectedAbort;
use super::stored_state::StoredState;
use crate::error::{Corruption, Error, Result};
use crate::partition::producers::txn_index_checksums::ChecksumStatus;
use crate::record::header::BatchHeader;
use crate::segment::{AbortedTransaction, IndexEntry, OffsetIndex, TimeIndex, TimeIndexEntry, TxnIndex};
use crate::storage::Storage;
use crate::storage::checkpoint::read_all;
use crate::types::{Offset, Timestamp};
use crate::util::collections::SortedMap;

/// Enough for a transaction index entry for every batch of the largest segment.
const MAX_INDEX_BYTES: u64 = 1 << 30;

/// One of the three index files of a segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IndexKind {
    Offset,
    Time,
    Transaction,
}

impl IndexKind {
    const fn extension(self) -> &'static str {
        match self {
            Self::Offset => "index",
            Self::Time => "timeindex",
            Self::Transaction => "txnindex",
        }
    }

    const fn entry_bytes(self) -> usize {
        match self {
            Self::Offset => 8,
            Self::Time => 12,
            Self::Transaction => 34,
        }
    }
}

/// How a transaction index entry relates to the first batch that reaches the entry's last offset.
enum TxnEntryMatch {
    /// The entry ends in the offset gap before the batch. Its marker may have been there, so it cannot be checked.
    InGap,
    /// The entry ends in the batch, but the earlier batches rule out an aborted transaction with its offsets.
    Contradicted,
    /// The batch is a control batch of the entry's producer, and the entry ends at it.
    AtMarker,
    /// The entry ends in any other batch. Only a lost marker explains that.
    WithoutMarker,
}

impl TxnEntryMatch {
    fn of(entry: &AbortedTransaction, batch: &BatchHeader, expected: &ExpectedAbort) -> Self {
        let is_producers_marker = batch.is_control() && batch.producer_id() == Some(entry.producer_id);
        if entry.last_offset < batch.base_offset() {
            Self::InGap
        } else if !expected.may_start_at(entry.first_offset) {
            Self::Contradicted
        } else if is_producers_marker && entry.last_offset == batch.last_offset() {
            Self::AtMarker
        } else {
            Self::WithoutMarker
        }
    }
}

/// The index entries of one segment that no batch has matched yet.
#[derive(Default)]
pub(crate) struct IndexVerifier {
    offsets: VecDeque<IndexEntry>,
    times: VecDeque<TimeIndexEntry>,
    aborted: VecDeque<AbortedTransaction>,
    /// Whether a transaction index entry may have a lost marker.
    accepts_lost_markers: bool,
    /// The last entry of the offset index, kept so that `finish` can compare it with the end of the segment.
    last_offset_entry: Option<IndexEntry>,
    /// The largest timestamp of the batches so far.
    max_timestamp: Option<Timestamp>,
    /// The first problem of each index, by file extension.
    problems: SortedMap<&'static str, String>,
}

impl IndexVerifier {
    /// Reads the indexes of the segment at `log`. An offset or time index that is missing, or lacks its last entries
    /// because the disk was full, is valid: it is built on first use.
    ///
    /// A power loss can damage the files that need no sync: the offset index, the time index, and the checksums of
    /// the transaction indexes. Such damage is not reported, because the log validates these files before it uses them.
    pub(crate) fn read(storage: &dyn Storage, log: &Path, base: Offset, state: &StoredState) -> Result<Self> {
        let may_be_torn = state.may_have_seen_power_loss(base);
        let mut verifier = Self::default();
        if !may_be_torn {
            verifier.read_index(storage, log, base, IndexKind::Offset)?;
            verifier.read_index(storage, log, base, IndexKind::Time)?;
        }
        verifier.read_index(storage, log, base, IndexKind::Transaction)?;
        verifier.last_offset_entry = verifier.offsets.back().copied();

        let checksum = state.txn_checksums.check(base, verifier.aborted.make_contiguous());
        if checksum == ChecksumStatus::Mismatch && !may_be_torn {
            verifier.report(IndexKind::Transaction, "the entries do not match their checksum".to_owned());
        }
        let has_crashed = !state.is_clean && !state.is_imported;
        let may_have_lost_checksum = may_be_torn || has_crashed;
        verifier.accepts_lost_markers = match checksum {
            // The log wrote exactly these entries, so a missing marker is not the index's fault.
            ChecksumStatus::Match => true,
            ChecksumStatus::Mismatch => false,
            // Without a checksum, the only trace of a repair that has dropped a marker is an offset gap.
            ChecksumStatus::NotRecorded => may_have_lost_checksum && state.expected.has_had_gaps,
        };
        Ok(verifier)
    }

    fn read_index(&mut self, storage: &dyn Storage, log: &Path, base: Offset, kind: IndexKind) -> Result<()> {
        let parsed = match read_all(storage, &log.with_extension(kind.extension()), MAX_INDEX_BYTES) {
            // A kill has interrupted a write. The log rebuilds such an index when it needs it, like a missing one.
            Ok(Some(bytes)) if kind != IndexKind::Transaction && bytes.len() % kind.entry_bytes() != 0 => Ok(()),
            Ok(Some(bytes)) => self.parse(kind, base, &bytes),
            Ok(None) => Ok(()),
            Err(Error::CorruptFile { reason, .. }) => Err(reason),
            Err(error) => return Err(error),
        };
        if let Err(reason) = parsed {
            self.report(kind, reason.to_string());
        }
        Ok(())
    }

    fn parse(&mut self, kind: IndexKind, base: Offset, bytes: &[u8]) -> std::result::Result<(), Corruption> {
        let entry_bytes = kind.entry_bytes();
        // Ignore the zeros with which a broker preallocates the offset index and time index of its active segment.
        let used = match bytes.iter().rposition(|byte| *byte != 0) {
            Some(last_nonzero) => (last_nonzero + 1).next_multiple_of(entry_bytes),
            None => 0,
        };
        let entries = bytes.get(..used).unwrap_or(bytes);
        match kind {
            IndexKind::Offset => self.offsets = OffsetIndex::from_bytes(base, entries)?.entries().into(),
            IndexKind::Time => self.times = TimeIndex::from_bytes(base, entries)?.entries().into(),
            IndexKind::Transaction => self.aborted = TxnIndex::from_bytes(base, bytes)?.entries().into(),
        }
        Ok(())
    }

    /// Checks and removes the index entries up to and including the batch at byte `position`.
    pub(super) fn check_batch(&mut self, position: u64, header: &BatchHeader, expected: &ExpectedAbort) {
        self.check_offset_entries(position, header);
        self.check_time_entries(header);
        self.check_txn_entries(header, expected);
    }

    fn check_offset_entries(&mut self, position: u64, header: &BatchHeader) {
        // An entry at a lower position points between two batch headers. One entry can cover several batches that were
        // appended together, so its offset may lie after this batch.
        while let Some(entry) = self.offsets.pop_front_if(|entry| entry.position <= position) {
            if entry.position != position || entry.offset < header.base_offset() {
                self.report_offset_entry(entry);
            }
        }
    }

    fn check_time_entries(&mut self, header: &BatchHeader) {
        // An entry holds the segment's largest timestamp up to its offset. A broker's entry may point to any offset
        // within the batch, so only the timestamp is compared.
        self.max_timestamp = self.max_timestamp.max(header.max_timestamp());
        while let Some(entry) = self.times.pop_front_if(|entry| entry.offset <= header.last_offset()) {
            if Some(entry.timestamp) != self.max_timestamp {
                self.report_time_entry(entry);
            }
        }
    }

    fn check_txn_entries(&mut self, header: &BatchHeader, expected: &ExpectedAbort) {
        let last = header.last_offset();
        // Set if this batch is an abort marker that the index must list, until such an entry is found.
        let mut needs_entry = expected.requires_entry();
        while let Some(entry) = self.aborted.pop_front_if(|entry| entry.last_offset <= last) {
            match TxnEntryMatch::of(&entry, header, expected) {
                TxnEntryMatch::InGap => {}
                TxnEntryMatch::Contradicted => {
                    let AbortedTransaction { first_offset, last_offset, .. } = entry;
                    let description = format!("offsets {first_offset}..{last_offset} are not an aborted transaction");
                    self.report(IndexKind::Transaction, description);
                }
                TxnEntryMatch::AtMarker => {
                    if expected.is_covered_by(&entry) {
                        needs_entry = false;
                    }
                }
                TxnEntryMatch::WithoutMarker => {
                    if !self.accepts_lost_markers {
                        self.report_txn_entry(entry);
                    }
                }
            }
        }
        if needs_entry {
            self.report(IndexKind::Transaction, format!("no entry matches the abort marker at offset {last}"));
        }
    }

    /// Returns the problems by file extension. `end` is the offset at which the segment ends.
    pub(crate) fn finish(mut self, end: Offset) -> SortedMap<&'static str, String> {
        if let Some(entry) = self.offsets.pop_front() {
            self.report_offset_entry(entry);
        } else if let Some(entry) = self.last_offset_entry
            && entry.offset >= end
        {
            self.report_offset_entry(entry);
        }
        if let Some(entry) = self.times.pop_front() {
            self.report_time_entry(entry);
        }
        // A remaining entry below `end` is in an offset gap after the last batch, where its marker may have been.
        if let Some(entry) = self.aborted.pop_back()
            && entry.last_offset >= end
            && !self.accepts_lost_markers
        {
            self.report_txn_entry(entry);
        }
        self.problems
    }

    fn report_offset_entry(&mut self, entry: IndexEntry) {
        self.report(IndexKind::Offset, format!("no batch matches offset {} at byte {}", entry.offset, entry.position));
    }

    fn report_time_entry(&mut self, entry: TimeIndexEntry) {
        let description = format!(
            "the max timestamp up to offset {} is not {} (milliseconds since the Unix epoch)",
            entry.offset, entry.timestamp
        );
        self.report(IndexKind::Time, description);
    }

    fn report_txn_entry(&mut self, entry: AbortedTransaction) {
        let description =
            format!("no abort marker at offset {} for producer {}", entry.last_offset, entry.producer_id.0);
        self.report(IndexKind::Transaction, description);
    }

    fn report(&mut self, kind: IndexKind, description: String) {
        self.problems.entry(kind.extension()).or_insert(description);
    }
}
