//! Tests that fetched data stays valid after the partition is closed, reopened and truncated.
//!
//! Truncating a mapped file in place would raise SIGBUS on the next access to the fetched bytes.

use std::path::Path;
use std::sync::Arc;

use taffrail::partition::TruncateMode;
use taffrail::storage::{FileStorage, MemoryStorage, ReadMode, Storage};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

fn open(storage: &Arc<dyn Storage>, path: &Path) -> Partition {
    let config = PartitionConfig::new().segment_bytes(90 << 10).index_interval_bytes(4096);
    Partition::builder(path).config(config).storage(Arc::clone(storage)).open().unwrap()
}

fn append(partition: &Partition, value: &str, count: usize) {
    for _ in 0..count {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&value.repeat(10_000))).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
}

fn check_fetched_data_outlives_close(new_storage: impl Fn() -> Arc<dyn Storage>, path: &Path) {
    let storage = new_storage();
    let second_storage = new_storage();
    let partition = open(&storage, path);
    append(&partition, "a", 60);
    partition.close().unwrap();
    let partition = open(&storage, path);
    let fetches: Vec<_> =
        (0..60).map(|offset| partition.read(Offset(offset), ReadOptions::new().max_bytes(1)).unwrap()).collect();
    assert!(partition.offset_for_timestamp(Timestamp(0)).unwrap().is_some());
    partition.close().unwrap();

    let partition = open(&second_storage, path);
    assert_eq!(partition.truncate_to(Offset(30), TruncateMode::Force).unwrap(), Offset(30));
    append(&partition, "b", 40);
    assert_eq!(partition.truncate_to(Offset(5), TruncateMode::Force).unwrap(), Offset(5));
    append(&partition, "c", 20);
    for (offset, fetched) in fetches.iter().enumerate() {
        let record = fetched.records().next().unwrap();
        assert_eq!(record.offset().0, offset as u64);
        assert!(record.value().unwrap().iter().all(|byte| *byte == b'a'), "offset {offset} has changed");
    }
    partition.delete_records(Offset(25)).unwrap();
    drop(fetches);
    partition.close().unwrap();
}

#[test]
fn fetched_data_outlives_close_on_memory_storage() {
    let storage = MemoryStorage::new(1);
    check_fetched_data_outlives_close(|| storage.shared(), Path::new("data/wal-0"));
}

#[test]
fn fetched_data_outlives_close_on_file_storage() {
    for read_mode in [ReadMode::Mapped, ReadMode::Buffered] {
        let temp_dir = tempfile::tempdir().unwrap();
        let storage: Arc<dyn Storage> = Arc::new(FileStorage::new().read_mode(read_mode));
        check_fetched_data_outlives_close(|| Arc::clone(&storage), &temp_dir.path().join("wal-0"));
        let temp_dir = tempfile::tempdir().unwrap();
        check_fetched_data_outlives_close(
            || Arc::new(FileStorage::new().read_mode(read_mode)),
            &temp_dir.path().join("wal-0"),
        );
    }
}
