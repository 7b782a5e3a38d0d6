//! Exports a partition to a Kafka broker's log directory.
//!
//! The export contains the segments (without preallocation), their indexes, the producer snapshots and the leader epoch
//! checkpoint. It omits the lock file, the clean-shutdown file and the offset checkpoints.
//!
//! If the target belongs to a newly created topic, its empty segment is replaced and its `partition.metadata` is kept.
//! The broker's clean-shutdown file is removed, so that the broker runs recovery on startup.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use super::directory::{PartitionFiles, SegmentFile};
use super::log_file::{LogFile, Region};

/// Messages for the operator about the export.
pub(crate) type Notes = Vec<String>;

const LEADER_EPOCH_FILE: &str = "leader-epoch-checkpoint";
const METADATA_FILE: &str = "partition.metadata";
const CLEAN_SHUTDOWN_FILE: &str = ".kafka_cleanshutdown";

/// Copies the partition in `source` to `target`, creating the directory if necessary.
///
/// # Errors
///
/// Fails on an I/O error, if `target` is `source` or already contains records, or if there is corruption before the
/// tail of the log. A broker would truncate the log at that corruption.
pub(crate) fn export(source: &Path, target: &Path) -> Result<Notes, Box<dyn Error + Send + Sync>> {
    let files = PartitionFiles::read(source)?;
    let mut notes = Notes::new();
    let lengths = valid_lengths(&files, &mut notes)?;
    fs::create_dir_all(target)?;
    let target = fs::canonicalize(target)?;
    if target == files.path {
        return Err("source and target are the same directory".into());
    }
    clear_target(&target)?;
    for (segment, length) in files.segments.iter().zip(lengths) {
        copy_segment(&files, segment, length, &target)?;
    }
    for snapshot in &files.snapshots {
        copy_file(&files.path.join(&snapshot.name), &target, u64::MAX)?;
    }
    if files.path.join(LEADER_EPOCH_FILE).exists() {
        copy_file(&files.path.join(LEADER_EPOCH_FILE), &target, u64::MAX)?;
    }
    report_metadata_file(&target, &mut notes);
    remove_clean_shutdown_file(&target, &mut notes)?;
    report_log_start(&files, &mut notes);
    File::open(&target)?.sync_all()?;
    Ok(notes)
}

/// Returns the number of valid bytes in each segment.
fn valid_lengths(files: &PartitionFiles, notes: &mut Notes) -> Result<Vec<u64>, Box<dyn Error + Send + Sync>> {
    let mut lengths = Vec::new();
    for (index, segment) in files.segments.iter().enumerate() {
        let (mut length, mut corruption) = (0, None);
        for region in LogFile::open(&segment.path)?.regions() {
            let batch_end = match region? {
                Region::Batch { position, batches } => position + batches.size_bytes() as u64,
                Region::Undecodable { position, header, .. } => position + header.size(),
                Region::Corrupt { bytes, reason } => {
                    corruption = Some(format!("{} is corrupt at byte {}: {reason}", segment.name, bytes.start));
                    continue;
                }
                Region::Preallocated { .. } => continue,
            };
            if let Some(corruption) = corruption {
                return Err(format!("{corruption}; a broker would drop the later batches").into());
            }
            length = batch_end;
        }
        let is_last = index + 1 == files.segments.len();
        match corruption {
            Some(corruption) if is_last => notes.push(format!("{corruption}; the export is truncated there")),
            Some(corruption) => return Err(format!("{corruption}; a broker would drop the later segments").into()),
            None => {}
        }
        lengths.push(length);
    }
    Ok(lengths)
}

/// Deletes an empty partition's files from `target`. Fails without deleting anything if it contains records.
fn clear_target(target: &Path) -> Result<(), Box<dyn Error + Send + Sync>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(target)? {
        let entry = entry?;
        let path = entry.path();
        let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default().to_owned();
        if extension == "log" && entry.metadata()?.len() > 0 {
            return Err(format!("{} already contains records", path.display()).into());
        }
        let should_delete = ["log", "index", "timeindex", "txnindex", "snapshot"].contains(&extension.as_str());
        files.extend((should_delete || path.ends_with(LEADER_EPOCH_FILE)).then_some(path));
    }
    for file in files {
        fs::remove_file(file)?;
    }
    Ok(())
}

/// Copies the first `length` bytes of a segment, and its indexes. Without a clean shutdown, the active segment's
/// indexes may be stale, so they are left for the broker to rebuild.
fn copy_segment(files: &PartitionFiles, segment: &SegmentFile, length: u64, target: &Path) -> io::Result<()> {
    copy_file(&segment.path, target, length)?;
    let is_last = files.segments.last().is_some_and(|last| last.base == segment.base);
    for extension in ["index", "timeindex", "txnindex"] {
        let index = segment.path.with_extension(extension);
        if index.exists() && (files.is_clean || !is_last) {
            copy_file(&index, target, u64::MAX)?;
        }
    }
    Ok(())
}

/// Copies up to `max_bytes` of `file` into the directory `target` and fsyncs the copy.
fn copy_file(file: &Path, target: &Path, max_bytes: u64) -> io::Result<()> {
    let destination = target.join(file.file_name().unwrap_or_default());
    let mut destination = File::create_new(destination)?;
    io::copy(&mut File::open(file)?.take(max_bytes), &mut destination)?;
    destination.sync_all()
}

fn report_metadata_file(target: &Path, notes: &mut Notes) {
    let note = if target.join(METADATA_FILE).exists() {
        format!("kept the broker's {METADATA_FILE}")
    } else {
        format!("put the broker's {METADATA_FILE} for this topic in {} before starting the broker", target.display())
    };
    notes.push(note);
}

/// Removes the clean-shutdown file, which would make the broker trust its stale checkpoints.
fn remove_clean_shutdown_file(target: &Path, notes: &mut Notes) -> io::Result<()> {
    let path = target.parent().unwrap_or(target).join(CLEAN_SHUTDOWN_FILE);
    if path.exists() {
        fs::remove_file(&path)?;
        notes.push(format!("removed {} so that the broker runs recovery", path.display()));
    }
    Ok(())
}

fn report_log_start(files: &PartitionFiles, notes: &mut Notes) {
    let first = files.segments.first().map(|segment| segment.base);
    if let Some(start) = files.log_start().filter(|start| first.is_some_and(|first| *start > first)) {
        notes.push(format!("the first segment still contains deleted records below log start offset {start}"));
    }
}
