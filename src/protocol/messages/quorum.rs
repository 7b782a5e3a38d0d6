//! Messages that run, describe and change the metadata quorum.

use bytes::Bytes;

use crate::error::Error;
use crate::protocol::structs;
use crate::types::{LeaderEpoch, NodeId, Offset};

structs! {
    struct QuorumMessageRequest {
        message: Bytes,
    }

    struct QuorumMessageResponse {
        error: Option<Error>,
    }

    /// The last state of the quorum that the sender knows.
    struct QuorumState {
        log_id: Option<[u8; 16]>,
        /// The leader of `epoch`. In epoch 0, any voter.
        controller: NodeId,
        /// Whether the sender is the active controller, or is in contact with it.
        is_active: bool,
        epoch: LeaderEpoch,
        high_watermark: Offset,
        voters: Vec<QuorumReplica>,
        learners: Vec<QuorumReplica>,
    }

    struct QuorumReplica {
        node_id: NodeId,
        directory_id: Option<[u8; 16]>,
        end_index: Option<Offset>,
    }

    /// Any node answers this request.
    struct FindControllerRequest {}

    struct FindControllerResponse {
        quorum: QuorumState,
        /// The identity and the epoch of the sender's own metadata log, if it has one.
        directory_id: Option<[u8; 16]>,
        member_epoch: Option<LeaderEpoch>,
    }

    /// Asks a node to create a metadata log, unless it has one.
    struct JoinQuorumRequest {}

    struct JoinQuorumResponse {
        directory_id: [u8; 16],
    }

    struct ChangeVotersRequest {
        node_id: NodeId,
        is_removal: bool,
        /// Set by a node that replaces its lost identity, so that it cannot undo its removal.
        only_if_member: bool,
    }

    struct ChangeVotersResponse {
        /// If not set, the request must be repeated.
        is_complete: bool,
        quorum: QuorumState,
    }
}
