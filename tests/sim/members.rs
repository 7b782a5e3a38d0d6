//! The state and lifecycle of a simulated group member.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use taffrail::clock::{Clock, MonotonicTime};
use taffrail::types::TopicId;
use taffrail::{Consumer, Error, TopicPartition};

use super::consumer_txns::MemberTxn;
use super::end_offsets::EndOffsets;
use super::group_model::{CommitOutcome, CommitRequest};
use super::groups::Subscription;
use super::handlers::{HandlerSettings, Handlers};
use super::listener::RecordingListener;
use super::model::PartitionId;
use super::pending::{AwaitedWork, Handover};
use super::progress::{OffsetSpan, Progress};
use super::world::World;

/// A consumer in a group, with the state that the model expects it to have.
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the member")]
pub(super) struct MemberActor {
    /// Unique within a run.
    pub(super) id: u64,
    group: &'static str,
    /// `None` while a transaction has borrowed the consumer, and while it is being closed or dropped.
    consumer: Option<Consumer>,
    instance_id: Option<&'static str>,
    pub(super) commit_mode: CommitMode,
    pub(super) max_poll_interval: Duration,
    pub(super) last_poll_time: MonotonicTime,
    /// Whether the last poll came after `max_poll_interval` had elapsed.
    pub(super) last_poll_was_late: bool,
    /// Whether the consumer is open but has stopped polling regularly.
    pub(super) is_stalled: bool,
    /// The latest member id that `Consumer::member_id` returned after a poll. Unrelated to `id`.
    member_id: Option<String>,
    /// The run-wide sequence number of the poll that first observed `member_id`.
    joined_poll_seq: u64,
    /// The run-wide sequence number of the latest poll after which the member id was observed.
    last_poll_seq: u64,
    pub(super) fenced: InstanceFenced,
    /// Commits with a greater commit id were made after the member was fenced.
    pub(super) fenced_after_commit_id: u64,
    pub(super) listener: RecordingListener,
    pub(super) assignment: BTreeMap<(String, u32), AssignedPartition>,
    pub(super) progress: BTreeMap<TopicPartition, Progress>,
    /// Asynchronous commits that have not completed, oldest first.
    pub(super) pending_commits: Vec<Commit>,
    /// The automatic commits that polls may have started, and that may still be running.
    pub(super) auto_commits: Vec<Commit>,
    /// Whether the member usually calls `poll_pending`.
    pub(super) has_handlers: bool,
    pub(super) handlers: Handlers<PartitionId>,
    /// Whether the member has called `poll_pending`, after which it commits whenever it releases partitions.
    pub(super) has_polled_pending: bool,
    /// The serial number of each pending record that the member has received, by its partition and offset.
    pub(super) serials: BTreeMap<(PartitionId, u64), u64>,
    /// No handover that is in progress has begun before this time.
    pub(super) last_time_without_revocation: MonotonicTime,
    pub(super) end_offsets: EndOffsets,
    pub(super) transaction: Option<MemberTxn>,
}

/// An in-flight offset commit.
#[derive(Debug)]
pub(super) struct Commit {
    /// Offsets that are committed if the commit succeeds.
    pub(super) definite: CommitRequest,
    /// Offsets that the commit may or may not include. These are positions at the log start, which the consumer commits
    /// only after a fetch has resolved them to an offset.
    pub(super) optional: CommitRequest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitMode {
    Sync,
    Async,
    /// Auto-commit, with its interval and next deadline.
    Auto(Duration, MonotonicTime),
    Transactional,
}

/// Whether another member has joined with the same `group.instance.id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InstanceFenced {
    No,
    Maybe,
    Yes,
}

/// A member's expected state for one assigned partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct AssignedPartition {
    pub(super) topic: TopicId,
    pub(super) position: ExpectedPosition,
    /// The offset that the consumer believes to be committed.
    pub(super) committed: Option<u64>,
    /// The start position, if the model cannot tell whether the consumer took it from a commit. The consumer may then
    /// leave it out of its next commit.
    pub(super) possibly_committed: Option<u64>,
    /// Whether records before the position may have been lost.
    pub(super) may_be_truncated: bool,
    pub(super) returned: ReturnedRecords,
    /// Whether the consumer may have found no committed offset, so that its next poll stores the position.
    pub(super) may_store_start: bool,
}

/// The records that polls have returned since the last seek or assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReturnedRecords {
    None,
    /// A commit has begun since the last of them. It may have failed.
    BeforeCommit,
    SinceCommit,
}

impl ReturnedRecords {
    pub(super) fn begin_commit(&mut self) {
        if *self == Self::SinceCommit {
            *self = Self::BeforeCommit;
        }
    }
}

impl AssignedPartition {
    /// Returns the state of a partition that has no position yet.
    pub(super) const fn new(topic: TopicId) -> Self {
        Self {
            topic,
            position: ExpectedPosition::Unknown,
            committed: None,
            possibly_committed: None,
            may_be_truncated: false,
            returned: ReturnedRecords::None,
            may_store_start: false,
        }
    }
}

/// The fetch position that the model expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedPosition {
    Unknown,
    /// The log start offset at the time of the next fetch. The field is the position last observed.
    LogStart(u64),
    Offset(u64),
}

impl ExpectedPosition {
    pub(super) const fn offset(self) -> Option<u64> {
        match self {
            Self::Unknown => None,
            Self::LogStart(offset) | Self::Offset(offset) => Some(offset),
        }
    }
}

impl fmt::Display for MemberActor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.group, self.id)
    }
}

impl MemberActor {
    /// Returns whether the member has exceeded its poll interval and may have been removed from the group.
    pub(super) fn may_have_timed_out(&self, now: MonotonicTime) -> bool {
        now.since(self.last_poll_time) > self.max_poll_interval
    }

    /// Returns whether a handover may have run out of time. The consumer reserves up to a fifth of its poll interval.
    pub(super) fn may_have_given_up_handover(&self, now: MonotonicTime) -> bool {
        now.since(self.last_time_without_revocation) >= self.max_poll_interval * 4 / 5
    }

    /// Returns whether the group may have removed the member during a handover. The consumer gives up shortly before
    /// that, but only if it is polled then.
    pub(super) fn may_have_missed_end_of_handover(&self, now: MonotonicTime) -> bool {
        self.has_polled_pending && now.since(self.last_time_without_revocation) >= self.max_poll_interval
    }

    pub(super) fn may_be_fenced(&self) -> bool {
        self.fenced != InstanceFenced::No
    }

    pub(super) fn consumer(&mut self) -> &mut Consumer {
        self.consumer.as_mut().unwrap()
    }

    pub(super) fn lend_consumer(&mut self) -> Consumer {
        self.consumer.take().unwrap()
    }

    pub(super) fn return_consumer(&mut self, consumer: Consumer) {
        self.consumer = Some(consumer);
    }

    pub(super) fn progress(&mut self, topic_partition: &TopicPartition) -> &mut Progress {
        self.progress.entry(topic_partition.clone()).or_default()
    }

    /// Returns the assigned partitions.
    pub(super) fn partitions(&self) -> Vec<(TopicPartition, PartitionId)> {
        let assignment = self.assignment.iter();
        assignment.map(|((topic, index), assigned)| ((topic, *index).into(), (assigned.topic, *index))).collect()
    }

    pub(super) fn partition_id(&self, name: &TopicPartition) -> Option<PartitionId> {
        let assigned = self.assignment.get(&(name.topic.clone(), name.partition))?;
        Some((assigned.topic, name.partition))
    }

    /// Returns the position before the first record that the member has fetched but not processed.
    pub(super) fn unprocessed_start(&self, name: &TopicPartition) -> Option<OffsetSpan> {
        self.unfinished_start(name).or_else(|| self.progress.get(name)?.unconfirmed)
    }

    /// Returns the position before the first record that the member has fetched for its handlers, and that is not done.
    pub(super) fn unfinished_start(&self, name: &TopicPartition) -> Option<OffsetSpan> {
        let assigned = self.assignment.get(&(name.topic.clone(), name.partition))?;
        let partition_id = (assigned.topic, name.partition);
        let min = self.handlers.lowest_commit(partition_id)?;
        let max = self.handlers.first_unfinished(partition_id).or(assigned.position.offset())?;
        Some(OffsetSpan { min, max })
    }

    /// Returns `true` if the member has received pending records from a partition that it still has.
    pub(super) fn has_received_pending_records(&self) -> bool {
        self.partitions().iter().any(|(_, partition_id)| self.handlers.has_returned_records(*partition_id))
    }

    /// Records that the member polls or commits, which shows that it has processed the records of ordinary polls.
    pub(super) fn confirm_records(&mut self) {
        for progress in self.progress.values_mut() {
            progress.unconfirmed = None;
        }
    }
}

impl World {
    pub(super) fn open_member(&mut self, group_index: usize) {
        let commit_mode = self.random_commit_mode();
        let instance_id = if self.rng.one_in(2) { Some(self.rng.pick(&["one", "two"])) } else { None };
        let max_poll_interval = Duration::from_secs(self.rng.pick(&[2, 5, 5, 30]));
        let commit_on_revoke = self.rng.one_in(2) && !matches!(commit_mode, CommitMode::Auto(..));
        let is_successor = instance_id.is_some()
            && self.groups[group_index].members.iter().any(|member| member.instance_id == instance_id);
        let member_count = self.groups[group_index].members.len();
        self.open_member_with(group_index, commit_mode, instance_id, max_poll_interval, commit_on_revoke);
        if is_successor && self.groups[group_index].members.len() > member_count {
            self.take_over_instance_id(group_index);
        }
    }

    /// Polls only the newest member, so that it joins without the previous holder of its instance id noticing.
    fn take_over_instance_id(&mut self, group_index: usize) {
        let member_index = self.groups[group_index].members.len() - 1;
        for _ in 0..3 {
            // Each tick can deliver the heartbeat response that tells the previous holder about its fencing.
            self.maybe_commit_as_zombie(group_index);
            self.advance_clock(Duration::from_millis(10));
            self.log().tick();
            if self.has_crashed() {
                return;
            }
            self.poll_member(group_index, member_index);
        }
        self.maybe_commit_as_zombie(group_index);
    }

    fn random_commit_mode(&mut self) -> CommitMode {
        let interval = Duration::from_millis(self.rng.pick(&[1, 500, 5_000]));
        let has_transactions = self.plan.txn_producers > 0;
        match self.rng.below(8) {
            0..=2 => CommitMode::Sync,
            3 | 4 => CommitMode::Async,
            5 | 6 if has_transactions => CommitMode::Transactional,
            _ => CommitMode::Auto(interval, self.clock.monotonic().after(interval)),
        }
    }

    pub(super) fn open_member_with(
        &mut self,
        group_index: usize,
        commit_mode: CommitMode,
        instance_id: Option<&'static str>,
        max_poll_interval: Duration,
        commit_on_revoke: bool,
    ) {
        let start = self.begin_group_start(group_index);
        let settings = HandlerSettings::random(&mut self.handler_rng);
        let group = &self.groups[group_index];
        let listener = RecordingListener::new(commit_on_revoke);
        let builder = self.log().consumer(group.name).isolation_level(group.isolation).start_offset(group.start_offset);
        let builder = settings
            .apply(builder)
            .offset_reset_policy(group.reset_policy)
            .max_bytes(group.max_bytes)
            .max_poll_interval(max_poll_interval);
        let mut builder = match &group.subscription {
            Subscription::Topics(names) => builder.subscribe(names.iter().copied()),
            Subscription::Pattern(pattern) => builder.subscribe_pattern(*pattern),
        };
        if let Some(instance_id) = instance_id {
            builder = builder.instance_id(instance_id);
        }
        if let CommitMode::Auto(interval, _) = commit_mode {
            builder = builder.auto_commit(interval);
        }
        let consumer = builder.rebalance_listener(listener.clone()).open();
        let group = group.name;
        if let Some((request, outcome)) = &start {
            let has_succeeded = consumer.is_ok() && !self.storage.has_lost_power();
            self.model.end_offset_commit(
                group_index,
                request,
                if has_succeeded { *outcome } else { CommitOutcome::Unknown },
            );
        }
        let consumer = match consumer {
            Ok(consumer) => consumer,
            Err(error) if start.is_some() => return self.assert_error_allowed(&error, "failed to start the group"),
            Err(error) => panic!("failed to open consumer: {error}"),
        };
        self.consumer_count += 1;
        let member = MemberActor {
            id: self.consumer_count,
            group,
            consumer: Some(consumer),
            instance_id,
            commit_mode,
            max_poll_interval,
            last_poll_time: self.clock.monotonic(),
            last_poll_was_late: false,
            is_stalled: false,
            fenced: InstanceFenced::No,
            member_id: None,
            joined_poll_seq: 0,
            last_poll_seq: self.poll_count,
            fenced_after_commit_id: 0,
            listener,
            assignment: BTreeMap::new(),
            progress: BTreeMap::new(),
            pending_commits: Vec::new(),
            auto_commits: Vec::new(),
            has_handlers: commit_mode != CommitMode::Transactional && self.rng.one_in(2),
            handlers: Handlers::new(settings),
            has_polled_pending: false,
            serials: BTreeMap::new(),
            last_time_without_revocation: self.clock.monotonic(),
            end_offsets: EndOffsets::default(),
            transaction: None,
        };
        let reset_policy = self.groups[group_index].reset_policy;
        self.trace.log(format_args!(
            "{member} opens with instance id {instance_id:?}, {commit_mode:?}, {max_poll_interval:?}, {reset_policy:?}"
        ));
        if member.has_handlers {
            self.trace.log(format_args!("{member} has {settings:?}"));
        }
        self.groups[group_index].members.push(member);
        let member_index = self.groups[group_index].members.len() - 1;
        self.poll_member(group_index, member_index);
        self.shrink_internal_segments("__consumer_offsets", 8_000);
    }

    /// Updates membership after a poll. If the member has joined since its previous poll, it fences the other members
    /// that have the same instance id.
    pub(super) fn track_membership(&mut self, group_index: usize, member_index: usize) {
        self.poll_count += 1;
        let poll_seq = self.poll_count;
        let last_commit_id = self.model.last_commit_id;
        let member = &mut self.groups[group_index].members[member_index];
        let previous_poll_seq = member.last_poll_seq;
        let member_id = member.consumer.as_ref().and_then(Consumer::member_id);
        if member.transaction.is_none() {
            member.last_poll_seq = poll_seq;
        } else if member.fenced == InstanceFenced::Yes {
            // A transaction hides the member id, so the member may have joined again.
            member.fenced = InstanceFenced::Maybe;
        }
        if member_id.is_some() && member_id == member.member_id {
            return;
        }
        // From here on, the member has either just joined, or has no member id. In the second case, it may be joining,
        // and so may fence the other members without knowing it yet.
        let id = member.id;
        let instance_id = member.instance_id;
        let has_joined = member_id.is_some();
        if has_joined {
            member.member_id = member_id;
            member.joined_poll_seq = poll_seq;
            // If another member had fenced this one, it is now unknown which of the two joined last.
            if member.fenced != InstanceFenced::No {
                member.fenced = InstanceFenced::Maybe;
            }
        }
        let mut is_contested = false;
        for other in &mut self.groups[group_index].members {
            let shares_instance_id = instance_id.is_some() && other.instance_id == instance_id && other.id != id;
            if !shares_instance_id {
                continue;
            }
            // A member that is joining concurrently may be ordered before or after this one.
            let other_member_id = other.consumer.as_ref().and_then(Consumer::member_id);
            if other_member_id.is_none() {
                is_contested = true;
            }
            if other.fenced == InstanceFenced::Yes {
                continue;
            }
            let has_same_member_id =
                other.member_id.is_some() && other.consumer.as_ref().and_then(Consumer::member_id) == other.member_id;
            let joined_earlier = has_same_member_id && other.joined_poll_seq <= previous_poll_seq;
            other.fenced = if has_joined && joined_earlier { InstanceFenced::Yes } else { InstanceFenced::Maybe };
            other.fenced_after_commit_id = last_commit_id;
        }
        let member = &mut self.groups[group_index].members[member_index];
        if is_contested && member.fenced == InstanceFenced::No {
            member.fenced = InstanceFenced::Maybe;
            member.fenced_after_commit_id = last_commit_id;
        }
    }

    /// Removes a member, releases its partitions, and marks the outcome of its pending commits as unknown.
    fn remove_member(&mut self, group_index: usize, member_index: usize) {
        let partitions = self.groups[group_index].members[member_index].partitions();
        self.process_member_events(group_index, member_index);
        let member = self.groups[group_index].members.remove(member_index);
        for (_, partition_id) in partitions {
            member.handlers.check_all_are_lost(partition_id);
        }
        for commit in member.pending_commits.into_iter().chain(member.auto_commits) {
            self.model.end_offset_commit(group_index, &commit.definite, CommitOutcome::Unknown);
            self.model.end_offset_commit(group_index, &commit.optional, CommitOutcome::Unknown);
        }
        self.model.groups[group_index].owners.retain(|_, owner| *owner != member.id);
    }

    pub(super) fn drop_member(&mut self, group_index: usize, member_index: usize) {
        self.end_member_txn(group_index, member_index);
        self.trace.log(format_args!("{} is dropped", self.groups[group_index].members[member_index]));
        self.groups[group_index].members[member_index].consumer = None;
        self.remove_member(group_index, member_index);
        self.trace.count("consumers dropped");
    }

    pub(super) fn close_member(&mut self, group_index: usize, member_index: usize) {
        self.end_member_txn(group_index, member_index);
        self.check_member_positions(group_index, member_index);
        let member = &mut self.groups[group_index].members[member_index];
        let consumer = member.consumer.take().unwrap();
        let is_graceful = member.has_polled_pending && !self.rng.one_in(3);
        let result =
            if is_graceful { self.close_gracefully(group_index, member_index, consumer) } else { consumer.close() };
        // Closing confirms no records.
        let commit = self.begin_commit(group_index, member_index, /* include unchanged */ true);
        let member = &self.groups[group_index].members[member_index];
        self.trace.log(format_args!("{member} closes{}: {result:?}", if is_graceful { " gracefully" } else { "" }));
        let must_commit = matches!(member.commit_mode, CommitMode::Auto(..)) || member.has_received_pending_records();
        if must_commit && member.partitions().iter().any(|(name, _)| member.unprocessed_start(name).is_some()) {
            self.trace.count("closes with unprocessed records");
        }
        let has_succeeded =
            result.is_ok() && !self.storage.has_lost_power() && !self.has_lost_partitions(group_index, member_index);
        let outcome = if must_commit && has_succeeded {
            CommitOutcome::Committed
        } else if must_commit || member.has_polled_pending {
            CommitOutcome::Unknown
        } else {
            CommitOutcome::Rejected
        };
        self.end_commit(group_index, &commit, outcome);
        match &result {
            Ok(()) if is_graceful => {
                let handover = Handover { awaited: AwaitedWork::HandlersAndGaps, commit: CommitOutcome::Unknown };
                self.process_events_of_call(group_index, member_index, handover);
            }
            Ok(()) => {}
            // `close_gracefully` has checked this error.
            Err(Error::UnfinishedRecord { .. }) if is_graceful => {}
            Err(error @ (Error::FencedInstanceId { .. } | Error::GroupMaxSizeReached { .. })) if is_graceful => {
                self.on_member_poll_error(group_index, member_index, &[], error);
            }
            Err(error) => {
                self.check_commit_error(group_index, member_index, error);
            }
        }
        self.remove_member(group_index, member_index);
        self.trace.count("consumers closed");
        self.observe_group(group_index);
    }

    /// Returns whether an unprocessed event reports lost partitions.
    fn has_lost_partitions(&self, group_index: usize, member_index: usize) -> bool {
        self.groups[group_index].members[member_index].listener.has_lost_partitions()
    }
}
