//! Tests damage to the derived files of a partition while it is open.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use taffrail::clock::ManualClock;
use taffrail::partition::TruncateMode;
use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{
    BatchBuilder, CleanupPolicy, Offset, Partition, PartitionConfig, ReadOptions, Record, Retention, Timestamp,
};

use crate::support::damage::{Damage, files_in};
use crate::support::wal::DIRECTORY;

const OFFSET_INDEX: &str = "data/wal-0/00000000000000000000.index";
const TIME_INDEX: &str = "data/wal-0/00000000000000000000.timeindex";
const TXN_INDEX: &str = "data/wal-0/00000000000000000000.txnindex";
/// The last byte of the producer id in the first entry of a transaction index.
const PRODUCER_ID: usize = 9;

struct Fixture {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
    config: PartitionConfig,
}

impl Fixture {
    /// Every batch but the first gets an index entry.
    fn new() -> Self {
        let config = PartitionConfig::new().index_interval_bytes(1).retention(Retention::forever());
        Self { storage: MemoryStorage::new(1), clock: Arc::new(ManualClock::at(Timestamp(1_000_000))), config }
    }

    fn open(&self) -> Partition {
        let builder = Partition::builder(DIRECTORY).config(self.config.clone());
        builder.storage(self.storage.shared()).clock(self.clock.clone()).open().unwrap()
    }

    /// Waits until the partition has released its indexes, and has had a turn to store an index checkpoint.
    fn idle(&self, partition: &Partition) {
        for _ in 0..2 {
            self.clock.advance(Duration::from_secs(61));
            partition.maintain().unwrap();
        }
    }

    fn contents(&self, path: &str) -> Bytes {
        self.storage.contents(path).unwrap()
    }

    fn flip(&self, path: &str, position: usize, bit: u8) {
        self.storage.flip_bit(path, position as u64, bit).unwrap();
    }
}

fn batch(timestamp: i64) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v").key("k").timestamp(Timestamp(timestamp))).unwrap();
    batch
}

fn append(partition: &Partition, timestamps: &[i64]) {
    for &timestamp in timestamps {
        partition.append(&mut batch(timestamp)).unwrap().wait().unwrap();
    }
}

/// Producer 6 aborts offset 0, producer 7 commits offset 2, and offset 4 is a plain record.
fn write_transactions(partition: &Partition) {
    for (id, result) in [(6, TransactionResult::Aborted), (7, TransactionResult::Committed)] {
        let producer_id = ProducerId(id);
        let mut batch = batch(1);
        batch.set_producer(producer_id, ProducerEpoch(0), Sequence(0));
        batch.set_transactional(true);
        partition.append(&mut batch).unwrap().wait().unwrap();
        let producer_epoch = ProducerEpoch(1);
        let marker = EndTxnMarker::new(result, producer_id, producer_epoch, 0, Timestamp(1));
        partition.append_marker(&marker, TransactionVersion::V2).unwrap().wait().unwrap();
    }
    append(partition, &[1]);
}

/// Reads one batch at a time, so that only the transaction index tells which records are aborted.
fn committed_offsets(partition: &Partition, from: u64) -> Vec<u64> {
    let mut offsets = Vec::new();
    let mut offset = Offset(from);
    while offset < partition.last_stable_offset() {
        let fetched = partition.try_read(offset, ReadOptions::new().max_bytes(1)).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset().0));
        offset = fetched.next_offset();
    }
    offsets
}

fn search(partition: &Partition, timestamp: i64) -> Option<u64> {
    partition.offset_for_timestamp(Timestamp(timestamp)).unwrap().map(|found| found.offset.0)
}

#[test]
fn transaction_index_that_is_damaged_while_idle_exposes_nothing_and_is_rebuilt() {
    let fixture = Fixture::new();
    let partition = fixture.open();
    write_transactions(&partition);
    let original = fixture.contents(TXN_INDEX);
    fixture.idle(&partition);
    fixture.flip(TXN_INDEX, PRODUCER_ID, 0);
    assert_eq!(committed_offsets(&partition, 0), [2, 4]);
    partition.close().unwrap();
    assert_eq!(committed_offsets(&fixture.open(), 0), [2, 4]);
    assert_eq!(fixture.contents(TXN_INDEX), original);
}

#[test]
fn next_abort_writes_a_deleted_transaction_index_again() {
    let fixture = Fixture::new();
    let partition = fixture.open();
    write_transactions(&partition);
    let first_entry = fixture.contents(TXN_INDEX);
    fixture.storage.remove(TXN_INDEX.as_ref()).unwrap();
    let (producer_id, producer_epoch) = (ProducerId(8), ProducerEpoch(0));
    let mut batch = batch(1);
    batch.set_producer(producer_id, producer_epoch, Sequence(0));
    batch.set_transactional(true);
    partition.append(&mut batch).unwrap().wait().unwrap();
    let result = TransactionResult::Aborted;
    let marker = EndTxnMarker::new(result, producer_id, producer_epoch, 0, Timestamp(1));
    partition.append_marker(&marker, TransactionVersion::V1).unwrap().wait().unwrap();
    let entries = fixture.contents(TXN_INDEX);
    assert!(entries.starts_with(&first_entry));
    assert_eq!(entries.len(), 2 * first_entry.len());
}

#[test]
fn transaction_index_is_rebuilt_if_it_is_lost_and_its_checksum_is_corrupt() {
    let fixture = Fixture::new();
    let partition = fixture.open();
    write_transactions(&partition);
    partition.close().unwrap();
    fixture.storage.remove(TXN_INDEX.as_ref()).unwrap();
    fixture.flip("data/wal-0/aborted.taffrail", 18, 0);
    assert_eq!(committed_offsets(&fixture.open(), 0), [2, 4]);
}

#[test]
fn truncation_into_a_sealed_segment_does_not_trust_its_transaction_index_file() {
    let fixture = Fixture::new();
    let partition = fixture.open();
    write_transactions(&partition);
    partition.roll().unwrap();
    append(&partition, &[1]);
    fixture.flip(TXN_INDEX, PRODUCER_ID, 0);
    partition.truncate_to(Offset(4), TruncateMode::Force).unwrap();
    assert_eq!(committed_offsets(&partition, 0), [2]);
}

#[test]
fn transaction_index_without_a_checksum_is_compared_with_the_log() {
    let fixture = Fixture::new();
    let partition = fixture.open();
    write_transactions(&partition);
    partition.close().unwrap();
    Damage::Delete.apply(&fixture.storage, "data/wal-0/aborted.taffrail");
    fixture.flip(TXN_INDEX, PRODUCER_ID, 0);
    assert_eq!(committed_offsets(&fixture.open(), 0), [2, 4]);
}

#[test]
fn lowered_last_time_entry_hides_no_record_and_is_rebuilt() {
    let fixture = Fixture::new();
    let partition = fixture.open();
    append(&partition, &[10, 20, 70, 30, 30]);
    fixture.idle(&partition);
    let original = fixture.contents(TIME_INDEX);
    // 70 becomes 6.
    fixture.flip(TIME_INDEX, 12 + 7, 6);
    assert_eq!(search(&partition, 70), Some(2));
    fixture.idle(&partition);
    assert_eq!(fixture.contents(TIME_INDEX), original);
}

#[test]
fn time_entry_that_moves_to_an_equal_timestamp_hides_no_record() {
    let fixture = Fixture::new();
    let partition = fixture.open();
    append(&partition, &[10, 20, 30, 30, 40]);
    fixture.idle(&partition);
    // The offset for timestamp 30 changes from 2 to 3.
    fixture.flip(TIME_INDEX, 12 + 11, 0);
    assert_eq!(search(&partition, 30), Some(2));
}

#[test]
fn truncation_does_not_cut_the_time_index_at_a_damaged_entry() {
    let fixture = Fixture::new();
    let partition = fixture.open();
    append(&partition, &[10, 20, 70, 30, 30, 30, 30]);
    fixture.idle(&partition);
    // The offset for timestamp 70 changes from 2 to 6.
    fixture.flip(TIME_INDEX, 12 + 11, 2);
    partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    assert_eq!(search(&partition, 70), Some(2));
}

#[test]
fn offset_entry_beyond_the_end_of_a_compacted_segment_hides_no_record() {
    let mut fixture = Fixture::new();
    fixture.config = fixture.config.cleanup_policy(CleanupPolicy::Compact);
    let partition = fixture.open();
    append(&partition, &[1, 2, 3, 4]);
    fixture.idle(&partition);
    fixture.flip(OFFSET_INDEX, 8 + 5, 0);
    assert_eq!(committed_offsets(&partition, 2), [2, 3]);
}

#[test]
fn index_checkpoint_never_covers_a_damaged_entry() {
    let checkpoints_after = |damage: fn(&Fixture)| {
        let fixture = Fixture::new();
        let partition = fixture.open();
        append(&partition, &[10, 20, 30, 40]);
        fixture.idle(&partition);
        damage(&fixture);
        append(&partition, &[50, 60]);
        fixture.idle(&partition);
        let mut paths = files_in(&fixture.storage, DIRECTORY);
        paths.retain(|path| path.to_string_lossy().contains("indexed-"));
        (paths, fixture.contents(OFFSET_INDEX), fixture.contents(TIME_INDEX))
    };
    let expected = checkpoints_after(|_| {});
    assert_eq!(checkpoints_after(|fixture| fixture.flip(OFFSET_INDEX, 7, 0)), expected);
    assert_eq!(checkpoints_after(|fixture| fixture.flip(TIME_INDEX, 7, 0)), expected);
}

#[test]
fn damaged_snapshot_is_rebuilt_before_its_records_are_deleted() {
    const SNAPSHOT: &str = "data/wal-0/00000000000000000005.snapshot";
    let fixture = Fixture::new();
    let partition = fixture.open();
    write_transactions(&partition);
    partition.roll().unwrap();
    append(&partition, &[1]);
    let original = fixture.contents(SNAPSHOT);
    Damage::Flip(20).apply(&fixture.storage, SNAPSHOT);
    partition.delete_records(Offset(5)).unwrap();
    assert_eq!(fixture.contents(SNAPSHOT), original);
}
