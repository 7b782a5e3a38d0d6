//! The single-node simulator.
//!
//! [`World`] runs the main loop. At each step it picks an actor, which calls the real log and checks the result against
//! a model of the allowed outcomes.
//!
//! - Actors: `producers`, `transactions`, `readers`, `groups`, `admin`, `retention` and `compaction`.
//! - Group members: `members`, `polls`, `commits`, `txn_offsets`, `assignment` and `listener`.
//! - Faults: `faults` and `restart`.
//! - Models: `model`, `topic_model`, `txn_model` and `group_model`.
//! - Checks: `invariants` after every step, `scan` on whole partitions, and `liveness` and `group_liveness` after
//!   faults stop.

#![expect(clippy::cast_possible_truncation, clippy::cast_possible_wrap, reason = "simulated values are small")]

mod admin;
mod assignment;
mod commits;
mod compaction;
mod faults;
mod group_liveness;
mod group_model;
mod groups;
mod invariants;
mod listener;
mod liveness;
mod members;
mod model;
mod plan;
mod polls;
mod producers;
mod readers;
mod record;
mod restart;
mod retention;
mod rng;
mod scan;
mod topic_model;
mod trace;
mod transactions;
mod txn_driver;
mod txn_model;
mod txn_offsets;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

pub(crate) use trace::{Counters, MIN_SEEDS_FOR_COMMON_EVENTS};
use world::World;

/// The result of a successful run.
pub(crate) struct RunReport {
    /// The trace of every step, followed by a hash of every file.
    pub(crate) lines: Vec<String>,
    pub(crate) counters: Counters,
}

/// Runs the simulation for one seed.
///
/// # Panics
///
/// Panics if an invariant is violated.
pub(crate) fn run(seed: u64) -> RunReport {
    let mut world = World::new(seed);
    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    if let Err(panic) = result {
        eprintln!("{}", world.trace.failure_report(seed));
        std::mem::forget(world);
        resume_unwind(panic);
    }
    world.take_report()
}
