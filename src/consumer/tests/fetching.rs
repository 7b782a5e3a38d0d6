//! Tests round-robin fetching, per-partition errors and isolation levels.

use std::sync::Arc;
use std::time::Duration;

use super::{Fixture, append_transactional, drain, end_transaction, insert_topic, is_out_of_range, offsets, poll_once};
use crate::config::{Durability, PartitionConfig};
use crate::consumer::fetcher::{FetchOptions, FetchOutcome, Fetcher};
use crate::consumer::{OffsetResetPolicy, PartitionSelector};
use crate::error::Error;
use crate::node::Topics;
use crate::partition::Partition;
use crate::record::builder::{BatchBuilder, Record};
use crate::record::control::TransactionResult;
use crate::types::{IsolationLevel, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// Returns the topic and partition index from a result of `poll_once`.
fn partition_of(records: Option<(String, u32, Vec<u64>)>) -> (String, u32) {
    let (topic, partition, _) = records.unwrap();
    (topic, partition)
}

#[test]
fn busy_partition_does_not_starve_others() {
    let fixture = Fixture::new();
    fixture.ensure_topic("busy", 1, 1);
    fixture.ensure_topic("quiet", 2, 1);
    let mut reader = fixture.reader().topics(["busy", "quiet"]).max_bytes(1).open().unwrap();
    fixture.append("busy", 0, 1);
    fixture.append("busy", 0, 1);
    fixture.append("quiet", 0, 1);
    let mut order = Vec::new();
    for _ in 0..4 {
        order.push(partition_of(poll_once(&mut reader).unwrap()).0);
        fixture.append("busy", 0, 1);
    }
    assert_eq!(order, ["busy", "quiet", "busy", "busy"]);
}

#[test]
fn fetches_in_round_robin_order() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 3);
    for partition in 0..3 {
        (0..3).for_each(|_| fixture.append("t", partition, 2));
    }
    let mut reader = fixture.reader().topics(["t"]).max_bytes(1).open().unwrap();
    let order: Vec<_> = (0..9).map(|_| partition_of(poll_once(&mut reader).unwrap()).1).collect();
    assert_eq!(order, [0, 1, 2, 0, 1, 2, 0, 1, 2]);
}

#[test]
fn partition_error_repeats_without_blocking_others() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 3);
    for partition in 0..3 {
        (0..3).for_each(|_| fixture.append("t", partition, 1));
    }
    let mut reader = fixture.reader().topics(["t"]).max_bytes(1).open().unwrap();
    reader.seek("t", 1, Offset(40)).unwrap();
    for _ in 0..2 {
        assert_eq!(partition_of(poll_once(&mut reader).unwrap()).1, 0);
        assert!(is_out_of_range(&poll_once(&mut reader).unwrap_err(), 40, 0, 3));
        assert_eq!(partition_of(poll_once(&mut reader).unwrap()).1, 2);
    }
    reader.seek("t", 1, Offset(2)).unwrap();
    assert_eq!(offsets(&drain(&mut reader), "t", 1), [2]);
}

#[test]
fn applies_offset_reset_policy() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    (0..20).for_each(|_| fixture.append("t", 0, 1));
    fixture.partition("t", 0).advance_log_start_offset(Offset(10)).unwrap();
    for (policy, expected) in
        [(OffsetResetPolicy::Earliest, (10..20).collect()), (OffsetResetPolicy::Latest, Vec::new())]
    {
        let mut reader = fixture.reader().topics(["t"]).offset_reset_policy(policy).open().unwrap();
        reader.seek("t", 0, Offset(4)).unwrap();
        assert_eq!(offsets(&drain(&mut reader), "t", 0), expected, "{policy:?}");
        assert_eq!(reader.position("t", 0).unwrap().offset, Offset(20));
    }
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    reader.seek("t", 0, Offset(4)).unwrap();
    for _ in 0..2 {
        assert!(is_out_of_range(&poll_once(&mut reader).unwrap_err(), 4, 10, 20));
    }
}

#[test]
fn corrupt_batch_fails_until_skipped_by_seek() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 2);
    (0..3).for_each(|_| fixture.append("t", 0, 2));
    fixture.append("t", 1, 1);
    let path = "data/1/t-0/00000000000000000000.log";
    let size = fixture.storage.contents(path).unwrap().len() as u64;
    fixture.storage.flip_bit(path, size / 2, 3).unwrap();
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    assert_eq!(poll_once(&mut reader).unwrap(), Some(("t".to_owned(), 0, vec![0, 1])));
    assert_eq!(poll_once(&mut reader).unwrap(), Some(("t".to_owned(), 1, vec![0])));
    for _ in 0..2 {
        match poll_once(&mut reader) {
            Err(Error::Corrupt { offsets, .. }) => assert_eq!(offsets, Offset(2)..Offset(4)),
            other => panic!("{other:?}"),
        }
    }
    reader.seek("t", 0, Offset(4)).unwrap();
    assert_eq!(poll_once(&mut reader).unwrap(), Some(("t".to_owned(), 0, vec![4, 5])));
}

#[test]
fn paused_partitions_are_not_fetched() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 2);
    fixture.append("t", 0, 1);
    fixture.append("t", 1, 1);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    reader.pause(("t", 0)).unwrap();
    assert_eq!(drain(&mut reader), [("t".to_owned(), 1, 0)]);
    reader.seek("t", 1, Offset(9)).unwrap();
    reader.pause(PartitionSelector::All).unwrap();
    assert_eq!(drain(&mut reader), []);
    reader.resume(("t", 0)).unwrap();
    assert_eq!(drain(&mut reader), [("t".to_owned(), 0, 0)]);
}

#[test]
fn skips_aborted_records_within_one_poll() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    let partition = fixture.partition("t", 0);
    for producer in 0..20 {
        append_transactional(&partition, producer, 2, Timestamp(1));
        end_transaction(&partition, producer, TransactionResult::Aborted);
    }
    append_transactional(&partition, 20, 2, Timestamp(1));
    end_transaction(&partition, 20, TransactionResult::Committed);
    let mut reader = fixture.reader().topics(["t"]).max_bytes(1).open().unwrap();
    assert_eq!(poll_once(&mut reader).unwrap(), Some(("t".to_owned(), 0, vec![60, 61])));
    assert_eq!(poll_once(&mut reader).unwrap(), None);
    assert_eq!(reader.position("t", 0).unwrap().offset, Offset(63));

    let uncommitted_reader = fixture.reader().topics(["t"]).isolation_level(IsolationLevel::ReadUncommitted).open();
    assert_eq!(drain(&mut uncommitted_reader.unwrap()).len(), 42);
}

#[test]
fn expired_poll_returns_the_record_after_large_aborted_transactions() {
    let fixture = Fixture::new();
    let builder = Partition::builder("data/t-0").storage(fixture.storage.shared());
    let partition = builder.config(PartitionConfig::new().durability(Durability::Os)).open().unwrap();
    let mut topics = Topics::new();
    insert_topic(&mut topics, "t", 1, vec![partition.clone()]);
    fixture.node.local_topics().publish(topics);
    for producer in 0..3 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&"x".repeat(300_000))).unwrap();
        batch.producer(ProducerId(producer), ProducerEpoch(0), Sequence(0));
        batch.transactional(true);
        let _ = partition.append(&mut batch).unwrap();
        end_transaction(&partition, producer, TransactionResult::Aborted);
    }
    fixture.append("t", 0, 1);
    let records = fixture.reader().topics(["t"]).open().unwrap().poll(Duration::ZERO).unwrap();
    assert_eq!(records.iter().map(|record| record.offset()).collect::<Vec<_>>(), [Offset(6)]);
}

#[test]
fn expired_poll_continues_after_an_offset_reset() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    fixture.append("t", 0, 1);
    let mut reader = fixture.reader().topics(["t"]).offset_reset_policy(OffsetResetPolicy::Earliest).open().unwrap();
    reader.seek("t", 0, Offset(9)).unwrap();
    assert_eq!(reader.poll(Duration::ZERO).unwrap().next_offset(), Offset(1));
}

#[test]
fn skipping_ends_while_aborted_records_keep_arriving() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    let partition = fixture.partition("t", 0);
    let mut fetcher = Fetcher::new(Arc::clone(&fixture.node), FetchOptions { max_bytes: 1, ..FetchOptions::default() });
    fetcher.assignment_mut().assign_topic(&fixture.node.local_topics().get("t").unwrap());
    let first_idle = (0..10).position(|producer| {
        append_transactional(&partition, producer, 1, Timestamp(1));
        end_transaction(&partition, producer, TransactionResult::Aborted);
        matches!(fetcher.fetch(), Ok(FetchOutcome::Idle))
    });
    assert_eq!(first_idle, Some(2));
}

#[test]
fn read_committed_stops_at_open_transaction() {
    let fixture = Fixture::new();
    fixture.ensure_topic("t", 1, 1);
    let partition = fixture.partition("t", 0);
    fixture.append("t", 0, 1);
    append_transactional(&partition, 1, 2, Timestamp(1));
    fixture.append("t", 0, 1);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    assert_eq!(offsets(&drain(&mut reader), "t", 0), [0]);
    end_transaction(&partition, 1, TransactionResult::Committed);
    assert_eq!(offsets(&drain(&mut reader), "t", 0), [1, 2, 3]);
}
