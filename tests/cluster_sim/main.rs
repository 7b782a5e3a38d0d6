//! Deterministic simulation of a cluster on in-memory storage and a faulty network, in virtual time.
//!
//! A seed chooses the cluster's configuration (a [`Plan`]), and schedules the actors (simulated clients) and the
//! faults. When the faults stop, the cluster and all of its clients must recover within a bounded time. A step is one
//! millisecond. The same seed reproduces the run exactly.
//!
//! Over half of the seeds rely on the default `settings`.
//!
//! With the feature `raft`, the cluster has several voters. Without it, node 0 is the only one.
//!
//! - `TEST_SEED=17 TEST_SEED_COUNT=2000` runs that many seeds, starting at 17. A count of 1 repeats one seed.
//! - `SIM_TIERED=1` makes every seed use tiered storage, instead of a third.
//! - `TAFFRAIL_WINDOWS_RULES=1` gives the disks of every seed the rules of Windows, instead of a fifth.
//! - `SIM_TRACE=1` prints the trace during the run. With the feature `tracing`, that includes the nodes' events.
//! - `SIM_KEEP_GOING=1` continues after a failure, and lists all failures at the end.
//! - With `RUSTFLAGS="--cfg mutants"`, `MUTANT` enables one of the `cluster-` bugs in `src/util/mutants.rs`, which the
//!   simulator must detect.
//!
//! `simulation` runs the main loop, and `world` holds the state that the actors share.
//!
//! - Actors: `producers`, `transactions`, `readers`, `groups`, `admin`, `reassignments` and `voters`.
//!   A third of the seeds also run `resets`. Two of every seven seeds also run `appenders`, as do all from 10,000,000,000 on.
//! - Faults: `faults`, `corruption` and `rollback`. `protection` keeps them from destroying the last copy of a
//!   record. `scenarios` adds directed faults, also beyond that limit. `outage` restarts only a majority at the end.
//!   `stray` runs a node of an older cluster with the same id.
//!   `time_faults` makes timestamps and the clock of one node wrong.
//! - Checks: `observer` and `replicas` build one `committed_log` per partition and compare all replicas with it.
//!   `history` compares the committed logs with the clients' results, like Jepsen's Kafka workload. `quorum_observer`
//!   and `metadata` check the metadata quorum. `model` holds all this state. `group_model` checks committed offsets,
//!   `handlers` checks pending records, and `end_offsets` checks `poll_to_end`. `expiry` checks the ages of
//!   the records that disappear, and of those that stay.
//!
//! `lasting_faults` replaces the random faults with one disk that stays broken, for a quarter as many seeds.
//!
//! `growth` grows a cluster of its own from one node, and checks that no second cluster acknowledges writes beside it.
//!
//! `idle` keeps clients open for days and months without any calls, on a cluster of its own.
//!
//! `service` runs the guide's loops with default polls, slow handlers and resets, on the cluster of `service_host`.
//!
//! `deploys` restarts a service with the default settings, and limits the time for which its partitions go unread.
//! `leases` does the same in the middle of transactions, and limits the time for which they block their readers.
//! `clean_restarts` checks that a rolling deploy fails no call and logs no warning.
//!
//! `episodes` checks that a pause, a hung partition or an isolated node affects nothing else, for as many seeds.
//! `retries` loses a producer's acknowledgements while records are deleted and replicas move.
//!
//! `liveness` replaces them with slow disks, slow links and silent nodes, and limits the time that a commit takes, for a
//! twentieth as many seeds.
//!
//! `tier` adds an object store with its own faults, checks and scenarios.
//!
//! `scale` is a separate test of a large cluster.

#![allow(clippy::large_types_passed_by_value, reason = "a plan is copied only a few times per seed")]
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]
#![expect(clippy::cast_possible_truncation, clippy::cast_possible_wrap, reason = "simulated values are small")]

mod admin;
mod appenders;
mod clean_restarts;
mod committed_log;
mod corruption;
mod deploys;
mod end_offsets;
mod episodes;
mod expiry;
mod faults;
mod group_model;
mod groups;
#[cfg(feature = "raft")]
mod growth;
#[path = "../sim/handlers.rs"]
#[expect(dead_code, reason = "only the other simulator can tell which records a poll must return")]
mod handlers;
mod hints;
mod history;
mod idle;
#[path = "../sim/idle_clients.rs"]
mod idle_clients;
#[cfg_attr(not(feature = "raft"), expect(dead_code, reason = "its test needs that feature"))]
mod lasting_faults;
mod leases;
mod liveness;
mod metadata;
mod model;
#[cfg(feature = "tracing")]
mod node_events;
mod observer;
mod outage;
mod plan;
mod producers;
mod protection;
mod quorum_observer;
mod readers;
mod reassignments;
mod replicas;
mod resets;
mod retries;
#[path = "../sim/rng.rs"]
mod rng;
mod rollback;
mod scale;
mod scenarios;
#[path = "../sim/service/mod.rs"]
mod service;
mod service_host;
#[path = "../sim/settings.rs"]
mod settings;
mod simulation;
mod stray;
#[path = "../support/mod.rs"]
mod support;
#[cfg(feature = "tiering")]
mod tier;
mod time_faults;
#[path = "../sim/trace.rs"]
mod trace;
mod transactions;
mod voters;
mod world;
#[path = "../sim/wrong_time.rs"]
mod wrong_time;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use model::SharedModel;
use plan::Plan;
use support::counts;
use trace::{Counters, Trace};

const MIN_SEEDS_FOR_COMMON_EVENTS: u64 = 20;

/// Events that must occur within that many seeds, to show that the simulation reaches them.
const COMMON_EVENTS: &[&str] = &[
    "kills",
    "kills at a storage operation",
    "clean shutdowns",
    "power losses",
    "journal replays",
    "pauses",
    "network partitions",
    "clogged links",
    "clock jumps",
    #[cfg(feature = "raft")]
    "starts of a stray node",
    "leader changes",
    "coordinator changes",
    "ISR shrinks",
    "ISR expansions",
    "elections from the eligible leaders",
    "diverging followers",
    "acknowledged records",
    "conditional appends",
    "append conflicts",
    "takeovers",
    "end offsets",
    "polls with records",
    "transactions committed",
    "transactions aborted",
    "transactional offset commits",
    "offset commits",
    "partitions assigned",
    "resets of a running group",
    "records finished out of order",
    "polls that reached the end",
    "metadata snapshots",
    "reassignments started",
    "replicas deleted",
    #[cfg(feature = "raft")]
    "controller changes",
    #[cfg(feature = "raft")]
    "voters added",
    #[cfg(feature = "raft")]
    "metadata snapshots restored",
];

/// Events that must occur if at least 500 seeds run.
const RARE_EVENTS: &[&str] = &[
    "idle periods",
    "starts with a clock ahead",
    "starts with a clock behind",
    "reported clocks",
    "records that expired during the faults",
    "topics that expired",
    "lost disks",
    "lost writes without a reboot",
    "rollbacks",
    "rollbacks of two replicas",
    "rollbacks of a sole voter",
    "power losses at the end of a move",
    "power losses with several unsynced metadata batches",
    "nodes of another cluster",
    "elections by comparing logs",
    #[cfg(feature = "raft")]
    "rolled-back voters",
    "power losses on all nodes",
    "full disks",
    "flipped bits",
    "unreadable blocks",
    "deleted segments",
    "I/O errors",
    "poisoned replicas",
    "followers out of range",
    "failed deliveries",
    "in-doubt deliveries",
    "in-doubt transaction commits",
    "producers fenced",
    "deletions from any node",
    "partitions lost",
    "records finished after a seek or rebalance",
    "records held back for their keys",
    "dropped records returned again",
    "switches to ordinary polls",
    "seeks past an unfinished record",
    "clean handovers",
    "records dispatched by a graceful close",
    "graceful closes that timed out",
    "closes with unprocessed records",
    "transactions with several polls",
    "reader out-of-range errors",
    "compacted records",
    "topics deleted",
    "reassignments cancelled",
    "nodes drained",
    #[cfg(feature = "raft")]
    "voters removed",
    #[cfg(feature = "raft")]
    "wiped voters",
    #[cfg(feature = "raft")]
    "corrupt voter identities",
    #[cfg(feature = "raft")]
    "voters formatted again",
    #[cfg(feature = "raft")]
    "power losses after a vote",
    #[cfg(feature = "raft")]
    "truncated metadata logs",
    #[cfg(feature = "raft")]
    "starts with a longer list of voters",
    #[cfg(feature = "raft")]
    "clusters grown by a longer list",
    #[cfg(feature = "raft")]
    "clusters grown by adding voters",
    #[cfg(feature = "raft")]
    "rollbacks to one node",
    #[cfg(feature = "raft")]
    "voters removed from a grown cluster",
    #[cfg(feature = "raft")]
    "second clusters",
];

/// Runs one simulation. Returns its trace, and the violation if there was one.
fn run(plan: Plan) -> (Trace, Option<String>) {
    #[cfg(feature = "tracing")]
    let _guard = node_events::print();
    let model = SharedModel::new(plan);
    let result = catch_unwind(AssertUnwindSafe(|| simulation::run(plan, &model)));
    let violation = result.err().map(|panic| trace::panic_message(&*panic));
    (model.lock().take_trace(), violation)
}

#[test]
fn invariants_hold_under_faults() {
    let untiered_events: &[&str] = if counts::env_flag("SIM_TIERED") { &[] } else { &["restarts of only a majority"] };
    let required = [
        (MIN_SEEDS_FOR_COMMON_EVENTS, COMMON_EVENTS),
        (500, RARE_EVENTS),
        (500, untiered_events),
        (300, service::COMMON_EVENTS),
        (1_000, service::RARE_EVENTS),
        // About one seed in a thousand has this event. `retries` tests it directly.
        (10_000, &["mismatches with an unknown outcome"]),
        #[cfg(feature = "tiering")]
        (MIN_SEEDS_FOR_COMMON_EVENTS, tier::COMMON_EVENTS),
        #[cfg(feature = "tiering")]
        (500, tier::RARE_EVENTS),
    ];
    run_seeds(counts::SIMULATOR_SEEDS.seed_count(), Plan::new, &required);
}

#[cfg(feature = "raft")]
#[test]
fn cluster_stays_live_while_a_disk_is_broken() {
    let count = counts::SIMULATOR_SEEDS.seed_count().div_ceil(4);
    run_seeds(count, lasting_faults::plan, &[(5, lasting_faults::REQUIRED_EVENTS)]);
}

#[test]
fn healthy_partitions_commit_in_time() {
    let count = counts::SIMULATOR_SEEDS.seed_count().div_ceil(20);
    run_seeds(count, liveness::plan, &[(10, liveness::REQUIRED_EVENTS)]);
}

/// Runs `count` seeds. Each of the `required` events must occur if at least that many seeds run.
fn run_seeds(count: u64, plan: fn(u64) -> Plan, required: &[(u64, &[&str])]) {
    let first = counts::first_seed();
    let start = Instant::now();
    let mut counters = Counters::default();
    let mut failures = Vec::new();
    for seed in first..first + count {
        let (trace, violation) = run(plan(seed));
        counters.merge(&trace.counters);
        if let Some(violation) = violation {
            assert!(counts::env_flag("SIM_KEEP_GOING"), "{}", trace.failure_report(seed));
            let summary = trace.failure_summary(seed, &violation);
            println!("{summary}");
            failures.push(summary);
        }
    }
    println!("{count} seeds in {:.1} s\n{counters}", start.elapsed().as_secs_f64());
    assert!(failures.is_empty(), "{} seeds failed:\n{}", failures.len(), failures.join("\n"));
    counters.assert_coverage(count, required);
}

#[test]
fn half_of_the_seeds_use_the_defaults() {
    settings::assert_half_use_defaults(|seed| Plan::new(seed).settings);
}

#[test]
fn same_seed_produces_same_trace() {
    if counts::repeats_one_seed() {
        return;
    }
    let count = support::scaled::<u64>(2) + counts::SIMULATOR_SEEDS.seed_count() / 100;
    for seed in 1_000_000..1_000_000 + count {
        let first = run(Plan::new(seed)).0.lines;
        let second = run(Plan::new(seed)).0.lines;
        let divergence = first.iter().zip(&second).find(|(first, second)| first != second);
        assert!(divergence.is_none(), "seed {seed} is not deterministic: {divergence:#?}");
        assert_eq!(first.len(), second.len(), "seed {seed} is not deterministic");
    }
}

/// Checks the simulator itself: if faults may destroy every copy of a record, it must report lost records.
#[test]
fn simulator_detects_loss_if_faults_are_unlimited() {
    if counts::repeats_one_seed() {
        return;
    }
    let plans = (0..200).map(Plan::new).filter(|plan| plan.durability == taffrail::config::Durability::Os);
    let mut violations = plans.filter_map(|plan| run(Plan { protects_replicas: false, ..plan }).1);
    assert!(violations.any(|violation| violation.starts_with("lost records")));
}
