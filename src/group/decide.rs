//! Turns a command into events and a response, or an error. Only transient state is modified here.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::assign::{self, MemberSubscription};
use super::consumer_group::ConsumerGroup;
use super::partition_set::PartitionSet;
use super::protocol::{Epoch, GroupSnapshot, GroupSummary, MemberDescription, MemberDetails};
use super::state::GroupCoordinatorShard;
use super::topics::TopicResolver;
use super::{Command, Event, Reply, UnusedRecord, commits, expire, heartbeat, sweep};
use crate::clock::ClockReading;
use crate::config::GroupConfig;
use crate::error::{Error, Result};
use crate::types::{Offset, Timestamp};

pub(super) type CommandResult = Result<(Vec<Event>, Reply)>;

/// Maximum length of a string in Kafka's non-flexible encoding.
const MAX_NAME_BYTES: usize = i16::MAX as usize;

pub(super) fn decide(state: &mut GroupCoordinatorShard, now: ClockReading, command: Command) -> CommandResult {
    match command {
        Command::Heartbeat(request) => heartbeat::decide(state, now, *request),
        Command::CommitOffsets { group, member, offsets, producer: _ } => {
            commits::commit(state, now, &group, member.as_ref(), offsets)
        }
        Command::FetchOffsets { group, partitions, require_stable } => {
            commits::fetch(state, &group, partitions, require_stable)
        }
        Command::ResetOffsets { group, offsets } => commits::reset(state, now, &group, offsets),
        Command::DeleteOffsets { group, partitions } => commits::delete_offsets(state, &group, &partitions),
        Command::DeleteGroup { group } => commits::delete_group(state, &group),
        Command::Describe { group } => describe(state, group),
        Command::List => Ok((Vec::new(), list(state))),
        Command::UpdateTopics(topics) => Ok((sweep::update_topics(state, now, topics), Reply::Done)),
        Command::DeleteTopicOffsets { topic } => Ok((sweep::delete_topic_offsets(state, now, topic), Reply::Done)),
        Command::Configure(config) => {
            configure(state, config);
            Ok((Vec::new(), Reply::Done))
        }
        Command::Tick => Ok((sweep::tick(state, now), Reply::Done)),
        Command::Expire => Ok((expire::expire(state, now), Reply::Done)),
    }
}

/// Stages the events of one group. Each is applied to a copy of the group, so later events can depend on it.
#[derive(Debug)]
pub(super) struct StagedGroup {
    group: String,
    timestamp: Timestamp,
    pub(super) consumer_group: ConsumerGroup,
    events: Vec<Event>,
}

impl StagedGroup {
    pub(super) fn new(group: &str, consumer_group: Option<&ConsumerGroup>, timestamp: Timestamp) -> Self {
        Self {
            group: group.to_owned(),
            timestamp,
            consumer_group: consumer_group.cloned().unwrap_or_default(),
            events: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, event: Event) {
        self.apply_unrecorded(&event);
        self.events.push(event);
    }

    /// Applies `event` to the copy without recording it. A later event for the same key must follow.
    pub(super) fn apply_unrecorded(&mut self, event: &Event) {
        // The event will be appended after all existing records.
        self.consumer_group.apply(Offset::MAX, Some(self.timestamp), event);
    }

    /// Returns whether a member has joined or its current assignment has changed.
    pub(super) fn has_assignment_change(&self) -> bool {
        self.events.iter().any(|event| matches!(event, Event::CurrentAssignment { current: Some(_), .. }))
    }

    pub(super) fn into_events(self) -> Vec<Event> {
        self.events
    }

    pub(super) fn group_id(&self) -> String {
        self.group.clone()
    }

    /// Stages tombstones for all of the member's records.
    pub(super) fn remove_member(&mut self, member_id: &str) {
        let (group, member_id) = (self.group_id(), member_id.to_owned());
        self.push(Event::CurrentAssignment { group: group.clone(), member_id: member_id.clone(), current: None });
        self.push(Event::TargetAssignment { group: group.clone(), member_id: member_id.clone(), partitions: None });
        self.push(Event::MemberMetadata { group, member_id, details: None });
    }

    pub(super) fn bump_group_epoch(&mut self) {
        let epoch = Some(self.consumer_group.epoch().unwrap_or_default().next());
        self.push(Event::GroupEpoch { group: self.group_id(), epoch });
    }

    /// Recomputes the target assignment unless it is already at the group epoch.
    pub(super) fn update_target_assignment(&mut self, resolver: &mut TopicResolver) {
        if self.consumer_group.is_target_current() {
            return;
        }
        let subscriptions: Vec<_> = self
            .consumer_group
            .assignable_members()
            .map(|(member_id, member, details)| member_subscription(member_id, member.target(), details, resolver))
            .collect();
        let targets = assign::assign(self.consumer_group.assignor(), &subscriptions, resolver);
        for (subscription, target) in subscriptions.into_iter().zip(targets) {
            if target != subscription.previous_target {
                let (member_id, partitions) = (subscription.member_id, Some(target));
                self.push(Event::TargetAssignment { group: self.group_id(), member_id, partitions });
            }
        }
        self.push(Event::TargetEpoch { group: self.group_id(), epoch: self.consumer_group.epoch() });
    }

    /// Stages the member's next reconciliation step, if any.
    pub(super) fn reconcile(&mut self, member_id: &str, owned: Option<&PartitionSet>) {
        if let Some(current) = self.consumer_group.next_assignment(member_id, owned) {
            self.push(Event::CurrentAssignment {
                group: self.group_id(),
                member_id: member_id.to_owned(),
                current: Some(current),
            });
        }
    }
}

fn member_subscription(
    member_id: &str,
    previous_target: PartitionSet,
    details: &Arc<MemberDetails>,
    resolver: &mut TopicResolver,
) -> MemberSubscription {
    MemberSubscription {
        member_id: member_id.to_owned(),
        instance_id: details.instance_id.clone(),
        rack: details.rack.clone(),
        topics: resolver.resolve(&details.subscription),
        previous_target,
    }
}

/// Returns the tombstones that delete a group, excluding those for its members and offsets.
pub(super) fn group_tombstones(group: &str, consumer_group: &ConsumerGroup) -> Vec<Event> {
    let group = || group.to_owned();
    if consumer_group.epoch().is_none() && consumer_group.target_epoch().is_none() {
        return vec![Event::UnusedRecordTombstone { group: group(), record_type: UnusedRecord::ClassicGroup }];
    }
    vec![
        Event::TargetEpoch { group: group(), epoch: None },
        Event::UnusedRecordTombstone { group: group(), record_type: UnusedRecord::PartitionMetadata },
        Event::GroupEpoch { group: group(), epoch: None },
    ]
}

/// Returns the names of the topics that any member subscribes to.
pub(super) fn subscribed_topics(
    consumer_group: &ConsumerGroup,
    resolver: Option<&mut TopicResolver>,
) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = BTreeSet::new();
    names.extend(
        consumer_group.assignable_members().flat_map(|(.., details)| details.subscription.topics.iter().cloned()),
    );
    if let Some(resolver) = resolver {
        for (.., details) in consumer_group.assignable_members() {
            let topics = resolver.resolve(&details.subscription);
            names.extend(topics.iter().filter_map(|id| resolver.name(*id)).map(ToOwned::to_owned));
        }
    }
    names
}

pub(super) fn check_name(name: &str, empty_reason: &'static str, too_long_reason: &'static str) -> Result<()> {
    let invalid = |reason| Err(Error::InvalidName { name: name.to_owned(), reason });
    match name.len() {
        0 => invalid(empty_reason),
        length if length > MAX_NAME_BYTES => invalid(too_long_reason),
        _ => Ok(()),
    }
}

/// Checks that `group` is a valid group id.
pub(crate) fn check_group_id(group: &str) -> Result<()> {
    check_name(group, "group id must not be empty", "group id must not exceed 32,767 bytes")
}

/// Installs `config` and restarts the sessions of members that have sent no heartbeat since loading.
fn configure(state: &mut GroupCoordinatorShard, config: GroupConfig) {
    state.transient.config = config;
    let member_timers = state.transient.timers.values_mut().flat_map(|member_timers| member_timers.values_mut());
    let elapsed = state.transient.clock.elapsed();
    for timers in member_timers.filter(|timers| timers.last_sequence == 0) {
        timers.session_timeout = config.session_timeout;
        timers.session_deadline = elapsed + config.session_timeout;
        timers.revocation_deadline = timers.revocation_deadline.map(|deadline| deadline.max(timers.session_deadline));
    }
}

fn describe(state: &GroupCoordinatorShard, group: String) -> CommandResult {
    let Some(entry) = state.group(&group) else { return Err(Error::UnknownGroup { group }) };
    let consumer_group = &entry.consumer_group;
    let members = consumer_group.members().map(|(member_id, member)| {
        let current = member.current.clone();
        MemberDescription {
            member_id: member_id.clone(),
            details: member.details.as_deref().cloned(),
            epoch: current.as_ref().and_then(super::CurrentAssignment::epoch),
            phase: current.as_ref().map(|current| current.phase).unwrap_or_default(),
            is_replaced: consumer_group.is_replaced(member_id),
            assigned: current.as_ref().map(|current| current.assigned.clone()).unwrap_or_default(),
            revoking: current.map(|current| current.revoking).unwrap_or_default(),
            target: member.target(),
        }
    });
    let description = GroupSnapshot {
        state: consumer_group.state(),
        epoch: consumer_group.epoch().unwrap_or_default(),
        target_epoch: consumer_group.target_epoch().unwrap_or_default(),
        assignor: consumer_group.assignor(),
        members: members.collect(),
        group,
    };
    Ok((Vec::new(), Reply::Description(Box::new(description))))
}

fn list(state: &GroupCoordinatorShard) -> Reply {
    let summarize = |(group, entry): (&String, &super::state::GroupEntry)| GroupSummary {
        group: group.clone(),
        state: entry.consumer_group.state(),
    };
    Reply::Groups(state.groups().map(summarize).collect())
}

pub(super) const fn raw_epoch(epoch: Epoch) -> u32 {
    epoch.0
}
