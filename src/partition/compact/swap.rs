//! Crash-safe replacement of segments by their cleaned versions, like Kafka's `replaceSegments`.
//!
//! 1. Rename the new segments from `.cleaned` to `.swap`. The first segment is renamed once the other renames are
//!    durable. This is the commit point, after which recovery completes the swap.
//! 2. Rename the old segments to `.<n>.deleted`.
//! 3. Remove the `.swap` suffix from the new `.log` files and, once that is durable, from their indexes.
//! 4. Publish the new view and delete the producer snapshots that no longer match a segment.
//!
//! A power loss can reorder unsynced renames, so a directory sync separates any two that depend on each other. Appends
//! wait for these syncs, so there are normally at most five, regardless of the number of segments.
//!
//! Recovery discards the new segments while any file of the first one is still named `.cleaned`. Leftovers of earlier
//! attempts are therefore removed before step 1: a stale `.cleaned` file with a lower base offset would make this swap
//! look uncommitted.
//!
//! After a crash in step 3, recovery recognizes a new `.log` file by its index, which is still named `.swap`. If a
//! segment has no index, the `.log` files are instead renamed in ascending order with a sync after each.
//!
//! A failure in step 1 is rolled back. A later failure poisons the partition, and reopening completes the swap. The old
//! files are kept until their last reader is dropped.

use std::sync::Arc;

use super::super::partition_dir::{PartitionFlags, file_base_offset};
use super::super::{Inner, WriterState};
use crate::error::{Error, Result};
use crate::segment::{Segment, SegmentReader};

impl Inner {
    /// Replaces `old`, which must be consecutive in the view, with `new`.
    pub(super) fn swap_segments(
        &self,
        writer: &mut WriterState,
        old: &[Arc<SegmentReader>],
        new: &[Segment],
    ) -> Result<()> {
        self.update_flags(writer, PartitionFlags { has_gaps: true, ..writer.flags })?;
        // The recorded checksums do not apply to the new transaction indexes.
        writer.txn_checksums.remove(&self.dir, old);
        self.remove_stale_swap_files(new)?;
        if let Err(error) = self.commit_swap(new) {
            return Err(self.roll_back_swap(new, error));
        }
        self.complete_swap(writer, old, new).map_err(|error| self.poison(error))?;
        self.publish_swapped(old, new);
        writer.txn_checksums.record_cleaned(&self.dir, new);
        writer.unsynced.retain(|segment| !old.iter().any(|replaced| Arc::ptr_eq(segment, replaced)));
        writer.directory_dirty = false;
        self.prune_snapshots(writer);
        Ok(())
    }

    /// Removes all `.cleaned` and `.swap` files except the `.cleaned` files of `new`.
    fn remove_stale_swap_files(&self, new: &[Segment]) -> Result<()> {
        for entry in self.dir.list()? {
            let cleaned = entry.name.strip_suffix(".cleaned");
            let base = cleaned.or_else(|| entry.name.strip_suffix(".swap")).and_then(file_base_offset);
            let is_new_segment = base.is_some_and(|base| new.iter().any(|segment| segment.base_offset() == base));
            if base.is_some() && !(is_new_segment && cleaned.is_some()) {
                self.dir.remove(&entry.name)?;
            }
        }
        Ok(())
    }

    /// Renames the new segments to `.swap` (step 1).
    fn commit_swap(&self, new: &[Segment]) -> Result<()> {
        let Some((first, others)) = new.split_first() else { return Ok(()) };
        if !others.is_empty() {
            others.iter().rev().try_for_each(Segment::rename_to_swap)?;
            self.dir.sync_directory()?;
        }
        first.rename_to_swap()?;
        self.dir.sync_directory()
    }

    /// Undoes step 1. The first segment is renamed back before anything is removed, so that recovery never mistakes a
    /// partial set for a committed swap.
    fn roll_back_swap(&self, new: &[Segment], error: Error) -> Error {
        let undo = || -> Result<()> {
            new.first().map_or(Ok(()), Segment::revert_to_cleaned)?;
            self.dir.sync_directory()?;
            for entry in self.dir.list()? {
                if entry.name.strip_suffix(".swap").and_then(file_base_offset).is_some() {
                    self.dir.remove(&entry.name)?;
                }
            }
            self.dir.sync_directory()
        };
        match undo() {
            Ok(()) => error,
            Err(_) => self.poison(error),
        }
    }

    /// Deletes the old segments and gives the new ones their final names (steps 2 and 3).
    fn complete_swap(&self, writer: &mut WriterState, old: &[Arc<SegmentReader>], new: &[Segment]) -> Result<()> {
        self.mark_segments_deleted(writer, old)?;
        self.dir.sync_directory()?;
        let batch_renames = self.can_batch_renames(new)?;
        for segment in new {
            segment.install_log()?;
            if !batch_renames {
                self.dir.sync_directory()?;
            }
        }
        self.dir.sync_directory()?;
        new.iter().try_for_each(Segment::install_indexes)?;
        self.dir.sync_directory()
    }

    /// Returns whether the `.log` renames can share one directory sync. With several segments, each needs an index file
    /// for recovery to recognize it. An index that is empty or could not be written may have no file.
    fn can_batch_renames(&self, new: &[Segment]) -> Result<bool> {
        let names: Vec<_> = self.dir.list()?.into_iter().map(|entry| entry.name).collect();
        let has_index = |segment: &Segment| {
            let swap_name = |extension: &str| format!("{:020}.{extension}.swap", segment.base_offset().0);
            [swap_name("index"), swap_name("timeindex")].iter().any(|name| names.contains(name))
        };
        Ok(new.len() < 2 || new.iter().all(has_index))
    }

    fn publish_swapped(&self, old: &[Arc<SegmentReader>], new: &[Segment]) {
        let is_old = |segment: &Arc<SegmentReader>| old.iter().any(|replaced| Arc::ptr_eq(segment, replaced));
        self.published.publish(self.next_view(|view| {
            let index = view.segments.iter().position(is_old).unwrap_or_default();
            view.segments.retain(|segment| !is_old(segment));
            view.segments.splice(index..index, new.iter().map(|segment| Arc::clone(segment.reader())));
        }));
    }
}
