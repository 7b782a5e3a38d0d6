//! Tests that the decompressed size limit also applies to appends. Otherwise a batch could be acknowledged although
//! every read of it would fail.
#![cfg(feature = "lz4")]

use taffrail::storage::MemoryStorage;
use taffrail::types::Compression;
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record};

fn batch(bytes: usize, compression: Compression) -> BatchBuilder {
    let mut batch = BatchBuilder::new().compression(compression);
    batch.push(&Record::new(&vec![7; bytes])).unwrap();
    batch
}

/// Returns an LZ4 batch whose records total exactly `bytes` bytes before compression.
fn batch_of_size(bytes: usize) -> BatchBuilder {
    let found = (0..bytes)
        .map(|length| batch(length, Compression::Lz4))
        .find(|batch| batch.size_bytes() == taffrail::record::HEADER_BYTES + bytes);
    found.unwrap()
}

fn config(limit: usize) -> PartitionConfig {
    PartitionConfig::new().max_decompressed_bytes(limit)
}

fn open(limit: usize) -> Partition {
    let storage = MemoryStorage::new(1).shared();
    Partition::builder("wal-0").config(config(limit)).storage(storage).open().unwrap()
}

fn count_fetched_records(partition: &Partition, offset: u64) -> Result<usize, Error> {
    Ok(partition.read(Offset(offset), ReadOptions::default())?.records().count())
}

#[test]
fn append_enforces_exact_decompression_limit() {
    let partition = open(1000);
    let _ = partition.append(&mut batch_of_size(1000)).unwrap();
    let mut oversized = batch_of_size(1001);
    let result = partition.append(&mut oversized).map(drop);
    assert!(matches!(result, Err(Error::DecompressedSizeExceeded { codec: "lz4", limit: 1000, .. })), "{result:?}");
    assert_eq!((partition.log_end_offset(), oversized.len()), (Offset(1), 1), "the builder keeps its records");
    let _ = partition.append(&mut batch(5000, Compression::None)).unwrap();
    partition.sync().unwrap();
    assert_eq!([0, 1].map(|offset| count_fetched_records(&partition, offset).unwrap()), [1, 1]);
}

/// The new limit also applies to existing segments.
#[test]
fn changed_limit_applies_immediately() {
    let partition = open(1000);
    partition.set_config(config(2000)).unwrap();
    partition.append(&mut batch_of_size(1500)).unwrap().wait().unwrap();
    assert_eq!(count_fetched_records(&partition, 0).unwrap(), 1);
    partition.set_config(config(1000)).unwrap();
    assert!(matches!(count_fetched_records(&partition, 0), Err(Error::DecompressedSizeExceeded { limit: 1000, .. })));
    partition.set_config(config(1500)).unwrap();
    assert_eq!(count_fetched_records(&partition, 0).unwrap(), 1);
}

/// A follower must accept every batch that its leader accepted.
#[test]
fn follower_append_ignores_limit() {
    let leader = open(2000);
    let follower = open(1000);
    let mut builder = batch_of_size(1500);
    let bytes = builder.encode().unwrap().to_vec();
    let _ = leader.append(&mut builder).unwrap();
    let _ = follower.append_as_follower(&bytes, follower.leader_epoch()).unwrap();
    assert_eq!(follower.log_end_offset(), Offset(1));
}
