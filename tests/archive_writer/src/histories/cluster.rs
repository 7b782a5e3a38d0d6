//! The histories of clusters.

use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::tools::BackupOptions;
use taffrail::{NodeId, TopicConfig};

use super::change_metadata_until;
use crate::contents::{BackupContents, Expected};
use crate::nodes::{Nodes, SNAPSHOT_FILE, cluster_config};
use crate::standalone::Machine;
use crate::workload::{Deployment, Workload};
use crate::{Archive, Result};

const SNAPSHOT_INTERVAL: u64 = 50;
/// Long enough for the controller to fence a stopped node, and for the voters to elect another controller.
const FAILOVER_TIME: Duration = Duration::from_secs(15);

/// A standalone log becomes a cluster of one node, which takes a snapshot and restarts.
pub(super) fn converted() -> Result<Vec<Archive>> {
    let mut workload = Workload::new(TopicConfig::new());
    let standalone = Machine::new().open()?;
    workload.begin(&standalone)?;
    let files = standalone.close()?.files();

    let mut nodes = Nodes::convert(&files, cluster_config(&[1]).metadata_snapshot_interval(SNAPSHOT_INTERVAL))?;
    workload.write_more(&nodes.log())?;
    take_snapshot(&nodes, &[1])?;
    nodes.close(1)?;
    nodes.start(1)?;
    nodes.wait_until_in_sync()?;
    nodes.finish(&mut workload, ["converted-killed", "converted-closed"])
}

/// One node grows to four, and then the fourth is removed. No snapshot is taken, so the metadata log has every event.
pub(super) fn grown() -> Result<Vec<Archive>> {
    let mut workload = Workload::new(TopicConfig::new());
    let mut nodes = Nodes::create(1, cluster_config(&[1]))?;
    workload.begin(&nodes)?;

    let log = nodes.log();
    let cluster = log.cluster()?;
    for id in 2..=4 {
        nodes.start(id)?;
        nodes.wait_until_in_sync()?;
        cluster.add_voter(NodeId(id))?;
    }
    for topic in log.list_topics()?.into_iter().chain(log.list_internal_topics()?) {
        cluster.set_replication_factor(&topic, 3)?;
    }
    nodes.wait_until_in_sync()?;
    cluster.cordon_node(NodeId(2))?;
    cluster.uncordon_node(NodeId(2))?;
    cluster.rebalance()?;
    nodes.wait_until_in_sync()?;
    workload.write_more(&log)?;

    cluster.drain_node(NodeId(4))?;
    nodes.wait_until_in_sync()?;
    cluster.remove_voter(NodeId(4))?;
    nodes.close(4)?;
    nodes.run_for(FAILOVER_TIME);
    cluster.unregister_node(NodeId(4))?;
    nodes.discard(4);
    assert!(nodes.files(1).get(SNAPSHOT_FILE).is_none());
    nodes.finish(&mut workload, ["grown-killed", "grown-closed"])
}

/// Three nodes move replicas, take a snapshot and restart. Then node 3 stops, so two moves to it cannot finish. One of
/// them is in the last snapshot, and the other is in the entries after that snapshot.
pub(super) fn moving() -> Result<Vec<Archive>> {
    let mut workload = Workload::new(TopicConfig::new());
    let mut nodes = Nodes::create(3, cluster_config(&[1, 2, 3]).metadata_snapshot_interval(SNAPSHOT_INTERVAL))?;
    workload.begin(&nodes)?;
    nodes.log().create_topic("moved", workload.topic_config().partitions(2).replication_factor(2))?;
    for index in 0..2 {
        workload.produce(&nodes.log(), ("moved", index), 16)?;
        reassign(&nodes, ("moved", index), [1, 2])?;
    }
    nodes.log().cluster()?.set_replication_factor("trimmed", 2)?;
    nodes.wait_until_in_sync()?;
    nodes.log().cluster()?.set_replication_factor("trimmed", 3)?;
    nodes.wait_until_in_sync()?;

    take_snapshot(&nodes, &[1, 2, 3])?;
    for id in [1, 2] {
        nodes.close(id)?;
        nodes.start(id)?;
        nodes.wait_until_in_sync()?;
    }
    nodes.kill(3);
    nodes.start(3)?;
    nodes.wait_until_in_sync()?;
    workload.write_more(&nodes.log())?;

    nodes.close(3)?;
    nodes.run_for(FAILOVER_TIME);
    reassign(&nodes, ("moved", 0), [1, 3])?;
    take_snapshot(&nodes, &[1, 2])?;
    let snapshot = nodes.files(1).get(SNAPSHOT_FILE).cloned();
    reassign(&nodes, ("moved", 1), [3, 1])?;
    nodes.log().cluster()?.cancel_reassignments([("moved", 1)])?;
    reassign(&nodes, ("moved", 1), [3, 2])?;
    assert_eq!(nodes.log().cluster()?.reassignments()?.len(), 2);
    assert_eq!(nodes.files(1).get(SNAPSHOT_FILE), snapshot.as_ref());
    nodes.finish(&mut workload, ["three-moving-killed", "three-moving-closed"])
}

/// Two partitions lose records in unclean elections, and only one loss is acknowledged. Then node 3 stops being a
/// voter, but keeps its replicas. A snapshot has all of that, and node 2 restarts after it.
pub(super) fn unclean_election() -> Result<Vec<Archive>> {
    let mut workload = Workload::new(TopicConfig::new());
    let mut nodes = Nodes::create(3, cluster_config(&[1, 2, 3]).metadata_snapshot_interval(SNAPSHOT_INTERVAL))?;
    workload.begin(&nodes)?;
    let log = nodes.log();
    let cluster = log.cluster()?;
    let partitions = [("risky", 0), ("risky", 1)];
    log.create_topic("risky", workload.topic_config().partitions(2).replication_factor(2).min_insync_replicas(1))?;
    for partition in partitions {
        reassign(&nodes, partition, [2, 3])?;
        workload.produce(&log, partition, 8)?;
    }
    nodes.wait_until_in_sync()?;

    nodes.close(3)?;
    nodes.run_for(FAILOVER_TIME);
    for partition in partitions {
        let end_on_node_3 = log.high_watermark(partition)?;
        workload.produce(&log, partition, 4)?;
        workload.ledger(partition).truncate(end_on_node_3);
    }
    nodes.kill(2);
    nodes.start(3)?;
    nodes.run_for(2 * FAILOVER_TIME);
    cluster.elect_unclean_leader(("risky", 0))?.ok_or("the election was clean")?;
    let loss = cluster.elect_unclean_leader(("risky", 1))?.ok_or("the election was clean")?;
    cluster.acknowledge_data_loss(&loss)?;
    for partition in partitions {
        workload.produce(&log, partition, 6)?;
    }
    nodes.start(2)?;
    nodes.wait_until_in_sync()?;

    cluster.remove_voter(NodeId(3))?;
    take_snapshot(&nodes, &[1, 2])?;
    nodes.close(2)?;
    nodes.start(2)?;
    nodes.wait_until_in_sync()?;
    nodes.finish(&mut workload, ["three-unclean-killed", "three-unclean-closed"])
}

/// Node 1 of three is backed up. It is then backed up to another directory, while it has no replica of one partition.
pub(super) fn node_backups() -> Result<Vec<Archive>> {
    let mut workload = Workload::new(TopicConfig::new());
    let nodes = Nodes::create(3, cluster_config(&[1, 2, 3]))?;
    workload.begin(&nodes)?;
    nodes.log().create_topic("elsewhere", workload.topic_config().replication_factor(2).min_insync_replicas(2))?;
    reassign(&nodes, ("elsewhere", 0), [1, 2])?;
    nodes.wait_until_in_sync()?;
    let whole = back_up(&nodes, &mut workload, "backup-of-node", &[])?;

    reassign(&nodes, ("elsewhere", 0), [2, 3])?;
    nodes.wait_until_in_sync()?;
    let partial = back_up(&nodes, &mut workload, "backup-partial", &["elsewhere-0"])?;
    Ok(vec![whole, partial])
}

/// Backs up node 1, and checks that a restore has everything that was acknowledged.
fn back_up(nodes: &Nodes, workload: &mut Workload, name: &'static str, missing: &[&str]) -> Result<Archive> {
    let directory = format!("/{name}");
    let report = nodes.log().backup_with(&directory, &BackupOptions::new().allow_partial(!missing.is_empty()))?;
    let reported: Vec<_> = report.missing_partitions.iter().map(ToString::to_string).collect();
    assert_eq!(reported, missing);

    let backup = nodes.files_in(1, &directory);
    let restored = Machine::with_copy(&backup)?.builder().restore_backup_in_place()?;
    let expected = Expected::Backup(BackupContents { log: workload.current_contents(&restored)?, missing: reported });
    Ok(Archive { name, directories: [("backup".into(), backup)].into(), expected })
}

fn reassign(nodes: &Nodes, partition: (&str, u32), replicas: [u32; 2]) -> Result {
    let plan = ReassignmentPlan::new().assign(partition, replicas.map(NodeId)).throttle(1 << 20);
    Ok(nodes.log().cluster()?.reassign(&plan)?)
}

/// Changes the metadata until each of the voters has written a new snapshot.
fn take_snapshot(nodes: &Nodes, voters: &[u32]) -> Result {
    let snapshot = |id| nodes.files(id).get(SNAPSHOT_FILE).cloned();
    let previous: Vec<_> = voters.iter().map(|&id| (id, snapshot(id))).collect();
    change_metadata_until(&nodes.log(), || previous.iter().all(|(id, bytes)| snapshot(*id) != *bytes))
}
