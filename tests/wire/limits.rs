//! Tests of the bounds on what one request or topic setting can ask for.

use std::sync::Arc;
use std::time::Duration;

use taffrail::TopicConfig;
use taffrail::record::BatchBuilder;
use taffrail::types::Compression;
use taffrail::wire::{Access, Disconnect, Resource, Server};

use super::client::{Client, Request};
use super::{Broker, batch, batch_with, create_topic_request, produce, topic_error};
use crate::support::hooked_storage::{HookPoint, HookedStorage};

/// Connects as `user`, and creates the internal topics.
pub(super) fn connect_as(broker: &Broker, user: &str) -> Client {
    let mut client = broker.connect();
    client.connection.set_principal(user);
    for key_type in [0, 1] {
        assert_eq!(client.call(&Request::new(10, 1).string("g").i8(key_type)).skip(4).i16(), 0);
    }
    client
}

pub(super) fn commit(client: &mut Client, group: &str) -> i16 {
    let request = Request::new(8, 2).string(group).i32(-1).string("").i64(-1);
    client.call(&request.partition("orders", 0).i64(1).string("")).partition().i16()
}

pub(super) fn set(client: &mut Client, topic: &str, name: &str, value: &str) -> i16 {
    let request = Request::new(44, 0).i32(1).i8(2).string(topic).i32(1).string(name).i8(0).string(value).i8(0);
    client.call(&request).skip(8).i16()
}

pub(super) fn join_with_pattern(group: &str, pattern: &str) -> Request {
    let request = Request::flexible(68, 1).compact(group).compact("m").i32(0).i16(0).i32(30_000).i8(0);
    request.compact(pattern).i8(0).count(0).end(1)
}

#[test]
fn expensive_pattern_is_refused() {
    let broker = Broker::new();
    let mut client = connect_as(&broker, "bob");
    for (pattern, code) in [("(?:(?:.?){150}){100}x", 128), ("(eu|us)-[a-z0-9._-]{1,240}", 0)] {
        assert_eq!(client.call(&join_with_pattern("g", pattern)).skip(5).i16(), code);
        let list_transactions = Request::flexible(66, 2).count(0).count(0).i64(-1).compact(pattern).end(1);
        assert_eq!(client.call(&list_transactions).skip(5).i16(), code);
    }
}

#[test]
fn pattern_is_matched_only_in_the_requests_of_its_member() {
    let broker = Broker::new();
    let mut client = connect_as(&broker, "bob");
    client.call(&join_with_pattern("g", "new.*"));
    let group = || broker.log.describe_group("g").unwrap();
    let state = group().state;
    broker.log.create_topic("new", TopicConfig::new()).unwrap();
    assert_eq!(group().state, state);

    let heartbeat = Request::flexible(68, 1).compact("g").compact("m").i32(1).i16(0).i32(-1).end(5);
    assert_eq!(client.call(&heartbeat).skip(5).i16(), 0);
    assert_eq!(group().members[0].assigned, [("new", 0).into()]);
}

#[test]
fn topic_cannot_raise_the_servers_limit_on_decompression() {
    let broker = Broker::with(|server| server.max_request_bytes(1 << 20));
    broker.log.set_topic_config("orders", TopicConfig::new().max_decompressed_bytes(usize::MAX)).unwrap();
    let bomb = batch_with(BatchBuilder::new().compression(Compression::Zstd), &"0".repeat(65 << 20));
    assert_eq!(produce(&mut broker.connect(), "orders", &bomb), Err(10));
}

#[test]
fn settings_that_cost_the_server_are_limited() {
    let broker = Broker::new();
    let mut client = broker.connect();
    for (name, allowed, rejected) in [
        ("taffrail.decompressed.bytes.max", "104857600", "104857601"),
        ("taffrail.checkpoint.interval.ms", "1000", "999"),
        ("taffrail.flush.interval.ms", "60000", "60001"),
        ("taffrail.idle.after.ms", "3600000", "3600001"),
        ("remote.upload.interval.ms", "100", "99"),
    ] {
        assert_eq!(topic_error(client.call(&create_topic_request(name, 1, (name, rejected), false))), 40);
        assert_eq!(topic_error(client.call(&create_topic_request(name, 1, (name, allowed), false))), 0);
        assert_eq!(set(&mut client, name, name, rejected), 40);
        assert_eq!(broker.log.describe_topic(name).unwrap().config.settings(), [(name, allowed.to_owned())]);

        // The application has no such limit, and a client may repeat its value.
        broker.log.set_topic_config(name, TopicConfig::new().set(name, rejected).unwrap()).unwrap();
        assert_eq!(set(&mut client, name, name, rejected), 0);
    }
}

#[test]
fn commit_cannot_ask_for_more_than_the_servers_retention() {
    const WEEK_MS: i64 = 604_800_000;
    let broker = Broker::new();
    let mut client = connect_as(&broker, "bob");
    for (retention_ms, code, stored) in [(WEEK_MS + 1, 42, 0), (WEEK_MS, 0, 1)] {
        let request = Request::new(8, 2).string("g").i32(-1).string("").i64(retention_ms);
        assert_eq!(client.call(&request.partition("orders", 0).i64(1).string("")).partition().i16(), code);
        assert_eq!(broker.log.partition(("__consumer_offsets", 0)).unwrap().log_end_offset().0, stored);
    }
}

#[test]
fn clients_cannot_break_internal_topics() {
    let authorize = |access: &Access<'_>| access.principal == "ann" || access.resource != Resource::Cluster;
    let broker = Broker::with(|server| server.authorizer(authorize));
    let mut admin = connect_as(&broker, "ann");
    let mut user = connect_as(&broker, "bob");
    for topic in ["__consumer_offsets", "__transaction_state"] {
        for (name, value) in [("max.message.bytes", "1"), ("internal.segment.bytes", "1"), ("flush.ms", "1")] {
            assert_eq!(set(&mut user, topic, name, value), 29);
            assert_eq!(set(&mut admin, topic, name, value), 40);
        }
        assert_eq!(set(&mut user, topic, "min.insync.replicas", "1"), 29);
        assert_eq!(set(&mut admin, topic, "min.insync.replicas", "1"), 0);
        assert_eq!(set(&mut admin, topic, "taffrail.durability", "sync"), 0);
        assert_eq!(admin.call(&Request::new(33, 0).i32(1).i8(2).string(topic).i32(0).i8(0)).skip(8).i16(), 40);
        assert_ne!(topic_error(user.call(&Request::new(20, 1).i32(1).string(topic).i32(1000))), 0);
        assert_ne!(topic_error(user.call(&Request::new(37, 0).i32(1).string(topic).i32(2).i32(-1).i32(1000).i8(0))), 0);
    }
    assert_eq!(commit(&mut user, "g"), 0);
}

#[test]
fn request_with_too_many_entries_or_too_long_a_string_is_refused() {
    let broker = Broker::new();
    let partitions = Request::new(24, 0).string("id").i64(0).i16(0).i32(1).string("orders").i32(200_000);
    let key = Request::flexible(10, 3).raw(&[0x81, 0x80, 0x02]).raw(&vec![b'k'; 1 << 15]).end(2);
    for request in [partitions.raw(&vec![0; 800_000]), key] {
        let mut client = broker.connect();
        client.send(&request);
        assert!(matches!(client.receive(), Err(Disconnect::InvalidRequest(_))));
    }
}

#[test]
fn repeated_partition_is_deleted_once() {
    let broker = Broker::new();
    let mut client = connect_as(&broker, "bob");
    assert_eq!(commit(&mut client, "g"), 0);
    let delete = Request::new(47, 0).string("g").i32(1).string("orders").i32(1000).raw(&[0; 4000]);
    assert_eq!(client.call(&delete).i16(), 0);
    assert_eq!(broker.log.partition(("__consumer_offsets", 0)).unwrap().log_end_offset().0, 2);
}

#[test]
fn long_request_yields_its_thread_and_ends_at_its_deadline() {
    let Broker { clock, storage, log, .. } = Broker::new();
    log.close().unwrap();
    let disk = HookedStorage::new(storage.shared());
    let builder = taffrail::Log::builder("/log").storage(disk.shared()).clock(Arc::clone(&clock) as _);
    let log = builder.background_threads(false).advertised_address("broker", 9092).open().unwrap();
    let mut client = Client::connect(&Server::builder(&log).build().unwrap());
    disk.set_hook(HookPoint::BeforeWrite, move |_| {
        clock.advance(Duration::from_secs(1));
        Ok(())
    });
    let appended = || log.partition(("orders", 0)).unwrap().log_end_offset().0;

    let topic = Request::new(0, 3).nullable(None).i16(1).i32(30_000).i32(1).string("orders").i32(100);
    client.send(&(0..100).fold(topic, |request, _| request.i32(0).bytes(&batch("a"))));
    assert_eq!(appended(), 1);
    assert_eq!(client.write(&[0]).unwrap(), 0, "reading on could find the socket closed, and abandon the request");
    let mut response = client.receive().unwrap();
    response.skip(4).string();
    let codes = response.array(|partition| (partition.skip(4).i16(), partition.skip(16)).0);
    assert_eq!((codes[0], codes[99]), (0, 7));
    assert!(appended() <= 30);
}
