//! Runs the examples that take an input file in a child process, and tests their errors and exit status.

use std::fs;
use std::process::{ExitCode, Stdio};

use crate::programs::{kafka_segment, latest_state, quickstart};
use crate::support::child;

pub(crate) const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");

/// The entry point of the child process. Does nothing when run as a normal test.
#[test]
fn child_main() {
    let Some(example) = child::enter() else { return };
    let code = match example.as_str() {
        "kafka_segment" => kafka_segment::main(),
        "latest_state" => latest_state::main(),
        "quickstart" => quickstart::main(),
        other => panic!("unknown example {other}"),
    };
    std::process::exit(i32::from(code != ExitCode::SUCCESS));
}

struct Output {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

fn run(example: &str, path: &str) -> Output {
    // The example reads the first argument of the process. To the test harness, it is a filter that matches no test.
    let mut command = child::command(path, example);
    command.arg("command_line::child_main").stderr(Stdio::piped());
    let output = child::spawn(&mut command).wait_with_output().unwrap();
    Output {
        code: output.status.code(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Runs an example on a file, asserts that it succeeds, and returns the last line that it prints.
pub(crate) fn last_line(example: &str, path: &str) -> String {
    let output = run(example, path);
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""));
    output.stdout.lines().last().unwrap().to_owned()
}

#[test]
fn file_from_windows_gives_the_same_result() {
    let temp_dir = tempfile::tempdir().unwrap();
    let flight = r#"{"tail":"N1","scheduled":"2013-01-01T05:15:00-05:00"}"#;
    let [clean, windows] = ["clean.jsonl", "windows.jsonl"].map(|name| temp_dir.path().join(name));
    fs::write(&clean, format!("{flight}\n")).unwrap();
    fs::write(&windows, format!("\u{feff}{flight}\r\n\r\n")).unwrap();
    for example in ["quickstart", "latest_state"] {
        assert_eq!(last_line(example, windows.to_str().unwrap()), last_line(example, clean.to_str().unwrap()));
    }
}

/// Guards against printing errors with their `Debug` representation.
#[test]
fn errors_print_one_line_and_fail() {
    let temp_dir = tempfile::tempdir().unwrap();
    let missing = temp_dir.path().join("missing.jsonl");
    let malformed = temp_dir.path().join("malformed.jsonl");
    let flight = r#"{"tail":"N1","scheduled":"2013-01-01T05:15:00-05:00"}"#;
    fs::write(&malformed, format!("{flight}\n\nnot JSON\n")).unwrap();

    for example in ["quickstart", "latest_state"] {
        for (path, expected) in [(&missing, "cannot read"), (&malformed, "malformed.jsonl, line 3: ")] {
            let Output { code, stdout, stderr } = run(example, path.to_str().unwrap());
            assert_eq!((code, stdout.as_str()), (Some(1), ""), "{example}: {stderr}");
            assert!(stderr.starts_with("error: ") && stderr.contains(expected), "{example}: {stderr}");
            assert!(stderr.lines().count() == 1 && !stderr.contains(['{', '}']), "{example}: {stderr}");
        }
    }
}
