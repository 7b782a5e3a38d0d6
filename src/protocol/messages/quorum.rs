//! Messages that run, describe and change the metadata quorum.

use bytes::Bytes;

use crate::error::Error;
use crate::ids::{DirectoryId, IncarnationId, MetadataLogId, NodeEpoch};
use crate::protocol::structs;
use crate::types::{LeaderEpoch, NodeId, Offset};

structs! {
    /// Carries an opaque message from one member of the quorum to another.
    ///
    /// The recipient first checks that its metadata log has the same history as the sender's. If it has not reached the
    /// sender's `position`, it may be unable to tell. It then drops the message, and responds with its own position.
    /// The sender checks that position against its own history, and sends the message again with `checked_position`.
    struct QuorumMessageRequest {
        message: Bytes,
        /// The latest committed metadata that the sender has seen.
        position: QuorumPosition,
        /// The `position_to_check` from the previous response, once the sender has found no conflict with it.
        checked_position: Option<QuorumPosition> [tag 10000],
    }

    struct QuorumMessageResponse {
        error: Option<Error>,
        /// Set if the recipient has dropped the message, because it is too far behind to check the sender's position.
        position_to_check: Option<QuorumPosition> [tag 10000],
    }

    /// A metadata version, and the incarnation id of the controller that was elected last at that version.
    struct QuorumPosition {
        version: u64,
        incarnation_id: IncarnationId,
    }

    /// The last state of the quorum that the sender knows.
    struct QuorumState {
        /// The random id of the cluster's metadata log.
        log_id: Option<MetadataLogId>,
        /// The leader of the quorum in `epoch`. If `epoch` is 0, no leader is known and this is an arbitrary voter.
        controller: NodeId,
        /// Whether the sender is the active controller, or is in contact with it.
        is_active: bool,
        epoch: LeaderEpoch,
        high_watermark: Offset,
        voters: Vec<QuorumReplica>,
        learners: Vec<QuorumReplica>,
        /// The nodes that an operator has removed from the quorum.
        removed_voters: Vec<NodeId> [tag 10000],
    }

    struct QuorumReplica {
        node_id: NodeId,
        directory_id: Option<DirectoryId>,
        /// The index after the last entry that the replica has acknowledged.
        end_index: Option<Offset>,
    }

    /// Asks which node is the active controller. It can be sent to any node.
    struct FindControllerRequest {
        /// The address that the sender advertises, if it is searching for the controller.
        address: Option<String> [tag 10000],
    }

    struct FindControllerResponse {
        quorum: QuorumState,
        /// The directory id of the responding node's metadata log, if it has one.
        directory_id: Option<DirectoryId>,
        /// The latest quorum epoch in the responding node's metadata log.
        member_epoch: Option<LeaderEpoch>,
        /// The addresses that the responding node knows. The sender may need them to reach the controller.
        addresses: Vec<NodeAddress> [tag 10000],
        /// The nodes that have recently asked the responding node for the controller, while it knew none either.
        searching_nodes: Vec<SearchingNode> [tag 10001],
    }

    struct SearchingNode {
        node_id: NodeId,
        /// The address in the node's request. It may not be registered yet.
        address: String,
    }

    struct NodeAddress {
        node_id: NodeId,
        /// The node epoch of the registration that has this address.
        node_epoch: NodeEpoch,
        address: String,
    }

    /// Prepares a node for joining the quorum: asks it to create its own copy of the metadata log, unless it has one.
    struct JoinQuorumRequest {}

    struct JoinQuorumResponse {
        directory_id: DirectoryId,
    }

    /// Asks the controller to add a node to the voters, or to remove it.
    struct ChangeVotersRequest {
        node_id: NodeId,
        is_removal: bool,
        /// Whether to ignore the request if the node is not in the quorum. A voter that rejoins after losing its
        /// metadata log sets this, so that it does not add itself back after an operator has removed it.
        only_if_member: bool,
    }

    struct ChangeVotersResponse {
        /// Whether the change has taken effect. If not, the request must be repeated.
        is_complete: bool,
        quorum: QuorumState,
    }
}
