//! Consumer group workloads, on a [`Log`] with background threads.
//!
//! - Reading as the only member of a group is compared with a plain reader.
//! - Synchronous commits are compared with synced writes of the same size to a preallocated file. In the 32-thread
//!   case, all threads commit to one group or write to one file.
//! - Asynchronous commits are compared with single-threaded synced writes.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::{TIMEOUT, TOPIC};
use taffrail::consumer::ConsumerRecords;
use taffrail::{Consumer, Durability, Log, Offset, Record, TopicConfig};

use crate::data::{RecordSource, touch};
use crate::measure::Workload;
use crate::producer::unsynced_log;
use crate::raw_sync::time_concurrently;

const GROUP: &str = "bench";
const PARTITIONS: u32 = 8;
/// The size of an offset commit record, excluding batch framing.
pub(crate) const COMMIT_BYTES: usize = 56;

/// Creates a topic with 1 KiB records spread over all partitions.
pub(crate) fn create_filled_log(directory: &Path, records: usize) -> Result<Log> {
    let log = Log::open(directory.join("log"))?;
    let config = TopicConfig::new().partitions(PARTITIONS).durability(Durability::Os);
    log.create_topic(TOPIC, config)?;
    let producer = log.producer().open()?;
    let mut source = RecordSource::new(1024);
    for index in 0..records {
        // Switch partitions every 100 records.
        let partition = u32::try_from(index / 100).unwrap_or(0) % PARTITIONS;
        let _ = producer.send(TOPIC, Record::new(source.next_record()).partition(partition))?;
    }
    producer.close()?;
    Ok(log)
}

/// Reads all records as the only member of a new group.
pub(crate) fn consume(log: Log, records: usize) -> Workload {
    let mut rounds = 0;
    Box::new(move || {
        rounds += 1;
        let mut consumer = log.consumer(format!("{GROUP}-{rounds}")).subscribe([TOPIC]).open()?;
        // The first poll joins the group and is not timed, so scale the time up to account for its records.
        let remaining = records - consumer.poll(TIMEOUT)?.iter().count();
        let elapsed = time_polls(remaining, || consumer.poll(TIMEOUT))?;
        consumer.close()?;
        Ok(elapsed.mul_f64(records as f64 / remaining as f64))
    })
}

/// Reads all records without a group.
pub(crate) fn read(log: Log, records: usize) -> Workload {
    Box::new(move || {
        let mut reader = log.reader().topics([TOPIC]).open()?;
        time_polls(records, || reader.poll(TIMEOUT))
    })
}

/// Polls for `records` records, and touches every value byte.
fn time_polls(records: usize, mut poll: impl FnMut() -> taffrail::Result<ConsumerRecords>) -> Result<Duration> {
    let mut count = 0;
    let mut sum = 0_u64;
    let started = Instant::now();
    while count < records {
        for record in &poll()? {
            count += 1;
            sum = sum.wrapping_add(touch(record.value().unwrap_or_default()));
        }
    }
    std::hint::black_box(sum);
    Ok(started.elapsed())
}

/// Commits the offsets `0..count`, one at a time.
fn commit(consumer: &mut Consumer, partition: u32, count: usize) -> Result<()> {
    for offset in 0..count as u64 {
        consumer.commit_offsets([((TOPIC, partition), Offset(offset))])?;
    }
    Ok(())
}

/// Commits synchronously from one member.
pub(crate) fn commits(operations: usize) -> Result<Duration> {
    let nodes = unsynced_log(1)?;
    let mut consumer = nodes.logs[0].consumer(GROUP).subscribe([TOPIC]).open()?;
    consumer.poll(Duration::from_millis(1))?;
    commit(&mut consumer, 0, 1)?;
    let started = Instant::now();
    commit(&mut consumer, 0, operations)?;
    Ok(started.elapsed())
}

/// Commits synchronously to one group from several threads.
pub(crate) fn concurrent_commits(threads: usize, operations: usize) -> Result<Duration> {
    let nodes = unsynced_log(threads.try_into()?)?;
    time_concurrently(threads, |thread| {
        let partition = u32::try_from(thread)?;
        let mut consumer = nodes.logs[0].consumer(GROUP).assign([(TOPIC, partition)]).open()?;
        commit(&mut consumer, partition, 1)?;
        Ok(move || commit(&mut consumer, partition, operations / threads))
    })
}

/// Polls one record at a time and commits asynchronously after each. The time includes waiting for the last commit.
pub(crate) fn commits_async(operations: usize) -> Result<Duration> {
    let nodes = unsynced_log(1)?;
    let log = &nodes.logs[0];
    let mut producer = log.producer().open()?;
    for _ in 0..operations {
        let _ = producer.send(TOPIC, Record::new("x"))?;
        producer.flush()?;
    }
    let mut consumer = log.consumer(GROUP).subscribe([TOPIC]).max_bytes(1).open()?;
    let completed = Arc::new(AtomicU64::new(0));
    let mut count = 0;
    let started = Instant::now();
    while completed.load(Ordering::Acquire) < operations as u64 {
        let timeout = if count < operations { Duration::from_secs(10) } else { Duration::from_millis(1) };
        if !consumer.poll(timeout)?.is_empty() {
            count += 1;
            let completed = Arc::clone(&completed);
            consumer.commit_with_callback(move |result| {
                result.expect("failed to commit offsets");
                completed.fetch_add(1, Ordering::Release);
            });
        }
    }
    Ok(started.elapsed())
}
