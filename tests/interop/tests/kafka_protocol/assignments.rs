//! Checks the encoding of target assignments in `__consumer_offsets`.
//!
//! The reference implementation is the `kafka-protocol` crate. It has no types for coordinator records, but the
//! assignment in its heartbeat response has the same fields as a target assignment.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};
use kafka_protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::protocol::{Decodable, Encodable};
use proptest::prelude::*;
use taffrail::testkit::group_records::{decode_target_assignment, encode_target_assignment};
use taffrail::types::TopicId;

fn any_partitions() -> impl Strategy<Value = BTreeSet<(TopicId, u32)>> {
    let topic = (0_u8..3).prop_map(|byte| TopicId([byte; 16]));
    proptest::collection::btree_set((topic, 0..=i32::MAX.unsigned_abs()), 0..5)
}

fn reference_assignment(partitions: &BTreeSet<(TopicId, u32)>) -> Assignment {
    let mut topics = BTreeMap::<TopicId, TopicPartitions>::new();
    for &(topic, index) in partitions {
        let entry = topics.entry(topic).or_default();
        entry.topic_id = format!("{:032x}", u128::from_be_bytes(topic.0)).parse().unwrap();
        entry.partitions.push(index.cast_signed());
    }
    Assignment::default().with_topic_partitions(topics.into_values().collect())
}

proptest! {
    #![proptest_config(crate::counts::proptest_config())]

    #[test]
    fn reference_decodes_our_assignments(partitions in any_partitions()) {
        let mut value = Bytes::from(encode_target_assignment(&partitions).1);
        prop_assert_eq!(value.get_i16(), 0, "record version");
        prop_assert_eq!(Assignment::decode(&mut value, 0).unwrap(), reference_assignment(&partitions));
        prop_assert!(!value.has_remaining());
    }

    #[test]
    fn decodes_reference_assignments(partitions in any_partitions()) {
        let (key, _) = encode_target_assignment(&partitions);
        let mut value = vec![0, 0];
        reference_assignment(&partitions).encode(&mut value, 0).unwrap();
        prop_assert_eq!(decode_target_assignment(&key, &value), Some(partitions));
    }
}
