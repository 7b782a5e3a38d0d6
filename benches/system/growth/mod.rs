//! Measures how the cost of each operation depends on the amount of history or backlog.
//!
//! A *sweep* repeats the same operations at four sizes that span three orders of magnitude. Each cell is a median time.
//! The *factor* of a row is the largest increase from any size to a larger one, and should be at most 2.

mod cluster;
mod log;
mod partition;

use std::hint::black_box;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;

/// The largest factor that counts as independent of the size.
const MAX_FACTOR: f64 = 2.0;

/// The name of each operation, and its duration in seconds.
type Costs = Vec<(&'static str, f64)>;

/// Measures each operation at one size, in an empty directory.
type Measure = fn(&Path, u32) -> Result<Costs>;

/// The name, the smallest size and the measurement of each sweep.
const SWEEPS: [(&str, u32, Measure); 14] = [
    ("segments", 10, partition::segments),
    ("compacted segments", 2, partition::compacted_segments),
    ("index entries", 500, partition::index_entries),
    ("producer ids", 100, partition::producer_ids),
    ("aborted transactions", 100, partition::aborted_transactions),
    ("unreplicated transactions", 100, partition::unreplicated_transactions),
    ("leader epochs", 2, partition::leader_epochs),
    ("partitions", 1, log::partitions),
    ("groups", 10, log::groups),
    ("consumers", 1, log::consumers),
    ("group members", 1, log::group_members),
    ("producers", 1, log::producers),
    ("open transactions", 1, log::open_transactions),
    ("replica lag", 300, cluster::replica_lag),
];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Skip the largest size of each sweep
    #[arg(long)]
    quick: bool,
    /// Run only the named sweep; can be repeated
    #[arg(long)]
    sweep: Vec<String>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let size_count = if arguments.quick { 3 } else { 4 };
    let selected = support::select(&SWEEPS.map(|(name, ..)| name), &arguments.sweep)?;
    for (name, smallest, measure) in SWEEPS {
        if selected.contains(&name) {
            let sizes: Vec<_> = (0..size_count).map(|exponent| smallest * 10_u32.pow(exponent)).collect();
            let columns = sizes.iter().map(|size| measure(tempfile::tempdir()?.path(), *size));
            print_table(name, &sizes, &columns.collect::<Result<Vec<_>>>()?);
        }
    }
    Ok(())
}

/// Runs `operation` once, and returns its duration in seconds with its result.
fn time<T>(operation: impl FnOnce() -> taffrail::Result<T>) -> Result<(f64, T)> {
    let started = Instant::now();
    let output = black_box(operation()?);
    Ok((started.elapsed().as_secs_f64(), output))
}

/// Takes `count` samples of `N` durations, and returns the median of each.
fn medians<const N: usize>(count: usize, mut sample: impl FnMut() -> Result<[f64; N]>) -> Result<[f64; N]> {
    let samples = (0..count).map(|_| sample()).collect::<Result<Vec<_>>>()?;
    Ok(std::array::from_fn(|index| support::quantile(samples.iter().map(|sample| sample[index]), 0.5)))
}

/// Returns the median duration of `operation`.
fn median<T>(mut operation: impl FnMut() -> taffrail::Result<T>) -> Result<f64> {
    Ok(medians(101, || Ok([time(&mut operation)?.0]))?[0])
}

fn print_table(name: &str, sizes: &[u32], columns: &[Costs]) {
    print!("\n{name:<46}");
    for size in sizes {
        print!("{size:>11}");
    }
    println!("   factor");
    for (row, (operation, _)) in columns[0].iter().enumerate() {
        let mut lowest = f64::INFINITY;
        let mut factor = 1.0_f64;
        print!("  {operation:<44}");
        for seconds in columns.iter().map(|column| column[row].1) {
            print!("{:>11}", format_time(seconds));
            lowest = lowest.min(seconds);
            factor = factor.max(seconds / lowest);
        }
        println!("{factor:>9.1}{}", if factor > MAX_FACTOR { "  grows" } else { "" });
    }
}

fn format_time(seconds: f64) -> String {
    match seconds {
        ..1e-6 => format!("{:.0} ns", seconds * 1e9),
        ..1e-3 => format!("{:.1} µs", seconds * 1e6),
        _ => format!("{:.1} ms", seconds * 1e3),
    }
}
