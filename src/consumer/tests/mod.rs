//! Shared fixture for the reader and consumer tests.

mod async_commit;
mod fetching;
mod group;
mod model;
mod positions;
mod waiting;

use std::path::PathBuf;
use std::sync::Arc;

use super::consumer_records::{ConsumerRecords, PartitionRecords};
use super::reader::{Reader, ReaderBuilder};
use crate::clock::{Clock, ManualClock};
use crate::config::{Durability, PartitionConfig, TopicConfig};
use crate::directory::local_topics::{Topic, Topics};
use crate::error::Error;
use crate::node::Node;
use crate::partition::Partition;
use crate::record::builder::{BatchBuilder, Record};
use crate::record::control::{EndTxnMarker, TransactionResult, marker_batch};
use crate::record::header::{set_base_offset, set_leader_epoch};
use crate::storage::MemoryStorage;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp, TopicId};

/// A node with in-memory topics. Appended records are visible immediately.
struct Fixture {
    node: Arc<Node>,
    storage: MemoryStorage,
    clock: Arc<dyn Clock>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_clock(Arc::new(ManualClock::at(Timestamp(0))))
    }

    fn with_clock(clock: Arc<dyn Clock>) -> Self {
        Self { node: Node::new(Arc::clone(&clock)), storage: MemoryStorage::new(3), clock }
    }

    fn open_partition(&self, storage: &MemoryStorage, id: u8, name: &str, index: usize) -> Partition {
        let config = PartitionConfig::new().durability(Durability::Os).segment_bytes(600).index_interval_bytes(100);
        let directory = PathBuf::from(format!("data/{id}")).join(format!("{name}-{index}"));
        let builder = Partition::builder(directory).config(config).storage(storage.shared());
        builder.clock(Arc::clone(&self.clock)).open().unwrap()
    }

    /// Creates a topic, or adds partitions to it if it already exists with this id.
    /// The topic id is the byte `id` repeated 16 times.
    fn ensure_topic(&self, name: &str, id: u8, partitions: usize) {
        let mut topics = Topics::clone(&self.node.local_topics().snapshot());
        let existing = topics.get(name).filter(|topic| topic.id == TopicId([id; 16]));
        let mut handles = existing.map_or_default(|topic| topic.local_partitions().cloned().collect::<Vec<_>>());
        for index in handles.len()..partitions {
            handles.push(self.open_partition(&self.storage, id, name, index));
        }
        insert_topic(&mut topics, name, id, handles);
        self.node.local_topics().publish(topics);
    }

    fn delete_topic(&self, name: &str) {
        let mut topics = Topics::clone(&self.node.local_topics().snapshot());
        topics.remove(name).unwrap();
        self.node.local_topics().publish(topics);
    }

    fn partition(&self, topic: &str, index: u32) -> Partition {
        self.node.local_topics().get(topic).unwrap().partition(index).unwrap().clone()
    }

    /// Appends one batch of `records` records.
    fn append(&self, topic: &str, index: u32, records: u64) {
        append(&self.partition(topic, index), records);
    }

    fn reader(&self) -> ReaderBuilder {
        ReaderBuilder::new(Arc::clone(&self.node))
    }
}

fn insert_topic(topics: &mut Topics, name: &str, id: u8, partitions: Vec<Partition>) {
    let (name, config): (Arc<str>, _) = (Arc::from(name), TopicConfig::default());
    let topic = Topic {
        tier: None,
        name: Arc::clone(&name),
        id: TopicId([id; 16]),
        config,
        routes: partitions.into_iter().map(crate::directory::local_topics::Route::standalone).collect(),
    };
    topics.insert(name, Arc::new(topic));
}

fn batch(records: u64, timestamp: Timestamp) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for _ in 0..records {
        batch.push(&Record::new("value").key("key").timestamp(timestamp)).unwrap();
    }
    batch
}

/// Appends one batch of `records` records.
fn append(partition: &Partition, records: u64) {
    append_at(partition, records, Timestamp(1));
}

fn append_at(partition: &Partition, records: u64, timestamp: Timestamp) {
    let _ = partition.append(&mut batch(records, timestamp)).unwrap();
}

fn append_transactional(partition: &Partition, producer: i64, records: u64, timestamp: Timestamp) {
    let mut batch = batch(records, timestamp);
    batch.set_producer(ProducerId(producer), ProducerEpoch(0), Sequence(0));
    batch.set_transactional(true);
    let _ = partition.append(&mut batch).unwrap();
}

/// Appends a transaction marker, as the coordinator would.
fn end_transaction(partition: &Partition, producer: i64, result: TransactionResult) {
    let mut bytes = marker_batch(&EndTxnMarker {
        result,
        producer_id: ProducerId(producer),
        producer_epoch: ProducerEpoch(0),
        coordinator_epoch: 0,
        timestamp: Timestamp(1),
    });
    set_base_offset(&mut bytes, partition.log_end_offset());
    set_leader_epoch(&mut bytes, partition.leader_epoch());
    let _ = partition.append_as_follower(&bytes, partition.leader_epoch()).unwrap();
}

/// Asserts that a poll has returned records from exactly one partition, and returns them.
#[track_caller]
fn one_partition(records: &ConsumerRecords) -> &PartitionRecords {
    let [partition] = records.partitions() else { panic!("expected records from one partition, got {records:?}") };
    partition
}

/// Polls once and returns the topic, partition and offsets, or `None` if there were no records. They must all be from
/// one partition.
fn poll_once(reader: &mut Reader) -> Result<Option<(String, u32, Vec<u64>)>, Error> {
    let records = reader.try_poll()?;
    let offsets: Vec<_> = records.iter().map(|record| record.offset().0).collect();
    assert_eq!(records.is_empty(), offsets.is_empty());
    if records.is_empty() {
        return Ok(None);
    }
    let records = one_partition(&records);
    Ok(Some((records.topic().to_owned(), records.partition(), offsets)))
}

/// Polls until idle and returns the topic, partition and offset of every record.
fn drain(reader: &mut Reader) -> Vec<(String, u32, u64)> {
    let mut consumed = Vec::new();
    loop {
        let records = reader.try_poll().unwrap();
        if records.is_empty() {
            return consumed;
        }
        consumed
            .extend(records.iter().map(|record| (record.topic().to_owned(), record.partition(), record.offset().0)));
    }
}

/// Returns the offsets in `drained` that belong to one partition.
fn offsets(drained: &[(String, u32, u64)], topic: &str, index: u32) -> Vec<u64> {
    let matching = drained.iter().filter(|(name, partition, _)| name == topic && *partition == index);
    matching.map(|(_, _, offset)| *offset).collect()
}

fn is_out_of_range(error: &Error, requested: u64, start: u64, end: u64) -> bool {
    let expected = (Offset(requested), Offset(start), Offset(end));
    matches!(error, Error::OffsetOutOfRange { requested, log_start_offset, log_end_offset, .. }
        if (*requested, *log_start_offset, *log_end_offset) == expected)
}
