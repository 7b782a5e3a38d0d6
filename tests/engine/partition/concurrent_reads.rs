//! Stress tests for reads that run concurrently with appends, rolls, truncation and segment deletion.
//!
//! Readers must see only complete batches in order, and must not crash the process. Each test runs a fixed number of
//! operations rather than for a fixed time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use taffrail::config::{Durability, Retention};
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::storage::{FileStorage, ReadMode};
use taffrail::types::IsolationLevel;
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

use crate::support::{counts, wait_until};

const RECORDS_PER_BATCH: u64 = 4;

fn open(directory: &tempfile::TempDir, read_mode: ReadMode, max_open_files: usize) -> Partition {
    let config = PartitionConfig::new()
        .durability(Durability::Os)
        .segment_bytes(8 << 10)
        .index_interval_bytes(256)
        .retention(Retention::forever().bytes(64 << 10));
    let storage = FileStorage::new().read_mode(read_mode).max_open_files(max_open_files);
    let path = directory.path().join("wal-0");
    Partition::builder(path).config(config).storage(Arc::new(storage)).open().unwrap()
}

/// Fills `builder` with records whose values contain their own offset and the writer's generation (its number of
/// truncations).
fn fill_batch(base: u64, generation: u64, builder: &mut BatchBuilder) {
    for offset in base..base + RECORDS_PER_BATCH {
        let value = format!("{offset} {generation} {}", "x".repeat(usize::try_from(offset % 97).unwrap()));
        builder.push(&Record::new(&value).key("k").timestamp(Timestamp(1))).unwrap();
    }
}

/// Asserts that offsets are contiguous and match the values, and that no batch mixes generations. Returns the record
/// count.
fn check(fetched: &taffrail::partition::FetchData, from: Offset) -> u64 {
    let mut expected_base = None;
    let mut count = 0;
    for batch in fetched.batches() {
        let base = batch.header().base_offset();
        assert!(
            expected_base.is_none_or(|expected_base| expected_base == base),
            "expected base offset {expected_base:?}, found {base}"
        );
        expected_base = Some(batch.header().next_offset());
        let mut generations = batch.records().map(|record| {
            let value = record.value_str().unwrap();
            let mut words = value.split(' ');
            let offset: u64 = words.next().and_then(|word| word.parse().ok()).unwrap();
            assert_eq!(offset, record.offset().0);
            words.next().map(str::to_owned)
        });
        let first = generations.next();
        assert!(generations.all(|generation| Some(generation) == first), "a batch mixes two generations");
        count += RECORDS_PER_BATCH;
    }
    assert!(fetched.batches().iter().next().is_none_or(|batch| batch.header().next_offset() > from));
    count
}

struct Workload {
    partition: Partition,
    done: AtomicBool,
    /// The total number of records that the readers have fetched.
    records: AtomicU64,
}

impl Workload {
    /// Reads the log repeatedly until the writer finishes, resetting to the log start offset when out of range. If
    /// `retain_fetches` is set, keeps the first 50 results and checks at the end that they are still intact.
    fn follow(&self, limit: ReadLimit, retain_fetches: bool) {
        let options = ReadOptions::new().isolation_level(IsolationLevel::ReadUncommitted).up_to(limit).max_bytes(3_000);
        let mut offset = self.partition.log_start_offset();
        let mut retained = Vec::new();
        while !self.done.load(Ordering::Acquire) {
            match self.partition.try_read(offset, options) {
                Ok(fetched) => {
                    self.records.fetch_add(check(&fetched, offset), Ordering::Relaxed);
                    let next = fetched.next_offset();
                    offset = if next == offset { self.partition.log_start_offset() } else { next };
                    if retain_fetches && retained.len() < 50 {
                        retained.push(fetched);
                    }
                }
                Err(Error::OffsetOutOfRange { log_start_offset, log_end_offset, .. }) => {
                    offset = log_start_offset.min(log_end_offset);
                }
                Err(error) => panic!("read at offset {offset} failed: {error}"),
            }
        }
        for fetched in &retained {
            check(fetched, Offset(0));
        }
    }

    /// Appends one batch per round. In every 50 rounds, also runs maintenance, rolls, truncates and advances the log
    /// start offset once each.
    fn write(&self, rounds: u64) {
        let mut builder = BatchBuilder::new();
        let mut generation = 0;
        for round in 0..rounds {
            let end = self.partition.log_end_offset();
            fill_batch(end.0, generation, &mut builder);
            self.partition.append(&mut builder).unwrap().wait().unwrap();
            match round % 50 {
                0 => wait_until("the readers keep up", || self.records.load(Ordering::Relaxed) >= round),
                11 => {
                    self.partition.maintain().unwrap();
                }
                23 => self.partition.roll().unwrap(),
                37 => {
                    generation += 1;
                    let target = Offset(
                        end.0.saturating_sub(round % 30 * RECORDS_PER_BATCH).max(self.partition.log_start_offset().0),
                    );
                    self.partition.truncate_to(target, TruncateMode::Force).unwrap();
                }
                41 => drop(
                    self.partition.delete_records(Offset(self.partition.log_start_offset().0 + 6).min(end)).unwrap(),
                ),
                _ => {}
            }
        }
        self.done.store(true, Ordering::Release);
    }
}

fn run(read_mode: ReadMode, max_open_files: usize) {
    let directory = tempfile::tempdir().unwrap();
    let partition = open(&directory, read_mode, max_open_files);
    let workload = Workload { partition, done: AtomicBool::new(false), records: AtomicU64::new(0) };
    std::thread::scope(|scope| {
        scope.spawn(|| workload.follow(ReadLimit::HighWatermark, /* retain_fetches */ false));
        scope.spawn(|| workload.follow(ReadLimit::LogEnd, /* retain_fetches */ true));
        workload.write(counts::STRESS_ROUNDS.get());
    });
    assert!(workload.records.load(Ordering::Relaxed) > 1_000, "the readers read too few records");
}

#[test]
fn concurrent_mapped_reads_are_consistent() {
    run(ReadMode::Mapped, 1_000);
}

#[test]
fn concurrent_buffered_reads_are_consistent() {
    run(ReadMode::Buffered, 1_000);
}

/// The low `max_open_files` limit forces segment files to be evicted and reopened during the test.
#[test]
fn concurrent_reads_survive_file_eviction() {
    run(ReadMode::Mapped, 4);
}

#[test]
fn append_and_close_wake_waiting_reader() {
    let directory = tempfile::tempdir().unwrap();
    let partition = open(&directory, ReadMode::Mapped, 100);
    let (done_tx, done_rx) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let partition = &partition;
        let reader = scope.spawn(move || {
            let options = ReadOptions::new().max_wait(Duration::from_secs(600));
            let mut offset = Offset(0);
            let mut count = 0;
            while count < 100 * RECORDS_PER_BATCH {
                let fetched = partition.read(offset, options).unwrap();
                count += fetched.records().count() as u64;
                offset = fetched.next_offset();
            }
            done_tx.send(()).unwrap();
            assert!(matches!(partition.read(offset, options), Err(Error::Closed { .. })), "close must wake the reader");
        });
        let mut builder = BatchBuilder::new();
        for round in 0..100 {
            fill_batch(round * RECORDS_PER_BATCH, 0, &mut builder);
            partition.append(&mut builder).unwrap().wait().unwrap();
        }
        done_rx.recv().unwrap();
        partition.clone().close().unwrap();
        reader.join().unwrap();
    });
}

/// An unmanaged partition has no background thread, so a waiting reader performs the scheduled flush itself.
#[test]
fn waiting_reader_flushes_unsynced_append() {
    let directory = tempfile::tempdir().unwrap();
    let config = PartitionConfig::new().durability(Durability::Sync).flush_interval(Duration::from_millis(1));
    let partition = Partition::open(directory.path().join("wal-0"), config).unwrap();
    let mut builder = BatchBuilder::new();
    fill_batch(0, 0, &mut builder);
    let _ = partition.append(&mut builder).unwrap();
    assert_eq!(partition.high_watermark(), Offset(0));
    let options = ReadOptions::new().max_wait(Duration::from_secs(600));
    let fetched = partition.read(Offset(0), options).unwrap();
    assert_eq!(fetched.records().count() as u64, RECORDS_PER_BATCH);
    assert_eq!(partition.synced_offset(), Offset(RECORDS_PER_BATCH));
}
