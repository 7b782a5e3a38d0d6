//! Moving replicas, changing replication factors, and draining and removing nodes.
//!
//! A *cordoned* node gets no new replicas. *Draining* a node cordons it and moves its replicas to other nodes.
//!
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.

use std::path::{Path, PathBuf};
use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{ClusterConfig, Durability};
use taffrail::error::TimeoutReason;
use taffrail::storage::{Fault, OperationKind, Storage};
use taffrail::types::NodeId;
use taffrail::{Error, Log, Offset, Record, Result, TopicConfig};

use crate::support::cluster::{DIRECTORY, TestCluster};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const OFFSETS: &str = "__consumer_offsets";

/// Starts a cluster in which `t-0` has 20 batches of about 1 kB each, with replicas on the nodes `1..=replicas`.
fn cluster_with_records(nodes: u32, replicas: u32) -> TestCluster {
    let cluster = TestCluster::new(nodes);
    cluster.create_topic("t", TopicConfig::new().replication_factor(replicas));
    write(&cluster, 0, 20);
    cluster
}

/// Writes `count` records of 1,000 bytes to a partition of `t`, each in its own batch.
fn write(cluster: &TestCluster, partition: u32, count: usize) {
    let producer = cluster.log(0).producer().open().unwrap();
    for index in 0..count {
        producer.send("t", Record::new(&format!("{index:1000}")).partition(partition)).unwrap().wait().unwrap();
    }
}

/// Returns a plan that moves `t-0` to the nodes in `target`.
fn plan(target: &[u32]) -> ReassignmentPlan {
    ReassignmentPlan::new().assign(("t", 0), target.iter().copied().map(NodeId))
}

#[track_caller]
fn finish_reassignments(cluster: &TestCluster) {
    cluster.log(0).cluster().unwrap().wait_for_reassignments(MINUTE).unwrap();
    cluster.run_for(SECOND);
}

/// Moves `t-0` to the nodes in `target`, and waits until the move is complete.
#[track_caller]
fn move_to(cluster: &TestCluster, target: &[u32]) {
    cluster.log(0).cluster().unwrap().reassign(&plan(target)).unwrap();
    finish_reassignments(cluster);
    assert_eq!(replicas(cluster), target);
}

fn replicas(cluster: &TestCluster) -> Vec<u32> {
    cluster.state("t", 0).replicas.iter().map(|node| node.0).collect()
}

/// Returns whether `topic` is configured with this replication factor and `min_insync_replicas`.
fn has_replica_counts(cluster: &TestCluster, topic: &str, factor: u32, min_isr: u32) -> bool {
    let config = cluster.log(0).describe_topic(topic).unwrap().config;
    config.get_replication_factor() == Some(factor) && config.get_min_insync_replicas() == Some(min_isr)
}

fn directory() -> PathBuf {
    Path::new(DIRECTORY).join("t-0")
}

/// Returns whether `node` has a directory for `t-0`.
fn has_directory(cluster: &TestCluster, node: u32) -> bool {
    cluster.storage(node).list(&directory()).is_ok()
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T>, expected: &str) {
    let error = result.unwrap_err();
    assert!(matches!(&error, Error::InvalidReassignment { reason, .. } if reason.contains(expected)), "{error:?}");
}

#[test]
fn old_replicas_are_deleted_only_after_the_new_ones_are_in_sync() {
    let cluster = cluster_with_records(4, 2);
    let values = cluster.values(1, "t", 0);
    let old = cluster.log(1).partition(("t", 0)).unwrap();
    cluster.block(4, 1);
    cluster.log(2).cluster().unwrap().reassign(&plan(&[4, 3])).unwrap();
    let result = cluster.log(3).cluster().unwrap().wait_for_reassignments(5 * SECOND);
    assert!(matches!(result, Err(Error::TimedOut { reason: TimeoutReason::Wait { .. }, .. })), "{result:?}");
    assert_eq!((replicas(&cluster), cluster.isr("t", 0)), (vec![1, 2, 3, 4], vec![1, 2, 3]));
    assert!(cluster.log(0).cluster().unwrap().describe().unwrap().under_replicated.is_empty());
    cluster.kill(2);
    cluster.heal();
    finish_reassignments(&cluster);
    assert_eq!((cluster.leader("t", 0), cluster.values(4, "t", 0)), (4, values));
    assert!(matches!(old.sync(), Err(Error::Closed { .. })));
    assert!(!has_directory(&cluster, 1) && has_directory(&cluster, 2));
    cluster.restart(2);
    cluster.run_until("the restarted node deletes its replica", || !has_directory(&cluster, 2));
    move_to(&cluster, &[1, 2]);
    assert_eq!(cluster.values(1, "t", 0).len(), 20);
}

#[test]
fn replica_moved_away_and_back_while_its_node_is_unreachable_starts_empty() {
    for is_running in [false, true] {
        let cluster = cluster_with_records(3, 2);
        if is_running {
            cluster.isolate(2);
        } else {
            cluster.kill(2);
        }
        move_to(&cluster, &[1, 3]);
        cluster.log(0).cluster().unwrap().reassign(&plan(&[1, 2])).unwrap();
        cluster.heal();
        cluster.block(2, 1);
        if !is_running {
            cluster.restart(2);
        }
        cluster.run_for(MINUTE);
        assert_eq!(cluster.log(2).partition(("t", 0)).unwrap().log_end_offset(), Offset(0));
        cluster.heal();
        finish_reassignments(&cluster);
        assert_eq!(cluster.values(2, "t", 0), cluster.values(1, "t", 0));
    }
}

/// A node pauses between its reports of failed replicas. A report can therefore be due after its replica is gone.
/// A power loss interrupted the creation of a replica, whose move was cancelled while the node was down.
#[test]
fn remains_of_an_unfinished_replica_are_removed() {
    let cluster = cluster_with_records(2, 1);
    cluster.kill(2);
    let directory = Path::new(DIRECTORY).join("t-0");
    let path = directory.join("flags.taffrail");
    let storage = cluster.storage(2);
    storage.create_directory(&directory).unwrap();
    storage.create(&path, 0).unwrap();
    storage.set_contents(&path, &cluster.storage(1).contents(&path).unwrap()).unwrap();

    cluster.restart(2);
    cluster.run_for(2 * SECOND);
    assert!(cluster.storage(2).list(&directory).is_err());
}

#[test]
fn removal_of_an_unfinished_replica_is_retried_if_its_files_cannot_be_listed() {
    let cluster = cluster_with_records(2, 1);
    let directory = Path::new(DIRECTORY).join("t-0");
    let storage = cluster.storage(2);
    storage.fail_when(|operation| {
        let is_creation = operation.kind == OperationKind::Rename && operation.path.ends_with("partition.metadata.tmp");
        let is_listing = operation.kind == OperationKind::List && operation.path.ends_with("t-0");
        (is_creation || is_listing).then_some(Fault::Io)
    });
    storage.create_directory(&directory).unwrap();
    storage.create(&directory.join("partition.metadata.tmp"), 0).unwrap();
    cluster.log(0).cluster().unwrap().reassign(&plan(&[2])).unwrap();
    cluster.run_for(SECOND);
    cluster.log(0).cluster().unwrap().cancel_reassignments([("t", 0)]).unwrap();
    cluster.run_for(SECOND);

    storage.clear_faults();
    cluster.run_until("the directory is removed", || storage.list(&directory).is_err());
}

#[test]
fn failed_replica_that_is_moved_away_and_back_before_it_is_reported_rejoins_the_isr() {
    let cluster = cluster_with_records(4, 3);
    cluster.create_topic("other", TopicConfig::new().replication_factor(4));
    assert_eq!(replicas(&cluster), [1, 2, 3]);
    let storage = cluster.storage(3);
    storage.fail_from(storage.operation_count(), Fault::Io);
    let producer = cluster.log(0).producer().linger(Duration::ZERO).open().unwrap();
    let _ = producer.send("other", Record::new("fails first")).unwrap();
    cluster.run_until("the first failure is reported", || !cluster.isr("other", 0).contains(&3));
    let _ = producer.send("t", Record::new("fails second")).unwrap();
    cluster.run_for(SECOND / 10);

    cluster.log(0).cluster().unwrap().reassign(&plan(&[1, 2, 4])).unwrap();
    cluster.run_until("the replica has moved away", || replicas(&cluster) == [1, 2, 4]);
    cluster.run_for(SECOND / 10);
    cluster.log(0).cluster().unwrap().reassign(&plan(&[1, 2, 3])).unwrap();
    cluster.run_for(5 * SECOND);

    storage.clear_faults();
    finish_reassignments(&cluster);
    assert_eq!(cluster.isr("t", 0), [1, 2, 3]);
    assert_eq!(cluster.values(3, "t", 0).len(), 21);
}

#[test]
fn directory_whose_creation_was_interrupted_is_deleted_after_a_move() {
    let cluster = cluster_with_records(3, 2);
    cluster.kill(3);
    let storage = cluster.storage(3);
    let directory = Path::new(DIRECTORY).join("t-0");
    storage.create_directory(&directory).unwrap();
    for name in ["partition.metadata.tmp", "00000000000000000000.index"] {
        storage.set_contents(directory.join(name), &[0; 8]).unwrap();
    }
    cluster.restart(3);
    cluster.run_for(MINUTE);
    assert!(!cluster.storage(3).paths().iter().any(|path| path.starts_with(&directory)));
}

#[test]
fn sole_replica_survives_a_power_loss_right_after_its_move() {
    let cluster = cluster_with_records(2, 1);
    cluster.log(0).cluster().unwrap().reassign(&plan(&[2])).unwrap();
    cluster.run_until("the move is complete", || replicas(&cluster) == [2]);
    cluster.power_loss(2);
    cluster.restart(2);
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.values(2, "t", 0).len(), 20);
    assert!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss.is_empty());
}

/// Like [`cluster_with_records`] with four nodes, for a topic that may have one replica and has no periodic syncs.
fn cluster_with_unsynced_records(replicas: u32, durability: Durability) -> TestCluster {
    let cluster = TestCluster::new(4);
    let config = TopicConfig::new().replication_factor(replicas).min_insync_replicas(1);
    cluster.create_topic("t", config.durability(durability).flush_interval(60 * MINUTE));
    write(&cluster, 0, 20);
    cluster
}

/// Cuts the power of the nodes in `target` as soon as they have the only replicas, and counts their records.
#[track_caller]
fn assert_survives_power_loss(cluster: &TestCluster, target: &[u32], count: usize) {
    cluster.run_until("the other replicas are removed", || replicas(cluster) == target);
    for &node in target {
        cluster.power_loss(node);
        cluster.restart(node);
    }
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.values(target[0], "t", 0).len(), count, "{target:?}");
}

#[test]
fn survivor_syncs_before_the_replication_factor_is_lowered_to_one() {
    for survivor in [1, 3] {
        let cluster = cluster_with_unsynced_records(3, Durability::Auto);
        cluster.log(0).cluster().unwrap().reassign(&plan(&[survivor])).unwrap();
        assert_survives_power_loss(&cluster, &[survivor], 20);
        assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, []);
    }
}

#[test]
fn remaining_replicas_sync_before_any_other_is_deleted() {
    for durability in [Durability::Os, Durability::Auto] {
        for (replicas, target) in [(1, &[2][..]), (2, &[3, 4]), (3, &[2, 3])] {
            let cluster = cluster_with_unsynced_records(replicas, durability);
            cluster.log(0).cluster().unwrap().reassign(&plan(target)).unwrap();
            assert_survives_power_loss(&cluster, target, 20);
        }
    }
}

#[test]
fn original_replica_syncs_before_a_cancellation_deletes_an_in_sync_one() {
    let cluster = cluster_with_unsynced_records(1, Durability::Auto);
    cluster.stop(3);
    cluster.log(0).cluster().unwrap().reassign(&plan(&[2, 3])).unwrap();
    cluster.run_until("node 2 is in sync", || cluster.isr("t", 0) == [1, 2]);
    write(&cluster, 0, 20);
    cluster.power_loss(1);
    cluster.log(0).cluster().unwrap().cancel_reassignments([("t", 0)]).unwrap();
    cluster.restart(1);
    assert_survives_power_loss(&cluster, &[1], 40);
}

#[test]
fn no_replica_is_deleted_for_a_survivor_that_has_just_lost_its_disk() {
    let cluster = cluster_with_unsynced_records(3, Durability::Sync);
    cluster.run_for(SECOND);
    cluster.wipe(3);
    cluster.log(0).cluster().unwrap().reassign(&plan(&[3])).unwrap();
    cluster.restart(3);
    assert_survives_power_loss(&cluster, &[3], 20);
}

#[test]
fn throttle_is_shared_by_the_new_replicas() {
    let cluster = cluster_with_records(3, 1);
    let start = cluster.now();
    cluster.log(0).cluster().unwrap().reassign(&plan(&[2, 3]).throttle(4000)).unwrap();
    cluster.log(0).cluster().unwrap().wait_for_reassignments(MINUTE).unwrap();
    let elapsed = cluster.now().since(start);
    assert!((10 * SECOND..12 * SECOND).contains(&elapsed), "{elapsed:?}");
}

#[test]
fn throttle_never_delays_commits() {
    let cluster = cluster_with_records(4, 3);
    cluster.log(0).cluster().unwrap().reassign(&plan(&[1, 2, 4]).throttle(2000)).unwrap();
    for _ in 0..30 {
        cluster.run_for(SECOND);
        let start = cluster.now();
        write(&cluster, 0, 1);
        assert!(cluster.now().since(start) < SECOND / 10);
    }
    assert_eq!(replicas(&cluster), [1, 2, 4]);
}

#[test]
fn progress_and_throttle_survive_restarts() {
    let cluster = cluster_with_records(2, 1);
    cluster.log(0).cluster().unwrap().reassign(&plan(&[2]).throttle(1000)).unwrap();
    cluster.run_for(10 * SECOND);
    cluster.log(0).cluster().unwrap().reassign(&plan(&[2]).throttle(1)).unwrap();
    (0..=2).for_each(|node| cluster.restart(node));
    cluster.run_for(MINUTE);
    let progress = cluster.log(2).cluster().unwrap().reassignments().unwrap().remove(0);
    assert!(
        matches!((progress.remaining_offsets, progress.remaining_bytes), (Some(8..=10), Some(5000..=15000))),
        "{progress:?}"
    );
    assert_eq!((progress.original, progress.target, progress.throttle), (vec![NodeId(1)], vec![NodeId(2)], Some(1)));
    move_to(&cluster, &[2]);
    assert!(cluster.log(1).cluster().unwrap().reassignments().unwrap().is_empty());
}

#[test]
fn cancelling_or_changing_the_target_deletes_the_unfinished_replica() {
    let cluster = cluster_with_records(3, 1);
    for (node, other_node) in [(2, 3), (3, 2)] {
        cluster.log(0).cluster().unwrap().reassign(&plan(&[node]).throttle(1)).unwrap();
        cluster.run_until("only the latest target has a copy", || {
            has_directory(&cluster, node) && !has_directory(&cluster, other_node)
        });
    }
    for _ in 0..2 {
        cluster.log(3).cluster().unwrap().cancel_reassignments([("t", 0)]).unwrap();
    }
    assert_eq!((replicas(&cluster), has_directory(&cluster, 3)), (vec![1], false));
    write(&cluster, 0, 1);
}

#[test]
fn cancel_that_would_leave_no_in_sync_replica_is_rejected() {
    let cluster = cluster_with_records(3, 1);
    cluster.stop(3);
    cluster.log(0).cluster().unwrap().reassign(&plan(&[2, 3])).unwrap();
    cluster.run_until("node 2 is in sync", || cluster.isr("t", 0) == [1, 2]);
    cluster.stop(1);
    write(&cluster, 0, 1);
    assert_rejected(cluster.log(0).cluster().unwrap().cancel_reassignments([("t", 0)]), "in sync");
    cluster.log(0).cluster().unwrap().reassign(&plan(&[1])).unwrap();
    assert_eq!(replicas(&cluster), [1, 2]);
    cluster.restart(1);
    finish_reassignments(&cluster);
    assert_eq!(cluster.values(1, "t", 0).len(), 21);
}

#[test]
fn deleting_a_topic_ends_its_reassignment() {
    let cluster = cluster_with_records(2, 1);
    cluster.log(2).cluster().unwrap().reassign(&plan(&[2]).throttle(1)).unwrap();
    cluster.log(1).delete_topic("t").unwrap();
    finish_reassignments(&cluster);
    assert!(!has_directory(&cluster, 1) && !has_directory(&cluster, 2));
    assert!(matches!(cluster.log(1).cluster().unwrap().reassign(&plan(&[2])), Err(Error::UnknownTopic { .. })));
}

#[test]
fn invalid_requests_change_nothing() {
    let cluster = cluster_with_records(3, 3);
    let log = cluster.log(1);
    let before = cluster.state("t", 0);
    assert_rejected(log.cluster().unwrap().reassign(&plan(&[])), "last replica");
    assert_rejected(log.cluster().unwrap().set_replication_factor("t", 0), "last replica");
    assert_rejected(log.cluster().unwrap().reassign(&plan(&[1])), "min.insync.replicas");
    assert_rejected(log.cluster().unwrap().reassign(&plan(&[1, 9])), "node 9 is not registered");
    assert_rejected(log.cluster().unwrap().reassign(&plan(&[1, 1])), "listed twice");
    assert_rejected(log.cluster().unwrap().reassign(&plan(&[1, 0])), "client-only");
    assert_rejected(log.cluster().unwrap().drain_node(NodeId(1)), "too few nodes");
    assert_rejected(log.cluster().unwrap().drain_node(NodeId(9)), "not registered");
    assert_rejected(log.cluster().unwrap().unregister_node(NodeId(9)), "not registered");
    assert_rejected(log.cluster().unwrap().unregister_node(NodeId(2)), "drain it and wait");
    assert!(matches!(
        log.cluster().unwrap().set_replication_factor("t", 4),
        Err(Error::InvalidReplicationFactor { .. })
    ));
    assert!(matches!(log.cluster().unwrap().reassign(&plan(&[2, 1]).throttle(0)), Err(Error::InvalidConfig { .. })));
    assert!(matches!(
        log.cluster().unwrap().reassign(&plan(&[2, 1]).assign(("t", 1), [NodeId(1)])),
        Err(Error::UnknownPartition { .. })
    ));
    assert_eq!(cluster.state("t", 0), before);
    assert!(log.cluster().unwrap().describe().unwrap().nodes.iter().all(|node| !node.is_cordoned));

    let standalone = Log::builder(DIRECTORY).storage(cluster.storage(9).shared()).open().unwrap();
    let error = standalone.cluster().unwrap_err();
    assert!(matches!(error, Error::InvalidConfig { setting: "cluster", .. }), "{error}");
    assert!(error.to_string().contains("standalone"), "{error}");
}

#[test]
fn cluster_handle_does_not_keep_the_log_open() {
    let directory = tempfile::tempdir().unwrap();
    let id = NodeId(1);
    let config = ClusterConfig::new("test", [id]);
    Log::builder(directory.path()).format(id, &config).unwrap();
    let log = Log::builder(directory.path()).cluster(id, config, InProcessNetwork::new().join(id)).open().unwrap();
    let handle = log.cluster().unwrap();
    handle.wait_for_nodes(1, MINUTE).unwrap();
    log.check_open().unwrap();
    drop(log);
    assert!(matches!(handle.describe(), Err(Error::Closed { .. })));
    assert!(matches!(handle.cordon_node(id), Err(Error::Closed { .. })));
}

#[test]
fn cluster_grows_to_three_nodes_and_shrinks_to_two() {
    let cluster = cluster_with_records(1, 1);
    let log = cluster.log(0);
    log.increase_partitions_to("t", 3).unwrap();
    log.consumer("g").assign([("t", 0)]).open().unwrap().commit_offsets([(("t", 0), Offset(7))]).unwrap();
    for node in [2, 3] {
        cluster.block(node, 1);
        cluster.restart(node);
    }
    log.cluster().unwrap().wait_for_nodes(4, MINUTE).unwrap();
    log.cluster().unwrap().set_replication_factor("t", 3).unwrap();
    log.cluster().unwrap().rebalance().unwrap();
    write(&cluster, 1, 1);
    assert!(has_replica_counts(&cluster, "t", 1, 1));
    cluster.heal();
    finish_reassignments(&cluster);
    for topic in ["t", OFFSETS] {
        assert!(has_replica_counts(&cluster, topic, 3, 2));
        assert!((1..=3).all(|node| (0..3).any(|partition| cluster.leader(topic, partition) == node)));
    }
    assert!(log.cluster().unwrap().plan_rebalance().unwrap().is_empty());

    assert_rejected(log.cluster().unwrap().set_replication_factor(OFFSETS, 2), "cordon");
    log.cluster().unwrap().cordon_node(NodeId(1)).unwrap();
    for topic in ["t", OFFSETS] {
        log.cluster().unwrap().set_replication_factor(topic, 2).unwrap();
    }
    finish_reassignments(&cluster);
    cluster.stop(1);
    log.cluster().unwrap().unregister_node(NodeId(1)).unwrap();
    assert!(has_replica_counts(&cluster, "t", 2, 2));
    assert_eq!(log.describe_group("g").unwrap().offsets[0].committed.offset, Offset(7));
}

#[test]
fn drained_node_receives_no_replicas_until_it_is_uncordoned() {
    let cluster = cluster_with_records(4, 3);
    let log = cluster.log(2);
    let drain = log.cluster().unwrap().plan_drain(NodeId(1)).unwrap();
    cluster.create_topic("after-plan", TopicConfig::new().partitions(4));
    log.cluster().unwrap().reassign(&drain).unwrap();
    finish_reassignments(&cluster);
    cluster.restart(1);
    cluster.create_topic("after-drain", TopicConfig::new().partitions(4));
    log.cluster().unwrap().rebalance().unwrap();
    finish_reassignments(&cluster);
    assert_eq!(cluster.log(1).stats().unwrap().partitions, 0);
    assert_rejected(log.cluster().unwrap().reassign(&plan(&[1, 2, 3])), "cordoned");
    assert_rejected(log.cluster().unwrap().unregister_node(NodeId(1)), "close it");
    log.cluster().unwrap().uncordon_node(NodeId(1)).unwrap();
    log.cluster().unwrap().rebalance().unwrap();
    finish_reassignments(&cluster);
    assert_eq!(cluster.log(1).stats().unwrap().partitions, 6);
}

#[test]
fn unregistered_node_returns_only_with_an_empty_directory() {
    let cluster = cluster_with_records(4, 3);
    cluster.kill(1);
    cluster.log(2).cluster().unwrap().drain_node(NodeId(1)).unwrap();
    finish_reassignments(&cluster);
    for _ in 0..2 {
        cluster.log(2).cluster().unwrap().unregister_node(NodeId(1)).unwrap();
    }
    cluster.restart(1);
    assert!(matches!(
        cluster.log(1).cluster().unwrap().wait_for_nodes(1, MINUTE),
        Err(Error::InvalidConfig { setting: "node_id", .. })
    ));
    assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().nodes.len(), 4);
    cluster.wipe(1);
    cluster.restart(1);
    cluster.log(1).cluster().unwrap().wait_for_nodes(5, MINUTE).unwrap();
    move_to(&cluster, &[1, 2, 3]);
}

#[test]
fn preferred_election_follows_the_new_order_once_that_replica_is_in_sync() {
    let cluster = cluster_with_records(3, 3);
    cluster.stop(3);
    move_to(&cluster, &[3, 2, 1]);
    assert_eq!((cluster.log(2).cluster().unwrap().elect_preferred_leaders().unwrap(), cluster.leader("t", 0)), (0, 1));
    cluster.restart(3);
    cluster.run_until("node 3 is in sync", || cluster.isr("t", 0).len() == 3);
    assert_eq!((cluster.log(2).cluster().unwrap().elect_preferred_leaders().unwrap(), cluster.leader("t", 0)), (1, 3));
}

#[test]
fn description_lists_a_new_node_until_a_rebalance_gives_it_replicas() {
    let cluster = TestCluster::new(1);
    let admin = cluster.log(0).cluster().unwrap();
    cluster.create_topic("first", TopicConfig::new());
    // The new node gets replicas of the internal topics by itself.
    cluster.log(0).transactional_producer("id").open().unwrap();
    cluster.create_topic("second", TopicConfig::new().partitions(3));
    cluster.restart(2);
    admin.wait_for_nodes(3, Duration::from_secs(30)).unwrap();
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(admin.describe().unwrap().awaiting_rebalance, [NodeId(2)]);

    admin.cordon_node(NodeId(2)).unwrap();
    assert_eq!(admin.describe().unwrap().awaiting_rebalance, []);
    admin.uncordon_node(NodeId(2)).unwrap();
    admin.rebalance().unwrap();
    assert_eq!(admin.describe().unwrap().awaiting_rebalance, []);
}

#[test]
fn description_lists_no_node_that_a_rebalance_would_leave_empty() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("first", TopicConfig::new().partitions(2).replication_factor(1));
    assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().awaiting_rebalance, []);
}
