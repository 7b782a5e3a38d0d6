//! Tests `Log::open_read_only` on a directory that a writer has open. `tests/process/beside_writer.rs`
//! covers a writer in another process.
//!
//! `append_numbers(log, topic, range)` appends one batch per number, with that number as its value and 1,000,000 plus
//! the number as its timestamp. `numbers(range)` returns the same values.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::config::{CleanupPolicy, Durability, Retention};
use taffrail::error::LogDirProblem;
use taffrail::partition::{ReadOnlyPartition, TruncateMode};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::ReadOnlyLog;
use taffrail::types::IsolationLevel;
use taffrail::{BatchBuilder, Error, Log, Offset, ReadOptions, Record, Timestamp, TopicConfig};

use crate::support::clients::ClientFixture;
use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::pipeline::{append_numbers, numbers, read_values};
use crate::support::sample;

/// Returns a log whose topic `t` has three sealed segments of ten records, and an empty active segment.
fn writer(config: TopicConfig) -> ClientFixture {
    let fixture = ClientFixture::standalone(MemoryStorage::new(1));
    fixture.storage.set_time(fixture.clock.wall());
    fixture.log.create_topic("t", config).unwrap();
    for start in [0, 10, 20] {
        append_numbers(&fixture.log, "t", start..start + 10);
        fixture.partition("t", 0).roll().unwrap();
    }
    fixture
}

fn compacted() -> TopicConfig {
    TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)
}

fn open(writer: &ClientFixture) -> ReadOnlyLog {
    Log::builder("data")
        .storage(writer.storage.shared())
        .clock(Arc::clone(&writer.clock) as _)
        .open_read_only()
        .unwrap()
}

/// Reads the remaining committed values, one batch at a time.
#[track_caller]
fn read(partition: &mut ReadOnlyPartition) -> Vec<String> {
    read_values(partition, 1).unwrap()
}

#[test]
fn record_becomes_visible_once_it_is_committed() {
    for (durability, visible) in [(Durability::Sync, 30), (Durability::Os, 31)] {
        let writer = writer(TopicConfig::new().durability(durability));
        let partition = writer.partition("t", 0);
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("30")).unwrap();
        let appended = partition.append(&mut batch).unwrap();
        let mut reader = open(&writer).partition(("t", 0)).unwrap();
        assert_eq!(read(&mut reader), numbers(0..visible));
        assert_eq!(reader.status().unwrap().log_end_offset, Offset(31));
        appended.wait().unwrap();
        assert_eq!(read(&mut reader), numbers(visible..31));
        assert_eq!(reader.offset_for_timestamp(Timestamp(1_000_015)).unwrap(), Some(Offset(15)));
        assert_eq!(reader.offset_for_timestamp(Timestamp(i64::MAX)).unwrap(), None);
    }
}

#[test]
fn open_and_aborted_transactions_are_hidden() {
    let writer = writer(TopicConfig::new());
    let mut reader = open(&writer).partition(("t", 0)).unwrap();
    assert_eq!(read(&mut reader), numbers(0..30));
    let mut producer = writer.log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("aborted")).unwrap().wait().unwrap();
    writer.partition("t", 0).roll().unwrap();
    append_numbers(&writer.log, "t", 30..31);
    assert!(read(&mut reader).is_empty());
    let uncommitted = reader.read(ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted)).unwrap();
    assert_eq!(uncommitted.records().count(), 2);

    reader.seek(Offset(30));
    transaction.abort().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("31")).unwrap();
    transaction.commit().unwrap();
    writer.partition("t", 0).sync().unwrap();
    assert_eq!(read(&mut reader), numbers(30..32));
}

#[test]
fn retention_truncation_and_topic_deletion_are_reported() {
    let writer = writer(TopicConfig::new());
    let mut reader = open(&writer).partition(("t", 0)).unwrap();
    let first = reader.read(ReadOptions::new().max_bytes(1)).unwrap();
    writer.partition("t", 0).delete_records(Offset(15)).unwrap();
    let error = read_values(&mut reader, 1).unwrap_err();
    assert!(matches!(error, Error::OffsetOutOfRange { log_start_offset: Offset(15), .. }), "{error}");
    assert_eq!(first.records().next().unwrap().value_str(), Some("0"));
    reader.seek(Offset(15));
    assert_eq!(read(&mut reader), numbers(15..30));

    writer.partition("t", 0).truncate_to(Offset(25), TruncateMode::Force).unwrap();
    append_numbers(&writer.log, "t", 50..60);
    let error = read_values(&mut reader, 1).unwrap_err();
    assert!(matches!(error, Error::LogTruncation { divergent_offset: Offset(25), .. }), "{error}");
    reader.seek(Offset(25));
    assert_eq!(read(&mut reader), numbers(50..60));

    writer.log.delete_topic("t").unwrap();
    writer.create_topic("t", 1);
    assert!(matches!(reader.status(), Err(Error::UnknownTopic { .. })));
}

#[test]
fn every_intermediate_state_of_a_compaction_is_readable() {
    let original = writer(compacted());
    original.log.close().unwrap();
    for step in sample(0..) {
        let writer = ClientFixture::standalone(original.storage.snapshot());
        writer.storage.kill_at(writer.storage.operation_count() + step);
        let is_complete = writer.log.compact(("t", 0)).is_ok();
        let log = Log::builder("data").storage(writer.storage.kill().shared()).open_read_only().unwrap();
        let values = read_values(&mut log.partition(("t", 0)).unwrap(), 1000).unwrap();
        assert!(values.ends_with(&numbers(20..30)), "step {step}: {values:?}");
        if is_complete {
            return assert_eq!(values.len(), 10);
        }
    }
}

#[test]
fn compaction_or_retention_during_a_read_is_not_an_error() {
    for (step, compacts) in (0..25).flat_map(|step| [(step, false), (step, true)]) {
        let writer = writer(if compacts { compacted() } else { TopicConfig::new() });
        let storage = HookedStorage::new(writer.storage.shared());
        let mut reader =
            Log::builder("data").storage(storage.shared()).open_read_only().unwrap().partition(("t", 0)).unwrap();
        let mut reads = 0..;
        storage.set_non_reentrant_hook(HookPoint::BeforeRead, move |_| match reads.next() == Some(step) {
            true if compacts => _ = writer.log.compact(("t", 0)).unwrap(),
            true => _ = writer.partition("t", 0).delete_records(Offset(20)).unwrap(),
            false => {}
        });
        let offsets: Vec<_> =
            reader.read(ReadOptions::new()).unwrap().records().map(|record| record.offset().0).collect();
        assert!(offsets.ends_with(&(20..30).collect::<Vec<_>>()), "step {step}: {offsets:?}");
    }
}

#[test]
fn corrupt_and_missing_data_is_reported_with_its_offsets() {
    let writer = writer(TopicConfig::new());
    append_numbers(&writer.log, "t", 30..31);
    let segment = |base: u64| format!("data/t-0/{base:020}.log");
    writer.storage.shared().remove(segment(0).as_ref()).unwrap();
    for base in [20, 30] {
        // Byte 65 is in the first record, after the 61-byte batch header.
        writer.storage.flip_bit(segment(base), 65, 0).unwrap();
    }
    let mut reader = open(&writer).partition(("t", 0)).unwrap();
    for expected in [0..10, 20..21, 30..31] {
        let Err(Error::Corrupt { offsets, .. }) = read_values(&mut reader, 1000) else { panic!("{expected:?}") };
        assert_eq!(offsets.start.0..offsets.end.0, expected);
        reader.seek(offsets.end);
    }
    assert!(read(&mut reader).is_empty());
}

#[test]
fn topics_groups_and_lag_match_the_writer_and_nothing_is_written() {
    let writer = writer(TopicConfig::new().partitions(2).retention(Retention::forever().age(Duration::from_secs(600))));
    let log = open(&writer);
    let mut consumer = writer.log.consumer("g").subscribe(["t"]).open().unwrap();
    writer.join_and_drain(&mut consumer);
    for round in 1..=2 {
        append_numbers(&writer.log, "t", 30..35);
        consumer.commit_offsets([(("t", 0), Offset(round * 10))]).unwrap();
        writer.clock.advance(Duration::from_secs(1));
        // Panic if the read-only log writes anything.
        writer.storage.fail_when(|operation| operation.kind.is_mutating().then(|| panic!("{operation:?}")));
        assert_eq!(read(&mut open(&writer).partition(("t", 0)).unwrap())[..30], numbers(0..30));
        let groups = log.list_groups().unwrap();
        let group = log.describe_group("g").unwrap();
        let lag = log.lag("g").unwrap();
        writer.storage.clear_faults();
        assert_eq!((groups, group), (writer.log.list_groups().unwrap(), writer.log.describe_group("g").unwrap()));
        if round == 1 {
            assert_eq!(lag, writer.log.lag("g").unwrap());
        } else {
            let rates = [lag.total.produce_rate, lag.total.consume_rate].map(|rate| rate.unwrap().records.to_string());
            assert_eq!(rates, ["5", "10"]);
        }
    }
    assert_eq!(log.topic("t").unwrap().config, writer.log.describe_topic("t").unwrap().config);
    assert!(matches!(log.lag("other"), Err(Error::UnknownGroup { .. })));
    assert!(matches!(log.partition(("other", 0)), Err(Error::UnknownTopic { .. })));
    assert!(matches!(log.partition(("t", 2)), Err(Error::UnknownPartition { .. })));
}

#[test]
fn wrong_path_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    assert!(matches!(Log::open_read_only(directory.path().join("missing")), Err(Error::Io { .. })));
    assert!(matches!(
        Log::open_read_only(&directory),
        Err(Error::InvalidLogDir { reason: LogDirProblem::NotALog, .. })
    ));
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}

#[test]
fn cluster_node_shows_only_committed_records() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().retention(Retention::forever()));
    append_numbers(&cluster.log(0), "t", 0..5);
    // Wait until the high watermark has been checkpointed.
    cluster.run_for(Duration::from_secs(12));
    let leader = cluster.leader("t", 0);
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("uncommitted")).unwrap();
    // The append is not awaited, because the record stays uncommitted.
    let _ = cluster.log(leader).raw_partition("t", 0).unwrap().append(&mut batch).unwrap();

    let open = |id| Log::builder(DIRECTORY).storage(cluster.storage(id).shared()).open_read_only().unwrap();
    let mut reader = open(leader).partition(("t", 0)).unwrap();
    assert_eq!((read(&mut reader), reader.status().unwrap().log_end_offset), (numbers(0..5), Offset(6)));
    // Only node 0, the voter, stores the topic configs, and it has no replicas. The leader's directory has no metadata,
    // so the topic is known only from its partition directory. That is what `imported` means here.
    assert!(open(leader).topic("t").unwrap().imported);
    assert_eq!(open(0).topic("t").unwrap().config.get_replication_factor(), Some(3));
    assert!(matches!(open(0).partition(("t", 0)), Err(Error::InvalidLogDir { reason: LogDirProblem::NoReplica, .. })));
}
