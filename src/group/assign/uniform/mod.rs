//! The uniform assignor, which balances partitions across members with as few moves as possible.
//!
//! 1. Each member retains its previous partitions, if it still subscribes to them.
//! 2. Each unassigned partition goes to the least loaded subscriber.
//! 3. A member can pass a partition to any subscriber of the partition's topic, and a chain of such transfers is a
//!    *path*. While a path leads from a member to another member with at least two partitions fewer, the transfers of
//!    the shortest such path are carried out. When no path is left, neither the maximum nor the minimum load can be
//!    improved.
//! 4. Unnecessary moves are undone ([`minimize_moves`]).
//! 5. Pairs of moved partitions are swapped if that places more of them in a rack that has a replica.
//!
//! A member's *load* is its partition count. Topics with the same subscribers form a *class*. A path search visits each
//! member once, so a group with identical subscriptions costs O(members) per moved partition.

mod minimize_moves;

use std::collections::{BTreeMap, BTreeSet};

use super::super::partition_set::PartitionSet;
use super::{MemberSubscription, SubscribedTopics};
use crate::types::TopicId;

pub(super) fn assign(subscriptions: &[MemberSubscription], topics: &SubscribedTopics<'_>) -> Vec<PartitionSet> {
    let mut plan = Plan::new(subscriptions, topics);
    plan.assign_unowned();
    plan.balance();
    plan.minimize_moves();
    plan.align_racks();
    plan.targets()
}

/// A partition with its previous and planned owner.
#[derive(Clone, Debug)]
struct PlannedPartition {
    topic: TopicId,
    index: u32,
    class: usize,
    /// The racks that have a replica, numbered as in [`Plan::racks`].
    racks: Vec<usize>,
    previous_owner: Option<usize>,
    owner: Option<usize>,
}

/// An assignment under construction. Members, partitions, classes and racks are identified by index.
#[derive(Debug)]
pub(super) struct Plan {
    partitions: Vec<PlannedPartition>,
    /// The sorted subscribers of each topic class.
    classes: Vec<Vec<usize>>,
    /// The partitions assigned to each member, by topic class.
    assigned: Vec<BTreeMap<usize, BTreeSet<usize>>>,
    /// The number of partitions assigned to each member.
    load: Vec<usize>,
    /// The rack of each member.
    racks: Vec<Option<usize>>,
    /// Counts visits to members and partitions, so that tests can bound the complexity.
    pub(super) visits: usize,
}

/// The member and topic class through which the path search reached a member.
type Predecessor = (usize, usize);

impl Plan {
    pub(super) fn new(subscriptions: &[MemberSubscription], topics: &SubscribedTopics<'_>) -> Self {
        let mut rack_indexes: BTreeMap<&str, usize> = BTreeMap::new();
        for rack in subscriptions.iter().filter_map(|subscription| subscription.rack.as_deref()) {
            let next = rack_indexes.len();
            rack_indexes.entry(rack).or_insert(next);
        }
        let racks =
            subscriptions.iter().map(|subscription| rack_indexes.get(subscription.rack.as_deref()?).copied()).collect();
        let mut subscribers: BTreeMap<TopicId, Vec<usize>> = BTreeMap::new();
        for (index, subscription) in subscriptions.iter().enumerate() {
            for topic in subscription.topics.iter().filter(|topic| topics.contains_key(topic)) {
                subscribers.entry(*topic).or_default().push(index);
            }
        }
        let mut class_by_subscribers: BTreeMap<Vec<usize>, usize> = BTreeMap::new();
        let mut partitions = Vec::new();
        let mut first_index: BTreeMap<TopicId, usize> = BTreeMap::new();
        for (topic, members) in subscribers {
            let next = class_by_subscribers.len();
            let class = *class_by_subscribers.entry(members).or_insert(next);
            first_index.insert(topic, partitions.len());
            for index in 0..topics[&topic].partitions {
                let replica_racks = topics[&topic].racks.get(index as usize).into_iter().flatten();
                let racks = replica_racks.filter_map(|rack| rack_indexes.get(rack.as_str()).copied()).collect();
                partitions.push(PlannedPartition { topic, index, class, racks, previous_owner: None, owner: None });
            }
        }
        let mut classes = vec![Vec::new(); class_by_subscribers.len()];
        for (members, class) in class_by_subscribers {
            classes[class] = members;
        }
        let (assigned, load) = (vec![BTreeMap::new(); subscriptions.len()], vec![0; subscriptions.len()]);
        let mut plan = Self { partitions, classes, assigned, load, racks, visits: 0 };
        for (member, subscription) in subscriptions.iter().enumerate() {
            for (topic, index) in
                subscription.previous_target.iter().filter(|(topic, _)| subscription.topics.contains(topic))
            {
                let partition = first_index.get(&topic).map(|first_index| first_index + index as usize);
                plan.retain(member, partition.filter(|_| index < topics[&topic].partitions));
            }
        }
        plan
    }

    /// Keeps `partition` with `member`, its previous owner. Does nothing if the partition no longer exists (`None`) or
    /// already has an owner.
    fn retain(&mut self, member: usize, partition: Option<usize>) {
        if let Some(partition) = partition.filter(|partition| self.partitions[*partition].owner.is_none()) {
            self.partitions[partition].previous_owner = Some(member);
            self.set_owner(partition, member);
        }
    }

    pub(super) fn assign_unowned(&mut self) {
        let mut unassigned: Vec<Vec<usize>> = vec![Vec::new(); self.classes.len()];
        for (index, partition) in self.partitions.iter().enumerate().filter(|(_, partition)| partition.owner.is_none())
        {
            unassigned[partition.class].push(index);
        }
        for (class, unassigned) in unassigned.into_iter().enumerate().filter(|(_, unassigned)| !unassigned.is_empty()) {
            let mut by_load: BTreeSet<_> =
                self.classes[class].iter().map(|member| (self.load[*member], *member)).collect();
            self.visits += by_load.len() + unassigned.len();
            for partition in unassigned {
                let Some((load, member)) = by_load.pop_first() else { continue };
                self.set_owner(partition, member);
                by_load.insert((load + 1, member));
            }
        }
    }

    pub(super) fn balance(&mut self) {
        // A member is settled once a failed path search has visited it, because no transfer can improve its load. Later
        // searches skip settled members.
        let mut is_settled = vec![false; self.load.len()];
        loop {
            let unsettled = || (0..self.load.len()).filter(|member| !is_settled[*member]);
            let Some(from) = unsettled().max_by_key(|member| (self.load[*member], usize::MAX - member)) else { return };
            let min_load = unsettled().map(|member| self.load[member]).min().unwrap_or(0);
            self.visits += self.load.len();
            if self.load[from] < min_load + 2 {
                return;
            }
            match self.find_transfer_path(from, &is_settled) {
                Ok(path) => path.into_iter().for_each(|(from, class, to)| self.transfer(from, class, to)),
                Err(visited) => visited.into_iter().for_each(|member| is_settled[member] = true),
            }
        }
    }

    /// Finds the shortest path to a member with at least two partitions fewer, as `(from, class, to)` transfers in
    /// execution order. If there is none, returns the visited members as the error.
    fn find_transfer_path(
        &mut self,
        from: usize,
        is_settled: &[bool],
    ) -> Result<Vec<(usize, usize, usize)>, Vec<usize>> {
        let mut predecessors: Vec<Option<Predecessor>> = vec![None; self.load.len()];
        let mut is_visited = is_settled.to_vec();
        let mut visited = vec![from];
        is_visited[from] = true;
        let mut visited_classes = BTreeSet::new();
        let mut level = vec![from];
        while !level.is_empty() {
            let mut next = Vec::new();
            for member in level {
                for class in self.assigned[member].keys().copied().filter(|class| visited_classes.insert(*class)) {
                    self.visits += self.classes[class].len();
                    for other in self.classes[class].iter().copied() {
                        if !std::mem::replace(&mut is_visited[other], true) {
                            predecessors[other] = Some((member, class));
                            next.push(other);
                        }
                    }
                }
            }
            let lighter = next.iter().copied().filter(|other| self.load[*other] + 2 <= self.load[from]);
            if let Some(end) = lighter.min_by_key(|other| (self.load[*other], *other)) {
                return Ok(trace_path(end, &predecessors));
            }
            visited.extend(&next);
            level = next;
        }
        Err(visited)
    }

    fn transfer(&mut self, from: usize, class: usize, to: usize) {
        self.visits += self.assigned[from].get(&class).map_or(0, BTreeSet::len);
        if let Some(partition) = self.pick_for_transfer(from, class, to) {
            self.set_owner(partition, to);
        }
    }

    /// Chooses the partition of `class` to move. Prefers one that `to` owned previously, then one that has already
    /// moved, then one with no replica in the rack of `from`.
    fn pick_for_transfer(&self, from: usize, class: usize, to: usize) -> Option<usize> {
        let rank = |partition: &usize| {
            let PlannedPartition { previous_owner, racks, .. } = &self.partitions[*partition];
            let is_remote = self.racks[from].is_none_or(|rack| !racks.contains(&rack));
            (*previous_owner == Some(to), *previous_owner != Some(from), is_remote, *partition)
        };
        let partitions = self.assigned[from].get(&class).into_iter().flatten().copied();
        partitions.max_by_key(rank)
    }

    /// Swaps the owners of moved partitions if that puts more of them in a rack that has a replica.
    pub(super) fn align_racks(&mut self) {
        let has_moved = |partition: &PlannedPartition| partition.owner != partition.previous_owner;
        let moved: Vec<_> =
            (0..self.partitions.len()).filter(|partition| has_moved(&self.partitions[*partition])).collect();
        let mismatched: Vec<_> =
            moved.iter().copied().filter(|partition| self.is_rack_mismatched(*partition)).collect();
        for partition in mismatched {
            if !self.is_rack_mismatched(partition) {
                continue;
            }
            self.visits += moved.len();
            if let Some(other) = moved.iter().copied().find(|other| self.should_swap(partition, *other)) {
                let (owner, other_owner) = (self.partitions[partition].owner, self.partitions[other].owner);
                if let (Some(owner), Some(other_owner)) = (owner, other_owner) {
                    self.set_owner(partition, other_owner);
                    self.set_owner(other, owner);
                }
            }
        }
    }

    /// Returns whether the partition has a replica in some member's rack, but not in its owner's.
    fn is_rack_mismatched(&self, partition: usize) -> bool {
        !self.partitions[partition].racks.is_empty()
            && self.rack_score(partition, self.partitions[partition].owner) == 0
    }

    /// Returns 1 if the member's rack has a replica of the partition, and 0 otherwise.
    fn rack_score(&self, partition: usize, member: Option<usize>) -> usize {
        let rack = member.and_then(|member| self.racks[member]);
        usize::from(rack.is_some_and(|rack| self.partitions[partition].racks.contains(&rack)))
    }

    /// Returns whether the owners can be swapped so that `partition` becomes rack-local and overall locality improves.
    fn should_swap(&self, partition: usize, other: usize) -> bool {
        let (owner, other_owner) = (self.partitions[partition].owner, self.partitions[other].owner);
        let swapped_score = self.rack_score(partition, other_owner) + self.rack_score(other, owner);
        let current_score = self.rack_score(partition, owner) + self.rack_score(other, other_owner);
        swapped_score > current_score
            && self.rack_score(partition, other_owner) > 0
            && self.is_subscribed(other_owner, partition)
            && self.is_subscribed(owner, other)
    }

    fn is_subscribed(&self, member: Option<usize>, partition: usize) -> bool {
        let members = &self.classes[self.partitions[partition].class];
        member.is_some_and(|member| members.binary_search(&member).is_ok())
    }

    fn set_owner(&mut self, partition: usize, member: usize) {
        let class = self.partitions[partition].class;
        if let Some(owner) = self.partitions[partition].owner.replace(member) {
            self.load[owner] -= 1;
            if let Some(partitions) = self.assigned[owner].get_mut(&class) {
                partitions.remove(&partition);
                if partitions.is_empty() {
                    self.assigned[owner].remove(&class);
                }
            }
        }
        self.load[member] += 1;
        self.assigned[member].entry(class).or_default().insert(partition);
    }

    pub(super) fn targets(&self) -> Vec<PartitionSet> {
        let to_target = |partitions: &BTreeMap<usize, BTreeSet<usize>>| {
            let partitions = partitions.values().flatten().map(|partition| &self.partitions[*partition]);
            partitions.map(|partition| (partition.topic, partition.index)).collect()
        };
        self.assigned.iter().map(to_target).collect()
    }
}

/// Returns the transfers leading to `end`, last first, so that each member releases a partition before it receives one.
fn trace_path(end: usize, predecessors: &[Option<Predecessor>]) -> Vec<(usize, usize, usize)> {
    let mut path = Vec::new();
    let mut to = end;
    while let Some((from, class)) = predecessors[to] {
        path.push((from, class, to));
        to = from;
    }
    path
}
