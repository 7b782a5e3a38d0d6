//! Model-based tests that compare a partition with a plain list of batches under random operations, reopens and
//! crashes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use taffrail::clock::ManualClock;
use taffrail::config::{Durability, Retention};
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::record::OwnedRecord;
use taffrail::storage::MemoryStorage;
use taffrail::types::{Compression, IsolationLevel};
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

#[derive(Clone, Debug)]
enum Step {
    // `bytes` is the size of each value, `compression` is an index into the list of codecs, and `time_shift` is added
    // to the record timestamps, in milliseconds.
    Append { records: u8, bytes: u16, compression: u8, time_shift: i16 },
    AppendAt { offsets_past_end: u8 },
    Read { offset: u16, max_bytes: u16 },
    Range { start: u16, len: u8, sides: u32 },
    FindTimestamp { timestamp: i16 },
    Roll,
    Truncate { offsets_back: u8, force: bool },
    TruncateAsFollower { offsets_back: u8, force: bool },
    Reset { offsets_forward: i8 },
    SetUserMetadata { value: Vec<u8> },
    DeleteUnpinnedRecords { offsets_forward: u8 },
    DeleteRecords { offsets_forward: u8 },
    Pin { offsets_forward: u8 },
    Unpin,
    Maintain { millis: u16 },
    Sync,
    ReopenInPlace,
    CloseAndOpen,
    ProcessCrash,
    PowerLoss { seed: u8 },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (1..6_u8, 0..240_u16, 0..5_u8, any::<i16>())
            .prop_map(|(records, bytes, compression, time_shift)| {
                Step::Append { records, bytes, compression, time_shift }
            }),
        1 => (0..3_u8).prop_map(|offsets_past_end| Step::AppendAt { offsets_past_end }),
        6 => (any::<u16>(), any::<u16>()).prop_map(|(offset, max_bytes)| Step::Read { offset, max_bytes }),
        3 => any::<(u16, u8, u32)>().prop_map(|(start, len, sides)| Step::Range { start, len, sides }),
        2 => any::<i16>().prop_map(|timestamp| Step::FindTimestamp { timestamp }),
        1 => Just(Step::Roll),
        3 => (any::<u8>(), any::<bool>()).prop_map(|(offsets_back, force)| Step::Truncate { offsets_back, force }),
        1 => (any::<u8>(), any::<bool>())
            .prop_map(|(offsets_back, force)| Step::TruncateAsFollower { offsets_back, force }),
        1 => any::<i8>().prop_map(|offsets_forward| Step::Reset { offsets_forward }),
        1 => prop::collection::vec(any::<u8>(), 0..20).prop_map(|value| Step::SetUserMetadata { value }),
        1 => any::<u8>().prop_map(|offsets_forward| Step::DeleteUnpinnedRecords { offsets_forward }),
        1 => any::<u8>().prop_map(|offsets_forward| Step::DeleteRecords { offsets_forward }),
        1 => any::<u8>().prop_map(|offsets_forward| Step::Pin { offsets_forward }),
        1 => Just(Step::Unpin),
        2 => any::<u16>().prop_map(|millis| Step::Maintain { millis }),
        1 => Just(Step::Sync),
        1 => Just(Step::ReopenInPlace),
        1 => Just(Step::CloseAndOpen),
        1 => Just(Step::ProcessCrash),
        1 => any::<u8>().prop_map(|seed| Step::PowerLoss { seed }),
    ]
}

#[derive(Clone, Debug)]
struct ModelBatch {
    base: u64,
    /// The timestamp and value of each record.
    records: Vec<(i64, Vec<u8>)>,
}

impl ModelBatch {
    fn end(&self) -> u64 {
        self.base + self.records.len() as u64
    }
}

struct Model {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
    partition: Partition,
    durability: Durability,
    log: Vec<ModelBatch>,
    /// The log start offset.
    start: u64,
    high_watermark: u64,
    pin: Option<taffrail::partition::RetentionPin>,
    next_value: u64,
    user_metadata: Option<Vec<u8>>,
}

fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>, durability: Durability) -> Partition {
    let config = PartitionConfig::new()
        .durability(durability)
        .segment_bytes(1_500)
        .index_interval_bytes(200)
        .max_segment_age(Some(Duration::from_secs(20)))
        .index_idle_timeout(Duration::from_secs(3))
        .retention(Retention::forever().bytes(6_000));
    let clock: Arc<ManualClock> = Arc::clone(clock);
    Partition::builder("data/wal").config(config).storage(storage.shared()).clock(clock).open().unwrap()
}

impl Model {
    fn new(durability: Durability) -> Self {
        let storage = MemoryStorage::new(5);
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let partition = open(&storage, &clock, durability);
        Self {
            storage,
            clock,
            partition,
            durability,
            log: Vec::new(),
            start: 0,
            high_watermark: 0,
            pin: None,
            next_value: 0,
            user_metadata: None,
        }
    }

    fn end(&self) -> u64 {
        self.log.last().map_or(self.start, ModelBatch::end).max(self.start)
    }

    fn batch(&mut self, records: u8, bytes: u16, compression: u8, time_shift: i16) -> (BatchBuilder, ModelBatch) {
        let codec = [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
        let enabled = cfg!(all(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd"));
        let codec = if enabled { codec[usize::from(compression)] } else { Compression::None };
        let mut builder = BatchBuilder::new().compression(codec);
        let mut batch = ModelBatch { base: self.end(), records: Vec::new() };
        for index in 0..records {
            self.next_value += 1;
            let timestamp = 1_000_000 + i64::from(time_shift) + i64::from(index % 2) * 7;
            let mut value = self.next_value.to_string().into_bytes();
            value.resize(value.len().max(usize::from(bytes)), b'v');
            builder.push(&Record::new(&value).key("k").timestamp(Timestamp(timestamp))).unwrap();
            batch.records.push((timestamp, value));
        }
        (builder, batch)
    }

    fn push(&mut self, batch: ModelBatch) {
        self.log.push(batch);
        if self.durability == Durability::Os {
            self.high_watermark = self.end();
        }
    }

    fn pinned_offset(&self) -> u64 {
        self.pin.as_ref().map_or(u64::MAX, |pin| pin.offset().0)
    }

    fn run(&mut self, step: &Step) {
        match *step {
            Step::Append { records, bytes, compression, time_shift } => {
                let (mut builder, batch) = self.batch(records, bytes, compression, time_shift);
                let offsets = self.partition.append(&mut builder).unwrap().offsets;
                assert_eq!(offsets, Offset(batch.base)..Offset(batch.end()));
                self.push(batch);
            }
            Step::AppendAt { offsets_past_end } => self.append_at(offsets_past_end),
            Step::Read { offset, max_bytes } => self.read(offset, max_bytes),
            Step::Range { start, len, sides } => self.range(start, len, sides),
            Step::FindTimestamp { timestamp } => self.find_timestamp(1_000_000 + i64::from(timestamp)),
            Step::Roll => self.partition.roll().unwrap(),
            Step::Truncate { offsets_back, force } => self.truncate(offsets_back, force),
            Step::TruncateAsFollower { offsets_back, force } => self.truncate_as_follower(offsets_back, force),
            Step::Reset { offsets_forward } => {
                self.start = self.end().saturating_add_signed(offsets_forward.into());
                self.partition.reset_to(Offset(self.start)).unwrap();
                self.log.clear();
                self.high_watermark = self.start;
            }
            Step::SetUserMetadata { ref value } => {
                self.partition.set_user_metadata(value).unwrap();
                self.user_metadata = Some(value.clone());
            }
            Step::DeleteUnpinnedRecords { offsets_forward } => self.delete_unpinned_records(offsets_forward),
            Step::DeleteRecords { offsets_forward } => self.delete_records(offsets_forward),
            Step::Pin { offsets_forward } => {
                let offset = (self.start + u64::from(offsets_forward)).min(self.end());
                self.pin = Some(self.partition.pin(Offset(offset)).unwrap());
            }
            Step::Unpin => self.pin = None,
            Step::Maintain { millis } => self.maintain(millis),
            Step::Sync => {
                self.partition.sync().unwrap();
                self.high_watermark = self.end();
            }
            Step::ReopenInPlace => {
                self.partition.reopen().unwrap();
                self.high_watermark = self.end();
            }
            Step::CloseAndOpen => {
                self.pin = None;
                self.partition.clone().close().unwrap();
                self.partition = open(&self.storage, &self.clock, self.durability);
                assert!(self.partition.recovery().clean_shutdown);
                self.high_watermark = self.end();
            }
            Step::ProcessCrash => self.recover(self.storage.kill()),
            Step::PowerLoss { seed } => {
                if self.durability == Durability::Os {
                    self.partition.sync().unwrap();
                }
                self.recover(self.storage.crash(u64::from(seed)));
            }
        }
        self.check_offsets();
        assert_eq!(self.partition.user_metadata().unwrap().as_deref(), self.user_metadata.as_deref());
    }

    fn append_at(&mut self, offsets_past_end: u8) {
        let (mut builder, batch) = self.batch(1, 10, 0, 0);
        let expected = Offset(batch.base + u64::from(offsets_past_end));
        match self.partition.append_at(expected, &mut builder) {
            Ok(_) => {
                assert_eq!(offsets_past_end, 0);
                self.push(batch);
            }
            Err(Error::LogEndOffsetMismatch { expected: reported, actual, .. }) => {
                assert!(offsets_past_end > 0 && reported == expected && actual == Offset(batch.base));
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn read(&self, from: u16, max_bytes: u16) {
        // Map `from` to an offset in the log or just outside it, so that some reads are out of range.
        let span = self.end() - self.start + 4;
        let from = (self.start + u64::from(from) % span).saturating_sub(2);
        let options = ReadOptions::new()
            .isolation_level(IsolationLevel::ReadUncommitted)
            .up_to(ReadLimit::LogEnd)
            .max_bytes(max_bytes.into());
        let fetched = match self.partition.try_read(Offset(from), options) {
            Ok(fetched) => fetched,
            Err(Error::OffsetOutOfRange { log_start_offset, log_end_offset, .. }) => {
                assert!(from < log_start_offset.0 || from > log_end_offset.0);
                assert_eq!((log_start_offset.0, log_end_offset.0), (self.start, self.end()));
                return;
            }
            Err(error) => panic!("{error}"),
        };
        let actual: Vec<_> = fetched
            .records()
            .map(|record| (record.offset().0, record.timestamp().unwrap().0, record.value().unwrap().to_vec()))
            .collect();
        let expected: Vec<_> =
            self.log.iter().flat_map(records_of).filter(|(offset, ..)| *offset >= from).take(actual.len()).collect();
        assert_eq!(actual, expected);
        assert_eq!(actual.is_empty(), from == self.end());
        assert_eq!(fetched.next_offset().0, actual.last().map_or(from, |(offset, ..)| offset + 1));
    }

    /// Checks `first`, `last`, `get` and `range`. Each bit of `sides` chooses whether one record is taken from the
    /// front of the range (0) or from its back (1).
    fn range(&self, start: u16, len: u8, mut sides: u32) {
        let start = self.start + u64::from(start) % (self.end() - self.start + 2);
        let end = start + u64::from(len);
        let records = || self.log.iter().flat_map(records_of).filter(|(offset, ..)| *offset >= self.start);
        let fields =
            |record: OwnedRecord| (record.offset().0, record.timestamp().unwrap().0, record.value().unwrap().to_vec());
        assert_eq!(self.partition.first().unwrap().map(fields), records().next());
        assert_eq!(self.partition.last().unwrap().map(fields), records().last());
        assert_eq!(self.partition.get(Offset(start)).unwrap().map(fields), records().find(|record| record.0 == start));
        let mut expected: VecDeque<_> = records().filter(|(offset, ..)| (start..end).contains(offset)).collect();
        let mut range = self.partition.range(Offset(start)..Offset(end));
        for _ in 0..=expected.len() {
            sides = sides.rotate_left(1);
            let (found, expected) = if sides & 1 == 0 {
                (range.next(), expected.pop_front())
            } else {
                (range.next_back(), expected.pop_back())
            };
            assert_eq!(found.transpose().unwrap().map(fields), expected);
        }
    }

    fn find_timestamp(&self, timestamp: i64) {
        let found = self.partition.offset_for_timestamp(Timestamp(timestamp)).unwrap();
        let visible = |(offset, time, _): &(u64, i64, Vec<u8>)| {
            *time >= timestamp && *offset >= self.start && *offset < self.high_watermark
        };
        let expected = self.log.iter().flat_map(records_of).find(visible).map(|(offset, time, _)| (offset, time));
        assert_eq!(found.map(|found| (found.offset.0, found.timestamp.0)), expected, "at {timestamp}");
    }

    fn truncate(&mut self, offsets_back: u8, force: bool) {
        let offset = self.end().saturating_sub(u64::from(offsets_back % 12)).max(self.start.saturating_sub(1));
        let mode = if force { TruncateMode::Force } else { TruncateMode::UncommittedOnly };
        match self.partition.truncate_to(Offset(offset), mode) {
            Ok(end) => {
                assert!(offset >= self.start && (force || offset >= self.high_watermark));
                assert_eq!(end.0, offset);
                self.log.retain(|batch| batch.base < offset);
                if let Some(last) = self.log.last_mut() {
                    last.records.truncate(usize::try_from(offset - last.base).unwrap());
                }
                self.high_watermark = self.high_watermark.min(offset);
            }
            Err(Error::OffsetOutOfRange { .. }) => assert!(offset < self.start),
            Err(Error::BelowHighWatermark { .. }) => {
                assert!(!force && offset < self.high_watermark);
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn truncate_as_follower(&mut self, offsets_back: u8, force: bool) {
        let offset = self.end().saturating_sub(u64::from(offsets_back % 12)).max(self.start);
        let new_end = self.log.iter().find(|batch| batch.end() > offset).map_or(self.end(), |batch| batch.base);
        let mode = if force { TruncateMode::Force } else { TruncateMode::UncommittedOnly };
        match self.partition.truncate_as_follower(Offset(offset), mode) {
            Ok(end) => {
                assert!(force || new_end >= self.high_watermark || offset >= self.end());
                self.log.retain(|batch| batch.base < new_end);
                self.start = self.start.min(new_end);
                self.high_watermark = self.high_watermark.min(new_end);
                assert_eq!(end.0, new_end);
            }
            Err(Error::BelowHighWatermark { .. }) => {
                assert!(!force && new_end < self.high_watermark);
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Advances the model's log start offset to `start`, and drops the batches that are entirely below it.
    fn drop_below(&mut self, start: u64) {
        self.start = self.start.max(start);
        self.log.retain(|batch| batch.end() > self.start);
    }

    fn delete_unpinned_records(&mut self, offsets_forward: u8) {
        let offset = self.start + u64::from(offsets_forward % 10);
        let result = match self.partition.delete_records(Offset(offset)) {
            Err(Error::OffsetPinned { pinned, .. }) => self.partition.delete_records(pinned),
            result => result,
        };
        match result {
            Ok(start) => {
                assert!(offset <= self.end());
                let expected = offset.min(self.pinned_offset()).max(self.start);
                assert_eq!(start.0, expected);
                self.drop_below(expected);
            }
            Err(Error::OffsetOutOfRange { .. }) => assert!(offset > self.end()),
            Err(error) => panic!("{error}"),
        }
    }

    fn delete_records(&mut self, offsets_forward: u8) {
        let offset = self.start + u64::from(offsets_forward % 10);
        match self.partition.delete_records(Offset(offset)) {
            Ok(start) => {
                assert_eq!(start.0, offset);
                self.drop_below(offset);
            }
            Err(Error::OffsetOutOfRange { .. }) => assert!(offset > self.end()),
            Err(Error::OffsetPinned { pinned, .. }) => {
                assert!(pinned.0 == self.pinned_offset() && self.pinned_offset() < offset);
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn maintain(&mut self, millis: u16) {
        self.clock.advance(Duration::from_millis(millis.into()));
        let report = self.partition.maintain().unwrap();
        if report.synced {
            self.high_watermark = self.end();
        }
        for removed in &report.deleted_segments {
            assert!(removed.end_offset.0 <= self.pinned_offset().min(self.high_watermark));
            self.drop_below(removed.end_offset.0);
        }
        let stats = self.partition.stats();
        // The log may exceed its retention size by up to two segments. It may exceed it further if a pin or the high
        // watermark blocks deletion.
        assert!(stats.bytes <= 6_000 + 3_000 || self.pin.is_some() || self.high_watermark < self.end());
    }

    /// Recovers from `storage`. All acknowledged batches must survive, followed by any prefix of the unacknowledged
    /// ones.
    fn recover(&mut self, storage: MemoryStorage) {
        self.pin = None;
        self.storage = storage;
        self.partition = open(&self.storage, &self.clock, self.durability);
        let end = self.partition.log_end_offset().0;
        assert!(end >= self.high_watermark, "log end offset {end} is below durable offset {}", self.high_watermark);
        assert!(end <= self.end());
        self.log.retain(|batch| batch.base < end);
        assert_eq!(self.end(), end, "recovery kept a partial batch");
        self.high_watermark = end;
    }

    /// Checks the partition's offsets. With `Durability::Sync`, a roll also syncs, so the high watermark may be ahead
    /// of the model's.
    fn check_offsets(&mut self) {
        assert_eq!(self.partition.log_start_offset().0, self.start, "start");
        assert_eq!(self.partition.log_end_offset().0, self.end(), "end");
        let high_watermark = self.partition.high_watermark().0;
        assert!((self.high_watermark..=self.end()).contains(&high_watermark), "high watermark {high_watermark}");
        assert!(self.durability == Durability::Sync || high_watermark == self.high_watermark);
        self.high_watermark = high_watermark;
        assert_eq!(self.partition.last_stable_offset().0, high_watermark, "last stable offset");
    }
}

/// Returns the offset, timestamp and value of each record.
fn records_of(batch: &ModelBatch) -> impl Iterator<Item = (u64, i64, Vec<u8>)> + '_ {
    (batch.base..).zip(&batch.records).map(|(offset, (timestamp, value))| (offset, *timestamp, value.clone()))
}

proptest! {
    #![proptest_config(ProptestConfig {
        max_shrink_iters: 2_000,
        ..crate::support::counts::proptest_config()
    })]

    #[test]
    fn partition_matches_model_with_sync_durability(steps in prop::collection::vec(step(), 1..80)) {
        let mut model = Model::new(Durability::Sync);
        for step in &steps {
            model.run(step);
        }
    }

    #[test]
    fn partition_matches_model_with_os_durability(steps in prop::collection::vec(step(), 1..80)) {
        let mut model = Model::new(Durability::Os);
        for step in &steps {
            model.run(step);
        }
    }
}
