//! Compares taffrail with baselines, most of them raw I/O loops that move the same bytes in the same block sizes on the
//! same file system. The two sides alternate within a run, so that noise affects both equally.
//!
//! ```text
//! cargo bench --bench ratios                        run all rows
//! cargo bench --bench ratios -- --quick             run all rows in under 40 s
//! cargo bench --bench ratios -- --row 'read 1 KiB'  run the named row (repeatable)
//! cargo bench --bench ratios -- --noise             compare each baseline with itself
//! cargo bench --bench ratios -- --markdown          print a Markdown table
//! cargo bench --bench ratios -- --filled            fully preallocate the baseline files of the sync rows
//! ```
//!
//! Each row shows the median rate of both sides, followed by the median and quartiles of the per-round ratios. `raw.rs`
//! and `raw_sync.rs` describe the raw loops. Files are created in a temporary directory; set `TMPDIR` to choose the
//! file system.

#![expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "casts only compute displayed rates and small indexes"
)]

mod appender;
mod arguments;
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

use std::process::ExitCode;
use std::time::Duration;

use arguments::Arguments;
use measure::Measurement;

fn main() -> ExitCode {
    let arguments = match Arguments::parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(reason) => {
            eprintln!("{reason}");
            return ExitCode::FAILURE;
        }
    };
    println!("{}", Measurement::heading(arguments.markdown));
    let mut has_run_a_row = false;
    for row in rows::all(&arguments) {
        if arguments.is_selected(row.name) {
            has_run_a_row = true;
            let is_compaction = row.name == compaction::NAME;
            let is_synced_transaction = row.name == transactions::SYNCED_ROW;
            let is_async = row.name == tasks::ROW;
            let measurement = row.measure(&arguments);
            println!("{}", measurement.format_row(arguments.markdown));
            if is_compaction && !arguments.markdown {
                println!("  {:.1} bytes of memory per key", compaction::bytes_per_key(100_000));
            }
            if is_async && !arguments.markdown {
                println!("{}", tasks::thread_summary());
            }
            if is_synced_transaction && !arguments.markdown {
                println!("{}", transactions::sync_summary(measurement.ratio()));
            }
        }
    }
    // The next three rows are slow, so a quick run includes one of them only if no earlier row has run.
    if arguments.is_selected(cluster::IDLE_ROW) && !(arguments.quick && has_run_a_row) {
        has_run_a_row = true;
        println!("\n{}", cluster::idle_summary(Duration::from_secs(arguments.full_or_quick(30, 10))));
    }
    if arguments.is_selected(durable::WRITTEN_ROW) && !(arguments.quick && has_run_a_row) {
        has_run_a_row = true;
        println!("\n{}", durable::written_summary(arguments.full_or_quick(200_000, 100_000)));
    }
    if arguments.is_selected(scrubbing::ROW) && !(arguments.quick && has_run_a_row) {
        has_run_a_row = true;
        println!("\n{}", scrubbing::summary(arguments.full_or_quick(5, 2)));
    }
    if has_run_a_row {
        return ExitCode::SUCCESS;
    }
    eprintln!("unknown row name; available rows: {}", rows::names(&arguments).join(", "));
    ExitCode::FAILURE
}
