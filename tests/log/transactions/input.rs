//! Tests that each input record of a consumer's transactions takes effect exactly once, however they end.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::consumer::ConsumerTransaction;
use taffrail::storage::{Fault, OperationKind};
use taffrail::{Consumer, Error, Offset, Record, TransactionalProducer};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::RecordingListener;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    input_of_a_failed_step_is_delivered_again,
    records_that_were_polled_outside_a_transaction_are_not_committed_by_it,
    abort_returns_to_an_uncommitted_seek,
    revocation_does_not_fail_a_transaction,
    other_commits_leave_the_input_of_a_transaction_alone,
    lost_partition_fails_transaction,
);

/// Creates two input partitions of five records and an output topic. The consumer returns one record per poll.
fn setup(mode: Mode) -> (ClientFixture, TransactionalProducer, Consumer) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    fixture.create_topic("results", 1);
    (0..2).for_each(|partition| fixture.send("orders", partition, 5));
    let builder = fixture.log.transactional_producer("t").transaction_timeout(Duration::from_secs(600));
    let producer = builder.open().unwrap();
    let consumer = fixture.member("orders").max_poll_records(1).open().unwrap();
    (fixture, producer, consumer)
}

/// Polls `polls` times and sends one output record per input record. Returns the number processed.
fn process(fixture: &ClientFixture, transaction: &mut ConsumerTransaction<'_>, polls: usize) -> usize {
    let mut processed = 0;
    for _ in 0..polls {
        for record in &fixture.poll(transaction).unwrap() {
            let output = format!("{}-{}", record.partition(), record.offset());
            transaction.send("results", Record::new(&output)).unwrap();
            processed += 1;
        }
    }
    processed
}

/// Processes the remaining input, and asserts that there is exactly one output for each of `inputs` records.
fn finish_and_verify(
    fixture: &ClientFixture,
    producer: &mut TransactionalProducer,
    consumers: &mut [&mut Consumer],
    inputs: usize,
) {
    for _ in 0..3 {
        fixture.advance(Duration::from_millis(500));
        for consumer in consumers.iter_mut() {
            let mut transaction = consumer.begin_transaction(producer).unwrap();
            while process(fixture, &mut transaction, 1) > 0 {}
            transaction.commit().unwrap();
        }
    }
    fixture.advance(Duration::from_millis(500));
    let mut reader = fixture.log.reader().topics(["results"]).open().unwrap();
    let mut counts = BTreeMap::<String, usize>::new();
    for value in fixture.drain_values(&mut reader) {
        *counts.entry(value).or_default() += 1;
    }
    assert!(counts.len() == inputs && counts.values().all(|count| *count == 1), "{counts:?}");
}

fn input_of_a_failed_step_is_delivered_again(mode: Mode) {
    let (fixture, mut producer, mut consumer) = setup(mode);
    let endings: [fn(ConsumerTransaction<'_>); 3] = [
        |transaction| drop(transaction),
        |transaction| transaction.abort().unwrap(),
        |transaction| {
            transaction.send("missing", Record::new("v")).unwrap_err();
            transaction.commit().unwrap_err();
        },
    ];
    for (end, polls) in endings.into_iter().zip([1, 3, 2]) {
        let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
        assert_eq!(process(&fixture, &mut transaction, polls), polls);
        end(transaction);
        let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
        assert_eq!(process(&fixture, &mut transaction, 1), 1);
        transaction.commit().unwrap();
    }
    finish_and_verify(&fixture, &mut producer, &mut [&mut consumer], 10);
}

/// The next `begin_transaction` commits the transaction after all, unless it has timed out by then.
#[test]
fn input_of_a_commit_with_an_unknown_outcome_takes_effect_once() {
    for outage in [Duration::ZERO, Duration::from_secs(20)] {
        let (fixture, _, mut consumer) = setup(Mode::Local);
        let builder = fixture.log.transactional_producer("t").transaction_timeout(Duration::from_secs(10));
        let mut producer = builder.open().unwrap();
        let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
        // Write the output, and store offsets with a second poll, so that only the decision needs the coordinator's
        // disk.
        for _ in 0..2 {
            for record in &fixture.poll(&mut transaction).unwrap() {
                let output = format!("{}-{}", record.partition(), record.offset());
                transaction.send("results", Record::new(&output)).unwrap().wait().unwrap();
            }
        }
        fixture.storage.fail_when(|operation| {
            let is_target = operation.path.to_string_lossy().contains("__transaction_state");
            (is_target && operation.kind == OperationKind::Write).then_some(Fault::NoSpace)
        });
        assert!(matches!(transaction.commit(), Err(Error::CommitOutcomeUnknown { .. })));
        fixture.advance(outage);
        fixture.storage.clear_faults();
        fixture.advance(Duration::from_secs(5));
        if let Err(error) = consumer.begin_transaction(&mut producer) {
            assert!(matches!(error, Error::TransactionTimedOut { .. }), "{error}");
        }
        finish_and_verify(&fixture, &mut producer, &mut [&mut consumer], 10);
    }
}

fn records_that_were_polled_outside_a_transaction_are_not_committed_by_it(mode: Mode) {
    let (fixture, mut producer, mut consumer) = setup(mode);
    assert_eq!(fixture.poll(&mut consumer).unwrap().len(), 1);
    let message = consumer.begin_transaction(&mut producer).unwrap_err().to_string();
    assert!(message.contains("polled outside a transaction"), "{message}");
    consumer.commit().unwrap();
    finish_and_verify(&fixture, &mut producer, &mut [&mut consumer], 9);
}

fn abort_returns_to_an_uncommitted_seek(mode: Mode) {
    let (fixture, mut producer, mut consumer) = setup(mode);
    (0..2).for_each(|partition| consumer.seek(("orders", partition), Offset(3)).unwrap());
    assert_eq!(process(&fixture, &mut consumer.begin_transaction(&mut producer).unwrap(), 4), 4);
    finish_and_verify(&fixture, &mut producer, &mut [&mut consumer], 4);
}

/// Adds a member to the group, and polls until it has one of the two partitions.
fn add_second_member(fixture: &ClientFixture, first: &mut ConsumerTransaction<'_>) -> Consumer {
    let mut second = fixture.member("orders").open().unwrap();
    for _ in 0..24 {
        fixture.advance(Duration::from_millis(500));
        assert!(second.try_poll().unwrap().is_empty(), "the new owner must wait for the transaction");
        assert!(first.poll(Duration::ZERO).unwrap().is_empty());
    }
    assert_eq!(second.assignment().len(), 1);
    second
}

fn revocation_does_not_fail_a_transaction(mode: Mode) {
    for commits in [true, false] {
        let (fixture, mut producer, mut first) = setup(mode);
        let mut transaction = first.begin_transaction(&mut producer).unwrap();
        assert_eq!(process(&fixture, &mut transaction, 10), 10);
        let mut second = add_second_member(&fixture, &mut transaction);
        if commits { transaction.commit() } else { transaction.abort() }.unwrap();
        finish_and_verify(&fixture, &mut producer, &mut [&mut first, &mut second], 10);
    }
}

fn other_commits_leave_the_input_of_a_transaction_alone(mode: Mode) {
    let (fixture, mut producer, _) = setup(mode);
    let listener = RecordingListener { should_commit: true, ..RecordingListener::default() };
    let builder = fixture.member("orders").max_poll_records(1).auto_commit(Duration::ZERO);
    let mut first = builder.rebalance_listener(listener).open().unwrap();
    let mut transaction = first.begin_transaction(&mut producer).unwrap();
    assert_eq!(process(&fixture, &mut transaction, 10), 10);
    let mut second = add_second_member(&fixture, &mut transaction);
    drop(transaction);
    first.close().unwrap();
    fixture.poll_for(&mut [], 6);
    finish_and_verify(&fixture, &mut producer, &mut [&mut second], 10);
}

fn lost_partition_fails_transaction(mode: Mode) {
    let (fixture, mut producer, _) = setup(mode);
    let builder = fixture.member("orders").max_poll_records(1).max_poll_interval(Duration::from_secs(60));
    let mut consumer = builder.open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    assert_eq!(process(&fixture, &mut transaction, 1), 1);
    fixture.poll_for(&mut [], 70);
    // This poll would rejoin the group, and return the same record again.
    let result = transaction.poll(Duration::ZERO);
    assert!(matches!(result, Err(Error::UnknownMemberId { .. })), "{result:?}");
    transaction.commit().unwrap_err();
    finish_and_verify(&fixture, &mut producer, &mut [&mut consumer], 10);
}

#[test]
fn send_after_a_timeout_names_the_settings() {
    let (fixture, _, mut consumer) = setup(Mode::Local);
    let mut producer =
        fixture.log.transactional_producer("slow").transaction_timeout(Duration::from_secs(60)).open().unwrap();
    let transaction = consumer.begin_transaction(&mut producer).unwrap();
    transaction.send("results", Record::new("first")).unwrap().wait().unwrap();
    fixture.poll_for(&mut [], 70);
    let value = "v".repeat(100_000);
    let error = (0..10).find_map(|_| transaction.send("results", Record::new(&value)).err()).unwrap();
    assert!(error.to_string().contains("max_poll_records"), "{error}");
}
