//! Handles the commands that reassign partitions (KIP-455), cordon nodes and unregister them. A *cordoned* node
//! receives no new replicas.
//!
//! A reassignment first adds the new replicas. As soon as all of them are in the ISR, it removes the old replicas. Its
//! whole state is part of the partition's metadata, so it continues after a controller failover.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use super::partition::PartitionChange;
use super::replicated_topics::{check_capacity, default_min_isr, default_replication_factor};
use super::{
    ControllerResult, Event, MetadataImage, NodeImage, PartitionImage, Reply, TopicImage, codec, is_internal,
    leadership, planner,
};
use crate::error::{Error, Result};
use crate::types::{NodeId, TopicPartition};

/// For each partition in `targets`, starts or replaces its reassignment, or cancels it if the target is `None`.
pub(super) fn alter(
    image: &MetadataImage,
    targets: &BTreeMap<TopicPartition, Option<Vec<NodeId>>>,
    throttle: Option<NonZeroU64>,
) -> ControllerResult {
    let active_nodes = image.active_nodes();
    let (mut topics, mut added_bytes) = (BTreeMap::<_, Vec<_>>::new(), 0);
    for (name, target) in targets {
        let (topic, current) = find_partition(image, name)?;
        let mut change = PartitionChange::new(current, topic.min_insync_replicas(), &active_nodes);
        if let Some(target) = target {
            check_target(image, topic, current, target)
                .map_err(|reason| invalid(format!("cannot reassign {name}: {reason}")))?;
            change.reassign(target, throttle, image.version().saturating_add(1));
        } else if !change.cancel_reassignment() {
            return Err(invalid(format!(
                "cannot cancel the reassignment of {name}: too few of its original replicas are in sync; \
                 wait for them, or reassign it to other nodes"
            )));
        }
        let next = change.finish();
        if next != *current {
            added_bytes += codec::partition_bytes(&next).saturating_sub(codec::partition_bytes(current));
            topics.entry(topic.id).or_default().push((name.partition, next));
        }
    }
    if added_bytes > 0 {
        check_capacity(image, added_bytes)?;
    }
    let events = topics.into_iter().map(|(id, partitions)| Event::PartitionsChanged { id, partitions });
    Ok((events.collect(), Reply::Done))
}

fn find_partition<'a>(image: &'a MetadataImage, name: &TopicPartition) -> Result<(&'a TopicImage, &'a PartitionImage)> {
    let topic = image.topic(&name.topic).ok_or_else(|| Error::UnknownTopic { name: name.topic.clone() })?;
    let partition = topic.partitions.get(name.partition as usize).ok_or_else(|| Error::UnknownPartition {
        topic: name.topic.clone(),
        partition: name.partition,
        partitions: topic.config.partitions,
    })?;
    Ok((topic, partition))
}

fn check_target(
    image: &MetadataImage,
    topic: &TopicImage,
    partition: &PartitionImage,
    target: &[NodeId],
) -> std::result::Result<(), String> {
    let mut seen = BTreeSet::new();
    for &id in target {
        let problem = match image.node(id) {
            None => "is not registered",
            Some(node) if node.registration.client_only => "is client-only",
            _ if !seen.insert(id) => "is listed twice",
            _ if image.is_cordoned(id) && !partition.state.replicas.contains(&id) => {
                "is cordoned; call `uncordon_node` first"
            }
            _ => continue,
        };
        return Err(format!("node {id} {problem}"));
    }
    let (count, min_isr) = (target.len(), topic.min_insync_replicas());
    let shrinks_internal_topic = is_internal(&topic.name) && count < partition.target_replicas().len();
    match () {
        () if count == 0 => Err("the last replica cannot be removed".to_owned()),
        () if count < min_isr as usize => {
            Err(format!("a replication factor of {count} is below `min_insync_replicas` ({min_isr}); lower that first"))
        }
        () if shrinks_internal_topic && count < default_replication_factor(image) as usize => {
            Err("an internal topic has a replica on each node, up to three; cordon the nodes to remove first"
                .to_owned())
        }
        () => Ok(()),
    }
}

/// Gives the default replication factor to internal topics that were created with fewer nodes.
pub(super) fn grow_internal_topics(image: &MetadataImage) -> Vec<Event> {
    let default = default_replication_factor(image);
    let topics_to_grow =
        || image.topics().filter(|topic| topic.replication_factor() < default && is_internal(&topic.name));
    let mut partitions = topics_to_grow().flat_map(|topic| &topic.partitions);
    if partitions.any(|partition| partition.target_replicas().len() < default as usize) {
        let targets = planner::plan_internal_topics(image).into_iter().map(|(name, target)| (name, Some(target)));
        // Ignore a failure, such as the metadata becoming too large. The topics then keep their current replicas.
        return alter(image, &targets.collect(), None).map_or_else(|_| Vec::new(), |(events, _)| events);
    }
    // Earlier releases of this crate added replicas to internal topics without a reassignment. Raise the replication
    // factor of such a topic once those replicas are in sync.
    let is_in_sync = |topic: &&TopicImage| topic.partitions.iter().all(|it| it.state.isr.len() >= default as usize);
    topics_to_grow().filter(is_in_sync).flat_map(|topic| update_replica_counts(image, topic)).collect()
}

/// Finds the topics in which `events` change a partition's replica count, and appends the events that update their
/// replication factors.
pub(super) fn update_resized_topics(image: &MetadataImage, events: &mut Vec<Event>) {
    let resized_topic = |event: &Event| {
        let Event::PartitionsChanged { id, partitions } = event else { return None };
        let is_resized = |(index, new): &(u32, PartitionImage)| {
            image
                .partition(*id, *index)
                .is_some_and(|old| old.assigned_replicas().len() != new.assigned_replicas().len())
        };
        partitions.iter().any(is_resized).then_some(*id)
    };
    let resized: BTreeSet<_> = events.iter().filter_map(resized_topic).collect();
    if resized.is_empty() {
        return;
    }
    let mut next = image.clone();
    for event in &*events {
        next.apply_event(event);
    }
    let topics = resized.into_iter().filter_map(|id| next.topic_by_id(id));
    events.extend(topics.flat_map(|topic| update_replica_counts(&next, topic)));
}

/// Sets a topic's replication factor to the lowest replica count of its partitions. The default of
/// `min.insync.replicas` depends on the replication factor. If that default rises, the topic's setting is raised to it
/// as well.
///
/// Replicas that a running reassignment has added are not counted, so that a raised `min.insync.replicas` never blocks
/// writes while those replicas catch up.
fn update_replica_counts(image: &MetadataImage, topic: &TopicImage) -> Vec<Event> {
    let counts = topic.partitions.iter().map(|partition| partition.assigned_replicas().len());
    let factor = counts.min().and_then(|count| u32::try_from(count).ok());
    let Some(factor) = factor.filter(|factor| *factor != topic.replication_factor()) else { return Vec::new() };
    let default = default_min_isr(factor);
    let raises_min_isr = default > default_min_isr(topic.replication_factor()).max(topic.min_insync_replicas())
        && topic.partitions.iter().all(|partition| partition.target_replicas().len() >= default as usize);
    let min_isr = if raises_min_isr { default } else { topic.min_insync_replicas() };
    let config = topic.config.clone().replication_factor(factor).min_insync_replicas(min_isr);
    let mut events = vec![Event::ConfigChanged { id: topic.id, config }];
    if raises_min_isr {
        events.extend(leadership::change_min_isr(image, topic, min_isr));
    }
    events
}

pub(super) fn cordon(image: &MetadataImage, node: NodeId, is_cordoned: bool) -> ControllerResult {
    find_node(image, node)?;
    let event = (image.is_cordoned(node) != is_cordoned).then_some(Event::NodeCordoned { node, is_cordoned });
    Ok((event.into_iter().collect(), Reply::Done))
}

pub(super) fn unregister(image: &MetadataImage, node: NodeId) -> ControllerResult {
    if image.unregistered_nodes().contains_key(&node) {
        return Ok((Vec::new(), Reply::Done));
    }
    let registered = find_node(image, node)?;
    let partitions = image.topics().flat_map(|topic| &topic.partitions);
    let replicas = partitions.filter(|partition| partition.state.replicas.contains(&node)).count();
    if replicas > 0 {
        return Err(invalid(format!(
            "cannot unregister node {node}: it holds {replicas} replicas; \
             call `drain_node` and `wait_for_reassignments` first"
        )));
    }
    if registered.is_active() {
        return Err(invalid(format!("cannot unregister node {node}: it is still active; close it first")));
    }
    Ok((vec![Event::NodeUnregistered { node, directory_id: registered.registration.directory_id }], Reply::Done))
}

fn find_node(image: &MetadataImage, id: NodeId) -> Result<&NodeImage> {
    image.node(id).ok_or_else(|| invalid(format!("node {id} is not registered")))
}

const fn invalid(reason: String) -> Error {
    Error::InvalidReassignment { reason }
}
