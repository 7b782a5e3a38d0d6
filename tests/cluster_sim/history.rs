//! The records that producers sent and the results that they received, checked against the records that the partitions
//! commit.

use std::collections::BTreeMap;

use taffrail::Offset;

use crate::plan::PartitionId;

/// A record that a producer sent. Its id is its index in the history.
#[derive(Debug)]
struct Sent {
    partition: PartitionId,
    producer: u64,
    transaction: Option<usize>,
    /// The record's offset, once the high watermark has passed it.
    committed_at: Option<Offset>,
    /// Whether the producer was told that the record was not written.
    has_failed: bool,
    /// For an appender's record, the only offset at which it may be committed.
    required_offset: Option<Offset>,
    /// The same appender's previous record, which must be committed first.
    predecessor: Option<usize>,
}

#[derive(Debug, Default)]
struct Transaction {
    records: Vec<usize>,
    /// The ids of the records that the transaction consumed. It commits the consumer offsets for these records.
    inputs: Vec<usize>,
    is_commit_requested: bool,
    /// The result of the transaction, once its producer or a transaction marker has reported it.
    is_committed: Option<bool>,
}

#[derive(Default)]
pub(crate) struct History {
    records: Vec<Sent>,
    transactions: Vec<Transaction>,
    /// The id of the latest committed record, by (producer, partition).
    latest: BTreeMap<(u64, PartitionId), usize>,
    /// Maps the id of a record to the id of the committed transaction that consumed it.
    consumed_by: BTreeMap<usize, usize>,
}

impl History {
    /// Adds a record that is about to be sent, and returns its id.
    pub(crate) fn send(&mut self, partition: PartitionId, producer: u64, transaction: Option<usize>) -> usize {
        let id = self.records.len();
        self.records.push(Sent {
            partition,
            producer,
            transaction,
            committed_at: None,
            has_failed: false,
            required_offset: None,
            predecessor: None,
        });
        if let Some(transaction) = transaction {
            self.transactions[transaction].records.push(id);
        }
        id
    }

    /// Like [`Self::send`], for the record of an appender.
    pub(crate) fn append(
        &mut self,
        partition: PartitionId,
        appender: u64,
        offset: Offset,
        predecessor: Option<usize>,
    ) -> usize {
        let id = self.send(partition, appender, None);
        self.records[id].required_offset = Some(offset);
        self.records[id].predecessor = predecessor;
        id
    }

    pub(crate) fn is_committed(&self, id: usize) -> bool {
        self.records[id].committed_at.is_some()
    }

    /// Checks a record that the high watermark has passed. Its transaction, if any, may still be open.
    pub(crate) fn on_committed(&mut self, id: usize, partition: PartitionId, offset: Offset) {
        let sent = &mut self.records[id];
        assert_eq!(sent.partition, partition, "record {id} is in the wrong partition");
        assert!(sent.committed_at.is_none(), "duplicate: record {id} is also at {offset}: {sent:?}");
        assert!(!sent.has_failed, "failed write: record {id} is at {offset}: {sent:?}");
        sent.committed_at = Some(offset);
        let previous = self.latest.insert((sent.producer, partition), id);
        assert!(previous < Some(id), "reordered: record {id} follows {previous:?}: {sent:?}");
        if let Some(required) = sent.required_offset {
            let is_in_place = offset == required && previous == sent.predecessor;
            assert!(is_in_place, "unmet condition: record {id} follows {previous:?}: {sent:?}");
        }
    }

    /// Checks an acknowledgement with `Acks::All`.
    pub(crate) fn on_acknowledged(&self, id: usize, offset: Offset) {
        let sent = &self.records[id];
        assert!(sent.committed_at == Some(offset), "lost write: record {id} was acknowledged at {offset}: {sent:?}");
    }

    pub(crate) fn on_failed(&mut self, id: usize) {
        let sent = &mut self.records[id];
        assert!(sent.committed_at.is_none(), "failed write: record {id} is committed: {sent:?}");
        sent.has_failed = true;
    }

    /// Adds a transaction that consumes the records with the ids `inputs`, and returns its id.
    pub(crate) fn begin(&mut self, inputs: Vec<usize>) -> usize {
        self.transactions.push(Transaction { inputs, ..Transaction::default() });
        self.transactions.len() - 1
    }

    /// Adds the records that a further poll has returned to a transaction's inputs.
    pub(crate) fn add_inputs(&mut self, transaction: usize, inputs: &[usize]) {
        self.transactions[transaction].inputs.extend_from_slice(inputs);
    }

    pub(crate) fn request_commit(&mut self, transaction: usize) {
        self.transactions[transaction].is_commit_requested = true;
    }

    /// Records that a transaction marker has committed or aborted the transaction of `record`.
    pub(crate) fn on_marker(&mut self, record: usize, is_commit: bool) {
        self.decide(self.records[record].transaction.unwrap(), is_commit);
    }

    /// Records the result of a transaction according to its producer or one of its markers. Checks that all reports
    /// agree, that a committed transaction has all of its records, and that no other committed transaction consumed its
    /// inputs.
    pub(crate) fn decide(&mut self, id: usize, is_commit: bool) {
        let transaction = &mut self.transactions[id];
        let earlier = transaction.is_committed.replace(is_commit);
        assert!(earlier != Some(!is_commit), "atomicity: transaction {id} both committed and aborted: {transaction:?}");
        if is_commit && earlier.is_none() {
            assert!(transaction.is_commit_requested, "transaction {id} committed without a request: {transaction:?}");
            for sent in transaction.records.iter().map(|record| &self.records[*record]) {
                assert!(sent.committed_at.is_some(), "atomicity: transaction {id} committed without {sent:?}");
            }
            for &input in &transaction.inputs {
                let other = self.consumed_by.insert(input, id);
                assert!(other.is_none(), "exactly once: transactions {other:?} and {id} consumed record {input}");
            }
        }
    }

    /// Returns `true` if the record is an input of a committed transaction.
    pub(crate) fn is_consumed(&self, id: usize) -> bool {
        self.consumed_by.contains_key(&id)
    }
}
