//! The model of a group's committed offsets.
//!
//! Each partition has a list of candidate commits in send order. The committed offset comes from the last candidate
//! that took effect.
//!
//! - A successful commit takes effect and supersedes all earlier ones.
//! - A rejected commit never takes effect.
//! - A commit that hit an I/O error or got no response stays a candidate until the offset is observed.
//! - A transactional commit takes effect when its transaction commits, but is ordered by when it was sent.
//!
//! Deleting a topic deletes its committed offsets.

use std::collections::{BTreeMap, BTreeSet};

use taffrail::clock::MonotonicTime;
use taffrail::types::TopicId;
use taffrail::{Timestamp, TopicPartition};

use super::model::{Model, PartitionId};
use super::progress::OffsetSpan;
use super::txn_model::TxnState;

/// The expected state of one consumer group.
#[derive(Debug, Default)]
pub(super) struct GroupModel {
    candidates: BTreeMap<TopicPartition, Vec<Candidate>>,
    /// Every offset ever sent in a commit.
    sent_offsets: BTreeSet<(TopicPartition, OffsetSpan)>,
    /// The last time that the group had an active member.
    pub(super) last_active: Timestamp,
    /// Offsets committed up to this time may have expired while the group had no active member.
    pub(super) expiry_cutoff: Timestamp,
    /// Whether a bit flip hit a segment with this group's records, so that offsets and members may be lost.
    pub(super) is_corrupt: bool,
    /// The id of the member that was last assigned each partition and has not released it.
    pub(super) owners: BTreeMap<PartitionId, u64>,
    /// The serial numbers of the records that any member has processed outside a transaction, or chosen to skip.
    pub(super) processed: BTreeSet<u64>,
    /// For the partition and serial number of each record, the indexes of the transactions that received it as input.
    pub(super) txn_inputs: BTreeMap<(TopicPartition, u64), Vec<usize>>,
    /// The partitions in which the group may have moved back, for example by a seek, and so may process records again.
    pub(super) rewound: BTreeSet<TopicPartition>,
    /// Per partition, the offset below which records may legitimately have been skipped, for example by a seek.
    pub(super) first_required_offsets: BTreeMap<PartitionId, u64>,
}

/// A commit that may determine a partition's committed offset.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    /// Increases in send order.
    commit_id: u64,
    /// `None` if the offset is deleted or was never committed.
    value: Option<OffsetValue>,
    sent_at: Timestamp,
    state: CandidateState,
}

/// A committed offset. It includes the topic id, so that it does not apply to a recreated topic of the same name.
#[derive(Clone, Copy, Debug)]
pub(super) struct OffsetValue {
    pub(super) topic: TopicId,
    pub(super) span: OffsetSpan,
    /// Whether the records before the offset must survive a power loss.
    pub(super) durable: bool,
    /// Whether a power loss may have dropped records before the offset.
    pub(super) may_be_truncated: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CandidateState {
    /// The commit is known to have taken effect.
    Committed,
    InFlight,
    /// The commit may or may not have taken effect.
    Unknown,
    /// The commit belongs to the transaction with this index.
    InTxn(usize),
    /// Like `InTxn`, but the offset may not have been sent at all.
    MaybeInTxn(usize),
}

/// The offsets sent in one commit.
#[derive(Clone, Debug, Default)]
pub(super) struct CommitRequest {
    pub(super) commit_id: u64,
    pub(super) offsets: Vec<(TopicPartition, Option<OffsetValue>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitOutcome {
    Committed,
    Rejected,
    Unknown,
    /// The offsets were added to the transaction with this index.
    InTxn(usize),
    /// Like `InTxn`, but the offsets may not have been sent at all.
    MaybeInTxn(usize),
}

/// The context in which a committed offset is read.
#[derive(Clone, Copy, Debug)]
pub(super) struct OffsetQuery {
    /// The current id of the topic, if it exists.
    pub(super) topic: Option<TopicId>,
    /// Whether the partition may have been added to its topic. A group can then be at offset 0 without a commit.
    pub(super) may_be_added: bool,
    /// Whether the read waits for pending transactional commits (KIP-447).
    pub(super) require_stable: bool,
    pub(super) now: MonotonicTime,
}

/// The first candidate of a partition that has no committed offset.
const NO_OFFSET: Candidate =
    Candidate { commit_id: 0, value: None, sent_at: Timestamp(0), state: CandidateState::Committed };

impl Candidate {
    fn visible_value(&self, query: OffsetQuery) -> Option<OffsetValue> {
        self.value.filter(|value| Some(value.topic) == query.topic)
    }

    fn matches(&self, query: OffsetQuery, observed: Option<u64>) -> bool {
        match (self.visible_value(query), observed) {
            (Some(value), Some(offset)) => value.span.contains(offset),
            (None, None) => true,
            (None, Some(0)) => query.may_be_added,
            _ => false,
        }
    }
}

impl Model {
    /// Adds `offsets` as in-flight candidates.
    pub(super) fn begin_offset_commit(
        &mut self,
        group: usize,
        offsets: Vec<(TopicPartition, Option<OffsetValue>)>,
    ) -> CommitRequest {
        self.last_commit_id += 1;
        let commit_id = self.last_commit_id;
        for (topic_partition, value) in &offsets {
            let candidate =
                Candidate { commit_id, value: *value, sent_at: self.wall_time, state: CandidateState::InFlight };
            let model = &mut self.groups[group];
            model.sent_offsets.extend(value.map(|value| (topic_partition.clone(), value.span)));
            let candidates = &mut model.candidates;
            candidates.entry(topic_partition.clone()).or_insert_with(|| vec![NO_OFFSET]).push(candidate);
        }
        CommitRequest { commit_id, offsets }
    }

    /// Updates the candidates with the outcome of `request`.
    pub(super) fn end_offset_commit(&mut self, group: usize, request: &CommitRequest, outcome: CommitOutcome) {
        for (topic_partition, _) in &request.offsets {
            let Some(candidates) = self.groups[group].candidates.get_mut(topic_partition) else { continue };
            let Some(index) = candidates.iter().position(|candidate| candidate.commit_id == request.commit_id) else {
                continue;
            };
            match outcome {
                CommitOutcome::Committed => {
                    candidates[index].state = CandidateState::Committed;
                    candidates.drain(..index);
                }
                CommitOutcome::Rejected => {
                    candidates.remove(index);
                }
                CommitOutcome::Unknown => candidates[index].state = CandidateState::Unknown,
                CommitOutcome::InTxn(transaction) => candidates[index].state = CandidateState::InTxn(transaction),
                CommitOutcome::MaybeInTxn(transaction) => {
                    candidates[index].state = CandidateState::MaybeInTxn(transaction);
                }
            }
        }
    }

    /// Marks in-flight commits as unknown and clears partition ownership when the process exits. After a power loss,
    /// also records that the records before each non-durable offset may be lost.
    pub(super) fn abandon_in_flight_commits(&mut self, lost_power: bool) {
        for group in &mut self.groups {
            group.owners.clear();
            for candidate in group.candidates.values_mut().flatten() {
                if candidate.state == CandidateState::InFlight {
                    candidate.state = CandidateState::Unknown;
                }
                if lost_power && let Some(value) = &mut candidate.value {
                    value.may_be_truncated |= !value.durable;
                }
            }
        }
    }

    /// Narrows the candidates to those consistent with `observed`, and returns the matching value. Panics if none
    /// matches.
    pub(super) fn observe_offset(
        &mut self,
        group: usize,
        topic_partition: &TopicPartition,
        query: OffsetQuery,
        observed: Option<u64>,
    ) -> Option<OffsetValue> {
        if self.groups[group].is_corrupt {
            return self.observe_offset_after_corruption(group, topic_partition, query, observed);
        }
        let visible = self.visible_candidates(group, topic_partition, query);
        let matching: Vec<_> = visible.iter().filter(|candidate| candidate.matches(query, observed)).copied().collect();
        let candidates =
            self.groups[group].candidates.entry(topic_partition.clone()).or_insert_with(|| vec![NO_OFFSET]);
        let Some(first) = matching.first() else {
            panic!(
                "group {group} has offset {observed:?} for {topic_partition} ({query:?}), expected one of \
                 {candidates:?}"
            );
        };
        let is_still_possible = |candidate: &Candidate| match candidate.state {
            _ if candidate.commit_id < first.commit_id => false,
            CandidateState::Committed | CandidateState::Unknown => candidate.matches(query, observed),
            CandidateState::InFlight => true,
            // A stable read succeeds only after all earlier transactions have ended.
            CandidateState::InTxn(_) | CandidateState::MaybeInTxn(_) => {
                !query.require_stable || candidate.matches(query, observed)
            }
        };
        candidates.retain(is_still_possible);
        candidates[0].state = CandidateState::Committed;
        if let (Some(value), Some(offset)) = (&mut candidates[0].value, observed) {
            value.span = OffsetSpan::exactly(offset);
        }
        let value = matching.iter().find_map(|candidate| candidate.visible_value(query));
        let may_be_truncated =
            matching.iter().filter_map(|candidate| candidate.visible_value(query)).any(|value| value.may_be_truncated);
        self.infer_txn_outcomes(&visible, &matching, query);
        value.map(|value| OffsetValue { may_be_truncated, ..value })
    }

    /// Like `observe_offset`, but for a group whose state may be corrupt. `observed` is allowed to be `None` or any
    /// offset that was ever sent. That includes offsets for a deleted topic of the same name, because the corrupt
    /// record may be the tombstone that deleted them.
    fn observe_offset_after_corruption(
        &mut self,
        group: usize,
        topic_partition: &TopicPartition,
        query: OffsetQuery,
        observed: Option<u64>,
    ) -> Option<OffsetValue> {
        let model = &mut self.groups[group];
        let value = observed.zip(query.topic);
        // Beside the offsets of a deleted topic with fewer partitions, any later partition looks like an added one.
        let is_start = topic_partition.partition > 0 && observed == Some(0);
        let is_match = |(partition, span): &(TopicPartition, OffsetSpan)| {
            partition == topic_partition && observed.is_some_and(|offset| span.contains(offset))
        };
        let was_sent = value.is_none() || is_start || model.sent_offsets.iter().any(is_match);
        assert!(was_sent, "group {group} has offset {observed:?} for {topic_partition}, which was never committed");
        let value = value.map(|(offset, topic)| OffsetValue {
            topic,
            span: OffsetSpan::exactly(offset),
            durable: false,
            may_be_truncated: true,
        });
        let candidates = model.candidates.entry(topic_partition.clone()).or_default();
        let sent_at = candidates.iter().map(|candidate| candidate.sent_at).min().unwrap_or_default();
        candidates.retain(|candidate| !matches!(candidate.state, CandidateState::Committed | CandidateState::Unknown));
        candidates.insert(0, Candidate { value, sent_at, ..NO_OFFSET });
        value
    }

    /// Records that the committed offset has expired.
    pub(super) fn expire_offset(&mut self, group: usize, topic_partition: &TopicPartition) {
        self.groups[group].rewound.insert(topic_partition.clone());
        let transactions = &self.transactions;
        let Some(candidates) = self.groups[group].candidates.get_mut(topic_partition) else { return };
        candidates.retain(|candidate| match candidate.state {
            CandidateState::Committed | CandidateState::Unknown => false,
            CandidateState::InFlight => true,
            CandidateState::InTxn(txn_index) | CandidateState::MaybeInTxn(txn_index) => {
                transactions[txn_index].state != TxnState::Committed
            }
        });
        candidates.insert(0, NO_OFFSET);
    }

    /// Returns whether `query` may return `observed`.
    pub(super) fn is_possible_offset(
        &mut self,
        group: usize,
        topic_partition: &TopicPartition,
        query: OffsetQuery,
        observed: Option<u64>,
    ) -> bool {
        self.visible_candidates(group, topic_partition, query)
            .iter()
            .any(|candidate| candidate.matches(query, observed))
    }

    /// Returns the candidates that `query` may return.
    fn visible_candidates(
        &mut self,
        group: usize,
        topic_partition: &TopicPartition,
        query: OffsetQuery,
    ) -> Vec<Candidate> {
        let transactions = &self.transactions;
        let candidates =
            self.groups[group].candidates.entry(topic_partition.clone()).or_insert_with(|| vec![NO_OFFSET]);
        let txn_state = |candidate: &Candidate| match candidate.state {
            CandidateState::InTxn(transaction) | CandidateState::MaybeInTxn(transaction) => {
                Some(transactions[transaction].state)
            }
            _ => None,
        };
        candidates.retain(|candidate| txn_state(candidate) != Some(TxnState::Aborted));
        let took_effect = |candidate: &Candidate| match candidate.state {
            CandidateState::Committed => true,
            CandidateState::InTxn(_) => query.require_stable && txn_state(candidate) == Some(TxnState::Committed),
            _ => false,
        };
        let last = candidates.iter().rposition(took_effect).unwrap_or(0);
        let later = candidates.iter().skip(last + 1).filter(|candidate| txn_state(candidate) != Some(TxnState::Open));
        std::iter::once(candidates[last]).chain(later.copied()).collect()
    }

    /// Infers the outcome of in-doubt transactions if exactly one candidate matched the observed offset. The
    /// transaction of that candidate has committed. After a stable read, the transactions of later candidates have
    /// aborted.
    fn infer_txn_outcomes(&mut self, visible: &[Candidate], matching: &[Candidate], query: OffsetQuery) {
        let txn_index_of = |candidate: &Candidate| match candidate.state {
            CandidateState::InTxn(transaction) => Some(transaction),
            _ => None,
        };
        let [only] = matching else { return };
        if let CandidateState::InTxn(transaction) | CandidateState::MaybeInTxn(transaction) = only.state {
            let txn_state = &mut self.transactions[transaction].state;
            assert!(
                matches!(txn_state, TxnState::InDoubt | TxnState::Committed),
                "an offset from transaction {transaction} is visible in state {txn_state:?}"
            );
            *txn_state = TxnState::Committed;
        }
        let later = visible.iter().filter(|candidate| query.require_stable && candidate.commit_id > only.commit_id);
        for transaction in later.filter_map(txn_index_of) {
            let txn_state = &mut self.transactions[transaction].state;
            assert!(
                *txn_state != TxnState::Committed,
                "an offset from committed transaction {transaction} is not visible"
            );
            *txn_state = TxnState::Aborted;
        }
    }

    /// Asserts that no open transaction has a pending offset for the partition. Called when a member starts to read the
    /// partition.
    pub(super) fn check_offset_is_stable(&self, group: usize, topic_partition: &TopicPartition, query: OffsetQuery) {
        let candidates = self.groups[group].candidates.get(topic_partition).into_iter().flatten();
        for candidate in
            candidates.filter(|candidate| candidate.value.is_some_and(|value| Some(value.topic) == query.topic))
        {
            let CandidateState::InTxn(txn_index) = candidate.state else { continue };
            let transaction = &self.transactions[txn_index];
            let may_have_ended = transaction.may_have_timed_out(query.now) || transaction.may_be_fenced;
            let is_open = transaction.state == TxnState::Open && !may_have_ended;
            assert!(
                !is_open,
                "a member started reading {topic_partition} while transaction {txn_index} has a pending offset \
                 for it: {transaction:?}"
            );
        }
    }

    /// Returns the partitions for which the group may have a committed offset.
    pub(super) fn partitions_with_offsets(&self, group: usize) -> Vec<TopicPartition> {
        self.groups[group].candidates.keys().cloned().collect()
    }
}

impl GroupModel {
    /// Returns the earliest time at which the current offset may have been committed.
    pub(super) fn earliest_commit_time(&self, topic_partition: &TopicPartition) -> Option<Timestamp> {
        let candidates = self.candidates.get(topic_partition)?;
        candidates.iter().filter(|candidate| candidate.value.is_some()).map(|candidate| candidate.sent_at).min()
    }

    /// Exempts the records below `offset` from the at-least-once check.
    pub(super) fn allow_skip_below(&mut self, partition_id: PartitionId, offset: u64) {
        let limit = self.first_required_offsets.entry(partition_id).or_default();
        *limit = (*limit).max(offset);
    }
}
