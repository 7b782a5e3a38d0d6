//! Runs a node's background tasks for tiered storage, and implements the `Log` methods that wait for them.
//!
//! - Each tiered partition that this node leads has an *uploader*, which uploads its records and lists them in the
//!   partition's *manifest*.
//! - Any replica can have an *inspection*, which reads uploaded objects back. One runs before segments leave the disk,
//!   and after a *fault*, which is a sign that an object is missing or damaged.
//! - One task stores the *conflicts* in the metadata. A conflict is a note that an object contradicts this log.
//! - One task compares the log with the bucket at startup, and one tells when consumer groups' offsets may be listed in
//!   their manifests.

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::catalog::{self, ControllerLink};
use super::inspection::Inspection;
use super::upload::led_partition::LedPartition;
use super::upload::output_barrier::{MIN_UPLOAD_INTERVAL, RoundRunner};
use super::upload::resources::CopyResources;
use super::upload::uploader::Uploader;
use super::{attach, startup};
use crate::clock::MonotonicTime;
use crate::config::BucketAccess;
use crate::controller::client::ControllerClient;
use crate::directory::local_topics::{LocalTopics, Route, Target, Topic};
use crate::directory::replica::Replica;
use crate::directory::tier::catalog_gate::CatalogGate;
use crate::error::{Error, ErrorKind, Result, TierProblem};
use crate::node::fetch::partition_client::PartitionClient;
use crate::partition::Partition;
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::executor::{Task, race};
use crate::tiering::format::{CATALOG_KEY, PartitionPrefix, tier_prefix};
use crate::tiering::retries::StoreBackoff;
use crate::tiering::{AttachMode, AttachReport};
use crate::types::{Fault, Offset};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// The interval at which the uploaders look for new records. Appends do not wake them, and so cost nothing extra.
const POLL_INTERVAL: Duration = MIN_UPLOAD_INTERVAL;
const _: () = assert!(POLL_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// Starts and stops the uploaders as topics and leaders change. Kafka: the leader tasks of `RemoteLogManager`.
pub(crate) struct UploadManager {
    gate: Arc<CatalogGate>,
    controller: ControllerLink,
    topics: Arc<LocalTopics>,
    resources: Arc<CopyResources>,
    uploaders: Mutex<SortedMap<PartitionPrefix, RunningUploader>>,
}

struct RunningUploader {
    led: Arc<LedPartition>,
    /// `None` during a [`Pause`].
    task: Option<Task<()>>,
}

/// Stops the uploaders. When this is dropped, they start again, and read their manifests anew.
struct Pause<'a>(&'a UploadManager);

impl<'a> Pause<'a> {
    fn new(manager: &'a UploadManager) -> Self {
        for uploader in manager.uploaders.lock().values_mut() {
            uploader.task = None;
            uploader.led.set_committed(None);
        }
        Self(manager)
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.update_replicas();
        for uploader in self.0.uploaders.lock().values_mut().filter(|uploader| uploader.task.is_none()) {
            uploader.led.clear_all_failures();
            uploader.task = Some(self.0.spawn_uploader(&uploader.led));
        }
    }
}

struct RunningInspection {
    replica: Arc<Replica>,
    /// If the inspection is interrupted, it returns the offset from which the next one continues.
    task: Task<Option<Offset>>,
}

type Inspections = SortedMap<PartitionPrefix, RunningInspection>;

impl UploadManager {
    pub(crate) fn start(
        gate: &Arc<CatalogGate>,
        topics: &Arc<LocalTopics>,
        client: &Arc<ControllerClient>,
        leaders: &Arc<dyn PartitionClient>,
    ) -> Arc<Self> {
        gate.leaders.get_or_init(|| Box::new(Arc::downgrade(leaders)));
        let manager = Arc::new(Self {
            gate: Arc::clone(gate),
            controller: ControllerLink { gate: Arc::clone(gate), client: Arc::clone(client) },
            topics: Arc::clone(topics),
            resources: Arc::new(CopyResources::new(&gate.remote)),
            uploaders: Mutex::default(),
        });
        gate.remote.executor().spawn(Arc::clone(&manager).run()).detach();
        let rounds = RoundRunner {
            barrier: Arc::clone(&manager.resources.barrier),
            executor: Arc::clone(gate.remote.executor()),
            metadata: Arc::clone(&gate.metadata),
            controller: Arc::clone(client),
            topics: Arc::clone(topics),
            leaders: Arc::clone(leaders),
        };
        gate.remote.executor().spawn(rounds.run()).detach();
        gate.remote.executor().spawn(Arc::clone(&manager).save_conflicts()).detach();
        gate.remote.executor().spawn(Arc::clone(&manager).inspect_replicas()).detach();
        if gate.remote.env().has_failover() {
            manager.start_comparison();
        }
        manager
    }

    fn start_comparison(&self) {
        self.gate.remote.executor().spawn(startup::run(self.controller.clone())).detach();
    }

    /// Continues the start of a standalone log, once its partitions are open and before it accepts appends.
    pub(crate) fn start_standalone(&self) {
        catalog::start_standalone(self.controller.clone());
        self.start_comparison();
        self.update_replicas();
    }

    async fn run(self: Arc<Self>) {
        let remote = &self.gate.remote;
        let executor = remote.executor();
        loop {
            let version = self.topics.version();
            let conflicts = remote.conflicts.all();
            self.update_replicas();
            self.report_kept_tiers();
            for led in self.update_uploaders() {
                led.poll();
            }
            let topics_changed = self.topics.changed().until_true(|| self.topics.version() != version);
            let conflicts_changed = remote.conflicts.changed().until_true(|| remote.conflicts.all() != conflicts);
            executor.timeout_at(executor.now().after(POLL_INTERVAL), race(topics_changed, conflicts_changed)).await;
        }
    }

    async fn inspect_replicas(self: Arc<Self>) {
        let remote = &self.gate.remote;
        let mut inspections = Inspections::new();
        loop {
            inspections = self.update_inspections(inspections);
            remote.inspections.wait().await;
        }
    }

    async fn save_conflicts(self: Arc<Self>) {
        let remote = &self.gate.remote;
        let mut backoff = StoreBackoff::default();
        loop {
            remote.conflicts.changed().until_true(|| !remote.conflicts.unsaved_changes().is_empty()).await;
            if let Err(error) = self.controller.save_conflicts().await {
                remote.back_off("record a conflict with the bucket", /* partition */ None, &error, &mut backoff).await;
            }
        }
    }

    fn tiered_replicas(&self) -> Vec<(PartitionPrefix, Arc<Replica>)> {
        let mut replicas = Vec::new();
        for topic in self.topics.snapshot().values() {
            for replica in topic.routes.iter().filter_map(|route| route.replica.as_ref()) {
                if let Some(prefix) = owned_prefix(replica.partition()) {
                    replicas.push((prefix, Arc::clone(replica)));
                }
            }
        }
        replicas
    }

    /// Registers this node's tiered replicas for the faults that requests find, and tells each about its conflict, if
    /// any.
    fn update_replicas(&self) {
        let remote = &self.gate.remote;
        let replicas = self.tiered_replicas();
        remote.faults.set_replicas(&replicas);
        let conflicts = remote.conflicts.all();
        let is_log_in_conflict = remote.conflicts.blocking_key().is_some();
        for (prefix, replica) in &replicas {
            let partition = replica.partition();
            let key = conflicts.keys().find(|key| *key == CATALOG_KEY || PartitionPrefix::of_key(key) == Some(*prefix));
            partition.tier().set_conflict(key.map(|key| remote.bucket.location(key)));
            if let Err(error) = partition.tiered_log().check_no_conflict() {
                report_error!(
                    remote.env(),
                    &error,
                    partition = partition.name(),
                    "failed to continue {}",
                    partition.name()
                );
            }
            if is_log_in_conflict {
                partition.tiered_log().update_faults(prefix.tier, |faults| faults.add_seen(Fault::Manifest));
            }
        }
    }

    /// Reports the objects that have outlasted their topic because of a conflict.
    fn report_kept_tiers(&self) {
        let remote = &self.gate.remote;
        let image = self.gate.metadata.image();
        for prefix in remote.conflicts.foreign_keys().iter().filter_map(|key| PartitionPrefix::of_key(key)) {
            if image.topics().all(|topic| topic.tier != Some(prefix.tier)) {
                let detail = "these objects contradicted their topic, so only an operator may delete them";
                let error = remote.bucket.raise(&tier_prefix(prefix.tier), TierProblem::Diverged, detail);
                report_error!(remote.env(), &error, "failed to remove a deleted topic from the object store");
            }
        }
    }

    /// Starts the inspections that are needed, and cancels those of closed replicas.
    fn update_inspections(&self, mut previous: Inspections) -> Inspections {
        let mut inspections = Inspections::new();
        for (prefix, replica) in self.tiered_replicas() {
            let mut verified_end = Offset::ZERO;
            if let Some(running) = previous.remove(&prefix)
                && Arc::ptr_eq(&running.replica, &replica)
            {
                let Some(interrupted_at) = running.task.try_take() else {
                    // The task has not finished yet.
                    inspections.insert(prefix, running);
                    continue;
                };
                verified_end = interrupted_at.unwrap_or_default();
            }
            if Inspection::is_needed(replica.partition()) {
                let partition = replica.partition().clone();
                let inspection = Inspection { gate: Arc::clone(&self.gate), prefix, partition, verified_end };
                let task = self.gate.remote.executor().spawn(inspection.run());
                inspections.insert(prefix, RunningInspection { replica, task });
            }
        }
        inspections
    }

    /// Makes the uploaders match the topics, and returns their partitions.
    fn update_uploaders(&self) -> Vec<Arc<LedPartition>> {
        let mut uploaders = self.uploaders.lock();
        let mut previous = mem::take(&mut *uploaders);
        for topic in self.topics.snapshot().values() {
            for route in &topic.routes {
                if let Some(uploader) = self.take_or_start(&mut previous, topic, route) {
                    uploaders.insert(uploader.led.prefix, uploader);
                }
            }
        }
        for stopped in previous.values() {
            stopped.led.end();
        }
        uploaders.values().map(|uploader| Arc::clone(&uploader.led)).collect()
    }

    /// Returns the uploader of a partition, or `None` if this node should not have one.
    fn take_or_start(
        &self,
        running: &mut SortedMap<PartitionPrefix, RunningUploader>,
        topic: &Topic,
        route: &Route,
    ) -> Option<RunningUploader> {
        let Target::Local(replica) = route.target() else { return None };
        let prefix = owned_prefix(replica.partition())?;
        let epoch = route.state.leader_epoch;
        // An uploader assumes that its topic is either compacted or not, so a change starts a new one. A change occurs
        // only if a repair has lost the topic's settings, and the operator restores them.
        let is_compacted = topic.config.partition.cleanup_policy.compacts();
        if let Some(uploader) = running.get(&prefix)
            && uploader.led.epoch == epoch
            && uploader.led.is_compacted == is_compacted
            && Arc::ptr_eq(&uploader.led.replica, replica)
        {
            return running.remove(&prefix);
        }
        let remote = &self.gate.remote;
        let led = Arc::new(LedPartition::new(Arc::clone(remote), Arc::clone(replica), prefix, epoch, is_compacted));
        Some(RunningUploader { task: Some(self.spawn_uploader(&led)), led })
    }

    fn spawn_uploader(&self, led: &Arc<LedPartition>) -> Task<()> {
        let uploader = Uploader::new(Arc::clone(led), self.controller.clone(), Arc::clone(&self.resources));
        self.gate.remote.executor().spawn(uploader.run())
    }

    /// Implements [`Log::attach_store`](crate::Log::attach_store).
    pub(crate) async fn attach(&self, mode: AttachMode) -> Result<AttachReport> {
        let partitions = self.update_uploaders();
        let _pause = if mode == AttachMode::Write { Some(Pause::new(self)) } else { None };
        attach::attach(&self.controller, &partitions, mode).await
    }

    /// Returns what currently keeps this node from using the bucket. Reads the catalog, which an idle log does not.
    pub(crate) async fn problems(&self) -> Vec<Error> {
        let remote = &self.gate.remote;
        let executor = remote.executor();
        if self.gate.metadata.image().may_write_to_bucket() {
            let read = self.gate.cached_catalog(Duration::ZERO);
            let outcome = executor.timeout_at(executor.now().after(POLL_INTERVAL), read).await;
            if let Some(Err(error)) = outcome {
                return vec![error];
            }
        }
        let mut errors = Vec::new();
        errors.extend(remote.check_no_conflict().err());
        for (prefix, replica) in self.tiered_replicas() {
            let partition = replica.partition();
            let conflict = partition.tiered_log().check_no_conflict().err();
            if let Some(error) = conflict.or(partition.tier().upload_error()) {
                errors.push(error);
            } else if partition.tier().faults().confirmed().is_some() && remote.conflicts.blocking_key().is_none() {
                let location = remote.bucket.location(&prefix.to_string());
                let detail = format!("objects of {} are missing or corrupt", partition.name());
                errors.push(Error::Tier { location, problem: TierProblem::Corrupt, detail });
            }
        }
        errors
    }

    /// Implements [`Log::upload`](crate::Log::upload).
    pub(crate) async fn upload(&self, timeout: Duration) -> Result<()> {
        let started = self.gate.remote.executor().now();
        let deadline = started.after(timeout);
        // A new topic has no uploaders until the catalog lists it. The others need not wait for that.
        self.request_uploads();
        self.wait_for_catalog(deadline).await?;
        self.wait_for_tiers(deadline).await?;
        let mut requests = Vec::new();
        for led in self.request_uploads() {
            wait_for_high_watermark(&led, deadline).await?;
            let offsets = led.request_upload();
            requests.push((led, offsets));
        }
        // Wait for `__consumer_offsets` last. Its uploads wait for those of the other partitions, so if one of those is
        // stuck, only that partition's error names the cause.
        requests.sort_by_key(|(led, _)| led.stores_group_offsets());
        for (led, offsets) in requests {
            wait_for_commit(&led, &offsets, started, deadline).await?;
        }
        // A topic that could not be opened has no uploaders.
        for topic in self.gate.metadata.image().topics().filter(|topic| topic.tier.is_some()) {
            self.topics.check_available(&topic.name)?;
        }
        Ok(())
    }

    fn request_uploads(&self) -> Vec<Arc<LedPartition>> {
        let partitions = self.update_uploaders();
        for led in &partitions {
            led.request_upload();
        }
        partitions
    }

    /// Waits until the local partitions have their tier ids. Another thread applies the ids to the partitions, so the
    /// catalog can list a topic before that has happened.
    async fn wait_for_tiers(&self, deadline: MonotonicTime) -> Result<()> {
        let remote = &self.gate.remote;
        let is_applied = || self.are_tiers_applied();
        let applied = race(self.topics.changed().until_true(is_applied), self.gate.changed().until_true(is_applied));
        let result = remote.executor().timeout_at(deadline, applied).await;
        let detail = "timed out enabling remote storage in the partitions";
        result.ok_or_else(|| remote.bucket.raise(CATALOG_KEY, TierProblem::Unavailable, detail))
    }

    fn are_tiers_applied(&self) -> bool {
        let image = self.gate.metadata.image();
        for topic in self.topics.snapshot().values() {
            let Some(tier) = image.topic_by_id(topic.id).and_then(|topic| topic.tier) else { continue };
            for route in &topic.routes {
                if let Target::Local(replica) = route.target()
                    && replica.partition().tier().config().map(|tiering| tiering.id) != Some(tier)
                {
                    return false;
                }
            }
        }
        true
    }

    async fn wait_for_catalog(&self, deadline: MonotonicTime) -> Result<()> {
        let remote = &self.gate.remote;
        let mut last_error =
            remote.bucket.raise(CATALOG_KEY, TierProblem::Unavailable, "timed out updating the topics");
        let mut backoff = StoreBackoff::default();
        let wait = async {
            loop {
                let changed = self.gate.next_change();
                match self.gate.is_current().await {
                    Ok(true) => return Ok(()),
                    Ok(false) => changed.await,
                    Err(error) if error.kind() == ErrorKind::Retriable => {
                        last_error = error;
                        remote.back_off("read the catalog", /* partition */ None, &last_error, &mut backoff).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        let result = remote.executor().timeout_at(deadline, wait).await;
        result.unwrap_or(Err(last_error))
    }
}

/// Returns `None` unless the partition is tiered, and this log owns the bucket.
fn owned_prefix(partition: &Partition) -> Option<PartitionPrefix> {
    let tiering = partition.tier().config().filter(|tiering| tiering.access == BucketAccess::Owner)?;
    Some(PartitionPrefix { tier: tiering.id, partition: partition.name().partition })
}

/// Waits until a new leader's high watermark covers the records that its predecessor has acknowledged (KIP-207).
async fn wait_for_high_watermark(led: &LedPartition, deadline: MonotonicTime) -> Result<()> {
    let is_current = || led.replica.check_offsets_available().is_ok();
    let decided = led.changed.until_true(|| is_current() || led.has_ended());
    led.remote.executor().timeout_at(deadline, decided).await;
    let partition = led.partition().name().clone();
    if is_current() {
        Ok(())
    } else if led.has_ended() {
        Err(Error::NotLeader { partition })
    } else {
        let detail = format!("timed out waiting for the new leader of {partition} to commit its records");
        Err(led.remote.bucket.raise(&led.prefix.manifest_key(), TierProblem::Unavailable, detail))
    }
}

/// Waits until the manifest has reached `offsets`, or an attempt after `started` has failed in a way that needs an
/// operator. The cause of an earlier failure may have been fixed already.
async fn wait_for_commit(
    led: &LedPartition,
    offsets: &Range<Offset>,
    started: MonotonicTime,
    deadline: MonotonicTime,
) -> Result<()> {
    let has_failed = || match led.blocking_failure() {
        Some(failure) => failure.time >= started && failure.error.kind() != ErrorKind::Retriable,
        None => false,
    };
    let decided = led.changed.until_true(|| led.has_committed(offsets) || led.has_ended() || has_failed());
    led.remote.executor().timeout_at(deadline, decided).await;
    let partition = led.partition().name().clone();
    if led.has_committed(offsets) {
        Ok(())
    } else if led.has_ended() && led.replica.is_standalone() {
        // The topic was deleted, or is no longer tiered.
        Ok(())
    } else if led.has_ended() {
        Err(Error::NotLeader { partition })
    } else if let Some(failure) = led.blocking_failure() {
        Err(failure.error)
    } else {
        let mut detail = format!("timed out uploading {partition} up to offset {}", offsets.end);
        if led.stores_group_offsets() {
            detail.push_str(", which waits for the uploads and the open transactions of all tiered topics");
        }
        Err(led.remote.bucket.raise(&led.prefix.manifest_key(), TierProblem::Unavailable, detail))
    }
}
