//! Tests of the record encoding: compatibility with Kafka, and malformed input.

use crate::util::pinned_bytes::hex;
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::util::collections::{SortedMap, SortedSet};

/// The record key of the transactional id `tx-1`.
const KEY: &str = "0000 000474782d31";

fn decode_metadata(value: &str) -> TransactionMetadata {
    match TransactionCoordinatorShard::decode(&hex(KEY), Some(&hex(value))).unwrap().unwrap() {
        Event::Updated { id, metadata, .. } if id == "tx-1" => metadata,
        other => panic!("{other:?}"),
    }
}

/// The expected bytes were produced by Kafka's generated message classes.
#[test]
fn encoding_matches_kafka() {
    let ongoing = decode_metadata(
        "0000 00000000000003e8 0005 0000ea60 01 00000001 00066f7264657273 00000002 00000000 00000003
         0000018bcfe56864 0000018bcfe56832",
    );
    let partitions =
        |indexes: &[u32]| PartitionsByTopic::from([("orders".to_owned(), indexes.iter().copied().collect())]);
    let expected = TransactionMetadata {
        producer_id: ProducerId(1000),
        producer_epoch: ProducerEpoch(5),
        previous_producer_id: None,
        next_producer_id: None,
        timeout_ms: 60_000,
        lease: None,
        state: TransactionState::Ongoing,
        partitions: partitions(&[0, 3]),
        updated_at: Timestamp(0x018b_cfe5_6864),
        started_at: Some(Timestamp(0x018b_cfe5_6832)),
        version: 0,
    };
    assert_eq!(ongoing, expected);

    let empty = decode_metadata("0000 00000000000003e8 0000 0000ea60 00 ffffffff 0000018bcfe56864 ffffffffffffffff");
    let epoch = ProducerEpoch(0);
    let no_partitions = PartitionsByTopic::new();
    let expected = TransactionMetadata {
        producer_epoch: epoch,
        state: TransactionState::Empty,
        partitions: no_partitions,
        started_at: None,
        ..expected.clone()
    };
    assert_eq!(empty, expected);

    let bytes = "0001 00000000000003e8 0006 0000ea60 02 02 076f7264657273 02 00000000 00
                 0000018bcfe56864 0000018bcfe56832 01 02 02 0002";
    let prepared = decode_metadata(bytes);
    let expected = TransactionMetadata {
        producer_epoch: ProducerEpoch(6),
        state: TransactionState::Prepared(TransactionResult::Committed),
        partitions: partitions(&[0]),
        version: 2,
        ..ongoing
    };
    assert_eq!(prepared, expected);
    let event = Event::Updated { id: "tx-1".to_owned(), metadata: prepared, bump_reason: None };
    assert_eq!(
        TransactionCoordinatorShard::encode(&event),
        CoordinatorRecord { key: hex(KEY), value: Some(hex(bytes)) }
    );

    let removed = Event::Removed { id: "tx-1".to_owned() };
    assert_eq!(TransactionCoordinatorShard::encode(&removed), CoordinatorRecord { key: hex(KEY), value: None });
    assert_eq!(TransactionCoordinatorShard::decode(&hex(KEY), None), Ok(Some(removed)));
    assert_eq!(
        TransactionCoordinatorShard::decode(&hex("0001 000474782d31 0000 01"), None),
        Ok(None),
        "an unknown key version should be skipped"
    );
}

#[test]
fn previous_and_next_producer_ids_are_tagged_fields() {
    let metadata = TransactionMetadata {
        producer_id: ProducerId(7),
        producer_epoch: ProducerEpoch(1),
        previous_producer_id: Some(ProducerId(5)),
        next_producer_id: Some(ProducerId(9)),
        timeout_ms: 1,
        lease: None,
        state: TransactionState::Empty,
        partitions: PartitionsByTopic::new(),
        updated_at: Timestamp(2),
        started_at: None,
        version: 2,
    };
    let value = TransactionCoordinatorShard::encode(&Event::Updated {
        id: "a".to_owned(),
        metadata: metadata.clone(),
        bump_reason: None,
    })
    .value;
    let bytes = value.unwrap();
    assert!(bytes.ends_with(&hex("03 00 08 0000000000000005 01 08 0000000000000009 02 02 0002")));
    // Replace the 25 bytes of tagged fields with one unknown tag, which the decoder must skip.
    let with_unknown_tag = [&bytes[..bytes.len() - 25], &hex("01 09 02 aabb")].concat();
    let metadata = TransactionMetadata { previous_producer_id: None, next_producer_id: None, version: 0, ..metadata };
    let Ok(Some(Event::Updated { metadata: decoded, .. })) =
        TransactionCoordinatorShard::decode(&hex(KEY), Some(&with_unknown_tag))
    else {
        panic!()
    };
    assert_eq!(decoded, metadata);
}

#[test]
fn decode_error_names_invalid_field() {
    let decode_error =
        |value: &str| TransactionCoordinatorShard::decode(&hex(KEY), Some(&hex(value))).unwrap_err().to_string();
    assert_eq!(decode_error("0002"), "unsupported version 2: this release supports version 1");
    assert_eq!(decode_error("0000 ffffffffffffffff"), "value out of range in field producer_id");
    assert_eq!(decode_error("0000 0000000000000001 ffff"), "value out of range in field producer_epoch");
    assert_eq!(decode_error("0000 0000000000000001 0000 ffffffff"), "value out of range in field timeout_ms");
    let prefix = "0000 0000000000000001 0000 00000001";
    for state in ["06", "07", "ff"] {
        let value = format!("{prefix} {state} ffffffff 0000000000000002 ffffffffffffffff");
        assert!(decode_error(&value).starts_with("invalid transaction state "));
    }
    assert_eq!(
        decode_error(&format!("{prefix} 01 7fffffff")),
        "unexpected end of input in field topics",
        "an untrusted count must not size an allocation"
    );
    assert_eq!(
        decode_error(&format!("{prefix} 01 00000001 0001 61 00000001 ffffffff")),
        "value out of range in field partitions"
    );
    let valid = format!("{prefix} 00 ffffffff 0000000000000002 ffffffffffffffff");
    assert!(TransactionCoordinatorShard::decode(&hex(KEY), Some(&hex(&valid))).is_ok());
    assert_eq!(decode_error(&format!("{valid} 00")), "unexpected trailing bytes: 1");
    assert_eq!(
        TransactionCoordinatorShard::decode(&[0], None).unwrap_err().to_string(),
        "unexpected end of input in field version"
    );
    assert_eq!(
        TransactionCoordinatorShard::decode(&hex("0000 0000 00"), None).unwrap_err().to_string(),
        "unexpected trailing bytes: 1"
    );
}

pub(super) fn any_metadata() -> impl Strategy<Value = TransactionMetadata> {
    let states = [
        TransactionState::Empty,
        TransactionState::Ongoing,
        TransactionState::Prepared(TransactionResult::Committed),
        TransactionState::Prepared(TransactionResult::Aborted),
        TransactionState::Complete(TransactionResult::Committed),
        TransactionState::Complete(TransactionResult::Aborted),
    ];
    let producer = (0..=i64::MAX, 0..=i16::MAX, option::of(0..=i64::MAX), option::of(0..=i64::MAX));
    let indexes = btree_set(0..=i32::MAX.unsigned_abs(), 0..5).prop_map(SortedSet::from_iter);
    let partitions = btree_map("[a-zé]{0,200}", indexes, 0..4).prop_map(SortedMap::from_iter);
    let rest = (0..=i32::MAX.unsigned_abs(), proptest::sample::select(states.to_vec()), any::<i64>(), any::<i16>());
    (producer, partitions, rest, option::of(0..=i64::MAX)).prop_map(
        |((id, epoch, previous, next), partitions, (timeout_ms, state, updated, version), started)| {
            TransactionMetadata {
                producer_id: ProducerId(id),
                producer_epoch: ProducerEpoch(epoch),
                previous_producer_id: previous.map(ProducerId),
                next_producer_id: next.map(ProducerId),
                timeout_ms,
                lease: None,
                state,
                partitions: match state {
                    TransactionState::Ongoing | TransactionState::Prepared(_) => partitions,
                    TransactionState::Empty | TransactionState::Complete(_) => PartitionsByTopic::new(),
                },
                updated_at: Timestamp(updated),
                started_at: started.map(Timestamp),
                version,
            }
        },
    )
}

fn assert_round_trips_if_valid(key: &[u8], value: Option<&[u8]>) {
    if let Ok(Some(event)) = TransactionCoordinatorShard::decode(key, value) {
        let CoordinatorRecord { key, value } = TransactionCoordinatorShard::encode(&event);
        assert_eq!(TransactionCoordinatorShard::decode(&key, value.as_deref()), Ok(Some(event)));
    }
}

proptest! {
    #![proptest_config(crate::util::counts::proptest_config())]

    #[test]
    fn metadata_round_trips(id in "[a-zé\u{1f600}]{0,50}", metadata in any_metadata()) {
        let event = Event::Updated { id, metadata, bump_reason: Some(BumpReason::Unknown) };
        let CoordinatorRecord { key, value } = TransactionCoordinatorShard::encode(&event);
        prop_assert_eq!(TransactionCoordinatorShard::decode(&key, value.as_deref()), Ok(Some(event)));
    }

    #[test]
    fn truncation_is_detected_and_corruption_does_not_panic(
        metadata in any_metadata(),
        position in any::<usize>(),
        mask in 1_u8..,
    ) {
        let event = Event::Updated { id: "tx".to_owned(), metadata, bump_reason: None };
        let CoordinatorRecord { key, value } = TransactionCoordinatorShard::encode(&event);
        let mut value = value.unwrap();
        let position = position % value.len();
        prop_assert!(TransactionCoordinatorShard::decode(&key, Some(&value[..position])).is_err());
        value[position] ^= mask;
        assert_round_trips_if_valid(&key, Some(&value));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(key in vec(any::<u8>(), 0..20), value in option::of(vec(any::<u8>(), 0..80))) {
        assert_round_trips_if_valid(&key, value.as_deref());
        assert_round_trips_if_valid(&hex(KEY), value.as_deref());
    }
}
