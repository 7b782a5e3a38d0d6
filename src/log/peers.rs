//! The interface between the components of a node and the other nodes of its cluster.

use std::any::Any;
use std::sync::{Arc, Weak};

use crate::log::fetch::partition_client::PartitionClient;
use crate::log::fetch::read_service::ReadService;
use crate::log::group::client::{CoordinatorRoute, GroupClient};
use crate::log::group::coordinator::GroupCoordinator;
use crate::log::manager::retention::HoldingGroups;
use crate::log::manager::retention_loss::LossHistory;
use crate::log::metadata::controller_client::ControllerClient;
use crate::log::metadata::producer_ids::ProducerIdManager;
use crate::log::produce::{BatchSender, SenderOptions};
use crate::log::runtime::scheduler::NetworkPoller;
use crate::log::transaction::client::TransactionClient;
use crate::log::transaction::coordinator::TransactionMode;

/// Connects each component, as the node creates it, to its counterparts on other nodes. A standalone log has no peers.
pub(crate) trait Peers: Any + Send + Sync {
    /// Serves `reads` to the other nodes, and returns a client that reaches all leaders.
    fn connect_reads(&self, reads: &Arc<ReadService>) -> Arc<dyn PartitionClient>;

    /// Serves `groups` to the other nodes, and returns the route to all coordinators.
    fn connect_groups(
        &self,
        groups: &Arc<GroupCoordinator>,
        controller: &Arc<ControllerClient>,
    ) -> Box<dyn CoordinatorRoute>;

    /// Returns the route of transaction requests and markers to the other nodes.
    fn connect_transactions(&self, groups: &Arc<GroupCoordinator>) -> Box<dyn TransactionMode>;

    /// Appends the batches of producers on other nodes, and verifies their transactions with `transactions`.
    fn serve_appends(&self, transactions: &Arc<TransactionClient>);

    /// Creates a producer's sender.
    fn batch_sender(
        &self,
        transactions: &Arc<TransactionClient>,
        producer_ids: &Arc<ProducerIdManager>,
        options: SenderOptions,
    ) -> Arc<dyn BatchSender>;

    /// Creates retention's access to the groups that have holds. Their losses are recorded in `losses`.
    fn holding_groups(&self, groups: Arc<GroupClient>, losses: Arc<LossHistory>) -> Box<dyn HoldingGroups>;

    /// Starts to replace each block of ids before it runs out, so that producers can open while the controller is down.
    fn prefetch_producer_ids(&self, ids: Arc<ProducerIdManager>);

    /// Lets the clients and coordinators finish the work that needs other nodes, within the shutdown timeout.
    fn drain(&self);

    /// Returns the receiver of frames, which the scheduler runs.
    fn poller(&self) -> Weak<dyn NetworkPoller>;

    /// Returns the number of received frames that could not be decoded.
    fn malformed_frames(&self) -> u64;

    /// Returns the number of received frames with another cluster id, or an unknown protocol version or API.
    fn rejected_frames(&self) -> u64;

    /// Drops the components that it serves, fails the outstanding calls and closes the transport.
    fn shut_down(&self);
}
