//! Microbenchmarks. Appends use `Durability::Os`, because sync time depends on the disk; `ratios` measures syncs.

mod codec;
mod groups;
mod log;
mod partition;

use criterion::Criterion;
use taffrail::types::Compression;
use taffrail::{BatchBuilder, Record, Timestamp};

use crate::short_runs;

const TIMESTAMP: Timestamp = Timestamp(1_700_000_000_000);
const CODECS: [Compression; 5] =
    [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];

pub(crate) fn run() {
    codec::run(&mut Criterion::default().configure_from_args());
    groups::single_operations(&mut short_runs(2));
    groups::whole_group(&mut short_runs(3));
    log::run(&mut short_runs(1));
    partition::run(&mut short_runs(1));
}

fn fill(batch: &mut BatchBuilder, values: &[Vec<u8>]) {
    for value in values {
        batch.push(&Record::new(value).key("customer-7").timestamp(TIMESTAMP)).expect("failed to add a record");
    }
}
