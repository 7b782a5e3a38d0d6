//! Claims the manifest of a partition, and runs the tasks that need the claim.

use std::sync::Arc;
use std::time::Duration;

use super::claim::{Claimable, manifest_gone, manifest_outdated};
use super::committer::{Committer, is_worth_replacing};
use super::copier::Copier;
use super::led_partition::{Activity, LedPartition};
use super::objects::ClaimObjects;
use super::resources::CopyResources;
use super::sweeper::Sweeper;
use crate::error::{Error, ErrorKind, Result, TierProblem};
use crate::log::tier::catalog::ControllerLink;
use crate::log::tier::catalog_gate::{self, Authorization, CatalogGate};
use crate::log::tier::trust::conflicts::Scope;
use crate::partition::Partition;
use crate::tiering::bucket::{StoreBackoff, Stored, is_fault};
use crate::tiering::format::Manifest;
use crate::types::Offset;
use crate::util::sync::Mutex;

/// The comparison with a copy of up to this size needs little memory, and waits for no other.
const SMALL_COPY_BYTES: u64 = 8 << 20;

/// The task that exists for as long as this node leads a tiered partition in one epoch.
pub(crate) struct Uploader {
    led: Arc<LedPartition>,
    gate: Arc<CatalogGate>,
    controller: ControllerLink,
    resources: Arc<CopyResources>,
    /// The end of the records that the leader found in its log. They are uploaded at once, because frequent restarts or
    /// elections could otherwise keep the upload interval from ever passing.
    inherited_end: Offset,
    /// From then on, a manifest that is ahead of the log is the work of another copy, and not a sign of local loss.
    has_matched_manifest: bool,
}

/// What a leader does with the objects that it has claimed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Plan {
    Extend,
    /// Upload a compacted partition again.
    Replace,
}

impl Uploader {
    pub(crate) fn new(led: Arc<LedPartition>, controller: ControllerLink, resources: Arc<CopyResources>) -> Self {
        let inherited_end = led.partition().log_end_offset();
        Self {
            led,
            gate: Arc::clone(&controller.gate),
            controller,
            resources,
            inherited_end,
            has_matched_manifest: false,
        }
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
                self.end_failed_comparison().await;
            }
            self.led.back_off(Activity::Claim, &error, &mut backoff).await;
        };
        // Never claim again, or two copies of a log would take turns. The error stays listed while it is repeated.
        loop {
            self.led.back_off(Activity::Claim, &fenced, &mut backoff).await;
            let has_rival = self.is_rightful_writer().await;
            if has_rival {
                self.led.remote.conflicts.add(&self.led.prefix.manifest_key(), Scope::Log);
            }
        }
    }

    /// Lets the nodes that have just started stop waiting for this partition.
    fn end_comparison(&self) {
        if self.led.is_leading() {
            self.led.partition().mark_manifest_seen(self.led.prefix.tier);
            self.gate.startup.progress.fire();
        }
    }

    /// Ends the comparison once any conflict is stored, unless it was the catalog that failed. The next failed claim
    /// tries again.
    async fn end_failed_comparison(&self) {
        if !self.led.partition().awaits_manifest() {
            return;
        }
        let authorization = self.gate.authorize(self.led.prefix, catalog_gate::MAX_AGE).await;
        let Ok(Authorization::Granted { .. }) = authorization else { return };
        let Ok(()) = self.controller.save_conflicts().await else { return };
        self.end_comparison();
    }

    /// Returns `true` if it is certain that neither a takeover nor an election has replaced this leader. Only another
    /// copy of the log can then have fenced it.
    async fn is_rightful_writer(&self) -> bool {
        let authorization = self.gate.authorize(self.led.prefix, Duration::ZERO).await;
        let Ok(Authorization::Granted { .. }) = authorization else { return false };
        let Ok(image) = self.controller.latest_image().await else { return false };
        self.led.is_leader_in(&image)
    }

    /// Returns `Ok` if the manifest should be claimed again at once.
    async fn claim_and_upload(&mut self) -> Result<()> {
        let claimable = Claimable::read(&self.gate, self.led.prefix, self.led.epoch).await?;
        self.download_before_claim(&claimable.manifest).await?;
        let plan = self.plan(&claimable).await?;
        self.has_matched_manifest = true;
        self.led.remote.conflicts.remove(&self.led.prefix.manifest_key());
        let Some(claimed) = claimable.claim(&self.gate).await? else { return Ok(()) };
        self.led.clear_all_failures();
        self.upload(claimed, plan).await
    }

    /// Compares the manifest with the log. Fails if the manifest must not be claimed.
    async fn plan(&self, claimable: &Claimable) -> Result<Plan> {
        let led = &self.led;
        if claimable.version.is_none() && led.partition().tiered_offset() > Some(Offset::ZERO) {
            return Err(manifest_gone(&led.remote.bucket, led.prefix));
        }
        let manifest = &claimable.manifest;
        let tiered_offset = led.partition().tiered_offset().unwrap_or_default();
        if manifest.end < tiered_offset {
            return Err(manifest_outdated(&led.remote.bucket, led.prefix, manifest.end..tiered_offset));
        }
        let mut contradiction = self.find_contradiction(manifest).await?;
        if contradiction.is_none() {
            contradiction = self.find_foreign_records(manifest).await?;
        }
        // Any other leader has the history of its predecessors, and may merely have missed their last deletion.
        if contradiction.is_none() && led.replica.is_standalone() {
            contradiction = self.unknown_deletion(manifest);
        }
        if let Some(contradiction) = contradiction {
            self.record_conflict(manifest).await?;
            let detail = format!("the manifest contradicts the log of {}: {contradiction}", led.partition().name());
            return Err(led.remote.bucket.raise(&led.prefix.manifest_key(), TierProblem::Diverged, detail));
        }
        self.check_deleted_records(manifest).await?;
        self.end_comparison();
        self.compare_with_copy(manifest).await?;
        // Another replica may have uploaded records whose tombstones this one had removed before it was tiered.
        let may_lack_tombstones =
            led.is_compacted && !manifest.objects.is_empty() && manifest.end < led.partition().tombstone_horizon();
        if may_lack_tombstones || is_worth_replacing(led, manifest) { Ok(Plan::Replace) } else { Ok(Plan::Extend) }
    }

    /// Keeps a standalone log from taking its own loss for a contradiction.
    async fn download_before_claim(&self, manifest: &Manifest) -> Result<()> {
        let partition = self.led.partition();
        let may_have_lost_end = !self.has_matched_manifest && partition.is_behind(manifest);
        if !self.led.replica.is_standalone() || !(partition.awaits_download() || may_have_lost_end) {
            return Ok(());
        }
        match self.led.remote.read_copy(partition, Partition::download_missing).await {
            // The plan explains the contradiction.
            Err(Error::Tier { problem: TierProblem::Diverged, .. }) if !partition.awaits_download() => Ok(()),
            result => result,
        }
    }

    async fn compare_with_copy(&self, manifest: &Arc<Manifest>) -> Result<()> {
        if !self.led.partition().may_have_gaps() {
            return Ok(());
        }
        let is_large = self.led.is_compacted && manifest.bytes() > SMALL_COPY_BYTES;
        let _slot = if is_large { Some(self.resources.comparison_slots.acquire().await) } else { None };
        let bucket = self.led.remote.bucket.clone();
        let prefix = self.led.prefix;
        let manifest = Arc::clone(manifest);
        let compare = move |partition: &Partition| partition.compare_with_copy(&bucket, prefix, manifest);
        self.led.remote.read_copy(self.led.partition(), compare).await
    }

    async fn find_contradiction(&self, manifest: &Arc<Manifest>) -> Result<Option<String>> {
        let compared = Arc::clone(manifest);
        match self.led.with_partition(move |partition| partition.contradiction_with(&compared)).await {
            // A standalone log may be unable to repair the batch, which need not hold back later ones.
            Err(Error::Corrupt { .. }) if self.led.replica.is_standalone() => {
                self.check_last_writer(manifest).await?;
                Ok(None)
            }
            result => result,
        }
    }

    /// Detects records that no predecessor can have uploaded, even if either side has deleted them since.
    async fn find_foreign_records(&self, manifest: &Arc<Manifest>) -> Result<Option<String>> {
        let partition = self.led.partition();
        let is_known = Some(manifest.end) <= partition.tiered_offset();
        let was_compared = !manifest.objects.is_empty() && manifest.end > partition.local_log_start_offset();
        if is_known || was_compared {
            return Ok(None);
        }
        let is_own = self.has_written(manifest).await?;
        let is_beyond_log = !is_own && manifest.end > partition.inherited_end();
        let was_foreign = self.led.remote.conflicts.foreign_keys().contains(&self.led.prefix.manifest_key());
        if is_beyond_log || was_foreign {
            return Ok(Some(format!(
                "another copy of this log has uploaded the records before offset {}",
                manifest.end
            )));
        }
        Ok(None)
    }

    async fn record_conflict(&self, manifest: &Arc<Manifest>) -> Result<()> {
        let is_own = self.has_written(manifest).await?;
        let scope = if is_own {
            Scope::Files
        } else if self.relies_on_one_replica() {
            Scope::Partition
        } else {
            Scope::Log
        };
        // A replica that has resigned may have changed its log during the comparison.
        if self.led.is_leading() {
            self.led.remote.conflicts.add(&self.led.prefix.manifest_key(), scope);
        }
        Ok(())
    }

    /// Returns `true` if one old disk in an otherwise current cluster can make the leader lack committed records.
    fn relies_on_one_replica(&self) -> bool {
        let image = self.gate.metadata.image();
        let topic = image.topic(&self.led.partition().name().topic);
        image.is_cluster() && topic.is_none_or(|topic| topic.min_insync_replicas() == 1)
    }

    /// Returns `true` if this directory is known to have written the manifest. Only a standalone log records that.
    async fn has_written(&self, manifest: &Arc<Manifest>) -> Result<bool> {
        let Some(sequences) = self.led.remote.sequences.clone() else { return Ok(false) };
        let prefix = self.led.prefix;
        let recorded = self.led.remote.call(move |_| sequences.get(prefix)).await?;
        Ok(recorded >= Some(manifest.sequence))
    }

    /// Fails if the log has deleted the records that it should compare with a manifest from another copy of the log.
    async fn check_deleted_records(&self, manifest: &Arc<Manifest>) -> Result<()> {
        let partition = self.led.partition();
        let is_known = Some(manifest.end) <= partition.tiered_offset();
        let was_compared = manifest.end > partition.local_log_start_offset();
        if is_known || was_compared {
            return Ok(());
        }
        self.check_last_writer(manifest).await
    }

    /// Fails if another copy of a standalone log has written the manifest.
    async fn check_last_writer(&self, manifest: &Arc<Manifest>) -> Result<()> {
        let Some(sequences) = self.led.remote.sequences.clone() else { return Ok(()) };
        let prefix = self.led.prefix;
        let manifest = Arc::clone(manifest);
        let result = self.led.remote.call(move |bucket| sequences.check(bucket, prefix, &manifest)).await;
        if result.as_ref().is_err_and(is_fault) {
            self.led.remote.conflicts.add(&prefix.manifest_key(), Scope::Log);
        }
        result
    }

    /// Detects a manifest that would make the log delete records which it has never uploaded. Without objects, nothing
    /// shows that the deleted records were the same ones.
    fn unknown_deletion(&self, manifest: &Manifest) -> Option<String> {
        let partition = self.led.partition();
        let known_end = partition.local_log_start_offset().max(partition.tiered_offset()?);
        if !manifest.objects.is_empty() || manifest.end <= known_end {
            return None;
        }
        Some(format!("the records below offset {} were deleted, but not by this log", manifest.end))
    }

    async fn upload(&self, claimed: Stored<Manifest>, plan: Plan) -> Result<()> {
        let led = &self.led;
        let executor = led.remote.executor();
        let tiered_offset = claimed.value.end;
        let objects = Arc::new(Mutex::new(ClaimObjects::new(Arc::new(claimed.value.clone()))));
        let sweeper = Sweeper { led: Arc::clone(led), objects: Arc::clone(&objects) };
        let _sweeper = executor.spawn(sweeper.run());
        let start_copier = |due| {
            let copier = Copier::new(Arc::clone(led), Arc::clone(&self.resources), Arc::clone(&objects), due);
            executor.spawn(copier.run())
        };
        let mut committer = Committer::new(
            Arc::clone(led),
            Arc::clone(&self.gate),
            Arc::clone(&objects),
            &self.resources.barrier,
            claimed,
        );
        if plan == Plan::Extend {
            let _copier = start_copier(tiered_offset..self.inherited_end);
            return committer.run().await;
        }

        // Compaction could remove a tombstone after the record that it deletes has been uploaded.
        let suspension = led.partition().suspend_compaction();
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
        led.changed.until_true(|| led.partition().is_download_due()).await;
        match led.remote.read_copy(led.partition(), Partition::download_missing).await {
            Ok(()) => backoff = StoreBackoff::default(),
            Err(error) => led.remote.back_off("download lost records", &error, &mut backoff).await,
        }
    }
}
