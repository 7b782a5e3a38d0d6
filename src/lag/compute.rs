//! Pure functions that compute lag and retention headroom. The time and rates are passed in.

use std::time::Duration;

use super::alert_tracker::MarginZone;
use super::sampler::{RateSampler, Throughput};
use super::{GroupLag, InvalidOffset, PartitionLag, Rate, RetentionMargin, TotalLag};
use crate::clock::ClockReading;
use crate::config::TopicConfig;
use crate::partition::AppendTotals;
use crate::types::{Offset, OffsetLocation, Timestamp, TopicPartition};
use crate::util::metrics::to_f64;

/// A group's committed offset and the partition state needed to compute its lag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LagInputs {
    pub(crate) partition: TopicPartition,
    pub(crate) committed: Option<Offset>,
    /// Location of the committed offset. Refers to the log start offset if nothing is committed, or to the truncation
    /// point after a truncation.
    pub(crate) location: OffsetLocation,
    pub(crate) limits: RetentionLimits,
}

/// The retention limits that apply at an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetentionLimits {
    pub(crate) age: Option<Duration>,
    pub(crate) bytes: Option<u64>,
    /// Byte limit of the retention hold, if one covers this offset. A hold keeps records past the other limits until
    /// certain groups have read them.
    pub(crate) max_held_bytes: Option<u64>,
}

impl RetentionLimits {
    /// Returns the limits for the next unread record of `group`. `is_held` means that a retention hold covers that
    /// record on behalf of some group. If `group` itself is listed in the hold, the record always counts as covered.
    pub(crate) fn new(config: &TopicConfig, group: &str, is_held: bool) -> Self {
        let config = config.partition_config();
        if !config.cleanup_policy.deletes() {
            return Self::default();
        }
        let retention = &config.retention;
        let is_covered = is_held || retention.held_groups.iter().any(|held| held == group);
        let max_held_bytes = if is_covered { Some(retention.max_held_bytes) } else { None };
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
    /// Returns the distance to the age limit, or `None` if the segment has no timestamp.
    fn for_age_limit(location: &OffsetLocation, max_age: Duration, now: Timestamp) -> Option<Self> {
        let appended_at = location.segment_append_time.or(location.segment_max_timestamp)?;
        let max_age_ms = i64::try_from(max_age.as_millis()).unwrap_or(i64::MAX);
        let expires_at = Timestamp(appended_at.0.saturating_add(max_age_ms));
        let remaining = millis_between(now, expires_at);
        Some(Self {
            remaining,
            limit: max_age_ms.unsigned_abs(),
            time_to_limit: Some(Duration::from_millis(remaining)),
        })
    }

    /// Retention deletes a segment once the segments after it have `max_bytes`.
    fn for_size_limit(location: &OffsetLocation, max_bytes: u64, bytes_per_second: f64) -> Self {
        let remaining = max_bytes.saturating_sub(location.bytes_after_segment);
        let time_to_limit =
            if remaining == 0 { Some(Duration::ZERO) } else { time_at_rate(to_f64(remaining), bytes_per_second) };
        Self { remaining, limit: max_bytes, time_to_limit }
    }

    /// A hold stops protecting a segment once that segment and those after it exceed `max_bytes`.
    fn for_hold_limit(location: &OffsetLocation, max_bytes: u64, bytes_per_second: f64) -> Self {
        let held_bytes = location.segment_bytes.saturating_add(location.bytes_after_segment);
        let remaining = max_bytes.saturating_sub(held_bytes);
        let time_to_limit = if held_bytes > max_bytes {
            Some(Duration::ZERO)
        } else {
            time_at_rate(to_f64(remaining), bytes_per_second)
        };
        Self { remaining, limit: max_bytes, time_to_limit }
    }

    /// Returns whether at most `fraction` of the limit is left, and the limit will be reached at the current rate.
    fn is_within(self, fraction: crate::config::Ratio) -> bool {
        self.time_to_limit.is_some() && !fraction.is_exceeded_by(self.remaining, self.limit)
    }
}

/// The distance from an offset to each retention limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetentionHeadroom {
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
        let bytes_per_second = produce_rate.unwrap_or_default().bytes;
        Self {
            age: limits.age.and_then(|max_age| Headroom::for_age_limit(location, max_age, now)),
            size: limits.bytes.map(|max_bytes| Headroom::for_size_limit(location, max_bytes, bytes_per_second)),
            hold: limits
                .max_held_bytes
                .map(|max_bytes| Headroom::for_hold_limit(location, max_bytes, bytes_per_second)),
        }
    }

    /// Returns the distances to the age limit and the size limit, omitting a limit that does not apply.
    fn age_and_size(&self) -> impl Iterator<Item = Headroom> {
        [self.age, self.size].into_iter().flatten()
    }

    /// Returns the time until the age or size limit is reached, whichever comes first. If a hold covers the record and
    /// reaches its byte limit later than that, returns the time until then instead. Returns `None` if the record is
    /// never deleted at the current produce rate.
    ///
    /// For example, if the age limit is reached in 10 minutes and the size limit in 4, the result is 4 minutes. With a
    /// hold that reaches its byte limit in 30 minutes, the result is 30 minutes.
    pub(super) fn time_to_deletion(&self) -> Option<Duration> {
        let retention_time = self.age_and_size().filter_map(|headroom| headroom.time_to_limit).min()?;
        let Some(hold) = self.hold else { return Some(retention_time) };
        let hold_time = hold.time_to_limit?;
        Some(hold_time.max(retention_time))
    }

    /// Compares the headroom with the alert threshold `margin`. `Hysteresis` means just outside the margin.
    pub(super) fn zone(&self, margin: RetentionMargin) -> MarginZone {
        if self.is_within(margin) {
            MarginZone::Inside
        } else if self.is_within(margin.with_hysteresis()) {
            MarginZone::Hysteresis
        } else {
            MarginZone::Outside
        }
    }

    pub(super) fn is_within(&self, margin: RetentionMargin) -> bool {
        match margin {
            RetentionMargin::Duration(margin) => self.time_to_deletion().is_some_and(|remaining| remaining <= margin),
            RetentionMargin::Fraction(fraction) => {
                let is_near_retention_limit = self.age_and_size().any(|headroom| headroom.is_within(fraction));
                match self.hold {
                    Some(hold) => is_near_retention_limit && hold.is_within(fraction),
                    None => is_near_retention_limit,
                }
            }
        }
    }
}

/// Computes a group's lag and retention headroom in one partition.
pub(crate) fn compute_partition_lag(
    inputs: &LagInputs,
    throughput: Throughput,
    now: Timestamp,
) -> (PartitionLag, RetentionHeadroom) {
    let location = &inputs.location;
    let Throughput { produce_rate, consume_rate, .. } = throughput;
    let position = resume_offset(inputs.committed, location);
    let invalid_offset = detect_invalid_offset(inputs.committed, location);
    let records = location.last_stable_offset.0.saturating_sub(position.0);
    let lost = match inputs.committed {
        Some(committed) if committed < location.log_start_offset => Some(committed..location.log_start_offset),
        _ => None,
    };
    let headroom = if records == 0 {
        RetentionHeadroom::default()
    } else {
        RetentionHeadroom::new(location, inputs.limits, produce_rate, now)
    };
    let time = match location.next_timestamp {
        Some(timestamp) if records > 0 => Some(Duration::from_millis(millis_between(timestamp, now))),
        _ => None,
    };
    let lag = PartitionLag {
        partition: inputs.partition.clone(),
        committed: inputs.committed,
        log_start_offset: location.log_start_offset,
        last_stable_offset: location.last_stable_offset,
        high_watermark: location.high_watermark,
        records,
        bytes: location.lag_bytes,
        time,
        produce_rate,
        consume_rate,
        time_to_catch_up: if invalid_offset.is_some() { None } else { estimate_catch_up(records, throughput) },
        time_to_deletion: if lost.is_some() { Some(Duration::ZERO) } else { headroom.time_to_deletion() },
        lost,
        invalid_offset,
    };
    (lag, headroom)
}

/// Computes a group's lag for a caller without a monitor, whose own queries supply the samples for the rates.
/// `appended_bytes` is a running total for the partition.
pub(crate) fn sample_partition_lag(
    sampler: &mut RateSampler,
    group: &str,
    inputs: &LagInputs,
    appended_bytes: u64,
    now: ClockReading,
) -> PartitionLag {
    let LagInputs { partition, committed, location, .. } = inputs;
    let totals = AppendTotals { records: location.log_end_offset.0, bytes: appended_bytes };
    sampler.record_produced(now.monotonic, partition, totals);
    if let Some(committed) = *committed {
        sampler.record_consumed(now.monotonic, group, partition, committed, location.lag_bytes, totals);
    }
    let throughput = sampler.throughput(group, partition, now.monotonic);
    let (lag, _headroom) = compute_partition_lag(inputs, throughput, now.wall);
    lag
}

/// Returns the offset from which the group can resume, accounting for truncated and deleted records.
pub(crate) fn resume_offset(committed: Option<Offset>, location: &OffsetLocation) -> Offset {
    match location.truncated_at.or(committed) {
        Some(offset) => offset.max(location.log_start_offset),
        None => location.log_start_offset,
    }
}

fn detect_invalid_offset(committed: Option<Offset>, location: &OffsetLocation) -> Option<InvalidOffset> {
    let committed = committed?;
    if let Some(end) = location.truncated_at {
        return Some(InvalidOffset::Truncated { end });
    }
    if committed > location.log_end_offset {
        return Some(InvalidOffset::BeyondLogEnd { end: location.log_end_offset });
    }
    None
}

/// Returns the milliseconds from `start` to `end`, or zero if `end` is earlier.
fn millis_between(start: Timestamp, end: Timestamp) -> u64 {
    end.0.saturating_sub(start.0).max(0).unsigned_abs()
}

/// Estimates the time to consume the backlog. Returns zero for a group that keeps up: all of its backlog was produced
/// recently, and it consumes about as fast as records arrive.
fn estimate_catch_up(records: u64, throughput: Throughput) -> Option<Duration> {
    /// Commits advance in steps, so the measured rate of a group that keeps up can be a little low.
    const MIN_RATE_RATIO: f64 = 0.9;

    if records == 0 {
        return Some(Duration::ZERO);
    }
    let consume_rate = throughput.consume_rate?;
    let produce_rate = throughput.produce_rate?;
    let is_backlog_recent = records <= throughput.recent_records;
    let matches_produce_rate = consume_rate.records >= MIN_RATE_RATIO * produce_rate.records;
    if is_backlog_recent && matches_produce_rate {
        return Some(Duration::ZERO);
    }
    time_at_rate(to_f64(records), consume_rate.records - produce_rate.records)
}

/// Returns the time needed for `amount` at `rate` per second, or `None` if it never completes.
fn time_at_rate(amount: f64, rate: f64) -> Option<Duration> {
    if rate > 0.0 { Duration::try_from_secs_f64(amount / rate).ok() } else { None }
}

/// Aggregates the lag of a group's partitions.
pub(crate) fn aggregate_group_lag(group: &str, partitions: Vec<PartitionLag>) -> GroupLag {
    let mut total = TotalLag {
        time_to_catch_up: longest_time_to_catch_up(&partitions),
        time_to_deletion: partitions.iter().filter_map(|lag| lag.time_to_deletion).min(),
        time: partitions.iter().filter_map(|lag| lag.time).max(),
        ..TotalLag::default()
    };
    for lag in &partitions {
        total.records = total.records.saturating_add(lag.records);
        total.bytes = total.bytes.saturating_add(lag.bytes);
        total.produce_rate = add_rates(total.produce_rate, lag.produce_rate);
        total.consume_rate = add_rates(total.consume_rate, lag.consume_rate);
        if let Some(lost) = &lag.lost {
            total.lost = total.lost.saturating_add(lost.end.0 - lost.start.0);
        }
        if lag.invalid_offset.is_some() {
            total.invalid_offsets += 1;
        }
    }
    GroupLag { group: group.to_owned(), partitions, total }
}

/// Returns the sum of the rates that are known, or `None` if neither is.
fn add_rates(left: Option<Rate>, right: Option<Rate>) -> Option<Rate> {
    match (left, right) {
        (Some(left), Some(right)) => Some(left.plus(right)),
        _ => left.or(right),
    }
}

/// Returns `None` if there are no partitions, or if any of them has no estimate.
fn longest_time_to_catch_up(partitions: &[PartitionLag]) -> Option<Duration> {
    let mut longest = partitions.first()?.time_to_catch_up?;
    for lag in partitions {
        longest = longest.max(lag.time_to_catch_up?);
    }
    Some(longest)
}
