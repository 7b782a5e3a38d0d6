//! Tells a node's replicas about the faults that the node finds in the bucket.
//!
//! A *fault* is a sign that an object is missing, corrupt or outdated, or that it belongs to another log. Any request
//! to the bucket can find one, such as a read for a consumer. The bucket reports only the object's key, and this module
//! finds the replicas that depend on that object. They then stop evicting segments, because their disk may have the
//! last intact copy of the records.
//!
//! `src/guide/design/tiering.md` explains the design.

use std::fmt;
use std::sync::Arc;

use crate::directory::replica::Replica;
use crate::partition::WeakPartition;
use crate::tiering::bucket::FaultObserver;
use crate::tiering::format::{CATALOG_KEY, PartitionPrefix};
use crate::types::Fault;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// Passes each fault to the local replica of the affected partition.
#[derive(Default)]
pub(crate) struct FaultRouter {
    /// This node's tiered replicas, by the prefix that the keys of their objects share.
    replicas: Mutex<SortedMap<PartitionPrefix, WeakPartition>>,
}

impl FaultRouter {
    /// Replaces the set of replicas that are told about faults.
    pub(crate) fn set_replicas(&self, replicas: &[(PartitionPrefix, Arc<Replica>)]) {
        *self.replicas.lock() =
            replicas.iter().map(|(prefix, replica)| (*prefix, replica.partition().downgrade())).collect();
    }
}

impl FaultObserver for FaultRouter {
    fn on_fault(&self, key: &str) {
        // A restore finds all manifests through the catalog, so a fault in the catalog affects every replica.
        if key == CATALOG_KEY {
            let replicas = self.replicas.lock().clone();
            for (prefix, replica) in &replicas {
                report(replica, *prefix, Fault::Manifest);
            }
            return;
        }
        let Some(prefix) = PartitionPrefix::of_key(key) else { return };
        let Some(replica) = self.replicas.lock().get(&prefix).cloned() else { return };
        // Apart from the manifest, each object of a partition has its first offset in its key.
        let fault = prefix.parse_key(key).map_or(Fault::Manifest, |id| Fault::Object(id.start));
        report(&replica, prefix, fault);
    }
}

impl fmt::Debug for FaultRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultRouter").finish_non_exhaustive()
    }
}

/// Adds `fault` to the replica's faults, unless the replica has been dropped.
fn report(replica: &WeakPartition, prefix: PartitionPrefix, fault: Fault) {
    let Some(partition) = replica.upgrade() else { return };
    partition.tiered_log().update_faults(prefix.tier, |faults| faults.add_seen(fault));
    // A damaged object must be remembered across a restart. A fault in the manifest or the catalog need not be, because
    // the leader checks both again before any eviction.
    if fault != Fault::Manifest {
        partition.tiered_log().save_faults();
    }
}
