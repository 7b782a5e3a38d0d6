//! The description of a cluster.

use super::quorum::QuorumDescription;
use crate::cluster::membership::ClusterMember;
use crate::metadata::state_machine::{TopicImage, nodes_awaiting_rebalance};
use crate::node::Node;
use crate::types::{LeaderEpoch, NodeId, Offset, TopicId, TopicPartition};

/// The nodes of a cluster and its unhealthy partitions, returned by
/// [`Cluster::describe`](crate::cluster::Cluster::describe). Internal topics are included.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterDescription {
    /// The last known controller node. It may currently be down.
    pub controller: NodeId,
    /// The metadata quorum: its voters and their replication progress.
    pub quorum: QuorumDescription,
    /// All registered nodes, sorted by id.
    pub nodes: Vec<NodeDescription>,
    /// The node whose disk keeps stalling while the others do not. It stays out of each ISR that is large enough
    /// without it, until 30 s have passed without a stall.
    pub slow_node: Option<NodeId>,
    /// The active nodes that hold no replica of the application's topics, usually because they joined after those
    /// were created. Call [`Cluster::rebalance`](crate::cluster::Cluster::rebalance) to give them a share.
    ///
    /// A node is not listed if it is client-only or cordoned, or if the other nodes have no replica to spare.
    pub awaiting_rebalance: Vec<NodeId>,
    /// The topics of a [restored cluster](crate::guide::backups#restoring-a-cluster) that have fewer replicas than they
    /// had in the original. They gain those replicas by themselves, once enough nodes have joined.
    pub awaiting_replicas: Vec<String>,
    /// The nodes that this node's configuration lists as voters, but that are not voters yet, as in a restored cluster.
    /// The controller adds them once all of them are running.
    pub awaiting_voters: Vec<NodeId>,
    /// The partitions that have replicas outside the ISR, and those of [`awaiting_replicas`](Self::awaiting_replicas).
    pub under_replicated: Vec<TopicPartition>,
    /// The partitions that cannot commit records, because their ISR is smaller than `min_insync_replicas`. This
    /// includes the offline partitions.
    pub under_min_isr: Vec<TopicPartition>,
    /// The partitions without a leader.
    pub offline: Vec<TopicPartition>,
    /// The partitions that may have lost committed records. Each stays listed, also across
    /// restarts, until it is passed to
    /// [`Cluster::acknowledge_data_loss`](crate::cluster::Cluster::acknowledge_data_loss).
    pub possible_loss: Vec<DataLoss>,
}

/// A node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct NodeDescription {
    /// The node id.
    pub id: NodeId,
    /// The rack set with [`LogBuilder::rack`](crate::LogBuilder::rack).
    pub rack: Option<String>,
    /// Whether the node holds no replicas.
    pub client_only: bool,
    /// Whether the node receives no new replicas. See [`Cluster::cordon_node`](crate::cluster::Cluster::cordon_node).
    pub is_cordoned: bool,
    /// Whether the node can lead partitions. This is `false` (Kafka: *fenced*) while the node starts, after it has shut
    /// down, and while it misses its heartbeats.
    pub is_active: bool,
}

/// The offsets at which a partition may have lost committed records in an
/// [unclean election](crate::guide::clusters#unclean-elections), or because
/// [too many replicas lost data](crate::guide::clusters#if-too-many-replicas-lose-data). New records reuse these
/// offsets.
///
/// If there were several elections since the last acknowledgement, the offsets span the losses of all of them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct DataLoss {
    /// The affected partition.
    pub partition: TopicPartition,
    /// The id of the partition's topic.
    pub topic_id: TopicId,
    /// The leader epoch that started with the latest unclean election, or when a follower detected the loss.
    pub leader_epoch: LeaderEpoch,
    /// The first offset that may be lost, which is where the elected replica's log ended. It decreases if another
    /// replica comes back online with a log that diverges earlier.
    ///
    /// With tiered storage, the elected replica first adopts the uploaded records, so the loss begins after them. In
    /// that case, or if the partition has a single replica, this field is `None` until the leader reports the offset.
    pub first_offset: Option<Offset>,
    /// The offset after the last record that a replica has removed, or refuses to remove, to match the new leader. Some
    /// of the removed records may never have been committed.
    ///
    /// This field is `None` until a replica with such records comes back online. It stays `None` if nothing was lost,
    /// or if no replica with the lost records has survived.
    pub end_offset: Option<Offset>,
}

impl DataLoss {
    /// Returns the unacknowledged loss of a partition, if it has one.
    pub(crate) fn find(topic: &TopicImage, index: u32) -> Option<Self> {
        let (leader_epoch, report) = topic.unacknowledged_loss(index)?;
        Some(Self {
            partition: (topic.name.as_str(), index).into(),
            topic_id: topic.id,
            leader_epoch,
            first_offset: report.first_offset,
            end_offset: report.end_offset,
        })
    }
}

pub(crate) fn describe(node: &Node, member: &ClusterMember) -> ClusterDescription {
    let image = node.metadata().image();
    let nodes = image.nodes().map(|node| NodeDescription {
        id: node.registration.id,
        rack: node.registration.rack.clone(),
        client_only: node.registration.client_only,
        is_cordoned: image.is_cordoned(node.registration.id),
        is_active: node.is_active(),
    });
    let nodes = nodes.collect();
    let controller = member.controller();
    let mut under_replicated = Vec::new();
    let mut under_min_isr = Vec::new();
    let mut offline = Vec::new();
    let mut possible_loss = Vec::new();
    let mut awaiting_replicas = Vec::new();
    for topic in image.topics() {
        let awaits_replicas = image.awaited_replicas(topic).is_some();
        if awaits_replicas {
            awaiting_replicas.push(topic.name.clone());
        }
        for (index, partition) in (0..).zip(&topic.partitions) {
            let name = || TopicPartition { topic: topic.name.clone(), partition: index };
            if awaits_replicas || partition.is_under_replicated() {
                under_replicated.push(name());
            }
            if topic.is_under_min_isr(partition) {
                under_min_isr.push(name());
            }
            if partition.state.leader.is_none() {
                offline.push(name());
            }
            if let Some(loss) = DataLoss::find(topic, index) {
                possible_loss.push(loss);
            }
        }
    }
    let quorum = QuorumDescription::new(member);
    let slow_node = member.slow_node();
    let awaiting_rebalance = nodes_awaiting_rebalance(&image);
    ClusterDescription {
        controller,
        quorum,
        nodes,
        slow_node,
        awaiting_rebalance,
        awaiting_replicas,
        awaiting_voters: member.awaited_voters(),
        under_replicated,
        under_min_isr,
        offline,
        possible_loss,
    }
}
