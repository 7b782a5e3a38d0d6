//! Tests of replicated partitions, and of the writer lock.

mod follower;
mod locking;
mod remote_clients;
mod roles;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::clock::ManualClock;
use crate::config::{CleanupPolicy, Durability, HighWatermarkMode};
use crate::record::{BatchBuilder, EndTxnMarker, Record, TransactionResult, TransactionVersion};
use crate::storage::MemoryStorage;
use crate::types::{IsolationLevel, ProducerEpoch, ProducerId, Sequence, Timestamp, TopicId};

pub(super) const NOW: Timestamp = Timestamp(1_700_000_000_000);
const UNCOMMITTED: ReadOptions = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted);
const TO_LOG_END: ReadOptions = UNCOMMITTED.up_to(ReadLimit::LogEnd);

#[derive(Debug, Default)]
struct FlushRequests(AtomicUsize);

impl FlushListener for FlushRequests {
    fn on_flush_needed(&self) {}

    fn on_flush_requested(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn builder(storage: &MemoryStorage, config: PartitionConfig) -> PartitionBuilder {
    Partition::builder("data/t-0").config(config).storage(storage.shared()).clock(Arc::new(ManualClock::at(NOW)))
}

fn open_with_manual_watermark(storage: &MemoryStorage, config: PartitionConfig) -> Partition {
    builder(storage, config.high_watermark_mode(HighWatermarkMode::Manual)).open().unwrap()
}

/// Creates the partition directory, and returns the context with which a log opens a replica in it.
fn context(storage: &MemoryStorage, clean_shutdown: bool) -> LogContext {
    crate::storage::directory::list_or_create(&*storage.shared(), Path::new("data/t-0")).unwrap();
    let checkpoints = Arc::new(OffsetCheckpoints::open(storage.shared(), Path::new("data"), clean_shutdown).unwrap());
    LogContext {
        checkpoints,
        topic_id: TopicId([7; 16]),
        flush_listener: None,
        kind: PartitionKind::Replica,
        node_id: None,
    }
}

fn open_replica(storage: &MemoryStorage, config: PartitionConfig) -> Partition {
    builder(storage, config).in_log(context(storage, /* clean_shutdown */ false)).open().unwrap()
}

pub(super) fn follower(config: PartitionConfig) -> Partition {
    open_replica(&MemoryStorage::new(1), config)
}

fn leader(config: PartitionConfig) -> Partition {
    let partition = follower(config);
    partition.replication().become_leader(LeaderEpoch(0)).unwrap();
    partition
}

pub(super) fn compacted() -> PartitionConfig {
    PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact).delete_retention(std::time::Duration::from_hours(24))
}

/// Returns a batch of `records` records, all with the key "k".
pub(super) fn batch(records: usize) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    batch.default_timestamp(NOW);
    for _ in 0..records {
        batch.push(&Record::new("v").key("k")).unwrap();
    }
    batch
}

/// Returns a one-record batch from idempotent producer 1.
fn idempotent_batch(sequence: i32) -> BatchBuilder {
    let mut batch = batch(1);
    batch.set_producer(ProducerId(1), ProducerEpoch(0), Sequence(sequence));
    batch
}

/// Returns a one-record transactional batch from producer 1.
fn transactional(sequence: i32) -> BatchBuilder {
    let mut batch = idempotent_batch(sequence);
    batch.set_transactional(true);
    batch
}

fn append(partition: &Partition, mut batch: BatchBuilder) -> AppendTicket {
    partition.append(&mut batch).unwrap().ticket()
}

fn end_transaction(partition: &Partition, result: TransactionResult) -> Result<()> {
    let producer_id = ProducerId(1);
    let producer_epoch = ProducerEpoch(0);
    let marker = EndTxnMarker { result, producer_id, producer_epoch, coordinator_epoch: 0, timestamp: NOW };
    partition.append_marker(&marker, TransactionVersion::V1)?.wait()
}

/// Encodes a batch as a leader stores it.
pub(super) fn encoded_at(mut batch: BatchBuilder, base: u64, epoch: i32) -> Vec<u8> {
    batch.set_base_offset(Offset(base));
    batch.set_leader_epoch(LeaderEpoch(epoch));
    batch.encode().unwrap().to_vec()
}

/// Overwrites part of an encoded batch and corrects its checksum.
fn patched(mut bytes: Vec<u8>, position: usize, patch: &[u8]) -> Vec<u8> {
    bytes[position..position + patch.len()].copy_from_slice(patch);
    // The checksum is at bytes 17..21 and covers everything after it.
    let checksum = crate::record::header::crc32c(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Appends encoded batches as a follower, and waits until they are durable.
pub(super) fn replicate(partition: &Partition, bytes: &[u8]) -> Result<()> {
    partition.append_from_leader(bytes, LeaderEpoch(i32::MAX))?.wait()
}

/// Returns the log start offset and the log end offset.
fn log_start_and_end(partition: &Partition) -> (u64, u64) {
    (partition.log_start_offset().0, partition.log_end_offset().0)
}

fn read_offsets(partition: &Partition, options: ReadOptions) -> Vec<u64> {
    let mut offsets = Vec::new();
    let mut next = partition.log_start_offset();
    loop {
        let fetched = partition.try_read(next, options).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset().0));
        if std::mem::replace(&mut next, fetched.next_offset()) == next {
            return offsets;
        }
    }
}

/// Appends the batch of an untrusted client.
fn append_encoded<'a>(partition: &'a Partition, bytes: &[u8]) -> Result<AppendInfo<'a>> {
    let batch = partition.validator()?.validate(
        bytes,
        /* recompression */ None,
        super::write::log_validator::GivenTimestamps::All,
        &DecompressionSlots::default(),
    )?;
    let (appended, _) = partition.append_validated(batch, AppendOrigin::Client, AppendPreconditions::default())?;
    Ok(appended)
}
