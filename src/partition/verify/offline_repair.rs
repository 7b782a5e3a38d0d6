//! Repairs a closed partition: removes invalid indexes and checkpoints, runs recovery, and acknowledges the loss.
//!
//! The repair tool calls [`repair_partition`] with the result of the verifier. Acknowledging the findings rewrites each
//! affected segment without its unreadable batches.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::problem::{Problem, ProblemKind};
use super::verifier::VerifiedPartition;
use crate::config::{CorruptionPolicy, HighWatermarkMode, PartitionConfig};
use crate::error::{CloseReason, Corruption, Error, Result};
use crate::partition::corruption::findings::{FINDINGS_FILE, Findings};
use crate::partition::corruption::findings_store::read_findings;
use crate::partition::metadata::file_names::file_base_offset;
use crate::partition::metadata::inventory::{Inventory, InventoryWriter};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::open::{LogContext, PartitionBuilder};
use crate::partition::published::LogSegments;
use crate::partition::recovery::report::CorruptRange;
use crate::segment::{Segment, SegmentConfig, SegmentFileName};
use crate::storage::Storage;
use crate::storage::checkpoint::{clean_shutdown_file, write_atomically};
use crate::types::Offset;

/// Returns whether a repair of `partition` may discard data from the file called `name`.
pub(crate) fn is_affected_by_repair(partition: &VerifiedPartition, name: &str) -> bool {
    // A file that belongs to no segment, such as a checkpoint, always counts as affected.
    let Some(base) = file_base_offset(name) else { return true };
    let has_problem = partition.problems.iter().any(|problem| base_offset(&problem.path) == Some(base));
    let is_last_segment = partition.segments.last().is_some_and(|path| base_offset(path) == Some(base));
    has_problem || is_last_segment
}

/// Repairs the problems in `verified`. `log` is `None` for a partition that does not belong to a log.
///
/// Returns the offsets that were given up.
pub(crate) fn repair_partition(
    storage: &Arc<dyn Storage>,
    verified: &VerifiedPartition,
    log: Option<LogContext>,
) -> Result<Vec<Range<Offset>>> {
    let path = &verified.path;
    let dir = open_directory(storage, path, log.as_ref())?;
    prepare_recovery(&dir, verified)?;
    drop(dir);

    // The application may manage the high watermark and the leader epoch. In `Manual` mode, recovery changes neither.
    let config = PartitionConfig { high_watermark_mode: HighWatermarkMode::Manual, ..PartitionConfig::new() };
    let config = verified.tier.configure(config);
    let mut builder = PartitionBuilder::new(path).config(config).storage(Arc::clone(storage));
    if let Some(log) = log {
        builder = builder.in_log(log);
    }
    let partition = builder.open()?;
    for range in corrupt_ranges(verified) {
        let range = attribute_to_segment(range, &partition.inner.published.view());
        partition.inner.dir.corruption.add(&range);
    }
    verified.tier.download_missing(&partition)?;
    let discarded = offsets_to_discard(partition.inner.dir.corruption.findings());
    partition.acknowledge_corruption()?;
    for segment in partition.inner.published.view().segments.iter() {
        // Loading the indexes rebuilds them if they are missing.
        segment.index_sizes()?;
    }
    // Write the rebuilt leader epochs here, because recovery writes them only if it starts or removes an epoch.
    partition.inner.dir.epoch_checkpoint.write(&partition.inner.published.view().epochs)?;
    partition.close_with_reason(CloseReason::LogClosed)?;
    if !verified.is_clean {
        // Closing has marked the shutdown as clean. Undo that, so that the next open starts a new leader epoch.
        clean_shutdown_file::remove(&**storage, &path.join(clean_shutdown_file::NAME))?;
    }
    Ok(discarded)
}

fn open_directory(storage: &Arc<dyn Storage>, path: &Path, log: Option<&LogContext>) -> Result<PartitionDir> {
    let storage = Arc::clone(storage);
    let policy = CorruptionPolicy::Offline;
    match log {
        Some(log) => {
            PartitionDir::open_in_log(storage, path, Arc::clone(&log.checkpoints), log.kind, policy, log.node_id)
        }
        None => PartitionDir::open_unmanaged(storage, path, policy),
    }
}

/// Returns the offsets that acknowledging `findings` gives up: the corrupt ranges, and the lost end of the log.
fn offsets_to_discard(findings: Findings) -> Vec<Range<Offset>> {
    let mut discarded: Vec<_> = findings.ranges.into_iter().map(|range| range.offsets).collect();
    // The lost end of the log may already be listed as a corrupt range.
    if let Some(lost) = findings.lost_offsets
        && discarded.iter().all(|other| other.end != lost.end)
    {
        discarded.push(lost);
    }
    discarded.retain(|offsets| !offsets.is_empty());
    discarded
}

/// Adds the corrupt records of a replica to its findings, so that its node restores them when it starts.
pub(crate) fn schedule_replica_repair(storage: &dyn Storage, verified: &VerifiedPartition) -> Result<()> {
    // Leave out the missing files and the unsynced records, because recovery checks both by itself. Unsynced records
    // may also never have been committed, so that no other replica has them.
    let mut ranges = corrupt_ranges(verified);
    ranges.retain(|range| verified.segments.contains(&range.path));
    if !ranges.is_empty() && !verified.is_clean {
        let synced_offset = Inventory::read(storage, &verified.path)?.synced_offset();
        ranges.retain(|range| range.offsets.start < synced_offset);
    }
    if ranges.is_empty() {
        return Ok(());
    }
    let mut findings = match read_findings(storage, &verified.path) {
        // If the findings file is corrupt, recovery scans the whole log, and finds the ranges by itself.
        Err(Error::CorruptFile { .. }) => return Ok(()),
        result => result?,
    };
    for range in ranges {
        findings.add(range);
    }
    write_atomically(storage, &verified.path.join(FINDINGS_FILE), &findings.encode().unwrap_or_default())
}

/// Returns the corrupt records that the verifier has found. Recovery can miss them, because it does not scan the whole
/// log.
fn corrupt_ranges(verified: &VerifiedPartition) -> Vec<CorruptRange> {
    let mut ranges = Vec::new();
    for problem in &verified.problems {
        if problem.kind == ProblemKind::Records
            && let Some(base) = base_offset(&problem.path)
            && let Some(position) = problem.position
        {
            ranges.push(CorruptRange {
                path: problem.path.clone(),
                position,
                offsets: problem.offsets.clone().unwrap_or(base..base),
                reason: Corruption::Malformed { reason: problem.description.clone() },
                was_durable: true,
            });
        }
    }
    ranges
}

/// Moves `range` to the end of the previous segment, if the file of `range` is missing and recovery has not noticed.
///
/// Suppose that the segments start at 0, 100 and 200, and that the second file is missing. In the opened log, the
/// offsets 100..200 then belong to the first segment, so that is the one that the repair must rewrite.
fn attribute_to_segment(range: CorruptRange, log: &LogSegments) -> CorruptRange {
    let Some(base) = range.segment() else { return range };
    let index = log.segment_index(base);
    let is_sealed = log.next_base(index).is_some();
    match log.segments.get(index) {
        Some(previous) if previous.base_offset() < base && is_sealed => {
            CorruptRange { path: previous.path(), position: previous.size(), ..range }
        }
        _ => range,
    }
}

/// Deletes the invalid files that recovery can rebuild, and keeps recovery from truncating valid batches.
fn prepare_recovery(dir: &PartitionDir, verified: &VerifiedPartition) -> Result<()> {
    remove_invalid_files(dir, verified)?;
    if !verified.is_clean {
        record_log_as_synced(dir, verified)?;
    }
    dir.sync_directory()
}

fn remove_invalid_files(dir: &PartitionDir, verified: &VerifiedPartition) -> Result<()> {
    let invalid: Vec<&Problem> =
        verified.problems.iter().filter(|problem| problem.kind == ProblemKind::DerivedFile).collect();
    let has_invalid_findings = invalid.iter().any(|problem| problem.path.ends_with(FINDINGS_FILE));
    // A missing transaction index would expose aborted records. Before deleting one, record that recovery must replay
    // the log to rebuild it. If the findings are invalid, recovery replays the whole log anyway.
    let first_txn_index = invalid
        .iter()
        .filter(|problem| problem.path.extension().is_some_and(|extension| extension == "txnindex"))
        .filter_map(|problem| base_offset(&problem.path))
        .min();
    if !has_invalid_findings && let Some(base) = first_txn_index {
        let mut findings = read_findings(&*dir.storage, &dir.path)?;
        findings.require_replay(base);
        dir.write_file(FINDINGS_FILE, &findings.encode().unwrap_or_default())?;
    }
    for problem in invalid {
        let Some(name) = problem.path.file_name().and_then(|name| name.to_str()) else { continue };
        if name != FINDINGS_FILE {
            dir.remove(name)?;
        }
    }
    Ok(())
}

/// Syncs the whole log and records that. Otherwise, recovery would treat a corrupt batch as the start of an unsynced
/// tail, and truncate the valid batches after it.
fn record_log_as_synced(dir: &PartitionDir, verified: &VerifiedPartition) -> Result<()> {
    rewrite_unsynced_segments(dir, verified)?;
    for path in &verified.segments {
        dir.storage.open(path, 0).and_then(|file| file.sync()).map_err(|error| Error::io(Error::SYNC, path, error))?;
    }
    dir.sync_directory()?;
    // A `.log.swap` file at the end of the log can come from an interrupted truncation in the middle of a batch (see
    // `batch_split.rs`). The verifier has counted that batch in full, but recovery will shorten it, so record only the
    // offsets before it as synced.
    let last_base = verified.segments.last().and_then(|path| base_offset(path));
    let mut end = verified.summary.offsets.end;
    for entry in dir.list()? {
        if let Some(swap_base) = SegmentFileName::parse_offset(&entry.name, ".log.swap")
            && last_base.is_none_or(|last_base| swap_base >= last_base)
        {
            end = end.min(swap_base);
        }
    }
    InventoryWriter::new(&dir.storage, &dir.path).set_synced_offset(end)
}

/// Writes each segment that has unsynced records back unchanged. After a failed sync, this is the only way to make the
/// next sync cover those bytes.
fn rewrite_unsynced_segments(dir: &PartitionDir, verified: &VerifiedPartition) -> Result<()> {
    let synced_offset = Inventory::read(&*dir.storage, &dir.path)?.synced_offset();
    let config = SegmentConfig::from(&PartitionConfig::new());
    let mut segment_end = verified.summary.offsets.end;
    for entry in dir.list()?.iter().rev() {
        let Some(base) = SegmentFileName::parse_offset(&entry.name, ".log") else { continue };
        if segment_end <= synced_offset {
            break;
        }
        let mut segment = Segment::load(&dir.storage, &dir.path, base, entry.len, &config)?;
        segment.rewrite(0)?;
        segment.reader().sync()?;
        segment_end = base;
    }
    Ok(())
}

fn base_offset(path: &Path) -> Option<Offset> {
    file_base_offset(path.file_name()?.to_str()?)
}
