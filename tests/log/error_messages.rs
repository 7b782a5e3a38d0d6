//! Tests the full text of the errors that a new user is most likely to see.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use taffrail::config::HighWatermarkMode;
use taffrail::partition::TruncateMode;
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Log, Offset, Partition, PartitionConfig, Record, Result, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    handles_report_that_the_log_was_closed,
    slow_consumer_learns_that_it_exceeded_max_poll_interval,
    consumer_that_never_joined_learns_why_it_cannot_commit,
    size_errors_name_the_limit
);

#[track_caller]
fn assert_message<T: Debug>(result: Result<T>, expected: &str) {
    assert_eq!(crate::support::with_slashes(result.unwrap_err()), expected);
}

fn open_log(storage: &MemoryStorage, path: &str) -> Result<Log> {
    Log::builder(path).storage(storage.shared()).background_threads(false).open()
}

fn open_partition(config: PartitionConfig) -> Partition {
    Partition::builder("a-0").storage(MemoryStorage::new(1).shared()).config(config).open().unwrap()
}

#[test]
fn invalid_setting_is_named_once_with_its_unit() {
    let set = |name, value| TopicConfig::new().set(name, value);
    assert_message(
        set("retention.ms", "7d"),
        r#"invalid setting retention.ms: expected a number of milliseconds, or -1 for unlimited, got "7d""#,
    );
    assert_message(
        set("segment.bytes", "1G"),
        r#"invalid setting segment.bytes: expected a number of bytes, got "1G""#,
    );
    assert_message(set("segment.bytes", "5000000000"), "invalid setting segment.bytes: 5000000000 bytes is too large");
    assert_message(
        set("retention.days", "7"),
        r#"unknown topic setting "retention.days"; the closest valid key is retention.ms"#,
    );
}

#[test]
fn high_watermark_is_not_reported_as_the_log_end() {
    let partition = open_partition(PartitionConfig::new().high_watermark_mode(HighWatermarkMode::Manual));
    let mut batch = BatchBuilder::new();
    for _ in 0..2 {
        batch.clear();
        for _ in 0..5 {
            batch.push(&Record::new("v")).unwrap();
        }
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
    partition.advance_high_watermark(Offset(5)).unwrap();
    let uncommitted =
        "cannot delete the records of a-0 before offset 8: only records below the high watermark 5 can be deleted";
    assert_message(partition.delete_records(Offset(8)), uncommitted);
    assert_message(
        partition.delete_records(Offset(11)),
        "offset 11 is out of range for a-0 (log start offset 0, log end offset 10); use an offset in that range (a \
         consumer or reader can `seek`, or set `offset_reset_policy`)",
    );
    assert_message(
        partition.truncate_to(Offset(3), TruncateMode::UncommittedOnly),
        "truncation would remove committed records: the log would end at offset 3, below the high watermark 5",
    );
}

/// Opens each kind of handle. Returns a function that asserts that every handle fails with the given reason for being
/// closed.
fn open_handles(fixture: &ClientFixture) -> impl FnOnce(&str) + use<> {
    let producer = fixture.log.producer().open().unwrap();
    let partition = (!fixture.is_remote()).then(|| fixture.partition("a", 0));
    let mut reader = fixture.log.reader().topics(["a"]).open().unwrap();
    let mut consumer = fixture.member("a").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    let directory = fixture.directory();
    move |reason| {
        let expected = format!("cannot use {directory}: {reason}");
        assert_message(producer.send("a", Record::new("v")), &expected);
        assert_message(reader.try_poll(), &expected);
        assert_message(consumer.try_poll(), &expected);
        if let Some(partition) = partition {
            assert_message(partition.sync(), &format!("cannot use data/a-0: {reason}"));
        }
    }
}

fn handles_report_that_the_log_was_closed(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "a", 1);
    let assert_reason = open_handles(&fixture);
    fixture.log.close().unwrap();
    assert_reason("the log was closed by `Log::close`");
}

#[test]
fn handles_report_that_the_log_was_dropped() {
    let fixture = ClientFixture::with_topic(Mode::Local, "a", 1);
    let assert_reason = open_handles(&fixture);
    drop(fixture);
    assert_reason("the log was closed when the `Log` was dropped; keep the `Log` alive while its handles are in use");
}

#[test]
fn partition_reports_why_it_is_closed() {
    let log = ClientFixture::with_topic(Mode::Local, "a", 1).log;
    let partition = log.raw_partition("a", 0).unwrap();
    assert_message(partition.clone().close(), "cannot close a partition that belongs to a log; close the log instead");
    log.delete_topic("a").unwrap();
    assert_message(partition.sync(), "cannot use data/a-0: the partition was closed because its topic was deleted");

    let partition = open_partition(PartitionConfig::new());
    partition.clone().close().unwrap();
    assert_message(partition.sync(), "cannot use a-0: the partition was closed by `Partition::close`");
}

fn slow_consumer_learns_that_it_exceeded_max_poll_interval(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "a", 1);
    fixture.send("a", 0, 1);
    let mut consumer = fixture.member("a").max_poll_interval(Duration::from_secs(3)).open().unwrap();
    fixture.join_and_drain(&mut consumer);
    let expected = format!(
        "group \"g\" rejected a request from member {}: it was removed because it did not poll within \
         `max_poll_interval` (3s); poll to rejoin, and lower `max_poll_records` or raise the interval",
        consumer.member_id().unwrap()
    );
    fixture.poll_for(&mut [], 5);
    assert_message(consumer.commit(), &expected);
    consumer.seek_to_committed("a").unwrap();
    let mut producer = fixture.log.transactional_producer("t").open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    while fixture.poll(&mut transaction).unwrap().is_empty() {
        fixture.tick();
    }
    fixture.poll_for(&mut [], 5);
    let result = transaction.commit();
    assert!(result.as_ref().is_err_and(|error| error.to_string().ends_with("or raise the interval")), "{result:?}");
}

fn consumer_that_never_joined_learns_why_it_cannot_commit(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "a", 1);
    let offsets = [(("a", 0), Offset(0))];
    let mut member = fixture.member("a").open().unwrap();
    assert_message(
        member.commit_offsets(offsets),
        r#"group "g" rejected a request from this consumer: it has not joined yet; poll first"#,
    );
    fixture.join_and_drain(&mut member);
    let mut manual = fixture.log.consumer("g").assign([("a", 0)]).open().unwrap();
    assert_message(
        manual.commit_offsets(offsets),
        "group \"g\" rejected a request from this consumer: only members can commit while the group has members; \
         subscribe, or use another group",
    );
}

fn size_errors_name_the_limit(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "a", 1);
    let log = &fixture.log;
    log.create_topic("small", TopicConfig::new().segment_bytes(500)).unwrap();
    let producer = log.producer().batch_size(100).buffer_memory(800).open().unwrap();
    assert_message(
        producer.send("small", Record::new(&[0; 1000])),
        "batch of 1070 bytes exceeds the limit of 500 bytes (the lower of `max_message_bytes` and `segment_bytes`)",
    );
    assert_message(
        producer.send("a", Record::new(&[0; 1000])),
        "cannot write 1070 bytes: the producer's `buffer_memory` is limited to 800 bytes",
    );
}

#[test]
fn unexpected_subdirectory_is_reported_with_the_violated_rule() {
    let cases = [
        ("photos", "a partition directory must be named <topic>-<partition>, such as orders-0"),
        ("a-01", "partition index must be below 100000 and have no leading zeros"),
        ("__cluster_metadata-0", "a Kafka broker's metadata log can be read only by `tools::KafkaImport`"),
        ("photos-2024", "it is named like a partition but contains no partition files"),
    ];
    for (name, rule) in cases {
        let storage = MemoryStorage::new(1);
        storage.create_directory(Path::new("data")).unwrap();
        storage.create_directory(&Path::new("data").join(name)).unwrap();
        let expected = format!("cannot use data/{name}: {rule}; move it out of the log directory");
        assert_message(open_log(&storage, "data"), &expected);
    }
}

#[test]
fn misplaced_partition_directory_is_explained() {
    let ClientFixture { log, storage, .. } = ClientFixture::with_topic(Mode::Local, "a", 1);
    let id = log.describe_topic("a").unwrap().id;
    log.close().unwrap();
    assert_message(
        open_log(&storage, "data/a-0"),
        "cannot use data/a-0: it is a partition directory; open its parent with `Log::open`, or open it with \
         `Partition::open`",
    );
    let other = "ASNFZ4mrze_-3LqYdlQyEA";
    storage.set_contents("data/a-0/partition.metadata", format!("version: 0\ntopic_id: {other}").as_bytes()).unwrap();
    assert_message(
        open_log(&storage, "data"),
        &format!("data/a-0 has topic id {other}, but its topic has id {id}; move it out of the log directory"),
    );
}

#[test]
fn fenced_producer_is_only_advised_to_close() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    let mut producer = fixture.log.transactional_producer("a").open().unwrap();
    let transaction = producer.begin().unwrap();
    fixture.log.transactional_producer("a").open().unwrap();
    transaction.send("t", Record::new("v")).unwrap().wait().unwrap_err();
    let message = transaction.send("t", Record::new("v")).unwrap_err().to_string();
    assert!(message.contains("close this producer") && !message.contains("begin"), "{message}");
}
