//! Makes a damaged or empty bucket fit the log again, at an operator's request.
//!
//! 1. The *catalog*, the bucket's list of topics, is checked. Each partition that this node leads is *surveyed*, to
//!    find out which of its uploaded records the bucket still has. Nothing is written unless all objects belong to this
//!    log's history.
//! 2. The catalog is written from the metadata.
//! 3. Each damaged partition gets a new *manifest*, the list of its objects, in one conditional write. When its
//!    uploader starts again, it deletes the objects that the new manifest does not list.

mod rebuild;
mod survey;

use std::ops::Range;
use std::sync::Arc;

use self::survey::{Survey, Verify};
use super::catalog::{self, ControllerLink};
use super::upload::led_partition::LedPartition;
use crate::directory::replica::ReplicaRole;
use crate::directory::tier::catalog_check::{check_owner, find_contradiction};
use crate::directory::tier::remote::Remote;
use crate::directory::tier::trust::conflicts::Scope;
use crate::directory::tier::trust::write_marks;
use crate::error::{Error, OtherError, Result, TierProblem};
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{CATALOG_KEY, Catalog, Writer};
use crate::tiering::{AttachMode, AttachReport};
use crate::types::Offset;

/// Implements [`Log::attach_store`](crate::Log::attach_store). Unless this is a dry run, the uploaders of `partitions`
/// must be stopped.
pub(super) async fn attach(
    controller: &ControllerLink,
    partitions: &[Arc<LedPartition>],
    mode: AttachMode,
) -> Result<AttachReport> {
    // The gate checks that the bucket is this log's, and caches the catalog for the uploaders.
    let gate = &controller.gate;
    let remote = &gate.remote;
    let mut report = AttachReport::default();
    // Requests through `waiting_bucket` are repeated with pauses, so they outlast a short outage of the store.
    let found =
        remote.call_with(&remote.waiting_bucket, |bucket| bucket.load_even_if_corrupt::<Catalog>(CATALOG_KEY)).await?;
    let image = controller.latest_image().await?;
    // If the metadata records no bucket yet, the log has uploaded nothing that could be missing.
    let Some(identity) = image.bucket() else { return Ok(report) };
    gate.check_may_write()?;
    if let Some(catalog) = &found.value {
        check_owner(&remote.bucket, catalog, identity)?;
    }
    // The *owner epoch* counts the takeovers of the bucket. A catalog from another one is always rewritten.
    let own_catalog = found.value.as_ref().filter(|catalog| catalog.owner_epoch == identity.owner_epoch);
    if let Some(catalog) = own_catalog {
        gate.check_not_ahead(catalog, &image)?;
    }
    let is_catalog_current = own_catalog.is_some_and(|catalog| {
        catalog.metadata_version == image.catalog_version() && find_contradiction(catalog, &image).is_none()
    });
    let conflicts = obsolete_conflicts(remote, partitions).await?;

    // Rewriting the catalog must not wait for a download of the whole history. In that case, the surveys normally
    // download only the *replaceable* objects, whose records are still on the disk.
    let verify = if is_catalog_current { Verify::All } else { Verify::Replaceable };
    let mut surveys = Vec::new();
    for led in partitions {
        let name = led.partition().name().clone();
        if !led.is_leader_in(&image) {
            return Err(Error::NotLeader { partition: name });
        }
        let writer =
            Writer { owner_epoch: identity.owner_epoch, leader_epoch: led.epoch, id: remote.env().next_seed() };
        // Each writer of a manifest has a higher claim number than the previous one. If an earlier attach has given up
        // lost records, it has stored its number in the metadata. A manifest with a lower number is outdated.
        let min_claim = write_marks::get(&image, &led.prefix.manifest_key()).unwrap_or(0);
        let Some(survey) = Survey::run(led, writer, min_claim, verify).await? else {
            // The partition's objects are intact.
            continue;
        };
        let lost = survey.lost_offsets(led.partition().log_start_offset());
        check_followers_lack(led, &lost)?;
        if !lost.is_empty() {
            report.lost_offsets.insert(name, lost);
        }
        surveys.push((led, survey));
    }
    if mode == AttachMode::DryRun {
        return Ok(report);
    }

    for key in &conflicts {
        remote.conflicts.remove(key);
    }
    controller.save_conflicts().await?;
    if !is_catalog_current {
        catalog::rewrite(controller, &image, identity, found).await?;
    }
    gate.invalidate();
    // A partition that fails does not hold back the others.
    let mut result = Ok(());
    for (led, survey) in surveys {
        let rebuilt = rebuild::run(controller, led, survey).await;
        result = result.and(rebuilt.map_err(|error| LedPartition::with_remedy(&error)));
    }
    result.map(|()| report)
}

/// Fails if an in-sync follower has some of the `lost` offsets, because it has evicted less than the leader.
fn check_followers_lack(led: &LedPartition, lost: &[Range<Offset>]) -> Result<()> {
    let Some((start, node)) = led.replica.role().and_then(ReplicaRole::earliest_follower_start) else { return Ok(()) };
    let partition = led.partition();
    let kept = start.max(partition.log_start_offset())..partition.local_log_start_offset();
    let overlaps_kept = |offsets: &Range<Offset>| offsets.start.max(kept.start) < offsets.end.min(kept.end);
    if !lost.iter().any(overlaps_kept) {
        return Ok(());
    }
    let name = partition.name();
    let reason = format!("node {node} still has records of {name} that the store lacks; make it the leader first");
    Err(Error::Other(OtherError::InvalidRequest { reason }))
}

/// Returns the keys of the conflicts whose objects are gone. A *conflict* is a stored note that an object contradicts
/// this log. Fails if the object of a conflict still exists, and puts the whole log or one of `partitions` in doubt.
async fn obsolete_conflicts(remote: &Remote, partitions: &[Arc<LedPartition>]) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for (key, scope) in remote.conflicts.all() {
        let is_blocking = match scope {
            Scope::Files => false,
            Scope::Partition => partitions.iter().any(|led| led.prefix.manifest_key() == key),
            Scope::Log => true,
        };
        let requested = key.clone();
        let version =
            remote.call_with(&remote.waiting_bucket, move |bucket: &Bucket| bucket.version(&requested)).await?;
        if version.is_none() {
            keys.push(key);
        } else if is_blocking {
            let detail = "the object contradicts this log, which can therefore only be attached to an empty bucket";
            return Err(remote.bucket.raise(&key, TierProblem::Diverged, detail));
        }
    }
    Ok(keys)
}
