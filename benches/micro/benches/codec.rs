//! Benchmarks of building, validating and iterating batches, by record size, records per batch and codec.

use std::hint::black_box;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use taffrail::record::Batches;
use taffrail::types::Compression;
use taffrail::{BatchBuilder, Record, Timestamp};

const MAX_DECOMPRESSED_BYTES: usize = 64 << 20;
const TIMESTAMP: Timestamp = Timestamp(1_700_000_000_000);

/// Pairs of value size in bytes and records per batch.
const SHAPES: [(usize, usize); 6] = [(100, 1), (100, 100), (1024, 1), (1024, 100), (10_240, 1), (10_240, 10)];

const CODECS: [Compression; 5] =
    [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

/// Generates event-like values from a small vocabulary. They compress about 3:1.
fn values(size: usize, count: usize) -> Vec<Vec<u8>> {
    let words = [&b"departure "[..], b"arrival ", b"flight=", b"gate=", b"delayed ", b"{\"carrier\":", b"2013-07-01T"];
    // A linear congruential generator with a fixed seed.
    let mut state = 7_u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(state >> 40).unwrap_or(0)
    };
    let mut value = || {
        let mut value = Vec::with_capacity(size + 16);
        while value.len() < size {
            value.extend_from_slice(words[next() % words.len()]);
            value.extend_from_slice((next() % 1000).to_string().as_bytes());
        }
        value.truncate(size);
        value
    };
    (0..count).map(|_| value()).collect()
}

fn fill(builder: &mut BatchBuilder, values: &[Vec<u8>]) {
    builder.clear();
    for value in values {
        builder.push(&Record::new(value).key("customer-7").timestamp(TIMESTAMP)).expect("failed to add a record");
    }
}

/// Benchmarks every shape and codec, reporting throughput in both bytes and records.
fn bench_cases(criterion: &mut Criterion, name: &str, mut run: impl FnMut(&mut criterion::Bencher<'_>, &Case)) {
    for (unit, by_bytes) in [("bytes", true), ("records", false)] {
        let mut group = criterion.benchmark_group(format!("{name}/{unit}"));
        for case in cases() {
            let count = case.values.len() as u64;
            let bytes = Throughput::Bytes(case.size as u64 * count);
            group.throughput(if by_bytes { bytes } else { Throughput::Elements(count) });
            let id = BenchmarkId::new(case.codec.name(), format!("{}x{}B", case.values.len(), case.size));
            group.bench_with_input(id, &case, |bencher, case| run(bencher, case));
        }
        group.finish();
    }
}

struct Case {
    codec: Compression,
    /// The size of each value in bytes.
    size: usize,
    values: Vec<Vec<u8>>,
    batch: Bytes,
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for codec in CODECS {
        for (size, count) in SHAPES {
            let values = values(size, count);
            let mut builder = BatchBuilder::new().compression(codec);
            fill(&mut builder, &values);
            let batch = Bytes::copy_from_slice(builder.encode().expect("failed to encode the batch"));
            cases.push(Case { codec, size, values, batch });
        }
    }
    cases
}

fn build(criterion: &mut Criterion) {
    bench_cases(criterion, "build", |bencher, case| {
        let mut builder = BatchBuilder::new().compression(case.codec);
        bencher.iter(|| {
            fill(&mut builder, black_box(&case.values));
            black_box(builder.encode().expect("failed to encode the batch").len())
        });
    });
}

fn validate(criterion: &mut Criterion) {
    bench_cases(criterion, "validate", |bencher, case| {
        bencher.iter(|| {
            Batches::parse(black_box(case.batch.clone()), MAX_DECOMPRESSED_BYTES).expect("failed to parse the batch")
        });
    });
}

fn validate_and_iterate(criterion: &mut Criterion) {
    bench_cases(criterion, "validate and iterate", |bencher, case| {
        bencher.iter(|| {
            let batches = Batches::parse(black_box(case.batch.clone()), MAX_DECOMPRESSED_BYTES)
                .expect("failed to parse the batch");
            for batch in &batches {
                for record in batch.records() {
                    black_box((record.key(), record.value()));
                }
            }
        });
    });
}

criterion_group!(benches, build, validate, validate_and_iterate);
criterion_main!(benches);
