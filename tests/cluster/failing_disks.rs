//! Nodes whose disks stay read-only, dead or full.
//!
//! Node 0 is the controller and runs the clients. Nodes 1 to 3 hold the replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use taffrail::config::{DiskQuota, Durability, QuotaPolicy, Retention};
use taffrail::storage::{Fault, Operation, OperationKind};
use taffrail::types::IsolationLevel;
use taffrail::{Offset, Producer, Record, Result, TopicConfig};

use crate::support::broken_disk::BrokenDisk;
use crate::support::cluster::{TestCluster, TestClusterBuilder, active_nodes};
use crate::support::sample;

const TOPIC: &str = "t";
const OFFSETS: &str = "__consumer_offsets";
const TRANSACTIONS: &str = "__transaction_state";
const SECOND: Duration = Duration::from_secs(1);
/// The longest that writes may pause after a write has failed.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// More than a block, so that a record never fits on a full disk.
const RECORD_BYTES: usize = 5_000;

fn builder() -> TestClusterBuilder {
    TestCluster::builder(3)
        .config(|config| config.offsets_topic_partitions(1).transaction_topic_partitions(1))
        .customize(|_, builder| builder.disk_reserve_bytes(256 << 10))
}

fn topic() -> TopicConfig {
    TopicConfig::new().replication_factor(3).segment_bytes(20_000).retention(Retention::forever())
}

/// A cluster, and a producer that sends numbered records.
struct Fixture {
    producer: Producer,
    cluster: TestCluster,
    acknowledged: usize,
}

impl Fixture {
    fn new() -> Self {
        Self::with(builder(), topic())
    }

    /// Starts a cluster with one record.
    fn with(builder: TestClusterBuilder, topic: TopicConfig) -> Self {
        let cluster = builder.start();
        cluster.create_topic(TOPIC, topic);
        let producer = cluster.log(0).producer().delivery_timeout(40 * SECOND).open().unwrap();
        let mut fixture = Self { producer, cluster, acknowledged: 0 };
        fixture.send().unwrap();
        fixture
    }

    /// Returns the time that it took to have the record acknowledged.
    fn send(&mut self) -> Result<Duration> {
        let started = self.cluster.now();
        self.producer.send(TOPIC, Record::new(&value(self.acknowledged)))?.wait()?;
        self.acknowledged += 1;
        Ok(self.cluster.now().since(started))
    }

    /// Uses up the space that the active segments have preallocated, and returns the error of the next record.
    fn send_until_full(&mut self) -> taffrail::Error {
        (0..4).find_map(|_| self.send().err()).expect("the disks should be full")
    }

    /// Sends a record every second, and checks that none of them waits for long.
    #[track_caller]
    fn assert_writes_continue(&mut self, seconds: usize) {
        for _ in 0..seconds {
            let pause = self.send().unwrap();
            assert!(pause <= MAX_PAUSE, "writes paused for {pause:?}");
            self.cluster.run_for(SECOND);
        }
    }

    /// Checks that a reader gets every acknowledged record once.
    #[track_caller]
    fn assert_readable(&self) {
        let mut reader = self.cluster.log(0).reader().topics([TOPIC]).open().unwrap();
        reader.seek((TOPIC, 0), Offset::ZERO).unwrap();
        let mut values = Vec::new();
        while values.len() < self.acknowledged {
            let records = reader.poll(5 * SECOND).unwrap();
            assert!(!records.is_empty(), "only {} of {} records are readable", values.len(), self.acknowledged);
            values.extend(records.iter().map(|record| record.value_str().unwrap().to_owned()));
        }
        assert!(values.into_iter().eq((0..self.acknowledged).map(value)));
    }

    /// Repairs the disk of `node`, and checks that it rejoins the ISR with all records.
    #[track_caller]
    fn assert_rejoins(&self, node: u32) {
        BrokenDisk::repair(&self.cluster.storage(node));
        self.cluster.run_until("the node is in sync", || self.isr().contains(&node));
        assert!(self.cluster.values(node, TOPIC, 0).into_iter().eq((0..self.acknowledged).map(value)));
        assert_eq!(self.cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, []);
    }

    fn leader(&self) -> u32 {
        self.cluster.leader(TOPIC, 0)
    }

    fn isr(&self) -> Vec<u32> {
        self.cluster.isr(TOPIC, 0)
    }

    fn leader_epoch(&self) -> i32 {
        self.cluster.state(TOPIC, 0).leader_epoch.0
    }
}

fn value(number: usize) -> String {
    format!("{number:0RECORD_BYTES$}")
}

fn is_in(operation: &Operation, topic: &str) -> bool {
    operation.path.starts_with(format!("/log/{topic}-0"))
}

fn assert_replica_is_replaced(disk: BrokenDisk, select: fn(&Fixture) -> u32) {
    for durability in [Durability::Auto, Durability::Sync] {
        let mut fixture = Fixture::with(builder(), topic().durability(durability));
        let node = select(&fixture);
        disk.apply(&fixture.cluster.storage(node));
        fixture.assert_writes_continue(5);
        assert!(!fixture.isr().contains(&node));
        let epoch = fixture.leader_epoch();
        fixture.cluster.run_for(10 * SECOND);
        fixture.assert_readable();
        assert!(!fixture.isr().contains(&node));
        assert_eq!(fixture.leader_epoch(), epoch);
        fixture.assert_rejoins(node);
    }
}

#[test]
fn leader_with_a_read_only_disk_is_replaced() {
    assert_replica_is_replaced(BrokenDisk::ReadOnly, Fixture::leader);
}

#[test]
fn leader_with_a_dead_disk_is_replaced() {
    assert_replica_is_replaced(BrokenDisk::Dead, Fixture::leader);
}

#[test]
fn leader_with_a_full_disk_is_replaced() {
    assert_replica_is_replaced(BrokenDisk::Full, Fixture::leader);
}

#[test]
fn follower_with_a_broken_disk_leaves_the_isr_at_once() {
    for disk in sample(BrokenDisk::ALL) {
        assert_replica_is_replaced(disk, |fixture| fixture.cluster.followers(TOPIC, 0)[0]);
    }
}

#[test]
fn leader_that_cannot_roll_is_replaced_without_affecting_its_other_partitions() {
    let mut fixture = Fixture::new();
    fixture.cluster.create_topic("other", topic().partitions(3));
    let others = fixture.cluster.log(0).partition_states("other").unwrap();
    let leader = fixture.leader();
    fixture.cluster.storage(leader).fail_when(|operation| {
        (operation.kind == OperationKind::Create && is_in(operation, TOPIC)).then_some(Fault::PermissionDenied)
    });
    fixture.assert_writes_continue(8);
    assert!(!fixture.isr().contains(&leader));
    assert_eq!(fixture.cluster.log(0).partition_states("other").unwrap(), others);
    fixture.assert_rejoins(leader);
}

#[test]
fn replica_at_its_quota_is_replaced_until_retention_frees_space() {
    for limited in sample(1..=3) {
        let builder = builder().customize(move |id, builder| {
            if id == limited { builder.disk_quota(DiskQuota::new(1 << 20, QuotaPolicy::RejectWrites)) } else { builder }
        });
        let fixture = Fixture::with(builder, topic().segment_bytes(200_000));
        for _ in 0..12 {
            let started = fixture.cluster.now();
            fixture.producer.send(TOPIC, Record::new(&vec![0; 100_000])).unwrap().wait().unwrap();
            assert!(fixture.cluster.now().since(started) <= MAX_PAUSE);
        }
        fixture.cluster.run_for(3 * SECOND);
        assert!(!fixture.isr().contains(&limited));
        fixture.cluster.log(0).set_topic_config(TOPIC, topic().retention(Retention::forever().bytes(200_000))).unwrap();
        fixture.cluster.run_until("all replicas are in sync", || fixture.isr().len() == 3);
    }
}

#[test]
fn leadership_reaches_the_only_replica_with_room() {
    for index in 0..2 {
        let mut fixture = Fixture::with(builder(), topic().min_insync_replicas(1));
        let intact = fixture.cluster.followers(TOPIC, 0)[index];
        for node in (1..=3).filter(|node| *node != intact) {
            BrokenDisk::Full.apply(&fixture.cluster.storage(node));
        }
        fixture.assert_writes_continue(3);
        assert_eq!(fixture.isr(), [intact]);
    }
}

#[test]
fn leadership_settles_and_reads_and_retention_work_when_every_replica_is_full() {
    for min_isr in sample(1..=3) {
        // Without a reserve, a new leader cannot even store its leader epoch. It cannot commit either, and with `Sync`
        // it takes over before it has learned of the last commit.
        let cases = [(0, Durability::Auto), (256 << 10, Durability::Auto), (256 << 10, Durability::Sync)];
        for (reserve, durability) in sample(cases) {
            let builder = builder().customize(move |_, builder| builder.disk_reserve_bytes(reserve));
            let config = topic().min_insync_replicas(min_isr).durability(durability);
            let mut fixture = Fixture::with(builder, config.clone());
            fixture.assert_writes_continue(12);
            for node in 1..=3 {
                BrokenDisk::Full.apply(&fixture.cluster.storage(node));
            }
            let epoch = fixture.leader_epoch();
            let error = fixture.send_until_full();
            assert!(error.is_disk_full(), "{error}");
            // Each replica leads at most once, until it has used up its preallocated space.
            assert!(fixture.leader_epoch() <= epoch + 3, "{:?}", fixture.cluster.state(TOPIC, 0));
            assert_eq!(fixture.isr().len(), min_isr as usize);
            fixture.assert_readable();

            let config = config.retention(Retention::forever().bytes(10_000));
            fixture.cluster.log(0).set_topic_config(TOPIC, config).unwrap();
            fixture.send().unwrap();
            fixture.cluster.run_until("all replicas are in sync", || fixture.isr().len() == 3);
            assert_eq!(fixture.cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, []);
        }
    }
}

#[test]
fn full_leader_hands_over_once_another_replica_has_room_again() {
    let mut fixture = Fixture::new();
    for node in 1..=3 {
        BrokenDisk::Full.apply(&fixture.cluster.storage(node));
    }
    fixture.send_until_full();
    let leader = fixture.leader();
    for node in fixture.cluster.followers(TOPIC, 0) {
        BrokenDisk::repair(&fixture.cluster.storage(node));
    }
    fixture.send().unwrap();
    assert_ne!(fixture.leader(), leader);
    fixture.assert_readable();
}

#[test]
fn full_replica_rejoins_if_the_isr_is_too_small_without_it() {
    let mut fixture = Fixture::new();
    let full = fixture.leader();
    for node in 1..=3 {
        BrokenDisk::Full.apply(&fixture.cluster.storage(node));
    }
    fixture.send_until_full();
    assert!(!fixture.isr().contains(&full));
    fixture.cluster.stop(fixture.leader());
    fixture.cluster.run_for(2 * SECOND);
    assert!(fixture.isr().contains(&full));
    fixture.assert_readable();
}

#[test]
fn replica_that_keeps_failing_rejoins_less_and_less_often() {
    let mut fixture = Fixture::new();
    let follower = fixture.cluster.followers(TOPIC, 0)[0];
    let is_armed = Arc::new(AtomicBool::new(false));
    let should_fail = Arc::clone(&is_armed);
    fixture.cluster.storage(follower).fail_when(move |operation| {
        let is_append = operation.kind == OperationKind::Write && operation.range.clone().count() >= RECORD_BYTES;
        (is_append && should_fail.swap(false, Ordering::Relaxed)).then_some(Fault::NoSpace)
    });
    let mut absences = Vec::new();
    for _ in 0..4 {
        is_armed.store(true, Ordering::Relaxed);
        let started = fixture.cluster.now();
        fixture.send().unwrap();
        fixture.cluster.run_until("the follower leaves", || !fixture.isr().contains(&follower));
        fixture.cluster.run_until("the follower rejoins", || fixture.isr().contains(&follower));
        absences.push(fixture.cluster.now().since(started));
    }
    assert!(absences.is_sorted() && absences[3] > 4 * absences[0], "{absences:?}");
}

#[test]
fn idle_leader_is_replaced_once_a_read_fails() {
    let fixture = Fixture::new();
    let leader = fixture.leader();
    fixture.cluster.run_for(10 * SECOND);
    BrokenDisk::Dead.apply(&fixture.cluster.storage(leader));
    let mut reader = fixture.cluster.log(0).reader().topics([TOPIC]).open().unwrap();
    reader.seek((TOPIC, 0), Offset::ZERO).unwrap();
    // The poll only has to make the leader read from its dead disk, and may fail.
    let _ = reader.poll(SECOND);
    fixture.cluster.run_for(SECOND);
    assert_ne!(fixture.leader(), leader);
    fixture.assert_readable();
    fixture.assert_rejoins(leader);
}

#[test]
fn node_is_fenced_once_a_checkpoint_fails() {
    let mut fixture = Fixture::new();
    let leader = fixture.leader();
    fixture.send().unwrap();
    fixture.cluster.log(leader).partition((TOPIC, 0)).unwrap().sync().unwrap();
    BrokenDisk::ReadOnly.apply(&fixture.cluster.storage(leader));
    fixture.cluster.run_until("the node is fenced", || !active_nodes(&fixture.cluster.log(0)).contains(&leader));
    assert_ne!(fixture.leader(), leader);
    // The node's own clients keep working.
    let log = fixture.cluster.log(leader);
    log.create_topic("new", TopicConfig::new().replication_factor(2)).unwrap();
    log.producer().open().unwrap().send("new", Record::new("a")).unwrap().wait().unwrap();
    fixture.assert_rejoins(leader);
}

#[test]
fn new_topic_works_although_one_node_cannot_create_replicas() {
    for disk in BrokenDisk::ALL {
        let fixture = Fixture::new();
        disk.apply(&fixture.cluster.storage(1));
        let started = fixture.cluster.now();
        fixture.cluster.log(0).create_topic("new", topic().partitions(3)).unwrap();
        for partition in 0..3 {
            fixture.producer.send("new", Record::new("a").partition(partition)).unwrap().wait().unwrap();
        }
        assert!(fixture.cluster.now().since(started) <= MAX_PAUSE, "{disk:?}");
        BrokenDisk::repair(&fixture.cluster.storage(1));
        let description = || fixture.cluster.log(0).cluster().unwrap().describe().unwrap();
        fixture.cluster.run_until("all replicas are in sync", || description().under_replicated.is_empty());
        assert_eq!(description().possible_loss, []);
    }
}

#[test]
fn transactions_and_offset_commits_continue_when_a_coordinator_cannot_write() {
    for internal_topic in [OFFSETS, TRANSACTIONS] {
        for fault in sample([Fault::PermissionDenied, Fault::Io, Fault::NoSpace]) {
            let cluster = builder().start();
            cluster.create_topic(TOPIC, topic());
            let log = cluster.log(0);
            let mut producer = log.transactional_producer("id").open().unwrap();
            let mut consumer = log.consumer("group").assign([(TOPIC, 0)]).open().unwrap();
            consumer.commit_offsets([((TOPIC, 0), Offset::ZERO)]).unwrap();
            let coordinator = cluster.leader(internal_topic, 0);
            cluster.storage(coordinator).fail_when(move |operation| {
                (operation.kind == OperationKind::Write && is_in(operation, internal_topic)).then_some(fault)
            });

            let started = cluster.now();
            let transaction = producer.begin().unwrap();
            transaction.send(TOPIC, Record::new("a")).unwrap();
            transaction.commit().unwrap();
            consumer.commit_offsets([((TOPIC, 0), Offset(1))]).unwrap();
            assert!(cluster.now().since(started) <= MAX_PAUSE, "{internal_topic} with {fault:?}");
            assert_ne!(cluster.leader(internal_topic, 0), coordinator);
            let mut reader =
                log.reader().topics([TOPIC]).isolation_level(IsolationLevel::ReadCommitted).open().unwrap();
            reader.seek((TOPIC, 0), Offset::ZERO).unwrap();
            assert_eq!(reader.poll(SECOND).unwrap().iter().count(), 1);
        }
    }
}

#[test]
fn replica_whose_setup_fails_is_retried_with_pauses() {
    const MAX_FAILURES: usize = 300;
    for failing_path in ["/log", "/log/t-0", "/log/recovery-point-offset-checkpoint.tmp"] {
        let cluster = TestCluster::builder(3).interleave_workers(false).start();
        let failures = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&failures);
        cluster.storage(1).fail_when(move |operation| {
            if operation.path.as_os_str() != failing_path {
                return None;
            }
            // The fault must end, because no time passes during a busy loop.
            let count = counter.fetch_add(1, Ordering::Relaxed);
            (count < MAX_FAILURES).then_some(Fault::NoSpace)
        });
        cluster.log(0).create_topic(TOPIC, TopicConfig::new()).unwrap();
        cluster.run_for(2 * SECOND);
        let count = failures.load(Ordering::Relaxed);
        assert!((1..MAX_FAILURES).contains(&count), "{failing_path} was used {count} times");

        cluster.storage(1).clear_faults();
        cluster.run_until("the replica is in sync", || cluster.isr(TOPIC, 0).len() == 3);
    }
}
