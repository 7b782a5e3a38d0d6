//! Leaders that Kafka clients can reach, while other nodes cannot.

use std::time::Duration;

use taffrail::{ErrorKind, Offset, Record, TopicConfig};

use crate::support::cluster::TestCluster;
use crate::support::wire_client::{NOT_LEADER_OR_FOLLOWER, WireClient, advertise};

const SECOND: Duration = Duration::from_secs(1);
const ACKS_ALL: i16 = -1;
const NOT_COORDINATOR: i16 = 16;

fn start() -> TestCluster {
    let cluster = TestCluster::builder(3).customize(advertise).start();
    cluster.create_topic("t", TopicConfig::new());
    cluster.run_for(SECOND);
    cluster
}

#[test]
fn isolated_leader_sends_its_clients_to_its_followers() {
    let cluster = start();
    let leader = cluster.leader("t", 0);
    let followers = cluster.followers("t", 0);
    let mut client = WireClient::connect(&cluster, leader);
    let cut_at = cluster.now();
    cluster.isolate(leader);
    assert_eq!(client.produce("t", 0, ACKS_ALL), NOT_LEADER_OR_FOLLOWER);
    assert!(cluster.now().since(cut_at) < 7 * SECOND);
    assert_eq!(client.produce("t", 0, /* acks */ 1), NOT_LEADER_OR_FOLLOWER);
    assert_eq!(client.fetch("t", 0), NOT_LEADER_OR_FOLLOWER);
    let named: Vec<u32> = (0..20).map(|_| client.leaders("t")[0].try_into().unwrap()).collect();
    assert!(followers.iter().all(|node| named.contains(node)) && !named.contains(&leader), "{named:?}");
}

#[test]
fn leader_that_is_cut_off_with_one_follower_sends_its_clients_to_the_other() {
    let cluster = start();
    let leader = cluster.leader("t", 0);
    let followers = cluster.followers("t", 0);
    let mut client = WireClient::connect(&cluster, leader);
    for inside in [leader, followers[0]] {
        for outside in [0, followers[1]] {
            cluster.block(inside, outside);
            cluster.block(outside, inside);
        }
    }
    cluster.run_for(7 * SECOND);
    for _ in 0..20 {
        assert_eq!(client.leaders("t"), [i32::try_from(followers[1]).unwrap()]);
    }
    assert_eq!(client.produce("t", 0, ACKS_ALL), NOT_LEADER_OR_FOLLOWER);
}

#[test]
fn isolated_coordinator_sends_its_clients_away() {
    let cluster = start();
    cluster.log(0).consumer("g").assign([("t", 0)]).open().unwrap().commit_offsets([(("t", 0), Offset::ZERO)]).unwrap();
    let coordinator = WireClient::connect(&cluster, 0).coordinator("g");
    let mut client = WireClient::connect(&cluster, coordinator.try_into().unwrap());
    cluster.isolate(coordinator.try_into().unwrap());
    cluster.run_for(7 * SECOND);
    assert_eq!(client.heartbeat("g"), NOT_COORDINATOR);
    assert_ne!(client.coordinator("g"), coordinator);
}

#[test]
fn write_that_a_stranded_leader_gives_up_may_still_be_committed() {
    let cluster = start();
    let leader = cluster.leader("t", 0);
    let producer = cluster.log(leader).producer().delivery_timeout(10 * SECOND).open().unwrap();
    cluster.isolate(leader);
    let error = producer.send("t", Record::new("a")).unwrap().wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
}

#[test]
fn isolated_node_serves_the_partitions_that_only_it_has() {
    let cluster = start();
    cluster.create_topic("single", TopicConfig::new().replication_factor(1));
    let leader = cluster.leader("single", 0);
    cluster.isolate(leader);
    cluster.run_for(10 * SECOND);
    let mut client = WireClient::connect(&cluster, leader);
    assert_eq!(client.leaders("single"), [i32::try_from(leader).unwrap()]);
    assert_eq!(client.produce("single", 0, ACKS_ALL), 0);
}

#[test]
fn leader_serves_clients_without_a_quorum_whenever_it_has_its_followers() {
    let cluster = start();
    let leader = cluster.leader("t", 0);
    let mut client = WireClient::connect(&cluster, leader);
    let producer = cluster.log(leader).producer().open().unwrap();
    cluster.kill(0);
    cluster.run_for(10 * SECOND);
    cluster.clock().advance(10 * SECOND);
    assert_eq!(client.produce("t", 0, ACKS_ALL), 0);

    cluster.isolate(leader);
    let delivery = producer.send("t", Record::new("b")).unwrap();
    cluster.run_for(10 * SECOND);
    cluster.heal();
    delivery.wait().unwrap();
    cluster.run_for(SECOND);
    assert_eq!(client.leaders("t"), [i32::try_from(leader).unwrap()]);
    assert_eq!(cluster.values(leader, "t", 0), ["a", "b"]);
}
