//! Simulated polls, seeks and pauses of group members. A poll must return exactly the visible records, in order, and
//! only from partitions that the member owns.

use std::ops::Range;
use std::path::Path;

use taffrail::clock::{Clock, MonotonicTime};
use taffrail::consumer::{OffsetResetPolicy, PartitionRecords, PartitionSelector};
use taffrail::testkit::OtherError;
use taffrail::{Error, Offset, TopicPartition};

use super::group_model::CommitOutcome;
use super::members::{AssignedPartition, CommitMode, ExpectedPosition};
use super::model::PartitionId;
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
}

impl World {
    /// Polls once and checks the result. Returns whether more records may be available.
    pub(super) fn poll_member(&mut self, group_index: usize, member_index: usize) -> bool {
        self.check_member_positions(group_index, member_index);
        let now = self.clock.monotonic();
        let auto_commit = match self.groups[group_index].members[member_index].commit_mode {
            CommitMode::Auto(interval, deadline) => {
                let commit = self.begin_commit(group_index, member_index, /* include unchanged */ true);
                Some((commit, interval, deadline))
            }
            _ => None,
        };
        let member = &mut self.groups[group_index].members[member_index];
        let result = member.consumer().try_poll();
        member.last_poll_was_late = member.may_have_timed_out(now);
        member.last_poll_time = now;
        self.track_membership(group_index, member_index);
        let lost_partitions = self.groups[group_index].members[member_index].listener.has_lost_partitions();
        self.process_member_events(group_index, member_index);
        if let Some((commit, interval, deadline)) = auto_commit {
            let is_committed = result.is_ok() && deadline <= now && !lost_partitions && !self.storage.has_lost_power();
            let outcome = if is_committed { CommitOutcome::Committed } else { CommitOutcome::Unknown };
            self.end_commit(group_index, &commit, outcome);
            // The commit may also include the initial positions of partitions assigned during this poll.
            let new_commit = self.begin_commit(group_index, member_index, /* include unchanged */ true);
            self.end_commit(group_index, &new_commit, CommitOutcome::Unknown);
            if deadline <= now {
                // A failed poll may or may not have reached the auto-commit, so the next deadline is unknown.
                let next = if result.is_ok() { now.after(interval) } else { MonotonicTime(u64::MAX) };
                self.groups[group_index].members[member_index].commit_mode = CommitMode::Auto(interval, next);
                self.trace.count("automatic commits");
            }
            self.clear_cached_commits(group_index, member_index);
        }
        self.check_assignment(group_index, member_index);
        // If a fault kept the position from loading before the poll, this error is the first to reveal it.
        if let Err(Error::OffsetOutOfRange { partition, requested, .. }) = &result {
            let assigned = self.assigned_partition(group_index, member_index, partition);
            if matches!(assigned.position, ExpectedPosition::Unknown) {
                self.check_initial_position(group_index, member_index, partition, Some(requested.0));
            }
        }
        let states = self.member_fetch_states(group_index, member_index);
        match result {
            Ok(records) if records.is_empty() => {
                self.trace.log(format_args!("{} polls no records", self.groups[group_index].members[member_index]));
                self.check_member_skips(group_index, member_index, &states, &[]);
                false
            }
            Ok(records) => {
                self.check_member_skips(group_index, member_index, &states, records.partitions());
                for partition in records.partitions() {
                    self.on_member_records(group_index, member_index, partition);
                }
                true
            }
            Err(error) => {
                self.trace
                    .log(format_args!("{} fails to poll: {error}", self.groups[group_index].members[member_index]));
                self.check_member_skips(group_index, member_index, &states, &[]);
                self.on_member_poll_error(group_index, member_index, &states, &error)
            }
        }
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

    fn on_member_records(&mut self, group_index: usize, member_index: usize, records: &PartitionRecords) {
        let topic_partition = TopicPartition { topic: records.topic().to_owned(), partition: records.partition() };
        let assigned = self.assigned_partition(group_index, member_index, &topic_partition);
        let partition_id = (assigned.topic, topic_partition.partition);
        let id = self.groups[group_index].members[member_index].id;
        let owner = self.model.groups[group_index].owners.get(&partition_id).copied();
        let is_corrupt = self.model.groups[group_index].is_corrupt;
        assert!(
            owner == Some(id) || is_corrupt,
            "{topic_partition} was read by member {id}, but is owned by {owner:?}"
        );
        let PolledOffsets { from, delivered } =
            self.check_member_records(group_index, member_index, &topic_partition, assigned, records);
        if matches!(assigned.position, ExpectedPosition::Offset(offset) if offset != from) {
            // The poll has reset the position. Before it fetched again, it may have revoked a deleted topic, of which
            // the listener does not hear.
            self.set_expected_position(group_index, member_index, &topic_partition, ExpectedPosition::Offset(from));
            self.record_auto_commit_on_revoke(group_index, member_index);
        }
        let next = records.next_offset().0;
        self.check_member_visibility(group_index, member_index, &topic_partition, partition_id, from..next, &delivered);
        self.trace.log(format_args!(
            "{} reads {topic_partition} from {from} to {next}",
            self.groups[group_index].members[member_index]
        ));
        self.set_expected_position(group_index, member_index, &topic_partition, ExpectedPosition::Offset(next));
        let member = &mut self.groups[group_index].members[member_index];
        if let Some(assigned) = member.assignment.get_mut(&(topic_partition.topic, topic_partition.partition)) {
            assigned.consumed_since_seek = true;
            assigned.consumed_since_commit = true;
        }
    }

    /// Checks the order and contents of polled records, and returns their offsets.
    fn check_member_records(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        assigned: AssignedPartition,
        records: &PartitionRecords,
    ) -> PolledOffsets {
        let partition_id = (assigned.topic, topic_partition.partition);
        let start = match self.partition(&topic_partition.topic, partition_id.0, partition_id.1) {
            Some(partition) => partition.log_start_offset().0,
            None => 0,
        };
        let first = match records.iter().next() {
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
        let next = records.next_offset().0;
        let mut delivered = Vec::new();
        for record in records {
            let offset = record.offset().0;
            let is_duplicate_or_earlier = delivered.last().is_some_and(|last| *last >= offset);
            let is_ordered = (from..next).contains(&offset) && !is_duplicate_or_earlier;
            let member = &self.groups[group_index].members[member_index];
            assert!(is_ordered, "{member} got offset {offset} of {topic_partition} out of order, fetching from {from}");
            let serial = self.model.observe_read(partition_id, &record, durable, may_use_append_time);
            self.model.groups[group_index].delivered.insert(serial);
            delivered.push(offset);
            self.trace.count("records read in groups");
        }
        PolledOffsets { from, delivered }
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
    fn check_member_skips(
        &mut self,
        group_index: usize,
        member_index: usize,
        states: &[FetchState],
        returned: &[PartitionRecords],
    ) {
        for state in states {
            let TopicPartition { topic, partition } = &state.topic_partition;
            if returned.iter().any(|records| records.topic() == topic && records.partition() == *partition) {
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
    fn on_member_poll_error(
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
            Error::Other(OtherError::InputNotCommitted { partition }) => {
                let has_consumed = self.assigned_partition(group_index, member_index, partition).consumed_since_seek;
                let member = &self.groups[group_index].members[member_index];
                assert!(has_consumed && matches!(member.commit_mode, CommitMode::Transactional), "{member}: {error}");
                self.trace.count("polls after aborted input");
                self.seek_member_to_beginning(group_index, member_index, partition);
            }
            Error::FencedInstanceId { .. } => {
                let member = &self.groups[group_index].members[member_index];
                assert!(member.may_be_fenced() || self.model.groups[group_index].is_corrupt, "{member}: {error}");
                self.trace.count("fenced instance id errors");
                self.groups[group_index].members[member_index].is_stalled = true;
                return false;
            }
            Error::Other(OtherError::GroupMaxSizeReached { limit, .. }) => {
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
        let directory = path.parent().and_then(Path::file_name).and_then(|name| name.to_str()).unwrap_or_default();
        let topic_partition = TopicPartition::from_directory_name(directory).unwrap();
        let assigned = self.assigned_partition(group_index, member_index, &topic_partition);
        self.model.observe_corruption((assigned.topic, topic_partition.partition), &offsets);
        self.trace.count("corrupt batch errors");
        self.seek_member_to(group_index, member_index, &topic_partition, offsets.end);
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
            let start = ExpectedPosition::Offset(partition.log_start_offset().0);
            self.set_expected_position(group_index, member_index, topic_partition, start);
            self.on_member_seek(group_index, member_index, topic_partition);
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
            self.set_expected_position(group_index, member_index, topic_partition, ExpectedPosition::Offset(target));
            self.on_member_seek(group_index, member_index, topic_partition);
        }
    }

    /// Clears the state that describes records consumed before the seek.
    fn on_member_seek(&mut self, group_index: usize, member_index: usize, topic_partition: &TopicPartition) {
        let member = &mut self.groups[group_index].members[member_index];
        let key = (topic_partition.topic.clone(), topic_partition.partition);
        if let Some(assigned) = member.assignment.get_mut(&key) {
            assigned.committed = None;
            assigned.may_be_truncated = false;
            assigned.consumed_since_seek = false;
            assigned.consumed_since_commit = false;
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
