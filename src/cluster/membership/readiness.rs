//! [`Readiness`], which tells a rolling restart when to continue.

use std::fmt;

use crate::metadata::state_machine::MetadataImage;
use crate::types::{NodeId, TopicPartition};

/// The result of [`Cluster::readiness`](crate::cluster::Cluster::readiness). If a node has several problems, this is
/// the one that is listed first.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// The node has none of the problems below.
    Ready,
    /// The node's disk returns errors, does not respond, or keeps stalling while those of the other nodes do not.
    DiskFailed,
    /// The node is not in contact with an active controller, so its metadata may be out of date.
    NoController,
    /// The node is starting or stopping, or has missed its heartbeats.
    Fenced,
    /// The node is a new voter, or one that has lost its metadata log, and cannot vote yet.
    JoiningQuorum,
    /// The node is the controller, and is adding the voters that its configuration lists.
    AddingVoters,
    /// Some of the node's replicas are outside the ISR. Those that a running reassignment adds do not count.
    #[non_exhaustive]
    OutOfSync {
        /// The number of such replicas.
        count: usize,
        /// The partition of one of them.
        example: TopicPartition,
    },
    /// The cluster was [restored](crate::guide::backups#restoring-a-cluster), and some of its topics have fewer
    /// replicas than they had in the original.
    AwaitingReplicas,
}

impl Readiness {
    pub(super) fn of_replicas(image: &MetadataImage, node: NodeId) -> Self {
        let mut out_of_sync = Vec::new();
        for topic in image.topics() {
            for (index, partition) in (0_u32..).zip(&topic.partitions) {
                if partition.assigned_replicas().contains(&node) && !partition.state.isr.contains(&node) {
                    out_of_sync.push((topic.name.as_str(), index));
                }
            }
        }
        match out_of_sync.first() {
            Some(&first) => Self::OutOfSync { count: out_of_sync.len(), example: first.into() },
            None if image.topics().any(|topic| image.awaited_replicas(topic).is_some()) => Self::AwaitingReplicas,
            None => Self::Ready,
        }
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("ready"),
            Self::DiskFailed => f.write_str("the disk has failed or does not respond"),
            Self::NoController => f.write_str("no active controller is reachable"),
            Self::Fenced => f.write_str("the node is fenced, because it is starting, stopping or missing heartbeats"),
            Self::JoiningQuorum => f.write_str("the node cannot vote until it has copied the metadata log"),
            Self::AddingVoters => f.write_str("the node is the controller, and is adding voters"),
            Self::OutOfSync { count: 1, example } => write!(f, "the replica of {example} is not in sync"),
            Self::OutOfSync { count, example } => write!(f, "{count} replicas are not in sync, such as {example}"),
            Self::AwaitingReplicas => f.write_str("the restored topics do not have their replicas back yet"),
        }
    }
}
