//! Tells lost records from those that compaction has removed, by comparing a log with its copy in the bucket.
//!
//! A compacted log is complete if each key of the copy has the same or a later state in the log, and each transaction
//! in the log still has its marker. The comparison does not rely on a local note of the loss. Such a note can be lost
//! with the records, and a follower that has replicated a damaged log never had it.
//!
//! Once a topic is tiered, compaction stops at the end of the uploaded records, so the copy has every record that has
//! superseded another. Compaction before that time may have removed tombstones that were never uploaded, which
//! `compare_keys` allows for.
//!
//! `src/guide/design/tiering.md` explains the design.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::CopyDownloader;
use super::damage::RETRY_INTERVAL;
use super::sources::{LocalCopy, Piece, UploadedCopy};
use crate::error::{Error, Result};
use crate::partition::read::fetch::aborted_between;
use crate::partition::tier::download_state::Comparison;
use crate::record::batches::Batches;
use crate::record::decode::RecordView;
use crate::record::header::BatchHeader;
use crate::segment::AbortedRange;
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{Manifest, PartitionPrefix};
use crate::types::{Offset, ProducerId};
use crate::util::collections::{SortedMap, SortedSet};

/// The memory for keys. More of them take several passes.
const MAX_MEMORY_BYTES: usize = 128 << 20;
const BYTES_PER_ENTRY: usize = 64;

impl CopyDownloader<'_> {
    /// Returns whether only a call to [`Self::compare_with_copy`] can show that the log is complete. Does not block.
    pub(crate) fn is_comparison_due(&self) -> bool {
        match self.partition.tier().with_state(|state| state.download.comparison) {
            Some(Comparison::Due) => true,
            Some(Comparison::Inconclusive { retry_at }) => retry_at <= self.partition.inner.clock.monotonic(),
            Some(Comparison::Complete) | None => false,
        }
    }

    /// Looks for uploaded records in the gaps of a log that `manifest` does not contradict. If there are any, fails,
    /// and rejects clients until they are downloaded. Blocks on the store and the disk.
    pub(crate) fn compare_with_copy(
        &self,
        bucket: &Bucket,
        prefix: PartitionPrefix,
        manifest: Arc<Manifest>,
    ) -> Result<()> {
        let inner = &*self.partition.inner;
        let rewind_count = inner.lock_writer()?.rewind_count();
        inner.dir.check_online()?;
        let local = LocalCopy::new(self.partition);
        let mut copy = UploadedCopy::new(bucket, prefix, manifest);
        copy.offsets.start = copy.offsets.start.max(local.view.log_start());
        let verdict = if inner.settings.is_compacted() {
            self.compare_keys(&local, &mut copy)?
        } else {
            self.compare_gaps(&local, &mut copy)?
        };
        let writer = inner.lock_writer()?;
        if writer.rewind_count() != rewind_count {
            return Err(Error::LogChanged { offset: copy.offsets.start });
        }
        let comparison = match verdict {
            Verdict::Complete | Verdict::CopyOutdated if !self.partition.corruption().needs_repair() => {
                Comparison::Complete
            }
            // The log is not known to be complete: it awaits a repair or a download, or the copy cannot tell. The
            // leader must not replace the copy with this log yet, and compares them again later.
            Verdict::Complete | Verdict::CopyOutdated | Verdict::Lacks(_) | Verdict::Inconclusive => {
                Comparison::Inconclusive { retry_at: inner.clock.monotonic().after(RETRY_INTERVAL) }
            }
        };
        inner.dir.tier.with_state(|state| state.download.comparison = comparison);
        drop(writer);
        let Verdict::Lacks(offset) = verdict else { return Ok(()) };
        // Record the loss, which makes `check_downloaded` fail.
        inner.dir.suspect(offset..offset.plus(1));
        inner.dir.corruption.mark_incomplete();
        inner.published.notify();
        inner.dir.check_downloaded()
    }

    /// Compares a log whose topic is not compacted now, but may have been earlier. If the copy has batches in a gap
    /// that compaction has not reached, they were lost. If compaction has reached the gap, this compares the keys.
    fn compare_gaps(&self, local: &LocalCopy, copy: &mut UploadedCopy) -> Result<Verdict> {
        let Some(gap) = last_uploaded_gap(local, copy)? else { return Ok(Verdict::Complete) };
        let cleaned_offset = self.partition.inner.lock_writer()?.metadata().cleaned_offset.unwrap_or(Offset::ZERO);
        if gap >= cleaned_offset {
            return Ok(Verdict::Lacks(gap));
        }
        copy.offsets.start = copy.offsets.start.max(local.view.local_log_start);
        self.compare_keys(local, copy)
    }

    /// Compares the latest state of each key in the copy with its state in the log.
    ///
    /// Two offsets tell whether compaction can explain a missing record. The *cleaned offset* is how far this replica
    /// has compacted. The *tombstone horizon* is how far any replica may have removed tombstones.
    fn compare_keys(&self, local: &LocalCopy, copy: &mut UploadedCopy) -> Result<Verdict> {
        let Range { start, end } = copy.offsets;
        if start >= end {
            return Ok(Verdict::Complete);
        }
        if end < self.partition.replication().tombstone_horizon() {
            // Before the topic was tiered, a replica may have removed tombstones above the end of the copy. The copy
            // may still have the records that they deleted, and a download would revive those. The leader must replace
            // the copy instead.
            return Ok(Verdict::CopyOutdated);
        }
        if start < local.view.local_log_start {
            // The log has lost its beginning. Given an empty range, `covers_any` checks the offset `start`.
            let is_copy_readable_at_start = copy.covers_any(&(start..start))?;
            return Ok(if is_copy_readable_at_start { Verdict::Lacks(start) } else { Verdict::Inconclusive });
        }
        let cleaned_offset = self.partition.inner.lock_writer()?.metadata().cleaned_offset.unwrap_or(Offset::ZERO);
        // A local record above `end` can supersede an uploaded one, so the log is read up to its last stable offset.
        let stable_end = self.partition.last_stable_offset().max(end).min(local.log_end);
        // Each pass reads both sides, and compares as many keys as fit in memory. The empty key is the lowest.
        let mut next_key = Some(Vec::new());
        while let Some(first_key) = next_key {
            let mut pass = KeyPass::new(first_key, self.partition.inner.settings.max_decompressed_bytes());
            let mut markers = MarkerCheck::new(local);
            pass.read_uploaded(copy, &mut markers)?;
            if let Some(offset) = markers.missing {
                return Ok(Verdict::Lacks(offset));
            }
            pass.read_local(local, stable_end)?;
            if let Some(offset) = pass.last_missing() {
                return Ok(self.judge_missing_record(offset, pass.unreadable_end, end, cleaned_offset));
            }
            next_key = pass.end_key;
        }
        Ok(Verdict::Complete)
    }

    /// Decides whether the uploaded record at `offset`, which the log lacks, was lost.
    ///
    /// Compaction may instead have removed the record because of a tombstone that the copy does not show. That
    /// tombstone would be in an unreadable part of the copy, or above its end. For example, let the copy end at 100,
    /// and the record be at 40. With a cleaned offset of 120, a tombstone may have been at 110.
    ///
    /// Unlike a tombstone horizon above the end of the copy, such a cleaned offset does not make the copy outdated. It
    /// shows only that compaction has run there, and not that it has removed tombstones.
    fn judge_missing_record(
        &self,
        offset: Offset,
        unreadable_end: Offset,
        copy_end: Offset,
        cleaned_offset: Offset,
    ) -> Verdict {
        let may_have_hidden_tombstone = offset < unreadable_end || copy_end < cleaned_offset;
        let compacted_end = cleaned_offset.max(self.partition.replication().tombstone_horizon());
        let may_be_compacted = offset < compacted_end;
        if may_have_hidden_tombstone && may_be_compacted { Verdict::Inconclusive } else { Verdict::Lacks(offset) }
    }
}

/// Whether the local log has the uploaded records.
#[derive(Clone, Copy)]
enum Verdict {
    /// It has all that compaction would retain.
    Complete,
    /// Nothing was compared, because the copy may have keys that were since deleted. The log is trusted instead.
    CopyOutdated,
    /// It has lost the record at this offset.
    Lacks(Offset),
    /// A record is absent, but the copy cannot show whether it was lost.
    Inconclusive,
}

/// Returns the start of the last gap between segments in which the copy has batches.
fn last_uploaded_gap(local: &LocalCopy, copy: &mut UploadedCopy) -> Result<Option<Offset>> {
    for segment in local.view.segments.iter().rev() {
        let end = local.segment_end(segment.base_offset()).min(copy.offsets.end);
        let start = segment.end_offset_before(Offset::MAX)?.max(copy.offsets.start);
        if start < end && copy.read(start)?.up_to(end).batches.is_ok_and(|batches| !batches.is_empty()) {
            return Ok(Some(start));
        }
    }
    Ok(None)
}

/// Looks for a lost transaction marker. Compaction removes one only after all records of its transaction.
struct MarkerCheck<'a> {
    local: &'a LocalCopy,
    /// The producers whose current transaction has records in the local log.
    open: SortedSet<ProducerId>,
    /// The offset of an uploaded marker that the log lacks, although it has records of that transaction.
    missing: Option<Offset>,
}

impl<'a> MarkerCheck<'a> {
    fn new(local: &'a LocalCopy) -> Self {
        Self { local, open: SortedSet::new(), missing: None }
    }

    fn add(&mut self, uploaded: &Piece) -> Result<()> {
        let Ok(batches) = &uploaded.batches else {
            // Any open transaction may have ended in the unreadable part.
            self.open = SortedSet::new();
            return Ok(());
        };
        let transactional = || batches.iter().map(|(header, _)| header).filter(|header| header.is_transactional());
        let Some(first) = transactional().next() else { return Ok(()) };
        let retained = nonempty_batches(self.local, first.last_offset()..uploaded.end)?;
        for header in transactional() {
            let Some(producer) = header.producer_id() else { continue };
            let is_retained = retained.contains(&header.last_offset());
            if header.is_control() {
                let was_open = self.open.remove(&producer);
                if was_open && !is_retained && header.record_count() > 0 {
                    self.missing = Some(header.last_offset());
                }
            } else if is_retained {
                self.open.insert(producer);
            }
        }
        Ok(())
    }
}

/// Returns the last offsets of the readable local batches in `offsets` that have records.
fn nonempty_batches(local: &LocalCopy, mut offsets: Range<Offset>) -> Result<SortedSet<Offset>> {
    let mut found = SortedSet::new();
    while !offsets.is_empty() {
        let piece = local.read(offsets.start)?.up_to(offsets.end);
        for (header, _) in piece.batches.iter().flatten().filter(|(header, _)| header.record_count() > 0) {
            found.insert(header.last_offset());
        }
        offsets.start = piece.end;
    }
    Ok(found)
}

/// Compares the keys in `first_key..end_key`. It visits all uploaded records, and then the local ones.
struct KeyPass {
    first_key: Vec<u8>,
    /// `None` while all keys fit in memory. When they do not, the highest key is dropped and becomes the end.
    end_key: Option<Vec<u8>>,
    latest: SortedMap<Vec<u8>, Latest>,
    memory_bytes: usize,
    max_decompressed_bytes: usize,
    /// The end of the last unreadable part of the copy.
    unreadable_end: Offset,
}

#[derive(Clone, Copy)]
enum Side {
    Uploaded,
    Local,
}

/// The last uploaded record of a key.
struct Latest {
    offset: Offset,
    /// Whether the local records so far leave the key in an earlier state.
    is_missing: bool,
}

impl KeyPass {
    const fn new(first_key: Vec<u8>, max_decompressed_bytes: usize) -> Self {
        let latest = SortedMap::new();
        Self { first_key, end_key: None, latest, memory_bytes: 0, max_decompressed_bytes, unreadable_end: Offset::ZERO }
    }

    fn read_uploaded(&mut self, copy: &mut UploadedCopy, markers: &mut MarkerCheck<'_>) -> Result<()> {
        let Range { start: mut offset, end } = copy.offsets;
        while offset < end {
            let piece = copy.read(offset)?;
            markers.add(&piece)?;
            match piece.batches {
                Ok(batches) => self.visit(offset, batches, &copy.aborted_around(offset)?, Side::Uploaded),
                Err(_) => self.unreadable_end = piece.end,
            }
            offset = piece.end;
        }
        Ok(())
    }

    fn read_local(&mut self, local: &LocalCopy, end: Offset) -> Result<()> {
        let mut offset = local.view.local_log_start;
        while offset < end {
            let piece = local.read(offset)?.up_to(end);
            if let Ok(batches) = piece.batches {
                self.visit(offset, batches, &aborted_between(&local.view, offset, piece.end)?, Side::Local);
            }
            offset = piece.end;
        }
        Ok(())
    }

    /// Adds the records from `start` on, except those that compaction removes regardless of their key.
    fn visit(&mut self, start: Offset, batches: Vec<(BatchHeader, Bytes)>, aborted: &[AbortedRange], side: Side) {
        for (header, bytes) in batches {
            if header.is_control() || is_aborted(&header, aborted) {
                continue;
            }
            // A batch that cannot be decoded is the same on both sides, because compaction cannot decode it either.
            let Ok(decoded) = Batches::parse(bytes, self.max_decompressed_bytes) else { continue };
            for record in decoded.iter().flat_map(|batch| batch.records()) {
                if let Some(key) = record.key()
                    && record.offset() >= start
                {
                    match side {
                        Side::Uploaded => self.add_uploaded(key, &record),
                        Side::Local => self.add_local(key, &record),
                    }
                }
            }
        }
    }

    fn add_uploaded(&mut self, key: &[u8], record: &RecordView<'_>) {
        if key < self.first_key.as_slice() || self.end_key.as_deref().is_some_and(|end| key >= end) {
            return;
        }
        // The key counts as missing until `add_local` sees this record or a later one. A tombstone is the exception,
        // because a deleted key may be absent. It is missing only if the log's last record of the key is older.
        let latest = Latest { offset: record.offset(), is_missing: record.value().is_some() };
        let previous = self.latest.insert(key.to_vec(), latest);
        if previous.is_none() {
            self.memory_bytes += key.len() + BYTES_PER_ENTRY;
        }
        while self.memory_bytes > MAX_MEMORY_BYTES && self.latest.len() > 1 {
            let Some((last_key, _)) = self.latest.pop_last() else { break };
            self.memory_bytes -= last_key.len() + BYTES_PER_ENTRY;
            self.end_key = Some(last_key);
        }
    }

    fn add_local(&mut self, key: &[u8], record: &RecordView<'_>) {
        if let Some(latest) = self.latest.get_mut(key) {
            latest.is_missing = record.offset() < latest.offset;
        }
    }

    fn last_missing(&self) -> Option<Offset> {
        self.latest.values().filter(|latest| latest.is_missing).map(|latest| latest.offset).max()
    }
}

fn is_aborted(header: &BatchHeader, aborted: &[AbortedRange]) -> bool {
    let contains_batch = |range: &AbortedRange| {
        Some(range.producer_id) == header.producer_id()
            && (range.first_offset..range.last_offset).contains(&header.last_offset())
    };
    header.is_transactional() && aborted.iter().any(contains_batch)
}
