//! Applies committed metadata to this node, like Kafka's `BrokerMetadataPublisher`.
//!
//! A [`MetadataImage`] is the cluster's metadata at one version. The publisher runs a loop, in which each round applies
//! the latest image. It first opens and deletes the replicas on disk, and then makes each replica a leader or a
//! follower. Last, it updates the routes, in which clients and coordinators look up a partition's leader and its local
//! replica.
//!
//! Nothing is applied until an image shows that this process has registered with the controller. An earlier image could
//! name the node as a leader although the node has lost data. It could also lack newer topics, whose directories would
//! then be removed.
//!
//! If a round finds replicas that are offline or have lost data, the publisher reports them to the controller. It then
//! waits for the image in which the controller has recorded those reports, and applies that image in the next round.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::MemberContext;
use super::connection::ControllerConnection;
use super::replica_loader::{Contacts, RETRY_INTERVAL, ReplicaLoader};
use crate::clock::MonotonicTime;
use crate::cluster::disk_monitor::DiskMonitor;
use crate::cluster::replica::WorkQueue;
use crate::cluster::replica_manager::SilenceDetector;
use crate::error::{CloseReason, Error, Result};
use crate::ids::{IncarnationId, NodeEpoch};
use crate::metadata::cache::MetadataCache;
use crate::metadata::feed::MetadataFeed;
use crate::metadata::state_machine::{MetadataImage, ReplicaCondition, ReplicaReport};
use crate::protocol::{FetchMetadataRequest, QuorumState, ReportReplicasRequest, ReportedReplica};
use crate::runtime::background_errors::report_error;
use crate::runtime::executor::{race, yield_now};
use crate::types::TopicId;
use crate::util::collections::SortedSet;
use crate::util::sync::{self, Mutex, Notify};

/// Applies the images of the [`MetadataFeed`], and tracks the applied version.
pub(super) struct MetadataPublisher {
    connection: Arc<ControllerConnection>,
    feed: Arc<MetadataFeed>,
    cache: Arc<MetadataCache>,
    /// The random id of this run of the node, which distinguishes its registration from earlier ones.
    incarnation_id: IncarnationId,
    /// Serializes changes to the log directory with maintenance and shutdown.
    loader: Mutex<ReplicaLoader>,
    /// Finds the followers that have stopped responding to this node.
    silence: Arc<SilenceDetector>,
    /// The replicas that were opened in the background since the latest round began. They need another round.
    opened: Arc<WorkQueue>,
    /// The version of the latest image that was applied, except for `unfinished_topics`.
    applied_version: AtomicU64,
    /// The topics of that image for which this node has yet to create some replicas.
    unfinished_topics: Mutex<SortedSet<TopicId>>,
    /// The version of the latest applied image that left no replica to report to the controller.
    ready_version: AtomicU64,
    /// The metadata version in the file `node.taffrail`, which stores this node's state across restarts.
    stored_version: AtomicU64,
    changed: Notify,
}

/// The work that remains after a round.
#[derive(Default)]
struct Remaining {
    /// The changes in the condition of replicas that the controller has yet to record.
    reports: Vec<ReplicaReport>,
    /// The delay before the same image is applied again, or `None` if that is not necessary.
    next_round_in: Option<Duration>,
}

impl MetadataPublisher {
    pub(super) fn new(
        context: &MemberContext<'_>,
        connection: Arc<ControllerConnection>,
        feed: Arc<MetadataFeed>,
        incarnation_id: IncarnationId,
        loader: ReplicaLoader,
    ) -> Self {
        Self {
            connection,
            feed,
            cache: Arc::clone(context.metadata),
            incarnation_id,
            silence: Arc::clone(loader.replicas().silence()),
            opened: Arc::clone(loader.newly_opened()),
            loader: Mutex::new(loader),
            applied_version: AtomicU64::new(0),
            unfinished_topics: Mutex::default(),
            ready_version: AtomicU64::new(0),
            stored_version: AtomicU64::new(0),
            changed: Notify::default(),
        }
    }

    pub(super) fn image(&self) -> sync::Arc<MetadataImage> {
        self.cache.image()
    }

    pub(super) fn has_applied_image(&self) -> bool {
        self.applied_version.load(Ordering::Acquire) > 0
    }

    pub(super) fn has_applied_latest_image(&self) -> bool {
        self.applied_version.load(Ordering::Acquire) >= self.feed.image().version()
    }

    /// Returns the latest applied version at which the controller knew about all failed replicas. Heartbeats carry this
    /// version, so that the controller does not let a starting node lead or join an ISR before it has those reports.
    pub(super) fn ready_version(&self) -> u64 {
        self.ready_version.load(Ordering::Acquire)
    }

    /// Returns the metadata version that this node has saved in its `node.taffrail` file, or 0 until an image has been
    /// applied.
    pub(super) fn stored_version(&self) -> u64 {
        self.stored_version.load(Ordering::Acquire)
    }

    /// Returns the notification that fires after an image has been applied.
    pub(super) const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Waits until an image that satisfies `condition` has been applied.
    pub(super) async fn wait_for(
        &self,
        deadline: MonotonicTime,
        condition: &(dyn Fn(&MetadataImage) -> bool + Sync),
    ) -> Result<()> {
        let matching_version = || {
            let image = self.image();
            if condition(&image) { Some(image.version()) } else { None }
        };
        let applied = async {
            let version = self.changed.until(matching_version).await;
            // The cache has the image before the routes are updated, so also wait until the whole image is applied.
            self.changed.until_true(|| self.applied_version.load(Ordering::Acquire) >= version).await;
        };
        let outcome = self.connection.executor().timeout_at(deadline, applied).await;
        outcome.ok_or_else(|| self.connection.explain_timeout(Error::timed_out()))
    }

    /// Asks the controller for its metadata version, and waits until that version is applied. The controller must
    /// respond by `response_deadline`, and the version must be applied by `deadline`.
    pub(super) async fn sync(&self, response_deadline: MonotonicTime, deadline: MonotonicTime) -> Result<()> {
        let version = self.connection.call(&FetchMetadataRequest::default(), response_deadline).await?.metadata_version;
        self.wait_for(deadline, &|image| image.version() >= version).await
    }

    /// Waits until this node has created its replicas of a topic in the applied image.
    pub(super) async fn wait_for_replicas(&self, topic: &str, deadline: MonotonicTime) -> Result<()> {
        let Some(id) = self.image().topic(topic).map(|topic| topic.id) else { return Ok(()) };
        let created = self.changed.until_true(|| !self.unfinished_topics.lock().contains(&id));
        self.connection.executor().timeout_at(deadline, created).await.ok_or(Error::timed_out())
    }

    /// Runs `operation` while no image is being applied.
    pub(super) fn with_loader<T>(&self, operation: impl FnOnce(&mut ReplicaLoader) -> T) -> T {
        operation(&mut self.loader.lock())
    }

    pub(super) fn close(&self, reason: CloseReason) {
        self.with_loader(|loader| loader.close(&self.cache.image(), reason));
    }

    /// Reports replicas that may have lost data. Returns a metadata version that reflects the reports.
    pub(super) async fn report(&self, node_epoch: NodeEpoch, reports: &[ReplicaReport]) -> Result<u64> {
        let encode = |&ReplicaReport { topic_id, partition, condition }| ReportedReplica {
            topic_id,
            partition,
            is_offline: condition == ReplicaCondition::Offline,
            is_corrupt: condition == ReplicaCondition::Corrupt,
            is_unwritable: condition == ReplicaCondition::Unwritable,
            is_intact: condition == ReplicaCondition::Intact,
            confirmed_epoch: match condition {
                ReplicaCondition::ConfirmsRemoval { partition_epoch } => Some(partition_epoch),
                _ => None,
            },
        };
        let request =
            ReportReplicasRequest { broker_epoch: node_epoch, replicas: reports.iter().map(encode).collect() };
        let response = self.connection.call(&request, self.connection.request_deadline()).await?;
        Ok(response.metadata_version)
    }

    /// Waits for a committed image that has the registration of this process.
    pub(super) async fn first_image(&self) -> sync::Arc<MetadataImage> {
        let image_with_registration = || {
            let image = self.feed.image();
            let is_registered = self.node_epoch(&image).is_some();
            if is_registered { Some(image) } else { None }
        };
        self.feed.changed().until(image_with_registration).await
    }

    /// Applies each new image. Call this once [`Self::first_image`] has returned.
    pub(super) async fn run(self: Arc<Self>, disk: Arc<DiskMonitor>) {
        let executor = self.connection.executor();
        // The replica reports that the controller has recorded since the previous round.
        let mut recorded = Vec::new();
        loop {
            let image = self.feed.image();
            self.connection.locator().set_nodes(&image);
            // Note what this round is based on, so that the wait after the round can detect a change.
            let voters = self.connection.locator().voters();
            let disk_condition = disk.condition();
            let silent_followers = self.silence.silent_followers();
            let version = image.version();
            let node_epoch = self.node_epoch(&image);
            let publisher = Arc::clone(&self);
            let already_recorded = std::mem::take(&mut recorded);
            let remaining = executor.run_blocking(move || publisher.apply(&image, &already_recorded)).await;

            let version_with_reports = self.try_report(node_epoch, &remaining.reports).await;
            if let Some(version_with_reports) = version_with_reports {
                self.until_committed(version_with_reports).await;
                recorded = remaining.reports;
            } else {
                // Wait for the next image. Also wake up if the voters change, to save them in `node.taffrail`.
                let wait = remaining.next_round_in.unwrap_or(Duration::MAX);
                let has_different_voters =
                    |quorum: &QuorumState| quorum.voters.iter().map(|voter| &voter.node_id).ne(&voters);
                let voters_changed = self.connection.locator().until(&has_different_voters);
                // Applying an image also tells the replicas whether the disk is slow or hangs, and which followers have
                // stopped responding. If any of that changes, the same image must be applied again.
                let disk_changed = disk.changed().until_true(|| disk.condition() != disk_condition);
                let health_changed = race(disk_changed, self.silence.until_changed(&silent_followers));
                let next_image = self.until_committed(version.saturating_add(1));
                let changed = race(race(next_image, self.opened.ready()), race(voters_changed, health_changed));
                executor.timeout_at(executor.now().after(wait), changed).await;
            }
            yield_now().await;
        }
    }

    /// Like [`Self::report`], but returns `None` if there are no reports, if this process is not registered, or if the
    /// request fails. A later round sends any remaining reports again.
    async fn try_report(&self, node_epoch: Option<NodeEpoch>, reports: &[ReplicaReport]) -> Option<u64> {
        if reports.is_empty() {
            return None;
        }
        self.report(node_epoch?, reports).await.ok()
    }

    /// Waits until the feed has an image with at least this version.
    async fn until_committed(&self, version: u64) {
        self.feed.changed().until_true(|| self.feed.image().version() >= version).await;
    }

    /// Returns the node epoch (Kafka's broker epoch) if `image` has the registration of this process.
    pub(super) fn node_epoch(&self, image: &MetadataImage) -> Option<NodeEpoch> {
        let node = image.node(self.connection.env().node_id())?;
        if node.registration.incarnation_id == self.incarnation_id { Some(node.epoch) } else { None }
    }

    /// Applies `image`. `recorded` lists the replica reports that the controller has already recorded in that image.
    fn apply(&self, image: &sync::Arc<MetadataImage>, recorded: &[ReplicaReport]) -> Remaining {
        let mut loader = self.loader.lock();
        self.opened.take_all();
        if self.connection.env().check_open().is_err() {
            return Remaining::default();
        }
        let locator = self.connection.locator();
        let contacts = Contacts { voters: locator.voters(), addresses: locator.addresses().to_stored() };
        if let Err(error) = loader.prepare_directory(image, contacts) {
            report_error!(self.connection.env(), &error, "failed to apply metadata");
            return Remaining { reports: Vec::new(), next_round_in: Some(RETRY_INTERVAL) };
        }
        loader.apply(&self.cache, image, self.node_epoch(image), recorded);
        let reports = loader.reports();
        self.unfinished_topics.lock().clone_from(loader.unfinished_topics());
        self.stored_version.store(loader.stored_version(), Ordering::Release);
        self.applied_version.store(image.version(), Ordering::Release);
        if reports.is_empty() {
            self.ready_version.store(image.version(), Ordering::Release);
        }
        self.changed.notify();
        Remaining { reports, next_round_in: loader.next_round_in() }
    }
}
