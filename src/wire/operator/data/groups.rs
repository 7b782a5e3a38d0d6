//! Describes, moves and deletes groups, wherever their coordinators are.

use super::request::{Handle, authorize, may_describe};
use super::topics::leader_stats;
use crate::admin::groups;
use crate::cluster::rpc::group_messages::encode_description;
use crate::consumer::{CommittedOffset, PartitionSelector, fetch_with_topic_ids};
use crate::error::Result;
use crate::group::client::RunningMembers;
use crate::group::state_machine::{GroupCoordinatorShard, OffsetAndMetadata, check_group_id};
use crate::lag::compute::LagInputs;
use crate::lag::lag_inputs;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::node::fetch::read_service::PartitionQuery;
use crate::types::{Offset, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::wire::context::RequestContext;
use crate::wire::context::audit::{Scope, audited};
use crate::wire::context::user_state::Item;
use crate::wire::operator::messages::{
    DeleteGroup, Done, GetGroup, GetGroups, GetLag, Group, GroupEntry, Lag, LagEntry, ResetGroup,
};
use crate::wire::security::{Operation, Resource};
use crate::wire::{admin, codes};

impl Handle for GetGroups {
    async fn handle(self, context: &RequestContext) -> Result<Vec<GroupEntry>> {
        let mut groups = context.call_blocking(|node| node.groups().list()).await?;
        if !context.is_allowed(Operation::Describe, Resource::Cluster) {
            groups.retain(|summary| context.is_allowed(Operation::Describe, Resource::Group(&summary.group)));
        }
        let entries = groups.into_iter().map(|group| GroupEntry { name: group.group, state: group.state.to_string() });
        Ok(entries.collect())
    }
}

impl Handle for GetGroup {
    async fn handle(self, context: &RequestContext) -> Result<Group> {
        check_group(context, Operation::Describe, &self.group)?;
        let deadline = context.deadline();
        let call = context.call_blocking(move |node| {
            let snapshot = node.groups().describe(&self.group, deadline)?;
            Ok((snapshot, fetch_with_topic_ids(node, &self.group, None, deadline)?))
        });
        let (snapshot, commits) = call.await?;

        let mut topic_ids = SortedSet::new();
        for member in &snapshot.members {
            for partitions in [&member.assigned, &member.revoking, &member.target] {
                topic_ids.extend(partitions.topics().map(|(id, _)| id));
            }
        }
        let topics = context.node().local_topics();
        // The coordinator can be another node, which may know a topic that this node has yet to learn of.
        if topic_ids.iter().any(|id| topics.get_by_id(*id).is_err()) {
            admin::sync_metadata(context).await;
        }
        let mut topic_names = Vec::new();
        for id in topic_ids {
            let Ok(topic) = topics.get_by_id(id) else { continue };
            authorize_topic_of_group(context, Operation::Describe, &topic.name)?;
            topic_names.push((id, topic.name.to_string()));
        }

        let mut offsets = Vec::new();
        for (partition, commit, topic_id) in commits {
            if may_describe(context, &partition.topic) {
                offsets.push(groups::group_offset(partition, commit, topic_id));
            }
        }
        Ok(Group { description: encode_description(snapshot), offsets, topic_names })
    }
}

impl Handle for GetLag {
    async fn handle(self, context: &RequestContext) -> Result<Lag> {
        check_group(context, Operation::Describe, &self.group)?;
        let all_inputs = context.call_blocking(move |node| lag_inputs(node, &self.group)).await?;
        let mut visible = Vec::new();
        let mut queries = Vec::new();
        for inputs in all_inputs {
            if may_describe(context, &inputs.partition.topic)
                && let Ok(topic) = context.node().local_topics().get(&inputs.partition.topic)
            {
                queries.push(PartitionQuery::new(topic.id, inputs.partition.partition, None));
                visible.push(inputs);
            }
        }
        let leaders = leader_stats(context, queries, RetryPolicy::Until(context.deadline())).await?;
        let mut partitions = Vec::new();
        for (LagInputs { partition, committed, location, limits }, leader) in visible.into_iter().zip(leaders) {
            let leader = leader?;
            partitions.push(LagEntry {
                partition,
                committed,
                location,
                retention_ms: limits.age.and_then(|age| age.as_millis().try_into().ok()),
                retention_bytes: limits.bytes,
                max_held_bytes: limits.max_held_bytes,
                leader_epoch: leader.leader_epoch,
                appended_bytes: leader.appended.bytes,
            });
        }
        Ok(Lag { server_time: context.node().clock().wall(), partitions })
    }
}

impl Handle for ResetGroup {
    async fn handle(self, context: &RequestContext) -> Result<Vec<(TopicPartition, Offset)>> {
        let Self { group, topic, index, target, is_running } = self;
        check_group(context, Operation::Read, &group)?;
        let target = target.decode()?;
        let topics = if let Some(topic) = &topic {
            authorize(context, Operation::Read, Resource::Topic(topic))?;
            SortedSet::from([topic.clone()])
        } else {
            let topics = committed_topics(context, &group).await?;
            topics.iter().try_for_each(|name| authorize_topic_of_group(context, Operation::Read, name))?;
            topics
        };
        admin::sync_metadata(context).await;
        reserve_offsets(context, &group, &topics)?;

        let kind = if is_running { "running group" } else { "group" };
        let partition = index.map_or_default(|index| format!(" (partition {index})"));
        let action = format!("reset {kind} {group:?} in {topics:?}{partition} to {target:?}");
        let members = if is_running { RunningMembers::Move } else { RunningMembers::Refuse };
        let name = group.clone();
        let reset = context.call_blocking(move |node| {
            let selector = match (&topic, index) {
                (None, _) => PartitionSelector::All,
                (Some(topic), None) => PartitionSelector::Topic(topic),
                (Some(topic), Some(index)) => PartitionSelector::Partition(topic, index),
            };
            let reset = groups::plan_reset(node, &name, selector, target)?;
            // Only `topics` were authorized. The group can have committed an offset for another topic since then.
            if reset.offsets.iter().any(|(partition, _)| !topics.contains(&partition.topic)) {
                let message = "the group has just begun to read another topic; try again".to_owned();
                return Err(codes::with_message(&codes::POLICY_VIOLATION, message));
            }
            reset.apply(node, &name, members)
        });
        audited(context, Scope::Group(&group), action, reset).await
    }
}

async fn committed_topics(context: &RequestContext, group: &str) -> Result<SortedSet<String>> {
    let group = group.to_owned();
    let deadline = context.deadline();
    let offsets: SortedMap<_, _> =
        context.call_blocking(move |node| node.groups().committed_offsets(&group, deadline)).await?;
    Ok(offsets.into_keys().map(|partition| partition.topic).collect())
}

/// Counts an offset for each partition of `topics` against the user's limit on stored state. In a cluster, the group's
/// coordinator may be another node, so the offsets count with a fixed estimate instead of being measured later.
fn reserve_offsets(context: &RequestContext, group: &str, topics: &SortedSet<String>) -> Result<()> {
    let node = context.node();
    // Only the sizes matter, so every partition gets the offset zero.
    let mut offsets: Vec<(TopicPartition, OffsetAndMetadata)> = Vec::new();
    for name in topics {
        for index in 0..node.find_known_topic(name, None)?.partition_count() {
            offsets.push(((name, index).into(), CommittedOffset::from(Offset::ZERO).into()));
        }
    }
    let estimate =
        |shard: &mut GroupCoordinatorShard| shard.commit_growth(group, &offsets, /* transactional */ false);
    let growth = node.groups().local_coordinator().for_clients().inspect(group, estimate);
    if growth == 0 {
        Ok(())
    } else if node.env().cluster().is_some() {
        context.reserve_state(Item::RemoteOffsets { group: group.to_owned(), bytes: growth }, /* growth */ 0)
    } else {
        context.reserve_state(Item::Offsets(group.to_owned()), growth)
    }
}

impl Handle for DeleteGroup {
    async fn handle(self, context: &RequestContext) -> Result<Done> {
        check_group(context, Operation::Delete, &self.group)?;
        let name = self.group.clone();
        let deletion = context.call_blocking(move |node| node.groups().delete_group(&name));
        audited(context, Scope::Group(&self.group), format!("delete group {:?}", self.group), deletion).await?;
        Ok(Done {})
    }
}

/// Authorizes a topic that the request has not named. The user may not be allowed to know that the topic exists, so the
/// error does not name it.
fn authorize_topic_of_group(context: &RequestContext, operation: Operation, topic: &str) -> Result<()> {
    context.authorize(operation, Resource::Topic(topic)).map_err(|error| {
        let user = context.principal();
        codes::with_message(&error, format!("user {user} lacks the permission {operation:?} on a topic of the group"))
    })
}

fn check_group(context: &RequestContext, operation: Operation, group: &str) -> Result<()> {
    authorize(context, operation, Resource::Group(group))?;
    check_group_id(group)
}
