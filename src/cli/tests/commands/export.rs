//! `export` passes its arguments to the library, and reports the result.

use serde_json::json;
use taffrail::Record;

use super::Workspace;
use crate::support::kafka::format_broker;
use crate::support::trees::copy_tree;

#[test]
fn export_reports_topics_groups_and_aborted_transactions() {
    let workspace = Workspace::with_orders(20);
    workspace.ok("create-topic data other --partitions 2 --set segment.bytes=4096");
    workspace.ok("groups data billing --reset latest --topic orders --write");
    let log = workspace.open();
    let mut producer = log.transactional_producer("t").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new("open")).unwrap().wait().unwrap();
    copy_tree(&workspace.path("data"), &workspace.path("crashed"));

    format_broker(&workspace.path("all"));
    let run = workspace.run("export crashed all").success();
    for expected in
        ["exported 2 topics", "offsets of 1 group", "aborted open transactions in orders-0", "using 1048576"]
    {
        assert!(run.stdout.contains(expected), "{run:?}");
    }
    assert!(run.stderr.contains("does not sync"), "{run:?}");

    format_broker(&workspace.path("some"));
    let run = workspace.run("export crashed some --topic other --followers 2,3 --json").success();
    let report = run.json();
    assert_eq!((&report["end_offsets"], &report["groups"]), (&json!({"other-0": 0, "other-1": 0}), &json!([])));
    assert!(run.stderr.is_empty() && !workspace.path("some/orders-0").exists(), "{run:?}");
}

#[test]
fn export_explains_why_it_cannot_start() {
    let workspace = Workspace::with_orders(20);
    workspace.fails("export data missing", "kafka-storage.sh format");
    workspace.fails("export data data", "kafka-storage.sh format");
    format_broker(&workspace.path("broker"));
    workspace.fails("export data broker --followers 1,2", "broker 1 is the target");
    workspace.flip_bit("data/orders-0/00000000000000000000.log", 70);
    workspace.fails("export data broker", "run `taffrail verify`");
    assert!(!workspace.path("missing").exists() && !workspace.path("broker/orders-0").exists());
}
