//! Tests the quickstart in a child process: stdout, stderr and exit status.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, Stdio};
use std::time::SystemTime;

use crate::programs::quickstart;
use crate::support::child;

/// The entry point of the child process. Does nothing when run as a normal test.
#[test]
fn child_main() {
    let Some(input) = child::enter() else { return };
    let code = quickstart::program::run(quickstart::USAGE, input.lines().map(str::to_owned), quickstart::try_main);
    std::process::exit(i32::from(code != ExitCode::SUCCESS));
}

fn spawn(arguments: &[&str]) -> Child {
    child::spawn(child::command("command_line::child_main", arguments.join("\n")).stderr(Stdio::piped()))
}

/// Runs the quickstart and returns its exit code, stdout and stderr.
fn run(arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = spawn(arguments).wait_with_output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn help_prints_usage_and_succeeds() {
    for arguments in [&["--help"][..], &["--data", "d", "--help"]] {
        let (code, stdout, stderr) = run(arguments);
        assert_eq!((code, stderr.as_str()), (Some(0), ""));
        assert!(stdout.starts_with("usage: quickstart ") && stdout.ends_with('\n'), "{stdout:?}");
        assert!((3..20).contains(&stdout.lines().count()), "{stdout}");
    }
}

/// Guards against printing errors with their `Debug` representation.
#[test]
fn errors_print_one_line_and_fail() {
    let temp_dir = tempfile::tempdir().unwrap();
    let missing = temp_dir.path().join("none-0");
    for (arguments, expected) in [(&["--day", "1"][..], "unknown flag --day"), (&[path_str(&missing)], "cannot read")] {
        let (code, stdout, stderr) = run(arguments);
        assert_eq!((code, stdout.as_str()), (Some(1), ""), "{stderr}");
        assert!(stderr.starts_with("error: ") && stderr.contains(expected), "{stderr}");
        assert!(stderr.lines().count() == 1 && !stderr.contains(['{', '}']), "{stderr}");
    }
}

/// Returns every path under `directory` with its modification time.
fn snapshot_tree(directory: &Path) -> Vec<(PathBuf, SystemTime)> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            entries.extend(snapshot_tree(&path));
        }
        entries.push((path.clone(), path.metadata().and_then(|metadata| metadata.modified()).unwrap()));
    }
    entries.sort();
    entries
}

/// Guards against creating a log in a directory of unrelated files.
#[test]
fn non_log_directory_is_not_modified() {
    for file in ["notes.txt", "backup-2024/notes.log"] {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("place-0");
        let path = directory.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "").unwrap();
        let before = snapshot_tree(temp_dir.path());
        let (code, _, stderr) = run(&["--data", path_str(&directory)]);
        assert!(code == Some(1) && stderr.contains("is neither empty nor a log directory"), "{file}: {stderr}");
        assert_eq!(snapshot_tree(temp_dir.path()), before, "{file}");
    }
}

#[test]
fn quickstart_creates_log_in_empty_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let flights = temp_dir.path().join("flights.jsonl");
    fs::write(&flights, r#"{"tail":"N1","scheduled":"2013-01-01T05:15:00-05:00"}"#).unwrap();
    let directory = temp_dir.path().join("log");
    fs::create_dir(&directory).unwrap();
    for _ in 0..2 {
        let (code, _, stderr) = run(&[path_str(&flights), "--data", path_str(&directory)]);
        assert_eq!((code, stderr.as_str()), (Some(0), ""));
    }
    assert_eq!(crate::quickstart::stored_records(&directory.join("node-1")), 2);
}

/// Simulates `quickstart | head`.
#[test]
fn broken_pipe_is_not_an_error() {
    let mut child = spawn(&[]);
    drop(child.stdout.take());
    let mut stderr = String::new();
    child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert_eq!((child.wait().unwrap().code(), stderr.as_str()), (Some(0), ""));
}
