//! Opens, reconfigures and deletes this node's replicas to match the cluster metadata.
//!
//! The `MetadataPublisher` calls [`ReplicaLoader`] with each new image. An image's *position* identifies that version
//! in the metadata log. Clients find a partition's leader and its local replica in the partition's *route*.
//! `node.taffrail` is the file that stores the [`NodeState`].
//!
//! A replica that cannot be opened or has lost data is *withheld*: its route has no replica and it takes no role. The
//! replica is *released* for use once it is open and the controller has removed it from both the ISR and the eligible
//! leader replicas. A healthy replica is also withheld when it is opened, but the same call to `apply` releases it.
//!
//! A replica that is moved off this node and later moved back must start empty, even if this node saw neither change.
//! The earlier copy may be partly deleted, or lack tombstones that the leader has compacted away. A newly assigned
//! replica is therefore set up in three steps: delete any earlier copy, store the new metadata position in
//! `node.taffrail`, and open the replica.

use std::path::PathBuf;
use std::sync::Arc;

use super::address_book::registered_addresses;
use super::events::report_changes;
use super::node_state::NodeState;
use crate::cluster::replica_manager::ReplicaManager;
use crate::error::{CloseReason, Result};
use crate::ids::{NodeEpoch, PartitionId};
use crate::log::manager::local_topics::{Route, Topic, Topics};
use crate::log::manager::log_manager::{LogManager, PartitionToOpen};
use crate::log::metadata::cache::MetadataCache;
use crate::log::metadata::state_machine::{MetadataImage, PartitionImage, ReplicaCondition, ReplicaReport, TopicImage};
use crate::log::replica::Replica;
use crate::log::runtime::environment::Environment;
use crate::partition::Partition;
use crate::types::{NodeId, Offset, TopicId};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::{sync, trace};

/// Creating a replica takes a few milliseconds, and new leaders wait for the end of a round.
const MAX_NEW_REPLICAS_PER_ROUND: usize = 256;

/// Tracks the differences between the metadata and the replicas on this node.
pub(super) struct ReplicaLoader {
    env: Arc<Environment>,
    log_manager: Arc<LogManager>,
    replicas: Arc<ReplicaManager>,
    state: NodeState,
    node_epoch: Option<NodeEpoch>,
    withheld: SortedMap<PartitionId, Withheld>,
    /// The topics with new replicas that the latest round has left for the next one.
    unfinished_topics: SortedSet<TopicId>,
    /// Whether directories of deleted topics or removed replicas may exist.
    has_strays: bool,
    /// The deleted topics whose files were last seen being removed in the background. They are strays after that.
    removals: SortedSet<TopicId>,
    /// Whether some partition may not have its topic's configuration.
    has_stale_config: bool,
    /// Whether the position of the latest image has yet to be written to `node.taffrail`.
    has_stale_position: bool,
}

/// A replica that may not lead or follow yet. See the module documentation.
struct Withheld {
    /// `None` if the replica is offline, which means that it could not be opened or has lost its files.
    opened: Option<Partition>,
    /// Whether the controller has yet to record the replica's current condition.
    needs_report: bool,
}

impl ReplicaLoader {
    pub(super) const fn new(
        env: Arc<Environment>,
        log_manager: Arc<LogManager>,
        replicas: Arc<ReplicaManager>,
        state: NodeState,
    ) -> Self {
        let withheld = SortedMap::new();
        Self {
            env,
            log_manager,
            replicas,
            state,
            node_epoch: None,
            withheld,
            unfinished_topics: SortedSet::new(),
            has_strays: true,
            removals: SortedSet::new(),
            has_stale_config: false,
            has_stale_position: false,
        }
    }

    /// Stores the id of the metadata log of `image` in `node.taffrail`, so that the node rejects any other metadata
    /// log. This must succeed before the first replica is created.
    ///
    /// Also records the image's position, its nodes and `voters`. Once the log id is stored, a failure to record these
    /// is not an error and is retried later, because a node with a full or broken disk must still delete topics and
    /// learn of new leaders.
    ///
    /// The first image after a recovery must be recorded too. It may lack topics and moves that the former cluster
    /// had, so the replicas that it does not assign are set aside first, instead of being deleted as strays.
    pub(super) fn record_metadata_log(&mut self, image: &MetadataImage, voters: Vec<NodeId>) -> Result<()> {
        // New replicas cannot be opened until the position is stored. If that failed last time, revisit all topics.
        self.has_stale_config |= self.has_stale_position;
        if self.state.is_newly_recovered() {
            self.log_manager
                .set_aside_unless(image, &|partition| partition.is_recovered() && self.is_assigned(partition))?;
            return self.store_position(image, voters);
        }
        if self.state.log_id.is_none() {
            return self.store_position(image, voters);
        }
        let are_copies_removed = self.remove_earlier_copies(image);
        if !are_copies_removed {
            self.has_stale_position = true;
            return Ok(());
        }
        let result = self.store_position(image, voters);
        self.has_stale_position = result.is_err();
        self.report_if_failed("record the metadata version", result);
        Ok(())
    }

    fn store_position(&mut self, image: &MetadataImage, voters: Vec<NodeId>) -> Result<()> {
        self.state.update(self.log_manager.log_dir(), |state| {
            if state.log_id.is_none() {
                state.log_id = image.log_id();
            }
            state.applied = image.position();
            state.voters = voters;
            state.addresses = registered_addresses(image);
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
            if !replica.needs_report {
                continue;
            }
            let condition = match replica.opened {
                None => ReplicaCondition::Offline,
                Some(_) => ReplicaCondition::Incomplete,
            };
            reports.push(ReplicaReport { topic_id: id.topic_id, partition: id.index, condition });
        }
        reports
    }

    pub(super) const fn unfinished_topics(&self) -> &SortedSet<TopicId> {
        &self.unfinished_topics
    }

    /// Returns `true` if applying the same image again could make progress.
    pub(super) fn needs_retry(&self) -> bool {
        let has_stale_state =
            self.has_stale_position || self.state.may_have_lost_data || !self.state.incomplete.is_empty();
        let has_obsolete_files = self.has_strays || !self.removals.is_empty();
        has_obsolete_files || self.has_stale_config || has_stale_state || !self.withheld.is_empty()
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
        self.remove_deleted(image);
        self.close_replicas_without_files();
        self.close_replicas_without_store(image);

        // Open and configure the replicas of the changed topics.
        let previous = cache.image();
        let current = self.log_manager.topics().snapshot();
        let reconfigure_all = std::mem::take(&mut self.has_stale_config);
        let mut changed = Vec::new();
        for topic in image.topics() {
            if reconfigure_all || self.needs_update(&previous, topic) {
                changed.push(topic);
            }
        }
        let mut unopened = self.find_unopened(&changed, &current);
        // A starting node must find all its losses before it is unfenced.
        let is_first_image = previous.version() == 0;
        if !is_first_image {
            unopened = self.select_for_round(unopened);
        }
        self.open_replicas(unopened);
        let mut updated = Vec::new();
        for metadata in &changed {
            if let Some(topic) = self.update_topic(image, metadata, &current, reconfigure_all) {
                updated.push(topic);
            }
        }
        self.clear_reported_losses();
        self.log_manager.set_needs_recovery(!self.withheld.is_empty());

        // Give the replicas their roles before clients can see the new routes.
        self.replicas.apply_image(image, node_epoch);
        cache.publish(sync::Arc::clone(image));
        if !updated.is_empty() {
            let mut topics = Topics::clone(&current);
            for topic in updated {
                topics.insert(Arc::clone(&topic.name), Arc::new(topic));
            }
            self.log_manager.topics().publish(topics);
        }
        report_changes(&self.env, &previous, image);

        // Deleting files can be slow, so do it after publishing the new leaders to clients.
        self.close_unassigned(image);
        self.remove_strays(image);
        if is_first_image {
            self.log_manager.metrics().report_recoveries();
        }
    }

    /// Returns `true` if `topic` has changed since the `previous` image, or has a replica that is not in use yet.
    fn needs_update(&self, previous: &MetadataImage, topic: &TopicImage) -> bool {
        // Images share their unchanged topics, so the same address means that nothing changed.
        let is_unchanged = previous.topic_by_id(topic.id).is_some_and(|old| std::ptr::eq(old, topic));
        if !is_unchanged || self.unfinished_topics.contains(&topic.id) {
            return true;
        }
        let mut withheld = self.withheld.range(PartitionId::new(topic.id, 0)..=PartitionId::new(topic.id, u32::MAX));
        withheld.next().is_some()
    }

    /// Makes all replicas stop leading and following, after the node has failed.
    pub(super) fn resign(&self, image: &MetadataImage) {
        self.replicas.apply_image(image, None);
    }

    /// Closes the withheld replicas, and finishes the deletions that are in progress. `image` was applied last.
    pub(super) fn close(&mut self, image: &MetadataImage, reason: CloseReason) {
        self.close_withheld(reason, |_| true);
        self.log_manager.removals().wait_for_all();
        if !self.removals.is_empty() && self.env.failure().is_none() {
            self.remove_strays(image);
        }
    }

    /// Closes the withheld replicas that `select` returns `true` for.
    fn close_withheld(&mut self, reason: CloseReason, select: impl Fn(&PartitionId) -> bool) {
        self.withheld.retain(|id, replica| {
            if !select(id) {
                return true;
            }
            if let Some(partition) = &replica.opened {
                // Ignore errors, because the partition is either about to be deleted or will be recovered at the next
                // start.
                let _ = partition.close_with_reason(reason);
            }
            false
        });
    }

    /// Marks the reports in `recorded` as done. If the node epoch has changed, instead marks every withheld replica as
    /// needing a report.
    fn acknowledge(&mut self, node_epoch: Option<NodeEpoch>, recorded: &[ReplicaReport]) {
        for report in recorded {
            if let Some(replica) = self.withheld.get_mut(&PartitionId::new(report.topic_id, report.partition)) {
                replica.needs_report = false;
            }
        }
        // A registration clears the controller's list of offline replicas, so they must be reported again.
        if self.node_epoch != node_epoch {
            self.node_epoch = node_epoch;
            for replica in self.withheld.values_mut() {
                replica.needs_report = true;
            }
        }
    }

    fn remove_deleted(&mut self, image: &MetadataImage) {
        self.close_withheld(CloseReason::TopicDeleted, |id| image.topic_by_id(id.topic_id).is_none());
        for topic in self.log_manager.topics().snapshot().values() {
            if image.topic_by_id(topic.id).is_some() {
                continue;
            }
            for replica in topic.routes.iter().filter_map(|route| route.replica.as_ref()) {
                self.replicas.remove_replica(replica);
            }
            self.log_manager.close_topic(&topic.name, topic.id);
            self.has_strays = true;
        }
        self.remove_strays(image);
    }

    /// Returns `true` if this node may keep or create a directory for `partition`. A replica that was added after the
    /// position stored in `node.taffrail` does not count yet, because any earlier copy must be deleted first.
    fn is_assigned(&self, partition: &PartitionImage) -> bool {
        let node = self.env.node_id();
        partition.state.replicas.contains(&node) && !partition.was_added_after(node, self.state.applied.version)
    }

    fn is_unassigned(&self, image: &MetadataImage, id: PartitionId) -> bool {
        image.partition(id.topic_id, id.index).is_some_and(|partition| !self.is_assigned(partition))
    }

    /// Closes the replicas that were moved off this node, and removes them from the routes.
    fn close_unassigned(&mut self, image: &MetadataImage) {
        for (_, path) in self.close_replicas(&|id, _| self.is_unassigned(image, id)) {
            trace::info(&path, || "deleting the replica, because it was moved off this node");
            self.has_strays = true;
        }
    }

    /// Closes the replicas whose files were removed. They are then opened as they would be after a restart.
    fn close_replicas_without_files(&mut self) {
        let has_lost_files = |replica: &Replica| matches!(replica.cluster(), Some(replica) if replica.has_lost_files());
        for (id, path) in self.close_replicas(&|_, replica| has_lost_files(replica)) {
            trace::warn(&path, || "opening the replica again, because its files were removed");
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
            if is_tiered(id) && replica.opened.is_some() {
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

    /// Closes the selected replicas, and removes them from the routes. Returns their ids and directories.
    fn close_replicas(&self, is_selected: &dyn Fn(PartitionId, &Replica) -> bool) -> Vec<(PartitionId, PathBuf)> {
        let mut topics = Topics::clone(&self.log_manager.topics().snapshot());
        let mut partitions = Vec::new();
        let mut closed = Vec::new();
        for topic in topics.values_mut() {
            for index in 0..topic.partition_count() {
                let id = PartitionId::new(topic.id, index);
                let Some(replica) = &topic.routes[index as usize].replica else { continue };
                if is_selected(id, replica) {
                    self.replicas.remove_replica(replica);
                    partitions.push(replica.partition().clone());
                    closed.push((id, replica.partition().path().to_owned()));
                    Arc::make_mut(topic).routes[index as usize].replica = None;
                }
            }
        }
        if !partitions.is_empty() {
            self.log_manager.metrics().publish_replica_removal(&partitions, topics);
        }
        for partition in partitions {
            // Errors do not matter, because the files are about to be deleted or recovered.
            let _ = partition.close_with_reason(CloseReason::ReplicaRemoved);
        }
        closed
    }

    /// Deletes the directories of deleted topics, and of unassigned replicas that are not in the routes.
    fn remove_strays(&mut self, image: &MetadataImage) {
        let mut withheld = SortedSet::new();
        for &id in self.withheld.keys() {
            if self.is_unassigned(image, id) {
                withheld.insert(id);
            }
        }
        self.close_withheld(CloseReason::ReplicaRemoved, |id| withheld.contains(id));
        let removals = self.log_manager.removals_in_progress(image);
        self.has_strays |= self.removals.iter().any(|id| !removals.contains(id));
        self.removals = removals;
        if self.has_strays || !withheld.is_empty() {
            let result = self.log_manager.remove_strays(image, &|id, name| {
                let Some(topic) = image.topic_by_id(id) else { return !self.removals.contains(&id) };
                topic.name == name.topic && self.is_unassigned(image, PartitionId::new(id, name.partition))
            });
            self.has_strays = result.is_err();
            self.report_if_failed("delete a replica", result);
        }
    }

    /// Deletes any earlier copies of the replicas that were added since the stored position. Returns `true` on success.
    fn remove_earlier_copies(&mut self, image: &MetadataImage) -> bool {
        let node = self.env.node_id();
        let added = image.count_partitions(&|partition| partition.was_added_after(node, self.state.applied.version));
        if added == 0 {
            return true;
        }
        self.close_unassigned(image);
        self.remove_strays(image);
        !self.has_strays
    }

    /// Returns the offline replicas and a limited number of new ones, those of small topics first. Notes the topics of
    /// the rest. To other nodes, a replica that waits for a later round is like one on a node with lagging metadata.
    fn select_for_round<'a>(&mut self, unopened: Vec<PartitionToOpen<'a>>) -> Vec<PartitionToOpen<'a>> {
        let (mut offline, mut new): (Vec<_>, Vec<_>) =
            unopened.into_iter().partition(|request| self.withheld.contains_key(&request.id()));
        new.sort_by_key(|request| request.metadata.partitions.len());
        let limit = self.env.cluster().and_then(|cluster| cluster.max_new_replicas_per_round);
        let limit = limit.unwrap_or(MAX_NEW_REPLICAS_PER_ROUND);
        let rest = new.split_off(new.len().min(limit));
        self.unfinished_topics = rest.iter().map(|request| request.metadata.id).collect();
        new.append(&mut offline);
        new
    }

    /// Opens replicas, and adds them to `withheld`.
    fn open_replicas(&mut self, mut requests: Vec<PartitionToOpen<'_>>) {
        // Opening a replica recreates its missing files, which hides that it lost data. Persist the loss first.
        let mut suspect = SortedSet::new();
        for request in &requests {
            if self.log_manager.is_suspect(request) {
                suspect.insert(request.id());
            }
        }
        let result = self.state.update(self.log_manager.log_dir(), |state| state.incomplete.extend(&suspect));
        if let Err(error) = result {
            self.env.background_errors().report("record lost replicas", &error);
            // The suspect replicas stay closed until their loss can be stored.
            requests.retain(|request| !suspect.contains(&request.id()));
            for id in suspect {
                self.set_offline(id);
            }
        }
        for (request, result) in requests.iter().zip(self.log_manager.open_replicas(&requests)) {
            let result = result.and_then(|opened| self.withhold_opened(request, opened));
            if let Err(error) = result {
                self.env.background_errors().report(&format!("open {}", request.name()), &error);
                self.set_offline(request.id());
            }
        }
    }

    /// Returns the replicas of `topics` that are assigned to this node but not open.
    fn find_unopened<'a>(&self, topics: &[&'a TopicImage], current: &Topics) -> Vec<PartitionToOpen<'a>> {
        let mut requests = Vec::new();
        for &metadata in topics {
            let existing = current.get(metadata.name.as_str());
            for (index, partition) in (0..).zip(&metadata.partitions) {
                if !self.is_assigned(partition) {
                    continue;
                }
                let is_in_use = existing.is_some_and(|topic| topic.replica(index).is_ok());
                let id = PartitionId::new(metadata.id, index);
                let is_open_but_withheld = self.withheld.get(&id).is_some_and(|replica| replica.opened.is_some());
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
        self.truncate_for_refetch(request, &opened)?;
        opened.repair_remaining_ranges();
        opened.stage_checkpoints()?;
        // A replica that is already withheld was offline, so the controller must learn that it is back.
        let needs_report = self.state.incomplete.contains(&request.id()) || self.withheld.contains_key(&request.id());
        self.withheld.insert(request.id(), Withheld { opened: Some(opened), needs_report });
        Ok(())
    }

    fn set_offline(&mut self, id: PartitionId) {
        self.withheld.entry(id).or_insert(Withheld { opened: None, needs_report: true });
    }

    /// Lists a replica that was just opened as incomplete in `node.taffrail`, if it may lack committed records.
    fn record_lost_tail(&mut self, request: &PartitionToOpen<'_>, partition: &Partition) -> Result<()> {
        let report = partition.recovery();
        // Only damage to the end of the log counts as a loss, because it can hide that records are missing. Corruption
        // elsewhere in the log is repaired in place.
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

    /// Truncates or discards the parts of a log that was just opened that must be fetched again.
    fn truncate_for_refetch(&self, request: &PartitionToOpen<'_>, partition: &Partition) -> Result<()> {
        let report = partition.recovery();
        let is_incomplete = self.state.incomplete.contains(&request.id());
        let can_fetch_again = self.has_complete_replica(request);
        let is_replicated = request.metadata.replication_factor() > 1;
        if partition.has_lost_compacted_tail() && can_fetch_again {
            // The other replicas may have losses that they have yet to report, so keep the log until a leader responds.
            // It is discarded then, if that leader may have compacted away the tombstones that this replica lost.
            let intact_end = report.first_corrupt_offset().unwrap_or_else(|| partition.log_end_offset());
            partition.lower_tombstone_horizon(intact_end)?;
        }
        if partition.is_discarding_log() {
            partition.discard_log()?;
        } else if report.has_lost_end() && partition.stats().bytes == 0 && is_replicated {
            // No record is left. Start at offset zero, so that the log does not appear to be up to date.
            partition.truncate_fully_and_start_at(Offset::ZERO)?;
        } else if is_incomplete && can_fetch_again {
            // Recovery leaves gaps in place of lost and corrupt segments. Truncate the log so that this replica fetches
            // the missing records from the leader.
            if let Some(first) = report.first_corrupt_offset() {
                partition.truncate_at_corruption(first)?;
            } else if partition.log_state().local_log_start == partition.log_end_offset() {
                partition.truncate_fully_and_start_at(Offset::ZERO)?;
            }
        }
        Ok(())
    }

    /// Returns `true` if another replica has all committed records.
    fn has_complete_replica(&self, request: &PartitionToOpen<'_>) -> bool {
        let Some(partition) = request.metadata.partitions.get(request.index as usize) else { return false };
        let mut complete_replicas = partition.state.isr.iter().chain(&partition.state.eligible_leaders);
        complete_replicas.any(|node| *node != self.env.node_id())
    }

    /// Reconfigures a topic's replicas and releases the usable ones. Returns the new topic if anything changed.
    fn update_topic(
        &mut self,
        image: &MetadataImage,
        metadata: &TopicImage,
        current: &Topics,
        reconfigure: bool,
    ) -> Option<Topic> {
        let existing = current.get(metadata.name.as_str());
        let has_new_config = match existing {
            Some(topic) => !topic.has_config_of(metadata),
            None => true,
        };
        let mut is_changed = has_new_config;
        // The uploads must start even if a replica gets its tier only on a later attempt.
        if reconfigure && metadata.tier.is_some() {
            is_changed = true;
        }
        let mut routes = Vec::with_capacity(metadata.partitions.len());
        for (index, partition) in (0..).zip(&metadata.partitions) {
            let previous = existing.and_then(|topic| topic.routes.get(index as usize));
            let released = self.release(PartitionId::new(metadata.id, index));
            let released = released.map(|partition| self.replicas.create_replica(metadata.id, partition));
            let has_same_state = previous.is_some_and(|route| route.state == partition.state);
            if released.is_some() || !has_same_state {
                is_changed = true;
            }
            // The replicas of a new topic were just opened with the current configuration. A withheld replica of an
            // existing topic may have missed a change.
            let needs_config = existing.is_some() && (reconfigure || has_new_config || released.is_some());
            let replica = match released {
                Some(replica) => Some(replica),
                None => previous.and_then(|route| route.replica.clone()),
            };
            if needs_config && let Some(replica) = &replica {
                let result = replica.partition().apply_config(self.log_manager.partition_config(metadata));
                if let Err(error) = result {
                    self.env.background_errors().report("reconfigure a partition", &error);
                    self.has_stale_config = true;
                }
            }
            let mut route = Route::new(self.env.node_id(), partition.state.clone(), replica);
            if self.env.cluster().is_some_and(|cluster| cluster.fetch_from_followers) {
                route.prefer_closest_replica(image, index);
            }
            routes.push(route);
        }
        if !is_changed {
            return None;
        }
        Some(Topic::new(metadata, routes))
    }

    /// Stops withholding a replica and returns it, provided that it is open and has no pending report.
    fn release(&mut self, id: PartitionId) -> Option<Partition> {
        let replica = self.withheld.get_mut(&id)?;
        if replica.needs_report {
            return None;
        }
        let opened = replica.opened.take()?;
        self.withheld.remove(&id);
        Some(opened)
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
            self.env.background_errors().report(action, &error);
        }
    }
}
