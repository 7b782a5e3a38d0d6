//! One shard of the group coordinator, and the metadata that it needs.
//!
//! Shards do not persist the group configuration or the topic metadata. Both are supplied after every load, and the
//! topics again whenever they change. A shard's *load count* changes with each load, and is `None` while the shard is
//! not loaded.
//!
//! The shard's *driver* loads it, runs its commands and writes its events to the partition.

use std::collections::VecDeque;
use std::sync::Arc;

use super::events::GroupEvents;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::{ClusterConfig, GroupConfig};
use crate::coordinator::context::{CoordinatorContext, CoordinatorKind};
use crate::coordinator::shard_driver::{Input, Responder};
use crate::group::state_machine::{
    Action, AssignableTopic, Command, GroupCoordinatorShard, HeartbeatIntent, HeartbeatRequest, MemberDetails,
    MemberReport, Reply, TopicsSnapshot,
};
use crate::metadata::cache::MetadataCache;
use crate::metadata::internal_topics::STANDALONE_PARTITIONS;
use crate::metadata::state_machine::{MetadataImage, OFFSETS_TOPIC, PartitionImage, TopicImage, is_internal};
use crate::runtime::completion::Completion;
use crate::state_machine::StateMachine;
use crate::types::ProducerId;
use crate::util::collections::SortedSet;
use crate::util::sync::{self, Mutex};

/// The number of markers whose producers a shard remembers.
const MAX_RECENT_MARKERS: usize = 256;

/// The runtime state for one partition of `__consumer_offsets`.
#[derive(Debug)]
pub(crate) struct GroupContext {
    pub(crate) inner: CoordinatorContext<GroupCoordinatorShard, Reply>,
    applied_metadata: Option<AppliedMetadata>,
    pub(super) markers: RecentMarkers,
    pub(super) events: GroupEvents,
    /// The shard's load count at the last call to `take_wake_up`.
    seen_load_count: Option<u64>,
}

/// The producers of the latest transaction markers that were submitted to a shard. They show whether a transaction has
/// ended between the verification of an offset commit and its write.
#[derive(Debug, Default)]
pub(super) struct RecentMarkers {
    /// Newest first.
    producers: VecDeque<ProducerId>,
    count: u64,
}

impl RecentMarkers {
    fn push(&mut self, producer: ProducerId) {
        self.producers.truncate(MAX_RECENT_MARKERS - 1);
        self.producers.push_front(producer);
        self.count += 1;
    }

    /// Returns the number of markers so far.
    pub(super) const fn count(&self) -> u64 {
        self.count
    }

    /// Returns `true` if a marker for `producer` may have been submitted since the total number of markers was `count`.
    pub(super) fn has_since(&self, producer: ProducerId, count: u64) -> bool {
        let newer_count = usize::try_from(self.count - count).unwrap_or(usize::MAX);
        if newer_count > self.producers.len() {
            // Some of the newer markers are forgotten, and any of them may be this producer's.
            return true;
        }
        self.producers.iter().take(newer_count).any(|other| *other == producer)
    }
}

/// The topic metadata last supplied to a shard. It must be supplied again if the shard's `load_count` changes.
#[derive(Debug)]
struct AppliedMetadata {
    load_count: u64,
    topics: Arc<TopicsSnapshot>,
}

/// What has happened since a shard was last given its metadata.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ShardChange {
    Nothing,
    NewTopics,
    FirstLoad,
    Reload,
}

impl CoordinatorKind for GroupContext {
    type Shard = GroupCoordinatorShard;
    type Reply = Reply;

    const TOPIC: &'static str = OFFSETS_TOPIC;

    fn partition_count(cluster: Option<&ClusterConfig>) -> u32 {
        cluster.map_or(STANDALONE_PARTITIONS, |cluster| cluster.offsets_topic_partitions)
    }

    fn new(inner: CoordinatorContext<GroupCoordinatorShard, Reply>) -> Self {
        Self {
            inner,
            applied_metadata: None,
            markers: RecentMarkers::default(),
            events: GroupEvents::default(),
            seen_load_count: None,
        }
    }

    fn deadline(&self, now: ClockReading) -> Option<MonotonicTime> {
        self.inner.deadline(now)
    }

    fn inner_mut(&mut self) -> &mut CoordinatorContext<GroupCoordinatorShard, Reply> {
        &mut self.inner
    }
}

impl GroupContext {
    /// Returns `true` if the partition may contain offsets for `topic`. This is assumed while the shard needs loading
    /// or has uncommitted changes.
    pub(super) fn may_have_offsets_for(&self, topic: &str) -> bool {
        let driver = &self.inner.driver;
        let has_uncommitted = driver.is_loaded() && driver.committed_shard().is_none();
        has_uncommitted || driver.needs_load() || self.has_offsets_for(topic)
    }

    pub(super) fn has_offsets_for(&self, topic: &str) -> bool {
        self.inner.driver.shard().is_some_and(|shard| shard.has_offsets_for_topic(topic))
    }

    /// Returns the time at which this node was last known to lead the partition, or `None` if it no longer leads it in
    /// the shard's epoch.
    pub(super) fn leadership_confirmed_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let driver = &self.inner.driver;
        let replica = driver.replica()?;
        // Read the confirmation time before checking the leader epoch. In the opposite order, this node could be
        // re-elected in between, and the time would belong to an epoch in which this shard is outdated.
        let confirmed_at = replica.leadership_confirmed_at(now)?;
        if replica.check_leader(Some(driver.coordinator_epoch())).is_err() {
            return None;
        }
        Some(confirmed_at)
    }

    /// Loads the shard if necessary, and supplies the configuration and topic metadata. Returns that metadata.
    pub(super) fn ensure_ready(&mut self, metadata: &ShardMetadata, now: ClockReading) -> Arc<TopicsSnapshot> {
        let driver = &self.inner.driver;
        if !driver.is_loaded() || driver.partition().is_some_and(|partition| partition.health().is_poisoned()) {
            self.inner.step(now, Input::Load);
        }
        self.update_metadata(metadata, now)
    }

    /// Gives a loaded shard the current topics unless it has them, and the configuration if it was just loaded. After
    /// the first load in a standalone log, also makes the members of the previous run leave. Returns the topics.
    pub(super) fn update_metadata(&mut self, metadata: &ShardMetadata, now: ClockReading) -> Arc<TopicsSnapshot> {
        // Refresh the topic cache even if the shard failed to load. Otherwise the scheduler would spin, because it runs
        // the coordinator again for as long as the cache is stale.
        let topics = metadata.topics();
        let Some(load_count) = self.inner.driver.load_count() else { return topics };
        // A restore from the object store needs topic ids to recognize the offsets of a topic that was recreated.
        let is_tiered = metadata.metadata.image().bucket().is_some();
        if is_tiered && let Some(shard) = self.inner.driver.shard_mut() {
            shard.store_topic_ids();
        }
        let change = self.change_since_update(load_count, &topics);
        match change {
            ShardChange::Nothing => return topics,
            ShardChange::NewTopics => {}
            ShardChange::FirstLoad | ShardChange::Reload => self.configure_loaded_shard(metadata, now),
        }
        self.applied_metadata = Some(AppliedMetadata { load_count, topics: Arc::clone(&topics) });
        self.inner.submit_detached(now, Command::UpdateTopics(Arc::clone(&topics)));
        if change == ShardChange::FirstLoad && self.inner.driver.is_standalone() {
            self.remove_members_of_previous_run(now);
        }
        topics
    }

    fn change_since_update(&self, load_count: u64, topics: &Arc<TopicsSnapshot>) -> ShardChange {
        match &self.applied_metadata {
            None => ShardChange::FirstLoad,
            Some(applied) if applied.load_count != load_count => ShardChange::Reload,
            Some(applied) if !Arc::ptr_eq(&applied.topics, topics) => ShardChange::NewTopics,
            Some(_) => ShardChange::Nothing,
        }
    }

    fn remove_members_of_previous_run(&mut self, now: ClockReading) {
        let Some(shard) = self.inner.driver.shard() else { return };
        for heartbeat in leave_requests(shard.members()) {
            self.inner.submit_detached(now, Command::Heartbeat(Box::new(heartbeat)));
        }
    }

    fn configure_loaded_shard(&mut self, metadata: &ShardMetadata, now: ClockReading) {
        if !self.inner.driver.is_standalone()
            && let Some(shard) = self.inner.driver.shard_mut()
        {
            shard.configure_for_cluster();
        }
        self.inner.submit_detached(now, Command::Configure(metadata.config));
    }

    /// Removes the expired members that `command` would otherwise count. The caller must submit `command` next. That
    /// step appends the removals, so the command fails if they cannot be written.
    pub(super) fn expire_members_before(&mut self, command: &Command, now: ClockReading) {
        let driver = &mut self.inner.driver;
        // One tick removes a limited number of members.
        while driver.shard().is_some_and(|shard| shard.needs_tick_before(command, now.monotonic)) {
            driver.submit(now, Command::Tick, Responder::new(Completion::new()));
            if driver.has_waiting_marker() {
                // While a transaction marker waits to be written, the driver queues commands instead of running them,
                // so this loop would never end. The queued tick still runs before `command`.
                break;
            }
        }
    }

    /// Processes one input after bringing the shard up to date.
    pub(super) fn step(&mut self, metadata: &ShardMetadata, now: ClockReading, input: Input<Command, Reply>) {
        self.ensure_ready(metadata, now);
        if let Input::Marker(marker, _) = &input {
            self.markers.push(marker.producer.id);
        }
        self.inner.step(now, input);
    }

    /// Returns `true` if the waiting `JoinGroup` and `SyncGroup` requests of classic groups must be woken. That is the
    /// case if a rebalance has progressed since the last call, or if the shard was loaded or unloaded.
    pub(super) fn take_wake_up(&mut self) -> bool {
        let load_count = self.inner.driver.load_count();
        let was_reloaded = self.seen_load_count != load_count;
        self.seen_load_count = load_count;
        let Some(shard) = self.inner.driver.shard_mut() else { return was_reloaded };
        let has_wake_up = shard.take_wake_up();
        has_wake_up || was_reloaded
    }

    pub(super) fn take_changed_groups(&mut self) -> SortedSet<String> {
        self.inner.driver.shard_mut().map_or_default(GroupCoordinatorShard::take_changed_groups)
    }

    /// Completes finished writes and fires expired timers, without waiting for syncs.
    pub(super) fn advance(&mut self, metadata: &ShardMetadata, now: ClockReading) {
        if self.inner.driver.needs_load() {
            self.ensure_ready(metadata, now);
        } else {
            self.update_metadata(metadata, now);
        }
        self.inner.poll_writes(now);
        if self.inner.driver.has_waiting_marker() {
            // While a transaction marker waits to be written, the driver queues commands instead of running them. The
            // timers would stay due, and each call would queue their commands again.
            return;
        }
        // Like other commands, timers act on uncommitted state, so they need not wait for writes in flight.
        let Some(shard) = self.inner.driver.shard() else { return };
        let actions = shard.actions(now);
        for action in actions {
            let command = match action {
                Action::Tick => Command::Tick,
                Action::Expire => Command::Expire,
            };
            self.inner.submit_detached(now, command);
        }
    }
}

/// The configuration and topic metadata that are supplied to every shard.
pub(super) struct ShardMetadata {
    pub(super) config: GroupConfig,
    metadata: Arc<MetadataCache>,
    topic_cache: Mutex<Option<CachedTopics>>,
}

/// The topic metadata, and the image that it was derived from.
struct CachedTopics {
    image: sync::Arc<MetadataImage>,
    topics: Arc<TopicsSnapshot>,
}

impl ShardMetadata {
    pub(super) fn new(config: GroupConfig, metadata: Arc<MetadataCache>) -> Self {
        Self { config, metadata, topic_cache: Mutex::new(None) }
    }

    /// Returns `true` if the cluster metadata has changed since a shard last asked for the topics.
    pub(super) fn is_stale(&self) -> bool {
        self.topic_cache.lock().as_ref().is_none_or(|cached| !self.metadata.is_latest(&cached.image))
    }

    /// Returns the topic metadata for the shards. The same `Arc` is returned until the content changes.
    fn topics(&self) -> Arc<TopicsSnapshot> {
        let image = self.metadata.image();
        let mut cache = self.topic_cache.lock();
        if let Some(cached) = &mut *cache {
            if !sync::Arc::ptr_eq(&cached.image, &image) {
                let latest = topics_from_image(&image);
                cached.image = image;
                if *cached.topics != latest {
                    cached.topics = Arc::new(latest);
                }
            }
            return Arc::clone(&cached.topics);
        }
        let topics = Arc::new(topics_from_image(&image));
        *cache = Some(CachedTopics { image, topics: Arc::clone(&topics) });
        topics
    }
}

fn topics_from_image(image: &MetadataImage) -> TopicsSnapshot {
    let topics = image.topics().map(|topic| (topic.name.clone(), assignable_topic(image, topic)));
    TopicsSnapshot(topics.collect())
}

fn assignable_topic(image: &MetadataImage, topic: &TopicImage) -> AssignableTopic {
    let replica_racks = |partition: &PartitionImage| {
        partition.state.replicas.iter().filter_map(|id| image.node(*id)?.registration.rack.clone()).collect()
    };
    AssignableTopic {
        id: topic.id,
        partitions: topic.config.partitions,
        grown_from: image.grown_from(topic),
        racks: topic.partitions.iter().map(replica_racks).collect(),
        is_internal: is_internal(&topic.name),
        held_groups: topic.config.partition.retention.held_groups.clone(),
    }
}

/// Returns the requests that the given `(group id, member id)` pairs would have sent if they had been closed.
pub(super) fn leave_requests<'a>(members: impl IntoIterator<Item = (&'a String, &'a String)>) -> Vec<HeartbeatRequest> {
    let mut requests = Vec::new();
    for (group, member) in members {
        requests.push(HeartbeatRequest {
            group: group.clone(),
            member_id: member.clone(),
            intent: HeartbeatIntent::LeaveTemporarily,
            details: MemberDetails::default(),
            report: MemberReport::default(),
        });
    }
    requests
}
