//! Loads a coordinator shard, the state machine for one partition of an internal topic, by replaying that partition.
//!
//! The load fails if the disk cannot read a batch, because the disk may recover. It also fails at a corrupt batch,
//! unless both the shard and the [`CorruptionPolicy`] allow skipping it. The caller tries again later. With tiered
//! storage, `check_downloaded` also fails the load while the object store may be able to repair the damage.
//!
//! A shard that skips corrupt records can miss a transaction marker. The transaction is then treated as aborted, so it
//! neither stays pending nor commits with the producer's next transaction.
//!
//! Detecting a missed marker relies on KIP-890: each transaction has its own producer epoch, and its marker has that
//! epoch or the next. The detection fails for topics that a Kafka broker wrote with the older protocol, in which
//! transactions share an epoch. There, the marker of a later transaction can commit the records whose own marker was
//! missed.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::config::CorruptionPolicy;
use crate::error::{Corruption, Error, Result};
use crate::partition::{Partition, ReadLimit, ReadOptions};
use crate::record::batches::Batch;
use crate::record::control::{ControlRecord, TransactionResult};
use crate::state_machine::{CoordinatorShard, EventContext, ProducerIdentity};
use crate::types::{Offset, ProducerEpoch, ProducerId};
use crate::util::collections::SortedMap;

/// The result of replaying a coordinator's partition.
#[derive(Debug, Default)]
pub(crate) struct LoadedShard<M> {
    pub(crate) shard: M,
    pub(crate) end_offset: Offset,
    /// The corruption that was skipped.
    pub(crate) load_errors: Vec<Error>,
    /// The partition's counter from before the replay. It advances when the disk turns out to lack records that the
    /// object store has, and again when they are downloaded. The shard must then be loaded again.
    pub(crate) repair_version: u64,
    /// The producer epoch of each transaction that has no marker yet, by producer id.
    open_transactions: SortedMap<ProducerId, ProducerEpoch>,
}

/// Replays `partition` up to its log end offset, including the records that are not committed yet.
pub(crate) fn load_shard<M: CoordinatorShard + Default>(
    partition: &Partition,
    policy: CorruptionPolicy,
) -> Result<LoadedShard<M>> {
    recheck_known_damage::<M>(partition, policy)?;
    // Compaction removes markers early, and tombstones too if disk space is short. If it does so during the replay, the
    // shard may have seen a record but not its marker or tombstone, so the replay starts over. The loop terminates,
    // because the partition gets no new records until its shard is loaded.
    loop {
        let removal_count = partition.cleaner().early_removal_count();
        let loaded = replay_partition(partition, policy)?;
        if partition.cleaner().early_removal_count() == removal_count {
            return Ok(loaded);
        }
    }
}

/// Reads the ranges that a standalone partition knows to be damaged, so that a load that must fail does so without a
/// replay. A replica of a cluster is repaired by its node instead.
fn recheck_known_damage<M: CoordinatorShard>(partition: &Partition, policy: CorruptionPolicy) -> Result<()> {
    if partition.is_replicated() {
        return Ok(());
    }
    partition.dir().check_downloaded()?;
    for range in partition.corruption().findings().ranges {
        if let Err(error) = partition.recheck_range(&range) {
            skip_damage::<M>(partition, policy, &error)?;
        }
    }
    // Some losses make no read fail, such as that of a log which ended below its start offset. Only the findings, the
    // partition's stored list of damage, show them.
    let findings = partition.corruption().findings();
    if policy != CorruptionPolicy::Tolerate
        && let Some(reason) = findings.describe_loss()
    {
        return Err(Error::UnacknowledgedLoss { partition: partition.name().clone(), reason });
    }
    Ok(())
}

/// Returns the offset at which the replay continues after a read has returned `error`, or the error that ends the load.
fn skip_damage<M: CoordinatorShard>(partition: &Partition, policy: CorruptionPolicy, error: &Error) -> Result<Offset> {
    let Error::Corrupt { path, offsets, reason, .. } = error else { return Err(error.clone()) };
    if *reason == Corruption::Unreadable {
        partition.corruption().add_cause_of(error);
        let message = format!(
            "the disk cannot read offsets {}..{}; retry, or accept their loss with `Partition::acknowledge_corruption`",
            offsets.start, offsets.end
        );
        return Err(Error::io("read", path, io::Error::other(message)));
    }
    if !M::SKIPS_CORRUPT_RECORDS {
        return Err(error.clone());
    }
    partition.dir().check_downloaded()?;
    // A batch with a valid checksum was invalid when it was written, and not damaged later. An operator's
    // acknowledgement of the corruption would not remove it, so it is skipped under every policy.
    let has_valid_checksum = matches!(reason, Corruption::Record { .. } | Corruption::Compression { .. });
    if policy == CorruptionPolicy::Tolerate || has_valid_checksum {
        return Ok(offsets.end);
    }
    partition.corruption().add_cause_of(error);
    Err(Error::PartitionOffline { partition: partition.name().clone(), cause: Arc::new(error.clone()) })
}

/// Returns whether a marker can end the transaction whose records have `record_epoch`. A transaction's own marker has
/// the epoch of its records, or the next one.
fn is_own_marker(record_epoch: ProducerEpoch, marker_epoch: ProducerEpoch) -> bool {
    marker_epoch == record_epoch || marker_epoch.0 == record_epoch.0.wrapping_add(1)
}

fn replay_partition<M: CoordinatorShard + Default>(
    partition: &Partition,
    policy: CorruptionPolicy,
) -> Result<LoadedShard<M>> {
    let mut loaded = LoadedShard::<M>::new(partition.log_end_offset());
    loaded.repair_version = partition.corruption().version();
    partition.dir().check_downloaded()?;
    let options = ReadOptions::new().up_to(ReadLimit::LogEnd);
    let mut offset = partition.log_state().local_log_start;
    while offset < loaded.end_offset {
        match partition.try_read(offset, options) {
            // A read that does not advance would repeat forever.
            Ok(fetched) if fetched.next_offset() <= offset => break,
            Ok(fetched) => {
                for batch in fetched.non_aborted_batches() {
                    loaded.replay_batch(partition.path(), &batch)?;
                }
                offset = fetched.next_offset();
            }
            Err(error) => {
                let resume_offset = skip_damage::<M>(partition, policy, &error)?;
                loaded.load_errors.push(error);
                if resume_offset <= offset {
                    break;
                }
                offset = resume_offset;
            }
        }
    }
    // The skipped records may have included transaction markers.
    if !loaded.load_errors.is_empty() {
        loaded.abort_unmarked_transactions(partition);
    }
    Ok(loaded)
}

impl<M: CoordinatorShard + Default> LoadedShard<M> {
    pub(crate) fn new(end_offset: Offset) -> Self {
        Self { end_offset, ..Self::default() }
    }

    pub(crate) fn replay_batch(&mut self, directory: &Path, batch: &Batch<'_>) -> Result<()> {
        let header = batch.header();
        let identity = match (header.producer_id(), header.producer_epoch()) {
            (Some(id), Some(epoch)) => Some(ProducerIdentity { id, epoch }),
            _ => None,
        };
        if header.is_control() {
            if let Some(result) = batch.control().and_then(ControlRecord::transaction_result)
                && let Some(producer) = identity
            {
                self.replay_marker(header.base_offset(), producer, result);
            }
            return Ok(());
        }
        let producer = if header.is_transactional() { identity } else { None };
        if let Some(producer) = producer {
            self.track_transaction(header.base_offset(), producer);
        }
        for record in batch.records() {
            let context = EventContext { offset: record.offset(), timestamp: record.timestamp(), producer };
            match M::decode(record.key().unwrap_or_default(), record.value()) {
                Ok(Some(event)) => self.shard.apply(context, &event),
                Ok(None) => {}
                Err(reason) => {
                    let offset = record.offset();
                    let corrupt =
                        |reason| Error::CorruptCoordinatorState { path: directory.to_owned(), offset, reason };
                    let error = reason.into_error(directory, corrupt);
                    // A record of a newer release may replace an earlier one, so the state without it would be wrong.
                    if !M::SKIPS_CORRUPT_RECORDS || matches!(error, Error::UnsupportedVersion { .. }) {
                        return Err(error);
                    }
                    self.load_errors.push(error);
                }
            }
        }
        Ok(())
    }

    /// Records that `producer` has an open transaction, and aborts its previous transaction if that is still open and
    /// has a different epoch.
    fn track_transaction(&mut self, offset: Offset, producer: ProducerIdentity) {
        let previous_epoch = self.open_transactions.insert(producer.id, producer.epoch);
        if let Some(epoch) = previous_epoch
            && epoch != producer.epoch
        {
            self.shard.end_transaction(offset, ProducerIdentity { epoch, ..producer }, TransactionResult::Aborted);
        }
    }

    /// Ends the producer's open transaction with `result`. If the marker belongs to a later transaction, the open
    /// transaction's own marker was missed, so it is aborted instead.
    ///
    /// For example, records of epoch 5 end with a marker of epoch 5 or 6. A commit marker of epoch 7 aborts them.
    fn replay_marker(&mut self, offset: Offset, producer: ProducerIdentity, result: TransactionResult) {
        let open_epoch = self.open_transactions.remove(&producer.id);
        let is_later_transaction = open_epoch.is_some_and(|epoch| !is_own_marker(epoch, producer.epoch));
        let result = if is_later_transaction { TransactionResult::Aborted } else { result };
        self.shard.end_transaction(offset, producer, result);
    }

    /// Aborts the transactions that have ended according to the partition, but whose marker was not replayed.
    fn abort_unmarked_transactions(&mut self, partition: &Partition) {
        for (id, epoch) in std::mem::take(&mut self.open_transactions) {
            if partition.open_transaction_epoch(id) != Some(epoch) {
                self.shard.end_transaction(self.end_offset, ProducerIdentity { id, epoch }, TransactionResult::Aborted);
            }
        }
    }
}
