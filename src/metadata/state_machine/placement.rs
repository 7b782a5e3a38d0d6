//! Chooses the replicas of new partitions.
//!
//! Placement is deterministic: it depends only on the metadata image. Preferred leaders are spread evenly within the
//! topic, and then across topics. Each follower goes to the rack with the fewest replicas of its partition, and within
//! that rack to the node with the fewest replicas overall. As in Kafka, a fenced node is used only if it is needed to
//! reach the replication factor or to spread the replicas over the racks.

use super::MetadataImage;
use crate::types::{NodeId, TopicId};
use crate::util::collections::SortedMap;

/// A node that can hold replicas, with its current load.
#[derive(Default)]
struct AssignableNode {
    id: NodeId,
    /// Identifies the rack by its lowest node id. A node without a rack counts as a rack of its own.
    rack: NodeId,
    /// The position of the node among the nodes of its rack, in id order.
    index_in_rack: usize,
    is_fenced: bool,
    leader_count_in_topic: usize,
    /// The number of partitions, in all topics, whose preferred leader is this node.
    leader_count: usize,
    replica_count: usize,
}

/// The replicas that have been chosen for one partition.
struct Assignment {
    /// Indexes into the list of assignable nodes, starting with the preferred leader.
    replicas: Vec<usize>,
    /// The index at which the search for followers starts. It differs among the partitions of one leader, so that they
    /// get different followers. If that leader fails, its partitions then move to several nodes instead of one.
    search_start: usize,
}

impl Assignment {
    fn node_ids(&self, nodes: &[AssignableNode]) -> Vec<NodeId> {
        self.replicas.iter().map(|index| nodes[*index].id).collect()
    }
}

/// The nodes that have been found in one rack so far.
struct Rack {
    lowest_node_id: NodeId,
    node_count: usize,
}

/// Returns the replicas of `count` new partitions of `topic`, each starting with the preferred leader.
///
/// `replication_factor` must not exceed the number of *assignable* nodes, which are neither client-only nor cordoned.
pub(super) fn place(image: &MetadataImage, topic: TopicId, count: u32, replication_factor: u32) -> Vec<Vec<NodeId>> {
    let mut nodes = assignable_nodes(image, topic);
    let mut assignments = Vec::new();
    for _ in 0..count {
        let Some(assignment) = place_leader(&mut nodes) else { break };
        assignments.push(assignment);
    }
    for _ in 1..replication_factor {
        for assignment in &mut assignments {
            place_follower(&mut nodes, assignment);
        }
    }
    assignments.iter().map(|assignment| assignment.node_ids(&nodes)).collect()
}

/// Returns the assignable nodes in an order that alternates between racks.
fn assignable_nodes(image: &MetadataImage, topic_id: TopicId) -> Vec<AssignableNode> {
    let mut nodes = SortedMap::new();
    let mut racks = SortedMap::new();
    for node in image.assignable_nodes() {
        let id = node.registration.id;
        let mut assignable = AssignableNode { id, rack: id, is_fenced: !node.is_active(), ..AssignableNode::default() };
        if let Some(name) = &node.registration.rack {
            let rack = racks.entry(name).or_insert(Rack { lowest_node_id: id, node_count: 0 });
            assignable.rack = rack.lowest_node_id;
            assignable.index_in_rack = rack.node_count;
            rack.node_count += 1;
        }
        nodes.insert(id, assignable);
    }

    for topic in image.topics() {
        for partition in &topic.partitions {
            for (position, id) in partition.target_replicas().iter().enumerate() {
                let Some(node) = nodes.get_mut(id) else { continue };
                node.replica_count += 1;
                let is_preferred_leader = position == 0;
                if is_preferred_leader {
                    node.leader_count += 1;
                    if topic.id == topic_id {
                        node.leader_count_in_topic += 1;
                    }
                }
            }
        }
    }

    let mut nodes: Vec<_> = nodes.into_values().collect();
    nodes.sort_by_key(|node| (node.index_in_rack, node.rack));
    nodes
}

/// Starts the assignment of one partition with the node that leads the fewest partitions, preferring active nodes.
fn place_leader(nodes: &mut [AssignableNode]) -> Option<Assignment> {
    let other_node_count = nodes.len().saturating_sub(1).max(1);
    let rank =
        |node: &AssignableNode| (node.is_fenced, node.leader_count_in_topic, node.leader_count, node.replica_count);
    let (index, leader) = nodes.iter_mut().enumerate().min_by_key(|(_, node)| rank(node))?;
    // Start right after the leader, and one node further for each partition that it already leads.
    let search_start = index + 1 + leader.leader_count % other_node_count;
    leader.leader_count_in_topic += 1;
    leader.leader_count += 1;
    leader.replica_count += 1;
    Some(Assignment { replicas: vec![index], search_start })
}

/// Adds the unused node with the lowest rank to `assignment`. On a tie, the first one from `search_start` wins.
fn place_follower(nodes: &mut [AssignableNode], assignment: &mut Assignment) {
    let rank = |index: &usize| {
        let node = &nodes[*index];
        let replicas_in_rack = assignment.replicas.iter().filter(|other| nodes[**other].rack == node.rack).count();
        (replicas_in_rack, node.is_fenced, node.replica_count)
    };
    let search_order = (0..nodes.len()).map(|step| (assignment.search_start + step) % nodes.len());
    let best = search_order.filter(|index| !assignment.replicas.contains(index)).min_by_key(rank);
    if let Some(index) = best {
        nodes[index].replica_count += 1;
        assignment.replicas.push(index);
    }
}
