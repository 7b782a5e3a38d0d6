//! The members of a quorum, and changes to them.

use super::NotLeader;
use crate::ids::DirectoryId;
use crate::protocol::stored_struct;
use crate::types::NodeId;

/// The maximum number of voters, and of learners, in a [`VoterSet`].
pub(crate) const MAX_VOTERS: usize = u8::MAX as usize;

stored_struct! {
    /// The identity of a quorum member (KIP-853).
    ///
    /// A node that loses its disk forgets its votes and the entries that it acknowledged. It gets a new directory id,
    /// so it counts as a different member.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct ReplicaKey {
        /// The id of the node.
        pub node_id: NodeId,
        /// The random id of the node's log directory.
        pub directory_id: DirectoryId,
    }
}

stored_struct! {
    /// The members of a quorum. Equivalent to Kafka's `VotersRecord`.
    ///
    /// Each list of members is sorted, names a node at most once, and has at most 255 members. While a node's lost
    /// directory is being replaced, the node is in both lists with different directory ids.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct VoterSet {
        /// The members that count towards a majority. A stored voter set has at least one.
        pub voters: Vec<ReplicaKey>,
        /// The members that copy the log, and become voters once they have caught up.
        pub learners: Vec<ReplicaKey>,
        /// The latest 255 nodes that were removed and not added again, oldest first.
        pub removed: Vec<NodeId> [tag 0],
    }
}

impl VoterSet {
    /// Returns the voters, followed by the learners.
    pub fn members(&self) -> impl Iterator<Item = ReplicaKey> {
        self.voters.iter().chain(&self.learners).copied()
    }

    pub(crate) const fn new(voters: Vec<ReplicaKey>) -> Self {
        Self { voters, learners: Vec::new(), removed: Vec::new() }
    }

    /// Removes a voter or learner, and records that. Does nothing if the node is neither.
    pub(crate) fn remove(&mut self, node: NodeId) {
        if self.members().all(|member| member.node_id != node) {
            return;
        }
        self.voters.retain(|voter| voter.node_id != node);
        self.learners.retain(|learner| learner.node_id != node);
        if self.removed.len() >= MAX_VOTERS {
            self.removed.remove(0);
        }
        self.removed.push(node);
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.voters.is_empty() {
            return Err("a quorum needs at least one voter".to_owned());
        }
        if self.voters.len() > MAX_VOTERS || self.learners.len() > MAX_VOTERS {
            return Err(format!("a quorum can have at most {MAX_VOTERS} voters and {MAX_VOTERS} learners"));
        }
        if self.removed.len() > MAX_VOTERS {
            return Err(format!("a quorum remembers at most {MAX_VOTERS} removed nodes"));
        }
        if !has_increasing_node_ids(&self.voters) || !has_increasing_node_ids(&self.learners) {
            return Err("the voter set is not sorted, or repeats a node".to_owned());
        }
        if self.learners.iter().any(|learner| self.voters.contains(learner)) {
            return Err("a member of the quorum is both a voter and a learner".to_owned());
        }
        Ok(())
    }
}

fn has_increasing_node_ids(keys: &[ReplicaKey]) -> bool {
    keys.is_sorted_by(|left, right| left.node_id < right.node_id)
}

/// A request to [`MetadataQuorum::change_voters`](super::MetadataQuorum::change_voters).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum VoterChange {
    /// Adds a learner, which becomes a voter once it has caught up, even if the leader changes in between. It then
    /// replaces any voter with the same node id.
    Add(ReplicaKey),
    /// Removes a node, whether it is a voter or a learner.
    Remove(NodeId),
}

/// The reason that a [`VoterChange`] was not started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VoterChangeError {
    /// The request must be sent to the leader. A leader that is asked to remove itself resigns and returns this error.
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// An earlier change is not committed yet, or a new leader is still waiting to hear from the voters.
    #[error("an election or another voter change is in progress; try again")]
    InProgress,
    /// The change is not possible, for example because the quorum would lose its majority.
    #[error("{0}")]
    Rejected(String),
}
