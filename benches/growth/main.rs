//! Measures how the cost of each operation depends on the amount of history or backlog.
//!
//! ```text
//! cargo bench --bench growth --features internals                      run all sweeps
//! cargo bench --bench growth --features internals -- --quick           skip the largest size of each sweep
//! cargo bench --bench growth --features internals -- --sweep segments  run the named sweep (repeatable)
//! ```
//!
//! A *sweep* repeats the same operations at four sizes that span three orders of magnitude. Each cell is a median time.
//! The *factor* of a row is the largest increase from any size to a larger one, and should be at most 2.
//!
//! Files are created in a temporary directory; set `TMPDIR` to choose the file system.

mod cluster;
mod log;
mod measure;
mod partition;

use std::path::Path;

use measure::{Costs, Result};

/// The largest factor that counts as independent of the size.
const MAX_FACTOR: f64 = 2.0;

/// Measures each operation at one size, in an empty directory.
type Measure = fn(&Path, u32) -> Result<Costs>;

/// The name, the smallest size and the measurement of each sweep.
const SWEEPS: &[(&str, u32, Measure)] = &[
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

fn main() -> Result<()> {
    let mut size_count = 4;
    let mut selected = Vec::new();
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--bench" => {}
            "--quick" => size_count = 3,
            "--sweep" => match arguments.next() {
                Some(name) if SWEEPS.iter().any(|sweep| sweep.0 == name) => selected.push(name),
                _ => {
                    let names: Vec<_> = SWEEPS.iter().map(|sweep| sweep.0).collect();
                    return Err(format!("--sweep requires one of: {}", names.join(", ")).into());
                }
            },
            other => return Err(format!("unknown argument {other}; expected --quick or --sweep NAME").into()),
        }
    }
    for (name, smallest, measure) in SWEEPS {
        if selected.is_empty() || selected.iter().any(|selected| selected == name) {
            let sizes: Vec<_> = (0..size_count).map(|exponent| smallest * 10_u32.pow(exponent)).collect();
            let columns = sizes.iter().map(|size| measure(tempfile::tempdir()?.path(), *size));
            print_table(name, &sizes, &columns.collect::<Result<Vec<_>>>()?);
        }
    }
    Ok(())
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
