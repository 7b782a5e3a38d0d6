//! Generates applications whose author has read only the README and the names of the methods.
//!
//! Such an `application` uses public calls with default settings, never waits for a node to be ready, and does not
//! retry. Its `deployment` starts and stops it at any time, but a node is never down for longer than a call waits. So
//! every call must succeed, and have the result that the `model` expects. The `workers` of a second kind
//! of application have handlers that are slow and fallible. A third kind runs its handlers concurrently, in a `pool`.
//! Its author has also read the guide's section on concurrent handlers.
//!
//! `TEST_SEED=17 TEST_SEED_COUNT=1` repeats one seed, and prints its steps. `SIM_KEEP_GOING=1` continues after a
//! failure.

mod application;
mod deployment;
mod model;
mod pool;
mod workers;

use std::panic::{AssertUnwindSafe, catch_unwind};

use self::application::Application;
use self::deployment::Standalone;
use self::pool::{PoolService, Size};
use self::workers::Service;
use crate::support::counts::{self, Count};

fn check_seeds(count: Count, run: fn(u64)) {
    let mut failures = Vec::new();
    for seed in count.seeds() {
        let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(seed))) else { continue };
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        println!("seed {seed} fails: {}", message.unwrap_or_default().replace('\n', " "));
        failures.push(seed);
        if !counts::env_flag("SIM_KEEP_GOING") {
            break;
        }
    }
    assert!(failures.is_empty(), "TEST_SEED=<seed> TEST_SEED_COUNT=1 repeats one of the failed seeds {failures:?}");
}

#[test]
fn standalone_log_does_what_the_readme_says() {
    check_seeds(counts::SEEDS, |seed| Application::<Standalone>::new(seed).run());
}

#[cfg(feature = "raft")]
#[test]
fn three_nodes_do_what_the_readme_says() {
    check_seeds(counts::NAIVE_CLUSTER_SEEDS, |seed| Application::<deployment::cluster::ThreeNodes>::new(seed).run());
}

#[test]
fn workers_of_a_standalone_log_process_every_job() {
    check_seeds(counts::SEEDS, |seed| Service::<Standalone>::new(seed).run());
}

#[cfg(feature = "raft")]
#[test]
fn workers_on_three_nodes_process_every_job() {
    check_seeds(counts::NAIVE_CLUSTER_SEEDS, |seed| Service::<deployment::cluster::ThreeNodes>::new(seed).run());
}

#[test]
fn pool_of_a_standalone_log_keeps_each_keys_order() {
    check_seeds(counts::POOL_SEEDS, |seed| PoolService::<Standalone>::new(seed, Size::SMALL).run());
}

#[cfg(feature = "slow-tests")]
#[test]
fn pool_of_a_standalone_log_works_off_large_backlogs() {
    check_seeds(counts::BACKLOG_SEEDS, |seed| PoolService::<Standalone>::new(seed, Size::LARGE).run());
}

#[cfg(all(feature = "raft", feature = "slow-tests"))]
#[test]
fn pool_on_three_nodes_works_off_large_backlogs() {
    check_seeds(counts::NAIVE_CLUSTER_SEEDS, |seed| {
        PoolService::<deployment::cluster::ThreeNodes>::new(seed, Size::MEDIUM).run();
    });
}
