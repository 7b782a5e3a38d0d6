//! The description of the metadata quorum.

use crate::cluster::membership::ClusterMember;
use crate::protocol::QuorumReplica;
use crate::types::{LeaderEpoch, NodeId, Offset};

/// The state of the metadata quorum, as the controller last reported it to this node. Equivalent to Kafka's
/// `QuorumInfo`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[doc(alias = "describeMetadataQuorum")]
pub struct QuorumDescription {
    /// The active controller, or `None` if it has stepped down or has been silent for an election timeout.
    pub leader: Option<NodeId>,
    /// The epoch of the last known leader. It increases with each election.
    pub epoch: LeaderEpoch,
    /// The number of committed entries in the metadata log.
    pub high_watermark: Offset,
    /// The nodes that elect the leader. A majority of them must store each change.
    pub voters: Vec<QuorumMember>,
    /// The nodes that become voters once they have caught up. A voter that lost its metadata log is in both `voters`
    /// and `learners` while it copies the log again.
    pub learners: Vec<QuorumMember>,
}

/// A voter or learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct QuorumMember {
    /// The node id.
    pub id: NodeId,
    /// The number of committed entries that the node has not acknowledged, or `None` if there is no leader or the
    /// leader does not know the node's progress.
    pub lag: Option<u64>,
}

impl QuorumDescription {
    pub(super) fn new(member: &ClusterMember) -> Self {
        let quorum = member.quorum();
        let describe = |replica: &QuorumReplica| {
            let lag = match replica.end_index {
                Some(end) if quorum.is_active => Some(quorum.high_watermark.0.saturating_sub(end.0)),
                _ => None,
            };
            QuorumMember { id: replica.node_id, lag }
        };
        Self {
            leader: if quorum.is_active { Some(quorum.controller) } else { None },
            epoch: quorum.epoch,
            high_watermark: quorum.high_watermark,
            voters: quorum.voters.iter().map(describe).collect(),
            learners: quorum.learners.iter().map(describe).collect(),
        }
    }
}
