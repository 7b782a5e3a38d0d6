//! The first compaction pass, which builds the offset map from the dirty (not yet compacted) part of the log.
//!
//! Control batches and aborted records are skipped. If the map fills up, the pass ends at the record that did not fit,
//! even in the middle of a batch.
//!
//! The map is not stored, so a restart discards an unfinished round. A large backlog of few keys would never fill the
//! map, and might never be compacted. A long pass therefore ends early, and leaves the rest to further rounds.

use std::time::Duration;

use super::live_counts::LiveRecordCounts;
use super::offset_map::{KeyHash, OffsetMap, PutResult};
use super::plan::CompactionPlan;
use super::read_cost;
use crate::clock::MonotonicTime;
use crate::config::CleanerConfig;
use crate::error::Result;
use crate::record::batches::Batch;
use crate::types::Offset;
use crate::util::random::Random;

/// A pass that has taken this long may end early.
const LONG_PASS: Duration = Duration::from_secs(60);

/// State of the map pass.
#[derive(Debug)]
pub(super) struct MapPass {
    pub(super) map: OffsetMap,
    /// For each batch, the number of records that no later record supersedes. The second pass, which copies the
    /// surviving records, needs no key lookups for a batch in which all or none of the records survive.
    live_counts: LiveRecordCounts,
    /// Exclusive end of the offsets mapped so far.
    pub(super) end: Offset,
    source_index: usize,
    /// The byte position of the next read in the source segment at `source_index`.
    position: u64,
    /// The lowest offset at which the next batch may start.
    next_offset: Offset,
    started_at: MonotonicTime,
    /// The stored size of the batches that were mapped so far.
    mapped_bytes: u64,
    /// Whether to leave the segments after the current one to a later round.
    pub(super) stops_after_segment: bool,
    /// Scratch buffer, reused for each batch.
    batch_keys: Vec<(KeyHash, Offset)>,
}

/// Result of one step of the map pass.
pub(super) enum MapStatus {
    InProgress {
        bytes: u64,
    },
    Complete,
    /// The map filled up, or the pass was told to stop, before the end of the dirty range.
    EndedEarly,
}

impl MapPass {
    pub(super) fn new(
        plan: &CompactionPlan,
        config: &CleanerConfig,
        random: &mut Random,
        now: MonotonicTime,
    ) -> Result<Self> {
        let source_index = plan.source_index(plan.selection.first_dirty);
        let position = match plan.sources.get(source_index) {
            Some(source) => source.indexed_position(plan.selection.first_dirty)?,
            None => 0,
        };
        Ok(Self {
            map: OffsetMap::new(config.dedupe_buffer_size, random),
            live_counts: LiveRecordCounts::default(),
            end: plan.selection.first_dirty,
            source_index,
            position,
            next_offset: Offset::ZERO,
            started_at: now,
            mapped_bytes: 0,
            stops_after_segment: false,
            batch_keys: Vec::new(),
        })
    }

    /// Takes the offset map and the live record counts, leaving both empty.
    pub(super) fn take_map(&mut self) -> (OffsetMap, LiveRecordCounts) {
        (std::mem::take(&mut self.map), std::mem::take(&mut self.live_counts))
    }

    /// Returns whether the pass should end early. Every further round rewrites all clean segments again. The pass
    /// therefore continues, however long it takes, until it has mapped more bytes than those segments have.
    pub(super) fn is_long_enough(&self, plan: &CompactionPlan, now: MonotonicTime) -> bool {
        now.since(self.started_at) >= LONG_PASS && self.mapped_bytes > plan.selection.clean_bytes
    }

    /// Maps one chunk of about `io_buffer_size` bytes.
    pub(super) fn step(&mut self, plan: &CompactionPlan, io_buffer_size: u64) -> Result<MapStatus> {
        let source = plan.sources.get(self.source_index);
        let next_base = plan.end_offsets.get(self.source_index);
        let (Some(source), Some(next_base)) = (source, next_base) else {
            self.end = plan.selection.first_uncleanable;
            return Ok(MapStatus::Complete);
        };
        let batches = source.read_batches_at(
            self.position,
            io_buffer_size,
            self.next_offset,
            plan.read_bounds(Some(*next_base)),
        )?;
        if batches.is_empty() {
            self.end = self.end.max(*next_base);
            self.source_index += 1;
            self.position = 0;
            self.next_offset = *next_base;
            if self.stops_after_segment && self.source_index < plan.sources.len() {
                return Ok(MapStatus::EndedEarly);
            }
            return Ok(MapStatus::InProgress { bytes: 0 });
        }
        for batch in &batches {
            let first_unmapped = self.map_batch(&batch, plan);
            self.next_offset = batch.header().next_offset();
            self.end = self.end.max(first_unmapped.unwrap_or(self.next_offset));
            if first_unmapped.is_some() {
                return Ok(MapStatus::EndedEarly);
            }
        }
        self.position += batches.size_bytes() as u64;
        self.mapped_bytes += batches.size_bytes() as u64;
        Ok(MapStatus::InProgress { bytes: read_cost(&batches) })
    }

    /// Adds a batch's keys to the map. Returns the offset of the first record that did not fit, if any.
    fn map_batch(&mut self, batch: &Batch<'_>, plan: &CompactionPlan) -> Option<Offset> {
        let header = batch.header();
        if header.is_control() || header.last_offset() < self.end || plan.aborted.contains_batch(header) {
            return None;
        }
        self.collect_keys(batch, plan.selection.first_dirty);
        self.map.prefetch(self.batch_keys.iter().map(|(key, _)| *key));
        for (key, offset) in &self.batch_keys {
            match self.map.put(*key, *offset) {
                PutResult::Inserted => {}
                PutResult::Superseded(superseded) => self.live_counts.mark_superseded(superseded),
                PutResult::Full => return Some(*offset),
            }
        }
        None
    }

    /// Fills `batch_keys` with the keys of the batch's dirty records. Also adds the batch to `live_counts`, if all its
    /// records are dirty and have both a key and a value.
    fn collect_keys(&mut self, batch: &Batch<'_>, first_dirty: Offset) {
        let mut is_trackable = batch.header().base_offset() >= first_dirty;
        self.batch_keys.clear();
        for record in batch.records() {
            if record.offset() < first_dirty {
                continue;
            }
            is_trackable &= record.key().is_some() && record.value().is_some();
            if let Some(key) = record.key() {
                self.batch_keys.push((self.map.hash(key), record.offset()));
            }
        }
        if is_trackable {
            self.live_counts.track(batch.header(), batch.bytes());
        }
    }
}
