//! Log compaction: keeps the latest flight of each aircraft.
//!
//! ```text
//! cargo run --release --example latest_state            # the flights in examples/data
//! cargo run --release --example latest_state -- PATH    # another file in the same format
//! ```
//!
//! A compacted topic retains the last record of each key at its original offset. A new reader therefore reaches the
//! same state as one that saw every record, but reads less. The key is the aircraft's tail number, and flights without
//! one are skipped. Compaction normally runs in the background; this example triggers it explicitly to show the result.

#[path = "shared/flights.rs"]
pub(crate) mod flights;
#[path = "shared/program.rs"]
pub(crate) mod program;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use program::AppResult;
use taffrail::config::CleanupPolicy;
use taffrail::{Log, Record, TopicConfig};

pub(crate) const USAGE: &str = "\
usage: latest_state [PATH]

Publishes the flights in PATH (JSON Lines, default: examples/data) to a compacted topic,
then rebuilds the latest flight of each aircraft from the compacted log.";

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const TOPIC: &str = "aircraft";
const PARTITIONS: u32 = 4;
/// Small enough that a week of flights fills several segments.
const SEGMENT_BYTES: u32 = 128 << 10;

/// The latest flight by tail number.
type LatestFlights = BTreeMap<String, String>;

fn main() -> ExitCode {
    program::run(USAGE, std::env::args().skip(1), try_main)
}

pub(crate) fn try_main(arguments: Vec<String>) -> AppResult<()> {
    let mut path = None;
    for argument in arguments {
        if argument.starts_with('-') {
            return Err(format!("unknown flag {argument}; see --help").into());
        }
        if path.is_some() {
            return Err(format!("unexpected argument {argument:?}: only one PATH is allowed").into());
        }
        path = Some(PathBuf::from(argument));
    }
    let path = path.unwrap_or_else(|| FLIGHTS_PATH.into());
    let temp_dir = tempfile::tempdir()?;
    run(&path, &temp_dir.path().join("log"), &mut io::stdout())
}

/// Publishes and compacts the flights, then checks that a new reader rebuilds the same state.
pub(crate) fn run(path: &Path, directory: &Path, out: &mut impl Write) -> AppResult<()> {
    let log = Log::open(directory)?;
    let config =
        TopicConfig::new().partitions(PARTITIONS).cleanup_policy(CleanupPolicy::Compact).segment_bytes(SEGMENT_BYTES);
    log.ensure_topic(TOPIC, config)?;
    let (published, expected) = publish(&log, path)?;
    writeln!(out, "published {published} flights of {} aircraft", expected.len())?;
    compact(&log, out)?;
    log.close()?;

    // Reopen the log and read it as a new application would.
    let log = Log::open(directory)?;
    let (read, state) = rebuild(&log)?;
    log.close()?;
    if state != expected {
        return Err(format!(
            "the rebuilt state differs from the published state ({} aircraft published, {} rebuilt)",
            expected.len(),
            state.len()
        )
        .into());
    }
    if read != state.len() {
        return Err(format!("{read} records remain after compaction, expected {}", state.len()).into());
    }
    let count = state.len();
    writeln!(out, "rebuilt the latest flight of {count} aircraft from {read} of {published} records")?;
    Ok(())
}

/// Sends every flight that has a tail number. Returns the record count and the expected state.
fn publish(log: &Log, path: &Path) -> AppResult<(usize, LatestFlights)> {
    let producer = log.producer().open()?;
    let mut latest = LatestFlights::new();
    let mut count = 0;
    for flight in flights::read(path)? {
        let Some(tail) = flight.tail_number else { continue };
        drop(producer.send(TOPIC, Record::new(&flight.line).key(&tail).timestamp(flight.scheduled))?);
        latest.insert(tail, flight.line);
        count += 1;
    }
    producer.close()?;
    Ok((count, latest))
}

/// Compacts every partition up to its log end offset.
fn compact(log: &Log, out: &mut impl Write) -> AppResult<()> {
    for index in 0..PARTITIONS {
        let partition = log.partition(TOPIC, index)?;
        // The active segment is never compacted, so roll it first.
        partition.roll()?;
        let report = log.compact(TOPIC, index)?;
        writeln!(out, "partition {index}: {report}")?;
    }
    Ok(())
}

/// Reads the whole topic. Returns the record count and the resulting state.
fn rebuild(log: &Log) -> AppResult<(usize, LatestFlights)> {
    let mut reader = log.reader().topics([TOPIC]).open()?;
    let mut state = LatestFlights::new();
    let mut count = 0;
    loop {
        let records = reader.try_poll()?;
        if records.is_empty() {
            return Ok((count, state));
        }
        for record in &records {
            count += 1;
            let key = record.key().ok_or("record in a compacted topic has no key")?;
            let tail = String::from_utf8(key.to_vec())?;
            match record.value_str() {
                Some(line) => state.insert(tail, line.to_owned()),
                None => state.remove(&tail),
            };
        }
    }
}
