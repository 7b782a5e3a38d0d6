//! Formats and validates the log directory of a node in a cluster.
//!
//! Startup uses [`ClusterDirectory`] before any replica is opened. A directory goes through these stages:
//!
//! 1. It is *assigned* when `meta.properties` and `node.taffrail` (see [`NodeState`]) tie it to one node.
//! 2. The directory of a new cluster's voter is also *formatted*, which creates its metadata log. That happens
//!    either before the node is opened, or while it runs.
//! 3. It has *joined* the cluster once it stores the *log id*, a random id of the cluster's metadata log. From then on,
//!    it rejects metadata from any other log.

use std::path::Path;
use std::sync::Arc;

use super::node_state::NodeState;
use super::succession::is_superseded;
use super::voter_storage::{LocalVoter, QuorumProtocol, VoterIdentity, VoterStorage, bootstrap_commands};
use crate::clock::Clock;
use crate::config::ClusterConfig;
use crate::directory::log_dir::LogDir;
use crate::error::{CloseReason, Error, ErrorKind, LogDirProblem, Result};
use crate::ids::{DirectoryId, MetadataLogId, NodeEpoch};
use crate::metadata::feed::MetadataFeed;
use crate::metadata::quorum_controller::QuorumController;
use crate::metadata::state_machine::{MetadataImage, PreviousRun};
use crate::partition::OffsetCheckpoints;
use crate::runtime::environment::mix_seed;
use crate::storage::formats::only_unsupported;
use crate::types::NodeId;
use crate::util::random::Random;
use crate::util::trace;

/// A log directory that is known to belong to this node.
#[derive(Clone)]
pub(crate) struct ClusterDirectory {
    pub(super) state: NodeState,
    /// The node epoch of the previous run, if it stopped cleanly.
    clean_node_epoch: Option<NodeEpoch>,
    random: Random,
}

impl ClusterDirectory {
    /// Validates the directory, and records in its [`NodeState`] that the node has started. The clean-shutdown file
    /// must not have been removed yet.
    pub(crate) fn open(
        log_dir: &LogDir,
        node_id: NodeId,
        config: &ClusterConfig,
        format_if_empty: bool,
        clock: &dyn Clock,
        seed: u64,
    ) -> Result<Self> {
        // A sole voter must have been formatted, or be allowed to format itself. A node in a cluster with other voters
        // need not be, because it can copy the metadata from them. The rule needs the stored state, but an empty
        // directory is rejected ahead of it, so that `assign` does not tie that directory to this node.
        let is_assigned = log_dir.is_in_cluster;
        let is_empty = !is_assigned && !log_dir.has_metadata_log;
        if is_empty && config.voters == [node_id] && !format_if_empty {
            return Err(log_dir.error(LogDirProblem::NotFormatted));
        }
        let mut directory = Self::assign(log_dir, node_id, config, clock, seed)?;
        // The stored voters replace the configured ones once the node has joined.
        let is_sole_voter = directory.state.known_voters(config) == [node_id];
        if is_sole_voter && !directory.can_run_alone(log_dir, format_if_empty) {
            return Err(log_dir.error(LogDirProblem::NotFormatted));
        }
        let was_clean = log_dir.has_clean_shutdown_file()?;
        if !was_clean && directory.state.start_count > 0 {
            trace::warn!(log_dir.directory, node = node_id, "the previous process did not close the log");
        }
        directory.state.record_start(log_dir, was_clean)?;
        directory.clean_node_epoch = log_dir.read_clean_node_epoch()?;
        // If the node stops before it has registered again, its replicas are unchanged. Until it registers, a new
        // clean-shutdown file therefore gets the node epoch of the previous run.
        log_dir.set_node_epoch(directory.clean_node_epoch);
        Ok(directory)
    }

    /// Returns `true` if a sole voter can start on this directory.
    const fn can_run_alone(&self, log_dir: &LogDir, format_if_empty: bool) -> bool {
        let has_joined_cluster = self.state.log_id.is_some();
        if has_joined_cluster {
            // A voter that has lost its metadata log must not format itself, which would create another cluster.
            log_dir.has_metadata_log
        } else {
            // Formatting a sole voter ends by storing the log id. A metadata log without that id does not count,
            // because an interrupted `format` can leave one.
            format_if_empty
        }
    }

    /// Returns the facts from which the controller decides whether this node's replicas may have lost records.
    pub(crate) const fn previous_run(&self) -> PreviousRun {
        PreviousRun {
            clean_node_epoch: self.clean_node_epoch,
            metadata_version: self.state.applied.version,
            may_have_lost_unsynced_writes: self.state.may_have_lost_data,
        }
    }

    /// Opens the node's metadata log, if it has one. If that log is corrupt and there are other voters, moves the log
    /// to another directory and returns `None` in place of the `LocalVoter`.
    pub(crate) fn open_voter(
        &mut self,
        log_dir: &LogDir,
        node_id: NodeId,
        config: &ClusterConfig,
        protocol: &QuorumProtocol,
        checkpoints: &Arc<OffsetCheckpoints>,
        clock: &Arc<dyn Clock>,
    ) -> Result<(VoterStorage, Option<LocalVoter>)> {
        let mut storage = VoterStorage {
            node_id,
            cluster_id: config.id.clone(),
            election_timeout: config.election_timeout,
            protocol: protocol.clone(),
            checkpoints: Arc::clone(checkpoints),
            clock: Arc::clone(clock),
            feed: Arc::new(MetadataFeed::new(config.metadata_snapshot_interval)),
            applied: self.state.applied,
            random: Random::seeded(self.next_seed()),
        };
        if !log_dir.has_metadata_log {
            return Ok((storage, None));
        }
        let has_other_voters = self.state.known_voters(config) != [node_id];
        let has_joined_cluster = self.state.log_id.is_some();
        let voter = match storage.open(log_dir, self.state.directory_id, has_joined_cluster) {
            Err(error) if error.kind() == ErrorKind::Corruption && has_other_voters => {
                storage.set_aside(log_dir, &error)?;
                None
            }
            result => result?,
        };
        let is_only_voter = match &voter {
            Some(voter) => voter.is_only_voter,
            // The log was empty or corrupt, so only the stored or configured list of voters can tell.
            None => !has_other_voters,
        };
        if is_only_voter {
            // The only voter has all committed metadata, so its image is already up to date.
            self.check_metadata(&log_dir.directory, &storage.feed.image())?;
            // A voter has a directory id in the quorum. That id equals the id of the log directory only for a
            // *founder*: a node that created its cluster as the sole voter.
            let is_founder = voter.as_ref().is_some_and(|voter| voter.directory_id == self.state.directory_id);
            if is_founder {
                Self::check_founder_config(node_id, config)?;
            }
        }
        Ok((storage, voter))
    }

    /// Checks the configuration of a node that created its cluster and is still the only voter. The configured voters
    /// may include further nodes, which are about to be added. A list that lacks this node suggests an attempt to merge
    /// two clusters.
    fn check_founder_config(node_id: NodeId, config: &ClusterConfig) -> Result<()> {
        if config.voters.contains(&node_id) {
            return Ok(());
        }
        let reason = format!(
            "node {node_id} is the only voter of its own cluster, and cannot join another one; list it as a voter, or \
             start it on an empty directory"
        );
        Err(Error::InvalidConfig { setting: "voters", reason })
    }

    /// Creates a voter's metadata log. The directory is marked as formatted only in the last step, so an interrupted
    /// call can be repeated.
    ///
    /// With several voters the log stays empty, and their first leader writes the first entries.
    pub(crate) fn format(
        log_dir: &LogDir,
        node_id: NodeId,
        config: &ClusterConfig,
        clock: &Arc<dyn Clock>,
        seed: u64,
    ) -> Result<()> {
        let Self { mut state, mut random, .. } = Self::assign(log_dir, node_id, config, &**clock, seed)?;
        if state.log_id.is_some() || VoterIdentity::read(log_dir)?.is_some() {
            return Err(log_dir.error(LogDirProblem::AlreadyFormatted));
        }
        log_dir.remove_clean_shutdown_file()?;
        let checkpoints = Arc::new(OffsetCheckpoints::open(
            Arc::clone(&log_dir.storage),
            &log_dir.directory,
            /* clean shutdown */ false,
        )?);
        let log = log_dir.open_metadata_log(&checkpoints, clock)?;
        if config.voters.len() > 1 {
            log.partition().close_with_reason(CloseReason::LogClosed)?;
            checkpoints.save()?;
            let identity =
                VoterIdentity { directory_id: DirectoryId(random.uuid()), initial_voters: config.voters.clone() };
            return identity.write(log_dir);
        }
        let mut controller = QuorumController::open(log, node_id)?;
        let log_id = MetadataLogId(random.uuid());
        for command in bootstrap_commands(&config.id, node_id, log_id) {
            controller.call(clock.now(), command)?;
        }
        controller.partition().close_with_reason(CloseReason::LogClosed)?;
        checkpoints.save()?;
        state.update(log_dir, |state| state.log_id = controller.image().log_id())
    }

    /// Checks that the directory belongs to `node_id`, or assigns it to that node if it is unused.
    fn assign(log_dir: &LogDir, node_id: NodeId, config: &ClusterConfig, clock: &dyn Clock, seed: u64) -> Result<Self> {
        // Fail now if `voter.taffrail` has an unsupported version. Opening the metadata log would detect that too, but
        // only after the start has been recorded in the directory. Other errors are left for that later step.
        only_unsupported(VoterIdentity::read(log_dir))?;
        let mut random = Self::id_generator(node_id, clock, seed);
        let state = NodeState::read_or_create(log_dir, DirectoryId(random.uuid()))?;
        if state.recovery.as_ref().is_some_and(|recovery| recovery.is_unfinished) {
            return Err(log_dir.error(LogDirProblem::UnfinishedRecovery));
        }
        if is_superseded(log_dir)? {
            return Err(log_dir.error(LogDirProblem::Superseded));
        }
        match log_dir.read_meta_properties()? {
            Some(meta) if meta.node_id != node_id => {
                return Err(log_dir.error(LogDirProblem::WrongNodeId { found: meta.node_id, expected: node_id }));
            }
            Some(meta) if meta.cluster_id.as_ref().is_none_or(|id| *id == config.id) => {}
            // The file is missing or names another cluster. In the second case the directory is unused, because startup
            // has already rejected a used directory of another cluster.
            _ => log_dir.write_meta_properties(&config.id, node_id, state.directory_id)?,
        }
        Ok(Self { state, clean_node_epoch: None, random })
    }

    /// Returns a source of ids that are unique even if the application uses a fixed seed. The node id distinguishes
    /// nodes, and the time distinguishes a directory from one that it replaces.
    pub(crate) fn id_generator(node_id: NodeId, clock: &dyn Clock, seed: u64) -> Random {
        let node_seed = Random::seeded(mix_seed(seed, node_id.0.into())).below(u64::MAX);
        Random::seeded(mix_seed(node_seed, clock.wall().0.cast_unsigned()))
    }

    /// Returns `true` if the directory was never formatted and has never joined a cluster.
    pub(crate) fn is_unused(log_dir: &LogDir) -> Result<bool> {
        if log_dir.has_metadata_log || !log_dir.list_partitions()?.is_empty() {
            return Ok(false);
        }
        let has_joined_cluster = NodeState::read(log_dir)?.is_some_and(|state| state.log_id.is_some());
        Ok(!has_joined_cluster)
    }

    /// Returns a seed that differs for each node and each start.
    pub(crate) fn next_seed(&mut self) -> u64 {
        mix_seed(self.random.below(u64::MAX), self.state.start_count)
    }

    /// Checks that `image`, which must be up to date, comes from the same metadata log as in this node's previous run,
    /// and includes everything that the node applied then.
    pub(super) fn check_metadata(&self, directory: &Path, image: &MetadataImage) -> Result<()> {
        check_log_id(directory, self.state.log_id, image.log_id())?;
        // For example, the node has applied version 90, and the controller was then restored from a copy at version 70.
        // The check fails even after that controller has reached version 90 again, through other changes.
        if image.includes(self.state.applied) {
            Ok(())
        } else {
            Err(Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::MetadataLogRolledBack })
        }
    }
}

/// Checks that the id of the controller's metadata log (`offered`) is that of the log that this node has `followed` so
/// far, if any.
pub(super) fn check_log_id(
    directory: &Path,
    followed: Option<MetadataLogId>,
    offered: Option<MetadataLogId>,
) -> Result<()> {
    if followed.is_none() || followed == offered {
        return Ok(());
    }
    Err(Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::MetadataLogReplaced })
}
