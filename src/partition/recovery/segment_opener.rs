//! Opens and creates segments during recovery, and reuses the file handles of a partition that is already open.

use std::sync::Arc;

use crate::clock::Clock;
use crate::error::Result;
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::segment::{Segment, SegmentConfig, SegmentReader};
use crate::types::Offset;
use crate::util::collections::SortedSet;

pub(super) struct SegmentOpener<'a> {
    pub(super) dir: &'a PartitionDir,
    pub(super) config: &'a SegmentConfig,
    pub(super) clock: &'a dyn Clock,
    /// On a reopen, the segments that are already open. Their handles are reused so that existing readers stay valid.
    pub(super) open_segments: &'a [Arc<SegmentReader>],
    /// The base offsets of the segments whose files recovery has replaced or moved. Their handles must not be reused.
    pub(super) replaced: &'a mut SortedSet<Offset>,
}

impl SegmentOpener<'_> {
    /// Returns whether the partition is open already.
    pub(super) const fn is_reopen(&self) -> bool {
        !self.open_segments.is_empty()
    }

    /// Opens a segment, reusing an existing reader unless its file was replaced or truncated, or the reader knows the
    /// file by another name.
    pub(super) fn open(&self, base: Offset, len: u64) -> Result<Segment> {
        if let Ok(index) = self.open_segments.binary_search_by_key(&base, |reader| reader.base_offset()) {
            let reader = &self.open_segments[index];
            // If another program has truncated the file, the handle's memory map extends past its end.
            let is_truncated = len < reader.size() && reader.log_file().len().is_ok_and(|known| len < known);
            if !is_truncated && !self.replaced.contains(&base) && reader.has_final_names() {
                return Segment::reopen_for_recovery(reader);
            }
        }
        Segment::load(&self.dir.storage, &self.dir.path, base, len, self.config)
    }

    /// Creates an empty segment, without syncing the directory.
    pub(super) fn create(&self, base: Offset) -> Result<Segment> {
        Segment::create_unsynced(&self.dir.storage, &self.dir.path, base, self.config, self.clock.wall())
    }
}
