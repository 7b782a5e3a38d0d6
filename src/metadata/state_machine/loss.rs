//! Handles the commands that report or acknowledge the loss of committed records.
//!
//! The controller keeps a [`LossReport`] for each affected partition until an operator acknowledges it. A loss is
//! identified by the leader epoch that it started, and is found in one of two ways:
//!
//! - After an unclean election, the replicas report the offsets that are gone ([`report_loss`]).
//! - After a clean election, a follower finds that it has committed records that the leader lacks
//!   ([`report_divergence`]).
//!
//! Each handler takes the partition as its topic id and index, and returns the events to commit.

use std::ops::Range;

use super::partition::PartitionChange;
use super::{Event, LossReport, MetadataImage};
use crate::ids::PartitionId;
use crate::types::{LeaderEpoch, NodeId, Offset};

/// Adds offsets to a partition's loss report. Does nothing if the election in `election_epoch` is already acknowledged.
pub(super) fn report_loss(
    image: &MetadataImage,
    PartitionId { topic_id: id, index }: PartitionId,
    election_epoch: LeaderEpoch,
    first_offset: Offset,
    end_offset: Option<Offset>,
) -> Vec<Event> {
    let Some(topic) = image.topic_by_id(id) else { return Vec::new() };
    let Some((_, current)) = topic.unacknowledged_loss(index) else { return Vec::new() };
    let report = current.including(first_offset, end_offset);
    let is_acknowledged = current.acknowledged_epoch.is_some_and(|acknowledged| election_epoch <= acknowledged);
    if report == current || is_acknowledged {
        return Vec::new();
    }
    vec![Event::LossReportChanged { id, index, report }]
}

/// Records that the leader of `leader_epoch` lacks committed `offsets`, which the replica on `follower` has and refuses
/// to truncate. Does nothing if the report is outdated.
pub(super) fn report_divergence(
    image: &MetadataImage,
    PartitionId { topic_id: id, index }: PartitionId,
    follower: NodeId,
    leader_epoch: LeaderEpoch,
    offsets: &Range<Offset>,
) -> Vec<Event> {
    let Some(topic) = image.topic_by_id(id) else { return Vec::new() };
    let Some(current) = image.partition(id, index) else { return Vec::new() };
    let is_follower = current.state.replicas.contains(&follower) && current.state.leader != Some(follower);
    if !is_follower || current.state.leader_epoch != leader_epoch {
        return Vec::new();
    }
    let previous_report = topic.loss_report(index);
    let mut report = previous_report.including(offsets.start, Some(offsets.end));
    let active_nodes = image.active_nodes();
    let mut change = PartitionChange::new(current, topic.min_insync_replicas(), &active_nodes);
    // Remove the follower from the ISR. If the ISR is still large enough, the follower cannot be elected either.
    change.set_isr(&|node| *node != follower && current.state.isr.contains(node));
    change.remove_candidates_outside_isr();

    // `None` is less than any epoch.
    let has_unacknowledged_divergence = report.detected_epoch > report.acknowledged_epoch;
    let adds_offsets = report != previous_report;
    // A report that only repeats an unacknowledged divergence is not a new loss.
    let is_new_loss = adds_offsets || !has_unacknowledged_divergence;
    // A new loss starts a new leader epoch, in which the follower cannot have caught up. Once the operator acknowledges
    // that epoch, the follower may truncate its log.
    if is_new_loss {
        change.bump_leader_epoch();
    }
    let partition = change.finish();
    let mut events = Vec::new();
    if is_new_loss {
        report.detected_epoch = Some(partition.state.leader_epoch);
        events.push(Event::LossReportChanged { id, index, report });
    }
    if partition != *current {
        events.push(Event::PartitionsChanged { id, partitions: vec![(index, partition)] });
    }
    events
}

/// Clears a partition's loss report, unless there was another loss after `epoch`.
pub(super) fn acknowledge_loss(
    image: &MetadataImage,
    PartitionId { topic_id: id, index }: PartitionId,
    epoch: LeaderEpoch,
) -> Vec<Event> {
    let Some(topic) = image.topic_by_id(id) else { return Vec::new() };
    let Some((latest_epoch, _)) = topic.unacknowledged_loss(index) else { return Vec::new() };
    if latest_epoch != epoch {
        return Vec::new();
    }
    let report = LossReport { acknowledged_epoch: Some(epoch), ..LossReport::default() };
    vec![Event::LossReportChanged { id, index, report }]
}
