//! Deletes the objects of a partition that its manifest does not list.
//!
//! The *manifest* lists the objects that are in use, and a *sweep* lists the bucket to find all others. An unlisted
//! object can be the last intact copy of its records, so the sweeper waits in two cases:
//!
//! - The object may have *inherited* records, which were in the log when this leader became the manifest's writer, and
//!   which the manifest does not list yet. Their only other copy is on the disk, which may be damaged.
//! - The bucket has a *fault*, such as a missing or corrupt listed object, or a *conflict*, which means that it
//!   contradicts the log.
//!
//! Suppose that a new leader's log ends at offset 200, that the manifest ends at 100, and that the previous leader has
//! left an unlisted object with the offsets 100..150. That object stays until the manifest has reached 200.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::led_partition::{Activity, LedPartition};
use super::objects::ClaimObjects;
use crate::error::Result;
use crate::partition::Destruction;
use crate::tiering::bucket::{Bucket, is_fault, unless_damaged};
use crate::tiering::format::{Manifest, ObjectId, Page, PartitionPrefix};
use crate::tiering::manifest_reader::{ManifestReader, manifest_gone, manifest_replaced};
use crate::types::{Offset, Timestamp};
use crate::util::sync::Mutex;

/// A write can take effect long after its writer has given up, so one sweep by each new leader is not enough.
const SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Deletes expired objects as soon as their removal is committed, and lists the partition daily to find any others.
pub(crate) struct Sweeper {
    pub(crate) led: Arc<LedPartition>,
    pub(crate) objects: Arc<Mutex<ClaimObjects>>,
    /// The end of the inherited records. An earlier writer of the manifest may have uploaded them without listing them.
    pub(crate) inherited_end: Offset,
}

/// An object that the manifest does not list.
struct Unlisted {
    key: String,
    /// Includes the offsets of all its records. `None` for an object that was found to be damaged, and for a *page*,
    /// which holds an older part of the manifest's list.
    offsets: Option<Range<Offset>>,
}

/// The page that was read last. Keys are listed in the order of their offsets, so each page is read about once.
type CachedPage = Option<(ObjectId, Page)>;

impl Sweeper {
    pub(crate) async fn run(self) {
        let executor = self.led.remote.executor();
        let mut next_sweep = executor.now().after(SWEEP_INTERVAL);
        // The unlisted objects that stay until the manifest lists all inherited records.
        let mut kept = Vec::new();
        loop {
            let can_delete_kept = || !kept.is_empty() && self.first_unverified_offset().is_none();
            let has_garbage = self.led.changed.until_true(|| can_delete_kept() || self.objects.lock().has_garbage());
            executor.timeout_at(next_sweep, has_garbage).await;
            let garbage = self.objects.lock().take_garbage();
            self.delete(garbage.keys).await;
            if garbage.needs_sweep || executor.now() >= next_sweep {
                // The interval starts with the listing, because a sweep may then wait for a long time.
                next_sweep = executor.now().after(SWEEP_INTERVAL);
                kept = self.sweep().await;
            } else if can_delete_kept() {
                self.delete_unlisted(std::mem::take(&mut kept)).await;
            }
        }
    }

    async fn delete(&self, keys: Vec<String>) {
        if !keys.is_empty() {
            self.led.retry_request(Activity::Sweep, move |bucket| bucket.delete(&keys)).await;
        }
    }

    /// Returns the offset from which an unlisted object may be the last intact copy, or `None` once an upload has shown
    /// that all inherited records are intact on the disk.
    fn first_unverified_offset(&self) -> Option<Offset> {
        let tiered_offset = self.objects.lock().in_use().manifest.end;
        let inherited_end = self.inherited_end.min(self.led.partition().log_end_offset());
        if tiered_offset < inherited_end { Some(tiered_offset) } else { None }
    }

    /// Returns the id in `key`, if that is the key of a data object.
    fn data_id(&self, key: &str) -> Option<ObjectId> {
        let prefix = self.led.prefix;
        prefix.parse_key(key).filter(|id| key == prefix.data_key(*id))
    }

    /// Returns whether `object` may have inherited records that are not committed yet.
    fn may_have_uncommitted_records(&self, object: &Unlisted) -> bool {
        let Some(unverified) = self.first_unverified_offset() else { return false };
        let is_data_object = self.data_id(&object.key).is_some();
        match &object.offsets {
            Some(offsets) => is_data_object && offsets.end > unverified,
            // The offsets of a damaged data object are unknown, so it may have any. A page has no records.
            None => is_data_object,
        }
    }

    /// Returns the [`Unlisted::offsets`] of the object at `key`.
    async fn find_offsets(&self, key: &str, stored: &[ObjectId]) -> Option<Range<Offset>> {
        let prefix = self.led.prefix;
        let id = self.data_id(key)?;
        // A key has only the first offset of its object. The writer's next object starts where this one ends, unless
        // the writer went back after a failed upload. In that case, or if there is no next object, download this one.
        let is_next = |next: &&ObjectId| next.claim == id.claim && next.number.checked_sub(1) == Some(id.number);
        if let Some(next) = stored.iter().find(is_next)
            && id.start < next.start
        {
            return Some(id.start..next.start);
        }
        // Damage to an unlisted object is no fault of the bucket.
        let scan = move |bucket: &Bucket| unless_damaged(|| bucket.unobserved().scan_object(prefix, id, Timestamp(0)));
        let scanned = self.led.retry_request(Activity::Sweep, scan).await?;
        Some(id.start..scanned.entry.end)
    }

    /// Deletes `objects` once the bucket has neither a fault nor a conflict, and the listed objects at the same offsets
    /// are intact. Retention continues while this waits for a repair.
    async fn delete_unlisted(&self, objects: Vec<Unlisted>) {
        while !self.verify_listed_copies(&objects).await {
            let count = self.led.poll_count();
            self.led.changed.until_true(|| self.led.poll_count() != count).await;
            let expired = self.objects.lock().take_expired_keys();
            self.delete(expired).await;
        }
        self.delete(objects.into_iter().map(|object| object.key).collect()).await;
    }

    /// Downloads the listed records at the offsets of `objects`, and then the manifest. Returns `false` if the bucket
    /// has a fault or a conflict.
    async fn verify_listed_copies(&self, objects: &[Unlisted]) -> bool {
        // The partition forbids a sweep while it knows of a fault or a conflict.
        let is_permitted = || self.led.partition().tier().permits(Destruction::Sweep);
        for mut offsets in merge_offsets(objects) {
            while !offsets.is_empty() {
                if !is_permitted() {
                    return false;
                }
                let verified = self.led.retry(Activity::Sweep, || self.verify_first_objects(offsets.clone())).await;
                let Some(end) = verified else { return false };
                offsets.start = end;
            }
        }
        if !is_permitted() {
            return false;
        }
        if objects.is_empty() {
            return true;
        }
        let has_own_manifest = self.verify_manifest().await;
        // That request can take long, and a reader may have found a fault meanwhile.
        has_own_manifest && is_permitted()
    }

    /// Returns `false` if the bucket has lost the committed manifest. An earlier version in its place may list the
    /// objects that this one does not, and no commit would notice that while the partition is idle.
    async fn verify_manifest(&self) -> bool {
        let prefix = self.led.prefix;
        let committed = self.objects.lock().in_use().manifest;
        let verify = move |bucket: &Bucket| match check_not_rolled_back(bucket, prefix, &committed) {
            // The bucket has reported the fault to the partition.
            Err(error) if is_fault(&error) => Ok(false),
            result => result.map(|()| true),
        };
        self.led.retry_request(Activity::Sweep, verify).await
    }

    /// Verifies the first listed objects in `offsets`. Returns the offset to continue from, or `None` after a fault.
    async fn verify_first_objects(&self, offsets: Range<Offset>) -> Result<Option<Offset>> {
        let manifest = self.objects.lock().in_use().manifest;
        let listed = offsets.start.max(manifest.log_start)..offsets.end.min(manifest.end);
        if listed.is_empty() {
            return Ok(Some(offsets.end));
        }
        match self.led.remote.verifier.verify_first_objects(self.led.prefix, &manifest, listed).await {
            // The bucket has reported the fault to the partition.
            Err(error) if is_fault(&error) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Looks for missing objects whose records are still on the disk.
    async fn look_for_missing_objects(&self) {
        let prefix = self.led.prefix;
        let manifest = self.objects.lock().in_use().manifest;
        let offsets = self.led.partition().local_log_start_offset()..manifest.end;
        let bucket = self.led.remote.retrying_bucket.clone();
        let check = move |_: &Bucket| {
            let mut reader = ManifestReader::new(bucket, prefix, manifest);
            match reader.check_objects_exist(offsets) {
                // The bucket has reported the fault to the partition, so there is nothing to retry.
                Err(error) if is_fault(&error) => Ok(()),
                result => result,
            }
        };
        self.led.retry_request(Activity::Sweep, check).await;
    }

    /// Deletes the unlisted objects. Returns those that stay until the inherited records are committed.
    async fn sweep(&self) -> Vec<Unlisted> {
        self.look_for_missing_objects().await;
        let mut kept = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let prefix = self.led.prefix.to_string();
            let keys =
                self.led.retry_request(Activity::Sweep, move |bucket| bucket.list(&prefix, after.as_deref())).await;
            let Some(last) = keys.last() else { return kept };
            after = Some(last.clone());
            // Each attempt uses the latest manifest, because retention may have deleted a page of an earlier one.
            let unused = self.led.retry(Activity::Sweep, || self.select_unused(&keys)).await;
            let stored: Vec<_> = keys.iter().filter_map(|key| self.led.prefix.parse_key(key)).collect();
            let mut deletable = Vec::new();
            for key in unused {
                let offsets = self.find_offsets(&key, &stored).await;
                let object = Unlisted { key, offsets };
                if self.may_have_uncommitted_records(&object) {
                    kept.push(object);
                } else {
                    deletable.push(object);
                }
            }
            self.delete_unlisted(deletable).await;
        }
    }

    async fn select_unused(&self, keys: &[String]) -> Result<Vec<String>> {
        let in_use = self.objects.lock().in_use();
        let mut page = None;
        let mut unused = Vec::new();
        for key in keys {
            let Some(id) = self.led.prefix.parse_key(key) else { continue };
            if in_use.may_be_listed_later(id) || in_use.is_abandoned(key) {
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

/// Fails unless the bucket has the `committed` manifest or a later version.
fn check_not_rolled_back(bucket: &Bucket, prefix: PartitionPrefix, committed: &Manifest) -> Result<()> {
    let Some(stored) = bucket.manifest(prefix)? else { return Err(manifest_gone(bucket, prefix)) };
    if (stored.value.claim, stored.value.sequence) < (committed.claim, committed.sequence) {
        return Err(manifest_replaced(bucket, prefix));
    }
    Ok(())
}

/// Returns the offsets of `objects` in as few ranges as possible. The objects must be in the order of their keys.
fn merge_offsets(objects: &[Unlisted]) -> Vec<Range<Offset>> {
    let mut merged: Vec<Range<Offset>> = Vec::new();
    for offsets in objects.iter().filter_map(|object| object.offsets.clone()) {
        match merged.last_mut() {
            Some(last) if offsets.start <= last.end => last.end = last.end.max(offsets.end),
            _ => merged.push(offsets),
        }
    }
    merged
}
