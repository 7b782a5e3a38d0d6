//! Prepares a replica's *restart from the tier*: the replica discards its log, and continues at the end of the uploaded
//! records. A follower does so if the records that it needs next have left the leader's disk. A leader from an unclean
//! election may have to do so if it lacks uploaded records.
//!
//! The functions return a [`RestartPoint`], which has the *manifest* (the list of uploads) and the producer state at
//! its end.

use std::ops::Range;
use std::sync::Arc;

use super::upload::claim::{Claimable, fenced};
use crate::directory::tier::catalog_gate::CatalogGate;
use crate::error::Result;
use crate::partition::Partition;
use crate::tiering::bucket::{Bucket, RestartPoint};
use crate::tiering::format::{PartitionPrefix, Writer};
use crate::tiering::manifest_reader::manifest_gone;
use crate::tiering::retries::StoreBackoff;
use crate::types::{LeaderEpoch, Offset, TopicPartition};

/// Returns the current end of a partition's manifest. Reports errors and retries until it succeeds.
///
/// This first verifies the uploaded records in two ranges, because the restart gives up a copy of each. The follower
/// discards its own records at the offsets `local`. It also does not fetch the leader's records from
/// `leader_local_start` on, and the leader deletes those if the partition is being moved away from it.
pub(crate) async fn load(
    gate: &CatalogGate,
    name: &TopicPartition,
    prefix: PartitionPrefix,
    local: Range<Offset>,
    leader_local_start: Offset,
) -> RestartPoint {
    let mut unverified = [local, leader_local_start..Offset::MAX];
    let mut backoff = StoreBackoff::default();
    loop {
        match try_load(gate, prefix, &mut unverified).await {
            Ok(point) => return point,
            Err(error) => {
                gate.remote.back_off("restart a replica from the tier", Some(name), &error, &mut backoff).await;
            }
        }
    }
}

/// Removes from `unverified` the offsets that it verifies, even if it fails later.
async fn try_load(
    gate: &CatalogGate,
    prefix: PartitionPrefix,
    unverified: &mut [Range<Offset>],
) -> Result<RestartPoint> {
    let reader = Writer { owner_epoch: gate.metadata.image().owner_epoch(), ..Writer::default() };
    let read = move |bucket: &Bucket| {
        let stored = bucket.manifest(prefix)?.ok_or_else(|| manifest_gone(bucket, prefix))?;
        if stored.value.writer.owner_epoch > reader.owner_epoch {
            return Err(fenced(bucket, prefix, reader, stored.value.writer));
        }
        bucket.restart_point(prefix, Arc::new(stored.value))
    };
    let point = gate.remote.call_with(&gate.remote.retrying_bucket, read).await?;
    for offsets in unverified {
        let uploaded_end = offsets.end.min(point.manifest.end);
        gate.remote.verifier.verify(prefix, &point.manifest, &mut offsets.start, uploaded_end).await?;
    }
    Ok(point)
}

/// Makes this replica the manifest's only writer, so that no leader of an epoch before `epoch` can extend it, and
/// returns its end. Reports errors and retries until it succeeds.
pub(crate) async fn fence_and_load(
    gate: &CatalogGate,
    partition: &Partition,
    prefix: PartitionPrefix,
    epoch: LeaderEpoch,
) -> RestartPoint {
    let name = partition.name();
    let mut backoff = StoreBackoff::default();
    loop {
        match try_fence_and_load(gate, partition, prefix, epoch).await {
            Ok(point) => return point,
            Err(error) => {
                gate.remote.back_off("take over after an unclean election", Some(name), &error, &mut backoff).await;
            }
        }
    }
}

async fn try_fence_and_load(
    gate: &CatalogGate,
    partition: &Partition,
    prefix: PartitionPrefix,
    epoch: LeaderEpoch,
) -> Result<RestartPoint> {
    loop {
        let claimable = Claimable::read(gate, prefix, epoch).await?;
        if partition.log_end_offset() == Offset::ZERO {
            // A stored conflict says that this partition's log contradicts the manifest. The log is now empty, so that
            // is no longer true. The conflict also keeps the uploads from being deleted, so it is removed only now that
            // this replica has read the manifest, and is entitled to claim it.
            gate.remote.conflicts.remove(&prefix.manifest_key());
        }
        if let Some(claimed) = claimable.claim(gate).await? {
            return gate.remote.call(move |bucket| bucket.restart_point(prefix, Arc::new(claimed.value))).await;
        }
    }
}
