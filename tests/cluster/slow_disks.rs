//! Disks that stall again and again, but never for long enough to have their nodes fenced, and replicas that hang.

use std::time::Duration;

use taffrail::cluster::Readiness;
use taffrail::storage::{Fault, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::PartitionState;
use taffrail::{NodeId, Offset, Record, TopicConfig};

use crate::support::blocked_read::BlockedRead;
use crate::support::cluster::{TestCluster, TestClusterBuilder, active_nodes};

const SECOND: Duration = Duration::from_secs(1);
const BREAK: Duration = Duration::from_millis(100);

fn start(builder: TestClusterBuilder) -> TestCluster {
    let cluster = builder.wrap_storage(BlockedRead::wrap_storage).start();
    cluster.create_topic("t", TopicConfig::new().partitions(3));
    write(&cluster);
    cluster.run_for(SECOND);
    cluster
}

fn write(cluster: &TestCluster) {
    let producer = cluster.log(0).producer().open().unwrap();
    for index in 0..3 {
        producer.send("t", Record::new("v").partition(index)).unwrap().wait().unwrap();
    }
}

/// Blocks an operation on each of `nodes` for `duration`, and then takes a short break.
fn stall(cluster: &TestCluster, nodes: &[u32], duration: Duration) {
    let block = |&node| BlockedRead::start_on_disk(&cluster.log(node));
    let reads: Vec<_> = nodes.iter().map(block).collect();
    cluster.run_for(duration);
    reads.into_iter().for_each(BlockedRead::finish);
    cluster.run_for(BREAK);
}

fn states(cluster: &TestCluster, topic: &str) -> Vec<PartitionState> {
    cluster.log(0).partition_states(topic).unwrap()
}

#[track_caller]
fn assert_isr(cluster: &TestCluster, expected: &[u32]) {
    for index in 0..3 {
        assert_eq!(cluster.isr("t", index), expected);
    }
}

#[test]
fn slow_node_is_reported_and_stays_out_until_its_stalls_have_ended() {
    for seconds in [2, 4, 12] {
        let cluster = start(TestCluster::builder(3));
        let readiness = || cluster.log(1).cluster().unwrap().readiness().unwrap();
        let slow_node = || cluster.log(2).cluster().unwrap().describe().unwrap().slow_node;
        for _ in 0..12 / seconds {
            stall(&cluster, &[1], seconds * SECOND);
        }
        assert_isr(&cluster, &[2, 3]);
        assert_eq!(readiness(), Readiness::DiskFailed);
        assert_eq!(slow_node(), Some(NodeId(1)));
        let before = states(&cluster, "t");
        for _ in 0..3 {
            stall(&cluster, &[1], 15 * SECOND);
        }
        cluster.run_for(28 * SECOND);
        assert_eq!(states(&cluster, "t"), before);
        cluster.run_for(4 * SECOND);
        assert_isr(&cluster, &[1, 2, 3]);
        assert_eq!(readiness(), Readiness::Ready);
        assert_eq!(slow_node(), None);
    }
}

#[test]
fn writes_do_not_wait_for_a_slow_node_that_has_caught_up() {
    let cluster = start(TestCluster::builder(3));
    stall(&cluster, &[1], 15 * SECOND);
    cluster.pause(1);
    let started = cluster.now();
    write(&cluster);
    assert!(cluster.now().since(started) < BREAK);
}

#[test]
fn slow_node_keeps_the_partitions_that_need_it() {
    let cluster = start(TestCluster::builder(3));
    cluster.create_topic("single", TopicConfig::new().partitions(3).replication_factor(1));
    cluster.create_topic("strict", TopicConfig::new().partitions(3).min_insync_replicas(3));
    let before = ["single", "strict"].map(|topic| states(&cluster, topic));
    stall(&cluster, &[1], 15 * SECOND);
    assert_isr(&cluster, &[2, 3]);
    assert_eq!(["single", "strict"].map(|topic| states(&cluster, topic)), before);

    cluster.stop(2);
    cluster.run_for(SECOND);
    assert_isr(&cluster, &[1, 3]);
}

#[cfg(feature = "wire")]
#[test]
fn slow_node_refuses_kafka_clients_only_while_it_is_blocked() {
    let advertise = |id, builder: taffrail::LogBuilder| builder.advertised_address(format!("node-{id}"), 9092);
    let cluster = start(TestCluster::builder(3).customize(advertise));
    let servers = [1, 2, 3].map(|id| taffrail::wire::Server::builder(&cluster.log(id)).build().unwrap());
    let accepting = || servers.each_ref().map(|server| server.accept("192.0.2.1").is_ok());
    let read = BlockedRead::start_on_disk(&cluster.log(1));
    cluster.run_for(12 * SECOND);
    assert_eq!(accepting(), [false, true, true]);
    assert!((0..3).all(|index| cluster.leader("t", index) != 1));
    read.finish();
    cluster.run_for(SECOND);
    assert_eq!(accepting(), [true; 3]);
}

#[test]
fn only_one_slow_node_is_left_out() {
    let cluster = start(TestCluster::builder(3));
    cluster.log(0).set_topic_config("t", TopicConfig::new().partitions(3).min_insync_replicas(1)).unwrap();
    stall(&cluster, &[1], 15 * SECOND);
    stall(&cluster, &[2], 15 * SECOND);
    assert_isr(&cluster, &[2, 3]);
}

#[test]
fn equally_slow_disks_cause_no_election() {
    let cluster = start(TestCluster::builder(3));
    let before = states(&cluster, "t");
    for seconds in [1, 15, 3, 5, 8].repeat(2) {
        stall(&cluster, &[1, 2, 3], seconds * SECOND);
    }
    assert_eq!(states(&cluster, "t"), before);
}

fn hang_first_partition(cluster: &TestCluster, node: u32) -> BlockedRead {
    BlockedRead::start(cluster.log(node).raw_partition("t", 0).unwrap(), Offset::ZERO).unwrap()
}

#[test]
fn partition_that_hangs_on_every_node_affects_no_other() {
    let cluster = start(TestCluster::builder(3));
    let before = states(&cluster, "t");
    let reads = [1, 2, 3].map(|node| hang_first_partition(&cluster, node));
    cluster.run_for(40 * SECOND);
    assert_eq!(active_nodes(&cluster.log(0)), [0, 1, 2, 3]);
    assert_eq!(states(&cluster, "t")[1..], before[1..]);
    assert!(cluster.state("t", 0).leader_epoch.0 <= before[0].leader_epoch.0 + 1);
    reads.into_iter().for_each(BlockedRead::finish);
    write(&cluster);
}

#[test]
fn leader_that_hangs_hands_over_only_that_partition() {
    let cluster = start(TestCluster::builder(3));
    let before = states(&cluster, "t");
    let leader = cluster.leader("t", 0);
    let read = hang_first_partition(&cluster, leader);
    cluster.run_for(8 * SECOND);
    assert!(!cluster.isr("t", 0).contains(&leader));
    assert_eq!(states(&cluster, "t")[1..], before[1..]);
    read.finish();
    cluster.run_for(28 * SECOND);
    assert!(!cluster.isr("t", 0).contains(&leader));
    cluster.run_for(4 * SECOND);
    assert_isr(&cluster, &[1, 2, 3]);
}

#[test]
fn replica_that_cannot_be_opened_for_long_goes_offline_until_it_can() {
    let cluster = start(TestCluster::builder(3));
    cluster.storage(1).fail_when(|operation| {
        let frees_name = matches!(operation.kind, OperationKind::Remove | OperationKind::Rename);
        (frees_name && operation.path.to_string_lossy().contains("/t-")).then_some(Fault::Io)
    });
    cluster.log(0).delete_topic("t").unwrap();
    cluster.log(0).create_topic("t", TopicConfig::new().partitions(3)).unwrap();
    cluster.run_for(22 * SECOND);
    assert_isr(&cluster, &[2, 3]);
    write(&cluster);
    cluster.storage(1).clear_faults();
    cluster.run_for(5 * SECOND);
    assert_isr(&cluster, &[1, 2, 3]);
}

#[test]
fn replica_that_is_created_late_is_not_suspected_of_a_loss() {
    let cluster = start(TestCluster::builder(2));
    cluster.storage(1).fail_when(|operation| {
        let frees_name = matches!(operation.kind, OperationKind::Remove | OperationKind::Rename);
        (frees_name && operation.path.to_string_lossy().contains("/t-")).then_some(Fault::Io)
    });
    cluster.log(0).delete_topic("t").unwrap();
    cluster.log(0).create_topic("t", TopicConfig::new().partitions(3).min_insync_replicas(2)).unwrap();
    cluster.run_for(22 * SECOND);
    assert_isr(&cluster, &[2]);
    cluster.power_loss(2);
    cluster.storage(1).clear_faults();
    cluster.run_for(5 * SECOND);
    cluster.restart(2);
    cluster.run_for(5 * SECOND);
    assert_isr(&cluster, &[1, 2]);
    let losses = cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss;
    assert!(losses.is_empty(), "{losses:?}");
}

/// Each request would block another of the threads that serve all clients.
#[cfg(feature = "wire")]
#[test]
fn replica_refuses_kafka_clients_only_while_it_hangs() {
    use crate::support::wire_client::{NOT_LEADER_OR_FOLLOWER, WireClient, advertise};

    let cluster = start(TestCluster::builder(3).customize(advertise));
    let reads = [1, 2, 3].map(|node| hang_first_partition(&cluster, node));
    cluster.run_for(25 * SECOND);
    let produce =
        |index| WireClient::connect(&cluster, cluster.leader("t", index)).produce("t", index, /* acks */ -1);
    assert_eq!([0, 1, 2].map(produce), [NOT_LEADER_OR_FOLLOWER, 0, 0]);
    reads.into_iter().for_each(BlockedRead::finish);
    cluster.run_for(2 * SECOND);
    assert_eq!(produce(0), 0);
}

/// While a leader is stalled, its followers have nothing to write.
#[test]
fn idle_disk_does_not_count_as_fast_without_test_writes() {
    let cluster = start(TestCluster::builder(3));
    let clock = cluster.clock_skew(2);
    cluster.storage(2).fail_when(move |_| {
        clock.advance(SECOND / 5);
        None
    });
    stall(&cluster, &[1], 15 * SECOND);
    assert_isr(&cluster, &[1, 2, 3]);
}

#[cfg(feature = "raft")]
#[test]
fn slow_node_stays_out_when_the_controller_changes() {
    let cluster = start(TestCluster::builder(3).voters([1, 2, 3]));
    let controller = cluster.controller();
    stall(&cluster, &[controller], 15 * SECOND);
    cluster.pause(controller);
    assert_ne!(cluster.controller(), controller);
    cluster.resume(controller);
    cluster.run_for(10 * SECOND);
    assert!(!cluster.isr("t", 0).contains(&controller));
}

/// The leader's sync, and then those of the followers, outlast the election timeout. That needs real threads.
#[cfg(feature = "raft")]
#[test]
fn slow_syncs_of_the_metadata_log_cause_no_election() {
    use std::sync::Once;
    use std::thread;

    use taffrail::storage::MemoryStorage;
    use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId};

    use crate::support::WATCHDOG;
    use crate::support::hooked_storage::{HookPoint, HookedStorage};

    let nodes = [0, 1, 2].map(NodeId);
    let config = ClusterConfig::new("test", nodes).shutdown_timeout(BREAK);
    let network = InProcessNetwork::new();
    let disks = nodes.map(|_| HookedStorage::new(MemoryStorage::new(0).shared()));
    let logs = nodes.map(|id| {
        let builder = || Log::builder("/log").storage(disks[id.0 as usize].shared()).disk_reserve_bytes(0);
        builder().format(id, &config).unwrap();
        builder().cluster(id, config.clone(), network.join(id)).open().unwrap()
    });
    let admin = logs[0].cluster().unwrap();
    admin.wait_for_nodes(3, WATCHDOG).unwrap();
    let before = admin.describe().unwrap();
    for disk in &disks {
        let first_sync = Once::new();
        disk.set_hook(HookPoint::BeforeSync, move |path| {
            if path.to_string_lossy().contains("metadata-0") {
                first_sync.call_once(|| thread::sleep(5 * SECOND / 2));
            }
            Ok(())
        });
    }
    logs[0].create_topic("t", TopicConfig::new()).unwrap();
    assert_eq!(admin.describe().unwrap().quorum.epoch, before.quorum.epoch);
}
