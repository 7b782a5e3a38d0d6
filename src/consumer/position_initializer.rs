//! Initializes fetch positions from the group's committed offsets, falling back to the configured start offset.
//!
//! Invariants:
//!
//! - A partition is not read until its position is initialized. While a transactional offset commit is pending for it,
//!   the lookup is retried (KIP-447).
//! - `StartOffset::Latest` applies only to partitions that existed when the consumer was opened. Newer partitions are
//!   read from the beginning, no matter when they are assigned.

use std::collections::BTreeMap;
use std::time::Duration;

use super::committed_offset::CommittedOffset;
use super::fetcher::Fetcher;
use super::position::{FetchPosition, StartOffset};
use super::subscription_state::TopicPartitionState;
use crate::clock::MonotonicTime;
use crate::error::{Error, ErrorKind, Result};
use crate::group::{CommittedOffsets, OffsetCommit};
use crate::node::{PendingReply, Topic, Topics};
use crate::types::{TopicId, TopicPartition};

/// Delay before an incomplete initialization is retried. Kafka: `retry.backoff.ms`.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Schedules position initialization and chooses the start offset for each partition.
#[derive(Debug)]
pub(super) struct PositionInitializer {
    start_offset: StartOffset,
    /// Partition counts at the time the consumer was opened. Empty unless starting at `Latest`.
    initial_partition_counts: BTreeMap<TopicId, u32>,
    /// `None` if all positions are initialized, or while `lookup` is in flight.
    next_attempt: Option<MonotonicTime>,
    /// In a cluster, the partitions whose committed offsets are being fetched, and the request.
    lookup: Option<(Vec<TopicPartition>, PendingReply<CommittedOffsets>)>,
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
            lookup: None,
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

    /// Returns `true` while committed offsets are being fetched in the background.
    pub(super) const fn is_waiting(&self) -> bool {
        self.lookup.is_some()
    }

    pub(super) fn schedule_now(&mut self) {
        // Discard any lookup in flight. It predates the assignment or seek, so it may miss later commits.
        self.lookup = None;
        self.next_attempt = Some(MonotonicTime::default());
    }

    /// Initializes all missing positions except those with a pending transactional commit. Errors of paused partitions
    /// are suppressed. Unless `blocking` is set, does not wait for other nodes.
    pub(super) fn initialize(&mut self, fetcher: &mut Fetcher, group: &str, blocking: bool) -> Result<()> {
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
            self.lookup = None;
            return Ok(());
        }
        self.next_attempt = Some(fetcher.now().after(RETRY_BACKOFF));
        let mut stable = uninitialized.clone();
        let Some(committed) = self.fetch_stable_offsets(fetcher, group, &mut stable, blocking)? else { return Ok(()) };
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
        committed: Option<&OffsetCommit>,
    ) -> Result<()> {
        let Some(index) = fetcher.assignment().index_of(&partition.topic, partition.partition) else {
            return Ok(());
        };
        let topic_id = fetcher.assignment().states()[index].topic_id();
        let committed = committed.filter(|committed| committed.applies_to(topic_id));
        let committed = committed.map(|committed| CommittedOffset::from(committed.value.clone()).position());
        let state = &fetcher.assignment().states()[index];
        let position = match committed {
            Some(position) => FetchPosition::At(position),
            None => fetcher.start_position(index, self.start_offset_for(state.topic_id(), state.partition_index))?,
        };
        fetcher.assignment_mut().seek(index, position);
        fetcher.assignment_mut().state_mut(index).committed = committed;
        Ok(())
    }

    /// Fetches the committed offsets of the sorted `partitions`. Removes from `partitions` those that must be looked up
    /// later, for example because a transactional commit is pending. Returns `None` if the coordinator has not
    /// responded yet.
    fn fetch_stable_offsets(
        &mut self,
        fetcher: &Fetcher,
        group: &str,
        partitions: &mut Vec<TopicPartition>,
        blocking: bool,
    ) -> Result<Option<BTreeMap<TopicPartition, OffsetCommit>>> {
        let groups = fetcher.node().groups();
        let blocking = blocking || groups.is_standalone();
        while !partitions.is_empty() {
            let lookup = self.lookup.take();
            let result = if blocking {
                groups.fetch_offsets(group, Some(partitions.clone()), /* require_stable */ true)
            } else {
                let (requested, reply) = match lookup {
                    Some(lookup) => lookup,
                    None => {
                        (partitions.clone(), groups.begin_fetch_offsets(group, partitions.clone(), fetcher.signal())?)
                    }
                };
                let Some(result) = reply.try_take() else {
                    (self.lookup, self.next_attempt) = (Some((requested, reply)), None);
                    return Ok(None);
                };
                partitions.retain(|partition| requested.binary_search(partition).is_ok());
                result
            };
            match result {
                Err(Error::UnstableOffsetCommit { partition, .. }) if partitions.contains(&partition) => {
                    partitions.retain(|candidate| *candidate != partition);
                }
                Err(error) if !blocking && error.kind() == ErrorKind::Retriable => return Ok(None),
                committed => return Ok(Some(committed?.into_iter().collect())),
            }
        }
        Ok(Some(BTreeMap::new()))
    }
}
