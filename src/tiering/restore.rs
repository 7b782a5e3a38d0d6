//! The modes and the result of a restore from an object store.

use std::fmt;
use std::ops::Range;

use crate::error::{Error, Result, TierProblem};
use crate::types::{Offset, TopicPartition};

/// How a log that [`LogBuilder::restore_from_store`](crate::LogBuilder::restore_from_store) creates uses the bucket.
/// The log keeps its mode when it is opened again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RestoreMode {
    /// The new log replaces the one that wrote the bucket, and continues its uploads.
    ///
    /// This cannot be undone. If the old log is still running, it can no longer upload, and reports
    /// [`TierProblem::Fenced`]. It still accepts appends, so stop it.
    TakeOver,
    /// Like [`Self::TakeOver`], but never writes to the bucket, so the original log can keep running.
    ///
    /// New records stay on the local disk. Old ones are readable until the original log deletes them.
    Rehearsal,
    /// The new log follows the tiered topics of the original one, and never writes to the bucket.
    ///
    /// It checks each topic for new uploads at its [upload interval](crate::TopicConfig::upload_interval), but at least
    /// every 30 seconds and at most once a second. It reads all records from the store. Appends and changes to topics
    /// fail with [`TierProblem::NotOwner`]. Its consumer groups are its own, and
    /// start without committed offsets.
    ReadReplica,
}

/// The result of [`LogBuilder::restore_from_store`](crate::LogBuilder::restore_from_store).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The number of takeovers of the bucket, including this one and any that were interrupted.
    pub owner_epoch: u64,
    /// The partitions of the tiered topics, except for internal topics and those whose manifest is unreadable.
    pub partitions: Vec<RestoredPartition>,
    /// The topics whose records are not in the bucket. They are restored empty, except that a read replica omits them.
    pub untiered_topics: Vec<String>,
    /// The committed offsets that pointed beyond the restored records.
    pub lowered_offsets: Vec<LoweredOffset>,
    /// Whether committed offsets were uploaded while the uploads of some partition were stuck. A group may then skip
    /// input whose output was not restored, unless its offsets are reset.
    pub may_skip_input: bool,
    /// The objects that were found to be missing or corrupt. The older data objects of topics without compaction are
    /// not downloaded, so only their existence is checked.
    pub unreadable_objects: Vec<UnreadableObject>,
}

/// A partition in a [`RestoreReport`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredPartition {
    /// The partition.
    pub partition: TopicPartition,
    /// The offsets that the bucket had. A marker follows for each transaction whose own marker was not uploaded.
    pub offsets: Range<Offset>,
}

/// A committed offset that a restore has lowered, because the group had consumed records that were never uploaded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoweredOffset {
    /// The id of the group.
    pub group: String,
    /// The partition that the group had consumed.
    pub partition: TopicPartition,
    /// The offset that the group had committed.
    pub committed: Offset,
    /// The offset at which the group resumes.
    pub lowered: Offset,
}

/// A missing or corrupt object in a [`RestoreReport`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnreadableObject {
    /// The partition to which the object belongs.
    pub partition: TopicPartition,
    /// The key of the object in the store.
    pub key: String,
    /// Either [`TierProblem::Missing`] or [`TierProblem::Corrupt`].
    pub problem: TierProblem,
    /// The affected offsets, or `None` for a manifest, without which none of the records are restored. A partition
    /// that was created just before the restore may never have had one.
    pub offsets: Option<Range<Offset>>,
}

impl UnreadableObject {
    /// Describes the object whose read has failed with `error`. Returns `error` itself unless it says that the object
    /// is missing or corrupt.
    pub(crate) fn from_error(
        error: Error,
        partition: &TopicPartition,
        key: String,
        offsets: Option<Range<Offset>>,
    ) -> Result<Self> {
        match error {
            Error::Tier { problem, .. } if super::bucket::is_damage(&error) => {
                Ok(Self { partition: partition.clone(), key, problem, offsets })
            }
            other => Err(other),
        }
    }
}

impl fmt::Display for UnreadableObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition, key, problem, offsets } = self;
        let state = if *problem == TierProblem::Missing { "missing" } else { "corrupt" };
        match offsets {
            Some(Range { start, end }) => write!(f, "{key} is {state} (offsets {start}..{end} of {partition})"),
            None => write!(f, "{key} is {state} (all records of {partition})"),
        }
    }
}
