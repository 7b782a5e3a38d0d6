//! Cross-checks the record codec against an independent implementation of Kafka's schemas.

use ::bytes::{Buf, BufMut, Bytes};
use proptest::prelude::*;

use super::encoding::{any_details, any_event};
use super::*;
use crate::util::pinned_bytes::hex;

fn read_uvarint(input: &mut Bytes) -> usize {
    let mut value = 0;
    let mut shift = 0;
    loop {
        let byte = input.get_u8();
        value |= usize::from(byte & 0x7f) << shift;
        shift += 7;
        if byte < 0x80 {
            return value;
        }
    }
}

fn read_utf8(input: &mut Bytes, length: usize) -> String {
    String::from_utf8(input.split_to(length).to_vec()).unwrap()
}

fn read_string(input: &mut Bytes) -> String {
    let length = input.get_i16();
    read_utf8(input, usize::try_from(length).unwrap())
}

fn read_nullable_string(input: &mut Bytes) -> Option<String> {
    let length = usize::try_from(input.get_i16()).ok()?;
    Some(read_utf8(input, length))
}

fn read_bytes(input: &mut Bytes) -> Bytes {
    let length = input.get_i32();
    input.split_to(usize::try_from(length).unwrap())
}

fn read_compact_nullable_string(input: &mut Bytes) -> Option<String> {
    let length = read_uvarint(input).checked_sub(1)?;
    Some(read_utf8(input, length))
}

fn read_compact_string(input: &mut Bytes) -> String {
    read_compact_nullable_string(input).unwrap()
}

fn unsigned(number: i32) -> u32 {
    u32::try_from(number).unwrap()
}

fn decode_event(key: &[u8], value: Option<&[u8]>) -> Event {
    let key = &mut Bytes::copy_from_slice(key);
    let value = value.map(Bytes::copy_from_slice);
    let kind = key.get_i16();
    let group = read_string(key);
    let event = match kind {
        0 | 1 => {
            let topic = read_string(key);
            let partition = TopicPartition { topic, partition: unsigned(key.get_i32()) };
            Event::OffsetCommit { group, partition, committed: value.map(decode_offset_commit) }
        }
        2 => Event::ClassicGroup { group, record: value.map(decode_classic_group).map(Arc::new) },
        3 => Event::GroupEpoch { group, epoch: value.map(decode_epoch) },
        4 => Event::PartitionMetadataTombstone { group },
        6 => Event::TargetEpoch { group, epoch: value.map(decode_epoch) },
        _ => {
            let member_id = read_string(key);
            match kind {
                5 => Event::MemberMetadata { group, member_id, details: value.map(decode_member).map(Arc::new) },
                7 => Event::TargetAssignment { group, member_id, partitions: value.map(decode_target_assignment) },
                8 => Event::CurrentAssignment { group, member_id, current: value.map(decode_current_assignment) },
                other => panic!("unexpected key type {other}"),
            }
        }
    };
    assert!(!key.has_remaining());
    event
}

/// Decodes an `OffsetCommitValue`.
fn decode_offset_commit(mut value: Bytes) -> OffsetCommit {
    let value = &mut value;
    let version = value.get_i16();
    let offset = u64::try_from(value.get_i64()).unwrap();
    let leader_epoch = if version >= 3 { value.get_i32() } else { -1 };
    let metadata = if version >= 4 { read_compact_string(value) } else { read_string(value) };
    let committed = value.get_i64();
    let expires = if version == 1 { value.get_i64() } else { -1 };
    let topic_id = (version >= 4 && read_uvarint(value) == 1).then(|| {
        assert_eq!((read_uvarint(value), read_uvarint(value)), (0, 16));
        TopicId(value.get_u128().to_be_bytes())
    });
    assert!(!value.has_remaining());
    let leader_epoch = (leader_epoch >= 0).then_some(LeaderEpoch(leader_epoch));
    let offset_and_metadata =
        OffsetAndMetadata { offset: Offset(offset), leader_epoch, metadata, negative_offset: None, known_reset: None };
    OffsetCommit {
        value: offset_and_metadata,
        topic_id,
        commit_timestamp: Timestamp(committed),
        expire_timestamp: (expires >= 0).then_some(Timestamp(expires)),
        usage: offsets::OffsetUsage::default(),
        last_reset: ResetId::default(),
        is_reset: false,
        source: offsets::OffsetSource::Commit,
        initial_partitions: None,
    }
}

/// Decodes version 3 of a `GroupMetadataValue`.
fn decode_classic_group(mut value: Bytes) -> ClassicGroupRecord {
    let value = &mut value;
    assert_eq!(value.get_i16(), 3);
    let protocol_type = read_string(value);
    let generation = Epoch(unsigned(value.get_i32()));
    let protocol = read_nullable_string(value);
    let leader = read_nullable_string(value);
    let timestamp = Timestamp::from_i64(value.get_i64());
    let member_count = value.get_i32();
    let read_member = |_| ClassicMemberRecord {
        member_id: read_string(value),
        instance_id: read_nullable_string(value),
        client_id: read_string(value),
        client_host: read_string(value),
        rebalance_timeout: Duration::from_millis(unsigned(value.get_i32()).into()),
        session_timeout: Duration::from_millis(unsigned(value.get_i32()).into()),
        metadata: read_bytes(value),
        assignment: read_bytes(value),
    };
    let members = (0..member_count).map(read_member).collect();
    assert!(!value.has_remaining());
    ClassicGroupRecord { protocol_type, generation, protocol, leader, timestamp, members }
}

/// Decodes a `ConsumerGroupMetadataValue` or `ConsumerGroupTargetAssignmentMetadataValue`.
fn decode_epoch(mut value: Bytes) -> Epoch {
    expect_version_zero(&mut value);
    let epoch = unsigned(value.get_i32());
    expect_end(&mut value);
    Epoch(epoch)
}

/// Decodes a `ConsumerGroupMemberMetadataValue`.
fn decode_member(mut value: Bytes) -> MemberDetails {
    let value = &mut value;
    expect_version_zero(value);
    let instance_id = read_compact_nullable_string(value);
    let rack = read_compact_nullable_string(value);
    let client_id = read_compact_string(value);
    let client_host = read_compact_string(value);
    let topics = (1..read_uvarint(value)).map(|_| read_compact_string(value)).collect();
    let pattern = read_compact_nullable_string(value);
    let rebalance_timeout = Duration::from_millis(unsigned(value.get_i32()).into());
    let assignor = read_compact_nullable_string(value).map(|name| match name.as_str() {
        "uniform" => Assignor::Uniform,
        "range" => Assignor::Range,
        other => panic!("{other}"),
    });
    expect_end(value);
    let subscription = Subscription { topics, pattern, ..Subscription::default() };
    let session_timeout = None;
    MemberDetails {
        instance_id,
        rack,
        client_id,
        client_host,
        subscription,
        assignor,
        rebalance_timeout,
        session_timeout,
        process: None,
    }
}

/// Decodes a `ConsumerGroupTargetAssignmentMemberValue`.
fn decode_target_assignment(mut value: Bytes) -> PartitionSet {
    expect_version_zero(&mut value);
    let partitions = read_partitions(&mut value);
    expect_end(&mut value);
    partitions
}

/// Decodes a `ConsumerGroupCurrentMemberAssignmentValue`.
fn decode_current_assignment(mut value: Bytes) -> CurrentAssignment {
    let value = &mut value;
    expect_version_zero(value);
    let epoch = value.get_i32();
    let previous_epoch = Epoch(unsigned(value.get_i32()));
    let phase = [ReconciliationPhase::Stable, ReconciliationPhase::Unrevoked, ReconciliationPhase::Unreleased]
        [usize::from(value.get_u8())];
    let assigned = read_partitions(value);
    let revoking = read_partitions(value);
    expect_end(value);
    let presence = if epoch == -2 { Presence::TemporarilyLeft } else { Presence::Active(Epoch(unsigned(epoch))) };
    CurrentAssignment { presence, previous_epoch, phase, revoking, ..CurrentAssignment::initial(assigned) }
}

fn read_partitions(input: &mut Bytes) -> PartitionSet {
    let mut partitions = PartitionSet::default();
    for _ in 1..read_uvarint(input) {
        let mut id = [0; 16];
        input.copy_to_slice(&mut id);
        for _ in 1..read_uvarint(input) {
            partitions.insert(TopicId(id), unsigned(input.get_i32()));
        }
        assert_eq!(read_uvarint(input), 0);
    }
    partitions
}

fn expect_version_zero(value: &mut Bytes) {
    assert_eq!(value.get_i16(), 0);
}

/// Asserts that there are no tagged fields and no trailing bytes.
fn expect_end(value: &mut Bytes) {
    assert_eq!(read_uvarint(value), 0);
    assert!(!value.has_remaining());
}

fn put_uvarint(mut value: usize, into: &mut Vec<u8>) {
    while value >= 0x80 {
        into.push(u8::try_from(value & 0x7f).unwrap() | 0x80);
        value >>= 7;
    }
    into.push(u8::try_from(value).unwrap());
}

fn put_compact_string(text: Option<&str>, into: &mut Vec<u8>) {
    put_uvarint(text.map_or(0, |text| text.len() + 1), into);
    into.extend_from_slice(text.unwrap_or_default().as_bytes());
}

/// Encodes a member record, optionally with a tagged field that another version might add.
fn encode_member(details: &MemberDetails, tag: Option<(usize, &[u8])>) -> Vec<u8> {
    let mut into = vec![0, 0];
    put_compact_string(details.instance_id.as_deref(), &mut into);
    put_compact_string(details.rack.as_deref(), &mut into);
    put_compact_string(Some(&details.client_id), &mut into);
    put_compact_string(Some(&details.client_host), &mut into);
    put_uvarint(details.subscription.topics.len() + 1, &mut into);
    for topic in &details.subscription.topics {
        put_compact_string(Some(topic), &mut into);
    }
    put_compact_string(details.subscription.pattern.as_deref(), &mut into);
    into.put_i32(i32::try_from(details.rebalance_timeout.as_millis()).unwrap());
    put_compact_string(details.assignor.map(Assignor::name), &mut into);
    put_uvarint(usize::from(tag.is_some()), &mut into);
    if let Some((tag, payload)) = tag {
        put_uvarint(tag, &mut into);
        put_uvarint(payload.len(), &mut into);
        into.extend_from_slice(payload);
    }
    into
}

proptest! {
    #![proptest_config(crate::util::counts::proptest_config())]

    #[test]
    fn reference_decodes_our_records(event in any_event()) {
        let CoordinatorRecord { key, value } = GroupCoordinatorShard::encode(&event);
        prop_assert_eq!(decode_event(&key, value.as_deref()), event);
    }

    #[test]
    fn decodes_reference_member_records(
        details in any_details(),
        payload in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        let key = hex("0005 0003677270 00026d31");
        for tag in [None, Some((0, payload.as_slice())), Some((700, payload.as_slice()))] {
            let decoded = GroupCoordinatorShard::decode(&key, Some(&encode_member(&details, tag)));
            let Ok(Some(Event::MemberMetadata { details: Some(decoded), .. })) = decoded else { panic!("{decoded:?}") };
            prop_assert_eq!(decoded.as_ref(), &details);
        }
    }
}

/// The fixtures were produced by Kafka's generated classes.
#[test]
fn both_decoders_agree_on_kafka_fixtures() {
    for (key, value) in [
        ("0001 0003677270 00066f7264657273 00000003", "0003 000000000000002a 00000007 00016d 0000018bcfe56800"),
        ("0001 0003677270 00066f7264657273 00000003", "0001 000000000000002a 0000 0000018bcfe56800 0000018bcfee8fc0"),
        ("0001 0003677270 00066f7264657273 00000003", "0004 000000000000002a 00000007 026d 0000018bcfe56800 00"),
        ("0003 0003677270", "0000 00000005 00"),
    ] {
        let key = hex(key);
        let value = hex(value);
        assert_eq!(GroupCoordinatorShard::decode(&key, Some(&value)), Ok(Some(decode_event(&key, Some(&value)))));
    }
}
