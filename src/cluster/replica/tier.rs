//! Tracks the tier of a replica.

use std::fmt;
use std::sync::Arc;

use crate::error::{Error, Result, TierProblem};
use crate::log::tier::catalog_gate::CatalogGate;
use crate::partition::{Destruction, Fault, LogState, Partition};
use crate::tiering::format::PartitionPrefix;
use crate::types::{Offset, TierId};

/// The part of a fetch response that describes the leader's tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderTier {
    pub(crate) id: TierId,
    /// The log start offset over both tiers. The replication protocol sees only the local one.
    pub(crate) log_start: Offset,
    pub(crate) tiered_offset: Offset,
    /// The offset below which the leader permits evictions.
    pub(crate) evictable_end: Offset,
    /// See [`announced_fault`].
    pub(crate) fault: Option<Offset>,
}

impl LeaderTier {
    /// Returns `None` if the partition is not tiered.
    pub(super) fn of(partition: &Partition, offsets: &LogState) -> Option<Self> {
        let id = partition.tiering()?.id;
        Some(Self {
            id,
            log_start: offsets.log_start,
            tiered_offset: partition.tiered_offset()?,
            evictable_end: partition.permitted_end(Destruction::Evict),
            fault: announced_fault(partition),
        })
    }
}

/// Returns the fault that this replica has seen in the bucket, as fetches and their responses encode it.
pub(super) fn announced_fault(partition: &Partition) -> Option<Offset> {
    match partition.faults().announced()? {
        Fault::Object(offset) => Some(offset),
        Fault::Manifest => Some(Offset::MAX),
    }
}

/// Makes this replica inspect the [`announced_fault`] of another one, unless that has announced it before.
pub(super) fn receive_fault(partition: &Partition, previous: Option<Offset>, announced: Option<Offset>) {
    if announced != previous
        && let Some(offset) = announced
        && let Some(tier) = partition.tiering()
    {
        let fault = if offset == Offset::MAX { Fault::Manifest } else { Fault::Object(offset) };
        partition.update_faults(tier.id, |faults| faults.add_reported(fault));
    }
}

/// A replica's access to the records that have left the disks.
#[derive(Clone, Default)]
pub(crate) struct TierAccess {
    /// `None` if the node has no object store.
    pub(super) gate: Option<Arc<CatalogGate>>,
    /// See `Assignment::owned_tier`.
    pub(crate) prefix: Option<PartitionPrefix>,
}

impl TierAccess {
    pub(crate) fn gate(&self, partition: &Partition) -> Result<Arc<CatalogGate>> {
        self.gate.clone().ok_or_else(|| Error::Tier {
            location: partition.path().display().to_string(),
            problem: TierProblem::NoStore,
            detail: "the replica needs records that may be only in the object store".to_owned(),
        })
    }
}

impl fmt::Debug for TierAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TierAccess").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
