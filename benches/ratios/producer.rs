//! Producer workloads on a [`Log`] with background threads, and their baselines.
//!
//! - With one partition, the baseline is in `raw.rs`. It copies, checksums and writes each record separately.
//! - With 200 partitions, the baseline buffers records per file. It checksums and writes a buffer when it reaches the
//!   producer's batch size.

use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::{Nodes, TOPIC};
use support::raw::{BATCH_BYTES, buffered_files, write_buffer};
use taffrail::{Durability, Log, Producer, Record, TopicConfig};

use crate::data::{RECORD_BYTES, RecordSource};

/// Opens a standalone log whose topic has `Durability::Os`.
pub(crate) fn unsynced_log(partitions: u32) -> Result<Nodes> {
    Nodes::with_topic(1, TopicConfig::new().partitions(partitions).durability(Durability::Os))
}

/// Sends 1 KiB records without waiting, keyed if there are several partitions. The final flush is included in the time.
pub(crate) fn send(partitions: u32, records: usize, idempotent: bool) -> Result<Duration> {
    let mut source = RecordSource::new(RECORD_BYTES);
    let keys: Vec<_> = (0..10_000_u32).map(|index| format!("customer-{index}")).collect();
    let nodes = unsynced_log(partitions)?;
    let mut producer = nodes.logs[0].producer().idempotent(idempotent).open()?;
    let started = Instant::now();
    for index in 0..records {
        let record = Record::new(source.next_record());
        let record = if partitions > 1 { record.key(&keys[scatter(index, keys.len())]) } else { record };
        let _delivery = producer.send(TOPIC, record)?;
    }
    producer.flush()?;
    Ok(started.elapsed())
}

/// Sends records without keys, and flushes. Returns the time taken.
pub(crate) fn send_and_flush(producer: &Producer, source: &mut RecordSource, records: usize) -> Result<Duration> {
    let mut producer = producer.clone();
    let started = Instant::now();
    for _ in 0..records {
        let _ = producer.send(TOPIC, Record::new(source.next_record()))?;
    }
    producer.flush()?;
    Ok(started.elapsed())
}

/// Sends 1 KiB records without linger, and waits until each is committed. Returns the time taken.
pub(crate) fn send_and_wait(log: &Log, source: &mut RecordSource, records: usize) -> Result<Duration> {
    let producer = log.producer().open()?;
    let started = Instant::now();
    for _ in 0..records {
        producer.send(TOPIC, Record::new(source.next_record()))?.wait()?;
    }
    Ok(started.elapsed())
}

/// Writes the same records to `files` plain files, in blocks of the producer's batch size.
pub(crate) fn baseline(files: usize, records: usize) -> Result<Duration> {
    let directory = tempfile::tempdir()?;
    let mut source = RecordSource::new(RECORD_BYTES);
    let mut handles = buffered_files(directory.path(), files, BATCH_BYTES)?;
    let started = Instant::now();
    for index in 0..records {
        let (file, buffer) = &mut handles[scatter(index, files)];
        if buffer.len() + RECORD_BYTES > BATCH_BYTES {
            write_buffer(file, buffer)?;
        }
        buffer.extend_from_slice(source.next_record());
    }
    for (file, buffer) in &mut handles {
        write_buffer(file, buffer)?;
    }
    Ok(started.elapsed())
}

/// Maps consecutive indexes evenly onto `0..count`, in a scattered order. The factor 7919 is an arbitrary prime.
pub(crate) const fn scatter(index: usize, count: usize) -> usize {
    index.wrapping_mul(7919) % count
}
