//! Breaks the disk of one node for the rest of the fault phase, and checks that the cluster stays live meanwhile.
//!
//! The cluster has three voters and three replicas. The usual clients run and are checked as always. In addition, the
//! injector repeats a *round*: it writes to every partition, reads the records back, commits an offset and commits a
//! transaction. It repairs the disk only after enough rounds have succeeded, and fails the run if they do not.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::storage::Storage;
use taffrail::types::IsolationLevel::ReadUncommitted;
use taffrail::{Delivery, Error, Offset};

use crate::model::{Damage, Process};
use crate::plan::{EVENTS, LastingFault, LastingFaultKind, PartitionId, Plan, USER_PARTITIONS, millis};
use crate::protection;
use crate::rng::Rng;
use crate::support::blocked_read::BlockedRead;
use crate::support::broken_disk::BrokenDisk;
use crate::support::cluster::{Faults, active_nodes};
use crate::world::{Actor, World};

/// The faults, which consecutive seeds take in turn, and their events.
const KINDS: [(LastingFaultKind, &str); 6] = [
    (LastingFaultKind::Broken(BrokenDisk::ReadOnly), "disks that stay read-only"),
    (LastingFaultKind::Broken(BrokenDisk::Dead), "disks that stay dead"),
    (LastingFaultKind::Broken(BrokenDisk::Full), "disks that stay full"),
    (LastingFaultKind::KeptFull, "disks that stay full"),
    (LastingFaultKind::Frozen, "disks that stay frozen"),
    (LastingFaultKind::Blocked, "disks that stay frozen"),
];
pub(crate) const REQUIRED_EVENTS: &[&str] = &["disks that stay full", "disks that stay frozen", ROUND_EVENT];
const ROUND_EVENT: &str = "rounds during a lasting fault";

/// The number of rounds that must succeed during the fault. The last one must start after the fault phase.
const REQUIRED_ROUNDS: u32 = 3;
/// The time after the fault phase by which those rounds must have succeeded. The other clients' blocking calls can
/// delay a round by seconds, but no such call starts during a round in that time.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The name of the group and of the transactional producer.
const CLIENT: &str = "rounds";

pub(crate) fn plan(seed: u64) -> Plan {
    let base = Plan::new(seed);
    let mut rng = Rng::seeded(base.seed);
    let (kind, _) = KINDS[seed as usize % KINDS.len()];
    let Plan { data_node_count, client_only_node, .. } = base;
    let first_data_node = u32::from(client_only_node == Some(0));
    let node = first_data_node + rng.index(data_node_count as usize) as u32;
    // The lag limit must not be what removes a replica whose writes fail.
    let max_replica_lag = match kind {
        LastingFaultKind::Broken(_) | LastingFaultKind::KeptFull => Duration::from_secs(60),
        LastingFaultKind::Frozen | LastingFaultKind::Blocked => base.max_replica_lag,
    };
    Plan {
        initial_voters: 3,
        changes_voters: false,
        moves_replicas: false,
        replication_factor: 3,
        min_isr: 2,
        max_replica_lag,
        lasting_fault: Some(LastingFault { node, kind }),
        time: None,
        ..base
    }
}

pub(crate) struct LastingFaultInjector {
    fault: LastingFault,
    phase: Phase,
    /// The process that runs the rounds. It may be that of the faulty node.
    client: Option<Process>,
    blocked_read: Option<BlockedRead>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Healthy,
    Faulty { rounds: u32 },
    Repaired,
}

impl Actor for LastingFaultInjector {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let Some(client) = self.client.clone() else {
            self.client = world.random_process(rng);
            return millis(1);
        };
        match self.phase {
            Phase::Healthy => {
                if run_round(world, rng, &client).is_some() {
                    self.inject(world, rng);
                    self.phase = Phase::Faulty { rounds: 0 };
                }
            }
            Phase::Faulty { mut rounds } => {
                let is_last = !world.is_fault_phase() && rounds + 1 >= REQUIRED_ROUNDS && self.is_detected(&client);
                let has_succeeded = run_round(world, rng, &client).is_some();
                if has_succeeded {
                    world.count(ROUND_EVENT);
                    rounds += 1;
                }
                self.phase = Phase::Faulty { rounds };
                check_deadline(world, self.fault, rounds);
                if has_succeeded && is_last {
                    self.repair(world, rng);
                    self.phase = Phase::Repaired;
                }
            }
            Phase::Repaired => protection::clear_damage_if_recovered(&mut world.model.lock(), self.fault.node),
        }
        millis(rng.between(1, if world.is_fault_phase() { 400 } else { 50 }))
    }

    fn has_recovered(&self, world: &World) -> bool {
        let sees_all_nodes = |node| active_nodes(&world.cluster.log(node)).into_iter().eq(world.plan.nodes());
        self.phase == Phase::Repaired && world.model.lock().damaged.is_empty() && world.plan.nodes().all(sees_all_nodes)
    }
}

impl LastingFaultInjector {
    pub(crate) const fn new(fault: LastingFault) -> Self {
        Self { fault, phase: Phase::Healthy, client: None, blocked_read: None }
    }

    fn inject(&mut self, world: &World, rng: &mut Rng) {
        let LastingFault { node, kind } = self.fault;
        let storage = world.cluster.storage(node);
        match kind {
            LastingFaultKind::Broken(BrokenDisk::Full) => BrokenDisk::Full.apply(&storage),
            LastingFaultKind::Broken(disk) => {
                let model = world.model.clone();
                // The simulator's own reads, which it makes while the model is locked, must not fail.
                storage.fail_when(move |operation| if model.is_locked() { None } else { disk.fault_for(operation) });
            }
            LastingFaultKind::KeptFull => storage.set_disk_full(),
            LastingFaultKind::Frozen => world.cluster.pause(node),
            LastingFaultKind::Blocked => self.blocked_read = Some(BlockedRead::start_on_disk(&world.cluster.log(node))),
        }
        if self.makes_writes_fail() {
            let model = &mut *world.model.lock();
            model.damaged.insert(node, Damage::DiskErrors);
            protection::mark_replicas_until_reopened(model, node, Damage::DiskErrors);
        }
        if rng.one_in(2) {
            world.cluster.set_faults(Faults {
                drop_percent: rng.pick(&[0, 2]),
                duplicate_percent: 10,
                max_delay_ms: 3,
            });
        }
        world.log(format_args!("fault: {:?}", self.fault));
        world.count(KINDS.iter().find(|(other, _)| *other == kind).unwrap().1);
        if world.model.lock().metadata.controller() == Some(node) {
            world.count("lasting faults on the active controller");
        }
    }

    const fn makes_writes_fail(&self) -> bool {
        matches!(self.fault.kind, LastingFaultKind::Broken(_) | LastingFaultKind::KeptFull)
    }

    /// Returns `false` while a node with a blocked operation is not fenced. Rounds would succeed even then.
    fn is_detected(&self, client: &Process) -> bool {
        self.makes_writes_fail() || !active_nodes(&client.log).contains(&self.fault.node)
    }

    fn repair(&mut self, world: &World, rng: &mut Rng) {
        let node = self.fault.node;
        let cluster = &world.cluster;
        world.log(format_args!("repair: the disk of node {node} works again"));
        cluster.set_faults(Faults::NONE);
        cluster.resume(node);
        BrokenDisk::repair(&cluster.storage(node));
        if let Some(read) = self.blocked_read.take() {
            read.finish();
        }
        // An operator may have to reboot the machine to repair its disk.
        if self.makes_writes_fail() && rng.one_in(3) {
            world.log(format_args!("node {node} restarts and has lost its unsynced writes"));
            let process = world.model.lock().remove_process(node);
            drop(process);
            cluster.kill(node);
            cluster.power_loss(node);
            cluster.restart(node);
            let process = Process { node, log: cluster.log(node), storage: cluster.storage(node) };
            world.model.lock().processes.insert(node, process);
        }
    }
}

fn check_deadline(world: &World, fault: LastingFault, rounds: u32) {
    let deadline: MonotonicTime = world.faults_end.after(GRACE_PERIOD);
    assert!(world.cluster.now() < deadline, "liveness: only {rounds} rounds have succeeded during {fault:?}");
}

/// Returns `None` if any step fails.
fn run_round(world: &World, rng: &mut Rng, process: &Process) -> Option<()> {
    for partition in USER_PARTITIONS {
        let offset = write(world, rng, process, partition)?;
        // The other topic may already have deleted the record.
        if partition.0 == EVENTS {
            read(world, process, partition, offset)?;
            commit_offset(world, process, partition, offset)?;
        }
    }
    commit_transaction(world, rng, process)
}

fn write(world: &World, rng: &mut Rng, process: &Process, partition: PartitionId) -> Option<Offset> {
    let opened = process.log.producer().delivery_timeout(millis(1_000)).open();
    let producer = world.success(process, format_args!("round opens a producer"), opened)?;
    let sender = (rng.next_seed(), None);
    let (id, sent) = world.send(rng, partition, sender, &|topic, record| producer.send(topic, record));
    let result = sent.and_then(Delivery::wait);
    let metadata = world.success(process, format_args!("round writes record {id} to {partition:?}"), result)?;
    world.model.lock().history.on_acknowledged(id, metadata.offset);
    Some(metadata.offset)
}

fn read(world: &World, process: &Process, partition: PartitionId, offset: Offset) -> Option<()> {
    let opened = process.log.reader().partitions([partition]).isolation_level(ReadUncommitted).open();
    let mut reader = world.success(process, format_args!("round opens a reader"), opened)?;
    world.success(process, format_args!("round seeks to {offset}"), reader.seek(partition, offset))?;
    let records = world.success(process, format_args!("round reads {partition:?}"), reader.poll(millis(1_000)))?;
    world.model.lock().check_poll(offset, records.partitions().first()?, ReadUncommitted);
    Some(())
}

fn commit_offset(world: &World, process: &Process, partition: PartitionId, offset: Offset) -> Option<()> {
    let opened = process.log.consumer(CLIENT).assign([partition]).open();
    let mut consumer = world.success(process, format_args!("round opens a consumer"), opened)?;
    world.success(process, format_args!("round commits {offset}"), consumer.commit_offsets([(partition, offset)]))?;
    let committed =
        world.success(process, format_args!("round fetches its offset"), consumer.committed([partition]))?;
    // A commit of an earlier round that timed out can still arrive, but this group then has an offset too.
    let has_offset = committed.iter().any(|(name, _)| *name == partition.into());
    assert!(has_offset, "lost commit: {partition:?} has no offset after {offset}");
    Some(())
}

fn commit_transaction(world: &World, rng: &mut Rng, process: &Process) -> Option<()> {
    let builder = process.log.transactional_producer(CLIENT).transaction_timeout(millis(1_500));
    let opened = builder.delivery_timeout(millis(1_000)).open();
    let mut producer = world.success(process, format_args!("round opens a transactional producer"), opened)?;
    let transaction = world.success(process, format_args!("round begins a transaction"), producer.begin())?;
    let id = world.model.lock().history.begin(Vec::new());
    let sender = (rng.next_seed(), Some(id));
    for partition in USER_PARTITIONS {
        let (record, sent) =
            world.send(rng, partition, sender, &|topic, record| transaction.send(topic, record).map(Delivery::from));
        world.success(process, format_args!("transaction {id} sends record {record}"), sent.map(drop))?;
    }
    world.model.lock().history.request_commit(id);
    let result = world.outcome(process, format_args!("transaction {id} commits"), transaction.commit())?;
    if !matches!(result, Err(Error::CommitOutcomeUnknown { .. })) {
        world.model.lock().history.decide(id, result.is_ok());
    }
    result.ok()
}

/// Returns the function that prepares the nodes' storage for the plan's fault.
pub(crate) fn storage_wrapper(plan: &Plan) -> fn(Arc<dyn Storage>) -> Arc<dyn Storage> {
    match plan.lasting_fault {
        Some(LastingFault { kind: LastingFaultKind::Blocked, .. }) => BlockedRead::wrap_storage,
        _ => |storage| storage,
    }
}
