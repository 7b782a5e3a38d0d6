//! Detects that a segment has become idle, without reading the clock on each use.

use std::sync::atomic::{AtomicU8, Ordering};

/// The segment was used after the last check.
const USED: u8 = 0;
/// The last check was the first since the segment was used.
const CHECKED_ONCE: u8 = 1;
/// A check has reported the segment as idle, and it was not used since.
const IDLE: u8 = 2;

/// Tracks whether a segment is used between periodic checks.
#[derive(Debug)]
pub(super) struct Usage(AtomicU8);

/// The result of [`Usage::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// The segment was used since the previous check.
    Used,
    /// The segment was not used since the previous check, but it was used before that one.
    NewlyIdle,
    StillIdle,
}

impl Usage {
    pub(super) const fn new() -> Self {
        Self(AtomicU8::new(USED))
    }

    #[inline]
    pub(super) fn record_use(&self) {
        // Load first, so that concurrent readers do not take the cache line from each other.
        if self.0.load(Ordering::Relaxed) != USED {
            self.0.store(USED, Ordering::Relaxed);
        }
    }

    pub(super) fn check(&self) -> Activity {
        if self.0.load(Ordering::Relaxed) == IDLE {
            return Activity::StillIdle;
        }
        let marked_idle = self.0.compare_exchange(CHECKED_ONCE, IDLE, Ordering::Relaxed, Ordering::Relaxed);
        if marked_idle.is_ok() {
            return Activity::NewlyIdle;
        }
        self.0.store(CHECKED_ONCE, Ordering::Relaxed);
        Activity::Used
    }
}
