//! Deletes the objects of a partition that its manifest does not list.

use std::sync::Arc;
use std::time::Duration;

use super::led_partition::{Activity, LedPartition};
use super::objects::ClaimObjects;
use crate::error::Result;
use crate::partition::Destruction;
use crate::tiering::bucket::{Bucket, is_fault};
use crate::tiering::format::{Manifest, ObjectId, Page};
use crate::tiering::manifest_reader::ManifestReader;
use crate::util::sync::Mutex;

/// A write can take effect long after its writer has given up, so a sweep after each claim is not enough.
const SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Deletes expired objects as soon as their removal is committed, and lists the partition daily to find any others.
pub(crate) struct Sweeper {
    pub(crate) led: Arc<LedPartition>,
    pub(crate) objects: Arc<Mutex<ClaimObjects>>,
}

/// The page that was read last. Keys are listed in the order of their offsets, so each page is read about once.
type CachedPage = Option<(ObjectId, Page)>;

impl Sweeper {
    pub(crate) async fn run(self) {
        let executor = self.led.remote.executor();
        let mut next_sweep = executor.now().after(SWEEP_INTERVAL);
        loop {
            let has_garbage = self.led.changed.until_true(|| self.objects.lock().has_garbage());
            executor.timeout_at(next_sweep, has_garbage).await;
            let garbage = self.objects.lock().take_garbage();
            self.delete(garbage.keys).await;
            if garbage.needs_sweep || executor.now() >= next_sweep {
                // The interval starts with the listing, because a sweep may then wait for a long time.
                next_sweep = executor.now().after(SWEEP_INTERVAL);
                self.sweep().await;
            }
        }
    }

    async fn delete(&self, keys: Vec<String>) {
        if !keys.is_empty() {
            self.led.retry_request(Activity::Sweep, move |bucket| bucket.delete(&keys)).await;
        }
    }

    /// Waits until the unlisted objects may be deleted. Retention continues meanwhile.
    async fn wait_until_permitted(&self) {
        while !self.led.partition().tier().permits(Destruction::Sweep) {
            let count = self.led.poll_count();
            self.led.changed.until_true(|| self.led.poll_count() != count).await;
            let expired = self.objects.lock().take_expired_keys();
            self.delete(expired).await;
        }
    }

    /// Looks for missing objects whose records are still on the disk.
    async fn look_for_missing_objects(&self) {
        let prefix = self.led.prefix;
        let manifest = self.objects.lock().in_use().manifest;
        let offsets = self.led.partition().local_log_start_offset()..manifest.end;
        let check = move |bucket: &Bucket| {
            let mut reader = ManifestReader::new(bucket.clone(), prefix, manifest);
            match reader.check_objects_exist(offsets) {
                // The bucket has reported the fault to the partition, so there is nothing to retry.
                Err(error) if is_fault(&error) => Ok(()),
                result => result,
            }
        };
        self.led.retry_request(Activity::Sweep, check).await;
    }

    async fn sweep(&self) {
        self.look_for_missing_objects().await;
        let mut after: Option<String> = None;
        loop {
            let prefix = self.led.prefix.to_string();
            let keys =
                self.led.retry_request(Activity::Sweep, move |bucket| bucket.list(&prefix, after.as_deref())).await;
            let Some(last) = keys.last() else { return };
            after = Some(last.clone());
            // Each attempt uses the latest manifest, because retention may have deleted a page of an earlier one.
            let unused = self.led.retry(Activity::Sweep, || self.select_unused(&keys)).await;
            self.wait_until_permitted().await;
            self.delete(unused).await;
        }
    }

    async fn select_unused(&self, keys: &[String]) -> Result<Vec<String>> {
        let in_use = self.objects.lock().in_use();
        let mut page = None;
        let mut unused = Vec::new();
        for key in keys {
            let Some(id) = self.led.prefix.parse_key(key) else { continue };
            if in_use.may_be_listed_later(id) {
                continue;
            }
            let is_listed = self.is_listed(&in_use.manifest, id, &mut page).await?;
            if !is_listed {
                unused.push(key.clone());
            }
        }
        Ok(unused)
    }

    async fn is_listed(&self, manifest: &Manifest, id: ObjectId, cached: &mut CachedPage) -> Result<bool> {
        let index = manifest.pages.partition_point(|page| page.end <= id.start);
        let Some(&entry) = manifest.pages.get(index) else {
            return Ok(manifest.objects.binary_search_by_key(&id, |object| object.id).is_ok());
        };
        if id == entry.id {
            return Ok(true);
        }
        let prefix = self.led.prefix;
        let page = match cached.take() {
            Some((cached_id, page)) if cached_id == entry.id => page,
            _ => self.led.remote.call(move |bucket| bucket.page(prefix, &entry)).await?,
        };
        let is_listed = page.listed(manifest.log_start).binary_search_by_key(&id, |object| object.id).is_ok();
        *cached = Some((entry.id, page));
        Ok(is_listed)
    }
}
