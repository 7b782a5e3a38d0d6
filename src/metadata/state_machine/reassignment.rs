//! Handles the commands that reassign partitions (KIP-455), cordon nodes and unregister them. A *cordoned* node
//! receives no new replicas.
//!
//! A reassignment first adds the new replicas. It removes the old ones once all new ones are in the ISR, and the leader
//! has confirmed that the remaining replicas have synced and verified their logs. Its whole state is part of the
//! partition's metadata, so it continues after a controller failover.

use std::num::NonZeroU64;

use super::entry_size::{check_capacity, partition_bytes};
use super::partition::PartitionChange;
use super::replicated_topics::{automatic_factor, internal_replication_factor};
use super::{
    ControllerResult, Event, MetadataImage, NodeImage, PartitionImage, Reply, TopicImage, is_internal, leadership,
    planner,
};
use crate::config::default_min_isr;
use crate::error::{Error, Result};
use crate::types::{NodeId, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// For each partition in `targets`, starts or replaces its reassignment, or cancels it if the target is `None`.
pub(super) fn alter(
    image: &MetadataImage,
    targets: &SortedMap<TopicPartition, Option<Vec<NodeId>>>,
    throttle: Option<NonZeroU64>,
) -> ControllerResult {
    let active_nodes = image.active_nodes();
    let mut topics: SortedMap<TopicId, Vec<(u32, PartitionImage)>> = SortedMap::new();
    let mut added_bytes = 0;
    let next_version = image.version().saturating_add(1);
    for (name, target) in targets {
        let (topic, current) = find_partition(image, name)?;
        let mut change = PartitionChange::new(current, topic.min_insync_replicas(), &active_nodes);
        if let Some(target) = target {
            check_target(image, topic, current, target)
                .map_err(|reason| invalid(format!("cannot reassign {name}: {reason}")))?;
            change.reassign(target, throttle, next_version);
        } else {
            let is_cancelled = change.cancel_reassignment(next_version);
            if !is_cancelled {
                return Err(invalid(format!(
                    "cannot cancel the reassignment of {name}: too few of its original replicas are in sync; \
                     wait for them, or reassign it to other nodes"
                )));
            }
        }
        let next = change.finish();
        if next != *current {
            added_bytes += partition_bytes(&next).saturating_sub(partition_bytes(current));
            topics.entry(topic.id).or_default().push((name.partition, next));
        }
    }
    if added_bytes > 0 {
        check_capacity(image, added_bytes)?;
    }
    let mut events = Vec::new();
    for (id, partitions) in topics {
        events.push(Event::PartitionsChanged { id, partitions });
    }
    Ok((events, Reply::Done))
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
    let mut seen = SortedSet::new();
    for &id in target {
        let Some(node) = image.node(id) else { return Err(format!("node {id} is not registered")) };
        if node.registration.client_only {
            return Err(format!("node {id} is client-only"));
        }
        let is_first_occurrence = seen.insert(id);
        if !is_first_occurrence {
            return Err(format!("node {id} is listed twice"));
        }
        if image.is_cordoned(id) && !partition.state.replicas.contains(&id) {
            return Err(format!("node {id} is cordoned; uncordon it first"));
        }
    }

    let count = target.len();
    if count == 0 {
        return Err("the last replica cannot be removed".to_owned());
    }
    let min_isr = topic.min_insync_replicas();
    if count < min_isr as usize {
        return Err(format!(
            "a replication factor of {count} is below min.insync.replicas ({min_isr}); lower that first"
        ));
    }
    let shrinks_internal_topic = is_internal(&topic.name) && count < partition.target_replicas().len();
    if shrinks_internal_topic && count < internal_replication_factor(image) as usize {
        let reason = "an internal topic has a replica on each node, up to three; cordon the nodes to remove first";
        return Err(reason.to_owned());
    }
    Ok(())
}

/// Adds replicas to the internal topics that were created with fewer nodes, and to the topics of a restored cluster.
pub(super) fn grow_topics(image: &MetadataImage) -> Vec<Event> {
    let lacks_replicas = |topic: &TopicImage| {
        let Some(factor) = automatic_factor(image, topic) else { return false };
        let mut counts = topic.partitions.iter().map(|partition| partition.target_replicas().len());
        topic.replication_factor() < factor && counts.any(|count| count < factor as usize)
    };
    if !image.topics().any(lacks_replicas) {
        return Vec::new();
    }
    let plan = planner::plan_growth(image);
    let targets = plan.into_iter().map(|(name, target)| (name, Some(target))).collect();
    match alter(image, &targets, /* throttle */ None) {
        Ok((events, _)) => events,
        // Ignore a failure, such as the metadata becoming too large. The topics then keep their current replicas.
        Err(_) => Vec::new(),
    }
}

/// Finds the topics in which `events` change a partition's replica count, and appends the events that update their
/// replication factors.
pub(super) fn update_resized_topics(image: &MetadataImage, events: &mut Vec<Event>) {
    let resized = resized_topics(image, events);
    if resized.is_empty() {
        return;
    }
    let mut next = image.clone();
    for event in &*events {
        next.apply_event(event);
    }
    for id in resized {
        if let Some(topic) = next.topic_by_id(id) {
            events.extend(update_replica_counts(&next, topic));
        }
    }
}

/// Returns the topics in which `events` change the replica count of an existing partition.
fn resized_topics(image: &MetadataImage, events: &[Event]) -> SortedSet<TopicId> {
    let mut resized = SortedSet::new();
    for event in events {
        let Event::PartitionsChanged { id, partitions } = event else { continue };
        for (index, new) in partitions {
            let Some(old) = image.partition(*id, *index) else { continue };
            if old.assigned_replicas().len() != new.assigned_replicas().len() {
                resized.insert(*id);
                break;
            }
        }
    }
    resized
}

/// Sets a topic's replication factor to the lowest replica count of its partitions, and raises `min.insync.replicas` if
/// the new factor calls for that. It never lowers `min.insync.replicas`.
///
/// Replicas that a running reassignment has added are not counted, so that a raised `min.insync.replicas` never blocks
/// writes while those replicas catch up.
fn update_replica_counts(image: &MetadataImage, topic: &TopicImage) -> Vec<Event> {
    let counts = topic.partitions.iter().map(|partition| partition.assigned_replicas().len());
    let Some(lowest_count) = counts.min() else { return Vec::new() };
    let Ok(factor) = u32::try_from(lowest_count) else { return Vec::new() };
    if factor == topic.replication_factor() {
        return Vec::new();
    }

    let raised = raised_min_isr(topic, factor);
    let min_isr = raised.unwrap_or(topic.min_insync_replicas());
    let config = topic.config.clone().with_replica_counts(factor, min_isr);
    let mut events = vec![Event::ConfigChanged { id: topic.id, config }];
    if let Some(min_isr) = raised
        && let Some(event) = leadership::change_min_isr(image, topic, min_isr)
    {
        events.push(event);
    }
    events
}

/// Returns the higher `min.insync.replicas` that the topic gets with the replication factor `factor`, or `None` if the
/// setting stays as it is.
///
/// Suppose that the factor grows from 2 to 3. A topic that uses the default goes from 1 to 2, as the default does. A
/// topic whose application has requested 1 stays at 1.
fn raised_min_isr(topic: &TopicImage, factor: u32) -> Option<u32> {
    let default_rises = default_min_isr(factor) > default_min_isr(topic.replication_factor());
    let wanted = match topic.config.requested_min_insync_replicas() {
        Some(requested) => requested.min(factor),
        None if default_rises => default_min_isr(factor),
        None => return None,
    };
    // A running reassignment may be about to leave a partition with fewer than `factor` replicas.
    let keeps_enough_replicas =
        topic.partitions.iter().all(|partition| partition.target_replicas().len() >= wanted as usize);
    (wanted > topic.min_insync_replicas() && keeps_enough_replicas).then_some(wanted)
}

pub(super) fn cordon(image: &MetadataImage, node: NodeId, is_cordoned: bool) -> ControllerResult {
    find_node(image, node)?;
    if image.is_cordoned(node) == is_cordoned {
        return Ok((Vec::new(), Reply::Done));
    }
    Ok((vec![Event::NodeCordoned { node, is_cordoned }], Reply::Done))
}

pub(super) fn unregister(image: &MetadataImage, node: NodeId) -> ControllerResult {
    if image.unregistered_nodes().contains_key(&node) {
        return Ok((Vec::new(), Reply::Done));
    }
    let registered = find_node(image, node)?;
    let replicas = image.count_partitions(&|partition| partition.state.replicas.contains(&node));
    if replicas > 0 {
        return Err(invalid(format!(
            "cannot unregister node {node}: it holds {replicas} replicas; \
             drain it and wait for the reassignments first"
        )));
    }
    if registered.is_active() {
        return Err(invalid(format!("cannot unregister node {node}: it is still active; close it first")));
    }
    let directory_id = Some(registered.registration.directory_id);
    Ok((vec![Event::NodeUnregistered { node, directory_id }], Reply::Done))
}

fn find_node(image: &MetadataImage, id: NodeId) -> Result<&NodeImage> {
    image.node(id).ok_or_else(|| invalid(format!("node {id} is not registered")))
}

const fn invalid(reason: String) -> Error {
    Error::InvalidReassignment { reason }
}
