//! Appends batches to the partitions that this node leads. They come from producers on this node, from producers on
//! other nodes, and from Kafka clients. All arrive as bytes. Those from elsewhere are *untrusted* until decoded.
//!
//! Before the first batch of a transaction is appended to a partition, the transaction coordinator must *verify* that
//! the partition belongs to the transaction (KIP-890). Meanwhile, the partition holds a *verification guard* for the
//! producer. A transaction marker clears the guard, so the batch is rejected if its transaction has ended.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::conditions::Mismatch;
use crate::clock::MonotonicTime;
use crate::directory::replica::Replica;
use crate::error::{Error, Result};
use crate::node::fetch::read_service::{PartitionQuery, ReadService};
use crate::node::produce::Acknowledgement;
use crate::partition::{
    AppendCondition, AppendInfo, AppendOrigin, AppendPreconditions, DecompressionSlots, GivenTimestamps, LocalBatch,
    Partition, ValidatedBatch,
};
use crate::record::control::TransactionVersion;
use crate::record::header::BatchHeader;
use crate::record::rewrite::recompression::Recompression;
use crate::runtime::executor::BoxFuture;
use crate::runtime::job_queue::Job;
use crate::state_machine::ProducerIdentity;
use crate::transaction::client::TransactionClient;
use crate::types::{Acks, LeaderEpoch, Sequence, TopicId};

/// Validates and appends batches, verifies their transactions, and waits for the required acknowledgement.
///
/// The partition's worker appends the batches of this crate's producers, in order. A batch that starts a transaction in
/// its partition first waits for the transaction coordinator. For Kafka clients, see [`super::kafka_append`].
#[derive(Clone)]
pub(crate) struct LeaderAppender {
    pub(crate) reads: Arc<ReadService>,
    pub(crate) transactions: Arc<TransactionClient>,
    pub(crate) decompression_slots: Arc<DecompressionSlots>,
}

/// The conditions of an append.
#[derive(Clone, Debug)]
pub(crate) struct AppendOptions {
    pub(crate) acks: Acks,
    pub(crate) transactional_id: Option<Arc<str>>,
    pub(crate) topic_id: TopicId,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    /// Set for a conditional append, which only the public `Appender` makes.
    pub(crate) condition: Option<AppendCondition>,
    /// See [`AppendPreconditions::retry_age`].
    pub(crate) retry_age: Option<Duration>,
    /// Limits the wait for the transaction coordinator.
    pub(crate) deadline: MonotonicTime,
    pub(crate) source: BatchSource,
}

/// Where a batch comes from, which determines how it is validated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BatchSource {
    /// A producer on this node.
    Local(LocalBatch),
    /// Another node or a Kafka client. If `recompression` is set, the batch is converted to the codec of its topic.
    Remote { recompression: Option<Recompression>, given: GivenTimestamps },
}

impl BatchSource {
    pub(crate) const fn recompression(self) -> Option<Recompression> {
        match self {
            Self::Local(_) => None,
            Self::Remote { recompression, .. } => recompression,
        }
    }
}

impl AppendOptions {
    const fn preconditions(&self) -> AppendPreconditions {
        AppendPreconditions {
            log_end: None,
            leader_epoch: self.leader_epoch,
            condition: self.condition,
            retry_age: self.retry_age,
        }
    }
}

/// One attempt to have a batch acknowledged. After it is dropped, the batch may still be committed.
pub(crate) type Attempt = BoxFuture<'static, Result<Acknowledgement>>;

impl LeaderAppender {
    /// Queues the append of a batch. `is_pipelined` means that the producer sent it before its previous batch was
    /// acknowledged.
    pub(crate) fn append(
        &self,
        replica: &Arc<Replica>,
        batch: Bytes,
        is_pipelined: bool,
        options: AppendOptions,
    ) -> Result<Attempt> {
        // Check the leadership before queuing too. If this replica is a follower, its queue may be blocked, and the
        // producer should look for the real leader instead of waiting.
        replica.check_leader(options.leader_epoch)?;
        let appender = self.clone();
        let leader = Arc::clone(replica);
        let job =
            queue_append(replica, batch.len(), move || appender.append_now(&leader, batch, is_pipelined, options))?;
        Ok(Box::pin(async move {
            let attempt = job.await?;
            attempt.await
        }))
    }

    /// The job of [`Self::append`].
    fn append_now(
        &self,
        replica: &Arc<Replica>,
        batch: Bytes,
        is_pipelined: bool,
        options: AppendOptions,
    ) -> Result<Attempt> {
        let partition = replica.partition();
        let header = check_encoded(replica, &batch, &options)?;
        // Reject a pipelined batch from an unknown producer, because the partition would accept any sequence from it.
        // Suppose that the producer's state has expired, that it sends sequences 10 and 11, and that 11 arrives first.
        // The partition would append 11 before its predecessor.
        if is_pipelined
            && let (Some(producer_id), Some(found)) = (header.producer_id(), header.base_sequence())
            && !partition.has_producer(producer_id)
        {
            return Err(Error::OutOfOrderSequence { producer_id, expected: Sequence(0), found });
        }
        if let Some(start) = TransactionStart::of(partition, &header) {
            return Ok(self.start_transaction(replica, batch, start, options));
        }
        match self.validate_and_append(replica, &batch, &options) {
            // The log does not end as this conditional batch expects. Find out whether an earlier attempt of the batch
            // or another producer has written there. A pipelined batch skips this, because its producer never treats
            // the error of a pipelined attempt as final.
            Err(Error::LogEndOffsetMismatch { expected, actual }) if !is_pipelined => {
                let AppendOptions { topic_id, leader_epoch, .. } = options;
                let query = PartitionQuery { topic_id, partition: partition.name().partition, leader_epoch, spec: () };
                let mismatch = Mismatch { replica: Arc::clone(replica), query, header, expected, actual };
                let reads = Arc::clone(&self.reads);
                let task = self.reads.executor().spawn(async move { mismatch.resolve(&reads).await });
                Ok(Box::pin(task))
            }
            result => result,
        }
    }

    fn validate_and_append(&self, replica: &Arc<Replica>, batch: &[u8], options: &AppendOptions) -> Result<Attempt> {
        let validator = replica.partition().validator()?;
        let validated = match options.source {
            BatchSource::Local(local) => validator.validate_local(batch, local)?,
            BatchSource::Remote { recompression, given } => {
                validator.validate(batch, recompression, given, &self.decompression_slots)?
            }
        };
        append_validated(replica, validated, options)
    }

    /// Adds the partition to the transaction at the coordinator, then appends the batch (KIP-890).
    ///
    /// The work runs in its own task. Polling the returned future therefore only checks for the result, which the
    /// caller may do while it holds a lock.
    fn start_transaction(
        &self,
        replica: &Arc<Replica>,
        batch: Bytes,
        start: TransactionStart,
        options: AppendOptions,
    ) -> Attempt {
        let appender = self.clone();
        let replica = Arc::clone(replica);
        let task = self.reads.executor().spawn(async move {
            let id = options.transactional_id.as_deref().unwrap_or_default();
            let partitions = [(options.topic_id, replica.partition())];
            let version = TransactionVersion::V2;
            let guard = appender
                .transactions
                .verify_for_append(id, start.producer, &partitions, version, options.deadline)
                .await?;
            let batch_len = batch.len();
            let batch = UnverifiedBatch { replica: Arc::clone(&replica), batch, start, options };
            let job = queue_append(&replica, batch_len, move || appender.append_verified(&batch, version))?;
            let attempt = job.await?;
            drop(guard);
            attempt.await
        });
        Box::pin(task)
    }

    /// Appends a batch after the coordinator has confirmed its transaction.
    fn append_verified(&self, batch: &UnverifiedBatch, version: TransactionVersion) -> Result<Attempt> {
        batch.check(version)?;
        self.validate_and_append(&batch.replica, &batch.batch, &batch.options).map_err(retry_if_guard_cleared)
    }
}

/// A batch that waits for the coordinator, because it starts a transaction in its partition.
pub(super) struct UnverifiedBatch {
    pub(super) replica: Arc<Replica>,
    pub(super) batch: Bytes,
    pub(super) start: TransactionStart,
    pub(super) options: AppendOptions,
}

impl UnverifiedBatch {
    /// Checks that the replica can accept the batch, now that the coordinator has answered.
    pub(super) fn check(&self, version: TransactionVersion) -> Result<()> {
        let Self { replica, start: TransactionStart { producer, sequence }, options, .. } = self;
        replica.check_leader(options.leader_epoch)?;
        check_replicas(replica, options.acks)?;
        let has_epoch_per_transaction = version != TransactionVersion::V1;
        if has_epoch_per_transaction && *sequence != Sequence(0) {
            // With KIP-890, each transaction has a new producer epoch and starts at sequence 0. This is the first batch
            // that the partition sees of the transaction, so any other sequence means that earlier ones were lost.
            return Err(Error::OutOfOrderSequence {
                producer_id: producer.id,
                expected: Sequence(0),
                found: *sequence,
            });
        }
        Ok(())
    }
}

pub(super) fn retry_if_guard_cleared(error: Error) -> Error {
    match error {
        // The verification guard was cleared, either by a transaction marker or when an abandoned attempt dropped its
        // own guard for the same producer. Return a retriable error, so that the next attempt asks the coordinator
        // whether the transaction has ended.
        Error::TransactionAborted => Error::ConcurrentTransactions,
        error => error,
    }
}

/// Appends a batch, and returns the future for its acknowledgement.
pub(super) fn append_validated(
    replica: &Arc<Replica>,
    batch: ValidatedBatch,
    options: &AppendOptions,
) -> Result<Attempt> {
    let expected = options.preconditions();
    let appended = match replica.cluster() {
        Some(cluster) => cluster.as_leader().append(batch, expected)?,
        None => replica.partition().append_validated(batch, AppendOrigin::VerifiedClient, expected)?.0,
    };
    Ok(acknowledge(replica, &appended, options.acks))
}

/// Passes the append of a batch of `bytes` to the partition's worker.
fn queue_append(
    replica: &Replica,
    bytes: usize,
    append: impl FnOnce() -> Result<Attempt> + Send + 'static,
) -> Result<Job<Result<Attempt>>> {
    // The producer retries after this error, and knows that nothing was written.
    let overloaded = || Error::LeaderNotAvailable { partition: replica.partition().name().clone() };
    replica.io()?.submit_append(bytes, append).ok_or_else(overloaded)
}

/// Checks that `replica` can accept an untrusted batch, and returns the batch's header.
pub(super) fn check_encoded(replica: &Replica, batch: &[u8], options: &AppendOptions) -> Result<BatchHeader> {
    replica.check_leader(options.leader_epoch)?;
    check_replicas(replica, options.acks)?;
    let header = BatchHeader::parse(batch).map_err(|reason| Error::InvalidBatch { position: 0, reason })?;
    if header.is_transactional() != options.transactional_id.is_some() {
        return Err(Error::invalid_record("a batch must be transactional if and only if its request is"));
    }
    Ok(header)
}

/// With `Acks::All`, fails unless `replica` is the leader and its ISR is large enough to commit records.
fn check_replicas(replica: &Replica, acks: Acks) -> Result<()> {
    if acks == Acks::All { replica.check_min_isr() } else { Ok(()) }
}

/// Returns a future that completes once the append satisfies `acks`. A duplicate batch waits too, because the original
/// may not be committed yet.
fn acknowledge(replica: &Arc<Replica>, appended: &AppendInfo<'_>, acks: Acks) -> Attempt {
    let acknowledgement = Acknowledgement { base_offset: appended.offsets.start, append_time: appended.append_time };
    if acks != Acks::All {
        return Box::pin(ready(Ok(acknowledgement)));
    }
    let replica = Arc::clone(replica);
    let ticket = appended.ticket();
    Box::pin(async move {
        replica.committed(ticket).await?;
        Ok(acknowledgement)
    })
}

/// A transactional batch whose transaction is not open in the partition.
#[derive(Clone, Copy)]
pub(super) struct TransactionStart {
    pub(super) producer: ProducerIdentity,
    sequence: Sequence,
}

impl TransactionStart {
    /// Returns `Some` if the batch would start a transaction in `partition`. An existing verification guard does not
    /// count as an open transaction, because the attempt that set it may still be waiting for the coordinator.
    pub(super) fn of(partition: &Partition, header: &BatchHeader) -> Option<Self> {
        let id = header.producer_id()?;
        let epoch = header.producer_epoch()?;
        let sequence = header.base_sequence()?;
        if !header.is_transactional() || partition.open_transaction_epoch(id) == Some(epoch) {
            return None;
        }
        Some(Self { producer: ProducerIdentity { id, epoch }, sequence })
    }
}
