//! Prints the records of topics, starting from the beginning, an offset or a timestamp.
//!
//! ```text
//! cargo run --release --example tail                                         # demo
//! cargo run --release --example tail -- --data DIR orders                    # a whole topic
//! cargo run --release --example tail -- --data DIR orders:3@2000 invoices    # partition 3 from offset 2000
//! cargo run --release --example tail -- --data DIR orders --since 1357035300000
//! cargo run --release --example tail -- --data DIR orders --latest --follow
//! ```
//!
//! This program locks the log; use `Log::open_read_only` to follow a log that another process writes. The demo shows
//! live tailing within a process: one thread publishes flights to a temporary log while another reads them. It fails
//! unless every partition is read exactly as it was published.

#[path = "shared/flights.rs"]
mod flights;
#[path = "shared/log_dir.rs"]
mod log_dir;
#[path = "shared/program.rs"]
pub(crate) mod program;
#[path = "shared/tail.rs"]
pub(crate) mod tail;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use flights::Flight;
use program::AppResult;
use taffrail::config::Retention;
use taffrail::{Log, Offset, Reader, Record, TopicConfig};
use tail::Arguments;

pub(crate) const USAGE: &str = "\
usage: tail [--data DIR SOURCE... [--since MILLIS | --latest] [--follow]]

Prints the topic, partition, offset, timestamp, key and value of each record, separated by tabs.
SOURCE is TOPIC, TOPIC:PARTITION or TOPIC:PARTITION@OFFSET. Without --follow, stops at the end of the log.
Without arguments, publishes flights to a temporary log while tailing it.";

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const TOPIC: &str = "flights";
const PARTITIONS: u32 = 4;
const FLIGHT_COUNT: usize = 200;
/// The demo fails if no record arrives within this time.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), try_main)
}

pub(crate) fn try_main(raw_arguments: Vec<String>) -> AppResult<()> {
    let mut out = io::stdout();
    if raw_arguments.is_empty() {
        let temp_dir = tempfile::tempdir()?;
        let summary = publish_and_tail(temp_dir.path(), &mut out)?;
        return Ok(writeln!(out, "{summary}")?);
    }
    let arguments = Arguments::parse(raw_arguments)?;
    let directory = arguments.directory.display();
    if !arguments.directory.is_dir() {
        return Err(format!("{directory} is not a directory").into());
    }
    if !log_dir::is_log(&arguments.directory)? {
        return Err(format!("{directory} does not contain a log").into());
    }
    let log = Log::open(&arguments.directory)?;
    let count = arguments.open_reader(&log).and_then(|mut reader| tail::run(&mut reader, arguments.follow, &mut out));
    log.close()?;
    Ok(writeln!(out, "{} records", count?)?)
}

/// The offsets and values of each partition's records.
type ValuesByPartition = BTreeMap<u32, Vec<(Offset, String)>>;

/// Publishes flights to a new log while another thread tails it, and checks that both saw the same records.
pub(crate) fn publish_and_tail(directory: &Path, out: &mut (impl Write + Send)) -> AppResult<String> {
    let mut flights = flights::read(Path::new(FLIGHTS_PATH))?;
    flights.truncate(FLIGHT_COUNT);
    let log = Log::open(directory)?;
    // The default retention of 7 days would delete these flights from 2013 immediately.
    log.create_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS).retention(Retention::forever()))?;
    let reader = log.reader().topics([TOPIC]).open()?;
    let (published, tailed) = thread::scope(|scope| {
        let tail_thread = scope.spawn(|| tail_until(reader, flights.len(), out));
        let published = publish(&log, &flights);
        (published, tail_thread.join())
    });
    let (published, tailed) = (published?, tailed.map_err(|_| "the tail thread panicked")??);
    log.close()?;
    if published != tailed {
        return Err("the tailed records differ from the published records".into());
    }
    let count: usize = tailed.values().map(Vec::len).sum();
    Ok(format!("published {}, tailed {count}, order preserved in all {} partitions", flights.len(), tailed.len()))
}

/// Publishes the flights in chunks, waiting for each, so that the reader sees them arrive gradually.
fn publish(log: &Log, flights: &[Flight]) -> AppResult<ValuesByPartition> {
    let producer = log.producer().open()?;
    let mut published = ValuesByPartition::new();
    for flights in flights.chunks(20) {
        let mut deliveries = Vec::new();
        for flight in flights {
            let record = Record::new(&flight.line).timestamp(flight.scheduled);
            deliveries.push(match &flight.tail_number {
                Some(tail_number) => producer.send(TOPIC, record.key(tail_number))?,
                None => producer.send(TOPIC, record)?,
            });
        }
        for (delivery, flight) in deliveries.into_iter().zip(flights) {
            let metadata = delivery.wait()?;
            published.entry(metadata.partition).or_default().push((metadata.offset, flight.line.clone()));
        }
    }
    producer.close()?;
    Ok(published)
}

/// Prints `total` records and returns their offsets and values.
fn tail_until(mut reader: Reader, total: usize, out: &mut impl Write) -> AppResult<ValuesByPartition> {
    let (mut count, mut tailed) = (0, ValuesByPartition::new());
    while count < total {
        let records = reader.poll(POLL_TIMEOUT)?;
        if records.is_empty() {
            return Err(format!("timed out after {count} of {total} records").into());
        }
        count += tail::write_records(&records, out)?;
        for record in &records {
            let value = record.value_str().ok_or("record has no UTF-8 value")?;
            tailed.entry(records.partition()).or_default().push((record.offset(), value.to_owned()));
        }
    }
    Ok(tailed)
}
