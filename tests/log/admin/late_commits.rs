//! Tests metadata changes that commit *late*: the admin call returns an error because its fsync failed, but the change
//! is in the metadata log and commits when the controller reloads that log. Whichever later call causes the reload must
//! also open or close the partitions that the change affects.

use std::sync::atomic::{AtomicBool, Ordering};

use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Error, Log, Record, TopicConfig};

fn open_with_topic(storage: &MemoryStorage) -> Log {
    let log = Log::builder("data").storage(storage.shared()).background_threads(false).seed(1).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    log
}

fn fail_next_metadata_sync(storage: &MemoryStorage) {
    let armed = AtomicBool::new(true);
    storage.fail_when(move |operation| {
        let matches = operation.kind == OperationKind::Sync && operation.path.starts_with("data/__taffrail_metadata-0");
        (matches && armed.swap(false, Ordering::Relaxed)).then_some(Fault::Io)
    });
}

/// Runs `change` with a failing metadata sync, and then allocates a producer id. `change` returns whether it succeeded.
/// Yields one log per seed, because the seed decides whether the change commits late.
fn after_failed_change(change: impl Fn(&Log) -> bool) -> impl Iterator<Item = Log> {
    (0..16).map(move |seed| {
        let storage = MemoryStorage::new(seed);
        let log = open_with_topic(&storage);
        fail_next_metadata_sync(&storage);
        assert!(!change(&log));
        // Opening a producer allocates a producer id, which makes the controller reload its log.
        log.producer().open().unwrap();
        log
    })
}

#[test]
fn producer_id_allocation_applies_a_late_deletion() {
    let logs = after_failed_change(|log| log.delete_topic("orders").is_ok());
    let deleted: Vec<_> = logs.filter(|log| log.describe_topic("orders").is_err()).collect();
    assert!(!deleted.is_empty());
    for log in deleted {
        let result = log.producer().open().unwrap().send("orders", Record::new("lost"));
        assert!(matches!(result, Err(Error::UnknownTopic { .. })), "{result:?}");
    }
}

#[test]
fn producer_id_allocation_opens_partitions_that_were_added_late() {
    let logs = after_failed_change(|log| log.increase_partitions_to("orders", 3).is_ok());
    let topics = logs.map(|log| log.describe_topic("orders").unwrap());
    let grown: Vec<_> = topics.filter(|topic| topic.config.get_partitions() == 3).collect();
    assert!(!grown.is_empty());
    assert!(grown.iter().all(|topic| topic.partitions.len() == 3));
}

#[test]
fn late_deletion_closes_its_partition_while_an_earlier_deletion_is_unfinished() {
    let mut late_deletions = 0;
    for seed in 0..16 {
        let storage = MemoryStorage::new(seed);
        let log = open_with_topic(&storage);
        let partition = log.raw_partition("orders", 0).unwrap();
        log.create_topic("earlier", TopicConfig::new()).unwrap();
        storage.fail_when(|operation| operation.path.starts_with("data/earlier-0").then_some(Fault::Io));
        log.delete_topic("earlier").unwrap_err();
        storage.clear_faults();

        fail_next_metadata_sync(&storage);
        log.delete_topic("orders").unwrap_err();
        if log.describe_topic("orders").is_err() {
            late_deletions += 1;
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new("lost")).unwrap();
            assert!(partition.append(&mut batch).is_err(), "seed {seed}: a deleted partition accepted a record");
        }
    }
    assert!(late_deletions > 0);
}
