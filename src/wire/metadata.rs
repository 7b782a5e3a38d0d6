//! Handles `Metadata`, `DescribeCluster` and `FindCoordinator`, through which clients find the right node.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::admin::{self, Budget};
use super::context::RequestContext;
use super::security::{Operation, Resource};
use super::{codes, topics};
use crate::controller::{check_allowed_topic_name, is_internal};
use crate::error::{Error, Result};
use crate::node::{Route, Topic};
use crate::protocol::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, FoundCoordinator, MetadataRequest, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic,
};
use crate::types::NodeId;

/// The number of topics that one request creates automatically. The client's retries create the others.
const MAX_AUTO_CREATED_TOPICS: u32 = 100;

pub(super) async fn metadata(context: RequestContext, request: MetadataRequest) -> MetadataResponse {
    let mut found = Vec::new();
    if let Some(topics) = request.topics.filter(|topics| context.version > 0 || !topics.is_empty()) {
        let may_create = request.allow_auto_topic_creation && context.config().auto_create_topics;
        let creations = may_create.then_some(Budget::new(MAX_AUTO_CREATED_TOPICS));
        // Remove duplicates, so that a small request cannot cause a huge response.
        let keys = topics.into_iter().map(|topic| (topic.topic_id, topic.name.filter(|_| topic.topic_id.is_none())));
        let mut seen = BTreeSet::new();
        let keys: Vec<_> = keys.filter(|key| seen.insert(key.clone())).collect();
        let results = admin::concurrently(&keys, |(topic_id, name)| async {
            let topic = match *topic_id {
                Some(id) => context.topic_by_id(Operation::Describe, id),
                None => find_or_create(&context, name.as_deref().unwrap_or_default(), creations.as_ref()).await,
            };
            // The name can be null only since version 12.
            topic.map_err(|error| (error, name.clone().or_else(|| (context.version < 12).then(String::new)), *topic_id))
        });
        found = results.await;
    } else {
        let topics = context.node().local_topics().snapshot();
        let visible =
            topics.values().filter(|topic| context.is_allowed(Operation::Describe, Resource::Topic(&topic.name)));
        found.extend(visible.cloned().map(Ok));
    }
    let brokers = brokers(&context, /* includes fenced */ false);
    let describe = |topic: Arc<Topic>| MetadataResponseTopic {
        error: None,
        name: Some(topic.name.to_string()),
        topic_id: Some(topic.id),
        is_internal: is_internal(&topic.name),
        partitions: (0..).zip(&topic.routes).map(|(index, route)| describe_partition(index, route, &brokers)).collect(),
        topic_authorized_operations: context
            .authorized_operations(request.include_topic_authorized_operations, Resource::Topic(&topic.name)),
    };
    let failed =
        |(error, name, topic_id)| MetadataResponseTopic { error: Some(error), name, topic_id, ..Default::default() };
    MetadataResponse {
        topics: found.into_iter().map(|topic| topic.map_or_else(failed, describe)).collect(),
        cluster_id: Some(cluster_id(&context)),
        controller_id: Some(controller(&context, &brokers)),
        cluster_authorized_operations: context
            .authorized_operations(request.include_cluster_authorized_operations, Resource::Cluster),
        brokers: brokers
            .into_iter()
            .map(|DescribeClusterBroker { broker_id, host, port, rack, .. }| MetadataResponseBroker {
                node_id: broker_id,
                host,
                port,
                rack,
            })
            .collect(),
        ..MetadataResponse::default()
    }
}

/// Returns a topic. Creates it if it is unknown and `creations` allows that.
async fn find_or_create(context: &RequestContext, name: &str, creations: Option<&Budget>) -> Result<Arc<Topic>> {
    context.authorize(Operation::Describe, Resource::Topic(name))?;
    let find = || context.node().local_topics().get(name).ok();
    if let Some(topic) = find() {
        return Ok(topic);
    }
    check_allowed_topic_name(name).map_err(|_| codes::INVALID_TOPIC_EXCEPTION)?;
    let Some(creations) = creations.filter(|_| !is_internal(name)) else {
        return Err(codes::UNKNOWN_TOPIC_OR_PARTITION);
    };
    topics::authorize_creation(context, name)?;
    if !creations.try_take(1) {
        return Err(codes::LEADER_NOT_AVAILABLE);
    }
    match topics::create(context, name, context.config().topic_defaults.clone()).await {
        Err(
            error @ (Error::TopicNameCollision { .. }
            | Error::InvalidReplicationFactor { .. }
            | Error::InvalidConfig { .. }),
        ) => Err(codes::bare(&error)),
        // Another client may have created the topic. After any other failure, the client should retry.
        _ => find().ok_or(codes::LEADER_NOT_AVAILABLE),
    }
}

fn describe_partition(
    partition_index: u32,
    route: &Route,
    brokers: &[DescribeClusterBroker],
) -> MetadataResponsePartition {
    let is_reachable = |node: &NodeId| brokers.iter().any(|broker| broker.broker_id == *node);
    let (state, leader_id) = (&route.state, route.state.leader.filter(is_reachable));
    // A standalone partition keeps its own leader epoch. Clients ignore metadata that is older than their records.
    let standalone = route.replica.as_ref().filter(|replica| replica.is_standalone());
    MetadataResponsePartition {
        error: leader_id.is_none().then_some(codes::LEADER_NOT_AVAILABLE),
        partition_index,
        leader_id,
        leader_epoch: Some(standalone.map_or(state.leader_epoch, |replica| replica.partition().leader_epoch())),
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
    if request.endpoint_type != response.endpoint_type {
        return DescribeClusterResponse { error: Some(codes::MISMATCHED_ENDPOINT_TYPE), ..response };
    }
    let brokers = brokers(&context, request.include_fenced_brokers);
    DescribeClusterResponse {
        cluster_id: cluster_id(&context),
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
    let (brokers, deadline) = (brokers(&context, /* includes fenced */ false), context.deadline());
    let mut coordinators = Vec::new();
    for key in keys {
        let leader = async {
            let partition = match request.key_type {
                0 => {
                    context.authorize(Operation::Describe, Resource::Group(&key))?;
                    context.node().group_partition(&key, deadline).await
                }
                1 => {
                    context.authorize(Operation::Describe, Resource::TransactionalId(&key))?;
                    context.node().txn_client().state_partition(&key, deadline).await
                }
                _ => return Err(codes::INVALID_REQUEST),
            };
            let leader = partition.ok().and_then(|(topic, index)| topic.route(index).ok()?.state.leader);
            brokers.iter().find(|broker| Some(broker.broker_id) == leader).ok_or(codes::COORDINATOR_NOT_AVAILABLE)
        };
        coordinators.push(match leader.await {
            Ok(DescribeClusterBroker { broker_id, host, port, .. }) => FoundCoordinator {
                key,
                node_id: Some(*broker_id),
                host: host.clone(),
                port: *port,
                ..Default::default()
            },
            Err(error) => FoundCoordinator { key, error: Some(error), ..Default::default() },
        });
    }
    let FoundCoordinator { node_id, host, port, error, .. } = coordinators.first().cloned().unwrap_or_default();
    FindCoordinatorResponse { error, node_id, host, port, coordinators, ..FindCoordinatorResponse::default() }
}

/// Returns the nodes that have an advertised address.
fn brokers(context: &RequestContext, includes_fenced: bool) -> Vec<DescribeClusterBroker> {
    let env = context.node().env();
    if env.cluster().is_none() {
        let (host, port) = (context.config().host.clone(), context.config().port.into());
        return vec![DescribeClusterBroker { broker_id: env.node_id(), host, port, ..Default::default() }];
    }
    let image = context.node().metadata().image();
    let brokers = image.nodes().filter(|node| includes_fenced || node.is_active()).filter_map(|node| {
        let (host, port) = node.registration.client_address.clone()?;
        let (broker_id, rack) = (node.registration.id, node.registration.rack.clone());
        Some(DescribeClusterBroker { broker_id, host, port: port.into(), rack, is_fenced: !node.is_active() })
    });
    brokers.collect()
}

/// Returns the node to which clients send administrative requests. Every node forwards them to the controller, so this
/// node stands in if the controller is unreachable for clients.
fn controller(context: &RequestContext, brokers: &[DescribeClusterBroker]) -> NodeId {
    let controller = context.node().controller().cluster().map(|member| member.controller());
    let is_reachable = |id: &NodeId| brokers.iter().any(|broker| broker.broker_id == *id && !broker.is_fenced);
    controller.filter(is_reachable).unwrap_or(context.node().env().node_id())
}

fn cluster_id(context: &RequestContext) -> String {
    match context.node().env().cluster() {
        Some(cluster) => cluster.id.clone(),
        None => context.node().metadata().image().cluster_id().unwrap_or_default().to_owned(),
    }
}
