//! Measures a default lag monitor beside abandoned groups, on three nodes in virtual time.
//!
//! Each partition gets an event every second, so the lag of every group changes between any two checks.

use anyhow::Result;
use support::nodes::{TOPIC, send_to_each};
use taffrail::{Log, Offset, Producer};

use super::simulation::{Cluster, Work};
use super::{PARTITIONS, ROUND_TRIP, SECOND, SMALL_VALUE};
use crate::resources;

const WARM_UP_SECONDS: u32 = 3;
const MEASURED_SECONDS: u32 = 5;

pub(super) fn run() -> Result<()> {
    println!("## Lag monitor\n");
    println!(
        "Three nodes and {PARTITIONS} partitions, in virtual time. The last three columns are the monitor's share.\n"
    );
    println!("| Abandoned groups | Cores without it | Cores with it | Frames/s | Sent kB/s | Memory MiB |");
    println!("|--:|--:|--:|--:|--:|--:|");
    for groups in [0, 730] {
        run_row(groups)?;
    }
    Ok(())
}

fn run_row(groups: u32) -> Result<()> {
    let cluster = Cluster::start(3, ROUND_TRIP)?;
    cluster.create_topic(TOPIC, PARTITIONS)?;
    let log = cluster.simulation.log(cluster.ids[0]);
    for group in 0..groups {
        abandon_group(&log, &format!("group-{group}"))?;
    }
    let producer = log.producer().open()?;
    let without = measure(&cluster, &producer)?;
    let monitor = log.lag_monitor().start()?;
    let with = measure(&cluster, &producer)?;
    let heap_mib_with_monitor = resources::heap_mib();
    drop(monitor);
    let memory = heap_mib_with_monitor - resources::heap_mib();

    let frames = with.frames - without.frames;
    let kilobytes = (with.network_bytes - without.network_bytes) / 1e3;
    println!("| {groups} | {:.2} | {:.2} | {frames:.0} | {kilobytes:.0} | {memory:.1} |", without.cores, with.cores);
    Ok(())
}

/// Leaves a group that has no members, and an offset for each partition.
fn abandon_group(log: &Log, name: &str) -> Result<()> {
    let partitions = (0..PARTITIONS).map(|partition| (TOPIC, partition));
    let mut consumer = log.consumer(name).assign(partitions.clone()).open()?;
    consumer.commit_offsets(partitions.map(|partition| (partition, Offset(0))))?;
    Ok(consumer.close()?)
}

fn measure(cluster: &Cluster, producer: &Producer) -> Result<Work> {
    let write_for = |seconds| {
        for _ in 0..seconds {
            send_to_each(producer, PARTITIONS, &SMALL_VALUE)?;
            cluster.simulation.run_for(SECOND);
        }
        Ok(())
    };
    write_for(WARM_UP_SECONDS)?;
    cluster.measure(|| write_for(MEASURED_SECONDS))
}
