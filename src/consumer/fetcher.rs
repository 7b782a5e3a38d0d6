//! Fetches from the assigned partitions in round-robin order.
//!
//! Invariants:
//!
//! - Whatever the result of a fetch, the next one goes to the next partition. A busy or failing partition cannot starve
//!   the others.
//! - A position advances only past returned records or invisible offsets (transaction markers, aborted records, gaps).
//!   Errors leave it unchanged. Only a seek or the offset reset policy moves it elsewhere.
//! - A group member returns records and advances positions only during its lease: the period in which the coordinator
//!   cannot have reassigned its partitions to another member.
//! - An idle poll registers its listeners, fetches once more and only then blocks, so it cannot miss a wake-up.
//!   Listeners exist only during an idle poll (see `poll_waiter`).

use std::sync::Arc;

use super::consumer_records::ConsumerRecords;
use super::membership::MembershipManager;
use super::position::{FetchPosition, OffsetResetPolicy, Position, StartOffset};
use super::subscription_state::{PartitionSelector, SubscriptionState, TopicPartitionState};
use super::waker::PollWaker;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::PartitionSet;
use crate::node::{Node, Topic};
use crate::partition::{FetchData, Partition, ReadOptions};
use crate::sync::{self, Signal};
use crate::types::{IsolationLevel, Offset, TopicPartition};

#[derive(Clone, Copy, Debug)]
pub(super) struct FetchOptions {
    pub(super) isolation: IsolationLevel,
    pub(super) offset_reset_policy: OffsetResetPolicy,
    pub(super) max_bytes: usize,
}

impl Default for FetchOptions {
    fn default() -> Self {
        Self {
            isolation: IsolationLevel::ReadCommitted,
            offset_reset_policy: OffsetResetPolicy::Error,
            max_bytes: 256 << 10,
        }
    }
}

/// Reads the assigned partitions for a consumer or reader.
pub(super) struct Fetcher {
    node: Arc<Node>,
    assignment: SubscriptionState,
    options: FetchOptions,
    waker: PollWaker,
    /// The group membership whose lease permits reading. `None` unless the consumer has joined a group.
    membership: Option<Arc<MembershipManager>>,
    /// The partition that caused the last poll's error.
    last_error_partition: Option<TopicPartition>,
}

/// Result of one fetch attempt.
pub(super) enum FetchOutcome {
    Records(ConsumerRecords),
    /// There are no records, but the position or the metadata changed. Fetch again without waiting.
    Retry,
    /// There is nothing to fetch.
    Idle,
}

impl Fetcher {
    pub(super) fn new(node: Arc<Node>, options: FetchOptions) -> Self {
        let assignment = SubscriptionState::new(node.local_topics().version());
        Self { node, assignment, options, waker: PollWaker::new(), membership: None, last_error_partition: None }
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

    pub(super) fn isolation(&self) -> IsolationLevel {
        self.options.isolation
    }

    pub(super) fn assignment(&self) -> &SubscriptionState {
        &self.assignment
    }

    pub(super) fn assignment_mut(&mut self) -> &mut SubscriptionState {
        &mut self.assignment
    }

    pub(super) fn set_membership(&mut self, membership: Arc<MembershipManager>) {
        self.membership = Some(membership);
    }

    /// Returns the subset of `partitions` that is assigned, in sorted order.
    pub(super) fn assigned_among(&self, partitions: &PartitionSet) -> Vec<TopicPartition> {
        self.assignment.states_in(partitions).map(TopicPartitionState::topic_partition).collect()
    }

    /// Assigns all partitions of `topic`. Partitions added later are read from their log start offset.
    pub(super) fn assign_topic(&mut self, topic: &Topic, start: StartOffset) -> Result<()> {
        let isolation = self.options.isolation;
        self.assignment.assign_topic(topic, |partition| start.resolve(partition, isolation))
    }

    pub(super) fn assign_partition(&mut self, topic: &Topic, partition_index: u32, start: StartOffset) -> Result<()> {
        let isolation = self.options.isolation;
        self.assignment.assign_partition(topic, partition_index, |partition| start.resolve(partition, isolation))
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

    fn index_of(&self, topic: &str, partition_index: u32) -> Result<usize> {
        self.assignment
            .index_of(topic, partition_index)
            .ok_or_else(|| self.not_assigned_error(topic, Some(partition_index)))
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
        let lookup = self.node.local_topics().get(topic).and_then(|topic| match partition {
            Some(partition_index) => topic.partition(partition_index).map(drop),
            None => Ok(()),
        });
        lookup.err().unwrap_or_else(|| Error::NotAssigned { topic: topic.to_owned(), partition })
    }

    /// Returns the fetch position, or `None` if it is not initialized yet.
    pub(super) fn position(&self, topic: &str, partition_index: u32) -> Result<Option<Position>> {
        self.assignment.states()[self.index_of(topic, partition_index)?].position()
    }

    pub(super) fn seek(&mut self, topic: &str, partition_index: u32, position: Position) -> Result<()> {
        self.refresh_metadata()?;
        let index = self.index_of(topic, partition_index)?;
        let state = self.assignment.state_mut(index);
        let partition = state.partition()?;
        if position.offset > Offset::MAX {
            // Such an offset can be neither read nor committed.
            let (log_start_offset, log_end_offset) = (partition.log_start_offset(), partition.log_end_offset());
            let (partition, requested) = (state.topic_partition(), position.offset);
            return Err(Error::OffsetOutOfRange { partition, requested, log_start_offset, log_end_offset });
        }
        state.seek(FetchPosition::At(position));
        Ok(())
    }

    /// Seeks each selected partition to `target`.
    pub(super) fn seek_to(&mut self, selector: PartitionSelector<'_>, target: StartOffset) -> Result<()> {
        let isolation = self.options.isolation;
        self.set_positions(selector, |partition| target.resolve(partition, isolation))
    }

    /// Marks the selected positions as uninitialized.
    pub(super) fn clear_positions(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
        self.set_positions(selector, |_| Ok(FetchPosition::Uninitialized))
    }

    /// Sets the position of all selected partitions, or of none if an error occurs.
    ///
    /// Deleted partitions are skipped, because a poll reports them. They cause an error here only if the selector names
    /// a topic or partition and all of the selected partitions are deleted.
    fn set_positions(
        &mut self,
        selector: PartitionSelector<'_>,
        resolve: impl Fn(&Partition) -> Result<FetchPosition>,
    ) -> Result<()> {
        self.refresh_metadata()?;
        let (mut positions, mut first_error) = (Vec::new(), None);
        for index in self.select(selector)? {
            match self.assignment.states()[index].partition() {
                Ok(partition) => positions.push((index, resolve(partition)?)),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        if let Some(error) = first_error.filter(|_| positions.is_empty() && selector != PartitionSelector::All) {
            return Err(error);
        }
        for (index, position) in positions {
            self.assignment.state_mut(index).seek(position);
        }
        Ok(())
    }

    pub(super) fn set_paused(&mut self, selector: PartitionSelector<'_>, paused: bool) -> Result<()> {
        self.refresh_metadata()?;
        for index in self.select(selector)? {
            self.assignment.state_mut(index).paused = paused;
        }
        self.assignment.bump_revision();
        Ok(())
    }

    pub(super) fn paused(&self) -> Vec<TopicPartition> {
        self.assignment.states().iter().filter(|state| state.paused).map(TopicPartitionState::topic_partition).collect()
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

    pub(super) fn now(&self) -> MonotonicTime {
        self.node.clock().monotonic()
    }

    /// Returns `false` if another member may own the assigned partitions by now.
    fn has_valid_lease(&self) -> bool {
        self.membership.as_ref().is_none_or(|membership| membership.can_fetch())
    }

    /// Tries each partition at most once, stopping at the first that is not idle.
    pub(super) fn fetch(&mut self) -> Result<FetchOutcome> {
        self.last_error_partition = None;
        self.refresh_metadata()?;
        if !self.has_valid_lease() {
            return Ok(FetchOutcome::Idle);
        }
        for _ in 0..self.assignment.len() {
            let index = self.assignment.advance_round_robin();
            match self.fetch_partition(index) {
                Ok(FetchOutcome::Idle) => {}
                Ok(outcome) => return Ok(outcome),
                Err(error) => {
                    self.last_error_partition = Some(self.assignment.states()[index].topic_partition());
                    if matches!(error, Error::UnknownTopic { .. }) {
                        self.assignment.mark_deletion_reported(index, &self.node.local_topics().snapshot());
                    }
                    return Err(error);
                }
            }
        }
        Ok(FetchOutcome::Idle)
    }

    fn fetch_partition(&mut self, index: usize) -> Result<FetchOutcome> {
        let options = self.options;
        let state = &self.assignment.states()[index];
        // A group member skips deleted partitions, because the group will revoke them.
        if state.paused
            || state.fetch_position == FetchPosition::Uninitialized
            || state.is_deleted() && self.membership.is_some()
        {
            return Ok(FetchOutcome::Idle);
        }
        let result = read(state, options);
        let is_empty = result.as_ref().is_ok_and(|fetched| fetched.next_offset() == fetched.fetch_offset());
        // The lease may have expired during the read.
        if !is_empty && !self.has_valid_lease() {
            return Ok(FetchOutcome::Idle);
        }
        let state = self.assignment.state_mut(index);
        match result {
            Ok(fetched) => Ok(advance_position(state, fetched)),
            Err(Error::OffsetOutOfRange { .. }) if state.fetch_position == FetchPosition::Earliest => {
                Ok(FetchOutcome::Retry)
            }
            Err(error @ Error::OffsetOutOfRange { .. }) => apply_reset_policy(state, error, options),
            Err(error @ Error::Closed { .. }) => self.handle_closed_partition(error),
            Err(error) => Err(error),
        }
    }

    /// Retries if the partition may have been closed by a topic change, and fails with `error` otherwise.
    fn handle_closed_partition(&self, error: Error) -> Result<FetchOutcome> {
        self.node.check_open()?;
        if self.node.local_topics().version() == self.assignment.metadata_version() {
            Err(error)
        } else {
            Ok(FetchOutcome::Retry)
        }
    }
}

fn read(state: &TopicPartitionState, options: FetchOptions) -> Result<FetchData> {
    let partition: &Partition = state.partition()?;
    // The caller skips partitions with an uninitialized position.
    let Position { offset, leader_epoch } = state.fetch_position.resolve(partition).unwrap_or_default();
    let options = ReadOptions::new().isolation_level(options.isolation).max_bytes(options.max_bytes);
    partition.try_read_with_epoch(offset, leader_epoch, options)
}

/// Advances the position past `fetched`. Even an empty fetch resolves `Earliest` to a fixed offset.
fn advance_position(state: &mut TopicPartitionState, fetched: FetchData) -> FetchOutcome {
    let advanced = fetched.next_offset() > fetched.fetch_offset();
    if advanced {
        state.fetch_position =
            FetchPosition::At(Position { offset: fetched.next_offset(), leader_epoch: fetched.leader_epoch() });
    } else if state.fetch_position == FetchPosition::Earliest {
        state.fetch_position = FetchPosition::At(fetched.fetch_offset().into());
    }
    match fetched.records().next() {
        Some(_) => {
            state.has_returned_records = true;
            FetchOutcome::Records(ConsumerRecords::new(Arc::clone(&state.topic), state.partition_index, fetched))
        }
        None if advanced => FetchOutcome::Retry,
        None => FetchOutcome::Idle,
    }
}

/// Resets an out-of-range position, or returns `error` if the policy does not allow that.
fn apply_reset_policy(state: &mut TopicPartitionState, error: Error, options: FetchOptions) -> Result<FetchOutcome> {
    let target = match options.offset_reset_policy {
        OffsetResetPolicy::Error => return Err(error),
        OffsetResetPolicy::Earliest => StartOffset::Earliest,
        OffsetResetPolicy::Latest => StartOffset::Latest,
    };
    state.fetch_position = target.resolve(state.partition()?, options.isolation)?;
    Ok(FetchOutcome::Retry)
}

#[cfg(all(test, not(loom)))]
impl Fetcher {
    /// Returns the number of listeners that can raise the signal.
    pub(super) fn listener_count(&self) -> usize {
        sync::Arc::strong_count(self.signal()) - 1
    }
}
