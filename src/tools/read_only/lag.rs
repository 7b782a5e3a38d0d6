//! Computes lag for a log that is open read-only, using only its files. Each query also records a sample for the
//! produce and consume rates.

use crate::clock::ClockReading;
use crate::error::Result;
use crate::lag::GroupLag;
use crate::lag::compute::{LagInputs, RetentionLimits, aggregate_group_lag, resume_offset, sample_partition_lag};
use crate::lag::sampler::{QUERY_RATE_WINDOW, RateSampler};
use crate::partition::ReadOnlyPartition;
use crate::tools::read_only::stored_log::{StoredLog, StoredTopic};
use crate::types::{LeaderEpoch, Offset, TopicId, TopicPartition};
use crate::util::collections::{Entry, SortedMap};

/// A group's progress in one partition.
pub(crate) struct StoredProgress {
    pub(crate) partition: TopicPartition,
    pub(crate) committed: Option<Offset>,
    /// The leader epoch that was stored with the committed offset.
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    /// If the topic uses `Retention::hold_for_groups`, the lowest committed offset of the listed groups. Records from
    /// this offset on are kept past the retention limits.
    pub(crate) held_from: Option<Offset>,
}

/// The state that a read-only log keeps between lag queries.
#[derive(Debug)]
pub(crate) struct StoredLag {
    sampler: RateSampler,
    partitions: SortedMap<(TopicPartition, TopicId), ReadOnlyPartition>,
}

impl StoredLag {
    pub(crate) fn new() -> Self {
        Self { sampler: RateSampler::new(QUERY_RATE_WINDOW), partitions: SortedMap::new() }
    }

    /// Returns the group's lag in the partitions of `progress`. Skips partitions that are not in the log directory.
    pub(crate) fn group_lag(
        &mut self,
        log: &StoredLog,
        topics: &SortedMap<String, StoredTopic>,
        group: &str,
        progress: Vec<StoredProgress>,
        now: ClockReading,
    ) -> Result<GroupLag> {
        self.partitions.retain(|(name, id), _| find_topic(topics, name).is_some_and(|topic| topic.id == *id));
        self.sampler.prune(now.monotonic);
        let mut lags = Vec::new();
        for StoredProgress { partition, committed, leader_epoch, held_from } in progress {
            let Some(topic) = find_topic(topics, &partition) else { continue };
            let reader = match self.partitions.entry((partition.clone(), topic.id)) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(log.partition(topic, partition.partition)?),
            };
            let location = reader.locate(committed.unwrap_or_default(), leader_epoch)?;
            let is_held = held_from.is_some_and(|offset| offset <= resume_offset(committed, &location));
            let limits = RetentionLimits::new(&topic.config, group, is_held);
            let inputs = LagInputs { partition, committed, location, limits };
            lags.push(sample_partition_lag(&mut self.sampler, group, &inputs, reader.appended_bytes(), now));
        }
        Ok(aggregate_group_lag(group, lags))
    }
}

/// Returns the topic of `partition`, or `None` if that partition is not in the log directory.
fn find_topic<'a>(topics: &'a SortedMap<String, StoredTopic>, partition: &TopicPartition) -> Option<&'a StoredTopic> {
    let topic = topics.get(&partition.topic)?;
    let is_stored = topic.partitions.binary_search(&partition.partition).is_ok();
    if is_stored { Some(topic) } else { None }
}
