//! Prepares a replica's restart from the tier.

use super::catalog_gate::CatalogGate;
use crate::tiering::bucket::RestartPoint;
use crate::tiering::format::PartitionPrefix;
use crate::types::LeaderEpoch;

/// Returns the current end of a partition's manifest. Reports errors and retries until it succeeds.
pub(crate) async fn load(gate: &CatalogGate, prefix: PartitionPrefix) -> RestartPoint {
    todo!("me")
}

/// Like [`load`], but first claims the manifest, so that no leader of an epoch before `epoch` can extend it.
pub(crate) async fn fence_and_load(gate: &CatalogGate, prefix: PartitionPrefix, epoch: LeaderEpoch) -> RestartPoint {
    todo!("me")
}
