//! What an operator changes in a topic does not keep `ensure_topic` from succeeding.

use std::time::Duration;

use taffrail::storage::MemoryStorage;
use taffrail::{Error, Log, Result, TopicConfig};

use crate::support::cluster::TestCluster;

const MINUTE: Duration = Duration::from_secs(60);

/// What a service may ask for.
const REQUESTS: &[&str] = &[
    "retention.ms=604800000",
    "retention.ms=2592000000",
    "retention.bytes=1000000000",
    "cleanup.policy=delete",
    "cleanup.policy=compact delete.retention.ms=86400000 min.compaction.lag.ms=60000",
    "delete.retention.ms=86400000",
    "taffrail.hold.groups=billing taffrail.hold.bytes.max=1000",
    "retention.ms=604800000 taffrail.hold.groups=audit,billing taffrail.hold.bytes.max=1000",
    "taffrail.durability=sync taffrail.flush.interval.ms=5",
    "flush.ms=100",
    "flush.messages=1",
    "unclean.leader.election.enable=false producer.id.expiration.ms=86400000",
];

/// What an operator may set.
const CHANGES: &[&str] = &[
    "retention.ms=86400000",
    "retention.ms=5184000000",
    "retention.bytes=1000000",
    "cleanup.policy=compact",
    "cleanup.policy=compact,delete",
    "cleanup.policy=delete",
    "delete.retention.ms=1000",
    "min.compaction.lag.ms=0",
    "taffrail.hold.groups=billing taffrail.hold.bytes.max=1000",
    "taffrail.hold.groups=shipping taffrail.hold.bytes.max=10",
    "taffrail.durability=os flush.ms=9223372036854775807 flush.messages=9223372036854775807",
    "taffrail.flush.interval.ms=60000",
    "unclean.leader.election.enable=true",
    "producer.id.expiration.ms=1000",
];

fn config(text: &str) -> TopicConfig {
    TopicConfig::new().set_all(text.split(' ').map(|pair| pair.split_once('=').unwrap())).unwrap()
}

fn open(storage: &MemoryStorage) -> Log {
    Log::builder("data").storage(storage.shared()).background_threads(false).open().unwrap()
}

/// Returns the settings in which `orders` differs from `request`, each with the topic's value.
fn ensure(log: &Log, request: &str) -> Result<Vec<String>> {
    let differences = log.ensure_topic("orders", config(request))?.differences.into_iter();
    Ok(differences.map(|found| format!("{}={}", found.setting, found.existing.unwrap_or_default())).collect())
}

#[track_caller]
fn assert_refused(log: &Log, request: &str, key: &str) {
    let result = ensure(log, request);
    assert!(matches!(result, Err(Error::InvalidConfig { setting, .. }) if setting == key), "{request}: {result:?}");
}

#[test]
fn service_starts_with_a_shortened_retention_unless_it_asks_for_more() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage);
    ensure(&log, "retention.ms=604800000").unwrap();
    log.set_topic_config("orders", config("retention.ms=86400000")).unwrap();
    log.backup("backup").unwrap();
    log.close().unwrap();

    let restored = Log::builder("backup").storage(storage.shared()).background_threads(false).restore_backup_in_place();
    for log in [open(&storage), restored.unwrap()] {
        assert_eq!(ensure(&log, "retention.ms=604800000").unwrap(), ["retention.ms=86400000"]);
        assert_refused(&log, "retention.ms=604800001", "retention.ms");

        // A topic that is created again has no past.
        log.delete_topic("orders").unwrap();
        log.create_topic("orders", config("retention.ms=86400000")).unwrap();
        assert_refused(&log, "retention.ms=604800000", "retention.ms");
    }
}

#[test]
fn every_version_that_has_started_once_starts_after_any_changes() {
    let log = open(&MemoryStorage::new(1));
    let mut random = fastrand::Rng::with_seed(1);
    for first in REQUESTS {
        ensure(&log, first).unwrap();
        let mut started = vec![first];
        let mut history = Vec::new();
        let mut changes = CHANGES.to_vec();
        random.shuffle(&mut changes);
        for change in changes {
            log.set_topic_config("orders", config(change)).unwrap();
            history.push(change);
            let chosen = log.describe_topic("orders").unwrap().config;
            for request in REQUESTS {
                match ensure(&log, request) {
                    Ok(_) => started.push(request),
                    Err(error) => assert!(!started.contains(&request), "{request} after {first} {history:?}: {error}"),
                }
            }
            assert_eq!(log.describe_topic("orders").unwrap().config, chosen);
        }
        log.delete_topic("orders").unwrap();
    }
}

#[test]
fn change_of_one_setting_excuses_no_other() {
    let log = open(&MemoryStorage::new(1));
    let held = |groups: &str| format!("retention.ms=604800000 taffrail.hold.groups={groups} taffrail.hold.bytes.max=9");
    ensure(&log, &format!("{} taffrail.durability=auto", held("audit,billing"))).unwrap();
    log.set_topic_config("orders", config("retention.ms=1000 taffrail.hold.groups=billing")).unwrap();
    ensure(&log, &held("audit,billing")).unwrap();
    assert_refused(&log, &held("audit,shipping"), "taffrail.hold.groups");
    assert_refused(&log, "taffrail.durability=sync", "taffrail.durability");
}

#[test]
fn two_versions_start_on_every_node_after_an_operator_has_lowered_everything() {
    const OLD: &str = "num.partitions=2 replication.factor=3 min.insync.replicas=2 retention.ms=604800000";
    const NEW: &str = "num.partitions=2 replication.factor=3 min.insync.replicas=3 retention.ms=2592000000";
    let cluster = TestCluster::builder(3).config(|config| config.metadata_snapshot_interval(5)).start();
    ensure(&cluster.log(1), OLD).unwrap();
    assert_refused(&cluster.log(2), NEW, "retention.ms");
    cluster.log(2).set_topic_config("orders", config(NEW)).unwrap();
    ensure(&cluster.log(2), NEW).unwrap();

    let operator = cluster.log(0);
    operator.set_topic_config("orders", config("min.insync.replicas=1 retention.ms=86400000")).unwrap();
    operator.increase_partitions_to("orders", 3).unwrap();
    operator.cluster().unwrap().set_replication_factor("orders", 2).unwrap();
    operator.cluster().unwrap().wait_for_reassignments(MINUTE).unwrap();
    for node in [0, 1, 2, 3] {
        cluster.stop(node);
        cluster.restart(node);
        for request in [OLD, NEW] {
            let mut differences = ensure(&cluster.log(node), request).unwrap();
            differences.sort();
            let expected =
                ["min.insync.replicas=1", "num.partitions=3", "replication.factor=2", "retention.ms=86400000"];
            assert_eq!(differences, expected);
        }
        assert_refused(&cluster.log(node), "retention.ms=2592000001", "retention.ms");
    }
}
