//! Helpers that build and read compacted partitions.
//!
//! Batches go through the follower append path, so tests can choose any producer id, sequence number or transaction
//! marker.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use taffrail::clock::{Clock, ClockReading, ManualClock};
use taffrail::config::CleanupPolicy;
use taffrail::partition::PartitionBuilder;
use taffrail::partition::ReadLimit;
use taffrail::record::{
    BatchHeader, Batches, EndTxnMarker, TransactionResult, marker_batch, set_base_offset, set_leader_epoch,
};
use taffrail::storage::MemoryStorage;
use taffrail::types::{IsolationLevel, LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

/// The directory of the partition under test: partition 0 of the topic `kept`.
pub const PATH: &str = "data/kept-0";

pub fn config() -> PartitionConfig {
    PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact).index_interval_bytes(100)
}

pub fn builder(storage: &MemoryStorage, clock: &Arc<ManualClock>, config: PartitionConfig) -> PartitionBuilder {
    let clock: Arc<ManualClock> = Arc::clone(clock);
    Partition::builder(PATH).config(config).storage(storage.shared()).clock(clock)
}

/// Creates an empty partition on new in-memory storage, with the clock at 1000 ms.
pub fn new_partition(config: PartitionConfig) -> (Partition, MemoryStorage, Arc<ManualClock>) {
    let storage = MemoryStorage::new(3);
    let clock = Arc::new(ManualClock::at(Timestamp(1000)));
    let partition = builder(&storage, &clock, config).open().unwrap();
    (partition, storage, clock)
}

/// A record to append: key, value and timestamp.
pub type Row<'a> = (Option<&'a str>, Option<&'a str>, i64);

pub fn push(batch: &mut BatchBuilder, (key, value, timestamp_ms): Row<'_>) {
    let result = match (key, value) {
        (Some(key), Some(value)) => batch.push(&Record::new(value).key(key).timestamp(Timestamp(timestamp_ms))),
        (Some(key), None) => batch.push(&Record::tombstone(key).timestamp(Timestamp(timestamp_ms))),
        (None, value) => batch.push(&Record::new(value.unwrap_or("")).timestamp(Timestamp(timestamp_ms))),
    };
    result.unwrap();
}

/// Appends `batch` at the log end offset and returns its base offset.
pub fn append(partition: &Partition, batch: &mut BatchBuilder) -> Offset {
    let bytes = batch.encode().unwrap().to_vec();
    batch.clear();
    append_bytes(partition, bytes)
}

/// Appends an encoded batch at the log end offset, in the current leader epoch. Returns its base offset.
pub fn append_bytes(partition: &Partition, mut bytes: Vec<u8>) -> Offset {
    let end = partition.log_end_offset();
    let epoch = partition.leader_epoch();
    set_base_offset(&mut bytes, end);
    set_leader_epoch(&mut bytes, epoch);
    let appended = partition.append_as_follower(&bytes, LeaderEpoch(i32::MAX)).unwrap();
    appended.wait().unwrap();
    end
}

/// Appends `rows` as one batch.
pub fn put(partition: &Partition, rows: &[Row<'_>]) -> Offset {
    let mut batch = BatchBuilder::new();
    for row in rows {
        push(&mut batch, *row);
    }
    append(partition, &mut batch)
}

/// Appends `rows` as one batch from the given producer.
pub fn put_from_producer(
    partition: &Partition,
    producer_id: i64,
    sequence: i32,
    transactional: bool,
    rows: &[Row<'_>],
) -> Offset {
    let mut batch = BatchBuilder::new();
    for row in rows {
        push(&mut batch, *row);
    }
    batch.set_producer(ProducerId(producer_id), ProducerEpoch(0), Sequence(sequence));
    batch.set_transactional(transactional);
    append(partition, &mut batch)
}

/// Appends a transaction marker for the given producer.
pub fn append_marker(partition: &Partition, id: i64, result: TransactionResult, timestamp_ms: i64) -> Offset {
    let marker = EndTxnMarker::new(result, ProducerId(id), ProducerEpoch(0), 1, Timestamp(timestamp_ms));
    append_bytes(partition, marker_batch(&marker))
}

/// Returns a clock reading whose wall time is `millis` since the Unix epoch.
pub fn at_millis(millis: i64) -> ClockReading {
    let clock = ManualClock::default();
    clock.advance(std::time::Duration::from_millis(millis.try_into().unwrap()));
    clock.now()
}

/// Returns every batch up to the log end offset.
pub fn batches(partition: &Partition) -> Vec<Bytes> {
    let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).up_to(ReadLimit::LogEnd);
    let mut batches = Vec::new();
    let mut next = partition.log_start_offset();
    while next < partition.log_end_offset() {
        let fetched = partition.try_read(next, options).unwrap();
        assert!(fetched.next_offset() > next, "read at offset {next} made no progress");
        next = fetched.next_offset();
        batches.extend(fetched.batches().iter().map(|batch| Bytes::copy_from_slice(batch.bytes())));
    }
    batches
}

pub fn stored_headers(partition: &Partition) -> Vec<BatchHeader> {
    batches(partition).iter().map(|bytes| BatchHeader::parse(bytes).unwrap()).collect()
}

/// Returns the headers of the appended batches that remain, without the empty batches that close the gaps between them.
pub fn headers(partition: &Partition) -> Vec<BatchHeader> {
    let is_appended = |header: &BatchHeader| header.record_count() > 0 || header.max_timestamp().is_some();
    stored_headers(partition).into_iter().filter(is_appended).collect()
}

/// Returns the base offset, last offset and record count of each of the [`headers`].
pub fn batch_layout(partition: &Partition) -> Vec<(u64, u64, u32)> {
    headers(partition).iter().map(|h| (h.base_offset().0, h.last_offset().0, h.record_count())).collect()
}

/// A fetched record: offset, key and value.
pub type FetchedRecord = (u64, Option<String>, Option<String>);

/// Returns every record that is visible at the given isolation level.
pub fn read(partition: &Partition, isolation: IsolationLevel) -> Vec<FetchedRecord> {
    read_from(partition, partition.log_start_offset(), isolation)
}

pub fn read_from(partition: &Partition, from: Offset, isolation: IsolationLevel) -> Vec<FetchedRecord> {
    let options = ReadOptions::new().isolation_level(isolation);
    let text = |bytes: Option<&[u8]>| bytes.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    let mut records = Vec::new();
    let mut next = from;
    loop {
        let fetched = partition.try_read(next, options).unwrap();
        for record in fetched.records() {
            records.push((record.offset().0, text(record.key()), text(record.value())));
        }
        if fetched.next_offset() <= next {
            return records;
        }
        next = fetched.next_offset();
    }
}

/// Formats each record that is visible at `ReadCommitted` as `offset key value`, with `-` for null.
pub fn record_lines(partition: &Partition) -> Vec<String> {
    let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let line = |(offset, key, value): &FetchedRecord| format!("{offset} {} {}", or_dash(key), or_dash(value));
    read(partition, IsolationLevel::ReadCommitted).iter().map(line).collect()
}

pub fn parse_batches(bytes: &Bytes) -> Batches {
    Batches::parse(bytes.clone(), 1 << 20).unwrap()
}

pub const MILLI: Duration = Duration::from_millis(1);
