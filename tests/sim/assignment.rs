//! Tracks rebalances, and checks that partition ownership is exclusive and that each new owner starts at the right
//! offset.

use taffrail::TopicPartition;
use taffrail::clock::Clock;
use taffrail::consumer::{OffsetResetPolicy, StartOffset};
use taffrail::types::IsolationLevel;

use super::group_model::{CommitOutcome, OffsetValue};
use super::listener::{MemberEvent, Positions};
use super::members::{AssignedPartition, ExpectedPosition};
use super::model::PartitionId;
use super::pending::Handover;
use super::progress::OffsetSpan;
use super::world::World;

impl World {
    /// Checks the member's fetch positions against the model, and records the positions that the model did not know
    /// yet. Does nothing while a transaction has borrowed the consumer.
    pub(super) fn check_member_positions(&mut self, group_index: usize, member_index: usize) {
        if self.groups[group_index].members[member_index].transaction.is_some() {
            return;
        }
        let keys: Vec<_> = self.groups[group_index].members[member_index].assignment.keys().cloned().collect();
        let consumer = self.groups[group_index].members[member_index].consumer();
        let mut look_up =
            || -> Vec<_> { keys.iter().map(|(topic, index)| consumer.position((topic, *index))).collect() };
        let mut positions = look_up();
        // A lookup that succeeds also initializes the partitions whose lookups had failed.
        if positions.windows(2).any(|pair| matches!(pair, [Err(_), Ok(_)])) {
            positions = look_up();
        }
        for ((topic, partition), actual) in keys.into_iter().zip(positions) {
            let topic_partition = TopicPartition { topic, partition };
            let assigned = self.assigned_partition(group_index, member_index, &topic_partition);
            match actual {
                Err(_) => {}
                Ok(actual) => match assigned.position {
                    ExpectedPosition::Unknown => {
                        self.check_initial_position(group_index, member_index, &topic_partition, Some(actual.offset.0));
                    }
                    ExpectedPosition::LogStart(_) => self.set_expected_position(
                        group_index,
                        member_index,
                        &topic_partition,
                        ExpectedPosition::LogStart(actual.offset.0),
                    ),
                    ExpectedPosition::Offset(expected) => {
                        let member = &self.groups[group_index].members[member_index];
                        assert_eq!(actual.offset.0, expected, "{member} has the wrong position in {topic_partition}");
                    }
                },
            }
        }
    }

    pub(super) fn assigned_partition(
        &self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
    ) -> AssignedPartition {
        let member = &self.groups[group_index].members[member_index];
        let assigned = member.assignment.get(&(topic_partition.topic.clone(), topic_partition.partition));
        *assigned.unwrap_or_else(|| panic!("{topic_partition} is not assigned to {member}"))
    }

    pub(super) fn set_expected_position(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        position: ExpectedPosition,
    ) {
        if let Some(assigned) = self.groups[group_index].members[member_index]
            .assignment
            .get_mut(&(topic_partition.topic.clone(), topic_partition.partition))
        {
            assigned.position = position;
        }
    }

    /// Applies the member's queued callback events to the model.
    pub(super) fn process_member_events(&mut self, group_index: usize, member_index: usize) {
        self.process_events_of_call(group_index, member_index, Handover::NO_PROMISE);
    }

    /// Like [`Self::process_member_events`], after a call that waits for the work of the partitions that it revokes.
    pub(super) fn process_events_of_call(&mut self, group_index: usize, member_index: usize, handover: Handover) {
        for event in self.groups[group_index].members[member_index].listener.take_events() {
            self.process_member_event(group_index, member_index, event, handover);
        }
    }

    pub(super) fn process_member_event(
        &mut self,
        group_index: usize,
        member_index: usize,
        event: MemberEvent,
        handover: Handover,
    ) {
        match event {
            MemberEvent::Committed(commit_id, result) => {
                self.on_async_commit_result(group_index, member_index, commit_id, &result);
            }
            MemberEvent::Revoked(partitions, positions, commit_result) => {
                self.trace_rebalance(group_index, member_index, "revokes", &partitions);
                self.advance_before_revocation(group_index, member_index, &positions);
                self.check_handover(group_index, member_index, &partitions, handover.awaited);
                self.record_final_commit(group_index, member_index, handover.commit);
                if self.groups[group_index].members[member_index].transaction.is_some() {
                    // The listener's commit stores nothing during a transaction.
                    self.trace.count("rebalances during a transaction");
                } else if let Some(result) = commit_result {
                    let commit = self.begin_commit(group_index, member_index, /* include unchanged */ true);
                    self.on_commit_result(group_index, member_index, &commit, &result, /* has offsets */ false);
                }
                self.unassign_partitions(group_index, member_index, &partitions);
                self.trace.count("partitions revoked");
            }
            MemberEvent::Lost(partitions, commit_result) => {
                self.trace_rebalance(group_index, member_index, "loses", &partitions);
                assert!(commit_result.is_err(), "a commit succeeded after losing {partitions:?}");
                self.check_loss_is_justified(group_index, member_index);
                self.unassign_partitions(group_index, member_index, &partitions);
                self.trace.count("partitions lost");
            }
            MemberEvent::Assigned(positions) => {
                let partitions: Vec<_> = positions.iter().map(|(topic_partition, _)| topic_partition.clone()).collect();
                self.trace_rebalance(group_index, member_index, "is assigned", &partitions);
                for (topic_partition, offset) in positions {
                    self.assign_partition(group_index, member_index, &topic_partition, offset);
                }
                self.trace.count("partitions assigned");
            }
        }
    }

    /// Advances the expected positions past the aborted records and transaction markers that the poll skipped before
    /// the revocation callback ran. If a partition has unprocessed records, the callback must see the position before
    /// them instead.
    fn advance_before_revocation(&mut self, group_index: usize, member_index: usize, positions: &Positions) {
        for state in self.member_fetch_states(group_index, member_index) {
            let position = positions.iter().find(|(topic_partition, _)| *topic_partition == state.topic_partition);
            let Some(next) = position.and_then(|(_, next)| *next) else { continue };
            let member = &self.groups[group_index].members[member_index];
            match member.unprocessed_start(&state.topic_partition) {
                Some(start) => assert!(
                    start.contains(next),
                    "the listener of {member} sees {next} in {}, but the unprocessed records begin at {start:?}",
                    state.topic_partition
                ),
                None => self.check_member_skip(group_index, member_index, &state, next),
            }
        }
    }

    fn trace_rebalance(
        &mut self,
        group_index: usize,
        member_index: usize,
        action: &str,
        partitions: &[TopicPartition],
    ) {
        let partitions: Vec<_> = partitions.iter().map(ToString::to_string).collect();
        self.trace.log(format_args!(
            "{} {action} {}",
            self.groups[group_index].members[member_index],
            partitions.join(" ")
        ));
    }

    /// Checks that a timeout, fencing or a fault explains why the member lost its partitions.
    fn check_loss_is_justified(&self, group_index: usize, member_index: usize) {
        let member = &self.groups[group_index].members[member_index];
        let is_fault_free = !self.errors_allowed && !self.model.groups[group_index].is_corrupt;
        let now = self.clock.monotonic();
        let is_late = member.last_poll_was_late || member.may_have_timed_out(now);
        let is_justified = is_late || member.may_have_missed_end_of_handover(now) || member.may_be_fenced();
        assert!(is_justified || !is_fault_free, "{member} lost partitions although it polled in time");
    }

    fn unassign_partitions(&mut self, group_index: usize, member_index: usize, partitions: &[TopicPartition]) {
        let id = self.groups[group_index].members[member_index].id;
        for topic_partition in partitions {
            let key = (topic_partition.topic.clone(), topic_partition.partition);
            let Some(assigned) = self.groups[group_index].members[member_index].assignment.remove(&key) else {
                continue;
            };
            let owners = &mut self.model.groups[group_index].owners;
            let partition_id = (assigned.topic, topic_partition.partition);
            if owners.get(&partition_id) == Some(&id) {
                owners.remove(&partition_id);
            }
            let member = &mut self.groups[group_index].members[member_index];
            member.progress.remove(topic_partition);
            member.handlers.unassign(partition_id);
        }
    }

    fn assign_partition(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        offset: Option<u64>,
    ) {
        let topic = self
            .describe_topic(&topic_partition.topic)
            .unwrap_or_else(|| panic!("{topic_partition} was assigned, but does not exist"));
        let assigned = AssignedPartition::new(topic.id);
        let partition_id = (topic.id, topic_partition.partition);
        self.check_no_active_owner(group_index, member_index, partition_id);
        let member = &mut self.groups[group_index].members[member_index];
        member.assignment.insert((topic_partition.topic.clone(), topic_partition.partition), assigned);
        member.handlers.gain_partition();
        let id = member.id;
        self.model.groups[group_index].owners.insert(partition_id, id);
        if offset.is_some() {
            self.check_initial_position(group_index, member_index, topic_partition, offset);
            self.allow_start_commit(group_index, member_index, topic_partition);
        }
    }

    /// Registers the start offset that a poll stores for a partition, if the group may have no offset for it.
    pub(super) fn allow_start_commit(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
    ) {
        let assigned = self.assigned_partition(group_index, member_index, topic_partition);
        let partition_id = (assigned.topic, topic_partition.partition);
        let Some(partition) = self.partition(&topic_partition.topic, partition_id.0, partition_id.1) else { return };
        let offset = match assigned.position {
            ExpectedPosition::Offset(offset) | ExpectedPosition::LogStart(offset) if assigned.may_store_start => offset,
            // A fault has kept the position from loading, and the poll tries again.
            ExpectedPosition::Unknown if self.errors_allowed => partition.log_start_offset().0,
            _ => return,
        };
        let query = self.offset_query(topic_partition, /* require stable */ false);
        let may_have_no_commit = self.model.is_possible_offset(group_index, topic_partition, query, None)
            || self.may_have_expired(group_index, topic_partition)
            || self.model.groups[group_index].is_corrupt;
        if !may_have_no_commit {
            return;
        }
        let value = OffsetValue {
            topic: assigned.topic,
            span: OffsetSpan::exactly(offset),
            durable: self.model.survives_power_loss(partition_id),
            may_be_truncated: assigned.may_be_truncated,
        };
        let request = self.model.begin_offset_commit(group_index, vec![(topic_partition.clone(), Some(value))]);
        self.model.end_offset_commit(group_index, &request, CommitOutcome::Unknown);
    }

    /// Checks that a successful poll has stored the start offsets of the partitions that had no committed offset.
    pub(super) fn check_start_commits(&mut self, group_index: usize, member_index: usize) {
        let mut started = Vec::new();
        for ((topic, index), assigned) in &mut self.groups[group_index].members[member_index].assignment {
            if assigned.may_store_start {
                started.push((TopicPartition { topic: topic.clone(), partition: *index }, assigned.topic));
            }
            assigned.may_store_start = false;
        }
        started.retain(|(name, topic)| self.partition(&name.topic, *topic, name.partition).is_some());
        if started.is_empty() {
            return;
        }
        self.observe_group(group_index);
        let member = &self.groups[group_index].members[member_index];
        if self.errors_allowed || self.model.groups[group_index].is_corrupt || member.may_be_fenced() {
            return;
        }
        for (topic_partition, _) in started {
            let query = self.offset_query(&topic_partition, /* require stable */ false);
            let is_missing = self.model.is_possible_offset(group_index, &topic_partition, query, None);
            // The start of an added partition need not be stored.
            assert!(
                !is_missing || query.may_be_added,
                "the group has no offset for {topic_partition} after its first poll"
            );
            self.trace.count("start offsets stored");
        }
    }

    /// Returns whether a poll may move the position back to the log start offset, because records were lost.
    pub(super) fn may_reset_after_truncation(&self, group_index: usize, assigned: AssignedPartition) -> bool {
        assigned.may_be_truncated && self.groups[group_index].reset_policy == OffsetResetPolicy::Earliest
    }

    /// Checks that no other active member still owns the partition.
    fn check_no_active_owner(&self, group_index: usize, member_index: usize, partition_id: PartitionId) {
        let group = &self.model.groups[group_index];
        let Some(owner) = group.owners.get(&partition_id) else { return };
        let members = &self.groups[group_index].members;
        let Some(owner) = members.iter().find(|member| member.id == *owner) else { return };
        let is_inactive = owner.may_have_timed_out(self.clock.monotonic())
            || owner.may_be_fenced()
            || owner.id == members[member_index].id;
        let is_fault_free = !self.errors_allowed && !group.is_corrupt;
        assert!(
            is_inactive || !is_fault_free,
            "{} was assigned {partition_id:?}, which is still owned by {owner}",
            members[member_index]
        );
    }

    /// Checks that a newly assigned partition starts at the committed offset, or at the log start offset if there is
    /// none.
    pub(super) fn check_initial_position(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        offset: Option<u64>,
    ) {
        let Some(offset) = offset else { return };
        let query = self.offset_query(topic_partition, /* require stable */ true);
        let assigned = self.assigned_partition(group_index, member_index, topic_partition);
        if Some(assigned.topic) != query.topic {
            return;
        }
        let partition_id = (assigned.topic, topic_partition.partition);
        let Some(partition) = self.partition(&topic_partition.topic, partition_id.0, partition_id.1) else { return };
        if !self.model.groups[group_index].is_corrupt {
            self.model.check_offset_is_stable(group_index, topic_partition, query);
        }
        let may_be_committed = self.model.is_possible_offset(group_index, topic_partition, query, Some(offset));
        let may_have_no_commit = self.model.is_possible_offset(group_index, topic_partition, query, None)
            || self.may_have_expired(group_index, topic_partition);
        let reads_uncommitted = self.groups[group_index].isolation == IsolationLevel::ReadUncommitted;
        let end = if reads_uncommitted { partition.high_watermark() } else { partition.last_stable_offset() };
        let start = partition.log_start_offset().0;
        let end = end.max(partition.log_start_offset()).0;
        let starts_at_latest = self.groups[group_index].start_offset == StartOffset::Latest;
        let mut is_default_start = offset == start;
        if !may_be_committed && (start + 1..=end).contains(&offset) {
            // If a fault kept the position from loading before a poll, that poll may have passed markers already.
            is_default_start = partition.range(..taffrail::Offset(offset)).next().is_none();
        }
        let default_position = ExpectedPosition::LogStart(offset);
        let is_corrupt = self.model.groups[group_index].is_corrupt;
        // Determine where the offset came from. The three branches are: ambiguous, from a commit, and from the
        // log start offset.
        let may_be_default_start = may_have_no_commit && is_default_start;
        let is_ambiguous = (is_corrupt && is_default_start) || (may_be_committed && may_be_default_start);
        let (position, may_be_truncated, committed) = if is_ambiguous {
            (default_position, true, None)
        } else if may_be_committed || !may_be_default_start {
            let value =
                self.observe_group_offset(group_index, topic_partition, Some(offset), /* require stable */ true);
            (ExpectedPosition::Offset(offset), value.is_none_or(|value| value.may_be_truncated), Some(offset))
        } else {
            self.observe_group_offset(group_index, topic_partition, None, /* require stable */ true);
            if starts_at_latest && start < end {
                self.trace.count("new partitions read from the start");
            }
            (default_position, false, None)
        };
        let may_have_expired = self.may_have_expired(group_index, topic_partition);
        let group = &mut self.model.groups[group_index];
        if may_have_expired {
            group.rewound.insert(topic_partition.clone());
        }
        if may_be_truncated {
            group.allow_skip_below(partition_id, offset);
        }
        let member = &mut self.groups[group_index].members[member_index];
        let possibly_committed = if is_ambiguous { Some(offset) } else { None };
        let may_store_start = committed.is_none();
        let assigned = AssignedPartition {
            position,
            committed,
            possibly_committed,
            may_be_truncated,
            may_store_start,
            ..assigned
        };
        member.assignment.insert((topic_partition.topic.clone(), topic_partition.partition), assigned);
        let line = format!("{member} starts {topic_partition} at {position:?}");
        self.trace.log(line);
    }

    /// Checks that the consumer's assignment matches the rebalance callbacks it received.
    pub(super) fn check_assignment(&mut self, group_index: usize, member_index: usize) {
        let member = &mut self.groups[group_index].members[member_index];
        let actual: Vec<_> = member.consumer().assignment();
        let expected = member.assignment.keys().map(|(topic, partition)| (topic.as_str(), *partition));
        let matches_callbacks = expected.eq(actual.iter().map(|entry| (entry.topic.as_str(), entry.partition)));
        assert!(
            matches_callbacks,
            "{member} has {actual:?}, but its callbacks reported {:?}",
            member.assignment.keys()
        );
    }
}
