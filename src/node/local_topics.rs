//! The topics whose partitions are open on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::environment::Environment;
use super::scheduler::Scheduler;
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::sync::{self, ArcCell};
use crate::types::{TopicId, TopicPartition};

/// Maps topic names to partition handles. The log manager updates it, and clients and other components read it.
pub(crate) struct LocalTopics {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    topics: ArcCell<Topics>,
    version: AtomicU64,
}

impl LocalTopics {
    pub(super) fn new(env: Arc<Environment>, scheduler: Arc<Scheduler>) -> Self {
        Self { env, scheduler, topics: ArcCell::new(sync::Arc::default()), version: AtomicU64::new(0) }
    }

    /// Returns a snapshot of a topic. Callers that cache it must refresh it when [`Self::version`] changes.
    pub(crate) fn get(&self, name: &str) -> Result<Arc<Topic>> {
        self.env.check_open()?;
        let unknown = || Error::UnknownTopic { name: name.to_owned() };
        self.topics.load().get(name).cloned().ok_or_else(unknown)
    }

    /// Returns all topics. Also works after shutdown.
    pub(crate) fn snapshot(&self) -> sync::Arc<Topics> {
        self.topics.load()
    }

    /// Returns a counter that increases whenever the topics change.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Replaces the topics and notifies the listeners and the scheduler.
    pub(crate) fn publish(&self, topics: Topics) {
        self.topics.store(sync::Arc::new(topics));
        self.version.fetch_add(1, Ordering::AcqRel);
        self.scheduler.notify_listeners();
        self.scheduler.wake();
    }
}

/// A topic and its open partitions.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: Arc<str>,
    pub(crate) id: TopicId,
    pub(crate) config: TopicConfig,
    /// All partitions, in index order.
    pub(crate) partitions: Vec<Partition>,
}

impl Topic {
    /// Returns a partition, or [`Error::UnknownPartition`] if `index` is out of range.
    pub(crate) fn partition(&self, index: u32) -> Result<&Partition> {
        self.partitions.get(index as usize).ok_or_else(|| Error::UnknownPartition {
            topic: self.name.to_string(),
            partition: index,
            partitions: u32::try_from(self.partitions.len()).unwrap_or(u32::MAX),
        })
    }
}

/// All topics, by name.
pub(crate) type Topics = BTreeMap<Arc<str>, Arc<Topic>>;

/// Maps topic ids to names.
pub(crate) struct TopicNames<'t>(BTreeMap<TopicId, &'t str>);

impl<'t> TopicNames<'t> {
    pub(crate) fn new(topics: &'t Topics) -> Self {
        Self(topics.values().map(|topic| (topic.id, &*topic.name)).collect())
    }

    /// Replaces topic ids with names, omitting the partitions of unknown topics.
    pub(crate) fn resolve(&self, partitions: impl Iterator<Item = (TopicId, u32)>) -> BTreeSet<TopicPartition> {
        let name = |(id, partition)| Some(TopicPartition { topic: (*self.0.get(&id)?).to_owned(), partition });
        partitions.filter_map(name).collect()
    }
}
