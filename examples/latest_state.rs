//! Log compaction: rebuilds the latest flight of each aircraft from a compacted topic.
//!
//! ```text
//! cargo run --release --example latest_state            # the flights in examples/data
//! cargo run --release --example latest_state -- PATH    # another file in the same format
//! ```
//!
//! A compacted topic retains the last record of each key. A new reader therefore reaches the same state as one that saw
//! every record, but reads less. Compaction normally runs in the background; this example triggers it explicitly.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use taffrail::{CleanupPolicy, Log, Record, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const TOPIC: &str = "aircraft";
const PARTITIONS: u32 = 4;

/// The state that results from a sequence of records.
#[derive(Default)]
struct State {
    /// The latest flight by tail number.
    latest: BTreeMap<String, String>,
    records: usize,
}

impl State {
    fn apply(&mut self, tail: &str, flight: Option<&str>) {
        self.records += 1;
        match flight {
            Some(flight) => self.latest.insert(tail.to_owned(), flight.to_owned()),
            None => self.latest.remove(tail), // A record without a value is a tombstone.
        };
    }
}

pub(crate) fn main() -> ExitCode {
    let path = std::env::args().nth(1);
    if let Err(error) = run(path.as_deref().unwrap_or(FLIGHTS_PATH)) {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(path: &str) -> AppResult<()> {
    let directory = tempfile::tempdir()?;
    let log = Log::open(directory.path())?;
    log.create_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS).cleanup_policy(CleanupPolicy::Compact))?;
    let published = publish(&log, path)?;
    println!("published {} flights of {} aircraft", published.records, published.latest.len());

    for partition in 0..PARTITIONS {
        // The active segment is never compacted, so roll it first.
        log.partition((TOPIC, partition))?.roll()?;
        let report = log.compact((TOPIC, partition))?;
        println!("partition {partition}: {report}");
    }
    log.close()?;

    // Reopen the log and read it as a new application would.
    let log = Log::open(directory.path())?;
    let rebuilt = rebuild(&log)?;
    log.close()?;

    if rebuilt.latest != published.latest {
        return Err("the rebuilt state differs from the published state".into());
    }
    let aircraft = rebuilt.latest.len();
    println!(
        "rebuilt the latest flight of {aircraft} aircraft from {} of {} records",
        rebuilt.records, published.records
    );
    Ok(())
}

/// Sends each flight with the aircraft's tail number as its key.
fn publish(log: &Log, path: &str) -> AppResult<State> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let text = text.trim_start_matches('\u{feff}'); // Some editors start a file with a byte order mark.
    let producer = log.producer().open()?;
    let mut state = State::default();
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
        let flight: serde_json::Map<_, _> =
            serde_json::from_str(line).map_err(|error| format!("{path}, line {number}: {error}"))?;
        // A compacted topic rejects records without a key.
        let Some(tail) = flight.get("tail").and_then(serde_json::Value::as_str) else { continue };
        let _ = producer.send(TOPIC, Record::new(line).key(tail))?;
        state.apply(tail, Some(line));
    }
    producer.close()?; // Fails unless every record is acknowledged.
    Ok(state)
}

/// Reads the whole topic.
fn rebuild(log: &Log) -> AppResult<State> {
    let mut reader = log.reader().topics([TOPIC]).open()?;
    let mut state = State::default();
    while let Some(records) = reader.poll_to_end(Duration::from_secs(30))? {
        for record in &records {
            let key = record.key_str().ok_or("a record has no key")?;
            state.apply(key, record.value_str());
        }
    }
    Ok(state)
}
