//! The read calls that lookups and scans need.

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

#[test]
fn fetch_is_filled_however_large_the_batch_before_it_is() {
    const MAX_BYTES: usize = 256 << 10;
    let mut random = fastrand::Rng::with_seed(1);
    let storage = MemoryStorage::new(1);
    let partition = wal::open(&storage, PartitionConfig::new().durability(Durability::Os));
    let sizes: Vec<_> = (0..40).map(|_| random.choice([10, 3_000, 50_000, 100_000]).unwrap()).collect();
    for size in &sizes {
        wal::append_unsynced(&partition, 2, &"v".repeat(size / 2));
    }
    let batch_bytes = |index: usize| {
        let fetched = partition.read(Offset(2 * index as u64), ReadOptions::new().max_bytes(0)).unwrap();
        fetched.batches().iter().map(|batch| batch.header().size()).sum::<u64>()
    };
    let sizes: Vec<_> = (0..sizes.len()).map(batch_bytes).collect();
    for first in 0..sizes.len() {
        let fits = |count: &usize| sizes[first..first + count].iter().sum::<u64>() <= MAX_BYTES as u64;
        let expected = (1..=sizes.len() - first).take_while(fits).count();
        storage.record_history();
        let earlier_operations = storage.history().len();
        let fetched = partition.read(Offset(2 * first as u64), ReadOptions::new().max_bytes(MAX_BYTES)).unwrap();
        assert_eq!(fetched.batches().iter().count(), expected, "from batch {first}");

        let start: u64 = sizes[..first].iter().sum();
        let reads = storage.history().split_off(earlier_operations);
        let skipped_bytes = reads.iter().map(|read| read.range.end.min(start).saturating_sub(read.range.start));
        assert!(skipped_bytes.sum::<u64>() <= 32 << 10, "from batch {first}: {reads:?}");
    }
}
