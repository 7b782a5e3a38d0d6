//! Fails nodes in the middle of the exactly-once loop, with the default settings, and checks the transactions' leases.
//!
//! Each node has a transaction open, which blocks the node's own partition of the output. After an event:
//!
//! - If the node's process has ended or stays paused, the readers of its partition wait for at most [`MAX_WAIT`].
//! - A process that returns from a long pause cannot commit, and learns why.
//! - Every other transaction commits, although it has lasted for several leases.
//!
//! Node 0 has no replicas, and runs the readers.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::consumer::ConsumerTransaction;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Consumer, Error, Reader, Record, TopicConfig, TransactionalProducer};

use crate::plan::{Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::{Faults, TestCluster};

const INPUT: &str = "orders";
const OUTPUT: &str = "invoices";
const STATE_TOPIC: &str = "__transaction_state";
const DATA_NODES: [u32; 3] = [1, 2, 3];

const SECOND: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(20);
/// The time for which the transactions stay open after an event has begun.
const HANDLER_TIME: Duration = Duration::from_secs(25);

#[derive(Clone, Copy, Debug)]
enum Event {
    /// The node dies for good.
    Lose(u32),
    /// The node is killed, and returns after the downtime with another transactional id.
    Replace(u32, Duration),
    /// The node pauses for long enough to lose its leaderships, but not its leases.
    ShortPause(u32),
    LongPause(u32),
    PauseAll,
    /// The node is replaced, and the coordinator then restarts at this interval.
    KeepRestartingCoordinator(u32, Duration),
    /// One follower of the coordinator cannot report its progress, so that the coordinator commits nothing.
    StallCoordinator,
}

/// For a share of the seeds, runs a random event.
pub(crate) fn run(plan: Plan) {
    let rng = &mut Rng::seeded(plan.seed.rotate_left(28));
    if !rng.one_in(12) {
        return;
    }
    let cluster = start(plan.seed);
    if rng.one_in(2) {
        cluster.set_faults(Faults { drop_percent: 1, duplicate_percent: 10, max_delay_ms: 10 });
    }
    let node = rng.pick(&DATA_NODES);
    let event = match rng.below(8) {
        0 | 1 => Event::Lose(node),
        2 => Event::Replace(node, millis(rng.below(9_000))),
        3 => Event::ShortPause(node),
        4 => Event::LongPause(node),
        5 => Event::PauseAll,
        6 => Event::KeepRestartingCoordinator(node, millis(rng.between(4_000, 9_000))),
        _ => Event::StallCoordinator,
    };
    check(&cluster, millis(rng.below(5_000)), event);
}

#[test]
fn transaction_of_a_lost_node_ends_even_if_it_was_the_coordinator() {
    let cluster = start(10);
    check(&cluster, SECOND, Event::Lose(cluster.followers(STATE_TOPIC, 0)[0]));
    let cluster = start(11);
    check(&cluster, SECOND, Event::Lose(coordinator(&cluster)));
}

#[cfg(feature = "raft")]
#[test]
fn transaction_of_a_lost_controller_ends_even_if_it_was_the_coordinator() {
    use taffrail::NodeId;
    use taffrail::cluster::ReassignmentPlan;

    for is_coordinator in [false, true] {
        let cluster = start(12);
        let controller = cluster.controller();
        let mut replicas = DATA_NODES.map(NodeId);
        replicas.sort_by_key(|node| (node.0 == controller) != is_coordinator);
        let log = cluster.log(0);
        let plan = ReassignmentPlan::new().assign((STATE_TOPIC, 0), replicas);
        log.cluster().unwrap().reassign(&plan).unwrap();
        cluster.run_for(SECOND);
        log.cluster().unwrap().elect_preferred_leaders().unwrap();
        cluster.run_until("the coordinator has moved", || coordinator(&cluster) == replicas[0].0);
        check(&cluster, SECOND, Event::Lose(controller));
    }
}

#[test]
fn transaction_ends_if_the_replacement_has_another_id() {
    check(&start(1), SECOND, Event::Replace(1, SECOND));
}

#[test]
fn transaction_of_a_lost_process_ends_while_the_coordinator_keeps_changing() {
    check(&start(2), SECOND, Event::KeepRestartingCoordinator(1, 4 * SECOND));
}

#[test]
fn paused_process_cannot_commit_and_learns_why() {
    let cluster = start(3);
    check(&cluster, SECOND, Event::LongPause(coordinator(&cluster)));
}

#[test]
fn trouble_of_the_coordinator_aborts_no_transaction() {
    let cluster = start(4);
    check(&cluster, SECOND, Event::ShortPause(coordinator(&cluster)));
    check(&start(5), SECOND, Event::PauseAll);
    check(&start(6), SECOND, Event::StallCoordinator);
}

#[test]
fn raised_poll_interval_survives_a_failover_and_still_limits_the_transaction() {
    let cluster = start(7);
    let log = cluster.log(0);
    let mut consumer = log.consumer("billing").assign([(INPUT, 0)]).max_poll_interval(330 * SECOND).open().unwrap();
    let mut producer = log.transactional_producer("billing").open().unwrap();
    let transaction = consumer.begin_transaction(&mut producer).unwrap();
    transaction.send(OUTPUT, Record::new("forgotten").partition(0)).unwrap().wait().unwrap();
    cluster.kill(coordinator(&cluster));
    cluster.run_for(325 * SECOND);
    transaction.send(OUTPUT, Record::new("forgotten").partition(1)).unwrap().wait().unwrap();
    cluster.run_for(10 * SECOND);
    let error = transaction.commit().unwrap_err();
    assert!(matches!(error, Error::TransactionTimedOut { timeout, .. } if timeout == 330 * SECOND), "{error}");
}

/// Counts the frames in 20 s without producers, with 200 idle ones, during their transactions, and after the timeout.
#[test]
fn renewals_are_cheap() {
    const PRODUCERS: usize = 200;
    let cluster = start(8);
    let count_frames = |round_trip| {
        cluster.set_round_trip(round_trip);
        cluster.run_for(2 * SECOND);
        let before = cluster.frames_sent();
        cluster.run_for(20 * SECOND);
        let frames = cluster.frames_sent() - before;
        cluster.set_round_trip(millis(2));
        frames
    };
    let stored_end = || cluster.log(coordinator(&cluster)).raw_partition(STATE_TOPIC, 0).unwrap().log_end_offset();
    let background = count_frames(millis(2));
    let slow_background = count_frames(millis(60));
    let noise = background / 10;

    let open =
        |index| cluster.log(0).transactional_producer(format!("billing-{index}")).transaction_timeout(60 * SECOND);
    let mut producers: Vec<_> = (0..PRODUCERS).map(|index| open(index).open().unwrap()).collect();
    let idle = count_frames(millis(2));
    assert!(idle <= background + noise, "{idle} frames instead of {background}");

    let mut transactions = Vec::new();
    for producer in &mut producers {
        let transaction = producer.begin().unwrap();
        transaction.send(OUTPUT, Record::new("open")).unwrap().wait().unwrap();
        transactions.push(transaction);
    }
    let end = stored_end();
    let fast = count_frames(millis(2));
    let slow = count_frames(millis(60));
    // Each producer sends a request every 2 s, and gets a response.
    assert!(fast <= background + noise + 20 * PRODUCERS, "{fast} frames instead of {background}");
    // A late call can also cause a status query and its reply.
    assert!(slow <= slow_background + noise + 20 * PRODUCERS, "{slow} frames instead of {slow_background}");
    assert_eq!(stored_end(), end);

    cluster.run_for(20 * SECOND);
    let timed_out = count_frames(millis(2));
    assert!(timed_out <= background + noise, "{timed_out} frames instead of {background}");
}

fn start(seed: u64) -> TestCluster {
    let builder = TestCluster::builder(3).seed(seed).voters(if cfg!(feature = "raft") { 1..=3 } else { 0..=0 });
    let cluster = builder.config(|config| config.transaction_topic_partitions(1).offsets_topic_partitions(1)).start();
    for topic in [INPUT, OUTPUT] {
        cluster.create_topic(topic, TopicConfig::new().partitions(4));
    }
    // This creates the state topic.
    cluster.log(0).transactional_producer("first").open().unwrap();
    cluster
}

fn coordinator(cluster: &TestCluster) -> u32 {
    cluster.leader(STATE_TOPIC, 0)
}

/// Opens a transaction on each node, lets `event` happen after `delay`, and checks how the transactions end.
fn check(cluster: &TestCluster, delay: Duration, event: Event) {
    let mut workers: Vec<_> = (0..=3).map(|node| open_worker(cluster, node)).collect();
    cluster.run_until("each consumer has a partition", || {
        let mut is_balanced = true;
        for (consumer, _) in &mut workers {
            consumer.try_poll().unwrap();
            is_balanced &= consumer.assignment().len() == 1;
        }
        is_balanced
    });
    send_to_each_partition(cluster, INPUT, "placed");
    let mut transactions = BTreeMap::new();
    for (node, (consumer, producer)) in (0..).zip(&mut workers) {
        transactions.insert(node, begin(node, consumer, producer));
    }
    send_to_each_partition(cluster, OUTPUT, "later");
    cluster.run_for(delay);

    let mut readers = Readers::open(cluster, event);
    readers.run_event();
    for (node, transaction) in transactions {
        if !readers.stopped_at.contains_key(&node) {
            transaction.commit().unwrap_or_else(|error| panic!("node {node} cannot commit after {event:?}: {error}"));
        } else if matches!(event, Event::LongPause(_)) {
            let error = transaction.commit().unwrap_err();
            let is_explained =
                matches!(error, Error::TransactionTimedOut { .. }) && error.to_string().contains("lease");
            assert!(is_explained, "{error}");
        }
    }
    readers.run_for(3 * SECOND);
    for (node, values) in (0..).zip(&readers.values) {
        let expected = if readers.stopped_at.contains_key(&node) { &["later"][..] } else { &["placed", "later"] };
        assert_eq!(values, expected, "the output of node {node} after {event:?}");
    }
}

fn open_worker(cluster: &TestCluster, node: u32) -> (Consumer, TransactionalProducer) {
    let log = cluster.log(node);
    let consumer = log.consumer("billing").subscribe([INPUT]).open().unwrap();
    (consumer, log.transactional_producer(format!("billing-{node}")).open().unwrap())
}

/// Begins a transaction that has copied one record to the partition of `node`.
fn begin<'a>(
    node: u32,
    consumer: &'a mut Consumer,
    producer: &'a mut TransactionalProducer,
) -> ConsumerTransaction<'a> {
    let mut transaction = consumer.begin_transaction(producer).unwrap();
    let orders = transaction.poll(10 * SECOND).unwrap();
    assert_eq!(orders.len(), 1);
    for order in &orders {
        transaction.send(OUTPUT, Record::from(order).partition(node)).unwrap().wait().unwrap();
    }
    transaction
}

fn send_to_each_partition(cluster: &TestCluster, topic: &str, value: &str) {
    let producer = cluster.log(0).producer().open().unwrap();
    for partition in 0..=3 {
        producer.send(topic, Record::new(value).partition(partition)).unwrap().wait().unwrap();
    }
}

/// Reads the output during an event.
struct Readers<'a> {
    cluster: &'a TestCluster,
    event: Event,
    reader: Reader,
    /// What each partition has returned.
    values: [Vec<String>; 4],
    /// The nodes whose transactions must be aborted, and when their processes stopped running.
    stopped_at: BTreeMap<u32, MonotonicTime>,
}

impl<'a> Readers<'a> {
    fn open(cluster: &'a TestCluster, event: Event) -> Self {
        let reader = cluster.log(0).reader().topics([OUTPUT]).open().unwrap();
        Self { cluster, event, reader, values: Default::default(), stopped_at: BTreeMap::new() }
    }

    fn run_event(&mut self) {
        let cluster = self.cluster;
        let end = cluster.now().after(HANDLER_TIME);
        match self.event {
            Event::Lose(node) => self.kill(node),
            Event::Replace(node, downtime) => {
                self.kill(node);
                self.run_for(downtime);
                cluster.restart(node);
                cluster.log(node).transactional_producer("replacement").open().unwrap();
            }
            Event::ShortPause(node) => self.pause(node, 6 * SECOND),
            Event::LongPause(node) => {
                self.stopped_at.insert(node, cluster.now());
                self.pause(node, HANDLER_TIME);
            }
            Event::PauseAll => {
                cluster.clock().advance(60 * SECOND);
                self.run_for(HANDLER_TIME);
            }
            Event::KeepRestartingCoordinator(node, interval) => self.keep_restarting_coordinator(node, interval, end),
            Event::StallCoordinator => self.stall_coordinator(),
        }
        self.run_for(end.since(cluster.now()));
    }

    fn kill(&mut self, node: u32) {
        self.stopped_at.insert(node, self.cluster.now());
        self.cluster.kill(node);
    }

    fn pause(&mut self, node: u32, length: Duration) {
        self.cluster.pause(node);
        self.run_for(length);
        self.cluster.resume(node);
    }

    fn keep_restarting_coordinator(&mut self, lost_node: u32, interval: Duration, end: MonotonicTime) {
        self.kill(lost_node);
        self.cluster.restart(lost_node);
        while self.cluster.now() < end {
            self.run_for(interval);
            let node = coordinator(self.cluster);
            self.stopped_at.entry(node).or_insert_with(|| self.cluster.now());
            self.cluster.stop(node);
            self.cluster.restart(node);
        }
        self.run_for(interval);
    }

    fn stall_coordinator(&mut self) {
        let cluster = self.cluster;
        let leader = coordinator(cluster);
        let follower = cluster.followers(STATE_TOPIC, 0)[0];
        cluster.limit_bandwidth(leader, follower, Some(1));
        let mut producer = cluster.log(0).transactional_producer("waiting").open().unwrap();
        cluster.limit_bandwidth(leader, follower, None);
        producer.begin().unwrap().commit().unwrap();
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.cluster.now().after(duration);
        while self.cluster.now() < end {
            self.cluster.run_for(millis(100));
            for record in &self.reader.try_poll().unwrap() {
                self.values[record.partition() as usize].push(record.value_str().unwrap().to_owned());
            }
            for (node, stopped_at) in &self.stopped_at {
                let wait = self.cluster.now().since(*stopped_at);
                let is_blocked = self.values[*node as usize].is_empty();
                let event = self.event;
                assert!(
                    !is_blocked || wait <= MAX_WAIT,
                    "liveness: readers wait {wait:?} for node {node} in {event:?}"
                );
            }
        }
    }
}
