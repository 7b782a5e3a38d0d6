//! Tests of the events that say why a send, a poll or an election is waiting.

use std::time::Duration;

use taffrail::{Consumer, Producer, Record, TopicConfig};

use crate::events::{assert_event, events_of};
use crate::support::cluster::TestCluster;

const ALL: &str = "taffrail=debug";
const CLUSTER: &str = "taffrail::cluster=debug";

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Starts three nodes for replicas, and node 0 for the controller and the clients.
fn cluster_with_orders(partitions: u32) -> (TestCluster, Producer) {
    let cluster = TestCluster::new(3);
    cluster.create_topic("orders", TopicConfig::new().partitions(partitions).replication_factor(3));
    let producer = cluster.log(0).producer().open().unwrap();
    producer.send("orders", Record::new("placed")).unwrap().wait().unwrap();
    (cluster, producer)
}

/// Sends a record, and runs the cluster without waiting for the acknowledgement.
fn send_and_run(cluster: &TestCluster, producer: &Producer, duration: Duration) {
    let _delivery = producer.send("orders", Record::new("stalled")).unwrap();
    cluster.run_for(duration);
}

fn consumer(cluster: &TestCluster, node: u32) -> Consumer {
    cluster.log(node).consumer("billing").subscribe(["orders"]).open().unwrap()
}

fn poll_for(cluster: &TestCluster, consumer: &mut Consumer, duration: Duration) {
    let end = cluster.now().after(duration);
    while cluster.now() < end {
        consumer.poll(Duration::from_millis(100)).unwrap();
    }
}

fn only_member(cluster: &TestCluster) -> String {
    cluster.log(0).describe_group("billing").unwrap().members[0].id.clone()
}

#[test]
fn stalled_send_names_the_silent_leader() {
    let (cluster, producer) = cluster_with_orders(1);
    let leader = cluster.leader("orders", 0);
    cluster.block(0, leader);
    let events = events_of(CLUSTER, || send_and_run(&cluster, &producer, seconds(2)));
    assert_event(&events, &[&format!("ProduceRequest to node {leader} has taken over 1s"), "silent for 1", "node=0"]);
    cluster.heal();
}

#[test]
fn stalled_send_names_the_replica_that_it_waits_for() {
    let (cluster, producer) = cluster_with_orders(1);
    let follower = cluster.followers("orders", 0)[0];
    cluster.pause(follower);
    let events = events_of(CLUSTER, || send_and_run(&cluster, &producer, seconds(2)));
    assert_event(&events, &["offset 1 of orders-0 has waited", &format!("replicas [{follower}] have not confirmed")]);
    assert_eq!(events.matches("offset 1 of orders-0").count(), 1, "{events}");
    cluster.resume(follower);
}

#[test]
fn stalled_send_names_the_small_isr_and_then_the_election() {
    let (cluster, producer) = cluster_with_orders(1);
    let leader = cluster.leader("orders", 0);
    for follower in cluster.followers("orders", 0) {
        cluster.stop(follower);
    }
    let events = events_of(CLUSTER, || send_and_run(&cluster, &producer, seconds(1)));
    assert_event(&events, &["sending a batch to orders-0 failed", "has 1 in-sync replicas but needs 2", "node=0"]);

    let events = events_of(CLUSTER, || {
        cluster.power_loss(leader);
        cluster.run_for(seconds(10));
    });
    assert_eq!(events.matches("batches wait until orders-0 has a leader").count(), 1, "{events}");
}

#[test]
fn stalled_send_names_the_narrow_link() {
    let (cluster, mut producer) = cluster_with_orders(1);
    let leader = cluster.leader("orders", 0);
    cluster.limit_bandwidth(0, leader, Some(50_000));
    let events = events_of(CLUSTER, || {
        let value = [0; 1000];
        for _ in 0..300 {
            let _ = producer.send("orders", Record::new(&value)).unwrap();
        }
        producer.flush().unwrap();
    });
    assert_event(&events, &["producers have a backlog", &format!("links to leader {leader}"), "bytes in flight"]);
    assert!(events.lines().count() < 20, "{events}");
}

#[test]
fn stalled_commits_name_the_state_of_their_coordinators() {
    let (cluster, _producer) = cluster_with_orders(1);
    let mut consumer = consumer(&cluster, 0);
    poll_for(&cluster, &mut consumer, seconds(1));
    let mut transactional = cluster.log(0).transactional_producer("payments").open().unwrap();
    let transaction = transactional.begin().unwrap();
    transaction.send("orders", Record::new("paid")).unwrap().wait().unwrap();
    cluster.stop(1);
    cluster.stop(2);
    let events = events_of(CLUSTER, || {
        consumer.commit().unwrap_err();
        transaction.commit().unwrap_err();
    });
    for topic in ["__consumer_offsets", "__transaction_state"] {
        assert_event(&events, &["taffrail::cluster::retry", topic, "has 1 in-sync replicas but needs 2"]);
    }
}

#[test]
fn stalled_group_names_the_member_that_does_not_poll() {
    let (cluster, _producer) = cluster_with_orders(2);
    let mut busy = consumer(&cluster, 0);
    poll_for(&cluster, &mut busy, seconds(1));
    let member = only_member(&cluster);
    let mut waiting = consumer(&cluster, 0);
    let events = events_of(ALL, || poll_for(&cluster, &mut waiting, seconds(20)));
    assert_event(&events, &[r#"group "billing" is Reconciling"#, "with 2 members"]);
    assert_event(&events, &[&member, "must poll to revoke partitions", r#"group="billing""#]);
    assert_eq!(events.matches("waits up to").count(), 1, "{events}");

    let events = events_of(ALL, || {
        poll_for(&cluster, &mut busy, seconds(1));
        poll_for(&cluster, &mut waiting, seconds(1));
    });
    assert_event(&events, &["a consumer has revoked 1 partitions"]);
    assert_event(&events, &[r#"received ["orders-"#]);
    assert_event(&events, &[r#"group "billing" is Stable"#]);
}

#[test]
fn stalled_group_names_the_member_that_is_silent() {
    let (cluster, _producer) = cluster_with_orders(1);
    let mut consumer = consumer(&cluster, 0);
    poll_for(&cluster, &mut consumer, seconds(1));
    let member = only_member(&cluster);
    cluster.pause(0);
    let events = events_of(ALL, || cluster.run_for(seconds(20)));
    assert_event(&events, &[&member, "has stopped sending heartbeats", r#"group="billing""#]);
    cluster.resume(0);
}

#[test]
fn restarted_leader_ends_the_fetch_sessions() {
    let (cluster, _producer) = cluster_with_orders(1);
    let leader = cluster.leader("orders", 0);
    let follower = cluster.followers("orders", 0)[0];
    let mut consumer = consumer(&cluster, follower);
    poll_for(&cluster, &mut consumer, seconds(1));
    // A consumer that learns of the election drops its session before a fetch can fail.
    cluster.block(0, follower);
    let events = events_of(CLUSTER, || {
        cluster.restart(leader);
        poll_for(&cluster, &mut consumer, seconds(2));
    });
    assert_event(&events, &[&format!("a consumer's fetch session with node {leader} ended"), "error="]);
    assert_event(&events, &[&format!("the fetch session with leader {leader} ended"), "error="]);
    assert_event(&events, &["leads orders-0 in epoch", "node=0"]);
    cluster.heal();
}

#[test]
fn stalled_election_names_the_replicas_that_have_reported() {
    let (cluster, _producer) = cluster_with_orders(1);
    for node in 1..=3 {
        cluster.power_loss(node);
    }
    cluster.run_for(seconds(10));
    let candidate = cluster.state("orders", 0).eligible_leaders[0].0;
    let events = events_of(CLUSTER, || {
        cluster.restart(candidate);
        cluster.run_for(seconds(2));
    });
    assert_event(&events, &["the election of orders-0 compares logs", &format!("nodes [{candidate}] have reported")]);
}

#[test]
fn quorum_without_a_majority_names_the_silent_voters() {
    let cluster = TestCluster::builder(2).voters([0, 1, 2]).start();
    let events = events_of(CLUSTER, || {
        cluster.isolate(0);
        cluster.run_for(seconds(10));
    });
    assert_event(&events, &["the quorum has no known leader", "role is Candidate", "node=0"]);
    assert_event(&events, &["to node 1 has taken over", "node=0"]);
    assert_event(&events, &["to the controller failed", "node=0"]);
}

#[test]
fn healthy_cluster_logs_nothing_while_idle_or_under_load() {
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
    cluster.create_topic("orders", TopicConfig::new().partitions(3).replication_factor(3));
    let producer = cluster.log(1).producer().open().unwrap();
    let mut transactional = cluster.log(2).transactional_producer("payments").open().unwrap();
    let mut consumer = consumer(&cluster, 0);
    let mut work = |rounds| {
        for _ in 0..rounds {
            for key in ["a", "b", "c", "d", "e", "f"] {
                let _ = producer.send("orders", Record::new("placed").key(key)).unwrap();
            }
            for _ in 0..2 {
                let transaction = transactional.begin().unwrap();
                transaction.send("orders", Record::new("paid")).unwrap();
                transaction.commit().unwrap();
            }
            poll_for(&cluster, &mut consumer, Duration::from_millis(100));
            consumer.commit().unwrap();
        }
    };
    cluster.run_for(seconds(1));
    work(10);

    assert_eq!(events_of(ALL, || work(50)), "");
    assert_eq!(events_of(ALL, || poll_for(&cluster, &mut consumer, seconds(30))), "");
}
