//! The cluster metadata image, and how events change it.
//!
//! Invariants: `topic_ids` indexes exactly the entries of `topics`, and no id is in both `topics` and
//! `pending_deletions`.

use std::collections::BTreeMap;

use super::Event;
use crate::config::TopicConfig;
use crate::types::{ProducerId, TopicId};

/// The cluster metadata that results from applying a sequence of events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MetadataImage {
    cluster_id: Option<String>,
    topics: BTreeMap<TopicId, TopicImage>,
    topic_ids: BTreeMap<String, TopicId>,
    pending_deletions: BTreeMap<TopicId, PendingDeletion>,
    /// The first unallocated producer id.
    next_producer_id: i64,
    version: u64,
}

/// The metadata of an active topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicImage {
    pub(crate) name: String,
    pub(crate) id: TopicId,
    /// The configuration, including the partition count.
    pub(crate) config: TopicConfig,
    /// Whether the topic was found on disk and has not been configured since.
    pub(crate) imported: bool,
}

/// A deleted topic whose directories may still exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingDeletion {
    pub(crate) name: String,
    pub(crate) partitions: u32,
}

impl MetadataImage {
    /// Returns the cluster id, or `None` before the cluster is formatted.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.as_deref()
    }

    /// Returns the number of events applied.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn topic(&self, name: &str) -> Option<&TopicImage> {
        self.topics.get(self.topic_ids.get(name)?)
    }

    /// Returns the active topics in name order.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &TopicImage> {
        self.topic_ids.values().filter_map(|id| self.topics.get(id))
    }

    pub(crate) const fn pending_deletions(&self) -> &BTreeMap<TopicId, PendingDeletion> {
        &self.pending_deletions
    }

    /// Returns the first unallocated producer id.
    pub(crate) const fn next_producer_id(&self) -> ProducerId {
        ProducerId(self.next_producer_id)
    }

    /// Returns the name of a topic that is active or pending deletion.
    pub(crate) fn topic_name(&self, id: TopicId) -> Option<&str> {
        let deleted_name = || self.pending_deletions.get(&id).map(|deletion| deletion.name.as_str());
        self.topics.get(&id).map(|topic| topic.name.as_str()).or_else(deleted_name)
    }

    /// Applies an event. Changes to unknown topics are ignored.
    pub(super) fn apply_event(&mut self, event: &Event) {
        self.version = self.version.saturating_add(1);
        match event {
            Event::Formatted { cluster_id } => self.cluster_id = Some(cluster_id.clone()),
            Event::TopicCreated { name, id, config, imported } => {
                self.insert(TopicImage { name: name.clone(), id: *id, config: config.clone(), imported: *imported });
            }
            Event::PartitionsAdded { id, total } => self.update(*id, |topic| topic.config.partitions = *total),
            Event::ConfigChanged { id, config } => self.update(*id, |topic| {
                topic.config = config.clone();
                topic.imported = false;
            }),
            Event::TopicDeleted { id } => self.delete(*id),
            Event::DeletionCompleted { id } => drop(self.pending_deletions.remove(id)),
            // Never move backwards, because lower ids may be in use.
            Event::ProducerIdsAllocated { next } => self.next_producer_id = self.next_producer_id.max(next.0),
        }
    }

    /// Adds a topic. Returns `false` and changes nothing if its name or id is in use.
    fn insert(&mut self, topic: TopicImage) -> bool {
        let is_available = self.topic_name(topic.id).is_none() && !self.topic_ids.contains_key(&topic.name);
        if is_available {
            self.topic_ids.insert(topic.name.clone(), topic.id);
            self.topics.insert(topic.id, topic);
        }
        is_available
    }

    fn update(&mut self, id: TopicId, update: impl FnOnce(&mut TopicImage)) {
        if let Some(topic) = self.topics.get_mut(&id) {
            update(topic);
        }
    }

    fn delete(&mut self, id: TopicId) {
        let Some(TopicImage { name, config, .. }) = self.topics.remove(&id) else { return };
        self.topic_ids.remove(&name);
        self.pending_deletions.insert(id, PendingDeletion { name, partitions: config.partitions });
    }

    /// Builds an image from the fields of a snapshot, rejecting duplicate names and ids.
    pub(super) fn from_parts(
        version: u64,
        cluster_id: Option<String>,
        topics: Vec<TopicImage>,
        pending_deletions: Vec<(TopicId, PendingDeletion)>,
        next: ProducerId,
    ) -> Result<Self, String> {
        let mut image = Self { cluster_id, version, next_producer_id: next.0, ..Self::default() };
        for (id, deletion) in pending_deletions {
            if image.pending_deletions.insert(id, deletion).is_some() {
                return Err(format!("duplicate topic id {id} among pending deletions"));
            }
        }
        for topic in topics {
            let (name, id) = (topic.name.clone(), topic.id);
            if !image.insert(topic) {
                return Err(format!("duplicate topic name {name:?} or id {id}"));
            }
        }
        Ok(image)
    }
}
