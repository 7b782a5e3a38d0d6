//! Tests of the requests with which Kafka's tools administer replicas, nodes and ACLs.

use std::collections::BTreeMap;

use taffrail::TopicConfig;
use taffrail::cluster::ReassignmentPlan;
use taffrail::types::NodeId;
use taffrail::wire::{Access, Operation, Resource};

use super::client::{Client, Request};
use super::{Broker, Cluster, batch, produce};
use crate::support::{WATCHDOG, wait_until};

/// Returns a request that reassigns partitions of `orders`. `None` cancels.
fn reassign_request(targets: &[(i32, Option<&[i32]>)]) -> Request {
    let mut request = Request::flexible(45, 0).i32(30_000).count(1).compact("orders").count(targets.len());
    for &(index, replicas) in targets {
        request = match replicas {
            Some(replicas) => request.i32(index).numbers(replicas).end(1),
            None => request.i32(index).i8(0).end(1),
        };
    }
    request.end(2)
}

/// Returns the error code of the first partition.
fn reassign(client: &mut Client, targets: &[(i32, Option<&[i32]>)]) -> i16 {
    client.call(&reassign_request(targets)).skip(21).i16()
}

fn list_request() -> Request {
    Request::flexible(46, 0).i32(30_000).i8(0).end(1)
}

fn quorum_request() -> Request {
    Request::flexible(55, 2).count(1).compact("__cluster_metadata").count(1).i32(0).end(3)
}

fn add_voter_request(cluster: &str, node: i32) -> Request {
    Request::flexible(80, 0).compact(cluster).i32(30_000).i32(node).raw(&[1; 16]).count(0).end(1)
}

fn remove_voter_request(node: i32, directory_id: &[u8]) -> Request {
    Request::flexible(81, 0).i8(0).i32(node).raw(directory_id).end(1)
}

fn unregister_request(node: i32) -> Request {
    Request::flexible(64, 0).i32(node).end(1)
}

fn move_request(directory: &str, index: i32) -> Request {
    Request::new(34, 1).i32(1).string(directory).partition("orders", index)
}

/// Returns the error code of a flexible response, which follows the throttle time.
fn error(client: &mut Client, request: &Request) -> i16 {
    client.call(request).skip(5).i16()
}

/// Returns the directory id of each voter.
fn voters(client: &mut Client) -> BTreeMap<i32, Vec<u8>> {
    let mut response = client.call(&quorum_request());
    assert_eq!(response.skip(1).i16(), 0);
    let count = response.skip(45).0.split_to(1)[0] - 1;
    let mut voters = BTreeMap::new();
    for _ in 0..count {
        voters.insert(response.i32(), response.0[..16].to_vec());
        response.skip(41);
    }
    voters
}

#[test]
fn reassignment_is_listed_until_it_is_cancelled_or_complete() {
    let cluster = Cluster::start(1);
    cluster.logs[0].create_topic("orders", TopicConfig::new().partitions(2).replication_factor(1)).unwrap();
    let admin = cluster.logs[0].cluster().unwrap();
    admin.reassign(&ReassignmentPlan::new().assign(("orders", 0), [NodeId(0)])).unwrap();
    admin.wait_for_reassignments(WATCHDOG).unwrap();
    cluster.network.disconnect(NodeId(2));

    // The rejected partition does not affect the other one.
    let mut client = cluster.connect(1);
    assert_eq!(reassign(&mut client, &[(1, Some(&[9])), (0, Some(&[2]))]), 39);
    let partition = Request::expected().count(1).compact("orders").count(1).i32(0);
    client.call(&list_request()).skip(8).assert_rest(&partition.numbers(&[2, 0]).numbers(&[2]).numbers(&[0]).end(3));
    let nothing = Request::expected().i16(0).i8(0).count(0).end(1);
    let other = Request::flexible(46, 0).i32(0).count(1).compact("orders").numbers(&[1]).end(2);
    client.call(&other).skip(5).assert_rest(&nothing);

    assert_eq!([0, 0, 2].map(|index| reassign(&mut client, &[(index, None)])), [0, 85, 3]);
    cluster.network.reconnect(NodeId(2));
    assert_eq!(reassign(&mut client, &[(0, Some(&[1]))]), 0);
    cluster.logs[1].cluster().unwrap().wait_for_reassignments(WATCHDOG).unwrap();
    client.call(&list_request()).skip(5).assert_rest(&nothing);
    assert_eq!(super::metadata(&mut client, Some("orders")).topics[0].2[0], 1);
}

/// Sets or deletes a broker's rate for the `side` "leader" or "follower", and returns the error code.
fn set_throttle(client: &mut Client, node: &str, side: &str, rate: Option<&str>) -> i16 {
    let setting =
        Request::new(44, 0).i32(1).i8(4).string(node).i32(1).string(&format!("{side}.replication.throttled.rate"));
    client.call(&setting.i8(rate.is_none().into()).nullable(rate).i8(0)).skip(8).i16()
}

#[test]
fn broker_throttle_holds_a_reassignment_back_until_it_is_deleted() {
    for (node, side) in [("0", "leader"), ("1", "follower"), ("", "leader")] {
        let cluster = Cluster::start(1);
        let mut client = cluster.connect(0);
        let admin = cluster.logs[0].cluster().unwrap();
        cluster.logs[0]
            .create_topic("orders", TopicConfig::new().replication_factor(1).set("retention.ms", "-1").unwrap())
            .unwrap();
        assert_eq!(reassign(&mut client, &[(0, Some(&[0]))]), 0);
        admin.wait_for_reassignments(WATCHDOG).unwrap();
        for _ in 0..3 {
            wait_until("node 0 leads", || produce(&mut client, "orders", &batch(&"v".repeat(5000))).is_ok());
        }
        assert_eq!(set_throttle(&mut client, node, side, Some("1")), 0);
        assert_eq!(reassign(&mut client, &[(0, Some(&[1]))]), 0);
        // The first batch uses the allowance of more than an hour.
        wait_until("one batch is copied", || admin.reassignments().unwrap()[0].remaining_offsets == Some(2));
        assert_eq!(set_throttle(&mut client, node, side, None), 0);
        admin.wait_for_reassignments(WATCHDOG).unwrap();
    }
}

#[test]
fn broker_throttles_are_validated_and_described() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let key = "leader.replication.throttled.rate";
    for (node, rate, code, value, source) in
        [("", "5", 0, "5", 3), ("0", "-1", 40, "5", 3), ("x", "6", 42, "5", 3), ("0", "7", 0, "7", 2)]
    {
        assert_eq!(set_throttle(&mut client, node, "leader", Some(rate)), code);
        let mut response = client.call(&Request::new(32, 1).i32(1).i8(4).string("0").i32(1).string(key).i8(0));
        response.skip(20).assert_rest(&Request::expected().string(key).string(value).i8(0).i8(source).i8(0).i32(0));
    }
}

#[test]
fn reassignment_can_be_required_to_keep_the_replication_factor() {
    let cluster = Cluster::start(1);
    cluster.logs[0].create_topic("orders", TopicConfig::new().replication_factor(1)).unwrap();
    for (allows_change, replicas, code) in [(0, &[1, 2][..], 38), (0, &[2], 0), (1, &[1, 2], 0)] {
        let topic = Request::flexible(45, 1).i32(30_000).i8(allows_change).count(1).compact("orders");
        assert_eq!(cluster.connect(1).call(&topic.count(1).i32(0).numbers(replicas).end(3)).skip(22).i16(), code);
    }
}

#[test]
fn node_joins_and_leaves_the_quorum_and_is_unregistered() {
    let cluster = Cluster::start(1);
    let mut client = cluster.connect(1);
    assert_eq!(error(&mut client, &add_voter_request("other", 2)), 104);
    assert_eq!(error(&mut client, &add_voter_request("test", 9)), 42);
    assert_eq!(error(&mut client, &add_voter_request("test", 2)), 0);
    wait_until("the voter is described", || voters(&mut client).into_keys().eq([0, 2]));
    let directory_id = voters(&mut client).remove(&2).unwrap();
    assert_eq!(error(&mut client, &remove_voter_request(2, &[1; 16])), 127);
    assert_eq!(error(&mut client, &remove_voter_request(2, &directory_id)), 0);
    wait_until("the voter is gone", || voters(&mut client).into_keys().eq([0]));

    assert_eq!(error(&mut client, &unregister_request(2)), 42);
    cluster.logs[2].clone().close().unwrap();
    wait_until("the node is unregistered", || error(&mut client, &unregister_request(2)) == 0);
    assert_eq!(error(&mut client, &unregister_request(2)), 102);
}

#[test]
fn standalone_log_answers_as_a_cluster_of_one_node() {
    let broker = Broker::new();
    let mut client = broker.connect();
    assert_eq!(voters(&mut client), BTreeMap::from([(0, vec![0; 16])]));
    assert_eq!([0, 1].map(|node| reassign(&mut client, &[(0, Some(&[node]))])), [0, 39]);
}

#[test]
fn log_directory_lists_the_sizes_of_its_replicas() {
    let broker = Broker::new();
    broker.log.create_topic("other", TopicConfig::new()).unwrap();
    let mut client = broker.connect();
    produce(&mut client, "orders", &batch("a")).unwrap();
    let size = batch("a").len().try_into().unwrap();
    let expected = Request::expected().i32(1).i16(0).string("/log").partition("orders", 0).i64(size).i64(0).i8(0);
    client.call(&Request::new(35, 1).partition("orders", 0)).skip(4).assert_rest(&expected);
    for (directory, index, code) in [("/log", 0, 0), ("/log", 1, 9), ("/other", 0, 57)] {
        assert_eq!(client.call(&move_request(directory, index)).skip(4).partition().i16(), code);
    }
}

#[test]
fn described_default_replication_factor_counts_cordoned_nodes() {
    let cluster = Cluster::start(1);
    cluster.logs[0].cluster().unwrap().cordon_node(NodeId(2)).unwrap();
    let key = "default.replication.factor";
    let request = Request::new(32, 1).i32(1).i8(4).string("0").i32(1).string(key).i8(0);
    let mut response = cluster.connect(0).call(&request);
    assert_eq!([response.skip(20).string(), response.string()], [key, "3"]);
}

#[test]
fn broker_settings_have_the_topic_defaults_and_cannot_be_set() {
    let broker = Broker::with(|server| server.topic_defaults(TopicConfig::new().set("retention.ms", "5000").unwrap()));
    let mut client = broker.connect();
    let resource = |api_key, version| Request::new(api_key, version).i32(1).i8(4).string("0").i32(1);
    for (key, value) in
        [("log.retention.ms", "5000"), ("log.cleanup.policy", "delete"), ("default.replication.factor", "1")]
    {
        let mut response = client.call(&resource(32, 1).string(key).i8(0));
        assert_eq!([response.skip(20).string(), response.string()], [key, value]);
    }
    let setting = resource(44, 0).string("log.retention.ms");
    assert_eq!(client.call(&setting.clone().i8(0).string("1").i8(0)).skip(8).i16(), 42);
    assert_eq!(client.call(&setting.i8(1).nullable(None).i8(0)).skip(8).i16(), 0);
}

#[test]
fn each_request_needs_its_operation_on_the_cluster() {
    use Operation::{Alter, Describe};
    let acl = |request: Request| request.i8(2).string("orders").i8(3).string("User:ann").string("*").i8(3).i8(3);
    // Each request, with the position of its error code, the operation, and the code if that is allowed.
    let cases = [
        (acl(Request::new(29, 1)), 4, Describe, 54),
        (acl(Request::new(30, 1).i32(1)), 8, Alter, 54),
        (acl(Request::new(31, 1).i32(1)), 8, Alter, 54),
        (move_request("/log", 0), 24, Alter, 0),
        (Request::flexible(35, 4).i8(0).end(1), 5, Describe, 0),
        (reassign_request(&[]), 5, Alter, 0),
        (list_request(), 5, Describe, 0),
        (quorum_request(), 1, Describe, 0),
        (unregister_request(0), 5, Alter, 42),
        (add_voter_request("other", 1), 5, Alter, 104),
        (remove_voter_request(0, &[0; 16]), 5, Alter, 42),
    ];
    for allowed in [Describe, Alter] {
        let authorize = move |access: &Access<'_>| access.operation == allowed && access.resource == Resource::Cluster;
        let broker = Broker::with(|server| server.authorizer(authorize));
        for (case, (request, position, needed, code)) in cases.iter().enumerate() {
            let expected = if *needed == allowed { *code } else { 31 };
            assert_eq!(broker.connect().call(request).skip(*position).i16(), expected, "case {case}");
        }
    }
}

/// franz-go reports the latest release of which the server has every request.
#[test]
fn every_client_request_of_kafka_2_5_is_advertised() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let keys = client.call(&Request::new(18, 0)).skip(2).array(|api| (api.i16(), api.i32()).0);
    let missing: Vec<_> = (0..=47).filter(|key| !keys.contains(key)).collect();
    // Only a controller and its brokers exchange these.
    assert_eq!(missing, [4, 5, 6, 7]);
    assert_eq!(client.call(&Request::new(41, 1).i32(-1)).i16(), 61);
}
