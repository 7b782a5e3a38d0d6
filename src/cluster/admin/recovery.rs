//! Makes a new cluster from the survivors of one that has lost the majority of its voters.

use std::fmt;
use std::sync::Arc;

#[cfg(feature = "tiering")]
use super::takeover::Takeover;
use crate::clock::Clock;
use crate::cluster::membership::Survivor;
use crate::directory::backup_dir;
use crate::directory::log_dir::LogDir;
use crate::error::{Error, LogDirProblem, Result};
use crate::log::LogBuilder;
use crate::metadata::state_machine::{MetadataImage, PartitionImage};
use crate::node::startup::{NodeOptions, validate_cluster_id};
use crate::partition::LogSource;
use crate::storage::directory::list;
use crate::tools::read_only::stored_log::{StoredLog, StoredTopic};
use crate::types::{NodeId, Offset, TopicPartition};

/// A recovery from [`LogBuilder::plan_recovery`]. It keeps the directory locked. Dropping it changes nothing.
#[must_use]
pub struct ClusterRecovery {
    plan: RecoveryPlan,
    survivor: Survivor,
    /// The new cluster's metadata, if this node becomes its voter.
    image: Option<MetadataImage>,
    #[cfg(feature = "tiering")]
    takeover: Option<Takeover>,
    clock: Arc<dyn Clock>,
}

/// The data that a [`ClusterRecovery`] keeps and may lose.
///
/// Only the new voter describes the cluster, and only if no earlier attempt has already replaced its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The node that owns the directory.
    pub node: NodeId,
    /// The number of metadata changes that the new voter has stored, or 0 on another node. Later changes are lost, such
    /// as new topics, settings and reassignments.
    pub metadata_version: u64,
    /// The number of metadata changes that this node has seen. If it exceeds the new voter's `metadata_version`, some
    /// changes are certainly lost.
    pub seen_metadata_version: u64,
    /// Whether an earlier attempt has already replaced the metadata.
    pub is_repeated: bool,
    /// The nodes that are unregistered. Their directories cannot join the new cluster.
    pub lost_nodes: Vec<NodeId>,
    /// All partitions, including internal ones, sorted.
    pub partitions: Vec<PartitionRecovery>,
    /// The replicas in this directory that the metadata does not assign to the node. When it starts, it moves them to
    /// directories whose names end in `-stray`.
    pub unassigned_replicas: Vec<TopicPartition>,
    /// On any node but the new voter, all of its replicas. Those that the voter's plan does not assign to it are moved
    /// like `unassigned_replicas`.
    pub unchecked_replicas: Vec<TopicPartition>,
    /// The replicas in this directory that have lost records, although the voter may believe them to be in sync.
    pub incomplete_replicas: Vec<TopicPartition>,
    /// Whether this node has stopped uncleanly. If its machine or its disk failed, even its in-sync replicas may lack
    /// committed records that were not synced.
    pub may_have_lost_unsynced_writes: bool,
}

/// The effect of a [`ClusterRecovery`] on one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionRecovery {
    /// The partition.
    pub partition: TopicPartition,
    /// The state of its best surviving replica.
    pub data: SurvivingData,
    /// The log end offset of this node's replica, or `None` if it has none or cannot read it.
    pub log_end_offset: Option<Offset>,
    /// The replicas after the recovery.
    pub replicas: Vec<NodeId>,
    /// The topic's replication factor before the recovery.
    pub former_replication_factor: u32,
    /// The topic's `min.insync.replicas` before the recovery, which lowers it to the new replication factor.
    pub former_min_insync_replicas: u32,
}

/// The state of a partition on the survivors, according to the new voter. A tiered topic also keeps its uploaded
/// records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SurvivingData {
    /// A survivor was in sync. No committed record is lost, unless the cluster kept running without the new voter, or
    /// that survivor's own plan lists the replica as incomplete or warns of unsynced writes.
    InSync,
    /// The survivors were not in sync. The records after the end of the best replica are lost.
    OutOfSync,
    /// No survivor has a readable replica. All records are lost, and offsets start over.
    NoReplica,
}

impl fmt::Display for SurvivingData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::InSync => "in-sync",
            Self::OutOfSync => "out-of-sync",
            Self::NoReplica => "no-replica",
        })
    }
}

impl LogBuilder {
    /// Plans to move this stopped node to a new cluster, because the majority of the voters is lost for good. Requires
    /// the `tools` feature. See the [runbook](crate::guide::runbook#losing-the-majority).
    ///
    /// `cluster_id` must never have been used. The first of `survivors` must have been a voter, and becomes the only
    /// one. Recover each survivor with the same arguments. Only this builder's storage, clock and object store apply.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use taffrail::{Log, NodeId};
    ///
    /// let recovery = Log::builder("/var/lib/shop").plan_recovery("shop-2", &[NodeId(1)])?;
    /// println!("{:#?}", recovery.plan());
    /// recovery.apply()?;
    /// # Ok::<(), taffrail::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidLogDir`] if the directory has not joined a cluster.
    /// - [`Error::InvalidConfig`] or [`Error::InvalidName`] if the arguments do not fit the directory, a tiered
    ///   cluster has no object store, or the first survivor knows that its cluster was already recovered.
    /// - [`Error::Tier`] if the store fails, or its bucket belongs to another log.
    /// - [`Error::Locked`] if the node is running.
    /// - [`Error::Io`] or an error of kind [`Corruption`](crate::ErrorKind::Corruption) if the metadata is unreadable.
    pub fn plan_recovery(self, cluster_id: &str, survivors: &[NodeId]) -> Result<ClusterRecovery> {
        validate_cluster_id(cluster_id)?;
        let options = self.into_options();
        let (stored, log_dir) = open_directory(&options)?;
        let survivor = Survivor::open(log_dir, cluster_id, survivors)?;
        let node = survivor.node_id;
        let log_id = survivor.log_id;
        let mut recovery = ClusterRecovery {
            plan: RecoveryPlan {
                node,
                seen_metadata_version: survivor.applied_version(),
                incomplete_replicas: survivor.incomplete_replicas()?,
                may_have_lost_unsynced_writes: survivor.may_have_lost_unsynced_writes()?,
                ..RecoveryPlan::default()
            },
            survivor,
            image: None,
            #[cfg(feature = "tiering")]
            takeover: None,
            clock: Arc::clone(&options.clock),
        };
        // Only the first survivor becomes a voter. The others get the new metadata from it.
        if survivors.first() != Some(&node) {
            recovery.plan.unchecked_replicas = recovery.survivor.log_dir.list_partitions()?;
            return Ok(recovery);
        }

        let former = MetadataImage::clone(&*stored.image()?);
        if !former.is_cluster() {
            let reason = format!("the first one must have been a voter, but node {node} stores no metadata");
            return Err(Error::InvalidConfig { setting: "survivors", reason });
        }
        recovery.plan.metadata_version = former.version();
        // The stored metadata already belongs to the new cluster if an earlier attempt has replaced it.
        if former.log_id() == Some(log_id) {
            recovery.plan.is_repeated = true;
            recovery.image = Some(former);
            return Ok(recovery);
        }
        #[cfg(feature = "tiering")]
        let former = recovery.plan_takeover(former, &options)?;
        let image = former.recovered(cluster_id, log_id, survivors)?;
        recovery.describe(&stored, &former, &image)?;
        recovery.image = Some(image);
        Ok(recovery)
    }
}

impl ClusterRecovery {
    /// Returns what the recovery keeps and may lose.
    #[must_use]
    pub const fn plan(&self) -> &RecoveryPlan {
        &self.plan
    }

    /// Moves the directory to the new cluster, and takes over the bucket of a tiered log. This cannot be undone.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] or [`Error::Poisoned`] if the directory cannot be written, or [`Error::Tier`] if the store
    /// cannot. After an error or a crash, repeat the recovery.
    pub fn apply(self) -> Result<()> {
        #[cfg(feature = "tiering")]
        if let Some(takeover) = &self.takeover {
            takeover.apply()?;
        }
        self.survivor.recover(self.image.as_ref(), &self.clock)
    }

    /// Returns `image` with the bucket's next owner epoch, and with any changes to topics that only the bucket knows.
    #[cfg(feature = "tiering")]
    fn plan_takeover(&mut self, mut image: MetadataImage, options: &NodeOptions) -> Result<MetadataImage> {
        self.takeover = Takeover::plan(&image, &options.tier, self.survivor.recovery_id())?;
        if let Some(takeover) = &self.takeover {
            image.adopt_catalog(&takeover.catalog.value);
        }
        Ok(image)
    }

    /// Fills in the lists of the plan. `former` is the old cluster's metadata, and `image` the new cluster's.
    fn describe(&mut self, stored: &StoredLog, former: &MetadataImage, image: &MetadataImage) -> Result<()> {
        let former_nodes = former.nodes().map(|node| node.registration.id);
        self.plan.lost_nodes = former_nodes.filter(|node| image.node(*node).is_none()).collect();

        let local_topics = stored.topics(None)?;
        for topic in local_topics.values() {
            self.add_unassigned_replicas(topic, image);
        }

        for topic in former.topics() {
            let Some(recovered) = image.topic_by_id(topic.id) else { continue };
            for (index, partition) in (0..).zip(&recovered.partitions) {
                let name = TopicPartition::from((topic.name.as_str(), index));
                let (condition, log_end_offset) = self.inspect_replica(stored, local_topics.get(&topic.name), &name);
                self.plan.partitions.push(PartitionRecovery {
                    partition: name,
                    data: surviving_data(former.partition(topic.id, index), partition, self.plan.node, condition),
                    log_end_offset,
                    replicas: partition.state.replicas.clone(),
                    former_replication_factor: topic.replication_factor(),
                    former_min_insync_replicas: topic.min_insync_replicas(),
                });
            }
        }
        Ok(())
    }

    /// Adds to the plan those replicas of `topic` in this directory that `image` does not assign to this node.
    fn add_unassigned_replicas(&mut self, topic: &StoredTopic, image: &MetadataImage) {
        for &index in &topic.partitions {
            let name = TopicPartition::from((topic.name.as_str(), index));
            // The node restores a missing or corrupt topic id by itself.
            let id = self.survivor.log_dir.read_topic_id(&name).ok().flatten().unwrap_or(topic.id);
            let is_assigned =
                image.partition(id, index).is_some_and(|partition| partition.state.replicas.contains(&self.plan.node));
            if !is_assigned {
                self.plan.unassigned_replicas.push(name);
            }
        }
    }

    /// Returns the condition of this node's replica of `name`, and its log end offset if it is readable. If the replica
    /// has lost records, also adds it to the plan's incomplete replicas.
    fn inspect_replica(
        &mut self,
        stored: &StoredLog,
        local_topic: Option<&StoredTopic>,
        name: &TopicPartition,
    ) -> (LocalReplica, Option<Offset>) {
        if !self.plan.unassigned_replicas.contains(name)
            && let Some(topic) = local_topic
            && let Ok(mut replica) = stored.partition(topic, name.partition)
            && let Ok(status) = replica.status()
        {
            let incomplete = &mut self.plan.incomplete_replicas;
            if replica.check_no_loss().is_err() && !incomplete.contains(name) {
                incomplete.push(name.clone());
            }
            let condition = if incomplete.contains(name) { LocalReplica::Incomplete } else { LocalReplica::Intact };
            (condition, Some(status.log_end_offset))
        } else {
            (LocalReplica::Unreadable, None)
        }
    }
}

impl fmt::Debug for ClusterRecovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterRecovery").field("plan", &self.plan).finish_non_exhaustive()
    }
}

/// Checks the directory before locking it, because that would create a missing one, and turn a backup into a log.
fn open_directory(options: &NodeOptions) -> Result<(StoredLog, LogDir)> {
    let NodeOptions { storage, directory, .. } = options;
    let stored = StoredLog::open(LogSource::new(Arc::clone(storage), directory))?;
    if !stored.is_cluster_node || backup_dir::is_backup(&list(&**storage, directory)?) {
        return Err(Error::InvalidLogDir { path: directory.clone(), reason: LogDirProblem::NothingToRecover });
    }
    let log_dir = LogDir::open(Arc::clone(storage), directory, None)?;
    Ok((stored, log_dir))
}

/// The condition of the new voter's own replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalReplica {
    Intact,
    /// The replica has lost records.
    Incomplete,
    /// The replica is missing, is not assigned to this node, or cannot be read.
    Unreadable,
}

/// Rates the best surviving replica of a partition. `voter` is this node, and `local` is the condition of its own
/// replica. The replicas of the other survivors are assumed to be intact, because this node cannot inspect them.
fn surviving_data(
    former: Option<&PartitionImage>,
    recovered: &PartitionImage,
    voter: NodeId,
    local: LocalReplica,
) -> SurvivingData {
    let Some(former) = former else { return SurvivingData::NoReplica };
    let is_intact = |node: NodeId| node != voter || local == LocalReplica::Intact;
    let is_readable = |node: NodeId| node != voter || local != LocalReplica::Unreadable;
    // A trusted node was in the ISR or among the eligible leaders, and so had all committed records.
    let replicas = &recovered.state.replicas;
    if replicas.iter().any(|&node| is_intact(node) && former.state.is_trusted(node)) {
        SurvivingData::InSync
    } else if replicas.iter().any(|&node| is_readable(node) && former.state.replicas.contains(&node)) {
        SurvivingData::OutOfSync
    } else {
        SurvivingData::NoReplica
    }
}
