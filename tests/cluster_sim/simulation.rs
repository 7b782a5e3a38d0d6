//! Starts the cluster, schedules the actors, and waits for recovery.
//!
//! The actors (the simulated clients and the fault injector) run in the callback of [`TestCluster::on_step`], which is
//! also invoked while an actor is in a blocking call. The actors' calls therefore overlap by nesting on a single
//! thread: a blocked call returns only after all calls that started later have returned.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::clock::MonotonicTime;

use crate::admin::Admin;
use crate::appenders::AppenderActor;
use crate::expiry::{self, AgeChecker};
use crate::faults::FaultInjector;
use crate::groups::{Member, SharedGroup};
use crate::hints::HintInjector;
use crate::lasting_faults::{self, LastingFaultInjector};
use crate::model::{Process, SharedModel};
use crate::plan::{CLEANED, EVENTS, INTERNAL_TOPICS, Plan, Resets, WAL, millis};
use crate::producers::ProducerActor;
use crate::readers::ReaderActor;
use crate::reassignments::ReassignmentAdmin;
use crate::replicas::PartitionModel;
use crate::rng::Rng;
use crate::stray::StrayNode;
use crate::support::cluster::TestCluster;
#[cfg(feature = "tiering")]
use crate::tier::{
    self,
    actors::{Archiver, StoreFaultInjector, TierAdmin},
};
use crate::transactions::TransactionActor;
use crate::voters::VoterAdmin;
use crate::world::{Actor, World};
use crate::{groups, liveness, observer, outage, quorum_observer, resets, scenarios, transactions};

/// The time within which everything must recover after the faults.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_secs(12);

/// The index of the fault injector among the actors.
const FAULT_INJECTOR: usize = 0;

/// An actor, and the time at which it acts next.
struct Scheduled {
    name: &'static str,
    actor: Box<dyn Actor>,
    rng: Rng,
    next_step: MonotonicTime,
}

struct Simulation {
    /// An actor is locked during its step, so that nested steps skip it.
    actors: Vec<Mutex<Scheduled>>,
    world: World,
}

/// Runs the simulation, and panics at the first violation.
pub(crate) fn run(plan: Plan, model: &SharedModel) {
    model.lock().trace.log(format_args!("{plan:?}"));
    let world = start(plan, model);
    let group = SharedGroup::default();
    let actors = create_actors(&world, &group);
    // Leak the simulation if the run panics, because dropping a client could panic again.
    let simulation = ManuallyDrop::new(Arc::new(Simulation { actors, world }));
    let world = &simulation.world;
    let weak = Arc::downgrade(&simulation);
    world.cluster.on_step(move || match weak.upgrade() {
        Some(simulation) => simulation.step(),
        None => MonotonicTime(u64::MAX),
    });

    world.cluster.run_for(plan.duration);
    while let Some(reason) = simulation.pending_recovery() {
        if world.cluster.now() >= world.faults_end.after(RECOVERY_TIME) {
            let awaits_operator = model.lock().partitions.values().any(PartitionModel::awaits_operator);
            if awaits_operator {
                world.count("runs that end with the only copy of uncommitted records corrupt");
                return;
            }
            world.log(format_args!("{:?}", world.cluster.log(0).describe_group(groups::GROUP)));
            for node in plan.nodes() {
                let quorum = world.cluster.log(node).cluster().unwrap().describe().map(|cluster| cluster.quorum);
                world.log(format_args!("node {node} sees {quorum:?}"));
                world.log(format_args!("node {node} has the files {:?}", world.cluster.storage(node).paths()));
            }
            panic!("liveness: {reason}");
        }
        group.check_has_owners(world, simulation.is_cluster_healthy());
        world.cluster.run_for(millis(50));
    }
    let Simulation { actors, world } = Arc::into_inner(ManuallyDrop::into_inner(simulation)).unwrap();
    world.cluster.set_refusals([]);
    check_partitions(&world);
    group.check_final_offsets(&world);
    transactions::check_final_offsets(&world);
    #[cfg(feature = "tiering")]
    tier::ending::check(&world);
    for node in plan.nodes() {
        let Process { storage, .. } = model.lock().remove_process(node).unwrap();
        world.cluster.kill(node);
        let mut hasher = DefaultHasher::new();
        for path in &storage.paths() {
            (path, storage.contents(path)).hash(&mut hasher);
        }
        world.log(format_args!("the files of node {node} have the hash {:x}", hasher.finish()));
    }
    drop(actors);
    outage::restart_majority(&world);
    expiry::run_quietly(&world);
    scenarios::run(plan, model);
    #[cfg(feature = "raft")]
    crate::growth::run(plan, model);
    crate::idle::run(plan, model);
    crate::deploys::run(plan);
    crate::leases::run(plan);
    #[cfg(feature = "tiering")]
    if let Some(tier) = plan.tier {
        tier::scenarios::run(plan, tier, model);
    }
    crate::service_host::run(plan, model);
}

fn start(plan: Plan, model: &SharedModel) -> World {
    let shared = model.clone();
    let cluster = TestCluster::builder(plan.nodes().end - 1)
        .seed(plan.seed)
        .interleave_workers(!plan.seed.is_multiple_of(7) || plan.commit_bound.is_some())
        .voters(0..plan.initial_voters)
        .wrap_storage(lasting_faults::storage_wrapper(&plan))
        .config(|config| plan.configure_cluster(config))
        .customize(move |node, builder| {
            if plan.stray_node == Some(node) {
                return builder;
            }
            let model = shared.clone();
            let quorum_model = shared.clone();
            #[cfg(feature = "tiering")]
            let builder = match &mut shared.lock().tier {
                Some(tier) => tier.store.connect(node, builder),
                None => builder,
            };
            plan.configure_node(node, builder)
                .replication(move |context| observer::create(&model, context))
                .quorum(move |context| quorum_observer::create(&quorum_model, context))
        })
        .start();
    for node in plan.nodes() {
        model.lock().processes.insert(node, Process { node, log: cluster.log(node), storage: cluster.storage(node) });
    }
    for topic in [EVENTS, CLEANED] {
        cluster.create_topic(topic, plan.topic_config(topic));
    }
    if plan.appenders.is_some() {
        cluster.create_topic(WAL.0, plan.topic_config(WAL.0));
    }
    // The first use of each coordinator creates its topic.
    let log = cluster.log(0);
    retry_setup(|| log.transactional_producer("setup").open().map(drop));
    retry_setup(|| {
        let mut consumer = log.consumer("setup").assign([(EVENTS, 0)]).open()?;
        consumer.commit_offsets([((EVENTS, 0), taffrail::Offset::ZERO)])
    });
    for topic in INTERNAL_TOPICS {
        let config = plan.with_small_segments(log.describe_topic(topic).unwrap().config);
        // Segments must be large enough for a coordinator's largest batch, so internal topics roll by age instead.
        log.set_topic_config(topic, config.segment_bytes(16_000).max_segment_age(Some(millis(300)))).unwrap();
    }
    // The model learns a partition's state from its replicas, and a delayed worker can hold back the only one.
    let deadline = cluster.now().after(plan.session_timeout);
    while model.lock().partitions.values().any(|partition| partition.applied_epochs.is_empty()) {
        assert!(cluster.now() < deadline, "liveness: a new partition has no running replica");
        cluster.run_for(millis(1));
    }
    World { plan, model: model.clone(), faults_end: cluster.now().after(plan.duration), cluster }
}

/// Makes up to five attempts at `call`, because the workers' injected delays alone can exceed the API timeout, or
/// shrink an ISR during a write. The call must be safe to repeat.
fn retry_setup(call: impl Fn() -> taffrail::Result<()>) {
    for _ in 0..4 {
        let Err(error) = call() else { return };
        assert!(
            matches!(error.kind(), taffrail::ErrorKind::Retriable | taffrail::ErrorKind::OutcomeUnknown),
            "{error}"
        );
    }
    call().unwrap();
}

fn create_actors(world: &World, group: &SharedGroup) -> Vec<Mutex<Scheduled>> {
    let plan = world.plan;
    let mut rng = Rng::seeded(plan.seed);
    let mut actors: Vec<(_, Box<dyn Actor>)> = vec![
        ("the fault injector", Box::new(FaultInjector::new(world, &mut rng))),
        ("a producer", Box::<ProducerActor>::default()),
        ("a producer", Box::<ProducerActor>::default()),
        ("a reader", Box::<ReaderActor>::default()),
        ("the admin client", Box::<Admin>::default()),
    ];
    if let Some(fault) = plan.lasting_fault {
        actors[FAULT_INJECTOR].1 = Box::new(LastingFaultInjector::new(fault));
    }
    if plan.commit_bound.is_some() {
        let (injector, prober) = liveness::actors(world, &mut rng);
        actors[FAULT_INJECTOR].1 = injector;
        actors.push(("the client that times commits", prober));
    }
    if plan.changes_voters {
        actors.push(("the client that changes voters", Box::<VoterAdmin>::default()));
    }
    if plan.moves_replicas {
        actors.push(("the client that moves replicas", Box::<ReassignmentAdmin>::default()));
    }
    for index in 0..rng.below(3) {
        actors.push(("a transactional producer", Box::new(TransactionActor::new(index))));
    }
    for _ in 0..rng.pick(&[0, 2, 2, 3]) {
        actors.push(("a group member", Box::new(Member::new(group.clone()))));
    }
    #[cfg(feature = "tiering")]
    if plan.tier.is_some() {
        actors.push(("the store's fault injector", Box::new(StoreFaultInjector)));
        actors.push(("the client that asks for uploads", Box::new(Archiver)));
        actors.push(("the client that disables tiers", Box::<TierAdmin>::default()));
    }
    if plan.appenders.is_some() {
        for _ in 0..2 {
            actors.push(("an appender", Box::<AppenderActor>::default()));
        }
    }
    if !plan.seed.is_multiple_of(3) {
        actors.push(("the injector of hints", Box::new(HintInjector)));
    }
    if let Some(node) = plan.stray_node {
        actors.push(("the stray node", Box::new(StrayNode::new(world, node))));
    }
    if let Some(age) = plan.time.and_then(|time| time.cleaned_age) {
        actors.push(("the checker of ages", Box::new(AgeChecker::new(age))));
    }
    if plan.resets == Resets::OfRunningGroup {
        actors.extend(resets::actors());
    }
    let schedule =
        |(name, actor)| Scheduled { name, actor, rng: Rng::seeded(rng.next_seed()), next_step: MonotonicTime(0) };
    actors.into_iter().map(schedule).map(Mutex::new).collect()
}

fn check_partitions(world: &World) {
    let model = &mut *world.model.lock();
    #[cfg(feature = "tiering")]
    if let Some(tier) = &model.tier {
        tier.store.bucket.stop_faults();
    }
    for partition in model.partitions.values_mut() {
        partition.check_contents(&mut model.history, &mut model.trace);
    }
    for loss in world.cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss {
        let name = loss.partition;
        let epoch = loss.leader_epoch;
        let is_protected = model.partitions.iter().any(|(&(topic, index), partition)| {
            topic == name.topic && index == name.partition && !partition.may_report_loss
        });
        assert!(!is_protected, "{name} reports a possible loss in epoch {epoch}");
    }
}

impl Simulation {
    /// Checks the invariants and runs the actors that are due. Returns the time at which the next actor is due.
    fn step(&self) -> MonotonicTime {
        let world = &self.world;
        let now = self.world.cluster.now();
        if std::thread::panicking() {
            return now;
        }
        assert!(now < world.faults_end.after(2 * RECOVERY_TIME), "liveness: a call does not return");
        world.model.lock().trace.step = now.0 / 1_000_000;
        world.model.lock().check();
        let mut next = now.after(RECOVERY_TIME);
        let is_injector_blocked = self.actors[FAULT_INJECTOR].is_locked();
        for mut scheduled in self.actors.iter().filter_map(Mutex::try_lock) {
            // The injector repairs nothing while it is in a blocking call, and that call cannot return before those
            // that started later. Further calls would therefore keep the faults active during the recovery phase.
            if is_injector_blocked && !world.is_fault_phase() {
                return world.cluster.now().after(millis(1));
            }
            let Scheduled { actor, rng, next_step, .. } = &mut *scheduled;
            if *next_step <= now {
                let delay = actor.step(world, rng);
                *next_step = world.cluster.now().after(delay);
            }
            next = next.min(*next_step);
        }
        next
    }

    /// Returns whether all nodes and partitions have recovered from the faults.
    fn is_cluster_healthy(&self) -> bool {
        let are_faults_repaired = self.actors[FAULT_INJECTOR].lock().actor.has_recovered(&self.world);
        let model = self.world.model.lock();
        are_faults_repaired
            && model.metadata.pending_recovery().is_none()
            && model.partitions.values().all(|partition| partition.pending_recovery().is_none())
    }

    /// Describes something that has not recovered from the faults yet.
    fn pending_recovery(&self) -> Option<String> {
        self.world.model.lock().refresh_states();
        self.world.model.lock().check();
        if let Some(reason) = self.world.model.lock().metadata.pending_recovery() {
            return Some(format!("the quorum {reason}"));
        }
        for (id, partition) in &self.world.model.lock().partitions {
            if let Some(reason) = partition.pending_recovery() {
                return Some(format!("{id:?} {reason}"));
            }
        }
        let mut actors = self.actors.iter().map(Mutex::lock);
        actors
            .find(|scheduled| !scheduled.actor.has_recovered(&self.world))
            .map(|scheduled| format!("{} is stuck", scheduled.name))
    }
}
