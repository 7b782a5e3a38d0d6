//! Finds a client's partitions by name, and reads or changes their positions and pauses between fetches.
//!
//! An `index` is a partition's place in the assignment, and a `partition_index` is its number in its topic.
//!
//! A position is *unresolved* while it names a place, such as the earliest record or a time, but not yet an offset. A
//! *lookup* asks the partition's leader for that offset.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::consumer::position::{FetchPosition, Position, StartOffset};
use crate::consumer::prefetch::remote_lookups::RemoteLookups;
use crate::consumer::subscription_state::{PartitionSelector, SubscriptionState, TopicPartitionState};
use crate::directory::local_topics::Target;
use crate::error::{Error, OtherError, Result};
use crate::group::state_machine::PartitionSet;
use crate::node::Node;
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::types::{IsolationLevel, Offset, TopicPartition};

/// How long a commit waits for the start offsets of the partitions that have not been fetched yet.
const START_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A client's assignment, together with the node that supplies its metadata and looks up its offsets.
pub(in crate::consumer) struct AssignedPartitions {
    pub(super) node: Arc<Node>,
    pub(super) assignment: SubscriptionState,
    /// Decides which offset is the latest.
    pub(super) isolation: IsolationLevel,
    /// Whether a prefetcher completes the lookups of positions in the background, as it does in a cluster.
    pub(super) has_prefetcher: bool,
}

impl AssignedPartitions {
    pub(super) fn now(&self) -> MonotonicTime {
        self.node.clock().monotonic()
    }

    /// Returns the subset of `partitions` that is assigned, in sorted order.
    pub(in crate::consumer) fn assigned_among(&self, partitions: &PartitionSet) -> Vec<TopicPartition> {
        self.assignment.states_in(partitions).map(TopicPartitionState::topic_partition).collect()
    }

    /// Applies any topic changes since the last call. Fails if the log is closed.
    pub(in crate::consumer) fn refresh_metadata(&mut self) -> Result<()> {
        self.node.check_open()?;
        // Read the version before the topics, so that a concurrent change triggers another refresh.
        let version = self.node.local_topics().version();
        if version != self.assignment.metadata_version() {
            self.assignment.apply_metadata(version, &self.node.local_topics().snapshot());
        }
        Ok(())
    }

    pub(in crate::consumer) fn index_of(&self, topic: &str, partition_index: u32) -> Result<usize> {
        self.assignment
            .index_of(topic, partition_index)
            .ok_or_else(|| self.not_assigned_error(topic, Some(partition_index)))
    }

    #[cfg(feature = "async")]
    pub(in crate::consumer) fn topic_id(&self, topic: &str, partition_index: u32) -> Result<crate::types::TopicId> {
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
    pub(in crate::consumer) fn position(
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

    /// Completes `position` for the application to save. The topic id lets a later seek detect a recreated topic, and
    /// the leader epoch lets it detect truncation. A missing epoch is filled in only if the leader is on this node.
    pub(in crate::consumer) fn with_topic_id_and_epoch(
        &self,
        topic: &str,
        partition_index: u32,
        mut position: Position,
    ) -> Result<Position> {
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
    pub(in crate::consumer) fn start_position(&self, index: usize, start: StartOffset) -> Result<FetchPosition> {
        let position = start.position();
        let Some(spec) = position.unresolved() else { return Ok(position) };
        if self.has_prefetcher || RemoteLookups::is_needed(&self.assignment.states()[index], spec) {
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
        let results =
            self.node.scheduler().block_on(self.node.partitions().list_offsets(&queries, self.isolation, deadline))?;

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

    pub(in crate::consumer) fn seek(&mut self, topic: &str, partition_index: u32, position: Position) -> Result<()> {
        self.refresh_metadata()?;
        let index = self.index_of(topic, partition_index)?;
        let state = &self.assignment.states()[index];
        let route = state.route()?;
        position.check_topic(topic, state.topic_id())?;
        // Leave out the topic id, which has now been checked.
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
    pub(in crate::consumer) fn seek_to_current(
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
    pub(in crate::consumer) fn resolve_start_positions(&mut self) {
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
        let lookup = self.node.partitions().list_offsets(&queries, self.isolation, deadline);
        let lookup = scheduler.executor().timeout_at(deadline, lookup);
        // If the wait fails or times out, there are no results, and every lookup counts as failed.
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
    pub(in crate::consumer) fn seek_to(&mut self, selector: PartitionSelector<'_>, target: StartOffset) -> Result<()> {
        self.seek_with_deadline(selector, target, self.node.env().api_deadline())
    }

    /// Like [`Self::seek_to`], as one step of a longer call.
    pub(in crate::consumer) fn seek_with_deadline(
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
    pub(in crate::consumer) fn clear_positions(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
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

    pub(in crate::consumer) fn pause(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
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

    pub(in crate::consumer) fn resume(&mut self, selector: PartitionSelector<'_>) -> Result<()> {
        self.refresh_metadata()?;
        for index in self.select(selector)? {
            self.assignment.state_mut(index).paused = false;
        }
        self.assignment.is_fully_paused = false;
        self.assignment.bump_revision();
        Ok(())
    }

    pub(in crate::consumer) fn paused(&self) -> Vec<TopicPartition> {
        let mut paused = Vec::new();
        for state in self.assignment.states() {
            if state.paused {
                paused.push(state.topic_partition());
            }
        }
        paused
    }
}
