//! An age counts from the append, and is kept in both directions.

use taffrail::config::CleanupPolicy;
use taffrail::storage::{Fault, OperationKind};
use taffrail::{Record, Timestamp, TopicConfig};

use super::{DAY, HOUR, MINUTE, Machine, SECOND, START, WEEK, is_in_segments, with_age};

fn compacted() -> TopicConfig {
    TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)
}

#[test]
fn timestamp_neither_shortens_nor_prolongs_a_life() {
    let in_seconds = Timestamp(START.0 / 1000);
    let in_micros = Timestamp(START.0 * 1000);
    for timestamp in [in_seconds, START - 30 * DAY, in_micros] {
        for restarts in [false, true] {
            let mut machine = Machine::new(with_age(WEEK).max_timestamp_after(None));
            machine.send(Record::new("order").timestamp(timestamp));
            for _ in 0..7 {
                machine.run_for(DAY.saturating_sub(MINUTE));
                machine = if restarts { machine.restart_after(SECOND) } else { machine };
            }
            assert!(machine.has("order"), "{timestamp}");
            machine.run_for(HOUR);
            assert!(!is_in_segments(&machine.storage, "order"), "{timestamp}");
        }
    }
}

#[test]
fn records_of_a_slow_topic_stay_for_their_age_and_leave_soon_after() {
    let machine = Machine::new(with_age(HOUR));
    for index in 0..20 {
        machine.send(Record::new(format!("record-{index:02}")));
        machine.run_for(10 * MINUTE);
    }
    for index in 0..20 {
        let age = (20 - index) * 10 * MINUTE;
        let is_stored = is_in_segments(&machine.storage, &format!("record-{index:02}"));
        assert!(is_stored || age > HOUR, "deleted at the age of {age:?}");
        assert!(!is_stored || age < 2 * HOUR, "stored at the age of {age:?}");
    }
}

#[test]
fn record_does_not_count_from_a_failed_append_at_its_offset() {
    let machine = Machine::new(with_age(HOUR));
    let fail_to_send = |kind, fault| {
        machine.storage.fail_when(move |operation| {
            let is_in_partition = operation.path.parent().is_some_and(|directory| directory.ends_with("t-0"));
            (is_in_partition && operation.kind == kind).then_some(fault)
        });
        machine.log.producer().open().unwrap().send("t", Record::new("refused")).unwrap().wait().unwrap_err();
        machine.storage.clear_faults();
    };
    machine.send(Record::new("old"));
    // The first append after a recovery gets a time of its own, although its segment has records.
    fail_to_send(OperationKind::Sync, Fault::SyncFailure);
    machine.log.reopen_partition(("t", 0)).unwrap();
    fail_to_send(OperationKind::Write, Fault::NoSpace);
    machine.clock.advance(45 * MINUTE);
    machine.send(Record::new("order"));
    machine.run_for(30 * MINUTE);
    assert!(machine.has("order"));
}

#[test]
fn age_that_is_named_later_counts_from_the_append() {
    let machine = Machine::new(TopicConfig::new());
    machine.send(Record::new("order"));
    machine.run_for(2 * DAY);
    let machine = machine.restart_after(SECOND);
    machine.log.set_topic_config("t", with_age(3 * DAY)).unwrap();
    machine.run_for(23 * HOUR);
    assert!(machine.has("order"));
    machine.run_for(2 * HOUR);
    assert!(!machine.has("order"));
}

#[test]
fn minimum_compaction_lag_counts_from_the_append() {
    let machine = Machine::new(compacted().min_compaction_lag(DAY).max_compaction_lag(Some(DAY)));
    for value in ["old", "new"] {
        machine.send(Record::new(value).key("key").timestamp(Timestamp(START.0 / 1000)));
    }
    machine.log.partition(("t", 0)).unwrap().roll().unwrap();
    machine.run_for(23 * HOUR);
    assert!(machine.has("old"));
    machine.run_for(2 * HOUR);
    assert!(!machine.has("old"));
}

#[test]
fn compaction_reaches_the_last_record_of_a_quiet_topic() {
    let machine = Machine::new(compacted());
    // These keep the dirty ratio low.
    for key in 0..20 {
        machine.send(Record::new("secret").key(key.to_string()));
    }
    machine.log.partition(("t", 0)).unwrap().roll().unwrap();
    machine.run_for(HOUR);
    machine.send(Record::tombstone("7"));
    machine.run_for(9 * DAY);
    assert_eq!(machine.values().iter().flatten().count(), 19);
}

#[test]
fn named_limit_removes_the_tombstone_of_a_quiet_topic() {
    for restarts in [false, true] {
        let mut machine = Machine::new(compacted().delete_retention(3 * DAY));
        machine.send(Record::new("secret").key("key"));
        machine.send(Record::tombstone("key"));
        machine.run_for(9 * DAY);
        assert_eq!(machine.values(), [None]);
        for _ in 0..5 {
            machine = if restarts { machine.restart_after(SECOND) } else { machine };
            machine.run_for(DAY);
        }
        assert_eq!(machine.values(), []);
    }
}
