//! Limits the time that closing a log or a partition spends on compaction.
//!
//! A round keeps its offset map only in memory. If every close abandoned the round, a program that never runs for long
//! would start the same work each time. A close therefore finishes the round. If mapping takes long, it ends the map at
//! the next segment boundary and compacts up to there, so that the next run continues from that segment.

use std::time::Duration;

use crate::clock::{Clock, ClockReading, MonotonicTime};

/// After this time, no more segments or partitions are taken on.
const NEW_WORK_TIME: Duration = Duration::from_secs(1);
/// After this time, the round is abandoned. The segments that it has already replaced stay compacted.
const TOTAL_TIME: Duration = Duration::from_secs(5);
const _: () = assert!(NEW_WORK_TIME.as_millis() < TOTAL_TIME.as_millis(), "the last work would have no time to finish");

/// The time that all partitions of one close share.
pub(crate) struct CloseBudget<'a> {
    clock: &'a dyn Clock,
    started_at: MonotonicTime,
}

impl<'a> CloseBudget<'a> {
    pub(crate) fn start(clock: &'a dyn Clock) -> Self {
        Self { clock, started_at: clock.monotonic() }
    }

    pub(super) fn now(&self) -> ClockReading {
        self.clock.now()
    }

    pub(crate) fn allows_new_work(&self) -> bool {
        self.clock.monotonic().since(self.started_at) < NEW_WORK_TIME
    }

    pub(super) fn is_spent(&self) -> bool {
        self.clock.monotonic().since(self.started_at) >= TOTAL_TIME
    }
}
