//! Splits segments from a Kafka broker whose relative offsets do not fit in an index entry, like Kafka's
//! `splitOverflowedSegment`.
//!
//! Old brokers could write such segments during compaction (KAFKA-6264). The parts replace the segment through the same
//! `.cleaned` and `.swap` files as a compaction, so a crash leaves either the original or all parts.

use crate::error::{Error, Result};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::producers::snapshot_files::SnapshotFiles;
use crate::segment::{Segment, SegmentConfig, SegmentFileName};
use crate::types::Offset;
use crate::util::trace;

/// An overflowed segment, and the parts that replace it.
pub(crate) struct SegmentSplit {
    segment: Segment,
    size: u64,
    /// The base offset and the starting byte position of each part.
    parts: Vec<(Offset, u64)>,
}

impl SegmentSplit {
    /// Finds the first overflowed segment among `files`, which holds the base offset and size of each segment.
    pub(crate) fn find(dir: &PartitionDir, files: &[(Offset, u64)], config: &SegmentConfig) -> Result<Option<Self>> {
        for (index, &(base, size)) in files.iter().enumerate() {
            let end = files.get(index + 1).map_or(Offset::MAX, |(next, _)| *next);
            let offsets_fit = i32::try_from(end.0.saturating_sub(base.0)).is_ok();
            if size == 0 || offsets_fit {
                continue;
            }
            let segment = Segment::load(&dir.storage, &dir.path, base, size, config)?;
            let parts = segment.reader().split_points(end)?;
            if parts.len() > 1 {
                return Ok(Some(Self { segment, size, parts }));
            }
        }
        Ok(None)
    }

    /// Copies each part to a `.log.swap` file. The next cleanup of the directory completes the swap.
    pub(crate) fn commit(self, dir: &PartitionDir, snapshots: &mut SnapshotFiles) -> Result<()> {
        let Self { segment, size, parts } = self;
        trace::info!(
            dir,
            path = &segment.reader().path(),
            "splitting into {} segments: its offsets overflow",
            parts.len()
        );
        // Delete later producer snapshots, so that recovery replays the parts and rebuilds their transaction indexes.
        snapshots.remove_above(dir, segment.base_offset())?;
        // Remove the recorded segment sizes, or the first part would look like a segment that has lost data.
        dir.invalidate_inventory()?;
        let path = |base: Offset, suffix| SegmentFileName::new(base, suffix).path_in(&dir.path);
        for (index, &(base, start)) in parts.iter().enumerate() {
            let end = match parts.get(index + 1) {
                Some(&(_, next_start)) => next_start,
                None => size,
            };
            segment.reader().copy_range(start..end, &path(base, ".log.cleaned"), &dir.storage)?;
        }
        // Rename the first part last. Until then, its `.cleaned` file makes recovery discard all parts.
        for &(base, _) in parts.iter().rev() {
            dir.sync_directory()?;
            let from = path(base, ".log.cleaned");
            dir.storage.rename(&from, &path(base, ".log.swap")).map_err(|error| Error::io("rename", from, error))?;
        }
        Ok(())
    }
}
