//! Deterministic simulation of a single node on in-memory storage, in virtual time.
//!
//! A seed schedules producers, readers, consumer groups, admin operations and clock ticks, and injects power losses,
//! process kills and I/O errors. Invariants are checked after every step. A failure prints the seed, the step and the
//! end of the trace. The same seed reproduces the run exactly.
//!
//! - `TEST_SEED=17 TEST_SEED_COUNT=2000` runs that many seeds, starting at 17. A count of 1 repeats one seed.
//! - `TAFFRAIL_WINDOWS_RULES=1` gives the disks of every seed the rules of Windows, instead of a fifth.
//! - `SIM_TRACE=1` prints the trace during the run.
//! - `SIM_KEEP_GOING=1` continues after a failure, and lists all failures at the end.
//! - With the feature `slow-tests`, every third seed uses tiered topics. `SIM_TIERED=1` makes that all, and 0 none.
//! - With `RUSTFLAGS="--cfg mutants"`, `MUTANT` enables one of the bugs in `src/util/mutants.rs`, which the simulator must
//!   detect.
//!
//! [`World`] runs the main loop. At each step it picks an actor, which calls the real log and checks the result against
//! a model of the allowed outcomes. Over half of the seeds rely on the default `settings`, and `promises` says what the
//! model expects of a topic.
//!
//! - Actors: `producers`, `transactions`, `readers`, `groups`, `admin`, `retention` and `compaction`.
//!   Two of every seven seeds also run `appenders`, as do all from 10,000,000,000 on.
//! - Group members: `members`, `polls`, `pending`, `commits`, `consumer_txns`, `assignment` and `listener`.
//! - Faults: `faults`, `restart` and `time_faults`.
//! - Days and months without any calls: `idle` and `idle_clients`.
//! - The guide's loops with default polls, slow handlers and resets: `service` and `service_host`.
//! - Models: `model`, `topic_model`, `txn_model`, `group_model`, `progress`, `handlers` and `end_offsets`.
//! - Checks: `invariants` after every step, `scan` on whole partitions, and `liveness` and `group_liveness` after
//!   faults stop. `disk_full` then fills the disk and recovers from that. `expiry` lets the records reach their age.
//! - Tiered storage has its own steps, faults and checks in `tiering`.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]
#![expect(clippy::cast_possible_truncation, clippy::cast_possible_wrap, reason = "simulated values are small")]

mod admin;
mod appenders;
mod assignment;
mod commits;
mod compaction;
mod consumer_txns;
#[path = "../support/counts.rs"]
mod counts;
mod coverage;
mod disk_full;
mod end_offsets;
mod expiry;
mod faults;
mod group_liveness;
mod group_model;
mod groups;
mod handlers;
#[path = "../support/hooked_storage.rs"]
#[expect(dead_code, unreachable_pub, reason = "the simulator needs only one hook")]
mod hooked_storage;
mod idle;
mod idle_clients;
mod invariants;
mod listener;
mod liveness;
mod members;
mod model;
mod pending;
mod plan;
mod polls;
mod producers;
mod progress;
mod promises;
mod readers;
mod record;
mod restart;
mod retention;
mod rng;
mod scan;
mod service;
mod service_host;
mod settings;
#[cfg_attr(not(feature = "slow-tests"), path = "no_tiering.rs")]
mod tiering;
mod time_faults;
mod topic_model;
mod trace;
mod transactions;
mod txn_driver;
mod txn_model;
mod world;
mod wrong_time;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use coverage::{REQUIRED_EVENTS, REQUIRED_TIER_EVENTS};
use trace::Counters;
use world::World;

/// The result of a successful run.
struct RunReport {
    /// The trace of every step, followed by a hash of every file.
    lines: Vec<String>,
    counters: Counters,
}

/// A violated invariant.
#[derive(Debug)]
struct Failure {
    /// One line with the seed, the step and the violation.
    summary: String,
    /// The end of the trace, and the command that reproduces the failure.
    details: String,
}

/// Runs the simulation for one seed.
fn run(seed: u64) -> Result<RunReport, Failure> {
    let mut world = World::new(seed);
    let result = catch_unwind(AssertUnwindSafe(|| {
        world.run();
        service_host::run(seed, &mut world.trace);
    }));
    let Err(panic) = result else { return Ok(world.take_report()) };
    let violation = trace::panic_message(&*panic);
    let failure =
        Failure { summary: world.trace.failure_summary(seed, &violation), details: world.trace.failure_report(seed) };
    // Dropping a client could panic again.
    std::mem::forget(world);
    Err(failure)
}

#[test]
fn invariants_hold_under_faults() {
    let count = counts::SIMULATOR_SEEDS.seed_count();
    let keeps_going = counts::env_flag("SIM_KEEP_GOING");
    let start = Instant::now();
    let mut counters = Counters::default();
    let mut failures = Vec::new();
    for seed in counts::SIMULATOR_SEEDS.seeds() {
        match run(seed) {
            Ok(report) => counters.merge(&report.counters),
            Err(failure) if keeps_going => {
                println!("{}", failure.summary);
                failures.push(failure.summary);
            }
            Err(failure) => panic!("{}", failure.details),
        }
    }
    let seconds = start.elapsed().as_secs_f64();
    println!("{count} seeds in {seconds:.1} s\n{counters}");
    assert!(failures.is_empty(), "{} seeds failed:\n{}", failures.len(), failures.join("\n"));
    counters.assert_coverage(count, REQUIRED_EVENTS);
    counters.assert_coverage(count, &[(300, service::COMMON_EVENTS), (1_000, service::RARE_EVENTS)]);
    if cfg!(feature = "slow-tests") && counts::env_number("SIM_TIERED") != Some(0) {
        counters.assert_coverage(count, REQUIRED_TIER_EVENTS);
    }
}

#[test]
fn half_of_the_seeds_use_the_defaults() {
    settings::assert_half_use_defaults(|seed| plan::Plan::new(seed, &mut rng::Rng::seeded(seed)).settings);
}

#[test]
fn same_seed_produces_same_trace() {
    if counts::repeats_one_seed() {
        return;
    }
    let count = counts::SIMULATOR_SEEDS.seed_count().min(4);
    for seed in 1_000_000..1_000_000 + count {
        let first = run(seed).unwrap();
        let second = run(seed).unwrap();
        let divergence = first.lines.iter().zip(&second.lines).find(|(first, second)| first != second);
        assert!(divergence.is_none(), "seed {seed} is not deterministic: {divergence:#?}");
        assert_eq!(first.lines.len(), second.lines.len(), "seed {seed} is not deterministic");
    }
}
