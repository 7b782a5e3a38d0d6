//! Messages for elections that compare logs, and for the consequences of unclean ones. Kafka has no equivalents.
//!
//! If no running replica of a partition is known to have all committed records, the replicas describe their logs, and
//! the controller elects the most complete one. The election is *unclean* if committed records may be lost. The lost
//! offsets are then reported to the controller, which keeps them until an operator acknowledges the loss.

use crate::ids::NodeEpoch;
use crate::protocol::structs;
use crate::types::{LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, TopicId};

structs! {
    /// Asks a node to describe its replicas of offline partitions (KIP-966).
    struct ReplicaLogInfoRequest {
        /// The node responds once it has applied this metadata version. By then it has stopped fetching from the
        /// partitions' previous leaders.
        metadata_version: u64,
        partitions: Vec<OfflinePartition>,
    }

    struct OfflinePartition {
        topic_id: TopicId,
        partition: u32,
    }

    struct ReplicaLogInfoResponse {
        /// The logs of the requested partitions, except for those that the node cannot use.
        logs: Vec<ReplicaLogInfo>,
    }

    struct ReplicaLogInfo {
        topic_id: TopicId,
        partition: u32,
        node: NodeId,
        node_epoch: NodeEpoch,
        /// The leader epoch in which the partition is offline.
        leader_epoch: LeaderEpoch,
        /// The latest leader epoch for which the log has every record that was committed in earlier epochs.
        caught_up_epoch: Option<LeaderEpoch>,
        log_end_offset: Offset,
        high_watermark: Offset,
        is_corrupt: bool,
    }

    /// Asks the controller to compare the logs of offline partitions, and to elect their leaders.
    struct ElectByLogsRequest {
        logs: Vec<ReplicaLogInfo>,
        /// Whether an operator has requested an unclean election.
        accepts_loss: bool,
    }

    struct ElectByLogsResponse {}

    /// Reports that the leader of `leader_epoch` lacks committed records that the sender has.
    struct ReportDivergenceRequest {
        topic_id: TopicId,
        partition: u32,
        leader_epoch: LeaderEpoch,
        first_offset: Offset,
        end_offset: Offset,
    }

    struct ReportDivergenceResponse {}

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
        /// The transactional id of a pending transaction.
        transactional_id: String [tag 0],
    }
}
