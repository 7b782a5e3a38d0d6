//! Tests of batching: batch boundaries, flush triggers and delivery results.

use std::time::Duration;

use super::{Fixture, HOUR, START, records_per_batch, unsynced_config};
use crate::clock::MonotonicTime;
use crate::config::TimestampType;
use crate::node::ScheduledTask;
use crate::partition::ReadOptions;
use crate::random::Random;
use crate::record::builder::Record;
use crate::types::{Acks, Offset, Timestamp};

const MS: Duration = Duration::from_millis(1);

#[test]
fn wait_appends_batch_without_tick() {
    let fixture = Fixture::new(1, &crate::config::PartitionConfig::new());
    let producer = fixture.lingering_producer();
    let first = producer.send("orders", Record::new("a")).unwrap();
    let second = producer.send("orders", Record::new("b")).unwrap();
    assert!(first.try_wait().is_none() && fixture.record_counts() == [0], "try_wait should not append");
    let metadata = second.wait().unwrap();
    assert_eq!((metadata.partition, metadata.offset, metadata.timestamp), (0, Offset(1), START));
    assert_eq!(fixture.partition(0).synced_offset(), Offset(2), "the batch should be synced");
    assert_eq!(first.try_wait().unwrap().unwrap().offset, Offset(0));
    assert_eq!(fixture.values(0), ["a", "b"]);
}

#[test]
fn only_acks_all_waits_for_sync() {
    let fixture = Fixture::new(1, &crate::config::PartitionConfig::new());
    for acks in [Acks::Leader, Acks::None, Acks::All] {
        let producer = fixture.builder().acks(acks).open().unwrap();
        let delivery = producer.send("orders", Record::new("a")).unwrap();
        fixture.node.scheduler().tick();
        assert_eq!(delivery.try_wait().is_some(), acks != Acks::All, "{acks:?}");
        let synced = fixture.partition(0).synced_offset();
        delivery.wait().unwrap();
        assert_eq!(fixture.partition(0).synced_offset() > synced, acks == Acks::All, "{acks:?}");
    }
}

#[test]
fn zero_linger_appends_on_next_tick() {
    let fixture = Fixture::unsynced(2);
    let producer = fixture.producer();
    let deliveries = [0, 1, 1].map(|partition| producer.send("orders", Record::new("a").partition(partition)));
    assert_eq!(fixture.record_counts(), [0, 0]);
    fixture.node.scheduler().tick();
    assert_eq!(fixture.record_counts(), [1, 2]);
    assert!(deliveries.iter().flatten().all(|delivery| matches!(delivery.try_wait(), Some(Ok(_)))));
}

#[test]
fn batch_is_appended_when_linger_expires() {
    let fixture = Fixture::unsynced(2);
    let producer = fixture.builder().linger(5 * MS).open().unwrap();
    let send = |partition| producer.send("orders", Record::new("a").partition(partition)).unwrap();
    send(0);
    fixture.clock.advance(3 * MS);
    send(0);
    send(1);
    fixture.clock.advance(MS);
    fixture.node.scheduler().tick();
    assert_eq!(fixture.record_counts(), [0, 0]);
    fixture.clock.advance(MS);
    fixture.node.scheduler().tick();
    assert_eq!(fixture.record_counts(), [2, 0], "only the batch opened 5 ms ago should be appended");
    fixture.clock.advance(3 * MS);
    fixture.node.scheduler().tick();
    assert_eq!(fixture.record_counts(), [2, 1]);
}

/// The scheduler is woken only when the deadline moves earlier, not for every record.
#[test]
fn deadline_tracks_oldest_batch() {
    let fixture = Fixture::unsynced(2);
    let producer = fixture.builder().linger(5 * MS).open().unwrap();
    let accumulator = &producer.accumulator;
    let queue = |partition| {
        let route = producer.metadata.route("orders").unwrap();
        std::sync::Arc::clone(route.queue(partition).unwrap())
    };
    assert_eq!(accumulator.deadline(), None);
    let (first, is_earlier) = accumulator.linger_queue.insert(fixture.node.clock().monotonic(), &queue(0)).unwrap();
    assert!(is_earlier);
    fixture.clock.advance(MS);
    let (second, is_earlier) = accumulator.linger_queue.insert(fixture.node.clock().monotonic(), &queue(1)).unwrap();
    assert!(!is_earlier && accumulator.deadline() == Some(MonotonicTime(5_000_000)));
    accumulator.linger_queue.remove(first);
    assert_eq!(accumulator.deadline(), Some(MonotonicTime(5_000_000)), "the deadline may be early, but never late");
    accumulator.run(fixture.node.clock().now());
    assert_eq!(accumulator.deadline(), Some(MonotonicTime(6_000_000)));
    accumulator.linger_queue.remove(second);
    accumulator.run(fixture.node.clock().now());
    assert_eq!(accumulator.deadline(), None);
}

#[test]
fn send_appends_full_batch() {
    let fixture = Fixture::unsynced(1);
    let producer = fixture.builder().batch_size(400).linger(HOUR).open().unwrap();
    let value = "v".repeat(100);
    let deliveries: Vec<_> = (0..10).map(|_| producer.send("orders", Record::new(&value)).unwrap()).collect();
    assert_eq!(fixture.record_counts(), [9], "the tenth record should still be in an open batch");
    assert_eq!(records_per_batch(fixture.partition(0)), [3, 3, 3]);
    assert!(deliveries.iter().enumerate().all(|(index, delivery)| delivery.try_wait().is_some() == (index < 9)));
}

#[test]
fn batch_size_limit_is_exact() {
    let value = "v".repeat(100);
    let three_records = {
        let mut builder = crate::record::builder::BatchBuilder::new();
        (0..3).for_each(|_| builder.push(&Record::new(&value)).unwrap());
        builder.size_bytes()
    };
    for (bytes, sizes) in
        [(three_records - 1, vec![2, 2, 2]), (three_records, vec![3, 3]), (three_records + 1, vec![3, 3])]
    {
        let fixture = Fixture::unsynced(1);
        let producer = fixture.builder().batch_size(bytes).linger(HOUR).open().unwrap();
        (0..6).for_each(|_| drop(producer.send("orders", Record::new(&value)).unwrap()));
        if bytes == three_records {
            assert_eq!(fixture.record_counts(), [6], "a full batch should be appended immediately");
        }
        producer.flush().unwrap();
        assert_eq!(records_per_batch(fixture.partition(0)), sizes, "{bytes}");
    }
}

#[test]
fn oversized_record_gets_own_batch_in_order() {
    let fixture = Fixture::unsynced(1);
    let producer = fixture.builder().batch_size(200).linger(HOUR).open().unwrap();
    let large = "L".repeat(1000);
    for value in ["a", "b", large.as_str(), "c"] {
        producer.send("orders", Record::new(value)).unwrap();
    }
    assert_eq!(records_per_batch(fixture.partition(0)), [2, 1]);
    producer.flush().unwrap();
    assert_eq!(fixture.values(0), ["a", "b", &large, "c"]);
    assert_eq!(producer.accumulator.memory_used(), 0);
}

#[test]
fn deliveries_return_partition_and_offset() {
    let fixture = Fixture::unsynced(4);
    let producer = fixture.builder().batch_size(1000).linger(3 * MS).open().unwrap();
    let mut random = Random::seeded(11);
    let mut sent = Vec::new();
    for count in 0..2000 {
        let size = usize::try_from(random.below(400)).unwrap();
        let value = format!("{count} {}", "v".repeat(size));
        let key = format!("key {}", random.below(20));
        let record = Record::new(&value).key(&key);
        sent.push((key.clone(), value.clone(), producer.send("orders", record).unwrap()));
        if random.one_in(10) {
            fixture.clock.advance(MS);
            fixture.node.scheduler().tick();
        }
    }
    producer.flush().unwrap();
    let partitions: Vec<_> = (0..4).map(|partition| fixture.records(partition)).collect();
    assert_eq!(partitions.iter().map(Vec::len).sum::<usize>(), 2000);
    for (key, value, delivery) in sent {
        let metadata = delivery.try_wait().unwrap().unwrap();
        let index = usize::try_from(metadata.offset.0).unwrap();
        assert_eq!(partitions[metadata.partition as usize][index], (key, value));
    }
}

#[test]
fn timestamp_defaults_to_send_time() {
    let fixture = Fixture::unsynced(1);
    let producer = fixture.lingering_producer();
    let mut deliveries = Vec::new();
    for timestamp in [None, Some(Timestamp(5)), None] {
        let record = Record::new("a");
        let record = timestamp.map_or(record.clone(), |timestamp| record.timestamp(timestamp));
        deliveries.push(producer.send("orders", &record).unwrap());
        fixture.clock.advance(MS);
    }
    producer.flush().unwrap();
    let expected = [START, Timestamp(5), Timestamp(START.0 + 2)];
    let timestamps: Vec<_> = deliveries.into_iter().map(|delivery| delivery.wait().unwrap().timestamp).collect();
    assert_eq!(timestamps, expected);
    let fetched = fixture.partition(0).try_read(Offset::ZERO, ReadOptions::default()).unwrap();
    assert!(fetched.iter().map(|record| record.timestamp()).eq(expected.map(Some)));
}

#[test]
fn delivery_returns_log_append_time() {
    let fixture = Fixture::new(1, &unsynced_config().timestamp_type(TimestampType::LogAppendTime));
    let producer = fixture.lingering_producer();
    let delivery = producer.send("orders", Record::new("a").timestamp(Timestamp(5))).unwrap();
    fixture.clock.advance(HOUR);
    assert_eq!(delivery.wait().unwrap().timestamp, Timestamp(START.0 + 3_600_000));
}

#[cfg(feature = "lz4")]
#[test]
fn falls_back_to_uncompressed_if_compressed_batch_is_too_large() {
    use crate::types::Compression;

    let mut random = Random::seeded(5);
    let noise: Vec<u8> = (0..900).map(|_| u8::try_from(random.below(256)).unwrap()).collect();
    let size = Record::new(&noise).batch_size_bytes();
    let limit = u32::try_from(size).unwrap();
    let fixture = Fixture::new(1, &unsynced_config().max_message_bytes(limit));
    let producer = fixture.builder().compression(Compression::Lz4).open().unwrap();
    let text = "v".repeat(5000);
    producer.send("orders", Record::new(&text)).unwrap().wait().unwrap();
    producer.send("orders", Record::new(&noise)).unwrap().wait().unwrap();
    let fetched = fixture.partition(0).try_read(Offset::ZERO, ReadOptions::default()).unwrap();
    let codecs: Vec<_> = fetched.batches().iter().map(|batch| batch.header().compression()).collect();
    assert_eq!(codecs, [Compression::Lz4, Compression::None]);
    assert_eq!(fixture.records(0)[0].1, text);
    let oversized = [noise.as_slice(), b"!"].concat();
    let result = producer.send("orders", Record::new(&oversized));
    assert!(matches!(result, Err(crate::error::Error::BatchTooLarge { .. })), "{result:?}");
}

#[test]
fn keyless_records_are_sticky_and_evenly_spread() {
    let fixture = Fixture::unsynced(8);
    let producer = fixture.builder().batch_size(1000).linger(HOUR).open().unwrap();
    // Eight records fill a batch, and nine exceed `batch_size`.
    let value = "v".repeat(110);
    let mut runs: Vec<(u32, usize)> = Vec::new();
    for _ in 0..4000 {
        let partition = producer.send("orders", Record::new(&value)).unwrap().partition();
        match runs.last_mut() {
            Some((last, length)) if *last == partition => *length += 1,
            _ => runs.push((partition, 1)),
        }
    }
    producer.flush().unwrap();
    runs.pop();
    assert!(runs.iter().all(|(_, length)| *length >= 9), "switched before batch_size bytes were sent: {runs:?}");
    let long_runs = runs.iter().filter(|(_, length)| *length > 18).count();
    assert!(long_runs * 4 < runs.len(), "too many runs exceed twice the batch size: {runs:?}");
    assert!(fixture.record_counts().iter().all(|count| (250..800).contains(count)), "{:?}", fixture.record_counts());
}
