//! Tests what the commands say about groups. Each runs on a directory, and then on a server.

use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::{Log, Offset, Record, Timestamp, TopicConfig};

use crate::Workspace;
use crate::serve::serve;

/// Calls `check` with the arguments that name the log.
fn on_directory_and_server(workspace: &Workspace, check: impl Fn(&str)) {
    check("data");
    let (_server, address) = serve(workspace, "");
    check(&format!("--server {address}"));
}

fn process_plainly(log: &Log, group: &str) {
    let mut consumer = log.consumer(group).subscribe(["orders"]).open().unwrap();
    assert!(!consumer.poll(Duration::from_secs(10)).unwrap().is_empty());
    consumer.commit().unwrap();
    consumer.close().unwrap();
}

fn process_exactly_once(log: &Log, group: &str) {
    let mut consumer = log.consumer(group).subscribe(["orders"]).open().unwrap();
    let mut producer = log.transactional_producer(group).open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    assert!(!transaction.poll(Duration::from_secs(10)).unwrap().is_empty());
    transaction.commit().unwrap();
    consumer.close().unwrap();
}

#[test]
fn partition_that_was_added_while_a_group_was_stopped_counts_for_it() {
    let workspace = Workspace::with_orders(2);
    let log = workspace.open();
    process_plainly(&log, "billing");
    log.reset_group_offsets("billing", "orders", OffsetResetTarget::Latest).unwrap();
    log.close().unwrap();
    // This run of the log never loads the group.
    let log = workspace.open();
    log.increase_partitions_to("orders", 2).unwrap();
    let producer = log.producer().open().unwrap();
    for _ in 0..3 {
        producer.send("orders", Record::new("late").partition(1)).unwrap().wait().unwrap();
    }
    log.partition(("orders", 1)).unwrap().roll().unwrap();
    log.close().unwrap();

    on_directory_and_server(&workspace, |log| {
        assert_eq!(workspace.run(&format!("groups {log} --json")).success().json()["lag"], 3);
        for command in [
            format!("delete-records {log} orders --before latest"),
            format!("configure {log} orders --set retention.bytes=0"),
        ] {
            let warnings = workspace.run(&command).success().stderr;
            assert!(
                warnings.contains("group \"billing\" has not read offsets 0..3 of orders-1"),
                "{command}: {warnings}"
            );
        }
        let plan = workspace.run(&format!("groups {log} billing --reset +1 --json")).success().json_lines();
        assert_eq!(plan.iter().map(|row| row["new_offset"].as_u64().unwrap()).collect::<Vec<_>>(), [2, 1]);
    });
}

#[test]
fn replay_of_an_exactly_once_group_warns_about_its_output() {
    const WARNING: &str = "commits its offsets in transactions, so its output will count the replayed records again";
    let workspace = Workspace::with_orders(2);
    let log = workspace.open();
    process_plainly(&log, "plain");
    for group in ["totals", "was-reset", "was-committed-for", "no-longer"] {
        process_exactly_once(&log, group);
    }
    log.reset_group_offsets("was-reset", "orders", OffsetResetTarget::Offset(Offset(1))).unwrap();
    // Kafka's tools reset a group with such a commit.
    log.commit_offset("was-committed-for", ("orders", 0), Offset(1)).unwrap();
    log.reset_group_offsets("no-longer", "orders", OffsetResetTarget::Earliest).unwrap();
    process_plainly(&log, "no-longer");
    log.partition(("__consumer_offsets", 0)).unwrap().roll().unwrap();
    assert!(log.compact(("__consumer_offsets", 0)).unwrap().records_dropped > 0);
    log.close().unwrap();

    on_directory_and_server(&workspace, |log| {
        let warns =
            |arguments: &str| workspace.run(&format!("groups {log} {arguments}")).success().stderr.contains(WARNING);
        for group in ["totals", "was-reset", "was-committed-for"] {
            assert!(warns(&format!("{group} --reset 1h")), "{group} in {log}");
        }
        assert!(!warns("plain --reset 1h") && !warns("no-longer --reset 1h"));
        assert!(!warns("totals --reset latest"), "nothing is replayed");
    });
}

#[test]
fn reset_names_the_records_that_it_skips() {
    let workspace = Workspace::with_orders(6);
    let log = workspace.open();
    log.reset_group_offsets("stuck", "orders", OffsetResetTarget::Offset(Offset(1))).unwrap();
    log.delete_records(("orders", 0), Offset(2)).unwrap();
    log.close().unwrap();

    on_directory_and_server(&workspace, |log| {
        let warnings = |target: &str| workspace.run(&format!("groups {log} stuck --reset {target}")).success().stderr;
        for (target, skipped) in [("now", "2..6"), ("latest", "2..6"), ("3", "2..3"), ("+3", "2..4")] {
            let expected = format!("has not read offsets {skipped} of orders-0, and the reset skips them");
            assert!(warnings(target).contains(&expected), "{target} in {log}");
        }
        for target in ["+0", "earliest", "1h"] {
            assert!(!warnings(target).contains("skips"), "{target} in {log}");
        }
    });
}

#[test]
fn reset_to_a_time_before_the_start_of_the_log_says_so() {
    const HOUR_MS: i64 = 3_600_000;
    const FIRST: i64 = 1_700_000_000_000;
    let workspace = Workspace::new();
    let log = workspace.open();
    log.create_topic("orders", TopicConfig::new().partitions(4)).unwrap();
    let producer = log.producer().open().unwrap();
    // Partition 3 has never had a record.
    for partition in 0..3 {
        for hour in 0..3 {
            let record = Record::new("placed").partition(partition).timestamp(Timestamp(FIRST + hour * HOUR_MS));
            producer.send("orders", record).unwrap().wait().unwrap();
        }
    }
    log.delete_records(("orders", 1), Offset(1)).unwrap();
    log.delete_records(("orders", 2), Offset(3)).unwrap();
    log.reset_group_offsets("billing", "orders", OffsetResetTarget::Latest).unwrap();
    log.close().unwrap();

    on_directory_and_server(&workspace, |log| {
        let notes = |time: i64, topic: &str| {
            let run = workspace.run(&format!("groups {log} billing --reset @{time} --topic {topic}")).success();
            run.stderr.lines().filter(|line| line.contains("before the start")).collect::<Vec<_>>().join("\n")
        };
        assert_eq!(notes(FIRST, "orders:0"), "");
        assert_eq!(notes(FIRST + HOUR_MS, "orders:1"), "");
        assert_eq!(notes(FIRST, "orders:3"), "");
        assert_eq!(
            notes(FIRST - 1, "orders"),
            "note: 2023-11-14T22:13:19.999Z is before the start of orders-0, which has no earlier records\n\
             warning: 2023-11-14T22:13:19.999Z is before the start of orders-1 and 1 other partition, whose earlier \
             records were deleted and cannot be replayed"
        );
    });
}
