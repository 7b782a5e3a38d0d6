//! Tests that a retention hold ([`Retention::hold_for_groups`]) keeps unread records up to its byte limit, and that a
//! monitor raises an alert when the limit is exceeded.

use std::time::Duration;

use super::{BATCH_BYTES, Fixture, SECOND, retention_secs};
use crate::config::{PartitionConfig, Retention};
use crate::error::Error;
use crate::lag::LagAlert;
use crate::partition::{Partition, ReadOptions};
use crate::types::Offset;

/// Returns 100 s of retention, with a hold for `billing` and `audit` that keeps up to `segments` single-record
/// segments.
fn retention_with_hold(segments: u64) -> Retention {
    retention_secs(100).hold_for_groups(["billing", "audit"], segments * BATCH_BYTES)
}

fn log_start_offset(fixture: &Fixture) -> u64 {
    fixture.partition("t", 0).log_start_offset().0
}

/// Asserts that every record from the log start offset on is readable.
fn assert_readable(fixture: &Fixture) {
    let partition = fixture.partition("t", 0);
    let mut offset = partition.log_start_offset();
    while offset < partition.log_end_offset() {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        assert_eq!(fetched.iter().next().map(|record| record.offset()), Some(offset));
        offset = fetched.next_offset();
    }
}

#[test]
fn hold_keeps_unread_records_up_to_limit() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_with_hold(5));
    fixture.append("t", 0, 5);
    fixture.commit("billing", "t", 0, 2);
    fixture.commit("audit", "t", 0, 3);
    let _monitor = fixture.monitor_builder().groups(["billing", "audit"]).start().unwrap();
    fixture.advance(200 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 2, "records read by both groups are deleted");
    fixture.take_alerts();
    fixture.append("t", 0, 2);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 2, "five segments are within the limit");
    assert_eq!(
        fixture.take_alerts(),
        ["near_retention_limit t-0", "near_retention_limit t-0"],
        "the hold is almost full"
    );
    assert_readable(&fixture);
    fixture.append("t", 0, 1);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 3, "the sixth segment exceeds the limit");
    let alerts = fixture.alerts.lock().clone();
    let group = "billing".to_owned();
    let partition = super::topic_partition("t", 0);
    let lost = Offset(2)..Offset(3);
    let exceeded = LagAlert::HoldExceeded {
        group: group.clone(),
        partition: partition.clone(),
        lost: lost.clone(),
        bytes: BATCH_BYTES,
    };
    assert_eq!(
        alerts,
        [LagAlert::UnreadRecordsDeleted { group, partition, lost }, exceeded],
        "audit had already read the deleted record"
    );
    fixture.take_alerts();
    fixture.append("t", 0, 2);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 5, "two more segments are deleted");
    let alerts = fixture.alerts.lock().clone();
    let audit = alerts.iter().find(|alert| matches!(alert, LagAlert::HoldExceeded { group, .. } if group == "audit"));
    let group = "audit".to_owned();
    let partition = super::topic_partition("t", 0);
    let lost = Offset(3)..Offset(5);
    assert_eq!(
        audit,
        Some(&LagAlert::HoldExceeded { group, partition, lost, bytes: 2 * BATCH_BYTES }),
        "one alert covers both segments"
    );
    assert_eq!(
        fixture.take_alerts(),
        ["unread_records_deleted t-0", "hold_exceeded t-0", "hold_exceeded t-0"],
        "the deletion alert for billing does not repeat"
    );
    assert_readable(&fixture);
}

#[test]
fn deletion_without_hold_raises_no_hold_alert() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_secs(100));
    fixture.append("t", 0, 5);
    fixture.commit("billing", "t", 0, 2);
    let _monitor = fixture.start_monitor();
    fixture.advance(110 * SECOND, SECOND);
    assert_eq!(
        (log_start_offset(&fixture), fixture.take_alerts()),
        (5, vec!["near_retention_limit t-0".to_owned(), "unread_records_deleted t-0".to_owned()])
    );
}

#[test]
fn group_without_offsets_holds_everything_up_to_limit() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_with_hold(4));
    fixture.append("t", 0, 4);
    fixture.advance(200 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 0, "neither group exists yet");
    fixture.commit("billing", "t", 0, 4);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 0, "audit has no committed offset");
    fixture.append("t", 0, 1);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 1);
    fixture.commit("audit", "t", 0, 4);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 4, "records read by both groups are not held");
}

#[test]
fn unreadable_offsets_hold_everything_up_to_limit() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_with_hold(4));
    fixture.append("t", 0, 4);
    fixture.commit("billing", "t", 0, 3);
    fixture.commit("audit", "t", 0, 3);
    fixture.poison_coordinator("billing");
    fixture.advance(200 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 0);
    fixture.append("t", 0, 1);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 1, "the hold limit still applies");
    fixture.storage.clear_faults();
    fixture.offsets_partition("billing").reopen().unwrap();
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 3, "the offsets are readable again");
}

#[test]
fn hold_survives_reopen() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_with_hold(5));
    fixture.append("t", 0, 5);
    fixture.commit("billing", "t", 0, 2);
    fixture.commit("audit", "t", 0, 4);
    let fixture = fixture.reopen();
    fixture.advance(200 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 2);
    let config = fixture.node.local_topics().get("t").unwrap().config.partition.retention.clone();
    assert_eq!(config, retention_with_hold(5));
}

/// `Partition::maintain` has no access to committed offsets, so it treats all records as unread.
#[test]
fn manual_maintenance_respects_hold_but_deletion_ignores_it() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_with_hold(5));
    fixture.append("t", 0, 5);
    fixture.commit("billing", "t", 0, 2);
    fixture.commit("audit", "t", 0, 2);
    fixture.clock.advance(Duration::from_secs(200));
    let partition = fixture.partition("t", 0);
    let now = fixture.node.clock().now();
    assert_eq!(partition.maintenance().run_at(now).unwrap().deleted_segments, []);
    assert_eq!(partition.delete_records_if_policy_allows(Offset(3)).unwrap(), Offset(3));
    assert_eq!(partition.delete_records(Offset(4)).unwrap(), Offset(4));
    assert_eq!(partition.delete_segments_while(|_| true).unwrap().len(), 1);
}

#[test]
fn unmanaged_partition_rejects_hold() {
    let storage = crate::storage::MemoryStorage::new(0);
    let open = |config| Partition::builder("/alone-0").storage(storage.shared()).config(config).open();
    let config = PartitionConfig::new().retention(retention_with_hold(1));
    let is_invalid_retention = |error: &Error| matches!(error, Error::InvalidConfig { setting: "retention", .. });
    assert!(open(config.clone()).is_err_and(|error| is_invalid_retention(&error)));
    let partition = open(PartitionConfig::new()).unwrap();
    assert!(partition.set_config(config).is_err_and(|error| is_invalid_retention(&error)));
}

/// The records have expired, so only the hold keeps them. The hold allows five segments and contains four, so one more
/// append fills it.
#[test]
fn hold_limit_determines_time_to_deletion() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_with_hold(5));
    fixture.append("t", 0, 4);
    fixture.commit("billing", "t", 0, 0);
    fixture.commit("audit", "t", 0, 4);
    fixture.commit("other", "t", 0, 0);
    fixture.advance(200 * SECOND, SECOND);
    assert_eq!(log_start_offset(&fixture), 0);
    for group in ["billing", "other"] {
        assert_eq!(
            fixture.lag(group).unwrap().total.time_to_deletion,
            None,
            "an idle log never fills the hold: {group}"
        );
    }
    let _monitor = fixture.start_monitor();
    fixture.advance(10 * SECOND, SECOND);
    fixture.append("t", 0, 1);
    fixture.advance(SECOND, SECOND);
    let remaining = fixture.lag("billing").unwrap().total.time_to_deletion;
    assert_eq!(remaining, Some(Duration::ZERO), "the hold is full");
    assert!(fixture.take_alerts().contains(&"near_retention_limit t-0".to_owned()));
}

#[test]
fn hold_covers_a_partition_that_was_added_while_its_groups_were_stopped() {
    let fixture = Fixture::new();
    fixture.create_topic("t", 1, retention_with_hold(5));
    fixture.commit("billing", "t", 0, 0);
    fixture.commit("audit", "t", 0, 0);
    fixture.grow_topic("t", 2);
    fixture.append("t", 1, 5);
    fixture.advance(200 * SECOND, SECOND);
    assert_eq!(fixture.lag("billing").unwrap().total.records, 5);
    fixture.append("t", 1, 1);
    fixture.advance(2 * SECOND, SECOND);
    assert_eq!(fixture.lag("billing").unwrap().total.lost, 1);
}
