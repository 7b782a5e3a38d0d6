//! Tests how far a poll skips over aborted records.

use std::sync::Arc;
use std::time::Duration;

use super::{Fixture, append_transactional, end_transaction, insert_topic};
use crate::config::{Durability, PartitionConfig};
use crate::consumer::fetcher::{FetchOptions, FetchOutcome, Fetcher};
use crate::directory::local_topics::Topics;
use crate::partition::Partition;
use crate::record::builder::{BatchBuilder, Record};
use crate::record::control::TransactionResult;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

#[test]
fn zero_timeout_poll_skips_large_aborted_transactions() {
    let fixture = Fixture::new();
    let builder = Partition::builder("data/t-0").storage(fixture.storage.shared());
    let partition = builder.config(PartitionConfig::new().durability(Durability::Os)).open().unwrap();
    let mut topics = Topics::new();
    insert_topic(&mut topics, "t", 1, vec![partition.clone()]);
    fixture.node.local_topics().publish(topics);
    for producer in 0..3 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&"x".repeat(300_000))).unwrap();
        batch.set_producer(ProducerId(producer), ProducerEpoch(0), Sequence(0));
        batch.set_transactional(true);
        let _ = partition.append(&mut batch).unwrap();
        end_transaction(&partition, producer, TransactionResult::Aborted);
    }
    fixture.append("t", 0, 1);
    let records = fixture.reader().topics(["t"]).open().unwrap().poll(Duration::ZERO).unwrap();
    assert_eq!(records.iter().map(|record| record.offset()).collect::<Vec<_>>(), [Offset(6)]);
}

#[test]
fn skipping_ends_while_aborted_records_keep_arriving() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    let partition = fixture.partition("t", 0);
    let mut fetcher =
        Fetcher::new(Arc::clone(&fixture.node), FetchOptions { max_bytes: 1, ..FetchOptions::for_reader() });
    fetcher.assignment_mut().assign_topic(&fixture.node.local_topics().get("t").unwrap());
    let first_idle = (0..10).position(|producer| {
        append_transactional(&partition, producer, 1, Timestamp(1));
        end_transaction(&partition, producer, TransactionResult::Aborted);
        matches!(fetcher.fetch(None), Ok(FetchOutcome::Idle))
    });
    // Each fetch skips one offset. The first fetch sees a high watermark of 2, which becomes the skip limit. The
    // fetches at offsets 0 and 1 therefore return `Retry`, and the third returns `Idle`.
    assert_eq!(first_idle, Some(2));
}
