//! The state that a node of a cluster keeps across restarts.
//!
//! `node.taffrail` marks a log directory as part of a cluster.
//!
//! `src/guide/design/replica_trust.md` explains the design.

use super::address_book::Addresses;
use crate::config::ClusterConfig;
use crate::directory::log_dir::{LogDir, NODE_STATE_FILE};
use crate::error::{LogDirProblem, Result};
use crate::ids::{DirectoryId, MetadataLogId, PartitionId};
use crate::metadata::state_machine::{MetadataImage, MetadataPosition};
use crate::protocol::{stored, stored_struct};
use crate::storage::checkpoint::framed::{read_correcting, write_framed};
use crate::storage::formats;
use crate::types::NodeId;
use crate::util::collections::SortedSet;

const VERSION: u16 = formats::NODE.version;
const MAX_FILE_BYTES: u64 = 64 << 20;
const MAX_BOOT_ID_BYTES: usize = 1024;

stored_struct! {
    /// The content of `node.taffrail`.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct NodeState {
        pub(super) directory_id: DirectoryId,
        /// The id of the metadata log that this directory follows. A reformatted controller has a different id and none
        /// of the topics, so applying its metadata would delete every local replica.
        pub(super) log_id: Option<MetadataLogId>,
        /// The position of the last image that the node applied. The node rejects a metadata log that does not include
        /// it.
        pub(super) applied: MetadataPosition,
        /// Mixed into the random seed, so that the runs of a node differ even if its seed is fixed.
        pub(super) start_count: u64,
        /// Whether unsynced writes may have been lost, and the controller may not know yet.
        pub(super) may_have_lost_data: bool,
        /// The operating system's boot id at the last start, or empty if unknown. It changes with every reboot.
        boot_id: String,
        /// The replicas that lost data. Each stays in the set until the controller has recorded the loss.
        pub(super) incomplete: SortedSet<PartitionId>,
        /// The last known voters. Empty until the node has joined the cluster.
        pub(super) voters: Vec<NodeId>,
        /// The last known nodes. If all of `voters` have been replaced, this node asks these nodes for the controller.
        pub(super) nodes: Vec<NodeId>,
        pub(super) addresses: Addresses,
        pub(super) recovery: Option<Recovery>,
        /// The replicas that have been moved to this node, and cannot be opened until the files from an earlier
        /// assignment are deleted.
        pub(super) earlier_copies: Vec<PartitionId> [tag 0],
    }
}

stored_struct! {
    /// The directory's latest move to a new cluster, after the former one had lost its majority.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) struct Recovery {
        pub(super) former_cluster_id: String,
        pub(super) former_log_id: MetadataLogId,
        /// Set while the recovery changes the directory. The node does not start until the recovery is complete.
        pub(super) is_unfinished: bool,
        /// The metadata logs that the directory left in earlier recoveries.
        pub(super) earlier_log_ids: Vec<MetadataLogId>,
    }
}

impl Recovery {
    /// Returns the ids of all metadata logs that the directory has left, starting with the latest.
    pub(super) fn superseded_log_ids(&self) -> Vec<MetadataLogId> {
        let mut log_ids = vec![self.former_log_id];
        log_ids.extend_from_slice(&self.earlier_log_ids);
        log_ids
    }
}

impl NodeState {
    /// Reads the file, or returns `None` if it does not exist.
    pub(super) fn read(log_dir: &LogDir) -> Result<Option<Self>> {
        let path = log_dir.path(NODE_STATE_FILE);
        let Some(bytes) = read_correcting(&*log_dir.storage, &path, VERSION, MAX_FILE_BYTES)? else { return Ok(None) };
        let state = stored::decode(&bytes).map_err(|reason| reason.in_file(&path))?;
        Ok(Some(state))
    }

    /// Reads the file, or creates it if the directory is unused.
    pub(super) fn read_or_create(log_dir: &LogDir, new_directory_id: DirectoryId) -> Result<Self> {
        if let Some(state) = Self::read(log_dir)? {
            return Ok(state);
        }
        if log_dir.has_metadata_log || !log_dir.list_partitions()?.is_empty() {
            return Err(log_dir.error(LogDirProblem::Standalone));
        }
        let state = Self { directory_id: new_directory_id, ..Self::default() };
        state.write(log_dir)?;
        Ok(state)
    }

    /// Creates the file for a standalone log whose metadata has been converted to `image`.
    pub(crate) fn create_converted(log_dir: &LogDir, directory_id: DirectoryId, image: &MetadataImage) -> Result<()> {
        let state = Self { directory_id, log_id: image.log_id(), applied: image.position(), ..Self::default() };
        state.write(log_dir)
    }

    /// Returns the last known voters, or else the configured ones.
    pub(super) fn known_voters<'a>(&'a self, config: &'a ClusterConfig) -> &'a [NodeId] {
        if self.voters.is_empty() { &config.voters } else { &self.voters }
    }

    /// Returns `true` if the directory was recovered, but has not applied any metadata of the new cluster yet.
    pub(super) const fn is_newly_recovered(&self) -> bool {
        self.recovery.is_some() && self.applied.version == 0
    }

    /// Records a start. Sets `may_have_lost_data` after an unclean shutdown, unless the boot id shows that the
    /// operating system kept running. The controller distrusts the node's replicas after any unclean shutdown. With
    /// this flag, it also marks them as showing signs of a loss, except in topics that are always synced.
    pub(super) fn record_start(&mut self, log_dir: &LogDir, was_clean: bool) -> Result<()> {
        let boot_id = log_dir.storage.boot_id().map(|id| id.0);
        let boot_id = boot_id.filter(|id| id.len() <= MAX_BOOT_ID_BYTES).unwrap_or_default();
        let may_have_rebooted = boot_id.is_empty() || boot_id != self.boot_id;
        if !was_clean && may_have_rebooted {
            self.may_have_lost_data = true;
        }
        self.boot_id = boot_id;
        self.start_count = self.start_count.wrapping_add(1);
        match self.write(log_dir) {
            // Ignore a full disk, because the node must start in order to free space. The file keeps the old boot id,
            // so the next start still detects the reboot.
            Err(error) if error.is_disk_full() => Ok(()),
            result => result,
        }
    }

    /// Applies `change` durably. After an error, the state in memory is unchanged.
    pub(super) fn update(&mut self, log_dir: &LogDir, change: impl FnOnce(&mut Self)) -> Result<()> {
        let mut changed = self.clone();
        change(&mut changed);
        if changed != *self {
            changed.write(log_dir)?;
            *self = changed;
        }
        Ok(())
    }

    pub(super) fn write(&self, log_dir: &LogDir) -> Result<()> {
        write_framed(&*log_dir.storage, &log_dir.path(NODE_STATE_FILE), VERSION, &stored::encode(self))
    }
}
