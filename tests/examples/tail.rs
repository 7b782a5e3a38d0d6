//! Tests the `tail` example: argument parsing, start positions and live tailing.

use taffrail::consumer::StartOffset;
use taffrail::{Log, Offset, Partition, Record, Timestamp, TopicConfig};

use crate::programs::tail::publish_and_tail;
use crate::programs::tail::tail::{self, Arguments, Source};

fn parse(line: &str) -> Result<Arguments, String> {
    Arguments::parse(line.split_whitespace().map(str::to_owned)).map_err(|error| error.to_string())
}

#[test]
fn parses_sources_and_start_position() {
    let source = |topic: &str, partition, offset: Option<u64>| Source {
        topic: topic.to_owned(),
        partition,
        offset: offset.map(Offset),
    };
    let parsed = parse("--data d orders orders:2 my.orders:3@2000 --since -5 --follow").unwrap();
    let sources =
        vec![source("orders", None, None), source("orders", Some(2), None), source("my.orders", Some(3), Some(2000))];
    let start = StartOffset::Time(Timestamp(-5));
    assert_eq!(parsed, Arguments { directory: "d".into(), sources, start, follow: true });
    let defaults = parse("orders --data d").unwrap();
    assert_eq!((defaults.start, defaults.follow), (StartOffset::Earliest, false));
    assert_eq!(parse("orders --data d --latest").unwrap().start, StartOffset::Latest);
}

#[test]
fn invalid_arguments_are_rejected() {
    for (line, expected) in [
        ("orders", "--data DIR is required"),
        ("--data d", "a topic is required"),
        ("orders --data", "--data needs a directory"),
        ("--data d orders@5", "an offset requires a partition"),
        ("--data d orders:x", "the partition"),
        ("--data d orders:1@-1", "the offset"),
        ("--data d orders --since", "--since needs a number"),
        ("--data d orders --since today", "--since"),
        ("--data d orders --since 1 --latest", "mutually exclusive"),
        ("--data d orders --tail", "unknown flag --tail"),
    ] {
        let error = parse(line).expect_err(line);
        assert!(error.contains(expected), "{line}: {error}");
    }
}

/// Creates a topic with two partitions, each with records at timestamps 10, 20 and 30.
fn populated_log(directory: &tempfile::TempDir) -> Log {
    let log = Log::open(directory.path().join("data")).unwrap();
    let config = TopicConfig::new().partitions(2).retention(taffrail::config::Retention::forever());
    log.create_topic("orders", config).unwrap();
    let producer = log.producer().open().unwrap();
    for time in [10, 20, 30] {
        for partition in [0, 1] {
            let value = format!("{partition} at {time}");
            let record = Record::new(&value).timestamp(Timestamp(time)).partition(partition);
            drop(producer.send("orders", record).unwrap());
        }
    }
    producer.close().unwrap();
    log
}

/// Returns the output for a command line, without the topic column and stably sorted by partition.
fn run_tail(log: &Log, line: &str) -> Result<Vec<String>, String> {
    let mut reader = parse(line)?.open_reader(log).map_err(|error| error.to_string())?;
    let mut out = Vec::new();
    tail::run(&mut reader, false, &mut out).map_err(|error| error.to_string())?;
    let text = String::from_utf8(out).unwrap();
    let mut lines: Vec<_> = text.lines().map(|line| line.trim_start_matches("orders\t").to_owned()).collect();
    lines.sort_by_key(|line| line.split('\t').next().map(str::to_owned));
    Ok(lines)
}

#[test]
fn starts_at_requested_position() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = populated_log(&temp_dir);
    let lines = run_tail(&log, "--data d orders").unwrap();
    assert_eq!(lines[..3], ["0\t0\t10\t-\t0 at 10", "0\t1\t20\t-\t0 at 20", "0\t2\t30\t-\t0 at 30"]);
    assert_eq!(lines[3..], ["1\t0\t10\t-\t1 at 10", "1\t1\t20\t-\t1 at 20", "1\t2\t30\t-\t1 at 30"]);
    assert_eq!(run_tail(&log, "--data d orders:1@1").unwrap(), lines[4..]);
    assert_eq!(run_tail(&log, "--data d orders --since 25").unwrap(), [lines[2].clone(), lines[5].clone()]);
    assert_eq!(run_tail(&log, "--data d orders orders:0@2").unwrap(), lines[2..]);
    assert!(run_tail(&log, "--data d orders --latest").unwrap().is_empty());
}

#[test]
fn deleted_offset_error_includes_log_bounds() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = populated_log(&temp_dir);
    let partition: Partition = log.partition("orders", 1).unwrap();
    partition.advance_log_start_offset(Offset(2)).unwrap();
    let error = run_tail(&log, "--data d orders:1@0").unwrap_err();
    let expected = "offset 0 is out of range for orders-1 (log start offset 2, log end offset 3)";
    assert_eq!(error, expected);
    assert!(run_tail(&log, "--data d orders:7").unwrap_err().contains("has no partition 7"));
}

#[test]
fn tails_concurrently_published_records() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut out = Vec::new();
    let summary = publish_and_tail(temp_dir.path(), &mut out).unwrap();
    assert_eq!(summary, "published 200, tailed 200, order preserved in all 4 partitions");
    assert_eq!(String::from_utf8(out).unwrap().lines().count(), 200);
}
