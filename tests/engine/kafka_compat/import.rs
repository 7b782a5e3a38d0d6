//! Tests that a log imports (adopts in place) partition directories that are missing from its cluster metadata: a Kafka
//! broker's topics and unmanaged partitions.
//!
//! The Kafka fixture has log end offset 354 and leader epoch 6. `copy_fixture(to, true)` copies it together with the
//! broker's checkpoints and clean-shutdown file. `copy_fixture(to, false)` copies only the partition directory.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{Durability, Retention};
use taffrail::error::LogDirProblem;
use taffrail::partition::ReadLimit;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::types::LeaderEpoch;
use taffrail::{
    BatchBuilder, Error, Log, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp, TopicConfig,
};

use crate::support::kafka::{check_content, check_epochs, check_timestamps, copy_fixture};
use crate::support::trees::{snapshot_directory, snapshot_storage};
use crate::support::{fault_stride, sample, seeds};

const CLUSTER: &str = "ASNFZ4mrze_-3LqYdlQyEA";
const OTHER_CLUSTER: &str = "AAECAwQFBgcICQoLDA0ODw";
/// A timestamp centuries after the newest record.
const FAR_FUTURE: Timestamp = Timestamp(20_000_000_000_000);

fn open_in_far_future(path: &Path) -> (Log, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock::at(FAR_FUTURE));
    let builder = Log::builder(path).clock(Arc::clone(&clock) as Arc<_>).background_threads(false).seed(1);
    (builder.open().unwrap(), clock)
}

/// Advances the clock far enough to run every scheduled task.
fn run_maintenance(log: &Log, clock: &ManualClock) {
    for _ in 0..5 {
        clock.advance(Duration::from_secs(86_400));
        log.tick();
    }
}

fn append(partition: &Partition, value: &str) -> Offset {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).key("later")).unwrap();
    let appended = partition.append(&mut batch).unwrap();
    let offset = appended.offsets.start;
    appended.wait().unwrap();
    offset
}

/// Returns the topic id from the partition's `partition.metadata`.
fn read_topic_id(partition: &Path) -> String {
    let text = std::fs::read_to_string(partition.join("partition.metadata")).unwrap();
    text.trim().rsplit(' ').next().unwrap().to_owned()
}

#[test]
fn imported_topic_is_retained_until_configured() {
    let directory = tempfile::tempdir().unwrap();
    let path = copy_fixture(directory.path(), /* with_broker_files */ true);
    let (log, clock) = open_in_far_future(directory.path());
    assert_eq!(log.list_topics().unwrap(), ["orders"]);
    let description = log.describe_topic("orders").unwrap();
    assert!(description.imported && description.partitions.len() == 1);
    assert_eq!(description.id.to_string(), read_topic_id(&path));
    let partition = log.raw_partition("orders", 0).unwrap();
    check_content(&partition);
    check_timestamps(&partition);
    run_maintenance(&log, &clock);
    check_content(&partition);
    assert_eq!(append(&partition, "one"), Offset(354));
    run_maintenance(&log, &clock);
    assert_eq!(partition.log_start_offset(), Offset(0), "retention must not apply to an imported topic");
    assert!(
        matches!(log.compact(("orders", 0)), Err(Error::CleanupPolicyMismatch { .. })),
        "an imported topic must not be compacted"
    );
    assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(0), Offset(355)));
    log.close().unwrap();

    let (log, clock) = open_in_far_future(directory.path());
    let reloaded = log.describe_topic("orders").unwrap();
    assert!(reloaded.imported && reloaded.id == description.id);
    let partition = log.partition(("orders", 0)).unwrap();
    assert!(partition.recovery().clean_shutdown && !partition.recovery().imported);
    assert_eq!(partition.leader_epoch(), LeaderEpoch(6), "clean shutdowns must preserve the leader epoch");
    run_maintenance(&log, &clock);
    assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(0), Offset(355)));
    let hour = Retention::forever().age(Duration::from_secs(3600));
    log.set_topic_config("orders", reloaded.config.retention(hour)).unwrap();
    assert!(!log.describe_topic("orders").unwrap().imported);
    run_maintenance(&log, &clock);
    assert!(partition.log_start_offset() > Offset(0), "retention must apply once configured");
    log.close().unwrap();
    let (log, _) = open_in_far_future(directory.path());
    assert!(!log.describe_topic("orders").unwrap().imported, "the cleared flag must persist");
}

/// With the broker's clean-shutdown file, no verification is needed and the leader epoch is unchanged.
#[test]
fn broker_clean_shutdown_file_is_honored() {
    let directory = tempfile::tempdir().unwrap();
    copy_fixture(directory.path(), /* with_broker_files */ true);
    let (log, _) = open_in_far_future(directory.path());
    let partition = log.raw_partition("orders", 0).unwrap();
    assert!(partition.recovery().clean_shutdown && partition.recovery().imported);
    assert_eq!(partition.leader_epoch(), LeaderEpoch(6));
    check_content(&partition);
    check_epochs(&partition);
}

#[test]
fn crashed_broker_topic_is_recovered() {
    let directory = tempfile::tempdir().unwrap();
    copy_fixture(directory.path(), /* with_broker_files */ true);
    std::fs::remove_file(directory.path().join(".kafka_cleanshutdown")).unwrap();
    let (log, _) = open_in_far_future(directory.path());
    let partition = log.raw_partition("orders", 0).unwrap();
    assert!(
        !partition.recovery().clean_shutdown
            && partition.recovery().imported
            && partition.recovery().truncated_tail.is_none()
    );
    assert_eq!(partition.leader_epoch(), LeaderEpoch(7));
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(6)), Some((LeaderEpoch(6), Offset(354))));
    check_content(&partition);
    check_timestamps(&partition);
}

fn write_meta_properties(directory: &Path, cluster: &str) {
    let text = format!("#\n#Mon Nov 30 10:00:00 UTC 2026\nnode.id=3\nversion=1\ncluster.id={cluster}\n");
    std::fs::write(directory.join("meta.properties"), text).unwrap();
}

#[test]
fn broker_cluster_id_is_preserved() {
    let directory = tempfile::tempdir().unwrap();
    copy_fixture(directory.path(), /* with_broker_files */ true);
    write_meta_properties(directory.path(), CLUSTER);
    let properties = std::fs::read(directory.path().join("meta.properties")).unwrap();
    for _ in 0..2 {
        let log = Log::builder(directory.path()).cluster_id(CLUSTER).open().unwrap();
        assert_eq!(log.cluster_id(), CLUSTER);
        log.close().unwrap();
    }
    assert_eq!(std::fs::read(directory.path().join("meta.properties")).unwrap(), properties);
}

/// The directory must stay unmodified whether it comes straight from a broker, a clean shutdown or a crash.
#[test]
fn directory_of_another_cluster_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    copy_fixture(directory.path(), /* with_broker_files */ true);
    write_meta_properties(directory.path(), CLUSTER);
    let clean_shutdown_file = directory.path().join(".kafka_cleanshutdown");
    std::fs::write(&clean_shutdown_file, "").unwrap();
    let assert_rejected = |context: &str| {
        let before = snapshot_directory(directory.path());
        let error = Log::builder(directory.path()).cluster_id(OTHER_CLUSTER).open().unwrap_err();
        assert!(
            matches!(&error, Error::InconsistentClusterId { path, found, expected, .. }
                if path == directory.path() && found.contains(CLUSTER) && expected.contains(OTHER_CLUSTER)),
            "{error}"
        );
        assert!(snapshot_directory(directory.path()) == before, "{context}: the directory was modified");
    };
    assert_rejected("broker directory");
    Log::open(directory.path()).unwrap().close().unwrap();
    assert!(clean_shutdown_file.exists());
    assert_rejected("after clean shutdown");
    std::fs::remove_file(&clean_shutdown_file).unwrap();
    assert_rejected("after crash");
}

/// The metadata log also records the cluster id, so a wrong id is detected even if `meta.properties` is missing.
#[test]
fn cluster_id_is_checked_without_meta_properties() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(directory.path()).unwrap();
    let cluster = log.cluster_id();
    log.close().unwrap();
    std::fs::remove_file(directory.path().join("meta.properties")).unwrap();
    let error = Log::builder(directory.path()).cluster_id(OTHER_CLUSTER).open().unwrap_err();
    assert!(matches!(&error, Error::InconsistentClusterId { found, .. } if found.contains(&cluster)), "{error}");
    assert!(!directory.path().join("meta.properties").exists());
    assert!(directory.path().join(".kafka_cleanshutdown").exists(), "the clean-shutdown file must remain");
    let log = Log::builder(directory.path()).cluster_id(cluster.clone()).open().unwrap();
    assert_eq!(log.cluster_id(), cluster);
}

const CHECKPOINTS: [&str; 3] =
    ["recovery-point-offset-checkpoint", "log-start-offset-checkpoint", "replication-offset-checkpoint"];

fn open_log(storage: &MemoryStorage) -> taffrail::Result<Log> {
    Log::builder("data").storage(storage.shared()).background_threads(false).seed(1).open()
}

fn values(partition: &Partition) -> Vec<String> {
    let mut values = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.log_end_offset() {
        let fetched = partition.try_read(offset, ReadOptions::new().up_to(ReadLimit::LogEnd)).unwrap();
        values.extend(fetched.records().map(|record| record.value_str().unwrap().to_owned()));
        offset = fetched.next_offset();
    }
    values
}

/// Returns storage in which `orders-0` was opened without a log and left with offsets 7 to 9.
///
/// If `created_by_log` is set, a `Log` creates the topic and writes the first 6 records, so that the log's checkpoints
/// are stale after the unmanaged use. If `closed_cleanly` is set, the unmanaged partition is closed before the
/// process is killed.
fn storage_after_unmanaged_use(created_by_log: bool, closed_cleanly: bool) -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    if created_by_log {
        let log = open_log(&storage).unwrap();
        log.create_topic("orders", TopicConfig::new().durability(Durability::Sync)).unwrap();
        let partition = log.raw_partition("orders", 0).unwrap();
        for offset in 0..6 {
            append(&partition, &offset.to_string());
        }
        log.close().unwrap();
    }
    let config = PartitionConfig::new().durability(Durability::Sync).segment_bytes(300);
    let unmanaged = Partition::builder("data/orders-0").config(config).storage(storage.shared()).open().unwrap();
    for offset in unmanaged.log_end_offset().0..10 {
        append(&unmanaged, &offset.to_string());
    }
    unmanaged.delete_records(Offset(7)).unwrap();
    if closed_cleanly {
        unmanaged.close().unwrap();
    } else {
        std::mem::forget(unmanaged);
    }
    storage.kill()
}

/// Returns the names of the files in `orders-0` that only an unmanaged partition keeps in its own directory.
fn unmanaged_files(storage: &MemoryStorage) -> Vec<String> {
    let names = [".lock", ".kafka_cleanshutdown"].into_iter().chain(CHECKPOINTS);
    let names = names.filter(|name| storage.contents(format!("data/orders-0/{name}")).is_some());
    names.map(str::to_owned).collect()
}

/// Asserts that a log imports the partition that `storage_after_unmanaged_use` left, and can append to it and reopen
/// it.
fn assert_imported(storage: &MemoryStorage, context: &str) {
    let log = open_log(storage).unwrap_or_else(|error| panic!("{context}: {error}"));
    let partition = log.raw_partition("orders", 0).unwrap();
    assert_eq!(values(&partition), ["7", "8", "9"], "{context}");
    assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(7), Offset(10)), "{context}");
    assert_eq!(unmanaged_files(storage), Vec::<String>::new(), "{context}");
    assert_eq!(append(&partition, "10"), Offset(10), "{context}");
    log.close().unwrap_or_else(|error| panic!("{context}: {error}"));
    let log = open_log(storage).unwrap_or_else(|error| panic!("{context}: {error}"));
    let partition = log.raw_partition("orders", 0).unwrap();
    assert_eq!(values(&partition), ["7", "8", "9", "10"], "{context}: after reopening from the log's checkpoints");
}

/// Simulates a power loss at every storage operation of the `open` call that imports the partition.
fn check_import_at_every_crash_point(created_by_log: bool, closed_cleanly: bool) {
    let before = storage_after_unmanaged_use(created_by_log, closed_cleanly);
    assert!(unmanaged_files(&before).contains(&".lock".to_owned()) && unmanaged_files(&before).len() >= 2);
    let uninterrupted = before.snapshot();
    let log = open_log(&uninterrupted).unwrap();
    let recovered_cleanly = log.partition(("orders", 0)).unwrap().recovery().clean_shutdown;
    assert_eq!(recovered_cleanly, closed_cleanly, "the partition's own clean-shutdown file must be honored");
    drop(log);
    let operations = {
        let counted = before.snapshot();
        std::mem::forget(open_log(&counted).unwrap());
        counted.operation_count()
    };
    assert_imported(&before.snapshot(), "no crash");
    // Use 4, 8 or 16 seeds per crash point, depending on the scale.
    let seeds = 1.max(seeds().end.min(4 * seeds().end / 200 + 4)).min(16);
    for crash_point in (0..operations).step_by(fault_stride()) {
        let crashed = before.snapshot();
        crashed.crash_at(crash_point);
        let result = open_log(&crashed);
        assert!(result.is_err(), "open succeeded despite power loss at operation {crash_point}");
        for seed in 0..seeds {
            let survivor = crashed.crash(seed);
            let context = format!(
                "created by log: {created_by_log}, clean: {closed_cleanly}, crash at {crash_point} of {operations}, \
                 seed {seed}"
            );
            let names = unmanaged_files(&survivor);
            assert!(names.is_empty() || names[0] == ".lock", "{context}: the lock file was removed before {names:?}");
            assert_imported(&survivor, &context);
        }
    }
}

#[test]
fn closed_unmanaged_partition_is_imported() {
    let closed_cleanly = true;
    for created_by_log in sample([true, false]) {
        check_import_at_every_crash_point(created_by_log, closed_cleanly);
    }
}

#[test]
fn crashed_unmanaged_partition_is_imported() {
    let closed_cleanly = false;
    for created_by_log in sample([true, false]) {
        check_import_at_every_crash_point(created_by_log, closed_cleanly);
    }
}

#[test]
fn open_unmanaged_partition_blocks_log_open() {
    let storage = storage_after_unmanaged_use(/* created_by_log */ true, /* closed_cleanly */ true);
    let unmanaged = Partition::builder("data/orders-0").storage(storage.shared()).open().unwrap();
    let before = snapshot_storage(&storage);
    let error = open_log(&storage).unwrap_err();
    assert!(matches!(&error, Error::Locked { path, .. } if path.ends_with(".lock")), "{error}");
    let changed: Vec<_> =
        snapshot_storage(&storage).into_iter().filter(|(path, bytes)| before.get(path) != Some(bytes)).collect();
    assert!(changed.is_empty(), "{changed:?}");
    unmanaged.close().unwrap();
    assert_imported(&storage, "afterwards");
}

fn create_log(path: &Path) {
    let log = Log::open(path).unwrap();
    log.create_topic("orders", TopicConfig::new().partitions(2)).unwrap();
    log.create_topic("bills", TopicConfig::new()).unwrap();
    for index in 0..2 {
        append(&log.raw_partition("orders", index).unwrap(), "value");
    }
    log.close().unwrap();
}

/// A numeric suffix does not make a directory a partition: `photos-20231` must not create thousands of partitions.
#[test]
fn non_partition_directory_is_left_intact() {
    for name in ["photos-20231", "backup-3", "orders-00", "orders-007", "orders-100000"] {
        for is_new in [true, false] {
            let temp_dir = tempfile::tempdir().unwrap();
            let path = temp_dir.path().join("data");
            if is_new {
                std::fs::create_dir(&path).unwrap();
            } else {
                create_log(&path);
            }
            std::fs::create_dir(path.join(name)).unwrap();
            std::fs::write(path.join(name).join("letter.txt"), "dear").unwrap();
            let before = is_new.then(|| snapshot_directory(&path));
            match Log::open(&path) {
                Ok(log) => assert!(!is_new && log.list_topics().unwrap() == ["bills", "orders"]),
                Err(error) => assert!(is_new && error.to_string().contains(name), "{error}"),
            }
            assert_eq!(std::fs::read(path.join(name).join("letter.txt")).unwrap(), b"dear");
            if let Some(before) = before {
                assert_eq!(snapshot_directory(&path), before);
            }
            std::fs::remove_dir_all(path.join(name)).unwrap();
            let log = Log::open(&path).unwrap();
            assert_eq!(log.list_topics().unwrap().len(), if is_new { 0 } else { 2 });
        }
    }
}

/// Partitions copied in after the first import must not be ignored.
#[test]
fn additional_partitions_of_existing_topic_are_imported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let from = temp_dir.path().join("from");
    let to = temp_dir.path().join("to");
    create_log(&from);
    std::fs::create_dir(&to).unwrap();
    std::fs::rename(from.join("orders-0"), to.join("orders-0")).unwrap();
    Log::open(&to).unwrap().close().unwrap();
    std::fs::rename(from.join("orders-1"), to.join("orders-1")).unwrap();
    let log = Log::open(&to).unwrap();
    let description = log.describe_topic("orders").unwrap();
    assert!(description.imported);
    let ends: Vec<_> = description.partitions.iter().map(|stats| stats.log_end_offset.0).collect();
    assert_eq!(ends, [1, 1]);
    log.close().unwrap();
    // A partition with another topic id is rejected, and the error names it.
    std::fs::rename(from.join("bills-0"), to.join("orders-2")).unwrap();
    let error = Log::open(&to).unwrap_err();
    assert!(matches!(&error, Error::InconsistentTopicId { path, .. } if path.ends_with("orders-2")), "{error}");
    std::fs::remove_dir_all(to.join("orders-2")).unwrap();
    assert_eq!(Log::open(&to).unwrap().describe_topic("orders").unwrap().partitions.len(), 2);
}

/// A rejected import must not reach the metadata log, or every later open would require its directories.
#[test]
fn import_rejects_mixed_topic_ids() {
    let temp_dir = tempfile::tempdir().unwrap();
    let from = temp_dir.path().join("from");
    let to = temp_dir.path().join("to");
    create_log(&from);
    std::fs::create_dir(&to).unwrap();
    std::fs::rename(from.join("orders-0"), to.join("mixed-0")).unwrap();
    std::fs::rename(from.join("bills-0"), to.join("mixed-1")).unwrap();
    assert!(matches!(Log::open(&to), Err(Error::InconsistentTopicId { .. })));
    std::fs::remove_dir_all(to.join("mixed-0")).unwrap();
    std::fs::remove_dir_all(to.join("mixed-1")).unwrap();
    assert!(Log::open(&to).unwrap().list_topics().unwrap().is_empty());
}

#[test]
fn conflicting_path_is_reported_before_metadata_changes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    create_log(&path);
    let log = Log::open(&path).unwrap();
    std::fs::write(path.join("files-1"), "not a directory").unwrap();
    std::fs::create_dir(path.join("orders-3")).unwrap();
    std::fs::copy(path.join("bills-0/partition.metadata"), path.join("orders-3/partition.metadata")).unwrap();
    let is_conflict = |error: &Error, name: &str| match error {
        Error::InvalidLogDir { path, reason: LogDirProblem::PathExists, .. } => path.ends_with(name),
        _ => false,
    };
    let error = log.create_topic("files", TopicConfig::new().partitions(2)).unwrap_err();
    assert!(is_conflict(&error, "files-1"), "{error}");
    let error = log.ensure_topic("files", TopicConfig::new().partitions(2)).unwrap_err();
    assert!(is_conflict(&error, "files-1"), "{error}");
    let error = log.increase_partitions_to("orders", 4).unwrap_err();
    assert!(is_conflict(&error, "orders-3"), "{error}");
    assert_eq!(log.list_topics().unwrap(), ["bills", "orders"]);
    assert_eq!(log.increase_partitions_to("orders", 3).unwrap().previous_count, 2);
    log.close().unwrap();
    std::fs::remove_dir_all(path.join("orders-3")).unwrap();
    assert_eq!(Log::open(&path).unwrap().list_topics().unwrap(), ["bills", "orders"]);
}

/// The directory of a deleted topic stays if it has an unknown subdirectory, but is not imported as a topic.
#[test]
fn deleted_topic_leftovers_do_not_affect_other_topics() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    create_log(&path);
    let log = Log::open(&path).unwrap();
    std::fs::create_dir(path.join("orders-1/notes")).unwrap();
    log.delete_topic("orders").unwrap();
    assert!(log.partition(("bills", 0)).is_ok());
    log.close().unwrap();
    assert_eq!(Log::open(&path).unwrap().list_topics().unwrap(), ["bills"]);
    assert!(path.join("orders-1/notes").exists());
    assert!(!path.join("orders-0").exists());
}

/// A log inside a partition directory would create a subdirectory that the partition's own log could never remove.
#[test]
fn partition_directory_cannot_be_opened_as_log() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    create_log(&path);
    let before = snapshot_directory(&path);
    assert!(matches!(
        Log::open(path.join("orders-0")),
        Err(Error::InvalidLogDir { reason: LogDirProblem::IsPartition, .. })
    ));
    assert_eq!(snapshot_directory(&path), before);
    let log = Log::open(&path).unwrap();
    assert!(matches!(Log::open(path.join("orders-0")), Err(Error::Locked { .. })));
    assert!(matches!(Log::open(path.join("new")), Err(Error::Locked { .. })));
    assert!(!path.join("new").exists());
    log.close().unwrap();
}

#[test]
fn invalid_cluster_id_creates_no_files() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    for name in ["", "two words"] {
        assert!(matches!(Log::builder(&path).cluster_id(name).open(), Err(Error::InvalidName { .. })));
        assert!(!path.exists());
    }
}
