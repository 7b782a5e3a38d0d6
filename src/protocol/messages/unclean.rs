//! Messages for unclean elections and their consequences. Kafka has no equivalents.

use crate::protocol::structs;
use crate::types::{LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, TopicId};

structs! {
    /// Asks a replica of an offline partition where its log ends (KIP-966).
    struct ReplicaLogInfoRequest {
        topic_id: TopicId,
        partition: u32,
        current_leader_epoch: LeaderEpoch,
    }

    struct ReplicaLogInfoResponse {
        /// The leader epoch of the last record, or `None` if the log is empty.
        last_epoch: Option<LeaderEpoch>,
        log_end_offset: Offset,
    }

    /// Asks the controller to make `node` the leader of an offline partition.
    struct ElectUncleanLeaderRequest {
        topic_id: TopicId,
        partition: u32,
        leader_epoch: LeaderEpoch,
        node: NodeId,
        node_epoch: u64,
        log_end_offset: Offset,
        /// `false` if an operator requested the election.
        is_automatic: bool,
    }

    struct ElectUncleanLeaderResponse {}

    /// Reports to the controller which offsets an unclean election may have lost.
    struct ReportLossRequest {
        topic_id: TopicId,
        partition: u32,
        /// The leader epoch that the unclean election started.
        epoch: LeaderEpoch,
        first_offset: Offset,
        end_offset: Option<Offset>,
    }

    struct ReportLossResponse {}

    /// Clears the offsets that were reported as lost for a partition, once an operator has acknowledged the loss.
    struct AcknowledgeLossRequest {
        topic_id: TopicId,
        partition: u32,
        /// The leader epoch that the unclean election started.
        epoch: LeaderEpoch,
    }

    struct AcknowledgeLossResponse {}

    /// Asks a transaction coordinator about a transaction that is open in a partition.
    struct ResolveTransactionRequest {
        /// The coordinator's partition of `__transaction_state`.
        state_partition: u32,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        topic: String,
        partition: u32,
    }

    struct ResolveTransactionResponse {
        /// Whether the coordinator has yet to end the transaction.
        is_pending: bool,
        /// Whether the coordinator knows that the transaction was committed.
        is_committed: bool,
    }
}
