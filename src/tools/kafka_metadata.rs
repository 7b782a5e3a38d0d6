//! Kafka's metadata records (KIP-631), which imports read and exports write.
//!
//! A record's value has three unsigned varints (frame version, record type and record version), followed by a message
//! in the flexible encoding. All known values of the three varints fit in one byte.

use crate::ids::DirectoryId;
use crate::protocol::structs;
use crate::types::{NodeId, TopicId};

pub(crate) const FRAME_VERSION: i8 = 1;

// The record types.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const PARTITION: i8 = 3;
pub(crate) const CONFIG: i8 = 4;
pub(crate) const PARTITION_CHANGE: i8 = 5;
pub(crate) const REMOVE_TOPIC: i8 = 9;
pub(crate) const PRODUCER_IDS: i8 = 15;
pub(crate) const BEGIN_TRANSACTION: i8 = 23;
pub(crate) const END_TRANSACTION: i8 = 24;
pub(crate) const ABORT_TRANSACTION: i8 = 25;

// The resource types in a `ConfigRecord`.
pub(crate) const TOPIC_RESOURCE: i8 = 2;
pub(crate) const BROKER_RESOURCE: i8 = 4;

structs! {
    struct RecordHeader {
        frame_version: i8,
        record_type: i8,
        version: i8,
    }

    struct TopicRecord {
        name: String,
        topic_id: TopicId,
    }

    struct PartitionRecord {
        partition_id: u32,
        topic_id: TopicId,
        replicas: Vec<NodeId>,
        isr: Vec<NodeId>,
        removing_replicas: Vec<NodeId>,
        adding_replicas: Vec<NodeId>,
        leader: Option<NodeId>,
        leader_epoch: i32,
        partition_epoch: i32,
        directories: Vec<DirectoryId> [versions 1..=2],
    }

    struct ConfigRecord {
        resource_type: i8,
        resource_name: String,
        name: String,
        /// `None` removes the setting.
        value: Option<String>,
    }

    struct PartitionChangeRecord {
        partition_id: u32,
        topic_id: TopicId,
        /// `None` if the ISR is unchanged.
        isr: Option<Vec<NodeId>> [tag 0],
    }

    struct RemoveTopicRecord {
        topic_id: TopicId,
    }

    struct ProducerIdsRecord {
        broker_id: Option<NodeId>,
        broker_epoch: i64,
        next_producer_id: i64,
    }
}
