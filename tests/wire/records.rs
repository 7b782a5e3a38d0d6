//! Tests of producing, fetching and looking up offsets.

use std::time::Duration;

use taffrail::storage::OperationKind;
use taffrail::types::{Compression, ProducerEpoch, ProducerId, Sequence};
use taffrail::wire::Disconnect;
use taffrail::{BatchBuilder, Record, Timestamp, TopicConfig};

use super::client::Request;
use super::{
    Broker, Fetched, NOW, batch, batch_with, fetch, fetch_request, metadata, produce, produce_request, produce_result,
    values,
};

#[test]
fn wrong_max_timestamp_is_corrected() {
    let broker = Broker::new();
    let mut client = broker.connect();
    for codec in [Compression::None, Compression::Gzip] {
        for max_timestamp in [-1, NOW.0 - 1, i64::MAX] {
            let valid = batch_with(BatchBuilder::new().compression(codec), &"a".repeat(1000));
            let mut sent = valid.clone();
            sent[35..43].copy_from_slice(&max_timestamp.to_be_bytes());
            let checksum = crc_fast::crc32_iscsi(&sent[21..]);
            sent[17..21].copy_from_slice(&checksum.to_be_bytes());
            let offset = produce(&mut client, "orders", &sent).unwrap();
            let stored = client.call(&fetch_request("orders", offset, 0)).skip(4).partition().skip(22).bytes();
            // The first 16 bytes hold the offset and the leader epoch.
            assert_eq!(stored[16..], valid[16..], "{codec} with {max_timestamp}");
        }
    }
}

#[test]
fn batch_of_a_new_producer_cannot_overtake_a_rejected_one() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let mut send = |id, sequence| {
        let mut builder = BatchBuilder::new();
        builder.set_producer(ProducerId(id), ProducerEpoch(0), Sequence(sequence));
        produce(&mut client, "new", &batch_with(builder, "a"))
    };
    assert_eq!([(1, 0), (1, 1), (2, 7), (3, 7)].map(|(id, sequence)| send(id, sequence)), [Err(3); 4]);
    broker.log.create_topic("new", TopicConfig::new()).unwrap();
    assert_eq!([send(1, 1), send(1, 0), send(1, 1)], [Err(19), Ok(0), Ok(1)]);
    // A producer whose state has expired still continues with its own sequence.
    assert_eq!([send(2, 8), send(2, 7), send(4, 9)], [Err(19), Ok(2), Ok(3)]);
    // A rejection is forgotten once the retry has succeeded.
    broker.log.delete_topic("new").unwrap();
    broker.log.create_topic("new", TopicConfig::new()).unwrap();
    assert_eq!(send(1, 2), Ok(0));
    // This producer has given up on its rejected batch.
    broker.clock.advance(Duration::from_secs(29));
    assert_eq!(send(3, 8), Err(19));
    broker.clock.advance(Duration::from_secs(1));
    assert_eq!(send(3, 8), Ok(1));
}

#[test]
fn too_new_api_versions_request_gets_the_oldest_layout() {
    let broker = Broker::new();
    let mut response = broker.connect().call(&Request::new(18, 999).raw(b"unknown layout"));
    assert_eq!(response.i16(), 35);
    let apis = response.array(|api| (api.i16(), api.i16(), api.i16()));
    assert!(response.0.is_empty() && apis.contains(&(18, 0, 4)) && apis.contains(&(0, 0, 13)), "{apis:?}");
}

#[test]
fn kafka_clients_and_embedded_clients_share_records() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let codecs = [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
    for (offset, codec) in (0..).zip(codecs) {
        assert_eq!(
            produce(&mut client, "orders", &batch_with(BatchBuilder::new().compression(codec), "k")),
            Ok(offset)
        );
    }
    broker.log.producer().open().unwrap().send("orders", Record::new("embedded")).unwrap().wait().unwrap();
    assert_eq!(fetch(&mut client, "orders", 0).values, ["k", "k", "k", "k", "k", "embedded"]);
    let mut reader = broker.log.reader().topics(["orders"]).open().unwrap();
    assert_eq!(reader.poll(Duration::ZERO).unwrap().iter().count(), 6);
    assert_eq!((fetch(&mut client, "orders", 7).error, fetch(&mut client, "unknown", 0).error), (1, 3));
}

#[test]
fn requests_can_be_split_anywhere() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let sizes = [1, 9000, 3, 70_000, 200_000, 5];
    let frames = sizes.map(|size| produce_request(None, 1, "orders", &batch(&"v".repeat(size))).frame()).concat();
    for chunk_size in [1, 4093, 1 << 20] {
        let first = i64::try_from(broker.log_end_offset()).unwrap();
        for chunk in frames.chunks(chunk_size) {
            assert_eq!(client.write(chunk).unwrap(), chunk.len());
        }
        for offset in (first..).take(sizes.len()) {
            assert_eq!(produce_result(client.receive().unwrap()), Ok(offset));
        }
    }
}

#[test]
fn pipelined_requests_share_one_fsync_and_survive_power_loss() {
    let broker = Broker::new();
    let mut client = broker.connect();
    produce(&mut client, "orders", &batch("first")).unwrap();
    broker.storage.record_history();
    for _ in 0..5 {
        client.send(&produce_request(None, -1, "orders", &batch("next")));
    }
    let offsets = [(); 5].map(|()| produce_result(client.receive().unwrap()).unwrap());
    assert_eq!(offsets, [1, 2, 3, 4, 5]);
    let history = broker.storage.history();
    assert_eq!(history.iter().filter(|operation| operation.kind == OperationKind::Sync).count(), 1, "{history:?}");
    assert_eq!(broker.crash().log_end_offset(), 6);
}

#[test]
fn leader_acknowledgement_waits_for_the_sync_if_the_topic_flushes_every_append() {
    for (key, value, expected_syncs) in [("flush.messages", "1", 1), ("flush.ms", "0", 1), ("flush.messages", "9", 0)] {
        let broker = Broker::new();
        broker.log.create_topic("flushed", TopicConfig::new().set(key, value).unwrap()).unwrap();
        let mut client = broker.connect();
        produce(&mut client, "flushed", &batch("first")).unwrap();
        broker.storage.record_history();
        assert_eq!(produce_result(client.call(&produce_request(None, 1, "flushed", &batch("next")))), Ok(1));
        let history = broker.storage.history();
        let syncs = history.iter().filter(|operation| operation.kind == OperationKind::Sync).count();
        assert_eq!(syncs, expected_syncs, "{key}={value}");
    }
}

#[test]
fn retried_batch_is_stored_once() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let mut response = client.call(&Request::new(22, 0).nullable(None).i32(-1));
    assert_eq!(response.skip(4).i16(), 0);
    let id = ProducerId(response.i64());
    let epoch = ProducerEpoch(response.i16());
    let results = [0, 1, 0, 5].map(|sequence| {
        let mut builder = BatchBuilder::new();
        builder.set_producer(id, epoch, Sequence(sequence));
        produce(&mut client, "orders", &batch_with(builder, "v"))
    });
    assert_eq!(results, [Ok(0), Ok(1), Ok(0), Err(45)]);
}

#[test]
fn request_without_acks_has_no_response_and_closes_on_failure() {
    let broker = Broker::new();
    let mut client = broker.connect();
    client.send(&produce_request(None, 0, "orders", &batch("a")));
    assert_eq!(produce(&mut client, "orders", &batch("b")), Ok(1));
    assert_eq!(produce_result(client.call(&produce_request(None, 2, "orders", &batch("c")))), Err(21));
    client.send(&produce_request(None, 0, "unknown", &batch("d")));
    assert!(matches!(client.receive(), Err(Disconnect::ProduceFailed)));
}

#[test]
fn delayed_fetch_ends_with_records_a_timeout_or_shutdown() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let start_fetch = |client: &mut super::Client, offset| {
        client.send(&fetch_request("orders", offset, 500));
        client.was_woken();
        assert!(client.try_read_frame().unwrap().is_none() && !client.was_woken());
    };
    start_fetch(&mut client, 0);
    // A later request must not overtake the fetch.
    client.send(&Request::new(18, 0));
    assert!(client.try_read_frame().unwrap().is_none());
    produce(&mut broker.connect(), "orders", &batch("a")).unwrap();
    assert!(client.was_woken());
    assert_eq!(Fetched::parse(client.receive().unwrap()).values, ["a"]);
    assert_eq!(client.receive().unwrap().i16(), 0);

    start_fetch(&mut client, 1);
    broker.clock.advance(Duration::from_millis(500));
    broker.log.tick();
    assert!(client.was_woken());
    assert_eq!(Fetched::parse(client.receive().unwrap()), Fetched { last_stable_offset: 1, ..Fetched::default() });

    start_fetch(&mut client, 1);
    broker.log.close().unwrap();
    assert!(client.was_woken() && matches!(client.receive(), Err(Disconnect::LogStopped(_))));
}

#[test]
fn only_the_first_batch_exceeds_the_fetch_limit() {
    let broker = Broker::new();
    let mut client = broker.connect();
    for value in ["a", "b"] {
        produce(&mut client, "orders", &batch(value)).unwrap();
    }
    let request = Request::new(1, 4).i32(-1).i32(0).i32(1).i32(1 << 20).i8(0).i32(1).string("orders").i32(2);
    let mut response = client.call(&request.i32(0).i64(0).i32(1).i32(0).i64(1).i32(1));
    response.skip(8).string();
    assert_eq!(response.array(|partition| values(partition.skip(26).bytes())), [vec!["a"], vec![]]);
}

#[test]
fn offsets_are_found_by_time_and_deleted() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let mut builder = BatchBuilder::new();
    for age in [30, 10, 20] {
        builder.push(&Record::new("v").timestamp(Timestamp(NOW.0 - age))).unwrap();
    }
    produce(&mut client, "orders", builder.encode().unwrap()).unwrap();
    let deleted = [1, 4, -7].map(|offset| {
        let mut response = client.call(&Request::new(21, 0).partition("orders", 0).i64(offset).i32(0));
        (response.skip(4).partition().i64(), response.i16())
    });
    assert_eq!(deleted, [(1, 0), (-1, 1), (-1, 1)]);
    // Earliest, latest, the largest timestamp, a time before all records, and a time after them.
    let found = [-2, -1, -3, 0, NOW.0].map(|time| {
        let mut response = client.call(&Request::new(2, 1).i32(-1).partition("orders", 0).i64(time));
        assert_eq!(response.partition().i16(), 0);
        (response.i64(), response.i64())
    });
    assert_eq!(found, [(-1, 1), (-1, 3), (NOW.0 - 10, 1), (NOW.0 - 10, 1), (-1, -1)]);
}

#[test]
fn leader_epoch_of_a_recovered_partition_is_reported() {
    let broker = Broker::new();
    produce(&mut broker.connect(), "orders", &batch("a")).unwrap();
    let broker = broker.crash();
    let mut client = broker.connect();
    produce(&mut client, "orders", &batch("b")).unwrap();
    let ends = [0, 1, 2].map(|epoch| {
        let mut response = client.call(&Request::new(23, 2).partition("orders", 0).i32(-1).i32(epoch));
        (response.skip(4).partition().skip(2).i32(), response.i64())
    });
    assert_eq!(ends, [(0, 1), (1, 2), (-1, -1)]);
    // The response ends with the leader epoch, one replica, one in-sync replica, and no offline replicas.
    let mut response = client.call(&Request::new(3, 7).i32(1).string("orders").i8(0));
    let before_epoch = response.0.len() - 24;
    assert_eq!(response.skip(before_epoch).i32(), 1);
    assert_eq!(metadata(&mut client, None).topics, [(0, "orders".to_owned(), vec![0])]);
}

#[test]
fn a_negative_fetch_offset_is_out_of_range() {
    let broker = Broker::new();
    let mut client = broker.connect();
    assert_eq!([-1, -2].map(|offset| fetch(&mut client, "orders", offset).error), [1, 1]);
}

#[test]
fn deletion_waits_for_the_sync_of_records_that_were_sent_with_acks_1() {
    let broker = Broker::new();
    let mut client = broker.connect();
    for (requested, start) in [(1, 1), (-1, 2)] {
        produce_result(client.call(&produce_request(None, 1, "orders", &batch("a")))).unwrap();
        let mut response = client.call(&Request::new(21, 0).partition("orders", 0).i64(requested).i32(1000));
        assert_eq!((response.skip(4).partition().i64(), response.i16()), (start, 0));
    }
}
