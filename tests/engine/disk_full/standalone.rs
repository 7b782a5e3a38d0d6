//! Standalone logs and partitions on a full disk.
//!
//! `disk.fill(free_bytes)` takes up disk space, as another program would, until only `free_bytes` are left. The
//! *reserve* is a file of 4 MiB by default, whose space the log uses on a full disk to commit offsets and to
//! reconfigure or delete topics.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use taffrail::config::Retention;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{Log, Offset, Partition, PartitionConfig, ReadOptions, Record, TopicConfig};

use super::disk::{Disk, MIB, RECORD_BYTES, commit, send, send_until_full};
use crate::support::consumers::committed_offset;
use crate::support::{sample, scaled, wal};

/// Runs each function on a simulated and on a mounted disk of 32 MiB.
macro_rules! on_both_disks {
    ($($name:ident,)*) => {
        mod in_memory {$(
            #[test]
            fn $name() {
                super::$name(&super::Disk::in_memory(32));
            }
        )*}
        mod mounted {$(
            #[test]
            #[ignore = "needs the mounts of `.ci/run disk_full`"]
            fn $name() {
                super::$name(&super::Disk::mounted(32));
            }
        )*}
    };
}

on_both_disks! {
    writes_resume_after_each_kind_of_deletion,
    one_run_of_retention_deletes_every_segment,
    log_is_usable_with_400_kib_free,
    log_is_usable_with_nothing_free,
    log_without_reserve_opens_and_deletes_records,
    unmanaged_partition_frees_space_on_a_full_disk,
    topic_creation_on_a_full_disk_does_not_prevent_opening,
    offset_commits_leave_room_to_delete_a_topic,
    default_segment_size_adapts_to_the_retention_size,
}

fn topic() -> TopicConfig {
    TopicConfig::new().segment_bytes(1 << 20)
}

fn writes_resume_after_each_kind_of_deletion(disk: &Disk) {
    let log = disk.open();
    log.create_topic("t", topic()).unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    let apply_retention = |retention| {
        log.set_topic_config("t", topic().retention(retention)).unwrap();
        disk.maintain(&log);
    };
    let deletions: [&dyn Fn(); 5] = [
        &|| apply_retention(Retention::forever().bytes(16 * MIB)),
        &|| _ = partition.delete_records(partition.log_start_offset().plus(70)).unwrap(),
        &|| _ = partition.delete_records(partition.high_watermark()).unwrap(),
        &|| apply_retention(Retention::forever().age(Duration::from_secs(1))),
        &|| _ = log.delete_topic("t").and_then(|()| log.create_topic("t", topic())).unwrap(),
    ];
    let producer = log.producer().open().unwrap();
    let value = vec![1; RECORD_BYTES];
    let send_one = || producer.send("t", Record::new(&value))?.wait();
    // Neither this idle reader nor the partition handle may keep deleted files open.
    let mut reader = log.reader().topics(["t"]).open().unwrap();
    for (index, delete) in deletions.iter().enumerate() {
        let error = (0..1_000).find_map(|_| send_one().err()).unwrap();
        assert!(error.is_disk_full(), "{error}");
        reader.seek_to_beginning("t").unwrap();
        assert!(!reader.try_poll().unwrap().is_empty());
        disk.fill(0);
        let used = disk.used_bytes();
        delete();
        assert!(disk.used_bytes() < used - 2 * MIB, "deletion {index} freed too little");
        send(&log, "t", 20).unwrap();
        assert_eq!(log.stats().unwrap().disk_reserve_bytes, 4 * MIB);
    }
}

fn one_run_of_retention_deletes_every_segment(disk: &Disk) {
    let log = disk.open();
    log.create_topic("t", topic()).unwrap();
    disk.fill(3 * MIB);
    send_until_full(&log, "t");
    log.close().unwrap();
    disk.fill(0);
    let log = disk.open();
    log.set_topic_config("t", topic().set("retention.bytes", "0").unwrap()).unwrap();
    let partition = log.partition(("t", 0)).unwrap();
    partition.maintain().unwrap();
    assert_eq!(partition.log_start_offset(), partition.log_end_offset());
}

fn log_is_usable_with_400_kib_free(disk: &Disk) {
    assert_usable(disk, 400 << 10);
}

fn log_is_usable_with_nothing_free(disk: &Disk) {
    assert_usable(disk, 0);
}

/// Asserts that a log can be opened with only `free_bytes` left on its disk, and that consuming, committing and
/// deleting still work.
fn assert_usable(disk: &Disk, free_bytes: u64) {
    let log = disk.open();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let producer = log.producer().open().unwrap();
    for _ in 0..10 {
        producer.send("t", Record::new("0123456789")).unwrap().wait().unwrap();
    }
    drop(producer);
    log.close().unwrap();

    disk.fill(free_bytes);
    let log = disk.open();
    let mut consumer = log.consumer("g").subscribe(["t"]).open().unwrap();
    let mut count = 0;
    for _ in 0..5 {
        count += consumer.try_poll().unwrap().into_iter().count();
        disk.maintain(&log);
    }
    assert_eq!(count, 10);
    consumer.commit().unwrap();
    consumer.close().unwrap();
    disk.fill(0);
    log.close().unwrap();

    disk.fill(0);
    let log = disk.open();
    let partition = log.partition(("t", 0)).unwrap();
    assert!(partition.recovery().clean_shutdown);
    assert_eq!(committed_offset(&log.consumer("g").subscribe(["t"]).open().unwrap(), "t", 0), Some(10));
    disk.fill(0);
    assert_eq!(log.delete_records(("t", 0), Offset(3)).unwrap(), Offset(3));
    disk.fill(0);
    log.set_topic_config("t", TopicConfig::new().set("retention.bytes", "0").unwrap()).unwrap();
    disk.maintain(&log);
    assert_eq!(partition.log_start_offset(), Offset(10));
    disk.fill(0);
    log.delete_topic("t").unwrap();
    log.close().unwrap();
}

/// Covers a log that was created without a reserve, and cannot create one because the disk is already full.
fn log_without_reserve_opens_and_deletes_records(disk: &Disk) {
    let log = disk.builder().disk_reserve_bytes(0).open().unwrap();
    log.create_topic("t", topic()).unwrap();
    send_until_full(&log, "t");
    disk.fill(0);
    log.close().unwrap();
    disk.fill(0);
    let log = disk.open();
    disk.fill(0);
    assert_eq!(log.delete_records(("t", 0), Offset(200)).unwrap(), Offset(200));
    send(&log, "t", 20).unwrap();
    log.close().unwrap();
    assert!(disk.open().recovery_problems().is_empty());
}

fn unmanaged_partition_frees_space_on_a_full_disk(disk: &Disk) {
    let config = PartitionConfig::new().segment_bytes(1 << 20).retention(Retention::forever().bytes(8 * MIB));
    let open = || {
        let builder = Partition::builder(disk.path("wal-0")).config(config.clone());
        builder.storage(Arc::clone(&disk.storage)).open().unwrap()
    };
    let value = "x".repeat(RECORD_BYTES);
    let fill = |partition: &Partition| {
        let error = (0..1_000).find_map(|_| partition.append(&mut wal::batch(1, &value)).err()).unwrap();
        assert!(error.is_disk_full(), "{error}");
        partition.sync().unwrap();
        disk.fill(0);
    };
    let partition = open();
    fill(&partition);
    assert!(partition.maintain_at(wal::far_future()).unwrap().deleted_segments.len() > 10);
    wal::append(&partition, 10, &value);
    fill(&partition);
    let end = partition.log_end_offset();
    partition.close().unwrap();

    disk.fill(0);
    let partition = open();
    assert!(partition.recovery().is_intact());
    disk.fill(0);
    assert_eq!(partition.delete_records(end).unwrap(), end);
    wal::append(&partition, 10, &value);
}

fn topic_creation_on_a_full_disk_does_not_prevent_opening(disk: &Disk) {
    let log = disk.open();
    log.create_topic("t", topic()).unwrap();
    send_until_full(&log, "t");
    disk.fill(0);
    assert!(log.increase_partitions_to("t", 40).unwrap_err().is_disk_full());
    disk.fill(0);
    assert!(log.create_topic("new", topic().partitions(40)).unwrap_err().is_disk_full());
    log.close().unwrap();

    disk.fill(0);
    let log = disk.open();
    assert_eq!(log.describe_topic("t").unwrap().config.get_partitions(), 1);
    log.delete_topic("t").unwrap();
    disk.maintain(&log);
    send(&log, "new", 1).unwrap();

    log.close().unwrap();
    assert!(disk.open().partition(("new", 0)).unwrap().recovery().clean_shutdown);
}

fn offset_commits_leave_room_to_delete_a_topic(disk: &Disk) {
    let log = disk.builder().disk_reserve_bytes(256 << 10).open().unwrap();
    log.create_topic("t", topic()).unwrap();
    log.create_topic("wide", topic().partitions(50)).unwrap();
    commit(&log, "wide", 0).unwrap();
    send(&log, "t", 20).unwrap();
    disk.fill(0);
    let commits = (0..1_000).take_while(|_| commit(&log, "wide", 0).is_ok()).count();
    // A copy-on-write file system can use two new blocks of the reserve for each commit.
    assert!((25..1_000).contains(&commits), "{commits} commits");
    log.delete_topic("t").unwrap();
    disk.maintain(&log);
    commit(&log, "wide", 0).unwrap();
}

#[test]
fn small_partitions_take_little_space() {
    assert_small_partitions_take_little_space(&Disk::from_storage(MemoryStorage::new(1)));
}

#[test]
#[ignore = "needs the mounts of `.ci/run disk_full`"]
fn small_partitions_take_little_space_on_a_mounted_disk() {
    assert_small_partitions_take_little_space(&Disk::mounted(64));
}

#[test]
#[ignore = "needs the mounts of `.ci/run disk_full`"]
fn log_is_read_and_backed_up_on_a_read_only_mount() {
    let disk = Disk::mounted(32);
    let view = tempfile::tempdir().unwrap();
    let backup = tempfile::tempdir().unwrap();
    let log = disk.open();
    log.create_topic("t", topic()).unwrap();
    send(&log, "t", 3).unwrap();
    commit(&log, "t", 1).unwrap();
    let mounted = Command::new("mount").args(["-o", "bind,ro"]).arg(disk.path("log")).arg(view.path()).status();
    assert!(mounted.unwrap().success());
    let result = Log::open_read_only(&view).and_then(|log| {
        let records = log.partition(("t", 0))?.read(ReadOptions::new())?.records().count();
        Ok((records, log.lag("g")?.total.records, log.backup(&backup)?.missing_partitions.len()))
    });
    let is_writable = std::fs::write(view.path().join("file"), "").is_ok();
    assert!(Command::new("umount").arg(view.path()).status().unwrap().success());
    assert_eq!((result.unwrap(), is_writable), ((3, 2, 0), false));
}

fn assert_small_partitions_take_little_space(disk: &Disk) {
    let log = disk.open();
    let partitions = scaled(1_000);
    log.create_topic("t", TopicConfig::new().partitions(partitions)).unwrap();
    for index in 0..partitions {
        wal::append(&log.raw_partition("t", index).unwrap(), 1, "0123456789");
    }
    let while_open = disk.used_bytes();
    log.close().unwrap();
    assert!(while_open <= 2 * disk.used_bytes().min(25 * MIB), "{while_open} bytes");
}

fn default_segment_size_adapts_to_the_retention_size(disk: &Disk) {
    let log = disk.open();
    let config = TopicConfig::new().retention(Retention::forever().bytes(10 * MIB));
    log.create_topic("explicit", config.clone().segment_bytes(4 << 20)).unwrap();
    send(&log, "explicit", 50).unwrap();
    assert_eq!(log.stats().unwrap().segments, 1);
    log.delete_topic("explicit").unwrap();

    log.create_topic("t", TopicConfig::new()).unwrap();
    log.set_topic_config("t", config).unwrap();
    for _ in 0..12 {
        send(&log, "t", 50).unwrap();
        disk.maintain(&log);
        assert!(log.stats().unwrap().bytes <= 10 * MIB + 10 * MIB / 8);
    }
    assert!(log.stats().unwrap().bytes >= 10 * MIB);
}

#[test]
fn writes_resume_when_another_program_frees_space() {
    let disk = Disk::in_memory(8);
    let log = disk.open();
    log.create_topic("t", topic()).unwrap();
    disk.fill(0);
    commit(&log, "t", 0).unwrap();
    let error = send(&log, "t", 1).unwrap_err();
    assert!(error.to_string().contains("to restore the log's disk reserve"), "{error}");
    disk.remove_filler();
    send(&log, "t", 1).unwrap();
}

#[test]
fn log_opens_on_a_full_disk_after_a_crash() {
    for (seed, reserve_bytes) in sample((0..8).zip([0, MIB].into_iter().cycle())) {
        let open = |storage: &MemoryStorage| -> Log {
            Disk::from_storage(storage.clone()).builder().disk_reserve_bytes(reserve_bytes).open().unwrap()
        };
        let storage = MemoryStorage::new(seed);
        storage.set_capacity(Some(4 * MIB));
        let log = open(&storage);
        log.create_topic("t", topic()).unwrap();
        send_until_full(&log, "t");
        let end = log.partition(("t", 0)).unwrap().log_end_offset();

        let storage = if seed < 2 { storage.kill() } else { storage.crash(seed) };
        storage.set_capacity(Some(storage.used_bytes()));
        let log = open(&storage);
        assert!(log.recovery_problems().is_empty());
        assert!(log.delete_records(("t", 0), log.high_watermark(("t", 0)).unwrap()).unwrap() >= end);
        send(&log, "t", 20).unwrap();
    }
}

/// Returns a partition with the offsets 0 to 9, each in its own segment.
fn with_ten_segments(storage: &MemoryStorage) -> Partition {
    let partition = wal::open(storage, PartitionConfig::new().segment_bytes(100));
    for _ in 0..10 {
        wal::append(&partition, 1, "value");
    }
    partition
}

#[test]
fn crash_during_deletion_on_a_full_disk_leaves_no_gap() {
    for operation in 0.. {
        let storage = MemoryStorage::new(operation);
        let partition = with_ten_segments(&storage);
        storage.set_disk_full();
        storage.crash_at(storage.operation_count() + operation);
        let result = partition.delete_records(Offset(3));
        let was_interrupted = storage.has_lost_power();
        let recovered = wal::open(&storage.crash(operation), PartitionConfig::new());
        let start = recovered.log_start_offset();
        assert!(recovered.recovery().is_intact(), "{:?}", recovered.recovery());
        assert!(partition.log_start_offset() <= start && start <= Offset(3));
        assert_eq!(wal::offsets(&recovered).unwrap(), (start.0..10).collect::<Vec<_>>());
        if !was_interrupted {
            return assert_eq!(result.unwrap(), Offset(3));
        }
    }
}

#[test]
fn segments_are_deleted_if_a_rename_needs_space() {
    let storage = MemoryStorage::new(1);
    let partition = with_ten_segments(&storage);
    storage.fail_when(|operation| (operation.kind == OperationKind::Rename).then_some(Fault::NoSpace));
    partition.delete_records(Offset(9)).unwrap();
    assert_eq!(storage.paths().iter().filter(|path| path.to_string_lossy().contains(".log")).count(), 1);
}

#[test]
fn leader_epoch_started_on_a_full_disk_is_saved_before_its_first_append() {
    let crashed = MemoryStorage::new(1);
    let _partition = with_ten_segments(&crashed);
    let storage = crashed.crash(1);
    storage.set_disk_full();
    let partition = wal::open(&storage, PartitionConfig::new());
    storage.clear_disk_full();
    wal::append(&partition, 1, "value");
    let recovered = wal::open(&storage.crash(2), PartitionConfig::new());
    assert!(recovered.recovery().new_leader_epoch > partition.recovery().new_leader_epoch);
    assert_eq!(wal::offsets(&recovered).unwrap().len(), 11);
}

/// A sync is slower if the length of the file has changed, so the partition should preallocate space in large steps.
#[test]
fn busy_partition_rarely_extends_its_file() {
    let storage = MemoryStorage::new(1);
    let partition = wal::open(&storage, PartitionConfig::new());
    storage.record_history();
    for _ in 0..2_000 {
        wal::append(&partition, 1, &"x".repeat(1_000));
    }
    let extensions = storage.history().iter().filter(|operation| operation.kind == OperationKind::Extend).count();
    assert!((5..30).contains(&extensions), "{extensions} extensions");
}
