//! The status of a server's cluster and of its replicas.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::cluster::admin::description::ClusterDescription;
use crate::types::{NodeId, Offset, PartitionState, TopicPartition};

/// A server's view of the nodes and partitions, returned by [`AdminClient::status`](crate::wire::AdminClient::status).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerStatus {
    /// The node that responded.
    pub node: NodeId,
    /// The cluster, or `None` if the log is standalone.
    pub cluster: Option<ClusterDescription>,
    /// The host and port of each node of the cluster that has an
    /// [advertised address](crate::LogBuilder::advertised_address).
    pub addresses: BTreeMap<NodeId, (String, u16)>,
    /// All partitions, including those of the internal topics.
    pub partitions: BTreeMap<TopicPartition, PartitionState>,
    /// The partitions whose replica on the responding node has known damage, which is neither repaired nor
    /// acknowledged yet. See [`ReplicaStatus`].
    pub corrupt_replicas: Vec<TopicPartition>,
    /// The errors that currently keep the responding node from using its object store.
    pub store_problems: Vec<String>,
}

/// The known damage to one replica, returned by
/// [`AdminClient::replica_status`](crate::wire::AdminClient::replica_status).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaStatus {
    /// Whether a repair is running, or is waiting for a replica that is down.
    pub is_repairing: bool,
    /// Whether the replica has damage that cannot be repaired, and that has not been
    /// [acknowledged](crate::wire::AdminClient::acknowledge_corruption).
    pub has_loss: bool,
    /// The offsets of that damage, as far as they are known.
    pub lost_offsets: Vec<Range<Offset>>,
}
