//! `taffrail restore`: makes a log from a backup or from an object store.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{self, ExitCode};
use std::sync::Arc;
use std::{env, fs};

use serde_json::{Value, json};
use taffrail::clock::{Clock as _, ManualClock, SystemClock};
use taffrail::error::{LogDirProblem, TierProblem};
use taffrail::tiering::{LoweredOffset, RestoreMode, RestoreReport, RestoredPartition, UnreadableObject};
use taffrail::tools::{BackupReport, ReadOnlyLog};
use taffrail::{Error, Log, LogBuilder, Offset};

use crate::directory::{self, PausedLog};
use crate::output::{Output, exit_code, note, note_dry_run, plural};
use crate::store::{self, Store};
use crate::{Result, backup};

/// Marks an unfinished restore, which can be repeated.
const RESTORE_MARKER_FILE: &str = "restore.taffrail";
/// A directory that has only these counts as empty.
const IGNORED_ENTRIES: [&str; 3] = [".lock", "lost+found", ".snapshot"];

/// Make a log from a backup, or from the object store of a tiered log
///
/// With --from, the backup is not changed, and each batch is verified as it is copied. No records are deleted, but
/// the topics keep their retention. If the backup is partial, the command lists what the log lacks, and the exit status
/// is 1.
///
/// With --store, the new log has everything that was uploaded, and old records stay in the store. Choose how the log
/// uses the store with --take-over, --rehearse or --read-replica. DIR must be empty or not exist.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("source").required(true).arg("store"))]
#[command(mut_arg("store", |store| store.requires("mode")))]
pub(crate) struct Arguments {
    /// The directory of the new log
    dir: PathBuf,
    /// The backup to copy; DIR must be empty or not exist
    #[arg(long, value_name = "BACKUP", group = "source")]
    from: Option<PathBuf>,
    /// DIR is a copy of a backup; turn it into a log, even if it is corrupt
    #[arg(long, group = "source")]
    in_place: bool,
    #[command(flatten)]
    store: Store,
    #[command(flatten)]
    mode: Mode,
    /// Accept the loss of missing and corrupt objects, and restore the rest
    #[arg(long, conflicts_with_all = ["from", "in_place"])]
    partial: bool,
    /// Apply --take-over
    #[arg(long, conflicts_with_all = ["from", "in_place", "rehearse", "read_replica"])]
    write: bool,
}

#[derive(Debug, clap::Args)]
#[group(id = "mode", multiple = false, conflicts_with_all = ["from", "in_place"])]
struct Mode {
    /// Replace the original log, which can then never upload again
    #[arg(long)]
    take_over: bool,
    /// Make an independent log that never writes to the store
    #[arg(long)]
    rehearse: bool,
    /// Make a log that follows the original's uploads, and accepts no records
    #[arg(long)]
    read_replica: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let dir = &arguments.dir;
    directory::check_owner(dir)?;
    if arguments.store.is_given() {
        return restore_from_store(arguments, out);
    }
    let (paused, report) = if let Some(source) = &arguments.from {
        directory::check_owner(source)?;
        let report = copy(source, dir)?;
        (PausedLog::open(dir, &arguments.store)?, report)
    } else {
        let report = read_backup_report(dir)?;
        let paused = PausedLog::open_with(dir, &arguments.store, LogBuilder::restore_backup_in_place)?;
        (paused, report)
    };
    let topics = paused.log.list_topics()?;
    let corrupt: Vec<_> = paused.log.recovery_problems().iter().map(|(name, _)| name.to_string()).collect();
    paused.close()?;
    out.text(format_args!("restored {} to {}", plural(topics.len(), "topic"), dir.display()))?;
    backup::print_with_gaps(json!({"topics": topics, "corrupt_partitions": corrupt}), &report, out)?;
    if !corrupt.is_empty() {
        note(format_args!("problem: records are corrupt or missing in {}; run `taffrail repair`", corrupt.join(", ")));
    }
    let is_whole = report.missing_partitions.is_empty() && report.out_of_sync_partitions.is_empty();
    Ok(exit_code(corrupt.is_empty() && is_whole))
}

/// Returns what the backup in `dir` lacks, and fails if `dir` is not a backup. If the backup's report is unreadable,
/// warns and returns an empty one, because `--in-place` must also restore a corrupt backup.
fn read_backup_report(dir: &Path) -> Result<BackupReport> {
    let report = match Log::open_read_only(dir) {
        Ok(log) => {
            check_is_backup(&log, dir)?;
            log.backup_report()
        }
        // The backup is complete, but some files are not in place yet. Restoring it moves them.
        Err(error @ Error::InvalidLogDir { reason: LogDirProblem::PendingBackup, .. }) => Err(error),
        Err(error) => return Err(error.into()),
    };
    let Ok(report) = report else {
        note("warning: cannot tell whether this backup is partial, because it is unfinished or corrupt");
        return Ok(BackupReport::default());
    };
    Ok(report.unwrap_or_default())
}

fn restore_from_store(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let dir = &arguments.dir;
    let mode = match arguments.mode {
        Mode { take_over: true, .. } => RestoreMode::TakeOver,
        Mode { read_replica: true, .. } => RestoreMode::ReadReplica,
        Mode { .. } => RestoreMode::Rehearsal,
    };
    if mode == RestoreMode::TakeOver && !arguments.write {
        let (topics, report) = rehearse_takeover(arguments)?;
        out.text(format_args!("would restore to {}, and stop the original log from uploading", dir.display()))?;
        print_report(&topics, &report, /* is_dry_run */ true, out)?;
        note("note: stop the original log first; a dry run does not test whether the store accepts writes");
        note_dry_run();
    } else {
        let (topics, report) = restore_to(dir, mode, arguments)?;
        out.text(format_args!("restored {} to {}", plural(topics.len(), "topic"), dir.display()))?;
        print_report(&topics, &report, /* is_dry_run */ false, out)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The dry run of `--take-over`. Checks that the target is usable, and then restores into a temporary directory,
/// without writing to the store.
fn rehearse_takeover(arguments: &Arguments) -> Result<(Vec<String>, RestoreReport)> {
    let dir = &arguments.dir;
    if dir.exists() && !dir.join(RESTORE_MARKER_FILE).exists() {
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            if !IGNORED_ENTRIES.iter().any(|ignored| name == *ignored) {
                return Err(not_empty(dir).into());
            }
        }
    }
    let scratch = env::temp_dir().join(format!("taffrail-restore-{}-{}", process::id(), SystemClock.wall().0));
    let builder = &mut fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(builder, 0o700);
    builder.create(&scratch).map_err(|error| format!("failed to create {}: {error}", scratch.display()))?;
    let result = restore_to(&scratch, RestoreMode::Rehearsal, arguments);
    if let Err(error) = fs::remove_dir_all(&scratch) {
        note(format_args!("warning: failed to remove {}: {error}", scratch.display()));
    }
    result
}

/// Restores and closes a log. Returns its topics too.
fn restore_to(dir: &Path, mode: RestoreMode, arguments: &Arguments) -> Result<(Vec<String>, RestoreReport)> {
    // The clock stands still, so that retention deletes nothing.
    let builder = directory::builder(dir, &arguments.store)?.clock(Arc::new(ManualClock::at(SystemClock.wall())));
    let result =
        if arguments.partial { builder.restore_from_store_partially(mode) } else { builder.restore_from_store(mode) };
    let (log, report) = match result {
        Err(Error::InvalidLogDir { reason: LogDirProblem::InvalidRestoreTarget, .. }) => {
            return Err(not_empty(dir).into());
        }
        result => result?,
    };
    let topics = log.list_topics()?;
    log.close()?;
    Ok((topics, report))
}

/// Returns the offsets of a partition that are in none of the unreadable objects. If the partition has 0..100, and an
/// unreadable object has 40..60, the result is 0..40 and 60..100.
fn readable_offsets(restored: &RestoredPartition, report: &RestoreReport) -> Vec<Range<Offset>> {
    let mut readable = vec![restored.offsets.clone()];
    let objects = report.unreadable_objects.iter().filter(|object| object.partition == restored.partition);
    for lost in objects.filter_map(|object| object.offsets.as_ref()) {
        let mut remaining = Vec::new();
        for Range { start, end } in readable {
            let before_loss = start..end.min(lost.start);
            let after_loss = start.max(lost.end)..end;
            remaining.extend([before_loss, after_loss]);
        }
        remaining.retain(|offsets| !offsets.is_empty());
        readable = remaining;
    }
    readable
}

fn print_report(topics: &[String], report: &RestoreReport, is_dry_run: bool, out: Output) -> Result<()> {
    let (restored_verb, moved_verb) = if is_dry_run { ("would restore", "would move") } else { ("restored", "moved") };
    for restored in &report.partitions {
        for Range { start, end } in readable_offsets(restored, report) {
            out.text(format_args!("{restored_verb}: offsets {start}..{end} of {}", restored.partition))?;
        }
    }
    for topic in &report.untiered_topics {
        out.text(format_args!("warning: topic {topic} was not tiered, so none of its records were restored"))?;
    }
    for object in &report.unreadable_objects {
        out.text(format_args!("warning: {object}"))?;
    }
    if report.may_skip_input {
        out.text(format_args!("warning: uploads were stuck, so groups may skip input whose output was not restored"))?;
    }
    for LoweredOffset { group, partition, committed, lowered, .. } in &report.lowered_offsets {
        out.text(format_args!(
            "{moved_verb} group {group:?} back from offset {committed} to {lowered} of {partition}"
        ))?;
    }
    let offsets = report.partitions.iter().map(|found| (found.partition.clone(), found.offsets.clone())).collect();
    out.json(&json!({
        "dry_run": is_dry_run,
        "topics": topics,
        "owner_epoch": report.owner_epoch,
        "offsets": store::offsets_to_json(&offsets),
        "untiered_topics": report.untiered_topics,
        "unreadable_objects": report.unreadable_objects.iter().map(unreadable_object_to_json).collect::<Value>(),
        "may_skip_input": report.may_skip_input,
        "lowered_offsets": report.lowered_offsets.iter().map(lowered_offset_to_json).collect::<Value>(),
    }))?;
    Ok(())
}

fn unreadable_object_to_json(object: &UnreadableObject) -> Value {
    json!({
        "key": object.key,
        "problem": if object.problem == TierProblem::Missing { "missing" } else { "corrupt" },
        "topic": object.partition.topic,
        "partition": object.partition.partition,
        "offsets": object.offsets.as_ref().map(|offsets| json!({"start": offsets.start.0, "end": offsets.end.0})),
    })
}

fn lowered_offset_to_json(offset: &LoweredOffset) -> Value {
    json!({
        "group": offset.group,
        "topic": offset.partition.topic,
        "partition": offset.partition.partition,
        "old_offset": offset.committed.0,
        "new_offset": offset.lowered.0,
    })
}

fn not_empty(target: &Path) -> String {
    format!("{} is not empty; move it aside, or restore to another directory", target.display())
}

fn check_is_backup(log: &ReadOnlyLog, path: &Path) -> Result<()> {
    if log.backup_info()?.is_none() {
        return Err(format!(
            "{} is a log, not a backup; specify a directory that `taffrail backup` wrote",
            path.display()
        )
        .into());
    }
    directory::note_backup(log)
}

fn copy(source: &Path, target: &Path) -> Result<BackupReport> {
    let log = Log::open_read_only(source)?;
    check_is_backup(&log, source)?;
    let options = backup::options_with_progress_bar()?;
    match log.restore_backup_with(target, &options) {
        Ok(report) => Ok(report),
        Err(Error::InvalidLogDir { reason: LogDirProblem::InvalidRestoreTarget, .. }) => Err(not_empty(target).into()),
        Err(error) => Err(error.into()),
    }
}
