//! Tests that records below a truncation point stay durable and visible, and that later appends are not mistaken for
//! synced or committed.
//!
//! `append(partition, count, value)` writes one batch of `count` records. `leader_batch(offset, value, leader_epoch)`
//! encodes a one-record batch for a follower append.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use std::time::Duration;

use taffrail::config::{Durability, HighWatermarkMode};
use taffrail::partition::TruncateMode;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{Error, Offset, Partition, PartitionConfig, ReadOptions};

use crate::support::wal::{
    DIRECTORY, append, append_as_follower, append_unsynced, batch, config, far_future, leader_batch, offsets, open,
    try_open,
};

fn manual_watermark_config() -> PartitionConfig {
    config().high_watermark_mode(HighWatermarkMode::Manual)
}

/// Creates a partition with records at offsets 0 to 3 and 19, and a high watermark of 16.
fn open_with_high_watermark_in_gap(storage: &MemoryStorage) -> Partition {
    let partition = open(storage, manual_watermark_config());
    append(&partition, 4, "v");
    append_as_follower(&partition, &leader_batch(19, "x", 0)).unwrap();
    partition.advance_high_watermark(Offset(16)).unwrap();
    partition
}

/// Truncating into a gap moves the log end offset below the target. If the recovery point stayed at the target,
/// recovery would treat later appends as synced.
#[test]
fn truncation_into_gap_lowers_recovery_point() {
    for seed in 0..40 {
        let storage = MemoryStorage::new(seed);
        let config = || config().durability(Durability::Os);
        let partition = open(&storage, config());
        append(&partition, 9, "v");
        append_as_follower(&partition, &leader_batch(16, "x", 0)).unwrap();
        append(&partition, 1, "y");
        partition.sync().unwrap();
        assert_eq!(partition.truncate_to(Offset(15), TruncateMode::Force).unwrap(), Offset(9));
        append(&partition, 1, &"w".repeat(600));
        partition.roll().unwrap();
        append(&partition, 1, "z");
        assert_eq!((partition.log_end_offset(), partition.synced_offset()), (Offset(11), Offset(9)));
        let checkpoint = storage.contents(format!("{DIRECTORY}/recovery-point-offset-checkpoint")).unwrap();
        let checkpoint = String::from_utf8_lossy(&checkpoint);
        assert!(checkpoint.trim_end().ends_with("wal 0 9"), "{checkpoint}");
        let storage = storage.kill();
        let partition = open(&storage, config());
        assert_eq!(partition.recovery().segments_verified, 2);
        partition.sync().unwrap();
        let partition = open(&storage.crash(seed), config());
        assert_eq!(offsets(&partition).unwrap(), (0..11).collect::<Vec<_>>(), "seed {seed}");
    }
}

/// A high watermark above the new log end offset would expose later appends, both immediately and after a crash.
#[test]
fn truncation_into_gap_lowers_high_watermark() {
    let storage = MemoryStorage::new(1);
    let partition = open_with_high_watermark_in_gap(&storage);
    assert_eq!(partition.truncate_to(Offset(18), TruncateMode::Force).unwrap(), Offset(4));
    append(&partition, 5, "not committed");
    assert_eq!((partition.high_watermark(), partition.log_end_offset()), (Offset(4), Offset(9)));
    let partition = open(&storage.kill(), manual_watermark_config());
    assert_eq!((partition.high_watermark(), partition.log_end_offset()), (Offset(4), Offset(9)));
}

/// The target is above the high watermark, but the resulting log end offset would be below it.
#[test]
fn truncation_into_committed_gap_requires_force() {
    let partition = open_with_high_watermark_in_gap(&MemoryStorage::new(1));
    let error = partition.truncate_to(Offset(18), TruncateMode::UncommittedOnly).unwrap_err();
    assert!(matches!(error, Error::BelowHighWatermark { high_watermark: Offset(16), .. }), "{error}");
    assert_eq!((partition.high_watermark(), partition.log_end_offset()), (Offset(16), Offset(20)));
    assert_eq!(offsets(&partition).unwrap(), [0, 1, 2, 3, 19]);
}

/// The records below the truncation point must become visible even if no caller waits for them to be synced.
#[test]
fn truncation_syncs_retained_records() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    append(&partition, 1, "a");
    append_unsynced(&partition, 1, "b");
    append_unsynced(&partition, 1, "c");
    partition.truncate_to(Offset(2), TruncateMode::UncommittedOnly).unwrap();
    assert_eq!((partition.high_watermark(), partition.synced_offset()), (Offset(2), Offset(2)));
    let options = ReadOptions::new().max_wait(Duration::from_secs(60));
    assert!(!partition.read(Offset(1), options).unwrap().is_empty());
    assert_eq!(
        open(&storage.crash(1), config()).log_end_offset(),
        Offset(2),
        "truncation must sync the retained records"
    );
}

/// The records below the truncation point span several unsynced segments. Before the last truncation, the partition
/// switches from `Durability::Os` to the default durability, which syncs.
#[test]
fn retained_records_become_durable_across_segments() {
    for seed in 0..20 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage, config().durability(Durability::Os));
        append(&partition, 2, "a");
        partition.roll().unwrap();
        append(&partition, 2, "b");
        assert_eq!(partition.truncate_to(Offset(2), TruncateMode::Force).unwrap(), Offset(2));
        assert_eq!(partition.synced_offset(), Offset(0), "the first segment is not synced");
        append(&partition, 2, "b");
        partition.set_config(config()).unwrap();
        append_unsynced(&partition, 1, "c");
        append_unsynced(&partition, 1, "d");
        partition.truncate_to(Offset(5), TruncateMode::UncommittedOnly).unwrap();
        assert_eq!(partition.high_watermark(), Offset(5));
        partition.maintain_at(far_future()).unwrap();
        let partition = open(&storage.crash(seed), config());
        assert_eq!(offsets(&partition).unwrap(), [0, 1, 2, 3, 4], "seed {seed}");
    }
}

#[test]
fn truncation_wakes_waiting_reader() {
    let partition = open(&MemoryStorage::new(1), config());
    append(&partition, 10, "v");
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| partition.read(Offset(10), ReadOptions::new().max_wait(Duration::MAX)));
        // The result is the same whether the read starts before or after the truncation.
        partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
        let error = reader.join().unwrap().unwrap_err();
        assert!(matches!(error, Error::OffsetOutOfRange { requested: Offset(10), .. }), "{error}");
    });
}

/// An in-flight sync must not advance the high watermark after an unforced truncation has compared its target with the
/// high watermark. Otherwise the truncation would remove acknowledged records.
#[test]
fn truncation_during_sync_keeps_acknowledged_records() {
    let directory = tempfile::tempdir().unwrap();
    let partition = Partition::open(directory.path().join("wal-0"), config()).unwrap();
    for _ in 0..100 {
        let before = partition.high_watermark();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut batch = batch(1, "v");
                let appended = partition.append(&mut batch).unwrap();
                let end = appended.offsets.end;
                appended.wait().map(|()| end)
            });
            let truncated = partition.truncate_to(before, TruncateMode::UncommittedOnly);
            let acknowledged = writer.join().unwrap();
            if let (Ok(end), Ok(truncated)) = (acknowledged, truncated) {
                assert!(
                    truncated >= end || truncated == before && partition.log_end_offset() >= end,
                    "acknowledged up to {end}, but truncated to {truncated}"
                );
                assert!(partition.high_watermark() >= end);
            }
        });
        partition.sync().unwrap();
    }
}

/// A stale checkpoint would expose uncommitted records after a crash.
#[test]
fn truncation_lowers_high_watermark_checkpoint() {
    let storage = MemoryStorage::new(1);
    let manual_watermark_config = || config().high_watermark_mode(HighWatermarkMode::Manual);
    let partition = try_open(&storage, DIRECTORY, manual_watermark_config()).unwrap();
    append(&partition, 1, "v");
    append(&partition, 3, "v");
    partition.advance_high_watermark(Offset(4)).unwrap();
    let far_future = far_future();
    assert!(partition.maintain_at(far_future).unwrap().checkpointed);
    partition.truncate_to(Offset(1), TruncateMode::Force).unwrap();
    append(&partition, 4, "new");
    let partition = try_open(&storage.kill(), DIRECTORY, manual_watermark_config()).unwrap();
    assert_eq!((partition.high_watermark(), partition.log_end_offset()), (Offset(1), Offset(5)));
}
