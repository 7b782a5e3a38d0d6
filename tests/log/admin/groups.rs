//! Tests group administration: describing, listing, resetting and deleting groups and their offsets.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.

use std::time::Duration;

use taffrail::admin::{GroupState, MemberState, OffsetResetTarget};
use taffrail::config::GroupConfig;
use taffrail::consumer::{Assignor, CommittedOffset, PartitionSelector};
use taffrail::{Error, Offset, Record, Timestamp, TopicPartition};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::scaled;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    describe_group_reports_members_and_offsets,
    groups_are_listed_by_name_until_deleted,
    resets_offsets_to_each_target,
    deletes_individual_offsets,
    offsets_are_removed_on_expiry_and_topic_deletion
);

fn topic_partition(topic: &str, partition: u32) -> TopicPartition {
    TopicPartition { topic: topic.to_owned(), partition }
}

/// Creates two partitions in which the record at offset n has a timestamp of n seconds.
fn setup(mode: Mode) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    let producer = fixture.log.producer().open().unwrap();
    for index in 0..10 {
        for partition in 0..2 {
            let record = Record::new("v").partition(partition).timestamp(Timestamp(index * 1000));
            producer.send("orders", record).unwrap().wait().unwrap();
        }
    }
    fixture
}

fn describe_group_reports_members_and_offsets(mode: Mode) {
    let fixture = setup(mode);
    let builder = fixture.member("orders").instance_id("i").rack("r").client_id("c").assignor(Assignor::Range);
    let mut first = builder.open().unwrap();
    fixture.join_and_drain(&mut first);
    let start = fixture.now();
    first.commit_offsets([(topic_partition("orders", 1), CommittedOffset::from(Offset(3)).metadata("note"))]).unwrap();
    let group = fixture.log.describe_group("g").unwrap();
    assert_eq!((group.name.as_str(), group.state, group.assignor), ("g", GroupState::Stable, Assignor::Range));
    assert_eq!(group.epoch, group.assignment_epoch);
    let [member] = &group.members[..] else { panic!("{group:?}") };
    assert_eq!(Some(&member.id), first.member_id().as_ref());
    assert_eq!(member.instance_id.as_deref(), Some("i"));
    assert_eq!((member.rack.as_deref(), member.client_id.as_str()), (Some("r"), "c"));
    assert_eq!((&member.topics[..], member.pattern.as_deref()), (&["orders".to_owned()][..], None));
    assert_eq!(member.assigned, [topic_partition("orders", 0), topic_partition("orders", 1)]);
    assert_eq!(member.target, member.assigned);
    assert_eq!((member.revoking.len(), member.state, member.epoch), (0, MemberState::Stable, Some(group.epoch)));
    let [_start, offset] = &group.offsets[..] else { panic!("{group:?}") };
    assert_eq!((&offset.partition, offset.committed.offset), (&topic_partition("orders", 1), Offset(3)));
    assert_eq!(offset.committed.metadata, "note");
    assert!((start..=fixture.now()).contains(&offset.timestamp), "{offset:?}");
    // A second member joins and waits for the first to release a partition.
    let mut second = fixture.member("orders").open().unwrap();
    fixture.poll(&mut second).unwrap();
    fixture.advance(Duration::from_secs(6));
    fixture.settle();
    let group = fixture.log.describe_group("g").unwrap();
    // The flag identifies the member: only the first one has an instance id.
    let states: Vec<_> = group.members.iter().map(|member| (member.instance_id.is_some(), member.state)).collect();
    assert!(states.contains(&(true, MemberState::UnrevokedPartitions)), "{states:?}");
    assert!(states.contains(&(false, MemberState::UnreleasedPartitions)), "{states:?}");
    assert_eq!(group.state, GroupState::Reconciling);
    fixture.poll_for(&mut [&mut first, &mut second], 15);
    first.close().unwrap();
    let group = fixture.log.describe_group("g").unwrap();
    let static_member = group.members.iter().find(|member| member.instance_id.is_some()).unwrap();
    assert_eq!((static_member.state, static_member.epoch), (MemberState::TemporarilyLeft, None));
}

fn groups_are_listed_by_name_until_deleted(mode: Mode) {
    let fixture = setup(mode);
    assert_eq!(fixture.log.list_groups().unwrap(), []);
    assert!(matches!(fixture.log.describe_group("g"), Err(Error::UnknownGroup { .. })));
    let mut names: Vec<_> = (0..60).map(|index| format!("group-{index}")).collect();
    for name in &names {
        fixture.log.reset_group_offsets(name, "orders", OffsetResetTarget::Earliest).unwrap();
    }
    let mut member = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut member);
    names.push("g".to_owned());
    names.sort();
    let listed = fixture.log.list_groups().unwrap();
    assert_eq!(listed.iter().map(|listing| listing.name.clone()).collect::<Vec<_>>(), names);
    let state = |name: &str| listed.iter().find(|listing| listing.name == name).map(|listing| listing.state);
    assert_eq!([state("g"), state("group-7")], [Some(GroupState::Stable), Some(GroupState::Empty)]);
    fixture.log.delete_group("group-7").unwrap();
    assert!(matches!(fixture.log.delete_group("group-7"), Err(Error::UnknownGroup { .. })));
    assert!(matches!(fixture.log.delete_group("g"), Err(Error::GroupNotEmpty { .. })));
    assert_eq!(fixture.log.list_groups().unwrap().len(), 60);
    drop(member);
    fixture.tick();
    fixture.log.delete_group("g").ok();
    assert_eq!(fixture.log.list_groups().unwrap().len(), 59);
}

fn resets_offsets_to_each_target(mode: Mode) {
    let fixture = setup(mode);
    let reset = |selector, target| {
        let offsets = fixture.log.reset_group_offsets("g", selector, target).unwrap();
        offsets.into_iter().map(|(partition, offset)| (partition.partition, offset.0)).collect::<Vec<_>>()
    };
    let orders = || PartitionSelector::Topic("orders");
    let result = fixture.log.reset_group_offsets("g", PartitionSelector::All, OffsetResetTarget::Earliest);
    assert!(
        matches!(result, Err(Error::UnknownGroup { group, .. }) if group == "g"),
        "the group has no committed offsets"
    );
    assert_eq!(reset(orders(), OffsetResetTarget::Latest), [(0, 10), (1, 10)]);
    assert_eq!(reset(PartitionSelector::Partition("orders", 1), OffsetResetTarget::Shift(-4)), [(1, 6)]);
    assert_eq!(reset(PartitionSelector::All, OffsetResetTarget::Shift(-2)), [(0, 8), (1, 4)]);
    assert_eq!(
        reset(PartitionSelector::All, OffsetResetTarget::Shift(5)),
        [(0, 10), (1, 9)],
        "the shift is clamped to the end of the log"
    );
    assert_eq!(reset(PartitionSelector::All, OffsetResetTarget::Shift(i64::MIN)), [(0, 0), (1, 0)]);
    assert_eq!(reset(orders(), OffsetResetTarget::Time(Timestamp(3500))), [(0, 4), (1, 4)]);
    assert_eq!(reset(orders(), OffsetResetTarget::Time(Timestamp(3000))), [(0, 3), (1, 3)]);
    assert_eq!(reset(orders(), OffsetResetTarget::Time(Timestamp(9001))), [(0, 10), (1, 10)]);
    assert_eq!(reset(orders(), OffsetResetTarget::Offset(Offset(7))), [(0, 7), (1, 7)]);
    assert_eq!(reset(orders(), OffsetResetTarget::Offset(Offset(70))), [(0, 10), (1, 10)]);
    fixture.partition("orders", 0).delete_records(Offset(5)).unwrap();
    assert_eq!(reset(orders(), OffsetResetTarget::Earliest), [(0, 5), (1, 0)]);
    assert_eq!(reset(orders(), OffsetResetTarget::Offset(Offset(2))), [(0, 5), (1, 2)]);
    // A new consumer starts from the reset offsets.
    let mut consumer = fixture.member("orders").open().unwrap();
    let received = fixture.join_and_drain(&mut consumer);
    let first_offset = |name: &str| received.iter().find(|(partition, _)| partition == name).map(|(_, offset)| *offset);
    assert_eq!([first_offset("orders-0"), first_offset("orders-1")], [Some(5), Some(2)]);
    // A group with members cannot be reset.
    let result = fixture.log.reset_group_offsets("g", PartitionSelector::All, OffsetResetTarget::Earliest);
    assert!(matches!(result, Err(Error::GroupNotEmpty { .. })), "{result:?}");
    let results = [PartitionSelector::Topic("nothing"), PartitionSelector::Partition("orders", 2)].map(|selector| {
        // The group may not exist.
        let _ = fixture.log.delete_group("h");
        fixture.log.reset_group_offsets("h", selector, OffsetResetTarget::Earliest)
    });
    assert!(matches!(&results[0], Err(Error::UnknownTopic { .. })), "{results:?}");
    assert!(matches!(&results[1], Err(Error::UnknownPartition { .. })), "{results:?}");
    let result = fixture.log.reset_group_offsets("h", "orders", OffsetResetTarget::Shift(1));
    assert!(matches!(result, Err(Error::NoCommittedOffset { .. })), "{result:?}");
    let result = fixture.log.reset_group_offsets("", "orders", OffsetResetTarget::Latest);
    assert!(matches!(result, Err(Error::InvalidName { .. })), "{result:?}");
}

fn deletes_individual_offsets(mode: Mode) {
    let fixture = setup(mode);
    fixture.create_topic("visits", 1);
    for topic in ["orders", "visits"] {
        fixture.log.reset_group_offsets("g", topic, OffsetResetTarget::Latest).unwrap();
    }
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    let result = fixture.log.delete_group_offsets("g", [("orders", 0)]);
    assert!(matches!(result, Err(Error::GroupSubscribedToTopic { .. })), "{result:?}");
    fixture.log.delete_group_offsets("g", [("visits", 0), ("visits", 9)]).unwrap();
    consumer.close().unwrap();
    let offset_count = || fixture.log.describe_group("g").map(|group| group.offsets.len()).ok();
    assert_eq!(offset_count(), Some(2));
    fixture.log.delete_group_offsets("g", [("orders", 0)]).unwrap();
    assert_eq!(offset_count(), Some(1));
    let result = fixture.log.delete_group_offsets("nobody", [("orders", 0)]);
    assert!(matches!(result, Err(Error::UnknownGroup { .. })), "{result:?}");
}

/// An inactive group's offsets expire as configured. A deleted topic's offsets are removed immediately.
fn offsets_are_removed_on_expiry_and_topic_deletion(mode: Mode) {
    let week = Duration::from_secs(7 * 24 * 3600);
    let fixture = ClientFixture::with_groups(mode, GroupConfig::new().offsets_retention(week));
    fixture.create_topic("orders", 2);
    fixture.create_topic("visits", 1);
    for (group, topic) in [("g", "orders"), ("g", "visits"), ("h", "visits")] {
        fixture.log.reset_group_offsets(group, topic, OffsetResetTarget::Latest).unwrap();
    }
    fixture.log.delete_topic("visits").unwrap();
    fixture.tick();
    let listed = || fixture.log.list_groups().unwrap().into_iter().map(|listing| listing.name).collect::<Vec<_>>();
    let offsets = fixture.log.describe_group("g").unwrap().offsets;
    assert!(offsets.iter().all(|offset| offset.partition.topic == "orders"), "{offsets:?}");
    let offset_count = fixture.log.describe_group("h").map(|group| group.offsets.len());
    assert!(matches!(offset_count, Ok(0) | Err(Error::UnknownGroup { .. })), "{offset_count:?}");
    // Offsets for a topic with an active subscription never expire.
    let mut consumer = fixture.log.consumer("live").subscribe(["orders"]).open().unwrap();
    fixture.join_and_drain(&mut consumer);
    consumer.commit().unwrap();
    let steps: u32 = scaled(7 * 24);
    for _ in 0..steps {
        fixture.advance(week / steps);
        consumer.try_poll().unwrap();
    }
    for _ in 0..30 {
        fixture.advance(Duration::from_secs(60));
        consumer.try_poll().unwrap();
    }
    assert_eq!(listed(), ["live"]);
    assert_eq!(fixture.log.describe_group("live").unwrap().offsets.len(), 2);
}
