//! Exactly-once processing: counts every flight once, even though the processor is killed repeatedly.
//!
//! ```text
//! cargo run --release --example exactly_once
//! ```
//!
//! The processor reads the `flights` topic and writes each carrier's flights and minutes of delay to the `delays`
//! topic. Each transaction commits the results together with the consumed offsets. The program runs the processor in a
//! child process, kills it at a random time, and starts it again.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use serde_json::{Value, json};
use taffrail::consumer::ConsumerTransaction;
use taffrail::{ConsumerRecords, IsolationLevel, Log, Record, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
/// The flights per transaction. The value is small, so that there are many transactions to interrupt.
const BATCH_RECORDS: usize = 10;
const ROUNDS: u32 = 12;

/// The total of each carrier.
type Totals = BTreeMap<String, Total>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    pub(crate) flights: u64,
    minutes: i64,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let result = match arguments.as_slice() {
        [] => run(),
        [command, directory] if command == "process" => process(Path::new(directory)),
        _ => Err("this example takes no arguments".into()),
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::from(2); // on Windows, 1 means that the process was killed
    }
    ExitCode::SUCCESS
}

/// Processes all flights after the group's committed offsets.
pub(crate) fn process(directory: &Path) -> AppResult<()> {
    let log = Log::open(directory)?;
    // This fences the previous instance and aborts its open transaction.
    let mut producer = log.transactional_producer("count-delays-1").open()?;
    let mut consumer = log.consumer("count-delays").subscribe(["flights"]).max_poll_records(BATCH_RECORDS).open()?;
    loop {
        let mut transaction = consumer.begin_transaction(&mut producer)?;
        let records = transaction.poll(Duration::ZERO)?;
        // The input is complete and the log is standalone, so an empty poll means that everything has been read.
        if records.is_empty() {
            break;
        }
        send_totals(&transaction, &records)?;
        transaction.commit()?;
    }
    consumer.close()?;
    log.close()?;
    Ok(())
}

/// Adds the totals of `records` to the transaction.
pub(crate) fn send_totals(transaction: &ConsumerTransaction<'_>, records: &ConsumerRecords) -> AppResult<()> {
    let mut totals = Totals::new();
    for record in records {
        let flight = serde_json::from_slice(record.value().unwrap_or_default())?;
        add_flight(&mut totals, &flight)?;
    }
    for (carrier, total) in &totals {
        let value = json!({ "flights": total.flights, "minutes": total.minutes }).to_string();
        transaction.send("delays", Record::new(&value).key(carrier))?;
    }
    Ok(())
}

fn add_flight(totals: &mut Totals, flight: &Value) -> AppResult<()> {
    let carrier = flight["carrier"].as_str().ok_or("a flight has no carrier")?;
    let total = totals.entry(carrier.to_owned()).or_default();
    total.flights += 1;
    total.minutes += flight["dep_delay"].as_i64().unwrap_or(0); // A cancelled flight has no delay.
    Ok(())
}

/// Publishes the flights, interrupts the processor repeatedly, and then lets it finish.
fn run() -> AppResult<()> {
    let directory = tempfile::tempdir()?;
    let expected = publish(directory.path())?;

    let mut processor = Command::new(std::env::current_exe()?);
    processor.arg("process").arg(directory.path());
    let mut kills = 0;
    for _ in 0..ROUNDS {
        let was_killed = run_and_kill(&mut processor, Duration::from_millis(fastrand::u64(0..100)))?;
        if was_killed {
            kills += 1;
        }
    }
    process(directory.path())?;

    let log = Log::open(directory.path())?;
    let (totals, committed) = read_results(&log, IsolationLevel::ReadCommitted)?;
    // This also returns the results of the transactions that were interrupted.
    let (_, written) = read_results(&log, IsolationLevel::ReadUncommitted)?;
    log.close()?;

    if totals != expected {
        return Err("the committed totals differ from those of the input".into());
    }
    let flights: u64 = totals.values().map(|total| total.flights).sum();
    println!(
        "{flights} flights of {} carriers counted exactly once despite {kills} kills \
         ({committed} results committed, {written} written)",
        totals.len()
    );
    Ok(())
}

/// Creates the topics and publishes the flights. Returns the totals that the processor should reach.
pub(crate) fn publish(directory: &Path) -> AppResult<Totals> {
    let text = std::fs::read_to_string(FLIGHTS_PATH).map_err(|error| format!("cannot read {FLIGHTS_PATH}: {error}"))?;
    let log = Log::open(directory)?;
    log.create_topic("flights", TopicConfig::new().partitions(4))?;
    log.create_topic("delays", TopicConfig::new().partitions(2))?;

    let producer = log.producer().open()?;
    let mut totals = Totals::new();
    for line in text.lines() {
        let _ = producer.send("flights", Record::new(line))?;
        add_flight(&mut totals, &serde_json::from_str(line)?)?;
    }
    producer.close()?;
    log.close()?;
    Ok(totals)
}

/// Starts the processor and kills it after `delay`. Returns `false` if it had already finished.
pub(crate) fn run_and_kill(processor: &mut Command, delay: Duration) -> AppResult<bool> {
    let mut child = processor.spawn()?;
    std::thread::sleep(delay);
    child.kill()?;
    let status = child.wait()?;
    match status.code() {
        None => Ok(true),
        Some(1) if cfg!(windows) => Ok(true),
        Some(0) => Ok(false),
        Some(_) => Err(format!("the processor failed with {status}").into()),
    }
}

/// Adds up the results in the `delays` topic. Returns the totals and the number of records.
pub(crate) fn read_results(log: &Log, isolation: IsolationLevel) -> AppResult<(Totals, usize)> {
    let mut reader = log.reader().topics(["delays"]).isolation_level(isolation).open()?;
    let mut totals = Totals::new();
    let mut count = 0;
    while let Some(records) = reader.poll_to_end(Duration::from_secs(30))? {
        for record in &records {
            let carrier = record.key_str().ok_or("a result has no key")?;
            let result: Value = serde_json::from_slice(record.value().unwrap_or_default())?;
            let total = totals.entry(carrier.to_owned()).or_default();
            total.flights += result["flights"].as_u64().ok_or("a result has no flights")?;
            total.minutes += result["minutes"].as_i64().ok_or("a result has no minutes")?;
            count += 1;
        }
    }
    Ok((totals, count))
}
