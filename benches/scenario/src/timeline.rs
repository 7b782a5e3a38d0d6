//! The phases of a run, and the latencies in each.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

/// The state of the group that stops, in chronological order.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Phase {
    Steady,
    Stopped,
    /// The benchmark syncs the files and removes them from the page cache.
    Evicting,
    CatchingUp,
    CaughtUp,
}

impl Phase {
    pub(crate) const ALL: [Self; 5] = [Self::Steady, Self::Stopped, Self::Evicting, Self::CatchingUp, Self::CaughtUp];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Steady => "steady",
            Self::Stopped => "one group stopped",
            Self::Evicting => "emptying the cache",
            Self::CatchingUp => "catching up",
            Self::CaughtUp => "caught up",
        }
    }
}

/// Records when each phase begins. All times are relative to the start of the run.
pub(crate) struct Timeline {
    started: Instant,
    phase_starts: [OnceLock<Duration>; Phase::ALL.len()],
}

impl Timeline {
    pub(crate) fn start() -> Self {
        Self { started: Instant::now(), phase_starts: Default::default() }
    }

    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn sleep_until(&self, time: Duration) {
        std::thread::sleep(time.saturating_sub(self.now()));
    }

    /// Begins `phase`, and returns the current time.
    pub(crate) fn begin(&self, phase: Phase) -> Duration {
        *self.phase_starts[phase as usize].get_or_init(|| self.now())
    }

    fn phase_at(&self, time: Duration) -> Phase {
        let has_begun = |phase: &Phase| self.phase_starts[*phase as usize].get().is_some_and(|start| *start <= time);
        Phase::ALL.into_iter().rfind(has_begun).unwrap_or(Phase::Steady)
    }
}

/// A histogram of microseconds for each phase. An event belongs to the phase in which it should have been sent.
#[derive(Clone)]
pub(crate) struct Latencies([Histogram<u64>; Phase::ALL.len()]);

impl Latencies {
    pub(crate) fn new() -> Self {
        Self(Phase::ALL.map(|_| Histogram::new(3).expect("three significant digits are supported")))
    }

    /// Records that an event that was due at `intended` has arrived now.
    pub(crate) fn record(&mut self, timeline: &Timeline, intended: Duration) {
        let micros = u64::try_from(timeline.now().saturating_sub(intended).as_micros()).unwrap_or(u64::MAX);
        self.0[timeline.phase_at(intended) as usize] += micros;
    }

    pub(crate) fn add(&mut self, other: &Self) {
        for (histogram, other) in self.0.iter_mut().zip(&other.0) {
            *histogram += other;
        }
    }

    pub(crate) fn during(&self, phase: Phase) -> &Histogram<u64> {
        &self.0[phase as usize]
    }
}
