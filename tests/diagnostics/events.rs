//! Tests of the targets and fields of the library's events.

use std::fs;
use std::time::Duration;

use taffrail::storage::{Fault, OperationKind};
use taffrail::testkit::TestCluster;
use taffrail::{NodeId, Record, TopicConfig};
use tempfile::NamedTempFile;
use tracing::subscriber::{NoSubscriber, with_default};
use tracing::{Dispatch, Level};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;

const GUIDE: &str = include_str!("../../src/guide/monitoring.md");

/// Starts a cluster with the topic `orders`, runs `action`, and returns the events that pass `filter`.
fn capture(filter: &str, action: impl FnOnce(&TestCluster)) -> String {
    events_of(filter, || {
        let cluster = TestCluster::builder(3).start().unwrap();
        let log = cluster.log(NodeId(0));
        log.create_topic("orders", TopicConfig::new().replication_factor(3)).unwrap();
        log.producer().open().unwrap().send("orders", Record::new("placed")).unwrap().wait().unwrap();
        action(&cluster);
    })
}

/// Runs `action`, and returns the events of this thread that pass `filter`.
pub(crate) fn events_of(filter: &str, action: impl FnOnce()) -> String {
    // With only one subscriber, `tracing` disables an event for all threads if another test emits it first.
    let _second_subscriber = Dispatch::new(NoSubscriber::default());
    let file = NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(Level::DEBUG).with_writer(file.reopen().unwrap());
    let filter: Targets = filter.parse().unwrap();
    with_default(subscriber.finish().with(filter), action);
    fs::read_to_string(file.path()).unwrap()
}

/// Asserts that a single event contains all `parts`.
#[track_caller]
pub(crate) fn assert_event(events: &str, parts: &[&str]) {
    assert!(events.lines().any(|event| parts.iter().all(|part| event.contains(part))), "no {parts:?} in\n{events}");
}

#[test]
fn filter_in_the_guide_selects_warnings_and_the_cluster_layer() {
    let filter = GUIDE.lines().find_map(|line| line.strip_prefix("RUST_LOG=")).unwrap();
    let events = capture(filter, |cluster| {
        let log = cluster.log(NodeId(0));
        let mut consumer = log.consumer("billing").subscribe(["ordres"]).open().unwrap();
        consumer.poll(Duration::from_secs(1)).unwrap();
        let leader = || log.partition_states("orders").unwrap()[0].leader;
        let old_leader = leader();
        cluster.kill(old_leader.unwrap());
        cluster.run_until("another node leads", || leader() != old_leader);
        cluster.run_for(Duration::from_secs(1));
    });
    assert_event(
        &events,
        &["INFO taffrail::cluster::", "became the leader", " node=", r#"topic="orders" partition=0"#],
    );
    assert_event(&events, &["WARN taffrail::consumer::", r#"node=0 topic="ordres" group="billing""#]);
    for event in events.lines() {
        assert!([" taffrail::cluster::", " WARN ", " ERROR "].iter().any(|part| event.contains(part)), "{event}");
    }
}

#[test]
fn every_target_is_in_the_guide() {
    let events = capture("taffrail=debug", |cluster| {
        let log = cluster.log(NodeId(0));
        let mut consumer = log.consumer("billing").subscribe(["orders"]).open().unwrap();
        assert!(!consumer.poll(Duration::from_secs(30)).unwrap().is_empty());
        consumer.commit().unwrap();
        log.delete_topic("orders").unwrap();
        cluster.run_for(Duration::from_secs(1));
    });
    assert_event(&events, &[" taffrail::log::group: "]);
    for event in events.lines() {
        let (_, target) = event.split_once(" taffrail::").unwrap();
        let (part, _) = target.split_once(':').unwrap();
        assert!(GUIDE.contains(&format!("| `taffrail::{part}` |")), "{event}");
    }
}

#[test]
fn events_of_a_partition_name_its_node() {
    let events = capture("taffrail::partition=debug", |_| {});
    assert_event(&events, &["opened partition", r#"node=1 topic="orders" partition=0 path="#]);
}

#[test]
fn background_error_has_the_target_and_fields_of_its_task() {
    let events = capture("warn", |cluster| {
        cluster.storage(NodeId(1)).set_capacity(Some(0));
        cluster.log(NodeId(0)).create_topic("payments", TopicConfig::new().replication_factor(3)).unwrap();
        cluster.run_for(Duration::from_secs(1));
    });
    let fields = r#"node=1 topic="payments" partition=0"#;
    assert_event(&events, &["taffrail::cluster::", "failed to open payments-0 error=", fields]);
}

#[test]
fn failed_deletion_names_its_partition() {
    let events = capture("warn", |cluster| {
        let storage = cluster.storage(NodeId(1));
        storage.fail_when(|operation| (operation.kind == OperationKind::RemoveDirectory).then_some(Fault::Io));
        cluster.log(NodeId(0)).delete_topic("orders").unwrap();
        cluster.run_for(Duration::from_secs(1));
    });
    assert_event(&events, &["failed to delete a replica error=", r#"node=1 topic="orders" partition=0"#]);
}
