//! The input of `produce`.

use std::io::Write as _;

use serde_json::{Value, json};

use super::saved_forms;
use crate::serve::serve;
use crate::support::wait_until;
use crate::{Run, Running, Workspace};

/// Returns the key and value of each record.
fn records(workspace: &Workspace) -> Vec<Value> {
    let lines = workspace.run("consume data orders --json").success().json_lines();
    lines.iter().map(|record| json!([record["key"], record["value"]])).collect()
}

#[track_caller]
fn produced(flags: &str, input: &[u8]) -> Value {
    let workspace = Workspace::with_orders(0);
    workspace.run_with_input(&format!("produce data orders {flags}"), input).success();
    records(&workspace).into()
}

#[track_caller]
fn assert_all_forms(flags: &str, text: &str, expected: &Value) {
    for (form, input) in saved_forms(text) {
        assert_eq!(&produced(flags, &input), expected, "{form}");
    }
}

#[test]
fn values_do_not_depend_on_how_they_were_saved() {
    assert_all_forms("", " a\t \nzoë 🦀\n", &json!([[null, " a\t "], [null, "zoë 🦀"]]));
}

#[test]
fn tombstones_do_not_depend_on_how_they_were_saved() {
    assert_all_forms("--tombstones", "ann\u{a0}\n zoë \n", &json!([["ann", null], ["zoë", null]]));
}

#[test]
fn keys_do_not_depend_on_how_they_were_saved() {
    assert_all_forms("--key-separator :", "ann:1\nzoë :\n", &json!([["ann", "1"], ["zoë", ""]]));
}

#[test]
fn json_does_not_depend_on_how_it_was_saved() {
    let text = "{\"key\":\"zoë\",\"value\":\"\"}\n{\"value\":null}\n";
    assert_all_forms("--json-input", text, &json!([["zoë", ""], [null, null]]));
}

#[test]
fn raw_input_keeps_every_byte() {
    let input = b"\xef\xbb\xbfa\r\n\n \n\xff\0\rb\n";
    let workspace = Workspace::with_orders(0);
    workspace.run_with_input("produce data orders --raw", input).success();
    assert_eq!(workspace.command("consume data orders --values").output().unwrap().stdout, input);
    assert_eq!(produced("--raw --tombstones", b" a\r\n\n"), json!([[" a\r", null], ["", null]]));
    assert_eq!(produced("--raw --key-separator :", b"a :\xff\n"), json!([["a ", {"hex": "ff"}]]));
}

#[test]
fn input_that_is_not_text_stops_at_its_line() {
    for (input, cause) in [
        (&b"a\n\nzo\xeb\nb\n"[..], "not valid UTF-8"),
        (b"a\n\nzo\xc3", "not valid UTF-8"),
        (b"\xff\xfea\0\n\0\n\0\x00\xd8b\0\n\0", "not valid UTF-8"),
        (b"\xff\xfea\0\n\0\n\0b", "not valid UTF-8"),
        (b"a\n\nb\0c\0\n\0", "NUL"),
        (b"a\n\nb\rc\r", "carriage return"),
    ] {
        let workspace = Workspace::with_orders(0);
        let run = workspace.run_with_input("produce data orders", input);
        for part in ["line 3: ", cause, "--raw"] {
            run.refused(part);
        }
        assert!(!run.stderr.contains("after it"), "{run:?}");
        assert_eq!(records(&workspace), [json!([null, "a"])]);
    }
}

#[test]
fn keys_are_split_as_they_look() {
    assert_eq!(produced(r"--key-separator \t", b"ann\t1\n\t2"), json!([["ann", "1"], ["", "2"]]));
    let workspace = Workspace::with_orders(0);
    Run::of(workspace.command("produce data orders --key-separator").arg(" "), b"  ann 1").success();
    Run::of(workspace.command("produce data orders --key").arg("bob\r"), b"2").success();
    assert_eq!(records(&workspace), [json!(["ann", "1"]), json!(["bob", "2"])]);
}

#[test]
fn doubtful_line_is_refused_with_its_cause() {
    let workspace = Workspace::with_orders(0);
    for (flags, line, cause) in [
        ("--key-separator ,", r#""Smith, J",2"#, "starts with a quote"),
        ("--tombstones", r#""ann""#, "starts with a quote"),
        ("--json-input", r#"{"value":1,"timestamp":1714564800}"#, "write 1714564800000"),
    ] {
        workspace.run_with_input(&format!("produce data orders {flags}"), line.as_bytes()).refused(cause);
    }
    let copied = br#"{"value":1,"offset":7,"timestamp":1714564800}"#;
    assert_eq!(produced("--json-input", copied), json!([[null, "1"]]));
}

#[test]
fn json_value_keeps_its_text() {
    for text in [
        r#"{"id":1}"#,
        r#"{"z": 123456789012345678901234567890, "a": 1.10, "é": "\u00e9"}"#,
        r#"{"hex":"00ff","name":"blue"}"#,
        r#"{"color":{"hex":"00ff"}}"#,
        "[1, 2]",
        "1e400",
        "true",
    ] {
        let line = format!(r#"{{"key": 7, "value": {text} }}"#);
        assert_eq!(produced("--json-input", line.as_bytes()), json!([["7", text]]));
    }
    assert_eq!(produced("--json-input", br#"{"value": { "hex" : "6869" }}"#), json!([[null, "hi"]]));
    let workspace = Workspace::with_orders(0);
    workspace.run_with_input("produce data orders --json-input", br#"{"value":{"hex":"red"}}"#).refused("as a string");
}

#[test]
fn failure_after_blank_lines_names_its_own_line() {
    let workspace = Workspace::with_orders(0);
    let input = b"\n{\"value\":\"a\"}\n\n{\"value\":\"b\",\"partition\":9}\n\n\n";
    let check = |log: &str| {
        let run = workspace.run_with_input(&format!("produce {log} orders --json-input"), input);
        run.refused("error: line 4: ");
        assert!(!run.stderr.contains("after it"), "{run:?}");
    };
    check("data");
    let (_server, address) = serve(&workspace, "");
    check(&format!("--server {address}"));
}

#[test]
fn short_first_line_of_a_slow_pipe_is_sent_at_once() {
    for input in [&b"a\n"[..], b"\xff\xfea\0\r\0\n\0", b"a\n\xc3"] {
        let workspace = Workspace::with_orders(0);
        let mut producer = Running(workspace.command("produce data orders").spawn().unwrap());
        producer.0.stdin.as_mut().unwrap().write_all(input).unwrap();
        wait_until("the record is visible", || !records(&workspace).is_empty());
        assert_eq!(records(&workspace), [json!([null, "a"])]);
    }
}

#[test]
fn characters_survive_the_boundaries_between_reads() {
    let text = "é🦀\n".repeat(30_000);
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let workspace = Workspace::with_orders(0);
    let mut producer = workspace.command("produce data orders").spawn().unwrap();
    let mut stdin = producer.stdin.take().unwrap();
    // Once the first line is visible, the command is waiting, and the next reads have only a part of a character.
    let (first_line, rest) = utf16.split_at(10);
    stdin.write_all(first_line).unwrap();
    wait_until("the record is visible", || !records(&workspace).is_empty());
    let (slow, fast) = rest.split_at(6);
    for byte in slow {
        stdin.write_all(&[*byte]).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    stdin.write_all(fast).unwrap();
    drop(stdin);
    crate::Run::wait(producer).success();
    assert!(workspace.ok("consume data orders --values") == text);
}
