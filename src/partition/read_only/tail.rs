//! Follows the end of a partition, and derives its offsets from the batches.
//!
//! A read-only tool cannot ask the writer for the log end offset, the high watermark or the last stable offset. It
//! keeps a [`Tail`] instead, and advances it over the batches that were appended since its last operation.

use std::ops::ControlFlow;

use super::files::{BatchLocation, PartitionFiles};
use crate::error::{Error, Result};
use crate::partition::producers::snapshot_codec;
use crate::partition::producers::snapshot_files::{MAX_SNAPSHOT_BYTES, file_name};
use crate::partition::producers::state::{ProducerState, parse_control_record};
use crate::record::header::BatchHeader;
use crate::storage::checkpoint::read_all;
use crate::types::{Offset, Timestamp};

/// The end offsets and open transactions of a partition, as of the last scan.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tail {
    /// The base offset of the active segment, or `None` before the first scan.
    pub(super) active: Option<Offset>,
    pub(crate) last_batch: Option<BatchLocation>,
    pub(crate) log_end: Offset,
    pub(crate) high_watermark: Offset,
    pub(crate) last_stable: Offset,
    /// The largest high watermark read from the files so far, or `None` if all records are visible. It is remembered
    /// because one of those files, the inventory (`inventory.taffrail`), can be unreadable while the writer rewrites
    /// it.
    visible_end: Option<Offset>,
    producers: ProducerState,
}

impl Tail {
    /// Returns the state at the current end of the log. Corrupt batches are skipped here, and reported only when they
    /// are read.
    pub(crate) fn advanced(&self, files: &PartitionFiles) -> Result<Self> {
        // A truncation or a compaction invalidates what the earlier scans have found.
        let is_still_valid = match &self.last_batch {
            Some(batch) => files.contains(batch)?,
            None => true,
        };
        let visible_end =
            if is_still_valid { files.high_watermark.max(self.visible_end) } else { files.high_watermark };
        // Rebuild the state after each segment roll, so that expired producers do not accumulate.
        let can_continue = is_still_valid && self.active == Some(files.active_base_offset());
        let mut tail = if can_continue { self.clone() } else { Self::starting_point(files, visible_end)? };
        tail.visible_end = visible_end;
        tail.scan_to_end(files)?;
        tail.high_watermark = tail.high_watermark.max(files.local_log_start);
        tail.last_stable = tail.last_stable.max(files.local_log_start);
        Ok(tail)
    }

    /// Applies all batches from `log_end` onwards.
    fn scan_to_end(&mut self, files: &PartitionFiles) -> Result<()> {
        let mut last_batch = self.last_batch;
        let log_end = loop {
            let scanned = files.scan(self.log_end, &mut last_batch, &mut |batch, bytes| {
                self.push(&batch.header, bytes);
                Ok(ControlFlow::Continue(()))
            });
            match scanned {
                Ok(log_end) => break log_end.unwrap_or(self.log_end),
                // Continue after the corrupt range.
                Err(Error::Corrupt { offsets, .. }) if offsets.end > self.log_end => self.log_end = offsets.end,
                Err(error) => return Err(error),
            }
        };
        self.last_batch = last_batch;
        self.set_log_end(log_end);
        Ok(())
    }

    /// Applies the next batch of the log.
    pub(crate) fn push(&mut self, header: &BatchHeader, bytes: &[u8]) {
        if header.is_transactional() {
            self.producers.apply(header, parse_control_record(header, bytes), Timestamp(0));
        }
        self.set_log_end(header.next_offset());
    }

    /// Records that the high watermark of a replica has reached `offset`.
    pub(crate) fn confirm(&mut self, offset: Offset) {
        self.visible_end = self.visible_end.map(|end| end.max(offset));
        self.set_log_end(self.log_end);
    }

    /// Returns the size in bytes of the batches in the active segment.
    pub(super) fn active_size(&self) -> u64 {
        match self.last_batch {
            Some(batch) if Some(batch.segment) == self.active => batch.position + batch.header.size(),
            _ => 0,
        }
    }

    fn set_log_end(&mut self, end: Offset) {
        self.log_end = end;
        self.high_watermark = match self.visible_end {
            Some(visible_end) => visible_end.min(end),
            None => end,
        };
        self.last_stable = self.producers.update_last_stable(self.high_watermark);
    }

    /// Returns the latest state that is known without a scan.
    fn starting_point(files: &PartitionFiles, visible_end: Option<Offset>) -> Result<Self> {
        let active = files.active_base_offset();
        let tail_at = |log_end, producers| Self { active: Some(active), log_end, producers, ..Self::default() };
        let known_end = files.expected.end.max(active);
        if !files.flags.has_transactions {
            return Ok(tail_at(known_end, ProducerState::default()));
        }
        // The last stable offset depends on the open transactions. Take them from the newest valid producer snapshot,
        // or else scan the whole log. A snapshot above the high watermark could omit a transaction that is still
        // unstable.
        let first = files.segments.first().map_or(active, |first| first.base_offset);
        let usable = match visible_end {
            Some(visible_end) => first..=visible_end.min(known_end),
            None => first..=known_end,
        };
        for &offset in files.snapshots.iter().rev().filter(|offset| usable.contains(offset)) {
            let bytes = match read_all(&*files.storage, &files.directory.join(file_name(offset)), MAX_SNAPSHOT_BYTES) {
                Err(Error::CorruptFile { .. }) => continue,
                result => result?,
            };
            if let Some(bytes) = bytes
                && let Ok(producers) = snapshot_codec::parse(&bytes, offset)
            {
                return Ok(tail_at(offset, producers));
            }
        }
        Ok(tail_at(first, ProducerState::default()))
    }
}
