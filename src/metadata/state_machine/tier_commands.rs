//! Validates the commands that concern tiered storage, and turns them into events.
//!
//! The *bucket* is the location in an object store to which the log uploads. A *tier* is the uploaded records of one
//! topic, which are stored under a random tier id. The *catalog* is the object in the bucket that lists the topics and
//! their tiers.

use super::names::is_internal;
use super::{BucketIdentity, BucketImage, Event, MetadataImage, TierEvent, TopicImage};
use crate::config::{BucketAccess, TopicConfig, TopicTiering};
use crate::error::{Error, Result};
use crate::ids::TieredLogId;
#[cfg(feature = "tiering")]
use crate::tiering::format::CatalogTopic;
use crate::types::TierId;
use crate::util::random::Random;

pub(super) fn attach_bucket(image: &MetadataImage, identity: BucketIdentity) -> Vec<Event> {
    if image.bucket.is_some() {
        return Vec::new();
    }
    let bucket = BucketImage { identity, catalog_version: 1, retired: Vec::new() };
    vec![Event::Tier(TierEvent::BucketChanged(bucket))]
}

/// Returns the events that make a standalone log's topic match its entry in the catalog. For a new topic, the original
/// replica counts are kept in a setting, in case the log becomes a cluster again.
#[cfg(feature = "tiering")]
pub(super) fn restore_topic(image: &MetadataImage, topic: CatalogTopic) -> Vec<Event> {
    let CatalogTopic { name, id, tier, mut config } = topic;
    let original_replicas = super::image::original_cluster::ReplicaCounts::of(&config);
    config.reset_replica_counts();
    let existing = image.topic_by_id(id);
    let mut events = Vec::new();
    if let Some(existing) = existing {
        // A catalog that was recovered from an earlier version can have fewer partitions.
        config.partitions = config.partitions.max(existing.config.partitions);
        if config != existing.config {
            events.push(Event::ConfigChanged { id, config });
        }
    } else {
        events.push(Event::TopicCreated { name, id, config, imported: false });
        events.extend(original_replicas.and_then(|counts| counts.to_setting(id)).map(Event::SettingChanged));
        events.push(Event::SettingChanged(super::image::former_protection::mark_as_unknown(id)));
    }
    let current_tier = existing.and_then(|topic| topic.tier);
    if let Some(tier) = tier
        && current_tier != Some(tier)
    {
        events.push(Event::Tier(TierEvent::TiersAssigned(vec![(id, tier)])));
    }
    events
}

pub(super) fn assign_missing_tiers(image: &MetadataImage, seed: u64) -> Vec<Event> {
    let mut random = Random::seeded(seed);
    let mut tiers = Vec::new();
    for topic in image.topics_without_tier() {
        tiers.push((topic.id, TierId(random.uuid())));
    }
    if tiers.is_empty() {
        return Vec::new();
    }
    let identity = BucketIdentity {
        log_id: TieredLogId(random.uuid()),
        owner_epoch: 0,
        access: BucketAccess::Owner,
        is_published: false,
    };
    let mut events = attach_bucket(image, identity);
    events.push(Event::Tier(TierEvent::TiersAssigned(tiers)));
    events
}

/// Records that the catalog has been written, and forgets the tiers that it now lists as `deleted`.
pub(super) fn confirm_catalog(image: &MetadataImage, deleted: &[TierId]) -> Vec<Event> {
    let Some(mut bucket) = image.bucket.clone() else { return Vec::new() };
    bucket.identity.is_published = true;
    bucket.retired.retain(|tier| !deleted.contains(tier));
    vec![Event::Tier(TierEvent::BucketChanged(bucket))]
}

/// Rejects a new configuration that the records in the topic's tier rule out.
pub(super) fn check_config_change(image: &MetadataImage, topic: &TopicImage, config: &TopicConfig) -> Result<()> {
    let reject = |setting, reason: &str| Err(Error::InvalidConfig { setting, reason: reason.to_owned() });
    if is_internal(&topic.name) && config.tiering != TopicTiering::DEFAULT {
        return reject("remote.storage.enable", "the log decides by itself how internal topics use remote storage");
    }
    let stays_enabled = topic.config.tiering.is_enabled && config.tiering.is_enabled;
    let changes_compaction =
        config.partition.cleanup_policy.compacts() != topic.config.partition.cleanup_policy.compacts();
    // An imported topic was found on disk without its configuration, so its current policy is only a placeholder.
    if stays_enabled && changes_compaction && !topic.imported {
        return reject("cleanup.policy", "compaction cannot be turned on or off while remote storage is enabled");
    }
    let gets_disabled = topic.config.tiering.is_enabled && !config.tiering.is_enabled;
    if gets_disabled && image.may_write_to_bucket() && !config.tiering.deletes_on_disable {
        return reject(
            "remote.storage.enable",
            "disabling it deletes the uploaded records; confirm that with remote.log.delete.on.disable=true, or only \
             stop the uploads with remote.log.copy.disable=true",
        );
    }
    Ok(())
}
