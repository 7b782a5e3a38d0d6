//! Benchmarks of appending to, fetching from and opening an on-disk partition, by record size, records per batch and
//! codec.
//!
//! Appends use `Durability::Os`, because sync time depends on the disk. The `ratios` benchmark compares synced writes
//! with a raw baseline.

use std::fs;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use criterion::{Bencher, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use taffrail::config::Durability;
use taffrail::types::Compression;
use taffrail::{BatchBuilder, Partition, PartitionConfig, ReadOptions, Record, Timestamp};
use tempfile::TempDir;

const TIMESTAMP: Timestamp = Timestamp(1_700_000_000_000);
const CONFIG: PartitionConfig = PartitionConfig::new().durability(Durability::Os);

/// Pairs of value size in bytes and records per batch.
const SHAPES: [(usize, usize); 5] = [(100, 1), (100, 100), (1024, 1), (1024, 100), (10_240, 10)];
/// The append benchmark recreates its partition after this many value bytes, to limit disk use.
const LOG_BYTES: usize = 64 << 20;
/// The value bytes read per fetch iteration.
const FETCH_BYTES: usize = 4 << 20;

const CODECS: [Compression; 5] =
    [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

/// The parameters of one benchmark.
#[derive(Clone, Copy)]
struct Case {
    record_bytes: usize,
    batch_records: usize,
    codec: Compression,
}

impl Case {
    fn all() -> Vec<Self> {
        let shapes = SHAPES.iter();
        let case =
            |codec| shapes.clone().map(move |(record_bytes, batch_records)| (*record_bytes, *batch_records, codec));
        let cases = CODECS.into_iter().flat_map(case);
        // Compression works on whole batches, so skip compressed single-record cases.
        let is_useful = |(_, records, codec): &(usize, usize, Compression)| *records > 1 || *codec == Compression::None;
        let make = |(record_bytes, batch_records, codec)| Self { record_bytes, batch_records, codec };
        cases.filter(is_useful).map(make).collect()
    }

    fn id(&self) -> BenchmarkId {
        BenchmarkId::new(self.codec.name(), format!("{} x {} B", self.batch_records, self.record_bytes))
    }

    fn batch_bytes(&self) -> usize {
        self.record_bytes * self.batch_records
    }

    /// Returns compressible values for one batch.
    fn values(&self) -> Vec<String> {
        let words = |index: usize| (0..).map(move |word| format!("{:04x} item {}; ", word * index, word % 7));
        let value = |index: usize| {
            let mut value = words(index).take(self.record_bytes / 12 + 1).collect::<Vec<_>>().concat();
            value.truncate(self.record_bytes);
            value
        };
        (1..=self.batch_records).map(value).collect()
    }

    fn builder(&self) -> BatchBuilder {
        BatchBuilder::new().compression(self.codec)
    }
}

fn fill(batch: &mut BatchBuilder, values: &[String]) {
    for value in values {
        batch.push(&Record::new(value).key("customer-7").timestamp(TIMESTAMP)).expect("failed to add a record");
    }
}

fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("failed to create a temporary directory")
}

fn open(path: &Path) -> Partition {
    Partition::open(path, CONFIG).expect("failed to open the partition")
}

/// Benchmarks every case, reporting throughput in both value bytes and records.
fn bench_cases(
    criterion: &mut Criterion,
    name: &str,
    batches_per_iteration: impl Fn(&Case) -> usize,
    run: impl Fn(&mut Bencher<'_>, &Case),
) {
    for unit in ["bytes", "records"] {
        let mut group = criterion.benchmark_group(format!("{name}/{unit}"));
        group.sample_size(10).warm_up_time(Duration::from_millis(300)).measurement_time(Duration::from_secs(1));
        for case in Case::all() {
            let batches = batches_per_iteration(&case) as u64;
            group.throughput(match unit {
                "bytes" => Throughput::Bytes(batches * case.batch_bytes() as u64),
                _ => Throughput::Elements(batches * case.batch_records as u64),
            });
            group.bench_with_input(case.id(), &case, &run);
        }
        group.finish();
    }
}

/// One iteration appends one batch. Creating and removing the partition is not timed.
fn append(criterion: &mut Criterion) {
    bench_cases(
        criterion,
        "append",
        |_| 1,
        |bencher, case| {
            let values = case.values();
            let mut batch = case.builder();
            let directory = temp_dir();
            let path = directory.path().join("append-0");
            bencher.iter_custom(|iterations| {
                let mut elapsed = Duration::ZERO;
                let mut remaining = iterations;
                while remaining > 0 {
                    let count = remaining.min((LOG_BYTES / case.batch_bytes()) as u64);
                    let partition = open(&path);
                    let started = Instant::now();
                    for _ in 0..count {
                        fill(&mut batch, &values);
                        let _append = partition.append(&mut batch).expect("failed to append a batch");
                    }
                    elapsed += started.elapsed();
                    drop(partition);
                    fs::remove_dir_all(&path).expect("failed to remove the directory");
                    remaining -= count;
                }
                elapsed
            });
        },
    );
}

/// One iteration fetches a log of 4 MiB and visits its records.
fn fetch(criterion: &mut Criterion) {
    let batches = |case: &Case| FETCH_BYTES / case.batch_bytes();
    bench_cases(criterion, "fetch", batches, |bencher, case| {
        let values = case.values();
        let mut batch = case.builder();
        let directory = temp_dir();
        let partition = open(&directory.path().join("fetch-0"));
        for _ in 0..batches(case) {
            fill(&mut batch, &values);
            let _append = partition.append(&mut batch).expect("failed to append a batch");
        }
        bencher.iter(|| {
            let mut offset = partition.log_start_offset();
            while offset < partition.log_end_offset() {
                let fetched = partition.read(offset, ReadOptions::new()).expect("failed to read the partition");
                for record in &fetched {
                    black_box((record.key(), record.value()));
                }
                offset = fetched.next_offset();
            }
        });
    });
}

/// Creates and closes a partition with `segments` segments of 1 MiB each.
fn create_closed_partition(directory: &Path, segments: usize) -> PathBuf {
    let case = Case { record_bytes: 1024, batch_records: 100, codec: Compression::None };
    let values = case.values();
    let mut batch = case.builder();
    let path = directory.join("open-0");
    let partition = open(&path);
    for index in 0..segments {
        if index > 0 {
            partition.roll().expect("failed to roll the segment");
        }
        for _ in 0..(1 << 20) / case.batch_bytes() {
            fill(&mut batch, &values);
            let _append = partition.append(&mut batch).expect("failed to append a batch");
        }
    }
    partition.close().expect("failed to close the partition");
    path
}

/// One iteration opens a partition. After an unclean shutdown, opening validates the whole log.
fn startup(criterion: &mut Criterion) {
    for (name, is_clean) in [("clean", true), ("after a crash", false)] {
        let mut group = criterion.benchmark_group(format!("open/{name}"));
        group.sample_size(10).warm_up_time(Duration::from_millis(300)).measurement_time(Duration::from_secs(1));
        for segments in [1, 10, 100] {
            let directory = temp_dir();
            let path = create_closed_partition(directory.path(), segments);
            group.throughput(if is_clean {
                Throughput::Elements(segments as u64)
            } else {
                Throughput::Bytes((segments << 20) as u64)
            });
            group.bench_function(BenchmarkId::from_parameter(format!("{segments} segments")), |bencher| {
                bencher.iter_custom(|iterations| (0..iterations).map(|_| time_open(&path, is_clean)).sum());
            });
        }
        group.finish();
    }
}

fn time_open(path: &Path, is_clean: bool) -> Duration {
    if !is_clean {
        for file in [".kafka_cleanshutdown", "recovery-point-offset-checkpoint"] {
            fs::remove_file(path.join(file)).expect("failed to remove the file");
        }
    }
    let started = Instant::now();
    let partition = open(path);
    let elapsed = started.elapsed();
    assert_eq!(partition.recovery().clean_shutdown, is_clean, "unexpected shutdown state");
    elapsed
}

criterion_group!(benches, append, fetch, startup);
criterion_main!(benches);
