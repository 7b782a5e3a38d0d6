//! Tests for segment files that were truncated or deleted externally. Recovery must report the lost offsets and an
//! unclean shutdown, and readers must detect the truncation.

use taffrail::config::{CorruptionPolicy, Durability};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Error, Log, Offset, Partition, PartitionConfig, Record, TopicConfig};

fn open(storage: &MemoryStorage) -> Log {
    Log::builder("data")
        .storage(storage.shared())
        .background_threads(false)
        .seed(1)
        .corruption_policy(CorruptionPolicy::Tolerate)
        .open()
        .unwrap()
}

fn append(partition: &Partition, value: &str) -> Offset {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value)).unwrap();
    let appended = partition.append(&mut batch).unwrap();
    let offset = appended.offsets.start;
    appended.wait().unwrap();
    offset
}

/// Returns the storage of a closed log with six records in each of `t-0` and `t-1`.
fn closed_log() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let log = open(&storage);
    log.create_topic("t", TopicConfig::new().partitions(2)).unwrap();
    for index in 0..2 {
        let partition = log.raw_partition("t", index).unwrap();
        (0..6).for_each(|offset| assert_eq!(append(&partition, "value"), Offset(offset)));
    }
    log.close().unwrap();
    storage
}

/// Returns the first three of the six batches.
fn first_half(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len() / 2]
}

#[test]
fn external_truncation_at_batch_boundary_is_reported() {
    let storage = closed_log();
    let mut log = open(&storage);
    let mut reader = log.reader().topics(["t"]).open().unwrap();
    while !reader.try_poll().unwrap().is_empty() {}
    let position = reader.position(("t", 0)).unwrap();
    log.close().unwrap();
    let path = "data/t-0/00000000000000000000.log";
    let bytes = storage.contents(path).unwrap();
    storage.set_contents(path, first_half(&bytes)).unwrap();

    log = open(&storage);
    let problems = log.recovery_problems();
    let [(name, recovery)] = problems.as_slice() else { panic!("{problems:?}") };
    assert_eq!(name.to_string(), "t-0");
    assert!(!recovery.clean_shutdown && recovery.lost_offsets == Some(Offset(3)..Offset(6)), "{recovery:?}");
    let mut reader = log.reader().topics(["t"]).open().unwrap();
    reader.seek(("t", 0), position).unwrap();
    reader.try_poll().expect("the position should still be valid");
    let partition = log.raw_partition("t", 0).unwrap();
    let result = partition.try_read(Offset(3), taffrail::ReadOptions::new());
    assert!(matches!(result, Err(Error::Corrupt { offsets, .. }) if offsets == (Offset(3)..Offset(6))));
    assert_eq!(append(&partition, "other"), Offset(6));
    log.close().unwrap();
    assert_eq!(open(&storage).recovery_problems()[0].1.lost_offsets, Some(Offset(3)..Offset(6)));
}

#[test]
fn partition_with_deleted_files_resumes_at_previous_end() {
    for remove_directory in [true, false] {
        let storage = closed_log();
        let files = storage.paths().into_iter().filter(|path| path.starts_with("data/t-1"));
        for path in
            files.filter(|path| remove_directory || path.extension().is_some_and(|extension| extension == "log"))
        {
            storage.shared().remove(&path).unwrap();
        }
        if remove_directory {
            storage.shared().remove_directory("data/t-1".as_ref()).unwrap();
        }
        let log = open(&storage);
        let problems = log.recovery_problems();
        let [(name, recovery)] = problems.as_slice() else { panic!("{problems:?}") };
        assert_eq!((name.to_string().as_str(), recovery.lost_offsets.clone()), ("t-1", Some(Offset(0)..Offset(6))));
        assert!(!recovery.clean_shutdown);
        let partition = log.raw_partition("t", 1).unwrap();
        assert_eq!((partition.log_start_offset(), partition.log_end_offset()), (Offset(0), Offset(6)));
        assert_eq!(append(&partition, "other"), Offset(6));
        partition.acknowledge_corruption().unwrap();
        drop(partition);
        log.close().unwrap();
        let log = open(&storage);
        assert!(log.recovery_problems().is_empty());
        assert_eq!(log.partition(("t", 1)).unwrap().log_end_offset(), Offset(7));
    }
}

#[test]
fn unmanaged_partition_reports_external_truncation() {
    for durability in [Durability::Sync, Durability::Os] {
        let storage = MemoryStorage::new(1);
        let config = PartitionConfig::new().durability(durability);
        let open = || Partition::builder("wal-0").config(config.clone()).storage(storage.shared()).open();
        let partition = open().unwrap();
        (0..6).for_each(|offset| assert_eq!(append(&partition, "value"), Offset(offset)));
        partition.close().unwrap();
        let path = "wal-0/00000000000000000000.log";
        let bytes = storage.contents(path).unwrap();
        storage.set_contents(path, first_half(&bytes)).unwrap();
        let recovery = open().unwrap().recovery();
        assert!(!recovery.clean_shutdown && recovery.lost_offsets == Some(Offset(3)..Offset(6)), "{recovery:?}");
        assert!(recovery.new_leader_epoch.is_some() && !recovery.is_intact());
    }
}

#[test]
fn log_reports_its_corrupt_log_start_checkpoint_once() {
    const CHECKPOINT: &str = "data/log-start-offset-checkpoint";
    let storage = closed_log();
    let log = open(&storage);
    log.delete_records(("t", 0), Offset(3)).unwrap();
    log.close().unwrap();
    storage.flip_bit(CHECKPOINT, 8, 0).unwrap();

    let log = open(&storage);
    log.create_topic("new", TopicConfig::new()).unwrap();
    let problems = log.recovery_problems();
    assert_eq!(problems.len(), 2, "{problems:?}");
    assert_eq!(problems[0].1.ignored_files, [std::path::Path::new(CHECKPOINT)]);
    log.close().unwrap();
    assert!(open(&storage).recovery_problems().is_empty());
}
