//! The leases that the producers of this process hold on their open transactions.
//!
//! A coordinator aborts a transaction whose lease is not renewed in time. A coordinator in the same process renews each
//! lease that it finds here, so not even a pause of the process can make the lease expire. In a cluster, a task also
//! sends renewals, because the coordinator may be on another node.

use std::sync::Arc;

use crate::runtime::executor::Task;
use crate::state_machine::ProducerIdentity;
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;

/// The producers of this process that hold a lease.
#[derive(Debug, Default)]
pub(super) struct HeldLeases {
    producers: Mutex<SortedSet<ProducerIdentity>>,
}

impl HeldLeases {
    /// Holds the lease of the transaction of `producer`. The task `renewals` is cancelled when the lease is dropped.
    pub(super) fn hold(self: &Arc<Self>, producer: ProducerIdentity, renewals: Option<Task<()>>) -> HeldLease {
        self.producers.lock().insert(producer);
        HeldLease { leases: Arc::clone(self), producer, _renewals: renewals }
    }

    pub(super) fn is_held(&self, producer: ProducerIdentity) -> bool {
        self.producers.lock().contains(&producer)
    }
}

/// Keeps the lease of a transaction from expiring until it is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct HeldLease {
    leases: Arc<HeldLeases>,
    producer: ProducerIdentity,
    _renewals: Option<Task<()>>,
}

impl Drop for HeldLease {
    fn drop(&mut self) {
        self.leases.producers.lock().remove(&self.producer);
    }
}
