//! A log directory written by version 0.1.0 must open in every later version.
//!
//! Never regenerate the fixture. If a file format changes, add another fixture.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{CleanupPolicy, ClusterConfig, Durability, Retention};
use taffrail::types::NodeId;
use taffrail::{Error, Log, LogBuilder, Offset, Timestamp, TopicConfig};

use crate::support::platform::unpack;
use crate::support::trees::snapshot_directory;

const TIERED_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/tiered-log.tar.gz");
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/log-0.1.tar.gz");
/// The time at which the fixture was written.
const WRITTEN_AT: Timestamp = Timestamp(1_700_000_000_000);

/// Runs `check` on two copies of the fixture: one that was shut down cleanly, and one that needs recovery.
fn with_fixture(check: impl Fn(&Log)) {
    with_fixture_opened_by(|builder| builder().open().unwrap(), check);
}

/// Like `with_fixture`, but `open` opens the log. It receives a function that returns a builder for the copy.
fn with_fixture_opened_by(open: impl Fn(&dyn Fn() -> LogBuilder) -> Log, check: impl Fn(&Log)) {
    for clean_shutdown in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        unpack(FIXTURE, directory.path());
        if !clean_shutdown {
            std::fs::remove_file(directory.path().join(".kafka_cleanshutdown")).unwrap();
        }
        let clock = Arc::new(ManualClock::at(WRITTEN_AT));
        let log = open(&|| Log::builder(directory.path()).clock(clock.clone()).background_threads(false));
        assert!(log.recovery_problems().is_empty() && log.group_load_errors().is_empty());
        check(&log);
        log.close().unwrap();
    }
}

/// Returns the committed records of a partition as `offset:value`.
fn read_committed(log: &Log, topic: &str, partition: u32) -> Vec<String> {
    let mut consumer = log.consumer("fresh").assign([(topic, partition)]).open().unwrap();
    let mut values = Vec::new();
    loop {
        let records = consumer.try_poll().unwrap();
        if records.is_empty() {
            return values;
        }
        values.extend(records.iter().map(|record| format!("{}:{}", record.offset(), record.value_str().unwrap())));
    }
}

#[test]
fn topics_keep_their_configs_and_records() {
    with_fixture(|log| {
        assert_eq!(log.cluster_id(), "fixture");
        assert_eq!(log.list_topics().unwrap(), ["orders", "profiles"]);
        let retention = Retention::forever().age(Duration::from_secs(86_400)).hold_for_groups(["billing"], 1 << 20);
        assert_eq!(
            log.describe_topic("orders").unwrap().config,
            TopicConfig::new().partitions(2).retention(retention).to_description()
        );
        let compacted =
            TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).durability(Durability::Os).segment_bytes(1 << 20);
        assert_eq!(log.describe_topic("profiles").unwrap().config, compacted.to_description());
        assert_eq!(read_committed(log, "orders", 1), ["1:order-3", "2:order-5"]);
        assert_eq!(read_committed(log, "profiles", 0), ["1:b1", "2:a2"]);
    });
}

#[test]
fn group_keeps_its_committed_offsets() {
    with_fixture(|log| {
        let offsets = log.describe_group("billing").unwrap().offsets;
        let offsets: Vec<_> =
            offsets.iter().map(|entry| (entry.committed.offset, &*entry.committed.metadata)).collect();
        assert_eq!(offsets, [(Offset(2), "invoice-7"), (Offset(3), "")]);
    });
}

#[test]
fn open_transaction_is_aborted_by_the_next_producer() {
    with_fixture(|log| {
        let mut expected = vec!["0:order-0", "1:order-2", "2:order-4", "3:committed"];
        assert_eq!(log.partition(("orders", 0)).unwrap().last_stable_offset(), Offset(7));
        assert_eq!(read_committed(log, "orders", 0), expected);

        log.transactional_producer("checkout").open().unwrap().close().unwrap();
        log.tick();
        expected.push("8:after-open");
        assert_eq!(read_committed(log, "orders", 0), expected);
    });
}

#[test]
fn fixture_becomes_the_first_node_of_a_cluster() {
    let convert = |builder: &dyn Fn() -> LogBuilder| {
        let id = NodeId(1);
        let cluster = ClusterConfig::new("shop", [NodeId(1)]);
        builder().convert_to_cluster(id, &cluster).unwrap();
        let log = builder().cluster(id, cluster, InProcessNetwork::new().join(id)).open().unwrap();
        log.cluster().unwrap().wait_for_nodes(1, Duration::MAX).unwrap();
        log.tick();
        log
    };
    with_fixture_opened_by(convert, |log| {
        assert_eq!(log.list_topics().unwrap(), ["orders", "profiles"]);
        assert_eq!(log.cluster().unwrap().describe().unwrap().possible_loss, []);
        assert_eq!(log.describe_topic("profiles").unwrap().config.get_cleanup_policy(), CleanupPolicy::Compact);
        assert_eq!(log.describe_group("billing").unwrap().offsets[0].committed.offset, Offset(2));
        let orders = log.partition(("orders", 0)).unwrap();
        assert_eq!(orders.last_stable_offset(), Offset(7));
        log.transactional_producer("checkout").open().unwrap().close().unwrap();
        let mut reader = log.reader().partitions([("orders", 0)]).open().unwrap();
        let polls = std::iter::from_fn(|| Some(reader.try_poll().unwrap()).filter(|records| !records.is_empty()));
        let offsets = polls.flat_map(|records| records.iter().map(|record| record.offset().0).collect::<Vec<_>>());
        assert_eq!(offsets.collect::<Vec<_>>(), [0, 1, 2, 3, 8]);
    });
}

#[test]
fn tiered_log_names_what_it_needs_and_stays_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    unpack(TIERED_FIXTURE, directory.path());
    let before = snapshot_directory(directory.path());

    let error = Log::builder(directory.path()).open().unwrap_err();
    assert!(matches!(error, Error::Tier { .. }) && error.to_string().ends_with("with an object store"), "{error}");
    let after = snapshot_directory(directory.path());
    assert!(before.keys().eq(after.keys()));
    for (path, content) in &before {
        // The lock file names the last process that held it.
        assert!(path.ends_with(".lock") || after[path] == *content, "{} has changed", path.display());
    }
}
