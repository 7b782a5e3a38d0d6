//! Initializes fetch positions from the group's committed offsets, falling back to the configured start offset.
//!
//! A consumer's poll calls [`PositionInitializer::initialize`] after an assignment or a `seek_to_committed`, and again
//! until every partition has a position. A committed offset is *stable* if no open transaction is about to replace it.
//!
//! A partition is not read until its position is initialized. While a transactional offset commit is pending for it,
//! the lookup is retried (KIP-447).

pub(super) mod group_start;
mod start_commits;

use std::time::Duration;

use self::start_commits::StartCommits;
use super::fetcher::Fetcher;
use super::group_session::Wait;
use super::position::{FetchPosition, Position, StartOffset};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::client::PendingReply;
use crate::group::state_machine::{CommittedOffsets, OffsetCommit, OffsetSource};
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;
use crate::util::trace;

/// Delay before an incomplete initialization is retried. Kafka: `retry.backoff.ms`.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Schedules position initialization.
#[derive(Debug)]
pub(super) struct PositionInitializer {
    start_offset: StartOffset,
    progress: Progress,
    pub(super) start_commits: StartCommits,
}

#[derive(Debug)]
enum Progress {
    /// All positions are initialized.
    Complete,
    NextAttemptAt(MonotonicTime),
    AwaitingReply(OffsetLookup),
}

/// The result of [`fetch_stable_offsets`].
enum StableOffsets {
    /// `partitions` omits those that must be looked up again, for example because a transactional commit is pending.
    Fetched {
        partitions: Vec<TopicPartition>,
        committed: SortedMap<TopicPartition, OffsetCommit>,
    },
    Pending(OffsetLookup),
}

/// A background request for committed offsets.
#[derive(Debug)]
struct OffsetLookup {
    /// The requested partitions, in sorted order.
    partitions: Vec<TopicPartition>,
    reply: PendingReply<CommittedOffsets>,
}

impl OffsetLookup {
    fn begin(fetcher: &Fetcher, group: &str, partitions: &[TopicPartition]) -> Result<Self> {
        let reply = fetcher.node().groups().begin_fetch_offsets(group, partitions.to_vec(), fetcher.signal())?;
        Ok(Self { partitions: partitions.to_vec(), reply })
    }
}

impl PositionInitializer {
    pub(super) fn new(start_offset: StartOffset) -> Self {
        Self { start_offset, progress: Progress::Complete, start_commits: StartCommits::default() }
    }

    pub(super) fn next_attempt(&self) -> Option<MonotonicTime> {
        match self.progress {
            Progress::NextAttemptAt(time) => Some(time),
            Progress::Complete | Progress::AwaitingReply(_) => None,
        }
    }

    /// Returns whether a poll must call [`Self::initialize`].
    pub(super) fn is_due(&self, fetcher: &Fetcher) -> bool {
        match self.progress {
            Progress::Complete => false,
            Progress::NextAttemptAt(time) => time <= fetcher.now(),
            Progress::AwaitingReply(_) => true,
        }
    }

    pub(super) const fn is_awaiting_reply(&self) -> bool {
        matches!(self.progress, Progress::AwaitingReply(_))
    }

    pub(super) fn schedule_now(&mut self) {
        // Discard any lookup in flight. It predates the assignment or seek, so it may miss later commits.
        self.progress = Progress::NextAttemptAt(MonotonicTime::default());
    }

    /// Initializes all missing positions except those with a pending transactional commit. Errors of paused partitions
    /// are suppressed.
    pub(super) fn initialize(&mut self, fetcher: &mut Fetcher, group: &str, wait: Wait) -> Result<()> {
        let uninitialized = uninitialized_partitions(fetcher);
        let in_flight = match std::mem::replace(&mut self.progress, Progress::Complete) {
            Progress::AwaitingReply(lookup) => Some(lookup),
            Progress::Complete | Progress::NextAttemptAt(_) => None,
        };
        if uninitialized.is_empty() {
            return Ok(());
        }
        // Schedule the retry first, so that it also follows an error.
        self.progress = Progress::NextAttemptAt(fetcher.now().after(RETRY_BACKOFF));

        let mut remaining = uninitialized.len();
        let (stable, committed) = match fetch_stable_offsets(fetcher, group, uninitialized, in_flight, wait)? {
            StableOffsets::Fetched { partitions, committed } => (partitions, committed),
            StableOffsets::Pending(lookup) => {
                self.progress = Progress::AwaitingReply(lookup);
                return Ok(());
            }
        };
        let mut first_error = Ok(());
        for partition in stable {
            let result = self.initialize_position(fetcher, &partition, committed.get(&partition));
            if result.is_ok() {
                remaining -= 1;
            } else if first_error.is_ok() && !fetcher.assignment().is_paused(&partition) {
                fetcher.errors.set_partition(partition);
                first_error = result;
            }
        }
        if remaining == 0 {
            self.progress = Progress::Complete;
        }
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
        let state = &fetcher.assignment().states()[index];
        // An offset does not apply if it was committed for an earlier topic with the same name.
        let committed = committed.filter(|commit| commit.applies_to(state.topic_id()));
        let has_position = state.fetch_position != FetchPosition::Uninitialized;
        fetcher.assignment_mut().state_mut(index).known_reset =
            Some(committed.map_or_default(|commit| commit.last_reset));
        if has_position {
            return Ok(());
        }
        if let Some(commit) = committed.filter(|commit| self.starts_at(commit)) {
            let position = Position::new(commit.value.offset, commit.value.leader_epoch);
            fetcher.assignment_mut().seek(index, FetchPosition::At(position));
            fetcher.assignment_mut().state_mut(index).committed = Some(position);
            return Ok(());
        }
        let position = fetcher.partitions.start_position(index, self.start_offset)?;
        fetcher.assignment_mut().seek(index, position);
        // The start is committed before any record is read, so that the group notices if retention deletes records that
        // it has not processed.
        fetcher.assignment_mut().require_start_commit(index);
        Ok(())
    }

    /// Returns whether `commit` takes precedence over the start offset. The only exception is an added partition of a
    /// group that had not reached its start time when it last committed.
    fn starts_at(&self, commit: &OffsetCommit) -> bool {
        match self.start_offset {
            StartOffset::Time(time) if commit.source == OffsetSource::AddedPartition => time <= commit.commit_timestamp,
            _ => true,
        }
    }
}

/// Returns the partitions whose committed offsets must be looked up, in sorted order. Deleted partitions need none.
///
/// A consumer that is not a member needs the lookup even if it has sought, because only that lets its commits notice a
/// later reset.
fn uninitialized_partitions(fetcher: &Fetcher) -> Vec<TopicPartition> {
    let mut partitions = Vec::new();
    for state in fetcher.assignment().states() {
        let lacks_position = state.fetch_position == FetchPosition::Uninitialized;
        let could_miss_reset = fetcher.membership().is_none() && state.known_reset.is_none();
        if (lacks_position || could_miss_reset) && !state.is_deleted() {
            partitions.push(state.topic_partition());
        }
    }
    partitions
}

/// Fetches the committed offsets of the sorted `partitions`. `in_flight` is the lookup that the last call left pending.
fn fetch_stable_offsets(
    fetcher: &Fetcher,
    group: &str,
    mut partitions: Vec<TopicPartition>,
    mut in_flight: Option<OffsetLookup>,
    wait: Wait,
) -> Result<StableOffsets> {
    let groups = fetcher.node().groups();
    while !partitions.is_empty() {
        let previous_lookup = in_flight.take();
        let result = if wait == Wait::Block {
            groups.fetch_offsets(
                group,
                Some(partitions.clone()),
                /* require_stable */ true,
                fetcher.node().env().api_deadline(),
            )
        } else {
            let lookup = match previous_lookup {
                Some(lookup) => lookup,
                None => OffsetLookup::begin(fetcher, group, &partitions)?,
            };
            // A standalone log completes the lookup on this thread. In a cluster, this does not wait.
            lookup.reply.drive();
            let Some(result) = lookup.reply.try_take() else { return Ok(StableOffsets::Pending(lookup)) };
            // The lookup may be from an earlier call. It says nothing about partitions that it did not request.
            partitions.retain(|partition| lookup.partitions.binary_search(partition).is_ok());
            result
        };
        match result {
            Err(Error::UnstableOffsetCommit { partition, .. }) if partitions.contains(&partition) => {
                trace::debug!(
                    fetcher.node().env(),
                    group = group,
                    partition = &partition,
                    "a consumer cannot read {partition} until the transaction that commits its offset has ended"
                );
                // One unstable offset fails the whole request, so ask again without that partition.
                partitions.retain(|candidate| *candidate != partition);
            }
            Err(error) => return Err(error),
            Ok(committed) => {
                return Ok(StableOffsets::Fetched { partitions, committed: committed.into_iter().collect() });
            }
        }
    }
    Ok(StableOffsets::Fetched { partitions, committed: SortedMap::new() })
}
