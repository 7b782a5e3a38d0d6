//! Prevents a jump of the wall clock from expiring segments, tombstones and producer state too early.

use std::path::{Path, PathBuf};

use crate::clock::{ClockReading, JumpDetector, WallBounds};
use crate::types::Timestamp;
use crate::util::sync::Mutex;
use crate::util::sync::atomic::{AtomicI64, Ordering};
use crate::util::trace;

/// A [`JumpDetector`] that the partitions of a log share. It logs each jump once.
#[derive(Debug)]
pub(crate) struct ClockMonitor {
    directory: PathBuf,
    detector: Mutex<JumpDetector>,
    /// [`WallBounds::latest`] of the last reading.
    latest: AtomicI64,
}

impl ClockMonitor {
    pub(crate) fn new(directory: &Path, now: ClockReading) -> Self {
        let mut detector = JumpDetector::default();
        let bounds = detector.observe(now);
        let latest = AtomicI64::new(bounds.latest.0);
        Self { directory: directory.to_path_buf(), detector: Mutex::new(detector), latest }
    }

    /// Records a clock reading, and returns the earliest and the latest value that the correct time can have.
    pub(crate) fn observe(&self, now: ClockReading) -> WallBounds {
        let mut detector = self.detector.lock();
        let previous_jump = detector.unconfirmed_jump_ms();
        let bounds = detector.observe(now);
        let jump = detector.unconfirmed_jump_ms();
        self.latest.store(bounds.latest.0, Ordering::Relaxed);
        drop(detector);
        match (previous_jump, jump) {
            (None, Some(millis)) => trace::warn!(
                self.directory,
                "the wall clock jumped by {millis} ms; retention will follow it if the jump lasts for an hour"
            ),
            (Some(_), None) => trace::info!(self.directory, "retention follows the wall clock again"),
            _ => {}
        }
        bounds
    }

    /// Returns `wall` or the upper bound from the last `observe`, whichever is later, so that a backward jump of the
    /// clock has no effect. Takes no lock.
    pub(crate) fn latest(&self, wall: Timestamp) -> Timestamp {
        wall.max(Timestamp(self.latest.load(Ordering::Relaxed)))
    }
}
