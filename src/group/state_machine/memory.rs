//! Estimates the memory of groups, so that a server can limit what each of its users stores.
//!
//! The estimates are generous, because they also stand for the records that repeat a string, the responses that copy
//! it, and the work of the coordinator's timers.

use std::time::Duration;

use super::classic::{ClassicGroup, ClassicGroupRecord, ClassicRequest};
use super::consumer_group::{ConsumerGroup, ConsumerGroupMember};
use super::heartbeat::members_sharing_matches;
use super::member_size::{COPIES, ENTRY_BYTES, member_bytes};
use super::protocol::{ClientHeartbeat, HeartbeatIntent};
use super::state::GroupCoordinatorShard;
use super::{OffsetAndMetadata, client_heartbeat};
use crate::types::TopicPartition;

const OFFSET_BYTES: usize = 128;

impl GroupCoordinatorShard {
    /// Returns the size of the group's committed and pending offsets, or `None` if the group does not exist.
    pub(crate) fn offsets_bytes(&self, group: &str) -> Option<usize> {
        let offsets = self.group(group)?.offsets.all();
        Some(offsets.map(|(partition, commit)| offset_bytes(group, partition, &commit.value)).sum())
    }

    /// Returns the most that a commit adds to [`Self::offsets_bytes`].
    pub(crate) fn commit_growth(
        &self,
        group: &str,
        offsets: &[(TopicPartition, OffsetAndMetadata)],
        is_transactional: bool,
    ) -> usize {
        // A transactional offset replaces nothing until its transaction commits.
        let stored = if is_transactional { None } else { self.group(group) };
        let mut growth = 0;
        for (partition, offset) in offsets {
            let replaced = stored.and_then(|entry| entry.offsets.get(partition));
            let freed = replaced.map_or(0, |commit| offset_bytes(group, partition, &commit.value));
            growth = offset_bytes(group, partition, offset).saturating_sub(freed).saturating_add(growth);
        }
        growth
    }

    /// Returns the size of the group without its offsets, or `None` if it does not exist.
    pub(crate) fn members_bytes(&self, group: &str) -> Option<usize> {
        let live_classic_bytes = self.transient.classic.get_with_pending(group).map(ClassicGroup::size);
        let Some(entry) = self.group(group) else { return live_classic_bytes };
        let stored_classic_bytes =
            entry.classic.as_ref().map_or(0, |record| ClassicGroup::new(group, record, Duration::ZERO).size());
        // Both sizes describe the same classic group. Its stored record can still list the members of an earlier
        // generation, so count the larger size.
        let mut bytes = live_classic_bytes.unwrap_or(0).max(stored_classic_bytes);
        for (id, member) in entry.consumer_group.members() {
            bytes += member.details.as_ref().map_or(0, |details| member_bytes(group, id, details));
            bytes += ENTRY_BYTES * partition_count(member);
        }
        Some(bytes)
    }

    /// Returns about the most that a request adds to [`Self::members_bytes`].
    pub(crate) fn classic_growth(&self, group: &str, request: &ClassicRequest) -> usize {
        match request {
            ClassicRequest::Join(join) => match self.transient.classic.get(group) {
                Some(classic) => classic.join_growth(join),
                None => ClassicGroup::new(group, &ClassicGroupRecord::default(), Duration::ZERO).join_growth(join),
            },
            ClassicRequest::Sync(sync) => sync.assignments.iter().map(|(_, assignment)| assignment.len()).sum(),
            _ => 0,
        }
    }

    /// Returns about the most that a heartbeat adds to [`Self::members_bytes`].
    pub(crate) fn heartbeat_growth(&mut self, heartbeat: &ClientHeartbeat) -> usize {
        let ClientHeartbeat { group, member_id, intent, .. } = heartbeat;
        if matches!(intent, HeartbeatIntent::Leave | HeartbeatIntent::LeaveTemporarily) {
            return 0;
        }
        let empty = ConsumerGroup::default();
        let consumer_group = self.group(group).map_or(&empty, |entry| &entry.consumer_group);
        let stored = consumer_group.member(member_id).and_then(|member| member.details.as_deref());
        let details = client_heartbeat::complete_details(heartbeat, stored);
        if stored == Some(&details) && consumer_group.is_target_current() {
            return 0;
        }
        let freed = stored.map_or(0, |stored| member_bytes(group, member_id, stored));
        let growth_per_member = member_bytes(group, member_id, &details).saturating_sub(freed);
        // If the member's pattern matches new topics, the members that had the same subscription store them too.
        let others = members_sharing_matches(group, consumer_group, member_id, &details);
        let growth = (1 + others.len()) * growth_per_member;

        // The heartbeat may compute a new target assignment, which adds every subscribed partition that has no owner.
        let assigned = consumer_group.members().map(|(_, member)| member.target().count()).sum();
        let members: Vec<_> = consumer_group.members().filter_map(|(_, member)| member.details.clone()).collect();
        let Some(resolver) = &mut self.transient.resolver else { return growth };
        let mut topics = resolver.resolve(&details.subscription);
        for member in members {
            topics.extend(resolver.resolve(&member.subscription));
        }
        let unassigned = resolver.partitions(&topics).count().saturating_sub(assigned);
        growth + ENTRY_BYTES * unassigned
    }
}

fn offset_bytes(group: &str, partition: &TopicPartition, offset: &OffsetAndMetadata) -> usize {
    OFFSET_BYTES + COPIES * (group.len() + partition.topic.len() + offset.metadata.len())
}

fn partition_count(member: &ConsumerGroupMember) -> usize {
    let held = member.current.as_ref().map_or(0, |current| current.assigned.count() + current.revoking.count());
    held.max(member.target().count())
}
