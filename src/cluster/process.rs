//! The identity of this process in its cluster, by which the group coordinators tell it from the earlier processes of
//! the same node.

use std::sync::OnceLock;

use crate::group::state_machine::{NodeProcess, Restart};
use crate::ids::NodeEpoch;
use crate::types::NodeId;
use crate::util::sync::Notify;

/// Describes this process, once the controller has registered it.
pub(crate) struct LocalProcess {
    node: NodeId,
    /// The id of the lock on the log directory, if the storage provides one.
    lock_id: Option<String>,
    /// The node epoch of the previous process, if it stopped cleanly.
    clean_epoch: Option<NodeEpoch>,
    /// The node epoch of this process's first registration.
    first_epoch: OnceLock<NodeEpoch>,
    registered: Notify,
}

impl LocalProcess {
    pub(crate) fn new(node: NodeId, lock_id: Option<String>, clean_epoch: Option<NodeEpoch>) -> Self {
        Self { node, lock_id, clean_epoch, first_epoch: OnceLock::new(), registered: Notify::default() }
    }

    /// Records a registration. A process that registers again keeps the identity that it got first.
    pub(crate) fn on_registered(&self, epoch: NodeEpoch) {
        self.first_epoch.get_or_init(|| epoch);
        self.registered.notify();
    }

    /// Waits for the first registration.
    pub(crate) async fn identity(&self) -> NodeProcess {
        let epoch = self.registered.until(|| self.first_epoch.get().copied()).await;
        NodeProcess { node: self.node, epoch, lock_id: self.lock_id.clone() }
    }

    /// Waits for the first registration, and returns what this process knows about its predecessors.
    pub(crate) async fn restart(&self) -> Restart {
        Restart { process: self.identity().await, clean_epoch: self.clean_epoch }
    }
}
