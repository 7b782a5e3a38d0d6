//! Tests for `Log::stats`, which needs no optional feature: current sizes, counters since the log was opened, and
//! rates.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::Retention;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Error, Log, Record, Timestamp, TopicConfig};

fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Log {
    let builder =
        Log::builder("/data").storage(storage.shared()).clock(Arc::clone(clock) as _).background_threads(false).seed(1);
    builder.seed(1).open().unwrap()
}

fn send(log: &Log, topic: &str, partition: u32, record_count: u64) {
    let producer = log.producer().open().unwrap();
    let timestamp = Timestamp(0);
    for _ in 0..record_count {
        let record = Record::new("value").partition(partition).timestamp(timestamp);
        producer.send(topic, record).unwrap().wait().unwrap();
    }
    producer.close().unwrap();
}

#[test]
fn stats_report_sizes_and_appends_since_open() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let log = open(&storage, &clock);
    let empty = log.stats().unwrap();
    assert_eq!((empty.topics, empty.partitions, empty.bytes, empty.appended_records), (0, 0, 0, 0));
    assert_eq!((empty.groups, empty.open_files, empty.produce_rate), (Some(0), None, None));

    let config = TopicConfig::new().partitions(2).retention(Retention::forever());
    log.create_topic("orders", config.clone()).unwrap();
    log.create_topic("refunds", config.partitions(1)).unwrap();
    send(&log, "orders", 0, 3);
    send(&log, "orders", 1, 2);
    let stats = log.stats().unwrap();
    let bytes: u64 = (0..2).map(|index| log.partition(("orders", index)).unwrap().stats().bytes).sum();
    assert_eq!((stats.topics, stats.partitions, stats.segments), (2, 3, 3));
    assert_eq!((stats.appended_records, stats.appended_bytes, stats.bytes), (5, bytes, bytes));
    assert!(stats.syncs > 0 && stats.poisoned_partitions == 0);

    log.close().unwrap();
    let log = open(&storage, &clock);
    let stats = log.stats().unwrap();
    assert_eq!(
        (stats.bytes, stats.appended_records, stats.appended_bytes),
        (bytes, 0, 0),
        "append counters must reset on open"
    );
    send(&log, "orders", 1, 4);
    log.partition(("orders", 1)).unwrap().roll().unwrap();
    send(&log, "orders", 1, 4);
    let stats = log.stats().unwrap();
    assert_eq!(
        (stats.appended_records, stats.appended_bytes),
        (8, stats.bytes - bytes),
        "append counters must span a roll"
    );
    let other = log.clone();
    log.close().unwrap();
    assert!(matches!(other.stats(), Err(Error::Closed { .. })));
}

#[test]
fn append_counters_include_deleted_records() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let log = open(&storage, &clock);
    let config = TopicConfig::new().segment_bytes(200).retention(Retention::forever().age(Duration::from_secs(10)));
    log.create_topic("orders", config).unwrap();
    send(&log, "orders", 0, 10);
    let before = log.partition(("orders", 0)).unwrap().stats();
    // The counters come from a sample that the log takes once per second. The first tick samples the appends, and the
    // second deletes the expired records.
    for seconds in [1, 60] {
        clock.advance(Duration::from_secs(seconds));
        log.tick();
    }
    let after = log.stats().unwrap();
    assert_eq!((after.bytes, after.segments), (0, 1));
    assert_eq!((after.appended_records, after.appended_bytes), (10, before.bytes));
    let partition = log.raw_partition("orders", 0).unwrap();
    send(&log, "orders", 0, 3);
    partition.truncate_to(taffrail::Offset(11), taffrail::partition::TruncateMode::Force).unwrap();
    log.stats().unwrap();
    send(&log, "orders", 0, 1);
    assert_eq!(log.stats().unwrap().appended_records, 12, "records truncated before the next sample are not counted");
}

#[test]
fn counters_survive_topic_deletion() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let log = open(&storage, &clock);
    for (topic, partitions) in [("orders", 2), ("refunds", 1)] {
        log.create_topic(topic, TopicConfig::new().partitions(partitions)).unwrap();
    }
    send(&log, "orders", 0, 3);
    send(&log, "orders", 1, 4);
    send(&log, "refunds", 0, 1);
    let before = log.stats().unwrap();
    assert_eq!((before.appended_records, before.topics), (8, 2));
    log.delete_topic("orders").unwrap();
    let after = log.stats().unwrap();
    assert_eq!((after.appended_records, after.appended_bytes), (8, before.appended_bytes));
    assert!(after.syncs >= before.syncs, "{} {}", after.syncs, before.syncs);
    assert!((after.topics, after.partitions) == (1, 1) && after.bytes < before.bytes, "{after:?}");
    log.create_topic("orders", TopicConfig::new()).unwrap();
    send(&log, "orders", 0, 2);
    assert_eq!(log.stats().unwrap().appended_records, 10);
}

#[test]
fn produce_rate_requires_a_lag_monitor() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let log = open(&storage, &clock);
    log.create_topic("orders", TopicConfig::new().partitions(2)).unwrap();
    let monitor = log.lag_monitor().start().unwrap();
    log.tick();
    for _ in 0..10 {
        clock.advance(Duration::from_secs(1));
        send(&log, "orders", 0, 4);
        send(&log, "orders", 1, 1);
        log.tick();
    }
    let rate = log.stats().unwrap().produce_rate.unwrap();
    assert!((rate.records - 5.0).abs() < 0.6, "{rate:?}");
    drop(monitor);
    assert_eq!(log.stats().unwrap().produce_rate, None);
    assert_eq!(clock.wall(), Timestamp(10_000));
}

#[test]
fn open_files_are_counted_for_file_storage() {
    let temp_dir = tempfile::tempdir().unwrap();
    // By default, all storages in the process share one count of open files, which would include the files of other
    // tests. Setting a limit gives this storage its own count.
    let storage = Arc::new(taffrail::storage::FileStorage::new().max_open_files(100));
    let log =
        Log::builder(temp_dir.path().join("data")).storage(storage).background_threads(false).seed(1).open().unwrap();
    log.create_topic("orders", TopicConfig::new().partitions(3)).unwrap();
    let before = log.stats().unwrap().open_files.unwrap();
    assert!(before >= 3, "{before}");
    log.delete_topic("orders").unwrap();
    let after = log.stats().unwrap().open_files.unwrap();
    assert!(after < before, "{after} {before}");
}
