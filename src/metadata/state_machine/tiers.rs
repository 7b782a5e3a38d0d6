//! The part of the metadata that concerns tiered storage: the log's bucket, and the tier id of each topic.
//!
//! The *bucket* is the location in an object store to which the log uploads. A *tier* is the uploaded records of one
//! topic, which are stored under a random tier id. The *catalog* is the object in the bucket that lists the topics and
//! their tiers. A tier id has this life cycle:
//!
//! ```text
//!          AssignMissingTiers              topic deleted, or                 ConfirmCatalog
//!  (none) ───────────────────► assigned ──────────────────────► retired ─────────────────────► (none)
//!          RestoreTopic                  remote storage disabled
//! ```
//!
//! The event that deletes a topic or disables its remote storage also *retires* its tier: it moves the tier id from the
//! topic to a list in the image. The id stays in that list until the catalog lists it as deleted. A whole tier is
//! deleted from the bucket only after it was retired, never merely because its topic is absent from the metadata.

use super::names::{OFFSETS_TOPIC, is_internal};
use super::{BucketIdentity, Event, MetadataImage, TierEvent, TopicImage};
use crate::config::{BucketAccess, PartitionTiering, TopicTiering};
use crate::types::{TierId, TopicId};

impl TopicImage {
    /// Returns the tier and the settings of the topic's partitions, if the topic has a tier id.
    pub(crate) const fn tiering(&self) -> Option<PartitionTiering> {
        self.partition_tiering
    }

    /// Returns the topic's tier if this log uploads to it.
    pub(crate) fn owned_tier(&self) -> Option<TierId> {
        let tier = self.tiering()?;
        if tier.access == BucketAccess::Owner { Some(tier.id) } else { None }
    }

    /// Returns `true` for every topic except the one that stores the state of transactions.
    pub(crate) fn belongs_in_catalog(&self) -> bool {
        self.name == OFFSETS_TOPIC || !is_internal(&self.name)
    }
}

impl MetadataImage {
    /// Returns `None` if no topic was ever tiered.
    pub(crate) fn bucket(&self) -> Option<BucketIdentity> {
        self.bucket.as_ref().map(|bucket| bucket.identity)
    }

    /// Returns the number of restores that preceded this log.
    pub(crate) fn owner_epoch(&self) -> u64 {
        self.bucket().map_or(0, |identity| identity.owner_epoch)
    }

    /// Returns the metadata version of a catalog that describes this image. It is 0 without a bucket.
    pub(crate) fn catalog_version(&self) -> u64 {
        self.bucket.as_ref().map_or(0, |bucket| bucket.catalog_version)
    }

    /// Returns the tiers that the catalog has yet to list as deleted.
    pub(crate) fn retired_tiers(&self) -> &[TierId] {
        match &self.bucket {
            Some(bucket) => &bucket.retired,
            None => &[],
        }
    }

    /// Returns `false` if this log only reads the bucket of another log, as a read replica or to rehearse a restore.
    pub(crate) fn may_write_to_bucket(&self) -> bool {
        self.bucket().is_none_or(|identity| identity.access == BucketAccess::Owner)
    }

    /// Returns the topics whose remote storage is enabled, with or without a tier id.
    pub(crate) fn remote_topics(&self) -> impl Iterator<Item = &TopicImage> {
        self.topics().filter(|topic| topic.config.tiering.is_enabled)
    }

    /// Returns the topics that wait for a tier id. `__consumer_offsets` is uploaded too, as long as any topic has
    /// remote storage enabled.
    pub(crate) fn topics_without_tier(&self) -> Vec<&TopicImage> {
        if !self.may_write_to_bucket() {
            return Vec::new();
        }
        let mut topics: Vec<_> = self.remote_topics().collect();
        if !topics.is_empty() {
            topics.extend(self.topic(OFFSETS_TOPIC));
        }
        topics.retain(|topic| topic.tier.is_none());
        topics
    }

    pub(super) fn apply_tier_event(&mut self, event: &TierEvent) {
        match event {
            TierEvent::BucketChanged(bucket) => {
                self.bucket = Some(bucket.clone());
                self.derive_partition_tiering();
            }
            TierEvent::TiersAssigned(tiers) => {
                for &(id, tier) in tiers {
                    self.update(id, |topic| topic.tier = Some(tier));
                }
            }
        }
    }

    /// Applies the consequences that `event`, which was just applied, has for the tiers and the catalog.
    pub(super) fn update_tiers_after(&mut self, event: &Event) {
        if self.bucket.is_none() {
            return;
        }
        match event {
            Event::ConfigChanged { .. } | Event::TopicDeleted { .. } => self.retire_disabled_tiers(),
            Event::TopicCreated { .. }
            | Event::PartitionsAdded { .. }
            | Event::ClusterEnabled { .. }
            | Event::Tier(TierEvent::TiersAssigned(_)) => {}
            // The other events change nothing that the catalog lists.
            _ => return,
        }
        if let Some(bucket) = &mut self.bucket {
            bucket.catalog_version = bucket.catalog_version.saturating_add(1);
        }
        self.derive_partition_tiering();
    }

    /// Takes a topic's tier id away, if it has one. Only the bucket's owner lists the tier for deletion.
    pub(super) fn retire_tier(&mut self, id: TopicId) {
        let Some(tier) = self.topic_by_id(id).and_then(|topic| topic.tier) else { return };
        self.update(id, |topic| topic.tier = None);
        if let Some(bucket) = &mut self.bucket
            && bucket.identity.access == BucketAccess::Owner
        {
            bucket.retired.push(tier);
        }
    }

    fn retire_disabled_tiers(&mut self) {
        let offsets_settings = self.offsets_settings();
        let mut disabled = Vec::new();
        for topic in self.topics() {
            if topic.tier.is_some() && !settings_of(topic, offsets_settings).is_enabled {
                disabled.push(topic.id);
            }
        }
        for id in disabled {
            self.retire_tier(id);
        }
    }

    /// Brings [`TopicImage::tiering`] up to date. Unaffected topics stay shared with earlier images.
    pub(super) fn derive_partition_tiering(&mut self) {
        let Some(BucketIdentity { access, .. }) = self.bucket() else { return };
        let offsets_settings = self.offsets_settings();
        let mut changes = Vec::new();
        for topic in self.topics() {
            let settings = settings_of(topic, offsets_settings);
            let tiering = topic.tier.map(|id| PartitionTiering { id, access, settings });
            if tiering != topic.partition_tiering {
                changes.push((topic.id, tiering));
            }
        }
        for (id, tiering) in changes {
            self.update(id, |topic| topic.partition_tiering = tiering);
        }
    }

    /// Returns the tiering settings of `__consumer_offsets`. That topic is uploaded if any other topic is, at the
    /// shortest upload interval among them.
    fn offsets_settings(&self) -> TopicTiering {
        match self.remote_topics().map(|topic| topic.config.tiering.upload_interval).min() {
            Some(upload_interval) => TopicTiering { is_enabled: true, upload_interval, ..TopicTiering::DEFAULT },
            None => TopicTiering::DEFAULT,
        }
    }
}

fn settings_of(topic: &TopicImage, offsets_settings: TopicTiering) -> TopicTiering {
    if topic.name == OFFSETS_TOPIC { offsets_settings } else { topic.config.effective_tiering() }
}
