//! Tests that a recovery which starts at an index checkpoint has the same result as one that scans whole segments.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use taffrail::clock::ManualClock;
use taffrail::partition::TruncateMode;
use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::MemoryStorage;
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{
    BatchBuilder, Durability, Error, Offset, Partition, PartitionConfig, ReadOptions, Record, Retention, Timestamp,
};

use crate::support::counts;
use crate::support::damage::{Damage, files_in};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::wal::{self, DIRECTORY};

const SEGMENT: &str = "data/wal-0/00000000000000000000.log";
const MINUTE: Duration = Duration::from_secs(60);

struct Fixture {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
    config: PartitionConfig,
}

impl Fixture {
    fn new(durability: Durability, index_interval_bytes: u32) -> Self {
        let config = PartitionConfig::new().durability(durability).index_interval_bytes(index_interval_bytes);
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        Self { storage: MemoryStorage::new(1), clock, config: config.retention(Retention::forever()) }
    }

    fn open(&self, storage: &MemoryStorage) -> Partition {
        let builder = Partition::builder(DIRECTORY).config(self.config.clone());
        builder.storage(storage.shared()).clock(self.clock.clone()).open().unwrap()
    }

    fn pass_time(&self, partition: &Partition, duration: Duration) {
        self.clock.advance(duration);
        partition.maintain().unwrap();
    }
}

fn checkpoints(storage: &MemoryStorage) -> Vec<PathBuf> {
    let mut paths = files_in(storage, DIRECTORY);
    paths.retain(|path| path.to_string_lossy().contains("indexed-"));
    paths
}

fn files_with_extension(storage: &MemoryStorage, extension: &str) -> Vec<PathBuf> {
    let mut paths = files_in(storage, DIRECTORY);
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    paths
}

fn end_transaction(partition: &Partition, producer_id: ProducerId, result: TransactionResult) {
    let producer_epoch = ProducerEpoch(1);
    let marker = EndTxnMarker::new(result, producer_id, producer_epoch, 0, Timestamp(1));
    let _ = partition.append_marker(&marker, TransactionVersion::V2).unwrap();
}

fn begin_transaction(partition: &Partition, producer_id: ProducerId, mut batch: BatchBuilder) {
    batch.set_producer(producer_id, ProducerEpoch(0), Sequence(0));
    batch.set_transactional(true);
    let _ = partition.append(&mut batch).unwrap();
}

fn committed_offsets(partition: &Partition) -> Vec<Offset> {
    let mut offsets = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.last_stable_offset() {
        let fetched = partition.try_read(offset, ReadOptions::new()).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset()));
        offset = fetched.next_offset();
    }
    offsets
}

/// A generated history of one partition.
struct History {
    fixture: Fixture,
    rng: Rng,
    transaction_count: i64,
    open_transactions: Vec<ProducerId>,
}

impl History {
    fn batch(&mut self) -> BatchBuilder {
        let mut batch = BatchBuilder::new();
        for _ in 0..self.rng.u32(1..4) {
            let value = vec![self.rng.u8(..); self.rng.usize(..400)];
            // The timestamps rise on the whole, but not with every batch.
            let timestamp = Timestamp(self.transaction_count * 20 + self.rng.i64(0..100));
            batch.push(&Record::new(&value).timestamp(timestamp)).unwrap();
        }
        batch
    }

    fn take_step(&mut self, partition: &Partition) {
        match self.rng.u32(..100) {
            0..40 => _ = partition.append(&mut self.batch()).unwrap(),
            40..60 => {
                self.transaction_count += 1;
                let producer_id = ProducerId(self.transaction_count);
                begin_transaction(partition, producer_id, self.batch());
                self.open_transactions.push(producer_id);
            }
            60..85 if !self.open_transactions.is_empty() => {
                let index = self.rng.usize(..self.open_transactions.len());
                let result = self.rng.choice([TransactionResult::Committed, TransactionResult::Aborted]).unwrap();
                end_transaction(partition, self.open_transactions.remove(index), result);
            }
            85 => partition.roll().unwrap(),
            86 => {
                let offset = Offset(partition.log_end_offset().0.saturating_sub(self.rng.u64(..30)));
                partition.truncate_as_follower(offset, TruncateMode::Force).unwrap();
            }
            _ => self.fixture.pass_time(partition, Duration::from_secs(self.rng.u64(..40))),
        }
    }

    fn damage_index_of_last_segment(&mut self) {
        let storage = &self.fixture.storage;
        let segment = files_with_extension(storage, "log").pop().unwrap();
        let path = segment.with_extension(self.rng.choice(["index", "timeindex", "txnindex"]).unwrap());
        let flip = Damage::Flip(self.rng.usize(..));
        let damage = self.rng.choice([Damage::Delete, Damage::Halve, flip]).unwrap();
        if storage.contents(&path).is_some() {
            damage.apply(storage, path);
        }
    }
}

/// Returns the files of the segments that recovery has verified, and the producer state, as a close stores them.
fn stored_state(partition: Partition, storage: &MemoryStorage) -> Vec<(PathBuf, Bytes)> {
    let verified_count = partition.recovery().segments_verified;
    partition.close().unwrap();
    let mut paths = Vec::from_iter(files_with_extension(storage, "snapshot").pop());
    for segment in files_with_extension(storage, "log").iter().rev().take(verified_count) {
        paths.extend(["log", "index", "timeindex", "txnindex"].map(|extension| segment.with_extension(extension)));
    }
    paths.into_iter().map(|path| (path.clone(), storage.contents(path).unwrap_or_default())).collect()
}

/// Recovers two copies of the storage, one of them without the checkpoints. Returns whether those have saved work.
fn compare_recoveries(fixture: &Fixture, seed: u64) -> bool {
    let storage = fixture.storage.snapshot();
    let reference_storage = fixture.storage.snapshot();
    for path in checkpoints(&reference_storage) {
        let name = path.file_name().unwrap().to_str().unwrap();
        let offset: u64 = name.split('-').nth(1).unwrap().parse().unwrap();
        let snapshot = path.with_file_name(format!("{offset:020}.snapshot"));
        if reference_storage.contents(&snapshot).is_some() {
            Damage::Delete.apply(&reference_storage, snapshot);
        }
        Damage::Delete.apply(&reference_storage, path);
    }
    let partition = fixture.open(&storage);
    let reference = fixture.open(&reference_storage);
    assert!(partition.recovery().is_intact(), "seed {seed}");
    assert_eq!(partition.last_stable_offset(), reference.last_stable_offset(), "seed {seed}");
    assert_eq!(committed_offsets(&partition), committed_offsets(&reference), "seed {seed}");
    let has_saved_work = partition.recovery().bytes_verified < reference.recovery().bytes_verified;
    let expected = stored_state(reference, &reference_storage);
    for (file, expected) in stored_state(partition, &storage).into_iter().zip(expected) {
        assert!(file == expected, "seed {seed}: {} differs", file.0.display());
    }
    has_saved_work
}

#[test]
fn checkpoints_do_not_change_the_result_of_recovery() {
    let mut shortened_count = 0;
    for seed in counts::SEEDS.seeds() {
        let mut rng = Rng::with_seed(seed);
        let durability = rng.choice([Durability::Os, Durability::Sync]).unwrap();
        let fixture = Fixture::new(durability, rng.choice([0, 20, 150]).unwrap());
        let mut history = History { fixture, rng, transaction_count: 0, open_transactions: Vec::new() };
        for _ in 0..4 {
            let partition = history.fixture.open(&history.fixture.storage);
            for _ in 0..history.rng.u32(..120) {
                history.take_step(&partition);
            }
            match history.rng.u32(..5) {
                0 => partition.close().unwrap(),
                1 | 2 => history.fixture.storage = history.fixture.storage.kill(),
                _ => history.fixture.storage = history.fixture.storage.crash(history.rng.u64(..)),
            }
            if history.rng.u32(..3) == 0 {
                history.damage_index_of_last_segment();
            }
            shortened_count += u32::from(compare_recoveries(&history.fixture, seed));
        }
    }
    assert!(shortened_count > 0 || counts::repeats_one_seed(), "no recovery has used a checkpoint");
}

/// Returns a partition with 100 batches, and an index checkpoint at their end.
fn checkpointed_partition(fixture: &Fixture) -> Partition {
    let partition = fixture.open(&fixture.storage);
    for _ in 0..100 {
        wal::append(&partition, 1, "v");
    }
    fixture.pass_time(&partition, MINUTE);
    assert_eq!(checkpoints(&fixture.storage).len(), 1);
    partition
}

#[test]
fn read_reports_the_corruption_that_recovery_has_skipped() {
    let fixture = Fixture::new(Durability::Os, 1);
    let _partition = checkpointed_partition(&fixture);
    let storage = fixture.storage.kill();
    Damage::Flip(65).apply(&storage, SEGMENT);

    let partition = fixture.open(&storage);
    assert_eq!(partition.log_end_offset(), Offset(100));
    assert!(matches!(partition.try_read(Offset(0), ReadOptions::new()), Err(Error::Corrupt { .. })));
}

#[test]
fn checkpoint_does_not_hide_a_shortened_segment() {
    let fixture = Fixture::new(Durability::Os, 1);
    let _partition = checkpointed_partition(&fixture);
    let storage = fixture.storage.crash(1);
    Damage::Halve.apply(&storage, SEGMENT);
    assert_eq!(fixture.open(&storage).recovery().lost_offsets, Some(Offset(50)..Offset(100)));
}

#[test]
fn checkpoint_of_truncated_records_is_ignored() {
    let fixture = Fixture::new(Durability::Os, 1);
    let partition = checkpointed_partition(&fixture);
    let outdated = checkpoints(&fixture.storage).remove(0);
    partition.truncate_to(Offset(99), TruncateMode::Force).unwrap();
    assert!(checkpoints(&fixture.storage).is_empty());
    // This batch has the same size and index entries as the one that it replaces.
    wal::append(&partition, 1, "w");
    partition.close().unwrap();
    let _partition = fixture.open(&fixture.storage);
    let storage = fixture.storage.kill();
    Damage::Delete.apply(&storage, checkpoints(&storage).remove(0));
    storage.shared().create(&outdated, 0).unwrap();

    let partition = fixture.open(&storage);
    assert_eq!(partition.recovery().bytes_verified, partition.stats().bytes);
}

#[test]
fn idle_partition_gets_another_checkpoint_after_a_truncation() {
    let fixture = Fixture::new(Durability::Os, 1);
    let partition = checkpointed_partition(&fixture);
    for _ in 0..100 {
        wal::append(&partition, 1, "v");
    }
    partition.truncate_to(Offset(190), TruncateMode::Force).unwrap();
    fixture.pass_time(&partition, MINUTE);

    let partition = fixture.open(&fixture.storage.crash(1));
    assert_eq!(partition.recovery().bytes_verified, partition.stats().bytes / 190);
}

#[test]
fn old_checkpoints_and_their_snapshots_are_deleted() {
    let fixture = Fixture::new(Durability::Os, 1);
    let partition = checkpointed_partition(&fixture);
    for _ in 0..10 {
        wal::append(&partition, 1, "v");
        fixture.pass_time(&partition, MINUTE);
    }
    assert_eq!(checkpoints(&fixture.storage).len(), 2);
    assert_eq!(files_with_extension(&fixture.storage, "snapshot").len(), 2);
}

#[test]
fn appends_continue_during_each_sync_of_a_checkpoint() {
    let fixture = Fixture::new(Durability::Os, 1);
    let storage = HookedStorage::new(fixture.storage.shared());
    let builder = Partition::builder(DIRECTORY).config(fixture.config.clone());
    let partition = builder.storage(storage.shared()).clock(fixture.clock.clone()).open().unwrap();
    begin_transaction(&partition, ProducerId(1), wal::batch(1, "v"));
    end_transaction(&partition, ProducerId(1), TransactionResult::Aborted);
    for point in [HookPoint::BeforeSync, HookPoint::BeforeDirectorySync] {
        let partition = partition.clone();
        storage.set_non_reentrant_hook(point, move |path| {
            let (sender, receiver) = crossbeam_channel::bounded(1);
            let partition = partition.clone();
            std::thread::spawn(move || sender.send(wal::append(&partition, 1, "v")));
            assert!(receiver.recv_timeout(MINUTE).is_ok(), "an append waits for the sync of {}", path.display());
        });
    }
    fixture.pass_time(&partition, MINUTE);
    storage.clear_hooks();
    assert_eq!(checkpoints(&fixture.storage).len(), 1);
    assert!(compare_recoveries(&fixture, 0));
}

#[test]
fn wrong_abort_does_not_outlast_the_loss_of_its_checksum() {
    let fixture = Fixture::new(Durability::Os, 1);
    let storage = &fixture.storage;
    let partition = fixture.open(storage);
    for (producer_id, result) in
        [(ProducerId(1), TransactionResult::Committed), (ProducerId(2), TransactionResult::Aborted)]
    {
        begin_transaction(&partition, producer_id, wal::batch(1, "v"));
        end_transaction(&partition, producer_id, result);
    }
    partition.roll().unwrap();
    partition.close().unwrap();

    // The version, the producer, the first and the last offset, and the last stable offset.
    let mut entries = vec![0, 0];
    entries.extend([1_u64, 0, 1, 2].into_iter().flat_map(u64::to_be_bytes));
    let index = files_with_extension(storage, "txnindex").remove(0);
    entries.extend(storage.contents(&index).unwrap());
    storage.set_contents(&index, &entries).unwrap();
    Damage::Flip(12).apply(storage, "data/wal-0/aborted.taffrail");
    assert_eq!(committed_offsets(&fixture.open(storage)), [Offset(0)]);
}
