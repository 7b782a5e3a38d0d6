//! Turns a standalone log into the first node of a cluster.
//!
//! 1. The log is opened and recovered as usual, and one entry in its metadata log enables the cluster. From then on,
//!    the directory cannot be opened as a standalone log.
//! 2. `meta.properties` gets the cluster id and the node id.
//! 3. `node.taffrail`, which holds the state of a cluster node, is created. From then on, the directory can be opened
//!    as a node.
//!
//! Each step is atomic, and a repeated call continues with the first step that is missing. A call that finds no
//! step missing, or no log at all, succeeds, so that every node can make it at every start.

use std::sync::Arc;

use super::membership::{ClusterDirectory, NodeState};
use crate::clock::Clock;
use crate::config::ClusterConfig;
use crate::controller::client::ControllerMode;
use crate::directory::log_dir::{LogDir, check_meta_properties};
use crate::error::{CloseReason, Error, LogDirProblem, Result};
use crate::ids::{DirectoryId, MetadataLogId};
use crate::metadata::quorum_controller::QuorumController;
use crate::metadata::state_machine::{Command, MetadataImage};
use crate::node::Node;
use crate::node::startup::NodeOptions;
use crate::partition::{OffsetCheckpoints, Partition};
use crate::types::NodeId;
use crate::util::{sync, trace};

/// Implements [`LogBuilder::convert_to_cluster`](crate::LogBuilder::convert_to_cluster).
pub(crate) fn convert_to_cluster(options: NodeOptions, node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
    check_arguments(node_id, cluster)?;
    if !needs_conversion(&options, node_id, cluster)? {
        return Ok(());
    }
    if cluster.voters.first() != Some(&node_id) {
        let reason = format!(
            "must start with node {node_id} if its log is to be converted; only the first voter can bring a log, \
             because two logs cannot be merged, so start the other nodes on empty directories"
        );
        return Err(Error::InvalidConfig { setting: "voters", reason });
    }
    let storage = Arc::clone(&options.storage);
    let clock = Arc::clone(&options.clock);
    let directory = options.directory.clone();
    let mut random = ClusterDirectory::id_generator(node_id, &*clock, options.seed);
    let log_id = MetadataLogId(random.uuid());
    let directory_id = DirectoryId(random.uuid());

    let standalone = NodeOptions { background_threads: false, cluster_id: None, ..options };
    match Node::open(standalone) {
        Ok(node) => {
            // Close the node even after a failure.
            let enabled = enable_cluster(&node, node_id, cluster, log_id);
            let closed = node.close();
            enabled?;
            closed?;
        }
        // An earlier call was interrupted after step 1, or a concurrent one has got further.
        Err(Error::InvalidLogDir {
            reason: LogDirProblem::UnfinishedConversion | LogDirProblem::InCluster, ..
        }) => {}
        Err(error) => return Err(error),
    }

    let log_dir = LogDir::open(storage, &directory, None)?;
    if log_dir.is_in_cluster {
        // Another process finished the conversion while the directory was unlocked.
        return check_owner(&log_dir, node_id, cluster);
    }
    let image = read_metadata(&log_dir, &clock)?;
    check_same_ids(&log_dir, &image, node_id, cluster)?;
    log_dir.write_meta_properties(&cluster.id, node_id, directory_id)?;
    NodeState::create_converted(&log_dir, directory_id, &image)?;
    trace::info!(directory, node = node_id, "converted the log to node {node_id} of cluster {}", cluster.id);
    Ok(())
}

fn check_arguments(node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
    if i32::try_from(node_id.0).is_err() {
        return Err(Error::InvalidConfig { setting: "node_id", reason: format!("must be at most {}", i32::MAX) });
    }
    cluster.validate()
}

/// Returns `false` if the directory can already be opened as this node.
fn needs_conversion(options: &NodeOptions, node_id: NodeId, cluster: &ClusterConfig) -> Result<bool> {
    let log_dir = LogDir::open(Arc::clone(&options.storage), &options.directory, None)?;
    if ClusterDirectory::is_unused(&log_dir)? {
        return Ok(false);
    }
    if log_dir.is_in_cluster {
        check_owner(&log_dir, node_id, cluster)?;
        return Ok(false);
    }
    if log_dir.has_metadata_log { Ok(true) } else { Err(log_dir.error(LogDirProblem::NothingToConvert)) }
}

/// Checks that the directory of a cluster's node belongs to this cluster and this node.
fn check_owner(log_dir: &LogDir, node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
    let Some(meta) = log_dir.read_meta_properties()? else { return Ok(()) };
    check_meta_properties(&log_dir.directory, Some(&meta), Some(&cluster.id))?;
    if meta.node_id != node_id {
        return Err(log_dir.error(LogDirProblem::WrongNodeId { found: meta.node_id, expected: node_id }));
    }
    Ok(())
}

/// Commits the conversion to the metadata log of the standalone `node`.
fn enable_cluster(node: &Node, node_id: NodeId, cluster: &ClusterConfig, log_id: MetadataLogId) -> Result<()> {
    let ControllerMode::Standalone(controller) = node.controller().mode() else {
        return Err(Error::Internal { reason: "only a standalone log can be converted" });
    };
    if !node.metadata().image().may_write_to_bucket() {
        let detail = "a read replica or a rehearsed restore cannot become a cluster";
        return Err(Error::local_tier(node.directory(), crate::error::TierProblem::NotOwner, detail));
    }
    // The conversion needs the leader epochs of all partitions.
    for topic in node.metadata().image().topics() {
        node.local_topics().check_available(&topic.name)?;
    }
    let topics = node.local_topics().snapshot();
    let partitions = topics.values().flat_map(|topic| topic.local_partitions());
    // Include the coordinator epochs of the existing transaction markers. A coordinator uses its leader epoch as its
    // coordinator epoch, so it would be fenced if a partition copied from another log or a Kafka broker had markers
    // with a higher epoch.
    let marker_epoch = |partition: &Partition| partition.with_producers(|state| state.max_coordinator_epoch());
    let epochs = partitions.map(|partition| partition.leader_epoch().max(marker_epoch(partition)));
    let command = Command::ConvertToCluster {
        cluster_id: cluster.id.clone(),
        log_id,
        node: node_id,
        leader_epoch: epochs.max().unwrap_or_default(),
        min_producer_id: node.producer_ids().min_id(),
    };
    let (reply, _) = controller.lock()?.execute(command);
    reply?;
    Ok(())
}

/// Loads the metadata log and makes it durable, without opening any other partition.
fn read_metadata(log_dir: &LogDir, clock: &Arc<dyn Clock>) -> Result<sync::Arc<MetadataImage>> {
    let node_id = log_dir.read_meta_properties()?.map_or_default(|meta| meta.node_id);
    let was_clean = log_dir.remove_clean_shutdown_file()?;
    let checkpoints = Arc::new(OffsetCheckpoints::open(Arc::clone(&log_dir.storage), &log_dir.directory, was_clean)?);
    let metadata_log = log_dir.open_metadata_log(&checkpoints, clock)?;
    let controller = QuorumController::open(metadata_log, node_id)?;
    controller.partition().close_with_reason(CloseReason::LogClosed)?;
    checkpoints.save()?;
    log_dir.restore_clean_shutdown_file(was_clean);
    Ok(controller.image())
}

/// Checks that an interrupted conversion is continued with the ids that it started with.
fn check_same_ids(log_dir: &LogDir, image: &MetadataImage, node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
    if let Some(found) = image.cluster_id()
        && found != cluster.id
    {
        let found = format!("cluster {found}");
        let expected = format!("cluster {}", cluster.id);
        return Err(Error::InconsistentClusterId { path: log_dir.directory.clone(), found, expected });
    }
    for partition in image.topics().flat_map(|topic| &topic.partitions) {
        // Step 1 recorded the converted node as the leader of every partition.
        let found = partition.last_known_leader;
        if found != node_id {
            return Err(log_dir.error(LogDirProblem::WrongNodeId { found, expected: node_id }));
        }
    }
    Ok(())
}
