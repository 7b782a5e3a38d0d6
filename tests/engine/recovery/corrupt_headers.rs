//! Tests that reads do not trust an unverified batch header.
//!
//! A flipped bit in `lastOffsetDelta` can make a batch appear to extend past the high watermark. Treating that as "no
//! data yet" would make readers spin forever. A corrupt batch must instead produce an error with the offset to resume
//! from. In contrast, if the high watermark really is inside a valid batch, the reader must wait.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use taffrail::config::HighWatermarkMode;
use taffrail::partition::ReadLimit;
use taffrail::record::BatchHeader;
use taffrail::storage::MemoryStorage;
use taffrail::types::LeaderEpoch;
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record};

fn open(storage: &MemoryStorage, config: PartitionConfig) -> Partition {
    Partition::builder("data/wal-0").config(config).storage(storage.shared()).open().unwrap()
}

fn batch(records: u64) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    (0..records).for_each(|_| batch.push(&Record::new("v")).unwrap());
    batch
}

fn append(partition: &Partition, records: u64) {
    partition.append(&mut batch(records)).unwrap().wait().unwrap();
}

/// Appends a one-record batch at `base` as a follower, which may leave an offset gap.
fn append_after_gap(partition: &Partition, base: u64) {
    let mut builder = batch(1);
    builder.set_base_offset(Offset(base));
    builder.set_leader_epoch(LeaderEpoch(0));
    let bytes = builder.encode().unwrap().to_vec();
    partition.append_as_follower(&bytes, LeaderEpoch(0)).unwrap().wait().unwrap();
}

fn last_segment_path(storage: &MemoryStorage) -> PathBuf {
    let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    storage.paths().into_iter().rfind(is_log).unwrap()
}

/// Returns the size of the first batch in the last segment.
fn first_batch_size(storage: &MemoryStorage) -> u64 {
    BatchHeader::parse(&storage.contents(last_segment_path(storage)).unwrap()).unwrap().size()
}

/// Reads the whole log. Returns the offsets read and the ranges reported as corrupt.
fn read_skipping_corruption(partition: &Partition, options: ReadOptions) -> (Vec<u64>, Vec<(u64, u64)>) {
    let mut read = Vec::new();
    let mut lost = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.log_end_offset() {
        match partition.read(offset, options) {
            Ok(fetched) => {
                assert!(
                    fetched.next_offset() > offset,
                    "read at offset {offset} made no progress, log end offset {}",
                    partition.log_end_offset()
                );
                read.extend(fetched.records().map(|record| record.offset().0));
                offset = fetched.next_offset();
            }
            Err(Error::Corrupt { offsets, .. }) => {
                lost.push((offsets.start.0, offsets.end.0));
                offset = offsets.end;
            }
            Err(error) => panic!("at {offset}: {error}"),
        }
    }
    (read, lost)
}

#[test]
fn corrupt_last_offset_delta_is_reported() {
    // These header bytes hold `lastOffsetDelta`.
    for byte in 23..=26 {
        for bit in 0..8 {
            let storage = MemoryStorage::new(1);
            let partition = open(&storage, PartitionConfig::new());
            (0..5).for_each(|_| append(&partition, 2));
            storage.flip_bit(last_segment_path(&storage), first_batch_size(&storage) + byte, bit).unwrap();
            for limit in [ReadLimit::HighWatermark, ReadLimit::LogEnd] {
                let actual = read_skipping_corruption(&partition, ReadOptions::new().up_to(limit));
                assert_eq!(actual, (vec![0, 1, 4, 5, 6, 7, 8, 9], vec![(2, 4)]), "byte {byte}, bit {bit}");
                let actual = read_skipping_corruption(&partition, ReadOptions::new().up_to(limit).max_bytes(1));
                assert_eq!(actual, (vec![0, 1, 4, 5, 6, 7, 8, 9], vec![(2, 4)]), "byte {byte}, bit {bit}");
            }
        }
    }
}

/// The checksum does not cover the base offset. In a log with gaps, the base offset can only be checked against the
/// following batches or the log end offset.
#[test]
fn corrupt_base_offset_is_reported_in_log_with_gaps() {
    for is_last_batch in [false, true] {
        for (byte, bit) in [(1, 0), (3, 5), (5, 0), (6, 7), (7, 5)] {
            let storage = MemoryStorage::new(1);
            let partition = open(&storage, PartitionConfig::new());
            append(&partition, 1);
            append_after_gap(&partition, 5);
            if !is_last_batch {
                append(&partition, 2);
            }
            storage.flip_bit(last_segment_path(&storage), first_batch_size(&storage) + byte, bit).unwrap();
            let (read, lost) = read_skipping_corruption(&partition, ReadOptions::new());
            let expected = if is_last_batch { vec![0] } else { vec![0, 6, 7] };
            assert_eq!(read, expected, "byte {byte}, bit {bit}, last {is_last_batch}");
            assert_eq!(lost.len(), 1, "byte {byte}, bit {bit}, last {is_last_batch}: {lost:?}");
            assert!(lost[0].0 <= 5 && lost[0].1 == 6, "byte {byte}, bit {bit}, last {is_last_batch}: {lost:?}");
        }
    }
}

#[test]
fn high_watermark_inside_valid_batch_blocks_reader() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, PartitionConfig::new().high_watermark_mode(HighWatermarkMode::Manual));
    append(&partition, 4);
    append_after_gap(&partition, 9);
    partition.advance_high_watermark(Offset(2)).unwrap();
    assert!(partition.read(Offset(0), ReadOptions::new()).unwrap().is_empty());
    // The reader advances through the gap up to the high watermark, then waits for the next batch to be committed.
    partition.advance_high_watermark(Offset(7)).unwrap();
    assert_eq!(read_up_to(&partition, 7), [0, 1, 2, 3]);
    let started = Instant::now();
    let fetched = partition.read(Offset(7), ReadOptions::new().max_wait(Duration::from_millis(50))).unwrap();
    assert!(fetched.is_empty() && started.elapsed() >= Duration::from_millis(50));
    partition.advance_high_watermark(Offset(10)).unwrap();
    assert_eq!(read_skipping_corruption(&partition, ReadOptions::new()).0, [0, 1, 2, 3, 9]);
}

fn read_up_to(partition: &Partition, end: u64) -> Vec<u64> {
    let mut offset = Offset(0);
    let mut read = Vec::new();
    while offset < Offset(end) {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        assert!(fetched.next_offset() > offset, "read at offset {offset} made no progress");
        read.extend(fetched.records().map(|record| record.offset().0));
        offset = fetched.next_offset();
    }
    read
}
