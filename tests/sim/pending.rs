//! Polls for pending records, and the handlers of those records. The handlers finish in any order, outlive seeks and
//! rebalances, and sometimes drop a record. The rules are in `handlers`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::consumer::{OffsetResetPolicy, PendingRecord};
use taffrail::types::IsolationLevel;
use taffrail::{Consumer, Error, Offset, Result, TopicPartition};

use super::group_model::CommitOutcome;
use super::handlers::{Content, Outcome};
use super::members::{ExpectedPosition, ReturnedRecords};
use super::model::PartitionId;
use super::polls::PolledRecords;
use super::world::World;

/// A call that waits takes as much real time, so this is short.
const GRACEFUL_CLOSE_TIMEOUT: Duration = Duration::from_millis(2);

/// What a call has promised for the partitions that it has revoked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handover {
    pub(super) awaited: AwaitedWork,
    /// The outcome of the final commit, if the member has received pending records.
    pub(super) commit: CommitOutcome,
}

impl Handover {
    pub(super) const NO_PROMISE: Self = Self { awaited: AwaitedWork::Nothing, commit: CommitOutcome::Unknown };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AwaitedWork {
    Nothing,
    Handlers,
    /// The call also waits for the records before one that is done.
    HandlersAndGaps,
}

/// Polls.
impl World {
    /// Drops the lost records of the partitions without a known position. Such a record would hold back the first
    /// records that the next poll fetches, and the model could not tell where that poll has started.
    pub(super) fn prepare_pending_poll(&mut self, group_index: usize, member_index: usize) {
        let member = &mut self.groups[group_index].members[member_index];
        member.has_polled_pending = true;
        for ((_, index), assigned) in &member.assignment {
            if assigned.position == ExpectedPosition::Unknown {
                member.handlers.drop_lost((assigned.topic, *index));
            }
        }
    }

    /// Adds the records that a poll has fetched to the model. Even a poll that fails may have fetched some.
    pub(super) fn observe_fetches(&mut self, group_index: usize, member_index: usize, returned: &[PendingRecord]) {
        for (name, partition_id) in self.groups[group_index].members[member_index].partitions() {
            let offsets = returned.iter().filter(|record| partition_of(record) == name).map(|record| record.offset().0);
            self.observe_fetch(group_index, member_index, (&name, partition_id), offsets.min());
        }
        self.groups[group_index].members[member_index].handlers.check_limits();
    }

    fn observe_fetch(
        &mut self,
        group_index: usize,
        member_index: usize,
        (name, partition_id): (&TopicPartition, PartitionId),
        first_returned: Option<u64>,
    ) {
        let assigned = self.assigned_partition(group_index, member_index, name);
        let Some(partition) = self.partition(&name.topic, partition_id.0, partition_id.1) else { return };
        let (mut from, mut start) = match (assigned.position, first_returned) {
            (ExpectedPosition::Offset(offset) | ExpectedPosition::LogStart(offset), _) => (offset, offset),
            (ExpectedPosition::Unknown, Some(first)) => (first, 0),
            (ExpectedPosition::Unknown, None) => return,
        };
        let may_reset_after_truncation = self.may_reset_after_truncation(group_index, assigned);
        let resets_to_earliest = self.groups[group_index].reset_policy == OffsetResetPolicy::Earliest;
        let member = &mut self.groups[group_index].members[member_index];
        let Ok(next) = member.consumer().position(name).map(|position| position.offset.0) else { return };
        let log_start = partition.log_start_offset().0;
        let has_moved_back = next < from
            || member.handlers.lowest_commit(partition_id).is_none()
                && first_returned.is_some_and(|first| first < from);
        if next == from && !has_moved_back {
            return;
        }
        let follows_log_start = resets_to_earliest || matches!(assigned.position, ExpectedPosition::LogStart(_));
        let was_reset = from < log_start && follows_log_start || has_moved_back && may_reset_after_truncation;
        if was_reset {
            from = log_start;
            start = log_start;
            member.handlers.discard_from(partition_id, from);
        }
        assert!(from <= next, "the position of {member} in {name} moved backwards");
        assert!(from >= log_start || assigned.position == ExpectedPosition::Unknown, "{member} skipped part of {name}");
        self.trace.log(format_args!("{member} fetches {name} from {from} to {next}"));
        if may_reset_after_truncation {
            self.model.groups[group_index].rewound.insert(name.clone());
            start = 0;
        }
        let position = if was_reset && next == log_start {
            ExpectedPosition::LogStart(next)
        } else {
            ExpectedPosition::Offset(next)
        };
        self.set_expected_position(group_index, member_index, name, position);
        let reads_uncommitted = self.groups[group_index].isolation == IsolationLevel::ReadUncommitted;
        let end = if reads_uncommitted { partition.high_watermark() } else { partition.last_stable_offset() };
        assert!(next <= end.0.max(log_start), "a member fetched {name} up to {next}, past its end {end}");
        let fetched = self.fetched_records(group_index, member_index, (name, partition_id), from..next);
        let compacted = &self.model.partition(partition_id).compacted_offsets;
        let member = &mut self.groups[group_index].members[member_index];
        for (offset, content) in fetched {
            let is_certain = content.is_some();
            member.handlers.add_fetched(partition_id, start, offset, content);
            if is_certain {
                start = offset + 1;
            }
        }
        if self.plan.compaction {
            let read_ahead = (next..end.0).filter(|offset| !compacted.contains(offset));
            member.progress(name).read_ahead.extend(read_ahead);
        }
    }

    /// Returns the records that a fetch of `range` has found, without content for those that it may not have found.
    fn fetched_records(
        &mut self,
        group_index: usize,
        member_index: usize,
        (name, partition_id): (&TopicPartition, PartitionId),
        range: Range<u64>,
    ) -> BTreeMap<u64, Option<Content>> {
        let partition = self.partition(&name.topic, partition_id.0, partition_id.1);
        let in_log = partition.and_then(|partition| self.records_in_range(partition_id, &partition, range.clone()));
        let Some(in_log) = in_log else { return range.map(|offset| (offset, None)).collect() };
        let reads_uncommitted = self.groups[group_index].isolation == IsolationLevel::ReadUncommitted;
        let read_ahead = &self.groups[group_index].members[member_index].progress(name).read_ahead;
        let mut records: BTreeMap<_, _> = read_ahead.range(range).map(|offset| (*offset, None)).collect();
        for (offset, serial) in in_log {
            let sent = &self.model.sent[serial as usize];
            let content =
                Content { key: sent.key.clone().map(String::into_bytes), value_len: sent.value_len.unwrap_or(0) };
            let is_known = self.model.is_decided(serial) && !self.model.may_have_lost_marker(partition_id, serial);
            if !reads_uncommitted && self.model.is_aborted(serial) {
                records.remove(&offset);
            } else if reads_uncommitted || is_known {
                records.insert(offset, Some(content));
            } else {
                records.insert(offset, None);
            }
        }
        records
    }

    /// Checks the records of a successful poll, and starts their handlers.
    pub(super) fn on_pending_records(&mut self, group_index: usize, member_index: usize, records: Vec<PendingRecord>) {
        let count = records.len();
        for record in records {
            self.start_handler(group_index, member_index, record);
        }
        let is_revoking = self.may_be_revoking(group_index, member_index);
        let now = self.clock.monotonic();
        let member = &mut self.groups[group_index].members[member_index];
        if !is_revoking {
            member.last_time_without_revocation = now;
        }
        // Only a poll with records shows that the member's lease is valid.
        if !is_revoking && count > 0 {
            let paused = member.consumer().paused();
            let member = &self.groups[group_index].members[member_index];
            for (name, partition_id) in member.partitions() {
                if !paused.contains(&name) && !self.is_deleted(&name, partition_id) {
                    member.handlers.check_none_is_ready(partition_id, count, now);
                }
            }
        }
        if self.is_final_phase() {
            self.finish_all_records(group_index, member_index);
        }
    }

    fn is_deleted(&self, name: &TopicPartition, (topic_id, _): PartitionId) -> bool {
        self.describe_topic(&name.topic).is_none_or(|topic| topic.id != topic_id)
    }

    /// Returns `false` if the coordinator has not asked the member to release any of its partitions.
    fn may_be_revoking(&mut self, group_index: usize, member_index: usize) -> bool {
        let Ok(group) = self.log().describe_group(self.groups[group_index].name) else { return true };
        // The description has only names, which the partitions of a recreated topic share with the deleted ones.
        let partitions = self.groups[group_index].members[member_index].partitions();
        if partitions.into_iter().any(|(name, partition_id)| self.is_deleted(&name, partition_id)) {
            return true;
        }
        let consumer = self.groups[group_index].members[member_index].consumer();
        let member_id = consumer.member_id();
        let description = group.members.iter().find(|member| Some(&member.id) == member_id.as_ref());
        let Some(description) = description else { return true };
        !description.revoking.is_empty()
            || consumer.assignment().iter().any(|name| !description.assigned.contains(name))
    }

    fn start_handler(&mut self, group_index: usize, member_index: usize, record: PendingRecord) {
        let name = partition_of(&record);
        let partition_id = self.check_reader_is_owner(group_index, member_index, &name);
        let durable = self.model.survives_power_loss(partition_id);
        let may_use_append_time = self.model.may_use_append_time(partition_id.0);
        // The model has checked the fetch, and compaction may have removed the record since.
        let serial = self.model.observe_buffered_read(partition_id, &record.view(), durable, may_use_append_time);
        if self.groups[group_index].isolation == IsolationLevel::ReadCommitted {
            self.model.observe_committed(partition_id, serial);
        }
        let member = &mut self.groups[group_index].members[member_index];
        self.trace.log(format_args!("{member} starts {name}@{}, attempt {}", record.offset(), record.attempt()));
        assert!(!record.is_lost(), "{member} received the lost {record:?}");
        member.serials.insert((partition_id, record.offset().0), serial);
        member.assignment.get_mut(&(name.topic, name.partition)).unwrap().returned = ReturnedRecords::SinceCommit;
        let event = member.handlers.start(partition_id, record, self.clock.monotonic());
        self.trace.count(event);
        self.trace.count("records read in groups");
    }

    /// Discards the records of the partitions whose handover has run out of time, but which are not released yet.
    pub(super) fn observe_abandoned_records(&mut self, group_index: usize, member_index: usize) {
        let member = &mut self.groups[group_index].members[member_index];
        if !member.may_have_given_up_handover(self.clock.monotonic()) {
            return;
        }
        for (name, partition_id) in member.partitions() {
            let Some(span) = member.unfinished_start(&name) else { continue };
            let Ok(position) = member.consumer().position(&name).map(|position| position.offset.0) else { continue };
            let assigned = member.assignment.get_mut(&(name.topic.clone(), name.partition)).unwrap();
            if Some(position) < assigned.position.offset() && span.contains(position) {
                assigned.position = ExpectedPosition::Offset(position);
                member.handlers.discard_all(partition_id, position);
                self.trace.log(format_args!("{member} gives up {name} from {position} on"));
            }
        }
    }

    /// Moves the expected positions back to the first unfinished records, where an ordinary poll has done that. If the
    /// poll has failed, it may not have got that far.
    pub(super) fn observe_switch_to_ordinary_polls(
        &mut self,
        group_index: usize,
        member_index: usize,
        result: &Result<Vec<PolledRecords>>,
    ) {
        let member = &mut self.groups[group_index].members[member_index];
        for (name, partition_id) in member.partitions() {
            let Some(span) = member.unfinished_start(&name) else { continue };
            let consumer = member.consumer();
            let is_paused = consumer.paused().contains(&name);
            let has_fetched = result.is_ok() || consumer.last_error_partition().is_some();
            let position = consumer.position(&name).ok().map(|position| position.offset.0);
            if is_paused || member.handlers.has_pending(partition_id) {
                continue;
            }
            let assigned = member.assignment.get_mut(&(name.topic.clone(), name.partition)).unwrap();
            if !has_fetched && position == assigned.position.offset() {
                continue;
            }
            let returned = result.iter().flatten().find(|records| records.topic_partition == name);
            let first_returned = returned.map(|records| records.records[0].offset().0);
            let from = first_returned.or(position).unwrap_or(span.max).min(span.max);
            assigned.position = ExpectedPosition::Offset(from);
            assert!(span.contains(from), "{member} repeats {name} from {from}, but has finished up to {span:?}");
            member.handlers.discard_all(partition_id, from);
            member.progress(&name).earliest_start = Some(span.min);
            self.trace.log(format_args!("{member} returns to {name}@{from}"));
            self.trace.count("switches to ordinary polls");
        }
    }
}

/// Handlers.
impl World {
    /// Lets a random number of the member's handlers end, in random order.
    pub(super) fn step_handlers(&mut self, group_index: usize, member_index: usize) {
        let running = self.groups[group_index].members[member_index].handlers.running_count();
        if running == 0 {
            return;
        }
        let count = self.rng.pick(&[1, running / 2, running - 1, running]);
        let dropped_turn = if self.rng.one_in(3) { Some(self.rng.index(count)) } else { None };
        for turn in 0..count {
            let index = self.rng.index(running - turn);
            let outcome = if dropped_turn == Some(turn) { Outcome::Dropped } else { Outcome::Done };
            self.end_handler(group_index, member_index, index, outcome);
        }
    }

    /// Sometimes interrupts a member that has finished a record before an earlier one, because the random steps rarely
    /// meet that state. Returns whether it has done so.
    pub(super) fn maybe_interrupt_handlers(&mut self, group_index: usize, member_index: usize) -> bool {
        let group = &self.groups[group_index];
        let member = &group.members[member_index];
        let mut partitions = member.partitions().into_iter();
        let gap = partitions.find_map(|(name, id)| Some((name, member.handlers.done_after_gap(id)?)));
        let Some((name, done)) = gap else { return false };
        match self.rng.below(10) {
            0 | 1 => self.seek_member_to(group_index, member_index, &name, done),
            2 => self.close_member(group_index, member_index),
            3 | 4 if group.members.len() < 4 => self.open_member(group_index),
            _ => return false,
        }
        true
    }

    pub(super) fn finish_all_records(&mut self, group_index: usize, member_index: usize) {
        for index in (0..self.groups[group_index].members[member_index].handlers.running_count()).rev() {
            self.end_handler(group_index, member_index, index, Outcome::Done);
        }
    }

    fn end_handler(&mut self, group_index: usize, member_index: usize, index: usize, outcome: Outcome) {
        let member = &mut self.groups[group_index].members[member_index];
        let ended = member.handlers.end(index, outcome, self.clock.monotonic());
        self.trace.log(format_args!("{member} ends {:?}@{}: {outcome:?}", ended.partition, ended.offset));
        self.trace.count(ended.event);
        if outcome == Outcome::Done {
            self.model.groups[group_index].processed.insert(member.serials[&(ended.partition, ended.offset)]);
        }
    }
}

/// Handovers and commits.
impl World {
    /// Checks that the partitions have finished their work before they were revoked, unless the time ran out.
    pub(super) fn check_handover(
        &mut self,
        group_index: usize,
        member_index: usize,
        partitions: &[TopicPartition],
        awaited: AwaitedWork,
    ) {
        let member = &self.groups[group_index].members[member_index];
        let may_have_given_up = member.may_have_given_up_handover(self.clock.monotonic());
        for (name, partition_id) in member.partitions().into_iter().filter(|(name, _)| partitions.contains(name)) {
            if awaited == AwaitedWork::Nothing || !member.handlers.has_returned_records(partition_id) {
                continue;
            }
            let repeated = member.handlers.done_after_gap(partition_id);
            let has_next_owner = !self.is_deleted(&name, partition_id);
            let has_gap = awaited == AwaitedWork::HandlersAndGaps && has_next_owner && repeated.is_some();
            let is_clean = !has_gap && !member.handlers.has_running(partition_id);
            assert!(
                is_clean || may_have_given_up,
                "handover: {member} released {name} with a running handler, or a gap before {repeated:?}"
            );
            self.trace.count(if is_clean { "clean handovers" } else { "handovers that ran out of time" });
        }
    }

    /// Closes a consumer gracefully. Nothing else runs meanwhile, so each handler ends as soon as it is dispatched.
    pub(super) fn close_gracefully(
        &mut self,
        group_index: usize,
        member_index: usize,
        consumer: Consumer,
    ) -> Result<()> {
        if !self.rng.one_in(4) {
            self.finish_all_records(group_index, member_index);
        }
        self.allow_commits_of_poll(group_index, member_index);
        let started_at = self.clock.monotonic();
        let result = consumer.close_gracefully(GRACEFUL_CLOSE_TIMEOUT, |record| {
            self.process_member_events(group_index, member_index);
            self.dispatch_during_close(group_index, member_index, record);
            self.allow_commits_of_poll(group_index, member_index);
        });
        // The call may have advanced the clock, and may have joined the group again.
        self.advance_clock(Duration::ZERO);
        self.track_membership(group_index, member_index);
        if let Err(Error::UnfinishedRecord { partition, offset, .. }) = &result {
            let member = &self.groups[group_index].members[member_index];
            let is_awaited = |id| member.handlers.has_running(id) || member.handlers.is_in_gap(id, offset.0);
            let now = self.clock.monotonic();
            let has_timed_out = now.since(started_at) >= GRACEFUL_CLOSE_TIMEOUT;
            let is_justified = has_timed_out && member.partition_id(partition).is_some_and(is_awaited);
            assert!(
                is_justified || member.may_have_given_up_handover(now),
                "{member} had no reason to give up {partition}@{offset}"
            );
            self.trace.count("graceful closes that timed out");
        }
        result
    }

    fn dispatch_during_close(&mut self, group_index: usize, member_index: usize, record: PendingRecord) {
        let member = &self.groups[group_index].members[member_index];
        let partition_id = member.partition_id(&partition_of(&record)).unwrap();
        let is_in_gap = member.handlers.is_in_gap(partition_id, record.offset().0);
        assert!(is_in_gap, "{member} starts {record:?} while it closes, although no later record is pending or done");
        let index = member.handlers.running_count();
        self.start_handler(group_index, member_index, record);
        let outcome = if self.rng.one_in(20) { Outcome::Dropped } else { Outcome::Done };
        self.end_handler(group_index, member_index, index, outcome);
        self.trace.count("records dispatched by a graceful close");
    }

    /// Registers the commits that a poll may make by itself.
    fn allow_commits_of_poll(&mut self, group_index: usize, member_index: usize) {
        for (name, _) in self.groups[group_index].members[member_index].partitions() {
            self.allow_start_commit(group_index, member_index, &name);
        }
        self.record_final_commit(group_index, member_index, CommitOutcome::Unknown);
    }

    /// Checks that an explicit commit cannot pass an unfinished record.
    pub(super) fn commit_past_unfinished_record(&mut self, group_index: usize, member_index: usize) {
        let member = &mut self.groups[group_index].members[member_index];
        let mut partitions = member.partitions().into_iter();
        let first = partitions.find_map(|(name, id)| Some((name, id, member.handlers.first_unfinished(id)?)));
        let Some((name, partition_id, unfinished)) = first else { return };
        let span = member.unfinished_start(&name).unwrap();
        let result = member.consumer().commit_offsets([(name.clone(), Offset(unfinished + 1))]);
        self.trace.log(format_args!("{member} commits past {name}@{unfinished}: {result:?}"));
        match result {
            Ok(()) => panic!("{member} committed the unfinished record {name}@{unfinished}"),
            Err(Error::UnfinishedRecord { offset, .. }) => {
                assert!(span.contains(offset.0), "{member} reports the unfinished record {offset}, not {span:?}");
                self.trace.count("commits rejected for an unfinished record");
            }
            Err(error) => {
                if self.partition(&name.topic, partition_id.0, partition_id.1).is_some() {
                    self.assert_error_allowed(&error, "failed to commit offsets");
                }
            }
        }
        self.process_member_events(group_index, member_index);
    }
}

fn partition_of(record: &PendingRecord) -> TopicPartition {
    TopicPartition { topic: record.topic().to_owned(), partition: record.partition() }
}
