//! Builds the events of one command against a copy of the group. A *command* is a request to the group coordinator, and
//! an *event* is a state change that becomes a record in `__consumer_offsets`.

use std::sync::Arc;

use super::Event;
use super::assign::{self, MemberSubscription};
use super::consumer_group::ConsumerGroup;
use super::partition_set::PartitionSet;
use super::protocol::{MemberDetails, Revocation};
use super::topics::TopicResolver;
use crate::types::{Offset, Timestamp};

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

    /// Applies `event` to the copy without adding it to the staged events. The caller must later push an event with the
    /// same record key, so that the log matches the copy.
    pub(super) fn apply_unrecorded(&mut self, event: &Event) {
        // The event has no offset yet. `Offset::MAX` orders it after all existing records.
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
        let group = self.group_id();
        let member_id = member_id.to_owned();
        self.push(Event::CurrentAssignment { group: group.clone(), member_id: member_id.clone(), current: None });
        self.push(Event::TargetAssignment { group: group.clone(), member_id: member_id.clone(), partitions: None });
        self.push(Event::MemberMetadata { group, member_id, details: None });
    }

    pub(super) fn bump_group_epoch(&mut self) {
        let epoch = Some(self.consumer_group.next_epoch());
        self.push(Event::GroupEpoch { group: self.group_id(), epoch });
    }

    /// Recomputes the target assignment unless it is already at the group epoch.
    pub(super) fn update_target_assignment(&mut self, resolver: &mut TopicResolver) {
        if self.consumer_group.is_target_current() {
            return;
        }
        let mut subscriptions = Vec::new();
        for (member_id, member, details) in self.consumer_group.assignable_members() {
            subscriptions.push(member_subscription(member_id, member.target(), details, resolver));
        }
        let targets = assign::assign(self.consumer_group.assignor(), &subscriptions, resolver);
        for (subscription, target) in subscriptions.into_iter().zip(targets) {
            if target != subscription.previous_target {
                self.push(Event::TargetAssignment {
                    group: self.group_id(),
                    member_id: subscription.member_id,
                    partitions: Some(target),
                });
            }
        }
        self.push(Event::TargetEpoch { group: self.group_id(), epoch: self.consumer_group.epoch() });
    }

    /// Stages the member's next reconciliation step, if any.
    pub(super) fn reconcile(&mut self, member_id: &str, owned: Option<&PartitionSet>, revocation: Revocation) {
        let Some(next) = self.consumer_group.next_assignment(member_id, owned, revocation) else { return };
        for event in self.consumer_group.assignment_events(&self.group, member_id, next) {
            self.push(event);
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
