//! Tests that producer snapshots preserve producer state across restarts, tolerate corruption and avoid replaying the
//! log.
//!
//! `storage.snapshot()` is unrelated to producer snapshots: it copies the in-memory storage. `storage.kill()` simulates
//! a process crash and returns the storage as the next process finds it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, Record, Result, Timestamp};

const DIRECTORY: &str = "data/wal-0";
const HOUR: Duration = Duration::from_secs(3_600);
/// Ten years after [`RECORD_TIME`].
const NOW: Timestamp = Timestamp(1_700_000_000_000);
const RECORD_TIME: Timestamp = Timestamp(1_384_000_000_000);

fn open_at(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Partition {
    let config = PartitionConfig::new().durability(Durability::Os).segment_bytes(1_000);
    let clock: Arc<ManualClock> = Arc::clone(clock);
    Partition::builder(DIRECTORY).config(config).storage(storage.shared()).clock(clock).open().unwrap()
}

fn open(storage: &MemoryStorage) -> Partition {
    open_at(storage, &Arc::new(ManualClock::at(NOW)))
}

/// Appends one record from producer `producer_id`. Returns its offset and whether it was a duplicate.
fn send(partition: &Partition, producer_id: i64, sequence: i32) -> Result<(u64, bool)> {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(&"v".repeat(50)).timestamp(RECORD_TIME)).unwrap();
    batch.set_producer(ProducerId(producer_id), ProducerEpoch(0), Sequence(sequence));
    partition.append(&mut batch).map(|appended| (appended.offsets.start.0, appended.duplicate))
}

/// Returns whether the append was rejected because the partition expected `sequence` instead.
fn expects_sequence(result: &Result<(u64, bool)>, sequence: i32) -> bool {
    matches!(result, Err(Error::OutOfOrderSequence { expected, .. }) if expected.0 == sequence)
}

fn snapshots(storage: &MemoryStorage) -> Vec<PathBuf> {
    storage.paths().into_iter().filter(|path| path.extension().is_some_and(|e| e == "snapshot")).collect()
}

fn snapshot_path(offset: u64) -> String {
    format!("{DIRECTORY}/{offset:020}.snapshot")
}

/// Returns the storage of a closed partition with 40 records from two producers in several segments.
fn closed_partition() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    for sequence in 0..20 {
        send(&partition, 7, sequence).unwrap();
        send(&partition, 8, sequence).unwrap();
    }
    partition.close().unwrap();
    storage
}

/// Asserts that each producer's last batch is recognized as a duplicate and that a sequence gap is rejected.
fn assert_producer_state(partition: &Partition, context: &str) {
    assert_eq!(send(partition, 7, 19).unwrap(), (38, true), "{context}");
    assert_eq!(send(partition, 8, 19).unwrap(), (39, true), "{context}");
    let gap = send(partition, 7, 21);
    assert!(expects_sequence(&gap, 20), "{context}: {gap:?}");
}

#[test]
fn producer_expiry_ignores_record_timestamps() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(NOW));
    let partition = open_at(&storage, &clock);
    send(&partition, 7, 0).unwrap();
    clock.advance(23 * HOUR);
    assert_eq!(partition.maintain().unwrap().producers_expired, 0);
    assert_eq!(send(&partition, 7, 0).unwrap(), (0, true));
    partition.roll().unwrap();
    partition.close().unwrap();
    let partition = open_at(&storage, &clock);
    clock.advance(HOUR / 2);
    assert_eq!(partition.maintain().unwrap().producers_expired, 0);
    assert_eq!(send(&partition, 7, 0).unwrap(), (0, true), "the producer must still be known after the restart");
    let gap = send(&partition, 7, 2);
    assert!(expects_sequence(&gap, 1), "{gap:?}");
    clock.advance(HOUR);
    assert_eq!(partition.maintain().unwrap().producers_expired, 1);
    assert_eq!(send(&partition, 7, 2).unwrap(), (1, false));
}

fn is_known(partition: &Partition, producer_id: i64) -> bool {
    expects_sequence(&send(partition, producer_id, 2), 1)
}

/// Each process has a producer of its own, which writes one record.
#[test]
fn producers_expire_however_often_the_partition_restarts() {
    const RUNS: u32 = 24;
    let minute = HOUR / 60;
    for (uptime, period) in [(minute, 3 * HOUR), (3 * HOUR, 3 * HOUR), (23 * HOUR, 23 * HOUR)] {
        for is_clean in [true, false] {
            let context = format!("up for {uptime:?} of {period:?}, clean: {is_clean}");
            let mut storage = MemoryStorage::new(1);
            let clock = Arc::new(ManualClock::at(NOW));
            for run in 0..RUNS {
                let partition = open_at(&storage, &clock);
                send(&partition, run.into(), 0).unwrap();
                for _ in 0..4 {
                    clock.advance(uptime / 4);
                    partition.maintain().unwrap();
                }
                for earlier in 0..=run {
                    let idle = (run - earlier) * period + uptime;
                    if idle < 24 * HOUR {
                        assert!(is_known(&partition, earlier.into()), "{context}: lost after {idle:?}");
                    } else if run == RUNS - 1 && idle > 27 * HOUR + period {
                        assert!(!is_known(&partition, earlier.into()), "{context}: kept for {idle:?}");
                    }
                }
                if is_clean {
                    partition.close().unwrap();
                }
                storage = storage.kill();
                clock.advance(period.saturating_sub(uptime));
            }
        }
    }
}

#[test]
fn producer_does_not_inherit_the_age_of_truncated_records() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(NOW));
    let partition = open_at(&storage, &clock);
    send(&partition, 7, 0).unwrap();
    send(&partition, 8, 0).unwrap();
    clock.advance(HOUR);
    partition.maintain().unwrap();
    clock.advance(23 * HOUR);
    partition.truncate_to(Offset(1), TruncateMode::Force).unwrap();
    send(&partition, 9, 0).unwrap();
    partition.close().unwrap();

    let partition = open_at(&storage, &clock);
    clock.advance(2 * HOUR);
    partition.maintain().unwrap();
    assert_eq!((is_known(&partition, 7), is_known(&partition, 9)), (false, true));
}

#[test]
fn retry_is_recognized_soon_after_a_start_with_a_clock_that_is_ahead() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(NOW));
    let partition = open_at(&storage, &clock);
    send(&partition, 7, 0).unwrap();
    clock.advance(HOUR);
    partition.maintain().unwrap();
    partition.close().unwrap();

    clock.advance(1_000 * HOUR);
    let partition = open_at(&storage, &clock);
    send(&partition, 8, 0).unwrap();
    for _ in 0..9 {
        clock.advance(HOUR / 60);
        partition.maintain().unwrap();
    }
    assert_eq!(send(&partition, 7, 0).unwrap(), (0, true));
}

#[test]
fn corrupt_snapshots_fall_back_to_log_replay() {
    let storage = closed_partition();
    let written = snapshots(&storage);
    assert!(written.len() > 3 && written.contains(&snapshot_path(40).into()), "{written:?}");
    for clean in [true, false] {
        let original = storage.snapshot();
        if !clean {
            original.shared().remove(Path::new("data/wal-0/.kafka_cleanshutdown")).unwrap();
        }
        for snapshot in &written {
            for contents in [&b""[..], b"torn", &[0; 56]] {
                let storage = original.snapshot();
                storage.set_contents(snapshot, contents).unwrap();
                assert_producer_state(&open(&storage), &format!("{} replaced with {contents:?}", snapshot.display()));
            }
            let storage = original.snapshot();
            storage.flip_bit(snapshot, 12, 3).unwrap();
            let partition = open(&storage);
            assert_producer_state(&partition, "a flipped bit");
            partition.close().unwrap();
            assert_producer_state(&open(&storage), "closed again");
        }
        let all_corrupt = original.snapshot();
        for path in &written {
            all_corrupt.set_contents(path, b"gone").unwrap();
        }
        assert_producer_state(&open(&all_corrupt), "all snapshots corrupt");
    }
}

/// The snapshot at offset 6 describes batches that were lost in a crash. New batches at those offsets must not be
/// mistaken for duplicates.
#[test]
fn snapshot_beyond_log_end_is_ignored() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    for sequence in 0..3 {
        send(&partition, 7, sequence).unwrap();
    }
    partition.sync().unwrap();
    let survivor = storage.snapshot();
    for sequence in 3..6 {
        send(&partition, 7, sequence).unwrap();
    }
    partition.roll().unwrap();
    let stale_snapshot = storage.contents(snapshot_path(6)).unwrap();
    survivor.set_contents(snapshot_path(6), &stale_snapshot).unwrap();
    let partition = open(&survivor.kill());
    assert_eq!(send(&partition, 7, 2).unwrap(), (2, true));
    for (offset, sequence) in (3..).zip(3..9) {
        assert_eq!(send(&partition, 7, sequence).unwrap(), (offset, false));
    }
}

/// A clean open reads only the newest snapshot and does not replay sealed segments.
#[test]
fn clean_open_reads_one_snapshot() {
    let storage = closed_partition();
    storage.record_history();
    let partition = open(&storage);
    let count_operations = |suffix: &str| {
        let history = storage.history();
        history.iter().filter(|operation| operation.path.to_string_lossy().ends_with(suffix)).count()
    };
    let read: Vec<_> =
        storage.history().iter().map(ToString::to_string).filter(|text| text.contains(".snapshot")).collect();
    assert!(read.iter().all(|text| text.contains(&format!("{:020}", 40))), "{read:?}");
    assert!(!read.is_empty());
    let sealed = format!("{:020}.log", 0);
    let sealed_segment_reads = storage
        .history()
        .iter()
        .filter(|operation| operation.path.ends_with(&sealed))
        .map(ToString::to_string)
        .filter(|text| text.contains("read"))
        .count();
    assert_eq!(
        sealed_segment_reads,
        0,
        "a sealed segment was read ({} operations on .log files)",
        count_operations(".log")
    );
    assert_producer_state(&partition, "opened");
}

/// Deleting segments also deletes their snapshots, but not the producer state.
#[test]
fn producer_state_survives_segment_deletion() {
    let storage = closed_partition();
    let partition = open(&storage);
    partition.delete_records(Offset(40)).unwrap();
    assert_eq!((partition.log_start_offset(), partition.stats().segments), (Offset(40), 1));
    assert_eq!(snapshots(&storage), [PathBuf::from(snapshot_path(40))]);
    assert_sequences_known(&partition);
    assert_sequences_known(&open(&storage.kill()));
}

/// Like `assert_producer_state`, but does not check the offsets of the duplicates, and tests a gap for both producers.
fn assert_sequences_known(partition: &Partition) {
    for producer_id in [7, 8] {
        assert!(send(partition, producer_id, 19).unwrap().1);
        let gap = send(partition, producer_id, 21);
        assert!(expects_sequence(&gap, 20), "{gap:?}");
    }
}

/// The log start offset is persisted immediately, even with `Durability::Os`. Recovery must still find the producers
/// whose batches are all below it.
#[test]
fn producer_state_below_log_start_survives_crash() {
    let mut storage = MemoryStorage::new(1);
    let open = |storage: &MemoryStorage| {
        let config = PartitionConfig::new().durability(Durability::Os);
        Partition::builder(DIRECTORY).config(config).storage(storage.shared()).open().unwrap()
    };
    let partition = open(&storage);
    assert_eq!(send(&partition, 7, 0).unwrap(), (0, false));
    for _ in 0..300 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&"v".repeat(50)).timestamp(NOW)).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
    partition.delete_records(Offset(250)).unwrap();
    storage = storage.kill();
    std::mem::forget(partition);
    let partition = open(&storage);
    assert_eq!(send(&partition, 7, 0).unwrap(), (0, true));
}

/// Without a snapshot, the segments hold the only copy of the producer state.
#[test]
fn failed_snapshot_write_prevents_segment_deletion() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    send(&partition, 7, 19).unwrap();
    send(&partition, 8, 19).unwrap();
    storage.fail_when(|operation| {
        let is_snapshot = operation.path.extension().is_some_and(|extension| extension == "snapshot");
        (operation.kind == OperationKind::Create && is_snapshot).then_some(Fault::Io)
    });
    let result = partition.delete_records(Offset(2));
    storage.clear_faults();
    assert_sequences_known(&open(&storage.kill()));
    assert!(matches!(result, Err(Error::Io { .. })), "{result:?}");
}

#[test]
fn snapshots_that_recovery_writes_survive_a_power_loss() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    for sequence in 0..40 {
        send(&partition, 7, sequence).unwrap();
    }
    let storage = storage.kill();
    // With the default durability, recovery advances the recovery point past all snapshots.
    let _recovered = Partition::builder(DIRECTORY).storage(storage.shared()).open().unwrap();
    let paths = snapshots(&storage);
    assert!(paths.len() > 2, "{paths:?}");
    for seed in 0..4 {
        let crashed = storage.snapshot().crash(seed);
        for path in &paths {
            assert_eq!(crashed.contents(path), storage.contents(path), "seed {seed}: {}", path.display());
        }
    }
}
