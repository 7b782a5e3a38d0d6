//! Tests of rejected sends, and of how append failures are isolated and reported.

use super::{Fixture, HOUR, unsynced_config};
use crate::config::{CleanupPolicy, PartitionConfig};
use crate::error::{Error, ErrorKind};
use crate::producer::{Delivery, Partitioner, PartitionerContext, Producer};
use crate::record::builder::Record;
use crate::storage::{Fault, OperationKind};
use crate::types::{Acks, Timestamp};

fn send(producer: &Producer, value: &str) -> Delivery {
    producer.send("orders", Record::new(value)).unwrap()
}

#[track_caller]
fn expect_rejected(producer: &Producer, record: &Record<'_>) -> Error {
    let error = producer.send("orders", record).unwrap_err();
    assert_eq!(
        (producer.accumulator.open_batches(), producer.accumulator.memory_used()),
        (0, 0),
        "a rejected record should not leave an open batch"
    );
    error
}

#[derive(Debug)]
struct OutOfRangePartitioner;

impl Partitioner for OutOfRangePartitioner {
    fn partition(&self, context: &PartitionerContext<'_>) -> u32 {
        context.partitions
    }
}

#[test]
fn send_rejects_invalid_records() {
    let minute = std::time::Duration::from_secs(60);
    let fixture =
        Fixture::new(2, &unsynced_config().cleanup_policy(CleanupPolicy::Compact).max_timestamp_after(Some(minute)));
    let producer = fixture.lingering_producer();
    let record = || Record::new("a").key("k");
    assert!(matches!(producer.send("nobody", record()), Err(Error::UnknownTopic { name }) if name == "nobody"));
    let is_unknown_partition = |error| matches!(error, Error::UnknownPartition { partition: 2, partitions: 2, .. });
    assert!(is_unknown_partition(expect_rejected(&producer, &record().partition(2))));
    assert!(is_unknown_partition(expect_rejected(
        &fixture.builder().partitioner(OutOfRangePartitioner).open().unwrap(),
        &record()
    )));
    assert!(matches!(expect_rejected(&producer, &Record::new("a")), Error::NullKey { index: 0 }));
    for time in [-1, super::START.0 + 60_001] {
        let error = expect_rejected(&producer, &record().timestamp(Timestamp(time)));
        assert!(matches!(
            error,
            Error::InvalidTimestamp { timestamp: Timestamp(found), .. } if found == time
        ));
    }
    let _ = producer.send("orders", record().timestamp(Timestamp(super::START.0 + 60_000))).unwrap();
}

#[test]
fn record_size_limit_is_exact() {
    let value = "v".repeat(500);
    let size = Record::new(&value).batch_size_bytes();
    let limit = u32::try_from(size).unwrap();
    let fixture = Fixture::new(1, &unsynced_config().max_message_bytes(limit));
    let mut producer = fixture.lingering_producer();
    send(&producer, &value).wait().unwrap();
    let oversized = format!("{value}v");
    let error = expect_rejected(&producer, &Record::new(&oversized));
    assert!(matches!(error, Error::BatchTooLarge { size: found, limit } if limit == size && found == size + 1));
    for _ in 0..20 {
        let _ = send(&producer, "v");
        let _ = send(&producer, &value);
    }
    producer.flush().unwrap();
}

#[test]
fn write_failure_affects_only_its_batch() {
    let fixture = Fixture::unsynced(2);
    let mut producer = fixture.lingering_producer();
    let before = send(&producer, "before");
    producer.flush().unwrap();
    let failed = ["a", "b"].map(|value| producer.send("orders", Record::new(value).partition(0)).unwrap());
    let other_partition = producer.send("orders", Record::new("c").partition(1)).unwrap();
    fixture.storage.fail_when(|operation| {
        (operation.kind == OperationKind::Write && operation.path.ends_with("orders-0/00000000000000000000.log"))
            .then_some(Fault::NoSpace)
    });
    let result = producer.flush();
    let Err(Error::FlushIncomplete { cause }) = &result else { panic!("{result:?}") };
    assert!(matches!(**cause, Error::Io { .. }), "{result:?}");
    fixture.storage.clear_faults();
    producer.flush().expect_err("the records are still lost");
    let after = producer.send("orders", Record::new("d").partition(0)).unwrap();
    assert!(after.wait().is_ok() && other_partition.wait().is_ok() && before.wait().is_ok());
    for delivery in failed {
        assert!(matches!(delivery.try_wait(), Some(Err(Error::Io { .. }))));
        assert!(matches!(delivery.wait(), Err(Error::Io { .. })));
    }
    let mut values = [fixture.values(0), fixture.values(1)].concat();
    values.sort_unstable();
    assert_eq!(values, ["before", "c", "d"]);
    assert_eq!(producer.accumulator.memory_used(), 0);
}

#[test]
fn partly_failed_flush_is_not_retriable() {
    let flushes: [fn(Producer) -> crate::error::Result<()>; 3] =
        [|mut producer| producer.flush(), |mut producer| producer.flush_timeout(HOUR).unwrap(), Producer::close];
    for flush in flushes {
        let fixture = Fixture::unsynced(1);
        let producer = fixture.lingering_producer();
        let _ = send(&producer, "written");
        producer.accumulator.flush_open_batches();
        let failed = send(&producer, "failed");
        fixture.storage.fail_when(|operation| (operation.kind == OperationKind::Write).then_some(Fault::NoSpace));

        let error = flush(producer).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        assert!(error.is_disk_full(), "{error}");
        assert_eq!(failed.wait().unwrap_err().kind(), ErrorKind::Retriable);
        assert_eq!(fixture.values(0), ["written"]);
    }
}

#[test]
fn sync_failure_is_reported_only_with_acks_all() {
    for acks in [Acks::All, Acks::Leader, Acks::None] {
        let fixture = Fixture::new(1, &PartitionConfig::new());
        let mut producer = fixture.builder().acks(acks).linger(HOUR).open().unwrap();
        let delivery = send(&producer, "a");
        fixture.storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
        let result = producer.flush();
        assert_eq!(result.is_err(), acks == Acks::All, "{acks:?}: {result:?}");
        assert_eq!(delivery.try_wait().unwrap().is_err(), acks == Acks::All);
        assert_eq!(delivery.wait().is_err(), acks == Acks::All);
    }
}

/// The first sync after an idempotent append also writes the partition's flags, which needs disk space.
#[test]
fn full_disk_after_append_is_not_retriable() {
    let fixture = Fixture::new(1, &PartitionConfig::new());
    let mut producer = fixture.lingering_producer();
    let delivery = send(&producer, "a");
    producer.accumulator.flush_open_batches();
    fixture.storage.fail_when(|operation| (operation.kind == OperationKind::Write).then_some(Fault::NoSpace));
    let error = delivery.wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    assert!(error.is_disk_full(), "{error}");
    let partition = fixture.partition(0);
    for result in [producer.flush(), partition.sync(), partition.sync_to(partition.log_end_offset())] {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        assert!(error.is_disk_full(), "{error}");
    }

    fixture.storage.clear_faults();
    producer.flush().unwrap();
    assert_eq!(fixture.values(0), ["a"]);
}

/// A batch either stays within the decompression limit or is sent uncompressed.
#[cfg(feature = "lz4")]
#[test]
fn batches_respect_decompression_limit() {
    let fixture = Fixture::new(1, &unsynced_config().max_decompressed_bytes(1000).max_message_bytes(3000));
    let mut producer = fixture.builder().compression(crate::types::Compression::Lz4).linger(HOUR).open().unwrap();
    let values = [400, 400, 400, 400, 2900, 400].map(|length| "v".repeat(length));
    let deliveries = values.each_ref().map(|value| send(&producer, value));
    producer.flush().unwrap();
    assert!(deliveries.iter().all(|delivery| matches!(delivery.try_wait(), Some(Ok(_)))));
    assert_eq!(fixture.values(0), values);
    let oversized = "v".repeat(3000);
    let error = expect_rejected(&producer, &Record::new(&oversized));
    assert!(matches!(error, Error::DecompressedSizeExceeded { codec: "lz4", limit: 1000 }), "{error:?}");
    assert_eq!(error.kind(), crate::error::ErrorKind::NonRetriable);
    let pending = send(&producer, "v");
    assert!(
        producer.send("orders", Record::new(&oversized)).is_err() && pending.try_wait().is_none(),
        "a rejected record should not flush the open batch"
    );
}

/// `send` returns the size error, so `flush` must not repeat it.
#[cfg(feature = "gzip")]
#[test]
fn incompressible_oversized_record_is_reported_once() {
    let fixture = Fixture::new(1, &unsynced_config().max_message_bytes(1000));
    let mut producer = fixture.builder().compression(crate::types::Compression::Gzip).linger(HOUR).open().unwrap();
    let before = send(&producer, "before");
    let noise: String =
        (0..4000_u32).map(|n| char::from(33 + (n.wrapping_mul(2_654_435_761) >> 24) as u8 % 90)).collect();
    let error = producer.send("orders", Record::new(&noise)).unwrap_err();
    assert!(matches!(error, Error::BatchTooLarge { limit: 1000, .. }), "{error:?}");
    producer.flush().unwrap();
    send(&producer, &"v".repeat(4000)).wait().unwrap();
    before.wait().unwrap();
    assert_eq!(producer.accumulator.memory_used(), 0);
}

#[test]
fn appends_before_a_reopen_are_not_tracked_without_acks_all() {
    for acks in [Acks::Leader, Acks::None] {
        let fixture = Fixture::unsynced(1);
        let mut producer = fixture.builder().acks(acks).open().unwrap();
        for _ in 0..3 {
            send(&producer, "a").wait().unwrap();
            fixture.partition(0).reopen().unwrap();
        }
        producer.flush().unwrap();
        assert_eq!(producer.metadata.queues()[0].sender.as_standalone().unwrap().stale_ticket_count(), 0);
    }
}
