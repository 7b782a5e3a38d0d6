//! Appends that arrive while a roll or a deletion waits for an fsync.

use std::sync::mpsc;

use taffrail::storage::MemoryStorage;
use taffrail::{BatchBuilder, Offset, Partition, ReadOptions, Record};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::wait_until;

fn append(partition: &Partition) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("value")).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

#[test]
fn records_appended_during_a_deletion_are_kept() {
    // Deleting all records syncs the active segment, rolls it, and then syncs the checkpoint. Append just before each
    // of these two syncs in turn.
    for file in ["00000000000000000000.log", "log-start-offset-checkpoint"] {
        let memory = MemoryStorage::new(1);
        let storage = HookedStorage::new(memory.shared());
        let partition = Partition::builder("t-0").storage(storage.shared()).open().unwrap();
        (0..3).for_each(|_| append(&partition));

        let (sender, appended) = mpsc::channel();
        let mut pending = Some(partition.clone());
        let observed = memory.clone();
        storage.set_non_reentrant_hook(HookPoint::BeforeSync, move |path| {
            if let Some(partition) = pending.take_if(|_| path.to_string_lossy().contains(file)) {
                let operations = observed.operation_count();
                let handle = std::thread::spawn(move || append(&partition));
                // The append cannot finish during a sync of its own segment, because its sync waits for that one.
                let is_segment = file.ends_with(".log");
                wait_until("the append", || {
                    handle.is_finished() || is_segment && observed.operation_count() > operations
                });
                sender.send(handle).unwrap();
            }
        });
        assert_eq!(partition.delete_records(None).unwrap(), Offset(3));
        appended.try_recv().unwrap().join().unwrap();
        storage.clear_hooks();

        let recovered = Partition::builder("t-0").storage(memory.snapshot().crash(1).shared()).open().unwrap();
        for partition in [partition, recovered] {
            assert!(partition.recovery().is_intact(), "{file}");
            assert_eq!((partition.log_start_offset(), partition.stats().segments), (Offset(3), 1), "{file}");
            assert_eq!(partition.read(Offset(3), ReadOptions::default()).unwrap().records().count(), 1, "{file}");
        }
    }
}
