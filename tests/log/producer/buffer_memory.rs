//! Tests the producer's `buffer_memory` and `max_unsynced_bytes` limits.
//!
//! `Fixture::unsynced(mode, n)` creates the topic `orders` with `n` partitions and `Durability::Os`.

use taffrail::producer::{BufferFullPolicy, ProducerBuilder};
use taffrail::storage::Fault;
use taffrail::{Acks, Error, Producer, Record};

use super::fixture::{Fixture, HOUR, batch_size, synced_config};
use crate::support::clients::{Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(rejects_record_larger_than_buffer_memory, blocked_send_flushes_lingering_batches);

/// Returns a producer with enough memory for two batches.
fn small_producer(fixture: &Fixture, policy: BufferFullPolicy) -> Producer {
    let builder = fixture.builder().batch_size(100).buffer_memory(200).linger(HOUR);
    builder.buffer_full_policy(policy).open().unwrap()
}

fn rejects_record_larger_than_buffer_memory(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let producer = small_producer(&fixture, BufferFullPolicy::Block(HOUR));
    let large = "L".repeat(300);
    let result = producer.send("orders", Record::new(&large));
    assert!(matches!(result, Err(Error::RecordTooLarge { limit: 200, .. })), "{result:?}");
}

fn blocked_send_flushes_lingering_batches(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 5);
    let mut producer = small_producer(&fixture, BufferFullPolicy::Block(HOUR / 60));
    let values: Vec<_> = (0..20).map(|index| index.to_string()).collect();
    for value in &values {
        for partition in 0..5 {
            let _ = producer.send("orders", Record::new(value).partition(partition)).unwrap();
        }
    }
    producer.flush().unwrap();
    (0..5).for_each(|partition| assert_eq!(fixture.values(partition), values));
}

/// Sends 100 batches to five partitions, with a limit of ten batches. Returns the most that were unsynced at once.
fn max_unsynced_batches(configure: fn(ProducerBuilder) -> ProducerBuilder) -> u64 {
    let fixture = Fixture::new(Mode::Local, 5, synced_config());
    let limit = 10 * batch_size(&Record::new("v"), 1);
    let producer = configure(fixture.builder().batch_size(1).max_unsynced_bytes(limit)).open().unwrap();
    let mut max_unsynced = 0;
    for sent in 1..=100 {
        let _ = producer.send("orders", Record::new("v").partition(sent % 5)).unwrap();
        let synced: u64 = fixture.partitions("orders").iter().map(|partition| partition.synced_offset().0).sum();
        max_unsynced = max_unsynced.max(u64::from(sent) - synced);
    }
    max_unsynced
}

#[test]
fn blocking_send_with_acks_all_bounds_the_unsynced_bytes() {
    assert_eq!(max_unsynced_batches(|builder| builder), 11);
    assert_eq!(max_unsynced_batches(|builder| builder.acks(Acks::Leader)), 100);
    assert_eq!(max_unsynced_batches(|builder| builder.buffer_full_policy(BufferFullPolicy::Fail)), 100);
}

#[test]
fn failed_sync_of_the_backlog_fails_only_its_own_partition() {
    let fixture = Fixture::new(Mode::Local, 2, synced_config());
    let mut producer = fixture.builder().batch_size(1).max_unsynced_bytes(0).open().unwrap();
    let failing = producer.send("orders", Record::new("a").partition(0)).unwrap();
    let segment = "orders-0/00000000000000000000.log";
    fixture.storage.fail_when(move |operation| operation.path.ends_with(segment).then_some(Fault::SyncFailure));
    producer.send("orders", Record::new("b").partition(1)).unwrap().wait().unwrap();
    assert!(matches!(failing.try_wait(), Some(Err(Error::Poisoned { .. }))));
    assert!(producer.flush().is_err());
}
