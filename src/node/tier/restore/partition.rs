//! Restores one partition from its current manifest, and finds its missing and corrupt objects.
//!
//! The *manifest* lists the partition's uploaded data objects, and keeps its older entries in separate *pages*. A
//! compacted partition is downloaded in full, except by a read replica. Any other partition starts as an empty log at
//! the manifest's end, and needs only the last object, which has the producer state.

use std::ops::Range;
use std::sync::Arc;

use super::source::{MAX_ATTEMPTS, Source};
use crate::error::{Error, Result, TierProblem};
use crate::partition::Partition;
use crate::tiering::bucket::{RestartPoint, unless_damaged};
use crate::tiering::format::{Manifest, PartitionPrefix};
use crate::tiering::{RestoreMode, UnreadableObject};
use crate::types::Offset;
use crate::util::collections::SortedMap;

/// The objects that cannot be read.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Damage {
    /// Only a partial restore does without these.
    pub(super) needed: Vec<UnreadableObject>,
    /// The new log is the same without these.
    pub(super) others: Vec<UnreadableObject>,
}

/// What a partition was restored from.
#[derive(Default)]
pub(super) struct Origin {
    /// `None` if the partition is not tiered, or its manifest is unreadable.
    pub(super) point: Option<RestartPoint>,
    pub(super) damage: Damage,
    /// The offset at which the partition continues.
    pub(super) end: Offset,
}

/// A new partition and its objects.
pub(super) struct PartitionRestore<'a> {
    pub(super) source: &'a Source<'a>,
    pub(super) mode: RestoreMode,
    pub(super) prefix: PartitionPrefix,
    pub(super) partition: &'a Partition,
}

impl PartitionRestore<'_> {
    /// Makes the partition end where its manifest does.
    ///
    /// Damage counts only if two attempts in a row find it. A download can be faulty, and the old log may still be
    /// deleting the objects that it has removed from the manifest.
    pub(super) fn run(&self) -> Result<Origin> {
        let mut previous = Damage::default();
        for _ in 0..MAX_ATTEMPTS {
            let mut damage = Damage::default();
            let point = self.attempt(&mut damage)?;
            if damage == previous || damage == Damage::default() {
                return Ok(Origin { point, damage, end: self.partition.log_end_offset() });
            }
            previous = damage;
        }
        Err(self.source.keeps_changing(&self.prefix.manifest_key()))
    }

    fn attempt(&self, damage: &mut Damage) -> Result<Option<RestartPoint>> {
        let Self { source, mode, prefix, partition } = *self;
        let manifest = match source.read_manifest(prefix) {
            Ok(Some(stored)) => Arc::new(stored.value),
            Ok(None) => {
                damage.others.push(self.missing(prefix.manifest_key(), None));
                Arc::default()
            }
            Err(error) => {
                damage.needed.push(self.unreadable(error, prefix.manifest_key(), None)?);
                // A log that takes over the bucket can later rebuild the manifest with `Log::attach_store`, which makes
                // the objects readable again. It must therefore continue after their offsets.
                let end = if mode == RestoreMode::TakeOver { self.end_of_objects()? } else { Offset::ZERO };
                self.restart_without_producers(Arc::new(Manifest { end, ..Manifest::default() }))?;
                return Ok(None);
            }
        };
        let point = if mode == RestoreMode::ReadReplica || manifest.objects.is_empty() {
            self.restart_without_producers(manifest)?
        } else if partition.config().cleanup_policy.compacts() {
            partition.restore().download_from_tier(&source.bucket, prefix, manifest, &mut damage.needed)?
        } else {
            damage.others = self.check_older_objects(&manifest)?;
            self.restart_after_last_object(manifest, damage)?
        };
        Ok(Some(point))
    }

    fn restart_after_last_object(&self, manifest: Arc<Manifest>, damage: &mut Damage) -> Result<RestartPoint> {
        match self.source.bucket.restart_point(self.prefix, Arc::clone(&manifest)) {
            Ok(point) => {
                self.partition.restore().restart_from_tier(&point)?;
                Ok(point)
            }
            Err(error) => {
                let Some(last) = manifest.objects.last() else { return Err(error) };
                let offsets = last.id.start.max(manifest.log_start)..last.end;
                damage.needed.push(self.unreadable(error, self.prefix.data_key(last.id), Some(offsets))?);
                self.restart_without_producers(manifest)
            }
        }
    }

    fn restart_without_producers(&self, manifest: Arc<Manifest>) -> Result<RestartPoint> {
        let point = RestartPoint { prefix: self.prefix, manifest, producers: None, aborted: Vec::new() };
        self.partition.restore().restart_from_tier(&point)?;
        Ok(point)
    }

    /// Reads the pages, and checks that the data objects before the last one exist.
    fn check_older_objects(&self, manifest: &Manifest) -> Result<Vec<UnreadableObject>> {
        let retained = |start: Offset, end| Some(start.max(manifest.log_start)..end);
        let keys = self.source.bucket.list_partition(self.prefix)?;
        let mut unreadable = Vec::new();
        let mut objects = Vec::new();
        for entry in &manifest.pages {
            match self.source.bucket.page(self.prefix, entry) {
                Ok(page) => objects.extend_from_slice(page.listed(manifest.log_start)),
                Err(error) => {
                    let offsets = retained(entry.id.start, entry.end);
                    unreadable.push(self.unreadable(error, self.prefix.page_key(entry.id), offsets)?);
                }
            }
        }
        objects.extend_from_slice(&manifest.objects);
        objects.pop();
        for object in objects {
            let key = self.prefix.data_key(object.id);
            if keys.binary_search(&key).is_err() {
                unreadable.push(self.missing(key, retained(object.id.start, object.end)));
            }
        }
        Ok(unreadable)
    }

    /// Returns the offset after all data objects. One that is corrupt counts as a single offset.
    fn end_of_objects(&self) -> Result<Offset> {
        // The keys are sorted by their first offset. Objects overlap only if they have different claims, that is, if
        // different writers of the manifest uploaded them. The last object of each claim is therefore enough.
        let mut last_by_claim = SortedMap::new();
        for id in self.source.bucket.list_data_objects(self.prefix)? {
            last_by_claim.insert(id.claim, id);
        }
        let now = self.source.scheduler.env().now().wall;
        let mut end = Offset::ZERO;
        for &id in last_by_claim.values() {
            let scanned = unless_damaged(|| self.source.bucket.scan_object(self.prefix, id, now))?;
            end = end.max(scanned.map_or(id.start.plus(1), |object| object.entry.end));
        }
        Ok(end)
    }

    fn missing(&self, key: String, offsets: Option<Range<Offset>>) -> UnreadableObject {
        UnreadableObject { partition: self.partition.name().clone(), key, problem: TierProblem::Missing, offsets }
    }

    fn unreadable(&self, error: Error, key: String, offsets: Option<Range<Offset>>) -> Result<UnreadableObject> {
        UnreadableObject::from_error(error, self.partition.name(), key, offsets)
    }
}
