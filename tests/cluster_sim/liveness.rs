//! Checks that nothing healthy waits: a partition with a healthy leader and enough healthy replicas in its ISR commits
//! each record within [`BOUND`], whatever happens to other partitions or to its other replicas.
//!
//! The usual clients run and are checked as always. The faults are of another kind, which no timeout may have to end:
//! creating and removing replicas is slow, a link is cut, or a node is absent and then catches up over slow links. The
//! lag limit is longer than the run. Node 0 is the controller and runs the probes, and has no faults.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::clock::MonotonicTime;
use taffrail::cluster::ReassignmentPlan;
use taffrail::producer::Delivery;
use taffrail::storage::OperationKind;
use taffrail::testkit::spend_disk_time;
use taffrail::types::{NodeId, PartitionState};
use taffrail::{Producer, Record, TopicConfig};

use crate::faults;
use crate::plan::{Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::active_nodes;
use crate::world::{Actor, World};

/// Allows for two sessions, in which a silent node is noticed, and for the random delays of the workers.
const BOUND: Duration = Duration::from_secs(2);
pub(crate) const REQUIRED_EVENTS: &[&str] =
    &["probes committed", "cut links", "returns over slow links", "moves with slow disks", "slow topics deleted"];

/// The topic whose commits are timed. Its replicas are slow to remove.
const PROBED: &str = "probed";
/// The size of the records of each of its partitions.
const PROBE_BYTES: [usize; 3] = [12_000, 10, 10];
const PROBE_INTERVAL: Duration = millis(50);
/// One and a half times the rate of the probes, in bytes per second.
const SLOW_LINK_RATE: u64 = 400_000;
/// A topic whose replicas are slow to create and to remove.
const SLOW: &str = "slow";
const DATA_NODES: [u32; 4] = [1, 2, 3, 4];

pub(crate) fn plan(seed: u64) -> Plan {
    Plan {
        data_node_count: DATA_NODES.len() as u32,
        client_only_node: Some(0),
        initial_voters: 1,
        changes_voters: false,
        replication_factor: 3,
        min_isr: 2,
        session_timeout: millis(400),
        max_replica_lag: Duration::from_secs(60),
        duration: Duration::from_secs(10),
        commit_bound: Some(BOUND),
        time: None,
        // The usual clients would need too long to read so many tiny objects.
        #[cfg(feature = "tiering")]
        tier: None,
        ..Plan::new(seed)
    }
}

/// Returns the fault injector, and the client that times the commits.
pub(crate) fn actors(world: &World, rng: &mut Rng) -> (Box<dyn Actor>, Box<dyn Actor>) {
    let config = TopicConfig::new().partitions(PROBE_BYTES.len() as u32).segment_bytes(50_000);
    world.cluster.create_topic(PROBED, config.replication_factor(3).min_insync_replicas(2));
    let silence = SharedSilence::default();
    let injector = Injector {
        weights: KINDS.map(|kind| (rng.pick(&[1, 1, 8]), kind)),
        silence: Arc::clone(&silence),
        silence_end: MonotonicTime::default(),
        has_slow_topic: false,
        starting_nodes: Vec::new(),
    };
    for node in DATA_NODES {
        slow_down_disk(world, node);
    }
    let probes = (0..PROBE_BYTES.len() as u32).map(|index| Probe::new(world, index)).collect();
    (Box::new(injector), Box::new(Prober { silence, probes }))
}

fn slow_down_disk(world: &World, node: u32) {
    world.cluster.storage(node).fail_when(|operation| {
        let path = operation.path.to_string_lossy();
        let is_segment = operation.path.extension().is_some_and(|extension| extension == "log");
        match operation.kind {
            OperationKind::Remove if is_segment && path.contains(PROBED) => spend_disk_time(millis(200)),
            OperationKind::Create | OperationKind::Remove if is_segment && path.contains(SLOW) => {
                spend_disk_time(millis(1_500));
            }
            _ => {}
        }
        None
    });
}

/// The fault that keeps nodes from hearing each other. There is at most one at a time.
#[derive(Clone, Copy, Debug)]
enum Silence {
    /// One or both directions of the link between two nodes are cut.
    Cut(u32, u32),
    Paused(u32),
    Killed(u32),
}

type SharedSilence = Arc<Mutex<Option<Silence>>>;

impl Silence {
    /// Returns `true` if this fault keeps `replica` from working with `leader`, which may be the same node.
    fn affects(self, leader: u32, replica: u32) -> bool {
        match self {
            Self::Cut(first, second) => [(first, second), (second, first)].contains(&(leader, replica)),
            Self::Paused(node) | Self::Killed(node) => node == leader || node == replica,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Cut,
    Absence,
    Move,
    CreateOrDelete,
}

const KINDS: [Kind; 4] = [Kind::Cut, Kind::Absence, Kind::Move, Kind::CreateOrDelete];

struct Injector {
    weights: [(u64, Kind); KINDS.len()],
    silence: SharedSilence,
    silence_end: MonotonicTime,
    has_slow_topic: bool,
    /// The restarted nodes whose disks are not slow yet. A starting node opens its replicas before it is unfenced, but
    /// a slow operation takes effect at once here. The node would be active while it still waits for that time to pass.
    starting_nodes: Vec<u32>,
}

impl Actor for Injector {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        if self.silence_end <= world.cluster.now() || !world.is_fault_phase() {
            self.end_silence(world);
        }
        if !world.is_fault_phase() {
            for node in DATA_NODES {
                world.cluster.storage(node).clear_faults();
                limit_links_to(world, node, None);
            }
            return millis(100);
        }
        let has_started = |node: &mut u32| {
            world.model.lock().processes.get(node).is_some_and(|process| active_nodes(&process.log).contains(node))
        };
        for node in self.starting_nodes.extract_if(.., has_started) {
            slow_down_disk(world, node);
        }
        match rng.weighted(&self.weights) {
            Kind::Cut | Kind::Absence if self.silence.lock().is_some() => {}
            Kind::Cut => self.cut_link(world, rng),
            Kind::Absence => self.remove_node(world, rng),
            Kind::Move => move_partition(world, rng),
            Kind::CreateOrDelete => self.create_or_delete(world),
        }
        millis(rng.between(100, 1_000))
    }

    fn has_recovered(&self, world: &World) -> bool {
        let has_recovered = |node| {
            let paths = world.cluster.storage(node).paths();
            let has_renamed_directory = paths.iter().any(|path| path.to_string_lossy().contains("-delete"));
            !has_renamed_directory && active_nodes(&world.cluster.log(node)).into_iter().eq(world.plan.nodes())
        };
        self.silence.lock().is_none() && world.plan.nodes().all(has_recovered)
    }
}

impl Injector {
    fn cut_link(&mut self, world: &World, rng: &mut Rng) {
        let nodes = random_nodes(rng, 2);
        world.count("cut links");
        world.cluster.block(nodes[0], nodes[1]);
        if rng.one_in(2) {
            world.cluster.block(nodes[1], nodes[0]);
        }
        self.begin_silence(world, rng, Silence::Cut(nodes[0], nodes[1]));
    }

    fn remove_node(&mut self, world: &World, rng: &mut Rng) {
        let node = rng.pick(&DATA_NODES);
        if rng.one_in(2) {
            world.cluster.pause(node);
            self.begin_silence(world, rng, Silence::Paused(node));
        } else {
            let process = world.model.lock().remove_process(node);
            drop(process);
            world.cluster.kill(node);
            self.begin_silence(world, rng, Silence::Killed(node));
        }
    }

    fn begin_silence(&mut self, world: &World, rng: &mut Rng, silence: Silence) {
        let duration = millis(rng.between(500, 7_000));
        world.log(format_args!("fault: {silence:?} for {duration:?}"));
        *self.silence.lock() = Some(silence);
        self.silence_end = world.cluster.now().after(duration);
    }

    fn end_silence(&mut self, world: &World) {
        let Some(silence) = self.silence.lock().take() else { return };
        world.log(format_args!("repair: {silence:?}"));
        let node = match silence {
            Silence::Cut(..) => return world.cluster.heal(),
            Silence::Paused(node) => {
                world.cluster.resume(node);
                node
            }
            Silence::Killed(node) => {
                faults::start(world, node);
                self.starting_nodes.push(node);
                node
            }
        };
        world.count("returns over slow links");
        limit_links_to(world, node, Some(SLOW_LINK_RATE));
    }

    fn create_or_delete(&mut self, world: &World) {
        let client = world.model.lock().processes[&0].clone();
        let (event, result) = if self.has_slow_topic {
            ("slow topics deleted", client.log.delete_topic(SLOW))
        } else {
            let config = TopicConfig::new().partitions(3).replication_factor(3);
            ("slow topics created", client.log.create_topic(SLOW, config).map(drop))
        };
        self.has_slow_topic = !self.has_slow_topic;
        if world.success(&client, format_args!("admin: {event}"), result).is_some() {
            world.count(event);
        }
    }
}

fn limit_links_to(world: &World, node: u32, rate: Option<u64>) {
    for from in DATA_NODES {
        world.cluster.limit_bandwidth(from, node, rate);
    }
}

fn move_partition(world: &World, rng: &mut Rng) {
    let client = world.model.lock().processes[&0].clone();
    let index = rng.index(PROBE_BYTES.len()) as u32;
    let nodes = random_nodes(rng, 3);
    let moves = ReassignmentPlan::new().assign((PROBED, index), nodes.iter().copied().map(NodeId));
    let result = client.log.cluster().unwrap().reassign(&moves);
    if world.success(&client, format_args!("admin moves {PROBED}-{index} to {nodes:?}"), result).is_some() {
        world.count("moves with slow disks");
    }
}

fn random_nodes(rng: &mut Rng, count: usize) -> Vec<u32> {
    let mut nodes = DATA_NODES.to_vec();
    (0..count).map(|_| nodes.swap_remove(rng.index(nodes.len()))).collect()
}

/// Writes to each partition of [`PROBED`] at a fixed rate.
struct Prober {
    silence: SharedSilence,
    probes: Vec<Probe>,
}

impl Actor for Prober {
    fn step(&mut self, world: &World, _: &mut Rng) -> Duration {
        let silence = *self.silence.lock();
        let states = world.cluster.log(0).partition_states(PROBED).unwrap();
        for (probe, state) in self.probes.iter_mut().zip(&states) {
            probe.step(world, state, silence);
        }
        PROBE_INTERVAL
    }

    fn has_recovered(&self, _: &World) -> bool {
        self.probes.iter().all(|probe| probe.pending.is_empty())
    }
}

struct Probe {
    index: u32,
    producer: Producer,
    /// The uncommitted records, oldest first, each with the number of the step in which it was sent.
    pending: VecDeque<(u32, Delivery)>,
    /// Time is measured in steps, so that a jump of the clock does not count.
    steps: u32,
    /// The first step since which the partition has been healthy under `leader`.
    healthy_since: u32,
    leader: Option<NodeId>,
}

impl Probe {
    fn new(world: &World, index: u32) -> Self {
        let producer = world.cluster.log(0).producer().batch_size(40_000).open().unwrap();
        Self { index, producer, pending: VecDeque::new(), steps: 0, healthy_since: 0, leader: None }
    }

    fn step(&mut self, world: &World, state: &PartitionState, silence: Option<Silence>) {
        self.steps += 1;
        if state.leader != self.leader || !is_healthy(state, silence) {
            self.healthy_since = self.steps;
        }
        self.leader = state.leader;
        while let Some(result) = self.pending.front().and_then(|(_, delivery)| delivery.try_wait()) {
            result.unwrap();
            self.pending.pop_front();
            world.count("probes committed");
        }
        if let Some((sent_at, _)) = self.pending.front() {
            let waited = PROBE_INTERVAL * (self.steps - self.healthy_since.max(*sent_at));
            let index = self.index;
            assert!(waited <= BOUND, "liveness: {PROBED}-{index} commits too late with {silence:?} and {state:?}");
        }
        // An unhealthy partition gets no backlog, which could take longer than the bound to pass a slow link.
        if world.is_fault_phase() && self.pending.len() < 10 {
            let value = vec![0; PROBE_BYTES[self.index as usize]];
            let delivery = self.producer.try_send(PROBED, Record::new(&value).partition(self.index)).unwrap();
            self.pending.push_back((self.steps, delivery));
        }
    }
}

/// Returns `true` if the leader and at least one other member of the ISR can work together.
fn is_healthy(state: &PartitionState, silence: Option<Silence>) -> bool {
    let Some(leader) = state.leader else { return false };
    let is_affected = |replica: &NodeId| silence.is_some_and(|silence| silence.affects(leader.0, replica.0));
    state.isr.iter().filter(|replica| !is_affected(replica)).count() >= 2
}
