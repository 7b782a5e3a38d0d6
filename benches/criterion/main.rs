//! Criterion benchmarks. `TMPDIR` chooses the file system.
//!
//! ```text
//! cargo bench                             append and fetch throughput
//! cargo bench --features micro            also the microbenchmarks
//! cargo bench append/synced               only those that match a regular expression
//! cargo bench -- --save-baseline before   keep the results, for `--baseline before`
//! ```

#[cfg(feature = "micro")]
mod micro;
mod throughput;

use std::time::Duration;

use criterion::{Criterion, Throughput};

fn main() {
    throughput::append(&mut short_runs(2));
    throughput::fetch(&mut short_runs(2));
    #[cfg(feature = "micro")]
    micro::run();
    Criterion::default().configure_from_args().final_summary();
}

/// Takes ten samples of each benchmark in this many seconds, unless the arguments say otherwise.
fn short_runs(seconds: u64) -> Criterion {
    let criterion = Criterion::default().sample_size(10).warm_up_time(Duration::from_millis(300));
    criterion.measurement_time(Duration::from_secs(seconds)).configure_from_args()
}

/// Reports the rate in both records and value bytes.
fn records(count: u64, record_bytes: usize) -> Throughput {
    Throughput::ElementsAndBytes { elements: count, bytes: count * record_bytes as u64 }
}
