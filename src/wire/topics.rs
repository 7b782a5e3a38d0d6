//! Handles `CreateTopics`, `DeleteTopics`, `CreatePartitions` and `ElectLeaders`.
//!
//! Each entry of a request is authorized, checked, and sent to the controller as a command. The entries run
//! concurrently, and succeed or fail independently.

use super::admin::Budget;
use super::configs::topic::ConfigEditor;
use super::context::RequestContext;
use super::context::audit::{Scope, audited};
use super::security::{Operation, Resource};
use super::{admin, codes, configs};
use crate::cluster::membership::ClusterMember;
use crate::config::TopicConfig;
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::{self, Command, Reply};
use crate::protocol::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreatePartitionsRequest, CreatePartitionsResponse,
    CreatePartitionsTopic, CreatePartitionsTopicResult, CreateTopicsRequest, CreateTopicsResponse,
    DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse, ElectLeadersRequest,
    ElectLeadersResponse, PartitionElectionResult, PartitionsOfTopic, ReplicaElectionResult, non_negative,
};
use crate::types::{NodeId, PartitionState, TopicId};
use crate::util::collections::{SortedMap, SortedSet};

/// The number of partitions that one request may create, as in Kafka.
const MAX_NEW_PARTITIONS: u32 = 10_000;

/// The `replication_factor` of a client that leaves the choice to the server.
const DEFAULT_REPLICATION_FACTOR: i16 = -1;

pub(super) fn authorize_creation(context: &RequestContext, name: &str) -> Result<()> {
    if context.is_allowed(Operation::Create, Resource::Cluster) {
        return Ok(());
    }
    context.authorize(Operation::Create, Resource::Topic(name))
}

pub(super) async fn create(context: &RequestContext, name: &str, config: TopicConfig) -> Result<TopicId> {
    let id = context.node().env().new_topic_id();
    admin::execute(context, name, Command::CreateTopic { name: name.to_owned(), id, config, assignments: Vec::new() })
        .await?;
    Ok(id)
}

pub(super) async fn create_topics(context: RequestContext, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let context = context.with_timeout(request.timeout);
    let duplicates = admin::duplicates(request.topics.iter().map(|topic| &topic.name));
    let budget = Budget::new(MAX_NEW_PARTITIONS);
    let results = admin::concurrently(&context, &request.topics, |topic| {
        create_topic(&context, topic, &duplicates, &budget, request.validate_only)
    })
    .await;
    let topics = request.topics.iter().zip(results).map(|(topic, created)| describe_created(&context, topic, created));
    CreateTopicsResponse { topics: topics.collect(), ..CreateTopicsResponse::default() }
}

struct CreatedTopic {
    /// `None` if the request was only validated.
    id: Option<TopicId>,
    config: TopicConfig,
}

/// Handles one entry of `CreateTopics`.
async fn create_topic(
    context: &RequestContext,
    topic: &CreatableTopic,
    duplicates: &SortedSet<&String>,
    budget: &Budget,
    validate_only: bool,
) -> Result<CreatedTopic> {
    authorize_creation(context, &topic.name)?;
    admin::reject_duplicate(duplicates, &&topic.name)?;
    let name = &topic.name;
    let id = context.node().env().new_topic_id();
    let (mut config, assignments) = match new_config(context, topic) {
        Ok(checked) => checked,
        Err(error) => {
            // Clients that create a topic unless it exists expect an error about the name to take precedence.
            admin::sync_metadata(context).await;
            admin::validate(
                context,
                Command::CreateTopic { name: name.clone(), id, config: TopicConfig::new(), assignments: Vec::new() },
            )?;
            return Err(error);
        }
    };
    take_partitions(budget, config.partitions)?;
    let command = Command::CreateTopic { name: name.clone(), id, config: config.clone(), assignments };
    if validate_only {
        admin::validate(context, command)?;
        return Ok(CreatedTopic { id: None, config });
    }
    admin::execute(context, name, command).await?;
    // The controller fills in the default replication factor.
    if let Ok(created) = context.node().local_topics().get_by_id(id) {
        config = created.config.clone();
    }
    Ok(CreatedTopic { id: Some(id), config })
}

fn describe_created(
    context: &RequestContext,
    topic: &CreatableTopic,
    created: Result<CreatedTopic>,
) -> CreatableTopicResult {
    let (error, error_message) = codes::fields(&created);
    let mut result = CreatableTopicResult {
        name: topic.name.clone(),
        error,
        error_message,
        configs: Some(Vec::new()),
        ..Default::default()
    };
    let Ok(CreatedTopic { id, config }) = created else { return result };
    result.topic_id = id;
    if context.is_allowed(Operation::DescribeConfigs, Resource::Topic(&topic.name)) {
        result.num_partitions = Some(config.partitions);
        let replication_factor = config.replication_factor.unwrap_or(1);
        result.replication_factor = i16::try_from(replication_factor).unwrap_or(i16::MAX);
        let entries = configs::topic::describe(context, &config).into_iter().map(|entry| CreatableTopicConfigs {
            name: entry.name,
            value: entry.value,
            read_only: entry.read_only,
            config_source: entry.config_source,
            ..Default::default()
        });
        result.configs = Some(entries.collect());
    }
    result
}

/// Returns the configuration of a new topic, and the replicas of each partition if the client chose them.
fn new_config(context: &RequestContext, topic: &CreatableTopic) -> Result<(TopicConfig, Vec<Vec<NodeId>>)> {
    let mut config = context.config().topic_defaults.clone();
    // Apply the counts first, because the settings depend on the replication factor. Return an error about the counts
    // only at the end, because Kafka reports invalid settings first.
    let assignments = apply_counts(context, topic, &mut config);
    let mut editor = ConfigEditor::new(context, &config);
    // As in Kafka, only the last value of a repeated setting counts.
    let values: SortedMap<_, _> = topic.configs.iter().map(|entry| (&entry.name, &entry.value)).collect();
    for (name, value) in values {
        let Some(value) = value else {
            return Err(codes::with_message(&codes::INVALID_CONFIG, format!("the setting {name} needs a value")));
        };
        editor.set(name, value)?;
    }
    let config = editor.finish()?;
    // Validate everything but the number of partitions. That is checked later, and has an error code of its own.
    config.clone().partitions(1).validate()?;
    Ok((config, assignments?))
}

/// Sets the partition count and the replication factor. Returns the replicas that the client chose.
fn apply_counts(
    context: &RequestContext,
    topic: &CreatableTopic,
    config: &mut TopicConfig,
) -> Result<Vec<Vec<NodeId>>> {
    let assignments = requested_assignments(context, topic)?;
    let (partitions, factor) = match assignments.first() {
        Some(first) => {
            (Some(u32::try_from(assignments.len()).unwrap_or(u32::MAX)), i16::try_from(first.len()).unwrap_or(i16::MAX))
        }
        None => (topic.num_partitions, topic.replication_factor),
    };
    if let Some(count) = partitions {
        if matches!(non_negative(count), None | Some(0)) {
            return Err(codes::with_message(&codes::INVALID_PARTITIONS, "a topic needs at least one partition"));
        }
        config.partitions = count;
    }
    if factor != DEFAULT_REPLICATION_FACTOR {
        config.replication_factor = Some(check_replication_factor(context, factor)?);
    }

    Ok(assignments)
}

/// Returns the replicas that the client chose, by partition index. The list is empty if the client chose none.
fn requested_assignments(context: &RequestContext, topic: &CreatableTopic) -> Result<Vec<Vec<NodeId>>> {
    let by_index: SortedMap<_, _> =
        topic.assignments.iter().map(|entry| (entry.partition_index, &entry.broker_ids)).collect();
    let assignments: Vec<_> = by_index.values().map(|replicas| Vec::clone(replicas)).collect();
    let Some(first) = assignments.first() else { return Ok(assignments) };
    if topic.num_partitions.is_some() || topic.replication_factor != DEFAULT_REPLICATION_FACTOR {
        return Err(Error::invalid_request("specify either the assignments, or the counts of partitions and replicas"));
    }
    let count = u32::try_from(topic.assignments.len()).unwrap_or(u32::MAX);
    let is_consecutive = by_index.keys().copied().eq(0..count);
    if !is_consecutive {
        return Err(invalid_assignment("the partitions must be numbered consecutively from 0"));
    }
    check_assignments(context, &assignments, count, u32::try_from(first.len()).unwrap_or(u32::MAX))?;
    Ok(assignments)
}

fn check_replication_factor(context: &RequestContext, factor: i16) -> Result<u32> {
    let requested = u32::try_from(factor).unwrap_or(0);
    if requested == 0 {
        return Err(codes::with_message(&codes::INVALID_REPLICATION_FACTOR, "a topic needs at least one replica"));
    }
    if requested > 1 && context.node().env().cluster().is_none() {
        return Err(Error::InvalidReplicationFactor { requested, nodes: 1 });
    }
    Ok(requested)
}

fn take_partitions(budget: &Budget, count: u32) -> Result<()> {
    if !budget.try_take(count) {
        return Err(codes::with_message(&codes::POLICY_VIOLATION, "one request can create at most 10,000 partitions"));
    }
    Ok(())
}

fn check_assignments(context: &RequestContext, assignments: &[Vec<NodeId>], count: u32, factor: u32) -> Result<()> {
    let env = context.node().env();
    let nodes = match env.cluster() {
        Some(_) => context.node().metadata().image().assignable_nodes().map(|node| node.registration.id).collect(),
        None => vec![env.node_id()],
    };
    state_machine::check_assignments(assignments, count, factor, &nodes)
}

fn invalid_assignment(reason: &str) -> Error {
    Error::InvalidReassignment { reason: reason.to_owned() }
}

pub(super) async fn delete_topics(context: RequestContext, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let context = context.with_timeout(request.timeout);
    let by_name = request.topic_names.into_iter().map(|name| DeleteTopicState { name: Some(name), topic_id: None });
    let topics: Vec<_> = request.topics.into_iter().chain(by_name).collect();
    let duplicates = admin::duplicates(topics.iter().map(|topic| (topic.name.as_deref(), topic.topic_id)));
    let mut ids = topics.iter().filter_map(|topic| topic.topic_id);
    let has_unknown_id = ids.any(|id| context.node().local_topics().get_by_id(id).is_err());
    if has_unknown_id {
        admin::sync_metadata(&context).await;
    }
    let responses = admin::concurrently(&context, &topics, |topic| async {
        let mut topic_with_name = DeleteTopicState::clone(topic);
        let deleted = match admin::reject_duplicate(&duplicates, &(topic.name.as_deref(), topic.topic_id)) {
            Ok(()) => delete_topic(&context, &mut topic_with_name).await,
            Err(error) => Err(error),
        };
        let (error, error_message) = codes::fields(&deleted);
        DeletableTopicResult { name: topic_with_name.name, topic_id: topic.topic_id, error, error_message }
    });
    DeleteTopicsResponse { responses: responses.await, ..DeleteTopicsResponse::default() }
}

/// Handles one entry of `DeleteTopics`. If it identifies a topic by id, fills in the name for the response.
async fn delete_topic(context: &RequestContext, topic: &mut DeleteTopicState) -> Result<()> {
    match (&topic.name, topic.topic_id) {
        (Some(name), None) => {
            context.authorize(Operation::Delete, Resource::Topic(name))?;
            admin::execute(context, name, Command::DeleteTopic { name: name.clone() }).await
        }
        (None, Some(id)) => {
            let name = context.topic_by_id(Operation::Delete, id)?.name.to_string();
            // Delete by id, because this node's metadata may be stale and the name may already belong to another topic.
            let deleted = admin::call(context, &name, Command::DeleteTopicById { id }).await;
            topic.name = Some(name);
            match deleted? {
                // The topic was deleted in the meantime.
                Reply::Conflict => Err(Error::Other(OtherError::UnknownTopicId { id })),
                Reply::Done => Ok(()),
                _ => Err(Reply::UNEXPECTED),
            }
        }
        _ => Err(Error::invalid_request("specify either the name or the id of a topic")),
    }
}

pub(super) async fn create_partitions(
    context: RequestContext,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let context = context.with_timeout(request.timeout);
    let duplicates = admin::duplicates(request.topics.iter().map(|topic| &topic.name));
    admin::sync_metadata(&context).await;
    let budget = Budget::new(MAX_NEW_PARTITIONS);
    let results = admin::concurrently(&context, &request.topics, |topic| async {
        let added = add_partitions(&context, topic, &duplicates, &budget, request.validate_only).await;
        let (error, error_message) = codes::fields(&added);
        CreatePartitionsTopicResult { name: topic.name.clone(), error, error_message }
    });
    CreatePartitionsResponse { results: results.await, ..CreatePartitionsResponse::default() }
}

/// Handles one entry of `CreatePartitions`.
async fn add_partitions(
    context: &RequestContext,
    topic: &CreatePartitionsTopic,
    duplicates: &SortedSet<&String>,
    budget: &Budget,
    validate_only: bool,
) -> Result<()> {
    let CreatePartitionsTopic { name, count, assignments } = topic;
    admin::reject_duplicate(duplicates, &name)?;
    let config = admin::topic_config(context, Operation::Alter, name)?;
    if non_negative(*count).is_none() {
        return Err(codes::with_message(&codes::INVALID_PARTITIONS, "the number of partitions must not be negative"));
    }
    let added = count.saturating_sub(config.partitions);
    take_partitions(budget, added)?;

    let mut replicas = Vec::new();
    // If no partitions would be added, the controller rejects the count.
    if let Some(assignments) = assignments
        && added > 0
    {
        replicas = assignments.iter().map(|entry| entry.broker_ids.clone()).collect();
        check_assignments(context, &replicas, added, config.replication_factor.unwrap_or(1))?;
    }

    let command = Command::AddPartitions { name: name.clone(), total: *count, assignments: replicas };
    if validate_only {
        return admin::validate(context, command);
    }
    admin::execute(context, name, command).await
}

pub(super) async fn elect_leaders(context: RequestContext, request: ElectLeadersRequest) -> ElectLeadersResponse {
    let context = context.with_timeout(request.timeout);
    let elections = Elections { context: &context, election_type: check_election(&context, request.election_type) };
    let topics = request.topic_partitions.unwrap_or_else(|| elections.all_needed());
    let results = admin::concurrently(&context, &topics, |topic| elections.run(topic)).await;
    ElectLeadersResponse {
        error: elections.election_type.err(),
        replica_election_results: results,
        ..ElectLeadersResponse::default()
    }
}

/// Checks an `ElectLeaders` request as a whole. An unknown type takes precedence over a missing permission.
fn check_election(context: &RequestContext, type_code: i8) -> Result<ElectionType> {
    let authorized = context.authorize(Operation::Alter, Resource::Cluster);
    let election_type = match type_code {
        0 => ElectionType::Preferred,
        1 => ElectionType::Unclean,
        _ => return Err(codes::INVALID_REQUEST),
    };
    authorized?;
    Ok(election_type)
}

#[derive(Clone, Copy)]
enum ElectionType {
    Preferred,
    Unclean,
}

impl ElectionType {
    fn is_needed(self, state: &PartitionState) -> bool {
        match self {
            Self::Preferred => state.leader != state.replicas.first().copied(),
            Self::Unclean => state.leader.is_none(),
        }
    }
}

/// The elections of one `ElectLeaders` request.
struct Elections<'a> {
    context: &'a RequestContext,
    /// An error applies to every partition.
    election_type: Result<ElectionType>,
}

impl Elections<'_> {
    /// Returns the topic's id if the partition needs an election.
    fn check_needed(&self, name: &str, index: u32) -> Result<TopicId> {
        let election_type = self.election_type.clone()?;
        let topic = self.context.node().local_topics().get(name).map_err(|_| codes::UNKNOWN_TOPIC_OR_PARTITION)?;
        let route = topic.routes.get(index as usize).ok_or(codes::UNKNOWN_TOPIC_OR_PARTITION)?;
        if election_type.is_needed(&route.state) { Ok(topic.id) } else { Err(codes::ELECTION_NOT_NEEDED) }
    }

    /// Returns all partitions that need an election.
    fn all_needed(&self) -> Vec<PartitionsOfTopic> {
        let topics = self.context.node().local_topics().snapshot();
        let mut needed = Vec::new();
        for topic in topics.values() {
            let indexes = 0..topic.partition_count();
            let partitions: Vec<_> = indexes.filter(|index| self.check_needed(&topic.name, *index).is_ok()).collect();
            if !partitions.is_empty() {
                needed.push(PartitionsOfTopic { topic: topic.name.to_string(), partitions });
            }
        }
        needed
    }

    /// Runs the elections for the requested partitions of one topic.
    async fn run(&self, requested: &PartitionsOfTopic) -> ReplicaElectionResult {
        let PartitionsOfTopic { topic, partitions } = requested;
        let mut checks = Vec::with_capacity(partitions.len());
        let mut needed = SortedSet::new();
        for &index in partitions {
            let check = self.check_needed(topic, index);
            if check.is_ok() {
                needed.insert(index);
            }
            checks.push(check);
        }

        // One command elects the preferred leaders of all partitions, whereas unclean elections run one by one.
        let mut preferred = Ok(());
        if matches!(self.election_type, Ok(ElectionType::Preferred)) && !needed.is_empty() {
            let command = Command::ElectPreferredLeaders { partitions: Some([(topic.clone(), needed)].into()) };
            preferred = admin::execute(self.context, topic, command).await;
        }

        let mut partition_result = Vec::new();
        for (&partition_id, check) in partitions.iter().zip(checks) {
            let result = match check {
                Ok(topic_id) => self.finish(topic, topic_id, partition_id, &preferred).await,
                Err(error) => Err(error),
            };
            let (error, error_message) = codes::fields(&result);
            partition_result.push(PartitionElectionResult { partition_id, error, error_message });
        }
        ReplicaElectionResult { topic: topic.clone(), partition_result }
    }

    /// Runs a partition's unclean election, or checks whether its preferred election has succeeded. `preferred` is the
    /// result of the command for the topic's preferred elections.
    async fn finish(&self, topic: &str, topic_id: TopicId, index: u32, preferred: &Result<()>) -> Result<()> {
        if matches!(self.election_type, Ok(ElectionType::Unclean))
            && let Some(member) = ClusterMember::of(self.context.node().controller())
        {
            let election = member.elections().elect(PartitionId::new(topic_id, index), self.context.deadline());
            let action = format!("elect an unclean leader for {topic}-{index}");
            audited(self.context, Scope::Partition(topic, index), action, election).await?;
            return Ok(());
        }
        let is_still_needed = self.check_needed(topic, index).is_ok();
        if is_still_needed {
            // If the command has failed, report its error. Otherwise the preferred replica could not be elected.
            preferred.clone()?;
            return Err(codes::PREFERRED_LEADER_NOT_AVAILABLE);
        }
        Ok(())
    }
}
