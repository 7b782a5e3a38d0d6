//! Consumer group workloads, on a [`Log`] with background threads.
//!
//! - Reading as the only member of a group is compared with a plain reader.
//! - Synchronous commits are compared with synced writes of the same size to a preallocated file. In the 32-thread
//!   case, all threads commit to one group or write to one file.
//! - Asynchronous commits are compared with single-threaded synced writes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use taffrail::config::Durability;
use taffrail::{Consumer, Log, Offset, Record, TopicConfig};

use crate::data::{RecordSource, touch};
use crate::measure::Workload;
use crate::raw_sync::time_concurrently;

const TOPIC: &str = "events";
const GROUP: &str = "bench";
const PARTITIONS: u32 = 8;
/// The size of an offset commit record, excluding batch framing.
pub(crate) const COMMIT_BYTES: usize = 56;

#[derive(Clone, Copy)]
pub(crate) enum ClientKind {
    Consumer,
    Reader,
}

/// Creates a topic with 1 KiB records spread over all partitions.
pub(crate) fn create_filled_log(directory: &Path, records: usize) -> Log {
    let log = Log::open(directory.join("log")).expect("failed to open the log");
    let config = TopicConfig::new().partitions(PARTITIONS).durability(Durability::Os);
    log.create_topic(TOPIC, config).expect("failed to create the topic");
    let producer = log.producer().open().expect("failed to open the producer");
    let mut source = RecordSource::new(1024);
    for index in 0..records {
        // Switch partitions every 100 records.
        let partition = u32::try_from(index / 100).unwrap_or(0) % PARTITIONS;
        producer.send(TOPIC, Record::new(source.next_record()).partition(partition)).expect("failed to send a record");
    }
    producer.close().expect("failed to close the producer");
    log
}

/// Reads all records and touches every value byte.
pub(crate) fn read(log: Log, records: usize, client: ClientKind) -> Workload {
    let mut rounds = 0;
    Box::new(move || {
        rounds += 1;
        match client {
            ClientKind::Consumer => {
                let consumer = log.consumer(format!("{GROUP}-{rounds}")).subscribe([TOPIC]).open();
                let mut consumer = consumer.expect("failed to open the consumer");
                // The first poll joins the group and is not timed.
                let mut count = 0;
                let mut sum = 0;
                consume(&consumer.poll(Duration::from_secs(10)).expect("failed to poll"), &mut count, &mut sum);
                let untimed = count;
                let started = Instant::now();
                while count < records {
                    consume(&consumer.poll(Duration::from_secs(10)).expect("failed to poll"), &mut count, &mut sum);
                }
                let elapsed = started.elapsed();
                std::hint::black_box(sum);
                consumer.close().expect("failed to close the consumer");
                // Scale the time up to account for the records of the untimed first poll.
                elapsed.mul_f64(records as f64 / (records - untimed) as f64)
            }
            ClientKind::Reader => {
                let mut reader = log.reader().topics([TOPIC]).open().expect("failed to open the reader");
                let mut count = 0;
                let mut sum = 0;
                let started = Instant::now();
                while count < records {
                    consume(&reader.poll(Duration::from_secs(10)).expect("failed to poll"), &mut count, &mut sum);
                }
                let elapsed = started.elapsed();
                std::hint::black_box(sum);
                elapsed
            }
        }
    })
}

fn consume(records: &taffrail::consumer::ConsumerRecords, count: &mut usize, sum: &mut u64) {
    for record in records {
        *count += 1;
        *sum = sum.wrapping_add(touch(record.value().unwrap_or_default()));
    }
}

fn create_empty_log(directory: &Path, partitions: u32) -> (PathBuf, Log) {
    let path = directory.join("log");
    let log = Log::open(&path).expect("failed to open the log");
    let config = TopicConfig::new().partitions(partitions).durability(Durability::Os);
    log.create_topic(TOPIC, config).expect("failed to create the topic");
    (path, log)
}

fn commit(consumer: &mut Consumer, partition: u32, offset: u64) {
    let offsets = [((TOPIC, partition), Offset(offset))];
    consumer.commit_offsets(offsets).expect("failed to commit offsets");
}

/// Commits synchronously from one member.
pub(crate) fn commits(directory: &Path, operations: usize) -> Workload {
    let directory = directory.to_owned();
    Box::new(move || {
        let (path, log) = create_empty_log(&directory, 1);
        let mut consumer = log.consumer(GROUP).subscribe([TOPIC]).open().expect("failed to open the consumer");
        consumer.poll(Duration::from_millis(1)).expect("failed to poll");
        commit(&mut consumer, 0, 0);
        let started = Instant::now();
        for offset in 0..operations {
            commit(&mut consumer, 0, offset as u64);
        }
        let elapsed = started.elapsed();
        drop((consumer, log));
        std::fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}

/// Commits synchronously to one group from several threads.
pub(crate) fn concurrent_commits(directory: &Path, threads: usize, operations: usize) -> Workload {
    let directory = directory.to_owned();
    Box::new(move || {
        let (path, log) = create_empty_log(&directory, u32::try_from(threads).unwrap_or(1));
        let elapsed = time_concurrently(threads, |thread| {
            let partition = u32::try_from(thread).unwrap_or(0);
            let consumer = log.consumer(GROUP).assign([(TOPIC, partition)]).open();
            let mut consumer = consumer.expect("failed to open the consumer");
            commit(&mut consumer, partition, 0);
            move || {
                for offset in 0..operations / threads {
                    commit(&mut consumer, partition, offset as u64);
                }
            }
        });
        drop(log);
        std::fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}

/// Polls one record at a time and commits asynchronously after each. The time includes waiting for the last commit.
pub(crate) fn commits_async(directory: &Path, operations: usize) -> Workload {
    let directory = directory.to_owned();
    Box::new(move || {
        let (path, log) = create_empty_log(&directory, 1);
        let producer = log.producer().open().expect("failed to open the producer");
        for _ in 0..operations {
            producer.send(TOPIC, Record::new("x")).expect("failed to send a record");
            producer.flush().expect("failed to flush the producer");
        }
        let consumer = log.consumer(GROUP).subscribe([TOPIC]).max_bytes(1).open();
        let mut consumer = consumer.expect("failed to open the consumer");
        let completed = Arc::new(AtomicU64::new(0));
        let mut count = 0;
        let started = Instant::now();
        while completed.load(Ordering::Acquire) < operations as u64 {
            let timeout = if count < operations { Duration::from_secs(10) } else { Duration::from_millis(1) };
            if !consumer.poll(timeout).expect("failed to poll").is_empty() {
                count += 1;
                let completed = Arc::clone(&completed);
                consumer.commit_async(move |result| {
                    result.expect("failed to commit offsets");
                    completed.fetch_add(1, Ordering::Release);
                });
            }
        }
        let elapsed = started.elapsed();
        drop((consumer, producer, log));
        std::fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}
