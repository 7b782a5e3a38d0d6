//! Delivers producers' batches to the leaders of their partitions.
//!
//! In a cluster, a producer's [`BatchSender`] passes each batch to the `LeaderAppender` of the leading node, either
//! directly or in a request. In a standalone log, the producer calls a [`StandaloneLeader`].

mod sender;
mod standalone;
mod unseen_failures;

pub(crate) use sender::{
    Acknowledgement, BatchSender, ClosedBatch, MAX_IN_FLIGHT, NetworkLoad, PartitionSender, ProducerTransaction,
    Readiness, SenderOptions,
};
pub(crate) use standalone::{StandaloneLeader, WeakLeader};
pub(crate) use unseen_failures::{FailureKey, UnseenFailures};
