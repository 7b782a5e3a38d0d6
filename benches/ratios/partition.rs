//! Workloads that use a [`Partition`] through its public API.
//!
//! Opening and closing are not timed, except in the recovery benchmark.

use std::fs;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use taffrail::config::Durability;
use taffrail::record::RecordView;
use taffrail::storage::{FileStorage, ReadMode};
use taffrail::tools::verify::Verifier;
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Partition, PartitionConfig, ReadOptions, Record};

use crate::data::{AppendParams, RecordSource, SyncParams, batch_bytes, touch};
use crate::measure::Workload;
use crate::raw::BLOCK_BYTES;
use crate::raw_sync::time_concurrently;

const OS_CONFIG: PartitionConfig = PartitionConfig::new().durability(Durability::Os);
const SYNC_CONFIG: PartitionConfig = PartitionConfig::new().durability(Durability::Sync);

pub(crate) fn fill(batch: &mut BatchBuilder, source: &mut RecordSource, records: usize) -> Result<()> {
    for _ in 0..records {
        batch.push(&Record::new(source.next_record()))?;
    }
    Ok(())
}

/// Appends batches without waiting for a sync, with sequence numbers if there is a producer id.
pub(crate) fn append(params: AppendParams, producer: Option<ProducerId>) -> Result<Duration> {
    let directory = tempfile::tempdir()?;
    let mut source = RecordSource::new(params.record_bytes);
    let expected = batch_bytes(params.record_bytes, params.batch_records);
    let mut batch = BatchBuilder::with_capacity(expected);
    fill(&mut batch, &mut source, params.batch_records)?;
    assert_eq!(batch.size_bytes(), expected, "the baseline must write the same number of bytes");
    batch.clear();
    let partition = Partition::open(directory.path().join("subject-0"), OS_CONFIG)?;
    let mut next_sequence = Sequence(0);
    let started = Instant::now();
    for _ in 0..params.batches {
        fill(&mut batch, &mut source, params.batch_records)?;
        if let Some(id) = producer {
            batch.set_producer(id, ProducerEpoch(0), next_sequence);
            next_sequence = next_sequence.plus(u32::try_from(params.batch_records)?);
        }
        let _append = partition.append(&mut batch)?;
    }
    Ok(started.elapsed())
}

/// Appends one record at a time from each thread, and waits for each to be synced.
pub(crate) fn synced_appends(params: SyncParams) -> Result<Duration> {
    let directory = tempfile::tempdir()?;
    let open = |index| Partition::open(directory.path().join(format!("subject-{index}")), SYNC_CONFIG);
    let partitions = (0..params.files).map(open).collect::<Result<Vec<_>, _>>()?;
    time_concurrently(params.threads, |thread| {
        let partition = &partitions[thread % partitions.len()];
        let mut source = RecordSource::new(params.record_bytes);
        let mut batch = BatchBuilder::with_capacity(batch_bytes(params.record_bytes, 1));
        Ok(move || {
            for _ in 0..params.operations / params.threads {
                fill(&mut batch, &mut source, 1)?;
                partition.append(&mut batch)?.wait()?;
            }
            Ok(())
        })
    })
}

/// Writes about `bytes` of values with 8-byte keys, in batches of 100 records.
pub(crate) fn write_log(partition: &Partition, record_bytes: usize, bytes: usize) -> Result<()> {
    let mut source = RecordSource::new(record_bytes);
    let mut batch = BatchBuilder::new();
    for index in 0..bytes / record_bytes {
        batch.push(&Record::new(source.next_record()).key(&index.to_be_bytes()))?;
        if batch.len() == 100 {
            let _append = partition.append(&mut batch)?;
        }
    }
    Ok(())
}

/// Creates a partition with one segment, and returns the path of its `.log` file.
pub(crate) fn create_filled_log(directory: &Path, record_bytes: usize, bytes: usize) -> Result<PathBuf> {
    let partition = Partition::open(directory, OS_CONFIG)?;
    write_log(&partition, record_bytes, bytes)?;
    partition.close()?;
    Ok(directory.join("00000000000000000000.log"))
}

/// Reads the whole partition, and calls `visit` for each record.
fn scan(directory: &Path, read_mode: ReadMode, visit: impl Fn(RecordView<'_>) -> u64 + 'static) -> Result<Workload> {
    let storage = Arc::new(FileStorage::new().read_mode(read_mode));
    // Mapped reads are small enough to still be in the CPU cache when their records are visited.
    let options = ReadOptions::new().max_bytes(if read_mode == ReadMode::Buffered { BLOCK_BYTES } else { 256 << 10 });
    let partition = Partition::builder(directory).config(OS_CONFIG).storage(storage).open()?;
    Ok(Box::new(move || {
        let started = Instant::now();
        let mut offset = partition.log_start_offset();
        while offset < partition.log_end_offset() {
            let fetched = partition.read(offset, options)?;
            let sum = fetched.records().fold(0_u64, |sum, record| sum.wrapping_add(visit(record)));
            black_box(sum);
            offset = fetched.next_offset();
        }
        Ok(started.elapsed())
    }))
}

/// Reads the log and touches every key and value byte.
pub(crate) fn read(directory: &Path, read_mode: ReadMode) -> Result<Workload> {
    let visit = |bytes: Option<&[u8]>| bytes.map_or(0, touch);
    scan(directory, read_mode, move |record| visit(record.key()).wrapping_add(visit(record.value())))
}

/// Reads the log and obtains each key and value slice, without touching its contents.
pub(crate) fn iterate(directory: &Path, read_mode: ReadMode) -> Result<Workload> {
    let visit = |bytes: Option<&[u8]>| bytes.map_or(0, |slice| (slice.as_ptr().addr() ^ slice.len()) as u64);
    scan(directory, read_mode, move |record| visit(record.key()).wrapping_add(visit(record.value())))
}

pub(crate) fn verify(directory: &Path) -> Result<Duration> {
    let started = Instant::now();
    assert_eq!(Verifier::new(directory).verify()?.problems, []);
    Ok(started.elapsed())
}

/// Creates a partition with one sealed segment and a tail. Returns the log file of the tail, and a workload that times
/// opening the partition after a crash with the recovery point at the start of the tail.
pub(crate) fn recover(directory: &Path, tail_bytes: usize) -> Result<(PathBuf, Workload)> {
    let directory = directory.join("crashed-0");
    let partition = Partition::open(&directory, OS_CONFIG)?;
    write_log(&partition, 1024, tail_bytes)?;
    partition.roll()?;
    let tail = partition.log_end_offset();
    write_log(&partition, 1024, tail_bytes)?;
    partition.close()?;
    let tail_log = directory.join(format!("{:020}.log", tail.0));
    let workload = move || {
        fs::remove_file(directory.join(".kafka_cleanshutdown"))?;
        fs::write(directory.join("recovery-point-offset-checkpoint"), format!("0\n1\ncrashed 0 {tail}\n"))?;
        let started = Instant::now();
        let partition = Partition::open(&directory, OS_CONFIG)?;
        assert!(!partition.recovery().clean_shutdown, "expected recovery from an unclean shutdown");
        Ok(started.elapsed())
    };
    Ok((tail_log, Box::new(workload)))
}
