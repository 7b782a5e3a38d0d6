//! Tests subscriptions: missing topics, patterns, added partitions and resubscribing.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.
//! `fixture.send(topic, partition, count)` writes `count` records. `fixture.poll_for(consumers, seconds)` polls for
//! that much virtual time and returns the records of each consumer.

use std::time::Duration;

use taffrail::consumer::{Assignor, StartOffset};
use taffrail::storage::Fault;
use taffrail::{Error, Offset, Timestamp, TopicConfig};

use crate::support::clients::{ClientFixture, ConsumedRecord, Mode, local_and_remote};
use crate::support::consumers::{RecordingListener, assigned_names};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    missing_topic_is_assigned_once_created,
    deleted_topic_is_revoked_without_error,
    added_partitions_are_assigned_and_read,
    pattern_matches_new_topics_but_not_internal_ones,
    subscribe_replaces_previous_subscription,
    range_assignor_copartitions_topics,
    latest_reads_new_partitions_from_beginning,
    latest_reads_new_topics_from_beginning,
    latest_reads_new_partitions_from_beginning_after_rejoin,
    latest_reads_new_partitions_from_beginning_after_takeover,
    manual_assignment_reads_recreated_topic_from_beginning,
    start_time_applies_to_new_partitions
);

fn missing_topic_is_assigned_once_created(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    let mut consumer = fixture.member("bills").open().unwrap();
    assert!(fixture.join_and_drain(&mut consumer).is_empty());
    assert!(assigned_names(&consumer).is_empty());
    fixture.create_topic("bills", 2);
    fixture.send("bills", 1, 2);
    let received = fixture.poll_for(&mut [&mut consumer], 8);
    assert_eq!((assigned_names(&consumer), received[0].len()), (vec!["bills-0".to_owned(), "bills-1".to_owned()], 2));
}

fn deleted_topic_is_revoked_without_error(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.create_topic("bills", 1);
    let listener = RecordingListener::default();
    let mut consumer =
        fixture.log.consumer("g").subscribe(["orders", "bills"]).rebalance_listener(listener.clone()).open().unwrap();
    fixture.send("bills", 0, 2);
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 2);
    listener.take_events();
    fixture.log.delete_topic("bills").unwrap();
    assert!(fixture.drain(&mut consumer).is_empty());
    assert!(matches!(consumer.seek(("bills", 0), taffrail::Offset(0)), Err(Error::UnknownTopic { .. })));
    fixture.poll_for(&mut [&mut consumer], 8);
    assert_eq!(assigned_names(&consumer), ["orders-0"]);
}

fn added_partitions_are_assigned_and_read(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    fixture.log.increase_partitions_to("orders", 3).unwrap();
    fixture.send("orders", 2, 2);
    let received = fixture.poll_for(&mut [&mut consumer], 8);
    assert_eq!(
        (assigned_names(&consumer).len(), &received[0][..]),
        (3, &[("orders-2".to_owned(), 0), ("orders-2".to_owned(), 1)][..])
    );
}

fn pattern_matches_new_topics_but_not_internal_ones(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders-a", 1);
    fixture.create_topic("reorders-a", 1);
    let mut consumer = fixture.log.consumer("g").subscribe_pattern("orders-.*|_.*").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    assert_eq!(assigned_names(&consumer), ["orders-a-0"]);
    fixture.create_topic("orders-b", 1);
    fixture.poll_for(&mut [&mut consumer], 8);
    assert_eq!(assigned_names(&consumer), ["orders-a-0", "orders-b-0"]);
    let mut both = fixture.log.consumer("h").subscribe_pattern("orders-a").subscribe(["reorders-a"]).open().unwrap();
    fixture.join_and_drain(&mut both);
    assert_eq!(assigned_names(&both), ["orders-a-0", "reorders-a-0"]);
}

fn subscribe_replaces_previous_subscription(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.create_topic("bills", 1);
    fixture.create_topic("mails", 1);
    let listener = RecordingListener::default();
    let mut consumer = fixture.member("orders").rebalance_listener(listener.clone()).open().unwrap();
    // The subscription can also change before the first poll.
    consumer.subscribe(["orders", "mails"]).unwrap();
    fixture.join_and_drain(&mut consumer);
    assert_eq!(
        (assigned_names(&consumer), listener.take_events()),
        (vec!["mails-0".to_owned(), "orders-0".to_owned()], vec!["assigned mails-0 orders-0".to_owned()])
    );
    consumer.subscribe(["bills", "mails"]).unwrap();
    fixture.poll_for(&mut [&mut consumer], 8);
    assert_eq!(
        (assigned_names(&consumer), listener.take_events()),
        (
            vec!["bills-0".to_owned(), "mails-0".to_owned()],
            vec!["revoked orders-0".to_owned(), "assigned bills-0".to_owned()]
        )
    );
    consumer.subscribe_pattern("o.*").unwrap();
    fixture.poll_for(&mut [&mut consumer], 8);
    assert_eq!(assigned_names(&consumer), ["orders-0"]);
}

fn range_assignor_copartitions_topics(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    fixture.create_topic("bills", 2);
    let mut first = fixture.log.consumer("g").subscribe(["orders", "bills"]).assignor(Assignor::Range).open().unwrap();
    let mut second = fixture.log.consumer("g").subscribe(["orders", "bills"]).assignor(Assignor::Range).open().unwrap();
    fixture.join_and_drain(&mut first);
    fixture.join_and_drain(&mut second);
    fixture.poll_for(&mut [&mut first, &mut second], 20);
    // The range assignor gives partitions with the same index to the same member.
    let indexes = |consumer: &taffrail::Consumer| -> Vec<_> {
        consumer.assignment().iter().map(|assigned| assigned.partition).collect()
    };
    let first_indexes = indexes(&first);
    let second_indexes = indexes(&second);
    assert_eq!((first_indexes.len(), second_indexes.len()), (2, 2));
    assert!(
        first_indexes[0] == first_indexes[1]
            && second_indexes[0] == second_indexes[1]
            && first_indexes[0] != second_indexes[0],
        "{first_indexes:?} {second_indexes:?}"
    );
}

/// The group can assign a partition whose files could not be created yet. The consumer must wait until the partition is
/// open.
#[test]
fn assignment_is_deferred_until_partition_opens() {
    let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
    let listener = RecordingListener::default();
    let mut consumer =
        fixture.log.consumer("g").subscribe(["orders", "bills"]).rebalance_listener(listener.clone()).open().unwrap();
    fixture.join_and_drain(&mut consumer);
    listener.take_events();
    fixture.storage.fail_when(|operation| {
        let should_fail = operation.path.to_string_lossy().contains("bills-1") && operation.kind.is_mutating();
        should_fail.then_some(Fault::NoSpace)
    });
    fixture.log.create_topic("bills", TopicConfig::new().partitions(2)).unwrap_err();
    fixture.poll_for(&mut [&mut consumer], 20);
    assert_eq!(
        (assigned_names(&consumer), listener.take_events()),
        (vec!["orders-0".to_owned()], Vec::<String>::new())
    );
    fixture.storage.clear_faults();
    fixture.poll_for(&mut [&mut consumer], 20);
    assert_eq!(assigned_names(&consumer), ["bills-0", "bills-1", "orders-0"]);
    assert_eq!(listener.take_events(), ["assigned bills-0 bills-1"]);
}

fn expected_records(name: &str, count: u64) -> Vec<ConsumedRecord> {
    (0..count).map(|offset| (name.to_owned(), offset)).collect()
}

/// `Latest` applies only to partitions that existed when the group was created.
fn latest_reads_new_partitions_from_beginning(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 3);
    let mut consumer = fixture.member("orders").start_offset(StartOffset::Latest).open().unwrap();
    assert!(fixture.join_and_drain(&mut consumer).is_empty());
    fixture.log.increase_partitions_to("orders", 2).unwrap();
    fixture.send("orders", 1, 2);
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 8)[0], expected_records("orders-1", 2));
    // A recreated topic is also read from the beginning.
    fixture.log.delete_topic("orders").unwrap();
    fixture.create_topic("orders", 1);
    fixture.send("orders", 0, 4);
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 8)[0], expected_records("orders-0", 4));
}

/// A topic created after the consumer was opened is read from the beginning, even if the consumer has not polled yet.
fn latest_reads_new_topics_from_beginning(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders-a", 1);
    fixture.send("orders-a", 0, 1);
    let latest = || fixture.log.consumer("g").subscribe_pattern("orders-.*").start_offset(StartOffset::Latest);
    let mut consumer = latest().open().unwrap();
    let mut other = fixture.log.consumer("h").subscribe(["orders-b"]).start_offset(StartOffset::Latest).open().unwrap();
    assert!(fixture.join_and_drain(&mut consumer).is_empty());
    fixture.create_topic("orders-b", 1);
    fixture.send("orders-b", 0, 2);
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 8)[0], expected_records("orders-b-0", 2));
    assert_eq!(fixture.join_and_drain(&mut other), expected_records("orders-b-0", 2));
    // Nothing was committed, so the next consumer of the group receives the records again.
    consumer.close().unwrap();
    let mut late = latest().open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut late), expected_records("orders-b-0", 2));
    fixture.send("orders-b", 0, 1);
    assert_eq!(fixture.drain(&mut late), [("orders-b-0".to_owned(), 2)]);
}

/// Partitions that were added after the consumer was opened are still read from the beginning after it rejoins.
fn latest_reads_new_partitions_from_beginning_after_rejoin(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 3);
    let interval = Duration::from_secs(60);
    let mut consumer =
        fixture.member("orders").max_poll_interval(interval).start_offset(StartOffset::Latest).open().unwrap();
    assert!(fixture.join_and_drain(&mut consumer).is_empty());
    fixture.log.increase_partitions_to("orders", 2).unwrap();
    fixture.send("orders", 1, 2);
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 8)[0], expected_records("orders-1", 2));
    let old_member_id = consumer.member_id();
    // Exceed the maximum poll interval, so that the consumer rejoins with a new id.
    fixture.poll_for(&mut [], 120);
    fixture.send("orders", 0, 1);
    let mut received = fixture.poll_for(&mut [&mut consumer], 8).concat();
    received.sort();
    assert_eq!(received, [vec![("orders-0".to_owned(), 3)], expected_records("orders-1", 2)].concat());
    assert!(consumer.member_id().is_some() && consumer.member_id() != old_member_id);
    assert_eq!(consumer.position(("orders", 0)).unwrap().offset, Offset(4));
}

fn latest_reads_new_partitions_from_beginning_after_takeover(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    (0..2).for_each(|partition| fixture.send("orders", partition, 1));
    let latest = || fixture.member("orders").start_offset(StartOffset::Latest).open().unwrap();
    let mut first = latest();
    let mut second = latest();
    fixture.join_and_drain(&mut first);
    fixture.join_and_drain(&mut second);
    fixture.poll_for(&mut [&mut first, &mut second], 15);
    assert_eq!((assigned_names(&first).len(), assigned_names(&second).len()), (1, 1));
    fixture.log.increase_partitions_to("orders", 4).unwrap();
    let sent = [expected_records("orders-2", 2), expected_records("orders-3", 2)].concat();
    (2..4).for_each(|partition| fixture.send("orders", partition, 2));
    let sorted = |mut records: Vec<ConsumedRecord>| {
        records.sort();
        records
    };
    assert_eq!(sorted(fixture.poll_for(&mut [&mut first, &mut second], 15).concat()), sent);
    let moved: Vec<_> = sent.into_iter().filter(|(name, _)| assigned_names(&second).contains(name)).collect();
    assert_eq!(moved.len(), 2);
    // Nothing was committed, so the records are redelivered.
    drop(second);
    assert_eq!(fixture.poll_for(&mut [&mut first], 8)[0], moved);
}

/// `Latest` applies to a manually assigned partition only until its topic is recreated.
fn manual_assignment_reads_recreated_topic_from_beginning(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 3);
    let mut consumer =
        fixture.log.consumer("g").assign([("orders", 0)]).start_offset(StartOffset::Latest).open().unwrap();
    fixture.send("orders", 0, 1);
    assert_eq!(fixture.drain(&mut consumer), [("orders-0".to_owned(), 3)]);
    consumer.seek(("orders", 0), Offset(0)).unwrap();
    consumer.seek_to_committed("orders").unwrap();
    assert_eq!(fixture.drain(&mut consumer), [("orders-0".to_owned(), 3)]);
    fixture.log.delete_topic("orders").unwrap();
    fixture.create_topic("orders", 1);
    fixture.send("orders", 0, 2);
    assert!(matches!(fixture.try_poll(&mut consumer), Err(Error::UnknownTopic { .. })));
    assert_eq!(fixture.drain(&mut consumer), expected_records("orders-0", 2));
    consumer.seek_to_committed("orders").unwrap();
    assert_eq!(fixture.drain(&mut consumer), expected_records("orders-0", 2));
}

fn start_time_applies_to_new_partitions(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    let since = StartOffset::Time(Timestamp(fixture.now().0 + 5_000));
    let mut consumer = fixture.member("orders").start_offset(since).open().unwrap();
    fixture.join_and_drain(&mut consumer);
    fixture.log.increase_partitions_to("orders", 3).unwrap();
    (1..3).for_each(|partition| fixture.send("orders", partition, 2));
    fixture.clock.advance(Duration::from_secs(5));
    fixture.send("orders", 1, 1);
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 8)[0], [("orders-1".to_owned(), 2)]);
    assert_eq!(consumer.position(("orders", 2)).unwrap().offset, Offset(2));
}
