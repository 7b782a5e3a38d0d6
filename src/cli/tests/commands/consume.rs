//! `consume`: start positions, transactions and following a running log.

use std::collections::{BTreeMap, BTreeSet};

use taffrail::config::{CleanupPolicy, Retention};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Log, Offset, Record, Timestamp, TopicConfig};

use super::{Running, Workspace};

/// Creates a topic with two partitions, each with records at timestamps 10, 20 and 30.
fn populated_log(workspace: &Workspace, topic: &str) -> Log {
    let log = workspace.open();
    log.create_topic(topic, TopicConfig::new().partitions(2).retention(Retention::forever())).unwrap();
    let producer = log.producer().open().unwrap();
    for time in [10, 20, 30] {
        for partition in [0, 1] {
            let value = format!("{partition} at {time}");
            let _ = producer.send(topic, Record::new(&value).timestamp(Timestamp(time)).partition(partition)).unwrap();
        }
    }
    producer.close().unwrap();
    log
}

#[test]
fn invalid_arguments_are_rejected() {
    let workspace = Workspace::new();
    for (line, expected) in [
        ("", "<DIR>"),
        ("d", "<SOURCE>"),
        ("d orders@5", "an offset requires a partition"),
        ("d orders:x", "the partition"),
        ("d orders:1@-1", "the offset"),
        ("d orders --from", "a value is required for '--from"),
        ("d orders --from today", "--from"),
        ("d orders --from 18446744073709551615s1000ms", "--from"),
        ("d orders --from 2024-05-01T12:00:00Z+0200", "a time such as"),
        ("d orders --from @1 --from latest", "cannot be used multiple times"),
        ("d orders --tail", "unexpected argument '--tail'"),
    ] {
        let run = workspace.run(&format!("consume {line}"));
        assert!(run.code == Some(2) && run.stderr.contains(expected), "{line}: {run:?}");
    }
}

#[test]
fn starts_at_requested_position() {
    let workspace = Workspace::new();
    let _log = populated_log(&workspace, "my.orders");
    let consume = |line: &str| -> Vec<String> {
        let text = workspace.ok(&format!("consume data {line}"));
        text.lines().map(|line| line.strip_prefix("my.orders\t").unwrap().to_owned()).collect()
    };
    let lines = consume("my.orders");
    let expected = [
        "0\t0\t1970-01-01T00:00:00.010Z\t-\t0 at 10",
        "0\t1\t1970-01-01T00:00:00.020Z\t-\t0 at 20",
        "0\t2\t1970-01-01T00:00:00.030Z\t-\t0 at 30",
        "1\t0\t1970-01-01T00:00:00.010Z\t-\t1 at 10",
        "1\t1\t1970-01-01T00:00:00.020Z\t-\t1 at 20",
        "1\t2\t1970-01-01T00:00:00.030Z\t-\t1 at 30",
    ];
    assert_eq!(lines, expected);
    assert_eq!(consume("my.orders:1"), lines[3..]);
    assert_eq!(consume("my.orders:1@1"), lines[4..]);
    assert_eq!(consume("my.orders my.orders:0@2"), lines[2..]);
    assert_eq!(consume("my.orders -n 4"), lines[..4]);
    for from in ["@25", "1970-01-01T00:00:00.025Z", "1970-01-01T00:00:00.025+00:00", "2"] {
        assert_eq!(consume(&format!("my.orders --from {from}")), [lines[2].clone(), lines[5].clone()], "{from}");
    }
    for from in ["earliest", "@-5", "1970-01-01", "500years"] {
        assert_eq!(consume(&format!("my.orders --from {from}")), lines, "{from}");
    }
    for from in ["latest", "2h", "1970-01-02"] {
        assert!(consume(&format!("my.orders --from {from}")).is_empty(), "{from}");
    }
}

#[test]
fn every_printed_time_is_a_position_of_its_record() {
    const LAST_OF_YEAR_9999: i64 = 253_402_300_799_999;
    let workspace = Workspace::new();
    let any_time = format!("--retention unlimited --set message.timestamp.after.max.ms={}", i64::MAX);
    workspace.ok(&format!("create-topic data orders --create-log {any_time}"));
    for millis in [0, 1_714_564_800_001, LAST_OF_YEAR_9999, LAST_OF_YEAR_9999 + 1, 1_714_564_800_000_000, i64::MAX] {
        let record = format!(r#"{{"timestamp": {millis}, "value": "at {millis}"}}"#);
        workspace.run_with_input("produce data orders --json-input", record.as_bytes()).success();
    }
    for line in workspace.ok("consume data orders").lines() {
        let time = line.split('\t').nth(3).unwrap();
        assert_eq!(workspace.ok(&format!("consume data orders --from {time} -n 1")).trim_end(), line);
    }
}

#[test]
fn deleted_offset_error_includes_log_bounds() {
    let workspace = Workspace::new();
    let log = populated_log(&workspace, "orders");
    log.raw_partition("orders", 1).unwrap().delete_records(Offset(2)).unwrap();
    let expected = "error: offset 0 is out of range for orders-1 (log start offset 2, log end offset 3); use an offset \
                    in that range (a consumer or reader can `seek`, or set `offset_reset_policy`)\n";
    assert_eq!(workspace.run("consume data orders:1@0").stderr, expected);
    workspace.fails("consume data orders:1@0", "out of range");
    workspace.fails("consume data orders:7", "has no partition 7");
}

#[test]
fn aborted_and_open_transactions_are_hidden_by_default() {
    let workspace = Workspace::with_orders(0);
    let log = workspace.open();
    let mut producer = log.transactional_producer("t").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new("aborted")).unwrap().wait().unwrap();
    transaction.abort().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new("committed")).unwrap().wait().unwrap();
    transaction.commit().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new("open")).unwrap().wait().unwrap();
    assert_eq!(workspace.ok("consume data orders --values"), "committed\n");
    assert_eq!(workspace.ok("consume data orders --values --uncommitted"), "aborted\ncommitted\nopen\n");
}

/// The command blocks on its output, long before it has read the last keys.
#[test]
fn prints_keys_that_are_rewritten_and_compacted_meanwhile() {
    let workspace = Workspace::new();
    let log = workspace.open();
    log.create_topic("table", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    let write = |keys: std::ops::Range<u32>| {
        let producer = log.producer().open().unwrap();
        for key in keys {
            let _ = producer.send("table", Record::new(&[b'v'; 1000]).key(&key.to_string())).unwrap();
        }
        producer.close().unwrap();
    };
    write(0..3000);
    let mut child = Running(workspace.command("consume data table").spawn().unwrap());
    let mut lines = child.lines().peekable();
    lines.peek().unwrap();
    write(2000..3000);
    log.partition(("table", 0)).unwrap().roll().unwrap();
    log.compact(("table", 0)).unwrap();
    let keys: BTreeSet<_> = lines.map(|line| line.split('\t').nth(4).unwrap().to_owned()).collect();
    assert_eq!(keys.len(), 3000);
}

#[test]
fn follows_concurrently_published_records_and_new_partitions() {
    let workspace = Workspace::new();
    let log = workspace.open();
    log.create_topic("flights", TopicConfig::new().partitions(3)).unwrap();
    let mut child = Running(workspace.command("consume data flights --follow -n 200").spawn().unwrap());
    let producer = log.producer().open().unwrap();
    let mut lines = child.lines();
    let mut published = BTreeMap::<_, Vec<_>>::new();
    let mut followed = BTreeMap::<_, Vec<_>>::new();
    for chunk in 0..10 {
        if chunk == 8 {
            log.increase_partitions_to("flights", 4).unwrap();
        }
        for index in 0..20 {
            let value = format!("flight {chunk}.{index}");
            let metadata = producer.send("flights", Record::new(&value).key(&value)).unwrap().wait().unwrap();
            published.entry(metadata.partition).or_default().push((metadata.offset.0, value));
        }
        for line in lines.by_ref().take(20) {
            let fields: Vec<_> = line.split('\t').collect();
            let record = (fields[2].parse::<u64>().unwrap(), fields[5].to_owned());
            followed.entry(fields[1].parse::<u32>().unwrap()).or_default().push(record);
        }
    }
    assert_eq!((lines.next(), child.0.wait().unwrap().code()), (None, Some(0)));
    assert_eq!((followed.len(), &followed), (4, &published));
}
