//! Measures the longest wait for an acknowledgement while one of three processes fails.
//!
//! The nodes are the voters, use real files and the default settings, and communicate over TCP. The producer runs on a
//! client-only node in this process.

use std::convert::identity;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use support::nodes::TOPIC;
use taffrail::{Log, Producer, Record, TopicConfig};

use crate::deployment::{Deployment, Setup};

const SECOND: Duration = Duration::from_secs(1);
/// Each event, and the number of seconds for which its effect is measured.
const EVENTS: [(&str, u32); 5] = [("kill", 3), ("silence", 5), ("stop", 2), ("stall", 45), ("overload", 600)];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// `silence` needs the `kill` program. `overload` takes ten minutes, and runs only if it is named
    #[arg(value_parser = EVENTS.map(|(name, _)| name))]
    event: Option<String>,
    #[arg(default_value_t = 12)]
    partitions: u32,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    println!("{:<10}{:<12}{:>14}{:>14}{:>12}", "event", "target", "longest wait", "next longest", "new epochs");
    for (event, seconds) in EVENTS {
        let is_selected = arguments.event.as_ref().map_or(event != "overload", |name| name == event);
        if !is_selected {
            continue;
        }
        let targets: &[_] = if event == "overload" { &[Target::All] } else { &[Target::Other, Target::Controller] };
        for &target in targets {
            measure(event, target, arguments.partitions, seconds * SECOND)?;
        }
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Target {
    Controller,
    Other,
    All,
}

fn measure(event: &str, target: Target, partitions: u32, duration: Duration) -> Result<()> {
    let Deployment { mut nodes, mut children } = Deployment::start(Setup::Voters, identity)?;
    // This node closes before the voters are killed.
    let log = nodes.logs.remove(0);
    log.create_topic(TOPIC, TopicConfig::new().partitions(partitions))?;
    let producer = log.producer().open()?;
    write_for(&producer, partitions, 2 * SECOND)?;

    let epochs_before = sum_of_epochs(&log)?;
    let controller = log.cluster()?.describe()?.controller.0;
    for (id, process) in (1..).zip(&mut children) {
        let is_target = match target {
            Target::Controller => id == controller,
            Target::Other => id == controller % 3 + 1,
            Target::All => true,
        };
        match event {
            _ if !is_target => {}
            "kill" => process.0.kill()?,
            "silence" => ensure!(Command::new("kill").arg("-STOP").arg(process.0.id().to_string()).status()?.success()),
            _ => process.write_line(event)?,
        }
    }
    let mut waits = write_for(&producer, partitions, duration)?;
    waits.sort_unstable();
    let longest = waits.pop().unwrap_or_default();
    let next_longest = waits.pop().unwrap_or_default();
    let new_epochs = sum_of_epochs(&log)? - epochs_before;
    let target = format!("{target:?}");
    println!("{event:<10}{target:<12}{longest:>14.2?}{next_longest:>14.2?}{new_epochs:>12}");
    Ok(())
}

/// Writes one record to every partition, again and again. Returns the time that each round took.
fn write_for(producer: &Producer, partitions: u32, duration: Duration) -> Result<Vec<Duration>> {
    let end = Instant::now() + duration;
    let mut waits = Vec::new();
    while Instant::now() < end {
        let started = Instant::now();
        let send = |index| producer.send(TOPIC, Record::new(&[0_u8; 1024]).partition(index));
        let deliveries: Vec<_> = (0..partitions).map(send).collect();
        for delivery in deliveries {
            delivery?.wait()?;
        }
        waits.push(started.elapsed());
        thread::sleep(Duration::from_millis(10));
    }
    Ok(waits)
}

/// Returns a number that increases with each election of a controller or a leader.
fn sum_of_epochs(log: &Log) -> Result<i32> {
    let leader_epochs: i32 = log.partition_states(TOPIC)?.iter().map(|state| state.leader_epoch.0).sum();
    Ok(leader_epochs + log.cluster()?.describe()?.quorum.epoch.0)
}
