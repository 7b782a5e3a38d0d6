//! Validates decoded events and snapshots: their names, ids, partition counts and replicas.
//!
//! A topic's settings are validated only when its partitions are opened, so a release with stricter checks can still
//! read older events.

use super::names::{check_allowed_topic_name, check_cluster_id, check_topic_id};
use super::partition::validate_partition;
use super::{Event, MetadataImage};
use crate::config::TopicConfig;
use crate::types::TopicId;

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
