//! Benchmarks of appending to, fetching from and opening an on-disk partition, by record size, records per batch and
//! codec.

use std::fs;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use criterion::{Bencher, BenchmarkId, Criterion, Throughput};
use taffrail::config::Durability;
use taffrail::types::Compression;
use taffrail::{BatchBuilder, Partition, PartitionConfig, ReadOptions};
use tempfile::TempDir;

use super::{CODECS, fill};
use crate::records;

const CONFIG: PartitionConfig = PartitionConfig::new().durability(Durability::Os);

/// Pairs of value size in bytes and records per batch.
const SHAPES: [(usize, usize); 5] = [(100, 1), (100, 100), (1024, 1), (1024, 100), (10_240, 10)];
/// The append benchmark recreates its partition after this many value bytes, to limit disk use.
const LOG_BYTES: usize = 64 << 20;
/// The value bytes read per fetch iteration.
const FETCH_BYTES: usize = 4 << 20;

/// The parameters of one benchmark.
#[derive(Clone, Copy)]
struct Case {
    record_bytes: usize,
    batch_records: usize,
    codec: Compression,
}

impl Case {
    fn id(&self) -> BenchmarkId {
        BenchmarkId::new(self.codec.name(), format!("{} x {} B", self.batch_records, self.record_bytes))
    }

    fn batch_bytes(&self) -> usize {
        self.record_bytes * self.batch_records
    }

    /// Returns compressible values for one batch.
    fn values(&self) -> Vec<Vec<u8>> {
        let words = |index: usize| (0..).map(move |word| format!("{:04x} item {}; ", word * index, word % 7));
        let value = |index: usize| {
            let mut value = words(index).take(self.record_bytes / 12 + 1).collect::<Vec<_>>().concat();
            value.truncate(self.record_bytes);
            value.into_bytes()
        };
        (1..=self.batch_records).map(value).collect()
    }

    /// Appends `batches` batches, and returns the time that this took.
    fn write(&self, partition: &Partition, batches: usize) -> Duration {
        let values = self.values();
        let mut batch = BatchBuilder::new().compression(self.codec);
        let started = Instant::now();
        for _ in 0..batches {
            fill(&mut batch, &values);
            let _append = partition.append(&mut batch).expect("failed to append a batch");
        }
        started.elapsed()
    }
}

pub(super) fn run(criterion: &mut Criterion) {
    bench_cases(criterion, "append", |_| 1, append);
    bench_cases(criterion, "fetch", |case| FETCH_BYTES / case.batch_bytes(), fetch);
    startup(criterion);
}

fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("failed to create a temporary directory")
}

fn open(path: &Path) -> Partition {
    Partition::open(path, CONFIG).expect("failed to open the partition")
}

/// Benchmarks every shape and codec. `batches` returns the number of batches in one iteration.
fn bench_cases(criterion: &mut Criterion, name: &str, batches: fn(&Case) -> usize, run: fn(&mut Bencher<'_>, &Case)) {
    let mut group = criterion.benchmark_group(format!("{name}/records"));
    for codec in CODECS {
        for (record_bytes, batch_records) in SHAPES {
            // Compression works on whole batches, so skip compressed single-record cases.
            if batch_records > 1 || codec == Compression::None {
                let case = Case { record_bytes, batch_records, codec };
                group.throughput(records((batches(&case) * batch_records) as u64, record_bytes));
                group.bench_with_input(case.id(), &case, run);
            }
        }
    }
    group.finish();
}

/// One iteration appends one batch. Creating and removing the partition is not timed.
fn append(bencher: &mut Bencher<'_>, case: &Case) {
    let batches_per_log = LOG_BYTES / case.batch_bytes();
    bencher.iter_custom(|iterations| {
        let batches = usize::try_from(iterations).expect("too many iterations");
        let mut elapsed = Duration::ZERO;
        for written in (0..batches).step_by(batches_per_log) {
            let directory = temp_dir();
            elapsed += case.write(&open(&directory.path().join("append-0")), batches_per_log.min(batches - written));
        }
        elapsed
    });
}

/// One iteration fetches a log of 4 MiB and visits its records.
fn fetch(bencher: &mut Bencher<'_>, case: &Case) {
    let directory = temp_dir();
    let partition = open(&directory.path().join("fetch-0"));
    case.write(&partition, FETCH_BYTES / case.batch_bytes());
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
}

/// Creates and closes a partition with `segments` segments of 1 MiB each.
fn create_closed_partition(directory: &Path, segments: usize) -> PathBuf {
    let case = Case { record_bytes: 1024, batch_records: 100, codec: Compression::None };
    let path = directory.join("open-0");
    let partition = open(&path);
    for index in 0..segments {
        if index > 0 {
            partition.roll().expect("failed to roll the segment");
        }
        case.write(&partition, (1 << 20) / case.batch_bytes());
    }
    partition.close().expect("failed to close the partition");
    path
}

/// One iteration opens a partition. After an unclean shutdown, opening validates the whole log.
fn startup(criterion: &mut Criterion) {
    for (name, is_clean) in [("clean", true), ("after a crash", false)] {
        let mut group = criterion.benchmark_group(format!("open/{name}"));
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
