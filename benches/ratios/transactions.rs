//! Transaction workloads, on a [`Log`] with background threads.
//!
//! - Unsynced transactions of 1,000 records are compared with non-transactional sends, both to one partition.
//! - Synced single-record transactions are compared with synced writes to a preallocated file. An extra output line
//!   shows the syncs per transaction, counted on in-memory storage, and the duration as a multiple of one sync.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use taffrail::clock::ManualClock;
use taffrail::config::Durability;
use taffrail::producer::{BufferFullPolicy, TransactionalProducer};
use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::{Log, Record, Timestamp, TopicConfig};

use crate::data::RecordSource;
use crate::measure::Workload;

const TOPIC: &str = "events";
const RECORD_BYTES: usize = 1024;
const RECORDS_PER_TRANSACTION: usize = 1000;
/// The name of the row that is followed by [`sync_summary`].
pub(crate) const SYNCED_ROW: &str = "transaction of 1 record, synced";

/// Creates the topic and opens a transactional producer. `durability` also applies to the internal topics.
fn prepare(log: &Log, durability: Durability) -> TransactionalProducer {
    log.create_topic(TOPIC, TopicConfig::new().durability(durability)).expect("failed to create the topic");
    let producer = log
        .transactional_producer("bench")
        .buffer_full_policy(BufferFullPolicy::Fail)
        .open()
        .expect("failed to open the producer");
    for topic in log.list_internal_topics() {
        let config = log.describe_topic(&topic).expect("failed to describe the topic").config.durability(durability);
        log.set_topic_config(&topic, config).expect("failed to configure the topic");
    }
    producer
}

/// Commits transactions of 1,000 records each.
pub(crate) fn transactions(directory: &Path, count: usize) -> Workload {
    let path = directory.join("log");
    let mut source = RecordSource::new(RECORD_BYTES);
    Box::new(move || {
        let log = Log::open(&path).expect("failed to open the log");
        let mut producer = prepare(&log, Durability::Os);
        let started = Instant::now();
        for _ in 0..count {
            let transaction = producer.begin().expect("failed to begin a transaction");
            for _ in 0..RECORDS_PER_TRANSACTION {
                let _delivery =
                    transaction.send(TOPIC, Record::new(source.next_record())).expect("failed to send a record");
            }
            transaction.commit().expect("failed to commit the transaction");
        }
        let elapsed = started.elapsed();
        drop((producer, log));
        std::fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}

/// Sends the same records without transactions.
pub(crate) fn plain(directory: &Path, count: usize) -> Workload {
    let path = directory.join("log");
    let mut source = RecordSource::new(RECORD_BYTES);
    Box::new(move || {
        let log = Log::open(&path).expect("failed to open the log");
        let transactional_producer = prepare(&log, Durability::Os);
        drop(transactional_producer);
        let producer = log.producer().open().expect("failed to open the producer");
        let started = Instant::now();
        for _ in 0..count {
            for _ in 0..RECORDS_PER_TRANSACTION {
                let _delivery =
                    producer.send(TOPIC, Record::new(source.next_record())).expect("failed to send a record");
            }
            producer.flush().expect("failed to flush the producer");
        }
        let elapsed = started.elapsed();
        drop((producer, log));
        std::fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}

/// Commits single-record transactions with `Durability::Sync` on all topics.
pub(crate) fn synced(directory: &Path, count: usize) -> Workload {
    let path = directory.join("log");
    let mut source = RecordSource::new(RECORD_BYTES);
    Box::new(move || {
        let log = Log::open(&path).expect("failed to open the log");
        let mut producer = prepare(&log, Durability::Sync);
        let started = Instant::now();
        for _ in 0..count {
            commit_one_record(&mut producer, &mut source);
        }
        let elapsed = started.elapsed();
        drop((producer, log));
        std::fs::remove_dir_all(&path).expect("failed to remove the directory");
        elapsed
    })
}

fn commit_one_record(producer: &mut TransactionalProducer, source: &mut RecordSource) {
    let transaction = producer.begin().expect("failed to begin a transaction");
    let _delivery = transaction.send(TOPIC, Record::new(source.next_record())).expect("failed to send a record");
    transaction.commit().expect("failed to commit the transaction");
}

/// Formats the sync cost of a transaction. `ratio` is the duration of one sync divided by that of one transaction.
pub(crate) fn sync_summary(ratio: f64) -> String {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    let log = Log::builder("/log")
        .storage(storage.shared())
        .clock(clock)
        .background_threads(false)
        .open()
        .expect("failed to open the log");
    let mut producer = prepare(&log, Durability::Sync);
    let mut source = RecordSource::new(RECORD_BYTES);
    let count = 16;
    commit_one_record(&mut producer, &mut source);
    storage.record_history();
    for _ in 0..count {
        commit_one_record(&mut producer, &mut source);
    }
    let syncs = storage.history().iter().filter(|operation| operation.kind == OperationKind::Sync).count();
    let syncs_per_txn = syncs as f64 / f64::from(count);
    format!("    {syncs_per_txn:.1} syncs per transaction, {:.1} times the duration of one sync", 1.0 / ratio)
}
