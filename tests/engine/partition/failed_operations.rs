//! Tests that a partition stays consistent after a call has failed at any of its storage operations.

use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::record::set_leader_epoch;
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{Offset, Partition, ReadOptions, Result};

use crate::support::fault_stride;
use crate::support::oracle::read_content;
use crate::support::wal::{DIRECTORY, append, config, leader_batch, open, try_open};

/// Returns every record up to the log end offset. Unlike `wal::read_all`, panics if a read stops before that offset.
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

/// A partially failed deletion must not leave a checkpointed log start offset beyond the log end, or segment files that
/// reappear after a truncation.
#[test]
fn truncation_after_failed_deletion_is_consistent() {
    let setup = || {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage, config());
        for _ in 0..10 {
            append(&partition, 5, &"v".repeat(50));
        }
        (storage, partition)
    };
    for fault_point in 0..40 {
        let (storage, partition) = setup();
        storage.fail_at(storage.operation_count() + fault_point, Fault::Io);
        let failed = partition.delete_records(Offset(40)).is_err();
        assert_eq!(partition.log_start_offset(), Offset(if failed { 0 } else { 40 }), "operation {fault_point}");
        storage.clear_faults();
        partition.truncate_as_follower(Offset(20), TruncateMode::Force).unwrap();
        let offset = append(&partition, 1, "after");
        let before = read_content(&partition);
        let partition = open(&storage.kill(), config());
        assert!(failed || fault_point > 3, "a fault in the checkpoint should have failed the deletion");
        assert_eq!(partition.log_end_offset(), offset.plus(1), "operation {fault_point}");
        assert!(partition.recovery().corrupt_ranges.is_empty(), "operation {fault_point}");
        assert_eq!(read_content(&partition), before, "operation {fault_point}");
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
        |partition| partition.delete_records(Offset(2)).map(drop),
        |partition| partition.roll(),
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

/// If the failed call left its offset in the checkpoint, a reopen would apply it even if the records had been pinned in
/// the meantime.
#[test]
fn failed_log_start_advance_is_rolled_back() {
    for fault_point in 0..20 {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage, config());
        append(&partition, 6, "v");
        storage.fail_at(storage.operation_count() + fault_point, Fault::Io);
        let failed = partition.delete_records(Offset(4)).is_err();
        storage.clear_faults();
        if failed && partition.log_start_offset() == Offset(0) && partition.sync().is_ok() {
            let _pin = partition.pin(Offset(1)).unwrap();
            partition.reopen().unwrap();
            assert_eq!(partition.log_start_offset(), Offset(0), "operation {fault_point}");
        }
    }
}
