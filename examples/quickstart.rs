//! Publishes real flight data to a topic, reads it back, and replays it from an offset and from a timestamp.
//!
//! ```text
//! cargo run --release --example quickstart                  # the flights in examples/data
//! cargo run --release --example quickstart -- PATH          # another file in the same format
//! cargo run --release --example quickstart -- --data DIR    # keep the log in DIR
//! ```
//!
//! Each flight becomes a record. The key is the aircraft's tail number, the timestamp is the scheduled departure, and
//! the value is the line of JSON. The program checks that every record is read back unchanged, in send order per key. A
//! second run on the same directory appends the file again and checks only the new records.

#[path = "shared/flights.rs"]
pub(crate) mod flights;
#[path = "shared/log_dir.rs"]
mod log_dir;
#[path = "shared/program.rs"]
pub(crate) mod program;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use flights::Flight;
use program::AppResult;
use taffrail::config::Retention;
use taffrail::record::RecordView;
use taffrail::{Log, Offset, Reader, Record, TopicConfig, TopicPartition};

pub(crate) const USAGE: &str = "\
usage: quickstart [PATH] [--data DIR]

Publishes the flights in PATH (JSON Lines, default: examples/data), reads them back and checks them.
The log is stored in DIR, or in a temporary directory that is deleted on exit.";

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const TOPIC: &str = "flights";
const PARTITIONS: u32 = 8;
/// All records are durable before reading starts, so a timeout means that some are missing.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), try_main)
}

pub(crate) fn try_main(arguments: Vec<String>) -> AppResult<()> {
    let (path, data_dir) = parse_args(arguments)?;
    if let Some(data_dir) = &data_dir {
        check_data_dir(data_dir)?;
    }
    // The temporary directory is deleted on drop.
    let temp_dir = tempfile::tempdir()?;
    let directory = data_dir.unwrap_or_else(|| temp_dir.path().join("log"));
    let mut out = io::stdout();
    let summary = run(&path, &directory, &mut out)?;
    Ok(writeln!(out, "{summary}")?)
}

/// Returns the input file and the log directory, if one was given.
fn parse_args(arguments: Vec<String>) -> AppResult<(PathBuf, Option<PathBuf>)> {
    let (mut path, mut data_dir) = (None, None);
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--data" => data_dir = Some(PathBuf::from(arguments.next().ok_or("--data needs a directory")?)),
            flag if flag.starts_with('-') => return Err(format!("unknown flag {flag}; see --help").into()),
            other if path.is_none() => path = Some(PathBuf::from(other)),
            other => return Err(format!("unexpected argument {other:?}: only one PATH is allowed").into()),
        }
    }
    Ok((path.unwrap_or_else(|| FLIGHTS_PATH.into()), data_dir))
}

/// Rejects an existing directory unless it is empty or already contains a log.
fn check_data_dir(directory: &Path) -> AppResult<()> {
    if !directory.is_dir() || log_dir::is_log(directory)? || directory.read_dir()?.next().is_none() {
        return Ok(());
    }
    Err(format!("{} is neither empty nor a log directory", directory.display()).into())
}

/// Record and key counts of a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) published: usize,
    pub(crate) read: usize,
    pub(crate) keys: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "published {}, read {}, keys {}, order kept", self.published, self.read, self.keys)
    }
}

/// Publishes the file to the log in `directory` and verifies it, reporting progress to `out`.
pub(crate) fn run(path: &Path, directory: &Path, out: &mut impl Write) -> AppResult<Summary> {
    let flights = flights::read(path)?;
    let log = Log::open(directory)?;
    // Retention defaults to 7 days and uses record timestamps, so it would delete these flights from 2013 immediately.
    let config = TopicConfig::new().partitions(PARTITIONS).retention(Retention::forever());
    let topic = log.ensure_topic(TOPIC, config)?;
    ensure(topic.differences.is_empty(), || {
        format!("topic {TOPIC:?} already exists with a different config: {:?}", topic.differences)
    })?;

    let published = publish(&log, &flights)?;
    writeln!(out, "published {} flights to {PARTITIONS} partitions in {}", flights.len(), directory.display())?;
    let summary = read_and_verify(&log, &published, &flights)?;
    let replayed = replay_by_offset(&log, &published)?;
    writeln!(out, "replayed from the middle of each partition, by offset: {replayed} records")?;
    if let Some(replayed) = replay_by_time(&log, &flights)? {
        writeln!(out, "{replayed}")?;
    }

    let end_offsets = log_end_offsets(&log)?;
    log.close()?;
    let reopened = Log::open(directory)?;
    let clean = (0..PARTITIONS).map(|partition| Ok(reopened.partition(TOPIC, partition)?.recovery().clean_shutdown));
    let clean = clean.collect::<taffrail::Result<Vec<_>>>()?;
    ensure(self::log_end_offsets(&reopened)? == end_offsets && !clean.contains(&false), || {
        "the log did not reopen cleanly with the same end offsets".into()
    })?;
    writeln!(out, "closed and reopened the log: all end offsets are unchanged")?;
    reopened.close()?;
    Ok(summary)
}

/// The flights that this run sent to one partition, in offset order.
#[derive(Debug)]
struct PartitionFlights<'f> {
    first_offset: Offset,
    flights: Vec<&'f Flight>,
}

impl PartitionFlights<'_> {
    fn offset(&self, index: usize) -> Offset {
        self.first_offset.plus(index as u64)
    }
}

type FlightsByPartition<'f> = BTreeMap<u32, PartitionFlights<'f>>;

/// Sends all flights and waits until they are durable.
fn publish<'f>(log: &Log, flights: &'f [Flight]) -> AppResult<FlightsByPartition<'f>> {
    let producer = log.producer().open()?;
    let mut deliveries = Vec::with_capacity(flights.len());
    for flight in flights {
        let record = Record::new(&flight.line).timestamp(flight.scheduled);
        deliveries.push(match &flight.tail_number {
            Some(tail) => producer.send(TOPIC, record.key(tail))?,
            None => producer.send(TOPIC, record)?,
        });
    }
    // Closing fsyncs each partition once, so the `wait` calls below return immediately.
    producer.close()?;
    let mut published = FlightsByPartition::new();
    for (delivery, flight) in deliveries.into_iter().zip(flights) {
        let metadata = delivery.wait()?;
        let sent = published
            .entry(metadata.partition)
            .or_insert(PartitionFlights { first_offset: metadata.offset, flights: Vec::new() });
        ensure(metadata.offset == sent.offset(sent.flights.len()), || {
            format!("offsets are not consecutive at {metadata:?}")
        })?;
        sent.flights.push(flight);
    }
    Ok(published)
}

fn log_end_offsets(log: &Log) -> AppResult<Vec<Offset>> {
    Ok(log.describe_topic(TOPIC)?.partitions.iter().map(|partition| partition.log_end_offset).collect())
}

/// Checks that exactly the published records are read back, in send order per key.
fn read_and_verify(log: &Log, published: &FlightsByPartition<'_>, flights: &[Flight]) -> AppResult<Summary> {
    let mut expected: BTreeMap<&str, Vec<&Flight>> = BTreeMap::new();
    for (tail, flight) in flights.iter().filter_map(|flight| Some((flight.tail_number.as_deref()?, flight))) {
        expected.entry(tail).or_default().push(flight);
    }
    let mut count_by_key: BTreeMap<String, usize> = BTreeMap::new();
    let read = read_from(
        log,
        published,
        |_| 0,
        |record| {
            let Some(key) = record.key() else { return Ok(()) };
            let tail = std::str::from_utf8(key)?;
            let count = count_by_key.entry(tail.to_owned()).or_default();
            let flight = expected.get(tail).and_then(|flights| flights.get(*count));
            *count += 1;
            ensure(flight.is_some_and(|flight| matches_flight(record, flight)), || {
                format!("offset {} is not the next flight of {tail}", record.offset())
            })
        },
    )?;
    ensure(read == flights.len() && count_by_key.len() == expected.len(), || {
        format!("unexpected record or key count after reading {read} flights")
    })?;
    Ok(Summary { published: flights.len(), read, keys: count_by_key.len() })
}

/// Seeks to the middle of this run's records in each partition and reads the second half again.
fn replay_by_offset(log: &Log, published: &FlightsByPartition<'_>) -> AppResult<usize> {
    read_from(log, published, |sent| sent.flights.len() / 2, |_| Ok(()))
}

/// Reads each partition from the flight selected by `start_index`, comparing every record with the one sent. Returns
/// the record count.
fn read_from(
    log: &Log,
    published: &FlightsByPartition<'_>,
    start_index: impl Fn(&PartitionFlights<'_>) -> usize,
    mut visit: impl FnMut(&RecordView<'_>) -> AppResult<()>,
) -> AppResult<usize> {
    let mut next_index: BTreeMap<u32, usize> =
        published.iter().map(|(partition, sent)| (*partition, start_index(sent))).collect();
    let expected_count: usize =
        published.iter().map(|(partition, sent)| sent.flights.len() - next_index[partition]).sum();
    if expected_count == 0 {
        return Ok(0);
    }
    let mut reader = log.reader().partitions(next_index.keys().map(|partition| (TOPIC, *partition))).open()?;
    for (partition, index) in &next_index {
        reader.seek(TOPIC, *partition, published[partition].offset(*index))?;
    }
    let mut count = 0;
    while count < expected_count {
        let records = reader.poll(POLL_TIMEOUT)?;
        ensure(!records.is_empty(), || format!("timed out waiting for {} more records", expected_count - count))?;
        let (sent, index) = (&published[&records.partition()], next_index.entry(records.partition()).or_default());
        for record in &records {
            let flight = sent.flights.get(*index);
            ensure(
                flight.is_some_and(|flight| matches_flight(&record, flight) && record.offset() == sent.offset(*index)),
                || {
                    format!(
                        "partition {}, offset {} differs from the record sent",
                        records.partition(),
                        record.offset()
                    )
                },
            )?;
            visit(&record)?;
            *index += 1;
            count += 1;
        }
    }
    Ok(count)
}

fn matches_flight(record: &RecordView<'_>, flight: &Flight) -> bool {
    record.key() == flight.tail_number.as_deref().map(str::as_bytes)
        && record.value_str() == Some(&flight.line)
        && record.timestamp() == Some(flight.scheduled)
}

/// Replays from the scheduled departure of the middle flight.
///
/// Each partition starts at its first record with that timestamp or a later one, which may be from an earlier run.
fn replay_by_time(log: &Log, flights: &[Flight]) -> AppResult<Option<String>> {
    let Some(middle) = flights.get(flights.len() / 2) else { return Ok(None) };
    let time = middle.scheduled;
    let mut reader = log.reader().topics([TOPIC]).open()?;
    reader.seek_to_time(TOPIC, time)?;
    let start_offsets = positions(&reader)?;
    let mut count = 0;
    read_to_end(&mut reader, |partition, record| {
        count += 1;
        let is_first = record.offset() == start_offsets[&partition];
        ensure(!is_first || record.timestamp() >= Some(time), || {
            format!("replay of partition {partition} starts too early")
        })
    })?;
    reader.seek_to_beginning(TOPIC)?;
    let mut at_or_after = 0;
    read_to_end(&mut reader, |partition, record| {
        at_or_after += usize::from(record.timestamp() >= Some(time));
        let is_before = record.offset() < start_offsets[&partition];
        ensure(!is_before || record.timestamp() < Some(time), || {
            format!("replay of partition {partition} starts too late")
        })
    })?;
    ensure(at_or_after > 0 && count >= at_or_after, || {
        format!("expected to replay at least {at_or_after} records, got {count}")
    })?;
    Ok(Some(format!("replayed {} partitions from timestamp {time}: {count} records", start_offsets.len())))
}

/// Returns the reader's fetch position in each partition.
fn positions(reader: &Reader) -> AppResult<BTreeMap<u32, Offset>> {
    let position = |TopicPartition { topic, partition }| Ok((partition, reader.position(&topic, partition)?.offset));
    reader.assignment().into_iter().map(position).collect()
}

/// Calls `visit` with the partition and contents of every remaining record.
fn read_to_end(reader: &mut Reader, mut visit: impl FnMut(u32, &RecordView<'_>) -> AppResult<()>) -> AppResult<()> {
    loop {
        let records = reader.try_poll()?;
        if records.is_empty() {
            return Ok(());
        }
        records.records().try_for_each(|record| visit(records.partition(), &record))?;
    }
}

fn ensure(condition: bool, message: impl FnOnce() -> String) -> AppResult<()> {
    if condition { Ok(()) } else { Err(message().into()) }
}
