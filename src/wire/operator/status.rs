//! The status of a server's cluster, topics and replicas.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::cluster::admin::description::ClusterDescription;
use crate::config::TopicConfig;
use crate::types::{LeaderEpoch, NodeId, Offset, PartitionState, TopicId, TopicPartition};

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

/// A topic, returned by [`AdminClient::topics`](crate::wire::AdminClient::topics).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicInfo {
    /// The topic name.
    pub name: String,
    /// The unique topic id (KIP-516).
    pub id: TopicId,
    /// The number of partitions.
    pub partitions: u32,
    /// Whether the topic stores the state of consumer groups or transactions.
    pub is_internal: bool,
    /// Whether the topic was [imported](crate::admin::TopicDescription::imported), and has no settings of its own yet.
    pub imported: bool,
    /// Whether deleting the topic would delete its records in an object store. That is `false` in a read replica or a
    /// rehearsed restore.
    pub owns_remote_records: bool,
    /// The configuration, or `None` if the user lacks [`Operation::DescribeConfigs`](crate::wire::Operation) on the
    /// topic.
    pub config: Option<TopicConfig>,
}

/// The state of a partition on its leader, returned by
/// [`AdminClient::partition`](crate::wire::AdminClient::partition).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionInfo {
    /// The first offset that can be read.
    pub log_start_offset: Offset,
    /// The end of the log for read-committed consumers.
    pub last_stable_offset: Offset,
    /// The offset after the last committed record.
    pub high_watermark: Offset,
    /// The offset of the next record.
    pub log_end_offset: Offset,
    /// The number of segments on the leader's disk.
    pub segments: usize,
    /// The size of those segments in bytes.
    pub size_bytes: u64,
    /// The leader epoch, or `None` in a standalone log.
    pub leader_epoch: Option<LeaderEpoch>,
    /// A running total of the appended bytes. Two values can be compared only if they have the same leader epoch.
    pub appended_bytes: u64,
    /// The first offset on the leader's disk, if the partition is tiered.
    pub local_log_start_offset: Option<Offset>,
    /// The offset after the last uploaded record, if the partition is tiered.
    pub tiered_offset: Option<Offset>,
    /// The size of the uploaded records in bytes, if the partition is tiered and the leader knows it.
    pub remote_bytes: Option<u64>,
}
