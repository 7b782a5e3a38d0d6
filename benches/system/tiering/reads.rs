//! The speed and the cost of reading records that have left the disk.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{hint, thread};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use support::nodes::{TIMEOUT, TOPIC, read_values};
use support::{Rounds, percentile};
use taffrail::testkit::bucket::list_bucket;
use taffrail::tiering::ObjectStore;
use taffrail::{Durability, Log, Offset, ReadOptions, Record, StartOffset, TopicConfig};

use super::store::SlowStore;
use super::{EVENT, create_topic, print_ratio, produce};
use crate::page_cache::touch_free_memory;

/// The default of `TieringConfig::reader_threads`.
const READER_THREADS: usize = 10;

const EVENTS: u64 = 3_000_000;
const CHUNK_BYTES: u32 = 4 << 20;
const TAIL_TOPIC: &str = "tail";

pub(crate) fn one_partition() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let store = Arc::new(SlowStore::default());
    let bytes = upload_history(directory.path(), &store, 1)?;
    let gibibytes = bytes as f64 / f64::from(1 << 30);
    println!("| PUT requests per GiB | {:.0} | ≤ 34 | |", store.take_counts().puts as f64 / gibibytes);

    let mut catch_up = Rounds::default();
    let mut gets = 0;
    for _ in 0..3 {
        let log = open_cold(directory.path(), &store)?;
        touch_free_memory(1 << 30)?;
        let seconds = read_all(&log)?;
        gets = store.take_counts().gets;
        let raw_seconds = read_raw(&store)?;
        let megabytes = bytes as f64 / 1e6;
        catch_up.add(megabytes / seconds, megabytes / raw_seconds);
    }
    println!("| GET requests per GiB | {:.0} | ≤ 280 | |", gets as f64 / gibibytes);
    print_ratio(&catch_up, "Catch-up rate / raw range reads", "≥ 0.8", "MB/s");
    cold_lookups(directory.path(), &store)
}

pub(crate) fn many_partitions() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let store = Arc::new(SlowStore::default());
    let bytes = upload_history(directory.path(), &store, 200)?;
    let log = open_cold(directory.path(), &store)?;
    let megabytes_per_second = bytes as f64 / 1e6 / read_all(&log)?;
    let ratio = store.take_counts().downloaded_bytes as f64 / bytes as f64;
    println!(
        "| Bytes downloaded / consumed, 200 partitions | {ratio:.2} | ≤ 1.1 | at {megabytes_per_second:.0} MB/s |"
    );
    thread::sleep(Duration::from_secs(5));
    println!("| Requests of 200 idle partitions in 5 s | {} | 0 | |", store.take_counts().requests);
    tail_latency(&log, &store)
}

/// Creates a log whose records are only in the store. Returns their size.
fn upload_history(directory: &Path, store: &Arc<SlowStore>, partitions: u32) -> Result<u64> {
    let config = TopicConfig::new().partitions(partitions).remote_storage(true);
    let log = Log::builder(directory).object_store(store.clone()).open()?;
    create_topic(&log, config.clone())?;
    store.take_counts();
    produce(&log, EVENTS)?;
    log.upload(TIMEOUT)?;
    log.set_topic_config(TOPIC, config.local_retention_bytes(Some(0)))?;
    let mut bytes = 0;
    for index in 0..partitions {
        let partition = log.partition((TOPIC, index))?;
        partition.maintain()?;
        ensure!(partition.local_log_start_offset() == partition.log_end_offset(), "records stayed on the disk");
        bytes += partition.stats().tier.and_then(|tier| tier.remote_bytes).context("the remote size is unknown")?;
    }
    Ok(bytes)
}

/// Opens the log with an empty cache, and waits for its claims and sweeps.
fn open_cold(directory: &Path, store: &Arc<SlowStore>) -> Result<Log> {
    let log = Log::builder(directory).object_store(store.clone()).open()?;
    log.upload(TIMEOUT)?;
    while store.take_counts().requests > 0 {
        thread::sleep(Duration::from_millis(200));
    }
    Ok(log)
}

/// Reads every record, and returns the seconds that this took.
fn read_all(log: &Log) -> Result<f64> {
    let started = Instant::now();
    read_values(log, TOPIC, EVENTS)?;
    Ok(started.elapsed().as_secs_f64())
}

/// Downloads the same bytes on as many threads, without looking at them. Returns the seconds that this took.
fn read_raw(store: &SlowStore) -> Result<f64> {
    let listing = list_bucket(Arc::new(store.objects.connect()))?;
    let mut ranges = Vec::new();
    for object in listing.partitions.iter().flat_map(|partition| &partition.objects) {
        let count = (object.bytes / u64::from(CHUNK_BYTES)).max(1);
        for index in 0..count {
            ranges.push((&object.key, object.bytes * index / count..object.bytes * (index + 1) / count));
        }
    }
    let ranges = Mutex::new(ranges);
    let next_range = || ranges.lock().pop();
    let started = Instant::now();
    thread::scope(|scope| {
        for _ in 0..READER_THREADS {
            scope.spawn(|| {
                while let Some((key, range)) = next_range() {
                    hint::black_box(store.get(key, Some(range)).expect("the store has no faults"));
                }
            });
        }
    });
    Ok(started.elapsed().as_secs_f64())
}

fn cold_lookups(directory: &Path, store: &Arc<SlowStore>) -> Result<()> {
    let log = open_cold(directory, store)?;
    let fetched = log.partition((TOPIC, 0))?.read(Offset(EVENTS / 2), ReadOptions::new())?;
    let timestamp = fetched.records().next().and_then(|record| record.timestamp()).context("no timestamp")?;
    let details = "an older object needs its page too, and a follower the manifest";
    println!("| GET requests of a cold seek | {} | ≤ 4 | {details} |", store.take_counts().gets);
    log.close()?;

    let log = open_cold(directory, store)?;
    log.partition((TOPIC, 0))?.offset_for_timestamp(timestamp)?;
    println!("| GET requests of a cold timestamp lookup | {} | ≤ 4 | likewise |", store.take_counts().gets);
    Ok(())
}

fn tail_latency(log: &Log, store: &SlowStore) -> Result<()> {
    // The variation of fsync would hide any effect.
    log.create_topic(TAIL_TOPIC, TopicConfig::new().durability(Durability::Os).remote_storage(true))?;
    let mut comparison = Rounds::default();
    for _ in 0..5 {
        let baseline = tail_p99_micros(log)?;
        let mut history = log.reader().topics([TOPIC]).open()?;
        store.set_hung(true);
        let subject = thread::scope(|scope| {
            let tail = scope.spawn(|| tail_p99_micros(log));
            while !tail.is_finished() {
                history.poll(Duration::from_millis(100))?;
            }
            tail.join().expect("the measurement panicked")
        })?;
        store.set_hung(false);
        comparison.add(subject, baseline);
        while store.take_counts().requests > 0 {
            thread::sleep(Duration::from_millis(200));
        }
    }
    print_ratio(&comparison, "Tail p99 latency with remote reads hung / without them", "≤ 1.2", "µs");
    Ok(())
}

/// Measures the time from sending an event to reading it.
fn tail_p99_micros(log: &Log) -> Result<f64> {
    let producer = log.producer().open()?;
    let mut reader = log.reader().topics([TAIL_TOPIC]).start_offset(StartOffset::Latest).open()?;
    let mut latencies = Vec::new();
    for _ in 0..5000 {
        thread::sleep(Duration::from_micros(100));
        let started = Instant::now();
        producer.send(TAIL_TOPIC, Record::new(&EVENT))?.wait()?;
        reader.poll(TIMEOUT)?;
        latencies.push(started.elapsed());
    }
    Ok(percentile(&mut latencies, 99).as_secs_f64() * 1e6)
}
