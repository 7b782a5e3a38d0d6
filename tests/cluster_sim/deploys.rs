//! Deploys, crashes and restarts a service that has the default settings, and checks how long its partitions go unread.
//!
//! Each of three nodes runs one consumer of a group. Node 0 never fails, and keeps writing to all partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::cluster::Readiness;
use taffrail::consumer::{ListenerResult, RebalanceContext, RebalanceListener};
use taffrail::{Consumer, Producer, Record, TopicConfig, TopicPartition};

use crate::plan::{Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::TestCluster;

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const PARTITIONS: u32 = 12;
const NODES: [u32; 3] = [1, 2, 3];

const POLL_INTERVAL: Duration = millis(50);
const SEND_INTERVAL: Duration = millis(500);
/// The longest that a partition may go unread in a healthy cluster, including during a rebalance.
const MAX_GAP: Duration = millis(2_500);
/// Every partition must be read this soon after a restarted node is ready, if that node has proof of the earlier stop.
const AFTER_READY: Duration = Duration::from_secs(5);
/// Every partition must be read this soon after a crash, whatever becomes of the node.
const AFTER_CRASH: Duration = Duration::from_secs(20);
/// A process that is cut off soon after a heartbeat keeps reading for at least this long.
const MIN_LEASE: Duration = Duration::from_secs(8);

/// For a share of the seeds, runs two random events.
pub(crate) fn run(plan: Plan) {
    let rng = &mut Rng::seeded(plan.seed.rotate_left(24));
    if !rng.one_in(12) {
        return;
    }
    let mut service = Service::start(plan.seed);
    for _ in 0..2 {
        let node = rng.pick(&NODES);
        let stop = rng.pick(&[Stop::Kill, Stop::Close, Stop::CloseAndMove, Stop::Copy]);
        let downtime = millis(rng.pick(&[0, 1_000, 4_000]));
        match rng.below(8) {
            0..4 => service.restart(&[node], stop, downtime),
            4 => service.restart(&NODES, stop, downtime),
            5 => service.lose(node),
            6 => service.pause(node),
            _ => service.return_unheard(node, rng.pick(&[1, 2])),
        }
    }
}

#[test]
fn restart_after_a_crash_releases_the_partitions() {
    Service::start(1).restart(&[1], Stop::Kill, millis(1_000));
}

#[test]
fn rolling_deploy_without_a_close_releases_the_partitions() {
    let mut service = Service::start(2);
    for node in NODES {
        service.restart(&[node], Stop::Kill, Duration::ZERO);
    }
}

#[test]
fn restart_of_all_nodes_releases_the_partitions() {
    let mut service = Service::start(3);
    for stop in [Stop::Close, Stop::CloseAndMove, Stop::Kill] {
        service.restart(&NODES, stop, millis(1_000));
    }
}

#[test]
fn restart_on_a_copy_waits_for_the_old_process() {
    Service::start(4).restart(&[1], Stop::Copy, Duration::ZERO);
}

#[test]
fn partitions_of_a_lost_node_move_even_if_it_was_the_coordinator() {
    let mut service = Service::start(5);
    service.lose(service.coordinator());
}

#[test]
fn partitions_of_a_lost_consumer_move_while_the_coordinator_keeps_changing() {
    let mut service = Service::start(9);
    service.deadline = service.cluster.now().after(AFTER_CRASH);
    service.stop(1, Stop::Copy);
    service.start_node(1);
    for _ in 0..6 {
        service.run_for(Duration::from_secs(4));
        let coordinator = service.coordinator();
        service.stop(coordinator, Stop::Close);
        service.start_node(coordinator);
    }
}

#[cfg(feature = "raft")]
#[test]
fn election_of_the_controller_causes_no_rebalance() {
    let mut service = Service::start(6);
    let controller = service.cluster.controller();
    service.pause(controller);
    assert_ne!(service.cluster.controller(), controller);
}

#[test]
fn consumer_takes_no_partitions_that_it_cannot_read() {
    // The node cannot join at all if the peer is the controller or the coordinator. So keep the controller on node 0,
    // and try each pair.
    let mut service = Service::with_voters(7, 0..=0);
    for node in NODES {
        for distance in [1, 2] {
            service.return_unheard(node, distance);
        }
    }
}

#[test]
fn member_that_receives_nothing_loses_its_partitions() {
    let mut service = Service::start(8);
    let deaf = NODES.into_iter().find(|node| *node != service.coordinator()).unwrap();
    for from in 0..=3 {
        service.cluster.block(from, deaf);
    }
    service.deadline = service.cluster.now().after(AFTER_CRASH);
    service.run_for(AFTER_CRASH + MAX_GAP);
}

/// How a process ends, and what its successor finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    Kill,
    Close,
    /// The successor runs on a copy of the closed directory, as on another machine.
    CloseAndMove,
    /// The successor runs on a copy of the open directory. For all that the cluster knows, the process keeps running.
    Copy,
}

struct Service {
    /// The consumers of the nodes that are running, and not paused.
    consumers: BTreeMap<u32, Consumer>,
    producer: Producer,
    cluster: TestCluster,
    next_send: MonotonicTime,
    /// When each partition last returned a record.
    last_read: [MonotonicTime; PARTITIONS as usize],
    /// The time until which the latest event may keep partitions from being read.
    deadline: MonotonicTime,
    /// The time until which a process that may still be running could read each partition.
    leases: BTreeMap<u32, MonotonicTime>,
    /// The number of consumers that have been opened.
    starts: u32,
}

impl Service {
    fn start(seed: u64) -> Self {
        Self::with_voters(seed, if cfg!(feature = "raft") { 1..=3 } else { 0..=0 })
    }

    fn with_voters(seed: u64, voters: RangeInclusive<u32>) -> Self {
        let builder = TestCluster::builder(3).seed(seed).voters(voters);
        let cluster = builder.config(|config| config.offsets_topic_partitions(1)).start();
        cluster.create_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS));
        let now = cluster.now();
        let mut service = Self {
            consumers: BTreeMap::new(),
            producer: cluster.log(0).producer().open().unwrap(),
            cluster,
            next_send: now,
            last_read: [now; PARTITIONS as usize],
            deadline: now.after(AFTER_READY),
            leases: BTreeMap::new(),
            starts: 0,
        };
        for node in NODES {
            service.open_consumer(node);
        }
        service.settle();
        service
    }

    /// Stops `nodes` one after another, and starts them again after `downtime`.
    fn restart(&mut self, nodes: &[u32], stop: Stop, downtime: Duration) {
        self.deadline = MonotonicTime(u64::MAX);
        for &node in nodes {
            self.stop(node, stop);
        }
        self.run_for(downtime);
        for &node in nodes {
            self.start_node(node);
        }
        self.run_until("the nodes are ready", |service| nodes.iter().all(|node| service.is_ready(*node)));
        self.deadline = self.cluster.now().after(if stop == Stop::Copy { AFTER_CRASH } else { AFTER_READY });
        self.settle();
    }

    /// Kills a node, which returns only after the others have taken over.
    fn lose(&mut self, node: u32) {
        self.deadline = self.cluster.now().after(AFTER_CRASH);
        self.stop(node, Stop::Copy);
        self.settle();
        self.start_node(node);
        self.settle();
    }

    /// Pauses a node for long enough to replace its leaders, and the controller if it runs there.
    fn pause(&mut self, node: u32) {
        let epoch = self.cluster.log(0).describe_group(GROUP).unwrap().epoch;
        self.deadline = self.cluster.now().after(AFTER_CRASH);
        let consumer = self.consumers.remove(&node).unwrap();
        self.cluster.pause(node);
        self.run_for(Duration::from_secs(6));
        self.cluster.resume(node);
        self.consumers.insert(node, consumer);
        self.settle();
        // The pause has used up part of the member's session, and `MIN_LEASE` assumes that it has been renewed.
        self.run_for(MAX_GAP);
        assert_eq!(self.cluster.log(0).describe_group(GROUP).unwrap().epoch, epoch, "the group has rebalanced");
    }

    /// Restarts a node at a new address. The node that is `distance` after it keeps answering to the old address.
    fn return_unheard(&mut self, node: u32, distance: u32) {
        let peer = (node - 1 + distance) % 3 + 1;
        self.cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
        self.deadline = self.cluster.now().after(AFTER_CRASH);
        self.stop(node, Stop::Close);
        self.settle();
        self.deadline = self.cluster.now();
        self.cluster.block(peer, node);
        self.start_node(node);
        self.run_for(Duration::from_secs(10));
        assert_eq!(self.consumers[&node].assignment(), [], "node {node} cannot read from node {peer}");
        self.cluster.heal();
        self.settle();
    }

    fn stop(&mut self, node: u32, stop: Stop) {
        let consumer = self.consumers.remove(&node).unwrap();
        match stop {
            Stop::Close | Stop::CloseAndMove => self.cluster.stop(node),
            Stop::Kill => self.cluster.kill(node),
            Stop::Copy => {
                for name in consumer.assignment() {
                    self.leases.insert(name.partition, self.cluster.now().after(MIN_LEASE));
                }
                self.cluster.kill(node);
            }
        }
        if matches!(stop, Stop::CloseAndMove | Stop::Copy) {
            self.cluster.restore(node, self.cluster.storage(node).snapshot());
        }
    }

    fn start_node(&mut self, node: u32) {
        self.cluster.restart(node);
        self.open_consumer(node);
    }

    fn open_consumer(&mut self, node: u32) {
        let builder = self.cluster.log(node).consumer(GROUP).auto_commit(Duration::from_secs(5));
        // Each version of the service names its topics differently.
        let builder = match self.starts % 3 {
            0 => builder.subscribe([TOPIC]),
            1 => builder.subscribe([TOPIC, &format!("refunds-{}", self.starts)]),
            _ => builder.subscribe_pattern(format!("order.*|refunds-{}", self.starts)),
        };
        self.starts += 1;
        self.consumers.insert(node, builder.rebalance_listener(NoLoss).open().unwrap());
    }

    fn coordinator(&self) -> u32 {
        self.cluster.leader("__consumer_offsets", 0)
    }

    fn is_ready(&self, node: u32) -> bool {
        self.cluster.log(node).cluster().unwrap().readiness().unwrap() == Readiness::Ready
    }

    /// Runs until the running nodes are ready, have equal shares of the partitions, and have read all of them.
    fn settle(&mut self) {
        self.run_until("the group is balanced", |service| {
            let share = PARTITIONS as usize / service.consumers.len();
            let mut consumers = service.consumers.iter();
            consumers.all(|(node, consumer)| consumer.assignment().len() == share && service.is_ready(*node))
        });
        let balanced_at = self.cluster.now();
        self.run_until("all partitions are read", |service| service.last_read.iter().all(|time| *time > balanced_at));
        self.deadline = self.cluster.now();
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.cluster.now().after(duration);
        self.run_until("the time has passed", |service| service.cluster.now() >= end);
    }

    fn run_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        let limit = self.cluster.now().after(Duration::from_secs(60));
        while !condition(self) {
            assert!(self.cluster.now() < limit, "liveness: timed out waiting until {description}");
            self.send_if_due();
            self.cluster.run_for(POLL_INTERVAL);
            self.poll();
            self.check_ownership();
            self.check_gaps();
        }
    }

    fn send_if_due(&mut self) {
        if self.cluster.now() < self.next_send {
            return;
        }
        self.next_send = self.cluster.now().after(SEND_INTERVAL);
        for partition in 0..PARTITIONS {
            let _ = self.producer.send(TOPIC, Record::new("placed").partition(partition)).unwrap();
        }
    }

    fn poll(&mut self) {
        for consumer in self.consumers.values_mut() {
            for records in consumer.try_poll().unwrap().partitions() {
                self.last_read[records.partition() as usize] = self.cluster.now();
            }
        }
    }

    /// Checks that no partition is taken from a process that may still be reading it.
    fn check_ownership(&self) {
        let now = self.cluster.now();
        let assigned: BTreeSet<_> = self.consumers.values().flat_map(Consumer::assignment).collect();
        for name in assigned {
            let is_free = self.leases.get(&name.partition).is_none_or(|end| *end <= now);
            assert!(is_free, "ownership: {name} was assigned while its previous owner may still be reading");
        }
    }

    fn check_gaps(&self) {
        let now = self.cluster.now();
        for (partition, last_read) in self.last_read.iter().enumerate() {
            let gap = now.since(*last_read);
            assert!(gap <= MAX_GAP || now <= self.deadline, "liveness: partition {partition} is unread for {gap:?}");
        }
    }
}

/// Fails if a running consumer is removed from its group.
struct NoLoss;

impl RebalanceListener for NoLoss {
    fn on_partitions_lost(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> ListenerResult {
        panic!("a running consumer has lost {partitions:?}");
    }
}
