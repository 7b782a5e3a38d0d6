//! Lets an operator inspect transactions, and abort them (KIP-664).

use std::sync::Arc;

use super::context::TransactionContext;
use super::coordinator::{Resolution, TransactionCoordinator};
use super::marker_write::MarkerWrite;
use super::request::{TxnCall, TxnRequest};
use super::state_machine::{TransactionCoordinatorShard, TransactionMetadata};
use crate::clock::MonotonicTime;
use crate::coordinator::txn_marker::TxnMarkerEntry;
use crate::directory::local_topics::Target;
use crate::directory::replica::Replica;
use crate::error::{Error, Result};
use crate::group::coordinator::GroupCoordinator;
use crate::record::control::{TransactionResult, TransactionVersion};
use crate::runtime::environment::Environment;
use crate::state_machine::ProducerIdentity;
use crate::types::{LeaderEpoch, ProducerEpoch};
use crate::util::sync::Mutex;
use crate::util::trace;

/// The administrative operations on transactions. The states that they return may not be committed yet.
pub(crate) struct TransactionAdmin<'a> {
    pub(super) env: &'a Environment,
    pub(super) coordinator: &'a Arc<TransactionCoordinator>,
}

impl TransactionAdmin<'_> {
    /// Returns the state of a transactional id, or `None` if it is unknown. Fails unless this node coordinates it.
    pub(crate) fn describe(&self, id: &str) -> Result<Option<TransactionMetadata>> {
        let context = self.coordinator.runtime().local_context(id)?;
        read_shard(context, |shard| shard.transaction(id).map(|entry| entry.metadata.clone()))
    }

    /// Returns the transactional ids that this node coordinates, with their states.
    pub(crate) async fn list(&self, deadline: MonotonicTime) -> Result<Vec<(String, TransactionMetadata)>> {
        let runtime = self.coordinator.runtime();
        let mut listed = Vec::new();
        let Some(topic) = runtime.existing_state_topic(deadline).await? else { return Ok(listed) };
        for (index, route) in (0..).zip(&topic.routes) {
            if matches!(route.target(), Target::Local(_)) {
                let transactions: Vec<_> = read_shard(runtime.context_at(index)?, |shard| {
                    shard.transactions().map(|(id, entry)| (id.clone(), entry.metadata.clone())).collect()
                })?;
                listed.extend(transactions);
            }
        }
        Ok(listed)
    }

    /// Aborts the transaction that `producer` has open in a partition that this node leads, if there is one.
    ///
    /// A marker in this partition alone would let the producer commit the rest of the transaction. A transaction that a
    /// coordinator tracks is therefore aborted by that coordinator, in all its partitions.
    pub(crate) async fn abort(
        &self,
        groups: &GroupCoordinator,
        replica: &Arc<Replica>,
        producer: ProducerIdentity,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let partition = replica.partition();
        let leader_epoch = if replica.is_standalone() { None } else { Some(partition.leader_epoch()) };
        replica.check_leader(leader_epoch)?;
        let Some(state) = partition.producer_state(producer.id) else { return Ok(()) };
        // The producer has no open transaction in this partition.
        if state.txn_first_offset.is_none() {
            return Ok(());
        }
        if state.epoch != producer.epoch {
            return Err(Error::ProducerFenced {
                producer_id: producer.id,
                epoch: producer.epoch,
                current: state.epoch,
            });
        }
        let mode = self.coordinator.mode();
        let resolution = match self.coordinator.runtime().existing_state_topic(deadline).await? {
            Some(_) => mode.resolve(self.coordinator, producer, partition.name()).await?,
            // Without `__transaction_state`, no coordinator can track the transaction.
            None => Resolution::Hanging(TransactionResult::Aborted),
        };
        // The transaction may have ended while the coordinators were asked.
        if partition.open_transaction_offset(producer.id) != state.txn_first_offset {
            return Ok(());
        }
        match resolution {
            Resolution::Pending { id } => {
                let request = TxnRequest::EndTxn { producer, outcome: TransactionResult::Aborted };
                mode.call(self.coordinator, TxnCall { id: &id, request, deadline, attempts: &mut 0 }).await?;
            }
            Resolution::Hanging(TransactionResult::Committed) => {
                let reason = "the transaction is committed";
                return Err(Error::InvalidTransactionState { reason });
            }
            Resolution::Hanging(result @ TransactionResult::Aborted) => {
                let marker = TxnMarkerEntry {
                    // The next epoch fences any late batches of the transaction.
                    producer: ProducerIdentity { epoch: ProducerEpoch(producer.epoch.0.saturating_add(1)), ..producer },
                    result,
                    version: TransactionVersion::V2,
                    // Reuse the coordinator epoch of the producer's previous marker. After a marker with a higher
                    // epoch, the partition could reject the markers of the producer's real coordinator.
                    coordinator_epoch: LeaderEpoch(state.coordinator_epoch.unwrap_or(0)),
                };
                let write = MarkerWrite::start(groups, marker, replica, leader_epoch, self.env.now())?;
                write.wait_until_log_committed().await?;
            }
        }
        trace::warn!(partition, "aborted the transaction of producer {} on request", producer.id.0);
        Ok(())
    }
}

fn read_shard<T>(
    context: &Mutex<TransactionContext>,
    read: impl FnOnce(&TransactionCoordinatorShard) -> T,
) -> Result<T> {
    let driver = &context.lock().inner.driver;
    match driver.shard() {
        Some(shard) => Ok(read(shard)),
        None if driver.is_unused() => Ok(read(&TransactionCoordinatorShard::default())),
        None => Err(driver.unavailable_error()),
    }
}
