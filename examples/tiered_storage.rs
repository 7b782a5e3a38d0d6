//! Tiered storage: keeps old flights in an object store, and restores the log from it after losing the disk.
//!
//! ```text
//! cargo run --features tiering --example tiered_storage            # the flights in examples/data
//! cargo run --features tiering --example tiered_storage -- PATH    # another file in the same format
//! ```
//!
//! The store is a local directory, so no server is needed. With the feature `cloud`, `CloudStore` takes its place for
//! S3, GCS or Azure. Uploads and local retention normally run in the background; this example triggers them explicitly.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use taffrail::tiering::{DirectoryStore, ObjectStore, RestoreMode};
use taffrail::{Log, Record, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

const FLIGHTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.jsonl");
const TOPIC: &str = "flights";
const PARTITIONS: u32 = 2;
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn main() -> ExitCode {
    let path = std::env::args().nth(1);
    if let Err(error) = run(path.as_deref().unwrap_or(FLIGHTS_PATH)) {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(path: &str) -> AppResult<()> {
    let bucket = tempfile::tempdir()?;
    let store: Arc<dyn ObjectStore> = Arc::new(DirectoryStore::open(bucket.path())?);
    let disk = tempfile::tempdir()?;
    let directory = disk.path().join("log");
    let log = Log::builder(&directory).object_store(Arc::clone(&store)).open()?;

    // The topic keeps all of its records as usual, but each partition keeps only about 64 KiB on the disk.
    let config = TopicConfig::new()
        .partitions(PARTITIONS)
        .segment_bytes(64 << 10)
        .remote_storage(true)
        .local_retention_bytes(Some(64 << 10));
    log.create_topic(TOPIC, config)?;
    let published = publish(&log, path)?;
    let consumed = consume(&log, published / 2)?;
    println!("published {published} flights, of which a group consumed {consumed}");

    // Upload the records and the group's offsets. Only uploaded records can leave the disk.
    log.upload(TIMEOUT)?;
    let mut local = 0;
    for index in 0..PARTITIONS {
        let partition = log.partition((TOPIC, index))?;
        partition.maintain()?;
        local += partition.log_end_offset().0 - partition.local_log_start_offset().0;
    }
    let replayed = replay(&log)?;
    println!("replayed {replayed} flights, although only {local} are on the disk");

    log.close()?;
    std::fs::remove_dir_all(&directory)?;
    println!("deleted the log's directory");

    // The store has the topic, its settings and the committed offsets. The flights stay there until they are read.
    let (log, report) = Log::builder(&directory).object_store(store).restore_from_store(RestoreMode::TakeOver)?;
    for restored in &report.partitions {
        println!("restored {} with offsets {}..{}", restored.partition, restored.offsets.start, restored.offsets.end);
    }
    let resumed = consume(&log, published - consumed)?;
    let lag: u64 = log.lag("arrivals")?.partitions.iter().map(|lag| lag.records).sum();
    println!("the group resumed and consumed the other {resumed} flights, and its lag is {lag}");
    let restored = replay(&log)?;
    log.close()?;

    println!("published {published}, local {local}, replayed {replayed}, restored {restored}");
    Ok(())
}

/// Sends each flight with the aircraft's tail number as its key, and returns their number.
fn publish(log: &Log, path: &str) -> AppResult<usize> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let text = text.trim_start_matches('\u{feff}'); // Some editors start a file with a byte order mark.
    let producer = log.producer().open()?;
    let mut count = 0;
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
        let flight: serde_json::Map<_, _> =
            serde_json::from_str(line).map_err(|error| format!("{path}, line {number}: {error}"))?;
        let tail = flight.get("tail").and_then(serde_json::Value::as_str).unwrap_or("unknown");
        let _ = producer.send(TOPIC, Record::new(line).key(tail))?;
        count += 1;
    }
    producer.close()?; // Fails unless every record is acknowledged.
    Ok(count)
}

/// Consumes and commits at least `wanted` flights as a group, and returns their number.
fn consume(log: &Log, wanted: usize) -> AppResult<usize> {
    let mut consumer = log.consumer("arrivals").subscribe([TOPIC]).max_poll_records(100).open()?;
    let mut count = 0;
    while count < wanted {
        let records = consumer.poll(TIMEOUT)?;
        if records.is_empty() {
            return Err("the group received too few flights".into());
        }
        count += records.len();
    }
    consumer.commit()?;
    consumer.close()?;
    Ok(count)
}

/// Reads the topic from its start, and returns the number of flights. The same calls read local and remote records.
fn replay(log: &Log) -> AppResult<usize> {
    let mut count = 0;
    for index in 0..PARTITIONS {
        for record in log.partition((TOPIC, index))?.range(..) {
            record?;
            count += 1;
        }
    }
    Ok(count)
}
