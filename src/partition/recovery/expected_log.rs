//! Decides what a partition must contain, and which damage a crash explains.
//!
//! Recovery, the verifier and the read-only tools each collect the [`Evidence`] in the order that is safe for them,
//! and pass it to [`ExpectedLog::new`]. This module does no I/O.
//!
//! The main evidence is the *inventory*: the file that lists the segments, their sizes, and the offset below which the
//! log is synced. Most of its updates are not synced, so it can be outdated. Before the writer removes data on purpose,
//! it *retracts* the inventory: it durably rewrites the file so that the data is no longer expected.

use std::ops::Range;

use crate::partition::corruption::findings::Findings;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::inventory::Inventory;
use crate::partition::metadata::partition_checkpoints::CheckpointedOffsets;
use crate::storage::Storage;
use crate::types::Offset;

/// The fate of the writes that the last writer of a partition did not sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnsyncedWrites {
    /// The writer shut down cleanly, and left none.
    None,
    /// There was neither a reboot nor a failed sync, so only the last write can be incomplete.
    Survived,
    /// Any of them may be lost or torn.
    MayBeLost,
}

impl UnsyncedWrites {
    pub(crate) fn new(storage: &dyn Storage, inventory: &Inventory, was_clean: bool, has_failed_sync: bool) -> Self {
        if has_failed_sync {
            Self::MayBeLost
        } else if was_clean {
            Self::None
        } else if inventory.is_from_current_boot(storage) {
            Self::Survived
        } else {
            Self::MayBeLost
        }
    }
}

/// Everything that is known about a partition without reading its segments.
pub(crate) struct Evidence<'a> {
    /// The base offset and size of each segment file, in ascending order.
    pub(crate) files: &'a [(Offset, u64)],
    pub(crate) inventory: &'a Inventory,
    pub(crate) checkpoints: CheckpointedOffsets,
    /// An offset below which the log is synced, from the name of the metadata log's `synced-<offset>.taffrail` or of a
    /// tiered partition's `tier-*.taffrail`.
    pub(crate) synced_marker: Option<Offset>,
    /// `None` if the file is missing.
    pub(crate) flags: Option<PartitionFlags>,
    pub(crate) findings: &'a Findings,
    pub(crate) writes: UnsyncedWrites,
    pub(crate) is_replica: bool,
}

/// The records and segments that a partition must have.
///
/// Suppose that a process is killed without a reboot. The inventory says that the log is synced up to offset 90, and
/// that the active segment starts at 100. Then `synced_end` is at least 90. All completed writes have survived, so
/// `known_end` is 100. If the file of segment 100 is missing, it may have had records, so `end` is 101.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExpectedLog {
    pub(crate) log_start: Offset,
    /// The highest offset that a completed sync is known to have reached.
    pub(crate) synced_end: Offset,
    /// The offset that the log is known to have reached, and that no crash can have taken back.
    pub(crate) known_end: Offset,
    /// The offset below which a missing record is corruption. It exceeds `known_end` by one if a file with an unknown
    /// number of records is missing.
    pub(crate) end: Offset,
    /// The offset from which a crash explains any damage, even if valid batches follow it. It is `Offset::MAX` if no
    /// write can have been lost.
    pub(crate) holes_possible_from: Offset,
    /// The offset ranges of the sealed segments that are missing or too short, although no crash explains that.
    pub(crate) incomplete: Vec<Range<Offset>>,
    /// The base offsets of the sealed segments that must end where the next file starts, even if the log has gaps.
    /// These are the files that are newer than the inventory, have another size than it says, or precede a missing
    /// segment that may have been unsynced.
    pub(crate) must_reach_next: Vec<Offset>,
    /// Whether the log has ever been compacted, or has had another offset gap.
    pub(crate) has_had_gaps: bool,
}

impl ExpectedLog {
    pub(crate) fn new(evidence: &Evidence<'_>) -> Self {
        let known_end = evidence.known_end();
        let end = match evidence.start_of_unknown_loss() {
            Some(start) => known_end.max(start.plus(1)),
            None => known_end,
        };
        let incomplete = evidence.incomplete_segments(known_end);
        let first_file = evidence.files.first().map(|(base, _)| *base);
        let first_segment = incomplete.iter().map(|offsets| offsets.start).chain(first_file).min();
        let log_start = evidence.stored_log_start().max(first_segment.unwrap_or_default());
        // No crash explains an incomplete segment, so the unsynced tail cannot begin in one.
        let incomplete_end = incomplete.last().map_or(Offset::ZERO, |offsets| offsets.end);
        Self {
            log_start,
            synced_end: evidence.synced_end(),
            known_end,
            end,
            holes_possible_from: evidence.holes_possible_from(end.max(log_start).max(incomplete_end)),
            must_reach_next: evidence.must_reach_next(&incomplete),
            incomplete,
            has_had_gaps: evidence.has_had_gaps(),
        }
    }

    /// Accepts the gaps of a compaction that the flags and the inventory do not record, such as a broker's.
    pub(crate) fn allow_all_gaps(&mut self) {
        self.has_had_gaps = true;
        self.must_reach_next.clear();
    }

    /// Returns whether the sealed segment at `base` may end before the next one starts.
    pub(crate) fn allows_gap_after(&self, base: Offset) -> bool {
        let is_incomplete = self.incomplete.iter().any(|offsets| offsets.start == base);
        self.has_had_gaps && !is_incomplete && !self.must_reach_next.contains(&base)
    }

    /// Returns what a crash can have left in place of the batch at `offset`.
    pub(crate) fn crash_damage_at(&self, offset: Offset) -> CrashDamage {
        let offset = offset.max(self.log_start);
        if offset < self.end {
            CrashDamage::None
        } else if offset < self.holes_possible_from {
            CrashDamage::LastWrite
        } else {
            CrashDamage::Any
        }
    }
}

/// The invalid bytes that a crash explains. The log ends at such bytes. All others are corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashDamage {
    None,
    /// Parts of one batch, followed by preallocated zeros or the end of the log.
    LastWrite,
    Any,
}

impl Evidence<'_> {
    fn flags(&self) -> PartitionFlags {
        self.flags.unwrap_or(PartitionFlags::UNKNOWN)
    }

    fn has_had_gaps(&self) -> bool {
        self.flags().has_gaps || self.checkpoints.cleaned_offset.is_some()
    }

    /// Returns the file that comes last among those that start at or before `offset`.
    fn file_at(&self, offset: Offset) -> Option<(Offset, u64)> {
        let count = self.files.partition_point(|(base, _)| *base <= offset);
        self.files[..count].last().copied()
    }

    fn last_file(&self) -> Option<Offset> {
        self.files.last().map(|(base, _)| *base)
    }

    /// Returns the higher of the log start offsets in the checkpoint and in the inventory, because either file can be
    /// outdated. The inventory's offset is never too high: a retraction clears it before the log start is lowered.
    pub(crate) fn stored_log_start(&self) -> Offset {
        self.checkpoints.log_start.unwrap_or_default().max(self.inventory.log_start)
    }

    fn synced_end(&self) -> Offset {
        let mut end = self.checkpoints.recovery_point.max(self.synced_marker);
        if !self.flags().has_unsynced_rolls {
            // Each segment was synced before the next one was created.
            end = end.max(self.last_file());
        }
        self.inventory.synced_offset().max(end.unwrap_or_default())
    }

    fn known_end(&self) -> Offset {
        if self.writes != UnsyncedWrites::Survived {
            return self.synced_end();
        }
        // All completed writes have survived, so the log must also have the records that were written but not synced.
        let mut written_end = self.inventory.active_base_offset();
        if self.is_replica {
            written_end = written_end.max(self.checkpoints.high_watermark);
        }
        self.synced_end().max(written_end.unwrap_or_default())
    }

    /// If the directory or the active segment is missing, and with it an unknown number of records, returns the offset
    /// at which the loss starts. After a clean shutdown the number is known, because the shutdown has recorded the end.
    fn start_of_unknown_loss(&self) -> Option<Offset> {
        if let Some(lost) = &self.findings.lost_offsets
            && self.files.iter().all(|(_, len)| *len == 0)
        {
            // An interrupted recovery has already created some of the files again.
            return Some(lost.start);
        }
        let has_existed = self.checkpoints.recovery_point.is_some();
        let is_directory_lost = has_existed && self.files.is_empty() && self.flags.is_none();
        match self.writes {
            UnsyncedWrites::Survived | UnsyncedWrites::MayBeLost if is_directory_lost => Some(self.stored_log_start()),
            UnsyncedWrites::Survived => self.missing_active_segment().map(|base| base.max(self.stored_log_start())),
            UnsyncedWrites::MayBeLost | UnsyncedWrites::None => None,
        }
    }

    /// Returns the base offset of the inventory's active segment, if neither it nor a later segment has a file.
    fn missing_active_segment(&self) -> Option<Offset> {
        let active = self.inventory.active_base_offset()?;
        let has_file = self.last_file().is_some_and(|last| last >= active);
        if has_file { None } else { Some(active) }
    }

    fn incomplete_segments(&self, end: Offset) -> Vec<Range<Offset>> {
        let mut incomplete = self.inventory.incomplete_segments(self.files, self.stored_log_start()..end);
        incomplete = self.join_compacted_segments(incomplete);
        if let Some(lost) = self.loss_before_first_file()
            && !incomplete.iter().any(|offsets| offsets.start < lost.end)
        {
            incomplete.insert(0, lost);
        }
        incomplete
    }

    /// Allows for an inventory that predates a compaction, which may have moved the records of a missing segment into
    /// the file before it.
    ///
    /// Suppose that the inventory lists the segments 0, 50 and 100. File 50 is missing, and file 0 has another size
    /// than listed. The incomplete range `50..100` then becomes `0..100`, so no record is lost if file 0 reaches offset
    /// 100.
    fn join_compacted_segments(&self, incomplete: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
        let mut joined = Vec::new();
        for mut offsets in incomplete {
            if self.has_had_gaps()
                && let Some((base, len)) = self.file_at(offsets.start)
                && self.has_changed_size(base, len)
                && let Some(&(next_base, _)) = self.files.iter().find(|(other, _)| *other > base)
            {
                offsets = base..next_base;
            }
            joined.push(offsets);
        }
        joined.dedup();
        joined
    }

    fn has_changed_size(&self, base: Offset, len: u64) -> bool {
        // The inventory lists a size of 0 both for an empty segment and for one whose size is open: the active segment,
        // or one that a retraction has given up. `has_other_size` therefore ignores a 0. `is_sealed_with_size` excludes
        // those two cases, so there a 0 means that the segment was empty.
        let was_filled = len > 0 && self.inventory.is_sealed_with_size(base, 0);
        was_filled || self.inventory.has_other_size(base, len)
    }

    /// Returns the offsets before the first file that were not deleted on purpose.
    ///
    /// A deletion on a full disk is recorded only in the inventory, so without one the cause is unknown. A replica then
    /// assumes a loss. Otherwise the other replicas could adopt its log start offset, and delete their copies too.
    fn loss_before_first_file(&self) -> Option<Range<Offset>> {
        let &(first_file, _) = self.files.first()?;
        let start = match self.inventory.first_base_offset() {
            Some(first_listed) => self.stored_log_start().max(first_listed),
            None if self.is_replica => self.stored_log_start(),
            None => return None,
        };
        if start < first_file { Some(start..first_file) } else { None }
    }

    /// Computes [`ExpectedLog::must_reach_next`]. `known_incomplete` is [`ExpectedLog::incomplete`].
    fn must_reach_next(&self, known_incomplete: &[Range<Offset>]) -> Vec<Offset> {
        let mut segments = self.inventory.unrecorded_segments(self.files, self.findings);
        // Suppose that the inventory lists the segments 0, 50 and 100, that file 50 is missing, and that the log is
        // known to have reached only offset 70. A crash may explain that, so `known_incomplete` omits segment 50. File
        // 0 must then reach file 100, or the missing offsets would look like a gap that compaction has left.
        let mut possibly_unsynced =
            self.inventory.incomplete_segments(self.files, self.stored_log_start()..Offset::MAX);
        possibly_unsynced.retain(|offsets| !known_incomplete.contains(offsets));
        for offsets in possibly_unsynced {
            if let Some((base, _)) = self.file_at(offsets.start) {
                segments.push(base);
            }
        }
        // The same applies if the inventory's active segment is missing.
        if let Some(active) = self.inventory.active_base_offset()
            && let Some((base, _)) = self.file_at(active)
            && base < active
        {
            segments.push(base);
        }
        segments
    }

    fn holes_possible_from(&self, expected_end: Offset) -> Offset {
        if self.writes != UnsyncedWrites::MayBeLost {
            return Offset::MAX;
        }
        // Only synced records are compacted, and corruption that was known before the crash is not its result.
        let known_corruption = self.findings.ranges.iter().filter(|range| range.is_needed());
        let corruption_end = known_corruption.map(|range| range.offsets.end).max();
        expected_end.max(self.checkpoints.cleaned_offset.max(corruption_end).unwrap_or_default())
    }
}
