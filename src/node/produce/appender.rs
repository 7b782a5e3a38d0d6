//! Appends producers' batches to the partitions that this node leads in a cluster.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;

use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::node::executor::{BoxFuture, Executor};
use crate::node::replica::Replica;
use crate::node::txn_coordinator::TransactionClient;
use crate::partition::{AppendInfo, AppendOrigin, Partition};
use crate::record::builder::BatchBuilder;
use crate::record::header::BatchHeader;
use crate::state_machine::ProducerIdentity;
use crate::types::{Acks, LeaderEpoch, Offset, Sequence, Timestamp, TopicId};

/// Validates and appends batches, verifies their transactions, and waits for the required acknowledgement.
///
/// A batch is appended before the call returns. The exception is a batch that starts a transaction in its partition,
/// which is appended later, after the transaction coordinator has responded.
#[derive(Clone)]
pub(crate) struct LeaderAppender {
    executor: Arc<Executor>,
    transactions: Arc<TransactionClient>,
}

/// The conditions of an append.
#[derive(Clone, Debug)]
pub(crate) struct AppendOptions {
    pub(crate) acks: Acks,
    pub(crate) transactional_id: Option<Arc<str>>,
    pub(crate) topic_id: TopicId,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    /// Limits the wait for the transaction coordinator.
    pub(crate) deadline: MonotonicTime,
}

/// The position of an acknowledged batch. For a duplicate, this is the position of the original batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acknowledgement {
    pub(crate) base_offset: Offset,
    /// The timestamp of all records in the batch, if the topic uses `LogAppendTime`.
    pub(crate) append_time: Option<Timestamp>,
}

/// One attempt to have a batch acknowledged. After it is dropped, the batch may still be committed.
pub(crate) type Attempt = BoxFuture<'static, Result<Acknowledgement>>;

impl LeaderAppender {
    pub(crate) const fn new(executor: Arc<Executor>, transactions: Arc<TransactionClient>) -> Self {
        Self { executor, transactions }
    }

    /// Appends a batch from a producer on this node. It is copied only if it must wait for the coordinator.
    pub(super) fn append(
        &self,
        replica: &Arc<Replica>,
        batch: &mut BatchBuilder,
        options: AppendOptions,
    ) -> Result<Attempt> {
        check_replicas(replica, options.acks)?;
        let partition = replica.partition();
        if options.transactional_id.is_some()
            && let Some(start) = TransactionStart::of(partition, batch.seal(None)?)
        {
            return Ok(self.start_transaction(replica, Bytes::copy_from_slice(batch.encode()?), start, options));
        }
        let appended = partition.append_sealed(batch, AppendOrigin::VerifiedClient, options.leader_epoch)?;
        Ok(acknowledge(replica, &appended, options.acks))
    }

    /// Appends an untrusted batch. `is_pipelined` means that the producer sent it before its previous batch was
    /// acknowledged.
    pub(crate) fn append_encoded(
        &self,
        replica: &Arc<Replica>,
        batch: Bytes,
        is_pipelined: bool,
        options: AppendOptions,
    ) -> Result<Attempt> {
        replica.check_leader(options.leader_epoch)?;
        check_replicas(replica, options.acks)?;
        let partition = replica.partition();
        let header = BatchHeader::parse(&batch).map_err(|reason| Error::InvalidBatch { position: 0, reason })?;
        if header.is_transactional() != options.transactional_id.is_some() {
            return Err(Error::InvalidRecord("a batch must be transactional if and only if its request is"));
        }
        // Reject a pipelined batch from an unknown producer. The partition accepts any sequence once the producer's
        // state has expired, so this batch could otherwise be appended before its predecessor.
        if is_pipelined
            && let (Some(producer_id), Some(found)) = (header.producer_id(), header.base_sequence())
            && !partition.has_producer(producer_id)
        {
            return Err(Error::OutOfOrderSequence { producer_id, expected: Sequence(0), found });
        }
        if let Some(start) = TransactionStart::of(partition, &header) {
            return Ok(self.start_transaction(replica, batch, start, options));
        }
        let appended = partition.append_encoded(&batch, AppendOrigin::VerifiedClient, options.leader_epoch)?;
        Ok(acknowledge(replica, &appended, options.acks))
    }

    /// Adds the partition to the transaction at the coordinator, then appends the batch (KIP-890).
    ///
    /// The work runs in its own task. Polling the returned future therefore only checks for the result, which the
    /// caller may do while it holds a lock.
    fn start_transaction(
        &self,
        replica: &Arc<Replica>,
        batch: Bytes,
        TransactionStart { producer, sequence }: TransactionStart,
        options: AppendOptions,
    ) -> Attempt {
        let (replica, transactions) = (Arc::clone(replica), Arc::clone(&self.transactions));
        Box::pin(self.executor.spawn(async move {
            let (partition, id) = (replica.partition(), options.transactional_id.unwrap_or_default());
            let guard = VerificationGuard::set(partition, producer);
            let partitions = [(options.topic_id, partition.name().clone())];
            transactions.add_partitions_async(&id, producer, &partitions, options.deadline).await?;
            replica.check_leader(options.leader_epoch)?;
            check_replicas(&replica, options.acks)?;
            if sequence != Sequence(0) {
                // A transaction's first batch in a partition has sequence 0, so the earlier batches were lost.
                return Err(Error::OutOfOrderSequence {
                    producer_id: producer.id,
                    expected: Sequence(0),
                    found: sequence,
                });
            }
            let appended = match partition.append_encoded(&batch, AppendOrigin::VerifiedClient, options.leader_epoch) {
                // The verification guard was cleared, either by a transaction marker or when an abandoned attempt
                // dropped its own guard for the same producer. Return a retriable error, so that the next attempt asks
                // the coordinator whether the transaction has ended.
                Err(Error::TransactionAborted) => Err(Error::ConcurrentTransactions),
                other => other,
            }?;
            drop(guard);
            acknowledge(&replica, &appended, options.acks).await
        }))
    }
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
    let (replica, ticket) = (Arc::clone(replica), appended.ticket());
    Box::pin(async move { replica.committed(ticket).await.map(|()| acknowledgement) })
}

/// A transactional batch whose transaction is not open in the partition.
#[derive(Clone, Copy)]
struct TransactionStart {
    producer: ProducerIdentity,
    sequence: Sequence,
}

impl TransactionStart {
    /// Returns `Some` if the batch would start a transaction in `partition`. An existing verification guard does not
    /// count as an open transaction, because the attempt that set it may still be waiting for the coordinator.
    fn of(partition: &Partition, header: &BatchHeader) -> Option<Self> {
        let (id, epoch, sequence) = (header.producer_id()?, header.producer_epoch()?, header.base_sequence()?);
        (header.is_transactional() && partition.open_transaction_epoch(id) != Some(epoch))
            .then_some(Self { producer: ProducerIdentity { id, epoch }, sequence })
    }
}

/// Lets a producer start a transaction in a partition, until a marker arrives or the guard is dropped.
struct VerificationGuard<'a> {
    partition: &'a Partition,
    producer: ProducerIdentity,
}

impl<'a> VerificationGuard<'a> {
    fn set(partition: &'a Partition, producer: ProducerIdentity) -> Self {
        partition.begin_txn_verification(producer.id, producer.epoch);
        Self { partition, producer }
    }
}

impl Drop for VerificationGuard<'_> {
    fn drop(&mut self) {
        self.partition.cancel_txn_verification(self.producer.id, self.producer.epoch);
    }
}
