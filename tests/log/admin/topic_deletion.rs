//! The files of a deleted topic are removed in the background.

use std::path::Path;
use std::thread;
use std::time::Duration;

use crossbeam_channel::Sender;
use taffrail::config::Durability;
use taffrail::storage::{MemoryStorage, OperationKind, Storage as _};
use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, Offset, Record, TopicConfig};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until};

const PARTITIONS: u32 = 4;

fn open_standalone(storage: &HookedStorage) -> Log {
    Log::builder("/log").storage(storage.shared()).open().unwrap()
}

fn open_cluster(storage: &HookedStorage) -> Log {
    let config = ClusterConfig::new("cluster", [NodeId(1)]);
    let builder = || Log::builder("/log").storage(storage.shared());
    if storage.list(Path::new("/log")).is_err() {
        builder().format(NodeId(1), &config).unwrap();
    }
    let log = builder().cluster(NodeId(1), config, InProcessNetwork::new().join(NodeId(1))).open().unwrap();
    log.cluster().unwrap().wait_for_nodes(1, WATCHDOG).unwrap();
    log
}

/// Creates a topic, and checks that each partition starts empty by sending a record to it.
fn create_and_fill(log: &Log, topic: &str, durability: Durability) {
    log.create_topic(topic, TopicConfig::new().partitions(PARTITIONS).replication_factor(1).durability(durability))
        .unwrap();
    let mut producer = log.producer().open().unwrap();
    let send = |partition| producer.send(topic, Record::new("value").partition(partition)).unwrap();
    let deliveries: Vec<_> = (0..PARTITIONS).map(send).collect();
    producer.flush().unwrap();
    for delivery in deliveries {
        assert_eq!(delivery.wait().unwrap().offset, Offset(0));
    }
}

/// Deletes the topic `t`. Its segments cannot be removed until the returned sender is dropped.
fn delete_slowly(log: &Log, storage: &HookedStorage) -> Sender<()> {
    let (blocker, released) = crossbeam_channel::unbounded();
    storage.set_hook(HookPoint::BeforeRemove, move |path| {
        if path.to_string_lossy().contains("t-") && path.extension().is_some_and(|extension| extension == "log") {
            released.recv().unwrap_err();
        }
        Ok(())
    });
    let log = log.clone();
    let deletion = thread::spawn(move || log.delete_topic("t").unwrap());
    wait_until("the deletion returns", || deletion.is_finished());
    deletion.join().unwrap();
    blocker
}

fn has_directories(memory: &MemoryStorage) -> bool {
    memory.list(Path::new("/log")).unwrap().iter().any(|entry| entry.name.starts_with("t-"))
}

/// Runs `test` on each kind of log, with a topic `t`.
fn for_each_mode(test: impl Fn(Log, &HookedStorage, &MemoryStorage)) {
    for open in [open_standalone, open_cluster] {
        let memory = MemoryStorage::new(1);
        let storage = HookedStorage::new(memory.shared());
        let log = open(&storage);
        create_and_fill(&log, "t", Durability::Os);
        test(log, &storage, &memory);
    }
}

#[test]
fn deletion_and_later_changes_do_not_wait_for_the_files() {
    for_each_mode(|log, storage, memory| {
        let blocker = delete_slowly(&log, storage);
        create_and_fill(&log, "other", Durability::Os);
        drop(blocker);
        wait_until("the directories are removed", || !has_directories(memory));
    });
}

#[test]
fn deleted_records_are_not_synced() {
    for_each_mode(|log, _, memory| {
        memory.record_history();
        log.delete_topic("t").unwrap();
        let mut syncs = memory.history();
        syncs.retain(|operation| operation.kind == OperationKind::Sync && operation.path.starts_with("/log/t-0"));
        assert!(syncs.is_empty(), "{syncs:?}");
    });
}

#[test]
fn new_topic_with_the_same_name_starts_empty() {
    for_each_mode(|log, storage, memory| {
        drop(delete_slowly(&log, storage));
        create_and_fill(&log, "t", Durability::Os);
        log.close().unwrap();
        assert!(memory.contents("/log/t-3/00000000000000000000.log").is_some());
    });
}

#[test]
fn topic_that_waits_for_its_old_files_blocks_no_other_topic() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = open_standalone(&storage);
    for topic in ["t", "u"] {
        create_and_fill(&log, topic, Durability::Os);
    }
    thread::scope(|scope| {
        let _blocker = delete_slowly(&log, &storage);
        scope.spawn(|| create_and_fill(&log, "t", Durability::Os));
        // This only gives the creation the time to start waiting.
        thread::sleep(Duration::from_millis(100));
        let other_calls = scope.spawn(|| {
            log.ensure_topic("u", log.describe_topic("u").unwrap().config).unwrap();
            log.delete_topic("u").unwrap();
            create_and_fill(&log, "u", Durability::Os);
        });
        wait_until("the calls for the other topic return", || other_calls.is_finished());
    });
}

#[test]
fn closing_finishes_the_deletion() {
    for_each_mode(|log, storage, memory| {
        drop(delete_slowly(&log, storage));
        log.close().unwrap();
        assert!(!has_directories(memory));
        assert!(memory.contents("/log/.kafka_cleanshutdown").is_some());
    });
}

#[test]
fn append_to_a_full_disk_waits_for_the_files() {
    let memory = MemoryStorage::new(1);
    let storage = HookedStorage::new(memory.shared());
    let log = open_standalone(&storage);
    let producer = log.producer().open().unwrap();
    let send = |topic| producer.send(topic, Record::new(vec![1; 500_000]).partition(0))?.wait();
    for topic in ["t", "other"] {
        create_and_fill(&log, topic, Durability::Os);
    }
    send("t").unwrap();
    let blocker = delete_slowly(&log, &storage);
    memory.set_capacity(Some(memory.used_bytes()));
    thread::spawn(move || {
        thread::sleep(Duration::from_millis(100));
        drop(blocker);
    });
    send("other").unwrap();
}

#[test]
fn deletion_continues_after_a_power_loss() {
    for open in [open_standalone, open_cluster] {
        let memory = MemoryStorage::new(1);
        let storage = HookedStorage::new(memory.shared());
        let log = open(&storage);
        create_and_fill(&log, "t", Durability::Sync);
        let (sender, snapshots) = crossbeam_channel::unbounded();
        storage.set_non_reentrant_hook(HookPoint::BeforeRemove, move |path| {
            if path.starts_with("/log/t-1") {
                sender.send(memory.snapshot()).unwrap();
            }
        });
        log.delete_topic("t").unwrap();
        log.close().unwrap();

        assert!(!snapshots.is_empty());
        for (seed, snapshot) in (0..).zip(snapshots.try_iter()) {
            let memory = snapshot.crash(seed);
            let log = open(&HookedStorage::new(memory.shared()));
            wait_until("the files are removed", || {
                !memory.paths().iter().any(|path| path.to_string_lossy().contains("/t-"))
            });
            create_and_fill(&log, "t", Durability::Sync);
            assert!(log.recovery_problems().is_empty() && log.background_errors().is_empty());
        }
    }
}
