//! Computes the growth rate of a counter over a sliding window.
//!
//! Samples are ordered by time. About one is kept per *sampling period*, which is the window divided by
//! `SAMPLES_PER_WINDOW`. Samples that fall out of the window are dropped, except for the newest of them, which marks
//! the start of the window.

use std::collections::VecDeque;
use std::time::Duration;

use super::Rate;
use crate::clock::MonotonicTime;
use crate::util::metrics::to_f64;

pub(super) const SAMPLES_PER_WINDOW: u32 = 12;

/// Cumulative record and byte counts at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) time: MonotonicTime,
    pub(super) records: u64,
    /// May be negative, because consumed bytes are computed as appended bytes minus lag. Only differences between
    /// samples are meaningful.
    pub(super) bytes: i64,
}

/// The recent samples of one counter.
#[derive(Clone, Debug, Default)]
pub(super) struct Series {
    samples: VecDeque<Sample>,
}

impl Series {
    /// Adds a sample. Restarts the series if the count decreased, as after a truncation or an offset reset.
    pub(super) fn push(&mut self, sample: Sample, window: Duration) {
        if self.samples.back().is_some_and(|last| sample.records < last.records || sample.time < last.time) {
            self.samples.clear();
        }
        // Keep replacing the newest sample until a full sampling period has passed since its predecessor.
        let sampling_period = window / SAMPLES_PER_WINDOW;
        let predecessor = self.samples.iter().nth_back(1);
        if predecessor.is_some_and(|predecessor| sample.time < predecessor.time.after(sampling_period)) {
            self.samples.pop_back();
        }
        self.samples.push_back(sample);
        while self.samples.get(1).is_some_and(|next_oldest| next_oldest.time.after(window) <= sample.time) {
            self.samples.pop_front();
        }
    }

    /// Returns the average rate, or `None` if the samples span no time or are all older than `window`.
    pub(super) fn rate(&self, now: MonotonicTime, window: Duration) -> Option<Rate> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let seconds = last.time.since(first.time).as_secs_f64();
        if seconds <= 0.0 || last.time.after(window) < now {
            return None;
        }
        let records = to_f64(last.records - first.records);
        let bytes = to_f64(last.bytes.saturating_sub(first.bytes).max(0).unsigned_abs());
        Some(Rate { records: records / seconds, bytes: bytes / seconds })
    }

    /// Returns the growth of the record count over the last two sampling periods, or since the first sample if the
    /// series is shorter than that.
    pub(super) fn recent_records(&self) -> u64 {
        let Some(last) = self.samples.back() else { return 0 };
        // The third newest sample, or the first one if there are fewer.
        let baseline = self.samples[self.samples.len().saturating_sub(3)];
        last.records - baseline.records
    }

    /// Returns whether the newest sample is within `window` of `now`.
    pub(super) fn is_fresh(&self, now: MonotonicTime, window: Duration) -> bool {
        self.samples.back().is_some_and(|last| last.time.after(window) >= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(60);

    fn second(second: u64) -> MonotonicTime {
        MonotonicTime::default().after(Duration::from_secs(second))
    }

    /// Returns a sample of the cumulative counts at time `seconds`.
    fn sample(seconds: u64, records: u64, bytes: i64) -> Sample {
        Sample { time: second(seconds), records, bytes }
    }

    fn series(samples: impl IntoIterator<Item = Sample>) -> Series {
        let mut series = Series::default();
        samples.into_iter().for_each(|sample| series.push(sample, WINDOW));
        series
    }

    /// Returns `(records per second, bytes per second)` at `now` seconds.
    fn rate(series: &Series, now: u64) -> Option<(f64, f64)> {
        series.rate(second(now), WINDOW).map(|rate| (rate.records, rate.bytes))
    }

    #[test]
    fn rate_needs_two_samples() {
        assert_eq!(rate(&series([]), 0), None);
        assert_eq!(rate(&series([sample(5, 100, 0)]), 5), None);
        assert_eq!(rate(&series([sample(5, 100, -50), sample(5, 100, -50)]), 5), None, "no time has passed");
        assert_eq!(rate(&series([sample(5, 100, -50), sample(9, 120, 50)]), 9), Some((5.0, 25.0)));
    }

    /// 100 records per second for one minute, then none. The rate decays as the window slides.
    #[test]
    fn rate_decays_as_window_slides() {
        let sample_at = |second: u64| sample(second, 100 * second.min(60), 0);
        let rate_at = |end: u64| rate(&series((0..=end).step_by(5).map(sample_at)), end);
        assert_eq!(rate_at(60), Some((100.0, 0.0)));
        assert_eq!(rate_at(90), Some((50.0, 0.0)));
        assert_eq!(rate_at(120), Some((0.0, 0.0)));
    }

    #[test]
    fn sample_count_is_bounded() {
        let samples = (0..6_000).map(|tenth| Sample {
            time: MonotonicTime::default().after(Duration::from_millis(100 * tenth)),
            records: tenth,
            bytes: 0,
        });
        let series = series(samples);
        assert!(series.samples.len() <= SAMPLES_PER_WINDOW as usize + 2, "{}", series.samples.len());
        assert_eq!(rate(&series, 600).map(|rate| rate.0.round()), Some(10.0));
    }

    /// The sampling period is 5 s. With samples every 5 s up to 20 s, the count starts at the sample at 10 s. A sample
    /// at 22 s moves the start to 15 s. A sample at 24 s replaces the one at 22 s, so the start stays at 15 s.
    #[test]
    fn recent_records_covers_last_two_periods() {
        assert_eq!(series([]).recent_records(), 0);
        assert_eq!(series([sample(5, 100, 0)]).recent_records(), 0);
        assert_eq!(series([sample(5, 100, 0), sample(10, 107, 0)]).recent_records(), 7);
        let mut series = series((0..=4).map(|index| sample(5 * index, 10 * index, 0)));
        assert_eq!(series.recent_records(), 20);
        series.push(sample(22, 45, 0), WINDOW);
        assert_eq!(series.recent_records(), 15, "since 15 s");
        series.push(sample(24, 46, 0), WINDOW);
        assert_eq!(series.recent_records(), 16);
    }

    #[test]
    fn decreasing_count_restarts_series() {
        let mut series = series([sample(1, 100, 0), sample(2, 200, 0), sample(3, 150, 0)]);
        assert_eq!(rate(&series, 3), None);
        series.push(sample(5, 160, 0), WINDOW);
        assert_eq!(rate(&series, 5), Some((5.0, 0.0)));
    }

    #[test]
    fn stale_series_has_no_rate() {
        let series = series([sample(0, 0, 0), sample(10, 100, 0)]);
        assert_eq!(rate(&series, 70), Some((10.0, 0.0)));
        assert_eq!(rate(&series, 71), None);
        assert!(series.is_fresh(second(70), WINDOW) && !series.is_fresh(second(71), WINDOW));
    }
}
