//! Compares the catalog with the metadata.
//!
//! The *catalog* is the object that lists the bucket's topics as of one metadata version. It also identifies the
//! bucket's owner by a log id and an *owner epoch*, which increases whenever a restored log takes over the bucket.
//!
//! A topic's objects are stored under a random *tier id*. When the topic is deleted or stops being tiered, the id is
//! *retired*: the metadata keeps it until the catalog lists it as deleted.

use crate::directory::tier::remote::Remote;
use crate::error::{Result, TierProblem};
use crate::metadata::state_machine::{BucketIdentity, MetadataImage};
use crate::tiering::bucket::{Bucket, Stored};
use crate::tiering::format::{CATALOG_KEY, Catalog, CatalogTopic};

/// Reads the catalog, and fails unless it has the identity in `image`. Returns `None` if it was never written.
pub(crate) async fn load(remote: &Remote, image: &MetadataImage) -> Result<Option<Stored<Catalog>>> {
    let fail = |problem, detail: &str| Err(remote.bucket.raise(CATALOG_KEY, problem, detail));
    let Some(identity) = image.bucket() else { return Ok(None) };
    let Some(stored) = remote.call(Bucket::catalog).await? else {
        if identity.is_published {
            return fail(TierProblem::Missing, "this log has written the object, but it does not exist");
        }
        return Ok(None);
    };
    let catalog = &stored.value;
    check_owner(&remote.bucket, catalog, identity)?;
    if catalog.owner_epoch < identity.owner_epoch {
        return fail(TierProblem::Diverged, "the object is older than the restore that created this log");
    }
    Ok(Some(stored))
}

/// Fails if the bucket belongs to another log, or to a successor of this one.
pub(crate) fn check_owner(bucket: &Bucket, catalog: &Catalog, identity: BucketIdentity) -> Result<()> {
    let fail = |problem, detail: &str| Err(bucket.raise(CATALOG_KEY, problem, detail));
    if catalog.log_id != identity.log_id {
        return fail(TierProblem::OtherLog, "the object belongs to another log");
    }
    if catalog.owner_epoch > identity.owner_epoch {
        return fail(TierProblem::Fenced, "a restore has taken over the bucket");
    }
    Ok(())
}

/// Returns the topics of a catalog that describes `image`.
pub(crate) fn describe_topics(image: &MetadataImage) -> Vec<CatalogTopic> {
    let mut topics = Vec::new();
    for topic in image.topics().filter(|topic| topic.belongs_in_catalog()) {
        let mut config = topic.config.clone();
        // The catalog does not store whether the default replication factor was reduced for lack of nodes, because a
        // restored log chooses its own factor.
        config.has_reduced_default_factor = false;
        topics.push(CatalogTopic { name: topic.name.clone(), id: topic.id, tier: topic.tier, config });
    }
    topics
}

/// Checks that `image` is the metadata that the catalog describes, or a later version of it. If not, returns the
/// reason. Returns `None` for a catalog that is newer than `image`, because any difference may be a change that `image`
/// lacks.
pub(crate) fn find_contradiction(catalog: &Catalog, image: &MetadataImage) -> Option<String> {
    if catalog.metadata_version > image.catalog_version() {
        return None;
    }
    for listed in &catalog.topics {
        let Some(tier) = listed.tier else { continue };
        let is_known = match image.topic_by_id(listed.id) {
            Some(topic) if topic.tier == Some(tier) => listed.config.partitions <= topic.config.partitions,
            _ => image.retired_tiers().contains(&tier),
        };
        if !is_known {
            return Some(format!("the bucket has partitions of topic {} that this log does not know", listed.name));
        }
    }
    for topic in image.topics() {
        if catalog.deleted.iter().any(|deleted| topic.tier == Some(deleted.id)) {
            return Some(format!("the uploaded records of topic {} were deleted, but not by this log", topic.name));
        }
    }
    if catalog.metadata_version == image.catalog_version() && catalog.topics != describe_topics(image) {
        return Some("a copy of this log has made other changes to the topics".to_owned());
    }
    None
}
