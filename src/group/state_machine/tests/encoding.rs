//! Tests the record codec against Kafka's bytes and malformed input.

use crate::util::pinned_bytes::hex;
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::ids::PartitionId;

fn decode_hex(key: &str, value: Option<&str>) -> std::result::Result<Option<Event>, String> {
    Ok(GroupCoordinatorShard::decode(&hex(key), value.map(hex).as_deref())?)
}

/// Decodes a record and asserts that it encodes back to the same bytes.
fn round_trip(key: &str, value: Option<&str>) -> Event {
    let event = decode_hex(key, value).unwrap().unwrap();
    assert_eq!(GroupCoordinatorShard::encode(&event), CoordinatorRecord { key: hex(key), value: value.map(hex) });
    event
}

/// The key of an offset commit: type 1, group `grp`, topic `orders`, partition 3.
const OFFSET_KEY: &str = "0001 0003677270 00066f7264657273 00000003";

fn decode_offset_commit(value: &str) -> OffsetCommit {
    match decode_hex(OFFSET_KEY, Some(value)).unwrap().unwrap() {
        Event::OffsetCommit { group, partition, committed: Some(committed) } => {
            assert_eq!((group.as_str(), partition.to_string().as_str()), ("grp", "orders-3"));
            committed
        }
        other => panic!("{other:?}"),
    }
}

/// The fixtures were produced by Kafka's generated classes.
#[test]
fn offset_records_match_kafka() {
    let time = Timestamp(0x018b_cfe5_6800);
    let value = OffsetAndMetadata {
        offset: Offset(42),
        leader_epoch: Some(LeaderEpoch(7)),
        metadata: "m".to_owned(),
        negative_offset: None,
        known_reset: None,
    };
    let expected = OffsetCommit::new(value, time, None);
    let plain = "0003 000000000000002a 00000007 00016d 0000018bcfe56800";
    assert_eq!(decode_offset_commit(plain), expected);
    round_trip(OFFSET_KEY, Some(plain));
    assert_eq!(decode_offset_commit("0004 000000000000002a 00000007 026d 0000018bcfe56800 00"), expected);
    let expiring = "0001 000000000000002a 0000 0000018bcfe56800 0000018bcfee8fc0";
    let value = OffsetAndMetadata {
        offset: Offset(42),
        leader_epoch: None,
        metadata: String::new(),
        negative_offset: None,
        known_reset: None,
    };
    let expected =
        OffsetCommit { expire_timestamp: Some(Timestamp(time.0 + 600_000)), ..OffsetCommit::new(value, time, None) };
    assert_eq!(decode_offset_commit(expiring), expected);
    round_trip(OFFSET_KEY, Some(expiring));
    // Versions without a leader epoch or an expire timestamp.
    let without_expiry = OffsetCommit { expire_timestamp: None, ..expected };
    assert_eq!(decode_offset_commit("0001 000000000000002a 0000 0000018bcfe56800 ffffffffffffffff"), without_expiry);
    assert_eq!(decode_offset_commit("0000 000000000000002a 0000 0000018bcfe56800"), without_expiry);
    assert_eq!(decode_offset_commit("0002 000000000000002a 0000 0000018bcfe56800"), without_expiry);
    assert_eq!(decode_offset_commit("0003 000000000000002a ffffffff 0000 0000018bcfe56800"), without_expiry);
    let old_key = OFFSET_KEY.replacen("0001", "0000", 1);
    assert_eq!(decode_hex(&old_key, Some(plain)), decode_hex(OFFSET_KEY, Some(plain)));
    let tombstone = round_trip(OFFSET_KEY, None);
    assert!(matches!(tombstone, Event::OffsetCommit { committed: None, .. }));
}

/// The first two fixtures come from Kafka. The others follow its schemas, as documented in `codec`.
#[test]
fn membership_records_match_kafka() {
    let epoch = round_trip("0003 0003677270", Some("0000 00000005 00"));
    assert_eq!(epoch, Event::GroupEpoch { group: "grp".to_owned(), epoch: Some(Epoch(5)) });
    assert_eq!(round_trip("0003 0003677270", None), Event::GroupEpoch { group: "grp".to_owned(), epoch: None });
    let target = round_trip("0006 0003677270", Some("0000 00000004 00"));
    assert_eq!(target, Event::TargetEpoch { group: "grp".to_owned(), epoch: Some(Epoch(4)) });

    let member = "0005 0003677270 00026d31";
    let bytes = "0000 0269 0272 0263 0268 02 076f7264657273 04612e2a 0000ea60 0672616e6765 00";
    let Event::MemberMetadata { member_id: id, details: Some(details), .. } = round_trip(member, Some(bytes)) else {
        panic!()
    };
    let expected = MemberDetails {
        instance_id: Some("i".to_owned()),
        rack: Some("r".to_owned()),
        client_id: "c".to_owned(),
        client_host: "h".to_owned(),
        subscription: Subscription { pattern: Some("a.*".to_owned()), ..subscription_to(&["orders"]) },
        assignor: Some(Assignor::Range),
        rebalance_timeout: Duration::from_secs(60),
        session_timeout: None,
        process: None,
    };
    assert_eq!((id.as_str(), details.as_ref()), ("m1", &expected));
    // A minimal record, an unknown assignor, and the tagged field of a classic member.
    round_trip(member, Some("0000 00 00 01 01 01 00 0000ea60 00 00"));
    let unknown_assignor = decode_hex(member, Some("0000 00 00 01 01 01 00 0000ea60 03 6d65 00")).unwrap();
    assert_eq!(
        unknown_assignor,
        decode_hex(member, Some("0000 00 00 01 01 01 00 0000ea60 00 01 00 03 aabbcc")).unwrap()
    );

    let partitions_hex = "02 6f726465727300000000000000000000 03 00000001 00000002 00";
    let target = round_trip("0007 0003677270 00026d31", Some(&format!("0000 {partitions_hex} 00")));
    assert!(matches!(target, Event::TargetAssignment { partitions: Some(partitions), .. }
            if partitions == partition_set("orders", 1..3)));
    let current = "0008 0003677270 00026d31";
    let bytes = format!("0000 00000007 00000006 01 01 {partitions_hex} 00");
    let expected = CurrentAssignment {
        presence: Presence::Active(Epoch(7)),
        previous_epoch: Epoch(6),
        phase: ReconciliationPhase::Unrevoked,
        assigned: PartitionSet::default(),
        revoking: partition_set("orders", 1..3),
        ..CurrentAssignment::initial(PartitionSet::default())
    };
    assert!(matches!(round_trip(current, Some(&bytes)), Event::CurrentAssignment { current: Some(current), .. }
            if current == expected));
    // Partition 1 has been held since epoch 4, and partition 2 since the current epoch.
    let with_epochs = "02 6f726465727300000000000000000000 03 00000001 00000002 01 00 09 03 00000004 00000007";
    let held_since = [(crate::ids::PartitionId::new(super::id("orders"), 1), Epoch(4))].into_iter().collect();
    let expected = CurrentAssignment { held_since, ..expected };
    let bytes = format!("0000 00000007 00000006 01 01 {with_epochs} 00");
    assert!(matches!(round_trip(current, Some(&bytes)), Event::CurrentAssignment { current: Some(current), .. }
            if current == expected));
    let temporarily_left = round_trip(current, Some("0000 fffffffe 00000006 00 01 01 00"));
    assert!(matches!(
        temporarily_left,
        Event::CurrentAssignment { current: Some(CurrentAssignment { presence: Presence::TemporarilyLeft, .. }), .. }
    ));
    round_trip(current, Some("0000 00000001 00000000 02 01 01 00"));
    // A partition that is both assigned and pending revocation would block its member until the rebalance timeout.
    let overlapping =
        decode_hex(current, Some(&format!("0000 00000007 00000006 01 {partitions_hex} {partitions_hex} 00"))).unwrap();
    assert!(matches!(overlapping, Some(Event::CurrentAssignment { current: Some(current), .. })
            if current.revoking.is_empty()));
}

#[test]
fn classic_group_records_match_kafka() {
    let decode = |value: &str| match decode_hex("0002 0003677270", Some(value)) {
        Ok(Some(Event::ClassicGroup { record: Some(record), .. })) => Arc::unwrap_or_clone(record),
        other => panic!("{other:?}"),
    };
    let empty = "0003 0008636f6e73756d6572 00000002 ffff ffff 0000018bcfe56800 00000000";
    let stable = "0003 0008636f6e73756d6572 00000001 000572616e6765 00036d2d31 0000018bcfe56800 00000001 \
        00036d2d31 ffff 000163 000a2f3132372e302e302e31 000493e0 0000afc8 000000020001 000000020002";
    for value in [None, Some(empty), Some(stable)] {
        round_trip("0002 0003677270", value);
    }
    let member = ClassicMemberRecord {
        member_id: "m-1".to_owned(),
        instance_id: None,
        client_id: "c".to_owned(),
        client_host: "/127.0.0.1".to_owned(),
        rebalance_timeout: 300 * SECOND,
        session_timeout: 45 * SECOND,
        metadata: vec![0, 1].into(),
        assignment: vec![0, 2].into(),
    };
    let expected = ClassicGroupRecord {
        protocol_type: "consumer".to_owned(),
        generation: Epoch(1),
        protocol: Some("range".to_owned()),
        leader: Some("m-1".to_owned()),
        timestamp: Some(Timestamp(1_700_000_000_000)),
        members: vec![member.clone()],
    };
    assert_eq!(decode(stable), expected);
    let flexible = "0004 09636f6e73756d6572 00000001 0672616e6765 046d2d31 0000018bcfe56800 02 \
        046d2d31 00 0263 0b2f3132372e302e302e31 000493e0 0000afc8 030001 030002 00 00";
    assert_eq!(decode(flexible), expected);
    let oldest = "0000 0008636f6e73756d6572 00000001 000572616e6765 00036d2d31 00000001 \
        00036d2d31 000163 000a2f3132372e302e302e31 0000afc8 000000020001 000000020002";
    let members = vec![ClassicMemberRecord { rebalance_timeout: 45 * SECOND, ..member }];
    assert_eq!(decode(oldest), ClassicGroupRecord { timestamp: None, members, ..expected });
}

#[test]
fn skips_unused_record_types() {
    assert_eq!(decode_hex("0004 0003677270", Some("0000 01 00")), Ok(None));
    assert!(matches!(round_trip("0004 0003677270", None), Event::PartitionMetadataTombstone { .. }));
    assert_eq!(decode_hex("000a 0003677270 0001", Some("00")), Ok(None), "unknown key types should be skipped");
}

#[test]
fn malformed_records_report_reason() {
    let reason = |key: &str, value: &str| decode_hex(key, Some(value)).unwrap_err();
    assert_eq!(reason(OFFSET_KEY, "0009"), "unsupported version 9: this release supports version 4");
    assert_eq!(reason("0003 0003677270", "0000 ffffffff 00"), "value out of range in field epoch");
    assert_eq!(reason("0003 0003677270", "0001 00000005 00"), "unsupported version 1: this release supports version 0");
    assert_eq!(reason("0008 0003677270 00026d31", "0000 00000001 00000000 03 01 01 00"), "unknown member state 3");
    assert_eq!(reason("0001 0003677270 00066f7264657273 ffffffff", "0000"), "value out of range in field partition");
    assert_eq!(reason("0003 0003677270 00", "0000 00000005 00"), "unexpected trailing bytes: 1");
    assert_eq!(decode_hex("0003 0005677270", None), Err("unexpected end of input in field group".to_owned()));
}

pub(super) fn any_partitions() -> impl Strategy<Value = PartitionSet> {
    vec((0_u8..3, 0_u32..=i32::MAX.unsigned_abs()), 0..5).prop_map(|pairs| {
        pairs.into_iter().map(|(topic, partition)| PartitionId::new(TopicId([topic; 16]), partition)).collect()
    })
}

pub(super) fn any_details() -> impl Strategy<Value = MemberDetails> {
    let strings = (option::of(".{0,9}"), option::of(".{0,9}"), ".{0,9}", ".{0,9}");
    let assignor = prop_oneof![Just(None), Just(Some(Assignor::Uniform)), Just(Some(Assignor::Range))];
    let topics = (btree_set("[a-z]{1,9}", 0..4), option::of(".{0,9}"));
    (strings, topics, assignor, 0..=i32::MAX.unsigned_abs()).prop_map(
        |(strings, (topics, pattern), assignor, millis)| MemberDetails {
            instance_id: strings.0,
            rack: strings.1,
            client_id: strings.2,
            client_host: strings.3,
            subscription: Subscription { topics: topics.into_iter().collect(), pattern, ..Subscription::default() },
            assignor,
            rebalance_timeout: Duration::from_millis(millis.into()),
            session_timeout: None,
            process: None,
        },
    )
}

fn any_epoch() -> impl Strategy<Value = Epoch> {
    (0..=i32::MAX.unsigned_abs()).prop_map(Epoch)
}

fn any_current_assignment() -> impl Strategy<Value = CurrentAssignment> {
    let presence = prop_oneof![any_epoch().prop_map(Presence::Active), Just(Presence::TemporarilyLeft)];
    let phase = prop_oneof![
        Just(ReconciliationPhase::Stable),
        Just(ReconciliationPhase::Unrevoked),
        Just(ReconciliationPhase::Unreleased)
    ];
    (presence, any_epoch(), phase, any_partitions(), any_partitions()).prop_map(
        |(presence, previous_epoch, phase, assigned, revoking)| {
            let revoking = revoking.difference(&assigned);
            CurrentAssignment { presence, previous_epoch, phase, revoking, ..CurrentAssignment::initial(assigned) }
        },
    )
}

fn any_offset_commit() -> impl Strategy<Value = OffsetCommit> {
    let epoch = option::of((0..=i32::MAX).prop_map(LeaderEpoch));
    (0..=Offset::MAX.0, epoch, ".{0,20}", any::<i64>(), option::of(0..i64::MAX)).prop_map(
        |(offset, leader_epoch, metadata, time, expires)| OffsetCommit {
            // The version with an expire timestamp has no leader epoch.
            value: OffsetAndMetadata {
                offset: Offset(offset),
                leader_epoch: if expires.is_none() { leader_epoch } else { None },
                metadata,
                negative_offset: None,
                known_reset: None,
            },
            topic_id: None,
            commit_timestamp: Timestamp(time),
            expire_timestamp: expires.map(Timestamp),
            usage: offsets::OffsetUsage::default(),
            last_reset: ResetId::default(),
            is_reset: false,
            source: offsets::OffsetSource::Commit,
            initial_partitions: None,
        },
    )
}

pub(super) fn any_event() -> impl Strategy<Value = Event> {
    let group = "[a-zé]{0,9}";
    let member = "[a-z\u{1f600}]{0,9}";
    prop_oneof![
        (group, "[a-z]{0,9}", 0..=i32::MAX.unsigned_abs(), option::of(any_offset_commit())).prop_map(
            |(group, topic, partition, committed)| Event::OffsetCommit {
                group,
                partition: TopicPartition { topic, partition },
                committed
            }
        ),
        (group, option::of(any_epoch())).prop_map(|(group, epoch)| Event::GroupEpoch { group, epoch }),
        (group, option::of(any_epoch())).prop_map(|(group, epoch)| Event::TargetEpoch { group, epoch }),
        (group, member, option::of(any_details())).prop_map(|(group, member_id, details)| Event::MemberMetadata {
            group,
            member_id,
            details: details.map(Arc::new)
        }),
        (group, member, option::of(any_partitions()))
            .prop_map(|(group, member_id, partitions)| Event::TargetAssignment { group, member_id, partitions }),
        (group, member, option::of(any_current_assignment()))
            .prop_map(|(group, member_id, current)| Event::CurrentAssignment { group, member_id, current }),
        group.prop_map(|group| Event::PartitionMetadataTombstone { group }),
        (group, option::of(any_classic_group()))
            .prop_map(|(group, record)| Event::ClassicGroup { group, record: record.map(Arc::new) }),
    ]
}

fn any_classic_group() -> impl Strategy<Value = ClassicGroupRecord> {
    let name = "[a-z]{0,5}";
    let bytes = || vec(any::<u8>(), 0..9);
    let member = (name, option::of(name), 0..99_u64, bytes(), bytes()).prop_map(
        |(id, instance_id, millis, metadata, assignment)| ClassicMemberRecord {
            member_id: id,
            instance_id,
            session_timeout: Duration::from_millis(millis),
            metadata: metadata.into(),
            assignment: assignment.into(),
            ..ClassicMemberRecord::default()
        },
    );
    (name, any_epoch(), option::of(name), option::of(name), vec(member, 0..3)).prop_map(
        |(protocol_type, generation, protocol, leader, members)| ClassicGroupRecord {
            protocol_type,
            generation,
            protocol,
            leader,
            timestamp: None,
            members,
        },
    )
}

/// If the bytes decode, asserts that the event round-trips and can be applied without a panic.
fn check_decode(key: &[u8], value: Option<&[u8]>) {
    if let Ok(Some(event)) = GroupCoordinatorShard::decode(key, value) {
        let record = GroupCoordinatorShard::encode(&event);
        assert_eq!(GroupCoordinatorShard::decode(&record.key, record.value.as_deref()), Ok(Some(event.clone())));
        let mut coordinator = GroupCoordinatorShard::default();
        coordinator.apply(EventContext { offset: Offset::ZERO, timestamp: None, producer: None }, &event);
        coordinator.on_loaded(ClockReading::default());
    }
}

proptest! {
    #![proptest_config(crate::util::counts::proptest_config())]

    #[test]
    fn events_round_trip(event in any_event()) {
        let CoordinatorRecord { key, value } = GroupCoordinatorShard::encode(&event);
        prop_assert_eq!(GroupCoordinatorShard::decode(&key, value.as_deref()), Ok(Some(event)));
    }

    #[test]
    fn truncation_is_detected_and_bit_flips_do_not_panic(
        event in any_event(),
        index in any::<usize>(),
        mask in 1_u8..,
    ) {
        let CoordinatorRecord { mut key, value } = GroupCoordinatorShard::encode(&event);
        if let Some(mut value) = value {
            let index = index % value.len();
            prop_assert!(GroupCoordinatorShard::decode(&key, Some(&value[..index])).is_err());
            value[index] ^= mask;
            check_decode(&key, Some(&value));
        }
        let index = index % key.len();
        prop_assert!(GroupCoordinatorShard::decode(&key[..index], None).is_err());
        key[index] ^= mask;
        check_decode(&key, None);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(
        kind in 0_u8..10,
        key in vec(any::<u8>(), 0..20),
        value in option::of(vec(any::<u8>(), 0..80)),
    ) {
        check_decode(&key, value.as_deref());
        check_decode(&[&[0, kind][..], &key].concat(), value.as_deref());
        check_decode(&[&[0, kind, 0, 1, b'g', 0, 1, b'm'][..], &[0; 4][..(if kind < 2 { 4 } else { 0 })]].concat(), value.as_deref());
    }
}

/// A huge array length with no data must not cause an allocation.
#[test]
fn rejects_oversized_array_length() {
    assert!(decode_hex("0007 0003677270 00026d31", Some("0000 ffffffff0f")).is_err());
    assert!(decode_hex("0005 0003677270 00026d31", Some("0000 00 00 01 01 ffffffff0f")).is_err());
}
