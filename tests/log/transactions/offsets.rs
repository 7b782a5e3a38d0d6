//! Tests that consumed offsets commit or abort atomically with their transaction.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.
//! `fixture.send(topic, partition, count)` writes `count` records. `fixture.poll_for(consumers, seconds)` polls for
//! that much virtual time and returns the records of each consumer.

use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::Clock;
use taffrail::config::Durability;
use taffrail::consumer::ConsumerTransaction;
use taffrail::producer::TransactionalProducer;
use taffrail::storage::Fault;
use taffrail::{Consumer, Error, Offset, Record, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::committed_offset;
use crate::support::sample;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    output_and_offsets_commit_atomically,
    replaced_consumer_cannot_commit,
    offset_is_known_as_transactional_until_a_plain_commit,
    fenced_or_timed_out_producer_commits_no_offsets,
    rejects_offsets_with_different_topic_id,
    transaction_offsets_support_manual_assignment
);

fn setup(mode: Mode) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.create_topic("invoices", 1);
    fixture.send("orders", 0, 5);
    fixture
}

/// Lets the transaction markers sync, then counts the committed output records.
fn output_count(fixture: &ClientFixture) -> usize {
    fixture.advance(Duration::from_millis(10));
    let mut reader = fixture.log.reader().topics(["invoices"]).open().unwrap();
    fixture.drain(&mut reader).len()
}

/// Begins a transaction, and reads all available input. The last, empty poll sends the offsets.
fn read_input<'a>(
    fixture: &ClientFixture,
    producer: &'a mut TransactionalProducer,
    consumer: &'a mut Consumer,
) -> taffrail::Result<ConsumerTransaction<'a>> {
    let mut transaction = consumer.begin_transaction(producer)?;
    while !fixture.poll(&mut transaction)?.is_empty() {}
    Ok(transaction)
}

/// Runs a transaction with all available input and one output record.
fn run_transaction(
    fixture: &ClientFixture,
    producer: &mut TransactionalProducer,
    consumer: &mut Consumer,
    should_commit: bool,
) -> taffrail::Result<()> {
    let transaction = read_input(fixture, producer, consumer)?;
    transaction.send("invoices", Record::new("result"))?;
    if should_commit { transaction.commit() } else { transaction.abort() }?;
    // In a cluster, the markers are still on their way, so wait for them to be written.
    fixture.settle();
    Ok(())
}

fn output_and_offsets_commit_atomically(mode: Mode) {
    let fixture = setup(mode);
    let mut consumer = fixture.member("orders").open().unwrap();
    let mut producer = fixture.log.transactional_producer("t").open().unwrap();
    run_transaction(&fixture, &mut producer, &mut consumer, /* should_commit */ false).unwrap();
    assert_eq!((output_count(&fixture), committed_offset(&consumer, "orders", 0)), (0, Some(0)));
    run_transaction(&fixture, &mut producer, &mut consumer, /* should_commit */ true).unwrap();
    assert_eq!((output_count(&fixture), committed_offset(&consumer, "orders", 0)), (1, Some(5)));
    // Both the output and the offsets survive a crash.
    fixture.send("orders", 0, 1);
    run_transaction(&fixture, &mut producer, &mut consumer, /* should_commit */ true).unwrap();
    let fixture = fixture.crash_and_reopen(1);
    fixture.expire_crashed_members();
    let mut next = fixture.member("orders").open().unwrap();
    assert_eq!(
        (output_count(&fixture), fixture.join_and_drain(&mut next).len(), committed_offset(&next, "orders", 0)),
        (2, 0, Some(6))
    );
    assert_eq!(next.assignment().len(), 1);
}

fn replaced_consumer_cannot_commit(mode: Mode) {
    let fixture = setup(mode);
    let mut old = fixture.member("orders").max_poll_interval(Duration::from_secs(10)).open().unwrap();
    let mut producer = fixture.log.transactional_producer("t").open().unwrap();
    let mut transaction = old.begin_transaction(&mut producer).unwrap();
    assert!(!fixture.poll(&mut transaction).unwrap().is_empty());
    transaction.send("invoices", Record::new("result")).unwrap();
    let mut new = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut new);
    assert_eq!(fixture.poll_for(&mut [&mut new], 30)[0].len(), 5, "the old member should have been removed");
    let result = transaction.commit();
    assert!(matches!(result, Err(Error::UnknownMemberId { .. } | Error::FencedMemberEpoch { .. })), "{result:?}");
    assert_eq!((output_count(&fixture), committed_offset(&new, "orders", 0)), (0, Some(0)));
    new.seek_to_committed("orders").unwrap();
    run_transaction(&fixture, &mut producer, &mut new, /* should_commit */ true).unwrap();
    assert_eq!((output_count(&fixture), committed_offset(&new, "orders", 0)), (1, Some(5)));
}

fn fenced_or_timed_out_producer_commits_no_offsets(mode: Mode) {
    let fixture = setup(mode);
    let mut consumer = fixture.member("orders").open().unwrap();
    let mut producer = fixture.log.transactional_producer("t").open().unwrap();
    let transaction = read_input(&fixture, &mut producer, &mut consumer).unwrap();
    let mut successor =
        fixture.log.transactional_producer("t").transaction_timeout(Duration::from_secs(60)).open().unwrap();
    let result = transaction.commit();
    assert!(matches!(result, Err(Error::ProducerFenced { .. })), "{result:?}");
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(0));
    run_transaction(&fixture, &mut successor, &mut consumer, /* should_commit */ true).unwrap();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(5));
    fixture.send("orders", 0, 1);
    let transaction = read_input(&fixture, &mut successor, &mut consumer).unwrap();
    fixture.poll_for(&mut [], 70);
    let result = transaction.commit();
    assert!(matches!(result, Err(Error::TransactionTimedOut { .. })), "{result:?}");
    fixture.tick();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(5));
}

/// Offsets do not carry over to another topic with the same name, whether recreated or in another log.
fn rejects_offsets_with_different_topic_id(mode: Mode) {
    let fixture = setup(mode);
    // Create the topics in a different order so that they get different ids.
    let other_fixture = ClientFixture::with_topic(mode, "first", 1);
    for name in ["orders", "invoices"] {
        other_fixture.create_topic(name, 1);
    }
    let mut consumer = fixture.log.consumer("h").assign([("orders", 0)]).open().unwrap();
    let mut producer = fixture.log.transactional_producer("t").open().unwrap();
    let mut other_producer = other_fixture.log.transactional_producer("t").open().unwrap();
    let result = run_transaction(&fixture, &mut other_producer, &mut consumer, /* should_commit */ true);
    assert!(matches!(result, Err(Error::UnknownTopic { .. })), "{result:?}");
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    assert!(!fixture.poll(&mut transaction).unwrap().is_empty());
    fixture.log.delete_topic("orders").unwrap();
    fixture.create_topic("orders", 1);
    let result = transaction.commit();
    assert!(matches!(result, Ok(()) | Err(Error::UnknownTopic { .. })), "{result:?}");
    assert_eq!(committed_offset(&consumer, "orders", 0), None);
}

/// A consumer with a manual assignment can commit for a group without members.
fn transaction_offsets_support_manual_assignment(mode: Mode) {
    let fixture = setup(mode);
    let mut consumer = fixture.log.consumer("h").assign([("orders", 0)]).open().unwrap();
    let mut producer = fixture.log.transactional_producer("t").open().unwrap();
    run_transaction(&fixture, &mut producer, &mut consumer, /* should_commit */ true).unwrap();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(5));
    fixture.log.reset_group_offsets("h", "orders", OffsetResetTarget::Offset(Offset(2))).unwrap();
    let mut consumer = fixture.log.consumer("h").assign([("orders", 0)]).open().unwrap();
    assert_eq!(fixture.drain(&mut consumer).len(), 3);
}

/// The marker of a timed-out transaction waits for the sync of an offset commit, and the group's timers wait behind it.
#[test]
fn timers_do_not_spin_while_a_marker_waits() {
    let fixture = setup(Mode::Local);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    let builder = fixture.log.transactional_producer("t").transaction_timeout(Duration::from_secs(1));
    let mut producer = builder.open().unwrap();
    let mut input = fixture.member("invoices").open().unwrap();
    fixture.send("invoices", 0, 1);
    let transaction = read_input(&fixture, &mut producer, &mut input).unwrap();
    let config = fixture.log.describe_topic("__consumer_offsets").unwrap().config;
    let config = config.flush_interval(Duration::from_secs(60)).checkpoint_interval(Duration::from_secs(60));
    fixture.log.set_topic_config("__consumer_offsets", config).unwrap();
    for step in 0..30 {
        fixture.clock.advance(Duration::from_millis(500));
        consumer.seek(("orders", 0), Offset(step % 2)).unwrap();
        consumer.commit_with_callback(|_| {});
        for _ in 0..10 {
            fixture.log.tick();
        }
        assert!(fixture.log.next_tick().unwrap() > fixture.clock.monotonic(), "the log is busy in step {step}");
    }
    transaction.commit().unwrap_err();
}

#[test]
fn concurrent_commits_stay_within_a_lowered_batch_limit() {
    let fixture = setup(Mode::Local);
    let open = || fixture.log.consumer("g").assign([("orders", 0)]).open().unwrap();
    open().commit_offsets([(("orders", 0), Offset(0))]).unwrap();
    let config = fixture.log.describe_topic("__consumer_offsets").unwrap().config;
    fixture.log.set_topic_config("__consumer_offsets", config.max_message_bytes(400)).unwrap();
    let (sender, results) = std::sync::mpsc::channel();
    let mut consumers: Vec<_> = (0..20).map(|_| open()).collect();
    for consumer in &mut consumers {
        consumer.seek(("orders", 0), Offset(1)).unwrap();
        let sender = sender.clone();
        consumer.commit_with_callback(move |result| sender.send(result).unwrap());
    }
    for consumer in &mut consumers {
        consumer.commit().unwrap();
    }
    assert_eq!(results.try_iter().map(Result::unwrap).count(), 20);
}

#[test]
fn output_and_offsets_stay_atomic_after_a_power_loss_at_every_operation() {
    assert_atomic_at_every_operation(Durability::Sync, ClientFixture::crash_and_reopen);
}

#[test]
fn unsynced_output_and_offsets_stay_atomic_after_a_kill_at_every_operation() {
    assert_atomic_at_every_operation(Durability::Os, |fixture, _seed| fixture.kill_and_reopen());
}

/// Stops the storage at each operation of a transaction, and checks the log that `restart` returns.
fn assert_atomic_at_every_operation(durability: Durability, restart: fn(ClientFixture, u64) -> ClientFixture) {
    for step in sample(0..) {
        let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
        fixture.log.create_topic("invoices", TopicConfig::new().durability(durability)).unwrap();
        fixture.send("orders", 0, 5);
        let mut consumer = fixture.member("orders").open().unwrap();
        let mut producer = fixture.log.transactional_producer("t").open().unwrap();
        consumer.seek(("orders", 0), Offset(0)).unwrap();

        let stop = fixture.storage.operation_count() + step;
        fixture.storage.fail_from(stop, Fault::Io);
        let result = run_transaction(&fixture, &mut producer, &mut consumer, /* should_commit */ true);
        let was_interrupted = fixture.storage.operation_count() > stop;
        let fixture = restart(fixture, step);

        // Opening the producer again ends its transaction.
        let _producer = fixture.log.transactional_producer("t").open().unwrap();
        let next = fixture.member("orders").open().unwrap();
        let outcome = (output_count(&fixture), committed_offset(&next, "orders", 0));
        let is_committed = outcome == (1, Some(5));
        let is_aborted = outcome == (0, None);
        assert!(is_committed || (is_aborted && result.is_err()), "step {step}: {outcome:?} after {result:?}");
        if !was_interrupted {
            assert!(is_committed && step > 0);
            return;
        }
    }
}

fn offset_is_known_as_transactional_until_a_plain_commit(mode: Mode) {
    let is_transactional =
        |fixture: &ClientFixture| fixture.log.describe_group("g").unwrap().offsets[0].is_transactional;
    let fixture = setup(mode);
    let mut consumer = fixture.member("orders").open().unwrap();
    let mut producer = fixture.log.transactional_producer("a").open().unwrap();
    read_input(&fixture, &mut producer, &mut consumer).unwrap().commit().unwrap();
    fixture.advance(Duration::from_millis(10));
    consumer.close().unwrap();
    drop(producer);
    assert!(is_transactional(&fixture));

    fixture.log.reset_group_offsets("g", "orders", OffsetResetTarget::Earliest).unwrap();
    let fixture = fixture.reopen();
    assert!(is_transactional(&fixture));

    let mut consumer = fixture.member("orders").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 5);
    consumer.commit().unwrap();
    assert!(!is_transactional(&fixture));
}
