//! The zeros that precede appends.

use std::time::Duration;

use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{Offset, Partition, PartitionConfig, Result};

use crate::support::hooked_storage::HookedStorage;
use crate::support::oracle::Oracle;
use crate::support::{counts, fault_stride, wal};

const SEGMENT: &str = "t-0/00000000000000000000.log";

/// Opens a partition on a storage that preallocates 64 KiB at a time.
fn open(storage: &MemoryStorage) -> Partition {
    let config = PartitionConfig::new().durability(Durability::Os);
    Partition::builder("t-0").config(config).storage(HookedStorage::new(storage.shared()).shared()).open().unwrap()
}

/// Appends `count` batches of about 10 kB.
fn append(partition: &Partition, count: usize) {
    for _ in 0..count {
        wal::append(partition, 1, &"x".repeat(10_000));
    }
}

fn file_len(storage: &MemoryStorage) -> u64 {
    storage.contents(SEGMENT).unwrap().len() as u64
}

#[test]
fn only_a_busy_partition_preallocates() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    storage.record_history();
    append(&partition, 12);
    assert_eq!(file_len(&storage), partition.stats().bytes);
    append(&partition, 12);
    assert_eq!(file_len(&storage), 256 << 10);

    partition.sync().unwrap();
    assert_eq!(storage.durable_contents(SEGMENT).unwrap().len() as u64, partition.stats().bytes);
    append(&partition, 12);
    assert_eq!(storage.history().iter().filter(|operation| operation.kind == OperationKind::Extend).count(), 2);
}

/// Each write visits all blocks of the last step of zeros, so large steps make small appends slow.
#[test]
#[cfg(target_os = "linux")]
fn small_appends_to_a_real_file_preallocate_in_small_steps() {
    for (value_bytes, max_zeros) in [(100, 16 << 10), (1024, 32 << 10), (4096, 64 << 10)] {
        let directory = tempfile::tempdir().unwrap();
        let config = PartitionConfig::new().durability(Durability::Os);
        let partition = Partition::builder(directory.path().join("t-0")).config(config).open().unwrap();
        while partition.stats().bytes < 300 << 10 {
            wal::append(&partition, 1, &"x".repeat(value_bytes));
            let file_len = std::fs::metadata(directory.path().join(SEGMENT)).unwrap().len();
            let zeros = file_len - partition.stats().bytes;
            assert!(zeros <= max_zeros, "{zeros} zeros follow records of {value_bytes} bytes");
        }
    }
}

#[test]
fn recovery_removes_preallocation_from_a_sealed_segment() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    append(&partition, 15);
    let size = partition.stats().bytes;
    let preallocated = storage.contents(SEGMENT).unwrap();
    assert!(preallocated.len() as u64 > size);
    partition.roll().unwrap();
    append(&partition, 1);

    // Everything survives, except for the truncation that sealed the segment.
    let crashed = storage.kill();
    crashed.set_contents(SEGMENT, &preallocated).unwrap();
    for _ in 0..2 {
        let recovered = open(&crashed);
        assert!(recovered.recovery().is_intact(), "{:?}", recovered.recovery());
        assert_eq!(wal::offsets(&recovered).unwrap().len(), 16);
        assert_eq!(file_len(&crashed), size);
        recovered.close().unwrap();
    }
}

#[test]
fn power_loss_keeps_the_synced_records() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    append(&partition, 15);
    partition.sync().unwrap();
    partition.roll().unwrap();
    append(&partition, 15);
    for seed in 0..8 {
        let recovered = open(&storage.snapshot().crash(seed));
        assert!(recovered.recovery().corrupt_ranges.is_empty(), "seed {seed}");
        assert!(wal::offsets(&recovered).unwrap().len() >= 15, "seed {seed}");
    }
}

#[test]
fn roll_durably_removes_synced_preallocation() {
    let storage = MemoryStorage::new(1);
    let partition = Partition::builder("t-0").storage(storage.shared()).open().unwrap();
    append(&partition, 1);
    partition.sync().unwrap();
    let size = partition.stats().bytes;
    assert!(file_len(&storage) > size);

    partition.set_config(partition.config().durability(Durability::Os)).unwrap();
    partition.roll().unwrap();
    assert_eq!(storage.durable_contents(SEGMENT).unwrap().len() as u64, size);
}

#[test]
fn sync_succeeds_if_there_is_no_space_to_remove_the_preallocation() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    append(&partition, 15);
    storage.fail_when(|operation| (operation.kind == OperationKind::Truncate).then_some(Fault::NoSpace));
    partition.sync().unwrap();
    append(&partition, 1);
}

/// The data that must survive a failure of [`run_workload`].
#[derive(Default)]
struct Progress {
    oracle: Oracle,
    synced_end: u64,
}

/// Appends enough for a partition to start preallocating, and then batches that do and do not fit in the zeros.
fn append_into_zeros(partition: &Partition, oracle: &mut Oracle) -> Result<()> {
    for bytes in [128 << 10, 3_000, 64 << 10, 3_000] {
        let (mut batch, values) = oracle.next_batch(1, bytes);
        let offset = partition.log_end_offset();
        oracle.record_attempt(offset, &values);
        partition.append(&mut batch)?.wait()?;
        oracle.record_ack(offset, &values);
    }
    Ok(())
}

/// Rolls, syncs, truncates and closes, each time with zeros at the end of the active segment.
fn run_workload(partition: Partition, progress: &mut Progress) -> Result<()> {
    let oracle = &mut progress.oracle;
    append_into_zeros(&partition, oracle)?;
    partition.roll()?;
    append_into_zeros(&partition, oracle)?;
    partition.sync()?;
    progress.synced_end = partition.log_end_offset().0;
    append_into_zeros(&partition, oracle)?;
    let new_end = progress.synced_end + 2;
    oracle.forget_from(new_end);
    oracle.record_truncation(partition.truncate_to(Offset(new_end), TruncateMode::Force)?);
    append_into_zeros(&partition, oracle)?;
    partition.close()
}

/// Returns the numbers of the storage operations of [`run_workload`].
fn workload_operations() -> impl Iterator<Item = u64> {
    let storage = MemoryStorage::new(0);
    let partition = open(&storage);
    let first = storage.operation_count();
    storage.record_history();
    run_workload(partition, &mut Progress::default()).unwrap();
    let extensions = storage.history().iter().filter(|operation| operation.kind == OperationKind::Extend).count();
    assert!(extensions >= 8, "the workload preallocated only {extensions} times");
    (first..storage.operation_count()).step_by(fault_stride())
}

#[test]
fn acknowledged_records_survive_a_process_crash_at_every_operation() {
    for operation in workload_operations() {
        let storage = MemoryStorage::new(operation);
        let partition = open(&storage);
        // Failing every later operation simulates a dead process.
        storage.fail_from(operation, Fault::Io);
        let mut progress = Progress::default();
        run_workload(partition, &mut progress).unwrap_err();

        let recovered = open(&storage.kill());
        assert!(recovered.recovery().is_intact(), "operation {operation}: {:?}", recovered.recovery());
        progress.oracle.check(&recovered);
    }
}

#[test]
fn synced_records_survive_a_power_loss_at_every_operation() {
    for operation in workload_operations() {
        for round in 0..counts::CRASH_OUTCOMES.get() {
            let seed = operation + 1_000 * round;
            let storage = MemoryStorage::new(seed);
            let partition = open(&storage);
            storage.crash_at(operation);
            let mut progress = Progress::default();
            run_workload(partition, &mut progress).unwrap_err();

            let recovered = open(&storage.crash(seed));
            let report = recovered.recovery();
            assert!(report.is_intact(), "seed {seed}: {report:?}");
            progress.oracle.forget_from(progress.synced_end);
            progress.oracle.check(&recovered);
        }
    }
}

/// Opens a partition that requires syncs, has segments of 3 MiB, and checkpoints whenever it is maintained.
fn open_synced(storage: &MemoryStorage) -> Partition {
    let config = PartitionConfig::new().segment_bytes(3 << 20).checkpoint_interval(Duration::from_nanos(1));
    Partition::builder("t-0").config(config).storage(storage.shared()).open().unwrap()
}

#[test]
fn requested_preallocation_is_synced_and_bounded() {
    let storage = MemoryStorage::new(1);
    let partition = open_synced(&storage);
    for _ in 0..2 {
        partition.preallocate(1_500_000).unwrap();
        assert_eq!(storage.durable_contents(SEGMENT).unwrap().len(), 1_500_000);
    }
    append(&partition, 3);
    assert_eq!(file_len(&storage), 1_500_000);
    partition.preallocate(u64::MAX).unwrap();
    assert_eq!(file_len(&storage), 3 << 20);
    partition.roll().unwrap();
    assert_eq!(storage.durable_contents(SEGMENT).unwrap().len() as u64, partition.stats().bytes);
}

#[test]
fn full_disk_frees_requested_preallocation() {
    let storage = MemoryStorage::new(1);
    let partition = open_synced(&storage);
    append(&partition, 1);
    storage.set_capacity(Some(2 << 20));
    assert!(partition.preallocate(3 << 20).unwrap_err().is_disk_full());
    assert!(file_len(&storage) < 32 << 10);

    partition.preallocate(1 << 20).unwrap();
    storage.set_capacity(Some(storage.used_bytes()));
    assert!(!partition.maintain().unwrap().checkpointed);
    assert!(file_len(&storage) < 32 << 10);
    assert!(partition.maintain().unwrap().checkpointed);
}

#[test]
fn preallocation_never_restores_truncated_records() {
    for step in 0.. {
        let storage = MemoryStorage::new(step);
        let partition = open_synced(&storage);
        for _ in 0..3 {
            wal::append(&partition, 1, "old");
        }
        partition.truncate_to(Offset::ZERO, TruncateMode::Force).unwrap();
        storage.crash_at(storage.operation_count() + step);
        let result = partition.preallocate(10_000).and_then(|()| partition.append(&mut wal::batch(1, "new"))?.wait());

        let recovered = open_synced(&storage.crash(step));
        let records = wal::read_all(&recovered).unwrap();
        assert!(records.iter().all(|(_, value)| value == "new"), "step {step}");
        if result.is_ok() {
            assert_eq!(records.len(), 1);
            break;
        }
    }
}

#[test]
fn requested_preallocation_leaves_a_hard_link_unchanged() {
    let storage = MemoryStorage::new(1);
    append(&open_synced(&storage), 1);
    let contents = storage.contents(SEGMENT);
    storage.shared().link(SEGMENT.as_ref(), "link".as_ref()).unwrap();
    let partition = open_synced(&storage);
    partition.preallocate(10_000).unwrap();
    assert_eq!(storage.contents("link"), contents);
}
