//! `taffrail restore`: makes a log from a backup or from an object store.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use serde_json::{Value, json};
use taffrail::clock::{Clock as _, ManualClock, SystemClock};
use taffrail::error::{LogDirProblem, TierProblem};
use taffrail::tiering::{LoweredOffset, RestoreMode, RestoreReport, UnreadableObject};
use taffrail::tools::ReadOnlyLog;
use taffrail::{Error, Log};

use crate::directory::{self, PausedLog};
use crate::output::{Output, exit_code, note, note_dry_run, plural};
use crate::store::{self, Store};
use crate::{Result, backup};

/// Make a log from a backup, or from the object store of a tiered log
///
/// With --from, the backup is not changed, and each batch is verified as it is copied. No records are deleted, but
/// retention applies as soon as the application opens the log.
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
    if let Some(source) = &arguments.from {
        directory::check_owner(source)?;
        copy(source, dir)?;
    } else {
        match Log::open_read_only(dir) {
            Ok(log) => check_is_backup(&log, dir)?,
            // The backup is complete, but some files are not in place yet. Opening it for writing moves them.
            Err(Error::InvalidLogDir { reason: LogDirProblem::PendingBackup, .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // With `--in-place`, opening the backup for writing is what turns it into a log.
    let paused = PausedLog::open(dir, &arguments.store)?;
    let topics = paused.log.list_topics();
    let corrupt: Vec<_> = paused.log.recovery_problems().iter().map(|(name, _)| name.to_string()).collect();
    paused.close()?;
    out.text(format_args!("restored {} to {}", plural(topics.len(), "topic"), dir.display()))?;
    out.json(&json!({"topics": topics, "corrupt_partitions": corrupt}))?;
    if !corrupt.is_empty() {
        note(format_args!("problem: records are corrupt or missing in {}; run `taffrail repair`", corrupt.join(", ")));
    }
    Ok(exit_code(corrupt.is_empty()))
}

fn restore_from_store(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let dir = &arguments.dir;
    // The clock stands still, so that retention deletes nothing.
    let builder = directory::builder(dir, &arguments.store)?.clock(Arc::new(ManualClock::at(SystemClock.wall())));
    let mode = match arguments.mode {
        Mode { take_over: true, .. } => RestoreMode::TakeOver,
        Mode { read_replica: true, .. } => RestoreMode::ReadReplica,
        Mode { .. } => RestoreMode::Rehearsal,
    };
    if mode == RestoreMode::TakeOver && !arguments.write {
        out.text(format_args!("would restore to {}, and stop the original log from uploading", dir.display()))?;
        out.json(&json!({"dry_run": true}))?;
        note("note: stop the original log first; --rehearse shows what would be restored");
        note_dry_run();
        return Ok(ExitCode::SUCCESS);
    }
    let result = if arguments.partial { builder.restore_partial(mode) } else { builder.restore(mode) };
    let (log, report) = match result {
        Err(Error::InvalidLogDir { reason: LogDirProblem::InvalidRestoreTarget, .. }) => {
            return Err(not_empty(dir).into());
        }
        result => result?,
    };
    let topics = log.list_topics();
    log.close()?;
    out.text(format_args!("restored {} to {}", plural(topics.len(), "topic"), dir.display()))?;
    print_report(&topics, &report, out)?;
    Ok(ExitCode::SUCCESS)
}

fn print_report(topics: &[String], report: &RestoreReport, out: Output) -> Result<()> {
    let offsets = report.partitions.iter().map(|found| (found.partition.clone(), found.offsets.clone())).collect();
    store::print_offsets("restored", &offsets, out)?;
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
        out.text(format_args!("moved group {group:?} back from offset {committed} to {lowered} of {partition}"))?;
    }
    out.json(&json!({
        "dry_run": false,
        "topics": topics,
        "generation": report.generation,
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
        return Err(format!("{} is a log, not a backup", path.display()).into());
    }
    directory::note_backup(log)
}

fn copy(source: &Path, target: &Path) -> Result<()> {
    let log = Log::open_read_only(source)?;
    check_is_backup(&log, source)?;
    let options = backup::options_with_progress_bar()?;
    match log.restore_with(target, &options) {
        Ok(_) => Ok(()),
        Err(Error::InvalidLogDir { reason: LogDirProblem::InvalidRestoreTarget, .. }) => Err(not_empty(target).into()),
        Err(error) => Err(error.into()),
    }
}
