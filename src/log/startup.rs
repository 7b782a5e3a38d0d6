//! Locks and validates the log directory, and loads what the components need from it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::manager::log_dir::{LogDir, METADATA_DIR, NODE_STATE_FILE, check_meta_properties};
use super::metadata::metadata_log::MetadataLog;
use super::metadata::quorum_controller::QuorumController;
use super::runtime::environment::mix_seed;
use crate::clock::Clock;
use crate::cluster::membership::{ClusterDirectory, LoadedMember, MemberOptions};
use crate::cluster::transport::Transport;
use crate::config::{CleanerConfig, ClusterConfig, CorruptionPolicy, DiskQuota, GroupConfig, JournalConfig};
use crate::error::{Error, LogDirProblem, Result};
use crate::log::metadata::state_machine::check_cluster_id;
use crate::partition::{OffsetCheckpoints, Partition};
use crate::storage::Storage;
use crate::storage::checkpoint::properties::MetaProperties;
use crate::types::{NodeId, Offset};

/// Options for opening a node.
#[derive(Debug)]
pub(crate) struct NodeOptions {
    pub(crate) directory: PathBuf,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) background_threads: bool,
    /// The cluster id that an existing directory must have, and that a new one is given.
    pub(crate) cluster_id: Option<String>,
    pub(crate) cleaner: CleanerConfig,
    pub(crate) corruption_policy: CorruptionPolicy,
    pub(crate) disk_quota: Option<DiskQuota>,
    pub(crate) disk_reserve_bytes: u64,
    pub(crate) journal: JournalConfig,
    pub(crate) groups: GroupConfig,
    pub(crate) seed: u64,
    /// `None` for a standalone log.
    pub(crate) member: Option<MemberOptions>,
    /// `None` for a standalone log.
    pub(crate) transport: Option<Arc<dyn Transport>>,
}

/// A locked log directory whose clean-shutdown file has been removed.
pub(crate) struct Startup {
    pub(crate) log_dir: LogDir,
    pub(crate) meta: Option<MetaProperties>,
    pub(crate) was_clean: bool,
    pub(crate) checkpoints: Arc<OffsetCheckpoints>,
    pub(crate) node_id: NodeId,
    /// The seed for this run. It combines the configured seed with stored state, so that this run does not generate the
    /// same ids as an earlier one.
    pub(crate) seed: u64,
    pub(crate) mode: StartupMode,
}

/// The loaded state that depends on whether the log is part of a cluster.
pub(crate) enum StartupMode {
    Standalone(Box<QuorumController>),
    Cluster(Box<LoadedMember>),
}

impl StartupMode {
    pub(crate) fn metadata_partition(&self) -> Option<Partition> {
        match self {
            Self::Standalone(controller) => Some(controller.partition().clone()),
            Self::Cluster(member) => member.metadata_partition().cloned(),
        }
    }
}

impl Startup {
    pub(crate) fn open(options: &NodeOptions) -> Result<Self> {
        let NodeOptions { directory, storage, clock, member, .. } = options;
        options.cleaner.validate()?;
        options.groups.validate()?;
        options.journal.validate()?;
        if let Some(member) = member {
            member.quorum.validate(member.node_id, &member.config)?;
        }
        if let Some(quota) = &options.disk_quota {
            quota.validate()?;
        }

        let (log_dir, meta) = lock_directory(options, member.as_ref().map(|member| (member.node_id, &member.config)))?;
        let cluster = match member {
            Some(member) => {
                let cluster_directory =
                    ClusterDirectory::open(&log_dir, member.node_id, &member.config, &**clock, options.seed)?;
                Some((member, cluster_directory))
            }
            None if log_dir.is_in_cluster => return Err(log_dir.error(LogDirProblem::InCluster)),
            None => None,
        };
        let node_id = match (member, &meta) {
            (Some(member), _) => member.node_id,
            (None, Some(meta)) => meta.node_id,
            (None, None) => NodeId::default(),
        };

        let was_clean = log_dir.remove_clean_shutdown_file()?;
        let restore_clean_shutdown_file = |_: &Error| log_dir.restore_clean_shutdown_file(was_clean);
        let checkpoints = OffsetCheckpoints::open(Arc::clone(storage), directory, was_clean)
            .inspect_err(restore_clean_shutdown_file)?;
        let checkpoints = Arc::new(checkpoints);
        let loader = ModeLoader { options, log_dir: &log_dir, meta: meta.as_ref(), checkpoints: &checkpoints, node_id };
        let result = match cluster {
            Some((member, cluster_directory)) => loader.load_cluster(member, cluster_directory),
            None => loader.load_standalone(),
        };
        let (seed, mode) = result.inspect_err(restore_clean_shutdown_file)?;
        Ok(Self { log_dir, meta, was_clean, checkpoints, node_id, seed, mode })
    }
}

/// Loads the [`StartupMode`] and the seed for this run from a locked directory.
struct ModeLoader<'a> {
    options: &'a NodeOptions,
    log_dir: &'a LogDir,
    meta: Option<&'a MetaProperties>,
    checkpoints: &'a Arc<OffsetCheckpoints>,
    node_id: NodeId,
}

impl ModeLoader<'_> {
    fn load_cluster(&self, member: &MemberOptions, mut directory: ClusterDirectory) -> Result<(u64, StartupMode)> {
        let seed = directory.next_seed();
        let (voter_storage, voter) = directory.open_voter(
            self.log_dir,
            self.node_id,
            &member.config,
            &member.quorum,
            self.checkpoints,
            &self.options.clock,
        )?;
        if let Some(voter) = &voter {
            self.check_stored_cluster_id(&voter.controller)?;
        }
        let member = LoadedMember { options: member.clone(), directory, voter_storage, voter };
        Ok((seed, StartupMode::Cluster(Box::new(member))))
    }

    fn load_standalone(&self) -> Result<(u64, StartupMode)> {
        let controller = MetadataLog::open(self.log_dir, self.checkpoints, &self.options.clock)
            .and_then(|log| QuorumController::open(log, self.node_id))
            .map_err(|error| as_metadata_error(self.log_dir, error))?;
        let image = controller.image();
        if image.is_cluster() && image.nodes().next().is_none() {
            return Err(self.log_dir.error(LogDirProblem::UnfinishedConversion));
        }
        self.check_stored_cluster_id(&controller)?;
        if image.is_cluster() {
            return Err(self.log_dir.error(LogDirProblem::InCluster));
        }
        let seed = mix_seed(self.options.seed, image.version());
        Ok((seed, StartupMode::Standalone(Box::new(controller))))
    }

    fn check_stored_cluster_id(&self, controller: &QuorumController) -> Result<()> {
        let configured_id = self.options.cluster_id.as_deref();
        check_cluster_ids_match(&self.options.directory, controller.image().cluster_id(), self.meta, configured_id)
    }
}

/// Converts corruption in a file of the metadata log to the error that explains how to repair it.
fn as_metadata_error(log_dir: &LogDir, error: Error) -> Error {
    let (offset, reason) = match &error {
        Error::Corrupt { offsets, reason, .. } => (offsets.start, reason.to_string()),
        Error::CorruptFile { .. } => (Offset::ZERO, error.to_string()),
        _ => return error,
    };
    Error::CorruptMetadataLog { path: log_dir.path(METADATA_DIR), offset, reason }
}

/// Prepares the directory of a new cluster's voter.
pub(crate) fn format_voter(options: &NodeOptions, node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
    if !cluster.voters.contains(&node_id) {
        let reason = format!("node {node_id} is not a voter, and only voters are formatted");
        return Err(Error::InvalidConfig { setting: "voters", reason });
    }
    let (log_dir, _) = lock_directory(options, Some((node_id, cluster)))?;
    ClusterDirectory::format(&log_dir, node_id, cluster, &options.clock, options.seed)
}

/// Validates the configured ids, locks the directory and checks its cluster id.
fn lock_directory(
    options: &NodeOptions,
    cluster: Option<(NodeId, &ClusterConfig)>,
) -> Result<(LogDir, Option<MetaProperties>)> {
    let mut cluster_id = options.cluster_id.as_deref();
    if let Some((node_id, cluster)) = cluster {
        cluster.validate()?;
        if i32::try_from(node_id.0).is_err() {
            return Err(Error::InvalidConfig { setting: "node_id", reason: format!("must be at most {}", i32::MAX) });
        }
        if cluster_id.is_some_and(|id| id != cluster.id) {
            let reason = format!("must match the id in the cluster configuration, {:?}", cluster.id);
            return Err(Error::InvalidConfig { setting: "cluster_id", reason });
        }
        cluster_id = Some(cluster.id.as_str());
    }
    if let Some(name) = cluster_id {
        check_cluster_id(name).map_err(|reason| Error::InvalidName { name: name.to_owned(), reason })?;
    }
    let exists =
        |name| options.storage.list(&options.directory).is_ok_and(|all| all.iter().any(|entry| entry.name == name));
    // Opening a backup turns it into a log, so reject it first if it cannot be used.
    let is_backup =
        || options.storage.list(&options.directory).is_ok_and(|all| crate::log::manager::backup_dir::is_backup(&all));
    if cluster.is_some() && is_backup() && !exists(NODE_STATE_FILE) {
        return Err(Error::InvalidLogDir { path: options.directory.clone(), reason: LogDirProblem::Standalone });
    }
    // A directory that has never joined a cluster may be opened with a different cluster id, so that a mistyped id can
    // be corrected. Whether it has joined can be checked only after it is locked.
    let may_be_unused = cluster.is_some() && exists(NODE_STATE_FILE) && !exists(METADATA_DIR);
    let required_id = if may_be_unused { None } else { cluster_id };
    let log_dir = LogDir::open(Arc::clone(&options.storage), &options.directory, required_id).map_err(|error| {
        match error {
            // A standalone log is being opened as a node of a cluster. Report that instead of the id mismatch, because
            // configuring the log's cluster id would not help.
            Error::InconsistentClusterId { path, .. }
                if cluster.is_some() && exists(METADATA_DIR) && !exists(NODE_STATE_FILE) =>
            {
                Error::InvalidLogDir { path, reason: LogDirProblem::Standalone }
            }
            other => other,
        }
    })?;
    if log_dir.has_unfinished_repair()? {
        return Err(log_dir.error(LogDirProblem::UnfinishedRepair));
    }
    let meta = log_dir.read_meta_properties()?;
    if let Err(error) = check_meta_properties(&log_dir.directory, meta.as_ref(), cluster_id) {
        if may_be_unused && ClusterDirectory::is_unused(&log_dir)? {
            return Ok((log_dir, None));
        }
        return Err(error);
    }
    Ok((log_dir, meta))
}

/// Checks the cluster id in the metadata log against `meta.properties` and the configured id. Missing ids are ignored.
fn check_cluster_ids_match(
    directory: &Path,
    metadata_id: Option<&str>,
    meta: Option<&MetaProperties>,
    configured_id: Option<&str>,
) -> Result<()> {
    let Some(metadata_id) = metadata_id else { return Ok(()) };
    let mismatch = |found: String, expected: String| {
        Err(Error::InconsistentClusterId { path: directory.to_owned(), found, expected })
    };
    let describe_metadata_id = || format!("cluster {metadata_id} (from the metadata log)");
    if let Some(properties_id) = meta.and_then(|meta| meta.cluster_id.as_deref())
        && properties_id != metadata_id
    {
        return mismatch(format!("cluster {properties_id} (from meta.properties)"), describe_metadata_id());
    }
    if let Some(expected_id) = configured_id
        && expected_id != metadata_id
    {
        return mismatch(describe_metadata_id(), format!("cluster {expected_id}"));
    }
    Ok(())
}
