//! Tests the `exactly_once` example with aborted transactions, killing its processor repeatedly.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use taffrail::producer::TransactionalProducer;
use taffrail::types::IsolationLevel;
use taffrail::{Consumer, Log, Record};

use crate::programs::exactly_once::{process, publish, read_results, run_and_kill, send_totals};
use crate::support::{child, counts};

/// One in this many transactions is preceded by an aborted one.
const ABORT_EVERY: usize = 7;

#[test]
fn flights_are_counted_exactly_once_across_kills() {
    if let Some(directory) = child::enter() {
        process_with_aborts(Path::new(&directory), usize::MAX);
        return;
    }
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path();
    let expected = publish(directory).unwrap();

    // This ensures some aborted transactions, however early the children are killed.
    process_with_aborts(directory, 2 * ABORT_EVERY);
    let mut processor = child::command(&child::current_test(), directory);
    processor.stdout(Stdio::null());
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..counts::EXAMPLE_KILLS.get() {
        run_and_kill(&mut processor, Duration::from_micros(random.u64(0..250_000))).unwrap();
    }
    process(directory).unwrap();

    let log = Log::open(directory).unwrap();
    let (totals, committed) = read_results(&log, IsolationLevel::ReadCommitted).unwrap();
    let (_, written) = read_results(&log, IsolationLevel::ReadUncommitted).unwrap();
    assert_eq!(totals, expected);
    let flights: u64 = totals.values().map(|total| total.flights).sum();
    assert_eq!((flights, totals.len()), (6099, 15));
    assert!(written > committed, "expected some aborted results, but all {written} were committed");
}

/// Like the example's `process`, but also aborts transactions, and stops after `max_batches`.
fn process_with_aborts(directory: &Path, max_batches: usize) {
    let log = Log::open(directory).unwrap();
    let mut producer = log.transactional_producer("count-delays-1").open().unwrap();
    let mut consumer = log.consumer("count-delays").subscribe(["flights"]).max_poll_records(10).open().unwrap();
    for batch in 0..max_batches {
        if batch % ABORT_EVERY == 0 {
            write_aborted_transaction(&mut producer, &mut consumer);
        }
        let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
        let records = transaction.poll(Duration::ZERO).unwrap();
        if records.is_empty() {
            break;
        }
        send_totals(&transaction, &records).unwrap();
        transaction.commit().unwrap();
    }
    consumer.close().unwrap();
    log.close().unwrap();
}

/// Sends a wrong result and the offsets, then aborts. The abort must discard both.
fn write_aborted_transaction(producer: &mut TransactionalProducer, consumer: &mut Consumer) {
    let mut transaction = consumer.begin_transaction(producer).unwrap();
    transaction.poll(Duration::ZERO).unwrap();
    let value = r#"{"flights":1000000,"minutes":1000000}"#;
    transaction.send("delays", Record::new(value).key("aborted")).unwrap().wait().unwrap();
    // The second poll sends the offsets of the first.
    transaction.poll(Duration::ZERO).unwrap();
    transaction.abort().unwrap();
}
