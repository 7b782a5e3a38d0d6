//! Threads that delete the records of different partitions share the writes of the log's checkpoint file.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;
use std::{io, thread};

use taffrail::storage::{MemoryStorage, Storage};
use taffrail::{Log, Offset, Record, TopicConfig};

use crate::support::hooked_storage::{HookPoint, HookedStorage};

const PARTITIONS: u32 = 16;

fn open(storage: Arc<dyn Storage>) -> Log {
    Log::builder("/log").storage(storage).disk_reserve_bytes(0).background_threads(false).open().unwrap()
}

/// Deletes a record of each partition at once, and checks that exactly the successful deletions survive a power loss.
/// Returns the number of attempts to write the checkpoint, and the number of successful deletions.
fn delete_concurrently(failing_write: Option<(u32, io::ErrorKind)>) -> (u32, u32) {
    let disk = MemoryStorage::new(0);
    let storage = HookedStorage::new(disk.shared());
    let log = open(storage.shared());
    log.create_topic("t", TopicConfig::new().partitions(PARTITIONS)).unwrap();
    let producer = log.producer().open().unwrap();
    for index in 0..2 * PARTITIONS {
        producer.send("t", Record::new("v").partition(index / 2)).unwrap().wait().unwrap();
    }
    let writes = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&writes);
    storage.set_hook(HookPoint::BeforeCreate, move |path| {
        if !path.to_string_lossy().contains("log-start-offset-checkpoint") {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(100));
        let index = counter.fetch_add(1, Ordering::Relaxed);
        match failing_write {
            Some((failing, kind)) if failing == index => Err(kind.into()),
            _ => Ok(()),
        }
    });
    let barrier = Barrier::new(PARTITIONS as usize);
    let delete = &|index| {
        barrier.wait();
        log.delete_records(("t", index), Offset(1))
    };
    let results: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..PARTITIONS).map(|index| scope.spawn(move || delete(index))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });

    let recovered = open(disk.crash(0).shared());
    let mut deletions = 0;
    for (index, result) in (0..).zip(results) {
        deletions += u32::from(result.is_ok());
        assert_eq!(recovered.partition(("t", index)).unwrap().log_start_offset(), result.unwrap_or(Offset::ZERO));
    }
    (writes.load(Ordering::Relaxed), deletions)
}

#[test]
fn concurrent_deletions_share_checkpoint_writes() {
    let (writes, deletions) = delete_concurrently(None);
    assert_eq!(deletions, PARTITIONS);
    assert!(writes <= PARTITIONS / 2, "{writes} writes");
}

#[test]
fn each_deletion_learns_the_outcome_of_a_shared_write() {
    for kind in [io::ErrorKind::StorageFull, io::ErrorKind::Other] {
        delete_concurrently(Some((1, kind)));
    }
}
