//! Consumer lag, throughput and the time until retention deletes unread records.
//!
//! ```text
//!           log start offset    committed offset    last stable offset
//!   ───────────────┼───────────────────┼────────────────────┤ ◄── producers
//!       deleted    │◄──── headroom ───►│◄─────── lag ──────►│
//! ```
//!
//! [`Log::lag`](crate::Log::lag) returns a group's current lag as a [`GroupLag`].
//!
//! A [`LagMonitor`], created with [`Log::lag_monitor`](crate::Log::lag_monitor), checks lag periodically. It raises a
//! [`LagAlert`] when retention is about to delete unread records, and updates gauges if the `metrics` feature is
//! enabled. Rates, and the estimates based on them, are available only while a monitor is running.
//!
//! None of this adds work to the append or fetch paths. Byte positions come from the offset indexes and appended volume
//! from segment sizes. Record data is read only to find the timestamp of the next unread record.

// `collector` fetches the inputs, and `compute` turns them into a `PartitionLag`. `query` does this on
// demand, and `check` does it for a monitor, with the offsets that `watched_groups` selects.

mod alert;
mod alert_tracker;
mod check;
mod collector;
pub(crate) mod compute;
mod gauges;
mod group_directory;
mod hot_partition;
mod monitor;
mod offset_ranking;
mod query;
pub(crate) mod sampler;
mod series;
mod settings;
#[cfg(all(test, not(loom)))]
mod tests;
#[cfg(feature = "tiering")]
mod upload_alerts;
mod watched_groups;

use std::ops::Range;
use std::time::Duration;

use crate::types::{Offset, TopicPartition};

pub use alert::{LagAlert, RetentionMargin};
pub(crate) use monitor::MonitorRegistry;
pub use monitor::{LagMonitor, LagMonitorBuilder};
pub(crate) use query::{group_lag, lag_inputs};

/// The lag of a consumer group. Extends the information shown by `kafka-consumer-groups --describe`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct GroupLag {
    /// The group id.
    pub group: String,
    /// Every partition that has a committed offset or is in a member's current or target assignment, sorted by topic
    /// and partition.
    pub partitions: Vec<PartitionLag>,
    /// The aggregate over all partitions.
    pub total: TotalLag,
}

/// The lag of a consumer group in one partition.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PartitionLag {
    /// The topic and partition.
    pub partition: TopicPartition,
    /// The group's committed offset. If `None`, lag is measured from the log start offset.
    pub committed: Option<Offset>,
    /// The first offset in the log.
    pub log_start_offset: Offset,
    /// The end of the log as seen by `read_committed` consumers.
    pub last_stable_offset: Offset,
    /// The end of the log as seen by `read_uncommitted` consumers.
    pub high_watermark: Offset,
    /// The number of offsets from the committed offset to the last stable offset.
    ///
    /// After a truncation below the committed offset, this counts from the truncation point. Compaction and transaction
    /// markers can make the actual number of records smaller.
    pub records: u64,
    /// The size in bytes of the range counted by [`records`](Self::records), estimated from the offset index.
    ///
    /// The estimate may be too high by up to `index_interval_bytes` plus one batch. If the last stable offset is below
    /// the log end offset, it may be too low by the same amount.
    pub bytes: u64,
    /// The time lag: the current time minus the timestamp of the next unread record. `None` if there is no such record
    /// or it cannot be read.
    ///
    /// Aborted records are skipped, but only up to 16 MiB of them. If there are more, the timestamp of an aborted
    /// record is used.
    ///
    /// If the record is only in the object store, this and [`bytes`](Self::bytes) are estimated from the manifest.
    pub time: Option<Duration>,
    /// The recent append rate. `None` until a [`LagMonitor`] has taken two samples.
    pub produce_rate: Option<Rate>,
    /// The recent rate at which the committed offset advances. `None` until a [`LagMonitor`] has taken two samples.
    pub consume_rate: Option<Rate>,
    /// Estimated time to catch up at the current rates: `records / (consume_rate - produce_rate)`.
    ///
    /// `None` if the lag is not shrinking, the rates are unknown or the committed offset is
    /// [invalid](Self::invalid_offset).
    ///
    /// Zero if the group keeps up: it has no lag, or it consumes at 90% of the produce rate or more, and lags only by
    /// records of the last two sampling periods. A sampling period is a twelfth of the monitor's
    /// [`window`](LagMonitorBuilder::window), or the monitor's check interval if that is longer.
    pub time_to_catch_up: Option<Duration>,
    /// Estimated time until retention can delete the next unread record.
    ///
    /// This is the smaller of two estimates for the segment that contains the record:
    ///
    /// - By age: the segment's largest indexed timestamp plus `retention.ms`, minus the current time.
    /// - By size: `retention.bytes` minus the size of all later segments, divided by the produce rate.
    ///
    /// If [`Retention::hold_for_groups`](crate::config::Retention::hold_for_groups) covers the record, the estimate is
    /// at least the time until the hold reaches its byte limit.
    ///
    /// The record may survive longer than estimated, because the estimate ignores two things that delay deletion:
    /// earlier segments with newer timestamps, and [`PartitionHandle::pin`](crate::partition::PartitionHandle::pin).
    ///
    /// `None` if nothing is unread, retention is unlimited, or the estimate depends on a produce rate that is zero or
    /// unknown.
    pub time_to_deletion: Option<Duration>,
    /// The offsets that were deleted before the group read them. If set, `time_to_deletion` is zero.
    pub lost: Option<Range<Offset>>,
    /// Set if the committed offset is beyond the log end offset or was truncated. Fetching from it fails, so the group
    /// has not caught up even if `records` is zero.
    pub invalid_offset: Option<InvalidOffset>,
}

/// The reason a committed offset cannot be fetched from.
///
/// To recover, seek the consumer, or call [`Log::reset_running_group`](crate::Log::reset_running_group).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum InvalidOffset {
    /// The offset is beyond the log end offset. As in Kafka, such an offset can be committed.
    ///
    /// Polls return [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) until the log reaches the offset,
    /// unless the consumer's [`OffsetResetPolicy`](crate::consumer::OffsetResetPolicy) resets the position.
    #[non_exhaustive]
    BeyondLogEnd {
        /// The log end offset.
        end: Offset,
    },
    /// The log was truncated below the offset, so the group has read records that no longer exist.
    ///
    /// The committed leader epoch reveals this even if the log has grown since. Polls return
    /// [`Error::LogTruncation`](crate::Error::LogTruncation) regardless of the reset policy.
    #[non_exhaustive]
    Truncated {
        /// The offset the log was truncated to, from which reading can resume.
        end: Offset,
    },
}

/// The lag of a consumer group, aggregated over its partitions.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct TotalLag {
    /// The sum of all [`PartitionLag::records`].
    pub records: u64,
    /// The sum of all [`PartitionLag::bytes`].
    pub bytes: u64,
    /// The greatest [`PartitionLag::time`].
    pub time: Option<Duration>,
    /// The sum of the known produce rates, or `None` if none is known.
    pub produce_rate: Option<Rate>,
    /// The sum of the known consume rates, or `None` if none is known.
    pub consume_rate: Option<Rate>,
    /// The greatest [`PartitionLag::time_to_catch_up`], or `None` if any partition has no estimate.
    pub time_to_catch_up: Option<Duration>,
    /// The smallest [`PartitionLag::time_to_deletion`].
    pub time_to_deletion: Option<Duration>,
    /// The number of offsets that were deleted before the group read them.
    pub lost: u64,
    /// The number of partitions with an [invalid committed offset](PartitionLag::invalid_offset).
    pub invalid_offsets: usize,
}

/// Throughput in records and bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd)]
#[non_exhaustive]
pub struct Rate {
    /// Records per second, measured in offsets.
    pub records: f64,
    /// Bytes per second, as stored in the log.
    pub bytes: f64,
}

impl Rate {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self { records: self.records + other.records, bytes: self.bytes + other.bytes }
    }
}
