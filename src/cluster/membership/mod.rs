//! The parts of a node that make it a member of a cluster.
//!
//! ```text
//!  QuorumHost (voter) ─────────┐
//!                              ├─► MetadataFeed ─► MetadataPublisher ─► ReplicaLoader ─► roles and routes
//!  MetadataFetcher ────────────┘                          │ applied version
//!                                                         ▼
//!                                                     Lifecycle ─► registration and heartbeats
//! ```
//!
//! [`ClusterMember`] starts these parts, and is the rest of the node's only way to reach the controller.
//!
//! Requests to the controller go through the router even on the controller's own node. They are rare, so the overhead
//! does not matter, and all nodes share one code path.

mod address_book;
#[cfg(feature = "tiering")]
mod catalog_host;
mod connection;
mod directory;
mod elections;
mod events;
mod fetcher;
mod isolation;
mod leader_balancer;
mod lifecycle;
mod locator;
mod node_state;
mod publisher;
mod quorum_host;
mod readiness;
mod replica_loader;
mod service;
mod shutdown;
mod succession;
#[cfg(feature = "tools")]
mod survivor;
mod topic_admin;
mod voter_changes;
mod voter_storage;

use std::any::Any;
use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use self::connection::{ControllerConnection, invalid_response};
use self::elections::Elections;
use self::fetcher::MetadataFetcher;
use self::leader_balancer::LeaderBalancer;
use self::lifecycle::Lifecycle;
use self::locator::ControllerLocator;
use self::publisher::MetadataPublisher;
use self::quorum_host::{KnownHistory, QuorumHost};
use self::replica_loader::ReplicaLoader;
use self::succession::Retirement;
use self::succession::rivalry::Rivalry;
use self::topic_admin::TopicAdmin;
use self::voter_storage::{LocalVoter, VoterStorage};
use super::disk_monitor::DiskMonitor;
use super::process::LocalProcess;
use super::replica::Divergence;
use super::replica_manager::{ControllerChannel, ReplicaManager, ReplicationFactory};
use super::rpc::router::Router;
use crate::clock::MonotonicTime;
use crate::config::ClusterConfig;
use crate::controller::client::{ControllerClient, Membership};
use crate::directory::log_manager::LogManager;
use crate::error::{CloseReason, Error, Result};
use crate::ids::{IncarnationId, NodeEpoch, PartitionId};
use crate::metadata::cache::MetadataCache;
use crate::metadata::feed::MetadataFeed;
use crate::metadata::state_machine::{Command, IsrChange, MetadataImage, Registration, ReplicaReport, Reply};
use crate::partition::Partition;
use crate::protocol::{
    AllocateProducerIdsRequest, AlterPartitionData, AlterPartitionRequest, AlterPartitionTopic, BrokerState,
    ChangeVotersRequest, QuorumState, ReportDivergenceRequest, check_error_field, group_by_topic,
};
use crate::runtime::environment::Environment;
use crate::runtime::executor::{BoxFuture, Task, race};
use crate::runtime::scheduler::Scheduler;
use crate::types::{LeaderEpoch, NodeId};
use crate::util::trace;

pub(crate) use connection::is_unavailable;
pub(crate) use directory::ClusterDirectory;
pub(crate) use node_state::NodeState;
pub use readiness::Readiness;
pub(crate) use service::ControllerService;
#[cfg(feature = "tools")]
pub(crate) use survivor::Survivor;
pub(crate) use voter_storage::QuorumProtocol;

/// The settings with which this node joins a cluster.
#[derive(Clone, Debug)]
pub(crate) struct MemberOptions {
    pub(crate) node_id: NodeId,
    pub(crate) config: ClusterConfig,
    pub(crate) rack: Option<String>,
    pub(crate) client_only: bool,
    pub(crate) format_if_empty: bool,
    pub(crate) client_address: Option<(String, u16)>,
    pub(crate) replication: ReplicationFactory,
    pub(crate) quorum: QuorumProtocol,
}

/// The settings and the stored state from which a [`ClusterMember`] starts.
pub(crate) struct LoadedMember {
    pub(crate) options: MemberOptions,
    pub(crate) directory: ClusterDirectory,
    pub(crate) voter_storage: VoterStorage,
    /// `None` if the node has no metadata log.
    pub(crate) voter: Option<LocalVoter>,
}

impl LoadedMember {
    pub(crate) fn metadata_partition(&self) -> Option<&Partition> {
        self.voter.as_ref().map(|voter| voter.controller.partition())
    }
}

/// The components on which a [`ClusterMember`] builds.
pub(crate) struct MemberContext<'a> {
    pub(crate) env: &'a Arc<Environment>,
    pub(crate) scheduler: &'a Arc<Scheduler>,
    pub(crate) router: &'a Arc<Router>,
    pub(crate) metadata: &'a Arc<MetadataCache>,
    pub(crate) log_manager: &'a Arc<LogManager>,
    pub(crate) replicas: &'a Arc<ReplicaManager>,
    pub(crate) disk: &'a Arc<DiskMonitor>,
    pub(crate) process: &'a Arc<LocalProcess>,
}

/// This node's membership in a cluster, and its access to the controller.
pub(crate) struct ClusterMember {
    env: Arc<Environment>,
    scheduler: Arc<Scheduler>,
    connection: Arc<ControllerConnection>,
    publisher: Arc<MetadataPublisher>,
    elections: Arc<Elections>,
    lifecycle: Lifecycle,
    service: Arc<ControllerService>,
    disk: Arc<DiskMonitor>,
}

impl ClusterMember {
    /// Spawns the member's tasks, which run once the scheduler has started.
    pub(crate) fn start(context: &MemberContext<'_>, loaded: LoadedMember) -> Arc<Self> {
        let LoadedMember { options, directory, voter_storage, voter } = loaded;
        let MemberContext { env, scheduler, router, log_manager, replicas, disk, .. } = *context;
        let MemberOptions { node_id: id, config, rack, client_only, format_if_empty, client_address, .. } = options;
        let executor = scheduler.executor();
        let state = directory.state.clone();
        let incarnation_id = IncarnationId(env.new_uuid());
        let registration = Registration {
            id,
            incarnation_id,
            directory_id: state.directory_id,
            rack,
            client_only,
            session_timeout: config.session_timeout,
            client_address,
            peer_address: router.transport().advertised_address(),
        };

        executor.discount_pauses(config.pause_check_interval());
        disk.start(executor, config.max_replica_lag);
        let feed = Arc::clone(&voter_storage.feed);
        let locator = ControllerLocator::new(context, config.clone(), Arc::clone(&feed), &state);
        match locator.log_id() {
            Some(log_id) => router.endpoint().join_cluster(log_id),
            None => router.transport().learn_cluster(&config.id, None),
        }
        let connection = Arc::new(ControllerConnection::new(context, config, locator));
        executor.spawn(isolation::watch(Arc::clone(&connection), Arc::clone(replicas))).detach();
        let has_joined_cluster = state.log_id.is_some();
        let is_directory_empty = !has_joined_cluster && voter.is_none();
        let history = KnownHistory { feed: Arc::clone(&feed), applied: state.applied, incarnation_id };
        let host = QuorumHost::start(context, Arc::clone(&connection), history.clone(), voter_storage, voter);
        if format_if_empty && is_directory_empty && connection.config().voters.contains(&id) {
            executor.spawn(Arc::clone(&host).format_unless_cluster_exists(state.directory_id)).detach();
        }
        #[cfg(feature = "tiering")]
        catalog_host::CatalogHost::start(context, &host, &feed);
        let service = Arc::new(ControllerService::new(id, Arc::clone(&connection), host, Arc::clone(&feed)));
        let fetcher = MetadataFetcher { connection: Arc::clone(&connection), feed: Arc::clone(&feed), history };
        // A *recovery* has moved this node to a new cluster, after its former cluster lost the majority of its voters.
        if let Some(recovery) = &state.recovery {
            router.other_clusters().set_former_log_ids(recovery.superseded_log_ids());
        }
        let retirement = Retirement::new(context, Arc::clone(&connection));
        let replica_loader = ReplicaLoader::new(context, state);
        let publisher =
            Arc::new(MetadataPublisher::new(context, Arc::clone(&connection), feed, incarnation_id, replica_loader));
        let lifecycle = Lifecycle::new(context, Arc::clone(&connection), Arc::clone(&publisher), registration);
        let elections = Elections {
            node_id: id,
            connection: Arc::clone(&connection),
            publisher: Arc::clone(&publisher),
            router: Arc::clone(router),
            topics: Arc::clone(log_manager.topics()),
        };
        let member = Arc::new(Self {
            elections: elections.start(),
            env: Arc::clone(env),
            scheduler: Arc::clone(scheduler),
            connection,
            publisher,
            lifecycle,
            service,
            disk: Arc::clone(disk),
        });
        let membership =
            executor.spawn_control(Arc::clone(&member).run(fetcher, directory, retirement, Arc::clone(router)));
        executor.spawn(Arc::clone(&member).resign_on_failure(membership)).detach();
        if let Some(interval) = env.cluster().and_then(|config| config.leader_balance_interval) {
            let topics = Arc::clone(log_manager.topics());
            executor.spawn(LeaderBalancer { member: Arc::clone(&member), topics, interval }.run()).detach();
        }
        member
    }

    /// Runs registration, heartbeats, metadata updates and the quorum's background tasks. Marks the node as failed if
    /// the cluster rejects it, or if its cluster is *superseded*, that is, replaced by another cluster. `retirement`
    /// detects the second case, and takes the node out of service for good.
    async fn run(
        self: Arc<Self>,
        fetcher: MetadataFetcher,
        directory: ClusterDirectory,
        retirement: Retirement,
        router: Arc<Router>,
    ) {
        let executor = self.scheduler.executor();
        let _locator_task = executor.spawn_control(Arc::clone(&self.connection).track_controller());
        let lifecycle = self.lifecycle.run(directory.state.log_id, directory.previous_run());
        let feed = Arc::clone(&fetcher.feed);
        let host = Arc::clone(self.service.host());
        let _confirmation_task =
            executor.spawn(quorum_host::confirmations::run(Arc::clone(&host), Arc::clone(&self.publisher)));
        let _voter_list_task =
            executor.spawn(voter_changes::list::reconcile(Arc::clone(&self.connection), host, Arc::clone(&feed)));
        let superseded = self.until_superseded(&retirement, &directory, &router, &feed);
        let publish = self.publish_metadata(&directory);
        // These four futures run together, until one of them returns the reason why the node must stop.
        let error = race(race(superseded, fetcher.run()), race(lifecycle, publish)).await;
        if retirement.is_required() {
            retirement.retire().await;
        }
        trace::error!(self.env, error = &error, "this node cannot be part of the cluster");
        self.env.fail(error);
    }

    /// Checks the first image against the directory, and then runs the publisher. Returns only if that check fails.
    async fn publish_metadata(&self, directory: &ClusterDirectory) -> Error {
        let image = self.publisher.first_image().await;
        if let Err(error) = directory.check_metadata(self.env.directory(), &image) {
            return error;
        }
        drop(image);
        let _publisher_task = self.scheduler.executor().spawn(Arc::clone(&self.publisher).run(Arc::clone(&self.disk)));
        self.rejoin_quorum().await;
        // Keep `_publisher_task` alive, because dropping it would cancel the task.
        pending().await
    }

    /// Has this node added to the quorum again, if it is a voter that has lost its identity.
    async fn rejoin_quorum(&self) {
        // The controller adds only an active node to the quorum.
        if self.wait_for_active_nodes(1, MonotonicTime(u64::MAX)).await.is_ok() {
            voter_changes::replace_lost_identity(&self.env, &self.connection, self.service.host()).await;
        }
    }

    /// Returns once this node's cluster is superseded. Until then, deals with the nodes of other clusters.
    async fn until_superseded(
        &self,
        retirement: &Retirement,
        directory: &ClusterDirectory,
        router: &Arc<Router>,
        feed: &Arc<MetadataFeed>,
    ) -> Error {
        // If this node was recovered into a new cluster, it tells the nodes of the former cluster to stop.
        let notify_lost_nodes = async {
            if directory.state.recovery.is_some() {
                succession::notify_lost_nodes(&self.connection, router, feed).await;
            }
            pending().await
        };
        // Look for a *rival*: a second cluster with the same cluster id. If the rival takes precedence, `Rivalry::run`
        // marks this node's cluster as superseded in the router, which completes `until_required`.
        let watch_rivals = async {
            self.publisher.first_image().await;
            Rivalry { connection: &self.connection, router, feed }.run().await;
            pending().await
        };
        let endless_work = race(notify_lost_nodes, Box::pin(watch_rivals));
        race(retirement.until_required(), endless_work).await
    }

    /// Waits for the node to fail, then stops its heartbeats and makes its replicas resign. This is a separate task,
    /// because the failure may be a panic in the `membership` task.
    async fn resign_on_failure(self: Arc<Self>, membership: Task<()>) {
        self.env.failed().await;
        drop(membership);
        self.scheduler.notify_listeners();
        let executor = self.scheduler.executor();
        let publisher = Arc::clone(&self.publisher);
        executor.run_blocking(move || publisher.with_loader(|loader| loader.resign(&publisher.image()))).await;
    }

    /// Returns the member behind a node's controller client, or `None` in a standalone log.
    pub(crate) fn of(controller: &ControllerClient) -> Option<Arc<Self>> {
        let membership = Arc::clone(controller.cluster()?);
        let membership: Arc<dyn Any + Send + Sync> = membership;
        membership.downcast().ok()
    }

    pub(crate) const fn service(&self) -> &Arc<ControllerService> {
        &self.service
    }

    pub(crate) fn elections(&self) -> &Elections {
        &self.elections
    }

    /// Returns `true` while this node is blocked for so long, usually on its disk, that other nodes take over its
    /// partitions.
    pub(crate) fn is_stalled(&self) -> bool {
        self.disk.must_refuse_clients()
    }

    /// Returns `true` if the connections of Kafka clients should be closed, because the threads that serve them may be
    /// blocked on the disk. The clients then reconnect and find the new leaders. This holds while the node is stalled,
    /// and for a moment after a file operation of a single replica was found to hang.
    pub(crate) fn has_blocked_clients(&self) -> bool {
        self.is_stalled() || self.disk.has_new_hang()
    }

    /// Waits while this node is stalled and has not applied the latest metadata, and so may not know the current
    /// leaders.
    pub(crate) async fn until_metadata_is_not_stalled(&self) {
        self.publisher.changed().until_true(|| !self.is_stalled() || self.publisher.has_applied_latest_image()).await;
    }

    /// Returns the nodes that this node lists as voters, and that have yet to become voters.
    pub(crate) fn awaited_voters(&self) -> Vec<NodeId> {
        let quorum = self.quorum();
        if !quorum.is_active {
            return Vec::new();
        }
        voter_changes::list::awaited_voters(&self.connection.config().voters, &quorum)
    }

    /// Returns the node whose disk the controller has declared slow, if any.
    pub(crate) fn slow_node(&self) -> Option<NodeId> {
        self.lifecycle.slow_node()
    }

    pub(crate) fn readiness(&self) -> Readiness {
        if self.lifecycle.wants_fence() || self.disk.is_slow() {
            return Readiness::DiskFailed;
        }
        let quorum = self.quorum();
        if !quorum.is_active {
            return Readiness::NoController;
        }
        let node_id = self.env.node_id();
        let image = self.publisher.image();
        if image.active_node_epoch(node_id).is_none() {
            return Readiness::Fenced;
        }
        if voter_changes::is_joining(&quorum, node_id, self.service.host()) {
            return Readiness::JoiningQuorum;
        }
        if !voter_changes::list::voters_to_add(&self.connection, self.service.host(), &image).is_empty() {
            return Readiness::AddingVoters;
        }
        Readiness::of_replicas(&image, node_id)
    }

    /// Returns the voter that this node believes to be the active controller.
    pub(crate) fn controller(&self) -> NodeId {
        self.connection.locator().controller()
    }

    /// Returns the last known state of the quorum.
    pub(crate) fn quorum(&self) -> QuorumState {
        self.connection.locator().quorum()
    }

    /// Makes `node_id` a voter, and waits until it is one.
    pub(crate) async fn add_voter(&self, node_id: NodeId, deadline: MonotonicTime) -> Result<()> {
        self.wait_until_active(deadline).await?;
        let request = ChangeVotersRequest { node_id, ..Default::default() };
        voter_changes::request(&self.connection, &request, deadline).await
    }

    /// Removes `node_id` from the quorum, and waits until it is neither a voter nor a learner.
    pub(crate) async fn remove_voter(&self, node_id: NodeId, deadline: MonotonicTime) -> Result<()> {
        self.wait_until_active(deadline).await?;
        self.check_known_node(node_id, deadline).await?;
        let request = ChangeVotersRequest { node_id, is_removal: true, ..Default::default() };
        voter_changes::request(&self.connection, &request, deadline).await
    }

    /// Fails if no node with this id has ever joined the cluster. An initial voter is known even if it has never
    /// started.
    async fn check_known_node(&self, node: NodeId, deadline: MonotonicTime) -> Result<()> {
        let is_known = || {
            self.publisher.image().has_ever_registered(node)
                || self.connection.config().voters.contains(&node)
                || voter_changes::is_member(&self.quorum(), node)
        };
        if is_known() {
            return Ok(());
        }
        // The node may have joined in metadata that this node has not applied yet.
        self.publisher.sync(deadline, deadline).await?;
        if is_known() {
            return Ok(());
        }
        Err(Error::InvalidVoterChange { node, reason: "no node with this id has joined the cluster".to_owned() })
    }

    fn topic_admin(&self, deadline: MonotonicTime) -> TopicAdmin<'_> {
        TopicAdmin { connection: &self.connection, publisher: &self.publisher, now: self.env.now(), deadline }
    }

    /// Waits until this node is ready to send administrative requests.
    async fn wait_until_active(&self, deadline: MonotonicTime) -> Result<()> {
        // A node with a failed disk stays fenced, but can still send requests for its application. It only needs to
        // have applied an image: until then, its image is empty and `is_cluster` returns `false`.
        if self.disk.has_failed() && self.publisher.image().is_cluster() {
            return Ok(());
        }
        self.wait_for_active_nodes(1, deadline).await
    }

    /// Blocks until this node is unfenced and knows of at least `count` unfenced nodes.
    pub(crate) fn wait_for_nodes(&self, count: usize, timeout: Duration) -> Result<()> {
        let deadline = self.env.clock().monotonic().after(timeout);
        let result = self.scheduler.block_on(self.wait_for_active_nodes(count, deadline))?;
        if result.is_err() {
            self.connection.locator().check_voters()?;
        }
        result.map_err(|_| Error::wait_timed_out(self.describe_missing_nodes(count)))
    }

    /// Returns the text that follows "timed out waiting for" in the error of [`Self::wait_for_nodes`].
    fn describe_missing_nodes(&self, count: usize) -> String {
        for error in self.env.background_errors().list() {
            if matches!(error, Error::UnsupportedProtocol { .. }) {
                return format!("the other nodes: {error}");
            }
        }
        if let Some(condition) = self.connection.locator().describe_unformed_cluster() {
            return condition;
        }
        let image = self.publisher.image();
        let node_id = self.env.node_id();
        let active: Vec<_> = image.active_nodes().iter().map(|id| id.0).collect();
        if !self.quorum().is_active || image.log_id().is_none() {
            "an active controller; check that a majority of the voters is running and reachable".to_owned()
        } else if active.contains(&node_id.0) {
            format!(
                "{count} nodes: the active nodes are {active:?}; check that the others are running and reachable, \
                 and were not formatted as the voters of a separate cluster"
            )
        } else {
            format!("the controller to unfence node {node_id}: the active nodes are {active:?}")
        }
    }

    /// Blocks until no partition is being reassigned.
    pub(crate) fn wait_for_reassignments(&self, timeout: Duration) -> Result<()> {
        let deadline = self.env.clock().monotonic().after(timeout);
        self.scheduler.block_on(async {
            match self.publisher.sync(deadline, deadline).await {
                Ok(()) => {}
                Err(error) if is_unavailable(&error) => {
                    let condition = format!("the controller to report the running reassignments: {error}");
                    return Err(Error::wait_timed_out(condition));
                }
                Err(error) => return Err(error),
            }
            let result = self.publisher.wait_for(deadline, &|image| image.reassignment_count() == 0).await;
            result.map_err(|_| Error::wait_timed_out("the running reassignments to finish".to_owned()))
        })?
    }

    /// Waits until this node has applied the committed metadata, and returns it.
    pub(crate) async fn latest_image(&self, deadline: MonotonicTime) -> Result<crate::util::sync::Arc<MetadataImage>> {
        self.publisher.sync(deadline, deadline).await?;
        Ok(self.publisher.image())
    }

    /// Waits until this node is active, and at least `count` nodes are active in total.
    async fn wait_for_active_nodes(&self, count: usize, deadline: MonotonicTime) -> Result<()> {
        let is_ready = |image: &MetadataImage| {
            image.active_node_epoch(self.env.node_id()).is_some()
                && image.nodes().filter(|node| node.is_active()).count() >= count
        };
        self.publisher.wait_for(deadline, &is_ready).await
    }
}

impl Membership for ClusterMember {
    fn execute(&self, command: Command, deadline: MonotonicTime) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move {
            // Wait until this node is unfenced, so that a topic that is created right after startup can have replicas
            // on it.
            self.wait_until_active(deadline).await?;
            self.topic_admin(deadline).execute(command).await
        })
    }

    fn execute_blocking(&self, command: Command) -> Result<Reply> {
        self.env.check_open()?;
        let deadline = self.env.api_deadline();
        self.scheduler.block_on(async {
            if let Command::CreateTopic { name, config, .. } | Command::EnsureTopic { name, config, .. } = &command {
                config.validate()?;
                self.wait_until_active(deadline).await?;
                self.topic_admin(deadline).wait_for_data_nodes(name, config).await?;
            }
            self.execute(command, deadline).await
        })?
    }

    fn sync_metadata(&self, response_deadline: MonotonicTime, deadline: MonotonicTime) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.publisher.sync(response_deadline, deadline))
    }

    fn has_applied_metadata(&self) -> bool {
        self.publisher.has_applied_image()
    }

    fn has_controller(&self) -> bool {
        self.quorum().is_active
    }

    fn has_outage(&self, topic: &str) -> bool {
        if !self.has_controller() {
            return true;
        }
        let image = self.publisher.image();
        let Some(topic) = image.topic(topic) else { return false };
        topic.partitions.iter().any(|partition| partition.state.leader.is_none() || topic.is_under_min_isr(partition))
    }

    fn explain_timeout(&self, error: Error) -> Error {
        self.connection.explain_timeout(error)
    }

    fn allocate_producer_ids(&self, deadline: MonotonicTime) -> BoxFuture<'_, Result<Range<i64>>> {
        Box::pin(async move {
            // Wait for the first image, which is applied only after this node has registered. Until then, the node
            // cannot be sure that it is talking to the right controller.
            self.publisher.wait_for(deadline, &MetadataImage::is_cluster).await?;
            let broker_epoch = self.lifecycle.node_epoch().unwrap_or_default();
            let request = AllocateProducerIdsRequest { broker_id: self.env.node_id(), broker_epoch };
            let response = self.connection.call(&request, deadline).await?;
            check_error_field(response.error)?;
            let first = response.producer_id_start.0;
            let end = first.saturating_add(response.producer_id_len.into());
            Ok(first..end)
        })
    }

    fn leave(&self) {
        // A background thread must not block here, because it may be the thread that has to send the request.
        if self.env.check_open().is_err() || self.scheduler.is_background_thread() {
            return;
        }
        let leave = shutdown::hand_over(self.env.node_id(), &self.connection, &self.lifecycle, &self.service);
        let result = self.scheduler.block_on(leave).flatten();
        if let Err(error) = result {
            trace::info!(self.env, error = &error, "shutting down without a complete handover");
        }
    }

    fn exclusively(&self, operation: &dyn Fn() -> Result<()>) -> Result<()> {
        self.publisher.with_loader(|_| operation())
    }

    fn close(&self, reason: CloseReason) {
        self.publisher.close(reason);
    }
}

fn encode_isr_change(change: &IsrChange) -> AlterPartitionData {
    let members = change.isr.iter().map(|&(broker_id, broker_epoch)| BrokerState { broker_id, broker_epoch });
    AlterPartitionData {
        partition_index: change.partition,
        leader_epoch: change.leader_epoch,
        new_isr_with_epochs: members.collect(),
        leader_recovery_state: 0,
        partition_epoch: change.partition_epoch,
    }
}

impl ControllerChannel for ClusterMember {
    fn alter_partition(
        &self,
        node_epoch: NodeEpoch,
        changes: Vec<IsrChange>,
    ) -> BoxFuture<'_, Result<Vec<Result<()>>>> {
        let encoded = changes.iter().map(|change| (change.topic_id, encode_isr_change(change)));
        let mut topics = Vec::new();
        for (topic_id, partitions) in group_by_topic(encoded) {
            topics.push(AlterPartitionTopic { topic_id, partitions });
        }
        let request = AlterPartitionRequest { broker_id: self.env.node_id(), broker_epoch: node_epoch, topics };
        let connection = &self.connection;
        Box::pin(async move {
            let response = connection.call_once(&request, connection.request_deadline()).await?;
            check_error_field(response.error)?;
            let mut results = Vec::with_capacity(changes.len());
            for topic in response.topics {
                for partition in topic.partitions {
                    results.push(check_error_field(partition.error));
                }
            }
            if results.len() == changes.len() {
                Ok(results)
            } else {
                Err(invalid_response("expected one result per partition"))
            }
        })
    }

    fn report_loss(
        &self,
        PartitionId { topic_id, index: partition }: PartitionId,
        epoch: LeaderEpoch,
        first_offset: crate::types::Offset,
    ) -> BoxFuture<'_, Result<()>> {
        let request = crate::protocol::ReportLossRequest { topic_id, partition, epoch, first_offset, end_offset: None };
        Box::pin(async move {
            self.connection.call(&request, self.connection.request_deadline()).await?;
            Ok(())
        })
    }

    fn report_divergence(
        &self,
        PartitionId { topic_id, index: partition }: PartitionId,
        divergence: Divergence,
    ) -> BoxFuture<'_, Result<()>> {
        let request = ReportDivergenceRequest {
            topic_id,
            partition,
            leader_epoch: divergence.leader_epoch,
            first_offset: divergence.offsets.start,
            end_offset: divergence.offsets.end,
        };
        Box::pin(async move {
            self.connection.call(&request, self.connection.request_deadline()).await?;
            Ok(())
        })
    }

    fn report_replicas(&self, node_epoch: NodeEpoch, reports: Vec<ReplicaReport>) -> BoxFuture<'_, Result<()>> {
        let publisher = &self.publisher;
        let deadline = self.connection.request_deadline();
        Box::pin(async move {
            let version = publisher.report(node_epoch, &reports).await?;
            publisher.wait_for(deadline, &|image| image.version() >= version).await
        })
    }
}
