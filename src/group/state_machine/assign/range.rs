//! The sticky range assignor, matching Kafka's server-side `RangeAssignor` up to 3.9. (Kafka 4.0 computes each target
//! from scratch, which moves more partitions than necessary.)
//!
//! Each topic is assigned separately. With `n` partitions and `m` subscribers, each member gets a *base share* of
//! `n / m` partitions, and `n mod m` members get one extra partition. Each member retains its lowest-numbered previous
//! partitions, up to the base share. Members that had more than the base share are the first to get an extra partition,
//! in member order. The remaining partitions go to the other members in ascending ranges. Topics with the same history
//! of subscribers and partition counts are therefore co-partitioned.
//!
//! Static members are ordered first, by instance id, followed by dynamic members by member id.

use super::super::partition_set::PartitionSet;
use super::{MemberSubscription, SubscribedTopics};
use crate::types::TopicId;

pub(super) fn assign(subscriptions: &[MemberSubscription], topics: &SubscribedTopics<'_>) -> Vec<PartitionSet> {
    let mut order: Vec<usize> = (0..subscriptions.len()).collect();
    order.sort_by_key(|index| {
        let MemberSubscription { member_id, instance_id, .. } = &subscriptions[*index];
        let is_dynamic = instance_id.is_none();
        (is_dynamic, instance_id.as_ref().unwrap_or(member_id))
    });
    let mut targets = vec![PartitionSet::default(); subscriptions.len()];
    for (id, topic) in topics {
        let mut members = Vec::new();
        for &index in &order {
            if subscriptions[index].topics.contains(id) {
                members.push(index);
            }
        }
        assign_topic(*id, topic.partitions, subscriptions, &members, &mut targets);
    }
    targets
}

/// Adds the partitions of one topic to `targets`. `members` lists the topic's subscribers in member order, as indexes
/// into `subscriptions` and `targets`.
fn assign_topic(
    id: TopicId,
    partitions: u32,
    subscriptions: &[MemberSubscription],
    members: &[usize],
    targets: &mut [PartitionSet],
) {
    let member_count = u32::try_from(members.len()).unwrap_or(u32::MAX).max(1);
    let base_share = partitions / member_count;
    let mut extras_left = partitions % member_count;
    let mut is_assigned = vec![false; partitions as usize];
    // The members that may need more partitions, each with the number that it lacks for the base share.
    let mut unfilled = Vec::new();
    // First, each member retains as many of its previous partitions as it may.
    for member in members {
        let mut owned = Vec::new();
        for partition in subscriptions[*member].previous_target.for_topic(id) {
            if partition < partitions && !is_assigned[partition as usize] {
                owned.push(partition);
            }
        }
        let mut retained = u32::try_from(owned.len()).unwrap_or(u32::MAX).min(base_share);
        if owned.len() > base_share as usize && extras_left > 0 {
            extras_left -= 1;
            retained += 1;
        } else {
            unfilled.push((*member, base_share - retained));
        }
        for &partition in &owned[..retained as usize] {
            is_assigned[partition as usize] = true;
            targets[*member].insert(id, partition);
        }
    }
    // Then the remaining partitions are handed out in ascending ranges.
    let mut unassigned = (0..partitions).filter(|partition| !is_assigned[*partition as usize]);
    for (member, mut missing) in unfilled {
        if extras_left > 0 {
            extras_left -= 1;
            missing += 1;
        }
        for partition in unassigned.by_ref().take(missing as usize) {
            targets[member].insert(id, partition);
        }
    }
}
