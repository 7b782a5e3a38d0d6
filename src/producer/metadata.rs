//! A producer's cache of topic metadata and partition queues.
//!
//! A partition keeps its queue across metadata changes, which preserves the order of its batches. A recreated topic
//! gets new queues, and the open batches in the old ones fail.
//!
//! Deleted topics must be evicted, or their files would stay open. Eviction runs on a send after a metadata change, on
//! a flush, and as a [`ScheduledTask`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::accumulator::RecordAccumulator;
use super::builder::ProducerConfig;
use super::partition_queue::PartitionQueue;
use super::partitioner::{PartitionerContext, murmur2};
use super::sticky::{self, BatchState, StickyPartition};
use crate::clock::{ClockReading, MonotonicTime};
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::metadata::state_machine::is_internal;
use crate::partition::BatchLimits;
use crate::record::builder::Record;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::types::{Compression, TopicId};
use crate::util::collections::SortedMap;
use crate::util::mutants;
use crate::util::random::Random;
use crate::util::sync::RwLock;

/// The [`TopicRoute`] of each topic that a producer has sent to.
pub(super) struct ProducerMetadata {
    accumulator: Arc<RecordAccumulator>,
    routes: RwLock<SortedMap<Arc<str>, Arc<TopicRoute>>>,
    /// Topics deleted up to this metadata version have been evicted. Eviction is due once the node's version is higher.
    eviction_version: AtomicU64,
}

/// The partition queues and partitioning state for one topic, which this file calls its *route*. A metadata change
/// replaces it with a new route.
pub(super) struct TopicRoute {
    topic: Arc<Topic>,
    /// The metadata version read just before this route was built. The route reflects that version or a later one.
    version: u64,
    queues: Vec<Arc<PartitionQueue>>,
    /// The topic's limits on batches, which the queues share in a cluster. In a standalone log, each queue uses the
    /// limits of its partition instead.
    limits: BatchLimits,
    /// The partition that currently receives the records without a key (KIP-794).
    sticky: Arc<StickyPartition>,
    /// The partitions that may become sticky.
    sticky_candidates: Vec<u32>,
    pub(super) compression: Compression,
}

/// The partition chosen for a record.
#[derive(Clone, Copy)]
pub(super) struct PartitionChoice {
    pub(super) partition: u32,
    /// Whether the partitioner chose the sticky partition.
    pub(super) is_sticky: bool,
}

impl ProducerMetadata {
    pub(super) fn new(accumulator: &Arc<RecordAccumulator>) -> Self {
        let eviction_version = AtomicU64::new(accumulator.context.node.local_topics().version());
        Self { accumulator: Arc::clone(accumulator), routes: RwLock::new(SortedMap::new()), eviction_version }
    }

    /// Returns the route for a topic, refreshing it if the metadata has changed.
    pub(super) fn route(&self, name: &str) -> Result<Arc<TopicRoute>> {
        let version = self.accumulator.context.node.local_topics().version();
        let cached = self.routes.read().get(name).filter(|route| route.version == version).cloned();
        match cached {
            Some(route) => Ok(route),
            None => self.refresh(name, version),
        }
    }

    /// Evicts deleted topics and returns the queues of all others.
    pub(super) fn queues(&self) -> Vec<Arc<PartitionQueue>> {
        self.evict_deleted();
        self.routes.read().values().flat_map(|route| route.queues.iter().cloned()).collect()
    }

    /// Builds the route for a topic that is not cached or may have changed. `version` must be read before this call.
    #[cold]
    fn refresh(&self, name: &str, version: u64) -> Result<Arc<TopicRoute>> {
        if is_internal(name) {
            return Err(Error::InvalidName { name: name.to_owned(), reason: "cannot produce to an internal topic" });
        }
        let mut routes = self.routes.write();
        // Look up under the lock, so that an outdated result cannot discard a live topic's queues. If that happened,
        // the replacement queues would reuse sequence numbers, and the leader would acknowledge new batches as
        // duplicates.
        let topic = match self.accumulator.context.node.find_known_topic(name, None) {
            Ok(topic) => topic,
            Err(error) => {
                drop(routes);
                self.evict_deleted();
                return Err(error);
            }
        };
        let previous = routes.get(name).cloned();
        if let Some(cached) = &previous
            && cached.version >= version
        {
            // Another thread has refreshed the route meanwhile.
            return Ok(Arc::clone(cached));
        }
        let same_topic = previous.as_deref().filter(|previous| previous.topic.id == topic.id);
        let route = Arc::new(TopicRoute::new(&self.accumulator, topic, version, same_topic));
        routes.insert(Arc::clone(&route.topic.name), Arc::clone(&route));
        // The topic may have been deleted since the lookup, so make sure that eviction checks it.
        self.eviction_version.fetch_min(version, Ordering::AcqRel);
        drop(routes);
        self.evict_deleted();
        // A different id means that the topic was deleted and recreated.
        if let Some(previous) = previous
            && previous.topic.id != route.topic.id
        {
            self.fail_pending(previous);
        }
        Ok(route)
    }

    fn evict_deleted(&self) {
        let version = self.accumulator.context.node.local_topics().version();
        if self.eviction_version.load(Ordering::Acquire) >= version {
            return;
        }
        let mut deleted = Vec::new();
        let mut routes = self.routes.write();
        // Read under the lock, so that no cached route is newer than this snapshot.
        let topics = self.accumulator.context.node.local_topics().snapshot();
        routes.retain(|name, route| {
            let exists = topics.get(name).is_some_and(|topic| topic.id == route.topic.id);
            if !exists {
                deleted.push(Arc::clone(route));
            }
            exists
        });
        self.eviction_version.store(version, Ordering::Release);
        drop(routes);
        for route in deleted {
            self.fail_pending(route);
        }
    }

    /// Fails the pending batches of a deleted topic.
    fn fail_pending(&self, route: Arc<TopicRoute>) {
        self.accumulator.context.run_blocking(move || {
            for queue in &route.queues {
                queue.fail_pending();
            }
        });
    }
}

impl TopicRoute {
    /// Creates a route, reusing the queues and sticky partition of the same topic's `previous` route.
    fn new(accumulator: &RecordAccumulator, topic: Arc<Topic>, version: u64, mut previous: Option<&Self>) -> Self {
        let context = &accumulator.context;
        mutants::inject!(REORDERED_BATCHES if context.txn_manager.is_none(), previous = None);

        let config = topic.config.partition_config();
        let (limits, mut queues) = match previous {
            Some(previous) => (previous.limits.clone(), previous.queues.clone()),
            None => (BatchLimits::new(&config), Vec::new()),
        };
        limits.update(&config);
        let new_partitions = partition_count(&queues)..topic.partition_count();
        queues.extend(new_partitions.map(|index| accumulator.new_queue(&topic, index, &limits)));

        let sticky_candidates = sticky::candidates(&topic);
        let sticky = if let Some(previous) = previous {
            previous.sticky.restrict_to(&sticky_candidates);
            Arc::clone(&previous.sticky)
        } else {
            let seed = context.config.seed ^ u64::from(murmur2(topic.name.as_bytes()));
            Arc::new(StickyPartition::new(Random::seeded(seed), &sticky_candidates))
        };
        let compression = context.config.compression.or(topic.config.compression).unwrap_or_default();
        Self { topic, version, queues, limits, sticky, sticky_candidates, compression }
    }

    /// Returns the record's own partition if it has one, and otherwise asks the partitioner.
    pub(super) fn choose_partition(&self, config: &ProducerConfig, record: &Record<'_>) -> PartitionChoice {
        if let Some(partition) = record.partition {
            return PartitionChoice { partition, is_sticky: false };
        }
        let sticky_partition = self.sticky.current();
        let context = PartitionerContext {
            topic: &self.topic.name,
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            partitions: partition_count(&self.queues),
            sticky_partition,
        };
        let partition = config.partitioner.partition(&context);
        PartitionChoice { partition, is_sticky: partition == sticky_partition }
    }

    pub(super) fn topic_id(&self) -> TopicId {
        self.topic.id
    }

    pub(super) fn queue(&self, index: u32) -> Result<&Arc<PartitionQueue>> {
        self.queues.get(index as usize).ok_or_else(|| Error::UnknownPartition {
            topic: self.topic.name.to_string(),
            partition: index,
            partitions: partition_count(&self.queues),
        })
    }

    /// Records that `bytes` were sent to the sticky partition. Returns `true` if another partition became sticky.
    pub(super) fn update_sticky(&self, config: &ProducerConfig, index: u32, bytes: usize, batch: BatchState) -> bool {
        if self.queues.len() <= 1 {
            return false;
        }
        self.sticky.update(index, bytes, batch, config.batch_size, &self.sticky_candidates)
    }
}

impl ScheduledTask for ProducerMetadata {
    fn deadline(&self) -> Option<MonotonicTime> {
        let eviction_version = self.eviction_version.load(Ordering::Acquire);
        let current_version = self.accumulator.context.node.local_topics().version();
        let is_eviction_due = eviction_version < current_version;
        // A deadline in the past makes the scheduler run the task at once.
        if is_eviction_due { Some(MonotonicTime(0)) } else { None }
    }

    fn activates_itself(&self) -> bool {
        true
    }

    fn run(&self, _now: ClockReading) {
        self.evict_deleted();
    }
}

fn partition_count(queues: &[Arc<PartitionQueue>]) -> u32 {
    u32::try_from(queues.len()).unwrap_or(u32::MAX)
}
