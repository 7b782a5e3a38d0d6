//! Validates controller commands and turns them into events and a reply, without changing any state.

use super::{Command, Event, MetadataImage, PRODUCER_ID_BLOCK_SIZE, Reply, TopicImage};
use crate::config::{CleanupPolicy, TopicConfig};
use crate::error::{Error, Result};
use crate::types::{ProducerId, TopicId, check_topic_name};

type ControllerResult = Result<(Vec<Event>, Reply)>;

/// The coordinators' state topics, which are created on demand. They must stay compacted, and their partition count
/// must not change because group ids and transactional ids are mapped to partitions by hash.
const INTERNAL_TOPICS: &[&str] = &["__consumer_offsets", "__transaction_state"];
/// Prefixes reserved for taffrail's own directories and for Kafka's metadata log.
const RESERVED_PREFIXES: &[&str] = &["__taffrail_", "__cluster_metadata"];

pub(super) fn decide(image: &MetadataImage, command: Command) -> ControllerResult {
    match command {
        Command::Format { cluster_id } => format_cluster(image, cluster_id),
        Command::CreateTopic { name, id, config } => {
            check_available(image, &name, id)?;
            reject_internal(&name)?;
            create_topic(image, name, id, config)
        }
        Command::EnsureTopic { name, id, config } => match image.topic(&name) {
            Some(topic) => compare_with_existing(topic, &config),
            None => decide(image, Command::CreateTopic { name, id, config }),
        },
        Command::EnsureInternalTopic { name, id, config } => match image.topic(&name) {
            Some(topic) => Ok((Vec::new(), Reply::AlreadyExists { id: topic.id, differences: Vec::new() })),
            None => create_topic(image, name, id, config),
        },
        Command::DeleteTopic { name } => {
            let id = existing_topic(image, &name)?.id;
            reject_internal(&name)?;
            Ok((vec![Event::TopicDeleted { id }], Reply::Done))
        }
        Command::AddPartitions { name, total } => {
            let topic = existing_topic(image, &name)?;
            reject_internal(&name)?;
            add_partitions(topic, total)
        }
        Command::SetTopicConfig { name, config } => set_topic_config(existing_topic(image, &name)?, config),
        Command::ImportTopic { name, id, partitions } => import_topic(image, name, id, partitions),
        Command::CompleteDeletion { id } => {
            let event = image.pending_deletions().contains_key(&id).then_some(Event::DeletionCompleted { id });
            Ok((event.into_iter().collect(), Reply::Done))
        }
        Command::AllocateProducerIds { min_id } => allocate_producer_ids(image, min_id),
        Command::CountPartitions { name } => {
            let count = image.topic(&name).map_or(0, |topic| topic.config.partitions);
            Ok((Vec::new(), Reply::PartitionCount { count }))
        }
    }
}

fn allocate_producer_ids(image: &MetadataImage, min_id: ProducerId) -> ControllerResult {
    let first = image.next_producer_id().max(min_id);
    let next = first.0.checked_add(PRODUCER_ID_BLOCK_SIZE).map(ProducerId).ok_or(Error::ProducerIdsExhausted)?;
    Ok((vec![Event::ProducerIdsAllocated { next }], Reply::ProducerIds { first }))
}

fn format_cluster(image: &MetadataImage, cluster_id: String) -> ControllerResult {
    check_cluster_id(&cluster_id).map_err(|reason| Error::InvalidName { name: cluster_id.clone(), reason })?;
    match image.cluster_id() {
        Some(existing) => Ok((Vec::new(), Reply::Formatted { cluster_id: existing.to_owned() })),
        None => Ok((vec![Event::Formatted { cluster_id: cluster_id.clone() }], Reply::Formatted { cluster_id })),
    }
}

/// Validates a cluster id. Kafka generates UUIDs, but accepts any text that fits on one line of `meta.properties`.
pub(crate) fn check_cluster_id(cluster_id: &str) -> std::result::Result<(), &'static str> {
    const MAX_LENGTH: usize = 255;
    match cluster_id {
        "" => Err("cluster id must not be empty"),
        _ if cluster_id.len() > MAX_LENGTH => Err("cluster id must be at most 255 characters long"),
        _ if !cluster_id.bytes().all(|byte| byte.is_ascii_graphic()) => {
            Err("cluster id must be printable ASCII without spaces")
        }
        _ => Ok(()),
    }
}

fn create_topic(image: &MetadataImage, name: String, id: TopicId, config: TopicConfig) -> ControllerResult {
    check_available(image, &name, id)?;
    if let Some(existing) = image.topics().find(|topic| names_collide(&topic.name, &name)) {
        return Err(Error::TopicNameCollision { name, existing: existing.name.clone() });
    }
    config.validate()?;
    check_single_replica(&config)?;
    Ok((vec![Event::TopicCreated { name, id, config, imported: false }], Reply::Created { id }))
}

/// Returns `true` if `name` is one of the coordinators' state topics.
pub(crate) fn is_internal(name: &str) -> bool {
    INTERNAL_TOPICS.contains(&name)
}

fn reject_internal(name: &str) -> Result<()> {
    let reason = "internal topics cannot be created, deleted or resized by the application";
    if is_internal(name) { Err(Error::InvalidName { name: name.to_owned(), reason }) } else { Ok(()) }
}

/// Rejects settings that need more than one replica, which a single node cannot provide.
fn check_single_replica(config: &TopicConfig) -> Result<()> {
    let settings =
        [("replication_factor", config.replication_factor), ("min_insync_replicas", config.min_insync_replicas)];
    match settings.into_iter().find(|(_, replicas)| replicas.is_some_and(|replicas| replicas > 1)) {
        Some((setting, _)) => {
            Err(Error::InvalidConfig { setting, reason: "must be 1 on a single-node log".to_owned() })
        }
        None => Ok(()),
    }
}

/// Registers a topic found on disk. As in Kafka, name collisions are allowed for topics that already exist.
fn import_topic(image: &MetadataImage, name: String, id: TopicId, partitions: u32) -> ControllerResult {
    check_available(image, &name, id)?;
    let config = TopicConfig::with_unlimited_retention().partitions(partitions);
    config.validate()?;
    Ok((vec![Event::TopicCreated { name, id, config, imported: true }], Reply::Created { id }))
}

/// Requires the partition count to match `config`, and reports any other differences.
fn compare_with_existing(topic: &TopicImage, config: &TopicConfig) -> ControllerResult {
    config.validate()?;
    check_partition_count(topic, config.partitions)?;
    Ok((Vec::new(), Reply::AlreadyExists { id: topic.id, differences: topic.config.differences(config) }))
}

fn add_partitions(topic: &TopicImage, total: u32) -> ControllerResult {
    if total <= topic.config.partitions {
        return Err(invalid_partitions(topic, total));
    }
    topic.config.clone().partitions(total).validate()?;
    let previous_count = topic.config.partitions;
    Ok((vec![Event::PartitionsAdded { id: topic.id, total }], Reply::PartitionsAdded { previous_count }))
}

fn set_topic_config(topic: &TopicImage, config: TopicConfig) -> ControllerResult {
    config.validate()?;
    check_partition_count(topic, config.partitions)?;
    check_single_replica(&config)?;
    if is_internal(&topic.name) && config.partition_config().cleanup_policy != CleanupPolicy::Compact {
        let reason = "internal topics must use the compact policy".to_owned();
        return Err(Error::InvalidConfig { setting: "cleanup.policy", reason });
    }
    if config == topic.config && !topic.imported {
        return Ok((Vec::new(), Reply::Done));
    }
    Ok((vec![Event::ConfigChanged { id: topic.id, config }], Reply::Done))
}

fn existing_topic<'a>(image: &'a MetadataImage, name: &str) -> Result<&'a TopicImage> {
    image.topic(name).ok_or_else(|| Error::UnknownTopic { name: name.to_owned() })
}

fn check_partition_count(topic: &TopicImage, requested: u32) -> Result<()> {
    if topic.config.partitions == requested { Ok(()) } else { Err(invalid_partitions(topic, requested)) }
}

fn invalid_partitions(topic: &TopicImage, requested: u32) -> Error {
    Error::InvalidPartitions { topic: topic.name.clone(), partitions: topic.config.partitions, requested }
}

/// Checks that the name and id are valid and unused.
fn check_available(image: &MetadataImage, name: &str, id: TopicId) -> Result<()> {
    check_allowed_topic_name(name).map_err(|reason| Error::InvalidName { name: name.to_owned(), reason })?;
    check_topic_id(id).map_err(|reason| Error::InvalidName { name: id.to_string(), reason })?;
    if image.topic(name).is_some() {
        return Err(Error::TopicExists { name: name.to_owned() });
    }
    match image.topic_name(id) {
        Some(existing) => Err(Error::DuplicateTopicId { name: name.to_owned(), id, existing: existing.to_owned() }),
        None => Ok(()),
    }
}

/// Checks a topic name against Kafka's rules and the reserved prefixes.
pub(crate) fn check_allowed_topic_name(name: &str) -> std::result::Result<(), &'static str> {
    if RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return Err("the prefixes __taffrail_ and __cluster_metadata are reserved");
    }
    check_topic_name(name)
}

/// Rejects the zero UUID, which means "no id" in Kafka.
pub(super) fn check_topic_id(id: TopicId) -> std::result::Result<(), &'static str> {
    if id == TopicId([0; 16]) { Err("topic id must not be zero") } else { Ok(()) }
}

/// Returns `true` if the names are equal in Kafka's metric names, which treat `.` and `_` alike.
fn names_collide(left: &str, right: &str) -> bool {
    let normalize = |byte: u8| if byte == b'.' { b'_' } else { byte };
    left.bytes().map(normalize).eq(right.bytes().map(normalize))
}
