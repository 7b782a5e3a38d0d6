//! Model-based tests for plain, idempotent and transactional producers on one partition.
//!
//! Requests are duplicated, delayed, lost and reordered, and interleaved with retention, truncation, reopens, I/O
//! errors and power losses. The model derives each producer's state from a plain list of batches. After every step:
//!
//! - Read-committed readers see each committed record exactly once and in order.
//! - Read-uncommitted readers see the whole log.
//! - The last stable offset is not past any open transaction, and has moved back only if the log was truncated.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{Durability, Retention};
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::types::{IsolationLevel, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, Timestamp};

use crate::support::{seeds, wal};

/// The number of random steps per seed.
const STEPS: u64 = 120;
/// The number of producers. Producer 0 is plain (it has no producer id), 1 and 2 are idempotent, and 3 and 4 are
/// transactional.
const PRODUCERS: u64 = 5;

struct Rng(fastrand::Rng);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0.u64(..end)
    }

    fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }
}

/// A request to append a data batch or a transaction marker.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Request {
    Data { producer: u64, epoch: i16, first_sequence: i32, transactional: bool, values: Vec<String> },
    Marker { producer: u64, epoch: i16, is_abort: bool, coordinator_epoch: i32, version: TransactionVersion },
}

/// An accepted request and its base offset.
#[derive(Clone, Debug)]
struct Entry {
    base: u64,
    request: Request,
}

impl Entry {
    fn end(&self) -> u64 {
        self.base + self.request.count()
    }
}

impl Request {
    /// Returns the number of offsets that the request occupies in the log.
    fn count(&self) -> u64 {
        match self {
            Self::Data { values, .. } => values.len() as u64,
            Self::Marker { .. } => 1,
        }
    }

    fn producer(&self) -> u64 {
        match self {
            Self::Data { producer, .. } | Self::Marker { producer, .. } => *producer,
        }
    }
}

/// A producer's state, derived from the model's log.
#[derive(Clone, Debug, Default)]
struct ProducerState {
    epoch: i16,
    coordinator_epoch: i32,
    /// The last five batches, each as (first sequence, last sequence, base offset, `must_detect`). `must_detect` is set
    /// if the partition must recognize a retry of the batch as a duplicate. It is set for the producer's last batch,
    /// and for the batches appended since the partition last rebuilt its producer state from disk.
    recent_batches: Vec<(i32, i32, u64, bool)>,
    in_transaction: bool,
}

/// A transaction as (producer, first offset, marker). The marker is (offset, `is_abort`), or `None` while the
/// transaction is open.
type Transaction = (u64, u64, Option<(u64, bool)>);

/// The expected result of a request.
#[derive(Debug, PartialEq, Eq)]
enum Expected {
    New,
    /// The batch is already in the log at `base`. If `must_detect` is not set, the partition may have forgotten the
    /// batch when it rebuilt its producer state, and may reject it as out of order instead.
    Duplicate {
        base: u64,
        must_detect: bool,
    },
    DuplicateMarker,
    ProducerFenced,
    OutOfOrder {
        expected: i32,
    },
    InvalidTransactionState,
    CoordinatorFenced,
}

struct Model {
    rng: Rng,
    clock: Arc<ManualClock>,
    storage: MemoryStorage,
    durability: Durability,
    partition: Partition,
    log: Vec<Entry>,
    /// The log start offset.
    start: u64,
    /// The length of `log` when the partition last rebuilt its producer state from disk.
    entries_at_last_load: usize,
    last_stable_offset: u64,
    /// Every request sent so far, whether or not it was accepted.
    sent: Vec<Request>,
    coordinator_epoch: i32,
    value_counter: u64,
    /// The number of results for each `Expected` variant, to verify that the test covers them all.
    result_counts: [u64; 7],
}

fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>, durability: Durability) -> Result<Partition> {
    let clock: Arc<ManualClock> = Arc::clone(clock);
    let config = PartitionConfig::new()
        .durability(durability)
        .segment_bytes(900)
        .index_interval_bytes(150)
        .checkpoint_interval(Duration::from_secs(2))
        .retention(Retention::forever().bytes(5_000));
    Partition::builder("data/wal-0").config(config).storage(storage.shared()).clock(clock).open()
}

impl Model {
    fn new(seed: u64, durability: Durability) -> Self {
        let storage = MemoryStorage::new(seed);
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let partition = open(&storage, &clock, durability).unwrap();
        Self {
            rng: Rng(fastrand::Rng::with_seed(seed)),
            clock,
            storage,
            durability,
            partition,
            log: Vec::new(),
            start: 0,
            entries_at_last_load: 0,
            last_stable_offset: 0,
            sent: Vec::new(),
            coordinator_epoch: 0,
            value_counter: 0,
            result_counts: [0; 7],
        }
    }

    fn end(&self) -> u64 {
        self.log.last().map_or(0, Entry::end)
    }

    /// Returns the producer's state, or `None` if it has nothing in the log.
    fn producer_state(&self, producer: u64) -> Option<ProducerState> {
        let mut state: Option<ProducerState> = None;
        for (index, entry) in self.log.iter().enumerate().filter(|(_, entry)| entry.request.producer() == producer) {
            let must_detect = index >= self.entries_at_last_load || entry.base >= self.start;
            match &entry.request {
                Request::Data { epoch, first_sequence, transactional, values, .. } => {
                    let state = state.get_or_insert_with(|| ProducerState {
                        epoch: *epoch,
                        coordinator_epoch: -1,
                        ..ProducerState::default()
                    });
                    state.set_epoch(*epoch);
                    let last = add_to_sequence(*first_sequence, values.len() as u64 - 1);
                    state.recent_batches.push((*first_sequence, last, entry.base, must_detect));
                    if state.recent_batches.len() > 5 {
                        state.recent_batches.remove(0);
                    }
                    state.in_transaction |= *transactional;
                }
                Request::Marker { epoch, coordinator_epoch, .. } => {
                    let state = state.get_or_insert_with(|| ProducerState {
                        epoch: *epoch,
                        coordinator_epoch: -1,
                        ..ProducerState::default()
                    });
                    state.set_epoch(*epoch);
                    state.coordinator_epoch = *coordinator_epoch;
                    state.in_transaction = false;
                }
            }
        }
        if let Some((.., must_detect)) = state.as_mut().and_then(|state| state.recent_batches.last_mut()) {
            *must_detect = true;
        }
        state
    }

    fn expected_result(&self, request: &Request) -> Expected {
        if request.producer() == 0 {
            return Expected::New;
        }
        let Some(state) = self.producer_state(request.producer()) else { return Expected::New };
        match request {
            Request::Data { epoch, first_sequence, transactional, values, .. } => {
                let last = add_to_sequence(*first_sequence, values.len() as u64 - 1);
                let is_same_epoch = *epoch == state.epoch;
                let duplicate = state.recent_batches.iter().find(|(f, l, ..)| (f, l) == (first_sequence, &last));
                if is_same_epoch && let Some((_, _, base, must_detect)) = duplicate {
                    return Expected::Duplicate { base: *base, must_detect: *must_detect };
                }
                let expected = match state.recent_batches.last() {
                    Some((_, last, ..)) if is_same_epoch => add_to_sequence(*last, 1),
                    _ => 0,
                };
                if *epoch < state.epoch {
                    Expected::ProducerFenced
                } else if *first_sequence != expected {
                    Expected::OutOfOrder { expected }
                } else if state.in_transaction && (!transactional || *epoch > state.epoch) {
                    Expected::InvalidTransactionState
                } else {
                    Expected::New
                }
            }
            Request::Marker { epoch, coordinator_epoch, version, is_abort, .. } => {
                if *epoch < state.epoch {
                    Expected::ProducerFenced
                } else if *coordinator_epoch < state.coordinator_epoch {
                    Expected::CoordinatorFenced
                } else if state.in_transaction && !is_abort && *epoch > state.epoch + 1 {
                    // A power loss removed the open transaction's marker, and the request is a retried commit of a
                    // later transaction.
                    Expected::InvalidTransactionState
                } else if *version == TransactionVersion::V1 || *epoch > state.epoch {
                    Expected::New
                } else if state.in_transaction {
                    Expected::ProducerFenced
                } else {
                    Expected::DuplicateMarker
                }
            }
        }
    }

    fn next_values(&mut self) -> Vec<String> {
        let count = 1 + self.rng.below(3);
        let bytes = usize::try_from(self.rng.below(60)).unwrap();
        let mut value = || {
            self.value_counter += 1;
            format!("{}:{}", self.value_counter, "v".repeat(bytes))
        };
        (0..count).map(|_| value()).collect()
    }

    /// Generates the next request, which may be a duplicate or otherwise invalid.
    fn next_request(&mut self) -> Request {
        if !self.sent.is_empty() && self.rng.one_in(4) {
            let back = self.rng.below(12.min(self.sent.len() as u64));
            let index = self.sent.len() - 1 - usize::try_from(back).unwrap();
            return self.sent[index].clone();
        }
        let producer = self.rng.below(PRODUCERS);
        let state = self.producer_state(producer);
        let epoch = state.as_ref().map_or(0, |state| state.epoch);
        let is_open = state.as_ref().is_some_and(|state| state.in_transaction);
        if producer > 2 && (is_open && self.rng.one_in(3) || self.rng.one_in(12)) {
            return self.next_marker(producer, epoch);
        }
        // Occasionally skip sequence numbers, use a stale epoch or bump the epoch. Some sequences start near `i32::MAX`
        // to test wraparound.
        let jump = if self.rng.one_in(15) { 1 + self.rng.below(3) } else { 0 };
        let initial_sequence = if self.rng.one_in(2) { 0 } else { i32::MAX - 3 };
        let next = match state.as_ref().map(|state| state.recent_batches.last()) {
            None => initial_sequence,
            Some(last) => last.map_or(0, |last| add_to_sequence(last.1, 1)),
        };
        let (epoch, next) = match self.rng.below(30) {
            0 if epoch > 0 => (epoch - 1, next),
            1 if state.is_some() => (epoch + 1, 0),
            _ => (epoch, next),
        };
        let transactional = producer > 2 && (is_open || !self.rng.one_in(6)) && !self.rng.one_in(20);
        Request::Data {
            producer,
            epoch,
            first_sequence: add_to_sequence(next, jump),
            transactional,
            values: self.next_values(),
        }
    }

    fn next_marker(&mut self, producer: u64, epoch: i16) -> Request {
        let version = if self.rng.one_in(2) { TransactionVersion::V1 } else { TransactionVersion::V2 };
        let bumps_epoch = version == TransactionVersion::V2 && !self.rng.one_in(8) || self.rng.one_in(8);
        if self.rng.one_in(6) {
            self.coordinator_epoch += 1;
        }
        let coordinator_epoch = self.coordinator_epoch - i32::from(self.rng.one_in(10));
        let is_abort = self.rng.one_in(2);
        Request::Marker {
            producer,
            epoch: epoch + i16::from(bumps_epoch),
            is_abort,
            coordinator_epoch: coordinator_epoch.max(0),
            version,
        }
    }

    /// Appends the request. Returns its start and end offsets and whether it was a duplicate.
    fn submit(&self, request: &Request) -> Result<(u64, u64, bool)> {
        let appended = match request {
            Request::Data { producer, epoch, first_sequence, transactional, values } => {
                let mut batch = BatchBuilder::new();
                for value in values {
                    batch.push(&Record::new(value).timestamp(Timestamp(7))).unwrap();
                }
                if *producer > 0 {
                    batch.set_producer(producer_id(*producer), ProducerEpoch(*epoch), Sequence(*first_sequence));
                    batch.set_transactional(*transactional);
                }
                self.partition.append(&mut batch)?
            }
            Request::Marker { producer, epoch, is_abort, coordinator_epoch, version } => {
                let marker = EndTxnMarker::new(
                    if *is_abort { TransactionResult::Aborted } else { TransactionResult::Committed },
                    producer_id(*producer),
                    ProducerEpoch(*epoch),
                    *coordinator_epoch,
                    Timestamp(8),
                );
                self.partition.append_marker(&marker, *version)?
            }
        };
        Ok((appended.offsets.start.0, appended.offsets.end.0, appended.duplicate))
    }

    fn append(&mut self, request: Request) {
        let prediction = self.expected_result(&request);
        let result = self.submit(&request);
        let end = self.end();
        match (&prediction, &result) {
            (Expected::New, Ok((base, next, false))) => {
                assert_eq!((*base, *next), (end, end + request.count()), "{request:?}");
                self.log.push(Entry { base: end, request: request.clone() });
                self.result_counts[0] += 1;
            }
            (Expected::Duplicate { base, .. }, Ok((from, to, true))) => {
                assert_eq!((*from, *to), (*base, base + request.count()), "{request:?}");
                self.result_counts[1] += 1;
            }
            (
                Expected::Duplicate { must_detect: false, .. } | Expected::OutOfOrder { .. },
                Err(Error::OutOfOrderSequence { expected, .. }),
            ) => {
                if let Expected::OutOfOrder { expected: predicted_sequence } = prediction {
                    assert_eq!(expected.0, predicted_sequence, "{request:?}");
                }
                self.result_counts[2] += 1;
            }
            (Expected::DuplicateMarker, Ok((from, to, true))) => {
                assert_eq!((*from, *to), (end, end));
                self.result_counts[3] += 1;
            }
            (Expected::ProducerFenced, Err(Error::ProducerFenced { .. })) => self.result_counts[4] += 1,
            (Expected::InvalidTransactionState, Err(Error::InvalidTransactionState { .. })) => {
                self.result_counts[5] += 1;
            }
            (Expected::CoordinatorFenced, Err(Error::CoordinatorFenced { .. })) => {
                self.result_counts[6] += 1;
            }
            _ => panic!("{request:?}: expected {prediction:?}, got {result:?}"),
        }
        self.sent.push(request);
    }

    /// Appends with an I/O error or power loss injected at a random storage operation.
    fn append_with_fault(&mut self, loses_power: bool) {
        let request = self.next_request();
        let operation = self.storage.operation_count() + self.rng.below(12);
        if loses_power {
            self.storage.crash_at(operation);
        } else {
            self.storage.fail_at(operation, Fault::Io);
        }
        let prediction = self.expected_result(&request);
        let result = self.submit(&request);
        let synced = if result.is_ok() { self.partition.sync() } else { Ok(()) };
        self.storage.clear_faults();
        let pending = (prediction == Expected::New).then(|| Entry { base: self.end(), request: request.clone() });
        self.sent.push(request);
        let has_lost_power = self.storage.has_lost_power();
        if let (Ok(_), false) = (&result, has_lost_power) {
            self.log.extend(pending.clone());
        }
        if has_lost_power {
            let seed = self.rng.below(1 << 40);
            let durable_offset = self.partition.high_watermark().0;
            self.log.extend(pending);
            let storage = self.storage.crash(seed);
            self.recover(storage, durable_offset);
        } else if result.is_err() && !matches!(result, Err(Error::Poisoned { .. })) {
            assert_eq!(self.partition.log_end_offset().0, self.end(), "a failed append must write nothing: {result:?}");
        } else if result.is_err() || synced.is_err() {
            if result.is_err() {
                self.log.extend(pending);
            }
            self.partition.reopen().unwrap();
            self.on_reload();
        }
    }

    /// Updates the model after the partition has rebuilt its producer state, as it does after an open or a truncation.
    /// Drops the entries that the partition no longer has.
    fn on_reload(&mut self) {
        let end = self.partition.log_end_offset().0;
        assert!(self.log.iter().any(|entry| entry.end() == end) || end == 0, "log end offset {end} is inside a batch");
        self.log.retain(|entry| entry.base < end);
        self.entries_at_last_load = self.log.len();
        self.last_stable_offset = self.last_stable_offset.min(self.expected_last_stable_offset());
    }

    fn recover(&mut self, storage: MemoryStorage, durable_offset: u64) {
        self.storage = storage;
        self.partition = open(&self.storage, &self.clock, self.durability).unwrap();
        let end = self.partition.log_end_offset().0;
        assert!(
            end >= durable_offset || self.durability == Durability::Os,
            "log end offset {end} is below durable offset {durable_offset}"
        );
        self.on_reload();
    }

    fn step(&mut self) {
        match self.rng.below(40) {
            0 => self.partition.sync().unwrap(),
            1 => self.truncate(),
            2 => {
                self.partition.reopen().unwrap();
                self.on_reload();
            }
            3 => {
                self.partition.clone().close().unwrap();
                self.partition = open(&self.storage, &self.clock, self.durability).unwrap();
                assert!(self.partition.recovery().clean_shutdown);
                self.on_reload();
            }
            4 => {
                let storage = self.storage.kill();
                let durable_offset = self.partition.high_watermark().0;
                self.recover(storage, durable_offset);
            }
            5 => {
                if self.durability == Durability::Os {
                    self.partition.sync().unwrap();
                }
                let durable_offset = self.partition.high_watermark().0;
                let storage = self.storage.crash(self.rng.below(1 << 40));
                self.recover(storage, durable_offset);
            }
            6 | 7 => self.append_with_fault(/* loses_power */ false),
            8 => self.append_with_fault(self.durability == Durability::Sync),
            9 | 10 => {
                self.clock.advance(Duration::from_millis(self.rng.below(3_000)));
                self.partition.maintain().unwrap();
            }
            11 => self.partition.roll().unwrap(),
            12 => {
                let span = self.partition.high_watermark().0 - self.start;
                let to = self.start + self.rng.below(span.min(9) + 1);
                self.partition.delete_records(Offset(to)).unwrap();
            }
            _ => {
                let request = self.next_request();
                self.append(request);
            }
        }
        self.start = self.partition.log_start_offset().0;
        self.compare();
    }

    fn truncate(&mut self) {
        let span = (self.end() - self.start).min(12);
        let offset = self.end() - self.rng.below(span + 1);
        let new_end = self.log.iter().find(|entry| entry.end() > offset).map_or(self.end(), |entry| entry.base);
        if new_end < self.start || offset == self.end() {
            return;
        }
        if self.rng.one_in(2) {
            assert_eq!(self.partition.truncate_as_follower(Offset(offset), TruncateMode::Force).unwrap().0, new_end);
        } else {
            assert_eq!(self.partition.truncate_to(Offset(offset), TruncateMode::Force).unwrap().0, offset);
            self.log.retain(|entry| entry.base < offset);
            if let Some(Entry { base, request: Request::Data { values, .. } }) = self.log.last_mut() {
                values.truncate(usize::try_from(offset - *base).unwrap());
            }
        }
        self.on_reload();
    }

    /// Returns every transaction in the log, ordered by first offset.
    fn transactions(&self) -> Vec<Transaction> {
        let mut transactions: Vec<Transaction> = Vec::new();
        for entry in &self.log {
            let producer = entry.request.producer();
            let open = transactions.iter_mut().find(|(other, _, marker)| *other == producer && marker.is_none());
            match (&entry.request, open) {
                (Request::Marker { is_abort, .. }, Some(open)) => open.2 = Some((entry.base, *is_abort)),
                (Request::Data { transactional: true, .. }, None) => transactions.push((producer, entry.base, None)),
                _ => {}
            }
        }
        transactions
    }

    fn expected_last_stable_offset(&self) -> u64 {
        let high_watermark = self.partition.high_watermark().0;
        let is_undecided = |marker: Option<(u64, bool)>| marker.is_none_or(|(offset, _)| offset >= high_watermark);
        let transactions = self.transactions();
        let unstable =
            transactions.iter().filter(|(.., marker)| is_undecided(*marker)).map(|(_, first, _)| *first).min();
        unstable.unwrap_or(high_watermark).min(high_watermark).max(self.partition.log_start_offset().0)
    }

    fn compare(&mut self) {
        assert_eq!(self.partition.log_end_offset().0, self.end());
        let stable = self.partition.last_stable_offset().0;
        assert_eq!(stable, self.expected_last_stable_offset(), "last stable offset");
        assert!(
            stable >= self.last_stable_offset,
            "last stable offset moved back from {} to {stable}",
            self.last_stable_offset
        );
        self.last_stable_offset = stable;
        let transactions = self.transactions();
        let is_aborted = |entry: &&Entry| {
            let contains_entry = |(producer, first, marker): &&Transaction| {
                *producer == entry.request.producer()
                    && (*first..marker.map_or(u64::MAX, |(offset, _)| offset)).contains(&entry.base)
            };
            transactions
                .iter()
                .find(contains_entry)
                .and_then(|(.., marker)| *marker)
                .is_some_and(|(_, is_abort)| is_abort)
        };
        let committed = self.log.iter().filter(|entry| !is_aborted(entry) || !is_transactional(entry));
        let expected = records_in_range(committed, self.start, stable);
        assert_eq!(self.read(ReadOptions::new()), expected, "committed");
        let uncommitted = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).up_to(ReadLimit::LogEnd);
        assert_eq!(self.read(uncommitted), records_in_range(self.log.iter(), self.start, self.end()), "uncommitted");
    }

    fn read(&self, options: ReadOptions) -> Vec<(u64, String)> {
        let mut records = Vec::new();
        let mut offset = Offset(self.start);
        loop {
            let fetched = self.partition.try_read(offset, options).unwrap();
            let text =
                |record: taffrail::record::RecordView<'_>| (record.offset().0, record.value_str().unwrap().to_owned());
            records.extend(fetched.records().map(text));
            if fetched.next_offset() == offset {
                return records;
            }
            offset = fetched.next_offset();
        }
    }
}

impl ProducerState {
    fn set_epoch(&mut self, epoch: i16) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.recent_batches.clear();
        }
    }
}

fn producer_id(producer: u64) -> ProducerId {
    ProducerId(1_000 + producer.cast_signed())
}

fn add_to_sequence(sequence: i32, count: u64) -> i32 {
    Sequence(sequence).plus(u32::try_from(count).unwrap()).0
}

fn is_transactional(entry: &Entry) -> bool {
    matches!(entry.request, Request::Data { transactional: true, .. })
}

/// Returns the offsets and values of the data records in `start..end`.
fn records_in_range<'a>(entries: impl Iterator<Item = &'a Entry>, start: u64, end: u64) -> Vec<(u64, String)> {
    let records = |entry: &'a Entry| match &entry.request {
        Request::Data { values, .. } => (entry.base..).zip(values.clone()).collect(),
        Request::Marker { .. } => Vec::new(),
    };
    entries.flat_map(records).filter(|(offset, _)| (start..end).contains(offset)).collect()
}

fn run(durability: Durability) {
    let mut totals = [0; 7];
    for seed in seeds() {
        let mut model = Model::new(seed, durability);
        for step in 0..STEPS {
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| model.step()));
            if let Err(panic) = result {
                eprintln!("TEST_SEED={seed}, step {step}: {:?} with {:?}", model.partition, model.log);
                std::panic::resume_unwind(panic);
            }
        }
        for (total, count) in totals.iter_mut().zip(model.result_counts) {
            *total += count;
        }
    }
    println!(
        "new, duplicate, out of order, duplicate marker, producer fenced, invalid state, coordinator fenced: \
         {totals:?}"
    );
    assert!(seeds().count() < 100 || totals.iter().all(|count| *count > 0), "{totals:?}");
}

#[test]
fn log_that_was_truncated_to_its_start_is_closed_cleanly() {
    let Model { partition, storage, clock, .. } = Model::new(0, Durability::Sync);
    wal::append(&partition, 1, "deleted");
    wal::append_unsynced(&partition, 1, "truncated");
    partition.delete_records(Offset(1)).unwrap();
    partition.truncate_to(Offset(1), TruncateMode::UncommittedOnly).unwrap();
    partition.close().unwrap();

    let partition = open(&storage, &clock, Durability::Sync).unwrap();
    assert!(partition.recovery().clean_shutdown);
    wal::append(&partition, 1, "new");
    assert_eq!(wal::offsets(&partition).unwrap(), [1]);
}

#[test]
fn producers_match_model_with_sync_durability() {
    run(Durability::Sync);
}

#[test]
fn producers_match_model_with_os_durability() {
    run(Durability::Os);
}
