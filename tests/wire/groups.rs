//! Tests of the group APIs. The coordinator's own tests cover the protocols in detail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use taffrail::admin::{GroupProtocol, GroupState, OffsetResetTarget};
use taffrail::wire::{Access, Resource};
use taffrail::{Error, Offset, TopicConfig};

use super::client::{Client, Request, Response};
use super::{Broker, Cluster};
use crate::support::wait_until;

/// A subscription to `orders`, and the assignment of its first partition.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x06orders";
const ASSIGNMENT: &[u8] = b"\0\0\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0";

fn connect(broker: &Broker) -> Client {
    let mut client = broker.connect();
    assert_eq!(client.call(&Request::new(10, 0).string("g")).i16(), 0);
    client
}

fn join_request(member_id: &str) -> Request {
    let request = Request::new(11, 1).string("g").i32(10_000).i32(30_000).string(member_id);
    request.string("consumer").i32(1).string("range").bytes(SUBSCRIPTION)
}

/// Returns the generation and the member id.
fn joined(mut response: Response) -> (i32, String) {
    assert_eq!(response.i16(), 0);
    let generation = response.i32();
    let protocol = response.string();
    let _leader = response.string();
    assert_eq!(protocol, "range");
    (generation, response.string())
}

fn member_request(api_key: i16, (generation, member_id): &(i32, String)) -> Request {
    Request::new(api_key, 0).string("g").i32(*generation).string(member_id)
}

/// Joins as the only member, and assigns itself the partition.
fn join_alone(broker: &Broker, client: &mut Client) -> (i32, String) {
    client.send(&join_request(""));
    for _ in 0..3 {
        assert_eq!(client.try_read_frame().unwrap(), None);
        broker.clock.advance(Duration::from_secs(1));
        broker.log.tick();
    }
    assert!(client.was_woken());
    let member = joined(client.receive().unwrap());
    let mut synced = client.call(&member_request(14, &member).i32(1).string(&member.1).bytes(ASSIGNMENT));
    assert_eq!((synced.i16(), &synced.bytes()[..]), (0, ASSIGNMENT));
    member
}

fn commit_request((generation, member_id): &(i32, String), offset: i64) -> Request {
    let request = Request::new(8, 2).string("g").i32(*generation).string(member_id).i64(-1);
    request.partition("orders", 0).i64(offset).string("")
}

/// Returns the committed offset and the partition's error code.
fn fetch_offset(client: &mut Client) -> (i64, i16) {
    let mut response = client.call(&Request::new(9, 1).string("g").partition("orders", 0));
    let offset = response.partition().i64();
    let _metadata = response.string();
    (offset, response.i16())
}

#[test]
fn a_join_is_delayed_until_the_other_members_rejoin() {
    let broker = Broker::new();
    let mut first = connect(&broker);
    let mut second = connect(&broker);
    let member = join_alone(&broker, &mut first);
    let group = broker.log.describe_group("g").unwrap();
    assert!(matches!(group.protocol, GroupProtocol::Classic { .. }));
    assert_eq!((group.state, &group.members[0].assigned), (GroupState::Stable, &vec![("orders", 0).into()]));

    second.send(&join_request(""));
    assert_eq!(second.try_read_frame().unwrap(), None);
    assert_eq!(first.call(&member_request(12, &member)).i16(), 27);
    second.was_woken();
    assert_eq!(joined(first.call(&join_request(&member.1))).0, 2);
    assert!(second.was_woken());
    assert_eq!(joined(second.receive().unwrap()).0, 2);
    assert_eq!(first.call(&commit_request(&member, 1)).partition().i16(), 22);
}

/// Adds a member to the group that sends no heartbeats, and returns its session timeout.
fn add_silent_classic_member(broker: &Broker) -> Duration {
    join_alone(broker, &mut connect(broker));
    Duration::from_secs(10)
}

/// Like [`add_silent_classic_member`], for KIP-848. A static member stays in its group after it is closed.
fn add_closed_static_member(broker: &Broker) -> Duration {
    let mut consumer = broker.log.consumer("g").subscribe(["orders"]).instance_id("i").open().unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    consumer.close().unwrap();
    Duration::from_secs(45)
}

/// Checks that `finds_no_member` becomes true at the very end of the session, without waiting for a timer.
#[track_caller]
fn assert_member_expires_on_time(add_member: fn(&Broker) -> Duration, finds_no_member: fn(&Broker) -> bool) {
    let broker = Broker::new();
    let session_timeout = add_member(&broker);
    for _ in 1..session_timeout.as_secs() {
        broker.clock.advance(Duration::from_secs(1));
        broker.log.tick();
    }
    broker.clock.advance(Duration::from_millis(999));
    broker.log.tick();
    assert!(!finds_no_member(&broker), "the member expired early");
    broker.clock.advance(Duration::from_millis(1));
    assert!(finds_no_member(&broker), "the expired member still counts");
}

#[test]
fn administration_does_not_count_an_expired_member() {
    for add_member in [add_silent_classic_member, add_closed_static_member] {
        assert_member_expires_on_time(add_member, |broker| broker.log.describe_group("g").unwrap().members.is_empty());
        assert_member_expires_on_time(add_member, |broker| {
            broker.log.list_groups().unwrap()[0].state == GroupState::Empty
        });
        assert_member_expires_on_time(add_member, |broker| broker.log.delete_group("g").is_ok());
        assert_member_expires_on_time(add_member, |broker| {
            broker.log.reset_group_offsets("g", "orders", OffsetResetTarget::Latest).is_ok()
        });
        assert_member_expires_on_time(add_member, |broker| {
            connect(broker).call(&commit_request(&(-1, String::new()), 0)).partition().i16() == 0
        });
    }
}

#[test]
fn an_expired_member_does_not_keep_out_the_other_protocol() {
    assert_member_expires_on_time(add_silent_classic_member, |broker| {
        let consumer = broker.log.consumer("g").subscribe(["orders"]).open();
        consumer.and_then(|mut consumer| consumer.poll(Duration::ZERO)).is_ok()
    });
}

#[test]
fn an_oversized_assignment_starts_a_rebalance() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    let (_, id) = join_alone(&broker, &mut client);
    let member = joined(client.call(&join_request(&id)));
    // Together with the subscription, this exceeds 16 MiB.
    let assignment = vec![0; 16 << 20];
    assert_eq!(client.call(&member_request(14, &member).i32(1).string(&id).bytes(&assignment)).i16(), 27);
}

#[test]
fn an_embedded_consumer_takes_over_a_classic_group_once_it_is_empty() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    let member = join_alone(&broker, &mut client);
    assert_eq!(client.call(&commit_request(&member, 5)).partition().i16(), 0);
    let poll = |broker: &Broker| broker.log.consumer("g").subscribe(["orders"]).open()?.poll(Duration::ZERO).map(drop);
    assert!(matches!(poll(&broker), Err(Error::InconsistentGroupProtocol { .. })));

    let broker = broker.crash();
    let group = broker.log.describe_group("g").unwrap();
    assert_eq!((group.state, group.offsets[0].committed.offset), (GroupState::Empty, Offset(5)));
    assert_eq!(connect(&broker).call(&member_request(12, &member)).i16(), 25);
    // Only the effect on the group matters.
    let _ = poll(&broker);
    assert_eq!(broker.log.describe_group("g").unwrap().protocol, GroupProtocol::Consumer);
}

#[test]
fn each_partition_of_a_commit_has_its_own_error() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    let mut request = Request::new(8, 2).string("g").i32(-1).string("").i64(-1).i32(1).string("orders").i32(3);
    for (index, offset, metadata) in [(0, 4, ""), (1, 5, ""), (0, 6, &*"m".repeat(4097))] {
        request = request.i32(index).i64(offset).string(metadata);
    }
    let mut response = client.call(&request);
    response.skip(4).string();
    assert_eq!(response.array(|partition| partition.skip(4).i16()), [0, 3, 12]);
    assert_eq!(fetch_offset(&mut client), (4, 0));
}

#[test]
fn a_negative_offset_is_read_back_only_by_kafka_clients() {
    let mut broker = Broker::new();
    for negative in [-1, -2, i64::MIN] {
        let mut client = connect(&broker);
        for offset in [5, negative] {
            assert_eq!(client.call(&commit_request(&(-1, String::new()), offset)).partition().i16(), 0);
        }
        assert_eq!(fetch_offset(&mut client), (negative, 0));
        broker = broker.crash();
        assert_eq!(fetch_offset(&mut connect(&broker)), (negative, 0));
        assert!(broker.log.describe_group("g").unwrap().offsets.is_empty());
    }
}

#[test]
fn a_negative_offset_in_a_transaction_takes_effect_only_if_it_commits() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    client.call(&commit_request(&(-1, String::new()), 5));
    for (commits, expected) in [(0, 5), (1, -1)] {
        let mut response = client.call(&Request::new(22, 0).string("id").i32(60_000));
        let id = response.skip(6).i64();
        let epoch = response.i16();
        let producer = |api_key| Request::new(api_key, 0).string("id").i64(id).i16(epoch);
        assert_eq!(client.call(&producer(25).string("g")).skip(4).i16(), 0);
        let commit = Request::new(28, 0).string("id").string("g").i64(id).i16(epoch).partition("orders", 0);
        assert_eq!(client.call(&commit.i64(-1).string("")).skip(4).partition().i16(), 0);
        assert_eq!(client.call(&producer(26).i8(commits)).skip(4).i16(), 0);
        broker.log.tick();
        assert_eq!(fetch_offset(&mut client), (expected, 0));
    }
}

#[test]
fn an_offset_fetch_checks_the_member_of_a_kip_848_group() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    // Returns the group's error, which comes before two tag counts.
    let fetch = |client: &mut Client, member_id: &str, epoch: i32| {
        let request = Request::new(9, 9).i8(0).i8(2).compact("g").compact(member_id).i32(epoch).raw(&[0; 4]);
        let mut response = client.call(&request);
        let length = response.0.len();
        response.skip(length - 4).i16()
    };
    client.call(&commit_request(&(-1, String::new()), 5));
    assert_eq!(fetch(&mut client, "m", 1), 0);
    let join = Request::new(68, 0).i8(0).compact("g").compact("m").i32(0).i16(0).i32(30_000);
    let mut response = client.call(&join.i8(2).compact("orders").i8(0).i8(1).i8(0));
    assert_eq!(response.skip(5).i16(), 0);
    let epoch = response.skip(3).i32();
    let members = [("m", epoch), ("", -1), ("m", epoch - 1), ("m", epoch + 1), ("other", epoch)];
    assert_eq!(members.map(|(member_id, epoch)| fetch(&mut client, member_id, epoch)), [0, 0, 113, 113, 25]);
}

#[test]
fn a_negative_partition_index_is_an_unknown_partition() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    let mut request = Request::new(8, 2).string("g").i32(-2).string("").i64(-1).i32(1).string("orders").i32(3);
    for index in [-1, 0, i32::MIN] {
        request = request.i32(index).i64(4).string("");
    }
    let mut response = client.call(&request);
    response.skip(4).string();
    assert_eq!(response.array(|partition| (partition.i32(), partition.i16())), [(-1, 3), (0, 0), (i32::MIN, 3)]);
}

/// Sends the heartbeat of a member that owns nothing, and that joins with the pattern `.*`. Updates `epoch`, and returns
/// the member's assigned topics.
fn heartbeat_with_pattern(broker: &Broker, epoch: &mut i32) -> Vec<String> {
    let request = Request::flexible(68, 1).compact("g").compact("m").i32(*epoch).i16(0).i32(30_000).i8(0);
    let request = if *epoch == 0 { request.compact(".*") } else { request.i8(0) };
    let mut response = connect(broker).call(&request.i8(0).count(0).end(1));
    assert_eq!(response.skip(5).i16(), 0);
    *epoch = response.skip(3).i32();
    let group = broker.log.describe_group("g").unwrap();
    let mut topics: Vec<_> = group.members[0].assigned.iter().map(|partition| partition.topic.clone()).collect();
    topics.sort();
    topics.dedup();
    topics
}

#[test]
fn a_pattern_matches_internal_topics() {
    assert_eq!(heartbeat_with_pattern(&Broker::new(), &mut 0), ["__consumer_offsets", "orders"]);
}

#[test]
fn a_pattern_matches_only_topics_that_the_client_may_describe() {
    let sees_orders = Arc::new(AtomicBool::new(true));
    let permission = Arc::clone(&sees_orders);
    let authorize = move |access: &Access<'_>| match access.resource {
        Resource::Topic("orders") => permission.load(Ordering::Relaxed),
        Resource::Topic(name) => name == "public",
        _ => true,
    };
    let broker = Broker::with(|server| server.authorizer(authorize));
    let mut epoch = 0;
    assert_eq!(heartbeat_with_pattern(&broker, &mut epoch), ["orders"]);
    for topic in ["public", "secret"] {
        broker.log.create_topic(topic, TopicConfig::new()).unwrap();
    }
    assert_eq!(heartbeat_with_pattern(&broker, &mut epoch), ["orders", "public"]);
    sees_orders.store(false, Ordering::Relaxed);
    assert_eq!(heartbeat_with_pattern(&broker, &mut epoch), ["public"]);
}

#[test]
fn an_incomplete_kip_848_join_is_not_fatal() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    let errors = [-1, 30_000].map(|rebalance_timeout| {
        let join = Request::new(68, 0).i8(0).compact("g").compact("m").i32(0).i16(0).i32(rebalance_timeout);
        client.call(&join.i8(2).compact("orders").i8(0).i8(1).i8(0)).skip(5).i16()
    });
    assert_eq!(errors, [25, 0]);
}

#[test]
fn a_new_coordinator_does_not_turn_clients_away() {
    let cluster = Cluster::start(1);
    let mut response = cluster.connect(0).call(&Request::new(10, 0).string("g"));
    assert_eq!(response.i16(), 0);
    let coordinator = response.i32();
    let mut client = cluster.connect(coordinator);
    wait_until("the coordinator has loaded", || {
        let (_, error) = fetch_offset(&mut client);
        assert!(matches!(error, 0 | 14), "{error}");
        error == 0
    });
    assert_eq!(fetch_offset(&mut cluster.connect((coordinator + 1) % 3)).1, 16);
}

#[test]
fn pipelined_commits_are_submitted_before_the_first_is_durable() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    for offset in 1..=10 {
        client.send(&commit_request(&(-1, String::new()), offset));
    }
    assert_eq!(fetch_offset(&mut connect(&broker)), (10, 0));
    for _ in 1..=10 {
        assert_eq!(client.receive().unwrap().partition().i16(), 0);
    }
    assert_eq!(fetch_offset(&mut connect(&broker.crash())), (10, 0));
}

#[test]
fn transactional_offsets_need_an_open_transaction() {
    let broker = Broker::new();
    let mut client = connect(&broker);
    let mut response = client.call(&Request::new(22, 0).string("id").i32(60_000));
    let id = response.skip(6).i64();
    let epoch = response.i16();
    let producer = |api_key| Request::new(api_key, 0).string("id").i64(id).i16(epoch);
    let commit =
        Request::new(28, 0).string("id").string("g").i64(id).i16(epoch).partition("orders", 0).i64(3).string("");
    assert_eq!(client.call(&commit).skip(4).partition().i16(), 48);
    assert_eq!(client.call(&producer(25).string("g")).skip(4).i16(), 0);
    assert_eq!(client.call(&commit).skip(4).partition().i16(), 0);
    assert_eq!(fetch_offset(&mut client), (-1, 0));
    // Version 7 can require stable offsets. The partition's error comes before three tag counts and the group's error.
    let stable = Request::new(9, 7).i8(0).compact("g").i8(2).compact("orders").i8(2).i32(0).i8(0).i8(1).i8(0);
    assert!(client.call(&stable).0.ends_with(&[0, 88, 0, 0, 0, 0, 0]));
    assert_eq!(client.call(&producer(26).i8(1)).skip(4).i16(), 0);
    broker.log.tick();
    assert_eq!(fetch_offset(&mut client), (3, 0));
    assert_ne!(client.call(&commit).skip(4).partition().i16(), 0);
}

#[test]
fn every_group_request_is_authorized() {
    let deny = |access: &Access<'_>| matches!(access.resource, Resource::Topic(_) | Resource::TransactionalId(_));
    let broker = Broker::with(|server| server.authorizer(deny));
    broker.log.consumer("g").subscribe(["orders"]).open().unwrap().poll(Duration::ZERO).unwrap();
    let mut client = broker.connect();
    let member = (1, "m".to_owned());
    let group = |api_key| Request::new(api_key, 0).string("g");
    for request in [
        join_request(""),
        member_request(12, &member),
        member_request(14, &member).i32(0),
        group(13).string("m"),
        group(47).partition("orders", 0),
    ] {
        assert_eq!(client.call(&request).i16(), 30);
    }
    assert_eq!(client.call(&commit_request(&member, 1)).partition().i16(), 30);
    let commit = Request::new(28, 0).string("id").string("g").i64(0).i16(0).partition("orders", 0).i64(3).string("");
    assert_eq!(client.call(&commit).skip(4).partition().i16(), 30);
    assert_eq!(fetch_offset(&mut client), (-1, 30));
    assert_eq!(client.call(&Request::new(15, 0).i32(1).string("g")).skip(4).i16(), 30);
    assert_eq!(client.call(&Request::new(42, 0).i32(1).string("g")).skip(11).i16(), 30);
    assert_eq!(client.call(&Request::new(69, 0).i8(0).i8(2).compact("g").i8(0).i8(0)).skip(6).i16(), 30);
    let heartbeat = Request::new(68, 0).i8(0).compact("g").compact("m").i32(1).i16(0).i32(-1).i32(0);
    assert_eq!(client.call(&heartbeat).skip(5).i16(), 30);
    assert_eq!(client.call(&Request::new(16, 0)).skip(2).i32(), 0, "the list should hide the group");
}

#[test]
fn kafka_clients_see_no_offset_in_an_added_partition() {
    let broker = Broker::new();
    broker.log.commit_offset("g", ("orders", 0), Offset(0)).unwrap();
    broker.log.increase_partitions_to("orders", 2).unwrap();
    assert_eq!(broker.log.lag("g").unwrap().partitions.len(), 2);
    let mut response = connect(&broker).call(&Request::new(9, 1).string("g").partition("orders", 1));
    assert_eq!(response.partition().i64(), -1);
}
