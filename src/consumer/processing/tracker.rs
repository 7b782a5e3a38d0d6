//! Tracks the records that ordinary polls have returned from one partition.
//!
//! Such a record is *unconfirmed* until the application polls again or commits, or until its transaction commits.
//!
//! A seek or a new assignment discards the partition's tracker. The records that an async consumer has fetched earlier
//! still refer to the old tracker, so they cannot affect later commits.

use std::ops::Range;
use std::sync::Arc;

use crate::consumer::position::Position;
use crate::types::Offset;
use crate::util::sync::Mutex;

/// The fetched records of one partition that are not known to be processed. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(in crate::consumer) struct ProcessingTracker {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The position before the first unconfirmed record.
    unconfirmed: Option<Position>,
    /// The position before the first record that an async consumer has fetched, but not returned yet.
    unread: Option<Position>,
    /// The offset after the last returned record.
    returned_end: Option<Offset>,
}

impl ProcessingTracker {
    /// Records that the application has received the records from `start` up to `end`.
    pub(in crate::consumer) fn add_unconfirmed(&self, start: Position, end: Offset) {
        let mut state = self.state.lock();
        state.unconfirmed.get_or_insert(start);
        state.returned_end = Some(end);
    }

    /// Records where the fetched records begin that the application has not received, if there are any.
    #[cfg(feature = "async")]
    pub(in crate::consumer) fn set_first_unread(&self, position: Option<Position>) {
        self.state.lock().unread = position;
    }

    /// Records that the application has processed the unconfirmed records.
    pub(in crate::consumer) fn confirm(&self) {
        self.state.lock().unconfirmed = None;
    }

    /// Records that the application has processed the unconfirmed records before `position`.
    pub(in crate::consumer) fn confirm_up_to(&self, position: Position) {
        let mut state = self.state.lock();
        if let Some(unconfirmed) = &mut state.unconfirmed
            && unconfirmed.offset < position.offset
        {
            *unconfirmed = position;
        }
    }

    /// Returns the position before the first record that is unconfirmed or unread.
    pub(in crate::consumer) fn first_unprocessed(&self) -> Option<Position> {
        let state = self.state.lock();
        state.unconfirmed.or(state.unread)
    }

    pub(in crate::consumer) fn first_unconfirmed(&self) -> Option<Position> {
        self.state.lock().unconfirmed
    }

    /// Returns the offsets of the unconfirmed records.
    pub(in crate::consumer) fn unconfirmed_offsets(&self) -> Option<Range<Offset>> {
        let state = self.state.lock();
        let offsets = state.unconfirmed?.offset..state.returned_end?;
        if offsets.is_empty() { None } else { Some(offsets) }
    }

    /// Returns the offset after the last record that the application has received.
    pub(in crate::consumer) fn returned_end(&self) -> Option<Offset> {
        self.state.lock().returned_end
    }
}
