//! Opens, reconfigures and deletes this node's replicas to match the cluster metadata.
//!
//! The `MetadataPublisher` calls [`ReplicaLoader`] with each new image. Applying an image once is a *round*, and the
//! same image is applied again while work remains. An image's *position* identifies that version in the metadata log.
//! Clients find a partition's leader and its local replica in the partition's *route*. `node.taffrail` is the file that
//! stores the [`NodeState`].
//!
//! A replica that cannot be opened or has lost data is *withheld*: its route has no replica and it takes no role. The
//! replica is *released* for use once it is open and the controller has removed it from both the ISR and the eligible
//! leader replicas. A healthy replica is also withheld when it is opened, but the same call to `apply` releases it.
//!
//! A replica that is moved off this node and later moved back must start empty, even if this node saw neither change.
//! The earlier copy may be partly deleted, or lack tombstones that the leader has compacted away. A newly assigned
//! replica is therefore set up in three steps: delete any earlier copy, store the new metadata position in
//! `node.taffrail`, and open the replica. Other replicas do not wait for the first step, because the position is stored
//! with a list of the copies that remain.
//!
//! Suppose that the stored position is version 40, that a replica is moved away in version 45 and back in version 50,
//! and that the node next applies version 60. The replica was added after version 40, so its directory is an earlier
//! copy. Once version 60 is stored and the copy is gone, the replica counts as assigned, and is created empty.
//!
//! A round does not wait for a replica's disk for long. [`ReplicaJobs`] open, reconfigure and close the replicas, and
//! the removal thread deletes their files. A directory is *busy* meanwhile, and a replica of that name waits for a
//! later round. Only the first image's replicas are opened within the round, because the node serves nothing until
//! then.

mod jobs;
mod strays;

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use self::jobs::ReplicaJobs;
use self::strays::Strays;
use super::MemberContext;
use super::address_book::Addresses;
use super::events::report_changes;
use super::node_state::NodeState;
use crate::clock::MonotonicTime;
use crate::cluster::replica::WorkQueue;
use crate::cluster::replica_manager::ReplicaManager;
use crate::directory::local_topics::{Route, Topic, Topics};
use crate::directory::log_manager::{LogManager, PartitionToOpen};
use crate::directory::replica::Replica;
use crate::error::{CloseReason, Corruption, Error, Result};
use crate::ids::{NodeEpoch, PartitionId};
use crate::metadata::cache::MetadataCache;
use crate::metadata::state_machine::{
    MetadataImage, PartitionImage, PartitionOrigin, ReplicaCondition, ReplicaReport, TopicImage,
};
use crate::partition::Partition;
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::scheduler::Scheduler;
use crate::types::{NodeId, Offset, TopicId, TopicPartition};
use crate::util::backoff::Backoff;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::{sync, trace};

/// Creating a replica takes a few milliseconds, and the replicas of a later topic wait for the same workers.
const MAX_NEW_REPLICAS_PER_ROUND: usize = 256;
/// The pause before a failed disk operation is repeated.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(RETRY_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");
/// The pauses between the rounds that look for the result of a job or a removal.
const POLL_BACKOFF: Backoff = Backoff::starting_at(Duration::from_millis(1));

/// Tracks the differences between the metadata and the replicas on this node.
pub(super) struct ReplicaLoader {
    scheduler: Arc<Scheduler>,
    log_manager: Arc<LogManager>,
    replicas: Arc<ReplicaManager>,
    state: NodeState,
    node_epoch: Option<NodeEpoch>,
    withheld: SortedMap<PartitionId, Withheld>,
    /// The topics with new replicas that the latest round has left for the next one.
    unfinished_topics: SortedSet<TopicId>,
    /// Where to look for *strays*, the partition directories that this node should no longer have.
    strays: Strays,
    /// The directories that were handed to the removal thread. When the thread has finished with one, it is checked
    /// again for being a stray, in case the removal has failed.
    removals: SortedSet<String>,
    opening: ReplicaJobs<Result<Partition>>,
    /// The replicas of the partitions that were created while this node ran, until the first attempt to open each ends.
    creating: SortedSet<PartitionId>,
    /// The replicas that `opening` has opened at the first attempt, since the latest round began.
    newly_opened: Arc<WorkQueue>,
    /// The running time at which each replica that waits for its directory began to wait.
    waiting_since: SortedMap<PartitionId, MonotonicTime>,
    configuring: ReplicaJobs<Result<()>>,
    /// Each job returns the name of its directory.
    closing: ReplicaJobs<String>,
    poll_backoff: Backoff,
    /// The topics whose configuration some partition may not have.
    stale_configs: SortedSet<TopicId>,
    /// Whether the position of the latest image has yet to be written to `node.taffrail`.
    has_stale_position: bool,
}

/// What a node stores in order to find the controller after a restart.
pub(super) struct Contacts {
    pub(super) voters: Vec<NodeId>,
    pub(super) addresses: Addresses,
}

/// A replica that may not lead or follow yet. See the module documentation.
struct Withheld {
    stage: Stage,
    /// Whether this is a replica of a new partition, whose creation was held up by a slow disk or by a lack of file
    /// descriptors or memory. It has had no records to lose, so it is reported as intact once it is open.
    is_delayed_creation: bool,
}

/// Where a withheld replica stands. It is *offline* if it could not be opened or has lost its files.
enum Stage {
    /// The controller has yet to record that the replica is offline.
    OfflineUnreported,
    OfflineReported,
    /// The replica is open, but the controller has yet to record its condition.
    AwaitingReport(Partition),
    /// The replica is open, and either has been reported or needs no report.
    Releasable(Partition),
}

impl Withheld {
    const fn offline(is_delayed_creation: bool) -> Self {
        Self { stage: Stage::OfflineUnreported, is_delayed_creation }
    }

    const fn is_open(&self) -> bool {
        matches!(self.stage, Stage::AwaitingReport(_) | Stage::Releasable(_))
    }

    /// Takes the partition if it is open, and leaves the replica offline.
    fn take_partition(&mut self) -> Option<Partition> {
        match std::mem::replace(&mut self.stage, Stage::OfflineUnreported) {
            Stage::AwaitingReport(partition) | Stage::Releasable(partition) => Some(partition),
            Stage::OfflineUnreported | Stage::OfflineReported => None,
        }
    }

    fn mark_reported(&mut self) {
        self.stage = match self.take_partition() {
            Some(partition) => Stage::Releasable(partition),
            None => Stage::OfflineReported,
        };
    }

    fn require_report(&mut self) {
        self.stage = match self.take_partition() {
            Some(partition) => Stage::AwaitingReport(partition),
            None => Stage::OfflineUnreported,
        };
    }
}

/// The earlier copies of added replicas that are still on the disk.
enum EarlierCopies {
    Known(Vec<PartitionId>),
    /// The removal of strays has failed, so any added replica may still have an earlier copy.
    Unknown,
}

/// What a replica that was just opened removes from its log, in order to fetch it again.
enum Refetch {
    Nothing,
    /// Finishes a discard of the whole log that was interrupted.
    FinishDiscard,
    /// No local record is left. The log starts at offset zero, so that it does not appear to be up to date.
    FromZero,
    /// Recovery leaves gaps in place of lost and corrupt segments. The log is truncated at this corrupt offset.
    FromCorruption(Offset),
}

/// How the configuration of a topic's replicas relates to the latest image.
#[derive(Clone, Copy)]
enum ConfigChange {
    NewTopic,
    Changed,
    /// The configuration is the same, but an earlier round may not have given it to every replica.
    Retry,
    Unchanged,
}

impl ConfigChange {
    /// Returns `true` if the topic must be published again even if none of its routes has changed.
    const fn needs_publishing(self, metadata: &TopicImage) -> bool {
        match self {
            Self::NewTopic | Self::Changed => true,
            // Giving a replica its tiered storage is part of configuring it, and may succeed only on a retry.
            // Publishing the topic starts its uploads.
            Self::Retry => metadata.tier.is_some(),
            Self::Unchanged => false,
        }
    }

    /// Returns `true` if a replica must be given the configuration. `is_released` is set if it was withheld until now.
    const fn applies_to_replica(self, is_released: bool) -> bool {
        match self {
            // The replicas were just opened with the current configuration.
            Self::NewTopic => false,
            Self::Changed | Self::Retry => true,
            // A withheld replica may have missed a change.
            Self::Unchanged => is_released,
        }
    }
}

impl ReplicaLoader {
    pub(super) fn new(context: &MemberContext<'_>, state: NodeState) -> Self {
        let scheduler = context.scheduler;
        Self {
            scheduler: Arc::clone(scheduler),
            log_manager: Arc::clone(context.log_manager),
            replicas: Arc::clone(context.replicas),
            state,
            node_epoch: None,
            withheld: SortedMap::new(),
            unfinished_topics: SortedSet::new(),
            strays: Strays::Anywhere,
            removals: SortedSet::new(),
            opening: ReplicaJobs::new(scheduler),
            creating: SortedSet::new(),
            newly_opened: Arc::default(),
            waiting_since: SortedMap::new(),
            configuring: ReplicaJobs::new(scheduler),
            closing: ReplicaJobs::new(scheduler),
            poll_backoff: POLL_BACKOFF,
            stale_configs: SortedSet::new(),
            has_stale_position: false,
        }
    }

    /// Prepares the directory for `image`: removes the replicas that must not be reused, and then stores the image's
    /// position, its nodes and `contacts` in `node.taffrail`.
    ///
    /// The first call also stores the id of the metadata log, so that the node rejects any other metadata log. That
    /// must succeed before the first replica is created. Only that call and the first after a recovery can fail.
    pub(super) fn prepare_directory(&mut self, image: &MetadataImage, contacts: Contacts) -> Result<()> {
        // New replicas cannot be opened until the position is stored. If that failed last time, revisit all topics.
        if self.has_stale_position {
            self.unfinished_topics.extend(image.topics().map(|topic| topic.id));
        }
        if self.state.is_newly_recovered() {
            self.join_recovered_cluster(image, contacts)
        } else if self.state.log_id.is_none() {
            self.store_position(image, contacts, Vec::new())
        } else {
            self.advance_position(image, contacts);
            Ok(())
        }
    }

    /// Records the first image after a *recovery*, which moves this node to a new cluster after the former one has lost
    /// its majority. That image may lack topics and reassignments that the former cluster had, so the replicas that it
    /// does not assign to this node are first renamed, instead of being deleted as strays.
    fn join_recovered_cluster(&mut self, image: &MetadataImage, contacts: Contacts) -> Result<()> {
        let is_assigned = self.assigned_at_stored_position();
        let is_recovered = |image: &PartitionImage| PartitionOrigin::of(image) == PartitionOrigin::Recovered;
        self.log_manager.set_aside_unless(image, &|partition| is_recovered(partition) && is_assigned(partition))?;
        self.store_position(image, contacts, self.state.earlier_copies.clone())
    }

    /// Starts to delete the earlier copies of added replicas, and stores the position of `image`. A failure is left for
    /// a later round, because a node with a full or broken disk must still delete topics and learn of new leaders.
    fn advance_position(&mut self, image: &MetadataImage, contacts: Contacts) {
        self.unfinished_topics.extend(self.state.earlier_copies.iter().map(|id| id.topic_id));
        match self.remove_earlier_copies(image) {
            EarlierCopies::Known(copies) => {
                let result = self.store_position(image, contacts, copies);
                self.has_stale_position = result.is_err();
                self.report_if_failed("record the metadata version", result);
            }
            EarlierCopies::Unknown => self.has_stale_position = true,
        }
    }

    fn store_position(&mut self, image: &MetadataImage, contacts: Contacts, copies: Vec<PartitionId>) -> Result<()> {
        self.state.update(self.log_manager.log_dir(), |state| {
            if state.log_id.is_none() {
                state.log_id = image.log_id();
            }
            state.applied = image.position();
            state.earlier_copies = copies;
            state.voters = contacts.voters;
            state.addresses = contacts.addresses;
            state.nodes = image.nodes().map(|node| node.registration.id).collect();
        })
    }

    /// Returns the metadata version in `node.taffrail`.
    pub(super) const fn stored_version(&self) -> u64 {
        self.state.applied.version
    }

    /// Returns the reports that the controller has yet to record.
    pub(super) fn reports(&self) -> Vec<ReplicaReport> {
        let mut reports = Vec::new();
        for (id, replica) in &self.withheld {
            let has_lost_nothing = replica.is_delayed_creation && !self.state.incomplete.contains(id);
            let condition = match replica.stage {
                Stage::OfflineReported | Stage::Releasable(_) => continue,
                Stage::OfflineUnreported => ReplicaCondition::Offline,
                Stage::AwaitingReport(_) if has_lost_nothing => ReplicaCondition::Intact,
                // This includes a replica that was offline, even if it shows no sign of lost data.
                Stage::AwaitingReport(_) => ReplicaCondition::Incomplete,
            };
            reports.push(ReplicaReport { topic_id: id.topic_id, partition: id.index, condition });
        }
        reports
    }

    pub(super) const fn unfinished_topics(&self) -> &SortedSet<TopicId> {
        &self.unfinished_topics
    }

    pub(super) fn replicas(&self) -> &ReplicaManager {
        &self.replicas
    }

    /// Returns the queue of the replicas that were opened in the background. If it is not empty, the next round should
    /// start at once, without waiting for [`Self::next_round_in`].
    pub(super) const fn newly_opened(&self) -> &Arc<WorkQueue> {
        &self.newly_opened
    }

    /// Returns when to apply the same image again, or `None` if that could make no progress.
    pub(super) fn next_round_in(&mut self) -> Option<Duration> {
        let awaits_removal = !self.state.earlier_copies.is_empty();
        if awaits_removal || !self.unfinished_topics.is_empty() || self.closing.pending().len() > 0 {
            return Some(self.poll_backoff.next_delay());
        }
        self.poll_backoff.reset();
        let has_stale_state =
            self.has_stale_position || self.state.may_have_lost_data || !self.state.incomplete.is_empty();
        let has_obsolete_files = !self.strays.is_none() || !self.removals.is_empty();
        let has_unready_replicas = !self.stale_configs.is_empty() || !self.withheld.is_empty();
        (has_obsolete_files || has_stale_state || has_unready_replicas).then_some(RETRY_INTERVAL)
    }

    /// Applies and publishes `image`, skipping unchanged topics. `recorded` lists the replica reports that the
    /// controller has already recorded in that image.
    pub(super) fn apply(
        &mut self,
        cache: &MetadataCache,
        image: &sync::Arc<MetadataImage>,
        node_epoch: Option<NodeEpoch>,
        recorded: &[ReplicaReport],
    ) {
        self.acknowledge(node_epoch, recorded);
        self.close_deleted(image);
        self.close_unassigned(image);
        self.close_replicas_without_files();
        self.close_replicas_without_store(image);
        self.remove_strays(image);

        // Open and configure the replicas of the changed topics.
        let previous = cache.image();
        let current = self.log_manager.topics().snapshot();
        let stale_configs = std::mem::take(&mut self.stale_configs);
        let changed = self.topics_to_update(image, &previous, &stale_configs);
        let is_first_image = previous.version() == 0;
        self.unfinished_topics.clear();
        let unopened = self.find_unopened(&changed, &current);
        let opened = if is_first_image {
            self.open_at_startup(unopened)
        } else {
            self.note_new_partitions(&unopened, image, &previous);
            let available = self.defer_busy(unopened);
            let selected = self.select_for_round(available);
            let requests = self.record_suspected_losses(selected);
            self.open_in_background(image, &requests)
        };
        self.finish_opening(image, opened);
        // A topic may have become tiered while its replica was being opened.
        self.close_replicas_without_store(image);
        let mut updated = Vec::new();
        for metadata in &changed {
            if let Some(topic) = self.update_topic(image, metadata, &current, stale_configs.contains(&metadata.id)) {
                updated.push(topic);
            }
        }
        for (id, result) in self.configuring.take_finished() {
            // The result no longer matters if the topic has been deleted.
            if let Some(metadata) = image.topic_by_id(id.topic_id) {
                self.on_configured(&metadata.name, id, result);
            }
        }
        self.stale_configs.extend(self.configuring.pending().map(|(id, _)| id.topic_id));
        self.clear_reported_losses();
        self.log_manager.set_needs_recovery(!self.withheld.is_empty());

        // Give the replicas their roles before clients can see the new routes.
        self.replicas.apply_image(image, node_epoch);
        cache.publish(sync::Arc::clone(image));
        if !updated.is_empty() {
            self.log_manager.topics().publish_updates(updated);
        }
        report_changes(self.scheduler.env(), &previous, image);

        // Closing can be slow, so wait for it only after publishing the new leaders to clients.
        self.finish_closing();
        self.remove_strays(image);
        if is_first_image {
            self.log_manager.metrics().report_recoveries();
        }
    }

    /// Opens replicas and waits for the results, because a starting node must find all its losses before it is
    /// unfenced.
    fn open_at_startup(&mut self, unopened: Vec<PartitionToOpen<'_>>) -> Vec<(PartitionId, Result<Partition>)> {
        let available = self.defer_busy(unopened);
        let requests = self.record_suspected_losses(available);
        requests.iter().map(PartitionToOpen::id).zip(self.log_manager.open_partitions(&requests)).collect()
    }

    /// Adds the `unopened` replicas whose partitions did not exist in the `previous` image to `creating`, and removes
    /// those of deleted topics.
    fn note_new_partitions(
        &mut self,
        unopened: &[PartitionToOpen<'_>],
        image: &MetadataImage,
        previous: &MetadataImage,
    ) {
        let ids = unopened.iter().map(PartitionToOpen::id);
        self.creating.extend(ids.filter(|id| previous.partition(id.topic_id, id.index).is_none()));
        self.creating.retain(|id| image.topic_by_id(id.topic_id).is_some());
    }

    /// Returns the topics that have changed since the `previous` image, have a replica that is not in use yet, or are
    /// among the `stale_configs`. They are sorted by name.
    fn topics_to_update<'a>(
        &self,
        image: &'a MetadataImage,
        previous: &MetadataImage,
        stale_configs: &SortedSet<TopicId>,
    ) -> Vec<&'a TopicImage> {
        let mut ids = stale_configs.clone();
        ids.extend(image.topic_changes_since(previous).inserted.iter().map(|topic| topic.id));
        ids.extend(&self.unfinished_topics);
        ids.extend(self.withheld.keys().map(|id| id.topic_id));
        let mut topics: Vec<_> = ids.iter().filter_map(|id| image.topic_by_id(*id)).collect();
        topics.sort_by_key(|topic| &topic.name);
        topics
    }

    /// Makes all replicas stop leading and following, after the node has failed.
    pub(super) fn resign(&self, image: &MetadataImage) {
        self.replicas.apply_image(image, None);
    }

    /// Closes the withheld replicas, and finishes the deletions that are in progress. `image` was applied last.
    pub(super) fn close(&mut self, image: &MetadataImage, reason: CloseReason) {
        let opened = self.opening.take_finished();
        self.finish_opening(image, opened);
        self.close_withheld(reason, |_| true);
        self.closing.run_remaining();
        self.finish_closing();
        self.log_manager.finish_removals();
        // Each pass syncs the log directory before it starts its removals, so the second pass makes the removals of the
        // first durable.
        for _ in 0..2 {
            if self.scheduler.env().failure().is_none() && image.is_cluster() {
                self.remove_strays(image);
            }
        }
    }

    /// Starts to close the withheld replicas that `select` returns `true` for.
    fn close_withheld(&mut self, reason: CloseReason, select: impl Fn(&PartitionId) -> bool) {
        let selected: Vec<_> = self.withheld.keys().copied().filter(select).collect();
        for id in selected {
            match self.withheld.remove(&id).and_then(|mut replica| replica.take_partition()) {
                Some(partition) => self.start_closing(id, partition, None, reason),
                // The failed attempts to open the replica may have left files.
                None => self.strays = Strays::Anywhere,
            }
        }
    }

    /// Starts to close a partition. `replica` is set if the partition is in use.
    fn start_closing(
        &mut self,
        id: PartitionId,
        partition: Partition,
        replica: Option<Arc<Replica>>,
        reason: CloseReason,
    ) {
        if let Some(replica) = &replica {
            self.replicas.remove_replica(replica);
        }
        let name = partition.name().clone();
        self.closing.start(id, &name, move || {
            if let Some(replica) = replica.as_deref().and_then(Replica::cluster) {
                replica.roles().resign();
            }
            // Errors do not matter, because the files are about to be deleted or recovered.
            let _ = partition.close_with_reason(reason);
            partition.name().to_string()
        });
    }

    fn finish_closing(&mut self) {
        for (_, directory) in self.closing.take_finished() {
            self.strays.add_possible(directory);
        }
    }

    /// Marks the reports in `recorded` as done. If the node epoch has changed, instead marks every withheld replica as
    /// needing a report.
    fn acknowledge(&mut self, node_epoch: Option<NodeEpoch>, recorded: &[ReplicaReport]) {
        for report in recorded {
            if let Some(replica) = self.withheld.get_mut(&PartitionId::new(report.topic_id, report.partition)) {
                replica.mark_reported();
            }
        }
        // A registration clears the controller's list of offline replicas, so they must be reported again.
        if self.node_epoch != node_epoch {
            self.node_epoch = node_epoch;
            for replica in self.withheld.values_mut() {
                replica.require_report();
            }
        }
    }

    fn close_deleted(&mut self, image: &MetadataImage) {
        self.close_withheld(CloseReason::TopicDeleted, |id| image.topic_by_id(id.topic_id).is_none());
        for topic in self.log_manager.topics().snapshot().values() {
            if image.topic_by_id(topic.id).is_some() {
                continue;
            }
            self.log_manager.unpublish_topic(&topic.name, topic.id);
            for (index, route) in (0..).zip(&topic.routes) {
                self.strays.add_possible(TopicPartition::from((&*topic.name, index)).to_string());
                let Some(replica) = &route.replica else { continue };
                let id = PartitionId::new(topic.id, index);
                self.start_closing(id, replica.partition().clone(), route.replica.clone(), CloseReason::TopicDeleted);
            }
        }
    }

    /// Returns a predicate that tells whether this node may keep or create a directory for a partition. It is
    /// [`Self::assigned_at_stored_position`], except that it rejects a replica whose earlier copy is still being
    /// deleted.
    fn assigned_without_earlier_copy(&self) -> impl Fn(PartitionId, &PartitionImage) -> bool + use<> {
        let is_assigned = self.assigned_at_stored_position();
        let earlier_copies: SortedSet<_> = self.state.earlier_copies.iter().copied().collect();
        move |id, partition| is_assigned(partition) && !earlier_copies.contains(&id)
    }

    /// Returns a predicate that tells whether a partition has a replica on this node. A replica that was added after
    /// the position stored in `node.taffrail` does not count yet, because any earlier copy must be deleted first.
    fn assigned_at_stored_position(&self) -> impl Fn(&PartitionImage) -> bool + use<> {
        let node = self.scheduler.env().node_id();
        let stored_version = self.state.applied.version;
        move |partition| partition.state.replicas.contains(&node) && !partition.was_added_after(node, stored_version)
    }

    /// Closes the replicas that were moved off this node, and removes them from the routes.
    fn close_unassigned(&mut self, image: &MetadataImage) {
        let is_assigned = self.assigned_without_earlier_copy();
        let is_unassigned = |id: PartitionId| {
            image.partition(id.topic_id, id.index).is_some_and(|partition| !is_assigned(id, partition))
        };
        self.close_withheld(CloseReason::ReplicaRemoved, |id| is_unassigned(*id));
        for (_, path) in self.close_replicas(&|id, _| is_unassigned(id)) {
            trace::info!(
                self.scheduler.env(),
                partition_dir = &path,
                "deleting the replica, because it was moved off this node"
            );
        }
    }

    /// Closes the replicas whose files were removed. They are then opened as they would be after a restart.
    fn close_replicas_without_files(&mut self) {
        let has_lost_files =
            |replica: &Replica| matches!(replica.cluster(), Some(replica) if replica.health().has_lost_files());
        for (id, path) in self.close_replicas(&|_, replica| has_lost_files(replica)) {
            trace::warn!(
                self.scheduler.env(),
                partition_dir = &path,
                "opening the replica again, because its files were removed"
            );
            self.set_offline(id);
        }
    }

    /// Takes the replicas of tiered topics offline if this node has no object store. Opening them reports the error.
    fn close_replicas_without_store(&mut self, image: &MetadataImage) {
        if self.log_manager.tier().is_some() || image.bucket().is_none() {
            return;
        }
        let is_tiered = |id: &PartitionId| image.topic_by_id(id.topic_id).is_some_and(|topic| topic.tier.is_some());
        let mut closed = SortedSet::new();
        for (id, replica) in &self.withheld {
            if is_tiered(id) && replica.is_open() {
                closed.insert(*id);
            }
        }
        self.close_withheld(CloseReason::ReplicaRemoved, |id| closed.contains(id));
        for (id, _) in self.close_replicas(&|id, _| is_tiered(&id)) {
            closed.insert(id);
        }
        for id in closed {
            self.set_offline(id);
        }
    }

    /// Starts to close the selected replicas, and removes them from the routes. Returns their ids and directories.
    fn close_replicas(&mut self, is_selected: &dyn Fn(PartitionId, &Replica) -> bool) -> Vec<(PartitionId, PathBuf)> {
        let current = self.log_manager.topics().snapshot();
        let mut topics = Cow::Borrowed(&*current);
        let mut partitions = Vec::new();
        let mut replicas = Vec::new();
        for topic in current.values() {
            for (index, route) in (0..).zip(&topic.routes) {
                let id = PartitionId::new(topic.id, index);
                let Some(replica) = route.replica.as_ref().filter(|replica| is_selected(id, replica)) else { continue };
                let Some(changed) = topics.to_mut().get_mut(&topic.name) else { continue };
                partitions.push(replica.partition().clone());
                replicas.push((id, Arc::make_mut(changed).routes[index as usize].replica.take()));
            }
        }
        if let Cow::Owned(topics) = topics {
            self.log_manager.metrics().publish_replica_removal(&partitions, topics);
        }
        let mut closed = Vec::new();
        for (partition, (id, replica)) in partitions.into_iter().zip(replicas) {
            closed.push((id, partition.path().to_owned()));
            self.start_closing(id, partition, replica, CloseReason::ReplicaRemoved);
        }
        closed
    }

    /// Returns the names of the directories that a job or the removal thread may be using.
    fn busy_directories(&self) -> SortedSet<String> {
        let with_jobs = self.opening.pending().chain(self.closing.pending()).map(|(_, directory)| directory);
        with_jobs.chain(&self.removals).cloned().collect()
    }

    /// Starts to delete the directories of deleted topics and of unassigned replicas, unless they are open or busy.
    fn remove_strays(&mut self, image: &MetadataImage) {
        let queue = self.log_manager.removals();
        let finished: Vec<_> = self.removals.iter().filter(|directory| !queue.contains(directory)).cloned().collect();
        for directory in finished {
            self.removals.remove(&directory);
            self.strays.add_possible(directory);
        }
        // A removal can rename its directory before deleting it, and the new name is not known here.
        if queue.take_has_renamed() {
            self.strays = Strays::Anywhere;
        }
        if self.strays.is_none() {
            return;
        }
        let busy = self.busy_directories();
        let is_assigned = self.assigned_without_earlier_copy();
        let is_stray = |topic_id, name: &TopicPartition| {
            let Some(topic) = image.topic_by_id(topic_id) else { return true };
            let partition = image.partition(topic_id, name.partition);
            let id = PartitionId::new(topic_id, name.partition);
            topic.name == name.topic && partition.is_some_and(|partition| !is_assigned(id, partition))
        };
        let entries = self.strays.list(self.log_manager.log_dir());
        let result = entries
            .and_then(|entries| self.log_manager.remove_strays(image, &entries, &busy, &mut self.removals, &is_stray));
        self.strays = if result.is_ok() { Strays::none() } else { Strays::Anywhere };
        self.report_if_failed("delete a replica", result);
    }

    /// Starts to delete any earlier copies of the added replicas. Returns those that are not gone yet.
    fn remove_earlier_copies(&mut self, image: &MetadataImage) -> EarlierCopies {
        let node = self.scheduler.env().node_id();
        let stored_version = self.state.applied.version;
        let is_added = |partition: &PartitionImage| partition.was_added_after(node, stored_version);
        if image.count_partitions(&is_added) == 0 && self.state.earlier_copies.is_empty() {
            return EarlierCopies::Known(Vec::new());
        }
        self.close_unassigned(image);
        self.finish_closing();
        self.remove_strays(image);
        // `remove_strays` clears `strays` unless it fails.
        let has_removal_failed = !self.strays.is_none();
        let mut remaining = Vec::new();
        for directory in self.busy_directories() {
            let Ok(name) = TopicPartition::from_directory_name(&directory) else { continue };
            let Some(topic) = image.topic(&name.topic) else { continue };
            let id = PartitionId::new(topic.id, name.partition);
            if image.partition(topic.id, id.index).is_some_and(is_added) || self.state.earlier_copies.contains(&id) {
                self.log_manager.removals().free_name(&directory);
                remaining.push(id);
            }
        }
        if has_removal_failed { EarlierCopies::Unknown } else { EarlierCopies::Known(remaining) }
    }

    /// Returns the replicas whose directories are not busy. Leaves the rest for a later round, by adding their topics
    /// to `unfinished_topics`. A replica that has waited for too long is reported as offline, so that its partition
    /// continues without it, provided that another replica has all committed records.
    fn defer_busy<'a>(&mut self, mut unopened: Vec<PartitionToOpen<'a>>) -> Vec<PartitionToOpen<'a>> {
        // Some file systems ignore case.
        let busy: SortedMap<_, _> =
            self.busy_directories().into_iter().map(|directory| (directory.to_ascii_lowercase(), directory)).collect();
        let busy_directory = |request: &PartitionToOpen<'_>| busy.get(&request.name().to_string().to_ascii_lowercase());
        let now = self.scheduler.executor().running_time();
        // Wait for two thirds of `max_replica_lag`, which is also when a node is fenced if its whole disk hangs.
        let max_wait = self.scheduler.env().cluster().map_or(Duration::MAX, |cluster| cluster.max_replica_lag / 3 * 2);
        let waiting_since = std::mem::take(&mut self.waiting_since);
        for request in &unopened {
            let Some(directory) = busy_directory(request) else { continue };
            // If the directory is queued for removal, have its files moved aside first, which frees its name sooner.
            self.log_manager.removals().free_name(directory);
            self.unfinished_topics.insert(request.metadata.id);
            let since = waiting_since.get(&request.id()).copied().unwrap_or(now);
            self.waiting_since.insert(request.id(), since);
            if now.since(since) >= max_wait && self.has_other_complete_replica(request) {
                let is_delayed_creation = self.creating.contains(&request.id());
                self.withheld.entry(request.id()).or_insert(Withheld::offline(is_delayed_creation));
            }
        }
        unopened.retain(|request| busy_directory(request).is_none());
        unopened
    }

    /// Returns the replicas to open in this round: the offline ones, and a limited number of new ones, those of small
    /// topics first. Leaves the rest for a later round, by adding their topics to `unfinished_topics`. The delay is
    /// harmless, because to other nodes it looks as if this node had not received the image yet.
    fn select_for_round<'a>(&mut self, unopened: Vec<PartitionToOpen<'a>>) -> Vec<PartitionToOpen<'a>> {
        let (mut offline, mut new): (Vec<_>, Vec<_>) =
            unopened.into_iter().partition(|request| self.withheld.contains_key(&request.id()));
        new.sort_by_key(|request| request.metadata.partitions.len());
        let configured_limit = self.scheduler.env().cluster().and_then(|cluster| cluster.max_new_replicas_per_round);
        let limit = configured_limit.unwrap_or(MAX_NEW_REPLICAS_PER_ROUND);
        // The replicas that earlier rounds are still opening count towards the limit, but each round may start one.
        let room = limit.saturating_sub(self.opening.pending().len()).max(1);
        let rest = new.split_off(new.len().min(room));
        self.unfinished_topics.extend(rest.iter().map(|request| request.metadata.id));
        new.append(&mut offline);
        new
    }

    /// Lists the replicas that show signs of lost data as incomplete in `node.taffrail`. Returns the replicas that may
    /// be opened, which are all of them unless that write fails.
    fn record_suspected_losses<'a>(&mut self, mut requests: Vec<PartitionToOpen<'a>>) -> Vec<PartitionToOpen<'a>> {
        // Opening a replica recreates its missing files, which hides that it lost data. Persist the loss first.
        let mut suspect = SortedSet::new();
        for request in &requests {
            if !self.is_delayed_creation(request.id()) && self.log_manager.is_suspect(request) {
                suspect.insert(request.id());
            }
        }
        let result = self.state.update(self.log_manager.log_dir(), |state| state.incomplete.extend(&suspect));
        if let Err(error) = result {
            report_error!(self.scheduler.env(), &error, "failed to record lost replicas");
            // The suspect replicas stay closed until their loss can be stored.
            requests.retain(|request| !suspect.contains(&request.id()));
            for id in suspect {
                self.set_offline(id);
            }
        }
        requests
    }

    /// Starts to open replicas. Returns the results that are ready, including those of earlier rounds.
    fn open_in_background(
        &mut self,
        image: &sync::Arc<MetadataImage>,
        requests: &[PartitionToOpen<'_>],
    ) -> Vec<(PartitionId, Result<Partition>)> {
        let conflicts = self.log_manager.find_name_conflicts(requests);
        let mut results = Vec::new();
        for request in requests {
            let id = request.id();
            if let Some(error) = conflicts.get(&request.metadata.name) {
                results.push((id, Err(error.clone())));
                continue;
            }
            let image = sync::Arc::clone(image);
            let log_manager = Arc::clone(&self.log_manager);
            let newly_opened = Arc::clone(&self.newly_opened);
            // A successful open starts the next round at once, except on a retry. A step after the open can fail too,
            // and the replica would then be opened again and again without a pause.
            let is_retry = self.withheld.contains_key(&id);
            self.opening.start(id, &request.name(), move || {
                let metadata = image.topic_by_id(id.topic_id).ok_or(Error::Internal { reason: "unknown topic id" })?;
                let partition = log_manager.open_partition(&PartitionToOpen { metadata, index: id.index })?;
                if !is_retry {
                    newly_opened.push(id);
                }
                Ok(partition)
            });
        }
        results.append(&mut self.opening.take_finished());
        self.unfinished_topics.extend(self.opening.pending().map(|(id, _)| id.topic_id));
        results
    }

    /// Adds the replicas that were opened to `withheld`, unless `image` no longer has them on this node.
    fn finish_opening(&mut self, image: &MetadataImage, opened: Vec<(PartitionId, Result<Partition>)>) {
        let is_assigned = self.assigned_without_earlier_copy();
        let (ids, results): (Vec<_>, Vec<_>) = opened.into_iter().unzip();
        for (id, result) in ids.into_iter().zip(self.log_manager.persist_replicas(results)) {
            let is_new_partition = self.creating.remove(&id);
            let is_wanted = image.partition(id.topic_id, id.index).is_some_and(|partition| is_assigned(id, partition));
            let Some(metadata) = image.topic_by_id(id.topic_id).filter(|_| is_wanted) else {
                match result {
                    Ok(partition) => self.start_closing(id, partition, None, CloseReason::ReplicaRemoved),
                    Err(_) => self.strays = Strays::Anywhere,
                }
                continue;
            };
            let request = PartitionToOpen { metadata, index: id.index };
            match result.and_then(|opened| self.withhold_opened(&request, opened)) {
                Ok(()) => self.poll_backoff.reset(),
                Err(error) => {
                    report_error!(
                        self.scheduler.env(),
                        &error,
                        partition = &request.name(),
                        "failed to open {}",
                        request.name()
                    );
                    let lacks_descriptors_or_memory = error.is_shortage();
                    let is_delayed_creation = lacks_descriptors_or_memory && is_new_partition;
                    self.withheld.entry(id).or_insert(Withheld::offline(is_delayed_creation));
                }
            }
        }
    }

    /// Returns the replicas of `topics` that are assigned to this node but not open.
    fn find_unopened<'a>(&self, topics: &[&'a TopicImage], current: &Topics) -> Vec<PartitionToOpen<'a>> {
        let is_assigned = self.assigned_without_earlier_copy();
        let mut requests = Vec::new();
        for &metadata in topics {
            let existing = current.get(metadata.name.as_str());
            for (index, partition) in (0..).zip(&metadata.partitions) {
                let id = PartitionId::new(metadata.id, index);
                if !is_assigned(id, partition) {
                    continue;
                }
                let is_in_use = existing.is_some_and(|topic| topic.replica(index).is_ok());
                let is_open_but_withheld = self.withheld.get(&id).is_some_and(Withheld::is_open);
                if !is_in_use && !is_open_but_withheld {
                    requests.push(PartitionToOpen { metadata, index });
                }
            }
        }
        requests
    }

    /// Checks a replica that was just opened for lost data, and adds it to `withheld`.
    fn withhold_opened(&mut self, request: &PartitionToOpen<'_>, opened: Partition) -> Result<()> {
        self.record_lost_tail(request, &opened)?;
        self.lower_horizon_after_loss(request, &opened)?;
        match self.plan_refetch(request, &opened) {
            Refetch::Nothing => {}
            Refetch::FinishDiscard => opened.discard_log()?,
            Refetch::FromZero => opened.truncate_fully_and_start_at(Offset::ZERO)?,
            Refetch::FromCorruption(offset) => opened.truncate_at_corruption(offset)?,
        }
        opened.corruption().mark_all_ranges_for_repair();
        opened.maintenance().stage_checkpoints()?;
        // A replica that is already withheld was offline, so the controller must learn that it is back.
        let needs_report = self.state.incomplete.contains(&request.id()) || self.withheld.contains_key(&request.id());
        let is_delayed_creation = self.is_delayed_creation(request.id());
        let stage = if needs_report { Stage::AwaitingReport(opened) } else { Stage::Releasable(opened) };
        self.withheld.insert(request.id(), Withheld { stage, is_delayed_creation });
        Ok(())
    }

    fn set_offline(&mut self, id: PartitionId) {
        self.withheld.entry(id).or_insert(Withheld::offline(/* is_delayed_creation */ false));
    }

    fn is_delayed_creation(&self, id: PartitionId) -> bool {
        self.withheld.get(&id).is_some_and(|replica| replica.is_delayed_creation)
    }

    /// Lists a replica that was just opened as incomplete in `node.taffrail`, if it may lack committed records.
    fn record_lost_tail(&mut self, request: &PartitionToOpen<'_>, partition: &Partition) -> Result<()> {
        let report = partition.recovery();
        // Only damage to the end of the log counts as a loss, because it can hide that records are missing. Corruption
        // elsewhere in the log is repaired in place.
        //
        // The missing records may have been synced (the *synced tail*), or acknowledged without a sync (the *unsynced
        // tail*).
        //
        // If `may_have_lost_data` is set, the node's registration has already reported that unsynced records may be
        // lost. Such a loss then needs no report for the individual replica.
        if report.may_lack_synced_tail() || (report.may_lack_unsynced_tail() && !self.state.may_have_lost_data) {
            self.state.update(self.log_manager.log_dir(), |state| {
                state.incomplete.insert(request.id());
            })?;
        }
        Ok(())
    }

    /// If a compacted log has lost synced records from its end, arranges for it to be discarded later, should the
    /// leader have compacted away tombstones among those records.
    ///
    /// The log is kept until a leader responds, because the other replicas may have losses that they have yet to
    /// report. A follower discards its log if the leader's tombstone horizon is above both its own horizon and its log
    /// end offset. Suppose that both horizons are 90, and that this log now ends at 50. Lowering its horizon to 50
    /// makes the leader's response discard it.
    fn lower_horizon_after_loss(&self, request: &PartitionToOpen<'_>, partition: &Partition) -> Result<()> {
        if partition.repair().has_lost_compacted_tail() && self.has_other_complete_replica(request) {
            let intact_end = partition.recovery().lost_end_start().unwrap_or_else(|| partition.log_end_offset());
            partition.replication().lower_tombstone_horizon(intact_end)?;
        }
        Ok(())
    }

    /// Decides which part of a log that was just opened must be fetched again.
    fn plan_refetch(&self, request: &PartitionToOpen<'_>, partition: &Partition) -> Refetch {
        if partition.corruption().is_discarding_log() {
            return Refetch::FinishDiscard;
        }
        let report = partition.recovery();
        let has_lost_all_records = report.has_lost_end() && partition.stats().bytes == 0;
        if has_lost_all_records && request.metadata.replication_factor() > 1 {
            return Refetch::FromZero;
        }
        if !self.state.incomplete.contains(&request.id()) || !self.has_other_complete_replica(request) {
            return Refetch::Nothing;
        }
        // Do not truncate a log that has a range that the disk fails to read. The disk may recover, and the other
        // replicas may be unable to read those records too. The repair of corruption replaces the range instead, and
        // only once another replica has supplied it.
        if report.corrupt_ranges.iter().any(|range| range.reason == Corruption::Unreadable) {
            return Refetch::Nothing;
        }
        if let Some(offset) = report.lost_end_start() {
            return Refetch::FromCorruption(offset);
        }
        let is_locally_empty = partition.log_state().local_log_start == partition.log_end_offset();
        if is_locally_empty { Refetch::FromZero } else { Refetch::Nothing }
    }

    /// Returns `true` if another replica has all committed records.
    fn has_other_complete_replica(&self, request: &PartitionToOpen<'_>) -> bool {
        let Some(partition) = request.metadata.partitions.get(request.index as usize) else { return false };
        let mut complete_replicas = partition.state.isr.iter().chain(&partition.state.eligible_leaders);
        complete_replicas.any(|node| *node != self.scheduler.env().node_id())
    }

    /// Reconfigures a topic's replicas and releases the usable ones. Returns the new topic if anything changed.
    fn update_topic(
        &mut self,
        image: &MetadataImage,
        metadata: &TopicImage,
        current: &Topics,
        has_stale_config: bool,
    ) -> Option<Topic> {
        let existing = current.get(metadata.name.as_str());
        let config_change = match existing {
            None => ConfigChange::NewTopic,
            Some(topic) if !topic.has_config_of(metadata) => ConfigChange::Changed,
            Some(_) if has_stale_config => ConfigChange::Retry,
            Some(_) => ConfigChange::Unchanged,
        };
        let mut has_changed_route = false;
        let mut routes = Vec::with_capacity(metadata.partitions.len());
        for (index, partition) in (0..).zip(&metadata.partitions) {
            let previous = existing.and_then(|topic| topic.routes.get(index as usize));
            let released = self.release(PartitionId::new(metadata.id, index));
            let released = released.map(|partition| self.replicas.create_replica(metadata.id, partition));
            let has_same_state = previous.is_some_and(|route| route.state == partition.state);
            if released.is_some() || !has_same_state {
                has_changed_route = true;
            }
            let needs_config = config_change.applies_to_replica(released.is_some());
            let replica = match released {
                Some(replica) => Some(replica),
                None => previous.and_then(|route| route.replica.clone()),
            };
            if needs_config && let Some(replica) = &replica {
                self.configure(metadata, PartitionId::new(metadata.id, index), replica.partition().clone());
            }
            let mut route = Route::new(self.scheduler.env().node_id(), partition.state.clone(), replica);
            if self.scheduler.env().cluster().is_some_and(|cluster| cluster.fetch_from_followers) {
                route.prefer_closest_replica(image, index);
            }
            routes.push(route);
        }
        if !has_changed_route && !config_change.needs_publishing(metadata) {
            return None;
        }
        Some(Topic::new(metadata, routes))
    }

    /// Gives a partition its topic's configuration, which has to wait for any running append.
    fn configure(&mut self, metadata: &TopicImage, id: PartitionId, partition: Partition) {
        let config = self.log_manager.partition_config(metadata);
        if !self.scheduler.has_background_threads() {
            self.on_configured(&metadata.name, id, partition.apply_config(config));
        } else if self.configuring.contains(id) {
            self.stale_configs.insert(id.topic_id);
        } else {
            let name = partition.name().clone();
            self.configuring.start(id, &name, move || partition.apply_config(config));
        }
    }

    fn on_configured(&mut self, topic: &str, id: PartitionId, result: Result<()>) {
        match result {
            // The replica has been removed meanwhile.
            Ok(()) | Err(Error::Closed { .. }) => {}
            Err(error) => {
                report_error!(
                    self.scheduler.env(),
                    &error,
                    topic = topic,
                    index = id.index,
                    "failed to reconfigure a partition"
                );
                self.stale_configs.insert(id.topic_id);
            }
        }
    }

    /// Stops withholding a replica and returns it, provided that it is open and has no pending report.
    fn release(&mut self, id: PartitionId) -> Option<Partition> {
        let replica = self.withheld.get(&id)?;
        let Stage::Releasable(_) = replica.stage else { return None };
        self.withheld.remove(&id)?.take_partition()
    }

    /// Updates `node.taffrail` so that it no longer lists the data losses that the controller has recorded.
    fn clear_reported_losses(&mut self) {
        let result = self.state.update(self.log_manager.log_dir(), |state| {
            state.may_have_lost_data = false;
            state.incomplete.retain(|id| self.withheld.contains_key(id));
        });
        self.report_if_failed("save the node's state", result);
    }

    /// Adds a failure to the log's background errors.
    fn report_if_failed(&self, action: &str, result: Result<()>) {
        if let Err(error) = result {
            report_error!(self.scheduler.env(), &error, "failed to {action}");
        }
    }
}
