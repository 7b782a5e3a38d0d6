//! Tests that offsets committed by a transaction are not committed again, while aborted ones are.

use std::time::Duration;

use taffrail::consumer::PartitionSelector;
use taffrail::producer::TransactionalProducer;
use taffrail::{Consumer, Offset};

use crate::support::consumers::{ConsumerFixture, committed_offset, join_and_drain};

/// Creates two partitions of five records. The consumer is at offset 1 and returns one record per poll.
fn setup() -> (ConsumerFixture, TransactionalProducer, Consumer) {
    let fixture = ConsumerFixture::with_topic("orders", 2);
    (0..2).for_each(|partition| fixture.send("orders", partition, 5));
    let producer = fixture.log.transactional_producer("t").open().unwrap();
    let mut consumer = fixture.member("orders").max_bytes(1).open().unwrap();
    assert_eq!(join_and_drain(&mut consumer).len(), 10);
    seek_all(&mut consumer, 1);
    (fixture, producer, consumer)
}

fn seek_all(consumer: &mut Consumer, offset: u64) {
    (0..2).for_each(|partition| consumer.seek("orders", partition, Offset(offset)).unwrap());
}

/// Commits the consumer's offsets in a transaction and returns how many were written.
fn commit_in_transaction(
    fixture: &ConsumerFixture,
    producer: &mut TransactionalProducer,
    consumer: &mut Consumer,
) -> usize {
    fixture.clock.advance(Duration::from_secs(1));
    let transaction = producer.begin().unwrap();
    transaction.send_offsets(consumer.transaction_offsets()).unwrap();
    transaction.commit().unwrap();
    new_commit_count(fixture)
}

/// Returns the number of offsets committed since the clock last advanced.
fn new_commit_count(fixture: &ConsumerFixture) -> usize {
    let now = taffrail::clock::Clock::wall(&*fixture.clock);
    let offsets = fixture.log.describe_group("g").unwrap().offsets;
    offsets.iter().filter(|offset| offset.timestamp == now).count()
}

fn committed_offsets(consumer: &Consumer) -> [Option<u64>; 2] {
    [0, 1].map(|partition| committed_offset(consumer, "orders", partition))
}

#[test]
fn committed_offsets_are_not_resent() {
    let (fixture, mut producer, mut consumer) = setup();
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 0);
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().records().count(), 1);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 1);
    fixture.clock.advance(Duration::from_secs(1));
    consumer.commit().unwrap();
    assert_eq!(new_commit_count(&fixture), 0);
}

#[test]
fn aborted_or_dropped_offsets_are_resent() {
    let (fixture, mut producer, mut consumer) = setup();
    let transaction = producer.begin().unwrap();
    transaction.send_offsets(consumer.transaction_offsets()).unwrap();
    transaction.abort().unwrap();
    drop(consumer.transaction_offsets());
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    seek_all(&mut consumer, 2);
    let transaction = producer.begin().unwrap();
    transaction.send_offsets(consumer.transaction_offsets()).unwrap();
    drop(transaction);
    assert_eq!(committed_offsets(&consumer), [Some(1); 2]);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    assert_eq!(committed_offsets(&consumer), [Some(2); 2]);
}

/// Covers both orders of a direct commit and a transactional commit.
#[test]
fn last_commit_wins() {
    for direct_commit_last in [true, false] {
        let (_fixture, mut producer, mut consumer) = setup();
        let transaction = producer.begin().unwrap();
        transaction.send_offsets(consumer.transaction_offsets()).unwrap();
        seek_all(&mut consumer, 4);
        let earlier_offset = if direct_commit_last {
            transaction.commit().unwrap();
            consumer.commit().unwrap();
            1
        } else {
            consumer.commit().unwrap();
            transaction.commit().unwrap();
            4
        };
        // Seek back to the offset of the commit that completed first.
        seek_all(&mut consumer, earlier_offset);
        consumer.commit().unwrap();
        assert_eq!(committed_offsets(&consumer), [Some(earlier_offset); 2], "{direct_commit_last}");
    }
}

#[test]
fn explicit_commit_after_transaction_is_tracked() {
    let (fixture, mut producer, mut consumer) = setup();
    seek_all(&mut consumer, 4);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    consumer.commit_offsets((0..2).map(|partition| (("orders", partition), Offset(3)))).unwrap();
    consumer.commit().unwrap();
    assert_eq!(committed_offsets(&consumer), [Some(4); 2], "commit should restore the fetch position");
}

#[test]
fn seek_to_committed_replays_aborted_input() {
    let (fixture, mut producer, mut consumer) = setup();
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    let poll_twice = |consumer: &mut Consumer| {
        let mut offsets = [0, 1].map(|_| consumer.poll(Duration::ZERO).unwrap().records().next().unwrap().offset().0);
        offsets.sort_unstable();
        offsets
    };
    assert_eq!(poll_twice(&mut consumer), [1, 1]);
    let transaction = producer.begin().unwrap();
    transaction.send_offsets(consumer.transaction_offsets()).unwrap();
    transaction.abort().unwrap();
    consumer.seek_to_committed(PartitionSelector::All).unwrap();
    assert_eq!(poll_twice(&mut consumer), [1, 1]);
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 2);
    consumer.seek_to_committed(("orders", 1)).unwrap();
    assert_eq!(consumer.position("orders", 1).unwrap().offset, Offset(2));
    assert_eq!(commit_in_transaction(&fixture, &mut producer, &mut consumer), 0);
    assert!(consumer.seek_to_committed("elsewhere").is_err());
}

#[test]
fn seek_to_committed_falls_back_to_start_offset() {
    let (_fixture, _producer, mut consumer) = setup();
    consumer.pause(("orders", 0)).unwrap();
    consumer.seek_to_committed(("orders", 1)).unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().records().next().unwrap().offset(), Offset(0));
}
