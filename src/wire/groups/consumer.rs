//! Handles `ConsumerGroupHeartbeat` (KIP-848), with which a member joins a group, stays in it and leaves it.
//!
//! The request is checked and converted to a command for this node's group coordinator.

use super::{client_host, execute, new_member_id, reserve_growth, to_code};
use crate::cluster::rpc::group_messages::decode_intent;
use crate::error::{Error, Result};
use crate::group::state_machine::{
    ClientHeartbeat, Command, HeartbeatIntent, PatternScope, Reply, decode_partitions, encode_partitions,
};
use crate::protocol::{Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};
use crate::types::{TopicId, check_topic_name};
use crate::util::collections::SortedSet;
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::context::user_state::Item;
use crate::wire::security::{Operation, Resource};

pub(in crate::wire) async fn consumer_group_heartbeat(
    context: RequestContext,
    mut request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let member_epoch = request.member_epoch;
    let is_joining = member_epoch == 0;
    // In version 0 of the request, the server generates the member id. In later versions, the client does (KIP-1082).
    if context.version == 0 && is_joining && request.member_id.is_empty() {
        request.member_id = new_member_id(&context, &context.client_id);
    }
    let member_id = Some(request.member_id.clone());
    let reply = send(&context, request).await;
    let response = ConsumerGroupHeartbeatResponse::default();
    match reply {
        Ok(Reply::Heartbeat(reply)) => ConsumerGroupHeartbeatResponse {
            member_id,
            member_epoch: reply.epoch.to_i32(),
            heartbeat_interval: reply.heartbeat_interval,
            assignment: reply.assignment.map(|assigned| Assignment { topic_partitions: encode_partitions(&assigned) }),
            ..response
        },
        // The member has left the group.
        Ok(_) => ConsumerGroupHeartbeatResponse { member_id, member_epoch, ..response },
        Err(Error::FencedInstanceId { .. }) if is_joining => {
            ConsumerGroupHeartbeatResponse { error: Some(codes::UNRELEASED_INSTANCE_ID), ..response }
        }
        Err(error) => ConsumerGroupHeartbeatResponse {
            error: Some(to_code(&error)),
            error_message: codes::message(&error),
            ..response
        },
    }
}

async fn send(context: &RequestContext, request: ConsumerGroupHeartbeatRequest) -> Result<Reply> {
    let mut heartbeat = decode(context, request)?;
    // The coordinator does not run a Kafka client's regular expression. Match it here, and pass on the topics.
    if let Some(pattern) = pattern_of(context, &heartbeat).await? {
        heartbeat.pattern_scope = PatternScope::Authorized(matching_topics(context, &pattern).await?);
    }
    reserve_growth(context, Item::Members, &heartbeat.group, |shard| shard.heartbeat_growth(&heartbeat))?;
    execute(context, Command::ClientHeartbeat(Box::new(heartbeat))).await
}

/// Returns the pattern that the member subscribes to after this heartbeat.
async fn pattern_of(context: &RequestContext, heartbeat: &ClientHeartbeat) -> Result<Option<String>> {
    if matches!(heartbeat.intent, HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily) {
        return Ok(None);
    }
    if heartbeat.pattern.is_some() {
        return Ok(heartbeat.pattern.clone().filter(|pattern| !pattern.is_empty()));
    }
    // A heartbeat omits the fields that have not changed, so ask the coordinator for the current pattern.
    let command = Command::FetchPattern { group: heartbeat.group.clone(), member_id: heartbeat.member_id.clone() };
    let Reply::Pattern(pattern) = execute(context, command).await? else { return Err(codes::UNKNOWN_SERVER_ERROR) };
    Ok(pattern)
}

/// Returns the topics that match `pattern`, and that the client may describe.
async fn matching_topics(context: &RequestContext, pattern: &str) -> Result<SortedSet<TopicId>> {
    let image = context.node().metadata().image();
    let names: Vec<_> = image.topics().map(|topic| topic.name.as_str()).collect();
    let matches = context.match_pattern(pattern, &names).await?;
    let mut ids = SortedSet::new();
    for (topic, is_match) in image.topics().zip(matches) {
        if is_match && context.is_allowed(Operation::Describe, Resource::Topic(&topic.name)) {
            ids.insert(topic.id);
        }
    }
    Ok(ids)
}

fn decode(context: &RequestContext, request: ConsumerGroupHeartbeatRequest) -> Result<ClientHeartbeat> {
    context.authorize(Operation::Read, Resource::Group(&request.group_id))?;
    for topic in request.subscribed_topic_names.iter().flatten() {
        context.authorize(Operation::Describe, Resource::Topic(topic))?;
    }
    let intent = decode_intent(request.member_epoch).ok_or(codes::INVALID_REQUEST)?;
    // librdkafka 2.16 joins without a rebalance timeout if it subscribes just after leaving. Kafka responds with
    // `INVALID_REQUEST`, which is fatal for the consumer. `UNKNOWN_MEMBER_ID` makes it join again with all fields.
    if intent == HeartbeatIntent::Join && request.rebalance_timeout.is_none() {
        return Err(codes::with_message(&codes::UNKNOWN_MEMBER_ID, "a join requires a rebalance timeout"));
    }
    if !has_required_fields(&request, intent) {
        return Err(codes::INVALID_REQUEST);
    }
    let owned = request.topic_partitions.as_deref().map(decode_partitions);
    // Ignore an invalid topic name, because subscribing to a topic that does not exist is not an error.
    let topics = request
        .subscribed_topic_names
        .map(|names| names.into_iter().filter(|name| check_topic_name(name).is_ok()).collect());
    let assignor = match request.server_assignor {
        Some(name) => Some(name.parse().map_err(|_| codes::UNSUPPORTED_ASSIGNOR)?),
        None => None,
    };
    Ok(ClientHeartbeat {
        group: request.group_id,
        member_id: request.member_id,
        intent,
        client_id: context.client_id.clone(),
        client_host: client_host(context),
        instance_id: request.instance_id,
        rack: request.rack_id,
        rebalance_timeout: request.rebalance_timeout,
        topics,
        pattern: request.subscribed_topic_regex,
        pattern_scope: PatternScope::Authorized(SortedSet::new()),
        assignor,
        owned,
    })
}

fn has_required_fields(request: &ConsumerGroupHeartbeatRequest, intent: HeartbeatIntent) -> bool {
    if request.group_id.is_empty() || request.member_id.is_empty() || request.rack_id.as_deref() == Some("") {
        return false;
    }
    match intent {
        HeartbeatIntent::Join => {
            let has_subscription = request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
            has_subscription && request.topic_partitions.is_some()
        }
        HeartbeatIntent::LeaveTemporarily => request.instance_id.is_some(),
        HeartbeatIntent::KeepAlive(_) | HeartbeatIntent::Leave => true,
    }
}
