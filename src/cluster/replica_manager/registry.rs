//! Stores the local replicas, and the epoch of this node's current registration (Kafka's broker epoch).

use std::sync::Arc;

use super::partition_map::PartitionMap;
use crate::cluster::replica::ClusterReplica;
use crate::ids::{NodeEpoch, PartitionId};
use crate::runtime::executor::Task;
use crate::util::sync::Mutex;

/// Looks up replicas by id. Fetch sessions and work queues store only ids, so they do not keep deleted partitions
/// alive.
#[derive(Default)]
pub(super) struct Registry {
    entries: Mutex<PartitionMap<Entry>>,
    node_epoch: Mutex<Option<NodeEpoch>>,
}

struct Entry {
    replica: Arc<ClusterReplica>,
    _task: Task<()>,
}

impl Registry {
    /// Adds a replica. Its `task` is cancelled when it is removed.
    pub(super) fn insert(&self, replica: Arc<ClusterReplica>, task: Task<()>) {
        self.entries.lock().insert(replica.id(), Entry { replica, _task: task });
    }

    pub(super) fn remove(&self, id: PartitionId) {
        self.entries.lock().remove(id);
    }

    pub(super) fn get(&self, id: PartitionId) -> Option<Arc<ClusterReplica>> {
        self.entries.lock().get(id).map(|entry| Arc::clone(&entry.replica))
    }

    pub(super) fn replicas(&self) -> Vec<Arc<ClusterReplica>> {
        let mut replicas = Vec::new();
        self.entries.lock().for_each(|_, entry| replicas.push(Arc::clone(&entry.replica)));
        replicas
    }

    pub(super) fn node_epoch(&self) -> Option<NodeEpoch> {
        *self.node_epoch.lock()
    }

    pub(super) fn set_node_epoch(&self, epoch: Option<NodeEpoch>) {
        *self.node_epoch.lock() = epoch;
    }
}
