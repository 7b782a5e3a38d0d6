//! Starts the writeback of unsynced segments steadily, like `bytes_per_sync` in `RocksDB`.
//!
//! Left alone, the operating system writes half a minute of appends at once, and everything else that needs the disk
//! waits behind them. Starting a writeback can block, so it has its own thread, which holds no lock meanwhile.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::local_topics::LocalTopics;
use crate::clock::{ClockReading, MonotonicTime};
use crate::runtime::scheduler::Worker;
use crate::segment::SegmentReader;
use crate::util::sync::Mutex;

/// Each pass finds the segments with new bytes, and spreads them evenly over this time.
const PASS_DURATION: Duration = Duration::from_secs(1);
/// Limits how often a pass wakes the thread.
const MAX_STEPS: usize = 100;

pub(crate) struct Writeback {
    topics: Arc<LocalTopics>,
    pass: Mutex<Pass>,
}

struct Pass {
    /// The remaining segments, each with the time at which it is due.
    segments: VecDeque<(MonotonicTime, Weak<SegmentReader>)>,
    end: MonotonicTime,
}

impl Writeback {
    pub(crate) fn new(topics: Arc<LocalTopics>, now: MonotonicTime) -> Self {
        Self { topics, pass: Mutex::new(Pass::new(&[], now)) }
    }

    /// Removes the next segment that is due. Starts a new pass if the last one has ended.
    fn take_due(&self, now: MonotonicTime) -> Option<Weak<SegmentReader>> {
        let mut pass = self.pass.lock();
        if pass.segments.is_empty() && pass.end <= now {
            *pass = Pass::new(&self.find_segments(), now);
        }
        let (_, segment) = pass.segments.pop_front_if(|(due, _)| *due <= now)?;
        Some(segment)
    }

    fn find_segments(&self) -> Vec<Weak<SegmentReader>> {
        let mut segments = Vec::new();
        for topic in self.topics.snapshot().values() {
            for partition in topic.local_partitions() {
                segments.extend(partition.flusher().segments_for_writeback());
            }
        }
        segments
    }
}

impl Pass {
    fn new(segments: &[Weak<SegmentReader>], start: MonotonicTime) -> Self {
        let mut pass = Self { segments: VecDeque::new(), end: start.after(PASS_DURATION) };
        let steps = segments.chunks(segments.len().div_ceil(MAX_STEPS).max(1));
        let step_count = u32::try_from(steps.len()).unwrap_or(u32::MAX);
        for (index, step) in (0..step_count).zip(steps) {
            let due = start.after(PASS_DURATION * index / step_count);
            pass.segments.extend(step.iter().map(|segment| (due, Weak::clone(segment))));
        }
        pass
    }
}

impl Worker for Writeback {
    fn thread_name(&self) -> &'static str {
        "taffrail-write"
    }

    fn next_run(&self) -> MonotonicTime {
        let pass = self.pass.lock();
        pass.segments.front().map_or(pass.end, |(due, _)| *due)
    }

    fn run(&self, now: ClockReading) {
        while let Some(segment) = self.take_due(now.monotonic) {
            if let Some(segment) = segment.upgrade() {
                segment.continue_writeback();
            }
        }
    }
}
