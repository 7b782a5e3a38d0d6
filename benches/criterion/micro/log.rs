//! Benchmarks of producing and polling through a `Log`, by record size, partition count and codec.

use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion};
use support::nodes::{Nodes, TOPIC, read_values};
use taffrail::types::Compression;
use taffrail::{Durability, Log, Record, Retention, TopicConfig};

use crate::records;

/// The total value bytes sent or polled per iteration.
const BYTES: usize = 8 << 20;

/// The parameters of one benchmark.
#[derive(Clone, Copy)]
struct Case {
    record_bytes: usize,
    partitions: u32,
    codec: Compression,
}

const CASES: [Case; 7] = [
    Case { record_bytes: 100, partitions: 1, codec: Compression::None },
    Case { record_bytes: 1024, partitions: 1, codec: Compression::None },
    Case { record_bytes: 1024, partitions: 16, codec: Compression::None },
    Case { record_bytes: 1024, partitions: 200, codec: Compression::None },
    Case { record_bytes: 10_240, partitions: 1, codec: Compression::None },
    Case { record_bytes: 1024, partitions: 1, codec: Compression::Lz4 },
    Case { record_bytes: 1024, partitions: 1, codec: Compression::Zstd },
];

impl Case {
    fn id(&self) -> BenchmarkId {
        BenchmarkId::new(self.codec.name(), format!("{} B, {} partitions", self.record_bytes, self.partitions))
    }

    fn records(&self) -> usize {
        BYTES / self.record_bytes
    }

    /// Creates a log and its topic in a temporary directory.
    fn create_log(&self) -> Nodes {
        let config = TopicConfig::new()
            .partitions(self.partitions)
            .durability(Durability::Os)
            .retention(Retention::forever())
            .compression(self.codec);
        Nodes::with_topic(1, config).expect("failed to create the log")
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
        let mut producer = log.producer().open().expect("failed to open the producer");
        let started = Instant::now();
        for index in 0..self.records() {
            let record = Record::new(&value).key(&keys[index % keys.len()]);
            let _delivery = producer.send(TOPIC, record).expect("failed to send a record");
        }
        producer.flush().expect("failed to flush the producer");
        started.elapsed()
    }
}

fn bench_cases(criterion: &mut Criterion, name: &str, run: impl Fn(&Case, u64) -> Duration) {
    let mut group = criterion.benchmark_group(format!("{name}/records"));
    for case in CASES {
        group.throughput(records(case.records() as u64, case.record_bytes));
        group.bench_function(case.id(), |bencher| bencher.iter_custom(|iterations| run(&case, iterations)));
    }
    group.finish();
}

/// One iteration sends 8 MiB of values to a new log, or polls them from the beginning.
pub(super) fn run(criterion: &mut Criterion) {
    bench_cases(criterion, "producer", |case, iterations| {
        (0..iterations).map(|_| case.send(&case.create_log().logs[0])).sum()
    });
    bench_cases(criterion, "reader", |case, iterations| {
        let nodes = case.create_log();
        case.send(&nodes.logs[0]);
        let poll = |_| read_values(&nodes.logs[0], TOPIC, case.records() as u64).expect("failed to poll");
        (0..iterations).map(poll).sum()
    });
}
