//! Claims the manifest of a partition, and runs the tasks that need the claim.
//!
//! The *manifest* is the object that lists the partition's uploaded records. To *claim* it, the leader increments a
//! counter in it, which makes the next write of any earlier leader fail. Two steps precede the claim:
//!
//! 1. The *history check* makes sure that the manifest does not contradict the log. A node that has just started waits
//!    for the history checks of all partitions before it writes to the bucket.
//! 2. If the log may have offset gaps, the *comparison* downloads the uploaded records, to find any that the log has
//!    lost.

use std::sync::Arc;
use std::time::Duration;

use super::claim::Claimable;
use super::committer::{Committer, is_worth_replacing};
use super::copier::Copier;
use super::history_check::HistoryCheck;
use super::led_partition::{Activity, LedPartition};
use super::objects::ClaimObjects;
use super::resources::CopyResources;
use super::sweeper::Sweeper;
use crate::directory::tier::catalog_gate::{self, Authorization};
use crate::directory::tier::trust::conflicts::Scope;
use crate::error::{Error, ErrorKind, Result, TierProblem};
use crate::node::tier::catalog::ControllerLink;
use crate::partition::{Destruction, Partition};
use crate::tiering::bucket::{Bucket, Stored, is_fault};
use crate::tiering::format::Manifest;
use crate::tiering::manifest_reader::manifest_gone;
use crate::tiering::retries::StoreBackoff;
use crate::types::Offset;
use crate::util::sync::Mutex;
use crate::util::trace;

/// The comparison with a copy of up to this size needs little memory, and waits for no other.
const SMALL_COPY_BYTES: u64 = 8 << 20;

/// The task that exists for as long as this node leads a tiered partition in one epoch.
pub(crate) struct Uploader {
    led: Arc<LedPartition>,
    controller: ControllerLink,
    resources: Arc<CopyResources>,
    /// The end of the records that the leader found in its log. They are uploaded at once, because frequent restarts or
    /// elections could otherwise keep the upload interval from ever passing.
    inherited_end: Offset,
    /// Whether the log has matched the manifest once. After that, a manifest that is ahead of the log was written by
    /// another copy of the log, and is not a sign that this one has lost records.
    has_matched_manifest: bool,
    /// The manifest whose *copy*, the uploaded records that it lists, has been compared with the log for the next
    /// claim. A failed claim can be repeated without downloading that copy again.
    compared: Option<Arc<Manifest>>,
}

/// What a leader does with the objects that it has claimed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Plan {
    /// Keep them, and upload the records that follow.
    Extend,
    /// Upload a compacted partition again.
    Replace,
}

impl Uploader {
    pub(crate) fn new(led: Arc<LedPartition>, controller: ControllerLink, resources: Arc<CopyResources>) -> Self {
        let inherited_end = led.partition().log_end_offset();
        Self { led, controller, resources, inherited_end, has_matched_manifest: false, compared: None }
    }

    pub(crate) async fn run(mut self) {
        let _downloader = self.led.remote.executor().spawn(download_when_due(Arc::clone(&self.led)));
        let mut backoff = StoreBackoff::default();
        let fenced = loop {
            self.led.changed.until_true(|| self.led.is_leading()).await;
            let Err(error) = self.claim_and_upload().await else { continue };
            self.led.set_committed(None);
            if matches!(error, Error::Tier { problem: TierProblem::Fenced, .. }) {
                break error;
            }
            if is_fault(&error) || error.kind() == ErrorKind::Corruption {
                self.report_history_check_failed().await;
            }
            self.led.back_off(Activity::Claim, &error, &mut backoff).await;
        };
        // Another writer has claimed the manifest. Never claim it back, or two copies of a log would take turns. Keep
        // reporting the error, because a background error expires unless it is repeated.
        loop {
            self.led.back_off(Activity::Claim, &fenced, &mut backoff).await;
            if self.was_fenced_by_another_copy().await {
                self.led.remote.conflicts.add(&self.led.prefix.manifest_key(), Scope::Log);
            }
        }
    }

    /// Lets the nodes that have just started stop waiting for this partition.
    fn report_history_checked(&self) {
        if self.led.is_leading() {
            self.led.partition().tiered_log().mark_manifest_seen(self.led.prefix.tier);
            self.controller.gate.startup.progress.fire();
        }
    }

    /// Like [`Self::report_history_checked`], but first stores any conflict with the bucket in the metadata, where the
    /// waiting nodes look for it. Does nothing if the catalog is unusable or the conflict cannot be stored. The next
    /// failed claim then tries again.
    async fn report_history_check_failed(&self) {
        if !self.led.partition().tier().awaits_manifest() {
            return;
        }
        let authorization = self.controller.gate.authorize(self.led.prefix, catalog_gate::MAX_AGE).await;
        let Ok(Authorization::Granted { .. }) = authorization else { return };
        let Ok(()) = self.controller.save_conflicts().await else { return };
        self.report_history_checked();
    }

    /// Returns `true` if it is certain that neither a takeover nor an election has replaced this leader. Only another
    /// copy of the log can then have fenced it.
    async fn was_fenced_by_another_copy(&self) -> bool {
        let authorization = self.controller.gate.authorize(self.led.prefix, Duration::ZERO).await;
        let Ok(Authorization::Granted { .. }) = authorization else { return false };
        let Ok(image) = self.controller.latest_image().await else { return false };
        self.led.is_leader_in(&image)
    }

    /// Returns `Ok` if the manifest should be claimed again at once.
    async fn claim_and_upload(&mut self) -> Result<()> {
        let claimable = Claimable::read(&self.controller.gate, self.led.prefix, self.led.epoch).await?;
        self.download_before_claim(&claimable.manifest).await?;
        let plan = self.plan(&claimable).await?;
        self.has_matched_manifest = true;
        self.compared = Some(Arc::clone(&claimable.manifest));
        self.restore_earlier_producers(&claimable.manifest).await;
        self.led.remote.conflicts.remove(&self.led.prefix.manifest_key());
        let Some(claimed) = claimable.claim(&self.controller.gate).await? else { return Ok(()) };
        self.compared = None;
        self.led.clear_all_failures();
        self.upload(claimed, plan).await
    }

    /// Runs the history check and the comparison. Fails if the manifest must not be claimed.
    async fn plan(&self, claimable: &Claimable) -> Result<Plan> {
        let led = &self.led;
        let manifest = &claimable.manifest;
        let is_manifest_missing = claimable.version.is_none();
        let has_uploaded = || led.partition().tiered_offset().is_some_and(|offset| offset > Offset::ZERO);
        if is_manifest_missing && has_uploaded() {
            return Err(manifest_gone(&led.remote.bucket, led.prefix));
        }
        HistoryCheck { led, gate: &self.controller.gate, manifest }.run().await?;
        self.report_history_checked();
        self.compare_with_copy(manifest).await?;
        // Another replica may have uploaded records whose tombstones this one had removed before it was tiered.
        let may_lack_tombstones = led.is_compacted
            && !manifest.objects.is_empty()
            && manifest.end < led.partition().replication().tombstone_horizon();
        if may_lack_tombstones || is_worth_replacing(led, manifest) { Ok(Plan::Replace) } else { Ok(Plan::Extend) }
    }

    /// Downloads the records that a standalone log may have lost. Otherwise, the history check would find that the
    /// manifest is ahead of the log, and report a contradiction.
    async fn download_before_claim(&self, manifest: &Manifest) -> Result<()> {
        let partition = self.led.partition();
        let may_have_lost_end = !self.has_matched_manifest && partition.tiered_log().is_behind(manifest);
        if !self.led.replica.is_standalone() {
            return Ok(());
        }
        let has_repairable_damage = partition.dir().awaits_download();
        if !has_repairable_damage && !may_have_lost_end {
            return Ok(());
        }
        match self.led.remote.read_copy(partition, |local| local.downloader().download_missing()).await {
            // `Self::plan` runs next, and reports the contradiction in more detail.
            Err(Error::Tier { problem: TierProblem::Diverged, .. }) if !partition.dir().awaits_download() => Ok(()),
            result => result,
        }
    }

    /// Lets a standalone log recognize the retries of batches that have left its disk. A replica asks its peers.
    ///
    /// This makes one attempt, because an object that the store keeps refusing must not stop the uploads.
    async fn restore_earlier_producers(&self, manifest: &Arc<Manifest>) {
        let has_all_batches = self.led.partition().local_log_start_offset() == Offset::ZERO;
        if has_all_batches || !self.led.replica.is_standalone() {
            return;
        }
        let partition = self.led.partition().clone();
        let prefix = self.led.prefix;
        let manifest = Arc::clone(manifest);
        let restore = move |bucket: &Bucket| partition.downloader().restore_earlier_producers(bucket, prefix, manifest);
        if let Err(error) = self.led.remote.call(restore).await {
            trace::warn!(self.led.partition(), error = &error, "failed to download the producers of earlier batches");
        }
    }

    /// Returns whether the log was compared with the objects of `manifest`, and has shown no damage since.
    fn has_compared(&self, manifest: &Manifest) -> bool {
        let Some(compared) = &self.compared else { return false };
        let has_same_objects = compared.pages == manifest.pages && compared.objects == manifest.objects;
        // The partition permits a replacement only while its log is known to be complete, and it has no conflict.
        has_same_objects && self.led.partition().tier().permits(Destruction::Replace)
    }

    /// Downloads the uploaded records, to find any that the log has lost. Only a log with offset gaps needs this,
    /// because a lost record looks like a gap there. In any other log, a read reports the loss.
    async fn compare_with_copy(&self, manifest: &Arc<Manifest>) -> Result<()> {
        if !self.led.partition().tiered_log().may_have_gaps() || self.has_compared(manifest) {
            return Ok(());
        }
        let is_large = self.led.is_compacted && manifest.bytes() > SMALL_COPY_BYTES;
        let _slot = if is_large { Some(self.resources.comparison_slots.acquire().await) } else { None };
        let bucket = self.led.remote.waiting_bucket.clone();
        let prefix = self.led.prefix;
        let manifest = Arc::clone(manifest);
        let compare = move |partition: &Partition| partition.downloader().compare_with_copy(&bucket, prefix, manifest);
        self.led.remote.read_copy(self.led.partition(), compare).await
    }

    async fn upload(&self, claimed: Stored<Manifest>, plan: Plan) -> Result<()> {
        let led = &self.led;
        let executor = led.remote.executor();
        let tiered_offset = claimed.value.end;
        let objects = Arc::new(Mutex::new(ClaimObjects::new(Arc::new(claimed.value.clone()))));
        // The sweeper needs the end of the records that may have been uploaded before this claim. That can be beyond
        // `self.inherited_end`, because this leader may have made an earlier claim.
        let log_end_at_claim = led.partition().log_end_offset();
        let sweeper = Sweeper { led: Arc::clone(led), objects: Arc::clone(&objects), inherited_end: log_end_at_claim };
        let _sweeper = executor.spawn(sweeper.run());
        let start_copier = |due| {
            let copier = Copier::new(Arc::clone(led), Arc::clone(&self.resources), Arc::clone(&objects), due);
            executor.spawn(copier.run())
        };
        let mut committer = Committer::new(
            Arc::clone(led),
            Arc::clone(&self.controller.gate),
            Arc::clone(&objects),
            &self.resources.barrier,
            claimed,
        );
        if plan == Plan::Extend {
            let _copier = start_copier(tiered_offset..self.inherited_end);
            return committer.run().await;
        }

        // Suspend compaction while the log is uploaded again. Otherwise, it could remove a tombstone that has not been
        // uploaded yet, although the record that it deletes has. The new copy would then revive that record.
        let suspension = led.partition().tier().suspend_compaction();
        let start = led.partition().log_start_offset();
        let log_end = led.partition().log_end_offset();
        let _copier = start_copier(start..log_end);
        committer.replace_objects(start, tiered_offset.min(log_end)).await?;
        drop(suspension);
        committer.run().await
    }
}

/// Repairs a standalone partition from the bucket, which needs no claim. A cluster's repairer does so for its replicas.
async fn download_when_due(led: Arc<LedPartition>) {
    if !led.replica.is_standalone() {
        return;
    }
    let mut backoff = StoreBackoff::default();
    loop {
        led.changed.until_true(|| led.partition().downloader().is_download_due()).await;
        match led.remote.read_copy(led.partition(), |local| local.downloader().download_missing()).await {
            Ok(()) => backoff = StoreBackoff::default(),
            Err(error) => {
                led.remote.back_off("download lost records", Some(led.partition().name()), &error, &mut backoff).await;
            }
        }
    }
}
