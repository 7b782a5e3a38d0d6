//! Alerts raised by a lag monitor, and the retention margin that triggers them.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::{InvalidOffset, PartitionLag, Rate};
use crate::config::Ratio;
use crate::types::{Offset, TopicPartition};

/// The remaining retention at which a monitor raises [`LagAlert::NearRetentionLimit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RetentionMargin {
    /// A fraction of the topic's retention time or retention size, whichever is reached first. For example, 0.25 raises
    /// the alert when a quarter of either limit is left.
    ///
    /// If `Retention::hold_for_groups` keeps the unread records past these limits, the alert also waits until at most
    /// this fraction of the hold's byte limit is left.
    Fraction(Ratio),
    /// A fixed time before the next unread record can be deleted.
    Duration(Duration),
}

impl RetentionMargin {
    /// Returns the margin widened by 25%. An alert clears only when the group is outside this wider margin.
    pub(super) fn with_hysteresis(self) -> Self {
        match self {
            Self::Fraction(fraction) => Self::Fraction(Ratio::new((fraction.value() * 1.25).min(1.0))),
            Self::Duration(margin) => Self::Duration(margin.saturating_add(margin / 4)),
        }
    }
}

impl Default for RetentionMargin {
    /// Returns a margin of 25% of the retention limit.
    fn default() -> Self {
        Self::Fraction(Ratio::new(0.25))
    }
}

/// An alert raised by a [`LagMonitor`](super::LagMonitor).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum LagAlert {
    /// The group's next unread record is within the [`RetentionMargin`] of being deleted.
    ///
    /// Not raised again until the group has left the margin.
    #[non_exhaustive]
    NearRetentionLimit {
        /// The group id.
        group: String,
        /// The affected partition.
        partition: TopicPartition,
        /// Estimated time until retention can delete the next unread record.
        time_to_deletion: Duration,
        /// The group's lag in this partition.
        lag: Box<PartitionLag>,
    },
    /// Records were deleted, by retention or manually, before the group read them.
    ///
    /// Not raised again until the group has committed an offset at or after the log start offset.
    #[non_exhaustive]
    UnreadRecordsDeleted {
        /// The group id.
        group: String,
        /// The affected partition.
        partition: TopicPartition,
        /// The deleted offsets that the group had not read.
        lost: Range<Offset>,
    },
    /// The committed offset is beyond the log end offset or was truncated, so fetching from it fails.
    ///
    /// Not raised again until the condition has cleared.
    #[non_exhaustive]
    InvalidOffset {
        /// The group id.
        group: String,
        /// The affected partition.
        partition: TopicPartition,
        /// The group's committed offset.
        committed: Offset,
        /// The reason the offset is invalid.
        reason: InvalidOffset,
    },
    /// One partition has received a disproportionate share of its topic's records for the monitor's full averaging
    /// window, for example because of a hot key.
    ///
    /// Not raised again until the condition has cleared.
    #[non_exhaustive]
    HotPartition {
        /// The hot partition.
        partition: TopicPartition,
        /// The partition's produce rate.
        rate: Rate,
        /// The partition's share of the topic's records, from 0 to 1.
        share: f64,
        /// The shares of all partitions of the topic, indexed by partition.
        shares: Vec<f64>,
    },
    /// Unread records held by [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups) were deleted
    /// because the hold exceeded its byte limit.
    ///
    /// Raised on every check that finds new deletions.
    #[non_exhaustive]
    HoldExceeded {
        /// The group id.
        group: String,
        /// The affected partition.
        partition: TopicPartition,
        /// The deleted offsets that the group had not read.
        lost: Range<Offset>,
        /// Total size of the deleted segments in bytes.
        bytes: u64,
    },
    /// Records of a tiered topic have waited for their [upload interval](crate::TopicConfig::upload_interval) plus the
    /// monitor's [window](super::LagMonitorBuilder::window). They cannot leave the disk until they are uploaded.
    ///
    /// Not raised again until the condition has cleared.
    #[cfg(feature = "tiering")]
    #[non_exhaustive]
    UploadLag {
        /// The affected partition.
        partition: TopicPartition,
        /// The statistics of its leader.
        stats: crate::partition::TierStats,
    },
    /// A leader cannot use the object store. Retriable errors count once they have lasted for the monitor's
    /// [window](super::LagMonitorBuilder::window).
    ///
    /// Not raised again until the condition has cleared.
    #[cfg(feature = "tiering")]
    #[non_exhaustive]
    UploadFailed {
        /// The affected partition.
        partition: TopicPartition,
        /// The message of the latest error.
        error: String,
    },
}

impl LagAlert {
    /// Returns the partition that the alert concerns.
    #[must_use]
    pub fn partition(&self) -> &TopicPartition {
        match self {
            Self::NearRetentionLimit { partition, .. }
            | Self::UnreadRecordsDeleted { partition, .. }
            | Self::InvalidOffset { partition, .. }
            | Self::HotPartition { partition, .. }
            | Self::HoldExceeded { partition, .. } => partition,
            #[cfg(feature = "tiering")]
            Self::UploadLag { partition, .. } | Self::UploadFailed { partition, .. } => partition,
        }
    }

    /// Returns the group that the alert concerns, if any.
    pub(super) fn group(&self) -> Option<&str> {
        match self {
            Self::NearRetentionLimit { group, .. }
            | Self::UnreadRecordsDeleted { group, .. }
            | Self::InvalidOffset { group, .. }
            | Self::HoldExceeded { group, .. } => Some(group),
            Self::HotPartition { .. } => None,
            #[cfg(feature = "tiering")]
            Self::UploadLag { .. } | Self::UploadFailed { .. } => None,
        }
    }

    /// Returns the value of the `kind` metric label.
    pub(super) const fn kind(&self) -> &'static str {
        match self {
            Self::NearRetentionLimit { .. } => "near_retention_limit",
            Self::UnreadRecordsDeleted { .. } => "unread_records_deleted",
            Self::InvalidOffset { .. } => "invalid_offset",
            Self::HotPartition { .. } => "hot_partition",
            Self::HoldExceeded { .. } => "hold_exceeded",
            #[cfg(feature = "tiering")]
            Self::UploadLag { .. } => "upload_lag",
            #[cfg(feature = "tiering")]
            Self::UploadFailed { .. } => "upload_failed",
        }
    }
}

impl fmt::Display for LagAlert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NearRetentionLimit { group, partition, time_to_deletion, lag } => {
                let records = lag.records;
                let remaining = HumanDuration(*time_to_deletion);
                write!(
                    f,
                    "group {group} is {records} records behind in {partition}; retention may delete unread \
                     records in {remaining}"
                )
            }
            Self::UnreadRecordsDeleted { group, partition, lost } => {
                write!(
                    f,
                    "offsets {}..{} of {partition} were deleted before group {group} read them",
                    lost.start, lost.end
                )
            }
            Self::InvalidOffset { group, partition, committed, reason: InvalidOffset::BeyondLogEnd { end } } => {
                write!(f, "group {group} committed offset {committed} for {partition}, beyond the log end offset {end}")
            }
            Self::InvalidOffset { group, partition, committed, reason: InvalidOffset::Truncated { end } } => {
                write!(
                    f,
                    "{partition} was truncated to offset {end}, below offset {committed} committed by group {group}"
                )
            }
            Self::HotPartition { partition, share, rate, .. } => {
                let percent = share * 100.0;
                let records = rate.records;
                write!(f, "{partition} receives {percent:.0}% of its topic's records ({records:.0} records/s)")
            }
            #[cfg(feature = "tiering")]
            Self::UploadLag { partition, stats } => {
                let records = stats.upload_lag_records;
                let waited = HumanDuration(stats.upload_lag);
                write!(f, "{records} records of {partition} have waited up to {waited} for their upload")
            }
            #[cfg(feature = "tiering")]
            Self::UploadFailed { partition, error } => write!(f, "failed to upload {partition}: {error}"),
            Self::HoldExceeded { group, partition, lost, bytes } => {
                let Range { start, end } = lost;
                write!(
                    f,
                    "retention hold for group {group} exceeded its limit in {partition}: deleted unread \
                         offsets {start}..{end} ({bytes} bytes)"
                )
            }
        }
    }
}

/// Formats a duration in its two largest units, such as `3 h 20 min`. Durations below a minute use the `Debug` format.
struct HumanDuration(Duration);

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs();
        match seconds {
            0..60 => write!(f, "{:?}", self.0),
            60..3600 => write!(f, "{} min {} s", seconds / 60, seconds % 60),
            3600..86_400 => write!(f, "{} h {} min", seconds / 3600, seconds / 60 % 60),
            _ => write!(f, "{} days {} h", seconds / 86_400, seconds / 3600 % 24),
        }
    }
}
