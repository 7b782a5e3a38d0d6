//! Connects the components of a node to the other nodes of its cluster.
//!
//! The `log` layer knows nothing about the network. It calls the [`Peers`] trait as it creates each component, such as
//! the group coordinator. This implementation registers the component's request handlers with the [`Router`], which
//! carries requests between nodes, and returns a client that reaches the same component on any node.

use std::sync::{Arc, Weak};

use super::clients::flow_control::FlowControl;
use super::clients::group_route::ClusterRoute;
use super::clients::partitions::ClusterPartitionClient;
use super::clients::previous_members;
use super::clients::produce::ProduceClient;
use super::clients::reads::ReadClient;
use super::clients::retention_holds::ClusterHoldingGroups;
use super::clients::send_window::SendContext;
use super::process::LocalProcess;
use super::rpc::handlers;
use super::rpc::handlers::produce::{Continuations, ProduceHandler, StalledCalls};
use super::rpc::router::Router;
use super::transaction::routing::ClusterTransactions;
use crate::cluster::rpc::appender::LeaderAppender;
use crate::cluster::transaction::marker_channel::MarkerChannel;
use crate::config::ClusterConfig;
use crate::controller::client::{ControllerClient, Membership};
use crate::controller::producer_ids::ProducerIdManager;
use crate::directory::local_topics::LocalTopics;
use crate::directory::retention_loss::LossHistory;
use crate::group::client::{CoordinatorRoute, GroupClient};
use crate::group::coordinator::GroupCoordinator;
use crate::metadata::cache::MetadataCache;
use crate::node::fetch::partition_client::PartitionClient;
use crate::node::fetch::read_service::ReadService;
use crate::node::peers::Peers;
use crate::node::produce::{BatchSender, SenderOptions};
use crate::node::retention_holds::HoldingGroups;
use crate::partition::DecompressionSlots;
use crate::runtime::scheduler::{NetworkPoller, Scheduler};
use crate::transaction::client::TransactionClient;
use crate::transaction::coordinator::TransactionMode;

/// Registers the handlers of each component, and creates its client.
pub(super) struct ClusterPeers {
    pub(super) scheduler: Arc<Scheduler>,
    pub(super) router: Arc<Router>,
    pub(super) flow_control: Arc<FlowControl>,
    pub(super) metadata: Arc<MetadataCache>,
    pub(super) topics: Arc<LocalTopics>,
    pub(super) member: Arc<dyn Membership>,
    pub(super) process: Arc<LocalProcess>,
    pub(super) config: ClusterConfig,
    pub(super) decompression_slots: Arc<DecompressionSlots>,
}

impl ClusterPeers {
    fn appender(&self, reads: &Arc<ReadService>, transactions: &Arc<TransactionClient>) -> LeaderAppender {
        let decompression_slots = Arc::clone(&self.decompression_slots);
        LeaderAppender { reads: Arc::clone(reads), transactions: Arc::clone(transactions), decompression_slots }
    }
}

impl Peers for ClusterPeers {
    fn connect_reads(&self, reads: &Arc<ReadService>) -> Arc<dyn PartitionClient> {
        handlers::fetch::register(&self.router, self.scheduler.env(), reads);
        handlers::log_start::register(&self.router, reads);
        let client = ReadClient { local: Arc::clone(reads), router: Arc::clone(&self.router) };
        Arc::new(ClusterPartitionClient { config: self.config.clone(), reads: Arc::new(client) })
    }

    fn connect_groups(
        &self,
        groups: &Arc<GroupCoordinator>,
        controller: &Arc<ControllerClient>,
    ) -> Box<dyn CoordinatorRoute> {
        handlers::groups::register(&self.router, groups);
        let release =
            previous_members::release(Arc::clone(&self.router), Arc::clone(groups), Arc::clone(&self.process));
        self.scheduler.executor().spawn(release).detach();
        Box::new(ClusterRoute {
            scheduler: Arc::clone(&self.scheduler),
            router: Arc::clone(&self.router),
            controller: Arc::clone(controller),
            coordinator: Arc::clone(groups),
            leaves: Arc::default(),
            process: Arc::clone(&self.process),
            config: self.config.clone(),
        })
    }

    fn connect_transactions(&self, groups: &Arc<GroupCoordinator>) -> Box<dyn TransactionMode> {
        let markers = Arc::new(MarkerChannel {
            router: Arc::clone(&self.router),
            topics: Arc::clone(&self.topics),
            groups: Arc::clone(groups),
        });
        Box::new(ClusterTransactions { metadata: Arc::clone(&self.metadata), markers })
    }

    fn serve_appends(&self, reads: &Arc<ReadService>, transactions: &Arc<TransactionClient>) {
        let handler = ProduceHandler {
            node: self.scheduler.env().node_id(),
            executor: Arc::clone(self.scheduler.executor()),
            appender: self.appender(reads, transactions),
            continuations: Continuations::new(&self.router),
            stalled_calls: StalledCalls::default(),
        };
        handler.register(&self.router);
        self.flow_control.serve_echoes();
    }

    fn batch_sender(
        &self,
        reads: &Arc<ReadService>,
        transactions: &Arc<TransactionClient>,
        producer_ids: &Arc<ProducerIdManager>,
        options: SenderOptions,
    ) -> Arc<dyn BatchSender> {
        let router = Arc::clone(&self.router);
        let timeout = self.config.request_timeout;
        let transactional_id = options.transaction.as_ref().map(|transaction| transaction.transactional_id().into());
        let appender = self.appender(reads, transactions);
        let client = ProduceClient::new(router, appender, timeout, options.acks, transactional_id);
        Arc::new(SendContext {
            env: Arc::clone(self.scheduler.env()),
            executor: Arc::clone(self.scheduler.executor()),
            topics: Arc::clone(&self.topics),
            producer_ids: Arc::clone(producer_ids),
            flow_control: Arc::clone(&self.flow_control),
            client,
            options,
        })
    }

    fn holding_groups(&self, groups: Arc<GroupClient>, losses: Arc<LossHistory>) -> Box<dyn HoldingGroups> {
        let executor = Arc::clone(self.scheduler.executor());
        Box::new(ClusterHoldingGroups::new(Arc::clone(&self.topics), groups, executor, losses))
    }

    fn prefetch_producer_ids(&self, ids: Arc<ProducerIdManager>) {
        let env = Arc::clone(self.scheduler.env());
        let executor = Arc::clone(self.scheduler.executor());
        let member = Arc::clone(&self.member);
        let retry_backoff = self.config.retry_backoff;
        let prefetch = async move {
            while env.check_open().is_ok() {
                ids.until_block_is_low().await;
                if let Ok(block) = member.allocate_producer_ids(env.api_deadline()).await {
                    ids.replace_block(block);
                }
                executor.sleep(retry_backoff).await;
            }
        };
        self.scheduler.executor().spawn(prefetch).detach();
    }

    fn drain(&self) {
        self.scheduler.drain(self.config.shutdown_timeout);
    }

    fn poller(&self) -> Weak<dyn NetworkPoller> {
        Arc::downgrade(&self.router) as _
    }

    fn malformed_frames(&self) -> u64 {
        self.router.endpoint().malformed_frames()
    }

    fn rejected_frames(&self) -> u64 {
        self.router.endpoint().rejected_frames()
    }

    fn shut_down(&self) {
        self.router.shut_down();
    }
}

/// Gives the tests of the handlers a router on which to call them.
#[cfg(all(test, not(loom)))]
pub(super) mod testing {
    use std::any::Any;

    use super::{Arc, ClusterPeers, Router};
    use crate::cluster::transport::InProcessNetwork;
    use crate::node::Node;
    use crate::runtime::environment::Environment;
    use crate::storage::MemoryStorage;

    /// Returns the router of a node in a cluster.
    pub(crate) fn router_of(node: &Node) -> &Router {
        let peers: &dyn Any = node.peers().unwrap();
        &peers.downcast_ref::<ClusterPeers>().unwrap().router
    }

    /// Creates a router without handlers on the executor of a standalone node.
    pub(crate) fn new_router(node: &Node) -> Arc<Router> {
        let id = node.env().node_id();
        let env =
            Environment::new(id, None, "/log".into(), MemoryStorage::new(0).shared(), Arc::clone(node.clock()), 7);
        let transport = Arc::new(InProcessNetwork::new().join(id));
        Router::new(Arc::new(env), Arc::clone(node.scheduler().executor()), transport)
    }
}
