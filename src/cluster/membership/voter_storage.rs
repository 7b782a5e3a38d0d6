//! Opens, creates and discards the metadata log of a voter or learner. (A learner copies the log, but does not vote
//! yet.)
//!
//! `voter.taffrail`, in the directory of the metadata log, holds the directory id that identifies the node in the
//! quorum. It is separate from the id of the log directory, so that a node can replace its metadata log and keep its
//! replicas.
//!
//! If a node created the cluster on its own, it is the cluster's only *founder*, and has no such file. It uses the id
//! of the log directory.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::Clock;
use crate::config::ClusterConfig;
use crate::directory::log_dir::{LogDir, METADATA_DIR, VOTER_FILE};
use crate::error::{Error, Result};
use crate::ids::{DirectoryId, MetadataLogId};
use crate::metadata::feed::MetadataFeed;
use crate::metadata::metadata_log::MetadataLog;
use crate::metadata::quorum::{QuorumContext, QuorumFactory, RaftLog, ReplicaKey, SingleNodeQuorum};
use crate::metadata::quorum_controller::QuorumController;
use crate::metadata::state_machine::{Command, MetadataPosition};
use crate::partition::{OffsetCheckpoints, is_own_file};
use crate::protocol::{stored, stored_struct};
use crate::storage::checkpoint::{read_framed, write_framed};
use crate::storage::directory::{list, list_or_create, restrict_access, sync_directory};
use crate::storage::formats;
use crate::types::{LeaderEpoch, NodeId, TopicId, TopicPartition};
use crate::util::random::Random;
use crate::util::trace;

const VERSION: u16 = formats::VOTER.version;
const MAX_FILE_BYTES: u64 = 4096;
/// The maximum size of a message between the members of a quorum.
pub(super) const MAX_QUORUM_MESSAGE_BYTES: usize = 256 << 10;

/// The consensus protocol of a cluster.
#[derive(Clone)]
#[cfg_attr(not(feature = "raft"), derive(Default))]
pub(crate) struct QuorumProtocol {
    /// Creates a quorum that supports several voters. Without it, the node uses [`SingleNodeQuorum`].
    pub(crate) multi_voter: Option<Arc<QuorumFactory>>,
}

impl QuorumProtocol {
    pub(super) fn check_supports_several_voters(&self) -> Result<()> {
        if self.multi_voter.is_some() {
            return Ok(());
        }
        let reason = "several voters need the `raft` feature; enable it for taffrail in Cargo.toml";
        Err(Error::InvalidConfig { setting: "voters", reason: reason.to_owned() })
    }

    /// Checks that `node_id` can take the role that `config` gives it.
    pub(crate) fn validate(&self, node_id: NodeId, config: &ClusterConfig) -> Result<()> {
        if config.voters.len() > 1 && config.voters.contains(&node_id) {
            self.check_supports_several_voters()
        } else {
            Ok(())
        }
    }
}

#[cfg(feature = "raft")]
impl Default for QuorumProtocol {
    fn default() -> Self {
        let raft: Arc<QuorumFactory> =
            Arc::new(|context| Ok(Box::new(crate::cluster::quorum::RaftQuorum::restore(context)?)));
        Self { multi_voter: Some(raft) }
    }
}

impl fmt::Debug for QuorumProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuorumProtocol").finish_non_exhaustive()
    }
}

stored_struct! {
    /// The content of `voter.taffrail`.
    pub(super) struct VoterIdentity {
        pub(super) directory_id: DirectoryId,
        /// Empty if the node joined an existing quorum.
        pub(super) initial_voters: Vec<NodeId>,
    }
}

impl VoterIdentity {
    fn only_founder(key: ReplicaKey) -> Self {
        Self { directory_id: key.directory_id, initial_voters: vec![key.node_id] }
    }

    const fn joiner(directory_id: DirectoryId) -> Self {
        Self { directory_id, initial_voters: Vec::new() }
    }

    pub(super) fn read(log_dir: &LogDir) -> Result<Option<Self>> {
        let path = log_dir.path(METADATA_DIR).join(VOTER_FILE);
        let Some(bytes) = read_framed(&*log_dir.storage, &path, VERSION, MAX_FILE_BYTES)? else { return Ok(None) };
        let identity = stored::decode(&bytes).map_err(|reason| reason.in_file(&path))?;
        Ok(Some(identity))
    }

    pub(super) fn write(&self, log_dir: &LogDir) -> Result<()> {
        write_framed(&*log_dir.storage, &log_dir.path(METADATA_DIR).join(VOTER_FILE), VERSION, &stored::encode(self))
    }

    /// Empties the file. The next start then treats the metadata log as corrupt, and sets it aside.
    pub(super) fn invalidate(log_dir: &LogDir) -> Result<()> {
        write_framed(&*log_dir.storage, &log_dir.path(METADATA_DIR).join(VOTER_FILE), VERSION, &[])
    }
}

/// An open metadata log and its quorum.
pub(crate) struct LocalVoter {
    pub(crate) controller: Box<QuorumController>,
    pub(super) directory_id: DirectoryId,
    /// Whether the log names no other voter. All its entries are then committed.
    pub(super) is_only_voter: bool,
}

/// Creates the [`LocalVoter`], at startup or when the node joins the quorum.
pub(crate) struct VoterStorage {
    pub(super) node_id: NodeId,
    pub(super) cluster_id: String,
    pub(super) election_timeout: Duration,
    pub(super) protocol: QuorumProtocol,
    pub(super) checkpoints: Arc<OffsetCheckpoints>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) feed: Arc<MetadataFeed>,
    /// The position of the last image that the node applied before it restarted.
    pub(super) applied: MetadataPosition,
    pub(super) random: Random,
}

impl VoterStorage {
    /// Opens the existing metadata log. Returns `None` if the log is empty. The exception is a newly formatted voter
    /// that has not joined its cluster yet, whose log is expected to be empty and is opened anyway.
    pub(super) fn open(
        &mut self,
        log_dir: &LogDir,
        log_directory_id: DirectoryId,
        has_joined_cluster: bool,
    ) -> Result<Option<LocalVoter>> {
        let identity = VoterIdentity::read(log_dir)?;
        let log = log_dir.open_metadata_log(&self.checkpoints, &self.clock)?;
        let is_newly_formatted = identity.is_some() && !has_joined_cluster;
        // A log may be empty because its segments were lost, together with the votes that they recorded. If this node
        // kept its identity, it could then vote a second time in one epoch. The log is therefore not used.
        if log.is_empty() && !is_newly_formatted {
            return Ok(None);
        }
        if let Some(identity) = identity {
            return self.start(log, identity).map(Some);
        }
        // Without `voter.taffrail`, this node is either the only founder or has lost the file. The log shows which.
        let founder = ReplicaKey { node_id: self.node_id, directory_id: log_directory_id };
        let voter = self.start(log, VoterIdentity::only_founder(founder))?;
        if has_other_identity(voter.controller.raft_log(), founder) {
            let path = log_dir.path(METADATA_DIR).join(VOTER_FILE);
            let reason = "the file is missing, although this node joined the quorum with it".to_owned();
            return Err(Error::malformed_file(path, reason));
        }
        Ok(Some(voter))
    }

    /// Creates an empty metadata log with a new identity. The node takes no part in the quorum until the leader adds
    /// it.
    pub(super) fn create(&mut self, log_dir: &LogDir) -> Result<LocalVoter> {
        self.protocol.check_supports_several_voters()?;
        let log = self.create_log(log_dir)?;
        let identity = VoterIdentity::joiner(DirectoryId(self.random.uuid()));
        identity.write(log_dir)?;
        self.start(log, identity)
    }

    /// Creates an empty metadata log for one of the `voters` of a new cluster. Their first leader writes the first
    /// entries.
    pub(super) fn format(
        &mut self,
        log_dir: &LogDir,
        log_directory_id: DirectoryId,
        voters: &[NodeId],
    ) -> Result<LocalVoter> {
        let log = self.create_log(log_dir)?;
        if voters == [self.node_id] {
            let founder = ReplicaKey { node_id: self.node_id, directory_id: log_directory_id };
            return self.start(log, VoterIdentity::only_founder(founder));
        }
        let identity = VoterIdentity { directory_id: DirectoryId(self.random.uuid()), initial_voters: voters.to_vec() };
        identity.write(log_dir)?;
        self.start(log, identity)
    }

    fn create_log(&self, log_dir: &LogDir) -> Result<MetadataLog> {
        self.remove_checkpoints()?;
        log_dir.open_metadata_log(&self.checkpoints, &self.clock)
    }

    /// Creates the controller and the consensus protocol on an open metadata log.
    fn start(&mut self, log: MetadataLog, identity: VoterIdentity) -> Result<LocalVoter> {
        let VoterIdentity { directory_id, initial_voters } = identity;
        let node_id = self.node_id;
        let election_timeout = self.election_timeout;
        let seed = self.random.below(u64::MAX);
        let local = ReplicaKey { node_id, directory_id };
        let is_only_founder = initial_voters == [node_id];
        if !is_only_founder {
            self.protocol.check_supports_several_voters()?;
        }
        let protocol = self.protocol.clone();
        let factory = move |log: &RaftLog, snapshot| {
            let context = QuorumContext {
                local,
                initial_voters: &initial_voters,
                log,
                snapshot,
                election_timeout,
                max_message_bytes: MAX_QUORUM_MESSAGE_BYTES,
                seed,
            };
            let quorum = match &protocol.multi_voter {
                Some(factory) => factory(&context),
                None => SingleNodeQuorum::restore(node_id, log).map(|quorum| Box::new(quorum) as _),
            };
            quorum.map_err(|reason| Error::InvalidConfig { setting: "quorum", reason })
        };
        let mut controller = QuorumController::with_quorum(log, node_id, Arc::clone(&self.feed), Box::new(factory))?;
        // The id of this run marks the elections that the controller records. If this node turns out to be the first
        // leader of a new cluster, the id also becomes that of the metadata log.
        let run_id = self.random.uuid();
        controller.record_elections(u128::from_be_bytes(run_id));
        let log_id = MetadataLogId(run_id);
        controller.set_bootstrap_commands(bootstrap_commands(&self.cluster_id, node_id, log_id));
        let is_only_voter = is_only_voter(controller.raft_log(), local, is_only_founder);
        if is_only_voter {
            controller.publish_stored_entries()?;
        } else {
            controller.publish_applied_entries(self.applied)?;
        }
        Ok(LocalVoter { controller: Box::new(controller), directory_id, is_only_voter })
    }

    /// Moves the files of a corrupt metadata log to a directory that the node ignores.
    pub(super) fn set_aside(&mut self, log_dir: &LogDir, cause: &Error) -> Result<()> {
        let storage = &*log_dir.storage;
        let source = log_dir.path(METADATA_DIR);
        let target = log_dir.path(&format!("{METADATA_DIR}.{}-stray", TopicId(self.random.uuid())));
        trace::warn!(
            source,
            error = &cause,
            "moving the metadata log to {}, and copying it from the other voters again",
            target.display()
        );
        list_or_create(storage, &target)?;
        restrict_access(storage, &target, &source)?;
        // Ignore errors, because the identity file is saved only for diagnosis, and may be missing.
        let identity = source.join(VOTER_FILE);
        let _ = storage.link(&identity, &target.join(VOTER_FILE));
        // Corrupt the identity on purpose by emptying it. After a crash, the next start then calls this method again,
        // instead of using a log that lacks some of its files.
        VoterIdentity::invalidate(log_dir)?;
        for entry in list(storage, &source)?.iter().filter(|entry| is_own_file(entry) && entry.name != VOTER_FILE) {
            let path = source.join(&entry.name);
            storage.rename(&path, &target.join(&entry.name)).map_err(|error| Error::io("rename", path, error))?;
        }
        sync_stray_directories(log_dir)?;
        sync_directory(storage, &source)?;
        self.remove_checkpoints()?;
        storage.remove(&identity).map_err(|error| Error::io("remove", identity, error))?;
        self.feed = Arc::new(MetadataFeed::new(self.feed.snapshot_interval()));
        sync_directory(storage, &source)
    }

    fn remove_checkpoints(&self) -> Result<()> {
        if let Ok(name) = TopicPartition::from_directory_name(METADATA_DIR) {
            self.checkpoints.remove(&name);
        }
        self.checkpoints.save()
    }
}

/// Syncs every directory to which `set_aside` has moved metadata files, including those of earlier calls that were
/// interrupted. Otherwise, a power loss could undo an earlier move, and the metadata log would get back files with the
/// votes of the former identity.
fn sync_stray_directories(log_dir: &LogDir) -> Result<()> {
    for entry in list(&*log_dir.storage, &log_dir.directory)? {
        if entry.name.starts_with(METADATA_DIR) && entry.name.ends_with("-stray") {
            sync_directory(&*log_dir.storage, &log_dir.path(&entry.name))?;
        }
    }
    Ok(())
}

/// Returns the commands that turn an empty metadata log into that of a cluster. On a log that already belongs to a
/// cluster, they have no effect.
pub(super) fn bootstrap_commands(cluster_id: &str, node: NodeId, log_id: MetadataLogId) -> Vec<Command> {
    vec![
        Command::Format { cluster_id: cluster_id.to_owned() },
        Command::EnableCluster { log_id, node, leader_epoch: LeaderEpoch(0) },
    ]
}

/// Returns `true` if `local` is the only voter for every entry of `log`.
fn is_only_voter(log: &RaftLog, local: ReplicaKey, is_only_founder: bool) -> bool {
    let mut changes = log.entries().iter().filter_map(|entry| entry.voter_set.as_ref());
    let is_only_voter_at_start = match log.voter_set_before(log.start_index()) {
        Some(set) => set.voters == [local],
        None => is_only_founder,
    };
    is_only_voter_at_start && changes.all(|set| set.voters == [local])
}

/// Returns `true` if the voter sets in `log` list the node id of `key`, but never with the directory id of `key`.
fn has_other_identity(log: &RaftLog, key: ReplicaKey) -> bool {
    let initial = log.voter_set_before(log.start_index());
    let changes = log.entries().iter().filter_map(|entry| entry.voter_set.as_ref());
    let mut is_node_listed = false;
    for voter_set in initial.into_iter().chain(changes) {
        for member in voter_set.members() {
            if member == key {
                return false;
            }
            is_node_listed |= member.node_id == key.node_id;
        }
    }
    is_node_listed
}
