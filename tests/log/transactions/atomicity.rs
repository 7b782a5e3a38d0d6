//! End-to-end tests for transactions on a `Log`. Either all records of a transaction become visible or none do,
//! regardless of failures.
//!
//! A *zombie* is a producer that keeps using its transaction after it was fenced or the transaction timed out.
//! `fixture.crash_and_reopen(seed)` restarts a standalone log after a power loss, or a cluster's nodes after a process
//! crash.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use taffrail::config::{CorruptionPolicy, Durability};
use taffrail::producer::{Transaction, TransactionDelivery, TransactionalProducer};
use taffrail::record::{BatchHeader, EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::{IsolationLevel, ProducerEpoch, ProducerId};
use taffrail::{Error, ErrorKind, Log, Offset, Record, TopicConfig};

use crate::support;
use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::sample;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    only_committed_records_are_visible,
    empty_transaction_is_no_op,
    new_producer_fences_old_producer,
    timed_out_transaction_is_aborted_and_producer_continues,
    failed_send_forces_abort,
    failed_append_fails_commit,
    deleted_topic_does_not_block_commit,
    prepared_transaction_completes_after_crash,
    open_transaction_times_out_after_crash,
    transaction_state_topic_is_internal,
    timestamp_lookup_stops_at_last_stable_offset,
    zombie_cannot_write_to_recreated_topic,
    zombie_cannot_write_after_producer_state_expires
);

fn setup(mode: Mode, durability: Durability) -> ClientFixture {
    let fixture = ClientFixture::new(mode);
    for topic in ["orders", "invoices"] {
        fixture.log.create_topic(topic, TopicConfig::new().partitions(2).durability(durability)).unwrap();
    }
    fixture
}

fn open_producer(fixture: &ClientFixture) -> TransactionalProducer {
    fixture.log.transactional_producer("billing").transaction_timeout(Duration::from_secs(60)).open().unwrap()
}

/// Returns the values visible at `isolation` in all partitions of `topic`.
fn values_at(fixture: &ClientFixture, topic: &str, isolation: IsolationLevel) -> BTreeSet<String> {
    let mut reader = fixture.log.reader().topics([topic]).isolation_level(isolation).open().unwrap();
    fixture.drain_values(&mut reader).into_iter().collect()
}

fn committed_values(fixture: &ClientFixture, topic: &str) -> BTreeSet<String> {
    values_at(fixture, topic, IsolationLevel::ReadCommitted)
}

/// Advances the clock by `duration` in steps, running the scheduled work after each.
fn tick_for(fixture: &ClientFixture, duration: Duration) {
    // A cluster takes a long step for a pause, which does not count against a transaction. Hours can only be skipped.
    let steps = if fixture.is_remote() && duration >= Duration::from_secs(5) { 250 } else { 20 };
    (0..steps).for_each(|_| fixture.advance(duration / steps));
}

fn set(values: &[&str]) -> BTreeSet<String> {
    values.iter().map(|value| (*value).to_owned()).collect()
}

fn only_committed_records_are_visible(mode: Mode) {
    for durability in [Durability::Os, Durability::Sync] {
        let fixture = setup(mode, durability);
        let mut producer = open_producer(&fixture);
        let first = producer.begin().unwrap();
        first.send("orders", Record::new("a").partition(0)).unwrap();
        first.send("invoices", Record::new("b").partition(1)).unwrap().wait().unwrap();
        assert!(committed_values(&fixture, "invoices").is_empty(), "the transaction is still open");
        first.commit().unwrap();
        for end in ["abort", "drop"] {
            let transaction = producer.begin().unwrap();
            let delivery = transaction.send("orders", Record::new(end).partition(0)).unwrap();
            delivery.wait().unwrap();
            let buffered = transaction.send("orders", Record::new("open").partition(1)).unwrap();
            if end == "abort" {
                transaction.abort().unwrap();
            } else {
                drop(transaction);
            }
            assert!(matches!(buffered.wait(), Err(Error::TransactionAborted)));
        }
        let last = producer.begin().unwrap();
        last.send("orders", Record::new("z").partition(0)).unwrap();
        last.commit().unwrap();
        tick_for(&fixture, Duration::from_millis(100));
        assert_eq!(
            (committed_values(&fixture, "orders"), committed_values(&fixture, "invoices")),
            (set(&["a", "z"]), set(&["b"]))
        );
        assert_eq!(values_at(&fixture, "orders", IsolationLevel::ReadUncommitted), set(&["a", "abort", "drop", "z"]));
        let partition = fixture.partition("orders", 0);
        assert_eq!(partition.last_stable_offset(), partition.log_end_offset(), "no transaction should be open");
    }
}

fn empty_transaction_is_no_op(mode: Mode) {
    let fixture = setup(mode, Durability::Os);
    let mut producer = open_producer(&fixture);
    let before = (producer.producer_id(), producer.epoch());
    producer.begin().unwrap().commit().unwrap();
    producer.begin().unwrap().abort().unwrap();
    assert_eq!((producer.producer_id(), producer.epoch()), before);
    assert!(
        fixture
            .leader_storage("orders", 0)
            .paths()
            .iter()
            .all(|path| !path.ends_with("orders-0/00000000000000000000.txnindex"))
    );
}

fn new_producer_fences_old_producer(mode: Mode) {
    let fixture = setup(mode, Durability::Os);
    let mut old = open_producer(&fixture);
    let old_transaction = old.begin().unwrap();
    send_and_wait(&old_transaction, "orders", "old");
    let mut new = open_producer(&fixture);
    let late_send = old_transaction.send("orders", Record::new("late").partition(0)).unwrap().wait();
    assert!(matches!(late_send, Err(Error::ProducerFenced { .. })), "{late_send:?}");
    let result = old_transaction.commit();
    let Err(Error::ProducerFenced { epoch, current, .. }) = result else { panic!("{result:?}") };
    assert!(current > epoch);
    assert!(matches!(old.begin(), Err(Error::ProducerFenced { .. })), "fencing must be permanent");
    let transaction = new.begin().unwrap();
    transaction.send("orders", Record::new("new").partition(0)).unwrap();
    transaction.commit().unwrap();
    assert_eq!(committed_values(&fixture, "orders"), set(&["new"]));
}

fn timed_out_transaction_is_aborted_and_producer_continues(mode: Mode) {
    let fixture = setup(mode, Durability::Sync);
    let mut producer = open_producer(&fixture);
    for send_after_timeout in [false, true] {
        let slow = producer.begin().unwrap();
        send_and_wait(&slow, "orders", "slow");
        tick_for(&fixture, Duration::from_secs(57));
        send_and_wait(&slow, "orders", "still");
        tick_for(&fixture, Duration::from_secs(4));
        if send_after_timeout {
            let late_send = slow.send("orders", Record::new("late").partition(0)).unwrap().wait();
            assert!(late_send.is_err());
        }
        let result = slow.commit();
        assert!(
            matches!(
                result,
                Err(Error::TransactionTimedOut { ref id, .. }) if id == "billing"
            ),
            "{result:?}"
        );
        commit_one(&mut producer, "next");
    }
    tick_for(&fixture, Duration::from_millis(100));
    assert_eq!(committed_values(&fixture, "orders"), set(&["next"]));
}

fn failed_send_forces_abort(mode: Mode) {
    let fixture = setup(mode, Durability::Os);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    send_and_wait(&transaction, "orders", "a");
    assert!(matches!(transaction.send("none", Record::new("b")), Err(Error::UnknownTopic { .. })));
    assert!(matches!(transaction.send("orders", Record::new("c")), Err(Error::TransactionAbortable { .. })));
    let result = transaction.commit();
    let Err(Error::TransactionAbortable { cause, .. }) = result else { panic!("{result:?}") };
    assert!(matches!(*cause, Error::UnknownTopic { .. }));
    commit_one(&mut producer, "d");
    assert_eq!(committed_values(&fixture, "orders"), set(&["d"]));
}

fn failed_append_fails_commit(mode: Mode) {
    let fixture = setup(mode, Durability::Os);
    // In a cluster, the append is retried until the delivery timeout. Keep that timeout short, so that the append fails
    // before the transaction times out.
    let builder = fixture.log.transactional_producer("billing").delivery_timeout(Duration::from_secs(10));
    let mut producer = builder.open().unwrap();
    let transaction = producer.begin().unwrap();
    let storages = fixture.replica_storages("orders", 0);
    let fails = |path: &Path| path.to_string_lossy().contains("orders-0");
    for storage in &storages {
        storage.fail_when(move |operation| {
            (operation.kind == OperationKind::Write && fails(&operation.path)).then_some(Fault::NoSpace)
        });
    }
    transaction.send("orders", Record::new("a").partition(0)).unwrap();
    let result = transaction.commit();
    assert!(matches!(result, Err(Error::TransactionAbortable { .. })), "{result:?}");
    for storage in &storages {
        storage.clear_faults();
    }
    commit_one(&mut producer, "b");
    tick_for(&fixture, Duration::from_secs(1));
    assert_eq!(committed_values(&fixture, "orders"), set(&["b"]));
}

fn deleted_topic_does_not_block_commit(mode: Mode) {
    let fixture = setup(mode, Durability::Os);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    for topic in ["orders", "invoices"] {
        send_and_wait(&transaction, topic, "a");
    }
    fixture.log.delete_topic("invoices").unwrap();
    transaction.commit().unwrap();
    commit_one(&mut producer, "b");
    assert_eq!(committed_values(&fixture, "orders"), set(&["a", "b"]));
}

#[test]
fn poisoned_partition_receives_marker_after_reopen() {
    let fixture = setup(Mode::Local, Durability::Sync);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    for topic in ["orders", "invoices"] {
        send_and_wait(&transaction, topic, "a");
    }
    let invoices = fixture.log.raw_partition("invoices", 0).unwrap();
    fixture.storage.fail_when(|operation| {
        let is_target = operation.path.to_string_lossy().contains("invoices-0");
        (is_target && operation.kind == OperationKind::Sync).then_some(Fault::Io)
    });
    let mut batch = taffrail::BatchBuilder::new();
    batch.push(&Record::new("plain")).unwrap();
    invoices.append(&mut batch).and_then(taffrail::partition::AppendInfo::wait).unwrap_err();
    fixture.storage.clear_faults();
    transaction.commit().unwrap();
    tick_for(&fixture, Duration::from_secs(1));
    assert_eq!((committed_values(&fixture, "orders"), committed_values(&fixture, "invoices")), (set(&["a"]), set(&[])));
    let next = producer.begin().unwrap();
    let result = next.send("orders", Record::new("b").partition(0)).unwrap().wait();
    assert!(
        matches!(result, Err(Error::ConcurrentTransactions)),
        "the previous transaction has not completed: {result:?}"
    );
    assert_eq!(Error::ConcurrentTransactions.kind(), ErrorKind::Retriable);
    next.abort().unwrap();
    fixture.log.reopen_partition(("invoices", 0)).unwrap();
    tick_for(&fixture, Duration::from_secs(1));
    assert!(committed_values(&fixture, "invoices").contains("a"));
    commit_one(&mut producer, "b");
    tick_for(&fixture, Duration::from_secs(1));
    assert_eq!(committed_values(&fixture, "orders"), set(&["a", "b"]));
}

fn prepared_transaction_completes_after_crash(mode: Mode) {
    let fixture = setup(mode, Durability::Sync);
    let mut producer = open_producer(&fixture);
    for value in ["a", "b", "c"] {
        let transaction = producer.begin().unwrap();
        send_and_wait(&transaction, "orders", value);
        transaction.commit().unwrap();
    }
    // The last transaction's marker is unsynced, so the crash may lose it.
    drop(producer);
    let fixture = fixture.crash_and_reopen(3);
    tick_for(&fixture, Duration::from_millis(100));
    assert_eq!(committed_values(&fixture, "orders"), set(&["a", "b", "c"]));
}

fn open_transaction_times_out_after_crash(mode: Mode) {
    let fixture = setup(mode, Durability::Sync);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    send_and_wait(&transaction, "orders", "a");
    std::mem::forget(transaction);
    fixture.clock.advance(Duration::from_secs(30));
    let fixture = fixture.crash_and_reopen(5);
    let partition = fixture.partition("orders", 0);
    tick_for(&fixture, Duration::from_secs(29));
    // A standalone log ends the transaction at once. The fixture's cluster has a lease that outlasts the timeout.
    assert_eq!(partition.last_stable_offset() < partition.log_end_offset(), fixture.is_remote());
    tick_for(&fixture, Duration::from_secs(2));
    tick_for(&fixture, Duration::from_secs(2));
    assert_eq!(partition.last_stable_offset(), partition.log_end_offset());
    assert_eq!((committed_values(&fixture, "orders"), partition.log_end_offset().0), (set(&[]), 2));
}

fn transaction_state_topic_is_internal(mode: Mode) {
    let fixture = setup(mode, Durability::Os);
    assert!(fixture.log.list_internal_topics().unwrap().is_empty());
    let _producer = open_producer(&fixture);
    let state_topic = "__transaction_state";
    assert_eq!(
        (fixture.log.list_topics().unwrap(), fixture.log.list_internal_topics().unwrap()),
        (vec!["invoices".into(), "orders".into()], vec![state_topic.to_owned()])
    );
    assert_eq!(
        fixture.log.describe_topic(state_topic).unwrap().partitions.len(),
        if fixture.is_remote() { 3 } else { 1 }
    );
    assert!(matches!(fixture.log.delete_topic(state_topic), Err(Error::InvalidName { .. })));
    assert!(matches!(fixture.log.increase_partitions_to(state_topic, 60), Err(Error::InvalidName { .. })));
    let producer = fixture.log.producer().open().unwrap();
    assert!(matches!(producer.send(state_topic, Record::new("a").key("b")), Err(Error::InvalidName { .. })));
    let config = fixture.log.describe_topic(state_topic).unwrap().config;
    fixture.log.set_topic_config(state_topic, config.durability(Durability::Os)).unwrap();
}

#[test]
fn commit_is_retried_after_coordinator_disk_error() {
    let fixture = setup(Mode::Local, Durability::Os);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    send_and_wait(&transaction, "orders", "a");
    fixture.storage.fail_when(|operation| {
        let is_target = operation.path.to_string_lossy().contains("__transaction_state");
        (is_target && operation.kind == OperationKind::Write).then_some(Fault::NoSpace)
    });
    assert_eq!(transaction.commit().unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(producer.begin().unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    fixture.storage.clear_faults();
    let next = producer.begin().unwrap();
    next.send("orders", Record::new("b").partition(0)).unwrap();
    next.commit().unwrap();
    assert_eq!(committed_values(&fixture, "orders"), set(&["a", "b"]));
}

fn timestamp_lookup_stops_at_last_stable_offset(mode: Mode) {
    let fixture = setup(mode, Durability::Os);
    let mut producer = open_producer(&fixture);
    let start_time = fixture.now();
    let transaction = producer.begin().unwrap();
    send_and_wait(&transaction, "orders", "a");
    let partition = fixture.partition("orders", 0);
    assert_eq!(partition.offset_for_timestamp(start_time).unwrap(), None);
    let mut reader = fixture.log.reader().partitions([("orders", 0)]).open().unwrap();
    reader.seek_to_time("orders", start_time).unwrap();
    assert_eq!(reader.position(("orders", 0)).unwrap().offset.0, 0);
    transaction.commit().unwrap();
    fixture.settle();
    assert_eq!(partition.offset_for_timestamp(start_time).unwrap().map(|found| found.offset.0), Some(0));
    reader.seek_to_time("orders", start_time).unwrap();
    assert_eq!(fixture.try_poll(&mut reader).unwrap().iter().count(), 1);
}

/// Starts a transaction, then fences its producer if `is_fenced`, or else lets the transaction time out. Runs `action`
/// on that transaction, and asserts that the commit fails and that the next transaction succeeds.
fn with_zombie_transaction(
    fixture: &ClientFixture,
    producer: &mut TransactionalProducer,
    is_fenced: bool,
    action: impl FnOnce(&Transaction<'_>),
) {
    let transaction = producer.begin().unwrap();
    send_and_wait(&transaction, "orders", "x");
    let successor = is_fenced.then(|| open_producer(fixture));
    if successor.is_none() {
        tick_for(fixture, Duration::from_secs(61));
        tick_for(fixture, Duration::from_secs(1));
    }
    action(&transaction);
    let result = transaction.commit();
    let is_expected = match &result {
        Err(Error::ProducerFenced { .. }) => is_fenced,
        Err(Error::TransactionTimedOut { .. }) => !is_fenced,
        _ => false,
    };
    assert!(is_expected, "{result:?}");
    let mut next = successor;
    let next = next.as_mut().unwrap_or(producer).begin().unwrap();
    next.send("orders", Record::new("next").partition(0)).unwrap();
    next.commit().unwrap();
    tick_for(fixture, Duration::from_millis(100));
    assert_eq!(committed_values(fixture, "orders"), set(&["next"]));
}

/// A recreated topic is not part of the old transaction. A record written there would block read-committed readers
/// until a later transaction wrongly committed that record.
fn zombie_cannot_write_to_recreated_topic(mode: Mode) {
    for is_fenced in [false, true] {
        let fixture = setup(mode, Durability::Sync);
        let mut producer = open_producer(&fixture);
        with_zombie_transaction(&fixture, &mut producer, is_fenced, |transaction| {
            fixture.log.delete_topic("orders").unwrap();
            let config = TopicConfig::new().partitions(2).durability(Durability::Sync);
            fixture.log.create_topic("orders", config).unwrap();
            let sent = transaction.send("orders", Record::new("y").partition(0)).and_then(TransactionDelivery::wait);
            assert!(sent.is_err(), "{sent:?}");
            assert_eq!(fixture.partition("orders", 0).log_end_offset().0, 0);
        });
    }
}

/// Once the partition has expired the producer's state, it can no longer fence the producer by epoch. The write must be
/// rejected even so.
fn zombie_cannot_write_after_producer_state_expires(mode: Mode) {
    for is_fenced in [false, true] {
        let fixture = setup(mode, Durability::Os);
        let mut producer = open_producer(&fixture);
        with_zombie_transaction(&fixture, &mut producer, is_fenced, |transaction| {
            tick_for(&fixture, 27 * Duration::from_secs(3600));
            let partition = fixture.partition("orders", 0);
            let end = partition.log_end_offset();
            let sent = transaction.send("orders", Record::new("y").partition(0)).and_then(TransactionDelivery::wait);
            assert!(sent.is_err(), "{sent:?}");
            assert_eq!((partition.log_end_offset(), partition.last_stable_offset()), (end, end));
        });
    }
}

/// Truncation removes part of the transaction, so committing its remaining records would break atomicity.
#[test]
fn truncated_transaction_cannot_commit() {
    let fixture = setup(Mode::Local, Durability::Os);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    send_and_wait(&transaction, "orders", "a");
    let partition = fixture.log.raw_partition("orders", 0).unwrap();
    partition.truncate_to(taffrail::Offset(0), taffrail::partition::TruncateMode::Force).unwrap();
    let sent = transaction.send("orders", Record::new("b").partition(0)).unwrap().wait();
    assert!(matches!(sent, Err(Error::LogChanged { .. })), "{sent:?}");
    assert!(matches!(transaction.commit(), Err(Error::TransactionAbortable { .. })));
    assert!(committed_values(&fixture, "orders").is_empty());
}

/// With `Durability::Os`, a power loss can keep a transaction's records but lose its marker, even though the
/// coordinator has completed the transaction. If the marker were not rewritten, readers would block and the next commit
/// would expose aborted records.
#[test]
fn lost_marker_is_rewritten_after_power_loss() {
    for seed in sample(0..40) {
        let should_commit = seed % 2 == 0;
        let fixture = setup(Mode::Local, Durability::Os);
        let mut producer = open_producer(&fixture);
        let transaction = producer.begin().unwrap();
        send_and_wait(&transaction, "orders", "old");
        fixture.log.partition(("orders", 0)).unwrap().sync().unwrap();
        let result = if should_commit { transaction.commit() } else { transaction.abort() };
        result.unwrap();
        tick_for(&fixture, Duration::from_millis(100));
        drop(producer);
        let fixture = fixture.crash_and_reopen(seed);
        tick_for(&fixture, Duration::from_millis(100));
        let partition = fixture.log.partition(("orders", 0)).unwrap();
        assert_eq!(partition.last_stable_offset(), partition.log_end_offset(), "seed {seed}: hanging transaction");
        let mut values = if should_commit { set(&["old"]) } else { set(&[]) };
        assert_eq!(committed_values(&fixture, "orders"), values, "seed {seed}");
        let mut producer = open_producer(&fixture);
        commit_one(&mut producer, "new");
        values.insert("new".to_owned());
        assert_eq!(committed_values(&fixture, "orders"), values, "seed {seed}");
    }
}

#[test]
fn lost_marker_is_rewritten_once_the_coordinator_has_loaded() {
    for reopens_producer in [false, true] {
        let fixture = setup(Mode::Local, Durability::Os);
        let mut producer = open_producer(&fixture);
        commit_one(&mut producer, "old");
        tick_for(&fixture, Duration::from_millis(100));
        let partition = fixture.partition("orders", 0);
        partition.truncate_to(taffrail::Offset(1), taffrail::partition::TruncateMode::Force).unwrap();
        fixture.log.close().unwrap();

        // The last read of `__transaction_state` during startup loads the coordinator's state. Find that read in a
        // trial run, then make it fail.
        let reads_state = |operation: &Operation| {
            operation.kind == OperationKind::Read && operation.path.to_string_lossy().contains("__transaction_state")
        };
        let trial = fixture.storage.snapshot();
        let storage = fixture.storage.snapshot();
        trial.record_history();
        let trial = ClientFixture::open(trial, Arc::clone(&fixture.clock));
        let load = trial.storage.history().into_iter().rfind(reads_state).unwrap().number;
        storage.fail_when(move |operation| (operation.number >= load && reads_state(operation)).then_some(Fault::Io));
        let fixture = ClientFixture::open(storage, fixture.clock);
        tick_for(&fixture, Duration::from_secs(1));
        assert!(committed_values(&fixture, "orders").is_empty());

        fixture.storage.clear_faults();
        if reopens_producer {
            open_producer(&fixture);
        }
        tick_for(&fixture, Duration::from_secs(1));
        assert_eq!(committed_values(&fixture, "orders"), set(&["old"]));
    }
}

/// A power loss removes a transaction's abort marker and the records of the next transaction. The commit marker of that
/// second transaction must not commit the records of the aborted one.
#[test]
fn marker_commits_only_its_own_transaction() {
    for seed in sample(0..40) {
        let fixture = setup(Mode::Local, Durability::Os);
        let mut producer = open_producer(&fixture);
        for end in ["aborted", "committed"] {
            let transaction = producer.begin().unwrap();
            send_and_wait(&transaction, "orders", end);
            if end == "aborted" {
                fixture.log.partition(("orders", 0)).unwrap().sync().unwrap();
                transaction.abort().unwrap();
            } else {
                transaction.commit().unwrap();
            }
        }
        drop(producer);
        let fixture = fixture.crash_and_reopen(seed);
        tick_for(&fixture, Duration::from_millis(100));
        assert!(!committed_values(&fixture, "orders").contains("aborted"), "seed {seed}");
        let partition = fixture.log.partition(("orders", 0)).unwrap();
        assert_eq!(partition.last_stable_offset(), partition.log_end_offset(), "seed {seed}: hanging transaction");
    }
}

/// Appends a marker from another coordinator, such as the application's own or that of the log from which the partition
/// was copied.
fn append_foreign_marker(fixture: &ClientFixture, producer_id: i64, producer_epoch: i16) {
    let marker = EndTxnMarker::new(
        TransactionResult::Committed,
        ProducerId(producer_id),
        ProducerEpoch(producer_epoch),
        12,
        fixture.now(),
    );
    let partition = fixture.log.raw_partition("orders", 0).unwrap();
    partition.append_marker(&marker, TransactionVersion::V1).unwrap().wait().unwrap();
}

/// Sends a record to partition 0 and waits for its acknowledgement.
fn send_and_wait(transaction: &Transaction<'_>, topic: &str, value: &str) {
    let sent = transaction.send(topic, Record::new(value).partition(0)).unwrap();
    sent.wait().unwrap();
}

fn commit_one(producer: &mut TransactionalProducer, value: &str) {
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new(value).partition(0)).unwrap();
    transaction.commit().unwrap();
}

/// The partition has seen a higher coordinator epoch, so this log's marker looks stale. If the marker were dropped, the
/// commit would succeed but its records would never become visible.
#[test]
fn marker_is_written_despite_higher_coordinator_epoch() {
    let fixture = setup(Mode::Local, Durability::Os);
    let mut producer = open_producer(&fixture);
    append_foreign_marker(&fixture, producer.producer_id().0, producer.epoch().0);
    commit_one(&mut producer, "a");
    assert_eq!(committed_values(&fixture, "orders"), set(&["a"]));
}

#[test]
fn producer_ids_found_in_partitions_are_not_allocated() {
    let fixture = setup(Mode::Local, Durability::Sync);
    append_foreign_marker(&fixture, 0, 5);
    let mut producer = open_producer(&fixture);
    assert_eq!(producer.producer_id(), ProducerId(1));
    commit_one(&mut producer, "a");
    append_foreign_marker(&fixture, 4321, 5);
    append_foreign_marker(&fixture, i64::MAX, 5);
    drop(producer);
    let fixture = fixture.crash_and_reopen(1);
    let mut producer = fixture.log.transactional_producer("other").open().unwrap();
    assert_eq!(producer.producer_id(), ProducerId(4322));
    commit_one(&mut producer, "b");
    tick_for(&fixture, Duration::from_millis(100));
    assert_eq!(committed_values(&fixture, "orders"), set(&["a", "b"]));
}

/// A partition with an open transaction is copied from another log, so its topic is *imported*: this log has the
/// directory but no metadata for it. The transaction stays open while the topic is imported. Once `set_topic_config`
/// has made the topic this log's own, the next open ends the transaction.
#[test]
fn imported_open_transaction_is_kept_until_topic_is_configured() {
    let directory = tempfile::tempdir().unwrap();
    let from = directory.path().join("from");
    let to = directory.path().join("to");
    let open = |path: &Path| Log::builder(path).background_threads(false).open().unwrap();
    {
        let log = open(&to);
        let producer = log.transactional_producer("ours").open().unwrap();
        drop(producer);
        log.close().unwrap();
        let log = open(&from);
        log.create_topic("orders", TopicConfig::new()).unwrap();
        let mut producer = log.transactional_producer("theirs").open().unwrap();
        let transaction = producer.begin().unwrap();
        transaction.send("orders", Record::new("a")).unwrap().wait().unwrap();
        support::trees::copy_tree(&from.join("orders-0"), &to.join("orders-0"));
    }
    let is_open = |log: &Log| {
        let partition = log.partition(("orders", 0)).unwrap();
        partition.sync().unwrap();
        partition.last_stable_offset() < partition.log_end_offset()
    };
    let log = open(&to);
    assert!(is_open(&log));
    log.set_topic_config("orders", TopicConfig::new().reset("retention.ms").unwrap()).unwrap();
    log.close().unwrap();
    let log = open(&to);
    assert!(!is_open(&log));
    log.close().unwrap();
}

/// A disk error makes the coordinator reload its state after the transaction has timed out. The producer must still be
/// able to start a new transaction, instead of getting the same error forever.
#[test]
fn timed_out_producer_continues_after_coordinator_reload() {
    let fixture = setup(Mode::Local, Durability::Sync);
    let mut producer = open_producer(&fixture);
    let transaction = producer.begin().unwrap();
    send_and_wait(&transaction, "orders", "slow");
    tick_for(&fixture, Duration::from_secs(61));
    tick_for(&fixture, Duration::from_secs(1));
    fixture.storage.fail_when(|operation| {
        let is_target = operation.path.to_string_lossy().contains("__transaction_state");
        (is_target && operation.kind == OperationKind::Write).then_some(Fault::NoSpace)
    });
    fixture.log.transactional_producer("billing").open().unwrap_err();
    fixture.storage.clear_faults();
    let result = transaction.commit();
    assert!(matches!(result, Err(Error::TransactionAborted)), "{result:?}");
    commit_one(&mut producer, "next");
    tick_for(&fixture, Duration::from_millis(100));
    assert_eq!(committed_values(&fixture, "orders"), set(&["next"]));
}

/// Compaction keeps only the latest record for each transactional id. That record holds the producer id, the epoch and
/// any prepared transaction, which is all that the coordinator needs.
#[test]
fn transaction_state_survives_compaction() {
    let state_topic = "__transaction_state";
    let fixture = setup(Mode::Local, Durability::Sync);
    let ids: Vec<String> = (0..12).map(|index| format!("id-{index}")).collect();
    let open = |fixture: &ClientFixture, id: &String| fixture.log.transactional_producer(id).open().unwrap();
    let mut producers: Vec<_> = ids.iter().map(|id| open(&fixture, id)).collect();
    let mut expected = BTreeSet::new();
    for round in 0..10 {
        for (id, producer) in ids.iter().zip(&mut producers) {
            let value = format!("{id} {round}");
            commit_one(producer, &value);
            expected.insert(value);
        }
    }
    // Prepare a commit whose marker cannot be written until the log is reopened.
    let invoices = fixture.log.raw_partition("invoices", 0).unwrap();
    let prepared = producers[0].begin().unwrap();
    prepared.send("invoices", Record::new("late").partition(0)).unwrap().wait().unwrap();
    fixture.storage.fail_when(|operation| {
        let is_target = operation.path.to_string_lossy().contains("invoices-0");
        (is_target && operation.kind == OperationKind::Sync).then_some(Fault::Io)
    });
    let mut batch = taffrail::BatchBuilder::new();
    batch.push(&Record::new("plain")).unwrap();
    invoices.append(&mut batch).and_then(taffrail::partition::AppendInfo::wait).unwrap_err();
    fixture.storage.clear_faults();
    prepared.commit().unwrap();
    fixture.log.partition((state_topic, 0)).unwrap().roll().unwrap();
    let dropped = fixture.log.compact((state_topic, 0)).unwrap().records_dropped;
    assert!(dropped > 300, "only {dropped} records were removed");
    let identities: Vec<_> = producers.iter().map(|producer| (producer.producer_id(), producer.epoch())).collect();
    drop(producers);
    let fixture = fixture.crash_and_reopen(7);
    tick_for(&fixture, Duration::from_secs(1));
    assert!(committed_values(&fixture, "invoices").contains("late"), "the prepared transaction must complete");
    for (id, before) in ids.iter().zip(identities) {
        let mut producer = open(&fixture, id);
        let after = (producer.producer_id(), producer.epoch());
        assert!(after.0 == before.0 && after.1 > before.1, "{id}: {before:?}, then {after:?}");
        commit_one(&mut producer, id);
        expected.insert(id.clone());
    }
    tick_for(&fixture, Duration::from_millis(100));
    assert_eq!(committed_values(&fixture, "orders"), expected);
}

/// Runs random transactions across two topics until a power loss. Committed transactions must be visible in both topics
/// and aborted ones in neither. An unacknowledged commit may go either way.
#[test]
fn transactions_are_atomic_across_power_loss() {
    for seed in support::seeds() {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let fixture = setup(Mode::Local, Durability::Sync);
        let mut producer = open_producer(&fixture);
        let first_operation = fixture.storage.operation_count();
        fixture.storage.crash_at(first_operation + random.below(300));
        let mut committed = BTreeSet::new();
        let mut in_doubt = None;
        for index in 0..40 {
            let value = format!("{index}");
            let should_commit = random.below(3) > 0;
            let Ok(transaction) = producer.begin() else { break };
            let partitions = [random.below(2), random.below(2)];
            let sent = ["orders", "invoices"].iter().zip(partitions).try_for_each(|(topic, partition)| {
                let partition = u32::try_from(partition).unwrap();
                transaction.send(topic, Record::new(&value).partition(partition)).map(drop)
            });
            let result = sent.and_then(|()| if should_commit { transaction.commit() } else { transaction.abort() });
            match (result, should_commit) {
                (Ok(()), true) => {
                    committed.insert(value);
                }
                (Err(_), true) => in_doubt = Some(value),
                (_, false) => {}
            }
            if fixture.storage.has_lost_power() {
                break;
            }
            fixture.advance(Duration::from_millis(1 + random.below(7)));
        }
        drop(producer);
        let fixture = fixture.crash_and_reopen(seed);
        let new_producer = open_producer(&fixture);
        tick_for(&fixture, Duration::from_secs(1));
        let orders = committed_values(&fixture, "orders");
        let invoices = committed_values(&fixture, "invoices");
        assert_eq!(orders, invoices, "seed {seed}: a transaction is partially visible");
        let mut with_in_doubt = committed.clone();
        with_in_doubt.extend(in_doubt);
        assert!(
            orders == committed || orders == with_in_doubt,
            "seed {seed}: {orders:?}, {committed:?} were committed"
        );
        for topic in ["orders", "invoices"] {
            for index in 0..2 {
                let partition = fixture.log.partition((topic, index)).unwrap();
                assert_eq!(
                    partition.last_stable_offset(),
                    partition.log_end_offset(),
                    "seed {seed}: hanging transaction in {topic}-{index}"
                );
            }
        }
        drop(new_producer);
    }
}

#[test]
fn transaction_of_one_record_takes_three_syncs() {
    let fixture = setup(Mode::Local, Durability::Sync);
    let mut producer = open_producer(&fixture);
    commit_one(&mut producer, "first");
    fixture.storage.record_history();
    for _ in 0..10 {
        commit_one(&mut producer, "next");
        let partition = fixture.partition("orders", 0);
        assert_eq!(partition.last_stable_offset(), partition.log_end_offset(), "the marker must be synced too");
    }
    let history = fixture.storage.history();
    assert_eq!(history.iter().filter(|operation| operation.kind == OperationKind::Sync).count(), 30);
}

#[test]
fn transaction_of_one_batch_is_atomic_across_power_loss() {
    for seed in sample(0..) {
        let fixture = setup(Mode::Local, Durability::Sync);
        let mut producer = open_producer(&fixture);
        commit_one(&mut producer, "first");
        fixture.storage.crash_at(fixture.storage.operation_count() + seed / 4);
        let transaction = producer.begin().unwrap();
        for value in ["a", "b"] {
            transaction.send("orders", Record::new(value).partition(0)).unwrap();
        }
        let is_acknowledged = transaction.commit().is_ok();
        let was_interrupted = fixture.storage.has_lost_power();
        drop(producer);

        let fixture = fixture.crash_and_reopen(seed);
        commit_one(&mut open_producer(&fixture), "last");
        let values = committed_values(&fixture, "orders");
        if is_acknowledged || values != set(&["first", "last"]) {
            assert_eq!(values, set(&["first", "a", "b", "last"]), "seed {seed}");
        }
        if !was_interrupted {
            break;
        }
    }
}

#[test]
fn begin_reports_whether_the_only_batch_survived_its_failed_sync() {
    const SEGMENT: &str = "orders-0/00000000000000000000.log";
    for is_lost in [false, true] {
        let fixture = setup(Mode::Local, Durability::Sync);
        let mut producer = open_producer(&fixture);
        commit_one(&mut producer, "first");
        let path = fixture.storage.paths().into_iter().find(|path| path.ends_with(SEGMENT)).unwrap();
        let synced_bytes = fixture.storage.contents(&path).unwrap();
        fixture.storage.fail_when(|operation| operation.path.ends_with(SEGMENT).then_some(Fault::SyncFailure));
        let transaction = producer.begin().unwrap();
        transaction.send("orders", Record::new("in doubt").partition(0)).unwrap();
        assert!(matches!(transaction.commit(), Err(Error::CommitOutcomeUnknown { .. })));
        fixture.storage.clear_faults();
        assert!(matches!(producer.begin(), Err(Error::CommitOutcomeUnknown { .. })));

        if is_lost {
            fixture.storage.set_contents(&path, &synced_bytes).unwrap();
        }
        fixture.log.reopen_partition(("orders", 0)).unwrap();
        if is_lost {
            assert!(matches!(producer.begin(), Err(Error::TransactionAborted)));
        }
        commit_one(&mut producer, "last");
        let expected = if is_lost { set(&["first", "last"]) } else { set(&["first", "in doubt", "last"]) };
        assert_eq!(committed_values(&fixture, "orders"), expected);
    }
}

/// An xorshift random number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}

#[test]
fn transaction_with_a_corrupt_marker_has_ended_again_when_the_log_opens() {
    let open = |storage: &MemoryStorage| {
        let builder = Log::builder("data").corruption_policy(CorruptionPolicy::Tolerate);
        builder.storage(storage.shared()).background_threads(false).open().unwrap()
    };
    let storage = MemoryStorage::new(1);
    let log = open(&storage);
    for topic in ["orders", "invoices"] {
        log.create_topic(topic, TopicConfig::new()).unwrap();
    }
    // The second transaction completes the first, so the coordinator does not write its marker again.
    let mut producer = log.transactional_producer("billing").open().unwrap();
    for topic in ["orders", "invoices"] {
        let transaction = producer.begin().unwrap();
        transaction.send(topic, Record::new("aborted")).unwrap().wait().unwrap();
        transaction.abort().unwrap();
    }
    log.producer().open().unwrap().send("orders", Record::new("later")).unwrap().wait().unwrap();
    assert_eq!(log.partition(("orders", 0)).unwrap().last_stable_offset(), Offset(3));

    let storage = storage.kill();
    let path = "data/orders-0/00000000000000000000.log";
    let marker_position = BatchHeader::parse(&storage.contents(path).unwrap()).unwrap().size();
    storage.flip_bit(path, marker_position + 75, 4).unwrap();
    let log = open(&storage);
    assert_eq!(log.partition(("orders", 0)).unwrap().last_stable_offset(), Offset(4));
}
