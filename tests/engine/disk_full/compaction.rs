//! Compaction frees space before the log rejects a write or deletes records.
//!
//! `send(log, topic, count)` writes `count` records of 60 kB, all with the same key.

use std::sync::Arc;
use std::time::Duration;

use taffrail::config::{CleanupPolicy, DiskQuota, QuotaPolicy};
use taffrail::producer::TransactionalProducer;
use taffrail::{Log, Offset, ReadOptions, Record, TopicConfig};

use super::disk::{Disk, MIB, commit, send, send_until_full};
use crate::support::cluster::TestCluster;
use crate::support::{sample, wait_until};

const POLICIES: [QuotaPolicy; 2] = [QuotaPolicy::RejectWrites, QuotaPolicy::DeleteOldest];
/// A quota that about 100 transaction markers fill.
const SMALL_QUOTA: u64 = 8_000;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn compacted() -> TopicConfig {
    TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)
}

/// Opens a log whose topic `user` starts with one record, which must never be deleted.
fn open(disk: &Disk, max_bytes: u64, policy: QuotaPolicy) -> Log {
    let log = disk.builder().disk_quota(DiskQuota::new(max_bytes, policy)).open().unwrap();
    log.ensure_topic("user", TopicConfig::new()).unwrap();
    append(&log, "user", "first");
    log
}

#[track_caller]
fn append(log: &Log, topic: &str, value: &str) {
    log.producer().open().unwrap().send(topic, Record::new(value).key("k")).unwrap().wait().unwrap();
}

#[track_caller]
fn assert_within_quota(disk: &Disk, log: &Log, max_bytes: u64) {
    disk.maintain(log);
    assert!(log.stats().unwrap().bytes <= max_bytes);
    assert_eq!(log.partition(("user", 0)).unwrap().log_start_offset(), Offset(0));
}

/// Writes `value` to the only key of the topic `state` in a transaction. The value `aborted` is not committed.
#[track_caller]
fn write_in_transaction(producer: &mut TransactionalProducer, value: &str) {
    let transaction = producer.begin().unwrap();
    transaction.send("state", Record::new(value).key("k")).unwrap().wait().unwrap();
    if value == "aborted" {
        transaction.abort().unwrap();
    } else {
        transaction.commit().unwrap();
    }
}

/// Returns the committed records of the topic `state`, with `None` for a tombstone.
fn state_values(log: &Log) -> Vec<Option<String>> {
    let partition = log.partition(("state", 0)).unwrap();
    let mut values = Vec::new();
    let mut offset = partition.log_start_offset();
    while offset < partition.log_end_offset() {
        let data = partition.read(offset, ReadOptions::new()).unwrap();
        values.extend(data.records().map(|record| record.value_str().map(str::to_owned)));
        offset = data.next_offset();
    }
    values
}

#[test]
fn commit_per_record_does_not_fill_the_quota() {
    for policy in sample(POLICIES) {
        let disk = Disk::in_memory(32);
        let log = open(&disk, MIB, policy);
        log.create_topic("wide", TopicConfig::new().partitions(40)).unwrap();
        // Each commit takes about 2 kB.
        for count in 1..=1_200 {
            append(&log, "user", "v");
            commit(&log, "wide", 0).unwrap();
            if count % 600 == 0 {
                assert_within_quota(&disk, &log, MIB);
            }
        }
    }
}

#[test]
fn ten_compacted_topics_of_one_key_do_not_fill_the_quota() {
    let value = "x".repeat(10_000);
    let topics: Vec<_> = (0..10).map(|index| format!("state{index}")).collect();
    for policy in sample(POLICIES) {
        let disk = Disk::in_memory(64);
        let log = open(&disk, 16 * MIB, policy);
        for topic in &topics {
            log.create_topic(topic, compacted()).unwrap();
        }
        for topic in topics.iter().cycle().take(2_000) {
            append(&log, topic, &value);
        }
        assert_within_quota(&disk, &log, 16 * MIB);
        for topic in &topics {
            append(&log, topic, &value);
        }
    }
}

#[test]
fn log_that_is_opened_above_its_quota_compacts_and_continues() {
    for policy in POLICIES {
        let disk = Disk::in_memory(32);
        let log = open(&disk, 8 * MIB, policy);
        log.create_topic("state", compacted()).unwrap();
        send(&log, "state", 15).unwrap();
        log.close().unwrap();
        let log = open(&disk, MIB / 2, policy);
        assert_within_quota(&disk, &log, MIB / 2);
        send(&log, "state", 5).unwrap();
    }
}

#[test]
fn transaction_state_does_not_fill_the_quota() {
    for policy in sample(POLICIES) {
        let disk = Disk::in_memory(32);
        let log = open(&disk, 100_000, policy);
        let mut producer = log.transactional_producer("i".repeat(200)).open().unwrap();
        for _ in 0..250 {
            let transaction = producer.begin().unwrap();
            transaction.send("user", Record::new("v")).unwrap();
            transaction.commit().unwrap();
        }
        assert_within_quota(&disk, &log, 100_000);
    }
}

#[test]
fn markers_of_committed_and_aborted_transactions_do_not_fill_the_quota() {
    for policy in sample(POLICIES) {
        let disk = Disk::in_memory(32);
        let log = open(&disk, SMALL_QUOTA, policy);
        log.create_topic("state", compacted()).unwrap();
        let mut producer = log.transactional_producer("id").open().unwrap();
        for _ in 0..3 {
            for _ in 0..30 {
                write_in_transaction(&mut producer, "committed");
                write_in_transaction(&mut producer, "aborted");
            }
            assert_within_quota(&disk, &log, SMALL_QUOTA);
        }
        write_in_transaction(&mut producer, "last");
        write_in_transaction(&mut producer, "aborted");
        log.close().unwrap();
        let log = open(&disk, SMALL_QUOTA, policy);
        let values = state_values(&log);
        assert_eq!(values.last(), Some(&Some("last".to_owned())));
        assert!(!values.contains(&Some("aborted".to_owned())));
    }
}

#[test]
fn transactional_offset_commits_do_not_fill_the_quota() {
    for policy in sample(POLICIES) {
        let disk = Disk::in_memory(32);
        let log = open(&disk, SMALL_QUOTA, policy);
        let mut writer = log.producer().linger(DAY).delivery_timeout(2 * DAY).open().unwrap();
        for _ in 0..149 {
            let _ = writer.send("user", Record::new("v")).unwrap();
        }
        writer.flush().unwrap();
        let mut consumer = log.consumer("g").subscribe(["user"]).max_poll_records(1).open().unwrap();
        let mut producer = log.transactional_producer("id").open().unwrap();
        for _ in 0..150 {
            let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
            assert!(!transaction.poll(Duration::ZERO).unwrap().is_empty());
            transaction.commit().unwrap();
        }
        consumer.close().unwrap();
        assert_within_quota(&disk, &log, SMALL_QUOTA);
        log.close().unwrap();
        let log = open(&disk, SMALL_QUOTA, policy);
        let mut consumer = log.consumer("g").subscribe(["user"]).open().unwrap();
        let records = consumer.poll(Duration::ZERO).unwrap();
        assert_eq!(records.iter().next().unwrap().offset(), Offset(150));
    }
}

#[test]
fn markers_that_were_compacted_before_a_restart_do_not_fill_the_quota() {
    for policy in POLICIES {
        let disk = Disk::in_memory(32);
        let log = open(&disk, MIB, policy);
        log.create_topic("state", compacted()).unwrap();
        let mut producer = log.transactional_producer("id").open().unwrap();
        for _ in 0..120 {
            write_in_transaction(&mut producer, "committed");
        }
        log.partition(("state", 0)).unwrap().roll().unwrap();
        for _ in 0..2 {
            log.compact(("state", 0)).unwrap();
        }
        log.close().unwrap();
        let log = open(&disk, SMALL_QUOTA, policy);
        assert_within_quota(&disk, &log, SMALL_QUOTA);
        assert_eq!(state_values(&log), [Some("committed".to_owned())]);
    }
}

#[test]
fn tombstones_of_deleted_groups_do_not_fill_the_quota() {
    for policy in sample(POLICIES) {
        let disk = Disk::in_memory(32);
        let log = open(&disk, SMALL_QUOTA, policy);
        let groups: Vec<_> = (0..30).map(|index| format!("{index:0200}")).collect();
        for group in &groups {
            log.reset_group_offsets(group, "user", taffrail::admin::OffsetResetTarget::Offset(Offset(0))).unwrap();
            log.delete_group(group).unwrap();
        }
        assert_within_quota(&disk, &log, SMALL_QUOTA);
        log.close().unwrap();
        let log = open(&disk, SMALL_QUOTA, policy);
        assert!(log.list_groups().unwrap().is_empty());
    }
}

#[test]
fn tombstones_of_a_topic_fill_the_quota_only_until_they_expire() {
    let disk = Disk::in_memory(32);
    let log = open(&disk, SMALL_QUOTA, QuotaPolicy::RejectWrites);
    log.create_topic("state", compacted().delete_retention(DAY)).unwrap();
    let producer = log.producer().open().unwrap();
    for index in 0..6 {
        producer.send("state", Record::tombstone(&format!("{index:01000}"))).unwrap().wait().unwrap();
    }
    let value = "x".repeat(3_000);
    for _ in 0..2 {
        let error = producer.send("user", Record::new(&value)).unwrap().wait().unwrap_err();
        assert!(error.is_disk_full(), "{error}");
        disk.maintain(&log);
    }
    assert_eq!(state_values(&log).len(), 6);
    disk.clock.advance(2 * DAY);
    disk.maintain(&log);
    append(&log, "user", &value);
}

#[test]
fn last_batches_of_producers_fill_the_quota_only_until_the_producers_expire() {
    let disk = Disk::in_memory(32);
    let log = open(&disk, SMALL_QUOTA, QuotaPolicy::RejectWrites);
    log.create_topic("state", compacted()).unwrap();
    for _ in 0..100 {
        let producer = log.producer().idempotent(true).open().unwrap();
        producer.send("state", Record::new("v").key("k")).unwrap().wait().unwrap();
    }
    let value = "x".repeat(3_000);
    let error = log.producer().open().unwrap().send("user", Record::new(&value)).unwrap().wait().unwrap_err();
    assert!(error.is_disk_full(), "{error}");
    disk.maintain(&log);
    disk.clock.advance(2 * DAY);
    disk.maintain(&log);
    append(&log, "user", &value);
}

#[test]
fn markers_do_not_fill_the_quota_of_any_node_of_a_cluster() {
    let quota = DiskQuota::new(SMALL_QUOTA, QuotaPolicy::DeleteOldest);
    let cluster = TestCluster::builder(3).customize(move |_, builder| builder.disk_quota(quota)).start();
    cluster.create_topic("user", TopicConfig::new().replication_factor(3));
    cluster.create_topic("state", compacted().replication_factor(3));
    append(&cluster.log(0), "user", "first");
    let mut producer = cluster.log(0).transactional_producer("id").open().unwrap();
    for _ in 0..3 {
        for _ in 0..40 {
            write_in_transaction(&mut producer, "committed");
        }
        cluster.run_for(Duration::from_secs(3));
    }
    for node in 1..=3 {
        assert!(cluster.log(node).stats().unwrap().bytes <= SMALL_QUOTA);
        assert_eq!(cluster.values(node, "user", 0), ["first"]);
    }
}

#[test]
fn records_are_not_deleted_while_compaction_waits_for_a_short_transaction() {
    let disk = Disk::in_memory(32);
    let log = open(&disk, MIB, QuotaPolicy::DeleteOldest);
    log.create_topic("state", compacted().segment_bytes(8 << 20)).unwrap();
    send(&log, "state", 20).unwrap();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("state", Record::new("v").key("k")).unwrap().wait().unwrap();
    disk.maintain(&log);
    transaction.commit().unwrap();
    assert_within_quota(&disk, &log, MIB);
}

#[test]
fn partition_that_cannot_be_compacted_is_rolled_only_once() {
    let disk = Disk::in_memory(32);
    let log = open(&disk, MIB, QuotaPolicy::RejectWrites);
    log.create_topic("state", compacted()).unwrap();
    let partition = log.partition(("state", 0)).unwrap();
    log.set_topic_config("state", compacted().min_compaction_lag(Duration::from_secs(3600))).unwrap();
    send_until_full(&log, "state");
    for _ in 0..5 {
        append(&log, "state", "small");
        send_until_full(&log, "state");
        disk.maintain(&log);
    }
    assert!(partition.stats().segments <= 2);
    disk.clock.advance(Duration::from_secs(7200));
    send(&log, "state", 5).unwrap();
}

#[test]
fn small_update_frees_the_space_of_a_large_record() {
    let disk = Disk::in_memory(32);
    let log = open(&disk, MIB, QuotaPolicy::RejectWrites);
    log.create_topic("state", compacted()).unwrap();
    append(&log, "state", &"x".repeat(1_000_000));
    send_until_full(&log, "user");
    append(&log, "state", "small");
    // The disk may still be full.
    let _ = send(&log, "user", 1);
    disk.maintain(&log);
    send(&log, "user", 10).unwrap();
}

#[test]
fn compacted_topic_does_not_fill_the_disk() {
    let disk = Disk::in_memory(12);
    let log = disk.open();
    log.create_topic("state", compacted()).unwrap();
    send(&log, "state", 300).unwrap();
}

#[test]
fn commits_do_not_use_up_the_reserve_of_a_full_disk() {
    let disk = Disk::in_memory(16);
    let log = disk.builder().disk_reserve_bytes(MIB).open().unwrap();
    log.create_topic("wide", TopicConfig::new().partitions(40)).unwrap();
    commit(&log, "wide", 0).unwrap();
    disk.fill(0);
    for _ in 0..8 {
        for _ in 0..100 {
            commit(&log, "wide", 0).unwrap();
        }
        disk.maintain(&log);
    }
}

#[test]
fn every_node_of_a_cluster_compacts_to_stay_within_its_quota() {
    for policy in sample(POLICIES) {
        let quota = DiskQuota::new(MIB / 2, policy);
        let cluster = TestCluster::builder(3).customize(move |_, builder| builder.disk_quota(quota)).start();
        cluster.create_topic("user", TopicConfig::new().replication_factor(3));
        cluster.create_topic("state", compacted().replication_factor(3));
        append(&cluster.log(0), "user", "first");
        for _ in 0..3 {
            send(&cluster.log(0), "state", 10).unwrap();
            cluster.run_for(Duration::from_secs(3));
        }
        cluster.run_until("all replicas are in sync", || cluster.isr("state", 0).len() == 3);
        for node in 1..=3 {
            assert!(cluster.log(node).stats().unwrap().bytes <= MIB / 2);
            assert_eq!(cluster.values(node, "user", 0), ["first"]);
        }
    }
}

#[test]
fn concurrent_writers_never_reach_the_quota_with_background_threads() {
    let value = "x".repeat(10_000);
    for policy in sample(POLICIES) {
        let disk = Disk::in_memory(256);
        let builder = Log::builder(disk.path("log")).storage(Arc::clone(&disk.storage));
        let log = builder.disk_quota(DiskQuota::new(MIB, policy)).open().unwrap();
        log.create_topic("user", TopicConfig::new()).unwrap();
        append(&log, "user", "first");
        std::thread::scope(|scope| {
            for topic in ["a", "b", "c"] {
                log.create_topic(topic, compacted()).unwrap();
                let log = &log;
                let value = &value;
                scope.spawn(move || {
                    for _ in 0..400 {
                        append(log, topic, value);
                    }
                });
            }
        });
        wait_until("the log is within its quota", || log.stats().unwrap().bytes <= MIB);
        assert_eq!(log.partition(("user", 0)).unwrap().log_start_offset(), Offset(0));
        assert!(log.background_errors().is_empty());
    }
}
