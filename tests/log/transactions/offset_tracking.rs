//! Tests how a consumer tracks which offsets it has committed. Offsets from a committed transaction are not sent again,
//! but those from an aborted one are.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.

use std::time::Duration;

use taffrail::consumer::ConsumerTransaction;
use taffrail::producer::TransactionalProducer;
use taffrail::{Consumer, Offset, Timestamp};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::committed_offset;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    committed_offsets_are_not_resent,
    aborted_or_dropped_offsets_are_resent,
    commit_resends_position_after_explicit_offsets_overwrote_it,
    seek_to_committed_falls_back_to_start_offset
);

/// Creates two partitions of five records. The consumer is at offset 1 in both, and returns one record per poll.
fn setup(mode: Mode) -> (ClientFixture, TransactionalProducer, Consumer) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    (0..2).for_each(|partition| fixture.send("orders", partition, 5));
    let producer = fixture.log.transactional_producer("t").open().unwrap();
    let mut consumer = fixture.member("orders").max_bytes(1).open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 10);
    seek_all(&mut consumer, 1);
    (fixture, producer, consumer)
}

fn seek_all(consumer: &mut Consumer, offset: u64) {
    (0..2).for_each(|partition| consumer.seek(("orders", partition), Offset(offset)).unwrap());
}

/// Commits the consumer's offsets in a transaction and returns how many were written.
fn commit_in_transaction(
    fixture: &ClientFixture,
    producer: &mut TransactionalProducer,
    consumer: &mut Consumer,
) -> usize {
    fixture.clock.advance(Duration::from_secs(1));
    let start = fixture.now();
    consumer.begin_transaction(producer).unwrap().commit().unwrap();
    commits_since(fixture, start)
}

/// Returns an open transaction that has sent the consumer's offsets, because it has polled twice.
fn send_offsets<'a>(
    fixture: &ClientFixture,
    producer: &'a mut TransactionalProducer,
    consumer: &'a mut Consumer,
) -> ConsumerTransaction<'a> {
    let mut transaction = consumer.begin_transaction(producer).unwrap();
    for _ in 0..2 {
        assert_eq!(fixture.poll(&mut transaction).unwrap().len(), 1);
    }
    transaction
}

/// Returns the number of offsets committed between `start` and now.
fn commits_since(fixture: &ClientFixture, start: Timestamp) -> usize {
    fixture.settle();
    let offsets = fixture.log.describe_group("g").unwrap().offsets;
    offsets.iter().filter(|offset| (start..=fixture.now()).contains(&offset.timestamp)).count()
}

fn committed_offsets(consumer: &Consumer) -> [Option<u64>; 2] {
    [0, 1].map(|partition| committed_offset(consumer, "orders", partition))
}

fn committed_offsets_are_not_resent(mode: Mode) {
    let (fixture, mut producer, mut consumer) = setup(mode);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 0);
    fixture.clock.advance(Duration::from_secs(1));
    let start = fixture.now();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    assert_eq!(fixture.poll(&mut transaction).unwrap().len(), 1);
    transaction.commit().unwrap();
    assert_eq!(commits_since(&fixture, start), 1);
    fixture.clock.advance(Duration::from_secs(1));
    let start = fixture.now();
    consumer.commit().unwrap();
    assert_eq!(commits_since(&fixture, start), 0);
}

fn aborted_or_dropped_offsets_are_resent(mode: Mode) {
    let (fixture, mut producer, mut consumer) = setup(mode);
    send_offsets(&fixture, &mut producer, &mut consumer).abort().unwrap();
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    seek_all(&mut consumer, 2);
    drop(send_offsets(&fixture, &mut producer, &mut consumer));
    assert_eq!(committed_offsets(&consumer), [Some(1); 2]);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    assert_eq!(committed_offsets(&consumer), [Some(2); 2]);
}

fn commit_resends_position_after_explicit_offsets_overwrote_it(mode: Mode) {
    let (fixture, mut producer, mut consumer) = setup(mode);
    seek_all(&mut consumer, 4);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    consumer.commit_offsets((0..2).map(|partition| (("orders", partition), Offset(3)))).unwrap();
    consumer.commit().unwrap();
    assert_eq!(committed_offsets(&consumer), [Some(4); 2], "commit should restore the fetch position");
}

fn seek_to_committed_falls_back_to_start_offset(mode: Mode) {
    let (fixture, _producer, mut consumer) = setup(mode);
    consumer.pause(("orders", 0)).unwrap();
    consumer.seek_to_committed(("orders", 1)).unwrap();
    assert_eq!(fixture.poll(&mut consumer).unwrap().iter().next().unwrap().offset(), Offset(0));
}
