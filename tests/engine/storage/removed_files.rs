//! A log works on the directory that it locked, and stops acknowledging writes once their file is gone.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use taffrail::config::{Durability, JournalConfig};
use taffrail::error::Corruption;
use taffrail::storage::{FileStorage, ReadMode, Storage};
use taffrail::{
    CleanupPolicy, Error, Log, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, TopicConfig,
};

use crate::support::on_disk::{FIRST_SEGMENT, assert_locked, open_partition, open_with_topic, send, values};
use crate::support::trees::{copy_tree, snapshot_directory};
use crate::support::{wait_until, wal};

fn append(partition: &Partition) -> Result<()> {
    partition.append(&mut wal::batch(1, "v"))?.wait()
}

#[track_caller]
fn assert_names_segment<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.unwrap_err();
    let cause = if let Error::Poisoned { cause, .. } = &error { &**cause } else { &error };
    assert!(matches!(cause, Error::Io { path, .. } if path.ends_with(FIRST_SEGMENT)), "{error:?}");
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn durable_writes_fail_once_their_segment_is_gone() {
    let changes: [fn(&Path); 5] = [
        |log| fs::remove_dir_all(log).unwrap(),
        |log| fs::remove_dir_all(log.join("t-0")).unwrap(),
        |log| fs::remove_file(log.join("t-0").join(FIRST_SEGMENT)).unwrap(),
        |log| fs::rename(log.join("t-0"), log.join("../moved")).unwrap(),
        |log| {
            fs::copy(log.join("t-0").join(FIRST_SEGMENT), log.join("copy")).unwrap();
            fs::rename(log.join("copy"), log.join("t-0").join(FIRST_SEGMENT)).unwrap();
        },
    ];
    for change in changes {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        let log = Log::builder(&path).background_threads(false).open().unwrap();
        log.create_topic("t", TopicConfig::new()).unwrap();
        send(&log, "before").unwrap();
        change(&path);
        assert_names_segment(send(&log, "after"));
        send(&log, "later").unwrap_err();
    }
}

#[test]
fn durable_writes_fail_once_their_segment_is_truncated() {
    // The larger value does not fit in the preallocated space, so the file is extended before the write.
    for value in ["after".to_owned(), "v".repeat(500_000)] {
        let root = tempfile::tempdir().unwrap();
        let log = Log::builder(root.path()).background_threads(false).open().unwrap();
        log.create_topic("t", TopicConfig::new()).unwrap();
        send(&log, "before").unwrap();
        fs::write(root.path().join("t-0").join(FIRST_SEGMENT), []).unwrap();
        assert_names_segment(send(&log, &value));
        send(&log, "later").unwrap_err();
    }
}

#[test]
fn compaction_reports_a_segment_that_was_truncated_inside_a_batch() {
    for max_open_files in [1, 100] {
        let root = tempfile::tempdir().unwrap();
        let storage = FileStorage::new().read_mode(ReadMode::Buffered).max_open_files(max_open_files);
        let log = Log::builder(root.path()).storage(Arc::new(storage)).background_threads(false).open().unwrap();
        log.create_topic("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
        let producer = log.producer().open().unwrap();
        producer.send("t", Record::new(&[7_u8; 500]).key("key")).unwrap().wait().unwrap();
        log.partition(("t", 0)).unwrap().roll().unwrap();
        let path = root.path().join("t-0").join(FIRST_SEGMENT);
        fs::File::options().write(true).open(path).unwrap().set_len(200).unwrap();
        let error = log.compact(("t", 0)).unwrap_err();
        assert!(matches!(error, Error::Corrupt { reason: Corruption::Truncated { .. }, .. }), "{error}");
    }
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn unmanaged_partition_fails_once_its_directory_is_removed() {
    for durability in [Durability::Sync, Durability::Os] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("wal");
        let partition = Partition::open(&path, PartitionConfig::new().durability(durability)).unwrap();
        append(&partition).unwrap();
        fs::remove_dir_all(&path).unwrap();
        wait_until("appends fail", || append(&partition).is_err());
        assert_names_segment(append(&partition));
        partition.reopen().unwrap_err();
        partition.close().unwrap_err();
        assert!(!path.exists());
    }
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn removed_segment_is_not_sealed() {
    let root = tempfile::tempdir().unwrap();
    let partition = Partition::open(root.path(), PartitionConfig::new().durability(Durability::Os)).unwrap();
    append(&partition).unwrap();
    fs::remove_file(root.path().join(FIRST_SEGMENT)).unwrap();
    assert_names_segment(partition.roll());
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn renamed_log_leaves_the_new_log_at_its_path_alone() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let moved = root.path().join("moved");
    let storage: Arc<dyn Storage> = Arc::new(FileStorage::new().max_open_files(2));
    let old = Log::builder(&path).storage(Arc::clone(&storage)).open().unwrap();
    old.create_topic("t", TopicConfig::new()).unwrap();
    send(&old, "a").unwrap();
    fs::rename(&path, &moved).unwrap();
    assert_locked(Log::open(&moved));
    let new = open_with_topic(&path);
    send(&new, "new").unwrap();
    new.close().unwrap();
    assert_locked(Log::builder(&path).storage(storage).open());

    let before = snapshot_directory(&path);
    old.partition(("t", 0)).unwrap().roll().unwrap();
    send(&old, "b").unwrap();
    old.create_topic("u", TopicConfig::new()).unwrap();
    old.close().unwrap();
    assert!(snapshot_directory(&path) == before);
    let old = Log::open(&moved).unwrap();
    assert_eq!(values(&old), ["a", "b"]);
    assert_eq!(old.list_topics().unwrap(), ["t", "u"]);
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn removed_partition_leaves_the_new_one_at_its_path_alone() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("wal");
    let old = open_partition(&path).unwrap();
    append(&old).unwrap();
    fs::remove_dir_all(&path).unwrap();
    open_partition(&path).unwrap().close().unwrap();
    let before = snapshot_directory(&path);
    old.roll().unwrap_err();
    old.set_user_metadata(b"vote").unwrap_err();
    old.close().unwrap_err();
    assert!(snapshot_directory(&path) == before);
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn log_leaves_a_replaced_partition_directory_alone() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let log = Log::builder(&path).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    send(&log, "a").unwrap();
    fs::rename(path.join("t-0"), root.path().join("moved")).unwrap();
    copy_tree(&root.path().join("moved"), &path.join("t-0"));
    let before = snapshot_directory(&path.join("t-0"));
    log.partition(("t", 0)).unwrap().roll().unwrap_err();
    log.reopen_partition(("t", 0)).unwrap_err();
    send(&log, "b").unwrap_err();
    log.close().unwrap_err();
    assert!(snapshot_directory(&path.join("t-0")) == before);
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn replaced_partition_directory_is_not_blamed_on_the_disk() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let storage: Arc<dyn Storage> = Arc::new(FileStorage::new().max_open_files(1));
    let log = Log::builder(&path).storage(Arc::clone(&storage)).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    send(&log, "a").unwrap();
    let partition = log.partition(("t", 0)).unwrap();
    // This closes the descriptor of the segment.
    storage.create(&root.path().join("other"), 0).unwrap();
    fs::rename(path.join("t-0"), root.path().join("moved")).unwrap();
    copy_tree(&root.path().join("moved"), &path.join("t-0"));
    assert_names_segment(partition.read(Offset(0), ReadOptions::new()));
}

/// The acknowledged records must be in a journal that exists, or else in synced segments.
#[test]
fn removed_journal_is_not_used_again() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let log = Log::builder(&path).journal(JournalConfig::new().min_partitions(2)).background_threads(false);
    let log = log.open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(4)).unwrap();
    let mut producer = log.producer().open().unwrap();
    let mut write_rounds = || {
        for _ in 0..5 {
            for partition in 0..4 {
                let _ = producer.send("t", Record::new("v").partition(partition)).unwrap();
            }
            producer.flush().unwrap();
        }
    };
    write_rounds();
    fs::remove_file(path.join("journal-0.taffrail")).unwrap();
    write_rounds();
    assert_eq!(fs::metadata(path.join("journal-1.taffrail")).unwrap().len(), 0);
    assert_eq!(log.partition(("t", 0)).unwrap().high_watermark(), Offset(10));
}
