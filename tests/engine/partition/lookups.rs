//! The read calls that a lookup needs once the index is in a file.

use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::{Durability, Offset, Partition, PartitionConfig, ReadOptions};

use crate::support::wal::{self, DIRECTORY};

/// The index has an entry for each record, and is too large to be searched with one read call.
const RECORDS: u64 = 3000;

fn reopened_partition(storage: &MemoryStorage) -> Partition {
    let config = PartitionConfig::new().durability(Durability::Os).index_interval_bytes(1);
    let open = || Partition::builder(DIRECTORY).config(config.clone()).storage(storage.shared()).open().unwrap();
    let partition = open();
    for index in 0..RECORDS {
        wal::append_unsynced(&partition, 1, &index.to_string());
    }
    partition.close().unwrap();
    open()
}

fn reads_of(storage: &MemoryStorage, extension: &str) -> usize {
    let reads = storage.history().into_iter().filter(|operation| operation.kind == OperationKind::Read);
    reads.filter(|operation| operation.path.extension().is_some_and(|found| found == extension)).count()
}

#[test]
fn frequent_lookups_take_one_read_call_each() {
    let storage = MemoryStorage::new(1);
    let partition = reopened_partition(&storage);
    let look_up = |count| {
        for offset in (0..count).map(|index| index * 7919 % RECORDS) {
            let record = partition.get(Offset(offset)).unwrap().unwrap();
            assert_eq!(record.value(), Some(offset.to_string().as_bytes()));
        }
    };
    look_up(200);
    storage.record_history();
    look_up(RECORDS);
    assert_eq!(reads_of(&storage, "index"), 0);
    assert_eq!(reads_of(&storage, "log") as u64, RECORDS);
}

#[test]
fn scan_leaves_the_index_in_its_file() {
    let storage = MemoryStorage::new(1);
    let partition = reopened_partition(&storage);
    let mut offset = Offset::ZERO;
    while offset < partition.log_end_offset() {
        offset = partition.read(offset, ReadOptions::new().max_bytes(16 << 10)).unwrap().next_offset();
    }
    storage.record_history();
    partition.get(Offset(100)).unwrap().unwrap();
    assert!(reads_of(&storage, "index") > 0);
}
