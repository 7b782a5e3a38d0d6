//! Estimates the disk space, nodes and partitions that a workload needs, and the time to catch up after a consumer
//! outage.
//!
//! ```text
//! cargo run --example capacity                                # a million 1 KB events per second
//! cargo run --example capacity -- --node-mb-per-second 500    # the same load on faster nodes
//! cargo run --example capacity -- --events-per-second 500000 --consumers 10 --consumer-mb-per-second 50
//! cargo run --example capacity -- --help                      # list all flags
//! ```
//!
//! The results are calculated, not measured. The program also checks its formulas against reference values, and fails
//! if any of them differs.

#[path = "shared/capacity.rs"]
pub(crate) mod capacity;
#[path = "shared/program.rs"]
pub(crate) mod program;

use std::io::{self, Write};
use std::process::ExitCode;

use capacity::{FLAGS, Workload, format_bytes, format_count, reference_values};
use program::AppResult;

fn main() -> ExitCode {
    program::run(&usage(), std::env::args().skip(1), try_main)
}

pub(crate) fn usage() -> String {
    let flags = FLAGS.iter().map(|(name, _, description)| format!("\n  {name:<32}{description}"));
    std::iter::once("usage: capacity [FLAG NUMBER]...\n".to_owned()).chain(flags).collect()
}

pub(crate) fn try_main(arguments: Vec<String>) -> AppResult<()> {
    let workload = Workload::parse(arguments).map_err(|reason| format!("{reason}; see --help"))?;
    let mut out = io::stdout();
    print_plan(&workload, &mut out)?;
    Ok(writeln!(out, "{}", verify()?)?)
}

fn print_plan(workload: &Workload, out: &mut impl Write) -> io::Result<()> {
    let size = format_bytes(workload.event_bytes.into());
    let pluralize = |number: u64, singular: &str, plural: &str| {
        format!("{} {}", format_count(number.into()), if number == 1 { singular } else { plural })
    };
    let events = pluralize(workload.events_per_second, "event", "events");
    let days = pluralize(workload.retention_days, "day", "days");
    let replicas = pluralize(workload.replication_factor, "replica", "replicas");
    writeln!(out, "{events} of {size} per second, retained for {days} on {replicas}:")?;
    write!(out, "{}", workload.plan())
}

/// Checks the formulas against the reference values and returns a summary line.
fn verify() -> AppResult<String> {
    let values = reference_values();
    let mismatches = values.iter().filter(|value| value.actual != value.expected);
    let mismatches: Vec<_> =
        mismatches.map(|value| format!("{}: got {}, expected {}", value.name, value.actual, value.expected)).collect();
    if mismatches.is_empty() {
        return Ok(format!("verified: all {} reference values match", values.len()));
    }
    Err(mismatches.join("; ").into())
}
