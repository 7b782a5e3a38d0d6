//! Regression tests for unmanaged partitions.
//!
//! `append(partition, count, value)` writes one batch of `count` records. `leader_batch(offset, value, leader_epoch)`
//! encodes a one-record batch for a follower append.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.
//!
//! `storage.snapshot()` returns a copy of the storage as a process crash would leave it. The original stays usable.

use std::sync::Arc;
use std::time::Duration;

use taffrail::config::{Durability, HighWatermarkMode};
use taffrail::partition::TruncateMode;
use taffrail::record::{EndTxnMarker, TransactionResult, marker_batch, set_base_offset, set_leader_epoch};
use taffrail::storage::{Fault, FileStorage, MemoryStorage, OperationKind};
use taffrail::testkit::{OtherError, PartitionTestExt as _};
use taffrail::types::{IsolationLevel, LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{Error, Offset, Partition, ReadOptions, Result, Timestamp};

use crate::support::fault_stride;
use crate::support::oracle::read_content;
use crate::support::wal::{self, DIRECTORY, append, batch, config, far_future, leader_batch, try_open};

fn open(storage: &MemoryStorage) -> Partition {
    wal::open(storage, config())
}

fn append_transactional(partition: &Partition, producer: i64, records: u64, value: &str) {
    let mut batch = batch(records, value);
    batch.producer(ProducerId(producer), ProducerEpoch(0), Sequence(0));
    batch.transactional(true);
    partition.append(&mut batch).unwrap().wait().unwrap();
}

fn append_marker(partition: &Partition, producer: i64, result: TransactionResult) -> Result<()> {
    let mut bytes = marker_batch(&EndTxnMarker {
        result,
        producer_id: ProducerId(producer),
        producer_epoch: ProducerEpoch(0),
        coordinator_epoch: 0,
        timestamp: Timestamp(1),
    });
    set_base_offset(&mut bytes, partition.log_end_offset());
    set_leader_epoch(&mut bytes, partition.leader_epoch());
    partition.append_as_follower(&bytes, partition.leader_epoch())?.wait()
}

/// Returns every record up to the log end offset. Unlike [`wal::read_all`], panics if a read stops before that offset.
fn read_all(partition: &Partition) -> Vec<(u64, Vec<u8>)> {
    let options = ReadOptions::new()
        .isolation_level(IsolationLevel::ReadUncommitted)
        .up_to(taffrail::partition::ReadLimit::LogEnd);
    let mut records = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.log_end_offset() {
        let fetched = partition.try_read(offset, options).unwrap();
        assert!(
            fetched.next_offset() > offset,
            "read at offset {offset} made no progress, log end offset {}",
            partition.log_end_offset()
        );
        records.extend(fetched.records().map(|record| (record.offset().0, record.value().unwrap().to_vec())));
        offset = fetched.next_offset();
    }
    records
}

fn committed_record_offsets(partition: &Partition) -> Vec<u64> {
    let mut offsets = Vec::new();
    let mut offset = partition.log_start_offset();
    loop {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset().0));
        if fetched.next_offset() == offset {
            return offsets;
        }
        offset = fetched.next_offset();
    }
}

/// Records whose abort marker was truncated must not become visible as committed.
#[test]
fn truncating_marker_reopens_transaction() {
    for durability in [Durability::Sync, Durability::Os] {
        let partition = try_open(&MemoryStorage::new(1), DIRECTORY, config().durability(durability)).unwrap();
        append_transactional(&partition, 7, 3, "t");
        append(&partition, 2, "x");
        append_marker(&partition, 7, TransactionResult::Aborted).unwrap();
        assert_eq!(committed_record_offsets(&partition), [3, 4]);
        partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
        assert_eq!((partition.last_stable_offset(), committed_record_offsets(&partition)), (Offset(0), vec![]));
        append_marker(&partition, 7, TransactionResult::Committed).unwrap();
        assert_eq!(committed_record_offsets(&partition), [0, 1, 2, 3, 4]);
    }
}

/// A follower append after an offset gap can roll a segment and then fail. The next record must not be written to the
/// new segment, because that record's offset is below the segment's base offset.
#[test]
fn append_succeeds_after_failed_append_across_gap() {
    let config = || config().segment_bytes(200);
    let setup = |storage: &MemoryStorage| {
        let partition = try_open(storage, DIRECTORY, config()).unwrap();
        for _ in 0..3 {
            append(&partition, 1, &"v".repeat(100));
        }
        partition
    };
    for fault_point in 0..30 {
        let storage = MemoryStorage::new(1);
        let partition = setup(&storage);
        storage.fail_at(storage.operation_count() + fault_point, Fault::NoSpace);
        let failed = partition.append_as_follower(&leader_batch(20, "far", 0), LeaderEpoch(0)).is_err();
        storage.clear_faults();
        if !failed {
            continue;
        }
        if matches!(
            partition.append_at(partition.log_end_offset(), &mut batch(1, "probe")),
            Err(Error::Poisoned { .. })
        ) {
            partition.reopen().unwrap();
        }
        let fetched =
            partition.read(Offset(2), ReadOptions::new().up_to(taffrail::partition::ReadLimit::LogEnd)).unwrap();
        assert!(fetched.next_offset() <= partition.log_end_offset(), "operation {fault_point}");
        let offset = append(&partition, 1, "near");
        let partition = try_open(&storage.kill(), DIRECTORY, config()).unwrap();
        assert!(partition.recovery().corrupt_ranges.is_empty(), "operation {fault_point}: {:?}", partition.recovery());
        let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted);
        let recovered = partition.read(offset, options).unwrap();
        assert_eq!(
            recovered.records().next().and_then(|record| record.value_str()),
            Some("near"),
            "operation {fault_point}"
        );
    }
}

/// A torn or incomplete transaction index must neither fail the open nor expose aborted records.
#[test]
fn corrupt_transaction_indexes_are_rebuilt() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    for producer in 0..5 {
        append_transactional(&partition, producer, 1, "t");
        append_marker(&partition, producer, TransactionResult::Aborted).unwrap();
        append(&partition, 2, "x");
    }
    partition.maintain_at(far_future()).unwrap();
    append(&partition, 1, "after");
    let expected = committed_record_offsets(&partition);
    let killed = storage.snapshot();
    partition.close().unwrap();
    for original in [storage, killed] {
        let paths: Vec<_> = original.paths();
        for path in paths.iter().filter(|path| path.extension().is_some_and(|e| e == "txnindex")) {
            let valid = original.contents(path).unwrap().to_vec();
            // The index is empty, one byte short, one byte too long, or lacks its first 34-byte entry.
            for invalid in
                [vec![], valid[..valid.len() - 1].to_vec(), [&valid[..], &[7]].concat(), valid[34..].to_vec()]
            {
                let corrupted = original.snapshot();
                corrupted.set_contents(path, &invalid).unwrap();
                assert_eq!(
                    committed_record_offsets(&open(&corrupted)),
                    expected,
                    "{} of {} bytes",
                    invalid.len(),
                    valid.len()
                );
            }
        }
    }
}

/// A partially failed deletion must not leave a checkpointed log start offset beyond the log end, or segment files that
/// reappear after a truncation.
#[test]
fn truncation_after_failed_deletion_is_consistent() {
    let setup = || {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage);
        for _ in 0..10 {
            append(&partition, 5, &"v".repeat(50));
        }
        (storage, partition)
    };
    for fault_point in 0..40 {
        let (storage, partition) = setup();
        storage.fail_at(storage.operation_count() + fault_point, Fault::Io);
        let failed = partition.advance_log_start_offset(Offset(40)).is_err();
        assert_eq!(partition.log_start_offset(), Offset(if failed { 0 } else { 40 }), "operation {fault_point}");
        storage.clear_faults();
        partition.truncate_as_follower(Offset(20), TruncateMode::Force).unwrap();
        let offset = append(&partition, 1, "after");
        let before = read_content(&partition);
        let partition = open(&storage.kill());
        assert!(failed || fault_point > 3, "a fault in the checkpoint should have failed the deletion");
        assert_eq!(partition.log_end_offset(), offset.plus(1), "operation {fault_point}");
        assert!(partition.recovery().corrupt_ranges.is_empty(), "operation {fault_point}");
        assert_eq!(read_content(&partition), before, "operation {fault_point}");
    }
}

/// An export hard-links the sealed segments. Truncation can make such a segment active again without shortening it, and
/// later appends must not reach the export.
#[test]
fn appends_do_not_modify_exported_segment() {
    let check = |partition: Partition, storage: Arc<dyn taffrail::storage::Storage>, copy: &std::path::Path| {
        for base in [0, 1, 1 << 33] {
            let _ = partition.append_as_follower(&leader_batch(base, "old", 0), LeaderEpoch(0)).unwrap();
        }
        partition.export(copy).unwrap();
        partition.truncate_to(Offset(15), TruncateMode::Force).unwrap();
        for _ in 0..3 {
            append(&partition, 1, "new");
        }
        let exported = Partition::builder(copy).config(config()).storage(storage).open().unwrap();
        let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted);
        let first = exported.read(Offset(0), options).unwrap();
        let values: Vec<_> = first.records().map(|record| record.value_str().map(str::to_owned)).collect();
        assert!(values.iter().all(|value| value.as_deref() == Some("old")), "{values:?}");
        assert!(exported.recovery().corrupt_ranges.is_empty());
    };
    let memory = MemoryStorage::new(1);
    check(open(&memory), memory.shared(), "data/copy-0".as_ref());
    let directory = tempfile::tempdir().unwrap();
    let partition = Partition::open(directory.path().join("wal-0"), config()).unwrap();
    check(partition, Arc::new(FileStorage::new()), &directory.path().join("copy-0"));
}

/// With `Durability::Os`, the export must be synced before it is marked as cleanly shut down.
#[test]
fn export_survives_power_loss() {
    for seed in 0..20 {
        let storage = MemoryStorage::new(seed);
        let partition = try_open(&storage, DIRECTORY, config().durability(Durability::Os)).unwrap();
        for _ in 0..12 {
            append(&partition, 5, &"v".repeat(50));
        }
        partition.export("data/copy-0").unwrap();
        let copy = Partition::builder("data/copy-0").config(config()).storage(storage.crash(seed).shared()).open();
        let copy = copy.unwrap();
        assert_eq!((copy.log_end_offset(), read_content(&copy).len()), (Offset(60), 12), "seed {seed}");
    }
}

/// If reopening reset the high watermark, an unforced truncation could remove records that readers have seen.
#[test]
fn reopen_preserves_manual_high_watermark() {
    let partition =
        try_open(&MemoryStorage::new(1), DIRECTORY, config().high_watermark_mode(HighWatermarkMode::Manual)).unwrap();
    append(&partition, 10, "v");
    partition.advance_high_watermark(Offset(10)).unwrap();
    partition.reopen().unwrap();
    assert_eq!(partition.high_watermark(), Offset(10));
    assert!(matches!(
        partition.truncate_to(Offset(0), TruncateMode::UncommittedOnly),
        Err(Error::Other(OtherError::BelowHighWatermark { .. }))
    ));
}

/// Recovery must start a new epoch even if all records of the previous one were lost.
#[test]
fn lost_epoch_is_not_reused() {
    let os_config = || config().durability(Durability::Os);
    let lost = (0..64).find_map(|seed| {
        let storage = MemoryStorage::new(seed);
        let partition = try_open(&storage, DIRECTORY, os_config()).unwrap();
        append(&partition, 3, "v");
        partition.sync().unwrap();
        let storage = storage.kill();
        let partition = try_open(&storage, DIRECTORY, os_config()).unwrap();
        assert_eq!(partition.leader_epoch(), LeaderEpoch(1));
        append(&partition, 5, "w");
        let partition = try_open(&storage.crash(seed), DIRECTORY, os_config()).unwrap();
        Some(partition).filter(|partition| partition.log_end_offset() == Offset(3))
    });
    let partition = lost.unwrap();
    assert_eq!(partition.leader_epoch(), LeaderEpoch(2));
    append(&partition, 5, "x");
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(1)), Some((LeaderEpoch(0), Offset(3))));
}

#[test]
fn empty_epoch_survives_clean_shutdown() {
    let storage = MemoryStorage::new(1);
    let manual_watermark_config = || config().high_watermark_mode(HighWatermarkMode::Manual);
    let partition = try_open(&storage, DIRECTORY, manual_watermark_config()).unwrap();
    append(&partition, 2, "v");
    partition.begin_leader_epoch(LeaderEpoch(5)).unwrap();
    partition.close().unwrap();
    assert_eq!(try_open(&storage, DIRECTORY, manual_watermark_config()).unwrap().leader_epoch(), LeaderEpoch(5));
}

/// A record beyond the maximum offset must be rejected, because recovery would truncate it.
#[test]
fn append_rejects_offset_overflow() {
    let partition = open(&MemoryStorage::new(1));
    let error = partition.append_as_follower(&leader_batch(Offset::MAX.0, "v", 0), LeaderEpoch(0)).unwrap_err();
    assert!(matches!(error, Error::InvalidRecord { .. }), "{error}");
    let _ = partition.append_as_follower(&leader_batch(Offset::MAX.0 - 1, "v", 0), LeaderEpoch(0)).unwrap();
    let error = partition.append(&mut batch(1, "v")).unwrap_err();
    assert!(matches!(error, Error::InvalidRecord { .. }), "{error}");
}

/// Concurrent readers must never observe an empty log during a reopen.
#[test]
fn reopen_is_invisible_to_readers() {
    let partition = open(&MemoryStorage::new(1));
    for _ in 0..10 {
        append(&partition, 10, "v");
    }
    let finished = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !finished.load(std::sync::atomic::Ordering::Acquire) {
                let fetched = partition.try_read(Offset(50), ReadOptions::new()).unwrap();
                assert!(!fetched.is_empty());
            }
        });
        for _ in 0..200 {
            partition.reopen().unwrap();
        }
        finished.store(true, std::sync::atomic::Ordering::Release);
    });
}

/// A producer snapshot beyond the log end offset is stale. If recovery kept it, the snapshot would look valid once the
/// log grew past its offset, and could introduce an open transaction that does not exist.
#[test]
fn recovery_deletes_snapshots_beyond_log_end() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    append_transactional(&partition, 1, 1, "t");
    append_marker(&partition, 1, TransactionResult::Committed).unwrap();
    append(&partition, 2, "x");
    let storage = storage.kill();
    // A snapshot at offset 10 with one entry: producer 77 has a transaction open since offset 5.
    let mut snapshot = Vec::new();
    snapshot.extend_from_slice(&1_i32.to_be_bytes());
    snapshot.extend_from_slice(&77_i64.to_be_bytes());
    snapshot.extend_from_slice(&[0; 30]);
    snapshot.extend_from_slice(&5_i64.to_be_bytes());
    let mut file = 1_i16.to_be_bytes().to_vec();
    file.extend_from_slice(&crc32c(&snapshot).to_be_bytes());
    file.extend_from_slice(&snapshot);
    storage.set_contents(format!("{DIRECTORY}/00000000000000000010.snapshot"), &file).unwrap();
    let partition = open(&storage);
    append(&partition, 12, "y");
    partition.close().unwrap();
    let partition = open(&storage);
    assert_eq!((partition.last_stable_offset(), partition.log_end_offset()), (Offset(16), Offset(16)));
}

/// Computes CRC-32C without a lookup table.
fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 };
        }
    }
    !crc
}

#[test]
fn truncation_wakes_waiting_reader() {
    let partition = open(&MemoryStorage::new(1));
    append(&partition, 10, "v");
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| partition.read(Offset(10), ReadOptions::new().max_wait(Duration::MAX)));
        // The result is the same whether the read starts before or after the truncation.
        partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
        let error = reader.join().unwrap().unwrap_err();
        assert!(matches!(error, Error::OffsetOutOfRange { requested: Offset(10), .. }), "{error}");
    });
}

/// The log end offset that truncation returns must match the one that recovery computes.
#[test]
fn truncation_after_gap_matches_recovery() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    for base in [0, 5] {
        let _ = partition.append_as_follower(&leader_batch(base, "v", 0), LeaderEpoch(0)).unwrap();
    }
    let end = partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
    assert_eq!(end, Offset(1));
    let offset = append(&partition, 1, "w");
    assert_eq!(offset, Offset(1));
    let storage = storage.crash(1);
    let partition = open(&storage);
    assert_eq!(partition.log_end_offset(), Offset(2), "the append after the truncation must be durable");
}

/// The first segment stays empty, because the first batch's offset is more than 2^31 above the segment's base offset.
/// The empty segment must not block deletion.
#[test]
fn empty_segment_does_not_block_deletion() {
    let partition = open(&MemoryStorage::new(1));
    let far = 1_u64 << 33;
    for base in [far, far + 1, far + 2] {
        let _ = partition.append_as_follower(&leader_batch(base, &"v".repeat(1_000), 0), LeaderEpoch(0)).unwrap();
    }
    partition.sync().unwrap();
    partition.advance_log_start_offset(Offset(far + 2)).unwrap();
    assert_eq!(partition.stats().segments, 1, "{:?}", partition.stats());
}

#[test]
fn failed_reopen_reports_its_own_error() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    append(&partition, 1, "v");
    storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
    let _ = partition.append(&mut batch(1, "w")).unwrap().wait().unwrap_err();
    storage.clear_faults();
    storage.fail_when(|operation| (operation.kind == OperationKind::List).then_some(Fault::Io));
    let error = partition.reopen().unwrap_err();
    assert!(error.to_string().contains("list"), "{error}");
    storage.clear_faults();
    partition.reopen().unwrap();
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

/// Truncating into a gap can move the log end offset below the checkpointed log start offset. Recovery must not restart
/// the log at that stale offset.
#[test]
fn truncation_into_gap_below_log_start_survives_crash() {
    for durability in [Durability::Sync, Durability::Os] {
        let storage = MemoryStorage::new(1);
        let partition = try_open(&storage, DIRECTORY, config().durability(durability)).unwrap();
        append(&partition, 3, "v");
        partition.append_as_follower(&leader_batch(20, "far", 0), LeaderEpoch(0)).unwrap().wait().unwrap();
        partition.advance_log_start_offset(Offset(10)).unwrap();
        let end = partition.truncate_to(Offset(15), TruncateMode::Force).unwrap();
        assert_eq!(append(&partition, 1, "a"), end);
        append(&partition, 1, "b");
        partition.sync().unwrap();
        let expected = read_content(&partition);
        let partition = open(&storage.kill());
        assert_eq!((partition.log_end_offset(), partition.recovery().restarted_at), (end.plus(2), None));
        assert_eq!(read_content(&partition), expected);
    }
}

/// Injects a fault at each storage operation of several partition calls, then checks that later appends are durable.
#[test]
fn appends_after_failed_operation_are_durable() {
    type Operation = fn(&Partition) -> Result<()>;
    let append_after_gap: Operation =
        |partition| partition.append_as_follower(&leader_batch(20, "far", 0), LeaderEpoch(0)).map(drop);
    let append_after_large_gap: Operation =
        |partition| partition.append_as_follower(&leader_batch(3 + (1 << 32), "far", 0), LeaderEpoch(0)).map(drop);
    let later_epoch: Operation = |partition| {
        let mut bytes = leader_batch(20, "far", 0);
        set_leader_epoch(&mut bytes, LeaderEpoch(3));
        partition.append_as_follower(&bytes, LeaderEpoch(3)).map(drop)
    };
    let operations: [Operation; 7] = [
        append_after_gap,
        append_after_large_gap,
        later_epoch,
        |partition| partition.begin_leader_epoch(LeaderEpoch(5)),
        |partition| partition.advance_log_start_offset(Offset(2)).map(drop),
        Partition::roll,
        |partition| partition.truncate_to(Offset(2), TruncateMode::Force).map(drop),
    ];
    for (index, operation) in operations.into_iter().enumerate() {
        for (durability, rolled) in [(Durability::Sync, false), (Durability::Sync, true), (Durability::Os, true)] {
            for fault in [Fault::Io, Fault::NoSpace, Fault::SyncFailure] {
                for fault_point in (0..25).step_by(fault_stride()) {
                    let context =
                        format!("operation {index}, {durability:?}, {fault:?} at {fault_point}, rolled {rolled}");
                    let storage = MemoryStorage::new(1);
                    let config = || config().segment_bytes(400).durability(durability);
                    let partition = try_open(&storage, DIRECTORY, config()).unwrap();
                    append(&partition, 3, "v");
                    if rolled {
                        partition.roll().unwrap();
                    }
                    storage.fail_at(storage.operation_count() + fault_point, fault);
                    let _ = operation(&partition);
                    storage.clear_faults();
                    if partition.sync().is_err() {
                        partition.reopen().unwrap_or_else(|error| panic!("{context}: {error}"));
                    }
                    append(&partition, 1, "a");
                    append(&partition, 1, "b");
                    partition.sync().unwrap();
                    let expected = read_all(&partition);
                    let end = partition.log_end_offset();
                    for storage in [storage.snapshot(), storage.crash(fault_point)] {
                        let partition = try_open(&storage, DIRECTORY, config())
                            .unwrap_or_else(|error| panic!("{context}: {error}"));
                        assert!(
                            partition.recovery().corrupt_ranges.is_empty(),
                            "{context}: {:?}",
                            partition.recovery()
                        );
                        assert_eq!(
                            (read_all(&partition), partition.log_end_offset()),
                            (expected.clone(), end),
                            "{context}"
                        );
                    }
                }
            }
        }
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

/// A partition persists a flag to record that its log has a legitimate offset gap. If the segment after the gap were
/// persisted before that flag, recovery would report the gap as corruption.
#[test]
fn gap_flag_is_persisted_before_segment() {
    for seed in 0..4 {
        for fault_point in 0..20 {
            let storage = MemoryStorage::new(seed);
            let config = || config().segment_bytes(230);
            let partition = try_open(&storage, DIRECTORY, config()).unwrap();
            append(&partition, 3, "v");
            storage.crash_at(storage.operation_count() + fault_point);
            let _ = partition.append_as_follower(&leader_batch(20, &"far".repeat(20), 0), LeaderEpoch(0));
            let partition = try_open(&storage.crash(seed), DIRECTORY, config()).unwrap();
            assert!(
                partition.recovery().corrupt_ranges.is_empty(),
                "operation {fault_point}: {:?}",
                partition.recovery()
            );
            let fetched = partition.read(Offset(0), ReadOptions::new()).unwrap();
            let next = partition.read(fetched.next_offset(), ReadOptions::new());
            assert!(next.is_ok(), "operation {fault_point}: {next:?}");
        }
    }
}

#[test]
fn sync_after_failed_sync_is_durable_with_os_durability() {
    for seed in 0..16 {
        let storage = MemoryStorage::new(seed);
        let os_config = || config().durability(Durability::Os);
        let partition = try_open(&storage, DIRECTORY, os_config()).unwrap();
        append(&partition, 1, "a");
        partition.sync().unwrap();
        append(&partition, 1, "b");
        storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
        partition.sync().unwrap_err();
        storage.clear_faults();
        partition.reopen().unwrap();
        append(&partition, 1, "c");
        partition.sync().unwrap();
        assert_eq!(
            try_open(&storage.crash(seed), DIRECTORY, os_config()).unwrap().log_end_offset(),
            Offset(3),
            "seed {seed}"
        );
    }
}

/// If the failed call left its offset in the checkpoint, a reopen would apply it even if the records had been pinned in
/// the meantime.
#[test]
fn failed_log_start_advance_is_rolled_back() {
    for fault_point in 0..20 {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage);
        append(&partition, 6, "v");
        storage.fail_at(storage.operation_count() + fault_point, Fault::Io);
        let failed = partition.advance_log_start_offset(Offset(4)).is_err();
        storage.clear_faults();
        if failed && partition.log_start_offset() == Offset(0) && partition.sync().is_ok() {
            let _pin = partition.pin(Offset(1)).unwrap();
            partition.reopen().unwrap();
            assert_eq!(partition.log_start_offset(), Offset(0), "operation {fault_point}");
        }
    }
}
