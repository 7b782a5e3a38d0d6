//! Connects the components of a node to the router.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::clients::produce::ProduceClient;
use super::clients::reads::ReadClient;
use super::rpc::handlers;
use super::rpc::handlers::produce::ProduceHandler;
use super::rpc::router::Router;
use super::transaction::routing::ClusterTransactions;
use crate::log::fetch::partition_client::RemoteReads;
use crate::log::fetch::read_service::ReadService;
use crate::log::group::client::RemoteGroups;
use crate::log::group::coordinator::GroupCoordinator;
use crate::log::manager::local_topics::LocalTopics;
use crate::log::metadata::cache::MetadataCache;
use crate::log::peers::Peers;
use crate::log::produce::{BatchSender, LeaderAppender};
use crate::log::runtime::environment::Environment;
use crate::log::runtime::scheduler::{NetworkPoller, Scheduler};
use crate::log::transaction::coordinator::TransactionMode;
use crate::types::Acks;

/// Registers the handlers of each component, and creates its client.
pub(super) struct ClusterPeers {
    pub(super) env: Arc<Environment>,
    pub(super) scheduler: Arc<Scheduler>,
    pub(super) router: Arc<Router>,
    pub(super) metadata: Arc<MetadataCache>,
    pub(super) topics: Arc<LocalTopics>,
    pub(super) request_timeout: Duration,
}

impl Peers for ClusterPeers {
    fn connect_reads(&self, reads: &Arc<ReadService>) -> Box<dyn RemoteReads> {
        handlers::fetch::register(&self.router, reads);
        Box::new(ReadClient {
            env: Arc::clone(&self.env),
            executor: Arc::clone(self.scheduler.executor()),
            router: Arc::clone(&self.router),
            topics: Arc::clone(&self.topics),
        })
    }

    fn connect_groups(&self, groups: &Arc<GroupCoordinator>) -> Arc<dyn RemoteGroups> {
        handlers::groups::register(&self.router, groups);
        Arc::clone(&self.router) as _
    }

    fn connect_transactions(&self, groups: &Arc<GroupCoordinator>) -> Box<dyn TransactionMode> {
        Box::new(ClusterTransactions::new(
            Arc::clone(&self.env),
            Arc::clone(self.scheduler.executor()),
            Arc::clone(&self.router),
            Arc::clone(&self.metadata),
            Arc::clone(&self.topics),
            Arc::clone(groups),
        ))
    }

    fn serve_appends(&self, appender: LeaderAppender) {
        let handler = ProduceHandler {
            node: self.env.node_id(),
            executor: Arc::clone(self.scheduler.executor()),
            topics: Arc::clone(&self.topics),
            appender,
        };
        handler.register(&self.router);
    }

    fn batch_sender(
        &self,
        appender: LeaderAppender,
        acks: Acks,
        transactional_id: Option<&str>,
    ) -> Box<dyn BatchSender> {
        let executor = Arc::clone(self.scheduler.executor());
        let router = Arc::clone(&self.router);
        let transactional_id = transactional_id.map(Arc::from);
        Box::new(ProduceClient::new(executor, router, appender, self.request_timeout, acks, transactional_id))
    }

    fn poller(&self) -> Weak<dyn NetworkPoller> {
        Arc::downgrade(&self.router) as _
    }

    fn malformed_frames(&self) -> u64 {
        self.router.malformed_frames()
    }

    fn rejected_frames(&self) -> u64 {
        self.router.rejected_frames()
    }

    fn shut_down(&self) {
        self.router.shut_down();
    }
}

/// Gives the tests of the handlers a router on which to call them.
#[cfg(all(test, not(loom)))]
pub(super) mod testing {
    use std::any::Any;

    use super::{Arc, ClusterPeers, Environment, Router};
    use crate::cluster::transport::InProcessNetwork;
    use crate::log::node::Node;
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
