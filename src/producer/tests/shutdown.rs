//! Tests of pending records when the producer or the log is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Fixture, unsynced_config};
use crate::config::PartitionConfig;
use crate::error::Error;
use crate::record::builder::Record;
use crate::runtime::scheduled_task::ScheduledTask as _;
use crate::storage::OperationKind;

#[test]
fn drop_appends_open_batches() {
    let fixture = Fixture::new(2, &PartitionConfig::new());
    let producer = fixture.lingering_producer();
    let deliveries = [0, 1].map(|partition| producer.send("orders", Record::new("a").partition(partition)).unwrap());
    let context = Arc::downgrade(&producer.context);
    drop(producer);
    assert_eq!(fixture.record_counts(), [1, 1]);
    assert_eq!(fixture.partition(0).synced_offset().0, 0, "drop should not sync");
    for delivery in deliveries {
        assert!(delivery.try_wait().is_none(), "the record should not be durable yet");
        delivery.wait().unwrap();
    }
    assert!(context.upgrade().is_none(), "the accumulator or a partition queue leaked");
}

#[test]
fn log_close_flushes_and_rejects_new_sends() {
    let fixture = Fixture::new(1, &PartitionConfig::new());
    let mut producer = fixture.lingering_producer();
    let delivery = producer.send("orders", Record::new("a")).unwrap();
    crate::runtime::scheduled_task::ScheduledTask::close(&*producer.accumulator);
    assert_eq!(fixture.record_counts(), [1]);
    for result in [producer.send("orders", Record::new("b")), producer.try_send("orders", Record::new("c"))] {
        assert!(matches!(result, Err(Error::Closed { .. })));
    }
    fixture.partition(0).clone().close().unwrap();
    delivery.wait().unwrap();
    producer.flush().unwrap();
    assert_eq!(producer.accumulator.deadline(), None);
}

#[test]
fn delivery_fails_if_partition_is_closed() {
    let fixture = Fixture::new(1, &unsynced_config());
    let producer = fixture.lingering_producer();
    let delivery = producer.send("orders", Record::new("a")).unwrap();
    fixture.partition(0).clone().close().unwrap();
    drop(producer);
    assert!(matches!(delivery.try_wait(), Some(Err(Error::Closed { .. }))));
    assert!(matches!(delivery.wait(), Err(Error::Closed { .. })));
}

/// A send that races with the close is either rejected or completed.
#[test]
fn concurrent_close_completes_all_deliveries() {
    for round in (0..200).step_by(crate::util::fault_stride()) {
        let fixture = Fixture::unsynced(2);
        let producer = fixture.lingering_producer();
        std::thread::scope(|scope| {
            let sender = scope.spawn(|| {
                let mut deliveries = Vec::new();
                while let Ok(delivery) = producer.send("orders", Record::new("a")) {
                    deliveries.push(delivery);
                }
                deliveries
            });
            (0..round * 50).for_each(|_| std::hint::spin_loop());
            crate::runtime::scheduled_task::ScheduledTask::close(&*producer.accumulator);
            let deliveries = sender.join().unwrap();
            assert!(deliveries.iter().all(|delivery| matches!(delivery.try_wait(), Some(Ok(_)))));
        });
    }
}

/// An in-flight batch has left its partition queue, but is not in the log yet. If `close` skipped it, the partition
/// could be closed before the append.
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn close_waits_for_in_flight_append() {
    let fixture = Fixture::unsynced(1);
    let producer = fixture.lingering_producer();
    let delivery = producer.send("orders", Record::new("a")).unwrap();
    let write_started = Arc::new(AtomicBool::new(false));
    let hook_write_started = Arc::clone(&write_started);
    fixture.storage.fail_when(move |operation| {
        if operation.kind == OperationKind::Write {
            hook_write_started.store(true, Ordering::Release);
            (0..2000).for_each(|_| std::thread::yield_now());
        }
        None
    });
    std::thread::scope(|scope| {
        let appender = scope.spawn(|| delivery.wait());
        while !write_started.load(Ordering::Acquire) && !appender.is_finished() {
            std::thread::yield_now();
        }
        producer.accumulator.close();
        assert_eq!(fixture.record_counts(), [1]);
        assert!(appender.join().unwrap().is_ok());
    });
}

/// Closing a partition syncs its records, so a concurrent waiter must see success.
#[test]
fn wait_succeeds_during_partition_close() {
    for round in (0..400).step_by(crate::util::fault_stride()) {
        let fixture = Fixture::new(1, &PartitionConfig::new());
        let producer = fixture.lingering_producer();
        let send = |value| producer.send("orders", Record::new(value)).unwrap();
        let first = send("a");
        let second = send("b");
        drop(producer);
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| first.wait());
            (0..round * 20).for_each(|_| std::hint::spin_loop());
            fixture.partition(0).clone().close().unwrap();
            let result = thread.join().unwrap();
            assert!(result.is_ok(), "round {round}: {result:?}");
        });
        assert!(matches!(second.try_wait(), Some(Ok(_))), "round {round}");
    }
}
