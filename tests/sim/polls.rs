//! Simulated polls, seeks and pauses of group members. A poll must return exactly the visible records, in order, and
//! only from partitions that the member owns.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use taffrail::clock::{Clock, MonotonicTime};
use taffrail::consumer::{OffsetResetPolicy, PartitionSelector, PendingRecord};
use taffrail::{ConsumerRecord, ConsumerRecords, Error, Offset, Result, TopicPartition};

use super::end_offsets::PollToEnd;
use super::group_model::CommitOutcome;
use super::members::{AssignedPartition, CommitMode, ExpectedPosition, ReturnedRecords};
use super::model::PartitionId;
use super::pending::{AwaitedWork, Handover};
use super::progress::OffsetSpan;
use super::world::World;

/// A member's expected position in a partition before a poll, with the partition's offset range.
pub(super) struct FetchState {
    pub(super) topic_partition: TopicPartition,
    partition_id: PartitionId,
    position: u64,
    /// The log start offset.
    start: u64,
    /// The log end offset.
    end: u64,
}

/// The part of a partition that one poll returned.
struct PolledOffsets {
    /// The offset at which the fetch started.
    from: u64,
    /// The offset of each returned record.
    delivered: Vec<u64>,
    /// The serial number of each returned record.
    serials: Vec<u64>,
}

/// The ways in which a member can poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PollCall {
    Ordinary,
    Pending,
    ToEnd,
    InTransaction,
}

/// The records that one ordinary poll returned from one partition.
pub(super) struct PolledRecords {
    pub(super) topic_partition: TopicPartition,
    pub(super) records: Vec<ConsumerRecord>,
    /// The fetch position after the poll.
    next_offset: u64,
}

impl PolledRecords {
    fn from_poll(records: &ConsumerRecords) -> Vec<Self> {
        let mut partitions = Vec::new();
        for partition in records.partitions() {
            partitions.push(Self {
                topic_partition: (partition.topic(), partition.partition()).into(),
                records: partition.clone().into_iter().collect(),
                next_offset: partition.next_offset().0,
            });
        }
        partitions
    }
}

impl World {
    /// Polls once and checks the result. Returns whether more records may be available.
    pub(crate) fn poll_member(&mut self, group_index: usize, member_index: usize) -> bool {
        let call = self.choose_poll_call(group_index, member_index);
        self.poll_member_with(group_index, member_index, call)
    }

    fn choose_poll_call(&mut self, group_index: usize, member_index: usize) -> PollCall {
        let member = &self.groups[group_index].members[member_index];
        if member.commit_mode == CommitMode::Transactional {
            let is_in_txn = self.prepare_txn_poll(group_index, member_index);
            return if is_in_txn { PollCall::InTransaction } else { PollCall::Ordinary };
        }
        let is_in_loop = member.end_offsets.is_in_loop();
        if member.has_handlers && (self.is_final_phase() || !self.rng.one_in(if is_in_loop { 2 } else { 6 })) {
            PollCall::Pending
        } else if self.should_poll_to_end(is_in_loop) {
            PollCall::ToEnd
        } else {
            PollCall::Ordinary
        }
    }

    fn poll_member_with(&mut self, group_index: usize, member_index: usize, call: PollCall) -> bool {
        self.check_member_positions(group_index, member_index);
        let member = &mut self.groups[group_index].members[member_index];
        if call != PollCall::InTransaction {
            member.confirm_records();
        }
        if call != PollCall::ToEnd {
            member.end_offsets.clear();
        }
        let assigned: Vec<_> = member.assignment.keys().map(|(topic, index)| (topic, *index).into()).collect();
        for topic_partition in &assigned {
            self.allow_start_commit(group_index, member_index, topic_partition);
        }
        let now = self.clock.monotonic();
        let auto_commit = match self.groups[group_index].members[member_index].commit_mode {
            CommitMode::Auto(interval, deadline) => {
                // Only a commit that runs alone, and that the member waits for, is certain to take effect.
                let is_awaited = self.rng.one_in(2);
                if is_awaited {
                    self.wait_for_auto_commits(group_index, member_index);
                }
                let commit = self.begin_commit(group_index, member_index, /* include unchanged */ true);
                Some((commit, interval, deadline, is_awaited))
            }
            _ => None,
        };
        let mut pending = Vec::new();
        let result = self.call_poll(group_index, member_index, call, &mut pending);
        let member = &mut self.groups[group_index].members[member_index];
        member.last_poll_was_late = member.may_have_timed_out(now);
        // A transaction can fail before it polls.
        if call != PollCall::InTransaction || result.is_ok() {
            member.last_poll_time = now;
        }
        self.track_membership(group_index, member_index);
        let lost_partitions = self.groups[group_index].members[member_index].listener.has_lost_partitions();
        let handover = self.promised_handover(group_index, member_index, call, result.is_ok());
        self.process_events_of_call(group_index, member_index, handover);
        if let Some((commit, interval, deadline, is_awaited)) = auto_commit {
            // The commit may also include the initial positions of partitions assigned during this poll.
            let new_commit = self.begin_commit(group_index, member_index, /* include unchanged */ true);
            self.groups[group_index].members[member_index].auto_commits.push(new_commit);
            if is_awaited {
                self.wait_for_auto_commits(group_index, member_index);
                let was_started = result.is_ok() && deadline <= now && !lost_partitions;
                let is_committed = was_started
                    && !self.storage.has_lost_power()
                    && self.must_accept_commits(group_index, member_index);
                let outcome = if is_committed { CommitOutcome::Committed } else { CommitOutcome::Unknown };
                self.end_commit(group_index, &commit, outcome);
            } else {
                self.groups[group_index].members[member_index].auto_commits.push(commit);
            }
            if deadline <= now {
                // A failed poll may or may not have reached the auto-commit, so the next deadline is unknown.
                let next = if result.is_ok() { now.after(interval) } else { MonotonicTime(u64::MAX) };
                self.groups[group_index].members[member_index].commit_mode = CommitMode::Auto(interval, next);
                self.trace.count("automatic commits");
            }
            self.clear_cached_commits(group_index, member_index);
        }
        if call == PollCall::InTransaction {
            return self.on_txn_poll(group_index, member_index, result);
        }
        self.check_assignment(group_index, member_index);
        // If a fault kept the position from loading before the poll, this error is the first to reveal it.
        if let Err(Error::OffsetOutOfRange { partition, requested, .. }) = &result {
            let assigned = self.assigned_partition(group_index, member_index, partition);
            if matches!(assigned.position, ExpectedPosition::Unknown) {
                self.check_initial_position(group_index, member_index, partition, Some(requested.0));
            }
        }
        if call != PollCall::Pending {
            self.observe_switch_to_ordinary_polls(group_index, member_index, &result);
        }
        self.observe_abandoned_records(group_index, member_index);
        if call == PollCall::Pending {
            self.observe_fetches(group_index, member_index, &pending);
        }
        let states = self.member_fetch_states(group_index, member_index);
        match result {
            Ok(_) if call == PollCall::Pending => {
                let has_records = !pending.is_empty();
                self.trace.log(format_args!(
                    "{} polls {} pending records",
                    self.groups[group_index].members[member_index],
                    pending.len()
                ));
                self.on_pending_records(group_index, member_index, pending);
                self.check_start_commits(group_index, member_index);
                has_records
            }
            Ok(partitions) => {
                self.check_member_skips(group_index, member_index, &states, &partitions);
                self.on_successful_poll(group_index, member_index, partitions)
            }
            Err(error) => {
                self.trace
                    .log(format_args!("{} fails to poll: {error}", self.groups[group_index].members[member_index]));
                self.check_member_skips(group_index, member_index, &states, &[]);
                self.on_member_poll_error(group_index, member_index, &states, &error)
            }
        }
    }

    fn promised_handover(&self, group_index: usize, member_index: usize, call: PollCall, is_ok: bool) -> Handover {
        let member = &self.groups[group_index].members[member_index];
        let may_be_replaced = member.last_poll_was_late || member.may_be_fenced();
        let is_committed = is_ok && !may_be_replaced && !self.storage.has_lost_power();
        Handover {
            // An ordinary poll cannot return the records in the gaps.
            awaited: if call == PollCall::Pending { AwaitedWork::HandlersAndGaps } else { AwaitedWork::Handlers },
            commit: if is_committed { CommitOutcome::Committed } else { CommitOutcome::Unknown },
        }
    }

    /// Returns the records of an ordinary poll. Pending records are added to `pending` instead.
    fn call_poll(
        &mut self,
        group_index: usize,
        member_index: usize,
        call: PollCall,
        pending: &mut Vec<PendingRecord>,
    ) -> Result<Vec<PolledRecords>> {
        let records = match call {
            PollCall::Ordinary => self.groups[group_index].members[member_index].consumer().try_poll()?,
            PollCall::Pending => {
                self.prepare_pending_poll(group_index, member_index);
                let consumer = self.groups[group_index].members[member_index].consumer();
                pending.extend(consumer.poll_pending(Duration::ZERO)?);
                ConsumerRecords::default()
            }
            PollCall::ToEnd => self.poll_member_to_end(group_index, member_index)?,
            PollCall::InTransaction => self.poll_in_txn(group_index, member_index)?,
        };
        Ok(PolledRecords::from_poll(&records))
    }

    fn poll_member_to_end(&mut self, group_index: usize, member_index: usize) -> Result<ConsumerRecords> {
        let ends_before = self.visible_ends();
        let member = &mut self.groups[group_index].members[member_index];
        let result = member.consumer().poll_to_end(Duration::ZERO);
        for name in member.listener.assigned_partitions() {
            member.end_offsets.on_assigned(&name);
        }
        let client = member.to_string();
        let consumer = member.consumer();
        let paused = consumer.paused();
        let mut positions = Vec::new();
        for name in consumer.assignment().into_iter().filter(|name| !paused.contains(name)) {
            // A lookup can initialize a position, so it must be left to the model until the loop has finished.
            let position = if matches!(result, Ok(None)) { consumer.position(&name).ok() } else { None };
            positions.push((name, position.map(|position| position.offset)));
        }
        let call = PollToEnd {
            ends_before,
            ends_after: self.visible_ends(),
            compacted_topics: self.compacted_topics(),
            positions,
            result,
        };
        self.trace_poll_to_end(&client, &call);
        self.groups[group_index].members[member_index].end_offsets.check(call)
    }

    /// Checks the result of a poll in a transaction. Returns whether more records may be available.
    fn on_txn_poll(&mut self, group_index: usize, member_index: usize, result: Result<Vec<PolledRecords>>) -> bool {
        self.allow_unobserved_skips(group_index, member_index);
        match result {
            Ok(partitions) => {
                let has_records = self.on_successful_poll(group_index, member_index, partitions);
                if has_records {
                    self.maybe_send_output(group_index, member_index);
                }
                has_records
            }
            Err(error) => {
                let member = &self.groups[group_index].members[member_index];
                self.trace.log(format_args!("{member} fails to poll in its transaction: {error}"));
                let needs_seek = self.on_txn_poll_error(group_index, member_index, &error);
                // An ordinary poll repeats the error, and can then check it fully and seek.
                needs_seek
                    && !self.has_crashed()
                    && self.poll_member_with(group_index, member_index, PollCall::Ordinary)
            }
        }
    }

    /// Checks the records of a poll, and returns whether there are any.
    fn on_successful_poll(&mut self, group_index: usize, member_index: usize, partitions: Vec<PolledRecords>) -> bool {
        let has_records = !partitions.is_empty();
        if !has_records {
            self.trace.log(format_args!("{} polls no records", self.groups[group_index].members[member_index]));
        }
        for partition in partitions {
            self.on_member_records(group_index, member_index, &partition);
        }
        self.check_start_commits(group_index, member_index);
        has_records
    }

    /// Clears the offsets that the member believes to be committed, since an auto-commit may have changed them.
    fn clear_cached_commits(&mut self, group_index: usize, member_index: usize) {
        for assigned in self.groups[group_index].members[member_index].assignment.values_mut() {
            assigned.committed = None;
        }
    }

    /// Returns the state of each assigned partition that still exists and has a known position.
    pub(super) fn member_fetch_states(&self, group_index: usize, member_index: usize) -> Vec<FetchState> {
        let mut states = Vec::new();
        for ((topic, index), assigned) in &self.groups[group_index].members[member_index].assignment {
            let (ExpectedPosition::Offset(offset) | ExpectedPosition::LogStart(offset)) = assigned.position else {
                continue;
            };
            let partition_id = (assigned.topic, *index);
            let Some(partition) = self.partition(topic, partition_id.0, partition_id.1) else { continue };
            let start = partition.log_start_offset().0;
            let end = partition.log_end_offset().0;
            let topic_partition = TopicPartition { topic: topic.clone(), partition: *index };
            states.push(FetchState { topic_partition, partition_id, position: offset, start, end });
        }
        states
    }

    /// Checks that a member that has received a record owns its partition, and that the handlers of the other members
    /// can tell that their records are lost. Returns the partition's id.
    pub(super) fn check_reader_is_owner(
        &self,
        group_index: usize,
        member_index: usize,
        name: &TopicPartition,
    ) -> PartitionId {
        let partition_id = (self.assigned_partition(group_index, member_index, name).topic, name.partition);
        if self.model.groups[group_index].is_corrupt {
            return partition_id;
        }
        let members = &self.groups[group_index].members;
        let id = members[member_index].id;
        let owner = self.model.groups[group_index].owners.get(&partition_id).copied();
        assert!(owner == Some(id), "{name} was read by member {id}, but is owned by {owner:?}");
        for other in members.iter().filter(|other| other.id != id) {
            other.handlers.check_all_are_lost(partition_id);
        }
        partition_id
    }

    fn on_member_records(&mut self, group_index: usize, member_index: usize, records: &PolledRecords) {
        let topic_partition = records.topic_partition.clone();
        let assigned = self.assigned_partition(group_index, member_index, &topic_partition);
        let partition_id = self.check_reader_is_owner(group_index, member_index, &topic_partition);
        let member = &self.groups[group_index].members[member_index];
        let is_overtaking = member.handlers.has_running(partition_id);
        assert!(!is_overtaking, "an ordinary poll of {member} read {topic_partition} while a handler is running");
        let PolledOffsets { from, delivered, serials } =
            self.check_member_records(group_index, member_index, &topic_partition, assigned, records);
        if matches!(assigned.position, ExpectedPosition::Offset(offset) if offset != from) {
            // The poll has reset the position. Before it fetched again, it may have revoked a deleted topic, of which
            // the listener does not hear.
            self.set_expected_position(group_index, member_index, &topic_partition, ExpectedPosition::Offset(from));
            self.record_final_commit(group_index, member_index, CommitOutcome::Unknown);
        }
        let next = records.next_offset;
        let in_log =
            self.without_compacted_read_ahead(group_index, member_index, &topic_partition, from..next, &delivered);
        if let Some(in_log) = in_log {
            self.check_member_visibility(
                group_index,
                member_index,
                &topic_partition,
                partition_id,
                from..next,
                &in_log,
            );
        }
        self.trace.log(format_args!(
            "{} reads {topic_partition} from {from} to {next}",
            self.groups[group_index].members[member_index]
        ));
        self.set_expected_position(group_index, member_index, &topic_partition, ExpectedPosition::Offset(next));
        if self.may_reset_after_truncation(group_index, assigned) {
            self.model.groups[group_index].rewound.insert(topic_partition.clone());
        }
        let is_start_uncertain =
            assigned.position == ExpectedPosition::Unknown || self.may_reset_after_truncation(group_index, assigned);
        let member = &mut self.groups[group_index].members[member_index];
        let earliest_start = member.progress(&topic_partition).earliest_start.take().unwrap_or(from).min(from);
        let start = OffsetSpan { min: if is_start_uncertain { 0 } else { earliest_start }, max: delivered[0] };
        if let Some(assigned) = member.assignment.get_mut(&(topic_partition.topic.clone(), topic_partition.partition)) {
            assigned.returned = ReturnedRecords::SinceCommit;
        }
        member.progress(&topic_partition).unconfirmed.get_or_insert(start);
        if member.transaction.is_some() {
            self.on_txn_input(group_index, member_index, &topic_partition, serials);
        } else {
            self.model.groups[group_index].processed.extend(serials);
        }
    }

    /// Returns the `delivered` offsets, except for those that were read ahead and have been compacted since.
    /// Returns `None` if a fault keeps the log from being read.
    fn without_compacted_read_ahead(
        &mut self,
        group_index: usize,
        member_index: usize,
        name: &TopicPartition,
        range: Range<u64>,
        delivered: &[u64],
    ) -> Option<Vec<u64>> {
        let member = &mut self.groups[group_index].members[member_index];
        let partition_id = member.partition_id(name).unwrap();
        let mut compacted: BTreeSet<_> = member.progress(name).read_ahead.range(range.clone()).copied().collect();
        if !compacted.is_empty()
            && let Some(partition) = self.partition(&name.topic, partition_id.0, partition_id.1)
        {
            for (offset, _) in self.records_in_range(partition_id, &partition, range)? {
                compacted.remove(&offset);
            }
        }
        Some(delivered.iter().copied().filter(|offset| !compacted.contains(offset)).collect())
    }

    /// Checks the order and contents of polled records, and returns their offsets.
    fn check_member_records(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        assigned: AssignedPartition,
        records: &PolledRecords,
    ) -> PolledOffsets {
        let partition_id = (assigned.topic, topic_partition.partition);
        let start = match self.partition(&topic_partition.topic, partition_id.0, partition_id.1) {
            Some(partition) => partition.log_start_offset().0,
            None => 0,
        };
        let first = match records.records.first() {
            Some(record) => record.offset().0,
            None => 0,
        };
        let resets_to_earliest = self.groups[group_index].reset_policy == OffsetResetPolicy::Earliest;
        let from = match assigned.position {
            ExpectedPosition::Offset(offset) if resets_to_earliest && offset < start => start,
            // After truncation, the consumer resets to the log start offset.
            ExpectedPosition::Offset(offset) if assigned.may_be_truncated && offset > first => start,
            ExpectedPosition::Offset(offset) => offset,
            ExpectedPosition::LogStart(offset) => offset.max(start),
            ExpectedPosition::Unknown => first,
        };
        let durable = self.model.survives_power_loss(partition_id);
        let may_use_append_time = self.model.may_use_append_time(partition_id.0);
        let next = records.next_offset;
        let mut delivered = Vec::new();
        let mut serials = Vec::new();
        for record in &records.records {
            let offset = record.offset().0;
            let is_duplicate_or_earlier = delivered.last().is_some_and(|last| *last >= offset);
            let is_ordered = (from..next).contains(&offset) && !is_duplicate_or_earlier;
            let member = &mut self.groups[group_index].members[member_index];
            assert!(is_ordered, "{member} got offset {offset} of {topic_partition} out of order, fetching from {from}");
            let serial = if member.progress(topic_partition).read_ahead.contains(&offset) {
                self.model.observe_buffered_read(partition_id, &record.view(), durable, may_use_append_time)
            } else {
                self.model.observe_read(partition_id, &record.view(), durable, may_use_append_time)
            };
            serials.push(serial);
            delivered.push(offset);
            self.trace.count("records read in groups");
        }
        PolledOffsets { from, delivered, serials }
    }

    /// Checks that `delivered` holds exactly the records in `range` that the member should see.
    pub(super) fn check_member_visibility(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        partition_id: PartitionId,
        range: Range<u64>,
        delivered: &[u64],
    ) {
        let group = &self.groups[group_index];
        let client = group.members[member_index].to_string();
        let isolation = group.isolation;
        self.check_visibility(&client, isolation, (&topic_partition.topic, partition_id), range, delivered);
    }

    /// Checks the partitions that returned no records. Their positions may have advanced past aborted records and
    /// transaction markers. `returned` has the other partitions.
    pub(super) fn check_member_skips(
        &mut self,
        group_index: usize,
        member_index: usize,
        states: &[FetchState],
        returned: &[PolledRecords],
    ) {
        for state in states {
            if returned.iter().any(|records| records.topic_partition == state.topic_partition) {
                continue;
            }
            let consumer = self.groups[group_index].members[member_index].consumer();
            if let Ok(position) = consumer.position((&state.topic_partition.topic, state.topic_partition.partition)) {
                self.check_member_skip(group_index, member_index, state, position.offset.0);
            }
        }
    }

    /// Checks a position that moved to `next` although the poll returned no records from the partition. The consumer
    /// must have either reset the position to the log start offset, or skipped only records that the member must not
    /// see.
    pub(super) fn check_member_skip(&mut self, group_index: usize, member_index: usize, state: &FetchState, next: u64) {
        let topic_partition = &state.topic_partition;
        let from = state.position;
        let assigned = self.assigned_partition(group_index, member_index, topic_partition);
        let was_reset = self.groups[group_index].reset_policy == OffsetResetPolicy::Earliest
            && (from < state.start || assigned.may_be_truncated);
        if was_reset && next != from {
            let target =
                if next == state.start { ExpectedPosition::LogStart(next) } else { ExpectedPosition::Offset(next) };
            self.set_expected_position(group_index, member_index, topic_partition, target);
            return;
        }
        assert!(
            from <= next,
            "the position of {} in {topic_partition} moved backwards",
            self.groups[group_index].members[member_index]
        );
        if from < next {
            self.check_member_visibility(
                group_index,
                member_index,
                topic_partition,
                state.partition_id,
                from..next,
                &[],
            );
            self.set_expected_position(group_index, member_index, topic_partition, ExpectedPosition::Offset(next));
        }
    }

    /// Checks a poll error and handles it as an application would. Returns whether more records may be available.
    pub(super) fn on_member_poll_error(
        &mut self,
        group_index: usize,
        member_index: usize,
        states: &[FetchState],
        error: &Error,
    ) -> bool {
        match error {
            Error::OffsetOutOfRange { partition, requested, log_start_offset, log_end_offset, .. } => {
                let state = self.member_error_state(group_index, member_index, states, partition);
                let expected = state.map(|state| (state.position, state.start, state.end));
                assert_eq!(expected, Some((requested.0, log_start_offset.0, log_end_offset.0)), "{error}");
                let assigned = self.assigned_partition(group_index, member_index, partition);
                let is_valid = requested < log_start_offset || requested > log_end_offset && assigned.may_be_truncated;
                assert!(
                    is_valid,
                    "{}: unexpected error without data loss: {error}",
                    self.groups[group_index].members[member_index]
                );
                self.trace.count("consumer out-of-range errors");
                self.seek_member_to_beginning(group_index, member_index, partition);
            }
            Error::LogTruncation { partition, divergent_offset, .. } => {
                let assigned = self.assigned_partition(group_index, member_index, partition);
                assert!(
                    assigned.may_be_truncated,
                    "{}: unexpected error without data loss: {error}",
                    self.groups[group_index].members[member_index]
                );
                self.trace.count("consumer log truncation errors");
                self.seek_member_to(group_index, member_index, partition, divergent_offset.0);
            }
            error if self.is_injected_store_error(error) => {
                self.trace.count("polls failed by the store");
                return false;
            }
            Error::Corrupt { path, offsets, .. } => {
                self.on_member_corruption(group_index, member_index, path, offsets.start.0..offsets.end.0);
            }
            Error::UnfinishedRecord { .. } => panic!("a poll has failed because of a handler: {error}"),
            Error::FencedInstanceId { .. } => {
                let member = &self.groups[group_index].members[member_index];
                assert!(member.may_be_fenced() || self.model.groups[group_index].is_corrupt, "{member}: {error}");
                self.trace.count("fenced instance id errors");
                self.groups[group_index].members[member_index].is_stalled = true;
                return false;
            }
            Error::GroupMaxSizeReached { limit, .. } => {
                assert_eq!(*limit, self.plan.max_members, "{error}");
                self.trace.count("group size limit errors");
                self.groups[group_index].members[member_index].is_stalled = true;
                return false;
            }
            error => {
                // Any other error comes from an auto-commit.
                let _ = self.check_commit_error(group_index, member_index, error);
                return false;
            }
        }
        true
    }

    /// Returns the state of the partition that an error refers to.
    fn member_error_state<'b>(
        &mut self,
        group_index: usize,
        member_index: usize,
        states: &'b [FetchState],
        topic_partition: &TopicPartition,
    ) -> Option<&'b FetchState> {
        let member = &mut self.groups[group_index].members[member_index];
        assert_eq!(
            member.consumer().last_error_partition(),
            Some(topic_partition),
            "last_error_partition does not match the error"
        );
        states.iter().find(|state| state.topic_partition == *topic_partition)
    }

    fn on_member_corruption(&mut self, group_index: usize, member_index: usize, path: &Path, offsets: Range<u64>) {
        let topic_partition = self.observe_member_corruption(group_index, member_index, path, &offsets);
        self.seek_member_to(group_index, member_index, &topic_partition, offsets.end);
    }

    /// Checks that a fault explains a corrupt batch, and returns the batch's partition.
    pub(super) fn observe_member_corruption(
        &mut self,
        group_index: usize,
        member_index: usize,
        path: &Path,
        offsets: &Range<u64>,
    ) -> TopicPartition {
        let directory = path.parent().and_then(Path::file_name).and_then(|name| name.to_str()).unwrap_or_default();
        let topic_partition = TopicPartition::from_directory_name(directory).unwrap();
        let assigned = self.assigned_partition(group_index, member_index, &topic_partition);
        self.model.observe_corruption((assigned.topic, topic_partition.partition), offsets);
        self.trace.count("corrupt batch errors");
        topic_partition
    }

    pub(super) fn seek_member_to_beginning(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
    ) {
        let result = self.groups[group_index].members[member_index].consumer().seek_to_beginning(topic_partition);
        self.trace.log(format_args!(
            "{} seeks to the beginning of {topic_partition}: {result:?}",
            self.groups[group_index].members[member_index]
        ));
        if result.is_ok() {
            let topic = self.assigned_partition(group_index, member_index, topic_partition).topic;
            let partition = self.partition(&topic_partition.topic, topic, topic_partition.partition).unwrap();
            self.on_member_seek(group_index, member_index, topic_partition, partition.log_start_offset().0);
        }
    }

    pub(super) fn seek_member_to(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        target: u64,
    ) {
        let result = self.groups[group_index].members[member_index]
            .consumer()
            .seek((&topic_partition.topic, topic_partition.partition), Offset(target));
        self.trace.log(format_args!(
            "{} seeks to {target} in {topic_partition}: {result:?}",
            self.groups[group_index].members[member_index]
        ));
        if result.is_ok() {
            let assigned = self.assigned_partition(group_index, member_index, topic_partition);
            if !matches!(assigned.position, ExpectedPosition::Offset(current) if target <= current) {
                self.model.groups[group_index].allow_skip_below((assigned.topic, topic_partition.partition), target);
            }
            self.on_member_seek(group_index, member_index, topic_partition, target);
        }
    }

    /// Moves the expected position, and clears the state that describes records consumed before the seek.
    fn on_member_seek(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        target: u64,
    ) {
        let position = self.assigned_partition(group_index, member_index, topic_partition).position;
        let group = &mut self.model.groups[group_index];
        if !matches!(position, ExpectedPosition::Offset(current) if target >= current) {
            group.rewound.insert(topic_partition.clone());
        }
        let member = &mut self.groups[group_index].members[member_index];
        member.progress.remove(topic_partition);
        let partition_id = member.partition_id(topic_partition).unwrap();
        member.handlers.seek(partition_id, target);
        if member.handlers.first_unfinished(partition_id).is_some() {
            self.trace.count("seeks past an unfinished record");
        }
        let key = (topic_partition.topic.clone(), topic_partition.partition);
        if let Some(assigned) = member.assignment.get_mut(&key) {
            assigned.position = ExpectedPosition::Offset(target);
            assigned.may_store_start = false;
            assigned.committed = None;
            assigned.may_be_truncated = false;
            assigned.returned = ReturnedRecords::None;
        }
    }

    fn random_assigned_partition(
        &mut self,
        group_index: usize,
        member_index: usize,
    ) -> Option<(TopicPartition, PartitionId)> {
        let assigned: Vec<_> = self.groups[group_index].members[member_index]
            .assignment
            .iter()
            .map(|(key, assigned)| (key.clone(), *assigned))
            .collect();
        if assigned.is_empty() {
            return None;
        }
        let ((topic, partition), assigned) = self.rng.pick(&assigned);
        Some((TopicPartition { topic, partition }, (assigned.topic, partition)))
    }

    pub(super) fn seek_member(&mut self, group_index: usize, member_index: usize) {
        self.end_member_txn(group_index, member_index);
        let Some((topic_partition, partition_id)) = self.random_assigned_partition(group_index, member_index) else {
            return;
        };
        let Some(partition) = self.partition(&topic_partition.topic, partition_id.0, partition_id.1) else { return };
        if self.rng.one_in(2) {
            self.seek_member_to_beginning(group_index, member_index, &topic_partition);
            return;
        }
        let target = self.rng.between(partition.log_start_offset().0, partition.last_stable_offset().0);
        self.seek_member_to(group_index, member_index, &topic_partition, target);
    }

    pub(super) fn pause_member(&mut self, group_index: usize, member_index: usize) {
        self.end_member_txn(group_index, member_index);
        let Some((topic_partition, _)) = self.random_assigned_partition(group_index, member_index) else { return };
        let should_resume = self.rng.one_in(2);
        let consumer = self.groups[group_index].members[member_index].consumer();
        let result =
            if should_resume { consumer.resume(PartitionSelector::All) } else { consumer.pause(&topic_partition) };
        let action = if should_resume { "resumes all partitions, including" } else { "pauses" };
        self.trace.log(format_args!(
            "{} {action} {topic_partition}: {result:?}",
            self.groups[group_index].members[member_index]
        ));
    }
}
