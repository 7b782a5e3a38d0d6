//! Runs the `exactly_once` example, killing its processor `TAFFRAIL_LOG_KILLS` times (default 3).

#[path = "../../examples/exactly_once.rs"]
#[expect(dead_code, reason = "the program's main is not called")]
mod example;

use std::path::Path;
use std::process::Command;

use example::exactly_once;

use crate::support;

const CHILD_ENV: &str = "TAFFRAIL_EXACTLY_ONCE_CHILD";
const TEST_NAME: &str = "flights_are_counted_exactly_once_across_kills";
const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");

#[test]
fn flights_are_counted_exactly_once_across_kills() {
    if let Ok(directory) = std::env::var(CHILD_ENV) {
        exactly_once::run_processor(Path::new(&directory)).unwrap();
        return;
    }
    let temp_dir = tempfile::tempdir().unwrap();
    let child_command = |directory: &Path| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([TEST_NAME, "--exact", "--nocapture"]).env(CHILD_ENV, directory);
        command
    };
    let rounds = support::env_count("TAFFRAIL_LOG_KILLS", 3);
    let summary = exactly_once::run(Path::new(FLIGHTS_PATH), &temp_dir.path().join("log"), rounds, &child_command);
    let summary = summary.unwrap();
    assert_eq!((summary.flights, summary.carriers), (6099, 15), "{summary}");
    assert!(summary.written > summary.committed, "expected some aborted results: {summary}");
}
