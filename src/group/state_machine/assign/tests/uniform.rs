//! Tests the uniform assignor's balance, stickiness, rack awareness and complexity.

use super::super::uniform;
use super::*;
use crate::ids::PartitionId;

#[test]
fn balances_identical_subscriptions() {
    for seed in crate::util::counts::SEEDS.seeds() {
        let mut random = Random::seeded(seed);
        let counts: Vec<_> = (0..=random.below(5)).map(|_| u32::try_from(random.below(20)).unwrap()).collect();
        let members = usize::try_from(1 + random.below(9)).unwrap();
        let mut group = TestGroup::homogeneous(&counts, members);
        let targets = group.assign(Assignor::Uniform);
        assert!(load_spread(&targets) <= 1, "seed {seed}: {:?}", loads(&targets));
    }
}

/// Only the partitions that a new member receives, or that a departed member owned, may move.
#[test]
fn minimizes_moves() {
    for seed in crate::util::counts::SEEDS.seeds() {
        let mut random = Random::seeded(seed);
        let partitions = u32::try_from(1 + random.below(40)).unwrap();
        let members = usize::try_from(1 + random.below(9)).unwrap();
        let mut group = TestGroup::homogeneous(&[partitions, partitions / 2], members);
        group.assign(Assignor::Uniform);
        let before = owners(&group.members);
        let is_joining = random.one_in(2) || members == 1;
        if is_joining {
            group.members.insert(usize::try_from(random.below(members as u64)).unwrap(), subscriber(99, 0..2));
        } else {
            group.members.remove(usize::try_from(random.below(members as u64)).unwrap());
        }
        let targets = group.assign(Assignor::Uniform);
        // This is the member id of `subscriber(99, ..)`.
        let newcomer = group.members.iter().position(|member| member.member_id == "m00099");
        let received = newcomer.map_or(0, |index| targets[index].count());
        let orphaned = before.len()
            - before.values().filter(|owner| group.members.iter().any(|member| member.member_id == **owner)).count();
        let moves = count_moves(&before, &owners(&group.members));
        assert_eq!(moves, if is_joining { received } else { orphaned }, "seed {seed}");
        let share = (partitions + partitions / 2) as usize / group.members.len();
        assert!(received <= share, "seed {seed}: a new member should get the smaller share");
        assert!(load_spread(&targets) <= 1);
    }
}

/// Returns the minimum `(imbalance, moves)` over all assignments. A move counts only if the previous owner could have
/// retained the partition.
fn brute_force_optimum(group: &TestGroup) -> (usize, usize) {
    let mut partitions = Vec::new();
    for (id, topic) in &group.topics {
        let members: Vec<_> =
            (0..group.members.len()).filter(|index| group.members[*index].topics.contains(id)).collect();
        if members.is_empty() {
            continue;
        }
        for partition in 0..topic.partitions {
            let previous_owner =
                members.iter().copied().find(|index| group.members[*index].previous_target.contains(*id, partition));
            partitions.push((members.clone(), previous_owner));
        }
    }
    let mut loads = vec![0; group.members.len()];
    let mut best = (usize::MAX, usize::MAX);
    try_all(&partitions, &mut loads, 0, &mut best);
    best
}

/// Tries every assignment and stores the lowest `(imbalance, moves)` in `best`. Each entry of `partitions` holds a
/// partition's subscribers and its previous owner, as member indexes.
fn try_all(partitions: &[(Vec<usize>, Option<usize>)], loads: &mut [usize], moves: usize, best: &mut (usize, usize)) {
    let Some(((members, previous_owner), rest)) = partitions.split_first() else {
        *best = (*best).min((imbalance(loads), moves));
        return;
    };
    for member in members {
        loads[*member] += 1;
        try_all(
            rest,
            loads,
            moves + usize::from(previous_owner.is_some_and(|previous_owner| previous_owner != *member)),
            best,
        );
        loads[*member] -= 1;
    }
}

/// Returns the sum of the squared partition counts, which is lowest for the most even assignment.
fn imbalance(loads: &[usize]) -> usize {
    loads.iter().map(|load| load * load).sum()
}

/// Compares the assignor with an exhaustive search, for arbitrary subscriptions and changes.
#[test]
fn minimizes_moves_among_balanced_assignments() {
    for seed in crate::util::counts::SEEDS.seeds() {
        let mut random = Random::seeded(seed);
        let mut below = |bound: usize| usize::try_from(random.below(bound as u64)).unwrap();
        let counts: Vec<_> = (0..2 + below(2)).map(|_| u32::try_from(1 + below(3)).unwrap()).collect();
        let mut group = TestGroup::homogeneous(&counts, 2 + below(3));
        for member in &mut group.members {
            member.topics.retain(|_| below(3) > 0);
        }
        group.assign(Assignor::Uniform);
        for change in 0..3 {
            let index = below(group.members.len());
            match below(4) {
                0 if group.members.len() < 4 => group.members.insert(index, subscriber(90 + change, [0, 1])),
                1 if group.members.len() > 1 => {
                    group.members.remove(index);
                }
                2 => group.members[index].topics = [id(0), id(below(counts.len()))].into(),
                _ => {
                    let topic = group.topics.get_mut(&id(below(counts.len()))).unwrap();
                    topic.partitions = (topic.partitions + 1).min(4);
                }
            }
            let expected = brute_force_optimum(&group);
            let before = owners(&group.members);
            let subscriptions: Vec<_> =
                group.members.iter().map(|member| (member.member_id.clone(), member.topics.clone())).collect();
            let targets = group.assign(Assignor::Uniform);
            let after = owners(&group.members);
            let can_retain = |partition: &PartitionId, owner: &String| {
                subscriptions.iter().any(|(member, topics)| member == owner && topics.contains(&partition.topic_id))
            };
            let moves = before
                .iter()
                .filter(|(partition, owner)| can_retain(partition, owner) && after[*partition] != **owner)
                .count();
            assert_eq!((imbalance(&loads(&targets)), moves), expected, "seed {seed}: {group:?}");
        }
    }
}

/// No chain of possible partition transfers may lead from a member to one with at least two partitions fewer.
#[test]
fn is_as_balanced_as_subscriptions_allow() {
    for seed in crate::util::counts::SEEDS.seeds() {
        let mut random = Random::seeded(seed);
        let mut group = TestGroup::random(&mut random);
        let targets = group.assign(Assignor::Uniform);
        let loads = loads(&targets);
        let count = targets.len();
        for from in 0..count {
            let mut reached = SortedSet::from([from]);
            loop {
                let next = (0..count).find(|to| {
                    let can_transfer = |index: &usize| {
                        targets[*index].topics().any(|(topic, _)| group.members[*to].topics.contains(&topic))
                    };
                    !reached.contains(to) && reached.iter().any(can_transfer)
                });
                let Some(next) = next else { break };
                assert!(loads[next] + 2 > loads[from], "seed {seed}: {loads:?}, from {from} to {next}");
                reached.insert(next);
            }
        }
    }
}

/// The most and least loaded members share no topic, so balancing needs an intermediate member.
#[test]
fn balances_through_intermediate_member() {
    let topics = SortedMap::from([(id(0), topic(0, 2)), (id(1), topic(1, 1))]);
    let mut members = vec![subscriber(0, [0]), subscriber(1, [0, 1]), subscriber(2, [1])];
    members[0].previous_target = [PartitionId::new(id(0), 0), PartitionId::new(id(0), 1)].into_iter().collect();
    members[1].previous_target = [PartitionId::new(id(1), 0)].into_iter().collect();
    let targets = TestGroup { topics, members }.assign(Assignor::Uniform);
    assert_eq!(loads(&targets), [1, 1, 1]);
}

#[test]
fn prefers_replica_racks_and_stays_balanced() {
    let rack = |index: usize| format!("r{}", index % 3);
    let mut group = TestGroup::homogeneous(&[12], 6);
    for (index, member) in group.members.iter_mut().enumerate() {
        member.rack = Some(rack(index));
    }
    let racks = (0..12).map(|partition| SortedSet::from([rack(partition / 4)])).collect();
    group.topics.get_mut(&id(0)).unwrap().racks = racks;
    let targets = group.assign(Assignor::Uniform);
    let is_rack_local = |(index, partition): (usize, u32)| rack(index) == rack(partition as usize / 4);
    let assignments = targets
        .iter()
        .enumerate()
        .flat_map(|(index, target)| target.iter().map(move |partition| (index, partition.index)));
    assert_eq!((load_spread(&targets), assignments.filter(|partition| is_rack_local(*partition)).count()), (0, 12));
    // Assigned partitions stay with their owners when replicas move.
    let before = owners(&group.members);
    group.topics.get_mut(&id(0)).unwrap().racks.reverse();
    group.assign(Assignor::Uniform);
    assert_eq!(owners(&group.members), before);
}

/// With 1,000 members and 1,000 partitions, the cost is O(members) per moved partition.
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn work_is_bounded_for_large_groups() {
    let run_plan = |group: &TestGroup| {
        let topics: SubscribedTopics<'_> = group.topics.iter().map(|(id, topic)| (*id, topic)).collect();
        let mut plan = uniform::Plan::new(&group.members, &topics);
        plan.assign_unowned();
        plan.balance();
        plan.minimize_moves();
        plan.align_racks();
        (plan.visits, plan.targets())
    };
    let mut group = TestGroup::homogeneous(&[1000], 1000);
    let (initial_visits, targets) = run_plan(&group);
    assert!(initial_visits < 10_000, "{initial_visits}");
    for (member, target) in group.members.iter_mut().zip(targets) {
        member.previous_target = target;
    }
    assert!(run_plan(&group).0 < 10_000);
    // Worst case: one member starts with every partition.
    let partitions = group
        .members
        .iter()
        .fold(PartitionSet::default(), |partitions, member| partitions.union(&member.previous_target));
    for member in &mut group.members {
        member.previous_target = PartitionSet::default();
    }
    group.members[0].previous_target = partitions;
    let (rebalance_visits, targets) = run_plan(&group);
    assert!(rebalance_visits < 6_000_000, "{rebalance_visits}");
    assert_eq!(load_spread(&targets), 0);

    // Choosing the best partition for each move would take 37 million visits.
    let mut group = TestGroup::homogeneous(&[10_000], 2);
    group.members[0].previous_target = (0..10_000).map(|index| PartitionId::new(id(0), index)).collect();
    let (visits, targets) = run_plan(&group);
    assert!(visits < 7_000_000, "{visits}");
    assert_eq!(load_spread(&targets), 0);
}
