//! Inputs for lag monitoring: the location of an offset in bytes and time, and append totals.
//!
//! Byte positions come from the offset index, and totals from sampling segment sizes. Nothing here reads records, takes
//! the writer lock or adds work to the append path.

use crate::error::Result;
use crate::partition::Partition;
use crate::partition::metadata::leader_epochs::divergent_offset;
use crate::partition::published::LogSegments;
use crate::partition::retention::rules::SegmentSummary;
use crate::types::{LeaderEpoch, Offset, OffsetLocation, Timestamp};

/// Accumulates append totals by sampling the end of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppendCounter {
    /// Base offset of the active segment at the last sample.
    active_base: Offset,
    active_size: u64,
    end: Offset,
    total: AppendTotals,
}

/// The amount of data appended to a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppendTotals {
    /// Number of offsets assigned, including those of transaction markers.
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

impl AppendCounter {
    /// Creates a counter that starts from zero at the current log end.
    pub(crate) fn new(view: &LogSegments, end: Offset) -> Self {
        let mut counter = Self::default();
        counter.sample(view, end);
        Self { total: AppendTotals::default(), ..counter }
    }

    /// Adds the growth since the last sample, and returns the totals. Data that was appended and removed in between is
    /// missed.
    pub(crate) fn sample(&mut self, view: &LogSegments, end: Offset) -> AppendTotals {
        for segment in view.segments.iter().rev() {
            if segment.base_offset() < self.active_base {
                break;
            }
            let previous_size = if segment.base_offset() == self.active_base { self.active_size } else { 0 };
            self.total.bytes += segment.size().saturating_sub(previous_size);
        }
        self.total.records += end.0.saturating_sub(self.end.0);
        if let Some(active) = view.segments.last() {
            self.active_base = active.base_offset();
            self.active_size = active.size();
        }
        self.end = end;
        self.total
    }
}

impl OffsetLocation {
    /// Locates `offset`, clamped between the log start offset and the last stable offset. `epoch` is the leader epoch
    /// of the preceding record, if known.
    pub(crate) fn find(partition: &Partition, offset: Offset, epoch: Option<LeaderEpoch>) -> Result<Self> {
        partition.with_consistent_view(|view, offsets| {
            let truncated_at = epoch.and_then(|epoch| divergent_offset(&view.epochs, offsets.log_end, offset, epoch));
            let location = Self {
                log_start_offset: view.log_start(),
                last_stable_offset: offsets.last_stable,
                high_watermark: offsets.high_watermark,
                log_end_offset: offsets.log_end,
                truncated_at,
                ..Self::default()
            };
            let max_offset = offsets.last_stable.max(view.local_log_start);
            let offset = truncated_at.unwrap_or(offset).clamp(view.log_start(), max_offset);
            // An offset that is only in the object store is first located at the start of the local log. At the end,
            // `locate_remote` adds the remote bytes, and corrects the fields that describe the segment.
            let index = view.segment_index(offset);
            let Some(segment) = view.segments.get(index) else { return Ok(location) };
            let last_stable_position = byte_position(view, offsets.last_stable, offsets.log_end)?;
            let position = byte_position(view, offset.max(view.local_log_start), offsets.log_end)?;
            let max_timestamp = match segment.largest_timestamp()? {
                Some(max_timestamp) => max_timestamp,
                None => segment.modified()?,
            };
            let is_remote = offset < view.local_log_start;
            // A local offset takes the age of its segment's last record, and a remote one its own age.
            let aged_end = if is_remote { offset.plus(1) } else { view.next_base(index).unwrap_or(offsets.log_end) };
            let now = partition.inner.clock.now();
            // Every record below `aged_end` was appended at least this long ago.
            let age = partition.inner.append_times.ages(now).below(aged_end);
            let location = Self {
                segment_append_time: Some(now.wall - age),
                lag_bytes: last_stable_position.saturating_sub(position),
                bytes_after_segment: view.size_bytes().saturating_sub(view.segments.bytes_before(index + 1)),
                segment_bytes: segment.size(),
                segment_max_timestamp: Some(max_timestamp),
                ..location
            };
            if is_remote {
                return partition.tiered_log().locate_remote(view, offset, location);
            }
            Ok(location)
        })
    }
}

/// Returns the local segments, oldest first, each with the time of its last write.
pub(crate) fn list_segments(partition: &Partition) -> Result<Vec<(SegmentSummary, Timestamp)>> {
    partition.with_consistent_view(|view, offsets| {
        let mut segments = Vec::new();
        for (index, segment) in view.segments.iter().enumerate() {
            let end_offset = view.next_base(index).unwrap_or(offsets.log_end);
            let summary = SegmentSummary { base_offset: segment.base_offset(), end_offset, bytes: segment.size() };
            segments.push((summary, segment.modified()?));
        }
        Ok(segments)
    })
}

/// Returns the number of log bytes before `offset`, rounded down to an index entry.
fn byte_position(view: &LogSegments, offset: Offset, log_end: Offset) -> Result<u64> {
    if offset >= log_end {
        return Ok(view.size_bytes());
    }
    let index = view.segment_index(offset);
    let preceding_bytes = view.segments.bytes_before(index);
    let Some(segment) = view.segments.get(index) else { return Ok(preceding_bytes) };
    Ok(preceding_bytes + segment.approximate_position(offset)?)
}
