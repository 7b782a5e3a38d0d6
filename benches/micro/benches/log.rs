//! Benchmarks of producing and polling through a `Log`, by record size, partition count and codec.
//!
//! Topics use `Durability::Os`, because sync time depends on the disk. The `ratios` benchmark compares synced writes
//! with a raw baseline.

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use taffrail::config::{Durability, Retention};
use taffrail::types::Compression;
use taffrail::{Log, Record, TopicConfig};
use tempfile::TempDir;

const TOPIC: &str = "events";
/// The total value bytes sent or polled per iteration.
const BYTES: usize = 8 << 20;

/// The parameters of one benchmark.
#[derive(Clone, Copy)]
struct Case {
    record_bytes: usize,
    partitions: u32,
    codec: Compression,
}

impl Case {
    fn all() -> Vec<Self> {
        let case = |record_bytes, partitions, codec| Self { record_bytes, partitions, codec };
        let mut cases = vec![
            case(100, 1, Compression::None),
            case(1024, 1, Compression::None),
            case(1024, 16, Compression::None),
            case(1024, 200, Compression::None),
            case(10_240, 1, Compression::None),
        ];
        cases.push(case(1024, 1, Compression::Lz4));
        cases.push(case(1024, 1, Compression::Zstd));
        cases
    }

    fn id(&self) -> BenchmarkId {
        BenchmarkId::new(self.codec.name(), format!("{} B, {} partitions", self.record_bytes, self.partitions))
    }

    fn records(&self) -> usize {
        BYTES / self.record_bytes
    }

    /// Creates a log and its topic in a temporary directory.
    fn create_log(&self) -> (Log, TempDir) {
        let directory = tempfile::tempdir().expect("failed to create a temporary directory");
        let log = Log::open(directory.path()).expect("failed to open the log");
        let config = TopicConfig::new()
            .partitions(self.partitions)
            .durability(Durability::Os)
            .retention(Retention::forever())
            .compression(self.codec);
        log.create_topic(TOPIC, config).expect("failed to create the topic");
        (log, directory)
    }

    /// Returns compressible text.
    fn value(&self) -> String {
        let mut value: String = (0..).map(|word| format!("item {}; ", word % 97)).take(self.record_bytes / 7).collect();
        value.truncate(self.record_bytes);
        value
    }

    /// Sends one iteration's records and returns the elapsed time.
    fn send(&self, log: &Log) -> Duration {
        let value = self.value();
        let keys: Vec<_> = (0..1000).map(|index| format!("customer-{index}")).collect();
        let producer = log.producer().open().expect("failed to open the producer");
        let started = Instant::now();
        for index in 0..self.records() {
            let record = Record::new(&value).key(&keys[index % keys.len()]);
            let _delivery = producer.send(TOPIC, record).expect("failed to send a record");
        }
        producer.flush().expect("failed to flush the producer");
        started.elapsed()
    }

    /// Polls all records and returns the elapsed time.
    fn poll(&self, log: &Log) -> Duration {
        let mut reader = log.reader().topics([TOPIC]).open().expect("failed to open the reader");
        let started = Instant::now();
        let mut remaining = self.records();
        while remaining > 0 {
            let records = reader.poll(Duration::from_secs(10)).expect("failed to poll");
            for record in &records {
                black_box(record.value());
                remaining -= 1;
            }
        }
        started.elapsed()
    }
}

/// Benchmarks every case, reporting throughput in both value bytes and records.
fn bench_cases(criterion: &mut Criterion, name: &str, run: impl Fn(&Case, u64) -> Duration) {
    for unit in ["bytes", "records"] {
        let mut group = criterion.benchmark_group(format!("{name}/{unit}"));
        group.sample_size(10).warm_up_time(Duration::from_millis(300)).measurement_time(Duration::from_secs(1));
        for case in Case::all() {
            let records = case.records() as u64;
            group.throughput(match unit {
                "bytes" => Throughput::Bytes(records * case.record_bytes as u64),
                _ => Throughput::Elements(records),
            });
            group.bench_with_input(case.id(), &case, |bencher, case| {
                bencher.iter_custom(|iterations| run(case, iterations));
            });
        }
        group.finish();
    }
}

/// One iteration sends 8 MiB of values to a new log.
fn producer(criterion: &mut Criterion) {
    bench_cases(criterion, "producer", |case, iterations| {
        let run_once = |_| {
            let (log, _directory) = case.create_log();
            case.send(&log)
        };
        (0..iterations).map(run_once).sum()
    });
}

/// One iteration polls 8 MiB of values from the beginning.
fn reader(criterion: &mut Criterion) {
    bench_cases(criterion, "reader", |case, iterations| {
        let (log, _directory) = case.create_log();
        case.send(&log);
        (0..iterations).map(|_| case.poll(&log)).sum()
    });
}

criterion_group!(benches, producer, reader);
criterion_main!(benches);
