//! Fetches from one partition, and advances its position past as many records as the poll has room for.
//!
//! The records that do not fit become the partition's *remainder*, which its next turn returns first. A *bound* is the
//! offset at which `poll_to` or `poll_to_end` stops. An `index` is a partition's place in the assignment.

use std::sync::Arc;

use super::collector::FetchCollector;
use super::context::FetchContext;
use super::options::FetchOptions;
use super::outcome::TurnOutcome;
use super::ready_set::ReadySet;
use super::remainders::Remainders;
use super::{fetch_error, read};
use crate::consumer::consumer_records::PartitionRecords;
use crate::consumer::position::{FetchPosition, Position};
use crate::consumer::subscription_state::EndOffset;
use crate::directory::local_topics::Target;
use crate::error::Result;
use crate::ids::PartitionId;
use crate::partition::{FetchData, FetchSplitter};
use crate::types::Offset;
use crate::util::collections::SortedMap;

/// Fetches from the partition whose turn it is.
pub(super) struct PartitionFetcher {
    remainders: Remainders,
    /// For each partition, the offset at which the current poll stops skipping aborted records and transaction markers.
    /// It is the first high watermark that the poll saw, so that the poll ends even if such records keep arriving.
    skip_limits: SortedMap<PartitionId, Offset>,
}

impl PartitionFetcher {
    pub(super) fn new(options: &FetchOptions) -> Self {
        Self { remainders: Remainders::new(options), skip_limits: SortedMap::new() }
    }

    pub(super) const fn remainders(&self) -> &Remainders {
        &self.remainders
    }

    pub(super) fn clear_skip_limits(&mut self) {
        self.skip_limits.clear();
    }

    /// Reads one partition once, and advances its position or handles the error.
    pub(super) fn fetch(
        &mut self,
        context: &mut FetchContext<'_>,
        ready: &mut ReadySet,
        index: usize,
        collector: &FetchCollector,
    ) -> Result<TurnOutcome> {
        if let Some(remainder) = Remainders::take(context.state_mut(index)) {
            return Ok(self.split(context, index, remainder, collector));
        }
        let buffers = self.remainders.buffers();
        let memory_limit = buffers.max_read_bytes(context.assignment().len()).unwrap_or(usize::MAX);
        match read::next_batches(context, buffers, index, collector.next_fetch_bytes().min(memory_limit)) {
            Ok(None) => Ok(TurnOutcome::Idle),
            Ok(Some(empty)) if empty.next_offset() == empty.fetch_offset() => {
                handle_empty_fetch(context, ready, index, &empty);
                Ok(TurnOutcome::Idle)
            }
            Ok(Some(fetched)) => Ok(self.handle_nonempty_fetch(context, index, fetched, collector)),
            Err(error) if collector.is_empty() => fetch_error::handle(context, index, error),
            // The poll returns the records that it already has, and leaves the error to the next poll.
            Err(error) => Err(error),
        }
    }

    fn handle_nonempty_fetch(
        &mut self,
        context: &mut FetchContext<'_>,
        index: usize,
        fetched: FetchData,
        collector: &FetchCollector,
    ) -> TurnOutcome {
        context.bound.extend_end(context.partitions.assignment.state_mut(index), fetched.compacted_end());
        let is_within_bound = context.bound_end(index).is_none_or(|end| fetched.next_offset() <= end);
        let limit = collector.turn_limit();
        let batches = fetched.batches();
        let is_within_limits = fetched.max_record_count() <= limit.records
            && batches.size_bytes() + batches.decompressed_bytes() <= limit.bytes
            && collector.has_room_for(batches.size_bytes());
        if is_within_bound && is_within_limits {
            self.advance_position(context, index, fetched, collector)
        } else {
            self.split(context, index, FetchSplitter::new(fetched), collector)
        }
    }

    /// Advances past the records that the poll has room for, and keeps the others as the partition's remainder.
    fn split(
        &mut self,
        context: &mut FetchContext<'_>,
        index: usize,
        splitter: FetchSplitter,
        collector: &FetchCollector,
    ) -> TurnOutcome {
        if !collector.has_room_for(splitter.size_bytes()) {
            self.remainders.postpone(context, index, splitter);
            return TurnOutcome::NoRoom;
        }
        let limit = collector.turn_limit();
        let max_records = splitter.records_to_reach(limit.bytes, limit.records);
        let (part, remainder) = match context.bound_end(index) {
            Some(end) => splitter.split_below(end, max_records),
            None => splitter.split(max_records),
        };
        if let Some(remainder) = remainder {
            // `part` has fewer records than the limits allow only if the bound has cut it short.
            let was_cut_by_bound = part.records().count() < max_records;
            // Only a `poll_to_end` loop sets `end_offset`. `poll_to` has a bound too, but does not set it.
            let is_polling_to_end = context.state(index).end_offset != EndOffset::Unknown;
            if is_polling_to_end && was_cut_by_bound {
                // The remainder is past the loop's end, and the first poll after the loop may be a long time away.
                // Unlike `keep`, `postpone` drops records of a local replica, which that poll then reads again.
                self.remainders.postpone(context, index, remainder);
            } else {
                self.remainders.keep(context, index, remainder);
            }
        }
        self.advance_position(context, index, part, collector)
    }

    /// Advances the position past `fetched`.
    fn advance_position(
        &mut self,
        context: &mut FetchContext<'_>,
        index: usize,
        fetched: FetchData,
        collector: &FetchCollector,
    ) -> TurnOutcome {
        let start = match context.state(index).fetch_position {
            FetchPosition::At(position) => position,
            _ => fetched.fetch_offset().into(),
        };
        if fetched.next_offset() == fetched.fetch_offset() {
            // The bound is at the position, so nothing was read. This still resolves `Earliest` to an offset.
            context.assignment_mut().replace_position(index, start);
            return TurnOutcome::Idle;
        }
        context.assignment_mut().replace_position(index, Position::new(fetched.next_offset(), fetched.leader_epoch()));

        let state = context.state_mut(index);
        let has_visible_records = fetched.records().next().is_some();
        // If this poll already has records of the partition, add even a fetch that has only skipped aborted records or
        // transaction markers. `PartitionRecords::next_offset` then still equals the fetch position.
        if has_visible_records || collector.is_fetched_again(index) {
            let records = PartitionRecords::new(Arc::clone(&state.topic), state.partition_index, start, fetched);
            return TurnOutcome::Records(records);
        }
        // The fetch skipped only invisible offsets, so there may be records after them.
        let key = state.partition_id();
        let skip_limit = *self.skip_limits.entry(key).or_insert(fetched.high_watermark());
        // Nothing would wake the poll for records that are buffered already.
        let should_continue = fetched.fetch_offset() < skip_limit || state.prefetch.has_records();
        if should_continue { TurnOutcome::Retry } else { TurnOutcome::Idle }
    }
}

fn handle_empty_fetch(context: &mut FetchContext<'_>, ready: &mut ReadySet, index: usize, fetched: &FetchData) {
    let state = context.state(index);
    // An empty partition leaves the ready set if it has a listener to bring it back.
    if state.has_listener_with_id(index) {
        ready.remove(index);
    }
    // The partition may have records that stay invisible until they are synced, so request that sync now.
    if let Target::Local(replica) = state.fetch_target() {
        replica.partition().flusher().expedite_flush();
    }
    // Even an empty fetch resolves `Earliest` to a fixed offset.
    if state.fetch_position == FetchPosition::Earliest {
        context.assignment_mut().replace_position(index, fetched.fetch_offset().into());
    }
}
