//! A segment can leave a full disk only once its transactions have ended, which takes space for their markers.

use std::sync::Arc;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::config::Durability;
use taffrail::config::{DiskQuota, QuotaPolicy, TieringConfig};
use taffrail::storage::{Fault, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::{CleanupPolicy, Log, Offset, Record, Result, TopicConfig};

use crate::fixture::{Fixture, TOPIC, append};
use crate::support::cluster::TestCluster;

const RESERVE_BYTES: u64 = 1 << 20;
const LARGE: &[u8] = &[7; 50_000];

fn send(log: &Log) -> Result<()> {
    log.producer().open()?.send(TOPIC, Record::new(LARGE).key("key"))?.wait().map(drop)
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Timeout,
    TimeoutAfterOffsetCommits,
    Restart,
}

/// Fills the disk during a transaction. That must end, and after `free_space`, writes must resume.
fn assert_writes_resume(config: &TopicConfig, free_space: fn(&Log)) {
    for ending in [Ending::Timeout, Ending::TimeoutAfterOffsetCommits, Ending::Restart] {
        let open = |fixture: &Fixture| {
            fixture.builder("/log").tiering(TieringConfig::new()).disk_reserve_bytes(RESERVE_BYTES).open().unwrap()
        };
        let mut fixture = Fixture::new();
        let mut log = open(&fixture);
        log.create_topic(TOPIC, config.clone()).unwrap();
        log.reset_group_offsets("group", TOPIC, OffsetResetTarget::Earliest).unwrap();
        for _ in 0..40 {
            send(&log).unwrap();
        }
        let mut producer =
            log.transactional_producer("id").transaction_timeout(Duration::from_secs(60)).open().unwrap();
        let transaction = producer.begin().unwrap();
        let send_small = || transaction.send(TOPIC, Record::new("").key("key"))?.wait();
        send_small().unwrap();
        fixture.run(&log, 3);
        fixture.storage.set_capacity(Some(fixture.storage.used_bytes()));
        while send(&log).is_ok() {}
        while send_small().is_ok() {}
        // Dropping it would wait for the marker.
        std::mem::forget(transaction);
        match ending {
            Ending::Timeout => {}
            Ending::TimeoutAfterOffsetCommits => {
                let commit = |id| log.reset_group_offsets(&format!("{id:02000}"), TOPIC, OffsetResetTarget::Earliest);
                assert!((0..10_000).any(|id| commit(id).is_err()));
            }
            Ending::Restart => {
                fixture.storage = Arc::new(fixture.storage.kill());
                fixture.storage.set_capacity(Some(fixture.storage.used_bytes()));
                log = open(&fixture);
            }
        }
        std::mem::forget(producer);
        fixture.run(&log, 80);
        let partition = log.partition((TOPIC, 0)).unwrap();
        let errors = log.background_errors();
        assert_eq!(partition.last_stable_offset(), partition.high_watermark(), "{ending:?}: {errors:?}");
        free_space(&log);
        fixture.run(&log, 3);
        send(&log).unwrap_or_else(|error| panic!("{ending:?}: {error}"));
    }
}

#[test]
fn transaction_ends_on_a_full_disk_and_its_segment_is_evicted() {
    assert_writes_resume(&TopicConfig::new().remote_storage(true), |_| {});
}

#[test]
fn transaction_ends_on_a_full_disk_without_tiering() {
    let delete_records = |log: &Log| {
        log.delete_records((TOPIC, 0), log.high_watermark((TOPIC, 0)).unwrap()).unwrap();
    };
    assert_writes_resume(&TopicConfig::new(), delete_records);
    assert_writes_resume(&TopicConfig::new().cleanup_policy(CleanupPolicy::CompactAndDelete), delete_records);
    assert_writes_resume(&TopicConfig::new(), |log| {
        log.set_topic_config(TOPIC, TopicConfig::new().set("retention.bytes", "0").unwrap()).unwrap();
    });
}

#[test]
fn transactions_continue_at_the_disk_quota() {
    let fixture = Fixture::new();
    let quota = DiskQuota::new(1 << 20, QuotaPolicy::RejectWrites);
    let log = fixture.builder("/log").tiering(TieringConfig::new()).disk_quota(quota).open().unwrap();
    log.create_topic(TOPIC, TopicConfig::new().remote_storage(true)).unwrap();
    let mut producer = log.transactional_producer("id").transaction_timeout(Duration::from_secs(60)).open().unwrap();
    let transaction = producer.begin().unwrap();
    let send_large = || transaction.send(TOPIC, Record::new(LARGE))?.wait();
    while send_large().is_ok() {}
    transaction.abort().unwrap();
    fixture.run(&log, 5);
    send(&log).unwrap();
}

#[test]
fn full_followers_copy_the_rest_of_an_open_transaction() {
    let store = Fixture::new().store;
    let cluster = TestCluster::builder(3)
        .customize(move |_, builder| builder.object_store(Arc::clone(&store) as _).disk_reserve_bytes(1 << 20))
        .start();
    // With syncs, the followers would have preallocated the space.
    cluster.create_topic(
        TOPIC,
        TopicConfig::new().durability(Durability::Auto).remote_storage(true).replication_factor(3),
    );
    let log = cluster.log(0);
    for _ in 0..40 {
        send(&log).unwrap();
    }
    let mut producer = log.transactional_producer("id").transaction_timeout(Duration::from_secs(60)).open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(TOPIC, Record::new(LARGE)).unwrap().wait().unwrap();
    let leader = cluster.leader(TOPIC, 0);
    for node in 1..=3 {
        let free_bytes = if node == leader { 400_000 } else { 0 };
        cluster.storage(node).set_capacity(Some(cluster.storage(node).used_bytes() + free_bytes));
    }
    let _pending = transaction.send(TOPIC, Record::new(&LARGE.repeat(6))).unwrap();
    std::mem::forget(transaction);
    std::mem::forget(producer);
    cluster.run_for(Duration::from_secs(80));
    for node in cluster.followers(TOPIC, 0) {
        let replica = cluster.log(node).raw_partition(TOPIC, 0).unwrap();
        assert!(replica.local_log_start_offset().0 > 40, "{:?}", replica.stats());
    }
    send(&log).unwrap();
}

#[test]
fn small_appends_do_not_keep_a_large_segment_on_a_full_disk() {
    let fixture = Fixture::new();
    let log = fixture.builder("/log").tiering(TieringConfig::new()).disk_reserve_bytes(RESERVE_BYTES).open().unwrap();
    log.create_topic(TOPIC, TopicConfig::new().remote_storage(true)).unwrap();
    for _ in 0..40 {
        send(&log).unwrap();
    }
    fixture.storage.set_capacity(Some(fixture.storage.used_bytes() + 100_000));
    let producer = log.producer().open().unwrap();
    let huge = LARGE.repeat(18);
    let send_value = |value: &[u8]| producer.send(TOPIC, Record::new(value))?.wait();
    while send_value(&huge).is_ok() {}
    for _ in 0..100 {
        send_value(&[]).unwrap();
        if send_value(&huge).is_ok() {
            return;
        }
        fixture.clock.advance(Duration::from_millis(250));
        log.tick();
    }
    panic!("large appends did not resume");
}

#[test]
fn tier_that_is_replaced_on_a_full_disk_keeps_the_log_start() {
    let mut fixture = Fixture::new();
    let config = TopicConfig::new().remote_storage(true).set("remote.log.delete.on.disable", "true").unwrap();
    let log = fixture.open(config.clone());
    append(&log, 0..3);
    log.delete_records((TOPIC, 0), Offset(1)).unwrap();
    fixture.run(&log, 3);
    fixture.storage.fail_when(|operation| {
        let needs_space = operation.kind == OperationKind::Create && operation.path.starts_with("/log/events-0");
        needs_space.then_some(Fault::NoSpace)
    });
    for is_enabled in [false, true] {
        log.set_topic_config(TOPIC, config.clone().remote_storage(is_enabled)).unwrap();
        fixture.run(&log, 3);
    }
    fixture.storage = Arc::new(fixture.storage.kill());
    let log = fixture.open(config);
    assert_eq!(log.partition((TOPIC, 0)).unwrap().log_start_offset(), Offset(1));
}
