//! Keeps the records that a partition has fetched, but that its turn could not return.
//!
//! These records are the partition's *remainder*, which is stored in its entry of the assignment. After each turn, the
//! partition reserves the remainder's memory in the [`BufferPool`]. If the pool is too full:
//!
//! - In an ordinary poll, the partition also gets the next turns, until the remainder fits or is used up. Only this one
//!   remainder is outside the pool.
//! - With concurrent handlers, the partition may have to wait long for room in its queue. It discards the remainder,
//!   and reads those records again later. So does a partition that an ordinary poll cannot read yet, because its queue
//!   still has records for such handlers.
//!
//! A partition is *throttled* if its buffered records wait for room in its queue, or if it has discarded them here. It
//! then fetches nothing from other nodes until a turn reads it again.
//!
//! An `index` is a partition's place in the assignment.

use super::buffer_pool::BufferPool;
use super::context::FetchContext;
use super::options::{FetchOptions, Handling};
use crate::consumer::subscription_state::{Buffered, SubscriptionState, TopicPartitionState};
use crate::directory::local_topics::Target;
use crate::partition::FetchSplitter;

/// The memory for remainders if a poll's limit on bytes is lower than this.
const MIN_BUFFER_BYTES: usize = 16 << 20;

/// Which partition gets the turn after the current one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextTurn {
    NextPartition,
    /// The current partition has a remainder that does not fit in the [`BufferPool`].
    SamePartition,
}

/// Decides which remainders of a client stay in memory.
pub(super) struct Remainders {
    buffers: BufferPool,
    /// The revision of the assignment at which the paused partitions last had no remainders.
    paused_checked_at: Option<u64>,
}

impl Remainders {
    pub(super) fn new(options: &FetchOptions) -> Self {
        Self { buffers: BufferPool::new(options.max_bytes.max(MIN_BUFFER_BYTES)), paused_checked_at: None }
    }

    pub(super) const fn buffers(&self) -> &BufferPool {
        &self.buffers
    }

    /// Keeps `remainder` in memory until the partition's next turn.
    pub(super) fn keep(&mut self, context: &mut FetchContext<'_>, index: usize, remainder: FetchSplitter) {
        self.discard_paused(context.assignment_mut());
        self.buffers.observe(&remainder);
        let max_turn_records = context.settings.max_poll_records();
        let prefetch = &mut context.state_mut(index).prefetch;
        // The prefetcher, which fetches from other nodes, uses this to tell whether the partition soon needs a fetch.
        prefetch.remainder_turns = remainder.remaining_offsets().div_ceil(max_turn_records as u64);
        // This turn has taken the buffered result, and put back only the undecoded batches that follow `remainder`. The
        // buffer therefore has no error that could be lost here.
        let later_batches = prefetch.take_ready().and_then(Result::ok);
        prefetch.buffered = Some(Buffered::Remainder(Box::new(remainder), later_batches));
    }

    /// Leaves fetched records to a later poll. They are kept in memory only if they came from another node.
    pub(super) fn postpone(&mut self, context: &mut FetchContext<'_>, index: usize, records: FetchSplitter) {
        let state = context.state_mut(index);
        match state.fetch_target() {
            // Reading the records again is cheap, and keeping them would keep their segment on disk.
            Target::Local(_) => state.prefetch.buffered = None,
            Target::Remote(_) | Target::NoLeader => self.keep(context, index, records),
        }
    }

    /// Takes the partition's remainder, unless the local replica has deleted its first records since they were fetched.
    /// The poll then reports that, as it would without a remainder.
    pub(super) fn take(state: &mut TopicPartitionState) -> Option<FetchSplitter> {
        let remainder = state.prefetch.take_remainder()?;
        if let Target::Local(replica) = state.fetch_target()
            && remainder.start_offset() < replica.partition().log_start_offset()
        {
            state.prefetch.buffered = None;
            return None;
        }
        Some(remainder)
    }

    /// Reserves the memory of what a partition has left after its turn, or discards it. That is its remainder or, if
    /// the partition is throttled, whatever it has buffered.
    pub(super) fn reserve(&self, state: &mut TopicPartitionState, handling: Handling) -> NextTurn {
        let prefetch = &mut state.prefetch;
        prefetch.reservation = None;
        if !prefetch.has_remainder() && !prefetch.is_throttled {
            return NextTurn::NextPartition;
        }
        let bytes = prefetch.buffered_bytes();
        prefetch.reservation = self.buffers.reserve(bytes);
        if prefetch.reservation.is_some() {
            return NextTurn::NextPartition;
        }
        let can_continue_at_once = handling == Handling::Sequential && !prefetch.is_throttled;
        if can_continue_at_once {
            return NextTurn::SamePartition;
        }
        // No read is smaller than one batch, so a single batch may exceed an otherwise empty pool.
        let is_single_batch = prefetch.remainder().is_some_and(|remainder| remainder.batch_count() == 1);
        if is_single_batch {
            prefetch.reservation = self.buffers.reserve_alone(bytes);
            if prefetch.reservation.is_some() {
                return NextTurn::NextPartition;
            }
        }
        // A partition that waits for its handlers must not stop the others, so it discards the records, and reads fewer
        // of them next time.
        prefetch.discard_buffered();
        prefetch.is_throttled = true;
        NextTurn::NextPartition
    }

    /// Frees the memory of the partitions that stay paused while others are read.
    fn discard_paused(&mut self, assignment: &mut SubscriptionState) {
        if self.paused_checked_at == Some(assignment.revision()) {
            return;
        }
        self.paused_checked_at = Some(assignment.revision());
        for index in 0..assignment.len() {
            let state = assignment.state_mut(index);
            if state.paused {
                state.prefetch.discard_buffered();
            }
        }
    }
}
