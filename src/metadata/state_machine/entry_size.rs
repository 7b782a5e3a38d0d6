//! Limits the encoded state of all partitions. One command can change every partition, and its events must fit in one
//! entry of the metadata log.

use super::{MetadataImage, PartitionImage, TopicImage};
use crate::error::{Error, Result};
use crate::protocol::stored;

/// Allows about 180,000 partitions with three replicas each.
const MAX_PARTITION_STATE_BYTES: u64 = 14 << 20;
/// The largest size of an `Event::PartitionsChanged` in a log entry, without its partitions.
const EVENT_HEADER_BYTES: u64 = 25;
/// The size of a partition in that event, without its replicas and its reassignment.
const PARTITION_HEADER_BYTES: u64 = 33;
/// A node's id takes four bytes, and is in at most four of a partition's lists at once: the replicas, and the
/// untrusted, suspect and offline replicas.
const MAX_REPLICA_BYTES: u64 = 16;

/// Checks that the encoded state of all partitions can grow by `added_bytes` without exceeding its limit.
pub(super) fn check_capacity(image: &MetadataImage, added_bytes: u64) -> Result<()> {
    let mut total = added_bytes;
    for topic in image.topics() {
        total = total.saturating_add(partition_state_bytes(image, topic));
    }
    if total <= MAX_PARTITION_STATE_BYTES {
        return Ok(());
    }
    let reason = format!(
        "the cluster's partitions would need {total} bytes of metadata, but the limit is {MAX_PARTITION_STATE_BYTES}; \
         use fewer partitions or replicas"
    );
    Err(Error::InvalidConfig { setting: "partitions", reason })
}

/// Returns the size of an event that contains all partitions of `topic`. For a standalone log, this is the size once
/// the log has become a cluster.
fn partition_state_bytes(image: &MetadataImage, topic: &TopicImage) -> u64 {
    if !image.is_cluster() {
        return partitions_changed_bytes(topic.config.partitions, /* replication_factor */ 1);
    }
    let bytes: u64 = topic.partitions.iter().map(partition_bytes).sum();
    EVENT_HEADER_BYTES + bytes
}

/// Returns the size that an `Event::PartitionsChanged` can reach in a log entry, unless partitions are reassigned.
pub(super) fn partitions_changed_bytes(partitions: u32, replication_factor: u32) -> u64 {
    let bytes_per_partition = PARTITION_HEADER_BYTES + MAX_REPLICA_BYTES * u64::from(replication_factor);
    EVENT_HEADER_BYTES + u64::from(partitions) * bytes_per_partition
}

/// Returns the size that one partition can reach in an `Event::PartitionsChanged`, until it is reassigned again.
pub(super) fn partition_bytes(partition: &PartitionImage) -> u64 {
    let mut bytes = PARTITION_HEADER_BYTES + MAX_REPLICA_BYTES * partition.state.replicas.len() as u64;
    if let Some(reassignment) = &partition.reassignment {
        bytes += stored::size(reassignment);
    }
    bytes
}
