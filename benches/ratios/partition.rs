//! Workloads that use a [`Partition`] through its public API.
//!
//! Opening and closing are not timed, except in the recovery benchmark.

use std::fs;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use taffrail::config::Durability;
use taffrail::partition::FetchData;
use taffrail::record::RecordView;
use taffrail::storage::{FileStorage, ReadMode};
use taffrail::tools::verify::Verifier;
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record};

use crate::data::{AppendParams, RecordSource, SyncParams, batch_bytes, touch};
use crate::measure::Workload;
use crate::raw_sync::time_concurrently;
use crate::rows::read_bytes;

const OS_CONFIG: PartitionConfig = PartitionConfig::new().durability(Durability::Os);
const SYNC_CONFIG: PartitionConfig = PartitionConfig::new().durability(Durability::Sync);

fn create(path: &Path, config: PartitionConfig) -> Partition {
    Partition::open(path, config).expect("failed to open the partition")
}

fn remove(path: &Path) {
    fs::remove_dir_all(path).expect("failed to remove the directory");
}

fn fill(batch: &mut BatchBuilder, source: &mut RecordSource, records: usize) {
    for _ in 0..records {
        batch.push(&Record::new(source.next_record())).expect("failed to add a record");
    }
}

/// Appends batches without waiting for a sync.
pub(crate) fn append(directory: &Path, params: AppendParams) -> Workload {
    append_as(directory, params, None)
}

/// Like [`append`], but with a producer id and sequence numbers.
pub(crate) fn append_idempotent(directory: &Path, params: AppendParams) -> Workload {
    append_as(directory, params, Some(ProducerId(1000)))
}

fn append_as(directory: &Path, params: AppendParams, producer: Option<ProducerId>) -> Workload {
    let path = directory.join("subject-0");
    let mut source = RecordSource::new(params.record_bytes);
    let mut batch = BatchBuilder::with_capacity(batch_bytes(params.record_bytes, params.batch_records));
    fill(&mut batch, &mut source, params.batch_records);
    let expected = batch_bytes(params.record_bytes, params.batch_records);
    assert_eq!(batch.size_bytes(), expected, "the baseline must write the same number of bytes");
    batch.clear();
    Box::new(move || {
        let partition = create(&path, OS_CONFIG);
        let mut next_sequence = Sequence(0);
        let started = Instant::now();
        for _ in 0..params.batches {
            fill(&mut batch, &mut source, params.batch_records);
            if let Some(id) = producer {
                batch.producer(id, ProducerEpoch(0), next_sequence);
                next_sequence = next_sequence.plus(u32::try_from(params.batch_records).expect("value out of range"));
            }
            let _append = partition.append(&mut batch).expect("failed to append a batch");
        }
        let elapsed = started.elapsed();
        drop(partition);
        remove(&path);
        elapsed
    })
}

/// Appends one record at a time from each thread, and waits for each to be synced.
pub(crate) fn synced_appends(directory: PathBuf, params: SyncParams) -> Workload {
    Box::new(move || {
        let paths: Vec<_> = (0..params.files).map(|index| directory.join(format!("subject-{index}"))).collect();
        let partitions: Vec<_> = paths.iter().map(|path| create(path, SYNC_CONFIG)).collect();
        let elapsed = time_concurrently(params.threads, |thread| {
            let partition = &partitions[thread % partitions.len()];
            let mut source = RecordSource::new(params.record_bytes);
            let mut batch = BatchBuilder::with_capacity(batch_bytes(params.record_bytes, 1));
            move || {
                for _ in 0..params.operations / params.threads {
                    fill(&mut batch, &mut source, 1);
                    partition
                        .append(&mut batch)
                        .expect("failed to append a batch")
                        .wait()
                        .expect("failed to sync the batch");
                }
            }
        });
        drop(partitions);
        for path in &paths {
            remove(path);
        }
        elapsed
    })
}

/// Writes about `bytes` of values with 8-byte keys, in batches of 100 records.
pub(crate) fn write_log(partition: &Partition, record_bytes: usize, bytes: usize) {
    let mut source = RecordSource::new(record_bytes);
    let mut batch = BatchBuilder::new();
    for index in 0..bytes / record_bytes {
        batch.push(&Record::new(source.next_record()).key(&index.to_be_bytes())).expect("failed to add a record");
        if batch.len() == 100 {
            let _append = partition.append(&mut batch).expect("failed to append a batch");
        }
    }
}

/// Creates a partition with one segment, and returns the path of its `.log` file.
pub(crate) fn create_filled_log(directory: &Path, record_bytes: usize, bytes: usize) -> PathBuf {
    let path = directory.join("read-0");
    let partition = create(&path, OS_CONFIG);
    write_log(&partition, record_bytes, bytes);
    partition.close().expect("failed to close the partition");
    path.join("00000000000000000000.log")
}

/// Reads the whole partition that contains the segment file `log`, and calls `visit` for each record.
fn scan(log: &Path, read_mode: ReadMode, mut visit: impl FnMut(RecordView<'_>) -> u64 + 'static) -> Workload {
    let directory = log.parent().expect("failed to find the partition directory");
    let storage = Arc::new(FileStorage::new().read_mode(read_mode));
    let options = ReadOptions::new().max_bytes(read_bytes(read_mode));
    let partition =
        Partition::builder(directory).config(OS_CONFIG).storage(storage).open().expect("failed to open the partition");
    Box::new(move || {
        let started = Instant::now();
        let mut offset = partition.log_start_offset();
        while offset < partition.log_end_offset() {
            let fetched: FetchData = partition.read(offset, options).expect("failed to read the partition");
            let sum = fetched.records().fold(0_u64, |sum, record| sum.wrapping_add(visit(record)));
            black_box(sum);
            offset = fetched.next_offset();
        }
        started.elapsed()
    })
}

/// Reads the log and touches every key and value byte.
pub(crate) fn read(log: &Path, read_mode: ReadMode) -> Workload {
    let visit = |bytes: Option<&[u8]>| bytes.map_or(0, touch);
    scan(log, read_mode, move |record| visit(record.key()).wrapping_add(visit(record.value())))
}

/// Reads the log and obtains each key and value slice, without touching its contents.
pub(crate) fn iterate(log: &Path, read_mode: ReadMode) -> Workload {
    let visit = |bytes: Option<&[u8]>| bytes.map_or(0, |slice| (slice.as_ptr().addr() ^ slice.len()) as u64);
    scan(log, read_mode, move |record| visit(record.key()).wrapping_add(visit(record.value())))
}

/// Verifies the partition that contains the segment file `log`.
pub(crate) fn verify(log: &Path) -> Workload {
    let directory = log.parent().expect("failed to find the partition directory").to_owned();
    Box::new(move || {
        let started = Instant::now();
        assert_eq!(Verifier::new(&directory).verify().expect("failed to verify the partition").problems, []);
        started.elapsed()
    })
}

/// A partition with one sealed segment below the recovery point, followed by a tail that needs recovery.
pub(crate) struct CrashedPartition {
    directory: PathBuf,
    /// The base offset of the segment that needs recovery.
    tail: Offset,
}

impl CrashedPartition {
    pub(crate) fn new(directory: &Path, tail_bytes: usize) -> Self {
        let directory = directory.join("crashed-0");
        let partition = create(&directory, OS_CONFIG);
        write_log(&partition, 1024, tail_bytes);
        partition.roll().expect("failed to roll the segment");
        let tail = partition.log_end_offset();
        write_log(&partition, 1024, tail_bytes);
        partition.close().expect("failed to close the partition");
        Self { directory, tail }
    }

    /// Returns the log file that recovery must validate.
    pub(crate) fn tail_log(&self) -> PathBuf {
        self.directory.join(format!("{:020}.log", self.tail.0))
    }

    /// Simulates a crash with the recovery point at the start of the tail.
    fn crash(&self) {
        fs::remove_file(self.directory.join(".kafka_cleanshutdown")).expect("failed to remove the file");
        let checkpoint = format!("0\n1\ncrashed 0 {}\n", self.tail);
        fs::write(self.directory.join("recovery-point-offset-checkpoint"), checkpoint)
            .expect("failed to write the file");
    }

    /// Returns a workload that times opening the partition after a crash.
    pub(crate) fn into_workload(self) -> Workload {
        Box::new(move || {
            self.crash();
            let started = Instant::now();
            let partition = Partition::open(&self.directory, OS_CONFIG).expect("failed to open the partition");
            let elapsed = started.elapsed();
            assert!(!partition.recovery().clean_shutdown, "expected recovery from an unclean shutdown");
            elapsed
        })
    }
}
