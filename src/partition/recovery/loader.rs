//! Loads a partition from disk and recovers it after a crash, like Kafka's `LogLoader`.
//!
//! Recovery first finishes the operations that were interrupted. It then takes three rounds, because the batches can be
//! scanned only in a known list of segments, and a loss can be judged only at a known end of the log:
//!
//! ```text
//!            reads                 decides, without I/O      writes
//! round 1    the files        ──►  which segments count ──►  FileAction
//! round 2    the batches      ──►  where they end       ──►  TailAction
//! round 3    the segment ends ──►  what is lost         ──►  EndAction    ──►  LoadedLog
//! ```
//!
//! `plan` has the table of all cases, and `plan/action.rs` explains why recovery can be interrupted and repeated.

use std::sync::Arc;

use super::apply::Applier;
use super::finish::finish_interrupted_operations;
use super::plan::action::TailAction;
use super::plan::{Planner, Policy};
use super::report::{CorruptRange, RecoveryReport};
use super::scan::{RecoveringLog, Verification};
use super::segment_checks::{check_known_ranges, check_segment_ends, mark_incomplete_segments};
use super::segment_opener::SegmentOpener;
use super::survey::Survey;
use crate::clock::Clock;
use crate::config::{HighWatermarkMode, PartitionConfig};
use crate::error::{Error, Result};
use crate::partition::metadata::legacy_check::check_no_legacy_messages;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::metadata::store::LogMetadata;
use crate::partition::metadata::sync_failed_marker;
use crate::partition::metadata::timestamp_cache;
use crate::partition::producers::state::ProducerState;
use crate::partition::producers::state_manager::ProducerFiles;
use crate::partition::published::{LogOffsets, LogSegments};
use crate::partition::write::local_log::LocalLogFiles;
use crate::segment::{InvalidTail, SegmentConfig, SegmentFileName, SegmentReader};
use crate::types::Offset;
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;
use crate::util::{mutants, trace};

/// The partition state that recovery produces, grouped by the component that takes it over. All records are synced.
pub(crate) struct LoadedLog {
    pub(crate) view: LogSegments,
    pub(crate) offsets: LogOffsets,
    pub(crate) segment_files: LocalLogFiles,
    pub(crate) metadata: LogMetadata,
    pub(crate) producers: ProducerState,
    pub(crate) producer_files: ProducerFiles,
    pub(crate) report: RecoveryReport,
}

/// The inputs for one run of recovery.
pub(crate) struct LogLoader<'a> {
    pub(crate) dir: &'a PartitionDir,
    pub(crate) config: &'a PartitionConfig,
    pub(crate) segment_config: &'a SegmentConfig,
    pub(crate) clock: &'a dyn Clock,
    /// On reopen, the segments that are already open. Their file handles are reused so that existing readers stay
    /// valid.
    pub(crate) open_segments: &'a [Arc<SegmentReader>],
    /// The base offsets of the segments whose files recovery has replaced or moved. Their old file handles must not be
    /// reused. The set is kept across failed attempts.
    pub(crate) replaced: &'a mut SortedSet<Offset>,
    pub(crate) clean_shutdown: bool,
    /// On reopen, the high watermark that the application last requested.
    pub(crate) requested_high_watermark: Option<Offset>,
}

impl LogLoader<'_> {
    pub(crate) fn load(self) -> Result<LoadedLog> {
        let dir = self.dir;
        let result = self.recover();
        // The failed operation may have been an fsync, so tell the next recovery that unsynced data may be lost. A
        // shortage of descriptors or memory says nothing about the disk.
        if matches!(&result, Err(error @ (Error::Io { .. } | Error::Poisoned { .. })) if !error.is_shortage()) {
            sync_failed_marker::create(dir);
        }
        result
    }

    fn recover(self) -> Result<LoadedLog> {
        let Self { dir, config, segment_config, clock, open_segments, replaced, .. } = self;
        let mut opener = SegmentOpener { dir, config: segment_config, clock, open_segments, replaced };
        let (mut contents, stale_files) = finish_interrupted_operations(&mut opener)?;

        // Round 1: which segments make up the log?
        let (survey, segments) = Survey::read(&opener, &contents, stale_files, self.clean_shutdown)?;
        let policy =
            Policy { kind: dir.kind, durability: config.durability, high_watermark_mode: config.high_watermark_mode };
        let mut planner = Planner::new(policy, &survey);
        let mut log = RecoveringLog::new(&opener, config, &survey, planner.scan_settings(), segments, &mut contents)?;
        if config.high_watermark_mode == HighWatermarkMode::Manual {
            let known = self.requested_high_watermark.or(survey.checkpoints.high_watermark);
            log.high_watermark = known.unwrap_or_default().max(log.log_start);
        }
        let mut applier = Applier::new(log, opener, &survey.inventory, contents.journal_stamps);
        for action in planner.plan_files() {
            applier.apply_file_action(action)?;
        }

        // Round 2: where do the valid batches end?
        check_known_ranges(&mut applier.log)?;
        verify_segments(&mut planner, &mut applier, contents.has_active_txn_index)?;
        for (base, len) in contents.pending_files {
            recover_pending_segment(&mut planner, &mut applier, base, len)?;
        }
        applier.log.store_producer_state()?;

        // Round 3: what is lost, and what must be stored?
        check_segment_ends(&applier.log, &survey.inventory)?;
        check_damage_is_not_legacy(dir)?;
        mutants::inject!(REUSED_OFFSET if planner.needs_sync(), applier.log.discard_verified()?);
        let plan = planner.plan_end(&applier.log.describe())?;
        let (log, report) = applier.apply_end(plan)?;
        LoadedLog::new(log, config, report)
    }
}

/// Fails if a segment that seems to be corrupt has Kafka's old message formats, which no repair could help.
fn check_damage_is_not_legacy(dir: &PartitionDir) -> Result<()> {
    let ranges = dir.corruption.findings().ranges;
    let segments: SortedSet<_> = ranges.iter().filter_map(CorruptRange::segment).collect();
    for base in segments {
        let result = check_no_legacy_messages(&*dir.storage, &SegmentFileName::log(base).path_in(&dir.path));
        // A segment that cannot be read stays reported as corrupt.
        if matches!(result, Err(Error::LegacyFormat { .. })) {
            return result;
        }
    }
    Ok(())
}

/// Verifies the part of the log that needs it, and deals with its invalid tail.
fn verify_segments(planner: &mut Planner<'_>, applier: &mut Applier<'_>, has_active_txn_index: bool) -> Result<()> {
    let log = &mut applier.log;
    // A log that is new, or seems to be as a clean shutdown left it, has nothing to sync. It needs no scan either, if
    // the planner finds that its last segment still ends where it did at the shutdown.
    let seems_clean = !planner.needs_sync();
    let closed_segment = if seems_clean { Some(log.describe_closed_segment(has_active_txn_index)?) } else { None };
    // After the repair of a corrupt range, even a clean log is scanned, to derive the producer state again.
    let needs_replay = log.replay_from.is_some();
    match planner.choose_verification(closed_segment, log.replay_from) {
        Verification::None { end } => log.accept_clean_end(end),
        Verification::From(offset) => {
            // If neither a crash nor a replay is the reason for the scan, the last segment has failed the check above.
            if seems_clean && !needs_replay {
                trace::warn!(log.dir, "active segment changed after a clean shutdown, running recovery");
            }
            let tail = log.scan_from(offset)?;
            end_scan(planner, applier, tail)?;
            applier.log.trust_up_to_recovery_point()
        }
        Verification::After(prefix) => {
            let tail = log.scan_after(prefix)?;
            end_scan(planner, applier, tail)?;
            applier.log.trust_up_to_recovery_point()
        }
        Verification::WholeLog => {
            let tail = log.scan_from(Offset::ZERO)?;
            end_scan(planner, applier, tail)
        }
    }
}

/// Adds the pending segment at `base` to the log and scans it, or deletes it if it does not continue the log.
fn recover_pending_segment(planner: &mut Planner<'_>, applier: &mut Applier<'_>, base: Offset, len: u64) -> Result<()> {
    let action = planner.plan_pending(applier.log.last_segment(), base, len);
    let is_adopted = matches!(action, TailAction::AdoptPending { .. });
    applier.apply_tail_action(action)?;
    if is_adopted {
        let tail = applier.log.scan_added_segment()?;
        end_scan(planner, applier, tail)?;
    }
    Ok(())
}

/// Cuts or keeps the invalid `tail` that a scan has found, and stores the checksums of the transaction indexes that the
/// scan has rebuilt. The cut comes first, because it can free the disk space that the checksums need.
fn end_scan(planner: &mut Planner<'_>, applier: &mut Applier<'_>, tail: Option<InvalidTail>) -> Result<()> {
    if let Some(tail) = tail
        && let Some(action) = planner.plan_tail(applier.log.last_segment(), &tail)?
    {
        applier.apply_tail_action(action)?;
    }
    applier.log.store_txn_checksums()
}

impl LoadedLog {
    fn new(log: RecoveringLog<'_>, config: &PartitionConfig, report: RecoveryReport) -> Result<Self> {
        log.check_invariants();
        mark_incomplete_segments(&log);
        let readers = log.readers();
        let RecoveringLog { dir, log_start, end: log_end, mut segments, mut producers, epochs, flags, .. } = log;
        timestamp_cache::load(dir, &readers);
        let active = segments.pop().ok_or(Error::Internal { reason: "recovery left no active segment" })?;
        let high_watermark = log.high_watermark.min(log_end);
        let last_stable = producers.update_last_stable(high_watermark).max(log_start);
        // Compaction may have reached any offset. The cleaner checkpoint is no upper bound, because it is written only
        // after the segments are replaced, and a follower may have copied records that its leader had compacted.
        let may_be_compacted = config.cleanup_policy.compacts() || log.cleaned_offset.is_some();
        let view = LogSegments {
            segments: readers,
            local_log_start: log_start,
            tier_start: dir.tier.log_start(),
            epochs: epochs.entries().to_vec(),
            contiguous: log.contiguous,
            compacted_end: if may_be_compacted { log_end } else { Offset::ZERO },
        };
        let epoch = epochs.latest().max(flags.highest_epoch).unwrap_or_default();
        if !report.clean_shutdown && log_start < log_end {
            trace::info!(dir, "recovered offsets {log_start}..{log_end} after an unclean shutdown");
        }
        trace::debug!(dir, "opened partition with offsets {log_start}..{log_end}: {report:?}");
        Ok(Self {
            view,
            offsets: LogOffsets { log_end, high_watermark, last_stable },
            segment_files: LocalLogFiles::new(active, log.saved_tails),
            metadata: LogMetadata { epochs, epoch, flags, cleaned_offset: log.cleaned_offset },
            producers,
            producer_files: ProducerFiles {
                snapshots: log.snapshots,
                txn_checksums: Arc::new(Mutex::new(log.txn_checksums)),
            },
            report,
        })
    }
}
