//! How long writes wait when a node fails, with three voters and the default timeouts. Node 0 runs the clients.

use std::time::Duration;

use taffrail::{Producer, Record, TopicConfig};

use crate::support::cluster::{TestCluster, active_nodes};

const SECOND: Duration = Duration::from_secs(1);

fn start(seed: u32) -> (TestCluster, Producer) {
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).seed(seed.into()).start();
    cluster.create_topic("t", TopicConfig::new().partitions(3));
    let producer = cluster.log(0).producer().open().unwrap();
    write(&producer);
    // Each seed continues at another point between two heartbeats.
    cluster.run_for(SECOND + seed * SECOND / 8);
    (cluster, producer)
}

fn write(producer: &Producer) {
    for delivery in [0, 1, 2].map(|index| producer.send("t", Record::new("v").partition(index)).unwrap()) {
        delivery.wait().unwrap();
    }
}

fn other_voter(cluster: &TestCluster) -> u32 {
    cluster.controller() % 3 + 1
}

#[track_caller]
fn assert_pause(target: fn(&TestCluster) -> u32, fail: fn(&TestCluster, u32), limit: Duration) {
    for seed in 0..4 {
        let (cluster, producer) = start(seed);
        let node = target(&cluster);
        let failed_at = cluster.now();
        fail(&cluster, node);
        write(&producer);
        let pause = cluster.now().since(failed_at);
        assert!(pause <= limit, "writes paused for {pause:?} with seed {seed}");
    }
}

#[test]
fn silent_node_is_replaced_without_hints() {
    assert_pause(other_voter, TestCluster::pause, 4 * SECOND);
    assert_pause(TestCluster::controller, TestCluster::pause, 5 * SECOND);
}

#[test]
fn session_spans_six_heartbeats_even_if_their_interval_is_long() {
    let builder = TestCluster::builder(1);
    let cluster = builder.config(|config| config.session_timeout(6 * SECOND).heartbeat_interval(5 * SECOND)).start();
    cluster.run_for(4 * SECOND);
    cluster.pause(1);
    cluster.run_for(4 * SECOND);
    assert_eq!(active_nodes(&cluster.log(0)), [0, 1]);
}

fn kill_with_hints(cluster: &TestCluster, node: u32) {
    cluster.kill(node);
    cluster.set_refusals((0..=3).map(|from| (from, node)));
}

#[test]
fn node_that_refuses_connections_is_replaced_early() {
    assert_pause(other_voter, kill_with_hints, 3 * SECOND / 2);
}

#[test]
fn controller_that_refuses_connections_is_replaced_early() {
    assert_pause(TestCluster::controller, kill_with_hints, 5 * SECOND / 2);
}

#[test]
fn false_hints_do_not_fence_a_node_that_sends_heartbeats() {
    let (cluster, _) = start(0);
    let before = cluster.log(0).partition_states("t").unwrap();
    cluster.set_refusals((0..=3).flat_map(|from| (0..=3).map(move |to| (from, to))));
    cluster.run_for(20 * SECOND);
    assert_eq!(cluster.log(0).partition_states("t").unwrap(), before);
}

#[test]
fn hints_from_a_minority_of_the_voters_do_not_shorten_a_session() {
    let (cluster, _) = start(0);
    let node = other_voter(&cluster);
    cluster.set_refusals([(0, node), (cluster.controller(), node)]);
    cluster.pause(node);
    cluster.run_for(2 * SECOND);
    assert!(active_nodes(&cluster.log(0)).contains(&node));
}

#[test]
fn hints_do_not_admit_another_directory_before_the_session_ends() {
    let cluster = TestCluster::builder(1).config(|config| config.session_timeout(9 * SECOND)).start();
    cluster.wipe(1);
    cluster.set_refusals([(0, 1)]);
    cluster.run_for(4 * SECOND);
    assert_eq!(active_nodes(&cluster.log(0)), [0]);
    cluster.restart(1);
    cluster.run_for(4 * SECOND);
    assert_eq!(active_nodes(&cluster.log(0)), [0]);
    cluster.run_until("the new process is active", || active_nodes(&cluster.log(0)) == [0, 1]);
}

#[test]
fn graceful_stop_pauses_writes_briefly() {
    assert_pause(other_voter, TestCluster::stop, SECOND / 5);
    assert_pause(TestCluster::controller, TestCluster::stop, SECOND / 5);
}

#[test]
fn writes_resume_soon_after_a_late_leader_learns_of_its_election() {
    for delay in [20, 110, 170].map(Duration::from_millis) {
        let cluster = TestCluster::new(4);
        cluster.create_topic("t", TopicConfig::new().replication_factor(3));
        let leader = cluster.leader("t", 0);
        let followers = cluster.followers("t", 0);
        let producer = cluster.log(followers[1]).producer().open().unwrap();
        producer.send("t", Record::new("a")).unwrap().wait().unwrap();
        let stopped_at = cluster.now();
        cluster.clog(0, followers[0], delay);
        cluster.stop(leader);
        producer.send("t", Record::new("b")).unwrap().wait().unwrap();
        let pause = cluster.now().since(stopped_at);
        assert!(pause <= delay * 5 / 4 + Duration::from_millis(25), "paused for {pause:?} with a delay of {delay:?}");
    }
}
