//! Tests that the state which a partition derives from its records never outlasts damage to those records.
//!
//! `storage.kill()` simulates a process crash, and returns the storage as the next process finds it. Flipping the same
//! bit twice restores it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::CorruptionPolicy;
use taffrail::partition::TruncateMode;
use taffrail::record::TransactionResult::{Aborted, Committed};
use taffrail::record::{BatchHeader, EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::{LogTestExt as _, PartitionTestExt as _};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Error, Log, Offset, Partition, ReadOptions, Record, Timestamp, TopicConfig};

use crate::support::damage::{Damage, assert_verifies, files_in};
use crate::support::wal::{self, DIRECTORY};

const SEGMENT: &str = "data/wal-0/00000000000000000000.log";

// Byte positions within a batch.
const LEADER_EPOCH: usize = 15;
const MAX_TIMESTAMP: usize = 41;
const MARKER_TYPE: usize = 69;

fn open(storage: &MemoryStorage) -> Partition {
    wal::open(storage, wal::config())
}

/// Returns the damage that flips a bit in byte `position` of the batch at `offset`.
fn flip_at(storage: &MemoryStorage, path: &str, offset: u64, position: usize) -> Damage {
    let bytes = storage.contents(path).unwrap();
    let mut start = 0;
    loop {
        let header = BatchHeader::parse(&bytes[start..]).unwrap();
        if header.base_offset() == Offset(offset) {
            return Damage::Flip(start + position);
        }
        start += usize::try_from(header.size()).unwrap();
    }
}

fn delete_files(storage: &MemoryStorage, extension: &str) {
    for path in files_in(storage, DIRECTORY) {
        if path.extension().is_some_and(|found| found == extension) {
            Damage::Delete.apply(storage, path);
        }
    }
}

fn begin(partition: &Partition, epoch: i16) {
    let mut batch = wal::batch(1, "v");
    batch.set_producer(ProducerId(7), ProducerEpoch(epoch), Sequence(0));
    batch.set_transactional(true);
    partition.append(&mut batch).unwrap().wait().unwrap();
}

/// Appends a record and a marker for each of `results`, and then four other records. Checkpoints the recovery point.
fn write_transactions(storage: &MemoryStorage, results: &[TransactionResult]) -> Partition {
    let partition = open(storage);
    for (epoch, &result) in (0..).zip(results) {
        begin(&partition, epoch);
        let marker = EndTxnMarker::new(result, ProducerId(7), ProducerEpoch(epoch + 1), 0, Timestamp(1));
        partition.append_marker(&marker, TransactionVersion::V2).unwrap().wait().unwrap();
    }
    for _ in 0..4 {
        wal::append(&partition, 1, "v");
    }
    partition.maintain_at(wal::far_future()).unwrap();
    partition
}

fn committed_offsets(partition: &Partition) -> Vec<u64> {
    let mut offsets = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.last_stable_offset() {
        let fetched = partition.try_read(offset, ReadOptions::new()).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset().0));
        offset = fetched.next_offset();
    }
    offsets
}

#[test]
fn restoring_a_commit_marker_restores_its_transaction() {
    const CREDITS: &str = "data/credits-0/00000000000000000000.log";
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    let open = |storage: &MemoryStorage| {
        Log::builder("data").storage(storage.shared()).clock(clock.clone()).background_threads(false).open().unwrap()
    };
    let topics = ["debits", "credits"];
    let storage = MemoryStorage::new(1);
    let log = open(&storage);
    for topic in topics {
        log.create_topic(topic, TopicConfig::new().partitions(1)).unwrap();
    }
    let mut producer = log.transactional_producer("bank").open().unwrap();
    for _ in 0..100 {
        let transaction = producer.begin().unwrap();
        for topic in topics {
            transaction.send(topic, Record::new("1")).unwrap().wait().unwrap();
        }
        transaction.commit().unwrap();
    }
    for _ in 0..25 {
        clock.advance(Duration::from_secs(1));
        log.tick();
    }
    let storage = storage.kill();

    let flip = flip_at(&storage, CREDITS, 21, MARKER_TYPE);
    flip.apply(&storage, CREDITS);
    let problem_count = open(&storage).recovery_problems().len();
    flip.apply(&storage, CREDITS);
    let log = open(&storage);
    let counts = topics.map(|topic| committed_offsets(&log.raw_partition(topic, 0).unwrap()).len());
    assert_eq!((problem_count, counts), (1, [100, 100]));
    assert!(log.recovery_problems().is_empty());
}

#[test]
fn restoring_any_byte_of_a_transaction_restores_every_result() {
    for (last_result, is_sealed) in [(Committed, false), (Aborted, true)] {
        let original = MemoryStorage::new(1);
        let partition = write_transactions(&original, &[Committed, last_result]);
        let expected = committed_offsets(&partition);
        if is_sealed {
            partition.roll().unwrap();
            partition.close().unwrap();
            delete_files(&original, "snapshot");
        }
        // A transaction takes 148 bytes.
        for position in 0..2 * 148 {
            let context = format!("{last_result:?}, byte {position}");
            let storage = original.snapshot();
            Damage::Flip(position).apply(&storage, SEGMENT);
            open(&storage).close().unwrap();
            Damage::Flip(position).apply(&storage, SEGMENT);
            let restored = open(&storage);
            assert_eq!(committed_offsets(&restored), expected, "{context}");
            restored.close().unwrap();
            assert_verifies(&storage, DIRECTORY, &context);
        }
    }
}

#[test]
fn interrupted_recovery_stores_no_state_without_its_finding() {
    let original = MemoryStorage::new(1);
    let partition = write_transactions(&original, &[Committed; 2]);
    partition.roll().unwrap();
    wal::append(&partition, 1, "v");
    partition.close().unwrap();
    delete_files(&original, "snapshot");
    let flip = flip_at(&original, SEGMENT, 1, MARKER_TYPE);
    flip.apply(&original, SEGMENT);
    for operation in 0.. {
        let storage = original.snapshot();
        storage.kill_at(storage.operation_count() + operation);
        let result = wal::try_open(&storage, DIRECTORY, wal::config());
        let storage = storage.kill();
        flip.apply(&storage, SEGMENT);
        assert_eq!(committed_offsets(&open(&storage)), [0, 2, 4, 5, 6, 7, 8], "operation {operation}");
        if result.is_ok() {
            break;
        }
    }
}

#[test]
fn truncation_reports_the_damage_that_it_replays() {
    let storage = MemoryStorage::new(1);
    let partition = write_transactions(&storage, &[Committed]);
    let flip = flip_at(&storage, SEGMENT, 1, MARKER_TYPE - 1);
    flip.apply(&storage, SEGMENT);
    partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    let was_offline = partition.is_offline();
    partition.close().unwrap();
    flip.apply(&storage, SEGMENT);
    assert_eq!((was_offline, committed_offsets(&open(&storage))), (true, vec![0, 2, 3, 4]));
}

#[test]
fn acknowledgement_replays_the_batches_that_have_returned() {
    let storage = MemoryStorage::new(1);
    let _killed = write_transactions(&storage, &[Committed, Aborted]);
    let storage = storage.kill();
    let flip = flip_at(&storage, SEGMENT, 1, MARKER_TYPE);
    flip.apply(&storage, SEGMENT);
    let partition = open(&storage);
    flip.apply(&storage, SEGMENT);
    partition.acknowledge_corruption().unwrap();
    assert_eq!(committed_offsets(&partition), [0, 4, 5, 6, 7]);
}

#[test]
fn no_replay_reopens_a_transaction_whose_corrupt_marker_was_deleted() {
    let mut storage = MemoryStorage::new(1);
    let partition = write_transactions(&storage, &[Committed]);
    partition.delete_records(Offset(2)).unwrap();
    flip_at(&storage, SEGMENT, 1, MARKER_TYPE - 1).apply(&storage, SEGMENT);
    for _ in 0..2 {
        storage = storage.kill();
        delete_files(&storage, "snapshot");
        let partition = open(&storage);
        assert_eq!(committed_offsets(&partition), [2, 3, 4, 5]);
        partition.acknowledge_corruption().unwrap();
    }
    let partition = open(&storage);
    partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    assert_eq!(committed_offsets(&partition), [2, 3, 4]);
}

#[test]
fn leader_epochs_that_are_rebuilt_across_damage_are_not_stored() {
    let storage = MemoryStorage::new(1);
    write_transactions(&storage, &[]).close().unwrap();
    Damage::Delete.apply(&storage, "data/wal-0/leader-epoch-checkpoint");
    let flip = flip_at(&storage, SEGMENT, 1, LEADER_EPOCH);
    flip.apply(&storage, SEGMENT);
    open(&storage).close().unwrap();
    flip.apply(&storage, SEGMENT);
    assert_eq!(committed_offsets(&open(&storage)), [0, 1, 2, 3]);
}

/// The size of a batch of [`append_at`].
const RECORD_BATCH_BYTES: usize = 69;

fn append_at(partition: &Partition, timestamp: i64) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v").timestamp(Timestamp(timestamp))).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

fn find_timestamp(partition: &Partition, timestamp: i64) -> Option<Offset> {
    partition.offset_for_timestamp(Timestamp(timestamp)).unwrap().map(|found| found.offset)
}

#[test]
fn time_index_does_not_keep_a_damaged_timestamp() {
    for (is_killed, damaged) in [(true, 1), (false, 1), (false, 7)] {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage);
        for offset in 0..8_u8 {
            // The flip turns 256 into 0.
            append_at(&partition, if offset == damaged { 256 } else { offset.into() });
        }
        partition.maintain_at(wal::far_future()).unwrap();
        if !is_killed {
            partition.close().unwrap();
        }
        let storage = storage.kill();
        let flip = flip_at(&storage, SEGMENT, damaged.into(), MAX_TIMESTAMP);
        flip.apply(&storage, SEGMENT);
        let partition = open(&storage);
        if !partition.is_offline() {
            (8..16).for_each(|timestamp| append_at(&partition, timestamp));
        }
        partition.close().unwrap();
        flip.apply(&storage, SEGMENT);
        assert_eq!(find_timestamp(&open(&storage), 200), Some(Offset(damaged.into())), "killed: {is_killed}");
    }
}

#[test]
fn timestamp_lookup_does_not_pass_a_damaged_timestamp() {
    for damaged in 0..40_u8 {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage);
        for offset in 0..40 {
            append_at(&partition, 256 + offset);
        }
        partition.close().unwrap();
        let mut segments = files_in(&storage, DIRECTORY);
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        let base_of = |path: &Path| path.file_stem().unwrap().to_str().unwrap().parse::<u8>().unwrap();
        let segment = segments.iter().filter(|path| base_of(path) <= damaged).max().unwrap();
        let position = usize::from(damaged - base_of(segment)) * RECORD_BATCH_BYTES + MAX_TIMESTAMP;
        storage.flip_bit(segment, position as u64, 0).unwrap();
        let result = open(&storage).offset_for_timestamp(Timestamp(256 + i64::from(damaged)));
        assert!(result.is_err(), "offset {damaged}: {result:?}");
    }
}

#[test]
fn timestamp_cache_does_not_keep_a_damaged_timestamp() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    for timestamp in [256].into_iter().chain(1..40) {
        append_at(&partition, timestamp);
        partition.roll().unwrap();
    }
    partition.close().unwrap();
    Damage::Delete.apply(&storage, "data/wal-0/timestamps.taffrail");
    delete_files(&storage, "timeindex");
    Damage::Flip(MAX_TIMESTAMP).apply(&storage, SEGMENT);
    assert_eq!(find_timestamp(&open(&storage), 300), None);
    Damage::Flip(MAX_TIMESTAMP).apply(&storage, SEGMENT);
    assert_eq!(find_timestamp(&open(&storage), 200), Some(Offset(0)));
}

/// Gives the derived files in `storage` the records of two committed transactions. Asserts that the verifier objects to
/// the file with `extension`, and that a repair rebuilds it.
#[track_caller]
fn assert_contradiction_is_repaired(storage: &MemoryStorage, extension: &str) {
    let other = MemoryStorage::new(1);
    write_transactions(&other, &[Committed; 2]).close().unwrap();
    storage.set_contents(SEGMENT, &other.contents(SEGMENT).unwrap()).unwrap();
    let verifier = || Verifier::new(DIRECTORY).storage(storage.shared());
    let problems = verifier().verify().unwrap().problems;
    assert!(problems.iter().any(|problem| problem.path.extension().unwrap() == extension), "{problems:?}");
    assert_eq!(verifier().repair(RepairMode::Write).unwrap().remaining, []);
    assert_eq!(committed_offsets(&open(storage)), [0, 2, 4, 5, 6, 7]);
}

#[test]
fn verifier_finds_a_committed_transaction_that_is_indexed_as_aborted() {
    let storage = MemoryStorage::new(1);
    write_transactions(&storage, &[Aborted, Committed]).close().unwrap();
    assert_contradiction_is_repaired(&storage, "txnindex");
}

#[test]
fn verifier_finds_an_ended_transaction_that_is_open_in_a_snapshot() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    begin(&partition, 0);
    wal::append(&partition, 7, "v");
    partition.close().unwrap();
    assert_contradiction_is_repaired(&storage, "snapshot");
}

#[test]
fn read_fails_at_a_record_whose_marker_is_corrupt() {
    let storage = MemoryStorage::new(1);
    let _killed = write_transactions(&storage, &[Committed; 3]);
    let storage = storage.kill();
    flip_at(&storage, SEGMENT, 3, MARKER_TYPE).apply(&storage, SEGMENT);
    let builder = Partition::builder(DIRECTORY).config(wal::config()).storage(storage.shared());
    let partition = builder.corruption_policy(CorruptionPolicy::Tolerate).open().unwrap();

    let before = partition.try_read(Offset(0), ReadOptions::new()).unwrap();
    assert_eq!((before.records().count(), before.next_offset()), (1, Offset(2)));
    let result = partition.try_read(Offset(2), ReadOptions::new());
    assert!(matches!(result, Err(Error::Corrupt { offsets, .. }) if offsets == (Offset(2)..Offset(3))));
    partition.acknowledge_corruption().unwrap();
    assert_eq!(committed_offsets(&partition), [0, 4, 6, 7, 8, 9]);
}
