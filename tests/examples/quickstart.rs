//! Tests the flight data parser and the `quickstart` example.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use taffrail::Timestamp;

use crate::programs::quickstart;
use crate::programs::quickstart::flights::{self, Flight, unix_millis};

#[test]
fn parses_rfc_3339_timestamps() {
    for (text, millis) in [
        ("1970-01-01T00:00:00Z", 0),
        ("1969-12-31T23:59:59.999Z", -1),
        ("2013-01-01T05:15:00-05:00", 1_357_035_300_000),
        ("2000-02-29t12:00:00.25+01:30", 951_820_200_250),
        ("2100-03-01T00:00:00Z", 4_107_542_400_000),
        ("0001-01-01T00:00:00Z", -62_135_596_800_000),
        ("2016-12-31 23:59:60z", 1_483_228_800_000),
        ("2013-01-01T00:00:00.1239Z", 1_356_998_400_123),
    ] {
        assert_eq!(unix_millis(text), Some(millis), "{text}");
    }
}

#[test]
fn invalid_timestamps_are_rejected() {
    for text in [
        "",
        "2013-01-01",
        "2013-01-01T05:15:00",
        "2013-01-01T05:15Z",
        "2013-02-29T00:00:00Z",
        "2013-13-01T00:00:00Z",
        "2013-00-01T00:00:00Z",
        "2013-01-01T24:00:00Z",
        "2013-01-01T00:60:00Z",
        "2013-01-01T00:00:00.Z",
        "2013-01-01T00:00:00,5Z",
        "2013-01-01T00:00:00+5:00",
        "2013-01-01T00:00:00+24:00",
        "2013-01-01T00:00:00-",
        "+013-01-01T00:00:00Z",
        "2013-01-0éT00:00:00Z",
    ] {
        assert_eq!(unix_millis(text), None, "{text}");
    }
}

#[test]
fn flight_without_tail_number_has_no_key() {
    let line = r#"{"tail":null,"scheduled":"2013-01-01T05:15:00-05:00"}"#;
    let flight = Flight::parse(line).unwrap();
    assert_eq!(
        (flight.tail_number, flight.scheduled, flight.line.as_str()),
        (None, Timestamp(1_357_035_300_000), line)
    );
}

#[test]
fn invalid_flights_are_rejected() {
    for (line, expected) in [
        ("{", "EOF"),
        (r#"{"tail":7,"scheduled":"2013-01-01T05:15:00-05:00"}"#, "tail is 7"),
        (r#"{"tail":"N1"}"#, "scheduled is missing"),
        (r#"{"tail":"N1","scheduled":"yesterday"}"#, "yesterday"),
    ] {
        let error = Flight::parse(line).expect_err(line).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

fn flights_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/data/flights.jsonl")
}

#[test]
fn sample_data_is_complete_and_sorted() {
    let flights = flights::read(&flights_path()).unwrap();
    assert_eq!(flights.len(), 6099);
    assert!(flights.is_sorted_by_key(|flight| flight.scheduled));
}

/// The second run appends after the first run's records and checks only its own.
#[test]
fn quickstart_reruns_on_existing_log() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("log");
    for _ in 0..2 {
        let summary = quickstart::run(&flights_path(), &directory, &mut io::sink()).unwrap();
        assert_eq!(summary.to_string(), "published 6099, read 6099, keys 2048, order kept");
    }
    let [first, second, failed] = ["node-1", "node-2", "node-3"].map(|node| stored_records(&directory.join(node)));
    assert_eq!([first, second], [2 * 6099; 2]);
    // Node 3 is stopped halfway through each run. It catches up on the first run when the second starts, and then
    // receives at most half of the second run.
    assert!((6099..=6099 + 6099 / 2).contains(&failed), "the failed node has {failed} records");
}

/// Returns the number of flights in the segment files of one node.
pub(crate) fn stored_records(node: &Path) -> usize {
    let count = |partition| {
        let segment = fs::read(node.join(format!("flights-{partition}/00000000000000000000.log"))).unwrap();
        String::from_utf8_lossy(&segment).matches("\"scheduled\":").count()
    };
    (0..8).map(count).sum()
}

#[test]
fn quickstart_accepts_empty_and_tiny_files() {
    let temp_dir = tempfile::tempdir().unwrap();
    let line = |tail: &str| format!("{{\"tail\":{tail},\"scheduled\":\"2013-01-01T05:15:00-05:00\"}}\n");
    let (one_flight, two_flights) = (line("\"N1\""), line("\"N1\"") + &line("null"));
    for (index, (text, keys)) in [("", 0), (one_flight.as_str(), 1), (two_flights.as_str(), 1)].into_iter().enumerate()
    {
        let (path, directory) = (temp_dir.path().join("flights.jsonl"), temp_dir.path().join(format!("log-{index}")));
        fs::write(&path, text).unwrap();
        let summary = quickstart::run(&path, &directory, &mut io::sink()).unwrap();
        let count = text.lines().count();
        assert_eq!(summary, quickstart::Summary { published: count, read: count, keys });
    }
}
