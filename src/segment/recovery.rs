//! Segment recovery: verifies the batches and rebuilds the indexes in one pass. It can skip an [`IndexedPrefix`], which
//! is the start of a segment whose index entries are known to be intact.
//!
//! Recovery does not modify the `.log`. It reports where the valid data ends and why, and the partition decides what to
//! truncate. It checks the CRC, the header fields, and the order and range of offsets, then runs the caller's
//! [`RecoveryChecks`]. It does not decompress records.
//!
//! The offset and time indexes are rebuilt and written here. An index that cannot be written stays in memory. The
//! transaction index entries are returned for `Segment::recover_after` to write.
//!
//! ```text
//!  Active   | valid ............ | first invalid batch ... |         stops, and describes the tail
//!           0               valid_bytes
//!  Sealed   | valid | corrupt | valid | corrupt | valid    |         continues; all valid batches are indexed
//! ```

use std::io;
use std::ops::Range;

use super::bounds::ReadBounds;
use super::file_scan::FileScan;
use super::index::cache::{LoadedIndexes, spill_indexes};
use super::index::checkpoint::IndexedPrefix;
use super::index::indexer::IndexBuilder;
use super::index::source::IndexSource;
use super::index::txn_index::AbortedTransaction;
use super::log_file::LogFile;
use super::scan::{BatchCursor, RECOVERY_CHUNK_BYTES};
use crate::error::{Corruption, Result};
use crate::record::header::BatchHeader;
use crate::types::{Offset, Timestamp};

/// A hook for validating batches and rebuilding partition state during segment recovery.
pub(crate) trait RecoveryChecks {
    /// Checks a batch whose CRC and offsets are valid. `bytes` is the whole batch as stored at byte `position`.
    ///
    /// Returns an entry for the transaction index if the batch is the abort marker of a transaction that wrote data.
    ///
    /// # Errors
    ///
    /// Return a [`Corruption`] to make recovery treat the batch as corrupt, for example because its leader epoch is
    /// wrong.
    fn check_batch(
        &mut self,
        position: u64,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> std::result::Result<Option<AbortedTransaction>, Corruption>;
}

/// Accepts every batch and reports no aborted transactions.
#[cfg(any(test, feature = "internals"))]
impl RecoveryChecks for () {
    fn check_batch(
        &mut self,
        _position: u64,
        _header: &BatchHeader,
        _bytes: &[u8],
    ) -> std::result::Result<Option<AbortedTransaction>, Corruption> {
        Ok(None)
    }
}

/// Determines how recovery handles a corrupt batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryMode {
    /// Stops at the first corrupt batch, unless it is unreadable or lies below `RecoveryOptions::holes_possible_from`,
    /// and the scan can resume after it. Used for the active segment, whose tail may be torn.
    Active,
    /// Reports each corrupt range and continues after it. Used for segments that must not be truncated.
    Sealed,
}

/// Options for [`Segment::recover_after`](super::Segment::recover_after).
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecoveryOptions {
    /// Whether to stop or continue at a corrupt batch.
    pub(crate) mode: RecoveryMode,
    /// Whether each batch must start at the offset after the previous batch.
    pub(crate) contiguous: bool,
    /// The base offset of the next segment, or `None` for the last segment.
    pub(crate) next_base_offset: Option<Offset>,
    /// The offset from which a crash may have left a hole: a partly written batch that is followed by valid ones.
    ///
    /// Below this offset there are no holes, so an invalid batch that is followed by a valid one must have been
    /// corrupted after it was written. Recovery continues after such a batch even in [`RecoveryMode::Active`].
    ///
    /// Suppose that this offset is 100. An invalid batch at offset 80 becomes a corrupt range, and the valid batches
    /// after it stay in the log. An invalid batch at 120 starts the invalid tail, even if valid batches follow it.
    pub(crate) holes_possible_from: Offset,
    /// For the last segment, an earlier log end offset, which helps to detect a corrupt base offset in the last batch.
    /// See [`FileScan::set_synced_offset`].
    pub(crate) synced_offset: Offset,
}

#[cfg(any(all(test, not(loom)), feature = "internals"))]
impl RecoveryOptions {
    /// Returns options for verifying the entire active segment. Offset gaps are allowed.
    pub(crate) const fn active() -> Self {
        Self {
            mode: RecoveryMode::Active,
            contiguous: false,
            holes_possible_from: Offset::ZERO,
            synced_offset: Offset::ZERO,
            next_base_offset: None,
        }
    }

    /// Returns options for verifying an entire sealed segment whose successor starts at `next_base_offset`. Offset gaps
    /// are allowed.
    pub(crate) const fn sealed(next_base_offset: Offset) -> Self {
        Self { mode: RecoveryMode::Sealed, next_base_offset: Some(next_base_offset), ..Self::active() }
    }
}

/// The part of an active segment from its first invalid batch to the end of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InvalidTail {
    /// The byte position of the first invalid batch.
    pub(crate) position: u64,
    /// The reason the batch is invalid.
    pub(crate) reason: Corruption,
    /// Whether the tail contains only zeros, as left by preallocation.
    pub(crate) all_zeros: bool,
    pub(crate) cause: TailCause,
    /// The magic byte, if the tail starts with a valid message in Kafka's v0 or v1 format.
    pub(crate) legacy_magic: Option<i8>,
    /// The end offset of the valid batches that seem to follow the invalid one. They may be part of a record's value,
    /// so the scan does not accept them. It is set only if the invalid batch is unreadable, or lies below
    /// [`RecoveryOptions::holes_possible_from`].
    pub(crate) apparent_end: Option<Offset>,
}

/// The most harmless explanation of an [`InvalidTail`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TailCause {
    /// A killed process can have left the tail: at most the start of a batch, and then only zeros.
    InterruptedWrite,
    /// A write that failed can have left the tail: a single batch, any parts of which may be missing.
    FailedWrite,
    /// Only a power loss or corruption explains it.
    Other,
}

/// A corrupt range that recovery leaves in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentCorruption {
    /// The byte position at which the corruption starts.
    pub(crate) position: u64,
    /// The offsets that cannot be read.
    pub(crate) offsets: Range<Offset>,
    /// The kind of corruption.
    pub(crate) reason: Corruption,
}

/// The result of [`Segment::recover_after`](super::Segment::recover_after).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentRecovery {
    /// The position at which `invalid_tail` starts, or the file size if there is none. The bytes before it may include
    /// `corrupt_ranges`.
    pub(crate) valid_bytes: u64,
    /// The offset after the last valid batch, if any.
    pub(crate) next_offset: Option<Offset>,
    /// The largest timestamp in the valid batches.
    pub(crate) max_timestamp: Option<Timestamp>,
    /// The number of batches that passed verification.
    pub(crate) batches: u64,
    /// The data after the valid prefix, if any. In [`RecoveryMode::Sealed`], it can only be preallocated space.
    pub(crate) invalid_tail: Option<InvalidTail>,
    /// The corrupt ranges in file order, excluding the invalid tail.
    pub(crate) corrupt_ranges: Vec<SegmentCorruption>,
}

/// The report and the rebuilt indexes of a recovered log.
pub(super) struct RecoveryOutput {
    pub(super) report: SegmentRecovery,
    pub(super) indexes: LoadedIndexes,
    /// The transaction index entries for the prefix and the verified batches.
    pub(super) aborted: Vec<AbortedTransaction>,
}

/// Verifies the batches in `log`, and writes the offset index and the time index. Keeps the entries of `prefix`, and
/// starts at its last indexed batch.
pub(super) fn recover_log(
    log: &LogFile,
    prefix: Option<&IndexedPrefix>,
    options: &RecoveryOptions,
    checks: &mut dyn RecoveryChecks,
) -> Result<RecoveryOutput> {
    let base_offset = log.base_offset;
    let bounds = ReadBounds {
        next_base_offset: options.next_base_offset,
        contiguous: options.contiguous,
        ..ReadBounds::default()
    };
    let mut batches = FileScan::with_len(log.file(), log.size(), base_offset, &bounds);
    batches.set_index_source(IndexSource::Files(&log.files));
    batches.set_chunk_bytes(RECOVERY_CHUNK_BYTES);
    batches.set_synced_offset(options.synced_offset);
    let mut scan = RecoveryScan {
        batches,
        cursor: BatchCursor::new(log.file(), log.size(), RECOVERY_CHUNK_BYTES),
        log,
        options: *options,
        indexes: IndexBuilder::new(log),
        aborted: Vec::new(),
        report: SegmentRecovery::default(),
    };
    if let Some(prefix) = prefix {
        prefix.skip(&mut scan.batches);
        scan.indexes = prefix.index_builder(log);
        scan.aborted.clone_from(&prefix.aborted);
    }
    scan.run(checks).map_err(|e| log.read_error(e))?;
    let RecoveryScan { indexes, aborted, mut report, .. } = scan;
    if !report.corrupt_ranges.is_empty() {
        log.mark_corrupt();
    }
    report.max_timestamp = indexes.max_timestamp();
    let (offset_index, time_index) = indexes.finish();
    let (offset_index, time_index) = spill_indexes(offset_index, time_index);
    Ok(RecoveryOutput { report, indexes: LoadedIndexes::new(offset_index, time_index), aborted })
}

struct RecoveryScan<'a> {
    batches: FileScan<'a>,
    /// Reads the invalid tail.
    cursor: BatchCursor<'a>,
    log: &'a LogFile,
    options: RecoveryOptions,
    indexes: IndexBuilder,
    aborted: Vec<AbortedTransaction>,
    report: SegmentRecovery,
}

/// What an invalid batch implies about the data after it.
enum InvalidBatchKind {
    /// No batch follows. A killed writer has left the rest of the file, or it is in Kafka's v0 or v1 format.
    EndOfBatches,
    /// A crash may have written this batch only in part, and later ones completely. Those belong to the invalid tail
    /// even if they are valid. See [`RecoveryOptions::holes_possible_from`].
    PossibleHole,
    /// The disk cannot read the batch, or it lies where no crash can have left a hole. Valid batches after it are part
    /// of the log.
    Damaged,
}

/// What the scan does at an invalid batch.
enum NextStep {
    /// Reports a corrupt range, and continues after it.
    Skip,
    /// Leaves the rest of the file as the invalid tail.
    Stop,
}

impl RecoveryScan<'_> {
    fn run(&mut self, checks: &mut dyn RecoveryChecks) -> io::Result<()> {
        let mut ends_in_corruption = false;
        while !self.batches.is_at_end() {
            let verified = self.verify(checks)?;
            ends_in_corruption = verified.is_err();
            match verified {
                Ok(header) => {
                    self.accept(&header);
                    self.report.batches += 1;
                    self.report.invalid_tail = None;
                }
                Err(reason) => match self.handle_invalid_batch(&reason)? {
                    NextStep::Skip => self.skip_corruption(reason)?,
                    NextStep::Stop => break,
                },
            }
        }
        self.report.valid_bytes = self.batches.position();
        if let Some(tail) = &self.report.invalid_tail {
            self.report.valid_bytes = tail.position;
            // No valid batch followed these ranges after all, so they belong to the tail.
            self.report.corrupt_ranges.retain(|range| range.position < tail.position);
        }
        // A corrupt range at the end of the file already covers the offsets up to the next segment.
        if !ends_in_corruption {
            self.check_missing_tail();
        }
        Ok(())
    }

    /// Handles the next batch, which is invalid. Notes that the invalid tail may start there, and decides whether the
    /// scan continues after that batch.
    fn handle_invalid_batch(&mut self, reason: &Corruption) -> io::Result<NextStep> {
        // A sealed segment is never cut, so its only possible tail is preallocated space.
        if self.options.mode == RecoveryMode::Sealed && !self.is_at_leftover_preallocation()? {
            return Ok(NextStep::Skip);
        }
        let tail = self.inspect_tail(reason.clone())?;
        let kind = self.classify(&tail);
        // The tail starts at the first of several consecutive invalid batches. A later valid batch clears it again.
        let tail = self.report.invalid_tail.get_or_insert(tail);
        match kind {
            InvalidBatchKind::EndOfBatches => Ok(NextStep::Stop),
            InvalidBatchKind::PossibleHole => {
                if let Some(resume_position) = self.batches.find_resume_position()? {
                    self.keep_index_entries_from(resume_position)?;
                }
                Ok(NextStep::Stop)
            }
            InvalidBatchKind::Damaged => {
                if self.batches.find_resume_position()?.is_some() {
                    return Ok(NextStep::Skip);
                }
                tail.apparent_end = self.batches.apparent_end_offset()?;
                Ok(NextStep::Stop)
            }
        }
    }

    /// Classifies the next batch, which is invalid and starts `tail`.
    fn classify(&self, tail: &InvalidTail) -> InvalidBatchKind {
        let is_legacy = tail.legacy_magic.is_some();
        let is_below_holes = self.batches.next_offset() < self.options.holes_possible_from;
        if tail.cause == TailCause::InterruptedWrite || is_legacy {
            InvalidBatchKind::EndOfBatches
        } else if tail.reason == Corruption::Unreadable || is_below_holes {
            InvalidBatchKind::Damaged
        } else {
            InvalidBatchKind::PossibleHole
        }
    }

    /// Returns whether a sealed segment has all of its offsets, and only zeros remain. Sealing a segment truncates its
    /// preallocated zeros, but a power loss can undo that truncation.
    fn is_at_leftover_preallocation(&mut self) -> io::Result<bool> {
        let is_complete = self.options.next_base_offset == Some(self.batches.next_offset());
        Ok(is_complete && self.cursor.is_zero_filled(self.batches.position())?)
    }

    /// Indexes the next batch and moves past it.
    fn accept(&mut self, header: &BatchHeader) {
        self.indexes.add_batch(&self.batches, header);
        self.batches.advance(header);
        self.report.next_offset = Some(header.next_offset());
    }

    /// Verifies the next batch and runs `checks` on it. The outer error is a failed read. The inner error means that
    /// the batch is corrupt.
    fn verify(&mut self, checks: &mut dyn RecoveryChecks) -> io::Result<std::result::Result<BatchHeader, Corruption>> {
        let position = self.batches.position();
        let (header, bytes) = match self.batches.peek()? {
            Ok(batch) => batch,
            Err(reason) => return Ok(Err(reason)),
        };
        match checks.check_batch(position, &header, bytes) {
            Ok(Some(aborted)) => self.aborted.push(aborted),
            Ok(None) => {}
            Err(reason) => return Ok(Err(reason)),
        }
        Ok(Ok(header))
    }

    /// Describes the data from the next batch, which is invalid, to the end of the file.
    fn inspect_tail(&mut self, reason: Corruption) -> io::Result<InvalidTail> {
        let position = self.batches.position();
        let all_zeros = self.cursor.is_zero_filled(position)?;
        let is_readable = reason != Corruption::Unreadable;
        let cause = if all_zeros || (is_readable && self.batches.is_interrupted_write()?) {
            TailCause::InterruptedWrite
        } else if is_readable && self.batches.is_failed_write()? {
            TailCause::FailedWrite
        } else {
            TailCause::Other
        };
        let legacy_magic = self.cursor.legacy_magic(position)?;
        Ok(InvalidTail { position, reason, all_zeros, cause, legacy_magic, apparent_end: None })
    }

    /// Copies the entries from byte `position` onwards from the old offset index to the new one.
    ///
    /// The partition may decide to keep the invalid tail. A later scan can then need these entries to find the valid
    /// batches after the invalid one. If the partition truncates the tail instead, that removes the entries too.
    fn keep_index_entries_from(&self, position: u64) -> io::Result<()> {
        for entry in self.batches.index_entries()? {
            if (position..self.log.size()).contains(&entry.position) {
                self.indexes.offset_index.0.push_if_valid(entry);
            }
        }
        Ok(())
    }

    /// Records that the next batch is corrupt, and moves to the next valid batch or to the end of the file.
    fn skip_corruption(&mut self, reason: Corruption) -> io::Result<()> {
        let position = self.batches.position();
        let start = self.batches.next_offset();
        let next_valid_offset = self.batches.skip_corruption()?;
        let end = match next_valid_offset.or(self.options.next_base_offset) {
            Some(resume_offset) => resume_offset.max(start),
            // Neither a batch nor a segment follows, so the end is unknown. The batch has at least one offset.
            None => start.plus(1),
        };
        self.report.corrupt_ranges.push(SegmentCorruption { position, offsets: start..end, reason });
        Ok(())
    }

    /// Records corruption if a segment that should be contiguous ends before the next segment's base offset.
    fn check_missing_tail(&mut self) {
        let Some(next_base) = self.options.next_base_offset else { return };
        let offsets = self.batches.next_offset()..next_base;
        if self.options.mode == RecoveryMode::Sealed && self.options.contiguous && !offsets.is_empty() {
            let position = self.report.valid_bytes;
            let reason = Corruption::Truncated { needed: position + 1, available: position };
            self.report.corrupt_ranges.push(SegmentCorruption { position, offsets, reason });
        }
    }
}
