//! Tests unsubscribing, and removing static members.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.
//! `fixture.send(topic, partition, count)` writes `count` records. `fixture.poll_for(consumers, seconds)` polls for
//! that much virtual time and returns the records of each consumer.

use std::time::Duration;

use taffrail::{Consumer, Error};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::{RecordingListener, assigned_names, committed_offset};
use crate::support::sample;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    unsubscribe_leaves_the_group_until_the_next_subscription,
    unsubscribe_needs_no_membership_but_rejects_manual_assignment,
    removing_a_static_member_releases_its_partitions,
    running_static_member_cannot_commit_after_removal_and_rejoins,
    removing_an_unknown_static_member_fails
);

fn member_count(fixture: &ClientFixture) -> usize {
    fixture.log.describe_group("g").unwrap().members.len()
}

fn unsubscribe_leaves_the_group_until_the_next_subscription(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 2);
    let listener = RecordingListener::default();
    let builder = fixture.member("t").auto_commit(Duration::from_secs(3600)).rebalance_listener(listener.clone());
    let mut consumer = builder.open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 2);
    consumer.unsubscribe().unwrap();
    assert_eq!(listener.take_events(), ["assigned t-0", "revoked t-0"]);
    assert_eq!(committed_offset(&consumer, "t", 0), Some(2));

    fixture.send("t", 0, 1);
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 6), [[]]);
    assert_eq!((assigned_names(&consumer).len(), consumer.member_id(), member_count(&fixture)), (0, None, 0));
    consumer.commit().unwrap();

    consumer.subscribe(["t"]).unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer), [("t-0".to_owned(), 2)]);
    consumer.unsubscribe().unwrap();
    consumer.close().unwrap();
    assert_eq!(listener.take_events(), ["assigned t-0", "revoked t-0"]);
}

fn unsubscribe_needs_no_membership_but_rejects_manual_assignment(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 1);
    let mut consumer = fixture.member("t").open().unwrap();
    consumer.unsubscribe().unwrap();
    consumer.unsubscribe().unwrap();
    assert!(fixture.poll(&mut consumer).unwrap().is_empty());
    assert!(matches!(fixture.log.describe_group("g"), Err(Error::UnknownGroup { .. })));

    let mut manual = fixture.log.consumer("g").assign([("t", 0)]).open().unwrap();
    assert!(matches!(manual.unsubscribe(), Err(Error::InvalidConfig { setting: "unsubscribe", .. })));
    assert_eq!(fixture.join_and_drain(&mut manual).len(), 1);
}

fn removing_a_static_member_releases_its_partitions(mode: Mode) {
    let stops: [fn(Consumer); 2] =
        [|consumer| consumer.close().unwrap(), |mut consumer| consumer.unsubscribe().unwrap()];
    for stop in sample(stops) {
        let fixture = ClientFixture::with_topic(mode, "t", 2);
        let mut stopped = fixture.member("t").instance_id("a").open().unwrap();
        let mut remaining = fixture.member("t").instance_id("b").open().unwrap();
        fixture.poll_for(&mut [&mut stopped, &mut remaining], 15);
        stop(stopped);
        fixture.poll_for(&mut [&mut remaining], 8);
        assert_eq!((assigned_names(&remaining).len(), member_count(&fixture)), (1, 2));
        fixture.log.remove_static_member("g", "a").unwrap();
        assert_eq!(member_count(&fixture), 1);
        fixture.poll_for(&mut [&mut remaining], 8);
        assert_eq!(assigned_names(&remaining), ["t-0", "t-1"]);
    }
}

fn running_static_member_cannot_commit_after_removal_and_rejoins(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 2);
    let mut consumer = fixture.member("t").instance_id("a").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 2);
    let old_id = consumer.member_id();
    fixture.log.remove_static_member("g", "a").unwrap();
    assert!(matches!(consumer.commit(), Err(Error::UnknownMemberId { .. })));
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 8)[0].len(), 2);
    assert_ne!(consumer.member_id(), old_id);
}

fn removing_an_unknown_static_member_fails(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    assert!(matches!(fixture.log.remove_static_member("g", "a"), Err(Error::UnknownGroup { .. })));
    let mut consumer = fixture.member("t").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    let error = fixture.log.remove_static_member("g", "a").unwrap_err();
    assert_eq!(error.to_string(), r#"group "g" has no member with instance id "a""#);
    assert_eq!(member_count(&fixture), 1);
}
