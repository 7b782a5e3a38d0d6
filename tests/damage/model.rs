//! What the clients sent, and what they were told.

use std::collections::BTreeMap;

use bytes::Bytes;
use taffrail::{CleanupPolicy, Durability, TopicPartition};

use crate::observers::View;
use crate::plan::{Plan, Stop};

/// Identifies a record. It is the distance of the record's timestamp from the start of the run.
pub(crate) type RecordId = i64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Guarantee {
    None,
    /// The record survives a kill.
    Written,
    /// The record survives a power loss.
    Synced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The transaction was aborted, or nobody has asked to commit it.
    Aborted,
    /// A commit was requested, but not confirmed.
    Unknown,
    Committed,
    /// A reported loss may have included a marker or the coordinator's state.
    Damaged,
}

#[derive(Clone, Debug)]
pub(crate) struct Sent {
    pub(crate) key: u8,
    pub(crate) value: Option<Bytes>,
    pub(crate) offset: Option<u64>,
    pub(crate) guarantee: Guarantee,
    /// An index into [`Model::transactions`].
    pub(crate) transaction: Option<usize>,
}

#[derive(Clone, Debug)]
pub(crate) struct PartitionModel {
    pub(crate) durability: Durability,
    pub(crate) cleanup: CleanupPolicy,
    pub(crate) records: BTreeMap<RecordId, Sent>,
    /// The offset below which records are known to be deleted.
    pub(crate) start: u64,
}

impl PartitionModel {
    /// Returns what holds for a record that was acknowledged with `Acks::All`, or that a consumer has seen.
    pub(crate) fn full_guarantee(&self) -> Guarantee {
        if self.durability == Durability::Os { Guarantee::Written } else { Guarantee::Synced }
    }

    pub(crate) fn record_sync(&mut self) {
        self.replace_guarantee(Guarantee::Written, Guarantee::Synced);
    }

    pub(crate) fn allow_deletion_below(&mut self, end: u64) {
        for sent in self.records.values_mut().filter(|sent| sent.offset < Some(end)) {
            sent.guarantee = Guarantee::None;
        }
    }

    fn replace_guarantee(&mut self, old: Guarantee, new: Guarantee) {
        for sent in self.records.values_mut().filter(|sent| sent.guarantee == old) {
            sent.guarantee = new;
        }
    }
}

/// A number that the log stores outside the user's partitions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Variable {
    /// The `max.message.bytes` of a topic. It has no value unless the topic exists.
    Setting(String),
    /// The committed offset of a group.
    Offset(String),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) partitions: BTreeMap<TopicPartition, PartitionModel>,
    pub(crate) transactions: Vec<Outcome>,
    /// How the log has treated the records of damaged transactions since the latest loss was accepted.
    accepted_outcomes: BTreeMap<RecordId, Outcome>,
    /// The last confirmed value of each variable, followed by those that were requested since.
    pub(crate) variables: BTreeMap<Variable, Vec<Option<u64>>>,
    pub(crate) next_id: RecordId,
    pub(crate) has_lost_power: bool,
    /// The damaged indexes that no repair has followed. The log rebuilds an index only when it needs it.
    pub(crate) damaged_indexes: Vec<String>,
}

impl Model {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut model = Self::default();
        for topic in &plan.topics {
            let empty = PartitionModel {
                durability: topic.durability,
                cleanup: topic.cleanup,
                records: BTreeMap::new(),
                start: 0,
            };
            for index in 0..topic.partitions {
                model.partitions.insert((topic.name.as_str(), index).into(), empty.clone());
            }
        }
        model
    }

    pub(crate) fn partition(&mut self, name: &TopicPartition) -> &mut PartitionModel {
        self.partitions.get_mut(name).unwrap()
    }

    pub(crate) fn outcome(&self, sent: &Sent) -> Outcome {
        sent.transaction.map_or(Outcome::Committed, |index| self.transactions[index])
    }

    /// Returns the outcome that every reader and copy must give a record of a damaged transaction, if it is known.
    pub(crate) fn accepted_outcome(&self, id: RecordId) -> Option<Outcome> {
        self.accepted_outcomes.get(&id).copied()
    }

    /// Records that a loss may have changed the outcome of any transaction, and that `view` shows the result.
    pub(crate) fn record_accepted_loss(&mut self, view: &View) {
        self.transactions.fill(Outcome::Damaged);
        self.accepted_outcomes.clear();
        for seen in view.partitions.values() {
            for (id, _) in seen.records.iter().filter(|(_, record)| record.offset < seen.stable_end) {
                let outcome = if seen.committed.contains(id) { Outcome::Committed } else { Outcome::Aborted };
                self.accepted_outcomes.insert(*id, outcome);
            }
        }
    }

    pub(crate) fn record_request(&mut self, variable: Variable, value: Option<u64>) {
        self.variables.entry(variable).or_insert_with(|| vec![None]).push(value);
    }

    pub(crate) fn record_confirmation(&mut self, variable: Variable, value: Option<u64>) {
        self.variables.insert(variable, vec![value]);
    }

    pub(crate) fn record_stop(&mut self, stop: Stop) {
        self.has_lost_power |= stop == Stop::PowerLoss;
        for partition in self.partitions.values_mut() {
            match stop {
                Stop::Clean => partition.record_sync(),
                Stop::Kill => {}
                Stop::PowerLoss => partition.replace_guarantee(Guarantee::Written, Guarantee::None),
            }
        }
    }

    /// Records that clients have seen `view`. What it has must stay, and what it lacks is no longer expected.
    pub(crate) fn record_view(&mut self, view: &View) {
        for (name, partition) in &mut self.partitions {
            let guarantee = partition.full_guarantee();
            let seen = &view.partitions[name];
            partition.start = partition.start.min(seen.start);
            for (id, sent) in &mut partition.records {
                if let Some(record) = seen.records.get(id) {
                    sent.offset = Some(record.offset);
                    sent.guarantee = sent.guarantee.max(guarantee);
                } else {
                    sent.guarantee = Guarantee::None;
                }
            }
        }
        for (variable, value) in &view.variables {
            self.record_confirmation(variable.clone(), *value);
        }
    }
}
