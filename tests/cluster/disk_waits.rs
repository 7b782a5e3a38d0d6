//! Searches for any wait for the disk on the threads that serve all partitions of a node.

use std::time::Duration;

use taffrail::config::Durability;
use taffrail::storage::{Fault, OperationKind};
use taffrail::testkit::find_disk_waits;
use taffrail::{Log, Offset, Record, Timestamp, TopicConfig};

use crate::support::broken_disk::BrokenDisk;
use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);

/// Runs each kind of client on a new topic.
fn use_new_topic(cluster: &TestCluster, log: &Log, topic: &str, durability: Durability) {
    let config = TopicConfig::new().partitions(3).replication_factor(2).min_insync_replicas(1);
    cluster.create_topic(topic, config.segment_bytes(1_024).durability(durability));
    let producer = log.producer().open().unwrap();
    for index in [0, 1, 2].repeat(2) {
        producer.send(topic, Record::new(&"v".repeat(600)).partition(index)).unwrap().wait().unwrap();
    }
    let mut consumer = log.consumer(topic).subscribe([topic]).open().unwrap();
    let mut transactional = log.transactional_producer("id").open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut transactional).unwrap();
    assert!(!transaction.poll(30 * SECOND).unwrap().is_empty());
    for index in 0..3 {
        transaction.send(topic, Record::new("v").partition(index)).unwrap();
    }
    transaction.commit().unwrap();
    consumer.commit().unwrap();

    let mut reader = log.reader().topics([topic]).open().unwrap();
    for index in 0..3 {
        reader.seek_to_time((topic, index), Timestamp(1)).unwrap();
        log.delete_records((topic, index), Offset(1)).unwrap();
    }
    log.lag(topic).unwrap();
    log.stats().unwrap();
    log.describe_topic(topic).unwrap();
    log.cluster().unwrap().describe().unwrap();
}

/// Elects a replica that has an uncommitted record, and no space to store that it has caught up.
fn elect_replica_with_full_disk(cluster: &TestCluster) {
    cluster.create_topic("full", TopicConfig::new().replication_factor(3));
    let leader = cluster.leader("full", 0);
    let followers = cluster.followers("full", 0);
    let mut producer = cluster.log(0).producer().open().unwrap();
    producer.send("full", Record::new("a")).unwrap().wait().unwrap();
    cluster.block(leader, followers[1]);
    let _ = producer.send("full", Record::new("b")).unwrap();
    cluster.run_for(SECOND);
    let disk = cluster.storage(followers[0]);
    disk.fail_when(|operation| {
        let is_affected = operation.path.to_string_lossy().contains("full-0");
        (is_affected && operation.kind == OperationKind::Create).then_some(Fault::NoSpace)
    });
    cluster.kill(leader);
    cluster.run_for(5 * SECOND);
    BrokenDisk::repair(&disk);
    cluster.heal();
    cluster.restart(leader);
    producer.flush().unwrap();
}

fn workload() {
    let builder = TestCluster::builder(3).interleave_workers(true);
    let cluster = builder.config(|config| config.offsets_topic_partitions(1).transaction_topic_partitions(1)).start();
    use_new_topic(&cluster, &cluster.log(0), "remote", Durability::Auto);
    elect_replica_with_full_disk(&cluster);
    for topic in ["__consumer_offsets", "__transaction_state"] {
        let leader = cluster.leader(topic, 0);
        cluster.stop(leader);
        cluster.restart(leader);
        cluster.run_for(2 * SECOND);
    }
    use_new_topic(&cluster, &cluster.log(1), "local", Durability::Sync);

    let admin = cluster.log(0).cluster().unwrap();
    admin.set_replication_factor("local", 3).unwrap();
    admin.wait_for_reassignments(60 * SECOND).unwrap();
    cluster.log(0).delete_topic("remote").unwrap();

    // A failed sync takes the leader offline.
    let leader = cluster.leader("local", 0);
    cluster
        .storage(leader)
        .fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
    cluster.log(0).producer().open().unwrap().send("local", Record::new("v").partition(0)).unwrap().wait().unwrap();
    BrokenDisk::repair(&cluster.storage(leader));
    cluster.run_until("the node is in sync", || cluster.isr("local", 0).contains(&leader));
}

#[test]
fn threads_that_serve_many_partitions_never_wait_for_the_disk() {
    let waits = find_disk_waits(workload);
    assert!(waits.is_empty(), "{}", waits.join("\n"));
}
