//! Handles changes to the leaders and ISRs of existing partitions.
//!
//! The changes come from a leader's `AlterPartition` request, a node's report of failed replicas, a preferred leader
//! election, or a change of `min.insync.replicas` or of the active nodes. Each handler edits a [`PartitionChange`],
//! which elects the leader and bumps the epochs, and returns the new partition states as events.

use super::partition::PartitionChange;
use super::{
    ControllerResult, Event, IsrChange, IsrRejection, MetadataImage, PartitionImage, ReplicaCondition, ReplicaReport,
    Reply, TopicImage,
};
use crate::ids::NodeEpoch;
use crate::types::{NodeId, PartitionState, TopicId};
use crate::util::collections::SortedMap;
use crate::util::mutants;

/// The partitions that one command changes. If the command changes a partition twice, the second change starts from the
/// result of the first.
struct Changes<'a> {
    image: &'a MetadataImage,
    active_nodes: Vec<NodeId>,
    topics: SortedMap<TopicId, SortedMap<u32, PartitionImage>>,
}

impl<'a> Changes<'a> {
    fn new(image: &'a MetadataImage) -> Self {
        Self { image, active_nodes: image.active_nodes(), topics: SortedMap::new() }
    }

    fn get(&self, id: TopicId, index: u32) -> Option<&PartitionImage> {
        if let Some(changed) = self.topics.get(&id)
            && let Some(partition) = changed.get(&index)
        {
            return Some(partition);
        }
        self.image.partition(id, index)
    }

    /// Changes a partition and returns its new state, or `None` if it does not exist.
    fn change(&mut self, id: TopicId, index: u32, edit: &dyn Fn(&mut PartitionChange<'_>)) -> Option<PartitionState> {
        let min_isr = self.image.topic_by_id(id)?.min_insync_replicas();
        let current = self.get(id, index)?;
        let mut change = PartitionChange::new(current, min_isr, &self.active_nodes);
        edit(&mut change);
        let partition = change.finish();
        let state = partition.state.clone();
        self.topics.entry(id).or_default().insert(index, partition);
        Some(state)
    }

    fn into_events(self) -> Vec<Event> {
        let mut events = Vec::new();
        for (id, changed) in self.topics {
            events.push(Event::PartitionsChanged { id, partitions: changed.into_iter().collect() });
        }
        events
    }
}

pub(super) fn alter_partition(
    image: &MetadataImage,
    node: NodeId,
    node_epoch: NodeEpoch,
    requests: &[IsrChange],
) -> ControllerResult {
    image.node_in_epoch(node, node_epoch)?; // Rejects a request from an earlier run of the node.
    let mut changes = Changes::new(image);
    let mut results = Vec::with_capacity(requests.len());
    for request in requests {
        results.push(alter_isr(&mut changes, node, request));
    }
    Ok((changes.into_events(), Reply::PartitionsAltered { results }))
}

/// Validates one ISR change, adds it to `changes`, and returns the partition's new state.
fn alter_isr(changes: &mut Changes<'_>, sender: NodeId, request: &IsrChange) -> Result<PartitionState, IsrRejection> {
    let partition = changes.get(request.topic_id, request.partition).ok_or(IsrRejection::UnknownPartition)?;
    check_isr_change(changes.image, sender, partition, request)?;
    let state = changes.change(request.topic_id, request.partition, &|change| {
        change.set_isr(&|replica| is_proposed(request, *replica));
        // A replica that leaves the ISR stays a candidate for elections until the leader confirms that it is no longer
        // needed. This request shows that the leader is running, so it counts as that confirmation. However, a leader
        // that is left alone in the ISR may have to sync the committed records first, so it confirms separately.
        let has_follower = request.isr.len() > 1;
        if has_follower {
            change.remove_candidates_outside_isr();
        }
        // Bump the partition epoch even if the ISR is unchanged, so that delayed requests with the old partition epoch
        // are rejected.
        change.bump_partition_epoch();
    });
    state.ok_or(IsrRejection::UnknownPartition)
}

/// Validates an ISR change. The leader epoch and the partition epoch are checked before the members, so
/// `InvalidRequest` and `IneligibleReplica` imply that the sender's partition state is current.
fn check_isr_change(
    image: &MetadataImage,
    sender: NodeId,
    partition: &PartitionImage,
    request: &IsrChange,
) -> Result<(), IsrRejection> {
    let is_eligible = || find_ineligible_member(image, partition, request).is_none();
    mutants::inject!(CLUSTER_STALE_ISR_CHANGE if is_eligible(), return Ok(()));

    let state = &partition.state;
    let current = state.leader_epoch;
    if request.leader_epoch < current {
        return Err(IsrRejection::FencedLeaderEpoch { current });
    }
    if request.leader_epoch > current {
        return Err(IsrRejection::UnknownLeaderEpoch { current });
    }
    if request.partition_epoch != state.partition_epoch {
        return Err(IsrRejection::InvalidUpdateVersion);
    }
    if state.leader != Some(sender) || !is_proposed(request, sender) {
        return Err(IsrRejection::InvalidRequest);
    }
    // The counts differ if a member is listed twice or is not a replica.
    let proposed_replica_count = state.replicas.iter().filter(|node| is_proposed(request, **node)).count();
    if proposed_replica_count != request.isr.len() {
        return Err(IsrRejection::InvalidRequest);
    }
    if let Some(node) = find_ineligible_member(image, partition, request) {
        return Err(IsrRejection::IneligibleReplica(node));
    }
    Ok(())
}

/// Returns `true` if `node` is a member of the proposed ISR.
fn is_proposed(request: &IsrChange, node: NodeId) -> bool {
    request.isr.iter().any(|(member, _)| *member == node)
}

/// Returns the first member of the proposed ISR that is not allowed to be in the ISR.
fn find_ineligible_member(image: &MetadataImage, partition: &PartitionImage, request: &IsrChange) -> Option<NodeId> {
    for &(node, node_epoch) in &request.isr {
        let is_eligible = match node_epoch {
            Some(epoch) => image.active_node_epoch(node) == Some(epoch) && !partition.offline_replicas.contains(&node),
            // A member without a node epoch is accepted only if it is already in the ISR.
            None => partition.state.isr.contains(&node),
        };
        if !is_eligible {
            return Some(node);
        }
    }
    None
}

/// Handles a node's reports about its replicas. [`ReplicaCondition`] describes the effect of each.
pub(super) fn report_replicas(
    image: &MetadataImage,
    node: NodeId,
    node_epoch: NodeEpoch,
    reports: &[ReplicaReport],
) -> ControllerResult {
    image.node_in_epoch(node, node_epoch)?; // Rejects a request from an earlier run of the node.
    let mut changes = Changes::new(image);
    for &ReplicaReport { topic_id, partition, condition } in reports {
        let Some(current) = image.partition(topic_id, partition) else { continue };
        if current.state.replicas.contains(&node) {
            changes.change(topic_id, partition, &|change| apply_condition(change, node, condition));
        }
    }
    let events = changes.into_events();
    let metadata_version = image.version_after(&events);
    Ok((events, Reply::ReplicasReported { metadata_version }))
}

fn apply_condition(change: &mut PartitionChange<'_>, node: NodeId, condition: ReplicaCondition) {
    match condition {
        ReplicaCondition::ConfirmsRemoval { partition_epoch } => change.confirm_removal(node, partition_epoch),
        ReplicaCondition::Corrupt => change.hand_over_leadership(node),
        ReplicaCondition::Unwritable => change.remove_unwritable(node),
        ReplicaCondition::Offline => {
            change.mark_suspect(node);
            change.mark_offline(node);
            invalidate_earlier_fetches(change);
        }
        ReplicaCondition::Incomplete => {
            change.mark_suspect(node);
            change.mark_online(node);
            invalidate_earlier_fetches(change);
        }
        ReplicaCondition::Intact => {
            change.mark_intact(node);
            change.mark_online(node);
            invalidate_earlier_fetches(change);
        }
    }
}

/// Prevents a fetch from before a replica's failure from bringing that replica back into the ISR.
///
/// After a restart, the new node epoch invalidates such a fetch. A report leaves the node epoch unchanged, so this
/// starts a new leader epoch instead.
fn invalidate_earlier_fetches(change: &mut PartitionChange<'_>) {
    change.bump_leader_epoch();
}

pub(super) fn elect_preferred_leaders(
    image: &MetadataImage,
    is_selected: impl Fn(&str, u32) -> bool,
) -> (Vec<Event>, Reply) {
    let active_nodes = image.active_nodes();
    let mut events = Vec::new();
    let mut count = 0;
    for topic in image.topics() {
        let min_isr = topic.min_insync_replicas();
        let mut partitions = change_topic(topic, min_isr, &active_nodes, &|_, change| change.elect_preferred());
        partitions.retain(|(index, _)| is_selected(&topic.name, *index));
        if !partitions.is_empty() {
            count += partitions.len();
            events.push(Event::PartitionsChanged { id: topic.id, partitions });
        }
    }
    (events, Reply::LeadersElected { count })
}

/// Adapts a topic's partitions to a new minimum ISR size.
///
/// Lowering the minimum starts the removal of the eligible leader replicas (ELR, KIP-966) of each partition whose ISR
/// is now large enough.
///
/// Every partition also gets a new partition epoch, which invalidates ISR changes that are based on the old minimum.
/// Otherwise, a leader that has not seen a raised minimum yet could shrink the ISR below it. The controller would put
/// the removed replica in the ELR, while the leader kept committing records without that replica.
pub(super) fn change_min_isr(image: &MetadataImage, topic: &TopicImage, min_isr: u32) -> Option<Event> {
    let partitions = change_topic(topic, min_isr, &image.active_nodes(), &|_, change| change.bump_partition_epoch());
    if partitions.is_empty() {
        return None;
    }
    Some(Event::PartitionsChanged { id: topic.id, partitions })
}

type Edit<'a> = &'a dyn Fn(&TopicImage, &mut PartitionChange<'_>);

/// Applies `edit` to every partition, and adapts the ISRs and leaders to `active_nodes`.
pub(super) fn change_partitions(image: &MetadataImage, active_nodes: &[NodeId], edit: Edit<'_>) -> Vec<Event> {
    let mut events = Vec::new();
    for topic in image.topics() {
        let partitions = change_topic(topic, topic.min_insync_replicas(), active_nodes, edit);
        if !partitions.is_empty() {
            events.push(Event::PartitionsChanged { id: topic.id, partitions });
        }
    }
    events
}

/// Applies `edit` to each partition of `topic`, and returns the index and the new state of those that changed.
fn change_topic(
    topic: &TopicImage,
    min_isr: u32,
    active_nodes: &[NodeId],
    edit: Edit<'_>,
) -> Vec<(u32, PartitionImage)> {
    let mut changed = Vec::new();
    for (index, current) in (0..).zip(&topic.partitions) {
        let mut change = PartitionChange::new(current, min_isr, active_nodes);
        edit(topic, &mut change);
        let next = change.finish();
        if next != *current {
            changed.push((index, next));
        }
    }
    changed
}
