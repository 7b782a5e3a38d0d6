//! The model of transactions, which checks atomicity.
//!
//! - A successful commit makes a transaction `Committed`. `read_committed` readers see all of its records.
//! - An abort, a drop, a process exit, fencing or a timeout makes it `Aborted`. Those readers see none of its records.
//! - A commit with an unknown outcome leaves it `InDoubt`, until the next `begin` or a read reveals the outcome.
//!
//! The lease of an open transaction never expires, however far the clock jumps. It ends when the log is opened again.
//!
//! All partitions must agree on the outcome. The exception is a topic with `Durability::Os`, where a power loss may
//! drop a committed transaction's records or its marker. Aborted records stay invisible even then.
//!
//! The model identifies each record by its serial number, which is its index in `Model::sent`.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::types::{ProducerEpoch, ProducerId};

use super::model::{Model, PartitionId};

/// The state of a transaction, as far as the model knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnState {
    Open,
    /// A commit was requested, but its outcome is unknown.
    InDoubt,
    Committed,
    Aborted,
}

#[derive(Debug)]
pub(super) struct TransactionModel {
    pub(super) state: TxnState,
    pub(super) identity: (ProducerId, ProducerEpoch),
    /// The serial numbers of the records that `send` accepted.
    pub(super) records: Vec<u64>,
    /// Whether consumer offsets were sent to the transaction.
    pub(super) has_offsets: bool,
    /// Whether a send failed, in which case the transaction can only abort.
    pub(super) has_failed: bool,
    started_at: MonotonicTime,
    timeout: Duration,
    /// Whether another producer tried to take the transactional id. Even a failed attempt may fence this transaction's
    /// producer.
    pub(super) may_be_fenced: bool,
    /// The log start offset of each partition when the commit was requested.
    pub(super) log_start_offsets: BTreeMap<PartitionId, u64>,
}

impl TransactionModel {
    pub(super) fn new(identity: (ProducerId, ProducerEpoch), started_at: MonotonicTime, timeout: Duration) -> Self {
        Self {
            state: TxnState::Open,
            identity,
            records: Vec::new(),
            has_offsets: false,
            has_failed: false,
            started_at,
            timeout,
            may_be_fenced: false,
            log_start_offsets: BTreeMap::new(),
        }
    }

    /// Returns whether the transaction contains records or offsets.
    pub(super) fn has_writes(&self) -> bool {
        !self.records.is_empty() || self.has_offsets
    }

    pub(super) fn may_have_timed_out(&self, now: MonotonicTime) -> bool {
        now.since(self.started_at) >= self.timeout
    }
}

impl Model {
    fn transaction_of(&mut self, serial: u64) -> Option<(usize, &mut TransactionModel)> {
        let txn_index = self.sent.get(usize::try_from(serial).ok()?)?.transaction?;
        self.transactions.get_mut(txn_index).map(|transaction| (txn_index, transaction))
    }

    /// Returns whether the record belongs to a transaction that is known to have aborted.
    pub(super) fn is_aborted(&self, serial: u64) -> bool {
        let sent = &self.sent[usize::try_from(serial).unwrap()];
        sent.transaction.is_some_and(|txn_index| self.transactions[txn_index].state == TxnState::Aborted)
    }

    /// Returns whether the record belongs to a transaction that has ended with an unknown outcome.
    pub(super) fn is_in_doubt(&self, serial: u64) -> bool {
        let sent = &self.sent[usize::try_from(serial).unwrap()];
        sent.transaction.is_some_and(|txn_index| self.transactions[txn_index].state == TxnState::InDoubt)
    }

    /// Returns whether the record is non-transactional or its transaction's outcome is known.
    pub(super) fn is_decided(&self, serial: u64) -> bool {
        let sent = &self.sent[usize::try_from(serial).unwrap()];
        let state = sent.transaction.map(|txn_index| self.transactions[txn_index].state);
        !matches!(state, Some(TxnState::Open | TxnState::InDoubt))
    }

    /// Marks the record's transaction as committed, as shown by a `read_committed` read or a marker. Panics if that
    /// contradicts the model.
    pub(super) fn observe_committed(&mut self, partition_id: PartitionId, serial: u64) {
        let Some((txn_index, transaction)) = self.transaction_of(serial) else { return };
        let is_valid = matches!(transaction.state, TxnState::Committed | TxnState::InDoubt);
        assert!(
            is_valid,
            "record {serial} of {partition_id:?} appears committed, but belongs to transaction {txn_index}: \
             {transaction:?}"
        );
        transaction.state = TxnState::Committed;
    }

    /// Marks the record's transaction as aborted, as shown by a `read_committed` read or a marker. Panics if that
    /// contradicts the model. Does nothing if the transaction has ended and a power loss may have dropped its marker.
    pub(super) fn observe_aborted(&mut self, partition_id: PartitionId, serial: u64, now: MonotonicTime) {
        let may_be_lost = self.was_exposed_to_power_loss(partition_id, serial);
        let Some((txn_index, transaction)) = self.transaction_of(serial) else {
            panic!("non-transactional record {serial} of {partition_id:?} was skipped");
        };
        if may_be_lost && transaction.state != TxnState::Open {
            return;
        }
        let may_be_aborted = match transaction.state {
            TxnState::Committed => false,
            TxnState::InDoubt | TxnState::Aborted => true,
            TxnState::Open => transaction.may_have_timed_out(now) || transaction.may_be_fenced,
        };
        assert!(
            may_be_aborted,
            "record {serial} of {partition_id:?} appears aborted, but belongs to transaction {txn_index}: \
             {transaction:?}"
        );
        transaction.state = TxnState::Aborted;
    }

    /// Returns whether the record was sent before a power loss that may have dropped data from the partition.
    pub(super) fn was_exposed_to_power_loss(&self, partition_id: PartitionId, serial: u64) -> bool {
        self.power_loss_serials.get(&partition_id).is_some_and(|serial_limit| serial < *serial_limit)
    }

    /// Notes a request to delete the records of a partition below `offset`.
    pub(super) fn request_deletion(&mut self, partition_id: PartitionId, offset: u64) {
        let sent_count = self.sent.len() as u64;
        let partition = self.partition(partition_id);
        partition.requested_start_offset = partition.requested_start_offset.max(offset);
        partition.sent_before_deletion = sent_count;
    }

    /// Returns whether the record was sent before a request to delete records. Unlike retention, such a request can
    /// remove the records of an open transaction.
    fn was_exposed_to_deletion(&self, partition_id: PartitionId, serial: u64) -> bool {
        self.partitions.get(&partition_id).is_some_and(|partition| serial < partition.sent_before_deletion)
    }

    /// Returns whether the record is transactional and a power loss may have dropped its marker.
    pub(super) fn may_have_lost_marker(&self, partition_id: PartitionId, serial: u64) -> bool {
        let sent = &self.sent[usize::try_from(serial).unwrap()];
        sent.transaction.is_some() && self.was_exposed_to_power_loss(partition_id, serial)
    }

    /// Marks all open transactions as aborted when the process exits.
    pub(super) fn abort_open_transactions(&mut self) {
        for transaction in &mut self.transactions {
            if transaction.state == TxnState::Open {
                transaction.state = TxnState::Aborted;
            }
        }
    }

    /// Saves the log start offsets of a transaction's partitions just before it commits.
    pub(super) fn prepare_commit(&mut self, txn_index: usize) {
        let partition_of = |sent: &super::record::SentRecord| (sent.topic, sent.partition);
        let partition_of_serial = |serial: &u64| partition_of(&self.sent[usize::try_from(*serial).unwrap()]);
        let partitions: Vec<PartitionId> =
            self.transactions[txn_index].records.iter().map(partition_of_serial).collect();
        let start = |partition_id: PartitionId| {
            (partition_id, self.partitions.get(&partition_id).map_or(0, |partition| partition.log_start_offset))
        };
        self.transactions[txn_index].log_start_offsets = partitions.into_iter().map(start).collect();
    }

    /// Asserts that a full read of the partition found every record of every committed transaction, except for records
    /// that retention, deletion, compaction or a power loss may have removed.
    pub(super) fn check_transactions_complete(&self, partition_id: PartitionId) {
        let start = self.partitions.get(&partition_id).map_or(0, |partition| partition.log_start_offset);
        for (txn_index, transaction) in self.transactions.iter().enumerate() {
            if transaction.state != TxnState::Committed
                || transaction.log_start_offsets.get(&partition_id) != Some(&start)
            {
                continue;
            }
            for serial in &transaction.records {
                let sent = &self.sent[usize::try_from(*serial).unwrap()];
                let is_expected = (sent.topic, sent.partition) == partition_id
                    && !self.was_exposed_to_power_loss(partition_id, *serial)
                    && !self.was_exposed_to_deletion(partition_id, *serial);
                let is_compacted = self.is_compacted(partition_id.0);
                let is_valid = sent.offset.is_some() || is_compacted || !is_expected;
                assert!(is_valid, "committed transaction {txn_index} is missing record {serial}: {transaction:?}");
            }
        }
    }
}
