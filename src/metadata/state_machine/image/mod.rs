//! The cluster metadata image, and how events change it.
//!
//! A topic's *tier* is its records in the *bucket*, the object store of tiered storage. A *loss report* is the range of
//! committed offsets that a partition may have lost, for example in an unclean election.
//!
//! Invariants: `topic_ids` indexes exactly the entries of `topics`, and no id is in both `topics` and
//! `pending_deletions`.

pub(super) mod capacity;
pub(super) mod format_1;
pub(super) mod former_protection;
mod grown_topics;
pub(super) mod original_cluster;
pub(super) mod settings;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use self::settings::Settings;
use super::history::{BackupPoint, History, MetadataPosition};
use super::node::Sessions;
use super::{Event, LossReport, NodeImage, NodeStatus, PartitionImage, Registration};
use crate::clock::MonotonicTime;
use crate::config::{Durability, TopicConfig};
use crate::error::{Error, OtherError};
use crate::ids::{DirectoryId, MetadataLogId, NodeEpoch};
use crate::protocol::{Initial, stored, stored_enum, stored_struct};
use crate::types::{LeaderEpoch, NodeId, ProducerId, TierId, TopicId};
use crate::util::collections::{Changes, SortedMap, SortedSet};
use crate::util::invariant::debug_invariant;

/// The number of deleted topic ids that a log remembers.
const MAX_RECENTLY_DELETED: usize = 256;
/// The number of unregistered nodes that a cluster remembers.
const MAX_UNREGISTERED_NODES: usize = 10_000;

stored_struct! {
    @root
    /// The cluster metadata that results from applying a sequence of events. Clones share their unchanged topics.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct MetadataImage {
        cluster_id: Option<String>,
        log_id: Option<MetadataLogId>,
        nodes: SortedMap<NodeId, NodeImage>,
        cordoned_nodes: SortedSet<NodeId>,
        /// The last directory id of each node that was unregistered.
        unregistered_nodes: SortedMap<NodeId, DirectoryId>,
        topics: SortedMap<TopicId, Arc<TopicImage>>,
        pending_deletions: SortedMap<TopicId, PendingDeletion>,
        recently_deleted: VecDeque<TopicId>,
        settings: Arc<Settings>,
        /// The first unallocated producer id.
        next_producer_id: i64,
        version: u64,
        /// The most recent elections, which [`Self::includes`] uses to detect that the metadata log was
        /// *rolled back*, for example to a backup. Such a log has different elections at the same versions.
        history: History,
        pub(super) bucket: Option<super::BucketImage>,
        /// The lowest leader epoch in which the partitions of a standalone log append. Each restore raises it.
        first_leader_epoch: Option<LeaderEpoch> [tag 0],
        /// In a backup, the highest leader epoch of any partition. The first start of the restored log clears it.
        backed_up_epoch: Option<LeaderEpoch> [tag 1],
        /// In a backup and in the log that is restored from it, the point at which the backup was made.
        backup_point: BackupPoint [tag 2],
    } not stored {
        topic_ids: SortedMap<Arc<str>, TopicId>,
        /// The heartbeat sessions of the nodes.
        pub(super) sessions: Sessions,
    }
}

stored_struct! {
    /// The metadata of a topic that has not been deleted.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct TopicImage {
        pub(crate) name: String,
        pub(crate) id: TopicId,
        /// The configuration, including the partition count. In a cluster, the replication factor and the minimum ISR
        /// size are always set.
        pub(crate) config: TopicConfig,
        /// Whether the topic was added to the metadata because its partitions were found on disk, and its configuration
        /// has not been set since.
        pub(crate) imported: bool,
        /// The state of each partition. Empty in a standalone log.
        pub(crate) partitions: Vec<PartitionImage>,
        pub(super) sync_history: SyncHistory,
        /// The loss reports of the partitions that may have lost committed records, by partition index.
        loss_reports: SortedMap<u32, LossReport>,
        /// The id under which the records are uploaded. It is assigned shortly after remote storage is enabled.
        pub(crate) tier: Option<TierId>,
    } not stored {
        /// The encoded size of `config`.
        config_bytes: u64,
        /// Derived from `tier` and the rest of the image.
        pub(super) partition_tiering: Option<crate::config::PartitionTiering>,
    }
}

stored_enum! {
    /// Whether a topic's replicas have always synced records before committing them. If so, a replica that loses its
    /// unsynced writes in a power failure has lost no committed record.
    ///
    /// The variants are ordered from weakest to strongest. A topic keeps the weakest that any of its configurations has
    /// had, because the records from that time may still be unsynced.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(super) enum SyncHistory {
        /// Any committed record may be unsynced. This is also the value in a standalone log.
        Unsynced = 0,
        /// The topic has used `Durability::Auto` with several replicas, which commits without syncing. A partition that
        /// now has only one replica has nevertheless synced every committed record, because a reassignment makes that
        /// replica sync before it deletes the others.
        SyncedIfSole = 1,
        AlwaysSynced = 2,
    }
}

impl SyncHistory {
    const fn of(durability: Durability, replica_count: usize) -> Self {
        match durability {
            Durability::Os => Self::Unsynced,
            Durability::Auto if replica_count > 1 => Self::SyncedIfSole,
            Durability::Auto | Durability::Sync => Self::AlwaysSynced,
        }
    }

    /// Returns `true` if a replica of `partition` that loses its unsynced writes still has all committed records.
    pub(super) const fn covers(self, partition: &PartitionImage) -> bool {
        match self {
            Self::Unsynced => false,
            Self::SyncedIfSole => partition.state.replicas.len() == 1,
            Self::AlwaysSynced => true,
        }
    }
}

impl TopicImage {
    pub(super) fn new(name: String, id: TopicId, config: &TopicConfig, imported: bool) -> Self {
        let mut topic = Self::INITIAL;
        topic.name = name;
        topic.id = id;
        topic.imported = imported;
        topic.set_config(config);
        topic
    }

    fn set_config(&mut self, config: &TopicConfig) {
        self.config_bytes = stored::size(config);
        self.config = config.to_description();
    }

    pub(crate) fn replication_factor(&self) -> u32 {
        self.config.replication_factor.unwrap_or(1)
    }

    /// Returns the ISR size below which the high watermark does not advance. It never exceeds the replication factor.
    pub(crate) fn min_insync_replicas(&self) -> u32 {
        self.config.min_insync_replicas.unwrap_or(1).min(self.replication_factor())
    }

    pub(super) fn loss_report(&self, index: u32) -> LossReport {
        self.loss_reports.get(&index).copied().unwrap_or_default()
    }

    /// Returns the leader epoch and the report of a partition's latest loss. Returns `None` if there was no loss, or if
    /// the operator has acknowledged it.
    pub(crate) fn unacknowledged_loss(&self, index: u32) -> Option<(LeaderEpoch, LossReport)> {
        let report = self.loss_report(index);
        let partition = self.partitions.get(index as usize)?;
        let latest_epoch = later_epoch(partition.unclean_leader_epoch, report.detected_epoch)?;
        let is_acknowledged = report.acknowledged_epoch.is_some_and(|acknowledged| latest_epoch <= acknowledged);
        if is_acknowledged {
            return None;
        }
        Some((latest_epoch, report))
    }

    /// Returns the leader epoch of the latest unclean election or acknowledged loss. The partition may permanently lack
    /// records that were committed before that epoch.
    pub(crate) fn accepted_loss_epoch(&self, index: u32) -> Option<LeaderEpoch> {
        let unclean_epoch = self.partitions.get(index as usize)?.unclean_leader_epoch;
        later_epoch(unclean_epoch, self.loss_report(index).acknowledged_epoch)
    }

    /// Returns `true` if `partition`, which belongs to this topic, has too few in-sync replicas to commit records.
    pub(crate) fn is_under_min_isr(&self, partition: &PartitionImage) -> bool {
        partition.state.isr.len() < self.min_insync_replicas() as usize
    }

    /// Returns the [`SyncHistory`] that the topic would have if it had always had its current configuration.
    fn sync_history_of_config(&self) -> SyncHistory {
        SyncHistory::of(self.config.weakest_durability(), self.replication_factor() as usize)
    }

    /// Replaces the partition at `index`, or appends it if `index` is the next unused one. Ignores any other index.
    fn set_partition(&mut self, index: u32, partition: PartitionImage) {
        // `Durability::Auto` stops syncing as soon as a reassignment to more than one replica starts. The replication
        // factor changes only when that reassignment is complete, so check the target replicas instead.
        let syncs = SyncHistory::of(self.config.weakest_durability(), partition.target_replicas().len());
        self.sync_history = self.sync_history.min(syncs);
        if let Some(existing) = self.partitions.get_mut(index as usize) {
            *existing = partition;
        } else if index as usize == self.partitions.len() && index < self.config.partitions {
            self.partitions.push(partition);
        }
    }
}

/// Returns the later of the epochs that are set, or `None` if neither is.
fn later_epoch(left: Option<LeaderEpoch>, right: Option<LeaderEpoch>) -> Option<LeaderEpoch> {
    [left, right].into_iter().flatten().max()
}

stored_struct! {
    /// A deleted topic whose directories may still exist.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct PendingDeletion {
        pub(crate) name: String,
        pub(crate) partitions: u32,
    }
}

impl MetadataImage {
    /// Returns the cluster id, or `None` before the cluster is formatted.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.as_deref()
    }

    /// Returns the number of events applied.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Returns this image's version and latest election, which `includes` can later check for a rollback.
    pub(crate) fn position(&self) -> MetadataPosition {
        self.history.position_at(self.version)
    }

    /// Returns the latest position that every other node with the same events accepts. This is normally
    /// [`Self::position`].
    ///
    /// After an upgrade from [format 1](format_1), nodes with the same events can have different ids in their latest
    /// positions. As long as that is possible, this returns an earlier position, on whose id all nodes agree.
    pub(crate) fn portable_position(&self) -> MetadataPosition {
        let version = format_1::last_unambiguous_version(&self.history).unwrap_or(self.version);
        self.history.position_at(version)
    }

    /// Returns `false` if this image lacks events that led to `position`, because the image is older or the metadata
    /// log was rolled back.
    pub(crate) fn includes(&self, position: MetadataPosition) -> bool {
        position.version <= self.version && self.history.agrees_with(position)
    }

    /// Returns `true` if this image has reached the version of `position` through other events.
    pub(crate) fn contradicts(&self, position: MetadataPosition) -> bool {
        position.version <= self.version && !self.includes(position)
    }

    /// Returns the version that the image will have once `events` are applied.
    pub(super) const fn version_after(&self, events: &[Event]) -> u64 {
        self.version.saturating_add(events.len() as u64)
    }

    /// Returns `false` for a standalone log.
    pub(crate) const fn is_cluster(&self) -> bool {
        self.log_id.is_some()
    }

    /// Returns the random id of a cluster's metadata log. It distinguishes clusters that have the same cluster id.
    pub(crate) const fn log_id(&self) -> Option<MetadataLogId> {
        self.log_id
    }

    pub(crate) fn node(&self, id: NodeId) -> Option<&NodeImage> {
        self.nodes.get(&id)
    }

    /// Returns the registered nodes in id order.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeImage> {
        self.nodes.values()
    }

    /// Returns the registered nodes that can receive new replicas, including fenced ones.
    pub(crate) fn assignable_nodes(&self) -> impl Iterator<Item = &NodeImage> {
        self.nodes().filter(|node| !node.registration.client_only && !self.is_cordoned(node.registration.id))
    }

    /// Returns `true` if an operator has cordoned the node, that is, excluded it from receiving new replicas.
    pub(crate) fn is_cordoned(&self, id: NodeId) -> bool {
        self.cordoned_nodes.contains(&id)
    }

    /// Returns `true` if the node is registered or was unregistered.
    pub(crate) fn has_ever_registered(&self, id: NodeId) -> bool {
        self.node(id).is_some() || self.unregistered_nodes.contains_key(&id)
    }

    /// Returns the nodes that were unregistered, with their directory ids.
    pub(crate) const fn unregistered_nodes(&self) -> &SortedMap<NodeId, DirectoryId> {
        &self.unregistered_nodes
    }

    /// Returns the number of partitions that are being reassigned.
    pub(crate) fn reassignment_count(&self) -> usize {
        self.count_partitions(&|partition| partition.reassignment.is_some())
    }

    /// Returns the number of partitions, over all topics, that satisfy `predicate`.
    pub(crate) fn count_partitions(&self, predicate: &dyn Fn(&PartitionImage) -> bool) -> usize {
        let mut count = 0;
        for topic in self.topics.values() {
            for partition in &topic.partitions {
                if predicate(partition) {
                    count += 1;
                }
            }
        }
        count
    }

    /// Returns `true` if the node has announced a clean shutdown, and has not registered again since.
    pub(crate) fn has_shut_down(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.status == super::NodeStatus::ShutDown)
    }

    /// Returns a node's epoch (Kafka's broker epoch) if the node is active, that is, neither fenced nor shut down.
    pub(crate) fn active_node_epoch(&self, id: NodeId) -> Option<NodeEpoch> {
        let node = self.node(id)?;
        if node.is_active() { Some(node.epoch) } else { None }
    }

    /// Returns the usable replicas of `partition` that are on active nodes, with their node epochs.
    pub(crate) fn available_replicas(&self, partition: &PartitionImage) -> impl Iterator<Item = (NodeId, NodeEpoch)> {
        let usable = partition.state.replicas.iter().filter(|node| !partition.offline_replicas.contains(node));
        usable.filter_map(|&node| {
            let node_epoch = self.active_node_epoch(node)?;
            Some((node, node_epoch))
        })
    }

    /// Returns the ids of the active nodes in ascending order.
    pub(crate) fn active_nodes(&self) -> Vec<NodeId> {
        let mut active = Vec::new();
        for node in self.nodes() {
            if node.is_active() {
                active.push(node.registration.id);
            }
        }
        active
    }

    /// Returns a registered node, or `StaleNodeEpoch` if `epoch` is not its current node epoch.
    pub(super) fn node_in_epoch(&self, id: NodeId, epoch: NodeEpoch) -> Result<&NodeImage, Error> {
        match self.node(id) {
            Some(node) if node.epoch == epoch => Ok(node),
            _ => Err(Error::Other(OtherError::StaleNodeEpoch { node: id })),
        }
    }

    /// Starts a session with the full timeout for every active node, because a new controller does not know the time of
    /// the node's last heartbeat.
    pub(super) fn restart_sessions(&mut self, now: MonotonicTime) {
        self.sessions = Sessions::default();
        for node in self.nodes.values().filter(|node| node.is_active()) {
            self.sessions.presume(&node.registration, now);
        }
    }

    /// Shortens a node's session by `silence`, the time for which the node has already been unresponsive. A new
    /// controller uses this for the node of the previous controller, which would otherwise be fenced later than other
    /// failed nodes. At least a third of the session timeout remains, so that a running node has time to find the new
    /// controller.
    pub(crate) fn shorten_session(&mut self, id: NodeId, silence: Duration, now: MonotonicTime) {
        self.sessions.shorten(id, silence, now);
    }

    pub(crate) fn topic(&self, name: &str) -> Option<&TopicImage> {
        self.topic_by_id(*self.topic_ids.get(name)?)
    }

    pub(crate) fn topic_by_id(&self, id: TopicId) -> Option<&TopicImage> {
        self.topics.get(&id).map(Arc::as_ref)
    }

    /// Returns the state of a partition in a cluster.
    pub(crate) fn partition(&self, id: TopicId, index: u32) -> Option<&PartitionImage> {
        self.topic_by_id(id)?.partitions.get(index as usize)
    }

    /// Returns the topics in name order, without those pending deletion.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &TopicImage> {
        self.topic_ids.values().filter_map(|id| self.topic_by_id(*id))
    }

    /// Returns the names of all topics, in order. This is quicker than [`Self::topics`].
    pub(crate) fn topic_names(&self) -> impl Iterator<Item = &str> {
        self.topic_ids.keys().map(Arc::as_ref)
    }

    /// Returns the topics that were created, changed or deleted since `earlier`. Each list is sorted by name.
    pub(crate) fn topic_changes_since<'a>(&'a self, earlier: &'a Self) -> Changes<'a, TopicImage> {
        let mut changes = self.topics.changes_since(&earlier.topics);
        changes.inserted.sort_by_key(|topic| &topic.name);
        changes.removed.sort_by_key(|topic| &topic.name);
        changes
    }

    pub(crate) const fn pending_deletions(&self) -> &SortedMap<TopicId, PendingDeletion> {
        &self.pending_deletions
    }

    /// Returns the ids of the most recently deleted topics, oldest first.
    pub(crate) const fn recently_deleted(&self) -> &VecDeque<TopicId> {
        &self.recently_deleted
    }

    /// Returns `true` if [`Self::recently_deleted`] lists every topic that the cluster has ever deleted.
    pub(crate) fn remembers_all_deletions(&self) -> bool {
        self.recently_deleted.len() < MAX_RECENTLY_DELETED
    }

    /// Returns whether [`Self::recently_deleted`] may lack a topic that was deleted after the metadata had `version`.
    pub(crate) fn may_have_forgotten_deletions(&self, version: u64) -> bool {
        // Each deletion is one event, so there were at most this many deletions since `version`.
        let later_events = self.version.saturating_sub(version);
        !self.remembers_all_deletions() && later_events > MAX_RECENTLY_DELETED as u64
    }

    pub(crate) const fn first_leader_epoch(&self) -> Option<LeaderEpoch> {
        self.first_leader_epoch
    }

    pub(crate) const fn backup_point(&self) -> BackupPoint {
        self.backup_point
    }

    pub(crate) const fn backed_up_epoch(&self) -> Option<LeaderEpoch> {
        self.backed_up_epoch
    }

    /// Returns the settings of users, clients and nodes. Images share them until one of them changes.
    pub(crate) const fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    /// Returns the first unallocated producer id.
    pub(crate) const fn next_producer_id(&self) -> ProducerId {
        ProducerId(self.next_producer_id)
    }

    /// Returns the name of a topic, even if it is pending deletion.
    pub(crate) fn topic_name(&self, id: TopicId) -> Option<&str> {
        if let Some(topic) = self.topics.get(&id) {
            return Some(&topic.name);
        }
        let deletion = self.pending_deletions.get(&id)?;
        Some(&deletion.name)
    }

    /// Returns this image without the topics and partitions that were added after the image `earlier`.
    pub(crate) fn without_additions_since(&self, earlier: &Self) -> Self {
        let mut image = self.clone();
        image.topics.retain(|id, _| earlier.topics.contains_key(id));
        image.topic_ids.retain(|_, id| earlier.topics.contains_key(id));
        for TopicImage { id, config, .. } in earlier.topics() {
            image.update(*id, |topic| {
                topic.config.partitions = config.partitions;
                topic.partitions.truncate(config.partitions as usize);
            });
        }
        image
    }

    /// Returns the metadata of a standalone log with the same cluster id, topics, settings and producer ids. It has no
    /// bucket, and no topic has remote storage. `highest_epoch` is the highest leader epoch in the backup.
    pub(crate) fn to_backup(&self, highest_epoch: LeaderEpoch, backup_point: BackupPoint) -> Self {
        let mut image = Self {
            backup_point,
            backed_up_epoch: Some(highest_epoch),
            recently_deleted: self.recently_deleted.clone(),
            cluster_id: self.cluster_id.clone(),
            settings: self.settings_for_backup(),
            next_producer_id: self.next_producer_id,
            version: self.version,
            ..Self::default()
        };
        for topic in self.topics() {
            let mut config = topic.config.clone();
            config.reset_tiering();
            if self.is_cluster() {
                config.reset_replica_counts();
            }
            image.insert(TopicImage::new(topic.name.clone(), topic.id, &config, topic.imported));
        }
        image
    }

    pub(super) const fn set_log_id(&mut self, log_id: MetadataLogId) {
        self.log_id = Some(log_id);
    }

    /// Applies an event. Changes to unknown topics and nodes are ignored.
    pub(super) fn apply_event(&mut self, event: &Event) {
        self.version = self.version.saturating_add(1);
        match event {
            Event::Formatted { cluster_id } => self.cluster_id = Some(cluster_id.clone()),
            Event::TopicCreated { name, id, config, imported } => {
                let mut topic = TopicImage::new(name.clone(), *id, config, *imported);
                if self.is_cluster() {
                    topic.sync_history = topic.sync_history_of_config();
                }
                self.insert(topic);
            }
            Event::PartitionsAdded { id, total } => self.update(*id, |topic| topic.config.partitions = *total),
            Event::ConfigChanged { id, config } => self.change_config(*id, config),
            Event::TopicDeleted { id } => self.delete(*id),
            Event::DeletionCompleted { id } => {
                self.pending_deletions.remove(id);
            }
            // Never move backwards, because lower ids may be in use.
            Event::ProducerIdsAllocated { next } => self.next_producer_id = self.next_producer_id.max(next.0),
            Event::SettingChanged(change) => Arc::make_mut(&mut self.settings).apply(change),
            Event::ClusterEnabled { log_id } => self.enable_cluster(*log_id),
            Event::NodeRegistered { registration, epoch } => self.register(registration, *epoch),
            Event::NodeCordoned { node, is_cordoned } => {
                if *is_cordoned {
                    self.cordoned_nodes.insert(*node);
                } else {
                    self.cordoned_nodes.remove(node);
                }
            }
            Event::NodeUnregistered { node, directory_id } => self.unregister(*node, *directory_id),
            Event::NodeStatusChanged { node, status } => self.set_node_status(*node, *status),
            Event::RegistrationStored { node } => self.mark_registration_stored(*node),
            Event::LossReportChanged { id, index, report } => self.update(*id, |topic| {
                topic.loss_reports.insert(*index, *report);
            }),
            Event::PartitionsChanged { id, partitions } => self.update(*id, |topic| {
                for (index, partition) in partitions {
                    topic.set_partition(*index, partition.clone());
                }
            }),
            Event::Tier(event) => self.apply_tier_event(event),
            Event::Restored { first_leader_epoch } => {
                self.first_leader_epoch = Some(*first_leader_epoch);
                self.backed_up_epoch = None;
            }
            Event::ControllerElected { incarnation_id } => {
                let election = MetadataPosition { version: self.version, incarnation_id: *incarnation_id };
                format_1::add_election(&mut self.history, election);
            }
        }
        self.update_tiers_after(event);
        debug_invariant!(self.topic_ids.len() == self.topics.len(), "each topic has one name");
    }

    fn change_config(&mut self, id: TopicId, config: &TopicConfig) {
        self.remember_protection(id, config);
        self.update(id, |topic| {
            topic.set_config(config);
            topic.imported = false;
            topic.sync_history = topic.sync_history.min(topic.sync_history_of_config());
        });
    }

    fn enable_cluster(&mut self, log_id: MetadataLogId) {
        self.log_id = Some(log_id);
        self.pending_deletions.clear();
        // A standalone log can import a deleted topic again, whereas a cluster removes its directories.
        self.recently_deleted.clear();
        for topic in self.topics.values_mut().map(Arc::make_mut) {
            topic.set_config(&topic.config.clone().with_replica_counts(1, 1));
            topic.sync_history = topic.sync_history_of_config();
        }
    }

    fn register(&mut self, registration: &Registration, epoch: NodeEpoch) {
        let position = MetadataPosition { version: self.version, incarnation_id: registration.incarnation_id };
        let is_registered = |id| self.nodes.values().any(|node| node.registration.incarnation_id == id);
        format_1::add_registration(&mut self.history, position, &is_registered);
        let stored_epoch = self.node(registration.id).map_or(NodeEpoch(0), |previous| previous.stored_epoch);
        let node = NodeImage { registration: registration.clone(), epoch, stored_epoch, status: NodeStatus::Fenced };
        self.nodes.insert(registration.id, node);
        self.unregistered_nodes.remove(&registration.id);
    }

    fn set_node_status(&mut self, id: NodeId, status: NodeStatus) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.status = status;
        }
    }

    fn mark_registration_stored(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.stored_epoch = node.epoch;
        }
    }

    fn unregister(&mut self, node: NodeId, directory_id: Option<DirectoryId>) {
        self.nodes.remove(&node);
        self.cordoned_nodes.remove(&node);
        let Some(directory_id) = directory_id else { return };
        if self.unregistered_nodes.len() >= MAX_UNREGISTERED_NODES {
            self.unregistered_nodes.pop_first();
        }
        self.unregistered_nodes.insert(node, directory_id);
    }

    /// Adds a topic. Returns `false` and changes nothing if its name or id is in use.
    fn insert(&mut self, topic: TopicImage) -> bool {
        if self.topic_name(topic.id).is_some() || self.topic_ids.contains_key(topic.name.as_str()) {
            return false;
        }
        self.topic_ids.insert(topic.name.as_str().into(), topic.id);
        self.topics.insert(topic.id, Arc::new(topic));
        true
    }

    pub(super) fn update(&mut self, id: TopicId, update: impl FnOnce(&mut TopicImage)) {
        if let Some(topic) = self.topics.get_mut(&id) {
            update(Arc::make_mut(topic));
        }
    }

    fn delete(&mut self, id: TopicId) {
        self.retire_tier(id);
        self.forget_protection(id);
        let Some(topic) = self.topics.remove(&id) else { return };
        self.topic_ids.remove(topic.name.as_str());
        if self.recently_deleted.len() >= MAX_RECENTLY_DELETED {
            self.recently_deleted.pop_front();
        }
        self.recently_deleted.push_back(id);
        if !self.is_cluster() {
            let deletion = PendingDeletion { name: topic.name.clone(), partitions: topic.config.partitions };
            self.pending_deletions.insert(id, deletion);
        }
    }

    /// Derives the fields that a snapshot does not store. Rejects duplicate names and ids.
    pub(super) fn finish_restore(&mut self) -> Result<(), String> {
        for (id, node) in &self.nodes {
            if *id != node.registration.id {
                return Err(format!("node {} is listed as node {id}", node.registration.id));
            }
        }
        for topic in std::mem::take(&mut self.topics).into_values() {
            let mut topic = Arc::unwrap_or_clone(topic);
            topic.config_bytes = stored::size(&topic.config);
            let name = topic.name.clone();
            let id = topic.id;
            let is_inserted = self.insert(topic);
            if !is_inserted {
                return Err(format!("duplicate topic name {name:?} or id {id}"));
            }
        }
        self.derive_partition_tiering();
        Ok(())
    }
}
