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

use super::commit_manager::CommittedOffset;
use super::core::ConsumerCore;
use super::position::{FetchPosition, StartOffset};
use super::subscription_state::{PartitionSelector, TopicPartitionState};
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
    /// Records the partition counts of `topics` without retaining any handles.
    pub(super) fn new(start_offset: StartOffset, topics: &Topics) -> Self {
        let count = |topic: &Topic| u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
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
}

impl ConsumerCore {
    /// Clears the selected positions, so that they are initialized again from the committed offsets.
    pub(super) fn seek_to_committed(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
        // The lookup must see the commits that are still in flight.
        self.wait_for_pending_commits();
        self.fetcher.clear_positions(selector)?;
        self.commits.revoked_before_commit = None;
        self.initializer.schedule_now();
        Ok(())
    }

    /// Initializes positions if an attempt is due. If the coordinator is still loading, a later call retries.
    pub(super) fn maybe_initialize_positions(&mut self) -> Result<()> {
        match self.initializer.next_attempt {
            Some(deadline) if deadline <= self.now() => match self.initialize_positions() {
                Err(Error::CoordinatorLoading { .. }) => Ok(()),
                result => result,
            },
            _ => Ok(()),
        }
    }

    /// Initializes all missing positions except those with a pending transactional commit. Errors of paused partitions
    /// are suppressed.
    pub(super) fn initialize_positions(&mut self) -> Result<()> {
        self.apply_txn_outcome();
        let needs_position =
            |state: &&TopicPartitionState| state.fetch_position == FetchPosition::Uninitialized && !state.is_deleted();
        let uninitialized: Vec<_> = self
            .fetcher
            .assignment()
            .states()
            .iter()
            .filter(needs_position)
            .map(TopicPartitionState::topic_partition)
            .collect();
        self.initializer.next_attempt = None;
        if uninitialized.is_empty() {
            return Ok(());
        }
        self.initializer.next_attempt = Some(self.now().after(RETRY_BACKOFF));
        let mut stable = uninitialized.clone();
        let committed = self.fetch_stable_offsets(&mut stable)?;
        let mut first_error = Ok(());
        let mut all_initialized = stable.len() == uninitialized.len();
        for partition in stable {
            let result = self.initialize_position(&partition, committed.get(&partition));
            all_initialized &= result.is_ok();
            if result.is_err() && first_error.is_ok() && !self.is_paused(&partition) {
                self.fetcher.set_error_partition(partition);
                first_error = result;
            }
        }
        self.initializer.next_attempt = self.initializer.next_attempt.filter(|_| !all_initialized);
        first_error
    }

    fn is_paused(&self, partition: &TopicPartition) -> bool {
        let assignment = self.fetcher.assignment();
        assignment
            .index_of(&partition.topic, partition.partition)
            .is_some_and(|index| assignment.states()[index].paused)
    }

    fn initialize_position(&mut self, partition: &TopicPartition, committed: Option<&CommittedOffset>) -> Result<()> {
        let Some(index) = self.fetcher.assignment().index_of(&partition.topic, partition.partition) else {
            return Ok(());
        };
        let committed = committed.map(CommittedOffset::position);
        let isolation = self.fetcher.isolation();
        let state = self.fetcher.assignment_mut().state_mut(index);
        let start_offset = self.initializer.start_offset_for(state.topic_id(), state.partition_index);
        state.seek(match committed {
            Some(position) => FetchPosition::At(position),
            None => start_offset.resolve(state.partition()?, isolation)?,
        });
        state.committed = committed;
        Ok(())
    }

    /// Returns the committed offsets of `partitions`, after removing from it those with a pending transactional commit.
    fn fetch_stable_offsets(
        &self,
        partitions: &mut Vec<TopicPartition>,
    ) -> Result<BTreeMap<TopicPartition, CommittedOffset>> {
        while !partitions.is_empty() {
            match self.fetcher.node().fetch_offsets(&self.group, Some(partitions.clone()), true) {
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
}
