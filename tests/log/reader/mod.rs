//! Readers: fetch order, positions and topic changes.

mod bounds;
mod ends;
mod fetching;
mod positions;
mod topics;

use std::time::Duration;

use taffrail::config::{Durability, Retention};
use taffrail::consumer::ConsumerRecords;
use taffrail::producer::{Transaction, TransactionalProducer};
use taffrail::{Reader, Record, Result, Timestamp, TopicConfig};

use crate::support::clients::{ClientFixture, ConsumedRecord};
use crate::support::consumers::OnePartition as _;

/// Sends one batch of `count` records.
fn append(fixture: &ClientFixture, topic: &str, partition: u32, count: u64) {
    let producer = fixture.log.producer().linger(Duration::from_secs(60)).open().unwrap();
    for _ in 0..count {
        let _ = producer.send(topic, Record::new("value").key("key").partition(partition)).unwrap();
    }
    producer.close().unwrap();
}

/// Begins a transaction and writes one batch of `count` records to the topic `t`.
fn begin_with_records(producer: &mut TransactionalProducer, count: u64, timestamp: Timestamp) -> Transaction<'_> {
    let transaction = producer.begin().unwrap();
    let send = |_| transaction.send("t", Record::new("value").timestamp(timestamp)).unwrap();
    for delivery in (0..count).map(send).collect::<Vec<_>>() {
        delivery.wait().unwrap();
    }
    transaction
}

/// Creates a topic whose records and markers are visible without an fsync, and whose segments hold only a few batches.
fn create_topic(fixture: &ClientFixture, name: &str, partitions: u32) {
    let config = TopicConfig::new().partitions(partitions).durability(Durability::Os).retention(Retention::forever());
    fixture.log.create_topic(name, config.segment_bytes(600).index_interval_bytes(100)).unwrap();
}

/// Polls once and returns the topic, partition and offsets, or `None` if there were no records. They must all be from
/// one partition.
fn poll_once(fixture: &ClientFixture, reader: &mut Reader) -> Result<Option<(String, u32, Vec<u64>)>> {
    let records = fixture.poll_in_order(reader)?;
    let offsets: Vec<_> = records.iter().map(|record| record.offset().0).collect();
    assert_eq!(records.is_empty(), offsets.is_empty());
    assert_owned_records_match(&records);
    if records.is_empty() {
        return Ok(None);
    }
    let records = records.one_partition();
    Ok(Some((records.topic().to_owned(), records.partition(), offsets)))
}

/// Checks that iterating by value returns the same records as iterating by reference, without copying them.
fn assert_owned_records_match(records: &ConsumerRecords) {
    let owned: Vec<_> = records.clone().into_iter().collect();
    assert_eq!(owned.len(), records.iter().count());
    // `last` uses `fold`, whereas the loop uses `next`.
    let last = records.iter().last().map(|view| (view.topic(), view.partition(), view.offset()));
    assert_eq!(last, owned.last().map(|owned| (owned.topic(), owned.partition(), owned.offset())));
    for (owned, view) in owned.iter().zip(records) {
        assert_eq!((owned.topic(), owned.partition()), (view.topic(), view.partition()));
        assert_eq!((owned.offset(), owned.key(), owned.value()), (view.offset(), view.key(), view.value()));
        assert_eq!(owned.value_bytes().map(|value| value.as_ptr()), view.value().map(<[u8]>::as_ptr));
    }
    let mut by_partition = Vec::new();
    for partition in records.clone().into_partitions() {
        assert!(
            partition.iter().all(|view| (view.topic(), view.partition()) == (partition.topic(), partition.partition()))
        );
        by_partition.extend(partition);
    }
    assert_eq!(by_partition, owned);
}

/// Returns the offsets in `drained` that belong to `partition`, which is a name such as `t-0`.
fn offsets(drained: &[ConsumedRecord], partition: &str) -> Vec<u64> {
    drained.iter().filter(|(name, _)| name == partition).map(|(_, offset)| *offset).collect()
}
