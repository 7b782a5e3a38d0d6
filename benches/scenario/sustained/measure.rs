//! The settings and the results of one row.

use std::fmt;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::{Result, system};

#[derive(Clone, Copy)]
pub(crate) struct Load {
    /// Events per second, or `None` for as many as possible.
    pub(crate) rate: Option<u32>,
    pub(crate) partitions: u32,
    pub(crate) duration: Duration,
    pub(crate) segment_bytes: u32,
    /// The time at which a second group starts to read.
    pub(crate) catch_up_at: Option<Duration>,
    /// How long to measure the CPU time after the load.
    pub(crate) idle: Option<Duration>,
}

impl Load {
    /// Returns the time at which the event with this index should be sent.
    pub(crate) fn send_time(&self, index: u64, now: Duration) -> Duration {
        self.rate.map_or(now, |rate| Duration::from_secs(index) / rate)
    }
}

/// Records the arrival of events. Times are relative to `started`.
pub(crate) struct Recorder {
    pub(crate) started: Instant,
    cpu_at_start: Duration,
    microseconds: Histogram<u64>,
    last_arrival: Duration,
    stall: Duration,
}

impl Recorder {
    pub(crate) fn start() -> Result<Self> {
        Ok(Self {
            started: Instant::now(),
            cpu_at_start: system::cpu_time(),
            microseconds: Histogram::new(3)?,
            last_arrival: Duration::ZERO,
            stall: Duration::ZERO,
        })
    }

    pub(crate) fn events(&self) -> u64 {
        self.microseconds.len()
    }

    pub(crate) fn record(&mut self, send_time: Duration, now: Duration) -> Result<()> {
        self.microseconds.record(now.saturating_sub(send_time).as_micros().try_into()?)?;
        self.stall = self.stall.max(now.saturating_sub(self.last_arrival));
        self.last_arrival = now;
        Ok(())
    }

    pub(crate) fn finish(self) -> Outcome {
        let events = self.events() as f64;
        Outcome {
            events_per_second: events / self.started.elapsed().as_secs_f64(),
            cpu_per_event: system::cpu_time().saturating_sub(self.cpu_at_start).div_f64(events),
            microseconds: self.microseconds,
            stall: self.stall,
            notes: Vec::new(),
        }
    }
}

pub(crate) struct Outcome {
    pub(crate) events_per_second: f64,
    cpu_per_event: Duration,
    microseconds: Histogram<u64>,
    stall: Duration,
    /// The results that only some rows have.
    pub(crate) notes: Vec<String>,
}

impl Outcome {
    pub(crate) const HEADING: &str = "\
        | Row | Events/s | p50 ms | p99 ms | p99.9 ms | Stall ms | CPU µs/event | Notes |\n\
        |---|--:|--:|--:|--:|--:|--:|---|";

    pub(crate) fn latency_ms(&self, percentile: f64) -> f64 {
        self.microseconds.value_at_percentile(percentile) as f64 / 1e3
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = self.events_per_second;
        let [p50, p99, p999] = [50.0, 99.0, 99.9].map(|percentile| self.latency_ms(percentile));
        let stall = self.stall.as_millis();
        let cpu = self.cpu_per_event.as_secs_f64() * 1e6;
        let notes = self.notes.join("; ");
        write!(f, "| {rate:.0} | {p50:.1} | {p99:.1} | {p999:.1} | {stall} | {cpu:.1} | {notes} |")
    }
}
