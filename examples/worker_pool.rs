//! A consumer group as a worker pool. Workers join, leave, crash and hang while jobs keep arriving, and the group
//! rebalances without losing a job.
//!
//! ```text
//! cargo run --release --example worker_pool                   # two rounds
//! cargo run --release --example worker_pool -- --rounds 10
//! ```
//!
//! The program verifies that every job was processed at least once, in order per customer, by the worker that owned its
//! partition.

#[path = "shared/program.rs"]
mod program;
#[path = "shared/worker_pool/mod.rs"]
mod worker_pool;

use std::io::{self, Write};
use std::process::ExitCode;

use program::AppResult;
use worker_pool::{Pool, Scenario};

const USAGE: &str = "\
usage: worker_pool [--rounds NUMBER]

Starts and stops workers while publishing jobs for NUMBER rounds (default 2), and checks that no job is lost.";
const DEFAULT_ROUNDS: u32 = 2;

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), |arguments| try_main(&arguments))
}

fn try_main(arguments: &[String]) -> AppResult<()> {
    let rounds = parse_args(arguments)?;
    let directory = tempfile::tempdir()?;
    let mut out = io::stdout();
    let mut pool = Pool::open(&directory.path().join("data"))?;
    for _ in 0..3 {
        pool.run_scenario(Scenario::Join, &mut out)?;
    }
    for _ in 0..rounds {
        for scenario in
            [Scenario::Join, Scenario::Leave, Scenario::Join, Scenario::Crash, Scenario::Join, Scenario::Hang]
        {
            pool.run_scenario(scenario, &mut out)?;
        }
    }
    Ok(writeln!(out, "{}", pool.verify()?)?)
}

fn parse_args(arguments: &[String]) -> AppResult<u32> {
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Ok(DEFAULT_ROUNDS),
        ["--rounds", number] => match number.parse() {
            Ok(rounds) if rounds > 0 => Ok(rounds),
            _ => Err(format!("--rounds must be a positive integer, got {number:?}").into()),
        },
        _ => Err(format!("unexpected arguments {arguments:?}; see --help").into()),
    }
}
