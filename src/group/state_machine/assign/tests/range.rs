//! Tests that the range assignor matches Kafka's and moves as few partitions as an even split of each topic allows.

use super::*;
use crate::ids::PartitionId;

/// An independent, straightforward implementation of the range assignor.
fn reference_range(group: &TestGroup) -> Vec<PartitionSet> {
    let mut targets = vec![PartitionSet::default(); group.members.len()];
    for (id, topic) in &group.topics {
        let mut members: Vec<_> =
            (0..group.members.len()).filter(|index| group.members[*index].topics.contains(id)).collect();
        members.sort_by(|a, b| {
            let a = &group.members[*a];
            let b = &group.members[*b];
            match (&a.instance_id, &b.instance_id) {
                (Some(a), Some(b)) => a.cmp(b),
                (Some(_), None) => std::cmp::Ordering::Less,
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (None, None) => a.member_id.cmp(&b.member_id),
            }
        });
        let partition_count = topic.partitions as usize;
        let count = members.len();
        if count == 0 {
            continue;
        }
        // Extra partitions go first to members that were above the base share (the rounded-down average), then to the
        // others in order.
        let previous: Vec<Vec<u32>> = members
            .iter()
            .map(|index| {
                group.members[*index]
                    .previous_target
                    .for_topic(*id)
                    .filter(|n| (*n as usize) < partition_count)
                    .collect()
            })
            .collect();
        let base_share = partition_count / count;
        let mut target_counts = vec![base_share; count];
        let mut extra = partition_count % count;
        for above_base_share in [true, false] {
            for index in (0..count).filter(|index| (previous[*index].len() > base_share) == above_base_share) {
                if extra > 0 {
                    target_counts[index] = base_share + 1;
                    extra -= 1;
                }
            }
        }
        let retained_count = |index: usize| {
            previous[index].len().min(if previous[index].len() > base_share {
                target_counts[index]
            } else {
                base_share
            })
        };
        let retained: SortedSet<u32> =
            (0..count).flat_map(|index| previous[index][..retained_count(index)].to_vec()).collect();
        let mut free = (0..topic.partitions).filter(|partition| !retained.contains(partition));
        for index in 0..count {
            let keep = retained_count(index);
            let added: Vec<_> = free.by_ref().take(target_counts[index] - keep).collect();
            for partition in previous[index][..keep].iter().chain(&added) {
                targets[members[index]].insert(*id, *partition);
            }
        }
    }
    targets
}

#[test]
fn matches_reference_implementation() {
    for seed in crate::util::counts::SEEDS.seeds() {
        let mut random = Random::seeded(seed);
        let mut group = TestGroup::random(&mut random);
        for _ in 0..4 {
            let expected = reference_range(&group);
            assert_eq!(group.assign(Assignor::Range), expected, "seed {seed}");
            let other = TestGroup::random(&mut random);
            if random.one_in(2) && group.members.len() > 1 {
                group.members.remove(0);
            } else {
                let next = group.members.len() + 10;
                group.members.push(MemberSubscription {
                    member_id: format!("m{next:05}"),
                    ..subscriber(next, 0..group.topics.len())
                });
            }
            for (id, topic) in other.topics {
                let count = group.topics.get(&id).map(|topic| topic.partitions);
                if let Some(count) = count {
                    group.topics.insert(id, AssignableTopic { partitions: count.max(topic.partitions), ..topic });
                }
            }
        }
    }
}

/// For each topic, members retain up to the base share (the rounded-down average). A member that had more retains one
/// extra partition, as long as the division's remainder is not used up.
#[test]
fn minimizes_moves() {
    for seed in crate::util::counts::SEEDS.seeds() {
        let mut random = Random::seeded(seed);
        let mut below = |bound: usize| usize::try_from(random.below(bound as u64)).unwrap();
        let counts: Vec<_> = (0..3).map(|_| u32::try_from(below(12)).unwrap()).collect();
        let mut group = TestGroup::homogeneous(&counts, 1 + below(6));
        group.assign(Assignor::Range);
        if below(2) == 0 || group.members.len() == 1 {
            group.members.insert(below(group.members.len()), subscriber(99, 0..3));
        } else {
            group.members.remove(below(group.members.len()));
        }
        let before = group.members.clone();
        let targets = group.assign(Assignor::Range);
        for (index, count) in counts.iter().enumerate() {
            let count = *count as usize;
            let members = before.len();
            let base_share = count / members;
            let extra = count % members;
            let previous: Vec<_> =
                before.iter().map(|member| member.previous_target.for_topic(id(index)).count()).collect();
            let above_base_share = previous.iter().filter(|previous| **previous > base_share).count();
            let expected = previous.iter().map(|previous| (*previous).min(base_share)).sum::<usize>()
                + above_base_share.min(extra);
            let pairs = before.iter().zip(&targets);
            let retained = pairs
                .map(|(member, target)| member.previous_target.intersection(target).for_topic(id(index)).count())
                .sum::<usize>();
            assert_eq!(retained, expected, "seed {seed}: topic {index}");
        }
    }
}

/// For one member and topic: whether it subscribes, its previous partitions, and its expected partitions.
type Share = (bool, &'static [u32], &'static [u32]);

/// Cases from Kafka's `RangeAssignorTest` (3.7 to 3.9): partition counts, and each member's share of each topic.
const KAFKA_CASES: [(&[u32], &[&[Share]]); 8] = [
    // First assignments: two members; three with different subscriptions; more members than partitions.
    (&[3, 2], &[&[(true, &[], &[0, 1]), (true, &[], &[0])], &[(true, &[], &[2]), (true, &[], &[1])]]),
    (
        &[3, 3, 2],
        &[
            &[(true, &[], &[0, 1, 2]), (true, &[], &[0, 1]), (false, &[], &[])],
            &[(false, &[], &[]), (false, &[], &[]), (true, &[], &[0])],
            &[(false, &[], &[]), (true, &[], &[2]), (true, &[], &[1])],
        ],
    ),
    (
        &[3, 2],
        &[
            &[(true, &[], &[0]), (true, &[], &[0])],
            &[(true, &[], &[1]), (true, &[], &[1])],
            &[(true, &[], &[2]), (true, &[], &[])],
        ],
    ),
    // A member is added, so that there are more members than partitions.
    (
        &[2, 2],
        &[
            &[(true, &[0], &[0]), (true, &[0], &[0])],
            &[(true, &[1], &[1]), (true, &[1], &[1])],
            &[(true, &[], &[]), (true, &[], &[])],
        ],
    ),
    // A partition is added.
    (
        &[4, 4],
        &[&[(true, &[0, 1], &[0, 1]), (true, &[0, 1], &[0, 1])], &[(true, &[2], &[2, 3]), (true, &[2], &[2, 3])]],
    ),
    // A member is added, first alone and then together with a partition.
    (
        &[3, 3],
        &[
            &[(true, &[0, 1], &[0]), (true, &[0, 1], &[0])],
            &[(true, &[2], &[2]), (true, &[2], &[2])],
            &[(true, &[], &[1]), (true, &[], &[1])],
        ],
    ),
    (
        &[4, 3],
        &[
            &[(true, &[0, 1], &[0, 1]), (true, &[0, 1], &[0, 1])],
            &[(true, &[2], &[2]), (true, &[2], &[2])],
            &[(true, &[], &[3]), (false, &[], &[])],
        ],
    ),
    // Subscriptions change.
    (
        &[3, 3, 2],
        &[
            &[(true, &[0, 1, 2], &[0, 1]), (false, &[0], &[]), (false, &[], &[])],
            &[(true, &[], &[2]), (true, &[1], &[0, 1]), (true, &[], &[0, 1])],
            &[(false, &[], &[]), (true, &[2], &[2]), (false, &[0, 1], &[])],
        ],
    ),
];

#[test]
fn matches_kafka_test_cases() {
    for (index, (counts, members)) in KAFKA_CASES.into_iter().enumerate() {
        let mut group = TestGroup::homogeneous(counts, members.len());
        let mut expected = Vec::new();
        for (member, shares) in group.members.iter_mut().zip(members) {
            let shares = || shares.iter().enumerate().map(|(topic, share)| (id(topic), *share));
            member.topics = shares().filter(|(_, share)| share.0).map(|(topic, _)| topic).collect();
            let with_topic = |topic: TopicId, partitions: &'static [u32]| {
                partitions.iter().map(move |partition| PartitionId::new(topic, *partition))
            };
            member.previous_target = shares().flat_map(|(topic, share)| with_topic(topic, share.1)).collect();
            expected.push(shares().flat_map(|(topic, share)| with_topic(topic, share.2)).collect::<PartitionSet>());
        }
        assert_eq!(group.assign(Assignor::Range), expected, "case {index}");
    }
}

#[test]
fn co_partitions_topics_of_equal_size() {
    let mut group = TestGroup::homogeneous(&[7, 7], 3);
    group.members[2].instance_id = Some("i".to_owned());
    let targets = group.assign(Assignor::Range);
    let assigned = |member: usize, topic: usize| targets[member].for_topic(id(topic)).collect::<Vec<_>>();
    assert_eq!(
        [assigned(2, 0), assigned(0, 0), assigned(1, 0)],
        [vec![0, 1, 2], vec![3, 4], vec![5, 6]],
        "static members come first"
    );
    assert!((0..3).all(|member| assigned(member, 0) == assigned(member, 1)));
    group.members.remove(0);
    let targets = group.assign(Assignor::Range);
    assert_eq!(targets[1].for_topic(id(0)).collect::<Vec<_>>(), [0, 1, 2, 3]);
    assert_eq!(targets[0].for_topic(id(0)).collect::<Vec<_>>(), [4, 5, 6], "the member should retain its partitions");
}
