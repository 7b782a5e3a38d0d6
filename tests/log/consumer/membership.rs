//! Tests group membership: consumers that join, close, are dropped, time out and rejoin.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.
//! `fixture.send(topic, partition, count)` writes `count` records. `fixture.poll_for(consumers, seconds)` polls for
//! that much virtual time and returns the records of each consumer.

use std::time::Duration;

use taffrail::Error;
use taffrail::storage::{Fault, MemoryStorage};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::{OnePartition as _, RecordingListener, assigned_names, committed_offset};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    first_poll_waits_for_assignment,
    try_poll_joins_group,
    remaining_member_takes_over_after_close_or_drop,
    stalled_member_is_removed_and_rejoins_with_new_id,
    leaked_consumer_is_removed_after_max_poll_interval,
    close_releases_partitions_immediately,
    static_member_keeps_partitions_across_restart,
    duplicate_instance_id_fences_previous_member,
    manually_assigned_consumer_can_commit_only_while_group_is_empty,
    invalid_config_is_rejected_without_side_effects,
    heartbeats_keep_short_session_alive,
    waker_interrupts_poll,
    waker_interrupts_join,
    operations_fail_after_log_close
);

fn first_poll_waits_for_assignment(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 4);
    fixture.send("orders", 1, 3);
    let mut consumer = fixture.member("orders").open().unwrap();
    assert_eq!((assigned_names(&consumer).len(), consumer.member_id()), (0, None));
    let polled = fixture.poll(&mut consumer).unwrap();
    let records = polled.one_partition();
    assert_eq!((records.topic(), records.partition(), records.iter().count()), ("orders", 1, 3));
    assert_eq!(assigned_names(&consumer), ["orders-0", "orders-1", "orders-2", "orders-3"]);
    assert!(consumer.member_id().is_some());
}

/// `try_poll` starts the join but does not wait for it to become durable.
fn try_poll_joins_group(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 1);
    let mut consumer = fixture.member("orders").open().unwrap();
    assert!(consumer.try_poll().unwrap().is_empty());
    assert!(assigned_names(&consumer).is_empty());
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 1)[0].len(), 1);
}

fn remaining_member_takes_over_after_close_or_drop(mode: Mode) {
    for closes in [true, false] {
        let fixture = ClientFixture::with_topic(mode, "orders", 6);
        let mut first = fixture.member("orders").open().unwrap();
        let mut second = fixture.member("orders").open().unwrap();
        fixture.join_and_drain(&mut first);
        let before = assigned_names(&first);
        assert_eq!((before.len(), fixture.join_and_drain(&mut second).len()), (6, 0));
        fixture.poll_for(&mut [&mut first, &mut second], 15);
        let retained = assigned_names(&first);
        let moved = assigned_names(&second);
        assert_eq!((retained.len(), moved.len()), (3, 3));
        assert!(retained.iter().all(|name| before.contains(name)));
        // Each new record is read once, by the owner of its partition.
        (0..6).for_each(|partition| fixture.send("orders", partition, 2));
        let consumed = fixture.poll_for(&mut [&mut first, &mut second], 1);
        assert_eq!((consumed[0].len(), consumed[1].len()), (6, 6));
        assert!(consumed[1].iter().all(|(name, _)| moved.contains(name)));
        first.commit().unwrap();
        if closes {
            second.commit().unwrap();
            second.close().unwrap();
        } else {
            drop(second);
        }
        // The takeover happens well within the session timeout. Uncommitted records are redelivered.
        let consumed = fixture.poll_for(&mut [&mut first], 6);
        assert_eq!(assigned_names(&first).len(), 6);
        assert_eq!(consumed[0].len(), if closes { 0 } else { 6 });
    }
}

/// The partitions are reassigned when the maximum poll interval expires, and not earlier.
fn stalled_member_is_removed_and_rejoins_with_new_id(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    let listener = RecordingListener { should_commit: true, ..RecordingListener::default() };
    let stalled =
        fixture.member("orders").max_poll_interval(Duration::from_secs(60)).rebalance_listener(listener.clone());
    let mut stalled = stalled.open().unwrap();
    let mut other = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut stalled);
    fixture.join_and_drain(&mut other);
    fixture.poll_for(&mut [&mut stalled, &mut other], 15);
    let owned = assigned_names(&stalled);
    let id = stalled.member_id();
    assert_eq!((owned.len(), assigned_names(&other).len()), (1, 1));
    (0..2).for_each(|partition| fixture.send("orders", partition, 2));
    assert_eq!(fixture.drain(&mut stalled).len(), 2);

    fixture.poll_for(&mut [&mut other], 58);
    assert_eq!(assigned_names(&other).len(), 1);
    let consumed = fixture.poll_for(&mut [&mut other], 10);
    assert_eq!(assigned_names(&other).len(), 2);
    assert_eq!(
        consumed[0].iter().filter(|(name, _)| *name == owned[0]).count(),
        2,
        "uncommitted records should be redelivered"
    );
    other.commit().unwrap();

    listener.take_events();
    let error = stalled.commit().unwrap_err();
    assert!(matches!(error, Error::UnknownMemberId { .. }), "{error}");
    // The poll reports the lost partition and returns the error from the listener's commit.
    let error = fixture.try_poll(&mut stalled).unwrap_err();
    assert!(matches!(&error, Error::UnknownMemberId { member, .. } if Some(member) == id.as_ref()), "{error}");
    assert_eq!(listener.take_events(), [format!("lost {}", owned[0])]);
    assert!(stalled.last_error_partition().is_none() && assigned_names(&stalled).is_empty());
    let consumed = fixture.poll_for(&mut [&mut stalled, &mut other], 15);
    assert_eq!((assigned_names(&stalled).len(), assigned_names(&other).len()), (1, 1));
    assert!(stalled.member_id().is_some() && stalled.member_id() != id);
    assert!(consumed[0].is_empty(), "the member should resume from the other member's commit");
}

/// A hung or leaked consumer must not keep its partitions forever.
fn leaked_consumer_is_removed_after_max_poll_interval(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    let mut first = fixture.member("orders").open().unwrap();
    let mut second = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut first);
    fixture.join_and_drain(&mut second);
    fixture.poll_for(&mut [&mut first, &mut second], 15);
    std::mem::forget(second);
    fixture.poll_for(&mut [&mut first], 290);
    assert_eq!(assigned_names(&first).len(), 1);
    fixture.poll_for(&mut [&mut first], 20);
    assert_eq!(assigned_names(&first).len(), 2);
}

fn close_releases_partitions_immediately(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 3);
    let mut first = fixture.member("orders").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut first).len(), 3);
    first.close().unwrap();
    let mut second = fixture.member("orders").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut second).len(), 3, "close should not commit");
    second.commit().unwrap();
    drop(second);
    // The dropped consumer leaves before the next one joins.
    let mut third = fixture.member("orders").open().unwrap();
    assert_eq!((fixture.join_and_drain(&mut third).len(), assigned_names(&third).len()), (0, 1));
    assert_eq!(committed_offset(&third, "orders", 0), Some(3));
}

/// A static member's partitions are not reassigned while it restarts.
fn static_member_keeps_partitions_across_restart(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 4);
    let static_member = || fixture.member("orders").instance_id("a").open().unwrap();
    let mut first = static_member();
    let mut other = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut first);
    fixture.join_and_drain(&mut other);
    fixture.poll_for(&mut [&mut first, &mut other], 15);
    let owned = assigned_names(&first);
    assert_eq!(owned.len(), 2);
    first.close().unwrap();
    fixture.poll_for(&mut [&mut other], 20);
    assert_eq!(assigned_names(&other).len(), 2);
    let mut restarted = static_member();
    fixture.join_and_drain(&mut restarted);
    assert_eq!(assigned_names(&restarted), owned);
    // The static member's partitions are reassigned once its session times out.
    drop(restarted);
    fixture.poll_for(&mut [&mut other], 60);
    assert_eq!(assigned_names(&other).len(), 4);
}

fn duplicate_instance_id_fences_previous_member(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    let listener = RecordingListener::default();
    fixture.send("orders", 0, 2);
    let mut first = fixture.member("orders").instance_id("a").rebalance_listener(listener.clone()).open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut first).len(), 2);
    let mut second = fixture.member("orders").instance_id("a").open().unwrap();
    let early_records = fixture.join_and_drain(&mut second);
    let error = first.commit().unwrap_err();
    assert!(matches!(error, Error::FencedInstanceId { .. }), "{error}");
    listener.take_events();
    let mut poll_error = None;
    for _ in 0..20 {
        fixture.advance(Duration::from_millis(500));
        let error = first.commit().unwrap_err();
        assert!(matches!(error, Error::FencedInstanceId { .. }), "commits should stay fenced: {error}");
        if let Err(error) = fixture.try_poll(&mut first) {
            poll_error = Some(error);
            break;
        }
    }
    assert!(matches!(poll_error, Some(Error::FencedInstanceId { .. })), "{poll_error:?}");
    assert_eq!((listener.take_events(), assigned_names(&first).len()), (vec!["lost orders-0 orders-1".to_owned()], 0));
    assert!(matches!(fixture.try_poll(&mut first), Err(Error::FencedInstanceId { .. })), "fencing should be permanent");
    assert_eq!(listener.take_events(), Vec::<String>::new());
    let consumed = fixture.poll_for(&mut [&mut second], 10);
    assert_eq!((assigned_names(&second).len(), early_records.len() + consumed[0].len()), (2, 2));
}

fn manually_assigned_consumer_can_commit_only_while_group_is_empty(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 3);
    fixture.send("orders", 2, 2);
    let open = || fixture.log.consumer("g").assign([("orders", 2)]).open().unwrap();
    let mut first = open();
    assert_eq!(
        (fixture.drain(&mut first).len(), assigned_names(&first), first.member_id()),
        (2, vec!["orders-2".to_owned()], None)
    );
    first.commit().unwrap();
    fixture.send("orders", 2, 1);
    let mut second = open();
    assert_eq!(fixture.drain(&mut second), [("orders-2".to_owned(), 2)]);
    // While the group has members, only they can commit.
    let mut member = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut member);
    assert!(matches!(second.commit(), Err(Error::UnknownMemberId { member, .. }) if member.is_empty()));
    member.close().unwrap();
    second.commit().unwrap();
    assert_eq!(committed_offset(&second, "orders", 2), Some(3));
    let result = second.subscribe(["orders"]);
    assert!(matches!(result, Err(Error::InvalidConfig { setting: "subscribe", .. })));
}

fn invalid_config_is_rejected_without_side_effects(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    let log = &fixture.log;
    for group in [String::new(), "g".repeat(32_768)] {
        assert!(matches!(log.consumer(group).subscribe(["orders"]).open(), Err(Error::InvalidName { .. })));
    }
    let consumer = || log.consumer("g");
    let assert_invalid_config = |result: taffrail::Result<_>, name: &str| {
        let error: Error = result.map(|_: taffrail::Consumer| ()).unwrap_err();
        assert!(matches!(&error, Error::InvalidConfig { setting, .. } if *setting == name), "{error}");
    };
    assert_invalid_config(consumer().open(), "subscribe");
    assert_invalid_config(consumer().subscribe(["orders"]).assign([("orders", 0)]).open(), "assign");
    assert_invalid_config(consumer().subscribe_pattern("a").assign([("orders", 0)]).open(), "assign");
    assert_invalid_config(
        consumer().subscribe(["orders"]).max_poll_interval(Duration::ZERO).open(),
        "max_poll_interval",
    );
    assert_invalid_config(consumer().subscribe(["orders"]).session_timeout(Duration::ZERO).open(), "session_timeout");
    for pattern in ["a(", ""] {
        assert!(matches!(consumer().subscribe_pattern(pattern).open(), Err(Error::InvalidPattern { .. })), "{pattern}");
    }
    assert!(matches!(consumer().subscribe(["a/b"]).open(), Err(Error::InvalidName { .. })));
    assert!(matches!(consumer().subscribe(["orders"]).instance_id("").open(), Err(Error::InvalidName { .. })));
    assert!(matches!(consumer().assign([("orders", 1)]).open(), Err(Error::UnknownPartition { .. })));
    assert!(matches!(consumer().assign([("bills", 0)]).open(), Err(Error::UnknownTopic { .. })));
    assert_eq!(log.list_internal_topics().unwrap(), Vec::<String>::new(), "no internal topic should be created");

    let mut unjoined = consumer().subscribe(["orders"]).open().unwrap();
    assert!(matches!(unjoined.subscribe(["a/b"]), Err(Error::InvalidName { .. })));
    assert!(matches!(unjoined.subscribe_pattern("a("), Err(Error::InvalidPattern { .. })));
    assert!(matches!(unjoined.subscribe(Vec::<String>::new()), Err(Error::InvalidConfig { .. })));
    assert!(matches!(
        unjoined.commit_offsets([(("orders", 0), taffrail::Offset(1))]),
        Err(Error::UnknownMemberId { .. })
    ));
}

/// The member must stay in the group although its session timeout is shorter than the default heartbeat interval.
fn heartbeats_keep_short_session_alive(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    let listener = RecordingListener::default();
    let mut consumer = fixture
        .member("orders")
        .session_timeout(Duration::from_secs(2))
        .rebalance_listener(listener.clone())
        .open()
        .unwrap();
    fixture.join_and_drain(&mut consumer);
    fixture.poll_for(&mut [&mut consumer], 60);
    assert_eq!(listener.take_events(), ["assigned orders-0"]);
}

fn waker_interrupts_poll(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    consumer.waker().wake();
    assert!(consumer.poll(Duration::MAX).unwrap().is_empty());
    consumer.pause("orders").unwrap();
    assert_eq!(consumer.paused(), consumer.assignment());
    consumer.waker().wake();
    assert!(consumer.poll(Duration::MAX).unwrap().is_empty());
    consumer.resume(taffrail::consumer::PartitionSelector::All).unwrap();
    assert!(consumer.paused().is_empty());
}

/// The waker must end a poll that is waiting to join the group. The join stalls because the coordinator cannot write.
fn waker_interrupts_join(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.join_and_drain(&mut fixture.member("orders").open().unwrap());
    let mut consumer = fixture.member("orders").open().unwrap();
    let is_offsets_topic = |path: &std::path::Path| path.to_string_lossy().contains("__consumer_offsets");
    for storage in fixture.storages() {
        storage.fail_when(move |operation| is_offsets_topic(&operation.path).then_some(Fault::Io));
    }
    consumer.waker().wake();
    // A standalone log has no other coordinator to wait for.
    assert_eq!(consumer.poll(Duration::MAX).is_ok(), fixture.is_remote());
    assert_eq!(consumer.member_id(), None);
    fixture.storages().iter().for_each(MemoryStorage::clear_faults);
    consumer.waker().wake();
    assert!(consumer.poll(Duration::MAX).unwrap().is_empty());
}

fn operations_fail_after_log_close(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 1);
    let mut consumer = fixture.member("orders").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 1);
    fixture.log.clone().close().unwrap();
    assert!(matches!(consumer.poll(Duration::MAX), Err(Error::Closed { .. })));
    assert!(matches!(consumer.commit(), Err(Error::Closed { .. })));
    assert!(matches!(consumer.subscribe(["orders"]), Err(Error::Closed { .. })));
    assert!(matches!(consumer.committed([("orders", 0)]), Err(Error::Closed { .. })));
    assert!(matches!(fixture.log.consumer("g").subscribe(["orders"]).open(), Err(Error::Closed { .. })));
}
