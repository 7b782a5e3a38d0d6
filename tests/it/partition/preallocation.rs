//! The zeros that precede unsynced appends.

use taffrail::config::Durability;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{Partition, PartitionConfig};

use crate::support::hooked_storage::HookedStorage;
use crate::support::wal;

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
