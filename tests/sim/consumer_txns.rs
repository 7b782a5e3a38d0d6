//! Simulated consumer transactions.
//!
//! A member lends its consumer to a transactional producer's [`TxnDriver`](super::txn_driver::TxnDriver). The
//! transaction then stays open across steps, until either actor ends it. Meanwhile the consumer can only poll, so the
//! model cannot ask for its positions, and checks them when the consumer returns.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::{Consumer, ConsumerRecords, Error, Result, TopicPartition};

use super::commits::{OffsetsToCommit, is_rejection};
use super::group_model::{CommitOutcome, OffsetValue};
use super::members::{AssignedPartition, Commit, ExpectedPosition, ReturnedRecords};
use super::progress::OffsetSpan;
use super::transactions::Fenced;
use super::txn_driver::{Request, Response};
use super::txn_model::TxnState;
use super::world::World;

/// A call that repeats an error within this time waits, which would advance the clock.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// The open transaction of a member.
pub(super) struct MemberTxn {
    pub(super) txn_index: usize,
    /// Whether the last poll has returned records, so that the next one first sends the offsets.
    has_unsent_offsets: bool,
    /// For each partition from which the last poll returned nothing, its high watermark at that time. The position may
    /// have skipped invisible offsets up to there.
    skip_limits: BTreeMap<TopicPartition, u64>,
}

/// How a transaction has ended, according to the application.
#[derive(Clone, Copy)]
pub(super) enum TxnEnd<'a> {
    Commit(&'a Result<()>),
    Abort,
}

impl World {
    /// Makes sure that the member can poll in a transaction, beginning one if necessary. Returns `false` if it has to
    /// poll outside a transaction.
    pub(super) fn prepare_txn_poll(&mut self, group_index: usize, member_index: usize) -> bool {
        // The model must see where a partition starts before a transaction reads it.
        if self.has_unknown_position(group_index, member_index) {
            self.end_member_txn(group_index, member_index);
            self.check_member_positions(group_index, member_index);
        }
        if self.groups[group_index].members[member_index].transaction.is_some() {
            return true;
        }
        if self.is_final_phase() || self.has_unknown_position(group_index, member_index) || self.rng.one_in(20) {
            return false;
        }
        let Some((actor_index, instance_index)) = self.find_idle_instance() else { return false };
        self.begin_member_txn(group_index, member_index, actor_index, instance_index)
    }

    fn has_unknown_position(&self, group_index: usize, member_index: usize) -> bool {
        let assignment = &self.groups[group_index].members[member_index].assignment;
        assignment.values().any(|assigned| assigned.position == ExpectedPosition::Unknown)
    }

    /// Returns the newest instance of a random transactional producer, after committing its open transaction.
    fn find_idle_instance(&mut self) -> Option<(usize, usize)> {
        let actor_index = self.rng.index(self.txn_producers.len());
        if self.txn_producers[actor_index].instances.is_empty() && !self.open_instance(actor_index) {
            return None;
        }
        let instance_index = self.txn_producers[actor_index].instances.len() - 1;
        if self.txn_producers[actor_index].instances[instance_index].open_txn.is_some() {
            self.commit_txn(actor_index, instance_index);
        }
        Some((actor_index, instance_index))
    }

    /// Begins a transaction, and checks that it is rejected exactly if the member has uncommitted records.
    fn begin_member_txn(
        &mut self,
        group_index: usize,
        member_index: usize,
        actor_index: usize,
        instance_index: usize,
    ) -> bool {
        self.check_member_positions(group_index, member_index);
        let consumer = self.groups[group_index].members[member_index].lend_consumer();
        let result = self.request_begin(actor_index, instance_index, Request::BeginWithInput(Box::new(consumer)));
        let txn_index = match result {
            Ok(txn_index) => txn_index,
            Err(error) => {
                let consumer = self.txn_producers[actor_index].instances[instance_index].driver.take_consumer();
                self.groups[group_index].members[member_index].return_consumer(consumer.unwrap());
                self.advance_clock(ERROR_BACKOFF);
                if let Error::InputNotCommitted { partition, .. } = &error {
                    self.on_input_not_committed(group_index, member_index, partition);
                    let is_committed = self.commit_sync(group_index, member_index);
                    return is_committed
                        && self.begin_member_txn(group_index, member_index, actor_index, instance_index);
                }
                return false;
            }
        };
        let member = &self.groups[group_index].members[member_index];
        for ((topic, index), assigned) in &member.assignment {
            let is_uncommitted = assigned.returned == ReturnedRecords::SinceCommit
                && self.partition(topic, assigned.topic, *index).is_some();
            assert!(!is_uncommitted, "{member} began a transaction with uncommitted records of {topic}-{index}");
        }
        let member = &mut self.groups[group_index].members[member_index];
        self.trace.log(format_args!("{member} reads for transaction {txn_index}"));
        member.confirm_records();
        member.transaction = Some(MemberTxn { txn_index, has_unsent_offsets: false, skip_limits: BTreeMap::new() });
        true
    }

    fn on_input_not_committed(&mut self, group_index: usize, member_index: usize, partition: &TopicPartition) {
        let assigned = self.assigned_partition(group_index, member_index, partition);
        let is_committed =
            assigned.committed.is_some_and(|offset| assigned.position == ExpectedPosition::Offset(offset));
        assert!(
            assigned.returned != ReturnedRecords::None && !is_committed,
            "{} has no uncommitted records of {partition}: {assigned:?}",
            self.groups[group_index].members[member_index]
        );
        self.trace.count("transactions rejected for uncommitted input");
    }

    /// Returns the indexes of the producer actor and the instance that run the member's transaction.
    fn instance_of(&self, group_index: usize, member_index: usize) -> Option<(usize, usize)> {
        let txn_index = self.groups[group_index].members[member_index].transaction.as_ref()?.txn_index;
        self.txn_producers.iter().enumerate().find_map(|(actor_index, actor)| {
            let instance_index = actor.instances.iter().position(|instance| instance.open_txn == Some(txn_index))?;
            Some((actor_index, instance_index))
        })
    }

    /// Returns the indexes of the group and the member that read for a transaction.
    pub(super) fn member_of(&self, txn_index: usize) -> Option<(usize, usize)> {
        self.groups.iter().enumerate().find_map(|(group_index, group)| {
            let mut transactions = group.members.iter().map(|member| member.transaction.as_ref());
            let member_index = transactions.position(|txn| txn.is_some_and(|txn| txn.txn_index == txn_index))?;
            Some((group_index, member_index))
        })
    }

    fn member_txn(&mut self, group_index: usize, member_index: usize) -> &mut MemberTxn {
        self.groups[group_index].members[member_index].transaction.as_mut().unwrap()
    }

    /// Commits, aborts or drops the member's transaction, if it has one.
    pub(super) fn end_member_txn(&mut self, group_index: usize, member_index: usize) {
        let Some((actor_index, instance_index)) = self.instance_of(group_index, member_index) else { return };
        match self.rng.below(6) {
            0 => self.abort_txn(actor_index, instance_index, Request::Abort),
            1 => self.abort_txn(actor_index, instance_index, Request::Drop),
            _ => self.commit_txn(actor_index, instance_index),
        }
    }

    /// Polls in the member's transaction, and records the offsets that this sends first.
    pub(super) fn poll_in_txn(&mut self, group_index: usize, member_index: usize) -> Result<ConsumerRecords> {
        let (actor_index, instance_index) = self.instance_of(group_index, member_index).unwrap();
        let transaction = self.member_txn(group_index, member_index);
        let txn_index = transaction.txn_index;
        let commit =
            if transaction.has_unsent_offsets { Some(self.begin_txn_commit(group_index, member_index)) } else { None };
        let driver = &mut self.txn_producers[actor_index].instances[instance_index].driver;
        let Response::Poll(result) = driver.call(Request::Poll) else { panic!("expected a Poll response") };
        if let Some(commit) = commit {
            if result.is_ok() {
                self.on_offsets_sent(group_index, member_index, &commit, txn_index);
                self.trace.count("transactions with several polls");
            } else {
                // The error does not show whether the offsets or the poll have failed.
                self.end_commit(group_index, &commit, CommitOutcome::MaybeInTxn(txn_index));
            }
        }
        if let Ok(records) = &result {
            self.member_txn(group_index, member_index).has_unsent_offsets = !records.is_empty();
        }
        result
    }

    /// Records that a poll in a transaction may have moved the positions past invisible offsets.
    pub(super) fn allow_unobserved_skips(&mut self, group_index: usize, member_index: usize) {
        let mut limits = BTreeMap::new();
        for ((topic, index), assigned) in &self.groups[group_index].members[member_index].assignment {
            if let Some(partition) = self.partition(topic, assigned.topic, *index) {
                limits.insert((topic, *index).into(), partition.high_watermark().0);
            }
        }
        self.member_txn(group_index, member_index).skip_limits = limits;
    }

    /// Records that the member's transaction has received the records with the given serial numbers.
    pub(super) fn on_txn_input(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        serials: Vec<u64>,
    ) {
        let transaction = self.member_txn(group_index, member_index);
        transaction.skip_limits.remove(topic_partition);
        let txn_index = transaction.txn_index;
        for serial in serials {
            self.model.groups[group_index]
                .txn_inputs
                .entry((topic_partition.clone(), serial))
                .or_default()
                .push(txn_index);
        }
    }

    /// Sometimes writes output for the records that the member's transaction has received.
    pub(super) fn maybe_send_output(&mut self, group_index: usize, member_index: usize) {
        let Some((actor_index, instance_index)) = self.instance_of(group_index, member_index) else { return };
        if self.rng.one_in(3) {
            self.send_txn_record(actor_index, instance_index, None);
        }
    }

    /// Checks an error of a poll in a transaction, and ends the transaction. Returns whether the error concerns one
    /// partition, and needs a seek.
    pub(super) fn on_txn_poll_error(&mut self, group_index: usize, member_index: usize, error: &Error) -> bool {
        let (actor_index, instance_index) = self.instance_of(group_index, member_index).unwrap();
        let mut needs_seek = false;
        match error {
            Error::OffsetOutOfRange { partition, requested, log_start_offset, .. } => {
                let may_be_truncated = self.assigned_partition(group_index, member_index, partition).may_be_truncated;
                assert!(
                    requested < log_start_offset || may_be_truncated,
                    "unexpected error without data loss: {error}"
                );
                needs_seek = true;
            }
            Error::LogTruncation { partition, .. } => {
                let may_be_truncated = self.assigned_partition(group_index, member_index, partition).may_be_truncated;
                assert!(may_be_truncated, "unexpected error without data loss: {error}");
                needs_seek = true;
            }
            error if self.is_injected_store_error(error) => self.trace.count("polls failed by the store"),
            Error::Corrupt { path, offsets, .. } => {
                self.observe_member_corruption(group_index, member_index, path, &(offsets.start.0..offsets.end.0));
                needs_seek = true;
            }
            Error::FencedInstanceId { .. } | Error::GroupMaxSizeReached { .. } => {
                self.on_member_poll_error(group_index, member_index, &[], error);
            }
            error => self.check_send_offsets_error(actor_index, instance_index, error),
        }
        self.end_member_txn(group_index, member_index);
        self.advance_clock(ERROR_BACKOFF);
        needs_seek
    }

    fn check_send_offsets_error(&mut self, actor_index: usize, instance_index: usize, error: &Error) {
        let fenced = self.txn_producers[actor_index].instances[instance_index].fenced;
        match error {
            Error::TransactionAbortable { cause, .. } => {
                self.check_send_offsets_error(actor_index, instance_index, cause);
            }
            error if is_rejection(error) => self.trace.count("rejected commits"),
            Error::TransactionAborted if fenced != Fenced::No => {}
            error => self.check_txn_send_error(actor_index, instance_index, error),
        }
    }

    /// Returns the fetch position that a partition can have during a transaction.
    fn unobserved_position(
        &self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
    ) -> Option<OffsetSpan> {
        let assigned = self.assigned_partition(group_index, member_index, topic_partition);
        let (ExpectedPosition::Offset(offset) | ExpectedPosition::LogStart(offset)) = assigned.position else {
            return None;
        };
        let transaction = self.groups[group_index].members[member_index].transaction.as_ref();
        let Some(&limit) = transaction.and_then(|transaction| transaction.skip_limits.get(topic_partition)) else {
            return Some(OffsetSpan::exactly(offset));
        };
        let min = if self.may_reset_after_truncation(group_index, assigned) { 0 } else { offset };
        Some(OffsetSpan { min, max: limit.max(offset) })
    }

    /// Registers the offsets that the member sends to its transaction, as an in-flight commit.
    fn begin_txn_commit(&mut self, group_index: usize, member_index: usize) -> Commit {
        let mut offsets = OffsetsToCommit::default();
        let member = &self.groups[group_index].members[member_index];
        for ((topic, index), assigned) in &member.assignment {
            let topic_partition = TopicPartition { topic: topic.clone(), partition: *index };
            let topic_exists = self.describe_topic(topic).is_some_and(|description| description.id == assigned.topic);
            let position = self.unobserved_position(group_index, member_index, &topic_partition);
            let Some(span) = position.filter(|_| topic_exists) else { continue };
            let has_input = member.unprocessed_start(&topic_partition).is_some();
            let is_uncommitted_offset = matches!(assigned.position, ExpectedPosition::Offset(_))
                && assigned.committed.is_none()
                && assigned.possibly_committed.is_none();
            let durable = self.model.survives_power_loss((assigned.topic, *index));
            let value =
                OffsetValue { topic: assigned.topic, span, durable, may_be_truncated: assigned.may_be_truncated };
            if has_input || is_uncommitted_offset {
                offsets.definite.push((topic_partition, Some(value)));
            } else {
                offsets.optional.push((topic_partition, Some(value)));
            }
        }
        self.register_commit(group_index, offsets)
    }

    fn on_offsets_sent(&mut self, group_index: usize, member_index: usize, commit: &Commit, txn_index: usize) {
        // An empty commit never reaches the coordinator, so it is not validated.
        if !commit.definite.offsets.is_empty() {
            self.check_commit_ownership(group_index, member_index, commit);
            self.model.transactions[txn_index].has_offsets = true;
            self.trace.count("transactional offset commits");
        }
        self.model.end_offset_commit(group_index, &commit.definite, CommitOutcome::InTxn(txn_index));
        self.model.end_offset_commit(group_index, &commit.optional, CommitOutcome::MaybeInTxn(txn_index));
    }

    /// Returns the consumer of a transaction that has ended to its member, and checks that each partition continues
    /// with its first record that has not taken effect.
    pub(super) fn on_consumer_txn_end(&mut self, txn_index: usize, consumer: Consumer, end: TxnEnd<'_>) {
        let (group_index, member_index) = self.member_of(txn_index).unwrap();
        self.groups[group_index].members[member_index].return_consumer(consumer);
        self.observe_skips_in_deleted_topics(group_index, member_index);
        match end {
            TxnEnd::Commit(Ok(())) => self.on_input_committed(group_index, member_index, txn_index),
            TxnEnd::Commit(Err(error)) if self.model.transactions[txn_index].state != TxnState::Aborted => {
                assert!(matches!(error, Error::CommitOutcomeUnknown { .. }), "undocumented commit error: {error}");
                self.on_input_in_doubt(group_index, member_index, txn_index);
            }
            TxnEnd::Commit(Err(_)) | TxnEnd::Abort => self.on_input_aborted(group_index, member_index),
        }
        let member = &mut self.groups[group_index].members[member_index];
        member.transaction = None;
        member.progress.clear();
        for assigned in member.assignment.values_mut() {
            assigned.returned.begin_commit();
        }
        self.track_membership(group_index, member_index);
        self.check_assignment(group_index, member_index);
    }

    /// Records how far the transaction's polls had moved in the topics that have been deleted since. The skipped
    /// offsets cannot be read any more, so only the range of each position is checked.
    fn observe_skips_in_deleted_topics(&mut self, group_index: usize, member_index: usize) {
        let skipped: Vec<_> = self.member_txn(group_index, member_index).skip_limits.keys().cloned().collect();
        for name in skipped {
            let member = &self.groups[group_index].members[member_index];
            let Some(assigned) = member.assignment.get(&(name.topic.clone(), name.partition)) else { continue };
            if self.partition(&name.topic, assigned.topic, name.partition).is_some() {
                continue;
            }
            let Some(span) = self.unobserved_position(group_index, member_index, &name) else { continue };
            let member = &mut self.groups[group_index].members[member_index];
            // An abort moves a partition with input back, which `on_input_aborted` checks.
            if member.unprocessed_start(&name).is_some() {
                continue;
            }
            let Ok(position) = member.consumer().position(&name) else { continue };
            let offset = position.offset.0;
            assert!(span.contains(offset), "{member} is at {offset} in the deleted {name}, but must be in {span:?}");
            self.set_expected_position(group_index, member_index, &name, ExpectedPosition::Offset(offset));
        }
    }

    fn on_input_committed(&mut self, group_index: usize, member_index: usize, txn_index: usize) {
        let states = self.member_fetch_states(group_index, member_index);
        self.check_member_skips(group_index, member_index, &states, &[]);
        self.member_txn(group_index, member_index).skip_limits.clear();
        let commit = self.begin_txn_commit(group_index, member_index);
        self.on_offsets_sent(group_index, member_index, &commit, txn_index);
        for assigned in self.groups[group_index].members[member_index].assignment.values_mut() {
            match assigned.position {
                ExpectedPosition::Offset(offset) => assigned.committed = Some(offset),
                ExpectedPosition::LogStart(offset) => assigned.possibly_committed = Some(offset),
                ExpectedPosition::Unknown => {}
            }
        }
        self.trace.count("consumer transactions committed");
    }

    /// Expects the consumer to look up the group's offsets for the partitions that were part of the commit.
    fn on_input_in_doubt(&mut self, group_index: usize, member_index: usize, txn_index: usize) {
        let commit = self.begin_txn_commit(group_index, member_index);
        self.on_offsets_sent(group_index, member_index, &commit, txn_index);
        for (topic_partition, _) in commit.definite.offsets.iter().chain(&commit.optional.offsets) {
            let assigned = self.assigned_partition(group_index, member_index, topic_partition);
            let member = &mut self.groups[group_index].members[member_index];
            let position = member.consumer().position(topic_partition).ok().map(|position| position.offset.0);
            let is_optional = commit.optional.offsets.iter().any(|(optional, _)| optional == topic_partition);
            let has_stayed = match assigned.position {
                ExpectedPosition::Offset(offset) | ExpectedPosition::LogStart(offset) => position == Some(offset),
                ExpectedPosition::Unknown => false,
            };
            if !(is_optional && has_stayed) {
                let key = (topic_partition.topic.clone(), topic_partition.partition);
                member.assignment.insert(key, AssignedPartition::new(assigned.topic));
            }
        }
        self.trace.count("consumer transactions in doubt");
    }

    fn on_input_aborted(&mut self, group_index: usize, member_index: usize) {
        let progress = self.groups[group_index].members[member_index].progress.clone();
        for (topic_partition, progress) in progress {
            let Some(start) = progress.unconfirmed else { continue };
            let member = &mut self.groups[group_index].members[member_index];
            // The lookup fails if the topic was deleted.
            let position = member.consumer().position(&topic_partition);
            let offset = position.map_or(start.min, |position| position.offset.0);
            assert!(
                start.contains(offset),
                "{member} continues {topic_partition} at {offset} after an abort, but its input began at {start:?}"
            );
            let assigned = member.assignment.get_mut(&(topic_partition.topic, topic_partition.partition)).unwrap();
            assigned.position = ExpectedPosition::Offset(offset);
            assigned.returned = ReturnedRecords::None;
            self.trace.count("consumers moved back by an abort");
        }
        let states = self.member_fetch_states(group_index, member_index);
        self.check_member_skips(group_index, member_index, &states, &[]);
    }
}
