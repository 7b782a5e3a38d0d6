//! Model-based test of the reader with random appends, transactions, deletions, new partitions, seeks and polls.
//!
//! The model tracks the entry at every offset and the expected position. Each poll must return exactly the visible
//! records between the old and new position, and may be empty only if none are left.

use proptest::prelude::*;

use super::{Fixture, append_at, append_transactional, end_transaction, is_out_of_range};
use crate::consumer::{ConsumerRecords, PartitionRecords, PartitionSelector, Reader, ReaderBuilder};
use crate::error::Error;
use crate::partition::Partition;
use crate::record::control::TransactionResult;
use crate::types::{IsolationLevel, Offset, Timestamp};
use crate::util::collections::{SortedMap, SortedSet};

/// A random operation. `partition` and `to` are reduced modulo the range that applies when the step runs. A `partition`
/// of `None` selects all partitions.
#[derive(Clone, Debug)]
enum Step {
    Append { partition: u8, records: u8 },
    BeginTransaction { partition: u8, records: u8 },
    EndTransaction { partition: u8, commits: bool },
    AdvanceLogStart { partition: u8, to: u16 },
    AddPartition,
    Seek { partition: u8, to: u16 },
    SeekToBeginning { partition: Option<u8> },
    SeekToEnd { partition: Option<u8> },
    SeekToTime { partition: u8, to: u16 },
    Pause { partition: u8 },
    Resume { partition: Option<u8> },
    Poll { times: u8 },
}

fn step() -> impl Strategy<Value = Step> {
    let index = any::<u8>();
    prop_oneof![
        8 => (index, 1..6_u8).prop_map(|(partition, records)| Step::Append { partition, records }),
        3 => (index, 1..4_u8).prop_map(|(partition, records)| Step::BeginTransaction { partition, records }),
        3 => (index, any::<bool>()).prop_map(|(partition, commits)| Step::EndTransaction { partition, commits }),
        2 => (index, any::<u16>()).prop_map(|(partition, to)| Step::AdvanceLogStart { partition, to }),
        1 => Just(Step::AddPartition),
        2 => (index, any::<u16>()).prop_map(|(partition, to)| Step::Seek { partition, to }),
        1 => proptest::option::of(index).prop_map(|partition| Step::SeekToBeginning { partition }),
        1 => proptest::option::of(index).prop_map(|partition| Step::SeekToEnd { partition }),
        1 => (index, any::<u16>()).prop_map(|(partition, to)| Step::SeekToTime { partition, to }),
        1 => index.prop_map(|partition| Step::Pause { partition }),
        2 => proptest::option::of(index).prop_map(|partition| Step::Resume { partition }),
        9 => (1..5_u8).prop_map(|times| Step::Poll { times }),
    ]
}

/// The content of one offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Record {
        timestamp: u16,
    },
    /// A record in an open transaction.
    Pending {
        producer: i64,
        timestamp: u16,
    },
    /// A record in an aborted transaction.
    Aborted {
        timestamp: u16,
    },
    Marker,
}

const MARKER_TIMESTAMP: u16 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedPosition {
    Earliest,
    At(u64),
}

#[derive(Debug)]
struct PartitionModel {
    topic: &'static str,
    index: u32,
    partition: Partition,
    entries: Vec<Entry>,
    start: u64,
    position: ExpectedPosition,
    paused: bool,
    /// The first offset of each open transaction, by producer id.
    open_transactions: SortedMap<i64, u64>,
}

impl PartitionModel {
    fn end(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns the end of the log as seen at `isolation`.
    fn visible_end(&self, isolation: IsolationLevel) -> u64 {
        match isolation {
            IsolationLevel::ReadCommitted => {
                self.open_transactions.values().min().map_or(self.end(), |first| (*first).max(self.start))
            }
            IsolationLevel::ReadUncommitted => self.end(),
        }
    }

    fn position(&self) -> u64 {
        match self.position {
            ExpectedPosition::Earliest => self.start,
            ExpectedPosition::At(offset) => offset,
        }
    }

    fn is_out_of_range(&self) -> bool {
        self.position() < self.start || self.position() > self.end()
    }

    fn is_visible(&self, offset: u64, isolation: IsolationLevel) -> bool {
        match self.entries.get(usize::try_from(offset).unwrap()) {
            None | Some(Entry::Marker) => false,
            Some(Entry::Record { .. }) => true,
            Some(Entry::Aborted { .. } | Entry::Pending { .. }) => isolation == IsolationLevel::ReadUncommitted,
        }
    }

    /// Returns the visible offsets in `from..to`.
    fn visible_offsets(&self, from: u64, to: u64, isolation: IsolationLevel) -> Vec<u64> {
        let to = to.min(self.visible_end(isolation));
        (from.max(self.start)..to).filter(|offset| self.is_visible(*offset, isolation)).collect()
    }

    /// Models the timestamp search, which also matches aborted records and markers but stops at the visible end.
    fn offset_for_timestamp(&self, target: u16, isolation: IsolationLevel) -> u64 {
        let end = self.visible_end(isolation);
        let is_match = |offset: &u64| match self.entries[usize::try_from(*offset).unwrap()] {
            Entry::Record { timestamp } | Entry::Aborted { timestamp } | Entry::Pending { timestamp, .. } => {
                timestamp >= target
            }
            Entry::Marker => MARKER_TIMESTAMP >= target,
        };
        (self.start..end).find(is_match).unwrap_or(end)
    }

    fn end_transaction(&mut self, ended_producer: i64, commits: bool) {
        for entry in &mut self.entries {
            if let Entry::Pending { producer, timestamp } = *entry {
                let decided = if commits { Entry::Record { timestamp } } else { Entry::Aborted { timestamp } };
                *entry = if producer == ended_producer { decided } else { *entry };
            }
        }
        self.entries.push(Entry::Marker);
        self.open_transactions.remove(&ended_producer);
    }
}

struct Model {
    fixture: Fixture,
    reader: Reader,
    isolation: IsolationLevel,
    max_records: Option<usize>,
    partitions: Vec<PartitionModel>,
    /// Incremented for every batch, so that record timestamps are monotonic.
    time: u16,
    last_producer_id: i64,
}

impl Model {
    fn new(isolation: IsolationLevel, max_bytes: usize, max_records: Option<usize>) -> Self {
        let fixture = Fixture::new();
        fixture.ensure_topic("a", 1, 2);
        fixture.ensure_topic("b", 2, 1);
        let builder = fixture.reader().topics(["a"]).partitions([("b", 0)]);
        let builder = max_records.into_iter().fold(builder, ReaderBuilder::max_poll_records);
        let reader = builder.isolation_level(isolation).max_bytes(max_bytes).open().unwrap();
        let mut model =
            Self { fixture, reader, isolation, max_records, partitions: Vec::new(), time: 0, last_producer_id: 0 };
        for (topic, index) in [("a", 0), ("a", 1), ("b", 0)] {
            model.add_partition(topic, index);
        }
        model
    }

    fn add_partition(&mut self, topic: &'static str, index: u32) {
        let partition = self.fixture.partition(topic, index);
        let entries = Vec::new();
        let open_transactions = SortedMap::new();
        let position = ExpectedPosition::Earliest;
        self.partitions.push(PartitionModel {
            topic,
            index,
            partition,
            entries,
            start: 0,
            position,
            paused: false,
            open_transactions,
        });
    }

    fn pick(&self, partition: u8) -> usize {
        usize::from(partition) % self.partitions.len()
    }

    /// Returns the reader's selector for one or all partitions, and the matching indexes in `self.partitions`.
    fn select(&self, partition: Option<u8>) -> (PartitionSelector<'static>, Vec<usize>) {
        match partition.map(|partition| self.pick(partition)) {
            Some(index) => {
                (PartitionSelector::Partition(self.partitions[index].topic, self.partitions[index].index), vec![index])
            }
            None => (PartitionSelector::All, (0..self.partitions.len()).collect()),
        }
    }

    fn next_timestamp(&mut self) -> (u16, Timestamp) {
        self.time += 1;
        (self.time, Timestamp(self.time.into()))
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Append { partition, records } => self.append(partition, records),
            Step::BeginTransaction { partition, records } => self.begin_transaction(partition, records),
            Step::EndTransaction { partition, commits } => self.end_transaction(partition, commits),
            Step::AdvanceLogStart { partition, to } => self.advance_log_start(partition, to),
            Step::AddPartition => {
                let partitions = self.partitions.iter().filter(|model| model.topic == "a").count();
                if partitions < 4 {
                    self.fixture.ensure_topic("a", 1, partitions + 1);
                    self.add_partition("a", u32::try_from(partitions).unwrap());
                }
            }
            Step::Seek { .. } | Step::SeekToBeginning { .. } | Step::SeekToEnd { .. } | Step::SeekToTime { .. } => {
                self.seek(step);
            }
            Step::Pause { partition } => self.pause(Some(partition), /* paused */ true),
            Step::Resume { partition } => self.pause(partition, /* paused */ false),
            Step::Poll { times } => {
                for _ in 0..times {
                    self.poll();
                }
            }
        }
    }

    fn append(&mut self, partition: u8, records: u8) {
        let index = self.pick(partition);
        let (time, timestamp) = self.next_timestamp();
        append_at(&self.partitions[index].partition, records.into(), timestamp);
        self.partitions[index].entries.extend((0..records).map(|_| Entry::Record { timestamp: time }));
    }

    fn begin_transaction(&mut self, partition: u8, records: u8) {
        let index = self.pick(partition);
        let (time, timestamp) = self.next_timestamp();
        self.last_producer_id += 1;
        let producer = self.last_producer_id;
        let model = &mut self.partitions[index];
        append_transactional(&model.partition, producer, records.into(), timestamp);
        model.open_transactions.insert(producer, model.end());
        model.entries.extend((0..records).map(|_| Entry::Pending { producer, timestamp: time }));
    }

    fn end_transaction(&mut self, partition: u8, commits: bool) {
        let index = self.pick(partition);
        let model = &mut self.partitions[index];
        if let Some(producer) = model.open_transactions.keys().next().copied() {
            let outcome = if commits { TransactionResult::Committed } else { TransactionResult::Aborted };
            end_transaction(&model.partition, producer, outcome);
            model.end_transaction(producer, commits);
        }
    }

    fn advance_log_start(&mut self, partition: u8, to: u16) {
        let index = self.pick(partition);
        let model = &mut self.partitions[index];
        let to = model.start + u64::from(to) % (model.end() - model.start + 1);
        model.start = model.partition.delete_records(Offset(to)).unwrap().0;
        // A fetch may already have resolved `Earliest` to an offset that is now deleted. The model then adopts that
        // offset. `Reader::position` fails only if the partition is so new that the reader has not discovered it.
        match self.reader.position((model.topic, model.index)) {
            Ok(position) if position.offset.0 < model.start => {
                model.position = ExpectedPosition::At(position.offset.0);
            }
            Ok(_) => {}
            Err(error) => {
                assert!(matches!(error, Error::NotAssigned { .. }) && model.position == ExpectedPosition::Earliest);
            }
        }
    }

    fn seek(&mut self, step: &Step) {
        // `isolation` is `Some` for a seek to the end, and `None` for a seek to the beginning.
        let (selected, isolation) = match *step {
            Step::Seek { partition, to } => {
                let index = self.pick(partition);
                let model = &mut self.partitions[index];
                let to = u64::from(to) % (model.end() + 3);
                self.reader.seek((model.topic, model.index), Offset(to)).unwrap();
                model.position = ExpectedPosition::At(to);
                return;
            }
            Step::SeekToTime { partition, to } => {
                let (selector, selected) = self.select(Some(partition));
                let to = to % (self.time + 2);
                self.reader.seek_to_time(selector, Timestamp(to.into())).unwrap();
                for index in selected {
                    self.partitions[index].position =
                        ExpectedPosition::At(self.partitions[index].offset_for_timestamp(to, self.isolation));
                }
                return;
            }
            Step::SeekToEnd { partition } => {
                let (selector, selected) = self.select(partition);
                self.reader.seek_to_end(selector).unwrap();
                (selected, Some(self.isolation))
            }
            Step::SeekToBeginning { partition } => {
                let (selector, selected) = self.select(partition);
                self.reader.seek_to_beginning(selector).unwrap();
                (selected, None)
            }
            _ => unreachable!("not a seek"),
        };
        for index in selected {
            let model = &mut self.partitions[index];
            model.position = isolation
                .map_or(ExpectedPosition::Earliest, |isolation| ExpectedPosition::At(model.visible_end(isolation)));
        }
    }

    fn pause(&mut self, partition: Option<u8>, paused: bool) {
        let (selector, selected) = self.select(partition);
        let result = if paused { self.reader.pause(selector) } else { self.reader.resume(selector) };
        result.unwrap();
        for index in selected {
            self.partitions[index].paused = paused;
        }
    }

    /// Polls once and checks the result. Returns `false` if the reader was idle.
    fn poll(&mut self) -> bool {
        let result = self.reader.try_poll();
        let made_progress = match &result {
            Ok(records) if records.is_empty() => {
                self.assert_drained();
                false
            }
            Ok(records) => {
                self.check_records(records);
                true
            }
            Err(Error::OffsetOutOfRange { partition, requested, log_start_offset, log_end_offset }) => {
                let expects_error = |model: &&PartitionModel| {
                    let position = model.position();
                    let error = result.as_ref().unwrap_err();
                    model.is_out_of_range() && is_out_of_range(error, position, model.start, model.end())
                };
                let is_failed_partition =
                    |model: &&PartitionModel| model.topic == partition.topic && model.index == partition.partition;
                assert_eq!(self.reader.last_error_partition(), Some(partition));
                let model = self
                    .partitions
                    .iter()
                    .filter(|model| !model.paused)
                    .filter(is_failed_partition)
                    .find(expects_error);
                assert!(
                    model.is_some(),
                    "model did not expect offset {requested} to be outside {log_start_offset}..{log_end_offset}"
                );
                true
            }
            Err(other) => panic!("{other}"),
        };
        self.sync_positions();
        made_progress
    }

    fn check_records(&mut self, records: &ConsumerRecords) {
        assert!(records.len() <= self.max_records.unwrap_or(usize::MAX));
        let mut returned = SortedSet::new();
        for partition in records.partitions() {
            assert!(returned.insert((partition.topic(), partition.partition())), "{records:?} repeats a partition");
            self.check_partition(partition);
        }
    }

    fn check_partition(&mut self, records: &PartitionRecords) {
        let offsets: Vec<_> = records.iter().map(|record| record.offset().0).collect();
        let model = self
            .partitions
            .iter_mut()
            .find(|model| model.topic == records.topic() && model.index == records.partition());
        let model = model.unwrap();
        let next = records.next_offset().0;
        assert!(!offsets.is_empty() && !model.paused && !model.is_out_of_range());
        assert_eq!(offsets, model.visible_offsets(model.position(), next, self.isolation), "{model:?}");
        if self.max_records.is_some() {
            // The records may come from an earlier fetch, whose high watermark was lower.
            assert!((next..=model.end()).contains(&records.high_watermark().0));
        } else {
            assert_eq!(records.high_watermark().0, model.end());
        }
        model.position = ExpectedPosition::At(next);
    }

    fn assert_drained(&self) {
        for model in self.partitions.iter().filter(|model| !model.paused) {
            assert!(!model.is_out_of_range(), "{model:?}");
            assert_eq!(model.visible_offsets(model.position(), model.end(), self.isolation), [0; 0], "{model:?}");
        }
    }

    /// Updates the expected positions, asserting that only invisible offsets were skipped.
    fn sync_positions(&mut self) {
        for model in &mut self.partitions {
            let position = self.reader.position((model.topic, model.index)).unwrap().offset.0;
            let previous = model.position();
            assert!(position >= previous, "{position}: {model:?}");
            assert_eq!(model.visible_offsets(previous, position, self.isolation), [0; 0], "{position}: {model:?}");
            if position > previous {
                model.position = ExpectedPosition::At(position);
            }
        }
    }

    /// Resumes and drains all partitions, resetting positions that are out of range.
    fn finish(&mut self) {
        self.pause(None, /* paused */ false);
        for _ in 0..10_000 {
            if !self.poll() {
                return;
            }
            for index in 0..self.partitions.len() {
                if self.partitions[index].is_out_of_range() {
                    let model = &mut self.partitions[index];
                    self.reader.seek_to_beginning((model.topic, model.index)).unwrap();
                    model.position = ExpectedPosition::Earliest;
                }
            }
        }
        panic!("reader never became idle");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        max_shrink_iters: 2_000,
        ..crate::util::counts::proptest_config()
    })]

    #[test]
    fn reader_matches_model(
        steps in proptest::collection::vec(step(), 1..80),
        read_committed in any::<bool>(),
        max_bytes in prop_oneof![Just(1_usize), Just(400), Just(1 << 20)],
        max_records in proptest::option::of(1..5_usize),
    ) {
        let isolation = if read_committed { IsolationLevel::ReadCommitted } else { IsolationLevel::ReadUncommitted };
        let mut model = Model::new(isolation, max_bytes, max_records);
        for step in &steps {
            model.apply(step);
        }
        model.finish();
    }
}
