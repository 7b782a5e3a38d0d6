//! The interface between the components of a node and the other nodes of its cluster.
//!
//! The `log` layer must not depend on the `cluster` layer, so `cluster` implements [`Peers`] and passes it to the
//! `Node`. As the node creates each component, it calls the matching method. A method *serves* a component by
//! registering it as the handler for requests from other nodes.

use std::any::Any;
use std::sync::{Arc, Weak};

use crate::controller::client::ControllerClient;
use crate::controller::producer_ids::ProducerIdManager;
use crate::directory::retention_loss::LossHistory;
use crate::group::client::{CoordinatorRoute, GroupClient};
use crate::group::coordinator::GroupCoordinator;
use crate::node::fetch::partition_client::PartitionClient;
use crate::node::fetch::read_service::ReadService;
use crate::node::produce::{BatchSender, SenderOptions};
use crate::node::retention_holds::HoldingGroups;
use crate::runtime::scheduler::NetworkPoller;
use crate::transaction::client::TransactionClient;
use crate::transaction::coordinator::TransactionMode;

/// Connects each component, as the node creates it, to its counterparts on other nodes. A standalone log has no peers.
pub(crate) trait Peers: Any + Send + Sync {
    /// Serves `reads` to the other nodes, and returns a client that sends each query to the leader of its partition.
    fn connect_reads(&self, reads: &Arc<ReadService>) -> Arc<dyn PartitionClient>;

    /// Serves `groups` to the other nodes, and returns the route that takes each request to the coordinator of its
    /// group.
    fn connect_groups(
        &self,
        groups: &Arc<GroupCoordinator>,
        controller: &Arc<ControllerClient>,
    ) -> Box<dyn CoordinatorRoute>;

    /// Returns the component that sends transaction requests to their coordinators, and markers to partition leaders.
    fn connect_transactions(&self, groups: &Arc<GroupCoordinator>) -> Box<dyn TransactionMode>;

    /// Starts to accept batches from producers on other nodes. Their transactions are verified with `transactions`.
    fn serve_appends(&self, reads: &Arc<ReadService>, transactions: &Arc<TransactionClient>);

    /// Creates the component that sends one producer's batches to the partition leaders.
    fn batch_sender(
        &self,
        reads: &Arc<ReadService>,
        transactions: &Arc<TransactionClient>,
        producer_ids: &Arc<ProducerIdManager>,
        options: SenderOptions,
    ) -> Arc<dyn BatchSender>;

    /// Creates the component through which retention gets the committed offsets of the groups in a topic's
    /// `hold_for_groups`. If retention deletes records that such a group has not read, that is recorded in `losses`.
    fn holding_groups(&self, groups: Arc<GroupClient>, losses: Arc<LossHistory>) -> Box<dyn HoldingGroups>;

    /// Starts a task that requests the next block of producer ids before the current one runs out, so that producers
    /// can open while the controller is down.
    fn prefetch_producer_ids(&self, ids: Arc<ProducerIdManager>);

    /// Lets the clients and coordinators finish the work that needs other nodes, unless those do not respond.
    fn drain(&self);

    /// Returns the component that receives frames from the transport. The scheduler runs it.
    fn poller(&self) -> Weak<dyn NetworkPoller>;

    /// Returns the number of received frames that could not be decoded.
    fn malformed_frames(&self) -> u64;

    /// Returns the number of received frames with another cluster id, or an unknown protocol version or API.
    fn rejected_frames(&self) -> u64;

    /// Drops the served components, fails the outstanding calls and closes the transport.
    fn shut_down(&self);
}
