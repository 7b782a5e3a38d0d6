//! Measures the longest wait for an acknowledgement while one of three processes fails.
//!
//! The nodes are the voters, use real files and the default settings, and communicate over TCP. The producer runs on a
//! client-only node in this process.
//!
//! ```text
//! cargo bench --features raft,tcp --bench failover -- [kill|silence|stop|stall|overload] [PARTITIONS]
//! ```
//!
//! `silence` needs the `kill` program. `overload` takes ten minutes, and runs only if it is named.
#![allow(clippy::unwrap_used, reason = "a failed unwrap ends the benchmark")]

#[allow(dead_code, unreachable_pub, reason = "shared with the tests")]
#[path = "../../tests/support/hooked_storage.rs"]
mod hooked_storage;
mod node;

use std::net::TcpListener;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use taffrail::storage::FileStorage;
use taffrail::{Log, Producer, Record, TopicConfig};

use node::{CLIENT, NodeProcess, SERVERS};

const TOPIC: &str = "events";
const SECOND: Duration = Duration::from_secs(1);
/// Each event, and the number of seconds for which its effect is measured.
const EVENTS: [(&str, u32); 5] = [("kill", 3), ("silence", 5), ("stop", 2), ("stall", 45), ("overload", 600)];

fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if let [command, root, id, addresses @ ..] = &arguments[..]
        && command == "node"
    {
        return node::run(root.as_ref(), id.parse().unwrap(), addresses);
    }
    let partitions = arguments.get(1).map_or(12, |count| count.parse().unwrap());
    println!("{:<10}{:<12}{:>14}{:>14}{:>12}", "event", "target", "longest wait", "next longest", "new epochs");
    for (event, seconds) in EVENTS {
        let is_selected = arguments.first().map_or(event != "overload", |name| name == event);
        if !is_selected {
            continue;
        }
        let targets: &[_] = if event == "overload" { &[Target::All] } else { &[Target::Other, Target::Controller] };
        for &target in targets {
            measure(event, target, partitions, seconds * SECOND);
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Target {
    Controller,
    Other,
    All,
}

fn measure(event: &str, target: Target, partitions: u32, duration: Duration) {
    let root = tempfile::tempdir().unwrap();
    let listeners = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.map(|listener| listener.local_addr().unwrap().to_string());
    let mut processes = SERVERS.map(|id| NodeProcess::spawn(root.path(), id, &addresses));
    let log = node::open(root.path(), CLIENT, &addresses, Arc::new(FileStorage::new()));
    log.cluster().unwrap().wait_for_nodes(4, 60 * SECOND).unwrap();
    log.create_topic(TOPIC, TopicConfig::new().partitions(partitions)).unwrap();
    let producer = log.producer().open().unwrap();
    write_for(&producer, partitions, 2 * SECOND);

    let epochs_before = sum_of_epochs(&log);
    let controller = log.cluster().unwrap().describe().unwrap().controller.0;
    for (id, process) in SERVERS.into_iter().zip(&mut processes) {
        let is_target = match target {
            Target::Controller => id == controller,
            Target::Other => id == controller % 3 + 1,
            Target::All => true,
        };
        if is_target {
            process.inject(event);
        }
    }
    let mut waits = write_for(&producer, partitions, duration);
    waits.sort_unstable();
    let longest = waits.pop().unwrap();
    let next_longest = waits.pop().unwrap_or_default();
    let new_epochs = sum_of_epochs(&log) - epochs_before;
    let target = format!("{target:?}");
    println!("{event:<10}{target:<12}{longest:>14.2?}{next_longest:>14.2?}{new_epochs:>12}");
}

/// Writes one record to every partition, again and again. Returns the time that each round took.
fn write_for(producer: &Producer, partitions: u32, duration: Duration) -> Vec<Duration> {
    let end = Instant::now() + duration;
    let mut waits = Vec::new();
    while Instant::now() < end {
        let started = Instant::now();
        let send = |index| producer.send(TOPIC, Record::new(&[0_u8; 1024]).partition(index)).unwrap();
        let deliveries: Vec<_> = (0..partitions).map(send).collect();
        for delivery in deliveries {
            delivery.wait().unwrap();
        }
        waits.push(started.elapsed());
        thread::sleep(Duration::from_millis(10));
    }
    waits
}

/// Returns a number that increases with each election of a controller or a leader.
fn sum_of_epochs(log: &Log) -> i32 {
    let leader_epochs: i32 = log.partition_states(TOPIC).unwrap().iter().map(|state| state.leader_epoch.0).sum();
    leader_epochs + log.cluster().unwrap().describe().unwrap().quorum.epoch.0
}
