//! Ends the fetches of `poll_to` and `poll_to_end` at given offsets.
//!
//! An `index` is a partition's place in the assignment.

use super::assigned_partitions::AssignedPartitions;
use super::end_offsets::EndOffsetLookups;
use crate::consumer::position::Position;
use crate::consumer::prefetch::position_validation;
use crate::consumer::subscription_state::{EndOffset, SubscriptionState, TopicPartitionState};
use crate::error::Result;
use crate::ids::PartitionId;
use crate::types::{Offset, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Signal, signal_waker};

/// Restricts fetches to the records below certain offsets.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::consumer) enum FetchBound {
    /// Only one partition is read.
    OnePartition { partition: TopicPartition, end: Offset },
    /// Each partition that is not paused is read up to the end that it had when a fetch with this bound first saw it.
    /// Only compaction moves an end. The ends are kept until all are reached, or an unbounded poll begins.
    EndOffsets,
}

/// Knows where each partition ends under the [`FetchBound`] of the current poll, if that poll has one.
///
/// A *`poll_to_end` loop* is the series of polls that reads up to one set of [`FetchBound::EndOffsets`]. The loop keeps
/// its ends in each partition's `end_offset`. Each fetch works on a copy of the ends that apply to it.
#[derive(Default)]
pub(super) struct BoundTracker {
    current_fetch: CurrentFetch,
    /// Set during a `poll_to_end` loop, also between its polls.
    end_lookups: Option<EndOffsetLookups>,
}

/// The bound of the fetch in progress. Each map has the only partitions to fetch, and the offset at which each ends.
#[derive(Default)]
enum CurrentFetch {
    /// The fetch has no bound, or none is in progress.
    #[default]
    Unbounded,
    /// The caller of `poll_to` has chosen the end, so it never moves.
    OnePartition(SortedMap<PartitionId, Offset>),
    /// The ends are those of the `poll_to_end` loop, which compaction can move.
    EndOffsets(SortedMap<PartitionId, Offset>),
}

impl CurrentFetch {
    const fn ends(&self) -> Option<&SortedMap<PartitionId, Offset>> {
        match self {
            Self::Unbounded => None,
            Self::OnePartition(ends) | Self::EndOffsets(ends) => Some(ends),
        }
    }
}

impl BoundTracker {
    /// Returns the partitions that have not reached the end of `bound`. A lookup of their ends raises `signal` when it
    /// can continue.
    pub(super) fn remaining_partitions(
        &mut self,
        bound: &FetchBound,
        partitions: &mut AssignedPartitions,
        signal: &sync::Arc<Signal>,
    ) -> Result<RemainingPartitions> {
        let mut remaining = RemainingPartitions::default();
        match bound {
            FetchBound::OnePartition { partition, end } => {
                let index = partitions.index_of(&partition.topic, partition.partition)?;
                remaining.add(index, &partitions.assignment.states()[index], *end);
            }
            FetchBound::EndOffsets => {
                let waker = signal_waker(signal);
                self.end_lookups.get_or_insert_default().poll(&partitions.node, &mut partitions.assignment, &waker)?;
                for (index, state) in partitions.assignment.states().iter().enumerate() {
                    match state.end_offset {
                        _ if state.paused => {}
                        EndOffset::Known(end) => remaining.add(index, state, end),
                        // A deleted partition has no end. It is fetched anyway, so that the poll reports the deletion.
                        _ if state.is_deleted() => remaining.add(index, state, Offset::ZERO),
                        EndOffset::Unknown | EndOffset::Requested => remaining.has_unknown_ends = true,
                    }
                }
            }
        }
        Ok(remaining)
    }

    /// Restricts fetching to the partitions in `ends`, until [`Self::end_fetch`] is called.
    pub(super) fn begin_fetch(&mut self, bound: &FetchBound, ends: SortedMap<PartitionId, Offset>) {
        self.current_fetch = match bound {
            FetchBound::OnePartition { .. } => CurrentFetch::OnePartition(ends),
            FetchBound::EndOffsets => CurrentFetch::EndOffsets(ends),
        };
    }

    pub(super) fn end_fetch(&mut self) {
        self.current_fetch = CurrentFetch::Unbounded;
    }

    /// Returns the only partitions that the current fetch may read, or `None` if it has no bound.
    pub(super) fn partition_ids(&self) -> Option<impl Iterator<Item = PartitionId>> {
        self.current_fetch.ends().map(|ends| ends.keys().copied())
    }

    /// Returns the offset at which the current fetch must stop reading a partition, if it has a bound.
    pub(super) fn end_of(&self, state: &TopicPartitionState) -> Option<Offset> {
        let ends = self.current_fetch.ends()?;
        ends.get(&state.partition_id()).copied()
    }

    /// Returns `true` if the current fetch has a bound, and must not read this partition at all.
    pub(super) fn excludes(&self, state: &TopicPartitionState) -> bool {
        self.current_fetch.ends().is_some() && self.end_of(state).is_none()
    }

    /// Moves a partition's end in the current `poll_to_end` loop up to `compacted_end`.
    ///
    /// Suppose that the end is 100, and that compaction removes the record at 50 because the one at 120 has the same
    /// key. The loop must then read past 120, or it would never return that key.
    pub(super) fn extend_end(&mut self, state: &mut TopicPartitionState, compacted_end: Offset) {
        let EndOffset::Known(end) = state.end_offset else { return };
        if compacted_end <= end {
            return;
        }
        state.end_offset = EndOffset::Known(compacted_end);
        // Move the current fetch's copy too. A `poll_to` in the middle of the loop keeps its own end.
        if let CurrentFetch::EndOffsets(ends) = &mut self.current_fetch
            && let Some(bound) = ends.get_mut(&state.partition_id())
        {
            *bound = compacted_end;
        }
    }

    /// Ends the current `poll_to_end` loop, if there is one.
    pub(super) fn clear_end_offsets(&mut self, assignment: &mut SubscriptionState) {
        if self.end_lookups.is_none() {
            return;
        }
        self.end_lookups = None;
        for index in 0..assignment.len() {
            assignment.state_mut(index).end_offset = EndOffset::Unknown;
        }
    }
}

/// The partitions that have not reached the end of a [`FetchBound`].
#[derive(Default)]
pub(super) struct RemainingPartitions {
    /// The end of each partition whose position is before that end.
    pub(super) to_fetch: SortedMap<PartitionId, Offset>,
    /// The index and position of a partition that is at or after its end, but whose log may have been truncated.
    pub(super) to_validate: Option<(usize, Position)>,
    /// Whether there are further partitions, whose ends are still being looked up.
    pub(super) has_unknown_ends: bool,
}

impl RemainingPartitions {
    fn add(&mut self, index: usize, state: &TopicPartitionState, end: Offset) {
        // A deleted partition has no resolved position, and only a fetch reports its deletion.
        match state.resolved_position() {
            Some(position) if position.offset >= end => {
                if self.to_validate.is_none() && !position_validation::is_known_valid(state, position) {
                    self.to_validate = Some((index, position));
                }
            }
            _ => {
                self.to_fetch.insert(state.partition_id(), end);
            }
        }
    }
}
