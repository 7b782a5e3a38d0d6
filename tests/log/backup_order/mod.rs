//! Tests that a backup which has a commit also has what was acknowledged before that commit.

#[cfg(feature = "slow-tests")]
mod generated;
#[cfg(feature = "slow-tests")]
mod other_process;

use std::path::Path;
use std::sync::Arc;

use taffrail::clock::ManualClock;
use taffrail::storage::MemoryStorage;
use taffrail::tools::{BackupOptions, ReadOnlyLog};
use taffrail::{Log, LogBuilder, Offset, Retention, Timestamp, TopicConfig};

use crate::support::cluster::TestCluster;
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::pipeline::{append_numbers, numbers, values_below};

const START: Timestamp = Timestamp(2_000_000_000_000);

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    let clock = Arc::new(ManualClock::at(START));
    Log::builder(directory).storage(storage.shared()).clock(clock).background_threads(false).disk_reserve_bytes(0)
}

fn restore(storage: &MemoryStorage) -> Log {
    builder(&storage.snapshot(), "backup").restore_backup_in_place().unwrap()
}

/// Opens `data` read-only, and calls `before_read` whenever one of its segments is about to be read.
fn reader_with_hook(storage: &MemoryStorage, mut before_read: impl FnMut(&Path) + Send + 'static) -> ReadOnlyLog {
    let hooked = HookedStorage::new(storage.shared());
    hooked.set_non_reentrant_hook(HookPoint::BeforeRead, move |path| {
        if path.starts_with("data") && path.extension().is_some_and(|extension| extension == "log") {
            before_read(path);
        }
    });
    Log::builder("data").storage(hooked.shared()).open_read_only().unwrap()
}

fn committed_offset(log: &Log, group: &str) -> usize {
    let offsets = log.describe_group(group).map_or_default(|group| group.offsets);
    offsets.first().map_or(0, |offset| offset.committed.offset.0.try_into().unwrap())
}

/// Sends the next number of `orders` to `output`, and then commits it as the group `billing`.
fn bill(log: &Log, output: &str) {
    let number = committed_offset(log, "billing");
    append_numbers(log, "orders", number..number + 1);
    append_numbers(log, output, number..number + 1);
    let consumer = log.consumer("billing").assign([("orders", 0)]).open();
    consumer.unwrap().commit_offsets([(("orders", 0), Offset(number as u64 + 1))]).unwrap();
}

fn open_with_billing(storage: &MemoryStorage) -> Log {
    let log = builder(storage, "data").open().unwrap();
    for topic in ["orders", "Invoices"] {
        log.create_topic(topic, TopicConfig::new()).unwrap();
    }
    bill(&log, "Invoices");
    log
}

#[test]
fn backup_has_the_output_of_a_commit_although_its_topic_sorts_before_the_offsets() {
    let storage = MemoryStorage::new(1);
    let log = open_with_billing(&storage);
    let reader = reader_with_hook(&storage, move |path| {
        if path.starts_with("data/Invoices-0") || path.starts_with("data/orders-0") {
            return;
        }
        bill(&log, "Invoices");
    });
    reader.backup("backup").unwrap();
    let restored = restore(&storage);
    assert!(values_below(&restored, "Invoices", 0, Offset::MAX).len() >= committed_offset(&restored, "billing"));
}

#[test]
fn backup_has_the_output_of_a_commit_although_its_topic_is_new() {
    let storage = MemoryStorage::new(1);
    let log = open_with_billing(&storage);
    let reader = reader_with_hook(&storage, move |path| {
        if path.starts_with("data/Invoices-0") || path.starts_with("data/__consumer_offsets-0") {
            let output = format!("output{}", committed_offset(&log, "billing"));
            log.create_topic(&output, TopicConfig::new()).unwrap();
            bill(&log, &output);
        }
    });
    reader.backup("backup").unwrap();
    let restored = restore(&storage);
    for number in 1..committed_offset(&restored, "billing") {
        assert_eq!(values_below(&restored, &format!("output{number}"), 0, Offset::MAX), [number.to_string()]);
    }
}

#[test]
fn backup_has_the_output_of_a_commit_although_the_next_stage_moves_it() {
    let storage = MemoryStorage::new(1);
    let log = open_with_billing(&storage);
    log.create_topic("queue", TopicConfig::new()).unwrap();
    let reader = reader_with_hook(&storage, move |path| {
        let number = committed_offset(&log, "billing");
        let queue = log.partition(("queue", 0)).unwrap();
        let is_queue_empty = queue.log_start_offset() == queue.log_end_offset();
        if is_queue_empty && path.starts_with("data/__consumer_offsets-0") {
            bill(&log, "queue");
        } else if !is_queue_empty && path.starts_with("data/orders-0") {
            // The backup has just read `Invoices`, and has yet to read `queue`.
            append_numbers(&log, "Invoices", number - 1..number);
            log.delete_records(queue.name(), queue.high_watermark()).unwrap();
        }
    });
    reader.backup("backup").unwrap();
    let restored = restore(&storage);
    let outputs = ["Invoices", "queue"].map(|topic| values_below(&restored, topic, 0, Offset::MAX)).concat();
    for number in numbers(0..committed_offset(&restored, "billing")) {
        assert!(outputs.contains(&number), "{number} is not in {outputs:?}");
    }
}

#[test]
fn backup_of_a_node_has_the_output_of_a_commit_although_its_high_watermark_lags() {
    let cluster = TestCluster::builder(3).config(|config| config.offsets_topic_partitions(1)).start();
    for topic in ["orders", "Invoices"] {
        cluster.create_topic(topic, TopicConfig::new().retention(Retention::forever()));
    }
    bill(&cluster.log(0), "Invoices");
    for node in 1..=3 {
        let client = cluster.log(0);
        let options = BackupOptions::new().on_progress(move |_| bill(&client, "Invoices"));
        cluster.log(node).backup_with("backup", &options).unwrap();
        let restored = restore(&cluster.storage(node));
        let committed = committed_offset(&restored, "billing");
        let end = restored.partition(("Invoices", 0)).unwrap().log_end_offset();
        assert!(end.0 >= committed as u64, "node {node} has committed {committed}, but the output ends at {end}");
    }
}
