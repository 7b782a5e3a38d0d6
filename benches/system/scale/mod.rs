//! Counts the work of a large and old deployment, and prints it as Markdown.
//!
//! The target workload is a million keyed events of 1 KiB per second, on 200 partitions with three replicas. They are
//! kept for seven days, and several groups read them. A small machine cannot hold those bytes, but it can hold the
//! nodes, members, segments and deploys. Each section varies one of these numbers. Settings have their defaults.

mod deploys;
mod members;
mod monitor;
mod nodes;
mod restart;
mod segments;
mod simulation;
mod transactions;

use std::time::Duration;

use anyhow::Result;

const PARTITIONS: u32 = 200;
const GROUPS: u32 = 3;
/// The value of an event in the sections whose work does not depend on the bytes.
const SMALL_VALUE: [u8; 100] = [7; 100];
const FULL_VALUE: [u8; 1024] = [7; 1024];
/// The topic to which the exactly-once loop writes.
const OUTPUT: &str = "output";
const ROUND_TRIP: Duration = Duration::from_millis(2);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

type Section = fn() -> Result<()>;

const SECTIONS: [(&str, Section); 8] = [
    ("rate", nodes::full_rate),
    ("nodes", nodes::round_trips),
    ("members", members::run),
    ("segments", segments::run),
    ("restart", restart::run),
    ("deploys", deploys::run),
    ("monitor", monitor::run),
    ("transactions", transactions::run),
];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The sections to run. The default is all
    #[arg(value_parser = SECTIONS.map(|(name, _)| name))]
    sections: Vec<String>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    for (name, section) in SECTIONS {
        if arguments.sections.is_empty() || arguments.sections.iter().any(|selected| selected == name) {
            section()?;
            println!();
        }
    }
    Ok(())
}

/// Returns the result of `work`, and the CPU seconds that the process used meanwhile.
fn with_cpu_seconds<T>(work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let before = support::cpu_seconds();
    let output = work()?;
    Ok((output, support::cpu_seconds() - before))
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
