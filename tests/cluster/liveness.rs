//! A healthy partition does not wait for a silent follower, for one that catches up, or for the removal of files.
//!
//! All timeouts are the defaults.

use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::config::Durability;
use taffrail::storage::OperationKind;
use taffrail::testkit::{LogTestExt as _, spend_disk_time};
use taffrail::{NodeId, Producer, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);

/// Starts a cluster in which node 1 leads all partitions of the topic `t`, and the nodes 2 and 3 follow.
fn start(partitions: u32) -> (TestCluster, Producer) {
    let cluster = TestCluster::new(3);
    cluster.create_topic(
        "t",
        TopicConfig::new().durability(Durability::Auto).partitions(partitions).replication_factor(3),
    );
    for index in 0..partitions {
        move_to(&cluster, ("t", index), &[1, 2, 3]);
    }
    cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
    cluster.run_for(SECOND);
    let producer = cluster.log(0).producer().open().unwrap();
    (cluster, producer)
}

fn move_to(cluster: &TestCluster, partition: (&str, u32), nodes: &[u32]) {
    let admin = cluster.log(0).cluster().unwrap();
    admin.reassign(&ReassignmentPlan::new().assign(partition, nodes.iter().copied().map(NodeId))).unwrap();
    admin.wait_for_reassignments(60 * SECOND).unwrap();
}

/// Writes a record of `bytes`, and returns the time that it took.
fn write(cluster: &TestCluster, producer: &Producer, (topic, index): (&str, u32), bytes: usize) -> Duration {
    let start = cluster.now();
    producer.send(topic, Record::new(&vec![0; bytes]).partition(index)).unwrap().wait().unwrap();
    cluster.now().since(start)
}

#[test]
fn silent_follower_leaves_the_isr_within_five_seconds_and_returns() {
    for links in [&[(1, 3), (3, 1)][..], &[(1, 3)], &[(3, 1)]] {
        let (cluster, producer) = start(1);
        for &(from, to) in links {
            cluster.block(from, to);
        }
        let delay = write(&cluster, &producer, ("t", 0), 1);
        assert!((3 * SECOND..5 * SECOND).contains(&delay), "{delay:?} without {links:?}");
        assert_eq!(cluster.isr("t", 0), [1, 2]);
        cluster.heal();
        cluster.run_for(2 * SECOND);
        assert_eq!(cluster.isr("t", 0), [1, 2, 3]);
    }
}

#[test]
fn follower_on_a_slow_link_stays_in_the_isr_until_the_lag_limit() {
    let (cluster, producer) = start(1);
    let epoch = cluster.state("t", 0).partition_epoch;
    cluster.limit_bandwidth(1, 3, Some(10_000));
    assert!(write(&cluster, &producer, ("t", 0), 200_000) >= 20 * SECOND);
    assert_eq!(cluster.state("t", 0).partition_epoch, epoch);
}

#[test]
fn pause_of_the_leader_does_not_count_as_silence_of_its_followers() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    let state = cluster.state("t", 0);
    cluster.clock_skew(cluster.leader("t", 0)).advance(20 * SECOND);
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.state("t", 0), state);
}

#[test]
fn catch_up_over_a_slow_link_delays_no_send() {
    let (cluster, producer) = start(5);
    // The last partition has no backlog, so node 3 joins its ISR at once. Its records then share the link.
    let write_for_a_moment = |partitions: u32| {
        let delays = (0..partitions).map(|index| write(&cluster, &producer, ("t", index), 5_000));
        let longest = delays.max().unwrap();
        cluster.run_for(SECOND / 5);
        longest
    };
    cluster.kill(3);
    cluster.run_until("node 3 is fenced", || cluster.isr("t", 0) == [1, 2]);
    for index in (0..4).cycle().take(24) {
        write(&cluster, &producer, ("t", index), 20_000);
    }
    cluster.limit_bandwidth(1, 3, Some(200_000));
    cluster.restart(3);
    for _ in 0..100 {
        let delay = write_for_a_moment(5);
        assert!(delay < SECOND / 2, "{delay:?}");
        if (0..5).all(|index| cluster.isr("t", index) == [1, 2, 3]) {
            return;
        }
    }
    panic!("node 3 should join every ISR");
}

#[test]
fn distant_follower_joins_the_isr_under_continuous_load() {
    let (cluster, producer) = start(1);
    cluster.kill(3);
    cluster.run_until("node 3 is fenced", || cluster.isr("t", 0) == [1, 2]);
    cluster.limit_bandwidth(1, 3, Some(100_000));
    cluster.restart(3);
    for _ in 0..2_000 {
        let _ = producer.send("t", Record::new("a")).unwrap();
        cluster.run_for(Duration::from_millis(2));
        if cluster.isr("t", 0) == [1, 2, 3] {
            return;
        }
    }
    panic!("node 3 should join the ISR");
}

#[test]
fn slow_removal_of_a_moved_replica_delays_no_other_move() {
    let cluster = TestCluster::new(2);
    for topic in ["large", "small"] {
        cluster.create_topic(topic, TopicConfig::new().replication_factor(1).segment_bytes(1_024));
        move_to(&cluster, (topic, 0), &[1]);
    }
    let producer = cluster.log(0).producer().open().unwrap();
    for _ in 0..10 {
        write(&cluster, &producer, ("large", 0), 600);
    }
    cluster.storage(1).fail_when(|operation| {
        let is_segment = operation.path.extension().is_some_and(|extension| extension == "log");
        if operation.kind == OperationKind::Remove && is_segment && operation.path.to_string_lossy().contains("large") {
            spend_disk_time(SECOND);
        }
        None
    });
    move_to(&cluster, ("large", 0), &[2]);
    let start = cluster.now();
    move_to(&cluster, ("small", 0), &[2]);
    write(&cluster, &producer, ("small", 0), 1);
    assert!(cluster.now().since(start) < SECOND, "{:?}", cluster.now().since(start));
    assert!(cluster.log(1).raw_partition("small", 0).is_err());
}

#[test]
fn renamed_directory_is_removed_after_a_crash() {
    let (cluster, _) = start(1);
    let directory = std::path::PathBuf::from(format!("/log/t-0.{:032x}-delete", 7));
    let storage = cluster.storage(1).shared();
    storage.create_directory(&directory).unwrap();
    storage.create(&directory.join("00000000000000000000.log"), 0).unwrap();
    cluster.restart(1);
    cluster.run_for(5 * SECOND);
    assert!(!cluster.storage(1).paths().iter().any(|path| path.starts_with(&directory)));
}
