//! Tests `KafkaImport`, which copies the log directory of a Kafka broker into a new log. The fixture comes from a
//! real broker, and `tests/data/kafka-broker/Workload.java` shows what it contains.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, Retention, TimestampType};
use taffrail::error::LogDirProblem;
use taffrail::record::Batches;
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::tools::{ImportReport, KafkaImport};
use taffrail::types::IsolationLevel;
use taffrail::{
    BatchBuilder, Error, Log, LogBuilder, Offset, ReadOptions, Record, Result, TopicConfig, TopicPartition,
};

use crate::support::clients::{ClientFixture, Mode};
use crate::support::platform::unpack;
use crate::support::sample;
use crate::support::trees::{Tree, snapshot_directory, snapshot_storage};

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/kafka-broker/broker.tar.gz");
const METADATA_SEGMENT: &str = "broker/__cluster_metadata-0/00000000000000000000.log";
const ORDERS_SEGMENT: &str = "broker/orders-0/00000000000000000000.log";
const OFFSETS: &str = "__consumer_offsets";
const TRANSACTIONS: &str = "__transaction_state";
const DAY: Duration = Duration::from_secs(86_400);

/// The contents of the broker's directory, by relative path.
static FILES: LazyLock<Tree> = LazyLock::new(|| {
    let directory = extract();
    let root = directory.path().join("broker");
    snapshot_directory(&root).into_iter().map(|(path, file)| (path.strip_prefix(&root).unwrap().into(), file)).collect()
});

fn extract() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    unpack(ARCHIVE, directory.path());
    directory
}

/// Returns a storage with the broker's files in `root`, except for the paths that contain one of `omitted`.
fn load(root: &str, omitted: &[&str]) -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let root = Path::new(root);
    storage.create_directory(root).unwrap();
    storage.sync_directory(Path::new(".")).unwrap();
    for (path, file) in
        FILES.iter().filter(|(path, _)| !omitted.iter().any(|part| path.to_str().unwrap().contains(part)))
    {
        match file {
            Some(bytes) => storage.set_contents(root.join(path), bytes).unwrap(),
            None => storage.create_directory(&root.join(path)).unwrap(),
        }
    }
    storage.sync_directory(root).unwrap();
    storage
}

/// Returns a clock that starts at the time of the broker's last metadata record.
fn clock() -> Arc<ManualClock> {
    let bytes = FILES[Path::new(METADATA_SEGMENT).strip_prefix("broker").unwrap()].clone().unwrap();
    let batches = Batches::parse(bytes.into(), 0).unwrap();
    Arc::new(ManualClock::at(batches.iter().next_back().unwrap().header().max_timestamp().unwrap()))
}

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    Log::builder(directory).storage(storage.shared()).clock(clock()).background_threads(false).seed(1)
}

fn new_import<'a>(storage: &MemoryStorage, source: &str, target: &str) -> KafkaImport<'a> {
    KafkaImport::new(source, target).storage(storage.shared()).clock(clock()).seed(1)
}

fn import(storage: &MemoryStorage) -> Result<ImportReport> {
    new_import(storage, "broker", "data").run()
}

/// Imports the broker's directory, simulates a power loss, and opens the new log.
fn imported() -> ClientFixture {
    let storage = load("broker", &[]);
    import(&storage).unwrap();
    ClientFixture::open(storage.crash(1), clock())
}

fn values(fixture: &ClientFixture, topic: &str, partition: u32) -> Vec<String> {
    let reader = fixture.log.reader().partitions([(topic, partition)]).isolation_level(IsolationLevel::ReadCommitted);
    fixture.drain_values(&mut reader.open().unwrap())
}

fn config(log: &Log, topic: &str) -> TopicConfig {
    log.describe_topic(topic).unwrap().config
}

fn committed_offsets(log: &Log) -> [u64; 2] {
    ["billing", "shipping"].map(|group| log.describe_group(group).unwrap().offsets[0].committed.offset.0)
}

fn assert_contents(fixture: &ClientFixture) {
    assert_eq!(values(fixture, "orders", 0), ["order-0", "order-2", "order-4", "order-6", "order-8"]);
    assert_eq!(values(fixture, "orders", 1), ["order-5", "order-7", "order-9"]);
    assert_eq!(values(fixture, "profiles", 0), ["profile-4", "profile-5", "profile-6"]);
    assert_eq!(values(fixture, "payments", 0), ["committed"]);
    assert!(values(fixture, "recreated", 0).is_empty());
    assert_eq!(committed_offsets(&fixture.log), [3, 4]);
    assert!(fixture.log.recovery_problems().is_empty() && fixture.log.group_load_errors().is_empty());
}

#[test]
fn merged_segment_is_imported_without_its_source() {
    let storage = load("broker", &[]);
    let merged = storage.contents(ORDERS_SEGMENT).unwrap();
    let batches = Batches::parse(merged.clone(), 1 << 20).unwrap();
    let last = batches.iter().next_back().unwrap();
    let source = format!("orders-0/{:020}.log", last.header().base_offset().0);
    storage.set_contents(format!("broker/{source}"), last.bytes()).unwrap();
    assert!(import(&storage).unwrap().recovery_problems.is_empty());
    assert!(storage.contents(format!("data/{source}")).is_none());
    assert_contents(&ClientFixture::open(storage, clock()));
}

/// After a crash, only an incomplete last batch may be ignored.
#[test]
fn corrupt_header_in_the_metadata_log_fails_the_import() {
    let intact = load("broker", &[".kafka_cleanshutdown"]);
    let batches = Batches::parse(intact.contents(METADATA_SEGMENT).unwrap(), 1 << 20).unwrap();
    let sizes: Vec<_> = batches.iter().map(|batch| batch.header().size()).collect();
    let middle: u64 = sizes[..sizes.len() / 2].iter().sum();
    // The first flip is in the length, and the second in the base offset.
    for (byte, bit) in [(9, 7), (5, 0)] {
        let storage = intact.snapshot();
        storage.flip_bit(METADATA_SEGMENT, middle + byte, bit).unwrap();
        assert!(matches!(import(&storage), Err(Error::CorruptFile { .. })), "byte {byte}");
    }
}

/// Asserts that the group `billing` resumes from its committed offset. The broker left a transaction open with a
/// pending offset for this group, so the group can resume only after that transaction is aborted.
fn assert_billing_resumes(fixture: &ClientFixture) {
    let mut consumer = fixture.log.consumer("billing").subscribe(["orders"]).open().unwrap();
    let records = fixture.poll_for(&mut [&mut consumer], 4).concat();
    let offsets = records.iter().filter(|(partition, _)| partition == "orders-0").map(|(_, offset)| *offset);
    assert_eq!(offsets.collect::<Vec<_>>(), [3, 4]);
}

/// Asserts that the imported internal topics have the same settings as those that a log creates itself.
fn assert_internal_topics_have_default_settings(log: &Log) {
    let native = ClientFixture::with_topic(Mode::Local, "a", 1);
    native.join_and_drain(&mut native.member("a").open().unwrap());
    native.log.transactional_producer("a").open().unwrap();
    for (topic, partitions) in [(OFFSETS, 50), (TRANSACTIONS, 4)] {
        assert_eq!(config(log, topic), config(&native.log, topic).partitions(partitions).to_description());
        assert!(!log.describe_topic(topic).unwrap().imported);
    }
}

#[track_caller]
fn expect_log_dir_problem<T>(result: Result<T>) -> LogDirProblem {
    match result.err() {
        Some(Error::InvalidLogDir { reason, .. }) => reason,
        other => panic!("expected InvalidLogDir, got {other:?}"),
    }
}

/// Appends a record to the broker's metadata log. Its value starts with the frame version (1), the record type and the
/// record version.
fn append_metadata(storage: &MemoryStorage, record_type: u8, version: u8, fields: &[u8]) {
    let segment = storage.contents(METADATA_SEGMENT).unwrap();
    let mut batch = BatchBuilder::new();
    batch.set_base_offset(
        Batches::parse(segment.clone(), 0).unwrap().iter().next_back().unwrap().header().next_offset(),
    );
    batch.push(&Record::new(&[&[1, record_type, version], fields].concat())).unwrap();
    storage.set_contents(METADATA_SEGMENT, &[&segment[..], batch.encode().unwrap()].concat()).unwrap();
}

/// Appends a `ConfigRecord` (type 4) to the broker's metadata log. Its fields are the resource type (2 for a topic),
/// three compact strings and an empty list of tagged fields.
fn append_setting(storage: &MemoryStorage, topic: &str, name: &str, value: &str) {
    let strings = [topic, name, value].map(|text| [&[u8::try_from(text.len() + 1).unwrap()], text.as_bytes()].concat());
    append_metadata(storage, 4, 0, &[vec![2], strings.concat(), vec![0]].concat());
}

#[test]
fn open_suggests_import_and_broker_directory_is_never_modified() {
    let directory = extract();
    let source = directory.path().join("broker");
    let target = directory.path().join("data");
    let before = snapshot_directory(&source);
    let message = Log::open(&source).unwrap_err().to_string();
    assert!(message.contains("belongs to a Kafka broker") && message.contains("KafkaImport"), "{message}");
    assert!(message.contains("feature `tools`"), "{message}");

    let mut updates = Vec::new();
    let report = KafkaImport::new(&source, &target).on_progress(|progress| updates.push(progress)).run().unwrap();
    assert!(report.has_all_records() && report.clean_shutdown, "{report:?}");
    assert!(updates.is_sorted_by_key(|progress| progress.copied_bytes));
    let last = updates.last().unwrap();
    assert_eq!([last.copied_bytes, last.total], [report.copied_bytes; 2]);

    let log = Log::builder(&target).background_threads(false).open().unwrap();
    assert_eq!(log.cluster_id(), "ASNFZ4mrze_-3LqYdlQyEA");
    for topic in &report.topics {
        let original = std::fs::read_to_string(source.join(format!("{}-0/partition.metadata", topic.name))).unwrap();
        assert!(original.contains(&log.describe_topic(&topic.name).unwrap().id.to_string()));
    }
    log.producer().open().unwrap().send("payments", Record::new("new")).unwrap().wait().unwrap();
    log.close().unwrap();
    assert!(snapshot_directory(&source) == before);
}

#[test]
fn settings_are_carried_over_or_reported() {
    // The broker's metadata snapshots are its `.checkpoint` files. If none is omitted, the import starts from the
    // latest snapshot. If the latest is omitted, the import starts from an earlier snapshot. If all are omitted, the
    // import replays the whole metadata log.
    for omitted in [&[][..], &["192-0000000001.checkpoint"], &[".checkpoint"]] {
        let storage = load("broker", omitted);
        let skipped = import(&storage).unwrap().skipped_settings;
        let skipped: Vec<_> = skipped.iter().map(|each| (&*each.topic, &*each.name, each.value.as_deref())).collect();
        assert_eq!(
            skipped,
            [
                ("orders", "segment.jitter.ms", Some("5")),
                ("payments", "retention.ms", None),
                ("recreated", "retention.ms", None)
            ]
        );
        let log = builder(&storage, "data").open().unwrap();
        let base = || TopicConfig::new().retention(Retention::forever()).max_message_bytes(2_000_000);
        assert_eq!(
            config(&log, "orders"),
            base().partitions(3).retention(Retention::forever().age(30 * DAY)).to_description()
        );
        assert_eq!(config(&log, "payments"), base().to_description());
        assert_eq!(config(&log, "recreated"), base().cleanup_policy(CleanupPolicy::CompactAndDelete).to_description());
        assert_eq!(config(&log, "profiles").get_cleanup_policy(), CleanupPolicy::Compact);
        assert_internal_topics_have_default_settings(&log);
    }
}

#[test]
fn flush_limits_are_imported_and_defaults_are_not_reported() {
    let storage = load("broker", &[]);
    append_setting(&storage, "payments", "flush.messages", "1");
    append_setting(&storage, "payments", "preallocate", "false");
    let skipped = import(&storage).unwrap().skipped_settings;
    assert!(skipped.iter().all(|each| each.topic != "payments" || each.name == "retention.ms"), "{skipped:?}");
    assert!(skipped[0].reason.contains("segment.ms"), "{skipped:?}");
    let log = builder(&storage, "data").open().unwrap();
    assert_eq!(config(&log, "payments").partition_config().get_durability(), taffrail::config::Durability::Sync);
}

#[test]
fn unusual_settings_do_not_delete_records() {
    let storage = load("broker", &[]);
    append_setting(&storage, "orders", "cleanup.policy", "");
    append_setting(&storage, "orders", "min.insync.replicas", "2");
    append_setting(&storage, "orders", "message.timestamp.type", "LogAppendTime");
    append_setting(&storage, "profiles", "min.compaction.lag.ms", &i64::MAX.to_string());
    // Type 23 is `BeginTransactionRecord`. This metadata transaction never ends, so the setting that follows must have
    // no effect.
    append_metadata(&storage, 23, 0, &[0]);
    append_setting(&storage, "payments", "retention.ms", "1");
    assert_eq!(import(&storage).unwrap().skipped_settings[0].name, "min.insync.replicas");
    let log = builder(&storage, "data").open().unwrap();
    assert_eq!(config(&log, "orders").partition_config().get_timestamp_type(), TimestampType::LogAppendTime);
    assert_eq!(config(&log, "orders").get_retention(), &Retention::forever());
    assert_eq!(config(&log, "payments").get_retention(), &Retention::forever());
    assert!(config(&log, "profiles").partition_config().get_min_compaction_lag() > 100_000 * DAY);
    log.compact(("profiles", 0)).unwrap();
}

#[test]
fn settings_without_an_effect_are_imported() {
    let storage = load("broker", &[]);
    append_setting(&storage, "profiles", "retention.ms", "31536000000");
    append_setting(&storage, "orders", "message.timestamp.type", "LogAppendTime");
    append_setting(&storage, "orders", "message.timestamp.before.max.ms", "86400000");
    import(&storage).unwrap();
    let log = builder(&storage, "data").open().unwrap();
    assert_eq!(config(&log, "profiles").get_retention().get_age(), Some(365 * DAY));
    let max_before = ("message.timestamp.before.max.ms", DAY.as_millis().to_string());
    assert!(config(&log, "orders").settings().contains(&max_before));
}

#[test]
fn applications_continue_after_the_import() {
    let fixture = imported();
    assert_contents(&fixture);
    let mut producer = fixture.log.transactional_producer("checkout").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("payments", Record::new("new")).unwrap();
    transaction.commit().unwrap();
    assert_billing_resumes(&fixture);
    assert_eq!(values(&fixture, "payments", 0), ["committed", "plain", "new"]);

    fixture.log.producer().open().unwrap().send("recreated", Record::new("new").key("a")).unwrap().wait().unwrap();
    let fetched = fixture.partition("recreated", 0).read(Offset(0), ReadOptions::new()).unwrap();
    let producer_id = fetched.batches().iter().next().unwrap().header().producer_id().unwrap();
    assert!(producer_id.0 >= 1000, "{producer_id:?} is in the broker's block");
}

#[test]
fn open_transaction_times_out_and_default_retention_does_not_apply() {
    let fixture = imported();
    (0..20).for_each(|_| fixture.advance(DAY));
    assert_eq!(values(&fixture, "orders", 0).len(), 5);
    assert_eq!(values(&fixture, "payments", 0), ["committed", "plain"]);
}

#[test]
fn crashed_broker_is_recovered() {
    let storage = load("broker", &[".kafka_cleanshutdown"]);
    // Simulate a crash: the segments end in a partial batch, and an index still has its preallocated size.
    for path in [METADATA_SEGMENT, ORDERS_SEGMENT] {
        let bytes = storage.contents(path).unwrap();
        storage.set_contents(path, &[&bytes[..], &bytes[..65]].concat()).unwrap();
    }
    storage.set_contents(Path::new(ORDERS_SEGMENT).with_extension("index"), &vec![0; 1 << 20]).unwrap();
    let report = import(&storage).unwrap();
    assert!(report.has_all_records() && !report.clean_shutdown && report.copied_bytes < 1 << 20, "{report:?}");
    assert_contents(&ClientFixture::open(storage, clock()));
}

#[test]
fn missing_mismatched_out_of_sync_and_corrupt_partitions_are_reported() {
    let storage = load("broker", &["__consumer_offsets-49", "orders-2"]);
    let payments = import(&storage.snapshot()).unwrap().topics.into_iter().find(|topic| topic.name == "payments");
    // This `PartitionChangeRecord` (type 5) changes the ISR of payments-0 to broker 2.
    append_metadata(&storage, 5, 0, &[&[0; 4][..], &payments.unwrap().id.0, &[1, 0, 5, 2, 0, 0, 0, 2]].concat());
    let other_topic_id = storage.contents("broker/payments-0/partition.metadata").unwrap();
    storage.set_contents("broker/orders-1/partition.metadata", &other_topic_id).unwrap();
    storage.flip_bit(ORDERS_SEGMENT, 70, 0).unwrap();

    let report = import(&storage).unwrap();
    assert_eq!(report.absent_partitions, [(OFFSETS, 49), ("orders", 1), ("orders", 2)].map(TopicPartition::from));
    assert_eq!(report.skipped_directories, ["orders-1"]);
    assert_eq!(report.out_of_sync_partitions, [TopicPartition::from(("payments", 0))]);
    assert_eq!(report.recovery_problems.iter().map(|(name, _)| name.to_string()).collect::<Vec<_>>(), ["orders-0"]);
    let log = builder(&storage, "data").open().unwrap();
    assert_eq!((config(&log, "orders").get_partitions(), committed_offsets(&log)), (3, [3, 4]));
}

#[test]
fn unreadable_metadata_is_rejected_before_anything_is_written() {
    let original = load("broker", &[]);
    let snapshots = original.paths().into_iter().filter(|path| path.extension() == Some("checkpoint".as_ref()));
    let snapshot = snapshots.filter(|path| path.starts_with("broker/__cluster_metadata-0")).max().unwrap();
    let assert_rejected = |damage: &dyn Fn(&MemoryStorage)| {
        let storage = original.snapshot();
        damage(&storage);
        assert!(matches!(import(&storage), Err(Error::CorruptFile { .. })));
        assert!(storage.list(Path::new("data")).is_err());
    };
    for path in [snapshot, PathBuf::from(METADATA_SEGMENT)] {
        let bytes = original.contents(&path).unwrap();
        assert_rejected(&|storage| storage.flip_bit(&path, bytes.len() as u64 - 1, 0).unwrap());
        assert_rejected(&|storage| storage.set_contents(&path, &bytes[..bytes.len() - 1]).unwrap());
    }
    assert_rejected(&|storage| storage.remove(Path::new(METADATA_SEGMENT)).unwrap());
    // A `TopicRecord` (type 2) with an unknown version.
    assert_rejected(&|storage| append_metadata(storage, 2, 99, &[]));
}

#[test]
fn wrong_source_or_target_is_rejected_and_left_unchanged() {
    let storage = load("broker", &[]);
    builder(&storage, "data").open().unwrap().close().unwrap();
    let before = snapshot_storage(&storage);
    let run = |source, target| new_import(&storage, source, target).run();
    for target in ["data", "broker", "broker/new/log"] {
        assert_eq!(expect_log_dir_problem(run("broker", target)), LogDirProblem::InvalidImportTarget);
    }
    assert_eq!(expect_log_dir_problem(run("data", "new")), LogDirProblem::NothingToImport);
    assert!(matches!(run("missing", "new"), Err(Error::Io { .. })));
    assert!(snapshot_storage(&storage) == before);
}

#[test]
fn running_broker_and_concurrent_import_are_detected() {
    let storage = load("broker", &[]);
    let disturbed = new_import(&storage, "broker", "data").on_progress(|progress| {
        if progress.copied_bytes == 0 {
            assert!(matches!(import(&storage), Err(Error::Locked { .. })));
            append_setting(&storage, "orders", "retention.ms", "-1");
        }
    });
    assert_eq!(expect_log_dir_problem(disturbed.run()), LogDirProblem::ChangedDuringImport);
    assert_eq!(expect_log_dir_problem(builder(&storage, "data").open()), LogDirProblem::UnfinishedImport);
    assert!(import(&storage).unwrap().has_all_records());
}

#[test]
fn interrupted_import_is_recognized_and_can_be_repeated() {
    let original = load("broker", &[]);
    let counted = original.snapshot();
    import(&counted).unwrap();
    let operations = counted.operation_count();
    for crash_point in sample((1..4).map(|quarter| operations * quarter / 4).chain(operations - 3..operations)) {
        let crashed = original.snapshot();
        crashed.crash_at(crash_point);
        assert!(import(&crashed).is_err());
        let storage = crashed.crash(crash_point);
        if storage.contents("data/import.taffrail").is_some() {
            assert_eq!(expect_log_dir_problem(builder(&storage, "data").open()), LogDirProblem::UnfinishedImport);
            import(&storage).unwrap();
        } else if storage.list(Path::new("data")).is_err() {
            import(&storage).unwrap();
        }
        assert_contents(&ClientFixture::open(storage, clock()));
    }
}

/// Opening a broker's directory normally fails. If the broker's metadata log is missing, however, the log adopts the
/// topics in place, without copying them.
#[test]
fn internal_topics_imported_by_open_get_the_usual_settings() {
    let storage = load("data", &["__cluster_metadata", "__consumer_offsets-49"]);
    let fixture = ClientFixture::open(storage, clock());
    assert_eq!(fixture.log.absent_partitions(), [TopicPartition::from((OFFSETS, 49))]);
    assert_contents(&fixture);
    assert_internal_topics_have_default_settings(&fixture.log);
    assert_contents(&fixture.reopen());
}

#[test]
fn pending_offsets_are_aborted_if_the_transaction_state_is_absent() {
    let in_place = load("data", &["__cluster_metadata", TRANSACTIONS]);
    let copied = load("broker", &[TRANSACTIONS]);
    import(&copied).unwrap();
    for storage in [in_place, copied] {
        assert_billing_resumes(&ClientFixture::open(storage, clock()));
    }
}
