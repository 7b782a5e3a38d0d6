//! Formats and opens the directory of a node, and creates the components that only a cluster has.

use std::sync::Arc;

use super::clients::flow_control::FlowControl;
use super::disk_monitor::DiskMonitor;
use super::membership::{ClusterDirectory, ClusterMember, LoadedMember, MemberContext, MemberOptions};
use super::peers::ClusterPeers;
use super::process::LocalProcess;
use super::replica_manager::ReplicaManager;
use super::rpc::handlers;
use super::rpc::router::Router;
use super::rpc::transport_monitor::{MonitoredTransport, NamedTransport};
use crate::config::{ClusterConfig, invalid_setting};
use crate::controller::client::ControllerMode;
use crate::directory::base_components::BaseComponents;
use crate::directory::log_dir::{LogDir, METADATA_DIR, NODE_STATE_FILE, check_meta_properties};
use crate::error::{Error, LogDirProblem, Result};
use crate::node::Node;
use crate::node::startup::{NodeOptions, Startup, check_no_unfinished_repair, validate_cluster_id};
use crate::runtime::scheduler::Scheduler;
use crate::storage::checkpoint::properties::MetaProperties;
use crate::types::NodeId;

/// Like [`Node::open`], for a node of a cluster. The node opens its replicas in the background, once it has registered
/// with the controller.
pub(crate) fn open_member(
    mut options: NodeOptions,
    member: MemberOptions,
    transport: NamedTransport,
) -> Result<Arc<Node>> {
    let disk = DiskMonitor::new(Arc::clone(&options.storage), &options.directory, member.node_id);
    options.storage = disk.storage();
    let reserve = options.install_disk_reserve();
    let node_id = member.node_id;
    let config = member.config.clone();
    options.validate()?;
    member.quorum.validate(node_id, &config)?;

    let (log_dir, meta) = lock_directory(&options, node_id, &config)?;
    #[cfg(feature = "tiering")]
    if options.tier.store.is_none() {
        crate::directory::store_checks::check_no_tiered_replica(&log_dir)?;
    }
    let mut directory =
        ClusterDirectory::open(&log_dir, node_id, &config, member.format_if_empty, &*options.clock, options.seed)?;
    let process = Arc::new(LocalProcess::new(node_id, log_dir.lock_id(), directory.previous_run().clean_node_epoch));
    let startup = Startup::begin(&options, log_dir, meta)?;
    let seed = directory.next_seed();
    let loaded = load_member(&options, &startup, member, directory).inspect_err(|_| startup.abort())?;

    let env = options.environment(node_id, Some(config.clone()), seed);
    let scheduler = Arc::new(Scheduler::new(Arc::clone(&env), options.background_threads));
    let transport = Arc::new(MonitoredTransport::new(transport, Arc::clone(&env), Arc::clone(&options.panics)));
    scheduler.set_watchdog(Arc::downgrade(&transport) as _);
    let router = Router::new(Arc::clone(&env), Arc::clone(scheduler.executor()), transport);
    let base = startup.finish(env, scheduler, loaded.metadata_partition().cloned(), reserve);
    base.log_manager.start_journal(None);
    let member = start_member(&base, &router, &disk, &process, loaded);
    let peers = ClusterPeers {
        scheduler: Arc::clone(&base.scheduler),
        flow_control: FlowControl::new(&router, base.log_manager.topics()),
        router,
        metadata: Arc::clone(&base.metadata),
        topics: Arc::clone(base.log_manager.topics()),
        member: Arc::clone(&member) as _,
        process,
        decompression_slots: Arc::default(),
        config: config.clone(),
    };
    Node::start(options, base, ControllerMode::Cluster(member), Some(Box::new(peers)))
}

/// Opens the node's metadata log, if it has one.
fn load_member(
    options: &NodeOptions,
    startup: &Startup<'_>,
    member: MemberOptions,
    mut directory: ClusterDirectory,
) -> Result<LoadedMember> {
    let (voter_storage, voter) = directory.open_voter(
        &startup.log_dir,
        member.node_id,
        &member.config,
        &member.quorum,
        &startup.checkpoints,
        &options.clock,
    )?;
    if let Some(voter) = &voter {
        startup.check_stored_cluster_id(&voter.controller)?;
    }
    Ok(LoadedMember { options: member, directory, voter_storage, voter })
}

/// Starts replication and the node's membership, and registers their request handlers.
fn start_member(
    base: &BaseComponents,
    router: &Arc<Router>,
    disk: &Arc<DiskMonitor>,
    process: &Arc<LocalProcess>,
    loaded: LoadedMember,
) -> Arc<ClusterMember> {
    let BaseComponents { env, scheduler, metadata, log_manager, .. } = base;
    log_manager.set_needs_recovery(!base.was_clean);
    let MemberOptions { config, replication, .. } = &loaded.options;
    let replicas = ReplicaManager::new(base, config.clone(), Arc::clone(router), Arc::clone(disk), replication.clone());
    handlers::replica_fetch::register(router, &replicas);
    let context = MemberContext { env, scheduler, router, metadata, log_manager, replicas: &replicas, disk, process };
    let member = ClusterMember::start(&context, loaded);
    replicas.start(Arc::clone(&member) as _);
    handlers::controller::register(router, member.service());
    member
}

/// Prepares the directory of a new cluster's voter.
pub(crate) fn format_voter(options: &NodeOptions, node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
    if !cluster.voters.contains(&node_id) {
        return Err(invalid_setting("voters", format!("node {node_id} is not a voter, and only voters are formatted")));
    }
    let (log_dir, _) = lock_directory(options, node_id, cluster)?;
    ClusterDirectory::format(&log_dir, node_id, cluster, &options.clock, options.seed)
}

/// Validates the configured ids, locks the directory and checks its cluster id.
fn lock_directory(
    options: &NodeOptions,
    node_id: NodeId,
    cluster: &ClusterConfig,
) -> Result<(LogDir, Option<MetaProperties>)> {
    validate_ids(options, node_id, cluster)?;
    let cluster_id = Some(cluster.id.as_str());
    let exists =
        |name| options.storage.list(&options.directory).is_ok_and(|all| all.iter().any(|entry| entry.name == name));
    // A directory that has never joined a cluster may be opened with a different cluster id, so that a mistyped id can
    // be corrected. Whether it has joined can be checked only after it is locked.
    let may_be_unused = exists(NODE_STATE_FILE) && !exists(METADATA_DIR);
    let required_id = if may_be_unused { None } else { cluster_id };
    let is_standalone = || exists(METADATA_DIR) && !exists(NODE_STATE_FILE);
    let log_dir = match LogDir::open(Arc::clone(&options.storage), &options.directory, required_id) {
        Ok(log_dir) => log_dir,
        // Do not report the id mismatch of a standalone log, because configuring its cluster id would not help.
        Err(Error::InconsistentClusterId { path, .. }) if is_standalone() => {
            return Err(Error::InvalidLogDir { path, reason: LogDirProblem::Standalone });
        }
        Err(error) => return Err(error),
    };
    check_no_unfinished_repair(&log_dir)?;
    let meta = log_dir.read_meta_properties()?;
    if let Err(error) = check_meta_properties(&log_dir.directory, meta.as_ref(), cluster_id) {
        if may_be_unused && ClusterDirectory::is_unused(&log_dir)? {
            // Forget the mistyped id, as if the directory were new.
            return Ok((log_dir, None));
        }
        return Err(error);
    }
    Ok((log_dir, meta))
}

fn validate_ids(options: &NodeOptions, node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
    cluster.validate()?;
    if i32::try_from(node_id.0).is_err() {
        return Err(Error::InvalidConfig { setting: "node_id", reason: format!("must be at most {}", i32::MAX) });
    }
    if options.cluster_id.as_deref().is_some_and(|id| id != cluster.id) {
        let reason = format!("must match the id in the cluster configuration, {:?}", cluster.id);
        return Err(Error::InvalidConfig { setting: "cluster_id", reason });
    }
    validate_cluster_id(&cluster.id)
}
