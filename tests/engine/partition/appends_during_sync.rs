//! Appends that arrive while a roll or a deletion waits for the disk.

use std::sync::mpsc;

use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{
    BatchBuilder, ClusterConfig, InProcessNetwork, Log, NodeId, Offset, Partition, ReadOptions, Record, TopicConfig,
};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until};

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
        assert_eq!(partition.delete_records(partition.high_watermark()).unwrap(), Offset(3));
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

#[test]
fn append_does_not_wait_for_the_removal_of_a_segment() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let partition = Partition::builder("t-0").storage(storage.shared()).open().unwrap();
    append(&partition);
    let mut pending = Some(partition.clone());
    storage.set_non_reentrant_hook(HookPoint::BeforeRemove, move |path| {
        if let Some(partition) = pending.take_if(|_| path.to_string_lossy().contains(".log.")) {
            let handle = std::thread::spawn(move || append(&partition));
            wait_until("the append", || handle.is_finished());
        }
    });
    partition.delete_records(partition.high_watermark()).unwrap();
    assert_eq!(partition.log_end_offset(), Offset(2));
}

#[test]
fn roll_of_a_replica_does_not_wait_for_the_checkpoint_of_another() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let config = ClusterConfig::new("cluster", [NodeId(1)]);
    let builder = || Log::builder("/log").storage(storage.shared());
    builder().format(NodeId(1), &config).unwrap();
    let log = builder().cluster(NodeId(1), config, InProcessNetwork::new().join(NodeId(1))).open().unwrap();
    log.cluster().unwrap().wait_for_nodes(1, WATCHDOG).unwrap();
    log.create_topic("t", TopicConfig::new().partitions(2).replication_factor(1)).unwrap();
    let producer = log.producer().open().unwrap();
    let [trimmed, rolled] = [0, 1].map(|index| {
        producer.send("t", Record::new("value").partition(index)).unwrap().wait().unwrap();
        log.raw_partition("t", index).unwrap()
    });
    let mut pending = Some(rolled.clone());
    storage.set_non_reentrant_hook(HookPoint::BeforeSync, move |path| {
        if let Some(partition) = pending.take_if(|_| path.to_string_lossy().contains("log-start-offset-checkpoint")) {
            let handle = std::thread::spawn(move || partition.roll().unwrap());
            wait_until("the roll", || handle.is_finished());
        }
    });
    trimmed.delete_records(trimmed.high_watermark()).unwrap();
    assert_eq!(rolled.stats().segments, 2);
}
