//! Generates histories, stops and damage, and checks that every way to read a log tells the truth about it.
//!
//! A seed chooses a `plan` of a few rounds, which `world` executes. Each round has these parts:
//!
//! 1. `history`: clients use the log. The `model` records what they sent and were told.
//! 2. `process`: the log is closed, or stops at any storage operation because of a kill or a power loss.
//! 3. `damage`: a file is damaged, the directory is copied, or the `disk` is filled. Some damage is undone after the
//!    log has been opened with it, and must then leave no trace.
//! 4. `observers`: the log is verified, read, backed up, exported, opened and repaired. The `oracle` compares each
//!    result with the model and with the other results. `exemptions` lists all that it tolerates.
//!
//! The next round continues on the recovered log. A seed reproduces a run on simulated storage exactly.
//!
//! - `TEST_SEED=17 TEST_SEED_COUNT=2000` runs that many seeds, starting at 17. A count of 1 repeats one seed,
//!   and prints its trace.
//! - `SIM_KEEP_GOING=1` continues after a failure, and lists all failures at the end.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]
#![expect(clippy::cast_possible_truncation, reason = "generated values are small")]

#[path = "../support/mod.rs"]
mod support;

#[cfg(feature = "tiering")]
mod bucket;
mod damage;
mod disk;
mod exemptions;
mod history;
mod lone;
mod machine;
mod model;
#[cfg(target_os = "linux")]
mod mounts;
mod observers;
mod oracle;
mod plan;
mod process;
#[cfg(feature = "tiering")]
mod running;
mod space;
mod values;
mod voter;
mod world;

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use disk::{Disk, SimulatedDisk};
use plan::Plan;
use support::counts;
use world::World;

/// Prints a line if only one seed was requested.
fn trace(line: std::fmt::Arguments<'_>) {
    if counts::repeats_one_seed() {
        println!("{line}");
    }
}

/// Executes a plan. Returns the violation on one line, if there is one.
fn run(plan: Plan, disk: Box<dyn Disk>) -> Result<(), String> {
    let mut world = World::new(plan, disk);
    let Err(panic) = catch_unwind(AssertUnwindSafe(|| world.run())) else { return Ok(()) };
    let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    Err(format!("{} [{}]", message.unwrap_or_default().replace('\n', " "), world.summary()))
}

fn check_seeds(seeds: Range<u64>, check: impl Fn(u64) -> Result<(), String>) {
    let mut failures = Vec::new();
    for seed in seeds {
        let Err(violation) = check(seed) else { continue };
        println!("seed {seed} fails: {violation}");
        failures.push(seed);
        if !counts::env_flag("SIM_KEEP_GOING") {
            break;
        }
    }
    assert!(
        failures.is_empty(),
        "{} seeds failed; TEST_SEED=<seed> TEST_SEED_COUNT=1 repeats one: {failures:?}",
        failures.len()
    );
}

#[test]
fn observers_tell_the_truth_on_simulated_storage() {
    check_seeds(counts::DAMAGE_SEEDS.seeds(), |seed| run(Plan::new(seed), Box::new(SimulatedDisk::new(seed))));
}

#[test]
fn same_seed_produces_same_files() {
    let files_after = |seed| {
        let mut world = World::new(Plan::new(seed), Box::new(SimulatedDisk::new(seed)));
        world.run();
        world.files()
    };
    if !counts::repeats_one_seed() {
        for seed in 0..4 {
            assert!(files_after(seed) == files_after(seed), "seed {seed} is not deterministic");
        }
    }
}
