//! Gives the local replicas their roles (leader or follower) and connects them to the other nodes.
//!
//! ```text
//!  follower node                             leader node                          controller
//!  ClusterReplica ◀─▶ ReplicaFetcher ─── Fetch ───▶ FetchSessions ◀─▶ ClusterReplica
//!                                                              Reporter ────────▶ ISR changes, failed replicas
//! ```
//!
//! A node has one fetch session (KIP-227) with each node that it follows. Requests and responses contain only the
//! partitions that changed. Replicas announce changes through work queues, so idle partitions cost nothing.
//!
//! `src/guide/design/replication_and_threads.md` explains the design.

mod catch_up;
mod fetch_sessions;
mod fetcher;
mod messages;
mod partition_map;
mod pending_syncs;
mod pending_writes;
mod registry;
mod repairer;
mod reporter;
mod silence;
#[cfg(all(test, not(loom)))]
mod tests;
pub(crate) mod throttle;
#[cfg(feature = "tiering")]
mod tier_claims;
mod verifier;

use std::fmt;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::disk_monitor::{DiskMonitor, ReplicaDisk};
use super::replica::{
    Assignment, ClusterReplica, ControllerQueues, MAX_CACHED_BYTES, RoleChange, RoleChangeOutcome, WorkQueue,
};
use super::rpc::router::Router;
use crate::clock::MonotonicTime;
use crate::cluster::replication::{ActiveNodes, IsrReplication, Replication, ReplicationContext};
use crate::config::ClusterConfig;
use crate::directory::base_components::BaseComponents;
use crate::directory::log_manager::LogManager;
use crate::directory::replica::Replica;
use crate::ids::{NodeEpoch, PartitionId};
use crate::metadata::state_machine::MetadataImage;
use crate::partition::Partition;
use crate::runtime::scheduler::Scheduler;
use crate::types::{NodeId, Offset, TopicId};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::memory_budget::MemoryBudget;
use crate::util::sync::Mutex;

pub(crate) use fetch_sessions::FetchSessions;
use fetcher::ReplicaFetcher;
use pending_writes::PendingWrites;
use registry::Registry;
use repairer::Repairer;
pub(crate) use reporter::ControllerChannel;
use reporter::Reporter;
pub(crate) use silence::SilenceDetector;

/// New metadata is published after its role changes have finished. If no role change finishes for this long, the
/// remaining replicas count as stalled, and the metadata is published without waiting for them.
const MAX_ROLE_CHANGE_WAIT: Duration = Duration::from_millis(250);

/// Creates the replication protocol of one replica.
#[derive(Clone)]
pub(crate) struct ReplicationFactory(pub(crate) Arc<CreateReplication>);

type CreateReplication = dyn Fn(&ReplicationContext) -> Box<dyn Replication> + Send + Sync;

impl Default for ReplicationFactory {
    fn default() -> Self {
        Self(Arc::new(|context| Box::new(IsrReplication::new(context))))
    }
}

impl fmt::Debug for ReplicationFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicationFactory").finish_non_exhaustive()
    }
}

/// Owns the replicas of a node in a cluster, like Kafka's `ReplicaManager`.
pub(crate) struct ReplicaManager {
    config: ClusterConfig,
    scheduler: Arc<Scheduler>,
    router: Arc<Router>,
    disk: Arc<DiskMonitor>,
    factory: ReplicationFactory,
    registry: Arc<Registry>,
    controller_queues: Arc<ControllerQueues>,
    cache_budget: Arc<MemoryBudget>,
    sessions: Arc<FetchSessions>,
    silence: Arc<SilenceDetector>,
    /// The work queue of the fetcher for each leader.
    fetchers: Mutex<SortedMap<NodeId, Arc<WorkQueue>>>,
    /// The active nodes in the latest assignments.
    active_nodes: Mutex<Arc<ActiveNodes>>,
    /// The same, without the followers that have stopped responding to this node.
    reachable_nodes: Mutex<Arc<ActiveNodes>>,
    log_manager: Arc<LogManager>,
}

impl ReplicaManager {
    pub(crate) fn new(
        base: &BaseComponents,
        config: ClusterConfig,
        router: Arc<Router>,
        disk: Arc<DiskMonitor>,
        factory: ReplicationFactory,
    ) -> Arc<Self> {
        let registry = Arc::new(Registry::default());
        let sessions =
            Arc::new(FetchSessions::new(Arc::clone(base.scheduler.executor()), Arc::clone(&registry), &config));
        Arc::new(Self {
            config,
            scheduler: Arc::clone(&base.scheduler),
            router,
            disk,
            factory,
            registry,
            controller_queues: Arc::default(),
            cache_budget: MemoryBudget::new(MAX_CACHED_BYTES),
            sessions,
            silence: Arc::default(),
            fetchers: Mutex::default(),
            active_nodes: Mutex::default(),
            reachable_nodes: Mutex::default(),
            log_manager: Arc::clone(&base.log_manager),
        })
    }

    pub(crate) const fn sessions(&self) -> &Arc<FetchSessions> {
        &self.sessions
    }

    /// Returns the detector of followers that have stopped responding to this node. Whenever that set changes,
    /// [`Self::apply_image`] must be called again.
    pub(crate) const fn silence(&self) -> &Arc<SilenceDetector> {
        &self.silence
    }

    /// Starts sending ISR changes and failures to the controller, verifying and repairing replicas, and watching
    /// followers.
    pub(crate) fn start(&self, controller: Arc<dyn ControllerChannel>) {
        #[cfg(feature = "tiering")]
        self.start_tier_claims(Arc::clone(&controller));
        let reporter = Reporter {
            executor: Arc::clone(self.scheduler.executor()),
            registry: Arc::clone(&self.registry),
            queues: Arc::clone(&self.controller_queues),
            controller,
            retry_backoff: self.config.retry_backoff,
        };
        reporter.start();
        let repairer = Repairer {
            node_id: self.scheduler.env().node_id(),
            executor: Arc::clone(self.scheduler.executor()),
            router: Arc::clone(&self.router),
            registry: Arc::clone(&self.registry),
            queues: Arc::clone(&self.controller_queues),
            request_timeout: self.config.disk_request_timeout(),
            unreachable: SortedSet::new(),
            downloads: SortedMap::new(),
        };
        let executor = self.scheduler.executor();
        executor.spawn(repairer.run()).detach();
        let queues = Arc::clone(&self.controller_queues);
        executor.spawn(verifier::verify_replicas(Arc::clone(executor), Arc::clone(&self.registry), queues)).detach();
        let watch_followers = Arc::clone(&self.silence).run(
            Arc::clone(executor),
            Arc::clone(&self.router),
            Arc::clone(&self.sessions),
            self.config.session_timeout,
        );
        executor.spawn(watch_followers).detach();
    }

    #[cfg(feature = "tiering")]
    fn start_tier_claims(&self, controller: Arc<dyn ControllerChannel>) {
        let claims = Arc::new(tier_claims::TierClaims {
            scheduler: Arc::clone(&self.scheduler),
            registry: Arc::clone(&self.registry),
            queues: Arc::clone(&self.controller_queues),
            controller,
            topics: Arc::clone(self.log_manager.topics()),
        });
        self.scheduler.executor().spawn(claims.run()).detach();
    }

    pub(crate) fn register_repair_handler(&self, router: &Router) {
        repairer::register_handlers(router, self.scheduler.executor(), &self.registry);
    }

    /// Adds a replica, which has no role until the next [`Self::apply_image`].
    pub(crate) fn create_replica(&self, topic_id: TopicId, partition: Partition) -> Arc<Replica> {
        let name = partition.name().clone();
        let executor = self.scheduler.executor();
        let id = PartitionId::new(topic_id, name.partition);
        let context = ReplicationContext::new(self.scheduler.env().node_id(), name, self.config.max_replica_lag);
        let replication = (self.factory.0)(&context);
        let queues = Arc::clone(&self.controller_queues);
        let cache_budget = Arc::clone(&self.cache_budget);
        let workers = self.scheduler.partition_workers();
        let replica = Arc::new(ClusterReplica::new(
            id,
            partition,
            replication,
            Arc::clone(executor),
            workers,
            cache_budget,
            queues,
        ));
        replica.connect_tier(self.log_manager.tier().map(|tier| Arc::clone(tier.gate())));
        let task = executor.spawn(Arc::clone(&replica).run());
        self.registry.insert(Arc::clone(&replica), task);
        if replica.partition().log_state().local_log_start > Offset::ZERO {
            // A producer can retry a batch that retention has deleted. Recovery cannot tell whether it has restored the
            // sequence numbers of such batches, so the repairer asks the other replicas for them.
            self.controller_queues.repairs.push(id);
        }
        Replica::in_cluster(replica)
    }

    /// Stops replicating a partition that is about to be closed. Never waits for the disk.
    pub(crate) fn remove_replica(&self, replica: &Replica) {
        if let Some(replica) = replica.cluster() {
            self.registry.remove(replica.id());
            replica.roles().stop();
        }
    }

    /// Makes each replica a leader or a follower, as `image` specifies. Blocks until the roles have changed, except
    /// those of stalled replicas.
    ///
    /// `node_epoch` (Kafka's broker epoch) is `None` if the image lacks this node's current registration. All replicas
    /// then resign: they stop leading and following.
    pub(crate) fn apply_image(&self, image: &MetadataImage, node_epoch: Option<NodeEpoch>) {
        self.registry.set_node_epoch(node_epoch);
        self.update_sessions(image);
        let active_nodes = active_nodes_in(image);
        let silent = self.silence.silent_followers();
        let reachable_nodes = active_nodes.iter().filter(|(node, _)| !silent.contains(node)).collect();
        let reachable_nodes = share_if_equal(&self.reachable_nodes, reachable_nodes);
        let active_nodes = share_if_equal(&self.active_nodes, active_nodes);
        let disk = self.disk.condition();

        // The nodes that replicate any partition that this node leads.
        let mut followers = SortedSet::<NodeId>::new();
        let mut changing = Vec::new();
        for replica in self.registry.replicas() {
            if node_epoch.is_none() {
                replica.roles().resign();
                continue;
            }
            let disk = disk.of(replica.partition().name());
            let Some(assignment) = self.assignment(image, replica.id(), &active_nodes, &reachable_nodes, disk) else {
                replica.roles().resign();
                continue;
            };
            if assignment.state.leader == Some(self.scheduler.env().node_id()) {
                followers.extend(&assignment.state.replicas);
            }
            if replica.roles().has_assignment(&assignment) {
                continue;
            }
            let fetcher = match assignment.state.leader {
                Some(leader) if leader != self.scheduler.env().node_id() => Some(self.fetcher(leader)),
                _ => None,
            };
            let outcome = replica.roles().start_role_change(RoleChange { assignment, fetcher });
            if outcome == RoleChangeOutcome::NeedsFinish {
                changing.push(replica);
            }
        }
        followers.retain(|node| *node != self.scheduler.env().node_id() && active_nodes.contains(*node));
        self.silence.set_followers(&followers);
        self.finish_role_changes(changing);
    }

    /// Tells the fetch sessions which nodes may fetch, and at which rates.
    fn update_sessions(&self, image: &MetadataImage) {
        let own_id = self.scheduler.env().node_id();
        let mut node_epochs = SortedMap::new();
        let mut rates = SortedMap::new();
        for node in image.nodes() {
            let id = node.registration.id;
            node_epochs.insert(id, node.epoch);
            let rate = throttle::configured_rate(image.settings(), own_id, id);
            let is_limited = rate < u64::MAX;
            if is_limited {
                rates.insert(id, rate);
            }
        }
        self.sessions.set_node_epochs(node_epochs);
        self.sessions.set_configured_rates(rates);
    }

    /// Decides which leaders are *stranded*: they have heard neither from a controller, nor from a follower that could
    /// replace them, since `no_controller_since`. That time is `None` if there is a controller.
    pub(crate) fn update_stranded_leaders(&self, no_controller_since: Option<MonotonicTime>) {
        for replica in self.registry.replicas() {
            replica.as_leader().update_stranded(no_controller_since);
        }
    }

    /// Passes the role changes to the partition workers, and waits until all have finished. Stops waiting if no change
    /// finishes within [`MAX_ROLE_CHANGE_WAIT`]. The remaining changes then continue in the background.
    fn finish_role_changes(&self, replicas: Vec<Arc<ClusterReplica>>) {
        let has_threads = self.scheduler.has_background_threads();
        let (sender, finished) = mpsc::channel();
        let mut jobs = Vec::new();
        for replica in replicas {
            // Without threads, change the role here, unless queued writes simulate a stalled disk.
            if !has_threads && !replica.io().writes.is_busy() {
                replica.roles().finish_role_change();
                continue;
            }
            let sender = sender.clone();
            let queue = Arc::clone(&replica.io().role_changes);
            jobs.push(queue.submit(move || {
                replica.roles().finish_role_change();
                // This fails if the wait has ended.
                let _ = sender.send(());
            }));
        }
        drop(sender);
        if has_threads {
            // Ends when all jobs have dropped their senders, or none has finished within the timeout.
            while let Ok(()) = finished.recv_timeout(MAX_ROLE_CHANGE_WAIT) {}
        }
        for job in jobs.into_iter().filter(|job| !job.is_finished()) {
            let topics = Arc::clone(self.log_manager.topics());
            self.scheduler.executor().spawn_detached(Box::pin(async move {
                job.await;
                // The metadata was published before this replica had its role. Wake the tasks that wait to lead the
                // partition, so that they check again.
                topics.notify_change();
            }));
        }
    }

    /// Returns the assignment of the local replica, or `None` if `image` has no replica of the partition on this node.
    fn assignment(
        &self,
        image: &MetadataImage,
        PartitionId { topic_id, index }: PartitionId,
        active_nodes: &Arc<ActiveNodes>,
        reachable_nodes: &Arc<ActiveNodes>,
        disk: ReplicaDisk,
    ) -> Option<Assignment> {
        let node_id = self.scheduler.env().node_id();
        let topic = image.topic_by_id(topic_id)?;
        let partition = image.partition(topic_id, index)?;
        if !partition.state.replicas.contains(&node_id) {
            return None;
        }
        Some(Assignment {
            node_id,
            state: partition.state.clone(),
            candidates: partition.candidates(),
            min_isr: topic.min_insync_replicas().min(topic.replication_factor()),
            accepted_loss_epoch: topic.accepted_loss_epoch(index),
            reassignment: partition.reassignment.clone(),
            pending_removal: partition.pending_removal(topic.min_insync_replicas() as usize),
            is_offline: partition.offline_replicas.contains(&node_id),
            disk,
            active_nodes: Arc::clone(active_nodes),
            reachable_nodes: Arc::clone(reachable_nodes),
            owned_tier: topic.owned_tier(),
        })
    }

    /// Returns the work queue of the fetcher for `leader`, starting the fetcher if needed.
    fn fetcher(&self, leader: NodeId) -> Arc<WorkQueue> {
        let mut fetchers = self.fetchers.lock();
        let queue = fetchers.entry(leader).or_insert_with(|| self.start_fetcher(leader));
        Arc::clone(queue)
    }

    /// Spawns a fetcher for `leader`, and returns its work queue.
    fn start_fetcher(&self, leader: NodeId) -> Arc<WorkQueue> {
        let executor = self.scheduler.executor();
        let changed = Arc::new(WorkQueue::default());
        let fetcher = ReplicaFetcher {
            node_id: self.scheduler.env().node_id(),
            leader,
            config: self.config.clone(),
            router: Arc::clone(&self.router),
            registry: Arc::clone(&self.registry),
            changed: Arc::clone(&changed),
            writes: PendingWrites::new(executor, self.config.max_fetch_wait),
        };
        executor.spawn(fetcher.run()).detach();
        changed
    }
}

fn active_nodes_in(image: &MetadataImage) -> ActiveNodes {
    let mut active_nodes = ActiveNodes::default();
    for node in image.nodes() {
        if node.is_active() {
            active_nodes.epochs.insert(node.registration.id, node.epoch.0);
        }
    }
    active_nodes
}

/// Stores `nodes` in `latest`, and returns them. If they are unchanged, the previous `Arc` is reused. Each replica can
/// then tell that from the address, without comparing the nodes.
fn share_if_equal(latest: &Mutex<Arc<ActiveNodes>>, nodes: ActiveNodes) -> Arc<ActiveNodes> {
    let mut latest = latest.lock();
    if **latest != nodes {
        *latest = Arc::new(nodes);
    }
    Arc::clone(&latest)
}
