//! What the benchmark programs share: arguments, statistics, process counters, nodes, raw loops and plots.

#![expect(clippy::missing_errors_doc, reason = "every error ends the benchmark")]

#[cfg(feature = "cluster")]
pub mod nodes;
pub mod plot;
pub mod raw;

use std::fmt::Display;
use std::time::Duration;

use anyhow::{Result, ensure};

/// Parses the program's arguments, except for the `--bench` that Cargo adds.
#[must_use]
pub fn parse_arguments<T: clap::Parser>() -> T {
    T::parse_from(std::env::args().filter(|argument| argument != "--bench"))
}

/// Returns the names that contain any of `filters`, or all if there are none. A complete name matches only itself.
pub fn select<'a>(names: &[&'a str], filters: &[String]) -> Result<Vec<&'a str>> {
    let matches =
        |name: &str, filter: &str| if names.contains(&filter) { name == filter } else { name.contains(filter) };
    for filter in filters {
        ensure!(names.iter().any(|name| matches(name, filter)), "no row matches {filter:?}; the rows are {names:?}");
    }
    let is_selected = |name: &&str| filters.is_empty() || filters.iter().any(|filter| matches(name, filter));
    Ok(names.iter().copied().filter(is_selected).collect())
}

/// Returns the quantile at `fraction`, using linear interpolation.
#[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "small ranks")]
pub fn quantile(values: impl IntoIterator<Item = f64>, fraction: f64) -> f64 {
    let mut sorted = Vec::from_iter(values);
    sorted.sort_by(f64::total_cmp);
    let rank = fraction * (sorted.len() - 1) as f64;
    let below = sorted[rank.floor() as usize];
    let above = sorted[rank.ceil() as usize];
    below + (above - below) * rank.fract()
}

/// Returns the latency below which `percent` of the latencies lie.
pub fn percentile(latencies: &mut [Duration], percent: usize) -> Duration {
    latencies.sort_unstable();
    latencies[latencies.len() * percent / 100]
}

/// The values of a subject and its baseline in each round.
#[derive(Debug, Default)]
pub struct Rounds(Vec<[f64; 2]>);

impl Rounds {
    /// Adds a round.
    pub fn add(&mut self, subject: f64, baseline: f64) {
        self.0.push([subject, baseline]);
    }

    /// Returns the medians of the subject and of the baseline.
    #[must_use]
    pub fn medians(&self) -> [f64; 2] {
        [0, 1].map(|side| quantile(self.0.iter().map(|round| round[side]), 0.5))
    }

    /// Returns a quantile of the ratios of the subject to the baseline.
    #[must_use]
    pub fn ratio(&self, fraction: f64) -> f64 {
        quantile(self.0.iter().map(|[subject, baseline]| subject / baseline), fraction)
    }
}

/// Returns the number after `label` in `/proc/<process>/<file>`, or NaN on a system that does not have it.
pub fn process_counter(process: impl Display, file: &str, label: &str) -> f64 {
    let text = std::fs::read_to_string(format!("/proc/{process}/{file}")).unwrap_or_default();
    let value = text.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next()?.parse().ok());
    value.unwrap_or(f64::NAN)
}

/// Returns the CPU time of all threads of this process, or NaN on Windows.
#[must_use]
pub fn cpu_seconds() -> f64 {
    #[cfg(unix)]
    if let Ok(time) = Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime)) {
        return time.as_secs_f64();
    }
    f64::NAN
}

/// Sleeps for `duration`, and returns the percentage of one core that this process used meanwhile.
#[must_use]
pub fn idle_cpu_percent(duration: Duration) -> f64 {
    let before = cpu_seconds();
    std::thread::sleep(duration);
    100.0 * (cpu_seconds() - before) / duration.as_secs_f64()
}
