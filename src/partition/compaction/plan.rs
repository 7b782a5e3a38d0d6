//! Captures the inputs of a compaction round and detects when they become stale.
//!
//! A round of compaction takes many steps, between which the partition can change. The cleaner creates a [`Planner`]
//! under the writer lock, uses it to select the cleanable range, and turns it into a [`CompactionPlan`]. Before each
//! step, the cleaner checks [`CompactionPlan::is_valid`].
//!
//! Two kinds of horizon occur here. A batch's *delete horizon* is the time at which its tombstones or its transaction
//! marker expire (KIP-534). A partition's *tombstone horizon* is an offset, below which compaction on some replica may
//! have removed tombstones and markers.

use std::sync::Arc;
use std::time::Duration;

use super::super::producers::state::{LastRecord, ProducerState};
use super::super::published::{LogOffsets, LogSegments, PublishedState};
use super::super::retention::append_times::RecordAges;
use super::super::retention::pins::PinRegistry;
use super::super::write::writer::Writer;
use super::deferred::{DeferredBytes, EarlyRemoval, producer_expiry};
use super::record_filter::AbortedTransactions;
use super::select::{self, CleanableRange, CleanerOffsets, CompactionPolicy, SegmentSize};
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
    pub(super) epochs: Vec<(LeaderEpoch, Offset)>,
    pub(super) segment_config: SegmentConfig,
    pub(super) now: Timestamp,
    /// The delete horizon for markers that get one in this round: the time at which they expire.
    pub(super) marker_expiry: Timestamp,
    /// The same for tombstones, or `None` if they do not expire.
    pub(super) tombstone_expiry: Option<Timestamp>,
    /// The offset below which tombstones may expire.
    pub(super) removable_tombstones_end: Offset,
    /// Selects the records that this round removes without waiting for `delete.retention.ms`.
    pub(super) early_removal: EarlyRemoval,
    /// The time by which the active producers have expired, unless they write again.
    pub(super) producer_expiry: Timestamp,
    /// The offset below which every replica has synced the log. Tombstones and markers expire only below it.
    pub(super) fully_replicated_offset: Offset,
    /// The tombstone horizon for this round. A replica whose log ends below it may have missed tombstones, and copies
    /// the whole log again.
    pub(super) tombstone_horizon: Offset,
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
    /// The offset from which a hold keeps the tombstones, because its groups have not read them.
    first_held_offset: Offset,
    fully_replicated_offset: Offset,
    /// The tombstone horizon before this round.
    stored_horizon: Offset,
    /// The highest offset to which this round may raise the tombstone horizon.
    horizon_limit: Offset,
    is_replicated: bool,
    rewind_count: u64,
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
        let fully_replicated_offset = settings.fully_replicated_offset();
        Self {
            view,
            offsets,
            state,
            config,
            first_held_offset: writer.first_held_offset(),
            fully_replicated_offset,
            stored_horizon: published.replica_history().tombstone_horizon,
            horizon_limit: settings.horizon_limit().max(fully_replicated_offset),
            is_replicated: settings.is_replicated(),
            rewind_count: writer.rewind_count(),
        }
    }

    /// Returns the cleanable range, or `None` if the cleanup policy does not compact. `deferred` counts the bytes that
    /// the last round had to keep but a later one can remove. It is `None` if no round has counted them yet.
    pub(super) fn select(&self, ages: RecordAges<'_>, deferred: Option<&DeferredBytes>) -> Option<CleanableRange> {
        if !self.config.cleanup_policy.compacts() {
            return None;
        }
        let mut segments = Vec::with_capacity(self.view.segments.len());
        for (base, bytes) in self.view.segments.sizes() {
            segments.push(SegmentSize { base, bytes });
        }
        let policy = CompactionPolicy::from(&self.config);
        let mut selection = select::select(&segments, self.state, policy, &|end| ages.below(end));
        selection.needs_compaction |= self.may_have_expired_tombstones(selection, ages, deferred);
        Some(selection)
    }

    /// Returns whether a round is due for the tombstones among the compacted records, even if no record is dirty.
    fn may_have_expired_tombstones(
        &self,
        selection: CleanableRange,
        ages: RecordAges<'_>,
        deferred: Option<&DeferredBytes>,
    ) -> bool {
        let Some(retention) = self.config.tombstone_retention() else { return false };
        if selection.clean_bytes == 0 || !selection.includes_clean_segments() {
            return false;
        }
        if let Some(deferred) = deferred {
            return deferred.has_expired_tombstones(ages.wall().earliest, self.removable_tombstones_end());
        }
        // No round has counted the tombstones, so estimate from the age of the newest compacted record. It was
        // compacted at the latest when it reached the maximum lag, and a tombstone expires `retention` after that. A
        // round is worth its cost only around the time of that expiry. With a retention of 1 day and a maximum lag of
        // 7 days, the expiry falls at an age of 1 to 8 days, and a round is due at an age of 1 to 16 days.
        let age = ages.below(selection.first_dirty);
        let latest_expiry = retention.saturating_add(self.config.effective_max_compaction_lag());
        age > retention && age < latest_expiry.saturating_mul(2)
    }

    /// Returns the offset below which tombstones may expire.
    fn removable_tombstones_end(&self) -> Offset {
        if self.config.tombstone_retention().is_none() {
            return Offset::ZERO;
        }
        self.fully_replicated_offset.min(self.first_held_offset)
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
        // The active segment is never a source.
        let count = count.min(self.view.segments.len().saturating_sub(1));
        let sources: Vec<_> = self.view.segments.range(0..count).cloned().collect();
        if sources.iter().all(|segment| segment.size() == 0) {
            return Ok(None);
        }
        let aborted = self.aborted_transactions()?;
        let mut end_offsets = Vec::with_capacity(count);
        for index in 0..count {
            end_offsets.push(self.view.next_base(index).unwrap_or(selection.first_uncleanable));
        }
        // The round removes nothing beyond its cleanable range, and the tombstone horizon never moves back.
        let reachable_horizon = self.horizon_limit.min(selection.first_uncleanable);
        let tombstone_horizon = reachable_horizon.max(self.stored_horizon);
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
            marker_expiry: now.latest + self.config.marker_retention(),
            tombstone_expiry: self.config.tombstone_retention().map(|retention| now.latest + retention),
            removable_tombstones_end: self.removable_tombstones_end(),
            early_removal,
            producer_expiry: producer_expiry(now.latest, self.config.producer_id_expiration),
            fully_replicated_offset: self.fully_replicated_offset,
            tombstone_horizon,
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
    /// A plan is invalidated by a truncation, a reopen, or a config change that disables compaction or retains more
    /// data. It is also invalidated if records below `end` turn out to be needed after all: by an upload to the object
    /// store, by a replica that has to fetch them again, by the groups of a hold, or by a retention pin.
    pub(super) fn is_valid(&self, writer: &Writer, pins: &PinRegistry, end: Offset) -> bool {
        if writer.cleanable_end() < end {
            return false;
        }
        !self.is_log_rewound(writer)
            && self.is_allowed_by(writer.config())
            && self.are_removals_still_allowed(writer, end)
            && !is_pinned_below(pins, end)
    }

    /// Returns whether the log has been truncated or reopened since the planning began. Once true, this stays true.
    pub(super) fn is_log_rewound(&self, writer: &Writer) -> bool {
        writer.rewind_count() != self.rewind_count
    }

    /// Returns whether `config` still compacts, and retains no more than the configuration of the plan did.
    fn is_allowed_by(&self, config: &PartitionConfig) -> bool {
        config.cleanup_policy.compacts()
            && config.min_compaction_lag <= self.min_lag
            && config.delete_retention <= self.delete_retention
    }

    /// Returns whether no replica and no group of a hold needs the markers and tombstones that the plan may remove
    /// below `end`.
    ///
    /// Suppose that every replica had synced up to offset 500 at planning time, and that one has since fallen back to
    /// 300. The plan still applies to an `end` of 300, but not to one of 400.
    fn are_removals_still_allowed(&self, writer: &Writer, end: Offset) -> bool {
        let markers_end = self.fully_replicated_offset.min(end);
        let tombstones_end = self.removable_tombstones_end.min(end);
        writer.settings().fully_replicated_offset() >= markers_end && writer.first_held_offset() >= tombstones_end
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
