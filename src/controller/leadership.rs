//! Handles changes to the leaders and ISRs of existing partitions.

use std::collections::BTreeMap;

use super::partition::PartitionChange;
use super::{
    ControllerResult, Event, IsrChange, IsrRejection, MetadataImage, PartitionImage, ReplicaCondition, ReplicaReport,
    Reply, TopicImage,
};
use crate::mutants;
use crate::types::{NodeId, PartitionState, TopicId};

/// The partitions that one command changes. If the command changes a partition twice, the second change starts from the
/// result of the first.
struct Changes<'a> {
    image: &'a MetadataImage,
    active_nodes: Vec<NodeId>,
    topics: BTreeMap<TopicId, BTreeMap<u32, PartitionImage>>,
}

impl<'a> Changes<'a> {
    fn new(image: &'a MetadataImage) -> Self {
        Self { image, active_nodes: image.active_nodes(), topics: BTreeMap::new() }
    }

    fn get(&self, id: TopicId, index: u32) -> Option<&PartitionImage> {
        self.topics.get(&id).and_then(|partitions| partitions.get(&index)).or_else(|| self.image.partition(id, index))
    }

    /// Changes a partition and returns its new state, or `None` if it does not exist.
    fn change(&mut self, id: TopicId, index: u32, edit: &dyn Fn(&mut PartitionChange<'_>)) -> Option<PartitionState> {
        let min_isr = self.image.topic_by_id(id)?.min_insync_replicas();
        let mut change = PartitionChange::new(self.get(id, index)?, min_isr, &self.active_nodes);
        edit(&mut change);
        let partition = change.finish();
        let state = partition.state.clone();
        self.topics.entry(id).or_default().insert(index, partition);
        Some(state)
    }

    fn into_events(self) -> Vec<Event> {
        let topics = self.topics.into_iter();
        topics.map(|(id, changed)| Event::PartitionsChanged { id, partitions: changed.into_iter().collect() }).collect()
    }
}

pub(super) fn alter_partition(
    image: &MetadataImage,
    node: NodeId,
    node_epoch: u64,
    requests: &[IsrChange],
) -> ControllerResult {
    image.node_in_epoch(node, node_epoch)?;
    let mut changes = Changes::new(image);
    let alter = |request: &IsrChange| {
        let partition = changes.get(request.topic_id, request.partition).ok_or(IsrRejection::UnknownPartition)?;
        check_isr_change(image, node, partition, request)?;
        let state = changes.change(request.topic_id, request.partition, &|change| {
            change.set_isr(|replica| request.isr.iter().any(|(member, _)| member == replica));
            // Bump the partition epoch even if the ISR is unchanged, so that delayed requests with the old partition
            // epoch are rejected.
            change.bump_partition_epoch();
        });
        state.ok_or(IsrRejection::UnknownPartition)
    };
    let results = requests.iter().map(alter).collect();
    Ok((changes.into_events(), Reply::PartitionsAltered { results }))
}

/// Validates an ISR change. The leader epoch and the partition epoch are checked before the members, so
/// `InvalidRequest` and `IneligibleReplica` imply that the sender's partition state is current.
fn check_isr_change(
    image: &MetadataImage,
    sender: NodeId,
    partition: &PartitionImage,
    request: &IsrChange,
) -> Result<(), IsrRejection> {
    let state = &partition.state;
    let is_member = |node: NodeId| request.isr.iter().any(|(member, _)| *member == node);
    let is_set_of_replicas = || state.replicas.iter().filter(|node| is_member(**node)).count() == request.isr.len();
    // A member without a node epoch is accepted only if it is already in the ISR.
    let is_eligible = |(node, epoch): &(NodeId, Option<u64>)| match epoch {
        Some(_) => image.active_node_epoch(*node) == *epoch && !partition.offline_replicas.contains(node),
        None => state.isr.contains(node),
    };
    let current = state.leader_epoch;
    match () {
        () if mutants::is_enabled(mutants::CLUSTER_STALE_ISR_CHANGE) && request.isr.iter().all(is_eligible) => Ok(()),
        () if request.leader_epoch < current => Err(IsrRejection::FencedLeaderEpoch { current }),
        () if request.leader_epoch > current => Err(IsrRejection::UnknownLeaderEpoch { current }),
        () if request.partition_epoch != state.partition_epoch => Err(IsrRejection::InvalidUpdateVersion),
        () if state.leader != Some(sender) || !is_member(sender) || !is_set_of_replicas() => {
            Err(IsrRejection::InvalidRequest)
        }
        () => match request.isr.iter().find(|member| !is_eligible(member)) {
            Some((node, _)) => Err(IsrRejection::IneligibleReplica(*node)),
            None => Ok(()),
        },
    }
}

/// Handles a node's reports of replicas that may have lost data. [`ReplicaCondition`] describes the effect of each.
pub(super) fn report_replicas(
    image: &MetadataImage,
    node: NodeId,
    node_epoch: u64,
    reports: &[ReplicaReport],
) -> ControllerResult {
    image.node_in_epoch(node, node_epoch)?;
    let mut changes = Changes::new(image);
    for &ReplicaReport { topic_id, partition, condition } in reports {
        if image.partition(topic_id, partition).is_some_and(|partition| partition.state.replicas.contains(&node)) {
            changes.change(topic_id, partition, &|change| {
                match condition {
                    ReplicaCondition::Corrupt => return change.hand_over_leadership(node),
                    ReplicaCondition::Unwritable => return change.remove_unwritable(node),
                    ReplicaCondition::Offline | ReplicaCondition::Incomplete => change.disqualify(node),
                }
                change.set_offline(node, condition == ReplicaCondition::Offline);
                // A fetch from before the failure must not bring the replica back into the ISR. After a restart, the
                // new node epoch invalidates such a fetch. A report leaves the node epoch unchanged, so start a new
                // leader epoch instead.
                change.bump_leader_epoch();
            });
        }
    }
    let events = changes.into_events();
    let metadata_version = image.version_after(&events);
    Ok((events, Reply::ReplicasReported { metadata_version }))
}

pub(super) fn elect_preferred_leaders(
    image: &MetadataImage,
    is_selected: impl Fn(&str, u32) -> bool,
) -> (Vec<Event>, Reply) {
    let mut events = change_partitions(image, &image.active_nodes(), &|_, change| change.elect_preferred());
    events.retain_mut(|event| {
        let Event::PartitionsChanged { id, partitions } = event else { return true };
        partitions.retain(|(index, _)| image.topic_name(*id).is_some_and(|name| is_selected(name, *index)));
        !partitions.is_empty()
    });
    let counts = events.iter().map(|event| match event {
        Event::PartitionsChanged { partitions, .. } => partitions.len(),
        _ => 0,
    });
    let count = counts.sum();
    (events, Reply::LeadersElected { count })
}

/// Adapts a topic's partitions to a new minimum ISR size.
///
/// Lowering the minimum clears the eligible leader replicas (ELR, KIP-966) of each partition whose high watermark can
/// now advance.
///
/// Every partition also gets a new partition epoch, which invalidates ISR changes that are based on the old minimum.
/// Otherwise, a leader that has not seen a raised minimum yet could shrink the ISR below it. The controller would put
/// the removed replica in the ELR, while the leader kept committing records without that replica.
pub(super) fn change_min_isr(image: &MetadataImage, topic: &TopicImage, min_isr: u32) -> Option<Event> {
    change_topic(topic, min_isr, &image.active_nodes(), &|_, change| change.bump_partition_epoch())
}

type Edit<'a> = &'a dyn Fn(&TopicImage, &mut PartitionChange<'_>);

/// Applies `edit` to every partition, and adapts the ISRs and leaders to `active_nodes`.
pub(super) fn change_partitions(image: &MetadataImage, active_nodes: &[NodeId], edit: Edit<'_>) -> Vec<Event> {
    image.topics().filter_map(|topic| change_topic(topic, topic.min_insync_replicas(), active_nodes, edit)).collect()
}

fn change_topic(topic: &TopicImage, min_isr: u32, active_nodes: &[NodeId], edit: Edit<'_>) -> Option<Event> {
    let changed = (0..).zip(&topic.partitions).filter_map(|(index, current)| {
        let mut change = PartitionChange::new(current, min_isr, active_nodes);
        edit(topic, &mut change);
        let next = change.finish();
        (next != *current).then_some((index, next))
    });
    let partitions: Vec<_> = changed.collect();
    (!partitions.is_empty()).then_some(Event::PartitionsChanged { id: topic.id, partitions })
}
