//! Exactly-once processing: counts every flight once, even though the processor is killed repeatedly.
//!
//! ```text
//! cargo run --release --example exactly_once                   # 12 rounds
//! cargo run --release --example exactly_once -- --rounds 40
//! ```
//!
//! A child process consumes flights in small batches and sums flights and delay minutes per carrier. It commits the
//! sums and its consumed offsets in one transaction. The parent sends SIGKILL at a random time and restarts the child,
//! which resumes from the last committed transaction. The final totals must match those computed directly from the
//! input file.

#[path = "shared/exactly_once.rs"]
pub(crate) mod exactly_once;
#[path = "shared/flights.rs"]
pub(crate) mod flights;

#[path = "shared/program.rs"]
pub(crate) mod program;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use program::AppResult;

pub(crate) const USAGE: &str = "\
usage: exactly_once [--rounds N]

Counts the flights in examples/data in a child process that is killed N times (default 12), then checks the totals.";

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const DEFAULT_ROUNDS: u64 = 12;

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), |arguments| try_main(&arguments))
}

fn try_main(arguments: &[String]) -> AppResult<()> {
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--child", directory] => exactly_once::run_processor(Path::new(directory)),
        ["--rounds", rounds] => run(rounds.parse().map_err(|_| "--rounds needs a number")?),
        [] => run(DEFAULT_ROUNDS),
        _ => Err("unexpected arguments; see --help".into()),
    }
}

fn run(rounds: u64) -> AppResult<()> {
    let temp_dir = tempfile::tempdir()?;
    let directory: PathBuf = temp_dir.path().join("log");
    let executable = std::env::current_exe()?;
    let child_command = |directory: &Path| {
        let mut command = Command::new(&executable);
        command.arg("--child").arg(directory);
        command
    };
    let summary = exactly_once::run(Path::new(FLIGHTS_PATH), &directory, rounds, &child_command)?;
    println!("{summary}");
    Ok(())
}
