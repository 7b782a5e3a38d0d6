//! The disk quota of a standalone log, which limits the size of the data that the log stores. It is unrelated to
//! Kafka's client quotas.
//!
//! `Disk::in_memory(n)` simulates a disk of `n` MiB. `send(log, topic, count)` writes `count` records of 60 kB, and
//! `disk.maintain(log)` runs retention.

use taffrail::config::{CleanupPolicy, DiskQuota, QuotaPolicy};
use taffrail::{Error, Log, Offset, Record, TopicConfig};

use super::disk::{Disk, MIB, RECORD_BYTES, commit, send, send_until_full};

const QUOTA: u64 = 8 * MIB;

fn open(disk: &Disk, policy: QuotaPolicy) -> Log {
    let log = disk.builder().disk_quota(DiskQuota::new(QUOTA, policy)).open().unwrap();
    for topic in ["a", "b"] {
        log.ensure_topic(topic, TopicConfig::new()).unwrap();
    }
    log
}

#[test]
fn writes_are_rejected_until_records_are_deleted() {
    let disk = Disk::in_memory(32);
    let fill = |log: &Log, topic| {
        send_until_full(log, topic);
        assert!(QUOTA - log.stats().unwrap().bytes < RECORD_BYTES as u64 + 100);
    };
    fill(&open(&disk, QuotaPolicy::RejectWrites), "a");
    let log = open(&disk, QuotaPolicy::RejectWrites);
    disk.maintain(&log);
    let error = send(&log, "b", 1).unwrap_err();
    assert!(error.to_string().contains("disk quota of 8388608 bytes"), "{error}");
    log.delete_records(("a", 0), Offset(40)).unwrap();
    send(&log, "b", 20).unwrap();
    fill(&log, "b");
    log.delete_topic("a").unwrap();
    fill(&log, "b");
}

#[test]
fn offsets_and_transactions_can_be_committed_at_the_quota() {
    let disk = Disk::in_memory(32);
    let log = disk.builder().disk_quota(DiskQuota::new(2_000, QuotaPolicy::RejectWrites)).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("value")).unwrap().wait().unwrap();
    while log.stats().unwrap().bytes <= 2_000 {
        commit(&log, "t", 0).unwrap();
    }
    transaction.commit().unwrap();
    disk.maintain(&log);
    assert_eq!(log.partition(("t", 0)).unwrap().last_stable_offset(), Offset(2));
}

#[test]
fn oldest_segments_of_any_topic_are_deleted_first() {
    let disk = Disk::in_memory(32);
    let log = open(&disk, QuotaPolicy::DeleteOldest);
    for topic in ["b", "a"] {
        send(&log, topic, 100).unwrap();
        disk.maintain(&log);
    }
    assert!((QUOTA - MIB..=QUOTA).contains(&log.stats().unwrap().bytes));
    assert_eq!(log.partition(("a", 0)).unwrap().log_start_offset(), Offset(0));
}

#[test]
fn writes_are_rejected_while_nothing_can_be_deleted() {
    let disk = Disk::in_memory(32);
    let log = open(&disk, QuotaPolicy::DeleteOldest);
    let compacted = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact);
    log.set_topic_config("b", compacted).unwrap();
    send(&log, "b", 1).unwrap();
    let pin = log.partition(("a", 0)).unwrap().pin(Offset(0)).unwrap();
    send(&log, "a", 150).unwrap();
    disk.maintain(&log);
    assert!(send(&log, "a", 1).unwrap_err().is_disk_full());
    drop(pin);
    disk.maintain(&log);
    send(&log, "a", 50).unwrap();
    assert_eq!(log.partition(("b", 0)).unwrap().log_start_offset(), Offset(0));
}

#[test]
fn zero_quota_is_rejected() {
    let result = Disk::in_memory(32).builder().disk_quota(DiskQuota::new(0, QuotaPolicy::DeleteOldest)).open();
    assert!(matches!(result, Err(Error::InvalidConfig { setting: "disk_quota", .. })), "{result:?}");
}
