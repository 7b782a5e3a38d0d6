//! Compares an appender with an idempotent producer, at equal batch sizes.

use std::path::Path;
use std::time::{Duration, Instant};

use taffrail::{Durability, Log, Record, TopicConfig};

use crate::cluster::{self, ProducerNode};
use crate::data::{RecordSource, batch_bytes};
use crate::measure::Workload;
use crate::producer::{RECORD_BYTES, TOPIC};

/// The number of records in a pipelined batch. That many fit in a producer's default batch.
const BATCH_RECORDS: usize = 15;

/// Writes this many records to the log, and returns the time until all are committed.
pub(crate) type Writer = fn(&Log, &mut RecordSource, usize) -> Duration;

/// Runs `write` on a node of a cluster, or on a standalone log without syncs if `on` is `None`.
pub(crate) fn run(directory: &Path, on: Option<ProducerNode>, write: Writer, records: usize) -> Workload {
    if let Some(on) = on {
        return cluster::with_node(directory, on, move |log, source| write(log, source, records));
    }
    let path = directory.join("log");
    let mut source = RecordSource::new(RECORD_BYTES);
    Box::new(move || {
        let log = Log::open(&path).expect("failed to open the log");
        log.create_topic(TOPIC, TopicConfig::new().durability(Durability::Os)).expect("failed to create the topic");
        let elapsed = write(&log, &mut source, records);
        drop(log);
        std::fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}

pub(crate) fn append_and_wait(log: &Log, source: &mut RecordSource, records: usize) -> Duration {
    let mut appender = log.appender((TOPIC, 0)).open().expect("failed to open the appender");
    let started = Instant::now();
    for _ in 0..records {
        let delivery = appender.append(&[Record::new(source.next_record())]).expect("failed to append a batch");
        delivery.wait().expect("failed to commit a batch");
    }
    started.elapsed()
}

pub(crate) fn append_pipelined(log: &Log, source: &mut RecordSource, records: usize) -> Duration {
    let mut appender = log.appender((TOPIC, 0)).open().expect("failed to open the appender");
    let started = Instant::now();
    let mut last = None;
    for _ in 0..records / BATCH_RECORDS {
        last = Some(appender.append(&next_batch(source)).expect("failed to append a batch"));
    }
    last.expect("there are no batches").wait().expect("failed to commit a batch");
    started.elapsed()
}

pub(crate) fn send_pipelined(log: &Log, source: &mut RecordSource, records: usize) -> Duration {
    // A batch is sent when it is full, and never earlier. The slack is for longer timestamp deltas.
    let batch_size = batch_bytes(RECORD_BYTES, BATCH_RECORDS) + RECORD_BYTES / 2;
    let builder = log.producer().batch_size(batch_size).linger(Duration::from_secs(60));
    let producer = builder.open().expect("failed to open the producer");
    let started = Instant::now();
    for _ in 0..records / BATCH_RECORDS {
        for record in next_batch(source) {
            producer.send(TOPIC, record).expect("failed to send a record");
        }
    }
    producer.flush().expect("failed to flush the producer");
    started.elapsed()
}

fn next_batch(source: &mut RecordSource) -> [Record<'_>; BATCH_RECORDS] {
    let value = source.next_record();
    std::array::from_fn(|_| Record::new(value))
}
