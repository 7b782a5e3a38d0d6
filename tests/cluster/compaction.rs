//! Compacted topics in a cluster. Node 0 is the controller and holds no replicas.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use taffrail::config::CleanupPolicy;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Error, Offset, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const OFFSETS_TOPIC: &str = "__consumer_offsets";
const SECOND: Duration = Duration::from_secs(1);
const KEYS: u32 = 60;

fn cluster_with_table() -> TestCluster {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().replication_factor(3).cleanup_policy(CleanupPolicy::Compact));
    write(&cluster, 0..KEYS);
    cluster
}

fn write(cluster: &TestCluster, keys: Range<u32>) {
    let producer = cluster.log(0).producer().open().unwrap();
    for key in keys {
        producer.send("t", Record::new("value").key(&key.to_string())).unwrap().wait().unwrap();
    }
    cluster.run_for(2 * SECOND);
}

fn compact(cluster: &TestCluster, node: u32, topic: &str) {
    cluster.log(node).partition((topic, 0)).unwrap().roll().unwrap();
    cluster.log(node).compact((topic, 0)).unwrap();
}

/// Loads the table on node 0, and calls `interfere` after the first poll. Returns the number of distinct keys.
fn load(cluster: &TestCluster, interfere: impl FnOnce()) -> usize {
    let mut reader = cluster.log(0).reader().topics(["t"]).max_bytes(200).open().unwrap();
    let mut interfere = Some(interfere);
    let mut keys = BTreeSet::new();
    while let Some(records) = reader.poll_to_end(60 * SECOND).unwrap() {
        keys.extend(records.iter().map(|record| record.key().unwrap().to_vec()));
        if let Some(interfere) = interfere.take() {
            interfere();
        }
    }
    keys.len()
}

#[test]
fn poll_to_end_returns_keys_that_the_leader_compacts_meanwhile() {
    let cluster = cluster_with_table();
    let interfere = || {
        write(&cluster, 45..55);
        compact(&cluster, cluster.leader("t", 0), "t");
    };
    assert_eq!(load(&cluster, interfere), KEYS as usize);
}

#[test]
fn poll_to_end_returns_keys_that_a_new_leader_has_copied_in_compacted_form() {
    let cluster = cluster_with_table();
    let leader = cluster.leader("t", 0);
    let followers = cluster.followers("t", 0);
    let interfere = || {
        write(&cluster, 45..55);
        compact(&cluster, leader, "t");
        for &follower in &followers {
            cluster.wipe(follower);
            cluster.run_until("the follower has left the ISR", || cluster.isr("t", 0).len() == 2);
            cluster.restart(follower);
            cluster.run_until("the follower has caught up", || cluster.isr("t", 0).len() == 3);
        }
        cluster.stop(leader);
    };
    assert_eq!(load(&cluster, interfere), KEYS as usize);
}

#[test]
fn follower_that_was_down_continues_in_the_middle_of_a_gap() {
    let cluster = cluster_with_table();
    let leader = cluster.leader("t", 0);
    let follower = cluster.followers("t", 0)[0];
    cluster.stop(follower);
    for _ in 0..2 {
        write(&cluster, 50..KEYS);
    }
    compact(&cluster, leader, "t");
    cluster.restart(follower);
    cluster.run_until("the follower has caught up", || cluster.isr("t", 0).len() == 3);
}

#[test]
fn controller_refuses_to_grow_a_compacted_topic() {
    let cluster = cluster_with_table();
    let error = cluster.log(2).increase_partitions_to("t", 2).unwrap_err();
    assert!(matches!(error, Error::InvalidConfig { setting: "partitions", .. }), "{error}");
    assert!(error.to_string().contains("create a new topic"), "{error}");
}

/// The follower misses thousands of transaction markers, and the tombstone of one group's offset.
#[test]
fn offsets_topic_stays_bounded_while_a_follower_is_down() {
    const TRANSACTIONS: u64 = 12_010;
    let builder = TestCluster::builder(3);
    let cluster = builder.config(|config| config.transaction_topic_partitions(1).offsets_topic_partitions(1)).start();
    cluster.create_topic("in", TopicConfig::new().replication_factor(3));
    let log = cluster.log(0);
    let input = log.producer().open().unwrap();
    for _ in 0..TRANSACTIONS {
        let _ = input.send("in", Record::new("job")).unwrap();
    }
    input.close().unwrap();
    log.commit_offset("deleted", ("in", 0), Offset(7)).unwrap();
    let mut producer = log.transactional_producer("p").open().unwrap();
    let mut consumer = log.consumer("g").subscribe(["in"]).max_poll_records(1).open().unwrap();
    let mut process = |count| {
        for _ in 0..count {
            let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
            assert_eq!(transaction.poll(60 * SECOND).unwrap().len(), 1);
            transaction.commit().unwrap();
        }
    };
    process(10);
    cluster.run_for(2 * SECOND);

    let leader = cluster.leader(OFFSETS_TOPIC, 0);
    let [absent, present] = cluster.followers(OFFSETS_TOPIC, 0)[..] else { panic!("there must be two followers") };
    cluster.stop(absent);
    log.delete_group("deleted").unwrap();
    // A replica grows between compactions, so this returns the smallest sizes during 4,000 transactions.
    let mut smallest_sizes = || {
        let mut smallest = [u64::MAX; 2];
        for _ in 0..40 {
            process(100);
            for (node, smallest) in [leader, present].into_iter().zip(&mut smallest) {
                let bytes = cluster.log(node).raw_partition(OFFSETS_TOPIC, 0).unwrap().stats().bytes;
                *smallest = bytes.min(*smallest);
            }
        }
        smallest
    };
    smallest_sizes();
    let (earlier, later) = (smallest_sizes(), smallest_sizes());
    // Markers that stayed would add 312 kB from one period to the next.
    let is_bounded = earlier.iter().zip(later).all(|(earlier, later)| later < earlier + 30_000);
    assert!(is_bounded, "the replicas grew from {earlier:?} to {later:?} bytes");
    consumer.close().unwrap();

    cluster.restart(absent);
    cluster.run_until("the follower has caught up", || cluster.isr(OFFSETS_TOPIC, 0).len() == 3);
    while cluster.leader(OFFSETS_TOPIC, 0) != absent {
        let node = cluster.leader(OFFSETS_TOPIC, 0);
        let other = 6 - node - absent;
        cluster.stop(other);
        cluster.stop(node);
        cluster.restart(node);
        cluster.restart(other);
        cluster.run_until("all replicas are in sync", || cluster.isr(OFFSETS_TOPIC, 0).len() == 3);
    }
    let committed = |group| log.committed_offset(group, ("in", 0)).unwrap().map(|committed| committed.offset);
    assert_eq!([committed("g"), committed("deleted")], [Some(Offset(TRANSACTIONS)), None]);
}
