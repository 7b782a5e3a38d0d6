//! Tests of topics that are deleted while a producer uses them.

use super::{Fixture, read_all, unsynced_config};
use crate::error::Error;
use crate::record::builder::Record;

#[test]
fn topic_deletion_fails_open_batches() {
    let mut fixture = Fixture::unsynced(1);
    let mut producer = fixture.lingering_producer();
    let [first, second] = ["a", "b"].map(|value| producer.send("orders", Record::new(value)).unwrap());
    let partition = fixture.partition(0).clone();
    fixture.delete_topic("orders");
    let is_unknown_topic = |error: &Error| matches!(error, Error::UnknownTopic { name } if name == "orders");
    assert!(first.wait().is_err_and(|error| is_unknown_topic(&error)));
    assert!(second.try_wait().unwrap().is_err_and(|error| is_unknown_topic(&error)));
    assert!(producer.send("orders", Record::new("c")).is_err_and(|error| is_unknown_topic(&error)));
    assert_eq!((partition.log_end_offset().0, producer.accumulator.memory_used()), (0, 0));
    assert!(producer.flush().is_err_and(|error| is_unknown_topic(&error)));
    producer.flush().expect_err("the records are still lost");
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

fn send_without_waiting(producer: &crate::producer::Producer, topic: &str) {
    let _delivery = producer.send(topic, Record::new("a")).unwrap();
}

/// A deleted topic's files stay open as long as the producer holds its partitions.
#[test]
fn deleted_topic_is_evicted() {
    type EvictionTrigger = fn(&Fixture, &mut crate::producer::Producer);
    let triggers: [EvictionTrigger; 3] = [
        |fixture, _| fixture.node.scheduler().tick(),
        |_, producer| assert!(producer.flush().is_err_and(|error| matches!(error, Error::UnknownTopic { .. }))),
        |_, producer| send_without_waiting(producer, "refunds"),
    ];
    for trigger in triggers {
        let mut fixture = Fixture::unsynced(2);
        fixture.create_topic("refunds", 2, 1, &unsynced_config());
        let mut producer = fixture.lingering_producer();
        let result = producer.send("orders", Record::new("a").partition(0)).unwrap().wait();
        result.unwrap();
        let pending = producer.send("orders", Record::new("b").partition(1)).unwrap();
        send_without_waiting(&producer, "refunds");
        let partitions = [0, 1].map(|index| fixture.partition(index).downgrade());
        fixture.delete_topic("orders");
        trigger(&fixture, &mut producer);
        assert!(matches!(pending.try_wait(), Some(Err(Error::UnknownTopic { .. }))));
        drop(pending);
        assert!(partitions.iter().all(|partition| partition.upgrade().is_none()));
        // The flush may report the deleted topic.
        let _ = producer.flush();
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
    let signal = crate::util::sync::Arc::new(crate::util::sync::Signal::default());
    let _listener = fixture.node.scheduler().listen(&signal);
    assert!(!signal.wait(std::time::Duration::ZERO));
    send_without_waiting(&producer, "orders");
    assert!(signal.wait(std::time::Duration::ZERO));
}
