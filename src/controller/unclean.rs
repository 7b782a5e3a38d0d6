//! Handles the commands that elect an unclean leader, and that report or acknowledge the offsets lost as a result.

use super::partition::PartitionChange;
use super::{Event, LossReport, MetadataImage, UncleanElection};
use crate::types::{LeaderEpoch, Offset, TopicId};

/// Elects the replica that was chosen by comparing the replicas' logs. Returns `None` if the election is automatic and
/// the topic does not enable unclean elections. Also returns `None` if the choice is outdated: the partition has a
/// leader, the chosen replica is unavailable, or the leader epoch or the chosen node's epoch has changed since the
/// comparison.
pub(super) fn elect(image: &MetadataImage, election: &UncleanElection) -> Option<Vec<Event>> {
    let UncleanElection { topic_id: id, partition: index, leader_epoch, node, node_epoch, .. } = *election;
    let topic = image.topic_by_id(id)?;
    let is_allowed = topic.config.unclean_leader_election || !election.is_automatic;
    let current = image.partition(id, index).filter(|current| {
        is_allowed
            && current.state.leader.is_none()
            && current.state.leader_epoch == leader_epoch
            && image.available_replicas(current).any(|candidate| candidate == (node, node_epoch))
    })?;
    let active_nodes = image.active_nodes();
    let mut change = PartitionChange::new(current, topic.min_insync_replicas(), &active_nodes);
    change.elect_unclean(node);
    let report = topic.loss_report(index).including(election.log_end_offset, None);
    let elected = Event::PartitionsChanged { id, partitions: vec![(index, change.finish())] };
    Some(vec![elected, Event::LossReportChanged { id, index, report }])
}

/// Adds offsets to a partition's loss report. Does nothing if the election in `election_epoch` is already acknowledged.
pub(super) fn report_loss(
    image: &MetadataImage,
    (id, index): (TopicId, u32),
    election_epoch: LeaderEpoch,
    first_offset: Offset,
    end_offset: Option<Offset>,
) -> Option<Event> {
    let (_, current) = image.topic_by_id(id)?.unacknowledged_loss(index)?;
    let report = current.including(first_offset, end_offset);
    (report != current && Some(election_epoch) > current.acknowledged_epoch).then_some(Event::LossReportChanged {
        id,
        index,
        report,
    })
}

/// Clears a partition's loss report, unless there was another unclean election after `election_epoch`.
pub(super) fn acknowledge_loss(
    image: &MetadataImage,
    (id, index): (TopicId, u32),
    election_epoch: LeaderEpoch,
) -> Option<Event> {
    let (latest, _) = image.topic_by_id(id)?.unacknowledged_loss(index)?;
    let report = LossReport { acknowledged_epoch: Some(election_epoch), ..LossReport::default() };
    (latest == election_epoch).then_some(Event::LossReportChanged { id, index, report })
}
