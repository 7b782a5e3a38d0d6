//! Locks and validates the log directory, and loads what the components need from it.
//!
//! [`open_standalone`] performs the steps for a log without a cluster. A node of a cluster takes the same steps, but
//! loads its metadata differently:
//!
//! 1. Lock the directory and check `meta.properties`.
//! 2. [`Startup::begin`] removes the clean-shutdown file, so that a crash from now on leads to recovery.
//! 3. Load the metadata log. If that fails, [`Startup::abort`] restores the clean-shutdown file.
//! 4. [`Startup::finish`] creates the [`BaseComponents`], from which the `Node` builds its other components.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::clock::Clock;
use crate::config::{
    CleanerConfig, ClusterConfig, CorruptionPolicy, DiskQuota, GroupConfig, JournalConfig, invalid_setting,
};
use crate::directory::base_components::BaseComponents;
use crate::directory::log_dir::{LogDir, METADATA_DIR, check_meta_properties};
use crate::directory::log_manager::{LogManager, LogManagerOptions};
use crate::directory::scrubber::ScrubOptions;
use crate::directory::space::disk_reserve::DiskReserve;
use crate::directory::tier::node_tier::NodeTier;
use crate::directory::tier::remote::TierOptions;
use crate::error::{Error, LogDirProblem, Result};
use crate::metadata::cache::MetadataCache;
use crate::metadata::quorum_controller::QuorumController;
use crate::metadata::state_machine::check_cluster_id;
use crate::panic_guard::PanicGuard;
use crate::partition::{OffsetCheckpoints, Partition};
use crate::runtime::environment::{Environment, mix_seed};
use crate::runtime::scheduler::Scheduler;
use crate::storage::Storage;
use crate::storage::checkpoint::properties::MetaProperties;
use crate::types::{NodeId, Offset};

/// Options for opening a node.
#[derive(Debug)]
pub(crate) struct NodeOptions {
    pub(crate) directory: PathBuf,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Learns of the panics of the application's code.
    pub(crate) panics: Arc<PanicGuard>,
    pub(crate) background_threads: bool,
    /// The cluster id that an existing directory must have, and that a new one is given.
    pub(crate) cluster_id: Option<String>,
    pub(crate) cleaner: CleanerConfig,
    pub(crate) corruption_policy: CorruptionPolicy,
    pub(crate) disk_quota: Option<DiskQuota>,
    pub(crate) disk_reserve_bytes: u64,
    pub(crate) journal: JournalConfig,
    pub(crate) groups: GroupConfig,
    pub(crate) scrub: ScrubOptions,
    pub(crate) seed: u64,
    pub(crate) tier: TierOptions,
}

impl NodeOptions {
    pub(crate) fn validate(&self) -> Result<()> {
        self.cleaner.validate()?;
        self.groups.validate()?;
        self.journal.validate()?;
        if self.scrub.bytes_per_second == 0 {
            return Err(invalid_setting("scrub_bytes_per_second", "must be greater than zero"));
        }
        self.tier.validate()?;
        if let Some(quota) = &self.disk_quota {
            quota.validate()?;
        }
        Ok(())
    }

    /// Creates the disk reserve (space that is set aside for when the disk is full), and replaces the storage with one
    /// that uses it.
    pub(crate) fn install_disk_reserve(&mut self) -> Arc<DiskReserve> {
        let reserve = DiskReserve::new(Arc::clone(&self.storage), &self.directory, self.disk_reserve_bytes);
        self.storage = reserve.storage();
        reserve
    }

    /// Creates the environment. `seed` must combine the configured seed with stored state, so that this run does not
    /// generate the same ids as an earlier one.
    pub(crate) fn environment(&self, node_id: NodeId, cluster: Option<ClusterConfig>, seed: u64) -> Arc<Environment> {
        let storage = Arc::clone(&self.storage);
        let clock = Arc::clone(&self.clock);
        Arc::new(Environment::new(node_id, cluster, self.directory.clone(), storage, clock, seed))
    }
}

/// A locked log directory whose clean-shutdown file has been removed.
pub(crate) struct Startup<'a> {
    options: &'a NodeOptions,
    pub(crate) checkpoints: Arc<OffsetCheckpoints>,
    pub(crate) log_dir: LogDir,
    meta: Option<MetaProperties>,
    was_clean: bool,
}

impl<'a> Startup<'a> {
    /// Removes the clean-shutdown file and loads the checkpoints.
    pub(crate) fn begin(options: &'a NodeOptions, log_dir: LogDir, meta: Option<MetaProperties>) -> Result<Self> {
        let was_clean = log_dir.remove_clean_shutdown_file()?;
        let checkpoints = OffsetCheckpoints::open(Arc::clone(&options.storage), &options.directory, was_clean)
            .inspect_err(|_| log_dir.restore_clean_shutdown_file(was_clean))?;
        Ok(Self { options, checkpoints: Arc::new(checkpoints), log_dir, meta, was_clean })
    }

    /// Restores the clean-shutdown file, if there was one, after the metadata has failed to load.
    pub(crate) fn abort(&self) {
        self.log_dir.restore_clean_shutdown_file(self.was_clean);
    }

    pub(crate) fn check_stored_cluster_id(&self, controller: &QuorumController) -> Result<()> {
        let configured_id = self.options.cluster_id.as_deref();
        check_cluster_ids_match(
            &self.options.directory,
            controller.image().cluster_id(),
            self.meta.as_ref(),
            configured_id,
        )
    }

    /// Passes the directory to a new log manager. The caller must start its journal.
    pub(crate) fn finish(
        self,
        env: Arc<Environment>,
        scheduler: Arc<Scheduler>,
        metadata_partition: Option<Partition>,
        reserve: Arc<DiskReserve>,
    ) -> BaseComponents {
        let Self { options, checkpoints, log_dir, meta, was_clean } = self;
        let is_empty = || log_dir.list_partitions().is_ok_and(|partitions| partitions.is_empty());
        env.clock_monitor().resume(env.storage(), env.now(), is_empty);
        let metadata = Arc::new(MetadataCache::new());
        let settings = LogManagerOptions {
            cleaner: options.cleaner,
            corruption_policy: options.corruption_policy,
            journal: options.journal,
            quota: options.disk_quota,
            reserve,
            tier: NodeTier::new(&scheduler, &options.tier, &metadata),
        };
        let log_manager = LogManager::new(Arc::clone(&scheduler), log_dir, checkpoints, metadata_partition, settings);
        BaseComponents { env, scheduler, metadata, log_manager: Arc::new(log_manager), meta, was_clean }
    }

    /// Loads the metadata log, and checks that it belongs to a standalone log with the expected cluster id.
    fn load_standalone(&self, node_id: NodeId) -> Result<QuorumController> {
        let controller = self
            .log_dir
            .open_metadata_log(&self.checkpoints, &self.options.clock)
            .and_then(|log| QuorumController::open(log, node_id))
            .map_err(|error| as_metadata_error(&self.log_dir, error))?;
        let image = controller.image();
        // The log was converted to a cluster, but no node has registered since.
        if image.is_cluster() && image.nodes().next().is_none() {
            return Err(self.log_dir.error(LogDirProblem::UnfinishedConversion));
        }
        self.check_stored_cluster_id(&controller)?;
        if image.is_cluster() {
            return Err(self.log_dir.error(LogDirProblem::InCluster));
        }
        if !self.options.tier.has_store()
            && let Some(topic) = image.remote_topics().next()
        {
            return Err(crate::directory::store_checks::no_store_error(&self.options.directory, &topic.name));
        }
        Ok(controller)
    }
}

/// Locks the directory of a standalone log, and loads its controller.
pub(super) fn open_standalone(options: &mut NodeOptions) -> Result<(BaseComponents, QuorumController)> {
    let reserve = options.install_disk_reserve();
    options.validate()?;
    let cluster_id = options.cluster_id.as_deref();
    if let Some(id) = cluster_id {
        validate_cluster_id(id)?;
    }
    let log_dir = LogDir::open(Arc::clone(&options.storage), &options.directory, cluster_id)?;
    check_no_unfinished_repair(&log_dir)?;
    let meta = log_dir.read_meta_properties()?;
    check_meta_properties(&log_dir.directory, meta.as_ref(), cluster_id)?;
    if log_dir.is_in_cluster {
        return Err(log_dir.error(LogDirProblem::InCluster));
    }
    let node_id = meta.as_ref().map_or_default(|meta| meta.node_id);

    let startup = Startup::begin(options, log_dir, meta)?;
    let controller = startup.load_standalone(node_id).inspect_err(|_| startup.abort())?;
    let seed = mix_seed(options.seed, controller.image().version());
    let env = options.environment(node_id, None, seed);
    let scheduler = Arc::new(Scheduler::new(Arc::clone(&env), options.background_threads));
    let base = startup.finish(env, scheduler, Some(controller.partition().clone()), reserve);
    base.log_manager.start_journal(Some(&controller.image()));
    Ok((base, controller))
}

pub(crate) fn validate_cluster_id(id: &str) -> Result<()> {
    check_cluster_id(id).map_err(|reason| Error::InvalidName { name: id.to_owned(), reason })
}

pub(crate) fn check_no_unfinished_repair(log_dir: &LogDir) -> Result<()> {
    if log_dir.has_unfinished_repair()? {
        return Err(log_dir.error(LogDirProblem::UnfinishedRepair));
    }
    Ok(())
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
