//! The description of a cluster.

use crate::node::Node;
use crate::types::{LeaderEpoch, NodeId, TopicPartition};

/// The nodes of a cluster and its unhealthy partitions, returned by
/// [`Log::describe_cluster`](crate::Log::describe_cluster). Internal topics are included.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterDescription {
    /// The node that runs the controller. It may be down.
    pub controller: NodeId,
    /// All registered nodes, sorted by id.
    pub nodes: Vec<NodeDescription>,
    /// The partitions that have replicas outside the ISR.
    pub under_replicated: Vec<TopicPartition>,
    /// The partitions without a leader.
    pub offline: Vec<TopicPartition>,
    /// The partitions that may have lost committed records, because a leader was elected when no replica was known to
    /// have them all. Each partition is paired with the leader epoch of its latest unclean election.
    pub possible_loss: Vec<(TopicPartition, LeaderEpoch)>,
}

/// A node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeDescription {
    /// The node id.
    pub id: NodeId,
    /// The rack set with [`LogBuilder::rack`](crate::LogBuilder::rack).
    pub rack: Option<String>,
    /// Whether the node holds no replicas.
    pub client_only: bool,
    /// Whether the node receives no new replicas. See [`Log::cordon_node`](crate::Log::cordon_node).
    pub is_cordoned: bool,
    /// Whether the node can lead partitions. It is fenced instead while it starts, after it has shut down, and while it
    /// misses its heartbeats.
    pub is_active: bool,
}

pub(super) fn describe(node: &Node) -> ClusterDescription {
    let (image, id) = (node.metadata().image(), node.env().node_id());
    let nodes = image.nodes().map(|node| NodeDescription {
        id: node.registration.id,
        rack: node.registration.rack.clone(),
        client_only: node.registration.client_only,
        is_cordoned: image.is_cordoned(node.registration.id),
        is_active: node.is_active(),
    });
    let (controller, nodes) = match node.controller().cluster() {
        Some(member) => (member.controller(), nodes.collect()),
        None => (id, vec![NodeDescription { id, rack: None, client_only: false, is_cordoned: false, is_active: true }]),
    };
    let (mut under_replicated, mut offline, mut possible_loss) = (Vec::new(), Vec::new(), Vec::new());
    for topic in image.topics() {
        for (index, partition) in (0..).zip(&topic.partitions) {
            let (name, state) = (|| TopicPartition { topic: topic.name.clone(), partition: index }, &partition.state);
            under_replicated.extend(partition.is_under_replicated().then(name));
            offline.extend(state.leader.is_none().then(name));
            possible_loss.extend(partition.unclean_leader_epoch.map(|epoch| (name(), epoch)));
        }
    }
    ClusterDescription { controller, nodes, under_replicated, offline, possible_loss }
}
