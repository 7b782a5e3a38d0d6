//! Exposes the group coordinator's record codec to the interop tests.

use std::collections::BTreeSet;

use crate::group::state_machine::{Event, GroupCoordinatorShard};
use crate::ids::PartitionId;
use crate::state_machine::CoordinatorShard;
use crate::types::TopicId;

/// Encodes a `ConsumerGroupTargetAssignmentMember` record and returns its key and value.
#[must_use]
pub fn encode_target_assignment(partitions: &BTreeSet<(TopicId, u32)>) -> (Vec<u8>, Vec<u8>) {
    let partitions = Some(partitions.iter().map(|&(topic_id, index)| PartitionId::new(topic_id, index)).collect());
    let event = Event::TargetAssignment { group: "group".to_owned(), member_id: "member".to_owned(), partitions };
    let record = GroupCoordinatorShard::encode(&event);
    (record.key, record.value.unwrap_or_default())
}

/// Decodes a `ConsumerGroupTargetAssignmentMember` record, or returns `None` if the bytes are anything else.
#[must_use]
pub fn decode_target_assignment(key: &[u8], value: &[u8]) -> Option<BTreeSet<(TopicId, u32)>> {
    match GroupCoordinatorShard::decode(key, Some(value)) {
        Ok(Some(Event::TargetAssignment { partitions: Some(partitions), .. })) => {
            Some(partitions.iter().map(|id| (id.topic_id, id.index)).collect())
        }
        _ => None,
    }
}
