//! Measures the append and fetch throughput of keyed 1 KiB records, unsynced, synced and replicated.
//!
//! Each sample of an append writes to a new log for a fraction of a second, and fetches read from the page cache. The
//! `workload` benchmark measures longer runs.

use std::cell::LazyCell;
use std::time::{Duration, Instant};

use anyhow::Result;
use criterion::{Criterion, SamplingMode};
use support::nodes::{Nodes, TOPIC, read_values, send_keyed, send_to_each};
use taffrail::{Durability, Producer, Record, TopicConfig};

use crate::records;

const VALUE: &[u8] = &[b'v'; 1024];
const PARTITION_COUNTS: [(&str, u32); 2] = [("1_partition", 1), ("16_partitions", 16)];
/// The number of records that one iteration appends without waiting.
const APPENDED_RECORDS: u64 = 4096;
/// The number of records that one iteration fetches.
const FETCHED_RECORDS: u64 = 65_536;

/// What has happened to a record when it is acknowledged.
#[derive(Clone, Copy)]
enum Setup {
    /// It was handed to the operating system.
    Unsynced,
    /// It was synced to disk.
    Synced,
    /// Three nodes in this process have handed it to the operating system.
    Replicated,
}

const SETUPS: [(&str, Setup); 3] =
    [("unsynced", Setup::Unsynced), ("synced", Setup::Synced), ("replicated", Setup::Replicated)];

/// A topic in a temporary directory.
struct Topic {
    producer: Producer,
    nodes: Nodes,
    /// The index of the node that leads partition 0.
    client_node: usize,
}

impl Topic {
    fn create(setup: Setup, partitions: u32) -> Result<Self> {
        let config = TopicConfig::new().partitions(partitions);
        let nodes = match setup {
            Setup::Unsynced => Nodes::with_topic(1, config.durability(Durability::Os))?,
            Setup::Synced => Nodes::with_topic(1, config.durability(Durability::Sync))?,
            Setup::Replicated => Nodes::with_topic(3, config.replication_factor(3))?,
        };
        // Leaders are placed at random, and a remote one would make some samples slower than others.
        let client_node = nodes.leader()?;
        let producer = nodes.logs[client_node].producer().open()?;
        send_to_each(&producer, partitions, VALUE)?;
        Ok(Self { producer, nodes, client_node })
    }
}

/// Sends `count` records, each after the previous one is acknowledged.
fn send_one_at_a_time(producer: &Producer, count: u64, value: &[u8]) -> Result<()> {
    for key in 0..count {
        producer.send(TOPIC, Record::new(value).key(&key.to_be_bytes()))?.wait()?;
    }
    Ok(())
}

/// Times `append` on a new topic, so that the samples do not fill the disk.
fn time_append(setup: Setup, partitions: u32, count: u64, append: fn(&Producer, u64, &[u8]) -> Result<()>) -> Duration {
    let topic = Topic::create(setup, partitions).expect("failed to create the topic");
    let started = Instant::now();
    append(&topic.producer, count, VALUE).expect("failed to append");
    started.elapsed()
}

pub(crate) fn append(criterion: &mut Criterion) {
    for (name, setup) in SETUPS {
        let mut group = criterion.benchmark_group(format!("append/{name}"));
        group.sampling_mode(SamplingMode::Flat);
        group.throughput(records(APPENDED_RECORDS, VALUE.len()));
        for (name, partitions) in PARTITION_COUNTS {
            let time = |iterations| time_append(setup, partitions, iterations * APPENDED_RECORDS, send_keyed);
            group.bench_function(name, |bencher| bencher.iter_custom(time));
        }
        group.throughput(records(1, VALUE.len()));
        let time = |iterations| time_append(setup, 1, iterations, send_one_at_a_time);
        group.bench_function("one_at_a_time", |bencher| bencher.iter_custom(time));
        group.finish();
    }
}

pub(crate) fn fetch(criterion: &mut Criterion) {
    for (name, setup) in SETUPS {
        let mut group = criterion.benchmark_group(format!("fetch/{name}"));
        group.sampling_mode(SamplingMode::Flat);
        group.throughput(records(FETCHED_RECORDS, VALUE.len()));
        for (name, partitions) in PARTITION_COUNTS {
            // A benchmark that the filter excludes writes nothing.
            let topic = LazyCell::new(|| {
                let topic = Topic::create(setup, partitions).expect("failed to create the topic");
                send_keyed(&topic.producer, FETCHED_RECORDS, VALUE).expect("failed to append");
                topic
            });
            group.bench_function(name, |bencher| {
                let topic = LazyCell::force(&topic);
                let log = &topic.nodes.logs[topic.client_node];
                bencher.iter(|| read_values(log, TOPIC, FETCHED_RECORDS).expect("failed to fetch"));
            });
        }
        group.finish();
    }
}
