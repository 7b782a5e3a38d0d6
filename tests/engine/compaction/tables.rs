//! Tests that a reader of a compacted topic gets the right table.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::CleanupPolicy;
use taffrail::storage::MemoryStorage;
use taffrail::{ConsumerRecords, Error, Log, Offset, Record, Result, TopicConfig};

const KEYS: u32 = 60;

fn open(storage: &MemoryStorage) -> Log {
    let builder = Log::builder("data").storage(storage.shared()).clock(Arc::new(ManualClock::default()));
    builder.background_threads(false).open().unwrap()
}

fn table_config() -> TopicConfig {
    TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)
}

/// Returns a log whose topic `t` has each key once.
fn log_with_table() -> Log {
    let log = open(&MemoryStorage::new(1));
    log.create_topic("t", table_config()).unwrap();
    write(&log, 0..KEYS);
    log
}

/// Writes one batch for each key.
fn write(log: &Log, keys: Range<u32>) {
    let producer = log.producer().open().unwrap();
    for key in keys {
        producer.send("t", Record::new("value").key(&key.to_string())).unwrap().wait().unwrap();
    }
}

fn rewrite_and_compact(log: &Log, keys: Range<u32>) {
    write(log, keys);
    log.partition(("t", 0)).unwrap().roll().unwrap();
    log.compact(("t", 0)).unwrap();
}

/// Runs a `poll_to_end` loop, and calls `after_poll` with the number of each poll. Returns the number of distinct keys.
fn load(mut poll: impl FnMut() -> Result<Option<ConsumerRecords>>, after_poll: impl Fn(u32)) -> usize {
    let mut keys = BTreeSet::new();
    for number in 0..10 * KEYS {
        let Some(records) = poll().unwrap() else { return keys.len() };
        keys.extend(records.iter().map(|record| record.key().unwrap().to_vec()));
        after_poll(number);
    }
    panic!("the loop does not end");
}

#[test]
fn poll_to_end_returns_keys_that_are_rewritten_and_compacted_meanwhile() {
    for rewritten in [20..30, KEYS - 10..KEYS, 0..KEYS] {
        for reopens in [false, true] {
            let log = log_with_table();
            let mut reader = log.reader().topics(["t"]).max_bytes(500).open().unwrap();
            let after_poll = |number| {
                if number == 0 {
                    rewrite_and_compact(&log, rewritten.clone());
                }
                if number == 0 && reopens {
                    log.reopen_partition(("t", 0)).unwrap();
                }
            };
            assert_eq!(load(|| reader.poll_to_end(Duration::ZERO), after_poll), KEYS as usize, "{rewritten:?}");
        }
    }
}

/// The writer adds more records in each turn than the reader takes, and leaves some in the active segment.
#[test]
fn poll_to_end_finishes_although_keys_keep_being_rewritten_and_compacted() {
    let log = log_with_table();
    let mut consumer = log.consumer("g").subscribe(["t"]).max_bytes(1000).max_poll_records(2).open().unwrap();
    let after_poll = |_| {
        rewrite_and_compact(&log, KEYS - 3..KEYS);
        write(&log, KEYS - 1..KEYS);
    };
    assert_eq!(load(|| consumer.poll_to_end(Duration::from_secs(60)), after_poll), KEYS as usize);
}

#[test]
fn earlier_compaction_does_not_move_the_end() {
    let log = log_with_table();
    rewrite_and_compact(&log, 10..20);
    let mut reader = log.reader().topics(["t"]).max_bytes(500).open().unwrap();
    let add_key = |number| write(&log, KEYS + number..KEYS + number + 1);
    assert_eq!(load(|| reader.poll_to_end(Duration::ZERO), add_key), KEYS as usize);
}

#[test]
fn poll_to_keeps_its_end_during_an_unfinished_poll_to_end_loop() {
    for end in [KEYS - 1, KEYS, KEYS + 1].map(|end| Offset(end.into())) {
        let log = log_with_table();
        let mut reader = log.reader().topics(["t"]).max_bytes(500).open().unwrap();
        reader.poll_to_end(Duration::ZERO).unwrap().unwrap();
        rewrite_and_compact(&log, 1..KEYS);
        while let Some(records) = reader.poll_to(("t", 0), end, Duration::ZERO).unwrap() {
            assert!(records.iter().all(|record| record.offset() < end), "read beyond {end}");
        }
        assert_eq!(reader.position(("t", 0)).unwrap().offset, end);
    }
}

#[test]
fn compacted_topic_cannot_grow() {
    let log = open(&MemoryStorage::new(1));
    for policy in ["compact", "compact,delete"] {
        let config = TopicConfig::new().partitions(4).set("cleanup.policy", policy).unwrap();
        log.create_topic("t", config.clone()).unwrap();
        let error = log.increase_partitions_to("t", 6).unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { setting: "partitions", .. }), "{error}");
        assert!(error.to_string().contains("create a new topic"), "{error}");
        assert!(log.ensure_topic("t", config.clone().partitions(6)).is_err());
        assert!(log.set_topic_config("t", config.partitions(6)).is_err());
        assert_eq!(log.increase_partitions_to("t", 4).unwrap().new_count, 4);
        log.delete_topic("t").unwrap();
    }
    log.create_topic("t", TopicConfig::new().partitions(4)).unwrap();
    assert!(log.set_topic_config("t", table_config().partitions(6)).is_err());
}

#[test]
fn topic_that_has_grown_cannot_become_compacted() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage);
    log.create_topic("t", TopicConfig::new().partitions(4)).unwrap();
    log.increase_partitions_to("t", 6).unwrap();
    log.close().unwrap();

    let log = open(&storage);
    for policy in ["compact", "compact,delete"] {
        let error = log.set_topic_config("t", TopicConfig::new().set("cleanup.policy", policy).unwrap()).unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { setting: "cleanup.policy", .. }), "{error}");
        assert!(error.to_string().contains("from 4 to 6 partitions"), "{error}");
    }
    log.set_topic_config("t", TopicConfig::new().max_message_bytes(5000)).unwrap();
    log.delete_topic("t").unwrap();
    log.create_topic("t", TopicConfig::new().partitions(6)).unwrap();
    log.set_topic_config("t", TopicConfig::new().set("cleanup.policy", "compact").unwrap()).unwrap();
}

/// The directory has records, so the log must not refuse it as it does a growth.
#[test]
fn partition_that_the_metadata_lacks_is_imported_into_a_compacted_topic() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage);
    log.create_topic("t", table_config()).unwrap();
    write(&log, 0..3);
    log.close().unwrap();
    let partition = taffrail::Partition::builder("data/t-1").storage(storage.shared()).open().unwrap();
    crate::support::compacted::put(&partition, &[(Some("k"), Some("v"), 1)]);
    partition.close().unwrap();
    let topic_id = storage.contents("data/t-0/partition.metadata").unwrap();
    storage.set_contents("data/t-1/partition.metadata", &topic_id).unwrap();
    assert_eq!(open(&storage).describe_topic("t").unwrap().config.get_partitions(), 2);
}
