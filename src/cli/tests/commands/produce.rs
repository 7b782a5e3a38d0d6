//! `produce`, and how `consume` prints what it wrote.

use std::io::Write as _;

use serde_json::json;

use super::{Run, Workspace};
use crate::support::platform;
use crate::support::wait_until;

/// Returns the keys, values and headers that `consume` prints.
fn consume(workspace: &Workspace) -> Vec<String> {
    let text = workspace.ok("consume data orders");
    text.lines().map(|line| line.splitn(5, '\t').last().unwrap().to_owned()).collect()
}

#[test]
fn lines_become_records_with_keys_headers_and_tombstones() {
    let workspace = Workspace::with_orders(0);
    for (flags, input) in [
        ("--raw", &b"plain\n\n-\n\xff\t\x1b[2J\\ \xc3\xa9"[..]),
        ("--key k --header a=1 --header b=", b"with key\n"),
        ("--key-separator =>", b"x=>y=>z\n"),
        ("--tombstones", b"x\n"),
    ] {
        workspace.run_with_input(&format!("produce data orders {flags}"), input).success();
    }
    let expected =
        ["-\tplain", "-\t", "-\t\\x2d", "-\t\\xff\\t\\x1b[2J\\\\ é", "k\twith key\ta=1\tb=", "x\ty=>z", "x\t-"];
    assert_eq!(consume(&workspace), expected);
    let values = workspace.command("consume data orders --values").output().unwrap().stdout;
    assert_eq!(values, b"plain\n\n-\n\xff\t\x1b[2J\\ \xc3\xa9\nwith key\ny=>z\n");
}

#[test]
fn lines_of_any_length_survive_the_boundaries_between_reads() {
    let lengths = [0, 0, 1, 200, 7_000, 65_535, 65_536, 0, 150_000, 3];
    let lines = (b'a'..=b'z').zip(lengths.iter().cycle()).map(|(letter, length)| vec![letter; *length]);
    let mut input = lines.collect::<Vec<_>>().join(&b'\n');
    input.extend_from_slice(b"\n\n\n");
    let workspace = Workspace::with_orders(0);
    workspace.run_with_input("produce data orders:0 --raw", &input).success();
    let values = workspace.command("consume data orders --values").output().unwrap().stdout;
    assert!(values == input, "{} bytes became {}", input.len(), values.len());
}

#[test]
fn json_output_can_be_produced_again() {
    let workspace = Workspace::new();
    workspace.ok("create-topic data orders --partitions 2 --retention unlimited --create-log");
    let records = [
        json!({"topic": "orders", "partition": 1, "offset": 0, "timestamp": 5, "key": {"hex": "00ff"}, "value": "a\nb",
            "headers": [["trace", null], ["trace", {"hex": "fe"}]]}),
        json!({"topic": "orders", "partition": 1, "offset": 1, "timestamp": 6, "key": "", "value": null, "headers": []}),
    ];
    let input = format!("{}\n{}\n", records[0], records[1]);
    let run = workspace.run_with_input("produce data orders --json-input --json", input.as_bytes()).success();
    assert_eq!(run.json()["records"], 2);
    assert_eq!(workspace.run("consume data orders --json").json_lines(), records);
}

#[test]
fn invalid_line_stops_the_command_and_is_named() {
    let workspace = Workspace::with_orders(0);
    let too_large = format!(r#"{{"value": "{}"}}"#, "x".repeat(1_100_000));
    for (line, expected) in [
        ("text", "expected a JSON object"),
        (r#"{"key": "k"}"#, "the value is missing"),
        (r#"{"value": "v", "timestamp": "5"}"#, "must be a number"),
        (r#"{"value": "v", "kye": "k"}"#, "unknown field"),
        (r#"{"value": "v", "partition": 9}"#, "has no partition 9"),
        (&too_large, "max_message_bytes"),
    ] {
        let input = format!("{{\"value\": \"first\"}}\n{line}\n");
        let run = workspace.run_with_input("produce data orders --json-input", input.as_bytes());
        assert_eq!((run.code, run.stdout.as_str()), (Some(1), "wrote 1 record to orders\n"), "{run:?}");
        assert!(run.stderr.starts_with("error: line 2: ") && run.stderr.contains(expected), "{run:?}");
    }
    let run = workspace.run_with_input("produce data orders --key-separator :", b"no key\nk:later\n");
    assert!(run.code == Some(1) && run.stderr.contains("line 1: the key separator"), "{run:?}");
    assert_eq!(consume(&workspace), ["-\tfirst"; 6]);
}

#[test]
#[cfg_attr(windows, ignore = "needs signals")]
fn ctrl_c_closes_the_log() {
    let workspace = Workspace::with_orders(0);
    let mut child = workspace.command("produce data orders").spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"first\n").unwrap();
    wait_until("the record is visible", || !consume(&workspace).is_empty());
    platform::interrupt(&mut child);
    let run = Run::wait(child);
    assert_eq!((run.code, run.stdout.as_str()), (Some(130), "wrote 1 record to orders\n"));
    assert!(workspace.open().partition(("orders", 0)).unwrap().recovery().clean_shutdown);
}
