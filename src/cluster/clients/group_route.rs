//! Sends group requests to their coordinator, which may be on any node, and retries them until their deadline.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{groups, reachability};
use crate::clock::MonotonicTime;
use crate::cluster::membership::ClusterMember;
use crate::cluster::process::LocalProcess;
use crate::cluster::rpc::router::Router;
use crate::config::ClusterConfig;
use crate::controller::client::ControllerClient;
use crate::coordinator::runtime::shard_index;
use crate::coordinator::shard_driver::Responder;
use crate::directory::leader::Leader;
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::group::client::{CoordinatorRoute, GroupClient, OnReply, StartedRequest};
use crate::group::coordinator::{GroupCoordinator, GroupRequest};
use crate::group::state_machine::{
    Command, Contact, GroupList, HeartbeatIntent, HeartbeatRequest, INITIAL_HEARTBEAT_INTERVAL, Reply, SILENCE_INTERVAL,
};
use crate::runtime::completion::Completion;
use crate::runtime::environment::mix_seed;
use crate::runtime::executor::BoxFuture;
use crate::runtime::scheduler::Scheduler;
use crate::types::Offset;
use crate::util::sync::{Mutex, Notify};

/// A member learns that partitions have become free only from the response to a heartbeat, so it sends them at least
/// this often.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(
    2 * MAX_HEARTBEAT_INTERVAL.as_millis() <= SILENCE_INTERVAL.as_millis(),
    "a running member would count as silent"
);

/// How long one attempt to join waits for the leaders of the subscribed partitions.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(
    LEADER_TIMEOUT.as_millis() < INITIAL_HEARTBEAT_INTERVAL.as_millis(),
    "the member would repeat its request before the attempt ends"
);

/// The route to the group coordinators of a cluster.
pub(crate) struct ClusterRoute {
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) router: Arc<Router>,
    pub(crate) controller: Arc<ControllerClient>,
    pub(crate) coordinator: Arc<GroupCoordinator>,
    pub(crate) leaves: Arc<BackgroundLeaves>,
    pub(crate) process: Arc<LocalProcess>,
    pub(crate) config: ClusterConfig,
}

impl CoordinatorRoute for ClusterRoute {
    fn prepare_write(&self, _client: &GroupClient) -> Result<()> {
        // There is nothing to prepare: the task that `begin` spawns creates the offsets topic if necessary.
        Ok(())
    }

    fn member_seed(&self, _group: &str, seed: u64) -> u64 {
        // Include the node id and the time, because the application may use the same seed on every node and in every
        // run.
        let node_seed = mix_seed(seed, self.scheduler.env().node_id().0.into()).rotate_left(32);
        mix_seed(node_seed, self.scheduler.env().clock().wall().0.cast_unsigned())
    }

    fn begin(
        &self,
        client: &Arc<GroupClient>,
        request: GroupRequest,
        deadline: MonotonicTime,
        on_reply: OnReply,
    ) -> Result<StartedRequest> {
        let responder = Responder::new(Completion::new());
        let client = Arc::clone(client);
        let task_responder = Arc::clone(&responder);
        let task = self.scheduler.executor().spawn(async move {
            let reply = client.send(request, deadline).await;
            task_responder.complete(reply);
            on_reply(&client);
        });
        Ok(StartedRequest { responder, task: Some(task) })
    }

    fn send<'a>(
        &'a self,
        topic: &'a Topic,
        request: GroupRequest,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<Reply>> {
        Box::pin(async move {
            match request.command {
                Command::Heartbeat(heartbeat) => {
                    self.send_heartbeat(topic, *heartbeat, request.contact, deadline).await
                }
                _ => self.send_with_retries(topic, &request, deadline).await,
            }
        })
    }

    fn list_groups<'a>(
        &'a self,
        topic: &'a Topic,
        index: u32,
        since: Offset,
        deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<GroupList>> {
        let attempt = move |leader: Leader| async move {
            match leader.replica {
                // `replica` is set only if this node is the leader.
                Some(_) => self.coordinator.list(index, since).await,
                None => groups::list(&self.router, leader.node, index, since, deadline).await,
            }
        };
        Box::pin(self.coordinator.runtime().call_coordinator(topic, index, deadline, attempt))
    }

    fn local_group_count(&self, _client: &GroupClient) -> Result<usize> {
        Ok(self.coordinator.loaded_group_count())
    }

    fn delete(&self, client: &GroupClient, group: &str, command: Command) -> Result<()> {
        // A retry fails with `UnknownGroup` if an earlier attempt removed the group, so that error is ignored below. To
        // still report a group that never existed, check for the group first.
        let deadline = self.scheduler.env().api_deadline();
        self.scheduler.block_on(client.describe_async(group, deadline))??;
        match self.scheduler.block_on(client.send(command.into(), deadline))? {
            Ok(_) | Err(Error::UnknownGroup { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn leave_in_background(&self, client: &Arc<GroupClient>, leave: HeartbeatRequest) {
        let group = leave.group.clone();
        let leaves = Arc::clone(&self.leaves);
        leaves.leaving.lock().push(group.clone());
        let on_reply: OnReply = Box::new(move |_| leaves.on_leave_finished(&group));
        let started = self.begin(client, leave.into(), self.scheduler.env().api_deadline(), on_reply);
        if let Ok(StartedRequest { task: Some(task), .. }) = started {
            task.detach();
        }
    }

    fn leaves_finished(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.leaves.leave_finished.until_true(|| self.leaves.leaving.lock().is_empty()))
    }
}

impl ClusterRoute {
    async fn send_heartbeat(
        &self,
        topic: &Topic,
        mut heartbeat: HeartbeatRequest,
        contact: Contact,
        deadline: MonotonicTime,
    ) -> Result<Reply> {
        if matches!(heartbeat.intent, HeartbeatIntent::Join | HeartbeatIntent::KeepAlive(_)) {
            self.wait_for_disk(deadline).await?;
        }
        if heartbeat.intent == HeartbeatIntent::Join {
            // A join must not overtake this node's background leave requests for the same group.
            self.leaves.leave_finished.until_true(|| !self.leaves.is_leaving(&heartbeat.group)).await;
            self.check_can_join(topic, &heartbeat, deadline).await?;
        }
        heartbeat.details.process = Some(self.process.identity().await);
        heartbeat.details.session_timeout.get_or_insert(self.config.member_session_timeout());
        let request = GroupRequest { contact, ..heartbeat.into() };
        let mut reply = self.send_with_retries(topic, &request, deadline).await?;
        if let Reply::Heartbeat(response) = &mut reply {
            response.heartbeat_interval = response.heartbeat_interval.min(MAX_HEARTBEAT_INTERVAL);
        }
        Ok(reply)
    }

    /// Waits while a stalled disk keeps this node from learning the new leaders. Its members could not read from them,
    /// so they must not keep their partitions.
    async fn wait_for_disk(&self, deadline: MonotonicTime) -> Result<()> {
        let Some(member) = ClusterMember::of(&self.controller) else { return Ok(()) };
        let waited = self.scheduler.executor().timeout_at(deadline, member.until_metadata_is_not_stalled()).await;
        waited.ok_or_else(|| Error::wait_timed_out("this node's disk, which has stalled; check the device".to_owned()))
    }

    /// Fails if the leader of a subscribed partition does not respond, and another member may subscribe to the same
    /// topics. The new member would otherwise take partitions from that member, and be unable to read them.
    async fn check_can_join(&self, topic: &Topic, join: &HeartbeatRequest, deadline: MonotonicTime) -> Result<()> {
        let now = self.scheduler.executor().now();
        let leaders_deadline = now.after(LEADER_TIMEOUT.min(deadline.since(now) / 2));
        let topics = self.coordinator.runtime().topics();
        let subscription = &join.details.subscription;
        let silent_leader =
            reachability::find_silent_leader(&self.router, topics, subscription, leaders_deadline).await;
        let Some(leader) = silent_leader else { return Ok(()) };

        // If nobody else reads any of these topics, it is better to read some of their partitions than none.
        let describe = Command::Describe { group: join.group.clone() };
        let members = match self.send_with_retries(topic, &describe.into(), deadline).await {
            Ok(reply) => reply.into_description()?.members,
            Err(Error::UnknownGroup { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        let mut others = members.iter().filter_map(|member| member.details.as_ref());
        if !others.any(|other| other.subscription.may_overlap(subscription)) {
            return Ok(());
        }
        let condition = format!(
            "a response from node {leader}, which leads partitions of group {:?}; this consumer joins the group once \
             it can read them, so check that node {leader} can connect to this node",
            join.group
        );
        Err(Error::wait_timed_out(condition))
    }

    /// Sends `request` to the coordinator of its group. `topic` is the offsets topic.
    async fn send_with_retries(&self, topic: &Topic, request: &GroupRequest, deadline: MonotonicTime) -> Result<Reply> {
        let check_topics =
            || request.check_topic_ids(|name| Some(self.coordinator.runtime().topics().snapshot().get(name)?.id));
        if check_topics().is_err() {
            // Update this node's metadata before rejecting a topic id, because the offsets may come from a consumer on
            // a node with newer metadata.
            self.controller.sync_metadata(deadline).await?;
        }
        // The reset of a running group must not be repeated once it may have been stored. Suppose that it is stored,
        // that the response is lost, and that the members then advance. A retry would move them back again.
        let is_repeatable = !matches!(request.command, Command::ResetRunningGroup { .. });
        let may_be_stored = &AtomicBool::new(false);
        // An attempt returns two nested results. `call_coordinator` may retry after the outer error. It takes `Ok(..)`
        // for a success, so the inner error ends the retries, and reaches the caller.
        let attempt = |leader: Leader| async move {
            if may_be_stored.load(Ordering::Relaxed) {
                return Ok(Err(unconfirmed_reset_error(request.group())));
            }
            // A topic that this node no longer knows has been deleted, so stop the retries. The same error from the
            // coordinator is retried, because its metadata may be stale.
            if let Err(error) = check_topics() {
                return Ok(Err(error));
            }
            // Unless the member knows that the coordinator's responses reach this node, check that first. If a member
            // could send but not receive, its heartbeats would hold partitions that it cannot read.
            let is_coordinator_remote = leader.replica.is_none();
            if request.contact == Contact::Unconfirmed && is_coordinator_remote {
                reachability::round_trip(&self.router, leader.node, deadline).await?;
            }
            if !is_repeatable {
                // The reset gets only one chance, so first check that the coordinator is ready for it.
                self.send_once(&leader, probe_for(request), deadline).await?;
                may_be_stored.store(true, Ordering::Relaxed);
            }
            let result = self.send_once(&leader, request.clone(), deadline).await;
            // This rejection proves that nothing was stored, so even a reset may be sent again.
            if matches!(result, Err(Error::UnknownTopic { .. })) {
                may_be_stored.store(false, Ordering::Relaxed);
            }
            result.map(Ok)
        };
        let index = shard_index(request.group(), topic.routes.len());
        self.coordinator.runtime().call_coordinator(topic, index, deadline, attempt).await?
    }

    async fn send_once(&self, leader: &Leader, request: GroupRequest, deadline: MonotonicTime) -> Result<Reply> {
        let request = GroupRequest { coordinator_epoch: Some(leader.epoch), ..request };
        match leader.replica {
            Some(_) => self.coordinator.handle(request).await,
            None => Box::pin(groups::call(&self.router, leader.node, request, deadline)).await,
        }
    }
}

/// Returns a read of one of the offsets that `reset` would store. The read is safe to retry, and fails unless the
/// coordinator is loaded and has confirmed its leadership.
fn probe_for(reset: &GroupRequest) -> GroupRequest {
    let partitions = Some(reset.new_offsets().iter().take(1).map(|(name, _)| name.clone()).collect());
    Command::FetchOffsets { group: reset.group().to_owned(), partitions, require_stable: false }.into()
}

fn unconfirmed_reset_error(group: &str) -> Error {
    Error::wait_timed_out(format!(
        "the coordinator of group {group:?} to confirm the reset, which may have been stored; check the group's \
         offsets before you repeat it"
    ))
}

/// The leave requests that are in flight in the background.
#[derive(Default)]
pub(crate) struct BackgroundLeaves {
    /// The group of each request.
    leaving: Mutex<Vec<String>>,
    leave_finished: Notify,
}

impl BackgroundLeaves {
    fn on_leave_finished(&self, group: &str) {
        let mut leaving = self.leaving.lock();
        if let Some(index) = leaving.iter().position(|other| other == group) {
            leaving.swap_remove(index);
        }
        drop(leaving);
        self.leave_finished.notify();
    }

    /// Returns `true` if a background leave request for `group` is in flight.
    fn is_leaving(&self, group: &str) -> bool {
        self.leaving.lock().iter().any(|other| other == group)
    }
}
