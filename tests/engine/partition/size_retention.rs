//! Tests that size-based retention counts only durable bytes. If unsynced bytes counted, they could cause old segments
//! to be deleted and then be lost in a power failure. The log would keep less than its retention size.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{Durability, Retention};
use taffrail::storage::MemoryStorage;
use taffrail::{BatchBuilder, Partition, PartitionConfig, Record, Timestamp};

const RETENTION_BYTES: u64 = 1000;

fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Partition {
    let config = PartitionConfig::new()
        .durability(Durability::Sync)
        .segment_bytes(300)
        .retention(Retention::forever().bytes(RETENTION_BYTES))
        .flush_interval(Duration::from_secs(3600));
    let partition = Partition::builder("data/wal-0").config(config).storage(storage.shared()).clock(clock.clone());
    partition.open().unwrap()
}

fn append(partition: &Partition, wait: bool) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(&"v".repeat(30))).unwrap();
    let appended = partition.append(&mut batch).unwrap();
    if wait {
        appended.wait().unwrap();
    }
}

#[test]
fn size_retention_ignores_unsynced_bytes() {
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, &clock);
    (0..12).for_each(|_| append(&partition, /* wait */ true));
    // Roll first, so that the unsynced records fit in one segment and no later roll syncs them.
    partition.roll().unwrap();
    (0..2).for_each(|_| append(&partition, /* wait */ false));
    let removed = partition.maintain().unwrap().deleted_segments;
    assert!(!removed.is_empty(), "the log should have exceeded the retention size");
    for seed in 0..20 {
        let recovered = open(&storage.snapshot().crash(seed), &clock);
        assert!(recovered.stats().bytes >= RETENTION_BYTES, "{} bytes are left", recovered.stats().bytes);
    }
}
