//! Tests of topics that are grown, deleted or recreated while a producer uses them.

use super::{Fixture, read_all, unsynced_config};
use crate::error::Error;
use crate::producer::{DefaultPartitioner, Partitioner, PartitionerContext};
use crate::record::builder::Record;

fn default_partition(key: &str, partitions: u32) -> u32 {
    DefaultPartitioner.partition(&PartitionerContext {
        topic: "orders",
        key: Some(key.as_bytes()),
        value: None,
        partitions,
        sticky_partition: 0,
    })
}

#[test]
fn adding_partitions_keeps_open_batches() {
    let mut fixture = Fixture::unsynced(8);
    let producer = fixture.lingering_producer();
    let find = |moves| {
        let mut keys = (0..100).map(|index: u32| index.to_string());
        keys.find(|key| (default_partition(key, 8) != default_partition(key, 10)) == moves).unwrap()
    };
    let [key, stable_key] = [true, false].map(find);
    let send = |key: &str| producer.send("orders", Record::new("a").key(key)).unwrap();
    let before = [send(&key), send(&stable_key)];
    fixture.grow_topic("orders", 10);
    let after = [send(&key), send(&stable_key)];
    let [before, after] = [before, after].map(|deliveries| deliveries.map(|delivery| delivery.wait().unwrap()));
    assert_eq!([before[0].partition, after[0].partition], [default_partition(&key, 8), default_partition(&key, 10)]);
    assert_eq!(after[1].offset, before[1].offset.plus(1), "both records should be in the same batch");
    let result = producer.send("orders", Record::new("a").partition(9)).unwrap().wait();
    assert_eq!(result.unwrap().partition, 9);
    assert_eq!(fixture.record_counts().iter().sum::<u64>(), 5);
}

#[test]
fn topic_deletion_fails_open_batches() {
    let mut fixture = Fixture::unsynced(1);
    let producer = fixture.lingering_producer();
    let [first, second] = ["a", "b"].map(|value| producer.send("orders", Record::new(value)).unwrap());
    let partition = fixture.partition(0).clone();
    fixture.delete_topic("orders");
    let is_unknown_topic = |error: &Error| matches!(error, Error::UnknownTopic { name } if name == "orders");
    assert!(first.wait().is_err_and(|error| is_unknown_topic(&error)));
    assert!(second.try_wait().unwrap().is_err_and(|error| is_unknown_topic(&error)));
    assert!(producer.send("orders", Record::new("c")).is_err_and(|error| is_unknown_topic(&error)));
    assert_eq!((partition.log_end_offset().0, producer.accumulator.memory_used()), (0, 0));
    assert!(producer.flush().is_err_and(|error| is_unknown_topic(&error)));
    producer.flush().unwrap();
}

#[test]
fn send_to_deleted_topic_completes_pending_deliveries() {
    let mut fixture = Fixture::unsynced(1);
    let producer = fixture.lingering_producer();
    let delivery = producer.send("orders", Record::new("a")).unwrap();
    fixture.delete_topic("orders");
    assert!(producer.send("orders", Record::new("b")).is_err());
    assert!(matches!(delivery.try_wait(), Some(Err(Error::UnknownTopic { .. }))));
}

#[test]
fn recreated_topic_does_not_receive_old_batches() {
    let mut fixture = Fixture::unsynced(2);
    let producer = fixture.lingering_producer();
    let old = producer.send("orders", Record::new("old").partition(0)).unwrap();
    let partition = fixture.partition(0).clone();
    fixture.create_topic("orders", 2, 1, &unsynced_config());
    let new = producer.send("orders", Record::new("new").partition(0)).unwrap();
    assert!(matches!(old.try_wait(), Some(Err(Error::UnknownTopic { .. }))));
    assert_eq!(new.wait().unwrap().offset.0, 0);
    assert_eq!(
        (partition.log_end_offset().0, read_all(fixture.partition(0))),
        (0, vec![(String::new(), "new".to_owned())])
    );
    let result = producer.send("orders", Record::new("a").partition(1));
    assert!(matches!(result, Err(Error::UnknownPartition { partitions: 1, .. })), "{result:?}");
}

/// The deletion closes the partition before the record is synced.
#[test]
fn deletion_before_sync_returns_unknown_topic() {
    let mut fixture = Fixture::new(1, &crate::config::PartitionConfig::new());
    let producer = fixture.producer();
    let delivery = producer.send("orders", Record::new("a")).unwrap();
    fixture.node.scheduler().tick();
    let partition = fixture.partition(0).clone();
    fixture.storage.set_disk_full();
    fixture.storage.fail_when(|operation| {
        (operation.kind == crate::storage::OperationKind::Sync).then_some(crate::storage::Fault::Io)
    });
    assert!(partition.close().is_err(), "the close should fail to sync");
    fixture.delete_topic("orders");
    assert!(matches!(delivery.try_wait(), Some(Err(Error::UnknownTopic { .. }))));
    assert!(matches!(delivery.wait(), Err(Error::UnknownTopic { .. })));
}

/// A deleted topic's files stay open as long as the producer holds its partitions.
#[test]
fn deleted_topic_is_evicted() {
    type EvictionTrigger = fn(&Fixture, &crate::producer::Producer);
    let triggers: [EvictionTrigger; 3] = [
        |fixture, _| fixture.node.scheduler().tick(),
        |_, producer| assert!(producer.flush().is_err_and(|error| matches!(error, Error::UnknownTopic { .. }))),
        |_, producer| drop(producer.send("refunds", Record::new("a")).unwrap()),
    ];
    for trigger in triggers {
        let mut fixture = Fixture::unsynced(2);
        fixture.create_topic("refunds", 2, 1, &unsynced_config());
        let producer = fixture.lingering_producer();
        let result = producer.send("orders", Record::new("a").partition(0)).unwrap().wait();
        result.unwrap();
        let pending = producer.send("orders", Record::new("b").partition(1)).unwrap();
        drop(producer.send("refunds", Record::new("a")).unwrap());
        let partitions = [0, 1].map(|index| fixture.partition(index).downgrade());
        fixture.delete_topic("orders");
        trigger(&fixture, &producer);
        assert!(matches!(pending.try_wait(), Some(Err(Error::UnknownTopic { .. }))));
        drop(pending);
        assert!(partitions.iter().all(|partition| partition.upgrade().is_none()));
        drop(producer.flush());
        assert_eq!(
            read_all(fixture.topics["refunds"].partition(0).unwrap())[0].1,
            "a",
            "other topics should be unaffected"
        );
    }
}

/// Without background threads, blocked callers run the scheduled tasks, so they must learn about an earlier deadline.
#[test]
fn earlier_deadline_wakes_waiters_without_background_threads() {
    let fixture = Fixture::unsynced(1);
    let producer = fixture.lingering_producer();
    let signal = crate::sync::Arc::new(crate::sync::Signal::new());
    let _listener = fixture.node.scheduler().listen(&signal);
    assert!(!signal.wait(std::time::Duration::ZERO));
    drop(producer.send("orders", Record::new("a")).unwrap());
    assert!(signal.wait(std::time::Duration::ZERO));
}
