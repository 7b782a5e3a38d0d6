//! The group coordinator's state. The groups are replayed from the log, and change only when this module applies an
//! event or a transaction marker. Timers, topic metadata and configuration are transient, which means that they are not
//! persisted.
//!
//! A group uses either the consumer protocol of KIP-848, or the *classic* protocol of `JoinGroup` and `SyncGroup`.

use std::borrow::Cow;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use super::Event;
use super::classic::{ClassicGroup, ClassicGroupRecord, ClassicGroups, Ticket};
use super::consumer_group::{ConsumerGroup, ConsumerGroupMember};
use super::offsets::{OffsetCommit, OffsetStore};
use super::process::Restart;
use super::protocol::{Epoch, GroupState, Incarnation, MemberReport};
use super::reconcile::{AwaitedAction, AwaitedMember};
use super::topics::{AddedPartitions, TopicResolver};
use crate::clock::{ClockReading, MonotonicTime, SteppedClock, WallBounds};
use crate::config::GroupConfig;
use crate::record::control::TransactionResult;
use crate::state_machine::{EventContext, ProducerIdentity};
use crate::types::{Offset, ProducerId, Timestamp, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// Maximum number of departed members that the coordinator remembers so that it can reject their delayed joins.
const MAX_DEPARTED_MEMBERS: usize = 10_000;

/// Coordinates the groups of one `__consumer_offsets` partition.
#[derive(Debug, Default)]
pub(crate) struct GroupCoordinatorShard {
    groups: SortedMap<String, GroupEntry>,
    /// The groups in which each producer has pending transactional offsets.
    open_transactions: SortedMap<ProducerId, SortedSet<String>>,
    /// The offset after the latest record or marker that has changed a group.
    changes_end: Offset,
    pub(super) transient: TransientState,
}

/// The persisted membership and offsets of a group.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupEntry {
    pub(super) consumer_group: ConsumerGroup,
    pub(super) classic: Option<Arc<ClassicGroupRecord>>,
    pub(super) offsets: OffsetStore,
    /// The offset of the latest record or marker that has changed the group.
    pub(super) last_change: Offset,
}

impl GroupEntry {
    /// Returns the tombstones that delete an empty group, excluding those for its offsets.
    pub(super) fn tombstones(&self, group: &str) -> Vec<Event> {
        let mut events = self.consumer_group.tombstones(group);
        if let Some(tombstone) = self.classic_tombstone(group) {
            events.push(tombstone);
        }
        events
    }

    /// Returns the group's classic record, unless the group also has KIP-848 members. A group has both if the classic
    /// record's tombstone was in a corrupt batch that was skipped during replay.
    pub(super) fn current_classic(&self) -> Option<&ClassicGroupRecord> {
        if self.consumer_group.has_members() {
            return None;
        }
        self.classic.as_deref()
    }

    pub(super) fn classic_tombstone(&self, group: &str) -> Option<Event> {
        if self.classic.is_some() { Some(Event::ClassicGroup { group: group.to_owned(), record: None }) } else { None }
    }

    const fn has_had_members(&self) -> bool {
        self.consumer_group.target_epoch().is_some() || self.classic.is_some()
    }

    fn has_no_records(&self) -> bool {
        self.consumer_group.has_no_records() && self.classic.is_none() && self.offsets.is_empty()
    }
}

/// Coordinator state that is not persisted.
#[derive(Debug, Default)]
pub(super) struct TransientState {
    pub(super) config: GroupConfig,
    /// Measures timeouts. It skips time during which the process was suspended or stalled.
    pub(super) clock: SteppedClock,
    /// The range in which the true wall-clock time lies, given that the system clock can jump. If `None`, the time that
    /// comes with each command is trusted.
    pub(super) wall_bounds: Option<WallBounds>,
    /// Identifies this coordinator instance. Each load of the partition starts a new incarnation.
    pub(super) incarnation: Incarnation,
    /// Keyed by group id, then member id.
    pub(super) timers: SortedMap<String, SortedMap<String, MemberTimers>>,
    pub(super) classic: ClassicGroups,
    /// Members that recently left or were removed, with the time on `clock` until which their delayed joins are
    /// rejected. The key is a hash of the group id and the member id, whose lengths clients choose.
    pub(super) departed: SortedMap<u64, Duration>,
    /// The topic metadata, or `None` until the first `Command::UpdateTopics`.
    pub(super) resolver: Option<TopicResolver>,
    pub(super) topic_ids: TopicIds,
    /// Deleted topics whose offsets have yet to be removed.
    pub(super) deleted_topics: SortedSet<String>,
    /// Whether a sweep is unfinished. A sweep updates the groups and their offsets after a change of the topic
    /// metadata.
    pub(super) needs_sweep: bool,
    /// Groups whose membership or assignments changed since the last call to `take_changed_groups`.
    changed_groups: SortedSet<String>,
    /// Time of the next check for expired members.
    pub(super) next_tick: MonotonicTime,
    pub(super) expiry: ExpirySchedule,
    pub(super) is_in_cluster: bool,
}

/// The work that is left for the next [`Command::Expire`](super::Command::Expire).
#[derive(Debug, Default)]
pub(super) struct ExpirySchedule {
    pub(super) next_check: MonotonicTime,
    /// The group at which an unfinished check continues. Empty if the next check starts at the first group.
    pub(super) next_group: String,
    /// The time of each keep-alive that is not fully stored yet, by group id. An open consumer sends keep-alives so
    /// that its group's offsets are written again with the current time. That can take more records than one command
    /// may write.
    pub(super) unfinished_keep_alives: SortedMap<String, Timestamp>,
}

/// What the coordinator does with the topic ids of committed offsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TopicIds {
    /// Offsets refer to their topics only by name, as in a standalone log.
    #[default]
    Omitted,
    /// Each new offset is stored with its topic id, as in a standalone log with tiered storage.
    Stored,
    /// Ids are stored, and an offset whose topic id is outdated is ignored, as in a cluster.
    Checked,
}

impl TransientState {
    pub(super) fn member_timers(&self, group: &str, member_id: &str) -> Option<&MemberTimers> {
        self.timers.get(group)?.get(member_id)
    }

    pub(super) fn member_timers_mut(&mut self, group: &str, member_id: &str) -> Option<&mut MemberTimers> {
        self.timers.get_mut(group)?.get_mut(member_id)
    }

    /// Returns whether this incarnation has already handled this heartbeat of the member, or a later one.
    pub(super) fn is_stale_report(&self, group: &str, member_id: &str, report: &MemberReport) -> bool {
        self.member_timers(group, member_id).is_some_and(|timers| report.sequence <= timers.last_sequence)
    }

    /// Renews the member's session. Call this only for the heartbeat with the member's highest sequence number so far.
    pub(super) fn renew_session(
        &mut self,
        group: &str,
        member_id: &str,
        report: &MemberReport,
        session_timeout: Duration,
    ) {
        let group_timers = self.timers.entry(group.to_owned()).or_default();
        let previous = group_timers.get(member_id);
        // An earlier response may have granted a longer session, which the member relies on until this response
        // arrives. The deadline therefore never moves earlier.
        let mut session_deadline = self.clock.elapsed() + session_timeout;
        if let Some(previous) = previous {
            session_deadline = session_deadline.max(previous.session_deadline);
        }
        let revocation_deadline = previous.and_then(|timers| timers.revocation_deadline);
        group_timers.insert(
            member_id.to_owned(),
            MemberTimers { last_sequence: report.sequence, session_timeout, session_deadline, revocation_deadline },
        );
    }

    /// Gives a static member that has left temporarily one session timeout to return.
    pub(super) fn record_temporary_leave(&mut self, group: &str, member_id: &str) {
        let elapsed = self.clock.elapsed();
        if let Some(timers) = self.member_timers_mut(group, member_id) {
            timers.session_deadline = elapsed + timers.session_timeout;
            timers.revocation_deadline = None;
        }
    }

    /// Drops the member's timers, and remembers its id for two session timeouts in order to reject delayed joins.
    pub(super) fn record_departure(&mut self, group: &str, member_id: &str) {
        if let Some(group_timers) = self.timers.get_mut(group) {
            group_timers.remove(member_id);
            if group_timers.is_empty() {
                self.timers.remove(group);
            }
        }
        let elapsed = self.clock.elapsed();
        if self.departed.len() >= MAX_DEPARTED_MEMBERS {
            self.departed.retain(|_, expires_at| *expires_at > elapsed);
        }
        if self.departed.len() >= MAX_DEPARTED_MEMBERS {
            // The keys are hashes, so this forgets an arbitrary member.
            self.departed.pop_first();
        }
        self.departed.insert(departed_key(group, member_id), elapsed + 2 * self.config.session_timeout);
    }

    pub(super) fn has_left(&self, group: &str, member_id: &str) -> bool {
        let expires_at = self.departed.get(&departed_key(group, member_id));
        expires_at.is_some_and(|expires_at| *expires_at > self.clock.elapsed())
    }
}

fn departed_key(group: &str, member_id: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((group, member_id))
}

/// A member's session state. Deadlines are measured on the coordinator's [`SteppedClock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemberTimers {
    /// The highest heartbeat sequence number seen by this incarnation, or 0 if none.
    pub(super) last_sequence: u64,
    pub(super) session_timeout: Duration,
    pub(super) session_deadline: Duration,
    /// Set while the member has partitions pending revocation.
    pub(super) revocation_deadline: Option<Duration>,
}

impl MemberTimers {
    /// Returns `false` for a member that was loaded from the log, and has not sent this incarnation a heartbeat yet.
    const fn has_sent_heartbeat(&self) -> bool {
        self.last_sequence != 0
    }

    /// Returns whether the member has missed its session deadline or its revocation deadline.
    pub(super) fn is_expired(&self, elapsed: Duration) -> bool {
        self.session_deadline <= elapsed || self.revocation_deadline.is_some_and(|deadline| deadline <= elapsed)
    }
}

impl GroupCoordinatorShard {
    pub(super) fn group(&self, group: &str) -> Option<&GroupEntry> {
        self.groups.get(group)
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = (&String, &GroupEntry)> {
        self.groups.iter()
    }

    /// Iterates over `first` and the groups whose ids sort after it.
    pub(super) fn groups_from(&self, first: &str) -> impl Iterator<Item = (&String, &GroupEntry)> {
        self.groups.range::<str, _>((Bound::Included(first), Bound::Unbounded))
    }

    /// Returns the group if it uses the classic protocol. Before `start_sessions` has run, the result is built from the
    /// group's persisted record.
    pub(super) fn classic_group(&self, group: &str) -> Option<Cow<'_, ClassicGroup>> {
        if let Some(classic) = self.transient.classic.get(group) {
            return Some(Cow::Borrowed(classic));
        }
        let record = self.group(group)?.current_classic()?;
        Some(Cow::Owned(ClassicGroup::new(group, record, Duration::ZERO)))
    }

    /// Returns whether a group has members of either protocol.
    pub(super) fn has_members(&self, group: &str) -> bool {
        self.transient.classic.get(group).is_some()
            || self.group(group).is_some_and(|entry| entry.consumer_group.has_members())
    }

    /// Returns `true` while the classic join or sync that `ticket` identifies has to wait for other members.
    pub(crate) fn is_waiting(&self, group: &str, ticket: &Ticket) -> bool {
        self.transient.classic.is_waiting(group, ticket)
    }

    /// Returns `true` if the result of [`Self::is_waiting`] may have changed since the last call.
    pub(crate) fn take_wake_up(&mut self) -> bool {
        self.transient.classic.take_wake_up()
    }

    pub(crate) const fn incarnation(&self) -> Incarnation {
        self.transient.incarnation
    }

    pub(super) const fn changes_end(&self) -> Offset {
        self.changes_end
    }

    pub(crate) fn group_count(&self) -> usize {
        self.groups.len()
    }

    pub(crate) fn is_stable(&self, group: &str) -> bool {
        self.group(group).is_some_and(|entry| entry.consumer_group.state() == GroupState::Stable)
    }

    /// Makes the coordinator store the topic id with each new offset, ignore offsets whose topic id is outdated, and
    /// allow for consumers on other nodes. Must be called before the first command.
    pub(crate) const fn configure_for_cluster(&mut self) {
        self.transient.is_in_cluster = true;
        self.transient.topic_ids = TopicIds::Checked;
    }

    /// Makes the coordinator store the topic id with each new offset, as tiered storage requires. Suppose that a topic
    /// is deleted and created again. A restore from the object store can find the new topic, but not yet the tombstones
    /// for the old topic's offsets. Only the ids then show that these offsets are outdated.
    pub(crate) const fn store_topic_ids(&mut self) {
        if matches!(self.transient.topic_ids, TopicIds::Omitted) {
            self.transient.topic_ids = TopicIds::Stored;
        }
    }

    /// Returns the topic id to store with a new offset.
    pub(super) fn stored_topic_id(&self, name: &str) -> Option<TopicId> {
        match self.transient.topic_ids {
            TopicIds::Omitted => None,
            TopicIds::Stored | TopicIds::Checked => self.current_topic_id(name),
        }
    }

    pub(super) fn current_topic_id(&self, name: &str) -> Option<TopicId> {
        let resolver = self.transient.resolver.as_ref()?;
        resolver.topics().id(name)
    }

    /// Returns `None` until the coordinator has received topic metadata.
    pub(super) fn added_partitions(&self, group: &str) -> Option<AddedPartitions<'_>> {
        let entry = self.group(group);
        Some(AddedPartitions {
            offsets: entry.map(|entry| &entry.offsets),
            topics: self.transient.resolver.as_ref()?.topics(),
            has_had_members: entry.is_some_and(GroupEntry::has_had_members),
        })
    }

    /// Returns the groups that changed since the last call, so that the caller can expedite their members' heartbeats.
    pub(crate) fn take_changed_groups(&mut self) -> SortedSet<String> {
        std::mem::take(&mut self.transient.changed_groups)
    }

    /// Iterates over all members as `(group id, member id)`.
    pub(crate) fn members(&self) -> impl Iterator<Item = (&String, &String)> {
        let members = self.groups.iter().flat_map(|(group_id, group)| {
            group.consumer_group.members().map(move |(member_id, _)| (group_id, member_id))
        });
        members.chain(self.transient.classic.members())
    }

    /// Returns the state, the epoch and the number of members of a KIP-848 group.
    pub(crate) fn rebalance_progress(&self, group: &str) -> Option<(GroupState, Epoch, usize)> {
        let group = &self.group(group)?.consumer_group;
        Some((group.state(), group.epoch()?, group.members().count()))
    }

    /// Returns the members that their groups are waiting for, as of the latest command.
    pub(crate) fn awaited_members(&self) -> Vec<AwaitedMember> {
        let TransientState { clock, timers, classic, .. } = &self.transient;
        let mut awaited = Vec::new();
        for (group, group_timers) in timers {
            let Some(entry) = self.group(group) else { continue };
            for (member_id, timers) in group_timers {
                let Some(member) = entry.consumer_group.member(member_id) else { continue };
                let Some((action, deadline)) = self.awaited_action(member, timers) else { continue };
                let remaining = deadline.saturating_sub(clock.elapsed());
                awaited.push(AwaitedMember { group: group.clone(), member_id: member_id.clone(), action, remaining });
            }
        }
        for group in classic.ids().filter_map(|id| classic.get(id)) {
            awaited.extend(group.awaited_members(clock.elapsed()));
        }
        awaited
    }

    /// Returns what a KIP-848 group needs from a member, and the time at which it stops waiting.
    fn awaited_action(&self, member: &ConsumerGroupMember, timers: &MemberTimers) -> Option<(AwaitedAction, Duration)> {
        if member.has_left_temporarily() {
            return Some((AwaitedAction::Return, timers.session_deadline));
        }
        if self.has_missed_heartbeats(timers) {
            return Some((AwaitedAction::Heartbeat, timers.session_deadline));
        }
        let revocation_deadline = timers.revocation_deadline?;
        Some((AwaitedAction::Revoke, revocation_deadline))
    }

    /// Returns whether a member has sent no heartbeat for more than two heartbeat intervals. A running member sends one
    /// in every interval. The interval is the configured one, but at most a third of the member's session timeout.
    fn has_missed_heartbeats(&self, timers: &MemberTimers) -> bool {
        let heartbeat_interval = self.transient.config.heartbeat_interval.min(timers.session_timeout / 3);
        let renewed_at = timers.session_deadline.saturating_sub(timers.session_timeout);
        self.transient.clock.elapsed() > renewed_at + 2 * heartbeat_interval
    }

    /// Returns the members that ran in an earlier process of a restarted node, if `restart` proves that this process
    /// has ended. Each is a `(group id, member id)`.
    pub(crate) fn ended_members(&self, restart: &Restart) -> Vec<(&String, &String)> {
        let mut ended = Vec::new();
        for (group_id, group) in &self.groups {
            for (member_id, member) in group.consumer_group.members() {
                let process = member.details.as_ref().and_then(|details| details.process.as_ref());
                if process.is_some_and(|process| restart.proves_end_of(process)) {
                    ended.push((group_id, member_id));
                }
            }
        }
        ended
    }

    /// Returns the events that remove every member from every group, and keep the committed offsets.
    pub(crate) fn member_removals(&self, now: Timestamp) -> Vec<Event> {
        let mut events = Vec::new();
        for (group_id, group) in &self.groups {
            events.extend(group.classic_tombstone(group_id));
            if !group.consumer_group.has_members() {
                continue;
            }
            let mut staged = super::staged_group::StagedGroup::new(group_id, Some(&group.consumer_group), now);
            for (member_id, _) in group.consumer_group.members() {
                staged.remove_member(member_id);
            }
            staged.bump_group_epoch();
            events.extend(staged.into_events());
        }
        events
    }

    /// Iterates over the committed offsets of all groups.
    pub(crate) fn committed_offsets(&self) -> impl Iterator<Item = (&str, &TopicPartition, &OffsetCommit)> {
        self.groups.iter().flat_map(|(group_id, group)| {
            group.offsets.iter().map(move |(partition, committed)| (group_id.as_str(), partition, committed))
        })
    }

    /// Returns whether any group has a committed or pending offset for `topic`.
    pub(crate) fn has_offsets_for_topic(&self, topic: &str) -> bool {
        self.groups.values().any(|group| group.offsets.partitions().any(|partition| partition.topic == topic))
    }

    pub(super) fn apply_event(&mut self, context: EventContext, event: &Event) {
        let group_id = event.group_id();
        let group = self.groups.entry(group_id.clone()).or_default();
        group.last_change = context.offset;
        self.changes_end = context.offset.plus(1);
        match event {
            Event::OffsetCommit { partition, committed, .. } => {
                group.offsets.apply(context, partition, committed.as_ref());
                if committed.is_some()
                    && let Some(producer) = context.producer
                {
                    self.open_transactions.entry(producer.id).or_default().insert(group_id.clone());
                }
            }
            Event::ClassicGroup { record, .. } => group.classic.clone_from(record),
            other => {
                group.consumer_group.apply(context.offset, context.timestamp, other);
                self.transient.changed_groups.insert(group_id.clone());
            }
        }
        self.remove_if_unused(group_id);
    }

    /// Applies a transaction marker to the producer's pending offsets in all groups.
    pub(super) fn complete_transaction(
        &mut self,
        marker_offset: Offset,
        producer: ProducerIdentity,
        result: TransactionResult,
    ) {
        let Some(group_ids) = self.open_transactions.remove(&producer.id) else { return };
        for group_id in group_ids {
            if let Some(group) = self.groups.get_mut(&group_id) {
                group.offsets.end_transaction(producer.id, marker_offset, result);
                group.last_change = marker_offset;
                self.changes_end = marker_offset.plus(1);
                // Offsets that the producer wrote after the marker belong to its next transaction, and stay pending.
                if group.offsets.has_pending_from(producer.id) {
                    self.open_transactions.entry(producer.id).or_default().insert(group_id.clone());
                }
            }
            self.remove_if_unused(&group_id);
        }
    }

    fn remove_if_unused(&mut self, group_id: &str) {
        if self.groups.get(group_id).is_some_and(GroupEntry::has_no_records) {
            self.groups.remove(group_id);
        }
    }

    /// Compares the replayed state, ignoring transient state and the offsets of changes, which compaction can remove.
    #[cfg(test)]
    pub(super) fn has_same_groups(&self, other: &Self) -> bool {
        let is_same = |(left, right): (&GroupEntry, &GroupEntry)| {
            left.consumer_group == right.consumer_group
                && left.classic == right.classic
                && left.offsets == right.offsets
        };
        self.groups.keys().eq(other.groups.keys()) && self.groups.values().zip(other.groups.values()).all(is_same)
    }

    /// Starts a new incarnation after replay, giving every member the session that its record allows.
    pub(super) fn start_sessions(&mut self, now: ClockReading) {
        let transient = &mut self.transient;
        transient.clock = SteppedClock::new(now.monotonic);
        transient.incarnation = Incarnation(now);
        transient.next_tick = now.monotonic;
        transient.expiry.next_check = now.monotonic;
        transient.timers.clear();
        let records = self.groups.iter().filter_map(|(id, group)| Some((id, group.current_classic()?)));
        transient.classic = ClassicGroups::load(records);
        self.start_loaded_member_sessions();
    }

    /// Installs `config`, on which the sessions of the loaded members may depend.
    pub(super) fn configure(&mut self, config: GroupConfig) {
        self.transient.config = config;
        self.start_loaded_member_sessions();
    }

    /// Sets the deadlines of each member that has sent no heartbeat since the coordinator was loaded. Such a member may
    /// still be reading under the previous coordinator's lease, so it gets the session timeout from its record, or else
    /// the configured one.
    fn start_loaded_member_sessions(&mut self) {
        let transient = &mut self.transient;
        let elapsed = transient.clock.elapsed();
        for (group_id, group) in &self.groups {
            for (member_id, member) in group.consumer_group.members() {
                if transient.member_timers(group_id, member_id).is_some_and(MemberTimers::has_sent_heartbeat) {
                    continue;
                }
                let details = member.details.as_deref();
                let stored_timeout = details.and_then(|details| details.session_timeout);
                let session_timeout = stored_timeout.unwrap_or(transient.config.session_timeout);
                let rebalance_timeout = details.map_or(Duration::ZERO, |details| details.rebalance_timeout);
                let revocation_deadline = elapsed + rebalance_timeout.max(session_timeout);
                let timers = MemberTimers {
                    last_sequence: 0,
                    session_timeout,
                    session_deadline: elapsed + session_timeout,
                    revocation_deadline: member.is_revoking().then_some(revocation_deadline),
                };
                transient.timers.entry(group_id.clone()).or_default().insert(member_id.clone(), timers);
            }
        }
    }
}

impl Event {
    pub(super) const fn group_id(&self) -> &String {
        match self {
            Self::OffsetCommit { group, .. }
            | Self::GroupEpoch { group, .. }
            | Self::MemberMetadata { group, .. }
            | Self::TargetEpoch { group, .. }
            | Self::TargetAssignment { group, .. }
            | Self::CurrentAssignment { group, .. }
            | Self::ClassicGroup { group, .. }
            | Self::PartitionMetadataTombstone { group } => group,
        }
    }
}
