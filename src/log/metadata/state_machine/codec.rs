//! Validates stored events and snapshots, and bounds their sizes. The declarations of [`Event`] and [`MetadataImage`]
//! give their layouts.
//!
//! Decoding validates names, ids, replicas, the partition count and the replication factor. The rest of a topic's
//! configuration is validated when its partitions are opened, so a release with stricter checks can still read older
//! events.

use std::path::Path;

use bytes::Bytes;

use super::image::capacity;
use super::names::{check_allowed_topic_name, check_cluster_id, check_topic_id};
use super::{Event, MetadataImage, PartitionImage, Reassignment};
use crate::config::{StoredTopicConfig, TopicConfig};
use crate::error::{Error, TierProblem};
use crate::protocol::schema::layout;
use crate::protocol::{DecodeError, Decoder, Encoder, Field, Initial, stored, structs};
use crate::storage::checkpoint::{ParseError, framed};
use crate::types::{NodeId, TopicId};
use crate::util::collections::SortedSet;

const SNAPSHOT_VERSION: u16 = 4;

/// The reason why a build without the feature `tiering` cannot decode the metadata of a tiered log.
const NEEDS_TIERING: &str = "the log uses tiered storage, but this build lacks the feature `tiering`";

/// The largest size of an [`Event::PartitionsChanged`] in a log entry, without its partitions.
const EVENT_HEADER_BYTES: u64 = 25;
/// The size of a partition in that event, without its replicas and its reassignment.
const PARTITION_HEADER_BYTES: u64 = 33;
/// A node's id is in at most four lists: it can be a replica that is untrusted, suspect and offline.
const MAX_REPLICA_BYTES: u64 = 16;

layout!(StoredTopicConfig: partitions, replication_factor, min_insync_replicas, defaults, overrides);

impl Initial for TopicConfig {
    const INITIAL: Self = Self::new();
}

/// Settings are stored as text under their Kafka names, so adding one does not change the layout. An unknown setting is
/// rejected, because ignoring it could change how records are retained.
impl Field for TopicConfig {
    fn write(&self, encoder: &mut Encoder) {
        self.to_stored().write(encoder);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let mut stored = StoredTopicConfig::INITIAL;
        stored.read(decoder)?;
        *self = Self::from_stored(stored).map_err(|error| decoder.reject(error.to_string()))?;
        if self.tiering.is_enabled {
            require_tiering().map_err(|reason| decoder.reject(reason.to_owned()))?;
        }
        Ok(())
    }
}

/// Returns the size that an [`Event::PartitionsChanged`] can reach in a log entry, unless partitions are reassigned.
pub(super) fn partitions_changed_bytes(partitions: u32, replication_factor: u32) -> u64 {
    let bytes_per_partition = PARTITION_HEADER_BYTES + MAX_REPLICA_BYTES * u64::from(replication_factor);
    EVENT_HEADER_BYTES + u64::from(partitions) * bytes_per_partition
}

/// Returns the size that one partition can reach in an [`Event::PartitionsChanged`], until it is reassigned again.
pub(super) fn partition_bytes(partition: &PartitionImage) -> u64 {
    let mut bytes = PARTITION_HEADER_BYTES + MAX_REPLICA_BYTES * partition.state.replicas.len() as u64;
    if let Some(reassignment) = &partition.reassignment {
        bytes += stored::size(reassignment);
    }
    bytes
}

/// Fails if `events`, or the image that results from them, could not be read back.
pub(super) fn check_storable(image: &MetadataImage, events: &[Event]) -> Result<(), Error> {
    if !events.iter().all(|event| stored::fits(event)) {
        return Err(Error::Internal { reason: "a number does not fit its field in the metadata log" });
    }
    capacity::check(image, events)
}

pub(super) fn decode_event(bytes: &[u8]) -> Result<Event, String> {
    let event = stored::decode(bytes)?;
    validate_event(&event)?;
    Ok(event)
}

pub(super) fn encode_snapshot(image: &MetadataImage) -> Vec<u8> {
    framed::frame(SNAPSHOT_VERSION, &stored::encode(image))
}

pub(super) fn decode_snapshot(bytes: &[u8]) -> Result<MetadataImage, String> {
    let content = framed::unframe(&Bytes::copy_from_slice(bytes), SNAPSHOT_VERSION).map_err(|error| match error {
        ParseError::UnsupportedVersion { found, known } => {
            format!("unsupported snapshot version {found}: expected {known}")
        }
        ParseError::Malformed(reason) => reason,
    })?;
    let mut image = MetadataImage::default();
    stored::decode_into(&mut image, content)?;
    image.finish_restore()?;
    validate_image(&image)?;
    Ok(image)
}

/// Returns the error to report if decoding has failed for `reason` only because this build lacks a feature.
pub(crate) fn missing_feature_error(directory: &Path, reason: &str) -> Option<Error> {
    if reason != NEEDS_TIERING {
        return None;
    }
    let detail = "the log uses tiered storage".to_owned();
    Some(Error::Tier { location: directory.display().to_string(), problem: TierProblem::FeatureDisabled, detail })
}

fn validate_event(event: &Event) -> Result<(), String> {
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
        Event::Tier(_) => require_tiering()?,
        _ => {}
    }
    Ok(())
}

fn validate_image(image: &MetadataImage) -> Result<(), String> {
    if image.bucket.is_some() {
        require_tiering()?;
    }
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

const fn require_tiering() -> Result<(), &'static str> {
    if cfg!(feature = "tiering") { Ok(()) } else { Err(NEEDS_TIERING) }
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

fn validate_partition(partition: &PartitionImage) -> Result<(), &'static str> {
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
    match &partition.reassignment {
        Some(reassignment) => validate_reassignment(reassignment, replicas),
        None => Ok(()),
    }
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
