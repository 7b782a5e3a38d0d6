//! Handles `CreateTopics`, `DeleteTopics`, `CreatePartitions` and `ElectLeaders`.

use std::collections::{BTreeMap, BTreeSet};

use super::admin::Budget;
use super::context::RequestContext;
use super::security::{Operation, Resource};
use super::{admin, codes, configs};
use crate::config::TopicConfig;
use crate::controller::{Command, Reply};
use crate::error::{Error, Result};
use crate::protocol::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreatePartitionsRequest, CreatePartitionsResponse,
    CreatePartitionsTopic, CreatePartitionsTopicResult, CreateTopicsRequest, CreateTopicsResponse,
    DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse, ElectLeadersRequest,
    ElectLeadersResponse, ElectLeadersTopic, PartitionElectionResult, ReplicaElectionResult,
};
use crate::types::{NodeId, PartitionState, TopicId};

/// The number of partitions that one request may create, as in Kafka.
const MAX_NEW_PARTITIONS: u32 = 10_000;

pub(super) fn authorize_creation(context: &RequestContext, name: &str) -> Result<()> {
    if context.is_allowed(Operation::Create, Resource::Cluster) {
        return Ok(());
    }
    context.authorize(Operation::Create, Resource::Topic(name))
}

pub(super) async fn create(context: &RequestContext, name: &str, config: TopicConfig) -> Result<TopicId> {
    let id = context.node().env().new_topic_id();
    admin::execute(context, name, Command::CreateTopic { name: name.to_owned(), id, config }).await.map(|()| id)
}

pub(super) async fn create_topics(context: RequestContext, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let duplicates = admin::duplicates(request.topics.iter().map(|topic| &topic.name));
    let partitions = Budget::new(MAX_NEW_PARTITIONS);
    let created = admin::concurrently(&request.topics, |topic| async {
        authorize_creation(&context, &topic.name)?;
        admin::reject_duplicate(&duplicates, &&topic.name)?;
        let (config, assignments) = new_config(&context, topic)?;
        take_partitions(&partitions, config.partitions)?;
        if request.validate_only {
            let (name, id) = (topic.name.clone(), context.node().env().new_topic_id());
            admin::validate(&context, Command::CreateTopic { name, id, config: config.clone() })?;
            return Ok((None, config));
        }
        let id = create(&context, &topic.name, config.clone()).await?;
        assign(&context, &topic.name, 0, assignments).await?;
        // The controller fills in the default replication factor.
        let created = context.node().local_topics().get_by_id(id);
        Ok((Some(id), created.map_or(config, |topic| topic.config.clone())))
    });
    let created = created.await;
    let topics = request.topics.iter().zip(created).map(|(topic, created)| describe_created(&context, topic, created));
    CreateTopicsResponse { topics: topics.collect(), ..CreateTopicsResponse::default() }
}

fn describe_created(
    context: &RequestContext,
    topic: &CreatableTopic,
    created: Result<(Option<TopicId>, TopicConfig)>,
) -> CreatableTopicResult {
    let (error, error_message) = codes::fields(&created);
    let mut result = CreatableTopicResult { name: topic.name.clone(), error, error_message, ..Default::default() };
    if let Ok((topic_id, config)) = created {
        result.topic_id = topic_id;
        if context.is_allowed(Operation::DescribeConfigs, Resource::Topic(&topic.name)) {
            result.num_partitions = Some(config.partitions);
            result.replication_factor = config.replication_factor.unwrap_or(1).try_into().unwrap_or(i16::MAX);
            let entries = configs::describe_topic(context, &config).into_iter().map(|entry| CreatableTopicConfigs {
                name: entry.name,
                value: entry.value,
                config_source: entry.config_source,
                ..Default::default()
            });
            result.configs = Some(entries.collect());
        }
    }
    result.configs.get_or_insert_default();
    result
}

/// Returns the configuration of a new topic, and the replicas of each partition if the client chose them.
fn new_config(context: &RequestContext, topic: &CreatableTopic) -> Result<(TopicConfig, Vec<Vec<NodeId>>)> {
    let mut config = context.config().topic_defaults.clone();
    for entry in &topic.configs {
        config = configs::set(config, &entry.name, entry.value.as_deref())?;
    }
    let by_index: BTreeMap<_, _> =
        topic.assignments.iter().map(|entry| (entry.partition_index, &entry.broker_ids)).collect();
    let assignments: Vec<_> = by_index.values().map(|replicas| Vec::clone(replicas)).collect();
    let (partitions, factor) = match assignments.first() {
        None => (topic.num_partitions, topic.replication_factor),
        Some(_) if topic.num_partitions.is_some() || topic.replication_factor != -1 => {
            return Err(Error::invalid_request(
                "specify either the assignments, or the counts of partitions and replicas",
            ));
        }
        Some(first) => {
            let count = u32::try_from(topic.assignments.len()).unwrap_or(u32::MAX);
            if !by_index.keys().copied().eq(0..count) {
                return Err(invalid_assignment("the partitions must be numbered consecutively from 0"));
            }
            check_assignments(context, &assignments, first.len())?;
            (Some(count), first.len().try_into().unwrap_or(i16::MAX))
        }
    };
    match partitions {
        Some(0) => return Err(codes::with_message(&codes::INVALID_PARTITIONS, "a topic needs at least one partition")),
        Some(count) => config.partitions = count,
        None => {}
    }
    match u32::try_from(factor) {
        _ if factor == -1 => {}
        Ok(requested @ 2..) if context.node().env().cluster().is_none() => {
            return Err(Error::InvalidReplicationFactor { requested, nodes: 1 });
        }
        Ok(factor @ 1..) => config.replication_factor = Some(factor),
        _ => return Err(codes::with_message(&codes::INVALID_REPLICATION_FACTOR, "a topic needs at least one replica")),
    }
    Ok((config, assignments))
}

fn take_partitions(budget: &Budget, count: u32) -> Result<()> {
    budget
        .try_take(count)
        .then_some(())
        .ok_or(Error::PolicyViolation("one request can create at most 10,000 partitions"))
}

fn check_assignments(context: &RequestContext, assignments: &[Vec<NodeId>], factor: usize) -> Result<()> {
    let (image, env) = (context.node().metadata().image(), context.node().env());
    let mut nodes: BTreeSet<_> = image.assignable_nodes().map(|node| node.registration.id).collect();
    nodes.extend(env.cluster().is_none().then(|| env.node_id()));
    let is_valid = |replicas: &Vec<NodeId>| {
        let usable: BTreeSet<_> = replicas.iter().filter(|node| nodes.contains(node)).collect();
        factor > 0 && replicas.len() == factor && usable.len() == factor
    };
    if assignments.iter().all(is_valid) {
        Ok(())
    } else {
        Err(invalid_assignment("every partition needs the same number of replicas, on different nodes that exist"))
    }
}

fn invalid_assignment(reason: &str) -> Error {
    Error::InvalidReassignment { reason: reason.to_owned() }
}

/// Moves the new, empty partitions from index `first` on to the replicas that the client chose.
async fn assign(context: &RequestContext, name: &str, first: u32, assignments: Vec<Vec<NodeId>>) -> Result<()> {
    if assignments.is_empty() || context.node().env().cluster().is_none() {
        return Ok(());
    }
    let targets = (first..).zip(assignments).map(|(index, replicas)| ((name, index).into(), Some(replicas)));
    admin::execute(context, name, Command::AlterReassignments { targets: targets.collect(), throttle: None }).await
}

pub(super) async fn delete_topics(context: RequestContext, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let by_name = request.topic_names.into_iter().map(|name| DeleteTopicState { name: Some(name), topic_id: None });
    let topics: Vec<_> = request.topics.into_iter().chain(by_name).collect();
    let duplicates = admin::duplicates(topics.iter().map(|topic| (topic.name.as_deref(), topic.topic_id)));
    if topics.iter().filter_map(|topic| topic.topic_id).any(|id| context.node().local_topics().get_by_id(id).is_err()) {
        admin::sync_metadata(&context).await;
    }
    let responses = admin::concurrently(&topics, |topic| async {
        let DeleteTopicState { mut name, topic_id } = DeleteTopicState::clone(topic);
        let deleted = async {
            admin::reject_duplicate(&duplicates, &(topic.name.as_deref(), topic_id))?;
            match (&name, topic_id) {
                (Some(name), None) => {
                    context.authorize(Operation::Delete, Resource::Topic(name))?;
                    admin::execute(&context, name, Command::DeleteTopic { name: name.clone() }).await
                }
                // This node's metadata may be stale, so the name may already belong to another topic.
                (None, Some(id)) => {
                    let name = name.insert(context.topic_by_id(Operation::Delete, id)?.name.to_string());
                    admin::execute(&context, name, Command::DeleteTopicById { id }).await
                }
                _ => Err(Error::invalid_request("specify either the name or the id of a topic")),
            }
        };
        let (error, error_message) = codes::fields(&deleted.await);
        DeletableTopicResult { name, topic_id, error, error_message }
    });
    DeleteTopicsResponse { responses: responses.await, ..DeleteTopicsResponse::default() }
}

pub(super) async fn create_partitions(
    context: RequestContext,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let duplicates = admin::duplicates(request.topics.iter().map(|topic| &topic.name));
    admin::sync_metadata(&context).await;
    let partitions = Budget::new(MAX_NEW_PARTITIONS);
    let results = admin::concurrently(&request.topics, |CreatePartitionsTopic { name, count, assignments }| async {
        let added = async {
            let config = admin::topic_config(&context, Operation::Alter, name)?;
            admin::reject_duplicate(&duplicates, &&*name)?;
            let command = Command::AddPartitions { name: name.clone(), total: *count };
            let added = count.saturating_sub(config.partitions);
            take_partitions(&partitions, added)?;
            let replicas: Vec<_> = assignments.iter().flatten().map(|entry| entry.broker_ids.clone()).collect();
            if added > 0 && assignments.is_some() && replicas.len() != added as usize {
                return Err(invalid_assignment("there must be one assignment for each new partition"));
            }
            check_assignments(&context, &replicas, config.replication_factor.unwrap_or(1) as usize)?;
            if request.validate_only {
                return admin::validate(&context, command);
            }
            let reply = admin::call(&context, name, command).await?;
            if !replicas.is_empty() && reply != (Reply::PartitionsAdded { previous_count: config.partitions }) {
                return Err(invalid_assignment(
                    "the partitions were added without their assignments, because another \
                     request changed their number",
                ));
            }
            assign(&context, name, config.partitions, replicas).await
        };
        let (error, error_message) = codes::fields(&added.await);
        CreatePartitionsTopicResult { name: name.clone(), error, error_message }
    });
    CreatePartitionsResponse { results: results.await, ..CreatePartitionsResponse::default() }
}

pub(super) async fn elect_leaders(context: RequestContext, request: ElectLeadersRequest) -> ElectLeadersResponse {
    let is_unclean = request.election_type == 1;
    let mut checked = context.authorize(Operation::Alter, Resource::Cluster);
    if !matches!(request.election_type, 0 | 1) {
        checked = Err(codes::INVALID_REQUEST);
    }
    let is_elected = |state: &PartitionState| {
        if is_unclean { state.leader.is_some() } else { state.leader == state.replicas.first().copied() }
    };
    // Returns the topic's id if the partition needs an election.
    let check = |name: &str, index: u32| {
        checked.clone()?;
        let topic = context.node().local_topics().get(name).map_err(|_| codes::UNKNOWN_TOPIC_OR_PARTITION)?;
        let route = topic.routes.get(index as usize).ok_or(codes::UNKNOWN_TOPIC_OR_PARTITION)?;
        if is_elected(&route.state) { Err(codes::ELECTION_NOT_NEEDED) } else { Ok(topic.id) }
    };
    let wanted = request.topic_partitions.unwrap_or_else(|| {
        let topics = context.node().local_topics().snapshot();
        let all = topics.values().map(|topic| {
            let partitions = (0..topic.partition_count()).filter(|index| check(&topic.name, *index).is_ok());
            ElectLeadersTopic { topic: topic.name.to_string(), partitions: partitions.collect() }
        });
        all.filter(|topic| !topic.partitions.is_empty()).collect()
    });
    let deadline = context.deadline();
    let results = admin::concurrently(&wanted, |wanted| async {
        let ElectLeadersTopic { topic, partitions } = ElectLeadersTopic::clone(wanted);
        let needed: Vec<_> = partitions.iter().map(|index| check(&topic, *index)).collect();
        let indexes: BTreeSet<_> =
            partitions.iter().zip(&needed).filter_map(|(index, id)| id.is_ok().then_some(*index)).collect();
        let mut preferred = Ok(());
        if !is_unclean && !indexes.is_empty() {
            let command = Command::ElectPreferredLeadersOf { partitions: [(topic.clone(), indexes)].into() };
            preferred = admin::execute(&context, &topic, command).await;
        }
        let mut partition_result = Vec::new();
        for (partition_id, needed) in partitions.into_iter().zip(needed) {
            let result = match (needed, context.node().controller().cluster()) {
                (Err(error), _) => Err(error),
                (Ok(id), Some(member)) if is_unclean => {
                    member.elect_unclean_leader_async((id, partition_id), deadline).await.map(drop)
                }
                _ if check(&topic, partition_id).is_ok() => {
                    preferred.clone().and(Err(codes::PREFERRED_LEADER_NOT_AVAILABLE))
                }
                _ => Ok(()),
            };
            let (error, error_message) = codes::fields(&result);
            partition_result.push(PartitionElectionResult { partition_id, error, error_message });
        }
        ReplicaElectionResult { topic, partition_result }
    });
    let results = results.await;
    ElectLeadersResponse { error: checked.err(), replica_election_results: results, ..ElectLeadersResponse::default() }
}
