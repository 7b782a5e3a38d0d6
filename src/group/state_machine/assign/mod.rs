//! Server-side assignors: pure functions of the subscriptions, the previous target assignment and the topic metadata.
//!
//! Every partition of a subscribed topic is assigned to exactly one subscriber. Running an assignor on its own output
//! changes nothing.

mod range;
mod uniform;

use super::partition_set::PartitionSet;
use super::protocol::Assignor;
use super::topics::{AssignableTopic, TopicResolver};
use crate::types::TopicId;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::invariant::debug_invariant;

/// The assignor's input for one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberSubscription {
    pub(super) member_id: String,
    pub(super) instance_id: Option<String>,
    pub(super) rack: Option<String>,
    pub(super) topics: SortedSet<TopicId>,
    /// The member's previous target assignment.
    pub(super) previous_target: PartitionSet,
}

/// Metadata of the existing topics that have at least one subscriber.
pub(super) type SubscribedTopics<'a> = SortedMap<TopicId, &'a AssignableTopic>;

/// Computes each member's target assignment, in the order of `subscriptions`.
pub(super) fn assign(
    assignor: Assignor,
    subscriptions: &[MemberSubscription],
    resolver: &TopicResolver,
) -> Vec<PartitionSet> {
    let topics = subscribed_topics(subscriptions, resolver);
    let targets = match assignor {
        Assignor::Uniform => uniform::assign(subscriptions, &topics),
        Assignor::Range => range::assign(subscriptions, &topics),
    };
    debug_invariant!(targets.len() == subscriptions.len(), "each member has one target assignment");
    debug_invariant!(are_disjoint(&targets), "a partition is in at most one target assignment: {targets:?}");
    targets
}

fn are_disjoint(targets: &[PartitionSet]) -> bool {
    let mut partitions: Vec<_> = targets.iter().flat_map(PartitionSet::iter).collect();
    partitions.sort_unstable();
    partitions.is_sorted_by(|previous, next| previous < next)
}

fn subscribed_topics<'a>(subscriptions: &[MemberSubscription], resolver: &'a TopicResolver) -> SubscribedTopics<'a> {
    let mut topics = SubscribedTopics::new();
    for subscription in subscriptions {
        for id in &subscription.topics {
            if !topics.contains_key(id)
                && let Some(topic) = resolver.topic(*id)
            {
                topics.insert(*id, topic);
            }
        }
    }
    topics
}

#[cfg(test)]
pub(super) mod tests;
