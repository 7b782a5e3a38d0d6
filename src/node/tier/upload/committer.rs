//! Commits uploaded objects and the log start offset to the manifest.
//!
//! The *manifest* is the object that lists a partition's uploaded records, and a *commit* is one write of it. The
//! committer collects the changes for the next commit in a [`Draft`]. It runs for as long as this leader's *claim*
//! lasts, that is, until another writer changes the manifest or the leader claims it again.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use super::claim::fenced;
use super::draft::Draft;
use super::led_partition::{Activity, LedPartition};
use super::objects::ClaimObjects;
use super::output_barrier::{OutputBarrier, OutputWait};
use crate::clock::MonotonicTime;
use crate::directory::tier::catalog_gate::{self, CatalogGate};
use crate::error::{Error, Result, TierProblem};
use crate::partition::Destruction;
use crate::runtime::executor::race;
use crate::tiering::ObjectVersion;
use crate::tiering::bucket::{Replacement, Stored, is_fault};
use crate::tiering::format::{Encoded, Manifest};
use crate::tiering::manifest_reader::{manifest_gone, manifest_replaced};
use crate::tiering::retries::StoreBackoff;
use crate::tiering::store::WRITE_INTERVAL;
use crate::types::Offset;
use crate::util::invariant::debug_invariant;
use crate::util::mutants;
use crate::util::sync::Mutex;

/// Every commit overwrites the same object, so commits are spaced out unless a caller is waiting for the upload.
const MIN_COMMIT_INTERVAL: Duration = WRITE_INTERVAL;

/// Writes the manifest of one partition under one claim. Its methods fail only if the claim is lost.
pub(crate) struct Committer {
    led: Arc<LedPartition>,
    gate: Arc<CatalogGate>,
    objects: Arc<Mutex<ClaimObjects>>,
    /// Holds back the commits of `__consumer_offsets` until the groups' output, the records that were produced before
    /// the offsets, is uploaded too.
    output: OutputWait,
    draft: Draft,
    version: ObjectVersion,
    next_commit: MonotonicTime,
}

impl Committer {
    pub(crate) fn new(
        led: Arc<LedPartition>,
        gate: Arc<CatalogGate>,
        objects: Arc<Mutex<ClaimObjects>>,
        barrier: &Arc<OutputBarrier>,
        claimed: Stored<Manifest>,
    ) -> Self {
        let output = OutputWait::new(barrier, &claimed.value);
        let draft = Draft::new(led.prefix, claimed.value);
        let next_commit = led.remote.executor().now().after(MIN_COMMIT_INTERVAL);
        Self { led, gate, objects, output, draft, version: claimed.version, next_commit }
    }

    /// Replaces all objects in one commit, once the copier has uploaded the offsets from `start` to `end` again.
    pub(crate) async fn replace_objects(&mut self, start: Offset, end: Offset) -> Result<()> {
        self.draft.clear(start);
        while self.draft.manifest.end < end {
            self.led.changed.until_true(|| self.has_changes()).await;
            self.update_draft().await;
        }
        if !self.led.partition().tier().permits(Destruction::Replace) {
            return Err(Error::LogChanged { offset: start });
        }
        self.commit().await
    }

    /// Keeps the manifest up to date. Returns `Ok` once it is [worth replacing](is_worth_replacing). The uploader then
    /// compares the log with the uploaded records if necessary, claims the manifest again, and only then replaces them.
    pub(crate) async fn run(&mut self) -> Result<()> {
        let mut backoff = StoreBackoff::default();
        loop {
            self.publish();
            let prepared = self.prepare_retention().await;
            if let Err(error) = &prepared {
                self.led.back_off(Activity::Expire, error, &mut backoff).await;
            } else {
                self.led.clear_failure(Activity::Expire);
                backoff = StoreBackoff::default();
                self.wait_for_work().await;
            }
            if self.has_changes() {
                let is_urgent = self.led.changed.until_true(|| self.led.is_upload_requested());
                self.led.remote.executor().timeout_at(self.next_commit, is_urgent).await;
                self.update_draft().await;
                self.commit().await?;
            }
            if is_worth_replacing(&self.led, &self.draft.manifest) {
                self.publish();
                return Ok(());
            }
        }
    }

    async fn wait_for_work(&self) {
        let poll_count = self.led.poll_count();
        let has_work = || self.has_changes() || (self.led.poll_count() != poll_count && self.has_periodic_work());
        let work = self.led.changed.until_true(has_work);
        if self.output.has_caught_up() { work.await } else { race(work, self.output.caught_up()).await }
    }

    /// Returns whether the partition needs the manifest again, or the manifest is worth replacing. The caller checks
    /// this only after the node's next poll, because these conditions can stay true, and the loop would then spin.
    fn has_periodic_work(&self) -> bool {
        let partition = self.led.partition();
        let manifest = &self.draft.manifest;
        // A partition forgets the manifest when it is reopened. `publish` must then supply it again.
        if partition.tier().manifest().is_none() {
            return true;
        }
        // A partition adopts the manifest's log start offset only as far as its high watermark. `prepare_retention`
        // must therefore try again until the high watermark has caught up.
        if partition.log_start_offset() < manifest.log_start {
            return true;
        }
        is_worth_replacing(&self.led, manifest)
    }

    fn has_changes(&self) -> bool {
        let has_expired_records = self.expired_end() > self.draft.manifest.log_start;
        let has_uploads = self.objects.lock().is_oldest_upload_finished();
        // The manifest warns that its groups' offsets may be ahead of their output. Once the output is uploaded,
        // another commit must clear the warning.
        let has_obsolete_flag = self.draft.manifest.may_be_ahead_of_output && self.output.has_caught_up();
        (has_expired_records || has_uploads || has_obsolete_flag) && self.led.is_leading()
    }

    /// Returns the offset below which objects may leave the manifest.
    fn expired_end(&self) -> Offset {
        let partition = self.led.partition();
        partition.log_start_offset().min(partition.tier().permitted_end(Destruction::Expire))
    }

    /// Tells the partition, and the callers that wait for an upload, about the committed manifest. The callers keep
    /// waiting while the manifest's group offsets may be ahead of the groups' output.
    fn publish(&self) {
        if !self.led.is_leading() {
            return;
        }
        let manifest = Arc::new(self.draft.manifest.clone());
        let offsets = manifest.log_start..manifest.end;
        self.led.partition().tiered_log().set_manifest(self.led.prefix.tier, manifest, self.draft.first_page.clone());
        self.led.set_committed(if self.draft.manifest.may_be_ahead_of_output { None } else { Some(offsets) });
        self.output.notify_commit();
    }

    /// Gives the partition what its retention needs: the manifest's log start offset, which an earlier leader may have
    /// advanced, and the first page, which lists the oldest objects.
    async fn prepare_retention(&mut self) -> Result<()> {
        let prefix = self.led.prefix;
        let log_start = self.draft.manifest.log_start;
        if self.led.partition().log_start_offset() < log_start {
            self.led.with_partition(move |local| local.retention().adopt_log_start(prefix.tier, log_start)).await?;
        }
        if let Some(entry) = self.draft.unread_first_page() {
            let page = self.led.remote.call(move |bucket| bucket.page(prefix, &entry)).await?;
            self.draft.set_first_page(Arc::new(page));
            self.publish();
        }
        Ok(())
    }

    async fn update_draft(&mut self) {
        let uploaded = self.objects.lock().take_finished_uploads();
        self.led.changed.notify();
        for object in uploaded {
            self.draft.add_object(object);
        }
        let log_start = self.expired_end();
        if self.led.is_leading() {
            self.draft.advance_log_start(log_start);
        }
        while let Some(page) = self.draft.full_page(self.led.remote.config.page_entries()) {
            let id = self.objects.lock().new_id(page.objects[0].id.start);
            let key = self.led.prefix.page_key(id);
            let bytes = page.encode(&key);
            self.led.retry_request(Activity::Commit, move |bucket| bucket.create(&key, &[bytes])).await;
            self.draft.add_page(id, page);
        }
    }

    /// Writes the draft. Nothing else happens to it until the outcome of that write is known.
    async fn commit(&mut self) -> Result<()> {
        if self.led.stores_group_offsets() && !self.draft.added.is_empty() {
            self.output.wait(&self.led).await;
        }
        self.draft.manifest.may_be_ahead_of_output = !self.output.has_caught_up();
        self.check_catalog().await?;
        mutants::inject!(
            TIER_DELETES_BEFORE_COMMIT,
            self.objects.lock().add_garbage(mem::take(&mut self.draft.garbage))
        );
        self.draft.manifest.sequence += 1;
        let manifest = Arc::new(self.draft.manifest.clone());
        debug_invariant!(manifest.covers_its_offsets(), "a manifest lists all of its offsets once: {manifest:?}");
        let led = &self.led;
        mutants::inject!(CLUSTER_TIER_UNCONDITIONAL_COMMIT, {
            let key = led.prefix.manifest_key();
            let bytes = manifest.encode(&key);
            led.retry_request(Activity::Commit, move |bucket| bucket.create(&key, &[bytes])).await;
        });
        let remote = &led.remote;
        let write = || {
            remote.replace_manifest(&remote.bucket, led.prefix, self.draft.manifest.clone(), Some(self.version.clone()))
        };
        match led.retry(Activity::Commit, write).await {
            Replacement::Written(version) => self.version = version,
            Replacement::Conflict(current) => return Err(self.explain_conflict(current)),
        }
        self.next_commit = self.led.remote.executor().now().after(MIN_COMMIT_INTERVAL);
        let added = mem::take(&mut self.draft.added);
        let garbage = mem::take(&mut self.draft.garbage);
        self.objects.lock().record_commit(manifest, &added, garbage);
        Ok(())
    }

    /// Fails if a restore could no longer find the manifest. Waits while the store does not answer.
    async fn check_catalog(&self) -> Result<()> {
        let mut backoff = StoreBackoff::default();
        loop {
            match self.gate.check_listed(self.led.prefix, catalog_gate::MAX_AGE).await {
                Err(error) if !is_fault(&error) => self.led.back_off(Activity::Commit, &error, &mut backoff).await,
                // A restored log has taken over the catalog. If it has not claimed this manifest yet, it will still
                // include the records of this commit. Otherwise, the commit fails.
                Err(Error::Tier { problem: TierProblem::Fenced, .. }) if self.only_adds_records() => return Ok(()),
                result => return result,
            }
        }
    }

    /// Returns whether the draft neither expires nor replaces any object of the committed manifest.
    fn only_adds_records(&self) -> bool {
        let committed = self.objects.lock().in_use().manifest;
        let expires_records = self.draft.manifest.log_start != committed.log_start;
        // The draft sets this flag when it drops objects without noting their keys, as `replace_objects` makes it do.
        let drops_objects = self.draft.garbage.needs_sweep;
        !expires_records && !drops_objects
    }

    fn explain_conflict(&self, current: Option<Stored<Manifest>>) -> Error {
        let bucket = &self.led.remote.bucket;
        let prefix = self.led.prefix;
        let Some(current) = current else { return manifest_gone(bucket, prefix) };
        if current.value.claim > self.draft.manifest.claim {
            return fenced(bucket, prefix, self.draft.manifest.writer, current.value.writer);
        }
        manifest_replaced(bucket, prefix)
    }
}

/// Returns whether compaction has shrunk the partition to less than half of its copy in the store.
pub(crate) fn is_worth_replacing(led: &LedPartition, manifest: &Manifest) -> bool {
    let partition = led.partition();
    // The log may also be small because it has lost records. It may replace the copy only once a comparison of the two
    // has ruled that out. A comparison that is still due is no obstacle here: `true` only makes `Committer::run`
    // return, and the uploader makes the comparison before it replaces anything.
    let may_replace = partition.tier().permits(Destruction::Replace) || partition.downloader().is_comparison_due();
    led.is_compacted && may_replace && manifest.bytes() / 2 > partition.stats().bytes
}
