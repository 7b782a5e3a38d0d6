//! `capacity`: reference values, rounding, formatting and argument validation.

use serde_json::{Value, json};
use taffrail::storage::MemoryStorage;
use taffrail::{Log, TopicConfig};

use super::{Run, command};
use format::{format_bytes, format_count};

#[expect(dead_code, reason = "the other functions are tested through the binary")]
#[path = "../../../src/bin/taffrail/capacity/format.rs"]
mod format;

fn run(arguments: &str) -> Run {
    Run::of(command().arg("capacity").args(arguments.split_whitespace()), b"")
}

#[track_caller]
fn assert_plan(arguments: &str, expected: &Value) {
    let plan = run(&format!("{arguments} --json")).json();
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(plan.get(name), Some(value), "{name}");
    }
}

#[test]
fn printed_plan_matches_reference_values() {
    let bandwidth_limited = "--events-per-second 500000 --consumers 10 --consumer-mb-per-second 50";
    for (arguments, label, expected) in [
        ("", "per day", "86.4 billion events, 86.4 TB, 259.2 TB replicated"),
        ("", "disk", "605 TB, 1.81 PB replicated"),
        ("", "nodes", "20 for write throughput; 90.7 TB each"),
        ("", "partitions", "200 at 5,000 events and 5 MB per second"),
        ("", "catching up", "lag shrinks by 5,000,000 events per second: 17,280 s = 4.8 h"),
        ("", "catch-up reads", "6 GB per second per group"),
        ("--retention-days 30", "disk", "2.59 PB, 7.78 PB replicated"),
        ("--node-mb-per-second 500", "nodes", "6 for write throughput; 302 TB each"),
        (bandwidth_limited, "partitions", "10 at 50,000 events and 50 MB per second"),
        (bandwidth_limited, "1 GB segment", "fills in 20 s"),
        (bandwidth_limited, "partition size", "30.2 TB per replica"),
        (bandwidth_limited, "catching up", "never: consumers are no faster than producers"),
    ] {
        assert_eq!(plan_line(arguments, label).as_deref(), Some(expected));
    }
}

#[test]
fn default_plan_is_exact() {
    let expected = json!({
        "events_per_day": 86_400_000_000_u64,
        "replicated_bytes_per_day": 259_200_000_000_000_u64,
        "retained_bytes": 604_800_000_000_000_u64,
        "disk_bytes": 1_814_400_000_000_000_u64,
        "nodes": 20,
        "disk_bytes_per_node": 90_720_000_000_000_u64,
        "segment_fill_seconds": 200,
        "retained_bytes_per_partition": 3_024_000_000_000_u64,
        "backlog_events": 86_400_000_000_u64,
        "backlog_bytes": 86_400_000_000_000_u64,
        "surplus_events_per_second": 5_000_000,
        "catch_up_seconds": 17_280,
    });
    assert_plan("", &expected);
}

/// Each flag with its default and its maximum.
const FLAGS: [(&str, Option<u64>, u64); 9] = [
    ("events-per-second", Some(1_000_000), 1_000_000_000_000),
    ("event-bytes", Some(1000), 2_147_483_647),
    ("retention-days", Some(7), 36_500),
    ("replication-factor", Some(3), 100),
    ("node-mb-per-second", Some(150), 1_000_000_000),
    ("consumers", Some(200), 1_000_000_000),
    ("consumer-events-per-second", Some(30_000), 1_000_000_000_000),
    ("consumer-mb-per-second", None, 1_000_000_000),
    ("outage-hours", Some(24), 1_000_000),
];

fn all_flags(values: impl IntoIterator<Item = u64>) -> String {
    FLAGS.iter().zip(values).map(|((name, ..), value)| format!("--{name} {value}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn flags_set_workload_fields() {
    assert_plan("", &FLAGS.iter().map(|(name, default, _)| (name.replace('-', "_"), *default)).collect());
    assert_plan(&all_flags(1..=9), &FLAGS.iter().map(|(name, ..)| name.replace('-', "_")).zip(1..=9).collect());
    let by_bytes = json!({"consumer_events_per_second": null, "consumer_mb_per_second": 50});
    assert_plan("--consumer-mb-per-second 50", &by_bytes);
}

#[test]
fn invalid_arguments_are_rejected() {
    for arguments in [
        "--events 5",
        "5",
        "--replication-factor",
        "--replication-factor 0",
        "--replication-factor -1",
        "--replication-factor three",
        "--replication-factor 1.5",
        "--replication-factor 101",
        "--consumers --replication-factor",
        "--event-bytes 99999999999999999999999",
    ] {
        assert_eq!(run(arguments).code, Some(2), "{arguments}");
    }
    assert!(run("--replication-factor 0").stderr.contains("must be an integer from 1 to 100"));
}

#[test]
fn extreme_workloads_do_not_overflow() {
    let max_arguments = all_flags(FLAGS.map(|(.., max)| max));
    let plan = run(&format!("{max_arguments} --json")).json();
    assert!(plan["disk_bytes"].as_f64() > plan["retained_bytes"].as_f64());
    assert!(plan_line(&max_arguments, "disk").is_some());
    assert_plan(&all_flags([1; 9]), &json!({"nodes": 1, "partitions": 1, "catch_up_seconds": null}));
}

#[test]
fn node_and_partition_counts_round_up() {
    // At the default 30,000 events per second per consumer, the workload needs 34 consumers, and so 34 partitions. The
    // single consumer never catches up.
    let expected = json!({"nodes": 21, "partitions": 34, "catch_up_seconds": null});
    assert_plan("--events-per-second 1000001 --consumers 1", &expected);
    // The default 200 consumers read exactly 6,000,000 events per second, so they catch up only below that rate.
    assert_plan("--events-per-second 6000000", &json!({"partitions": 200, "catch_up_seconds": null}));
    assert_plan("--events-per-second 5999999 --outage-hours 1", &json!({"catch_up_seconds": 5_999_999_u64 * 3600}));
}

/// Returns the text after `label` in the printed plan.
fn plan_line(arguments: &str, label: &str) -> Option<String> {
    let plan = run(arguments).success().stdout;
    let mut lines = plan.lines().filter_map(|line| line.trim_start().strip_prefix(label));
    lines.next().map(|rest| rest.trim_start().to_owned())
}

/// Guards against counting events that retention has deleted as backlog.
#[test]
fn outage_longer_than_retention_reports_loss() {
    // Only retained events are backlog.
    let expected = json!({
        "lost_hours": 216,
        "lost_events": 777_600_000_000_u64,
        "backlog_events": 86_400_000_000_u64,
        "catch_up_seconds": 17_280,
    });
    assert_plan("--retention-days 1 --outage-hours 240", &expected);
    let lost = plan_line("--retention-days 1 --outage-hours 240", "LOST").unwrap();
    assert_eq!(lost, "777.6 billion events, 778 TB: the outage exceeds retention by 216 h");
    for outage in [1, 24] {
        assert_eq!(plan_line(&format!("--retention-days 1 --outage-hours {outage}"), "LOST"), None);
    }
    assert!(plan_line("--retention-days 1 --outage-hours 25", "LOST").is_some());
}

#[test]
fn exceeding_partition_limit_prints_warning() {
    let expected = "a topic has at most 100,000: split the topic, or use fewer, faster consumers";
    let warning = |consumers: u32| plan_line(&format!("--consumers {consumers}"), "a topic has");
    assert_eq!(warning(100_001).map(|rest| format!("a topic has {rest}")).as_deref(), Some(expected));
    assert_eq!(warning(100_000), None);
    // The command's limit must match the library's.
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).background_threads(false).open().unwrap();
    let error = log.create_topic("orders", TopicConfig::new().partitions(100_001)).unwrap_err();
    assert!(error.to_string().contains("100000"), "{error}");
}

#[test]
fn fractional_values_are_not_printed_as_zero() {
    let plan = |arguments: &str, label: &str| plan_line(arguments, label).unwrap();
    let low_rate = "--events-per-second 1 --event-bytes 100";
    assert_eq!(plan(low_rate, "partitions"), "200 at 1 event every 200 s, less than 1 B per second");
    assert_eq!(plan("--events-per-second 300", "partitions"), "200 at 1 event and 1.5 KB per second");
    assert_eq!(plan("--events-per-second 150", "partitions"), "200 at less than 1 event and 750 B per second");
    assert_eq!(
        plan("--consumers 1000000000 --events-per-second 1 --event-bytes 1", "partition size"),
        "less than 1 B per replica"
    );
    assert_eq!(
        plan("--event-bytes 1000000 --consumers 1 --consumer-mb-per-second 1000000", "1 GB segment"),
        "fills in less than 1 s"
    );
    let outage = |hours: u32, per_consumer: u32| {
        let flags = format!("--events-per-second 1 --consumers 1 --outage-hours {hours}");
        plan(&format!("{flags} --consumer-events-per-second {per_consumer}"), "catching up")
    };
    assert_eq!(outage(1, 3601), "lag shrinks by 3,600 events per second: 1 s");
    assert_eq!(outage(1, 61), "lag shrinks by 60 events per second: 60 s = 1 min");
    assert_eq!(outage(2, 3), "lag shrinks by 2 events per second: 3,600 s = 1 h");
    assert_eq!(plan("--node-mb-per-second 1", "nodes"), "3,000 for write throughput; 605 GB each");
}

/// Guards against rounding a consumer's throughput down to zero events per second.
#[test]
fn consumers_below_one_event_per_second_catch_up() {
    let large = "--events-per-second 1 --event-bytes 3000000 --consumers 4 --consumer-mb-per-second 1";
    assert_plan(large, &json!({"read_bytes_per_second": 4_000_000, "surplus_events_per_second": 0}));
    assert_plan(large, &json!({"catch_up_seconds": 3 * 86_400}));
    let catch_up = plan_line(large, "catching up");
    assert_eq!(catch_up.as_deref(), Some("lag shrinks by less than 1 event per second: 259,200 s = 72 h"));
    assert_eq!(plan_line(large, "catch-up reads").as_deref(), Some("4 MB per second per group"));
}

#[test]
fn counts_and_sizes_are_human_readable() {
    for (number, text) in [(0, "0"), (999, "999"), (1000, "1,000"), (999_999_999, "999,999,999")] {
        assert_eq!(format_count(number), text);
    }
    assert_eq!([format_count(1_000_000_000), format_count(86_400_000_000)], ["1 billion", "86.4 billion"]);
    for (number, text) in [
        (0, "0 B"),
        (999, "999 B"),
        (1000, "1 KB"),
        (1024, "1.02 KB"),
        (30_240_000_000_000, "30.2 TB"),
        (604_800_000_000_000, "605 TB"),
        (5_000_000_000_000_000_000, "5,000 PB"),
    ] {
        assert_eq!(format_bytes(number), text);
    }
}
