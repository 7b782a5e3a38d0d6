//! Injects faults into the network, the processes, the clocks and the disks, and repairs them later.
//!
//! The injector waits until a dead node restarts to decide whether the node also lost power or its disk. The other
//! nodes cannot tell when this decision is made. Deciding late lets the injector see which replicas the controller
//! still relies on.
//!
//! The `protection` module limits the faults that can destroy data. That module marks the affected node as damaged
//! until the node has recovered, and refuses a fault if too many nodes are marked.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::Timestamp;
use taffrail::clock::MonotonicTime;
use taffrail::config::Durability;
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::types::NodeId;

use crate::corruption::{corrupt_segment, corrupt_voter_identity};
use crate::model::{Damage, Model, Process};
use crate::plan::millis;
use crate::protection;
use crate::rng::Rng;
use crate::rollback::DiskCopies;
use crate::support::cluster::{DIRECTORY, Faults, active_nodes};
use crate::time_faults;
use crate::world::{Actor, World};

#[derive(Clone, Copy, Debug)]
enum Kind {
    LossyNetwork,
    NetworkPartition,
    /// Some links delay all frames until the fault ends.
    Clog,
    Pause,
    ClockJump,
    Kill,
    /// Kills the node during one of its next storage operations.
    KillAtOperation,
    CleanShutdown,
    /// Several or all nodes lose power at the same time.
    CorrelatedPowerLoss,
    /// All nodes are killed or shut down at the same time.
    Outage,
    /// The next node that votes in a controller election loses power, and restarts at once.
    PowerLossAfterVote,
    DiskFull,
    IoErrors,
}

/// The relative frequency of each kind of fault.
const WEIGHTS: [(u64, Kind); 13] = [
    (2, Kind::LossyNetwork),
    (5, Kind::NetworkPartition),
    (3, Kind::Clog),
    (2, Kind::Pause),
    (1, Kind::ClockJump),
    (4, Kind::Kill),
    (4, Kind::KillAtOperation),
    (2, Kind::CleanShutdown),
    (2, Kind::CorrelatedPowerLoss),
    (2, Kind::Outage),
    (2, Kind::PowerLossAfterVote),
    (1, Kind::DiskFull),
    (2, Kind::IoErrors),
];

/// The state that a node loses besides its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Nothing,
    Power,
    /// The unsynced writes, although the machine keeps running.
    UnsyncedWrites,
    /// Everything since an earlier copy of the disk.
    Rollback,
    Disk,
    /// A segment, or one bit of it.
    Segment,
    /// One bit of the file that identifies the node in the metadata quorum, which makes its metadata log unusable.
    VoterIdentity,
}

/// The action that ends a fault on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Repair {
    Restart(Loss),
    Resume,
    FixDisk,
}

pub(crate) struct FaultInjector {
    /// [`WEIGHTS`], each multiplied by a random factor, so that a run leaves out some kinds of faults and emphasizes
    /// others.
    weights: [(u64, Kind); WEIGHTS.len()],
    /// The upper bound of the random time between two faults.
    max_interval_ms: u64,
    next_fault: MonotonicTime,
    /// Whether a [`Kind::PowerLossAfterVote`] is waiting for a vote.
    awaits_vote: bool,
    /// The pending repair of each faulty node, and the time at which it is due.
    repairs: BTreeMap<u32, (MonotonicTime, Repair)>,
    /// The time at which each blocked link, as (sender, destination), is unblocked.
    blocked_until: BTreeMap<(u32, u32), MonotonicTime>,
    copies: DiskCopies,
    /// A member of the quorum that was rolled back and has not caught up yet. No faults are injected in the meantime,
    /// because the quorum tolerates a rollback only while the other voters are reachable.
    rolled_back_voter: Option<u32>,
}

impl Actor for FaultInjector {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let cluster = &world.cluster;
        let now = world.cluster.now();
        let is_due = |time| time <= now || !world.is_fault_phase();
        for ((from, to), _) in self.blocked_until.extract_if(.., |_, until| is_due(*until)) {
            cluster.unblock(from, to);
        }
        for node in world.plan.nodes() {
            if cluster.storage(node).is_killed() {
                world.count("kills at a storage operation");
                self.kill(world, rng, node, None);
            }
            if let Some(&(time, repair)) = self.repairs.get(&node) {
                if is_due(time) {
                    self.repair(world, rng, node, repair);
                }
            } else {
                // `clear_damage_if_recovered` verifies the replicas, which would reveal the corruption. Delay that
                // call, so that clients and followers can find the corruption first.
                let is_corrupt = world.model.lock().damaged.get(&node) == Some(&Damage::Corruption);
                if !is_corrupt || rng.one_in(40) {
                    protection::clear_damage_if_recovered(&mut world.model.lock(), node);
                }
            }
        }
        let voter = world.model.lock().metadata.last_node_to_vote.take();
        if let Some(node) = self.rolled_back_voter
            && world.model.lock().metadata.has_caught_up(node)
        {
            self.rolled_back_voter = None;
        }
        if !world.is_fault_phase() || self.rolled_back_voter.is_some() {
            cluster.set_faults(Faults::NONE);
            for node in world.plan.nodes() {
                cluster.storage(node).clear_faults();
            }
        } else if self.awaits_vote
            && let Some(node) = voter
        {
            self.awaits_vote = false;
            world.count("power losses after a vote");
            self.kill(world, rng, node, None);
            self.repair(world, rng, node, Repair::Restart(Loss::Power));
        } else if self.next_fault <= now {
            self.next_fault = now.after(millis(rng.below(self.max_interval_ms)));
            self.inject(world, rng);
        }
        let mut delay = millis(rng.between(1, 15));
        for (repair_time, _) in self.repairs.values() {
            delay = delay.min(repair_time.since(cluster.now()));
        }
        delay
    }

    fn has_recovered(&self, world: &World) -> bool {
        // A node that was killed while it started gets its repair only in the next step.
        if world.plan.nodes().any(|node| world.cluster.storage(node).is_killed()) {
            return false;
        }
        let sees_all_nodes = |node| active_nodes(&world.cluster.log(node)).into_iter().eq(world.plan.nodes());
        self.repairs.is_empty() && world.model.lock().damaged.is_empty() && world.plan.nodes().all(sees_all_nodes)
    }
}

impl FaultInjector {
    pub(crate) fn new(world: &World, rng: &mut Rng) -> Self {
        let weights = WEIGHTS.map(|(weight, kind)| (weight * rng.pick(&[0, 1, 1, 3]), kind));
        Self {
            weights,
            max_interval_ms: rng.pick(&[250, 550, 900]),
            next_fault: MonotonicTime::default(),
            awaits_vote: false,
            repairs: BTreeMap::new(),
            blocked_until: BTreeMap::new(),
            copies: DiskCopies::new(world),
            rolled_back_voter: None,
        }
    }

    fn inject(&mut self, world: &World, rng: &mut Rng) {
        let cluster = &world.cluster;
        let kind = rng.weighted(&self.weights);
        self.copies.take(world, world.plan.random_node(rng));
        let controller = world.model.lock().metadata.controller();
        let node = if let Some(controller) = controller
            && rng.one_in(6)
        {
            controller
        } else {
            world.plan.random_node(rng)
        };
        if self.repairs.contains_key(&node) || cluster.storage(node).is_killed() {
            return;
        }
        let duration = random_duration(rng);
        let end = cluster.now().after(duration);
        let storage = cluster.storage(node);
        world.log(format_args!("fault: {kind:?} on node {node} for {duration:?}"));
        match kind {
            Kind::LossyNetwork => cluster.set_faults(Faults {
                drop_percent: rng.pick(&[0, 2, 10, 30]),
                duplicate_percent: rng.pick(&[0, 10, 50]),
                max_delay_ms: rng.pick(&[0, 3, 10, 30]),
            }),
            Kind::NetworkPartition => {
                world.count("network partitions");
                for (from, to) in random_links(world, rng, node) {
                    cluster.block(from, to);
                    self.blocked_until.insert((from, to), end);
                }
            }
            Kind::Clog => {
                world.count("clogged links");
                for (from, to) in random_links(world, rng, node) {
                    cluster.clog(from, to, duration + millis(rng.below(100)));
                }
            }
            Kind::Pause => {
                world.count("pauses");
                cluster.pause(node);
                self.repairs.insert(node, (end, Repair::Resume));
                self.pause_others(world, end);
            }
            // Only one clock is ever wrong.
            Kind::ClockJump if let Some(time) = world.plan.time => time.correct_clock(world),
            Kind::ClockJump => {
                world.count("clock jumps");
                // Keep the monotonic jump small, because session timeouts assume that the monotonic clocks of all nodes
                // run at similar rates. Wall clocks may be far apart.
                cluster.clock_skew(node).advance(millis(rng.below(20)));
                cluster.clock_skew(node).set_wall(Timestamp(rng.below(4_000) as i64 - 2_000));
            }
            Kind::Kill => {
                world.count("kills");
                self.kill(world, rng, node, None);
            }
            Kind::KillAtOperation => storage.kill_at(storage.operation_count() + rng.below(200)),
            Kind::CleanShutdown => self.shut_down(world, rng, node),
            Kind::Outage => self.stop_all_nodes(world, rng),
            Kind::CorrelatedPowerLoss => {
                let is_total = rng.one_in(2);
                if is_total && world.plan.durability == Durability::Sync {
                    world.count("power losses on all nodes");
                }
                for node in world.plan.nodes() {
                    if is_total || rng.one_in(2) {
                        self.kill(world, rng, node, Some(Loss::Power));
                    }
                }
            }
            Kind::PowerLossAfterVote => self.awaits_vote = true,
            Kind::DiskFull | Kind::IoErrors => {
                let is_safe =
                    protection::mark_damaged_if_safe(&mut world.model.lock(), &world.plan, node, Damage::DiskErrors);
                if is_safe {
                    protection::mark_replicas_until_reopened(&mut world.model.lock(), node, Damage::DiskErrors);
                    break_disk(world, rng, &storage, kind);
                    self.repairs.insert(node, (end, Repair::FixDisk));
                }
            }
        }
    }

    /// Pauses none, some or all of the other healthy nodes until `end`.
    fn pause_others(&mut self, world: &World, end: MonotonicTime) {
        let mut rng = Rng::seeded(end.0);
        let percent = rng.pick(&[0, 0, 50, 100]);
        for node in world.plan.nodes() {
            let is_healthy = !self.repairs.contains_key(&node) && !world.cluster.storage(node).is_killed();
            if is_healthy && rng.below(100) < percent {
                world.log(format_args!("node {node} is paused too"));
                world.cluster.pause(node);
                self.repairs.insert(node, (end, Repair::Resume));
            }
        }
    }

    fn shut_down(&mut self, world: &World, rng: &mut Rng, node: u32) {
        world.count("clean shutdowns");
        let result = world.cluster.log(node).close();
        world.log(format_args!("node {node} closes: {result:?}"));
        self.kill(world, rng, node, None);
    }

    fn stop_all_nodes(&mut self, world: &World, rng: &mut Rng) {
        world.count("outages");
        let is_clean = rng.one_in(2);
        for node in world.plan.nodes() {
            match self.repairs.get(&node) {
                Some((_, Repair::Restart(_))) => {}
                None if is_clean && !world.cluster.storage(node).is_killed() => self.shut_down(world, rng, node),
                _ => self.kill(world, rng, node, None),
            }
        }
    }

    /// Kills a node and schedules its restart. If `loss` is `None`, it is chosen at random.
    fn kill(&mut self, world: &World, rng: &mut Rng, node: u32, loss: Option<Loss>) {
        world.log(format_args!("node {node} dies"));
        let process = world.model.lock().remove_process(node);
        drop(process);
        world.cluster.kill(node);
        let losses = [
            (3, Loss::Nothing),
            (3, Loss::Power),
            (2, Loss::UnsyncedWrites),
            (5, Loss::Rollback),
            (2, Loss::Disk),
            (2, Loss::Segment),
            (1, Loss::VoterIdentity),
        ];
        let loss = loss.unwrap_or_else(|| rng.weighted(&losses));
        self.repairs.insert(node, (world.cluster.now().after(random_duration(rng)), Repair::Restart(loss)));
    }

    fn repair(&mut self, world: &World, rng: &mut Rng, node: u32, repair: Repair) {
        self.repairs.remove(&node);
        match repair {
            Repair::Restart(loss) => return self.restart(world, rng, node, loss),
            Repair::Resume => world.cluster.resume(node),
            Repair::FixDisk => {
                world.cluster.storage(node).clear_faults();
                let model = &mut *world.model.lock();
                let replicas = model.partitions.values().filter_map(|partition| partition.replicas.get(&node));
                for replica in replicas {
                    if !replica.is_healthy() {
                        model.trace.count("poisoned replicas");
                    }
                }
            }
        }
        world.log(format_args!("repair: {repair:?} on node {node}"));
    }

    /// Restarts a node. Applies `loss` first, unless that would put committed records or the quorum at risk.
    fn restart(&mut self, world: &World, rng: &mut Rng, node: u32, loss: Loss) {
        let loss = if self.mark_damaged_if_safe(world, node, loss) { loss } else { Loss::Nothing };
        world.log(format_args!("node {node} restarts and has lost: {loss:?}"));
        if matches!(loss, Loss::Power | Loss::UnsyncedWrites | Loss::Rollback) {
            protection::mark_replicas_until_reopened(&mut world.model.lock(), node, Damage::LostData);
        }
        match loss {
            Loss::Nothing => self.copies.take(world, node),
            Loss::Power => {
                world.count("power losses");
                world.cluster.power_loss(node);
            }
            Loss::UnsyncedWrites => {
                world.count("lost writes without a reboot");
                world.cluster.lose_unsynced_writes(node);
            }
            Loss::Rollback => self.roll_back(world, rng, node),
            Loss::Segment => corrupt_segment(world, rng, node),
            Loss::VoterIdentity => {
                self.copies.discard(node);
                corrupt_voter_identity(world, rng, node);
            }
            Loss::Disk => {
                self.copies.discard(node);
                wipe(world, rng, node);
            }
        }
        if world.is_fault_phase() && self.rolled_back_voter.is_none() && rng.one_in(6) {
            world.cluster.storage(node).kill_at(rng.below(400));
        }
        start(world, node);
    }

    /// Returns `true` if the cluster must survive `loss` on `node`, and marks the node as damaged if necessary.
    fn mark_damaged_if_safe(&self, world: &World, node: u32, loss: Loss) -> bool {
        let model = &mut *world.model.lock();
        let would_hide_corruption = protection::has_unseen_corruption(model, node);
        let damage = match loss {
            Loss::Power | Loss::UnsyncedWrites if would_hide_corruption => return false,
            Loss::Power if world.plan.durability == Durability::Sync => return true,
            Loss::Disk | Loss::VoterIdentity | Loss::Rollback if self.rolled_back_voter.is_some() => return false,
            Loss::Nothing | Loss::VoterIdentity => return true,
            Loss::Disk if !model.metadata.keeps_majority(Some(node)) => return false,
            Loss::Rollback if !self.can_roll_back(model, node) => return false,
            Loss::Power | Loss::Disk => Damage::LostData,
            Loss::Rollback => Damage::Rollback,
            // Without a reboot, recovery takes torn writes for corruption, and repairs them from other replicas.
            Loss::Segment | Loss::UnsyncedWrites => Damage::Corruption,
        };
        protection::mark_damaged_if_safe(model, &world.plan, node, damage)
    }

    fn can_roll_back(&self, model: &Model, node: u32) -> bool {
        let metadata = &model.metadata;
        let has_working_disks = model.damaged.values().all(|damage| *damage != Damage::DiskErrors);
        let is_safe_for_quorum = has_working_disks
            && metadata.is_fully_committed()
            && metadata.keeps_majority(Some(node))
            && !metadata.was_sole_voter(node);
        self.copies.has_copy(node) && (metadata.identities(node).is_empty() || is_safe_for_quorum)
    }

    /// Puts an earlier copy of a node's disk back. If the node is in the quorum, also makes all other nodes reachable.
    fn roll_back(&mut self, world: &World, rng: &mut Rng, node: u32) {
        self.copies.restore(world, rng, node);
        if world.model.lock().metadata.identities(node).is_empty() {
            return;
        }
        self.rolled_back_voter = Some(node);
        self.blocked_until.clear();
        world.cluster.heal();
        world.cluster.set_faults(Faults::NONE);
        for other in world.plan.nodes().filter(|other| *other != node) {
            world.cluster.storage(other).clear_faults();
            if world.cluster.storage(other).is_killed() {
                self.kill(world, rng, other, None);
            }
            if let Some(&(_, repair)) = self.repairs.get(&other) {
                self.repair(world, rng, other, repair);
            }
            for to in world.plan.nodes() {
                world.cluster.clog(other, to, Duration::ZERO);
                world.cluster.clog(to, other, Duration::ZERO);
            }
        }
    }
}

/// Starts a node that is not running.
pub(crate) fn start(world: &World, node: u32) {
    let cluster = &world.cluster;
    let storage = cluster.storage(node);
    if storage.contents(format!("{DIRECTORY}/journal-0.taffrail")).is_some() {
        world.count("journal replays");
    }
    let mut config = cluster.config().clone();
    // A third of the starts roll the longer list back.
    if world.plan.grows_by_list() && !Rng::seeded(cluster.now().0).one_in(3) {
        world.count("starts with a longer list of voters");
        config = config.voters([0, 1, 2].map(NodeId));
    }
    // If the node is configured as the only voter, give it the current voters instead. With an empty disk, it could
    // not find the cluster otherwise.
    if config.get_voters() == [NodeId(node)] {
        config = config.voters(world.model.lock().metadata.voters().into_iter().map(NodeId));
    }
    match time_faults::start_node(world, node, config) {
        Ok(()) => {
            world.model.lock().processes.insert(node, Process { node, log: cluster.log(node), storage });
        }
        Err(error) => assert!(storage.is_killed(), "node {node} fails to start: {error}"),
    }
}

fn wipe(world: &World, rng: &mut Rng, node: u32) {
    world.count("lost disks");
    world.cluster.wipe(node);
    // Sometimes format a wiped initial voter, which is an operator mistake that must be harmless. Never do so if the
    // node is the only initial voter, because that would create another cluster.
    if world.plan.initial_voters > node.max(1) && rng.one_in(2) {
        world.log(format_args!("node {node} is formatted again"));
        world.count("voters formatted again");
        world.cluster.format(node).unwrap();
    }
    let model = &mut *world.model.lock();
    model.metadata.on_wipe(node, &mut model.trace);
}

fn break_disk(world: &World, rng: &mut Rng, storage: &MemoryStorage, kind: Kind) {
    let fault = if let Kind::DiskFull = kind {
        world.count("full disks");
        Fault::NoSpace
    } else {
        world.count("I/O errors");
        rng.pick(&[Fault::Io, Fault::Io, Fault::SyncFailure, Fault::ShortWrite(40)])
    };
    let model = world.model.clone();
    let period = rng.pick(&[1, 7, 41]);
    world.log(format_args!("one in {period} operations on the disk fails with {fault:?}"));
    match fault {
        Fault::NoSpace => storage.set_disk_full(),
        // The simulator locks the model while it inspects a replica. Inject no errors during that time, because the
        // simulator's own reads must not fail.
        _ => {
            storage.fail_when(move |operation| {
                let should_fail = operation.number % period == 0 && !model.is_locked();
                if should_fail { Some(fault) } else { None }
            });
        }
    }
}

/// Returns a duration that is far below, near or above the timeouts.
fn random_duration(rng: &mut Rng) -> Duration {
    let limit = rng.pick(&[4, 20, 400, 400, 800, 800, 1_500, 1_500]);
    millis(rng.below(limit))
}

/// The direction of the links that a fault affects, seen from the side that contains the chosen node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Both,
    Outgoing,
    Incoming,
}

/// Splits the nodes into two random sides, one of which contains `node`. Returns some or all of the links between the
/// sides as (sender, destination), in one or both directions.
fn random_links(world: &World, rng: &mut Rng, node: u32) -> Vec<(u32, u32)> {
    let is_alone = rng.one_in(2);
    let is_partial = rng.one_in(3);
    let mut inside = Vec::new();
    let mut outside = Vec::new();
    for other in world.plan.nodes() {
        if other == node || (!is_alone && rng.one_in(3)) {
            inside.push(other);
        } else {
            outside.push(other);
        }
    }
    if is_partial {
        outside.retain(|_| rng.one_in(2));
    }
    let direction = rng.pick(&[Direction::Both, Direction::Both, Direction::Outgoing, Direction::Incoming]);
    let mut links = Vec::new();
    for &inside_node in &inside {
        for &outside_node in &outside {
            if direction != Direction::Incoming {
                links.push((inside_node, outside_node));
            }
            if direction != Direction::Outgoing {
                links.push((outside_node, inside_node));
            }
        }
    }
    world.log(format_args!("the fault affects the links {links:?}"));
    links
}
