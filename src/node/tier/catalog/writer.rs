//! Assigns tier ids, and writes the catalog whenever the topics change.
//!
//! The *catalog* is the bucket's list of topics. A *tier* is the set of objects that one topic has uploaded, whose keys
//! start with the tier id. When a topic gives up its tier, the metadata lists the tier as *retired* until the catalog
//! lists it as deleted. The sweeper then deletes its objects.

use std::sync::Arc;

use super::CatalogClient;
use crate::directory::tier::catalog_check::describe_topics;
use crate::directory::tier::remote::Remote;
use crate::directory::tier::trigger::Trigger;
use crate::error::{Error, Result, TierProblem};
use crate::metadata::state_machine::{BucketIdentity, Command, MetadataImage};
use crate::runtime::environment::mix_seed;
use crate::runtime::executor::race;
use crate::tiering::bucket::{Bucket, Replacement, Stored};
use crate::tiering::format::{Catalog, DeletedTier, tier_prefix};
use crate::tiering::retries::StoreBackoff;
use crate::types::{LeaderEpoch, TierId};

/// Runs until the future is dropped. The two parts are separate, so that a topic gets its id even if the store hangs.
pub(super) async fn run(client: CatalogClient<'_>, sweeper: &Trigger) {
    race(assign_tiers(client), write_changes(client, sweeper)).await;
}

async fn assign_tiers(client: CatalogClient<'_>) {
    let controller = client.controller;
    let env = client.gate.remote.env();
    let mut backoff = StoreBackoff::default();
    loop {
        controller.changed().until_true(|| !controller.image().topics_without_tier().is_empty()).await;
        // Two logs must get different ids even if the application fixes the seed.
        let seed = mix_seed(env.next_seed(), env.clock().wall().0.cast_unsigned());
        match controller.execute(Command::AssignMissingTiers { seed }).await {
            Ok(_) => backoff = StoreBackoff::default(),
            Err(error) => client.back_off("assign a tier id", &error, &mut backoff).await,
        }
    }
}

async fn write_changes(client: CatalogClient<'_>, sweeper: &Trigger) {
    let controller = client.controller;
    let mut written_version = 0;
    let mut backoff = StoreBackoff::default();
    loop {
        let next_change = || {
            let image = controller.image();
            let identity = image.bucket()?;
            let is_due = image.may_write_to_bucket() && image.catalog_version() > written_version;
            if is_due { Some((image, identity)) } else { None }
        };
        let (image, identity) = controller.changed().until(next_change).await;
        let is_first_write = written_version == 0;
        let update = async {
            write(client, &image, identity).await?;
            client.gate.invalidate();
            // An earlier controller may have left tiers to sweep.
            if is_first_write || !image.retired_tiers().is_empty() {
                sweeper.fire();
            }
            confirm(client, &image, identity).await?;
            remove_unused_sequence_files(&client.gate.remote, &image).await
        };
        match update.await {
            Ok(()) => {
                written_version = image.catalog_version();
                backoff = StoreBackoff::default();
            }
            Err(error) => client.back_off("update the topics in the object store", &error, &mut backoff).await,
        }
    }
}

/// Makes the catalog describe `image`, unless it does already.
async fn write(client: CatalogClient<'_>, image: &MetadataImage, identity: BucketIdentity) -> Result<()> {
    loop {
        let (previous, expected) = match client.load().await? {
            Some(stored) if stored.value.metadata_version >= image.catalog_version() => return Ok(()),
            Some(Stored { value, version }) => (Some(value), Some(version)),
            None => (None, None),
        };
        client.gate.wait_until_writable().await?;
        let catalog = describe(&client.gate.remote, image, identity, previous).await?;
        let replacement = client.replace(catalog, expected).await?;
        if let Replacement::Written(_) = replacement {
            return Ok(());
        }
    }
}

/// Returns the catalog that describes `image`, and follows `previous`.
pub(super) async fn describe(
    remote: &Remote,
    image: &MetadataImage,
    identity: BucketIdentity,
    previous: Option<Catalog>,
) -> Result<Catalog> {
    let (mut deleted, first_leader_epoch) = match previous {
        Some(catalog) => (catalog.deleted, catalog.first_leader_epoch),
        None => (Vec::new(), LeaderEpoch(0)),
    };
    deleted.retain(|tier| image.topics().all(|topic| topic.tier != Some(tier.id)));
    let foreign_keys = remote.conflicts.foreign_keys();
    for &id in image.retired_tiers() {
        // If another copy of the log may have written to the tier, only an operator may delete it.
        let is_foreign = foreign_keys.iter().any(|key| key.starts_with(&tier_prefix(id)));
        if !is_foreign && deleted.iter().all(|tier| tier.id != id) {
            check_last_writer(remote, id).await?;
            deleted.push(DeletedTier { id, empty_since: None });
        }
    }
    Ok(Catalog {
        log_id: identity.log_id,
        owner_epoch: identity.owner_epoch,
        metadata_version: image.catalog_version(),
        write_id: 0,
        next_producer_id: image.next_producer_id(),
        first_leader_epoch,
        topics: describe_topics(image),
        deleted,
    })
}

/// Fails if another copy of a standalone log has written to a tier that this one wants to delete.
///
/// Each version of a partition's manifest has a sequence number. A standalone log records that number on its disk, in a
/// *sequence file*, before it writes the version. A manifest with a higher number thus comes from another copy. A
/// cluster has no sequence files, and is not checked.
pub(crate) async fn check_last_writer(remote: &Remote, tier: TierId) -> Result<()> {
    let Some(sequence_files) = &remote.sequences else { return Ok(()) };
    let files = Arc::clone(sequence_files);
    for prefix in remote.call(move |_| files.partitions_of(tier)).await? {
        let files = Arc::clone(sequence_files);
        let check = move |bucket: &Bucket| match bucket.manifest(prefix) {
            Ok(Some(stored)) => files.check(bucket, prefix, &stored.value),
            // A topic can be deleted even if its manifests are unusable.
            Ok(None) | Err(Error::Tier { problem: TierProblem::Corrupt, .. }) => Ok(()),
            Err(error) => Err(error),
        };
        remote.call_with(&remote.retrying_bucket, check).await?;
    }
    Ok(())
}

/// Records in the metadata that the catalog exists and has the retired tiers of `image`.
async fn confirm(client: CatalogClient<'_>, image: &MetadataImage, identity: BucketIdentity) -> Result<()> {
    let deleted = image.retired_tiers().to_vec();
    if !identity.is_published || !deleted.is_empty() {
        client.controller.execute(Command::ConfirmCatalog { deleted }).await?;
    }
    Ok(())
}

/// Removes a standalone log's [sequence files](check_last_writer) for the tiers that no topic of `image` has.
async fn remove_unused_sequence_files(remote: &Remote, image: &MetadataImage) -> Result<()> {
    let Some(sequence_files) = remote.sequences.clone() else { return Ok(()) };
    let tiers: Vec<_> = image.topics().filter_map(|topic| topic.tier).collect();
    remote.call(move |_| sequence_files.retain(&tiers)).await
}
