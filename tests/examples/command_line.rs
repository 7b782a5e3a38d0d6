//! Tests the examples as programs: stdout, stderr and exit status.
//!
//! Each example runs in a child process.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, Stdio};
use std::time::SystemTime;

use taffrail::{Log, Offset, Record, TopicConfig};
use tempfile::TempDir;

use crate::programs::{capacity, inspect, quickstart, tail};
use crate::support::child;

/// The entry point of the child process. Does nothing when run as a normal test.
#[test]
fn child_main() {
    let Some(input) = child::enter() else { return };
    let mut arguments = input.lines().map(str::to_owned);
    let code = match arguments.next().unwrap().as_str() {
        "capacity" => capacity::program::run(&capacity::usage(), arguments, capacity::try_main),
        "inspect" => inspect::program::run(inspect::USAGE, arguments, inspect::try_main),
        "quickstart" => quickstart::program::run(quickstart::USAGE, arguments, quickstart::try_main),
        "tail" => tail::program::run(tail::USAGE, arguments, tail::try_main),
        other => panic!("unknown example {other:?}"),
    };
    std::process::exit(i32::from(code != ExitCode::SUCCESS));
}

fn spawn(name: &str, arguments: &[&str]) -> Child {
    let input = format!("{name}\n{}", arguments.join("\n"));
    child::spawn(child::command("command_line::child_main", input).stderr(Stdio::piped()))
}

/// Runs an example and returns its exit code, stdout and stderr.
fn run(name: &str, arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = spawn(name, arguments).wait_with_output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Creates a log with 5,000 records in the topic `orders`.
fn populated_log(temp_dir: &TempDir) -> Log {
    let log = Log::open(temp_dir.path().join("data")).unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    let producer = log.producer().open().unwrap();
    for index in 0..5000 {
        drop(producer.send("orders", Record::new(&format!("value {index}"))).unwrap());
    }
    producer.close().unwrap();
    log
}

#[test]
fn help_prints_usage_and_succeeds() {
    for name in ["capacity", "inspect", "quickstart", "tail"] {
        for arguments in [&["--help"][..], &["--data", "d", "--help"]] {
            let (code, stdout, stderr) = run(name, arguments);
            assert_eq!((code, stderr.as_str()), (Some(0), ""), "{name}");
            assert!(stdout.starts_with(&format!("usage: {name} ")) && stdout.ends_with('\n'), "{stdout:?}");
            assert!((3..20).contains(&stdout.lines().count()), "{stdout}");
        }
    }
}

/// Guards against printing errors with their `Debug` representation.
#[test]
fn errors_print_one_line_and_fail() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = populated_log(&temp_dir);
    log.partition("orders", 0).unwrap().advance_log_start_offset(Offset(2)).unwrap();
    log.close().unwrap();
    let data = temp_dir.path().join("data");
    let missing = temp_dir.path().join("none-0");
    for (name, arguments, expected) in [
        (
            "tail",
            &["--data", path_str(&data), "orders:0@1"][..],
            "offset 1 is out of range for orders-0 (log start offset 2",
        ),
        ("tail", &["--data", path_str(&data)], "a topic is required"),
        ("inspect", &[path_str(&missing)], "none-0"),
        ("inspect", &["--export"], "--export needs a directory"),
        ("quickstart", &["--day", "1"], "unknown flag --day"),
        ("quickstart", &[path_str(&missing)], "cannot read"),
        ("capacity", &["--replication-factor", "0"], "--replication-factor must be an integer from 1 to 100"),
    ] {
        let (code, stdout, stderr) = run(name, arguments);
        assert_eq!((code, stdout.as_str()), (Some(1), ""), "{name}: {stderr}");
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
    let cases = [
        ("notes.txt", false),
        ("backup-2024/notes.log", false),
        ("orders-0/00000000000000000000.log", true),
        ("meta.properties", true),
    ];
    for (index, (file, looks_like_log)) in cases.into_iter().enumerate() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join(format!("place-{index}"));
        let path = directory.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "").unwrap();
        let before = snapshot_tree(temp_dir.path());
        let (code, _, stderr) = run("tail", &["--data", path_str(&directory), "orders"]);
        if looks_like_log {
            assert!(!stderr.contains("does not contain a log"), "{file}: {stderr}");
            continue;
        }
        assert!(code == Some(1) && stderr.contains("does not contain a log"), "{file}: {stderr}");
        let (code, _, stderr) = run("quickstart", &["--data", path_str(&directory)]);
        assert!(code == Some(1) && stderr.contains("is neither empty nor a log directory"), "{file}: {stderr}");
        let (code, ..) = run("tail", &["--data", path_str(&path), "orders"]);
        assert_eq!((code, snapshot_tree(temp_dir.path())), (Some(1), before), "{file}");
    }
}

#[test]
fn quickstart_creates_log_in_empty_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let flights = temp_dir.path().join("flights.jsonl");
    fs::write(&flights, r#"{"tail":"N1","scheduled":"2013-01-01T05:15:00-05:00"}"#).unwrap();
    let directory = temp_dir.path().join("log");
    fs::create_dir(&directory).unwrap();
    assert_eq!(run("tail", &["--data", path_str(&directory), "flights"]).0, Some(1), "there is nothing to tail yet");
    for _ in 0..2 {
        let (code, _, stderr) = run("quickstart", &[path_str(&flights), "--data", path_str(&directory)]);
        assert_eq!((code, stderr.as_str()), (Some(0), ""));
    }
    assert_eq!(crate::quickstart::stored_records(&directory.join("node-1")), 2);
}

/// Simulates `tail ... | head`.
#[test]
fn broken_pipe_is_not_an_error() {
    let temp_dir = tempfile::tempdir().unwrap();
    populated_log(&temp_dir).close().unwrap();
    let data = temp_dir.path().join("data");
    let partition = data.join("orders-0");
    for (name, arguments) in [
        ("tail", &["--data", path_str(&data), "orders"][..]),
        ("tail", &[]),
        ("inspect", &[path_str(&partition), "--json"]),
        ("inspect", &[path_str(&partition)]),
        ("quickstart", &[]),
        ("capacity", &[]),
        ("capacity", &["--help"]),
    ] {
        let mut child = spawn(name, arguments);
        drop(child.stdout.take());
        let mut stderr = String::new();
        child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
        assert_eq!((child.wait().unwrap().code(), stderr.as_str()), (Some(0), ""), "{name} {arguments:?}");
    }
    // `tail` must have closed the log before exiting.
    let log = Log::open(&data).unwrap();
    assert!(log.partition("orders", 0).unwrap().recovery().clean_shutdown);
}

/// `inspect` reports problems in its normal output, but must still exit with a failure.
#[test]
fn inspect_fails_on_corruption() {
    let temp_dir = tempfile::tempdir().unwrap();
    populated_log(&temp_dir).close().unwrap();
    let partition = temp_dir.path().join("data/orders-0");
    let (code, stdout, _) = run("inspect", &[path_str(&partition)]);
    assert!(code == Some(0) && stdout.ends_with("no problems found\n"), "{stdout}");
    fs::write(partition.join("partition.metadata"), "version: 0\ntopic_id: ?").unwrap();
    let (code, stdout, _) = run("inspect", &[path_str(&partition)]);
    assert!(code == Some(1) && stdout.contains("problem: partition.metadata: "), "{stdout}");
    let (code, _, stderr) = run("inspect", &[path_str(&partition), "--json"]);
    assert!(code == Some(1) && stderr.starts_with("problem: partition.metadata: "), "{stderr}");
}
