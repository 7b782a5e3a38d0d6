//! Turns a surviving voter's metadata into that of a new cluster, after the majority of the voters was lost.
//!
//! The survivor cannot know what the majority did without it. Every remaining replica therefore becomes *suspect*,
//! which means that it is assumed to have lost data. The usual unclean election then picks the best log, and reports
//! the possible loss. Leader epochs and producer ids skip far ahead, so that those which the majority has assigned are
//! not used again.
//!
//! `src/guide/design/replica_trust.md` explains the design.

use super::{Event, MetadataImage, NodeStatus, PartitionImage, PartitionOrigin, SKIPPED_PRODUCER_IDS, TopicImage};
use crate::error::{Error, OtherError, Result};
use crate::ids::MetadataLogId;
use crate::types::{LeaderEpoch, NodeId, PartitionState, ProducerId};

impl MetadataImage {
    /// Returns the metadata of a new cluster that has only the nodes `survivors`.
    pub(crate) fn recovered(&self, cluster_id: &str, log_id: MetadataLogId, survivors: &[NodeId]) -> Result<Self> {
        let mut data_nodes = Vec::new();
        for &id in survivors {
            let node = self.node(id).ok_or_else(|| invalid(format!("node {id} is not in this voter's metadata")))?;
            if !node.registration.client_only {
                data_nodes.push(id);
            }
        }
        let Some(next_producer_id) = self.next_producer_id().0.checked_add(SKIPPED_PRODUCER_IDS) else {
            return Err(Error::Other(OtherError::ProducerIdsExhausted));
        };

        let mut image = self.clone();
        image.set_log_id(log_id);
        image.apply_event(&Event::Formatted { cluster_id: cluster_id.to_owned() });
        image.apply_event(&Event::ProducerIdsAllocated { next: ProducerId(next_producer_id) });
        for registered in self.nodes() {
            let node = registered.registration.id;
            if survivors.contains(&node) {
                image.apply_event(&Event::NodeStatusChanged { node, status: NodeStatus::Fenced });
            } else {
                let directory_id = Some(registered.registration.directory_id);
                image.apply_event(&Event::NodeUnregistered { node, directory_id });
            }
        }
        for topic in self.topics() {
            let mut partitions = Vec::new();
            let mut factor = u32::MAX;
            for index in 0..topic.config.partitions {
                let partition = recover_partition(topic, index, &data_nodes)?;
                factor = factor.min(u32::try_from(partition.state.replicas.len()).unwrap_or(u32::MAX));
                partitions.push((index, partition));
            }
            let min_isr = topic.min_insync_replicas().min(factor);
            let mut config = topic.config.clone().with_replica_counts(factor, min_isr);
            if partitions.iter().any(|(_, partition)| partition.state.replicas.len() > 1) {
                // If the topic allowed unclean elections, the controller would not wait for the other survivors' logs.
                // The first survivor to start would win, even if another one has more records.
                config = config.unclean_leader_election(false);
            }
            image.apply_event(&Event::ConfigChanged { id: topic.id, config });
            image.apply_event(&Event::PartitionsChanged { id: topic.id, partitions });
        }
        Ok(image)
    }

    /// Takes over the bucket of tiered storage, in the *owner epoch* of `catalog`, which counts such takeovers. The
    /// *catalog* is the object in the bucket that lists the topics and their *tiers*, the ids under which their records
    /// are uploaded.
    ///
    /// The lost majority may have changed topics without this voter. If the catalog is at least as recent as this
    /// image, the image therefore adopts its topics too. New partitions have no state until [`Self::recovered`] is
    /// called.
    #[cfg(feature = "tiering")]
    pub(crate) fn adopt_catalog(&mut self, catalog: &crate::tiering::format::Catalog) {
        let Some(mut bucket) = self.bucket.clone() else { return };
        if catalog.metadata_version >= bucket.catalog_version {
            self.adopt_catalog_topics(catalog);
            // Only the catalog knows which tiers were really deleted, so none stays *retired* (queued for deletion).
            // `bucket` was cloned before the call above, so storing it also discards what that call has retired.
            bucket.retired.clear();
            bucket.catalog_version = catalog.metadata_version;
        }
        bucket.identity.owner_epoch = catalog.owner_epoch;
        self.apply_event(&Event::Tier(super::TierEvent::BucketChanged(bucket)));
    }

    /// Makes the topics, their configurations and their tiers match `catalog`. As a side effect, a topic that is
    /// deleted or stops using remote storage queues its tier for deletion.
    #[cfg(feature = "tiering")]
    fn adopt_catalog_topics(&mut self, catalog: &crate::tiering::format::Catalog) {
        let previous = self.clone();
        for topic in previous.topics().filter(|topic| topic.belongs_in_catalog()) {
            if !catalog.topics.iter().any(|listed| listed.id == topic.id) {
                self.apply_event(&Event::TopicDeleted { id: topic.id });
            }
        }
        for listed in &catalog.topics {
            let id = listed.id;
            let config = listed.config.clone();
            if self.topic_by_id(id).is_some() {
                self.apply_event(&Event::ConfigChanged { id, config });
            } else {
                self.apply_event(&Event::TopicCreated { name: listed.name.clone(), id, config, imported: false });
            }
        }
        for listed in &catalog.topics {
            self.update(listed.id, |topic| topic.tier = listed.tier);
        }
    }
}

/// Keeps the replicas on `data_nodes`. A partition without any gets new, empty ones.
fn recover_partition(topic: &TopicImage, index: u32, data_nodes: &[NodeId]) -> Result<PartitionImage> {
    let previous = match topic.partitions.get(index as usize) {
        Some(partition) => partition.state.clone(),
        None => PartitionState::default(),
    };
    let mut replicas = previous.replicas;
    replicas.retain(|node| data_nodes.contains(node));
    if replicas.is_empty() {
        replicas.extend(data_nodes.iter().take(topic.replication_factor() as usize));
    }
    let Some((&first, others)) = replicas.split_first() else {
        return Err(invalid("all are client-only, but one must be able to hold replicas".to_owned()));
    };
    let Some(epoch) = previous.leader_epoch.0.checked_add(PartitionOrigin::SKIPPED_LEADER_EPOCHS) else {
        return Err(invalid(format!("the leader epochs of {}-{index} are exhausted", topic.name)));
    };
    let mut partition = PartitionImage::new(first, others, LeaderEpoch(epoch));
    partition.state.leader = None;
    partition.state.isr.clear();
    // Keep the last unclean election, so that logs from before it rank lower.
    partition.unclean_leader_epoch = topic.partitions.get(index as usize).and_then(|old| old.unclean_leader_epoch);
    partition.untrusted_replicas.clone_from(&replicas);
    partition.suspect_replicas = replicas;
    Ok(partition)
}

const fn invalid(reason: String) -> Error {
    Error::InvalidConfig { setting: "survivors", reason }
}
