//! Injects faults into a cluster of real processes, which use real files and communicate over TCP.
//!
//! Nodes 1 to 3 are child processes that hold the replicas and form the metadata quorum. Node 0 holds no replicas, runs
//! in the test process and never fails. Every node runs an idempotent producer, a member of a consumer group and a
//! worker of an exactly-once pipeline. Each round injects one fault and waits until the cluster has recovered. At the
//! end, the checker compares the history of the clients with the records that a new reader receives.
//!
//! ```text
//! cargo test --features raft,tcp,tracing --test chaos -- --nocapture
//! ```
//!
//! `TEST_SEED` selects the faults and their targets, but the timing still differs between runs. `CHAOS_FAULT=Wipe`
//! injects only that fault. With `TEST_SCALE=soak`, the test also fails if a failover pauses writes or reads for too
//! long, so it needs an idle machine.
//!
//! `deploys` has a cluster of its own, which runs the README's program with the default settings.
//!
//! `upgrade` has one too, whose nodes change between the latest release and the working tree. It needs a build of each,
//! so run it with `.ci/run mixed_versions`.
//!
//! The test in `disk_faults` puts each node on a loop-mounted ext4 volume, and breaks those. It needs Linux and root,
//! so it runs only with `--ignored`. So do the tests of `registers`, which need Go, and run half as many rounds.
//!
//! A failed test keeps the nodes' directories and the history, which includes the `tracing` events of nodes 1 to 3.
#![cfg(unix)]
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "the disk faults and the upgrade need Linux"))]
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod checker;
mod clients;
mod cluster;
mod deploys;
#[cfg(target_os = "linux")]
mod disk_faults;
mod faults;
mod history;
mod node;
mod pauses;
mod proxy;
mod registers;
#[cfg(feature = "tracing")]
mod subscriber;
#[cfg(target_os = "linux")]
mod upgrade;
#[cfg(target_os = "linux")]
mod volume;

use std::time::Instant;

use taffrail::Acks;

use checker::Anomaly;
use cluster::Cluster;
use faults::{Fault, Round};
use pauses::Pauses;
use registers::Writer;
use support::counts;

#[test]
fn faults_lose_duplicate_and_reorder_nothing() {
    node::run_if_child(Acks::All);
    let rounds = counts::CHAOS_ROUNDS.get();
    let seed = counts::first_seed();
    println!("{rounds} rounds with TEST_SEED={seed}");
    let mut cluster = Cluster::start(Acks::All);
    let mut pauses = Pauses::default();
    for (number, round) in (1..=rounds).zip(faults::schedule(&Fault::ALL, seed)) {
        let started = Instant::now();
        cluster.history.recorder().note(format_args!("round {number}: {round:?}"));
        round.run(&mut cluster);
        let pause = pauses.add(&round, &cluster.history.since(started));
        println!("round {number}: {round}: paused {pause}, took {:.1?}", started.elapsed());
    }
    let report = cluster.finish();
    println!("{pauses}\n{report}");
    assert!(report.is_valid(), "the checker found anomalies");
    if counts::Scale::current() == counts::Scale::Soak {
        assert!(pauses.are_within_bound(), "a failover took too long");
    }
}

/// Tests the checker with a real loss. With `Acks::Leader`, an isolated leader acknowledges the records of its local
/// producer, and truncates them after it is reconnected.
#[test]
fn checker_reports_loss_with_acks_leader() {
    node::run_if_child(Acks::Leader);
    let mut cluster = Cluster::start(Acks::Leader);
    // Try several times, because on a busy machine the target may have lost its leaderships before it is isolated.
    for seed in 0..10 {
        Round { fault: Fault::Isolate, targets_controller: false, is_brief: false, seed }.run(&mut cluster);
        if checker::check(&cluster.history.events()).count(Anomaly::AcknowledgedInIsolation) > 0 {
            break;
        }
    }
    let report = cluster.finish();
    println!("with Acks::Leader, as expected: {report}");
    assert!(report.count(Anomaly::Lost) > 0);
}

#[test]
#[ignore = "needs Go"]
fn registers_with_appenders_are_linearizable() {
    node::run_if_child_with(Acks::All, |log, recorder, options| {
        registers::start(log, recorder, options, Writer::Appender);
    });
    let rounds = counts::CHAOS_ROUNDS.get().div_ceil(2);
    registers::build_checker();
    let mut cluster = Cluster::start(Acks::All);
    cluster.create_registers();
    for (number, round) in (1..=rounds).zip(faults::schedule(&Fault::OUTAGES, counts::first_seed())) {
        cluster.history.recorder().note(format_args!("round {number}: {round:?}"));
        round.run(&mut cluster);
        cluster.wait_for_registers();
        println!("round {number}: {round}");
    }
    assert!(registers::is_linearizable(&cluster.history.events()));
}

/// Tests the checker with a real anomaly: the write of an isolated leader overwrites those of its successor.
#[test]
#[ignore = "needs Go"]
fn registers_with_producers_are_not_linearizable() {
    node::run_if_child_with(Acks::All, |log, recorder, options| {
        registers::start(log, recorder, options, Writer::Producer);
    });
    registers::build_checker();
    let mut cluster = Cluster::start(Acks::All);
    cluster.create_registers();
    for seed in 0..20 {
        Round { fault: Fault::Isolate, targets_controller: false, is_brief: false, seed }.run(&mut cluster);
        cluster.wait_for_registers();
        if !registers::is_linearizable(&cluster.history.events()) {
            return;
        }
    }
    panic!("the checker accepted the history");
}
