//! Full disks on which overwriting needs space too, as on btrfs, or in a sparse file or a reflink copy.

use std::process::Command;

use taffrail::config::Durability;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Log, PartitionConfig, Record, TopicConfig};

use super::disk::{Disk, MIB, commit, send, send_until_full};
use crate::support::wal;

const PARTITIONS: u32 = 4;

fn reject_all_writes(storage: &MemoryStorage) {
    storage.fail_when(|operation| {
        let writes = matches!(operation.kind, OperationKind::Write | OperationKind::Extend);
        (writes && !operation.range.is_empty()).then_some(Fault::NoSpace)
    });
}

/// Leaves 100 unsynced records in `os`, and 10 in each partition of `t`, which uses the journal.
fn write_history(log: &Log) {
    log.create_topic("os", TopicConfig::new().durability(Durability::Os).segment_bytes(4 << 20)).unwrap();
    log.create_topic("t", TopicConfig::new().partitions(PARTITIONS)).unwrap();
    send(log, "os", 100).unwrap();
    commit(log, "t", 0).unwrap();
    let mut producer = log.producer().open().unwrap();
    for _ in 0..10 {
        for partition in 0..PARTITIONS {
            let _delivery = producer.send("t", Record::new(&[0; 10_000]).partition(partition)).unwrap();
        }
        producer.flush().unwrap();
    }
}

fn assert_has_history(log: &Log) {
    assert!(log.recovery_problems().is_empty());
    assert_eq!(log.raw_partition("os", 0).unwrap().range(..).map(Result::unwrap).count(), 100);
    for partition in 0..PARTITIONS {
        assert_eq!(log.raw_partition("t", partition).unwrap().range(..).map(Result::unwrap).count(), 10);
    }
}

/// Puts the files of a killed process on the disk.
fn copy_crashed_log(disk: &Disk, cp_option: &str) {
    let source = tempfile::tempdir().unwrap();
    let log = Log::builder(&source).background_threads(false).open().unwrap();
    write_history(&log);
    let status = Command::new("cp").args(["-r", cp_option]).arg(source.path()).arg(disk.path("log")).status();
    assert!(status.unwrap().success());
    assert!(Command::new("sync").arg("-f").arg(disk.path("log")).status().unwrap().success());
}

#[test]
fn failed_append_to_preallocated_space_does_not_poison() {
    for seed in 0..10 {
        let storage = MemoryStorage::new(seed);
        let partition = wal::open(&storage, PartitionConfig::new());
        for _ in 0..50 {
            wal::append(&partition, 1, &"x".repeat(1000));
        }
        reject_all_writes(&storage);
        assert!(partition.append(&mut wal::batch(3, "rejected")).unwrap_err().is_disk_full());
        storage.clear_faults();
        wal::append(&partition, 1, "v");
        let recovered = wal::open(&storage.crash(seed), PartitionConfig::new());
        assert_eq!(wal::offsets(&recovered).unwrap().len(), 51);
    }
}

#[test]
fn crashed_log_opens_without_overwriting() {
    let storage = MemoryStorage::new(1);
    let log = Disk::from_storage(storage.clone()).open();
    write_history(&log);
    let storage = storage.kill();
    reject_all_writes(&storage);
    let log = Disk::from_storage(storage.clone()).open();
    assert_has_history(&log);
    assert_has_history(&Disk::from_storage(storage.crash(1)).open());
}

#[test]
fn records_of_a_failed_sync_never_pass_for_durable() {
    for seed in 0..20 {
        let storage = MemoryStorage::new(seed);
        let partition = wal::open(&storage, PartitionConfig::new());
        wal::append_unsynced(&partition, 3, "v");
        storage.fail_from(storage.operation_count(), Fault::SyncFailure);
        partition.sync().unwrap_err();
        let storage = storage.kill();
        reject_all_writes(&storage);
        match wal::try_open(&storage, wal::DIRECTORY, PartitionConfig::new()) {
            Ok(_partition) => {
                let recovered = wal::open(&storage.crash(seed), PartitionConfig::new());
                assert_eq!(wal::offsets(&recovered).unwrap(), [0, 1, 2], "seed {seed}");
            }
            Err(error) => assert!(error.is_disk_full(), "{error}"),
        }
    }
}

#[test]
#[ignore = "needs the mounts of `.ci/run disk_full`"]
fn writes_resume_when_another_program_frees_space() {
    let disk = Disk::mounted(32);
    let log = disk.open();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    for _ in 0..200 {
        wal::append(&partition, 1, &"x".repeat(1000));
    }
    disk.fill(0);
    send_until_full(&log, "t");
    disk.remove_filler();
    send(&log, "t", 1).unwrap();
}

#[test]
#[ignore = "needs the mounts of `.ci/run disk_full`"]
fn crashed_log_frees_space_with_each_kind_of_deletion() {
    let keeps_nothing = || TopicConfig::new().set("retention.bytes", "0").unwrap();
    let deletions: [&dyn Fn(&Log); 3] = [
        &|log| log.set_topic_config("os", keeps_nothing()).unwrap(),
        &|log| _ = log.delete_records(("os", 0), log.high_watermark(("os", 0)).unwrap()).unwrap(),
        &|log| log.delete_topic("os").unwrap(),
    ];
    for (index, delete) in deletions.iter().enumerate() {
        let disk = Disk::mounted(32);
        copy_crashed_log(&disk, "--sparse=never");
        disk.fill(0);
        let used = disk.used_bytes();
        let log = disk.open();
        assert_has_history(&log);
        delete(&log);
        disk.maintain(&log);
        send(&log, "t", 1).unwrap();
        assert!(disk.used_bytes() < used - 5 * MIB, "deletion {index} freed too little");
        log.close().unwrap();
        assert!(disk.open().recovery_problems().is_empty());
    }
}

#[test]
#[ignore = "needs the mounts of `.ci/run disk_full`"]
fn sparse_copy_of_a_crashed_log_opens() {
    let disk = Disk::mounted(32);
    copy_crashed_log(&disk, "--sparse=always");
    disk.fill(0);
    assert_has_history(&disk.open());
}

#[test]
#[ignore = "needs the mounts of `.ci/run disk_full`"]
fn sparse_copy_regains_its_reserve() {
    let disk = Disk::mounted(32);
    copy_crashed_log(&disk, "--sparse=always");
    let log = disk.open();
    disk.fill(0);
    for _ in 0..100 {
        commit(&log, "t", 1).unwrap();
    }
}
