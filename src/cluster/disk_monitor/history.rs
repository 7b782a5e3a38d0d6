//! Derives the speed of a disk from its recent samples. Performs no I/O.
//!
//! The disk monitor takes a [`Sample`] at a fixed interval. A disk is *stalling* if most recent samples were blocked,
//! and *responsive* if few were and small test writes finish quickly. The node reports that speed in its heartbeats. If
//! only its disk is stalling, the controller's *verdict* declares the disk *slow*.
//!
//! The times in the comments apply to the default interval of 500 ms.

use std::collections::VecDeque;

use crate::metadata::state_machine::{DiskSpeed, DiskVerdict};

/// The number of samples from which the speed is derived: 6 s.
const WINDOW: usize = 12;
/// The number of consecutive blocked samples that make a stall.
const MIN_STALL_SAMPLES: usize = 2;
/// The number of blocked samples in the window that make a disk stalling. Operations of up to 1 s cannot reach it.
const MIN_BLOCKED_IF_STALLING: usize = 8;
const _: () = assert!(MIN_BLOCKED_IF_STALLING <= WINDOW, "no disk would count as stalling");
/// The most blocked samples in the window that a responsive disk may have.
const MAX_BLOCKED_IF_RESPONSIVE: usize = 3;
/// The number of quick test writes that make a disk responsive. Suppose that the disks of two nodes stall and recover
/// together. These tests take longer than the other node needs to stop reporting its disk as stalling, so the
/// controller never sees one responsive and one stalling disk.
const REQUIRED_TESTS: usize = 4;
/// The number of samples that must contain those tests. The slack covers a change of the controller.
const TEST_WINDOW: usize = 6;
const _: () =
    assert!(REQUIRED_TESTS <= TEST_WINDOW && TEST_WINDOW <= WINDOW, "the samples must have room for the tests");
/// The number of samples without a stall after which a slow disk is used again: 30 s.
pub(super) const RECOVERY_SAMPLES: u32 = 60;

/// What happened during one interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sample {
    /// An operation was running throughout.
    Blocked,
    /// A test write started and finished.
    PassedTest,
    /// No operation was blocked, but no test write has passed either.
    Untested,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// The newest sample comes first.
    samples: VecDeque<Sample>,
    samples_since_stall: u32,
    /// The controller's answer to the latest heartbeat.
    pub(super) verdict: DiskVerdict,
}

impl History {
    pub(super) fn record(&mut self, sample: Sample) {
        self.samples.push_front(sample);
        self.samples.truncate(WINDOW);
        // A busy disk also has a single blocked sample now and then.
        let is_stall = self.is_blocked_for(MIN_STALL_SAMPLES);
        self.samples_since_stall = if is_stall { 0 } else { self.samples_since_stall.saturating_add(1) };
    }

    pub(super) fn speed(&self) -> DiskSpeed {
        // A slow disk keeps being reported as slow until it has gone without a stall for long enough.
        if self.verdict == DiskVerdict::Slow && self.samples_since_stall < RECOVERY_SAMPLES {
            return DiskSpeed::Slow;
        }
        let blocked = self.count(Sample::Blocked, WINDOW);
        // Include the previous sample, because even the shortest break between two stalls leaves one sample unblocked.
        let is_blocked_now = self.samples.iter().take(2).any(|sample| *sample == Sample::Blocked);
        let has_passed_tests = self.count(Sample::PassedTest, TEST_WINDOW) >= REQUIRED_TESTS;
        if is_blocked_now && blocked >= MIN_BLOCKED_IF_STALLING {
            DiskSpeed::Stalling
        } else if !is_blocked_now && has_passed_tests && blocked <= MAX_BLOCKED_IF_RESPONSIVE {
            DiskSpeed::Responsive
        } else {
            DiskSpeed::Unknown
        }
    }

    /// Returns `true` if the disk was declared slow, and one operation has now been blocked for 4 s.
    pub(super) fn is_slow_and_blocked(&self) -> bool {
        self.verdict == DiskVerdict::Slow && self.is_blocked_for(MIN_BLOCKED_IF_STALLING)
    }

    fn is_blocked_for(&self, samples: usize) -> bool {
        self.count(Sample::Blocked, samples) == samples
    }

    /// Returns how many of the `newest` samples equal `kind`.
    fn count(&self, kind: Sample, newest: usize) -> usize {
        self.samples.iter().take(newest).filter(|sample| **sample == kind).count()
    }
}
