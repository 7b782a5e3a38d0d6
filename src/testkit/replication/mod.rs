//! Conformance suite for [`Replication`]. The numbers in failure messages refer to the rules documented on the trait.

mod harness;
mod model_controller;
mod model_log;

use std::ops::Range;
use std::time::Duration;

use crate::cluster::replication::{Replication, ReplicationContext};
use crate::util::random::Random;
use harness::Step::{
    AlterPartition, Append, ApplyMetadata, DeleteRecords, DeliverOutcome, DeliverResponse, DiskLoss, Elect, Fence,
    Flush, InvalidFetches, PowerLoss, Replicate, SendFetch, TimeOut, Unfence, Wait,
};
use harness::{Factory, Harness, MAX_LAG, Step};

/// The number of random steps per seed.
const STEPS: u32 = 600;
/// Each seed draws its number of replicas from this list.
const REPLICA_COUNTS: [usize; 6] = [1, 2, 3, 3, 3, 5];

/// Checks that a protocol satisfies the [`Replication`] contract. `factory` creates the instance of one replica.
///
/// The suite first runs fixed scenarios. Each seed then runs one to five replicas through a random sequence of appends,
/// elections, power losses, disk losses, stale metadata, lost responses and late ISR changes. It uses models of the
/// logs and the controller, and does no I/O.
///
/// ```
/// use taffrail::cluster::replication::IsrReplication;
/// taffrail::testkit::replication_suite(0..10, &|context| Box::new(IsrReplication::new(context)));
/// ```
///
/// # Panics
///
/// Panics at the first violation, naming the rule and the scenario or seed.
pub fn replication_suite(seeds: Range<u64>, factory: &dyn Fn(&ReplicationContext) -> Box<dyn Replication>) {
    run_scenarios(factory);
    for seed in seeds {
        let mut random = Random::seeded(seed);
        let replicas = REPLICA_COUNTS[random_index(&mut random, REPLICA_COUNTS.len())];
        let min_isr = 1 + random_index(&mut random, replicas.min(3));
        let mut harness = Harness::new(format!("seed {seed}"), factory, replicas, min_isr);
        for _ in 0..STEPS {
            let step = random_step(&mut random, replicas);
            harness.run(&[step]);
        }
        harness.settle();
    }
}

/// Runs the fixed scenarios. Each starts with three replicas in sync, one committed record, and node 0 as the leader.
/// The number in a [`Step`] is the node at which the step happens. In `AlterPartition`, it instead selects one of the
/// ISR changes that the controller has not handled yet, where 0 is the oldest.
fn run_scenarios(factory: Factory<'_>) {
    let scenario = |name: &str, phases: &[&[Step]]| {
        let mut harness =
            Harness::new(format!("scenario \"{name}\""), factory, /* replicas */ 3, /* min_isr */ 2);
        harness.run(&[Append(0)]);
        harness.settle();
        harness.run(&phases.concat());
        harness.settle();
    };
    let write_to_nodes_0_and_1 = &[Append(0), Flush(0), Replicate(1)];
    let fence_node_2 = &[Fence(2), ApplyMetadata(0)];
    let unfence_node_2 = &[Unfence(2), ApplyMetadata(0)];
    let elect_node_1 = &[Elect, ApplyMetadata(0), ApplyMetadata(1), ApplyMetadata(2)];

    scenario("unsynced leader", &[&[Append(0), Replicate(1), Replicate(2), PowerLoss(0)]]);
    scenario(
        "unsynced follower",
        &[write_to_nodes_0_and_1, &[SendFetch(2), DeliverResponse(2), SendFetch(2), PowerLoss(2)]],
    );
    scenario("stalled follower", &[write_to_nodes_0_and_1, &[Wait(MAX_LAG), AlterPartition(0), ApplyMetadata(0)]]);
    scenario("idle follower rejoins", &[fence_node_2, &[Wait(MAX_LAG * 2)], unfence_node_2]);
    scenario("follower forgets its high watermark", &[&[PowerLoss(2), SendFetch(2)]]);
    scenario("follower loses its disk", &[&[DiskLoss(2), ApplyMetadata(0), AlterPartition(0)]]);
    scenario("follower falls behind the log start", &[fence_node_2, write_to_nodes_0_and_1, &[DeleteRecords(0)]]);
    scenario("too few in-sync replicas", &[&[Fence(1)], fence_node_2, &[Append(0), Flush(0)]]);
    scenario("invalid fetches", &[&[Append(0), Flush(0), InvalidFetches(0)]]);
    scenario(
        "former leader diverges",
        &[&[Append(0), Flush(0)], elect_node_1, &[Append(1), Flush(1), Replicate(2), SendFetch(0)]],
    );
    scenario(
        "new leader has a stale high watermark",
        &[fence_node_2, write_to_nodes_0_and_1, &[Unfence(2)], elect_node_1, &[SendFetch(2)]],
    );
    scenario(
        "ISR change succeeds after its retry is rejected",
        &[
            fence_node_2,
            unfence_node_2,
            &[TimeOut, Wait(Duration::from_secs(1))],
            fence_node_2,
            &[AlterPartition(1), DeliverOutcome],
            write_to_nodes_0_and_1,
            &[Unfence(2), AlterPartition(0)],
        ],
    );
}

fn random_step(random: &mut Random, replicas: usize) -> Step {
    let node = random_index(random, replicas);
    match random.below(200) {
        0 => DiskLoss(node),
        1 => InvalidFetches(node),
        2..4 => PowerLoss(node),
        4..6 => Fence(node),
        6..9 => Elect,
        9..13 => DeleteRecords(node),
        13..17 => TimeOut,
        17..20 => Wait(MAX_LAG),
        20..30 => Wait(Duration::from_millis(random.below(2_000))),
        30..40 => Unfence(node),
        40..55 => {
            let index = usize::from(random.one_in(3));
            AlterPartition(index)
        }
        55..65 => DeliverOutcome,
        65..95 => ApplyMetadata(node),
        95..120 => Append(node),
        120..140 => Flush(node),
        140..160 => SendFetch(node),
        160..180 => DeliverResponse(node),
        _ => Replicate(node),
    }
}

fn random_index(random: &mut Random, len: usize) -> usize {
    usize::try_from(random.below(len as u64)).unwrap_or_default()
}
