//! Tests batch boundaries, flush triggers and delivery results.
//!
//! `Fixture::unsynced(mode, n)` creates the topic `orders` with `n` partitions and `Durability::Os`.

use std::time::Duration;

use fastrand::Rng;
use taffrail::config::TimestampType;
use taffrail::{Acks, Offset, ReadOptions, Record, Timestamp};

use super::fixture::{Fixture, HOUR, batch_size, records_per_batch, synced_config, unsynced_config};
use crate::support::clients::{Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    waiting_for_a_delivery_appends_its_batch_immediately,
    zero_linger_appends_on_next_tick,
    batch_is_appended_when_linger_expires,
    send_appends_full_batch,
    batch_size_limit_is_exact,
    deliveries_return_partition_and_offset,
    timestamp_defaults_to_send_time,
    delivery_returns_log_append_time,
    #[cfg(feature = "lz4")]
    falls_back_to_uncompressed_if_compressed_batch_is_too_large,
    keyless_records_are_sticky_and_evenly_spread,
    records_are_stored_once_and_in_order_with_any_acks
);

const MS: Duration = Duration::from_millis(1);

fn waiting_for_a_delivery_appends_its_batch_immediately(mode: Mode) {
    let fixture = Fixture::new(mode, 1, synced_config());
    let producer = fixture.lingering_producer();
    let start = fixture.now();
    let first = producer.send("orders", Record::new("a")).unwrap();
    let second = producer.send("orders", Record::new("b")).unwrap();
    assert!(first.try_wait().is_none() && fixture.record_counts() == [0], "try_wait should not append");
    let metadata = second.wait().unwrap();
    assert_eq!((metadata.partition, metadata.offset, metadata.timestamp), (0, Offset(1), start));
    assert_eq!(fixture.partition("orders", 0).synced_offset(), Offset(2), "the batch should be synced");
    assert_eq!(first.try_wait().unwrap().unwrap().offset, Offset(0));
    assert_eq!(fixture.values(0), ["a", "b"]);
}

fn zero_linger_appends_on_next_tick(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 2);
    let producer = fixture.builder().open().unwrap();
    let partitions = fixture.partitions("orders");
    let deliveries = [0, 1, 1].map(|partition| producer.send("orders", Record::new("a").partition(partition)));
    assert!(partitions.iter().all(|partition| partition.log_end_offset() == Offset(0)));
    fixture.tick();
    assert_eq!(fixture.record_counts(), [1, 2]);
    assert!(deliveries.iter().flatten().all(|delivery| matches!(delivery.try_wait(), Some(Ok(_)))));
}

fn batch_is_appended_when_linger_expires(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 2);
    // In a cluster, use a unit that is long enough to make network delays negligible.
    let unit = if fixture.is_remote() { HOUR } else { MS };
    let producer = fixture.builder().linger(5 * unit).open().unwrap();
    let send = |partition| producer.send("orders", Record::new("a").partition(partition)).unwrap();
    let _ = send(0);
    fixture.clock.advance(3 * unit);
    let _ = send(0);
    let _ = send(1);
    fixture.advance(unit);
    assert_eq!(fixture.record_counts(), [0, 0]);
    fixture.advance(unit);
    // Only in a cluster does the younger batch leave together with the expired one.
    assert_eq!(fixture.record_counts(), [2, u64::from(fixture.is_remote())]);
    fixture.advance(3 * unit);
    assert_eq!(fixture.record_counts(), [2, 1]);
}

fn send_appends_full_batch(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let producer = fixture.builder().batch_size(400).linger(HOUR).open().unwrap();
    let value = "v".repeat(100);
    let deliveries: Vec<_> = (0..10).map(|_| producer.send("orders", Record::new(&value)).unwrap()).collect();
    assert_eq!(fixture.record_counts(), [9], "the tenth record should still be in an open batch");
    assert_eq!(records_per_batch(&fixture.partition("orders", 0)), [3, 3, 3]);
    assert!(deliveries.iter().enumerate().all(|(index, delivery)| delivery.try_wait().is_some() == (index < 9)));
}

fn batch_size_limit_is_exact(mode: Mode) {
    let value = "v".repeat(100);
    let three_records = batch_size(&Record::new(&value), 3);
    for (bytes, sizes) in
        [(three_records - 1, vec![2, 2, 2]), (three_records, vec![3, 3]), (three_records + 1, vec![3, 3])]
    {
        let fixture = Fixture::unsynced(mode, 1);
        let mut producer = fixture.builder().batch_size(bytes).linger(HOUR).open().unwrap();
        for _ in 0..6 {
            let _ = producer.send("orders", Record::new(&value)).unwrap();
        }
        if bytes == three_records {
            assert_eq!(fixture.record_counts(), [6], "a full batch should be appended immediately");
        }
        producer.flush().unwrap();
        assert_eq!(records_per_batch(&fixture.partition("orders", 0)), sizes, "{bytes}");
    }
}

fn deliveries_return_partition_and_offset(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 4);
    let mut producer = fixture.builder().batch_size(1000).linger(3 * MS).open().unwrap();
    let mut random = Rng::with_seed(11);
    let mut sent = Vec::new();
    for count in 0..2000 {
        let size = random.usize(..400);
        let value = format!("{count} {}", "v".repeat(size));
        let key = format!("key {}", random.u32(..20));
        let record = Record::new(&value).key(&key);
        sent.push((key.clone(), value.clone(), producer.send("orders", record).unwrap()));
        if random.u32(..10) == 0 {
            fixture.advance(MS);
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

fn timestamp_defaults_to_send_time(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let mut producer = fixture.lingering_producer();
    let start = fixture.now();
    let mut deliveries = Vec::new();
    for timestamp in [None, Some(Timestamp(5)), None] {
        let record = Record::new("a");
        let record = timestamp.map_or(record.clone(), |timestamp| record.timestamp(timestamp));
        deliveries.push(producer.send("orders", &record).unwrap());
        fixture.clock.advance(MS);
    }
    producer.flush().unwrap();
    let expected = [start, Timestamp(5), Timestamp(start.0 + 2)];
    let timestamps: Vec<_> = deliveries.into_iter().map(|delivery| delivery.wait().unwrap().timestamp).collect();
    assert_eq!(timestamps, expected);
    let fetched = fixture.partition("orders", 0).try_read(Offset::ZERO, ReadOptions::default()).unwrap();
    assert!(fetched.iter().map(|record| record.timestamp()).eq(expected.map(Some)));
}

fn delivery_returns_log_append_time(mode: Mode) {
    let fixture = Fixture::new(mode, 1, unsynced_config().timestamp_type(TimestampType::LogAppendTime));
    let producer = fixture.lingering_producer();
    let start = fixture.now();
    let delivery = producer.send("orders", Record::new("a").timestamp(Timestamp(5))).unwrap();
    fixture.clock.advance(HOUR);
    let timestamp = delivery.wait().unwrap().timestamp;
    assert!((Timestamp(start.0 + 3_600_000)..=fixture.now()).contains(&timestamp), "{timestamp:?}");
}

#[cfg(feature = "lz4")]
fn falls_back_to_uncompressed_if_compressed_batch_is_too_large(mode: Mode) {
    use taffrail::types::Compression;

    let mut random = Rng::with_seed(5);
    let noise: Vec<u8> = (0..900).map(|_| random.u8(..)).collect();
    let size = batch_size(&Record::new(&noise), 1);
    let limit = u32::try_from(size).unwrap();
    let fixture = Fixture::new(mode, 1, unsynced_config().max_message_bytes(limit));
    let producer = fixture.builder().compression(Compression::Lz4).open().unwrap();
    let text = "v".repeat(5000);
    producer.send("orders", Record::new(&text)).unwrap().wait().unwrap();
    producer.send("orders", Record::new(&noise)).unwrap().wait().unwrap();
    let fetched = fixture.partition("orders", 0).try_read(Offset::ZERO, ReadOptions::default()).unwrap();
    let codecs: Vec<_> = fetched.batches().iter().map(|batch| batch.header().compression()).collect();
    assert_eq!(codecs, [Compression::Lz4, Compression::None]);
    assert_eq!(fixture.records(0)[0].1, text);
    let oversized = [noise.as_slice(), b"!"].concat();
    let result = producer.send("orders", Record::new(&oversized));
    assert!(matches!(result, Err(taffrail::Error::BatchTooLarge { .. })), "{result:?}");
}

fn keyless_records_are_sticky_and_evenly_spread(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 8);
    let mut producer = fixture.builder().batch_size(1000).linger(HOUR).open().unwrap();
    // Eight records fill a batch, and nine exceed `batch_size`.
    let value = "v".repeat(110);
    // A run is a series of consecutive records sent to one partition, stored as (partition, length).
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

/// Every tenth record is larger than `batch_size`, so this also covers oversized records.
fn records_are_stored_once_and_in_order_with_any_acks(mode: Mode) {
    for (acks, idempotent) in
        [Acks::All, Acks::Leader, Acks::None].into_iter().flat_map(|acks| [(acks, true), (acks, false)])
    {
        let fixture = Fixture::unsynced(mode, 1);
        let producer = fixture.builder().acks(acks).idempotent(idempotent).batch_size(200).open().unwrap();
        let values: Vec<_> =
            (0..100).map(|index| index.to_string().repeat(if index % 10 == 0 { 500 } else { 9 })).collect();
        for value in &values {
            let _ = producer.send("orders", Record::new(value)).unwrap();
        }
        producer.close().unwrap();
        assert_eq!(fixture.values(0), values, "{acks:?}, idempotent: {idempotent}");
    }
}
