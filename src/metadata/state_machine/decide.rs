//! Validates controller commands and turns them into events and a reply, without changing persistent state.
//!
//! The image is mutable only because some commands update the nodes' heartbeat sessions, which are not stored.

use super::names::{
    check_allowed_topic_name, check_cluster_id, check_portable_topic_name, check_topic_id, is_internal, names_collide,
};
use super::{
    Command, ControllerResult, Event, MetadataImage, PRODUCER_ID_BLOCK_SIZE, Reply, SettingChange, Settings,
    TopicImage, election, leadership, loss, membership, reassignment, replicated_topics, tier_commands,
};
use crate::clock::MonotonicTime;
use crate::config::{CleanupPolicy, ConfigDifference, TopicConfig, invalid_setting};
use crate::error::{Error, OtherError, Result};
use crate::types::{LeaderEpoch, NodeId, ProducerId, TopicId};

pub(super) fn decide(image: &mut MetadataImage, now: MonotonicTime, command: Command) -> ControllerResult {
    match command {
        Command::Format { cluster_id } => format_cluster(image, cluster_id),
        Command::RecordElection { incarnation_id } => {
            Ok((vec![Event::ControllerElected { incarnation_id }], Reply::Done))
        }
        Command::FinishRestore { first_leader_epoch, min_producer_id } => {
            Ok((finish_restore(first_leader_epoch, min_producer_id), Reply::Done))
        }
        Command::EnableCluster { log_id, node, leader_epoch } => {
            replicated_topics::enable_cluster(image, log_id, node, leader_epoch)
        }
        Command::ConvertToCluster { cluster_id, log_id, node, leader_epoch, min_producer_id } => {
            check_cluster_id(&cluster_id).map_err(|reason| Error::InvalidName { name: cluster_id.clone(), reason })?;
            let (mut events, reply) = replicated_topics::enable_cluster(image, log_id, node, leader_epoch)?;
            events.push(Event::Formatted { cluster_id });
            events.push(Event::ProducerIdsAllocated { next: min_producer_id });
            Ok((events, reply))
        }
        // A topic with the same name and id was created by an earlier attempt of this command.
        Command::CreateTopic { name, id, .. } | Command::EnsureTopic { name, id, .. }
            if image.is_cluster() && image.topic_name(id) == Some(name.as_str()) =>
        {
            Ok((Vec::new(), Reply::Created { id }))
        }
        Command::CreateTopic { name, id, config, assignments } => {
            check_name_and_id(image, &name, id)?;
            reject_internal(&name)?;
            create_topic(image, name, id, config, assignments)
        }
        Command::EnsureTopic { name, id, config } => match image.topic(&name) {
            Some(topic) => compare_with_existing(image, topic, config),
            None => decide(image, now, Command::CreateTopic { name, id, config, assignments: Vec::new() }),
        },
        Command::EnsureInternalTopic { name, id, config } => match image.topic(&name) {
            Some(topic) => Ok((Vec::new(), Reply::AlreadyExists { id: topic.id, differences: Vec::new() })),
            None => create_topic(image, name, id, config, Vec::new()),
        },
        Command::DeleteTopic { name } => delete_topic(image, existing_topic(image, &name)?),
        Command::DeleteTopicById { id } | Command::UnfollowTopic { id } => match image.topic_by_id(id) {
            Some(topic) => delete_topic(image, topic),
            None => Ok((Vec::new(), Reply::Conflict)),
        },
        Command::AddPartitions { name, total, assignments } => add_partitions(image, &name, total, assignments),
        Command::SetTopicConfig { name, config } => set_topic_config(image, existing_topic(image, &name)?, config),
        Command::UpdateTopicConfig { name, fingerprint, config } => {
            let topic = existing_topic(image, &name)?;
            if topic.config.fingerprint() != fingerprint {
                return Ok((Vec::new(), Reply::Conflict));
            }
            set_topic_config(image, topic, config)
        }
        Command::ImportTopic { name, id, partitions } => import_topic(image, name, id, partitions),
        Command::CompleteDeletion { id } => Ok((complete_deletion(image, id), Reply::Done)),
        Command::AllocateProducerIds { min_id } => allocate_producer_ids(image, min_id),
        Command::ChangeSettings { changes } => change_settings(image, &changes),
        Command::CountPartitions { name } => {
            let count = image.topic(&name).map_or(0, |topic| topic.config.partitions);
            Ok((Vec::new(), Reply::PartitionCount { count }))
        }
        Command::RegisterNode { registration, previous_run } => {
            membership::register(image, now, registration, previous_run)
        }
        Command::Heartbeat(heartbeat) => membership::heartbeat(image, now, &heartbeat),
        Command::FenceExpiredNodes => Ok((membership::fence_expired(image, now), Reply::Done)),
        Command::AlterReassignments { targets, throttle } => reassignment::alter(image, &targets, throttle),
        Command::CordonNode { node, is_cordoned } => reassignment::cordon(image, node, is_cordoned),
        Command::UnregisterNode { node } => reassignment::unregister(image, node),
        Command::AlterPartition { node, node_epoch, changes } => {
            leadership::alter_partition(image, node, node_epoch, &changes)
        }
        Command::ReportReplicas { node, node_epoch, reports } => {
            leadership::report_replicas(image, node, node_epoch, &reports)
        }
        Command::ElectByLogs { comparisons, accepts_loss } => {
            Ok((election::elect_by_logs(image, &comparisons, accepts_loss), Reply::Done))
        }
        Command::ReportDivergence { partition, follower, leader_epoch, offsets } => {
            let events = loss::report_divergence(image, partition, follower, leader_epoch, &offsets);
            Ok((events, Reply::Done))
        }
        Command::ReportLoss { partition, epoch, first_offset, end_offset } => {
            Ok((loss::report_loss(image, partition, epoch, first_offset, end_offset), Reply::Done))
        }
        Command::AcknowledgeLoss { partition, epoch } => {
            Ok((loss::acknowledge_loss(image, partition, epoch), Reply::Done))
        }
        Command::AttachBucket { identity } => Ok((tier_commands::attach_bucket(image, identity), Reply::Done)),
        #[cfg(feature = "tiering")]
        Command::RestoreTopic(topic) => restore_topic(image, *topic),
        Command::AssignMissingTiers { seed } => Ok((tier_commands::assign_missing_tiers(image, seed), Reply::Done)),
        Command::ConfirmCatalog { deleted } => Ok((tier_commands::confirm_catalog(image, &deleted), Reply::Done)),
        Command::ElectPreferredLeaders { partitions: None } => {
            Ok(leadership::elect_preferred_leaders(image, |_, _| true))
        }
        Command::ElectPreferredLeaders { partitions: Some(partitions) } => {
            let is_selected =
                |topic: &str, index| partitions.get(topic).is_some_and(|indexes| indexes.contains(&index));
            Ok(leadership::elect_preferred_leaders(image, is_selected))
        }
    }
}

fn finish_restore(first_leader_epoch: LeaderEpoch, min_producer_id: ProducerId) -> Vec<Event> {
    vec![Event::ProducerIdsAllocated { next: min_producer_id }, Event::Restored { first_leader_epoch }]
}

fn allocate_producer_ids(image: &MetadataImage, min_id: ProducerId) -> ControllerResult {
    let first = image.next_producer_id().max(min_id);
    let block_end =
        first.0.checked_add(PRODUCER_ID_BLOCK_SIZE).ok_or(Error::Other(OtherError::ProducerIdsExhausted))?;
    let next = ProducerId(block_end);
    Ok((vec![Event::ProducerIdsAllocated { next }], Reply::ProducerIds { first }))
}

fn change_settings(image: &MetadataImage, changes: &[SettingChange]) -> ControllerResult {
    let mut settings = Settings::clone(image.settings());
    for change in changes {
        settings.apply(change);
    }
    settings.check_size()?;
    let mut events = Vec::new();
    for change in changes {
        // If a later change sets the same key to another value, the size check has seen only that later value. The
        // earlier value may be too large, and must not be written.
        let is_final = settings.reflects(change);
        if is_final && !image.settings().reflects(change) {
            events.push(Event::SettingChanged(change.clone()));
        }
    }
    Ok((events, Reply::Done))
}

fn format_cluster(image: &MetadataImage, cluster_id: String) -> ControllerResult {
    check_cluster_id(&cluster_id).map_err(|reason| Error::InvalidName { name: cluster_id.clone(), reason })?;
    match image.cluster_id() {
        Some(existing) => Ok((Vec::new(), Reply::Formatted { cluster_id: existing.to_owned() })),
        None => Ok((vec![Event::Formatted { cluster_id: cluster_id.clone() }], Reply::Formatted { cluster_id })),
    }
}

fn create_topic(
    image: &MetadataImage,
    name: String,
    id: TopicId,
    config: TopicConfig,
    assignments: Vec<Vec<NodeId>>,
) -> ControllerResult {
    check_name_and_id(image, &name, id)?;
    check_portable_topic_name(&name).map_err(|reason| Error::InvalidName { name: name.clone(), reason })?;
    if let Some(existing) = image.topic_names().find(|other| names_collide(other, &name)) {
        return Err(Error::TopicNameCollision { name, existing: existing.to_owned() });
    }
    config.validate()?;
    let events = if image.is_cluster() {
        let config = replicated_topics::resolve_new_config(image, &name, config)?;
        let partitions = replicated_topics::create_partitions(image, id, &config, 0..config.partitions, assignments)?;
        vec![Event::TopicCreated { name, id, config, imported: false }, partitions]
    } else {
        check_single_replica(&config)?;
        vec![Event::TopicCreated { name, id, config, imported: false }]
    };
    Ok((events, Reply::Created { id }))
}

#[cfg(feature = "tiering")]
fn restore_topic(image: &MetadataImage, topic: crate::tiering::format::CatalogTopic) -> ControllerResult {
    if image.topic_by_id(topic.id).is_none() {
        check_name_and_id(image, &topic.name, topic.id)?;
    }
    Ok((tier_commands::restore_topic(image, topic), Reply::Done))
}

fn delete_topic(image: &MetadataImage, topic: &TopicImage) -> ControllerResult {
    reject_internal(&topic.name)?;
    let mut events = vec![Event::TopicDeleted { id: topic.id }];
    // Remove the note that `add_partitions` has stored for the topic, if any.
    events.extend(image.forget_growth(topic));
    Ok((events, Reply::Done))
}

fn complete_deletion(image: &MetadataImage, id: TopicId) -> Vec<Event> {
    if image.pending_deletions().contains_key(&id) { vec![Event::DeletionCompleted { id }] } else { Vec::new() }
}

fn reject_internal(name: &str) -> Result<()> {
    if is_internal(name) {
        let reason = "internal topics cannot be created, deleted or resized by the application";
        return Err(Error::InvalidName { name: name.to_owned(), reason });
    }
    Ok(())
}

/// Rejects settings that need more than one replica, which a single node cannot provide.
fn check_single_replica(config: &TopicConfig) -> Result<()> {
    let settings =
        [("replication_factor", config.replication_factor), ("min_insync_replicas", config.min_insync_replicas)];
    for (setting, replicas) in settings {
        if replicas.is_some_and(|replicas| replicas > 1) {
            return Err(Error::InvalidConfig { setting, reason: "must be 1 on a single-node log".to_owned() });
        }
    }
    Ok(())
}

/// Adds a topic that was found on disk but is missing from the metadata. Unlike `create_topic`, this accepts colliding
/// names such as `a.b` and `a_b`, because Kafka also tolerates them for existing topics.
///
/// If the metadata has the topic with fewer partitions, adds the missing ones. A compacted topic normally cannot grow,
/// but it can here, because those partitions already exist on disk.
fn import_topic(image: &MetadataImage, name: String, id: TopicId, partitions: u32) -> ControllerResult {
    if image.is_cluster() {
        // A cluster does not add topics that it finds on disk, because such a topic may have been deleted while the
        // node was down.
        return Err(Error::UnknownTopic { name });
    }
    if let Some(topic) = image.topic(&name)
        && topic.config.partitions < partitions
    {
        reject_internal(&topic.name)?;
        return extend_topic(image, topic, partitions, Vec::new());
    }
    check_name_and_id(image, &name, id)?;
    let config = TopicConfig::new().partitions(partitions);
    config.validate()?;
    Ok((vec![Event::TopicCreated { name, id, config, imported: true }], Reply::Created { id }))
}

/// Fails if the topic has fewer partitions than `config`, or has never kept or protected its records as well as
/// `config` asks for. Otherwise replies with the settings that differ.
fn compare_with_existing(image: &MetadataImage, topic: &TopicImage, config: TopicConfig) -> ControllerResult {
    config.validate()?;
    if topic.config.partitions < config.partitions {
        return Err(invalid_partitions(topic, config.partitions));
    }
    // A topic that was restored from a backup has one replica until enough nodes have joined. Compare with the replica
    // counts that it will have then. Otherwise an application that asks for three replicas would fail to start, and its
    // nodes would never join.
    let current = match image.awaited_replicas(topic) {
        Some(original) => original.applied_to(&topic.config),
        None => topic.config.clone(),
    };
    if let Some(ConfigDifference { setting, existing, requested }) = image.unmet_request(topic, &current, &config) {
        let [existing, requested] = [existing, requested].map(|value| value.unwrap_or_else(|| "the default".into()));
        let method =
            if setting == "replication.factor" { "Cluster::set_replication_factor" } else { "Log::set_topic_config" };
        let reason = format!(
            "topic {:?} already exists with the value {existing:?}, which keeps or protects less than {requested:?}; \
             change the topic with {method}, or accept it by passing its value",
            topic.name
        );
        return Err(Error::InvalidConfig { setting, reason });
    }
    let config = if image.is_cluster() { config.inherit_replica_counts(&current) } else { config };
    Ok((Vec::new(), Reply::AlreadyExists { id: topic.id, differences: current.differences(&config) }))
}

fn add_partitions(image: &MetadataImage, name: &str, total: u32, assignments: Vec<Vec<NodeId>>) -> ControllerResult {
    let topic = existing_topic(image, name)?;
    reject_internal(&topic.name)?;
    if total <= topic.config.partitions {
        return Err(invalid_partitions(topic, total));
    }
    // More partitions move keys between partitions, which breaks compaction. This call rejects a compacted topic. For
    // any other topic, it returns an event that notes the growth, so that compaction cannot be turned on later.
    let growth_event = MetadataImage::record_growth(topic, total)?;
    let (mut events, reply) = extend_topic(image, topic, total, assignments)?;
    events.push(growth_event);
    Ok((events, reply))
}

fn extend_topic(
    image: &MetadataImage,
    topic: &TopicImage,
    total: u32,
    assignments: Vec<Vec<NodeId>>,
) -> ControllerResult {
    topic.config.clone().partitions(total).validate()?;
    let previous_count = topic.config.partitions;
    let mut events = vec![Event::PartitionsAdded { id: topic.id, total }];
    if image.is_cluster() {
        let indexes = previous_count..total;
        events.push(replicated_topics::create_partitions(image, topic.id, &topic.config, indexes, assignments)?);
    }
    Ok((events, Reply::PartitionsAdded { previous_count }))
}

fn set_topic_config(image: &MetadataImage, topic: &TopicImage, config: TopicConfig) -> ControllerResult {
    config.validate()?;
    if topic.config.partitions != config.partitions {
        return Err(invalid_partitions(topic, config.partitions));
    }
    let config = if image.is_cluster() {
        replicated_topics::resolve_changed_config(topic, config)?
    } else {
        check_single_replica(&config)?;
        config
    };
    if is_internal(&topic.name) && config.partition_config().cleanup_policy != CleanupPolicy::Compact {
        return Err(invalid_setting("cleanup.policy", "internal topics must use the compact policy"));
    }
    image.check_compaction_after_growth(topic, &config)?;
    tier_commands::check_config_change(image, topic, &config)?;
    // An unchanged configuration needs no event, except on a topic that was found on disk: the event clears its
    // `imported` flag.
    if config.to_description() == topic.config && !topic.imported {
        return Ok((Vec::new(), Reply::Done));
    }
    let new_min_isr = config.min_insync_replicas;
    let mut events = vec![Event::ConfigChanged { id: topic.id, config }];
    if let Some(min_isr) = new_min_isr
        && min_isr != topic.min_insync_replicas()
        && let Some(event) = leadership::change_min_isr(image, topic, min_isr)
    {
        events.push(event);
    }
    Ok((events, Reply::Done))
}

fn existing_topic<'a>(image: &'a MetadataImage, name: &str) -> Result<&'a TopicImage> {
    image.topic(name).ok_or_else(|| Error::UnknownTopic { name: name.to_owned() })
}

fn invalid_partitions(topic: &TopicImage, requested: u32) -> Error {
    Error::InvalidPartitions { topic: topic.name.clone(), partitions: topic.config.partitions, requested }
}

/// Checks that the name and id are valid and unused.
fn check_name_and_id(image: &MetadataImage, name: &str, id: TopicId) -> Result<()> {
    check_allowed_topic_name(name).map_err(|reason| Error::InvalidName { name: name.to_owned(), reason })?;
    check_topic_id(id).map_err(|reason| Error::InvalidName { name: id.to_string(), reason })?;
    if image.topic(name).is_some() {
        return Err(Error::TopicExists { name: name.to_owned() });
    }
    if image.is_cluster() && image.recently_deleted().contains(&id) {
        // A retried creation must not revive a deleted topic, because some nodes may still have its records.
        return Err(Error::UnknownTopic { name: name.to_owned() });
    }
    match image.topic_name(id) {
        Some(existing) => {
            Err(Error::Other(OtherError::DuplicateTopicId { name: name.to_owned(), id, existing: existing.to_owned() }))
        }
        None => Ok(()),
    }
}
