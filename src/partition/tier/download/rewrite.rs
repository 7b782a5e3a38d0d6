//! Replaces damaged segments in one swap. The new ones have the uploaded batches, and the local ones where the bucket
//! has none.
//!
//! Normally only the damaged segment is rewritten. A compacted log is instead rewritten from its start to the end of
//! the uploaded records. Compaction may have removed a tombstone or a marker on one side, while the other side still
//! has the records that it applies to. Mixing their parts could thus revive a deleted key, or leave a transaction open.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::sources::{LocalCopy, Piece, UploadedCopy};
use crate::error::{Corruption, Error, Result};
use crate::partition::PartitionHandle;
use crate::partition::compaction::CleanedSegmentWriter;
use crate::partition::corruption::findings::Findings;
use crate::partition::corruption::segment_repair::seal_segment;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::partition::published::LogSegments;
use crate::partition::recovery::report::CorruptRange;
use crate::record::header::BatchHeader;
use crate::segment::{Segment, SegmentConfig, SegmentFileName, SegmentReader};
use crate::types::Offset;
use crate::util::{metrics, trace};

/// A rewrite in progress.
///
/// The new segments are kept in the state of the partition's cleaner, and not here. Closing the partition can then
/// delete them while this rewrite is blocked on the store.
pub(super) struct Rewrite<'a> {
    partition: &'a PartitionHandle,
    local: LocalCopy,
    /// The segments that are replaced.
    originals: Vec<Arc<SegmentReader>>,
    /// The offsets that the new segments cover.
    offsets: Range<Offset>,
    /// The local log start offset after the rewrite.
    local_start: Offset,
    /// The partition's number of truncations and reopens at the start. The rewrite fails if it changes.
    rewind_count: u64,
    /// The offsets that neither the disk nor the bucket has. A new segment starts after each range, so that the range
    /// is missing from the end of a segment. Reads then fail there, instead of skipping it as a gap from compaction.
    lost: Vec<Range<Offset>>,
    /// The number of offsets that the batches so far span.
    written_offsets: u64,
    has_transactions: bool,
}

impl<'a> Rewrite<'a> {
    /// Rewrites the segment that contains `damaged`. The partition needs a replay afterwards, even after an error.
    pub(super) fn run(partition: &'a PartitionHandle, copy: &mut UploadedCopy, damaged: Offset) -> Result<()> {
        let Some(mut rewrite) = Self::plan(partition, copy, damaged)? else { return Ok(()) };
        let result = rewrite.copy_batches(copy).and_then(|()| rewrite.install(copy));
        partition.inner.cleaner.pause().reset();
        result
    }

    /// Selects and seals the segments. Returns `None` if there is nothing to rewrite.
    fn plan(partition: &'a PartitionHandle, copy: &UploadedCopy, damaged: Offset) -> Result<Option<Self>> {
        let view = partition.inner.published.view();
        let scope = if partition.inner.settings.is_compacted() {
            Scope::CompactedPrefix { uploaded: copy.offsets.clone() }
        } else {
            Scope::OneSegment { damaged }
        };
        let Some(last_segment) = view.segments.get(view.segment_index(scope.last_offset())) else { return Ok(None) };
        let last_base = last_segment.base_offset();
        let writer = seal_segment(partition, last_base)?;
        // Sealing may have added a segment, so the selection needs a new view.
        let local = LocalCopy::new(partition);
        let Some(Selection { originals, offsets, local_start }) = scope.select(&local.view, last_base) else {
            return Ok(None);
        };
        Ok(Some(Self {
            partition,
            local,
            originals,
            offsets,
            local_start,
            rewind_count: writer.rewind_count(),
            lost: Vec::new(),
            written_offsets: 0,
            has_transactions: false,
        }))
    }

    fn copy_batches(&mut self, copy: &mut UploadedCopy) -> Result<()> {
        let read_start = self.offsets.start;
        self.offsets.start = self.output_base_offset(copy, read_start)?;
        self.create_output()?;
        // An offset below the start of either copy was deleted, and so does not count as lost.
        let first_retained = self.local_start.max(copy.offsets.start);
        let mut offset = read_start;
        while offset < self.offsets.end {
            let piece = self.read(copy, offset)?;
            match piece.batches {
                Ok(batches) => self.write(offset, &batches)?,
                Err(_) => self.add_lost(offset.max(first_retained)..piece.end),
            }
            offset = piece.end;
        }
        Ok(())
    }

    /// Returns the base offset of the first new segment. This is `read_start`, unless the log starts in the middle of
    /// an uploaded batch. For example, if it starts at 25 in the batch `20..30`, the segment starts at 20.
    fn output_base_offset(&self, copy: &mut UploadedCopy, read_start: Offset) -> Result<Offset> {
        let log_start = read_start.max(copy.offsets.start);
        let is_first_segment = read_start <= self.local_start;
        let is_uploaded = copy.offsets.contains(&log_start);
        if !is_first_segment || !is_uploaded {
            return Ok(read_start);
        }
        let batches = copy.read(log_start)?.batches.unwrap_or_default();
        Ok(batches.first().map_or(read_start, |(header, _)| read_start.min(header.base_offset())))
    }

    fn create_output(&self) -> Result<()> {
        let inner = &*self.partition.inner;
        let mut cleaner = inner.cleaner.pause();
        cleaner.reset();
        let config = SegmentConfig::from(inner.lock_writer()?.config());
        let sources: Vec<_> = self.originals.iter().map(|segment| segment.path()).collect();
        let output = CleanedSegmentWriter::new(&inner.dir, self.offsets.start, config, &sources)?;
        cleaner.download = Some(Box::new(output));
        Ok(())
    }

    /// Reads the uploaded copy, or else the local one up to the offset at which the uploaded one resumes.
    fn read(&self, copy: &mut UploadedCopy, offset: Offset) -> Result<Piece> {
        let end = self.offsets.end;
        let local_end = if offset < copy.offsets.start {
            end.min(copy.offsets.start)
        } else if offset < copy.offsets.end {
            let uploaded = copy.read(offset)?.up_to(end);
            if uploaded.batches.is_ok() {
                return Ok(uploaded);
            }
            uploaded.end
        } else {
            end
        };
        Ok(self.local.read(offset)?.up_to(local_end))
    }

    fn write(&mut self, offset: Offset, batches: &[(BatchHeader, Bytes)]) -> Result<()> {
        let mut cleaner = self.partition.inner.cleaner.pause();
        let output = cleaner.download.as_mut().ok_or(Error::LogChanged { offset })?;
        if self.lost.last().is_some_and(|lost| lost.end == offset) {
            output.roll(offset)?;
        }
        let mut next_offset = output.next_offset();
        let mut headers = Vec::new();
        let mut bytes = Vec::new();
        // Both copies return the batch in which the uploaded log starts.
        for (header, batch) in batches.iter().filter(|(header, _)| header.next_offset() > output.next_offset()) {
            // A gap filler is an empty batch in place of those that compaction has removed. The local and the uploaded
            // fillers differ, and may overlap. The next compaction writes new ones.
            if header.is_gap_filler() {
                continue;
            }
            if header.base_offset() < next_offset || header.next_offset() > self.offsets.end {
                return Err(Error::LogEndOffsetMismatch { expected: header.base_offset(), actual: next_offset });
            }
            next_offset = header.next_offset();
            self.written_offsets += next_offset.0 - header.base_offset().0;
            self.has_transactions |= header.is_transactional();
            headers.push(*header);
            bytes.extend_from_slice(batch);
        }
        output.write_run(&headers, &bytes)
    }

    fn add_lost(&mut self, offsets: Range<Offset>) {
        match self.lost.last_mut() {
            _ if offsets.is_empty() => {}
            Some(previous) if previous.end == offsets.start => previous.end = offsets.end,
            _ => self.lost.push(offsets),
        }
    }

    /// Replaces the original segments with the new ones, and updates the findings. Fails if the log has changed.
    fn install(&self, copy: &UploadedCopy) -> Result<()> {
        let inner = &*self.partition.inner;
        let Range { start, end } = self.offsets;
        let mut cleaner = inner.cleaner.pause();
        let segments = cleaner.download.take().ok_or(Error::LogChanged { offset: start })?.seal()?;
        let _removal = inner.lock_removals()?;
        let mut writer = inner.lock_writer()?;
        let view = inner.published.view();
        let are_current = self.originals.iter().all(|segment| view.segments.index_of(segment).is_some());
        if !are_current || writer.rewind_count() != self.rewind_count {
            return Err(Error::LogChanged { offset: start });
        }
        self.keep_corrupt_files()?;
        // After a crash, the findings must cover both the old segments and the new ones.
        let lost_ranges = self.mark_lost(&segments);
        inner.dir.corruption.with_state(|state| {
            state.findings.require_replay(start);
            add_ranges(&mut state.findings, &lost_ranges);
        });
        inner.dir.findings_store().save()?;
        if self.local_start < self.local.view.local_log_start {
            let local_start = self.local_start.max(view.log_start());
            inner.dir.checkpoints.write(CheckpointKind::LogStart, local_start)?;
            inner.published.update_view(|view| view.local_log_start = local_start);
        }
        writer.tier().adopt_epochs(&copy.manifest(), copy.offsets.end)?;
        if self.has_transactions {
            writer.tier().record_transactions()?;
        }
        writer.mark_dirty_from(start)?;
        // An offset that is neither written nor lost was removed by compaction, or deleted.
        let lost_offsets: u64 = self.lost.iter().map(|lost| lost.end.0 - lost.start.0).sum();
        let has_gaps = self.written_offsets + lost_offsets < end.0 - start.0;
        writer.replace_segments(&self.originals, &segments, has_gaps)?;

        inner.dir.corruption.with_state(|state| {
            state.unrepairable.retain(|base, _| !self.offsets.contains(base));
            self.replace_findings(&mut state.findings, &lost_ranges);
        });
        inner.dir.corruption.advance_version();
        inner.dir.forget_suspected(&self.offsets);
        inner.cleaner.clear_failure();
        trace::info!(inner.dir, "rewrote the offsets {start}..{end} from the object store");
        metrics::REPAIRED_SEGMENTS.increment(&[&inner.dir.name.topic], self.originals.len() as u64);
        metrics::REPAIRED_BYTES.increment(&[&inner.dir.name.topic], segments.iter().map(Segment::size).sum());
        inner.dir.findings_store().save()
    }

    /// Keeps the files that may hold the only bytes of lost records, because nobody has accepted that loss yet.
    fn keep_corrupt_files(&self) -> Result<()> {
        let dir = &self.partition.inner.dir;
        for segment in self.originals.iter().filter(|segment| segment.size() > 0) {
            let base = segment.base_offset();
            let end = self.local.segment_end(base);
            if self.lost.iter().any(|lost| lost.start < end && base < lost.end) {
                let target = segment.path().with_extension("log.corrupt.kept");
                match dir.storage.link(&segment.path(), &target) {
                    Err(error) if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) => {}
                    result => result.map_err(|error| Error::io("link", target, error))?,
                }
            }
        }
        Ok(())
    }

    /// Makes reads of the new `segments` fail at the lost offsets, and returns the findings for those.
    fn mark_lost(&self, segments: &[Segment]) -> Vec<CorruptRange> {
        let mut ranges = Vec::new();
        for lost in &self.lost {
            let Some(segment) = segments.iter().rfind(|segment| segment.base_offset() <= lost.start) else { continue };
            segment.reader().mark_incomplete();
            ranges.push(CorruptRange {
                path: SegmentFileName::log(segment.base_offset()).path_in(self.partition.path()),
                position: segment.size(),
                offsets: lost.clone(),
                reason: Corruption::Missing,
                was_durable: true,
            });
        }
        ranges
    }

    /// Replaces the findings of the old segments with `lost_ranges`. If the log had lost its end, that loss now starts
    /// at the first of its offsets that is still damaged, and is forgotten if there is none. For example, a loss of
    /// `100..200` becomes `150..200` if the bucket had the offsets below 150.
    fn replace_findings(&self, findings: &mut Findings, lost_ranges: &[CorruptRange]) {
        findings.ranges.retain(|range| range.segment().is_none_or(|base| !self.offsets.contains(&base)));
        add_ranges(findings, lost_ranges);
        let Some(tail) = findings.lost_offsets.take() else { return };
        let mut ranges = findings.ranges.iter().map(|range| &range.offsets);
        if let Some(first) = ranges.find(|offsets| tail.start < offsets.end && offsets.start < tail.end) {
            findings.lost_offsets = Some(first.start.max(tail.start)..tail.end);
        }
    }
}

/// The part of the log that a rewrite replaces.
enum Scope {
    /// The segment that contains `damaged`.
    OneSegment { damaged: Offset },
    /// All segments up to the one that contains the last uploaded offset.
    CompactedPrefix { uploaded: Range<Offset> },
}

/// What a [`Scope`] covers in one view of the log. The fields are the initial values of those of [`Rewrite`].
struct Selection {
    originals: Vec<Arc<SegmentReader>>,
    offsets: Range<Offset>,
    local_start: Offset,
}

impl Scope {
    const fn first_offset(&self) -> Offset {
        match self {
            Self::OneSegment { damaged } => *damaged,
            Self::CompactedPrefix { .. } => Offset::ZERO,
        }
    }

    const fn last_offset(&self) -> Offset {
        match self {
            Self::OneSegment { damaged } => *damaged,
            Self::CompactedPrefix { uploaded } => Offset(uploaded.end.0 - 1),
        }
    }

    /// Returns `None` if there is nothing to rewrite. `last_base` is the base offset of the segment that the caller has
    /// found for [`Self::last_offset`], and has sealed unless it was empty.
    fn select(&self, view: &LogSegments, last_base: Offset) -> Option<Selection> {
        let first_index = view.segment_index(self.first_offset());
        let last_index = view.segment_index(self.last_offset());
        let (indexes, end) = match view.next_base(last_index) {
            Some(end) => (first_index..last_index + 1, end),
            // All records are lost, so the new segments go before the empty active one.
            None if last_index == 0 && self.last_offset() < last_base => (0..0, last_base),
            // The last offset falls to the active segment, which is never replaced.
            None => return None,
        };
        let originals: Vec<_> = view.segments.range(indexes).cloned().collect();
        let first_base = originals.first().map_or(end, |segment| segment.base_offset());
        let (start, local_start) = match self {
            // The damage precedes all segments, so none of them contains it.
            Self::OneSegment { damaged } if *damaged < first_base => return None,
            Self::OneSegment { .. } => (first_base, view.local_log_start),
            // A compacted log keeps its segments on the disk after their upload. Any retained records before its first
            // segment were therefore lost.
            Self::CompactedPrefix { uploaded } => {
                let first_retained = view.log_start().max(uploaded.start);
                let local_start = view.local_log_start.min(first_retained);
                (first_base.min(local_start), local_start)
            }
        };
        if start == end {
            // There is no segment to replace, and no retained offset is missing before the active one.
            return None;
        }
        Some(Selection { originals, offsets: start..end, local_start })
    }
}

/// Unlike [`Findings::add`], also adds a range that a wider range covers. The narrow range must be listed by itself,
/// because recovery drops the wider one as soon as it finds a batch in it.
fn add_ranges(findings: &mut Findings, ranges: &[CorruptRange]) {
    findings.ranges.retain(|known| !ranges.contains(known));
    findings.ranges.extend_from_slice(ranges);
    findings.ranges.sort_by_key(|range| range.offsets.start);
}
