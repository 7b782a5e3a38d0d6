//! Fetches the committed offsets that the leaders on this node need to enforce retention holds. If held records are
//! deleted anyway, that is a *loss*, which is recorded for the lag monitors.
//!
//! Retention runs in periodic *passes*. Each pass ends by requesting the offsets for the next one, so no pass waits for
//! a group coordinator. If a group's offsets have not arrived, its hold covers all records.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::directory::local_topics::LocalTopics;
use crate::directory::retention_loss::{LossHistory, LossesByGroup, PassLosses, RetentionLossQueue};
use crate::error::Result;
use crate::group::client::GroupClient;
use crate::group::state_machine::CommittedOffsets;
use crate::ids::PartitionId;
use crate::node::maintenance::MAINTENANCE_INTERVAL;
use crate::node::retention_holds::{HeldGroupOffsets, HoldingGroups};
use crate::runtime::executor::{Executor, Task};
use crate::types::{TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;

/// The time for which a group's offsets remain usable after they were requested. Older offsets count as unknown,
/// because the group's offsets may have been reset to an earlier position in the meantime.
const MAX_OFFSET_AGE: Duration = Duration::from_secs(5);
const _: () = assert!(
    MAX_OFFSET_AGE.as_millis() > MAINTENANCE_INTERVAL.as_millis(),
    "the offsets would expire before the next pass"
);

/// A request for a group's offsets.
struct OffsetFetch {
    task: Task<Result<CommittedOffsets>>,
    expires_at: MonotonicTime,
}

/// Groups whose coordinators and lag monitors may be on any node.
pub(crate) struct ClusterHoldingGroups {
    topics: Arc<LocalTopics>,
    groups: Arc<GroupClient>,
    executor: Arc<Executor>,
    offset_fetches: Mutex<SortedMap<String, OffsetFetch>>,
    loss_history: Arc<LossHistory>,
}

impl ClusterHoldingGroups {
    pub(crate) fn new(
        topics: Arc<LocalTopics>,
        groups: Arc<GroupClient>,
        executor: Arc<Executor>,
        loss_history: Arc<LossHistory>,
    ) -> Self {
        Self { topics, groups, executor, offset_fetches: Mutex::default(), loss_history }
    }

    /// Requests the offsets of each group that has no request in progress.
    fn request_offsets(&self, groups: &SortedSet<&String>) {
        let deadline = self.executor.now().after(MAX_OFFSET_AGE);
        for &group in groups {
            let mut fetches = self.offset_fetches.lock();
            if fetches.contains_key(group) {
                continue;
            }
            let client = Arc::clone(&self.groups);
            let name = group.clone();
            let task = self.executor.spawn(async move {
                client.fetch_offsets_async(&name, None, /* require_stable */ false, deadline).await
            });
            fetches.insert(group.clone(), OffsetFetch { task, expires_at: deadline });
        }
    }
}

impl HoldingGroups for ClusterHoldingGroups {
    fn take_offsets(&self, _groups: &SortedSet<&String>, now: MonotonicTime) -> HeldGroupOffsets {
        let mut arrived = Vec::new();
        let mut fetches = self.offset_fetches.lock();
        fetches.retain(|_, fetch| now < fetch.expires_at);
        // Remove the finished requests, and collect the offsets of those that succeeded.
        fetches.retain(|group, fetch| {
            let Some(result) = fetch.task.try_take() else { return true };
            if let Ok(offsets) = result {
                arrived.push((group.clone(), offsets));
            }
            false
        });
        arrived.into_iter().collect()
    }

    fn finish_pass(&self, groups: &SortedSet<&String>) {
        self.request_offsets(groups);
        self.loss_history.retain_topics(|id| self.topics.get_by_id(id).is_ok());
    }

    fn report_losses(&self, topic_id: TopicId, partition: &TopicPartition, losses: LossesByGroup) {
        let pass = PassLosses { time: self.executor.now(), by_group: losses };
        self.loss_history.push(PartitionId::new(topic_id, partition.partition), pass);
    }

    /// Does nothing. In a cluster, lag monitors receive the losses with the statistics of each leader.
    fn subscribe(&self, _queue: Weak<RetentionLossQueue>) {}
}
