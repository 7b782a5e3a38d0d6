//! Validates decoded events and snapshots: their names, ids, partition counts and replicas.
//!
//! A topic's settings are validated only when its partitions are opened, so a release with stricter checks can still
//! read older events.

use super::names::{check_allowed_topic_name, check_cluster_id, check_topic_id};
use super::{Event, MetadataImage, PartitionImage, Reassignment};
use crate::config::TopicConfig;
use crate::types::{NodeId, TopicId};
use crate::util::collections::SortedSet;

pub(super) fn validate_event(event: &Event) -> Result<(), String> {
    match event {
        Event::Formatted { cluster_id } => validate_cluster_id(cluster_id)?,
        Event::TopicCreated { name, id, .. } => validate_topic(name, *id)?,
        Event::PartitionsAdded { id, total } => {
            check_topic_id(*id)?;
            validate_partition_count(*total)?;
        }
        Event::ConfigChanged { id, .. }
        | Event::TopicDeleted { id }
        | Event::DeletionCompleted { id }
        | Event::LossReportChanged { id, .. } => {
            check_topic_id(*id)?;
        }
        Event::PartitionsChanged { id, partitions } => {
            check_topic_id(*id)?;
            for (_, partition) in partitions {
                validate_partition(partition)?;
            }
        }
        _ => {}
    }
    Ok(())
}

pub(super) fn validate_image(image: &MetadataImage) -> Result<(), String> {
    if let Some(cluster_id) = image.cluster_id() {
        validate_cluster_id(cluster_id)?;
    }
    if image.next_producer_id().0 < 0 {
        return Err("the next producer id is negative".to_owned());
    }
    for topic in image.topics() {
        validate_topic(&topic.name, topic.id)?;
        let expected = if image.is_cluster() { topic.config.partitions } else { 0 };
        if topic.partitions.len() != expected as usize {
            return Err(format!("topic {:?} must list the replicas of {expected} partitions", topic.name));
        }
        for partition in &topic.partitions {
            validate_partition(partition)?;
        }
    }
    for (id, deletion) in image.pending_deletions() {
        validate_topic(&deletion.name, *id)?;
        validate_partition_count(deletion.partitions)?;
    }
    for id in image.recently_deleted() {
        check_topic_id(*id)?;
    }
    Ok(())
}

fn validate_cluster_id(cluster_id: &str) -> Result<(), String> {
    check_cluster_id(cluster_id).map_err(|reason| format!("invalid cluster id {cluster_id:?}: {reason}"))
}

fn validate_topic(name: &str, id: TopicId) -> Result<(), String> {
    check_allowed_topic_name(name).map_err(|reason| format!("invalid topic name {name:?}: {reason}"))?;
    check_topic_id(id).map_err(str::to_owned)
}

fn validate_partition_count(count: u32) -> Result<(), String> {
    let config = TopicConfig::new().partitions(count);
    config.validate_counts().map_err(|(setting, reason)| format!("setting {setting}: {reason}"))
}

pub(super) fn validate_partition(partition: &PartitionImage) -> Result<(), &'static str> {
    let PartitionImage { state, last_known_leader, untrusted_replicas, .. } = partition;
    let replicas = &state.replicas;
    if !is_distinct_subset(replicas, replicas) {
        return Err("a replica is listed twice");
    }
    let candidates = [state.isr.as_slice(), &state.eligible_leaders, untrusted_replicas].concat();
    if !is_distinct_subset(&candidates, replicas) {
        return Err("the in-sync, eligible and untrusted replicas must be disjoint subsets of the replicas");
    }
    if !is_distinct_subset(&[state.isr.as_slice(), &partition.offline_replicas].concat(), replicas) {
        return Err("an offline replica must be a replica outside the ISR");
    }
    if !is_distinct_subset(&partition.suspect_replicas, untrusted_replicas) {
        return Err("a suspect replica must be untrusted");
    }
    let has_valid_leader = match state.leader {
        Some(leader) => leader == *last_known_leader && state.isr.contains(&leader),
        None => state.isr.is_empty() && replicas.contains(last_known_leader),
    };
    if !has_valid_leader {
        return Err("the leader or the last known leader is invalid");
    }
    let Some(reassignment) = &partition.reassignment else { return Ok(()) };
    validate_reassignment(reassignment, replicas)
}

fn validate_reassignment(reassignment: &Reassignment, replicas: &[NodeId]) -> Result<(), &'static str> {
    let Reassignment { target, added, .. } = reassignment;
    if target.is_empty() || !is_distinct_subset(target, replicas) {
        return Err("the target of a reassignment must be a non-empty subset of the replicas");
    }
    let original_count = replicas.len().saturating_sub(added.len());
    let after_originals = replicas.iter().skip(original_count);
    if original_count == 0 || !added.keys().eq(after_originals) {
        return Err("the added replicas must follow the original ones");
    }
    Ok(())
}

/// Returns `true` if `nodes` lists only members of `superset`, and none of them twice.
fn is_distinct_subset(nodes: &[NodeId], superset: &[NodeId]) -> bool {
    let distinct: SortedSet<_> = nodes.iter().copied().collect();
    distinct.len() == nodes.len() && distinct.is_subset(&superset.iter().copied().collect())
}
