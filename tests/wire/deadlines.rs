//! Tests that a node responds to its clients in time while it is cut from its peers.

use std::time::Duration;

use taffrail::TopicConfig;
use taffrail::wire::Server;

use super::client::{Client, Request, Response};
use super::{batch, produce_result, topic_error};
use crate::support::cluster::TestCluster;

const REQUEST_TIMED_OUT: i16 = 7;
const COORDINATOR_NOT_AVAILABLE: i16 = 15;

/// A node that its clients can reach, but its peers cannot.
struct IsolatedNode {
    cluster: TestCluster,
    server: Server,
}

impl IsolatedNode {
    /// Isolates the leader of `topic`, which has one partition.
    fn leader_of(topic: &str) -> Self {
        let cluster = TestCluster::builder(3)
            .config(|config| config.offsets_topic_partitions(1).transaction_topic_partitions(1))
            // Otherwise, the leader would send its clients away before the deadlines of their requests.
            .config(|config| config.session_timeout(Duration::from_secs(3600)))
            .customize(|id, log| log.advertised_address(format!("node-{id}"), 9092))
            .start();
        cluster.create_topic("orders", TopicConfig::new());
        let mut node = Self { server: Server::builder(&cluster.log(1)).build().unwrap(), cluster };
        for key_type in [0, 1] {
            node.call_within(2, &Request::new(10, 1).string("g").i8(key_type));
        }
        let leader = node.cluster.leader(topic, 0);
        node.server = Server::builder(&node.cluster.log(leader)).build().unwrap();
        node.cluster.isolate(leader);
        node
    }

    /// Returns the response, after `seconds` and a little more of virtual time.
    #[track_caller]
    fn call_within(&self, seconds: u64, request: &Request) -> Response {
        let mut client = Client::connect(&self.server);
        client.send(request);
        let mut frame = None;
        for _ in 0..10 * seconds + 3 {
            if frame.is_none() {
                frame = client.try_read_frame().unwrap();
            }
            self.cluster.run_for(Duration::from_millis(100));
        }
        Response(frame.expect("the request should have a response").split_off(4))
    }
}

#[test]
fn isolated_group_coordinator_responds_after_five_seconds() {
    let node = IsolatedNode::leader_of("__consumer_offsets");
    let commit = Request::new(8, 2).string("g").i32(-1).string("").i64(-1).partition("orders", 0).i64(1).string("");
    assert_eq!(node.call_within(5, &commit).partition().i16(), COORDINATOR_NOT_AVAILABLE);
    let join = Request::new(11, 0).string("g").i32(10_000).string("").string("consumer").i32(1).string("a").bytes(&[]);
    for request in [
        join,
        Request::new(9, 1).string("g").partition("orders", 0),
        Request::new(12, 0).string("g").i32(1).string("m"),
        Request::new(15, 0).i32(1).string("g"),
        Request::new(16, 0),
        Request::new(42, 0).i32(1).string("g"),
        Request::new(28, 0).string("id").string("g").i64(0).i16(0).partition("orders", 0).i64(3).string(""),
    ] {
        node.call_within(5, &request);
    }
    let many = (0..100).fold(Request::new(15, 0).i32(100), |request, group| request.string(&group.to_string()));
    node.call_within(25, &many);
}

#[test]
fn isolated_transaction_coordinator_responds_after_five_seconds() {
    let node = IsolatedNode::leader_of("__transaction_state");
    for request in [Request::new(26, 0).string("id").i64(0).i16(0).i8(1), Request::new(22, 0).string("id").i32(1000)] {
        assert_eq!(node.call_within(5, &request).skip(4).i16(), COORDINATOR_NOT_AVAILABLE);
    }
}

#[test]
fn wait_for_a_new_internal_topic_ends_after_five_seconds() {
    let cluster =
        TestCluster::builder(3).customize(|id, log| log.advertised_address(format!("node-{id}"), 9092)).start();
    let node = IsolatedNode { server: Server::builder(&cluster.log(1)).build().unwrap(), cluster };
    node.cluster.isolate(1);
    let find = |key_type| Request::new(10, 1).string("g").i8(key_type);
    let add_offsets = Request::new(25, 0).string("id").i64(0).i16(0).string("g");
    for request in [find(0), find(1), add_offsets] {
        assert_eq!(node.call_within(5, &request).skip(4).i16(), COORDINATOR_NOT_AVAILABLE);
    }
    let find_several = Request::flexible(10, 4).i8(0).count(3).compact("a").compact("b").compact("c").end(1);
    let describe_group = Request::new(15, 0).i32(1).string("g");
    let init_producer = Request::new(22, 0).string("id").i32(1000);
    for request in [find_several, describe_group, init_producer] {
        node.call_within(5, &request);
    }
}

#[test]
fn administration_ends_at_the_timeout_of_the_request() {
    let node = IsolatedNode::leader_of("orders");
    for request in [
        Request::new(19, 2).i32(1).string("new").i32(1).i16(-1).i32(0).i32(0).i32(1000).i8(0),
        Request::new(20, 1).i32(1).string("orders").i32(1000),
        Request::new(37, 0).i32(1).string("orders").i32(2).i32(-1).i32(1000).i8(0),
    ] {
        assert_eq!(topic_error(node.call_within(1, &request)), REQUEST_TIMED_OUT);
    }
    for key in [45, 46] {
        let reassignments = Request::flexible(key, 0).i32(1000).count(0).end(1);
        assert_eq!(node.call_within(1, &reassignments).skip(5).i16(), REQUEST_TIMED_OUT);
    }
}

#[test]
fn timeout_of_a_request_is_limited() {
    let node = IsolatedNode::leader_of("orders");
    let produce = Request::new(0, 3).nullable(None).i16(-1).i32(i32::MAX).partition("orders", 0).bytes(&batch("a"));
    assert_eq!(produce_result(node.call_within(60, &produce)), Err(REQUEST_TIMED_OUT));
    node.call_within(60, &Request::new(21, 0).partition("orders", 0).i64(-1).i32(i32::MAX));
    node.call_within(25, &Request::new(2, 1).i32(-1).partition("orders", 0).i64(-1));
}

#[test]
fn listings_of_one_user_take_turns() {
    let node = IsolatedNode::leader_of("__consumer_offsets");
    let start = |user: &str, request: &Request| {
        let mut client = Client::connect(&node.server);
        client.connection.set_principal(user);
        client.send(request);
        let has_response = client.try_read_frame().unwrap().is_some();
        (client, has_response)
    };
    // These wait for the controller, whereas `DescribeProducers` needs no other node.
    let blocked = [(); 10].map(|()| start("mallory", &Request::new(32, 1).i32(0).i8(0)));
    let describe = Request::flexible(61, 0).count(0).end(1);
    let (mut waiting, has_response) = start("mallory", &describe);
    assert!(!has_response);
    assert!(start("bob", &describe).1);
    drop(blocked);
    waiting.receive().unwrap();
}
