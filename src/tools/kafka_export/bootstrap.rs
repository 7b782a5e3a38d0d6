//! Encodes the metadata records with which a Kafka cluster starts.
//!
//! `kafka-storage format` writes a *bootstrap snapshot* with the cluster's feature levels and credentials. The first
//! controller copies its records into the empty metadata log. An export adds the next producer id, the topics, their
//! settings and their partitions to the snapshot, all in version 0.

use super::settings::Settings;
use crate::metadata::internal_topics::KAFKA_PARTITIONS;
use crate::metadata::state_machine::{TopicImage, is_internal};
use crate::protocol::{Encoder, Field};
use crate::tools::kafka_metadata::{
    CONFIG, ConfigRecord, FRAME_VERSION, PARTITION, PRODUCER_IDS, PartitionRecord, ProducerIdsRecord, TOPIC,
    TOPIC_RESOURCE, TopicRecord,
};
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
        Self { name: topic.name.clone(), id: topic.id, partitions: partition_count(topic), settings }
    }
}

/// Returns the number of partitions that `topic` has in Kafka. An internal topic gets at least Kafka's default, because
/// it cannot grow later.
pub(super) fn partition_count(topic: &TopicImage) -> u32 {
    let count = topic.config.partitions;
    if is_internal(&topic.name) { count.max(KAFKA_PARTITIONS) } else { count }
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
    let producer_ids =
        ProducerIdsRecord { broker_id: Some(leader), broker_epoch: 0, next_producer_id: next_producer_id.0 };
    let mut records = vec![encode(PRODUCER_IDS, &producer_ids)];
    let mut replicas = replicas.to_vec();
    for topic in topics {
        records.push(encode(TOPIC, &TopicRecord { name: topic.name.clone(), topic_id: topic.id }));
        for (name, value) in &topic.settings {
            let config = ConfigRecord {
                resource_type: TOPIC_RESOURCE,
                resource_name: topic.name.clone(),
                name: (*name).to_owned(),
                value: Some(value.clone()),
            };
            records.push(encode(CONFIG, &config));
        }
        for partition_id in 0..topic.partitions {
            let partition = PartitionRecord {
                partition_id,
                topic_id: topic.id,
                replicas: replicas.clone(),
                isr: vec![leader],
                leader: Some(leader),
                leader_epoch: leader_epoch.0,
                ..PartitionRecord::default()
            };
            records.push(encode(PARTITION, &partition));
            // Kafka moves each leadership to the first replica once that is in sync, which spreads the leaders.
            replicas.rotate_left(1);
        }
    }
    records
}

/// Returns `true` for the first value that [`records`] returns. `kafka-storage format` writes no such record.
pub(super) fn starts_exported_records(value: &[u8]) -> bool {
    value.starts_with(&[FRAME_VERSION.cast_unsigned(), PRODUCER_IDS.cast_unsigned()])
}

fn encode(record_type: i8, record: &dyn Field) -> Vec<u8> {
    let mut encoder = Encoder::for_record(/* version */ 0, /* is_flexible */ true);
    for field in [FRAME_VERSION, record_type, 0] {
        field.write(&mut encoder);
    }
    record.write(&mut encoder);
    encoder.finish_record()
}
