//! Consumer group administration: describing groups, and committing and resetting their offsets.

use std::sync::Arc;

use super::records::find_topic_id;
use crate::clock::MonotonicTime;
use crate::consumer::{CommittedOffset, PartitionSelector, fetch_with_topic_ids};
use crate::directory::local_topics::TopicNames;
use crate::error::{Error, Result};
use crate::group::client::{PendingReply, RunningMembers};
use crate::group::commit_slots::CommitSlot;
use crate::group::state_machine::{
    Assignor, GroupProtocol, GroupSnapshot, GroupState, MemberDescription, OffsetAndMetadata, OffsetCommit,
    OffsetSource, PartitionSet, ReconciliationPhase, Subscription,
};
use crate::node::Node;
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::runtime::clients::call_order::Subject;
use crate::runtime::clients::turn::Turn;
use crate::types::{IsolationLevel, NodeId, Offset, Timestamp, TopicId, TopicPartition, named_variants};
use crate::util::collections::SortedMap;
use crate::util::trace;

/// A summary of a consumer group, returned by [`Log::list_groups`](crate::Log::list_groups).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct GroupListing {
    /// The group id.
    pub name: String,
    /// The current state.
    pub state: GroupState,
}

/// The members and committed offsets of a consumer group, returned by
/// [`Log::describe_group`](crate::Log::describe_group).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupDescription {
    /// The group id.
    pub name: String,
    /// The current state.
    pub state: GroupState,
    /// The group epoch (KIP-848). It increases whenever the members, their subscriptions or the subscribed topics
    /// change. For a classic group, this and all other epochs are the generation.
    pub epoch: u32,
    /// The group epoch for which the target assignment was computed.
    pub assignment_epoch: u32,
    /// The protocol of the members.
    pub protocol: GroupProtocol,
    /// The assignor that computes the target assignment. A classic group does not use it.
    pub assignor: Assignor,
    /// The members, sorted by id. Includes static members that left temporarily.
    pub members: Vec<GroupMember>,
    /// The committed offsets, sorted by topic and partition.
    pub offsets: Vec<GroupOffset>,
}

/// A member of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupMember {
    /// The member id, which is never reused.
    pub id: String,
    /// The node whose process runs the member. `None` in a standalone log, and for a Kafka client.
    pub node: Option<NodeId>,
    /// The `group.instance.id` of a static member (KIP-345), which keeps its partitions when it leaves temporarily.
    pub instance_id: Option<String>,
    /// The member's `client.rack`.
    pub rack: Option<String>,
    /// The member's `client.id`.
    pub client_id: String,
    /// The subscribed topic names.
    pub topics: Vec<String>,
    /// The subscribed topic pattern, if any.
    pub pattern: Option<String>,
    /// The member epoch, or `None` for a static member that left temporarily.
    pub epoch: Option<u32>,
    /// The member's progress towards its target assignment.
    pub state: MemberState,
    /// The partitions currently assigned to the member.
    pub assigned: Vec<TopicPartition>,
    /// The partitions that the member still owns, but must revoke.
    pub revoking: Vec<TopicPartition>,
    /// The target assignment.
    pub target: Vec<TopicPartition>,
}

/// A member's progress towards its target assignment (KIP-848).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MemberState {
    /// The member has its target assignment.
    Stable,
    /// The member must revoke some partitions, which it does in its next poll.
    UnrevokedPartitions,
    /// The member is waiting for other members to release partitions.
    UnreleasedPartitions,
    /// Another member joined with the same instance id. This member's partitions are released once it has been notified
    /// that it is fenced.
    Fenced,
    /// The static member has left. It is removed unless it rejoins within the session timeout.
    TemporarilyLeft,
}

named_variants!(MemberState {
   Stable = "stable",
   UnrevokedPartitions = "unrevoked-partitions",
   UnreleasedPartitions = "unreleased-partitions",
   Fenced = "fenced",
   TemporarilyLeft = "temporarily-left"
});

/// A group's committed offset for one partition.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct GroupOffset {
    /// The partition.
    pub partition: TopicPartition,
    /// The offset and its metadata.
    pub committed: CommittedOffset,
    /// The commit time, in milliseconds since the Unix epoch.
    pub timestamp: Timestamp,
    /// Whether the group commits this partition's offsets in transactions, as an exactly-once loop does.
    ///
    /// A reset does not change this. It becomes `false` when a member commits another offset outside a transaction.
    pub is_transactional: bool,
}

/// The offset that [`Log::reset_group_offsets`](crate::Log::reset_group_offsets) moves a group to.
///
/// # Examples
///
/// ```
/// use taffrail::admin::OffsetResetTarget;
/// use taffrail::{Offset, Timestamp};
/// let by_time = OffsetResetTarget::Time(Timestamp(1_700_000_000_000));
/// let rewind = OffsetResetTarget::Shift(-100);
/// let absolute = OffsetResetTarget::Offset(Offset(4_000));
/// # let _ = (by_time, rewind, absolute);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OffsetResetTarget {
    /// The log start offset.
    Earliest,
    /// The last stable offset, which is the end of the log for read-committed consumers.
    Latest,
    /// The first offset whose timestamp is at or after this one (milliseconds since the Unix epoch), or
    /// [`Latest`](Self::Latest) if every record is older.
    Time(Timestamp),
    /// The committed offset plus this amount, clamped between the log start offset and the last stable offset.
    ///
    /// A partition whose offset stays the same is not reset, so a shift of 0 moves only the offsets that are outside
    /// the log. In any other partition of a running group, the reset also undoes the commits that are made during the
    /// call.
    Shift(i64),
    /// This offset, clamped between the log start offset and the last stable offset.
    Offset(Offset),
}

pub(crate) fn describe(node: &Node, name: &str) -> Result<GroupDescription> {
    let deadline = node.env().api_deadline();
    let description = node.groups().describe(name, deadline)?;
    let mut offsets = Vec::new();
    for (partition, commit, topic_id) in fetch_with_topic_ids(node, name, None, deadline)? {
        offsets.push(group_offset(partition, commit, topic_id));
    }
    // Assignments contain topic ids. If the coordinator knows a newer topic than this node, fetch its name.
    let is_unknown = |(topic_id, _partitions)| node.local_topics().get_by_id(topic_id).is_err();
    if description.members.iter().any(|member| member.target.topics().any(is_unknown)) {
        // If the controller does not respond, the assignments below omit the topics that this node does not know.
        node.refresh_metadata(deadline)?;
    }
    let topics = node.local_topics().snapshot();
    Ok(group_description(description, &TopicNames::new(&topics), offsets))
}

/// Implements `Log::commit_offset`.
pub(crate) fn commit_offset(
    node: &Node,
    group: &str,
    partition: TopicPartition,
    offset: CommittedOffset,
) -> Result<()> {
    let (reply, _slot) = node.scheduler().block_on(begin_commit(node, group, partition, offset))??;
    reply.wait().map_err(explain_commit_error)
}

/// Implements `Log::commit_offset_async`. It runs on the log's executor, and so must not wait for a sync itself.
#[cfg(feature = "async")]
pub(crate) async fn commit_offset_async(
    node: Arc<Node>,
    group: String,
    partition: TopicPartition,
    offset: CommittedOffset,
) -> Result<()> {
    let (reply, _slot) = begin_commit(&node, &group, partition, offset).await?;
    reply.wait_async().await.map_err(explain_commit_error)
}

/// Sends a commit to the coordinator. A node limits the commits that are in progress for one group, and the returned
/// *slot* is the permit for this one. The caller must keep it until the reply has arrived.
async fn begin_commit(
    node: &Node,
    group: &str,
    partition: TopicPartition,
    offset: CommittedOffset,
) -> Result<(PendingReply<()>, CommitSlot)> {
    // Waiting for a slot needs no timeout. The commits that hold the slots started earlier, so they end before this
    // deadline.
    let deadline = node.env().api_deadline();
    let slot = node.groups().commit_slots.acquire(group).await;
    let topic_id = find_topic_id(node, &partition, offset.position(), deadline).await?;
    let offsets = vec![(partition, offset.into())];
    let reply = node.groups().begin_non_member_commit(group, (offsets, &[topic_id]), deadline).await?;
    Ok((reply, slot))
}

/// The coordinator's error tells a consumer to subscribe, but the caller of `Log::commit_offset` has no consumer.
fn explain_commit_error(error: Error) -> Error {
    match error {
        Error::UnknownMemberId { group, .. } => Error::GroupNotEmpty { group },
        other => other,
    }
}

/// Implements `Log::committed_offset`.
pub(crate) async fn committed_offset(
    node: Arc<Node>,
    group: String,
    partition: TopicPartition,
) -> Result<Option<CommittedOffset>> {
    let deadline = node.env().api_deadline();
    // Read the id first, so that an offset of a deleted topic never gets the id of a later one with the same name.
    let topic_id = node.find_topic_async(&partition.topic, Some(partition.partition), deadline).await?.id;
    // Naming the partition makes the coordinator confirm its leadership.
    let partitions = Some(vec![partition]);
    let mut offsets =
        node.groups().fetch_offsets_async(&group, partitions, /* require_stable */ false, deadline).await?;
    Ok(offsets.pop().map(|(_, commit)| CommittedOffset::from_stored(commit.value, Some(topic_id))))
}

/// The new offsets of the partitions that a reset selects.
pub(crate) struct PlannedReset {
    pub(crate) offsets: Vec<(TopicPartition, Offset)>,
    /// The offsets to store. These leave out the partitions that a shift does not move, in which a running group may
    /// have committed since.
    commits: Vec<(TopicPartition, OffsetAndMetadata)>,
    /// The topic id of each commit.
    topic_ids: Vec<TopicId>,
    deadline: MonotonicTime,
}

impl PlannedReset {
    /// Stores the offsets, and returns them.
    pub(crate) fn apply(
        self,
        node: &Node,
        group: &str,
        members: RunningMembers,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        node.groups().reset_offsets(group, members, (self.commits, &self.topic_ids), self.deadline)?;
        Ok(self.offsets)
    }
}

/// Waits until no cancelled call can still change the offsets of `group`. Dropping a future does not stop the request
/// behind it, so that request could otherwise overwrite what the caller is about to store.
pub(crate) fn wait_for_cancelled_calls(node: &Node, group: &str) -> Result<()> {
    Turn::take(node.scheduler(), Subject::Group(group.to_owned()))?.wait()
}

/// Computes the new offset of each selected partition.
pub(crate) fn plan_reset(
    node: &Node,
    name: &str,
    selector: PartitionSelector<'_>,
    target: OffsetResetTarget,
) -> Result<PlannedReset> {
    let deadline = node.env().api_deadline();
    wait_for_cancelled_calls(node, name)?;
    let current_offsets = node.groups().committed_offsets(name, deadline)?;
    let selected = select_partitions(node, name, selector, target, &current_offsets, deadline)?;
    let mut topic_ids = Vec::new();
    for partition in &selected {
        let topic = node.find_topic(&partition.topic, Some(partition.partition), deadline)?;
        topic_ids.push(topic.id);
    }

    let ranges = target.allowed_ranges(node, &selected, &topic_ids, deadline)?;
    let mut reset = PlannedReset { offsets: Vec::new(), commits: Vec::new(), topic_ids: Vec::new(), deadline };
    for ((partition, topic_id), (start, end)) in selected.into_iter().zip(topic_ids).zip(ranges) {
        let wanted = match target {
            // For these targets, `allowed_ranges` has looked up the wanted offset, and returned it as `end`.
            OffsetResetTarget::Earliest | OffsetResetTarget::Latest | OffsetResetTarget::Time(_) => i128::from(end.0),
            OffsetResetTarget::Offset(offset) => i128::from(offset.0),
            OffsetResetTarget::Shift(delta) => {
                let Some(current) = current_offsets.get(&partition) else {
                    return Err(Error::NoCommittedOffset { group: name.to_owned(), partition });
                };
                i128::from(current.0) + i128::from(delta)
            }
        };
        let offset = clamp_offset(wanted, start, end);
        if i128::from(offset.0) != wanted {
            trace::warn!(
                node.env(),
                group = name,
                partition = &partition,
                "offset {wanted} is outside {partition}, so the reset of group {name:?} uses {offset}"
            );
        }
        let stays = matches!(target, OffsetResetTarget::Shift(_)) && current_offsets.get(&partition) == Some(&offset);
        if !stays {
            reset.commits.push((partition.clone(), CommittedOffset::from(offset).into()));
            reset.topic_ids.push(topic_id);
        }
        reset.offsets.push((partition, offset));
    }
    Ok(reset)
}

/// Returns the offset from `start` to `end` that is nearest to `wanted`. A shift can make `wanted` negative, or too
/// large for an offset.
fn clamp_offset(wanted: i128, start: Offset, end: Offset) -> Offset {
    match u64::try_from(wanted) {
        Ok(offset) => Offset(offset).clamp(start, end),
        Err(_) if wanted < 0 => start,
        Err(_) => end,
    }
}

/// Returns the partitions that `selector` names. `All` stands for the topics in which the group has offsets.
fn select_partitions(
    node: &Node,
    group: &str,
    selector: PartitionSelector<'_>,
    target: OffsetResetTarget,
    current_offsets: &SortedMap<TopicPartition, Offset>,
    deadline: MonotonicTime,
) -> Result<Vec<TopicPartition>> {
    match selector {
        PartitionSelector::All => {
            // If there are no offsets, the group might not exist. `describe` returns an error in that case.
            if current_offsets.is_empty() {
                node.groups().describe(group, deadline)?;
                let reason = format!("group {group:?} has no committed offsets to reset; select a topic instead");
                return Err(Error::InvalidConfig { setting: "selector", reason });
            }
            // An offset or a shift means nothing in a partition that the group has never read.
            if matches!(target, OffsetResetTarget::Offset(_) | OffsetResetTarget::Shift(_)) {
                return Ok(current_offsets.keys().cloned().collect());
            }
            let mut topics: Vec<_> = current_offsets.keys().map(|partition| partition.topic.as_str()).collect();
            topics.dedup();
            current_partitions(node, &topics, deadline)
        }
        PartitionSelector::Topic(topic) => current_partitions(node, &[topic], deadline),
        PartitionSelector::Partition(topic, partition) => {
            Ok(vec![TopicPartition { topic: topic.to_owned(), partition }])
        }
    }
}

/// Returns all partitions of `topics`, including those that were just created on another node.
fn current_partitions(node: &Node, topics: &[&str], deadline: MonotonicTime) -> Result<Vec<TopicPartition>> {
    node.sync_metadata(deadline)?;
    let mut partitions = Vec::new();
    for &topic in topics {
        for index in 0..node.find_known_topic(topic, None)?.partition_count() {
            partitions.push(TopicPartition::from((topic, index)));
        }
    }
    Ok(partitions)
}

impl OffsetResetTarget {
    /// Looks up the lowest and highest offset that this target can refer to in each partition. For `Earliest`, `Latest`
    /// and `Time`, the highest offset is the target itself.
    fn allowed_ranges(
        self,
        node: &Node,
        partitions: &[TopicPartition],
        topic_ids: &[TopicId],
        deadline: MonotonicTime,
    ) -> Result<Vec<(Offset, Offset)>> {
        let highest = match self {
            Self::Earliest => OffsetSpec::Earliest,
            Self::Time(timestamp) => OffsetSpec::Time(timestamp),
            Self::Latest | Self::Shift(_) | Self::Offset(_) => OffsetSpec::Latest,
        };
        let mut queries = Vec::new();
        for (TopicPartition { partition, .. }, &topic_id) in partitions.iter().zip(topic_ids) {
            queries.push(PartitionQuery::new(topic_id, *partition, OffsetSpec::Earliest));
            queries.push(PartitionQuery::new(topic_id, *partition, highest));
        }
        let offsets = node.scheduler().block_on(node.partitions().list_offsets(
            &queries,
            IsolationLevel::ReadCommitted,
            deadline,
        ))?;
        let mut ranges = Vec::with_capacity(partitions.len());
        // Each partition has two consecutive results, one for each of its queries.
        for [start, end] in offsets.as_chunks::<2>().0 {
            let start = start.clone()?;
            let end = end.clone()?;
            ranges.push((start, end.max(start)));
        }
        Ok(ranges)
    }
}

pub(crate) fn group_offset(partition: TopicPartition, commit: OffsetCommit, topic_id: Option<TopicId>) -> GroupOffset {
    let committed = CommittedOffset::from_stored(commit.value, topic_id);
    let is_transactional = commit.source == OffsetSource::Transaction;
    GroupOffset { partition, committed, timestamp: commit.commit_timestamp, is_transactional }
}

pub(crate) fn group_description(
    description: GroupSnapshot,
    names: &TopicNames<'_>,
    offsets: Vec<GroupOffset>,
) -> GroupDescription {
    let GroupSnapshot { group, state, epoch, target_epoch, protocol, assignor, members } = description;
    let mut described_members = Vec::with_capacity(members.len());
    for member in members {
        described_members.push(group_member(member, names));
    }
    GroupDescription {
        name: group,
        state,
        epoch: epoch.0,
        assignment_epoch: target_epoch.0,
        protocol,
        assignor,
        members: described_members,
        offsets,
    }
}

fn group_member(description: MemberDescription, names: &TopicNames<'_>) -> GroupMember {
    let MemberDescription { member_id, details, node, epoch, phase, is_replaced, assigned, revoking, target } =
        description;
    let details = details.unwrap_or_default();
    let Subscription { topics: subscribed, pattern, .. } = details.subscription;
    let state = if is_replaced {
        MemberState::Fenced
    } else if epoch.is_none() {
        MemberState::TemporarilyLeft
    } else {
        match phase {
            ReconciliationPhase::Stable => MemberState::Stable,
            ReconciliationPhase::Unrevoked => MemberState::UnrevokedPartitions,
            ReconciliationPhase::Unreleased => MemberState::UnreleasedPartitions,
        }
    };
    let partitions = |assignment: &PartitionSet| names.resolve(assignment.iter()).into_iter().collect();
    GroupMember {
        id: member_id,
        node,
        instance_id: details.instance_id,
        rack: details.rack,
        client_id: details.client_id,
        topics: subscribed.into_iter().collect(),
        pattern,
        epoch: epoch.map(|epoch| epoch.0),
        state,
        assigned: partitions(&assigned),
        revoking: partitions(&revoking),
        target: partitions(&target),
    }
}
