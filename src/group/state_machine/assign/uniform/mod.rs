//! The uniform assignor, which balances partitions across members with as few moves as possible.
//!
//! 1. Each member retains its previous partitions, if it still subscribes to them.
//! 2. Each unassigned partition goes to the least loaded subscriber.
//! 3. A member can pass a partition to any subscriber of the partition's topic, and a chain of such transfers is a
//!    *path*. While a path leads from a member to another member with at least two partitions fewer, the transfers of
//!    the shortest such path are carried out. When no path is left, neither the maximum nor the minimum load can be
//!    improved.
//! 4. Unnecessary moves are undone ([`minimize_moves`]).
//! 5. Pairs of moved partitions are swapped if that gives more of them an owner in the same rack as one of their
//!    replicas.
//!
//! For example, member A has 3 partitions of `orders`, B has 2 of `payments`, and C has 1 of `payments`. Only B
//! subscribes to both topics, so A cannot pass a partition to C directly. Along the path A → B → C, B passes one
//! partition of `payments` to C, and A passes one of `orders` to B. Each member then has 2.
//!
//! A member's *load* is its partition count. Topics with the same subscribers form a *class*. A path search visits each
//! member once, so a group with identical subscriptions costs O(members) per moved partition.
//!
//! The assignor runs under the coordinator's lock, and clients choose its input, so its work must be bounded. It counts
//! its *visits* to members and partitions. At a first limit, it stops minimizing moves and matching racks. At a second
//! limit, it also stops balancing. Every partition still goes to one subscriber.

mod minimize_moves;

use super::super::partition_set::PartitionSet;
use super::super::topics::AssignableTopic;
use super::{MemberSubscription, SubscribedTopics};
use crate::ids::PartitionId;
use crate::types::TopicId;
use crate::util::collections::{SortedMap, SortedSet};

/// The number of visits after which only the balance is improved.
const MAX_REFINING_VISITS: usize = 6_000_000;
/// The number of visits after which the assignment is final.
const MAX_VISITS: usize = 50_000_000;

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
    assigned: Vec<SortedMap<usize, SortedSet<usize>>>,
    /// The number of partitions assigned to each member.
    load: Vec<usize>,
    /// The rack of each member.
    racks: Vec<Option<usize>>,
    /// Counts visits to members and partitions, in order to bound the work.
    pub(super) visits: usize,
}

/// One step of a path: member `from` passes a partition of `class` to member `to`.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    from: usize,
    class: usize,
    to: usize,
}

/// The extremes of some members' loads.
struct LoadRange {
    /// The first member with the highest load.
    most_loaded: usize,
    min_load: usize,
}

/// The result of a path search.
enum PathSearch {
    /// The transfers of the shortest path, in execution order.
    Found(Vec<Transfer>),
    /// There is no path. Lists the members that the search visited.
    NotFound { visited: Vec<usize> },
}

impl Plan {
    /// Creates a plan in which each member has only the partitions that it retains (step 1).
    pub(super) fn new(subscriptions: &[MemberSubscription], topics: &SubscribedTopics<'_>) -> Self {
        let rack_indexes = number_racks(subscriptions);
        let mut plan = Self {
            partitions: Vec::new(),
            classes: Vec::new(),
            assigned: vec![SortedMap::new(); subscriptions.len()],
            load: vec![0; subscriptions.len()],
            racks: Vec::with_capacity(subscriptions.len()),
            visits: 0,
        };
        for subscription in subscriptions {
            let rack = subscription.rack.as_deref();
            plan.racks.push(rack.and_then(|rack| rack_indexes.get(rack).copied()));
        }
        let topic_starts = plan.add_partitions(subscriptions, topics, &rack_indexes);
        for (member, subscription) in subscriptions.iter().enumerate() {
            for PartitionId { topic_id: topic, index } in subscription.previous_target.iter() {
                // Skip the partition if the member has unsubscribed, or if it no longer exists.
                if subscription.topics.contains(&topic)
                    && let Some(topic_start) = topic_starts.get(&topic)
                    && index < topics[&topic].partitions
                {
                    plan.retain(member, topic_start + index as usize);
                }
            }
        }
        plan
    }

    /// Fills in `partitions` and `classes`. Returns the position in `partitions` at which each topic starts.
    fn add_partitions(
        &mut self,
        subscriptions: &[MemberSubscription],
        topics: &SubscribedTopics<'_>,
        rack_indexes: &SortedMap<&str, usize>,
    ) -> SortedMap<TopicId, usize> {
        let mut class_by_subscribers: SortedMap<Vec<usize>, usize> = SortedMap::new();
        let mut topic_starts = SortedMap::new();
        for (topic, members) in subscribers_by_topic(subscriptions, topics) {
            let next_class = class_by_subscribers.len();
            let class = *class_by_subscribers.entry(members).or_insert(next_class);
            topic_starts.insert(topic, self.partitions.len());
            for index in 0..topics[&topic].partitions {
                let racks = replica_racks(topics[&topic], index, rack_indexes);
                self.partitions.push(PlannedPartition {
                    topic,
                    index,
                    class,
                    racks,
                    previous_owner: None,
                    owner: None,
                });
            }
        }
        self.classes = vec![Vec::new(); class_by_subscribers.len()];
        for (members, class) in class_by_subscribers {
            self.classes[class] = members;
        }
        topic_starts
    }

    /// Keeps `partition` with `member`, its previous owner. Does nothing if the partition already has an owner.
    fn retain(&mut self, member: usize, partition: usize) {
        if self.partitions[partition].owner.is_none() {
            self.partitions[partition].previous_owner = Some(member);
            self.set_owner(partition, member);
        }
    }

    /// Gives each partition without an owner to its least loaded subscriber (step 2).
    pub(super) fn assign_unowned(&mut self) {
        let mut unassigned: Vec<Vec<usize>> = vec![Vec::new(); self.classes.len()];
        for (index, partition) in self.partitions.iter().enumerate() {
            if partition.owner.is_none() {
                unassigned[partition.class].push(index);
            }
        }
        for (class, unassigned) in unassigned.into_iter().enumerate() {
            if unassigned.is_empty() {
                continue;
            }
            let mut by_load: SortedSet<_> =
                self.classes[class].iter().map(|member| (self.load[*member], *member)).collect();
            self.visits += by_load.len() + unassigned.len();
            for partition in unassigned {
                let Some((load, member)) = by_load.pop_first() else { continue };
                self.set_owner(partition, member);
                by_load.insert((load + 1, member));
            }
        }
    }

    /// Moves partitions away from the most loaded members until no path improves the balance (step 3).
    pub(super) fn balance(&mut self) {
        // If a search from the most loaded member fails, every member that it has visited has at most one partition
        // fewer. These members are *settled*: no path can improve their loads, so later searches skip them.
        let mut is_settled = vec![false; self.load.len()];
        while self.visits < MAX_VISITS {
            let Some(LoadRange { most_loaded: from, min_load }) = self.unsettled_load_range(&is_settled) else {
                return;
            };
            self.visits += self.load.len();
            let is_balanced = self.load[from] < min_load + 2;
            if is_balanced {
                return;
            }
            match self.find_transfer_path(from, &is_settled) {
                PathSearch::Found(path) => {
                    for transfer in path {
                        self.transfer(transfer);
                    }
                }
                PathSearch::NotFound { visited } => {
                    for member in visited {
                        is_settled[member] = true;
                    }
                }
            }
        }
    }

    /// Returns `None` if all members are settled.
    fn unsettled_load_range(&self, is_settled: &[bool]) -> Option<LoadRange> {
        let mut unsettled = self.load.iter().copied().enumerate().filter(|(member, _)| !is_settled[*member]);
        let (mut most_loaded, mut max_load) = unsettled.next()?;
        let mut min_load = max_load;
        for (member, load) in unsettled {
            if load > max_load {
                most_loaded = member;
                max_load = load;
            }
            min_load = min_load.min(load);
        }
        Some(LoadRange { most_loaded, min_load })
    }

    /// Finds the shortest path to a member with at least two partitions fewer, by breadth-first search.
    fn find_transfer_path(&mut self, from: usize, is_settled: &[bool]) -> PathSearch {
        // The transfer through which the search reached each member.
        let mut predecessors: Vec<Option<Transfer>> = vec![None; self.load.len()];
        let mut is_visited = is_settled.to_vec();
        let mut visited = vec![from];
        is_visited[from] = true;
        let mut visited_classes = SortedSet::new();
        let mut level = vec![from];
        while !level.is_empty() {
            let mut next = Vec::new();
            for member in level {
                self.visits += self.assigned[member].len();
                for class in self.assigned[member].keys().copied() {
                    let is_first_visit = visited_classes.insert(class);
                    if !is_first_visit {
                        continue;
                    }
                    self.visits += self.classes[class].len();
                    for other in self.classes[class].iter().copied() {
                        if !is_visited[other] {
                            is_visited[other] = true;
                            predecessors[other] = Some(Transfer { from: member, class, to: other });
                            next.push(other);
                        }
                    }
                }
            }
            let less_loaded = next.iter().copied().filter(|other| self.load[*other] + 2 <= self.load[from]);
            if let Some(end) = less_loaded.min_by_key(|other| (self.load[*other], *other)) {
                return PathSearch::Found(trace_path(end, &predecessors));
            }
            visited.extend(&next);
            level = next;
        }
        PathSearch::NotFound { visited }
    }

    fn transfer(&mut self, transfer: Transfer) {
        let Transfer { from, class, to } = transfer;
        let Some(candidates) = self.assigned[from].get(&class) else { return };
        let partition = if self.visits < MAX_REFINING_VISITS {
            self.visits += candidates.len();
            self.pick_for_transfer(from, class, to)
        } else {
            candidates.first().copied()
        };
        if let Some(partition) = partition {
            self.set_owner(partition, to);
        }
    }

    /// Chooses the partition of `class` to move. Prefers one that `to` owned previously, then one that has already
    /// moved, then one with no replica in the rack of `from`.
    fn pick_for_transfer(&self, from: usize, class: usize, to: usize) -> Option<usize> {
        let candidates = self.assigned[from].get(&class)?;
        candidates.iter().copied().max_by_key(|partition| {
            let previous_owner = self.partitions[*partition].previous_owner;
            let returns_to_previous_owner = previous_owner == Some(to);
            let has_moved = previous_owner != Some(from);
            let is_remote = self.rack_score(*partition, Some(from)) == 0;
            (returns_to_previous_owner, has_moved, is_remote, *partition)
        })
    }

    /// Swaps the owners of moved partitions if that gives more of them an owner in the same rack as one of their
    /// replicas (step 5).
    pub(super) fn align_racks(&mut self) {
        let mut moved = Vec::new();
        let mut mismatched = Vec::new();
        for (index, partition) in self.partitions.iter().enumerate() {
            if partition.owner != partition.previous_owner {
                moved.push(index);
                if self.is_rack_mismatched(index) {
                    mismatched.push(index);
                }
            }
        }
        for partition in mismatched {
            if self.visits >= MAX_REFINING_VISITS {
                return;
            }
            // An earlier swap may have fixed this partition too.
            if !self.is_rack_mismatched(partition) {
                continue;
            }
            self.visits += moved.len();
            let Some(other) = moved.iter().copied().find(|other| self.should_swap(partition, *other)) else { continue };
            if let Some(owner) = self.partitions[partition].owner
                && let Some(other_owner) = self.partitions[other].owner
            {
                self.set_owner(partition, other_owner);
                self.set_owner(other, owner);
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
        let owner = self.partitions[partition].owner;
        let other_owner = self.partitions[other].owner;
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
        let old_owner = self.partitions[partition].owner.replace(member);
        if let Some(owner) = old_owner {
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
        let mut targets = Vec::with_capacity(self.assigned.len());
        for partitions_by_class in &self.assigned {
            let mut target = PartitionSet::default();
            for partition in partitions_by_class.values().flatten() {
                let partition = &self.partitions[*partition];
                target.insert(partition.topic, partition.index);
            }
            targets.push(target);
        }
        targets
    }
}

/// Returns the transfers leading to `end`, last first, so that each member releases a partition before it receives one.
fn trace_path(end: usize, predecessors: &[Option<Transfer>]) -> Vec<Transfer> {
    let mut path = Vec::new();
    let mut to = end;
    while let Some(transfer) = predecessors[to] {
        path.push(transfer);
        to = transfer.from;
    }
    path
}

/// Gives an index to each rack that has a member.
fn number_racks(subscriptions: &[MemberSubscription]) -> SortedMap<&str, usize> {
    let mut rack_indexes = SortedMap::new();
    for subscription in subscriptions {
        let Some(rack) = subscription.rack.as_deref() else { continue };
        let next_index = rack_indexes.len();
        rack_indexes.entry(rack).or_insert(next_index);
    }
    rack_indexes
}

/// Returns the indexes of the racks that have both a member and a replica of the partition.
fn replica_racks(topic: &AssignableTopic, partition: u32, rack_indexes: &SortedMap<&str, usize>) -> Vec<usize> {
    let Some(rack_names) = topic.racks.get(partition as usize) else { return Vec::new() };
    let mut racks = Vec::new();
    for name in rack_names {
        if let Some(index) = rack_indexes.get(name.as_str()) {
            racks.push(*index);
        }
    }
    racks
}

/// Returns the members that subscribe to each existing topic, in ascending order.
fn subscribers_by_topic(
    subscriptions: &[MemberSubscription],
    topics: &SubscribedTopics<'_>,
) -> SortedMap<TopicId, Vec<usize>> {
    let mut subscribers: SortedMap<TopicId, Vec<usize>> = SortedMap::new();
    for (member, subscription) in subscriptions.iter().enumerate() {
        for topic in &subscription.topics {
            if topics.contains_key(topic) {
                subscribers.entry(*topic).or_default().push(member);
            }
        }
    }
    subscribers
}
