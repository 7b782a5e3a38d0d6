//! Makes a read replica follow the log that owns the bucket. It polls the *catalog*, which lists the topics, and each
//! partition's *manifest*, which lists the uploaded records.
//!
//! A followed partition stores no records. It is an empty log at the end of its manifest, so all reads go to the store,
//! where the outcome of every transaction is already recorded.
//!
//! A *rehearsed restore* is a restored log that leaves the bucket to its owner. It follows only the log start offsets,
//! because the owner deletes the objects below them.

use std::sync::Arc;
use std::time::Duration;

use super::{check_topics, is_followed};
use crate::clock::MonotonicTime;
use crate::config::BucketAccess;
use crate::controller::client::{ControllerClient, ControllerMode};
use crate::directory::log_manager::LogManager;
use crate::directory::tier::remote::Remote;
use crate::error::{Result, TierProblem};
use crate::group::coordinator::GroupCoordinator;
use crate::metadata::cache::MetadataCache;
use crate::metadata::state_machine::{BucketIdentity, Command};
use crate::partition::Partition;
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::executor::{BoxFuture, join_all};
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{CATALOG_KEY, Catalog, Manifest, PartitionPrefix};
use crate::types::{Offset, TierId};
use crate::util::collections::SortedMap;

const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(30);
const _: () = assert!(MIN_POLL_INTERVAL.as_millis() <= MAX_POLL_INTERVAL.as_millis(), "`clamp` would panic");
/// The longest interval after a failure. It keeps the error among the background errors while its cause lasts.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(RETRY_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// The time at which the manifests of each tier are read next.
type Schedule = SortedMap<TierId, MonotonicTime>;

/// The task of a log that does not own its bucket. It writes to the disk only on the threads for requests, to keep the
/// timers running.
pub(crate) struct BucketFollower {
    remote: Arc<Remote>,
    identity: BucketIdentity,
    metadata: Arc<MetadataCache>,
    log_manager: Arc<LogManager>,
    controller: Arc<ControllerClient>,
    groups: Arc<GroupCoordinator>,
}

impl BucketFollower {
    /// Starts the task if the log is a read replica or a rehearsed restore.
    pub(crate) fn start(
        metadata: &Arc<MetadataCache>,
        log_manager: &Arc<LogManager>,
        controller: &Arc<ControllerClient>,
        groups: &Arc<GroupCoordinator>,
    ) {
        let Some(tier) = log_manager.tier() else { return };
        let gate = tier.gate();
        let Some(identity) = metadata.image().bucket() else { return };
        if identity.access == BucketAccess::Owner {
            return;
        }
        let follower = Arc::new(Self {
            remote: Arc::clone(&gate.remote),
            identity,
            metadata: Arc::clone(metadata),
            log_manager: Arc::clone(log_manager),
            controller: Arc::clone(controller),
            groups: Arc::clone(groups),
        });
        gate.remote.executor().spawn_detached(Box::pin(follower.run()));
    }

    async fn run(self: Arc<Self>) {
        let executor = self.remote.executor();
        let mut schedule = Schedule::new();
        loop {
            let mut interval = MAX_POLL_INTERVAL;
            if let Err(error) = self.follow_catalog().await {
                report_error!(self.remote.env(), &error, "failed to follow the topics in the object store");
                interval = RETRY_INTERVAL;
            }
            schedule = self.follow_manifests(&schedule).await;
            let mut next_poll = executor.now().after(interval);
            for due in schedule.values() {
                next_poll = next_poll.min(*due);
            }
            executor.sleep_until(next_poll).await;
        }
    }

    async fn follow_catalog(self: &Arc<Self>) -> Result<()> {
        let identity = self.identity;
        if identity.access == BucketAccess::Rehearsal {
            return Ok(());
        }
        let catalog = self.remote.call(move |bucket| read_catalog(bucket, identity)).await?;
        let follower = Arc::clone(self);
        self.remote.call(move |_| follower.apply_catalog(&catalog)).await
    }

    /// Deletes, creates and changes topics. Maintenance retries and reports the partitions that cannot be updated.
    fn apply_catalog(&self, catalog: &Catalog) -> Result<()> {
        let ControllerMode::Standalone(controller) = self.controller.mode() else { return Ok(()) };
        let mut admin = controller.lock()?;
        let mut followed = SortedMap::new();
        for topic in catalog.topics.iter().filter(|topic| is_followed(topic)) {
            followed.insert(topic.id, topic);
        }
        let image = self.metadata.image();
        for topic in image.topics() {
            if topic.tier.is_some() && !followed.contains_key(&topic.id) {
                let (reply, _) = admin.execute(Command::UnfollowTopic { id: topic.id });
                reply?;
            }
        }
        for &topic in followed.values() {
            // Committed offsets under this name belong to an earlier topic.
            if image.topic_by_id(topic.id).is_none() {
                self.groups.delete_offsets_for_topic(&topic.name)?;
            }
            let (reply, _) = admin.execute(Command::RestoreTopic(Box::new(topic.clone())));
            reply?;
        }
        Ok(())
    }

    /// Follows the manifests that are due, and returns the next schedule.
    async fn follow_manifests(&self, schedule: &Schedule) -> Schedule {
        let now = self.remote.executor().now();
        let topics = self.log_manager.topics().snapshot();
        let mut next = Schedule::new();
        let mut polled = Vec::new();
        let mut polls: Vec<BoxFuture<'_, Result<()>>> = Vec::new();
        for topic in topics.values() {
            let Some(tier) = topic.tier else { continue };
            if let Some(&due) = schedule.get(&tier.id)
                && due > now
            {
                next.insert(tier.id, due);
                continue;
            }
            let interval = tier.settings.upload_interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            next.insert(tier.id, now.after(interval));
            for partition in topic.local_partitions() {
                polled.push((tier.id, partition.name()));
                let prefix = PartitionPrefix { tier: tier.id, partition: partition.name().partition };
                if tier.access == BucketAccess::Rehearsal {
                    polls.push(Box::pin(self.follow_log_start(prefix, partition.clone())));
                } else {
                    polls.push(Box::pin(self.follow_manifest(prefix, partition.clone())));
                }
            }
        }
        let results = join_all(polls).await;
        for ((tier, name), result) in polled.iter().zip(results) {
            let Err(error) = result else { continue };
            report_error!(
                self.remote.env(),
                &error,
                partition = *name,
                "failed to follow a partition in the object store"
            );
            if let Some(due) = next.get_mut(tier) {
                *due = now.after(RETRY_INTERVAL).min(*due);
            }
        }
        next
    }

    async fn follow_manifest(&self, prefix: PartitionPrefix, partition: Partition) -> Result<()> {
        let manifest = self.read_manifest(prefix, &partition).await?;
        self.remote.call(move |bucket| apply_manifest(bucket, prefix, &partition, manifest)).await
    }

    /// Advances the log start offset of a rehearsed restore past the objects that the bucket's owner has deleted.
    async fn follow_log_start(&self, prefix: PartitionPrefix, partition: Partition) -> Result<()> {
        let local_start = partition.local_log_start_offset();
        if partition.log_start_offset() == local_start {
            return Ok(());
        }
        let manifest = self.read_manifest(prefix, &partition).await?;
        // Stop at the records on the disk. They are the rehearsal's own, so the owner's retention does not apply.
        let log_start = manifest.log_start.min(local_start);
        self.remote.call(move |_| partition.retention().adopt_log_start(prefix.tier, log_start)).await
    }

    /// Returns an empty manifest if the owner has yet to create it.
    async fn read_manifest(&self, prefix: PartitionPrefix, partition: &Partition) -> Result<Manifest> {
        let stored = self.remote.call(move |bucket| bucket.manifest(prefix)).await?;
        match stored {
            Some(stored) => Ok(stored.value),
            None if has_seen_no_uploads(partition) => Ok(Manifest::default()),
            None => Err(self.remote.bucket.raise(&prefix.manifest_key(), TierProblem::Missing, "the manifest is gone")),
        }
    }
}

/// Returns whether the partition has a tier, but knows of no uploaded record in it.
fn has_seen_no_uploads(partition: &Partition) -> bool {
    partition.tiered_offset() == Some(Offset::ZERO)
}

fn apply_manifest(bucket: &Bucket, prefix: PartitionPrefix, partition: &Partition, manifest: Manifest) -> Result<()> {
    if partition.poison_cause().is_some() {
        // No caller has seen the failure, and there are no local records to lose.
        partition.reopen()?;
    }
    if manifest.end < partition.log_end_offset() {
        if has_seen_no_uploads(partition) {
            // The topic has a new tier, whose uploads have yet to reach the end of the old one.
            return Ok(());
        }
        // Only the copy of a compacted partition can become shorter, after an unclean election.
        if !partition.config().cleanup_policy.compacts() {
            let detail = "the manifest lacks records that it had before";
            return Err(bucket.raise(&prefix.manifest_key(), TierProblem::Diverged, detail));
        }
    }
    partition.restore().follow_manifest(prefix, &Arc::new(manifest))
}

/// Reads the catalog of the log `identity`, or of one that has taken over from it.
fn read_catalog(bucket: &Bucket, identity: BucketIdentity) -> Result<Catalog> {
    let Some(stored) = bucket.catalog()? else {
        return Err(bucket.raise(CATALOG_KEY, TierProblem::Missing, "the object does not exist"));
    };
    let catalog = stored.value;
    if catalog.log_id != identity.log_id {
        return Err(bucket.raise(CATALOG_KEY, TierProblem::OtherLog, "this read replica follows another log"));
    }
    if catalog.owner_epoch < identity.owner_epoch {
        return Err(bucket.raise(CATALOG_KEY, TierProblem::Diverged, "the object is older than this read replica"));
    }
    check_topics(bucket, &catalog)?;
    Ok(catalog)
}
