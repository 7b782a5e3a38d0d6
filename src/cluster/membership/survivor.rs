//! Moves the directory of a stopped node to a new cluster, after its cluster has lost the majority of its voters. This
//! is called a *recovery*, and the nodes that it moves are the *survivors*. The first survivor in the operator's list
//! becomes the new cluster's only voter. On each survivor, the steps are:
//!
//! 1. `node.taffrail` gets the new metadata log id and voter, and marks the recovery as unfinished. From then on, the
//!    node does not start.
//! 2. The new voter replaces its metadata log with one snapshot. Any other survivor gives up its metadata log.
//! 3. `meta.properties` gets the new cluster id, and the mark is cleared.
//!
//! Each write is atomic. Until the node has joined the new cluster, all steps can be repeated.

use std::sync::Arc;

use super::node_state::{NodeState, Recovery};
use super::succession::{SUPERSEDED_FILE, is_superseded};
use super::voter_storage::VoterIdentity;
use crate::clock::Clock;
use crate::directory::log_dir::LogDir;
use crate::error::{CloseReason, Error, LogDirProblem, Result};
use crate::ids::{DirectoryId, MetadataLogId, PartitionId};
use crate::metadata::quorum::record::RaftRecord;
use crate::metadata::quorum::{EntryId, ReplicaKey, VoterSet};
use crate::metadata::state_machine::{MetadataImage, MetadataPosition};
use crate::node::startup::check_no_unfinished_repair;
use crate::partition::OffsetCheckpoints;
use crate::types::{NodeId, TopicPartition};

/// The locked directory of a surviving node.
pub(crate) struct Survivor {
    pub(crate) log_dir: LogDir,
    pub(crate) node_id: NodeId,
    /// The metadata log id of the new cluster.
    pub(crate) log_id: MetadataLogId,
    cluster_id: String,
    survivors: Vec<NodeId>,
    recovery: Recovery,
    state: NodeState,
}

/// How this recovery relates to the latest one that `node.taffrail` records.
#[derive(Clone, Copy)]
enum Attempt<'a> {
    /// The node has never been recovered.
    First,
    /// The node has not joined the new cluster since the recorded recovery, so this attempt repeats it.
    Repeated(&'a Recovery),
    /// The node has joined the cluster that the recorded recovery created, and now leaves that cluster too.
    AfterJoining(&'a Recovery),
}

impl<'a> Attempt<'a> {
    const fn of(state: &'a NodeState) -> Self {
        match &state.recovery {
            None => Self::First,
            Some(recorded) if state.is_newly_recovered() => Self::Repeated(recorded),
            Some(recorded) => Self::AfterJoining(recorded),
        }
    }
}

impl Survivor {
    /// Checks the arguments against the directory, and changes nothing.
    pub(crate) fn open(log_dir: LogDir, cluster_id: &str, survivors: &[NodeId]) -> Result<Self> {
        check_no_unfinished_repair(&log_dir)?;
        let not_a_member = || log_dir.error(LogDirProblem::NothingToRecover);
        let state = NodeState::read(&log_dir)?.ok_or_else(not_a_member)?;
        let meta = log_dir.read_meta_properties()?.ok_or_else(not_a_member)?;
        let attempt = Attempt::of(&state);
        let recovery = match attempt {
            Attempt::Repeated(recorded) => recorded.clone(),
            Attempt::First | Attempt::AfterJoining(_) => Recovery {
                former_cluster_id: meta.cluster_id.ok_or_else(not_a_member)?,
                former_log_id: state.log_id.ok_or_else(not_a_member)?,
                is_unfinished: true,
                earlier_log_ids: state.recovery.as_ref().map_or_default(Recovery::superseded_log_ids),
            },
        };
        check_cluster_id(cluster_id, &recovery.former_cluster_id, attempt)?;
        let node_id = meta.node_id;
        check_survivors(survivors, node_id, &log_dir)?;
        let log_id = derive_log_id(recovery.former_log_id, cluster_id, survivors);
        Ok(Self {
            log_dir,
            node_id,
            log_id,
            cluster_id: cluster_id.to_owned(),
            survivors: survivors.to_vec(),
            recovery,
            state,
        })
    }

    /// Returns the version of the latest metadata that the node has seen.
    pub(crate) const fn applied_version(&self) -> u64 {
        self.state.applied.version
    }

    /// Returns whether the node has stopped uncleanly, and the controller may not have recorded that.
    pub(crate) fn may_have_lost_unsynced_writes(&self) -> Result<bool> {
        let was_clean = self.log_dir.has_clean_shutdown_file()?;
        Ok(self.state.may_have_lost_data || !was_clean)
    }

    /// Returns the replicas that have lost data, which the controller may not have recorded.
    pub(crate) fn incomplete_replicas(&self) -> Result<Vec<TopicPartition>> {
        let mut names = self.log_dir.list_partitions()?;
        names.retain(|name| match self.log_dir.read_topic_id(name) {
            Ok(Some(id)) => self.state.incomplete.contains(&PartitionId::new(id, name.partition)),
            // A starting node also takes a missing or unreadable topic id as a sign of lost files.
            Ok(None) | Err(_) => self.may_be_partition(name),
        });
        Ok(names)
    }

    /// Returns `false` if the directory is known to be only named like a partition, as `.Trash-1000` is.
    fn may_be_partition(&self, name: &TopicPartition) -> bool {
        self.log_dir.is_partition(name).unwrap_or(true)
    }

    /// Returns a number that is the same for all attempts to recover this node from its former cluster.
    pub(crate) fn recovery_id(&self) -> u64 {
        u64::from(crc32fast::hash(&self.recovery.former_log_id.0)) << 32 | u64::from(self.node_id.0)
    }

    /// Runs the steps in the module documentation. `image` is the new cluster's metadata if this node becomes its
    /// voter.
    pub(crate) fn recover(mut self, image: Option<&MetadataImage>, clock: &Arc<dyn Clock>) -> Result<()> {
        self.state.log_id = Some(self.log_id);
        self.state.applied = MetadataPosition::default();
        self.state.voters = self.survivors.iter().copied().take(1).collect();
        self.state.nodes.clone_from(&self.survivors);
        self.state.addresses.retain(|node, _| self.survivors.contains(node));
        self.state.recovery = Some(Recovery { is_unfinished: true, ..self.recovery.clone() });
        self.state.write(&self.log_dir)?;

        if let Some(image) = image {
            self.replace_metadata_log(image, clock)?;
        } else if self.log_dir.has_metadata_log {
            // The next start then treats the metadata log as corrupt, and moves it to another directory.
            VoterIdentity::invalidate(&self.log_dir)?;
        }

        // Suppose that another survivor was recovered first, and that this node then ran in the former cluster. It may
        // have learned that this cluster was superseded, and written the file that keeps it from starting.
        if is_superseded(&self.log_dir)? {
            let path = self.log_dir.path(SUPERSEDED_FILE);
            self.log_dir.storage.remove(&path).map_err(|error| Error::io("remove", path, error))?;
            self.log_dir.sync()?;
        }

        self.log_dir.write_meta_properties(&self.cluster_id, self.node_id, self.state.directory_id)?;
        self.state.recovery = Some(Recovery { is_unfinished: false, ..self.recovery });
        self.state.write(&self.log_dir)
    }

    fn replace_metadata_log(&self, image: &MetadataImage, clock: &Arc<dyn Clock>) -> Result<()> {
        let log_dir = &self.log_dir;
        let was_clean = log_dir.remove_clean_shutdown_file()?;
        let checkpoints =
            Arc::new(OffsetCheckpoints::open(Arc::clone(&log_dir.storage), &log_dir.directory, was_clean)?);
        let mut log = log_dir.open_metadata_log(&checkpoints, clock)?;
        let (mut raft_log, _) = log.load()?;

        // The voter's identity is replaced too, so that it does not matter whether the old one is intact.
        let local = ReplicaKey { node_id: self.node_id, directory_id: DirectoryId(self.log_id.0) };
        VoterIdentity { directory_id: local.directory_id, initial_voters: vec![self.node_id] }.write(log_dir)?;
        // A log that was never part of a Raft quorum records no voters.
        let is_raft_log = raft_log.hard_state().quorum_id.is_some();
        let voter_set = if is_raft_log { Some(VoterSet::new(vec![local])) } else { None };
        let last_included = EntryId { index: raft_log.end_index(), epoch: raft_log.hard_state().epoch };
        let marker = RaftRecord::Snapshot(last_included, voter_set);
        raft_log.apply(marker).map_err(|reason| log.corruption_error(last_included.index, reason))?;
        log.install_snapshot(&raft_log, last_included, &image.snapshot())?;

        log.partition().close_with_reason(CloseReason::LogClosed)?;
        checkpoints.save()?;
        log_dir.restore_clean_shutdown_file(was_clean);
        Ok(())
    }
}

/// Checks that the new `cluster_id` is neither `former_id`, the id of the cluster that this node is leaving, nor the id
/// of the cluster that it left in its previous recovery.
fn check_cluster_id(cluster_id: &str, former_id: &str, attempt: Attempt<'_>) -> Result<()> {
    let must_differ = || format!("must differ from {cluster_id:?}, because the new id shuts out the lost nodes");
    let reason = match attempt {
        // The node was recovered from cluster A into B, has joined B, and is now asked to move from B to B.
        Attempt::AfterJoining(_) if cluster_id == former_id => {
            format!("this node was already recovered into {cluster_id:?}, and has joined it; just start it")
        }
        Attempt::AfterJoining(previous) if cluster_id == previous.former_cluster_id => must_differ(),
        Attempt::First | Attempt::Repeated(_) if cluster_id == former_id => must_differ(),
        _ => return Ok(()),
    };
    Err(Error::InvalidConfig { setting: "cluster_id", reason })
}

fn check_survivors(survivors: &[NodeId], node_id: NodeId, log_dir: &LogDir) -> Result<()> {
    let has_repeats = (0..survivors.len()).any(|index| survivors[..index].contains(&survivors[index]));
    if has_repeats || !survivors.contains(&node_id) {
        let reason = format!("must list each node once, including node {node_id}, which owns this directory");
        return Err(Error::InvalidConfig { setting: "survivors", reason });
    }
    if survivors.first() == Some(&node_id) && is_superseded(log_dir)? {
        let reason = format!(
            "node {node_id} has learned that another cluster has replaced its own, so this could create a second \
             one; to continue anyway, delete {}",
            log_dir.path(SUPERSEDED_FILE).display()
        );
        return Err(Error::InvalidConfig { setting: "survivors", reason });
    }
    Ok(())
}

/// Returns a new id on which the survivors agree without communicating, provided that they got the same arguments.
fn derive_log_id(former: MetadataLogId, cluster_id: &str, survivors: &[NodeId]) -> MetadataLogId {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(cluster_id.as_bytes());
    for node in survivors {
        hasher.update(&node.0.to_be_bytes());
    }
    // Adding one ensures that the new id differs from `former`, even if the checksum is zero.
    let step = u128::from(hasher.finalize()) + 1;
    MetadataLogId(u128::from_be_bytes(former.0).wrapping_add(step).to_be_bytes())
}
