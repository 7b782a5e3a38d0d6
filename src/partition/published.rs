//! The state that readers access without the writer lock.
//!
//! It consists of an immutable view ([`LogSegments`]) that is replaced as a whole, and three atomic offsets
//! ([`LogOffsets`]).
//!
//! # Invariants
//!
//! - Last stable offset ≤ high watermark ≤ log end offset.
//! - Local log start offset ≤ last stable offset, except during a truncation or after one has failed.
//! - The view contains everything below the offsets. Appends, rolls and recovery publish data before advancing the
//!   offsets. Truncation lowers the offsets before publishing its view.
//! - A reader loads the view and the offsets together, and the view cannot be replaced during that load. The loaded
//!   offsets therefore never exceed the loaded view.
//! - Reads stop at the high watermark or last stable offset, unless they request [`ReadLimit::LogEnd`].

use std::fmt;
use std::sync::OnceLock;

use super::replica::history::ReplicaHistory;
use super::segment_list::SegmentList;
use crate::error::{Error, Result};
use crate::segment::ReadBounds;
use crate::types::{LeaderEpoch, Offset, TopicPartition};
use crate::util::invariant::debug_invariant;
use crate::util::sync::atomic::{AtomicU64, Ordering};
use crate::util::sync::{self, ArcCell, Event, Mutex};

/// An immutable view of a partition's segments, log start offset and leader epochs.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogSegments {
    /// Ascending by base offset; empty only if a roll has deleted the sole, empty segment and not yet replaced it.
    pub(super) segments: SegmentList,
    /// The first offset that may be read from the segments.
    pub(super) local_log_start: Offset,
    /// In a tiered partition, the offsets from here to `local_log_start` are read from the object store.
    pub(super) tier_start: Option<Offset>,
    /// Start offset of each leader epoch, in ascending order.
    pub(super) epochs: Vec<(LeaderEpoch, Offset)>,
    /// Whether the log is known to have no offset gaps between batches.
    pub(super) contiguous: bool,
    /// If compaction has removed a record from the segments, the record that superseded it is below this offset.
    pub(super) compacted_end: Offset,
}

impl LogSegments {
    /// Returns the first offset that may be read, from the segments or from the object store.
    pub(super) fn log_start(&self) -> Offset {
        self.log_start_with(self.local_log_start)
    }

    /// Returns what the log start offset would be if the segments started at `local_start`.
    pub(super) fn log_start_with(&self, local_start: Offset) -> Offset {
        if let Some(tier_start) = self.tier_start {
            return tier_start.min(local_start);
        }
        local_start
    }

    /// Returns the index of the last segment whose base offset is at or below `offset`, or 0 if there is none.
    pub(super) fn segment_index(&self, offset: Offset) -> usize {
        self.segments.count_starting_up_to(offset).saturating_sub(1)
    }

    /// Fails if `offset` is below the log start offset.
    pub(super) fn check_not_deleted(&self, partition: &TopicPartition, offset: Offset, log_end: Offset) -> Result<()> {
        if offset < self.log_start() {
            return Err(self.out_of_range(partition, offset, log_end));
        }
        Ok(())
    }

    pub(super) fn out_of_range(&self, partition: &TopicPartition, requested: Offset, log_end_offset: Offset) -> Error {
        let log_start_offset = self.log_start();
        Error::OffsetOutOfRange { partition: partition.clone(), requested, log_start_offset, log_end_offset }
    }

    /// Returns the base offset of the segment after the one at `index`.
    pub(super) fn next_base(&self, index: usize) -> Option<Offset> {
        self.segments.get(index + 1).map(|segment| segment.base_offset())
    }

    /// Returns the leader epoch of `offset - 1`, if known.
    pub(super) fn epoch_before(&self, offset: Offset) -> Option<LeaderEpoch> {
        let count = self.epochs.partition_point(|(_, start)| *start < offset);
        let index = count.checked_sub(1)?;
        let (epoch, _) = self.epochs.get(index)?;
        Some(*epoch)
    }

    /// Returns the leader epoch of the record at `offset`, if known.
    pub(super) fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.epoch_before(offset.plus(1))
    }

    /// Returns the start of the first leader epoch after `offset`, or [`Offset::MAX`] if there is none.
    pub(super) fn epoch_end(&self, offset: Offset) -> Offset {
        let next_index = self.epochs.partition_point(|(_, start)| *start <= offset);
        match self.epochs.get(next_index) {
            Some((_, start)) => *start,
            None => Offset::MAX,
        }
    }

    /// Returns the bounds for reading the segment at `index` below `up_to`.
    pub(super) fn read_bounds(&self, index: usize, up_to: Offset) -> ReadBounds<'_> {
        ReadBounds {
            up_to,
            next_base_offset: self.next_base(index),
            leader_epochs: Some(&self.epochs),
            contiguous: self.contiguous,
            ..ReadBounds::default()
        }
    }

    /// Returns the bounds for finding the batch at `offset` during a truncation. Batch headers are validated against
    /// these bounds, and every step of the truncation must use them. With looser bounds, a step could mistake an
    /// earlier batch with a corrupt base offset for the batch at `offset`.
    pub(super) fn truncation_bounds(&self, offset: Offset, log_end: Offset) -> ReadBounds<'_> {
        ReadBounds { log_end_offset: log_end, ..self.read_bounds(self.segment_index(offset), log_end) }
    }

    /// Returns the total size of the segments, excluding indexes.
    pub(super) fn size_bytes(&self) -> u64 {
        self.segments.bytes_before(self.segments.len())
    }
}

/// The offset at which a read stops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ReadLimit {
    /// Stop at the high watermark, or at the last stable offset under
    /// [`IsolationLevel::ReadCommitted`](crate::types::IsolationLevel::ReadCommitted).
    #[default]
    HighWatermark,
    /// Stop at the log end offset. The records returned may later be lost to a power failure or truncation.
    LogEnd,
}

/// The offsets that bound reads. They only decrease on truncation or reopen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogOffsets {
    pub(super) log_end: Offset,
    pub(super) high_watermark: Offset,
    pub(super) last_stable: Offset,
}

impl LogOffsets {
    /// Returns whether every offset is at least its counterpart in `other`.
    pub(super) fn all_at_least(self, other: Self) -> bool {
        self.log_end >= other.log_end
            && self.high_watermark >= other.high_watermark
            && self.last_stable >= other.last_stable
    }

    /// Checks the order of offsets that were loaded under the writer lock, so that none was lowered meanwhile.
    pub(super) fn check_invariants(self, local_log_start: Offset) {
        debug_invariant!(
            [local_log_start, self.last_stable, self.high_watermark, self.log_end].is_sorted(),
            "local log start <= last stable <= high watermark <= log end, but it starts at {local_log_start}: {self:?}"
        );
    }
}

/// The current view and offsets, with loads and stores ordered to keep them consistent.
///
/// The view is generic only so that tests can replace it with a simpler type.
#[derive(Debug)]
pub(super) struct PublishedState<V = LogSegments> {
    view: ArcCell<V>,
    log_end: AtomicU64,
    high_watermark: AtomicU64,
    last_stable: AtomicU64,
    /// A copy of the part of the flags that describes a replica, which can be read without the writer lock.
    replica_history: Mutex<ReplicaHistory>,
    changed: Event,
    observer: OnceLock<Observer>,
}

/// A function that is called after every change.
struct Observer(Box<dyn Fn() + Send + Sync>);

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").finish_non_exhaustive()
    }
}

impl<V> PublishedState<V> {
    pub(super) fn new(view: V, offsets: LogOffsets) -> Self {
        Self {
            view: ArcCell::new(sync::Arc::new(view)),
            log_end: AtomicU64::new(offsets.log_end.0),
            high_watermark: AtomicU64::new(offsets.high_watermark.0),
            last_stable: AtomicU64::new(offsets.last_stable.0),
            replica_history: Mutex::new(ReplicaHistory::NONE),
            changed: Event::new(),
            observer: OnceLock::new(),
        }
    }

    pub(super) fn replica_history(&self) -> ReplicaHistory {
        *self.replica_history.lock()
    }

    pub(super) fn set_replica_history(&self, history: ReplicaHistory) {
        *self.replica_history.lock() = history;
    }

    /// Returns the event that fires when records become readable or the partition's health changes.
    pub(super) fn changed(&self) -> &Event {
        &self.changed
    }

    pub(super) fn set_observer(&self, observer: Box<dyn Fn() + Send + Sync>) {
        self.observer.get_or_init(|| Observer(observer));
    }

    /// Wakes blocked readers and calls the observer.
    pub(super) fn notify(&self) {
        self.changed.notify();
        self.notify_observer();
    }

    #[inline]
    pub(super) fn notify_observer(&self) {
        if let Some(Observer(observer)) = self.observer.get() {
            observer();
        }
    }

    /// Returns the current view and offsets. The view contains all records below those offsets.
    pub(super) fn load(&self) -> (sync::Arc<V>, LogOffsets) {
        self.view.load_with(|| self.offsets())
    }

    pub(super) fn view(&self) -> sync::Arc<V> {
        self.view.load()
    }

    pub(super) fn offsets(&self) -> LogOffsets {
        // Load the log end offset last, so that concurrent appends cannot leave it below the high watermark.
        let last_stable = Offset(self.last_stable.load(Ordering::Acquire));
        let high_watermark = Offset(self.high_watermark.load(Ordering::Acquire));
        let log_end = Offset(self.log_end.load(Ordering::Acquire));
        LogOffsets { log_end, high_watermark, last_stable }
    }

    pub(super) fn log_end(&self) -> Offset {
        Offset(self.log_end.load(Ordering::Acquire))
    }

    pub(super) fn high_watermark(&self) -> Offset {
        Offset(self.high_watermark.load(Ordering::Acquire))
    }

    pub(super) fn last_stable(&self) -> Offset {
        Offset(self.last_stable.load(Ordering::Acquire))
    }

    /// Sets the log end offset. The caller must hold the writer lock and have published the data below `end`.
    pub(super) fn advance_log_end(&self, end: Offset) {
        self.log_end.store(end.0, Ordering::Release);
    }

    /// Sets all three offsets, for an append that is immediately committed and stable. The caller must hold the writer
    /// lock.
    pub(super) fn advance_all(&self, end: Offset) {
        self.log_end.store(end.0, Ordering::Release);
        self.high_watermark.store(end.0, Ordering::Release);
        self.last_stable.store(end.0, Ordering::Release);
    }

    pub(super) fn advance_high_watermark(&self, offset: Offset) {
        self.high_watermark.fetch_max(offset.0, Ordering::AcqRel);
    }

    pub(super) fn advance_last_stable(&self, offset: Offset) {
        self.last_stable.fetch_max(offset.0, Ordering::AcqRel);
    }

    /// Caps all offsets at `end`. Must be called before publishing a truncated view.
    pub(super) fn lower_all(&self, end: Offset) {
        self.last_stable.fetch_min(end.0, Ordering::AcqRel);
        self.high_watermark.fetch_min(end.0, Ordering::AcqRel);
        self.log_end.fetch_min(end.0, Ordering::AcqRel);
    }

    /// Caps the last stable offset when a truncation removes a transaction's marker, which makes it open again.
    pub(super) fn lower_last_stable(&self, offset: Offset) {
        self.last_stable.fetch_min(offset.0, Ordering::AcqRel);
    }

    /// Publishes `view`. Returns the previous one so that it can be dropped outside any lock.
    fn publish(&self, view: V) -> sync::Arc<V> {
        self.view.store(sync::Arc::new(view))
    }

    /// Publishes a copy of the current view with `change` applied. The caller must hold the writer lock.
    pub(super) fn update_view(&self, change: impl FnOnce(&mut V))
    where
        V: Clone,
    {
        let mut next = V::clone(&self.view());
        change(&mut next);
        self.publish(next);
    }

    /// Combines [`Self::update_view`] and [`Self::lower_all`], so that no reader sees one change without the other.
    pub(super) fn update_view_and_lower_all(&self, end: Offset, change: impl FnOnce(&mut V))
    where
        V: Clone,
    {
        let mut next = V::clone(&self.view());
        change(&mut next);
        self.view.store_with(sync::Arc::new(next), || self.lower_all(end));
    }

    /// Publishes the view of an empty log together with its offsets, none of which may be above `end` yet.
    pub(super) fn restart_at(&self, view: V, end: Offset) {
        self.view.store_with(sync::Arc::new(view), || self.advance_all(end));
    }

    /// Replaces the whole state after a reopen. Offsets are lowered before the view is published and advanced
    /// afterwards.
    pub(super) fn replace(&self, view: V, offsets: LogOffsets) -> sync::Arc<V> {
        self.last_stable.fetch_min(offsets.last_stable.0, Ordering::AcqRel);
        self.high_watermark.fetch_min(offsets.high_watermark.0, Ordering::AcqRel);
        self.lower_all(offsets.log_end);
        let previous = self.publish(view);
        self.advance_log_end(offsets.log_end);
        self.advance_high_watermark(offsets.high_watermark);
        self.advance_last_stable(offsets.last_stable);
        previous
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use super::{LogOffsets, PublishedState};
    use crate::types::Offset;
    use crate::util::sync::Arc;

    fn offsets_at(offset: u64) -> LogOffsets {
        LogOffsets { log_end: Offset(offset), high_watermark: Offset(offset), last_stable: Offset(offset) }
    }

    /// The view is modelled as an integer: the number of offsets it contains. While a writer grows the log to 2,
    /// truncates it to 1 and grows it again, a reader must never see an offset beyond its view.
    #[test]
    fn loom_offsets_never_exceed_view() {
        loom::model(|| {
            let published = Arc::new(PublishedState::new(1_u64, offsets_at(1)));
            let writer = Arc::clone(&published);
            let thread = loom::thread::spawn(move || {
                writer.publish(2);
                writer.advance_log_end(Offset(2));
                writer.advance_high_watermark(Offset(2));
                writer.advance_last_stable(Offset(2));
                writer.lower_all(Offset(1));
                writer.publish(1);
                writer.publish(3);
                writer.advance_log_end(Offset(3));
            });
            let (view, offsets) = published.load();
            assert!(offsets.log_end.0 <= *view);
            assert!(offsets.high_watermark.0 <= *view);
            assert!(offsets.last_stable.0 <= *view);
            thread.join().unwrap();
        });
    }
}
