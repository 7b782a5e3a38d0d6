//! This node's view of the topics: the leader of each partition, and the local replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::config::TopicConfig;
use crate::directory::replica::Replica;
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::{MetadataImage, TopicImage};
use crate::partition::Partition;
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::Scheduler;
use crate::types::{NodeId, PartitionState, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{self, ArcCell, Mutex, Notify};

/// Maps topic names to the [`Route`]s of their partitions. The log manager updates it, and clients and other components
/// read it.
pub(crate) struct LocalTopics {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    topics: ArcCell<Topics>,
    by_id: ArcCell<SortedMap<TopicId, Arc<Topic>>>,
    /// The topics of a standalone log that exist but were not opened at startup, because one of their partition
    /// directories is a link to a missing target, or because the disk was full.
    unavailable: Mutex<SortedMap<String, UnavailableTopic>>,
    version: AtomicU64,
    changed: Notify,
}

struct UnavailableTopic {
    id: TopicId,
    cause: Error,
}

impl LocalTopics {
    pub(crate) fn new(env: Arc<Environment>, scheduler: Arc<Scheduler>) -> Self {
        Self {
            env,
            scheduler,
            topics: ArcCell::new(sync::Arc::default()),
            by_id: ArcCell::new(sync::Arc::default()),
            unavailable: Mutex::default(),
            version: AtomicU64::new(0),
            changed: Notify::default(),
        }
    }

    /// Returns a snapshot of a topic. Callers that cache it must refresh it when [`Self::version`] changes.
    pub(crate) fn get(&self, name: &str) -> Result<Arc<Topic>> {
        self.env.check_open()?;
        if let Some(topic) = self.topics.load().get(name) {
            return Ok(Arc::clone(topic));
        }
        self.check_available(name)?;
        Err(Error::UnknownTopic { name: name.to_owned() })
    }

    /// Fails if the topic is [unavailable](Self::mark_unavailable). Such a topic is not in a [`Self::snapshot`], but
    /// must not be treated as deleted.
    pub(crate) fn check_available(&self, name: &str) -> Result<()> {
        match self.unavailable.lock().get(name) {
            Some(topic) => Err(topic.cause.clone()),
            None => Ok(()),
        }
    }

    /// Makes requests for a topic that could not be opened fail with `cause`, until it is published or deleted.
    pub(crate) fn mark_unavailable(&self, name: &str, id: TopicId, cause: Error) {
        self.unavailable.lock().insert(name.to_owned(), UnavailableTopic { id, cause });
    }

    /// Undoes [`Self::mark_unavailable`] for a deleted topic.
    pub(crate) fn forget_unavailable(&self, id: TopicId) {
        self.unavailable.lock().retain(|_, topic| topic.id != id);
    }

    pub(crate) fn get_by_id(&self, id: TopicId) -> Result<Arc<Topic>> {
        self.by_id.load().get(&id).cloned().ok_or(Error::Other(OtherError::UnknownTopicId { id }))
    }

    /// Fires whenever [`Self::version`] increases.
    pub(crate) const fn changed(&self) -> &Notify {
        &self.changed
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
        let previous = self.topics.load();
        let changes = topics.changes_since(&previous);
        let mut by_id = SortedMap::clone(&self.by_id.load());
        for topic in changes.removed {
            by_id.remove(&topic.id);
        }
        by_id.extend(changes.inserted.into_iter().map(|topic| (topic.id, Arc::clone(topic))));
        self.by_id.store(sync::Arc::new(by_id));
        let topics = sync::Arc::new(topics);
        self.topics.store(sync::Arc::clone(&topics));
        self.unavailable.lock().retain(|name, _| !topics.contains_key(name.as_str()));
        self.notify_change();
    }

    /// Like [`Self::publish`], but adds or replaces only the `updated` topics.
    pub(crate) fn publish_updates(&self, updated: Vec<Topic>) {
        let mut topics = Topics::clone(&self.snapshot());
        for topic in updated {
            topics.insert(Arc::clone(&topic.name), Arc::new(topic));
        }
        self.publish(topics);
    }

    /// Makes everything that watches the topics look at them again.
    pub(crate) fn notify_change(&self) {
        self.version.fetch_add(1, Ordering::AcqRel);
        self.changed.notify();
        self.scheduler.notify_listeners();
        self.scheduler.activate_all();
    }
}

/// A topic and the routes to its partitions.
#[derive(Clone, Debug)]
pub(crate) struct Topic {
    pub(crate) name: Arc<str>,
    pub(crate) id: TopicId,
    pub(crate) config: TopicConfig,
    pub(crate) tier: Option<crate::config::PartitionTiering>,
    /// One route per partition, in index order.
    pub(crate) routes: Vec<Route>,
}

impl Topic {
    pub(crate) fn new(metadata: &TopicImage, routes: Vec<Route>) -> Self {
        Self {
            name: metadata.name.as_str().into(),
            id: metadata.id,
            config: metadata.config.clone(),
            tier: metadata.tiering(),
            routes,
        }
    }

    /// Returns `false` if the partitions must be reconfigured to match `metadata`.
    pub(crate) fn has_config_of(&self, metadata: &TopicImage) -> bool {
        self.config == metadata.config && self.tier == metadata.tiering()
    }

    pub(crate) fn partition_count(&self) -> u32 {
        u32::try_from(self.routes.len()).unwrap_or(u32::MAX)
    }

    /// Returns the route to a partition, or [`Error::UnknownPartition`] if `index` is out of range.
    pub(crate) fn route(&self, index: u32) -> Result<&Route> {
        self.routes.get(index as usize).ok_or_else(|| Error::UnknownPartition {
            topic: self.name.to_string(),
            partition: index,
            partitions: self.partition_count(),
        })
    }

    /// Returns this node's replica of a partition, or [`Error::NotLeader`] if it has none.
    pub(crate) fn replica(&self, index: u32) -> Result<&Arc<Replica>> {
        let route = self.route(index)?;
        route.replica.as_ref().ok_or_else(|| Error::NotLeader { partition: (&*self.name, index).into() })
    }

    /// Returns the `Partition` that stores the records of [`Self::replica`].
    pub(crate) fn partition(&self, index: u32) -> Result<&Partition> {
        Ok(self.replica(index)?.partition())
    }

    /// Returns the partitions that this node stores, as leader or follower.
    pub(crate) fn local_partitions(&self) -> impl Iterator<Item = &Partition> {
        self.routes.iter().filter_map(|route| route.replica.as_ref()).map(|replica| replica.partition())
    }
}

/// The location of a partition, according to one version of the metadata.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    local_node: NodeId,
    pub(crate) state: PartitionState,
    /// This node's replica, if it has one that is open.
    pub(crate) replica: Option<Arc<Replica>>,
    /// The in-sync follower that consumers prefer to the leader.
    preferred_follower: Option<NodeId>,
}

/// The replica to send a request to. It is the leader if it comes from [`Route::target`], and a follower if it comes
/// from [`Route::preferred_follower`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    Local(&'a Arc<Replica>),
    Remote(NodeId),
    NoLeader,
}

impl Route {
    pub(crate) const fn new(local_node: NodeId, state: PartitionState, replica: Option<Arc<Replica>>) -> Self {
        Self { local_node, state, replica, preferred_follower: None }
    }

    /// Creates the route to a partition of a standalone log.
    pub(crate) fn standalone(partition: Partition) -> Self {
        Self::new(NodeId(0), PartitionState::new(vec![NodeId(0)]), Some(Replica::standalone(partition)))
    }

    /// Returns `true` if this node is in the ISR.
    pub(crate) fn is_in_sync(&self) -> bool {
        self.state.isr.contains(&self.local_node)
    }

    /// Directs consumers to an in-sync follower if it is closer than the leader (KIP-392). If several followers are in
    /// this node's rack, the partition `index` selects one, which spreads the load over them.
    pub(crate) fn prefer_closest_replica(&mut self, image: &MetadataImage, index: u32) {
        let closest = self.closest_replica(image, index);
        self.preferred_follower = if closest == self.state.leader { None } else { closest };
    }

    /// Returns this node if it is in sync, or else the leader or an in-sync follower in this node's rack.
    fn closest_replica(&self, image: &MetadataImage, index: u32) -> Option<NodeId> {
        if self.is_in_sync() {
            return Some(self.local_node);
        }
        let rack_of = |node: NodeId| image.node(node)?.registration.rack.as_deref();
        let local_rack = rack_of(self.local_node)?;
        if let Some(leader) = self.state.leader
            && rack_of(leader) == Some(local_rack)
        {
            return Some(leader);
        }
        let mut nearby = Vec::new();
        for &node in &self.state.isr {
            if rack_of(node) == Some(local_rack) {
                nearby.push(node);
            }
        }
        if nearby.is_empty() {
            return None;
        }
        Some(nearby[index as usize % nearby.len()])
    }

    /// Returns the follower that consumers prefer to the leader, if there is one.
    #[inline]
    pub(crate) fn preferred_follower(&self) -> Option<Target<'_>> {
        let node = self.preferred_follower?;
        if node == self.local_node { self.replica.as_ref().map(Target::Local) } else { Some(Target::Remote(node)) }
    }

    /// Returns the partition's leader.
    #[inline]
    pub(crate) fn target(&self) -> Target<'_> {
        match (self.state.leader, &self.replica) {
            (Some(leader), _) if leader != self.local_node => Target::Remote(leader),
            (Some(_), Some(replica)) => Target::Local(replica),
            _ => Target::NoLeader,
        }
    }
}

/// All topics, by name.
pub(crate) type Topics = SortedMap<Arc<str>, Arc<Topic>>;

/// Maps topic ids to names.
pub(crate) struct TopicNames<'t>(pub(crate) SortedMap<TopicId, &'t str>);

impl<'t> TopicNames<'t> {
    pub(crate) fn new(topics: &'t Topics) -> Self {
        Self(topics.values().map(|topic| (topic.id, &*topic.name)).collect())
    }

    /// Replaces topic ids with names, omitting the partitions of unknown topics.
    pub(crate) fn resolve(&self, partitions: impl Iterator<Item = PartitionId>) -> SortedSet<TopicPartition> {
        let mut resolved = SortedSet::new();
        for id in partitions {
            if let Some(&name) = self.0.get(&id.topic_id) {
                resolved.insert(TopicPartition { topic: name.to_owned(), partition: id.index });
            }
        }
        resolved
    }
}
