//! Compares taffrail with other embedded logs, prints the results as Markdown, and plots them.
//!
//! Each run is a new process with a new directory, so that no run inherits threads, memory or files from another. The
//! libraries take turns, and each round starts with a different one.

mod measure;
mod plot;
mod report;
mod rows;
mod stores;

use std::env;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use measure::Sample;
use report::{Outcome, RowResult};
use rows::{Operation, ROWS, Row};
use stores::{Library, PEERS, RAW_LOOP, TAFFRAIL, TAFFRAIL_FORWARDS};

const ROUNDS: usize = 5;

/// Compares embedded logs. Set TMPDIR to choose the file system. Durable results on tmpfs are meaningless.
#[derive(clap::Parser)]
struct Arguments {
    /// Run only the row with this name, or else those whose names contain it; can be repeated
    #[arg(long)]
    row: Vec<String>,
    /// Run once with an eighth of the records, instead of five times
    #[arg(long)]
    quick: bool,
    /// Where to write the report and the plots
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/target/results"))]
    output: PathBuf,
    /// Run one library once in this process and print its sample, for use with a profiler
    #[arg(long)]
    library: Option<String>,
}

fn main() -> Result<()> {
    let Arguments { row: filters, quick: is_quick, output, library } = support::parse_arguments();
    let selected = support::select(&ROWS.map(|row| row.name), &filters)?;
    let rows = ROWS.into_iter().filter(|row| selected.contains(&row.name));
    let rows = rows.map(|row| if is_quick { row.quick() } else { row });
    if let Some(library) = library {
        return rows.into_iter().try_for_each(|row| run_in_process(&row, &library));
    }
    let results = rows.map(|row| run_row(row, is_quick)).collect::<Result<Vec<_>>>()?;
    let report = report::markdown(&results)?;
    print!("{report}");

    fs::create_dir_all(&output)?;
    fs::write(output.join("peers.md"), report)?;
    plot::write_all(&output, &results)?;
    eprintln!("wrote the report and the plots to {}", output.display());
    Ok(())
}

/// Returns taffrail, followed by the other libraries that take part in `row`.
fn libraries(row: &Row) -> Vec<Library> {
    let reference = (row.operation == Operation::Reverse).then_some(TAFFRAIL_FORWARDS);
    let libraries = [TAFFRAIL].into_iter().chain(reference).chain(PEERS).chain([RAW_LOOP]);
    libraries.filter(|library| (library.exclusion)(row).is_none()).collect()
}

fn run_row(row: Row, is_quick: bool) -> Result<RowResult> {
    eprintln!("running {}", row.name);
    let libraries = libraries(&row);
    let mut samples = vec![Vec::new(); libraries.len()];
    for round in 0..if is_quick { 1 } else { ROUNDS } {
        for index in (0..libraries.len()).map(|turn| (round + turn) % libraries.len()) {
            samples[index].push(run_in_child(&row, libraries[index].name, is_quick)?);
        }
    }
    let outcomes = libraries.iter().zip(samples).map(|(library, samples)| Outcome::new(library.name, &samples));
    Ok(RowResult { row, outcomes: outcomes.collect() })
}

fn run_in_child(row: &Row, library: &str, is_quick: bool) -> Result<Sample> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["--row", row.name, "--library", library]).args(is_quick.then_some("--quick"));
    let output = command.stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{library} failed in {:?}: {}", row.name, output.status);
    String::from_utf8(output.stdout)?.parse()
}

fn run_in_process(row: &Row, name: &str) -> Result<()> {
    let library = libraries(row).into_iter().find(|library| library.name == name);
    let library = library.with_context(|| format!("{name} does not take part in {:?}", row.name))?;
    let directory = tempfile::tempdir()?;
    println!("{}", (library.measure)(&directory.path().join("log"), row)?);
    directory.close()?;
    // Commit the deletion, so that the first sync of the next run does not wait for it.
    Ok(File::open(env::temp_dir())?.sync_all()?)
}
