//! Tells the other replicas what this one knows about the object store's bucket.
//!
//! A *fault* is an object in the bucket that is missing or invalid. Fetches and their responses carry the sender's
//! fault.

use super::tier::LeaderTier;
use crate::partition::{Destruction, LogState, Partition};
use crate::types::Fault;

impl LeaderTier {
    /// Returns `None` if the partition is not tiered.
    pub(super) fn of(partition: &Partition, offsets: &LogState) -> Option<Self> {
        let id = partition.tier().config()?.id;
        Some(Self {
            id,
            log_start: offsets.log_start,
            tiered_offset: partition.tiered_offset()?,
            evictable_end: partition.tier().permitted_end(Destruction::Evict),
            fault: announced_fault(partition),
        })
    }
}

/// Returns the fault that this replica has seen in the bucket.
pub(super) fn announced_fault(partition: &Partition) -> Option<Fault> {
    partition.tier().faults().announced()
}

/// Makes this replica inspect the fault that another replica has `announced`, unless it equals the `previous` one from
/// that replica.
pub(super) fn receive_fault(partition: &Partition, previous: Option<Fault>, announced: Option<Fault>) {
    if announced != previous
        && let Some(fault) = announced
        && let Some(tier) = partition.tier().config()
    {
        partition.tiered_log().update_faults(tier.id, |faults| faults.add_reported(fault));
    }
}
