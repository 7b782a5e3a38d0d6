//! Computes reassignments that drain a node, change a replication factor or balance the cluster.
//!
//! A plan starts from the targets of the running reassignments, and changes a replica only to reach a goal. In order of
//! priority, the goals are the replica count, the spread over racks, and equal numbers of replicas and preferred
//! leaders per node. A fenced node gets a replica only if no other node can take it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::replicated_topics::default_replication_factor;
use super::{MetadataImage, PartitionImage, TopicImage, is_internal};
use crate::error::{Error, Result};
use crate::types::{NodeId, TopicId, TopicPartition};

/// The new replicas of the partitions that change.
pub(crate) type Targets = BTreeMap<TopicPartition, Vec<NodeId>>;

/// Spreads the replicas and preferred leaders over the nodes that are active and not cordoned (excluded from receiving
/// new replicas). Also grows the internal topics to the default replication factor.
pub(crate) fn plan_rebalance(image: &MetadataImage) -> Targets {
    let mut planner = Planner::new(image);
    planner.grow_internal_topics();
    for partition in 0..planner.partitions.len() {
        planner.spread_over_racks(partition);
    }
    planner.balance(Role::Replica, |_| true);
    planner.balance(Role::Leader, |_| true);
    planner.finish()
}

/// Moves every replica off `node`. Partitions without a replica on `node` do not change.
pub(crate) fn plan_drain(image: &MetadataImage, node: NodeId) -> Result<Targets> {
    let error = |reason| Error::InvalidReassignment { reason: format!("cannot drain node {node}: {reason}") };
    image.node(node).ok_or_else(|| error("it is not registered".to_owned()))?;
    let mut planner = Planner::new(image);
    planner.assignable.retain(|other| *other != node);
    for partition in 0..planner.partitions.len() {
        let PlannedPartition { topic, replicas, .. } = &planner.partitions[partition];
        if replicas.contains(&node) {
            let replacement = planner.best_new_replica(partition, Some(node)).ok_or_else(|| {
                error(format!(
                    "topic {} has a replication factor of {}, but too few nodes would be left; \
                     add a node or call `set_replication_factor`",
                    topic.name,
                    replicas.len()
                ))
            })?;
            planner.exchange(partition, node, replacement);
        }
    }
    #[expect(clippy::redundant_closure_for_method_calls, reason = "the method path is not generic over the lifetime")]
    planner.balance(Role::Leader, |partition| partition.is_changed());
    Ok(planner.finish())
}

/// Adds or removes replicas until each partition of `topic` has `requested` of them.
pub(crate) fn plan_replication_factor(image: &MetadataImage, topic: &str, requested: u32) -> Result<Targets> {
    let id = image.topic(topic).ok_or_else(|| Error::UnknownTopic { name: topic.to_owned() })?.id;
    let mut planner = Planner::new(image);
    for partition in 0..planner.partitions.len() {
        if planner.partitions[partition].topic.id == id {
            planner.shrink(partition, requested as usize);
            if !planner.grow(partition, requested as usize) {
                let nodes = planner.assignable.len().try_into().unwrap_or(u32::MAX);
                return Err(Error::InvalidReplicationFactor { requested, nodes });
            }
        }
    }
    Ok(planner.finish())
}

/// Adds replicas to the internal topics, up to the default replication factor.
pub(super) fn plan_internal_topics(image: &MetadataImage) -> Targets {
    let mut planner = Planner::new(image);
    planner.grow_internal_topics();
    planner.finish()
}

/// A plan in progress. Its methods identify a partition by its index in `partitions`.
struct Planner<'a> {
    image: &'a MetadataImage,
    /// The nodes that may receive replicas.
    assignable: Vec<NodeId>,
    partitions: Vec<PlannedPartition<'a>>,
    loads: BTreeMap<(Role, NodeId), Load>,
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
    by_topic: BTreeMap<TopicId, BTreeSet<usize>>,
}

/// Selects the partitions that balancing is allowed to change.
type Filter = fn(&PlannedPartition<'_>) -> bool;

impl<'a> Planner<'a> {
    fn new(image: &'a MetadataImage) -> Self {
        let assignable = image.assignable_nodes().map(|node| node.registration.id).collect();
        let mut planner = Self { image, assignable, partitions: Vec::new(), loads: BTreeMap::new() };
        for topic in image.topics() {
            for (index, current) in (0..).zip(&topic.partitions) {
                planner.partitions.push(PlannedPartition { topic, index, current, replicas: Vec::new() });
                planner.edit(planner.partitions.len() - 1, &|replicas| replicas.extend(current.target_replicas()));
            }
        }
        planner
    }

    fn finish(self) -> Targets {
        let changed = self.partitions.into_iter().filter(PlannedPartition::is_changed);
        changed.map(|partition| ((&partition.topic.name, partition.index).into(), partition.replicas)).collect()
    }

    fn grow_internal_topics(&mut self) {
        let count = default_replication_factor(self.image) as usize;
        for partition in 0..self.partitions.len() {
            if is_internal(&self.partitions[partition].topic.name) {
                self.grow(partition, count);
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
                let in_rack = self.replicas_in_rack(partition, node, Some(node));
                (
                    self.image.is_cordoned(node),
                    !current.state.isr.contains(&node),
                    in_rack,
                    self.load(Role::Replica, node),
                )
            });
            self.edit(partition, &|replicas| replicas.retain(|node| Some(*node) != removed));
        }
    }

    /// Moves replicas that share a rack to racks with fewer replicas of the partition.
    fn spread_over_racks(&mut self, partition: usize) {
        let mut replicas = self.partitions[partition].replicas.clone();
        replicas.sort_by_key(|node| Reverse(self.load(Role::Replica, *node)));
        for from in replicas {
            let in_rack = |node| self.replicas_in_rack(partition, node, Some(from));
            if in_rack(from) > 0
                && let Some(to) = self.best_new_replica(partition, Some(from))
                && self.is_active(to)
                && in_rack(to) < in_rack(from)
            {
                self.exchange(partition, from, to);
            }
        }
    }

    /// Moves `role` between active nodes, in the partitions that pass `filter`, until no move improves the balance.
    fn balance(&mut self, role: Role, filter: Filter) {
        let mut nodes = self.assignable.clone();
        nodes.retain(|node| self.is_active(*node));
        // `exhausted` holds the pairs of nodes for which no move was found. Later moves can change that, so these pairs
        // are searched again once no other pair is left.
        let (mut exhausted, mut has_moved) = (BTreeSet::new(), false);
        loop {
            nodes.sort_by_key(|node| (self.load(role, *node), *node));
            let pairs = nodes.iter().rev().flat_map(|&from| nodes.iter().map(move |&to| (from, to)));
            let mut uneven = pairs.filter(|&(from, to)| self.load(role, from) > self.load(role, to) + 1);
            let Some((from, to)) = uneven.find(|pair| !exhausted.contains(pair)) else {
                if !std::mem::take(&mut has_moved) {
                    return;
                }
                exhausted.clear();
                continue;
            };
            let moves = self.find_moves(role, from, to, &nodes, filter);
            if moves.is_empty() {
                exhausted.insert((from, to));
            }
            for (partition, from, to) in moves {
                self.exchange(partition, from, to);
                has_moved = true;
            }
        }
    }

    /// Returns the moves, as (partition, source, destination), that shift one unit of load from `from` to `to`.
    ///
    /// If no leadership can move directly, `from` passes one leadership to a third node, which passes another to `to`.
    /// Replicas never take this detour, because each move of a replica copies a log.
    fn find_moves(
        &self,
        role: Role,
        from: NodeId,
        to: NodeId,
        nodes: &[NodeId],
        filter: Filter,
    ) -> Vec<(usize, NodeId, NodeId)> {
        let find = |from, to| Some((self.find_movable(role, from, to, filter)?, from, to));
        match find(from, to) {
            Some(direct) => vec![direct],
            None if role == Role::Replica => Vec::new(),
            None => nodes.iter().find_map(|&via| Some(vec![find(via, to)?, find(from, via)?])).unwrap_or_default(),
        }
    }

    /// Returns a partition in which `role` can move from `from` to `to`. Prefers the topic that is spread least evenly
    /// over the two nodes.
    fn find_movable(&self, role: Role, from: NodeId, to: NodeId, filter: Filter) -> Option<usize> {
        let can_move = |&partition: &usize| {
            let planned = &self.partitions[partition];
            let in_rack = |node| self.replicas_in_rack(partition, node, Some(from));
            filter(planned)
                && match role {
                    Role::Leader => planned.replicas.contains(&to),
                    Role::Replica => !planned.replicas.contains(&to) && in_rack(to) <= in_rack(from),
                }
        };
        let mut topics: Vec<_> = self.loads.get(&(role, from))?.by_topic.iter().collect();
        topics.sort_by_cached_key(|(id, partitions)| {
            self.load_in_topic(role, to, **id).cast_signed() - partitions.len().cast_signed()
        });
        topics.into_iter().flat_map(|(_, partitions)| partitions).copied().find(can_move)
    }

    /// Returns the best node for an additional replica, or for one that takes the place of `replaced`.
    fn best_new_replica(&self, partition: usize, replaced: Option<NodeId>) -> Option<NodeId> {
        let PlannedPartition { topic, replicas, .. } = &self.partitions[partition];
        self.assignable.iter().copied().filter(|node| !replicas.contains(node)).min_by_key(|&node| {
            let load = (self.load(Role::Replica, node), self.load_in_topic(Role::Replica, node, topic.id));
            (!self.is_active(node), self.replicas_in_rack(partition, node, replaced), load)
        })
    }

    /// Counts the partition's replicas in the rack of `node`, except for `ignored`. Returns 0 if `node` has no rack.
    fn replicas_in_rack(&self, partition: usize, node: NodeId, ignored: Option<NodeId>) -> usize {
        let rack_of = |node| self.image.node(node)?.registration.rack.as_ref();
        let Some(rack) = rack_of(node) else { return 0 };
        let replicas = self.partitions[partition].replicas.iter();
        replicas.filter(|other| Some(**other) != ignored && rack_of(**other) == Some(rack)).count()
    }

    fn is_active(&self, node: NodeId) -> bool {
        self.image.active_node_epoch(node).is_some()
    }

    fn load(&self, role: Role, node: NodeId) -> usize {
        self.loads.get(&(role, node)).map_or(0, |load| load.total)
    }

    fn load_in_topic(&self, role: Role, node: NodeId, topic: TopicId) -> usize {
        self.loads.get(&(role, node)).and_then(|load| load.by_topic.get(&topic)).map_or(0, BTreeSet::len)
    }

    /// Puts `to` in the position of `from`. If `to` is already a replica, the two swap positions.
    fn exchange(&mut self, partition: usize, from: NodeId, to: NodeId) {
        self.edit(partition, &|replicas| {
            for node in replicas.iter_mut().filter(|node| [from, to].contains(node)) {
                *node = if *node == from { to } else { from };
            }
        });
    }

    /// Changes the replicas of a partition and updates the loads.
    fn edit(&mut self, partition: usize, edit: &dyn Fn(&mut Vec<NodeId>)) {
        let PlannedPartition { topic, replicas, .. } = &mut self.partitions[partition];
        for key in roles(replicas) {
            let load = self.loads.entry(key).or_default();
            load.total -= usize::from(load.by_topic.entry(topic.id).or_default().remove(&partition));
        }
        edit(replicas);
        for key in roles(replicas) {
            let load = self.loads.entry(key).or_default();
            load.total += usize::from(load.by_topic.entry(topic.id).or_default().insert(partition));
        }
    }
}

/// Returns a `Replica` entry for each node, and a `Leader` entry for the preferred leader.
fn roles(replicas: &[NodeId]) -> impl Iterator<Item = (Role, NodeId)> {
    replicas.iter().map(|node| (Role::Replica, *node)).chain(replicas.first().map(|node| (Role::Leader, *node)))
}
