//! Simulated consumer groups: scheduling of member actions, admin operations, and checks on committed offsets.

use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::Clock;
use taffrail::config::GroupConfig;
use taffrail::consumer::{OffsetResetPolicy, PartitionSelector, StartOffset};
use taffrail::types::IsolationLevel;
use taffrail::{Error, Offset, Timestamp, TopicPartition};

use super::group_model::{CommitOutcome, CommitRequest, OffsetQuery, OffsetValue};
use super::members::MemberActor;
use super::plan::Plan;
use super::progress::OffsetSpan;
use super::rng::Rng;
use super::world::World;

/// A simulated consumer group. The group's settings outlive a restart of the log, but its members do not.
pub(super) struct GroupActor {
    pub(super) name: &'static str,
    pub(super) subscription: Subscription,
    pub(super) isolation: IsolationLevel,
    pub(super) start_offset: StartOffset,
    pub(super) reset_policy: OffsetResetPolicy,
    pub(super) max_bytes: usize,
    pub(super) max_consumers: usize,
    pub(super) members: Vec<MemberActor>,
}

#[derive(Clone, Debug)]
pub(super) enum Subscription {
    Topics(Vec<&'static str>),
    Pattern(&'static str),
}

const GROUP_NAMES: [&str; 2] = ["readings", "mail"];

impl GroupActor {
    pub(super) fn new(group_index: usize, plan: &Plan, topics: &[&'static str], rng: &mut Rng) -> Self {
        let subscription = match rng.below(4) {
            0 => Subscription::Pattern(rng.pick(&["t[01]", "t.", "t[0-2]"])),
            1 => Subscription::Topics(vec![rng.pick(topics)]),
            _ => Subscription::Topics(topics.to_vec()),
        };
        Self {
            name: GROUP_NAMES[group_index],
            subscription,
            isolation: rng.pick(&[
                IsolationLevel::ReadCommitted,
                IsolationLevel::ReadCommitted,
                IsolationLevel::ReadUncommitted,
            ]),
            start_offset: rng.pick(&[
                StartOffset::Earliest,
                StartOffset::Earliest,
                StartOffset::Earliest,
                StartOffset::Latest,
            ]),
            reset_policy: rng.pick(&[OffsetResetPolicy::Error, OffsetResetPolicy::Error, OffsetResetPolicy::Earliest]),
            max_bytes: rng.pick(&[1, 300, 2_000, 256 << 10]),
            max_consumers: if plan.groups == 1 { rng.between(1, 4) } else { rng.between(1, 3) } as usize,
            members: Vec::new(),
        }
    }

    pub(super) fn subscribes_to(&self, name: &str) -> bool {
        match &self.subscription {
            Subscription::Topics(topics) => topics.contains(&name),
            Subscription::Pattern("t[01]") => ["t0", "t1"].contains(&name),
            Subscription::Pattern("t[0-2]") => name != "t3",
            Subscription::Pattern(_) => true,
        }
    }
}

/// Returns the config shared by all groups of a run.
pub(super) fn group_config(plan: &Plan) -> GroupConfig {
    let config = GroupConfig::new().session_timeout(plan.session_timeout).heartbeat_interval(plan.session_timeout / 4);
    let config = config.max_members(plan.max_members);
    match plan.offsets_retention {
        Some(retention) => config.offsets_retention(retention),
        None => config,
    }
}

impl World {
    /// Performs a random action on a random group, or on a reader if the run has no groups.
    pub(super) fn step_group(&mut self) {
        if self.groups.is_empty() {
            self.step_reader();
            return;
        }
        let group_index = self.rng.index(self.groups.len());
        let count = self.groups[group_index].members.len();
        if count == 0 {
            return if self.rng.one_in(5) { self.step_group_admin(group_index) } else { self.open_member(group_index) };
        }
        self.maybe_commit_as_zombie(group_index);
        let member_index = self.rng.index(count);
        if self.rng.one_in(2) {
            self.step_handlers(group_index, member_index);
        }
        let was_interrupted = self.maybe_interrupt_handlers(group_index, member_index);
        if was_interrupted {
            return;
        }
        match self.rng.below(32) {
            0..=2 if count < self.groups[group_index].max_consumers => self.open_member(group_index),
            3 => self.close_member(group_index, member_index),
            4 => self.drop_member(group_index, member_index),
            5 => {
                let member = &mut self.groups[group_index].members[member_index];
                member.is_stalled = !member.is_stalled;
                let line = format!("{member} {}", if member.is_stalled { "stops polling" } else { "resumes polling" });
                self.trace.log(line);
            }
            6 => self.seek_member(group_index, member_index),
            7 => self.pause_member(group_index, member_index),
            8 => self.observe_group(group_index),
            9 => self.step_group_admin(group_index),
            10..=16 => self.advance_while_polling(group_index),
            17..=21 => self.commit_member(group_index, member_index),
            _ => {
                for _ in 0..self.rng.between(1, 3) {
                    self.poll_member(group_index, member_index);
                }
            }
        }
    }

    /// Sometimes attempts a commit from a static member that has been fenced but has not noticed.
    pub(super) fn maybe_commit_as_zombie(&mut self, group_index: usize) {
        let is_zombie = |member: &MemberActor| member.may_be_fenced() && !member.assignment.is_empty();
        let zombie = self.groups[group_index].members.iter().position(is_zombie);
        let Some(member_index) = zombie else { return };
        let should_commit = self.rng.one_in(2);
        if !should_commit {
            return;
        }
        if self.groups[group_index].members[member_index].transaction.is_some() {
            return self.end_member_txn(group_index, member_index);
        }
        self.check_member_positions(group_index, member_index);
        if self.rng.one_in(2) {
            self.commit_earlier_offset(group_index, member_index);
        } else {
            self.commit_sync(group_index, member_index);
        }
    }

    /// Advances time in a few steps, polling the members after each.
    fn advance_while_polling(&mut self, group_index: usize) {
        let millis = self.rng.pick(&[5, 100, 600, 600]);
        for _ in 0..self.rng.between(1, 5) {
            self.advance_clock(Duration::from_millis(millis));
            self.log().tick();
            for member_index in 0..self.groups[group_index].members.len() {
                let has_running = self.groups[group_index].members[member_index].handlers.running_count() > 0;
                if has_running && self.rng.one_in(2) {
                    self.step_handlers(group_index, member_index);
                }
            }
            self.poll_all_members(group_index);
            if self.has_crashed() {
                return;
            }
        }
        self.trace.log(format_args!("  clock advanced in steps of {millis} ms"));
    }

    /// Polls each member that is not stalled. Returns whether more records may be available.
    pub(super) fn poll_all_members(&mut self, group_index: usize) -> bool {
        let mut has_more = false;
        for member_index in 0..self.groups[group_index].members.len() {
            if !self.groups[group_index].members[member_index].is_stalled && !self.has_crashed() {
                has_more |= self.poll_member(group_index, member_index);
            }
        }
        has_more
    }

    /// Returns the context for reading a committed offset of the partition `name` now.
    pub(super) fn offset_query(&self, name: &TopicPartition, require_stable: bool) -> OffsetQuery {
        let topic = self.describe_topic(&name.topic).map(|topic| topic.id);
        let first_added = self.model.topics.get(&name.topic).and_then(|topic| topic.first_added_partition);
        let may_be_added = first_added.is_some_and(|first| first <= name.partition);
        OffsetQuery { topic, may_be_added, require_stable, now: self.clock.monotonic() }
    }

    /// Registers the offsets that opening a consumer commits, if the group starts at the end. Also returns the outcome
    /// that they have if the consumer opens.
    pub(super) fn begin_group_start(&mut self, group_index: usize) -> Option<(CommitRequest, CommitOutcome)> {
        let group = &self.groups[group_index];
        if group.start_offset != StartOffset::Latest {
            return None;
        }
        let outcome = match self.log().describe_group(group.name) {
            Ok(_) => return Some((CommitRequest::default(), CommitOutcome::Rejected)),
            Err(Error::UnknownGroup { .. }) => CommitOutcome::Committed,
            Err(_) => CommitOutcome::Unknown,
        };
        if outcome == CommitOutcome::Committed {
            self.observe_group_offsets(group_index, &[]);
        }
        let group = &self.groups[group_index];
        let mut offsets = Vec::new();
        for name in self.topic_names().iter().filter(|name| group.subscribes_to(name)) {
            let Some(topic) = self.describe_topic(name) else { continue };
            for index in 0..topic.partitions.len() as u32 {
                let Some(partition) = self.partition(name, topic.id, index) else { continue };
                let reads_uncommitted = group.isolation == IsolationLevel::ReadUncommitted;
                let end = if reads_uncommitted { partition.high_watermark() } else { partition.last_stable_offset() };
                let offset = end.max(partition.log_start_offset()).0;
                let durable = self.model.survives_power_loss((topic.id, index));
                let value = OffsetValue {
                    topic: topic.id,
                    span: OffsetSpan::exactly(offset),
                    durable,
                    may_be_truncated: false,
                };
                offsets.push((TopicPartition::from((*name, index)), value));
            }
        }
        for (name, value) in &offsets {
            self.model.groups[group_index].allow_skip_below((value.topic, name.partition), value.span.max);
        }
        let offsets = offsets.into_iter().map(|(name, value)| (name, Some(value))).collect();
        Some((self.model.begin_offset_commit(group_index, offsets), outcome))
    }

    /// Checks the result of `describe_group` against the model.
    pub(super) fn observe_group(&mut self, group_index: usize) {
        let name = self.groups[group_index].name;
        let description = match self.log().describe_group(name) {
            Ok(description) => description,
            Err(Error::UnknownGroup { .. }) => return self.observe_group_offsets(group_index, &[]),
            Err(error) => return self.assert_error_allowed(&error, "failed to describe group"),
        };
        let is_corrupt = self.model.groups[group_index].is_corrupt;
        let mut owned: Vec<_> =
            description.members.iter().flat_map(|member| member.assigned.iter().chain(&member.revoking)).collect();
        owned.sort();
        let duplicate = owned.windows(2).find(|pair| pair[0] == pair[1]);
        assert!(duplicate.is_none() || is_corrupt, "{name}: {duplicate:?} has two owners: {description:?}");
        // Fenced static members may still be listed, so count only dynamic members.
        let count = description.members.iter().filter(|member| member.instance_id.is_none()).count();
        assert!(count <= self.plan.max_members || is_corrupt, "{name} exceeds its size limit with {count} members");
        let offsets: Vec<_> =
            description.offsets.iter().map(|entry| (entry.partition.clone(), entry.committed.offset.0)).collect();
        self.trace.log(format_args!("{name} is {:?} with offsets {offsets:?}", description.state));
        self.observe_group_offsets(group_index, &offsets);
    }

    fn observe_group_offsets(&mut self, group_index: usize, offsets: &[(TopicPartition, u64)]) {
        if self.storage.has_lost_power() {
            return;
        }
        let mut partitions = self.model.partitions_with_offsets(group_index);
        partitions.extend(offsets.iter().map(|(topic_partition, _)| topic_partition.clone()));
        partitions.sort();
        partitions.dedup();
        for topic_partition in partitions {
            let offset = offsets.iter().find(|(partition, _)| *partition == topic_partition).map(|(_, offset)| *offset);
            self.observe_group_offset(group_index, &topic_partition, offset, /* require stable */ false);
        }
    }

    /// Checks an observed committed offset against the model and returns the matching value.
    pub(super) fn observe_group_offset(
        &mut self,
        group_index: usize,
        topic_partition: &TopicPartition,
        offset: Option<u64>,
        require_stable: bool,
    ) -> Option<OffsetValue> {
        let query = self.offset_query(topic_partition, require_stable);
        if query.topic.is_none() && offset.is_some() && self.errors_allowed {
            // The topic was deleted, but a fault has delayed deleting its offsets.
            return None;
        }
        let is_unexplained_start = query.may_be_added
            && offset == Some(0)
            && !self.model.is_possible_offset(group_index, topic_partition, query, offset);
        if (offset.is_none() || is_unexplained_start) && self.may_have_expired(group_index, topic_partition) {
            self.on_offset_missing(group_index, topic_partition, query);
        }
        if self.model.groups[group_index].is_corrupt
            && !self.model.is_possible_offset(group_index, topic_partition, query, offset)
        {
            let is_reported = self.model.group_corruption_reported || self.reports_group_corruption();
            assert!(
                is_reported,
                "{topic_partition} has unexpected committed offset {offset:?}, but the log reports no corruption"
            );
        }
        self.model.observe_offset(group_index, topic_partition, query, offset)
    }

    /// Returns whether the log reports corruption or truncation of its group state.
    pub(super) fn reports_group_corruption(&self) -> bool {
        let is_truncated =
            self.log().recovery_problems().iter().any(|(partition, _)| partition.topic == "__consumer_offsets");
        is_truncated || !self.log().group_load_errors().is_empty()
    }

    /// Returns whether the committed offset may have expired, given its commit time and the last activity of a
    /// subscribed member.
    pub(super) fn may_have_expired(&self, group_index: usize, topic_partition: &TopicPartition) -> bool {
        let group = &self.model.groups[group_index];
        let Some(committed_at) = group.earliest_commit_time(topic_partition) else { return false };
        let is_subscribed = self.groups[group_index].subscribes_to(&topic_partition.topic);
        let last_used = if is_subscribed { group.last_active.max(committed_at) } else { committed_at };
        self.may_exceed_offsets_retention(last_used) || is_subscribed && committed_at <= group.expiry_cutoff
    }

    /// Returns whether an offset last used at `last_used` may be old enough to expire. The result errs towards `true`,
    /// because the wall clock can go backwards and a member can be removed before it notices.
    fn may_exceed_offsets_retention(&self, last_used: Timestamp) -> bool {
        self.max_wall_time.0 - last_used.0 >= self.min_offsets_retention_ms()
    }

    /// Returns the retention period of committed offsets, less a safety margin for clock rewinds and unnoticed member
    /// removals.
    fn min_offsets_retention_ms(&self) -> i64 {
        let Some(retention) = self.plan.offsets_retention else { return i64::MAX };
        retention.saturating_sub(Duration::from_secs(120)).as_millis() as i64
    }

    /// Treats a missing committed offset as expired, unless the model already allows the partition to have no committed
    /// offset.
    fn on_offset_missing(&mut self, group_index: usize, topic_partition: &TopicPartition, query: OffsetQuery) {
        if !self.model.is_possible_offset(group_index, topic_partition, query, None) {
            self.trace.log(format_args!(
                "the committed offset of {} for {topic_partition} expired",
                self.groups[group_index].name
            ));
            self.trace.count("offsets expired");
            self.model.expire_offset(group_index, topic_partition);
        }
    }

    /// Records which groups have an active member, which keeps their offsets from expiring.
    pub(super) fn track_group_activity(&mut self) {
        let now = self.clock.monotonic();
        let wall_time = self.true_wall_time();
        let latest = self.max_wall_time.max(wall_time);
        let retention_ms = self.min_offsets_retention_ms();
        self.max_wall_time = latest;
        for (group, model) in self.groups.iter().zip(&mut self.model.groups) {
            let is_active = group.members.iter().any(|member| {
                !member.assignment.is_empty() && !member.may_have_timed_out(now) && !member.may_be_fenced()
            });
            if latest.0 - model.last_active.0 >= retention_ms {
                model.expiry_cutoff = Timestamp(latest.0 - retention_ms);
            }
            if is_active {
                model.last_active = wall_time.max(model.last_active);
            }
        }
    }

    /// Deletes, resets or describes a group.
    fn step_group_admin(&mut self, group_index: usize) {
        match self.rng.below(4) {
            0 => self.delete_group(group_index),
            1 | 2 => self.reset_group_offsets(group_index),
            _ => self.observe_group(group_index),
        }
    }

    fn reset_group_offsets(&mut self, group_index: usize) {
        let group = self.groups[group_index].name;
        let topic = self.random_topic_name();
        let target = match self.rng.below(4) {
            0 => OffsetResetTarget::Earliest,
            1 => OffsetResetTarget::Latest,
            // The model cannot predict the offsets that a failed shift may have written.
            2 if !self.errors_allowed => OffsetResetTarget::Shift(-3),
            _ => OffsetResetTarget::Offset(Offset(self.rng.below(40))),
        };
        let Some(description) = self.observe_topic(topic) else { return };
        let mut expected = Vec::new();
        for index in (0..).take(description.partitions.len()) {
            let Some(partition) = self.partition(topic, description.id, index) else { return };
            let start = partition.log_start_offset();
            let end = partition.last_stable_offset().max(partition.log_start_offset());
            let offset = match target {
                OffsetResetTarget::Latest => end,
                OffsetResetTarget::Offset(offset) => offset.clamp(start, end),
                _ => start,
            };
            expected.push((TopicPartition { topic: topic.to_owned(), partition: index }, offset));
        }
        let result = self.log().reset_group_offsets(group, PartitionSelector::Topic(topic), target);
        self.trace.log(format_args!("resets {group} to {target:?} in {topic}: {result:?}"));
        let new_offsets = match &result {
            Ok(new_offsets) => new_offsets.clone(),
            Err(Error::GroupNotEmpty { .. } | Error::NoCommittedOffset { .. }) => return,
            Err(error) => {
                self.assert_error_allowed(error, "failed to reset group offsets");
                expected
            }
        };
        let mut offsets = Vec::new();
        for (topic_partition, offset) in new_offsets {
            let partition_id = (description.id, topic_partition.partition);
            self.model.groups[group_index].allow_skip_below(partition_id, offset.0);
            let durable = self.model.survives_power_loss(partition_id);
            let value = OffsetValue {
                topic: description.id,
                span: OffsetSpan::exactly(offset.0),
                durable,
                may_be_truncated: false,
            };
            offsets.push((topic_partition, Some(value)));
        }
        self.on_admin_offset_change(group_index, offsets, result.is_ok(), "group offset resets");
    }

    fn delete_group(&mut self, group_index: usize) {
        let group = self.groups[group_index].name;
        let result = self.log().delete_group(group);
        self.trace.log(format_args!("deletes group {group}: {result:?}"));
        match &result {
            Ok(()) => {}
            Err(Error::GroupNotEmpty { .. } | Error::UnstableOffsetCommit { .. } | Error::UnknownGroup { .. }) => {
                return;
            }
            Err(error) => self.assert_error_allowed(error, "failed to delete group"),
        }
        let offsets = self
            .model
            .partitions_with_offsets(group_index)
            .into_iter()
            .map(|topic_partition| (topic_partition, None))
            .collect();
        self.on_admin_offset_change(group_index, offsets, result.is_ok(), "groups deleted");
    }

    /// Records an offset reset or a group deletion. If the operation succeeded, checks that the group was empty.
    fn on_admin_offset_change(
        &mut self,
        group_index: usize,
        offsets: Vec<(TopicPartition, Option<OffsetValue>)>,
        succeeded: bool,
        counter: &'static str,
    ) {
        self.model.groups[group_index].rewound.extend(offsets.iter().map(|(partition, _)| partition.clone()));
        let request = self.model.begin_offset_commit(group_index, offsets);
        if succeeded && !self.storage.has_lost_power() {
            self.check_group_empty(group_index);
            self.model.end_offset_commit(group_index, &request, CommitOutcome::Committed);
            self.trace.count(counter);
        } else {
            self.model.end_offset_commit(group_index, &request, CommitOutcome::Unknown);
        }
    }

    /// Checks that no active member owns a partition.
    fn check_group_empty(&mut self, group_index: usize) {
        let now = self.clock.monotonic();
        let had_fault = self.model.groups[group_index].is_corrupt || self.errors_allowed;
        let members = &self.groups[group_index].members;
        let active_member = members
            .iter()
            .find(|member| !member.assignment.is_empty() && !member.may_have_timed_out(now) && !member.may_be_fenced());
        assert!(
            active_member.is_none() || had_fault,
            "the group was treated as empty, but {} owns partitions",
            active_member.unwrap()
        );
    }

    /// Drops all members after the log has stopped.
    pub(super) fn stop_groups(&mut self, lost_power: bool) {
        for group in &mut self.groups {
            group.members.clear();
        }
        self.model.abandon_in_flight_commits(lost_power);
    }
}
