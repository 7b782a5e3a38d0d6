//! Downloads, repairs and backups of a log that starts in the middle of a batch.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::{StoreFault, StoreMethod};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, CleanupPolicy, Log, Offset, Record, Timestamp, TopicConfig};

use crate::fixture::{Fixture, TOPIC, read_all, tiered_topic};
use crate::support::cluster::TestCluster;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLICIES: [CleanupPolicy; 2] = [CleanupPolicy::Delete, CleanupPolicy::CompactAndDelete];
const FIRST_SEGMENT: &str = "00000000000000000004.log";
const LAST_SEGMENT: &str = "00000000000000000016.log";

fn never_evicted(policy: CleanupPolicy) -> TopicConfig {
    tiered_topic().local_retention_bytes(None).cleanup_policy(policy)
}

/// Appends the only batch of `producer`, which has four records. A second call is a retry.
fn append_batch(log: &Log, producer: u8) {
    let mut batch = BatchBuilder::new();
    batch.set_producer(ProducerId(producer.into()), ProducerEpoch(0), Sequence(0));
    for number in producer * 4..(producer + 1) * 4 {
        let number = number.to_string();
        batch.push(&Record::new(&number).key(&number).timestamp(Timestamp(1_700_000_000_000))).unwrap();
    }
    log.raw_partition(TOPIC, 0).unwrap().append(&mut batch).unwrap().wait().unwrap();
}

/// Writes the segments 0..4, 4..16 and 16..20, and makes the log start at offset 10, inside the batch 8..12.
fn fill(leader: &Log, replicas: &[Log], replicate: impl Fn()) {
    for producer in 0..5 {
        if producer == 1 || producer == 4 {
            for replica in replicas {
                replica.raw_partition(TOPIC, 0).unwrap().roll().unwrap();
            }
        }
        append_batch(leader, producer);
        replicate();
    }
    leader.raw_partition(TOPIC, 0).unwrap().delete_records(Offset(10)).unwrap();
    leader.upload(TIMEOUT).unwrap();
}

/// Also removes the inventory, so that recovery does not know the base offsets of the lost segments.
fn lose_segments(storage: &MemoryStorage, names: &[&str]) {
    for name in names.iter().chain(&["inventory.taffrail"]) {
        storage.remove(format!("/log/events-0/{name}").as_ref()).unwrap();
    }
}

/// Removes the files whose paths contain one of `patterns`.
fn lose_files(storage: &MemoryStorage, patterns: &[&str]) {
    for path in storage.paths() {
        let name = path.to_str().unwrap().replace('\\', "/");
        if patterns.iter().any(|pattern| name.contains(pattern)) {
            storage.remove(&path).unwrap();
        }
    }
}

/// Returns a closed log whose records are uploaded.
fn uploaded(policy: CleanupPolicy) -> Fixture {
    let fixture = Fixture::new();
    let log = fixture.open(never_evicted(policy));
    fill(&log, std::slice::from_ref(&log), || {});
    log.close().unwrap();
    fixture
}

/// Returns a closed log that has lost its segments after their upload.
fn without_segments(policy: CleanupPolicy) -> Fixture {
    let fixture = uploaded(policy);
    lose_segments(&fixture.storage, &[FIRST_SEGMENT, LAST_SEGMENT]);
    fixture
}

fn repair_offline(fixture: &Fixture) {
    let verifier = Verifier::new("/log").storage(fixture.storage.shared()).object_store(fixture.store.clone());
    assert_eq!(verifier.repair(RepairMode::Write).unwrap().remaining, []);
}

fn retained() -> Vec<u64> {
    (10..20).collect()
}

#[track_caller]
fn assert_repaired(log: &Log) {
    assert!(log.recovery_problems().is_empty());
    assert_eq!(read_all(log), retained());
    // Only the snapshot at the start of the log knows this producer.
    append_batch(log, 0);
    assert_eq!(read_all(log), retained(), "the retry was appended");
}

#[test]
fn offline_repair_keeps_the_log_start_and_the_earlier_producers() {
    for policy in POLICIES {
        let fixture = without_segments(policy);
        repair_offline(&fixture);
        assert_repaired(&fixture.builder("/log").open().unwrap());
    }
}

/// Cuts the power at many points of a download, and passes the reopened log to `check` each time.
fn interrupt_download(mut fixture: Fixture, check: impl Fn(&Log)) {
    // The bucket stays the same in all attempts.
    let denied = StoreFault::Fail(ErrorKind::PermissionDenied);
    fixture.store.intercept(move |request| (request.method != StoreMethod::Get).then_some(denied));
    let disk = Arc::clone(&fixture.storage);
    for step in (0..).step_by(5) {
        println!("step {step}");
        fixture.storage = Arc::new(disk.snapshot());
        let log = fixture.builder("/log").open().unwrap();
        fixture.storage.crash_at(fixture.storage.operation_count() + step);
        fixture.run(&log, 1);
        let was_interrupted = fixture.storage.has_lost_power();
        fixture.storage = Arc::new(fixture.storage.crash(step));
        let log = fixture.builder("/log").open().unwrap();
        fixture.run(&log, 2);
        check(&log);
        if !was_interrupted {
            break;
        }
    }
}

#[track_caller]
fn assert_recognizes_all_retries(log: &Log) {
    for producer in 0..5 {
        append_batch(log, producer);
    }
    assert_eq!(read_all(log), retained());
}

#[test]
fn interrupted_download_keeps_the_log_start_and_the_earlier_producers() {
    for policy in POLICIES {
        println!("{policy:?}");
        interrupt_download(without_segments(policy), assert_repaired);
    }
}

#[test]
fn interrupted_download_restores_the_producers_of_deleted_batches() {
    for policy in POLICIES {
        for lost in [FIRST_SEGMENT, "events-0/"] {
            println!("{policy:?}, {lost}");
            let fixture = uploaded(policy);
            lose_files(&fixture.storage, &[lost]);
            interrupt_download(fixture, assert_recognizes_all_retries);
        }
    }
}

#[test]
fn bucket_restores_the_producers_of_evicted_batches() {
    for lost in ["events-0/", ".snapshot"] {
        let fixture = uploaded(CleanupPolicy::Delete);
        let log = fixture.builder("/log").open().unwrap();
        log.set_topic_config(TOPIC, tiered_topic()).unwrap();
        fixture.run(&log, 10);
        assert_eq!(log.partition((TOPIC, 0)).unwrap().local_log_start_offset(), Offset(20));
        log.close().unwrap();

        lose_files(&fixture.storage, &[lost]);
        for start in 0..2 {
            println!("{lost}, start {start}");
            let log = fixture.builder("/log").open().unwrap();
            fixture.run(&log, 2);
            assert_recognizes_all_retries(&log);
            log.close().unwrap();
        }
    }
}

#[test]
fn replicas_restore_the_first_batch_from_a_peer_or_from_the_bucket() {
    for (is_tiered, damaged_nodes) in [(false, 1..=1), (true, 1..=3)] {
        let store = Fixture::new().store;
        let cluster = TestCluster::builder(3).customize(move |_, builder| builder.object_store(store.clone())).start();
        let config = never_evicted(CleanupPolicy::Delete).remote_storage(is_tiered);
        cluster.create_topic(TOPIC, config.replication_factor(3));
        let replicate = || cluster.run_for(Duration::from_secs(1));
        fill(&cluster.log(cluster.leader(TOPIC, 0)), &[1, 2, 3].map(|node| cluster.log(node)), replicate);
        cluster.run_for(Duration::from_secs(2));
        for node in damaged_nodes.clone() {
            cluster.stop(node);
            lose_segments(&cluster.storage(node), &[FIRST_SEGMENT]);
        }
        for node in damaged_nodes.clone() {
            cluster.restart(node);
        }
        cluster.run_for(Duration::from_secs(20));
        assert_eq!(cluster.isr(TOPIC, 0).len(), 3);
        for node in damaged_nodes {
            assert!(cluster.storage(node).contents("/log/events-0/00000000000000000008.log").is_some());
            assert_eq!(read_all(&cluster.log(node)), retained(), "node {node}");
        }
    }
}

#[test]
fn download_takes_a_lost_log_start_from_the_manifest() {
    for policy in POLICIES {
        for lost in [&["events-0/", "log-start"][..], &["events-0/"]] {
            let fixture = uploaded(policy);
            lose_files(&fixture.storage, lost);
            repair_offline(&fixture);
            assert_eq!(read_all(&fixture.builder("/log").open().unwrap()), retained(), "{policy:?}, {lost:?}");
        }
    }
}

#[test]
fn download_restores_the_producers_of_deleted_batches() {
    for policy in POLICIES {
        for lost in [&[FIRST_SEGMENT][..], &["events-0/"], &["events-0/", "log-start"]] {
            let mut fixture = uploaded(policy);
            lose_files(&fixture.storage, lost);
            let log = fixture.builder("/log").open().unwrap();
            fixture.run(&log, 2);
            fixture.storage = Arc::new(fixture.storage.crash(0));

            println!("{policy:?}, {lost:?}");
            assert_recognizes_all_retries(&fixture.builder("/log").open().unwrap());
        }
    }
}

#[test]
fn transaction_ends_if_its_deleted_marker_is_lost() {
    for (is_tiered, damaged_nodes) in [(false, 1..=1), (true, 1..=3)] {
        let store = Fixture::new().store;
        let cluster = TestCluster::builder(3).customize(move |_, builder| builder.object_store(store.clone())).start();
        let config = never_evicted(CleanupPolicy::Delete).remote_storage(is_tiered);
        cluster.create_topic(TOPIC, config.replication_factor(3));
        delete_transaction(&cluster);
        for node in damaged_nodes.clone() {
            cluster.stop(node);
            // Only the snapshot at offset 1 remains, in which the transaction is open.
            let lost = ["00000000000000000001.log", "00000000000000000006.snapshot", "00000000000000000010.snapshot"];
            lose_segments(&cluster.storage(node), &lost);
        }
        for node in damaged_nodes.clone() {
            cluster.restart(node);
        }
        cluster.run_for(Duration::from_secs(10));
        for node in damaged_nodes {
            assert_eq!(cluster.log(node).raw_partition(TOPIC, 0).unwrap().last_stable_offset(), Offset(10));
        }
    }
}

/// Writes the segments 0..1, 1..6 and 6..10, with a transaction at offset 0 and its marker at offset 1. Then makes the
/// log start at offset 4.
fn delete_transaction(cluster: &TestCluster) {
    let roll = || {
        cluster.run_for(Duration::from_secs(1));
        for node in 1..=3 {
            cluster.log(node).raw_partition(TOPIC, 0).unwrap().roll().unwrap();
        }
    };
    let leader = cluster.log(cluster.leader(TOPIC, 0));
    let mut producer = leader.transactional_producer("orders").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(TOPIC, Record::new("0")).unwrap().wait().unwrap();
    roll();
    transaction.commit().unwrap();
    cluster.run_for(Duration::from_secs(1));
    append_batch(&leader, 10);
    roll();
    append_batch(&leader, 11);
    cluster.run_for(Duration::from_secs(1));
    leader.raw_partition(TOPIC, 0).unwrap().delete_records(Offset(4)).unwrap();
    leader.upload(TIMEOUT).unwrap();
    cluster.run_for(Duration::from_secs(2));
}

#[test]
fn backup_keeps_the_log_start() {
    for (config, local_start) in [(never_evicted(CleanupPolicy::Delete), 10), (tiered_topic(), 20)] {
        let fixture = Fixture::new();
        let log = fixture.open(config);
        fill(&log, std::slice::from_ref(&log), || {});
        fixture.run(&log, 10);
        let partition = log.partition((TOPIC, 0)).unwrap();
        assert_eq!(partition.local_log_start_offset(), Offset(local_start));
        // The later backups are incremental.
        for start in [10, 11, 18] {
            log.delete_records((TOPIC, 0), Offset(start)).unwrap();
            fixture.run(&log, 2);
            log.backup("/backup").unwrap();
            let storage = fixture.storage.snapshot();
            assert_eq!(Verifier::new("/backup").storage(storage.shared()).verify().unwrap().problems, []);
            let restored = fixture.builder("/backup").storage(storage.shared()).restore_backup_in_place().unwrap();
            assert_eq!(read_all(&restored), (start..20).collect::<Vec<_>>());
        }
    }
}
