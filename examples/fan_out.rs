//! Fan-out: four consumer groups read the same stream of payments independently.
//!
//! The groups are a fraud check, a ledger, a warehouse loader and a dashboard. The loader stops for a day, and the lag
//! monitor warns that its unread records are nearing the retention limit. The loader then restarts and catches up at
//! six times the produce rate while new payments keep arriving.
//!
//! ```text
//! cargo run --release --example fan_out                  # one 24-hour outage
//! cargo run --release --example fan_out -- --rounds 3    # three outages in a row
//! cargo run --release --example fan_out -- --follow      # slow enough to watch
//! ```
//!
//! A `ManualClock` advances two minutes per step, so a day passes in seconds. The program verifies that no payment was
//! lost or duplicated, that each account's payments arrived in order, and that catching up took a fifth of the outage.

#[path = "shared/fan_out/mod.rs"]
mod fan_out;
#[path = "shared/program.rs"]
mod program;

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use fan_out::{Simulation, table};
use program::AppResult;

const USAGE: &str = "\
usage: fan_out [--rounds NUMBER] [--follow]

Stops one of four consumer groups for a simulated day, NUMBER times (default 1), and checks that nothing is lost.
--follow slows the simulation down so that you can watch it.";
/// Pause between table updates with `--follow`.
const FRAME_DELAY: Duration = Duration::from_millis(150);

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), try_main)
}

fn try_main(arguments: Vec<String>) -> AppResult<()> {
    let (rounds, follow) = parse_args(arguments)?;
    let directory = tempfile::tempdir()?;
    let mut out = io::stdout();
    let mut simulation = Simulation::start(&directory.path().join("data"))?;
    let mut lag_table = table::LagTable::new(follow);
    for round in 1..=rounds {
        writeln!(out, "round {round} of {rounds}: the loader will stop for a day")?;
        simulation.run_outage(|simulation| {
            lag_table.render(simulation, &mut out)?;
            if follow {
                std::thread::sleep(FRAME_DELAY);
            }
            Ok(())
        })?;
    }
    Ok(writeln!(out, "{}", simulation.verify()?)?)
}

/// Returns the number of rounds and whether `--follow` was given.
fn parse_args(arguments: Vec<String>) -> AppResult<(u32, bool)> {
    let (mut rounds, mut follow) = (1, false);
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--rounds" => {
                let text = arguments.next().unwrap_or_default();
                let number = text.parse().ok().filter(|number| *number > 0);
                rounds = number.ok_or_else(|| format!("--rounds must be a positive integer, got {text:?}"))?;
            }
            "--follow" => follow = true,
            other => return Err(format!("unknown argument {other}; see --help").into()),
        }
    }
    Ok((rounds, follow))
}
