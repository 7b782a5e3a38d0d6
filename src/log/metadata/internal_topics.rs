//! The configuration of the coordinators' state topics, whether this log creates them or imports them from a Kafka
//! broker.

use crate::config::{CleanupPolicy, TopicConfig};
use crate::log::group::state_machine::{OFFSETS_PARTITIONS, OFFSETS_TOPIC};
use crate::log::transaction::state_machine::{MAX_STATE_BATCH_BYTES, STATE_PARTITIONS};

/// Kafka's default for `offsets.topic.segment.bytes` and `transaction.state.log.segment.bytes`.
const SEGMENT_BYTES: u32 = 100 << 20;
/// The batch size limit of the offsets topic. It is large enough for the concurrent commits of many members to fit in
/// one batch.
const MAX_OFFSETS_BATCH_BYTES: u32 = 64 << 20;

/// Returns the configuration of the internal topic `name`, with the default partition count.
pub(crate) fn internal_topic_config(name: &str) -> TopicConfig {
    let config = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).segment_bytes(SEGMENT_BYTES);
    if name == OFFSETS_TOPIC {
        config.partitions(OFFSETS_PARTITIONS).max_message_bytes(MAX_OFFSETS_BATCH_BYTES)
    } else {
        config.partitions(STATE_PARTITIONS).max_message_bytes(MAX_STATE_BATCH_BYTES)
    }
}
