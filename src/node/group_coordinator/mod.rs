//! The group coordinator: offset commits and fetches, heartbeats, admin calls and transaction markers.
//!
//! Each partition of `__consumer_offsets` has one state machine (a shard), kept in a mutex-protected `GroupContext`.
//! Each request is routed to the shard that owns the group. The caller either blocks until the reply is committed, or
//! receives a handle to poll.
//!
//! Each background run handles, in order: leave requests from dropped consumers, heartbeats, completed writes, and
//! timers. Requests that have already arrived are therefore processed before any session expires.
//!
//! When the log opens, all previous members leave: holding the directory lock proves that they are gone. Static members
//! leave temporarily, as if they had been closed.

mod context;
mod local_members;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use self::context::{GroupContext, ShardMetadata};
use self::local_members::LocalMembers;
use super::completion::Completion;
use super::controller_client::ControllerClient;
use super::environment::{Environment, mix_seed};
use super::local_topics::LocalTopics;
use super::metadata_cache::MetadataCache;
use super::runtime::{CoordinatorKind, CoordinatorRuntime, shard_index};
use super::scheduler::{ScheduledTask, Scheduler};
use super::shard_driver::{Input, Responder};
use super::txn_marker::{MarkerResponder, TxnMarkerEntry};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::GroupConfig;
use crate::error::{Error, Result};
use crate::group::{
    Command, GroupCoordinatorShard, GroupSummary, HeartbeatIntent, HeartbeatRequest, MemberDetails, MemberIdentity,
    MemberReport, OFFSETS_TOPIC, OffsetAndMetadata, OffsetCommit, Reply,
};
use crate::mutants;
use crate::partition::Partition;
use crate::state_machine::ProducerIdentity;
use crate::sync::Mutex;
use crate::types::{Offset, TopicId, TopicPartition};

pub(crate) use local_members::LocalMember;

/// Manages the consumer groups and committed offsets stored in `__consumer_offsets`.
pub(crate) struct GroupCoordinator {
    env: Arc<Environment>,
    metadata: Arc<MetadataCache>,
    topics: Arc<LocalTopics>,
    runtime: Arc<CoordinatorRuntime<GroupContext>>,
    shard_metadata: ShardMetadata,
    members: LocalMembers,
}

impl GroupCoordinator {
    pub(super) fn new(
        env: Arc<Environment>,
        scheduler: Arc<Scheduler>,
        metadata: Arc<MetadataCache>,
        topics: Arc<LocalTopics>,
        controller: Arc<ControllerClient>,
        config: GroupConfig,
    ) -> Self {
        let runtime =
            CoordinatorRuntime::new(Arc::clone(&env), Arc::clone(&scheduler), Arc::clone(&topics), controller);
        let shard_metadata = ShardMetadata::new(config, Arc::clone(&metadata));
        Self { env, metadata, topics, runtime, shard_metadata, members: LocalMembers::new(scheduler) }
    }

    pub(crate) const fn members(&self) -> &LocalMembers {
        &self.members
    }

    /// In a standalone log, loads all non-empty shards and makes the members from the previous run leave.
    pub(super) fn start(self: &Arc<Self>) {
        if self.env.cluster().is_some() {
            let this = Arc::clone(self);
            return self.runtime.start_shards(move |context| {
                let now = this.env.now();
                this.with_context(context, now, |context| context.update_metadata(&this.shard_metadata, now));
            });
        }
        let now = self.env.now();
        for context in self.runtime.existing_contexts() {
            let mut guard = context.lock();
            if !guard.inner.driver.needs_load() {
                continue;
            }
            guard.ensure_ready(&self.shard_metadata, now);
            for heartbeat in guard.inner.driver.shard().map(leave_requests).unwrap_or_default() {
                guard.inner.submit_detached(now, Command::Heartbeat(Box::new(heartbeat)));
            }
            drop(guard);
            self.runtime.schedule_context(context);
        }
    }

    /// Sends a command to the group's shard and waits until the reply is committed.
    pub(crate) fn call(&self, group: &str, command: Command) -> Result<Reply> {
        self.call_shard(self.runtime.ensure_context_for(group)?, command, &[])
    }

    /// Like [`Self::call`], but returns `None` instead of creating `__consumer_offsets`.
    fn call_if_initialized(&self, group: &str, command: Command) -> Result<Option<Reply>> {
        self.env.check_open()?;
        match self.topics.get(OFFSETS_TOPIC) {
            Ok(_) => self.call(group, command).map(Some),
            Err(Error::UnknownTopic { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Commits offsets and waits for the result. `topic_ids` holds the expected topic id for each offset.
    pub(crate) fn commit_offsets(
        &self,
        group: &str,
        member: Option<MemberIdentity>,
        (offsets, topic_ids): (Vec<(TopicPartition, OffsetAndMetadata)>, &[TopicId]),
        producer: Option<ProducerIdentity>,
    ) -> Result<()> {
        let command = Command::CommitOffsets { group: group.to_owned(), member, offsets, producer };
        self.call_shard(self.runtime.ensure_context_for(group)?, command, topic_ids).map(drop)
    }

    /// Starts an offset commit without waiting for it. `topic_ids` holds the expected topic id for each offset.
    pub(crate) fn commit_offsets_async(
        self: &Arc<Self>,
        group: &str,
        member: Option<MemberIdentity>,
        (offsets, topic_ids): (Vec<(TopicPartition, OffsetAndMetadata)>, &[TopicId]),
    ) -> Result<PendingOffsetCommit> {
        let command = Command::CommitOffsets { group: group.to_owned(), member, offsets, producer: None };
        let responder = self.call_shard_async(self.runtime.ensure_context_for(group)?, command, topic_ids)?;
        Ok(PendingOffsetCommit { coordinator: Arc::clone(self), group: group.to_owned(), responder })
    }

    /// Returns the group's committed offsets for `partitions`, or for all partitions if it is `None`. With
    /// `require_stable`, fails if a transactional commit of one of those offsets is pending.
    pub(crate) fn fetch_offsets(
        &self,
        group: &str,
        partitions: Option<Vec<TopicPartition>>,
        require_stable: bool,
    ) -> Result<Vec<(TopicPartition, OffsetCommit)>> {
        let fetch = Command::FetchOffsets { group: group.to_owned(), partitions, require_stable };
        match self.call_if_initialized(group, fetch)? {
            Some(Reply::Offsets(offsets)) => Ok(offsets),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns all committed offsets of a group, with their leader epochs and metadata.
    pub(crate) fn committed_offsets_with_metadata(
        &self,
        group: &str,
    ) -> Result<BTreeMap<TopicPartition, OffsetAndMetadata>> {
        let offsets = self.fetch_offsets(group, None, false)?;
        Ok(offsets.into_iter().map(|(partition, committed)| (partition, committed.value)).collect())
    }

    /// Returns all committed offsets of a group.
    pub(crate) fn committed_offsets(&self, group: &str) -> Result<BTreeMap<TopicPartition, Offset>> {
        let offsets = self.committed_offsets_with_metadata(group)?;
        Ok(offsets.into_iter().map(|(partition, committed)| (partition, committed.offset)).collect())
    }

    /// Like [`Self::call`], but returns [`Error::UnknownGroup`] instead of creating `__consumer_offsets`.
    pub(crate) fn call_existing(&self, group: &str, command: Command) -> Result<Reply> {
        let unknown = || Error::UnknownGroup { group: group.to_owned() };
        self.call_if_initialized(group, command)?.ok_or_else(unknown)
    }

    /// Returns all groups, sorted by name.
    pub(crate) fn list(&self) -> Result<Vec<GroupSummary>> {
        self.env.check_open()?;
        let mut groups = Vec::new();
        for context in self.runtime.contexts() {
            let is_used = {
                let guard = context.lock();
                guard.inner.driver.generation().is_some() || guard.inner.driver.needs_load()
            };
            if !is_used {
                continue;
            }
            if let Reply::Groups(listings) = self.call_shard(context, Command::List, &[])? {
                groups.extend(listings);
            }
        }
        groups.sort_by(|left, right| left.group.cmp(&right.group));
        Ok(groups)
    }

    /// Returns an error for each corrupt record or range that was skipped while loading the shards.
    pub(crate) fn load_errors(&self) -> Vec<Error> {
        let contexts = self.runtime.contexts().iter();
        contexts.flat_map(|context| context.lock().inner.driver.load_errors().to_vec()).collect()
    }

    /// Creates `__consumer_offsets` unless it exists.
    pub(crate) fn ensure_offsets_topic(&self) -> Result<()> {
        self.runtime.ensure_contexts().map(drop)
    }

    /// Returns the topic id, name and handle of the `__consumer_offsets` partition that stores a group, creating the
    /// topic if necessary.
    pub(crate) fn offsets_partition_for(&self, group: &str) -> Result<(TopicId, TopicPartition, Partition)> {
        let topic = self.runtime.ensure_state_topic()?;
        let index = shard_index(group, topic.routes.len());
        let name = TopicPartition { topic: OFFSETS_TOPIC.to_owned(), partition: index };
        Ok((topic.id, name, topic.partition(index)?.clone()))
    }

    /// Returns the seed for a new member's ids.
    ///
    /// Earlier members have written records, so mixing in the log end offset keeps ids unique even if the log is
    /// reopened with the same seed.
    pub(crate) fn member_seed(&self, group: &str) -> u64 {
        let end = self
            .runtime
            .context_for(group)
            .and_then(|context| context.lock().inner.driver.partition().map(Partition::log_end_offset));
        mix_seed(self.env.next_seed(), end.map_or(0, |end| end.0))
    }

    /// Submits a command, and returns its responder and the context's next deadline.
    ///
    /// Offset records contain no topic ids, so `topic_ids` is checked under the context lock. Recreating a topic
    /// deletes its old offsets under the same lock. A commit for the old topic is therefore either rejected or deleted.
    fn submit_to_shard(
        &self,
        context: &Mutex<GroupContext>,
        command: Command,
        topic_ids: &[TopicId],
    ) -> Result<(Responder<Reply>, Option<MonotonicTime>)> {
        let (responder, now) = (Responder::new(Completion::new()), self.env.now());
        let mut validation = Ok(());
        let deadline = self.with_context(context, now, |context| {
            validation = self.check_topic_ids(&command, topic_ids);
            if validation.is_ok() {
                context.step(&self.shard_metadata, now, Input::Command(command, Arc::clone(&responder)));
            }
        });
        validation.map(|()| (responder, deadline))
    }

    fn check_topic_ids(&self, command: &Command, topic_ids: &[TopicId]) -> Result<()> {
        let Command::CommitOffsets { offsets, .. } = command else { return Ok(()) };
        let image = self.metadata.image();
        let is_deleted = |name: &str, id| image.topic(name).is_none_or(|topic| topic.id != id);
        let mut expected = offsets.iter().map(|(partition, _)| &partition.topic).zip(topic_ids);
        let deleted = expected.find(|(name, id)| is_deleted(name, **id));
        deleted.map_or(Ok(()), |(name, _)| Err(Error::UnknownTopic { name: name.clone() }))
    }

    fn call_shard(&self, context: &Mutex<GroupContext>, command: Command, topic_ids: &[TopicId]) -> Result<Reply> {
        let (responder, _) = self.submit_to_shard(context, command, topic_ids)?;
        self.runtime.drive_and_schedule(context, &responder);
        responder.wait()
    }

    /// Submits a command and leaves its completion to the scheduler.
    fn call_shard_async(
        &self,
        context: &Mutex<GroupContext>,
        command: Command,
        topic_ids: &[TopicId],
    ) -> Result<Responder<Reply>> {
        let (responder, deadline) = self.submit_to_shard(context, command, topic_ids)?;
        self.runtime.schedule(deadline);
        Ok(responder)
    }

    /// Submits a heartbeat without waiting for the response. Also works during shutdown.
    pub(crate) fn send_heartbeat(&self, heartbeat: HeartbeatRequest) -> Result<Responder<Reply>> {
        let context = self
            .runtime
            .context_for(&heartbeat.group)
            .ok_or(Error::Internal("the group coordinator has not started"))?;
        self.call_shard_async(context, Command::Heartbeat(Box::new(heartbeat)), &[])
    }

    /// Durably deletes all committed offsets for a deleted topic.
    ///
    /// This must finish before the name is reused. Offset records contain no topic ids, so a reload would attribute
    /// them to the new topic.
    pub(super) fn delete_offsets_for_topic(&self, topic: &str) -> Result<()> {
        for context in self.runtime.contexts() {
            let mut has_offsets = context.lock().may_have_offsets_for(topic);
            while has_offsets && !mutants::is_enabled(mutants::OFFSETS_OUTLIVE_TOPIC) {
                self.call_shard(context, Command::DeleteTopicOffsets { topic: topic.to_owned() }, &[])?;
                has_offsets = context.lock().has_offsets_for(topic);
            }
        }
        Ok(())
    }

    /// Drives the group's shard until `completion` has a value.
    pub(crate) fn wait_for_reply<T>(&self, group: &str, completion: &Completion<T>) {
        if let Some(context) = self.runtime.context_for(group) {
            self.runtime.drive_and_schedule(context, completion);
        }
    }

    /// Submits a marker to the group shard that owns the partition. Returns `None` if no group shard owns it.
    pub(super) fn submit_marker(
        &self,
        name: &TopicPartition,
        marker: TxnMarkerEntry,
        now: ClockReading,
    ) -> Option<MarkerResponder> {
        if name.topic != OFFSETS_TOPIC {
            return None;
        }
        let context = self.runtime.existing_contexts().get(name.partition as usize)?;
        let responder = Arc::new(Completion::new());
        // The caller holds a transaction context lock, so members are notified of any changes later.
        context.lock().step(&self.shard_metadata, now, Input::Marker(marker, Arc::clone(&responder)));
        self.runtime.schedule_context(context);
        Some(responder)
    }

    /// Waits for the result of [`Self::submit_marker`].
    pub(super) fn wait_for_marker(&self, name: &TopicPartition, responder: &MarkerResponder) {
        if let Some(context) = self.runtime.contexts().get(name.partition as usize) {
            self.runtime.drive_and_schedule(context, responder);
        }
    }

    /// Sends the leave requests of the members that were dropped.
    pub(crate) fn send_pending_leaves(&self) {
        for heartbeat in self.members.take_pending_leaves() {
            drop(self.send_heartbeat(heartbeat));
        }
    }

    /// Runs `operation` on the locked context, then notifies the local members of any groups that changed. Returns the
    /// context's next deadline.
    fn with_context(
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
        self.members.expedite_heartbeats(&changed_groups, now.monotonic);
        deadline
    }
}

impl ScheduledTask for GroupCoordinator {
    fn deadline(&self) -> Option<MonotonicTime> {
        // Urgent work gets a deadline of zero. The current time could be later than the caller's own clock reading.
        let is_urgent =
            self.members.has_pending_leaves() || !self.runtime.contexts().is_empty() && self.shard_metadata.is_stale();
        let urgent = is_urgent.then(MonotonicTime::default);
        urgent.into_iter().chain(self.members.deadline()).chain(self.runtime.deadline()).min()
    }

    fn run(&self, now: ClockReading) {
        if self.env.check_open().is_err() {
            return;
        }
        // Check this first, because the next request to any shard refreshes the cache.
        let topics_changed = self.shard_metadata.is_stale();
        self.send_pending_leaves();
        self.members.send_heartbeats(now.monotonic);
        if self.runtime.clear_expired_deadline(now.monotonic) || topics_changed {
            for context in self.runtime.contexts() {
                let deadline = self.with_context(context, now, |context| context.advance(&self.shard_metadata, now));
                self.runtime.schedule(deadline);
            }
        }
        self.members.process_responses(now.monotonic);
    }

    /// Makes all local members leave at shutdown. Their records become durable when the partitions close.
    fn close(&self) {
        let pending_leaves = self.members.take_pending_leaves();
        let members = self.members.live();
        let member_leaves = members.iter().filter_map(|membership| membership.prepare_leave());
        for heartbeat in pending_leaves.into_iter().chain(member_leaves) {
            drop(self.send_heartbeat(heartbeat));
        }
    }
}

impl fmt::Debug for GroupCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupCoordinator").finish_non_exhaustive()
    }
}

/// An offset commit that is in flight.
#[derive(Debug)]
pub(crate) struct PendingOffsetCommit {
    coordinator: Arc<GroupCoordinator>,
    group: String,
    responder: Responder<Reply>,
}

impl PendingOffsetCommit {
    /// Takes the result if the commit has finished. The result is returned only once.
    pub(crate) fn try_take(&self) -> Option<Result<()>> {
        self.responder.try_take().map(|reply| reply.map(drop))
    }

    /// Blocks until the commit has finished.
    pub(crate) fn wait(self) -> Result<()> {
        self.coordinator.wait_for_reply(&self.group, &self.responder);
        self.responder.wait().map(drop)
    }
}

/// Returns a leave request for every member in the shard.
fn leave_requests(shard: &GroupCoordinatorShard) -> Vec<HeartbeatRequest> {
    let leave = |(group, member): (&String, &String)| HeartbeatRequest {
        group: group.clone(),
        member_id: member.clone(),
        intent: HeartbeatIntent::LeaveTemporarily,
        details: MemberDetails::default(),
        report: MemberReport::default(),
    };
    shard.members().map(leave).collect()
}

#[cfg(all(test, not(loom)))]
mod tests;
