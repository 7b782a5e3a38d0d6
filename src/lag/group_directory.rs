//! Finds out which groups have changed since a monitor's previous check, without visiting the others.
//!
//! Each partition of the offsets topic has a coordinator. Given an offset of that partition, it lists the groups that
//! have members or have changed since then, and reports the total number of its groups. It does not list deleted
//! groups.

use std::sync::Arc;

use super::settings::MonitorSettings;
use crate::clock::MonotonicTime;
use crate::coordinator::runtime::shard_index;
use crate::directory::local_topics::Topic;
use crate::error::Result;
use crate::group::client::GroupClient;
use crate::group::state_machine::{GroupSummary, Incarnation};
use crate::node::Node;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::runtime::executor::{BoxFuture, join_all};
use crate::types::Offset;
use crate::util::collections::SortedSet;

/// The groups that exist, by partition of the offsets topic.
#[derive(Debug, Default)]
pub(super) struct GroupDirectory {
    partitions: Vec<ListedPartition>,
    /// The number of groups, if the latest update has reached every coordinator.
    total: Option<usize>,
}

#[derive(Debug, Default)]
pub(super) struct GroupChanges {
    /// The groups that have members or may have changed, each with its partition of the offsets topic.
    pub(super) changed: Vec<(u32, GroupSummary)>,
    pub(super) deleted: Vec<String>,
}

impl GroupDirectory {
    /// Asks the coordinators of the monitored groups for their changes. The changes of a coordinator that does not
    /// respond are returned by a later call.
    pub(super) async fn update(&mut self, node: &Node, settings: &MonitorSettings) -> GroupChanges {
        self.total = None;
        for partition in &mut self.partitions {
            partition.is_current = false;
        }
        let deadline = node.partitions().deadline(RetryPolicy::BestEffort);
        match node.groups().local_coordinator().runtime().existing_state_topic(deadline).await {
            Ok(Some(topic)) => return self.update_partitions(node.groups(), &topic, settings, deadline).await,
            Ok(None) => self.total = Some(0),
            // The next check tries again.
            Err(_) => {}
        }
        GroupChanges::default()
    }

    async fn update_partitions(
        &mut self,
        client: &GroupClient,
        topic: &Arc<Topic>,
        settings: &MonitorSettings,
        deadline: MonotonicTime,
    ) -> GroupChanges {
        let count = topic.routes.len();
        self.partitions.resize_with(count, ListedPartition::default);
        let indexes: SortedSet<u32> = match &settings.groups {
            Some(groups) => groups.iter().map(|group| shard_index(group, count)).collect(),
            None => (0..topic.partition_count()).collect(),
        };
        let mut updates: Vec<BoxFuture<'_, _>> = Vec::new();
        for (index, partition) in (0..).zip(&mut self.partitions) {
            if indexes.contains(&index) {
                updates.push(Box::pin(partition.update(client, topic, index, deadline)));
            }
        }
        let mut changes = GroupChanges::default();
        for partition_changes in join_all(updates).await.into_iter().flatten() {
            changes.changed.extend(partition_changes.changed);
            changes.deleted.extend(partition_changes.deleted);
        }
        if self.partitions.iter().all(|partition| partition.is_current) {
            self.total = Some(self.partitions.iter().map(|partition| partition.groups.len()).sum());
        }
        changes
    }

    /// Returns whether the latest update has reached the coordinator of a partition of the offsets topic.
    pub(super) fn is_current(&self, index: u32) -> bool {
        self.partitions.get(index as usize).is_some_and(|partition| partition.is_current)
    }

    pub(super) const fn total(&self) -> Option<usize> {
        self.total
    }
}

/// What the latest list from one coordinator has shown.
#[derive(Debug, Default)]
struct ListedPartition {
    groups: SortedSet<String>,
    /// Identifies the load of the coordinator that sent the list.
    incarnation: Incarnation,
    /// The offset from which to ask for the next changes.
    end: Offset,
    /// Whether the latest update has reached the coordinator.
    is_current: bool,
}

impl ListedPartition {
    async fn update(
        &mut self,
        client: &GroupClient,
        topic: &Topic,
        index: u32,
        deadline: MonotonicTime,
    ) -> Result<GroupChanges> {
        let mut list = client.list_partition(topic, index, self.end, deadline).await?;
        // If the coordinator was reloaded, its partition may have been truncated, so changes can lie below `self.end`.
        // List all groups then, unless this list already has them all.
        if list.incarnation != self.incarnation && list.groups.len() < list.total {
            list = client.list_partition(topic, index, Offset::ZERO, deadline).await?;
        }
        // Detect deletions by counting. Every new group is in the list. So if 10 groups were known and 2 are new, a
        // total below 12 means that some were deleted, and a full list shows which.
        let new_count = list.groups.iter().filter(|summary| !self.groups.contains(&summary.group)).count();
        let mut deleted = Vec::new();
        if list.total < self.groups.len() + new_count {
            let all = client.list_partition(topic, index, Offset::ZERO, deadline).await?;
            let existing: SortedSet<_> = all.groups.into_iter().map(|summary| summary.group).collect();
            deleted = self.groups.difference(&existing).cloned().collect();
        }

        for group in &deleted {
            self.groups.remove(group);
        }
        let mut changed = Vec::new();
        for summary in list.groups {
            self.groups.insert(summary.group.clone());
            changed.push((index, summary));
        }
        self.incarnation = list.incarnation;
        self.end = list.end;
        self.is_current = true;
        Ok(GroupChanges { changed, deleted })
    }
}
