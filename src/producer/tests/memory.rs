//! Tests of the buffer memory limit and the buffer-full policies.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Fixture, HOUR, START, records_per_batch, unsynced_config};
use crate::clock::{Clock as _, SystemClock};
use crate::error::Error;
use crate::node::Node;
use crate::producer::{BufferFullPolicy, Producer, ProducerBuilder};
use crate::record::builder::Record;
use crate::storage::OperationKind;
use crate::types::Compression;

/// Returns a producer with enough memory for two batches.
fn small_producer(fixture: &Fixture, policy: BufferFullPolicy) -> Producer {
    let builder = fixture.builder().batch_size(100).buffer_memory(200).linger(HOUR);
    builder.buffer_full_policy(policy).open().unwrap()
}

fn record_for(partition: u32) -> Record<'static> {
    Record::new("a").partition(partition)
}

#[test]
fn fail_policy_returns_immediately_without_io() {
    let fixture = Fixture::unsynced(3);
    let blocking = small_producer(&fixture, BufferFullPolicy::Block(HOUR));
    let mut failing = small_producer(&fixture, BufferFullPolicy::Fail);
    let try_send = |record| blocking.try_send("orders", record);
    let failing_send = |record| failing.send("orders", record);
    for send in [&try_send as &dyn Fn(Record<'static>) -> _, &failing_send] {
        for partition in [0, 1, 0] {
            let _ = send(record_for(partition)).unwrap();
        }
        let operations = fixture.storage.operation_count();
        assert!(matches!(send(record_for(2)), Err(Error::BufferExhausted { limit: 200 })));
        assert_eq!((fixture.storage.operation_count(), fixture.record_counts()), (operations, vec![0, 0, 0]));
        let _ = send(record_for(1)).unwrap();
    }
    failing.flush().unwrap();
    let _ = failing.send("orders", record_for(2)).unwrap();
}

#[test]
fn block_policy_flushes_oldest_batches_first() {
    let fixture = Fixture::unsynced(4);
    let producer = small_producer(&fixture, BufferFullPolicy::Block(Duration::ZERO));
    for partition in [1, 0, 1, 2] {
        let _ = producer.send("orders", record_for(partition)).unwrap();
        fixture.clock.advance(Duration::from_millis(1));
    }
    assert_eq!(fixture.record_counts(), [0, 2, 0, 0]);
    let _ = producer.send("orders", record_for(3)).unwrap();
    assert_eq!(fixture.record_counts(), [1, 2, 0, 0]);
    // This record needs the memory of both open batches.
    let large = "L".repeat(120);
    let _ = producer.send("orders", Record::new(&large).partition(3)).unwrap();
    assert_eq!(fixture.record_counts(), [1, 2, 1, 2]);
    assert_eq!(producer.accumulator.memory_used(), 0);
}

/// Resumes stalled writes when dropped, even if the test panics.
struct StallGuard(Arc<AtomicBool>);

impl Drop for StallGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

/// A stalled write holds its batch's memory. Another sender times out, or is woken when the write completes.
#[test]
fn block_policy_waits_for_in_flight_append() {
    let fixture = Fixture::unsynced(2);
    let node = Node::new(Arc::new(SystemClock));
    // Allocate a producer id first. The first allocation reloads the topics from the controller, which does not know
    // the topics published below and would drop them.
    node.producer_ids().allocate(node.env().api_deadline()).unwrap();
    node.local_topics().publish(fixture.topics.clone());
    let open = |policy| {
        let builder = ProducerBuilder::new(Arc::clone(&node)).batch_size(100).buffer_memory(100).linger(HOUR);
        builder.buffer_full_policy(policy).open().unwrap()
    };
    let stall = StallGuard(Arc::new(AtomicBool::new(true)));
    let write_started = Arc::new(AtomicBool::new(false));
    let hook_stalled = Arc::clone(&stall.0);
    let hook_write_started = Arc::clone(&write_started);
    fixture.storage.fail_when(move |operation| {
        while operation.kind == OperationKind::Write && hook_stalled.load(Ordering::Acquire) {
            hook_write_started.store(true, Ordering::Release);
            std::thread::yield_now();
        }
        None
    });
    let timeout = Duration::from_millis(40);
    let producer = open(BufferFullPolicy::Block(timeout));
    std::thread::scope(|scope| {
        let stall = stall;
        let delivery = producer.send("orders", record_for(0)).unwrap();
        let stuck = scope.spawn(move || delivery.wait());
        while !write_started.load(Ordering::Acquire) && !stuck.is_finished() {
            std::thread::yield_now();
        }
        let started = SystemClock.monotonic();
        assert!(matches!(producer.send("orders", record_for(1)), Err(Error::BufferExhausted { limit: 100 })));
        let elapsed = SystemClock.monotonic().since(started);
        assert!(elapsed >= timeout && elapsed < HOUR, "{elapsed:?}");
        let blocked =
            scope.spawn(|| producer.send_with_policy("orders", &record_for(1), BufferFullPolicy::Block(HOUR)));
        std::thread::sleep(timeout);
        assert!(!blocked.is_finished());
        drop(stall);
        assert!(stuck.join().unwrap().is_ok());
        assert!(blocked.join().unwrap().is_ok());
    });
}

/// A buffer is allocated before its batch is opened. A sender that finds nothing to flush in between must be woken when
/// the batch opens.
#[test]
fn block_policy_reclaims_batch_opened_while_waiting() {
    let fixture = Fixture::unsynced(2);
    let timeout = Duration::from_secs(20);
    let producer = fixture
        .builder()
        .batch_size(100)
        .buffer_memory(100)
        .linger(HOUR)
        .buffer_full_policy(BufferFullPolicy::Block(timeout));
    let producer = producer.open().unwrap();
    let started = SystemClock.monotonic();
    let mut buffer = Some(producer.accumulator.allocate_buffer(1, 100, BufferFullPolicy::Fail, None).unwrap());
    std::thread::scope(|scope| {
        let blocked = scope.spawn(|| producer.send("orders", record_for(1)));
        std::thread::sleep(Duration::from_millis(20));
        assert!(!blocked.is_finished());
        let route = producer.metadata.route("orders").unwrap();
        let queue = route.queue(0).unwrap();
        assert!(queue.push(&record_for(0), START, Compression::None, &mut buffer).is_ok());
        let _ = blocked.join().unwrap().unwrap();
    });
    assert!(SystemClock.monotonic().since(started) < timeout / 2, "the sender should be woken before its timeout");
    assert_eq!(fixture.record_counts(), [1, 0]);
}

/// All records arrive in order, and the memory limit holds after every send.
#[test]
fn small_buffer_serves_many_partitions() {
    let fixture = Fixture::unsynced(20);
    let mut producer = small_producer(&fixture, BufferFullPolicy::Block(Duration::ZERO));
    for count in 0..1000_u32 {
        let value = count.to_string();
        let _ = producer.send("orders", Record::new(&value).partition(count * 7 % 20)).unwrap();
        assert!(producer.accumulator.memory_used() <= 200);
        fixture.clock.advance(Duration::from_millis(1));
    }
    producer.flush().unwrap();
    assert_eq!(fixture.record_counts(), [50; 20]);
    for partition in 0..20 {
        let values: Vec<u32> = fixture.values(partition).iter().map(|value| value.parse().unwrap()).collect();
        assert!(values.is_sorted(), "{values:?}");
    }
}

#[test]
fn buffer_capacity_is_capped_by_topic_limit() {
    let mut fixture = Fixture::new(1, &unsynced_config().max_message_bytes(1000));
    fixture.create_topic("refunds", 2, 1, &unsynced_config().max_message_bytes(2000));
    let builder = fixture.builder().batch_size(1 << 30).buffer_memory(1 << 30).linger(HOUR);
    let mut producer = builder.buffer_full_policy(BufferFullPolicy::Fail).open().unwrap();
    let _ = producer.send("orders", record_for(0)).unwrap();
    assert_eq!(producer.accumulator.memory_used(), 1000);
    let _ = producer.send("refunds", record_for(0)).unwrap();
    assert_eq!(producer.accumulator.memory_used(), 3000);
    // Raising the topic's limit does not enlarge a batch that is already open.
    fixture.partition(0).set_config(unsynced_config().max_message_bytes(5000)).unwrap();
    let value = "v".repeat(100);
    for _ in 0..100 {
        let _ = producer.send("orders", Record::new(&value)).unwrap();
    }
    producer.flush().unwrap();
    let sizes = records_per_batch(fixture.partition(0));
    assert!(sizes[0] < 10 && sizes[1] > 30, "{sizes:?}");
}
