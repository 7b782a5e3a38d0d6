//! Tracks the assigned partitions, their fetch positions and the round-robin fetch order.
//!
//! A `Fetcher` owns one [`SubscriptionState`], which has an *entry* ([`TopicPartitionState`]) for each partition. Other
//! modules refer to an entry by its index. The *revision* is a counter that advances whenever those indexes, or
//! anything else that they have cached, may be out of date.
//!
//! The partitions are fetched in *turns*: each turn reads one partition once. A *remainder* is the part of a fetch that
//! a poll could not return because of its limits. The remainders of all partitions share one memory limit. A remainder
//! that fits has a [`Reservation`], and waits for its partition's next turn. If it does not fit, an ordinary poll gives
//! that partition the following turns too, until it does. A poll for concurrent handlers discards it instead.
//!
//! A consumer keeps track of the records that it has returned in one of two ways:
//!
//! - The records of an ordinary poll are *unconfirmed* until the application polls again or commits, or until their
//!   transaction commits. The entry's [`ProcessingTracker`] knows where they begin.
//! - The records for concurrent handlers (`poll_pending`) stay in the entry's *queue*, and are *unfinished* until the
//!   application marks them as done.
//!
//! Invariants:
//!
//! - Entries are unique and sorted by topic and partition.
//! - An entry keeps its position while its topic id is unchanged, even if its leader changes.
//! - If a topic is deleted, a poll reports that as an error at least once per partition. Only then does the entry
//!   switch to a recreated topic of the same name, at its log start offset.
//! - A recreated topic may have fewer partitions. If the topic was assigned as a whole, the surplus entries are
//!   removed. If they were assigned individually, every fetch from them fails with `UnknownPartition`.
//! - A consumer in a group does not report deletions. Its entries are removed when the group revokes the partitions.
//! - A partition assigned by a group has no position until its committed offset has been fetched.
//! - If there is no committed offset, the partition returns no records until its start offset has been committed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::committed_offset::PartitionOffsets;
use super::membership::PollLease;
use super::position::{FetchPosition, Position};
use super::processing::{ProcessingTracker, QueueHandle};
use crate::clock::MonotonicTime;
use crate::config::Durability;
use crate::directory::local_topics::{Route, Target, Topic, Topics};
use crate::error::{Error, Result, TimeoutReason};
use crate::group::state_machine::{PartitionSet, ResetId};
use crate::ids::PartitionId;
use crate::node::fetch::read_service::is_beyond_log;
use crate::partition::{FetchSplitter, ListenerGuard, RawFetch};
use crate::types::{LeaderEpoch, Offset, TopicId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::invariant::debug_invariant;
use crate::util::mutants;
use crate::util::sync::{self, NotifyGuard, Signal, listener_waker};

/// The period for which a partition is fetched from its leader after a follower has returned an error.
const FOLLOWER_BACKOFF: Duration = Duration::from_secs(1);
/// Replaces [`FOLLOWER_BACKOFF`] if the follower did not respond. This backoff is longer, because each further attempt
/// could stall the partition until the request times out.
const UNREACHABLE_FOLLOWER_BACKOFF: Duration = Duration::from_secs(60);

/// Selects the partitions that an operation applies to.
///
/// ```
/// use taffrail::consumer::PartitionSelector;
/// assert_eq!(PartitionSelector::from("orders"), PartitionSelector::Topic("orders"));
/// assert_eq!(PartitionSelector::from(("orders", 2)), PartitionSelector::Partition("orders", 2));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PartitionSelector<'a> {
    /// All currently assigned partitions.
    All,
    /// The currently assigned partitions of one topic.
    Topic(&'a str),
    /// One partition, identified by topic name and partition index.
    Partition(&'a str, u32),
}

impl<'a> From<&'a str> for PartitionSelector<'a> {
    fn from(topic: &'a str) -> Self {
        Self::Topic(topic)
    }
}

impl<'a> From<(&'a str, u32)> for PartitionSelector<'a> {
    fn from((topic, partition): (&'a str, u32)) -> Self {
        Self::Partition(topic, partition)
    }
}

impl<'a> From<&'a TopicPartition> for PartitionSelector<'a> {
    fn from(partition: &'a TopicPartition) -> Self {
        Self::Partition(&partition.topic, partition.partition)
    }
}

impl PartitionSelector<'_> {
    fn matches(self, state: &TopicPartitionState) -> bool {
        match self {
            Self::All => true,
            Self::Topic(topic) => *state.topic == *topic,
            Self::Partition(topic, partition) => state.key() == (topic, partition),
        }
    }
}

/// The progress of a *start commit*, which stores the start offset of a partition that has no committed offset. The
/// partition returns no records until that request has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartCommit {
    NotNeeded,
    /// The next poll sends the commit, once the position has been resolved to an offset.
    Due,
    InFlight,
}

/// The offset at which the current `poll_to_end` loop stops reading a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndOffset {
    Unknown,
    Requested,
    Known(Offset),
}

/// Fetch state of one assigned partition.
#[derive(Debug)]
pub(super) struct TopicPartitionState {
    pub(super) topic: Arc<str>,
    pub(super) partition_index: u32,
    /// Distinguishes the topic from a recreated one with the same name.
    topic_id: TopicId,
    source: PartitionSource,
    pub(super) fetch_position: FetchPosition,
    /// Set once an ordinary poll of a consumer has fetched records since the last seek. Always `None` for a reader.
    pub(super) processing: Option<ProcessingTracker>,
    /// Set once a consumer has polled for pending records.
    pub(super) queue: Option<QueueHandle>,
    pub(super) start_commit: StartCommit,
    pub(super) end_offset: EndOffset,
    /// The group's committed offset, if known.
    pub(super) committed: Option<Position>,
    /// The latest reset of the group's offset at the time of its lookup. Commits fail after a later one.
    pub(super) known_reset: Option<ResetId>,
    pub(super) paused: bool,
    /// Whether the partition is being revoked, or its consumer is stopping. It is not fetched meanwhile.
    pub(super) is_leaving: bool,
    pub(super) prefetch: Prefetch,
    /// Reports changes of the local replica while the partition has nothing to return, so that polls can skip it.
    pub(super) listener: Option<Listener>,
}

/// Wakes a waiting poll when a local replica changes. It passes a *listener id*, a number that tells the poll which
/// partition has changed.
#[derive(Debug)]
pub(super) enum Listener {
    /// Reports records as soon as they are appended, and again once they are committed. The first report lets the
    /// consumer request the sync that makes them visible.
    Appends(ListenerGuard),
    /// Reports records only once they are below the high watermark. If that depends only on other replicas and needs
    /// no sync, waking the poll for the append would be useless.
    Commits { listener_id: usize, _guard: NotifyGuard },
}

/// Counts towards the memory that a client's partitions keep between their turns, until it is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Reservation {
    pub(super) fn new(total: &Arc<AtomicUsize>, bytes: usize) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Self { total: Arc::clone(total), bytes }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// What a partition has fetched or requested since its last seek.
#[derive(Debug, Default)]
pub(super) struct Prefetch {
    // The buffer and its memory.
    /// The fetch result for the current position.
    pub(super) buffered: Option<Buffered>,
    /// The share of the memory limit that `buffered` uses between turns. `None` if the last turn left nothing to keep,
    /// or left a remainder that does not fit (see [`Self::has_remainder_over_limit`]).
    pub(super) reservation: Option<Reservation>,
    /// The least number of turns that it takes to return the remainder, if each offset has a record. It is 3 for 1,200
    /// offsets and 500 records per poll. It tells whether the partition will soon need another fetch.
    pub(super) remainder_turns: u64,

    // Fetches from other nodes.
    /// Stops these fetches until a turn reads the partition again. It is set when `buffered` must wait for room in the
    /// partition's queue. It is also set when `buffered` is discarded because it does not fit in the memory limit.
    pub(super) is_throttled: bool,
    /// Limits the size of a fetch while memory is short.
    pub(super) max_fetch_bytes: Option<usize>,
    /// The log start offset that the leader last reported. [`FetchPosition::Earliest`] fetches from here.
    pub(super) log_start_offset: Offset,
    /// Whether the leader had nothing more to return, so that the next fetch can wait there for new records.
    pub(super) can_long_poll: bool,
    /// The number of fetches that have returned records since the last seek or pause. The read-ahead doubles with each.
    pub(super) sequential_fetches: u32,
    /// When this partition last received records, counted in the prefetcher's rounds of receiving responses.
    pub(super) last_served_round: u64,

    // Offset lookups, and the validation of the position.
    /// Changes with each seek, so that the result of an identical offset lookup from before the seek is discarded.
    pub(super) lookup_id: u64,
    pub(super) has_lookup_failed: bool,
    /// A position that the leader of this epoch has confirmed.
    pub(super) validated: Option<(Position, LeaderEpoch)>,

    // Backoffs after errors.
    /// Set after the partition's error. Until this time, polls that can wait skip the partition.
    pub(super) retry_at: Option<MonotonicTime>,
    /// While this is set, the partition is fetched from its leader, because a fetch from a follower has failed. The
    /// leader's first successful response after this time clears it.
    pub(super) use_leader_until: Option<MonotonicTime>,
}

impl Prefetch {
    pub(super) fn has_remainder(&self) -> bool {
        matches!(self.buffered, Some(Buffered::Remainder(..)))
    }

    /// Returns `true` if the last turn left a remainder that does not fit in the memory limit. The partition then gets
    /// the next turn too.
    fn has_remainder_over_limit(&self) -> bool {
        self.has_remainder() && self.reservation.is_none()
    }

    /// Returns `true` if the partition is throttled and has given up its buffered records, so it must read them again.
    pub(super) const fn has_discarded_records(&self) -> bool {
        self.is_throttled && self.buffered.is_none()
    }

    pub(super) fn remainder(&self) -> Option<&FetchSplitter> {
        if let Some(Buffered::Remainder(splitter, _)) = &self.buffered { Some(splitter) } else { None }
    }

    pub(super) fn has_records(&self) -> bool {
        matches!(self.buffered, Some(Buffered::Remainder(..) | Buffered::Ready(Ok(_))))
    }

    /// Returns the memory that the buffered records use.
    pub(super) fn buffered_bytes(&self) -> usize {
        match &self.buffered {
            Some(Buffered::Remainder(splitter, later_batches)) => {
                splitter.memory_bytes() + later_batches.as_ref().map_or(0, |batches| batches.records.len())
            }
            Some(Buffered::Ready(Ok(batches))) => batches.records.len(),
            Some(Buffered::Ready(Err(_)) | Buffered::WithheldError(_)) | None => 0,
        }
    }

    pub(super) fn discard_buffered(&mut self) {
        self.buffered = None;
        self.reservation = None;
    }

    /// Buffers the batches that follow the records that a poll is about to return.
    pub(super) fn set_later_batches(&mut self, batches: Option<RawFetch>) {
        self.buffered = batches.map(|batches| Buffered::Ready(Ok(batches)));
    }

    /// Takes the remainder, if there is one, and leaves the batches after it buffered.
    pub(super) fn take_remainder(&mut self) -> Option<FetchSplitter> {
        let buffered = self.buffered.take_if(|buffered| matches!(buffered, Buffered::Remainder(..)));
        let Some(Buffered::Remainder(splitter, later_batches)) = buffered else { return None };
        self.set_later_batches(later_batches);
        Some(*splitter)
    }

    /// Takes the buffered result if a poll can return it. Leaves a withheld error or a remainder in place.
    pub(super) fn take_ready(&mut self) -> Option<Result<RawFetch>> {
        match self.buffered.take() {
            Some(Buffered::Ready(result)) => Some(result),
            other => {
                self.buffered = other;
                None
            }
        }
    }

    /// Redirects fetches to the leader after a fetch from a follower has failed. Only the leader can tell whether the
    /// position is valid.
    pub(super) fn fall_back_to_leader(&mut self, error: &Error, now: MonotonicTime) {
        let backoff = match error {
            Error::TimedOut { reason: TimeoutReason::Request { .. } } => UNREACHABLE_FOLLOWER_BACKOFF,
            _ => FOLLOWER_BACKOFF,
        };
        self.use_leader_until = Some(now.after(backoff));
        self.can_long_poll = false;
    }
}

/// A result that no poll has returned yet.
#[derive(Debug)]
pub(super) enum Buffered {
    Ready(Result<RawFetch>),
    /// The leader reported that the position is beyond its log end or was truncated. The error is withheld until that
    /// node confirms that it is still the leader.
    WithheldError(Error),
    /// The records of a fetch that no poll has returned yet, because they exceeded a poll's limits.
    /// The second field has the batches after those records, which are not decoded yet.
    Remainder(Box<FetchSplitter>, Option<RawFetch>),
}

impl Buffered {
    /// Wraps a fetch error. The error is withheld at first if a stale leader could have caused it.
    pub(super) fn error(error: Error) -> Self {
        if is_beyond_log(&error) {
            mutants::inject!(CLUSTER_TRUSTS_STALE_LEADER, return Self::Ready(Err(error)));
            Self::WithheldError(error)
        } else {
            Self::Ready(Err(error))
        }
    }
}

/// The partition to fetch from, or the reason it is unavailable.
#[derive(Debug)]
enum PartitionSource {
    Open {
        route: Route,
        max_decompressed_bytes: usize,
        durability: Durability,
    },
    /// The topic was deleted. `reported` is set once a poll has returned the error.
    TopicDeleted {
        reported: bool,
    },
    /// The deletion was reported, and the recreated topic has only `partitions` partitions.
    PartitionMissing {
        partitions: u32,
    },
}

impl PartitionSource {
    fn open(topic: &Topic, route: &Route) -> Self {
        let config = &topic.config.partition;
        Self::Open {
            route: route.clone(),
            max_decompressed_bytes: config.max_decompressed_bytes,
            durability: config.durability,
        }
    }
}

impl TopicPartitionState {
    pub(super) fn key(&self) -> (&str, u32) {
        (&self.topic, self.partition_index)
    }

    pub(super) fn topic_partition(&self) -> TopicPartition {
        TopicPartition { topic: self.topic.to_string(), partition: self.partition_index }
    }

    pub(super) const fn topic_id(&self) -> TopicId {
        self.topic_id
    }

    pub(super) const fn partition_id(&self) -> PartitionId {
        PartitionId::new(self.topic_id, self.partition_index)
    }

    /// Returns the route, or an error if the partition no longer exists.
    pub(super) fn route(&self) -> Result<&Route> {
        match &self.source {
            PartitionSource::Open { route, .. } => Ok(route),
            PartitionSource::TopicDeleted { .. } => Err(Error::UnknownTopic { name: self.topic.to_string() }),
            PartitionSource::PartitionMissing { partitions } => Err(Error::UnknownPartition {
                topic: self.topic.to_string(),
                partition: self.partition_index,
                partitions: *partitions,
            }),
        }
    }

    /// Returns the follower to fetch from, or `None` to use the leader.
    #[inline]
    pub(super) fn follower(&self) -> Option<Target<'_>> {
        let route = self.route().ok()?;
        if self.prefetch.use_leader_until.is_some() {
            return None;
        }
        route.preferred_follower()
    }

    /// Returns the replica to fetch from.
    #[inline]
    pub(super) fn fetch_target(&self) -> Target<'_> {
        if let Some(follower) = self.follower() {
            return follower;
        }
        match self.route() {
            Ok(route) => route.target(),
            Err(_) => Target::NoLeader,
        }
    }

    /// Returns `true` if the partition has a listener that reports changes under `listener_id`.
    pub(super) fn has_listener_with_id(&self, listener_id: usize) -> bool {
        match &self.listener {
            Some(Listener::Appends(guard)) => guard.listener_id() == listener_id,
            Some(Listener::Commits { listener_id: current, .. }) => *current == listener_id,
            None => false,
        }
    }

    /// Replaces the listener, if the partition is read from a local replica.
    pub(super) fn listen(&mut self, signal: &sync::Arc<Signal>, listener_id: usize) {
        let PartitionSource::Open { route, durability, .. } = &self.source else { return };
        let Target::Local(replica) = self.fetch_target() else { return };
        let commits_without_sync = route.state.isr.len() > 1 && *durability != Durability::Sync;
        let listener = if commits_without_sync {
            Listener::Commits { listener_id, _guard: replica.changed().subscribe(listener_waker(signal, listener_id)) }
        } else {
            Listener::Appends(replica.partition().listen(signal, listener_id))
        };
        self.listener = Some(listener);
    }

    /// Drops a listener that would slow down appends. Called when the poll no longer needs to wait for this partition.
    pub(super) fn stop_listening_to_appends(&mut self) {
        if matches!(self.listener, Some(Listener::Appends(_))) {
            self.listener = None;
        }
    }

    pub(super) const fn max_decompressed_bytes(&self) -> usize {
        match self.source {
            PartitionSource::Open { max_decompressed_bytes, .. } => max_decompressed_bytes,
            _ => 0,
        }
    }

    /// Returns the position for a fetch from another node, or `None` if it is not known yet.
    pub(super) fn remote_position(&self) -> Option<Position> {
        match self.fetch_position {
            FetchPosition::Uninitialized | FetchPosition::AwaitingLookup(_) => None,
            FetchPosition::Earliest => Some(self.prefetch.log_start_offset.into()),
            FetchPosition::At(position) => Some(position),
        }
    }

    pub(super) fn is_deleted(&self) -> bool {
        !matches!(self.source, PartitionSource::Open { .. })
    }

    /// Returns `true` if the partition needs no fetch from another node, whatever it has buffered.
    pub(super) const fn is_suspended(&self) -> bool {
        self.paused || self.is_leaving || self.prefetch.is_throttled
    }

    /// Releases what a partition does not need while it is suspended.
    pub(super) fn stop_fetching(&mut self) {
        self.prefetch.sequential_fetches = 0;
        // The buffered result is discarded, unless it is a remainder. If remainders were discarded too, an application
        // that pauses between polls would have the same batch decompressed repeatedly.
        if !self.prefetch.has_remainder() {
            self.prefetch.discard_buffered();
        }
        self.listener = None;
    }

    /// Stops waiting for new records, because the partition's queue has no room for them. Throttles the partition
    /// only if it has a buffered result.
    pub(super) fn wait_for_queue_room(&mut self) {
        self.listener = None;
        self.prefetch.sequential_fetches = 0;
        // Without a buffered result, a fetch from another node may be in flight. It continues.
        if self.prefetch.buffered.is_some() {
            self.prefetch.is_throttled = true;
        }
    }

    /// Returns the fetch position, if it is an offset in a partition that exists.
    pub(super) fn resolved_position(&self) -> Option<Position> {
        match self.fetch_position {
            FetchPosition::At(position) if !self.is_deleted() => Some(position),
            _ => None,
        }
    }

    /// Returns the position before the first fetched record that the application has not processed yet.
    ///
    /// If the offsets below 100 were fetched and record 70 is the first unprocessed one, the result is 70. It is the
    /// fetch position if all records are processed, or if that position has since moved back to before record 70.
    pub(super) fn processed_position(&self) -> Option<Position> {
        let position = self.resolved_position()?;
        let first_unfinished = self.queue.as_ref().and_then(QueueHandle::first_position);
        let first_unprocessed = first_unfinished.or_else(|| self.processing.as_ref()?.first_unprocessed());
        match first_unprocessed {
            Some(first) if first.offset < position.offset => Some(first),
            _ => Some(position),
        }
    }

    /// Returns the offset after the last record that the application has received since the last seek.
    pub(super) fn returned_end(&self) -> Option<Offset> {
        let of_ordinary_polls = self.processing.as_ref().and_then(ProcessingTracker::returned_end);
        let of_pending_records = self.queue.as_ref().and_then(QueueHandle::returned_end);
        match (of_ordinary_polls, of_pending_records) {
            (Some(first), Some(second)) => Some(first.max(second)),
            (end, None) | (None, end) => end,
        }
    }

    /// Returns the processed position if it differs from the committed offset.
    pub(super) fn uncommitted_position(&self) -> Option<Position> {
        self.processed_position().filter(|position| self.committed != Some(*position))
    }

    /// Returns the fetch position if it differs from the committed offset.
    pub(super) fn uncommitted_fetch_position(&self) -> Option<Position> {
        self.resolved_position().filter(|position| self.committed != Some(*position))
    }

    /// Returns `true` if the application has received records that are not committed yet.
    pub(super) fn has_uncommitted_records(&self) -> bool {
        let Some(position) = self.resolved_position() else { return false };
        let Some(returned_end) = self.returned_end() else { return false };
        // If the position has moved back, the records after it will be fetched again, and no commit could cover them.
        let committable_end = returned_end.min(position.offset);
        self.committed.is_none_or(|committed| committed.offset < committable_end)
    }

    pub(super) fn is_in(&self, partitions: &PartitionSet) -> bool {
        partitions.contains(self.topic_id, self.partition_index)
    }

    /// Refreshes the route, and detects deletion or recreation of the topic.
    fn apply_metadata(&mut self, topics: &Topics) {
        self.listener = None;
        let topic = topics.get(&self.topic).map(Arc::as_ref);
        match &self.source {
            PartitionSource::Open { route, .. } => self.refresh_route(topic, route.state.leader_epoch),
            // A poll must report the deletion before the entry can switch to a recreated topic.
            PartitionSource::TopicDeleted { reported: false } => {}
            PartitionSource::TopicDeleted { reported: true } | PartitionSource::PartitionMissing { .. } => {
                self.switch_to_recreated_topic(topic);
            }
        }
    }

    /// Takes the current route from `topic`, or marks the partition as deleted if its topic no longer exists.
    fn refresh_route(&mut self, topic: Option<&Topic>, old_leader_epoch: LeaderEpoch) {
        if let Some(topic) = topic
            && topic.id == self.topic_id
            && let Ok(route) = topic.route(self.partition_index)
        {
            if route.state.leader_epoch != old_leader_epoch {
                // Discard what the previous leader has returned.
                self.prefetch = Prefetch { lookup_id: self.prefetch.lookup_id, ..Prefetch::default() };
            }
            self.source = PartitionSource::open(topic, route);
        } else {
            self.source = PartitionSource::TopicDeleted { reported: false };
            // Discard any remainder, because it would keep a deleted segment on disk.
            if self.prefetch.has_remainder() {
                self.prefetch.discard_buffered();
            }
        }
    }

    /// Starts over at the log start offset of the recreated `topic`, if it exists and has this partition.
    fn switch_to_recreated_topic(&mut self, topic: Option<&Topic>) {
        let Some(topic) = topic else {
            self.source = PartitionSource::TopicDeleted { reported: true };
            return;
        };
        let Ok(route) = topic.route(self.partition_index) else {
            self.source = PartitionSource::PartitionMissing { partitions: topic.partition_count() };
            return;
        };
        self.topic_id = topic.id;
        self.source = PartitionSource::open(topic, route);
        self.fetch_position = FetchPosition::Earliest;
        self.processing = None;
        self.queue = None;
        self.start_commit = StartCommit::NotNeeded;
        self.end_offset = EndOffset::Unknown;
        self.prefetch = Prefetch::default();
        self.committed = None;
    }
}

/// The partitions assigned to a consumer or reader.
#[derive(Debug, Default)]
pub(super) struct SubscriptionState {
    states: Vec<TopicPartitionState>,
    /// Topics assigned as a whole, including partitions that are added later.
    assigned_topics: SortedSet<Arc<str>>,
    /// Whether the partitions that a group assigns start paused, because the application has paused all partitions.
    pub(super) is_fully_paused: bool,
    /// Index in `states` of the next partition to fetch from.
    next_fetch_index: usize,
    /// Version of the topic metadata that was last applied.
    metadata_version: u64,
    revision: u64,
    /// The indexes of the partitions that have received a result from another node since the last fetch.
    received: Vec<usize>,
    maybe_uncommitted: MaybeUncommitted,
    has_due_start_commits: bool,
    /// The partitions that this consumer has not committed since it learned of a reset. They need not be assigned.
    uncommitted_resets: SortedSet<PartitionId>,
    needs_offset_lookup: bool,
    leaving: Leaving,
}

/// The partitions whose positions may differ from their committed offsets. A commit need not examine the others.
#[derive(Debug, Default)]
enum MaybeUncommitted {
    #[default]
    All,
    /// Only the entries at these indexes.
    Only(SortedSet<usize>),
}

/// Which of the assigned partitions may have [`TopicPartitionState::is_leaving`] set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Leaving {
    #[default]
    None,
    Some,
    /// The consumer is stopping.
    All,
}

impl SubscriptionState {
    pub(super) fn new(metadata_version: u64) -> Self {
        Self { metadata_version, ..Self::default() }
    }

    pub(super) fn metadata_version(&self) -> u64 {
        self.metadata_version
    }

    /// Returns the revision, which advances whenever what other modules have cached about the entries may be out of
    /// date.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    pub(super) fn states(&self) -> &[TopicPartitionState] {
        &self.states
    }

    pub(super) fn state_mut(&mut self, index: usize) -> &mut TopicPartitionState {
        &mut self.states[index]
    }

    /// Like `set_position`, but also forgets the returned records, except for the unfinished ones before `position`.
    /// The next commit includes the position even if this consumer has committed it before, because another client may
    /// have overwritten that commit.
    pub(super) fn seek(&mut self, index: usize, position: FetchPosition) {
        self.set_position(index, position);
        let state = &mut self.states[index];
        if let Some(queue) = &state.queue {
            match position {
                FetchPosition::At(position) => queue.seek(position.offset),
                // A consumer seeks to a position without an offset only to start again at the committed offset. No
                // commit passes an unfinished record, so all of them will be fetched again.
                _ => queue.discard_all(),
            }
        }
        state.processing = None;
        state.committed = None;
        state.start_commit = StartCommit::NotNeeded;
    }

    /// Moves each position back to its first unconfirmed record.
    pub(super) fn rewind_to_unconfirmed(&mut self) {
        for index in 0..self.states.len() {
            let tracker = self.states[index].processing.as_ref();
            let Some(start) = tracker.and_then(ProcessingTracker::first_unconfirmed) else { continue };
            self.set_position(index, FetchPosition::At(start));
            self.states[index].processing = None;
        }
    }

    /// Moves each position back to the first record that `lease` has withheld from the application.
    pub(super) fn rewind_to_withheld(&mut self, lease: &PollLease) {
        for index in 0..self.states.len() {
            let state = &self.states[index];
            // A seek has replaced the position if the partition has no tracker.
            if state.processing.is_some()
                && let Some(offset) = lease.first_withheld(&state.topic, state.partition_index)
                && state.resolved_position().is_some_and(|position| offset < position.offset)
            {
                self.set_position(index, FetchPosition::At(offset.into()));
            }
        }
    }

    /// Discards the progress in `partitions`, whose committed offsets were reset. They continue at those offsets.
    pub(super) fn restart_after_reset(&mut self, partitions: &PartitionSet) {
        for index in 0..self.states.len() {
            if self.states[index].is_in(partitions) {
                self.seek(index, FetchPosition::Uninitialized);
                self.states[index].known_reset = None;
                self.uncommitted_resets.insert(self.states[index].partition_id());
                self.needs_offset_lookup = true;
            }
        }
    }

    /// Returns `true` once after a reset has made it necessary to look up committed offsets.
    pub(super) fn take_needs_offset_lookup(&mut self) -> bool {
        std::mem::take(&mut self.needs_offset_lookup)
    }

    /// Returns `true` if `offset` cannot be the progress of the partition at `index` since a reset of its offset.
    ///
    /// An application that keeps its own offsets may still have one from before the reset, even if the partition has
    /// been revoked and assigned again since.
    pub(super) fn predates_reset(&self, index: usize, offset: Offset) -> bool {
        let state = &self.states[index];
        if !self.uncommitted_resets.contains(&state.partition_id()) {
            return false;
        }
        match (state.committed, state.resolved_position()) {
            (Some(start), Some(position)) => !(start.offset..=position.offset).contains(&offset),
            // The application has sought since the reset, and so decides where the partition is.
            (None, Some(_)) => false,
            (_, None) => true,
        }
    }

    /// Discards the unfinished records of the selected partitions, and moves each position back to the first of them.
    pub(super) fn discard_unfinished_of(&mut self, is_selected: &dyn Fn(&TopicPartitionState) -> bool) {
        for index in 0..self.states.len() {
            let state = &self.states[index];
            if !is_selected(state) {
                continue;
            }
            let Some(queue) = &state.queue else { continue };
            let Some(first) = queue.first_position() else { continue };
            queue.truncate(first.offset);
            if state.resolved_position().is_none_or(|position| first.offset < position.offset) {
                self.set_position(index, FetchPosition::At(first));
            }
        }
    }

    /// Marks exactly `partitions` as leaving.
    pub(super) fn set_leaving(&mut self, partitions: &PartitionSet) {
        // Every poll calls this, so avoid visiting all partitions if none is or was leaving.
        if partitions.is_empty() && self.leaving == Leaving::None {
            return;
        }
        // The partitions of a consumer that is stopping stay leaving.
        if self.leaving == Leaving::All {
            return;
        }
        self.leaving = if partitions.is_empty() { Leaving::None } else { Leaving::Some };
        self.mark_leaving(&|state| state.is_in(partitions));
    }

    /// Like [`Self::set_leaving`], but keeps the partitions that are leaving already.
    pub(super) fn add_leaving(&mut self, partitions: &PartitionSet) {
        let leaving = self.states.iter().filter(|state| state.is_leaving).map(TopicPartitionState::partition_id);
        self.set_leaving(&partitions.union(&leaving.collect()));
    }

    /// Marks all partitions as leaving for good, including those that are assigned later.
    pub(super) fn leave_all(&mut self) {
        self.leaving = Leaving::All;
        self.mark_leaving(&|_| true);
    }

    fn mark_leaving(&mut self, should_leave: &dyn Fn(&TopicPartitionState) -> bool) {
        for index in 0..self.states.len() {
            let state = &mut self.states[index];
            let is_leaving = should_leave(state);
            if state.is_leaving == is_leaving {
                continue;
            }
            state.is_leaving = is_leaving;
            if is_leaving {
                state.stop_fetching();
            }
            self.bump_revision();
        }
    }

    /// Returns `true` if the consumer has polled any of the partitions for pending records.
    pub(super) fn has_queues(&self) -> bool {
        self.states.iter().any(|state| state.queue.is_some())
    }

    /// Returns `true` if a partition may be waiting for the commit of its start offset to be sent.
    pub(super) const fn has_due_start_commits(&self) -> bool {
        self.has_due_start_commits
    }

    pub(super) fn require_start_commit(&mut self, index: usize) {
        self.states[index].start_commit = StartCommit::Due;
        self.has_due_start_commits = true;
    }

    /// Marks the start commits that can be sent now as in flight, and returns the indexes of their partitions.
    pub(super) fn take_due_start_commits(&mut self) -> Vec<usize> {
        let mut indexes = Vec::new();
        self.has_due_start_commits = false;
        for (index, state) in self.states.iter_mut().enumerate() {
            if state.start_commit != StartCommit::Due {
                continue;
            }
            if state.fetch_position.is_awaiting_lookup() {
                self.has_due_start_commits = true;
            } else {
                state.start_commit = StartCommit::InFlight;
                indexes.push(index);
            }
        }
        indexes
    }

    /// Lets `partitions` be read, because the commit of their start offsets has succeeded or failed.
    pub(super) fn finish_start_commits(&mut self, partitions: &[TopicPartition]) {
        for partition in partitions {
            if let Some(index) = self.index_of(&partition.topic, partition.partition)
                && self.states[index].start_commit == StartCommit::InFlight
            {
                self.states[index].start_commit = StartCommit::NotNeeded;
                self.bump_revision();
            }
        }
    }

    /// Moves a position, and discards what was fetched for the old one.
    pub(super) fn set_position(&mut self, index: usize, position: FetchPosition) {
        self.bump_revision();
        let state = &mut self.states[index];
        // The partition may have kept the turn only to use up its remainder, which this call discards. Pass the turn
        // on, or a seek after every poll would starve the other partitions.
        if self.next_fetch_index == index && state.prefetch.has_remainder_over_limit() {
            self.next_fetch_index += 1;
        }
        state.fetch_position = position;
        state.prefetch = Prefetch {
            lookup_id: self.revision,
            last_served_round: state.prefetch.last_served_round,
            ..Prefetch::default()
        };
    }

    /// Returns the assigned partitions in sorted order.
    pub(super) fn partitions(&self) -> Vec<TopicPartition> {
        self.states.iter().map(TopicPartitionState::topic_partition).collect()
    }

    pub(super) fn is_paused(&self, partition: &TopicPartition) -> bool {
        self.index_of(&partition.topic, partition.partition).is_some_and(|index| self.states[index].paused)
    }

    /// Returns `true` if `predicate` holds for a partition whose position may differ from its committed offset.
    pub(super) fn any_uncommitted(&self, predicate: impl Fn(&TopicPartitionState) -> bool) -> bool {
        match &self.maybe_uncommitted {
            MaybeUncommitted::Only(indexes) => indexes.iter().any(|&index| predicate(&self.states[index])),
            MaybeUncommitted::All => self.states.iter().any(predicate),
        }
    }

    /// Returns the indexes of the partitions whose positions differ from their committed offsets, or must still be
    /// resolved to offsets.
    pub(super) fn uncommitted_indexes(&mut self) -> SortedSet<usize> {
        let mut indexes = match std::mem::take(&mut self.maybe_uncommitted) {
            MaybeUncommitted::All => (0..self.states.len()).collect(),
            MaybeUncommitted::Only(indexes) => indexes,
        };
        indexes.retain(|&index| {
            let state = &self.states[index];
            state.uncommitted_fetch_position().is_some() || state.fetch_position.unresolved().is_some()
        });
        let uncommitted = indexes.clone();
        self.maybe_uncommitted = MaybeUncommitted::Only(indexes);
        uncommitted
    }

    fn mark_maybe_uncommitted(&mut self, index: usize) {
        if let MaybeUncommitted::Only(indexes) = &mut self.maybe_uncommitted {
            indexes.insert(index);
        }
    }

    /// Moves a position, and keeps what was fetched.
    pub(super) fn replace_position(&mut self, index: usize, position: Position) {
        self.states[index].fetch_position = FetchPosition::At(position);
        self.mark_maybe_uncommitted(index);
    }

    /// Makes the next fetch try this partition, without advancing the revision.
    pub(super) fn mark_received(&mut self, index: usize) {
        self.received.push(index);
    }

    pub(super) fn pop_received(&mut self) -> Option<usize> {
        self.received.pop()
    }

    pub(super) fn cache_committed(&mut self, offsets: &PartitionOffsets) {
        for (partition, offset) in offsets {
            self.set_committed(partition, Some(Position::new(offset.offset, offset.leader_epoch)));
        }
    }

    pub(super) fn forget_committed(&mut self, offsets: &PartitionOffsets) {
        for (partition, _) in offsets {
            self.set_committed(partition, None);
        }
    }

    fn set_committed(&mut self, partition: &TopicPartition, committed: Option<Position>) {
        let Some(index) = self.index_of(&partition.topic, partition.partition) else { return };
        self.states[index].committed = committed;
        if committed.is_some() {
            self.uncommitted_resets.remove(&self.states[index].partition_id());
        }
        self.mark_maybe_uncommitted(index);
    }

    /// Assigns all current and future partitions of `topic`, at their log start offsets.
    pub(super) fn assign_topic(&mut self, topic: &Topic) {
        for (partition_index, route) in (0..).zip(&topic.routes) {
            if let Err(index) = self.search(&topic.name, partition_index) {
                self.insert(index, topic, partition_index, route, FetchPosition::Earliest);
            }
        }
        self.assigned_topics.insert(Arc::clone(&topic.name));
    }

    /// Assigns one partition at its log start offset. Does nothing if it is already assigned.
    pub(super) fn assign_partition(&mut self, topic: &Topic, partition_index: u32) -> Result<()> {
        let route = topic.route(partition_index)?;
        if let Err(index) = self.search(&topic.name, partition_index) {
            self.insert(index, topic, partition_index, route, FetchPosition::Earliest);
        }
        Ok(())
    }

    /// Assigns one partition without a position. Returns `None` if an entry has the same topic name and index.
    pub(super) fn assign_uninitialized(
        &mut self,
        topic: &Topic,
        partition_index: u32,
    ) -> Result<Option<TopicPartition>> {
        let route = topic.route(partition_index)?;
        let Err(index) = self.search(&topic.name, partition_index) else { return Ok(None) };
        self.insert(index, topic, partition_index, route, FetchPosition::Uninitialized);
        self.states[index].paused = self.is_fully_paused;
        Ok(Some(self.states[index].topic_partition()))
    }

    pub(super) fn remove(&mut self, partitions: &PartitionSet) {
        self.retain(&|state| !state.is_in(partitions));
    }

    pub(super) fn clear(&mut self) {
        self.retain(&|_| false);
    }

    pub(super) fn states_in(&self, partitions: &PartitionSet) -> impl Iterator<Item = &TopicPartitionState> {
        self.states.iter().filter(|state| state.is_in(partitions))
    }

    /// Advances the revision, so that the next fetch tries every partition and renews its background requests. Also
    /// makes the next commit examine every partition, so the caller need not call `mark_maybe_uncommitted`.
    pub(super) fn bump_revision(&mut self) {
        self.revision += 1;
        self.maybe_uncommitted = MaybeUncommitted::All;
    }

    /// Updates the entries to reflect changed routes, deleted topics and added partitions. Added partitions
    /// are read from their log start offset.
    pub(super) fn apply_metadata(&mut self, version: u64, topics: &Topics) {
        self.metadata_version = version;
        self.bump_revision();
        for state in &mut self.states {
            state.apply_metadata(topics);
        }
        self.remove_missing_partitions();
        let assigned_topics: Vec<_> = self.assigned_topics.iter().filter_map(|name| topics.get(name)).collect();
        for topic in assigned_topics {
            self.assign_topic(topic);
        }
    }

    /// Records that a poll reported the topic's deletion, which lets the entry switch to a recreated topic.
    pub(super) fn mark_deletion_reported(&mut self, index: usize, topics: &Topics) {
        let state = &mut self.states[index];
        if let PartitionSource::TopicDeleted { reported } = &mut state.source {
            *reported = true;
            state.apply_metadata(topics);
            self.bump_revision();
            self.remove_missing_partitions();
        }
    }

    /// Removes the partitions that a recreated topic lacks, if the topic is assigned as a whole.
    fn remove_missing_partitions(&mut self) {
        let assigned_topics = std::mem::take(&mut self.assigned_topics);
        self.retain(&|state| {
            let is_missing = matches!(state.source, PartitionSource::PartitionMissing { .. });
            let should_remove = is_missing && assigned_topics.contains(&state.topic);
            !should_remove
        });
        self.assigned_topics = assigned_topics;
    }

    fn retain(&mut self, keep: &dyn Fn(&TopicPartitionState) -> bool) {
        let removed_before_next = self.states.iter().take(self.next_fetch_index).filter(|state| !keep(state)).count();
        self.states.retain(keep);
        // Keep pointing at the same partition.
        self.next_fetch_index -= removed_before_next;
        self.bump_revision();
    }

    fn insert(
        &mut self,
        index: usize,
        topic: &Topic,
        partition_index: u32,
        route: &Route,
        fetch_position: FetchPosition,
    ) {
        let state = TopicPartitionState {
            topic: Arc::clone(&topic.name),
            partition_index,
            topic_id: topic.id,
            source: PartitionSource::open(topic, route),
            fetch_position,
            processing: None,
            queue: None,
            start_commit: StartCommit::NotNeeded,
            end_offset: EndOffset::Unknown,
            committed: None,
            known_reset: None,
            paused: false,
            is_leaving: self.leaving == Leaving::All,
            prefetch: Prefetch::default(),
            listener: None,
        };
        debug_invariant!(self.search(&state.topic, partition_index) == Err(index), "entries are unique and sorted");
        self.states.insert(index, state);
        self.bump_revision();
        // Keep pointing at the same partition.
        if index < self.next_fetch_index {
            self.next_fetch_index += 1;
        }
    }

    /// Returns the index of the first partition that the next fetch tries. If it equals the number of entries, the
    /// fetch wraps around.
    pub(super) const fn next_fetch_index(&self) -> usize {
        self.next_fetch_index
    }

    pub(super) fn set_next_fetch_index(&mut self, index: usize) {
        self.next_fetch_index = index;
    }

    pub(super) fn index_of(&self, topic: &str, partition_index: u32) -> Option<usize> {
        self.search(topic, partition_index).ok()
    }

    /// Returns the indexes of the entries that match `selector`.
    pub(super) fn select(&self, selector: PartitionSelector<'_>) -> Vec<usize> {
        let mut indexes = Vec::new();
        for (index, state) in self.states.iter().enumerate() {
            if selector.matches(state) {
                indexes.push(index);
            }
        }
        indexes
    }

    /// Returns `Ok` with the entry's index, or `Err` with the index at which to insert it.
    fn search(&self, topic: &str, partition_index: u32) -> std::result::Result<usize, usize> {
        self.states.binary_search_by(|state| state.key().cmp(&(topic, partition_index)))
    }
}
