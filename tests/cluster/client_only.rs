//! Tests client-only nodes that come and go.

use std::time::Duration;

use taffrail::{Log, NodeId, Record, TopicConfig};

use crate::support::cluster::{TestCluster, active_nodes};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// The lowest id of a client-only node that is not a voter.
const CLIENT: u32 = 10;

/// Starts the client-only voter 0, and the voters 1 and 2, which hold the topic `t`.
fn start() -> TestCluster {
    let builder = TestCluster::builder(2).voters(0..=2);
    let cluster = builder.customize(|id, builder| builder.client_only(id == 0 || id >= CLIENT)).start();
    cluster.create_topic("t", TopicConfig::new());
    cluster
}

fn join(cluster: &TestCluster, id: u32) -> Log {
    cluster.restart(id);
    cluster.log(id).cluster().unwrap().wait_for_nodes(1, MINUTE).unwrap();
    cluster.log(id)
}

fn registered_nodes(log: &Log) -> Vec<u32> {
    log.cluster().unwrap().describe().unwrap().nodes.iter().map(|node| node.id.0).collect()
}

#[test]
fn closed_or_crashed_client_is_forgotten_and_can_return() {
    let cluster = start();
    for (end, delay) in [(TestCluster::stop as fn(&_, _), SECOND), (TestCluster::kill, 4 * SECOND)] {
        join(&cluster, CLIENT);
        end(&cluster, CLIENT);
        cluster.run_for(delay);
        for id in 0..=2 {
            assert_eq!(registered_nodes(&cluster.log(id)), [0, 1, 2]);
        }
    }
}

#[test]
fn client_that_crashes_at_any_point_of_its_start_is_forgotten_by_the_next_controller() {
    let cluster = start();
    for (id, millis) in (CLIENT..).zip(0..30) {
        cluster.restart(id);
        cluster.run_for(Duration::from_millis(millis));
        cluster.kill(id);
    }
    cluster.restart(cluster.controller());
    cluster.run_for(15 * SECOND);
    assert_eq!(registered_nodes(&cluster.log(1)), [0, 1, 2]);
}

#[test]
fn voters_and_nodes_that_can_hold_replicas_are_not_forgotten() {
    let cluster = start();
    join(&cluster, 3);
    cluster.stop(3);
    cluster.stop(0);
    cluster.run_for(10 * SECOND);
    assert_eq!(registered_nodes(&cluster.log(1)), [0, 1, 2, 3]);

    cluster.log(1).cluster().unwrap().remove_voter(NodeId(0)).unwrap();
    cluster.run_until("the former voter is forgotten", || registered_nodes(&cluster.log(1)) == [1, 2, 3]);
}

#[test]
fn client_that_was_forgotten_while_paused_or_cut_off_continues() {
    let cluster = start();
    let log = join(&cluster, CLIENT);
    let producer = log.producer().open().unwrap();
    let mut reader = log.reader().topics(["t"]).open().unwrap();
    let mut round_trip = |value: &str| {
        producer.send("t", Record::new(value)).unwrap().wait().unwrap();
        let records = reader.poll(MINUTE).unwrap();
        assert!(records.iter().map(|record| record.value_str()).eq([Some(value)]));
    };
    round_trip("first");
    for (topic, interrupt) in [("paused", TestCluster::pause as fn(&_, _)), ("isolated", TestCluster::isolate)] {
        interrupt(&cluster, CLIENT);
        cluster.run_for(40 * SECOND);
        assert_eq!(registered_nodes(&cluster.log(1)), [0, 1, 2]);

        cluster.resume(CLIENT);
        cluster.heal();
        round_trip(topic);
        log.create_topic(topic, TopicConfig::new()).unwrap();
        cluster.run_until("the client is active", || active_nodes(&cluster.log(1)) == [0, 1, 2, CLIENT]);
    }
}
