//! Faults in the bucket and old directories destroy no last copy.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use taffrail::clock::Clock;
use taffrail::cluster::ReassignmentPlan;
use taffrail::config::TieringConfig;
use taffrail::error::{TierProblem, TimeoutReason};
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::{MemoryObjectStore, ObjectStore, PutCondition, RestoreMode, StoreFault};
use taffrail::{Error, Log, NodeId, Offset, ReadOptions, Record, Retention, Timestamp, TopicConfig};

use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::support::cluster::TestCluster;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const SETTLE: Duration = Duration::from_secs(10);

pub(crate) fn keeping_all() -> TopicConfig {
    tiered_topic().local_retention_bytes(None)
}

/// Of 60 records, those from offset 33 on stay on the disk. One object has the offsets 30..36.
pub(crate) fn keeping_half() -> TopicConfig {
    tiered_topic().local_retention_bytes(Some(20 * 171))
}

pub(crate) fn uploaded(config: TopicConfig) -> (Fixture, Log) {
    let fixture = Fixture::new();
    let log = fixture.open(config);
    append(&log, 0..60);
    fixture.run(&log, 8);
    (fixture, log)
}

/// Returns three data nodes that have uploaded 60 records. The controller, node 0, has no replica.
pub(crate) fn uploaded_cluster(config: TopicConfig) -> (Arc<MemoryObjectStore>, TestCluster) {
    let store = Arc::new(MemoryObjectStore::new());
    let shared = Arc::clone(&store);
    let tiering = TieringConfig::new().object_bytes(1024);
    let cluster = TestCluster::builder(3)
        .customize(move |_, builder| builder.object_store(Arc::clone(&shared) as _).tiering(tiering))
        .start();
    cluster.create_topic(TOPIC, config);
    append(&cluster.log(0), 0..60);
    cluster.run_for(SETTLE);
    (store, cluster)
}

pub(crate) fn local_start(log: &Log) -> u64 {
    log.raw_partition(TOPIC, 0).unwrap().local_log_start_offset().0
}

pub(crate) fn local_starts(cluster: &TestCluster) -> [u64; 3] {
    [1, 2, 3].map(|node| local_start(&cluster.log(node)))
}

pub(crate) fn delete(store: &MemoryObjectStore, pattern: &str) {
    let keys: Vec<_> = contents(store, pattern).into_iter().map(|(key, _)| key).collect();
    store.delete(&keys).unwrap();
}

pub(crate) fn corrupt(store: &MemoryObjectStore, pattern: &str) {
    for (key, bytes) in contents(store, pattern) {
        let mut bytes = bytes.to_vec();
        bytes[30] ^= 1;
        put(store, vec![(key, bytes.into())]);
    }
}

/// Returns the objects whose keys contain `pattern`, except for the probe.
pub(crate) fn contents(store: &MemoryObjectStore, pattern: &str) -> Vec<(String, Bytes)> {
    let mut objects = Vec::new();
    for key in store.keys().into_iter().filter(|key| key.contains(pattern) && key != "probe") {
        let bytes = store.connect().get(&key, None).unwrap().unwrap().bytes;
        objects.push((key, bytes));
    }
    objects
}

pub(crate) fn put(store: &MemoryObjectStore, objects: Vec<(String, Bytes)>) {
    for (key, bytes) in objects {
        store.put(&key, &[bytes], &PutCondition::Always).unwrap();
    }
}

fn start_outage(store: &MemoryObjectStore) {
    store.intercept(|_| Some(StoreFault::Fail(ErrorKind::TimedOut)));
}

#[track_caller]
fn assert_refuses_appends(log: &Log) -> String {
    let record = Record::new("0").partition(0);
    let sent = log.producer().open().unwrap().send(TOPIC, record).and_then(taffrail::Delivery::wait);
    assert!(matches!(sent, Err(Error::Tier { problem: TierProblem::Diverged, .. })), "{sent:?}");
    sent.unwrap_err().to_string()
}

#[test]
fn missing_object_is_noticed_before_an_eviction() {
    for pattern in ["", "metadata", "manifest", ".page", ".data"] {
        let (fixture, log) = uploaded(keeping_all());
        let objects = contents(&fixture.store, pattern);
        delete(&fixture.store, pattern);
        log.set_topic_config(TOPIC, tiered_topic()).unwrap();
        fixture.run(&log, 10);
        assert_eq!(local_start(&log), 0, "{pattern}");
        assert!(!log.background_errors().is_empty(), "{pattern}");

        start_outage(&fixture.store);
        fixture.run(&log, 10);
        log.close().unwrap();
        let log = fixture.open(tiered_topic());
        fixture.run(&log, 10);
        assert_eq!(local_start(&log), 0, "{pattern}");

        fixture.store.intercept(|_| None);
        put(&fixture.store, objects);
        fixture.run(&log, 15);
        assert_eq!(local_start(&log), 60, "{pattern}");
    }
}

fn empty(store: &MemoryObjectStore, pattern: &str) {
    put(store, contents(store, pattern).into_iter().map(|(key, _)| (key, Bytes::new())).collect());
}

#[test]
fn no_replica_evicts_the_records_of_a_damaged_object() {
    for damage in [empty, corrupt] {
        let (store, cluster) = uploaded_cluster(keeping_all());
        let objects = contents(&store, "0006-");
        damage(&store, "0006-");
        cluster.log(0).set_topic_config(TOPIC, tiered_topic()).unwrap();
        cluster.run_for(SETTLE);
        assert_eq!(local_starts(&cluster), [0; 3]);
        for node in 1..=3 {
            assert!(cluster.log(node).background_errors().iter().any(|error| error.to_string().contains("0006-")));
        }
        put(&store, objects);
        cluster.run_for(2 * SETTLE);
        assert_eq!(local_starts(&cluster), [60; 3]);
    }
}

#[test]
fn every_cause_of_an_eviction_verifies_the_objects() {
    let causes: [fn(&Fixture, &Log); 3] = [
        |fixture, log| {
            start_outage(&fixture.store);
            log.set_topic_config(TOPIC, tiered_topic()).unwrap();
        },
        |_, log| {
            log.set_topic_config(TOPIC, tiered_topic()).unwrap();
            log.partition((TOPIC, 0)).unwrap().maintain().unwrap();
        },
        |fixture, log| {
            fixture.storage.set_capacity(Some(fixture.storage.used_bytes()));
            let _outcome = log.create_topic("other", TopicConfig::new());
        },
    ];
    let local_starts = causes.map(|cause| {
        let (fixture, log) = uploaded(keeping_all());
        corrupt(&fixture.store, "0006-");
        cause(&fixture, &log);
        fixture.run(&log, 10);
        local_start(&log)
    });
    assert_eq!(local_starts, [0; 3]);
}

#[test]
fn one_unreadable_object_is_not_an_outage() {
    for name in ["0006-", "manifest", "metadata"] {
        let (fixture, log) = uploaded(keeping_all());
        fixture
            .store
            .intercept(move |request| request.key.contains(name).then_some(StoreFault::Fail(ErrorKind::Other)));
        fixture.storage.set_capacity(Some(fixture.storage.used_bytes()));
        let _outcome = log.create_topic("other", TopicConfig::new());
        fixture.run(&log, 10);
        assert_eq!(local_start(&log), 0, "{name}");
    }
}

/// Returns a cluster whose stopped follower has the last intact copy of offset 42, which no node knows.
fn cluster_with_last_copy_on_follower() -> (TestCluster, u32) {
    let (store, cluster) = uploaded_cluster(keeping_half());
    let follower = cluster.followers(TOPIC, 0)[0];
    cluster.stop(follower);
    append(&cluster.log(0), 60..120);
    cluster.run_for(SETTLE);
    corrupt(&store, "0042-");
    (cluster, follower)
}

#[test]
fn follower_verifies_the_objects_before_it_restarts_from_the_tier() {
    let (cluster, follower) = cluster_with_last_copy_on_follower();
    cluster.restart(follower);
    cluster.run_for(SETTLE);
    assert_eq!(local_start(&cluster.log(follower)), 33);
}

#[test]
fn unclean_leader_sets_aside_the_records_of_a_damaged_object() {
    let (cluster, follower) = cluster_with_last_copy_on_follower();
    for node in (1..=3).filter(|node| *node != follower) {
        cluster.stop(node);
    }
    cluster.restart(follower);
    cluster.run_for(SETTLE);
    cluster.log(0).cluster().unwrap().elect_unclean_leader((TOPIC, 0)).unwrap();
    cluster.run_for(SETTLE);
    assert_eq!(local_start(&cluster.log(follower)), 120);
    let disk = cluster.storage(follower);
    let value = format!("{:0100}", 42);
    let mut files = disk.paths().into_iter().filter_map(|path| disk.contents(path));
    assert!(files.any(|bytes| String::from_utf8_lossy(&bytes).contains(&value)), "the last copy was deleted");
}

#[test]
fn move_verifies_the_objects_whose_records_it_skips() {
    let (store, cluster) = uploaded_cluster(keeping_all().replication_factor(1));
    corrupt(&store, "0042-");
    let target = NodeId(cluster.leader(TOPIC, 0) % 3 + 1);
    cluster.log(0).cluster().unwrap().reassign(&ReassignmentPlan::new().assign((TOPIC, 0), [target])).unwrap();
    cluster.run_for(SETTLE);
    assert_eq!(local_start(&cluster.log(target.0)), 0);
}

#[test]
fn deleted_catalog_stops_the_uploads() {
    let (fixture, log) = uploaded(keeping_all());
    delete(&fixture.store, "metadata");
    append(&log, 60..70);
    fixture.run(&log, 10);
    assert_eq!(log.partition((TOPIC, 0)).unwrap().tiered_offset(), Some(Offset(60)));
    assert!(log.background_errors()[0].to_string().contains("/metadata"));
}

#[test]
fn fenced_log_evicts_nothing() {
    let (fixture, log) = uploaded(keeping_all());
    let _successor = fixture.builder("/new").restore_from_store(RestoreMode::TakeOver).unwrap();
    log.set_topic_config(TOPIC, tiered_topic()).unwrap();
    fixture.run(&log, 10);
    assert_eq!(local_start(&log), 0);
}

#[test]
fn outdated_manifest_is_not_claimed() {
    let (fixture, log) = uploaded(keeping_all());
    let outdated = contents(&fixture.store, "manifest");
    append(&log, 60..80);
    fixture.run(&log, 5);
    log.close().unwrap();
    put(&fixture.store, outdated);
    let before = contents(&fixture.store, "");
    let log = fixture.open(keeping_all());
    fixture.run(&log, 10);
    assert!(contents(&fixture.store, "") == before);
    append(&log, 80..81);
}

#[test]
fn corrupt_object_that_a_read_has_found_stops_eviction_after_a_crash() {
    let (mut fixture, log) = uploaded(keeping_half());
    let first = contents(&fixture.store, "00000000000000000000-");
    let objects = contents(&fixture.store, ".data");
    corrupt(&fixture.store, ".data");
    log.partition((TOPIC, 0)).unwrap().read(Offset(0), ReadOptions::new()).unwrap_err();
    fixture.storage = Arc::new(fixture.storage.crash(1));
    let log = fixture.open(keeping_half());
    log.set_topic_config(TOPIC, tiered_topic()).unwrap();
    for (recovered, expected) in [(Vec::new(), 33), (first, 33), (objects, 60)] {
        put(&fixture.store, recovered);
        fixture.run(&log, 10);
        assert_eq!(local_start(&log), expected);
    }
}

#[test]
fn followers_evict_only_what_the_leader_permits() {
    let (store, cluster) = uploaded_cluster(keeping_all());
    corrupt(&store, "manifest");
    append(&cluster.log(0), 60..61);
    cluster.run_for(SETTLE);
    start_outage(&store);
    cluster.log(0).set_topic_config(TOPIC, tiered_topic()).unwrap();
    cluster.run_for(SETTLE);
    assert_eq!(local_starts(&cluster), [0; 3]);
}

#[test]
fn fault_that_a_follower_has_seen_outlasts_it_and_the_leader() {
    let (store, cluster) = uploaded_cluster(keeping_half());
    let objects = contents(&store, ".data");
    corrupt(&store, ".data");
    let leader = cluster.leader(TOPIC, 0);
    let followers = cluster.followers(TOPIC, 0);
    cluster.log(followers[0]).raw_partition(TOPIC, 0).unwrap().read(Offset(0), ReadOptions::new()).unwrap_err();
    cluster.run_for(SETTLE);
    cluster.stop(followers[0]);
    cluster.stop(leader);
    cluster.restart(followers[1]);
    cluster.restart(leader);
    cluster.log(0).set_topic_config(TOPIC, tiered_topic()).unwrap();
    cluster.run_for(SETTLE);
    cluster.restart(followers[0]);
    cluster.run_for(SETTLE);
    assert_eq!(local_starts(&cluster), [33; 3]);

    put(&store, objects);
    cluster.run_for(2 * SETTLE);
    assert_eq!(local_starts(&cluster), [60; 3]);
}

#[test]
fn follower_does_not_restart_from_a_damaged_tier() {
    let (store, cluster) = uploaded_cluster(keeping_half());
    let follower = cluster.followers(TOPIC, 0)[0];
    cluster.stop(follower);
    append(&cluster.log(0), 60..120);
    cluster.run_for(SETTLE);
    delete(&store, "042-");
    let leader = cluster.log(cluster.leader(TOPIC, 0));
    leader.raw_partition(TOPIC, 0).unwrap().read(Offset(42), ReadOptions::new()).unwrap_err();
    cluster.restart(follower);
    cluster.run_for(SETTLE);
    assert_eq!(local_start(&cluster.log(follower)), 33);
}

#[test]
fn move_keeps_the_records_that_a_damaged_tier_lacks() {
    for (config, start) in [(keeping_all(), 0), (keeping_half(), 33)] {
        let (store, cluster) = uploaded_cluster(config.replication_factor(1));
        delete(&store, "0042-");
        let log = cluster.log(0);
        log.set_topic_config(TOPIC, tiered_topic().replication_factor(1)).unwrap();
        cluster.run_for(SETTLE);
        let target = NodeId(cluster.leader(TOPIC, 0) % 3 + 1);
        log.cluster().unwrap().reassign(&ReassignmentPlan::new().assign((TOPIC, 0), [target])).unwrap();
        cluster.run_for(SETTLE);
        assert_eq!(local_start(&cluster.log(cluster.leader(TOPIC, 0))), start);
    }
}

fn restart_all(cluster: &TestCluster) {
    for node in 0..=3 {
        cluster.restart(node);
    }
    cluster.run_for(SETTLE);
}

/// Starts a cluster from snapshots that lack `change`, while the store is down.
fn old_cluster(change: fn(&TestCluster)) -> (Arc<MemoryObjectStore>, TestCluster) {
    old_cluster_with(keeping_all(), change)
}

fn old_cluster_with(config: TopicConfig, change: fn(&TestCluster)) -> (Arc<MemoryObjectStore>, TestCluster) {
    let (store, cluster) = uploaded_cluster(config);
    let snapshots = [0, 1, 2, 3].map(|node| (node, cluster.storage(node).snapshot()));
    change(&cluster);
    cluster.run_for(SETTLE);
    for (node, snapshot) in snapshots {
        cluster.restore(node, snapshot);
    }
    start_outage(&store);
    restart_all(&cluster);
    (store, cluster)
}

#[test]
fn old_cluster_refuses_appends_and_never_changes_the_bucket() {
    let changes: [fn(&TestCluster); 3] = [
        |cluster| append(&cluster.log(0), 60..70),
        |cluster| cluster.log(0).set_topic_config(TOPIC, keeping_all().segment_bytes(4096)).unwrap(),
        |cluster| {
            restart_all(cluster);
            restart_all(cluster);
            append(&cluster.log(0), 60..70);
        },
    ];
    for change in changes {
        let (store, cluster) = old_cluster(change);
        let before = contents(&store, "");
        append(&cluster.log(0), 500..520);
        let leader = cluster.log(cluster.leader(TOPIC, 0)).raw_partition(TOPIC, 0).unwrap();
        leader.delete_records(leader.high_watermark()).unwrap();
        store.intercept(|_| None);
        cluster.run_for(SETTLE);
        assert!(contents(&store, "") == before);
        let message = assert_refuses_appends(&cluster.log(0));
        assert!(message.contains("reused the offsets 60..80"), "{message}");

        restart_all(&cluster);
        assert_refuses_appends(&cluster.log(0));
        cluster.log(0).delete_topic(TOPIC).unwrap();
        cluster.log(0).create_topic("other", tiered_topic()).unwrap();
        cluster.run_for(SETTLE);
        assert!(contents(&store, "") == before);
    }
}

fn fail_first_partition(store: &MemoryObjectStore) {
    store.intercept(|request| request.key.contains("/0/").then_some(StoreFault::Fail(ErrorKind::TimedOut)));
}

#[test]
fn old_cluster_does_not_claim_the_partitions_that_match() {
    for config in [keeping_all(), keeping_all().min_insync_replicas(1), keeping_all().replication_factor(1)] {
        let (store, cluster) = old_cluster_with(config.partitions(3), |cluster| append(&cluster.log(0), 60..70));
        let before = contents(&store, "");
        cluster.log(0).create_topic("other", tiered_topic()).unwrap();
        fail_first_partition(&store);
        cluster.run_for(SETTLE);
        store.intercept(|_| None);
        cluster.run_for(3 * SETTLE);
        assert!(contents(&store, "") == before);
        assert_refuses_appends(&cluster.log(0));
    }
}

#[test]
fn changes_during_an_outage_do_not_hide_that_a_cluster_is_old() {
    let (store, cluster) =
        old_cluster(|cluster| cluster.log(0).set_topic_config(TOPIC, keeping_all().segment_bytes(4096)).unwrap());
    let before = contents(&store, "");
    for step in 0..3 {
        cluster.log(0).set_topic_config(TOPIC, keeping_all().index_interval_bytes(step)).unwrap();
    }
    restart_all(&cluster);
    store.intercept(|_| None);
    cluster.run_for(SETTLE);
    assert!(contents(&store, "") == before);
    assert_refuses_appends(&cluster.log(0));
}

#[test]
fn old_directory_does_not_claim_the_partitions_that_match() {
    let actions: [fn(&Log); 2] = [|_| {}, |log| log.delete_topic(TOPIC).unwrap()];
    for action in actions {
        let (mut fixture, log) = uploaded(keeping_all());
        log.create_topic("idle", keeping_all().partitions(2)).unwrap();
        log.upload(TIMEOUT).unwrap();
        let snapshot = fixture.storage.snapshot();
        append(&log, 60..70);
        fixture.run(&log, 5);
        let before = contents(&fixture.store, "");
        fixture.storage = Arc::new(snapshot);
        fail_first_partition(&fixture.store);
        let log = fixture.open(keeping_all());
        action(&log);
        fixture.run(&log, 5);
        start_outage(&fixture.store);
        fixture.run(&log, 30);
        fixture.store.intercept(|_| None);
        fixture.run(&log, 30);
        assert!(contents(&fixture.store, "") == before);
    }
}

#[test]
fn prefix_that_fails_from_the_start_only_delays_other_uploads() {
    let (fixture, log) = uploaded(keeping_all().partitions(2));
    log.close().unwrap();
    fixture.store.intercept(|request| request.key.contains("/1/").then_some(StoreFault::Fail(ErrorKind::TimedOut)));
    let log = fixture.open(keeping_all().partitions(2));
    append(&log, 60..70);
    fixture.run(&log, 25);
    assert_eq!(log.partition((TOPIC, 0)).unwrap().tiered_offset(), Some(Offset(70)));
}

#[test]
fn old_cluster_deletes_no_tier_before_its_leaders_have_seen_the_bucket() {
    let (store, cluster) = old_cluster(|cluster| append(&cluster.log(0), 60..70));
    let before = contents(&store, "");
    let error = cluster.log(0).delete_topic(TOPIC).unwrap_err();
    let Error::TimedOut { reason: TimeoutReason::Retries { cause, .. }, .. } = error else { panic!("{error}") };
    assert!(matches!(*cause, Error::Tier { problem: TierProblem::Unavailable, .. }), "{cause}");
    store.intercept(|_| None);
    cluster.log(0).delete_topic(TOPIC).unwrap();
    cluster.run_for(SETTLE);
    assert!(contents(&store, "") == before);
}

#[test]
fn old_cluster_deletes_no_tier_before_an_unclean_leader_has_seen_the_bucket() {
    let (store, cluster) = old_cluster(|cluster| append(&cluster.log(0), 60..70));
    cluster.stop(1);
    cluster.run_for(SETTLE);
    append(&cluster.log(0), 500..501);
    cluster.stop(2);
    cluster.stop(3);
    cluster.restart(1);
    cluster.run_for(SETTLE);
    let log = cluster.log(0);
    log.cluster().unwrap().elect_unclean_leader((TOPIC, 0)).unwrap();

    let disabled = keeping_all().remote_storage(false).set("remote.log.delete.on.disable", "true").unwrap();
    for result in [log.set_topic_config(TOPIC, disabled), log.delete_topic(TOPIC)] {
        assert!(result.is_err());
    }

    store.intercept(|_| None);
    cluster.run_for(3 * SETTLE);
    assert_eq!(cluster.log(1).partition((TOPIC, 0)).unwrap().tiered_offset(), Some(Offset(70)));
    log.delete_topic(TOPIC).unwrap();
    cluster.run_for(SETTLE);
    assert!(contents(&store, "/").is_empty());
}

#[test]
fn old_cluster_deletes_no_tier_while_the_catalog_is_missing() {
    let (store, cluster) = old_cluster(|cluster| append(&cluster.log(0), 60..70));
    store.intercept(|_| None);
    delete(&store, "metadata");
    cluster.run_for(3 * SETTLE);
    let result = cluster.log(0).delete_topic(TOPIC);
    assert!(matches!(result, Err(Error::Tier { problem: TierProblem::Missing, .. })), "{result:?}");
}

#[test]
fn conflict_protects_a_tier_until_an_empty_leader_has_read_the_manifest() {
    let (store, cluster) = uploaded_cluster(keeping_all().replication_factor(1));
    let node = cluster.leader(TOPIC, 0);
    let snapshot = cluster.storage(node).snapshot();
    append(&cluster.log(0), 60..70);
    cluster.run_for(SETTLE);
    let before = contents(&store, "/");
    cluster.restore(node, snapshot);
    cluster.restart(node);
    cluster.run_for(SETTLE);
    assert_refuses_appends(&cluster.log(node));

    start_outage(&store);
    cluster.wipe(node);
    cluster.restart(node);
    cluster.run_for(2 * SETTLE);
    cluster.log(0).delete_topic(TOPIC).unwrap();
    store.intercept(|_| None);
    cluster.run_for(SETTLE);
    assert!(contents(&store, "/") == before);
}

#[test]
fn old_disk_of_a_sole_replica_stops_only_its_partition() {
    let (store, cluster) = uploaded_cluster(keeping_all().replication_factor(1));
    let node = cluster.leader(TOPIC, 0);
    let snapshot = cluster.storage(node).snapshot();
    append(&cluster.log(0), 60..70);
    cluster.run_for(SETTLE);
    let before = contents(&store, "/");
    cluster.restore(node, snapshot);
    cluster.restart(node);
    cluster.run_for(SETTLE);
    assert_refuses_appends(&cluster.log(node));
    cluster.log(0).delete_topic(TOPIC).unwrap();
    cluster.run_for(SETTLE);
    assert!(contents(&store, "/") == before);

    cluster.create_topic(TOPIC, tiered_topic());
    append(&cluster.log(0), 0..5);
    cluster.run_for(SETTLE);
    assert_eq!(local_starts(&cluster), [5; 3]);
}

#[test]
fn old_directory_refuses_appends_and_never_changes_the_bucket() {
    type Change = fn(&Log);
    let changes: [(Change, u32); 2] = [
        (|log| append(log, 60..70), 0),
        (|log| log.set_topic_config(TOPIC, keeping_all().segment_bytes(4096)).unwrap(), 3),
    ];
    for (change, own_changes) in changes {
        let (mut fixture, log) = uploaded(keeping_all());
        let snapshot = fixture.storage.snapshot();
        change(&log);
        fixture.run(&log, 5);
        let before = contents(&fixture.store, "");
        fixture.storage = Arc::new(snapshot);
        let log = fixture.open(keeping_all());
        for step in 0..own_changes {
            log.set_topic_config(TOPIC, keeping_all().index_interval_bytes(step)).unwrap();
        }
        append(&log, 500..502);
        fixture.run(&log, 5);
        let message = assert_refuses_appends(&log);
        assert!(message.contains("reused the offsets 60..62"), "{message}");

        log.close().unwrap();
        let log = fixture.open(keeping_all());
        assert_refuses_appends(&log);
        log.create_topic("other", tiered_topic()).unwrap();
        fixture.run(&log, 10);
        assert!(contents(&fixture.store, "") == before);
    }
}

#[test]
fn records_expire_after_a_restart_during_an_outage() {
    for millis_ahead in [0, 1_000_000] {
        let fixture = Fixture::new();
        let config = keeping_half().retention(Retention::forever().age(Duration::from_secs(60)));
        let log = fixture.open(config.clone());
        let first = Record::new("0").timestamp(Timestamp(fixture.clock.wall().0 + millis_ahead));
        log.producer().open().unwrap().send(TOPIC, first).unwrap().wait().unwrap();
        append(&log, 1..60);
        fixture.run(&log, 8);
        assert!(local_start(&log) > 0);
        start_outage(&fixture.store);
        append(&log, 60..70);
        log.close().unwrap();

        let log = fixture.open(config);
        fixture.run(&log, 70);
        assert_eq!(log.partition((TOPIC, 0)).unwrap().log_start_offset(), Offset(70));
        fixture.store.intercept(|_| None);
        append(&log, 70..71);
        fixture.run(&log, 10);
        assert_eq!(read_all(&log), (70..71).collect::<Vec<_>>());
    }
}
