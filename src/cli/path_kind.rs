//! Finds out what a path holds, so that an error can suggest a command that accepts the path.

use std::fs;
use std::path::{Path, PathBuf};

use taffrail::segment::SegmentFileName;

pub(crate) const METADATA_DIR: &str = "__taffrail_metadata-0";
/// The disk reserve: a file that sets space aside for the log to use when the disk is full.
pub(crate) const RESERVE_FILE: &str = "reserve.taffrail";
/// These identify a partition even if it has lost its segments.
const PARTITION_FILES: [&str; 3] = ["partition.metadata", "leader-epoch-checkpoint", "flags.taffrail"];

/// What a path holds, judging only by file names. The library decides whether a command can use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathKind {
    /// A segment's `.log` file, which may have been copied or renamed.
    Segment,
    OtherFile,
    Partition,
    StandaloneLog,
    ClusterNode,
    Backup,
    KafkaBroker,
    /// Any other directory, or a path that cannot be read.
    Unknown,
}

impl PathKind {
    pub(crate) fn of(path: &Path) -> Self {
        let contains = |name: &str| path.join(name).exists();
        if path.is_file() {
            let has_log_extension = path.extension().is_some_and(|extension| extension == "log");
            if has_log_extension || has_segment_name(path) { Self::Segment } else { Self::OtherFile }
        } else if contains("backup.taffrail") {
            Self::Backup
        } else if contains("node.taffrail") {
            Self::ClusterNode
        } else if contains(METADATA_DIR) || contains(RESERVE_FILE) {
            Self::StandaloneLog
        } else if contains("meta.properties") {
            Self::KafkaBroker
        } else if PARTITION_FILES.into_iter().any(contains) || children(path).any(|child| has_segment_name(&child)) {
            Self::Partition
        } else {
            Self::Unknown
        }
    }

    /// Returns `true` for the directories that `taffrail topics` reads.
    pub(crate) const fn is_log(self) -> bool {
        matches!(self, Self::StandaloneLog | Self::ClusterNode | Self::Backup)
    }

    pub(crate) const fn has_partitions(self) -> bool {
        self.is_log() || matches!(self, Self::KafkaBroker)
    }
}

/// Also accepts the names that a segment has during a deletion or compaction, such as `<base>.log.deleted`.
fn has_segment_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    SegmentFileName::parse(&name).is_some_and(|name| name.suffix.starts_with(".log"))
}

/// Returns the entries of `directory` that can be read.
fn children(directory: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the directory that contains `path`. Unlike [`Path::parent`], this also works for `orders-0` and for `.`.
fn parent(path: &Path) -> PathBuf {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(_)) if parent.as_os_str().is_empty() => PathBuf::from("."),
        (Some(parent), Some(_)) => parent.to_owned(),
        _ => path.join(".."),
    }
}

/// Returns the log, backup, broker directory or unmanaged partition that `path` is a part of, or else `path` itself.
/// A partition is *unmanaged* if it is not inside a log, a backup or a broker's directory.
pub(crate) fn root(path: &Path) -> PathBuf {
    let parent = parent(path);
    match (PathKind::of(path), PathKind::of(&parent)) {
        (PathKind::Segment | PathKind::OtherFile, PathKind::Partition) if !holds_loose_segments(&parent) => {
            root(&parent)
        }
        (PathKind::OtherFile | PathKind::Partition, kind) if kind.has_partitions() => parent,
        _ => path.to_owned(),
    }
}

/// Returns `true` if only its segments make `directory` look like a partition, as when a segment was copied to `/tmp`.
fn holds_loose_segments(directory: &Path) -> bool {
    let has_partition_files = PARTITION_FILES.iter().any(|name| directory.join(name).exists());
    !has_partition_files && !PathKind::of(&parent(directory)).has_partitions()
}

/// Says what to do with a file or a partition, for a command that needs the directory of a log.
pub(crate) fn advice_for_part(path: &Path) -> String {
    let mut choices = Vec::new();
    let root = root(path);
    if PathKind::of(&root).is_log() {
        choices.push(format!("specify the log's directory, {}", quote(&root)));
    }
    let parent = parent(path);
    if matches!(PathKind::of(path), PathKind::Segment | PathKind::Partition) {
        choices.push(format!("inspect it with `taffrail dump {}`", quote(path)));
    } else if PathKind::of(&parent) == PathKind::Partition {
        choices.push(format!("inspect its partition with `taffrail dump {}`", quote(&parent)));
    }
    if choices.is_empty() { "check the path".to_owned() } else { choices.join(", or ") }
}

/// Says what to do with a directory that is neither a log nor a partition. It may be the parent of one.
pub(crate) fn advice_for_unknown(directory: &Path) -> String {
    if let Some(log) = children(directory).filter(|child| PathKind::of(child).is_log()).min() {
        return format!("check the path, or specify the log in {}", quote(&log));
    }
    match children(directory).filter(|child| PathKind::of(child) == PathKind::Partition).min() {
        Some(partition) => format!("check the path, or inspect a partition with `taffrail dump {}`", quote(&partition)),
        None => "check the path".to_owned(),
    }
}

/// Formats a path as one argument of a shell command.
pub(crate) fn quote(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.starts_with('-') {
        return quote(&Path::new(".").join(path));
    }
    let is_plain = |character: char| {
        character.is_alphanumeric() || std::path::is_separator(character) || "-_.:".contains(character)
    };
    if text.chars().all(is_plain) {
        text.into_owned()
    } else if cfg!(windows) {
        format!("\"{text}\"")
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
