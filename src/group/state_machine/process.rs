//! The process in which a member of a cluster's group runs, and the proof that it has ended.
//!
//! A member that falls silent may still be reading, so the coordinator normally waits until its session expires. It
//! need not wait if a later process of the same node proves that the member's process has ended.
//!
//! The registration of a new process with the controller is no proof. The new process may run on a copy of the log
//! directory, while the old one still runs on the original. There are two proofs:
//!
//! - The new process holds the lock that the old one held.
//! - The new process has found the file that the old one wrote when it shut down cleanly. A copy of that file is as
//!   good as the original.
//!
//! A proof stays true for ever, so it does no harm if the network delays or repeats it.

use crate::ids::NodeEpoch;
use crate::protocol::ProcessDescription;
use crate::types::NodeId;
use crate::util::mutants;

/// One run of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeProcess {
    pub(crate) node: NodeId,
    /// The epoch of the process's first registration.
    pub(crate) epoch: NodeEpoch,
    /// The [id](crate::storage::StorageLock::id) of the lock on the process's log directory.
    pub(crate) lock_id: Option<String>,
}

/// What a process has learned about the earlier processes of its node.
#[derive(Clone, Debug)]
pub(crate) struct Restart {
    pub(crate) process: NodeProcess,
    /// The node epoch in the clean-shutdown file that the process found.
    pub(crate) clean_epoch: Option<NodeEpoch>,
}

impl Restart {
    pub(crate) fn proves_end_of(&self, other: &NodeProcess) -> bool {
        // A delayed proof can arrive after a later process with the same lock has added members. That process
        // registered after `self.process` had ended, so it has a higher epoch, and this comparison excludes it.
        let is_earlier = other.node == self.process.node && other.epoch < self.process.epoch;
        mutants::inject!(CLUSTER_RELEASES_RUNNING_MEMBER, return is_earlier);
        let held_same_lock = other.lock_id.is_some() && other.lock_id == self.process.lock_id;
        let stopped_cleanly = self.clean_epoch == Some(other.epoch);
        is_earlier && (held_same_lock || stopped_cleanly)
    }
}

impl From<NodeProcess> for ProcessDescription {
    fn from(process: NodeProcess) -> Self {
        Self { node_id: process.node, node_epoch: process.epoch, lock_id: process.lock_id }
    }
}

impl From<ProcessDescription> for NodeProcess {
    fn from(description: ProcessDescription) -> Self {
        Self { node: description.node_id, epoch: description.node_epoch, lock_id: description.lock_id }
    }
}
