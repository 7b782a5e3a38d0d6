//! Tests that requests for topics have the same results as in Kafka, also when they are concurrent.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::record::Batches;
use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::{BatchBuilder, Compression, Log, Record, TopicConfig};

use super::client::{Request, Response};
use super::{
    Broker, Cluster, NOW, batch, batch_with, create_topic_request, fetch, fetch_request, produce, produce_request,
    produce_result, topic_error,
};
use crate::support::wait_until;

/// Interleaves the steps of two requests, and returns their error codes.
fn race(cluster: &Cluster, requests: [&Request; 2]) -> [i16; 2] {
    let mut clients = [1, 2].map(|node| cluster.connect(node));
    for (client, request) in clients.iter_mut().zip(requests) {
        client.send(request);
    }
    let mut frames = [None, None];
    wait_until("both requests have finished", || {
        for (client, frame) in clients.iter_mut().zip(&mut frames) {
            if frame.is_none() {
                *frame = client.try_read_frame().unwrap();
            }
        }
        frames.iter().all(Option::is_some)
    });
    frames.map(|frame| topic_error(Response(frame.unwrap().slice(4..))))
}

/// Returns a `CreateTopics` request for the topic `t`, with one partition on two nodes.
fn create_on(leader: i32, follower: i32) -> Request {
    let topic = Request::new(19, 2).i32(1).string("t").i32(-1).i16(-1);
    let topic = topic.i32(1).i32(0).i32(2).i32(leader).i32(follower);
    topic.i32(1).string("retention.ms").string("-1").i32(30_000).i8(0)
}

#[test]
fn partitions_start_on_their_assigned_replicas() {
    let cluster = Cluster::start(1);
    let mut client = cluster.connect(1);
    let creations = [create_on(2, 2), create_on(2, 3), create_on(2, 0)];
    assert_eq!(creations.map(|request| topic_error(client.call(&request))), [39, 39, 0]);

    let mut expected = vec![[2, 0]];
    for count in 2..6 {
        let grow = |leader| {
            Request::new(37, 0).i32(1).string("t").i32(count).i32(1).i32(2).i32(leader).i32(0).i32(30_000).i8(0)
        };
        match race(&cluster, [&grow(1), &grow(2)]) {
            [0, 37] => expected.push([1, 0]),
            [37, 0] => expected.push([2, 0]),
            codes => panic!("exactly one request must succeed: {codes:?}"),
        }
    }
    let states = cluster.logs[1].describe_topic("t").unwrap().assignments;
    let replicas: Vec<Vec<_>> = states.iter().map(|state| state.replicas.iter().map(|id| id.0).collect()).collect();
    assert_eq!(replicas, expected);
    assert!(states.iter().all(|state| state.partition_epoch == 0), "{states:?}");
}

#[test]
fn only_one_of_two_equal_requests_succeeds() {
    let cluster = Cluster::start(1);
    let grow = Request::new(37, 0).i32(1).string("t").i32(2).i32(-1).i32(30_000).i8(0);
    let delete = Request::new(20, 1).i32(1).string("t").i32(30_000);
    for _ in 0..5 {
        cluster.logs[0].create_topic("t", TopicConfig::new()).unwrap();
        assert!(matches!(race(&cluster, [&grow, &grow]), [0, 37] | [37, 0]));
        assert!(matches!(race(&cluster, [&delete, &delete]), [0, 3] | [3, 0]));
    }
}

#[test]
fn name_is_checked_before_settings_and_counts() {
    let broker = Broker::new();
    let create = |name| topic_error(broker.connect().call(&create_topic_request(name, 0, ("segment.ms", "0"), false)));
    assert_eq!(["no/slash", "orders", "new"].map(create), [17, 36, 40]);
}

#[test]
fn deleting_records_waits_for_the_followers() {
    let cluster = Cluster::start(1);
    let mut client = cluster.connect(0);
    assert_eq!(topic_error(client.call(&create_on(0, 1))), 0);
    assert_eq!(produce(&mut client, "t", &batch("a")), Ok(0));
    let mut delete = |timeout_ms| {
        let mut response = client.call(&Request::new(21, 0).partition("t", 0).i64(1).i32(timeout_ms));
        (response.skip(4).partition().i64(), response.i16())
    };
    cluster.network.disconnect(NodeId(1));
    assert_eq!(delete(0), (-1, 7));
    cluster.network.reconnect(NodeId(1));
    assert_eq!(delete(i32::MAX), (1, 0));
    assert_eq!(cluster.logs[1].partition(("t", 0)).unwrap().log_start_offset().0, 1);
}

#[test]
fn deletion_waits_until_the_followers_have_the_records() {
    let cluster = Cluster::start(1);
    let mut client = cluster.connect(0);
    assert_eq!(topic_error(client.call(&create_on(0, 1))), 0);
    assert_eq!(produce(&mut client, "t", &batch("a")), Ok(0));
    cluster.network.disconnect(NodeId(1));
    assert_eq!(produce_result(client.call(&produce_request(None, 1, "t", &batch("b")))), Ok(1));
    let mut delete = |timeout_ms| {
        let mut response = client.call(&Request::new(21, 0).partition("t", 0).i64(2).i32(timeout_ms));
        (response.skip(4).partition().i64(), response.i16())
    };
    assert_eq!(delete(0), (-1, 7));
    cluster.network.reconnect(NodeId(1));
    assert_eq!(delete(i32::MAX), (2, 0));
}

/// Returns the codec and the size of each stored batch of the topic `t`.
fn stored_batches(broker: &Broker) -> Vec<(Compression, u64)> {
    let mut response = broker.connect().call(&fetch_request("t", 0, 0));
    let batches = Batches::parse(response.skip(4).partition().skip(22).bytes(), 1 << 20).unwrap();
    batches.iter().map(|batch| (batch.header().compression(), batch.header().size())).collect()
}

#[test]
fn batches_are_converted_to_the_codec_of_their_topic() {
    let codecs = [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
    for stored in codecs {
        let broker = Broker::new();
        let mut client = broker.connect();
        broker.log.create_topic("t", TopicConfig::new().compression(stored)).unwrap();
        for sent in codecs {
            let mut batch = batch_with(BatchBuilder::new().compression(sent), "value");
            produce(&mut client, "t", &batch).unwrap();
            assert_eq!(produce(&mut client, "t", &batch[..batch.len() - 1]), Err(2));
            // Only the checksum protects the base timestamp.
            batch[34] ^= 1;
            assert_eq!(produce(&mut client, "t", &batch), Err(2));
        }
        assert_eq!(fetch(&mut client, "t", 0).values, ["value"; 5]);
        assert!(stored_batches(&broker).iter().all(|(codec, _)| *codec == stored));
    }
}

#[test]
fn conversion_uses_the_level_and_the_size_limit_of_the_topic() {
    let broker = Broker::new();
    let mut client = broker.connect();
    broker.log.create_topic("t", TopicConfig::new().compression(Compression::Zstd)).unwrap();
    let text: String = (0..2000).map(|number: u32| number.to_string()).collect();
    let batch = batch_with(BatchBuilder::new().compression(Compression::Gzip), &text);
    for (key, value, expected) in [
        ("compression.zstd.level", "-1000", Ok(0)),
        ("compression.zstd.level", "9", Ok(1)),
        ("max.message.bytes", "6000", Ok(2)),
        ("compression.type", "uncompressed", Err(10)),
    ] {
        client.call(&Request::new(44, 0).i32(1).i8(2).string("t").i32(1).string(key).i8(0).string(value).i8(0));
        assert_eq!(produce(&mut client, "t", &batch), expected);
    }
    let stored = stored_batches(&broker);
    assert!(stored[0].1 > stored[1].1, "{stored:?}");
}

#[test]
fn old_records_remain_until_the_next_retention_check() {
    let clock = Arc::new(ManualClock::at(NOW));
    let builder = Log::builder("/log").storage(MemoryStorage::new(1).shared()).clock(Arc::clone(&clock) as _);
    let log = builder.background_threads(false).retention_check_interval(Duration::from_secs(300)).open().unwrap();
    log.create_topic("t", TopicConfig::new().set("retention.ms", "500").unwrap()).unwrap();
    let producer = log.producer().open().unwrap();
    for (seconds, log_start) in [(29, 0), (1, 2), (299, 2), (1, 4)] {
        producer.send("t", Record::new("old")).unwrap().wait().unwrap();
        clock.advance(Duration::from_secs(seconds));
        log.tick();
        assert_eq!(log.partition(("t", 0)).unwrap().log_start_offset().0, log_start);
    }
}
