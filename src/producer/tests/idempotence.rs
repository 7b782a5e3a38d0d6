//! Tests of sequence numbering. No failure may duplicate, reorder or silently lose records.

use super::{Fixture, HOUR, read_all, unsynced_config};
use crate::config::PartitionConfig;
use crate::error::Error;
use crate::partition::{Partition, ReadOptions, TruncateMode};
use crate::producer::Producer;
use crate::record::builder::{BatchBuilder, Record};
use crate::storage::{Fault, OperationKind};
use crate::types::{Acks, Offset, ProducerEpoch, ProducerId, Sequence};

/// Returns the producer id, base sequence and record count of each batch.
fn batch_sequences(partition: &Partition) -> Vec<(Option<i64>, Option<i32>, u32)> {
    let fetched = partition.try_read(partition.log_start_offset(), ReadOptions::default()).unwrap();
    let summarize = |batch: crate::record::batches::Batch<'_>| {
        let header = batch.header();
        (header.producer_id().map(|id| id.0), header.base_sequence().map(|sequence| sequence.0), header.record_count())
    };
    fetched.batches().iter().map(summarize).collect()
}

/// Sends and flushes one batch.
fn send_batch(producer: &Producer, records: u32, value: &str) -> Result<(), Error> {
    let mut producer = producer.clone();
    for _ in 0..records {
        let _ = producer.send("orders", Record::new(value).partition(0))?;
    }
    producer.flush()
}

#[test]
fn sequences_are_per_producer_and_partition() {
    let fixture = Fixture::unsynced(2);
    let first = fixture.lingering_producer();
    let second = fixture.lingering_producer();
    let plain = fixture.builder().idempotent(false).linger(HOUR).open().unwrap();
    send_batch(&first, 2, "a").unwrap();
    send_batch(&second, 1, "b").unwrap();
    send_batch(&plain, 1, "c").unwrap();
    send_batch(&first, 3, "a").unwrap();
    first.send("orders", Record::new("d").partition(1)).unwrap().wait().unwrap();
    let ids = [first.context.producer_id, second.context.producer_id].map(|id| id.map(|id| id.0));
    assert!(ids[0] < ids[1] && ids[0].is_some() && plain.context.producer_id.is_none());
    assert_eq!(
        batch_sequences(fixture.partition(0)),
        [(ids[0], Some(0), 2), (ids[1], Some(0), 1), (None, None, 1), (ids[0], Some(2), 3)]
    );
    assert_eq!(
        batch_sequences(fixture.partition(1)),
        [(ids[0], Some(0), 1)],
        "each partition should start at sequence 0"
    );
}

#[test]
fn idempotence_works_with_any_acks() {
    for acks in [Acks::Leader, Acks::None] {
        let fixture = Fixture::unsynced(1);
        let producer = fixture.builder().acks(acks).linger(HOUR).open().unwrap();
        send_batch(&producer, 1, "a").unwrap();
        assert_eq!(batch_sequences(fixture.partition(0)), [(producer.context.producer_id.map(|id| id.0), Some(0), 1)]);
    }
}

#[test]
fn failed_write_leaves_no_sequence_gap() {
    let fixture = Fixture::unsynced(1);
    let producer = fixture.lingering_producer();
    send_batch(&producer, 1, "a").unwrap();
    fixture.storage.set_disk_full();
    let result = send_batch(&producer, 2, &"b".repeat(5_000));
    let Err(Error::FlushIncomplete { cause }) = &result else { panic!("{result:?}") };
    assert!(matches!(**cause, Error::Io { .. }), "{cause}");
    fixture.storage.clear_disk_full();
    send_batch(&producer, 3, "c").unwrap();
    let id = producer.context.producer_id.map(|id| id.0);
    assert_eq!(batch_sequences(fixture.partition(0)), [(id, Some(0), 1), (id, Some(1), 3)]);
}

fn values(partition: &Partition) -> Vec<String> {
    read_all(partition).into_iter().map(|(_, value)| value).collect()
}

/// The write and its rollback both fail, so the result is unknown until the partition is reopened.
#[test]
fn lost_in_doubt_batch_does_not_block_later_batches() {
    let fixture = Fixture::unsynced(1);
    let producer = fixture.lingering_producer();
    send_batch(&producer, 1, "a").unwrap();
    let partition = fixture.partition(0);
    fixture.storage.fail_when(|operation| {
        matches!(operation.kind, OperationKind::Write | OperationKind::Truncate).then_some(Fault::Io)
    });
    let result = send_batch(&producer, 1, "b");
    assert!(matches!(result, Err(Error::Poisoned { .. })), "{result:?}");
    fixture.storage.clear_faults();
    assert!(
        matches!(send_batch(&producer, 3, "x"), Err(Error::Poisoned { .. })),
        "sends should fail until the partition is reopened"
    );
    partition.reopen().unwrap();
    send_batch(&producer, 1, "c").unwrap();
    send_batch(&producer, 1, "d").unwrap();
    assert_eq!(values(partition), ["a", "c", "d"]);
}

/// The sync fails, so the result is unknown, but the batch survives the reopen.
#[test]
fn sequence_of_surviving_in_doubt_batch_is_not_reused() {
    let fixture = Fixture::new(1, &PartitionConfig::new());
    let producer = fixture.lingering_producer();
    send_batch(&producer, 1, "a").unwrap();
    let partition = fixture.partition(0);
    fixture.storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
    let result = send_batch(&producer, 1, "b");
    assert!(matches!(result, Err(Error::Poisoned { .. })), "{result:?}");
    fixture.storage.clear_faults();
    partition.reopen().unwrap();
    send_batch(&producer, 1, "c").unwrap();
    assert_eq!(values(partition), ["a", "b", "c"]);
    let id = producer.context.producer_id.map(|id| id.0);
    assert_eq!(batch_sequences(partition), [(id, Some(0), 1), (id, Some(1), 1), (id, Some(2), 1)]);
}

/// The truncation removes this producer's latest batches, so its next sequence number would leave a gap.
#[test]
fn switches_producer_id_after_truncation() {
    let fixture = Fixture::new(1, &PartitionConfig::new());
    let producer = fixture.lingering_producer();
    send_batch(&producer, 1, "a").unwrap();
    for value in ["b", "c"] {
        let _ = producer.send("orders", Record::new(value)).unwrap();
        producer.accumulator.flush_open_batches();
    }
    let partition = fixture.partition(0);
    partition.truncate_to(Offset(1), TruncateMode::Force).unwrap();
    let old_id = producer.context.producer_id.map(|id| id.0);
    let result = send_batch(&producer, 2, "d");
    let Err(Error::DeliveryUnknown { cause, .. }) = result else {
        panic!("flush should report the truncated batches: {result:?}")
    };
    assert!(matches!(*cause, Error::LogChanged { .. }), "{cause}");
    send_batch(&producer, 1, "e").unwrap();
    let batches = batch_sequences(partition);
    let new_id = batches[1].0;
    assert!(new_id > old_id, "{batches:?}");
    assert_eq!(batches, [(old_id, Some(0), 1), (new_id, Some(0), 2), (new_id, Some(2), 1)]);
    assert_eq!(values(partition), ["a", "d", "d", "e"]);
}

/// A partition copied from another log can contain producer ids that this log has yet to allocate.
#[test]
fn skips_producer_ids_already_in_partition() {
    let fixture = Fixture::unsynced(1);
    for id in 0..3 {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("theirs")).unwrap();
        batch.set_producer(ProducerId(id), ProducerEpoch(4), Sequence(0));
        batch.set_transactional(id == 2);
        fixture.partition(0).append(&mut batch).unwrap().wait().unwrap();
    }
    let producer = fixture.lingering_producer();
    assert!(producer.context.producer_id < Some(ProducerId(3)), "the test requires a colliding producer id");
    send_batch(&producer, 1, "ours").unwrap();
    send_batch(&producer, 1, "ours").unwrap();
    let fetched = fixture
        .partition(0)
        .try_read(Offset(3), ReadOptions::default().isolation_level(crate::types::IsolationLevel::ReadUncommitted));
    let fetched = fetched.unwrap();
    let headers: Vec<_> = fetched.batches().iter().map(|batch| *batch.header()).collect();
    assert_eq!(headers.len(), 2);
    assert!(headers[0].producer_id() >= Some(ProducerId(3)) && headers[1].producer_id() == headers[0].producer_id());
    assert_eq!(
        headers.iter().map(crate::record::header::BatchHeader::base_sequence).collect::<Vec<_>>(),
        [Some(Sequence(0)), Some(Sequence(1))]
    );
}

#[test]
fn recreated_topic_restarts_sequences() {
    let mut fixture = Fixture::unsynced(1);
    let producer = fixture.lingering_producer();
    send_batch(&producer, 2, "old").unwrap();
    fixture.create_topic("orders", 2, 1, &unsynced_config());
    send_batch(&producer, 1, "new").unwrap();
    assert_eq!(batch_sequences(fixture.partition(0)), [(producer.context.producer_id.map(|id| id.0), Some(0), 1)]);
}
