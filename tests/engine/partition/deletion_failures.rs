//! Tests that a segment deletion reports success once it has taken effect, even if the file cleanup fails. An error
//! would hide from the caller which segments were deleted.

use std::sync::Arc;

use taffrail::clock::{ClockReading, ManualClock, MonotonicTime};
use taffrail::config::Retention;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record, Timestamp};

fn open(storage: &MemoryStorage, retention: Retention) -> Partition {
    let config = PartitionConfig::new().segment_bytes(1_500).retention(retention);
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    Partition::builder("data/wal-0").config(config).storage(storage.shared()).clock(clock).open().unwrap()
}

fn setup(retention: Retention) -> (MemoryStorage, Partition) {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, retention);
    for _ in 0..50 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&"v".repeat(100))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
    (storage, partition)
}

fn segment_file_count(storage: &MemoryStorage) -> usize {
    storage.paths().iter().filter(|path| path.extension().is_some_and(|extension| extension == "log")).count()
}

fn at_nanos(nanoseconds: u64) -> ClockReading {
    ClockReading::new(Timestamp(1_000_000), MonotonicTime(nanoseconds))
}

/// Makes every rename of a `.log` file fail. The cleanup of a deleted segment renames its file before removing it.
fn fail_renames(storage: &MemoryStorage) {
    storage.fail_when(|operation| {
        let is_segment = operation.path.extension().is_some_and(|extension| extension == "log");
        (operation.kind == OperationKind::Rename && is_segment).then_some(Fault::Io)
    });
}

#[test]
fn failed_rename_after_deletion_is_retried() {
    /// One way to delete segments. Returns a non-zero number if the call reported the deletion.
    type Deletion = fn(&Partition) -> usize;
    let forever = Retention::forever;
    let deletions: [(Retention, Deletion); 3] = [
        (forever(), |partition| usize::from(partition.delete_records(Offset(25)).unwrap() == Offset(25))),
        (forever(), |partition| {
            partition.delete_segments_while(|segment| segment.end_offset <= Offset(25)).unwrap().len()
        }),
        (forever().bytes(3_000), |partition| partition.maintain_at(at_nanos(1)).unwrap().deleted_segments.len()),
    ];
    for (index, (retention, deletion)) in deletions.into_iter().enumerate() {
        for reopened in [false, true] {
            let (storage, mut partition) = setup(retention.clone());
            let before = segment_file_count(&storage);
            fail_renames(&storage);
            assert!(deletion(&partition) > 0, "deletion {index}");
            let start = partition.log_start_offset();
            let segments = partition.stats().segments;
            assert!(start > Offset(0) && segments < before, "deletion {index}");
            storage.clear_faults();
            if reopened {
                partition.close().unwrap();
                partition = open(&storage, Retention::forever());
            } else {
                partition.maintain_at(at_nanos(2)).unwrap();
            }
            assert_eq!(
                (segment_file_count(&storage), partition.log_start_offset()),
                (segments, start),
                "deletion {index}, reopened: {reopened}"
            );
        }
    }
}

/// Maintenance must either fail before it deletes anything or report the deleted segments.
#[test]
fn maintenance_error_never_hides_deletion() {
    for fault_point in 0..200 {
        let (storage, partition) = setup(Retention::forever().bytes(3_000));
        let first_operation = storage.operation_count();
        storage.fail_at(first_operation + fault_point, Fault::Io);
        let result = partition.maintain_at(at_nanos(u64::MAX / 2));
        if storage.operation_count() <= first_operation + fault_point {
            assert!(fault_point > 3, "maintenance performed too few operations");
            return;
        }
        match result {
            Ok(report) => assert_eq!(
                report.deleted_segments.is_empty(),
                partition.log_start_offset() == Offset(0),
                "operation {fault_point}"
            ),
            Err(error) => assert_eq!(partition.log_start_offset(), Offset(0), "operation {fault_point}: {error}"),
        }
    }
    panic!("maintenance did not finish within 200 operations");
}
