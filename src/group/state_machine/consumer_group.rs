//! A consumer group (KIP-848), as replayed from `__consumer_offsets`.
//!
//! Each member has three records: its metadata (the `details` field), the *target* assignment that the assignor
//! computed for it, and its *current* assignment, which moves towards the target. The records are applied one by one,
//! so a member may have only some of them.
//!
//! A member *holds* the partitions that are assigned to it, and those that it must revoke but has not released yet.

use std::sync::Arc;

use super::Event;
use super::partition_set::PartitionSet;
use super::protocol::{Assignor, Epoch, GroupState, MemberDetails, ReconciliationPhase, Revocation};
use super::reconcile::{CurrentAssignment, Presence, TargetAssignment};
use super::topics::TopicResolver;
use crate::types::{Offset, Timestamp};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::invariant::debug_invariant;

/// The persisted state of a group, excluding its offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ConsumerGroup {
    /// `None` if the group has never had a member.
    epoch: Option<Epoch>,
    /// Time of the last epoch bump. For an empty group, this is when the last member left.
    epoch_timestamp: Option<Timestamp>,
    /// The group epoch that the target assignment was computed for.
    target_epoch: Option<Epoch>,
    members: SortedMap<String, ConsumerGroupMember>,
    /// Maps each instance id to the member id of its owner. If several members have the same instance id, the owner is
    /// the one with the latest metadata record.
    static_members: SortedMap<String, String>,
}

/// The persisted state of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ConsumerGroupMember {
    /// `None` only if the metadata record is corrupt. Such a member is excluded from assignment.
    pub(super) details: Option<Arc<MemberDetails>>,
    /// The log offset of the metadata record.
    details_offset: Offset,
    target: Option<PartitionSet>,
    pub(super) current: Option<CurrentAssignment>,
}

impl ConsumerGroupMember {
    fn has_no_records(&self) -> bool {
        self.details.is_none() && self.target.is_none() && self.current.is_none()
    }

    pub(super) fn target(&self) -> PartitionSet {
        self.target.clone().unwrap_or_default()
    }

    pub(super) fn with_assignment(&self, current: CurrentAssignment) -> Self {
        Self { current: Some(current), ..self.clone() }
    }

    pub(super) fn instance_id(&self) -> Option<&String> {
        self.details.as_ref()?.instance_id.as_ref()
    }

    pub(super) fn has_left_temporarily(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.presence == Presence::TemporarilyLeft)
    }

    pub(super) fn is_revoking(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.phase == ReconciliationPhase::Unrevoked)
    }

    /// Returns whether the member has reached the target assignment of `target_epoch`, or has left temporarily.
    fn is_reconciled_to(&self, target_epoch: Epoch) -> bool {
        self.has_left_temporarily()
            || self.current.as_ref().is_some_and(|current| current.is_reconciled_to(target_epoch))
    }

    /// Returns whether any partition is assigned or pending revocation.
    pub(super) fn holds_partitions(&self) -> bool {
        self.current.as_ref().is_some_and(|current| !current.assigned.is_empty() || !current.revoking.is_empty())
    }
}

impl ConsumerGroup {
    pub(super) fn has_no_records(&self) -> bool {
        self.epoch.is_none() && self.target_epoch.is_none() && self.members.is_empty()
    }

    /// Returns the group epoch, or `None` if the group has never had a member.
    pub(super) const fn epoch(&self) -> Option<Epoch> {
        self.epoch
    }

    /// Returns a group epoch that makes the target assignment outdated.
    pub(super) fn next_epoch(&self) -> Epoch {
        // The target epoch is the higher one if corruption has destroyed the latest record of the group epoch.
        let group_epoch = self.epoch.unwrap_or_default();
        let target_epoch = self.target_epoch.unwrap_or_default();
        group_epoch.max(target_epoch).next()
    }

    pub(super) const fn epoch_timestamp(&self) -> Option<Timestamp> {
        self.epoch_timestamp
    }

    pub(super) const fn target_epoch(&self) -> Option<Epoch> {
        self.target_epoch
    }

    /// Returns whether the target assignment was computed for the current group epoch.
    pub(super) fn is_target_current(&self) -> bool {
        self.target_epoch == self.epoch
    }

    pub(super) fn member(&self, member_id: &str) -> Option<&ConsumerGroupMember> {
        self.members.get(member_id)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (&String, &ConsumerGroupMember)> {
        self.members.iter()
    }

    /// Returns the id of the member that owns `instance_id`.
    pub(super) fn instance_owner(&self, instance_id: &str) -> Option<&String> {
        self.static_members.get(instance_id)
    }

    /// Returns whether another member has taken over this member's instance id.
    pub(super) fn is_replaced(&self, member_id: &str) -> bool {
        let Some(member) = self.members.get(member_id) else { return false };
        let Some(instance_id) = member.instance_id() else { return false };
        self.instance_owner(instance_id).is_some_and(|owner| owner != member_id)
    }

    /// Returns the members that have metadata and whose instance id has not been taken over by another member.
    pub(super) fn assignable_members(
        &self,
    ) -> impl Iterator<Item = (&String, &ConsumerGroupMember, &Arc<MemberDetails>)> {
        let members = self.members.iter().filter(|(member_id, _)| !self.is_replaced(member_id));
        members.filter_map(|(member_id, member)| Some((member_id, member, member.details.as_ref()?)))
    }

    pub(super) fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Returns the assignor that most members prefer, or the default on a tie.
    pub(super) fn assignor(&self) -> Assignor {
        if self.votes_for(Assignor::Range) > self.votes_for(Assignor::Uniform) {
            Assignor::Range
        } else {
            Assignor::Uniform
        }
    }

    /// Returns the number of members that prefer `assignor`.
    fn votes_for(&self, assignor: Assignor) -> usize {
        let mut votes = 0;
        for (.., details) in self.assignable_members() {
            if details.assignor == Some(assignor) {
                votes += 1;
            }
        }
        votes
    }

    pub(super) fn state(&self) -> GroupState {
        if !self.has_members() {
            return GroupState::Empty;
        }
        let Some(target_epoch) = self.target_epoch else { return GroupState::Assigning };
        if !self.is_target_current() {
            return GroupState::Assigning;
        }
        let is_reconciled = self.members.values().all(|member| member.is_reconciled_to(target_epoch));
        if is_reconciled { GroupState::Stable } else { GroupState::Reconciling }
    }

    /// Returns the member's assignment after one step towards its target, or `None` if nothing changes. `owned` holds
    /// the partitions that the member has reported as its own. If it is `None`, the member releases nothing.
    pub(super) fn next_assignment(
        &self,
        member_id: &str,
        owned: Option<&PartitionSet>,
        revocation: Revocation,
    ) -> Option<CurrentAssignment> {
        let member = self.members.get(member_id)?;
        let current = member.current.as_ref()?;
        let partitions = member.target();
        let target = TargetAssignment { epoch: self.target_epoch.unwrap_or_default(), partitions: &partitions };
        let next =
            current.reconcile(target, owned, revocation, |candidates| self.free_partitions(member_id, candidates))?;
        // Corrupt records can leave a partition with two owners, so check only those that this step adds.
        debug_invariant!(
            !self.is_held_by_others(member_id, &next.assigned.difference(&current.assigned)),
            "a member receives only partitions that no other member holds: {next:?}"
        );
        Some(next)
    }

    /// Returns the events that give a member the assignment `next`.
    ///
    /// A member's epoch advances each time that it releases revoked partitions, and must not pass the group epoch. If
    /// the member has reached the group epoch and still has partitions to release, the group epoch therefore advances
    /// by one for each of them. For example, if both epochs are 5 and three partitions are left, the group epoch
    /// becomes 8. The other members then change their epochs once, instead of three times.
    pub(super) fn assignment_events(&self, group: &str, member_id: &str, next: CurrentAssignment) -> Vec<Event> {
        let mut events = Vec::new();
        if let Some(member_epoch) = next.epoch()
            && !next.revoking.is_empty()
            && member_epoch >= self.epoch.unwrap_or_default()
        {
            let epoch = member_epoch.plus(next.revoking.count()).max(self.next_epoch());
            events.push(Event::GroupEpoch { group: group.to_owned(), epoch: Some(epoch) });
        }
        let member_id = member_id.to_owned();
        events.push(Event::CurrentAssignment { group: group.to_owned(), member_id, current: Some(next) });
        events
    }

    /// Returns the tombstones that delete the group, excluding those for its members and offsets.
    pub(super) fn tombstones(&self, group: &str) -> Vec<Event> {
        if self.epoch().is_none() && self.target_epoch().is_none() {
            return Vec::new();
        }
        vec![
            Event::TargetEpoch { group: group.to_owned(), epoch: None },
            Event::PartitionMetadataTombstone { group: group.to_owned() },
            Event::GroupEpoch { group: group.to_owned(), epoch: None },
        ]
    }

    /// Returns the names of the topics that any member subscribes to. Topics that match only a pattern are included if
    /// `resolver` is given.
    pub(super) fn subscribed_topics(&self, resolver: Option<&mut TopicResolver>) -> SortedSet<String> {
        let mut names: SortedSet<String> = SortedSet::new();
        for (.., details) in self.assignable_members() {
            names.extend(details.subscription.topics.iter().cloned());
        }
        if let Some(resolver) = resolver {
            for (.., details) in self.assignable_members() {
                let topics = resolver.resolve(&details.subscription);
                names.extend(topics.iter().filter_map(|id| resolver.name(*id)).map(ToOwned::to_owned));
            }
        }
        names
    }

    /// Returns the subset of `candidates` that no other member holds.
    fn free_partitions(&self, member_id: &str, candidates: &PartitionSet) -> PartitionSet {
        let mut free = candidates.clone();
        for (other_id, other) in &self.members {
            if other_id != member_id
                && let Some(current) = &other.current
                && current.holds_any(candidates)
            {
                free = free.difference(&current.assigned).difference(&current.revoking);
            }
        }
        free
    }

    fn is_held_by_others(&self, member_id: &str, partitions: &PartitionSet) -> bool {
        let others = self.members.iter().filter(|(other_id, _)| *other_id != member_id);
        others.filter_map(|(_, other)| other.current.as_ref()).any(|current| current.holds_any(partitions))
    }

    /// Applies a membership event. Offset commits are ignored.
    pub(super) fn apply(&mut self, offset: Offset, timestamp: Option<Timestamp>, event: &Event) {
        match event {
            Event::GroupEpoch { epoch, .. } => {
                self.epoch = *epoch;
                self.epoch_timestamp = if epoch.is_some() { timestamp } else { None };
            }
            Event::TargetEpoch { epoch, .. } => self.target_epoch = *epoch,
            Event::MemberMetadata { member_id, details, .. } => self.apply_details(offset, member_id, details.as_ref()),
            Event::TargetAssignment { member_id, partitions, .. } => {
                self.update_member(member_id, |member| member.target.clone_from(partitions));
            }
            Event::CurrentAssignment { member_id, current, .. } => {
                self.update_member(member_id, |member| member.current.clone_from(current));
            }
            Event::OffsetCommit { .. } | Event::ClassicGroup { .. } | Event::PartitionMetadataTombstone { .. } => {}
        }
    }

    fn apply_details(&mut self, offset: Offset, member_id: &str, details: Option<&Arc<MemberDetails>>) {
        let old_instance_id = self.members.get(member_id).and_then(ConsumerGroupMember::instance_id).cloned();
        self.update_member(member_id, |member| {
            member.details = details.cloned();
            member.details_offset = if details.is_some() { offset } else { Offset::ZERO };
        });
        let new_instance_id = details.and_then(|details| details.instance_id.clone());
        if let Some(instance_id) = old_instance_id {
            self.update_instance_owner(instance_id);
        }
        if let Some(instance_id) = new_instance_id {
            self.update_instance_owner(instance_id);
        }
    }

    /// Gives `instance_id` to the member that took it last, or forgets it if no member has it.
    fn update_instance_owner(&mut self, instance_id: String) {
        let members = self.members.iter().filter(|(_, member)| member.instance_id() == Some(&instance_id));
        let latest = members.max_by_key(|(_, member)| member.details_offset);
        if let Some((member_id, _)) = latest {
            self.static_members.insert(instance_id, member_id.clone());
        } else {
            self.static_members.remove(&instance_id);
        }
    }

    fn update_member(&mut self, member_id: &str, update: impl FnOnce(&mut ConsumerGroupMember)) {
        let member = self.members.entry(member_id.to_owned()).or_default();
        update(member);
        if member.has_no_records() {
            self.members.remove(member_id);
        }
    }
}
