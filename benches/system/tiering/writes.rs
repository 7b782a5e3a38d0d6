//! The cost of uploading, and the time to move a partition.

use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use support::Rounds;
use support::nodes::{Nodes, TIMEOUT, TOPIC, wait_for};
use taffrail::cluster::ReassignmentPlan;
use taffrail::{Log, NodeId, TopicConfig};

use super::store::SlowStore;
use super::{create_topic, print_ratio, produce};
use crate::page_cache::touch_free_memory;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Untiered,
    Uploading,
    Hung,
}

pub(crate) fn produce_rates() -> Result<()> {
    let mut uploading = Rounds::default();
    let mut hung = Rounds::default();
    let mut order = [Mode::Untiered, Mode::Uploading, Mode::Hung];
    for _ in 0..5 {
        let mut rates = [0.0; 3];
        for mode in order {
            rates[mode as usize] = produce_rate(mode)?;
        }
        uploading.add(rates[Mode::Uploading as usize], rates[Mode::Untiered as usize]);
        hung.add(rates[Mode::Hung as usize], rates[Mode::Untiered as usize]);
        order.rotate_left(1);
    }
    print_ratio(&uploading, "Produce rate while uploading / untiered", "≥ 0.8", "events/s");
    print_ratio(&hung, "Produce rate with the store hung / untiered", "≥ 0.95", "events/s");
    Ok(())
}

/// Returns the events per second. There are few partitions, so that their objects fill up during the run.
fn produce_rate(mode: Mode) -> Result<f64> {
    const EVENTS: u64 = 1_500_000;
    let directory = tempfile::tempdir()?;
    let store = Arc::new(SlowStore::write_only());
    let log = Log::builder(directory.path()).object_store(store.clone()).open()?;
    create_topic(&log, TopicConfig::new().partitions(2).remote_storage(mode != Mode::Untiered))?;
    store.set_hung(mode == Mode::Hung);
    touch_free_memory(3 << 30)?;
    // Start measuring once uploads have begun.
    produce(&log, EVENTS / 3)?;
    let started = Instant::now();
    produce(&log, EVENTS)?;
    let elapsed = started.elapsed();
    log.close()?;
    store.set_hung(false);
    Ok(EVENTS as f64 / elapsed.as_secs_f64())
}

pub(crate) fn move_time() -> Result<()> {
    let short = move_millis(5_000)?;
    let long = move_millis(500_000)?;
    let mut comparison = Rounds::default();
    for (long, short) in long.into_iter().zip(short) {
        comparison.add(long, short);
    }
    print_ratio(&comparison, "Move time with 100 times the history", "≤ 1.5", "ms");
    Ok(())
}

/// Moves a partition back and forth between two nodes, with 5,000 events that are not uploaded yet each time.
fn move_millis(history: u64) -> Result<Vec<f64>> {
    let nodes = Nodes::empty()?;
    let store = Arc::new(SlowStore::default());
    let first = nodes.builder(NodeId(0))?.object_store(store.clone()).open()?;
    let cluster = first.cluster()?;
    cluster.wait_for_nodes(1, TIMEOUT)?;
    create_topic(&first, TopicConfig::new().remote_storage(true))?;
    produce(&first, history)?;
    let second = nodes.builder(NodeId(1))?.object_store(store).open()?;
    cluster.wait_for_nodes(2, TIMEOUT)?;

    let mut millis = Vec::new();
    for round in 1..=5 {
        first.upload(TIMEOUT)?;
        second.upload(TIMEOUT)?;
        produce(&first, 5_000)?;
        let target = NodeId(round % 2);
        let started = Instant::now();
        cluster.reassign(&ReassignmentPlan::new().assign((TOPIC, 0), [target]))?;
        for log in [&first, &second] {
            wait_for("the move", || Ok(log.partition_states(TOPIC)?[0].replicas == [target]))?;
        }
        millis.push(started.elapsed().as_secs_f64() * 1e3);
    }
    second.close()?;
    first.close()?;
    Ok(millis)
}
