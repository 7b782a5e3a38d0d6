//! The interface through which a consumer fetches from other nodes.
//!
//! The consumer implements [`Assignment`] and [`AssignedPartition`], and the `cluster` layer implements [`Prefetcher`].
//! They work together in each of the consumer's polls:
//!
//! 1. Each assigned partition states its [`Demand`]: the offset lookup or fetch that it needs next.
//! 2. [`Prefetcher::send`] groups the demands by node, and starts the requests in the background.
//! 3. [`Prefetcher::receive`] stores each result in its partition, where it stays until a poll returns it.
//!
//! A fetch normally asks for as many bytes as one `Consumer::poll` takes from the partition. If the node is far away,
//! the prefetcher *reads ahead*: it asks for a multiple of that size, so that one round trip supplies several polls.
//!
//! An `index` is a partition's position in the assignment, not its number within its topic. An *idle poll* is one that
//! is waiting for records.

use std::task::Waker;

use super::read_service::{FetchSpec, OffsetSpec, PartitionQuery};
use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::ids::PartitionId;
use crate::partition::RawFetch;
use crate::types::{IsolationLevel, NodeId, Offset};
use crate::util::collections::SortedSet;

/// Runs one consumer's fetches and offset lookups in the background.
pub(crate) trait Prefetcher: Send + Sync {
    /// Stores the results of completed requests in `assignment`, and returns whether there were any. Requests that are
    /// still in flight wake the idle poll when they complete.
    fn receive(&mut self, assignment: &mut dyn Assignment) -> bool;

    /// Reads the demand of one partition again. Call this whenever a demand changes but [`Assignment::revision`] does
    /// not.
    fn update(&mut self, assignment: &dyn Assignment, index: usize);

    /// Starts the requests that `assignment` needs and cancels the others. Call [`Self::receive`] before waiting.
    fn send(&mut self, assignment: &dyn Assignment);

    /// Fetches only for `partitions`, or for all partitions again if it is `None`. The buffered results of the excluded
    /// partitions do not delay any request.
    fn restrict_to(&mut self, partitions: Option<SortedSet<PartitionId>>);

    /// Returns when an idle poll must check its partitions even if nothing wakes it. Never later than `deadline`.
    fn next_check(&self, deadline: MonotonicTime) -> MonotonicTime;
}

/// Describes the consumer of a [`Prefetcher`].
pub(crate) struct PrefetchOptions {
    /// Wakes an idle poll: one that is waiting for records.
    pub(crate) waker: Waker,
    pub(crate) isolation: IsolationLevel,
    pub(crate) max_partition_bytes: usize,
}

/// The partitions that a consumer reads.
pub(crate) trait Assignment {
    /// Returns a counter that changes whenever the indexes or the demands of any partitions may have changed. The
    /// prefetcher then reads all demands again.
    fn revision(&self) -> u64;
    fn bump_revision(&mut self);
    /// Makes the next poll try a partition that has received a result.
    fn mark_received(&mut self, index: usize);
    fn partition_count(&self) -> usize;
    fn partition(&self, index: usize) -> &dyn AssignedPartition;
    fn partition_mut(&mut self, index: usize) -> &mut dyn AssignedPartition;
}

/// A consumer's position in one partition, and its buffered result.
pub(crate) trait AssignedPartition {
    /// Returns the topic id and the partition index.
    fn id(&self) -> PartitionId;

    /// Returns the node that serves the partition and what is needed from it, or `None` if there is no leader.
    fn demand(&self, max_bytes: usize) -> Option<(NodeId, Demand)>;

    /// Returns the query of [`Demand::Lookup`], if the partition needs a lookup. Unlike [`Self::demand`], this needs no
    /// leader. When a result arrives, the prefetcher calls this to check that the partition still needs that lookup.
    fn lookup_query(&self) -> Option<PartitionQuery<Lookup>>;

    /// Stores the result of the query in [`Demand::Fetch`]. `receive_round` is a counter that increases each time the
    /// prefetcher delivers results.
    fn accept_fetch(
        &mut self,
        result: Result<RawFetch>,
        isolation: IsolationLevel,
        receive_round: u64,
        now: MonotonicTime,
    );

    /// Stores the result of [`Self::lookup_query`].
    fn accept_lookup(&mut self, result: Result<Offset>);
}

/// The request that a partition needs next from the node that serves it.
#[derive(Clone, Copy)]
pub(crate) enum Demand {
    /// The partition needs an offset to start from, for example after a seek.
    Lookup {
        query: PartitionQuery<Lookup>,
        /// Whether an earlier attempt of this lookup failed.
        is_retry: bool,
    },
    /// The partition needs records.
    Fetch {
        query: PartitionQuery<FetchSpec>,
        /// The `receive_round` in which the partition last received records. A new fetch session puts the partitions
        /// that have waited longest first (KIP-74).
        last_served_round: u64,
        /// Whether the node may hold the request until it has new records (a *long poll*), because the previous fetch
        /// returned all that the node had.
        can_long_poll: bool,
        /// Limits reading ahead. With a value of 4, the fetch may ask for up to four times the `max_bytes` of `query`,
        /// which is enough for four calls of `Consumer::poll`.
        max_polls: u32,
    },
    /// The partition needs no request until a poll has returned its buffered result.
    Buffered {
        /// The size of the batches that no poll has decoded yet.
        bytes: usize,
        /// Whether the result will last for several more polls. If not, the partition will soon need a fetch. The
        /// prefetcher then postpones a long poll to the same node, because it would have to replace that request.
        is_read_ahead: bool,
    },
    /// The partition needs no request, for example because it is paused.
    Nothing,
}

/// An offset lookup for one partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lookup {
    pub(crate) spec: OffsetSpec,
    /// Changes with each seek, so that the result of an identical lookup from before the seek is discarded.
    pub(crate) id: u64,
}
