//! Tests that a waiting reader takes no lock that the writer holds during I/O. Otherwise a slow sync would make the
//! reader overrun its `max_wait`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use taffrail::config::Durability;
use taffrail::partition::ReadLimit;
use taffrail::storage::MemoryStorage;
use taffrail::types::LeaderEpoch;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until};

fn append(partition: &Partition) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v")).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

#[test]
fn read_times_out_while_roll_is_syncing() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let config = PartitionConfig::new().durability(Durability::Sync);
    let partition = Partition::builder("data/wal-0").config(config).storage(storage.shared()).open().unwrap();
    append(&partition);
    let (stalled_tx, stalled_rx) = mpsc::channel();
    let released = Arc::new(AtomicBool::new(false));
    let hook_released = Arc::clone(&released);
    storage.set_hook(HookPoint::BeforeSync, move |_| {
        let _ = stalled_tx.send(());
        wait_until("the reader has returned", || hook_released.load(Ordering::Relaxed));
        Ok(())
    });
    let handle = partition.clone();
    let roll = std::thread::spawn(move || handle.roll());
    stalled_rx.recv_timeout(WATCHDOG).unwrap();

    // The sync stays blocked until all of these calls have returned.
    let options = ReadOptions::new().max_wait(Duration::from_millis(10));
    assert!(partition.read(Offset(1), options).unwrap().is_empty());
    let _ = partition.stats();
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(0)), Some((LeaderEpoch(0), Offset(1))));
    assert!(!roll.is_finished(), "the roll should still be blocked in its sync");
    released.store(true, Ordering::Relaxed);
    roll.join().unwrap().unwrap();
}

/// A reader that starts to wait during an append must still be woken by that append.
#[test]
fn waiting_reader_misses_no_wakeup() {
    for durability in [Durability::Os, Durability::Sync] {
        let config = PartitionConfig::new().durability(durability).segment_bytes(4096);
        let storage = MemoryStorage::new(1).shared();
        let partition = Partition::builder("data/wal-0").config(config).storage(storage).open().unwrap();
        let handle = partition.clone();
        let writer = std::thread::spawn(move || {
            for index in 0..2_000 {
                append(&handle);
                if index % 64 == 0 {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        });
        let options = ReadOptions::new().up_to(ReadLimit::HighWatermark).max_bytes(1).max_wait(Duration::from_secs(30));
        let mut offset = Offset(0);
        while offset < Offset(2_000) {
            let started = Instant::now();
            offset = partition.read(offset, options).unwrap().next_offset();
            assert!(started.elapsed() < Duration::from_secs(25), "the reader missed a wakeup before offset {offset}");
        }
        writer.join().unwrap();
    }
}
