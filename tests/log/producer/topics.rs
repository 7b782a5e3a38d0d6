//! Tests topics that are grown, deleted or recreated while a producer uses them.
//!
//! `Fixture::unsynced(mode, n)` creates the topic `orders` with `n` partitions and `Durability::Os`.

use taffrail::producer::{DefaultPartitioner, Partitioner, PartitionerContext};
use taffrail::{Error, Record};

use super::fixture::Fixture;
use crate::support::clients::{Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    adding_partitions_keeps_open_batches,
    send_to_deleted_topic_completes_pending_deliveries,
    recreated_topic_does_not_receive_old_batches
);

fn default_partition(key: &str, partitions: u32) -> u32 {
    DefaultPartitioner.partition(&PartitionerContext::new("orders", Some(key.as_bytes()), partitions))
}

fn adding_partitions_keeps_open_batches(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 8);
    let producer = fixture.lingering_producer();
    let find = |moves| {
        let mut keys = (0..100).map(|index: u32| index.to_string());
        keys.find(|key| (default_partition(key, 8) != default_partition(key, 10)) == moves).unwrap()
    };
    let key = find(/* moves */ true);
    let stable_key = find(/* moves */ false);
    let send = |key: &str| producer.send("orders", Record::new("a").key(key)).unwrap();
    let before = [send(&key), send(&stable_key)];
    fixture.log.increase_partitions_to("orders", 10).unwrap();
    let after = [send(&key), send(&stable_key)];
    let before = before.map(|delivery| delivery.wait().unwrap());
    let after = after.map(|delivery| delivery.wait().unwrap());
    assert_eq!([before[0].partition, after[0].partition], [default_partition(&key, 8), default_partition(&key, 10)]);
    assert_eq!(after[1].offset.0, before[1].offset.0 + 1, "both records should be in the same batch");
    let result = producer.send("orders", Record::new("a").partition(9)).unwrap().wait();
    assert_eq!(result.unwrap().partition, 9);
    assert_eq!(fixture.record_counts().iter().sum::<u64>(), 5);
}

fn send_to_deleted_topic_completes_pending_deliveries(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let producer = fixture.lingering_producer();
    let delivery = producer.send("orders", Record::new("a")).unwrap();
    fixture.log.delete_topic("orders").unwrap();
    assert!(producer.send("orders", Record::new("b")).is_err());
    assert!(matches!(delivery.try_wait(), Some(Err(Error::UnknownTopic { .. }))));
}

fn recreated_topic_does_not_receive_old_batches(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 2);
    let producer = fixture.lingering_producer();
    let old = producer.send("orders", Record::new("old").partition(0)).unwrap();
    let partition = fixture.partition("orders", 0);
    fixture.log.delete_topic("orders").unwrap();
    fixture.create_topic("orders", 1);
    let new = producer.send("orders", Record::new("new").partition(0)).unwrap();
    assert!(matches!(old.try_wait(), Some(Err(Error::UnknownTopic { .. }))));
    assert_eq!(new.wait().unwrap().offset.0, 0);
    assert_eq!((partition.log_end_offset().0, fixture.records(0)), (0, vec![(String::new(), "new".to_owned())]));
    let result = producer.send("orders", Record::new("a").partition(1));
    assert!(matches!(result, Err(Error::UnknownPartition { partitions: 1, .. })), "{result:?}");
}
