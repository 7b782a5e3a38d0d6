//! The results of verifying the files of a partition or a log.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::types::{Offset, TopicPartition};

/// A file that is corrupt, missing or inconsistent with the others.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of data that is affected.
    pub kind: ProblemKind,
    /// The file or directory, or the store and the key of an object.
    pub path: PathBuf,
    /// The byte position in the file, if the problem has one.
    pub position: Option<u64>,
    /// The offsets that cannot be read, if any.
    pub offsets: Option<Range<Offset>>,
    /// A description of the problem, without the path, position and offsets.
    pub description: String,
}

/// The kind of data that a [`Problem`] affects, which determines how it is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ProblemKind {
    /// Records are corrupt or missing. Unless they were uploaded, a repair leaves a gap, which readers skip.
    Records,
    /// The metadata log is corrupt. A repair keeps all topics and their records, but may lose settings.
    Metadata,
    /// An index, a checkpoint or a similar file is invalid. A repair discards or rebuilds it, and loses no records.
    DerivedFile,
    /// A directory cannot be read, is incomplete, or belongs elsewhere. A repair leaves it unchanged.
    Directory,
    /// Data has a valid checksum, but this build cannot decode it. A repair leaves it unchanged.
    Unsupported,
    /// The value of [`Partition::user_metadata`](crate::Partition::user_metadata) is corrupt or missing. A repair
    /// leaves it unchanged, because only the application can restore it.
    UserMetadata,
    /// An object in the object store is corrupt or missing, or contradicts the files. A repair leaves it unchanged.
    ObjectStore,
}

/// The totals of a partition's valid batches on the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionSummary {
    /// The partition's name.
    pub partition: TopicPartition,
    /// The number of segments.
    pub segments: usize,
    /// The number of batches.
    pub batches: u64,
    /// The number of records, including aborted records and transaction markers.
    pub records: u64,
    /// The size of the batches, in bytes.
    pub bytes: u64,
    /// The log start offset and the log end offset. The range includes unreadable and remote offsets.
    pub offsets: Range<Offset>,
}

impl Problem {
    pub(crate) fn new(kind: ProblemKind, path: &Path, description: impl Into<String>) -> Self {
        Self { kind, path: path.to_owned(), position: None, offsets: None, description: description.into() }
    }

    /// Passes through `content`, the result of reading a file. If it shows that the file is invalid, adds a
    /// `DerivedFile` problem to `problems` and returns `None` instead.
    pub(crate) fn record_if_invalid<T>(problems: &mut Vec<Self>, content: Result<Option<T>>) -> Result<Option<T>> {
        let (path, description) = match content {
            Err(Error::CorruptFile { path, reason }) => (path, reason.to_string()),
            // In Kafka's text files, an unknown version cannot be distinguished from corruption, so it is reported as a
            // problem too.
            Err(Error::UnsupportedVersion { path, found, .. }) if !is_taffrail_file(&path) => {
                (path, format!("unsupported version {found}"))
            }
            other => return other,
        };
        problems.push(Self::new(ProblemKind::DerivedFile, &path, description));
        Ok(None)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())?;
        if let Some(position) = self.position {
            write!(f, " at byte {position}")?;
        }
        write!(f, ": {}", self.description)?;
        if let Some(offsets) = &self.offsets {
            write!(f, "; offsets {}..{} are unreadable", offsets.start, offsets.end)?;
        }
        Ok(())
    }
}

fn is_taffrail_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "taffrail")
}
