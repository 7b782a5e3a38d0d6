//! Tests which alerts a monitor raises, and when.

use std::sync::Arc;
use std::time::Duration;

use super::{BATCH_BYTES, Fixture, MILLISECOND, SECOND, retention_secs, topic_partition};
use crate::config::{Ratio, Retention};
use crate::error::Error;
use crate::lag::{InvalidOffset, LagAlert, LagMonitor, RetentionMargin};
use crate::metadata::state_machine::Command;
use crate::partition::TruncateMode;
use crate::types::Offset;
use crate::util::metrics;
use crate::util::sync::Mutex;

/// With 100 s of retention and a 25% margin, the alert fires when the record is 75 s old.
#[test]
fn alert_fires_exactly_at_margin() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_secs(100));
    fixture.append("t", 0, 3);
    fixture.commit("billing", "t", 0, 1);
    let _monitor = fixture.monitor_builder().interval(MILLISECOND).start().unwrap();
    fixture.advance(Duration::from_secs(74), SECOND);
    fixture.advance(Duration::from_millis(999), MILLISECOND);
    assert_eq!(fixture.take_alerts(), [""; 0]);
    fixture.advance(MILLISECOND, MILLISECOND);
    let alerts = fixture.alerts.lock().clone();
    let [LagAlert::NearRetentionLimit { group, partition, time_to_deletion, lag }] = &alerts[..] else {
        panic!("{alerts:?}")
    };
    assert_eq!(
        (group.as_str(), partition, *time_to_deletion),
        ("billing", &topic_partition("t", 0), Duration::from_secs(25))
    );
    assert_eq!((lag.committed, lag.records, lag.time), (Some(Offset(1)), 2, Some(Duration::from_secs(75))));
    assert_eq!(fixture.take_alerts().len(), 1);
    fixture.advance(10 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), [""; 0], "the alert should not repeat");
}

#[test]
fn duration_margin_is_checked_at_configured_interval() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_secs(100));
    fixture.append("t", 0, 1);
    fixture.commit("billing", "t", 0, 0);
    let _monitor =
        fixture.monitor_builder().margin(RetentionMargin::Duration(30 * SECOND)).interval(20 * SECOND).start().unwrap();
    fixture.advance(79 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), [""; 0], "checks run at 61 s and 81 s");
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), ["near_retention_limit t-0"]);
}

#[test]
fn alerts_again_after_recovery_and_on_deletion() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 2, retention_secs(100));
    fixture.append("t", 0, 2);
    fixture.commit("billing", "t", 0, 0);
    fixture.commit("audit", "t", 0, 2);
    let _monitor = fixture.start_monitor();
    fixture.advance(80 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), ["near_retention_limit t-0"]);
    fixture.append("t", 0, 1);
    fixture.commit("billing", "t", 0, 2);
    fixture.advance(SECOND, SECOND);
    // The consumed records expire. The third record enters the margin at 155 s and expires at 180 s.
    fixture.advance(73 * SECOND, SECOND);
    assert_eq!((fixture.partition("t", 0).log_start_offset(), fixture.take_alerts()), (Offset(2), vec![]));
    fixture.advance(2 * SECOND, SECOND);
    for alert in &*fixture.alerts.lock() {
        let LagAlert::NearRetentionLimit { lag, .. } = alert else { panic!("{alert:?}") };
        assert_eq!(lag.time, Some(75 * SECOND), "expected the age of the current next record");
    }
    assert_eq!(fixture.take_alerts(), ["near_retention_limit t-0", "near_retention_limit t-0"], "billing and audit");
    fixture.commit("audit", "t", 0, 3);
    fixture.advance(30 * SECOND, SECOND);
    let alerts = fixture.alerts.lock().clone();
    let group = "billing".to_owned();
    let lost = Offset(2)..Offset(3);
    assert_eq!(
        alerts,
        [LagAlert::UnreadRecordsDeleted { group, partition: topic_partition("t", 0), lost: lost.clone() }]
    );
    let lag = fixture.lag("billing").unwrap();
    assert_eq!(
        (lag.partitions[0].lost.clone(), lag.total.lost, lag.total.time_to_deletion),
        (Some(lost), 1, Some(Duration::ZERO))
    );
    fixture.take_alerts();
    fixture.advance(30 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), [""; 0]);
    fixture.commit("billing", "t", 0, 3);
    fixture.append("t", 0, 1);
    fixture.advance(110 * SECOND, SECOND);
    assert_eq!(
        fixture.take_alerts(),
        [
            "near_retention_limit t-0",
            "near_retention_limit t-0",
            "unread_records_deleted t-0",
            "unread_records_deleted t-0"
        ]
    );
}

/// One group's offset is truncated away, and another's is beyond the log end offset.
#[test]
fn invalid_committed_offset_raises_alert() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, Retention::forever());
    fixture.append("t", 0, 10);
    let epoch = fixture.partition("t", 0).leader_epoch();
    fixture.commit_with_epoch("billing", "t", 0, 10, epoch);
    fixture.commit_with_epoch("mail", "t", 0, 6, epoch);
    let _monitor = fixture.start_monitor();
    fixture.advance(2 * SECOND, SECOND);
    fixture.commit("audit", "t", 0, 1_000);
    fixture.advance(2 * SECOND, SECOND);
    let beyond_end = InvalidOffset::BeyondLogEnd { end: Offset(10) };
    let invalid_offset_alert = |group: &str, position, reason| LagAlert::InvalidOffset {
        group: group.to_owned(),
        partition: topic_partition("t", 0),
        committed: Offset(position),
        reason,
    };
    assert_eq!(std::mem::take(&mut *fixture.alerts.lock()), [invalid_offset_alert("audit", 1_000, beyond_end)]);
    fixture.partition("t", 0).truncate_to(Offset(6), TruncateMode::Force).unwrap();
    fixture.advance(SECOND, SECOND);
    let truncated = InvalidOffset::Truncated { end: Offset(6) };
    assert_eq!(std::mem::take(&mut *fixture.alerts.lock()), [invalid_offset_alert("billing", 10, truncated)]);
    // The offset stays invalid after the log grows past it, because the records below it have changed.
    fixture.append("t", 0, 8);
    fixture.advance(5 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), [""; 0]);
    let lag = fixture.lag("billing").unwrap();
    let [partition_lag] = &lag.partitions[..] else { panic!("{lag:?}") };
    assert_eq!(
        (partition_lag.invalid_offset, partition_lag.records, partition_lag.bytes, partition_lag.time_to_catch_up),
        (Some(truncated), 8, 8 * BATCH_BYTES, None)
    );
    assert_eq!(
        (partition_lag.lost.clone(), partition_lag.time, lag.total.invalid_offsets),
        (None, Some(5 * SECOND), 1)
    );
    let lag = fixture.lag("audit").unwrap();
    let beyond_end = InvalidOffset::BeyondLogEnd { end: Offset(14) };
    assert_eq!(
        (lag.partitions[0].invalid_offset, lag.total.records, lag.total.time_to_catch_up),
        (Some(beyond_end), 0, None)
    );
    assert_eq!(fixture.lag("mail").unwrap().total.invalid_offsets, 0, "the log was not truncated below this offset");
    // Committing the truncation point clears the alert, so it can fire again.
    fixture.commit("billing", "t", 0, 6);
    fixture.advance(SECOND, SECOND);
    fixture.commit("billing", "t", 0, 15);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(*fixture.alerts.lock(), [invalid_offset_alert("billing", 15, beyond_end)]);
}

#[test]
fn monitors_only_configured_groups() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_secs(100));
    fixture.append("t", 0, 1);
    fixture.commit("billing", "t", 0, 0);
    let monitor = fixture.monitor_builder().groups(["audit"]).start().unwrap();
    fixture.advance(80 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), [""; 0]);
    fixture.commit("audit", "t", 0, 0);
    fixture.advance(SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), ["near_retention_limit t-0"]);
    drop(monitor);
    fixture.advance(30 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), [""; 0], "a dropped monitor should not alert");
}

#[test]
fn appends_shorten_time_to_deletion_by_size() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, Retention::forever().bytes(10 * BATCH_BYTES));
    fixture.append("t", 0, 1);
    assert_eq!(fixture.partition("t", 0).stats().bytes, BATCH_BYTES);
    fixture.commit("billing", "t", 0, 0);
    let _monitor = fixture.start_monitor();
    fixture.node.scheduler().tick();
    // One segment every 10 s. At 80 s, 8 of the 10 allowed segments are used, which is within the 25% margin.
    for records in 1..=8 {
        fixture.advance(9 * SECOND, SECOND);
        fixture.append("t", 0, 1);
        fixture.advance(SECOND, SECOND);
        let lag = fixture.lag("billing").unwrap().partitions.remove(0);
        let byte_rate = lag.produce_rate.unwrap().bytes;
        let remaining = lag.time_to_deletion.unwrap().as_secs_f64();
        let expected = f64::from(10 - records) * metrics::to_f64(BATCH_BYTES) / byte_rate;
        assert!((remaining - expected).abs() < 1e-6, "{remaining} {expected}");
        assert_eq!(fixture.take_alerts().len(), usize::from(records == 8), "{records}");
    }
}

#[test]
fn hot_partition_alert_includes_shares() {
    let fixture = Fixture::new();
    fixture.create_topic_with("t", crate::config::TopicConfig::new().partitions(4));
    let _monitor = fixture.monitor_builder().hot_partition_threshold(2.0).window(10 * SECOND).start().unwrap();
    fixture.node.scheduler().tick();
    let mut first_alert_second = None;
    for second in 1..=40 {
        fixture.advance(SECOND, SECOND);
        (0..4).for_each(|partition| fixture.append("t", partition, if partition == 2 { 14 } else { 2 }));
        if first_alert_second.is_none() && !fixture.alerts.lock().is_empty() {
            first_alert_second = Some(second);
        }
    }
    let alerts = fixture.alerts.lock().clone();
    let [LagAlert::HotPartition { partition, rate, share, shares }] = &alerts[..] else { panic!("{alerts:?}") };
    assert_eq!((partition, shares.len()), (&topic_partition("t", 2), 4));
    assert!((share - 0.7).abs() < 1e-9 && (rate.records - 14.0).abs() < 1e-9, "{share} {rate:?}");
    assert!((shares.iter().sum::<f64>() - 1.0).abs() < 1e-9);
    assert!(
        first_alert_second.is_some_and(|first_alert_second| (11..=13).contains(&first_alert_second)),
        "expected the alert after one window: {first_alert_second:?}"
    );
}

#[test]
fn hot_partition_detection_is_off_by_default() {
    let fixture = Fixture::new();
    fixture.create_topic_with("t", crate::config::TopicConfig::new().partitions(4));
    let _monitor = fixture.monitor_builder().window(5 * SECOND).start().unwrap();
    for _ in 0..20 {
        fixture.advance(SECOND, SECOND);
        fixture.append("t", 2, 20);
    }
    assert_eq!(fixture.take_alerts(), [""; 0]);
}

#[test]
fn callback_can_use_log_and_is_disabled_after_panic() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 2, retention_secs(100));
    fixture.append("t", 0, 1);
    fixture.append("t", 1, 1);
    fixture.commit("billing", "t", 0, 0);
    fixture.commit("billing", "t", 1, 0);
    let node = fixture.node.clone();
    let clock = fixture.clock.clone();
    let alerts = fixture.alerts.clone();
    let builder = fixture.monitor_builder().on_alert(move |alert| {
        // The callback holds no node lock, and checks do not nest. The first tick deletes records, which a nested check
        // would report during the second tick.
        for _ in 0..2 {
            clock.advance(30 * SECOND);
            node.scheduler().tick();
        }
        assert!(!node.groups().committed_offsets("billing", node.env().api_deadline()).unwrap().is_empty());
        alerts.lock().push(alert.clone());
        panic!("intentional panic in alert callback");
    });
    let _monitor = builder.start().unwrap();
    fixture.advance(80 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), ["near_retention_limit t-0"]);
}

#[test]
fn dropping_monitor_in_callback_stops_alerts() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 2, retention_secs(100));
    for partition in 0..2 {
        fixture.append("t", partition, 1);
        fixture.commit("billing", "t", partition, 0);
    }
    let monitor: Arc<Mutex<Option<LagMonitor>>> = Arc::default();
    let shared_monitor = Arc::clone(&monitor);
    let alerts = fixture.alerts.clone();
    let builder = fixture.monitor_builder().on_alert(move |alert| {
        *shared_monitor.lock() = None;
        alerts.lock().push(alert.clone());
    });
    *monitor.lock() = Some(builder.start().unwrap());
    fixture.advance(80 * SECOND, SECOND);
    assert_eq!(fixture.take_alerts(), ["near_retention_limit t-0"]);
}

#[test]
fn rejects_invalid_settings() {
    let fixture = Fixture::new();
    let cases = [
        (fixture.monitor_builder().interval(Duration::ZERO), "interval"),
        (fixture.monitor_builder().window(MILLISECOND), "window"),
        (fixture.monitor_builder().hot_partition_threshold(0.5), "hot_partition_threshold"),
        (fixture.monitor_builder().hot_partition_threshold(f64::NAN), "hot_partition_threshold"),
        (fixture.monitor_builder().margin(RetentionMargin::Fraction(Ratio::new(2.0))), "margin"),
    ];
    for (builder, name) in cases {
        assert!(matches!(builder.start(), Err(Error::InvalidConfig { setting, .. }) if setting == name), "{name}");
    }
    let monitor = fixture.start_monitor();
    fixture.node.close().unwrap();
    assert!(matches!(fixture.monitor_builder().start(), Err(Error::Closed { .. })));
    drop(monitor);
}

#[test]
fn time_lag_ignores_records_of_deleted_topic() {
    let fixture = Fixture::new();
    let create_topic = || {
        fixture.create_topic("t", 1, retention_secs(100));
        fixture.append("t", 0, 1);
        fixture.commit("billing", "t", 0, 0);
    };
    create_topic();
    let _monitor = fixture.start_monitor();
    fixture.advance(10 * SECOND, SECOND);
    fixture.node.admin().execute("t", Command::DeleteTopic { name: "t".to_owned() }).unwrap();
    create_topic();
    fixture.advance(75 * SECOND, SECOND);
    let alerts = fixture.alerts.lock().clone();
    let [LagAlert::NearRetentionLimit { lag, .. }] = &alerts[..] else { panic!("{alerts:?}") };
    assert_eq!(lag.time, Some(75 * SECOND));
}
