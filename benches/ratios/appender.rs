//! Compares an appender with an idempotent producer, at equal batch sizes.

use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::TOPIC;
use taffrail::{Log, Record};

use crate::data::{RECORD_BYTES, RecordSource, batch_bytes};

/// The number of records in a pipelined batch. That many fit in a producer's default batch.
const BATCH_RECORDS: usize = 15;

pub(crate) fn append_and_wait(log: &Log, source: &mut RecordSource, records: usize) -> Result<Duration> {
    let mut appender = log.appender((TOPIC, 0)).open()?;
    let started = Instant::now();
    for _ in 0..records {
        appender.append(&[Record::new(source.next_record())])?.wait()?;
    }
    Ok(started.elapsed())
}

pub(crate) fn append_pipelined(log: &Log, source: &mut RecordSource, records: usize) -> Result<Duration> {
    let mut appender = log.appender((TOPIC, 0)).open()?;
    let started = Instant::now();
    let mut last = None;
    for _ in 0..records / BATCH_RECORDS {
        last = Some(appender.append(&next_batch(source))?);
    }
    last.expect("there are no batches").wait()?;
    Ok(started.elapsed())
}

pub(crate) fn send_pipelined(log: &Log, source: &mut RecordSource, records: usize) -> Result<Duration> {
    // A batch is sent when it is full, and never earlier. The slack is for longer timestamp deltas.
    let batch_size = batch_bytes(RECORD_BYTES, BATCH_RECORDS) + RECORD_BYTES / 2;
    let builder = log.producer().batch_size(batch_size).linger(Duration::from_secs(60));
    let mut producer = builder.open()?;
    let started = Instant::now();
    for _ in 0..records / BATCH_RECORDS {
        for record in next_batch(source) {
            let _ = producer.send(TOPIC, record)?;
        }
    }
    producer.flush()?;
    Ok(started.elapsed())
}

fn next_batch(source: &mut RecordSource) -> [Record<'_>; BATCH_RECORDS] {
    let value = source.next_record();
    std::array::from_fn(|_| Record::new(value))
}
