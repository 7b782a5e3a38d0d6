//! Compares the working tree with an earlier release, in what a program gets with default settings.
//!
//! Each run is a new process, and the two builds take turns. `benches/record release` builds this program with the
//! library of the release, and passes it as the baseline. Rows that do not name a durability use the default, `Sync`.

mod growing_costs;
mod readme_loop;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use support::nodes::DURABILITY_VARIABLE;
use support::quantile;
use taffrail::Durability;

use self::readme_loop::{Commits, Loop, Network};
use crate::workload::driver::Rate;

/// The measured time of the rows whose rate must last, and of the other rows with a load.
const SUSTAINED: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_secs(5);

/// The name and the value of each result of one run.
type Measures = Vec<(&'static str, f64)>;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Run only the rows whose names contain one of these
    filters: Vec<String>,
    /// This program, built with the library of the release
    #[arg(long)]
    baseline: Option<PathBuf>,
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Shorten the longer rows to this time
    #[arg(long, default_value_t = SUSTAINED.as_secs())]
    max_seconds: u64,
    /// Run one row once, and print its measures
    #[arg(long, hide = true)]
    child: bool,
}

#[derive(Clone, Copy)]
enum Work {
    Loop(Loop),
    RawSyncedWrites,
    Other(fn() -> Result<Measures>),
}

struct Row {
    name: &'static str,
    durability: Durability,
    work: Work,
}

fn rows() -> Vec<Row> {
    let overload = Loop {
        network: Network::InProcess,
        rate: Rate::Unlimited,
        value_bytes: 1024,
        commits: Commits::AfterEachPoll,
        duration: SHORT,
    };
    let maximum = Loop { commits: Commits::Automatic, duration: SUSTAINED, ..overload };
    let paced = |rate| Loop { rate: Rate::PerSecond(rate), ..overload };
    let synced = |name, work| Row { name, durability: Durability::Sync, work };
    let auto = |name, work| Row { name, durability: Durability::Auto, work };
    vec![
        synced("overload", Work::Loop(overload)),
        auto("overload, Auto", Work::Loop(overload)),
        synced("overload, standalone", Work::Loop(Loop { network: Network::Standalone, ..overload })),
        synced("overload, TCP", Work::Loop(Loop { network: Network::Tcp, ..overload })),
        synced("overload, 2 ms", Work::Loop(Loop { network: Network::Delayed, ..overload })),
        synced("maximum", Work::Loop(maximum)),
        synced("maximum, raw loop", Work::RawSyncedWrites),
        auto("maximum, Auto", Work::Loop(maximum)),
        synced("maximum, 100 B", Work::Loop(Loop { value_bytes: 100, ..maximum })),
        synced("50,000/s", Work::Loop(paced(50_000))),
        synced("10,000/s", Work::Loop(paced(10_000))),
        auto("10,000/s, Auto", Work::Loop(paced(10_000))),
        synced("10,000/s, TCP", Work::Loop(Loop { network: Network::Tcp, ..paced(10_000) })),
        synced("10,000/s, 2 ms", Work::Loop(Loop { network: Network::Delayed, ..paced(10_000) })),
        synced("1,000/s", Work::Loop(paced(1_000))),
        auto("1,000/s, Auto", Work::Loop(paced(1_000))),
        synced("3,000 topics", Work::Other(growing_costs::topics)),
        synced("60,000 commits", Work::Other(growing_costs::concurrent_commits)),
        synced("transactions", Work::Other(|| growing_costs::transactions(3))),
        synced("transactions, standalone", Work::Other(|| growing_costs::transactions(1))),
        synced("close", Work::Other(growing_costs::close)),
    ]
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    ensure!(cfg!(target_os = "linux"), "this benchmark needs Linux");
    let mut rows = rows();
    let selected = support::select(&Vec::from_iter(rows.iter().map(|row| row.name)), &arguments.filters)?;
    rows.retain(|row| selected.contains(&row.name));
    if arguments.child {
        return rows.iter().try_for_each(|row| run_here(row.work, Duration::from_secs(arguments.max_seconds)));
    }
    println!("| Row | Measure | This tree | Range | Release | Range |\n|---|---|--:|--:|--:|--:|");
    rows.iter().try_for_each(|row| compare(row, arguments))
}

fn run_here(work: Work, max_duration: Duration) -> Result<()> {
    let measures = match work {
        Work::Loop(settings) => Loop { duration: settings.duration.min(max_duration), ..settings }.run()?,
        Work::RawSyncedWrites => readme_loop::raw_synced_writes(SHORT.min(max_duration))?,
        Work::Other(run) => run()?,
    };
    for (name, value) in measures {
        println!("{name}\t{value}");
    }
    Ok(())
}

/// Prints the median and the range of each measure of `row`.
fn compare(row: &Row, arguments: &Arguments) -> Result<()> {
    let mut current = Vec::new();
    let mut release = Vec::new();
    for _ in 0..arguments.rounds {
        current.push(run_child(&std::env::current_exe()?, row, arguments)?);
        if let Some(baseline) = &arguments.baseline {
            release.push(run_child(baseline, row, arguments)?);
        }
    }
    for (index, (name, _)) in current.first().into_iter().flatten().enumerate() {
        let [ours, theirs] =
            [&current, &release].map(|runs| summarize(&Vec::from_iter(runs.iter().map(|run| run[index].1))));
        println!("| {} | {name} | {ours} | {theirs} |", row.name);
    }
    Ok(())
}

fn run_child(program: &Path, row: &Row, arguments: &Arguments) -> Result<Vec<(String, f64)>> {
    let mut command = Command::new(program);
    command.args(["release", "--child", row.name, "--max-seconds", &arguments.max_seconds.to_string()]);
    let output = command.env(DURABILITY_VARIABLE, row.durability.to_string()).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{} failed in the row {:?}", program.display(), row.name);
    let parse = |line: &str| {
        let (name, value) = line.split_once('\t').context("a measure has no value")?;
        Ok((name.to_owned(), value.parse()?))
    };
    String::from_utf8(output.stdout)?.lines().map(parse).collect()
}

/// Returns the two cells for `values`, which are empty if there are none.
fn summarize(values: &[f64]) -> String {
    if values.is_empty() {
        return " | ".to_owned();
    }
    let [lowest, median, highest] = [0.0, 0.5, 1.0].map(|fraction| quantile(values.iter().copied(), fraction));
    let decimals = usize::from(median < 100.0) + usize::from(median < 10.0);
    format!("{median:.decimals$} | {lowest:.decimals$} to {highest:.decimals$}")
}
