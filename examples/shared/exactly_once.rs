//! The consume-transform-produce loop of the `exactly_once` example, and the crash test around it.
//!
//! The processor reads the `flights` topic and writes per-carrier subtotals, such as `{"flights":3,"minutes":41}`, to
//! the `delays` topic. Each transaction also commits the consumed offsets.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use taffrail::config::Retention;
use taffrail::consumer::ConsumerRecords;
use taffrail::producer::TransactionalProducer;
use taffrail::types::IsolationLevel;
use taffrail::{Consumer, Log, Record, TopicConfig};

use super::flights;

pub(crate) type AppResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

const INPUT_TOPIC: &str = "flights";
const OUTPUT_TOPIC: &str = "delays";
const GROUP: &str = "count-delays";
const PARTITIONS: u32 = 4;
/// Input bytes per transaction. The value is small to force many transactions.
const POLL_BYTES: usize = 2 << 10;
/// One in this many transactions is preceded by a deliberately aborted one.
const ABORT_EVERY: usize = 7;

/// Flights and minutes of delay by carrier.
pub(crate) type Totals = BTreeMap<String, Total>;

/// The flight count and total departure delay of one carrier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    pub(crate) flights: u64,
    pub(crate) minutes: i64,
}

/// Statistics of a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) flights: u64,
    pub(crate) carriers: usize,
    /// Number of children that were killed before they finished.
    pub(crate) kills: u64,
    /// Number of committed output records.
    pub(crate) committed: usize,
    /// Number of output records, including aborted ones.
    pub(crate) written: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} flights of {} carriers counted exactly once despite {} kills ({} results committed, {} written)",
            self.flights, self.carriers, self.kills, self.committed, self.written
        )
    }
}

/// Publishes the file, kills the processor up to `rounds` times, lets it finish, and checks the totals.
pub(crate) fn run(
    path: &Path,
    directory: &Path,
    rounds: u64,
    child_command: &dyn Fn(&Path) -> Command,
) -> AppResult<Summary> {
    let expected = publish(path, directory)?;
    let mut random = SystemTime::now().duration_since(UNIX_EPOCH)?.subsec_nanos() | 1;
    let mut kills = 0;
    for _ in 0..rounds {
        // A xorshift generator picks the time of the kill.
        random ^= random << 13;
        random ^= random >> 17;
        random ^= random << 5;
        kills += u64::from(run_and_kill(child_command(directory), Duration::from_micros(u64::from(random % 250_000)))?);
    }
    let status = child_command(directory).status()?;
    if !status.success() {
        return Err(format!("the final child failed with {status}").into());
    }
    let log = Log::open(directory)?;
    let (totals, committed) = read_results(&log, IsolationLevel::ReadCommitted)?;
    let (_, written) = read_results(&log, IsolationLevel::ReadUncommitted)?;
    log.close()?;
    if totals != expected {
        return Err(format!("totals are {totals:?}, expected {expected:?}").into());
    }
    let flights = totals.values().map(|total| total.flights).sum();
    Ok(Summary { flights, carriers: totals.len(), kills, committed, written })
}

/// Runs `command` and kills it after `delay`. Returns `false` if it finished first.
fn run_and_kill(mut command: Command, delay: Duration) -> AppResult<bool> {
    let mut child = command.stdout(Stdio::null()).spawn()?;
    let start = Instant::now();
    while start.elapsed() < delay {
        if let Some(status) = child.try_wait()? {
            return if status.success() { Ok(false) } else { Err(format!("the child failed with {status}").into()) };
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    child.kill()?;
    Ok(!child.wait()?.success())
}

/// Publishes the flights and returns the expected totals.
fn publish(path: &Path, directory: &Path) -> AppResult<Totals> {
    let flights = flights::read(path)?;
    let log = Log::open(directory)?;
    let config = TopicConfig::new().retention(Retention::forever());
    log.create_topic(INPUT_TOPIC, config.clone().partitions(PARTITIONS))?;
    log.create_topic(OUTPUT_TOPIC, config.partitions(2))?;
    // A poll returns whole batches, so the batches must be small too.
    let producer = log.producer().batch_size(POLL_BYTES).open()?;
    let mut totals = Totals::new();
    for flight in &flights {
        let record = Record::new(&flight.line).timestamp(flight.scheduled);
        producer.send(INPUT_TOPIC, flight.tail_number.as_ref().map_or(record.clone(), |tail| record.key(tail)))?;
        add_flight(&flight.line, &mut totals)?;
    }
    producer.close()?;
    log.close()?;
    Ok(totals)
}

/// Runs in the child: processes all flights after the committed offsets.
pub(crate) fn run_processor(directory: &Path) -> AppResult<()> {
    let log = Log::open(directory)?;
    // Open the producer first. That fences the previous instance and aborts its open transaction, so the consumer
    // starts from stable offsets.
    let mut producer = log.transactional_producer("count-delays-1").open()?;
    let mut consumer = log.consumer(GROUP).subscribe([INPUT_TOPIC]).max_bytes(POLL_BYTES).open()?;
    for iteration in 0.. {
        // The input is complete, so an empty poll means that everything has been read.
        let records = consumer.poll(Duration::ZERO)?;
        if records.is_empty() {
            break;
        }
        if iteration % ABORT_EVERY == 0 {
            write_aborted_transaction(&mut producer, &mut consumer)?;
        }
        process_batch(&mut producer, &mut consumer, &records)?;
    }
    consumer.close()?;
    log.close()?;
    Ok(())
}

/// Atomically commits the subtotals of `records` and the consumed offsets.
fn process_batch(
    producer: &mut TransactionalProducer,
    consumer: &mut Consumer,
    records: &ConsumerRecords,
) -> AppResult<()> {
    let mut totals = Totals::new();
    for record in records {
        add_flight(record.value_str().ok_or("flight is not valid UTF-8")?, &mut totals)?;
    }
    let transaction = producer.begin()?;
    for (carrier, Total { flights, minutes }) in &totals {
        let value = format!("{{\"flights\":{flights},\"minutes\":{minutes}}}");
        transaction.send(OUTPUT_TOPIC, Record::new(&value).key(carrier))?;
    }
    transaction.send_offsets(consumer.transaction_offsets())?;
    transaction.commit()?;
    Ok(())
}

/// Sends a bogus result and the offsets, then aborts. The abort must discard both.
fn write_aborted_transaction(producer: &mut TransactionalProducer, consumer: &mut Consumer) -> AppResult<()> {
    let transaction = producer.begin()?;
    let value = "{\"flights\":1000000,\"minutes\":1000000}";
    transaction.send(OUTPUT_TOPIC, Record::new(value).key("aborted"))?.wait()?;
    transaction.send_offsets(consumer.transaction_offsets())?;
    transaction.abort()?;
    Ok(())
}

/// Returns the totals and the record count of the output topic.
fn read_results(log: &Log, isolation: IsolationLevel) -> AppResult<(Totals, usize)> {
    let mut reader = log.reader().topics([OUTPUT_TOPIC]).isolation_level(isolation).open()?;
    let (mut totals, mut count) = (Totals::new(), 0);
    loop {
        let records = reader.try_poll()?;
        if records.is_empty() {
            return Ok((totals, count));
        }
        for record in &records {
            let carrier =
                record.key().and_then(|key| std::str::from_utf8(key).ok()).ok_or("result has no valid key")?;
            let result: serde_json::Value =
                serde_json::from_str(record.value_str().ok_or("result is not valid UTF-8")?)?;
            let total = totals.entry(carrier.to_owned()).or_default();
            total.flights += result["flights"].as_u64().ok_or("result has no `flights` field")?;
            total.minutes += result["minutes"].as_i64().ok_or("result has no `minutes` field")?;
            count += 1;
        }
    }
}

fn add_flight(line: &str, totals: &mut Totals) -> AppResult<()> {
    let flight: serde_json::Value = serde_json::from_str(line)?;
    let carrier = flight["carrier"].as_str().ok_or("flight has no `carrier` field")?;
    let total = totals.entry(carrier.to_owned()).or_default();
    total.flights += 1;
    // Cancelled flights have no departure delay.
    total.minutes += flight["dep_delay"].as_i64().unwrap_or(0);
    Ok(())
}
