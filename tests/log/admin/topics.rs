//! Basic tests for `Log`: opening, closing, topic administration, producing and reading.

use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::config::Retention;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{
    Acks, BatchBuilder, CleanupPolicy, Error, Log, Offset, Partition, PartitionConfig, ReadOptions, Record, TopicConfig,
};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::OnePartition as _;
use crate::support::{repository, wait_until};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(reader_receives_produced_records_in_order, producer_uses_current_topic_config);

fn append(partition: &Partition, values: &[&str]) {
    let mut batch = BatchBuilder::new();
    for value in values {
        batch.push(&Record::new(value)).unwrap();
    }
    partition.append(&mut batch).unwrap().wait().unwrap();
}

fn values(partition: &Partition) -> Vec<String> {
    let fetched = partition.read(partition.log_start_offset(), ReadOptions::default()).unwrap();
    fetched.iter().map(|record| record.value_str().unwrap().to_owned()).collect()
}

#[test]
fn topics_persist_across_reopen() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    let log = Log::open(&path).unwrap();
    let id = log.create_topic("orders", TopicConfig::new().partitions(3)).unwrap();
    append(&log.raw_partition("orders", 2).unwrap(), &["a", "b"]);
    let cluster = log.cluster_id();
    log.close().unwrap();

    let log = Log::open(&path).unwrap();
    let description = log.describe_topic("orders").unwrap();
    assert_eq!((description.id, description.partitions.len(), description.imported), (id, 3, false));
    assert_eq!((log.list_topics().unwrap(), log.cluster_id()), (vec!["orders".to_owned()], cluster));
    assert_eq!(values(&log.raw_partition("orders", 2).unwrap()), ["a", "b"]);
    assert!(log.partition(("orders", 2)).unwrap().recovery().clean_shutdown);
    drop(log);
    let log = Log::open(&path).unwrap();
    assert!(log.partition(("orders", 2)).unwrap().recovery().clean_shutdown, "dropping the log must close it cleanly");
}

#[test]
fn delete_topic_removes_directories() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    log.create_topic("orders", TopicConfig::new().partitions(2)).unwrap();
    let partition = log.raw_partition("orders", 0).unwrap();
    append(&partition, &["a"]);
    let fetched = partition.read(Offset(0), ReadOptions::default()).unwrap();
    log.delete_topic("orders").unwrap();
    assert!(matches!(log.partition(("orders", 0)), Err(Error::UnknownTopic { .. })));
    assert!(matches!(partition.read(Offset(0), ReadOptions::default()), Err(Error::Closed { .. })));
    assert_eq!(fetched.iter().next().unwrap().value_str(), Some("a"), "fetched data must stay readable");
    wait_until("the directories are removed", || {
        !temp_dir.path().join("orders-0").exists() && !temp_dir.path().join("orders-1").exists()
    });
    log.create_topic("orders", TopicConfig::new()).unwrap();
    assert!(values(&log.raw_partition("orders", 0).unwrap()).is_empty());
}

#[test]
fn log_directory_is_locked_exclusively() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    assert!(matches!(Log::open(temp_dir.path()), Err(Error::Locked { .. })));
    log.create_topic("orders", TopicConfig::new()).unwrap();
    let standalone = Partition::open(temp_dir.path().join("orders-0"), PartitionConfig::default());
    assert!(matches!(standalone, Err(Error::Locked { .. })), "{standalone:?}");
    log.close().unwrap();
    let standalone = Partition::open(temp_dir.path().join("orders-0"), PartitionConfig::default()).unwrap();
    append(&standalone, &["alone"]);
    assert!(matches!(Log::open(temp_dir.path()), Err(Error::Locked { .. })));
    standalone.close().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    assert_eq!(values(&log.raw_partition("orders", 0).unwrap()), ["alone"]);
    assert!(!temp_dir.path().join("orders-0/.lock").exists());
    assert!(!temp_dir.path().join("orders-0/recovery-point-offset-checkpoint").exists());
}

#[test]
fn log_works_without_background_threads() {
    let storage = MemoryStorage::new(1);
    let log = Log::builder("data").storage(storage.shared()).background_threads(false).seed(1).open().unwrap();
    log.create_topic("orders", TopicConfig::new().partitions(2)).unwrap();
    log.tick();
    let mut reader = log.reader().topics(["orders"]).open().unwrap();
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("not awaited")).unwrap();
    // The append is deliberately not awaited.
    let _ = log.raw_partition("orders", 1).unwrap().append(&mut batch).unwrap();
    let records = reader.poll(Duration::from_secs(10)).unwrap();
    assert_eq!(records.iter().next().unwrap().value_str(), Some("not awaited"));
    log.close().unwrap();
}

fn reader_receives_produced_records_in_order(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    log.ensure_topic("orders", TopicConfig::new().partitions(4)).unwrap();
    let mut producer = log.producer().open().unwrap();
    let metadata = producer.send("orders", Record::new("first").key("k")).unwrap().wait().unwrap();
    for index in 0..1000 {
        let _ = producer.send("orders", Record::new(&format!("{index}")).key("k")).unwrap();
    }
    producer.flush().unwrap();
    let mut reader = log.reader().topics(["orders"]).open().unwrap();
    let mut received = Vec::new();
    while received.len() < 1001 {
        let records = reader.poll(Duration::from_secs(10)).unwrap();
        assert_eq!(records.one_partition().partition(), metadata.partition);
        received.extend(records.iter().map(|record| record.value_str().unwrap().to_owned()));
    }
    assert_eq!(received[0], "first");
    assert!(received[1..].iter().enumerate().all(|(index, value)| *value == index.to_string()));
    log.clone().close().unwrap();
    assert!(matches!(producer.send("orders", Record::new("late")), Err(Error::Closed { .. })));
    assert!(matches!(fixture.poll(&mut reader), Err(Error::Closed { .. })));
}

/// A log *imports* a topic if it finds partition directories but no metadata for them. Retention must then be
/// unlimited: the records in this Kafka directory are years old, so time-based retention would delete them immediately.
#[test]
fn broker_topic_is_imported_with_unlimited_retention() {
    let temp_dir = tempfile::tempdir().unwrap();
    let from = repository().join("tests/data/kafka-partition-a/orders-0");
    std::fs::create_dir_all(temp_dir.path().join("orders-0")).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), temp_dir.path().join("orders-0").join(file.file_name())).unwrap();
    }
    let log = Log::open(temp_dir.path()).unwrap();
    let description = log.describe_topic("orders").unwrap();
    assert!(description.imported && description.config.get_retention() == &Retention::forever());
    let before = read_topic(&log, "orders");
    assert!(!before.is_empty());
    let producer = log.producer().open().unwrap();
    producer.send("orders", Record::new("ours").key("k")).unwrap().wait().unwrap();
    let result = log.ensure_topic("orders", TopicConfig::new().set("retention.ms", "604800000").unwrap()).unwrap();
    assert!(
        !result.created && result.differences.iter().any(|difference| difference.setting == "retention.ms"),
        "{result:?}"
    );
    assert!(log.describe_topic("orders").unwrap().imported, "ensure_topic must not configure an imported topic");
    assert_eq!(read_topic(&log, "orders").len(), before.len() + 1);

    log.set_topic_config("orders", description.config).unwrap();
    log.close().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    assert!(!log.describe_topic("orders").unwrap().imported);
    assert_eq!(read_topic(&log, "orders").len(), before.len() + 1);
}

/// Reads the value of every record in `topic`.
fn read_topic(log: &Log, topic: &str) -> Vec<String> {
    let mut reader = log.reader().topics([topic]).open().unwrap();
    let mut values = Vec::new();
    loop {
        let records = reader.try_poll().unwrap();
        if records.is_empty() {
            return values;
        }
        values.extend(
            records.iter().map(|record| String::from_utf8_lossy(record.value().unwrap_or_default()).into_owned()),
        );
    }
}

fn producer_uses_current_topic_config(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    let config = TopicConfig::new().max_message_bytes(1000);
    log.create_topic("orders", config.clone()).unwrap();
    let producer = log.producer().open().unwrap();
    let large = "x".repeat(2000);
    assert!(matches!(producer.send("orders", Record::new(&large)), Err(Error::BatchTooLarge { limit: 1000, .. })));
    log.set_topic_config("orders", config.max_message_bytes(5000)).unwrap();
    producer.send("orders", Record::new(&large)).unwrap().wait().unwrap();
    log.set_topic_config("orders", TopicConfig::new().cleanup_policy(taffrail::config::CleanupPolicy::Compact))
        .unwrap();
    assert!(matches!(producer.send("orders", Record::new("no key")), Err(Error::NullKey { .. })));
    producer.send("orders", Record::new("a key").key("k")).unwrap().wait().unwrap();
}

#[test]
fn unmanaged_partition_cannot_be_created_in_open_log() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    let path_in_log = temp_dir.path().join("copy-0");
    assert!(matches!(Partition::open(&path_in_log, PartitionConfig::default()), Err(Error::Locked { .. })));
    assert!(!path_in_log.exists());
}

#[test]
fn deletion_waits_for_the_sync_of_its_records() {
    let log = Log::builder("/log").storage(MemoryStorage::new(1).shared()).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().flush_interval(Duration::from_secs(3600))).unwrap();
    let producer = log.producer().acks(Acks::Leader).open().unwrap();
    let send = || producer.send("t", Record::new("a")).unwrap().wait().unwrap().offset.plus(1);
    assert_eq!(log.delete_records(("t", 0), send()).unwrap(), Offset(1));
    assert_eq!(log.raw_partition("t", 0).unwrap().delete_records(send()).unwrap(), Offset(2));
}

#[test]
fn cannot_delete_records_of_internal_or_compacted_topic() {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    log.reset_group_offsets("g", "orders", OffsetResetTarget::Earliest).unwrap();
    let result = log.delete_records(("__consumer_offsets", 0), Offset(1));
    assert!(matches!(result, Err(Error::ManagedPartition { .. })), "{result:?}");
    log.create_topic("latest", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    let result = log.delete_records(("latest", 0), Offset(0));
    assert!(matches!(result, Err(Error::CleanupPolicyMismatch { .. })), "{result:?}");
}

/// Settings that an application can name, each with a stronger and a weaker value.
const PROTECTIONS: &[(&str, &str, &str)] = &[
    ("retention.ms", "-1", "604800000"),
    ("retention.ms", "604800000", "1000"),
    ("retention.bytes", "-1", "1000000"),
    ("cleanup.policy", "delete", "compact,delete"),
    ("taffrail.durability", "sync", "auto"),
    ("taffrail.durability", "auto", "os"),
    ("flush.messages", "1", "9223372036854775807"),
    ("unclean.leader.election.enable", "false", "true"),
    ("producer.id.expiration.ms", "86400000", "1000"),
];

/// Calls `ensure_topic` with both configurations, on topics that have the other one.
#[track_caller]
fn assert_protects_more(key: &str, stronger: &TopicConfig, weaker: &TopicConfig) {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).background_threads(false).open().unwrap();
    log.create_topic("strong", stronger.clone()).unwrap();
    log.create_topic("weak", weaker.clone()).unwrap();
    assert!(log.ensure_topic("strong", stronger.clone()).unwrap().differences.is_empty());
    assert!(!log.ensure_topic("weak", TopicConfig::new()).unwrap().created, "nothing was named");

    let error = log.ensure_topic("weak", stronger.clone()).expect_err(key);
    assert!(matches!(error, Error::InvalidConfig { setting, .. } if setting == key), "{key}: {error}");
    assert!(error.to_string().contains("set_topic_config"), "{error}");
    assert_eq!(log.describe_topic("weak").unwrap().config.settings(), weaker.settings());
    log.set_topic_config("weak", stronger.clone()).unwrap();
    log.ensure_topic("weak", stronger.clone()).unwrap();

    // Each of these policies deletes records that the other one keeps.
    if stronger.get_cleanup_policy().deletes() || !weaker.get_cleanup_policy().deletes() {
        assert!(!log.ensure_topic("strong", weaker.clone()).unwrap().differences.is_empty());
    }
}

#[test]
fn ensure_topic_rejects_a_topic_that_keeps_less_than_was_named() {
    let new = TopicConfig::new;
    assert_protects_more(
        "retention.ms",
        &new().retention(Retention::forever()),
        &new().set("retention.ms", "1000").unwrap(),
    );
    for (key, stronger, weaker) in PROTECTIONS {
        assert_protects_more(key, &new().set(key, stronger).unwrap(), &new().set(key, weaker).unwrap());
    }
    let unsynced = new().set("taffrail.durability", "auto").unwrap();
    assert_protects_more("flush.ms", &new().set("flush.ms", "100").unwrap(), &unsynced);
    let expiring = new().set("retention.ms", "1000").unwrap();
    assert_protects_more("cleanup.policy", &new().set("cleanup.policy", "compact").unwrap(), &expiring);
    let compacted = |key, value| new().set_all([("cleanup.policy", "compact"), (key, value)]).unwrap();
    for key in ["delete.retention.ms", "min.compaction.lag.ms"] {
        assert_protects_more(key, &compacted(key, "86400000"), &compacted(key, "1"));
    }
    let held = |groups: &[&str], bytes| {
        new().retention(Retention::forever().bytes(1 << 20).hold_for_groups(groups.iter().copied(), bytes))
    };
    assert_protects_more("taffrail.hold.groups", &held(&["a", "b"], 9), &held(&["a"], 9));
    assert_protects_more("taffrail.hold.bytes.max", &held(&["a"], 9), &held(&["a"], 8));
}

#[test]
fn ensure_topic_rejects_a_topic_whose_other_settings_defeat_a_named_one() {
    let new = TopicConfig::new;
    let compacted = new().retention(Retention::forever()).set("cleanup.policy", "compact").unwrap();
    let rarely_synced = new().set_all([("taffrail.durability", "sync"), ("taffrail.flush.interval.ms", "60000")]);
    let cases = [
        ("cleanup.policy", compacted, new().retention(Retention::forever())),
        ("flush.ms", rarely_synced.unwrap(), new().set("flush.ms", "10").unwrap()),
    ];
    for (key, existing, requested) in cases {
        let builder = Log::builder("data").storage(MemoryStorage::new(1).shared());
        let log = builder.background_threads(false).open().unwrap();
        log.create_topic("orders", existing).unwrap();
        let error = log.ensure_topic("orders", requested).unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { setting, .. } if setting == key), "{error}");
    }
}

#[test]
fn ensure_topic_rejects_a_topic_with_fewer_replicas_than_were_named() {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).background_threads(false).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    for key in ["replication.factor", "min.insync.replicas"] {
        log.ensure_topic("orders", TopicConfig::new().set(key, "1").unwrap()).unwrap();
        let error = log.ensure_topic("orders", TopicConfig::new().set(key, "2").unwrap()).unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { setting, .. } if setting == key), "{error}");
    }
}
