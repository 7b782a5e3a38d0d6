//! Formats and validates the log directory of a node in a cluster.

use std::sync::Arc;

use super::node_state::NodeState;
use crate::clock::Clock;
use crate::config::ClusterConfig;
use crate::controller::{Command, MetadataImage};
use crate::error::{CloseReason, Error, LogDirProblem, Result};
use crate::node::controller::QuorumController;
use crate::node::environment::mix_seed;
use crate::node::log_dir::LogDir;
use crate::node::metadata_log::MetadataLog;
use crate::partition::OffsetCheckpoints;
use crate::random::Random;
use crate::types::{LeaderEpoch, NodeId, TopicId};

/// A log directory that is known to belong to this node.
#[derive(Clone)]
pub(in crate::node) struct ClusterDirectory {
    pub(super) state: NodeState,
    random: Random,
}

impl ClusterDirectory {
    /// Validates the directory and records the start. The clean-shutdown file must not have been removed yet.
    pub(in crate::node) fn open(
        log_dir: &LogDir,
        node_id: NodeId,
        config: &ClusterConfig,
        clock: &dyn Clock,
        seed: u64,
    ) -> Result<Self> {
        let is_voter = config.voters.contains(&node_id);
        if is_voter && !log_dir.has_metadata_log {
            return Err(log_dir.error(LogDirProblem::NotFormatted));
        }
        let mut directory = Self::claim(log_dir, node_id, config, clock, seed)?;
        if is_voter && directory.state.log_id.is_none() {
            return Err(log_dir.error(LogDirProblem::NotFormatted));
        }
        directory.state.record_start(log_dir, log_dir.has_clean_shutdown_file()?)?;
        Ok(directory)
    }

    /// Creates a voter's metadata log. Storing the log's id is the last step, so an interrupted call can be repeated.
    pub(in crate::node) fn format(
        log_dir: &LogDir,
        node_id: NodeId,
        config: &ClusterConfig,
        clock: &Arc<dyn Clock>,
        seed: u64,
    ) -> Result<()> {
        let Self { mut state, mut random } = Self::claim(log_dir, node_id, config, &**clock, seed)?;
        if state.log_id.is_some() {
            return Err(log_dir.error(LogDirProblem::AlreadyFormatted));
        }
        log_dir.remove_clean_shutdown_file()?;
        let checkpoints = Arc::new(OffsetCheckpoints::open(Arc::clone(&log_dir.storage), &log_dir.directory, false)?);
        let mut controller = QuorumController::open(MetadataLog::open(log_dir, &checkpoints, clock)?, node_id)?;
        controller.call(clock.now(), Command::Format { cluster_id: config.id.clone() })?;
        let enable = Command::EnableCluster { log_id: random.uuid(), node: node_id, leader_epoch: LeaderEpoch(0) };
        controller.call(clock.now(), enable)?;
        controller.partition().close_with_reason(CloseReason::LogClosed)?;
        checkpoints.save()?;
        state.update(log_dir, |state| state.log_id = controller.image().log_id())
    }

    /// Checks that the directory belongs to `node_id`, or assigns it to that node if it is unused.
    fn claim(log_dir: &LogDir, node_id: NodeId, config: &ClusterConfig, clock: &dyn Clock, seed: u64) -> Result<Self> {
        // The generated ids must be unique even if the application uses a fixed seed. The node id distinguishes nodes,
        // and the time distinguishes this directory from one that it replaces.
        let seed = Random::seeded(mix_seed(seed, node_id.0.into())).below(u64::MAX);
        let mut random = Random::seeded(mix_seed(seed, clock.wall().0.cast_unsigned()));
        let state = NodeState::read_or_create(log_dir, random.uuid())?;
        match log_dir.read_meta_properties()?.map(|meta| meta.node_id) {
            None => log_dir.write_meta_properties(&config.id, node_id, &TopicId(state.directory_id).to_string())?,
            Some(found) if found == node_id => {}
            Some(found) => return Err(log_dir.error(LogDirProblem::WrongNodeId { found, expected: node_id })),
        }
        Ok(Self { state, random })
    }

    /// Returns a seed that differs for each node and each start.
    pub(in crate::node) fn next_seed(&mut self) -> u64 {
        mix_seed(self.random.below(u64::MAX), self.state.starts)
    }

    /// Checks that a voter's metadata log is the one that it was formatted with, and has not lost its tail.
    pub(in crate::node) fn check_metadata(&self, log_dir: &LogDir, image: &MetadataImage) -> Result<()> {
        check_log_id(&log_dir.directory, self.state.log_id, image.log_id())?;
        if image.includes(self.state.applied) {
            Ok(())
        } else {
            Err(log_dir.error(LogDirProblem::MetadataLogRolledBack))
        }
    }
}

/// Checks that the controller has the metadata log that this node has followed so far, if any.
pub(super) fn check_log_id(
    directory: &std::path::Path,
    followed: Option<[u8; 16]>,
    offered: Option<[u8; 16]>,
) -> Result<()> {
    if followed.is_none() || followed == offered {
        return Ok(());
    }
    Err(Error::InvalidLogDir { path: directory.to_owned(), reason: LogDirProblem::MetadataLogReplaced })
}
