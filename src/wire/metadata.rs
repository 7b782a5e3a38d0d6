//! Handles `Metadata`, `DescribeCluster` and `FindCoordinator`, through which clients find the right node.

use std::sync::Arc;

use super::admin::{self, Budget};
use super::context::RequestContext;
use super::security::{Operation, Resource};
use super::{codes, topics};
use crate::cluster::membership::ClusterMember;
use crate::directory::local_topics::{Route, Topic};
use crate::directory::replica::Replica;
use crate::error::{Error, Result};
use crate::metadata::state_machine::{check_allowed_topic_name, is_internal};
use crate::protocol::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, FoundCoordinator, MetadataRequest, MetadataRequestTopic, MetadataResponse,
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use crate::types::{NodeId, TopicId};
use crate::util::collections::SortedSet;

/// The number of topics that one request creates automatically. The client's retries create the others.
const MAX_AUTO_CREATED_TOPICS: u32 = 100;

/// The values of `key_type` in `FindCoordinator`.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

pub(super) async fn metadata(context: RequestContext, request: MetadataRequest) -> MetadataResponse {
    let found = match request.topics {
        // In version 0, an empty list requests all topics.
        Some(topics) if context.version > 0 || !topics.is_empty() => {
            find_topics(&context, topics, request.allow_auto_topic_creation).await
        }
        _ => visible_topics(&context).into_iter().map(Ok).collect(),
    };
    let brokers = active_brokers(&context);
    let mut topics = Vec::with_capacity(found.len());
    for result in found {
        let topic = match result {
            Ok(topic) => describe_topic(&context, &topic, &brokers, request.include_topic_authorized_operations),
            Err(failed) => {
                let FailedTopic { error, name, topic_id } = *failed;
                MetadataResponseTopic { error: Some(error), name, topic_id, ..Default::default() }
            }
        };
        topics.push(topic);
    }
    MetadataResponse {
        topics,
        cluster_id: Some(context.node().cluster_id()),
        controller_id: Some(controller(&context, &brokers)),
        cluster_authorized_operations: context
            .authorized_operations(request.include_cluster_authorized_operations, Resource::Cluster),
        brokers: brokers.into_iter().map(to_metadata_broker).collect(),
        ..MetadataResponse::default()
    }
}

/// A topic as a request identifies it. The id takes precedence over the name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum TopicKey {
    Id(TopicId),
    Name(Option<String>),
}

type TopicLookup = std::result::Result<Arc<Topic>, Box<FailedTopic>>;

/// A requested topic that cannot be described.
struct FailedTopic {
    error: Error,
    name: Option<String>,
    topic_id: Option<TopicId>,
}

/// Whether a request creates the topics that it does not find.
enum AutoCreation {
    Disabled,
    /// The budget is the number of topics that the request may still create.
    Allowed(Budget),
}

/// Returns the topics that the client may describe.
fn visible_topics(context: &RequestContext) -> Vec<Arc<Topic>> {
    let topics = context.node().local_topics().snapshot();
    let visible = topics.values().filter(|topic| context.is_allowed(Operation::Describe, Resource::Topic(&topic.name)));
    visible.cloned().collect()
}

/// Looks up the requested topics, and creates unknown ones if both the client and the server allow that.
async fn find_topics(
    context: &RequestContext,
    topics: Vec<MetadataRequestTopic>,
    allows_creation: bool,
) -> Vec<TopicLookup> {
    let may_create = allows_creation && context.config().auto_create_topics;
    let creation =
        if may_create { AutoCreation::Allowed(Budget::new(MAX_AUTO_CREATED_TOPICS)) } else { AutoCreation::Disabled };

    // Remove duplicates, so that a small request cannot cause a huge response.
    let mut seen = SortedSet::new();
    let mut keys = Vec::new();
    for topic in topics {
        let key = match topic.topic_id {
            Some(id) => TopicKey::Id(id),
            None => TopicKey::Name(topic.name),
        };
        let is_new = seen.insert(key.clone());
        if is_new {
            keys.push(key);
        }
    }
    admin::concurrently(context, &keys, |key| find_topic(context, key, &creation)).await
}

async fn find_topic(context: &RequestContext, key: &TopicKey, creation: &AutoCreation) -> TopicLookup {
    let result = match key {
        TopicKey::Id(id) => context.topic_by_id(Operation::Describe, *id),
        TopicKey::Name(name) => find_or_create(context, name.as_deref().unwrap_or_default(), creation).await,
    };
    let error = match result {
        Ok(topic) => return Ok(topic),
        Err(error) => error,
    };
    let mut failed = match key {
        TopicKey::Id(id) => FailedTopic { error, name: None, topic_id: Some(*id) },
        TopicKey::Name(name) => FailedTopic { error, name: name.clone(), topic_id: None },
    };
    // The name can be null only since version 12.
    if failed.name.is_none() && context.version < 12 {
        failed.name = Some(String::new());
    }
    Err(Box::new(failed))
}

/// Returns a topic. Creates it if it is unknown and `creation` allows that.
async fn find_or_create(context: &RequestContext, name: &str, creation: &AutoCreation) -> Result<Arc<Topic>> {
    context.authorize(Operation::Describe, Resource::Topic(name))?;
    if let Ok(topic) = context.node().local_topics().get(name) {
        return Ok(topic);
    }
    check_allowed_topic_name(name).map_err(|_| codes::INVALID_TOPIC_EXCEPTION)?;
    let AutoCreation::Allowed(budget) = creation else {
        return Err(codes::UNKNOWN_TOPIC_OR_PARTITION);
    };
    if is_internal(name) {
        return Err(codes::UNKNOWN_TOPIC_OR_PARTITION);
    }
    topics::authorize_creation(context, name)?;
    // This request has created enough topics. The error makes the client ask again for the remaining ones.
    let is_within_budget = budget.try_take(1);
    if !is_within_budget {
        return Err(codes::LEADER_NOT_AVAILABLE);
    }
    match topics::create(context, name, context.config().topic_defaults.clone()).await {
        Err(
            error @ (Error::InvalidConfig { .. }
            | Error::TopicNameCollision { .. }
            | Error::InvalidReplicationFactor { .. }),
        ) => Err(codes::bare(&error)),
        // Another client may have created the topic. After any other failure, the client should retry.
        _ => context.node().local_topics().get(name).map_err(|_| codes::LEADER_NOT_AVAILABLE),
    }
}

fn describe_topic(
    context: &RequestContext,
    topic: &Topic,
    brokers: &[DescribeClusterBroker],
    includes_operations: bool,
) -> MetadataResponseTopic {
    let partitions = (0..).zip(&topic.routes).map(|(index, route)| describe_partition(context, index, route, brokers));
    MetadataResponseTopic {
        error: None,
        name: Some(topic.name.to_string()),
        topic_id: Some(topic.id),
        is_internal: is_internal(&topic.name),
        partitions: partitions.collect(),
        topic_authorized_operations: context.authorized_operations(includes_operations, Resource::Topic(&topic.name)),
    }
}

fn to_metadata_broker(broker: DescribeClusterBroker) -> MetadataResponseBroker {
    MetadataResponseBroker { node_id: broker.broker_id, host: broker.host, port: broker.port, rack: broker.rack }
}

/// Returns the node to which the clients of a partition should go.
///
/// That is normally the leader in this node's metadata. However, this node may be a *stranded* leader: it hears neither
/// from a controller nor from a follower that could replace it, so it may have been replaced without knowing. It then
/// names one of the silent followers at random.
///
/// Naming no leader would not help, because a client without another connection would keep asking this node. Even if
/// the guess is wrong, the client has a second node to ask.
fn leader_for_clients(context: &RequestContext, route: &Route) -> Option<NodeId> {
    let replica = route.replica.as_deref().and_then(Replica::cluster);
    // The followers that may have replaced this node. There are none unless it is a stranded leader.
    let successors = replica.map_or_default(|replica| replica.as_leader().successors());
    // `next_seed` returns a random number.
    let random_successor = successors.into_iter().max_by_key(|_| context.node().env().next_seed());
    random_successor.or(route.state.leader)
}

fn describe_partition(
    context: &RequestContext,
    partition_index: u32,
    route: &Route,
    brokers: &[DescribeClusterBroker],
) -> MetadataResponsePartition {
    let is_reachable = |node: &NodeId| brokers.iter().any(|broker| broker.broker_id == *node);
    let state = &route.state;
    let leader_id = leader_for_clients(context, route).filter(is_reachable);
    let error = if leader_id.is_some() { None } else { Some(codes::LEADER_NOT_AVAILABLE) };
    let leader_epoch = match &route.replica {
        // Without a cluster, the current leader epoch is in the partition and not in the metadata. Report that epoch,
        // because clients ignore metadata whose epoch is older than that of the records they have read.
        Some(replica) if replica.is_standalone() => replica.partition().leader_epoch(),
        _ => state.leader_epoch,
    };
    MetadataResponsePartition {
        error,
        partition_index,
        leader_id,
        leader_epoch: Some(leader_epoch),
        replica_nodes: state.replicas.clone(),
        isr_nodes: state.isr.clone(),
        offline_replicas: state.replicas.iter().copied().filter(|node| !is_reachable(node)).collect(),
    }
}

pub(super) async fn describe_cluster(
    context: RequestContext,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let response = DescribeClusterResponse::default();
    // Only the default endpoint type, which asks for the brokers, is supported.
    if request.endpoint_type != response.endpoint_type {
        return DescribeClusterResponse { error: Some(codes::MISMATCHED_ENDPOINT_TYPE), ..response };
    }
    let brokers = if request.include_fenced_brokers { all_brokers(&context) } else { active_brokers(&context) };
    DescribeClusterResponse {
        cluster_id: context.node().cluster_id(),
        controller_id: Some(controller(&context, &brokers)),
        brokers,
        cluster_authorized_operations: context
            .authorized_operations(request.include_cluster_authorized_operations, Resource::Cluster),
        ..response
    }
}

pub(super) async fn find_coordinator(
    context: RequestContext,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let keys = if context.version < 4 { vec![request.key] } else { request.coordinator_keys };
    let brokers = active_brokers(&context);
    let mut coordinators = Vec::new();
    for key in keys {
        let coordinator = match coordinator_of(&context, request.key_type, &key, &brokers).await {
            Ok(broker) => FoundCoordinator {
                key,
                node_id: Some(broker.broker_id),
                host: broker.host.clone(),
                port: broker.port,
                ..Default::default()
            },
            Err(error) => FoundCoordinator { key, error: Some(error), ..Default::default() },
        };
        coordinators.push(coordinator);
    }
    // Before version 4, the response has the fields of a single coordinator instead of a list.
    let FoundCoordinator { node_id, host, port, error, .. } = coordinators.first().cloned().unwrap_or_default();
    FindCoordinatorResponse { error, node_id, host, port, coordinators, ..FindCoordinatorResponse::default() }
}

/// Returns the broker that leads the partition with the state of a group or a transactional id.
async fn coordinator_of<'a>(
    context: &RequestContext,
    key_type: i8,
    key: &str,
    brokers: &'a [DescribeClusterBroker],
) -> Result<&'a DescribeClusterBroker> {
    let partition = match key_type {
        GROUP_KEY => {
            context.authorize(Operation::Describe, Resource::Group(key))?;
            context.node().group_partition(key, context.coordinator_deadline()).await
        }
        TRANSACTION_KEY => {
            context.authorize(Operation::Describe, Resource::TransactionalId(key))?;
            context.node().txn_client().state_partition(key, context.coordinator_deadline()).await
        }
        _ => return Err(codes::INVALID_REQUEST),
    };
    let (topic, index) = partition.map_err(|_| codes::COORDINATOR_NOT_AVAILABLE)?;
    let route = topic.route(index).map_err(|_| codes::COORDINATOR_NOT_AVAILABLE)?;
    let leader = leader_for_clients(context, route).ok_or(codes::COORDINATOR_NOT_AVAILABLE)?;
    brokers.iter().find(|broker| broker.broker_id == leader).ok_or(codes::COORDINATOR_NOT_AVAILABLE)
}

fn active_brokers(context: &RequestContext) -> Vec<DescribeClusterBroker> {
    all_brokers(context).into_iter().filter(|broker| !broker.is_fenced).collect()
}

/// Returns the nodes that have an advertised address.
fn all_brokers(context: &RequestContext) -> Vec<DescribeClusterBroker> {
    let env = context.node().env();
    if env.cluster().is_none() {
        let host = context.config().host.clone();
        let port = context.config().port.into();
        return vec![DescribeClusterBroker { broker_id: env.node_id(), host, port, ..Default::default() }];
    }
    let image = context.node().metadata().image();
    let mut brokers = Vec::new();
    for node in image.nodes() {
        let Some((host, port)) = node.registration.client_address.clone() else { continue };
        brokers.push(DescribeClusterBroker {
            broker_id: node.registration.id,
            host,
            port: port.into(),
            rack: node.registration.rack.clone(),
            is_fenced: !node.is_active(),
        });
    }
    brokers
}

/// Returns the node to which clients send administrative requests. That is the controller if clients can reach it.
/// Otherwise it is this node, because every node forwards such requests to the controller.
fn controller(context: &RequestContext, brokers: &[DescribeClusterBroker]) -> NodeId {
    if let Some(member) = ClusterMember::of(context.node().controller()) {
        let controller = member.controller();
        let is_reachable = brokers.iter().any(|broker| broker.broker_id == controller && !broker.is_fenced);
        if is_reachable {
            return controller;
        }
    }
    context.node().env().node_id()
}
