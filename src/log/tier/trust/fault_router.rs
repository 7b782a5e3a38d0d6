//! Passes every fault that one of a node's requests finds to the replicas that it concerns.

use std::fmt;
use std::sync::Arc;

use crate::log::replica::Replica;
use crate::partition::WeakPartition;
use crate::tiering::bucket::FaultObserver;
use crate::tiering::format::{CATALOG_KEY, PartitionPrefix};
use crate::types::Fault;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

#[derive(Default)]
pub(crate) struct FaultRouter {
    replicas: Mutex<SortedMap<PartitionPrefix, WeakPartition>>,
}

impl FaultRouter {
    pub(crate) fn set_replicas(&self, replicas: &[(PartitionPrefix, Arc<Replica>)]) {
        *self.replicas.lock() =
            replicas.iter().map(|(prefix, replica)| (*prefix, replica.partition().downgrade())).collect();
    }
}

impl FaultObserver for FaultRouter {
    fn on_fault(&self, key: &str) {
        if key == CATALOG_KEY {
            let replicas = self.replicas.lock().clone();
            for (prefix, replica) in &replicas {
                report(replica, *prefix, Fault::Manifest);
            }
            return;
        }
        let Some(prefix) = PartitionPrefix::of_key(key) else { return };
        let Some(replica) = self.replicas.lock().get(&prefix).cloned() else { return };
        let fault = prefix.parse_key(key).map_or(Fault::Manifest, |id| Fault::Object(id.start));
        report(&replica, prefix, fault);
    }
}

impl fmt::Debug for FaultRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultRouter").finish_non_exhaustive()
    }
}

fn report(replica: &WeakPartition, prefix: PartitionPrefix, fault: Fault) {
    let Some(partition) = replica.upgrade() else { return };
    partition.tiered_log().update_faults(prefix.tier, |faults| faults.add_seen(fault));
    if fault != Fault::Manifest {
        partition.tiered_log().save_faults();
    }
}
