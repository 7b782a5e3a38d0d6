//! What a replica of a tiered partition knows about the object store, and how it reaches that store.
//!
//! To *evict* records is to remove them from the disk, because the store has them.

use std::fmt;
use std::sync::Arc;

use crate::directory::tier::catalog_gate::CatalogGate;
use crate::error::{Error, Result, TierProblem};
use crate::partition::Partition;
use crate::types::{Fault, Offset, TierId};

/// The part of a fetch response that describes the leader's tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderTier {
    pub(crate) id: TierId,
    /// The log start offset over both tiers. The replication protocol sees only the local one.
    pub(crate) log_start: Offset,
    /// The offset below which the records are uploaded.
    pub(crate) tiered_offset: Offset,
    /// The offset below which the leader permits evictions.
    pub(crate) evictable_end: Offset,
    /// The missing or invalid object, if any, that the leader has seen in the store.
    pub(crate) fault: Option<Fault>,
}

/// A replica's access to the records that have left the disks.
#[derive(Clone, Default)]
pub(crate) struct TierAccess {
    /// `None` if the node has no object store.
    pub(super) gate: Option<Arc<CatalogGate>>,
    /// Set if this cluster uploads the partition to the object store.
    pub(crate) owned_tier: Option<TierId>,
}

impl TierAccess {
    pub(crate) fn gate(&self, partition: &Partition) -> Result<Arc<CatalogGate>> {
        let detail = "the replica needs records that may be only in the object store";
        self.gate.clone().ok_or_else(|| Error::local_tier(partition.path(), TierProblem::NoStore, detail))
    }
}

impl fmt::Debug for TierAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TierAccess").field("owned_tier", &self.owned_tier).finish_non_exhaustive()
    }
}
