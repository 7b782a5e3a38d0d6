//! Captures the inputs of a compaction round and detects when they become stale.
//!
//! A round of compaction takes many steps, between which the partition can change. The cleaner creates a [`Planner`]
//! under the writer lock, uses it to select the cleanable range, and turns it into a [`CompactionPlan`]. Before each
//! step, the cleaner checks [`CompactionPlan::is_valid`].

use std::cell::RefCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::super::producers::state::{LastRecord, ProducerState};
use super::super::published::{LogOffsets, LogSegments, PublishedState};
use super::super::retention::pins::PinRegistry;
use super::super::write::writer::Writer;
use super::deferred::{EarlyRemoval, producer_expiry};
use super::record_filter::AbortedTransactions;
use super::select::{self, CleanableRange, CleanerOffsets, CompactionPolicy, SegmentSize, SegmentTimestamps};
use crate::clock::WallBounds;
use crate::config::PartitionConfig;
use crate::error::Result;
use crate::segment::{ReadBounds, SegmentConfig, SegmentReader};
use crate::types::{LeaderEpoch, Offset, ProducerId, Timestamp};
use crate::util::collections::SortedMap;
use crate::util::sync::{self, Mutex};

/// The inputs of a compaction round, fixed when it starts.
#[derive(Debug)]
pub(super) struct CompactionPlan {
    /// The sealed segments below the first uncleanable offset.
    pub(super) sources: Vec<Arc<SegmentReader>>,
    /// For each source, the base offset of the next segment.
    pub(super) end_offsets: Vec<Offset>,
    pub(super) selection: CleanableRange,
    /// Number of truncations and reopens at planning time.
    rewind_count: u64,
    /// `min.compaction.lag.ms` at planning time.
    min_lag: Duration,
    delete_retention: Duration,
    /// Start offset of each leader epoch.
    epochs: Vec<(LeaderEpoch, Offset)>,
    pub(super) segment_config: SegmentConfig,
    pub(super) now: Timestamp,
    /// The delete horizon for batches that get one in this round: the time at which their tombstones or marker expire.
    pub(super) delete_horizon: Timestamp,
    /// Selects the records that this round removes without waiting for `delete.retention.ms`.
    pub(super) early_removal: EarlyRemoval,
    /// The time by which the active producers have expired, unless they write again.
    pub(super) producer_expiry: Timestamp,
    /// The offset below which every replica has synced the log. Tombstones and markers expire only below it.
    pub(super) fully_replicated_offset: Offset,
    pub(super) is_replicated: bool,
    pub(super) aborted: AbortedTransactions,
    /// The last record of each active producer.
    pub(super) producers: SortedMap<ProducerId, LastRecord>,
}

/// Plans a round from a snapshot of the partition taken under the writer lock.
pub(super) struct Planner {
    view: sync::Arc<LogSegments>,
    offsets: LogOffsets,
    state: CleanerOffsets,
    config: PartitionConfig,
    fully_replicated_offset: Offset,
    is_replicated: bool,
    rewind_count: u64,
}

/// Caches the timestamps of sealed segments, so that each is scanned only once.
#[derive(Debug, Default)]
pub(super) struct TimestampCache(SortedMap<Offset, CachedTimestamps>);

#[derive(Debug)]
struct CachedTimestamps {
    /// The segment that was scanned. If its size no longer equals `size`, it has changed since the scan.
    segment: Weak<SegmentReader>,
    size: u64,
    largest: Option<Timestamp>,
    first: Option<Timestamp>,
}

impl TimestampCache {
    /// Returns the entry for `segment`, resetting it if the segment has changed.
    fn entry(&mut self, segment: &Arc<SegmentReader>) -> &mut CachedTimestamps {
        let new_entry =
            || CachedTimestamps { segment: Arc::downgrade(segment), size: segment.size(), largest: None, first: None };
        let cached = self.0.entry(segment.base_offset()).or_insert_with(new_entry);
        if cached.segment.as_ptr() != Arc::as_ptr(segment) || cached.size != segment.size() {
            *cached = new_entry();
        }
        cached
    }

    /// Removes the entries of dropped segments.
    fn prune(&mut self) {
        self.0.retain(|_, cached| cached.segment.strong_count() > 0);
    }
}

/// Looks up segment timestamps through a [`TimestampCache`].
struct TimestampLookup<'a> {
    view: &'a LogSegments,
    cache: &'a RefCell<TimestampCache>,
    now: Timestamp,
    /// A segment with a timestamp at or after this time is too recent to compact, so its exact largest timestamp is not
    /// needed.
    cutoff: Timestamp,
}

impl SegmentTimestamps for TimestampLookup<'_> {
    fn largest(&self, index: usize) -> Result<Timestamp> {
        let Some(segment) = self.view.segments.get(index) else { return Ok(self.now) };
        let mut cache = self.cache.borrow_mut();
        let cached = cache.entry(segment);
        if let Some(largest) = cached.largest {
            return Ok(largest);
        }
        let largest = self.view.largest_timestamp(index, self.cutoff, self.now)?;
        // A value at or after the cutoff may come from the time index alone and be inexact, so it is not cached.
        if largest < self.cutoff {
            cached.largest = Some(largest);
        }
        Ok(largest)
    }

    fn first(&self, index: usize) -> Result<Option<Timestamp>> {
        let Some(segment) = self.view.segments.get(index) else { return Ok(None) };
        let mut cache = self.cache.borrow_mut();
        let cached = cache.entry(segment);
        if cached.first.is_none() {
            let header = segment.header_at(0)?;
            if header.is_none() {
                // If the segment is not empty, this read reports the corruption.
                segment.read_batches_at(0, 1, segment.base_offset(), ReadBounds::default())?;
            }
            cached.first = header.and_then(|header| header.max_timestamp());
        }
        Ok(cached.first)
    }
}

impl Planner {
    pub(super) fn new(writer: &Writer, published: &PublishedState, pins: &PinRegistry) -> Self {
        // `load` reads the offsets before the segment list (`view`), so the segments' transaction indexes contain every
        // abort below those offsets.
        let (view, offsets) = published.load();
        let state = CleanerOffsets {
            log_start: view.local_log_start,
            cleaned_offset: writer.metadata().cleaned_offset,
            last_stable: offsets.last_stable.min(writer.cleanable_end()),
            pinned: pins.min_offset(),
        };
        let config = writer.config().clone();
        let settings = writer.settings();
        Self {
            view,
            offsets,
            state,
            config,
            fully_replicated_offset: settings.fully_replicated_offset(),
            is_replicated: settings.is_replicated(),
            rewind_count: writer.rewind_count(),
        }
    }

    /// Returns the segment that `min.compaction.lag.ms` may be holding back: the first one after `selection`. Returns
    /// `None` if that segment is active or the lag is zero.
    pub(super) fn next_delayed_segment(&self, selection: CleanableRange) -> Option<&SegmentReader> {
        if self.config.min_compaction_lag.is_zero() {
            return None;
        }
        let segments = &self.view.segments;
        let index = segments.find(selection.first_uncleanable)?;
        let is_active = index + 1 == segments.len();
        if is_active {
            return None;
        }
        segments.get(index).map(Arc::as_ref)
    }

    /// Returns the cleanable range at `now`, or `None` if the cleanup policy does not compact.
    pub(super) fn select(&self, cache: &RefCell<TimestampCache>, now: Timestamp) -> Result<Option<CleanableRange>> {
        if !self.config.cleanup_policy.compacts() {
            return Ok(None);
        }
        let mut segments = Vec::with_capacity(self.view.segments.len());
        for (base, bytes) in self.view.segments.sizes() {
            segments.push(SegmentSize { base, bytes });
        }
        let policy = CompactionPolicy::from(&self.config);
        let min_lag_ms = i64::try_from(policy.min_lag.as_millis()).unwrap_or(i64::MAX);
        let cutoff = Timestamp(now.0.saturating_sub(min_lag_ms).saturating_add(1));
        cache.borrow_mut().prune();
        let timestamps = TimestampLookup { view: &self.view, cache, now, cutoff };
        select::select(&segments, self.state, policy, now, &timestamps).map(Some)
    }

    /// Returns the aborted transactions whose marker is below the high watermark.
    fn aborted_transactions(&self) -> Result<AbortedTransactions> {
        let mut entries = Vec::new();
        for segment in self.view.segments.iter() {
            for entry in segment.aborted_transactions()?.iter() {
                if entry.last_offset < self.offsets.high_watermark {
                    entries.push(*entry);
                }
            }
        }
        Ok(AbortedTransactions::new(entries))
    }

    /// Builds the plan for `selection`, or returns `None` if there is no data to compact.
    pub(super) fn plan(
        self,
        producers: &Mutex<ProducerState>,
        selection: CleanableRange,
        now: WallBounds,
        early_removal: EarlyRemoval,
    ) -> Result<Option<CompactionPlan>> {
        let count = self.view.segments.count_starting_before(selection.first_uncleanable);
        let count = count.min(self.view.segments.len().saturating_sub(1));
        let sources: Vec<_> = self.view.segments.range(0..count).cloned().collect();
        if sources.iter().all(|segment| segment.size() == 0) {
            return Ok(None);
        }
        let aborted = self.aborted_transactions()?;
        let delete_retention_ms = i64::try_from(self.config.delete_retention.as_millis()).unwrap_or(i64::MAX);
        let mut end_offsets = Vec::with_capacity(count);
        for index in 0..count {
            end_offsets.push(self.view.next_base(index).unwrap_or(selection.first_uncleanable));
        }
        Ok(Some(CompactionPlan {
            end_offsets,
            sources,
            selection,
            rewind_count: self.rewind_count,
            min_lag: self.config.min_compaction_lag,
            delete_retention: self.config.delete_retention,
            epochs: self.view.epochs.clone(),
            segment_config: SegmentConfig::from(&self.config),
            // After a jump of the clock, the time is uncertain. Use whichever bound keeps records longer.
            now: now.earliest,
            delete_horizon: Timestamp(now.latest.0.saturating_add(delete_retention_ms)),
            early_removal,
            producer_expiry: producer_expiry(now.latest, self.config.producer_id_expiration),
            fully_replicated_offset: self.fully_replicated_offset,
            is_replicated: self.is_replicated,
            aborted,
            producers: producers.lock().last_records(),
        }))
    }
}

/// Returns whether a retention pin protects an offset below `end`.
fn is_pinned_below(pins: &PinRegistry, end: Offset) -> bool {
    pins.min_offset().is_some_and(|pinned| pinned < end)
}

impl CompactionPlan {
    /// Returns whether the plan still applies to the offsets below `end`. Check this before acting on the plan.
    ///
    /// A plan is invalidated by a truncation or reopen, a retention pin below `end`, a replica that has to fetch those
    /// offsets again, or a config change that disables compaction or retains more data.
    pub(super) fn is_valid(&self, writer: &Writer, pins: &PinRegistry, end: Offset) -> bool {
        if writer.cleanable_end() < end {
            return false;
        }
        let config = writer.config();
        writer.rewind_count() == self.rewind_count
            && config.cleanup_policy.compacts()
            && config.min_compaction_lag <= self.min_lag
            && config.delete_retention <= self.delete_retention
            && writer.settings().fully_replicated_offset() >= self.fully_replicated_offset.min(end)
            && !is_pinned_below(pins, end)
    }

    /// Returns the leader epochs whose first batch must keep its header. Only a cluster needs this, because its
    /// followers learn the epochs from the batches.
    pub(super) fn preserved_leader_epochs(&self) -> &[(LeaderEpoch, Offset)] {
        if self.is_replicated { &self.epochs } else { &[] }
    }

    /// Returns the bounds for validating the batches of a source segment.
    pub(super) fn read_bounds(&self, next_base_offset: Option<Offset>) -> ReadBounds<'_> {
        ReadBounds { next_base_offset, leader_epochs: Some(&self.epochs), ..ReadBounds::default() }
    }

    /// Returns the index of the source segment that contains `offset`.
    pub(super) fn source_index(&self, offset: Offset) -> usize {
        self.sources.partition_point(|source| source.base_offset() <= offset).saturating_sub(1)
    }
}
