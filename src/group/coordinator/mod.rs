//! The group coordinator: offset commits and fetches, heartbeats, admin calls and transaction markers.
//!
//! Each partition of `__consumer_offsets` has one state machine (a shard), kept in a mutex-protected `GroupContext`.
//! Each request is submitted to the shard that owns the group, and its reply is released once it is committed.
//!
//! When a standalone log (one without a cluster) opens, the coordinator makes all members of the previous run leave.
//! The members that ran inside the log's process must be gone, because this process now holds the directory lock. Kafka
//! clients may still be running, and join again. Static members of KIP-848 groups leave temporarily, as if they had
//! been closed. In a cluster, a restarted node calls [`GroupCoordinator::release_members`] instead.

#[cfg(feature = "wire")]
mod clients;
mod context;
mod events;
mod local_members;

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use self::context::{GroupContext, ShardMetadata, leave_requests};
use crate::clock::{ClockReading, MonotonicTime};
use crate::config::GroupConfig;
use crate::controller::client::ControllerClient;
use crate::coordinator::context::CoordinatorKind;
use crate::coordinator::runtime::{CoordinatorRuntime, shard_index};
use crate::coordinator::shard_driver::{Input, Responder};
use crate::coordinator::txn_marker::{MarkerResponder, TxnMarkerEntry};
use crate::directory::base_components::BaseComponents;
use crate::error::{Error, Result};
use crate::group::state_machine::{
    Command, Contact, GroupList, HeartbeatRequest, HeartbeatResponse, OffsetAndMetadata, Reply, Restart, TopicsSnapshot,
};
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::runtime::completion::Completion;
use crate::runtime::environment::Environment;
use crate::runtime::executor::{BoxFuture, join_all};
use crate::state_machine::ProducerIdentity;
use crate::types::{LeaderEpoch, Offset, ProducerId, TopicId, TopicPartition};
use crate::util::sync::{Mutex, MutexGuard, Notify};
use crate::util::{mutants, trace};

pub(crate) use local_members::{LocalMember, LocalMemberId, LocalMembers};

/// The heartbeat interval during a rebalance in a cluster. It is short, because members on other nodes learn of
/// assignment changes only from heartbeat responses.
const FAST_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// Manages the consumer groups and committed offsets stored in `__consumer_offsets`.
pub(crate) struct GroupCoordinator {
    env: Arc<Environment>,
    runtime: Arc<CoordinatorRuntime<GroupContext>>,
    shard_metadata: ShardMetadata,
    members: LocalMembers,
    /// Fires when a join or sync of a classic group may have stopped waiting.
    classic_progress: Notify,
    /// Verifies transactional offset commits. It is set when the node starts.
    txn_verifier: OnceLock<Weak<dyn TransactionVerifier>>,
}

impl GroupCoordinator {
    pub(crate) fn new(base: &BaseComponents, controller: Arc<ControllerClient>, config: GroupConfig) -> Self {
        Self {
            env: Arc::clone(&base.env),
            runtime: CoordinatorRuntime::new(base, controller),
            shard_metadata: ShardMetadata::new(config, Arc::clone(&base.metadata)),
            members: LocalMembers::new(Arc::clone(&base.scheduler)),
            classic_progress: Notify::default(),
            txn_verifier: OnceLock::new(),
        }
    }

    pub(crate) fn set_txn_verifier(&self, verifier: Weak<dyn TransactionVerifier>) {
        self.txn_verifier.get_or_init(|| verifier);
    }

    pub(crate) fn runtime(&self) -> &CoordinatorRuntime<GroupContext> {
        &self.runtime
    }

    pub(crate) const fn offsets_retention(&self) -> Option<Duration> {
        self.shard_metadata.config.offsets_retention
    }

    pub(crate) const fn members(&self) -> &LocalMembers {
        &self.members
    }

    #[cfg(feature = "wire")]
    pub(crate) const fn for_clients(&self) -> clients::ClientRequests<'_> {
        clients::ClientRequests { coordinator: self }
    }

    /// Wakes the `JoinGroup` and `SyncGroup` requests that are waiting. The caller must have marked the log as closed.
    pub(crate) fn close(&self) {
        self.classic_progress.notify();
    }

    /// In a cluster, starts one task per shard once the offsets topic exists. In a standalone log, loads all non-empty
    /// shards and makes the members from the previous run leave.
    pub(crate) fn start(self: &Arc<Self>) {
        if self.env.has_failover() {
            let this = Arc::clone(self);
            self.runtime.start_shards(move |context| {
                let now = this.env.now();
                let mut context = context.lock();
                context.update_metadata(&this.shard_metadata, now);
                this.unlock_and_notify(context, now);
            });
            return;
        }
        let now = self.env.now();
        for context in self.runtime.contexts_if_topic_exists() {
            let mut guard = context.lock();
            if !guard.inner.driver.needs_load() {
                continue;
            }
            guard.ensure_ready(&self.shard_metadata, now);
            drop(guard);
            self.runtime.schedule_context(context);
        }
    }

    /// Submits a request and waits until its reply is committed. A non-transactional write is submitted before the
    /// future first yields, so such writes keep their arrival order.
    pub(crate) async fn handle(&self, request: GroupRequest) -> Result<Reply> {
        let context = self.runtime.local_context(request.group())?;
        self.verify_transaction(&request).await?;
        let group = request.group().to_owned();
        let received_at = self.env.clock().monotonic();
        // A fetch of specific partitions comes from a consumer, which must not resume from the offsets of a replaced
        // coordinator, so confirm the leadership first. A fetch of all offsets skips this step, because it is used for
        // monitoring, which tolerates outdated offsets.
        let is_consumer_fetch = matches!(request.command, Command::FetchOffsets { partitions: Some(_), .. });
        let is_in_cluster = self.env.has_failover();
        if is_in_cluster && is_consumer_fetch {
            self.runtime.confirm_leadership(context, received_at).await?;
        }
        let (responder, _) = self.submit_to_shard(context, request)?;
        match self.runtime.complete(context, &responder).await? {
            Reply::Heartbeat(response) if is_in_cluster => {
                Self::limit_session_timeout(&context.lock(), &group, received_at, response).map(Reply::Heartbeat)
            }
            reply => Ok(reply),
        }
    }

    /// For a transactional offset commit, adds the group's offsets partition to the transaction (KIP-890). If the
    /// transaction ends before the offsets are written, its marker bumps the producer epoch and the write is rejected.
    async fn verify_transaction(&self, request: &GroupRequest) -> Result<()> {
        let Command::CommitOffsets { group, producer: Some(producer), .. } = &request.command else { return Ok(()) };
        let Some(transactional_id) = &request.transactional_id else { return Ok(()) };
        let Some(verifier) = self.txn_verifier.get().and_then(Weak::upgrade) else { return Ok(()) };
        let deadline = self.env.api_deadline();
        let partition = self.offsets_partition(group, deadline).await?;
        verifier.verify(transactional_id, *producer, &[partition], deadline).await
    }

    /// Returns the partition that stores the offsets of `group`. Creates its topic if necessary.
    pub(crate) async fn offsets_partition(
        &self,
        group: &str,
        deadline: MonotonicTime,
    ) -> Result<(TopicId, TopicPartition)> {
        let topic = self.runtime.state_topic(deadline).await?;
        let index = shard_index(group, topic.routes.len());
        Ok((topic.id, TopicPartition::from((OFFSETS_TOPIC, index))))
    }

    /// Shortens the session timeout in a heartbeat response, so that the member stops using its partitions before a
    /// successor of this coordinator can remove it from the group.
    ///
    /// A heartbeat that writes nothing does not prove that this node is still the leader. However, any successor was
    /// elected after this node's leadership was last confirmed, and waits a full session timeout before it removes a
    /// member. The session is therefore limited to end one session timeout after that confirmation.
    ///
    /// For example, if the session timeout is 45 s and the leadership was confirmed 2 s before the heartbeat arrived,
    /// the response grants 43 s.
    ///
    /// Fails if the limited session would already have ended. Also shortens the heartbeat interval to fit the new
    /// timeout. During a rebalance, the interval is at most `FAST_HEARTBEAT_INTERVAL`.
    fn limit_session_timeout(
        context: &GroupContext,
        group: &str,
        received_at: MonotonicTime,
        mut response: HeartbeatResponse,
    ) -> Result<HeartbeatResponse> {
        let driver = &context.inner.driver;
        // The incarnation is the shard's load time. It differs if the shard was reloaded after it built `response`.
        let shard = driver.shard().filter(|shard| shard.incarnation() == response.incarnation);
        let confirmed_at = context.leadership_confirmed_at(received_at);
        let (Some(shard), Some(confirmed_at)) = (shard, confirmed_at) else {
            return Err(driver.unavailable_error());
        };
        let session_end = confirmed_at.after(response.session_timeout);
        let session_left = session_end.since(received_at);
        if session_left.is_zero() {
            return Err(driver.unavailable_error());
        }
        let max_interval = if shard.is_stable(group) {
            // Leave time for three heartbeats, but send them no faster than during a rebalance.
            (session_left / 3).max(FAST_HEARTBEAT_INTERVAL)
        } else {
            FAST_HEARTBEAT_INTERVAL
        };
        response.heartbeat_interval = response.heartbeat_interval.min(max_interval);
        response.session_timeout = response.session_timeout.min(session_left);
        Ok(response)
    }

    /// Submits a request, and leaves its completion to the scheduler. Also works during shutdown.
    pub(crate) fn submit(&self, request: GroupRequest) -> Result<Responder<Reply>> {
        let context = self.runtime.local_context(request.group())?;
        let (responder, deadline) = self.submit_to_shard(context, request)?;
        self.runtime.schedule(deadline);
        Ok(responder)
    }

    /// Runs [`Command::ListSince`] in one partition of the offsets topic.
    pub(crate) async fn list(&self, partition: u32, since: Offset) -> Result<GroupList> {
        let context = self.runtime.context_at(partition)?;
        // A standalone log does not load the shard of an empty partition just to list it.
        if context.lock().inner.driver.is_unused() {
            return Ok(GroupList::default());
        }
        let (responder, _) = self.submit_to_shard(context, Command::ListSince(since).into())?;
        self.runtime.complete(context, &responder).await?.into_group_list()
    }

    /// Makes the members that ran in an earlier process of a restarted node leave their groups, if `restart` proves
    /// that this process has ended. Covers one partition of the offsets topic, and waits until the leaves are
    /// committed.
    pub(crate) async fn release_members(&self, partition: u32, restart: &Restart) -> Result<()> {
        let requests = {
            let context = self.runtime.context_at(partition)?.lock();
            let driver = &context.inner.driver;
            let shard = driver.shard().ok_or_else(|| driver.unavailable_error())?;
            leave_requests(shard.ended_members(restart))
        };
        let mut leaves: Vec<BoxFuture<'_, _>> = Vec::new();
        for request in requests {
            trace::info!(
                self.env,
                group = &*request.group,
                "member {} leaves group {:?}, because its process on node {} has ended",
                request.member_id,
                request.group,
                restart.process.node
            );
            leaves.push(Box::pin(self.handle(request.into())));
        }
        for result in join_all(leaves).await {
            result?;
        }
        Ok(())
    }

    pub(crate) fn loaded_group_count(&self) -> usize {
        let mut count = 0;
        for context in self.runtime.contexts_if_initialized() {
            if let Some(shard) = context.lock().inner.driver.shard() {
                count += shard.group_count();
            }
        }
        count
    }

    /// Returns an error for each corrupt record or range that was skipped while loading the shards.
    pub(crate) fn load_errors(&self) -> Vec<Error> {
        let mut errors = Vec::new();
        for context in self.runtime.contexts_if_initialized() {
            for error in context.lock().inner.driver.load_errors() {
                errors.push(error.clone());
            }
        }
        errors
    }

    /// Returns whether the shard that stores `group` is loaded, and has skipped no corrupt record.
    pub(crate) fn has_all_commits(&self, group: &str) -> bool {
        let Some(context) = self.runtime.context_for(group) else { return false };
        let context = context.lock();
        let driver = &context.inner.driver;
        driver.shard().is_some() && driver.load_errors().is_empty()
    }

    /// Returns the log end offset of the partition that stores `group`, if this node coordinates it.
    pub(crate) fn log_end_offset(&self, group: &str) -> Option<Offset> {
        self.runtime.context_for(group)?.lock().inner.driver.partition().map(|partition| partition.log_end_offset())
    }

    /// Submits a request. Returns the responder, which will receive the reply, and the time at which the shard next has
    /// work to do.
    ///
    /// The topic ids are checked under the context lock, against the metadata that the shard has. If a topic is being
    /// recreated, a commit for the old topic is therefore either rejected, or removed with that topic's other offsets.
    fn submit_to_shard(
        &self,
        context: &Mutex<GroupContext>,
        request: GroupRequest,
    ) -> Result<(Responder<Reply>, Option<MonotonicTime>)> {
        let responder = Responder::new(Completion::new());
        let now = self.env.now();
        let mut context = context.lock();
        let topics = context.ensure_ready(&self.shard_metadata, now);
        if let Err(error) = request.check_conditions(&context, &topics) {
            // Loading the shard may have given it work.
            let deadline = self.unlock_and_notify(context, now);
            self.runtime.schedule(deadline);
            return Err(error);
        }
        context.expire_members_before(&request.command, now);
        context.inner.step(now, Input::Command(request.command, Arc::clone(&responder)));
        let deadline = self.unlock_and_notify(context, now);
        Ok((responder, deadline))
    }

    /// Durably deletes all committed offsets for a deleted topic of a standalone log.
    ///
    /// This must finish before the name is reused. In a standalone log, offset records contain no topic ids, so a
    /// reload would attribute the old offsets to the new topic.
    pub(crate) fn delete_offsets_for_topic(&self, topic: &str) -> Result<()> {
        for context in self.runtime.contexts_if_initialized() {
            let mut has_offsets = context.lock().may_have_offsets_for(topic);
            // One command deletes a limited number of offsets, so repeat it until none are left.
            while has_offsets {
                mutants::inject!(OFFSETS_OUTLIVE_TOPIC, break);
                let delete = Command::DeleteTopicOffsets { topic: topic.to_owned() };
                let (responder, _) = self.submit_to_shard(context, delete.into())?;
                self.runtime.drive_and_schedule(context, &responder);
                responder.wait()?;
                has_offsets = context.lock().has_offsets_for(topic);
            }
        }
        Ok(())
    }

    /// Syncs the pending writes of the group's shard on this thread, until `completion` has a value. Only for a
    /// standalone log.
    pub(crate) fn wait_for_reply<T>(&self, group: &str, completion: &Completion<T>) {
        if let Some(context) = self.runtime.context_for(group) {
            self.runtime.drive_and_schedule(context, completion);
        }
    }

    /// Submits a transaction marker to the group shard that owns the partition. Returns `None` if no group shard owns
    /// it. In a standalone log, the responder already has its result.
    pub(crate) fn submit_marker(
        &self,
        name: &TopicPartition,
        marker: TxnMarkerEntry,
        now: ClockReading,
    ) -> Option<MarkerResponder> {
        if name.topic != OFFSETS_TOPIC {
            return None;
        }
        let context = self.runtime.contexts_if_topic_exists().get(name.partition as usize)?;
        let responder = Arc::new(Completion::new());
        // Do not call `unlock_and_notify`. Notifying the local members must wait, because the caller holds the lock of
        // a transaction coordinator shard.
        context.lock().step(&self.shard_metadata, now, Input::Marker(marker, Arc::clone(&responder)));
        self.runtime.schedule_context(context);
        Some(responder)
    }

    /// Returns `true` if the shards must be given newer topic metadata.
    pub(crate) fn has_stale_metadata(&self) -> bool {
        !self.runtime.contexts_if_initialized().is_empty() && self.shard_metadata.is_stale()
    }

    /// Updates the metadata of all shards, completes their finished writes and fires their expired timers.
    pub(crate) fn advance(&self, now: ClockReading) {
        for context in self.runtime.contexts_if_initialized() {
            let mut context = context.lock();
            context.advance(&self.shard_metadata, now);
            let deadline = self.unlock_and_notify(context, now);
            self.runtime.schedule(deadline);
        }
    }

    /// Releases the lock, and then notifies the members whose groups have changed: those of classic groups that wait
    /// in a join or sync, and those in this process. Returns the context's next deadline.
    fn unlock_and_notify(&self, mut context: MutexGuard<'_, GroupContext>, now: ClockReading) -> Option<MonotonicTime> {
        let changed_groups = context.take_changed_groups();
        let GroupContext { inner, events, .. } = &mut *context;
        if let Some(shard) = inner.driver.shard() {
            events.log(&self.env, shard, &changed_groups, now.monotonic);
        }
        let wakes_waiters = context.take_wake_up();
        let deadline = context.deadline(now);
        drop(context);

        if wakes_waiters {
            self.classic_progress.notify();
        }
        self.members.expedite_heartbeats(&changed_groups, now.monotonic);
        deadline
    }
}

impl fmt::Debug for GroupCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupCoordinator").finish_non_exhaustive()
    }
}

/// Gives the group coordinator access to the transaction coordinators.
pub(crate) trait TransactionVerifier: Send + Sync {
    /// Verifies that the producer's transaction has not ended. As in KIP-890, this also adds `partitions` to the
    /// transaction, so that they receive its marker.
    fn verify<'a>(
        &'a self,
        transactional_id: &'a str,
        producer: ProducerIdentity,
        partitions: &'a [(TopicId, TopicPartition)],
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<()>>;
}

/// A command, and the conditions under which the coordinator accepts it.
#[derive(Clone, Debug)]
pub(crate) struct GroupRequest {
    pub(crate) command: Command,
    /// The expected topic id for each of [`Self::new_offsets`].
    pub(crate) topic_ids: Vec<TopicId>,
    /// Set if the offsets are part of a transaction.
    pub(crate) transactional_id: Option<String>,
    /// The leader epoch that the sender expects the group's offsets partition to have.
    ///
    /// Suppose that a commit is delayed, and the sender gives up on it. Another node becomes the coordinator and
    /// accepts a newer commit, and then this node is elected again. Without the epoch, the delayed commit could now
    /// overwrite the newer one.
    pub(crate) coordinator_epoch: Option<LeaderEpoch>,
    /// Set for a Kafka client's transactional commit. The request fails with
    /// [`Error::ConcurrentTransactions`] if a marker may have ended the transaction since its verification.
    pub(crate) verified_at: Option<VerifiedAt>,
    /// Whether the sender of a heartbeat is known to receive the responses.
    pub(crate) contact: Contact,
}

/// The point at which a producer's transaction was verified to be ongoing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VerifiedAt {
    producer: ProducerId,
    /// The number of transaction markers that the shard had received by then.
    marker_count: u64,
}

impl GroupRequest {
    /// Returns the group id, which is empty if the command concerns a whole shard.
    pub(crate) fn group(&self) -> &str {
        match &self.command {
            Command::Heartbeat(heartbeat) => &heartbeat.group,
            Command::ClientHeartbeat(heartbeat) => &heartbeat.group,
            Command::Classic { group, .. }
            | Command::FetchPattern { group, .. }
            | Command::PendingOffsets { group }
            | Command::CheckFetcher { group, .. }
            | Command::CommitOffsets { group, .. }
            | Command::FetchOffsets { group, .. }
            | Command::CreateGroup { group, .. }
            | Command::InitializeOffsets { group, .. }
            | Command::ResetOffsets { group, .. }
            | Command::ResetRunningGroup { group, .. }
            | Command::DeleteOffsets { group, .. }
            | Command::DeleteGroup { group }
            | Command::Describe { group } => group,
            _ => "",
        }
    }

    /// Returns the offsets that the command writes.
    pub(crate) fn new_offsets(&self) -> &[(TopicPartition, OffsetAndMetadata)] {
        match &self.command {
            Command::CommitOffsets { offsets, .. }
            | Command::CreateGroup { offsets, .. }
            | Command::InitializeOffsets { offsets, .. }
            | Command::ResetOffsets { offsets, .. }
            | Command::ResetRunningGroup { offsets, .. } => offsets,
            _ => &[],
        }
    }

    /// Fails with [`Error::UnknownTopic`] unless every topic has the expected id.
    pub(crate) fn check_topic_ids(&self, current_id: impl Fn(&str) -> Option<TopicId>) -> Result<()> {
        for ((partition, _), expected_id) in self.new_offsets().iter().zip(&self.topic_ids) {
            if current_id(&partition.topic) != Some(*expected_id) {
                return Err(Error::UnknownTopic { name: partition.topic.clone() });
            }
        }
        Ok(())
    }

    /// Fails unless the shard meets all conditions of the request. `topics` is the metadata that the shard has.
    fn check_conditions(&self, context: &GroupContext, topics: &TopicsSnapshot) -> Result<()> {
        let driver = &context.inner.driver;
        if self.coordinator_epoch.is_some_and(|epoch| epoch != driver.coordinator_epoch()) {
            return Err(driver.unavailable_error());
        }
        // A marker that has arrived since the verification may have ended the producer's transaction.
        if let Some(VerifiedAt { producer, marker_count }) = self.verified_at
            && context.markers.has_since(producer, marker_count)
        {
            return Err(Error::ConcurrentTransactions);
        }
        self.check_topic_ids(|name| topics.id(name))
    }
}

impl From<Command> for GroupRequest {
    fn from(command: Command) -> Self {
        Self {
            command,
            topic_ids: Vec::new(),
            transactional_id: None,
            coordinator_epoch: None,
            verified_at: None,
            contact: Contact::Confirmed,
        }
    }
}

impl From<HeartbeatRequest> for GroupRequest {
    fn from(heartbeat: HeartbeatRequest) -> Self {
        Command::Heartbeat(Box::new(heartbeat)).into()
    }
}
