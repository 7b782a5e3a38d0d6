//! Checks that trouble stays where it is, which the main simulation cannot tell while its faults overlap.
//!
//! A healthy cluster with the default timeouts goes through a few *episodes*. Each is one fault of a random extent and
//! length, and states who may be blamed for it. Every other leader must keep its partition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use taffrail::testkit::LogTestExt as _;
use taffrail::types::{NodeId, PartitionState};
use taffrail::{Offset, Producer, Record, TopicConfig};

use crate::plan::{PartitionId, millis};
use crate::rng::Rng;
use crate::support::blocked_read::BlockedRead;
use crate::support::cluster::{TestCluster, active_nodes};
use crate::support::counts;

const SECOND: Duration = Duration::from_secs(1);
const PARTITIONS: [PartitionId; 6] = [("a", 0), ("a", 1), ("a", 2), ("b", 0), ("b", 1), ("b", 2)];

#[test]
fn nobody_is_blamed_for_the_trouble_of_others() {
    for_each_seed(run);
}

/// Calls `run` for a quarter as many seeds as the main simulation has.
pub(crate) fn for_each_seed(run: fn(u64)) {
    let first = counts::first_seed();
    let mut failed = Vec::new();
    for seed in first..first + counts::SIMULATOR_SEEDS.seed_count().div_ceil(4) {
        if std::panic::catch_unwind(|| run(seed)).is_err() {
            assert!(counts::env_flag("SIM_KEEP_GOING"), "\nseed {seed} fails");
            println!("seed {seed} fails");
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

fn run(seed: u64) {
    let rng = &mut Rng::seeded(seed);
    let episodes = Episodes::start(seed, rng);
    for _ in 0..2 {
        let kinds: &[fn(&Episodes, &mut Rng)] = &[
            Episodes::pause,
            Episodes::pause,
            Episodes::pause_repeatedly_after_a_death,
            Episodes::hang,
            #[cfg(feature = "wire")]
            Episodes::cut_off,
        ];
        rng.pick(kinds)(&episodes, rng);
        episodes.recover();
    }
}

struct Episodes {
    /// Runs on node 0, which holds no replicas.
    producer: Producer,
    cluster: TestCluster,
    nodes: BTreeSet<u32>,
    voters: BTreeSet<u32>,
}

impl Episodes {
    fn start(seed: u64, rng: &mut Rng) -> Self {
        let data_nodes = rng.pick(&[3, 3, 4]);
        let voters = if cfg!(feature = "raft") { rng.pick(&[(0, 0), (0, 2), (1, 3), (1, 3)]) } else { (0, 0) };
        let builder = TestCluster::builder(data_nodes).seed(seed).voters(voters.0..=voters.1);
        #[cfg(feature = "wire")]
        let builder = builder.customize(crate::support::wire_client::advertise);
        let builder = builder.config(|config| config.leader_balance_interval(None));
        let cluster = builder.wrap_storage(BlockedRead::wrap_storage).start();
        for topic in ["a", "b"] {
            cluster.create_topic(topic, TopicConfig::new().partitions(3).replication_factor(3));
        }
        let producer = cluster.log(0).producer().delivery_timeout(10_000 * SECOND).open().unwrap();
        let episodes =
            Self { producer, cluster, nodes: (0..=data_nodes).collect(), voters: (voters.0..=voters.1).collect() };
        episodes.recover();
        episodes
    }

    fn states(&self) -> BTreeMap<PartitionId, PartitionState> {
        PARTITIONS.into_iter().map(|id| (id, self.cluster.state(id.0, id.1))).collect()
    }

    fn write(&self, (topic, index): PartitionId) {
        self.producer.send(topic, Record::new("a").partition(index)).unwrap().wait().unwrap();
    }

    fn recover(&self) {
        self.cluster.run_until("the cluster recovers", || self.states().values().all(|state| state.isr.len() == 3));
        for partition in PARTITIONS {
            self.write(partition);
        }
        self.cluster.run_for(2 * SECOND);
    }

    /// Checks that no partition has lost its leader of `before`, unless that is one of `blamed`.
    #[track_caller]
    fn check_leaders(&self, before: &BTreeMap<PartitionId, PartitionState>, blamed: &BTreeSet<u32>, fault: &str) {
        for (id, state) in self.states() {
            let leader = before[&id].leader.unwrap();
            assert!(blamed.contains(&leader.0) || state.leader == Some(leader), "{id:?} loses node {leader} {fault}");
        }
    }

    fn pause_for(&self, nodes: &BTreeSet<u32>, length: Duration) {
        for &node in nodes {
            self.cluster.pause(node);
        }
        self.cluster.run_for(length);
        for &node in nodes {
            self.cluster.resume(node);
        }
    }

    /// Pauses any set of nodes while records are on their way. Only a running controller can tell that they are silent.
    fn pause(&self, rng: &mut Rng) {
        let before = self.states();
        let is_total = rng.one_in(2);
        let paused: BTreeSet<_> = self.nodes.iter().copied().filter(|_| is_total || rng.one_in(2)).collect();
        let length = millis(rng.below(1_000)) + SECOND * rng.pick(&[0, 2, 4, 10, if is_total { 3_600 } else { 35 }]);
        let fault = format!("after a pause of {paused:?} for {length:?}, with the voters {:?}", self.voters);
        for _ in 0..rng.between(1, 3) {
            self.cluster.run_for(millis(rng.below(1_000)));
            let (topic, index) = rng.pick(&PARTITIONS);
            let _ = self.producer.send(topic, Record::new("a").partition(index)).unwrap();
            self.cluster.run_for(millis(rng.below(10)));
            self.pause_for(&paused, length);
        }
        self.cluster.run_for(5 * SECOND);
        let had_quorum = 2 * self.voters.difference(&paused).count() > self.voters.len();
        self.check_leaders(&before, &if had_quorum { paused } else { BTreeSet::new() }, &fault);
        assert!(!is_total || self.states() == before, "an ISR changes {fault}");
    }

    /// One node dies, and the others then run for only a moment at a time.
    fn pause_repeatedly_after_a_death(&self, rng: &mut Rng) {
        let before = self.states();
        let dead = rng.between(1, self.nodes.len() as u64 - 1) as u32;
        self.cluster.kill(dead);
        let others = self.nodes.iter().copied().filter(|node| *node != dead).collect();
        let length = millis(rng.between(1, 10_000));
        let moment = millis(rng.between(50, 1_000));
        let fault = format!("after node {dead} has died, with pauses of {length:?} every {moment:?}");
        let mut running_time = Duration::ZERO;
        while active_nodes(&self.cluster.log(0)).contains(&dead) {
            assert!(running_time < 10 * SECOND, "liveness: the node is still active {fault}");
            self.pause_for(&others, length);
            self.cluster.run_for(moment);
            running_time += moment;
        }
        self.check_leaders(&before, &BTreeSet::from([dead]), &fault);
        self.cluster.restart(dead);
        self.cluster.run_until("the node returns", || active_nodes(&self.cluster.log(0)).contains(&dead));
    }

    /// Blocks an operation on some or all replicas of one partition, or of a whole topic.
    fn hang(&self, rng: &mut Rng) {
        let before = self.states();
        let hung = rng.pick(&[&PARTITIONS[..1], &PARTITIONS[1..2], &PARTITIONS[..3]]);
        let is_total = rng.one_in(2);
        let mut replicas = Vec::new();
        for &id in hung {
            replicas.extend(before[&id].replicas.iter().filter(|_| is_total || rng.one_in(2)).map(|node| (id, *node)));
        }
        let block = |&((topic, index), node): &(PartitionId, NodeId)| {
            BlockedRead::start(self.cluster.log(node.0).raw_partition(topic, index).unwrap(), Offset::ZERO).unwrap()
        };
        let reads: Vec<_> = replicas.iter().map(block).collect();
        self.cluster.run_for(millis(rng.between(10_000, 30_000)));
        for (id, state) in self.states() {
            let hung_here: Vec<_> = replicas.iter().filter(|(other, _)| *other == id).map(|(_, node)| *node).collect();
            match hung_here[..] {
                [] => assert_eq!(state, before[&id], "{id:?} changes while {replicas:?} hang"),
                [node] => assert!(!state.isr.contains(&node), "liveness: {id:?} waits for its hung replica {node}"),
                _ => continue,
            }
            self.write(id);
        }
        reads.into_iter().for_each(BlockedRead::finish);
    }

    /// Cuts any node from its peers. Its Kafka clients must be sent away, and all others must be served.
    #[cfg(feature = "wire")]
    fn cut_off(&self, rng: &mut Rng) {
        use crate::support::wire_client::{NOT_LEADER_OR_FOLLOWER, WireClient};

        let before = self.states();
        let isolated = rng.below(self.nodes.len() as u64) as u32;
        self.cluster.isolate(isolated);
        self.cluster.run_for(millis(rng.between(8_000, 15_000)));
        for ((topic, index), state) in before {
            let leader = state.leader.unwrap().0;
            let mut client = WireClient::connect(&self.cluster, leader);
            let names_itself = client.leaders(topic)[index as usize] == leader as i32;
            let fault = format!("node {leader}, the leader of {topic}-{index}, while node {isolated} is cut off");
            assert_eq!(names_itself, leader != isolated, "wrong metadata from {fault}");
            let expected = if leader == isolated { NOT_LEADER_OR_FOLLOWER } else { 0 };
            assert_eq!(client.produce(topic, index, rng.pick(&[1, -1])), expected, "a write to {fault}");
            assert_eq!(client.fetch(topic, index), expected, "a fetch from {fault}");
        }
        self.cluster.heal();
        self.cluster.run_for(3 * SECOND);
    }
}
