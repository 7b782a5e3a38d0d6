//! The group coordinator's runtime state and background work.
//!
//! Shards do not persist the group configuration or the topic metadata. Both are supplied after every load, and the
//! topics again whenever they change.
//!
//! Each background run handles, in order: leave requests from dropped consumers, heartbeats, completed writes, and
//! timers. Requests that have already arrived are therefore processed before any session expires.
//!
//! When a group changes, its local members heartbeat early. A rebalance then takes only as long as the polls and syncs
//! involved, rather than several heartbeat intervals.
//!
//! When the log opens, all previous members leave: holding the directory lock proves that they are gone. Static members
//! leave temporarily, as if they had been closed.
//!
//! Lock order: at most one transaction context, then a group context, then a partition. A member's lock is never held
//! together with another lock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::Node;
use super::membership::LocalMembers;
use super::runtime::{CoordinatorContext, CoordinatorKind, CoordinatorRuntime};
use super::shard_driver::Input;
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::GroupConfig;
use crate::controller::{MetadataImage, is_internal};
use crate::group::{
    Action, AssignableTopic, Command, GroupCoordinatorShard, HeartbeatIntent, HeartbeatRequest, MemberReport,
    OFFSETS_PARTITIONS, OFFSETS_TOPIC, Reply, TopicsSnapshot,
};
use crate::sync::{self, Mutex};

/// The minimum delay between a group change and the early heartbeats that it triggers.
const EXPEDITE_BASE_DELAY: Duration = Duration::from_millis(20);
const EXPEDITE_DELAY_PER_MEMBER: Duration = Duration::from_millis(1);

/// The group coordinator's shards, and the group members in this process.
#[derive(Debug)]
pub(super) struct GroupCoordinator {
    pub(super) runtime: CoordinatorRuntime<GroupContext>,
    config: GroupConfig,
    /// The topic metadata supplied to the shards, and the image that it was derived from.
    topic_cache: Mutex<Option<(sync::Arc<MetadataImage>, Arc<TopicsSnapshot>)>>,
    pub(super) members: LocalMembers,
    /// Leave requests from dropped consumers that have not been sent yet.
    pub(super) pending_leaves: Mutex<Vec<HeartbeatRequest>>,
}

impl GroupCoordinator {
    pub(super) fn new(config: GroupConfig) -> Self {
        let (members, pending_leaves) = (LocalMembers::new(), Mutex::new(Vec::new()));
        Self { runtime: CoordinatorRuntime::new(), config, topic_cache: Mutex::new(None), members, pending_leaves }
    }
}

/// The runtime state for one partition of `__consumer_offsets`.
#[derive(Debug)]
pub(super) struct GroupContext {
    pub(super) inner: CoordinatorContext<GroupCoordinatorShard, Reply>,
    applied_metadata: Option<AppliedMetadata>,
}

/// The topic metadata last supplied to a shard, and the shard's generation at that time.
#[derive(Debug)]
struct AppliedMetadata {
    generation: u64,
    topics: Arc<TopicsSnapshot>,
}

impl CoordinatorKind for GroupContext {
    type Shard = GroupCoordinatorShard;
    type Reply = Reply;

    const TOPIC: &'static str = OFFSETS_TOPIC;
    const PARTITIONS: u32 = OFFSETS_PARTITIONS;
    /// Large enough for the concurrent commits of many members to fit in one batch.
    const MAX_MESSAGE_BYTES: u32 = 64 << 20;

    fn runtime(node: &Node) -> &CoordinatorRuntime<Self> {
        &node.group_coordinator.runtime
    }

    fn new(inner: CoordinatorContext<GroupCoordinatorShard, Reply>) -> Self {
        Self { inner, applied_metadata: None }
    }

    fn deadline(&self, now: ClockReading) -> Option<MonotonicTime> {
        self.inner.deadline(now)
    }

    fn inner_mut(&mut self) -> &mut CoordinatorContext<GroupCoordinatorShard, Reply> {
        &mut self.inner
    }
}

/// Group coordinator startup, background work and shutdown.
impl Node {
    /// Loads all non-empty shards, and makes the members from the previous run leave.
    pub(super) fn recover_groups(&self) {
        let now = self.now();
        for context in self.existing_contexts::<GroupContext>() {
            let mut guard = context.lock();
            if !guard.inner.driver.needs_load() {
                continue;
            }
            guard.ensure_ready(self, now);
            for heartbeat in guard.inner.driver.shard().map(leave_requests).unwrap_or_default() {
                guard.inner.submit_detached(now, Command::Heartbeat(Box::new(heartbeat)));
            }
            drop(guard);
            self.schedule_context(context);
        }
    }

    /// Returns the earliest deadline of any shard or local member.
    pub(super) fn group_deadline(&self) -> Option<MonotonicTime> {
        let GroupCoordinator { runtime, members, pending_leaves, .. } = &self.group_coordinator;
        // Urgent work gets time zero. The current time could be later than the caller's own clock reading.
        let is_urgent =
            !pending_leaves.lock().is_empty() || !runtime.contexts().is_empty() && self.is_topic_cache_stale();
        let urgent = is_urgent.then(MonotonicTime::default);
        urgent.into_iter().chain(members.next_deadline.get()).chain(runtime.next_deadline.get()).min()
    }

    /// Services the members and shards if a deadline has passed. Returns `true` if it did.
    pub(super) fn tick_groups(&self, now: ClockReading) -> bool {
        if self.group_deadline().is_none_or(|deadline| deadline > now.monotonic) || self.check_open().is_err() {
            return false;
        }
        // Check this first, because the next request to any shard refreshes the cache.
        let topics_changed = self.is_topic_cache_stale();
        self.send_pending_leaves();
        self.group_coordinator.members.send_heartbeats(self, now.monotonic);
        if self.group_coordinator.runtime.next_deadline.clear_if_expired(now.monotonic) || topics_changed {
            for context in self.group_coordinator.runtime.contexts() {
                let deadline = self.with_group_context(context, now, |context| context.advance(self, now));
                self.schedule_runtime::<GroupContext>(deadline);
            }
        }
        self.group_coordinator.members.process_responses(now.monotonic);
        true
    }

    pub(super) fn send_pending_leaves(&self) {
        // Release the lock before sending. Sending can drop the last reference to a member, which takes it again.
        let pending_leaves = std::mem::take(&mut *self.group_coordinator.pending_leaves.lock());
        for heartbeat in pending_leaves {
            drop(self.send_heartbeat(heartbeat));
        }
    }

    /// Makes all local members leave at shutdown. Their records become durable when the partitions close.
    pub(super) fn close_groups(&self) {
        let pending_leaves = std::mem::take(&mut *self.group_coordinator.pending_leaves.lock());
        let members = self.group_coordinator.members.live();
        let member_leaves = members.iter().filter_map(|membership| membership.prepare_leave());
        for heartbeat in pending_leaves.into_iter().chain(member_leaves) {
            drop(self.send_heartbeat(heartbeat));
        }
    }

    /// Runs `operation` on the locked context, then notifies the local members of any groups that changed. Returns the
    /// context's next deadline.
    pub(super) fn with_group_context(
        &self,
        context: &Mutex<GroupContext>,
        now: ClockReading,
        operation: impl FnOnce(&mut GroupContext),
    ) -> Option<MonotonicTime> {
        let (changed_groups, deadline) = {
            let mut context = context.lock();
            operation(&mut context);
            (context.take_changed_groups(), context.deadline(now))
        };
        self.expedite_heartbeats(&changed_groups, now.monotonic);
        deadline
    }

    /// Makes the local members of `groups` heartbeat early, so that they pick up assignment changes quickly.
    fn expedite_heartbeats(&self, groups: &BTreeSet<String>, now: MonotonicTime) {
        if groups.is_empty() {
            return;
        }
        let members = self.group_coordinator.members.live();
        let members: Vec<_> = members.iter().filter(|member| groups.contains(member.group())).collect();
        // Scale the delay with the member count, so that a burst of joins shares one round of heartbeats.
        let deadline = now
            .after(EXPEDITE_BASE_DELAY + EXPEDITE_DELAY_PER_MEMBER * u32::try_from(members.len()).unwrap_or(u32::MAX));
        for member in &members {
            member.expedite_heartbeat(now, deadline);
        }
    }

    fn is_topic_cache_stale(&self) -> bool {
        let cache = self.group_coordinator.topic_cache.lock();
        let image = self.image.load();
        cache.as_ref().is_none_or(|(cached_image, _)| !sync::Arc::ptr_eq(cached_image, &image))
    }

    /// Returns the topic metadata for the shards. The same `Arc` is returned until the content changes.
    fn group_topics(&self) -> Arc<TopicsSnapshot> {
        let image = self.image.load();
        let mut cache = self.group_coordinator.topic_cache.lock();
        if let Some((cached_image, topics)) = &mut *cache {
            if !sync::Arc::ptr_eq(cached_image, &image) {
                let latest = topics_from_image(&image);
                *cached_image = image;
                if **topics != latest {
                    *topics = Arc::new(latest);
                }
            }
            return Arc::clone(topics);
        }
        let topics = Arc::new(topics_from_image(&image));
        *cache = Some((image, Arc::clone(&topics)));
        topics
    }
}

fn topics_from_image(image: &MetadataImage) -> TopicsSnapshot {
    let topic = |metadata: &crate::controller::TopicImage| {
        let (id, partitions, is_internal) = (metadata.id, metadata.config.partitions, is_internal(&metadata.name));
        (metadata.name.clone(), AssignableTopic { id, partitions, racks: Vec::new(), is_internal })
    };
    TopicsSnapshot(image.topics().map(topic).collect())
}

/// Returns a leave request for every member in the shard.
fn leave_requests(shard: &GroupCoordinatorShard) -> Vec<HeartbeatRequest> {
    let leave = |(group, member): (&String, &String)| HeartbeatRequest {
        group: group.clone(),
        member_id: member.clone(),
        intent: HeartbeatIntent::LeaveTemporarily,
        details: crate::group::MemberDetails::default(),
        report: MemberReport::default(),
    };
    shard.members().map(leave).collect()
}

impl GroupContext {
    /// Returns `true` if the partition may contain offsets for `topic`. This is assumed while the shard needs loading
    /// or has uncommitted changes.
    pub(super) fn may_have_offsets_for(&self, topic: &str) -> bool {
        let driver = &self.inner.driver;
        let has_uncommitted = driver.generation().is_some() && driver.committed_shard().is_none();
        has_uncommitted || driver.needs_load() || self.has_offsets_for(topic)
    }

    pub(super) fn has_offsets_for(&self, topic: &str) -> bool {
        self.inner.driver.shard().is_some_and(|shard| shard.has_offsets_for_topic(topic))
    }

    /// Loads the shard if necessary, and supplies the configuration and topic metadata.
    fn ensure_ready(&mut self, node: &Node, now: ClockReading) {
        let driver = &self.inner.driver;
        if driver.generation().is_none() || driver.partition().is_poisoned() {
            self.inner.step(now, Input::Load);
        }
        self.update_metadata(node, now);
    }

    fn update_metadata(&mut self, node: &Node, now: ClockReading) {
        // Refresh the cache even if the shard failed to load. A stale cache would keep the scheduler spinning.
        let topics = node.group_topics();
        let Some(generation) = self.inner.driver.generation() else { return };
        let applied = self.applied_metadata.as_ref().filter(|applied| applied.generation == generation);
        let is_newly_loaded = applied.is_none();
        if applied.is_some_and(|applied| Arc::ptr_eq(&applied.topics, &topics)) {
            return;
        }
        self.applied_metadata = Some(AppliedMetadata { generation, topics: Arc::clone(&topics) });
        if is_newly_loaded {
            self.inner.submit_detached(now, Command::Configure(node.group_coordinator.config));
        }
        self.inner.submit_detached(now, Command::UpdateTopics(topics));
    }

    /// Processes one input after bringing the shard up to date.
    pub(super) fn step(&mut self, node: &Node, now: ClockReading, input: Input<Command, Reply>) {
        self.ensure_ready(node, now);
        self.inner.step(now, input);
    }

    fn take_changed_groups(&mut self) -> BTreeSet<String> {
        self.inner.driver.shard_mut().map(GroupCoordinatorShard::take_changed_groups).unwrap_or_default()
    }

    /// Completes finished writes and fires expired timers, without waiting for syncs.
    fn advance(&mut self, node: &Node, now: ClockReading) {
        if self.inner.driver.needs_load() {
            self.ensure_ready(node, now);
        } else {
            self.update_metadata(node, now);
        }
        self.inner.poll_writes(now);
        // Like other commands, timers act on uncommitted state, so they need not wait for writes in flight.
        let actions = self.inner.driver.shard().map(|shard| crate::state_machine::StateMachine::actions(shard, now));
        for action in actions.unwrap_or_default() {
            let command = match action {
                Action::Tick => Command::Tick,
                Action::Expire => Command::Expire,
            };
            self.inner.submit_detached(now, command);
        }
    }
}
