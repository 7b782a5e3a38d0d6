//! Computes reassignments that drain a node, change a replication factor or balance the cluster.
//!
//! A plan starts from the targets of the running reassignments, and changes a replica only to reach a goal. In order of
//! priority, the goals are the replica count, the spread over racks, and equal numbers of replicas and preferred
//! leaders per node. A fenced node gets a replica only if no other node can take it.

use std::cmp::Reverse;

use super::replicated_topics::automatic_factor;
use super::{MetadataImage, PartitionImage, TopicImage, is_internal};
use crate::error::{Error, Result};
use crate::types::{NodeId, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// The new replicas of the partitions that change.
pub(crate) type Targets = SortedMap<TopicPartition, Vec<NodeId>>;

/// Spreads the replicas and preferred leaders over the nodes that are active and not cordoned (excluded from receiving
/// new replicas). Also grows the topics as [`plan_growth`] does.
pub(crate) fn plan_rebalance(image: &MetadataImage) -> Targets {
    let mut planner = Planner::new(image);
    planner.grow_topics();
    for partition in 0..planner.partitions.len() {
        planner.spread_over_racks(partition);
    }
    planner.balance(Role::Replica, Scope::AllPartitions);
    planner.balance(Role::Leader, Scope::AllPartitions);
    planner.finish()
}

/// Returns the active nodes that hold no replica of the application's topics, although moving one there would improve
/// the balance. The internal topics do not count, because they grow onto new nodes by themselves.
pub(crate) fn nodes_awaiting_rebalance(image: &MetadataImage) -> Vec<NodeId> {
    let active = image.assignable_nodes().filter(|node| node.is_active());
    let active: Vec<_> = active.map(|node| node.registration.id).collect();
    let mut unused = active.clone();
    for topic in image.topics().filter(|topic| !is_internal(&topic.name)) {
        for partition in &topic.partitions {
            unused.retain(|node| !partition.target_replicas().contains(node));
        }
    }
    if !unused.is_empty() {
        let planner = Planner::new(image);
        unused.retain(|&to| active.iter().any(|&from| planner.would_move_user_replica(from, to)));
    }
    unused
}

/// Moves every replica off `node`. Partitions without a replica on `node` do not change.
pub(crate) fn plan_drain(image: &MetadataImage, node: NodeId) -> Result<Targets> {
    if image.node(node).is_none() {
        let reason = format!("cannot drain node {node}: it is not registered");
        return Err(Error::InvalidReassignment { reason });
    }
    let mut planner = Planner::new(image);
    planner.assignable.retain(|other| *other != node);
    for partition in 0..planner.partitions.len() {
        let PlannedPartition { topic, replicas, .. } = &planner.partitions[partition];
        if !replicas.contains(&node) {
            continue;
        }
        let Some(replacement) = planner.best_new_replica(partition, Some(node)) else {
            let reason = format!(
                "cannot drain node {node}: topic {} has a replication factor of {}, but too few nodes would be left; \
                 add a node or lower the replication factor",
                topic.name,
                replicas.len()
            );
            return Err(Error::InvalidReassignment { reason });
        };
        planner.exchange(partition, node, replacement);
    }
    planner.balance(Role::Leader, Scope::ChangedPartitions);
    Ok(planner.finish())
}

/// Adds or removes replicas until each partition of `topic` has `requested` of them.
pub(crate) fn plan_replication_factor(image: &MetadataImage, topic: &str, requested: u32) -> Result<Targets> {
    let Some(topic) = image.topic(topic) else { return Err(Error::UnknownTopic { name: topic.to_owned() }) };
    let mut planner = Planner::new(image);
    for partition in 0..planner.partitions.len() {
        if planner.partitions[partition].topic.id != topic.id {
            continue;
        }
        planner.shrink(partition, requested as usize);
        let has_enough_nodes = planner.grow(partition, requested as usize);
        if !has_enough_nodes {
            let nodes = planner.assignable.len().try_into().unwrap_or(u32::MAX);
            return Err(Error::InvalidReplicationFactor { requested, nodes });
        }
    }
    Ok(planner.finish())
}

/// Adds replicas to the internal topics, up to the default replication factor, and to the topics of a restored cluster.
pub(super) fn plan_growth(image: &MetadataImage) -> Targets {
    let mut planner = Planner::new(image);
    planner.grow_topics();
    planner.finish()
}

/// A plan in progress. Its methods identify a partition by its index in `partitions`.
struct Planner<'a> {
    image: &'a MetadataImage,
    /// The nodes that may receive replicas.
    assignable: Vec<NodeId>,
    partitions: Vec<PlannedPartition<'a>>,
    loads: SortedMap<(Role, NodeId), Load>,
}

struct PlannedPartition<'a> {
    topic: &'a TopicImage,
    index: u32,
    current: &'a PartitionImage,
    replicas: Vec<NodeId>,
}

impl PlannedPartition<'_> {
    fn is_changed(&self) -> bool {
        self.replicas != self.current.target_replicas()
    }
}

/// A kind of load that is balanced: holding a replica of a partition, or being its preferred leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Replica,
    Leader,
}

/// The partitions in which one node has one role.
#[derive(Default)]
struct Load {
    total: usize,
    /// The partitions of each topic, as indexes into `Planner::partitions`.
    by_topic: SortedMap<TopicId, SortedSet<usize>>,
}

impl Load {
    fn add(&mut self, topic: TopicId, partition: usize) {
        let is_new = self.by_topic.entry(topic).or_default().insert(partition);
        if is_new {
            self.total += 1;
        }
    }

    fn remove(&mut self, topic: TopicId, partition: usize) {
        let was_present = self.by_topic.entry(topic).or_default().remove(&partition);
        if was_present {
            self.total -= 1;
        }
    }
}

/// The partitions that balancing is allowed to change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    AllPartitions,
    /// Only the partitions that the plan already changes.
    ChangedPartitions,
}

/// The transfer of a role in one partition from one node to another.
struct Move {
    partition: usize,
    from: NodeId,
    to: NodeId,
}

impl<'a> Planner<'a> {
    fn new(image: &'a MetadataImage) -> Self {
        let assignable = image.assignable_nodes().map(|node| node.registration.id).collect();
        let mut planner = Self { image, assignable, partitions: Vec::new(), loads: SortedMap::new() };
        for topic in image.topics() {
            for (index, current) in (0..).zip(&topic.partitions) {
                let partition = planner.partitions.len();
                planner.partitions.push(PlannedPartition { topic, index, current, replicas: Vec::new() });
                planner.edit(partition, &|replicas| replicas.extend(current.target_replicas()));
            }
        }
        planner
    }

    fn finish(self) -> Targets {
        let mut targets = Targets::new();
        for partition in self.partitions {
            if partition.is_changed() {
                let name = TopicPartition::from((&partition.topic.name, partition.index));
                targets.insert(name, partition.replicas);
            }
        }
        targets
    }

    fn grow_topics(&mut self) {
        for partition in 0..self.partitions.len() {
            if let Some(factor) = automatic_factor(self.image, self.partitions[partition].topic) {
                self.grow(partition, factor as usize);
            }
        }
    }

    /// Adds replicas until there are `count`. Returns `false` if there are too few nodes.
    fn grow(&mut self, partition: usize, count: usize) -> bool {
        while self.partitions[partition].replicas.len() < count {
            let Some(node) = self.best_new_replica(partition, None) else { return false };
            self.edit(partition, &|replicas| replicas.push(node));
        }
        true
    }

    /// Removes replicas until there are `count`, starting with those that are cordoned, out of sync or share a rack.
    fn shrink(&mut self, partition: usize, count: usize) {
        while self.partitions[partition].replicas.len() > count {
            let PlannedPartition { current, replicas, .. } = &self.partitions[partition];
            let removed = replicas.iter().copied().max_by_key(|&node| {
                let is_cordoned = self.image.is_cordoned(node);
                let is_out_of_sync = !current.state.isr.contains(&node);
                let others_in_rack = self.others_in_rack(partition, node);
                (is_cordoned, is_out_of_sync, others_in_rack, self.load(Role::Replica, node))
            });
            self.edit(partition, &|replicas| replicas.retain(|node| Some(*node) != removed));
        }
    }

    /// Moves replicas that share a rack to racks with fewer replicas of the partition.
    fn spread_over_racks(&mut self, partition: usize) {
        let mut replicas = self.partitions[partition].replicas.clone();
        replicas.sort_by_key(|node| Reverse(self.load(Role::Replica, *node)));
        for from in replicas {
            let others_in_rack = self.others_in_rack(partition, from);
            if others_in_rack == 0 {
                continue;
            }
            let Some(to) = self.best_new_replica(partition, Some(from)) else { continue };
            let others_in_new_rack = self.replicas_in_rack(partition, to, Some(from));
            if self.is_active(to) && others_in_new_rack < others_in_rack {
                self.exchange(partition, from, to);
            }
        }
    }

    /// Moves `role` between active nodes, in the partitions within `scope`, until no move improves the balance.
    fn balance(&mut self, role: Role, scope: Scope) {
        let mut nodes = self.assignable.clone();
        nodes.retain(|node| self.is_active(*node));
        // A move can make another one possible between nodes that the pass has given up on.
        let mut has_moved = true;
        while has_moved {
            has_moved = self.balance_pass(role, scope, &mut nodes);
        }
    }

    /// Evens out pairs of nodes, and gives up on each pair for which no move is found. Returns whether anything moved.
    fn balance_pass(&mut self, role: Role, scope: Scope, nodes: &mut [NodeId]) -> bool {
        let mut exhausted = SortedSet::new();
        let mut has_moved = false;
        loop {
            nodes.sort_by_key(|node| (self.load(role, *node), *node));
            let Some((from, to)) = self.find_uneven_pair(role, nodes, &exhausted) else { return has_moved };
            let moves = self.find_moves(role, from, to, nodes, scope);
            if moves.is_empty() {
                exhausted.insert((from, to));
            }
            for Move { partition, from, to } in moves {
                self.exchange(partition, from, to);
                has_moved = true;
            }
        }
    }

    /// Returns two nodes of which the first has at least two units of load more than the second, skipping the pairs in
    /// `exhausted`. `nodes` must be sorted by ascending load.
    fn find_uneven_pair(
        &self,
        role: Role,
        nodes: &[NodeId],
        exhausted: &SortedSet<(NodeId, NodeId)>,
    ) -> Option<(NodeId, NodeId)> {
        for &from in nodes.iter().rev() {
            for &to in nodes {
                if self.is_uneven(role, from, to) && !exhausted.contains(&(from, to)) {
                    return Some((from, to));
                }
            }
        }
        None
    }

    /// Returns `true` if `from` has `role` in at least two partitions more than `to`. With a difference of only one, a
    /// move would merely reverse the imbalance: loads of 4 and 3 would become 3 and 4.
    fn is_uneven(&self, role: Role, from: NodeId, to: NodeId) -> bool {
        self.load(role, from) > self.load(role, to) + 1
    }

    /// Returns `true` if moving a replica of one of the application's topics would even out the two nodes.
    fn would_move_user_replica(&self, from: NodeId, to: NodeId) -> bool {
        if !self.is_uneven(Role::Replica, from, to) {
            return false;
        }
        (0..).zip(&self.partitions).any(|(partition, planned)| {
            let is_movable = planned.replicas.contains(&from) && !is_internal(&planned.topic.name);
            is_movable && self.is_allowed(Role::Replica, &Move { partition, from, to }, Scope::AllPartitions)
        })
    }

    /// Returns the moves that shift one unit of load from `from` to `to`.
    ///
    /// If no leadership can move directly, `from` passes one leadership to a third node, which passes another to `to`.
    /// Replicas never move through a third node, because each move of a replica copies a log.
    fn find_moves(&self, role: Role, from: NodeId, to: NodeId, nodes: &[NodeId], scope: Scope) -> Vec<Move> {
        if let Some(direct) = self.find_direct_move(role, from, to, scope) {
            return vec![direct];
        }
        if role == Role::Replica {
            return Vec::new();
        }
        for &via in nodes {
            let Some(out_of_via) = self.find_direct_move(role, via, to, scope) else { continue };
            let Some(into_via) = self.find_direct_move(role, from, via, scope) else { continue };
            return vec![out_of_via, into_via];
        }
        Vec::new()
    }

    /// Finds a partition in which `role` can move from `from` to `to`. Prefers the topic that is spread least evenly
    /// over the two nodes.
    fn find_direct_move(&self, role: Role, from: NodeId, to: NodeId, scope: Scope) -> Option<Move> {
        let source_load = self.loads.get(&(role, from))?;
        let mut topics: Vec<_> = source_load.by_topic.iter().collect();
        topics.sort_by_key(|(id, partitions)| {
            let on_source = partitions.len().cast_signed();
            let on_destination = self.load_in_topic(role, to, **id).cast_signed();
            Reverse(on_source - on_destination)
        });
        for (_, partitions) in topics {
            for &partition in partitions {
                let candidate = Move { partition, from, to };
                if self.is_allowed(role, &candidate, scope) {
                    return Some(candidate);
                }
            }
        }
        None
    }

    /// Returns `true` if the move is within `scope` and possible. Leadership moves only to another replica. A replica
    /// moves only to a node that has none, and only if that does not worsen the spread over racks.
    fn is_allowed(&self, role: Role, candidate: &Move, scope: Scope) -> bool {
        let Move { partition, from, to } = *candidate;
        let planned = &self.partitions[partition];
        if scope == Scope::ChangedPartitions && !planned.is_changed() {
            return false;
        }
        match role {
            Role::Leader => planned.replicas.contains(&to),
            Role::Replica => {
                if planned.replicas.contains(&to) {
                    return false;
                }
                let others_in_rack = self.others_in_rack(partition, from);
                let others_in_new_rack = self.replicas_in_rack(partition, to, Some(from));
                others_in_new_rack <= others_in_rack
            }
        }
    }

    /// Returns the best node for an additional replica, or for one that takes the place of `replaced`.
    fn best_new_replica(&self, partition: usize, replaced: Option<NodeId>) -> Option<NodeId> {
        let PlannedPartition { topic, replicas, .. } = &self.partitions[partition];
        let unused = self.assignable.iter().copied().filter(|node| !replicas.contains(node));
        unused.min_by_key(|&node| {
            let is_fenced = !self.is_active(node);
            let others_in_rack = self.replicas_in_rack(partition, node, replaced);
            let total_load = self.load(Role::Replica, node);
            let load_in_topic = self.load_in_topic(Role::Replica, node, topic.id);
            (is_fenced, others_in_rack, total_load, load_in_topic)
        })
    }

    /// Counts the partition's other replicas that share a rack with the replica on `node`.
    fn others_in_rack(&self, partition: usize, node: NodeId) -> usize {
        self.replicas_in_rack(partition, node, Some(node))
    }

    /// Counts the partition's replicas in the rack of `node`, except for `ignored`. Returns 0 if `node` has no rack.
    fn replicas_in_rack(&self, partition: usize, node: NodeId, ignored: Option<NodeId>) -> usize {
        let Some(rack) = self.rack_of(node) else { return 0 };
        let replicas = self.partitions[partition].replicas.iter().copied();
        replicas.filter(|&other| Some(other) != ignored && self.rack_of(other) == Some(rack)).count()
    }

    fn rack_of(&self, node: NodeId) -> Option<&str> {
        self.image.node(node)?.registration.rack.as_deref()
    }

    fn is_active(&self, node: NodeId) -> bool {
        self.image.active_node_epoch(node).is_some()
    }

    /// Returns the number of partitions in which `node` has `role`.
    fn load(&self, role: Role, node: NodeId) -> usize {
        self.loads.get(&(role, node)).map_or(0, |load| load.total)
    }

    fn load_in_topic(&self, role: Role, node: NodeId, topic: TopicId) -> usize {
        let Some(load) = self.loads.get(&(role, node)) else { return 0 };
        load.by_topic.get(&topic).map_or(0, SortedSet::len)
    }

    /// Puts `to` in the position of `from`. If `to` is already a replica, the two swap positions.
    ///
    /// This moves either role, because the first replica is the preferred leader. In `[1, 2, 3]`, exchanging 3 for 4
    /// moves a replica and gives `[1, 2, 4]`. Exchanging 1 for 2 moves the leadership and gives `[2, 1, 3]`.
    fn exchange(&mut self, partition: usize, from: NodeId, to: NodeId) {
        self.edit(partition, &|replicas| {
            for node in replicas {
                if *node == from {
                    *node = to;
                } else if *node == to {
                    *node = from;
                }
            }
        });
    }

    /// Changes the replicas of a partition and updates the loads.
    fn edit(&mut self, partition: usize, edit: &dyn Fn(&mut Vec<NodeId>)) {
        let PlannedPartition { topic, replicas, .. } = &mut self.partitions[partition];
        for key in roles(replicas) {
            self.loads.entry(key).or_default().remove(topic.id, partition);
        }
        edit(replicas);
        for key in roles(replicas) {
            self.loads.entry(key).or_default().add(topic.id, partition);
        }
    }
}

/// Returns a `Replica` entry for each node, and a `Leader` entry for the preferred leader.
fn roles(replicas: &[NodeId]) -> impl Iterator<Item = (Role, NodeId)> {
    let replica_roles = replicas.iter().map(|node| (Role::Replica, *node));
    let leader_role = replicas.first().map(|node| (Role::Leader, *node));
    replica_roles.chain(leader_role)
}
