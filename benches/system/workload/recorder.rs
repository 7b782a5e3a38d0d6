//! Records the arrival of events.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use support::cpu_seconds;

/// A histogram of microseconds.
pub(crate) struct Latencies(pub(crate) Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new(3).expect("three significant digits are supported"))
    }
}

impl Latencies {
    pub(crate) fn record(&mut self, send_time: Duration, now: Duration) {
        self.0 += u64::try_from(now.saturating_sub(send_time).as_micros()).unwrap_or(u64::MAX);
    }

    pub(crate) fn millis(&self, percentile: f64) -> f64 {
        self.0.value_at_percentile(percentile) as f64 / 1e3
    }
}

/// The results of a sustained load.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) events_per_second: f64,
    pub(super) cpu_micros_per_event: f64,
    pub(super) latencies: Latencies,
    /// The longest time without an event.
    pub(super) stall: Duration,
    /// The results that only some rows have.
    pub(super) notes: Vec<String>,
}

/// Builds an [`Outcome`]. Times are relative to `started`.
pub(super) struct Recorder {
    pub(super) started: Instant,
    cpu_at_start: f64,
    last_arrival: Duration,
    outcome: Outcome,
}

impl Recorder {
    pub(super) fn start() -> Self {
        let outcome = Outcome::default();
        Self { started: Instant::now(), cpu_at_start: cpu_seconds(), last_arrival: Duration::ZERO, outcome }
    }

    pub(super) fn events(&self) -> u64 {
        self.outcome.latencies.0.len()
    }

    pub(super) fn record(&mut self, send_time: Duration, now: Duration) {
        self.outcome.latencies.record(send_time, now);
        self.outcome.stall = self.outcome.stall.max(now.saturating_sub(self.last_arrival));
        self.last_arrival = now;
    }

    pub(super) fn finish(self) -> Outcome {
        let events_per_second = self.events() as f64 / self.started.elapsed().as_secs_f64();
        let cpu_micros_per_event = (cpu_seconds() - self.cpu_at_start) * 1e6 / self.events() as f64;
        Outcome { events_per_second, cpu_micros_per_event, ..self.outcome }
    }
}
