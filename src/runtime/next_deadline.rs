//! Tracks the earliest deadline of several components, so the scheduler need not lock each one to find it.
//!
//! The value is never later than any deadline scheduled since it was last cleared. It may be earlier than necessary,
//! because deadlines cannot be cancelled. The thread that clears the value must then visit every component and schedule
//! that component's deadline again. Deadlines scheduled during that visit are preserved.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::MonotonicTime;

const NEVER: u64 = u64::MAX;

/// The earliest scheduled [`MonotonicTime`], in nanoseconds.
#[derive(Debug)]
pub(crate) struct NextDeadline(AtomicU64);

impl NextDeadline {
    pub(crate) const fn never() -> Self {
        Self(AtomicU64::new(NEVER))
    }

    /// Records a deadline. Returns `true` if it is earlier than the current one.
    pub(crate) fn schedule(&self, deadline: MonotonicTime) -> bool {
        let previous = self.0.fetch_min(deadline.0, Ordering::AcqRel);
        deadline.0 < previous
    }

    pub(crate) fn get(&self) -> Option<MonotonicTime> {
        let deadline = self.0.load(Ordering::Acquire);
        if deadline == NEVER { None } else { Some(MonotonicTime(deadline)) }
    }

    /// If the deadline has been reached, clears it and returns `true`.
    pub(crate) fn clear_if_expired(&self, now: MonotonicTime) -> bool {
        let is_expired = self.get().is_some_and(|deadline| deadline <= now);
        if is_expired {
            // A swap, unlike a store, synchronizes with a concurrent `schedule` whose deadline it overwrites. The
            // caller therefore finds that deadline when it visits the components.
            self.0.swap(NEVER, Ordering::AcqRel);
        }
        is_expired
    }
}

/// Returns the earlier of two deadlines, where `None` means never.
pub(crate) const fn earlier(first: Option<MonotonicTime>, second: Option<MonotonicTime>) -> Option<MonotonicTime> {
    match (first, second) {
        (Some(first), Some(second)) if second.0 < first.0 => Some(second),
        (Some(_), _) => first,
        (None, _) => second,
    }
}
