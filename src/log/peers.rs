//! The interface between the components of a node and the other nodes of its cluster.

use std::any::Any;
use std::sync::{Arc, Weak};

use crate::log::fetch::partition_client::RemoteReads;
use crate::log::fetch::read_service::ReadService;
use crate::log::group::client::RemoteGroups;
use crate::log::group::coordinator::GroupCoordinator;
use crate::log::produce::{BatchSender, LeaderAppender};
use crate::log::runtime::scheduler::NetworkPoller;
use crate::log::transaction::coordinator::TransactionMode;
use crate::types::Acks;

/// Connects each component, as the node creates it, to its counterparts on other nodes. A standalone log has no peers.
pub(crate) trait Peers: Any + Send + Sync {
    /// Serves `reads` to the other nodes, and returns the client of theirs.
    fn connect_reads(&self, reads: &Arc<ReadService>) -> Box<dyn RemoteReads>;

    /// Serves `groups` to the other nodes, and returns the client of their coordinators.
    fn connect_groups(&self, groups: &Arc<GroupCoordinator>) -> Arc<dyn RemoteGroups>;

    /// Returns the route of transaction requests and markers to the other nodes.
    fn connect_transactions(&self, groups: &Arc<GroupCoordinator>) -> Box<dyn TransactionMode>;

    /// Passes the batches of producers on other nodes to `appender`.
    fn serve_appends(&self, appender: LeaderAppender);

    /// Creates a producer's sender, which uses `appender` for the partitions that this node leads.
    fn batch_sender(
        &self,
        appender: LeaderAppender,
        acks: Acks,
        transactional_id: Option<&str>,
    ) -> Box<dyn BatchSender>;

    /// Returns the receiver of frames, which the scheduler runs.
    fn poller(&self) -> Weak<dyn NetworkPoller>;

    /// Returns the number of received frames that could not be decoded.
    fn malformed_frames(&self) -> u64;

    /// Returns the number of received frames with another cluster id, or an unknown protocol version or API.
    fn rejected_frames(&self) -> u64;

    /// Drops the components that it serves, fails the outstanding calls and closes the transport.
    fn shut_down(&self);
}
