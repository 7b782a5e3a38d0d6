//! Decides what recovery does. This module does no I/O.
//!
//! Recovery asks three questions, and each needs the answer to the one before. The numbered sections list every case
//! that this module decides, and `tests` has one test for each of their rows. `action` explains the actions and their
//! order. Every row that matches applies, unless a table says otherwise.
//!
//! Three other modules decide something too. `finish` and `expected_log` run before the first question, and
//! `segment_checks` runs with the scan. Their sections are not numbered.
//!
//! The tables use these terms:
//!
//! - The *inventory* is the file that lists the segments, their sizes and the synced offset. The *flags* say whether
//!   the log has ever had offset gaps, producers or transactions. The *journal* is the node's shared file in which one
//!   sync makes the writes of many partitions durable.
//! - The *expected end* is the offset that the log must reach. Damage below it is corruption. From that offset on, a
//!   reboot or a failed sync explains any damage. If there was neither, only zeros and a partly written last batch are
//!   harmless there.
//! - A *kill* ends the process without a reboot or a failed sync, so all completed writes survive it.
//! - Offsets are *lost* if they are missing at the end of the log, and *corrupt* if they are missing or invalid before
//!   it. Both are saved as *findings*, and their offsets are not reused.
//! - A *pending* segment was started before its predecessor had been synced, and still has a temporary name.
//! - A log *needs a sync* unless it is new, or its end is as a clean shutdown left it.
//! - An *index checkpoint* records that a segment's indexes are valid up to an offset, so that a scan can start there.
//! - To *retract* the inventory is to rewrite and sync it, so that it no longer lists data that is gone.
//! - To *set aside* data is to keep it in a file that is not part of the log.
//!
//! ## What was interrupted? See `finish`.
//!
//! These actions come first, and none of them reports a loss. Those for copied and imported files apply only to a
//! partition's first open, not to a reopen.
//!
//! | Evidence | Verdict | Action |
//! |---|---|---|
//! | A `.deleted` or `.tmp` file, or an index without its `.log` file | Leftover | Remove it |
//! | A `.cleaned` file | Uncommitted swap | Remove the new files; keep the old segments |
//! | A `.log.swap` file, and no `.cleaned` file before it | Committed swap | Replace the old segments with it |
//! | The journal has entries for the partition | The segments may lack them | Write them into the segments |
//! | A segment that compaction or a truncation had removed | Stale: it remains of an older copy | Set it aside |
//! | A segment covers the offsets of later ones, and has their batches | A broker's interrupted merge | Replace them with it |
//! | No flags, and offsets too far apart for one index | A broker's overflowed segment | Split it |
//! | A transaction index does not fit its segment | Stale: it remains of an older copy, or is torn | Remove it |
//!
//! ## What must the log contain? See [`ExpectedLog`].
//!
//! The expected end is the **highest** of the offsets in the rows that match.
//!
//! | Evidence | The log reached at least |
//! |---|---|
//! | The inventory | Its synced offset |
//! | The checkpoints, or the file that records a synced offset of the metadata log or the tier | That offset |
//! | The flags say that each segment was synced before the next one began | The base offset of the last file |
//! | A kill | The base offset of the inventory's active segment |
//! | A kill of a replica | Its checkpointed high watermark |
//! | A kill, and the inventory's active segment is missing; not on a replica | One offset after its base offset |
//! | A crash, and a checkpoint exists but the directory is empty; not on a replica | One offset after the log start offset |
//! | A saved loss, and all segments are empty; not on a replica | One offset after the start of that loss |
//!
//! The last three rows make sure that a file with an unknown number of records counts as a loss. They add nothing if
//! another row gives more. Suppose that the active segment, which began at offset 20, is missing after a kill. If the
//! synced offset is 25, the offsets 20 to 24 are lost. If it is 20, only offset 20 is lost.
//!
//! The log starts at the higher of the offsets in its checkpoint and in the inventory. If the first file starts later,
//! the offsets before that file count as a missing sealed segment, provided that the inventory lists an earlier one.
//! Without an inventory, a replica assumes the same, and any other log starts at its first file.
//!
//! A reboot or a failed sync explains damage from the expected end on, with two exceptions. It explains none below the
//! cleaner checkpoint, because only synced records are compacted. Nor does it explain corruption of durable records
//! that was reported before the crash.
//!
//! ## 1. Which segments make up the log? See [`Planner::plan_files`].
//!
//! | Evidence | Verdict | Action |
//! |---|---|---|
//! | No flags, records or checkpoints | New partition | Create the flags and the first segment |
//! | Records without flags | Imported from a broker | Create flags that assume gaps and transactions |
//! | Corrupt flags | Unknown history | Replace them with flags that assume gaps and transactions |
//! | The partition is open already | The log start checkpoint may be outdated | Write it again |
//! | A corrupt checkpoint | Unknown offset | Reset it to the log start offset; report the file |
//! | A stale segment was set aside | Remains of an older copy | Report the file |
//! | A stale transaction index was removed | Remains of an older copy, or torn | Report it only after a clean shutdown |
//! | A sealed segment below the expected end has no file | Corruption | Create a placeholder; report corrupt offsets |
//! | No segment or placeholder, but records are expected | All records are lost | Save the loss; create an empty segment |
//! | The last batches have unknown epochs | Outdated leader epochs | Store the completed epochs |
//! | A sealed segment is damaged, and the crash explains it | Torn segment | Set all later segments aside; it is now the last |
//! | A segment starts where a closed log ended | Two copies are mixed | Keep it; report the file |
//!
//! ## 2. Where do the valid batches end?
//!
//! See [`Planner::choose_verification`]. The scan leaves corrupt batches in place, and reports them, if they are in a
//! sealed segment, or if valid batches follow and no crash explains them.
//!
//! | Evidence | Verdict | Action |
//! |---|---|---|
//! | Clean shutdown; the last file ends with a batch, at the expected end | Unchanged | Scan nothing |
//! | Clean shutdown; the last file ends in any other way | Changed since | Scan from the recovery point |
//! | No clean shutdown | Possibly torn | Scan the segment of the recovery point, and all later ones |
//! | No clean shutdown; an index checkpoint is synced and confirmed | Intact up to there | Scan from the checkpoint |
//! | A corrupt range is readable again | Derived state is provisional | Scan from its segment |
//! | No valid leader epochs | They must be rebuilt | Scan the whole log |
//!
//! See [`Planner::plan_tail`], for invalid bytes at the end of the last segment, and [`Planner::plan_pending`]. Here,
//! only the most specific row applies, and zeros are always trimmed. Only a tail that is set aside is reported as the
//! truncated tail.
//!
//! | Evidence | Verdict | Action |
//! |---|---|---|
//! | A message in Kafka's old formats | Unsupported | Fail |
//! | Only zeros | Preallocated space | Trim it |
//! | Below the expected end | Corruption | Keep the bytes; their offsets are lost |
//! | Below the expected end, after a crash, and batches seem to follow | They may be acknowledged | Their offsets are lost too, except on a replica |
//! | Below the expected end of the metadata log | Corruption | Fail |
//! | Unreadable | Corruption | Keep the bytes; after a crash, one offset per byte is lost |
//! | From the expected end on; a partly written batch | Torn write | Set it aside, and cut |
//! | From the expected end on; after a reboot or failed sync | Torn tail | Set it aside, and cut |
//! | From the expected end on; other damage, without a reboot | Corruption | Keep the bytes; one offset is lost |
//! | Such other damage on a replica | Possible loss | Set it aside, and cut; the controller is told |
//! | Such other damage below the log start offset, if writes wait for syncs | Deleted record | Set it aside, and cut |
//! | A pending segment starts at the log end | Interrupted roll | Sync the log; add the segment, and scan it |
//! | Any other pending segment | Never synced | Delete it |
//!
//! ## Do the sealed segments fit together? See `segment_checks`.
//!
//! These checks need no scan, so they also follow a clean shutdown. A segment is *unrecorded* if it is newer than the
//! inventory, or has another size than the inventory says. If the inventory is missing or was retracted, and the log
//! has never had gaps, all sealed segments count as unrecorded.
//!
//! | Evidence | Verdict | Action |
//! |---|---|---|
//! | A segment below the expected end is shorter than the inventory says | Corruption | Report the offsets from its last valid batch to the next segment as corrupt |
//! | Such a segment still reaches the next one | Compacted after the inventory was written | None |
//! | An unrecorded segment ends before the next one starts | Corruption | Report the missing offsets as corrupt |
//! | An unrecorded segment ends after the next one starts | Two copies are mixed | Report the overlap as corrupt |
//! | A range that was reported as corrupt has valid batches again | Restored | Forget the finding |
//!
//! ## 3. What is lost, and what must be stored? See [`Planner::plan_end`].
//!
//! The first row decides which offsets are lost: those from the end of the valid batches to the expected end. Two other
//! rows can raise the expected end beforehand, so their offsets are not added to that loss. A missing active segment
//! may have been empty, unless the synced offset, or a replica's high watermark, is beyond its base offset.
//!
//! | Evidence | Verdict | Action |
//! |---|---|---|
//! | The log ends below the expected end | Lost records | Save the loss; start a segment after it |
//! | The metadata log lacks synced records | Lost records | Fail |
//! | A kill; the active segment is missing, and may have been empty | Unknown number lost | Report a possible loss |
//! | The journal is missing after a reboot | Unknown number lost | Expect at least one offset after the valid batches, except on a replica |
//! | A tiered log has lost its end in a crash | Unknown number lost | Expect one offset more than the log is known to have reached |
//! | A replica ends below its uploads | Possible loss | The controller is told |
//! | The log reaches its start offset | Earlier segments are obsolete | Delete them |
//! | The log ends below its start offset | Lost records, or a wrong checkpoint | Set all segments aside; restart empty |
//! | The inventory may list data that is gone | Outdated inventory | Retract it |
//! | The log needs a sync | Unsynced records | Rewrite and sync those above the synced offset |
//! | It needs one after a failed sync or an incomplete replay | The synced offset is doubtful | Rewrite from the recovery point |
//! | A sync has failed, but the log is unchanged | Nothing to rewrite | Remove the marker |
//! | The cleaner checkpoint is beyond the log end | Outdated | Reset it to the log start offset |
//! | A manual high watermark is beyond the log end | Outdated | Lower it to the log end |
//! | There has never been a leader epoch | New partition | Start epoch 0, except on a replica |
//! | The log needs a sync, and the high watermark is automatic | The log may differ from what readers saw | Start a new leader epoch |
//! | No epoch starts within the log | Trimmed epochs | Continue the highest epoch |

pub(super) mod action;
#[cfg(all(test, not(loom)))]
mod tests;

use std::ops::Range;
use std::path::PathBuf;

use self::action::{EndAction, FileAction, TailAction};
use super::expected_log::{CrashDamage, ExpectedLog, UnsyncedWrites};
use super::report::{PossibleLoss, RecoveryReport, TruncatedTail};
use super::scan::{ClosedSegment, LastSegment, ScanSettings, ScannedLog, Verification};
use super::stale_segments::segment_after_clean_end;
use super::survey::{JournalStatus, RecoveryCause, StoredFlags, Survey};
use crate::config::{BucketAccess, Durability, HighWatermarkMode};
use crate::error::{Corruption, Error, Result};
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::segment::{InvalidTail, SegmentFileName, TailCause};
use crate::types::{LeaderEpoch, Offset};

/// The first offset of a partition that has no segment and no checkpoint.
const FIRST_OFFSET: Offset = Offset::ZERO;

/// The settings on which the decisions depend.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    pub(super) kind: PartitionKind,
    pub(super) durability: Durability,
    pub(super) high_watermark_mode: HighWatermarkMode,
}

/// Answers the three questions in order, and remembers the verdicts.
pub(super) struct Planner<'a> {
    policy: Policy,
    survey: &'a Survey,
    /// The survey's expectation. Its end rises when a verdict counts further offsets as lost.
    expected: ExpectedLog,
    /// Whether the batches show writes that no clean shutdown accounts for.
    has_later_writes: bool,
    /// The bytes that are cut. Only the execution can tell where they are saved.
    truncated_tail: Option<TruncatedTail>,
    /// The byte position and cause of an invalid tail that is kept.
    corrupt_tail: Option<(u64, Corruption)>,
    lost_offsets: Option<Range<Offset>>,
    possible_loss: PossibleLoss,
}

/// The last actions of a recovery, and its report. The report lacks what only the scan and the execution know: the
/// amounts that were verified, the corrupt ranges, and the paths of the files that were set aside.
#[derive(Debug)]
pub(super) struct EndPlan {
    pub(super) actions: Vec<EndAction>,
    pub(super) report: RecoveryReport,
}

/// Where the files of a partition come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// An earlier open has stored these flags.
    Existing(PartitionFlags),
    /// There are neither flags nor records.
    Created,
    /// There is a log without flags, as in the directory of a Kafka broker.
    Imported,
}

impl<'a> Planner<'a> {
    pub(super) fn new(policy: Policy, survey: &'a Survey) -> Self {
        let mut planner = Self {
            policy,
            survey,
            expected: survey.expected.clone(),
            has_later_writes: false,
            truncated_tail: None,
            corrupt_tail: None,
            lost_offsets: None,
            possible_loss: PossibleLoss::None,
        };
        // `end` exceeds `known_end` only if a file with an unknown number of records is missing. If the flags are
        // missing too, the whole directory was lost, which the node detects by itself.
        if survey.expected.end > survey.expected.known_end && survey.flags != StoredFlags::Missing {
            planner.suspect(PossibleLoss::Unsynced);
        }
        if planner.is_replica() {
            // A replica counts no offset as lost for such a file, because no other replica may ever have that offset.
            planner.expected.end = survey.expected.known_end;
        }
        planner
    }

    /// Returns `false` if the log is new, or is known so far to be as a clean shutdown left it.
    pub(super) fn needs_sync(&self) -> bool {
        let was_complete = self.survey.was_closed || self.is_new();
        let has_changed = self.has_later_writes || self.truncated_tail.is_some() || self.lost_offsets.is_some();
        !was_complete || has_changed
    }

    fn is_new(&self) -> bool {
        let has_offsets = self.expected.log_start > FIRST_OFFSET || self.expected.end > FIRST_OFFSET;
        self.survey.segments.current.is_empty() && self.survey.checkpoints.log_start.is_none() && !has_offsets
    }

    fn is_replica(&self) -> bool {
        self.policy.kind == PartitionKind::Replica
    }

    fn segment_path(&self, base: Offset) -> PathBuf {
        SegmentFileName::log(base).path_in(&self.survey.path)
    }

    /// Notes for the report that acknowledged records may be missing. The most serious suspicion is kept.
    fn suspect(&mut self, loss: PossibleLoss) {
        self.possible_loss = self.possible_loss.max(loss);
    }

    /// Raises the expected end to at least `count` offsets after the last valid batch, which ends at `end`.
    fn expect_more(&mut self, end: Offset, count: u64) {
        let found_end = end.max(self.expected.log_start);
        self.expected.end = self.expected.end.max(found_end.plus(count));
    }

    /// Notes that an unknown number of records is missing after `end`. At least one offset counts as lost. A replica
    /// leaves the loss to the controller instead, because no other replica may ever have that offset.
    fn expect_unknown_loss(&mut self, end: Offset) {
        self.suspect(PossibleLoss::Unsynced);
        if !self.is_replica() {
            self.expect_more(end, 1);
        }
    }
}

/// The first question.
impl Planner<'_> {
    /// Returns the actions after which the log has valid flags, at least one segment, and no segment after a torn one.
    pub(super) fn plan_files(&mut self) -> Vec<FileAction> {
        let survey = self.survey;
        let mut actions = Vec::new();
        if survey.flags == StoredFlags::Corrupt {
            actions.push(FileAction::ResetFlags);
        }
        if survey.cause == RecoveryCause::Reopen {
            actions.push(FileAction::SaveLogStart);
        }
        actions.extend(survey.segments.missing.iter().copied().map(FileAction::CreatePlaceholder));
        actions.extend(survey.corrupt_checkpoints.iter().copied().map(FileAction::ResetCheckpoint));

        let has_no_segments = survey.segments.current.is_empty();
        let offsets = self.expected.log_start..self.expected.end;
        if has_no_segments && !offsets.is_empty() && self.policy.kind.reports_losses() {
            actions.push(FileAction::RecordLossOfAllSegments(offsets));
        }
        if survey.flags == StoredFlags::Missing {
            actions.push(FileAction::CreateFlags(self.flags()));
        }
        if has_no_segments {
            actions.push(FileAction::CreateFirstSegment(self.first_base_offset()));
        }
        if let Some(epochs) = &survey.completed_epochs {
            actions.push(FileAction::StoreEpochs(epochs.clone()));
        }
        if let Some(torn) = survey.torn_segment {
            self.note_torn_segment(torn);
            actions.push(FileAction::CutSegmentsAfter(torn));
        }
        actions
    }

    /// Returns what the scan may assume about the batches.
    pub(super) fn scan_settings(&self) -> ScanSettings {
        let origin = self.origin();
        ScanSettings {
            flags: self.flags(),
            has_had_gaps: self.expected.has_had_gaps && origin != Origin::Created,
            rebuilds_epochs: origin == Origin::Imported || self.survey.epochs.latest().is_none(),
        }
    }

    fn origin(&self) -> Origin {
        // A crash during creation can leave an empty first segment without a flags file.
        let has_only_initial_segment = self.survey.segments.current.iter().all(|file| *file == (FIRST_OFFSET, 0));
        match self.survey.flags.value() {
            Some(flags) => Origin::Existing(flags),
            None if self.expected.log_start == FIRST_OFFSET && has_only_initial_segment => Origin::Created,
            None => Origin::Imported,
        }
    }

    fn flags(&self) -> PartitionFlags {
        match self.origin() {
            Origin::Existing(flags) => flags,
            Origin::Imported => PartitionFlags::UNKNOWN,
            Origin::Created => {
                // Most partitions of a topic get an idempotent producer. Setting a flag later costs three more fsyncs.
                let has_producers = matches!(self.policy.kind, PartitionKind::Standalone | PartitionKind::Replica);
                let has_unsynced_rolls = match self.policy.durability {
                    Durability::Os => true,
                    Durability::Auto => self.is_replica(),
                    Durability::Sync => false,
                };
                PartitionFlags { has_producers, has_unsynced_rolls, ..PartitionFlags::NONE }
            }
        }
    }

    /// Returns the base offset of the segment that is created in a directory without any.
    fn first_base_offset(&self) -> Offset {
        let log_start = self.expected.log_start;
        match self.survey.inventory.active_base_offset() {
            // The empty segment takes the name of the lost one. Otherwise a restored file would seem to end below the
            // log start offset, and would be deleted.
            Some(lost_base) if log_start < self.expected.end => lost_base.min(log_start),
            _ => log_start,
        }
    }

    fn note_torn_segment(&mut self, torn: Offset) {
        let path = self.segment_path(torn);
        let mut tail = TruncatedTail { path, position: 0, bytes: 0, reason: Corruption::Missing, saved_to: None };
        for &(base, len) in &self.survey.segments.current {
            if base == torn {
                tail.position = len;
            } else if base > torn {
                tail.bytes += len;
            }
        }
        self.truncated_tail = Some(tail);
        self.suspect(PossibleLoss::Unsynced);
    }
}

/// The second question.
impl<'a> Planner<'a> {
    /// Decides which batches to verify. `closed` describes the last segment unless the log [needs a
    /// sync](Self::needs_sync). The producer state must be derived again from `replay_from` on.
    pub(super) fn choose_verification(
        &mut self,
        closed: Option<ClosedSegment>,
        replay_from: Option<Offset>,
    ) -> Verification<'a> {
        let confirmed_end = closed.and_then(|segment| self.confirmed_end(segment));
        let has_batches = closed.is_some_and(|segment| segment.size > 0);
        if self.survey.epochs.latest().is_none() {
            // A log that was truncated to its start has no epochs, although its segment can hold deleted records.
            self.has_later_writes = has_batches && confirmed_end != Some(self.expected.log_start);
            return Verification::WholeLog;
        }
        if let Some(end) = confirmed_end
            && replay_from.is_none()
        {
            return Verification::None { end };
        }
        self.has_later_writes = has_batches;
        // Without valid flags, the files may come from a broker, and nothing is known about the skipped batches.
        if let Some(prefix) = &self.survey.synced_prefix
            && replay_from.is_none()
            && matches!(self.survey.flags, StoredFlags::Valid(_))
        {
            return Verification::After(prefix);
        }
        Verification::From(self.survey.recovery_point().min(replay_from.unwrap_or(Offset::MAX)))
    }

    /// Returns the log end offset, or `None` if the segment seems to have changed since it was closed. The offset comes
    /// from unverified batch headers, so the other files must confirm it.
    fn confirmed_end(&self, segment: ClosedSegment) -> Option<Offset> {
        let end = segment.end?;
        let was_recorded_on_close = self.expected.end > Offset::ZERO;
        let contradicts_record = was_recorded_on_close && end != self.expected.end;
        // An index that is newer than the segment would hide the records that get those offsets next.
        let has_newer_index = segment.last_indexed_abort.is_some_and(|marker| marker >= end);
        if end < self.survey.recovery_point() || contradicts_record || has_newer_index { None } else { Some(end) }
    }

    /// Decides what becomes of the invalid `tail` of the last segment. Returns `None` if it is corruption, and so stays
    /// in place until its records are restored or given up.
    pub(super) fn plan_tail(&mut self, segment: LastSegment, tail: &InvalidTail) -> Result<Option<TailAction>> {
        let path = self.segment_path(segment.base);
        let position = tail.position;
        let reason = tail.reason.clone();
        if let Some(magic) = tail.legacy_magic {
            return Err(Error::LegacyFormat { path, position, magic });
        }
        self.estimate_loss(segment, tail);
        // If the estimate has counted an offset as lost, no crash explains the tail any more.
        let is_corruption = self.expected.crash_damage_at(segment.end) == CrashDamage::None;
        if is_corruption && self.policy.kind == PartitionKind::Metadata {
            return Err(Error::Corrupt { path, position, offsets: segment.end..self.expected.end, reason });
        }
        if tail.all_zeros {
            return Ok(Some(TailAction::TrimZeros { position }));
        }
        if is_corruption {
            if let Some(end) = tail.apparent_end
                && self.reserves_unknown_offsets()
            {
                self.expected.end = self.expected.end.max(end);
            }
            self.corrupt_tail = Some((position, reason));
            return Ok(None);
        }
        let bytes_in_later_segments = self.truncated_tail.as_ref().map_or(0, |later| later.bytes);
        let bytes = segment.size.saturating_sub(position) + bytes_in_later_segments;
        self.truncated_tail = Some(TruncatedTail { path, position, bytes, reason: reason.clone(), saved_to: None });
        Ok(Some(TailAction::CutTail { position, reason }))
    }

    /// Notes what may have been lost with the invalid `tail`.
    ///
    /// Suppose that the valid batches end at offset 100, which is also the expected end, and that the process was
    /// killed. A partly written batch then means no loss, because the kill explains it. Damage that no interrupted
    /// write explains may have hit acknowledged records, so the expected end rises to 101, except on a replica.
    fn estimate_loss(&mut self, segment: LastSegment, tail: &InvalidTail) {
        if tail.reason == Corruption::Unreadable {
            // The number of records is unknown, but each takes at least one byte.
            let count = if self.reserves_unknown_offsets() { segment.size - tail.position } else { 1 };
            self.expect_more(segment.end, count);
            self.suspect(PossibleLoss::Unsynced);
            return;
        }
        let is_deleted = segment.end < self.expected.log_start;
        let acknowledges_after_sync = self.policy.durability != Durability::Os && !self.is_replica();
        match (self.expected.crash_damage_at(segment.end), tail.cause) {
            (CrashDamage::None, _) | (_, TailCause::InterruptedWrite) => {}
            // The damage is in a deleted batch, and the synced offset shows that no acknowledged record follows it.
            (CrashDamage::LastWrite, TailCause::Other) if is_deleted && acknowledges_after_sync => {}
            (CrashDamage::LastWrite, TailCause::Other) => self.expect_unknown_loss(segment.end),
            // The records may have been acknowledged without a sync.
            (CrashDamage::LastWrite | CrashDamage::Any, _) => {
                if self.policy.durability != Durability::Sync {
                    self.suspect(PossibleLoss::Unsynced);
                }
            }
        }
    }

    /// After a crash, a corrupt tail can hold acknowledged records beyond the expected end. They keep their offsets, so
    /// that they can be restored. A replica gets them from the other replicas instead.
    fn reserves_unknown_offsets(&self) -> bool {
        !self.survey.was_closed && !self.is_replica()
    }

    /// Decides what becomes of the pending segment at `base`, which has `len` bytes. None of them were synced.
    pub(super) fn plan_pending(&mut self, last: LastSegment, base: Offset, len: u64) -> TailAction {
        let continues_log = len > 0 && last.end == base && last.base < base;
        if !continues_log {
            return TailAction::DeletePending { base };
        }
        self.has_later_writes = true;
        TailAction::AdoptPending { base, len }
    }
}

/// The third question.
impl Planner<'_> {
    /// Returns the remaining actions, and the report.
    pub(super) fn plan_end(mut self, log: &ScannedLog) -> Result<EndPlan> {
        if self.policy.kind == PartitionKind::Metadata {
            self.check_no_loss(log)?;
        }
        self.note_losses_elsewhere(log);

        // Decide where the log continues.
        let log_start = self.expected.log_start;
        let mut actions = Vec::new();
        let mut end = log.last.end;
        let mut active_base = log.last.base;
        let missing = end.max(log_start)..self.expected.end;
        if !missing.is_empty() {
            self.lost_offsets = Some(missing.clone());
            if self.policy.kind != PartitionKind::Metadata {
                end = missing.end;
                active_base = missing.end;
                actions.push(self.skip_lost_offsets(log.last, missing));
            }
        }
        let obsolete = self.survey.segments.obsolete.clone();
        let mut restarted_at = None;
        if end < log_start {
            // The log is synced up to its start offset, so either records were lost or the checkpoint is corrupt. Kafka
            // deletes the segments in both cases. In the second one that would lose the whole log, so they are kept.
            actions.push(EndAction::RestartLog { obsolete });
            restarted_at = Some(log_start);
            end = log_start;
            active_base = log_start;
        } else if !obsolete.is_empty() {
            actions.push(EndAction::DeleteObsolete(obsolete));
        }
        let epoch = self.epoch_to_start(log, end);
        let report = self.report(restarted_at, epoch);

        actions.push(EndAction::SaveFindings);
        if self.may_list_lost_data(&report, active_base) {
            actions.push(EndAction::RetractInventory);
        }
        actions.push(EndAction::RemoveLaterSnapshots);
        self.plan_sync(&mut actions);
        self.plan_checkpoints(end, &mut actions);
        actions.push(EndAction::FitTierToLog);
        actions.push(EndAction::UpdateEpochs { start: epoch });
        actions.push(EndAction::FinishCreation);
        actions.push(if self.needs_sync() { EndAction::WriteInventory } else { EndAction::WriteInventoryIfChanged });
        actions.push(EndAction::PruneSnapshots);
        if restarted_at.is_none() {
            actions.push(EndAction::ExpireSavedTails);
        }
        if log.flags.has_transactions {
            if self.needs_sync() {
                actions.push(EndAction::RecordActiveTxnChecksum);
            }
            actions.push(EndAction::RecordMissingTxnChecksums);
        }
        Ok(EndPlan { actions, report })
    }

    /// Fails if synced records are corrupt or missing.
    fn check_no_loss(&self, log: &ScannedLog) -> Result<()> {
        if let Some(range) = &log.first_corrupt_range {
            return Err(range.to_error());
        }
        let offsets = log.last.end..self.expected.end.max(self.expected.log_start);
        if offsets.is_empty() {
            return Ok(());
        }
        let reason =
            Corruption::Malformed { reason: format!("the log ends here but was synced up to offset {}", offsets.end) };
        Err(Error::Corrupt { path: self.segment_path(log.last.base), position: log.last.size, offsets, reason })
    }

    /// Notes the losses that only the journal or the tier reveals.
    fn note_losses_elsewhere(&mut self, log: &ScannedLog) {
        if self.survey.journal == JournalStatus::Lost {
            self.suspect(PossibleLoss::Synced);
            self.expect_unknown_loss(log.last.end);
        }
        let Some((tiered_offset, access)) = log.tier else { return };
        let end = log.last.end.max(self.expected.log_start);
        let has_lost_end_in_crash = end < self.expected.end && self.survey.cause != RecoveryCause::CleanShutdown;
        if self.is_replica() {
            // The controller learns of this, so that the replica leads only after adopting the uploads.
            if end < tiered_offset {
                self.suspect(PossibleLoss::Synced);
            }
        } else if has_lost_end_in_crash && access == BucketAccess::Owner {
            // The number of lost records is unknown. Count one more offset as lost, so that the loss is still reported
            // after the others have been downloaded.
            self.expected.end = self.expected.end.max(self.expected.known_end.plus(1));
            self.suspect(PossibleLoss::Synced);
        }
    }

    fn skip_lost_offsets(&self, last: LastSegment, offsets: Range<Offset>) -> EndAction {
        let (position, reason) = self.corrupt_tail.clone().unwrap_or((last.size, Corruption::Missing));
        // The lost records of a replica may never have been committed. Its node decides later whether to restore them.
        EndAction::SkipLostOffsets { offsets, position, reason, was_durable: !self.is_replica() }
    }

    /// Returns whether the inventory may list data that is gone. The log ends in the segment at `active_base`.
    fn may_list_lost_data(&self, report: &RecoveryReport, active_base: Offset) -> bool {
        let survived_crash = self.survey.writes == UnsyncedWrites::Survived && report.is_intact();
        let has_all_writes = !self.needs_sync() || survived_crash;
        // An empty active segment can be missing without any loss. An inventory that lists no segment (`None`) passes.
        let has_all_segments = self.survey.inventory.active_base_offset() <= Some(active_base);
        !has_all_writes || !has_all_segments
    }

    fn plan_sync(&self, actions: &mut Vec<EndAction>) {
        let survey = self.survey;
        let is_journal_replayed = survey.journal == JournalStatus::Replayed;
        if self.needs_sync() {
            // The synced offset includes records that were durable only in the journal.
            let is_trusted = is_journal_replayed && !survey.has_failed_sync;
            let synced_end = if is_trusted { self.expected.synced_end } else { Offset::ZERO };
            actions.push(EndAction::SyncLog { synced_end });
        }
        if !is_journal_replayed {
            actions.push(EndAction::RemoveJournalStamps);
        }
        if survey.has_failed_sync && !self.needs_sync() {
            actions.push(EndAction::ClearFailedSync);
        }
    }

    /// Lowers the checkpoints that are beyond the log `end`, because they would make new records count as compacted or
    /// committed. An absent checkpoint (`None`) is never beyond it.
    fn plan_checkpoints(&self, end: Offset, actions: &mut Vec<EndAction>) {
        let checkpoints = self.survey.checkpoints;
        if checkpoints.cleaned_offset > Some(end) {
            actions.push(EndAction::LowerCheckpoint(CheckpointKind::Cleaner, self.expected.log_start));
        }
        if self.policy.high_watermark_mode == HighWatermarkMode::Manual && checkpoints.high_watermark > Some(end) {
            actions.push(EndAction::LowerCheckpoint(CheckpointKind::HighWatermark, end));
        }
    }

    /// Returns the leader epoch that starts at the log `end`, if any.
    fn epoch_to_start(&self, log: &ScannedLog, end: Offset) -> Option<LeaderEpoch> {
        let manages_epochs = self.policy.high_watermark_mode == HighWatermarkMode::Automatic;
        let has_epoch_in_log = log.epochs.epoch_for_offset(end).is_some();
        // Readers may have seen an epoch whose records were lost, so it must not be reused.
        match log.epochs.latest().max(log.flags.highest_epoch) {
            // A cluster assigns all leader epochs, including the first.
            None if self.is_replica() => None,
            None => Some(LeaderEpoch(0)),
            Some(LeaderEpoch(highest)) if manages_epochs && self.needs_sync() => {
                highest.checked_add(1).map(LeaderEpoch)
            }
            Some(highest) if manages_epochs && !has_epoch_in_log => Some(highest),
            Some(_) => None,
        }
    }

    fn report(&self, restarted_at: Option<Offset>, started_epoch: Option<LeaderEpoch>) -> RecoveryReport {
        RecoveryReport {
            clean_shutdown: !self.needs_sync(),
            imported: self.origin() == Origin::Imported,
            truncated_tail: self.truncated_tail.clone(),
            lost_offsets: self.lost_offsets.clone(),
            restarted_at,
            ignored_files: self.ignored_files(),
            unexpected_segment: self.unexpected_segment(),
            new_leader_epoch: if self.needs_sync() { started_epoch } else { None },
            possible_loss: self.possible_loss,
            ..RecoveryReport::default()
        }
    }

    fn ignored_files(&self) -> Vec<PathBuf> {
        let survey = self.survey;
        let mut paths = survey.stale_files.segments.clone();
        // After a crash, such an index may merely have been torn.
        if survey.was_closed {
            paths.extend_from_slice(&survey.stale_files.txn_indexes);
        }
        paths.extend(survey.corrupt_checkpoints.iter().map(|kind| survey.path.join(kind.file_name())));
        paths.extend(survey.corrupt_shared_checkpoint.clone());
        paths
    }

    fn unexpected_segment(&self) -> Option<PathBuf> {
        let survey = self.survey;
        if survey.writes != UnsyncedWrites::None {
            return None;
        }
        let base = segment_after_clean_end(&survey.segments.current, &survey.inventory, Some(survey.recovery_point()))?;
        Some(self.segment_path(base))
    }
}
