//! The parts of creating and configuring a topic that apply only in a cluster.

use std::ops::Range;

use super::entry_size::{check_capacity, partitions_changed_bytes};
use super::{ControllerResult, Event, MetadataImage, PartitionImage, Reply, TopicImage, is_internal, placement};
use crate::config::{ClusterConfig, TopicConfig, default_min_isr};
use crate::error::{Error, Result};
use crate::ids::MetadataLogId;
use crate::types::{LeaderEpoch, NodeId, TopicId};

const DEFAULT_REPLICATION_FACTOR: u32 = 3;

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
    check_capacity(image, /* added_bytes */ 0)?;
    // No node is active yet, so `node` becomes an eligible leader (KIP-966), which is elected once it is active.
    let in_sync = PartitionImage::new(node, /* followers */ &[], leader_epoch);
    let partition = in_sync.with_active_nodes(&[], /* min_isr */ 1);
    let mut events = vec![Event::ClusterEnabled { log_id }];
    for topic in image.topics() {
        check_config(&topic.config).map_err(|error| match error {
            Error::InvalidConfig { setting, reason } => {
                Error::InvalidConfig { setting, reason: format!("{reason}; reconfigure topic {:?} first", topic.name) }
            }
            other => other,
        })?;
        // A topic from a cluster's backup has one replica here. It is flagged to regain the others as nodes join.
        if let Some(config) = image.config_awaiting_replicas(topic) {
            events.push(Event::ConfigChanged { id: topic.id, config });
        }
        let partitions = (0..topic.config.partitions).map(|index| (index, partition.clone())).collect();
        events.push(Event::PartitionsChanged { id: topic.id, partitions });
    }
    Ok((events, Reply::Done))
}

/// Fills in the default replication factor and minimum ISR size of a new topic.
pub(super) fn resolve_new_config(image: &MetadataImage, name: &str, config: TopicConfig) -> Result<TopicConfig> {
    let replication_factor = match config.replication_factor {
        Some(requested) => requested,
        // An internal topic gains replicas by itself when more nodes can receive them.
        None if is_internal(name) => internal_replication_factor(image).max(1),
        None => choose_replication_factor(image, config.min_insync_replicas.unwrap_or(1))?,
    };
    // An application's topic keeps its default factor when more nodes join. If that factor is below three, flag the
    // topic for `check_default_factor`.
    let keeps_default_factor = config.replication_factor.is_none() && !is_internal(name);
    let min_isr = config.min_insync_replicas.unwrap_or(default_min_isr(replication_factor));
    let mut config = config.with_replica_counts(replication_factor, min_isr);
    config.has_reduced_default_factor = keeps_default_factor && replication_factor < DEFAULT_REPLICATION_FACTOR;
    check_config(&config)?;
    Ok(config)
}

/// Returns the replication factor of a new topic that names none. Fenced nodes count, and so do *cordoned* ones, which
/// receive no new replicas. Otherwise, a topic that is created during an outage or maintenance would keep a low factor.
pub(crate) fn default_replication_factor(image: &MetadataImage) -> u32 {
    data_node_count(image).min(DEFAULT_REPLICATION_FACTOR)
}

fn data_node_count(image: &MetadataImage) -> u32 {
    let data_nodes = image.nodes().filter(|node| !node.registration.client_only);
    u32::try_from(data_nodes.count()).unwrap_or(u32::MAX)
}

/// Returns the default replication factor, raised to `min_isr` if necessary.
fn choose_replication_factor(image: &MetadataImage, min_isr: u32) -> Result<u32> {
    let nodes = data_node_count(image);
    // A cluster that cannot hold even one replica gets its error from `create_partitions`.
    if min_isr > 1 && min_isr > nodes {
        let reason =
            format!("{min_isr} exceeds the {nodes} nodes that can hold replicas; lower it or start more nodes");
        return Err(Error::InvalidConfig { setting: "min_insync_replicas", reason });
    }
    Ok(default_replication_factor(image).max(min_isr))
}

/// Fails if a topic was created with fewer than three replicas, although nobody has asked for that. A restored topic
/// passes, because it gains its replicas by itself.
pub(crate) fn check_default_factor(image: &MetadataImage, topic: &TopicImage) -> Result<()> {
    if !topic.config.has_reduced_default_factor || image.awaited_replicas(topic).is_some() {
        return Ok(());
    }
    let name = &topic.name;
    let replicas = topic.replication_factor();
    let reason = format!(
        "topic {name:?} has a replication factor of only {replicas}, because no more nodes had joined when it was \
         created; raise the factor with `Cluster::set_replication_factor`, or accept it by naming it in \
         `Log::set_topic_config`"
    );
    Err(Error::InvalidConfig { setting: "replication_factor", reason })
}

/// Fills in and validates the replacement for a topic's configuration.
pub(super) fn resolve_changed_config(topic: &TopicImage, config: TopicConfig) -> Result<TopicConfig> {
    let config = config.inherit_replica_counts(&topic.config);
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

/// Assigns replicas to the new partitions in `indexes`. The defaults in `config` must already be filled in. If
/// `assignments` is empty, the controller chooses the replicas.
pub(super) fn create_partitions(
    image: &MetadataImage,
    id: TopicId,
    config: &TopicConfig,
    indexes: Range<u32>,
    mut assignments: Vec<Vec<NodeId>>,
) -> Result<Event> {
    let requested = config.replication_factor.unwrap_or(1);
    let nodes = assignable_node_count(image);
    if requested > nodes {
        return Err(Error::InvalidReplicationFactor { requested, nodes });
    }
    let count = indexes.end - indexes.start;
    check_capacity(image, partitions_changed_bytes(count, requested))?;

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
        let in_sync = PartitionImage::new(*leader, followers, LeaderEpoch(0));
        partitions.push((index, in_sync.with_active_nodes(&active_nodes, min_isr)));
    }
    Ok(Event::PartitionsChanged { id, partitions })
}

/// Checks that there are `count` assignments, each of which lists `replication_factor` different members of `nodes`.
pub(crate) fn check_assignments(
    assignments: &[Vec<NodeId>],
    count: u32,
    replication_factor: u32,
    nodes: &[NodeId],
) -> Result<()> {
    let invalid = |reason: &str| Err(Error::InvalidReassignment { reason: reason.to_owned() });
    if assignments.len() != count as usize {
        return invalid("there must be one assignment for each new partition");
    }
    for replicas in assignments {
        let has_right_count = !replicas.is_empty() && replicas.len() == replication_factor as usize;
        // A duplicate or unknown node makes this count too low.
        let distinct_known_nodes = nodes.iter().filter(|node| replicas.contains(node)).count();
        if !has_right_count || distinct_known_nodes != replicas.len() {
            return invalid("every partition needs the same number of replicas, on different nodes that exist");
        }
    }
    Ok(())
}

/// Returns the replication factor to which the controller grows `topic` now, if it grows by itself.
///
/// Internal topics grow by themselves, and so do topics that were restored from a cluster's backup with one replica. A
/// restored topic grows in one step, once the cluster can hold all its original replicas. It cannot grow gradually,
/// because the first change of its factor would end its automatic growth.
pub(super) fn automatic_factor(image: &MetadataImage, topic: &TopicImage) -> Option<u32> {
    if let Some(original) = image.awaited_replicas(topic) {
        let has_enough_nodes = assignable_node_count(image) >= original.factor;
        return has_enough_nodes.then_some(original.factor);
    }
    is_internal(&topic.name).then(|| internal_replication_factor(image))
}

/// Returns the number of replicas that the internal topics should have now.
pub(crate) fn internal_replication_factor(image: &MetadataImage) -> u32 {
    assignable_node_count(image).min(DEFAULT_REPLICATION_FACTOR)
}

/// Validates a configuration, and rejects the settings that a cluster does not support.
fn check_config(config: &TopicConfig) -> Result<()> {
    if config.partition.max_message_bytes as usize > ClusterConfig::MAX_BATCH_BYTES {
        let reason = format!("must be at most {} in a cluster", ClusterConfig::MAX_BATCH_BYTES);
        return Err(Error::InvalidConfig { setting: "max_message_bytes", reason });
    }
    config.validate()
}

/// Counts the nodes that may receive new replicas: those that are neither client-only nor cordoned.
fn assignable_node_count(image: &MetadataImage) -> u32 {
    u32::try_from(image.assignable_nodes().count()).unwrap_or(u32::MAX)
}
