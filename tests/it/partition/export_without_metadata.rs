//! Tests that a corrupt `partition.metadata` does not fail `Partition::export`. The records matter more than the topic
//! id, so the file is omitted.

use taffrail::storage::MemoryStorage;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record};

#[test]
fn export_omits_corrupt_partition_metadata() {
    for content in [&b"x"[..], b"version: 7\ntopic_id: AAAAAAAAAAAAAAAAAAAAAA\n", &[0; 100]] {
        let storage = MemoryStorage::new(1);
        let open = |path| Partition::builder(path).config(PartitionConfig::new()).storage(storage.shared()).open();
        let partition = open("data/wal-0").unwrap();
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("v")).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
        storage.set_contents("data/wal-0/partition.metadata", content).unwrap();
        assert_eq!(partition.export("data/copy-0").unwrap(), Offset(1));
        let copy = open("data/copy-0").unwrap();
        assert!(copy.recovery().clean_shutdown);
        assert_eq!(copy.read(Offset(0), ReadOptions::new()).unwrap().records().count(), 1);
        assert!(storage.contents("data/copy-0/partition.metadata").is_none());
    }
}
