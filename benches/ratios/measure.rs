//! Runs the rounds of a comparison and formats its statistics.

use std::time::{Duration, Instant};

use crate::arguments::Arguments;

/// In a quick run, a row stops after this long, provided that it has the minimum number of rounds.
const QUICK_ROW_BUDGET: Duration = Duration::from_millis(1500);

/// One side of a comparison. Each call runs it once and returns the duration of the timed part.
pub(crate) type Workload = Box<dyn FnMut() -> Duration>;

/// The unit in which work is counted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    /// Reported in GB/s.
    Bytes,
    /// Reported in operations per second.
    Operations,
}

/// One benchmark in the output table.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) unit: Unit,
    /// Creates both workloads. Their files are removed when they are dropped.
    pub(crate) prepare: Box<dyn FnOnce() -> Comparison>,
    /// The number of rounds in a full run and in a quick run.
    pub(crate) rounds: (usize, usize),
}

/// The workload under test and its baseline. Each processes `units` bytes or operations per call.
pub(crate) struct Comparison {
    pub(crate) units: u64,
    pub(crate) subject: Workload,
    pub(crate) baseline: Workload,
}

impl Row {
    /// Warms up both workloads, then runs them in rounds, alternating which one goes first.
    pub(crate) fn measure(self, arguments: &Arguments) -> Measurement {
        let mut comparison = (self.prepare)();
        (comparison.subject)();
        (comparison.baseline)();
        let mut rounds = Vec::new();
        let started = Instant::now();
        for round in 0..arguments.full_or_quick(self.rounds.0, self.rounds.1) {
            let (subject, baseline) = if round % 2 == 0 {
                let subject = (comparison.subject)();
                (subject, (comparison.baseline)())
            } else {
                let baseline = (comparison.baseline)();
                ((comparison.subject)(), baseline)
            };
            let rate = |elapsed: Duration| comparison.units as f64 / elapsed.as_secs_f64();
            rounds.push((rate(subject), rate(baseline)));
            if arguments.quick && rounds.len() >= arguments.min_rounds() && started.elapsed() > QUICK_ROW_BUDGET {
                break;
            }
        }
        Measurement { name: self.name, unit: self.unit, rounds }
    }
}

/// The results of one benchmark.
pub(crate) struct Measurement {
    name: &'static str,
    unit: Unit,
    /// The `(subject, baseline)` rates of each round, in units per second.
    rounds: Vec<(f64, f64)>,
}

impl Measurement {
    /// Returns the table header.
    pub(crate) fn heading(markdown: bool) -> String {
        if markdown {
            return "| benchmark | taffrail | baseline | ratio | quartiles |\n|---|--:|--:|--:|---|".to_owned();
        }
        format!("{:<28} {:>14} {:>14} {:>7}   quartiles of the ratio", "name", "taffrail", "baseline", "ratio")
    }

    /// Formats the median rates, and the median and quartiles of the ratio.
    pub(crate) fn format_row(&self, markdown: bool) -> String {
        let ratios = self.sorted(|(subject, baseline)| subject / baseline);
        let subject = self.format_rate(quantile(&self.sorted(|(subject, _)| *subject), 0.5));
        let baseline = self.format_rate(quantile(&self.sorted(|(_, baseline)| *baseline), 0.5));
        let [low, ratio, high] = [0.25, 0.5, 0.75].map(|fraction| quantile(&ratios, fraction));
        if markdown {
            return format!("| {} | {subject} | {baseline} | {ratio:.2} | {low:.2} to {high:.2} |", self.name);
        }
        format!("{:<28} {subject:>14} {baseline:>14} {ratio:>7.2}   {low:.2} to {high:.2}", self.name)
    }

    /// Returns the median ratio.
    pub(crate) fn ratio(&self) -> f64 {
        quantile(&self.sorted(|(subject, baseline)| subject / baseline), 0.5)
    }

    fn sorted(&self, select: impl Fn(&(f64, f64)) -> f64) -> Vec<f64> {
        let mut values: Vec<f64> = self.rounds.iter().map(select).collect();
        values.sort_by(f64::total_cmp);
        values
    }

    fn format_rate(&self, rate: f64) -> String {
        match self.unit {
            Unit::Bytes => format!("{:.2} GB/s", rate / 1e9),
            Unit::Operations => format!("{rate:.0} ops/s"),
        }
    }
}

/// Returns the quantile at `fraction`, using linear interpolation.
fn quantile(sorted: &[f64], fraction: f64) -> f64 {
    let rank = fraction * (sorted.len() - 1) as f64;
    let below = sorted[rank.floor() as usize];
    let above = sorted[rank.ceil() as usize];
    below + (above - below) * rank.fract()
}
