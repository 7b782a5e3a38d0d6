//! Tests of batching: fsyncs, linger deadlines and oversized records.

use std::time::Duration;

use super::{Fixture, HOUR, records_per_batch};
use crate::clock::MonotonicTime;
use crate::record::builder::Record;
use crate::runtime::scheduled_task::ScheduledTask;
use crate::types::Acks;

const MS: Duration = Duration::from_millis(1);

#[test]
fn only_acks_all_waits_for_sync() {
    let fixture = Fixture::new(1, &crate::config::PartitionConfig::new());
    for acks in [Acks::Leader, Acks::None, Acks::All] {
        let producer = fixture.builder().acks(acks).open().unwrap();
        let delivery = producer.send("orders", Record::new("a")).unwrap();
        fixture.node.scheduler().tick();
        assert_eq!(delivery.try_wait().is_some(), acks != Acks::All, "{acks:?}");
        let synced = fixture.partition(0).synced_offset();
        delivery.wait().unwrap();
        assert_eq!(fixture.partition(0).synced_offset() > synced, acks == Acks::All, "{acks:?}");
    }
}

/// The scheduler is woken only when the deadline moves earlier, not for every record.
#[test]
fn deadline_tracks_oldest_batch() {
    let fixture = Fixture::unsynced(2);
    let producer = fixture.builder().linger(5 * MS).open().unwrap();
    let accumulator = &producer.accumulator;
    let queue = |partition| {
        let route = producer.metadata.route("orders").unwrap();
        std::sync::Arc::clone(route.queue(partition).unwrap())
    };
    assert_eq!(accumulator.deadline(), None);
    let first = accumulator.linger_queue.insert(fixture.node.clock().monotonic(), &queue(0)).unwrap();
    assert_eq!(accumulator.deadline(), Some(MonotonicTime(5_000_000)));
    fixture.clock.advance(MS);
    let second = accumulator.linger_queue.insert(fixture.node.clock().monotonic(), &queue(1)).unwrap();
    assert_eq!(accumulator.deadline(), Some(MonotonicTime(5_000_000)));
    accumulator.linger_queue.remove(first);
    assert_eq!(accumulator.deadline(), Some(MonotonicTime(5_000_000)), "the deadline may be early, but never late");
    accumulator.run(fixture.node.clock().now());
    assert_eq!(accumulator.deadline(), Some(MonotonicTime(6_000_000)));
    accumulator.linger_queue.remove(second);
    accumulator.run(fixture.node.clock().now());
    assert_eq!(accumulator.deadline(), None);
}

#[test]
fn oversized_record_gets_own_batch_in_order() {
    let fixture = Fixture::unsynced(1);
    let mut producer = fixture.builder().batch_size(200).linger(HOUR).open().unwrap();
    let large = "L".repeat(1000);
    for value in ["a", "b", large.as_str(), "c"] {
        let _ = producer.send("orders", Record::new(value)).unwrap();
    }
    assert_eq!(records_per_batch(fixture.partition(0)), [2, 1]);
    producer.flush().unwrap();
    assert_eq!(fixture.values(0), ["a", "b", &large, "c"]);
    assert_eq!(producer.accumulator.memory_used(), 0);
}
