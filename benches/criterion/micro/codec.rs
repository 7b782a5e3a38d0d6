//! Benchmarks of building, validating and iterating batches, by record size, records per batch and codec.

use std::hint::black_box;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion};
use taffrail::BatchBuilder;
use taffrail::record::Batches;
use taffrail::types::Compression;

use super::{CODECS, fill};
use crate::records;

const MAX_DECOMPRESSED_BYTES: usize = 64 << 20;

/// Pairs of value size in bytes and records per batch.
const SHAPES: [(usize, usize); 6] = [(100, 1), (100, 100), (1024, 1), (1024, 100), (10_240, 1), (10_240, 10)];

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

/// Benchmarks every shape and codec.
fn bench_cases(criterion: &mut Criterion, name: &str, mut run: impl FnMut(&mut criterion::Bencher<'_>, &Case)) {
    let mut group = criterion.benchmark_group(format!("{name}/records"));
    for codec in CODECS {
        for (size, count) in SHAPES {
            let values = values(size, count);
            let mut builder = BatchBuilder::new().compression(codec);
            fill(&mut builder, &values);
            let batch = Bytes::copy_from_slice(builder.encode().expect("failed to encode the batch"));
            let id = BenchmarkId::new(codec.name(), format!("{count}x{size}B"));
            group.throughput(records(count as u64, size));
            group.bench_with_input(id, &Case { codec, values, batch }, &mut run);
        }
    }
    group.finish();
}

struct Case {
    codec: Compression,
    values: Vec<Vec<u8>>,
    batch: Bytes,
}

fn parse(batch: &Bytes) -> Batches {
    Batches::parse(black_box(batch.clone()), MAX_DECOMPRESSED_BYTES).expect("failed to parse the batch")
}

pub(super) fn run(criterion: &mut Criterion) {
    bench_cases(criterion, "build", |bencher, case| {
        let mut builder = BatchBuilder::new().compression(case.codec);
        bencher.iter(|| {
            builder.clear();
            fill(&mut builder, black_box(&case.values));
            black_box(builder.encode().expect("failed to encode the batch").len())
        });
    });
    bench_cases(criterion, "validate", |bencher, case| bencher.iter(|| parse(&case.batch)));
    bench_cases(criterion, "validate and iterate", |bencher, case| {
        bencher.iter(|| {
            for batch in &parse(&case.batch) {
                for record in batch.records() {
                    black_box((record.key(), record.value()));
                }
            }
        });
    });
}
