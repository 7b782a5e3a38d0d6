//! Producer tests over in-memory partitions and a manual clock, without a `Log`.

mod batches;
mod failures;
mod idempotence;
mod memory;
mod order;
mod shutdown;
mod topics;

use std::sync::Arc;
use std::time::Duration;

use super::{Producer, ProducerBuilder};
use crate::clock::ManualClock;
use crate::config::{Durability, PartitionConfig, TopicConfig};
use crate::directory::local_topics::{Topic, Topics};
use crate::node::Node;
use crate::partition::{Partition, ReadOptions};
use crate::storage::MemoryStorage;
use crate::types::{Offset, Timestamp, TopicId};

/// The initial wall-clock time.
const START: Timestamp = Timestamp(1_700_000_000_000);

/// A node with its clock, storage and topics.
struct Fixture {
    node: Arc<Node>,
    clock: Arc<ManualClock>,
    storage: MemoryStorage,
    topics: Topics,
}

impl Fixture {
    /// Creates a fixture with one topic, `orders`.
    fn new(partitions: u32, config: &PartitionConfig) -> Self {
        let clock = Arc::new(ManualClock::at(START));
        let node = Node::new(Arc::clone(&clock) as _);
        let mut fixture = Self { node, clock, storage: MemoryStorage::new(7), topics: Topics::new() };
        // Open a producer before creating topics. Allocating the first producer id reloads the topics from the
        // controller, which does not know the topics that this fixture publishes and would drop them.
        let producer = fixture.producer();
        drop(producer);
        fixture.create_topic("orders", 1, partitions, config);
        fixture
    }

    /// Creates a fixture whose topic uses `Durability::Os`.
    fn unsynced(partitions: u32) -> Self {
        Self::new(partitions, &unsynced_config())
    }

    /// Publishes a topic with an id derived from `id`, replacing any topic of the same name.
    fn create_topic(&mut self, name: &str, id: u8, partitions: u32, config: &PartitionConfig) {
        let open = |index| self.open_partition(name, id, index, config);
        let partitions = (0..partitions).map(open).collect();
        self.publish(name, id, partitions);
    }

    fn delete_topic(&mut self, name: &str) {
        self.topics.remove(name);
        self.node.local_topics().publish(self.topics.clone());
    }

    fn open_partition(&self, name: &str, id: u8, index: u32, config: &PartitionConfig) -> Partition {
        Partition::builder(format!("{id}/{name}-{index}"))
            .config(config.clone())
            .storage(self.storage.shared())
            .clock(Arc::clone(&self.clock) as _)
            .open()
            .unwrap()
    }

    fn publish(&mut self, name: &str, id: u8, partitions: Vec<Partition>) {
        let name: Arc<str> = name.into();
        let topic = Topic {
            tier: None,
            name: Arc::clone(&name),
            id: TopicId([id; 16]),
            config: TopicConfig::default(),
            routes: partitions.into_iter().map(crate::directory::local_topics::Route::standalone).collect(),
        };
        self.topics.insert(name, Arc::new(topic));
        self.node.local_topics().publish(self.topics.clone());
    }

    fn builder(&self) -> ProducerBuilder {
        ProducerBuilder::new(Arc::clone(&self.node)).seed(7)
    }

    fn producer(&self) -> Producer {
        self.builder().open().unwrap()
    }

    /// Returns a producer whose batches stay open for an hour.
    fn lingering_producer(&self) -> Producer {
        self.builder().linger(HOUR).open().unwrap()
    }

    fn partition(&self, index: usize) -> &Partition {
        self.topics["orders"].local_partitions().nth(index).unwrap()
    }

    /// Returns the keys and values in a partition of `orders`.
    fn records(&self, index: usize) -> Vec<(String, String)> {
        read_all(self.partition(index))
    }

    /// Returns the values in a partition of `orders`.
    fn values(&self, index: usize) -> Vec<String> {
        self.records(index).into_iter().map(|(_, value)| value).collect()
    }

    /// Returns the number of records in each partition of `orders`.
    fn record_counts(&self) -> Vec<u64> {
        self.topics["orders"].local_partitions().map(|partition| partition.log_end_offset().0).collect()
    }
}

const HOUR: Duration = Duration::from_secs(3600);

fn unsynced_config() -> PartitionConfig {
    PartitionConfig::new().durability(Durability::Os)
}

/// Returns the key and value of each committed record.
fn read_all(partition: &Partition) -> Vec<(String, String)> {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    let mut records = Vec::new();
    let mut offset = Offset::ZERO;
    while offset < partition.high_watermark() {
        let fetched = partition.try_read(offset, ReadOptions::default()).unwrap();
        for record in &fetched {
            records.push((text(record.key()), text(record.value())));
            offset = record.offset().plus(1);
        }
    }
    records
}

/// Returns the record count of each batch.
fn records_per_batch(partition: &Partition) -> Vec<u32> {
    let mut sizes = Vec::new();
    let mut offset = Offset::ZERO;
    while offset < partition.high_watermark() {
        let fetched = partition.try_read(offset, ReadOptions::default()).unwrap();
        for batch in fetched.batches() {
            sizes.push(batch.header().record_count());
            offset = batch.header().next_offset();
        }
    }
    sizes
}
