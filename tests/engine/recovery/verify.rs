//! Tests that `Verifier` reports exactly the records that an open `Log` cannot read, and that a repair keeps all other
//! records.
//!
//! A `Damage` deletes a file, empties it, cuts it in half, or flips a bit at a byte position.
//!
//! `storage.snapshot()` returns a copy of the storage as a process crash would leave it. The original stays usable.
//! `reboot(storage)` simulates a power loss in which no write is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, CorruptionPolicy, Durability, Retention};
use taffrail::error::LogDirProblem;
use taffrail::record::{BatchHeader, EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::{Fault, MemoryStorage, OperationKind, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{Problem, ProblemKind, RepairMode, RepairReport, Verifier};
use taffrail::types::{IsolationLevel, ProducerEpoch, ProducerId, Sequence};
use taffrail::{
    BatchBuilder, Error, Log, LogBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp,
    TopicConfig,
};

use crate::support::cluster::TestCluster;
use crate::support::damage::{Damage, files_in, reboot};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::kafka::{copy_fixture, fixture_path};
use crate::support::sample;
use crate::support::trees::snapshot_storage;

const METADATA: &str = "data/__taffrail_metadata-0/00000000000000000000.log";
const ORDERS: &str = "data/orders-0/00000000000000000000.log";
const TOPICS: [&str; 2] = ["orders", "state"];
const NOW: Timestamp = Timestamp(1_700_000_000_000);
/// The kinds of damage that are applied to each file. In a segment, the first three flips hit the first batch's base
/// offset, length and leader epoch. The other two hit later batches.
const DAMAGES: [Damage; 8] = [
    Damage::Delete,
    Damage::Empty,
    Damage::Halve,
    Damage::Flip(7),
    Damage::Flip(10),
    Damage::Flip(15),
    Damage::Flip(111),
    Damage::Flip(200),
];

fn builder(storage: &MemoryStorage) -> LogBuilder {
    Log::builder("data")
        .storage(storage.shared())
        .clock(Arc::new(ManualClock::at(NOW)))
        .background_threads(false)
        .disk_reserve_bytes(4096)
        .seed(1)
}

fn verifier(storage: &MemoryStorage, path: &str) -> Verifier<'static> {
    Verifier::new(path).storage(storage.shared())
}

fn problems(storage: &MemoryStorage) -> Vec<Problem> {
    verifier(storage, "data").verify().unwrap().problems
}

fn repair(storage: &MemoryStorage) -> RepairReport {
    verifier(storage, "data").repair(RepairMode::Write).unwrap()
}

fn config(topic: &str) -> TopicConfig {
    let config = TopicConfig::new().set("index.interval.bytes", "1").unwrap();
    if topic == "state" {
        config.cleanup_policy(CleanupPolicy::Compact)
    } else {
        config.retention(Retention::forever().bytes(1 << 30))
    }
}

fn append(partition: &Partition, mut batch: BatchBuilder, key: u64) {
    let value = format!("value {}", partition.log_end_offset());
    let key = key.to_string();
    batch.push(&Record::new(&value).key(&key).timestamp(NOW)).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

fn append_keys(partition: &Partition, keys: &[u64]) {
    for key in keys {
        append(partition, BatchBuilder::new(), *key);
    }
}

/// Creates a log with one record per batch. `orders` has an aborted record at offset 3, and `state` is compacted.
fn small_log() -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).open().unwrap();
    let [orders, state] = TOPICS.map(|topic| {
        log.create_topic(topic, config(topic)).unwrap();
        log.raw_partition(topic, 0).unwrap()
    });
    append_keys(&orders, &[0, 1, 2]);
    orders.roll().unwrap();
    let producer_id = ProducerId(1 << 40);
    let producer_epoch = ProducerEpoch(0);
    let mut batch = BatchBuilder::new();
    batch.set_producer(producer_id, producer_epoch, Sequence(0));
    batch.set_transactional(true);
    append(&orders, batch, 3);
    let marker = EndTxnMarker::new(TransactionResult::Aborted, producer_id, producer_epoch, 0, NOW);
    orders.append_marker(&marker, TransactionVersion::V1).unwrap().wait().unwrap();
    append_keys(&orders, &[5]);
    orders.roll().unwrap();
    append_keys(&orders, &[6, 7, 8]);
    append_keys(&state, &[0, 1, 2, 3, 3]);
    state.roll().unwrap();
    log.compact(("state", 0)).unwrap();
    append_keys(&state, &[4, 5, 6]);
    (storage, log)
}

fn closed_log() -> MemoryStorage {
    let (storage, log) = small_log();
    log.close().unwrap();
    storage
}

/// Returns the readable records by offset, and the offsets that the partition reports as unreadable.
fn read(partition: &Partition, isolation: IsolationLevel) -> (BTreeMap<u64, String>, BTreeSet<u64>) {
    let mut records = BTreeMap::new();
    let mut offset = partition.log_start_offset();
    let mut lost: BTreeSet<_> =
        partition.recovery().lost_offsets.iter().flat_map(|lost| lost.start.0..lost.end.0).collect();
    while offset < partition.log_end_offset() {
        match partition.try_read(offset, ReadOptions::new().isolation_level(isolation)) {
            Ok(fetched) if fetched.next_offset() <= offset => break,
            Ok(fetched) => {
                records.extend(fetched.records().map(|record| (record.offset().0, record.value_str().unwrap().into())));
                offset = fetched.next_offset();
            }
            Err(Error::Corrupt { offsets, .. }) => {
                lost.extend(offsets.start.0..offsets.end.0);
                offset = offsets.end.max(offset.plus(1));
            }
            Err(error) => panic!("{error}"),
        }
    }
    (records, lost)
}

fn records(log: &Log, topic: &str) -> (BTreeMap<u64, String>, BTreeSet<u64>) {
    read(&log.raw_partition(topic, 0).unwrap(), IsolationLevel::ReadUncommitted)
}

/// Returns the offset and byte range of each batch.
fn batches(bytes: &[u8]) -> Vec<(u64, std::ops::Range<usize>)> {
    let mut batches = Vec::new();
    let mut start = 0;
    while let Ok(header) = BatchHeader::parse(&bytes[start..]) {
        let end = start + usize::try_from(header.size()).unwrap();
        batches.push((header.base_offset().0, start..end));
        start = end;
    }
    batches
}

/// Damages `path` in a copy of `intact`, and checks that exactly the changed batches are lost, both before and after a
/// repair. `expected` has the original records of each topic in `TOPICS`.
fn check_damage(intact: &MemoryStorage, expected: &[BTreeMap<u64, String>], path: &Path, damage: Damage) {
    let storage = intact.snapshot();
    damage.apply(&storage, path);
    let old = intact.contents(path).unwrap();
    let new = storage.contents(path).unwrap_or_default();
    let changed = batches(&old).into_iter().filter(|(_, bytes)| new.get(bytes.clone()) != old.get(bytes.clone()));
    let changed: BTreeSet<_> = changed.map(|(offset, _)| offset).collect();

    let before = snapshot_storage(&storage);
    let found = problems(&storage);
    let plan = verifier(&storage, "data").repair(RepairMode::DryRun).unwrap();
    assert!(snapshot_storage(&storage) == before, "a file was modified");
    assert_eq!((&plan.repaired, &plan.remaining), (&found, &Vec::new()));
    let unrepaired = builder(&storage.snapshot()).corruption_policy(CorruptionPolicy::Tolerate).open();
    if let Err(error) = &unrepaired {
        assert!(path == Path::new(METADATA) && error.to_string().contains("repair") && !found.is_empty(), "{error}");
    }

    let report = repair(&storage);
    assert_eq!((&report.repaired, &report.lost_settings, problems(&storage)), (&found, &plan.lost_settings, vec![]));
    if let Some(originals) = report.originals {
        assert_eq!(storage.contents(originals.join(path.strip_prefix("data").unwrap())).unwrap_or_default(), new);
    }
    let log = builder(&storage).open().unwrap();
    for (topic, all) in TOPICS.into_iter().zip(expected) {
        let directory = format!("data/{topic}-0");
        let mut survivors = all.clone();
        survivors.retain(|offset, _| !(path.starts_with(&directory) && changed.contains(offset)));
        let ranges = found
            .iter()
            .filter(|problem| problem.path.starts_with(&directory))
            .filter_map(|problem| problem.offsets.clone());
        let unreadable: BTreeSet<_> = ranges.flat_map(|offsets| offsets.start.0..offsets.end.0).collect();
        assert!(all.keys().all(|offset| survivors.contains_key(offset) != unreadable.contains(offset)), "{found:?}");
        if let Ok(log) = &unrepaired {
            assert_eq!(records(log, topic), (survivors.clone(), unreadable), "before the repair");
        }
        assert_eq!(records(&log, topic), (survivors, BTreeSet::new()), "after the repair");
        let partition = log.raw_partition(topic, 0).unwrap();
        assert!(partition.recovery().is_intact() && all.keys().all(|offset| *offset < partition.log_end_offset().0));
        assert!(
            topic != "orders" || !read(&partition, IsolationLevel::ReadCommitted).0.contains_key(&3),
            "aborted record"
        );
        append_keys(&partition, &[9]);
        let is_lost = report.lost_settings.iter().any(|lost| lost.topic == topic);
        assert_eq!(log.describe_topic(topic).unwrap().config != config(topic).to_description(), is_lost);
    }
}

/// Runs `check_damage` with each of the `DAMAGES` on every file that `is_selected` accepts.
fn check_every_file(intact: &MemoryStorage, is_selected: fn(&Path) -> bool) {
    assert_eq!(problems(intact), []);
    let log = builder(&intact.snapshot()).open().unwrap();
    let expected = TOPICS.map(|topic| records(&log, topic).0);
    let mut cases = Vec::new();
    for path in files_in(intact, "data").iter().filter(|path| is_selected(path)) {
        cases.extend(DAMAGES.map(|damage| (path.clone(), damage)));
    }
    let mut failures = Vec::new();
    for (path, damage) in sample(cases) {
        let check = std::panic::AssertUnwindSafe(|| check_damage(intact, &expected, &path, damage));
        failures.extend(std::panic::catch_unwind(check).err().map(|_| (path.clone(), damage)));
    }
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn damage_to_any_file_is_reported_and_repaired() {
    check_every_file(&closed_log(), |_| true);
}

#[test]
fn damage_to_a_segment_after_a_kill_is_reported_and_repaired() {
    let (storage, _log) = small_log();
    check_every_file(&storage.kill(), |path| {
        path.extension().is_some_and(|name| name == "log") && path != Path::new(METADATA)
    });
}

#[test]
fn offline_partition_and_deleted_directory_are_repaired() {
    let storage = closed_log();
    Damage::Delete.apply(&storage, ORDERS);
    assert!(builder(&storage).open().unwrap().partition(("orders", 0)).unwrap().is_offline());
    for path in files_in(&storage, "data/state-0") {
        Damage::Delete.apply(&storage, path);
    }
    storage.remove_directory("data/state-0".as_ref()).unwrap();
    let lost: Vec<_> = repair(&storage).repaired.into_iter().filter_map(|problem| problem.offsets).collect();
    assert_eq!((lost, problems(&storage)), (vec![Offset(0)..Offset(3), Offset(0)..Offset(8)], vec![]));
    let log = builder(&storage).open().unwrap();
    assert_eq!(
        (records(&log, "orders").0.len(), log.partition(("state", 0)).unwrap().log_end_offset()),
        (5, Offset(8))
    );
}

#[test]
fn one_flipped_bit_in_the_metadata_loses_no_settings() {
    let intact = closed_log();
    for position in sample((0..intact.contents(METADATA).unwrap().len()).step_by(5)) {
        let storage = intact.snapshot();
        Damage::Flip(position).apply(&storage, METADATA);
        let report = repair(&storage);
        assert!(!report.repaired.is_empty() && report.lost_settings.is_empty(), "byte {position}: {report:?}");
        let log = builder(&storage).open().unwrap();
        assert_eq!(
            TOPICS.map(|topic| log.describe_topic(topic).unwrap().config),
            TOPICS.map(|topic| config(topic).to_description())
        );
    }
}

/// Returns a log in which the metadata batch that reconfigures `orders` is destroyed. The next batch, which
/// reconfigures `state`, is intact.
fn log_with_lost_change() -> MemoryStorage {
    let (storage, log) = small_log();
    for topic in TOPICS {
        log.set_topic_config(topic, config(topic).max_message_bytes(5000)).unwrap();
    }
    log.close().unwrap();
    let mut bytes = storage.contents(METADATA).unwrap().to_vec();
    let (_, lost) = batches(&bytes).into_iter().nth_back(1).unwrap();
    // Keep the header. Without it, nothing shows where the next batch starts.
    bytes[lost][61..].fill(0xff);
    storage.set_contents(METADATA, &bytes).unwrap();
    storage
}

#[test]
fn settings_that_may_be_outdated_are_listed_and_not_applied() {
    let storage = log_with_lost_change();
    let [lost] = &repair(&storage).lost_settings[..] else { panic!("expected one topic") };
    assert_eq!((&*lost.topic, &lost.last_known), ("orders", &Some(config("orders").to_description())));
    assert!(lost.to_string().contains("retention.bytes was last known to be 1073741824"), "{lost}");
    let log = builder(&storage).open().unwrap();
    assert!(log.describe_topic("orders").unwrap().imported);
    assert_eq!(log.describe_topic("state").unwrap().config, config("state").max_message_bytes(5000).to_description());
}

#[test]
fn transaction_that_has_lost_its_marker_ends_after_the_metadata_was_reconstructed() {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).open().unwrap();
    let config = config("orders").durability(Durability::Os);
    log.create_topic("orders", config.clone()).unwrap();
    let mut batch = BatchBuilder::new();
    // The log skips the ids that its partitions have, as it skips many after a restore from a backup.
    batch.set_producer(ProducerId(1 << 40), ProducerEpoch(0), Sequence(0));
    append(&log.raw_partition("orders", 0).unwrap(), batch, 0);
    log.close().unwrap();
    let log = builder(&storage).open().unwrap();
    drop(log.transactional_producer("checkout").open().unwrap());
    log.close().unwrap();
    for path in files_in(&storage, "data/__taffrail_metadata-0") {
        Damage::Delete.apply(&storage, path);
    }
    storage.remove_directory("data/__taffrail_metadata-0".as_ref()).unwrap();
    repair(&storage);

    // The transactional id keeps its producer id, so the log allocates none.
    let log = builder(&storage).open().unwrap();
    log.set_topic_config("orders", config).unwrap();
    let mut producer = log.transactional_producer("checkout").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new("order")).unwrap().wait().unwrap();
    log.partition(("orders", 0)).unwrap().sync().unwrap();
    transaction.commit().unwrap();
    // The next request makes the coordinator complete the transaction.
    drop(producer);
    drop(log.transactional_producer("checkout").open().unwrap());

    for seed in 0..8 {
        let log = builder(&storage.crash(seed)).open().unwrap();
        log.tick();
        let partition = log.raw_partition("orders", 0).unwrap();
        assert_eq!(partition.last_stable_offset(), partition.log_end_offset(), "seed {seed}");
    }
}

#[test]
fn metadata_snapshot_is_recovered() {
    let (intact, log) = small_log();
    // A snapshot is taken after 1,000 metadata entries.
    for bytes in 5000..=6010 {
        log.set_topic_config("state", config("state").max_message_bytes(bytes)).unwrap();
    }
    log.close().unwrap();
    assert_eq!(problems(&intact), []);
    // Each case has the damage and the number of topics whose settings are lost.
    for (damage, lost) in [(Damage::Flip(50), 0), (Damage::Halve, 1), (Damage::Delete, 1)] {
        let storage = intact.snapshot();
        damage.apply(&storage, "data/__taffrail_metadata-0/snapshot.taffrail");
        assert_eq!((repair(&storage).lost_settings.len(), problems(&storage)), (lost, vec![]));
        let log = builder(&storage).open().unwrap();
        assert_eq!(
            log.describe_topic("state").unwrap().config,
            config("state").max_message_bytes(6010).to_description()
        );
        assert_eq!(records(&log, "orders").0.len(), 8);
    }
}

/// A repair first saves copies of the files that it will change (the originals) in a `.repair.*` directory.
#[test]
fn repair_without_space_for_the_originals_leaves_nothing_behind() {
    let storage = closed_log();
    Damage::Flip(111).apply(&storage, ORDERS);
    let storage = reboot(&storage);
    storage.fail_when(|operation| {
        let is_copy = operation.path.to_string_lossy().contains(".repair.") && operation.kind == OperationKind::Write;
        is_copy.then_some(Fault::NoSpace)
    });
    assert!(verifier(&storage, "data").repair(RepairMode::Write).unwrap_err().is_disk_full());
    assert!(storage.list(Path::new("data")).unwrap().iter().all(|entry| !entry.name.starts_with(".repair.")));
    storage.clear_faults();
    assert_eq!(repair(&storage).remaining, []);
}

#[test]
fn interrupted_repair_can_be_repeated() {
    let damaged = log_with_lost_change();
    Damage::Flip(111).apply(&damaged, ORDERS);
    let damaged = reboot(&damaged);
    let counted = damaged.snapshot();
    repair(&counted);
    for operation in sample((0..counted.operation_count()).step_by(3)) {
        let storage = damaged.snapshot();
        storage.crash_at(operation);
        // The crash interrupts the repair.
        let _ = verifier(&storage, "data").repair(RepairMode::Write);
        let storage = storage.crash(operation);
        // The partly repaired log may fail to open.
        let _ = builder(&storage).open();
        assert_eq!(repair(&storage).remaining, [], "operation {operation}");
        let log = builder(&storage).open().unwrap();
        assert_eq!(
            records(&log, "orders").0.into_keys().collect::<Vec<_>>(),
            [0, 2, 3, 5, 6, 7, 8],
            "operation {operation}"
        );
        assert_eq!(
            log.describe_topic("state").unwrap().config,
            config("state").max_message_bytes(5000).to_description()
        );
    }
}

#[test]
fn unmanaged_partition_keeps_its_intact_batches() {
    let open = |storage: &MemoryStorage| {
        let config = PartitionConfig::new().durability(Durability::Os);
        Partition::builder("wal-0").config(config).storage(storage.shared()).open().unwrap()
    };
    let intact = MemoryStorage::new(1);
    let partition = open(&intact);
    append_keys(&partition, &[0, 1, 2]);
    partition.sync().unwrap();
    let intact = reboot(&intact);
    for (file, position, survivors) in [("00000000000000000000.log", 111, 2), ("leader-epoch-checkpoint", 4, 3)] {
        let storage = intact.snapshot();
        Damage::Flip(position).apply(&storage, format!("wal-0/{file}"));
        let report = verifier(&storage, "wal-0").repair(RepairMode::Write).unwrap();
        assert!(report.repaired[0].path.ends_with(file) && report.remaining.is_empty(), "{report:?}");
        assert_eq!(read(&open(&storage), IsolationLevel::ReadUncommitted).0.len(), survivors);
    }
}

#[test]
fn concurrent_changes_are_not_reported_as_problems() {
    // Change the log before the verifier's first read, then before its second read, and so on.
    for moment in 0.. {
        let (storage, log) = small_log();
        let hooked = HookedStorage::new(storage.shared());
        let writer = log.clone();
        let mut reads = 0..;
        hooked.set_non_reentrant_hook(HookPoint::BeforeRead, move |_| {
            if reads.next() == Some(moment) {
                let [orders, state] = TOPICS.map(|topic| writer.raw_partition(topic, 0).unwrap());
                orders.roll().unwrap();
                append_keys(&orders, &[9]);
                orders.delete_records(Offset(6)).unwrap();
                append_keys(&state, &[0, 1]);
                state.roll().unwrap();
                writer.compact(("state", 0)).unwrap();
                if moment % 2 == 0 {
                    writer.delete_topic("state").unwrap();
                    writer.create_topic("state", TopicConfig::new()).unwrap();
                }
            }
        });
        assert_eq!(Verifier::new("data").storage(hooked.shared()).verify().unwrap().problems, [], "read {moment}");
        if log.partition(("orders", 0)).unwrap().log_start_offset() == Offset(0) {
            return assert!(moment > 10);
        }
    }
}

#[test]
fn broker_directory_is_valid_with_preallocated_indexes() {
    let mut progress = Vec::new();
    let report =
        Verifier::new(fixture_path()).decode_records(true).on_progress(|step| progress.push(step)).verify().unwrap();
    assert_eq!((report.problems, report.partitions[0].records), (vec![], 237));
    assert_eq!(progress.last().map(|last| [last.done, last.total]), Some([report.partitions[0].bytes; 2]));

    let directory = tempfile::tempdir().unwrap();
    let partition = copy_fixture(directory.path(), /* with_broker_files */ true);
    for extension in ["index", "timeindex"] {
        let path = partition.join("00000000000000000346").with_extension(extension);
        std::fs::File::options().write(true).open(path).unwrap().set_len(24_000).unwrap();
    }
    assert_eq!(Verifier::new(&partition).verify().unwrap().problems, []);
    std::fs::remove_file(partition.join("00000000000000000251.log")).unwrap();
    assert_eq!(Verifier::new(&partition).verify().unwrap().problems[0].offsets, Some(Offset(251)..Offset(282)));
}

#[test]
fn time_index_entry_may_name_any_offset_of_its_batch() {
    let storage = MemoryStorage::new(1);
    let partition = Partition::builder("wal-0").storage(storage.shared()).open().unwrap();
    for (count, timestamp) in [(40, 100), (3, 200)] {
        let mut batch = BatchBuilder::new();
        for _ in 0..count {
            batch.push(&Record::new("value").timestamp(Timestamp(timestamp))).unwrap();
        }
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
    partition.close().unwrap();
    // The batch with timestamp 200 has the offsets 40 to 42.
    for offset in 39_u32..=43 {
        let entry = [&200_i64.to_be_bytes()[..], &offset.to_be_bytes()].concat();
        storage.set_contents("wal-0/00000000000000000000.timeindex", &entry).unwrap();
        assert_eq!(verifier(&storage, "wal-0").verify().unwrap().problems.is_empty(), (40..=42).contains(&offset));
    }
}

/// Offset indexes, time indexes and the checksums of transaction indexes are never synced.
#[test]
fn healthy_log_verifies_after_a_power_loss() {
    let (running, _log) = small_log();
    for original in [closed_log(), running] {
        for seed in 0..24 {
            let storage = original.snapshot().crash(seed);
            assert_eq!(problems(&storage), [], "seed {seed}");
            let log = builder(&storage).open().unwrap();
            assert_eq!(problems(&storage), [], "seed {seed}, recovered");
            log.close().unwrap();
            assert_eq!(problems(&storage), [], "seed {seed}, closed");
        }
    }
}

#[test]
fn index_written_after_a_reboot_is_checked() {
    let storage = reboot(&closed_log());
    let log = builder(&storage).open().unwrap();
    let orders = log.raw_partition("orders", 0).unwrap();
    orders.roll().unwrap();
    append_keys(&orders, &[9, 10]);
    log.close().unwrap();
    builder(&storage).open().unwrap().close().unwrap();
    let path = Path::new("data/orders-0/00000000000000000009.timeindex");
    Damage::Flip(7).apply(&storage, path);
    assert_eq!(problems(&storage)[0].path, path);
}

#[test]
fn hidden_directories_are_ignored() {
    for storage in [MemoryStorage::new(1), closed_log()] {
        for directory in ["data", "data/.snapshot", "data/.Trash-1000"] {
            storage.create_directory(directory.as_ref()).unwrap();
        }
        assert!(
            builder(&storage)
                .open()
                .unwrap()
                .list_topics()
                .unwrap()
                .iter()
                .all(|topic| TOPICS.contains(&topic.as_str()))
        );
        assert_eq!(problems(&storage), []);
    }
}

#[test]
fn wrong_paths_and_open_logs_are_rejected() {
    let (storage, _log) = small_log();
    storage.create_directory("empty".as_ref()).unwrap();
    let before = snapshot_storage(&storage);
    let error = |path| verifier(&storage, path).repair(RepairMode::Write).unwrap_err();
    assert!(matches!(error("missing"), Error::Io { .. }));
    assert!(matches!(error("empty"), Error::InvalidLogDir { reason: LogDirProblem::NoPartitions, .. }));
    assert!(matches!(error("data"), Error::Locked { .. }));
    assert!(matches!(error("data/orders-0"), Error::InvalidLogDir { reason: LogDirProblem::PartitionOfLog, .. }));
    assert!(snapshot_storage(&storage) == before);
}

#[test]
fn repair_of_a_cluster_node_never_discards_data() {
    let cluster = TestCluster::new(1);
    cluster.create_topic("orders", TopicConfig::new());
    cluster.log(1).producer().open().unwrap().send("orders", Record::new("value")).unwrap().wait().unwrap();
    // Returns the kind of the first problem that the repair leaves unrepaired, if any.
    let damage_and_repair = |storage: &MemoryStorage, file: &str, damage: Damage| {
        let path = storage.paths().into_iter().find(|path| path.ends_with(&file["data/".len()..])).unwrap();
        let root = path.ancestors().nth(2).unwrap().to_str().unwrap();
        assert_eq!(verifier(storage, root).verify().unwrap().problems, []);
        damage.apply(storage, &path);
        let remaining = verifier(storage, root).repair(RepairMode::Write).unwrap().remaining;
        remaining.first().map(|problem| problem.kind)
    };
    // Node 1 has the replica, and node 0 has the metadata log.
    cluster.stop(1);
    cluster.stop(0);
    assert_eq!(damage_and_repair(&cluster.storage(1).snapshot(), ORDERS, Damage::Halve), Some(ProblemKind::Records));
    assert_eq!(damage_and_repair(&cluster.storage(0).snapshot(), METADATA, Damage::Halve), Some(ProblemKind::Metadata));
    assert_eq!(damage_and_repair(&cluster.storage(0), METADATA, Damage::Flip(200)), None);
    cluster.restart(0);
    cluster.restart(1);
    cluster.run_until("the replica is loaded", || cluster.log(1).partition(("orders", 0)).is_ok());
    assert_eq!(cluster.values(1, "orders", 0), ["value"]);
}
