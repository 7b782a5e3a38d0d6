//! The configuration of the coordinators' state topics, whether this log creates them or imports them from a Kafka
//! broker.

use std::time::Duration;

use crate::config::{CleanupPolicy, ClusterConfig, Durability, TopicConfig};
use crate::error::{Error, Result};
use crate::metadata::state_machine::OFFSETS_TOPIC;

/// The partition count in a standalone log, which has no other nodes to spread its coordinators over.
pub(crate) const STANDALONE_PARTITIONS: u32 = 1;
/// Kafka's default for `offsets.topic.num.partitions` and `transaction.state.log.num.partitions`.
pub(crate) const KAFKA_PARTITIONS: u32 = 50;
/// Kafka's default for `offsets.topic.segment.bytes` and `transaction.state.log.segment.bytes`.
const SEGMENT_BYTES: u32 = 100 << 20;
/// The batch size limit of the offsets topic. It is large enough for the concurrent commits of many members to fit in
/// one batch.
const MAX_OFFSETS_BATCH_BYTES: u32 = 64 << 20;
/// The batch size limit of the transactions' topic. It fits a record that lists every partition of the largest
/// transaction.
const MAX_STATE_BATCH_BYTES: u32 = 16 << 20;
/// The coordinators read their partitions from the start, so they need no tombstone for long.
const DELETE_RETENTION: Duration = Duration::from_hours(24);

/// Returns the configuration of the internal topic `name`. The caller sets the partition count.
///
/// The durability is the default, [`Durability::Sync`], unless the application has chosen one in `cluster`.
pub(crate) fn internal_topic_config(name: &str, cluster: Option<&ClusterConfig>) -> TopicConfig {
    let config = TopicConfig::new()
        .cleanup_policy(CleanupPolicy::Compact)
        .segment_bytes(SEGMENT_BYTES)
        .delete_retention(DELETE_RETENTION)
        .durability(cluster.and_then(|cluster| cluster.internal_topic_durability).unwrap_or_default());
    if name == OFFSETS_TOPIC {
        config.max_message_bytes(MAX_OFFSETS_BATCH_BYTES)
    } else {
        config.max_message_bytes(MAX_STATE_BATCH_BYTES)
    }
}

/// Fails if `cluster` explicitly asks for syncs, but the internal topic `name` was created without them.
///
/// An `internal_topic_durability` of `None` also gives a new topic syncs, but demands nothing of an existing one. That
/// topic may have been created when the default was [`Durability::Auto`], or its durability may have changed since.
pub(crate) fn check_durability(name: &str, config: &TopicConfig, cluster: &ClusterConfig) -> Result<()> {
    if cluster.internal_topic_durability != Some(Durability::Sync) || config.get_durability() == Durability::Sync {
        return Ok(());
    }
    let reason = format!(
        "topic {name:?} already exists, and does not wait for syncs; set its taffrail.durability to sync with \
         `Log::set_topic_config` or kafka-configs.sh"
    );
    Err(Error::InvalidConfig { setting: "internal_topic_durability", reason })
}
