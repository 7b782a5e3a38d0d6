//! Tests that a transaction cannot commit if a partition was revoked before its consumed offsets were sent.
//!
//! The partition's new owner reads the consumed records again, so committing would duplicate the output.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::consumer::{ListenerResult, PartitionSelector, RebalanceContext, RebalanceListener};
use taffrail::producer::{Transaction, TransactionalProducer};
use taffrail::types::IsolationLevel;
use taffrail::{Consumer, Error, Offset, Record, TopicPartition};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::{sample, scaled};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    revocation_fails_only_current_transaction,
    lost_partition_fails_transaction,
    fenced_membership_fails_transaction,
    revocation_without_uncommitted_records_is_allowed
);

/// Creates two input partitions of five records and an output topic. The consumer returns one record per poll.
fn setup(mode: Mode) -> (ClientFixture, TransactionalProducer, Consumer) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    fixture.create_topic("results", 1);
    (0..2).for_each(|partition| fixture.send("orders", partition, 5));
    let producer = fixture.log.transactional_producer("t").open().unwrap();
    let consumer = fixture.member("orders").max_bytes(1).max_poll_interval(Duration::from_secs(60)).open().unwrap();
    (fixture, producer, consumer)
}

/// Polls `polls` times and sends one output record per input record. Returns the number processed.
fn process(fixture: &ClientFixture, consumer: &mut Consumer, transaction: &Transaction<'_>, polls: usize) -> usize {
    let mut processed = 0;
    for _ in 0..polls {
        let records = fixture.poll(consumer).unwrap();
        for record in &records {
            let output = format!("{}-{}", record.partition(), record.offset());
            transaction.send("results", Record::new(&output)).unwrap();
            processed += 1;
        }
    }
    processed
}

struct PauseOnAssign;

impl RebalanceListener for PauseOnAssign {
    fn on_partitions_assigned(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        for assigned in partitions {
            context.pause(assigned)?;
        }
        Ok(())
    }
}

/// Adds a paused member to the group, and calls `poll` on `first` until each of the two members owns one partition.
fn add_second_member(fixture: &ClientFixture, first: &mut Consumer, mut poll: impl FnMut(&mut Consumer)) -> Consumer {
    let mut second = fixture.member("orders").max_bytes(1).rebalance_listener(PauseOnAssign).open().unwrap();
    for _ in 0..scaled::<u32>(60).max(24) {
        fixture.advance(Duration::from_millis(500));
        assert!(second.try_poll().unwrap().is_empty());
        poll(first);
    }
    assert_eq!((first.assignment().len(), second.assignment().len()), (1, 1));
    second
}

/// Lets the consumer rejoin and process the same records again, then asserts that its offsets are rejected.
fn assert_rejected_after_rejoin(fixture: &ClientFixture, consumer: &mut Consumer, transaction: &Transaction<'_>) {
    let mut reprocessed = 0;
    for _ in 0..6 {
        reprocessed += process(fixture, consumer, transaction, 1);
        fixture.advance(Duration::from_millis(500));
    }
    assert!(reprocessed > 0);
    let result = transaction.send_offsets(consumer.transaction_offsets());
    assert!(matches!(result, Err(Error::RevokedBeforeCommit { .. })), "{result:?}");
}

/// Returns the number of committed output records for each input record.
fn output_counts(fixture: &ClientFixture) -> BTreeMap<String, usize> {
    let mut reader =
        fixture.log.reader().topics(["results"]).isolation_level(IsolationLevel::ReadCommitted).open().unwrap();
    let mut counts = BTreeMap::new();
    for value in fixture.drain_values(&mut reader) {
        *counts.entry(value).or_default() += 1;
    }
    counts
}

/// Processes the remaining input with one transaction per poll, and asserts exactly one output per record.
fn finish_and_verify(fixture: &ClientFixture, producer: &mut TransactionalProducer, consumers: &mut [&mut Consumer]) {
    for _ in 0..scaled::<u32>(60).max(15) {
        fixture.advance(Duration::from_millis(500));
        for consumer in consumers.iter_mut() {
            consumer.resume(PartitionSelector::All).unwrap();
            let transaction = producer.begin().unwrap();
            if process(fixture, consumer, &transaction, 1) == 0 {
                transaction.abort().unwrap();
                continue;
            }
            transaction.send_offsets(consumer.transaction_offsets()).unwrap();
            transaction.commit().unwrap();
        }
    }
    let counts = output_counts(fixture);
    assert!(counts.len() == 10 && counts.values().all(|count| *count == 1), "{counts:?}");
}

/// Covers four ways to recover from the revocation. The transaction ends either because its offsets are rejected or
/// because the application aborts it. The consumer then seeks to its committed offsets, continues from its position, or
/// commits directly.
fn revocation_fails_only_current_transaction(mode: Mode) {
    for recovery in
        sample(["seek after rejection", "continue after rejection", "seek after abort", "commit after abort"])
    {
        let (fixture, mut producer, mut first) = setup(mode);
        let transaction = producer.begin().unwrap();
        assert_eq!(process(&fixture, &mut first, &transaction, 1), 1);
        // Let the other partition's records arrive too.
        fixture.settle();
        assert_eq!(process(&fixture, &mut first, &transaction, 1), 1);
        first.pause(PartitionSelector::All).unwrap();
        // Taking the offsets without sending them to a transaction must not count as committing them.
        let unsent_offsets = first.transaction_offsets();
        drop(unsent_offsets);
        let mut second =
            add_second_member(&fixture, &mut first, |first| assert!(first.poll(Duration::ZERO).unwrap().is_empty()));
        let revoked = u32::from(first.assignment()[0].partition == 0);
        if recovery == "seek after rejection" || recovery == "continue after rejection" {
            let result = transaction.send_offsets(first.transaction_offsets());
            let is_expected_error = matches!(
                &result,
                Err(Error::RevokedBeforeCommit { group, partition, .. })
                    if group == "g" && partition.to_string() == format!("orders-{revoked}")
            );
            assert!(is_expected_error, "{result:?}");
            assert!(matches!(transaction.commit(), Err(Error::TransactionAbortable { .. })));
        } else {
            transaction.abort().unwrap();
        }
        if recovery == "commit after abort" {
            first.commit().unwrap();
        }
        if recovery.starts_with("seek") {
            first.seek_to_committed(PartitionSelector::All).unwrap();
            finish_and_verify(&fixture, &mut producer, &mut [&mut first, &mut second]);
        } else {
            let transaction = producer.begin().unwrap();
            transaction.send_offsets(first.transaction_offsets()).unwrap();
            transaction.commit().unwrap();
        }
    }
}

fn lost_partition_fails_transaction(mode: Mode) {
    let (fixture, mut producer, mut consumer) = setup(mode);
    let transaction = producer.begin().unwrap();
    assert_eq!(process(&fixture, &mut consumer, &transaction, 2), 2);
    // Let 70 seconds pass, which exceeds the maximum poll interval.
    for _ in 0..140 {
        fixture.advance(Duration::from_millis(500));
    }
    // The consumer rejoins and reads from the beginning.
    assert_rejected_after_rejoin(&fixture, &mut consumer, &transaction);
    transaction.abort().unwrap();
    consumer.seek_to_committed(PartitionSelector::All).unwrap();
    finish_and_verify(&fixture, &mut producer, &mut [&mut consumer]);
}

/// The consumer is fenced by a duplicate instance id and then resubscribes.
fn fenced_membership_fails_transaction(mode: Mode) {
    let (fixture, mut producer, _) = setup(mode);
    let member = || fixture.member("orders").max_bytes(1).instance_id("i").open().unwrap();
    let mut first = member();
    let transaction = producer.begin().unwrap();
    assert_eq!(process(&fixture, &mut first, &transaction, 2), 2);
    let mut second = member();
    assert!(fixture.poll(&mut second).is_ok());
    fixture.advance(Duration::from_secs(6));
    assert!(matches!(fixture.poll(&mut first), Err(Error::FencedInstanceId { .. })));
    first.subscribe(["orders"]).unwrap();
    assert_rejected_after_rejoin(&fixture, &mut first, &transaction);
}

/// Revocation is safe if the offsets were sent to the open transaction, committed directly or discarded by a seek.
fn revocation_without_uncommitted_records_is_allowed(mode: Mode) {
    for covered_by in sample(["a transaction", "the consumer", "a seek"]) {
        let (fixture, mut producer, mut first) = setup(mode);
        let transaction = producer.begin().unwrap();
        if covered_by == "a transaction" {
            assert_eq!(process(&fixture, &mut first, &transaction, 2), 2);
            transaction.send_offsets(first.transaction_offsets()).unwrap();
        } else {
            (0..2).for_each(|_| assert_eq!(fixture.poll(&mut first).unwrap().iter().count(), 1));
        }
        if covered_by == "the consumer" {
            first.commit().unwrap();
        } else if covered_by == "a seek" {
            (0..2).for_each(|partition| first.seek(("orders", partition), Offset(0)).unwrap());
        }
        first.pause(PartitionSelector::All).unwrap();
        let mut second = add_second_member(&fixture, &mut first, |first| assert!(first.try_poll().unwrap().is_empty()));
        transaction.send_offsets(first.transaction_offsets()).unwrap();
        transaction.commit().unwrap();
        if covered_by == "the consumer" {
            assert_eq!(fixture.drain(&mut second).len(), 0, "the second member is paused");
        } else {
            finish_and_verify(&fixture, &mut producer, &mut [&mut first, &mut second]);
        }
    }
}

#[test]
fn offsets_of_an_aborted_transaction_do_not_cover_records_that_are_read_again() {
    let (fixture, mut producer, mut consumer) = setup(Mode::Local);
    let transaction = producer.begin().unwrap();
    assert_eq!(process(&fixture, &mut consumer, &transaction, 10), 10);
    transaction.send_offsets(consumer.transaction_offsets()).unwrap();
    transaction.abort().unwrap();
    consumer.seek_to_committed(PartitionSelector::All).unwrap();
    let transaction = producer.begin().unwrap();
    assert_eq!(process(&fixture, &mut consumer, &transaction, 10), 10);
    let _second = add_second_member(&fixture, &mut consumer, |first| drop(first.try_poll().unwrap()));
    let result = transaction.send_offsets(consumer.transaction_offsets());
    assert!(matches!(result, Err(Error::RevokedBeforeCommit { .. })), "{result:?}");
}
