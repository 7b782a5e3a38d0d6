//! Tests of the Kafka protocol adapter. `.ci/run interop` tests it with real clients.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod administration;
mod audit;
mod bad_input;
mod client;
mod compacted_topics;
mod connections;
mod deadlines;
mod decompression;
mod delayed_requests;
mod failing_disks;
mod fetch_sessions;
mod fuzzing;
mod group_commits;
mod groups;
mod limits;
mod operator;
mod operator_data;
mod permissions;
mod quotas;
mod records;
mod scram;
mod security;
mod settings;
#[cfg(unix)]
mod stored_secrets;
mod tiering;
mod tools;
mod topics;
mod transactions;
mod users;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use taffrail::clock::ManualClock;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{ClusterConfig, GroupConfig};
use taffrail::record::Batches;
use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::wire::{Server, ServerBuilder};
use taffrail::{BatchBuilder, Log, Record, Timestamp, TopicConfig};

use self::client::{
    Client, Request, Response, create_topic_request, fetch_request, produce_request, produce_result, topic_error,
};
use crate::support::WATCHDOG;

const NOW: Timestamp = Timestamp(1_700_000_000_000);

/// A standalone log without threads, with the topic `orders`, and its server.
struct Broker {
    log: Log,
    server: Server,
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
}

impl Broker {
    fn new() -> Self {
        Self::with(|server| server)
    }

    fn with(configure: impl FnOnce(ServerBuilder) -> ServerBuilder) -> Self {
        let broker = Self::open(MemoryStorage::new(1), configure);
        broker.log.create_topic("orders", TopicConfig::new()).unwrap();
        broker
    }

    fn open(storage: MemoryStorage, configure: impl FnOnce(ServerBuilder) -> ServerBuilder) -> Self {
        let clock = Arc::new(ManualClock::at(NOW));
        let builder = Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock) as _);
        let builder = builder.groups(GroupConfig::new().offsets_retention(Duration::from_secs(7 * 86_400)));
        let log = builder.background_threads(false).advertised_address("broker", 9092).open().unwrap();
        Self { server: configure(Server::builder(&log)).build().unwrap(), log, storage, clock }
    }

    /// Loses power and starts again.
    fn crash(self) -> Self {
        Self::open(self.storage.crash(1), |server| server)
    }

    fn connect(&self) -> Client {
        Client::connect(&self.server)
    }

    fn log_end_offset(&self) -> u64 {
        self.log.partition(("orders", 0)).unwrap().log_end_offset().0
    }
}

/// Three nodes, with one transaction coordinator.
///
/// The clock is real, so a topic needs `retention.ms=-1` to keep records that are dated [`NOW`].
struct Cluster {
    network: InProcessNetwork,
    logs: [Log; 3],
    servers: [Server; 3],
}

impl Cluster {
    fn start(voter_count: u32) -> Self {
        let network = InProcessNetwork::new();
        let config = ClusterConfig::new("test", (0..voter_count).map(NodeId)).transaction_topic_partitions(1);
        let logs = [0, 1, 2].map(NodeId).map(|id| {
            let storage = MemoryStorage::new(1);
            if id.0 < voter_count {
                Log::builder("/log").storage(storage.shared()).format(id, &config).unwrap();
            }
            let builder = Log::builder("/log").storage(storage.shared()).advertised_address(format!("node-{id}"), 9092);
            builder.cluster(id, config.clone(), network.join(id)).open().unwrap()
        });
        let servers = logs.each_ref().map(|log| {
            log.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
            Server::builder(log).build().unwrap()
        });
        Self { network, logs, servers }
    }

    fn connect(&self, node: i32) -> Client {
        Client::connect(&self.servers[usize::try_from(node).unwrap()])
    }
}

fn batch(value: &str) -> Vec<u8> {
    batch_with(BatchBuilder::new(), value)
}

fn batch_with(mut builder: BatchBuilder, value: &str) -> Vec<u8> {
    builder.push(&Record::new(value).timestamp(NOW)).unwrap();
    builder.encode().unwrap().to_vec()
}

fn produce(client: &mut Client, topic: &str, batch: &[u8]) -> Result<i64, i16> {
    produce_result(client.call(&produce_request(None, -1, topic, batch)))
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Fetched {
    error: i16,
    last_stable_offset: i64,
    /// The first offset of each aborted transaction.
    aborted: Vec<i64>,
    /// The values of all records, including aborted ones.
    values: Vec<String>,
}

impl Fetched {
    fn parse(mut response: Response) -> Self {
        let error = response.skip(4).partition().i16();
        let last_stable_offset = response.skip(8).i64();
        let aborted = response.array(|entry| entry.skip(8).i64());
        Self { error, last_stable_offset, aborted, values: values(response.bytes()) }
    }
}

fn values(records: Bytes) -> Vec<String> {
    let batches = Batches::parse(records, 1 << 20).unwrap();
    let records = batches.iter().filter(|batch| !batch.header().is_control()).flat_map(|batch| batch.records());
    records.map(|record| record.value_str().unwrap().to_owned()).collect()
}

fn fetch(client: &mut Client, topic: &str, offset: i64) -> Fetched {
    Fetched::parse(client.call(&fetch_request(topic, offset, 0)))
}

/// A `Metadata` response of version 1.
#[derive(Debug)]
struct Metadata {
    /// The id, host and port of each broker.
    brokers: Vec<(i32, String, i32)>,
    controller: i32,
    /// The error code and name of each topic, and the leader of each of its partitions.
    topics: Vec<(i16, String, Vec<i32>)>,
}

/// Requests the metadata of one topic, or of all.
fn metadata(client: &mut Client, topic: Option<&str>) -> Metadata {
    let request = topic.map_or(Request::new(3, 1).i32(-1), |topic| Request::new(3, 1).i32(1).string(topic));
    let mut response = client.call(&request);
    let brokers = response.array(|broker| (broker.i32(), broker.string(), (broker.i32(), broker.string()).0));
    let leader = |entry: &mut Response| (entry.skip(6).i32(), entry.array(Response::i32), entry.array(Response::i32)).0;
    let controller = response.i32();
    let topics = response.array(|topic| (topic.i16(), topic.string(), topic.skip(1).array(leader)));
    Metadata { brokers, controller, topics }
}
