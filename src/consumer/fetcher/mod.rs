//! Fetches from the assigned partitions in round-robin order.
//!
//! A local replica is read directly. Results from other nodes are taken from the buffers that a `Prefetcher` fills.
//!
//! Each poll of a consumer or reader calls [`Fetcher::fetch`], which takes these steps:
//!
//! 1. Pick the next partition that may have something to return, and give it a *turn*.
//! 2. Take its buffered result, or read its local replica.
//! 3. If there are records, advance the position and add them to the poll's result. Otherwise, register a *listener*
//!    with the local replica, which wakes the poll when the replica changes.
//! 4. Continue until every such partition has had a turn, or the poll has reached one of its limits. Partitions that
//!    have more records then take further turns.
//!
//! In this file, `index` is a partition's place in the assignment, and `partition_index` is its number in its topic.
//!
//! Invariants:
//!
//! - Whatever the result of a turn, the next one goes to the next partition, also in the next poll. A busy or failing
//!   partition cannot starve the others. Only a partition whose remainder does not fit in memory keeps its turn.
//! - A poll that has records returns them. If it meets an error, it leaves that to the next poll.
//! - After a poll has returned a partition's error, waiting polls give that partition no turn for [`ERROR_BACKOFF`].
//! - A position advances only past returned records or invisible offsets (transaction markers, aborted records, gaps).
//!   Errors leave it unchanged. Only a seek, the offset reset policy or a rewind moves it elsewhere.
//! - A group member returns records only during its lease: the period in which the coordinator cannot have reassigned
//!   its partitions to another member.
//! - A fetch tries only the partitions that may have changed since they were last found empty. These are the *ready*
//!   partitions (see `ready_set`).
//! - A *remainder* has the records that were fetched but exceeded the poll's limits or a [`FetchBound`]. The
//!   [`BufferPool`] covers the memory of all remainders but one.

mod buffer_pool;
mod collector;
mod end_offsets;
pub(super) mod outage;
pub(super) mod poll_size;
mod ready_set;
mod repeated_reads;

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use self::buffer_pool::BufferPool;
use self::collector::{FetchCollector, PollLimits};
use self::end_offsets::EndOffsetLookups;
use self::poll_size::BASE_RECORDS;
use self::ready_set::ReadySet;
use self::repeated_reads::RepeatedReads;
use super::consumer_records::{ConsumerRecords, PartitionRecords};
use super::membership::MembershipManager;
use super::position::{FetchPosition, OffsetResetPolicy, Position, StartOffset};
use super::prefetch::position_validation::{self, PositionValidator};
use super::prefetch::remote_lookups::RemoteLookups;
use super::processing::Amount;
use super::subscription_state::{
    Buffered, EndOffset, PartitionSelector, StartCommit, SubscriptionState, TopicPartitionState,
};
use super::waker::PollWaker;
use crate::clock::MonotonicTime;
use crate::directory::local_topics::Target;
use crate::directory::replica::Replica;
use crate::error::{Error, OtherError, Result};
use crate::group::state_machine::PartitionSet;
use crate::ids::PartitionId;
use crate::node::Node;
use crate::node::fetch::prefetcher::{PrefetchOptions, Prefetcher};
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::partition::{FetchData, FetchSplitter, ReadOptions};
use crate::types::{IsolationLevel, Offset, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Signal, signal_waker};

/// How long a commit waits for the start offsets of the partitions that have not been fetched yet.
const START_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long waiting polls skip a partition after its error. Hundreds of partitions can fail at once, so it is long.
const ERROR_BACKOFF: Duration = Duration::from_secs(1);

/// The memory for remainders if a poll's limit on bytes is lower than this.
const MIN_BUFFER_BYTES: usize = 16 << 20;

const DEFAULT_FETCH_BYTES: usize = ReadOptions::new().max_bytes;

#[derive(Clone, Copy, Debug)]
pub(super) struct FetchOptions {
    pub(super) isolation: IsolationLevel,
    pub(super) offset_reset_policy: OffsetResetPolicy,
    /// The limit for a whole poll. Kafka: `fetch.max.bytes`.
    pub(super) max_bytes: usize,
    /// The limit for one turn of a partition. Kafka: `max.partition.fetch.bytes`.
    pub(super) max_partition_bytes: usize,
    pub(super) max_poll_records: Option<usize>,
}

impl FetchOptions {
    /// Returns the defaults of a reader. One poll's records fit in the CPU cache.
    pub(super) const fn for_reader() -> Self {
        Self {
            isolation: IsolationLevel::ReadCommitted,
            offset_reset_policy: OffsetResetPolicy::Error,
            max_bytes: DEFAULT_FETCH_BYTES,
            max_partition_bytes: DEFAULT_FETCH_BYTES,
            max_poll_records: None,
        }
    }

    /// Returns the defaults of a consumer. A consumer must process each poll in time, and usually commits after it, so
    /// the number of records is the limit that matters. [`PollSize`](poll_size::PollSize) chooses that number.
    pub(super) const fn for_consumer() -> Self {
        Self { max_bytes: 50 << 20, ..Self::for_reader() }
    }

    /// Returns the most bytes that one turn of a partition reads.
    fn max_fetch_bytes(&self) -> usize {
        self.max_partition_bytes.min(self.max_bytes)
    }

    pub(super) fn validate(&self) -> Result<()> {
        if self.max_poll_records == Some(0) {
            return Err(Error::InvalidConfig { setting: "max_poll_records", reason: "must be at least 1".to_owned() });
        }
        Ok(())
    }
}

/// Reads the assigned partitions for a consumer or reader.
pub(super) struct Fetcher {
    node: Arc<Node>,
    assignment: SubscriptionState,
    ready: ReadySet,
    buffers: BufferPool,
    repeated_reads: RepeatedReads,
    /// The revision of the assignment at which the paused partitions last had no remainders.
    paused_checked_at: Option<u64>,
    /// The number of times that a partition was tried.
    #[cfg(test)]
    pub(super) visit_count: usize,
    options: FetchOptions,
    /// Applies unless `options` limits the records of a poll.
    default_poll_records: usize,
    scope: PollScope,
    handling: Handling,
    waker: PollWaker,
    /// `None` in a standalone log.
    prefetcher: Option<Box<dyn Prefetcher>>,
    remote_lookups: RemoteLookups,
    /// For each partition, the offset at which the current poll stops skipping aborted records and transaction markers.
    /// It is the first high watermark that the poll saw, so that the poll ends even if such records keep arriving.
    skip_limits: SortedMap<PartitionId, Offset>,
    failed_partitions: FailedPartitions,
    /// The group membership whose lease permits reading. `None` unless the consumer has joined a group.
    membership: Option<Arc<MembershipManager>>,
    /// The partition that caused the last poll's error.
    last_error_partition: Option<TopicPartition>,
    /// Set if the last poll that could wait has returned an error.
    reported_error: Option<ReportedError>,
    /// Set during a fetch within a [`FetchBound`]. It has the only partitions to fetch, and the offset at which each
    /// one ends.
    bounded_partitions: Option<SortedMap<PartitionId, Offset>>,
    /// Set during a `poll_to_end` loop.
    end_lookups: Option<EndOffsetLookups>,
    validator: PositionValidator,
}

/// When a poll has returned an error, and which partition caused it, if any.
struct ReportedError {
    time: MonotonicTime,
    partition: Option<TopicPartition>,
}

/// Restricts fetches to the records below certain offsets.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum FetchBound {
    /// Only one partition is read.
    OnePartition { partition: TopicPartition, end: Offset },
    /// Each partition that is not paused is read up to the end that it had when a fetch with this bound first saw it.
    /// Only compaction moves an end. The ends are kept until all are reached, or an unbounded poll begins.
    EndOffsets,
}

/// The partitions that have not reached the end of a [`FetchBound`].
#[derive(Default)]
struct RemainingPartitions {
    /// The end of each partition whose position is before that end.
    to_fetch: SortedMap<PartitionId, Offset>,
    /// The index and position of a partition that is at or after its end, but whose log may have been truncated.
    to_validate: Option<(usize, Position)>,
    /// Whether there are further partitions, whose ends are still being looked up.
    has_unknown_ends: bool,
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

/// How much a poll fetches within its limits on records and bytes.
#[derive(Clone, Copy)]
pub(super) enum PollScope {
    ReadyPartitions,
    /// For a stream of single records. It puts back the records that it has not returned in time, so the partitions
    /// after the first would lose their turns.
    #[cfg_attr(not(feature = "async"), expect(dead_code, reason = "only that feature has streams"))]
    OneFetch,
}

/// The way in which the application processes the records of the current poll.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    Sequential,
    /// The records go to the partitions' queues. A fetch then ends after one turn with records, because those records
    /// change how much room the other partitions have.
    Concurrent,
}

/// How the current attempt of a poll treats the partitions whose errors were returned less than [`ERROR_BACKOFF`] ago.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailedPartitions {
    /// The poll cannot wait, and an empty result would pass for the end of the log.
    Retry,
    /// The poll can wait. `next_retry` is when the first of the skipped partitions is due.
    Skip { next_retry: Option<MonotonicTime> },
}

/// The result of one partition's turn.
#[allow(clippy::large_enum_variant, reason = "boxing the records would allocate in every turn")]
enum TurnOutcome {
    Records(PartitionRecords),
    /// There are no records, but the position or the metadata changed.
    Retry,
    /// The partition has records, but they exceed the bytes that the poll has left.
    NoRoom,
    Idle,
}

/// Result of one fetch attempt.
pub(super) enum FetchOutcome<R = ConsumerRecords> {
    Records(R),
    /// There are no records, but the position or the metadata changed. Fetch again without waiting.
    Retry,
    /// There is nothing to fetch.
    Idle,
    /// All positions are known to be valid, and at or after the end of the poll's [`FetchBound`].
    BoundReached,
}

impl Fetcher {
    pub(super) fn new(node: Arc<Node>, options: FetchOptions) -> Self {
        let assignment = SubscriptionState::new(node.local_topics().version());
        let waker = PollWaker::new();
        let prefetcher = node.partitions().prefetcher(PrefetchOptions {
            waker: signal_waker(waker.signal()),
            isolation: options.isolation,
            max_partition_bytes: options.max_fetch_bytes(),
        });
        Self {
            node,
            assignment,
            ready: ReadySet::default(),
            buffers: BufferPool::new(options.max_bytes.max(MIN_BUFFER_BYTES)),
            repeated_reads: RepeatedReads::default(),
            paused_checked_at: None,
            #[cfg(test)]
            visit_count: 0,
            options,
            default_poll_records: usize::MAX,
            scope: PollScope::ReadyPartitions,
            handling: Handling::Sequential,
            waker,
            prefetcher,
            remote_lookups: RemoteLookups::default(),
            skip_limits: SortedMap::new(),
            failed_partitions: FailedPartitions::Retry,
            membership: None,
            last_error_partition: None,
            reported_error: None,
            bounded_partitions: None,
            end_lookups: None,
            validator: PositionValidator::default(),
        }
    }

    pub(super) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Returns the signal that an idle poll waits on.
    pub(super) fn signal(&self) -> &sync::Arc<Signal> {
        self.waker.signal()
    }

    pub(super) fn waker(&self) -> &PollWaker {
        &self.waker
    }

    pub(super) fn assignment(&self) -> &SubscriptionState {
        &self.assignment
    }

    pub(super) fn assignment_mut(&mut self) -> &mut SubscriptionState {
        &mut self.assignment
    }

    pub(super) fn membership(&self) -> Option<&Arc<MembershipManager>> {
        self.membership.as_ref()
    }

    pub(super) fn set_membership(&mut self, membership: Option<Arc<MembershipManager>>) {
        self.membership = membership;
    }

    /// Returns the subset of `partitions` that is assigned, in sorted order.
    pub(super) fn assigned_among(&self, partitions: &PartitionSet) -> Vec<TopicPartition> {
        self.assignment.states_in(partitions).map(TopicPartitionState::topic_partition).collect()
    }

    /// Applies any topic changes since the last call. Fails if the log is closed.
    pub(super) fn refresh_metadata(&mut self) -> Result<()> {
        self.node.check_open()?;
        // Read the version before the topics, so that a concurrent change triggers another refresh.
        let version = self.node.local_topics().version();
        if version != self.assignment.metadata_version() {
            self.assignment.apply_metadata(version, &self.node.local_topics().snapshot());
        }
        Ok(())
    }

    pub(super) fn index_of(&self, topic: &str, partition_index: u32) -> Result<usize> {
        self.assignment
            .index_of(topic, partition_index)
            .ok_or_else(|| self.not_assigned_error(topic, Some(partition_index)))
    }

    #[cfg(feature = "async")]
    pub(super) fn topic_id(&self, topic: &str, partition_index: u32) -> Result<crate::types::TopicId> {
        Ok(self.assignment.states()[self.index_of(topic, partition_index)?].topic_id())
    }

    fn select(&self, selector: PartitionSelector<'_>) -> Result<Vec<usize>> {
        let selected = self.assignment.select(selector);
        match selector {
            PartitionSelector::Topic(topic) if selected.is_empty() => Err(self.not_assigned_error(topic, None)),
            PartitionSelector::Partition(topic, partition_index) if selected.is_empty() => {
                Err(self.not_assigned_error(topic, Some(partition_index)))
            }
            _ => Ok(selected),
        }
    }

    fn not_assigned_error(&self, topic: &str, partition: Option<u32>) -> Error {
        match self.node.find_known_topic(topic, partition) {
            Ok(_) => Error::NotAssigned { topic: topic.to_owned(), partition },
            Err(error) => error,
        }
    }

    /// Returns the fetch position, or `None` if it is not initialized yet. If the position is not resolved to an offset
    /// yet, this can block on a lookup at the leader.
    pub(super) fn position(
        &self,
        topic: &str,
        partition_index: u32,
        deadline: MonotonicTime,
    ) -> Result<Option<Position>> {
        let index = self.index_of(topic, partition_index)?;
        let state = &self.assignment.states()[index];
        let route = state.route()?;
        let spec = match state.fetch_position {
            FetchPosition::Uninitialized => return Ok(None),
            FetchPosition::At(position) => return Ok(Some(position)),
            FetchPosition::Earliest => {
                if let Target::Local(replica) = route.target() {
                    return Ok(Some(replica.partition().log_start_offset().into()));
                }
                OffsetSpec::Earliest
            }
            FetchPosition::AwaitingLookup(spec) => spec,
        };
        let mut positions = self.look_up(&[index], spec, deadline)?;
        Ok(positions.pop())
    }

    /// Adds what ties `position` to this history of the partition, so that the application can save it.
    pub(super) fn identify(&self, topic: &str, partition_index: u32, mut position: Position) -> Result<Position> {
        let state = &self.assignment.states()[self.index_of(topic, partition_index)?];
        position.topic_id = Some(state.topic_id());
        if position.leader_epoch.is_none()
            && let Target::Local(replica) = state.route()?.target()
        {
            position.leader_epoch = replica.partition().committed_epoch_before(position.offset);
        }
        Ok(position)
    }

    /// Like [`Self::position`], but also completes a pending lookup, so that the next fetch starts at the result.
    pub(super) fn resolve_position(
        &mut self,
        topic: &str,
        partition_index: u32,
        deadline: MonotonicTime,
    ) -> Result<Option<Position>> {
        if let Some(prefetcher) = &mut self.prefetcher {
            prefetcher.receive(&mut self.assignment);
        }
        let index = self.index_of(topic, partition_index)?;
        let position = self.position(topic, partition_index, deadline)?;
        let state = &self.assignment.states()[index];
        if state.fetch_position.is_awaiting_lookup()
            && let Some(position) = position
        {
            self.assignment.set_position(index, FetchPosition::At(position));
        }
        Ok(position)
    }

    /// Returns the position for `start` without waiting for another node or the object store. The position is an
    /// offset, or is looked up before the first fetch.
    pub(super) fn start_position(&self, index: usize, start: StartOffset) -> Result<FetchPosition> {
        let position = start.position();
        let Some(spec) = position.unresolved() else { return Ok(position) };
        if self.prefetcher.is_some() || RemoteLookups::is_needed(&self.assignment.states()[index], spec) {
            return Ok(FetchPosition::AwaitingLookup(spec));
        }
        match self.look_up(&[index], spec, self.node.env().api_deadline()) {
            Ok(positions) => Ok(FetchPosition::At(positions[0])),
            // The topic was deleted. Any position will do, because the next fetch handles the deletion.
            Err(Error::UnknownTopic { .. }) => Ok(FetchPosition::Earliest),
            Err(error) => Err(error),
        }
    }

    /// Looks up an offset in each of the given partitions, waiting for their leaders.
    fn look_up(&self, indexes: &[usize], spec: OffsetSpec, deadline: MonotonicTime) -> Result<Vec<Position>> {
        let states = self.assignment.states();
        let mut queries = Vec::with_capacity(indexes.len());
        for &index in indexes {
            let state = &states[index];
            queries.push(PartitionQuery::new(state.topic_id(), state.partition_index, spec));
        }
        let results = self.node.scheduler().block_on(self.node.partitions().list_offsets(
            &queries,
            self.options.isolation,
            deadline,
        ))?;

        let mut positions = Vec::with_capacity(indexes.len());
        for (&index, result) in indexes.iter().zip(results) {
            match result {
                Ok(offset) => positions.push(Position::from(offset)),
                Err(Error::Other(OtherError::UnknownTopicId { .. })) => {
                    return Err(Error::UnknownTopic { name: states[index].topic.to_string() });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(positions)
    }

    pub(super) fn seek(&mut self, topic: &str, partition_index: u32, position: Position) -> Result<()> {
        self.refresh_metadata()?;
        let index = self.index_of(topic, partition_index)?;
        let state = &self.assignment.states()[index];
        let route = state.route()?;
        position.check_topic(topic, state.topic_id())?;
        let position = Position::new(position.offset, position.leader_epoch);
        if position.offset > Offset::MAX {
            // Such an offset can be neither read nor committed.
            let mut log_start_offset = Offset::ZERO;
            let mut log_end_offset = Offset::MAX;
            if let Target::Local(replica) = route.target() {
                log_start_offset = replica.partition().log_start_offset();
                log_end_offset = replica.partition().log_end_offset();
            }
            return Err(Error::OffsetOutOfRange {
                partition: state.topic_partition(),
                requested: position.offset,
                log_start_offset,
                log_end_offset,
            });
        }
        self.assignment.seek(index, FetchPosition::At(position));
        Ok(())
    }

    /// Seeks a consumer's selected partitions to the offsets that `spec` refers to now, so that any commit can include
    /// them. Fails if no partition is selected. If an error occurs, no position changes.
    pub(super) fn seek_to_current(
        &mut self,
        selector: PartitionSelector<'_>,
        spec: OffsetSpec,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let indexes = self.select_existing(selector)?;
        if indexes.is_empty() {
            return Err(Error::NothingAssigned);
        }
        self.look_up_and_seek(&indexes, spec, deadline)
    }

    fn look_up_and_seek(&mut self, indexes: &[usize], spec: OffsetSpec, deadline: MonotonicTime) -> Result<()> {
        let positions = self.look_up(indexes, spec, deadline)?;
        for (&index, position) in indexes.iter().zip(positions) {
            self.assignment.seek(index, FetchPosition::At(position));
        }
        Ok(())
    }

    /// Turns the start positions that no fetch has resolved yet into offsets, so that a commit includes them. Without
    /// a committed offset, the group would not notice if retention deleted a partition's first records.
    ///
    /// An unavailable partition must not hold up the commits of the others. It is tried once, and then left to the
    /// polls, which report its errors.
    pub(super) fn resolve_start_positions(&mut self) {
        let mut indexes = Vec::new();
        let mut queries = Vec::new();
        for index in self.assignment.uncommitted_indexes() {
            let state = &self.assignment.states()[index];
            if let Some(spec) = state.fetch_position.unresolved()
                && !state.prefetch.has_lookup_failed
            {
                indexes.push(index);
                queries.push(PartitionQuery::new(state.topic_id(), state.partition_index, spec));
            }
        }
        if queries.is_empty() {
            return;
        }
        let scheduler = self.node.scheduler();
        let deadline = self.now().after(START_LOOKUP_TIMEOUT);
        let lookup = self.node.partitions().list_offsets(&queries, self.options.isolation, deadline);
        let lookup = scheduler.executor().timeout_at(deadline, lookup);
        let mut results = scheduler.block_on(lookup).ok().flatten().unwrap_or_default().into_iter();
        for index in indexes {
            match results.next() {
                Some(Ok(offset)) => self.assignment.set_position(index, FetchPosition::At(offset.into())),
                Some(Err(_)) | None => self.assignment.state_mut(index).prefetch.has_lookup_failed = true,
            }
        }
    }

    /// Seeks a reader's selected partitions to `target`, which can block on lookups at their leaders. If an error
    /// occurs, no position changes.
    pub(super) fn seek_to(&mut self, selector: PartitionSelector<'_>, target: StartOffset) -> Result<()> {
        self.seek_with_deadline(selector, target, self.node.env().api_deadline())
    }

    /// Like [`Self::seek_to`], as one step of a longer call.
    pub(super) fn seek_with_deadline(
        &mut self,
        selector: PartitionSelector<'_>,
        target: StartOffset,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let indexes = self.select_existing(selector)?;
        let position = target.position();
        if let FetchPosition::AwaitingLookup(spec) = position {
            return self.look_up_and_seek(&indexes, spec, deadline);
        }
        for index in indexes {
            self.assignment.seek(index, position);
        }
        Ok(())
    }

    /// Marks the selected positions as uninitialized.
    pub(super) fn clear_positions(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
        for index in self.select_existing(selector)? {
            self.assignment.seek(index, FetchPosition::Uninitialized);
        }
        Ok(())
    }

    /// Returns the indexes of the selected partitions.
    ///
    /// Deleted partitions are skipped, because a poll reports them. They cause an error here only if the selector names
    /// a topic or partition and all of the selected partitions are deleted.
    fn select_existing(&mut self, selector: PartitionSelector<'_>) -> Result<Vec<usize>> {
        self.refresh_metadata()?;
        let states = self.assignment.states();
        let (deleted, existing): (Vec<usize>, Vec<usize>) =
            self.select(selector)?.into_iter().partition(|&index| states[index].is_deleted());
        if existing.is_empty()
            && selector != PartitionSelector::All
            && let Some(&index) = deleted.first()
        {
            // A deleted partition has no route, so this returns the error that describes the deletion.
            states[index].route()?;
        }
        Ok(existing)
    }

    pub(super) fn pause(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
        self.refresh_metadata()?;
        for index in self.select(selector)? {
            let state = self.assignment.state_mut(index);
            state.paused = true;
            state.stop_fetching();
        }
        if selector == PartitionSelector::All {
            self.assignment.is_fully_paused = true;
        }
        self.assignment.bump_revision();
        Ok(())
    }

    pub(super) fn resume(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
        self.refresh_metadata()?;
        for index in self.select(selector)? {
            self.assignment.state_mut(index).paused = false;
        }
        self.assignment.is_fully_paused = false;
        self.assignment.bump_revision();
        Ok(())
    }

    pub(super) fn paused(&self) -> Vec<TopicPartition> {
        let mut paused = Vec::new();
        for state in self.assignment.states() {
            if state.paused {
                paused.push(state.topic_partition());
            }
        }
        paused
    }

    pub(super) fn last_error_partition(&self) -> Option<&TopicPartition> {
        self.last_error_partition.as_ref()
    }

    pub(super) fn clear_error_partition(&mut self) {
        self.last_error_partition = None;
    }

    pub(super) fn set_error_partition(&mut self, partition: TopicPartition) {
        self.last_error_partition = Some(partition);
    }

    /// Records that the current poll is about to return an error.
    pub(super) fn note_reported_error(&mut self) {
        self.reported_error = Some(ReportedError { time: self.now(), partition: self.last_error_partition.clone() });
    }

    /// If the previous poll has returned an error from the same source as the current one, returns when it did.
    pub(super) fn previous_report_time(&self) -> Option<MonotonicTime> {
        let previous = self.reported_error.as_ref()?;
        if previous.partition == self.last_error_partition { Some(previous.time) } else { None }
    }

    pub(super) fn clear_reported_error(&mut self) {
        self.reported_error = None;
    }

    pub(super) fn now(&self) -> MonotonicTime {
        self.node.clock().monotonic()
    }

    /// Returns `false` if the group could have reassigned the partitions to another member by now.
    fn has_valid_lease(&self) -> bool {
        self.membership.as_ref().is_none_or(|membership| membership.can_fetch())
    }

    /// Returns when an idle poll must fetch again even without a signal. Never later than `deadline`.
    pub(super) fn next_check(&self, deadline: MonotonicTime) -> MonotonicTime {
        let deadline = self.next_retry().map_or(deadline, |next_retry| next_retry.min(deadline));
        match &self.prefetcher {
            Some(prefetcher) => prefetcher.next_check(deadline),
            None => deadline,
        }
    }

    /// If the current attempt has skipped failed partitions, returns when the first of them is due.
    pub(super) fn next_retry(&self) -> Option<MonotonicTime> {
        match self.failed_partitions {
            FailedPartitions::Retry => None,
            FailedPartitions::Skip { next_retry } => next_retry,
        }
    }

    #[cfg(feature = "async")]
    pub(super) fn set_scope(&mut self, scope: PollScope) {
        self.scope = scope;
    }

    pub(super) const fn handling(&self) -> Handling {
        self.handling
    }

    pub(super) const fn set_handling(&mut self, handling: Handling) {
        self.handling = handling;
    }

    /// Lets the partition that has waited longest read its discarded records again. See `repeated_reads`.
    pub(super) fn permit_repeated_read(&mut self) {
        if let Some(index) = self.repeated_reads.permit_next(self.assignment.revision()) {
            self.assignment.mark_received(index);
        }
    }

    /// Returns `true` if a partition waits for [`Self::permit_repeated_read`].
    pub(super) fn has_deferred_reads(&self) -> bool {
        self.repeated_reads.has_deferred()
    }

    pub(super) fn max_poll_records(&self) -> usize {
        self.options.max_poll_records.unwrap_or(self.default_poll_records)
    }

    /// Sets the limit on a poll's records that applies unless the application has set one.
    pub(super) const fn set_default_poll_records(&mut self, count: usize) {
        self.default_poll_records = count;
    }

    /// Makes iterating over `records` count as polling, if the consumer itself has chosen to return that many.
    pub(super) fn report_progress_of(&self, records: &mut ConsumerRecords) {
        let has_grown = self.options.max_poll_records.is_none() && records.max_count() > BASE_RECORDS;
        if has_grown && let Some(membership) = &self.membership {
            records.report_progress_to(membership.progress());
        }
    }

    /// Ends the current `poll_to_end` loop, if there is one.
    pub(super) fn clear_end_offsets(&mut self) {
        if self.end_lookups.is_none() {
            return;
        }
        self.end_lookups = None;
        for index in 0..self.assignment.len() {
            self.assignment.state_mut(index).end_offset = EndOffset::Unknown;
        }
    }

    fn remaining_partitions(&mut self, bound: &FetchBound) -> Result<RemainingPartitions> {
        let mut remaining = RemainingPartitions::default();
        match bound {
            FetchBound::OnePartition { partition, end } => {
                let index = self.index_of(&partition.topic, partition.partition)?;
                remaining.add(index, &self.assignment.states()[index], *end);
            }
            FetchBound::EndOffsets => {
                let waker = signal_waker(self.signal());
                self.end_lookups.get_or_insert_default().poll(&self.node, &mut self.assignment, &waker)?;
                for (index, state) in self.assignment.states().iter().enumerate() {
                    match state.end_offset {
                        _ if state.paused => {}
                        EndOffset::Known(end) => remaining.add(index, state, end),
                        _ if state.is_deleted() => remaining.add(index, state, Offset::ZERO),
                        EndOffset::Unknown | EndOffset::Requested => remaining.has_unknown_ends = true,
                    }
                }
            }
        }
        Ok(remaining)
    }

    /// Fetches from the ready partitions without waiting, up to the limits of one poll and the end of `bound`.
    pub(super) fn fetch(&mut self, bound: Option<&FetchBound>) -> Result<FetchOutcome> {
        self.last_error_partition = None;
        self.refresh_metadata()?;
        let error = match self.fetch_within(bound) {
            Err(error) => error,
            outcome => return outcome,
        };
        outage::wait_out(self.node.env(), Err(error))?;
        self.last_error_partition = None;
        // A poll that can wait then repeats the request, and gives the other partitions their turns.
        self.signal().raise();
        Ok(FetchOutcome::Idle)
    }

    fn fetch_within(&mut self, bound: Option<&FetchBound>) -> Result<FetchOutcome> {
        let Some(bound) = bound else { return self.fetch_once() };
        let RemainingPartitions { to_fetch, to_validate, has_unknown_ends } = self.remaining_partitions(bound)?;
        if to_fetch.is_empty() && !has_unknown_ends {
            let Some((index, position)) = to_validate else { return Ok(FetchOutcome::BoundReached) };
            return self.validate_position(index, position);
        }
        let progress = (to_fetch.len(), has_unknown_ends);
        self.bounded_partitions = Some(to_fetch);
        let outcome = self.fetch_once();
        self.bounded_partitions = None;
        if !matches!(outcome, Ok(FetchOutcome::Idle)) {
            return outcome;
        }
        // Even an idle fetch can move a position to the end.
        let remaining = self.remaining_partitions(bound)?;
        let is_unchanged = (remaining.to_fetch.len(), remaining.has_unknown_ends) == progress;
        Ok(if is_unchanged { FetchOutcome::Idle } else { FetchOutcome::Retry })
    }

    fn validate_position(&mut self, index: usize, position: Position) -> Result<FetchOutcome> {
        let waker = signal_waker(self.signal());
        match self.validator.poll(&self.node, self.assignment.state_mut(index), position, &waker) {
            Poll::Pending => Ok(FetchOutcome::Idle),
            Poll::Ready(Ok(())) => Ok(FetchOutcome::Retry),
            Poll::Ready(Err(error)) => match self.handle_fetch_error(index, error) {
                Ok(TurnOutcome::Retry) => Ok(FetchOutcome::Retry),
                Ok(_) => Ok(FetchOutcome::Idle),
                Err(error) => {
                    self.last_error_partition = Some(self.assignment.states()[index].topic_partition());
                    Err(error)
                }
            },
        }
    }

    /// Returns the offset at which the current fetch must stop reading a partition, if it has a bound.
    fn bound_end(&self, index: usize) -> Option<Offset> {
        let ends = self.bounded_partitions.as_ref()?;
        ends.get(&self.assignment.states()[index].partition_id()).copied()
    }

    /// Moves a partition's end in the current `poll_to_end` loop up to `compacted_end`. See `end_offsets`.
    fn extend_end(&mut self, index: usize, compacted_end: Offset) {
        let state = self.assignment.state_mut(index);
        let EndOffset::Known(end) = state.end_offset else { return };
        if compacted_end <= end {
            return;
        }
        state.end_offset = EndOffset::Known(compacted_end);
        if let Some(ends) = &mut self.bounded_partitions
            && let Some(bound) = ends.get_mut(&state.partition_id())
            && *bound == end
        {
            *bound = compacted_end;
        }
    }

    fn is_outside_bound(&self, index: usize) -> bool {
        self.bounded_partitions.is_some() && self.bound_end(index).is_none()
    }

    /// Resets the state that lasts until a poll returns or waits.
    pub(super) fn begin_attempt(&mut self, failed_partitions: FailedPartitions) {
        self.skip_limits.clear();
        self.failed_partitions = failed_partitions;
    }

    fn fetch_once(&mut self) -> Result<FetchOutcome> {
        if !self.has_valid_lease() {
            return Ok(FetchOutcome::Idle);
        }
        if let Some(prefetcher) = &mut self.prefetcher {
            prefetcher.restrict_to(self.bounded_partitions.as_ref().map(|ends| ends.keys().copied().collect()));
            prefetcher.receive(&mut self.assignment);
        } else {
            self.remote_lookups.poll(&self.node, &mut self.assignment, self.options.isolation, self.waker.signal());
        }
        let outcome = self.fetch_ready_partitions();
        let Some(prefetcher) = &mut self.prefetcher else { return outcome };
        prefetcher.send(&self.assignment);
        let Ok(FetchOutcome::Idle) = outcome else { return outcome };
        // Check once more for responses before the poll goes to sleep.
        let has_new_results = prefetcher.receive(&mut self.assignment);
        Ok(if has_new_results { FetchOutcome::Retry } else { FetchOutcome::Idle })
    }

    /// Gives the ready partitions their turns in round-robin order.
    fn fetch_ready_partitions(&mut self) -> Result<FetchOutcome> {
        self.ready.refresh(&mut self.assignment, self.waker.signal());
        let mut collector = FetchCollector::new(self.poll_limits(), self.options.max_fetch_bytes());
        let mut without_records = FetchOutcome::Idle;
        let mut start = self.assignment.next_fetch_index();
        for _ in 0..self.ready.len() {
            let Some(index) = self.ready.next_from(start) else { break };
            start = index + 1;
            if self.is_outside_bound(index) {
                continue;
            }
            if let Some(retry_at) = self.backoff_end(index) {
                let next_retry = self.next_retry().map_or(retry_at, |earlier| earlier.min(retry_at));
                self.failed_partitions = FailedPartitions::Skip { next_retry: Some(next_retry) };
                continue;
            }
            match self.take_turn(index, &mut collector)? {
                TurnOutcome::Records(records) => collector.add(index, records),
                TurnOutcome::Retry => without_records = FetchOutcome::Retry,
                TurnOutcome::NoRoom | TurnOutcome::Idle => {}
            }
            if collector.is_finished() {
                break;
            }
        }
        while let Some(index) = collector.next_unfinished() {
            if let TurnOutcome::Records(records) = self.take_turn(index, &mut collector)? {
                collector.add(index, records);
            }
        }
        if collector.is_empty() {
            return Ok(without_records);
        }
        let records = collector.into_records();
        // The lease may have expired during the reads.
        if !self.has_valid_lease() {
            self.rewind(&records);
            return Ok(FetchOutcome::Idle);
        }
        Ok(FetchOutcome::Records(records))
    }

    /// Returns when a partition that has failed gets its next turn, or `None` if it need not wait.
    fn backoff_end(&self, index: usize) -> Option<MonotonicTime> {
        let retry_at = self.assignment.states()[index].prefetch.retry_at?;
        let must_wait = self.failed_partitions != FailedPartitions::Retry && self.now() < retry_at;
        if must_wait { Some(retry_at) } else { None }
    }

    fn poll_limits(&self) -> PollLimits {
        let fetches = match (self.handling, self.scope) {
            (Handling::Sequential, PollScope::ReadyPartitions) => usize::MAX,
            (Handling::Sequential, PollScope::OneFetch) | (Handling::Concurrent, _) => 1,
        };
        PollLimits { records: self.max_poll_records(), bytes: self.options.max_bytes, fetches }
    }

    /// Moves the positions back to the start of `records`, which the poll will not return.
    fn rewind(&mut self, records: &ConsumerRecords) {
        for partition in records.partitions() {
            if let Some(index) = self.assignment.index_of(partition.topic(), partition.partition()) {
                self.assignment.set_position(index, FetchPosition::At(partition.start()));
            }
        }
    }

    /// Fetches from one partition, and records whose turn is next. Fails only if the poll has no records yet.
    fn take_turn(&mut self, index: usize, collector: &mut FetchCollector) -> Result<TurnOutcome> {
        let prefetch = &self.assignment.states()[index].prefetch;
        let had_buffered = prefetch.buffered.is_some();
        let was_throttled = prefetch.is_throttled;
        let result = self.fetch_partition(index, collector);
        let can_end_turn = self.reserve_buffer(index);
        if had_buffered || was_throttled {
            self.update_prefetcher(index);
        }
        match result {
            Ok(TurnOutcome::Idle) => Ok(TurnOutcome::Idle),
            Ok(outcome) => {
                let state = self.assignment.state_mut(index);
                state.stop_listening_to_appends();
                state.prefetch.retry_at = None;
                let has_no_room = matches!(outcome, TurnOutcome::NoRoom);
                if has_no_room || state.prefetch.has_remainder() {
                    collector.finish();
                }
                let next_index = if can_end_turn && !has_no_room { index + 1 } else { index };
                self.assignment.set_next_fetch_index(next_index);
                Ok(outcome)
            }
            Err(error) if collector.is_empty() => {
                self.end_failed_turn(index, &error);
                Err(error)
            }
            Err(error) => {
                // The next poll starts here. It finds a local error again, and with current details.
                if had_buffered || self.is_store_error(index, &error) {
                    self.put_back_error(index, error);
                }
                self.assignment.set_next_fetch_index(index);
                collector.finish();
                Ok(TurnOutcome::Idle)
            }
        }
    }

    /// Reserves the memory of what a partition has left after its turn. Returns `false` if that does not fit, and the
    /// partition must therefore keep its turn.
    fn reserve_buffer(&mut self, index: usize) -> bool {
        let prefetch = &mut self.assignment.state_mut(index).prefetch;
        prefetch.reservation = None;
        if !prefetch.has_remainder() && !prefetch.is_throttled {
            return true;
        }
        let bytes = prefetch.buffered_bytes();
        prefetch.reservation = self.buffers.reserve(bytes);
        if prefetch.reservation.is_some() {
            return true;
        }
        if self.handling == Handling::Sequential && !prefetch.is_throttled {
            return false;
        }
        // A partition that waits for its handlers must not stop the others, so it reads the records again later. That
        // read is smaller, unless this one was a single batch.
        if prefetch.remainder().is_some_and(|remainder| remainder.batch_count() == 1) {
            prefetch.reservation = self.buffers.reserve_alone(bytes);
        }
        if prefetch.reservation.is_none() {
            prefetch.discard_buffered();
            prefetch.is_throttled = true;
        }
        true
    }

    /// Records that the poll returns the error of a partition.
    fn end_failed_turn(&mut self, index: usize, error: &Error) {
        let retry_at = self.now().after(ERROR_BACKOFF);
        let state = self.assignment.state_mut(index);
        state.listener = None;
        state.prefetch.retry_at = Some(retry_at);
        self.assignment.set_next_fetch_index(index + 1);
        self.last_error_partition = Some(self.assignment.states()[index].topic_partition());
        if matches!(error, Error::UnknownTopic { .. }) {
            self.assignment.mark_deletion_reported(index, &self.node.local_topics().snapshot());
        }
    }

    /// Keeps an error from another node or the object store for the next poll. Such an error takes a request to recur,
    /// so busy polls could otherwise discard it forever.
    fn put_back_error(&mut self, index: usize, error: Error) {
        self.assignment.state_mut(index).prefetch.buffered = Some(Buffered::Ready(Err(error)));
        self.update_prefetcher(index);
    }

    fn is_store_error(&self, index: usize, error: &Error) -> bool {
        let Target::Local(replica) = self.assignment.states()[index].fetch_target() else { return false };
        is_from_object_store(error, replica)
    }

    /// Tells the prefetcher that a partition's position or buffered result has changed.
    fn update_prefetcher(&mut self, index: usize) {
        if let Some(prefetcher) = &mut self.prefetcher {
            prefetcher.update(&self.assignment, index);
        }
    }

    /// Fetches from one partition. If it is idle, makes sure that its next change raises the signal.
    fn fetch_partition(&mut self, index: usize, collector: &mut FetchCollector) -> Result<TurnOutcome> {
        #[cfg(test)]
        {
            self.visit_count += 1;
        }
        let state = &self.assignment.states()[index];
        // A group member skips deleted partitions, because the group will revoke them.
        let awaits_revocation = state.is_leaving || (state.is_deleted() && self.membership.is_some());
        let awaits_start =
            state.fetch_position == FetchPosition::Uninitialized || state.start_commit == StartCommit::InFlight;
        if state.paused || awaits_revocation || awaits_start {
            self.ready.remove(index);
            return Ok(TurnOutcome::Idle);
        }
        if state.start_commit == StartCommit::Due && !state.fetch_position.is_awaiting_lookup() {
            // The next attempt sends the commit.
            return Ok(TurnOutcome::Retry);
        }
        let room = match (self.handling, &state.queue) {
            // The next attempt creates the queue.
            (Handling::Concurrent, None) => return Ok(TurnOutcome::Retry),
            (Handling::Concurrent, Some(queue)) => queue.room(),
            // An ordinary poll must not overtake the records of concurrent handlers.
            (Handling::Sequential, Some(queue)) if !queue.is_empty() => Amount::default(),
            (Handling::Sequential, _) => Amount::UNLIMITED,
        };
        if room.is_exhausted() {
            // The end of a handler brings the partition back.
            self.assignment.state_mut(index).throttle();
            self.ready.remove(index);
            return Ok(TurnOutcome::Idle);
        }
        let has_discarded_records = state.prefetch.is_throttled && state.prefetch.buffered.is_none();
        if has_discarded_records && self.handling == Handling::Concurrent {
            let is_permitted = self.repeated_reads.request(index, self.assignment.revision());
            if !is_permitted {
                self.ready.remove(index);
                return Ok(TurnOutcome::Idle);
            }
        }
        self.assignment.state_mut(index).prefetch.is_throttled = false;
        collector.begin_turn(room);
        let outcome = self.try_fetch(index, collector)?;
        if !matches!(outcome, TurnOutcome::Idle) {
            return Ok(outcome);
        }
        let state = self.assignment.state_mut(index);
        match state.fetch_target() {
            Target::Local(_) if state.has_listener_with_id(index) => {}
            Target::Local(_) => {
                // A listener's id is the partition's index in the assignment. Replace any listener whose id is
                // outdated.
                state.listen(self.waker.signal(), index);
                // Fetch again, because the listener does not report changes from before it was registered.
                return self.try_fetch(index, collector);
            }
            Target::Remote(_) | Target::NoLeader => {
                state.listener = None;
                if !state.prefetch.has_records() {
                    self.ready.remove(index);
                }
            }
        }
        Ok(TurnOutcome::Idle)
    }

    /// Reads one partition once, and advances its position or handles the error.
    fn try_fetch(&mut self, index: usize, collector: &FetchCollector) -> Result<TurnOutcome> {
        if let Some(remainder) = self.take_remainder(index) {
            return Ok(self.split(index, remainder, collector));
        }
        let memory_limit = self.buffers.max_read_bytes(self.assignment.len()).unwrap_or(usize::MAX);
        match self.read(index, collector.next_fetch_bytes().min(memory_limit)) {
            Ok(None) => Ok(TurnOutcome::Idle),
            Ok(Some(empty)) if empty.next_offset() == empty.fetch_offset() => {
                self.handle_empty_fetch(index, &empty);
                Ok(TurnOutcome::Idle)
            }
            Ok(Some(fetched)) => Ok(self.handle_nonempty_fetch(index, fetched, collector)),
            Err(error) if collector.is_empty() => self.handle_fetch_error(index, error),
            Err(error) => Err(error),
        }
    }

    /// Takes the partition's remainder, unless the local replica has deleted its first records since they were fetched.
    /// The poll then reports that, as it would without a remainder.
    fn take_remainder(&mut self, index: usize) -> Option<FetchSplitter> {
        let state = self.assignment.state_mut(index);
        let remainder = state.prefetch.take_remainder()?;
        if let Target::Local(replica) = state.fetch_target()
            && remainder.start_offset() < replica.partition().log_start_offset()
        {
            state.prefetch.buffered = None;
            return None;
        }
        Some(remainder)
    }

    fn handle_empty_fetch(&mut self, index: usize, fetched: &FetchData) {
        let state = &self.assignment.states()[index];
        // An empty partition leaves the ready set if it has a listener to bring it back.
        if state.has_listener_with_id(index) {
            self.ready.remove(index);
        }
        // The partition may have records that stay invisible until they are synced, so request that sync now.
        if let Target::Local(replica) = state.fetch_target() {
            replica.partition().flusher().expedite_flush();
        }
        // Even an empty fetch resolves `Earliest` to a fixed offset.
        if state.fetch_position == FetchPosition::Earliest {
            self.assignment.replace_position(index, fetched.fetch_offset().into());
        }
    }

    fn handle_nonempty_fetch(&mut self, index: usize, fetched: FetchData, collector: &FetchCollector) -> TurnOutcome {
        self.extend_end(index, fetched.compacted_end());
        let is_within_bound = self.bound_end(index).is_none_or(|end| fetched.next_offset() <= end);
        let limit = collector.turn_limit();
        let batches = fetched.batches();
        let is_within_limits = fetched.max_record_count() <= limit.records
            && batches.size_bytes() + batches.decompressed_bytes() <= limit.bytes
            && collector.has_room_for(batches.size_bytes());
        if is_within_bound && is_within_limits {
            self.advance_position(index, fetched, collector)
        } else {
            self.split(index, FetchSplitter::new(fetched), collector)
        }
    }

    fn handle_fetch_error(&mut self, index: usize, error: Error) -> Result<TurnOutcome> {
        // The lease may have expired during the read.
        if !self.has_valid_lease() {
            return Ok(TurnOutcome::Idle);
        }
        let state = self.assignment.state_mut(index);
        match error {
            Error::OffsetOutOfRange { log_start_offset, .. } if state.fetch_position == FetchPosition::Earliest => {
                // The fetch used an outdated log start offset for `Earliest`, so retry from the current one.
                state.prefetch.log_start_offset = log_start_offset;
                state.prefetch.can_long_poll = false;
                Ok(TurnOutcome::Retry)
            }
            Error::OffsetOutOfRange { log_start_offset, .. } => self.apply_reset_policy(index, log_start_offset, error),
            Error::Closed { .. } => self.handle_closed_partition(error),
            _ => Err(error),
        }
    }

    /// Advances past the records that the poll has room for, and keeps the others as the partition's remainder.
    fn split(&mut self, index: usize, splitter: FetchSplitter, collector: &FetchCollector) -> TurnOutcome {
        if !collector.has_room_for(splitter.size_bytes()) {
            self.postpone(index, splitter);
            return TurnOutcome::NoRoom;
        }
        let limit = collector.turn_limit();
        let max_records = splitter.records_to_reach(limit.bytes, limit.records);
        let (part, remainder) = match self.bound_end(index) {
            Some(end) => splitter.split_below(end, max_records),
            None => splitter.split(max_records),
        };
        if let Some(remainder) = remainder {
            let has_reached_end = part.records().count() < max_records;
            if self.assignment.states()[index].end_offset != EndOffset::Unknown && has_reached_end {
                // A `poll_to_end` loop never returns these records, and the next poll may be a long time away.
                self.postpone(index, remainder);
            } else {
                self.keep_remainder(index, remainder);
            }
        }
        self.advance_position(index, part, collector)
    }

    /// Leaves fetched records to a later poll. They are kept in memory only if they came from another node.
    fn postpone(&mut self, index: usize, records: FetchSplitter) {
        let state = self.assignment.state_mut(index);
        match state.fetch_target() {
            // Reading the records again is cheap, and keeping them would keep their segment on disk.
            Target::Local(_) => state.prefetch.buffered = None,
            Target::Remote(_) | Target::NoLeader => self.keep_remainder(index, records),
        }
    }

    fn keep_remainder(&mut self, index: usize, remainder: FetchSplitter) {
        self.discard_paused_remainders();
        self.buffers.observe(&remainder);
        let max_turn_records = self.max_poll_records();
        let prefetch = &mut self.assignment.state_mut(index).prefetch;
        prefetch.remainder_turns = remainder.remaining_offsets().div_ceil(max_turn_records as u64);
        let later_batches = prefetch.take_ready().and_then(Result::ok);
        prefetch.buffered = Some(Buffered::Remainder(Box::new(remainder), later_batches));
    }

    /// Frees the memory of the partitions that stay paused while others are read.
    fn discard_paused_remainders(&mut self) {
        if self.paused_checked_at == Some(self.assignment.revision()) {
            return;
        }
        self.paused_checked_at = Some(self.assignment.revision());
        for index in 0..self.assignment.len() {
            let state = self.assignment.state_mut(index);
            if state.paused {
                state.prefetch.discard_buffered();
            }
        }
    }

    /// Retries if the partition may have been closed by a topic change, and fails with `error` otherwise.
    fn handle_closed_partition(&self, error: Error) -> Result<TurnOutcome> {
        self.node.check_open()?;
        if self.node.local_topics().version() == self.assignment.metadata_version() {
            Err(error)
        } else {
            Ok(TurnOutcome::Retry)
        }
    }

    /// Takes the buffered result or reads from the local replica. Returns `None` if neither is possible yet.
    fn read(&mut self, index: usize, max_bytes: usize) -> Result<Option<FetchData>> {
        let state = &self.assignment.states()[index];
        let route = state.route()?;
        if state.prefetch.buffered.is_some() {
            return self.take_buffered(index, max_bytes);
        }
        let options = ReadOptions::new().isolation_level(self.options.isolation).max_bytes(max_bytes);
        // Read from a follower on this node if that is preferred (KIP-392). After any error, use the leader instead.
        if let Some(Target::Local(replica)) = state.follower() {
            let result = match replica.check_readable_follower(Some(route.state.leader_epoch)) {
                Ok(()) => read_local(replica, state.fetch_position, options),
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                let now = self.now();
                self.assignment.state_mut(index).prefetch.fall_back_to_leader(&error, now);
                self.assignment.bump_revision();
                return Ok(None);
            }
            return result;
        }
        let Target::Local(replica) = route.target() else { return Ok(None) };
        match read_local(replica, state.fetch_position, options) {
            Err(Error::ReplicaUnderRepair { .. }) => Ok(None),
            // The store's errors do not depend on the leadership. Ignoring one would repeat the download at once.
            Err(error) if is_from_object_store(&error, replica) => Err(error),
            Err(error) if !replica.is_standalone() => {
                // If the replica is no longer the leader, ignore the error, because new metadata will redirect the
                // fetch. Otherwise, buffer the error like one from another node. If a stale leader could have caused
                // the error, `take_buffered` withholds it until the leadership is confirmed.
                if replica.check_leader(Some(route.state.leader_epoch)).is_ok() {
                    self.assignment.state_mut(index).prefetch.buffered = Some(Buffered::error(error));
                    self.assignment.bump_revision();
                }
                self.take_buffered(index, max_bytes)
            }
            result => result,
        }
    }

    /// Decodes up to `max_bytes` of the buffered result, if there is one that a poll may return.
    fn take_buffered(&mut self, index: usize, max_bytes: usize) -> Result<Option<FetchData>> {
        let share = self.buffers.share(self.assignment.len());
        let prefetch = &mut self.assignment.state_mut(index).prefetch;
        let Some(result) = prefetch.take_ready() else { return Ok(None) };
        // No fetch of this partition is in flight now, so its next one can change its size.
        prefetch.max_fetch_bytes = share;
        let mut raw = result?;
        let later_batches = raw.split_off(max_bytes);
        let split_offset = raw.next_offset;
        let state = &self.assignment.states()[index];
        let offset = state.remote_position().unwrap_or_default().offset;
        let fetched = FetchData::from_raw(raw, offset, self.options.isolation, state.max_decompressed_bytes())?;
        // If decoding has stopped early, the rest is fetched again.
        if fetched.next_offset() == split_offset {
            self.assignment.state_mut(index).prefetch.set_later_batches(later_batches);
        }
        Ok(Some(fetched))
    }

    /// Advances the position past `fetched`.
    fn advance_position(&mut self, index: usize, fetched: FetchData, collector: &FetchCollector) -> TurnOutcome {
        let start = match self.assignment.states()[index].fetch_position {
            FetchPosition::At(position) => position,
            _ => fetched.fetch_offset().into(),
        };
        if fetched.next_offset() == fetched.fetch_offset() {
            // The bound is at the position.
            self.assignment.replace_position(index, start);
            return TurnOutcome::Idle;
        }
        self.assignment.replace_position(index, Position::new(fetched.next_offset(), fetched.leader_epoch()));

        let state = self.assignment.state_mut(index);
        let has_visible_records = fetched.records().next().is_some();
        // A partition's records end at its position, so they include the invisible offsets that a later turn skips.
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

    /// Resets an out-of-range position, or returns `error` if the policy does not allow that.
    fn apply_reset_policy(&mut self, index: usize, log_start_offset: Offset, error: Error) -> Result<TurnOutcome> {
        let position = match self.options.offset_reset_policy {
            OffsetResetPolicy::Error => return Err(error),
            // The poll can return before it fetches again, and only a resolved position can be compared with the
            // unprocessed records. If the log start offset moves meanwhile, the position is reset again.
            OffsetResetPolicy::Earliest => FetchPosition::At(log_start_offset.into()),
            OffsetResetPolicy::Latest => self.start_position(index, StartOffset::Latest)?,
        };
        self.assignment.set_position(index, position);
        Ok(TurnOutcome::Retry)
    }
}

fn read_local(replica: &Replica, position: FetchPosition, options: ReadOptions) -> Result<Option<FetchData>> {
    let Position { offset, leader_epoch, .. } = match position {
        FetchPosition::Uninitialized | FetchPosition::AwaitingLookup(_) => return Ok(None),
        FetchPosition::Earliest => replica.partition().log_start_offset().into(),
        FetchPosition::At(position) => position,
    };
    replica.partition().try_read_with_epoch(offset, leader_epoch, options).map(Some)
}

fn is_from_object_store(error: &Error, replica: &Replica) -> bool {
    match error {
        Error::Tier { .. } => true,
        Error::Corrupt { offsets, .. } => offsets.start < replica.partition().log_state().local_log_start,
        _ => false,
    }
}

#[cfg(all(test, not(loom)))]
impl Fetcher {
    /// Returns the number of listeners that can raise the signal, derived from its reference count. The waker holds one
    /// reference, and each listener holds two.
    pub(super) fn listener_count(&self) -> usize {
        (sync::Arc::strong_count(self.signal()) - 1).div_ceil(2)
    }
}
