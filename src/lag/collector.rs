//! Collects the inputs for lag computation from the group coordinators and the partition leaders.
//!
//! A coordinator supplies a group's committed offset. The leader then *locates* that offset: it reports the bounds of
//! the log and the number of bytes after the offset. The group's *resume offset* is its committed offset, adjusted for
//! truncated and deleted records.

use super::compute::{LagInputs, RetentionLimits, resume_offset};
use crate::clock::MonotonicTime;
use crate::directory::local_topics::{Topic, Topics};
use crate::error::{Error, OtherError, Result};
use crate::group::state_machine::{Command, CommittedOffsets, OffsetAndMetadata, Reply};
use crate::node::Node;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::node::fetch::read_service::{LeaderStats, LocateSpec, PartitionQuery};
use crate::node::retention_holds::HeldGroupOffsets;
use crate::runtime::executor::join_all;
use crate::types::{Offset, Timestamp, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

/// Caches each group's resume offset and the timestamp of its next unread record, so that the record is not read again
/// on every check. The keys are the group, topic and partition.
pub(super) type TimestampCache = SortedMap<(String, TopicId, u32), CachedTimestamp>;

#[derive(Debug)]
pub(super) struct CachedTimestamp {
    resume_offset: Offset,
    timestamp: Timestamp,
}

/// A group and a partition for which to compute lag.
pub(super) struct LagTarget<'a> {
    group: &'a str,
    topic: &'a Topic,
    partition: &'a TopicPartition,
    committed: Option<&'a OffsetAndMetadata>,
}

impl<'a> LagTarget<'a> {
    /// Returns `None` if the partition does not exist.
    pub(super) fn new(
        topics: &'a Topics,
        group: &'a str,
        partition: &'a TopicPartition,
        committed: Option<&'a OffsetAndMetadata>,
    ) -> Option<Self> {
        let topic = topics.get(partition.topic.as_str())?;
        let partition_exists = topic.route(partition.partition).is_ok();
        if partition_exists { Some(Self { group, topic, partition, committed }) } else { None }
    }

    /// Builds the query that asks the leader to locate the committed offset. The result is `LeaderStats::location`.
    pub(super) fn query(&self, cache: &TimestampCache) -> PartitionQuery<Option<LocateSpec>> {
        let spec = LocateSpec {
            offset: self.committed.map_or(Offset::ZERO, |commit| commit.offset),
            last_epoch: self.committed.and_then(|commit| commit.leader_epoch),
            cached_offset: cache.get(&self.cache_key()).map(|cached| cached.resume_offset),
            lists_segments: false,
        };
        PartitionQuery::new(self.topic.id, self.partition.partition, Some(spec))
    }

    /// Builds the lag inputs from the leader's response to [`Self::query`].
    /// `holds` has the committed offsets of the groups with a retention hold.
    pub(super) fn inputs(&self, response: &LeaderStats, holds: &HeldGroupOffsets, cache: &TimestampCache) -> LagInputs {
        let committed = self.committed.map(|commit| commit.offset);
        let mut location = response.location;
        let position = resume_offset(committed, &location);
        location.next_timestamp = match cache.get(&self.cache_key()) {
            Some(cached) if cached.resume_offset == position => Some(cached.timestamp),
            _ => location.next_timestamp,
        };
        let limits = RetentionLimits::new(&self.topic.config, self.group, self.is_held(holds, position));
        LagInputs { partition: self.partition.clone(), committed, location, limits }
    }

    /// Caches the timestamp in `inputs`. An absent timestamp is not cached, because a record may be appended later.
    pub(super) fn cache_timestamp(&self, inputs: &LagInputs, cache: &mut TimestampCache) {
        if let Some(timestamp) = inputs.location.next_timestamp {
            let resume_offset = resume_offset(inputs.committed, &inputs.location);
            cache.insert(self.cache_key(), CachedTimestamp { resume_offset, timestamp });
        }
    }

    fn cache_key(&self) -> (String, TopicId, u32) {
        (self.group.to_owned(), self.topic.id, self.partition.partition)
    }

    /// Returns `true` if a hold protects the record at `position`, because a group listed in the hold has not consumed
    /// the record yet.
    fn is_held(&self, holds: &HeldGroupOffsets, position: Offset) -> bool {
        let Some(progress) = holds.progress(self.topic, self.partition) else { return false };
        match progress.committed {
            Some(committed) => committed.lowest <= position,
            // The offset of one of the groups is unknown, so all records are protected.
            None => true,
        }
    }
}

/// Returns the inputs of each target whose topic still exists. Waits for unavailable leaders.
pub(super) async fn collect(node: &Node, targets: &[LagTarget<'_>], deadline: MonotonicTime) -> Result<Vec<LagInputs>> {
    let holds = fetch_holds(node, targets).await;
    let cache = TimestampCache::new();
    let queries: Vec<_> = targets.iter().map(|target| target.query(&cache)).collect();
    let responses = node.partitions().stats(&queries, RetryPolicy::Until(deadline)).await;
    let mut inputs = Vec::new();
    for (target, response) in targets.iter().zip(responses) {
        match response {
            Ok(stats) => inputs.push(target.inputs(&stats, &holds, &cache)),
            // The topic was deleted during the query.
            Err(Error::Other(OtherError::UnknownTopicId { .. }))
                if node.local_topics().get_by_id(target.topic.id).is_err() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(inputs)
}

/// Fetches the offsets of the groups that have a retention hold on the targets' topics.
pub(super) async fn fetch_holds(node: &Node, targets: &[LagTarget<'_>]) -> HeldGroupOffsets {
    let mut groups = SortedSet::new();
    for target in targets {
        groups.extend(target.topic.config.partition.retention.held_groups.iter().cloned());
    }
    fetch_offsets(node, &groups).await.into_iter().collect()
}

/// Fetches the committed offsets of several groups at once, omitting the groups that are unavailable. An
/// offset can belong to another topic of the same name, so the caller must check the topic ids.
pub(super) async fn fetch_offsets(node: &Node, groups: &SortedSet<String>) -> Vec<(String, CommittedOffsets)> {
    let deadline = node.partitions().deadline(RetryPolicy::BestEffort);
    let mut fetches = Vec::new();
    for group in groups {
        let fetch = Command::FetchOffsets { group: group.clone(), partitions: None, require_stable: false };
        fetches.push(node.groups().send(fetch.into(), deadline));
    }
    let results = join_all(fetches).await;
    let mut available = Vec::new();
    for (group, result) in groups.iter().zip(results) {
        if let Ok(offsets) = result.and_then(Reply::into_offsets) {
            available.push((group.clone(), offsets));
        }
    }
    available
}
