//! Tests that repeated truncations cannot starve a sync.
//!
//! A sync is complete once the records appended before it started are either synced or truncated. If each truncation
//! restarted the sync with a new target, syncs, exports and durability waits could block forever.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::storage::MemoryStorage;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record};

use crate::support::hooked_storage::{HookPoint, HookedStorage};

thread_local! {
    /// The number of truncations still to inject into this thread's syncs.
    static REMAINING_TRUNCATIONS: Cell<u32> = const { Cell::new(0) };
    static THREADS: RefCell<Vec<JoinHandle<()>>> = const { RefCell::new(Vec::new()) };
}

/// Lets one thread at a time append and truncate.
static TRUNCATION: Mutex<()> = Mutex::new(());

fn append(partition: &Partition) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v")).unwrap();
    // The append is deliberately not awaited.
    let _ = partition.append(&mut batch).unwrap();
}

/// Opens a partition with a hook that runs before each sync. While `REMAINING_TRUNCATIONS` is non-zero, the hook has
/// another thread append two records and truncate the second of them.
fn open_with_racing_truncations(durability: Durability) -> (Partition, MemoryStorage) {
    let slot: Arc<Mutex<Option<Partition>>> = Arc::default();
    let memory = MemoryStorage::new(1);
    let hook_slot = Arc::clone(&slot);
    let storage = HookedStorage::new(memory.shared());
    storage.set_hook(HookPoint::BeforeSync, move |_| {
        let remaining = REMAINING_TRUNCATIONS.take();
        let partition = hook_slot.lock().unwrap().clone();
        if remaining > 0
            && let Some(partition) = partition
        {
            let (done, wait) = mpsc::channel::<()>();
            let truncate = move || {
                let _done = done;
                let _alone = TRUNCATION.lock().unwrap();
                append(&partition);
                append(&partition);
                let end = partition.log_end_offset();
                partition.truncate_to(Offset(end.0 - 1), TruncateMode::Force).unwrap();
            };
            THREADS.with_borrow_mut(|threads| threads.push(thread::spawn(truncate)));
            // If this is a sync of the segment, the truncation invalidates it and then waits for it.
            wait.recv_timeout(Duration::from_millis(50)).unwrap_err();
            REMAINING_TRUNCATIONS.set(remaining - 1);
        }
        Ok(())
    });
    let config = PartitionConfig::new().durability(durability);
    let partition = Partition::builder("data/wal-0").config(config).storage(storage.shared()).open().unwrap();
    *slot.lock().unwrap() = Some(partition.clone());
    (partition, memory)
}

#[test]
fn sync_completes_despite_repeated_truncations() {
    const MAX_TRUNCATIONS: u32 = 100;
    for durability in [Durability::Os, Durability::Sync] {
        type Call = fn(&Partition);
        let calls: [(&str, Call); 2] = [
            ("sync", |partition| partition.sync().unwrap()),
            ("sync_to", |partition| partition.sync_to(Offset(2)).unwrap()),
        ];
        for (name, call) in calls {
            let (partition, memory) = open_with_racing_truncations(durability);
            (0..3).for_each(|_| append(&partition));
            REMAINING_TRUNCATIONS.set(MAX_TRUNCATIONS);
            call(&partition);
            for thread in THREADS.take() {
                thread.join().unwrap();
            }
            let truncations = MAX_TRUNCATIONS - REMAINING_TRUNCATIONS.take();
            assert!((1..10).contains(&truncations), "{durability:?}: {name} completed after {truncations} truncations");
            assert!(partition.synced_offset() >= Offset(2), "{durability:?}: {name}: {}", partition.synced_offset());
            // Everything below the reported synced offset must survive a power loss.
            let synced = partition.synced_offset();
            for seed in 0..20 {
                let storage = memory.snapshot().crash(seed);
                let recovered = Partition::builder("data/wal-0").storage(storage.shared()).open().unwrap();
                assert!(
                    recovered.log_end_offset() >= synced,
                    "{durability:?}: {name}: log end offset {} is below synced offset {synced}",
                    recovered.log_end_offset()
                );
            }
        }
    }
}
