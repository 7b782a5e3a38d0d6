//! Conformance suite for a `MetadataQuorum` with several voters.
//!
//! The numbers in failure messages refer to the rules documented on that trait.
//!
//! A [`Simulation`] runs five [`Host`]s, each with an instance of the quorum and a simulated disk. Each step performs
//! at most one random action or fault, and then delivers messages, fires timers and syncs writes. A host checks the
//! outputs of its own instance, and the shared [`History`] checks the rules that span nodes.

mod history;
mod host;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use taffrail::clock::MonotonicTime;
use taffrail::error::Error;
use taffrail::testkit::quorum::{
    DirectoryId, Entry, HardState, QuorumFactory, RaftRecord, ReplicaKey, VoterChange, VoterSet,
};
use taffrail::types::{LeaderEpoch, NodeId, Offset};

use self::history::{History, check};
use self::host::{Disk, Host, MAX_MESSAGE_BYTES};

const NODES: usize = 5;
/// Each seed draws its number of initial voters from this list.
const INITIAL_VOTER_COUNTS: [u32; 7] = [1, 2, 3, 3, 3, 4, 5];
/// The virtual time that passes in one step: a tenth of the election timeout.
const STEP: Duration = Duration::from_millis(10);
const STEPS_WITH_FAULTS: usize = 800;
/// Without faults, the quorum must make progress within this many steps.
const MAX_RECOVERY_STEPS: usize = 1000;
/// The number of sent messages that are kept as templates for forged messages.
const MAX_RECENT_MESSAGES: usize = 32;

/// Checks that a quorum with several voters satisfies the `MetadataQuorum`
/// contract.
///
/// Each seed runs five nodes in virtual time. One to five are initial voters, and one of those may start with the log
/// of a single-node quorum. Proposals, snapshots, resignations and voter changes are mixed with these faults:
///
/// - lost, delayed, duplicated and malformed messages, and one-way and two-way network partitions;
/// - slow syncs, storage errors, power failures of several nodes at once, and immediate restarts;
/// - wiped disks, which may be formatted as an initial voter again.
///
/// When the faults stop, all five nodes must become voters and commit a new proposal. The quorum must record its
/// members in [`Entry::voter_set`], and its votes in [`HardState::vote`].
///
/// # Panics
///
/// Panics at the first violation, naming the rule and the seed.
pub(super) fn multi_voter_quorum_suite(seeds: Range<u64>, factory: &QuorumFactory) {
    for seed in seeds {
        Simulation::run(seed, factory, |simulation| {
            for _ in 0..STEPS_WITH_FAULTS {
                simulation.step_with_faults()?;
            }
            simulation.check_liveness()
        });
    }
}

/// Runs the suite's simulation while delivering altered copies of real messages. No quorum may write an invalid log,
/// or stop, except a sole voter that is falsely told that it is an old copy.
///
/// The first byte of `script` is the seed. Each following group of six bytes selects a recent message, an operation,
/// and two pairs of a position and a value.
pub(super) fn forged_quorum_messages(script: &[u8], factory: &QuorumFactory) {
    let Some((&seed, script)) = script.split_first() else { return };
    Simulation::run(seed.into(), factory, |simulation| {
        simulation.history.has_forged_messages = true;
        for _ in 0..seed {
            simulation.step_with_faults()?;
        }
        let (forgeries, _) = script.as_chunks();
        for &forgery in forgeries {
            simulation.step_with_faults()?;
            simulation.forge(forgery)?;
        }
        for node in 0..NODES {
            simulation.restart(node, 0)?;
        }
        Ok(())
    });
}

#[derive(Clone)]
struct Packet {
    from: NodeId,
    to: usize,
    message: Bytes,
}

struct PacketInFlight {
    arrival_step: usize,
    packet: Packet,
}

/// The nodes and their network. A node's id is its position in `hosts`.
struct Simulation<'a> {
    factory: &'a QuorumFactory,
    random: Rng,
    now: MonotonicTime,
    step: usize,
    initial_voters: Vec<NodeId>,
    hosts: Vec<Host>,
    /// The step at which each node finishes restarting.
    down_until: [usize; NODES],
    in_flight: Vec<PacketInFlight>,
    /// The latest packets sent, newest first. `forge` alters copies of them.
    recent: VecDeque<Packet>,
    /// The links that drop all messages, as (sender, recipient).
    cut_links: BTreeSet<(usize, usize)>,
    /// The probability, in percent, of each message fault (loss, duplication or delay) and of a slow sync.
    fault_percent: usize,
    history: History,
}

impl<'a> Simulation<'a> {
    fn run(seed: u64, factory: &'a QuorumFactory, scenario: impl FnOnce(&mut Self) -> Result<(), String>) {
        let mut random = Rng::with_seed(seed);
        let voter_count = INITIAL_VOTER_COUNTS[random.usize(..INITIAL_VOTER_COUNTS.len())];
        let fault_percent = random.usize(..20);
        let mut simulation = Self {
            factory,
            now: MonotonicTime::default(),
            step: 0,
            initial_voters: (0..voter_count).map(NodeId).collect(),
            hosts: Vec::new(),
            down_until: [0; NODES],
            in_flight: Vec::new(),
            recent: VecDeque::new(),
            cut_links: BTreeSet::new(),
            fault_percent,
            history: History::default(),
            random,
        };
        let result = simulation.start().and_then(|()| scenario(&mut simulation));
        if let Err(rule) = result {
            let statuses: Vec<_> = simulation.hosts.iter().map(|host| format!("{:?}", host.quorum.status())).collect();
            panic!("seed {seed}, step {}: {rule}; quorum statuses:\n{}", simulation.step, statuses.join("\n"));
        }
    }

    fn start(&mut self) -> Result<(), String> {
        // Pick the voter that starts with the log of a single-node quorum. The index is deliberately often out of
        // range, in which case every node starts with an empty log.
        let choice = self.random.usize(..2 * NODES);
        let former_single_node = self.initial_voters.get(choice).copied();
        for node_id in (0..).map(NodeId).take(NODES) {
            let voters = if self.initial_voters.contains(&node_id) { self.initial_voters.clone() } else { Vec::new() };
            let mut disk = Disk::new(self.new_key(node_id), voters);
            if former_single_node == Some(node_id) {
                self.write_single_node_log(&mut disk);
            }
            let host = self.start_host(disk)?;
            self.hosts.push(host);
        }
        Ok(())
    }

    /// Writes the log of a former single-node quorum to `disk`, and records its entries as committed.
    fn write_single_node_log(&mut self, disk: &mut Disk) {
        let epoch = LeaderEpoch(3);
        let mut hard_state = HardState::default();
        hard_state.epoch = epoch;
        hard_state.vote = Some(disk.key.node_id);
        disk.append(&RaftRecord::HardState(hard_state));
        for index in (0..20).map(Offset) {
            let entry = Entry::new(index, epoch, Bytes::from_static(b"existing"));
            self.history.push(&entry);
            disk.append(&RaftRecord::Entry(entry));
        }
    }

    fn start_host(&mut self, disk: Disk) -> Result<Host, String> {
        let seed = self.random.u64(..u64::MAX);
        Host::start(disk, self.factory, seed)
    }

    fn new_key(&mut self, node_id: NodeId) -> ReplicaKey {
        ReplicaKey { node_id, directory_id: DirectoryId(self.random.u128(..).to_be_bytes()) }
    }

    /// Decides at random whether to inject a fault.
    fn draw_fault(&mut self) -> bool {
        self.random.usize(..100) < self.fault_percent
    }

    fn is_up(&self, node: usize) -> bool {
        self.down_until[node] <= self.step
    }

    /// Calls `action` on a running node, after advancing its timers. Then handles its outputs.
    fn call(
        &mut self,
        node: usize,
        action: impl FnOnce(&mut Host, &mut History) -> Result<(), String>,
    ) -> Result<(), String> {
        if !self.is_up(node) {
            return Ok(());
        }
        self.hosts[node].quorum.tick(self.now);
        self.poll(node)?;
        action(&mut self.hosts[node], &mut self.history)?;
        self.poll(node)
    }

    fn poll(&mut self, node: usize) -> Result<(), String> {
        let messages = self.hosts[node].poll(&mut self.history).map_err(|rule| format!("{rule} (node {node})"))?;
        for (to, message) in messages {
            let packet = Packet { from: self.hosts[node].disk.key.node_id, to: to.0 as usize, message };
            if packet.to >= NODES {
                continue;
            }
            if !self.cut_links.contains(&(node, packet.to)) {
                self.transmit(&packet);
            }
            self.recent.push_front(packet);
            self.recent.truncate(MAX_RECENT_MESSAGES);
        }
        Ok(())
    }

    /// Puts a packet on the network, which may lose, duplicate or delay it.
    fn transmit(&mut self, packet: &Packet) {
        let is_lost = self.draw_fault();
        if is_lost {
            return;
        }
        let is_duplicated = self.draw_fault();
        let copies = if is_duplicated { 2 } else { 1 };
        for _ in 0..copies {
            let is_delayed = self.draw_fault();
            let delay = if is_delayed { self.random.usize(..30) } else { 0 };
            self.in_flight.push(PacketInFlight { arrival_step: self.step + delay, packet: packet.clone() });
        }
    }

    /// Delivers messages, fires timers and syncs writes.
    fn advance(&mut self) -> Result<(), String> {
        self.step += 1;
        self.now = self.now.after(STEP);
        let arrived: Vec<_> = self.in_flight.extract_if(.., |in_flight| in_flight.arrival_step <= self.step).collect();
        for in_flight in arrived {
            self.deliver(&in_flight.packet)?;
        }
        for node in 0..NODES {
            if self.hosts[node].quorum.deadline().is_some_and(|deadline| deadline <= self.now) {
                // Any call fires the timers that are due.
                self.call(node, |_, _| Ok(()))?;
            }
            if self.is_up(node) {
                let is_slow = self.draw_fault();
                let count = if is_slow { self.random.usize(..2) } else { usize::MAX };
                self.hosts[node].sync(count, &mut self.history);
                self.poll(node)?;
            }
        }
        Ok(())
    }

    fn deliver(&mut self, packet: &Packet) -> Result<(), String> {
        self.call(packet.to, |host, history| match host.quorum.step(packet.from, &packet.message) {
            Err(error) if !history.has_forged_messages => Err(format!("5: a peer's message must be accepted: {error}")),
            _ => Ok(()),
        })
    }

    /// Runs one step with a random action. The width of each range below is the action's frequency per 300 steps.
    fn step_with_faults(&mut self) -> Result<(), String> {
        let leaders: Vec<_> = (0..NODES).filter(|node| self.hosts[*node].led_epoch().is_some()).collect();
        let node = self.random.usize(..NODES);
        let choice = self.random.usize(..leaders.len().max(1));
        let leader = leaders.get(choice).copied().unwrap_or(node);
        let key = self.hosts[node].disk.key;
        match self.random.usize(..300) {
            0..80 => self.propose(leader)?,
            80..92 => {
                let retained = self.random.u64(..8);
                self.call(node, |host, history| host.take_snapshot(retained, history))?;
            }
            92..112 => self.change_voters(leader, VoterChange::Add(key))?,
            // Remove a voter only while no member's disk is wiped. The leader does not notice a wiped disk immediately,
            // so it could accept a removal that leaves no working majority.
            112..118 if self.history.possible_voter_sets().all(|set| self.is_intact(set)) => {
                self.change_voters(leader, VoterChange::Remove(key.node_id))?;
            }
            118..120 => self.resign(leader, key.node_id)?,
            120..123 => self.partition_network(),
            123..130 => self.cut_links.clear(),
            130..132 => {
                let steps = self.random.usize(..60);
                self.restart(node, steps)?;
            }
            132 => self.restart_most_nodes()?,
            133..135 => self.wipe(node)?,
            135..138 => self.send_garbage(node)?,
            // Restart nodes more often during an election, to detect a quorum that does not store its vote.
            138..158 if leaders.is_empty() => self.restart(node, 0)?,
            _ => {}
        }
        self.advance()
    }

    fn propose(&mut self, node: usize) -> Result<(), String> {
        // Sometimes pad the payload, so that the entry needs several messages.
        let width = if self.random.u64(..20) == 0 { 2 * MAX_MESSAGE_BYTES } else { 1 };
        let payload = Bytes::from(format!("{:width$}", self.step));
        self.call(node, |host, history| {
            let epoch = host.led_epoch().unwrap_or_else(|| host.quorum.status().epoch);
            let Ok(index) = host.quorum.propose(epoch, payload.clone()) else { return Ok(()) };
            history.on_proposed(Entry::new(index, epoch, payload));
            check(host.led_epoch().is_some(), "4: a proposal must be rejected unless this node leads its epoch")
        })
    }

    fn resign(&mut self, node: usize, successor: NodeId) -> Result<(), String> {
        self.call(node, |host, _| {
            let epoch = host.led_epoch().unwrap_or_default();
            host.quorum.resign(epoch, Some(successor));
            let result = host.quorum.propose(epoch, "late".into());
            check(result.is_err(), "4: a resigned leader must reject proposals")
        })
    }

    fn change_voters(&mut self, node: usize, change: VoterChange) -> Result<(), String> {
        self.call(node, |host, _| {
            let result = host.quorum.change_voters(host.led_epoch().unwrap_or_default(), change);
            check(result.is_err() || host.led_epoch().is_some(), "4: only the leader may change the voters")
        })
    }

    fn partition_network(&mut self) {
        let is_two_way = self.random.u64(..3) != 0;
        let (left, right): (Vec<_>, Vec<_>) = (0..NODES).partition(|_| self.random.u64(..2) == 0);
        self.cut_links.clear();
        for from in left {
            for &to in &right {
                self.cut_links.insert((from, to));
                if is_two_way {
                    self.cut_links.insert((to, from));
                }
            }
        }
    }

    /// Simulates a power failure that stops each node briefly, with a probability of 80%.
    fn restart_most_nodes(&mut self) -> Result<(), String> {
        for node in 0..NODES {
            let steps = self.random.usize(..5);
            if steps < 4 {
                self.restart(node, steps)?;
            }
        }
        Ok(())
    }

    /// Stops a node for the given number of steps. Only some of its unsynced writes survive.
    fn restart(&mut self, node: usize, steps: usize) -> Result<(), String> {
        let surviving = self.random.usize(..2);
        let host = &mut self.hosts[node];
        host.check_running(&self.history)?;
        host.quorum.on_storage_error(Error::timed_out());
        host.sync(surviving, &mut self.history);
        let output = host.quorum.poll();
        check(output.is_none(), "6: there must be no output after a storage fault")?;
        let disk = host.disk.clone();
        self.hosts[node] = self.start_host(disk)?;
        self.down_until[node] = self.step + steps;
        Ok(())
    }

    /// Replaces a node's disk with an empty one, if a majority of the voters is certain to keep its data.
    fn wipe(&mut self, node: usize) -> Result<(), String> {
        if self.history.voter_set().is_none() {
            return Ok(());
        }
        let tolerates_disk_loss =
            self.history.possible_voter_sets().all(|set| set.voters.len() >= 3 && self.is_intact(set));
        if !tolerates_disk_loss {
            return Ok(());
        }
        // Never reformat the initial voter with the highest id. If all initial voters were reformatted, they would form
        // a second quorum.
        let is_reformatted = node + 1 < self.initial_voters.len();
        let voters = if is_reformatted { self.initial_voters.clone() } else { Vec::new() };
        let node_id = self.hosts[node].disk.key.node_id;
        self.hosts[node].check_running(&self.history)?;
        let disk = Disk::new(self.new_key(node_id), voters);
        self.hosts[node] = self.start_host(disk)?;
        Ok(())
    }

    /// Returns `true` if no member of `voter_set` has had its disk wiped.
    fn is_intact(&self, voter_set: &VoterSet) -> bool {
        voter_set.members().all(|member| self.hosts.iter().any(|host| host.disk.key == member))
    }

    fn send_garbage(&mut self, node: usize) -> Result<(), String> {
        let from = self.hosts[(node + 1) % NODES].disk.key.node_id;
        let blocks = self.random.usize(..10);
        let mut message = Vec::new();
        for _ in 0..blocks {
            message.extend(self.random.u128(..).to_be_bytes());
        }
        self.call(node, |host, _| {
            // The quorum may either reject the message or ignore it.
            let _ = host.quorum.step(from, &message);
            let output = host.quorum.poll();
            check(output.is_none(), "6: a malformed peer message must not change the state")
        })
    }

    /// Delivers an altered copy of a recent message. The bytes of `forgery` select the message, an operation, and two
    /// (position, value) pairs that the operation applies.
    fn forge(&mut self, forgery: [u8; 6]) -> Result<(), String> {
        let [choice, operation, first_position, first_value, second_position, second_value] = forgery;
        let Some(packet) = self.recent.get(usize::from(choice) % MAX_RECENT_MESSAGES) else { return Ok(()) };
        let mut message = packet.message.to_vec();
        alter_message(&mut message, operation, first_position.into(), first_value);
        alter_message(&mut message, operation, second_position.into(), second_value);
        let forged = Packet { from: packet.from, to: packet.to, message: message.into() };
        self.deliver(&forged)
    }

    /// Ends all faults, and checks that every node becomes a voter and then commits a new entry.
    fn check_liveness(&mut self) -> Result<(), String> {
        self.fault_percent = 0;
        self.cut_links.clear();
        let keys: Vec<_> = self.hosts.iter().map(|host| host.disk.key).collect();
        // The end of the committed log at the first step in which all nodes were voters. Every node must commit beyond
        // it.
        let mut target = None;
        for _ in 0..MAX_RECOVERY_STEPS {
            for host in &self.hosts {
                host.check_running(&self.history)?;
            }
            let leader = (0..NODES).max_by_key(|node| self.hosts[*node].led_epoch()).unwrap_or(0);
            self.change_voters(leader, VoterChange::Add(keys[self.step % NODES]))?;
            if self.history.voter_set().is_some_and(|set| set.voters == keys) {
                let target = *target.get_or_insert(self.history.end());
                if self.hosts.iter().all(|host| host.next_commit > target) {
                    return Ok(());
                }
                self.propose(leader)?;
            }
            self.advance()?;
        }
        Err("without faults, every node must become a voter and commit new proposals".to_owned())
    }
}

/// Resizes `message` to `position` bytes or changes the byte at `position`, depending on `operation`.
fn alter_message(message: &mut Vec<u8>, operation: u8, position: usize, value: u8) {
    let operation = operation % 8;
    if operation == 0 {
        message.resize(position, value);
        return;
    }
    let Some(byte) = message.get_mut(position) else { return };
    *byte = match operation {
        1..=3 => value,
        4 | 5 => byte.wrapping_add(value),
        _ => byte.wrapping_sub(value),
    };
}
