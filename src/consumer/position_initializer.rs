//! Initializes fetch positions from the group's committed offsets, falling back to the configured start offset.
//!
//! Invariants:
//!
//! - A partition is not read until its position is initialized. While a transactional offset commit is pending for it,
//!   the lookup is retried (KIP-447).
//! - `StartOffset::Latest` applies only to partitions that existed when the consumer was opened. Newer partitions are
//!   read from the beginning, whenever they are assigned.

use std::collections::BTreeMap;
use std::time::Duration;

use super::committed_offset::CommittedOffset;
use super::fetcher::Fetcher;
use super::position::{FetchPosition, StartOffset};
use super::subscription_state::TopicPartitionState;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::node::{Topic, Topics};
use crate::types::{TopicId, TopicPartition};

/// Delay before an incomplete initialization is retried. Kafka: `retry.backoff.ms`.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Schedules position initialization and chooses the start offset for each partition.
#[derive(Debug)]
pub(super) struct PositionInitializer {
    start_offset: StartOffset,
    /// Partition counts at the time the consumer was opened. Empty unless starting at `Latest`.
    initial_partition_counts: BTreeMap<TopicId, u32>,
    /// `None` if all positions are initialized.
    next_attempt: Option<MonotonicTime>,
}

impl PositionInitializer {
    /// Records the partition counts of `topics` without retaining any topic or partition handles.
    pub(super) fn new(start_offset: StartOffset, topics: &Topics) -> Self {
        let count = |topic: &Topic| topic.partition_count();
        let topics = topics.values().filter(|_| start_offset == StartOffset::Latest);
        Self {
            start_offset,
            initial_partition_counts: topics.map(|topic| (topic.id, count(topic))).collect(),
            next_attempt: None,
        }
    }

    fn start_offset_for(&self, topic: TopicId, partition: u32) -> StartOffset {
        let existed_at_open = || self.initial_partition_counts.get(&topic).is_some_and(|count| partition < *count);
        match self.start_offset {
            StartOffset::Latest if !existed_at_open() => StartOffset::Earliest,
            start_offset => start_offset,
        }
    }

    pub(super) fn next_attempt(&self) -> Option<MonotonicTime> {
        self.next_attempt
    }

    pub(super) fn schedule_now(&mut self) {
        self.next_attempt = Some(MonotonicTime::default());
    }

    /// Initializes all missing positions except those with a pending transactional commit. Errors of paused partitions
    /// are suppressed.
    pub(super) fn initialize(&mut self, fetcher: &mut Fetcher, group: &str) -> Result<()> {
        let needs_position =
            |state: &&TopicPartitionState| state.fetch_position == FetchPosition::Uninitialized && !state.is_deleted();
        let uninitialized: Vec<_> = fetcher
            .assignment()
            .states()
            .iter()
            .filter(needs_position)
            .map(TopicPartitionState::topic_partition)
            .collect();
        self.next_attempt = None;
        if uninitialized.is_empty() {
            return Ok(());
        }
        self.next_attempt = Some(fetcher.now().after(RETRY_BACKOFF));
        let mut stable = uninitialized.clone();
        let committed = fetch_stable_offsets(fetcher, group, &mut stable)?;
        let mut first_error = Ok(());
        let mut all_initialized = stable.len() == uninitialized.len();
        for partition in stable {
            let result = self.initialize_position(fetcher, &partition, committed.get(&partition));
            all_initialized &= result.is_ok();
            if result.is_err() && first_error.is_ok() && !fetcher.assignment().is_paused(&partition) {
                fetcher.set_error_partition(partition);
                first_error = result;
            }
        }
        self.next_attempt = self.next_attempt.filter(|_| !all_initialized);
        first_error
    }

    fn initialize_position(
        &self,
        fetcher: &mut Fetcher,
        partition: &TopicPartition,
        committed: Option<&CommittedOffset>,
    ) -> Result<()> {
        let Some(index) = fetcher.assignment().index_of(&partition.topic, partition.partition) else {
            return Ok(());
        };
        let committed = committed.map(CommittedOffset::position);
        let isolation = fetcher.isolation();
        let state = fetcher.assignment_mut().state_mut(index);
        let start_offset = self.start_offset_for(state.topic_id(), state.partition_index);
        state.seek(match committed {
            Some(position) => FetchPosition::At(position),
            None => start_offset.resolve(state.partition()?, isolation)?,
        });
        state.committed = committed;
        Ok(())
    }
}

/// Removes each partition with a pending transactional commit from `partitions`, and returns the committed offsets of
/// the rest.
fn fetch_stable_offsets(
    fetcher: &Fetcher,
    group: &str,
    partitions: &mut Vec<TopicPartition>,
) -> Result<BTreeMap<TopicPartition, CommittedOffset>> {
    while !partitions.is_empty() {
        match fetcher.node().groups().fetch_offsets(group, Some(partitions.clone()), true) {
            Err(Error::UnstableOffsetCommit { partition, .. }) if partitions.contains(&partition) => {
                partitions.retain(|candidate| *candidate != partition);
            }
            committed => {
                return Ok(committed?
                    .into_iter()
                    .map(|(partition, committed)| (partition, committed.value.into()))
                    .collect());
            }
        }
    }
    Ok(BTreeMap::new())
}
