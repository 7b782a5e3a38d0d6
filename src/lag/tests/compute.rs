//! Checks lag computation and alert transitions against hand-calculated examples.
//!
//! The *margin* ([`RetentionMargin`]) is the remaining retention at which a monitor raises an alert.

use std::time::Duration;

use crate::config::Ratio;
use crate::lag::alert_tracker::{AlertTracker, MarginZone};
use crate::lag::compute::{LagInputs, RetentionLimits, aggregate_group_lag, compute_partition_lag};
use crate::lag::sampler::Throughput;
use crate::lag::{InvalidOffset, LagAlert, PartitionLag, Rate, RetentionMargin};
use crate::types::{Offset, OffsetLocation, Timestamp, TopicPartition};

const DAY: Duration = Duration::from_secs(86_400);
const NOW: Timestamp = Timestamp(1_000_000_000);

fn partition() -> TopicPartition {
    TopicPartition { topic: "orders".to_owned(), partition: 2 }
}

fn rate(records: f64, bytes: f64) -> Rate {
    Rate { records, bytes }
}

/// Returns inputs for a log with offsets 1,000 to 10,000 and a committed offset of 4,000.
///
/// That offset is in a 300,000-byte segment whose newest record is one hour old. There are 500,000 bytes after the
/// segment and 650,000 after the offset.
fn base_inputs() -> LagInputs {
    let location = OffsetLocation {
        log_start_offset: Offset(1_000),
        last_stable_offset: Offset(10_000),
        high_watermark: Offset(10_500),
        log_end_offset: Offset(10_700),
        truncated_at: None,
        lag_bytes: 650_000,
        bytes_after_segment: 500_000,
        segment_bytes: 300_000,
        segment_max_timestamp: Some(Timestamp(NOW.0 - 3_600_000)),
        segment_append_time: None,
        next_timestamp: Some(Timestamp(NOW.0 - 5_400_000)),
    };
    LagInputs { partition: partition(), committed: Some(Offset(4_000)), location, limits: RetentionLimits::default() }
}

fn location_with(next_timestamp: Option<Timestamp>) -> OffsetLocation {
    OffsetLocation { next_timestamp, ..base_inputs().location }
}

fn with_limits(limits: RetentionLimits) -> LagInputs {
    LagInputs { limits, ..base_inputs() }
}

fn lag(inputs: &LagInputs, produce_rate: Option<Rate>, consume_rate: Option<Rate>) -> PartitionLag {
    compute_partition_lag(inputs, Throughput { produce_rate, consume_rate, recent_records: 0 }, NOW).0
}

fn time_to_deletion(limits: RetentionLimits, byte_rate: f64) -> Option<Duration> {
    lag(&with_limits(limits), Some(rate(1.0, byte_rate)), None).time_to_deletion
}

fn by_age(age: Duration) -> RetentionLimits {
    RetentionLimits { age: Some(age), ..RetentionLimits::default() }
}

fn by_size(bytes: u64) -> RetentionLimits {
    RetentionLimits { bytes: Some(bytes), ..RetentionLimits::default() }
}

#[test]
fn computes_record_byte_and_time_lag() {
    let lag = lag(&base_inputs(), None, None);
    assert_eq!((lag.records, lag.bytes, lag.time), (6_000, 650_000, Some(Duration::from_secs(5_400))));
    assert_eq!(
        (lag.log_start_offset, lag.last_stable_offset, lag.high_watermark),
        (Offset(1_000), Offset(10_000), Offset(10_500))
    );
    assert_eq!(
        (lag.time_to_catch_up, lag.time_to_deletion, lag.lost),
        (None, None, None),
        "rates are unknown and retention is unlimited"
    );
}

/// With 50 records/s produced and 80 consumed, a lag of 6,000 takes 200 s to clear.
#[test]
fn catch_up_time_follows_rate_difference() {
    let catch_up =
        |produced, consumed| lag(&base_inputs(), Some(rate(produced, 0.0)), Some(rate(consumed, 0.0))).time_to_catch_up;
    assert_eq!(catch_up(50.0, 80.0), Some(Duration::from_secs(200)));
    assert_eq!(catch_up(0.0, 0.5), Some(Duration::from_secs(12_000)));
    assert_eq!(catch_up(80.0, 80.0), None, "the lag is not shrinking");
    assert_eq!(catch_up(80.0, 50.0), None);
    assert_eq!(lag(&base_inputs(), Some(rate(0.0, 0.0)), None).time_to_catch_up, None);
    let caught_up = LagInputs { committed: Some(Offset(10_000)), ..base_inputs() };
    assert_eq!(lag(&caught_up, None, None).time_to_catch_up, Some(Duration::ZERO));
}

/// Soon after a group has stopped or slowed down, all of its backlog is still recent.
#[test]
fn growing_backlog_of_recent_records_has_no_catch_up_time() {
    for consume_rate in [None, Some(rate(0.0, 0.0)), Some(rate(500.0, 0.0))] {
        let throughput = Throughput { produce_rate: Some(rate(600.0, 0.0)), consume_rate, recent_records: 6_000 };
        let (lag, _) = compute_partition_lag(&base_inputs(), throughput, NOW);
        assert_eq!(lag.time_to_catch_up, None, "{consume_rate:?}");
    }
}

/// A group keeps up if all of its 6,000 unread records were produced recently. With only 5,999 recent records, it does
/// not.
#[test]
fn catch_up_time_is_zero_when_keeping_up() {
    let catch_up = |consumed: f64, recent_records| {
        let throughput =
            Throughput { produce_rate: Some(rate(50.0, 0.0)), consume_rate: Some(rate(consumed, 0.0)), recent_records };
        compute_partition_lag(&base_inputs(), throughput, NOW).0
    };
    assert_eq!(catch_up(50.0, 6_000).time_to_catch_up, Some(Duration::ZERO));
    assert_eq!(catch_up(50.0, 5_999).time_to_catch_up, None);
    // A tiny difference between the rates must not produce a huge estimate.
    assert_eq!(catch_up(50.001, 6_000).time_to_catch_up, Some(Duration::ZERO));
    // Only the lagging partition determines the group's estimate.
    let total = |lags| aggregate_group_lag("billing", lags).total.time_to_catch_up;
    assert_eq!(total(vec![catch_up(80.0, 0), catch_up(50.0, 6_000)]), Some(Duration::from_secs(200)));
    assert_eq!(total(vec![catch_up(80.0, 0), catch_up(50.0, 5_999)]), None);
}

/// The log end offset is 10,700 and the last stable offset is 10,000.
#[test]
fn detects_invalid_committed_offsets() {
    let lag_at = |offset| {
        lag(
            &LagInputs { committed: Some(Offset(offset)), location: location_with(None), ..with_limits(by_age(DAY)) },
            None,
            None,
        )
    };
    let beyond_end = lag_at(10_701);
    assert_eq!(beyond_end.invalid_offset, Some(InvalidOffset::BeyondLogEnd { end: Offset(10_700) }));
    assert_eq!(
        (beyond_end.records, beyond_end.time_to_catch_up, beyond_end.time_to_deletion, beyond_end.lost.clone()),
        (0, None, None, None)
    );
    assert_eq!(
        (lag_at(10_700).invalid_offset, lag_at(10_700).time_to_catch_up),
        (None, Some(Duration::ZERO)),
        "the log end offset is valid"
    );
    // After a truncation, lag is measured from the truncation point.
    let inputs = with_limits(by_age(DAY));
    let inputs =
        LagInputs { location: OffsetLocation { truncated_at: Some(Offset(3_000)), ..inputs.location }, ..inputs };
    let truncated = lag(&inputs, Some(rate(50.0, 0.0)), Some(rate(80.0, 0.0)));
    assert_eq!(truncated.invalid_offset, Some(InvalidOffset::Truncated { end: Offset(3_000) }));
    assert_eq!((truncated.records, truncated.time_to_catch_up), (7_000, None));
    assert_eq!(
        (truncated.committed, truncated.time_to_deletion),
        (Some(Offset(4_000)), Some(Duration::from_secs(23 * 3_600)))
    );
    let location = OffsetLocation { next_timestamp: None, ..inputs.location };
    let at_end = lag(&LagInputs { committed: Some(Offset(10_000)), location, ..inputs }, None, None);
    let uncommitted = lag(&LagInputs { committed: None, ..with_limits(by_age(DAY)) }, None, None);
    assert_eq!(uncommitted.invalid_offset, None);
    let total = aggregate_group_lag("billing", vec![beyond_end, truncated, lag_at(10_000)]).total;
    assert_eq!((total.invalid_offsets, total.time_to_catch_up), (2, None));
    assert_eq!(aggregate_group_lag("billing", vec![lag_at(10_000)]).total.invalid_offsets, 0);
    assert_eq!(at_end.invalid_offset, Some(InvalidOffset::Truncated { end: Offset(3_000) }));
}

/// The segment's newest record is one hour old, so one day of retention leaves 23 hours.
#[test]
fn time_to_deletion_by_age() {
    assert_eq!(time_to_deletion(by_age(DAY), 0.0), Some(Duration::from_secs(23 * 3_600)));
    assert_eq!(time_to_deletion(by_age(Duration::from_secs(3_600)), 0.0), Some(Duration::ZERO));
    assert_eq!(time_to_deletion(by_age(Duration::from_millis(3_600_001)), 0.0), Some(Duration::from_millis(1)));
    assert_eq!(
        time_to_deletion(by_age(Duration::from_secs(60)), 0.0),
        Some(Duration::ZERO),
        "the segment has already expired"
    );
    assert_eq!(time_to_deletion(by_age(Duration::MAX), 0.0).map(|remaining| remaining > 365 * DAY), Some(true));
}

/// Later segments use 500,000 of 800,000 bytes. The remaining 300,000 last 300 s at 1,000 bytes/s.
#[test]
fn time_to_deletion_by_size() {
    assert_eq!(time_to_deletion(by_size(800_000), 1_000.0), Some(Duration::from_secs(300)));
    assert_eq!(time_to_deletion(by_size(800_000), 0.0), None, "an idle log never reaches its size limit");
    assert_eq!(lag(&with_limits(by_size(800_000)), None, None).time_to_deletion, None, "the produce rate is unknown");
    assert_eq!(time_to_deletion(by_size(500_000), 0.0), Some(Duration::ZERO));
    let both = RetentionLimits { bytes: Some(800_000), ..by_age(DAY) };
    assert_eq!(time_to_deletion(both, 1_000.0), Some(Duration::from_secs(300)), "the earlier limit applies");
    assert_eq!(time_to_deletion(both, 1.0), Some(Duration::from_secs(23 * 3_600)));
    assert_eq!(time_to_deletion(both, 0.0), Some(Duration::from_secs(23 * 3_600)));
}

/// The hold uses 800,000 of 1,000,000 bytes. The remaining 200,000 last 200,000 s at 1 byte/s.
#[test]
fn time_to_deletion_with_hold() {
    let held = |max_bytes| RetentionLimits { max_held_bytes: Some(max_bytes), ..by_age(DAY) };
    assert_eq!(time_to_deletion(held(1_000_000), 1.0), Some(Duration::from_secs(200_000)));
    assert_eq!(
        time_to_deletion(held(1_000_000), 1_000.0),
        Some(Duration::from_secs(23 * 3_600)),
        "the retention time outlasts the hold"
    );
    assert_eq!(time_to_deletion(held(1_000_000), 0.0), None);
    assert_eq!(time_to_deletion(held(800_000), 0.0), None, "the hold limit is reached but not exceeded");
    assert_eq!(
        time_to_deletion(held(799_999), 0.0),
        Some(Duration::from_secs(23 * 3_600)),
        "the hold limit is exceeded"
    );
    let hold_only = RetentionLimits { max_held_bytes: Some(1), ..RetentionLimits::default() };
    assert_eq!(time_to_deletion(hold_only, 1_000.0), None);
}

#[test]
fn caught_up_group_has_no_time_to_deletion() {
    let caught_up = LagInputs {
        committed: Some(Offset(10_000)),
        location: location_with(None),
        ..with_limits(by_age(Duration::ZERO))
    };
    let lag = lag(&caught_up, Some(rate(1.0, 1.0)), None);
    assert_eq!((lag.records, lag.time, lag.time_to_deletion, lag.lost), (0, None, None, None));
}

#[test]
fn reports_deleted_unread_offsets() {
    let deleted = LagInputs { committed: Some(Offset(400)), ..with_limits(by_age(DAY)) };
    let lag = lag(&deleted, None, None);
    assert_eq!((lag.lost, lag.time_to_deletion), (Some(Offset(400)..Offset(1_000)), Some(Duration::ZERO)));
    assert_eq!(lag.records, 9_000, "lag excludes deleted records");
}

#[test]
fn lag_without_commit_counts_from_log_start() {
    let lag = lag(&LagInputs { committed: None, ..base_inputs() }, None, None);
    assert_eq!((lag.committed, lag.records, lag.lost), (None, 9_000, None));
}

#[test]
fn future_timestamp_gives_zero_time_lag() {
    let lag = lag(&LagInputs { location: location_with(Some(Timestamp(NOW.0 + 1))), ..base_inputs() }, None, None);
    assert_eq!(lag.time, Some(Duration::ZERO));
}

#[test]
fn total_lag_aggregates_partitions() {
    let lagging = lag(&with_limits(by_age(DAY)), Some(rate(50.0, 10.0)), Some(rate(80.0, 20.0)));
    let deleted = lag(
        &LagInputs { committed: Some(Offset(400)), location: location_with(None), ..base_inputs() },
        None,
        Some(rate(1.0, 2.0)),
    );
    let at_end =
        lag(&LagInputs { committed: Some(Offset(10_000)), location: location_with(None), ..base_inputs() }, None, None);
    let group = aggregate_group_lag("billing", vec![lagging.clone(), at_end.clone()]).total;
    assert_eq!((group.records, group.time_to_catch_up), (6_000, Some(Duration::from_secs(200))));
    let group = aggregate_group_lag("billing", vec![lagging, deleted, at_end]);
    let total = group.total;
    assert_eq!((total.records, total.bytes, total.lost), (15_000, 1_950_000, 600));
    assert_eq!((total.time, total.time_to_deletion), (Some(Duration::from_secs(5_400)), Some(Duration::ZERO)));
    assert_eq!((total.produce_rate, total.consume_rate), (Some(rate(50.0, 10.0)), Some(rate(81.0, 22.0))));
    assert_eq!(total.time_to_catch_up, None, "one partition has no estimate");
    assert_eq!(aggregate_group_lag("nobody", Vec::new()).total, super::super::TotalLag::default());
}

fn is_within_margin(limits: RetentionLimits, byte_rate: f64, margin: RetentionMargin) -> bool {
    let throughput = Throughput { produce_rate: Some(rate(1.0, byte_rate)), ..Throughput::default() };
    compute_partition_lag(&with_limits(limits), throughput, NOW).1.is_within(margin)
}

/// With one day of retention, a 25% margin starts when 6 hours remain.
#[test]
fn margin_boundary_is_exact() {
    let quarter = RetentionMargin::default();
    let headroom = |remaining: Duration, retention: Duration| {
        // Age the segment so that exactly `remaining` of `retention` is left.
        let segment_max_timestamp =
            Some(Timestamp(NOW.0 - i64::try_from(retention.checked_sub(remaining).unwrap().as_millis()).unwrap()));
        let inputs = with_limits(by_age(retention));
        let inputs = LagInputs { location: OffsetLocation { segment_max_timestamp, ..inputs.location }, ..inputs };
        compute_partition_lag(&inputs, Throughput::default(), NOW).1
    };
    let hours = |hours: u64| Duration::from_secs(hours * 3_600);
    let millisecond = Duration::from_millis(1);
    assert!(headroom(hours(6), DAY).is_within(quarter));
    assert!(!headroom(hours(6) + millisecond, DAY).is_within(quarter));
    assert!(headroom(hours(5), DAY).is_within(RetentionMargin::Duration(hours(5))));
    assert!(!headroom(hours(5) + millisecond, DAY).is_within(RetentionMargin::Duration(hours(5))));
    assert!(!headroom(hours(1), DAY).is_within(RetentionMargin::Fraction(Ratio::new(0.0))));
    // For size-based retention, the fraction applies to bytes.
    assert!(
        is_within_margin(RetentionLimits { bytes: Some(666_666), ..RetentionLimits::default() }, 1.0, quarter),
        "166,666 of 666,666"
    );
    assert!(
        !is_within_margin(RetentionLimits { bytes: Some(666_668), ..RetentionLimits::default() }, 1.0, quarter),
        "166,668 of 666,668"
    );
    assert!(
        !is_within_margin(RetentionLimits { bytes: Some(666_666), ..RetentionLimits::default() }, 0.0, quarter),
        "the log is not growing"
    );
    // With a hold, both the retention limit and the hold must be within the margin. The hold uses 800,000 bytes.
    let held = |max_bytes| RetentionLimits { max_held_bytes: Some(max_bytes), ..by_age(Duration::from_secs(3_600)) };
    assert!(is_within_margin(held(1_066_666), 1.0, quarter));
    assert!(!is_within_margin(held(1_066_668), 1.0, quarter));
}

const INSIDE: MarginZone = MarginZone::Inside;
const OUTSIDE: MarginZone = MarginZone::Outside;

/// Returns a lag with the given time to deletion and, if `lost`, deleted unread records.
fn lag_with(remaining_ms: Option<u64>, lost: bool) -> PartitionLag {
    let mut lag = lag(&base_inputs(), None, None);
    lag.time_to_deletion = remaining_ms.map(Duration::from_millis);
    lag.lost = lost.then_some(Offset(400)..Offset(1_000));
    lag
}

/// Feeds each step to a new tracker in turn, and returns the kind of alert that each step raises, if any.
fn alert_kinds(steps: &[(PartitionLag, MarginZone)]) -> Vec<Option<&'static str>> {
    let mut tracker = AlertTracker::default();
    steps.iter().map(|(lag, zone)| tracker.update("billing", lag, *zone).map(|alert| alert.kind())).collect()
}

#[test]
fn alerts_once_per_state_change() {
    let healthy = (lag_with(Some(9), /* lost */ false), OUTSIDE);
    let near = (lag_with(Some(5), /* lost */ false), INSIDE);
    let deleted = (lag_with(Some(0), /* lost */ true), OUTSIDE);
    let steps = [&healthy, &near, &near, &healthy, &near, &deleted, &deleted, &healthy, &deleted];
    let kinds = alert_kinds(&steps.map(Clone::clone));
    let near_alert = Some("near_retention_limit");
    let deleted_alert = Some("unread_records_deleted");
    assert_eq!(kinds, [None, near_alert, None, None, near_alert, deleted_alert, None, None, deleted_alert]);
    // The hysteresis zone neither clears nor raises an alert.
    let hysteresis = (lag_with(Some(6), /* lost */ false), MarginZone::Hysteresis);
    let steps = [&hysteresis, &near, &hysteresis, &near, &healthy, &hysteresis, &near, &deleted, &hysteresis, &near];
    let kinds = alert_kinds(&steps.map(Clone::clone));
    assert_eq!(kinds, [None, near_alert, None, None, None, None, near_alert, deleted_alert, None, near_alert]);
    // After a deletion alert, a group that recovers but is still inside the margin gets no new alert.
    assert_eq!(alert_kinds(&[deleted.clone(), near.clone(), deleted]), [deleted_alert, None, deleted_alert]);
}

#[test]
fn invalid_offset_alert_repeats_only_after_recovery() {
    let healthy = (lag_with(Some(9), /* lost */ false), OUTSIDE);
    let near = (lag_with(Some(5), /* lost */ false), INSIDE);
    let deleted = (lag_with(Some(0), /* lost */ true), OUTSIDE);
    let invalid_offset = |invalid_offset| {
        (PartitionLag { invalid_offset: Some(invalid_offset), ..lag_with(None, /* lost */ false) }, INSIDE)
    };
    let truncated = invalid_offset(InvalidOffset::Truncated { end: Offset(7) });
    let beyond_end = invalid_offset(InvalidOffset::BeyondLogEnd { end: Offset(7) });
    let near_alert = Some("near_retention_limit");
    let deleted_alert = Some("unread_records_deleted");
    let invalid_alert = Some("invalid_offset");
    let kinds = alert_kinds(
        &[&healthy, &truncated, &truncated, &beyond_end, &healthy, &beyond_end, &near, &healthy, &near, &truncated]
            .map(Clone::clone),
    );
    assert_eq!(kinds, [None, invalid_alert, None, None, None, invalid_alert, None, None, near_alert, invalid_alert]);
    assert_eq!(alert_kinds(&[deleted.clone(), truncated, deleted]), [deleted_alert, invalid_alert, deleted_alert]);
    let first_alert = |(lag, zone)| AlertTracker::default().update("billing", &lag, zone).unwrap();
    let [group, committed] = ["billing".to_owned(), "4000".to_owned()];
    assert_eq!(
        first_alert(beyond_end.clone()).to_string(),
        format!("group {group} committed offset {committed} for orders-2, beyond the log end offset 7")
    );
    let committed = Offset(4_000);
    let reason = InvalidOffset::BeyondLogEnd { end: Offset(7) };
    assert_eq!(first_alert(beyond_end), LagAlert::InvalidOffset { group, partition: partition(), committed, reason });
}

#[test]
fn hysteresis_widens_margin_by_a_quarter() {
    let quarter = RetentionMargin::Fraction(Ratio::new(0.25)).with_hysteresis();
    assert_eq!(quarter, RetentionMargin::Fraction(Ratio::new(0.3125)));
    assert_eq!(
        RetentionMargin::Fraction(Ratio::new(0.9)).with_hysteresis(),
        RetentionMargin::Fraction(Ratio::new(1.0))
    );
    let minutes = |minutes: u64| RetentionMargin::Duration(Duration::from_secs(60 * minutes));
    assert_eq!(minutes(60).with_hysteresis(), minutes(75));
}

#[test]
fn alert_identifies_group_and_partition() {
    let mut tracker = AlertTracker::default();
    let near = lag_with(Some(5), /* lost */ false);
    let group = "billing".to_owned();
    let time_to_deletion = Duration::from_millis(5);
    let expected =
        LagAlert::NearRetentionLimit { group, partition: partition(), time_to_deletion, lag: Box::new(near.clone()) };
    assert_eq!(tracker.update("billing", &near, INSIDE), Some(expected));
    let group = "billing".to_owned();
    let lost = Offset(400)..Offset(1_000);
    let expected = LagAlert::UnreadRecordsDeleted { group, partition: partition(), lost };
    assert_eq!(tracker.update("billing", &lag_with(None, /* lost */ true), OUTSIDE), Some(expected.clone()));
    assert_eq!(expected.to_string(), "offsets 400..1000 of orders-2 were deleted before group billing read them");
    let uncommitted = PartitionLag { committed: None, ..near };
    assert_eq!(
        AlertTracker::default().update("billing", &uncommitted, INSIDE),
        None,
        "expected no alert without a committed offset"
    );
}
