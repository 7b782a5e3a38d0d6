//! Pure functions that compute lag and retention headroom. The time and rates are passed in.
//!
//! A group's *headroom* is the retention left before its next unread record can be deleted.

use std::time::Duration;

use super::alert_tracker::MarginZone;
use super::sampler::Throughput;
use super::{GroupLag, InvalidOffset, PartitionLag, Rate, RetentionMargin, TotalLag};
use crate::config::TopicConfig;
use crate::metrics::to_f64;
use crate::partition::OffsetLocation;
use crate::types::{Offset, Timestamp, TopicPartition};

/// A group's committed offset and the partition state needed to compute its lag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LagInputs {
    pub(super) partition: TopicPartition,
    pub(super) committed: Option<Offset>,
    /// Location of the committed offset. Refers to the log start offset if nothing is committed, or to the truncation
    /// point after a truncation.
    pub(super) location: OffsetLocation,
    /// Timestamp of the next unread record, if it exists and is readable.
    pub(super) next_timestamp: Option<Timestamp>,
    pub(super) limits: RetentionLimits,
}

/// The retention limits that apply at an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RetentionLimits {
    pub(super) age: Option<Duration>,
    pub(super) bytes: Option<u64>,
    /// Byte limit of the retention hold, if one covers this offset. A hold keeps records past the other limits until
    /// certain groups have read them.
    pub(super) max_held_bytes: Option<u64>,
}

impl RetentionLimits {
    /// Returns the limits for the next unread record of `group`. `is_held` means that a retention hold covers that
    /// record on behalf of some group. If `group` itself is listed in the hold, the record always counts as covered.
    pub(super) fn new(config: &TopicConfig, group: &str, is_held: bool) -> Self {
        let config = config.partition_config();
        if !config.cleanup_policy.deletes() {
            return Self::default();
        }
        let retention = &config.retention;
        let max_held_bytes = (is_held || retention.held_groups.contains(group)).then_some(retention.max_held_bytes);
        Self { age: retention.age, bytes: retention.bytes, max_held_bytes }
    }
}

/// The distance to one retention limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Headroom {
    /// In the same unit as `limit`: milliseconds or bytes.
    remaining: u64,
    limit: u64,
    /// `None` if the limit is never reached at the current rate.
    time_to_limit: Option<Duration>,
}

impl Headroom {
    /// Returns whether at most `fraction` of the limit is left, and the limit will be reached at the current rate.
    fn is_within(self, fraction: crate::config::Ratio) -> bool {
        self.time_to_limit.is_some() && !fraction.is_exceeded_by(self.remaining, self.limit)
    }
}

/// The distance from an offset to each retention limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RetentionHeadroom {
    age: Option<Headroom>,
    size: Option<Headroom>,
    hold: Option<Headroom>,
}

impl RetentionHeadroom {
    /// Computes the headroom of the unread record at `location`.
    pub(super) fn new(
        location: &OffsetLocation,
        limits: RetentionLimits,
        produce_rate: Option<Rate>,
        now: Timestamp,
    ) -> Self {
        let time_to_grow = |bytes: u64| time_at_rate(to_f64(bytes), produce_rate.map_or(0.0, |rate| rate.bytes));
        let age = limits.age.zip(location.segment_max_timestamp).map(|(age, max_timestamp)| {
            let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
            let remaining = max_timestamp.0.saturating_add(age).saturating_sub(now.0).max(0).unsigned_abs();
            Headroom { remaining, limit: age.unsigned_abs(), time_to_limit: Some(Duration::from_millis(remaining)) }
        });
        let size = limits.bytes.map(|max_bytes| {
            let remaining = max_bytes.saturating_sub(location.bytes_after_segment);
            Headroom {
                remaining,
                limit: max_bytes,
                time_to_limit: if remaining == 0 { Some(Duration::ZERO) } else { time_to_grow(remaining) },
            }
        });
        let hold = limits.max_held_bytes.map(|max_bytes| {
            let held_bytes = location.segment_bytes.saturating_add(location.bytes_after_segment);
            let remaining = max_bytes.saturating_sub(held_bytes);
            Headroom {
                remaining,
                limit: max_bytes,
                time_to_limit: if held_bytes > max_bytes { Some(Duration::ZERO) } else { time_to_grow(remaining) },
            }
        });
        Self { age, size, hold }
    }

    /// Returns the time until the age or size limit is reached, whichever comes first. If a hold covers the record and
    /// reaches its byte limit later than that, returns the time until then instead. Returns `None` if the record is
    /// never deleted at the current produce rate.
    pub(super) fn time_to_deletion(&self) -> Option<Duration> {
        let retention_time =
            [self.age, self.size].into_iter().flatten().filter_map(|headroom| headroom.time_to_limit).min()?;
        match self.hold {
            None => Some(retention_time),
            Some(hold) => hold.time_to_limit.map(|hold_time| hold_time.max(retention_time)),
        }
    }

    pub(super) fn zone(&self, margin: RetentionMargin) -> MarginZone {
        match margin {
            margin if self.is_within(margin) => MarginZone::Inside,
            margin if self.is_within(margin.with_hysteresis()) => MarginZone::Hysteresis,
            _ => MarginZone::Outside,
        }
    }

    pub(super) fn is_within(&self, margin: RetentionMargin) -> bool {
        match margin {
            RetentionMargin::Duration(margin) => self.time_to_deletion().is_some_and(|remaining| remaining <= margin),
            RetentionMargin::Fraction(fraction) => {
                let mut headrooms = [self.age, self.size].into_iter().flatten();
                headrooms.any(|headroom| headroom.is_within(fraction))
                    && self.hold.is_none_or(|hold| hold.is_within(fraction))
            }
        }
    }
}

/// Computes a group's lag and retention headroom in one partition.
pub(super) fn compute_partition_lag(
    inputs: &LagInputs,
    throughput: Throughput,
    now: Timestamp,
) -> (PartitionLag, RetentionHeadroom) {
    let location = &inputs.location;
    let Throughput { produce_rate, consume_rate, .. } = throughput;
    let position = resume_offset(inputs.committed, location);
    let invalid_offset = detect_invalid_offset(inputs.committed, location);
    let records = location.last_stable_offset.0.saturating_sub(position.0);
    let lost = inputs
        .committed
        .filter(|committed| *committed < location.log_start_offset)
        .map(|committed| committed..location.log_start_offset);
    let headroom = if records == 0 {
        RetentionHeadroom::default()
    } else {
        RetentionHeadroom::new(location, inputs.limits, produce_rate, now)
    };
    let age = |timestamp: Timestamp| Duration::from_millis(now.0.saturating_sub(timestamp.0).max(0).unsigned_abs());
    let lag = PartitionLag {
        partition: inputs.partition.clone(),
        committed: inputs.committed,
        log_start_offset: location.log_start_offset,
        last_stable_offset: location.last_stable_offset,
        high_watermark: location.high_watermark,
        records,
        bytes: location.lag_bytes,
        time: inputs.next_timestamp.map(age).filter(|_| records > 0),
        produce_rate,
        consume_rate,
        time_to_catch_up: if invalid_offset.is_some() { None } else { estimate_catch_up(records, throughput) },
        time_to_deletion: if lost.is_some() { Some(Duration::ZERO) } else { headroom.time_to_deletion() },
        lost,
        invalid_offset,
    };
    (lag, headroom)
}

/// Returns the offset from which the group can resume, accounting for truncated and deleted records.
pub(super) fn resume_offset(committed: Option<Offset>, location: &OffsetLocation) -> Offset {
    location.truncated_at.or(committed).unwrap_or(location.log_start_offset).max(location.log_start_offset)
}

fn detect_invalid_offset(committed: Option<Offset>, location: &OffsetLocation) -> Option<InvalidOffset> {
    let committed = committed?;
    match location.truncated_at {
        Some(end) => Some(InvalidOffset::Truncated { end }),
        None => (committed > location.log_end_offset)
            .then_some(InvalidOffset::BeyondLogEnd { end: location.log_end_offset }),
    }
}

/// Estimates the time to consume the backlog. Returns zero if all of it was produced recently, which is normal for a
/// group that keeps up.
fn estimate_catch_up(records: u64, throughput: Throughput) -> Option<Duration> {
    if records <= throughput.recent_records {
        return Some(Duration::ZERO);
    }
    time_at_rate(to_f64(records), throughput.consume_rate?.records - throughput.produce_rate?.records)
}

/// Returns the time needed for `amount` at `rate` per second, or `None` if it never completes.
fn time_at_rate(amount: f64, rate: f64) -> Option<Duration> {
    if rate > 0.0 { Duration::try_from_secs_f64(amount / rate).ok() } else { None }
}

/// Aggregates the lag of a group's partitions.
pub(super) fn aggregate_group_lag(group: &str, partitions: Vec<PartitionLag>) -> GroupLag {
    let sum = |rate: fn(&PartitionLag) -> Option<Rate>| partitions.iter().filter_map(rate).reduce(Rate::plus);
    let time_to_catch_up =
        partitions.iter().map(|lag| lag.time_to_catch_up).reduce(|a, b| a.zip(b).map(|(a, b)| a.max(b))).flatten();
    let lost = partitions.iter().filter_map(|lag| lag.lost.as_ref());
    let total = TotalLag {
        records: partitions.iter().map(|lag| lag.records).fold(0, u64::saturating_add),
        bytes: partitions.iter().map(|lag| lag.bytes).fold(0, u64::saturating_add),
        time: partitions.iter().filter_map(|lag| lag.time).max(),
        produce_rate: sum(|lag| lag.produce_rate),
        consume_rate: sum(|lag| lag.consume_rate),
        time_to_catch_up,
        time_to_deletion: partitions.iter().filter_map(|lag| lag.time_to_deletion).min(),
        lost: lost.map(|lost| lost.end.0 - lost.start.0).fold(0, u64::saturating_add),
        invalid_offsets: partitions.iter().filter(|lag| lag.invalid_offset.is_some()).count(),
    };
    GroupLag { group: group.to_owned(), partitions, total }
}
