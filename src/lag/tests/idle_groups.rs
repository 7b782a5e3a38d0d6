//! Tests what a monitor reports about groups that do not change, if there are too many to refresh them in each check.

use std::time::Duration;

use super::{BATCH_BYTES, Fixture, SECOND, retention_secs, topic_partition};
use crate::config::{Retention, TopicConfig};
use crate::group::state_machine::{Command, OffsetAndMetadata};
use crate::lag::{LagAlert, Rate};
use crate::partition::TruncateMode;
use crate::types::Offset;
use crate::util::metrics::to_f64;

/// Creates groups that use up the refreshes of the next 20 checks, and whose names sort first.
fn add_abandoned_groups(fixture: &Fixture) {
    fixture.create_topic_with("other", TopicConfig::new().partitions(50));
    let start = OffsetAndMetadata::from_kafka(0, None, String::new());
    let offsets: Vec<_> = (0..50).map(|index| (topic_partition("other", index), start.clone())).collect();
    for group in 0..80 {
        let group = format!("abandoned-{group}");
        fixture.node.groups().commit_offsets(&group, None, (offsets.clone(), &[]), None).unwrap();
    }
}

/// Runs one check after `time`, and returns the kind and group of each alert.
fn alerts_after(fixture: &Fixture, time: Duration) -> Vec<String> {
    fixture.advance(time, time);
    let alerts = std::mem::take(&mut *fixture.alerts.lock());
    alerts.iter().map(|alert: &LagAlert| format!("{} {}", alert.kind(), alert.group().unwrap())).collect()
}

#[test]
fn alerts_are_raised_by_the_next_check() {
    let fixture = Fixture::new();
    add_abandoned_groups(&fixture);
    fixture.create_topic("t", 1, retention_secs(100));
    let epoch = fixture.partition("t", 0).leader_epoch();
    for (offset, group) in (0..).zip(["first", "second", "third", "fourth"]) {
        fixture.append("t", 0, 1);
        fixture.commit_with_epoch(group, "t", 0, offset, epoch);
        fixture.advance(10 * SECOND, 10 * SECOND);
    }
    let _monitor = fixture.start_monitor();
    assert_eq!(alerts_after(&fixture, 34 * SECOND), [""; 0]);
    assert_eq!(alerts_after(&fixture, SECOND), ["near_retention_limit first"]);
    assert_eq!(alerts_after(&fixture, 9 * SECOND), [""; 0]);
    assert_eq!(alerts_after(&fixture, SECOND), ["near_retention_limit second"]);
    fixture.partition("t", 0).truncate_to(Offset(2), TruncateMode::Force).unwrap();
    assert_eq!(alerts_after(&fixture, SECOND), ["invalid_offset fourth"]);
    fixture.partition("t", 0).delete_records(Offset(1)).unwrap();
    assert_eq!(alerts_after(&fixture, SECOND), ["unread_records_deleted first"]);
    assert_eq!(alerts_after(&fixture, SECOND), [""; 0]);
}

#[test]
fn simultaneous_alerts_are_raised_once_within_a_few_checks() {
    let fixture = Fixture::new();
    add_abandoned_groups(&fixture);
    fixture.create_topic("t", 1, Retention::forever());
    fixture.append("t", 0, 1);
    for group in 0..100 {
        fixture.commit(&format!("g-{group}"), "t", 0, 0);
    }
    let _monitor = fixture.start_monitor();
    assert_eq!(alerts_after(&fixture, SECOND), [""; 0]);
    fixture.partition("t", 0).delete_records(Offset(1)).unwrap();
    assert_eq!([(); 4].map(|()| alerts_after(&fixture, SECOND).len()), [2, 34, 64, 0]);
}

#[test]
fn group_that_replaces_a_deleted_one_is_noticed() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, Retention::forever());
    let _monitor = fixture.start_monitor();
    for group in ["a", "b", "a", "b"] {
        fixture.commit(group, "t", 0, 5);
        assert_eq!(alerts_after(&fixture, SECOND), [format!("invalid_offset {group}")]);
        fixture.node.groups().execute(Command::DeleteGroup { group: group.to_owned() }).unwrap();
    }
}

#[test]
fn consume_rate_covers_the_time_in_which_the_group_was_idle() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, Retention::forever());
    fixture.append("t", 0, 65);
    fixture.commit("billing", "t", 0, 0);
    let _monitor = fixture.start_monitor();
    let rate_after = |seconds: u32| {
        fixture.advance(seconds * SECOND, SECOND);
        fixture.lag("billing").unwrap().total.consume_rate
    };
    assert_eq!(rate_after(1), None);
    assert_eq!(rate_after(100), Some(Rate::default()));
    fixture.commit("billing", "t", 0, 65);
    for seconds in [1, 50] {
        let rate = rate_after(seconds).unwrap();
        assert!((1.0..1.1).contains(&rate.records), "{rate:?}");
        assert!((rate.bytes / rate.records - to_f64(BATCH_BYTES)).abs() < 1e-6, "{rate:?}");
    }
    for seconds in [20, 60, 100] {
        assert_eq!(rate_after(seconds), Some(Rate::default()));
    }
}

#[test]
fn added_partition_raises_alerts_in_the_next_check() {
    let fixture = Fixture::new();
    add_abandoned_groups(&fixture);
    fixture.create_topic("t", 1, retention_secs(100));
    fixture.commit("stopped", "t", 0, 0);
    let _monitor = fixture.start_monitor();
    assert_eq!(alerts_after(&fixture, SECOND), [""; 0]);
    fixture.grow_topic("t", 2);
    fixture.append("t", 1, 1);
    assert_eq!(alerts_after(&fixture, 80 * SECOND), ["near_retention_limit stopped"]);
    fixture.partition("t", 1).delete_records(Offset(1)).unwrap();
    assert_eq!(alerts_after(&fixture, SECOND), ["unread_records_deleted stopped"]);
}
