//! The second compaction pass, which rewrites the log up to the end of the offset map. The first pass has built that
//! map, which holds the latest offset of each key.
//!
//! Segments are rewritten in groups. Each group is swapped in as soon as it is complete, and only the swap holds the
//! writer lock. Transaction state carries over between segments and groups.
//!
//! Two kinds of batch keep their header even if all their records are removed. One is the last batch of the pass, which
//! preserves the next offset. The other is the last batch of a group, if the output would otherwise contain nothing
//! from the group's last segment. The output must reach into that segment, because recovery from an interrupted swap
//! deletes only the old segments that overlap the output's offset range. Suppose that a group has segments at the
//! offsets 0 and 100, and that no record from offset 80 onwards survives. If the output ended at 80, that recovery
//! would leave the old segment at 100 in place.

use std::ops::Range;
use std::sync::Arc;

use super::super::metadata::partition_dir::PartitionDir;
use super::super::producers::snapshot_files::RemovedMarker;
use super::deferred::DeferredBytes;
use super::gap_fillers;
use super::grouping::{GroupCandidate, first_group_len};
use super::live_counts::LiveRecordCounts;
use super::offset_map::OffsetMap;
use super::plan::CompactionPlan;
use super::read_cost;
use super::record_filter::{BatchRetention, IfEmpty, RecordFilter, TransactionTracker};
use super::report::CompactionReport;
use super::segment_writer::CleanedSegmentWriter;
use crate::error::{Error, Result};
use crate::record::batches::{Batch, Batches};
use crate::record::header::BatchHeader;
use crate::record::rewrite::BatchRewriter;
use crate::segment::{AbortedTransaction, Segment, SegmentReader};
use crate::types::Offset;

/// A run of unchanged batches of at least this size is written without buffering.
const MIN_DIRECT_WRITE_BYTES: usize = 64 << 10;
/// Buffered output is written once it reaches this size.
const MAX_BUFFERED_BYTES: usize = 1 << 20;

/// State of the copy pass.
#[derive(Debug, Default)]
pub(super) struct CopyPass {
    map: OffsetMap,
    /// For each batch, the number of records that no later record supersedes.
    live_counts: LiveRecordCounts,
    /// Exclusive end of the offsets that the map covers.
    pub(super) map_end: Offset,
    transactions: TransactionTracker,
    /// The retained bytes that a later run of compaction can remove.
    pub(super) deferred: DeferredBytes,
    rewriter: BatchRewriter,
    /// Index of the first source segment that has not been grouped yet.
    next_source: usize,
    /// Number of source segments that start below `map_end`. Only these are rewritten.
    source_count: usize,
    group: Option<SegmentGroup>,
}

/// Consecutive source segments that are being rewritten together.
#[derive(Debug)]
struct SegmentGroup {
    /// Indexes into the plan's sources. Never empty.
    sources: Range<usize>,
    /// Index of the group's last source that contains a batch.
    last_non_empty: usize,
    /// Whether no later group in this pass contains a batch.
    is_final: bool,
    /// Index of the source being read. `position` is the byte position within it.
    index: usize,
    position: u64,
    /// The lowest offset at which the next source batch may start.
    next_offset: Offset,
    output: CleanedSegmentWriter,
    /// Transaction markers that the swap will remove.
    removed_markers: Vec<RemovedMarker>,
    records_kept: u64,
    records_dropped: u64,
}

/// Result of one step of the copy pass.
pub(super) enum CopyStatus<'p> {
    InProgress {
        bytes: u64,
    },
    /// A group must be swapped in before the next step.
    GroupReady(CleanedGroup<'p>),
    /// No groups remain.
    Complete,
}

/// The synced output of a group, and the segments that it replaces.
pub(super) struct CleanedGroup<'p> {
    pub(super) old: &'p [Arc<SegmentReader>],
    pub(super) new: Vec<Segment>,
    /// Exclusive end of the group's offset range.
    pub(super) end: Offset,
    pub(super) removed_markers: Vec<RemovedMarker>,
    records_kept: u64,
    records_dropped: u64,
}

impl CopyPass {
    pub(super) fn new(map: OffsetMap, live_counts: LiveRecordCounts, map_end: Offset, plan: &CompactionPlan) -> Self {
        let source_count = plan.sources.partition_point(|source| source.base_offset() < map_end);
        Self { map, live_counts, map_end, source_count, ..Self::default() }
    }

    /// Copies one chunk, or returns the current group if it is complete.
    pub(super) fn step<'p>(
        &mut self,
        dir: &Arc<PartitionDir>,
        plan: &'p CompactionPlan,
        io_buffer_size: u64,
    ) -> Result<CopyStatus<'p>> {
        if self.group.is_none() {
            self.group = self.start_next_group(dir, plan)?;
        }
        let Some(mut group) = self.group.take() else { return Ok(CopyStatus::Complete) };
        let has_read_all_sources = !group.sources.contains(&group.index);
        if has_read_all_sources {
            return group.finish(plan).map(CopyStatus::GroupReady);
        }
        let source = &plan.sources[group.index];
        let next_base = plan.end_offsets.get(group.index).copied();
        let skipped_bytes = self.skip_obsolete_batches(plan, &mut group, source, io_buffer_size)?;
        if skipped_bytes >= io_buffer_size {
            self.group = Some(group);
            return Ok(CopyStatus::InProgress { bytes: skipped_bytes });
        }
        let bounds = plan.read_bounds(next_base);
        let batches = source.read_batches_at(group.position, io_buffer_size, group.next_offset, bounds)?;
        let mut bytes = skipped_bytes + read_cost(&batches);
        if batches.is_empty() {
            // Fail if the segment has lost unsynced records. In the output, they would look like compacted ones.
            source.check_complete(source.base_offset(), &bounds)?;
            group.index += 1;
            group.position = 0;
            group.next_offset = next_base.unwrap_or(group.next_offset);
        } else {
            bytes += self.write_retained(plan, &mut group, source, &batches)?;
        }
        self.group = Some(group);
        Ok(CopyStatus::InProgress { bytes })
    }

    /// Skips batches that can be deleted without reading their records, and returns their size. Skipped bytes count as
    /// read, so that a step that only skips is bounded and throttled too.
    fn skip_obsolete_batches(
        &mut self,
        plan: &CompactionPlan,
        group: &mut SegmentGroup,
        source: &SegmentReader,
        max_bytes: u64,
    ) -> Result<u64> {
        let Self { map, live_counts, transactions, .. } = self;
        let filter = record_filter(plan, map, live_counts, self.map_end);
        let start_position = group.position;
        let mut records_dropped = 0;
        let bounds = plan.read_bounds(plan.end_offsets.get(group.index).copied());
        let (position, next_offset) =
            source.skip_batches_while(start_position, max_bytes, group.next_offset, bounds, &mut |header, bytes| {
                let skip = filter.can_skip(header, bytes);
                if skip {
                    transactions.track_batch(header, &BatchRetention::Delete);
                    records_dropped += u64::from(header.record_count());
                }
                skip
            })?;
        group.position = position;
        group.next_offset = next_offset;
        group.records_dropped += records_dropped;
        Ok(group.position - start_position)
    }

    /// Returns the end offset of the current group, or zero between groups.
    pub(super) fn group_end_offset(&self, plan: &CompactionPlan) -> Offset {
        let Some(group) = &self.group else { return Offset::ZERO };
        plan.end_offsets[group.sources.end - 1]
    }

    /// Starts the next group, or returns `None` if no sources remain.
    fn start_next_group(&mut self, dir: &Arc<PartitionDir>, plan: &CompactionPlan) -> Result<Option<SegmentGroup>> {
        let sources = plan.sources.get(..self.source_count).unwrap_or_default();
        let Some(first) = sources.get(self.next_source) else { return Ok(None) };
        let mut candidates = Vec::new();
        let mut bytes = 0;
        for (source, end) in sources.iter().zip(&plan.end_offsets).skip(self.next_source) {
            if bytes > u64::from(plan.segment_config.segment_bytes) {
                break;
            }
            bytes += source.size();
            let base = source.base_offset();
            let index_bytes = source.index_sizes()?;
            candidates.push(GroupCandidate { base, end: *end, bytes: source.size(), index_bytes });
        }
        let indexes = self.next_source..self.next_source + first_group_len(&candidates, &plan.segment_config);
        let paths: Vec<_> = sources[indexes.clone()].iter().map(|source| source.path()).collect();
        let output = CleanedSegmentWriter::new(dir, first.base_offset(), plan.segment_config, &paths)?;
        self.next_source = indexes.end;
        Ok(Some(SegmentGroup {
            last_non_empty: indexes.clone().rfind(|&index| sources[index].size() > 0).unwrap_or(indexes.start),
            is_final: sources[indexes.end..].iter().all(|source| source.size() == 0),
            index: indexes.start,
            sources: indexes,
            position: 0,
            next_offset: first.base_offset(),
            output,
            removed_markers: Vec::new(),
            records_kept: 0,
            records_dropped: 0,
        }))
    }

    /// Filters the next `batches` of `source` into the group's output. Returns the number of bytes written.
    fn write_retained(
        &mut self,
        plan: &CompactionPlan,
        group: &mut SegmentGroup,
        source: &SegmentReader,
        batches: &Batches,
    ) -> Result<u64> {
        let filter = record_filter(plan, &self.map, &self.live_counts, self.map_end);
        let mut run = BatchRun::default();
        let mut written = 0;
        for batch in batches {
            group.position += batch.header().size();
            let if_empty = group.if_empty(source, run.next_offset(&group.output));
            let decision = filter.filter_batch(&batch, &mut self.transactions, &mut self.deferred, if_empty);
            group.next_offset = batch.header().next_offset();
            if let Some(marker) = decision.removed_marker {
                group.removed_markers.push(marker);
            }
            let records = data_record_count(batch.header());
            let base_offset = batch.header().base_offset();
            let follows_gap = run.next_offset(&group.output) < base_offset;
            if follows_gap && decision.retention != BatchRetention::Delete {
                run.write(&mut group.output)?;
                group.close_gap(plan, base_offset);
            }
            // Collect unchanged batches to write them together. An abort marker also needs its index entry, so it
            // cannot join the run.
            if decision.retention == BatchRetention::Retain && decision.aborted.is_none() {
                written += batch.header().size();
                group.records_kept += records;
                run.push(&batch);
                continue;
            }
            run.write(&mut group.output)?;
            let max_decompressed_bytes = plan.segment_config.max_decompressed_bytes;
            match rewrite(&mut self.rewriter, &batch, &decision.retention, max_decompressed_bytes)? {
                Some(bytes) => written += group.add_rewritten(bytes, records, decision.aborted)?,
                None => group.records_dropped += records,
            }
        }
        run.write(&mut group.output)?;
        group.output.flush()?;
        Ok(written)
    }
}

/// Returns the number of records in a batch, or zero for a control batch.
fn data_record_count(header: &BatchHeader) -> u64 {
    if header.is_control() { 0 } else { u64::from(header.record_count()) }
}

fn record_filter<'a>(
    plan: &'a CompactionPlan,
    map: &'a OffsetMap,
    live_counts: &'a LiveRecordCounts,
    map_end: Offset,
) -> RecordFilter<'a> {
    RecordFilter {
        map,
        live_counts,
        map_end,
        now: plan.now,
        marker_expiry: plan.marker_expiry,
        tombstone_expiry: plan.tombstone_expiry,
        removable_tombstones_end: plan.removable_tombstones_end,
        early_removal: plan.early_removal,
        producer_expiry: plan.producer_expiry,
        fully_replicated_offset: plan.fully_replicated_offset,
        preserved_leader_epochs: plan.preserved_leader_epochs(),
        aborted: &plan.aborted,
        producers: &plan.producers,
    }
}

/// Consecutive batches that are retained unchanged.
#[derive(Default)]
struct BatchRun<'a> {
    batches: Vec<Batch<'a>>,
    bytes: usize,
}

impl<'a> BatchRun<'a> {
    fn push(&mut self, batch: &Batch<'a>) {
        self.bytes += batch.bytes().len();
        self.batches.push(*batch);
    }

    /// Returns the offset after the last retained batch, in this run or else in `output`.
    fn next_offset(&self, output: &CleanedSegmentWriter) -> Offset {
        match self.batches.last() {
            Some(batch) => batch.header().next_offset(),
            None => output.next_offset(),
        }
    }

    /// Drains the run into `output`. A long run is written directly and a short one is buffered.
    fn write(&mut self, output: &mut CleanedSegmentWriter) -> Result<()> {
        if self.bytes >= MIN_DIRECT_WRITE_BYTES {
            let bytes = self.batches.first().map_or_default(|batch| batch.bytes_with_following(self.bytes));
            let headers: Vec<_> = self.batches.iter().map(|batch| *batch.header()).collect();
            output.write_run(&headers, bytes)?;
        } else {
            for batch in &self.batches {
                output.add(*batch.header(), batch.bytes(), None);
            }
        }
        self.batches.clear();
        self.bytes = 0;
        Ok(())
    }
}

/// Applies `retention` to a batch. Returns the bytes to write, or `None` if it is deleted.
fn rewrite<'a>(
    rewriter: &'a mut BatchRewriter,
    batch: &Batch<'a>,
    retention: &BatchRetention,
    max_decompressed_bytes: usize,
) -> Result<Option<&'a [u8]>> {
    match retention {
        BatchRetention::Retain => Ok(Some(batch.bytes())),
        BatchRetention::Delete => Ok(None),
        BatchRetention::RetainEmpty => rewriter.begin(batch.header(), None).finish().map(Some),
        BatchRetention::Rewrite { retained, delete_horizon } => {
            let mut output = rewriter.begin(batch.header(), *delete_horizon);
            for (record, retain) in batch.records().zip(retained) {
                if *retain {
                    output.push(&record)?;
                }
            }
            output.skip_compression_above(max_decompressed_bytes);
            output.finish().map(Some)
        }
    }
}

impl SegmentGroup {
    /// Returns whether the batch of `source` that ends at `position` must keep its header, given the end offset of the
    /// output so far. The module documentation explains why the group's last batch may have to.
    fn if_empty(&self, source: &SegmentReader, output_end: Offset) -> IfEmpty {
        let is_last_batch_of_group = self.index == self.last_non_empty && self.position == source.size();
        if !is_last_batch_of_group {
            return IfEmpty::MayDelete;
        }
        // The output has the base offset of the group's first source, so it always reaches that source.
        let output_reaches_source = self.index == self.sources.start || output_end > source.base_offset();
        if self.is_final || !output_reaches_source { IfEmpty::KeepHeader } else { IfEmpty::MayDelete }
    }

    /// Adds what remains of a batch that had `original_records` records to the output. Returns the size of `bytes`.
    fn add_rewritten(
        &mut self,
        bytes: &[u8],
        original_records: u64,
        aborted: Option<AbortedTransaction>,
    ) -> Result<u64> {
        let header = BatchHeader::parse(bytes).map_err(|reason| Error::InvalidBatch { position: 0, reason })?;
        let kept = data_record_count(&header);
        self.records_kept += kept;
        self.records_dropped += original_records.saturating_sub(kept);
        self.output.add(header, bytes, aborted);
        if self.output.buffered_bytes() >= MAX_BUFFERED_BYTES {
            self.output.flush()?;
        }
        Ok(header.size())
    }

    fn base_offset(&self, plan: &CompactionPlan) -> Offset {
        plan.sources[self.sources.start].base_offset()
    }

    /// Fills the offset gap between the output so far and `end` with batches that have no records. A checksum does not
    /// cover a batch's base offset, so next to an open gap, a flipped bit could move a batch unnoticed.
    fn close_gap(&mut self, plan: &CompactionPlan, end: Offset) {
        let base = self.base_offset(plan);
        gap_fillers::close_gap(&mut self.output, plan, base, end);
    }

    /// Seals and syncs the output.
    fn finish(mut self, plan: &CompactionPlan) -> Result<CleanedGroup<'_>> {
        let end = plan.end_offsets[self.sources.end - 1];
        // An empty output gets no fillers. It has no batch that could move, and as an empty segment it can join any
        // group in a later round.
        if self.output.next_offset() > self.base_offset(plan) {
            self.close_gap(plan, end);
        }
        Ok(CleanedGroup {
            old: &plan.sources[self.sources.clone()],
            new: self.output.finish(&plan.sources[self.last_non_empty])?,
            end,
            removed_markers: self.removed_markers,
            records_kept: self.records_kept,
            records_dropped: self.records_dropped,
        })
    }
}

impl CleanedGroup<'_> {
    pub(super) fn add_to(&self, report: &mut CompactionReport) {
        report.segments_before += self.old.len();
        report.segments_after += self.new.len();
        report.bytes_before += self.old.iter().map(|segment| segment.size()).sum::<u64>();
        report.bytes_after += self.new.iter().map(Segment::size).sum::<u64>();
        report.records_kept += self.records_kept;
        report.records_dropped += self.records_dropped;
    }
}
