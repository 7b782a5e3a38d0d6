//! One test for each row of the planner's table, in the same order.
//!
//! Each test starts from a partition with the segments 0 and 100, which is synced up to offset 150, and changes only
//! the evidence of its row.

use std::ops::Range;
use std::path::PathBuf;

use super::action::{EndAction, FileAction, TailAction};
use super::{EndPlan, Planner, Policy};
use crate::config::{BucketAccess, Durability, HighWatermarkMode};
use crate::error::{Corruption, Error, Result};
use crate::partition::corruption::findings::Findings;
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::inventory::{Inventory, ListState};
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::metadata::partition_checkpoints::CheckpointedOffsets;
use crate::partition::recovery::expected_log::{Evidence, ExpectedLog, UnsyncedWrites};
use crate::partition::recovery::finish::StaleFiles;
use crate::partition::recovery::report::PossibleLoss;
use crate::partition::recovery::scan::{ClosedSegment, LastSegment, ScannedLog, Verification};
use crate::partition::recovery::survey::{JournalStatus, RecoveryCause, SegmentLayout, StoredFlags, Survey};
use crate::segment::{IndexedPrefix, InvalidTail, SegmentFileName, TailCause};
use crate::types::{LeaderEpoch, Offset};

const DIRECTORY: &str = "orders-0";
const SEGMENT_BYTES: u64 = 1000;
const TAIL_POSITION: u64 = 900;
const REASON: Corruption = Corruption::Truncated { needed: 2000, available: 1000 };
const EPOCH: LeaderEpoch = LeaderEpoch(3);

const STANDALONE: Policy = Policy {
    kind: PartitionKind::Standalone,
    durability: Durability::Auto,
    high_watermark_mode: HighWatermarkMode::Automatic,
};
const REPLICA: Policy =
    Policy { kind: PartitionKind::Replica, high_watermark_mode: HighWatermarkMode::Manual, ..STANDALONE };
const METADATA: Policy = Policy { kind: PartitionKind::Metadata, ..STANDALONE };

/// The way in which the last writer stopped.
#[derive(Clone, Copy)]
enum Stop {
    Close,
    Kill,
    PowerLoss,
}

/// The files from which the expected log follows.
struct Directory {
    files: Vec<(Offset, u64)>,
    inventory: Inventory,
    checkpoints: CheckpointedOffsets,
    flags: StoredFlags,
}

impl Directory {
    fn intact() -> Self {
        Self {
            files: files(&[0, 100]),
            inventory: inventory(&[0, 100], 150),
            checkpoints: CheckpointedOffsets { recovery_point: Some(Offset(120)), ..CheckpointedOffsets::default() },
            flags: StoredFlags::Valid(PartitionFlags { has_unsynced_rolls: true, ..PartitionFlags::NONE }),
        }
    }

    fn empty() -> Self {
        let checkpoints = CheckpointedOffsets::default();
        Self { files: Vec::new(), inventory: Inventory::default(), checkpoints, flags: StoredFlags::Missing }
    }

    fn starting_at(log_start: u64) -> Self {
        let mut directory = Self::intact();
        directory.checkpoints.log_start = Some(Offset(log_start));
        directory
    }

    fn after(self, stop: Stop) -> Survey {
        let (cause, writes) = match stop {
            Stop::Close => (RecoveryCause::CleanShutdown, UnsyncedWrites::None),
            Stop::Kill => (RecoveryCause::Crash, UnsyncedWrites::Survived),
            Stop::PowerLoss => (RecoveryCause::Crash, UnsyncedWrites::MayBeLost),
        };
        let expected = ExpectedLog::new(&Evidence {
            files: &self.files,
            inventory: &self.inventory,
            checkpoints: self.checkpoints,
            synced_marker: None,
            flags: self.flags.value(),
            findings: &Findings::default(),
            writes,
            is_replica: false,
        });
        Survey {
            path: PathBuf::from(DIRECTORY),
            cause,
            was_closed: cause == RecoveryCause::CleanShutdown,
            writes,
            has_failed_sync: false,
            journal: JournalStatus::Replayed,
            flags: self.flags,
            checkpoints: self.checkpoints,
            corrupt_checkpoints: Vec::new(),
            corrupt_shared_checkpoint: None,
            inventory: self.inventory,
            segments: SegmentLayout::new(&self.files, &expected),
            expected,
            synced_prefix: None,
            torn_segment: None,
            epochs: epochs_from(0),
            completed_epochs: None,
            stale_files: StaleFiles::default(),
        }
    }
}

fn after(stop: Stop) -> Survey {
    Directory::intact().after(stop)
}

fn files(bases: &[u64]) -> Vec<(Offset, u64)> {
    bases.iter().map(|base| (Offset(*base), SEGMENT_BYTES)).collect()
}

fn inventory(bases: &[u64], synced: u64) -> Inventory {
    Inventory::new(files(bases), Offset::ZERO, Offset(synced), ListState::Recorded)
}

fn epochs_from(start: u64) -> LeaderEpochCache {
    LeaderEpochCache::from_entries(vec![(EPOCH, Offset(start))]).unwrap()
}

fn offsets(range: Range<u64>) -> Range<Offset> {
    Offset(range.start)..Offset(range.end)
}

fn segment_path(base: u64) -> PathBuf {
    SegmentFileName::log(Offset(base)).path_in(DIRECTORY.as_ref())
}

const fn ending_at(end: u64) -> LastSegment {
    LastSegment { base: Offset(100), size: SEGMENT_BYTES, end: Offset(end) }
}

const fn closed_at(end: u64) -> ClosedSegment {
    ClosedSegment { size: SEGMENT_BYTES, end: Some(Offset(end)), last_indexed_abort: None }
}

fn scanned(end: u64) -> ScannedLog {
    let flags = PartitionFlags::NONE;
    ScannedLog { last: ending_at(end), first_corrupt_range: None, epochs: epochs_from(0), flags, tier: None }
}

const fn tail(cause: TailCause) -> InvalidTail {
    let position = TAIL_POSITION;
    InvalidTail { position, reason: REASON, all_zeros: false, cause, legacy_magic: None, apparent_end: None }
}

fn file_actions(survey: &Survey) -> Vec<FileAction> {
    Planner::new(STANDALONE, survey).plan_files()
}

/// Plans the recovery of a log that has no invalid tail.
fn try_plan(policy: Policy, survey: &Survey, log: &ScannedLog) -> Result<EndPlan> {
    let mut planner = Planner::new(policy, survey);
    planner.plan_files();
    planner.plan_end(log)
}

fn plan(policy: Policy, survey: &Survey, end: u64) -> EndPlan {
    try_plan(policy, survey, &scanned(end)).unwrap()
}

/// Plans the recovery of a log in which `tail` follows the offset `end`.
fn plan_with_tail(policy: Policy, survey: &Survey, end: u64, tail: &InvalidTail) -> (Option<TailAction>, EndPlan) {
    let mut planner = Planner::new(policy, survey);
    let action = planner.plan_tail(ending_at(end), tail).unwrap();
    (action, planner.plan_end(&scanned(end)).unwrap())
}

const CUT: Option<TailAction> = Some(TailAction::CutTail { position: TAIL_POSITION, reason: REASON });

mod segments {
    use super::*;

    #[test]
    fn new_partition_gets_flags_and_a_segment() {
        let survey = Directory::empty().after(Stop::PowerLoss);
        let flags = PartitionFlags { has_producers: true, ..PartitionFlags::NONE };
        assert_eq!(file_actions(&survey), [FileAction::CreateFlags(flags), FileAction::CreateFirstSegment(Offset(0))]);
        assert!(!Planner::new(STANDALONE, &survey).needs_sync());
    }

    #[test]
    fn records_without_flags_are_imported() {
        let survey = Directory { flags: StoredFlags::Missing, ..Directory::intact() }.after(Stop::Close);
        assert_eq!(file_actions(&survey), [FileAction::CreateFlags(PartitionFlags::UNKNOWN)]);
        assert!(Planner::new(STANDALONE, &survey).scan_settings().rebuilds_epochs);
        assert!(plan(STANDALONE, &survey, 150).report.imported);
    }

    #[test]
    fn corrupt_flags_are_reset() {
        let survey = Directory { flags: StoredFlags::Corrupt, ..Directory::intact() }.after(Stop::Close);
        assert_eq!(file_actions(&survey), [FileAction::ResetFlags]);
        assert!(!plan(STANDALONE, &survey, 150).report.imported);
    }

    #[test]
    fn reopen_saves_the_log_start() {
        let survey = Survey { cause: RecoveryCause::Reopen, ..after(Stop::PowerLoss) };
        assert_eq!(file_actions(&survey), [FileAction::SaveLogStart]);
    }

    #[test]
    fn corrupt_checkpoint_is_reset_and_reported() {
        let kind = CheckpointKind::LogStart;
        let survey = Survey { corrupt_checkpoints: vec![kind], ..after(Stop::Close) };
        assert_eq!(file_actions(&survey), [FileAction::ResetCheckpoint(kind)]);
        assert_eq!(plan(STANDALONE, &survey, 150).report.ignored_files, [survey.path.join(kind.file_name())]);
    }

    #[test]
    fn stale_segment_is_reported() {
        let mut survey = after(Stop::Kill);
        survey.stale_files.segments.push("50.log.kept".into());
        assert_eq!(plan(STANDALONE, &survey, 150).report.ignored_files, survey.stale_files.segments);
    }

    #[test]
    fn stale_transaction_index_is_reported_only_after_a_clean_shutdown() {
        for (stop, count) in [(Stop::Close, 1), (Stop::Kill, 0)] {
            let mut survey = after(stop);
            survey.stale_files.txn_indexes.push("0.txnindex".into());
            assert_eq!(plan(STANDALONE, &survey, 150).report.ignored_files.len(), count);
        }
    }

    #[test]
    fn missing_sealed_segment_gets_a_placeholder() {
        let survey = Directory { files: files(&[100]), ..Directory::intact() }.after(Stop::Close);
        assert_eq!(file_actions(&survey), [FileAction::CreatePlaceholder(Offset(0))]);
    }

    #[test]
    fn loss_of_all_segments_is_saved_before_a_segment_is_created() {
        let directory =
            Directory { files: Vec::new(), inventory: inventory(&[100], 150), ..Directory::starting_at(110) };
        let expected =
            [FileAction::RecordLossOfAllSegments(offsets(110..150)), FileAction::CreateFirstSegment(Offset(100))];
        assert_eq!(file_actions(&directory.after(Stop::Close)), expected);
    }

    #[test]
    fn outdated_epochs_are_replaced() {
        let survey = Survey { completed_epochs: Some(epochs_from(7)), ..after(Stop::Close) };
        assert_eq!(file_actions(&survey), [FileAction::StoreEpochs(epochs_from(7))]);
    }

    #[test]
    fn segments_after_a_torn_one_are_cut() {
        let mut survey = Directory { files: files(&[0, 100, 200, 300]), ..Directory::intact() }.after(Stop::PowerLoss);
        survey.torn_segment = Some(Offset(100));
        assert_eq!(file_actions(&survey), [FileAction::CutSegmentsAfter(Offset(100))]);
        let report = plan(STANDALONE, &survey, 180).report;
        assert!(report.is_intact());
        let cut = report.truncated_tail.unwrap();
        assert_eq!((cut.path, cut.position, cut.bytes), (segment_path(100), SEGMENT_BYTES, 2 * SEGMENT_BYTES));
    }

    #[test]
    fn segment_after_the_clean_end_is_kept_and_reported() {
        let mut directory = Directory { files: files(&[0, 100, 150]), ..Directory::intact() };
        directory.checkpoints.recovery_point = Some(Offset(150));
        let survey = directory.after(Stop::Close);
        assert_eq!(file_actions(&survey), []);
        assert_eq!(plan(STANDALONE, &survey, 170).report.unexpected_segment, Some(segment_path(150)));
    }
}

mod verification {
    use super::*;

    #[test]
    fn unchanged_log_is_not_scanned() {
        let survey = after(Stop::Close);
        let mut planner = Planner::new(STANDALONE, &survey);
        assert_eq!(planner.choose_verification(Some(closed_at(150)), None), Verification::None { end: Offset(150) });
        assert!(!planner.needs_sync());
    }

    #[test]
    fn log_that_changed_after_its_shutdown_is_scanned() {
        let survey = after(Stop::Close);
        let ends_in_garbage = ClosedSegment { end: None, ..closed_at(150) };
        let has_newer_index = ClosedSegment { last_indexed_abort: Some(Offset(150)), ..closed_at(150) };
        for segment in [closed_at(149), closed_at(151), ends_in_garbage, has_newer_index] {
            let mut planner = Planner::new(STANDALONE, &survey);
            assert_eq!(planner.choose_verification(Some(segment), None), Verification::From(Offset(120)));
            assert!(planner.needs_sync());
        }
    }

    #[test]
    fn crashed_log_is_scanned_from_the_recovery_point() {
        let survey = after(Stop::Kill);
        assert_eq!(Planner::new(STANDALONE, &survey).choose_verification(None, None), Verification::From(Offset(120)));
    }

    #[test]
    fn crashed_log_is_scanned_from_its_index_checkpoint() {
        let prefix = IndexedPrefix::default();
        let mut survey = Survey { synced_prefix: Some(prefix.clone()), ..after(Stop::Kill) };
        assert_eq!(Planner::new(STANDALONE, &survey).choose_verification(None, None), Verification::After(&prefix));

        let with_replay = Planner::new(STANDALONE, &survey).choose_verification(None, Some(Offset(100)));
        assert_eq!(with_replay, Verification::From(Offset(100)));
        survey.flags = StoredFlags::Missing;
        assert_eq!(Planner::new(STANDALONE, &survey).choose_verification(None, None), Verification::From(Offset(120)));
    }

    #[test]
    fn restored_range_is_scanned_again() {
        let survey = after(Stop::Close);
        let verification = Planner::new(STANDALONE, &survey).choose_verification(Some(closed_at(150)), Some(Offset(0)));
        assert_eq!(verification, Verification::From(Offset(0)));
    }

    #[test]
    fn log_without_epochs_is_scanned_entirely() {
        let survey = Survey { epochs: LeaderEpochCache::new(), ..after(Stop::Close) };
        let mut planner = Planner::new(STANDALONE, &survey);
        assert_eq!(planner.choose_verification(Some(closed_at(150)), None), Verification::WholeLog);
        assert!(planner.scan_settings().rebuilds_epochs);
    }
}

mod tails {
    use super::*;

    #[test]
    fn old_message_format_fails() {
        let legacy = InvalidTail { legacy_magic: Some(1), ..tail(TailCause::Other) };
        let result = Planner::new(STANDALONE, &after(Stop::PowerLoss)).plan_tail(ending_at(150), &legacy);
        assert!(matches!(result, Err(Error::LegacyFormat { magic: 1, .. })));
    }

    #[test]
    fn zeros_are_trimmed_without_a_report() {
        let zeros = InvalidTail { all_zeros: true, ..tail(TailCause::InterruptedWrite) };
        let (action, plan) = plan_with_tail(STANDALONE, &after(Stop::Kill), 150, &zeros);
        assert_eq!(action, Some(TailAction::TrimZeros { position: TAIL_POSITION }));
        assert_eq!(plan.report.truncated_tail, None);
    }

    #[test]
    fn damage_below_the_expected_end_is_kept() {
        let (action, plan) = plan_with_tail(STANDALONE, &after(Stop::PowerLoss), 140, &tail(TailCause::Other));
        assert_eq!(action, None);
        let offsets = offsets(140..150);
        let skip = EndAction::SkipLostOffsets { offsets, position: TAIL_POSITION, reason: REASON, was_durable: true };
        assert_eq!(plan.actions[0], skip);
    }

    #[test]
    fn batches_that_seem_to_follow_keep_their_offsets() {
        let damage = InvalidTail { apparent_end: Some(Offset(160)), ..tail(TailCause::Other) };
        for (policy, stop, end) in
            [(STANDALONE, Stop::Kill, 160), (STANDALONE, Stop::Close, 150), (REPLICA, Stop::Kill, 150)]
        {
            let (_, plan) = plan_with_tail(policy, &after(stop), 140, &damage);
            assert_eq!(plan.report.lost_offsets, Some(offsets(140..end)));
        }
    }

    #[test]
    fn damage_below_the_expected_end_of_the_metadata_log_fails() {
        let result = Planner::new(METADATA, &after(Stop::PowerLoss)).plan_tail(ending_at(140), &tail(TailCause::Other));
        assert!(matches!(result, Err(Error::Corrupt { position: TAIL_POSITION, .. })));
    }

    #[test]
    fn unreadable_tail_is_kept_and_reserves_an_offset_per_byte() {
        let unreadable = InvalidTail { reason: Corruption::Unreadable, ..tail(TailCause::Other) };
        for (policy, end) in [(STANDALONE, 250), (REPLICA, 151)] {
            let (action, plan) = plan_with_tail(policy, &after(Stop::PowerLoss), 150, &unreadable);
            assert_eq!(action, None);
            assert_eq!(plan.report.lost_offsets, Some(offsets(150..end)));
        }
    }

    #[test]
    fn partly_written_batch_is_cut() {
        for cause in [TailCause::InterruptedWrite, TailCause::FailedWrite] {
            let (action, plan) = plan_with_tail(STANDALONE, &after(Stop::Kill), 150, &tail(cause));
            assert_eq!(action, CUT);
            assert!(plan.report.is_intact());
            assert_eq!(plan.report.truncated_tail.unwrap().bytes, SEGMENT_BYTES - TAIL_POSITION);
        }
    }

    #[test]
    fn any_unsynced_damage_is_cut_after_a_power_loss() {
        let (action, plan) = plan_with_tail(STANDALONE, &after(Stop::PowerLoss), 150, &tail(TailCause::Other));
        assert_eq!(action, CUT);
        assert!(plan.report.is_intact());
    }

    #[test]
    fn complete_invalid_batch_after_a_kill_is_corruption() {
        let (action, plan) = plan_with_tail(STANDALONE, &after(Stop::Kill), 150, &tail(TailCause::Other));
        assert_eq!(action, None);
        assert_eq!(plan.report.lost_offsets, Some(offsets(150..151)));
    }

    #[test]
    fn replica_cuts_a_complete_invalid_batch_and_suspects_a_loss() {
        let (action, plan) = plan_with_tail(REPLICA, &after(Stop::Kill), 150, &tail(TailCause::Other));
        assert_eq!(action, CUT);
        assert_eq!((plan.report.lost_offsets, plan.report.possible_loss), (None, PossibleLoss::Unsynced));
    }

    #[test]
    fn complete_invalid_batch_with_deleted_records_is_cut() {
        let survey = Directory::starting_at(150).after(Stop::Kill);
        let (action, plan) = plan_with_tail(STANDALONE, &survey, 140, &tail(TailCause::Other));
        assert_eq!((action, plan.report.lost_offsets), (CUT, None));

        let without_syncs = Policy { durability: Durability::Os, ..STANDALONE };
        let (action, plan) = plan_with_tail(without_syncs, &survey, 140, &tail(TailCause::Other));
        assert_eq!((action, plan.report.lost_offsets), (None, Some(offsets(150..151))));
    }

    #[test]
    fn pending_segment_at_the_log_end_is_adopted() {
        let survey = after(Stop::Close);
        let mut planner = Planner::new(STANDALONE, &survey);
        let base = Offset(150);
        assert_eq!(planner.plan_pending(ending_at(150), base, 70), TailAction::AdoptPending { base, len: 70 });
        assert!(planner.needs_sync());
    }

    #[test]
    fn other_pending_segments_are_deleted() {
        let survey = after(Stop::PowerLoss);
        for (end, base, len) in [(150, Offset(160), 70), (150, Offset(150), 0), (100, Offset(100), 70)] {
            let action = Planner::new(STANDALONE, &survey).plan_pending(ending_at(end), base, len);
            assert_eq!(action, TailAction::DeletePending { base });
        }
    }
}

mod log_end {
    use super::*;

    fn started_epoch(plan: &EndPlan) -> Option<LeaderEpoch> {
        plan.actions.iter().find_map(|action| match action {
            EndAction::UpdateEpochs { start } => *start,
            _ => None,
        })
    }

    #[test]
    fn lost_end_is_saved_before_the_metadata_changes() {
        let plan = plan(STANDALONE, &after(Stop::Close), 140);
        let reason = Corruption::Missing;
        let expected = [
            EndAction::SkipLostOffsets {
                offsets: offsets(140..150),
                position: SEGMENT_BYTES,
                reason,
                was_durable: true,
            },
            EndAction::SaveFindings,
            EndAction::RetractInventory,
            EndAction::RemoveLaterSnapshots,
            EndAction::SyncLog { synced_end: Offset(150) },
            EndAction::FitTierToLog,
            EndAction::UpdateEpochs { start: Some(LeaderEpoch(4)) },
            EndAction::FinishCreation,
            EndAction::WriteInventory,
            EndAction::PruneSnapshots,
            EndAction::ExpireSavedTails,
        ];
        assert_eq!(plan.actions, expected);
        assert!(!plan.report.clean_shutdown);
    }

    #[test]
    fn metadata_log_without_its_synced_records_fails() {
        let result = try_plan(METADATA, &after(Stop::Close), &scanned(140));
        assert!(matches!(result, Err(Error::Corrupt { offsets: lost, .. }) if lost == offsets(140..150)));
    }

    #[test]
    fn missing_active_segment_loses_an_offset_after_a_kill() {
        let survey = Directory { inventory: inventory(&[0, 100, 150], 150), ..Directory::intact() }.after(Stop::Kill);
        assert_eq!(plan(STANDALONE, &survey, 150).report.lost_offsets, Some(offsets(150..151)));
        let report = plan(REPLICA, &survey, 150).report;
        assert_eq!((report.lost_offsets, report.possible_loss), (None, PossibleLoss::Unsynced));
    }

    #[test]
    fn lost_journal_loses_an_offset() {
        let survey = Survey { journal: JournalStatus::Lost, ..after(Stop::PowerLoss) };
        assert_eq!(plan(STANDALONE, &survey, 150).report.lost_offsets, Some(offsets(150..151)));
        let report = plan(REPLICA, &survey, 150).report;
        assert_eq!((report.lost_offsets, report.possible_loss), (None, PossibleLoss::Synced));
    }

    #[test]
    fn tiered_log_that_lost_its_end_in_a_crash_loses_one_more_offset() {
        let log = ScannedLog { tier: Some((Offset(150), BucketAccess::Owner)), ..scanned(140) };
        for (stop, end) in [(Stop::PowerLoss, 151), (Stop::Close, 150)] {
            let report = try_plan(STANDALONE, &after(stop), &log).unwrap().report;
            assert_eq!(report.lost_offsets, Some(offsets(140..end)));
        }
    }

    #[test]
    fn replica_below_its_uploads_suspects_a_loss() {
        let log = ScannedLog { tier: Some((Offset(160), BucketAccess::Owner)), ..scanned(150) };
        let report = try_plan(REPLICA, &after(Stop::PowerLoss), &log).unwrap().report;
        assert_eq!((report.lost_offsets, report.possible_loss), (None, PossibleLoss::Synced));
    }

    #[test]
    fn obsolete_segments_are_deleted_if_the_log_reaches_its_start() {
        let plan = plan(STANDALONE, &Directory::starting_at(110).after(Stop::Close), 150);
        assert_eq!(plan.actions[0], EndAction::DeleteObsolete(vec![Offset(0)]));
    }

    #[test]
    fn log_that_ends_below_its_start_is_set_aside() {
        let plan = plan(STANDALONE, &Directory::starting_at(500).after(Stop::PowerLoss), 150);
        assert_eq!(plan.actions[0], EndAction::RestartLog { obsolete: vec![Offset(0)] });
        assert_eq!(plan.report.restarted_at, Some(Offset(500)));
    }

    #[test]
    fn inventory_is_retracted_only_if_writes_may_be_lost() {
        for (stop, is_retracted) in [(Stop::Close, false), (Stop::Kill, false), (Stop::PowerLoss, true)] {
            let plan = plan(STANDALONE, &after(stop), 150);
            assert_eq!(plan.actions.contains(&EndAction::RetractInventory), is_retracted);
        }
    }

    #[test]
    fn only_a_crashed_log_is_synced() {
        let sync = EndAction::SyncLog { synced_end: Offset(150) };
        assert!(plan(STANDALONE, &after(Stop::Kill), 160).actions.contains(&sync));
        assert!(!plan(STANDALONE, &after(Stop::Close), 150).actions.contains(&sync));
    }

    #[test]
    fn doubtful_synced_offset_is_ignored() {
        let sync = EndAction::SyncLog { synced_end: Offset::ZERO };
        let survey = Survey { has_failed_sync: true, ..after(Stop::PowerLoss) };
        assert!(plan(STANDALONE, &survey, 150).actions.contains(&sync));

        let survey = Survey { journal: JournalStatus::NotReplayed, ..after(Stop::Kill) };
        let actions = plan(STANDALONE, &survey, 150).actions;
        assert!(actions.windows(2).any(|pair| pair == [sync.clone(), EndAction::RemoveJournalStamps]));
    }

    #[test]
    fn failed_sync_of_an_unchanged_log_is_cleared() {
        let survey = Survey { has_failed_sync: true, ..after(Stop::Close) };
        assert!(plan(STANDALONE, &survey, 150).actions.contains(&EndAction::ClearFailedSync));
    }

    #[test]
    fn cleaner_checkpoint_beyond_the_end_is_reset() {
        let mut survey = after(Stop::Close);
        survey.checkpoints.cleaned_offset = Some(Offset(151));
        let reset = EndAction::LowerCheckpoint(CheckpointKind::Cleaner, Offset(0));
        assert!(plan(STANDALONE, &survey, 150).actions.contains(&reset));
    }

    #[test]
    fn manual_high_watermark_beyond_the_end_is_lowered() {
        let mut survey = after(Stop::PowerLoss);
        survey.checkpoints.high_watermark = Some(Offset(151));
        let lower = EndAction::LowerCheckpoint(CheckpointKind::HighWatermark, Offset(150));
        assert!(plan(REPLICA, &survey, 150).actions.contains(&lower));
        assert!(!plan(STANDALONE, &survey, 150).actions.contains(&lower));
    }

    #[test]
    fn first_epoch_starts_except_on_a_replica() {
        let log = ScannedLog { epochs: LeaderEpochCache::new(), ..scanned(150) };
        for (policy, epoch) in [(STANDALONE, Some(LeaderEpoch(0))), (REPLICA, None)] {
            assert_eq!(started_epoch(&try_plan(policy, &after(Stop::Close), &log).unwrap()), epoch);
        }
    }

    #[test]
    fn crash_starts_an_epoch_if_the_high_watermark_is_automatic() {
        assert_eq!(plan(STANDALONE, &after(Stop::Kill), 150).report.new_leader_epoch, Some(LeaderEpoch(4)));
        assert_eq!(started_epoch(&plan(REPLICA, &after(Stop::Kill), 150)), None);
        assert_eq!(started_epoch(&plan(STANDALONE, &after(Stop::Close), 150)), None);
    }

    #[test]
    fn highest_epoch_continues_if_none_starts_within_the_log() {
        let log = ScannedLog { epochs: epochs_from(151), ..scanned(150) };
        let plan = try_plan(STANDALONE, &after(Stop::Close), &log).unwrap();
        assert_eq!((started_epoch(&plan), plan.report.new_leader_epoch), (Some(EPOCH), None));
    }
}
