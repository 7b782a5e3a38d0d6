//! Exports logs to a directory that Kafka formatted, and checks what a broker would find there.
//!
//! The tests read an export by importing it. `tests/interop` checks the same properties with a real broker.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, Durability, Retention};
use taffrail::error::LogDirProblem;
use taffrail::record::{BatchBuilder, Batches, ControlRecord, EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::{ExportReport, KafkaExport, KafkaImport};
use taffrail::types::{IsolationLevel, LeaderEpoch, NodeId, ProducerEpoch, ProducerId, Sequence};
use taffrail::{Error, ErrorKind, Log, LogBuilder, Offset, Record, Result, Timestamp, TopicConfig};

use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::kafka::{BOOTSTRAP_SNAPSHOT, FORMATTED_BROKER};
use crate::support::pipeline::{Pipeline, append_numbers, check_restored, numbers, values_below};
use crate::support::trees::{Tree, snapshot_storage};
use crate::support::{compacted, compacted_history, fault_stride, seeds};

const BROKER: &str = "/broker";
const NOW: Timestamp = Timestamp(2_000_000);

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    let builder = Log::builder(directory).storage(storage.shared()).clock(Arc::new(ManualClock::at(NOW)));
    builder.background_threads(false).disk_reserve_bytes(16 << 10).seed(1)
}

/// Returns a log with the topic `t`.
fn log_with_topic(config: TopicConfig) -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage, DIRECTORY).open().unwrap();
    log.create_topic("t", config).unwrap();
    (storage, log)
}

fn format_broker(storage: &MemoryStorage) {
    for directory in [Path::new(BROKER), &Path::new(BROKER).join("__cluster_metadata-0")] {
        storage.create_directory(directory).unwrap();
        storage.sync_directory(directory.parent().unwrap()).unwrap();
    }
    for (name, bytes) in FORMATTED_BROKER {
        storage.set_contents(Path::new(BROKER).join(name), bytes).unwrap();
    }
}

fn new_export<'a>(storage: &MemoryStorage) -> KafkaExport<'a> {
    KafkaExport::new(DIRECTORY, BROKER).storage(storage.shared()).clock(Arc::new(ManualClock::at(NOW)))
}

fn try_export(storage: &MemoryStorage, followers: &[NodeId]) -> Result<ExportReport> {
    new_export(storage).followers(followers.iter().copied()).run()
}

fn export(storage: &MemoryStorage) -> ExportReport {
    format_broker(storage);
    try_export(storage, &[]).unwrap()
}

/// Returns the files below `directory`, except the lock file.
fn files(storage: &MemoryStorage, directory: &str) -> Tree {
    let mut tree = snapshot_storage(storage);
    tree.retain(|path, _| path.starts_with(directory) && !path.ends_with(".lock"));
    tree
}

/// Asserts that an export fails without changing the broker's directory, and returns the error.
#[track_caller]
fn rejection(storage: &MemoryStorage, followers: &[NodeId]) -> Error {
    let before = files(storage, BROKER);
    let error = try_export(storage, followers).unwrap_err();
    assert!(files(storage, BROKER) == before, "{error}");
    error
}

#[track_caller]
fn log_dir_problem(storage: &MemoryStorage) -> LogDirProblem {
    match rejection(storage, &[NodeId(2)]) {
        Error::InvalidLogDir { reason, .. } => reason,
        other => panic!("{other}"),
    }
}

/// Opens a log that has the broker's state.
fn open_exported(storage: &MemoryStorage) -> Log {
    storage.set_contents("/broker/__cluster_metadata-0/00000000000000000000.log", &[]).unwrap();
    let import = KafkaImport::new(BROKER, "/imported").storage(storage.shared()).seed(1);
    let report = import.clock(Arc::new(ManualClock::at(NOW))).run().unwrap();
    assert!(report.has_all_records(), "{report:?}");
    builder(storage, "/imported").open().unwrap()
}

/// Returns the fields of the bootstrap snapshot's records of one type, without the empty tagged fields.
fn metadata_records(storage: &MemoryStorage, record_type: u8) -> Vec<Vec<u8>> {
    let batches = Batches::parse(storage.contents(Path::new(BROKER).join(BOOTSTRAP_SNAPSHOT)).unwrap(), 0).unwrap();
    let mut next = Offset::ZERO;
    for batch in &batches {
        assert_eq!(std::mem::replace(&mut next, batch.header().next_offset()), batch.header().base_offset());
    }
    assert_eq!(batches.iter().last().unwrap().control(), Some(ControlRecord::SnapshotFooter));
    let records = batches.iter().filter(|batch| !batch.header().is_control()).flat_map(|batch| batch.records());
    records
        .filter_map(|record| Some(record.value()?.strip_prefix(&[1, record_type, 0])?.strip_suffix(&[0])?.to_vec()))
        .collect()
}

fn next_producer_id(storage: &MemoryStorage) -> i64 {
    let [record] = &metadata_records(storage, 15)[..] else { panic!("expected one ProducerIdsRecord") };
    i64::from_be_bytes(record[12..].try_into().unwrap())
}

/// Returns the replicas, the ISR, the leader and the leader epoch of each partition.
fn partition_states(storage: &MemoryStorage) -> Vec<(Vec<i32>, Vec<i32>, i32, i32)> {
    let ints = |bytes: &[u8]| bytes.as_chunks().0.iter().map(|int| i32::from_be_bytes(*int)).collect::<Vec<_>>();
    let parse = |record: Vec<u8>| {
        let mut rest = &record[20..];
        let mut next_array = || {
            let (array, after) = rest[1..].split_at(4 * usize::from(rest[0] - 1));
            rest = after;
            ints(array)
        };
        let replicas = next_array();
        let isr = next_array();
        let _removing_replicas = next_array();
        let _adding_replicas = next_array();
        (replicas, isr, ints(rest)[0], ints(rest)[1])
    };
    metadata_records(storage, 3).into_iter().map(parse).collect()
}

fn settings(storage: &MemoryStorage, topic: &str) -> BTreeMap<String, String> {
    let parse = |record: Vec<u8>| {
        let mut rest = &record[1..];
        let mut next_string = || {
            let (text, after) = rest[1..].split_at(usize::from(rest[0] - 1));
            rest = after;
            String::from_utf8(text.to_vec()).unwrap()
        };
        let resource = next_string();
        let name = next_string();
        let value = next_string();
        (resource == topic).then_some((name, value))
    };
    metadata_records(storage, 4).into_iter().filter_map(parse).collect()
}

/// Appends a record to `t-0` with a producer id that the log has not assigned.
fn append_as(log: &Log, id: i64, is_transactional: bool) {
    let mut batch = BatchBuilder::new();
    batch.set_producer(ProducerId(id), ProducerEpoch(0), Sequence(0));
    batch.set_transactional(is_transactional);
    batch.push(&Record::new("direct").timestamp(NOW)).unwrap();
    log.raw_partition("t", 0).unwrap().append(&mut batch).unwrap().wait().unwrap();
}

#[test]
fn records_keep_their_offsets_and_the_log_is_unchanged() {
    let (storage, log) = log_with_topic(TopicConfig::new().partitions(2).segment_bytes(500));
    log.create_topic("compacted", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    log.create_topic("emptied", TopicConfig::new()).unwrap();
    for topic in ["t", "compacted", "emptied"] {
        append_numbers(&log, topic, 0..30);
    }
    log.delete_records(("t", 0), Offset(10)).unwrap();
    log.delete_records(("emptied", 0), Offset(30)).unwrap();
    log.partition(("compacted", 0)).unwrap().roll().unwrap();
    log.compact(("compacted", 0)).unwrap();
    let id = log.describe_topic("t").unwrap().id;
    log.close().unwrap();

    let before = files(&storage, DIRECTORY);
    format_broker(&storage);
    let mut progress = Vec::new();
    let report =
        new_export(&storage).on_progress(|update| progress.push((update.copied_bytes, update.total))).run().unwrap();
    assert_eq!(progress.last(), Some(&(report.copied_bytes, report.copied_bytes)));
    assert!(files(&storage, DIRECTORY) == before);
    assert!(files(&storage, BROKER).keys().all(|path| path.extension() != Some("taffrail".as_ref())));

    let copy = open_exported(&storage.crash(1));
    assert_eq!(copy.describe_topic("t").unwrap().id, id);
    for (topic, start, values) in [("t", 10, 10..30), ("compacted", 0, 20..30), ("emptied", 30, 30..30)] {
        let partition = copy.partition((topic, 0)).unwrap();
        assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(start), Offset(30)), "{topic}");
        assert_eq!(values_below(&copy, topic, 0, Offset::MAX), numbers(values));
    }
    assert_eq!(copy.partition(("t", 1)).unwrap().log_end_offset(), Offset::ZERO);
}

#[test]
fn kafka_continues_above_all_producer_ids() {
    let (storage, log) = log_with_topic(TopicConfig::new());
    // This producer has an id, but no records.
    let _producer = log.producer().open().unwrap();
    let allocated = storage.kill();
    export(&allocated);
    assert!(next_producer_id(&allocated) >= 1000);

    let (storage, log) = log_with_topic(TopicConfig::new());
    append_as(&log, 77_000, /* is_transactional */ false);
    log.close().unwrap();
    export(&storage);
    assert_eq!(next_producer_id(&storage), 77_001);
}

#[test]
fn kafka_continues_above_all_leader_and_coordinator_epochs() {
    for (leader_epoch, coordinator_epoch) in [(40, 3), (3, 40)] {
        let (storage, log) = log_with_topic(TopicConfig::new());
        let partition = log.raw_partition("t", 0).unwrap();
        partition.begin_leader_epoch(LeaderEpoch(leader_epoch)).unwrap();
        append_as(&log, 5, /* is_transactional */ true);
        let producer_id = ProducerId(5);
        let producer_epoch = ProducerEpoch(1);
        let result = TransactionResult::Committed;
        let marker = EndTxnMarker::new(result, producer_id, producer_epoch, coordinator_epoch, NOW);
        partition.append_marker(&marker, TransactionVersion::V2).unwrap().wait().unwrap();
        log.close().unwrap();
        export(&storage);
        assert_eq!(partition_states(&storage), [(vec![1], vec![1], 1, 41)]);
        let epochs = storage.contents("/broker/t-0/leader-epoch-checkpoint").unwrap();
        assert!(String::from_utf8_lossy(&epochs).contains(&format!("\n{leader_epoch} 0")));
    }
}

#[test]
fn only_a_gap_at_the_end_of_the_log_is_exported_as_an_empty_batch() {
    for seed in seeds() {
        let mut rng = fastrand::Rng::with_seed(seed);
        let storage = MemoryStorage::new(1);
        let clock = Arc::new(ManualClock::at(NOW));
        let log = builder(&storage, DIRECTORY).clock(Arc::clone(&clock) as _).open().unwrap();
        log.create_topic("t", compacted_history::topic_config(&mut rng)).unwrap();
        let partition = log.raw_partition("t", 0).unwrap();
        compacted_history::generate(&partition, &clock, &mut rng);
        let records = compacted::read(&partition, IsolationLevel::ReadCommitted);
        let log_end = partition.log_end_offset();

        let storage = storage.kill();
        let markers = export(&storage).aborted_partitions.len() as u64;
        let mut segments = files(&storage, "/broker/t-0");
        segments.retain(|path, _| path.extension().is_some_and(|extension| extension == "log"));
        let mut end = Offset::ZERO;
        for (index, path) in segments.keys().enumerate() {
            for batch in &compacted::parse_batches(&storage.contents(path).unwrap()) {
                let header = batch.header();
                end = header.next_offset();
                // The broker appends to the last segment, so a fetch returns new records along with the empty batch.
                let ends_log = end == log_end && markers == 0 && index == segments.len() - 1;
                assert!(header.record_count() > 0 || ends_log, "seed {seed}: empty batch below {end} of {log_end}");
                assert!(header.leader_epoch().is_some(), "seed {seed}");
            }
        }
        assert_eq!(end, log_end.plus(markers), "seed {seed}");
        let imported = open_exported(&storage);
        let copy = imported.raw_partition("t", 0).unwrap();
        assert_eq!(copy.log_end_offset(), end, "seed {seed}");
        assert_eq!(compacted::read(&copy, IsolationLevel::ReadCommitted), records, "seed {seed}");
    }
}

#[test]
fn open_transactions_are_aborted_with_their_offsets() {
    let (storage, log) = log_with_topic(TopicConfig::new());
    append_numbers(&log, "t", 0..1);
    let mut consumer = log.consumer("g").assign([("t", 0)]).open().unwrap();
    // After a seek, the consumer stores no start offset.
    consumer.seek(("t", 0), Offset(0)).unwrap();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    assert_eq!(transaction.poll(Duration::ZERO).unwrap().iter().count(), 1);
    transaction.send("t", Record::new("open")).unwrap().wait().unwrap();
    // The second poll sends the offsets of the first.
    transaction.poll(Duration::ZERO).unwrap();
    // No coordinator knows this transaction.
    append_as(&log, 9000, /* is_transactional */ true);

    let storage = storage.kill();
    let report = export(&storage);
    assert_eq!((report.aborted_partitions.len(), report.groups.len()), (1, 0));
    let copy = open_exported(&storage);
    assert_eq!(copy.partition(("t", 0)).unwrap().last_stable_offset(), Offset(5));
    append_numbers(&copy, "t", 1..2);
    assert_eq!(values_below(&copy, "t", 0, Offset::MAX), numbers(0..2));
}

#[test]
fn transaction_whose_marker_was_lost_is_left_out() {
    let (storage, log) = log_with_topic(TopicConfig::new());
    append_as(&log, 5, /* is_transactional */ true);
    append_numbers(&log, "t", 1..2);
    // This marker ends a later transaction, so the marker of the one in epoch 0 must have been lost.
    let producer_id = ProducerId(5);
    let producer_epoch = ProducerEpoch(2);
    let result = TransactionResult::Aborted;
    let marker = EndTxnMarker::new(result, producer_id, producer_epoch, 0, NOW);
    log.raw_partition("t", 0).unwrap().append_marker(&marker, TransactionVersion::V2).unwrap().wait().unwrap();
    log.close().unwrap();
    export(&storage);
    let batches = Batches::parse(storage.contents("/broker/t-0/00000000000000000000.log").unwrap(), 0).unwrap();
    assert_eq!(batches.iter().map(|batch| batch.header().base_offset().0).collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn empty_list_of_topics_is_rejected() {
    let (storage, log) = log_with_topic(TopicConfig::new());
    log.close().unwrap();
    format_broker(&storage);
    let error = new_export(&storage).topics([""; 0]).run().unwrap_err();
    assert!(matches!(error, Error::InvalidConfig { setting: "topics", .. }), "{error}");
}

#[test]
fn corrupt_log_start_checkpoint_is_rejected() {
    let (storage, log) = log_with_topic(TopicConfig::new());
    append_numbers(&log, "t", 0..3);
    log.delete_records(("t", 0), Offset(2)).unwrap();
    log.close().unwrap();
    storage.set_contents(Path::new(DIRECTORY).join("log-start-offset-checkpoint"), b"0\n1\nt 0").unwrap();
    format_broker(&storage);
    let error = rejection(&storage, &[]);
    assert!(matches!(error, Error::CorruptFile { .. }), "{error}");
}

#[test]
fn pipeline_is_consistent_wherever_it_stopped() {
    let storage = MemoryStorage::new(1);
    let hooked = HookedStorage::new(storage.shared());
    let log = builder(&storage, DIRECTORY).storage(hooked.shared()).open().unwrap();
    let mut pipeline = Pipeline::new(&log);
    pipeline.step();
    let states = Arc::new(Mutex::new(Vec::new()));
    let source = storage.clone();
    let captured = Arc::clone(&states);
    hooked.set_non_reentrant_hook(HookPoint::BeforeSync, move |_| captured.lock().unwrap().push(source.snapshot()));
    pipeline.step();
    hooked.clear_hooks();

    let mut counts = Vec::new();
    let mut has_aborted = false;
    let states = states.lock().unwrap();
    for (index, state) in states.iter().enumerate() {
        // Even a short run needs a state with an open transaction, and the last state.
        let remaining = states.len() - 1 - index;
        if has_aborted && !remaining.is_multiple_of(fault_stride()) {
            continue;
        }
        let recovered = check_restored(&builder(&state.snapshot(), DIRECTORY).open().unwrap());
        let report = export(state);
        has_aborted |= !report.aborted_partitions.is_empty();
        let copy = open_exported(state);
        // The coordinator of the copy has not had to end any transaction.
        for (name, end) in &report.end_offsets {
            let partition = copy.partition((&name.topic, name.partition)).unwrap();
            assert_eq!((partition.last_stable_offset(), partition.log_end_offset()), (*end, *end), "{name}");
        }
        assert_eq!(check_restored(&copy), recovered);
        counts.push(recovered);
    }
    counts.dedup();
    assert!(counts == [1, 2] && has_aborted, "{counts:?}");
}

#[test]
fn committed_offsets_move_and_their_retention_restarts() {
    let (storage, log) = log_with_topic(TopicConfig::new());
    log.create_topic("other", TopicConfig::new()).unwrap();
    for (group, topic) in [("billing", "t"), ("audit", "t"), ("audit", "other"), ("unrelated", "other")] {
        append_numbers(&log, topic, 0..2);
        let mut consumer = log.consumer(group).assign([(topic, 0)]).open().unwrap();
        consumer.poll(Duration::ZERO).unwrap();
        consumer.commit().unwrap();
    }
    let expected = log.describe_group("billing").unwrap().offsets;
    let mut member = log.consumer("billing").subscribe(["other"]).open().unwrap();
    member.poll(Duration::ZERO).unwrap();

    let storage = storage.kill();
    format_broker(&storage);
    let later = Timestamp(NOW.0 + 1000);
    let report = new_export(&storage).clock(Arc::new(ManualClock::at(later))).topics(["t"]).run().unwrap();
    assert_eq!((report.topics, report.groups), (vec!["t".to_owned()], vec!["audit".to_owned(), "billing".to_owned()]));

    let copy = open_exported(&storage);
    let billing = copy.describe_group("billing").unwrap();
    assert_eq!((&billing.offsets[0].committed, billing.offsets[0].timestamp), (&expected[0].committed, later));
    assert!(billing.members.is_empty());
    assert_eq!(copy.describe_group("audit").unwrap().offsets.len(), 1);
    assert!(copy.describe_topic("other").is_err() && copy.describe_group("unrelated").is_err());
}

#[test]
fn settings_do_not_depend_on_the_brokers_defaults() {
    let config = TopicConfig::new().retention(Retention::forever()).durability(Durability::Sync);
    let (storage, log) = log_with_topic(config.flush_interval(Duration::from_millis(7)));
    log.create_topic("small", TopicConfig::new().segment_bytes(4096).index_interval_bytes(0)).unwrap();
    append_numbers(&log, "small", 0..10);
    log.set_topic_config(
        "small",
        TopicConfig::new().segment_bytes(4096).index_interval_bytes(0).segment_index_bytes(24),
    )
    .unwrap();
    log.close().unwrap();

    let skipped: Vec<_> = export(&storage).skipped_settings.into_iter().map(|setting| setting.name).collect();
    assert_eq!(skipped, ["segment.bytes", "segment.index.bytes", "taffrail.flush.interval.ms"]);
    for (topic, name, value) in [
        ("t", "retention.ms", "-1"),
        ("t", "retention.bytes", "-1"),
        ("t", "cleanup.policy", "delete"),
        ("t", "flush.messages", "1"),
        ("small", "retention.ms", "-1"),
        ("small", "delete.retention.ms", "4611686018427387903"),
        ("small", "segment.bytes", "1048576"),
        ("small", "segment.index.bytes", "144"),
    ] {
        assert_eq!(settings(&storage, topic)[name], value, "{name} of {topic}");
    }
    assert!(settings(&storage, "t").keys().all(|name| !name.starts_with("taffrail.")));
}

#[test]
fn followers_start_outside_the_isr() {
    let (storage, log) = log_with_topic(TopicConfig::new().partitions(2));
    log.close().unwrap();
    format_broker(&storage);
    for invalid in [[1, 2], [2, 2], [2, u32::MAX]] {
        let error = rejection(&storage, &invalid.map(NodeId));
        assert!(matches!(error, Error::InvalidConfig { setting: "followers", .. }), "{error}");
    }
    try_export(&storage, &[NodeId(2), NodeId(3)]).unwrap();
    assert_eq!(partition_states(&storage), [(vec![1, 2, 3], vec![1], 1, 1), (vec![2, 3, 1], vec![1], 1, 1)]);
    assert_eq!(settings(&storage, "t")["min.insync.replicas"], "2");
}

#[test]
fn state_that_cannot_move_is_rejected() {
    let reject = |config: TopicConfig, change: fn(&MemoryStorage, &Log)| {
        let (storage, log) = log_with_topic(config);
        change(&storage, &log);
        log.close().unwrap();
        format_broker(&storage);
        rejection(&storage, &[])
    };
    let error =
        reject(TopicConfig::new().retention(Retention::forever().bytes(1).hold_for_groups(["g"], 9)), |_, _| {});
    assert!(matches!(error, Error::InvalidConfig { setting: "taffrail.hold.groups", .. }), "{error}");
    let error = reject(TopicConfig::new(), |_, log| append_as(log, i64::MAX, /* is_transactional */ false));
    assert!(matches!(error, Error::InvalidLogDir { reason: LogDirProblem::IdsTooHighToExport, .. }), "{error}");
    let error = reject(TopicConfig::new(), |_, log| {
        log.raw_partition("t", 0).unwrap().begin_leader_epoch(LeaderEpoch(i32::MAX - 1)).unwrap();
        append_numbers(log, "t", 0..1);
    });
    assert!(matches!(error, Error::InvalidLogDir { reason: LogDirProblem::IdsTooHighToExport, .. }), "{error}");
    let error = reject(TopicConfig::new(), |storage, log| {
        append_numbers(log, "t", 0..2);
        storage.flip_bit("/log/t-0/00000000000000000000.log", 65, 0).unwrap();
    });
    assert_eq!(error.kind(), ErrorKind::Corruption, "{error}");
}

#[test]
fn only_a_closed_log_and_an_unused_broker_are_accepted() {
    let (storage, log) = log_with_topic(TopicConfig::new());
    assert!(matches!(rejection(&storage, &[]), Error::Locked { .. }));
    log.close().unwrap();
    assert_eq!(log_dir_problem(&storage), LogDirProblem::InvalidExportTarget);
    format_broker(&storage);

    let started = storage.snapshot();
    started.set_contents("/broker/__cluster_metadata-0/00000000000000000000.log", &[]).unwrap();
    assert_eq!(log_dir_problem(&started), LogDirProblem::InvalidExportTarget);
    let broker_only = storage.snapshot();
    broker_only.remove(&Path::new(BROKER).join(BOOTSTRAP_SNAPSHOT)).unwrap();
    assert_eq!(log_dir_problem(&broker_only), LogDirProblem::InvalidExportTarget);
    try_export(&storage, &[]).unwrap();
    assert_eq!(log_dir_problem(&storage), LogDirProblem::InvalidExportTarget);
}

#[test]
fn interrupted_export_cannot_start_and_can_be_repeated() {
    let (source, log) = log_with_topic(TopicConfig::new().partitions(2).segment_bytes(300));
    append_numbers(&log, "t", 0..10);
    log.close().unwrap();
    format_broker(&source);
    let formatted = files(&source, BROKER);
    let complete = source.snapshot();
    let first = complete.operation_count();
    try_export(&complete, &[]).unwrap();
    let operations = complete.operation_count() - first;
    let expected = files(&complete, BROKER);

    for operation in (0..operations).step_by(fault_stride()) {
        let storage = source.snapshot();
        storage.crash_at(storage.operation_count() + operation);
        // The crash interrupts the export.
        let _ = try_export(&storage, &[]);
        let storage = storage.crash(operation);
        let found = files(&storage, BROKER);
        if found != expected {
            assert!(found == formatted || storage.contents("/broker/meta.properties").is_none(), "at {operation}");
            try_export(&storage, &[]).unwrap();
            assert!(files(&storage, BROKER) == expected, "at {operation}");
        }
    }
}

#[test]
fn only_a_closed_node_with_all_records_is_accepted() {
    let start = || {
        let cluster = TestCluster::builder(3).voters([1]).start();
        cluster.create_topic("t", TopicConfig::new().replication_factor(3));
        append_numbers(&cluster.log(0), "t", 0..5);
        cluster
    };
    let voter_disk = |cluster: &TestCluster| {
        let storage = cluster.storage(1).snapshot();
        format_broker(&storage);
        storage
    };
    let closed_first = start();
    closed_first.stop(1);
    assert_eq!(log_dir_problem(&voter_disk(&closed_first)), LogDirProblem::IncompletePartition);

    let cluster = start();
    cluster.stop(2);
    append_numbers(&cluster.log(0), "t", 5..10);
    assert_eq!(log_dir_problem(&voter_disk(&cluster)), LogDirProblem::NodeNotExportable);
    let epoch = cluster.state("t", 0).leader_epoch;
    for id in [3, 1] {
        // The node is killed next, whether or not it closes without an error.
        let _ = cluster.log(id).close();
        cluster.kill(id);
    }

    let storage = voter_disk(&cluster);
    let error = rejection(&storage, &[]);
    assert!(matches!(error, Error::InvalidConfig { setting: "min.insync.replicas", .. }), "{error}");
    try_export(&storage, &[NodeId(2), NodeId(3)]).unwrap();
    assert!(partition_states(&storage)[0].3 > epoch.0);
    assert_eq!(values_below(&open_exported(&storage), "t", 0, Offset::MAX), numbers(0..10));
}

#[test]
#[cfg(feature = "raft")]
fn node_that_was_cut_off_before_it_was_closed_is_rejected() {
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
    cluster.create_topic("t", TopicConfig::new());
    let node = 1 + cluster.controller() % 3;
    cluster.isolate(node);
    append_numbers(&cluster.log(0), "t", 0..5);
    cluster.stop(node);
    let storage = cluster.storage(node).snapshot();
    format_broker(&storage);
    assert_eq!(log_dir_problem(&storage), LogDirProblem::NodeNotExportable);
}

#[test]
fn partial_backup_is_rejected() {
    let cluster = TestCluster::new(2);
    cluster.create_topic("t", TopicConfig::new().partitions(2).replication_factor(1));
    cluster.log(1).backup_with("/backup", &taffrail::tools::BackupOptions::new().allow_partial(true)).unwrap();
    let storage = cluster.storage(1).snapshot();
    format_broker(&storage);
    let result = KafkaExport::new("/backup", BROKER).storage(storage.shared()).run();
    assert!(matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::IncompletePartition, .. })));
}
