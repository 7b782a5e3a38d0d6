//! Tests creating, repeating, verifying and restoring backups.

#[cfg(all(feature = "slow-tests", feature = "raft"))]
mod nodes;
#[cfg(all(feature = "slow-tests", feature = "raft"))]
mod restored_cluster;

#[cfg(unix)]
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::cluster::ReassignmentPlan;
use taffrail::config::{CleanupPolicy, Retention};
use taffrail::error::LogDirProblem;
use taffrail::partition::TruncateMode;
use taffrail::producer::TransactionalProducer;
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::tools::{BackupOptions, ReadOnlyLog};
use taffrail::types::TopicId;
use taffrail::{Error, Log, LogBuilder, NodeId, Offset, Record, Timestamp, TopicConfig, TopicPartition};

use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::pipeline::{Pipeline, append_numbers, check_restored, numbers, read_values, values_below};
#[cfg(unix)]
use crate::support::trees::snapshot_directory;
use crate::support::trees::snapshot_storage;
use crate::support::{counts, fault_stride};

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    Log::builder(directory).storage(storage.shared()).clock(clock).background_threads(false).disk_reserve_bytes(0)
}

/// Returns a log whose topic `t` has a sealed and an active segment of ten records each.
fn source(builder: LogBuilder) -> Log {
    let log = builder.open().unwrap();
    log.create_topic("t", TopicConfig::new().retention(Retention::forever())).unwrap();
    append_numbers(&log, "t", 0..10);
    log.partition(("t", 0)).unwrap().roll().unwrap();
    append_numbers(&log, "t", 10..20);
    log
}

/// Opens a copy of the directory `backup` as a log.
fn restore(storage: &MemoryStorage) -> taffrail::Result<Log> {
    builder(&storage.snapshot(), "backup").restore_backup_in_place()
}

/// Returns the name, config and values of each topic.
fn contents(log: &Log) -> Vec<(String, TopicConfig, Vec<String>)> {
    assert!(log.recovery_problems().is_empty(), "{:?}", log.recovery_problems());
    let topics = log.list_topics().unwrap().into_iter().map(|name| log.describe_topic(&name).unwrap());
    topics.map(|topic| (topic.name.clone(), topic.config, values_below(log, &topic.name, 0, Offset::MAX))).collect()
}

#[test]
fn backups_under_transactional_load_restore_to_a_consistent_state() {
    // The load follows the reads of a backup, so each backup multiplies the size of the log.
    const MAX_BACKUPS_PER_LOG: u64 = 5;
    let backups_per_log = counts::BACKUPS.get().min(MAX_BACKUPS_PER_LOG);
    for index in 1..=counts::BACKUPS.get() / backups_per_log {
        back_up_under_load(counts::first_seed() + index, backups_per_log);
    }
}

fn back_up_under_load(seed: u64, backups: u64) {
    let storage = MemoryStorage::new(seed);
    let log = builder(&storage, "data").open().unwrap();
    let pipeline = Arc::new(Mutex::new(Pipeline::new(&log)));
    // The load is an exactly-once pipeline. Whenever the backup is about to read a segment, a storage hook randomly
    // compacts the log, runs one step of the pipeline, or does nothing.
    let hooked = HookedStorage::new(storage.shared());
    let load = Arc::clone(&pipeline);
    let mut random = seed;
    hooked.set_non_reentrant_hook(HookPoint::BeforeRead, move |path| {
        // A linear congruential generator.
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        match (random >> 33) % 100 {
            _ if path.extension().is_none_or(|extension| extension != "log") => {}
            0 => load.lock().unwrap().compact(),
            1..12 => load.lock().unwrap().step(),
            _ => {}
        }
    });
    let reader = Log::builder("data").storage(hooked.shared()).open_read_only().unwrap();
    for _ in 0..backups {
        let acknowledged = pipeline.lock().unwrap().count;
        reader.backup("backup").unwrap();
        assert!(check_restored(&restore(&storage).unwrap()) >= acknowledged);
    }
    assert!(pipeline.lock().unwrap().count > 0);
}

/// Opens `data` read-only, and calls `before_read` whenever a segment is about to be read.
fn reader_with_hook(storage: &MemoryStorage, mut before_read: impl FnMut(&Path) + Send + 'static) -> ReadOnlyLog {
    let hooked = HookedStorage::new(storage.shared());
    hooked.set_non_reentrant_hook(HookPoint::BeforeRead, move |path| {
        if path.extension().is_some_and(|extension| extension == "log") {
            before_read(path);
        }
    });
    Log::builder("data").storage(hooked.shared()).open_read_only().unwrap()
}

/// A load that changes the topics in each step.
struct TopicChurn {
    log: Log,
    producer: TransactionalProducer,
    /// The id of the topic that each step has created.
    jobs: Vec<TopicId>,
}

impl TopicChurn {
    const JOB_NAMES: usize = 4;

    fn new(log: &Log) -> Self {
        log.create_topic("ledger", TopicConfig::new()).unwrap();
        Self { log: log.clone(), producer: log.transactional_producer("churn").open().unwrap(), jobs: Vec::new() }
    }

    /// Replaces the oldest job topic, and writes the step's number to it and to the newest partition of `ledger` in one
    /// transaction. The group `worker` then commits the ends of both.
    fn step(&mut self) {
        let number = self.jobs.len();
        let job = format!("job-{}", number % Self::JOB_NAMES);
        if number >= Self::JOB_NAMES {
            self.log.delete_topic(&job).unwrap();
        }
        self.log.create_topic(&job, TopicConfig::new()).unwrap();
        self.jobs.push(self.log.describe_topic(&job).unwrap().id);
        let newest = u32::try_from(number / 3).unwrap().min(6);
        if self.log.partition(("ledger", newest)).is_err() {
            self.log.increase_partitions_to("ledger", newest + 1).unwrap();
        }
        let transaction = self.producer.begin().unwrap();
        for (topic, partition) in [("ledger", newest), (&job, 0)] {
            transaction.send(topic, Record::new(&number.to_string()).partition(partition)).unwrap().wait().unwrap();
        }
        transaction.commit().unwrap();
        let partitions = [("ledger", newest), (&job, 0)];
        let ends = partitions.map(|name| (name, self.log.partition(name).unwrap().log_end_offset()));
        self.log.consumer("worker").assign(partitions).open().unwrap().commit_offsets(ends).unwrap();
    }

    /// Asserts that `restored` has whole transactions and no offset ahead of its records. Returns its number of steps.
    fn check(&self, restored: &Log) -> usize {
        assert!(restored.recovery_problems().is_empty(), "{:?}", restored.recovery_problems());
        restored.transactional_producer("churn").open().unwrap();
        let partitions = (0..).take_while(|index| restored.partition(("ledger", *index)).is_ok());
        let ledger: Vec<_> =
            partitions.flat_map(|index| values_below(restored, "ledger", index, Offset::MAX)).collect();
        assert_eq!(ledger, numbers(0..ledger.len()));
        for (number, id) in self.jobs.iter().enumerate() {
            let job = format!("job-{}", number % Self::JOB_NAMES);
            let is_committed = number < ledger.len();
            if restored.describe_topic(&job).is_ok_and(|topic| topic.id == *id) {
                let expected = numbers(number..number + usize::from(is_committed));
                assert_eq!(values_below(restored, &job, 0, Offset::MAX), expected);
            } else {
                let is_deleted = number + Self::JOB_NAMES < self.jobs.len();
                assert!(is_deleted || !is_committed, "the topic of step {number} is missing");
            }
        }
        for offset in restored.describe_group("worker").unwrap().offsets {
            let end = restored.partition(offset.partition.clone()).unwrap().log_end_offset();
            assert!(offset.committed.offset <= end, "{offset:?} is ahead of {end}");
        }
        ledger.len()
    }
}

#[test]
fn backup_is_consistent_while_topics_and_partitions_are_created_and_deleted() {
    let paces = if cfg!(feature = "slow-tests") { (3..64).collect() } else { vec![3, 7, 11, 16, 29] };
    for reads_per_step in paces {
        let storage = MemoryStorage::new(1);
        let log = builder(&storage, "data").open().unwrap();
        let churn = Arc::new(Mutex::new(TopicChurn::new(&log)));
        churn.lock().unwrap().step();
        let load = Arc::clone(&churn);
        let mut reads = 0;
        let reader = reader_with_hook(&storage, move |_| {
            reads += 1;
            if reads % reads_per_step == 0 {
                let mut load = load.lock().unwrap();
                assert!(load.jobs.len() < 300, "the backup does not finish");
                load.step();
            }
        });
        for _ in 0..2 {
            let acknowledged = churn.lock().unwrap().jobs.len();
            reader.backup("backup").unwrap();
            assert_eq!(Verifier::new("backup").storage(storage.shared()).verify().unwrap().problems, []);
            assert!(churn.lock().unwrap().check(&restore(&storage).unwrap()) >= acknowledged);
        }
    }
}

#[test]
fn backup_finishes_although_each_new_record_is_deleted_or_compacted_before_it_is_copied() {
    for policy in [CleanupPolicy::Delete, CleanupPolicy::Compact] {
        let storage = MemoryStorage::new(1);
        let log = source(builder(&storage, "data"));
        log.create_topic("busy", TopicConfig::new().cleanup_policy(policy)).unwrap();
        let writer = log.clone();
        let reader = reader_with_hook(&storage, move |path| {
            if !path.starts_with("data/t-0") {
                return;
            }
            append_numbers(&writer, "busy", 0..1);
            append_numbers(&writer, "busy", 0..1);
            let busy = writer.partition(("busy", 0)).unwrap();
            if policy == CleanupPolicy::Delete {
                writer.delete_records(busy.name(), busy.high_watermark()).unwrap();
            } else {
                busy.roll().unwrap();
                writer.compact(("busy", 0)).unwrap();
            }
        });
        reader.backup("backup").unwrap();
        assert_eq!(contents(&restore(&storage).unwrap()), contents(&log));
    }
}

#[test]
fn records_that_move_to_another_topic_during_a_backup_are_in_one_of_them() {
    let deletions: [fn(&Log); 2] = [
        |log| log.delete_topic("t").unwrap(),
        |log| {
            append_numbers(log, "t", 20..21);
            log.delete_records(("t", 0), log.high_watermark(("t", 0)).unwrap()).unwrap();
        },
    ];
    for delete in deletions {
        for moves_at in 1.. {
            let storage = MemoryStorage::new(1);
            let log = source(builder(&storage, "data"));
            log.create_topic("archive", TopicConfig::new()).unwrap();
            let writer = log.clone();
            let mut reads = 0;
            let reader = reader_with_hook(&storage, move |path| {
                reads += usize::from(path.starts_with("data/t-0"));
                if reads == moves_at {
                    reads += 1;
                    append_numbers(&writer, "archive", 0..1);
                    delete(&writer);
                }
            });
            reader.backup("backup").unwrap();
            let restored = contents(&restore(&storage).unwrap());
            assert!(restored.iter().any(|(_, _, values)| values.contains(&"0".to_owned())), "at read {moves_at}");
            if values_below(&log, "archive", 0, Offset::MAX).is_empty() {
                break;
            }
        }
    }
}

#[test]
fn restore_creates_a_log_and_keeps_the_backup() {
    let storage = MemoryStorage::new(1);
    let log = source(builder(&storage, "data"));
    let backed_up = log.backup("backup").unwrap();
    let backup = builder(&storage, "backup").open_read_only().unwrap();
    assert_eq!(backup.restore_backup("new").unwrap().end_offsets, backed_up.end_offsets);

    assert!(backup.backup_info().unwrap().is_some());
    assert_eq!(builder(&storage, "new").open_read_only().unwrap().backup_info().unwrap(), None);
    let expected = contents(&log);
    assert_eq!(contents(&builder(&storage.crash(1), "new").open().unwrap()), expected);
}

#[test]
fn restore_rejects_a_wrong_source_or_target_and_changes_nothing() {
    let storage = MemoryStorage::new(1);
    let log = source(builder(&storage, "data"));
    log.backup("backup").unwrap();
    log.backup("other").unwrap();
    log.close().unwrap();
    let before = snapshot_storage(&storage);
    for (from, to, expected) in [
        ("data", "new", LogDirProblem::NothingToRestore),
        ("backup", "data", LogDirProblem::InvalidRestoreTarget),
        ("backup", "other", LogDirProblem::InvalidRestoreTarget),
    ] {
        let error = builder(&storage, from).open_read_only().unwrap().restore_backup(to).unwrap_err();
        assert!(matches!(&error, Error::InvalidLogDir { reason, .. } if *reason == expected), "{error}");
    }
    assert!(snapshot_storage(&storage) == before);
}

#[test]
fn restore_rejects_a_corrupt_backup_and_changes_nothing() {
    let storage = MemoryStorage::new(1);
    source(builder(&storage, "data")).backup("backup").unwrap();
    let segment = "backup/t-0/00000000000000000000.log";
    let mut bytes = storage.contents(segment).unwrap().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    storage.set_contents(segment, &bytes).unwrap();
    let before = snapshot_storage(&storage);
    let error = builder(&storage, "backup").open_read_only().unwrap().restore_backup("new").unwrap_err();
    assert!(snapshot_storage(&storage) == before, "after: {error}");
}

#[test]
fn report_counts_only_the_copied_bytes_that_the_backup_keeps() {
    let storage = MemoryStorage::new(1);
    let log = source(builder(&storage, "data"));
    log.commit_offset("g", ("t", 0), Offset(0)).unwrap();
    let written_bytes = Arc::new(Mutex::new(0));
    let (writer, written) = (log.clone(), Arc::clone(&written_bytes));
    // A backup reports progress when it turns to another file, so each pass finds new records. The commits of the
    // last pass are after the cut.
    let options = BackupOptions::new().on_progress(move |progress| {
        append_numbers(&writer, "t", 0..1);
        writer.commit_offset("g", ("t", 0), Offset(1)).unwrap();
        *written.lock().unwrap() = progress.copied_bytes;
    });
    let report = log.backup_with("backup", &options).unwrap();
    assert!(*written_bytes.lock().unwrap() > report.size_bytes, "nothing was copied in vain");
    assert_eq!(report.copied_bytes, report.size_bytes);
}

#[test]
fn repeated_backup_copies_only_the_changes() {
    let storage = MemoryStorage::new(1);
    let log = source(builder(&storage, "data"));
    let backup = || {
        let report = log.backup("backup").unwrap();
        assert_eq!(contents(&restore(&storage).unwrap()), contents(&log));
        report
    };
    append_numbers(&log, "t", 20..100);
    let first = backup();
    assert_eq!((first.copied_bytes, backup().copied_bytes), (first.size_bytes, 0));
    append_numbers(&log, "t", 100..101);
    let copied_bytes = backup().copied_bytes;
    // The metadata is written again, because it records where the backup ends.
    let metadata = storage.paths().into_iter().filter(|path| path.starts_with("backup/__taffrail_metadata-0"));
    let metadata_bytes: usize = metadata.filter_map(|path| storage.contents(path)).map(|bytes| bytes.len()).sum();
    assert!(copied_bytes < 200 + metadata_bytes as u64);

    let partition = log.raw_partition("t", 0).unwrap();
    partition.delete_records(Offset(12)).unwrap();
    assert!(backup().size_bytes < first.size_bytes);
    append_numbers(&log, "t", 101..102);
    partition.truncate_to(Offset(101), TruncateMode::Force).unwrap();
    append_numbers(&log, "t", 200..202);
    backup();
    log.set_topic_config("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    partition.roll().unwrap();
    log.compact(("t", 0)).unwrap();
    backup();
    log.delete_topic("t").unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    backup();
}

#[test]
fn repeated_backup_replaces_damaged_files() {
    let original = MemoryStorage::new(1);
    source(builder(&original, "data")).backup("backup").unwrap();
    let files = original.paths().into_iter().filter(|path| path.starts_with("backup"));
    for path in files.filter(|path| !path.ends_with("backup.taffrail") && !path.ends_with(".lock")) {
        let Some(intact) = original.contents(&path) else { continue };
        let mut flipped = intact.to_vec();
        flipped[intact.len() / 2] ^= 1;
        for damaged in [flipped, intact[..intact.len() / 2].to_vec(), intact.repeat(2)] {
            let storage = original.snapshot();
            storage.set_contents(&path, &damaged).unwrap();
            builder(&storage, "data").open_read_only().unwrap().backup("backup").unwrap();
            assert!(storage.contents(&path).unwrap() == intact, "{} is still damaged", path.display());
        }
    }
}

#[test]
fn repeated_backup_removes_segments_that_it_did_not_write() {
    let storage = MemoryStorage::new(1);
    let log = source(builder(&storage, "data"));
    log.backup("backup").unwrap();
    let stray = "backup/t-0/00000000000000000020.log";
    storage.set_contents(stray, b"stray").unwrap();
    log.backup("backup").unwrap();
    assert_eq!(storage.contents(stray), None);
}

/// A hard link has the same corruption as its source, so a comparison alone does not find it.
#[test]
fn repeated_backup_reports_corruption_that_both_copies_share() {
    let storage = MemoryStorage::new(1);
    let log = source(builder(&storage, "data"));
    log.backup("backup").unwrap();
    for directory in ["data", "backup"] {
        storage.flip_bit(format!("{directory}/t-0/00000000000000000000.log"), 65, 0).unwrap();
    }
    assert!(matches!(log.backup("backup"), Err(Error::Corrupt { .. })));
}

#[test]
fn interrupted_backup_is_recognizable_and_leaves_the_previous_one_usable() {
    for has_previous in [false, true] {
        let original = MemoryStorage::new(1);
        let log = source(builder(&original, "data"));
        log.create_topic("deleted", TopicConfig::new()).unwrap();
        let old = has_previous.then(|| log.backup("backup").map(|_| contents(&log)).unwrap());
        append_numbers(&log, "t", 20..25);
        log.partition(("t", 0)).unwrap().roll().unwrap();
        log.delete_records(("t", 0), Offset(10)).unwrap();
        log.delete_topic("deleted").unwrap();
        log.create_topic("new", TopicConfig::new()).unwrap();
        let new = contents(&log);
        log.close().unwrap();

        let backup = |storage: &MemoryStorage| builder(storage, "data").open_read_only()?.backup("backup");
        // List the storage operations of a successful backup, and then inject each fault at each write.
        let trial = original.snapshot();
        trial.record_history();
        backup(&trial).unwrap();
        let steps =
            trial.history().into_iter().filter(|operation| operation.kind.is_mutating()).step_by(fault_stride());
        for (step, fault) in steps.flat_map(|step| ["power loss", "kill", "error"].map(|fault| (step.number, fault))) {
            let storage = original.snapshot();
            match fault {
                "power loss" => storage.crash_at(step),
                "kill" => storage.kill_at(step),
                _ => storage.fail_at(step, Fault::Io),
            }
            let result = backup(&storage);
            let storage = if fault == "power loss" { storage.crash(step) } else { storage.kill() };
            let has_marker = storage.contents("backup/backup-unfinished.taffrail").is_some();
            let restored = match restore(&storage) {
                Err(Error::InvalidLogDir { reason: LogDirProblem::UnfinishedBackup, .. }) => None,
                // If a first backup was interrupted before it wrote its "unfinished" marker file, the directory is
                // still empty.
                Err(_) if !has_marker && storage.contents("backup/backup.taffrail").is_none() => None,
                log => Some(contents(&log.unwrap())),
            };
            let is_new = restored.as_ref() == Some(&new);
            assert!(is_new || (restored == old && result.is_err()), "{fault} at {step}: {restored:?}");
            if has_previous && !is_new {
                let reader = builder(&storage, "backup").open_read_only().unwrap();
                assert_eq!(reader.backup_info().unwrap().unwrap().was_interrupted, has_marker);
                assert_eq!(read_values(&mut reader.partition(("t", 0)).unwrap(), 1000).unwrap(), numbers(0..20));
            }
            backup(&storage).unwrap();
            assert_eq!(contents(&restore(&storage.crash(step)).unwrap()), new, "{fault} at {step}");
        }
    }
}

#[test]
fn corruption_fails_the_backup_and_keeps_the_previous_one() {
    let storage = MemoryStorage::new(1);
    let log = source(builder(&storage, "data"));
    log.backup("backup").unwrap();
    let previous = contents(&log);
    log.partition(("t", 0)).unwrap().roll().unwrap();
    append_numbers(&log, "t", 20..21);
    // Byte 65 is in the first record, after the 61-byte batch header.
    storage.flip_bit("data/t-0/00000000000000000020.log", 65, 0).unwrap();
    assert!(matches!(log.backup("backup"), Err(Error::Corrupt { .. })));
    assert!(builder(&storage, "backup").open_read_only().unwrap().backup_info().unwrap().unwrap().was_interrupted);
    assert_eq!(contents(&restore(&storage).unwrap()), previous);
}

#[test]
fn verifier_accepts_only_complete_backups_and_never_modifies_them() {
    let storage = MemoryStorage::new(1);
    source(builder(&storage, "data")).backup("backup").unwrap();
    let verifier = |storage: &MemoryStorage| Verifier::new("backup").storage(storage.shared());
    let before = snapshot_storage(&storage);
    assert_eq!(verifier(&storage).verify().unwrap().problems, []);
    assert!(matches!(
        verifier(&storage).repair(RepairMode::Write),
        Err(Error::InvalidLogDir { reason: LogDirProblem::IsBackup, .. })
    ));
    assert!(snapshot_storage(&storage) == before, "a file was modified");

    // Simulate a *pending* backup: one that is complete, but was interrupted before all its files were in place.
    let pending = storage.snapshot();
    pending.shared().rename("backup/backup.taffrail".as_ref(), "backup/backup-pending.taffrail".as_ref()).unwrap();
    let error = verifier(&pending).verify().unwrap_err();
    assert!(matches!(error, Error::InvalidLogDir { reason: LogDirProblem::PendingBackup, .. }), "{error}");

    builder(&storage, "backup").restore_backup_in_place().unwrap().close().unwrap();
    assert_eq!(verifier(&storage).verify().unwrap().problems, []);
}

#[test]
fn backup_never_overwrites_other_data() {
    let storage = MemoryStorage::new(1);
    let log = source(builder(&storage, "data"));
    let other = source(builder(&storage, "other"));
    log.backup("backup").unwrap();
    assert!(matches!(other.backup("backup"), Err(Error::InconsistentClusterId { .. })));
    builder(&storage, "backup").restore_backup_in_place().unwrap().close().unwrap();
    // `backup` has just been restored in place, so it is now a log like `other`.
    for target in ["other", "backup"] {
        assert!(matches!(log.backup(target), Err(Error::InvalidLogDir { reason: LogDirProblem::NotABackup, .. })));
    }
    for target in ["data", "data/backups/1", "other/backup"] {
        assert!(matches!(log.backup(target), Err(Error::InvalidLogDir { reason: LogDirProblem::BackupInsideLog, .. })));
    }
}

#[test]
fn backup_uses_hard_links_only_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let log = source(Log::builder(directory.path().join("data")));
    for hard_links in [false, true] {
        let target = directory.path().join(hard_links.to_string());
        log.backup_with(&target, &BackupOptions::new().hard_links(hard_links)).unwrap();
        #[cfg(unix)]
        {
            let files = snapshot_directory(&target).into_keys().filter(|path| path.is_file());
            assert_eq!(files.filter(|path| path.metadata().unwrap().nlink() > 1).count(), usize::from(hard_links));
        }
        assert_eq!(contents(&Log::builder(target).restore_backup_in_place().unwrap()), contents(&log));
    }
}

fn partial() -> BackupOptions {
    BackupOptions::new().allow_partial(true)
}

#[test]
fn backup_of_a_cluster_node_opens_as_a_standalone_log() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().retention(Retention::forever()));
    cluster.create_topic("spread", TopicConfig::new().partitions(3).replication_factor(1));
    append_numbers(&cluster.log(0), "t", 0..5);
    cluster.run_for(Duration::from_secs(1));
    let node = cluster.followers("t", 0)[0];
    assert_eq!(cluster.log(node).backup_with("backup", &partial()).unwrap().missing_partitions.len(), 2);
    let restored = restore(&cluster.storage(node)).unwrap();
    append_numbers(&restored, "t", 5..6);
    assert_eq!(contents(&restored)[1].2, numbers(0..6));
    let reader = builder(&cluster.storage(node), DIRECTORY).open_read_only().unwrap();
    assert!(matches!(reader.backup("backup"), Err(Error::InvalidLogDir { reason: LogDirProblem::NoTopicConfigs, .. })));
}

#[test]
fn backup_of_a_node_leaves_out_a_replica_that_is_moved_away_meanwhile() {
    let cluster = Arc::new(TestCluster::new(2));
    cluster.create_topic("t", TopicConfig::new().replication_factor(1));
    append_numbers(&cluster.log(0), "t", 0..5);
    let node = cluster.leader("t", 0);
    let admin = Arc::clone(&cluster);
    let options = partial().on_progress(move |_| {
        let plan = ReassignmentPlan::new().assign(("t", 0), [NodeId(3 - node)]);
        admin.log(0).cluster().unwrap().reassign(&plan).unwrap();
        admin.run_for(Duration::from_secs(2));
    });
    let report = cluster.log(node).backup_with("backup", &options).unwrap();
    assert_eq!(report.missing_partitions, [("t", 0).into()]);
}

#[test]
fn backup_of_a_survivor_reports_the_records_above_its_high_watermark() {
    let cluster = TestCluster::builder(3).voters([1]).start();
    cluster.create_topic("t", TopicConfig::new().retention(Retention::forever()));
    let plan = ReassignmentPlan::new().assign(("t", 0), [2, 1, 3].map(NodeId));
    cluster.log(0).cluster().unwrap().reassign(&plan).unwrap();
    append_numbers(&cluster.log(0), "t", 0..5);
    cluster.run_for(Duration::from_secs(20));
    assert!(cluster.log(1).backup("first").unwrap().unconfirmed_offsets.is_empty());
    append_numbers(&cluster.log(0), "t", 5..8);
    cluster.kill(1);

    let files = builder(&cluster.storage(1), DIRECTORY).open_read_only().unwrap();
    let report = files.backup_with("backup", &partial()).unwrap();
    let partition = TopicPartition::from(("t", 0));
    assert_eq!(report.end_offsets[&partition], Offset(5));
    assert_eq!(report.unconfirmed_offsets, [(partition.clone(), Offset(5)..Offset(8))].into());
    assert_eq!(report.out_of_sync_partitions, [partition]);
}

#[test]
fn backup_of_a_node_reports_its_replicas_that_are_out_of_sync() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new());
    let node = cluster.followers("t", 0)[0];
    cluster.block(node, cluster.leader("t", 0));
    cluster.run_until("the replica has left the ISR", || !cluster.isr("t", 0).contains(&node));
    append_numbers(&cluster.log(0), "t", 0..5);
    cluster.run_for(Duration::from_secs(1));
    cluster.log(node).backup("backup").unwrap_err();
    assert_eq!(cluster.log(node).backup_with("backup", &partial()).unwrap().out_of_sync_partitions, [("t", 0).into()]);
}
