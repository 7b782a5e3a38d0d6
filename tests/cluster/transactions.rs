//! Transactions whose producer, coordinator and partitions are on different nodes.
//!
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.
//!
//! `cluster.block(from, to)` drops the messages that one node sends to another, until `cluster.heal()`.

use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::config::ClusterConfig;
use taffrail::partition::{Partition, ReadOptions};
use taffrail::producer::{Transaction, TransactionalProducer};
use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::{IsolationLevel, ProducerEpoch};
use taffrail::{Error, Offset, Record, TopicConfig};

use crate::support::cluster::{Faults, TestCluster};

const STATE_TOPIC: &str = "__transaction_state";
const TOPIC: &str = "orders";
const SECOND: Duration = Duration::from_secs(1);

/// Three data nodes, each of which leads one partition of [`TOPIC`].
struct Fixture {
    cluster: TestCluster,
    /// The node of the transaction coordinator.
    coordinator: u32,
    /// A partition that the coordinator does not lead.
    remote_partition: u32,
    /// The leader of `remote_partition`.
    leader: u32,
    /// The remaining data node.
    third_node: u32,
}

/// Returns a cluster, and a producer on the node without replicas.
fn start() -> (Fixture, TransactionalProducer) {
    start_with(|config| config)
}

fn start_with(change: impl FnOnce(ClusterConfig) -> ClusterConfig) -> (Fixture, TransactionalProducer) {
    let cluster = TestCluster::builder(3)
        .config(|config| change(config.transaction_topic_partitions(1).offsets_topic_partitions(1)))
        .start();
    cluster.create_topic(TOPIC, topic_config());
    let producer = open(&cluster, 0);
    let coordinator = cluster.leader(STATE_TOPIC, 0);
    let remote_partition = (0..3).find(|index| cluster.leader(TOPIC, *index) != coordinator).unwrap();
    let leader = cluster.leader(TOPIC, remote_partition);
    // The ids of the three data nodes add up to 6, so subtracting two of them gives the third.
    (Fixture { cluster, coordinator, remote_partition, leader, third_node: 6 - coordinator - leader }, producer)
}

fn topic_config() -> TopicConfig {
    TopicConfig::new().partitions(3).replication_factor(3)
}

fn open(cluster: &TestCluster, node: u32) -> TransactionalProducer {
    cluster.log(node).transactional_producer("billing").open().unwrap()
}

/// Begins a transaction that has written `value` to every partition.
fn begin<'p>(producer: &'p mut TransactionalProducer, value: &str) -> Transaction<'p> {
    let transaction = producer.begin().unwrap();
    send(&transaction, value);
    transaction
}

fn send(transaction: &Transaction<'_>, value: &str) {
    for index in 0..3 {
        transaction.send(TOPIC, Record::new(value).partition(index)).unwrap().wait().unwrap();
    }
}

impl Fixture {
    fn leader_log(&self, topic: &str, index: u32) -> Partition {
        self.cluster.log(self.cluster.leader(topic, index)).raw_partition(topic, index).unwrap()
    }

    /// Returns the log end offset of [`STATE_TOPIC`], which advances when a transaction completes.
    fn state_topic_end(&self) -> Offset {
        self.leader_log(STATE_TOPIC, 0).log_end_offset()
    }

    /// Returns whether the last stable offset of a partition has reached its log end offset, so that no transaction is
    /// open in it.
    fn is_stable(&self, topic: &str, index: u32) -> bool {
        let log = self.leader_log(topic, index);
        log.last_stable_offset() == log.log_end_offset()
    }

    /// Returns the committed values of a partition. Panics if a transaction is open in that partition.
    #[track_caller]
    fn committed(&self, topic: &str, index: u32) -> Vec<String> {
        assert!(self.is_stable(topic, index), "a transaction is open in {topic}-{index}");
        let log = self.leader_log(topic, index);
        let mut offset = Offset(0);
        let mut values = Vec::new();
        while offset < log.log_end_offset() {
            let fetched =
                log.try_read(offset, ReadOptions::new().isolation_level(IsolationLevel::ReadCommitted)).unwrap();
            values.extend(fetched.iter().map(|record| record.value_str().unwrap().to_owned()));
            offset = fetched.next_offset();
        }
        values
    }

    /// Gives the markers time to arrive, and asserts that the committed values of every partition are `expected`.
    #[track_caller]
    fn assert_committed(&self, expected: &[&str]) {
        self.cluster.run_for(3 * SECOND);
        for index in 0..3 {
            assert_eq!(self.committed(TOPIC, index), expected, "partition {index}");
        }
    }

    /// Appends an abort marker to `remote_partition`, as another coordinator would. The marker's producer epoch is that
    /// of `transaction` plus `epochs_ahead`.
    fn append_marker(&self, transaction: &Transaction<'_>, epochs_ahead: i16, coordinator_epoch: i32) {
        let (producer_id, epoch) = transaction.identity();
        let marker = EndTxnMarker::new(
            TransactionResult::Aborted,
            producer_id,
            ProducerEpoch(epoch.0 + epochs_ahead),
            coordinator_epoch,
            self.cluster.clock().wall(),
        );
        let leader_log = self.leader_log(TOPIC, self.remote_partition);
        // The append is deliberately not awaited.
        let _ = leader_log.append_marker(&marker, TransactionVersion::V2).unwrap();
    }

    fn replace_coordinator(&self) {
        let old = self.cluster.leader(STATE_TOPIC, 0);
        self.cluster.kill(old);
        self.cluster.wait_for_new_leader(STATE_TOPIC, 0, old);
    }
}

#[track_caller]
fn assert_outcome_unknown(result: &taffrail::Result<()>) {
    assert!(matches!(result, Err(Error::CommitOutcomeUnknown { .. })), "{result:?}");
}

#[test]
fn producers_on_every_node_commit_and_abort() {
    let (fixture, _) = start();
    for node in 0..=3 {
        let mut producer = open(&fixture.cluster, node);
        begin(&mut producer, "aborted").abort().unwrap();
        let transaction = begin(&mut producer, "dropped");
        drop(transaction);
        begin(&mut producer, &node.to_string()).commit().unwrap();
    }
    fixture.assert_committed(&["0", "1", "2", "3"]);
}

#[test]
fn consecutive_transactions_do_not_wait_for_a_backoff() {
    let (Fixture { cluster, .. }, mut producer) = start();
    let started = cluster.now();
    for _ in 0..10 {
        begin(&mut producer, "a").commit().unwrap();
    }
    assert!(cluster.now().since(started) < 9 * cluster.config().get_retry_backoff());
}

#[test]
fn markers_reach_partitions_that_the_coordinator_does_not_store() {
    let (fixture, mut producer) = start();
    fixture.cluster.log(0).delete_topic(TOPIC).unwrap();
    fixture.cluster.create_topic(TOPIC, topic_config().replication_factor(1));
    begin(&mut producer, "a").commit().unwrap();
    fixture.assert_committed(&["a"]);
}

#[test]
fn marker_waits_for_a_leaderless_partition_unless_its_topic_is_deleted() {
    for deletes_topic in [false, true] {
        let (fixture, mut producer) = start();
        let cluster = &fixture.cluster;
        cluster.log(0).delete_topic(TOPIC).unwrap();
        cluster.create_topic(TOPIC, topic_config().replication_factor(1));
        let transaction = begin(&mut producer, "a");
        cluster.stop(fixture.leader);
        transaction.commit().unwrap();
        let end_when_prepared = fixture.state_topic_end();
        cluster.run_for(5 * SECOND);
        assert_eq!(fixture.state_topic_end(), end_when_prepared);
        if deletes_topic {
            cluster.log(0).delete_topic(TOPIC).unwrap();
        } else {
            cluster.restart(fixture.leader);
        }
        cluster.run_until("the transaction completes", || fixture.state_topic_end() > end_when_prepared);
        if !deletes_topic {
            fixture.assert_committed(&["a"]);
        }
    }
}

#[test]
fn coordinator_does_not_add_a_topic_that_it_does_not_know() {
    let (fixture, _) = start();
    let cluster = &fixture.cluster;
    let mut producer =
        cluster.log(fixture.leader).transactional_producer("billing").delivery_timeout(3 * SECOND).open().unwrap();
    cluster.block(0, fixture.coordinator);
    cluster.create_topic("new", topic_config().replication_factor(1));
    let index = (0..3).find(|index| cluster.leader("new", *index) == fixture.leader).unwrap();
    let before = fixture.state_topic_end();
    let transaction = producer.begin().unwrap();
    transaction.send("new", Record::new("a").partition(index)).unwrap().wait().unwrap_err();
    assert_eq!(fixture.state_topic_end(), before);
    assert_eq!(fixture.leader_log("new", index).log_end_offset(), Offset(0));
}

#[test]
fn stalled_high_watermark_blocks_the_commit_and_its_markers() {
    // The long session keeps the silent follower in the ISR.
    let (fixture, mut producer) = start_with(|config| config.api_timeout(5 * SECOND).session_timeout(30 * SECOND));
    let transaction = begin(&mut producer, "a");
    fixture.cluster.block(fixture.third_node, fixture.coordinator);
    assert_outcome_unknown(&transaction.commit());
    assert!((0..3).all(|index| fixture.leader_log(TOPIC, index).log_end_offset() == Offset(1)));
    fixture.cluster.heal();
    begin(&mut producer, "b").commit().unwrap();
    fixture.assert_committed(&["a", "b"]);
}

/// The first marker request times out. Its retries then find an uncommitted marker in the log: either the marker that
/// the first request wrote, or a marker with a newer producer epoch. Here, "uncommitted" means that the high watermark
/// has not passed the marker.
#[test]
fn uncommitted_marker_does_not_complete_the_transaction() {
    for has_newer_epoch in [false, true] {
        // The long session keeps the silent follower in the ISR.
        let (fixture, mut producer) =
            start_with(|config| config.request_timeout(2 * SECOND).session_timeout(30 * SECOND));
        let transaction = producer.begin().unwrap();
        transaction.send(TOPIC, Record::new("a").partition(fixture.remote_partition)).unwrap().wait().unwrap();
        fixture.cluster.block(fixture.leader, fixture.third_node);
        if has_newer_epoch {
            fixture.append_marker(&transaction, 2, 0);
        }
        transaction.abort().unwrap();
        let end_when_prepared = fixture.state_topic_end();
        fixture.cluster.run_for(7 * SECOND);
        assert_eq!(fixture.leader_log(TOPIC, fixture.remote_partition).log_end_offset(), Offset(2));
        assert_eq!(fixture.state_topic_end(), end_when_prepared);
        fixture.cluster.heal();
        fixture.cluster.run_until("the transaction completes", || fixture.state_topic_end() > end_when_prepared);
    }
}

#[test]
fn fenced_coordinator_leaves_the_transaction_to_its_successor() {
    let (fixture, mut producer) = start();
    let transaction = producer.begin().unwrap();
    fixture.append_marker(&transaction, 0, fixture.cluster.state(STATE_TOPIC, 0).leader_epoch.0 + 1);
    send(&transaction, "a");
    transaction.commit().unwrap();
    let end_when_prepared = fixture.state_topic_end();
    fixture.cluster.run_for(5 * SECOND);
    assert!(!fixture.is_stable(TOPIC, fixture.remote_partition));
    assert_eq!(fixture.state_topic_end(), end_when_prepared);
    fixture.replace_coordinator();
    fixture.assert_committed(&["a"]);
}

#[test]
fn restarted_nodes_keep_transactions_of_other_coordinators_open() {
    let (fixture, mut producer) = start();
    let transaction = begin(&mut producer, "a");
    for node in 1..=3 {
        fixture.cluster.restart(node);
        fixture.cluster.run_for(5 * SECOND);
    }
    assert!((0..3).all(|index| !fixture.is_stable(TOPIC, index)));
    transaction.commit().unwrap();
    fixture.assert_committed(&["a"]);
}

#[test]
fn new_coordinator_sends_the_markers_of_a_prepared_transaction() {
    let (fixture, mut producer) = start_with(|config| config.api_timeout(5 * SECOND));
    let transaction = begin(&mut producer, "a");
    // The followers replicate the decision to commit, but their next fetches never reach the coordinator. It therefore
    // cannot tell that the decision is replicated, and sends no markers.
    fixture.cluster.run_for(SECOND / 10);
    fixture.cluster.block(fixture.leader, fixture.coordinator);
    fixture.cluster.block(fixture.third_node, fixture.coordinator);
    assert_outcome_unknown(&transaction.commit());
    assert!((0..3).all(|index| !fixture.is_stable(TOPIC, index)));
    fixture.replace_coordinator();
    fixture.assert_committed(&["a"]);
    begin(&mut producer, "b").commit().unwrap();
    fixture.assert_committed(&["a", "b"]);
}

#[test]
fn commit_with_a_lost_response_succeeds_at_the_next_coordinator() {
    let (fixture, mut producer) = start();
    let transaction = begin(&mut producer, "a");
    fixture.cluster.block(fixture.coordinator, 0);
    transaction.commit().unwrap();
    assert_ne!(fixture.cluster.leader(STATE_TOPIC, 0), fixture.coordinator);
    begin(&mut producer, "b").commit().unwrap();
    fixture.assert_committed(&["a", "b"]);
}

/// The producer cannot know whether its first attempt committed before the new producer fenced it.
#[test]
fn commit_that_is_fenced_on_a_retry_has_an_unknown_outcome() {
    let (fixture, mut producer) = start();
    let transaction = begin(&mut producer, "a");
    open(&fixture.cluster, fixture.leader);
    fixture.cluster.block(fixture.coordinator, 0);
    let result = transaction.commit();
    assert_outcome_unknown(&result);
    let message = result.unwrap_err().to_string();
    assert!(message.contains("close this producer") && !message.contains("retry"), "{message}");
    assert!(matches!(producer.begin(), Err(Error::ProducerFenced { .. })));
}

#[test]
fn transaction_continues_after_a_leader_or_coordinator_fails() {
    for kills_coordinator in [false, true] {
        let (fixture, mut producer) = start();
        let transaction = begin(&mut producer, "a");
        fixture.cluster.power_loss(if kills_coordinator { fixture.coordinator } else { fixture.leader });
        send(&transaction, "b");
        transaction.commit().unwrap();
        fixture.assert_committed(&["a", "b"]);
    }
}

#[test]
fn marker_reaches_the_new_leader_after_a_failover() {
    let (fixture, mut producer) = start();
    let transaction = begin(&mut producer, "a");
    fixture.cluster.block(fixture.leader, fixture.third_node);
    transaction.commit().unwrap();
    fixture.cluster.kill(fixture.leader);
    fixture.cluster.wait_for_new_leader(TOPIC, fixture.remote_partition, fixture.leader);
    fixture.assert_committed(&["a"]);
    begin(&mut producer, "b").commit().unwrap();
}

#[test]
fn producer_on_another_node_fences_the_old_one() {
    let (fixture, mut old) = start();
    let transaction = begin(&mut old, "old");
    let mut new = open(&fixture.cluster, fixture.leader);
    transaction.send(TOPIC, Record::new("late")).unwrap().wait().unwrap_err();
    let result = transaction.commit();
    assert!(matches!(result, Err(Error::ProducerFenced { .. })), "{result:?}");
    assert!(matches!(old.begin(), Err(Error::ProducerFenced { .. })));
    begin(&mut new, "new").commit().unwrap();
    fixture.assert_committed(&["new"]);
}

#[test]
fn transaction_times_out_at_the_same_or_the_next_coordinator() {
    for fails_over in [false, true] {
        let (fixture, _) = start();
        let cluster = &fixture.cluster;
        let mut producer =
            cluster.log(0).transactional_producer("billing").transaction_timeout(15 * SECOND).open().unwrap();
        let just_before_timeout = cluster.now().after(14 * SECOND);
        let transaction = begin(&mut producer, "a");
        if fails_over {
            fixture.replace_coordinator();
        }
        cluster.run_for(just_before_timeout.since(cluster.now()));
        assert!(!fixture.is_stable(TOPIC, 0));
        fixture.assert_committed(&[]);
        let result = transaction.commit();
        assert!(matches!(result, Err(Error::TransactionTimedOut { .. })), "{result:?}");
        begin(&mut producer, "b").commit().unwrap();
        fixture.assert_committed(&["b"]);
    }
}

#[test]
fn dropping_a_transaction_does_not_wait_for_the_coordinator() {
    let (fixture, mut producer) = start();
    let transaction = begin(&mut producer, "a");
    fixture.cluster.kill(fixture.coordinator);
    let before = fixture.cluster.now();
    drop(transaction);
    assert_eq!(fixture.cluster.now(), before);
    fixture.cluster.wait_for_new_leader(STATE_TOPIC, 0, fixture.coordinator);
    fixture.assert_committed(&[]);
    begin(&mut producer, "b").commit().unwrap();
    fixture.assert_committed(&["b"]);
}

#[test]
fn closing_the_log_finishes_the_abort_of_a_dropped_transaction() {
    let (fixture, mut producer) = start();
    let transaction = begin(&mut producer, "a");
    drop(transaction);
    fixture.cluster.stop(0);
    fixture.assert_committed(&[]);
}

/// A fenced producer sends offsets. The partition of `__consumer_offsets` has never seen that producer and cannot tell
/// that its epoch is old, so only the transaction coordinator can reject the commit.
#[test]
fn late_offset_commit_leaves_no_hanging_transaction() {
    let (fixture, mut producer) = start();
    begin(&mut producer, "input").commit().unwrap();
    let mut consumer = fixture.cluster.log(0).consumer("group").subscribe([TOPIC]).open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    assert!(!transaction.poll(10 * SECOND).unwrap().is_empty());
    send(&transaction, "output");
    open(&fixture.cluster, 1);
    let result = transaction.commit();
    assert!(matches!(result, Err(Error::ProducerFenced { .. })), "{result:?}");
    fixture.assert_committed(&["input"]);
    assert!(fixture.is_stable("__consumer_offsets", 0));
}

#[test]
fn consume_transform_produce_is_exactly_once_over_a_lossy_network() {
    let (fixture, mut producer) = start();
    let cluster = &fixture.cluster;
    let log = fixture.cluster.log(0);
    cluster.create_topic("input", TopicConfig::new().replication_factor(3));
    cluster.set_faults(Faults::LOSSY);
    let source = log.producer().open().unwrap();
    let values: Vec<_> = (0..10).map(|value| value.to_string()).collect();
    for (round, value) in values.iter().enumerate() {
        source.send("input", Record::new(value)).unwrap().wait().unwrap();
        // Each consumer resumes from the offsets of the last committed transaction.
        let mut consumer = log.consumer("group").subscribe(["input"]).open().unwrap();
        let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
        for record in &transaction.poll(60 * SECOND).unwrap() {
            send(&transaction, record.value_str().unwrap());
        }
        // The second poll sends the offsets of the first.
        for record in &transaction.poll(Duration::ZERO).unwrap() {
            send(&transaction, record.value_str().unwrap());
        }
        match round {
            3 => cluster.restart(cluster.leader(STATE_TOPIC, 0)),
            6 => cluster.kill(cluster.leader("__consumer_offsets", 0)),
            _ => {}
        }
        if round % 3 != 1 {
            transaction.commit().unwrap();
        }
    }
    cluster.set_faults(Faults::NONE);
    fixture.assert_committed(&values.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(log.describe_group("group").unwrap().offsets[0].committed.offset, Offset(10));
}

#[test]
fn offsets_are_committed_after_a_rebalance_has_advanced_the_member_epoch() {
    let (Fixture { cluster, .. }, mut producer) = start();
    cluster.create_topic("other", topic_config());
    begin(&mut producer, "a").commit().unwrap();
    let subscribe = |topic| cluster.log(0).consumer("g").subscribe([topic]).open().unwrap();
    let mut consumer = subscribe(TOPIC);
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    assert!(!transaction.poll(30 * SECOND).unwrap().is_empty());

    let mut other = subscribe("other");
    for _ in 0..10 {
        other.try_poll().unwrap();
        cluster.run_for(SECOND);
    }
    transaction.commit().unwrap();
    cluster.run_for(SECOND);
    assert!(cluster.log(0).describe_group("g").unwrap().offsets.iter().any(|entry| entry.committed.offset.0 > 0));
}
