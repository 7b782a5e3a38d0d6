//! Encodes the metadata records with which a Kafka cluster starts.
//!
//! `kafka-storage format` writes a *bootstrap snapshot* with the cluster's feature levels and credentials. The first
//! controller copies its records into the empty metadata log. An export adds these records to the snapshot, all in
//! version 0 and in the flexible encoding:
//!
//! ```text
//!  ProducerIdsRecord   i32 broker id, i64 broker epoch, i64 next producer id
//!  TopicRecord         string name, uuid topic id
//!  ConfigRecord        i8 resource type, string resource name, string name, string value
//!  PartitionRecord     i32 index, uuid topic id, [i32] replicas, [i32] ISR, [i32] removing replicas,
//!                      [i32] adding replicas, i32 leader, i32 leader epoch, i32 partition epoch
//! ```

use super::settings::Settings;
use crate::log::metadata::state_machine::TopicImage;
use crate::log::state_machine::kafka_codec::FlexibleWriter;
use crate::tools::kafka_metadata::{CONFIG, FRAME_VERSION, PARTITION, PRODUCER_IDS, TOPIC, TOPIC_RESOURCE};
use crate::types::{LeaderEpoch, NodeId, ProducerId, TopicId};

/// A topic as Kafka will know it.
pub(super) struct KafkaTopic {
    name: String,
    id: TopicId,
    partitions: u32,
    settings: Settings,
}

impl KafkaTopic {
    pub(super) fn new(topic: &TopicImage, settings: Settings) -> Self {
        Self { name: topic.name.clone(), id: topic.id, partitions: topic.config.partitions, settings }
    }
}

/// Returns the values of the records that create `topics`. The first of `replicas` has the data, and is therefore the
/// leader and the only in-sync replica.
pub(super) fn records(
    topics: &[KafkaTopic],
    replicas: &[NodeId],
    leader_epoch: LeaderEpoch,
    next_producer_id: ProducerId,
) -> Vec<Vec<u8>> {
    let leader = replicas[0];
    let mut records = vec![record(PRODUCER_IDS, |writer| {
        writer.put(&leader.0.to_be_bytes());
        writer.put(&0_i64.to_be_bytes());
        writer.put(&next_producer_id.0.to_be_bytes());
    })];
    let mut replicas = replicas.to_vec();
    for topic in topics {
        records.push(record(TOPIC, |writer| {
            writer.string(&topic.name);
            writer.put(&topic.id.0);
        }));
        for (name, value) in &topic.settings {
            records.push(record(CONFIG, |writer| {
                writer.put(&TOPIC_RESOURCE.to_be_bytes());
                writer.string(&topic.name);
                writer.string(name);
                writer.string(value);
            }));
        }
        for index in 0..topic.partitions {
            records.push(record(PARTITION, |writer| {
                writer.put(&index.to_be_bytes());
                writer.put(&topic.id.0);
                write_nodes(writer, &replicas);
                write_nodes(writer, &[leader]); // The ISR.
                write_nodes(writer, &[]); // The replicas being removed.
                write_nodes(writer, &[]); // The replicas being added.
                writer.put(&leader.0.to_be_bytes());
                writer.put(&leader_epoch.0.to_be_bytes());
                writer.put(&0_i32.to_be_bytes());
            }));
            // Kafka moves each leadership to the first replica once that is in sync, which spreads the leaders.
            replicas.rotate_left(1);
        }
    }
    records
}

fn write_nodes(writer: &mut FlexibleWriter, nodes: &[NodeId]) {
    writer.array_len(Some(nodes.len()));
    for node in nodes {
        writer.put(&node.0.to_be_bytes());
    }
}

/// Returns `true` for the first value that [`records`] returns. `kafka-storage format` writes no such record.
pub(super) fn is_first_record(value: &[u8]) -> bool {
    value.starts_with(&[FRAME_VERSION.cast_unsigned(), PRODUCER_IDS.cast_unsigned()])
}

fn record(record_type: i8, write_fields: impl FnOnce(&mut FlexibleWriter)) -> Vec<u8> {
    let mut writer = FlexibleWriter::default();
    writer.put(&[FRAME_VERSION.cast_unsigned(), record_type.cast_unsigned(), 0]);
    write_fields(&mut writer);
    writer.tagged_fields(&[]);
    writer.into_bytes()
}
