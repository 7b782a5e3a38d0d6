//! Errors about transactions.

use std::time::Duration;

use super::ErrorKind;
use crate::types::ProducerId;

/// The reason for an [`Error::Transaction`](super::Error::Transaction).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionError {
    /// The transactional id has expired (after 7 days without use) or maps to a different producer id. Open a new
    /// producer.
    #[error("transactional id {id:?} has expired or belongs to another producer id; open a new producer")]
    #[doc(alias = "INVALID_PRODUCER_ID_MAPPING")]
    #[non_exhaustive]
    InvalidProducerIdMapping {
        /// The transactional id.
        id: String,
    },
    /// The markers of the previous transaction with this transactional id are still being written.
    ///
    /// If the error persists, one of that transaction's partitions is poisoned. Find it with
    /// [`Partition::poison_cause`](crate::Partition::poison_cause) and recover it with
    /// `Log::reopen_partition`.
    #[error("the previous transaction is still completing; retry, and reopen any poisoned partition that it wrote to")]
    #[doc(alias = "CONCURRENT_TRANSACTIONS")]
    ConcurrentTransactions,
    /// The transaction exceeded its timeout and was aborted (Kafka: `transaction.timeout.ms`).
    #[error("the transaction of {id:?} exceeded its `transaction_timeout` of {timeout:?} and was aborted")]
    #[non_exhaustive]
    TransactionTimedOut {
        /// The transactional id.
        id: String,
        /// The transaction timeout.
        timeout: Duration,
    },
    /// The transaction was aborted or had already ended. Its unwritten records are discarded.
    #[error("the transaction was aborted or has already ended; begin a new one")]
    TransactionAborted,
    /// The operation is not allowed in the current transaction state. Nothing was written.
    #[error("invalid transaction state: {reason}")]
    #[non_exhaustive]
    InvalidTransactionState {
        /// A description of the problem.
        reason: &'static str,
    },
    /// A newer transaction coordinator has already written a marker for the producer. Nothing was written.
    #[error("coordinator epoch {epoch} is fenced by coordinator epoch {current}, for producer {}", producer_id.0)]
    #[non_exhaustive]
    CoordinatorFenced {
        /// The producer id.
        producer_id: ProducerId,
        /// The epoch of the fenced coordinator.
        epoch: i32,
        /// The current coordinator epoch.
        current: i32,
    },
    /// All producer ids up to 2^63 - 1 have been allocated.
    #[error("producer ids are exhausted")]
    ProducerIdsExhausted,
}

impl TransactionError {
    pub(super) fn kind(&self) -> ErrorKind {
        match self {
            Self::ConcurrentTransactions => ErrorKind::Retriable,
            Self::InvalidProducerIdMapping { .. }
            | Self::TransactionTimedOut { .. }
            | Self::TransactionAborted
            | Self::InvalidTransactionState { .. }
            | Self::CoordinatorFenced { .. }
            | Self::ProducerIdsExhausted => ErrorKind::NonRetriable,
        }
    }
}
