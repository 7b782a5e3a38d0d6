//! A node whose disk stalls, while it appends for another node or while its consumers hold partitions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::unbounded;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::GroupConfig;
use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::{Consumer, Log, LogBuilder, Record, TopicConfig};

use super::workload::{PARTITIONS, VOTER, cluster_config, topic_config, wait_until_fenced};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until};

fn open_client(network: &InProcessNetwork, id: NodeId) -> Log {
    let builder = Log::builder("/log").storage(MemoryStorage::new(1).shared()).client_only(true);
    builder.cluster(id, cluster_config(), network.join(id)).open().unwrap()
}

/// Where no file can be created once the roll has stalled.
#[derive(Clone, Copy)]
enum Extent {
    Partition,
    Disk,
}

/// Calls `test` with a client-only node, while the node [`VOTER`], which is the controller and holds all replicas, is
/// stuck in a segment roll.
fn with_stalled_voter(extent: Extent, max_replica_lag: Duration, test: impl FnOnce(&InProcessNetwork, &Log)) {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let network = InProcessNetwork::new();
    let config = cluster_config().max_replica_lag(max_replica_lag);
    let builder = || Log::builder("/log").storage(storage.shared());
    builder().format(VOTER, &config).unwrap();
    let _voter = builder().cluster(VOTER, config, network.join(VOTER)).open().unwrap();
    let client = open_client(&network, NodeId(2));
    client.cluster().unwrap().wait_for_nodes(2, WATCHDOG).unwrap();
    client.create_topic("t", TopicConfig::new().segment_bytes(4096)).unwrap();
    let producer = client.producer().open().unwrap();
    let value = "v".repeat(3000);
    producer.send("t", Record::new(&value)).unwrap().wait().unwrap();

    let (report_stall, stalled) = unbounded();
    let (resume, resumed) = unbounded::<()>();
    let is_stalled = AtomicBool::new(false);
    storage.set_hook(HookPoint::BeforeCreate, move |path| {
        if path.ends_with("t-0/00000000000000000001.log") {
            is_stalled.store(true, Ordering::Relaxed);
            report_stall.send(()).unwrap();
        }
        let is_affected = matches!(extent, Extent::Disk) || path.starts_with("/log/t-0");
        if is_affected && is_stalled.load(Ordering::Relaxed) {
            // Block until `resume` is dropped.
            resumed.recv().unwrap_err();
        }
        Ok(())
    });
    let delivery = producer.send("t", Record::new(&value)).unwrap();
    stalled.recv_timeout(WATCHDOG).unwrap();
    test(&network, &client);
    drop(resume);
    delivery.wait().unwrap();
}

#[test]
fn controller_and_heartbeats_continue_during_a_stalled_append() {
    with_stalled_voter(Extent::Partition, 10 * WATCHDOG, |network, client| {
        let _new_node = open_client(network, NodeId(3));
        client.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
        // Wait for the new node's session to expire. If the stall had stopped the voter's heartbeats, the voter's
        // session would have expired even earlier, and fewer than two nodes would be active.
        network.disconnect(NodeId(3));
        wait_until_fenced(client, NodeId(3));
        client.cluster().unwrap().wait_for_nodes(2, WATCHDOG).unwrap();
    });
}

#[test]
fn node_is_fenced_if_its_disk_stalls_for_longer_than_max_replica_lag() {
    with_stalled_voter(Extent::Disk, Duration::from_millis(600), |_, client| wait_until_fenced(client, VOTER));
}

#[test]
fn group_takes_the_partitions_of_a_member_whose_disk_hangs() {
    const FAULTY: NodeId = NodeId(2);
    let network = InProcessNetwork::new();
    let disk = HookedStorage::new(MemoryStorage::new(2).shared());
    let config = cluster_config().max_replica_lag(Duration::from_millis(1500));
    let open = |id, builder: LogBuilder| {
        let groups = GroupConfig::new().heartbeat_interval(Duration::from_millis(100));
        builder.groups(groups).cluster(id, config.clone(), network.join(id)).open().unwrap()
    };
    let storage = MemoryStorage::new(1);
    let builder = || Log::builder("/log").storage(storage.shared());
    builder().format(VOTER, &config).unwrap();
    let healthy = open(VOTER, builder());
    let faulty = open(FAULTY, Log::builder("/log").storage(disk.shared()));
    let _third = open(NodeId(3), Log::builder("/log").storage(MemoryStorage::new(3).shared()));
    healthy.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
    healthy.create_topic("t", topic_config()).unwrap();

    // A member would lose its session anyway if the faulty node coordinates its group, so there are several groups.
    let join =
        |log: &Log, group| log.consumer(group).subscribe(["t"]).session_timeout(Duration::from_secs(2)).open().unwrap();
    let groups = ["a", "b", "c"];
    let mut stranded = groups.map(|group| join(&faulty, group));
    let mut survivors = groups.map(|group| join(&healthy, group));
    let poll = |consumer: &mut Consumer| {
        // A member that has lost its partitions or its coordinator may fail.
        let _ = consumer.try_poll();
        consumer.assignment().len()
    };
    wait_until("all members have partitions", || {
        stranded.iter_mut().chain(&mut survivors).map(poll).filter(|count| *count > 0).count() == 2 * groups.len()
    });

    let _frozen = disk.freeze();
    wait_until("the other members have all partitions", || {
        survivors.iter_mut().map(poll).sum::<usize>() == groups.len() * PARTITIONS as usize
    });
}
