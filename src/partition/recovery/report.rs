//! The report of what recovery found and repaired.

use std::ops::Range;
use std::path::PathBuf;

use crate::error::{Corruption, Error};
use crate::types::{LeaderEpoch, Offset};

/// The problems found and the repairs made while opening a partition.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Whether the partition is new or was closed cleanly, and so needed no recovery.
    pub clean_shutdown: bool,
    /// Whether the directory came from elsewhere, such as a Kafka broker.
    pub imported: bool,
    /// Number of segments verified.
    pub segments_verified: usize,
    /// Number of log bytes verified.
    pub bytes_verified: u64,
    /// The tail that was cut from the log, starting at an invalid batch. Unless `lost_offsets` is set too, the crash
    /// explains it. Zero-filled preallocation is not reported.
    pub truncated_tail: Option<TruncatedTail>,
    /// The corrupt and missing ranges, in ascending order. Corrupt bytes are left in place.
    pub corrupt_ranges: Vec<CorruptRange>,
    /// Durable offsets that were missing from the end of the log, because files were modified or the disk lost data.
    ///
    /// The log continues after this range, so that the records can still be restored.
    pub lost_offsets: Option<Range<Offset>>,
    /// The log start offset, if the log ended below it and was restarted there as an empty log.
    pub restarted_at: Option<Offset>,
    /// The segment files that were given a `.kept` suffix when the log was restarted at `restarted_at`. Later opens
    /// ignore them.
    ///
    /// To restore them, close the partition, move all other files out of its directory, and remove the `.kept` suffix.
    pub quarantined: Vec<PathBuf>,
    /// The files that recovery did not use. The partition stays online, and later opens do not list them again.
    ///
    /// - A corrupt offset checkpoint of a partition outside a log, which has been replaced. Deleted records may have
    ///   returned, and a manual high watermark may have moved back.
    /// - A corrupt log start checkpoint of a standalone log, which has been replaced. Each existing partition lists it.
    /// - A transaction index whose segment has no aborted transaction. It has been removed.
    /// - A segment that remained when the directory was copied over an older copy. It now has a `.kept` suffix.
    pub ignored_files: Vec<PathBuf>,
    /// A segment that continues the log beyond the end that its clean shutdown recorded, because the directory mixes
    /// two copies. Its records are served, but may have been truncated or belong to a deleted topic. The partition
    /// stays online, and later opens do not report the segment again.
    pub unexpected_segment: Option<PathBuf>,
    /// The leader epoch that was started because of an unclean shutdown.
    pub new_leader_epoch: Option<LeaderEpoch>,
    pub(crate) possible_loss: PossibleLoss,
}

/// The acknowledged records that may be missing from the end of the log, although their offsets are not known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PossibleLoss {
    #[default]
    None,
    /// The end of the log has damage that a process crash alone cannot cause.
    Unsynced,
    /// The journal was lost, or the end of a tiered log was lost after a crash.
    Synced,
}

impl RecoveryReport {
    /// Returns `true` if recovery found no missing or corrupt data, and ignored no file. An unsynced tail that a crash
    /// has damaged does not count.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.corrupt_ranges.is_empty()
            && self.lost_offsets.is_none()
            && self.restarted_at.is_none()
            && self.ignored_files.is_empty()
            && self.unexpected_segment.is_none()
    }

    /// Returns whether records are known to be missing from the end of a replica's log.
    pub(crate) fn has_lost_end(&self) -> bool {
        self.lost_offsets.is_some() || self.lost_end_start().is_some()
    }

    /// Returns whether synced records may be missing from the end of a replica's log. Every known loss counts, because
    /// recovery reports offsets as lost only if no crash explains their absence.
    pub(crate) fn may_lack_synced_tail(&self) -> bool {
        self.has_lost_end() || self.possible_loss == PossibleLoss::Synced
    }

    /// Returns whether records that were acknowledged without a sync may be missing from the end of the log.
    ///
    /// This covers the losses whose offsets are unknown, and [`Self::may_lack_synced_tail`] covers the known ones. A
    /// restarted log counts here: it ended below its start offset, so nothing shows which records had followed.
    pub(crate) fn may_lack_unsynced_tail(&self) -> bool {
        self.possible_loss != PossibleLoss::None || self.restarted_at.is_some()
    }

    /// Returns the offset at which the lost end of a replica's log starts. The replica should truncate its log there,
    /// and fetch the rest again.
    ///
    /// The result is meaningful only on a replica, where the lost end is the only range that is not
    /// [needed](CorruptRange::is_needed).
    pub(crate) fn lost_end_start(&self) -> Option<Offset> {
        self.corrupt_ranges.iter().filter(|range| !range.is_needed()).map(|range| range.offsets.start).min()
    }
}

/// Bytes that recovery removed from the end of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TruncatedTail {
    /// Path of the segment file.
    pub path: PathBuf,
    /// Byte position at which the file was truncated.
    pub position: u64,
    /// Number of bytes removed, including those of any later segments.
    pub bytes: u64,
    /// The corruption found at `position`.
    pub reason: Corruption,
    /// Path of a copy of the removed bytes, or `None` if the disk had no room for one. Each later segment is kept in
    /// another `.cut-` file beside it. These files are deleted when retention or compaction removes the segment.
    pub saved_to: Option<PathBuf>,
}

/// A range of a segment that cannot be read.
///
/// The partition records these ranges in `findings.taffrail`. If that file is itself corrupt or missing, it is
/// reported as a range without offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CorruptRange {
    /// Path of the segment file.
    pub path: PathBuf,
    /// Byte position at which the corruption starts.
    pub position: u64,
    /// The offsets that cannot be read.
    pub offsets: Range<Offset>,
    /// The kind of corruption. If an earlier open found the range, every kind except [`Corruption::Missing`] and
    /// [`Corruption::Unreadable`] becomes [`Corruption::Malformed`] with the same message.
    pub reason: Corruption,
    /// Whether the range holds records that the log must have. `false` if it lies below the log start offset outside a
    /// cluster, or if it is the lost end of a replica, which may never have been committed. Such a range does not take
    /// the partition offline.
    pub was_durable: bool,
}

impl CorruptRange {
    /// Returns whether the log must have the records of this range. There are two cases in which it need not:
    ///
    /// - Outside a cluster, the records are deleted: they lie below the log start offset.
    /// - On a replica, the range is the lost end of the log, which may never have been committed.
    pub(crate) const fn is_needed(&self) -> bool {
        self.was_durable
    }

    /// Returns the base offset of the segment.
    pub(crate) fn segment(&self) -> Option<Offset> {
        let digits = self.path.file_stem()?.to_str()?;
        Offset::from_i64(digits.parse().ok()?)
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.reason == Corruption::Missing
    }

    /// Returns whether the missing records may have been in a later segment that started at `base`. `base` can be below
    /// `offsets`, because that range leaves out the records before the log start offset.
    pub(crate) fn may_lack_segment(&self, base: Offset) -> bool {
        self.is_missing() && self.segment() < Some(base) && base < self.offsets.end
    }

    pub(crate) fn to_error(&self) -> Error {
        let Self { path, position, offsets, reason, .. } = self.clone();
        Error::Corrupt { path, position, offsets, reason }
    }
}
