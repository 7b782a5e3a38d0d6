//! Chooses the replicas of new partitions.
//!
//! Placement depends only on the image. Preferred leaders are spread evenly within the topic, and then across topics.
//! Each follower goes to the rack with the fewest replicas of its partition, and within that rack to the node with the
//! fewest replicas overall. As in Kafka, a fenced node is used only if it is needed to reach the replication factor or
//! to spread the replicas over the racks.

use std::collections::BTreeMap;

use super::MetadataImage;
use crate::types::{NodeId, TopicId};

/// A node that can hold replicas, with its current load.
#[derive(Default)]
struct Candidate {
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
    /// Indexes of candidates, starting with the preferred leader.
    replicas: Vec<usize>,
    /// The candidate at which the search for followers starts. It differs among the partitions of one leader, so that
    /// they get different followers. If that leader fails, its partitions then move to several nodes instead of one.
    search_start: usize,
}

/// Returns the replicas of `count` new partitions of `topic`, each starting with the preferred leader.
///
/// `replication_factor` must not exceed the number of assignable nodes.
pub(super) fn place(image: &MetadataImage, topic: TopicId, count: u32, replication_factor: u32) -> Vec<Vec<NodeId>> {
    let mut nodes = candidates(image, topic);
    let mut assignments: Vec<_> = (0..count).map_while(|_| place_leader(&mut nodes)).collect();
    for _ in 1..replication_factor {
        for assignment in &mut assignments {
            place_follower(&mut nodes, assignment);
        }
    }
    assignments.iter().map(|assignment| assignment.replicas.iter().map(|index| nodes[*index].id).collect()).collect()
}

/// Returns the assignable nodes in an order that alternates between racks.
fn candidates(image: &MetadataImage, topic_id: TopicId) -> Vec<Candidate> {
    let (mut nodes, mut racks) = (BTreeMap::new(), BTreeMap::new());
    for node in image.assignable_nodes() {
        let id = node.registration.id;
        let (rack, index_in_rack) = match &node.registration.rack {
            Some(name) => *racks.entry(name).and_modify(|(_, index)| *index += 1).or_insert((id, 0)),
            None => (id, 0),
        };
        nodes.insert(id, Candidate { id, rack, index_in_rack, is_fenced: !node.is_active(), ..Candidate::default() });
    }
    for topic in image.topics() {
        for (position, id) in
            topic.partitions.iter().flat_map(|partition| partition.target_replicas().iter().enumerate())
        {
            let Some(node) = nodes.get_mut(id) else { continue };
            node.replica_count += 1;
            node.leader_count += usize::from(position == 0);
            node.leader_count_in_topic += usize::from(position == 0 && topic.id == topic_id);
        }
    }
    let mut nodes: Vec<_> = nodes.into_values().collect();
    nodes.sort_by_key(|node| (node.index_in_rack, node.rack));
    nodes
}

fn place_leader(nodes: &mut [Candidate]) -> Option<Assignment> {
    let other_node_count = nodes.len().saturating_sub(1).max(1);
    let rank = |node: &Candidate| (node.is_fenced, node.leader_count_in_topic, node.leader_count, node.replica_count);
    let (index, leader) = nodes.iter_mut().enumerate().min_by_key(|(_, node)| rank(node))?;
    let search_start = index + 1 + leader.leader_count % other_node_count;
    leader.leader_count_in_topic += 1;
    leader.leader_count += 1;
    leader.replica_count += 1;
    Some(Assignment { replicas: vec![index], search_start })
}

fn place_follower(nodes: &mut [Candidate], assignment: &mut Assignment) {
    let rank = |index: &usize| {
        let node = &nodes[*index];
        let replicas_in_rack = assignment.replicas.iter().filter(|other| nodes[**other].rack == node.rack).count();
        (replicas_in_rack, node.is_fenced, node.replica_count)
    };
    let indexes = (0..nodes.len()).map(|step| (assignment.search_start + step) % nodes.len());
    if let Some(index) = indexes.filter(|index| !assignment.replicas.contains(index)).min_by_key(rank) {
        nodes[index].replica_count += 1;
        assignment.replicas.push(index);
    }
}
