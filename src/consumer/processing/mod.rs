//! Tracks which of a partition's returned records the application has processed.
//!
//! The fetch position says what was *returned*. A commit must cover only what was *processed*, and the application
//! shows that in one of two ways:
//!
//! - The records of an ordinary poll are *unconfirmed* until the application polls again or commits. In a transaction,
//!   they are unconfirmed until the transaction commits.
//! - A [`PendingRecord`] is *unfinished* until the application marks it as done.
//!
//! Invariant: no commit passes the first unfinished or unconfirmed record of a partition.
//!
//! A seek or a new assignment discards the partition's [`ProcessingTracker`]. The records that were returned earlier
//! still refer to the old tracker, so they cannot affect later commits.

mod pending_record;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use self::pending_record::PendingRecord;
use super::consumer_records::PositionedRecord;
use super::position::Position;
use super::waker::PollWaker;
use crate::types::Offset;
use crate::util::collections::SortedMap;
use crate::util::invariant::debug_invariant;
use crate::util::sync::Mutex;

/// A partition is not fetched once this many of its records were returned since its first unfinished one. This limits
/// both the memory that is used here, and the work that a crash repeats.
pub(super) const MAX_WINDOW: u64 = 10_000;

/// Fetching resumes when the window has shrunk to this size, so that it does not stop and start for each record.
const RESUME_WINDOW: u64 = MAX_WINDOW / 2;

/// The returned records of one partition that are not known to be processed. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct ProcessingTracker {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    alert: Arc<ObstacleAlert>,
}

#[derive(Debug, Default)]
struct State {
    /// The position before the first unconfirmed record.
    unconfirmed: Option<Position>,
    /// The position before the first record that an async consumer has fetched, but not returned yet.
    unread: Option<Position>,
    /// The offset after the last returned record.
    returned_end: Option<Offset>,
    /// The unfinished records, by their number in the order in which they were returned.
    unfinished: SortedMap<u64, UnfinishedRecord>,
    next_number: u64,
    is_window_full: bool,
    has_dropped_record: bool,
}

#[derive(Debug)]
struct UnfinishedRecord {
    offset: Offset,
    /// The position before the record.
    start: Position,
    is_dropped: bool,
}

/// Why a partition must not be fetched. Each variant has the offset of the first unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The record is still being processed. Either the window is full, or a later record was dropped.
    InProgress(Offset),
    /// The record was dropped, so it will never be finished.
    Dropped(Offset),
}

impl State {
    /// Returns the number of records that were returned since the first unfinished one, including that record.
    fn window(&self) -> u64 {
        self.unfinished.first_key_value().map_or(0, |(number, _)| self.next_number - number)
    }

    fn check_invariants(&self) {
        if self.is_window_full {
            debug_invariant!(self.window() > RESUME_WINDOW, "fetching resumes once the window has shrunk");
        } else {
            debug_invariant!(self.window() < MAX_WINDOW, "fetching stops once the window is full");
        }
    }

    fn obstacle(&self) -> Option<Obstacle> {
        let (_, first) = self.unfinished.first_key_value()?;
        if first.is_dropped {
            Some(Obstacle::Dropped(first.offset))
        } else if self.is_window_full || self.has_dropped_record {
            Some(Obstacle::InProgress(first.offset))
        } else {
            None
        }
    }
}

impl ProcessingTracker {
    pub(super) fn new(alert: Arc<ObstacleAlert>) -> Self {
        Self { shared: Arc::new(Shared { state: Mutex::default(), alert }) }
    }

    /// Records that the application has received the records from `start` up to `end`.
    pub(super) fn add_unconfirmed(&self, start: Position, end: Offset) {
        let mut state = self.shared.state.lock();
        state.unconfirmed.get_or_insert(start);
        state.returned_end = Some(end);
    }

    /// Records where the fetched records begin that the application has not received, if there are any.
    #[cfg(feature = "async")]
    pub(super) fn set_first_unread(&self, position: Option<Position>) {
        self.shared.state.lock().unread = position;
    }

    /// Records that the application has processed the unconfirmed records.
    pub(super) fn confirm(&self) {
        self.shared.state.lock().unconfirmed = None;
    }

    /// Records that the application has processed the unconfirmed records before `position`.
    pub(super) fn confirm_up_to(&self, position: Position) {
        let mut state = self.shared.state.lock();
        if let Some(unconfirmed) = &mut state.unconfirmed
            && unconfirmed.offset < position.offset
        {
            *unconfirmed = position;
        }
    }

    /// Returns `record` as a pending record, which is unfinished until the application marks it as done.
    pub(super) fn add_pending(&self, record: PositionedRecord) -> PendingRecord {
        let PositionedRecord { record, start, end } = record;
        let number = self.update(|state| {
            let number = state.next_number;
            state.next_number += 1;
            state.unfinished.insert(number, UnfinishedRecord { offset: record.offset(), start, is_dropped: false });
            state.returned_end = Some(end.offset);
            if state.window() >= MAX_WINDOW {
                state.is_window_full = true;
            }
            number
        });
        PendingRecord::new(record, self.clone(), number)
    }

    fn mark_done(&self, number: u64) {
        self.update(|state| {
            let removed = state.unfinished.remove(&number);
            debug_invariant!(removed.is_some(), "a record is unfinished until it is marked as done");
            if state.window() <= RESUME_WINDOW {
                state.is_window_full = false;
            }
        });
    }

    /// Records that a pending record was dropped before it was done.
    fn mark_dropped(&self, number: u64) {
        self.update(|state| {
            if let Some(record) = state.unfinished.get_mut(&number) {
                record.is_dropped = true;
                state.has_dropped_record = true;
            }
        });
    }

    /// Applies `change`, and alerts the consumer if that has changed the obstacle.
    fn update<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = self.shared.state.lock();
        let old_obstacle = state.obstacle();
        let result = change(&mut state);
        state.check_invariants();
        let new_obstacle = state.obstacle();
        drop(state);
        if new_obstacle != old_obstacle {
            self.shared.alert.raise();
        }
        result
    }

    /// Returns the position that a commit may store, given the partition's fetch position.
    pub(super) fn processed_position(&self, fetch_position: Position) -> Position {
        let state = self.shared.state.lock();
        let first_unfinished = state.unfinished.first_key_value().map(|(_, record)| record.start);
        match first_unfinished.or(state.unconfirmed).or(state.unread) {
            Some(position) if position.offset < fetch_position.offset => position,
            _ => fetch_position,
        }
    }

    pub(super) fn first_unconfirmed(&self) -> Option<Position> {
        self.shared.state.lock().unconfirmed
    }

    pub(super) fn first_unfinished(&self) -> Option<Offset> {
        self.shared.state.lock().unfinished.first_key_value().map(|(_, record)| record.offset)
    }

    /// Returns the offset after the last record that the application has received.
    pub(super) fn returned_end(&self) -> Option<Offset> {
        self.shared.state.lock().returned_end
    }

    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        self.shared.state.lock().obstacle()
    }
}

/// Tells a consumer that the [`Obstacle`] of one of its partitions has changed, and wakes its poll.
#[derive(Debug)]
pub(super) struct ObstacleAlert {
    is_raised: AtomicBool,
    waker: PollWaker,
}

impl ObstacleAlert {
    pub(super) const fn new(waker: PollWaker) -> Self {
        Self { is_raised: AtomicBool::new(false), waker }
    }

    fn raise(&self) {
        self.is_raised.store(true, Ordering::Release);
        self.waker.signal().raise();
    }

    /// Clears the alert, and returns whether it was raised.
    pub(super) fn take(&self) -> bool {
        self.is_raised.swap(false, Ordering::AcqRel)
    }
}
