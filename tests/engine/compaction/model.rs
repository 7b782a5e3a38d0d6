//! Model-based tests that compare a compacted partition with a plain list of the appended records.
//!
//! Incremental compaction is interleaved with appends, tombstones, transactions, truncation, record deletion,
//! configuration changes, producer expiry, reopens and crashes. After every step:
//!
//! - Every record has the offset, key and value that it was appended with.
//! - No removed record has reappeared.
//! - Every removed record was aborted, superseded by a committed record, or an expired tombstone.
//! - A transaction's marker remains as long as any of its batches does.
//! - Read-committed readers see exactly the committed records below the last stable offset.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use taffrail::clock::{Clock, ManualClock};
use taffrail::config::{CleanerConfig, CleanupPolicy, Ratio};
use taffrail::partition::{CompactionStatus, CompactionStopReason, TruncateMode};
use taffrail::record::TransactionResult;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::IsolationLevel;
use taffrail::{Error, Offset, Partition, PartitionConfig, Timestamp};

use crate::support::compacted::*;

const DELETE_RETENTION_MS: u16 = 500;

/// A key number, and whether the record written for that key is a tombstone.
type KeyWrite = (u8, bool);

#[derive(Clone, Debug)]
enum Step {
    Append {
        keys: Vec<KeyWrite>,
    },
    Transactional {
        producer: u8,
        keys: Vec<KeyWrite>,
    },
    EndTransaction {
        producer: u8,
        is_commit: bool,
    },
    Roll,
    Compact {
        steps: u8,
    },
    CompactAll,
    Wait {
        millis: u16,
    },
    Truncate {
        offsets_back: u8,
    },
    AdvanceLogStart {
        offsets_forward: u8,
    },
    Reopen,
    CloseAndOpen,
    Kill,
    /// Writes a transaction across two segments, with a producer snapshot between its data and its marker.
    SplitTransaction {
        producer: u8,
        keys: Vec<KeyWrite>,
        is_commit: bool,
    },
    /// Expires producers and compacts until the delete horizons of all tombstones and markers have passed.
    ExpireAll,
    Configure {
        segment_bytes: u32,
        /// `min.compaction.lag.ms`.
        min_lag_ms: u16,
        /// `delete.retention.ms`.
        delete_retention_ms: u16,
        /// Whether the cleanup policy is `compact` rather than `delete`.
        compacts: bool,
    },
    /// Runs maintenance, which writes checkpoints and expires producers.
    Maintain,
    /// Runs compaction and loses power during it. `after` is the number of storage operations before the power loss.
    PowerLoss {
        after: u8,
        seed: u64,
    },
}

fn keys() -> impl Strategy<Value = Vec<KeyWrite>> {
    prop::collection::vec((0..6_u8, prop::bool::weighted(0.25)), 1..5)
}

fn configure() -> impl Strategy<Value = Step> {
    let min_lag_ms = prop_oneof![3 => Just(0), 1 => 1..600_u16];
    (300..1500_u32, min_lag_ms, 0..DELETE_RETENTION_MS, prop::bool::weighted(0.8)).prop_map(
        |(segment_bytes, min_lag_ms, delete_retention_ms, compacts)| Step::Configure {
            segment_bytes,
            min_lag_ms,
            delete_retention_ms,
            compacts,
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => keys().prop_map(|keys| Step::Append { keys }),
        4 => (0..3_u8, keys()).prop_map(|(producer, keys)| Step::Transactional { producer, keys }),
        3 => (0..3_u8, any::<bool>()).prop_map(|(producer, is_commit)| Step::EndTransaction { producer, is_commit }),
        4 => Just(Step::Roll),
        5 => (1..30_u8).prop_map(|steps| Step::Compact { steps }),
        2 => Just(Step::CompactAll),
        2 => (0..700_u16).prop_map(|millis| Step::Wait { millis }),
        1 => any::<u8>().prop_map(|offsets_back| Step::Truncate { offsets_back }),
        1 => any::<u8>().prop_map(|offsets_forward| Step::AdvanceLogStart { offsets_forward }),
        1 => Just(Step::Reopen),
        1 => Just(Step::CloseAndOpen),
        2 => Just(Step::Kill),
        2 => (0..3_u8, keys(), any::<bool>())
            .prop_map(|(producer, keys, is_commit)| Step::SplitTransaction { producer, keys, is_commit }),
        1 => Just(Step::ExpireAll),
        1 => configure(),
        2 => Just(Step::Maintain),
        1 => (0..60_u8, any::<u64>()).prop_map(|(after, seed)| Step::PowerLoss { after, seed }),
    ]
}

/// An appended record that has not been removed.
#[derive(Clone, Debug)]
struct ModelRecord {
    key: String,
    value: Option<String>,
    producer: Option<i64>,
    /// The earliest time at which a compaction round could have seen this record.
    first_cleanable_at: Option<i64>,
}

/// A transactional data batch or a transaction marker.
#[derive(Clone, Copy, Debug)]
enum TxnEvent {
    Data { producer: i64, last_offset: u64 },
    Marker { producer: i64, is_commit: bool },
}

struct Model {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
    partition: Partition,
    offset_map_bytes: usize,
    config: PartitionConfig,
    /// The lowest `delete.retention.ms` configured so far.
    min_delete_retention: i64,
    /// The records, by offset.
    records: BTreeMap<u64, ModelRecord>,
    /// The transactional batches and markers, by base offset.
    events: BTreeMap<u64, TxnEvent>,
    /// The next sequence number, by producer id.
    sequences: BTreeMap<i64, i32>,
    /// A counter that gives each record a unique value.
    value: u64,
}

fn base_config() -> PartitionConfig {
    config()
        .segment_bytes(700)
        .min_cleanable_dirty_ratio(Ratio::new(0.1))
        .delete_retention(Duration::from_millis(DELETE_RETENTION_MS.into()))
        .producer_id_expiration(Duration::from_millis(200))
        .checkpoint_interval(Duration::from_millis(100))
}

fn open(
    storage: &MemoryStorage,
    clock: &Arc<ManualClock>,
    offset_map_bytes: usize,
    config: &PartitionConfig,
) -> Partition {
    let cleaner = CleanerConfig::new().dedupe_buffer_size(offset_map_bytes).io_buffer_size(150);
    builder(storage, clock, config.clone()).cleaner(cleaner).open().unwrap()
}

impl Model {
    fn new(offset_map_bytes: usize) -> Self {
        let storage = MemoryStorage::new(5);
        let clock = Arc::new(ManualClock::at(Timestamp(1000)));
        let config = base_config();
        let min_delete_retention = DELETE_RETENTION_MS.into();
        let partition = open(&storage, &clock, offset_map_bytes, &config);
        Self {
            storage,
            clock,
            partition,
            offset_map_bytes,
            config,
            min_delete_retention,
            records: BTreeMap::new(),
            events: BTreeMap::new(),
            sequences: BTreeMap::new(),
            value: 0,
        }
    }

    fn now(&self) -> i64 {
        self.clock.wall().0
    }

    fn append(&mut self, producer: Option<i64>, keys: &[KeyWrite]) {
        let rows: Vec<(String, Option<String>)> = keys
            .iter()
            .map(|(key, is_tombstone)| {
                self.value += 1;
                (format!("k{key}"), (!is_tombstone).then(|| self.value.to_string()))
            })
            .collect();
        let now = self.now();
        let borrowed: Vec<Row<'_>> = rows.iter().map(|(key, value)| (Some(&**key), value.as_deref(), now)).collect();
        let base_offset = match producer {
            None => put(&self.partition, &borrowed).0,
            Some(id) => {
                let sequence = self.sequences.entry(id).or_default();
                let base_offset =
                    put_from_producer(&self.partition, id, *sequence, /* transactional */ true, &borrowed).0;
                *sequence += i32::try_from(keys.len()).unwrap();
                self.events.insert(
                    base_offset,
                    TxnEvent::Data { producer: id, last_offset: base_offset + keys.len() as u64 - 1 },
                );
                base_offset
            }
        };
        for (offset, (key, value)) in (base_offset..).zip(rows) {
            self.records.insert(offset, ModelRecord { key, value, producer, first_cleanable_at: None });
        }
    }

    fn run(&mut self, step: &Step) {
        match step {
            Step::Append { keys } => self.append(None, keys),
            Step::Transactional { producer, keys } => self.append(Some(10 + i64::from(*producer)), keys),
            Step::EndTransaction { producer, is_commit } => {
                let producer = 10 + i64::from(*producer);
                let outcome = if *is_commit { TransactionResult::Committed } else { TransactionResult::Aborted };
                let base_offset = append_marker(&self.partition, producer, outcome, self.now());
                self.events.insert(base_offset.0, TxnEvent::Marker { producer, is_commit: *is_commit });
            }
            Step::Roll => self.partition.roll().unwrap(),
            Step::Compact { steps } => {
                for _ in 0..*steps {
                    self.record_round_start();
                    let status = self.partition.compact(1).unwrap();
                    if matches!(status, CompactionStatus::Idle) {
                        break;
                    }
                }
            }
            Step::CompactAll => {
                self.record_round_start();
                match self.partition.compact_all() {
                    Err(Error::CleanupPolicyMismatch { .. }) => {
                        assert!(!self.config.get_cleanup_policy().compacts());
                    }
                    result => assert_eq!(result.unwrap().stop_reason, CompactionStopReason::Complete),
                }
            }
            Step::Wait { millis } => self.clock.advance(Duration::from_millis(u64::from(*millis))),
            Step::Truncate { offsets_back } => self.truncate(u64::from(offsets_back % 12)),
            Step::AdvanceLogStart { offsets_forward } => {
                let to = (self.partition.log_start_offset().0 + u64::from(offsets_forward % 10))
                    .min(self.partition.last_stable_offset().0);
                let start = self.partition.delete_records(Offset(to)).unwrap().0;
                self.records.retain(|offset, _| *offset >= start);
            }
            Step::Reopen => self.partition.reopen().unwrap(),
            Step::CloseAndOpen => {
                self.partition.clone().close().unwrap();
                self.open();
                assert!(self.partition.recovery().clean_shutdown);
            }
            Step::Kill => {
                self.storage = self.storage.kill();
                self.open();
            }
            Step::SplitTransaction { producer, keys, is_commit } => {
                self.append(Some(10 + i64::from(*producer)), keys);
                let end_transaction = Step::EndTransaction { producer: *producer, is_commit: *is_commit };
                self.run_all(&[Step::Roll, Step::Wait { millis: 100 }, Step::Maintain, end_transaction, Step::Roll]);
            }
            Step::ExpireAll => {
                self.run_all(&[Step::Roll, Step::Wait { millis: 700 }, Step::Maintain]);
                (0..4).for_each(|_| self.run_all(&[Step::CompactAll, Step::Wait { millis: DELETE_RETENTION_MS }]));
            }
            Step::Configure { segment_bytes, min_lag_ms, delete_retention_ms, compacts } => {
                self.min_delete_retention = self.min_delete_retention.min((*delete_retention_ms).into());
                let cleanup = if *compacts { CleanupPolicy::Compact } else { CleanupPolicy::Delete };
                let millis = |millis: &u16| Duration::from_millis((*millis).into());
                self.config = base_config()
                    .cleanup_policy(cleanup)
                    .segment_bytes(*segment_bytes)
                    .min_compaction_lag(millis(min_lag_ms))
                    .delete_retention(millis(delete_retention_ms));
                self.partition.set_config(self.config.clone()).unwrap();
            }
            Step::Maintain => {
                self.record_round_start();
                self.partition.maintain().unwrap();
            }
            Step::PowerLoss { after, seed } => {
                self.record_round_start();
                self.storage.crash_at(self.storage.operation_count() + 1 + u64::from(*after));
                let makes_progress = |partition: &Partition, now| {
                    matches!(
                        partition.compact_at(now, 200),
                        Ok(CompactionStatus::InProgress { .. } | CompactionStatus::Finished(_))
                    )
                };
                (0..60).take_while(|_| makes_progress(&self.partition, self.clock.now())).count();
                self.storage = self.storage.crash(*seed);
                self.storage.clear_faults();
                self.open();
            }
        }
        let removes_records = matches!(step, Step::Truncate { .. } | Step::AdvanceLogStart { .. });
        let before = (!self.config.get_cleanup_policy().compacts() && !removes_records).then_some(self.records.len());
        self.check();
        assert!(
            before.is_none_or(|before| before == self.records.len()),
            "records were removed while compaction was disabled"
        );
    }

    fn open(&mut self) {
        self.partition = open(&self.storage, &self.clock, self.offset_map_bytes, &self.config);
    }

    fn run_all(&mut self, steps: &[Step]) {
        for step in steps {
            self.run(step);
        }
    }

    /// Sets `first_cleanable_at` to the current time for each record that has none yet. Called before each step that
    /// can start a compaction round.
    fn record_round_start(&mut self) {
        let now = self.now();
        self.records
            .values_mut()
            .for_each(|record| record.first_cleanable_at = Some(record.first_cleanable_at.unwrap_or(now)));
    }

    fn truncate(&mut self, offsets_back: u64) {
        let to =
            self.partition.log_end_offset().0.saturating_sub(offsets_back).max(self.partition.log_start_offset().0);
        let end = self.partition.truncate_to(Offset(to), TruncateMode::Force).unwrap().0;
        self.records.retain(|offset, _| *offset < end);
        self.events.retain(|offset, _| *offset < end);
        for event in self.events.values_mut() {
            if let TxnEvent::Data { last_offset, .. } = event {
                *last_offset = (*last_offset).min(end - 1);
            }
        }
    }

    /// Returns the aborted data batches, the batches that have no marker yet ("undecided"), and the marker offset of
    /// each batch that has one. Batches are identified by base offset.
    fn transaction_states(&self) -> (BTreeSet<u64>, BTreeSet<u64>, BTreeMap<u64, u64>) {
        let mut aborted = BTreeSet::new();
        let mut markers = BTreeMap::new();
        let mut open: BTreeMap<i64, Vec<u64>> = BTreeMap::new();
        for (offset, event) in &self.events {
            match event {
                TxnEvent::Data { producer, .. } => open.entry(*producer).or_default().push(*offset),
                TxnEvent::Marker { producer, is_commit } => {
                    for data in open.remove(producer).unwrap_or_default() {
                        markers.insert(data, *offset);
                        if !is_commit {
                            aborted.insert(data);
                        }
                    }
                }
            }
        }
        (aborted, open.into_values().flatten().collect(), markers)
    }

    /// Returns the base offset of the batch that contains the transactional record at `offset`.
    fn batch_of(&self, offset: u64) -> u64 {
        self.events.range(..=offset).next_back().map_or(offset, |(base, _)| *base)
    }

    /// Checks the partition against the model, then updates the model by dropping the records that compaction has
    /// removed.
    fn check(&mut self) {
        let actual = self.compare();
        self.records.retain(|offset, _| actual.contains_key(offset));
    }

    /// Checks the partition against the model and returns the records that it contains.
    fn compare(&self) -> BTreeMap<u64, FetchedRecord> {
        let (aborted, open, markers) = self.transaction_states();
        let headers = headers(&self.partition);
        let bases: BTreeSet<u64> = headers.iter().map(|header| header.base_offset().0).collect();
        for header in &headers {
            let base = header.base_offset().0;
            if let Some(TxnEvent::Data { last_offset, .. }) = self.events.get(&base) {
                assert_eq!(header.last_offset().0, *last_offset, "the batch's last offset changed");
                let marker = markers.get(&base);
                assert!(
                    marker.is_none_or(|marker| bases.contains(marker)),
                    "the marker of batch {base} was removed before the batch"
                );
            }
        }
        let is_committed = |offset: u64, record: &ModelRecord| {
            let batch = self.batch_of(offset);
            record.producer.is_none() || !aborted.contains(&batch) && !open.contains(&batch)
        };
        let mut latest: BTreeMap<&str, u64> = BTreeMap::new();
        for (offset, record) in self.records.iter().filter(|(offset, record)| is_committed(**offset, record)) {
            latest.insert(&record.key, *offset);
        }
        let actual: BTreeMap<u64, FetchedRecord> =
            read_all(&self.partition).into_iter().map(|record| (record.0, record)).collect();
        for (offset, (_, key, value)) in &actual {
            let record = self.records.get(offset).unwrap_or_else(|| panic!("offset {offset} reappeared"));
            assert_eq!((key.as_deref(), value), (Some(&*record.key), &record.value), "offset {offset}");
        }
        let now = self.now();
        for (offset, record) in self.records.iter().filter(|(offset, _)| !actual.contains_key(offset)) {
            let batch = self.batch_of(*offset);
            let is_aborted = record.producer.is_some() && aborted.contains(&batch);
            let is_replaced = latest.get(&*record.key).is_some_and(|last_offset| last_offset > offset);
            let is_expired = record.value.is_none()
                && record.first_cleanable_at.is_some_and(|since| now >= since + self.min_delete_retention);
            assert!(is_aborted || is_replaced || is_expired, "offset {offset} was lost: {record:?}, now {now}");
        }
        let start = self.partition.log_start_offset().0;
        // If truncation removed the marker of a transaction below the log start offset, the transaction's state depends
        // on which files remain. The model cannot predict that state, so skip the remaining checks.
        if open.iter().any(|base| *base < start) {
            return actual;
        }
        let stable_offset_for = |undecided: Option<u64>| {
            let stable = undecided.unwrap_or(u64::MAX).min(self.partition.high_watermark().0);
            stable.max(start)
        };
        let stable_from_batches = stable_offset_for(open.iter().filter(|base| bases.contains(base)).min().copied());
        // If compaction removed a transaction's data and truncation then removed its marker, a producer snapshot may
        // still list the transaction as open. The last stable offset may therefore be at any undecided batch, even a
        // removed one.
        let mut stable_from_snapshots = open.iter().map(|base| stable_offset_for(Some(*base)).min(stable_from_batches));
        let stable = self.partition.last_stable_offset().0;
        let is_expected = stable == stable_from_batches || stable_from_snapshots.any(|candidate| candidate == stable);
        assert!(
            is_expected,
            "last stable offset is {stable}, expected {stable_from_batches}; undecided batches: {open:?}"
        );
        let committed: Vec<u64> =
            read(&self.partition, IsolationLevel::ReadCommitted).iter().map(|record| record.0).collect();
        let expected: Vec<u64> = actual
            .keys()
            .copied()
            .filter(|offset| *offset < stable && is_committed(*offset, &self.records[offset]))
            .collect();
        assert_eq!(committed, expected, "offsets visible to read-committed readers");
        actual
    }
}

/// Returns all records, including those of open and aborted transactions.
fn read_all(partition: &Partition) -> Vec<FetchedRecord> {
    read(partition, IsolationLevel::ReadUncommitted)
}

proptest! {
    #![proptest_config(ProptestConfig {
        max_shrink_iters: 3_000,
        ..crate::support::counts::proptest_config()
    })]

    #[test]
    fn compacted_partition_matches_model(steps in prop::collection::vec(step(), 1..120)) {
        let mut model = Model::new(1 << 20);
        for step in &steps {
            model.run(step);
        }
    }

    #[test]
    fn compacted_partition_matches_model_with_small_offset_map(steps in prop::collection::vec(step(), 1..120)) {
        // The cleaner's key-to-offset map has only four slots of 24 bytes.
        let mut model = Model::new(24 * 4);
        for step in &steps {
            model.run(step);
        }
    }

    /// Compacting again without advancing the clock changes nothing.
    #[test]
    fn compaction_is_idempotent(steps in prop::collection::vec(step(), 1..60)) {
        let mut model = Model::new(1 << 20);
        for step in &steps {
            model.run(step);
        }
        model.partition.set_config(base_config()).unwrap();
        let compact = |model: &Model| {
            model.partition.compact_all().unwrap();
            batches(&model.partition)
        };
        // Reaching the fixed point takes three passes: remove the data, remove its empty batch, and set the marker's
        // delete horizon.
        for _ in 0..3 {
            compact(&model);
        }
        let fixed_point = compact(&model);
        prop_assert_eq!(compact(&model), fixed_point);
    }
}
