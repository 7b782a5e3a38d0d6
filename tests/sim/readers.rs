//! Simulated `Reader`s, which consume without a group and leave it to the application to save their positions. Each
//! must see every visible record once, in order.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::consumer::{PartitionRecords, Position, StartOffset};
use taffrail::types::{IsolationLevel, TopicId};
use taffrail::{ConsumerRecords, Error, Offset, ReadOptions, Reader, Timestamp, TopicPartition};

use super::end_offsets::{EndOffsets, PollToEnd};
use super::model::PartitionId;
use super::rng::Rng;
use super::world::World;

/// A simulated application that reads records. It outlives a restart of the log, and then opens a new reader.
pub(super) struct ReaderActor {
    reader: Option<Reader>,
    max_bytes: usize,
    isolation: IsolationLevel,
    /// The expected position by topic and partition. A partition without an entry starts at its log start offset.
    expected_offsets: BTreeMap<(String, u32), u64>,
    saved_positions: BTreeMap<PartitionId, SavedPosition>,
    end_offsets: EndOffsets,
}

/// A position that the application has stored outside the log.
#[derive(Clone, Copy, Debug)]
struct SavedPosition {
    position: Position,
    /// Whether the records before the position must survive a power loss.
    durable: bool,
    /// Whether a power loss may have dropped records before the position.
    may_be_truncated: bool,
}

impl ReaderActor {
    pub(super) fn new(rng: &mut Rng) -> Self {
        let max_bytes = rng.pick(&[1, 300, 2_000, 256 << 10]);
        let isolation = rng.pick(&[IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted]);
        Self {
            reader: None,
            max_bytes,
            isolation,
            expected_offsets: BTreeMap::new(),
            saved_positions: BTreeMap::new(),
            end_offsets: EndOffsets::default(),
        }
    }

    /// Drops the reader, keeping the saved positions.
    pub(super) fn close(&mut self) {
        self.reader = None;
        self.expected_offsets.clear();
        self.end_offsets.clear();
    }

    pub(super) fn on_power_loss(&mut self) {
        for saved in self.saved_positions.values_mut() {
            saved.may_be_truncated |= !saved.durable;
        }
    }
}

/// A reader's position and the partition's offsets before a poll.
struct FetchState {
    topic: String,
    partition_id: PartitionId,
    position: Position,
    /// The log start offset.
    start: u64,
    /// The log end offset.
    end: u64,
    high_watermark: u64,
}

impl World {
    pub(super) fn step_reader(&mut self) {
        let index = self.rng.index(self.readers.len());
        if self.readers[index].reader.is_none() && !self.open_reader(index) {
            return;
        }
        match self.rng.below(24) {
            0 => self.seek_reader(index),
            1 => self.pause_or_resume_reader(index),
            2 if self.rng.one_in(3) => {
                self.trace.log(format_args!("reader {index} closes"));
                self.readers[index].close();
            }
            3 => self.fetch_without_reader(index),
            _ => {
                for _ in 0..self.rng.between(1, 3) {
                    self.poll_reader(index);
                }
            }
        }
    }

    /// Opens a reader on all open topics and seeks to the saved positions. Returns `false` if no topic is open.
    fn open_reader(&mut self, index: usize) -> bool {
        let names: Vec<_> = self.topic_names().iter().filter(|name| self.is_topic_open(name)).copied().collect();
        if names.is_empty() {
            return false;
        }
        let builder = self.log().reader().topics(names.iter().copied()).max_bytes(self.readers[index].max_bytes);
        let reader = builder
            .isolation_level(self.readers[index].isolation)
            .open()
            .unwrap_or_else(|error| panic!("failed to open reader: {error}"));
        self.trace.log(format_args!("reader {index} reads {names:?}"));
        self.readers[index].close();
        self.readers[index].reader = Some(reader);
        for topic_partition in self.reader_assignment(index) {
            let Some(partition_id) = self.partition_id(&topic_partition) else { continue };
            let Some(saved) = self.readers[index].saved_positions.get(&partition_id).copied() else { continue };
            self.seek_reader_to(index, &topic_partition, saved.position);
        }
        true
    }

    fn is_topic_open(&self, name: &str) -> bool {
        self.describe_topic(name).is_some_and(|topic| topic.partitions.len() == topic.config.get_partitions() as usize)
    }

    fn reader(&mut self, index: usize) -> &mut Reader {
        self.readers[index].reader.as_mut().unwrap()
    }

    fn reader_assignment(&mut self, index: usize) -> Vec<TopicPartition> {
        self.reader(index).assignment()
    }

    /// Returns the partition's current id, or `None` if it is not open.
    fn partition_id(&mut self, topic_partition: &TopicPartition) -> Option<PartitionId> {
        let topic = self.observe_topic(&topic_partition.topic)?;
        if topic_partition.partition as usize >= topic.partitions.len() {
            return None;
        }
        Some((topic.id, topic_partition.partition))
    }

    fn seek_reader_to(&mut self, index: usize, topic_partition: &TopicPartition, position: Position) {
        let result = self.reader(index).seek((&topic_partition.topic, topic_partition.partition), position);
        self.trace.log(format_args!("reader {index} seeks to {position:?} in {topic_partition}: {result:?}"));
        if result.is_ok() {
            self.readers[index]
                .expected_offsets
                .insert((topic_partition.topic.clone(), topic_partition.partition), position.offset.0);
        }
    }

    fn seek_reader(&mut self, index: usize) {
        let assigned = self.reader_assignment(index);
        let topic_partition = self.rng.pick(&assigned);
        let Some(partition_id) = self.partition_id(&topic_partition) else { return };
        let Some(partition) = self.partition(&topic_partition.topic, partition_id.0, partition_id.1) else { return };
        let start = partition.log_start_offset().0;
        let high_watermark = partition.high_watermark().0;
        match self.rng.below(4) {
            0 => self.reset_reader(index, &topic_partition, StartOffset::Earliest),
            1 => self.reset_reader(index, &topic_partition, StartOffset::Latest),
            2 => {
                let known: Vec<_> =
                    self.model.partition(partition_id).records.values().map(|known| known.timestamp).collect();
                let timestamp = if known.is_empty() { Timestamp(0) } else { self.rng.pick(&known) };
                self.reset_reader(index, &topic_partition, StartOffset::Time(timestamp));
            }
            _ => {
                let offset = Offset(self.rng.between(start, high_watermark));
                self.seek_reader_to(index, &topic_partition, offset.into());
            }
        }
    }

    /// Calls `Log::fetch` with the reader's settings, at a random offset in one of the reader's partitions.
    fn fetch_without_reader(&mut self, index: usize) {
        let assigned = self.reader_assignment(index);
        let topic_partition = self.rng.pick(&assigned);
        let Some(partition_id) = self.partition_id(&topic_partition) else { return };
        let Some(partition) = self.partition(&topic_partition.topic, partition_id.0, partition_id.1) else { return };
        let from = self.rng.between(partition.log_start_offset().0, partition.high_watermark().0);
        // A wait for a download would let time pass, in which the log could change.
        #[cfg(feature = "slow-tests")]
        if from < partition.local_log_start_offset().0 {
            return;
        }
        let ReaderActor { max_bytes, isolation, .. } = self.readers[index];
        let options = ReadOptions::new().max_bytes(max_bytes).isolation_level(isolation);
        let (fetched, next) = match self.log().fetch(&topic_partition, Offset(from), options) {
            Ok(result) => result,
            Err(error) => return self.check_read_error(&error),
        };
        self.trace.log(format_args!("fetch reads {topic_partition} from {from} to {}", next.offset));
        let delivered: Vec<_> = fetched.iter().map(|record| record.offset().0).collect();
        assert!(
            !delivered.is_empty() || next.offset >= partition.last_stable_offset(),
            "an empty fetch stopped before the end of {topic_partition}"
        );
        if from < next.offset.0 {
            let name = topic_partition.topic.as_str();
            self.check_visibility("a fetch", isolation, (name, partition_id), from..next.offset.0, &delivered);
        }
    }

    fn reset_reader(&mut self, index: usize, topic_partition: &TopicPartition, target: StartOffset) {
        let selector = (topic_partition.topic.as_str(), topic_partition.partition);
        let reader = self.reader(index);
        let result = match target {
            StartOffset::Latest => reader.seek_to_end(selector),
            StartOffset::Time(timestamp) => reader.seek_to_time(selector, timestamp),
            _ => reader.seek_to_beginning(selector),
        };
        self.trace.log(format_args!("reader {index} seeks to {target:?} in {topic_partition}: {result:?}"));
        match result {
            Ok(()) => {}
            Err(Error::UnknownTopic { .. }) if self.model.topic(&topic_partition.topic).was_ever_deleted() => {
                self.readers[index].close();
                return;
            }
            Err(error) => return self.check_read_error(&error),
        }
        let key = (topic_partition.topic.clone(), topic_partition.partition);
        if target == StartOffset::Earliest {
            self.readers[index].expected_offsets.remove(&key);
            return;
        }
        let Ok(position) = self.reader(index).position((&topic_partition.topic, topic_partition.partition)) else {
            return;
        };
        self.readers[index].expected_offsets.insert(key, position.offset.0);
        if let (StartOffset::Time(timestamp), Some(partition_id)) = (target, self.partition_id(topic_partition)) {
            let last_stable = match self.partition(&topic_partition.topic, partition_id.0, partition_id.1) {
                Some(partition) => partition.last_stable_offset().0,
                None => 0,
            };
            self.check_timestamp_lookup(partition_id, timestamp, position.offset.0, last_stable);
        }
    }

    /// Checks that a lookup returned the first record at or after `timestamp`.
    fn check_timestamp_lookup(
        &mut self,
        partition_id: PartitionId,
        timestamp: Timestamp,
        offset: u64,
        last_stable: u64,
    ) {
        let is_compacted = self.model.is_compacted(partition_id.0);
        let partition = self.model.partition(partition_id);
        let missed = partition.records.range(..offset).find(|(_, record)| record.timestamp >= timestamp);
        let may_have_gaps = !partition.corrupt_ranges.is_empty() || is_compacted;
        assert!(
            missed.is_none() || may_have_gaps,
            "lookup of {timestamp} returned offset {offset}, skipping {missed:?}"
        );
        let too_old =
            partition.records.get(&offset).filter(|record| offset < last_stable && record.timestamp < timestamp);
        assert!(too_old.is_none(), "lookup of {timestamp} returned the older record {too_old:?}");
    }

    fn pause_or_resume_reader(&mut self, index: usize) {
        let assigned = self.reader_assignment(index);
        let topic_partition = self.rng.pick(&assigned);
        let should_resume = self.rng.one_in(2);
        let selector = (topic_partition.topic.as_str(), topic_partition.partition);
        let reader = self.readers[index].reader.as_mut().unwrap();
        let result = if should_resume { reader.resume(selector) } else { reader.pause(selector) };
        self.trace.log(format_args!(
            "reader {index} {} {topic_partition}: {result:?}",
            if should_resume { "resumes" } else { "pauses" }
        ));
    }

    /// Polls once and checks the result. Returns whether more records may be available.
    pub(crate) fn poll_reader(&mut self, index: usize) -> bool {
        if self.readers[index].reader.is_none() && !self.open_reader(index) {
            return false;
        }
        let states = self.reader_fetch_states(index);
        match self.call_reader_poll(index) {
            Ok(records) if records.is_empty() => {
                self.trace.log(format_args!("reader {index} polls no records"));
                self.check_reader_skips(index, &states, &[]);
                false
            }
            Ok(records) => {
                self.check_reader_skips(index, &states, records.partitions());
                for partition in records.partitions() {
                    self.on_reader_records(index, &states, partition);
                }
                true
            }
            Err(error) => {
                self.trace.log(format_args!("reader {index} fails to poll: {error}"));
                // Skip the check for a deleted topic. Its positions do not move, and its name may now refer to a new
                // topic.
                if !matches!(error, Error::UnknownTopic { .. }) {
                    self.check_reader_skips(index, &states, &[]);
                }
                self.on_reader_poll_error(index, &states, &error)
            }
        }
    }

    fn call_reader_poll(&mut self, index: usize) -> taffrail::Result<ConsumerRecords> {
        if !self.should_poll_to_end(self.readers[index].end_offsets.is_in_loop()) {
            self.readers[index].end_offsets.clear();
            return self.reader(index).try_poll();
        }
        let ends_before = self.visible_ends();
        let reader = self.reader(index);
        let result = reader.poll_to_end(Duration::ZERO);
        let paused = reader.paused();
        let mut positions = Vec::new();
        for name in reader.assignment().into_iter().filter(|name| !paused.contains(name)) {
            let position = reader.position(&name).ok();
            positions.push((name, position.map(|position| position.offset)));
        }
        let call = PollToEnd {
            ends_before,
            ends_after: self.visible_ends(),
            compacted_topics: self.compacted_topics(),
            positions,
            result,
        };
        self.trace_poll_to_end(&format!("reader {index}"), &call);
        self.readers[index].end_offsets.check(call)
    }

    fn reader_fetch_states(&mut self, index: usize) -> Vec<FetchState> {
        let mut states = Vec::new();
        for topic_partition in self.reader_assignment(index) {
            let Ok(position) = self.reader(index).position((&topic_partition.topic, topic_partition.partition)) else {
                continue;
            };
            let Some(partition_id) = self.partition_id(&topic_partition) else { continue };
            let Some(partition) = self.partition(&topic_partition.topic, partition_id.0, partition_id.1) else {
                continue;
            };
            let start = partition.log_start_offset().0;
            let end = partition.log_end_offset().0;
            let high_watermark = partition.high_watermark().0;
            let expected = self.readers[index]
                .expected_offsets
                .get(&(topic_partition.topic.clone(), topic_partition.partition))
                .copied();
            if let Some(expected_offset) = expected {
                assert!(
                    expected_offset == position.offset.0,
                    "reader {index} is at {position:?} in {topic_partition}, expected {expected:?}"
                );
            }
            states.push(FetchState {
                topic: topic_partition.topic,
                partition_id,
                position,
                start,
                end,
                high_watermark,
            });
        }
        states
    }

    fn on_reader_records(&mut self, index: usize, states: &[FetchState], records: &PartitionRecords) {
        let name = records.topic();
        let partition_index = records.partition();
        let state = states.iter().find(|state| state.topic == name && state.partition_id.1 == partition_index);
        let (partition_id, from) = match state {
            Some(state) => (state.partition_id, state.position.offset.0),
            None => self.new_partition_start(name, partition_index),
        };
        let durable = self.model.survives_power_loss(partition_id);
        let may_use_append_time = self.model.may_use_append_time(partition_id.0);
        let next = records.next_offset().0;
        let mut delivered = Vec::new();
        for record in records {
            let offset = record.offset().0;
            let is_duplicate_or_earlier = delivered.last().is_some_and(|last| *last >= offset);
            let is_ordered = (from..next).contains(&offset) && !is_duplicate_or_earlier;
            assert!(is_ordered, "reader {index} got offset {offset} of {name}-{partition_index} out of order");
            self.model.observe_read(partition_id, &record, durable, may_use_append_time);
            delivered.push(offset);
            self.trace.count("records read");
        }
        self.check_reader_visibility(index, name, partition_id, from..next, &delivered);
        assert!(
            next <= records.high_watermark().0,
            "reader {index} of {name}-{partition_index} reads above the high watermark"
        );
        self.trace.log(format_args!("reader {index} reads {name}-{partition_index} from {from} to {next}"));
        self.readers[index].expected_offsets.insert((name.to_owned(), partition_index), next);
        if self.rng.one_in(2) {
            let position = self.reader(index).position((name, partition_index)).unwrap();
            let saved = SavedPosition { position, durable, may_be_truncated: false };
            self.readers[index].saved_positions.insert(partition_id, saved);
        }
    }

    fn check_reader_visibility(
        &mut self,
        index: usize,
        name: &str,
        partition_id: PartitionId,
        range: Range<u64>,
        delivered: &[u64],
    ) {
        let client = format!("reader {index}");
        let isolation = self.readers[index].isolation;
        self.check_visibility(&client, isolation, (name, partition_id), range, delivered);
    }

    /// Checks that `delivered` holds exactly the records in `range` that are visible at the isolation level.
    pub(super) fn check_visibility(
        &mut self,
        client: &str,
        isolation: IsolationLevel,
        (name, partition_id): (&str, PartitionId),
        range: Range<u64>,
        delivered: &[u64],
    ) {
        let Some(partition) = self.partition(name, partition_id.0, partition_id.1) else { return };
        let is_read_committed = isolation == IsolationLevel::ReadCommitted;
        let last_stable = partition.last_stable_offset().0;
        assert!(
            !is_read_committed || range.end <= last_stable,
            "{client} read past last stable offset {last_stable} of {name}-{}: {range:?}",
            partition_id.1
        );
        let range = range.start.max(partition.log_start_offset().0)..range.end;
        let Some(in_log) = self.records_in_range(partition_id, &partition, range) else { return };
        if is_read_committed {
            self.model.check_committed_records(partition_id, delivered, in_log.into_iter(), self.clock.monotonic());
        } else {
            let in_log: Vec<_> = in_log.into_iter().map(|(offset, _)| offset).collect();
            assert_eq!(delivered, in_log, "{client} missed records of {name}-{}", partition_id.1);
        }
    }

    /// Checks the partitions that returned no records. Their positions may have advanced past aborted records and
    /// transaction markers. `returned` has the other partitions.
    fn check_reader_skips(&mut self, index: usize, states: &[FetchState], returned: &[PartitionRecords]) {
        for state in states {
            if returned
                .iter()
                .any(|records| records.topic() == state.topic && records.partition() == state.partition_id.1)
            {
                continue;
            }
            let Ok(position) = self.reader(index).position((&state.topic, state.partition_id.1)) else { continue };
            let topic_exists = self.describe_topic(&state.topic).is_some_and(|topic| topic.id == state.partition_id.0);
            if !topic_exists {
                continue;
            }
            let from = state.position.offset.0;
            let next = position.offset.0;
            assert!(
                from <= next,
                "the position of reader {index} in {}-{} moved backwards",
                state.topic,
                state.partition_id.1
            );
            if from < next {
                self.check_reader_visibility(index, &state.topic, state.partition_id, from..next, &[]);
                self.readers[index].expected_offsets.insert((state.topic.clone(), state.partition_id.1), next);
            }
        }
    }

    /// Returns the id and log start offset of a partition that the reader discovered during this poll.
    fn new_partition_start(&mut self, name: &str, partition_index: u32) -> (PartitionId, u64) {
        let topic_partition = TopicPartition { topic: name.to_owned(), partition: partition_index };
        let partition_id = self
            .partition_id(&topic_partition)
            .unwrap_or_else(|| panic!("{topic_partition} returned records, but is not open"));
        let partition = self.log().partition((name, partition_index)).unwrap();
        (partition_id, partition.log_start_offset().0)
    }

    /// Checks a poll error and handles it as an application would. Returns whether more records may be available.
    fn on_reader_poll_error(&mut self, index: usize, states: &[FetchState], error: &Error) -> bool {
        match error {
            Error::OffsetOutOfRange { partition, requested, log_start_offset, log_end_offset, .. } => {
                let state = self.reader_error_state(index, states, partition);
                let expected = state.map(|state| (state.position.offset, state.start, state.end));
                assert_eq!(
                    expected,
                    Some((*requested, log_start_offset.0, log_end_offset.0)),
                    "reader {index}: {error}"
                );
                self.on_reader_out_of_range(index, state, error);
            }
            Error::LogTruncation { partition, position, divergent_offset, .. } => {
                let state = self.reader_error_state(index, states, partition);
                let lost = state.filter(|state| {
                    state.position.offset == *position && self.saved_position_may_be_truncated(index, state)
                });
                let lost =
                    lost.unwrap_or_else(|| panic!("reader {index}: unexpected error without data loss: {error}"));
                self.readers[index].saved_positions.remove(&lost.partition_id);
                self.seek_reader_to(index, partition, (*divergent_offset).into());
            }
            Error::UnknownTopic { name, .. } => {
                let topic = &self.model.topics[name];
                let may_be_deleted = !topic.is_certainly_present() || topic.was_ever_deleted();
                assert!(may_be_deleted, "reader {index}: {error}, but the topic was never deleted");
                self.readers[index].close();
            }
            error if self.is_injected_store_error(error) => {
                self.trace.count("polls failed by the store");
                return false;
            }
            Error::Corrupt { path, offsets, .. } => {
                self.on_reader_corruption(index, states, path, offsets.start.0..offsets.end.0);
            }
            error => {
                self.check_read_error(error);
                return false;
            }
        }
        true
    }

    /// Returns the state of the partition that an error refers to.
    fn reader_error_state<'b>(
        &mut self,
        index: usize,
        states: &'b [FetchState],
        topic_partition: &TopicPartition,
    ) -> Option<&'b FetchState> {
        assert_eq!(
            self.reader(index).last_error_partition(),
            Some(topic_partition),
            "reader {index}: last_error_partition does not match the error"
        );
        states
            .iter()
            .find(|state| state.topic == topic_partition.topic && state.partition_id.1 == topic_partition.partition)
    }

    fn on_reader_out_of_range(&mut self, index: usize, state: Option<&FetchState>, error: &Error) {
        let state = state.unwrap_or_else(|| panic!("reader {index} has no position in the failed partition: {error}"));
        let topic_partition = TopicPartition { topic: state.topic.clone(), partition: state.partition_id.1 };
        let offset = state.position.offset.0;
        if offset < state.start {
            self.trace.count("reader out-of-range errors");
        } else {
            let lost = offset > state.end && self.saved_position_may_be_truncated(index, state);
            assert!(lost, "reader {index} of {topic_partition}: unexpected error without data loss: {error}");
        }
        self.readers[index].saved_positions.remove(&state.partition_id);
        self.reset_reader(index, &topic_partition, StartOffset::Earliest);
    }

    fn saved_position_may_be_truncated(&self, index: usize, state: &FetchState) -> bool {
        self.readers[index].saved_positions.get(&state.partition_id).is_some_and(|saved| saved.may_be_truncated)
    }

    fn on_reader_corruption(&mut self, index: usize, states: &[FetchState], path: &Path, offsets: Range<u64>) {
        let directory = path.parent().and_then(Path::file_name).and_then(|name| name.to_str()).unwrap_or_default();
        let topic_partition = TopicPartition::from_directory_name(directory).unwrap();
        let state = states
            .iter()
            .find(|state| state.topic == topic_partition.topic && state.partition_id.1 == topic_partition.partition);
        let Some(state) = state else { panic!("{topic_partition} is not assigned to the reader") };
        self.model.observe_corruption(state.partition_id, &offsets);
        self.trace.count("corrupt batch errors");
        self.seek_reader_to(index, &topic_partition, Offset(offsets.end).into());
    }

    fn check_read_error(&self, error: &Error) {
        if !self.is_injected_store_error(error) && !matches!(error, Error::Corrupt { .. }) {
            self.assert_error_allowed(error, "read failed");
        }
    }

    /// Polls until no records remain, then checks that every position is at the high watermark.
    pub(super) fn drain_reader(&mut self, index: usize) {
        if self.readers[index].reader.is_none() {
            let is_open = self.open_reader(index);
            if !is_open {
                return;
            }
        }
        self.reader(index).resume(taffrail::consumer::PartitionSelector::All).unwrap();
        let max_polls = 1_000 + 2 * self.model.sent.len();
        let mut polls = 0;
        while polls < max_polls {
            let should_poll_again = self.poll_reader(index);
            let has_downloaded = self.run_downloads();
            if !should_poll_again && !has_downloaded {
                break;
            }
            polls += 1;
        }
        assert!(polls < max_polls, "reader {index} never reached the end of the log");
        for state in self.reader_fetch_states(index) {
            let offset = state.position.offset.0;
            let name = &state.topic;
            let partition_index = state.partition_id.1;
            assert_eq!(
                offset, state.high_watermark,
                "reader {index} stopped before the end of {name}-{partition_index}"
            );
        }
    }

    /// Closes all readers after the log has stopped.
    pub(super) fn stop_readers(&mut self, lost_power: bool) {
        for reader in &mut self.readers {
            reader.close();
            if lost_power {
                reader.on_power_loss();
            }
        }
    }

    /// Discards the saved positions of deleted topics.
    pub(super) fn prune_saved_positions(&mut self, live_topics: &std::collections::BTreeSet<TopicId>) {
        for reader in &mut self.readers {
            reader.saved_positions.retain(|(topic, _), _| live_topics.contains(topic));
        }
    }
}
