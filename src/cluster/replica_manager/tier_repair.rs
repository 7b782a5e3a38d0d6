//! Repairs a replica from the object store, because the other replicas may have evicted the range.
//!
//! Evicting the corrupt segment would not do. It can also hold records that are not uploaded yet, and the replica may
//! have to rebuild its producer state from it.

use std::sync::Arc;

use crate::clock::MonotonicTime;
use crate::cluster::replica::ClusterReplica;
use crate::error::{Error, Result};
use crate::partition::{Patch, WantedRange};
use crate::tiering::bucket::Bucket;
use crate::tiering::format::PartitionPrefix;
use crate::tiering::manifest_reader::ManifestReader;
use crate::types::Offset;

/// The result of looking for the start of a range in the tier.
pub(super) enum Uploaded {
    Found(Patch),
    /// The tier has none of the range below this offset.
    MissingBelow(Offset),
}

/// Makes one attempt to download the first batches of `wanted`.
pub(super) async fn search(
    replica: &ClusterReplica,
    prefix: PartitionPrefix,
    wanted: WantedRange,
    deadline: MonotonicTime,
) -> Result<Uploaded> {
    let gate = replica.tier_access().gate(replica.partition())?;
    let remote = &gate.remote;
    let request = remote.call(move |bucket| download(bucket, prefix, &wanted));
    let result = remote.executor().timeout_at(deadline, request).await.ok_or(Error::TimedOut)?;
    if let Err(error) = &result {
        remote.env().background_errors().report("repair a replica", error);
    }
    result
}

fn download(bucket: &Bucket, prefix: PartitionPrefix, wanted: &WantedRange) -> Result<Uploaded> {
    let start = wanted.offsets.start;
    let end = wanted.offsets.end;
    let Some(stored) = bucket.manifest(prefix)? else { return Ok(Uploaded::MissingBelow(end)) };
    let manifest = Arc::new(stored.value);
    if start < manifest.log_start {
        return Ok(Uploaded::MissingBelow(manifest.log_start));
    }
    if start >= manifest.end {
        return Ok(Uploaded::MissingBelow(end));
    }
    let chunk = ManifestReader::new(bucket.clone(), prefix, manifest).chunk_at(start)?;
    let mut records = Vec::new();
    let mut next_offset = chunk.offsets.end.min(end);
    for (header, batch) in chunk.batches_from(start) {
        let has_other_epoch = wanted.leader_epoch.is_some() && header.leader_epoch() != wanted.leader_epoch;
        if has_other_epoch || header.next_offset() > end {
            next_offset = next_offset.min(header.base_offset());
            break;
        }
        records.extend_from_slice(batch);
    }
    match Patch::new(wanted, records.into(), next_offset) {
        Some(patch) => Ok(Uploaded::Found(patch)),
        None => Ok(Uploaded::MissingBelow(end)),
    }
}
