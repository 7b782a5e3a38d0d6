//! Compares taffrail with baselines, most of them raw I/O loops that move the same bytes in the same block sizes on the
//! same file system. The two sides alternate within a run, so that noise affects both equally.
//!
//! `cargo bench --bench ratios -- --help` lists the options.
//!
//! Each row shows the median rate of both sides, followed by the median and quartiles of the per-round ratios. `raw.rs`
//! and `raw_sync.rs` describe the raw loops. Files are created in a temporary directory; set `TMPDIR` to choose the
//! file system.

#![expect(clippy::cast_precision_loss, reason = "casts only compute displayed rates")]

mod appender;
mod cluster;
mod compaction;
mod contention;
mod data;
mod durable;
mod groups;
mod measure;
mod partition;
mod positional;
mod producer;
mod raw;
mod raw_sync;
mod rows;
mod scrubbing;
mod tasks;
mod transactions;

use std::time::{Duration, Instant};

use anyhow::Result;

/// These rows are slow, so a quick run includes one of them only if it is the first that is selected.
const SUMMARIES: [&str; 3] = [cluster::IDLE_ROW, durable::WRITTEN_ROW, scrubbing::ROW];

#[expect(clippy::struct_excessive_bools, reason = "independent command-line flags")]
#[derive(clap::Parser)]
struct Arguments {
    /// Run fewer and smaller rounds
    #[arg(long)]
    quick: bool,
    /// Compare each baseline with itself, to measure noise
    #[arg(long)]
    noise: bool,
    /// Fully preallocate the baseline files of the `sync` rows
    #[arg(long)]
    filled: bool,
    /// Print a Markdown table
    #[arg(long)]
    markdown: bool,
    /// Run only the row with this name, or else those whose names contain it; can be repeated
    #[arg(long)]
    row: Vec<String>,
}

impl Arguments {
    fn full_or_quick<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }
}

fn main() -> Result<()> {
    let arguments: Arguments = support::parse_arguments();
    let started = Instant::now();
    let rows = rows::all(&arguments);
    let names: Vec<_> = rows.iter().map(|row| row.name).chain(SUMMARIES).collect();
    let selected = support::select(&names, &arguments.row)?;
    measure::print_heading(&arguments);
    for row in rows.into_iter().filter(|row| selected.contains(&row.name)) {
        let name = row.name;
        let ratio = row.run(&arguments, started)?;
        match name {
            _ if arguments.markdown => {}
            compaction::NAME => println!("  {:.1} bytes of memory per key", compaction::bytes_per_key(100_000)?),
            tasks::ROW => println!("{}", tasks::thread_summary()?),
            transactions::SYNCED_ROW => println!("{}", transactions::sync_summary(ratio)?),
            _ => {}
        }
    }
    for &name in arguments.full_or_quick(&selected[..], &selected[..1]) {
        let summary = match name {
            cluster::IDLE_ROW => cluster::idle_summary(Duration::from_secs(arguments.full_or_quick(30, 10)))?,
            durable::WRITTEN_ROW => durable::written_summary(arguments.full_or_quick(200_000, 100_000))?,
            scrubbing::ROW => scrubbing::summary(arguments.full_or_quick(5, 2))?,
            _ => continue,
        };
        println!("\n{summary}");
    }
    Ok(())
}
