//! Counts the disk traffic of a replica that is killed after ten idle minutes, until it is back in the ISR.

use anyhow::Result;
use support::nodes::{TOPIC, send_keyed};
use taffrail::NodeId;

use super::simulation::{Cluster, DiskTraffic};
use super::{FULL_VALUE, MINUTE, ROUND_TRIP, mib};

const KILLED: NodeId = NodeId(3);
const EVENTS_PER_MIB: u64 = (1 << 20) / FULL_VALUE.len() as u64;

pub(super) fn run() -> Result<()> {
    println!("## Restart\n");
    println!("One of three replicas is killed after ten idle minutes, in virtual time.\n");
    println!("| Values in the active segment, MiB | Read MiB | Written MiB |");
    println!("|--:|--:|--:|");
    for segment_mib in [16, 128] {
        let DiskTraffic { read_bytes, written_bytes } = measure(segment_mib)?;
        println!("| {segment_mib} | {:.2} | {:.2} |", mib(read_bytes), mib(written_bytes));
    }
    Ok(())
}

fn measure(segment_mib: u64) -> Result<DiskTraffic> {
    let cluster = Cluster::start(3, ROUND_TRIP)?;
    cluster.create_topic(TOPIC, 1)?;
    let log = cluster.client();
    send_keyed(&log.producer().open()?, segment_mib * EVENTS_PER_MIB, &FULL_VALUE)?;
    let simulation = &cluster.simulation;
    simulation.run_for(10 * MINUTE);

    let is_in_sync = || log.partition_states(TOPIC).is_ok_and(|states| states[0].isr.contains(&KILLED));
    simulation.kill(KILLED);
    simulation.run_until("the replica has left the ISR", || !is_in_sync());
    let disk = simulation.storage(KILLED);
    disk.record_history();
    simulation.restart(KILLED)?;
    simulation.run_until("the replica is back in the ISR", is_in_sync);
    DiskTraffic::of(&disk)
}
