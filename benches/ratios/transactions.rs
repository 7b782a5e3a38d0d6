//! Transaction workloads, on a [`Log`] with background threads.
//!
//! - Unsynced transactions of 1,000 records are compared with non-transactional sends, both to one partition.
//! - Synced single-record transactions are compared with synced writes to a preallocated file. An extra output line
//!   shows the syncs per transaction, counted on in-memory storage, and the duration as a multiple of one sync.

use std::convert::identity;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::{Nodes, TOPIC};
use taffrail::clock::ManualClock;
use taffrail::config::Durability;
use taffrail::producer::{BufferFullPolicy, TransactionalProducer};
use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::{Log, Record, Timestamp, TopicConfig};

use crate::data::{RECORD_BYTES, RecordSource};
use crate::producer::send_and_flush;

/// The name of the row that is followed by [`sync_summary`].
pub(crate) const SYNCED_ROW: &str = "transaction of 1 record, synced";

/// Creates the topic and opens a transactional producer. `durability` also applies to the internal topics.
fn prepare(log: &Log, durability: Durability) -> Result<TransactionalProducer> {
    log.create_topic(TOPIC, TopicConfig::new().durability(durability))?;
    let producer = log.transactional_producer("bench").buffer_full_policy(BufferFullPolicy::Fail).open()?;
    for topic in log.list_internal_topics()? {
        let config = log.describe_topic(&topic)?.config.durability(durability);
        log.set_topic_config(&topic, config)?;
    }
    Ok(producer)
}

/// Commits `count` transactions of `records` records each.
pub(crate) fn commits(durability: Durability, count: usize, records: usize) -> Result<Duration> {
    let nodes = Nodes::start(1, identity)?;
    let mut producer = prepare(&nodes.logs[0], durability)?;
    time_commits(&mut producer, count, records)
}

fn time_commits(producer: &mut TransactionalProducer, count: usize, records: usize) -> Result<Duration> {
    let mut source = RecordSource::new(RECORD_BYTES);
    let started = Instant::now();
    for _ in 0..count {
        let transaction = producer.begin()?;
        for _ in 0..records {
            transaction.send(TOPIC, Record::new(source.next_record()))?;
        }
        transaction.commit()?;
    }
    Ok(started.elapsed())
}

/// Sends the same records without transactions.
pub(crate) fn plain(count: usize, records: usize) -> Result<Duration> {
    let nodes = Nodes::start(1, identity)?;
    drop(prepare(&nodes.logs[0], Durability::Os)?);
    let producer = nodes.logs[0].producer().open()?;
    let mut source = RecordSource::new(RECORD_BYTES);
    (0..count).map(|_| send_and_flush(&producer, &mut source, records)).sum()
}

/// Formats the sync cost of a transaction. `ratio` is the duration of one sync divided by that of one transaction.
pub(crate) fn sync_summary(ratio: f64) -> Result<String> {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    let log = Log::builder("/log").storage(storage.shared()).clock(clock).background_threads(false).open()?;
    let mut producer = prepare(&log, Durability::Sync)?;
    let count = 16;
    time_commits(&mut producer, 1, 1)?;
    storage.record_history();
    time_commits(&mut producer, count, 1)?;
    let syncs = storage.history().iter().filter(|operation| operation.kind == OperationKind::Sync).count();
    let syncs_per_txn = syncs as f64 / count as f64;
    Ok(format!("    {syncs_per_txn:.1} syncs per transaction, {:.1} times the duration of one sync", 1.0 / ratio))
}
