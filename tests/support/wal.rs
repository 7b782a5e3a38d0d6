//! Helpers that open a small unmanaged partition on in-memory storage, as an application's write-ahead log (WAL), and
//! that append to and read from any partition.

use std::sync::Arc;

use taffrail::clock::{ClockReading, ManualClock, MonotonicTime};
use taffrail::partition::ReadLimit;
use taffrail::storage::MemoryStorage;
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, Timestamp};

pub const DIRECTORY: &str = "data/wal-0";

pub fn config() -> PartitionConfig {
    PartitionConfig::new().segment_bytes(1_500).index_interval_bytes(200)
}

pub fn try_open(storage: &MemoryStorage, directory: &str, config: PartitionConfig) -> Result<Partition> {
    let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
    Partition::builder(directory).config(config).storage(storage.shared()).clock(clock).open()
}

pub fn open(storage: &MemoryStorage, config: PartitionConfig) -> Partition {
    try_open(storage, DIRECTORY, config).unwrap()
}

/// Returns a clock reading that is past every maintenance deadline.
pub fn far_future() -> ClockReading {
    ClockReading::new(Timestamp(0), MonotonicTime(u64::MAX / 2))
}

pub fn batch(record_count: u64, value: &str) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for _ in 0..record_count {
        batch.push(&Record::new(value).key("k").timestamp(Timestamp(1))).unwrap();
    }
    batch
}

/// Appends a batch, waits until it is durable and returns its base offset.
pub fn append(partition: &Partition, record_count: u64, value: &str) -> Offset {
    let mut batch = batch(record_count, value);
    let appended = partition.append(&mut batch).unwrap();
    let start = appended.offsets.start;
    appended.wait().unwrap();
    start
}

/// Appends a batch without waiting for it to become durable.
pub fn append_unsynced(partition: &Partition, record_count: u64, value: &str) {
    // The handle is needed only to wait for the append.
    let _ = partition.append(&mut batch(record_count, value)).unwrap();
}

/// Encodes a one-record batch as a leader would send it to a follower.
pub fn leader_batch(base_offset: u64, value: &str, leader_epoch: i32) -> Vec<u8> {
    let mut batch = batch(1, value);
    batch.set_base_offset(Offset(base_offset));
    batch.set_leader_epoch(LeaderEpoch(leader_epoch));
    batch.encode().unwrap().to_vec()
}

/// Appends a leader's batches and waits until they are durable.
pub fn append_as_follower(partition: &Partition, bytes: &[u8]) -> Result<()> {
    partition.append_as_follower(bytes, LeaderEpoch(i32::MAX))?.wait()
}

/// Reads from `from` up to `limit`. Returns the offset and value of each record, and the next fetch offset.
pub fn read_from(partition: &Partition, from: Offset, limit: ReadLimit) -> Result<(Vec<(u64, String)>, Offset)> {
    let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).up_to(limit);
    let mut records = Vec::new();
    let mut offset = from;
    loop {
        let fetched = partition.try_read(offset, options)?;
        for record in fetched.records() {
            records.push((record.offset().0, record.value_str().unwrap().to_owned()));
        }
        if fetched.next_offset() == offset {
            return Ok((records, offset));
        }
        offset = fetched.next_offset();
    }
}

/// Returns every record up to the log end offset. Offsets may have gaps.
pub fn read_all(partition: &Partition) -> Result<Vec<(u64, String)>> {
    Ok(read_from(partition, partition.log_start_offset(), ReadLimit::LogEnd)?.0)
}

/// Returns the offset of every record up to the log end offset.
pub fn offsets(partition: &Partition) -> Result<Vec<u64>> {
    Ok(read_all(partition)?.into_iter().map(|(offset, _)| offset).collect())
}
