//! Nodes that do not run for a while, as after `SIGSTOP` or on a suspended machine.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock, MonotonicTime};
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Record, Timestamp, TopicConfig};

use crate::support::cluster::{TestCluster, TestClusterBuilder, active_nodes};

const SECOND: Duration = Duration::from_secs(1);

fn start(builder: TestClusterBuilder) -> TestCluster {
    let cluster = builder.start();
    cluster.create_topic("t", TopicConfig::new().partitions(3));
    cluster.run_for(SECOND);
    cluster
}

/// Moves the time without running any node.
fn pause_all(cluster: &TestCluster, length: Duration) {
    cluster.clock().advance(length);
}

fn assert_pauses_change_nothing(cluster: &TestCluster) {
    let view = || (cluster.log(0).partition_states("t").unwrap(), cluster.controller());
    let epoch = || cluster.log(0).cluster().unwrap().describe().unwrap().quorum.epoch;
    let before = (view(), epoch());
    for seconds in [4, 4, 40, 3_600] {
        pause_all(cluster, seconds * SECOND);
        cluster.run_for(2 * SECOND);
        assert_eq!((view(), epoch()), before, "after {seconds} s");
    }
}

#[test]
fn pause_of_all_nodes_fences_none() {
    assert_pauses_change_nothing(&start(TestCluster::builder(3)));
}

#[cfg(feature = "raft")]
#[test]
fn pause_of_all_voters_causes_no_election() {
    assert_pauses_change_nothing(&start(TestCluster::builder(3).voters([1, 2, 3])));
}

#[test]
fn leader_does_not_count_its_own_pause_as_lag() {
    let cluster = start(TestCluster::builder(3).config(|config| config.session_timeout(1_000 * SECOND)));
    let before = cluster.state("t", 0);
    let leader = cluster.leader("t", 0);
    let follower = cluster.followers("t", 0)[0];
    let producer = cluster.log(leader).producer().open().unwrap();
    cluster.pause(follower);
    let delivery = producer.send("t", Record::new("a").partition(0)).unwrap();
    cluster.run_for(SECOND / 2);
    pause_all(&cluster, 60 * SECOND);
    cluster.run_for(SECOND / 10);
    cluster.resume(follower);
    delivery.wait().unwrap();
    cluster.run_for(SECOND);
    assert_eq!(cluster.state("t", 0), before);
}

#[test]
fn repeated_pauses_do_not_hide_a_dead_node() {
    let cluster = start(TestCluster::builder(3));
    cluster.kill(1);
    for _ in 0..10 {
        pause_all(&cluster, 4 * SECOND);
        cluster.run_for(SECOND / 10);
    }
    assert_eq!(active_nodes(&cluster.log(0)), [0, 2, 3]);
}

/// A node with a new disk waits for the session of its predecessor, which the controller's pause prolongs.
#[test]
fn pause_of_the_controller_does_not_make_a_replacement_a_duplicate() {
    let cluster = start(TestCluster::builder(3));
    cluster.wipe(1);
    cluster.restart(1);
    cluster.run_for(SECOND / 2);
    cluster.pause(0);
    cluster.run_for(10 * SECOND);
    cluster.resume(0);
    cluster.log(1).cluster().unwrap().wait_for_nodes(4, 30 * SECOND).unwrap();
}

#[test]
fn transaction_times_out_only_while_its_coordinator_runs() {
    let cluster = start(TestCluster::builder(3));
    let mut producer = cluster.log(0).transactional_producer("id").transaction_timeout(5 * SECOND).open().unwrap();
    let mut commit_after = |running_time| {
        let transaction = producer.begin().unwrap();
        transaction.send("t", Record::new("a")).unwrap().wait().unwrap();
        pause_all(&cluster, 60 * SECOND);
        cluster.run_for(running_time);
        transaction.commit()
    };
    commit_after(SECOND).unwrap();
    commit_after(6 * SECOND).unwrap_err();
}

/// A standalone log notices its pauses only with background threads, and only if its clock is not a manual one.
#[test]
fn pause_of_a_standalone_log_aborts_no_transaction() {
    #[derive(Debug, Default)]
    struct PausingClock(ManualClock);

    impl Clock for PausingClock {
        fn wall(&self) -> Timestamp {
            self.0.wall()
        }

        fn monotonic(&self) -> MonotonicTime {
            self.0.monotonic()
        }
    }

    let clock = Arc::new(PausingClock::default());
    let log = Log::builder("/log").storage(MemoryStorage::new(0).shared()).clock(clock.clone()).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("a")).unwrap().wait().unwrap();
    clock.0.advance(100 * SECOND);
    log.tick();
    transaction.commit().unwrap();
}
