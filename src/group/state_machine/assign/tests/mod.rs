//! Shared fixtures for testing that assignments are balanced, sticky and idempotent.

use std::sync::Arc;

use super::super::topics::TopicsSnapshot;
use super::*;
use crate::ids::PartitionId;
use crate::util::random::Random;

mod range;
mod uniform;

/// The topics and subscriptions of a synthetic group.
#[derive(Clone, Debug)]
struct TestGroup {
    topics: SortedMap<TopicId, AssignableTopic>,
    members: Vec<MemberSubscription>,
}

/// Returns the id of the test topic with this index.
fn id(index: usize) -> TopicId {
    TopicId([u8::try_from(index).unwrap() + 1; 16])
}

fn topic(index: usize, partitions: u32) -> AssignableTopic {
    AssignableTopic {
        id: id(index),
        partitions,
        grown_from: None,
        racks: Vec::new(),
        is_internal: false,
        held_groups: Vec::new(),
    }
}

fn subscriber(member: usize, topics: impl IntoIterator<Item = usize>) -> MemberSubscription {
    MemberSubscription {
        member_id: format!("m{member:05}"),
        instance_id: None,
        rack: None,
        topics: topics.into_iter().map(id).collect(),
        previous_target: PartitionSet::default(),
    }
}

impl TestGroup {
    /// Creates topics with the given partition counts, and members that subscribe to all of them.
    fn homogeneous(partitions: &[u32], members: usize) -> Self {
        let topics = partitions.iter().enumerate().map(|(index, count)| (id(index), topic(index, *count))).collect();
        Self { topics, members: (0..members).map(|member| subscriber(member, 0..partitions.len())).collect() }
    }

    fn random(random: &mut Random) -> Self {
        let mut below = |bound: u64| usize::try_from(random.below(bound)).unwrap();
        let counts: Vec<_> = (0..=below(5)).map(|_| u32::try_from(below(9)).unwrap()).collect();
        let mut group = Self::homogeneous(&counts, 1 + below(7));
        if below(3) > 0 {
            for member in &mut group.members {
                member.topics.retain(|_| below(2) == 0);
            }
        }
        for (index, member) in group.members.iter_mut().enumerate() {
            member.instance_id = (below(3) == 0).then(|| format!("i{}", 9 - index));
        }
        group
    }

    /// Computes the target assignment, checks that it is valid and idempotent, and stores it as the previous target.
    fn assign(&mut self, assignor: Assignor) -> Vec<PartitionSet> {
        let named = self.topics.values().map(|topic| (topic.id.to_string(), topic.clone()));
        let resolver = TopicResolver::new(Arc::new(TopicsSnapshot(named.collect())));
        let targets = assign(assignor, &self.members, &resolver);
        self.assert_valid(&targets);
        for (member, target) in self.members.iter_mut().zip(&targets) {
            member.previous_target = target.clone();
        }
        assert_eq!(assign(assignor, &self.members, &resolver), targets, "assignment is not idempotent");
        targets
    }

    /// Asserts that every subscribed partition is assigned to exactly one subscriber.
    fn assert_valid(&self, targets: &[PartitionSet]) {
        let mut seen = SortedSet::new();
        for (member, target) in self.members.iter().zip(targets) {
            for PartitionId { topic_id: topic, index } in target.iter() {
                assert!(member.topics.contains(&topic) && index < self.topics[&topic].partitions);
                assert!(seen.insert((topic, index)), "{topic}-{index} is assigned twice");
            }
        }
        let subscribed: SortedSet<_> = self.members.iter().flat_map(|member| &member.topics).collect();
        let total = subscribed.iter().map(|topic| self.topics[topic].partitions as usize).sum::<usize>();
        assert_eq!(seen.len(), total);
    }
}

/// Returns each member's load, which is its partition count.
fn loads(targets: &[PartitionSet]) -> Vec<usize> {
    targets.iter().map(PartitionSet::count).collect()
}

/// Returns the difference between the highest and the lowest load.
fn load_spread(targets: &[PartitionSet]) -> usize {
    let loads = loads(targets);
    loads.iter().max().unwrap_or(&0) - loads.iter().min().unwrap_or(&0)
}

/// Counts the partitions whose owner changed.
fn count_moves(before: &SortedMap<PartitionId, String>, after: &SortedMap<PartitionId, String>) -> usize {
    after.iter().filter(|(partition, member)| before.get(partition).is_some_and(|owner| owner != *member)).count()
}

/// Maps each partition to the id of the member that has it in `previous_target`.
fn owners(members: &[MemberSubscription]) -> SortedMap<PartitionId, String> {
    let owned_by = |member: &MemberSubscription| {
        member.previous_target.iter().map(|partition| (partition, member.member_id.clone())).collect::<Vec<_>>()
    };
    members.iter().flat_map(owned_by).collect()
}
