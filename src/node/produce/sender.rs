//! The interface through which a producer reaches the leaders of a cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::partition::AppendCondition;
use crate::record::builder::BatchBuilder;
use crate::state_machine::ProducerIdentity;
use crate::types::{Acks, Offset, ProducerId, Timestamp, TopicId, TopicPartition};
use crate::util::sync::Notify;

/// Sends one producer's batches to their leaders in the background.
pub(crate) trait BatchSender: Send + Sync {
    /// Creates the sender for one partition.
    fn for_partition(self: Arc<Self>, topic_id: TopicId, partition: TopicPartition) -> Arc<dyn PartitionSender>;

    /// Calls `send`, and lets the batches that it sends share requests. It must not wait for their results.
    fn send_together(&self, send: &mut dyn FnMut());
}

/// Sends one producer's batches for one partition, and completes them in order.
pub(crate) trait PartitionSender: Send + Sync {
    /// Sends a batch after all earlier ones, and retries until `deadline`. Never waits for another node.
    fn send(self: Arc<Self>, batch: Box<dyn ClosedBatch>, deadline: MonotonicTime) -> NetworkLoad;

    /// Stops sending, and fails the batches that are not acknowledged.
    fn fail_all(&self, error: &Error);

    /// Returns the number of records in the batches that are not complete.
    fn pending_records(&self) -> usize;

    fn readiness(&self) -> Readiness;

    /// Returns `true` if the application should wait for the network before it sends more. An unavailable partition is
    /// not overloaded.
    fn is_overloaded(&self) -> bool;

    /// Fires when a batch completes, and when the [`Readiness`] changes.
    fn progressed(&self) -> &Notify;
}

/// The state of a partition's links after a batch has been queued.
pub(crate) struct NetworkLoad {
    /// See [`PartitionSender::is_overloaded`].
    pub(crate) is_overloaded: bool,
    /// The size above which a batch would occupy the links for too long.
    pub(crate) max_batch_bytes: usize,
}

/// The maximum number of batches in flight. A leader deduplicates only this many recent batches of each producer.
pub(crate) const MAX_IN_FLIGHT: usize = 5;

/// What a [`PartitionSender`] would do with another batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// All earlier batches are complete.
    Idle,
    /// The batch would be sent while earlier ones are in flight. The latest acknowledgement took `latency`.
    CanPipeline { latency: Duration },
    /// The batch would wait for earlier ones.
    Blocked,
}

/// A batch that takes no more records.
pub(crate) trait ClosedBatch: Send {
    fn builder(&mut self) -> &mut BatchBuilder;

    /// Returns the encoded batch without copying it. The result keeps the batch's whole buffer allocated.
    fn share(&mut self) -> Result<Bytes>;

    /// Returns the batch's condition if it belongs to an appender.
    fn condition(&self) -> Option<AppendCondition>;

    /// Frees the batch's memory, and reports its final result.
    fn complete(self: Box<Self>, result: Result<Acknowledgement>);
}

/// The position of an acknowledged batch. For a duplicate, this is the position of the original batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acknowledgement {
    pub(crate) base_offset: Offset,
    /// The timestamp of all records in the batch, if the topic uses `LogAppendTime`.
    pub(crate) append_time: Option<Timestamp>,
}

/// Describes the producer of a [`BatchSender`].
pub(crate) struct SenderOptions {
    pub(crate) acks: Acks,
    /// Set if the producer is idempotent but not transactional.
    pub(crate) producer_id: Option<ProducerId>,
    /// Set if the producer is transactional.
    pub(crate) transaction: Option<Arc<dyn ProducerTransaction>>,
}

/// The current transaction of a producer.
pub(crate) trait ProducerTransaction: Send + Sync {
    fn transactional_id(&self) -> &str;

    /// Records that a batch is about to be sent, and returns its producer id and epoch. Fails unless the transaction is
    /// open.
    fn prepare_send(&self) -> Result<ProducerIdentity>;
}
