//! Tests the `capacity` example: reference values, rounding, formatting and argument validation.

use taffrail::storage::MemoryStorage;
use taffrail::{Log, TopicConfig};

use crate::programs::capacity::capacity::{FLAGS, Workload, format_bytes, format_count, reference_values};

fn parse(arguments: &str) -> Result<Workload, String> {
    Workload::parse(arguments.split_whitespace().map(str::to_owned))
}

#[test]
fn reference_values_match() {
    for value in reference_values() {
        assert_eq!(value.actual, value.expected, "{}", value.name);
    }
}

#[test]
fn default_plan_is_exact() {
    let plan = Workload::default().plan();
    assert_eq!(plan.events_per_day, 86_400_000_000);
    assert_eq!(plan.replicated_bytes_per_day, 259_200_000_000_000);
    assert_eq!((plan.retained_bytes, plan.disk_bytes), (604_800_000_000_000, 1_814_400_000_000_000));
    assert_eq!((plan.nodes, plan.disk_bytes_per_node), (20, 90_720_000_000_000));
    assert_eq!((plan.segment_fill_seconds, plan.retained_bytes_per_partition), (200, 3_024_000_000_000));
    assert_eq!((plan.backlog_events, plan.backlog_bytes), (86_400_000_000, 86_400_000_000_000));
    assert_eq!((plan.surplus_events_per_second, plan.catch_up_seconds), (5_000_000, Some(17_280)));
}

#[test]
fn flags_set_workload_fields() {
    assert_eq!(parse(""), Ok(Workload::default()));
    let parsed = parse(
        "--events-per-second 1 --event-bytes 2 --retention-days 3 --replication-factor 4 --node-mb-per-second 5 \
         --consumers 6 --consumer-events-per-second 7 --consumer-mb-per-second 8 --outage-hours 9",
    );
    let expected = Workload {
        events_per_second: 1,
        event_bytes: 2,
        retention_days: 3,
        replication_factor: 4,
        node_mb_per_second: 5,
        consumers: 6,
        consumer_events_per_second: Some(7),
        consumer_mb_per_second: Some(8),
        outage_hours: 9,
    };
    assert_eq!(parsed, Ok(expected));
    let by_bytes = parse("--consumer-mb-per-second 50").unwrap();
    assert_eq!((by_bytes.consumer_events_per_second, by_bytes.consumer_mb_per_second), (None, Some(50)));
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
        assert!(parse(arguments).is_err(), "{arguments}");
    }
}

#[test]
fn extreme_workloads_do_not_overflow() {
    let max_arguments: Vec<String> =
        FLAGS.iter().flat_map(|(name, max, _)| [(*name).to_owned(), max.to_string()]).collect();
    let plan = Workload::parse(max_arguments).unwrap().plan();
    assert!(plan.disk_bytes > plan.retained_bytes && !plan.to_string().is_empty());
    let min_arguments: Vec<String> = FLAGS.iter().flat_map(|(name, ..)| [(*name).to_owned(), "1".to_owned()]).collect();
    let plan = Workload::parse(min_arguments).unwrap().plan();
    assert_eq!((plan.nodes, plan.partitions, plan.catch_up_seconds), (1, 1, None));
}

#[test]
fn node_and_partition_counts_round_up() {
    let plan = parse("--events-per-second 1000001 --consumers 1").unwrap().plan();
    assert_eq!((plan.nodes, plan.partitions), (21, 34));
    assert_eq!(plan.catch_up_seconds, None, "one consumer cannot do the work of 34");
    let exact = parse("--events-per-second 6000000").unwrap().plan();
    assert_eq!((exact.partitions, exact.catch_up_seconds), (200, None), "the consumers have no spare throughput");
    let barely_faster = parse("--events-per-second 5999999 --outage-hours 1").unwrap().plan();
    assert_eq!(barely_faster.catch_up_seconds, Some(5_999_999 * 3600));
}

/// Returns the text after `label` in the printed plan.
fn plan_line(arguments: &str, label: &str) -> Option<String> {
    let plan = parse(arguments).unwrap().plan().to_string();
    let mut lines = plan.lines().filter_map(|line| line.trim_start().strip_prefix(label));
    lines.next().map(|rest| rest.trim_start().to_owned())
}

/// Guards against counting events that retention has deleted as backlog.
#[test]
fn outage_longer_than_retention_reports_loss() {
    let plan = parse("--retention-days 1 --outage-hours 240").unwrap().plan();
    assert_eq!((plan.lost_hours, plan.lost_events), (216, 777_600_000_000));
    assert_eq!(
        (plan.backlog_events, plan.catch_up_seconds),
        (86_400_000_000, Some(17_280)),
        "only retained events are backlog"
    );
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
    // The example's limit must match the library's.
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
    let plan = parse(large).unwrap().plan();
    assert_eq!((plan.read_bytes_per_second, plan.surplus_events_per_second), (4_000_000, 0));
    assert_eq!(plan.catch_up_seconds, Some(3 * 86_400));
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
