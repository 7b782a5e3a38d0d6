//! Describes a partition's directory as a plain value, from which the planner decides.
//!
//! The survey reads the metadata files and the last batch of the log. After a crash, it also compares an index
//! checkpoint with its segment. It scans a sealed segment only if a crash may have torn it. It writes nothing, although
//! any read of a segment rebuilds an invalid index.
//!
//! An *index checkpoint* records that a segment's indexes are valid up to an offset. The *inventory* is the file that
//! lists the segments, their sizes and the synced offset. A *stamp* is a file that ties journal entries to the
//! partition, and is removed once they have been replayed.

use std::path::PathBuf;

use super::expected_log::{Evidence, ExpectedLog, UnsyncedWrites};
use super::finish::StaleFiles;
use super::leftover_files::DirectoryContents;
use super::missing_epochs::complete_epochs;
use super::segment_opener::SegmentOpener;
use super::unsynced_tail::find_torn_segment;
use crate::error::{Error, Result};
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::flags::{FlagsFile, PartitionFlags};
use crate::partition::metadata::inventory::Inventory;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_checkpoints::CheckpointedOffsets;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::segment::{IndexedPrefix, Segment};
use crate::types::Offset;
use crate::util::trace;

/// What the files of a partition show, before its batches are verified.
pub(super) struct Survey {
    pub(super) path: PathBuf,
    pub(super) cause: RecoveryCause,
    /// Whether the clean-shutdown file covered this particular directory. `cause` can be `CleanShutdown` although this
    /// is `false`: the log was shut down cleanly, but the partition's directory was lost and has been created again.
    pub(super) was_closed: bool,
    /// Whether the writes that were not synced can have been lost.
    pub(super) writes: UnsyncedWrites,
    /// Whether `sync-failed.taffrail` exists.
    pub(super) has_failed_sync: bool,
    pub(super) journal: JournalStatus,
    pub(super) flags: StoredFlags,
    pub(super) checkpoints: CheckpointedOffsets,
    /// Those of the partition's own checkpoint files that are corrupt.
    pub(super) corrupt_checkpoints: Vec<CheckpointKind>,
    /// The log start checkpoint that a standalone log shares among its partitions, if it was corrupt.
    pub(super) corrupt_shared_checkpoint: Option<PathBuf>,
    pub(super) inventory: Inventory,
    pub(super) expected: ExpectedLog,
    pub(super) segments: SegmentLayout,
    /// After a crash, the leading batches of one segment that need no scan, because they are synced and an index
    /// checkpoint covers them. For example, let the recovery point be 180, in the segment that starts at 100. With an
    /// index checkpoint at 160, these are the batches at the offsets `100..160`.
    pub(super) synced_prefix: Option<IndexedPrefix>,
    /// The base offset of the first sealed segment that has lost unsynced writes.
    pub(super) torn_segment: Option<Offset>,
    /// The stored leader epochs. Empty if their file is missing or invalid.
    pub(super) epochs: LeaderEpochCache,
    /// If the last batches show that the stored epochs are outdated, the complete ones.
    pub(super) completed_epochs: Option<LeaderEpochCache>,
    pub(super) stale_files: StaleFiles,
}

/// The event that a recovery follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecoveryCause {
    CleanShutdown,
    Crash,
    /// The partition is open already, and a write or sync may have failed.
    Reopen,
}

/// The result of replaying the partition's entries in the log's journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JournalStatus {
    /// The segments have all entries, if there were any.
    Replayed,
    /// Stamps remain, but there was no reboot. Records are written to the segments before the journal, so the segments
    /// have them, although they may not be synced.
    NotReplayed,
    /// Stamps remain after a reboot, so records may have been lost with the journal.
    Lost,
}

/// The state of `flags.taffrail`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoredFlags {
    Missing,
    Corrupt,
    Valid(PartitionFlags),
}

/// The segments of the expected log, divided at its start offset. All lists are in ascending order.
#[derive(Debug)]
pub(super) struct SegmentLayout {
    /// The base offsets of the files that lie entirely below the log start offset. The last file is never among them.
    pub(super) obsolete: Vec<Offset>,
    /// The base offset and size of each later segment, including the missing ones.
    pub(super) current: Vec<(Offset, u64)>,
    /// The base offsets of those among `current` that have no file. Their size counts as zero.
    pub(super) missing: Vec<Offset>,
}

impl Survey {
    /// Surveys the directory, and loads its findings. Also returns the current segments that have a file, which it has
    /// had to open.
    pub(super) fn read(
        opener: &SegmentOpener<'_>,
        contents: &DirectoryContents,
        stale_files: StaleFiles,
        was_closed: bool,
    ) -> Result<(Self, Vec<Segment>)> {
        let dir = opener.dir;
        let storage = &*dir.storage;
        let cause = RecoveryCause::of(opener, contents, was_closed);
        let checkpoints = dir.checkpoints.read_all()?;
        let (flags, requires_findings) = read_flags(dir)?;
        // On a reopen, the findings in memory are the latest. The metadata log keeps none from one recovery to the
        // next.
        if cause != RecoveryCause::Reopen || dir.kind == PartitionKind::Metadata {
            dir.findings_store().load(requires_findings)?;
        }
        let inventory = read_inventory(dir, contents, cause)?;
        let has_failed_sync = contents.has_failed_sync;
        let writes = match cause {
            RecoveryCause::Reopen => UnsyncedWrites::MayBeLost,
            RecoveryCause::CleanShutdown => {
                UnsyncedWrites::new(storage, &inventory, /* clean */ true, has_failed_sync)
            }
            RecoveryCause::Crash => UnsyncedWrites::new(storage, &inventory, /* clean */ false, has_failed_sync),
        };
        let expected = ExpectedLog::new(&Evidence {
            files: &contents.segment_files,
            inventory: &inventory,
            checkpoints,
            // The metadata log and tiered partitions also record a synced offset in the name of a file.
            synced_marker: contents.synced_marker,
            flags: flags.value(),
            findings: &dir.corruption.findings(),
            writes,
            is_replica: dir.kind == PartitionKind::Replica,
        });
        // The shared checkpoint matters only to a partition that an earlier run has opened, which its flags file shows.
        // A reopen does not report the checkpoint a second time.
        let reports_shared_checkpoint = contents.has_flags && cause != RecoveryCause::Reopen;
        let mut survey = Self {
            path: dir.path.clone(),
            cause,
            was_closed,
            writes,
            has_failed_sync,
            journal: JournalStatus::of(dir, contents, &inventory),
            flags,
            checkpoints,
            corrupt_checkpoints: dir.checkpoints.corrupt_own_files(),
            corrupt_shared_checkpoint: if reports_shared_checkpoint {
                dir.checkpoints.corrupt_shared_file()
            } else {
                None
            },
            inventory,
            segments: SegmentLayout::new(&contents.segment_files, &expected),
            expected,
            synced_prefix: None,
            torn_segment: None,
            epochs: read_valid_epochs(dir)?,
            completed_epochs: None,
            stale_files,
        };

        let segments = survey.segments.open_existing(opener)?;
        if let Some(segment) = survey.segment_for_epoch_check(&segments)
            && survey.lacks_last_epoch_of(segment)?
        {
            survey.completed_epochs = complete_epochs(dir, &segments, &survey.epochs)?;
        }
        if !was_closed {
            survey.synced_prefix = survey.find_synced_prefix(dir, contents, &segments)?;
        }
        let epochs = survey.current_epochs().entries();
        let prefix = survey.synced_prefix.as_ref();
        survey.torn_segment =
            find_torn_segment(storage, &dir.path, &survey.segments.current, &survey.expected, epochs, prefix)?;
        Ok((survey, segments))
    }

    /// Returns the offset from which a crash makes verification necessary.
    pub(super) fn recovery_point(&self) -> Offset {
        let log_start = self.expected.log_start;
        self.checkpoints.recovery_point.unwrap_or(log_start).max(log_start)
    }

    pub(super) fn current_epochs(&self) -> &LeaderEpochCache {
        self.completed_epochs.as_ref().unwrap_or(&self.epochs)
    }

    fn find_synced_prefix(
        &self,
        dir: &PartitionDir,
        contents: &DirectoryContents,
        segments: &[Segment],
    ) -> Result<Option<IndexedPrefix>> {
        let Some(synced_end) = self.checkpoints.recovery_point else { return Ok(None) };
        let Some(segment) = segments.iter().rfind(|segment| segment.base_offset() <= self.recovery_point()) else {
            return Ok(None);
        };
        let base = segment.base_offset();
        // The scan must see known corruption again, so that the indexes and the reads allow for it.
        let has_findings = dir.corruption.findings().ranges.iter().any(|range| range.segment() == Some(base));
        if has_findings || segment.reader().is_corrupt() {
            return Ok(None);
        }
        for checkpoint in contents.snapshots.checkpoints().iter().rev() {
            if base < checkpoint.end
                && checkpoint.end <= synced_end
                && let Some(prefix) = segment.reader().confirmed_prefix(checkpoint)?
            {
                return Ok(Some(prefix));
            }
        }
        Ok(None)
    }

    /// Returns the segment with the log's last batch, if the survey must compare that batch's leader epoch with the
    /// stored epochs. Returns `None` if the log has no batch, or if the scan is going to take care of the epochs.
    fn segment_for_epoch_check<'s>(&self, segments: &'s [Segment]) -> Option<&'s Segment> {
        let scan_rebuilds_epochs = self.flags == StoredFlags::Missing || self.epochs.latest().is_none();
        if scan_rebuilds_epochs {
            return None;
        }
        let last = segments.iter().rfind(|segment| segment.size() > 0)?;
        let mut bases = self.segments.current.iter().map(|(base, _)| *base);
        let next_base = bases.find(|base| *base > last.base_offset());
        let ends_by_recovery_point = next_base.is_some_and(|base| base <= self.recovery_point());
        // The scan follows a crash, and starts in the segment that contains the recovery point.
        let scan_reaches_last_batch = !self.was_closed && !ends_by_recovery_point;
        if scan_reaches_last_batch { None } else { Some(last) }
    }

    /// Returns whether the last batch of `segment` has a later leader epoch than all stored ones.
    fn lacks_last_epoch_of(&self, segment: &Segment) -> Result<bool> {
        let Some(epoch) = segment.reader().last_epoch()? else { return Ok(false) };
        Ok(self.epochs.latest().is_none_or(|stored| stored < epoch))
    }
}

impl RecoveryCause {
    fn of(opener: &SegmentOpener<'_>, contents: &DirectoryContents, was_closed: bool) -> Self {
        // A directory that was lost and created again has neither segments nor flags.
        let is_empty = contents.segment_files.is_empty() && !contents.has_flags;
        if opener.is_reopen() {
            Self::Reopen
        } else if was_closed || (is_empty && opener.dir.checkpoints.log_had_clean_shutdown()) {
            Self::CleanShutdown
        } else {
            Self::Crash
        }
    }
}

impl JournalStatus {
    fn of(dir: &PartitionDir, contents: &DirectoryContents, inventory: &Inventory) -> Self {
        if contents.journal_stamps.is_empty() {
            Self::Replayed
        } else if inventory.is_from_current_boot(&*dir.storage) {
            Self::NotReplayed
        } else {
            Self::Lost
        }
    }
}

impl StoredFlags {
    /// Returns the flags to assume, or `None` if there is no file.
    pub(super) const fn value(self) -> Option<PartitionFlags> {
        match self {
            Self::Missing => None,
            Self::Corrupt => Some(PartitionFlags::UNKNOWN),
            Self::Valid(flags) => Some(flags),
        }
    }
}

impl SegmentLayout {
    /// `files` holds the base offset and size of each segment file, in ascending order.
    pub(super) fn new(files: &[(Offset, u64)], expected: &ExpectedLog) -> Self {
        let mut current = files.to_vec();
        let mut missing = Vec::new();
        for offsets in &expected.incomplete {
            if let Err(index) = current.binary_search_by_key(&offsets.start, |(base, _)| *base) {
                current.insert(index, (offsets.start, 0));
                missing.push(offsets.start);
            }
        }
        // The last segment that starts at or below the log start offset contains it. All earlier ones are obsolete.
        let obsolete_count = current.partition_point(|(base, _)| *base <= expected.log_start).saturating_sub(1);
        let mut obsolete: Vec<_> = current.drain(..obsolete_count).map(|(base, _)| base).collect();
        obsolete.retain(|base| !missing.contains(base));
        missing.retain(|base| current.iter().any(|(other, _)| other == base));
        Self { obsolete, current, missing }
    }

    fn open_existing(&self, opener: &SegmentOpener<'_>) -> Result<Vec<Segment>> {
        let mut segments = Vec::with_capacity(self.current.len());
        for &(base, len) in &self.current {
            if !self.missing.contains(&base) {
                segments.push(opener.open(base, len)?);
            }
        }
        Ok(segments)
    }
}

/// Returns the flags, and whether they require `findings.taffrail` to exist.
fn read_flags(dir: &PartitionDir) -> Result<(StoredFlags, bool)> {
    match FlagsFile::read(&*dir.storage, &dir.path) {
        Ok(Some(file)) => Ok((StoredFlags::Valid(file.flags), file.requires_findings)),
        Ok(None) => Ok((StoredFlags::Missing, false)),
        Err(Error::CorruptFile { path, reason }) => {
            trace::warn!(dir, path = &path, error = &reason, "resetting corrupt partition flags");
            Ok((StoredFlags::Corrupt, false))
        }
        Err(error) => Err(error),
    }
}

/// Reads the inventory. At a first open, also tells its writer which segments predate the last reboot.
fn read_inventory(dir: &PartitionDir, contents: &DirectoryContents, cause: RecoveryCause) -> Result<Inventory> {
    let Some(writer) = &dir.inventory else { return Ok(Inventory::default()) };
    let storage = &*dir.storage;
    let inventory = Inventory::read(storage, &dir.path)?;
    if cause != RecoveryCause::Reopen {
        // The segments whose base offset is below `boot_start` predate the last reboot, and so may have been through a
        // power loss. If the inventory predates that reboot too, those are all segments that have data.
        let boot_start = inventory.boot_start(storage).unwrap_or(first_unwritten_base(&contents.segment_files));
        writer.set_boot_start(boot_start);
    }
    Ok(inventory)
}

/// Returns an offset that separates the segments with data, whose base offsets are below it, from the segments that
/// have yet to be written.
fn first_unwritten_base(files: &[(Offset, u64)]) -> Offset {
    let Some(&(active_base, active_size)) = files.last() else { return Offset::ZERO };
    if active_size == 0 { active_base } else { active_base.plus(1) }
}

/// Reads the epoch checkpoint. A missing or invalid one counts as empty, and is rebuilt from the log.
fn read_valid_epochs(dir: &PartitionDir) -> Result<LeaderEpochCache> {
    let epochs = LeaderEpochCache::from_entries(dir.epoch_checkpoint.read()?.unwrap_or_default());
    if let Err(reason) = &epochs {
        trace::warn!(dir, error = &reason, "rebuilding invalid leader epoch checkpoint from the log");
    }
    Ok(epochs.unwrap_or_default())
}
