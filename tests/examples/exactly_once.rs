//! Runs the `exactly_once` example, killing its processor `TAFFRAIL_LOG_KILLS` times (default 3).

use std::path::Path;
use std::process::Stdio;

use crate::programs::exactly_once::exactly_once;
use crate::support::{child, env_count};

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");

#[test]
fn flights_are_counted_exactly_once_across_kills() {
    if let Some(directory) = child::enter() {
        exactly_once::run_processor(Path::new(&directory)).unwrap();
        return;
    }
    let temp_dir = tempfile::tempdir().unwrap();
    let child_command = |directory: &Path| {
        let mut command = child::command(&child::current_test(), directory);
        command.stdout(Stdio::null());
        command
    };
    let rounds = env_count("TAFFRAIL_LOG_KILLS", 3);
    let summary = exactly_once::run(Path::new(FLIGHTS_PATH), &temp_dir.path().join("log"), rounds, &child_command);
    let summary = summary.unwrap();
    assert_eq!((summary.flights, summary.carriers), (6099, 15), "{summary}");
    assert!(summary.written > summary.committed, "expected some aborted results: {summary}");
}
