//! The parts of creating and configuring a topic that apply only in a cluster.

use std::ops::Range;

use super::partition::PartitionChange;
use super::{ControllerResult, Event, MetadataImage, PartitionImage, Reply, TopicImage, codec, placement};
use crate::config::{ClusterConfig, TopicConfig};
use crate::error::{Error, OtherError, Result};
use crate::ids::MetadataLogId;
use crate::types::{LeaderEpoch, NodeId, TopicId};

const DEFAULT_REPLICATION_FACTOR: u32 = 3;
/// The limit on the encoded state of all partitions. One command can change every partition, and its events must fit in
/// one entry of the metadata log. The limit allows about 180,000 partitions with three replicas each.
const MAX_PARTITION_STATE_BYTES: u64 = 14 << 20;

/// Turns a standalone log into a cluster. Its partitions have no leader until `node` is active.
pub(super) fn enable_cluster(
    image: &MetadataImage,
    log_id: MetadataLogId,
    node: NodeId,
    leader_epoch: LeaderEpoch,
) -> ControllerResult {
    if image.is_cluster() {
        return Ok((Vec::new(), Reply::Done));
    }
    check_capacity(image, 0)?;
    let initial = PartitionImage::new(node, /* followers */ &[], leader_epoch);
    // No node is active yet, so this leaves the partition without a leader. It lists `node` as an eligible leader
    // (KIP-966), which can be elected once it is active.
    let partition = PartitionChange::new(&initial, /* min_isr */ 1, /* active_nodes */ &[]).finish();
    let mut events = vec![Event::ClusterEnabled { log_id }];
    for topic in image.topics() {
        check_config(&topic.config).map_err(|error| match error {
            Error::InvalidConfig { setting, reason } => {
                Error::InvalidConfig { setting, reason: format!("{reason}; reconfigure topic {:?} first", topic.name) }
            }
            other => other,
        })?;
        let partitions = (0..topic.config.partitions).map(|index| (index, partition.clone())).collect();
        events.push(Event::PartitionsChanged { id: topic.id, partitions });
    }
    Ok((events, Reply::Done))
}

/// Fills in the default replication factor and minimum ISR size of a new topic. Fenced nodes are counted too, so that
/// an outage does not lower the defaults.
pub(super) fn resolve_new_config(image: &MetadataImage, config: TopicConfig) -> Result<TopicConfig> {
    let nodes = assignable_node_count(image);
    if config.replication_factor.is_none()
        && let Some(min_isr) = config.min_insync_replicas
        && min_isr > nodes.max(1)
    {
        let reason =
            format!("{min_isr} exceeds the {nodes} nodes that can hold replicas; lower it or start more nodes");
        return Err(Error::InvalidConfig { setting: "min_insync_replicas", reason });
    }
    let default = default_replication_factor(image).max(config.min_insync_replicas.unwrap_or(1));
    let replication_factor = config.replication_factor.unwrap_or(default);
    let min_isr = config.min_insync_replicas.unwrap_or(default_min_isr(replication_factor));
    let config = config.with_replica_counts(replication_factor, min_isr);
    check_config(&config)?;
    Ok(config)
}

/// Fills in and validates the replacement for a topic's configuration.
pub(super) fn resolve_changed_config(topic: &TopicImage, config: TopicConfig) -> Result<TopicConfig> {
    let config = inherit_replica_counts(topic, config);
    if config.replication_factor != topic.config.replication_factor {
        let reason = format!("is {}; call `set_replication_factor` to change it", topic.replication_factor());
        return Err(Error::InvalidConfig { setting: "replication_factor", reason });
    }
    let min_isr = config.min_insync_replicas.unwrap_or(1) as usize;
    let mut reassignments = topic.partitions.iter().filter_map(|partition| partition.reassignment.as_ref());
    if reassignments.any(|reassignment| reassignment.target.len() < min_isr) {
        let reason = format!("{min_isr} exceeds the replication factor after a running reassignment");
        return Err(Error::InvalidConfig { setting: "min_insync_replicas", reason });
    }
    check_config(&config)?;
    Ok(config)
}

/// Copies the replication factor and the minimum ISR size from `topic` if they are unset in `config`.
pub(super) fn inherit_replica_counts(topic: &TopicImage, mut config: TopicConfig) -> TopicConfig {
    config.replication_factor = config.replication_factor.or(topic.config.replication_factor);
    if config.min_insync_replicas.is_none() {
        if let Some(requested) = topic.config.requested_min_insync_replicas() {
            config = config.min_insync_replicas(requested);
        }
        // The value in effect can differ from the requested one, which may exceed the replication factor.
        config.min_insync_replicas = topic.config.min_insync_replicas;
    }
    config
}

/// Assigns replicas to the new partitions in `indexes`. The defaults in `config` must already be filled in. Returns
/// `None` in a standalone log. If `assignments` is empty, the controller chooses the replicas.
pub(super) fn create_partitions(
    image: &MetadataImage,
    id: TopicId,
    config: &TopicConfig,
    indexes: Range<u32>,
    mut assignments: Vec<Vec<NodeId>>,
) -> Result<Option<Event>> {
    if !image.is_cluster() {
        return Ok(None);
    }
    let requested = config.replication_factor.unwrap_or(1);
    let nodes = assignable_node_count(image);
    if requested > nodes {
        return Err(Error::Other(OtherError::InvalidReplicationFactor { requested, nodes }));
    }
    let count = indexes.end - indexes.start;
    check_capacity(image, codec::partitions_changed_bytes(count, requested))?;

    let min_isr = config.min_insync_replicas.unwrap_or(1);
    let active_nodes = image.active_nodes();
    if assignments.is_empty() {
        assignments = placement::place(image, id, count, requested);
    } else {
        let nodes: Vec<_> = image.assignable_nodes().map(|node| node.registration.id).collect();
        check_assignments(&assignments, count, requested, &nodes)?;
    }
    let mut partitions = Vec::new();
    for (index, replicas) in indexes.zip(assignments) {
        // Every assignment starts with its preferred leader.
        let Some((leader, followers)) = replicas.split_first() else { continue };
        let initial = PartitionImage::new(*leader, followers, LeaderEpoch(0));
        // Take the replicas on fenced nodes out of the ISR.
        let partition = PartitionChange::new(&initial, min_isr, &active_nodes).finish();
        partitions.push((index, partition));
    }
    Ok(Some(Event::PartitionsChanged { id, partitions }))
}

/// Checks that there are `count` assignments, each of which lists `replication_factor` different members of `nodes`.
pub(crate) fn check_assignments(
    assignments: &[Vec<NodeId>],
    count: u32,
    replication_factor: u32,
    nodes: &[NodeId],
) -> Result<()> {
    let invalid = |reason: &str| Err(Error::Other(OtherError::InvalidReassignment { reason: reason.to_owned() }));
    if assignments.len() != count as usize {
        return invalid("there must be one assignment for each new partition");
    }
    for replicas in assignments {
        let usable = nodes.iter().filter(|node| replicas.contains(node)).count();
        if usable == 0 || usable != replicas.len() || usable != replication_factor as usize {
            return invalid("every partition needs the same number of replicas, on different nodes that exist");
        }
    }
    Ok(())
}

pub(crate) fn default_replication_factor(image: &MetadataImage) -> u32 {
    assignable_node_count(image).min(DEFAULT_REPLICATION_FACTOR)
}

/// Returns the default `min.insync.replicas`: 2 if writes can then continue after the failure of one replica, and
/// otherwise 1.
pub(crate) const fn default_min_isr(replication_factor: u32) -> u32 {
    if replication_factor >= 3 { 2 } else { 1 }
}

/// Validates a configuration, and rejects the settings that a cluster does not support.
fn check_config(config: &TopicConfig) -> Result<()> {
    if config.partition.max_message_bytes as usize > ClusterConfig::MAX_BATCH_BYTES {
        let reason = format!("must be at most {} in a cluster", ClusterConfig::MAX_BATCH_BYTES);
        return Err(Error::InvalidConfig { setting: "max_message_bytes", reason });
    }
    config.validate()
}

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
        return codec::partitions_changed_bytes(topic.config.partitions, /* replication_factor */ 1);
    }
    let header_bytes = codec::partitions_changed_bytes(/* partitions */ 0, /* replication_factor */ 0);
    let partition_bytes: u64 = topic.partitions.iter().map(codec::partition_bytes).sum();
    header_bytes + partition_bytes
}

fn assignable_node_count(image: &MetadataImage) -> u32 {
    u32::try_from(image.assignable_nodes().count()).unwrap_or(u32::MAX)
}
