//! `taffrail export`: copies the records of a log to a Kafka broker's directory.
//!
//! 1. Check the partitions and the target, so that nothing is written to the target if the export cannot succeed.
//! 2. Export each partition to a staging directory inside the log's directory. `Partition::export` creates hard links,
//!    which cannot cross file systems.
//! 3. Copy Kafka's files from there to a staging directory in the target, so that the broker shares no inodes with the
//!    log.
//! 4. Move the copies into place.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bytesize::ByteSize;
use indicatif::ProgressBar;
use serde_json::json;
use taffrail::Partition;
use taffrail::verify::ProblemKind;

use crate::directory::{self, PausedLog};
use crate::interrupt::{Interrupt, Interrupted};
use crate::output::{Output, note, plural, progress_bar};
use crate::{Result, verify};

const LIMITS: &str = "\
This is not a complete migration:
- Topic settings are not exported. Set them on the broker first, or its default retention may delete the records.
- Committed offsets are not exported. Consumer groups start over.
- Batches keep their producer ids. If the broker gives one of these ids to a new producer, it can acknowledge that
  producer's records and discard them as duplicates.";

const STAGING_DIR: &str = ".taffrail-export";
const METADATA_FILE: &str = "partition.metadata";
const CLEAN_SHUTDOWN_FILE: &str = ".kafka_cleanshutdown";
/// The number of bytes copied between two checks for Ctrl-C.
const CHUNK_BYTES: u64 = 8 << 20;

/// Copy the records to a Kafka broker's directory, without settings or committed offsets
///
/// Create the topics on the broker with the same partition counts, stop the broker, export, and start it again. The log
/// must be closed, and its disk needs room for a copy of one active segment.
#[derive(Debug, clap::Args)]
#[command(after_help = LIMITS)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The log directory of a stopped broker, or a new directory
    target: PathBuf,
    /// Export only this topic; can be repeated
    #[arg(long)]
    topic: Vec<String>,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, target, .. } = arguments;
    let log = directory::preview(dir)?;
    for name in &arguments.topic {
        if log.topic(name)?.is_internal {
            return Err(format!("cannot export {name}, because it is an internal topic").into());
        }
    }
    let is_selected = |name: &String| arguments.topic.is_empty() || arguments.topic.contains(name);
    let mut topics = log.topics()?;
    topics.retain(|topic| !topic.is_internal && is_selected(&topic.name));
    check_target(dir, target)?;

    let paused = PausedLog::open(dir)?;
    let mut partitions = Vec::new();
    for topic in &topics {
        for index in &topic.partitions {
            let partition = paused.log.partition(&topic.name, *index)?;
            check_partition(&partition, dir, target)?;
            partitions.push(partition);
        }
    }
    let (copied_bytes, mut notes) = export(&partitions, dir, target)?;
    notes.extend(partitions.iter().filter_map(|partition| describe_deleted_records(partition, target)));
    paused.close()?;

    let names: Vec<_> = partitions.iter().map(|partition| partition.name().to_string()).collect();
    let unknown = names.iter().filter(|name| !target.join(name).join(METADATA_FILE).exists()).count();
    if unknown > 0 {
        let unknown = plural(unknown, "partition");
        notes.push(format!(
            "the broker's {METADATA_FILE} is missing in {unknown}; create the topics on the broker, and copy its files \
             into these directories before it starts with them"
        ));
    }
    let count = plural(names.len(), "partition");
    out.text(format_args!("exported {count} ({}) to {}", ByteSize(copied_bytes), target.display()))?;
    notes.iter().try_for_each(|line| out.text(line))?;
    out.json(&json!({"partitions": names, "copied_bytes": copied_bytes, "notes": notes}))?;
    note(LIMITS);
    Ok(ExitCode::SUCCESS)
}

fn check_target(source: &Path, target: &Path) -> Result<()> {
    let absolute = std::path::absolute(target)?;
    let existing = absolute.ancestors().find_map(|path| path.canonicalize().ok());
    if existing.is_some_and(|existing| source.canonicalize().is_ok_and(|source| existing.starts_with(source))) {
        return Err("the log and the target are the same directory, or the target is inside the log".into());
    }
    if list(target)?.iter().any(|path| path.ends_with("__taffrail_metadata-0") || path.ends_with("node.taffrail")) {
        return Err(format!("{} is a taffrail log or backup, not a broker's directory", target.display()).into());
    }
    directory::check_owner(target)
}

/// Fails if the export of a partition would lose or overwrite records.
fn check_partition(partition: &Partition, source: &Path, target: &Path) -> Result<()> {
    let name = partition.name().to_string();
    let has_records =
        |path: &&PathBuf| path.extension() == Some("log".as_ref()) && path.metadata().is_ok_and(|file| file.len() > 0);
    if let Some(path) = list(&target.join(&name))?.iter().find(has_records) {
        return Err(format!("{} already contains records", path.display()).into());
    }
    // Refuse to export a corrupt partition, because a broker would truncate it at its first corrupt batch. Problems in
    // derived files, such as indexes, lose no records.
    let problems = verify::verifier(&source.join(&name)).verify()?.problems;
    if let Some(problem) = problems.iter().find(|problem| problem.kind != ProblemKind::DerivedFile) {
        return Err(format!("{problem}; run `taffrail repair` first").into());
    }
    if partition.last_stable_offset() < partition.high_watermark() {
        return Err(format!(
            "{name} has an open transaction, which a broker would never end; run the application until it has ended"
        )
        .into());
    }
    Ok(())
}

/// Copies `partitions` into `target`. Returns the number of bytes copied, and notes for the operator.
fn export(partitions: &[Partition], source: &Path, target: &Path) -> Result<(u64, Vec<String>)> {
    let interrupt = Interrupt::register()?;
    let bar = progress_bar("copying");
    bar.set_length(partitions.iter().map(|partition| partition.stats().bytes).sum());
    let (copies, mut copied_bytes) = (Staging::create(target)?, 0);
    for partition in partitions {
        let (name, links) = (partition.name().to_string(), Staging::create(source)?);
        let (link_dir, copy_dir) = (links.0.join(&name), copies.0.join(&name));
        partition.export(&link_dir)?;
        fs::create_dir(&copy_dir).map_err(failed("create", &copy_dir))?;
        for file in list(&link_dir)?.iter().filter(|path| is_exported(path)) {
            copied_bytes += copy_file(file, &copy_dir, &bar, &interrupt)?;
        }
    }
    let mut notes = Vec::new();
    // Remove the clean-shutdown file. It would make the broker trust its checkpoints, which still describe the
    // partitions as empty.
    let marker = target.join(CLEAN_SHUTDOWN_FILE);
    if marker.exists() {
        fs::remove_file(&marker).map_err(failed("remove", &marker))?;
        sync_directory(target)?;
        notes.push(format!("removed {} so that the broker runs recovery", marker.display()));
    }
    for name in partitions.iter().map(|partition| partition.name().to_string()) {
        install(&copies.0.join(&name), &target.join(&name))?;
    }
    drop(copies);
    sync_directory(target)?;
    Ok((copied_bytes, notes))
}

/// Returns `true` for the files that make up a partition's contents on a broker. `partition.metadata` is excluded,
/// because the broker must keep its own topic id.
fn is_exported(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    matches!(extension, Some("log" | "index" | "timeindex" | "txnindex" | "snapshot"))
        || path.ends_with("leader-epoch-checkpoint")
}

/// Copies `file` into `directory`, syncs the copy, and returns its size.
fn copy_file(file: &Path, directory: &Path, bar: &ProgressBar, interrupt: &Interrupt) -> Result<u64> {
    let path = directory.join(file.file_name().unwrap_or_default());
    let source = File::open(file).map_err(failed("open", file))?;
    let (mut copy, mut total) = (File::create_new(&path).map_err(failed("create", &path))?, 0);
    while !interrupt.is_requested() {
        let bytes = io::copy(&mut (&source).take(CHUNK_BYTES), &mut copy).map_err(failed("write", &path))?;
        if bytes == 0 {
            copy.sync_all().map_err(failed("sync", &path))?;
            return Ok(total);
        }
        bar.inc(bytes);
        total += bytes;
    }
    Err(Interrupted.into())
}

/// Replaces the files of the empty partition in `target` with those in `staged`.
fn install(staged: &Path, target: &Path) -> Result<()> {
    fs::create_dir_all(target).map_err(failed("create", target))?;
    for file in list(target)?.iter().filter(|path| is_exported(path)) {
        fs::remove_file(file).map_err(failed("remove", file))?;
    }
    for file in list(staged)? {
        fs::rename(&file, target.join(file.file_name().unwrap_or_default())).map_err(failed("move", &file))?;
    }
    sync_directory(target)
}

/// Returns a note if the first exported segment starts below the log start offset. The export does not include the log
/// start offset, so the broker would serve the deleted records.
fn describe_deleted_records(partition: &Partition, target: &Path) -> Option<String> {
    let (name, start) = (partition.name().to_string(), partition.log_start_offset());
    let base_offset = |path: &PathBuf| path.file_name()?.to_str()?.strip_suffix(".log")?.parse::<u64>().ok();
    let first = list(&target.join(&name)).ok()?.iter().filter_map(base_offset).min()?;
    (first < start.0).then(|| format!("{name} still contains deleted records below log start offset {start}"))
}

/// A temporary directory, which is removed when it is dropped.
struct Staging(PathBuf);

impl Staging {
    /// Creates the directory in `parent`, replacing one that a killed export left behind.
    fn create(parent: &Path) -> Result<Self> {
        let path = parent.join(STAGING_DIR);
        if path.exists() {
            fs::remove_dir_all(&path).map_err(failed("remove", &path))?;
        }
        fs::create_dir_all(&path).map_err(failed("create", &path))?;
        Ok(Self(path))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            note(format_args!("warning: cannot remove {}: {error}", self.0.display()));
        }
    }
}

/// Returns the paths in `directory`, or none if it does not exist.
fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    match fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        paths => Ok(paths.map_err(failed("list", directory))?),
    }
}

fn sync_directory(path: &Path) -> Result<()> {
    Ok(File::open(path).and_then(|directory| directory.sync_all()).map_err(failed("sync", path))?)
}

/// Returns a function for `map_err` that adds the action and the path to an I/O error.
fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot {action} {}: {error}", path.display())
}
