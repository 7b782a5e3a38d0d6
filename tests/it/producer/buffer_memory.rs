//! Tests the producer's `buffer_memory` limit.
//!
//! `Fixture::unsynced(mode, n)` creates the topic `orders` with `n` partitions and `Durability::Os`.

use taffrail::producer::BufferFullPolicy;
use taffrail::{Error, Producer, Record};

use super::fixture::{Fixture, HOUR};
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
    let producer = small_producer(&fixture, BufferFullPolicy::Block(HOUR / 60));
    let values: Vec<_> = (0..20).map(|index| index.to_string()).collect();
    for value in &values {
        for partition in 0..5 {
            producer.send("orders", Record::new(value).partition(partition)).unwrap();
        }
    }
    producer.flush().unwrap();
    (0..5).for_each(|partition| assert_eq!(fixture.values(partition), values));
}
