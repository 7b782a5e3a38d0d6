//! Compares clusters of 3, 6 and 20 nodes, in virtual time. Every node has a producer, and a member of each group.

use std::time::Duration;

use anyhow::{Result, ensure};
use support::nodes::{TIMEOUT, TOPIC};
use taffrail::{Consumer, Producer, Record};

use super::simulation::{Cluster, Work};
use super::{GROUPS, PARTITIONS, ROUND_TRIP, SECOND, SMALL_VALUE};

const NODE_COUNTS: [u32; 3] = [3, 6, 20];
/// The interval at which the clients send and poll.
const STEP: Duration = Duration::from_millis(1);
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);

struct Load {
    events_per_second: u32,
    groups: u32,
    round_trip: Duration,
    warm_up: Duration,
    measured: Duration,
}

pub(super) fn full_rate() -> Result<()> {
    println!("## A million events per second\n");
    println!("Events of 100 bytes, {PARTITIONS} partitions and {GROUPS} groups, in virtual time.\n");
    print_heading();
    let load = Load {
        events_per_second: 1_000_000,
        groups: GROUPS,
        round_trip: ROUND_TRIP,
        warm_up: Duration::from_millis(100),
        measured: Duration::from_millis(300),
    };
    for nodes in NODE_COUNTS {
        run_row(nodes, &load)?;
    }
    Ok(())
}

pub(super) fn round_trips() -> Result<()> {
    println!("## Slow acknowledgements\n");
    println!("20,000 events of 100 bytes per second, {PARTITIONS} partitions and no groups, in virtual time.\n");
    print_heading();
    for nodes in NODE_COUNTS {
        for round_trip in [ROUND_TRIP, Duration::from_millis(60)] {
            let load = Load { events_per_second: 20_000, groups: 0, round_trip, warm_up: SECOND, measured: SECOND };
            run_row(nodes, &load)?;
        }
    }
    Ok(())
}

/// *Drain* is the time from the last send until all events are acknowledged, and read by every group.
fn print_heading() {
    println!(
        "| Nodes | Round trip ms | Frames/s | Sent B/event | Syncs/s | CPU µs/event | MiB/node | Drain ms | Fenced |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
}

fn run_row(nodes: u32, load: &Load) -> Result<()> {
    let cluster = Cluster::start(nodes, load.round_trip)?;
    cluster.create_topic(TOPIC, PARTITIONS)?;
    let mut clients = Clients::open(&cluster, load.groups)?;
    clients.run(&cluster, load.events_per_second, load.warm_up)?;
    let Work { frames, network_bytes, syncs, cores } =
        cluster.measure(|| clients.run(&cluster, load.events_per_second, load.measured))?;
    let drain_ms = clients.drain(&cluster)?.as_millis();
    let description = cluster.client().cluster()?.describe()?;
    let fenced = description.nodes.iter().filter(|node| !node.is_active).count();
    let memory = cluster.kill_and_measure_memory(clients) / f64::from(nodes);

    let round_trip_ms = load.round_trip.as_millis();
    let bytes = network_bytes / f64::from(load.events_per_second);
    let cpu = 1e6 * cores / f64::from(load.events_per_second);
    println!(
        "| {nodes} | {round_trip_ms} | {frames:.0} | {bytes:.0} | {syncs:.0} | {cpu:.1} | {memory:.1} | {drain_ms} \
         | {fenced} |"
    );
    Ok(())
}

/// The clients on all nodes.
struct Clients {
    producers: Vec<Producer>,
    members: Vec<Consumer>,
    groups: u32,
    sent: usize,
    /// The sum over all groups.
    received: usize,
}

impl Clients {
    /// Returns once the groups have divided the partitions among all of their members.
    fn open(cluster: &Cluster, groups: u32) -> Result<Self> {
        let mut clients = Self { producers: Vec::new(), members: Vec::new(), groups, sent: 0, received: 0 };
        for &id in &cluster.ids {
            let log = cluster.simulation.log(id);
            clients.producers.push(log.producer().open()?);
            for group in 0..groups {
                let builder = log.consumer(format!("group-{group}")).subscribe([TOPIC]);
                clients.members.push(builder.auto_commit(COMMIT_INTERVAL).open()?);
            }
        }
        clients.poll_until(cluster, "the groups have settled", Self::are_groups_settled)?;
        Ok(clients)
    }

    fn are_groups_settled(&self) -> bool {
        let shares: Vec<_> = self.members.iter().map(|member| member.assignment().len()).collect();
        let fair_share = PARTITIONS as usize / self.producers.len();
        let is_complete = shares.iter().sum::<usize>() == (self.groups * PARTITIONS) as usize;
        is_complete && shares.iter().all(|share| (fair_share..=fair_share + 1).contains(share))
    }

    /// Sends events through the producers in turn, and reads them. Each key is the event's number.
    fn run(&mut self, cluster: &Cluster, events_per_second: u32, duration: Duration) -> Result<()> {
        let events_per_step = usize::try_from((STEP * events_per_second).as_secs())?;
        for _ in 0..duration.as_millis() / STEP.as_millis() {
            for number in self.sent..self.sent + events_per_step {
                let producer = &self.producers[number % self.producers.len()];
                let _ = producer.try_send(TOPIC, Record::new(&SMALL_VALUE).key(&number.to_be_bytes()))?;
            }
            self.sent += events_per_step;
            self.poll()?;
            cluster.simulation.run_for(STEP);
        }
        Ok(())
    }

    /// Returns the time until all events are acknowledged, and read by every group.
    fn drain(&mut self, cluster: &Cluster) -> Result<Duration> {
        let started = cluster.simulation.now();
        let expected = self.sent * self.groups as usize;
        self.poll_until(cluster, "all events are read", |clients| clients.received == expected)?;
        for producer in &mut self.producers {
            producer.flush()?;
        }
        Ok(cluster.simulation.now().since(started))
    }

    fn poll_until(&mut self, cluster: &Cluster, description: &str, condition: impl Fn(&Self) -> bool) -> Result<()> {
        let deadline = cluster.simulation.now().after(TIMEOUT);
        while !condition(self) {
            ensure!(cluster.simulation.now() < deadline, "timed out waiting until {description}");
            self.poll()?;
            cluster.simulation.run_for(STEP);
        }
        Ok(())
    }

    fn poll(&mut self) -> Result<()> {
        for member in &mut self.members {
            loop {
                let records = member.try_poll()?;
                if records.is_empty() {
                    break;
                }
                self.received += records.len();
            }
        }
        Ok(())
    }
}
