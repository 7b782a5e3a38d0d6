//! Measures the append and fetch throughput of keyed 1 KiB records, unsynced, synced and replicated.
//!
//! ```text
//! cargo bench                             run all benchmarks
//! cargo bench append/synced               run those that match a regular expression
//! cargo bench -- --save-baseline before   keep the results, for `--baseline before`
//! ```
//!
//! Each sample of an append writes to a new log for a fraction of a second, and fetches read from the page cache. The
//! `workload` benchmark measures longer runs. `TMPDIR` chooses the file system.

use std::cell::LazyCell;
use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant};

use criterion::{Criterion, SamplingMode, Throughput, criterion_group, criterion_main};
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::types::NodeId;
use taffrail::{Durability, Log, Producer, Record, Result, TopicConfig};
use tempfile::TempDir;

const TOPIC: &str = "events";
const VALUE: &[u8] = &[b'v'; 1024];
const CONTROLLER: NodeId = NodeId(1);
/// Nodes shut down in this order, and the others need the controller for that.
const NODES: [NodeId; 3] = [NodeId(3), NodeId(2), CONTROLLER];
const TIMEOUT: Duration = Duration::from_secs(30);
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
    nodes: Vec<Log>,
    /// The index of the node that leads partition 0.
    client_node: usize,
    _directory: TempDir,
}

impl Topic {
    fn create(setup: Setup, partitions: u32) -> Result<Self> {
        let directory = tempfile::tempdir().expect("failed to create a temporary directory");
        let config = TopicConfig::new().partitions(partitions);
        let (nodes, config) = match setup {
            Setup::Unsynced => (vec![Log::open(directory.path())?], config.durability(Durability::Os)),
            Setup::Synced => (vec![Log::open(directory.path())?], config.durability(Durability::Sync)),
            Setup::Replicated => (start_cluster(directory.path())?, config.replication_factor(3)),
        };
        nodes[0].create_topic(TOPIC, config)?;
        // Leaders are placed at random, and a remote one would make some samples slower than others.
        let leader = nodes[0].describe_topic(TOPIC)?.assignments[0].leader;
        let client_node = (0..nodes.len()).find(|index| Some(NODES[*index]) == leader).unwrap_or(0);
        let producer = nodes[client_node].producer().open()?;
        for partition in 0..partitions {
            producer.send(TOPIC, Record::new(VALUE).partition(partition))?;
        }
        producer.flush()?;
        Ok(Self { producer, nodes, client_node, _directory: directory })
    }

    /// Sends `count` records, and then waits until all of them are acknowledged.
    fn append(&self, count: u64) -> Result<()> {
        for key in 0..count {
            self.producer.send(TOPIC, Record::new(VALUE).key(&key.to_be_bytes()))?;
        }
        self.producer.flush()
    }

    /// Sends `count` records, each after the previous one is acknowledged.
    fn append_one_at_a_time(&self, count: u64) -> Result<()> {
        for key in 0..count {
            self.producer.send(TOPIC, Record::new(VALUE).key(&key.to_be_bytes()))?.wait()?;
        }
        Ok(())
    }

    /// Reads at least `count` records from the start of the topic.
    fn fetch(&self, count: u64) -> Result<()> {
        let mut reader = self.nodes[self.client_node].reader().topics([TOPIC]).open()?;
        let mut fetched = 0;
        while fetched < count {
            let records = reader.poll(TIMEOUT)?;
            assert!(!records.is_empty(), "fetched only {fetched} of {count} records");
            for record in &records {
                black_box(record.value());
                fetched += 1;
            }
        }
        Ok(())
    }
}

fn start_cluster(directory: &Path) -> Result<Vec<Log>> {
    let config = ClusterConfig::new("throughput", [CONTROLLER]);
    let network = InProcessNetwork::new();
    let path = |id: NodeId| directory.join(id.to_string());
    Log::format(path(CONTROLLER), CONTROLLER, &config)?;
    let mut nodes = Vec::new();
    for id in NODES {
        nodes.push(Log::builder(path(id)).cluster(id, config.clone(), network.join(id)).open()?);
    }
    nodes[0].cluster()?.wait_for_nodes(nodes.len(), TIMEOUT)?;
    Ok(nodes)
}

fn records(count: u64) -> Throughput {
    Throughput::ElementsAndBytes { elements: count, bytes: count * VALUE.len() as u64 }
}

/// Times `append` on a new topic, so that the samples do not fill the disk.
fn time_append(setup: Setup, partitions: u32, append: impl Fn(&Topic) -> Result<()>) -> Duration {
    let topic = Topic::create(setup, partitions).expect("failed to create the topic");
    let started = Instant::now();
    append(&topic).expect("failed to append");
    started.elapsed()
}

fn append(criterion: &mut Criterion) {
    for (name, setup) in SETUPS {
        let mut group = criterion.benchmark_group(format!("append/{name}"));
        group.sampling_mode(SamplingMode::Flat);
        group.throughput(records(APPENDED_RECORDS));
        for (name, partitions) in PARTITION_COUNTS {
            let time = |iterations| time_append(setup, partitions, |topic| topic.append(iterations * APPENDED_RECORDS));
            group.bench_function(name, |bencher| bencher.iter_custom(time));
        }
        group.throughput(records(1));
        let time = |iterations| time_append(setup, 1, |topic| topic.append_one_at_a_time(iterations));
        group.bench_function("one_at_a_time", |bencher| bencher.iter_custom(time));
        group.finish();
    }
}

fn fetch(criterion: &mut Criterion) {
    for (name, setup) in SETUPS {
        let mut group = criterion.benchmark_group(format!("fetch/{name}"));
        group.sampling_mode(SamplingMode::Flat);
        group.throughput(records(FETCHED_RECORDS));
        for (name, partitions) in PARTITION_COUNTS {
            // A benchmark that the filter excludes writes nothing.
            let topic = LazyCell::new(|| {
                let topic = Topic::create(setup, partitions).expect("failed to create the topic");
                topic.append(FETCHED_RECORDS).expect("failed to append");
                topic
            });
            group.bench_function(name, |bencher| {
                let topic = LazyCell::force(&topic);
                bencher.iter(|| topic.fetch(FETCHED_RECORDS).expect("failed to fetch"));
            });
        }
        group.finish();
    }
}

fn config() -> Criterion {
    Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2))
}

criterion_group!(name = benches; config = config(); targets = append, fetch);
criterion_main!(benches);
