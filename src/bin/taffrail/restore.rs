//! `taffrail restore`: makes a log from a backup.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::json;
use taffrail::error::LogDirProblem;
use taffrail::tools::ReadOnlyLog;
use taffrail::{Error, Log};

use crate::directory::{self, PausedLog};
use crate::output::{Output, exit_code, note, plural};
use crate::{Result, backup};

/// Make a log from a backup
///
/// With --from, the backup is not changed, and each batch is verified as it is copied. No records are deleted, but
/// retention applies as soon as the application opens the log.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("source").required(true))]
pub(crate) struct Arguments {
    /// The directory of the new log
    dir: PathBuf,
    /// The backup to copy; DIR must be empty or not exist
    #[arg(long, value_name = "BACKUP", group = "source")]
    from: Option<PathBuf>,
    /// DIR is a copy of a backup; turn it into a log, even if it is corrupt
    #[arg(long, group = "source")]
    in_place: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let dir = &arguments.dir;
    directory::check_owner(dir)?;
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
    let paused = PausedLog::open(dir)?;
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
        Err(Error::InvalidLogDir { reason: LogDirProblem::InvalidRestoreTarget, .. }) => {
            Err(format!("{} is not empty; move it aside, or restore to another directory", target.display()).into())
        }
        Err(error) => Err(error.into()),
    }
}
