//! The commands for topics and groups, and `top`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use taffrail::clock::ManualClock;
use taffrail::config::Retention;
use taffrail::{Log, Record, Timestamp, TopicConfig};

use super::{Running, Workspace};
use crate::support::trees::copy_tree;

#[test]
fn topics_are_created_listed_and_described() {
    let workspace = Workspace::with_orders(10);
    workspace.ok("create-topic data state --partitions 2 --set cleanup.policy=compact");
    workspace.ok("create-topic data clicks --retention 36h --retention-size 10MiB");
    let expected = "\
TOPIC   PARTITIONS  RECORDS   SIZE  RETENTION  RETENTION SIZE  CLEANUP POLICY
clicks           1        0    0 B     1d 12h        10.0 MiB  delete
orders           1       10  750 B          -               -  delete
state            2        0    0 B          -               -  compact
";
    assert_eq!(workspace.ok("topics data"), expected);
    let clicks = json!({"topic": "clicks", "partitions": 1, "records": 0, "size_bytes": 0, "retention_ms": 129_600_000,
        "retention_size_bytes": 10 << 20, "cleanup_policy": "delete"});
    let mut listed = workspace.run("topics data --json").json_lines().remove(0);
    assert!(listed.as_object_mut().unwrap().remove("staleness_ms").unwrap().is_u64());
    assert_eq!(listed, clicks);
    let orders = workspace.run("topics data orders --json").json();
    assert_eq!(orders["settings"], json!({}));
    let partition = json!({"partition": 0, "log_start_offset": 0, "last_stable_offset": 10, "log_end_offset": 10,
        "segments": 2, "size_bytes": 750});
    assert_eq!(orders["partitions"], json!([partition]));
    workspace.fails("delete-records data state --before latest", "cleanup.policy is compact");
}

#[test]
fn changing_one_topic_affects_nothing_else() {
    let workspace = Workspace::with_orders(10);
    // With a real clock, retention could run before this log is closed.
    let clock = Arc::new(ManualClock::at(SystemTime::now().into()));
    let builder = Log::builder(workspace.path("data")).clock(clock);
    let log = builder.background_threads(false).disk_reserve_bytes(5 << 20).open().unwrap();
    log.create_topic("expired", TopicConfig::new().retention(Retention::forever())).unwrap();
    log.producer().open().unwrap().send("expired", Record::new("old").timestamp(Timestamp(1))).unwrap().wait().unwrap();
    log.set_topic_config("expired", TopicConfig::new().reset("retention.ms").unwrap()).unwrap();
    log.close().unwrap();
    crate::support::kafka::format_broker(&workspace.path("broker"));
    for line in [
        "create-topic data new",
        "configure data orders --retention-size 1 --write",
        "groups data billing --reset latest --topic orders --write",
        "export data broker",
        "delete-topic data orders --write",
    ] {
        workspace.ok(line);
        assert_eq!(workspace.ok("consume data expired --values"), "old\n", "{line}");
    }
    assert_eq!(workspace.path("data/reserve.taffrail").metadata().unwrap().len(), 5 << 20);
}

#[test]
fn dry_run_of_a_reset_matches_the_reset() {
    let workspace = Workspace::with_orders(10);
    workspace.fails("groups data billing --reset -1 --topic orders", "no committed offset");
    for (target, expected) in
        [("4 --topic orders:0", 4), ("-3", 1), ("+2", 3), ("+99", 10), ("earliest", 0), ("latest", 10), ("@0", 0)]
    {
        let line = format!("groups data billing --json --reset {target}");
        let planned = workspace.run(&line).success().json();
        assert_eq!(planned["new_offset"], expected, "{target}");
        assert_eq!(workspace.run(&format!("{line} --write")).success().json(), planned);
        let lag = workspace.run("groups data billing --json").json();
        assert_eq!((&lag["committed"], &lag["lag"]), (&json!(expected), &json!(10 - expected)));
    }
}

#[test]
fn reset_warns_about_an_offset_outside_the_partition() {
    let workspace = Workspace::with_orders(3);
    let reset = |target| workspace.run(&format!("groups data billing --topic orders --reset {target}")).success();
    reset("3 --write");
    for (target, wanted, used) in [("+1", 4, 3), ("-5", -2, 0)] {
        let warning = format!("warning: offset {wanted} is outside orders-0 (0..3), so the reset uses {used}\n");
        assert!(reset(target).stderr.contains(&warning), "{target}");
    }
    for target in ["3", "-3", "latest"] {
        assert!(!reset(target).stderr.contains("warning"), "{target}");
    }
}

#[test]
fn groups_report_lag_time_to_deletion_and_lost_records() {
    let workspace = Workspace::with_orders(10);
    workspace.ok("groups data billing --reset 2 --topic orders --write");
    workspace.ok("configure data orders --retention 7d --write");
    let group = workspace.run("groups data --json --measure 10ms").success().json();
    assert_eq!((&group["group"], &group["state"], &group["lag"]), (&json!("billing"), &json!("empty"), &json!(8)));
    assert!((6 * 86_400_000..=7 * 86_400_000).contains(&group["time_to_deletion_ms"].as_u64().unwrap()), "{group}");

    workspace.ok("delete-records data orders --before 6 --write");
    let run = workspace.run("groups data --json");
    assert_eq!((run.code, &run.json()["lost"]), (Some(1), &json!(4)));
    assert!(run.stderr.contains("orders-0: offsets 2..6 were deleted before they were read"), "{run:?}");
    workspace.ok("groups data billing --reset earliest --write");
    workspace.ok("groups data");
}

#[test]
fn members_of_a_crashed_application_do_not_block_a_reset() {
    let workspace = Workspace::with_orders(10);
    let log = workspace.open();
    let mut consumer = log.consumer("billing").subscribe(["orders"]).open().unwrap();
    consumer.poll(Duration::from_secs(60)).unwrap();
    consumer.commit().unwrap();
    copy_tree(&workspace.path("data"), &workspace.path("crashed"));
    assert_eq!(workspace.run("groups crashed --json").json()["members"], 1);
    workspace.ok("groups crashed billing --reset earliest --write");
    let group = workspace.run("groups crashed --json").json();
    assert_eq!((&group["members"], &group["lag"]), (&json!(0), &json!(10)));
}

#[test]
fn top_samples_a_running_log_and_survives_topic_deletion() {
    let workspace = Workspace::with_orders(10);
    workspace.ok("groups data billing --reset earliest --topic orders --write");
    let log = workspace.open();
    let mut top = Running(workspace.command("top data --json --interval 10ms").spawn().unwrap());
    let mut samples = top.lines().take(5000).map(|line| serde_json::from_str::<Value>(&line).unwrap());
    let first = samples.next().unwrap();
    assert_eq!((&first["topics"][0]["records_per_second"], &first["groups"][0]["lag"]), (&json!(0.0), &json!(10)));
    log.producer().open().unwrap().send("orders", Record::new("new")).unwrap().wait().unwrap();
    let sample = samples.find(|sample| sample["topics"][0]["records_per_second"].as_f64() > Some(0.0)).unwrap();
    assert!(sample["topics"][0]["bytes_per_second"].as_u64() > Some(0), "{sample}");
    assert!(samples.any(|sample| sample["groups"][0]["lag"] == 11));
    log.delete_topic("orders").unwrap();
    assert!(samples.any(|sample| sample["topics"] == json!([]) && sample["errors"] == json!([])));
}

#[test]
fn changing_the_cleanup_policy_keeps_the_retention() {
    let workspace = Workspace::with_orders(1);
    workspace.ok("create-topic data state --retention 365d");
    let dry_run = workspace.ok("configure data state --set cleanup.policy=compact");
    assert!(dry_run.contains("compaction also deletes each record whose key occurs again"), "{dry_run}");
    for policy in ["compact", "compact,delete"] {
        workspace.ok(&format!("configure data state --set cleanup.policy={policy} --write"));
        let state = workspace.run("topics data state --json").json();
        assert_eq!(state["settings"], json!({"cleanup.policy": policy, "retention.ms": "31536000000"}));
    }
}
