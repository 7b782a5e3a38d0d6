//! Tests that a partition directory written by Kafka can be opened, read and appended to, with the same results as in
//! Kafka.
//!
//! The Kafka fixture has log end offset 354 and leader epoch 6. `copy_fixture(to, true)` copies it together with the
//! broker's checkpoints and clean-shutdown file. `copy_fixture(to, false)` copies only the partition directory.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use taffrail::config::Durability;
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record};

use crate::support::kafka::{check_content, check_epochs, check_timestamps, copy_fixture, fixture_path, read_all};

fn config() -> PartitionConfig {
    PartitionConfig::new().segment_bytes(32_768)
}

fn append_one(partition: &Partition, value: &str) -> Offset {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).key("later")).unwrap();
    let appended = partition.append(&mut batch).unwrap();
    let offset = appended.offsets.start;
    appended.wait().unwrap();
    offset
}

#[test]
fn kafka_partition_with_broker_checkpoints_opens_cleanly() {
    let directory = tempfile::tempdir().unwrap();
    let path = copy_fixture(directory.path(), /* with_broker_files */ true);
    let partition = Partition::open(&path, config()).unwrap();
    assert!(partition.recovery().clean_shutdown && partition.recovery().imported);
    assert_eq!(partition.leader_epoch(), LeaderEpoch(6));
    check_content(&partition);
    check_timestamps(&partition);
    check_epochs(&partition);
    assert_eq!(append_one(&partition, "one"), Offset(354));
    partition.close().unwrap();
    let partition = Partition::open(&path, config()).unwrap();
    assert!(partition.recovery().clean_shutdown && !partition.recovery().imported);
    assert_eq!(append_one(&partition, "two"), Offset(355));
    assert_eq!(read_all(&partition, IsolationLevel::ReadCommitted, 1 << 20).last(), Some(&355));
}

#[test]
fn kafka_partition_without_broker_checkpoints_is_recovered() {
    let directory = tempfile::tempdir().unwrap();
    let path = copy_fixture(directory.path(), /* with_broker_files */ false);
    let partition = Partition::open(&path, config().durability(Durability::Os)).unwrap();
    let recovery = partition.recovery();
    assert!(
        !recovery.clean_shutdown
            && recovery.imported
            && recovery.truncated_tail.is_none()
            && recovery.corrupt_ranges.is_empty()
    );
    assert_eq!(recovery.segments_verified, 7);
    check_content(&partition);
    check_timestamps(&partition);
    // An unclean shutdown starts a new leader epoch.
    assert_eq!(partition.leader_epoch(), LeaderEpoch(7));
    assert_eq!(partition.end_offset_for_epoch(LeaderEpoch(6)), Some((LeaderEpoch(6), Offset(354))));
    assert_eq!(append_one(&partition, "one"), Offset(354));
}

#[test]
fn transaction_indexes_are_rebuilt() {
    let directory = tempfile::tempdir().unwrap();
    let path = copy_fixture(directory.path(), /* with_broker_files */ false);
    let indexes: Vec<PathBuf> = fs::read_dir(&path)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "txnindex" || e == "index" || e == "timeindex"))
        .collect();
    for index in &indexes {
        fs::remove_file(index).unwrap();
    }
    let partition = Partition::open(&path, config()).unwrap();
    check_content(&partition);
    check_timestamps(&partition);
    drop(partition);
    // Compaction left only the marker of producer 4003's transaction, so its entry in the first segment's transaction
    // index cannot be rebuilt. The other transaction indexes match Kafka's byte for byte.
    for name in ["00000000000000000167.txnindex", "00000000000000000251.txnindex"] {
        let rebuilt = fs::read(path.join(name)).unwrap();
        let original = fs::read(fixture_path().join("orders-0").join(name)).unwrap();
        assert_eq!(rebuilt, original, "{name}");
    }
}

/// Closing adds a producer snapshot at the new log end offset. The next open deletes the snapshot at the previous log
/// end offset.
#[test]
fn open_preserves_snapshots_and_partition_metadata() {
    let directory = tempfile::tempdir().unwrap();
    let path = copy_fixture(directory.path(), /* with_broker_files */ true);
    let metadata_files = |path: &Path| -> BTreeSet<(String, Vec<u8>)> {
        fs::read_dir(path)
            .unwrap()
            .map(|entry| entry.unwrap())
            .filter(|entry| {
                let name = entry.file_name().into_string().unwrap();
                name.ends_with(".snapshot") || name == "partition.metadata"
            })
            .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
            .collect()
    };
    let before = metadata_files(&path);
    let partition = Partition::open(&path, config()).unwrap();
    assert_eq!(metadata_files(&path), before);
    append_one(&partition, "one");
    partition.close().unwrap();
    // The appended record has no producer id, so the new snapshot has the same producer state as the previous snapshot.
    let snapshot_name = |offset: u64| format!("{offset:020}.snapshot");
    let last = before.iter().find(|(name, _)| *name == snapshot_name(354)).unwrap().1.clone();
    let expected = before.iter().cloned().chain([(snapshot_name(355), last)]).collect();
    // Snapshots may list producers in any order, so skip the 10-byte header and sort the 46-byte entries.
    let normalize = |files: BTreeSet<(String, Vec<u8>)>| -> BTreeSet<(String, Vec<Vec<u8>>)> {
        let sorted = |bytes: &[u8]| {
            let mut entries: Vec<_> = bytes[10..].chunks(46).map(<[u8]>::to_vec).collect();
            entries.sort();
            entries
        };
        files.into_iter().map(|(name, bytes)| (name, sorted(&bytes))).collect()
    };
    assert_eq!(normalize(metadata_files(&path)), normalize(expected));
    let reopened = Partition::open(&path, config()).unwrap();
    drop(reopened);
    assert!(
        !metadata_files(&path).iter().any(|(name, _)| *name == snapshot_name(354)),
        "a stale snapshot without a matching segment must be deleted"
    );
}
