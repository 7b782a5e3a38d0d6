//! Sends group requests to their coordinator, which may be on any node, and sends the heartbeats of the group members
//! on this node.
//!
//! Consumers and admin calls use the [`GroupClient`]. Its [`CoordinatorRoute`] delivers the requests: by a direct call
//! in a standalone log, and over the network in a cluster.
//!
//! In a cluster, requests are retried until their deadline. The methods that return a [`PendingReply`] and the `async`
//! ones never block on another node. The others are for application threads, and give up after `api_timeout`.
//! Those that can be one step of a longer call take the deadline of that call.
//!
//! An open consumer also has the client send periodic *keep-alives*, which keep its group's offsets from expiring while
//! the group has no members. A keep-alive is an offset fetch for an empty list of partitions.
//!
//! Each time the scheduler runs the client, it handles, in order: leave requests from dropped consumers, heartbeats,
//! keep-alives, and the local coordinator's writes and timers. Requests that have already arrived are therefore
//! processed before any session or offset expires.

use std::cmp::Reverse;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::commit_slots::CommitSlots;
use super::coordinator::{GroupCoordinator, GroupRequest, LocalMembers};
use crate::clock::{ClockReading, MonotonicTime};
use crate::coordinator::keep_alive::{KeepAlive, KeepAlives};
use crate::coordinator::shard_driver::Responder;
use crate::directory::base_components::BaseComponents;
use crate::directory::local_topics::{LocalTopics, Topic};
use crate::error::{Error, Result};
use crate::group::state_machine::{
    Command, CommittedOffsets, Contact, GroupList, GroupSnapshot, GroupSummary, HeartbeatIntent, HeartbeatRequest,
    HeartbeatResponse, MAX_GRACE_PERIOD, MAX_KEEP_ALIVE_AGE, MemberIdentity, MemberReport, OffsetAndMetadata, Reply,
};
use crate::runtime::environment::Environment;
use crate::runtime::executor::{BoxFuture, Task, join_all, race};
use crate::runtime::next_deadline::earlier;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::runtime::scheduler::Scheduler;
use crate::state_machine::ProducerIdentity;
use crate::types::{Offset, TopicId, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Signal};

const MIN_KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(100);
const KEEP_ALIVES_PER_GRACE_PERIOD: u32 = 5;
const _: () = assert!(
    MAX_KEEP_ALIVE_AGE.as_secs() + MAX_GRACE_PERIOD.as_secs() / KEEP_ALIVES_PER_GRACE_PERIOD as u64 <= 10 * 60,
    "`offsets_retention` promises that an open consumer's offsets are renewed every ten minutes"
);

/// Offsets to commit, and the expected topic id of each.
type NewOffsets<'a> = (Vec<(TopicPartition, OffsetAndMetadata)>, &'a [TopicId]);

/// What a reset of a group's offsets does if the group has members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunningMembers {
    Refuse,
    /// The members give up the partitions, and then continue at the new offsets.
    Move,
}

/// The client side of the group coordinator.
pub(crate) struct GroupClient {
    this: Weak<Self>,
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    topics: Arc<LocalTopics>,
    route: Box<dyn CoordinatorRoute>,
    coordinator: Arc<GroupCoordinator>,
    keep_alives: KeepAlives,
    pub(crate) commit_slots: CommitSlots,
}

impl GroupClient {
    pub(crate) fn new(
        base: &BaseComponents,
        route: Box<dyn CoordinatorRoute>,
        coordinator: Arc<GroupCoordinator>,
    ) -> Arc<Self> {
        // A coordinator that has just loaded waits for a grace period before it expires offsets, so several keep-alives
        // must fit in that period. They are sent even if this node has no retention period, because the coordinator may
        // be on a node with another configuration.
        let grace_period = coordinator.offsets_retention().unwrap_or(Duration::MAX).min(MAX_GRACE_PERIOD);
        let interval = (grace_period / KEEP_ALIVES_PER_GRACE_PERIOD).max(MIN_KEEP_ALIVE_INTERVAL);
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            env: Arc::clone(&base.env),
            scheduler: Arc::clone(&base.scheduler),
            topics: Arc::clone(base.log_manager.topics()),
            route,
            coordinator,
            keep_alives: KeepAlives::new(interval),
            commit_slots: CommitSlots::default(),
        })
    }

    /// Returns the coordinator of the groups whose partitions this node leads.
    pub(crate) const fn local_coordinator(&self) -> &Arc<GroupCoordinator> {
        &self.coordinator
    }

    pub(crate) fn members(&self) -> &LocalMembers {
        self.coordinator.members()
    }

    /// Creates `__consumer_offsets` unless it exists.
    pub(crate) fn ensure_offsets_topic(&self) -> Result<()> {
        self.coordinator.runtime().ensure_contexts()?;
        Ok(())
    }

    /// Returns the topic id and name of the `__consumer_offsets` partition that stores a group, creating the topic if
    /// necessary.
    #[cfg(all(test, not(loom)))]
    pub(crate) fn offsets_partition_for(&self, group: &str) -> Result<(TopicId, TopicPartition)> {
        let topic = self.coordinator.runtime().ensure_state_topic()?;
        let index = crate::coordinator::runtime::shard_index(group, topic.routes.len());
        Ok((topic.id, TopicPartition::from((&*topic.name, index))))
    }
}

/// Membership.
impl GroupClient {
    /// Prepares for a new member of `group`, and returns the random seed from which it generates its member ids. No
    /// other member gets the same seed, even if the application gives every node and every run the same
    /// `LogBuilder::seed`.
    pub(crate) fn prepare_join(&self, group: &str) -> Result<u64> {
        self.env.check_open()?;
        self.route.prepare_write(self)?;
        // Members that were dropped earlier must leave before this one joins.
        self.send_pending_leaves();
        let seed = self.env.next_seed();
        Ok(self.route.member_seed(group, seed))
    }

    /// Sends a heartbeat that joins a group or renews a session.
    pub(crate) fn begin_heartbeat(
        &self,
        heartbeat: HeartbeatRequest,
        contact: Contact,
    ) -> Result<PendingReply<HeartbeatResponse>> {
        let on_reply: OnReply = Box::new(|client| client.members().notify_response());
        let request = GroupRequest { contact, ..heartbeat.into() };
        self.begin(request, self.env.api_deadline(), Reply::into_heartbeat, on_reply)
    }

    /// Sends a leave request, which finishes when it is committed.
    pub(crate) fn begin_leave(&self, leave: HeartbeatRequest, deadline: MonotonicTime) -> Result<PendingReply<()>> {
        self.begin(leave.into(), deadline, |_| Ok(()), Box::new(|_| {}))
    }

    /// Sends a leave request and ignores the result. If it fails, the member's session expires.
    pub(crate) fn leave_in_background(&self, leave: HeartbeatRequest) {
        if let Some(client) = self.this.upgrade() {
            self.route.leave_in_background(&client, leave);
        }
    }

    /// Sends the leave requests of the members that were dropped.
    fn send_pending_leaves(&self) {
        for leave in self.members().take_pending_leaves() {
            self.leave_in_background(leave);
        }
    }

    fn leave_all(&self) {
        self.send_pending_leaves();
        for member in &self.members().live() {
            if let Some(leave) = member.prepare_leave() {
                self.leave_in_background(leave);
            }
        }
    }
}

/// Offsets.
impl GroupClient {
    /// Keeps the offsets of `group` from expiring while it has no members.
    pub(crate) fn keep_alive(&self, group: &str) -> KeepAlive {
        // The consumer may be closed before the first periodic keep-alive is due.
        self.send_keep_alive(group.to_owned());
        self.keep_alives.add(group, &self.scheduler)
    }

    /// Sends a keep-alive without waiting. Its result is ignored, because more follow before the offsets can expire.
    fn send_keep_alive(&self, group: String) {
        let fetch = Command::FetchOffsets { group, partitions: Some(Vec::new()), require_stable: false };
        let pending = self.begin(fetch.into(), self.env.api_deadline(), |_| Ok(()), Box::new(|_| {}));
        if let Ok(PendingReply { task: Some(task), .. }) = pending {
            task.detach();
        }
    }

    /// Must be called before [`Self::begin_commit`]. In a standalone log, this may block to create the offsets topic.
    pub(crate) fn prepare_commit(&self) -> Result<()> {
        self.route.prepare_write(self)
    }

    /// Starts an offset commit. `on_reply` is called like an [`OnReply`]. Concurrent commits may be reordered.
    pub(crate) fn begin_commit(
        &self,
        group: &str,
        member: Option<MemberIdentity>,
        offsets: NewOffsets<'_>,
        deadline: MonotonicTime,
        on_reply: impl FnOnce() + Send + 'static,
    ) -> Result<PendingReply<()>> {
        let request = commit_request(group, member, offsets, None);
        self.begin(request, deadline, |_| Ok(()), Box::new(move |_| on_reply()))
    }

    /// Starts to store the offsets of those partitions that have none, and raises `signal` when that has finished.
    pub(crate) fn begin_initialize_offsets(
        &self,
        group: &str,
        (offsets, topic_ids): NewOffsets<'_>,
        signal: &sync::Arc<Signal>,
    ) -> Result<PendingReply<()>> {
        self.route.prepare_write(self)?;
        let command = Command::InitializeOffsets { group: group.to_owned(), offsets };
        let request = GroupRequest { topic_ids: topic_ids.to_vec(), ..command.into() };
        let signal = sync::Arc::clone(signal);
        self.begin(request, self.env.api_deadline(), |_| Ok(()), Box::new(move |_| signal.raise()))
    }

    /// Starts a commit for a caller that is not a member. The coordinator rejects it if the group has members.
    pub(crate) async fn begin_non_member_commit(
        &self,
        group: &str,
        offsets: NewOffsets<'_>,
        deadline: MonotonicTime,
    ) -> Result<PendingReply<()>> {
        self.coordinator.runtime().state_topic(deadline).await?;
        self.begin(commit_request(group, None, offsets, None), deadline, |_| Ok(()), Box::new(|_| {}))
    }

    /// Returns the partition that stores the offsets of `group`. Creates its topic if necessary.
    pub(crate) fn offsets_partition(&self, group: &str) -> Result<(TopicId, TopicPartition)> {
        self.scheduler.block_on(self.coordinator.offsets_partition(group, self.env.api_deadline()))?
    }

    /// Adds offsets to a producer's transaction.
    pub(crate) fn commit_txn_offsets(
        &self,
        transactional_id: &str,
        producer: ProducerIdentity,
        group: &str,
        member: Option<MemberIdentity>,
        offsets: NewOffsets<'_>,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let request = commit_request(group, member, offsets, Some(producer));
        self.call(GroupRequest { transactional_id: Some(transactional_id.to_owned()), ..request }, deadline)?;
        Ok(())
    }

    /// Returns the group's committed offsets for `partitions`, or for all partitions if it is `None`. With
    /// `require_stable`, fails if a transactional commit of one of those offsets is pending.
    pub(crate) async fn fetch_offsets_async(
        &self,
        group: &str,
        partitions: Option<Vec<TopicPartition>>,
        require_stable: bool,
        deadline: MonotonicTime,
    ) -> Result<CommittedOffsets> {
        let fetch = Command::FetchOffsets { group: group.to_owned(), partitions, require_stable };
        let mut offsets = self.send(fetch.into(), deadline).await?.into_offsets()?;
        // Drop the offsets of a topic that has since been recreated, because the coordinator may not know of that yet.
        let topics = self.topics.snapshot();
        offsets.retain(|(partition, committed)| {
            topics.get(&*partition.topic).is_none_or(|topic| committed.applies_to(topic.id))
        });
        Ok(offsets)
    }

    /// Blocks on [`Self::fetch_offsets_async`].
    pub(crate) fn fetch_offsets(
        &self,
        group: &str,
        partitions: Option<Vec<TopicPartition>>,
        require_stable: bool,
        deadline: MonotonicTime,
    ) -> Result<CommittedOffsets> {
        self.scheduler.block_on(self.fetch_offsets_async(group, partitions, require_stable, deadline))?
    }

    /// Starts to fetch stable offsets, and raises `signal` when the reply arrives. Offsets are stable if no
    /// transactional commit of them is pending. The caller must check their topic ids.
    pub(crate) fn begin_fetch_offsets(
        &self,
        group: &str,
        partitions: Vec<TopicPartition>,
        signal: &sync::Arc<Signal>,
    ) -> Result<PendingReply<CommittedOffsets>> {
        let fetch =
            Command::FetchOffsets { group: group.to_owned(), partitions: Some(partitions), require_stable: true };
        let signal = sync::Arc::clone(signal);
        self.begin(fetch.into(), self.env.api_deadline(), Reply::into_offsets, Box::new(move |_| signal.raise()))
    }

    /// Returns all committed offsets of a group.
    pub(crate) fn committed_offsets(
        &self,
        group: &str,
        deadline: MonotonicTime,
    ) -> Result<SortedMap<TopicPartition, Offset>> {
        let offsets = self.fetch_offsets(group, None, /* require_stable */ false, deadline)?;
        Ok(offsets.into_iter().map(|(partition, committed)| (partition, committed.value.offset)).collect())
    }
}

/// Administration.
impl GroupClient {
    pub(crate) async fn describe_async(&self, group: &str, deadline: MonotonicTime) -> Result<GroupSnapshot> {
        self.send(Command::Describe { group: group.to_owned() }.into(), deadline).await?.into_description()
    }

    pub(crate) fn describe(&self, group: &str, deadline: MonotonicTime) -> Result<GroupSnapshot> {
        self.scheduler.block_on(self.describe_async(group, deadline))?
    }

    /// Runs [`Command::ListSince`] in one partition of `topic`, which is the offsets topic.
    pub(crate) fn list_partition<'a>(
        &'a self,
        topic: &'a Topic,
        index: u32,
        since: Offset,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<GroupList>> {
        self.route.list_groups(topic, index, since, deadline)
    }

    /// Runs [`Command::ListSince`] in every partition of the offsets topic.
    pub(super) fn list_partitions(&self, since: Offset) -> Result<Vec<GroupList>> {
        let deadline = self.env.api_deadline();
        self.scheduler.block_on(async {
            let Some(topic) = self.coordinator.runtime().existing_state_topic(deadline).await? else {
                return Ok(Vec::new());
            };
            let lists = (0..topic.partition_count()).map(|index| self.list_partition(&topic, index, since, deadline));
            join_all(lists.collect()).await.into_iter().collect()
        })?
    }

    /// Returns the groups of all coordinators, sorted by name.
    pub(crate) fn list(&self) -> Result<Vec<GroupSummary>> {
        let mut groups = Vec::new();
        for list in self.list_partitions(Offset::ZERO)? {
            groups.extend(list.groups);
        }
        groups.sort_by(|left, right| left.group.cmp(&right.group));
        Ok(groups)
    }

    /// Returns the number of groups that this node coordinates, without waiting for other nodes.
    pub(crate) fn local_group_count(&self) -> Result<usize> {
        self.route.local_group_count(self)
    }

    /// Overwrites the offsets of a group.
    pub(crate) fn reset_offsets(
        &self,
        group: &str,
        members: RunningMembers,
        (offsets, topic_ids): NewOffsets<'_>,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let group = group.to_owned();
        let reset = match members {
            RunningMembers::Refuse => Command::ResetOffsets { group, offsets },
            RunningMembers::Move => Command::ResetRunningGroup { group, offsets },
        };
        self.call(GroupRequest { topic_ids: topic_ids.to_vec(), ..reset.into() }, deadline)?;
        Ok(())
    }

    pub(crate) fn delete_offsets(&self, group: &str, partitions: Vec<TopicPartition>) -> Result<()> {
        self.route.delete(self, group, Command::DeleteOffsets { group: group.to_owned(), partitions })
    }

    pub(crate) fn delete_group(&self, group: &str) -> Result<()> {
        self.route.delete(self, group, Command::DeleteGroup { group: group.to_owned() })
    }

    /// Leaves the group on behalf of every member with the given instance id. Each request names a member id, so a
    /// delayed or repeated one cannot remove a later member.
    pub(crate) fn remove_static_member(&self, group: &str, instance_id: &str) -> Result<()> {
        let deadline = self.env.api_deadline();
        let mut members = self.describe(group, deadline)?.members;
        members.retain(|member| {
            member.details.as_ref().is_some_and(|details| details.instance_id.as_deref() == Some(instance_id))
        });
        if members.is_empty() {
            return Err(Error::UnknownInstanceId { group: group.to_owned(), instance: instance_id.to_owned() });
        }
        // A replaced member is one whose instance id a newer member has taken over. Remove those first, so that none of
        // them becomes the owner of the instance id again.
        members.sort_by_key(|member| Reverse(member.is_replaced));
        for member in members {
            let leave = HeartbeatRequest {
                group: group.to_owned(),
                member_id: member.member_id,
                intent: HeartbeatIntent::Leave,
                details: member.details.unwrap_or_default(),
                report: MemberReport::default(),
            };
            self.begin_leave(leave, deadline)?.wait()?;
        }
        Ok(())
    }
}

/// Routing.
impl GroupClient {
    pub(super) fn call(&self, request: GroupRequest, deadline: MonotonicTime) -> Result<Reply> {
        self.scheduler.block_on(self.send(request, deadline))?
    }

    /// Starts a request, whose reply is later passed through `convert`. See [`CoordinatorRoute::begin`].
    fn begin<T>(
        &self,
        request: GroupRequest,
        deadline: MonotonicTime,
        convert: fn(Reply) -> Result<T>,
        on_reply: OnReply,
    ) -> Result<PendingReply<T>> {
        let client = self.this.upgrade().ok_or(Error::Internal { reason: "the group client was dropped" })?;
        let group = request.group().to_owned();
        let StartedRequest { responder, task } = self.route.begin(&client, request, deadline, on_reply)?;
        Ok(PendingReply { client, group, responder, convert, task })
    }

    /// Sends a request to the group's coordinator. Only requests that can create a group create the offsets topic.
    pub(crate) fn send(&self, request: GroupRequest, deadline: MonotonicTime) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move {
            let runtime = self.coordinator.runtime();
            let topic = if can_create_group(&request.command) {
                Some(runtime.state_topic(deadline).await?)
            } else {
                runtime.existing_state_topic(deadline).await?
            };
            // Without the offsets topic, no group exists.
            match topic {
                None if matches!(request.command, Command::FetchOffsets { .. }) => Ok(Reply::Offsets(Vec::new())),
                None => Err(Error::UnknownGroup { group: request.group().to_owned() }),
                Some(topic) => self.route.send(&topic, request, deadline).await,
            }
        })
    }
}

impl ScheduledTask for GroupClient {
    fn deadline(&self) -> Option<MonotonicTime> {
        // Urgent work gets a deadline of zero rather than the current time. The current time could be later than the
        // caller's own clock reading, so the work would never appear to be due.
        let is_urgent = self.members().has_pending_leaves() || self.coordinator.has_stale_metadata();
        if is_urgent {
            return Some(MonotonicTime(0));
        }
        let next_request = earlier(self.members().deadline(), self.keep_alives.deadline());
        earlier(next_request, self.coordinator.runtime().deadline())
    }

    fn run(&self, now: ClockReading) {
        if self.env.check_open().is_err() {
            return;
        }
        // Check for stale metadata before sending anything. A request gives the new metadata only to its own shard, but
        // `has_stale_metadata` returns `false` afterwards. The other shards would then miss the change.
        let topics_changed = self.coordinator.has_stale_metadata();
        self.send_pending_leaves();
        self.members().send_heartbeats(now.monotonic);
        for group in self.keep_alives.take_due(now.monotonic) {
            self.send_keep_alive(group);
        }
        let deadline_expired = self.coordinator.runtime().clear_expired_deadline(now.monotonic);
        if deadline_expired || topics_changed {
            self.coordinator.advance(now);
        }
        self.members().process_responses(now.monotonic);
    }

    fn drain(&self) -> BoxFuture<'_, ()> {
        self.leave_all();
        self.route.leaves_finished()
    }

    /// Closes all local members. In a standalone log, their leave records become durable when the partitions close.
    fn close(&self) {
        self.leave_all();
        self.coordinator.close();
    }

    fn fail(&self, error: &Error) {
        self.coordinator.runtime().fail_all(error);
        self.coordinator.close();
    }
}

impl fmt::Debug for GroupClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupClient").finish_non_exhaustive()
    }
}

/// Delivers requests to the coordinators of their groups.
pub(crate) trait CoordinatorRoute: Send + Sync {
    /// Must be called before [`Self::begin`] if the request can create a group. A standalone log creates the offsets
    /// topic here.
    fn prepare_write(&self, client: &GroupClient) -> Result<()>;

    /// Derives a seed that no earlier member of `group` had, even if it started from the same `seed`.
    fn member_seed(&self, group: &str, seed: u64) -> u64;

    /// Starts a request. It finishes in the background, and may be reordered with other requests in flight.
    fn begin(
        &self,
        client: &Arc<GroupClient>,
        request: GroupRequest,
        deadline: MonotonicTime,
        on_reply: OnReply,
    ) -> Result<StartedRequest>;

    /// Sends a request and waits for its reply. `topic` is the offsets topic.
    fn send<'a>(
        &'a self,
        topic: &'a Topic,
        request: GroupRequest,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<Reply>>;

    /// Runs [`Command::ListSince`] in one partition of the offsets topic.
    fn list_groups<'a>(
        &'a self,
        topic: &'a Topic,
        index: u32,
        since: Offset,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<GroupList>>;

    /// Returns the number of groups that this node coordinates, without waiting for other nodes.
    fn local_group_count(&self, client: &GroupClient) -> Result<usize>;

    /// Blocks on a command that can remove `group`. Fails if the group does not exist.
    fn delete(&self, client: &GroupClient, group: &str, command: Command) -> Result<()>;

    /// Sends a leave request without waiting. It reaches the coordinator before any later join from this node.
    fn leave_in_background(&self, client: &Arc<GroupClient>, leave: HeartbeatRequest);

    /// Waits until the background leave requests no longer need other nodes.
    fn leaves_finished(&self) -> BoxFuture<'_, ()>;
}

/// Called once the reply to a request is available. It may run before the request's sender has the [`PendingReply`], or
/// while the coordinator is locked, so it must only wake whoever takes the reply.
pub(crate) type OnReply = Box<dyn FnOnce(&GroupClient) + Send>;

/// The result of [`CoordinatorRoute::begin`].
pub(crate) struct StartedRequest {
    pub(crate) responder: Responder<Reply>,
    /// The task that sends and retries the request, or `None` if the local coordinator already has it.
    pub(crate) task: Option<Task<()>>,
}

/// A request that is in flight. In a cluster, dropping it stops the retries.
#[derive(Debug)]
pub(crate) struct PendingReply<T> {
    client: Arc<GroupClient>,
    group: String,
    responder: Responder<Reply>,
    convert: fn(Reply) -> Result<T>,
    /// The task that sends and retries the request, or `None` in a standalone log.
    task: Option<Task<()>>,
}

impl<T> PendingReply<T> {
    /// Takes the result if the request has finished. The result is returned only once.
    pub(crate) fn try_take(&self) -> Option<Result<T>> {
        let reply = self.responder.try_take()?;
        Some(reply.and_then(self.convert))
    }

    /// In a standalone log, syncs the coordinator's writes on this thread until the request has finished. Does nothing
    /// in a cluster.
    pub(crate) fn drive(&self) {
        let is_standalone = self.task.is_none();
        if is_standalone {
            self.client.coordinator.wait_for_reply(&self.group, &self.responder);
        }
    }

    /// Blocks until the request has finished.
    pub(crate) fn wait(self) -> Result<T> {
        self.drive();
        self.client.scheduler.block_on(self.responder.wait_async())?.and_then(self.convert)
    }

    /// Waits until the request has finished. Unlike [`Self::wait`], this leaves any sync to the background threads.
    #[cfg(feature = "async")]
    pub(crate) async fn wait_async(self) -> Result<T> {
        self.responder.wait_async().await.and_then(self.convert)
    }

    /// Like [`Self::wait`], but returns `None` if `timeout` finishes first.
    pub(crate) fn wait_until(self, timeout: impl Future<Output = ()> + Send) -> Option<Result<T>> {
        self.drive();
        let replied = async { Some(self.responder.wait_async().await) };
        let timed_out = async {
            timeout.await;
            None
        };
        match self.client.scheduler.block_on(race(replied, timed_out)) {
            Ok(Some(reply)) => Some(reply.and_then(self.convert)),
            Ok(None) => None,
            Err(error) => Some(Err(error)),
        }
    }
}

const fn can_create_group(command: &Command) -> bool {
    matches!(
        command,
        Command::Heartbeat(_)
            | Command::CommitOffsets { .. }
            | Command::CreateGroup { .. }
            | Command::InitializeOffsets { .. }
            | Command::ResetOffsets { .. }
            | Command::ResetRunningGroup { .. }
    )
}

fn commit_request(
    group: &str,
    member: Option<MemberIdentity>,
    (offsets, topic_ids): NewOffsets<'_>,
    producer: Option<ProducerIdentity>,
) -> GroupRequest {
    let commit = Command::CommitOffsets { group: group.to_owned(), member, offsets, producer };
    GroupRequest { topic_ids: topic_ids.to_vec(), ..commit.into() }
}

#[cfg(all(test, not(loom)))]
impl GroupClient {
    pub(crate) fn execute(&self, command: Command) -> Result<Reply> {
        self.call(command.into(), self.env.api_deadline())
    }

    pub(crate) fn commit_offsets_async(
        &self,
        group: &str,
        member: Option<MemberIdentity>,
        offsets: NewOffsets<'_>,
    ) -> Result<PendingReply<()>> {
        self.prepare_commit()?;
        self.begin_commit(group, member, offsets, self.env.api_deadline(), || ())
    }

    pub(crate) fn commit_offsets(
        &self,
        group: &str,
        member: Option<MemberIdentity>,
        offsets: NewOffsets<'_>,
        producer: Option<ProducerIdentity>,
    ) -> Result<()> {
        self.call(commit_request(group, member, offsets, producer), self.env.api_deadline()).map(drop)
    }
}
