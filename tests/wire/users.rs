//! Tests that one user cannot take all of what the users of a server share.

use std::time::Duration;

use taffrail::TopicConfig;
use taffrail::record::BatchBuilder;
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};

use super::client::{Client, Request};
use super::limits::{commit, connect_as, join_with_pattern, set};
use super::{Broker, batch, batch_with, create_topic_request, produce, topic_error};

const POLICY_VIOLATION: i16 = 44;
const GROUP_MAX_SIZE_REACHED: i16 = 81;

fn small_broker() -> Broker {
    Broker::with(|server| server.max_state_bytes(64 << 10))
}

/// Calls `create` with 0, 1 and so on until it returns `code`, and checks that this affects only the one user. Returns
/// that user's client.
#[track_caller]
fn exhaust(broker: &Broker, code: i16, create: impl Fn(&mut Client, i32) -> i16) -> Client {
    let mut client = connect_as(broker, "mallory");
    assert_eq!(create(&mut client, 0), 0);
    let refusal = (1..400).map(|index| create(&mut client, index)).find(|code| *code != 0);
    assert_eq!(refusal, Some(code));
    assert_eq!(create(&mut connect_as(broker, "mallory"), 400), code);
    assert_eq!(create(&mut connect_as(broker, "bob"), 401), 0);
    client
}

#[test]
fn offsets_are_limited_until_groups_are_deleted() {
    let broker = small_broker();
    let mut client = exhaust(&broker, 28, |client, index| commit(client, &index.to_string()));
    assert_eq!(commit(&mut client, "0"), 0);
    broker.clock.advance(Duration::from_secs(300));
    assert_eq!(commit(&mut client, "new"), 28);
    for group in ["0", "1"] {
        broker.log.delete_group(group).unwrap();
    }
    broker.clock.advance(Duration::from_secs(1));
    assert_eq!(commit(&mut client, "new"), 0);
}

#[test]
fn members_of_both_protocols_are_limited() {
    exhaust(&small_broker(), GROUP_MAX_SIZE_REACHED, |client, index| {
        client.call(&join_with_pattern(&index.to_string(), "orders")).skip(5).i16()
    });
    exhaust(&small_broker(), GROUP_MAX_SIZE_REACHED, |client, index| join_classic(client, index, 10));
}

fn join_classic(client: &mut Client, group: i32, metadata_bytes: usize) -> i16 {
    let request = Request::new(11, 1).string(&group.to_string()).i32(10_000).i32(0).string("").string("connect");
    client.call(&request.i32(1).string("a").bytes(&vec![0; metadata_bytes])).i16()
}

#[test]
fn one_user_cannot_fill_the_memory_of_classic_groups() {
    exhaust(&Broker::new(), GROUP_MAX_SIZE_REACHED, |client, index| join_classic(client, index, 4 << 20));
}

#[test]
fn transactional_ids_are_limited() {
    let broker = small_broker();
    let init = |client: &mut Client, index: i32| {
        client.call(&Request::new(22, 0).string(&index.to_string()).i32(1000)).skip(4).i16()
    };
    let mut client = exhaust(&broker, POLICY_VIOLATION, init);
    assert_eq!(init(&mut client, 0), 0);
}

#[test]
fn producer_ids_are_limited() {
    let broker = small_broker();
    let send = |client: &mut Client, index: i32| {
        let mut builder = BatchBuilder::new();
        builder.set_producer(ProducerId(index.into()), ProducerEpoch(0), Sequence(0));
        produce(client, "orders", &batch_with(builder, "a")).err().unwrap_or(0)
    };
    let mut client = exhaust(&broker, POLICY_VIOLATION, send);
    assert_eq!(send(&mut client, 0), 0);
}

#[test]
fn partitions_of_transactions_are_limited() {
    let broker = small_broker();
    broker.log.create_topic("wide", TopicConfig::new().partitions(20)).unwrap();
    exhaust(&broker, POLICY_VIOLATION, |client, index| {
        let id = index.to_string();
        let producer = client.call(&Request::new(22, 0).string(&id).i32(1000)).skip(6).i64();
        let add = Request::new(24, 0).string(&id).i64(producer).i16(0).i32(1).string("wide").i32(20);
        let mut response = client.call(&(0..20).fold(add, Request::i32));
        response.skip(8).string();
        response.skip(8).i16()
    });
}

#[test]
fn partitions_are_limited_until_topics_are_deleted() {
    let broker = small_broker();
    let create = |client: &mut Client, index: i32| {
        topic_error(client.call(&create_topic_request(&index.to_string(), 1, ("retention.ms", "1"), false)))
    };
    let mut client = exhaust(&broker, POLICY_VIOLATION, create);
    assert_eq!(create(&mut client, 0), 36);
    let grow = Request::new(37, 0).i32(1).string("0").i32(3).i32(-1).i32(1000).i8(0);
    assert_eq!(topic_error(client.call(&grow)), POLICY_VIOLATION);
    assert_eq!(set(&mut client, "0", "taffrail.hold.bytes.max", "0"), 0);
    for topic in ["1", "2"] {
        broker.log.delete_topic(topic).unwrap();
    }
    broker.clock.advance(Duration::from_secs(1));
    assert_eq!(topic_error(client.call(&grow)), 0);
}

#[test]
fn tiny_segments_are_limited() {
    let broker = small_broker();
    let mut client = connect_as(&broker, "mallory");
    assert_eq!(set(&mut client, "orders", "internal.segment.bytes", "100"), 0);
    let refusal = (0..100).find_map(|_| produce(&mut client, "orders", &batch("a")).err());
    assert_eq!(refusal, Some(POLICY_VIOLATION));
    client.call(&Request::new(21, 0).partition("orders", 0).i64(-1).i32(1000));
    broker.clock.advance(Duration::from_secs(10));
    broker.log.tick();
    produce(&mut client, "orders", &batch("a")).unwrap();
}

#[test]
fn one_user_cannot_hold_all_fetch_sessions() {
    let broker = Broker::new();
    let header = Request::new(1, 7).i32(-1).i32(0).i32(1).i32(1000).i8(0).i32(0).i32(0);
    let request = header.partition("orders", 0).i64(0).i64(-1).i32(1000).i32(0);
    let opens_session = |client: &mut Client| client.call(&request).skip(6).i32() != 0;
    let mut client = connect_as(&broker, "mallory");
    while opens_session(&mut client) {}
    assert!(opens_session(&mut connect_as(&broker, "bob")));
    assert!(!opens_session(&mut client));
}

#[test]
fn pipelined_commits_of_one_user_do_not_fail_those_of_another() {
    let broker = Broker::new();
    let group = Request::new(8, 2).string(&"g".repeat(32_000)).i32(-1).string("").i64(-1);
    let topic = group.i32(1).string("orders").i32(16);
    let frames = (0..16).fold(topic, |request, _| request.i32(0).i64(1).string("")).frame().repeat(50);
    let mut other = connect_as(&broker, "bob");
    let mut clients = [(); 3].map(|()| connect_as(&broker, "mallory"));
    for client in &mut clients {
        client.write(&frames).unwrap();
    }
    assert_eq!(commit(&mut other, "g"), 0);
}
